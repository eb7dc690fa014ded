//! The shared context of a broker node: Raft handle, replicated state, client registry and limits.
//!
//! Every request handler and background task holds a clone of [`Node`]. Apart from the Raft handle
//! and the replicated state, its components are local to the node and are lost on restart:
//!
//! - `clients` and `notices` track connected clients and push notifications to them.
//! - `memory`, `room` and `rate` enforce the memory, disk and rate limits.
//! - `peers`, `call_stream` and `neighbours` connect to other nodes, name servers and other broker
//!   groups.
//!
//! The components synchronize internally, so any thread may use them. Async code must not block on
//! the disk: it uses [`Node::reading`] or the async read methods.

pub(crate) mod audit;
pub(crate) mod call_stream;
pub(crate) mod clients;
pub(crate) mod memory;
pub(crate) mod neighbours;
pub(crate) mod notices;
pub(crate) mod peers;
pub(crate) mod pulls;
pub(crate) mod rate;
pub(crate) mod room;
pub(crate) mod traffic;

use std::collections::BTreeSet;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use metrics::Label;
use raftmq_env::sync::Mutex;
use raftmq_env::task;
use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::GroupRoute;
use raftmq_proto::raftmq::RouteMember;
use raftmq_proto::raftmq::RouteTopic;
use raftmq_proto::route::to_be_created;
use raftmq_raft_store::Leadership;
use raftmq_raft_store::ProposeError;
use raftmq_raft_store::RaftHandle;
use raftmq_raft_store::RecordPlace;
use raftmq_raft_store::commit_log::ReadError;
use raftmq_raft_store::state::StateStore;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::audit::Refusals;
use self::clients::Clients;
use self::memory::Memory;
use self::neighbours::Neighbours;
use self::peers::Peers;
use self::pulls::PulledCommits;
use self::pulls::WaitingPulls;
use self::rate::Rates;
use self::room::Room;
use self::traffic::Traffic;
use crate::config::Config;
use crate::lanes::Lanes;
use crate::log::Record;
use crate::log::proposer::Proposer;
use crate::metrics::Counters;
use crate::refusal::Failure;
use crate::refusal::Refusal;
use crate::state;
use crate::state::IndexEntry;
use crate::state::SharedState;
use crate::state::State;
use crate::state::rules::Rules;

/// The maximum number of placeholder retry topics in a route, which make consumer groups without
/// retries visible to RocketMQ's tools. Name servers store a limited number of topics in total, and
/// every broker group lists every consumer group.
const WITHOUT_RETRIES_MAX: usize = 1000;
/// The time that a new leader waits for the client lists of reachable nodes.
pub(crate) const INTRODUCED_WITHIN: Duration = Duration::from_secs(5);
/// The time that a new leader waits for the client lists of all nodes, including unreachable ones.
/// Every live node has contacted the leader by then.
const HEARD_WITHIN: Duration = Duration::from_millis(300);

/// The context shared by all components of a broker node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Node {
    pub(crate) config: Arc<Config>,
    pub(crate) raft: RaftHandle,
    pub(crate) leadership: watch::Receiver<Leadership>,
    pub(crate) state: Arc<SharedState>,
    pub(crate) proposer: Proposer,
    pub(crate) clients: Arc<Clients>,
    pub(crate) lanes: Arc<Lanes>,
    pub(crate) pulls: Arc<WaitingPulls>,
    pub(crate) commits: Arc<PulledCommits>,
    /// The last time that this node, as a follower, took too long to read messages for a pull.
    pub(crate) read_slowly_at: Arc<Mutex<Option<tokio::time::Instant>>>,
    /// The content hashes of message copies that are being stored, by topic ID and message ID. See
    /// `produce::copies`.
    pub(crate) copies: Arc<Mutex<HashMap<(u32, String), u64>>>,
    pub(crate) rates: Arc<Rates>,
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) room: Arc<Room>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) neighbours: Arc<Neighbours>,
    /// Signals each change to a topic or consumer group.
    pub(crate) metadata: watch::Receiver<()>,
    /// The due time of the next timer as Unix time in milliseconds, or `u64::MAX` if there is none.
    pub(crate) next_due: watch::Receiver<u64>,
    /// The users and ACL policies that this node has applied.
    pub(crate) rules: watch::Receiver<Arc<Rules>>,
    pub(crate) refusals: Arc<Refusals>,
    /// Cancelled when the node stops serving requests.
    pub(crate) stop: CancellationToken,
}

impl Node {
    /// Returns the current term if this node is the leader and ready to serve.
    pub(crate) fn leading_term(&self) -> Option<u64> {
        match *self.leadership.borrow() {
            Leadership::Local { term } => Some(term),
            Leadership::Remote { .. } | Leadership::None => None,
        }
    }

    /// Returns the labels common to all metrics of this node.
    pub(crate) fn own_labels(&self) -> [(&'static str, String); 4] {
        [
            ("cluster", self.config.cluster.clone()),
            ("node_type", "broker".to_owned()),
            ("node_id", self.config.broker_group.clone()),
            ("member_id", self.config.node_id.to_string()),
        ]
    }

    /// Returns the common labels in the form that the global `metrics` recorder expects.
    pub(crate) fn labels(&self) -> Vec<Label> {
        self.own_labels().into_iter().map(|(key, value)| Label::new(key, value)).collect()
    }

    /// Records the latency of a client request, with the node labels that RocketMQ dashboards
    /// select on.
    pub(crate) fn record_request(
        &self,
        protocol: &'static str,
        request: &'static str,
        response: &'static str,
        took: Duration,
    ) {
        let mut labels = self.labels();
        labels.extend([
            Label::new("protocol_type", protocol),
            Label::new("request_code", request),
            Label::new("response_code", response),
        ]);
        metrics::histogram!("rocketmq_rpc_latency_milliseconds", labels)
            .record(took.as_secs_f64() * 1e3);
    }

    /// Returns the route to register with name servers, including all topics, or `None` if the node
    /// is shutting down.
    pub(crate) async fn route(&self) -> Option<GroupRoute> {
        // Copying 100,000 topics is too slow for a runtime worker thread.
        self.reading(Self::route_with_topics).await
    }

    fn route_with_topics(&self) -> GroupRoute {
        // Read the revision before the topics. A concurrent change then produces a higher revision,
        // which causes all topics to be sent again.
        let route = self.route_without_topics();
        // A topic that has moved is listed in the route of its new broker group.
        let mut topics =
            self.state.in_topics(|topic| topic.is_here().then(|| route_topic(&topic.record)));
        // RocketMQ's tools derive consumer group names from retry topics, so list a placeholder for
        // each group that has no retry topic yet.
        let retries = self.state.in_groups(|group| names::retry_topic(&group.name));
        let mut missing = self.state.find_all(&retries, |state, name| {
            state.topic(name).is_none().then(|| to_be_created(name))
        });
        missing.truncate(WITHOUT_RETRIES_MAX);
        topics.extend(missing);
        GroupRoute { topics, without_topics: false, ..route }
    }

    /// Returns this node's view of the broker group's route, without the topics.
    pub(crate) fn route_without_topics(&self) -> GroupRoute {
        let (term, leader_id) = match &*self.leadership.borrow() {
            Leadership::Local { term } => (*term, self.config.node_id),
            Leadership::Remote { term, node_id, .. } => (*term, *node_id),
            Leadership::None => (0, 0),
        };
        let (revision, definitions, is_draining, cluster_id) = {
            let state = self.state.read();
            (state.revision, state.definitions.version(), state.is_draining, state.cluster_id)
        };
        let members = self.raft.members();
        let leader = members.iter().find(|member| member.node_id == leader_id);
        let leader_peer_address = leader.map_or_else(String::new, |it| it.peer_address.clone());
        // A route with fewer than two reachable nodes lists all nodes, even a dead one. A draining
        // node is therefore hidden only if at least two other nodes remain.
        let staying = members.iter().filter(|it| it.voter && !it.silent && !it.draining).count();
        // Non-voters are still catching up or are leaving the group.
        let voters = members.into_iter().filter(|member| member.voter);
        let members = voters.map(|member| RouteMember {
            node_id: member.node_id,
            broker_name: format!("{}-{}", self.config.broker_group, member.node_id),
            client_address: member.client_address,
            is_silent: member.silent || (member.draining && staying > 1),
            remoting_port: member.remoting_port,
        });
        GroupRoute {
            cluster: self.config.cluster.clone(),
            group: self.config.broker_group.clone(),
            term,
            leader_id,
            members: members.collect(),
            topics: Vec::new(),
            revision,
            auto_create_topics: self.config.auto_create_topics,
            group_id: self.raft.broker_group_id(),
            without_topics: true,
            definitions: Some(definitions),
            is_draining,
            leader_peer_address,
            was_refused: false,
            is_leaderless: leader_id == 0,
            cluster_id,
            was_accepted: false,
        }
    }

    /// Returns the ID of a topic.
    ///
    /// # Errors
    /// Returns [`Refusal::TopicNotFound`] if the topic does not exist.
    pub(crate) fn topic_id(&self, name: &str) -> Result<u32, Refusal> {
        let id = self.state.read().topic(name).map(|topic| topic.record.id);
        id.ok_or_else(|| Refusal::TopicNotFound(name.to_owned()))
    }

    /// Returns the ID of a consumer group.
    ///
    /// # Errors
    /// Returns [`Refusal::GroupNotFound`] if the group does not exist.
    pub(crate) fn group_id(&self, name: &str) -> Result<u32, Refusal> {
        let id = self.state.read().group(name).map(|group| group.id);
        id.ok_or_else(|| Refusal::GroupNotFound(name.to_owned()))
    }

    /// Returns a `(group_id, topic_id)` pair for each topic that a consumer group consumes.
    ///
    /// # Errors
    /// Returns [`Refusal::GroupNotFound`] if the group does not exist.
    pub(crate) fn consumed(&self, group: &str) -> Result<Vec<(u32, u32)>, Refusal> {
        let group_id = self.group_id(group)?;
        Ok(Vec::from_iter(self.state.read().consumptions.ids_of_group(group_id)))
    }

    /// Returns the consumer groups of a topic. Broadcasting consumers store no offsets on the
    /// broker, so their groups are found through the subscriptions registered on this node.
    pub(crate) fn consumers(&self, topic: &str) -> BTreeSet<String> {
        let mut groups = BTreeSet::from_iter(self.clients.groups_of_topic(topic));
        let state = self.state.read();
        // The members of a deleted group may still be connected.
        groups.retain(|group| state.group(group).is_some());
        if let Some(topic) = state.topic(topic) {
            groups.extend(state.consumers(topic.record.id));
        }
        groups
    }

    /// Runs `work`, which may block on the disk, on a blocking thread. Returns `None` if the node
    /// is shutting down.
    pub(crate) async fn reading<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Option<T> {
        let node = self.clone();
        task::spawn_blocking(move || work(&node)).await.ok()
    }

    /// Returns the index entry at `offset` of a queue, without blocking the async runtime.
    pub(crate) async fn index_entry(
        &self,
        topic_id: u32,
        queue_id: u32,
        offset: u64,
    ) -> Option<IndexEntry> {
        let recent = {
            let state = self.state.read();
            let topic = state.topics.get(&topic_id);
            topic.and_then(|topic| state.recent.get(topic, queue_id, offset))
        };
        let look_up =
            move |store: &StateStore| state::index_entry(store, topic_id, queue_id, offset);
        match recent {
            Some(_) => recent,
            None => self.raft.look_up(look_up).await,
        }
    }

    /// Reads the message that an index entry points to. May block on the disk.
    pub(crate) fn read(&self, entry: &IndexEntry) -> Result<Record, ReadError> {
        decode(self.raft.read_record(&entry.record())?)
    }

    /// Reads the message that an index entry points to, without blocking the async runtime.
    pub(crate) async fn read_one(&self, entry: &IndexEntry) -> Result<Record, ReadError> {
        let read = self.read_all([entry].into_iter()).await.pop();
        // `read_all` returns one result per entry, so the fallback is never used.
        read.unwrap_or(Err(ReadError::Absent { index: entry.log_index }))
    }

    /// Reads the messages that the index entries point to, in order, without blocking the async
    /// runtime.
    pub(crate) async fn read_all(
        &self,
        entries: impl Iterator<Item = &IndexEntry>,
    ) -> Vec<Result<Record, ReadError>> {
        decode_all(self.raft.read_records(entries.map(IndexEntry::record).collect()).await)
    }

    /// Runs `look_up` on the state store and reads the records that it locates, both on the same
    /// blocking thread.
    pub(crate) async fn look_up_all<T: Send + 'static>(
        &self,
        look_up: impl FnOnce(&StateStore) -> (T, Vec<RecordPlace>) + Send + 'static,
    ) -> (T, Vec<Result<Record, ReadError>>) {
        let (found, records) = self.raft.look_up_records(look_up).await;
        (found, decode_all(records))
    }

    /// Waits until `find` returns a value, re-evaluating it whenever this node applies a change to
    /// a topic or consumer group.
    pub(crate) async fn until_applied<T>(&self, find: impl Fn(&State) -> Option<T>) -> T {
        let mut metadata = self.metadata.clone();
        loop {
            if let Some(found) = find(&self.state.read()) {
                return found;
            }
            if metadata.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until this node is the leader and ready to serve, and returns the term. Never
    /// completes if Raft has stopped.
    pub(crate) async fn until_leading(&self) -> u64 {
        let mut leadership = self.leadership.clone();
        loop {
            if let Some(term) = self.leading_term() {
                return term;
            }
            if leadership.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// Waits until the other nodes have sent their client lists to this leader, or until the wait
    /// times out. Fails if this node is not the leader.
    pub(crate) async fn until_introduced(&self) -> Result<(), Failure> {
        let term = self.leading_term().ok_or(Failure::Elsewhere(ProposeError::NotLeader))?;
        let others = |with_silent: bool| {
            let mut others = self.raft.members();
            others.retain(|it| it.node_id != self.config.node_id && (with_silent || !it.silent));
            Vec::from_iter(others.into_iter().map(|member| member.node_id))
        };
        let introduced = async {
            // A new leader may not know yet which nodes are reachable, so first wait briefly for
            // all of them.
            self.clients.until_introduced(term, &others(true), HEARD_WITHIN).await;
            self.clients.until_introduced(term, &others(false), INTRODUCED_WITHIN).await;
        };
        tokio::select! {
            () = introduced => Ok(()),
            () = self.until_not_leading(term) => Err(Failure::Elsewhere(ProposeError::NotLeader)),
        }
    }

    /// Waits until this node is no longer the leader of `term`.
    pub(crate) async fn until_not_leading(&self, term: u64) {
        let mut leadership = self.leadership.clone();
        // An error means that Raft has stopped, which also ends the leadership.
        let _ = leadership.wait_for(|now| *now != Leadership::Local { term }).await;
    }
}

/// Decodes a record that was read from the log.
fn decode(record: Bytes) -> Result<Record, ReadError> {
    Record::decode(record).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error).into())
}

fn decode_all(records: Vec<Result<Bytes, ReadError>>) -> Vec<Result<Record, ReadError>> {
    records.into_iter().map(|record| record.and_then(decode)).collect()
}

/// Converts a topic record into its route entry.
pub(crate) fn route_topic(record: &wire::TopicRecord) -> RouteTopic {
    RouteTopic {
        name: record.name.clone(),
        queue_count: record.queue_count,
        message_types: record.message_types.clone(),
        compacted: record.compacted,
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::broker::assemble_alone;
    use crate::broker::hold_up_blocking_thread;
    use crate::broker::with_one_blocking_thread;
    use crate::state::command::Command;

    #[tokio::test(flavor = "multi_thread")]
    async fn tools_find_a_consumer_group_without_retries() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let group = wire::CreateGroup { name: "g".into(), max_attempts: 1, ..Default::default() };
        node.proposer.propose(&Command::CreateGroup(group)).await.unwrap();
        let topics = node.route().await.unwrap().topics.into_iter();
        let names = Vec::from_iter(topics.map(|topic| topic.name));
        assert_eq!(names, ["%RETRY%g"]);
        // Placeholder retry topics must not crowd out real topics.
        let group =
            |id| (id, wire::GroupRecord { id, name: format!("g{id}"), ..Default::default() });
        node.state.write().groups.extend((2..2000).map(group));
        assert_eq!(node.route().await.unwrap().topics.len(), WITHOUT_RETRIES_MAX);
        raft.shutdown().await;
    }

    #[test]
    fn topics_for_name_servers_are_not_copied_on_a_thread_that_serves_clients() {
        with_one_blocking_thread(async {
            let (node, raft, _directory) = assemble_alone().await;
            let busy = hold_up_blocking_thread();
            let mut copying = Box::pin(node.route());
            assert!(copying.as_mut().now_or_never().is_none());
            busy.release().await;
            assert!(copying.await.is_some());
            raft.shutdown().await;
        });
    }
}

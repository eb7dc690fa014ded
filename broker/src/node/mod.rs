//! What all parts of a node share.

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

/// Consumer groups without retries that RocketMQ's tools are shown: name servers keep a limited number of topics of all
/// broker groups, and each of those has all consumer groups.
const WITHOUT_RETRIES_MAX: usize = 1000;
/// A new leader waits for this long for nodes that have not said who is connected to them.
pub(crate) const INTRODUCED_WITHIN: Duration = Duration::from_secs(5);
/// The same for all nodes. Those that live have been heard of by then.
const HEARD_WITHIN: Duration = Duration::from_millis(300);

/// A broker node, as its parts see it. Cheap to clone.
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
    /// When this node last took too long to read messages for a pull, as a follower.
    pub(crate) read_slowly_at: Arc<Mutex<Option<tokio::time::Instant>>>,
    /// Hashes of the content of copies that are being stored, by topic id and message id (`produce::copies`).
    pub(crate) copies: Arc<Mutex<HashMap<(u32, String), u64>>>,
    pub(crate) rates: Arc<Rates>,
    pub(crate) traffic: Arc<Traffic>,
    pub(crate) counters: Arc<Counters>,
    pub(crate) room: Arc<Room>,
    pub(crate) memory: Arc<Memory>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) neighbours: Arc<Neighbours>,
    /// Changes when topics or groups do.
    pub(crate) metadata: watch::Receiver<()>,
    /// When the next timer is due, milliseconds since 1970; `u64::MAX` without one.
    pub(crate) next_due: watch::Receiver<u64>,
    /// Users, and what each may do, as this node has applied them.
    pub(crate) rules: watch::Receiver<Arc<Rules>>,
    pub(crate) refusals: Arc<Refusals>,
    /// Cancelled when the node stops answering.
    pub(crate) stop: CancellationToken,
}

impl Node {
    /// The term in which this node leads and serves, if it does.
    pub(crate) fn leading_term(&self) -> Option<u64> {
        match *self.leadership.borrow() {
            Leadership::Local { term } => Some(term),
            Leadership::Remote { .. } | Leadership::None => None,
        }
    }

    /// The labels that every series of this node has.
    pub(crate) fn own_labels(&self) -> [(&'static str, String); 4] {
        [
            ("cluster", self.config.cluster.clone()),
            ("node_type", "broker".to_owned()),
            ("node_id", self.config.broker_group.clone()),
            ("member_id", self.config.node_id.to_string()),
        ]
    }

    /// The same for the recorder of the process.
    pub(crate) fn labels(&self) -> Vec<Label> {
        self.own_labels().into_iter().map(|(key, value)| Label::new(key, value)).collect()
    }

    /// Records how long a request of a client took. Dashboards for RocketMQ select it by the labels of the node.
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

    /// The group with all its topics, for name servers. `None`: the node is shutting down.
    pub(crate) async fn route(&self) -> Option<GroupRoute> {
        // To copy 100,000 topics takes long: not on a thread that serves clients.
        self.reading(Self::route_with_topics).await
    }

    fn route_with_topics(&self) -> GroupRoute {
        // Its revision is read before the topics: a change meanwhile gives a higher one, and then all topics are sent
        // again.
        let route = self.route_without_topics();
        // What has moved to another group is in the route of that one.
        let mut topics =
            self.state.in_topics(|topic| topic.is_here().then(|| route_topic(&topic.record)));
        // RocketMQ's tools take the names of consumer groups from the topics for their retries, which many never need.
        let retries = self.state.in_groups(|group| names::retry_topic(&group.name));
        let mut missing = self.state.find_all(&retries, |state, name| {
            state.topic(name).is_none().then(|| to_be_created(name))
        });
        missing.truncate(WITHOUT_RETRIES_MAX);
        topics.extend(missing);
        GroupRoute { topics, without_topics: false, ..route }
    }

    /// The group as clients see it, as far as this node knows.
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
        // Routes with fewer than two nodes that are heard list all, also a dead one.
        let staying = members.iter().filter(|it| it.voter && !it.silent && !it.draining).count();
        // The others are still copying, or leave.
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

    /// The id of a topic.
    ///
    /// # Errors
    /// It does not exist.
    pub(crate) fn topic_id(&self, name: &str) -> Result<u32, Refusal> {
        let id = self.state.read().topic(name).map(|topic| topic.record.id);
        id.ok_or_else(|| Refusal::TopicNotFound(name.to_owned()))
    }

    /// The id of a consumer group.
    ///
    /// # Errors
    /// It does not exist.
    pub(crate) fn group_id(&self, name: &str) -> Result<u32, Refusal> {
        let id = self.state.read().group(name).map(|group| group.id);
        id.ok_or_else(|| Refusal::GroupNotFound(name.to_owned()))
    }

    /// Ids of a consumer group with those of each topic that it consumes.
    ///
    /// # Errors
    /// It does not exist.
    pub(crate) fn consumed(&self, group: &str) -> Result<Vec<(u32, u32)>, Refusal> {
        let group_id = self.group_id(group)?;
        Ok(Vec::from_iter(self.state.read().consumptions.ids_of_group(group_id)))
    }

    /// The consumer groups of a topic. Members that broadcast have no offsets here: their groups are known by what they
    /// subscribe to, as far as this node knows.
    pub(crate) fn consumers(&self, topic: &str) -> BTreeSet<String> {
        let mut groups = BTreeSet::from_iter(self.clients.groups_of_topic(topic));
        let state = self.state.read();
        // The members of a deleted one may still be there.
        groups.retain(|group| state.group(group).is_some());
        if let Some(topic) = state.topic(topic) {
            groups.extend(state.consumers(topic.record.id));
        }
        groups
    }

    /// Runs `work`, which may wait for the disk, on a thread for blocking calls. `None` when the node is shutting down.
    pub(crate) async fn reading<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> Option<T> {
        let node = self.clone();
        task::spawn_blocking(move || work(&node)).await.ok()
    }

    /// The index entry at `offset` of a queue. Waits for the disk without blocking a thread that serves clients.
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

    /// The message behind an index entry. May wait for the disk.
    pub(crate) fn read(&self, entry: &IndexEntry) -> Result<Record, ReadError> {
        decode(self.raft.read_record(&entry.record())?)
    }

    /// The same, without blocking a thread that serves clients.
    pub(crate) async fn read_one(&self, entry: &IndexEntry) -> Result<Record, ReadError> {
        let read = self.read_all([entry].into_iter()).await.pop();
        // There is one for each entry.
        read.unwrap_or(Err(ReadError::Absent { index: entry.log_index }))
    }

    /// The messages behind index entries, in their order. Waits for the disk without blocking a thread that
    /// serves clients.
    pub(crate) async fn read_all(
        &self,
        entries: impl Iterator<Item = &IndexEntry>,
    ) -> Vec<Result<Record, ReadError>> {
        decode_all(self.raft.read_records(entries.map(IndexEntry::record).collect()).await)
    }

    /// The same for records that `look_up` finds in the tables first, on the same thread.
    pub(crate) async fn look_up_all<T: Send + 'static>(
        &self,
        look_up: impl FnOnce(&StateStore) -> (T, Vec<RecordPlace>) + Send + 'static,
    ) -> (T, Vec<Result<Record, ReadError>>) {
        let (found, records) = self.raft.look_up_records(look_up).await;
        (found, decode_all(records))
    }

    /// Resolves with what `find` finds about topics and groups as this node has applied them.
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

    /// Resolves with the term when this node leads and serves; never when the group has ended.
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

    /// Resolves when a new leader has been told of all clients.
    pub(crate) async fn until_introduced(&self) -> Result<(), Failure> {
        let term = self.leading_term().ok_or(Failure::Elsewhere(ProposeError::NotLeader))?;
        let others = |with_silent: bool| {
            let mut others = self.raft.members();
            others.retain(|it| it.node_id != self.config.node_id && (with_silent || !it.silent));
            Vec::from_iter(others.into_iter().map(|member| member.node_id))
        };
        let introduced = async {
            // At first the leader may not have heard of all.
            self.clients.until_introduced(term, &others(true), HEARD_WITHIN).await;
            self.clients.until_introduced(term, &others(false), INTRODUCED_WITHIN).await;
        };
        tokio::select! {
            () = introduced => Ok(()),
            () = self.until_not_leading(term) => Err(Failure::Elsewhere(ProposeError::NotLeader)),
        }
    }

    /// Resolves when `leading` changes or this node no longer leads in `term`.
    pub(crate) async fn until_not_leading(&self, term: u64) {
        let mut leadership = self.leadership.clone();
        // An error means that the group ended, and with it the leadership.
        let _ = leadership.wait_for(|now| *now != Leadership::Local { term }).await;
    }
}

/// The message in a record that was read.
fn decode(record: Bytes) -> Result<Record, ReadError> {
    Record::decode(record).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error).into())
}

fn decode_all(records: Vec<Result<Bytes, ReadError>>) -> Vec<Result<Record, ReadError>> {
    records.into_iter().map(|record| record.and_then(decode)).collect()
}

/// A topic as it is listed in routes.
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
        // They must not take the room of topics.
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

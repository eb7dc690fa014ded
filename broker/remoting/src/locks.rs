//! Exclusive queue locks for remoting clients that consume in order.
//!
//! A lock belongs to a process, which is identified by its client ID and its connection. The lock
//! follows the process to a new connection, but is refused to a second process with the same ID.
//!
//! A lock expires if it is not renewed. It is released sooner only if the client itself closed the
//! connection and stays away, as it does when its process has ended. A client that is silent, or
//! whose node has failed, may still be consuming the messages that it has buffered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId};
use raftmq_proto::limits::LABEL_BYTES_MAX;
use raftmq_proto::{ClientKey, raftmq as wire};
use raftmq_raft_store::ProposeError;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::connection_queries::{consumer_start, is_connection_open, is_consumer_active};
use crate::connection_table::{ConnectionId, LOCK_RELEASE_DELAY, QueueKey};
use raftmq_core::node::Node;
use raftmq_core::request::{
    BrokerRequest, HandleError, HandlerFuture, Operation, Permission, RequestContext, RequestError,
    Resources,
};
use raftmq_core::service::Service;

/// The lifetime of a queue lock. A client treats a lock as lost and stops consuming 30 s after the
/// last renewal, so no other client may get the queue before then. The remaining time allows for
/// the response latency.
const LOCK_TTL: Duration = Duration::from_secs(40);
/// The maximum number of queues per Raft command. Applying the command writes one lock per queue,
/// which delays later commands.
const QUEUES_MAX: usize = 256;

/// The maximum number of earlier connections whose locks one request can take over. A client locks
/// the queues of one broker per request, which it normally holds through one connection.
const PREVIOUS_CONNECTIONS_MAX: usize = 16;

/// The timeout for releasing the locks of a closed connection, which outlasts a leader election.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

/// A queue of a lock request, with its position in that request.
type NumberedQueue = (usize, wire::QueueId);

/// The connection on which a lock request arrived.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct LockConnection {
    /// The node that accepted the connection.
    pub(super) node_id: u64,
    /// The ID of the connection.
    pub(super) id: ConnectionId,
    /// The number (`opaque`) of the request. Clients count their requests per process.
    pub(super) request_number: i32,
}

/// A request to acquire, renew or release a client's exclusive locks on queues.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LockQueues {
    /// The consumer group. A lock excludes only other clients of the same group.
    pub(super) group: String,
    /// The encoded `ClientKey` of the requesting user and the ID that the request reports.
    pub(super) client_id: String,
    /// The connection on which the request arrived.
    pub(super) connection: LockConnection,
    /// The topic name and queue id of each queue.
    pub(super) queues: Vec<(String, QueueId)>,
    /// Whether to release the locks instead of acquiring or renewing them.
    pub(super) release: bool,
}

impl BrokerRequest for LockQueues {
    const NAME: &'static str = "lock-queues";
    /// Whether the client holds the lock, for each queue.
    type Response = Vec<bool>;

    fn resources(&self) -> Resources<'_> {
        Resources::group(&self.group)
    }

    fn permissions(&self, lock: &'static Operation) -> Vec<Permission<'_>> {
        let topics = self.queues.iter().map(|(topic, _)| Resources::topic(topic));
        [self.resources()].into_iter().chain(topics).map(|resources| (lock, resources)).collect()
    }

    fn validate(&self, _: &Node) -> Result<(), RequestError> {
        match ClientKey::id_of(&self.client_id).len() {
            0 => Err(RequestError::NoClientId),
            1..=LABEL_BYTES_MAX => Ok(()),
            length => Err(RequestError::LongClientId(length)),
        }
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, Vec<bool>> {
        Box::pin(async move {
            node.clients.touch(&self.client_id);
            let group_id = node.group_id(&self.group)?;
            // A queue that is removed from this list is not locked. The others are unaffected.
            let mut queues: Vec<NumberedQueue> = {
                let state = node.state.read();
                let known =
                    self.queues.iter().enumerate().filter_map(|(index, (topic, queue_id))| {
                        let topic_id = state.topic(topic)?.record.id;
                        Some((index, wire::QueueId { topic_id, queue_id: queue_id.get() }))
                    });
                known.collect()
            };
            if !self.release {
                self.reserve_locks(node, group_id, &mut queues);
            }
            let mut previous_connection_ids = Vec::new();
            let mut rejected = BTreeSet::new();
            for (held_on, held, process) in self.other_connections(node, group_id, &queues).await {
                match process {
                    Process::Same => previous_connection_ids.push(held_on.0),
                    Process::Other => (),
                    // Proposing these locks would mark them as contested, and the holder could then not
                    // move them with its next request.
                    Process::Unknown => rejected.extend(held),
                }
            }
            queues.retain(|(index, _)| !rejected.contains(index));
            let LockConnection { node_id, id, request_number } = self.connection;
            let command = wire::LockQueues {
                group_id: group_id.get(),
                client_id: self.client_id.clone(),
                queues: Vec::new(),
                duration_ms: if self.release { 0 } else { LOCK_TTL.as_millis() as u64 },
                connection: Some(wire::LockConnection {
                    node_id,
                    broker_index: None,
                    id: id.0,
                    request_number,
                }),
                previous_connection_ids,
            };
            let (indexes, queues): (Vec<usize>, Vec<wire::QueueId>) = queues.into_iter().unzip();
            let results = propose(node, &command, &queues).await?;
            let mut locked = vec![false; self.queues.len()];
            for (index, is_locked) in indexes.into_iter().zip(results) {
                locked[index] = is_locked;
            }
            Ok(locked)
        })
    }
}

/// The sender of a lock request, compared with a holder that has the same client ID.
enum Process {
    Same,
    Other,
    /// The holder's node has not responded in time, or the holder is still connected and one of the
    /// two has not reported its start time in time.
    Unknown,
}

impl LockQueues {
    /// Reserves the memory for the locks that have no record yet. Those that exceed the budget are
    /// removed from `queues`, so that the client can still renew the others.
    fn reserve_locks(&self, node: &Node, group_id: GroupId, queues: &mut Vec<NumberedQueue>) {
        let mut new = node.state.flat_map_in_steps(queues.as_slice(), |state, (_, queue)| {
            let ids = GroupTopic::new(group_id, queue.topic_id());
            let queue_id = queue.queue_id();
            state.topics.get(&ids.topic)?.queue(queue_id)?;
            let consumer = state.consumer_states.get(&ids);
            let is_new = consumer.is_none_or(|consumer| !consumer.locks.contains_key(&queue_id));
            is_new.then_some((ids, queue_id))
        });
        new.sort_unstable();
        new.dedup();
        let mut rejected = BTreeSet::new();
        for locks in new.chunk_by(|one, other| one.0 == other.0) {
            if node.reserve_client_records(&self.client_id, locks[0].0, locks.len()).is_err() {
                rejected.extend(locks.iter().copied());
            }
        }
        queues.retain(|(_, queue)| {
            !rejected.contains(&(GroupTopic::new(group_id, queue.topic_id()), queue.queue_id()))
        });
    }

    /// Compares the sender of this request with the process behind `held_on`, the connection of a
    /// lock with the same client ID.
    ///
    /// A process replaces a closed connection, and connects to another node when its route changes.
    /// It never locks through two open connections to one node, its request numbers never decrease, and its
    /// consumer reports the same start time on all connections.
    async fn compare_process(&self, node: &Node, held_on: wire::LockConnection) -> Process {
        let own = self.connection;
        let holder_id = ConnectionId(held_on.id);
        match is_connection_open(node, held_on.node_id, holder_id).await {
            Some(true) => (),
            Some(false) => return Process::Same,
            None => return Process::Unknown,
        }
        if own.node_id == held_on.node_id
            || own.request_number.wrapping_sub(held_on.request_number) < 0
        {
            return Process::Other;
        }
        let start = |connection| consumer_start(node, connection, &self.client_id, &self.group);
        match tokio::join!(start((own.node_id, own.id)), start((held_on.node_id, holder_id))) {
            (Some(own), Some(holder)) if own == holder => Process::Same,
            (Some(_), Some(_)) => Process::Other,
            _ => Process::Unknown,
        }
    }

    /// Returns the other connections through which the client ID holds locks that could move, each
    /// with the positions of those locks in the request.
    async fn other_connections(
        &self,
        node: &Node,
        group_id: GroupId,
        queues: &[NumberedQueue],
    ) -> Vec<(ConnectionId, Vec<usize>, Process)> {
        let locks = node.state.flat_map_in_steps(queues, |state, (index, queue)| {
            let consumer =
                state.consumer_states.get(&GroupTopic::new(group_id, queue.topic_id()))?;
            let lock = consumer.locks.get(&queue.queue_id())?;
            let can_move = lock.client_id == self.client_id
                && lock.until_ms > state.log_time.get()
                && lock.contested_until_ms <= state.log_time.get();
            let held_on = lock.connection.filter(|held_on| held_on.id != self.connection.id.0)?;
            can_move.then_some((held_on, *index))
        });
        let mut others = BTreeMap::new();
        for (held_on, index) in locks {
            others.entry(held_on.id).or_insert((held_on, Vec::new())).1.push(index);
        }
        let others = others.into_values().take(PREVIOUS_CONNECTIONS_MAX);
        join_all(others.map(|(held_on, held)| async move {
            (ConnectionId(held_on.id), held, Box::pin(self.compare_process(node, held_on)).await)
        }))
        .await
    }
}

/// Proposes `command` for `queues`, and returns for each queue whether it succeeded.
async fn propose(
    node: &Node,
    command: &wire::LockQueues,
    queues: &[wire::QueueId],
) -> Result<Vec<bool>, HandleError> {
    let mut locked = Vec::with_capacity(queues.len());
    for queues in queues.chunks(QUEUES_MAX) {
        let command = wire::LockQueues { queues: queues.to_vec(), ..command.clone() };
        locked.extend(node.proposer.execute(command).await??);
    }
    Ok(locked)
}

/// Releases the locks that a connection holds in `groups`, unless its client returns within
/// [`LOCK_RELEASE_DELAY`] of `closed_at`. Call this only if the client closed the connection. If the
/// release fails, the locks expire as usual.
pub(super) fn release_later(
    service: &Service,
    caller: &RequestContext,
    connection_id: ConnectionId,
    groups: BTreeSet<String>,
    closed_at: Instant,
) {
    let requests = groups.into_iter().map(|group| ReleaseLocks { group, connection_id }).collect();
    service.call_later(caller, closed_at + LOCK_RELEASE_DELAY, RELEASE_TIMEOUT, requests);
}

/// A request to release the locks of a connection that its client closed a few seconds ago. It has
/// no effect if the client has returned or the consumer group keeps its locks.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ReleaseLocks {
    pub(super) group: String,
    pub(super) connection_id: ConnectionId,
}

impl BrokerRequest for ReleaseLocks {
    const NAME: &'static str = "release-locks";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::group(&self.group)
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            let group_id = node.group_id(&self.group)?;
            if node
                .state
                .read()
                .groups
                .get(&group_id)
                .is_some_and(|group| group.settings().keep_locks())
            {
                return Ok(());
            }
            for (client_id, queues) in self.locks_by_client(node)? {
                let (queues, keys): (Vec<_>, Vec<_>) = queues.into_iter().unzip();
                // If a node does not respond, retry. If it stays silent, the locks expire as usual.
                let is_active = is_consumer_active(node, &client_id, keys).await;
                if is_active.ok_or(HandleError::RetryOnLeader(ProposeError::OutcomeUnknown))? {
                    continue;
                }
                let connection =
                    wire::LockConnection { id: self.connection_id.0, ..Default::default() };
                let command = wire::LockQueues {
                    group_id: group_id.get(),
                    client_id,
                    connection: Some(connection),
                    ..Default::default()
                };
                propose(node, &command, &queues).await?;
                tracing::info!(
                    group = self.group,
                    client_id = ClientKey::id_of(&command.client_id),
                    queue_count = queues.len(),
                    "released the queue locks of a disconnected consumer"
                );
                // Older clients would request the locks again only at their next periodic rebalance.
                node.clients.mark_changed([self.group.clone()].into());
            }
            Ok(())
        })
    }
}

/// The queues on which each client ID holds locks.
type LocksByClient = BTreeMap<String, Vec<(wire::QueueId, QueueKey)>>;

impl ReleaseLocks {
    /// Returns the unexpired locks of the connection.
    fn locks_by_client(&self, node: &Node) -> Result<LocksByClient, RequestError> {
        let mut by_client = LocksByClient::new();
        for ids in node.consumed_topics(&self.group)? {
            let state = node.state.read();
            let found = state.consumer_states.get(&ids).zip(state.topics.get(&ids.topic));
            let Some((consumer, topic)) = found else { continue };
            for (queue_id, lock) in &consumer.locks {
                if lock.until_ms > state.log_time.get()
                    && lock.connection.is_some_and(|held_on| held_on.id == self.connection_id.0)
                {
                    let queue =
                        wire::QueueId { topic_id: ids.topic.get(), queue_id: queue_id.get() };
                    let key = QueueKey::new(&self.group, &topic.record.name, *queue_id);
                    by_client.entry(lock.client_id.clone()).or_default().push((queue, key));
                }
            }
        }
        Ok(by_client)
    }
}

#[cfg(test)]
mod tests {
    use raftmq_core::node::test_util::single_node_fixture;
    use raftmq_proto::ids::TopicId;
    use raftmq_state::command::Command;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn lock_is_rejected_only_for_a_user_at_its_share_of_the_state() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let topic =
            wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
        let group = wire::CreateGroup { name: "g".to_owned(), ..Default::default() };
        for command in [Command::CreateTopic(topic), Command::CreateGroup(group)] {
            node.proposer.propose(&command).await.unwrap().into_result().unwrap();
        }
        let client_id = |user: &str| ClientKey::new(Some(user), "c").to_string();
        // Ever smaller reservations in other topics use up the share of one user.
        let greedy = client_id("greedy");
        let mut ids = GroupTopic::new(node.group_id("g").unwrap(), TopicId(100));
        for exponent in (0..24).rev() {
            while node.reserve_client_records(&greedy, ids, 1 << exponent).is_ok() {
                ids.topic = TopicId(ids.topic.get() + 1);
            }
        }

        let context = RequestContext::for_test(&node);
        for (user, is_locked) in [("greedy", false), ("other", true)] {
            let lock = LockQueues {
                group: "g".to_owned(),
                client_id: client_id(user),
                connection: LockConnection { node_id: 1, id: ConnectionId(1), request_number: 1 },
                queues: vec![("t".to_owned(), QueueId(0))],
                release: false,
            };
            assert_eq!(lock.handle(&node, &context).await.unwrap(), [is_locked], "{user}");
        }
        raft.shutdown().await;
    }
}

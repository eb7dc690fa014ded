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

use crate::admission::state::{CLIENT_RECORD_BYTES, Item};
use crate::clients::connections::{ConnectionId, QueueKey};
use crate::node::Node;
use crate::request::{BrokerRequest, HandleError, RequestContext, RequestError, Resources};

/// The lifetime of a queue lock. A client treats a lock as lost and stops consuming 30 s after the
/// last renewal, so no other client may get the queue before then. The remaining time allows for
/// the response latency.
const LOCK_TTL: Duration = Duration::from_secs(40);
/// The maximum number of queues per Raft command. Applying the command writes one lock per queue,
/// which delays later commands.
const QUEUES_MAX: usize = 256;

/// The maximum number of earlier connections whose locks one request can take over. A client locks
/// the queues of one broker name per request, which it normally holds through one connection.
const PREVIOUS_CONNECTIONS_MAX: usize = 16;

/// The connection on which a lock request arrived.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct LockConnection {
    /// The node that accepted the connection.
    pub node_id: u64,
    /// The index of the broker name whose port accepted the connection, or `None` for the port that
    /// is shared with gRPC.
    pub broker_index: Option<u32>,
    /// The ID of the connection.
    pub id: ConnectionId,
    /// The number (`opaque`) of the request. Clients count their requests per process.
    pub request_number: i32,
}

/// A request to acquire, renew or release a client's exclusive locks on queues.
#[derive(Debug, Serialize, Deserialize)]
pub struct LockQueues {
    /// The consumer group. A lock excludes only other clients of the same group.
    pub group: String,
    /// The encoded `ClientKey` of the requesting user and the ID that the request reports.
    pub client_id: String,
    /// The connection on which the request arrived.
    pub connection: LockConnection,
    /// The topic name and queue id of each queue.
    pub queues: Vec<(String, QueueId)>,
    /// Whether to release the locks instead of acquiring or renewing them.
    pub release: bool,
}

#[tonic::async_trait]
impl BrokerRequest for LockQueues {
    const NAME: &'static str = "lock-queues";
    /// Whether the client holds the lock, for each queue.
    type Response = Vec<bool>;

    fn resources(&self) -> Resources<'_> {
        Resources::group(&self.group)
    }

    fn validate(&self, _: &Node) -> Result<(), RequestError> {
        match ClientKey::id_of(&self.client_id).len() {
            0 => Err(RequestError::NoClientId),
            1..=LABEL_BYTES_MAX => Ok(()),
            length => Err(RequestError::LongClientId(length)),
        }
    }

    async fn handle(&self, node: &Node, _: &RequestContext) -> Result<Vec<bool>, HandleError> {
        node.clients.touch(&self.client_id);
        let group_id = node.group_id(&self.group)?;
        let mut queues: Vec<wire::QueueId> = {
            let state = node.state.read();
            let id = |(topic, queue_id): &(String, QueueId)| wire::QueueId {
                // An unknown topic gets the unused id 0, so that only its own locks fail.
                topic_id: state.topic(topic).map_or(0, |topic| topic.record.id),
                queue_id: queue_id.get(),
            };
            self.queues.iter().map(id).collect()
        };
        if !self.release {
            self.reserve_locks(node, group_id, &mut queues);
        }
        let mut previous_connection_ids = Vec::new();
        for (held_on, held, process) in self.other_connections(node, group_id, &queues).await {
            match process {
                Process::Same => previous_connection_ids.push(held_on.0),
                Process::Other => (),
                // These locks fail like those of an unknown topic. Proposing them would mark them
                // as contested, and the holder could then not move them with its next request.
                Process::Unknown => held.into_iter().for_each(|index| queues[index].topic_id = 0),
            }
        }
        let LockConnection { node_id, broker_index, id, request_number } = self.connection;
        let command = wire::LockQueues {
            group_id: group_id.get(),
            client_id: self.client_id.clone(),
            queues: Vec::new(),
            duration_ms: if self.release { 0 } else { LOCK_TTL.as_millis() as u64 },
            connection: Some(wire::LockConnection {
                node_id,
                broker_index,
                id: id.0,
                request_number,
            }),
            previous_connection_ids,
        };
        propose(node, &command, &queues).await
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
    /// Reserves the memory for the locks that have no record yet. Those that exceed the budget fail
    /// like the locks of an unknown topic, so that the client can still renew the others.
    fn reserve_locks(&self, node: &Node, group_id: GroupId, queues: &mut [wire::QueueId]) {
        let mut new = node.state.flat_map_in_steps(queues, |state, queue| {
            let ids = GroupTopic::new(group_id, queue.topic_id());
            let queue_id = queue.queue_id();
            state.topics.get(&ids.topic)?.queue(queue_id)?;
            let consumer = state.consumer_states.get(&ids);
            let is_new = consumer.is_none_or(|consumer| !consumer.locks.contains_key(&queue_id));
            is_new.then_some((ids, queue_id))
        });
        new.sort_unstable();
        new.dedup();
        let mut refused = BTreeSet::new();
        for locks in new.chunk_by(|one, other| one.0 == other.0) {
            let item = Item::Consumer(locks[0].0);
            let bytes = locks.len() * CLIENT_RECORD_BYTES;
            if node.memory.state.reserve(&node.state.read(), &self.client_id, item, bytes).is_err()
            {
                refused.extend(locks.iter().copied());
            }
        }
        for queue in queues {
            if refused.contains(&(GroupTopic::new(group_id, queue.topic_id()), queue.queue_id())) {
                queue.topic_id = 0;
            }
        }
    }

    /// Compares the sender of this request with the process behind `held_on`, the connection of a
    /// lock with the same client ID.
    ///
    /// A process replaces a closed connection, and connects to another node when its route changes.
    /// It never has two open connections to one port, its request numbers never decrease, and its
    /// consumer reports the same start time on all connections.
    async fn compare_process(&self, node: &Node, held_on: wire::LockConnection) -> Process {
        let own = self.connection;
        let holder_id = ConnectionId(held_on.id);
        let is_same_port =
            (own.node_id, own.broker_index) == (held_on.node_id, held_on.broker_index);
        match node.is_connection_open(held_on.node_id, holder_id).await {
            Some(true) => (),
            Some(false) => return Process::Same,
            None => return Process::Unknown,
        }
        if is_same_port || own.request_number.wrapping_sub(held_on.request_number) < 0 {
            return Process::Other;
        }
        let start = |connection| node.consumer_start(connection, &self.client_id, &self.group);
        match tokio::join!(start((own.node_id, own.id)), start((held_on.node_id, holder_id))) {
            (Some(own), Some(holder)) if own == holder => Process::Same,
            (Some(_), Some(_)) => Process::Other,
            _ => Process::Unknown,
        }
    }

    /// Returns the other connections through which the client ID holds locks that could move, each
    /// with the positions of those locks in `queues`.
    async fn other_connections(
        &self,
        node: &Node,
        group_id: GroupId,
        queues: &[wire::QueueId],
    ) -> Vec<(ConnectionId, Vec<usize>, Process)> {
        let numbered: Vec<_> = queues.iter().enumerate().collect();
        let locks = node.state.flat_map_in_steps(&numbered, |state, (index, queue)| {
            let consumer =
                state.consumer_states.get(&GroupTopic::new(group_id, queue.topic_id()))?;
            let lock = consumer.locks.get(&queue.queue_id())?;
            let can_move = lock.client_id == self.client_id
                && lock.until_ms > state.time_ms
                && lock.contested_until_ms <= state.time_ms;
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

/// A request to release the locks of a connection that its client closed a few seconds ago. It has
/// no effect if the client has returned or the consumer group keeps its locks.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReleaseLocks {
    pub(crate) group: String,
    pub(crate) connection_id: ConnectionId,
}

#[tonic::async_trait]
impl BrokerRequest for ReleaseLocks {
    const NAME: &'static str = "release-locks";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::group(&self.group)
    }

    async fn handle(&self, node: &Node, _: &RequestContext) -> Result<(), HandleError> {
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
            let is_active = node.is_consumer_active(&client_id, keys).await;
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
                if lock.until_ms > state.time_ms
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

//! Exclusive queue locks for remoting clients that consume in order.

use std::time::Duration;

use raftmq_proto::ids::QueueId;
use raftmq_proto::limits::LABEL_BYTES_MAX;
use raftmq_proto::raftmq as wire;
use serde::{Deserialize, Serialize};

use crate::node::Node;
use crate::request::{BrokerRequest, HandleError, RequestContext, RequestError, Resources};
use raftmq_state::CommandReply;
use raftmq_state::command::Command;

/// The lifetime of a queue lock. A client treats a lock as lost and stops consuming 30 s after the
/// last renewal, so no other client may get the queue before then. The remaining time allows for
/// the response latency.
const LOCK_TTL: Duration = Duration::from_secs(40);
/// The maximum number of queues per Raft command. Applying the command writes one lock per queue,
/// which delays later commands.
const QUEUES_MAX: usize = 256;

/// A request to acquire, renew or release a client's exclusive locks on queues.
#[derive(Debug, Serialize, Deserialize)]
pub struct LockQueues {
    /// The consumer group. A lock excludes only other clients of the same group.
    pub group: String,
    /// The id that the client reports for itself.
    pub client_id: String,
    /// The topic name and queue id of each queue.
    pub queues: Vec<(String, QueueId)>,
    /// Whether to release the locks instead of acquiring or renewing them.
    pub release: bool,
}

impl BrokerRequest for LockQueues {
    const NAME: &'static str = "lock-queues";
    /// Whether the client holds the lock, for each queue.
    type Response = Vec<bool>;

    fn resources(&self) -> Resources<'_> {
        Resources::group(&self.group)
    }

    fn validate(&self, _: &Node) -> Result<(), RequestError> {
        match self.client_id.len() {
            0 => Err(RequestError::NoClientId),
            1..=LABEL_BYTES_MAX => Ok(()),
            length => Err(RequestError::LongClientId(length)),
        }
    }

    async fn handle(&self, node: &Node, caller: &RequestContext) -> Result<Vec<bool>, HandleError> {
        node.clients.touch(&self.client_id, caller.access.user.as_deref())?;
        let group_id = node.group_id(&self.group)?;
        let queues: Vec<wire::QueueId> = {
            let state = node.state.read();
            let id = |(topic, queue_id): &(String, QueueId)| wire::QueueId {
                // An unknown topic gets the unused id 0, so that only its own locks fail.
                topic_id: state.topic(topic).map_or(0, |topic| topic.record.id),
                queue_id: queue_id.get(),
            };
            self.queues.iter().map(id).collect()
        };
        let mut locked = Vec::with_capacity(queues.len());
        for queues in queues.chunks(QUEUES_MAX) {
            let command = Command::LockQueues(wire::LockQueues {
                group_id: group_id.get(),
                client_id: self.client_id.clone(),
                queues: queues.to_vec(),
                duration_ms: if self.release { 0 } else { LOCK_TTL.as_millis() as u64 },
            });
            match node.proposer.propose(&command).await?.into_result()? {
                CommandReply::Locked(results) => locked.extend(results),
                other => panic!("unexpected reply to a lock command: {other:?}"),
            }
        }
        Ok(locked)
    }
}

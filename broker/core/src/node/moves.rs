//! Decides which broker group executes a request for a topic that is moving or has moved.

use std::sync::atomic::Ordering;

use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_proto::raftmq::{self as wire, MovePhase};
use raftmq_state::State;
use raftmq_state::catalog::Kind;

use super::Node;

/// The part of a topic's data that a request needs. A move transfers the parts in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicAccess {
    /// The request appends to the queues.
    Send,
    /// The request uses the consumers' state.
    Consume,
    /// The request uses the half messages, which move with that state.
    EndTransaction,
    /// Like `Consume`, for a delivery that the broker group with this ID has issued.
    Settle(u64),
    /// The request uses the delayed messages.
    Recall,
}

/// The broker group to which a request is forwarded, and the translation of its numbers.
#[derive(Clone, Copy, Debug, Default)]
pub struct Forwarding {
    pub(crate) broker_group_id: u64,
    /// The ID by which clients of this broker group know the topic.
    pub(crate) topic_id: TopicId,
    first_queue: u32,
    /// The number of queues whose new IDs are known.
    queue_count: u32,
}

impl Forwarding {
    /// Returns the forwarding of a request that needs no translation.
    pub(crate) fn to(broker_group_id: u64) -> Self {
        Self { broker_group_id, queue_count: u32::MAX, ..Self::default() }
    }

    /// Returns the new ID of a queue, or -1, which no queue has, if it is unknown.
    pub fn new_queue_id(&self, old: i64) -> i64 {
        if (0..self.queue_count.into()).contains(&old) {
            old + i64::from(self.first_queue)
        } else {
            -1
        }
    }

    /// Returns the new ID of the queue that would have stored a send to the queue `old`.
    pub(crate) fn new_send_queue_id(&self, old: QueueId) -> QueueId {
        if self.first_queue == 0 {
            return old;
        }
        QueueId(old.get() % self.queue_count + self.first_queue)
    }

    /// Returns the ID by which clients of this broker group know a queue.
    pub(crate) fn old_queue_id(&self, new: QueueId) -> QueueId {
        new.get().checked_sub(self.first_queue).map_or(new, QueueId)
    }
}

/// The broker group that executes a request.
pub(crate) enum Location {
    Local,
    Remote(Forwarding),
}

impl Node {
    /// Returns the number of requests that this node has forwarded because their topic has moved.
    pub fn forwarded_count(&self) -> u64 {
        self.cluster_view.forwarded_count.load(Ordering::Relaxed)
    }

    /// Returns where a request for `topic` is executed, or `None` if it must wait for a move.
    pub(crate) fn locate_topic(
        &self,
        state: &State,
        topic: &str,
        access: TopicAccess,
    ) -> Option<Location> {
        let catalog = &state.catalog;
        if let Some(export) = state.moves.export(topic) {
            let first_phase = match access {
                TopicAccess::Send => MovePhase::Writable,
                TopicAccess::Consume | TopicAccess::EndTransaction | TopicAccess::Settle(_) => {
                    MovePhase::Readable
                }
                TopicAccess::Recall => MovePhase::Complete,
            };
            return (export.phase() >= first_phase)
                .then(|| Location::Remote(forwarding(state, export)));
        }
        if access != TopicAccess::Send {
            let phase = state.moves.import(topic).map(wire::ImportRecord::phase);
            let must_wait = phase == Some(MovePhase::Writable)
                || phase == Some(MovePhase::Readable) && access == TopicAccess::Recall;
            return (!must_wait).then_some(Location::Local);
        }
        // Retries and traces would otherwise keep a drain from ending.
        if catalog.is_vacated()
            && catalog.get(Kind::Topic, topic).is_none()
            && let Some(other) = catalog.header.members.iter().find(|member| !member.is_draining)
        {
            return Some(Location::Remote(Forwarding::to(other.broker_group_id)));
        }
        Some(Location::Local)
    }
}

fn forwarding(state: &State, export: &wire::ExportTopic) -> Forwarding {
    let target = state.catalog.header.member(export.target_member_id);
    // The target may have been drained since.
    let member = target.or_else(|| state.catalog.remote_placement(&export.topic));
    let mut forwarding = Forwarding {
        broker_group_id: member.map_or(0, |member| member.broker_group_id),
        topic_id: TopicId(export.topic_id),
        ..Default::default()
    };
    if target.is_some() {
        forwarding.first_queue = export.first_queue;
        forwarding.queue_count = export.queue_count;
    }
    forwarding
}

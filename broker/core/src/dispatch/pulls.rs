//! Wake-ups for long-polling pulls, and a buffer for the offset commits that pull requests carry.
//!
//! `consume::pull` reads the messages. Long-polling pop requests do not use this module.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use raftmq_env::sync::Mutex;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicQueue};
use raftmq_raft_store::LogIndex;
use tokio::sync::Notify;

/// The wake-up signals of long-polling pulls, by queue.
#[derive(Debug, Default)]
pub struct WaitingPulls(Mutex<HashMap<TopicQueue, Arc<Notify>>>);

impl WaitingPulls {
    /// Wakes all pulls that are waiting on any of `queues`.
    pub(crate) fn wake(&self, queues: &[TopicQueue]) {
        let waiting = self.0.lock();
        if !waiting.is_empty() {
            for signal in queues.iter().filter_map(|queue| waiting.get(queue)) {
                signal.notify_waiters();
            }
        }
    }

    /// Registers a waiter on `queue` until the returned guard is dropped.
    pub fn register(self: &Arc<Self>, queue: TopicQueue) -> WaitingPull {
        let arrived = self.0.lock().entry(queue).or_default().clone();
        WaitingPull { registry: self.clone(), queue, arrived }
    }
}

/// A registration in [`WaitingPulls`], removed on drop.
pub struct WaitingPull {
    registry: Arc<WaitingPulls>,
    queue: TopicQueue,
    /// Notified when messages arrive in the queue.
    pub arrived: Arc<Notify>,
}

impl Drop for WaitingPull {
    fn drop(&mut self) {
        let mut waiting = self.registry.0.lock();
        // The last waiter removes the entry: only this guard and the map hold a reference.
        if Arc::strong_count(&self.arrived) == 2 {
            waiting.remove(&self.queue);
        }
    }
}

/// Offset commits from pull requests that are not in the log yet.
#[derive(Debug, Default)]
pub(crate) struct PullCommitBuffer(Mutex<BTreeMap<GroupTopic, BufferedOffsets>>);

/// The pending offset commits of one consumer group in one topic.
#[derive(Debug, Default)]
pub(crate) struct BufferedOffsets {
    /// The log index of the group's last offset reset when these commits were recorded. They are
    /// discarded if another reset follows, because they would undo it.
    pub(crate) reset_at: LogIndex,
    /// The offsets to commit, by queue ID.
    pub offsets: BTreeMap<QueueId, QueueOffset>,
}

impl PullCommitBuffer {
    pub fn record(
        &self,
        ids: GroupTopic,
        reset_at: LogIndex,
        queue_id: QueueId,
        offset: QueueOffset,
    ) {
        let mut all = self.0.lock();
        let pending = all.entry(ids).or_default();
        if pending.reset_at != reset_at {
            *pending = BufferedOffsets { reset_at, offsets: BTreeMap::new() };
        }
        pending.offsets.insert(queue_id, offset);
    }

    /// Discards the pending commit of one queue.
    pub(crate) fn discard(&self, ids: GroupTopic, queue_id: QueueId) {
        if let Some(pending) = self.0.lock().get_mut(&ids) {
            pending.offsets.remove(&queue_id);
        }
    }

    pub fn take(&self, ids: GroupTopic) -> Option<BufferedOffsets> {
        self.0.lock().remove(&ids)
    }

    pub(crate) fn take_all(&self) -> BTreeMap<GroupTopic, BufferedOffsets> {
        std::mem::take(&mut self.0.lock())
    }
}

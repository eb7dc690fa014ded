//! Wake-ups for long-polling pulls, a buffer for the offset commits that pull requests carry, and
//! the offset resets that no pull has noticed yet.
//!
//! `consume::pull` reads the messages. Long-polling pop requests do not use this module.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use raftmq_env::sync::Mutex;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicQueue};
use raftmq_raft_store::LogIndex;
use tokio::sync::Notify;

/// The wake-up signals of long-polling pulls, by queue, each with its number of waiters.
#[derive(Debug, Default)]
pub struct WaitingPulls(Mutex<HashMap<TopicQueue, (Arc<Notify>, usize)>>);

impl WaitingPulls {
    /// Wakes all pulls that are waiting on any of `queues`.
    pub(crate) fn wake(&self, queues: &[TopicQueue]) {
        let waiting = self.0.lock();
        if !waiting.is_empty() {
            for (signal, _) in queues.iter().filter_map(|queue| waiting.get(queue)) {
                signal.notify_waiters();
            }
        }
    }

    /// Returns the number of pulls that an arriving message would wake.
    pub(crate) fn count(&self) -> usize {
        self.0.lock().values().map(|(_, count)| count).sum()
    }

    /// Registers a waiter on `queue` until the returned guard is dropped.
    pub fn register(self: &Arc<Self>, queue: TopicQueue) -> WaitingPull {
        let mut waiting = self.0.lock();
        let (arrived, count) = waiting.entry(queue).or_default();
        *count += 1;
        WaitingPull { registry: self.clone(), queue, arrived: arrived.clone() }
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
        // The reference count of `arrived` cannot identify the last waiter, because each guard
        // releases its reference only after it has released the lock.
        let Some((_, count)) = waiting.get_mut(&self.queue) else { return };
        *count -= 1;
        if *count == 0 {
            waiting.remove(&self.queue);
        }
    }
}

/// The queues whose offsets were reset in the last few seconds and that the consumer group has not
/// pulled since.
#[derive(Debug, Default)]
pub struct UnnoticedResets(Mutex<BTreeSet<(GroupTopic, QueueId)>>);

impl UnnoticedResets {
    /// Records a reset. The caller must remove each queue later.
    pub fn add(&self, ids: GroupTopic, queue_ids: impl Iterator<Item = QueueId>) {
        self.0.lock().extend(queue_ids.map(|queue_id| (ids, queue_id)));
    }

    /// Removes a queue, and returns whether its reset was still unnoticed.
    pub fn remove(&self, ids: GroupTopic, queue_id: QueueId) -> bool {
        self.0.lock().remove(&(ids, queue_id))
    }
}

/// Offset commits from pull requests that are not in the log yet.
#[derive(Debug, Default)]
pub(crate) struct PullCommitBuffer {
    pending: Mutex<BTreeMap<GroupTopic, BufferedOffsets>>,
    /// Signals that the buffer is no longer empty.
    filled: Notify,
}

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
        let mut all = self.pending.lock();
        if all.is_empty() {
            self.filled.notify_one();
        }
        let pending = all.entry(ids).or_default();
        if pending.reset_at != reset_at {
            *pending = BufferedOffsets { reset_at, offsets: BTreeMap::new() };
        }
        pending.offsets.insert(queue_id, offset);
    }

    /// Waits until the buffer is not empty. Only one task may wait at a time.
    pub(crate) async fn wait_for_commit(&self) {
        while self.pending.lock().is_empty() {
            self.filled.notified().await;
        }
    }

    /// Discards the pending commit of one queue.
    pub(crate) fn discard(&self, ids: GroupTopic, queue_id: QueueId) {
        if let Some(pending) = self.pending.lock().get_mut(&ids) {
            pending.offsets.remove(&queue_id);
        }
    }

    pub fn take(&self, ids: GroupTopic) -> Option<BufferedOffsets> {
        self.pending.lock().remove(&ids)
    }

    pub(crate) fn take_all(&self) -> BTreeMap<GroupTopic, BufferedOffsets> {
        std::mem::take(&mut self.pending.lock())
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::ids::TopicId;

    use super::*;

    #[test]
    fn waiters_that_end_concurrently_leave_no_entry() {
        let pulls = Arc::new(WaitingPulls::default());
        let queue = TopicQueue::new(TopicId(1), QueueId(0));
        let first = pulls.register(queue);
        let second = pulls.register(queue);
        // The first waiter has released the lock but not yet its reference when the second ends.
        let _reference = first.arrived.clone();
        drop(first);
        assert_eq!(pulls.0.lock().len(), 1);
        drop(second);
        assert!(pulls.0.lock().is_empty());
    }
}

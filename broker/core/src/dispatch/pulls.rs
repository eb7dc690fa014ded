//! Wake-ups for long-polling pulls, a buffer for the offset commits that pull requests carry, and
//! the offset resets that no pull has noticed yet.
//!
//! `consume::pull` reads the messages. Long-polling pop requests do not use this module.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_raft_store::{LogIndex, Member};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The time after a reported pull in which it may still wait at its follower.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(30);
/// The queue ID with which a waiter registers for all queues of a topic.
pub(crate) const ANY_QUEUE: QueueId = QueueId(u32::MAX);

/// The wake-up signals of long-polling pulls.
#[derive(Default)]
pub struct WaitingPulls {
    /// The signal of each queue, and its number of waiters.
    local: Mutex<HashMap<TopicQueue, (watch::Sender<()>, usize)>>,
    /// On the leader, the topics for which pulls may wait at a follower, and until when.
    remote: Mutex<BTreeMap<TopicId, Instant>>,
    /// On the leader, who has recently pulled from which topic, and until when that counts.
    readers: Mutex<BTreeMap<GroupTopic, Instant>>,
    raft: OnceLock<Weak<Member>>,
}

impl WaitingPulls {
    /// Sets the Raft node through which the pulls at followers are woken.
    pub(crate) fn attach(&self, raft: &Arc<Member>) {
        self.raft.get_or_init(|| Arc::downgrade(raft));
    }

    /// Wakes all pulls that are waiting on any of `queues`, also at the followers.
    pub(crate) fn wake(&self, queues: &[TopicQueue]) {
        let local = self.local.lock();
        if !local.is_empty() {
            let topics = queues.chunk_by(|one, next| one.topic == next.topic);
            let topics = topics.map(|queues| TopicQueue::new(queues[0].topic, ANY_QUEUE));
            for (signal, _) in
                queues.iter().copied().chain(topics).filter_map(|queue| local.get(&queue))
            {
                signal.send_replace(());
            }
        }
        drop(local);
        if queues.iter().any(|queue| self.has_remote_waiters(queue.topic))
            && let Some(raft) = self.raft.get().and_then(Weak::upgrade)
        {
            raft.announce_commit();
        }
    }

    fn has_remote_waiters(&self, topic_id: TopicId) -> bool {
        self.remote.lock().get(&topic_id).is_some_and(|until| *until > Instant::now())
    }

    /// Records that pulls of these topics may now wait at a follower.
    pub(crate) fn record_remote(&self, topic_ids: impl Iterator<Item = TopicId>) {
        let mut remote = self.remote.lock();
        topic_ids.for_each(|topic_id| remember(&mut remote, topic_id, WAIT_MAX));
    }

    /// Records a pull of a consumer group, which may have neither a subscription nor an offset.
    pub(crate) fn record_reader(&self, ids: GroupTopic) {
        remember(&mut self.readers.lock(), ids, 2 * WAIT_MAX);
    }

    /// Returns the consumer groups and topics of the recent pulls.
    pub(crate) fn readers(&self) -> Vec<GroupTopic> {
        let now = Instant::now();
        let readers = self.readers.lock();
        readers.iter().filter(|(_, until)| **until > now).map(|(ids, _)| *ids).collect()
    }

    /// Returns the queues on which pulls wait at this node.
    pub(crate) fn queues(&self) -> Vec<TopicQueue> {
        let mut queues: Vec<_> =
            self.local.lock().keys().copied().filter(|ids| ids.queue != ANY_QUEUE).collect();
        queues.sort_unstable();
        queues
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.local.lock().is_empty()
    }

    /// Returns the number of pulls that an arriving message would wake.
    pub(crate) fn count(&self) -> usize {
        self.local.lock().values().map(|(_, count)| count).sum()
    }

    /// Registers a waiter on `queue` until the returned guard is dropped.
    pub fn register(self: &Arc<Self>, queue: TopicQueue) -> WaitingPull {
        let mut local = self.local.lock();
        let (signal, count) = local.entry(queue).or_default();
        *count += 1;
        WaitingPull { registry: self.clone(), queue, signal: signal.subscribe() }
    }
}

fn remember<K: Ord>(deadlines: &mut BTreeMap<K, Instant>, key: K, duration: Duration) {
    let now = Instant::now();
    // Pruning whenever the size doubles costs a constant time per key.
    if deadlines.insert(key, now + duration).is_none() && deadlines.len().is_power_of_two() {
        deadlines.retain(|_, until| *until > now);
    }
}

/// A registration in [`WaitingPulls`], removed on drop.
pub struct WaitingPull {
    registry: Arc<WaitingPulls>,
    queue: TopicQueue,
    signal: watch::Receiver<()>,
}

impl WaitingPull {
    /// Returns at once if the queue was woken since the registration, and otherwise waits for that.
    pub async fn woken(&mut self) {
        self.signal.changed().await.expect("a registration keeps its signal");
    }
}

impl Drop for WaitingPull {
    fn drop(&mut self) {
        let mut local = self.registry.local.lock();
        // The number of receivers cannot identify the last waiter, because each guard drops its receiver
        // only after it has released the lock.
        let Some((_, count)) = local.get_mut(&self.queue) else { return };
        *count -= 1;
        if *count == 0 {
            local.remove(&self.queue);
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
    use super::*;

    #[test]
    fn waiters_that_end_concurrently_leave_no_entry() {
        let pulls = Arc::new(WaitingPulls::default());
        let queue = TopicQueue::new(TopicId(1), QueueId(0));
        let first = pulls.register(queue);
        let second = pulls.register(queue);
        // The first waiter has released the lock but not yet its reference when the second ends.
        let _reference = first.signal.clone();
        drop(first);
        assert_eq!(pulls.local.lock().len(), 1);
        drop(second);
        assert!(pulls.local.lock().is_empty());
    }
}

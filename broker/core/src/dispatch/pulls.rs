//! Wake-ups for long-polling pulls, and a buffer for the offset commits that pull requests carry.
//!
//! `consume::pull` reads the messages. Pop receives wait in their dispatcher instead.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use raftmq_env::sync::Mutex;
use tokio::sync::Notify;

/// The wake-up signals of long-polling pulls, by `(topic_id, queue_id)`.
#[derive(Debug, Default)]
pub struct WaitingPulls(Mutex<HashMap<(u32, u32), Arc<Notify>>>);

impl WaitingPulls {
    /// Wakes all pulls that are waiting on any of `queues`.
    pub(crate) fn wake(&self, queues: &[(u32, u32)]) {
        let waiting = self.0.lock();
        if !waiting.is_empty() {
            queues
                .iter()
                .filter_map(|queue| waiting.get(queue))
                .for_each(|signal| signal.notify_waiters());
        }
    }

    /// Registers a waiter on `queue` until the returned guard is dropped.
    pub fn register(self: &Arc<Self>, queue: (u32, u32)) -> WaitingPull {
        let arrived = self.0.lock().entry(queue).or_default().clone();
        WaitingPull { registry: self.clone(), queue, arrived }
    }
}

/// A registration in [`WaitingPulls`], removed on drop.
pub struct WaitingPull {
    registry: Arc<WaitingPulls>,
    queue: (u32, u32),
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

/// Offset commits from pull requests that are not in the log yet, by `(group_id, topic_id)`.
#[derive(Debug, Default)]
pub(crate) struct PullCommitBuffer(Mutex<BTreeMap<(u32, u32), BufferedOffsets>>);

/// The pending offset commits of one consumer group in one topic.
#[derive(Debug, Default)]
pub(crate) struct BufferedOffsets {
    /// The group's most recent offset reset when these commits were recorded.
    pub(crate) reset_at: u64,
    /// The offsets to commit, by queue ID.
    pub offsets: BTreeMap<u32, u64>,
}

impl PullCommitBuffer {
    pub fn record(&self, ids: (u32, u32), reset_at: u64, queue_id: u32, offset: u64) {
        let mut all = self.0.lock();
        let pending = all.entry(ids).or_default();
        if pending.reset_at != reset_at {
            *pending = BufferedOffsets { reset_at, offsets: BTreeMap::new() };
        }
        pending.offsets.insert(queue_id, offset);
    }

    /// Discards the pending commit of one queue.
    pub(crate) fn discard(&self, ids: (u32, u32), queue_id: u32) {
        if let Some(pending) = self.0.lock().get_mut(&ids) {
            pending.offsets.remove(&queue_id);
        }
    }

    pub fn take(&self, ids: (u32, u32)) -> Option<BufferedOffsets> {
        self.0.lock().remove(&ids)
    }

    pub(crate) fn take_all(&self) -> BTreeMap<(u32, u32), BufferedOffsets> {
        std::mem::take(&mut self.0.lock())
    }
}

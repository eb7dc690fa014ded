//! Pulls that wait for messages, and the offsets that pulls commit.
//!
//! Not here: reading messages (`consume::pull`), and receives, which wait in their lanes.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::sync::Arc;

use raftmq_env::sync::Mutex;
use tokio::sync::Notify;

/// Pulls that wait for messages, by topic id and queue id.
#[derive(Debug, Default)]
pub(crate) struct WaitingPulls(Mutex<HashMap<(u32, u32), Arc<Notify>>>);

impl WaitingPulls {
    /// Wakes all that wait at one of these queues.
    pub(crate) fn wake(&self, queues: &[(u32, u32)]) {
        let waiting = self.0.lock();
        if !waiting.is_empty() {
            queues.iter().filter_map(|queue| waiting.get(queue)).for_each(|it| it.notify_waiters());
        }
    }

    /// Waits at a queue, while the result is held.
    pub(crate) fn at(self: &Arc<Self>, queue: (u32, u32)) -> WaitingPull {
        let arrived = self.0.lock().entry(queue).or_default().clone();
        WaitingPull { all: self.clone(), queue, arrived }
    }
}

/// A place in [`WaitingPulls`] while it is held.
pub(crate) struct WaitingPull {
    all: Arc<WaitingPulls>,
    queue: (u32, u32),
    /// Wakes it.
    pub(crate) arrived: Arc<Notify>,
}

impl Drop for WaitingPull {
    fn drop(&mut self) {
        let mut waiting = self.all.0.lock();
        // This one and that of the map.
        if Arc::strong_count(&self.arrived) == 2 {
            waiting.remove(&self.queue);
        }
    }
}

/// Offsets that came with pulls and are not in the log yet, by the ids of group and topic.
#[derive(Debug, Default)]
pub(crate) struct PulledCommits(Mutex<BTreeMap<(u32, u32), Noted>>);

/// Those of one group in one topic.
#[derive(Debug, Default)]
pub(crate) struct Noted {
    /// The last reset of the group before them.
    pub(crate) reset_at: u64,
    /// By queue id.
    pub(crate) offsets: BTreeMap<u32, u64>,
}

impl PulledCommits {
    pub(crate) fn note(&self, ids: (u32, u32), reset_at: u64, queue_id: u32, offset: u64) {
        let mut all = self.0.lock();
        let noted = all.entry(ids).or_default();
        if noted.reset_at != reset_at {
            *noted = Noted { reset_at, offsets: BTreeMap::new() };
        }
        noted.offsets.insert(queue_id, offset);
    }

    /// Forgets that of one queue.
    pub(crate) fn forget(&self, ids: (u32, u32), queue_id: u32) {
        if let Some(noted) = self.0.lock().get_mut(&ids) {
            noted.offsets.remove(&queue_id);
        }
    }

    pub(crate) fn take(&self, ids: (u32, u32)) -> Option<Noted> {
        self.0.lock().remove(&ids)
    }

    pub(crate) fn take_all(&self) -> BTreeMap<(u32, u32), Noted> {
        std::mem::take(&mut self.0.lock())
    }
}

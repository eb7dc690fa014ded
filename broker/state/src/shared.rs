//! The read-write lock around the state machine's in-memory state, with monitoring of its hold
//! times.
//!
//! The applier (the task that applies committed log entries) needs the write lock, so a slow reader
//! delays every write. Readers therefore iterate over large collections in short steps
//! (`StateGuard::step`), release the lock between steps, and read the on-disk state store without
//! the lock.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Deref, DerefMut};
use std::panic::Location;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftmq_env::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use raftmq_env::time;
use raftmq_env::time::Instant;
use raftmq_proto::ids::{GroupTopic, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;

use crate::{State, Topic};

/// The minimum hold time that is recorded in the histogram. Shorter holds are too frequent.
const RECORD_THRESHOLD: Duration = Duration::from_millis(1);
/// The time after which a reader with more work releases the lock.
const READ_TIME_SLICE: Duration = Duration::from_micros(500);
/// The CPU time above which a debug build reports a reader that holds the lock.
const READ_CPU_MAX: Duration = Duration::from_millis(10);
/// The CPU time above which a debug build reports a writer. Applying is about 15 times slower
/// without optimization, so this corresponds to 10 ms in a release build.
const WRITE_CPU_MAX: Duration = READ_CPU_MAX.saturating_mul(15);

/// The source locations of the readers in this process that held the lock for too long. Only debug
/// builds measure this.
pub static LONG_READS: raftmq_env::sync::Mutex<BTreeSet<String>> =
    raftmq_env::sync::Mutex::new(BTreeSet::new());

/// The state behind a read-write lock. The applier is the only writer.
#[derive(Debug, Default)]
pub struct SharedState {
    lock: RwLock<State>,
    /// A copy of `State::log_time` that can be read without the lock.
    log_time: AtomicU64,
    /// A copy of `State::clock`, which can be read with or without the lock.
    clock: raftmq_env::sync::RwLock<Arc<crate::ClockHistory>>,
    /// The number of times that a writer held the lock for too long, in debug builds. It is not
    /// global, because some tests apply huge log entries and would fail the other tests in the same
    /// process.
    pub long_lock_hold_count: Arc<AtomicU64>,
}

impl SharedState {
    /// Locks the state for reading. Blocks while the applier holds the write lock.
    #[track_caller]
    pub fn read(&self) -> StateGuard<RwLockReadGuard<'_, State>> {
        StateGuard::new(self.lock.read(), None)
    }

    /// Locks the state for writing, blocking until all readers are done. Only the applier may call
    /// this.
    #[track_caller]
    pub fn write(&self) -> StateGuard<RwLockWriteGuard<'_, State>> {
        StateGuard::new(self.lock.write(), Some(self.long_lock_hold_count.clone()))
    }

    /// Returns the log time of the last applied batch of entries. It never blocks.
    pub fn log_time(&self) -> LogTime {
        LogTime(self.log_time.load(Ordering::Acquire))
    }

    pub(crate) fn publish_log_time(&self, time: LogTime) {
        self.log_time.store(time.get(), Ordering::Release);
    }

    /// Returns the steps of the wall time. The caller may hold the state lock.
    pub fn clock_history(&self) -> Arc<crate::ClockHistory> {
        self.clock.read().clone()
    }

    pub(crate) fn publish_clock_history(&self, history: &Arc<crate::ClockHistory>) {
        if !Arc::ptr_eq(&self.clock.read(), history) {
            *self.clock.write() = history.clone();
        }
    }

    /// Collects the results of `map` for all topics, in ID order. The lock is released
    /// periodically, so concurrent changes may or may not be visible.
    #[track_caller]
    pub fn filter_map_topics<T>(&self, mut map: impl FnMut(&Topic) -> Option<T>) -> Vec<T> {
        // A topic has no queues while a move is copying its first ones.
        self.filter_map_in_steps(
            |state| &state.topics,
            |topic| if topic.queues.is_empty() { None } else { map(topic) },
        )
    }

    /// Returns the IDs of all topics that may store messages, including deleted and incoming ones.
    #[track_caller]
    pub fn stored_topic_ids(&self) -> Vec<TopicId> {
        let id = |topic: &Topic| Some(topic.id());
        let live = self.filter_map_in_steps(|state| &state.topics, id);
        [live, self.filter_map_in_steps(|state| &state.deleted_topics, id)].concat()
    }

    /// Collects the results of `map` for all consumer groups, in ID order. The lock is released
    /// periodically.
    #[track_caller]
    pub fn map_groups<T>(&self, map: impl Fn(&wire::GroupRecord) -> T) -> Vec<T> {
        self.filter_map_in_steps(|state| &state.groups, |group| Some(map(group)))
    }

    #[track_caller]
    fn filter_map_in_steps<K: Copy + Ord, V, T>(
        &self,
        collection: impl Fn(&State) -> &BTreeMap<K, V>,
        mut map: impl FnMut(&V) -> Option<T>,
    ) -> Vec<T> {
        let mut found = Vec::new();
        let mut from = Bound::Unbounded;
        loop {
            let state = self.read();
            let is_done =
                state.step(collection(&state).range((from, Bound::Unbounded)), |(id, value)| {
                    found.extend(map(value));
                    from = Bound::Excluded(*id);
                });
            if is_done {
                return found;
            }
        }
    }

    /// Concatenates the results of `map` for all `items`. The lock is released periodically.
    #[track_caller]
    pub fn flat_map_in_steps<T, F: IntoIterator>(
        &self,
        items: &[T],
        mut map: impl FnMut(&State, &T) -> F,
    ) -> Vec<F::Item> {
        let mut found = Vec::new();
        let mut rest = items.iter();
        loop {
            let state = self.read();
            if state.step(rest.by_ref(), |item| found.extend(map(&state, item))) {
                return found;
            }
        }
    }

    /// Returns every pair of consumer group and topic for which consumption progress is stored. The
    /// lock is released periodically.
    #[track_caller]
    pub fn consumer_state_ids(&self) -> Vec<GroupTopic> {
        let topic_ids = self.filter_map_topics(|topic| Some(topic.id()));
        self.flat_map_in_steps(&topic_ids, |state, topic_id| {
            state.consumer_states.ids_for_topic(*topic_id).collect::<Vec<_>>()
        })
    }
}

/// A lock guard for the state that measures how long the lock is held.
pub struct StateGuard<G> {
    guard: G,
    acquired_at: Instant,
    caller: &'static Location<'static>,
    /// The thread's CPU time when it acquired the lock. Only measured in debug builds.
    cpu_time_at_acquire: Option<Duration>,
    /// The counter of slow writers, or `None` if this is a read guard.
    long_lock_hold_count: Option<Arc<AtomicU64>>,
}

impl<G> StateGuard<G> {
    #[track_caller]
    fn new(guard: G, long_lock_hold_count: Option<Arc<AtomicU64>>) -> Self {
        let cpu_time_at_acquire = cfg!(debug_assertions).then(time::thread_cpu_time);
        Self {
            guard,
            acquired_at: Instant::now(),
            caller: Location::caller(),
            cpu_time_at_acquire,
            long_lock_hold_count,
        }
    }

    /// Returns whether the reader should release the lock and continue in another step. Call this
    /// after each item, so that every step makes progress.
    pub fn should_yield(&self) -> bool {
        self.acquired_at.elapsed() >= READ_TIME_SLICE
    }

    /// Calls `visit` for each item until the lock should be released. Returns `true` if it reached
    /// the end of the iterator.
    pub fn step<T>(&self, items: impl Iterator<Item = T>, mut visit: impl FnMut(T)) -> bool {
        for item in items {
            visit(item);
            if self.should_yield() {
                return false;
            }
        }
        true
    }
}

impl<G: Deref> Deref for StateGuard<G> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.guard
    }
}

impl<G: DerefMut> DerefMut for StateGuard<G> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.guard
    }
}

impl<G> Drop for StateGuard<G> {
    fn drop(&mut self) {
        let elapsed = self.acquired_at.elapsed();
        if elapsed >= RECORD_THRESHOLD {
            metrics::histogram!("raftmq_state_lock_seconds", "by" => self.caller.file())
                .record(elapsed.as_secs_f64());
        }
        let Some(start) = self.cpu_time_at_acquire else { return };
        let cpu_time = time::thread_cpu_time().saturating_sub(start);
        match &self.long_lock_hold_count {
            Some(count) if cpu_time > WRITE_CPU_MAX => {
                tracing::error!(
                    caller = %self.caller,
                    cpu_time_ms = cpu_time.as_millis(),
                    "a writer held the state lock for too long"
                );
                count.fetch_add(1, Ordering::Relaxed);
            }
            None if cpu_time > READ_CPU_MAX => {
                tracing::error!(
                    caller = %self.caller,
                    cpu_time_ms = cpu_time.as_millis(),
                    "a reader held the state lock for too long"
                );
                LONG_READS.lock().insert(self.caller.to_string());
            }
            _ => (),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn debug_build_counts_slow_writers() {
        let state = SharedState::default();
        drop(state.write());
        let guard = state.write();
        let begin = time::thread_cpu_time();
        while time::thread_cpu_time() <= begin + WRITE_CPU_MAX {
            std::hint::spin_loop();
        }
        drop(guard);
        let count = state.long_lock_hold_count.load(Ordering::Relaxed);
        assert_eq!(count, u64::from(cfg!(debug_assertions)));
    }
}

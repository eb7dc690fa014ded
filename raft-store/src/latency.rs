//! Tracks the latency of recent and pending operations, such as flushes or commits.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;

/// The latency from which an operation counts as slow. It is well above a healthy latency.
pub(crate) const SLOW: Duration = Duration::from_millis(200);
/// The time for which a slow operation counts towards [`Latencies::sustained`].
const SUSTAINED_WINDOW: Duration = Duration::from_secs(8);
/// The time for which an operation counts towards [`Latencies::max`]. It is the longer window, so a
/// follower still reports a stall that it has shared with its leader.
const MAX_WINDOW: Duration = Duration::from_secs(10);

/// The latencies of one kind of operation.
#[derive(Default)]
pub(crate) struct Latencies(Mutex<Operations>);

#[derive(Default)]
struct Operations {
    /// The start time and the size in bytes of each pending operation, oldest first.
    pending: VecDeque<(Instant, usize)>,
    /// The end time and the latency of each recent slow operation, oldest first.
    slow: VecDeque<(Instant, Duration)>,
    /// The end time and the latency of the slowest recent operation.
    slowest: Option<(Instant, Duration)>,
}

/// An operation that ends when this guard is dropped.
pub(crate) struct Operation {
    latencies: Arc<Latencies>,
    started_at: Instant,
}

impl Drop for Operation {
    fn drop(&mut self) {
        let mut operations = self.latencies.0.lock();
        let position = operations.pending.iter().position(|(at, _)| *at == self.started_at);
        operations.end(position.expect("a guard has a pending operation"), Instant::now());
    }
}

impl Operations {
    fn end(&mut self, position: usize, now: Instant) {
        if let Some((started_at, _)) = self.pending.remove(position) {
            self.record(now.duration_since(started_at), now);
        }
    }

    fn record(&mut self, latency: Duration, now: Instant) {
        let is_expired = |ended_at| now.duration_since(ended_at) >= MAX_WINDOW;
        if self.slowest.is_none_or(|(at, slowest)| latency >= slowest || is_expired(at)) {
            self.slowest = Some((now, latency));
        }
        while self.slow.pop_front_if(|(at, _)| is_expired(*at)).is_some() {}
        if latency >= SLOW {
            self.slow.push_back((now, latency));
        }
    }

    fn sustained(&self, total: Duration, now: Instant) -> Option<Duration> {
        let pending = self.pending.front().map(|(at, _)| (now, now.duration_since(*at)));
        // Each latency is weighted by the time that no earlier operation has covered.
        let mut weighted = Vec::new();
        let mut covered_until = None;
        for (ended_at, latency) in self.slow.iter().copied().chain(pending) {
            if latency >= SLOW && now.duration_since(ended_at) < SUSTAINED_WINDOW {
                let uncovered =
                    covered_until.replace(ended_at).map(|at| ended_at.duration_since(at));
                weighted.push((latency, latency.min(uncovered.unwrap_or(latency))));
            }
        }
        weighted.sort_unstable();
        let mut sum = Duration::ZERO;
        weighted.into_iter().rev().find_map(|(latency, weight)| {
            sum += weight;
            (sum >= total).then_some(latency)
        })
    }
}

impl Latencies {
    /// Starts an operation on `bytes` of data, which [`Self::end_oldest`] must end.
    pub(crate) fn start(&self, bytes: usize) -> Instant {
        let now = Instant::now();
        self.0.lock().pending.push_back((now, bytes));
        now
    }

    pub(crate) fn end_oldest(&self, now: Instant) {
        self.0.lock().end(0, now);
    }

    /// Records an operation that has just ended.
    pub(crate) fn record(&self, latency: Duration) {
        self.0.lock().record(latency, Instant::now());
    }

    /// Returns whether a slow operation is pending, or has ended within `period`.
    pub(crate) fn was_slow_within(&self, period: Duration) -> bool {
        self.oldest_pending() >= SLOW
            || self.0.lock().slow.back().is_some_and(|(at, _)| at.elapsed() < period)
    }

    /// Starts an operation on `bytes` of data, which lasts as long as the result.
    pub(crate) fn track(self: &Arc<Self>, bytes: usize) -> Operation {
        Operation { latencies: self.clone(), started_at: self.start(bytes) }
    }

    /// Returns the age of the oldest pending operation, or zero if there is none.
    pub(crate) fn oldest_pending(&self) -> Duration {
        self.0.lock().pending.front().map_or(Duration::ZERO, |(at, _)| at.elapsed())
    }

    pub(crate) fn pending_bytes(&self) -> usize {
        self.0.lock().pending.iter().map(|(_, bytes)| bytes).sum()
    }

    /// Returns the maximum latency of the last 10 s, including pending operations.
    pub(crate) fn max(&self) -> Duration {
        let pending = self.oldest_pending();
        let operations = self.0.lock();
        let ended = operations.slow.iter().chain(&operations.slowest);
        let recent = ended.filter(|(at, _)| at.elapsed() < MAX_WINDOW);
        recent.map(|(_, latency)| *latency).fold(pending, Duration::max)
    }

    /// Returns the highest latency that slow operations have had for a `total` of the last 8 s, if
    /// any. Weighting by time keeps many fast operations from hiding a few long stalls.
    pub(crate) fn sustained(&self, total: Duration) -> Option<Duration> {
        self.0.lock().sustained(total, Instant::now())
    }
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;

    /// Returns the latency that operations with these start and end times sustain for 2 s.
    fn sustained_ms(times_ms: impl IntoIterator<Item = (u64, u64)>, now_ms: u64) -> Option<u128> {
        let origin = Instant::now();
        let at = |time_ms| origin + Duration::from_millis(time_ms);
        let mut operations = Operations::default();
        for (start_ms, end_ms) in times_ms {
            operations.pending.push_back((at(start_ms), 0));
            if end_ms <= now_ms {
                operations.end(0, at(end_ms));
            }
        }
        Some(operations.sustained(Duration::from_secs(2), at(now_ms))?.as_millis())
    }

    #[test]
    fn hanging_stuttering_and_slow_operations_are_sustained() {
        assert_eq!(sustained_ms([(0, 9000)], 2500), Some(2500));
        assert_eq!(sustained_ms([(0, 1500), (1500, 1501), (1550, 3050)], 3100), Some(1500));
        assert_eq!(sustained_ms((0..8).map(|i| (i * 250, i * 250 + 250)), 2000), Some(250));
    }

    #[test]
    fn one_short_stall_and_old_stalls_are_not_sustained() {
        assert_eq!(sustained_ms([(0, 1500), (1, 1501), (2, 1502)], 1600), None);
        assert_eq!(sustained_ms([(0, 3000)], 11_000), None);
        assert_eq!(sustained_ms((0..50).map(|i| (i * 100, i * 100 + 100)), 5000), None);
    }
}

//! Flush latency tracking, which lets a leader detect that its disk is slow.

use std::collections::VecDeque;
use std::time::Duration;

use raftmq_env::time::Instant;

use super::CommitLog;

/// The lifetime of the typical latency estimate.
const TYPICAL_LATENCY_TTL: Duration = Duration::from_secs(5);
/// The lifetime of the maximum. It is longer, so a recently slow node is not handed leadership.
const MAX_LATENCY_TTL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct FlushLatency {
    /// The start times of the appends that have not completed yet, oldest first.
    pub(super) pending: VecDeque<Instant>,
    /// The typical recent latency and the time of its last update.
    typical: Option<(Duration, Instant)>,
    /// The maximum recent latency and the time at which it was measured.
    max: Option<(Duration, Instant)>,
}

impl CommitLog {
    /// Returns the age of the oldest pending append, or zero if there is none.
    pub fn oldest_unflushed(&self) -> Duration {
        self.shared.flush_latency.lock().pending.front().map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Estimates the typical flush latency, damping outliers. Returns zero after 5 s without
    /// appends.
    pub fn typical_flush_latency(&self) -> Duration {
        recent(self.shared.flush_latency.lock().typical, TYPICAL_LATENCY_TTL, Instant::now())
    }

    /// Returns the maximum flush latency of about the last 10 s, including pending appends.
    pub fn max_flush_latency(&self) -> Duration {
        let longest = self.shared.flush_latency.lock().max;
        recent(longest, MAX_LATENCY_TTL, Instant::now()).max(self.oldest_unflushed())
    }
}

impl FlushLatency {
    /// Records that the oldest pending append completed at `now`.
    pub(super) fn complete_oldest(&mut self, now: Instant) {
        let Some(started) = self.pending.pop_front() else { return };
        let wait = now.duration_since(started);
        let typical = recent(self.typical, TYPICAL_LATENCY_TTL, now).max(Duration::from_millis(1));
        self.typical = Some((wait.clamp(typical / 2, typical * 2), now));
        if wait >= recent(self.max, MAX_LATENCY_TTL, now) {
            self.max = Some((wait, now));
        }
    }
}

/// Returns the sampled latency, or zero if the sample is older than `ttl`.
fn recent(sample: Option<(Duration, Instant)>, ttl: Duration, now: Instant) -> Duration {
    sample
        .filter(|(_, ended)| now.duration_since(*ended) < ttl)
        .map_or(Duration::ZERO, |(wait, _)| wait)
}

//! Flush latency tracking, which lets a leader detect that its disk is slow.

use std::collections::VecDeque;
use std::time::Duration;

use raftmq_env::time::Instant;

use super::CommitLog;

/// The lifetime of the typical latency estimate.
const USUAL_WAIT_KEPT: Duration = Duration::from_secs(5);
/// Outlives the typical estimate, so a leader's own slow samples expire before its peers' do.
const LONGEST_WAIT_KEPT: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Waits {
    /// The start times of the appends that are not durable yet, oldest first.
    pub(super) since: VecDeque<Instant>,
    /// The typical recent latency and the time of its last update.
    usual: Option<(Duration, Instant)>,
    /// The maximum recent latency and the time at which it was measured.
    longest: Option<(Duration, Instant)>,
}

impl CommitLog {
    /// Returns the age of the oldest unflushed append, or zero if there is none.
    pub fn oldest_unflushed(&self) -> Duration {
        self.waits.lock().since.front().map_or(Duration::ZERO, Instant::elapsed)
    }

    /// Estimates the typical flush latency, damping outliers. Returns zero after 5 s without
    /// appends.
    pub fn usual_wait(&self) -> Duration {
        recent(self.waits.lock().usual, USUAL_WAIT_KEPT)
    }

    /// Returns the maximum flush latency of about the last 10 s, including pending appends.
    pub fn longest_wait(&self) -> Duration {
        let longest = self.waits.lock().longest;
        recent(longest, LONGEST_WAIT_KEPT).max(self.oldest_unflushed())
    }
}

impl Waits {
    pub(super) fn end_oldest(&mut self) {
        let Some(since) = self.since.pop_front() else { return };
        let (wait, now) = (since.elapsed(), Instant::now());
        let usual = recent(self.usual, USUAL_WAIT_KEPT).max(Duration::from_millis(1));
        self.usual = Some((wait.clamp(usual / 2, usual * 2), now));
        if wait >= recent(self.longest, LONGEST_WAIT_KEPT) {
            self.longest = Some((wait, now));
        }
    }
}

/// Returns the sampled latency, or zero if the sample is older than `kept`.
fn recent(wait: Option<(Duration, Instant)>, kept: Duration) -> Duration {
    wait.filter(|(_, ended)| ended.elapsed() < kept).map_or(Duration::ZERO, |(wait, _)| wait)
}

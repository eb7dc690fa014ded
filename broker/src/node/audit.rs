//! Rate limiting of audit log entries for denied requests. `service::access` denies the requests.

use raftmq_env::sync::Mutex;

use crate::log::clock;

/// The maximum number of denied requests logged per second, so that unauthenticated clients cannot
/// fill the disk.
const REFUSALS_MAX: u64 = 20;

/// A fixed-window rate limiter for audit log entries about denied requests.
#[derive(Default)]
pub(crate) struct Refusals(Mutex<OfSecond>);

#[derive(Default)]
struct OfSecond {
    second: u64,
    count: u64,
}

impl Refusals {
    /// Counts a denied request and returns whether it should be logged.
    pub(crate) fn count(&self) -> bool {
        metrics::counter!("raftmq_requests_refused_total", "cause" => "access").increment(1);
        let second = clock::now_ms() / 1000;
        let mut now = self.0.lock();
        if now.second != second {
            let left_out = now.count.saturating_sub(REFUSALS_MAX);
            if left_out > 0 {
                tracing::warn!(target: "audit", count = left_out, "suppressed denied requests");
            }
            *now = OfSecond { second, count: 0 };
        }
        now.count += 1;
        now.count <= REFUSALS_MAX
    }
}

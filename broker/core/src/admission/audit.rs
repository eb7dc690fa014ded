//! Rate limiting of audit log entries for requests that access control denies.

use raftmq_env::sync::Mutex;

use crate::log::clock;

/// The maximum number of denied requests logged per second, so that unauthenticated clients cannot
/// fill the disk.
const DENIALS_PER_SECOND_MAX: u64 = 20;

/// A fixed-window rate limiter for audit log entries about denied requests.
#[derive(Default)]
pub(crate) struct AuditLimiter(Mutex<Window>);

#[derive(Default)]
struct Window {
    second: u64,
    count: u64,
}

impl AuditLimiter {
    /// Counts a denied request and returns whether it should be logged.
    pub(crate) fn record_denial(&self) -> bool {
        metrics::counter!("raftmq_requests_refused_total", "cause" => "access").increment(1);
        let second = clock::now_ms() / 1000;
        let mut window = self.0.lock();
        if window.second != second {
            let suppressed = window.count.saturating_sub(DENIALS_PER_SECOND_MAX);
            if suppressed > 0 {
                tracing::warn!(target: "audit", count = suppressed, "suppressed denied requests");
            }
            *window = Window { second, count: 0 };
        }
        window.count += 1;
        window.count <= DENIALS_PER_SECOND_MAX
    }
}

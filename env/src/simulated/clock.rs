//! The virtual time of a run, which is the same for all nodes.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

static START: OnceLock<Instant> = OnceLock::new();
static SKIPPED_MS: AtomicU64 = AtomicU64::new(0);

/// Returns the virtual time since the start of the run. The first call defines the start.
pub fn elapsed() -> Duration {
    START.get_or_init(Instant::now).elapsed() + skipped()
}

/// Advances the virtual time without running the timers in between. No node may be running.
pub fn skip(duration: Duration) {
    SKIPPED_MS.fetch_add(duration.as_millis() as u64, Ordering::Relaxed);
}

/// Returns the sum of the durations that [`skip`] has skipped.
pub fn skipped() -> Duration {
    Duration::from_millis(SKIPPED_MS.load(Ordering::Relaxed))
}

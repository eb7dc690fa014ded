//! The virtual time of a run, which is the same for all nodes.

use std::sync::OnceLock;
use std::time::Duration;

use tokio::time::Instant;

static START: OnceLock<Instant> = OnceLock::new();

/// Returns the virtual time since the start of the run. The first call defines the start.
pub fn elapsed() -> Duration {
    START.get_or_init(Instant::now).elapsed()
}

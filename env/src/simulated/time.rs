//! The virtual clocks that a node reads.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use tokio::time::Instant;

pub use super::clock::{elapsed, skip, skipped};
use super::process::Process;

/// The wall-clock time at the start of a run, as Unix time in seconds. A new hour starts 25 s later,
/// because several tables are partitioned by hour.
const START_S: u64 = 1_790_002_775;

/// Returns the wall-clock time without any skew, as Unix time in milliseconds.
pub fn true_wall_ms() -> u64 {
    START_S * 1000 + elapsed().as_millis() as u64
}

/// Returns the current node's wall-clock time, including any injected clock skew.
pub fn wall() -> SystemTime {
    let true_time = UNIX_EPOCH + Duration::from_secs(START_S) + elapsed();
    let skew_ms = Process::try_current().map_or(0, |process| process.clock_skew_ms());
    if skew_ms >= 0 {
        true_time + Duration::from_millis(skew_ms.unsigned_abs())
    } else {
        true_time - Duration::from_millis(skew_ms.unsigned_abs())
    }
}

/// Returns the time since boot. In a simulation, this is the time since the start of the run.
pub use self::elapsed as since_boot;

/// Returns zero, because all nodes share one thread and their CPU time cannot be separated.
pub fn thread_cpu_time() -> Duration {
    Duration::ZERO
}

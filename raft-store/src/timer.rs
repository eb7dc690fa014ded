//! Timer coalescing for periodic tasks.
//!
//! On an idle node, waking a thread costs more CPU time than the check that a periodic task then
//! makes. Periodic tasks therefore run at the multiples of their period on a common clock, so that
//! tasks whose periods divide each other share one wake-up.

use std::time::Duration;

/// Sleeps until the next multiple of `period`, which is at most `period` away.
///
/// # Panics
/// Panics if `period` is zero.
pub async fn sleep_aligned(period: Duration) {
    tokio::time::sleep(until_aligned(period)).await;
}

/// Returns the time until the next multiple of `period`. It is positive and at most `period`.
///
/// # Panics
/// Panics if `period` is zero.
pub fn until_aligned(period: Duration) -> Duration {
    until_multiple(raftmq_env::time::since_boot(), period)
}

fn until_multiple(now: Duration, period: Duration) -> Duration {
    period - Duration::from_nanos((now.as_nanos() % period.as_nanos()) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_start_at_different_times_wake_together() {
        let ms = Duration::from_millis;
        let wakes_at = |now_ms, period_ms| ms(now_ms) + until_multiple(ms(now_ms), ms(period_ms));
        assert_eq!([wakes_at(7_001, 1_000), wakes_at(7_999, 500)], [ms(8_000); 2]);
        assert_eq!(wakes_at(8_000, 1_000), ms(9_000));
    }
}

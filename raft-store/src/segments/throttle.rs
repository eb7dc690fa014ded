//! The rate limiter shared by all bulk transfers of a node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftmq_env::time::Instant;

/// The burst allowance after an idle period, expressed as time at the configured rate.
const BURST: Duration = Duration::from_secs(1);
/// The interval at which a waiting transfer checks whether the rate has changed.
const RATE_INTERVAL: Duration = Duration::from_millis(500);

/// A token bucket that serves its callers in FIFO order.
pub(crate) struct Throttle {
    /// The limit, which can change at any time. 0 means no limit.
    pub(crate) bytes_per_second: Arc<AtomicU64>,
    created: Instant,
    /// The time since `created` up to which the budget has been spent.
    spent: tokio::sync::Mutex<Duration>,
}

impl Throttle {
    pub(crate) fn new(bytes_per_second: Arc<AtomicU64>) -> Self {
        Self { bytes_per_second, created: Instant::now(), spent: Default::default() }
    }

    /// Returns the time needed to transfer `bytes` at the current rate.
    pub(crate) fn duration_of(&self, bytes: u64) -> Duration {
        match self.bytes_per_second.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            rate => Duration::from_secs_f64(bytes as f64 / rate as f64),
        }
    }

    /// Waits until `bytes` may be transferred.
    pub(crate) async fn acquire(&self, bytes: u64) {
        let mut spent = self.spent.lock().await;
        let begin = (*spent).max(self.created.elapsed().saturating_sub(BURST));
        loop {
            let end = begin + self.duration_of(bytes);
            let left = end.saturating_sub(self.created.elapsed());
            if left.is_zero() {
                *spent = end;
                return;
            }
            tokio::time::sleep(left.min(RATE_INTERVAL)).await;
        }
    }
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_waiting_transfer_follows_a_changed_rate() {
        let rate = Arc::new(AtomicU64::new(1));
        let throttle = Throttle::new(rate.clone());
        let mut waiting = std::pin::pin!(throttle.acquire(1 << 20));
        assert!(futures::poll!(&mut waiting).is_pending());
        rate.store(0, Ordering::Relaxed);
        tokio::time::timeout(Duration::from_secs(30), waiting).await.unwrap();
    }
}

//! The progress and the rate limit of a backup transfer.

use std::pin::pin;
use std::time::{Duration, Instant};

use super::store::BackupStore;

/// After a pause, a copy may exceed its rate limit to make up for at most this much lost time.
const MAX_CATCH_UP: Duration = Duration::from_secs(1);
/// The interval at which the rate of a long transfer is refreshed.
const RATE_INTERVAL: Duration = Duration::from_secs(1);

/// The state of a transfer or a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The number of bytes that are done.
    pub bytes: u64,
    /// The estimated size of the whole work.
    pub total_bytes: u64,
    /// The rate of the latest transfer, or `None` during a recovery.
    pub bytes_per_second: Option<u64>,
}

/// Reports the progress of a copy and enforces its rate limit.
pub struct TransferMeter {
    pub(super) on_progress: Box<dyn FnMut(Progress) + Send + Sync>,
    total_bytes: u64,
    bytes: u64,
    /// The rate of the latest transfer to or from the backup store, in bytes per second.
    rate: u64,
    /// The rate limit, or 0 for no limit.
    pub(super) bytes_per_second: u64,
    /// The earliest time at which the rate limit allows the bytes copied so far.
    due: Instant,
}

impl TransferMeter {
    /// Creates a meter that passes each step to `on_progress`. A `bytes_per_second` of 0 means no
    /// limit.
    pub fn new(
        bytes_per_second: u64,
        on_progress: impl FnMut(Progress) + Send + Sync + 'static,
    ) -> Self {
        let on_progress = Box::new(on_progress);
        let due = Instant::now();
        Self { on_progress, total_bytes: 0, bytes: 0, rate: 0, bytes_per_second, due }
    }

    /// Sets the approximate number of bytes to copy.
    pub(super) fn set_total(&mut self, total_bytes: u64) {
        self.total_bytes = total_bytes;
    }

    /// Counts bytes as done without throttling.
    pub(super) fn advance(&mut self, bytes: u64) {
        self.bytes += bytes;
        (self.on_progress)(Progress {
            bytes: self.bytes,
            total_bytes: self.total_bytes,
            bytes_per_second: Some(self.rate),
        });
    }

    /// Awaits `transfer`, which reads or writes a file in `store`, and keeps reporting its rate,
    /// because it can take minutes.
    pub(super) async fn watch<T>(
        &mut self,
        store: &BackupStore,
        transfer: impl Future<Output = T>,
    ) -> T {
        let started_at = Instant::now();
        let before = store.moved_bytes();
        let mut transfer = pin!(transfer);
        loop {
            let done = tokio::time::timeout(RATE_INTERVAL, &mut transfer).await;
            let moved = store.moved_bytes() - before;
            // Content that the store already has is not uploaded again. Keep the previous rate in
            // that case, instead of reporting 0.
            if moved > 0 {
                self.rate = (moved as f64 / started_at.elapsed().as_secs_f64()) as u64;
            }
            match done {
                Ok(done) => return done,
                Err(_) => self.advance(0),
            }
        }
    }

    pub(super) async fn advance_throttled(&mut self, bytes: usize) {
        self.advance(bytes as u64);
        if self.bytes_per_second > 0 {
            let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
            tokio::time::sleep(self.throttle_delay(cost, Instant::now())).await;
        }
    }

    /// Returns how long to sleep after a chunk that takes `cost` at the rate limit. Idle time
    /// earns at most [`MAX_CATCH_UP`] of credit.
    fn throttle_delay(&mut self, cost: Duration, now: Instant) -> Duration {
        self.due = self.due.max(now.checked_sub(MAX_CATCH_UP).unwrap_or(now)) + cost;
        self.due.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn progress_has_the_transfer_rate() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::open(directory.path().to_str().unwrap()).unwrap();
        let (sender, reported) = std::sync::mpsc::channel();
        let mut meter = TransferMeter::new(0, move |progress| sender.send(progress).unwrap());
        meter.set_total(9);
        let content = vec![0; 1 << 20];
        meter.watch(&store, store.put(&content)).await.unwrap();
        meter.advance(4);
        let last = reported.try_iter().last().unwrap();
        assert_eq!((last.bytes, last.total_bytes), (4, 9));
        assert!(last.bytes_per_second > Some(0), "{last:?}");
    }

    #[test]
    fn idle_time_does_not_allow_a_long_burst() {
        let mut meter = TransferMeter::new(1, |_| ());
        let [second, hour] = [1, 3600].map(Duration::from_secs);
        let start = meter.due;
        assert_eq!(meter.throttle_delay(second, start), second);
        // An hour passes without copying, for example while files of earlier backups are checked.
        let later = start + hour;
        assert_eq!(meter.throttle_delay(second, later), Duration::ZERO);
        assert_eq!(meter.throttle_delay(second, later), second);
    }
}

//! The progress bar and the rate limit of a backup transfer.

use std::pin::pin;
use std::time::{Duration, Instant};

use super::store::BackupStore;
use crate::output;
use crate::output::OutputArgs;
use crate::progress::Progress;

/// After a pause, a copy may exceed its rate limit to make up for at most this much lost time.
const MAX_CATCH_UP: Duration = Duration::from_secs(1);
/// The interval at which the rate of a long transfer is refreshed.
const RATE_INTERVAL: Duration = Duration::from_secs(1);

/// Reports the progress of a copy and enforces its rate limit.
pub struct TransferMeter {
    pub(super) output: OutputArgs,
    progress: Progress,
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
    pub fn new(output: OutputArgs, bytes_per_second: u64) -> Self {
        let progress = Progress::new(output, 1);
        let due = Instant::now();
        Self { output, progress, total_bytes: 0, bytes: 0, rate: 0, bytes_per_second, due }
    }

    /// Sets the approximate number of bytes to copy.
    pub(super) fn set_total(&mut self, total_bytes: u64) {
        self.total_bytes = total_bytes;
        self.progress = Progress::new(self.output, total_bytes);
    }

    /// Counts bytes as done without throttling.
    pub(super) fn advance(&mut self, bytes: u64) {
        self.bytes += bytes;
        let text = self.text();
        self.progress.show(self.bytes, &text);
    }

    fn text(&self) -> String {
        let [so_far, total, rate] = [self.bytes, self.total_bytes, self.rate].map(output::bytes);
        format!("{so_far} of about {total}, {rate}/s")
    }

    /// Awaits `transfer`, which reads or writes a file in `store`, and keeps showing its rate,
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
            // that case, instead of showing 0.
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
    async fn progress_shows_the_transfer_rate() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::open(directory.path().to_str().unwrap()).unwrap();
        let mut meter = TransferMeter::new(OutputArgs { output: output::Format::Json }, 0);
        assert_eq!(meter.text(), "0 B of about 0 B, 0 B/s");
        let content = vec![0; 1 << 20];
        meter.watch(&store, store.put(&content)).await.unwrap();
        assert!(meter.rate > 0, "{}", meter.text());
    }

    #[test]
    fn idle_time_does_not_allow_a_long_burst() {
        let mut meter = TransferMeter::new(OutputArgs { output: output::Format::Json }, 1);
        let [second, hour] = [1, 3600].map(Duration::from_secs);
        let start = meter.due;
        assert_eq!(meter.throttle_delay(second, start), second);
        // An hour passes without copying, for example while files of earlier backups are checked.
        let later = start + hour;
        assert_eq!(meter.throttle_delay(second, later), Duration::ZERO);
        assert_eq!(meter.throttle_delay(second, later), second);
    }
}

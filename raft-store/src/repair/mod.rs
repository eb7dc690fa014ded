//! Repairs damaged segments from other nodes, and looks for damage before somebody needs the entries.
//!
//! Damaged entries are never served and never voted with. Readers wait until another node has
//! supplied them.

mod fetch;

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use tokio::sync::watch;

pub(crate) use self::fetch::Peers;
pub(crate) use self::fetch::Progress;
use crate::commit_log::CommitLog;
use crate::commit_log::ReadError;
use crate::files::is_full;
use crate::files::remove_if_there;

/// Wait between two attempts when no node could supply the entries.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait, after many failed attempts: all other nodes may have lost the entries, too.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// Shortest pause between two looks for damage.
const SCRUB_PAUSE_MIN: Duration = Duration::from_millis(100);
/// Longest pause: the log may grow a hundredfold while one segment is read.
const SCRUB_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Bytes that are checked at once.
const SCRUB_BYTES: usize = 1 << 20;

/// Replaces damaged segments by what other nodes have.
#[derive(Clone)]
pub(crate) struct Repairer {
    log: CommitLog,
    peers: Peers,
    directory: PathBuf,
    /// One attempt at a time: they share the directory.
    busy: Arc<tokio::sync::Mutex<()>>,
    /// Segments that are being repaired, by first index. Each closes when it is whole.
    under_way: Arc<Mutex<BTreeMap<u64, watch::Receiver<()>>>>,
}

impl Repairer {
    /// `directory` is for entries on their way.
    pub(crate) fn new(log: CommitLog, peers: Peers, directory: PathBuf) -> Self {
        Self { log, peers, directory, busy: Arc::default(), under_way: Arc::default() }
    }

    /// Waits until the segment in which `damage` was found is whole again.
    ///
    /// # Errors
    /// See [`Self::begin`].
    pub(crate) async fn repair(&self, damage: ReadError) -> Result<(), ReadError> {
        let mut repaired = self.begin(damage).await?;
        // Nothing is ever sent.
        let _ = repaired.changed().await;
        Ok(())
    }

    /// Begins to repair the segment in which `damage` was found, unless somebody has. The result closes when that is
    /// done, which may take until another node is back.
    ///
    /// # Errors
    /// `damage` itself, if it does not concern the bytes on disk or no other node exists that could help.
    async fn begin(&self, damage: ReadError) -> Result<watch::Receiver<()>, ReadError> {
        let ReadError::Corrupt { path, .. } = &damage else { return Err(damage) };
        if !self.log.can_rejoin() {
            return Err(damage);
        }
        if self.log.segment_range(path).is_none() {
            self.log.close_segment(path).await?;
        }
        let Some(range) = self.log.segment_range(path) else { return Err(damage) };
        let mut under_way = self.under_way.lock();
        if let Some(repaired) = under_way.get(&range.start) {
            return Ok(repaired.clone());
        }
        let (done, repaired) = watch::channel(());
        under_way.insert(range.start, repaired.clone());
        let (this, path) = (self.clone(), path.clone());
        raftmq_env::task::spawn(async move {
            let first_index = range.start;
            this.replace(&path, range, damage).await;
            this.under_way.lock().remove(&first_index);
            drop(done);
        });
        Ok(repaired)
    }

    /// What operators should know while damaged segments wait for their repair.
    pub(crate) fn trouble(&self) -> Option<String> {
        let count = self.under_way.lock().len();
        let text = "damaged segments of the log, whose messages another node has to supply";
        (count > 0).then(|| format!("{text}: {count}"))
    }

    /// Replaces the segment at `path`, however long that takes. Others have their turn between two attempts.
    async fn replace(&self, path: &Path, mut range: Range<u64>, damage: ReadError) {
        // It may have been repaired after somebody had read it.
        if self.check(range.clone(), Duration::ZERO).await.is_ok() {
            return;
        }
        tracing::error!(%damage, ?range, "repairing a damaged segment from another node");
        metrics::counter!("raftmq_log_damaged_segments_total").increment(1);
        let mut pause = RETRY_INTERVAL;
        while let Err(error) = self.fetch(range.clone(), true).await {
            tracing::error!(%error, ?range, "could not repair a segment yet");
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(RETRY_INTERVAL_MAX);
            match self.log.segment_range(path) {
                // One that was just closed ends where the next one begins, once that is there.
                Some(now) => range = now,
                // Retention has deleted it.
                None => return,
            }
        }
        tracing::warn!(?range, "repaired a segment");
        metrics::counter!("raftmq_log_repaired_segments_total").increment(1);
    }

    /// Brings the entries in `range` into the log, in place of the damaged segment there, or of none.
    async fn fetch(&self, range: Range<u64>, is_damaged: bool) -> io::Result<()> {
        let _alone = self.busy.lock().await;
        let this = self.clone();
        let fetching = async move {
            let mut staged = this.log.staged(this.directory.clone())?;
            staged.drop_outside(range.clone())?;
            let exists = match this.peers.fetch(&mut staged, range.clone(), Vec::new()).await {
                Err(error) if is_full(&error) => {
                    // New entries need the room.
                    remove_if_there(&this.directory)?;
                    return Err(error);
                }
                exists => exists?,
            };
            if exists.start > range.start {
                // Retention has deleted the entries before it everywhere else.
                this.log.delete_before(exists.start).await?;
            }
            let damaged = is_damaged.then_some(range.start);
            this.log.take_over(this.directory.clone(), damaged).await
        };
        raftmq_env::task::spawn_reading(fetching).await.map_err(io::Error::other)?
    }

    /// Fetches what this log lacks after a file was lost. Until then this node must not join its group.
    pub(crate) async fn complete_log(&self) {
        while let Some(missing) = self.log.missing() {
            tracing::warn!(?missing, "fetching lost entries from another node");
            let completed = match self.fetch(missing.clone(), false).await {
                Ok(()) => self.log.note_complete(missing).await,
                Err(error) => Err(error),
            };
            let Err(error) = completed else { continue };
            tracing::error!(%error, "could not fetch lost entries yet");
            if is_full(&error) && !self.log.lacks_raft_entries() {
                // Somebody may have deleted old messages to make room. The next start tries again.
                return;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Reads all of `range`, with pauses.
    async fn check(&self, range: Range<u64>, pause: Duration) -> Result<(), ReadError> {
        let mut next = range.start;
        while next < range.end {
            let log = self.log.clone();
            let read = move || log.verify(next, range.end, SCRUB_BYTES);
            next = match raftmq_env::task::spawn_blocking(read).await.map_err(io::Error::other)? {
                Ok(next) => next,
                // Deleted meanwhile.
                Err(ReadError::Absent { .. }) => return Ok(()),
                Err(error) => return Err(error),
            };
            tokio::time::sleep(pause).await;
        }
        Ok(())
    }
}

/// Repairs the damage that any reader finds. Backups, operators and other nodes do not wait for the repair: they succeed when
/// they try again.
pub(crate) async fn repair_found(repairer: Repairer) {
    let mut damages = repairer.log.damages();
    while let Some(damage) = damages.recv().await {
        // The reader has the same error.
        let _ = repairer.begin(damage).await;
    }
}

/// Reads all closed segments within `interval`, again and again, and repairs what is damaged.
pub(crate) async fn scrub(repairer: Repairer, interval: Duration) {
    // Somewhere: nodes that restart often get everywhere in time.
    let mut next = rand::random_range(0..=repairer.log.last().map_or(0, |last| last.index));
    loop {
        let segments = repairer.log.closed_segments();
        let bytes: u64 = segments.iter().map(|(_, segment)| segment.bytes).sum();
        let pause = scrub_pause(interval, bytes);
        let segment = segments.into_iter().find(|(range, _)| range.start >= next);
        let Some((range, _)) = segment else {
            next = 0;
            tokio::time::sleep(pause).await;
            continue;
        };
        next = range.end;
        // The scan continues meanwhile: no other node may have the entries for now.
        if let Err(error) = repairer.check(range, pause).await
            && let Err(error) = repairer.begin(error).await
        {
            tracing::error!(%error, "a segment can be neither read nor repaired");
            if matches!(error, ReadError::Corrupt { .. }) {
                metrics::counter!("raftmq_log_damaged_segments_total").increment(1);
            }
        }
        metrics::gauge!("raftmq_log_scrubbed_index").set(next as f64);
    }
}

/// Pause after each read of [`SCRUB_BYTES`], so that reading `bytes` of segments takes about `interval`.
fn scrub_pause(interval: Duration, bytes: u64) -> Duration {
    let steps = (bytes / SCRUB_BYTES as u64).max(1);
    interval.div_f64(steps as f64).clamp(SCRUB_PAUSE_MIN, SCRUB_PAUSE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_segment_of_a_log_does_not_take_a_week() {
        const MIB: u32 = 1 << 20;
        let week = Duration::from_secs(7 * 86_400);
        let time = |mib: u32| scrub_pause(week, u64::from(mib) * u64::from(MIB)) * mib;
        assert!(time(64) < week / 100, "{:?}", time(64));
        assert!(time(MIB) > week / 2 && time(MIB) < week * 2, "{:?}", time(MIB));
    }
}

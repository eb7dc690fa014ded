//! Deletes old segments of the log, and builds the snapshots that have to cover them.

use std::time::Duration;

use super::Metrics;
use super::RaftHandle;
use super::spare;
use raftmq_env::task;

/// Longest wait for a snapshot within one round of retention.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(10);

impl RaftHandle {
    /// Builds a snapshot now and returns its last index.
    ///
    /// # Errors
    /// Raft stopped, or it did not finish within a minute.
    pub async fn snapshot(&self) -> Result<u64, String> {
        let applied = self.applied().index();
        self.snapshot_of(applied, Duration::from_secs(60)).await?;
        let snapshot = self.member.metrics().snapshot;
        snapshot.filter(|id| id.index >= applied).map(|id| id.index).ok_or_else(|| {
            "the snapshot is not ready after a minute; it goes on being built".to_owned()
        })
    }

    /// Waits for a snapshot that covers the entry at `index`, for at most `wait`. Begins one if none is being
    /// built.
    pub(super) async fn snapshot_of(&self, index: u64, wait: Duration) -> Result<(), String> {
        let covers = |metrics: &Metrics| metrics.snapshot.is_some_and(|id| id.index >= index);
        if !covers(&self.member.metrics()) {
            tokio::time::sleep(self.member.snapshots.pause()).await;
        }
        // Another one may have been built meanwhile.
        if !covers(&self.member.metrics()) {
            let raft = &self.member.raft;
            raft.trigger().snapshot().await.map_err(|error| error.to_string())?;
            // The caller looks at what there is.
            let _ = raft.wait(Some(wait)).metrics(covers, "snapshot built").await;
        }
        Ok(())
    }

    /// Lets Raft forget the entries before `index` (exclusive), as far as a snapshot covers them. Waits for one for at most
    /// `wait`.
    pub(super) async fn purge_before(&self, index: u64, wait: Duration) -> Result<(), String> {
        let log = &self.member.log;
        if log.raft_first() >= index {
            return Ok(());
        }
        self.snapshot_of(index - 1, wait).await?;
        let snapshot = self.member.metrics().snapshot;
        let covered = snapshot.map_or(0, |id| id.index + 1).min(index);
        if let Some(last) = covered.checked_sub(1).filter(|_| covered > log.raft_first()) {
            let trigger = self.member.raft.trigger();
            trigger.purge_log(last).await.map_err(|error| error.to_string())?;
            // Raft purges when nothing reads there; otherwise the files go in a later round.
            let purged = async {
                while log.raft_first() < covered {
                    tokio::time::sleep(Duration::from_millis(10)).await;
                }
            };
            let _ = tokio::time::timeout(Duration::from_millis(200), purged).await;
        }
        Ok(())
    }

    /// Deletes closed segments whose entries are all before `index` (exclusive) or lie in the object store, where this
    /// node finds them, as far as a snapshot covers them and no follower is fetching them. Call it again for the rest. If this
    /// node `is_short` of room, it does not wait for a follower that reads nothing.
    ///
    /// # Errors
    /// Raft stopped, or the log is failing.
    pub async fn delete_log_before(&self, index: u64, is_short: bool) -> Result<(), String> {
        let log = &self.member.log;
        if is_short {
            self.member.snapshots.release_unread();
        }
        let held = self.member.snapshots.held_index().map_or(u64::MAX, |held| held + 1);
        let index = self.deletable_before(index).await.min(held);
        if log.closed_segments().first().is_none_or(|(range, _)| range.end > index) {
            return Ok(());
        }
        self.purge_before(index, SNAPSHOT_WAIT).await?;
        let end = index.min(log.raft_first());
        if let Some(missing) = log.missing().filter(|missing| missing.end <= end) {
            log.note_complete(missing).await.map_err(|error| error.to_string())?;
        }
        log.delete_before(end).await.map_err(|error| error.to_string())?;
        let directory = self.member.config.directory.clone();
        // An error means that the node stops.
        let _ = task::spawn_blocking(move || spare::keep(&directory)).await;
        Ok(())
    }
}

//! Log compaction (Raft thesis §5): deletes the segment files that the replicated list of segments
//! (the manifest) no longer marks as local, after building a snapshot that covers them.

use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::raft::AppendEntriesRequest;
use raftmq_env::time::Instant;
use raftmq_env::{fs, task};

use super::{Member, Metrics, match_index, wait_until};
use crate::error::MemberError;
use crate::files::list_directory;
use crate::network::probe::fetch_status;
use crate::state::manifest::State;
use crate::types::TypeConfig;
use crate::{ballast, sites, state, types};

/// The maximum wait for the snapshot that must cover entries before they are purged.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum wait for segment repairs after an operator has accepted the loss of entries.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);
/// The leader keeps the entries needed by any follower that advanced within this time. Otherwise a
/// follower that installs a snapshot under load would immediately need another.
const FOLLOWER_PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// The free space that a follower keeps for in-flight entries and a state store flush, capped at a
/// quarter of the disk.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// The disk space of a node's derived data.
#[derive(Clone, Copy, Debug)]
pub struct StateSizes {
    /// The size of the state store.
    pub store_bytes: u64,
    /// The space that snapshots take in addition.
    pub snapshot_bytes: u64,
}

impl Member {
    /// Rewrites the segment files whose unavailable entries (those with no known intact copy) have
    /// expired or were given up as lost, so that the intact entries after them become readable.
    /// Waits up to `REPAIR_TIMEOUT`, after which the repairs continue in the background.
    pub async fn retry_repairs(&self) {
        let Some(remaining) = self.start_repairs().await else { return };
        wait_until(REPAIR_TIMEOUT, || self.segments.unavailable().len() <= remaining).await;
    }

    /// Starts the repairs of [`Self::retry_repairs`]. Returns the number of entry ranges that will
    /// remain unavailable, or `None` if there is nothing to repair.
    async fn start_repairs(&self) -> Option<usize> {
        let remaining = self.unavailable_entries().await.len();
        if remaining >= self.segments.unavailable().len() {
            return None;
        }
        self.segments.objects.clear_read_failure();
        self.segments.request_scan();
        Some(remaining)
    }

    /// Builds a snapshot now and returns its last index.
    ///
    /// # Errors
    /// Fails if Raft has stopped or the snapshot is not complete within a minute.
    pub async fn snapshot(&self) -> Result<u64, MemberError> {
        let applied = self.applied().index();
        self.wait_for_snapshot(applied, Duration::from_secs(60)).await?;
        let covered = self.metrics().snapshot.map(|id| id.index);
        covered.filter(|index| *index >= applied).ok_or(MemberError::SnapshotTimeout)
    }

    /// Frees the space of the deleted keys in `ranges` of the state store, and replaces the snapshot, which
    /// would keep the old files.
    ///
    /// # Errors
    /// Fails if Raft has stopped or a checkpoint fails.
    pub async fn compact_state(&self, ranges: Vec<Range<Vec<u8>>>) -> Result<(), MemberError> {
        for Range { start, end } in ranges {
            let mut next = Some(start);
            while let Some(start) = next {
                let keys = start..end.clone();
                next = self.query_state(move |store| store.compact_step(&keys)).await?;
            }
        }
        if self.metrics().snapshot.is_some() {
            self.raft.trigger().snapshot().await.map_err(MemberError::raft)?;
        }
        Ok(())
    }

    /// Returns the size of the state store's files, and of the snapshot files that it does not share. Blocks
    /// on the disk. A file that is deleted concurrently does not count.
    pub fn state_sizes(&self) -> StateSizes {
        let live = state::current_path(&self.shared.directory).unwrap_or_default();
        let size = |path: &PathBuf| fs::metadata(path).map_or(0, |metadata| metadata.len());
        let store_bytes = list_directory(&live).unwrap_or_default().iter().map(size).sum();
        let mut directories = vec![live];
        let mut snapshot_bytes = 0;
        for directory in self.snapshots.state_directories() {
            for path in list_directory(&directory).unwrap_or_default() {
                let name = path.file_name().unwrap_or_default();
                let shares =
                    |other: &PathBuf| fs::is_same_file(&path, &other.join(name)).unwrap_or(false);
                snapshot_bytes += if directories.iter().any(shares) { 0 } else { size(&path) };
            }
            directories.push(directory);
        }
        StateSizes { store_bytes, snapshot_bytes }
    }

    /// Builds a snapshot of all applied entries, and returns it pinned, so that it is not deleted.
    pub(super) async fn fresh_snapshot(
        &self,
    ) -> Result<crate::snapshot::SnapshotFiles, MemberError> {
        self.snapshot().await?;
        let snapshots = self.snapshots.clone();
        let newest = task::spawn_blocking(move || snapshots.pin_newest()).await;
        newest.map_err(io::Error::other)?.ok_or(MemberError::NoEntries)
    }

    /// Waits up to `timeout` for a snapshot that covers `index`, starting a build if necessary.
    async fn wait_for_snapshot(&self, index: u64, timeout: Duration) -> Result<(), MemberError> {
        let covers = |metrics: &Metrics| metrics.snapshot.is_some_and(|id| id.index >= index);
        if !covers(&self.metrics()) {
            tokio::time::sleep(self.snapshots.pause()).await;
        }
        // Builds are spaced out by a pause, during which another snapshot may have been completed.
        if !covers(&self.metrics()) {
            let raft = &self.raft;
            raft.trigger().snapshot().await.map_err(MemberError::raft)?;
            // The caller checks the result, so a timeout is not an error.
            let _ = raft.wait(Some(timeout)).metrics(covers, "snapshot built").await;
        }
        Ok(())
    }

    /// Purges the entries before `index` that a snapshot covers, waiting up to [`SNAPSHOT_TIMEOUT`]
    /// for one. Keeps the entries that advancing followers need, and those after a snapshot that is
    /// pinned by a reader. With `is_low_on_space`, followers and stalled readers are ignored.
    async fn purge_before(&self, index: u64, is_low_on_space: bool) -> Result<(), MemberError> {
        let Member { log, snapshots, raft, .. } = self;
        let needed_from = || {
            let followers = if is_low_on_space { u64::MAX } else { self.needed_by_followers() };
            snapshots.min_pinned_index(is_low_on_space).min(followers).min(index)
        };
        if log.first_unpurged_index() >= needed_from() {
            return Ok(());
        }
        self.wait_for_snapshot(needed_from().saturating_sub(1), SNAPSHOT_TIMEOUT).await?;
        // A reader that starts later pins the newest snapshot, so it needs only `covered` onwards.
        let covered = self.metrics().snapshot.map_or(0, |id| id.index + 1);
        let end = covered.min(needed_from());
        if end > log.first_unpurged_index() {
            raft.trigger().purge_log(end - 1).await.map_err(MemberError::raft)?;
            // Raft postpones the purge while replication reads the range. A later call of `reclaim`
            // then deletes the files.
            wait_until(Duration::from_millis(200), || log.first_unpurged_index() >= end).await;
        }
        Ok(())
    }

    /// Deletes the files of segments that are expired, given up as lost, or uploaded to the object
    /// store and readable there. Files that a follower or a snapshot reader still needs are left
    /// for a later call, but `is_low_on_space` ignores followers and stalled readers.
    ///
    /// # Errors
    /// Fails if Raft has stopped or the log has failed.
    pub async fn reclaim(&self, is_low_on_space: bool) -> Result<(), MemberError> {
        self.purge_past_gaps().await?;
        let log = &self.log;
        let first_file = log.log_start_index();
        let (remote, mut end) = self
            .query_state(move |store| {
                let manifest = store.manifest();
                let mut remote = Vec::new();
                let end = manifest.first_local(first_file);
                manifest.scan(first_file, |segment| {
                    let continues = segment.next_index < end;
                    let is_intact = !manifest.has_loss_in(segment.first_index..segment.next_index);
                    if segment.state() == State::Remote && segment.next_index <= end && is_intact {
                        remote.push(segment);
                    }
                    continues
                });
                (remote, end)
            })
            .await;
        for segment in &remote {
            // If this node cannot reach the object store, the local file is its only copy.
            if log.has_file(segment.first_index) && self.check_uploaded(segment).await.is_err() {
                end = segment.first_index;
                break;
            }
        }
        self.delete_files_before(end, is_low_on_space).await?;
        if self.config.tiered_storage_url.is_some() {
            self.delete_uploaded_after(end, is_low_on_space).await?;
        }
        Ok(())
    }

    /// Deletes the files of the uploaded segments that follow the local segment at `index`. They
    /// exist only if tiering has skipped that segment.
    async fn delete_uploaded_after(
        &self,
        index: u64,
        is_low_on_space: bool,
    ) -> Result<(), MemberError> {
        let from = index.max(self.tiered_end.load(Ordering::Relaxed));
        let uploaded = self.query_state(move |store| {
            let mut uploaded = Vec::new();
            store.manifest().scan(from, |segment| {
                uploaded.extend(Some(segment).filter(|segment| segment.state() == State::Remote));
                true
            });
            uploaded
        });
        for segment in uploaded.await {
            if self.log.has_file(segment.first_index) {
                // Recovery finds the end of the log in the newest file, which must not precede a gap.
                let later_file = self.log.file_after(segment.next_index - 1);
                let is_followed =
                    later_file.is_some_and(|first| first < self.applied().next_index());
                if !is_followed || self.check_uploaded(&segment).await.is_err() {
                    break;
                }
                self.purge_before(segment.next_index, is_low_on_space).await?;
                if self.log.first_unpurged_index() < segment.next_index {
                    break;
                }
                self.log.delete_range(segment.first_index..segment.next_index).await?;
            }
            self.tiered_end.fetch_max(segment.next_index, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Purges past unavailable entries, which Raft cannot replicate, so that a follower that needs
    /// them receives a snapshot instead.
    async fn purge_past_gaps(&self) -> Result<(), MemberError> {
        let raft_first = self.log.first_unpurged_index();
        self.start_repairs().await;
        let unavailable = self.segments.missing_end();
        let end = self.query_state(move |store| {
            let mut end = raft_first.max(unavailable);
            while let Some(lost) = store.manifest().next_lost(end) {
                end = lost.end;
            }
            end
        });
        self.purge_before(end.await.min(self.applied().next_index()), true).await
    }

    async fn delete_files_before(
        &self,
        index: u64,
        is_low_on_space: bool,
    ) -> Result<(), MemberError> {
        let Member { log, snapshots, config, .. } = self;
        if log.closed_segments().first().is_some_and(|oldest| oldest.end <= index) {
            self.purge_before(index, is_low_on_space).await?;
            let end = index.min(log.first_unpurged_index());
            log.delete_before(end).await?;
        }
        let directory = config.directory.clone();
        let snapshots = snapshots.clone();
        let cleanup = task::spawn_blocking(move || {
            ballast::ensure(&directory);
            snapshots.remove_unused()
        });
        // A join error means that the node is stopping.
        Ok(cleanup.await.unwrap_or(Ok(()))?)
    }

    /// Records which followers have advanced. The leader calls this periodically. A standby node does not
    /// count, because it must not delay retention.
    pub(super) fn track_followers(&self, metrics: &Metrics) {
        let mut followers = self.followers.lock();
        let standby = sites::standby_nodes(metrics.membership_config.membership());
        let position = |id: &_| match_index(metrics, *id).filter(|_| !standby.contains_key(id));
        followers.retain(|node_id, _| position(node_id).is_some());
        for (node_id, _) in metrics.membership_config.nodes() {
            if let Some(index) = position(node_id)
                && followers.get(node_id).is_none_or(|(previous, _)| *previous != index)
            {
                followers.insert(*node_id, (index, Instant::now()));
            }
        }
    }

    /// Returns the first entry that an advancing follower still needs from Raft's log.
    fn needed_by_followers(&self) -> u64 {
        self.track_followers(&self.metrics());
        let followers = self.followers.lock();
        let raft_first = self.log.first_unpurged_index();
        let advancing =
            followers.values().filter(|(_, at)| at.elapsed() < FOLLOWER_PROGRESS_TIMEOUT);
        let needed = advancing.map(|(index, _)| index + 1);
        needed.filter(|next| *next >= raft_first).min().unwrap_or(u64::MAX)
    }

    /// Applies backpressure if `request` carries a backlog of committed entries. No further
    /// requests are read until this returns.
    ///
    /// A learner receives the backlog at the leader's transfer rate limit. A follower with a
    /// nearly full disk deletes the entries that retention has deleted on the leader, because it
    /// would otherwise learn of their expiry only at the end of the backlog.
    pub(crate) async fn admit_backlog(&self, request: &AppendEntriesRequest<TypeConfig>) {
        let entries = &request.entries;
        let (Some(first), Some(last), Some(committed)) =
            (entries.first(), entries.last(), request.leader_commit)
        else {
            return;
        };
        // Clients may be waiting for entries that are not committed yet.
        if first.log_id.index > committed.index {
            return;
        }
        let bytes = entries.iter().map(|entry| types::entry_to_frame(entry).1.len() as u64).sum();
        // Throttle only the initial backlog, or a learner might never catch up with producers.
        if (!self.is_member() || self.is_standby())
            && last.log_id.index <= *self.backlog_end.lock().get_or_insert(committed.index)
        {
            self.backlog_throttle.acquire(bytes).await;
        }
        let directory = self.config.directory.clone();
        let space = task::spawn_blocking(move || fs::space(&directory)).await;
        if matches!(space, Ok(Ok(space)) if is_low_on_space(space, bytes + self.log.unflushed_bytes() as u64))
            && let Some(leader) = self.address_book.get(types::vote_to_wire(&request.vote).node_id)
            && let Err(error) = Box::pin(self.delete_expired_on_leader(&leader.peer_address)).await
        {
            tracing::warn!(%error, "failed to free disk space for the replication backlog");
        }
    }

    /// Deletes the local files of applied entries that have expired on the leader at `address`.
    async fn delete_expired_on_leader(&self, address: &str) -> Result<(), MemberError> {
        let leader = fetch_status(address).await?;
        // Another node may have taken over the address.
        if !leader.is_leader() || leader.broker_group_id != self.broker_group_id() {
            return Ok(());
        }
        let end = leader.deleted_before.min(self.applied().next_index());
        self.delete_files_before(end, true).await
    }
}

/// Returns whether the free space, minus `in_transit` (unwritten bytes), is below the minimum.
fn is_low_on_space((free_bytes, disk_bytes): (u64, u64), in_transit: u64) -> bool {
    free_bytes < FREE_BYTES_MIN.min(disk_bytes / 4) + in_transit
}

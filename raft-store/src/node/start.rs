//! Opens a node's data directory and reconciles the log, the snapshots and the state store.
//!
//! The log is the source of truth. A state store that is missing, corrupt, at the wrong position or
//! from another group is replaced by the last local snapshot or a peer's snapshot, and the log is
//! replayed from there.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::raftmq::SuccessionStep;

use super::{StartError, install, succession};
use crate::commit_log::{
    CommitLog, Identity, LogConfig, LogPosition, OpenError, VoteRecord, format, inspect,
};
use crate::config::RaftConfig;
use crate::group_id::group_hash;
use crate::log_store::LogStore;
use crate::network::probe::fetch_status;
use crate::node::recovery::rebuild;
use crate::node::recovery::startup_log_server::StartupLogServer;
use crate::segments::tiered::TieredStorage;
use crate::segments::{CHUNK_BYTES, FetchError, Segments, Sources, Throttle};
use crate::snapshot::{Incoming, SnapshotDirectory};
use crate::state::group_file;
use crate::state_machine::SharedState;
use crate::{ballast, files, offline, state, types};
use raftmq_env::fs;

/// The interval between attempts to start on a full disk.
const DISK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between attempts while no peer has the data that this node needs to start.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The free space that RocksDB needs to open.
const FREE_BYTES_MIN: u64 = 1 << 20;
/// Caps the segment size on small disks, because only closed segments can be deleted.
const SEGMENTS_PER_DISK: u64 = 64;
/// Caps the segment size on large disks, so that the disk reserve can hold a copy of one segment.
const SEGMENT_BYTES_MAX: u64 = 256 << 20;

/// Returns the size at which a segment is closed on a disk of `disk_bytes`.
pub fn effective_segment_bytes(configured_bytes: u64, disk_bytes: u64) -> u64 {
    configured_bytes.min(disk_bytes / SEGMENTS_PER_DISK).min(SEGMENT_BYTES_MAX)
}

/// The directories that can be rebuilt from the log or copied from a peer.
const DERIVED_DATA: [&str; 3] = ["state", "snapshots", "repair"];
/// The marker file that makes the next start delete the derived data.
const STATE_RESET_MARKER: &str = "start-over";
/// The file in the data directory that names the cluster and the broker group of the log.
const NAMES_FILE: &str = "names";

/// The opened contents of the data directory.
pub(super) struct Opened {
    pub(super) lock: fs::File,
    pub(super) log: CommitLog,
    pub(super) incoming: Incoming,
    pub(super) snapshots: SnapshotDirectory,
    pub(super) shared: Arc<SharedState>,
    pub(super) segments: Arc<Segments>,
    /// The size at which this node, as leader, seals (ends) a segment.
    pub(super) segment_bytes: u64,
    pub(super) step: SuccessionStep,
}

/// Opens the data directory, retrying while the disk is full.
pub(super) async fn open(config: &RaftConfig) -> Result<Opened, StartError> {
    let mut is_logged = false;
    loop {
        match Box::pin(try_open(config)).await {
            Err(error) if error.is_disk_full() => {
                if !std::mem::replace(&mut is_logged, true) {
                    let directory = config.directory.display();
                    tracing::error!(%error, %directory, "disk full; startup waits for free space");
                }
                tokio::time::sleep(DISK_POLL_INTERVAL).await;
            }
            opened => return opened,
        }
    }
}

async fn try_open(config: &RaftConfig) -> Result<Opened, StartError> {
    let directory = &config.directory;
    fs::create_dir_all(directory).map_err(|error| files::with_path(directory, error))?;
    // The steps below change the directory, so reject an unsupported format first. Other errors
    // recur when the log is opened.
    if let Err(error @ OpenError::UnsupportedVersion { .. }) =
        inspect::identity(&directory.join("log"))
    {
        return Err(error.into());
    }
    let lock =
        files::lock_directory(directory)?.ok_or_else(|| StartError::InUse(directory.clone()))?;
    if !offline::finish_recovery(directory)? {
        return Err(StartError::Restoring(directory.clone()));
    }
    let step = succession::begin_start(directory)?;
    remove_stray_files(directory);
    files::remove_if_exists(&directory.join(rebuild::REBUILD_DIR))?;
    let incoming = Incoming::new(directory.join("incoming"));
    finish_state_reset(directory, &incoming)?;
    ballast::release(directory, fs::space(directory)?)?;
    let (free_bytes, disk_bytes) = fs::space(directory)?;
    if free_bytes < FREE_BYTES_MIN {
        return Err(io::Error::from(io::ErrorKind::StorageFull).into());
    }
    let log = CommitLog::open(LogConfig {
        directory: directory.join("log"),
        node_id: config.node_id,
        group_hash: group_hash(&config.cluster, &config.group),
        can_rejoin: config.members.len() > 1,
        on_fatal: config.on_fatal.clone(),
    })
    .map_err(|error| explain_open_error(config, error))?;
    record_names(config);
    if is_log_on_separate_mount(directory)? {
        return Err(StartError::LogOnSeparateMount(directory.join("log")));
    }
    let snapshots = SnapshotDirectory::open(directory.join("snapshots"))?;
    finish_install(&log, &incoming, &snapshots).await?;
    let step = Box::pin(succession::complete_start(config, &log, &snapshots, step)).await?;
    let state_dir = directory.join("state");
    let mut all_state_dirs = group_file::live_state_dirs(&state_dir);
    all_state_dirs.extend(snapshots.newest().map(|snapshot| snapshot.state_directory()));
    if !log.can_rejoin() {
        // Without peers, delete nothing on a mismatch: the state may be right and the log wrong.
        for state_dir in &all_state_dirs {
            group_file::check(state_dir, log.identity().group_id)
                .map_err(|error| StartError::GroupMismatch(error.to_string()))?;
        }
    } else if log.identity().group_id == 0
        && all_state_dirs.iter().any(|state_dir| group_file::read(state_dir) != 0)
    {
        // The log is gone, so get the broker group id from a peer to validate the state store.
        Box::pin(restore_group_id(config, &log)).await;
    }
    let group_id = log.identity().group_id;
    let is_just_recovered = crate::group_id::is_recovered_group(group_id)
        && log.last().is_some()
        && log.last() == log.purged();
    snapshots.remove_foreign(group_id, is_just_recovered)?;
    let throttle = Throttle::new(config.recovery_bytes_per_second.clone());
    let objects = Arc::new(TieredStorage::new(
        config.tiered_storage_url.as_deref(),
        config.tier_cache_bytes,
        throttle,
    )?);
    let recovery = StateRecovery {
        config,
        log: &log,
        snapshots: &snapshots,
        incoming: &incoming,
        objects,
        state_dir,
    };
    let (shared, segments) = Box::pin(recovery.recover()).await?;
    // Raft cannot start if an unpurged entry's term is unreadable. Applied entries can be purged.
    if let Some(applied) = shared.applied().position
        && !LogStore::new(log.clone(), None).has_terms().await
    {
        tracing::warn!(
            applied_index = applied.index,
            "the log lacks applied entries; purging up to the applied index"
        );
        log.purge(applied).await?;
    }
    initialize_recovered_group(config, &log, &shared).await?;
    ballast::ensure(directory);
    let segment_bytes = effective_segment_bytes(config.segment_bytes, disk_bytes);
    Ok(Opened { lock, log, incoming, snapshots, shared, segments, segment_bytes, step })
}

/// Returns the names of a cluster and a broker group as a phrase for messages.
fn names_text(cluster: &str, group: &str) -> String {
    format!("broker group {group} of cluster {cluster}")
}

/// Returns the names of the cluster and the broker group that [`record_names`] has written.
fn recorded_names(directory: &Path) -> Option<(String, String)> {
    let text = fs::read_to_string(directory.join(NAMES_FILE)).ok()?;
    let (cluster, group) = text.strip_suffix('\n')?.split_once('\n')?;
    Some((cluster.to_owned(), group.to_owned()))
}

/// Records the names under which the log was opened, because its segments contain only their hash.
/// The file is only used in messages, so it is not synced and a failure is ignored.
fn record_names(config: &RaftConfig) {
    let path = config.directory.join(NAMES_FILE);
    let names = format!("{}\n{}\n", config.cluster, config.group);
    if fs::read_to_string(&path).ok().as_ref() != Some(&names) {
        let _ = fs::write(&path, names);
    }
}

/// Returns the name of the broker group that a node last ran as in the data `directory`.
pub(crate) fn recorded_group_name(directory: &Path) -> Option<String> {
    recorded_names(directory).map(|(_, group)| group)
}

/// Names both sides if the log was written by this node id, but under other names.
fn explain_open_error(config: &RaftConfig, error: OpenError) -> StartError {
    if !matches!(error, OpenError::Foreign { node_id, .. } if node_id == config.node_id) {
        return error.into();
    }
    let configured = names_text(&config.cluster, &config.group);
    let recorded =
        recorded_names(&config.directory).map(|(cluster, group)| names_text(&cluster, &group));
    let recorded = recorded.filter(|recorded| *recorded != configured);
    let recorded = recorded.unwrap_or_else(|| "another broker group or cluster".to_owned());
    StartError::NameMismatch { directory: config.directory.clone(), recorded, configured }
}

/// Makes this node the only member of a group restored by offline recovery, whose snapshot has no
/// members. It appends a membership entry, like the first entry of a newly created group.
async fn initialize_recovered_group(
    config: &RaftConfig,
    log: &CommitLog,
    shared: &SharedState,
) -> io::Result<()> {
    let has_members = shared.store.membership()?.nodes().next().is_some();
    let is_new =
        |last: &LogPosition| !has_members && !log.can_rejoin() && log.purged() == Some(*last);
    let Some(last) = log.last().filter(is_new) else { return Ok(()) };
    let node_id = config.node_id;
    // The vote ensures that the next term is higher than the term of every entry.
    log.store_vote(VoteRecord { term: last.term, node_id, committed: false }).await?;
    let nodes = BTreeMap::from([(node_id, config.local_node(log.identity()))]);
    let membership = types::Membership::new(vec![BTreeSet::from([node_id])], nodes);
    let payload = openraft::EntryPayload::Membership(membership.map_err(io::Error::other)?);
    let entry = types::Entry { log_id: types::log_id(last.term, last.index + 1), payload };
    log.append(vec![types::entry_to_frame(&entry)], |_| ()).await?;
    let group_id = format!("{:016x}", log.identity().group_id);
    let origin =
        fs::read_to_string(config.directory.join(format!("group-{group_id}"))).unwrap_or_default();
    let origin = origin.split_whitespace().collect::<Vec<_>>().join(" ");
    tracing::warn!(target: "audit", group_id, origin, last_index = last.index, "creating broker \
        group from recovered data");
    log.flush().await
}

/// Restores the group id from a peer, for a node that lost the id but kept other group data.
async fn restore_group_id(config: &RaftConfig, log: &CommitLog) {
    for (_, address) in &config.members {
        if let Ok(status) = fetch_status(address).await
            && status.is_member
            && (&status.cluster, &status.broker_group) == (&config.cluster, &config.group)
        {
            let identity = Identity { group_id: status.broker_group_id, ..log.identity() };
            // A failed log write terminates the process.
            let _ = log.store_identity(identity).await;
            return;
        }
    }
}

/// Deletes files and dangling symlinks at the paths of directories that can be recreated.
fn remove_stray_files(directory: &Path) {
    for name in ["snapshots", "repair", "incoming"] {
        let path = directory.join(name);
        let is_directory = fs::metadata(&path).is_ok_and(|found| found.is_dir());
        if !is_directory && fs::remove_file(&path).is_ok() {
            tracing::warn!(path = %path.display(), "deleted a file where a directory belongs");
        }
    }
}

/// Returns whether the log is on a separate mount, so that files cannot be renamed into it.
fn is_log_on_separate_mount(directory: &Path) -> io::Result<bool> {
    let probe = directory.join("probe");
    let moved = directory.join("log").join("probe");
    // A read-only data directory first causes an error here, so the error names the path.
    fs::File::create(&probe).map_err(|error| files::with_path(&probe, error))?;
    match fs::rename(&probe, &moved) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            fs::remove_file(probe)?;
            Ok(true)
        }
        renamed => renamed.and_then(|()| fs::remove_file(moved)).map(|()| false),
    }
}

/// Discards the state store if it has applied committed entries that the group has since lost.
// STORED BY 0.3.0: Only that version wrote the marker, with `flush = async`.
fn finish_state_reset(directory: &Path, incoming: &Incoming) -> io::Result<()> {
    let marker = directory.join(STATE_RESET_MARKER);
    // A directory with this name is not a marker.
    if !fs::metadata(&marker).is_ok_and(|found| found.is_file()) {
        return Ok(());
    }
    tracing::warn!(
        "deleting the state store, which reflects entries that the broker group has \
                    lost"
    );
    for name in DERIVED_DATA {
        files::remove_if_exists(&directory.join(name))?;
    }
    incoming.remove()?;
    fs::remove_file(&marker)?;
    // Otherwise the marker could reappear after a power loss and discard the new state store.
    fs::File::open(directory)?.sync_all()
}

/// Resumes the installation of a snapshot that was fully received before the node stopped.
async fn finish_install(
    log: &CommitLog,
    incoming: &Incoming,
    snapshots: &SnapshotDirectory,
) -> io::Result<()> {
    if let Some(arrived) = incoming.received()? {
        let last_index = arrived.files.last().map(|last| last.index);
        tracing::info!(last_index, "installing a received snapshot");
        snapshots.store_as_current(&arrived.files)?;
        if let Some(last) = arrived.files.last().filter(|last| log.purged() < Some(*last)) {
            log.reset_after(last, arrived.keep_before).await?;
        }
        return incoming.remove();
    }
    incoming.unmark_complete()
}

/// The search for a state store from which the log can be applied without skipping an entry.
struct StateRecovery<'a> {
    config: &'a RaftConfig,
    log: &'a CommitLog,
    snapshots: &'a SnapshotDirectory,
    incoming: &'a Incoming,
    objects: Arc<TieredStorage>,
    state_dir: PathBuf,
}

impl StateRecovery<'_> {
    /// Returns a usable state. If there is none locally, fails on a node without peers
    /// (`can_rejoin` is false), and otherwise waits for a peer's snapshot.
    async fn recover(&self) -> Result<(Arc<SharedState>, Arc<Segments>), StartError> {
        let Self { config, log, objects, .. } = self;
        // A peer's recent snapshot is preferred to replaying a long log from the object store.
        let mut may_replay = !log.can_rejoin();
        loop {
            let mut needed = log.log_start_index().saturating_sub(1);
            if let Some(shared) = self.local_state(may_replay).await?.map(Arc::new) {
                let segments = Segments::new(config, log, objects, Some(&shared));
                let applied_next = shared.applied().next_index();
                let log_server = StartupLogServer::new(config, &segments, applied_next);
                let checking = Box::pin(first_unobtainable(&segments, applied_next));
                let Some((index, reason)) = log_server.serve_during(checking).await else {
                    return Ok((shared, segments));
                };
                if !log.can_rejoin() {
                    return Err(StartError::EntryLost { index, reason });
                }
                tracing::error!(index, reason, "cannot apply an entry; a later snapshot is needed");
                needed = index;
            } else if config.tiered_storage_url.is_some() {
                let last = self.snapshots.newest().and_then(|snapshot| snapshot.last());
                needed = last.map_or(0, |last| last.index + 1);
            }
            // The peer that has a state store may need this node's entries before it can start.
            let segments = Segments::new(&self.with_recorded_members(), log, objects, None);
            let log_server = StartupLogServer::new(config, &segments, log.first_unpurged_index());
            log_server.serve_during(Box::pin(self.copy_peer_state(&segments, needed))).await;
            may_replay = true;
        }
    }

    /// Returns the configuration extended by the last snapshot's members, which may be newer.
    fn with_recorded_members(&self) -> RaftConfig {
        let mut config = self.config.clone();
        if let Some(snapshot) = self.snapshots.newest()
            && let Ok(meta) = snapshot.meta()
        {
            let nodes = meta.last_membership.nodes();
            config.members.extend(nodes.map(|(id, node)| (*id, node.peer_address.clone())));
        }
        config
    }

    /// Asks each peer in turn for a snapshot that covers index `needed`, until one is installed.
    async fn copy_peer_state(&self, segments: &Segments, needed: u64) {
        let Self { log, snapshots, incoming, .. } = *self;
        if log.identity().group_id == 0 {
            restore_group_id(&self.with_recorded_members(), log).await;
        }
        for (node_id, address) in segments.peers.all() {
            let copy = async {
                let (offer, _guard) =
                    rebuild::request_snapshot(&segments.peers, &address, needed).await?;
                install::fetch(segments, incoming, snapshots, &offer).await?;
                finish_install(log, incoming, snapshots).await
            };
            let Err(error) = copy.await else { return };
            tracing::error!(node_id, address, %error, "failed to copy a peer's state store");
        }
        tracing::error!("waiting for a peer with a usable state store; the log is left unchanged");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }

    /// Returns the newest state from which the log continues: the live store, the last snapshot or
    /// an empty store. Returns `None` if the state must come from a peer.
    async fn local_state(&self, may_replay: bool) -> Result<Option<SharedState>, StartError> {
        let Self { log, snapshots, state_dir, .. } = self;
        let check = |state_dir: &PathBuf| group_file::check(state_dir, log.identity().group_id);
        let checked = group_file::live_state_dirs(state_dir).iter().try_for_each(check);
        let live = propagate_unless_corrupt(checked.and_then(|()| SharedState::open(state_dir)))?;
        let applied = live.as_ref().ok().and_then(|live| live.applied().position);
        let mut snapshot = snapshots.newest();
        let is_newest =
            applied.is_some() && applied >= snapshot.as_ref().and_then(|snapshot| snapshot.last());
        if is_newest && self.continue_after(applied, may_replay).await? {
            return Ok(Some(live?));
        }
        let mut reason =
            live.as_ref().err().map_or_else(|| "none exists".to_owned(), io::Error::to_string);
        // The snapshot shares hard-linked files with the live store, so it may be corrupt too.
        if let Some(newest) = &snapshot
            && let Err(error) = propagate_unless_corrupt(snapshots.check(newest))?
        {
            tracing::warn!(%error, "failed to read the last snapshot");
            reason = error.to_string();
            snapshot = None;
        }
        let position = snapshot.as_ref().and_then(|snapshot| snapshot.last());
        let is_usable = position.is_some() && self.continue_after(position, may_replay).await?;
        if !is_usable
            && applied.is_some()
            && !is_newest
            && self.continue_after(applied, may_replay).await?
        {
            snapshots.remove_all()?;
            return Ok(Some(live?));
        } else if !is_usable && !self.continue_after(None, may_replay).await? {
            let lost = StartError::StateLost { directory: state_dir.clone(), reason };
            return if log.can_rejoin() { Ok(None) } else { Err(lost) };
        }
        let shared = match live {
            Ok(empty) if applied.is_none() => empty,
            unusable => {
                drop(unusable);
                let applied_index = applied.map(|applied| applied.index);
                let snapshot_index = position.map(|position| position.index);
                tracing::warn!(applied_index, snapshot_index, reason, "rebuilding the state store");
                state::discard(state_dir)?;
                SharedState::open(state_dir)?
            }
        };
        if !is_usable {
            snapshot = None;
        }
        match snapshot {
            Some(snapshot) => shared.restore(snapshots, &snapshot)?,
            None => snapshots.remove_all()?,
        }
        Ok(Some(shared))
    }

    /// Adjusts the log so that Raft can apply the entries after `position`. Returns `false` and
    /// changes nothing if any are missing. With `may_replay`, the object store may supply them.
    async fn continue_after(
        &self,
        position: Option<LogPosition>,
        may_replay: bool,
    ) -> Result<bool, StartError> {
        let log = self.log;
        let next = position.map_or(0, |position| position.index + 1);
        if let Some(applied) = position
            && position > log.last()
        {
            // Entries reach RocksDB only after the local flush, so the log has lost its tail.
            let end = log.next_index();
            if !log.can_rejoin() {
                return Err(StartError::LogBehindState { next: end, applied: applied.index });
            }
            tracing::error!(
                end,
                applied = applied.index,
                "the log lacks applied entries: this node rejoins as a learner"
            );
            log.reset_identity().await?;
            log.reset_after(applied, end).await?;
            return Ok(true);
        }
        // Raft's first entry is after `next` if the state is stale or the purged position was lost.
        let raft_first =
            log.first_unpurged_index().max(log.log_start_index().min(log.next_index()));
        if position >= log.purged() && next >= raft_first {
            return Ok(true);
        }
        if let Some(gap) = log.first_gap(next..raft_first) {
            let discovered = if may_replay {
                self.objects.discover(log.identity().group_id, gap).await.unwrap_or(gap)
            } else {
                gap
            };
            if log.first_gap(discovered..raft_first).is_some() {
                return Ok(false);
            }
        }
        log.set_purged(position).await?;
        Ok(true)
    }
}

/// Reads all entries from `next` on, which Raft is about to apply, waiting for peers if necessary.
/// Returns the index of the first permanently unavailable entry and the reason.
async fn first_unobtainable(segments: &Segments, mut next: u64) -> Option<(u64, String)> {
    while next < segments.log.next_index() {
        match segments.fetch(next..u64::MAX, CHUNK_BYTES, Sources::All).await {
            Ok(frames) => {
                for (frame, raw) in frames {
                    if frame.kind == format::FrameKind::Placeholder {
                        return Some((next, "its loss was accepted".to_owned()));
                    } else if format::is_recovery_end(&raw) {
                        let reason = "it marks a recovery whose result is only in a snapshot";
                        return Some((next, reason.to_owned()));
                    }
                    next += 1;
                }
            }
            Err(error @ FetchError::Unreachable(_)) if segments.log.can_rejoin() => {
                tracing::error!(index = next, %error, "log entry unavailable; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) => return Some((next, error.to_string())),
        }
    }
    None
}

/// Moves an error that is no fault of the data to the outer result, so that the caller does not delete the data.
fn propagate_unless_corrupt<T>(result: io::Result<T>) -> io::Result<io::Result<T>> {
    match result {
        Err(error) if files::leaves_data_intact(&error) => Err(error),
        result => Ok(result),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_on_a_separate_mount_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        // `/dev/shm` is a separate file system, where it exists.
        let Ok(other) = tempfile::tempdir_in("/dev/shm") else { return };
        let log = directory.path().join("log");
        fs::create_dir_all(&log).unwrap();
        assert!(!is_log_on_separate_mount(directory.path()).unwrap());
        fs::remove_dir_all(&log).unwrap();
        std::os::unix::fs::symlink(other.path(), log).unwrap();
        assert!(is_log_on_separate_mount(directory.path()).unwrap());
    }

    #[test]
    fn unwritable_directory_is_named_in_the_error() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir_all(directory.path().join("probe")).unwrap();
        let error = is_log_on_separate_mount(directory.path()).unwrap_err().to_string();
        assert!(error.contains(directory.path().to_str().unwrap()), "{error}");
    }

    #[test]
    fn stray_files_are_removed_only_at_derived_paths() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::create_dir_all(directory.join("snapshots")).unwrap();
        for name in ["incoming", "log"] {
            fs::write(directory.join(name), "a file in the place of a directory").unwrap();
        }
        std::os::unix::fs::symlink("/nowhere/at/all", directory.join("repair")).unwrap();
        remove_stray_files(directory);
        let left = fs::read_dir(directory).unwrap().map(|item| item.unwrap().file_name());
        let mut left = left.collect::<Vec<_>>();
        left.sort();
        assert_eq!(left, ["log", "snapshots"]);

        fs::create_dir_all(directory.join("lock")).unwrap();
        let error = files::lock_directory(directory).err().unwrap().to_string();
        assert!(error.contains(directory.join("lock").to_str().unwrap()), "{error}");
    }

    #[test]
    fn state_reset_keeps_the_log() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        for name in ["log", "state", "snapshots", "incoming"] {
            fs::create_dir_all(directory.join(name)).unwrap();
        }
        fs::write(directory.join("repair"), "a file in the place of a directory").unwrap();
        fs::write(directory.join(STATE_RESET_MARKER), "").unwrap();
        finish_state_reset(directory, &Incoming::new(directory.join("incoming"))).unwrap();
        let left = fs::read_dir(directory).unwrap().map(|item| item.unwrap().file_name());
        assert_eq!(left.collect::<Vec<_>>(), ["log"]);

        for name in ["state", STATE_RESET_MARKER] {
            fs::create_dir_all(directory.join(name)).unwrap();
        }
        finish_state_reset(directory, &Incoming::new(directory.join("incoming"))).unwrap();
        assert!(fs::metadata(directory.join("state")).is_ok(), "a directory is not a marker");
    }
}

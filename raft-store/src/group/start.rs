//! Opens a node's data directory and reconciles the log, the snapshots and the state store.
//!
//! The log is the source of truth. A state store that is missing, corrupt, at the wrong position or
//! from another group is replaced by the last local snapshot or a peer's snapshot, and the log is
//! replayed from there.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use super::RaftConfig;
use super::StartError;
use super::bootstrap;
use super::early_entries::EarlyEntries;
use super::group_hash;
use super::install;
use super::rebuild;
use super::spare;
use crate::commit_log::CommitLog;
use crate::commit_log::FlushMode;
use crate::commit_log::LogConfig;
use crate::commit_log::LogPosition;
use crate::commit_log::VoteRecord;
use crate::commit_log::format;
use crate::files;
use crate::group_file;
use crate::log_store::LogStore;
use crate::offline;
use crate::segments::CHUNK_BYTES;
use crate::segments::Segments;
use crate::segments::Sources;
use crate::segments::Throttle;
use crate::segments::Unavailable;
use crate::segments::object_store::ObjectStore;
use crate::snapshot::Incoming;
use crate::snapshot::SnapshotDirectory;
use crate::state;
use crate::state_machine::Shared;
use crate::types;
use raftmq_env::fs;

/// The interval between attempts to start on a full disk.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The delay between attempts while no peer has the data that this node needs to start.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The free space that RocksDB needs to open.
const FREE_BYTES_MIN: u64 = 1 << 20;
/// Caps the segment size on small disks, because only closed segments can be deleted.
const SEGMENTS_PER_DISK: u64 = 64;

/// The directories that can be rebuilt from the log or copied from a peer.
const DERIVED_DATA: [&str; 3] = ["state", "snapshots", "repair"];
/// The directory of the snapshot that a running node fetches to rebuild its state.
pub(super) const REBUILD: &str = "rebuild";
/// The marker file that makes the next start delete the derived data.
const START_OVER: &str = "start-over";

/// The opened contents of the data directory.
pub(super) struct Opened {
    pub(super) lock: fs::File,
    pub(super) log: CommitLog,
    pub(super) incoming: Incoming,
    pub(super) snapshots: SnapshotDirectory,
    pub(super) shared: Arc<Shared>,
    pub(super) segments: Arc<Segments>,
    /// The size at which this node, as leader, seals a segment.
    pub(super) segment_bytes: u64,
}

/// Opens the data directory, retrying while the disk is full.
pub(super) async fn open(config: &RaftConfig) -> Result<Opened, StartError> {
    let mut is_told = false;
    loop {
        match Box::pin(open_now(config)).await {
            Err(error) if error.is_full_disk() => {
                if !std::mem::replace(&mut is_told, true) {
                    let directory = config.directory.display();
                    tracing::error!(%error, %directory, "disk full; startup waits for free space");
                }
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
            opened => return opened,
        }
    }
}

async fn open_now(config: &RaftConfig) -> Result<Opened, StartError> {
    let named = |error| files::with_path(&config.directory, error);
    fs::create_dir_all(&config.directory).map_err(named)?;
    let Some(lock) = lock(&config.directory)? else {
        return Err(StartError::InUse(config.directory.clone()));
    };
    if !offline::finish_recovery(&config.directory)? {
        return Err(StartError::Restoring(config.directory.clone()));
    }
    clear_places(&config.directory);
    files::remove_if_there(&config.directory.join(REBUILD))?;
    let incoming = Incoming::new(config.directory.join("incoming"));
    finish_start_over(&config.directory, &incoming)?;
    spare::release(&config.directory, fs::space(&config.directory)?)?;
    let (free_bytes, disk_bytes) = fs::space(&config.directory)?;
    if free_bytes < FREE_BYTES_MIN {
        return Err(StartError::DiskFull(config.directory.clone()));
    }
    let log_config = LogConfig {
        directory: config.directory.join("log"),
        node_id: config.node_id,
        group_hash: group_hash(&config.cluster, &config.group),
        flush: config.flush,
        can_rejoin: config.members.len() > 1,
        on_fatal: config.on_fatal.clone(),
    };
    let log = CommitLog::open(log_config)?;
    if is_log_apart(&config.directory)? {
        return Err(StartError::LogApart(config.directory.join("log")));
    }
    let snapshots = SnapshotDirectory::open(config.directory.join("snapshots"))?;
    finish_install(&log, &incoming, &snapshots).await?;
    let tables = config.directory.join("state");
    let all_tables = [
        group_file::live_tables(&tables),
        snapshots.newest()?.iter().map(|it| it.tables()).collect(),
    ]
    .concat();
    if !log.can_rejoin() {
        // The log may be the misplaced part, and no peer has a copy of the state, so keep both.
        let check = |tables: &PathBuf| group_file::check(tables, log.identity().group_id);
        all_tables.iter().try_for_each(check).map_err(|why| StartError::Mixed(why.to_string()))?;
    } else if log.identity().group_id == 0
        && all_tables.iter().any(|tables| group_file::read(tables) != 0)
    {
        // The log is gone, so get the group id from a peer to validate the state store.
        Box::pin(bootstrap::learn_group(config, &log)).await;
    }
    snapshots.remove_foreign(log.identity().group_id)?;
    let throttle = Throttle::new(config.transfer_bytes_per_second.clone());
    let objects =
        Arc::new(ObjectStore::new(config.tier_to.as_deref(), config.tier_cache_bytes, throttle)?);
    let opening =
        Opening { config, log: &log, snapshots: &snapshots, incoming: &incoming, objects, tables };
    let (shared, segments) = Box::pin(opening.state()).await?;
    // Raft reads the terms of all unpurged entries at startup, but needs no applied entry.
    if let Some(applied) = shared.applied().position
        && !LogStore::new(log.clone(), None).has_terms().await
    {
        tracing::warn!(?applied, "the log lacks applied entries; purging up to the applied index");
        log.purge(applied).await?;
    }
    // Raft fails if its snapshot is older than the log's start, but replaces a missing snapshot.
    snapshots.remove_before(log.purged())?;
    found_group(config, &log, &shared).await?;
    spare::keep(&config.directory);
    let segment_bytes = config.segment_bytes.min(disk_bytes / SEGMENTS_PER_DISK);
    Ok(Opened { lock, log, incoming, snapshots, shared, segments, segment_bytes })
}

/// Makes this node the only member of a recovered group, whose snapshot has no members. The
/// appended entry corresponds to the first entry of a newly created group.
async fn found_group(config: &RaftConfig, log: &CommitLog, shared: &Shared) -> io::Result<()> {
    let has_members = shared.store.membership()?.nodes().next().is_some();
    let is_new =
        |last: &LogPosition| !has_members && !log.can_rejoin() && log.purged() == Some(*last);
    let Some(last) = log.last().filter(is_new) else { return Ok(()) };
    let node_id = config.node_id;
    // The vote ensures that the next term is higher than the term of every entry.
    log.store_vote(VoteRecord { term: last.term, node_id, committed: false }).await?;
    let nodes = BTreeMap::from([(node_id, config.own_node(log.identity()))]);
    let membership = types::Membership::new(vec![BTreeSet::from([node_id])], nodes);
    let payload = openraft::EntryPayload::Membership(membership.map_err(io::Error::other)?);
    let entry = types::Entry { log_id: types::log_id(last.term, last.index + 1), payload };
    log.append(vec![types::entry_frame(&entry)], |_| ()).await?;
    let group_id = format!("{:016x}", log.identity().group_id);
    let origin =
        fs::read_to_string(config.directory.join(format!("group-{group_id}"))).unwrap_or_default();
    tracing::warn!(target: "audit", group_id, ?origin, ?last, "creating group from recovered data");
    log.flush().await
}

/// Locks the data directory until the file is dropped. Returns `None` if it is already locked.
pub(crate) fn lock(directory: &Path) -> io::Result<Option<fs::File>> {
    let path = directory.join("lock");
    let lock = fs::File::create(&path).map_err(|error| files::with_path(&path, error))?;
    Ok(lock.try_lock().is_ok().then_some(lock))
}

/// Deletes files and dangling symlinks at the paths of directories that can be recreated.
fn clear_places(directory: &Path) {
    for name in ["snapshots", "repair", "incoming"] {
        let path = directory.join(name);
        let is_directory = fs::metadata(&path).is_ok_and(|found| found.is_dir());
        if !is_directory && fs::remove_file(&path).is_ok() {
            tracing::warn!(path = %path.display(), "deleted a file where a directory belongs");
        }
    }
}

/// Returns whether the log is on a separate mount, so that files cannot be renamed into it.
fn is_log_apart(directory: &Path) -> io::Result<bool> {
    let (probe, moved) = (directory.join("probe"), directory.join("log").join("probe"));
    // This is the first new file of a start, so a read-only directory fails here.
    fs::File::create(&probe).map_err(|error| files::with_path(&probe, error))?;
    match fs::rename(&probe, &moved) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            fs::remove_file(probe)?;
            Ok(true)
        }
        renamed => renamed.and_then(|()| fs::remove_file(moved)).map(|()| false),
    }
}

/// Makes the next start discard the state store, which reflects entries that the group has lost.
/// The log is kept because peers may need it; Raft or a peer's snapshot truncates its divergent
/// suffix.
pub(super) fn start_over(directory: &Path) -> io::Result<()> {
    let marker = directory.join(START_OVER);
    fs::File::create(&marker).map_err(|error| files::with_path(&marker, error))?.sync_all()?;
    fs::File::open(directory)?.sync_all()
}

fn finish_start_over(directory: &Path, incoming: &Incoming) -> io::Result<()> {
    let marker = directory.join(START_OVER);
    // `start_over` creates a regular file. A directory with this name is not a marker.
    if !fs::metadata(&marker).is_ok_and(|found| found.is_file()) {
        return Ok(());
    }
    tracing::warn!("deleting the state store, which reflects entries that the group has lost");
    for name in DERIVED_DATA {
        files::remove_if_there(&directory.join(name))?;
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
    if let Some(arrived) = incoming.arrived()? {
        tracing::info!(last = ?arrived.files.last(), "installing a received snapshot");
        snapshots.store_as_current(&arrived.files)?;
        if let Some(last) = arrived.files.last().filter(|last| log.purged() < Some(*last)) {
            log.reset_after(last, arrived.keep_before).await?;
        }
        return incoming.remove();
    }
    incoming.reopen()
}

/// The search for a state store from which the log can be applied without skipping an entry.
struct Opening<'a> {
    config: &'a RaftConfig,
    log: &'a CommitLog,
    snapshots: &'a SnapshotDirectory,
    incoming: &'a Incoming,
    objects: Arc<ObjectStore>,
    tables: PathBuf,
}

impl Opening<'_> {
    /// Returns a usable state. If there is none locally, waits for a peer's snapshot and deletes
    /// nothing until it arrives.
    async fn state(&self) -> Result<(Arc<Shared>, Arc<Segments>), StartError> {
        let Self { config, log, objects, .. } = self;
        // A peer's recent snapshot is preferred to replaying a long log from the object store.
        let mut may_replay = !log.can_rejoin();
        loop {
            let mut needed = log.message_first().saturating_sub(1);
            if let Some(shared) = self.own_tables(may_replay).await?.map(Arc::new) {
                let segments = Segments::new(config, log, objects, Some(&shared));
                let applied_next = shared.applied().next_index();
                let early = EarlyEntries::new(config, &segments, applied_next);
                let checking = Box::pin(first_unobtainable(&segments, applied_next));
                match early.serve_during(checking).await {
                    None => return Ok((shared, segments)),
                    Some((index, why)) if !log.can_rejoin() => {
                        return Err(StartError::EntryLost { index, why });
                    }
                    Some((index, why)) => {
                        tracing::error!(
                            index,
                            why,
                            "cannot apply a log entry; a later snapshot is required"
                        );
                        needed = index;
                    }
                }
            } else if config.tier_to.is_some() {
                needed = self
                    .snapshots
                    .newest()?
                    .and_then(|own| own.last())
                    .map_or(0, |own| own.index + 1);
            }
            // The peer that has a state store may need this node's entries before it can start.
            let segments = Segments::new(&self.with_recorded_members(), log, objects, None);
            let early = EarlyEntries::new(config, &segments, log.raft_first());
            early.serve_during(Box::pin(self.copy_tables(&segments, needed))).await;
            may_replay = true;
        }
    }

    /// Returns the configuration extended by the last snapshot's members, which may be newer.
    fn with_recorded_members(&self) -> RaftConfig {
        let mut config = self.config.clone();
        if let Ok(Some(Ok(last))) = self.snapshots.newest().map(|last| last.map(|it| it.meta())) {
            let nodes = last.last_membership.membership().nodes();
            config.members.extend(nodes.map(|(id, node)| (*id, node.peer_address.clone())));
        }
        config
    }

    /// Requests a snapshot that covers `needed` from each peer in turn, and installs the first.
    async fn copy_tables(&self, segments: &Segments, needed: u64) {
        let Self { log, snapshots, incoming, .. } = *self;
        if log.identity().group_id == 0 {
            bootstrap::learn_group(&self.with_recorded_members(), log).await;
        }
        for (node_id, address) in segments.peers.all() {
            let copy = async {
                let (offer, _guard) =
                    rebuild::request_snapshot(&segments.peers, &address, needed).await?;
                install::fetch(segments, incoming, snapshots, &offer).await?;
                finish_install(log, incoming, snapshots).await
            };
            match copy.await {
                Ok(()) => return,
                Err(error) => {
                    tracing::error!(node_id, address, %error, "failed to copy a peer's state store")
                }
            }
        }
        tracing::error!("waiting for a peer with a usable state store; the log is left unchanged");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }

    /// Returns the newest state from which the log continues: the live store, the last snapshot or
    /// an empty store. Returns `None` if the state must come from a peer.
    async fn own_tables(&self, may_replay: bool) -> Result<Option<Shared>, StartError> {
        let Self { log, snapshots, tables, .. } = self;
        let check = |tables: &PathBuf| group_file::check(tables, log.identity().group_id);
        let checked = group_file::live_tables(tables).iter().try_for_each(check);
        let live = unless_full(checked.and_then(|()| Shared::open(tables)))?;
        let applied = live.as_ref().ok().and_then(|live| live.applied().position);
        let newest = snapshots.newest()?;
        let is_newest = applied.is_some() && applied >= newest.as_ref().and_then(|it| it.last());
        if is_newest && self.continue_after(applied, may_replay).await? {
            return Ok(Some(live?));
        }
        let mut why =
            live.as_ref().err().map_or_else(|| "none exists".to_owned(), io::Error::to_string);
        // The snapshot shares hard-linked files with the live store, so it may be corrupt too.
        let snapshot =
            match newest.map(|it| unless_full(snapshots.check(&it).map(|()| it))).transpose()? {
                Some(Err(error)) => {
                    tracing::warn!(%error, "failed to read the last snapshot");
                    why = error.to_string();
                    None
                }
                snapshot => snapshot.and_then(Result::ok),
            };
        let position = snapshot.as_ref().and_then(|it| it.last());
        let is_usable = position.is_some() && self.continue_after(position, may_replay).await?;
        if !is_usable
            && applied.is_some()
            && !is_newest
            && self.continue_after(applied, may_replay).await?
        {
            snapshots.remove_all()?;
            return Ok(Some(live?));
        } else if !is_usable && !self.continue_after(None, may_replay).await? {
            let lost = StartError::TablesLost { directory: tables.clone(), why };
            return if log.can_rejoin() { Ok(None) } else { Err(lost) };
        }
        let shared = match live {
            Ok(empty) if applied.is_none() => empty,
            unusable => {
                drop(unusable);
                tracing::warn!(?applied, snapshot = ?position, why, "rebuilding the state store");
                state::discard(tables)?;
                Shared::open(tables)?
            }
        };
        match snapshot.filter(|_| is_usable) {
            Some(snapshot) => shared.restore(snapshots, &snapshot)?,
            None => snapshots.remove_all()?,
        }
        Ok(Some(shared))
    }

    /// Makes Raft's log continue after a state at `position`. Returns `false` and changes nothing
    /// if there is a gap. With `may_replay`, entries in the object store count as present.
    async fn continue_after(
        &self,
        position: Option<LogPosition>,
        may_replay: bool,
    ) -> Result<bool, StartError> {
        let (log, next) = (self.log, position.map_or(0, |position| position.index + 1));
        if let Some(applied) = position.filter(|_| position > log.last()) {
            // Entries are applied only after the local flush, so the log has lost its tail.
            let end = log.next_index();
            if !log.can_rejoin() {
                // With `flush = async`, a power loss can drop the log tail but not the identity.
                let is_expected = self.config.flush == FlushMode::Async && log.identity().is_member;
                let behind = StartError::LogBehindTables { next: end, applied: applied.index };
                return if is_expected { Ok(false) } else { Err(behind) };
            }
            tracing::error!(
                end,
                applied = applied.index,
                "the log lacks applied entries: this node rejoins as a learner"
            );
            log.give_up_identity().await?;
            log.reset_after(applied, end).await?;
            return Ok(true);
        }
        // Raft's log starts too late if the vote file was lost or the state store is stale.
        let raft_first = log.raft_first().max(log.message_first().min(log.next_index()));
        if position >= log.purged() && next >= raft_first {
            return Ok(true);
        }
        if let Some(gap) = log.first_gap(next..raft_first) {
            let discovered = match may_replay {
                true => self.objects.discover(log.identity().group_id, gap).await.unwrap_or(gap),
                false => gap,
            };
            if log.first_gap(discovered..raft_first).is_some() {
                return Ok(false);
            }
        }
        log.begin_after(position).await?;
        Ok(true)
    }
}

/// Reads all entries from `next` on, which Raft is about to apply, waiting for peers if necessary.
/// Returns the index of the first permanently unavailable entry and the reason.
async fn first_unobtainable(segments: &Segments, mut next: u64) -> Option<(u64, String)> {
    while next < segments.log.next_index() {
        match segments.obtain(next..u64::MAX, CHUNK_BYTES, Sources::All).await {
            Ok(frames) => {
                for (frame, raw) in frames {
                    if frame.kind == format::FrameKind::Placeholder {
                        return Some((next, "its loss was accepted".to_owned()));
                    } else if format::is_origin(&raw) {
                        return Some((
                            next,
                            "it marks a recovery whose result is only in a snapshot".to_owned(),
                        ));
                    }
                    next += 1;
                }
            }
            Err(error @ Unavailable::Unreachable(_)) if segments.log.can_rejoin() => {
                tracing::error!(index = next, %error, "log entry unavailable; retrying");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            Err(error) => return Some((next, error.to_string())),
        }
    }
    None
}

/// Moves a disk-full error to the outer result, so that the caller does not mistake it for
/// corruption and delete the data.
fn unless_full<T>(result: io::Result<T>) -> io::Result<io::Result<T>> {
    match result {
        Err(error) if files::is_full(&error) => Err(error),
        result => Ok(result),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_log_on_a_disk_of_its_own_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        // `/dev/shm` is a separate file system, where it exists.
        let Ok(other) = tempfile::tempdir_in("/dev/shm") else { return };
        let log = directory.path().join("log");
        fs::create_dir_all(&log).unwrap();
        assert!(!is_log_apart(directory.path()).unwrap());
        fs::remove_dir_all(&log).unwrap();
        std::os::unix::fs::symlink(other.path(), log).unwrap();
        assert!(is_log_apart(directory.path()).unwrap());
    }

    #[test]
    fn a_directory_that_takes_no_files_is_named() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir_all(directory.path().join("probe")).unwrap();
        let refused = is_log_apart(directory.path()).unwrap_err().to_string();
        assert!(refused.contains(directory.path().to_str().unwrap()), "{refused}");
    }

    #[test]
    fn only_what_can_be_made_again_is_deleted_to_make_place() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::create_dir_all(directory.join("snapshots")).unwrap();
        for name in ["incoming", "log"] {
            fs::write(directory.join(name), "a file in the place of a directory").unwrap();
        }
        std::os::unix::fs::symlink("/nowhere/at/all", directory.join("repair")).unwrap();
        clear_places(directory);
        let left = fs::read_dir(directory).unwrap().map(|item| item.unwrap().file_name());
        let mut left = Vec::from_iter(left);
        left.sort();
        assert_eq!(left, ["log", "snapshots"]);

        fs::create_dir_all(directory.join("lock")).unwrap();
        let refused = lock(directory).err().unwrap().to_string();
        assert!(refused.contains(directory.join("lock").to_str().unwrap()), "{refused}");
    }

    #[test]
    fn a_node_that_has_what_its_group_lost_keeps_its_log() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        for name in ["log", "state", "snapshots", "incoming"] {
            fs::create_dir_all(directory.join(name)).unwrap();
        }
        fs::write(directory.join("repair"), "a file in the place of a directory").unwrap();
        start_over(directory).unwrap();
        finish_start_over(directory, &Incoming::new(directory.join("incoming"))).unwrap();
        let left = fs::read_dir(directory).unwrap().map(|item| item.unwrap().file_name());
        assert_eq!(left.collect::<Vec<_>>(), ["log"]);

        for name in ["state", START_OVER] {
            fs::create_dir_all(directory.join(name)).unwrap();
        }
        finish_start_over(directory, &Incoming::new(directory.join("incoming"))).unwrap();
        assert!(fs::metadata(directory.join("state")).is_ok(), "a directory is not a marker");
    }
}

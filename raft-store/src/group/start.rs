//! Opens the data of a node and makes its parts agree.
//!
//! Only the log is the truth. Tables are derived: when they are missing, damaged, at the wrong position or of another
//! group, they are made again from the last snapshot and the log.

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
use super::lost_tables;
use super::new_group;
use super::spare;
use crate::commit_log::CommitLog;
use crate::commit_log::FlushMode;
use crate::commit_log::LogConfig;
use crate::commit_log::LogPosition;
use crate::files;
use crate::group_file;
use crate::snapshot::Incoming;
use crate::snapshot::SnapshotDirectory;
use crate::state;
use crate::state_machine::Shared;
use crate::types;
use raftmq_env::fs;

/// Between two looks at a full disk.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Without this much, RocksDB cannot open its tables.
const FREE_BYTES_MIN: u64 = 1 << 20;
/// Only closed segments can be deleted, so a small disk needs small ones.
const SEGMENTS_PER_DISK: u64 = 64;

/// What a node makes from its log, or copies from another node.
const DERIVED_DATA: [&str; 3] = ["state", "snapshots", "repair"];
/// File that tells the next start to delete these.
pub(super) const START_OVER: &str = "start-over";

/// What lies in the data directory.
pub(super) struct Opened {
    pub(super) lock: fs::File,
    pub(super) log: CommitLog,
    pub(super) incoming: Incoming,
    pub(super) snapshots: SnapshotDirectory,
    pub(super) shared: Arc<Shared>,
    /// Directory of the tables.
    pub(super) tables: PathBuf,
}

/// Opens it as soon as the disk has room.
pub(super) async fn open(config: &RaftConfig) -> Result<Opened, StartError> {
    let mut is_told = false;
    loop {
        match Box::pin(open_now(config)).await {
            Err(error) if error.is_full_disk() => {
                if !std::mem::replace(&mut is_told, true) {
                    let directory = config.directory.display();
                    tracing::error!(%error, %directory, "the disk is full: the start waits for room");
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
    clear_places(&config.directory);
    let incoming = Incoming::new(config.directory.join("incoming"));
    // A new group has no other node from which this one could copy the tables.
    if !new_group::is_requested(&config.directory) {
        finish_start_over(&config.directory, &incoming)?;
    }
    spare::release(&config.directory, fs::space(&config.directory)?)?;
    let (free_bytes, disk_bytes) = fs::space(&config.directory)?;
    if free_bytes < FREE_BYTES_MIN {
        return Err(StartError::DiskFull(config.directory.clone()));
    }
    let log_config = LogConfig {
        directory: config.directory.join("log"),
        node_id: config.node_id,
        group_hash: group_hash(&config.cluster, &config.group),
        segment_bytes: config.segment_bytes.min(disk_bytes / SEGMENTS_PER_DISK),
        flush: config.flush,
        can_rejoin: config.members.len() > 1,
        on_fatal: config.on_fatal.clone(),
    };
    let new_group = new_group::begin(&config.directory, &log_config)?;
    let log = CommitLog::open(log_config)?;
    if is_log_apart(&config.directory)? {
        return Err(StartError::LogApart(config.directory.join("log")));
    }
    let snapshots = SnapshotDirectory::open(config.directory.join("snapshots"))?;
    finish_install(&log, &incoming, &snapshots).await?;
    let tables = config.directory.join("state");
    let all_tables = [group_file::live_tables(&tables), snapshots.tables()?].concat();
    if let Some(group_id) = new_group {
        all_tables.iter().try_for_each(|tables| group_file::claim(tables, group_id))?;
    } else if !log.can_rejoin() {
        // The log may be the foreign part, and nobody else has these tables.
        let check = |tables: &PathBuf| group_file::check(tables, log.identity().group_id);
        all_tables.iter().try_for_each(check).map_err(|why| StartError::Mixed(why.to_string()))?;
    } else if log.identity().group_id == 0
        && all_tables.iter().any(|tables| group_file::read(tables) != 0)
    {
        // The log is gone, so only another node can tell whether the tables are those of this group.
        Box::pin(bootstrap::learn_group(config, &log)).await;
    }
    snapshots.remove_foreign(log.identity().group_id)?;
    let shared = Arc::new(open_tables(config, &tables, &log, &snapshots, &incoming).await?);
    if let Some(group_id) = new_group {
        new_group::finish(config, &log, group_id).await?;
    }
    spare::keep(&config.directory);
    Ok(Opened { lock, log, incoming, snapshots, shared, tables })
}

/// Locks the data directory until the result is dropped. `None`: another process uses it.
pub(crate) fn lock(directory: &Path) -> io::Result<Option<fs::File>> {
    let path = directory.join("lock");
    let lock = fs::File::create(&path).map_err(|error| files::with_path(&path, error))?;
    Ok(lock.try_lock().is_ok().then_some(lock))
}

/// Deletes a file, or a link to nowhere, in the place of a directory of data that can be made again.
fn clear_places(directory: &Path) {
    for name in ["snapshots", "repair", "incoming"] {
        let path = directory.join(name);
        let is_directory = fs::metadata(&path).is_ok_and(|found| found.is_dir());
        if !is_directory && fs::remove_file(&path).is_ok() {
            tracing::warn!(path = %path.display(), "deleted what was in the place of a directory");
        }
    }
}

/// Whether the log in the data `directory` is a separate mount: files cannot be moved there.
fn is_log_apart(directory: &Path) -> io::Result<bool> {
    let (probe, moved) = (directory.join("probe"), directory.join("log").join("probe"));
    // The first file of a start that is new: the directory may be read-only.
    fs::File::create(&probe).map_err(|error| files::with_path(&probe, error))?;
    match fs::rename(&probe, &moved) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            fs::remove_file(probe)?;
            Ok(true)
        }
        renamed => renamed.and_then(|()| fs::remove_file(moved)).map(|()| false),
    }
}

/// Lets the next start begin without tables: these hold what the group has lost. The log stays, since other nodes may
/// need it. Raft, or [`lost_tables`], cuts off what the group has gone on without.
pub(super) fn start_over(directory: &Path) -> io::Result<()> {
    let marker = directory.join(START_OVER);
    fs::File::create(&marker).map_err(|error| files::with_path(&marker, error))?.sync_all()?;
    fs::File::open(directory)?.sync_all()
}

fn finish_start_over(directory: &Path, incoming: &Incoming) -> io::Result<()> {
    let marker = directory.join(START_OVER);
    // Only `start_over` makes the file. A directory with this name is somebody else's.
    if !fs::metadata(&marker).is_ok_and(|found| found.is_file()) {
        return Ok(());
    }
    tracing::warn!("deleting the tables of this node, which hold what its group has lost");
    for name in DERIVED_DATA {
        files::remove_if_there(&directory.join(name))?;
    }
    // Entries of one that is complete may be missing in the log, which had made room for them.
    if incoming.arrived()?.is_none() {
        incoming.remove()?;
    }
    fs::remove_file(&marker)?;
    // Otherwise it may be back after a power cut, when there are new tables.
    fs::File::open(directory)?.sync_all()
}

/// Resumes the installation of a snapshot that had arrived completely when the node went down.
async fn finish_install(
    log: &CommitLog,
    incoming: &Incoming,
    snapshots: &SnapshotDirectory,
) -> io::Result<()> {
    if let Some(arrived) = incoming.arrived()? {
        let last = arrived.files.meta()?.last_log_id.as_ref().map(types::position);
        if let Some(last) = last.filter(|last| log.purged() < Some(*last)) {
            tracing::info!(?last, "installing a snapshot that had arrived before the last stop");
            snapshots.store_as_current(&arrived.files)?;
            arrived.install_log(log, last).await?;
        }
        return incoming.remove();
    }
    incoming.reopen()
}

/// Opens the tables, or makes them again if they do not fit the log.
async fn open_tables(
    config: &RaftConfig,
    directory: &Path,
    log: &CommitLog,
    snapshots: &SnapshotDirectory,
    incoming: &Incoming,
) -> Result<Shared, StartError> {
    loop {
        if let Some(shared) = make_tables(config, directory, log, snapshots).await? {
            // Raft ends if its snapshot is older than its log. Without one, it builds another.
            snapshots.remove_before(log.purged())?;
            return Ok(shared);
        }
        // The node that has tables may need entries of this one before it can start.
        let copying = Box::pin(lost_tables::copy(config, log, snapshots, incoming));
        EarlyEntries::new(config, log, snapshots, log.purged()).serve_during(copying).await;
    }
}

/// The tables, as they are or made again. `None`: they have to come from another node.
async fn make_tables(
    config: &RaftConfig,
    directory: &Path,
    log: &CommitLog,
    snapshots: &SnapshotDirectory,
) -> Result<Option<Shared>, StartError> {
    let check = |tables: &PathBuf| group_file::check(tables, log.identity().group_id);
    let checked = group_file::live_tables(directory).iter().try_for_each(check);
    let opened = unless_full(checked.and_then(|()| Shared::open(directory)))?;
    let applied = match &opened {
        Ok(shared) => shared.applied().position,
        Err(error) => {
            tracing::warn!(%error, "the tables cannot be opened");
            None
        }
    };
    // What Raft needs is there, and the tables stand at one of these entries.
    let fits = |position: Option<LogPosition>| {
        position >= log.purged()
            && position <= log.last()
            && log.message_first() <= log.raft_first()
    };
    if opened.is_ok() && fits(applied) {
        return Ok(Some(opened?));
    }
    let readable = unless_full(snapshots.readable())?;
    if let Err(error) = &readable {
        tracing::warn!(%error, "the last snapshot cannot be read");
    }
    let snapshot = readable.as_ref().ok().copied().flatten();
    let is_new_group = new_group::is_requested(&config.directory);
    let has_others = log.can_rejoin() && !is_new_group;
    let known = applied.max(snapshot);
    let (next, last) = (log.next_index(), log.last());
    tracing::warn!(?applied, ?snapshot, ?last, "the tables do not fit the log");
    match known {
        // An operator has given up what is lost.
        Some(known) if Some(known) > last && is_new_group => log.fill_up_to(known).await?,
        Some(known) if Some(known) > last && has_others => {
            // Entries are applied when they are on this disk, so some have been lost, unless the tables are those of
            // another node.
            if !log.expects(known) {
                let what = match last {
                    Some(_) => "the log lacks entries that were applied",
                    None => "the log is gone",
                };
                tracing::error!(
                    next,
                    applied = known.index,
                    "{what}: this node joins its group again as a learner"
                );
                metrics::counter!("raftmq_log_lost_total").increment(1);
                log.give_up_identity().await?;
                log.expect(known).await?;
            }
            log.go_on_after(known).await?;
        }
        // With `flush = async`, a power cut takes the end of a log, but not the file that says who this node is.
        Some(known)
            if Some(known) > last
                && (config.flush == FlushMode::Sync || !log.identity().is_member) =>
        {
            return Err(StartError::LogBehindTables { next, applied: known.index });
        }
        // The file that told where Raft begins is gone, or somebody has put an older snapshot there.
        _ if known <= last
            && known.map_or(0, |known| known.index + 1) >= log.complete_from()
            && !fits(known) =>
        {
            log.begin_after(known).await?;
        }
        _ => (),
    }
    let is_usable = opened.is_ok() && fits(applied);
    if !is_usable && !fits(snapshot) && !fits(None) {
        if has_others {
            return Ok(None);
        }
        let why = opened.err().or(readable.err());
        let why = why.map_or_else(|| "there are none".to_owned(), |error| error.to_string());
        return Err(StartError::TablesLost { directory: directory.to_owned(), why });
    }
    if readable.is_err() {
        snapshots.remove_all()?;
    }
    if is_usable {
        return Ok(Some(opened?));
    }
    drop(opened);
    tracing::warn!("rebuilding the tables");
    state::discard(directory)?;
    Ok(Some(Shared::open(directory)?))
}

/// Returns the error of a full disk at once: it does not mean that the data is damaged, which would be deleted.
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
        // Files in memory, where the system has them.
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
        assert!(fs::metadata(directory.join("state")).is_ok(), "only a file requests it");
    }
}

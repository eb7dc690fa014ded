//! Raft snapshots: RocksDB checkpoints of the state store (Raft thesis, section 5.2).
//!
//! A snapshot is a directory with `tables/` and `MANIFEST`, the snapshot manifest, which lists the
//! files and is written last. `tables/` holds hard links to the immutable SST files of the live
//! store, or copies if the Raft group has no other node. Messages stay in the commit log, so a
//! follower that installs a snapshot fetches them separately.
//!
//! Each reader (a follower or backup that fetches a snapshot) holds a guard that pins (prevents the
//! deletion of) the snapshot and the log after it. Raft purges only entries that a snapshot covers.

mod incoming;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use openraft::RaftSnapshotBuilder;
use openraft::alias::{SnapshotMetaOf, SnapshotOf};
use prost::Message;
use raftmq_env::sync::Mutex;
use raftmq_proto::checksum::Checksummed as _;
use raftmq_proto::raftmq as wire;

pub use self::incoming::Incoming;
use self::incoming::safe_name;
use crate::commit_log::{CommitLog, LogPosition};
use crate::files::{
    create_directory, is_disk_full, list_directory, remove_file_if_exists, remove_if_exists,
    write_durably,
};
use crate::state::{StateStore, group_file};
use crate::types::{self, TypeConfig};
use raftmq_env::fs::File;
use raftmq_env::time::Instant;
use raftmq_env::{KvStore, fs, task};

/// When disk space is low, only readers that were active within this time pin the log.
const READER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The backoff after a snapshot build fails on a full disk.
const DISK_FULL_BACKOFF: Duration = Duration::from_secs(1);
/// The pause after a build, as a multiple of its duration, which leaves disk and CPU for sends.
const PAUSE_FACTOR: u32 = 19;
/// The maximum pause after a build, because freeing log space may need a new snapshot.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The free space that copying SST files must leave, capped at a quarter of the disk.
const MIN_FREE_BYTES: u64 = 4 << 30;
const REBUILD_DIRECTORY: &str = "building-again";
const MANIFEST: &str = "MANIFEST";
const STATE_DIRECTORY: &str = "tables";
/// The suffix of SST files, which RocksDB creates and deletes but never modifies.
const SST_SUFFIX: &str = ".sst";

/// A complete snapshot on disk.
#[derive(Clone, Debug)]
pub struct SnapshotFiles {
    pub(crate) directory: PathBuf,
    pub(crate) manifest: wire::SnapshotManifest,
    /// The guard, if this value belongs to a reader.
    guard: Option<Arc<Guard>>,
}

/// Pins a snapshot for a reader until the last reference is dropped.
#[derive(Debug)]
struct Guard {
    snapshot: SnapshotFiles,
    last_read: Mutex<Instant>,
}

impl SnapshotFiles {
    fn new(directory: PathBuf, manifest: wire::SnapshotManifest) -> Self {
        Self { directory, manifest, guard: None }
    }

    /// Returns the position of the last entry that the snapshot includes.
    pub(crate) fn last(&self) -> Option<LogPosition> {
        self.manifest.last_log_id
    }

    pub(crate) fn has_file(&self, name: &str) -> bool {
        name == MANIFEST || self.manifest.files.iter().any(|file| file.name == name)
    }

    /// Records that the reader that holds the guard is active.
    pub(crate) fn record_read(&self) {
        if let Some(guard) = &self.guard {
            *guard.last_read.lock() = Instant::now();
        }
    }

    /// Returns the directory of the RocksDB files.
    pub(crate) fn state_directory(&self) -> PathBuf {
        self.directory.join(STATE_DIRECTORY)
    }

    /// Returns the snapshot id, which is unique on this node.
    pub(crate) fn id(&self) -> String {
        snapshot_name(&self.manifest)
    }

    /// Returns the path of a RocksDB file or of the snapshot manifest.
    pub(crate) fn path_of(&self, name: &str) -> PathBuf {
        path_in(&self.directory, name)
    }

    /// Lists all files of the snapshot, with the manifest last.
    pub(crate) fn list_files(&self) -> io::Result<Vec<wire::SnapshotFile>> {
        let size_bytes = fs::metadata(self.path_of(MANIFEST))?.len();
        let manifest = wire::SnapshotFile { name: MANIFEST.to_owned(), size_bytes };
        Ok(self.manifest.files.iter().cloned().chain([manifest]).collect())
    }

    /// Iterates over the names of the SST files, each with its mtime as Unix time in nanoseconds.
    pub(crate) fn modification_times(&self) -> impl Iterator<Item = (String, u64)> {
        let names = self.manifest.files.iter().map(|file| &file.name);
        names.filter(|name| name.ends_with(SST_SUFFIX)).filter_map(|name| {
            let modified = fs::metadata(self.path_of(name)).ok()?.modified().ok()?;
            let since_epoch = modified.duration_since(std::time::UNIX_EPOCH).ok()?;
            Some((name.clone(), since_epoch.as_nanos() as u64))
        })
    }

    /// Returns the offer with which a peer can fetch this snapshot from `source_address`.
    pub(crate) fn offer(&self, source_address: String) -> wire::SnapshotOffer {
        let snapshot_id = self.id();
        let manifest = Some(self.manifest.clone());
        wire::SnapshotOffer { snapshot_id, manifest, source_address, ..Default::default() }
    }

    pub(crate) fn meta(&self) -> io::Result<SnapshotMetaOf<TypeConfig>> {
        let membership = self.manifest.membership.clone().unwrap_or_default();
        Ok(SnapshotMetaOf::<TypeConfig> {
            last_log_id: self.manifest.last_log_id.map(types::from_position),
            last_membership: types::stored_membership_from_wire(membership)?,
        })
    }

    pub(crate) fn into_snapshot(self) -> io::Result<SnapshotOf<TypeConfig, Self>> {
        Ok(SnapshotOf::<TypeConfig, _> { meta: self.meta()?, snapshot: self })
    }

    /// Loads the snapshot in `directory`. Returns `None` if it is incomplete or unreadable, because
    /// a new one can be built.
    pub(crate) fn load(directory: &Path) -> Option<Self> {
        let read = || {
            let bytes = fs::read(directory.join(MANIFEST))?;
            let manifest = wire::SnapshotManifest::decode(&bytes[..]).map_err(io::Error::other)?;
            manifest.verified().map_err(io::Error::other)
        };
        match read() {
            Ok(manifest) => Some(Self::new(directory.to_owned(), manifest)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(%error, directory = %directory.display(), "snapshot is corrupt");
                None
            }
        }
    }

    /// Returns whether all files exist and have the expected size.
    pub(crate) fn has_all_files(&self) -> bool {
        let is_present = |file: &wire::SnapshotFile| {
            fs::metadata(self.path_of(&file.name))
                .is_ok_and(|metadata| metadata.len() == file.size_bytes)
        };
        self.manifest.files.iter().all(is_present)
    }

    /// Reads all RocksDB files without copying them. Fails if one is corrupt or missing.
    pub(crate) fn check(&self) -> io::Result<()> {
        KvStore::check(&self.state_directory())
    }
}

/// Returns the complete snapshots in `directory`, oldest first, without modifying it.
pub(crate) fn list_snapshots(directory: &Path) -> Vec<SnapshotFiles> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|item| item.path());
    let published = paths.filter(|path| !is_building(path));
    let mut all: Vec<_> = published.filter_map(|path| SnapshotFiles::load(&path)).collect();
    all.sort_by_key(SnapshotFiles::last);
    all
}

/// Returns the RocksDB directories of the snapshots in `directory` that have all their files.
pub(crate) fn state_directories(directory: &Path) -> Vec<PathBuf> {
    let complete = list_snapshots(directory).into_iter().filter(SnapshotFiles::has_all_files);
    complete.map(|snapshot| snapshot.state_directory()).collect()
}

/// Clones the RocksDB directory `from` into a writable copy at `to`. Immutable SST files are
/// hard-linked where possible; other files are copied, because RocksDB appends to them.
pub(crate) fn clone_state_files(from: &Path, to: &Path) -> io::Result<()> {
    remove_if_exists(to)?;
    fs::create_dir_all(to)?;
    for item in fs::read_dir(from)? {
        let name = item?.file_name();
        let from = from.join(&name);
        let to = to.join(&name);
        if !name.to_string_lossy().ends_with(SST_SUFFIX) || fs::hard_link(&from, &to).is_err() {
            fs::copy(from, &to)?;
            File::open(to)?.sync_all()?;
        }
    }
    File::open(to)?.sync_all()
}

/// The directory of complete snapshots, which retains the newest one and all pinned ones.
#[derive(Clone, Debug)]
pub struct SnapshotDirectory {
    directory: PathBuf,
    guards: Arc<Mutex<Vec<Weak<Guard>>>>,
    /// Serializes publishing, because one snapshot can be built while another is installed.
    publishing: Arc<Mutex<()>>,
    /// The earliest start time of the next build.
    pause_until: Arc<Mutex<Option<Instant>>>,
}

impl SnapshotDirectory {
    /// Opens `directory`, creating it if missing, and deletes unfinished builds.
    pub fn open(directory: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&directory)?;
        for path in list_directory(&directory)?.iter().filter(|path| is_building(path)) {
            // Left by a killed process. Its hard links keep obsolete SST files on disk.
            remove_if_exists(path)?;
        }
        Ok(Self {
            directory,
            guards: Default::default(),
            publishing: Default::default(),
            pause_until: Default::default(),
        })
    }

    /// Returns the time until the next build may start.
    pub(crate) fn pause(&self) -> Duration {
        let until = *self.pause_until.lock();
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// Starts the pause after a build that lasted `elapsed`.
    fn record_build(&self, elapsed: Duration) {
        *self.pause_until.lock() = Some(Instant::now() + (elapsed * PAUSE_FACTOR).min(PAUSE_MAX));
    }

    /// Returns the guards that readers still hold.
    fn guards(&self) -> Vec<Arc<Guard>> {
        let mut guards = self.guards.lock();
        guards.retain(|guard| guard.strong_count() > 0);
        guards.iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the newest snapshot with a new guard.
    pub(crate) fn pin_newest(&self) -> Option<SnapshotFiles> {
        // Without the lock, a newer snapshot could replace the newest before it is pinned.
        let _lock = self.publishing.lock();
        let snapshot = self.newest()?;
        let last_read = Mutex::new(Instant::now());
        let guard = Arc::new(Guard { snapshot: snapshot.clone(), last_read });
        self.guards.lock().push(Arc::downgrade(&guard));
        Some(SnapshotFiles { guard: Some(guard), ..snapshot })
    }

    /// Returns the pinned snapshot with this id, sharing its newest guard.
    pub(crate) fn find_pinned(&self, id: &str) -> Option<SnapshotFiles> {
        let guard = self.guards().into_iter().rfind(|guard| guard.snapshot.id() == id)?;
        Some(SnapshotFiles { guard: Some(guard.clone()), ..guard.snapshot.clone() })
    }

    /// Returns the first log index after the oldest pinned snapshot, or `u64::MAX` if none is
    /// pinned. With `only_active`, readers idle for `READER_IDLE_TIMEOUT` are ignored.
    pub(crate) fn min_pinned_index(&self, only_active: bool) -> u64 {
        let counts = |guard: &Arc<Guard>| {
            !only_active || guard.last_read.lock().elapsed() < READER_IDLE_TIMEOUT
        };
        let needed = |guard: Arc<Guard>| guard.snapshot.last().map_or(0, |last| last.index + 1);
        self.guards().into_iter().filter(counts).map(needed).min().unwrap_or(u64::MAX)
    }

    /// Deletes older snapshots that are no longer pinned.
    pub(crate) fn remove_unused(&self) -> io::Result<()> {
        let _lock = self.publishing.lock();
        if self.list_complete()?.len() < 2 {
            return Ok(());
        }
        self.newest().map_or(Ok(()), |newest| self.remove_all_but(&newest.directory))
    }

    /// Writes the file `name` of snapshot `id`. The caller must write the manifest last.
    pub(crate) fn put_file(&self, id: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        let directory = self.directory.join(safe_name(id)?);
        create_directory(&directory.join(STATE_DIRECTORY))?;
        write_durably(&path_in(&directory, safe_name(name)?), bytes)
    }

    /// Returns the RocksDB directories of the complete snapshots.
    pub(crate) fn state_directories(&self) -> Vec<PathBuf> {
        state_directories(&self.directory)
    }

    /// Returns the newest complete snapshot, without a guard.
    pub(crate) fn newest(&self) -> Option<SnapshotFiles> {
        list_snapshots(&self.directory).pop()
    }

    /// Returns a builder for a snapshot of `store`, whose entries are in `log`.
    pub(crate) fn builder(
        &self,
        log: Option<&CommitLog>,
        store: &Arc<StateStore>,
    ) -> SnapshotBuilder {
        let building = self.directory.join("building");
        let snapshots = self.clone();
        let log = log.cloned();
        let store = store.clone();
        SnapshotBuilder { snapshots, building, log, store }
    }

    /// Replaces a lost or corrupt snapshot. This can run concurrently with a regular build.
    pub(crate) async fn rebuild(
        &self,
        log: &CommitLog,
        store: &Arc<StateStore>,
    ) -> io::Result<SnapshotOf<TypeConfig, SnapshotFiles>> {
        let building = self.directory.join(REBUILD_DIRECTORY);
        let mut builder = SnapshotBuilder { building, ..self.builder(Some(log), store) };
        builder.build_snapshot().await
    }

    /// Deletes the snapshots whose recorded Raft group id differs from `group_id`. `is_expected`
    /// is true at the first start after a restore, which leaves the backup's snapshot behind.
    pub(crate) fn remove_foreign(&self, group_id: u64, is_expected: bool) -> io::Result<()> {
        for path in self.list_complete()? {
            if let Err(error) = group_file::check(&path.join(STATE_DIRECTORY), group_id) {
                if !is_expected {
                    tracing::error!(%error, "deleting a snapshot that failed the broker group id \
                        check");
                }
                // Delete the manifest first: if a crash removed only the id, the check would pass.
                remove_file_if_exists(&path.join(MANIFEST))?;
                File::open(&path)?.sync_all()?;
                fs::remove_dir_all(path)?;
            }
        }
        Ok(())
    }

    pub(crate) fn remove_all(&self) -> io::Result<()> {
        self.list_complete()?.into_iter().try_for_each(fs::remove_dir_all)
    }

    /// Reads a temporary clone of the snapshot's RocksDB files. Fails if one is corrupt or missing.
    pub(crate) fn check(&self, files: &SnapshotFiles) -> io::Result<()> {
        let state_directory = self.prepare_state_files(files)?;
        let checked = KvStore::check(&state_directory);
        fs::remove_dir_all(state_directory)?;
        checked
    }

    /// Publishes `files` as the current snapshot, hard-linking them from another directory if
    /// needed.
    pub(crate) fn store_as_current(&self, files: &SnapshotFiles) -> io::Result<SnapshotFiles> {
        let _lock = self.publishing.lock();
        let target = self.directory.join(snapshot_name(&files.manifest));
        if files.directory != target {
            let building = self.directory.join("building-kept");
            remove_if_exists(&building)?;
            fs::create_dir_all(building.join(STATE_DIRECTORY))?;
            for file in &files.manifest.files {
                let to = building.join(STATE_DIRECTORY).join(&file.name);
                fs::hard_link(files.path_of(&file.name), to)?;
            }
            self.publish(&building, &files.manifest)?;
        }
        self.remove_all_but(&target)?;
        Ok(SnapshotFiles::new(target, files.manifest.clone()))
    }

    /// Clones the snapshot's RocksDB files into a directory that can be opened as a state store.
    pub(crate) fn prepare_state_files(&self, files: &SnapshotFiles) -> io::Result<PathBuf> {
        let state_directory = self.directory.join("building-tables");
        if !files.has_all_files() {
            return Err(io::Error::other(format!("files of snapshot {} are missing", files.id())));
        }
        clone_state_files(&files.state_directory(), &state_directory)?;
        Ok(state_directory)
    }

    /// Writes `manifest`, durably renames `building` to the snapshot's id and returns the new path.
    fn publish(&self, building: &Path, manifest: &wire::SnapshotManifest) -> io::Result<PathBuf> {
        write_manifest(building, manifest)?;
        let target = self.directory.join(snapshot_name(manifest));
        // Readers of a replaced snapshot must fail instead of mixing the files of both.
        let is_kept = |guard: Arc<Guard>| guard.snapshot.directory != target;
        self.guards.lock().retain(|guard| guard.upgrade().is_some_and(is_kept));
        remove_if_exists(&target)?;
        fs::rename(building, &target)?;
        File::open(&self.directory)?.sync_all()?;
        Ok(target)
    }

    fn remove_all_but(&self, kept: &Path) -> io::Result<()> {
        let guards = self.guards();
        for path in self.list_complete()? {
            if path != kept && guards.iter().all(|guard| guard.snapshot.directory != path) {
                fs::remove_dir_all(path)?;
            }
        }
        Ok(())
    }

    /// Lists the snapshot directories, excluding builds in progress.
    fn list_complete(&self) -> io::Result<Vec<PathBuf>> {
        let mut paths = list_directory(&self.directory)?;
        // An old snapshot may be deleted concurrently.
        paths.retain(|path| {
            !is_building(path) && fs::metadata(path).is_ok_and(|item| item.is_dir())
        });
        Ok(paths)
    }

    /// Replaces the hard links in `state_directory` with copies, so that a single bad sector cannot
    /// corrupt both the live store and the snapshot of a node without peers. Earlier copies are
    /// reused.
    fn replace_links_with_copies(&self, state_directory: &Path) -> io::Result<()> {
        let last = self.newest();
        let part = state_directory.join("part");
        let items = fs::read_dir(state_directory)?.collect::<io::Result<Vec<_>>>()?;
        for item in items {
            let name = item.file_name().to_string_lossy().into_owned();
            let link = item.path();
            if !name.ends_with(SST_SUFFIX) {
                continue;
            }
            let copied = last.as_ref().map(|last| last.path_of(&name));
            if let Some(copied) = copied.filter(|copied| is_copy(copied, &link).unwrap_or(false)) {
                fs::hard_link(copied, &part)?;
            } else {
                let (free_bytes, disk_bytes) = fs::space(state_directory)?;
                if free_bytes < fs::metadata(&link)?.len() + MIN_FREE_BYTES.min(disk_bytes / 4) {
                    tracing::warn!("disk nearly full; keeping hard links in the snapshot");
                    return Ok(());
                }
                copy_bytes(&link, &part)?;
            }
            fs::rename(&part, link)?;
        }
        File::open(state_directory)?.sync_all()
    }

    /// Writes the manifest and publishes the snapshot in `building`. File contents are not
    /// verified, which would take time proportional to their size; RocksDB and transfers check what
    /// they read. A pinned snapshot with the same id is kept, unless this is a rebuild.
    fn finish(
        &self,
        building: &Path,
        manifest: wire::SnapshotManifest,
    ) -> io::Result<SnapshotFiles> {
        let _lock = self.publishing.lock();
        let is_rebuild = building.ends_with(REBUILD_DIRECTORY);
        let is_pinned = !is_rebuild && self.find_pinned(&snapshot_name(&manifest)).is_some();
        // A newer snapshot may have been installed during the build.
        if let Some(kept) = self.newest()
            && (kept.last() > manifest.last_log_id || is_pinned && kept.has_all_files())
        {
            remove_if_exists(building)?;
            return Ok(kept);
        }
        let snapshot = self.seal(building, manifest)?;
        self.remove_all_but(&snapshot.directory)?;
        Ok(snapshot)
    }

    /// Adds the first snapshot of `group_id`, a new Raft group created by offline recovery. A
    /// restored backup's snapshot is kept, for nodes of the old group that lost their state store.
    pub(crate) fn add_recovered(&self, store: &StateStore, group_id: u64) -> io::Result<()> {
        let building = self.directory.join("building");
        let manifest = create_checkpoint(store, &building)?;
        group_file::write(&building.join(STATE_DIRECTORY), group_id)?;
        self.replace_links_with_copies(&building.join(STATE_DIRECTORY))?;
        self.seal(&building, manifest).map(drop)
    }

    /// Lists the files of `building` in `manifest` and publishes the snapshot.
    fn seal(
        &self,
        building: &Path,
        mut manifest: wire::SnapshotManifest,
    ) -> io::Result<SnapshotFiles> {
        for item in fs::read_dir(building.join(STATE_DIRECTORY))? {
            let item = item?;
            let name = item.file_name().to_string_lossy().into_owned();
            let size_bytes = fs::metadata(item.path())?.len();
            manifest.files.push(wire::SnapshotFile { name, size_bytes });
        }
        manifest.files.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(SnapshotFiles::new(self.publish(building, &manifest)?, manifest))
    }
}

/// Builds a snapshot while entries continue to be applied. Its log position is only known once the
/// checkpoint exists, and it is published only when fully durable.
pub struct SnapshotBuilder {
    snapshots: SnapshotDirectory,
    building: PathBuf,
    log: Option<CommitLog>,
    store: Arc<StateStore>,
}

impl SnapshotBuilder {
    pub(crate) async fn build(&self) -> io::Result<SnapshotFiles> {
        let started = Instant::now();
        // Flush the log before and after the checkpoint: neither the live state store, which the
        // checkpoint flushes, nor the snapshot may refer to entries that a power failure can lose.
        self.flush_log().await?;
        let store = self.store.clone();
        let building = self.building.clone();
        let manifest = task::spawn_blocking(move || create_checkpoint(&store, &building)).await??;
        self.flush_log().await?;
        let snapshots = self.snapshots.clone();
        let building = self.building.clone();
        let has_peers = self.log.as_ref().is_none_or(CommitLog::can_rejoin);
        let group_id = self.log.as_ref().map_or(0, |log| log.identity().group_id);
        let finish = move || {
            group_file::write(&building.join(STATE_DIRECTORY), group_id)?;
            if !has_peers {
                snapshots.replace_links_with_copies(&building.join(STATE_DIRECTORY))?;
            }
            snapshots.finish(&building, manifest)
        };
        let finished = task::spawn_blocking(finish).await?;
        self.snapshots.record_build(started.elapsed());
        finished
    }

    async fn flush_log(&self) -> io::Result<()> {
        match &self.log {
            Some(log) => log.flush().await,
            None => Ok(()),
        }
    }
}

/// Creates a checkpoint of `store` in `building` and returns its manifest, without the file list.
fn create_checkpoint(store: &StateStore, building: &Path) -> io::Result<wire::SnapshotManifest> {
    remove_if_exists(building)?;
    fs::create_dir_all(building)?;
    let (applied, membership) = store.copy_to(&building.join(STATE_DIRECTORY))?;
    Ok(wire::SnapshotManifest {
        last_log_id: applied.position,
        membership: Some(types::stored_membership_to_wire(&membership)),
        ..Default::default()
    })
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFiles;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotFiles>> {
        let files = loop {
            match self.build().await {
                // An error would stop Raft, so use the previous snapshot until space is available.
                Err(error) if is_disk_full(&error) => {
                    tracing::warn!("disk full; failed to build a snapshot");
                    remove_if_exists(&self.building)?;
                    tokio::time::sleep(DISK_FULL_BACKOFF).await;
                    if let Some(last) = self.snapshots.newest() {
                        return last.into_snapshot();
                    }
                }
                built => break built?,
            }
        };
        metrics::counter!("raftmq_snapshots_built_total").increment(1);
        files.into_snapshot()
    }
}

/// Returns whether [`copy_bytes`] created `copy` from `file`, judging by size and mtime.
fn is_copy(copy: &Path, file: &Path) -> io::Result<bool> {
    let copy_metadata = fs::metadata(copy)?;
    let file_metadata = fs::metadata(file)?;
    let is_equal = copy_metadata.len() == file_metadata.len()
        && copy_metadata.modified()? == file_metadata.modified()?;
    Ok(is_equal && !fs::is_same_file(copy, file)?)
}

/// Copies a file and its mtime. Unlike `fs::copy`, this never shares blocks with the source.
fn copy_bytes(from: &Path, to: &Path) -> io::Result<()> {
    let mut from = File::open(from)?;
    let mut to = File::create(to)?;
    let mut buffer = vec![0; 1 << 20];
    loop {
        let count = from.read(&mut buffer)?;
        if count == 0 {
            to.set_modified(from.metadata()?.modified()?)?;
            return to.sync_all();
        }
        to.write_all(&buffer[..count])?;
    }
}

/// Writes the manifest, which marks `directory` as a complete snapshot.
fn write_manifest(directory: &Path, manifest: &wire::SnapshotManifest) -> io::Result<()> {
    write_durably(&directory.join(MANIFEST), &manifest.clone().with_checksum().encode_to_vec())
}

fn path_in(directory: &Path, name: &str) -> PathBuf {
    match name {
        MANIFEST => directory.join(MANIFEST),
        table => directory.join(STATE_DIRECTORY).join(table),
    }
}

fn snapshot_name(manifest: &wire::SnapshotManifest) -> String {
    match manifest.last_log_id {
        Some(id) => format!("{:010}-{:020}", id.term, id.index),
        None => "empty".to_owned(),
    }
}

fn is_building(path: &Path) -> bool {
    path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("building"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_builds_are_limited_to_a_fraction_of_the_time() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDirectory::open(directory.path().to_owned()).unwrap();
        assert_eq!(snapshots.pause(), Duration::ZERO);
        let built = Instant::now();
        snapshots.record_build(Duration::from_millis(50));
        let pause = snapshots.pause();
        assert!(pause + built.elapsed() > Duration::from_millis(500), "{pause:?}");
        assert!(pause < Duration::from_secs(1), "{pause:?}");
        snapshots.record_build(Duration::from_secs(60));
        assert!(snapshots.pause() <= PAUSE_MAX, "the pause must be capped");
    }

    #[test]
    fn open_deletes_unfinished_builds() {
        let directory = tempfile::tempdir().unwrap();
        let open = || SnapshotDirectory::open(directory.path().to_owned()).unwrap();
        let files = SnapshotFiles {
            directory: directory.path().into(),
            manifest: Default::default(),
            guard: None,
        };
        fs::create_dir_all(files.state_directory()).unwrap();
        let state_directory = open().prepare_state_files(&files).unwrap();
        assert!(fs::exists(&state_directory).unwrap());
        open();
        assert!(!fs::exists(&state_directory).unwrap());
    }

    #[tokio::test]
    async fn reader_never_gets_the_files_of_another_build_with_the_same_id() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDirectory::open(directory.path().join("snapshots")).unwrap();
        let store = Arc::new(StateStore::open(&directory.path().join("state")).unwrap());
        store.write(store.batch(0), LogPosition { term: 1, index: 10 }).unwrap();
        let builder = snapshots.builder(None, &store);
        builder.build().await.unwrap();
        let reader = snapshots.pin_newest().unwrap();
        let marker = reader.directory.join("first-build");
        fs::write(&marker, "").unwrap();
        builder.build().await.unwrap();
        assert!(fs::exists(&marker).unwrap() && snapshots.find_pinned(&reader.id()).is_some());

        let building = snapshots.directory.join(REBUILD_DIRECTORY);
        SnapshotBuilder { building, ..builder }.build().await.unwrap();
        assert!(!fs::exists(&marker).unwrap() && snapshots.find_pinned(&reader.id()).is_none());
    }

    #[tokio::test]
    async fn snapshot_stays_pinned_until_its_guard_is_dropped() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDirectory::open(directory.path().join("snapshots")).unwrap();
        let store = Arc::new(StateStore::open(&directory.path().join("state")).unwrap());
        let mut readers = Vec::new();
        for index in [10, 20, 30] {
            store.write(store.batch(0), LogPosition { term: 1, index }).unwrap();
            snapshots.builder(None, &store).build().await.unwrap();
            readers.push(snapshots.pin_newest().unwrap());
        }
        assert!(readers.iter().all(SnapshotFiles::has_all_files));
        assert_eq!(snapshots.min_pinned_index(false), 11);
        let first = readers.remove(0).id();
        assert_eq!(snapshots.min_pinned_index(false), 21);
        assert!(snapshots.find_pinned(&first).is_none());
        drop(readers);
        assert_eq!(snapshots.min_pinned_index(false), u64::MAX);
        snapshots.remove_unused().unwrap();
        assert_eq!(snapshots.list_complete().unwrap().len(), 1);
    }
}

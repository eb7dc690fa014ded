//! Snapshots: a checkpoint of the tables and the position it stands at.
//!
//! A snapshot directory holds `tables/` (hard links into the live tables, which RocksDB never changes; copies where no
//! other node has the same) and, written last, `MANIFEST`. Messages do not belong to it: they stay in the commit log,
//! and a follower that has installed a snapshot fetches the segments that its manifest names (`segments`).
//!
//! Each reader of a snapshot holds a guard. The node keeps a guarded snapshot, and the log after it.
//!
//! Not here: when to build one (retention asks before Raft forgets entries).

mod incoming;

use std::io;
use std::io::Read;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::Weak;
use std::time::Duration;

use openraft::RaftSnapshotBuilder;
use openraft::alias::SnapshotMetaOf;
use openraft::alias::SnapshotOf;
use prost::Message;
use raftmq_env::sync::Mutex;
use raftmq_proto::checksum::Checksummed as _;
use raftmq_proto::raftmq as wire;

pub use self::incoming::Incoming;
use self::incoming::safe_name;
use crate::commit_log::CommitLog;
use crate::commit_log::LogPosition;
use crate::files::create_directory;
use crate::files::is_full;
use crate::files::remove_file_if_there;
use crate::files::remove_if_there;
use crate::files::write_durably;
use crate::group_file;
use crate::state::StateStore;
use crate::types;
use crate::types::TypeConfig;
use raftmq_env::Tables;
use raftmq_env::fs;
use raftmq_env::fs::File;
use raftmq_env::time::Instant;

/// A node that is short of room keeps the log only for readers that were active within this time.
const ACTIVE_WITHIN: Duration = Duration::from_secs(5);
/// Pause after the disk had no room for a snapshot, until Raft may ask for the next one.
const FULL_PAUSE: Duration = Duration::from_secs(1);
/// After a snapshot, none is begun for this many times as long as it took: sends need the same disk and processors.
const PAUSE_FACTOR: u32 = 19;
/// The pause is not longer than this: the log may have to make room.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Second copies of tables leave this much of a disk free, or a quarter of a small one.
const FREE_BYTES: u64 = 4 << 30;
const MANIFEST: &str = "MANIFEST";
const TABLES: &str = "tables";
/// Ending of the table files, which RocksDB only adds and removes.
const IMMUTABLE: &str = ".sst";

/// A complete snapshot on disk.
#[derive(Clone, Debug)]
pub struct SnapshotFiles {
    pub(crate) directory: PathBuf,
    pub(crate) manifest: wire::SnapshotManifest,
    /// Set if this value belongs to a reader.
    guard: Option<Arc<Guard>>,
}

/// A reader's claim on a snapshot. It ends when the last clone is dropped.
#[derive(Debug)]
struct Guard {
    snapshot: SnapshotFiles,
    last_read: Mutex<Instant>,
}

impl SnapshotFiles {
    fn new(directory: PathBuf, manifest: wire::SnapshotManifest) -> Self {
        Self { directory, manifest, guard: None }
    }

    /// Returns the position of its last entry.
    pub(crate) fn last(&self) -> Option<LogPosition> {
        self.manifest.last_log_id.map(LogPosition::from)
    }

    /// Returns whether `name` is one of its files.
    pub(crate) fn has_file(&self, name: &str) -> bool {
        name == MANIFEST || self.manifest.files.iter().any(|file| file.name == name)
    }

    /// Records that the reader that holds the guard is active.
    pub(crate) fn note_read(&self) {
        if let Some(guard) = &self.guard {
            *guard.last_read.lock() = Instant::now();
        }
    }

    /// Returns the directory of its RocksDB files.
    pub(crate) fn tables(&self) -> PathBuf {
        self.directory.join(TABLES)
    }

    /// Names this snapshot on this node.
    pub(crate) fn id(&self) -> String {
        name_of(&self.manifest)
    }

    /// Where the file `name` lies: one of the checkpoint, or the manifest.
    pub(crate) fn path_of(&self, name: &str) -> PathBuf {
        path_in(&self.directory, name)
    }

    /// Every file of the directory, the manifest last.
    pub(crate) fn all(&self) -> io::Result<Vec<wire::SnapshotFile>> {
        let size_bytes = fs::metadata(self.path_of(MANIFEST))?.len();
        let manifest = wire::SnapshotFile { name: MANIFEST.to_owned(), size_bytes };
        Ok(self.manifest.files.iter().cloned().chain([manifest]).collect())
    }

    /// What a node that fetches this snapshot from `source_address` has to know.
    pub(crate) fn offer(&self, source_address: String) -> wire::SnapshotOffer {
        let snapshot_id = self.id();
        let wire::SnapshotManifest { last_log_id, membership, files, .. } = self.manifest.clone();
        let membership = membership.unwrap_or_default();
        wire::SnapshotOffer {
            snapshot_id,
            last_log_id,
            membership: membership.membership.unwrap_or_default().encode_to_vec().into(),
            membership_log_id: membership.log_id,
            files,
            source_address,
            ..Default::default()
        }
    }

    pub(crate) fn meta(&self) -> io::Result<SnapshotMetaOf<TypeConfig>> {
        let membership = self.manifest.membership.clone().unwrap_or_default();
        Ok(SnapshotMetaOf::<TypeConfig> {
            last_log_id: self.manifest.last_log_id.map(types::log_id_from_wire),
            last_membership: types::stored_membership_from_wire(membership)?,
        })
    }

    /// In the form that Raft expects.
    pub(crate) fn into_snapshot(self) -> io::Result<SnapshotOf<TypeConfig, Self>> {
        Ok(SnapshotOf::<TypeConfig, _> { meta: self.meta()?, snapshot: self })
    }

    /// The snapshot in `directory`, or `None` when it is not complete or cannot be read: there will be another.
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
                tracing::warn!(%error, directory = %directory.display(), "a snapshot is damaged");
                None
            }
        }
    }

    /// Whether all files are there, in their full length.
    pub(crate) fn is_whole(&self) -> bool {
        let is_there = |file: &wire::SnapshotFile| {
            fs::metadata(self.path_of(&file.name)).is_ok_and(|it| it.len() == file.size_bytes)
        };
        self.manifest.files.iter().all(is_there)
    }

    /// Reads all tables where they are.
    ///
    /// # Errors
    /// A file is damaged or missing.
    pub(crate) fn check(&self) -> io::Result<()> {
        Tables::check(&self.directory.join(TABLES))
    }
}

/// Returns the complete snapshots in `directory`, oldest first, and changes nothing there.
pub(crate) fn all_in(directory: &Path) -> Vec<SnapshotFiles> {
    let paths = fs::read_dir(directory).into_iter().flatten().flatten().map(|item| item.path());
    let mut all = Vec::from_iter(
        paths.filter(|it| !is_building(it)).filter_map(|it| SnapshotFiles::load(&it)),
    );
    all.sort_by_key(|files| last_index(&files.manifest));
    all
}

/// Returns the directories with the RocksDB files of the whole snapshots in `directory`.
pub(crate) fn tables_in(directory: &Path) -> Vec<PathBuf> {
    all_in(directory).iter().filter(|it| it.is_whole()).map(SnapshotFiles::tables).collect()
}

/// Makes a second copy of the RocksDB files in `from`, which may be opened and changed, in the new directory `to`.
///
/// Table files are linked where possible, since RocksDB only adds and removes them. The others are copied, since it
/// appends to them.
pub(crate) fn clone_tables(from: &Path, to: &Path) -> io::Result<()> {
    remove_if_there(to)?;
    fs::create_dir_all(to)?;
    for item in fs::read_dir(from)? {
        let name = item?.file_name();
        let (from, to) = (from.join(&name), to.join(&name));
        if !name.to_string_lossy().ends_with(IMMUTABLE) || fs::hard_link(&from, &to).is_err() {
            fs::copy(from, &to)?;
            File::open(to)?.sync_all()?;
        }
    }
    File::open(to)?.sync_all()
}

/// The directory of complete snapshots: the newest, and those that are guarded.
#[derive(Clone, Debug)]
pub struct SnapshotDirectory {
    directory: PathBuf,
    guards: Arc<Mutex<Vec<Weak<Guard>>>>,
    /// Locked while a snapshot becomes the newest: one is built while another may be installed.
    publishing: Arc<Mutex<()>>,
    /// No other snapshot is begun before this time.
    pause_until: Arc<Mutex<Option<Instant>>>,
}

impl SnapshotDirectory {
    /// Uses `directory`, made if missing.
    ///
    /// # Errors
    /// The disk's.
    pub fn open(directory: PathBuf) -> io::Result<Self> {
        fs::create_dir_all(&directory)?;
        for item in fs::read_dir(&directory)? {
            let path = item?.path();
            // Of a process that was killed. Its links keep tables on the disk that are long replaced.
            if is_building(&path) {
                remove_if_there(&path)?;
            }
        }
        let (guards, publishing, pause_until) = Default::default();
        Ok(Self { directory, guards, publishing, pause_until })
    }

    /// How long to wait before the next one is begun.
    pub(crate) fn pause(&self) -> Duration {
        let until = *self.pause_until.lock();
        until.map_or(Duration::ZERO, |until| until.saturating_duration_since(Instant::now()))
    }

    /// Notes how long it took to build a snapshot.
    fn note_built(&self, took: Duration) {
        *self.pause_until.lock() = Some(Instant::now() + (took * PAUSE_FACTOR).min(PAUSE_MAX));
    }

    /// Returns the guards that readers still hold.
    fn guards(&self) -> Vec<Arc<Guard>> {
        let mut guards = self.guards.lock();
        guards.retain(|guard| guard.strong_count() > 0);
        guards.iter().filter_map(Weak::upgrade).collect()
    }

    /// Returns the newest snapshot with a new guard.
    pub(crate) fn guard_newest(&self) -> io::Result<Option<SnapshotFiles>> {
        // Without the lock, a newer snapshot could replace this one before it is guarded.
        let _one_at_a_time = self.publishing.lock();
        Ok(self.newest()?.map(|snapshot| {
            let guard = Arc::new(Guard {
                snapshot: snapshot.clone(),
                last_read: Mutex::new(Instant::now()),
            });
            self.guards.lock().push(Arc::downgrade(&guard));
            SnapshotFiles { guard: Some(guard), ..snapshot }
        }))
    }

    /// Returns the guarded snapshot with this id, sharing its newest guard.
    pub(crate) fn guarded(&self, id: &str) -> Option<SnapshotFiles> {
        let guard = self.guards().into_iter().rfind(|guard| guard.snapshot.id() == id)?;
        Some(SnapshotFiles { guard: Some(guard.clone()), ..guard.snapshot.clone() })
    }

    /// Returns the first entry that a reader of a snapshot needs next, or `u64::MAX`. With `only_active`,
    /// it ignores readers that have stalled.
    pub(crate) fn guarded_from(&self, only_active: bool) -> u64 {
        let counts =
            |guard: &Arc<Guard>| !only_active || guard.last_read.lock().elapsed() < ACTIVE_WITHIN;
        let needed = |guard: Arc<Guard>| guard.snapshot.last().map_or(0, |last| last.index + 1);
        self.guards().into_iter().filter(counts).map(needed).min().unwrap_or(u64::MAX)
    }

    /// Deletes the older snapshots whose guards have ended.
    pub(crate) fn remove_unused(&self) -> io::Result<()> {
        let _one_at_a_time = self.publishing.lock();
        if self.complete()?.len() < 2 {
            return Ok(());
        }
        self.newest()?.map_or(Ok(()), |newest| self.remove_all_but(&newest.directory))
    }

    /// Puts the file `name` of the snapshot `id` where it was on the node that built it. The manifest comes last.
    pub(crate) fn put_file(&self, id: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        let directory = self.directory.join(safe_name(id)?);
        create_directory(&directory.join(TABLES))?;
        write_durably(&path_in(&directory, safe_name(name)?), bytes)
    }

    /// Returns the newest complete snapshot, without a guard.
    pub(crate) fn newest(&self) -> io::Result<Option<SnapshotFiles>> {
        Ok(all_in(&self.directory).pop())
    }

    /// Builds a snapshot of `store`, whose entries are in `log`.
    pub(crate) fn builder(
        &self,
        log: Option<&CommitLog>,
        store: &Arc<StateStore>,
    ) -> SnapshotBuilder {
        let building = self.directory.join("building");
        let (snapshots, log, store) = (self.clone(), log.cloned(), store.clone());
        SnapshotBuilder { snapshots, building, log, store }
    }

    /// Builds a snapshot in place of one that is lost or damaged, also while another one is being built.
    pub(crate) async fn build_again(
        &self,
        log: &CommitLog,
        store: &Arc<StateStore>,
    ) -> io::Result<SnapshotOf<TypeConfig, SnapshotFiles>> {
        let building = self.directory.join("building-again");
        let mut builder = SnapshotBuilder { building, ..self.builder(Some(log), store) };
        builder.build_snapshot().await
    }

    /// Deletes all snapshots that end before `position`. There are two if a follower was fetching the older one.
    pub(crate) fn remove_before(&self, position: Option<LogPosition>) -> io::Result<()> {
        for files in all_in(&self.directory) {
            if files.manifest.last_log_id.map(LogPosition::from) < position {
                fs::remove_dir_all(&files.directory)?;
            }
        }
        Ok(())
    }

    /// Deletes the snapshots of other groups.
    pub(crate) fn remove_foreign(&self, group_id: u64) -> io::Result<()> {
        for path in self.complete()? {
            if let Err(error) = group_file::check(&path.join(TABLES), group_id) {
                tracing::error!(%error, "deleting a snapshot");
                // First: after a crash, what is left must not count as a snapshot without an id.
                remove_file_if_there(&path.join(MANIFEST))?;
                File::open(&path)?.sync_all()?;
                fs::remove_dir_all(path)?;
            }
        }
        Ok(())
    }

    /// Deletes all snapshots.
    pub(crate) fn remove_all(&self) -> io::Result<()> {
        self.complete()?.into_iter().try_for_each(fs::remove_dir_all)
    }

    /// Reads all tables of `files`.
    ///
    /// # Errors
    /// A file is damaged or missing.
    pub(crate) fn check(&self, files: &SnapshotFiles) -> io::Result<()> {
        let tables = self.prepare_tables(files)?;
        let checked = Tables::check(&tables);
        fs::remove_dir_all(tables)?;
        checked
    }

    /// Stores `files` as the current snapshot, linking what lies elsewhere.
    pub(crate) fn store_as_current(&self, files: &SnapshotFiles) -> io::Result<SnapshotFiles> {
        let _one_at_a_time = self.publishing.lock();
        let target = self.directory.join(name_of(&files.manifest));
        if files.directory != target {
            let building = self.directory.join("building-kept");
            remove_if_there(&building)?;
            fs::create_dir_all(building.join(TABLES))?;
            for file in &files.manifest.files {
                let to = building.join(TABLES).join(&file.name);
                fs::hard_link(files.path_of(&file.name), to)?;
            }
            write_manifest(&building, &files.manifest)?;
            self.publish(&building, &target)?;
        }
        self.remove_all_but(&target)?;
        Ok(SnapshotFiles::new(target, files.manifest.clone()))
    }

    /// Makes the tables of `files` ready to be opened, beside the live ones.
    pub(crate) fn prepare_tables(&self, files: &SnapshotFiles) -> io::Result<PathBuf> {
        let tables = self.directory.join("building-tables");
        if !files.is_whole() {
            return Err(io::Error::other(format!(
                "files of the snapshot {} are missing",
                files.id()
            )));
        }
        clone_tables(&files.tables(), &tables)?;
        Ok(tables)
    }

    fn publish(&self, building: &Path, target: &Path) -> io::Result<()> {
        remove_if_there(target)?;
        fs::rename(building, target)?;
        File::open(&self.directory)?.sync_all()
    }

    fn remove_all_but(&self, kept: &Path) -> io::Result<()> {
        let guards = self.guards();
        for path in self.complete()? {
            if path != kept && guards.iter().all(|guard| guard.snapshot.directory != path) {
                fs::remove_dir_all(path)?;
            }
        }
        Ok(())
    }

    /// Directories that are no longer being built.
    fn complete(&self) -> io::Result<Vec<PathBuf>> {
        let mut directories = Vec::new();
        for item in fs::read_dir(&self.directory)? {
            let path = item?.path();
            // An old one may be deleted meanwhile.
            if !is_building(&path) && fs::metadata(&path).is_ok_and(|it| it.is_dir()) {
                directories.push(path);
            }
        }
        Ok(directories)
    }
}

/// Builds a snapshot while entries are applied: it stands where its tables do, and that is only known when they are there.
/// It counts when all of it is on disk.
pub struct SnapshotBuilder {
    snapshots: SnapshotDirectory,
    building: PathBuf,
    log: Option<CommitLog>,
    store: Arc<StateStore>,
}

impl SnapshotBuilder {
    pub(crate) async fn build(&self) -> io::Result<SnapshotFiles> {
        let started = Instant::now();
        // Tables on disk must not point to entries that a power cut can take: neither the live ones, which are flushed
        // now, nor those of the snapshot.
        self.flush_log().await?;
        let (store, building) = (self.store.clone(), self.building.clone());
        let freeze = move || freeze(&store, &building);
        let frozen = raftmq_env::task::spawn_blocking(freeze).await;
        let manifest = frozen.map_err(io::Error::other)??;
        self.flush_log().await?;
        let (snapshots, building) = (self.snapshots.clone(), self.building.clone());
        let has_others = self.log.as_ref().is_none_or(CommitLog::can_rejoin);
        let group_id = self.log.as_ref().map_or(0, |log| log.identity().group_id);
        let finish = move || {
            group_file::write(&building.join(TABLES), group_id)?;
            if !has_others {
                snapshots.copy_tables(&building.join(TABLES))?;
            }
            snapshots.finish(&building, manifest)
        };
        let finished = raftmq_env::task::spawn_blocking(finish).await.map_err(io::Error::other)?;
        self.snapshots.note_built(started.elapsed());
        finished
    }

    async fn flush_log(&self) -> io::Result<()> {
        match &self.log {
            Some(log) => log.flush().await,
            None => Ok(()),
        }
    }
}

/// Puts a checkpoint of `store` into the directory `building`, and describes it.
fn freeze(store: &StateStore, building: &Path) -> io::Result<wire::SnapshotManifest> {
    remove_if_there(building)?;
    fs::create_dir_all(building)?;
    let (applied, membership) = store.checkpoint(&building.join(TABLES))?;
    Ok(wire::SnapshotManifest {
        last_log_id: applied.position.map(wire::LogId::from),
        membership: Some(types::stored_membership_to_wire(&membership)),
        files: Vec::new(),
        crc32c: 0,
    })
}

impl RaftSnapshotBuilder<TypeConfig> for SnapshotBuilder {
    type SnapshotData = SnapshotFiles;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<TypeConfig, SnapshotFiles>> {
        let files = loop {
            match self.build().await {
                // Raft ends with an error. The last snapshot is as good until there is room again.
                Err(error) if is_full(&error) => {
                    tracing::warn!("the disk has no room for a new snapshot");
                    remove_if_there(&self.building)?;
                    tokio::time::sleep(FULL_PAUSE).await;
                    if let Some(last) = self.snapshots.newest()? {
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

impl SnapshotDirectory {
    /// Puts copies in place of the links in `tables`, for a node that could not get its tables from another one: a bad
    /// sector then damages the live tables or the snapshot. What the last snapshot has copied is not copied again.
    fn copy_tables(&self, tables: &Path) -> io::Result<()> {
        let last = self.newest()?;
        let part = tables.join("part");
        let items = fs::read_dir(tables)?.collect::<io::Result<Vec<_>>>()?;
        for item in items {
            let (name, link) = (item.file_name().to_string_lossy().into_owned(), item.path());
            if !name.ends_with(IMMUTABLE) {
                continue;
            }
            let copied = last.as_ref().map(|last| last.path_of(&name));
            if let Some(copied) = copied.filter(|copied| is_copy(copied, &link).unwrap_or(false)) {
                fs::hard_link(copied, &part)?;
            } else {
                let (free_bytes, disk_bytes) = fs::space(tables)?;
                if free_bytes < fs::metadata(&link)?.len() + FREE_BYTES.min(disk_bytes / 4) {
                    tracing::warn!("the disk has no room for a second copy of the tables");
                    return Ok(());
                }
                copy_bytes(&link, &part)?;
            }
            fs::rename(&part, link)?;
        }
        File::open(tables)?.sync_all()
    }

    /// Lists the files in `building`, writes that down, and gives it its name. Reads no table: that would take
    /// longer with more data. RocksDB checks what it reads, and a transfer what it carries.
    fn finish(
        &self,
        building: &Path,
        manifest: wire::SnapshotManifest,
    ) -> io::Result<SnapshotFiles> {
        let _one_at_a_time = self.publishing.lock();
        // One that was installed meanwhile.
        let is_newer = |it: &SnapshotFiles| last_index(&it.manifest) > last_index(&manifest);
        if let Some(installed) = self.newest()?.filter(is_newer) {
            remove_if_there(building)?;
            return Ok(installed);
        }
        let snapshot = self.seal(building, manifest)?;
        self.remove_all_but(&snapshot.directory)?;
        Ok(snapshot)
    }

    /// Adds the snapshot with which the recovered group `group_id` begins. The snapshot of a backup stays beside it until
    /// the first start, because nodes of the old group that have lost their state can use it.
    pub(crate) fn add_recovered(&self, store: &StateStore, group_id: u64) -> io::Result<()> {
        let building = self.directory.join("building");
        let manifest = freeze(store, &building)?;
        group_file::write(&building.join(TABLES), group_id)?;
        self.copy_tables(&building.join(TABLES))?;
        self.seal(&building, manifest).map(drop)
    }

    fn seal(
        &self,
        building: &Path,
        mut manifest: wire::SnapshotManifest,
    ) -> io::Result<SnapshotFiles> {
        for item in fs::read_dir(building.join(TABLES))? {
            let item = item?;
            let name = item.file_name().to_string_lossy().into_owned();
            let size_bytes = fs::metadata(item.path())?.len();
            manifest.files.push(wire::SnapshotFile { name, size_bytes });
        }
        manifest.files.sort_by(|one, other| one.name.cmp(&other.name));
        write_manifest(building, &manifest)?;
        let target = self.directory.join(name_of(&manifest));
        self.publish(building, &target)?;
        Ok(SnapshotFiles::new(target, manifest))
    }
}

/// Whether `copy` was made of `file` by [`copy_bytes`].
fn is_copy(copy: &Path, file: &Path) -> io::Result<bool> {
    let (made, of) = (fs::metadata(copy)?, fs::metadata(file)?);
    let is_equal = made.len() == of.len() && made.modified()? == of.modified()?;
    Ok(is_equal && !fs::is_same_file(copy, file)?)
}

/// Unlike `fs::copy`, shares no blocks on any file system.
fn copy_bytes(from: &Path, to: &Path) -> io::Result<()> {
    let (mut from, mut to) = (File::open(from)?, File::create(to)?);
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

/// Marks what lies in `directory` as a complete snapshot.
fn write_manifest(directory: &Path, manifest: &wire::SnapshotManifest) -> io::Result<()> {
    write_durably(&directory.join(MANIFEST), &manifest.clone().sealed().encode_to_vec())
}

fn path_in(directory: &Path, name: &str) -> PathBuf {
    match name {
        MANIFEST => directory.join(MANIFEST),
        table => directory.join(TABLES).join(table),
    }
}

fn last_index(manifest: &wire::SnapshotManifest) -> Option<u64> {
    manifest.last_log_id.map(|id| id.index)
}

fn name_of(manifest: &wire::SnapshotManifest) -> String {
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
    fn building_snapshots_takes_a_small_part_of_the_time() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDirectory::open(directory.path().to_owned()).unwrap();
        assert_eq!(snapshots.pause(), Duration::ZERO);
        let built = Instant::now();
        snapshots.note_built(Duration::from_millis(50));
        let pause = snapshots.pause();
        assert!(pause + built.elapsed() > Duration::from_millis(500), "{pause:?}");
        assert!(pause < Duration::from_secs(1), "{pause:?}");
        snapshots.note_built(Duration::from_secs(60));
        assert!(snapshots.pause() <= PAUSE_MAX, "the log has to make room");
    }

    #[test]
    fn what_a_killed_process_was_building_is_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let open = || SnapshotDirectory::open(directory.path().to_owned()).unwrap();
        let files = SnapshotFiles {
            directory: directory.path().into(),
            manifest: Default::default(),
            guard: None,
        };
        fs::create_dir_all(files.tables()).unwrap();
        let tables = open().prepare_tables(&files).unwrap();
        assert!(fs::exists(&tables).unwrap());
        open();
        assert!(!fs::exists(&tables).unwrap());
    }

    #[tokio::test]
    async fn each_reader_keeps_its_own_snapshot_until_its_guard_ends() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDirectory::open(directory.path().join("snapshots")).unwrap();
        let store = Arc::new(StateStore::open(&directory.path().join("state")).unwrap());
        let mut readers = Vec::new();
        for index in [10, 20, 30] {
            store.write(store.batch(0), LogPosition { term: 1, index }).unwrap();
            snapshots.builder(None, &store).build().await.unwrap();
            readers.push(snapshots.guard_newest().unwrap().unwrap());
        }
        assert!(readers.iter().all(SnapshotFiles::is_whole));
        assert_eq!(snapshots.guarded_from(false), 11);
        let first = readers.remove(0).id();
        assert_eq!(snapshots.guarded_from(false), 21);
        assert!(snapshots.guarded(&first).is_none());
        drop(readers);
        assert_eq!(snapshots.guarded_from(false), u64::MAX);
        snapshots.remove_unused().unwrap();
        assert_eq!(snapshots.complete().unwrap().len(), 1);
    }
}

//! Snapshots: a checkpoint of the tables and the position it stands at.
//!
//! A snapshot directory holds `tables/` (hard links into the live tables, which RocksDB never changes; copies where no
//! other node has the same) and, written last, `MANIFEST`. Messages do not belong to it: they stay in the commit log,
//! and a follower that installs a snapshot fetches the entries it lacks from there (`group::install`).
//!
//! Not here: when to build one (retention asks before Raft forgets entries).

mod incoming;

use std::io;
use std::io::Read;
use std::io::Write;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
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

/// How long a snapshot, and the log after it, stays for a follower that has begun to fetch it and does not ask
/// for more. Long enough to fetch the first entries after it.
const HELD_AFTER_READ: Duration = Duration::from_secs(60);
/// The same while the follower says that it is still installing what it has fetched. A follower whose disk hangs
/// must not keep the log from being trimmed.
const HELD_WHILE_INSTALLING: Duration = Duration::from_secs(3600);
/// The same before the first piece is fetched. Short: offers continue for as long as a follower is down.
const HELD_AFTER_OFFER: Duration = Duration::from_secs(5);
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
}

impl SnapshotFiles {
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
    pub(crate) fn offer(self, source_address: String) -> wire::SnapshotOffer {
        let snapshot_id = self.id();
        let wire::SnapshotManifest { last_log_id, membership, files, .. } = self.manifest;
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
            Ok(manifest) => Some(Self { directory: directory.to_owned(), manifest }),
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

    /// A second copy of the tables that may be opened and changed, in the new directory `to`.
    ///
    /// Table files are linked, since RocksDB only adds and removes them; the others are copied, since
    /// it appends to them.
    fn clone_tables(&self, to: &Path) -> io::Result<()> {
        remove_if_there(to)?;
        fs::create_dir_all(to)?;
        for file in &self.manifest.files {
            let from = self.path_of(&file.name);
            let to = to.join(&file.name);
            if file.name.ends_with(IMMUTABLE) {
                fs::hard_link(from, to)?;
            } else {
                fs::copy(from, &to)?;
                File::open(to)?.sync_all()?;
            }
        }
        File::open(to)?.sync_all()
    }
}

/// The directory of complete snapshots: the newest, and one that followers are fetching.
#[derive(Clone, Debug)]
pub struct SnapshotDirectory {
    directory: PathBuf,
    held: Arc<Mutex<Option<Held>>>,
    /// Locked while a snapshot becomes the newest: one is built while another may be installed.
    publishing: Arc<Mutex<()>>,
    /// No other snapshot is begun before this time.
    pause_until: Arc<Mutex<Option<Instant>>>,
}

/// A snapshot that a follower is fetching. Retention deletes neither it nor what follows it in the log:
/// otherwise a follower would never get in while there is traffic.
#[derive(Debug)]
struct Held {
    files: SnapshotFiles,
    until: Instant,
    last_read: Option<Instant>,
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
        let (held, publishing, pause_until) = Default::default();
        Ok(Self { directory, held, publishing, pause_until })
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

    /// Keeps `files` for a follower that may be about to fetch them.
    pub(crate) fn hold(&self, files: &SnapshotFiles) {
        if self.held().is_none() {
            let until = Instant::now() + HELD_AFTER_OFFER;
            *self.held.lock() = Some(Held { files: files.clone(), until, last_read: None });
        }
    }

    /// No follower fetches the held snapshot any more.
    pub(crate) fn release(&self) {
        *self.held.lock() = None;
    }

    /// For a node that is short of room: releases a snapshot that a follower has begun to fetch but no longer reads. The
    /// follower's disk may hang. It gets another snapshot if the log is trimmed meanwhile.
    pub(crate) fn release_unread(&self) {
        let is_unread =
            |held: &mut Held| held.last_read.is_some_and(|read| read.elapsed() >= HELD_AFTER_OFFER);
        self.held.lock().take_if(is_unread);
    }

    /// The snapshot that followers are fetching.
    fn held(&self) -> Option<SnapshotFiles> {
        let held = self.held.lock();
        let in_use = held.as_ref().filter(|held| Instant::now() < held.until);
        in_use.map(|held| held.files.clone())
    }

    /// Index of the last entry of the snapshot that followers are fetching: the log after it stays.
    pub(crate) fn held_index(&self) -> Option<u64> {
        self.held().and_then(|files| files.manifest.last_log_id).map(|id| id.index)
    }

    /// Notes that a follower still fetches the held snapshot, or the entries that go with it.
    pub(crate) fn note_read(&self) {
        self.renew(|held| held.last_read = Some(Instant::now()));
    }

    /// Notes that a follower still installs the held snapshot. It checks and opens all tables, and reads nothing here.
    pub(crate) fn note_installing(&self) {
        self.renew(|_| ());
    }

    fn renew(&self, note: impl FnOnce(&mut Held)) {
        let (mut held, now) = (self.held.lock(), Instant::now());
        // The files of an expired one may have been deleted.
        let Some(held) = held.as_mut().filter(|held| now < held.until) else { return };
        note(held);
        if held.last_read.is_some_and(|read| read.elapsed() < HELD_WHILE_INSTALLING) {
            held.until = now + HELD_AFTER_READ;
        }
    }

    /// Keeps the snapshot that followers are fetching, or else the newest, for somebody who begins to fetch it within a
    /// minute.
    pub(crate) async fn hold_current(&self) -> io::Result<Option<SnapshotFiles>> {
        let snapshots = self.clone();
        let hold = move || -> io::Result<_> {
            // Otherwise another one may take its place before it is held, and it is deleted.
            let _one_at_a_time = snapshots.publishing.lock();
            if let Some(newest) = snapshots.current()? {
                snapshots.hold(&newest.snapshot);
            }
            // It may have been held before, and for not much longer.
            snapshots.note_read();
            Ok(snapshots.held())
        };
        raftmq_env::task::spawn_blocking(hold).await.map_err(io::Error::other)?
    }

    /// A file of the held snapshot, if that has this id.
    pub(crate) fn held_file(&self, snapshot_id: &str, name: &str) -> Option<PathBuf> {
        self.note_read();
        let files = self.held().filter(|files| files.id() == snapshot_id)?;
        let is_part = |file: &wire::SnapshotFile| file.name == name;
        let exists = name == MANIFEST || files.manifest.files.iter().any(is_part);
        exists.then(|| files.path_of(name))
    }

    /// Opens a file of the held snapshot. If that was deleted just before it was held, it is released: it would be offered
    /// again and again, and held for longer each time.
    pub(crate) fn open_held(&self, path: &Path) -> io::Result<File> {
        File::open(path).inspect_err(|_| self.release())
    }

    /// Puts the file `name` of the snapshot `id` where it was on the node that built it. The manifest comes last.
    pub(crate) fn put_file(&self, id: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        let directory = self.directory.join(safe_name(id)?);
        create_directory(&directory.join(TABLES))?;
        write_durably(&path_in(&directory, safe_name(name)?), bytes)
    }

    /// The snapshot that followers are fetching, or the newest complete one.
    pub(crate) fn current(&self) -> io::Result<Option<SnapshotOf<TypeConfig, SnapshotFiles>>> {
        let files = self.held().map_or_else(|| self.newest(), |held| Ok(Some(held)))?;
        files.map(SnapshotFiles::into_snapshot).transpose()
    }

    fn newest(&self) -> io::Result<Option<SnapshotFiles>> {
        let complete = self.complete()?;
        let readable = complete.iter().filter_map(|path| SnapshotFiles::load(path));
        Ok(readable.max_by_key(|files| last_index(&files.manifest)))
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
        self.release();
        let building = self.directory.join("building-again");
        let mut builder = SnapshotBuilder { building, ..self.builder(Some(log), store) };
        builder.build_snapshot().await
    }

    /// Deletes all snapshots that end before `position`. There are two if a follower was fetching the older one.
    pub(crate) fn remove_before(&self, position: Option<LogPosition>) -> io::Result<()> {
        for files in self.complete()?.iter().filter_map(|path| SnapshotFiles::load(path)) {
            if files.manifest.last_log_id.map(LogPosition::from) < position {
                fs::remove_dir_all(&files.directory)?;
            }
        }
        Ok(())
    }

    /// Where the tables of all snapshots lie.
    pub(crate) fn tables(&self) -> io::Result<Vec<PathBuf>> {
        Ok(self.complete()?.iter().map(|path| path.join(TABLES)).collect())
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

    /// Where the newest snapshot stands, after reading all of it: its files share their bytes with the live tables,
    /// and with these what goes wrong on a disk.
    ///
    /// # Errors
    /// A file is damaged or missing.
    pub(crate) fn readable(&self) -> io::Result<Option<LogPosition>> {
        let Some(current) = self.current()? else { return Ok(None) };
        self.check(&current.snapshot)?;
        Ok(current.meta.last_log_id.as_ref().map(types::position))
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
        Ok(SnapshotFiles { directory: target, manifest: files.manifest.clone() })
    }

    /// Makes the tables of `files` ready to be opened, beside the live ones.
    pub(crate) fn prepare_tables(&self, files: &SnapshotFiles) -> io::Result<PathBuf> {
        let tables = self.directory.join("building-tables");
        files.clone_tables(&tables)?;
        Ok(tables)
    }

    fn publish(&self, building: &Path, target: &Path) -> io::Result<()> {
        remove_if_there(target)?;
        fs::rename(building, target)?;
        File::open(&self.directory)?.sync_all()
    }

    fn remove_all_but(&self, kept: &Path) -> io::Result<()> {
        let held = self.held().map(|files| files.directory);
        for path in self.complete()? {
            if path != kept && Some(&path) != held.as_ref() {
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
    async fn build(&self) -> io::Result<SnapshotFiles> {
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
                    if let Some(last) = self.snapshots.current()? {
                        return Ok(last);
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
        let last = self.current()?.map(|last| last.snapshot);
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
        mut manifest: wire::SnapshotManifest,
    ) -> io::Result<SnapshotFiles> {
        let _one_at_a_time = self.publishing.lock();
        // One that was installed meanwhile.
        let is_newer = |it: &SnapshotFiles| last_index(&it.manifest) > last_index(&manifest);
        if let Some(installed) = self.newest()?.filter(is_newer) {
            remove_if_there(building)?;
            return Ok(installed);
        }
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
        self.remove_all_but(&target)?;
        Ok(SnapshotFiles { directory: target, manifest })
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
        let files =
            SnapshotFiles { directory: directory.path().into(), manifest: Default::default() };
        let tables = open().prepare_tables(&files).unwrap();
        assert!(fs::exists(&tables).unwrap());
        open();
        assert!(!fs::exists(&tables).unwrap());
    }

    /// A newer one was built between the moment when Raft took it and the offer.
    #[test]
    fn a_snapshot_that_is_gone_is_not_offered_again() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDirectory::open(directory.path().to_owned()).unwrap();
        let last_log_id = Some(wire::LogId { term: 1, index: 7 });
        let manifest = wire::SnapshotManifest { last_log_id, ..Default::default() };
        let files = SnapshotFiles { directory: directory.path().join("gone"), manifest };
        snapshots.hold(&files);
        assert!(snapshots.current().unwrap().is_some());
        assert!(snapshots.open_held(&files.path_of("1.sst")).is_err());
        assert!(snapshots.current().unwrap().is_none());
    }

    #[test]
    fn a_snapshot_stays_while_a_follower_installs_it() {
        let directory = tempfile::tempdir().unwrap();
        let snapshots = SnapshotDirectory::open(directory.path().to_owned()).unwrap();
        let last_log_id = Some(wire::LogId { term: 1, index: 7 });
        let manifest = wire::SnapshotManifest { last_log_id, ..Default::default() };
        let files = SnapshotFiles { directory: directory.path().join("a"), manifest };
        let hold = |until, last_read| {
            *snapshots.held.lock() = Some(Held { files: files.clone(), until, last_read });
        };
        hold(Instant::now(), None);
        assert_eq!(snapshots.held_index(), None, "its time is over");
        let until = Instant::now() + HELD_AFTER_READ / 2;
        let is_kept_longer = |last_read| {
            hold(until, last_read);
            snapshots.note_installing();
            snapshots.held.lock().as_ref().is_some_and(|held| held.until > until)
        };
        assert!(is_kept_longer(Some(Instant::now())));
        assert!(!is_kept_longer(None), "nobody has begun to fetch it");

        let is_kept_when_short = |last_read| {
            hold(until, Some(last_read));
            snapshots.release_unread();
            snapshots.held_index() == Some(7)
        };
        assert!(is_kept_when_short(Instant::now()), "it is being fetched");
        assert!(!is_kept_when_short(Instant::now() - HELD_AFTER_OFFER));
    }
}

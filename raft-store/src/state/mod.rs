//! The state store: the state machine's data in RocksDB, derived entirely from the log.
//!
//! RocksDB's write-ahead log is disabled, because the commit log serves that purpose. The applied
//! position is written atomically with each entry's changes, so that recovery replays from there
//! (Raft thesis §5.2). All tables share one column family, with a table id as the first key byte,
//! so a crash cannot leave them at different positions and flush order does not matter.
//!
//! Table 0 is reserved for this crate; all other tables belong to the broker.

pub(crate) mod group_file;
pub mod manifest;

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use prost::Message;
use raftmq_proto::raftmq as wire;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::manifest::{Change, Manifest};
use crate::commit_log::LogPosition;
use crate::files::{is_disk_full, list_directory, remove_if_exists, retry_on_disk_full};
use crate::types::{self, StoredMembership};
use raftmq_env::sync::{RwLock, RwLockReadGuard};
use raftmq_env::{KvBatch, KvStore, fs};

const APPLIED_KEY: &[u8] = &[0, 0];
const MEMBERSHIP_KEY: &[u8] = &[0, 1];
/// The number and size of applied entries that force a flush. Startup replays every entry since the
/// last flush, and entries with few state changes would take too long to fill a memtable.
const UNFLUSHED_ENTRIES_MAX: u64 = 4096;
const UNFLUSHED_BYTES_MAX: u64 = 32 << 20;
/// The extension of an unusable state directory that awaits deletion.
const DISCARDED_EXTENSION: &str = "discarded";

/// The last applied position and the state hash at that position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// The last applied entry.
    pub position: Option<LogPosition>,
    /// The running hash of all changes up to and including that entry.
    pub state_hash: u64,
    /// The applied entries that are not in a sealed (closed) segment yet.
    pub open_segment: OpenSegment,
}

/// The applied entries that follow the last sealed segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpenSegment {
    /// The index of the segment's first entry.
    pub first_index: u64,
    /// The total size of the entries' frames.
    pub bytes: u64,
}

impl Applied {
    /// Returns the index of the last applied entry, or 0 if there is none.
    pub(crate) fn index(&self) -> u64 {
        self.position.map_or(0, |position| position.index)
    }

    /// Returns the index of the entry that must be applied next.
    pub fn next_index(&self) -> u64 {
        self.position.map_or(0, |position| position.index + 1)
    }
}

/// The RocksDB state store, shared by readers and the single writer that applies entries.
pub struct StateStore {
    /// The number of entries applied since the last flush request.
    unflushed_entries: AtomicU64,
    unflushed_bytes: AtomicU64,
    /// Whether a write is blocked on a full disk.
    pub(crate) is_waiting_for_space: AtomicBool,
    db: RwLock<Option<KvStore>>,
}

/// The changes of one or more entries, written atomically.
#[derive(Default)]
pub struct Batch {
    writes: KvBatch,
    state_hash: u64,
    pub(crate) open_segment: OpenSegment,
    pub(crate) manifest_changes: Vec<Change>,
}

impl Batch {
    /// Sets `key`, whose first byte is the table id, to `value`.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.update_hash(1, key, value);
        self.writes.put(key, value);
    }

    /// Removes `key`.
    pub fn delete(&mut self, key: &[u8]) {
        self.update_hash(2, key, &[]);
        self.writes.delete(key);
    }

    /// Removes every key in `from..to` (`to` exclusive).
    pub fn delete_range(&mut self, from: &[u8], to: &[u8]) {
        self.update_hash(3, from, to);
        self.writes.delete_range(from, to);
    }

    /// Removes the range `from..to`, which must contain no keys other than `keys`, using point
    /// deletes. The state hash changes exactly as with [`Self::delete_range`].
    pub fn delete_range_by_keys(&mut self, from: &[u8], to: &[u8], keys: &[Vec<u8>]) {
        self.update_hash(3, from, to);
        keys.iter().for_each(|key| self.writes.delete(key));
    }

    /// Removes `key`, which no later log entry may read, without changing the state hash.
    pub fn delete_unhashed(&mut self, key: &[u8]) {
        self.writes.delete(key);
    }

    /// Removes every key in `from..to` (`to` exclusive) without changing the state hash.
    pub fn delete_range_unhashed(&mut self, from: &[u8], to: &[u8]) {
        self.writes.delete_range(from, to);
    }

    /// Changes the state of segments in the segment manifest (the replicated list of segments).
    pub fn update_manifest(&mut self, update: wire::UpdateManifest) {
        self.manifest_changes.push(Change::Update(update));
    }

    /// Marks `entries` as lost in the manifest. The caller must remove all references to them.
    pub fn mark_entries_lost(&mut self, entries: Range<u64>) {
        self.manifest_changes.push(Change::MarkLost(entries));
    }

    /// Stores `membership` without changing the state hash.
    pub(crate) fn set_membership(&mut self, membership: &StoredMembership) {
        let bytes = types::stored_membership_to_wire(membership).encode_to_vec();
        self.writes.put(MEMBERSHIP_KEY, &bytes);
    }

    /// Adds a frame of `bytes` to the open segment, and seals the segment if a time is given.
    pub(crate) fn add_entry(&mut self, index: u64, bytes: u64, seals_at_ms: Option<u64>) {
        self.open_segment.bytes += bytes;
        let Some(time_ms) = seals_at_ms else { return };
        let next = OpenSegment { first_index: index + 1, bytes: 0 };
        let OpenSegment { first_index, bytes } = std::mem::replace(&mut self.open_segment, next);
        let next_index = index + 1;
        let sealed =
            wire::SegmentRecord { first_index, next_index, bytes, time_ms, ..Default::default() };
        self.manifest_changes.push(Change::Put(sealed));
    }

    fn update_hash(&mut self, operation: u64, key: &[u8], value: &[u8]) {
        let seed = self.state_hash ^ operation.rotate_left(61) ^ (key.len() as u64).rotate_left(32);
        self.state_hash = xxh3_64_with_seed(value, xxh3_64_with_seed(key, seed));
    }

    /// Returns the running hash of all changes, including this batch.
    pub fn state_hash(&self) -> u64 {
        self.state_hash
    }
}

impl StateStore {
    /// Opens the newest generation (numbered subdirectory) in `directory`, or creates a store.
    pub fn open(directory: &Path) -> io::Result<Self> {
        remove_if_exists(&directory.with_extension(DISCARDED_EXTENSION))?;
        fs::create_dir_all(directory)?;
        let mut generations = generations(directory)?;
        let newest = generations.pop().unwrap_or(1);
        for older in generations {
            remove_if_exists(&generation_path(directory, older))?;
        }
        let db = KvStore::open(&generation_path(directory, newest))?;
        let (unflushed_entries, unflushed_bytes, is_waiting_for_space) = Default::default();
        let db = RwLock::new(Some(db));
        Ok(Self { unflushed_entries, unflushed_bytes, is_waiting_for_space, db })
    }

    /// Moves the database at `from` into `directory` and opens it. Only the switch blocks readers.
    pub(crate) fn replace(&self, directory: &Path, from: &Path) -> io::Result<()> {
        let older = generations(directory)?;
        let newest = generation_path(directory, older.last().map_or(1, |older| older + 1));
        fs::rename(from, &newest)?;
        fs::File::open(directory)?.sync_all()?;
        // The call is retried on a full disk, so failed attempts must not accumulate.
        let opened = KvStore::open(&newest).inspect_err(|_| drop(remove_if_exists(&newest)))?;
        let replaced = self.db.write().replace(opened);
        // Close the old database first: RocksDB must not write to a directory being removed.
        drop(replaced);
        older.into_iter().try_for_each(|older| remove_if_exists(&generation_path(directory, older)))
    }

    /// Counts an applied entry, and starts a background flush at the unflushed limits.
    pub(crate) fn record_entry(&self, bytes: u64) -> io::Result<()> {
        let entries = self.unflushed_entries.fetch_add(1, Ordering::Relaxed) + 1;
        let bytes = self.unflushed_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if entries >= UNFLUSHED_ENTRIES_MAX || bytes >= UNFLUSHED_BYTES_MAX {
            self.unflushed_entries.store(0, Ordering::Relaxed);
            self.unflushed_bytes.store(0, Ordering::Relaxed);
            expect_open(&self.db()).start_flush()?;
        }
        Ok(())
    }

    /// Returns the value of `key`.
    ///
    /// # Panics
    /// Panics if RocksDB fails to read, because treating the key as absent would be a guess.
    pub fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        expect_open(&self.db()).get(key)
    }

    /// Calls `visit` for each key in `from..to` in ascending order, until it returns `false`.
    pub fn scan(&self, from: &[u8], to: &[u8], visit: impl FnMut(&[u8], &[u8]) -> bool) {
        expect_open(&self.db()).scan(from, to, visit);
    }

    /// Returns the last key in `from..to` (`to` exclusive) and its value.
    pub fn last(&self, from: &[u8], to: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        expect_open(&self.db()).last(from, to)
    }

    /// Returns the segment manifest.
    pub fn manifest(&self) -> Manifest<'_> {
        Manifest(self)
    }

    /// Returns the last applied position and the state hash.
    pub fn applied(&self) -> Applied {
        decode_applied(self.get(APPLIED_KEY))
    }

    /// Returns the last applied membership.
    pub(crate) fn membership(&self) -> io::Result<StoredMembership> {
        decode_membership(self.get(MEMBERSHIP_KEY))
    }

    /// Returns an empty batch whose running hash continues from `state_hash`.
    pub fn batch(&self, state_hash: u64) -> Batch {
        Batch { state_hash, ..Batch::default() }
    }

    /// Writes `batch` and the applied `position` atomically. Blocks while the disk is full.
    pub fn write(&self, mut batch: Batch, position: LogPosition) -> io::Result<Applied> {
        let changes = std::mem::take(&mut batch.manifest_changes);
        manifest::write(self.manifest(), changes, &mut batch);
        let Batch { state_hash, open_segment, .. } = batch;
        let OpenSegment { first_index, bytes } = open_segment;
        let applied = [position.term, position.index, state_hash, first_index, bytes];
        batch.writes.put(APPLIED_KEY, applied.map(u64::to_be_bytes).as_flattened());
        retry_on_disk_full(&self.is_waiting_for_space, || {
            expect_open(&self.db()).write(&batch.writes)
        })?;
        Ok(Applied { position: Some(position), state_hash, open_segment })
    }

    /// Returns whether the store accepts writes. After a flush fails on a full disk,
    /// [`Self::write`] blocks.
    pub(crate) fn is_writable(&self) -> bool {
        let disk_full = expect_open(&self.db())
            .write(&KvBatch::default())
            .is_err_and(|error| is_disk_full(&error));
        self.is_waiting_for_space.store(disk_full, Ordering::Relaxed);
        !disk_full
    }

    /// Creates a consistent, hard-linked copy in the new directory `to`. Entries are applied
    /// concurrently, so this returns the applied position and membership of the copy.
    pub(crate) fn checkpoint(&self, to: &Path) -> io::Result<(Applied, StoredMembership)> {
        let db = self.db();
        // The store may be closed, because Raft's shutdown does not wait for a snapshot build.
        let db = db.as_ref().ok_or_else(|| io::Error::other("the node is stopping"))?;
        let mut values = db.checkpoint(to, &[APPLIED_KEY, MEMBERSHIP_KEY])?.into_iter();
        let mut next = || values.next().flatten();
        Ok((decode_applied(next()), decode_membership(next())?))
    }

    /// Returns the approximate memory usage of RocksDB.
    pub(crate) fn memory_bytes(&self) -> u64 {
        expect_open(&self.db()).memory_bytes()
    }

    /// Flushes all writes to disk.
    pub fn flush(&self) -> io::Result<()> {
        expect_open(&self.db()).flush()
    }

    /// Closes the database. Later reads panic.
    pub(crate) fn close(&self) {
        drop(self.db.write().take());
    }

    fn db(&self) -> RwLockReadGuard<'_, Option<KvStore>> {
        // A scan callback may read other keys. A non-recursive `read` would then deadlock with a
        // `replace` that is waiting for the scan.
        self.db.read_recursive()
    }
}

fn decode_applied(value: Option<Vec<u8>>) -> Applied {
    let Some(bytes) = value else { return Applied::default() };
    let number = |field: usize| u64::from_be_bytes(bytes.as_chunks().0[field]);
    Applied {
        position: Some(LogPosition { term: number(0), index: number(1) }),
        state_hash: number(2),
        open_segment: OpenSegment { first_index: number(3), bytes: number(4) },
    }
}

fn decode_membership(value: Option<Vec<u8>>) -> io::Result<StoredMembership> {
    let Some(bytes) = value else { return Ok(StoredMembership::default()) };
    let stored = wire::StoredMembership::decode(&bytes[..]).map_err(io::Error::other)?;
    types::stored_membership_from_wire(stored)
}

fn expect_open<'a>(db: &'a RwLockReadGuard<'_, Option<KvStore>>) -> &'a KvStore {
    db.as_ref().expect("the state store is closed")
}

/// Returns the generation numbers in `directory`, oldest first. Only the newest is in use.
fn generations(directory: &Path) -> io::Result<Vec<u64>> {
    let number = |path: &PathBuf| path.file_name()?.to_str()?.parse().ok();
    let mut generations: Vec<u64> = list_directory(directory)?.iter().filter_map(number).collect();
    generations.sort_unstable();
    Ok(generations)
}

fn generation_path(directory: &Path, generation: u64) -> PathBuf {
    directory.join(generation.to_string())
}

/// Discards all generations with one atomic rename; a half-deleted database would not open.
pub(crate) fn discard(directory: &Path) -> io::Result<()> {
    let discarded = directory.with_extension(DISCARDED_EXTENSION);
    remove_if_exists(&discarded)?;
    match fs::rename(directory, discarded) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};

    use raftmq_env::CorruptStateStore;

    use super::*;

    /// Only a `CorruptStateStore` panic makes the process restart itself and rebuild the store.
    #[test]
    fn checkpoint_reports_a_missing_sst_file_as_corruption() {
        let directory = tempfile::tempdir().unwrap();
        let store = StateStore::open(&directory.path().join("state")).unwrap();
        let mut batch = store.batch(0);
        batch.put(&[1], &[2]);
        store.write(batch, LogPosition { term: 1, index: 0 }).unwrap();
        store.flush().unwrap();
        for item in fs::read_dir(generation_path(&directory.path().join("state"), 1)).unwrap() {
            let path = item.unwrap().path();
            if path.extension().is_some_and(|extension| extension == "sst") {
                fs::remove_file(path).unwrap();
            }
        }
        let to = directory.path().join("snapshot");
        let result = catch_unwind(AssertUnwindSafe(|| store.checkpoint(&to).is_ok()));
        assert!(result.unwrap_err().is::<CorruptStateStore>());
    }

    #[test]
    fn last_write_to_a_key_in_a_batch_wins() {
        let directory = tempfile::tempdir().unwrap();
        let store = StateStore::open(directory.path()).unwrap();
        let mut batch = store.batch(0);
        for value in 0..100 {
            (1..=6).rev().for_each(|key| batch.put(&[key], &[value]));
        }
        batch.delete(&[1]);
        batch.delete_range(&[2], &[5]);
        batch.delete(&[6]);
        batch.put(&[6], &[100]);
        batch.put(&[3], &[100]);
        store.write(batch, LogPosition { term: 1, index: 0 }).unwrap();
        let values = [1, 2, 3, 4, 5, 6].map(|key| store.get(&[key]).map(|value| value[0]));
        assert_eq!(values, [None, None, Some(100), None, Some(99), Some(100)]);
    }

    #[test]
    fn failed_replace_leaves_no_generation_behind() {
        let directory = tempfile::tempdir().unwrap();
        let (state_dir, from) = (directory.path().join("state"), directory.path().join("new"));
        let store = StateStore::open(&state_dir).unwrap();
        fs::create_dir(&from).unwrap();
        fs::write(from.join("DAMAGED"), "").unwrap();
        assert!(store.replace(&state_dir, &from).is_err());
        assert_eq!(generations(&state_dir).unwrap(), [1]);
    }

    /// On a full disk, Debian's RocksDB build aborts on the second failed write to its info log.
    #[test]
    fn rocksdb_info_log_is_disabled() {
        let directory = tempfile::tempdir().unwrap();
        let store = StateStore::open(directory.path()).unwrap();
        let batch = store.batch(0);
        store.write(batch, LogPosition { term: 1, index: 0 }).unwrap();
        store.flush().unwrap();
        store.close();
        let log = fs::read_to_string(generation_path(directory.path(), 1).join("LOG")).unwrap();
        assert!(!log.contains("EVENT_LOG"), "{log}");
    }

    #[test]
    fn rocksdb_manifest_size_is_bounded() {
        let directory = tempfile::tempdir().unwrap();
        let store = StateStore::open(directory.path()).unwrap();
        // RocksDB's `MANIFEST` records the last key of each new file.
        let key = vec![1; 256 << 10];
        for index in 0..24 {
            let mut batch = store.batch(0);
            batch.put(&key, &[]);
            store.write(batch, LogPosition { term: 1, index }).unwrap();
            store.flush().unwrap();
        }
        store.close();
        let files = fs::read_dir(generation_path(directory.path(), 1)).unwrap();
        let files = files.map(|file| file.unwrap().path());
        let manifests = files.filter(|path| path.to_string_lossy().contains("MANIFEST"));
        let largest = manifests.map(|path| fs::metadata(path).unwrap().len()).max().unwrap();
        assert!(largest < 5 << 20, "{largest} bytes");
    }
}

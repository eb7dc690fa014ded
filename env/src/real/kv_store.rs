//! The RocksDB key-value store that holds the state of the Raft state machine (the state store).

use std::io;
use std::panic::panic_any;
use std::path::{Path, PathBuf};

use rocksdb::checkpoint::Checkpoint;
use rocksdb::perf::{PerfStatsLevel, set_perf_stats};
use rocksdb::{
    DB, DBCompressionType, IteratorMode, LogLevel, Options, ReadOptions, WriteBatch, WriteOptions,
};
use rustix::process::{Resource, getrlimit};

use crate::CorruptStateStore;

/// The size at which RocksDB flushes a memtable. The state store also flushes after each batch.
const WRITE_BUFFER_BYTES: usize = 8 << 20;
/// The maximum number of memtables, which accumulate while the disk is slow. Writes stall when all
/// are full.
const WRITE_BUFFERS_MAX: i32 = 3;
const BLOCK_CACHE_BYTES: usize = 8 << 20;
/// The target size of the base level, whose files are `FILE_BYTES` large. Level-0 files span the
/// whole key space, so every compaction rewrites the entire base level, which must therefore not be
/// much larger than the new data. RocksDB's default is 256 MiB.
const BASE_LEVEL_BYTES: u64 = 32 << 20;
const FILE_BYTES: u64 = 8 << 20;
/// The number of level-0 files that triggers a compaction, unless they reach the size of the base
/// level first. Under typical load each file has at most 1 MiB, and RocksDB's default of four would
/// rewrite the base level too often.
const LEVEL0_COMPACTION_TRIGGER: i32 = 12;
/// The number of files that one step of a manual compaction covers. The store cannot close during a step.
const COMPACTION_STEP_FILES: usize = 8;
/// The maximum size of the RocksDB manifest, which grows with every new file, is read on every
/// start and is copied into every snapshot. RocksDB's default is 1 GiB.
const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// The format of RocksDB's table files. The default of the bundled RocksDB is newer than the oldest
/// supported system RocksDB can read.
const TABLE_FORMAT_VERSION: i32 = 5;
/// The maximum number of open files. A low descriptor limit reduces it.
const OPEN_FILES_MAX: u64 = 256;
/// The parts of RocksDB's error messages that indicate a full disk, for which there is no error kind.
const NO_SPACE: [&str; 2] = ["No space left on device", "quota exceeded"];
/// The name of the marker file that is written after corruption is detected. A marked store is
/// never reopened, because it can be rebuilt from a snapshot and the Raft log.
const CORRUPTION_MARKER: &str = "DAMAGED";

/// A batch of changes that are applied atomically and in order.
#[derive(Default)]
pub struct KvBatch(WriteBatch);

impl KvBatch {
    /// Sets `key` to `value`.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.0.put(key, value);
    }

    /// Removes `key`.
    pub fn delete(&mut self, key: &[u8]) {
        self.0.delete(key);
    }

    /// Removes every key from `from` (included) to `to` (excluded).
    pub fn delete_range(&mut self, from: &[u8], to: &[u8]) {
        self.0.delete_range(from, to);
    }
}

/// An ordered key-value store without a write-ahead log.
pub struct KvStore {
    directory: PathBuf,
    db: DB,
    write_options: WriteOptions,
}

impl KvStore {
    /// Opens the store in `directory`, creating it if necessary.
    pub fn open(directory: &Path) -> io::Result<Self> {
        if directory.join(CORRUPTION_MARKER).exists() {
            return Err(io::Error::other("an earlier run marked the state store as corrupt"));
        }
        let mut options = options(open_files_max());
        options.create_if_missing(true);
        options.set_write_buffer_size(WRITE_BUFFER_BYTES);
        options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
        options.set_max_background_jobs(2);
        // Entries are small and contain no message bodies, so compression is not worth the CPU
        // time.
        options.set_compression_type(DBCompressionType::None);
        options.set_max_bytes_for_level_base(BASE_LEVEL_BYTES);
        options.set_target_file_size_base(FILE_BYTES);
        options.set_level_zero_file_num_compaction_trigger(LEVEL0_COMPACTION_TRIGGER);
        // Files in deeper levels are larger, so that fewer files have to be open.
        options.set_target_file_size_multiplier(2);
        // There is only one writer.
        options.set_allow_concurrent_memtable_write(false);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
        let mut table = rocksdb::BlockBasedOptions::default();
        let cache = rocksdb::Cache::new_lru_cache(BLOCK_CACHE_BYTES);
        table.set_format_version(TABLE_FORMAT_VERSION);
        table.set_block_cache(&cache);
        table.set_bloom_filter(10.0, false);
        options.set_block_based_table_factory(&table);
        std::fs::create_dir_all(directory)?;
        let db = DB::open(&options, directory).map_err(|error| open_error(directory, error))?;
        let mut write_options = WriteOptions::default();
        write_options.disable_wal(true);
        Ok(Self { directory: directory.to_owned(), db, write_options })
    }

    /// Verifies the store in `directory` by reading every entry, without modifying it.
    pub fn check(directory: &Path) -> io::Result<()> {
        let options = options(open_files_max());
        let db = DB::open_for_read_only(&options, directory, false)
            .map_err(|error| open_error(directory, error))?;
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let first_error = db.iterator_opt(IteratorMode::Start, options).find_map(Result::err);
        first_error.map_or(Ok(()), |error| Err(io::Error::other(error)))
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.unwrap_read(self.db.get(key))
    }

    /// Like [`Self::get`], but returns `None` instead of reading a file.
    pub fn get_resident(&self, key: &[u8]) -> Option<Option<Vec<u8>>> {
        let mut options = ReadOptions::default();
        options.set_read_tier(rocksdb::ReadTier::BlockCache);
        self.db.get_opt(key, &options).ok()
    }

    /// Calls `visit` for each key and value in `from..to`, in order, until it returns `false`.
    pub fn scan(&self, from: &[u8], to: &[u8], mut visit: impl FnMut(&[u8], &[u8]) -> bool) {
        // The raw iterator avoids copying keys and values.
        let mut items = self.db.raw_iterator_opt(bounded_read_options(from, to));
        items.seek_to_first();
        while items.item().is_some_and(|(key, value)| visit(key, value)) {
            items.next();
        }
        self.unwrap_read(items.status());
    }

    /// Returns the last key and value in `from..to`.
    pub fn last(&self, from: &[u8], to: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        let item =
            self.db.iterator_opt(IteratorMode::End, bounded_read_options(from, to)).next()?;
        let (key, value) = self.unwrap_read(item);
        Some((key.into(), value.into()))
    }

    /// Unwraps a read result. A read error is fatal, because the node must not continue with
    /// unknown state.
    fn unwrap_read<T>(&self, result: Result<T, rocksdb::Error>) -> T {
        result.unwrap_or_else(|error| self.panic_corrupt(error.as_ref()))
    }

    /// Marks the store as corrupt and panics. The panic hook restarts the process, which then
    /// rebuilds the store.
    ///
    /// # Panics
    /// Always panics, with [`CorruptStateStore`] as the payload if the marker file exists.
    fn panic_corrupt(&self, cause: &str) -> ! {
        let marker = self.directory.join(CORRUPTION_MARKER);
        // Without the marker, every restart would hit the same corruption again.
        if std::fs::write(&marker, cause).is_err() && !marker.exists() {
            panic!("failed to read the state store, and failed to mark it as corrupt: {cause}");
        }
        panic_any(CorruptStateStore(cause.to_owned()))
    }

    /// Returns whether one of RocksDB's live files has been deleted externally.
    fn has_missing_file(&self) -> bool {
        let is_missing = |name: &str| {
            let path = self.directory.join(name.trim_start_matches('/'));
            matches!(path.try_exists(), Ok(false))
        };
        // If the whole directory is missing, the store cannot be rebuilt in it.
        self.directory.exists()
            && self
                .db
                .live_files()
                .is_ok_and(|files| files.iter().any(|file| is_missing(&file.name)))
    }

    /// Converts a write result, and treats corruption as fatal. RocksDB rereads files during
    /// compaction, and rejects all writes once a file is corrupt or missing.
    fn check_write(&self, result: Result<(), rocksdb::Error>) -> io::Result<()> {
        result.map_err(|error| {
            if error.kind() == rocksdb::ErrorKind::Corruption || self.has_missing_file() {
                self.panic_corrupt(error.as_ref());
            }
            io_error(error)
        })
    }

    /// Applies all changes atomically. They become durable with the next flush.
    ///
    /// # Errors
    /// Returns RocksDB's error, with the kind `StorageFull` if the disk is full. After a flush has
    /// failed on a full disk, RocksDB rejects every write, even an empty one. It checks for free
    /// space every five seconds and then resumes automatically.
    pub fn write(&self, writes: KvBatch) -> io::Result<()> {
        // By default, RocksDB counts every key comparison of this thread.
        set_perf_stats(PerfStatsLevel::Disable);
        self.check_write(self.db.write_opt(writes.0, &self.write_options))
    }

    /// Creates a checkpoint in the new directory `to`, using hard links where possible. Returns the
    /// values of `keys` in the checkpoint, which may differ from the live values because of
    /// concurrent writes.
    pub fn checkpoint(&self, to: &Path, keys: &[&[u8]]) -> io::Result<Vec<Option<Vec<u8>>>> {
        let checkpoint = Checkpoint::new(&self.db).map_err(io::Error::other)?;
        self.check_write(checkpoint.create_checkpoint(to))?;
        // Opening the checkpoint read-only does not modify it.
        let copy = DB::open_for_read_only(&options(20), to, false).map_err(io_error)?;
        keys.iter().map(|key| copy.get(key).map_err(io::Error::other)).collect()
    }

    /// Returns the approximate size on disk of the keys in `from..to`, including deleted ones.
    pub fn disk_bytes(&self, from: &[u8], to: &[u8]) -> u64 {
        self.db.get_approximate_sizes(&[rocksdb::Range::new(from, to)]).iter().sum()
    }

    /// Compacts the first few files of `from..to`, which frees the space of their deleted keys. Returns the
    /// key at which the next step starts, if there is one. A failure is reported to the next write.
    pub fn compact_step(&self, from: &[u8], to: &[u8]) -> Option<Vec<u8>> {
        let files = self.db.live_files().unwrap_or_default();
        let mut starts: Vec<_> = files.into_iter().filter_map(|file| file.start_key).collect();
        starts.retain(|key| from < &key[..] && &key[..] < to);
        starts.sort_unstable();
        let next = starts.into_iter().nth(COMPACTION_STEP_FILES);
        self.db.compact_range(Some(from), Some(next.as_deref().unwrap_or(to)));
        next
    }

    /// Returns the approximate memory usage of the store in bytes.
    pub fn memory_bytes(&self) -> u64 {
        let parts = [
            "rocksdb.cur-size-all-mem-tables",
            "rocksdb.estimate-table-readers-mem",
            "rocksdb.block-cache-usage",
        ];
        parts.iter().filter_map(|part| self.db.property_int_value(*part).ok()?).sum()
    }

    /// Returns `false`. The simulation sometimes returns `true`, so that its short runs include many
    /// checkpoints.
    pub fn should_flush_early() -> bool {
        false
    }

    /// Flushes all writes to disk, unless RocksDB is behind or the disk is full. It waits for the
    /// flush, because RocksDB would otherwise report a failure only to the next write.
    pub fn try_flush(&self) -> io::Result<()> {
        match self.db.flush() {
            // RocksDB is behind and is already flushing as fast as it can.
            Err(error) if error.kind() == rocksdb::ErrorKind::TryAgain => Ok(()),
            // RocksDB flushes automatically once disk space is available.
            Err(error) if is_disk_full(&error) => Ok(()),
            result => self.check_write(result),
        }
    }

    /// Flushes all writes to disk and waits for completion. Unlike a write, it does not panic on
    /// corruption, because it is called only just before the store is closed.
    pub fn flush(&self) -> io::Result<()> {
        self.db.flush().map_err(io_error)
    }
}

fn options(open_files_max: i32) -> Options {
    let mut options = Options::default();
    // Without a limit, RocksDB keeps all files open.
    options.set_max_open_files(open_files_max);
    // Disable RocksDB's info log after startup. Debian's build aborts the process when two writes
    // to that log fail, as they do on a full disk.
    options.set_log_level(LogLevel::Header);
    options
}

fn is_disk_full(error: &rocksdb::Error) -> bool {
    NO_SPACE.iter().any(|part| error.as_ref().contains(part))
}

fn io_error(error: rocksdb::Error) -> io::Error {
    if is_disk_full(&error) {
        io::Error::new(io::ErrorKind::StorageFull, error)
    } else {
        io::Error::other(error)
    }
}

/// Converts the error of an open. It is `Unsupported` if a newer RocksDB than the system's wrote the store,
/// because an older one takes the records that it does not know for corruption.
fn open_error(directory: &Path, error: rocksdb::Error) -> io::Error {
    use rocksdb::ErrorKind::{Corruption, NotSupported};
    let own = option_env!("SYSTEM_ROCKSDB_MAJOR").and_then(|major| major.parse::<u32>().ok());
    match own.zip(writer_major(directory)) {
        Some((own, writer))
            if own < writer && matches!(error.kind(), Corruption | NotSupported) =>
        {
            let text = format!(
                "RocksDB {writer} wrote {}, which this build's RocksDB {own} cannot open ({error}); \
                 use a release binary, or build with ROCKSDB_COMPILE=1",
                directory.display()
            );
            io::Error::new(io::ErrorKind::Unsupported, text)
        }
        _ => io_error(error),
    }
}

/// Returns the major version of the RocksDB that has last opened the store in `directory`.
fn writer_major(directory: &Path) -> Option<u32> {
    let number =
        |path: &PathBuf| path.file_name()?.to_str()?.strip_prefix("OPTIONS-")?.parse::<u64>().ok();
    let paths = std::fs::read_dir(directory).ok()?.flatten().map(|item| item.path());
    let newest = paths.filter(|path| number(path).is_some()).max_by_key(number)?;
    let options = std::fs::read_to_string(newest).ok()?;
    options.split_once("rocksdb_version=")?.1.split('.').next()?.parse().ok()
}

fn open_files_max() -> i32 {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (descriptors / 8).min(OPEN_FILES_MAX) as i32
}

/// Returns read options bounded to `from..to`. Without bounds, a seek in an emptied range would
/// continue through adjacent tombstones.
fn bounded_read_options(from: &[u8], to: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    options.set_iterate_lower_bound(from);
    options.set_iterate_upper_bound(to);
    options
}

/// Defines a symbol that the `rocksdb` crate references and Debian 12's RocksDB 7.8 lacks. The
/// crate calls it only to drop a `WriteBufferManager`, which this module never creates.
#[cfg(shared_rocksdb)]
#[expect(unsafe_code, reason = "`no_mangle` is the only way to define a C symbol")]
#[unsafe(no_mangle)]
extern "C" fn rocksdb_write_buffer_manager_destroy(_manager: *mut std::ffi::c_void) {
    unreachable!("no WriteBufferManager is ever created");
}

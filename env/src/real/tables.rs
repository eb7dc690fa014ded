//! The tables in RocksDB.

use std::io;
use std::ops::Range;
use std::panic::panic_any;
use std::path::Path;
use std::path::PathBuf;

use rocksdb::DB;
use rocksdb::DBCompressionType;
use rocksdb::FlushOptions;
use rocksdb::IteratorMode;
use rocksdb::LogLevel;
use rocksdb::Options;
use rocksdb::ReadOptions;
use rocksdb::WriteBatch;
use rocksdb::WriteOptions;
use rocksdb::checkpoint::Checkpoint;
use rustix::process::Resource;
use rustix::process::getrlimit;

use crate::DamagedTables;

/// RocksDB writes changes to a new file when they take this much memory. Bounds what is applied again after a crash.
const WRITE_BUFFER_BYTES: usize = 8 << 20;
/// Most write buffers in memory while the disk is slow. When all are full, changes wait.
const WRITE_BUFFERS_MAX: i32 = 6;
const BLOCK_CACHE_BYTES: usize = 8 << 20;
/// Size of the first sorted level, and of its files. New files have keys of all tables, so each merge writes this whole
/// level again: it must not be much larger than what is new. RocksDB's own size is 256 MiB.
const FIRST_LEVEL_BYTES: u64 = 32 << 20;
const FILE_BYTES: u64 = 8 << 20;
/// RocksDB merges new files into the first level when there are this many, or earlier when they reach the size of that
/// level. Under everyday load each has a MiB or less, and by default RocksDB would write the level again for every four.
const NEW_FILES: i32 = 12;
/// RocksDB notes every new file in its manifest, which each start reads and each snapshot copies. Its own limit is 1 GiB.
const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// Files that stay open, unless the process may have few.
const OPEN_FILES_MAX: u64 = 256;
/// Part of what RocksDB says when the disk is full. It has no kind of its own for that.
const NO_SPACE: &str = "No space left on device";
/// Lies beside files that could not be read. They do not open again: what they hold is derived.
const DAMAGED: &str = "DAMAGED";

/// Changes that are made at once, each as if after those before it.
#[derive(Default)]
pub struct Writes {
    bytes: Vec<u8>,
    /// Where in `bytes` each has its key, and its value or the end of its range.
    changes: Vec<(Change, Range<usize>, Range<usize>)>,
}

#[derive(Clone, Copy, PartialEq)]
enum Change {
    Put,
    Delete,
    DeleteRange,
}

impl Writes {
    /// Sets `key` to `value`.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        self.add(Change::Put, key, value);
    }

    /// Removes `key`.
    pub fn delete(&mut self, key: &[u8]) {
        self.add(Change::Delete, key, &[]);
    }

    /// Removes every key from `from` (included) to `to` (excluded).
    pub fn delete_range(&mut self, from: &[u8], to: &[u8]) {
        self.add(Change::DeleteRange, from, to);
    }

    fn add(&mut self, change: Change, key: &[u8], value: &[u8]) {
        let [key, value] = [key, value].map(|part| {
            self.bytes.extend_from_slice(part);
            self.bytes.len() - part.len()..self.bytes.len()
        });
        self.changes.push((change, key, value));
    }

    /// The changes sorted by key, since RocksDB inserts a key that follows the previous one without a search. Changes of
    /// one key keep their order, and none passes the deletion of a range.
    fn sorted(&self) -> WriteBatch {
        let at = |range: &Range<usize>| &self.bytes[range.clone()];
        let mut batch = WriteBatch::default();
        for run in self.changes.split_inclusive(|(change, ..)| *change == Change::DeleteRange) {
            let mut run = Vec::from_iter(run.iter().map(|it| (it.0, at(&it.1), at(&it.2))));
            run.sort_by_key(|(change, key, _)| (*change == Change::DeleteRange, *key));
            for (change, key, value) in run {
                match change {
                    Change::Put => batch.put(key, value),
                    Change::Delete => batch.delete(key),
                    Change::DeleteRange => batch.delete_range(key, value),
                }
            }
        }
        batch
    }
}

/// Ordered keys and values, written without a write-ahead log.
pub struct Tables {
    directory: PathBuf,
    db: DB,
    write_options: WriteOptions,
}

impl Tables {
    /// Opens or creates the tables in `directory`.
    pub fn open(directory: &Path) -> io::Result<Self> {
        if directory.join(DAMAGED).exists() {
            return Err(io::Error::other("the tables were damaged when they were last read"));
        }
        let mut options = options(open_files_max());
        options.create_if_missing(true);
        options.set_write_buffer_size(WRITE_BUFFER_BYTES);
        options.set_max_write_buffer_number(WRITE_BUFFERS_MAX);
        options.set_max_background_jobs(2);
        // Entries are small, and bodies are not here: processor time is worth more than the bytes.
        options.set_compression_type(DBCompressionType::None);
        options.set_max_bytes_for_level_base(FIRST_LEVEL_BYTES);
        options.set_target_file_size_base(FILE_BYTES);
        options.set_level_zero_file_num_compaction_trigger(NEW_FILES);
        // Files of later levels are larger, so that few have to be open.
        options.set_target_file_size_multiplier(2);
        // Each send looks up its message id and nearly always misses. A Bloom filter says so without a search.
        options.set_memtable_prefix_bloom_ratio(0.02);
        options.set_memtable_whole_key_filtering(true);
        // There is one writer.
        options.set_allow_concurrent_memtable_write(false);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_max_manifest_file_size(MANIFEST_BYTES_MAX);
        let mut table = rocksdb::BlockBasedOptions::default();
        let cache = rocksdb::Cache::new_lru_cache(BLOCK_CACHE_BYTES);
        table.set_block_cache(&cache);
        table.set_bloom_filter(10.0, false);
        options.set_block_based_table_factory(&table);
        std::fs::create_dir_all(directory)?;
        let db = DB::open(&options, directory).map_err(io_error)?;
        let mut write_options = WriteOptions::default();
        write_options.disable_wal(true);
        Ok(Self { directory: directory.to_owned(), db, write_options })
    }

    /// Reads everything in `directory`, and writes nothing there.
    pub fn check(directory: &Path) -> io::Result<()> {
        let options = options(open_files_max());
        let db = DB::open_for_read_only(&options, directory, false).map_err(io_error)?;
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        let damage = db.iterator_opt(IteratorMode::Start, options).find_map(Result::err);
        damage.map_or(Ok(()), |damage| Err(io::Error::other(damage)))
    }

    /// The value of `key`.
    pub fn get(&self, key: &[u8]) -> Option<Vec<u8>> {
        self.readable(self.db.get(key))
    }

    /// Shows `visit` each key and value from `from` (included) to `to` (excluded), until it returns `false`.
    pub fn scan(&self, from: &[u8], to: &[u8], mut visit: impl FnMut(&[u8], &[u8]) -> bool) {
        // The raw iterator copies nothing.
        let mut items = self.db.raw_iterator_opt(between(from, to));
        items.seek_to_first();
        while items.item().is_some_and(|(key, value)| visit(key, value)) {
            items.next();
        }
        self.readable(items.status());
    }

    /// The last key and value from `from` (included) to `to` (excluded).
    pub fn last(&self, from: &[u8], to: &[u8]) -> Option<(Vec<u8>, Vec<u8>)> {
        let item = self.db.iterator_opt(IteratorMode::End, between(from, to)).next()?;
        let (key, value) = self.readable(item);
        Some((key.into(), value.into()))
    }

    /// State that cannot be read must not be guessed.
    fn readable<T>(&self, result: Result<T, rocksdb::Error>) -> T {
        result.unwrap_or_else(|error| self.give_up(error.as_ref()))
    }

    /// Ends the process, whose next start makes the tables again.
    ///
    /// # Panics
    /// Always, with [`DamagedTables`].
    fn give_up(&self, why: &str) -> ! {
        let mark = self.directory.join(DAMAGED);
        // Without the file the next start would read the damage again, and so on.
        if std::fs::write(&mark, why).is_err() && !mark.exists() {
            panic!("could not read the state tables, nor note that: {why}");
        }
        panic_any(DamagedTables(why.to_owned()))
    }

    /// Whether somebody has deleted a file that is in use.
    fn lacks_file(&self) -> bool {
        let is_gone = |name: &str| {
            let path = self.directory.join(name.trim_start_matches('/'));
            matches!(path.try_exists(), Ok(false))
        };
        // Without the directory, nothing can be made again here.
        self.directory.exists()
            && self.db.live_files().is_ok_and(|files| files.iter().any(|file| is_gone(&file.name)))
    }

    /// RocksDB reads files again when it merges them, and refuses all changes when one is damaged or gone.
    fn written(&self, result: Result<(), rocksdb::Error>) -> io::Result<()> {
        result.map_err(|error| {
            if error.kind() == rocksdb::ErrorKind::Corruption || self.lacks_file() {
                self.give_up(error.as_ref());
            }
            io_error(error)
        })
    }

    /// Makes all changes at once. They are durable after the next flush.
    ///
    /// # Errors
    /// RocksDB's, as text; so below. After a flush has failed on a full disk, RocksDB refuses every write, even an empty
    /// one. It checks every five seconds whether there is room again, and then resumes automatically.
    pub fn write(&self, writes: &Writes) -> io::Result<()> {
        self.written(self.db.write_opt(writes.sorted(), &self.write_options))
    }

    /// Puts a copy of the tables into the new directory `to`, made of links where it can be, and returns the values that
    /// `keys` have there: others may write meanwhile.
    pub fn checkpoint(&self, to: &Path, keys: &[&[u8]]) -> io::Result<Vec<Option<Vec<u8>>>> {
        let checkpoint = Checkpoint::new(&self.db).map_err(io::Error::other)?;
        self.written(checkpoint.create_checkpoint(to))?;
        // This changes nothing there.
        let copy = DB::open_for_read_only(&options(20), to, false).map_err(io_error)?;
        keys.iter().map(|key| copy.get(key).map_err(io::Error::other)).collect()
    }

    /// Bytes of memory that the tables take, about.
    pub fn memory_bytes(&self) -> u64 {
        let parts = [
            "rocksdb.cur-size-all-mem-tables",
            "rocksdb.estimate-table-readers-mem",
            "rocksdb.block-cache-usage",
        ];
        parts.iter().filter_map(|part| self.db.property_int_value(*part).ok()?).sum()
    }

    /// Begins a flush and does not wait for it.
    pub fn flush_soon(&self) -> io::Result<()> {
        let mut options = FlushOptions::default();
        options.set_wait(false);
        match self.db.flush_opt(&options) {
            // RocksDB cannot keep up, and already flushes automatically as fast as it can.
            Err(error) if error.kind() == rocksdb::ErrorKind::TryAgain => Ok(()),
            // It flushes when there is room.
            Err(error) if error.as_ref().contains(NO_SPACE) => Ok(()),
            begun => self.written(begun),
        }
    }

    /// Waits until everything written so far is in files, as the last thing that a process does with them.
    pub fn flush(&self) -> io::Result<()> {
        self.db.flush().map_err(io_error)
    }
}

fn options(open_files_max: i32) -> Options {
    let mut options = Options::default();
    // Without a limit, all files are opened.
    options.set_max_open_files(open_files_max);
    // Nothing in RocksDB's own log while it runs: Debian's build ends the process when that cannot be written twice, as on
    // a full disk.
    options.set_log_level(LogLevel::Header);
    options
}

fn io_error(error: rocksdb::Error) -> io::Error {
    match error.as_ref().contains(NO_SPACE) {
        true => io::Error::new(io::ErrorKind::StorageFull, error),
        false => io::Error::other(error),
    }
}

fn open_files_max() -> i32 {
    let descriptors = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    (descriptors / 8).min(OPEN_FILES_MAX) as i32
}

/// Without bounds, a look into an emptied range runs on through what was deleted beside it.
fn between(from: &[u8], to: &[u8]) -> ReadOptions {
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

//! An append-only hash table in the state store, which holds the message ID index or the key index.
//! It maps a *name* to any number of *rows*, and needs far fewer store keys than it has rows.
//!
//! - The rows are divided by age into *generations* of at most one hour, so that retention can drop
//!   whole hours. The hash of its name assigns a row to a *shard* of the newest generation.
//! - New rows are *buffered* in memory by shard. Each log entry also appends its rows to a
//!   *journal* in the store, which only startup reads.
//! - When the journal is full, the buffers are *spilled*: each becomes a *page*, a key that never
//!   changes. The pages of a shard are adjacent, so a lookup costs one short scan per generation.
//! - Each generation of the deduplication window has a Bloom filter, so that the lookup of a new
//!   message ID rarely reads the store. Startup reads no page. Instead, the names of a shard are
//!   added to the filter before its first lookup. Filters never affect a result or a write.
//!
//! The hash has a seed that clients do not know, so they cannot direct their names to one shard.
//! `docs/internals/formats.md` specifies the encoding.

mod bloom;

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{fmt, iter};

use raftmq_raft_store::state::{Batch, StateStore};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::bloom::BloomFilter;
use crate::DEDUP_WINDOW_MS;
use crate::keys::{self, BUCKET_MS, table};

/// The number of shards in the first generations of an hour. Later generations are as large as the
/// last one. A quiet broker group thus needs little memory, and a busy one has few generations.
const SHARD_COUNTS: [usize; 3] = [128, 512, 2048];
/// The average number of rows per shard at which a generation is full.
const SHARD_ROWS: usize = 2048;
/// A longer row counts as several rows, so that long names cannot make a shard slow to scan.
const ROW_BYTES: usize = 64;
/// The size of the journal at which the buffers are spilled. It bounds their memory and the time
/// that a spill takes.
const JOURNAL_BYTES_MAX: usize = raftmq_env::buffer_bytes(2 << 20);
/// The size at which the journal continues in its next key. A checkpoint rewrites the last key.
const JOURNAL_KEY_BYTES: usize = raftmq_env::buffer_bytes(16 << 10);
/// The memory limit of all Bloom filters. A new filter gets at most an eighth of what is left, so
/// that false positives rise gradually with the send rate.
static FILTER_BYTES_MAX: AtomicUsize = AtomicUsize::new(256 << 20);

/// Sets the memory limit in bytes of the deduplication filters of each state in this process. It
/// affects only how often a lookup reads the disk, so it may differ between replicas.
pub fn set_deduplication_bytes_max(bytes: usize) {
    FILTER_BYTES_MAX.store(bytes, Ordering::Relaxed);
}

/// The index that a [`LookupTable`] holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    #[default]
    MessageId,
    Key,
}

impl Kind {
    /// Returns the table of the pages.
    pub(crate) fn pages(self) -> u8 {
        match self {
            Self::MessageId => table::MESSAGE_ID,
            Self::Key => table::KEY_INDEX,
        }
    }

    /// Returns the table that lists the generations.
    pub(crate) fn generations(self) -> u8 {
        match self {
            Self::MessageId => table::MESSAGE_ID_GENERATION,
            Self::Key => table::KEY_GENERATION,
        }
    }

    /// Returns the time for which a generation stays in memory after its end.
    fn window_ms(self) -> u64 {
        if self == Self::MessageId { DEDUP_WINDOW_MS } else { 0 }
    }

    fn journal_key(self, number: usize) -> [u8; 4] {
        keys::journal_key(self.pages(), number as u16)
    }
}

/// One row of a page, a buffer or the journal.
#[derive(Clone, Copy)]
struct Row<'a> {
    name: &'a [u8],
    value: &'a [u8],
    /// Whether the row replaces the buffered rows with its name.
    replaces: bool,
    /// The encoding of the whole row.
    bytes: &'a [u8],
}

fn rows(mut rest: &[u8]) -> impl Iterator<Item = Row<'_>> {
    iter::from_fn(move || {
        let all = Some(rest).filter(|rest| !rest.is_empty())?;
        let head = keys::take_varint(&mut rest);
        let (name, after) = rest.split_at(head as usize / 2);
        let (value, after) = after[1..].split_at(after[0].into());
        rest = after;
        Some(Row { name, value, replaces: head % 2 == 1, bytes: &all[..all.len() - after.len()] })
    })
}

/// The description of a generation.
#[derive(Clone, Copy)]
struct Generation {
    kind: Kind,
    /// The hour in which the rows were added.
    hour: u32,
    /// The number of earlier generations in that hour.
    number: u32,
    seed: u64,
    /// An upper bound on the time at which a row was added, as Unix time in milliseconds.
    end_ms: u64,
    /// The number of rows that were added; see [`ROW_BYTES`]. The stored value excludes the rows of
    /// the journal.
    row_count: usize,
    /// The number of times that the buffers were spilled.
    spill_count: u32,
}

impl Generation {
    fn new(kind: Kind, hour: u32, number: u32, seed: u64) -> Self {
        let end_ms = (u64::from(hour) + 1) * BUCKET_MS;
        Self { kind, hour, number, seed, end_ms, row_count: 0, spill_count: 0 }
    }

    /// Returns the stored generations from the hour of `time_ms` on, oldest first.
    fn read_since(store: &StateStore, kind: Kind, time_ms: u64) -> Vec<Self> {
        let from = keys::key(kind.generations(), keys::bucket(time_ms));
        let mut all = Vec::new();
        store.scan(&from, &[kind.generations() + 1], |key, value| {
            all.push(Self {
                kind,
                hour: keys::bucket_of(key),
                number: keys::generation_number(key),
                seed: keys::u64_at(value, 0),
                end_ms: keys::u64_at(value, 8),
                row_count: keys::u64_at(value, 16) as usize,
                spill_count: keys::u64_at(value, 24) as u32,
            });
            true
        });
        all
    }

    fn write(&self, batch: &mut Batch) {
        let value = [self.seed, self.end_ms, self.row_count as u64, self.spill_count.into()];
        let key = keys::key(self.kind.generations(), self.id());
        batch.put(&key, value.map(u64::to_be_bytes).as_flattened());
    }

    fn id(&self) -> (u32, u32) {
        (self.hour, self.number)
    }

    fn shard_count(&self) -> usize {
        SHARD_COUNTS[(self.number as usize).min(SHARD_COUNTS.len() - 1)]
    }

    fn hash(&self, name: &[u8]) -> u64 {
        xxh3_64_with_seed(name, self.seed)
    }

    fn shard(&self, hash: u64) -> usize {
        bloom::scale(hash, self.shard_count())
    }

    fn start_ms(&self) -> u64 {
        u64::from(self.hour) * BUCKET_MS
    }

    fn page_key(&self, shard: usize, spill: u32) -> Vec<u8> {
        keys::key(self.kind.pages(), (self.id(), (shard as u32, spill)))
    }

    /// Calls `visit` for each row in the pages of a shard, oldest first, until it returns `false`.
    fn scan(&self, store: &StateStore, shard: usize, mut visit: impl FnMut(Row<'_>) -> bool) {
        if self.spill_count > 0 {
            let from = self.page_key(shard, 0);
            let to = self.page_key(shard, self.spill_count);
            store.scan(&from, &to, |_, page| rows(page).all(&mut visit));
        }
    }
}

/// A generation that is kept in memory.
struct Resident {
    generation: Generation,
    /// The buffer of each shard. Empty if the generation can get no more rows.
    buffers: Vec<Vec<u8>>,
    filter: BloomFilter,
    /// For each shard, whether the filter has all its names.
    is_filtered: Vec<bool>,
}

impl Resident {
    fn may_contain(&self, hash: u64) -> bool {
        !self.is_filtered[self.generation.shard(hash)] || self.filter.may_contain(hash)
    }

    fn buffer(&self, shard: usize) -> &[u8] {
        self.buffers.get(shard).map_or(&[], Vec::as_slice)
    }

    fn add(&mut self, row: Row<'_>) {
        let hash = self.generation.hash(row.name);
        self.filter.insert(hash);
        self.generation.row_count += row.bytes.len().div_ceil(ROW_BYTES);
        let buffer = &mut self.buffers[self.generation.shard(hash)];
        if row.replaces {
            let others = rows(buffer).filter(|other| other.name != row.name);
            *buffer = others.map(|other| other.bytes).collect::<Vec<_>>().concat();
        }
        buffer.extend_from_slice(row.bytes);
    }

    /// Returns the value of the newest row with this name.
    fn find_newest(&self, store: &StateStore, name: &[u8], hash: u64) -> Option<Vec<u8>> {
        let shard = self.generation.shard(hash);
        if let Some(row) = rows(self.buffer(shard)).filter(|row| row.name == name).last() {
            return Some(row.value.to_vec());
        }
        let mut newest = None;
        self.generation.scan(store, shard, |row| {
            if row.name == name {
                newest = Some(row.value.to_vec());
            }
            true
        });
        newest
    }

    fn copy_shard(&self, name: &[u8]) -> Shard {
        let shard = Shard::new(self.generation, name);
        Shard { buffer: self.buffer(shard.number).to_vec(), ..shard }
    }

    /// Turns each buffer into a page, and stores the description of the generation.
    fn spill(&mut self, batch: &mut Batch) {
        let generation = &mut self.generation;
        for (shard, buffer) in self.buffers.iter_mut().enumerate() {
            if !buffer.is_empty() {
                batch.put(&generation.page_key(shard, generation.spill_count), buffer);
                buffer.clear();
                buffer.shrink_to(2 * JOURNAL_BYTES_MAX / generation.shard_count());
            }
        }
        generation.spill_count += 1;
        generation.write(batch);
    }
}

/// A shard of one generation, which can be read without the state lock. Rows that were added after
/// its creation are not visible.
pub(crate) struct Shard {
    generation: Generation,
    number: usize,
    buffer: Vec<u8>,
}

impl Shard {
    fn new(generation: Generation, name: &[u8]) -> Self {
        Self { generation, number: generation.shard(generation.hash(name)), buffer: Vec::new() }
    }

    /// Iterates over the shard of `name` in every generation, newest first. `newest` is the result
    /// of [`LookupTable::newest_shard`].
    pub(crate) fn all(
        store: &StateStore,
        kind: Kind,
        name: impl AsRef<[u8]>,
        newest: Option<Self>,
    ) -> impl Iterator<Item = Self> {
        let end = newest.as_ref().map(|shard| shard.generation.id());
        let older = Generation::read_since(store, kind, 0).into_iter().rev();
        let older = older.filter(move |generation| end.is_none_or(|end| generation.id() < end));
        newest.into_iter().chain(older.map(move |generation| Self::new(generation, name.as_ref())))
    }

    /// Returns the start of the hour in which the rows were added, as Unix time in milliseconds.
    pub(crate) fn start_ms(&self) -> u64 {
        self.generation.start_ms()
    }

    /// Returns the hashes of the names in the pages, for [`LookupTable::fill_filter`].
    pub(crate) fn hashes(&self, store: &StateStore) -> Vec<u64> {
        let mut hashes = Vec::new();
        self.generation.scan(store, self.number, |row| {
            hashes.push(self.generation.hash(row.name));
            true
        });
        hashes
    }

    /// Returns the result of `decode` for the values of the oldest `count_max` rows with this name,
    /// oldest first.
    pub(crate) fn find<T>(
        &self,
        store: &StateStore,
        name: &[u8],
        count_max: usize,
        decode: impl Fn(&[u8]) -> T,
    ) -> Vec<T> {
        let mut found = Vec::new();
        let mut visit = |row: Row<'_>| {
            if row.name == name && found.len() < count_max {
                found.push(decode(row.value));
            }
            found.len() < count_max
        };
        self.generation.scan(store, self.number, &mut visit);
        rows(&self.buffer).all(visit);
        found
    }
}

/// The in-memory part of a table. Its filters may differ between replicas.
#[derive(Default)]
pub(crate) struct LookupTable {
    kind: Kind,
    /// The generations of the current hour and of the deduplication window that may still be
    /// needed, oldest first. Between log entries, only the last one has buffers.
    residents: VecDeque<Resident>,
    /// The size of the stored journal.
    journal_bytes: usize,
    /// The rows that the log entry being applied has added.
    new_rows: Vec<u8>,
}

impl LookupTable {
    /// Loads a table whose last log entry had the timestamp `time_ms`.
    pub(crate) fn load(store: &StateStore, kind: Kind, time_ms: u64) -> Self {
        let mut table = Self { kind, ..Self::default() };
        let start_ms = time_ms.saturating_sub(kind.window_ms());
        for generation in Generation::read_since(store, kind, start_ms) {
            if generation.end_ms >= start_ms {
                table.push(generation);
            }
        }
        let newest = table.residents.back_mut();
        let Some(open) = newest.filter(|newest| newest.generation.hour >= keys::bucket(time_ms))
        else {
            return table;
        };
        open.buffers = vec![Vec::new(); open.generation.shard_count()];
        store.scan(&kind.journal_key(0), &kind.journal_key(u16::MAX.into()), |_, value| {
            table.journal_bytes += value.len();
            rows(value).for_each(|row| open.add(row));
            true
        });
        table
    }

    /// Keeps a generation in memory, without buffers.
    fn push(&mut self, generation: Generation) -> &mut Resident {
        let used: usize = self.residents.iter().map(|resident| resident.filter.bytes()).sum();
        let free = FILTER_BYTES_MAX.load(Ordering::Relaxed).saturating_sub(used);
        let bytes_max = if self.kind == Kind::Key { 0 } else { free / 8 };
        self.residents.push_back(Resident {
            generation,
            buffers: Vec::new(),
            filter: BloomFilter::new(generation.shard_count() * SHARD_ROWS, bytes_max),
            is_filtered: vec![generation.spill_count == 0; generation.shard_count()],
        });
        self.residents.back_mut().expect("a generation was just added")
    }

    /// Starts the generation that receives new rows.
    fn open(&mut self, batch: &mut Batch, generation: Generation) {
        generation.write(batch);
        self.push(generation).buffers = vec![Vec::new(); generation.shard_count()];
    }

    /// Adds a row. `write_value` gets the milliseconds since the start of the hour, and must append
    /// at most 255 bytes. With `replaces`, the buffered rows with this name are dropped, which
    /// limits how much one name can add to a page.
    pub(crate) fn add(
        &mut self,
        batch: &mut Batch,
        time_ms: u64,
        name: &[u8],
        replaces: bool,
        write_value: impl FnOnce(&mut Vec<u8>, u64),
    ) {
        let hour = keys::bucket(time_ms);
        let is_open =
            |newest: &Resident| !newest.buffers.is_empty() && newest.generation.hour >= hour;
        if !self.residents.back().is_some_and(is_open) {
            // The state hash is equal on all replicas, and depends on random IDs and timestamps.
            let seed = batch.state_hash();
            self.open(batch, Generation::new(self.kind, hour, 0, seed));
        }
        let open = self.residents.back_mut().expect("a generation is open");
        let bytes = &mut self.new_rows;
        let start = open.generation.start_ms();
        let row_start = bytes.len();
        keys::put_varint(bytes, 2 * name.len() as u64 + u64::from(replaces));
        bytes.extend_from_slice(name);
        bytes.push(0);
        let value_start = bytes.len();
        write_value(bytes, time_ms.saturating_sub(start));
        bytes[value_start - 1] = (bytes.len() - value_start) as u8;
        open.add(Row { name, value: &bytes[value_start..], replaces, bytes: &bytes[row_start..] });
    }

    /// Writes the rows of the log entry being applied. Call it at the end of every entry, because
    /// spilled rows are not readable until `batch` is written.
    pub(crate) fn finish_entry(&mut self, batch: &mut Batch, time_ms: u64) {
        // The generation of a past hour is the last one, or precedes one that this entry opened.
        let past = self.residents.iter_mut().rev().take(2).find(|resident| {
            !resident.buffers.is_empty() && resident.generation.hour < keys::bucket(time_ms)
        });
        if let Some(past) = past {
            past.spill(batch);
            past.buffers = Vec::new();
            self.clear_journal(batch);
        }
        if !self.new_rows.is_empty() {
            self.write_new_rows(batch, time_ms);
            self.new_rows.clear();
            self.new_rows.shrink_to(4 * JOURNAL_KEY_BYTES);
        }
        let start_ms = time_ms.saturating_sub(self.kind.window_ms());
        while self.residents.front().is_some_and(|oldest| oldest.generation.end_ms < start_ms) {
            self.residents.pop_front();
        }
    }

    /// Appends the new rows to the journal, or spills the buffers if the journal or the generation
    /// is full.
    fn write_new_rows(&mut self, batch: &mut Batch, time_ms: u64) {
        let open = self.residents.back_mut().expect("a generation is open");
        let Generation { kind, hour, number, seed, row_count, .. } = open.generation;
        if row_count >= open.generation.shard_count() * SHARD_ROWS {
            open.generation.end_ms = time_ms;
            open.spill(batch);
            open.buffers = Vec::new();
            self.clear_journal(batch);
            self.open(batch, Generation::new(kind, hour, number + 1, seed));
        } else if self.journal_bytes + self.new_rows.len() > JOURNAL_BYTES_MAX {
            open.spill(batch);
            self.clear_journal(batch);
        } else {
            batch.append(&kind.journal_key(self.journal_bytes / JOURNAL_KEY_BYTES), &self.new_rows);
            self.journal_bytes += self.new_rows.len();
        }
    }

    fn clear_journal(&mut self, batch: &mut Batch) {
        for number in 0..std::mem::take(&mut self.journal_bytes).div_ceil(JOURNAL_KEY_BYTES) {
            batch.delete(&self.kind.journal_key(number));
        }
    }

    /// Returns the value of the newest row with this name and the start of its hour, including the
    /// rows of the log entry being applied. Ignores generations that ended before `start_ms`.
    pub(crate) fn find_newest(
        &self,
        store: &StateStore,
        name: &[u8],
        start_ms: u64,
    ) -> Option<(Vec<u8>, u64)> {
        let mut seed_and_hash = None;
        for resident in self.residents.iter().rev() {
            let generation = &resident.generation;
            if generation.end_ms < start_ms {
                break;
            }
            // The generations of one hour have the same seed.
            let hash = match seed_and_hash {
                Some((seed, hash)) if seed == generation.seed => hash,
                _ => generation.hash(name),
            };
            seed_and_hash = Some((generation.seed, hash));
            if resident.may_contain(hash)
                && let Some(value) = resident.find_newest(store, name, hash)
            {
                return Some((value, resident.generation.start_ms()));
            }
        }
        None
    }

    /// Returns whether a filter lacks the names of a shard, which is the case only after loading.
    pub(crate) fn has_unfiltered_shards(&self) -> bool {
        self.residents.iter().any(|resident| resident.is_filtered.contains(&false))
    }

    /// Returns the shards of `name` whose names are not in a filter yet. Ignores generations that
    /// ended before `start_ms`.
    pub(crate) fn unfiltered_shards(&self, name: &[u8], start_ms: u64) -> Vec<Shard> {
        let unfiltered = |resident: &Resident| {
            let shard = Shard::new(resident.generation, name);
            let is_current = resident.generation.end_ms >= start_ms;
            (is_current && !resident.is_filtered[shard.number]).then_some(shard)
        };
        self.residents.iter().filter_map(unfiltered).collect()
    }

    /// Adds the result of [`Shard::hashes`] to the filter of the shard's generation.
    pub(crate) fn fill_filter(&mut self, shard: &Shard, hashes: &[u64]) {
        let id = shard.generation.id();
        let resident = self.residents.iter_mut().find(|resident| resident.generation.id() == id);
        if let Some(resident) = resident {
            hashes.iter().for_each(|hash| resident.filter.insert(*hash));
            resident.is_filtered[shard.number] = true;
        }
    }

    /// Returns the shards that may have this name, among the generations in memory, newest first.
    pub(crate) fn recent_shards(&self, name: &[u8]) -> Vec<Shard> {
        let candidates = self.residents.iter().rev();
        candidates
            .filter(|resident| resident.may_contain(resident.generation.hash(name)))
            .map(|resident| resident.copy_shard(name))
            .collect()
    }

    /// Returns the shard of `name` in the newest generation, if that generation is in memory.
    pub(crate) fn newest_shard(&self, name: &[u8]) -> Option<Shard> {
        self.residents.back().map(|newest| newest.copy_shard(name))
    }
}

/// Omits the contents, so that replicas with equal state produce equal output.
impl fmt::Debug for LookupTable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("LookupTable")
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use raftmq_raft_store::commit_log::LogPosition;

    use super::*;

    struct Fixture {
        table: LookupTable,
        store: StateStore,
        time_ms: u64,
        _directory: tempfile::TempDir,
    }

    /// Returns a name of 32 bytes.
    fn name(number: usize) -> Vec<u8> {
        number.to_be_bytes().repeat(4)
    }

    impl Fixture {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let store = StateStore::open(directory.path()).unwrap();
            Self { table: LookupTable::default(), store, time_ms: 1, _directory: directory }
        }

        /// Applies a log entry that adds a row for each number.
        fn add(&mut self, numbers: Range<usize>, value: u8, replaces: bool) {
            let applied = self.store.applied();
            let mut batch = self.store.batch(applied.state_hash);
            for number in numbers {
                let write = |bytes: &mut Vec<u8>, _| bytes.push(value);
                self.table.add(&mut batch, self.time_ms, &name(number), replaces, write);
            }
            self.table.finish_entry(&mut batch, self.time_ms);
            self.store.write(batch, LogPosition { term: 1, index: applied.next_index() }).unwrap();
        }

        fn restart(&mut self) {
            self.table = LookupTable::load(&self.store, Kind::MessageId, self.time_ms);
        }

        fn newest(&self, number: usize) -> Option<u8> {
            self.table.find_newest(&self.store, &name(number), 0).map(|(value, _)| value[0])
        }

        /// Returns the values of a name in all generations, sorted.
        fn all(&self, number: usize) -> Vec<u8> {
            let name = name(number);
            let newest = self.table.newest_shard(&name);
            let mut values: Vec<_> = Shard::all(&self.store, Kind::MessageId, &name, newest)
                .flat_map(|shard| shard.find(&self.store, &name, usize::MAX, |value| value[0]))
                .collect();
            values.sort_unstable();
            values
        }
    }

    #[test]
    fn rows_are_found_after_spills_new_generations_and_restarts() {
        const STEP: usize = 25_000;
        let mut steady = Fixture::new();
        let mut restarting = Fixture::new();
        for step in 0..14 {
            for fixture in [&mut steady, &mut restarting] {
                // The first generation is full after step 10, and step 12 is in the next hour.
                fixture.time_ms = BUCKET_MS - 12 + step as u64;
                fixture.add(step * STEP..(step + 1) * STEP, 100, false);
                fixture.add(0..1, step as u8, false);
            }
            restarting.restart();
            assert_eq!(steady.store.applied(), restarting.store.applied(), "step {step}");
            for fixture in [&steady, &restarting] {
                assert_eq!(fixture.newest(0), Some(step as u8));
                assert!((0..=step).all(|step| fixture.newest(step * STEP + 1) == Some(100)));
                assert_eq!(fixture.newest((step + 1) * STEP), None);
                assert_eq!(fixture.all(0), (0..=step as u8).chain([100]).collect::<Vec<_>>());
            }
        }
        assert_eq!(Generation::read_since(&steady.store, Kind::MessageId, 0).len(), 3);
        steady.time_ms += 2 * BUCKET_MS;
        steady.add(0..0, 0, false);
        assert!(steady.table.residents.is_empty(), "the filters must be freed");
        assert_eq!(steady.all(14 * STEP - 1), [100]);
    }

    #[test]
    fn filter_is_refilled_by_shard_after_a_restart() {
        let mut fixture = Fixture::new();
        fixture.add(0..3000, 1, false);
        fixture.time_ms = BUCKET_MS;
        fixture.add(0..0, 0, false);
        let reads = |fixture: &Fixture, numbers: Range<usize>| {
            numbers.filter(|number| !fixture.table.recent_shards(&name(*number)).is_empty()).count()
        };
        assert_eq!((reads(&fixture, 0..3000), reads(&fixture, 3000..4000)), (3000, 0));
        fixture.restart();
        assert_eq!(reads(&fixture, 3000..4000), 1000);
        for number in 4000..7000 {
            for shard in fixture.table.unfiltered_shards(&name(number), 0) {
                fixture.table.fill_filter(&shard, &shard.hashes(&fixture.store));
            }
        }
        assert!(!fixture.table.has_unfiltered_shards());
        assert_eq!((reads(&fixture, 0..3000), reads(&fixture, 3000..4000)), (3000, 0));
    }

    #[test]
    fn long_names_fill_a_generation_sooner() {
        let Fixture { table, store, .. } = &mut Fixture::new();
        let mut batch = store.batch(0);
        for number in 0..SHARD_COUNTS[0] * SHARD_ROWS / 16 {
            table.add(&mut batch, 1, &name(number).repeat(32), false, |_, _| ());
        }
        table.finish_entry(&mut batch, 1);
        assert_eq!(table.residents.len(), 2);
    }

    #[test]
    fn replaced_rows_do_not_accumulate() {
        let mut fixture = Fixture::new();
        fixture.add(0..1000, 0, false);
        (1..=9).for_each(|value| fixture.add(0..1, value, true));
        for _ in 0..2 {
            assert_eq!(fixture.all(0), [9]);
            assert!((1..1000).all(|number| fixture.newest(number) == Some(0)));
            fixture.restart();
        }
    }
}

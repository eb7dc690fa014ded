//! An append-only hash table in the state store, which holds one of the indexes of [`Kind`].
//! It maps a *name* to any number of *rows*, and needs far fewer store keys than it has rows.
//!
//! - The rows are divided by age into *generations* of at most one hour, which retention deletes as a
//!   whole. The hash of its name assigns a row to a *shard* of the newest generation.
//! - New rows are *buffered* in memory by shard. Each log entry also appends its rows to a
//!   *journal* in the store, which only startup reads.
//! - When the journal is full, the buffers are *spilled*: each becomes a *page*, a key that never
//!   changes. The pages of a shard are adjacent, so a lookup costs one short scan per generation.
//! - Each generation of the deduplication window has a Bloom filter, so that the lookup of a new
//!   name rarely reads the store. Each spill stores the hashes of its names, and a full generation
//!   replaces them with its filter, so that startup reads no page. Filters never affect a result,
//!   and their keys are not part of the state hash.
//!
//! The hash has a seed that clients do not know, so they cannot direct their names to one shard.
//! `broker/state/FORMAT.md` specifies the encoding.

mod bloom;
pub(crate) mod row;

use std::collections::VecDeque;
use std::ops::Range;
use std::{fmt, iter};

use raftmq_proto::time::LogTime;
use raftmq_raft_store::state::{Batch, StateStore};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use self::bloom::BloomFilter;
use crate::Rules;
use crate::keys::{self, table};
use crate::{DEDUP_WINDOW_IDS, DEDUP_WINDOW_MS, Sent};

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
/// The shard number in the keys that hold the hashes of each spill.
const HASHES_SHARD: usize = u32::MAX as usize - 1;
/// The shard number in the key that holds the filter of a full generation.
const FILTER_SHARD: usize = u32::MAX as usize;

/// The index that a [`LookupTable`] holds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Kind {
    #[default]
    MessageId,
    Key,
    /// The names that deduplicate for the whole window at any rate: transaction IDs, the values of
    /// deduplication properties, and the IDs of moved messages.
    IdempotencyKey,
}

impl Kind {
    pub(crate) const ALL: [Self; 3] = [Self::MessageId, Self::Key, Self::IdempotencyKey];

    /// Returns the table of the pages.
    pub(crate) fn pages(self) -> u8 {
        match self {
            Self::MessageId => table::MESSAGE_ID,
            Self::Key => table::KEY_INDEX,
            Self::IdempotencyKey => table::IDEMPOTENCY_KEY,
        }
    }

    /// Returns the table that lists the generations.
    pub(crate) fn generations(self) -> u8 {
        match self {
            Self::MessageId => table::MESSAGE_ID_GENERATION,
            Self::Key => table::KEY_GENERATION,
            Self::IdempotencyKey => table::IDEMPOTENCY_KEY_GENERATION,
        }
    }

    /// Returns the time for which a generation stays in memory after its end.
    fn window_ms(self) -> u64 {
        if self.deduplicates() { DEDUP_WINDOW_MS } else { 0 }
    }

    fn deduplicates(self) -> bool {
        self != Self::Key
    }

    /// Returns the time before which rows are obsolete at `time`, if the log is trimmed up to
    /// `trimmed_until`.
    pub(crate) fn obsolete_before(self, time: LogTime, trimmed_until: LogTime) -> LogTime {
        let window_start = time.saturating_sub(self.window_ms());
        if self == Self::IdempotencyKey { window_start } else { window_start.min(trimmed_until) }
    }

    /// Returns the keys that the pages of the deleted generations had.
    pub(crate) fn deleted_pages(self, store: &StateStore) -> Range<Vec<u8>> {
        let mut end = vec![self.pages() + 1];
        store.scan(&[self.generations()], &[self.generations() + 1], |key, _| {
            end = [&[self.pages()], &key[1..]].concat();
            false
        });
        vec![self.pages()]..end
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
pub(crate) struct Generation {
    kind: Kind,
    /// The hour in which the rows were added.
    hour: u32,
    /// The number of earlier generations in that hour.
    number: u32,
    seed: u64,
    /// The log time after which the generation gets no rows, or 0 once [`DEDUP_WINDOW_IDS`] has removed
    /// it from the deduplication window.
    end_time: LogTime,
    /// An upper bound on the log time of its rows. The stored value excludes the rows of the journal.
    pub(crate) last_row_at: LogTime,
    /// The number of rows that were added; see [`ROW_BYTES`]. The stored value excludes the rows of
    /// the journal.
    row_count: usize,
    /// The number of times that the buffers were spilled.
    spill_count: u32,
}

impl Generation {
    fn new(kind: Kind, hour: u32, number: u32, seed: u64) -> Self {
        let end_time = keys::bucket_start(hour + 1);
        Self {
            kind,
            hour,
            number,
            seed,
            end_time,
            last_row_at: end_time,
            row_count: 0,
            spill_count: 0,
        }
    }

    /// Returns the stored generations from the hour of `time` on, oldest first.
    fn read_since(store: &StateStore, kind: Kind, time: LogTime) -> Vec<Self> {
        let from = keys::key(kind.generations(), keys::bucket(time));
        let mut all = Vec::new();
        store.scan(&from, &[kind.generations() + 1], |key, value| {
            all.push(Self {
                kind,
                hour: keys::bucket_of(key),
                number: keys::generation_number(key),
                seed: keys::u64_at(value, 0),
                end_time: LogTime(keys::u64_at(value, 8)),
                last_row_at: LogTime(keys::u64_at(value, if value.len() > 32 { 32 } else { 8 })),
                row_count: keys::u64_at(value, 16) as usize,
                spill_count: keys::u64_at(value, 24) as u32,
            });
            true
        });
        all
    }

    /// Returns the generations that have left the memory or have pages, oldest first. `residents` is
    /// the result of [`LookupTable::generations`].
    pub(crate) fn deletable(store: &StateStore, kind: Kind, residents: &[Self]) -> Vec<Self> {
        let current = |stored: Self| {
            let resident = residents.iter().find(|resident| resident.id() == stored.id());
            resident
                .map_or(Some(stored), |resident| (resident.spill_count > 0).then_some(*resident))
        };
        Self::read_since(store, kind, LogTime(0)).into_iter().map_while(current).collect()
    }

    fn write(&self, batch: &mut Batch) {
        let row_count = self.row_count as u64;
        let spill_count = self.spill_count.into();
        let value =
            [self.seed, self.end_time.get(), row_count, spill_count, self.last_row_at.get()];
        let field_count = if self.last_row_at == self.end_time { 4 } else { 5 };
        let key = keys::key(self.kind.generations(), self.id());
        batch.put(&key, value.map(u64::to_be_bytes)[..field_count].as_flattened());
    }

    fn successor(&self) -> Self {
        Self::new(self.kind, self.hour, self.number + 1, self.seed)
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

    /// Returns the log time at which its hour starts.
    pub(crate) fn start_time(&self) -> LogTime {
        keys::bucket_start(self.hour)
    }

    fn page_key(&self, shard: usize, spill: u32) -> Vec<u8> {
        keys::key(self.kind.pages(), (self.id(), (shard as u32, spill)))
    }

    /// Returns the keys of the stored hashes.
    fn hash_keys(&self) -> Range<Vec<u8>> {
        self.page_key(HASHES_SHARD, 0)..self.page_key(HASHES_SHARD, self.spill_count)
    }

    /// Deletes the stored hashes or filter, which only the deduplication window needs.
    fn delete_filter(&self, batch: &mut Batch) {
        if self.kind.deduplicates() {
            batch.delete_range_unhashed(&self.hash_keys().start, &self.page_key(FILTER_SHARD, 1));
        }
    }

    /// Returns a filter with the names of all pages.
    fn load_filter(&self, store: &StateStore) -> BloomFilter {
        let mut filter = self.empty_filter();
        if !self.kind.deduplicates() {
            return filter;
        }
        if let Some(bytes) = store.get(&self.page_key(FILTER_SHARD, 0)) {
            filter.load(&bytes);
            return filter;
        }
        let Range { start, end } = self.hash_keys();
        let mut spill_count = 0;
        store.scan(&start, &end, |_, hashes| {
            hashes.as_chunks().0.iter().for_each(|hash| filter.insert(u64::from_le_bytes(*hash)));
            spill_count += 1;
            true
        });
        // STORED BY 0.3.0: That version stored no hashes.
        if spill_count < self.spill_count {
            store.scan(&self.page_key(0, 0), &start, |_, page| {
                rows(page).for_each(|row| filter.insert(self.hash(row.name)));
                true
            });
        }
        filter
    }

    fn empty_filter(&self) -> BloomFilter {
        BloomFilter::new(if self.kind.deduplicates() { self.capacity() } else { 0 })
    }

    /// Returns the number of rows at which the generation is full.
    fn capacity(&self) -> usize {
        self.shard_count() * SHARD_ROWS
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
}

impl Resident {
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
    fn spill(&mut self, batch: &mut Batch, rules: &Rules) {
        let generation = &mut self.generation;
        if generation.kind.deduplicates() {
            let names = self.buffers.iter().flat_map(|buffer| rows(buffer)).map(|row| row.name);
            let hashes: Vec<_> = names.map(|name| generation.hash(name).to_le_bytes()).collect();
            let key = generation.page_key(HASHES_SHARD, generation.spill_count);
            batch.put_unhashed(&key, hashes.as_flattened());
        }
        for (shard, buffer) in self.buffers.iter_mut().enumerate() {
            if !buffer.is_empty() {
                batch.put(&generation.page_key(shard, generation.spill_count), buffer);
                buffer.clear();
                buffer.shrink_to(2 * JOURNAL_BYTES_MAX / generation.shard_count());
            }
        }
        generation.spill_count += 1;
        if !rules.prunes_by_generation {
            generation.last_row_at = generation.end_time;
        }
        generation.write(batch);
    }

    /// Replaces the stored hashes of a full generation with its filter, which is a third of their size.
    fn store_filter(&self, batch: &mut Batch) {
        if self.generation.kind.deduplicates() {
            let Range { start, end } = self.generation.hash_keys();
            batch.delete_range_unhashed(&start, &end);
            batch.put_unhashed(&self.generation.page_key(FILTER_SHARD, 0), &self.filter.encode());
        }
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
        let older = Generation::read_since(store, kind, LogTime(0)).into_iter().rev();
        let older = older.filter(move |generation| end.is_none_or(|end| generation.id() < end));
        newest.into_iter().chain(older.map(move |generation| Self::new(generation, name.as_ref())))
    }

    /// Returns the start of the hour in which the rows were added.
    pub(crate) fn start_time(&self) -> LogTime {
        self.generation.start_time()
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

/// The in-memory part of a table.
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
    /// Loads a table whose last log entry had the timestamp `time`.
    pub(crate) fn load(store: &StateStore, kind: Kind, time: LogTime) -> Self {
        let mut table = Self { kind, ..Self::default() };
        let start_time = time.saturating_sub(kind.window_ms());
        // A generation of the previous hour can end exactly at `start_time`.
        for generation in Generation::read_since(store, kind, start_time.saturating_sub(1)) {
            if generation.end_time >= start_time.max(LogTime(1)) {
                let filter = generation.load_filter(store);
                table.residents.push_back(Resident { generation, buffers: Vec::new(), filter });
            }
        }
        let newest = table.residents.back_mut();
        let Some(open) = newest.filter(|newest| newest.generation.hour >= keys::bucket(time))
        else {
            return table;
        };
        open.buffers = vec![Vec::new(); open.generation.shard_count()];
        store.scan(&kind.journal_key(0), &kind.journal_key(u16::MAX.into()), |_, value| {
            table.journal_bytes += value.len();
            rows(value).for_each(|row| open.add(row));
            true
        });
        let start_time = open.generation.start_time();
        let buffered = open.buffers.iter().flat_map(|buffer| rows(buffer));
        let times = buffered.map(|row| row::decode_dedup_entry(row.value, start_time).written_at);
        open.generation.last_row_at = times.max().unwrap_or(open.generation.last_row_at);
        table
    }

    /// Starts the generation that receives new rows.
    fn open(&mut self, batch: &mut Batch, generation: Generation) {
        generation.write(batch);
        let buffers = vec![Vec::new(); generation.shard_count()];
        self.residents.push_back(Resident {
            generation,
            buffers,
            filter: generation.empty_filter(),
        });
    }

    /// Adds a row for `sent`. A producer can reuse one ID without limit, so a row with a `latest_send_id`
    /// replaces the buffered rows with its name, which limits how much one name can add to a page.
    pub(crate) fn add(
        &mut self,
        batch: &mut Batch,
        time: LogTime,
        name: &[u8],
        sent: &Sent,
        latest_send_id: Option<u64>,
    ) {
        let replaces = latest_send_id.is_some();
        let hour = keys::bucket(time);
        let is_open =
            |newest: &Resident| !newest.buffers.is_empty() && newest.generation.hour >= hour;
        if !self.residents.back().is_some_and(is_open) {
            // The state hash is equal on all replicas, and depends on random IDs and timestamps.
            let seed = batch.state_hash();
            self.open(batch, Generation::new(self.kind, hour, 0, seed));
        }
        let open = self.residents.back_mut().expect("a generation is open");
        open.generation.last_row_at = time;
        let bytes = &mut self.new_rows;
        let start = open.generation.start_time();
        let row_start = bytes.len();
        keys::put_varint(bytes, 2 * name.len() as u64 + u64::from(replaces));
        bytes.extend_from_slice(name);
        bytes.push(0);
        let value_start = bytes.len();
        row::put_dedup_entry(bytes, sent, time.ms_since(start), latest_send_id);
        bytes[value_start - 1] = (bytes.len() - value_start) as u8;
        open.add(Row { name, value: &bytes[value_start..], replaces, bytes: &bytes[row_start..] });
    }

    /// Writes the rows of the log entry being applied. Call it at the end of every entry, because
    /// spilled rows are not readable until `batch` is written.
    pub(crate) fn finish_entry(&mut self, batch: &mut Batch, time: LogTime, rules: &Rules) {
        // The generation of a past hour is the last one, or precedes one that this entry opened.
        let past = self.residents.iter_mut().rev().take(2).find(|resident| {
            !resident.buffers.is_empty() && resident.generation.hour < keys::bucket(time)
        });
        if let Some(past) = past {
            past.spill(batch, rules);
            past.buffers = Vec::new();
            self.clear_journal(batch);
        }
        if !self.new_rows.is_empty() {
            self.write_new_rows(batch, time, rules);
            self.new_rows.clear();
            self.new_rows.shrink_to(4 * JOURNAL_KEY_BYTES);
        }
        let start_time = time.saturating_sub(self.kind.window_ms());
        let has_ended = |oldest: &mut Resident| oldest.generation.end_time < start_time;
        while let Some(oldest) = self.residents.pop_front_if(has_ended) {
            oldest.generation.delete_filter(batch);
        }
        if self.kind == Kind::MessageId && rules.limits_deduplicated_ids {
            self.limit_window(batch, DEDUP_WINDOW_IDS);
        }
    }

    /// Removes the generations from the deduplication window that `row_count` newer rows follow.
    fn limit_window(&mut self, batch: &mut Batch, row_count: usize) {
        let newer_rows = |residents: &VecDeque<Resident>| -> usize {
            residents.iter().skip(1).map(|resident| resident.generation.row_count).sum()
        };
        while newer_rows(&self.residents) >= row_count
            && let Some(oldest) = self.residents.pop_front()
        {
            Generation { end_time: LogTime(0), ..oldest.generation }.write(batch);
            oldest.generation.delete_filter(batch);
        }
    }

    /// Returns the descriptions of the generations in memory.
    pub(crate) fn generations(&self) -> Vec<Generation> {
        self.residents.iter().map(|resident| resident.generation).collect()
    }

    /// Deletes the oldest generations, as far as all their rows are obsolete at `time`.
    pub(crate) fn prune(
        &mut self,
        store: &StateStore,
        batch: &mut Batch,
        time: LogTime,
        trimmed_until: LogTime,
    ) {
        let before = self.kind.obsolete_before(time, trimmed_until);
        let deletable = Generation::deletable(store, self.kind, &self.generations()).into_iter();
        let obsolete = deletable.take_while(|generation| generation.last_row_at < before);
        let Some(successor) = obsolete.last().map(|last| last.successor()) else { return };
        for table in [self.kind.pages(), self.kind.generations()] {
            batch.delete_range(&[table], &keys::key(table, successor.id()));
        }
        let is_deleted = |resident: &mut Resident| resident.generation.id() < successor.id();
        while let Some(deleted) = self.residents.pop_front_if(is_deleted) {
            if !deleted.buffers.is_empty() {
                self.clear_journal(batch);
                if successor.hour >= keys::bucket(time) {
                    self.open(batch, successor);
                }
            }
        }
    }

    /// Appends the new rows to the journal, or spills the buffers if the journal or the generation
    /// is full.
    fn write_new_rows(&mut self, batch: &mut Batch, time: LogTime, rules: &Rules) {
        let open = self.residents.back_mut().expect("a generation is open");
        if open.generation.row_count >= open.generation.capacity() {
            open.generation.end_time = time;
            open.spill(batch, rules);
            open.store_filter(batch);
            open.buffers = Vec::new();
            let successor = open.generation.successor();
            self.clear_journal(batch);
            self.open(batch, successor);
        } else if self.journal_bytes + self.new_rows.len() > JOURNAL_BYTES_MAX {
            open.spill(batch, rules);
            self.clear_journal(batch);
        } else {
            let key = self.kind.journal_key(self.journal_bytes / JOURNAL_KEY_BYTES);
            batch.append(&key, &self.new_rows);
            self.journal_bytes += self.new_rows.len();
        }
    }

    fn clear_journal(&mut self, batch: &mut Batch) {
        for number in 0..std::mem::take(&mut self.journal_bytes).div_ceil(JOURNAL_KEY_BYTES) {
            batch.delete(&self.kind.journal_key(number));
        }
    }

    /// Returns the value of the newest row with this name and the start of its hour, including the
    /// rows of the log entry being applied. Ignores generations that ended before `start_time`.
    pub(crate) fn find_newest(
        &self,
        store: &StateStore,
        name: &[u8],
        start_time: LogTime,
    ) -> Option<(Vec<u8>, LogTime)> {
        let mut seed_and_hash = None;
        for resident in self.residents.iter().rev() {
            let generation = &resident.generation;
            if generation.end_time < start_time {
                break;
            }
            // The generations of one hour have the same seed.
            let hash = match seed_and_hash {
                Some((seed, hash)) if seed == generation.seed => hash,
                _ => generation.hash(name),
            };
            seed_and_hash = Some((generation.seed, hash));
            if resident.filter.may_contain(hash)
                && let Some(value) = resident.find_newest(store, name, hash)
            {
                return Some((value, resident.generation.start_time()));
            }
        }
        None
    }

    /// Returns the shards that may have this name, among the generations in memory, newest first.
    pub(crate) fn recent_shards(&self, name: &[u8]) -> Vec<Shard> {
        let candidates = self.residents.iter().rev();
        candidates
            .filter(|resident| resident.filter.may_contain(resident.generation.hash(name)))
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
    use raftmq_raft_store::commit_log::LogPosition;

    use super::*;
    use crate::keys::BUCKET_MS;

    struct Fixture {
        table: LookupTable,
        store: StateStore,
        time: LogTime,
        _directory: tempfile::TempDir,
    }

    /// Returns a name of 32 bytes.
    fn sent_to(queue: u8) -> Sent {
        let queue_id = raftmq_proto::ids::QueueId(queue.into());
        Sent { queue_id, offset: crate::NO_OFFSET, is_duplicate: false, timer: None }
    }

    fn name(number: usize) -> Vec<u8> {
        number.to_be_bytes().repeat(4)
    }

    impl Fixture {
        fn new() -> Self {
            let directory = tempfile::tempdir().unwrap();
            let store = StateStore::open(directory.path()).unwrap();
            Self { table: LookupTable::default(), store, time: LogTime(1), _directory: directory }
        }

        /// Applies a log entry that calls `change`.
        fn apply(&mut self, change: impl FnOnce(&mut LookupTable, &StateStore, &mut Batch)) {
            let applied = self.store.applied();
            let mut batch = self.store.batch(applied.state_hash);
            change(&mut self.table, &self.store, &mut batch);
            self.table.finish_entry(&mut batch, self.time, Rules::CURRENT);
            self.store.write(batch, LogPosition { term: 1, index: applied.next_index() }).unwrap();
        }

        /// Applies a log entry that adds a row for each number. `value` is below 128.
        fn add(&mut self, numbers: Range<usize>, value: u8, replaces: bool) {
            let time = self.time;
            let sent = sent_to(value);
            let send_id = replaces.then_some(1);
            self.apply(|table, _, batch| {
                numbers.for_each(|number| table.add(batch, time, &name(number), &sent, send_id));
            });
        }

        fn prune(&mut self, trimmed_until: LogTime) {
            let time = self.time;
            self.apply(|table, store, batch| table.prune(store, batch, time, trimmed_until));
        }

        /// Returns how many of these names pass a filter.
        fn reads(&self, numbers: Range<usize>) -> usize {
            numbers.filter(|number| !self.table.recent_shards(&name(*number)).is_empty()).count()
        }

        fn restart(&mut self) {
            self.table = LookupTable::load(&self.store, Kind::MessageId, self.time);
        }

        fn newest(&self, number: usize) -> Option<u8> {
            self.table
                .find_newest(&self.store, &name(number), LogTime(0))
                .map(|(value, _)| value[0])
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
                fixture.time = LogTime(BUCKET_MS - 12 + step as u64);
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
        assert_eq!(Generation::read_since(&steady.store, Kind::MessageId, LogTime(0)).len(), 3);
        steady.time = steady.time + 2 * BUCKET_MS;
        steady.add(0..0, 0, false);
        assert!(steady.table.residents.is_empty(), "the filters must be freed");
        assert_eq!(steady.all(14 * STEP - 1), [100]);
    }

    /// Returns a table with a full generation at time 1, and one with a page and a buffered row at time 2.
    fn two_generations() -> Fixture {
        let mut fixture = Fixture::new();
        fixture.add(0..270_000, 1, false);
        fixture.time = LogTime(2);
        fixture.add(270_000..340_000, 2, false);
        fixture.add(340_000..340_001, 2, false);
        fixture
    }

    #[test]
    fn filters_are_loaded_without_reading_pages() {
        let mut fixture = two_generations();
        fixture.apply(|table, _, batch| {
            for generation in table.generations() {
                batch.delete_range(&generation.page_key(0, 0), &generation.hash_keys().start);
            }
        });
        fixture.restart();
        assert_eq!(fixture.reads(0..340_001), 340_001);
        assert!(fixture.reads(400_000..410_000) < 20);
    }

    #[test]
    fn filters_are_rebuilt_from_the_pages_of_level_1() {
        let mut fixture = two_generations();
        fixture.apply(|table, _, batch| {
            for generation in table.generations() {
                generation.delete_filter(batch);
            }
        });
        fixture.restart();
        assert_eq!(fixture.reads(0..340_001), 340_001);
    }

    #[test]
    fn count_ends_the_window_also_after_a_restart() {
        let mut fixture = two_generations();
        fixture.apply(|table, _, batch| table.limit_window(batch, 70_002));
        assert_eq!(fixture.newest(0), Some(1));
        fixture.apply(|table, _, batch| table.limit_window(batch, 70_001));
        for _ in 0..2 {
            assert_eq!((fixture.newest(0), fixture.newest(270_000)), (None, Some(2)));
            assert_eq!(fixture.all(0), [1], "a search must still find the row");
            fixture.restart();
        }
    }

    #[test]
    fn generation_is_deleted_once_the_log_and_the_window_have_passed_its_rows() {
        let mut fixtures = [two_generations(), two_generations()];
        let ended_at = DEDUP_WINDOW_MS + 3;
        for (time, trimmed_until, kept) in
            [(3, 3, 3), (ended_at, 1, 3), (ended_at, 2, 2), (ended_at, 3, 0)]
        {
            fixtures[1].restart();
            for fixture in &mut fixtures {
                fixture.time = LogTime(time);
                fixture.prune(LogTime(trimmed_until));
                let found = [0, 270_000, 340_000].map(|number| fixture.all(number).len());
                assert_eq!(
                    found.iter().sum::<usize>(),
                    kept,
                    "at {time}, trimmed to {trimmed_until}"
                );
            }
            assert_eq!(fixtures[0].store.applied(), fixtures[1].store.applied());
        }
        let fixture = &mut fixtures[0];
        fixture.add(0..1, 3, false);
        fixture.restart();
        assert_eq!((fixture.all(0), fixture.all(340_000)), (vec![3], vec![]));
    }

    #[test]
    fn long_names_fill_a_generation_sooner() {
        let Fixture { table, store, .. } = &mut Fixture::new();
        let mut batch = store.batch(0);
        for number in 0..SHARD_COUNTS[0] * SHARD_ROWS / 16 {
            table.add(&mut batch, LogTime(1), &name(number).repeat(32), &sent_to(0), None);
        }
        table.finish_entry(&mut batch, LogTime(1), Rules::CURRENT);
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

//! Looks up messages by producer-assigned message ID or key, and transactions by ID.
//!
//! The message ID index and the key index are divided into generations of at most one hour (see
//! `lookup_table`). A lookup copies the newest rows under the state lock, and then reads one
//! generation at a time from the state store, newest first.
//!
//! The caller reads the matching messages and resolves key hash collisions.

use std::ops::{Range, RangeInclusive};

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::state::StateStore;
use smallvec::SmallVec;

use crate::keys::put_varint;
pub use crate::lookup_table::row::DedupEntry;
use crate::lookup_table::row::decode_dedup_entry;
use crate::lookup_table::{Generation, Kind, LookupTable, Shard};
use crate::{DEDUP_WINDOW_MS, SharedState, command, decode, keys, table};

/// The name of a row in the message ID index or the key index.
pub(crate) type Name = SmallVec<u8, 64>;

/// The value of each upper-case hexadecimal digit by its ASCII code, and 0xff for other codes.
static HEX_VALUES: [u8; 256] = {
    let mut values = [0xff; 256];
    let mut value = 0;
    while value < 16 {
        values[b"0123456789ABCDEF"[value] as usize] = value as u8;
        value += 1;
    }
    values
};

/// Returns the name of a message ID. An ID in upper-case hexadecimal, as the RocketMQ clients
/// create them, takes half its length.
pub(crate) fn message_id_name(topic_id: TopicId, message_id: &[u8]) -> Name {
    let mut name = Name::new();
    put_varint(&mut name, 2 * u64::from(topic_id.get()));
    if append_packed(&mut name, message_id) {
        name[0] |= 1;
    } else {
        name.extend_from_slice_copy(message_id);
    }
    name
}

/// Like [`message_id_name`], for the result of [`append_packed`].
pub(crate) fn packed_id_name(topic_id: TopicId, packed: &[u8]) -> Name {
    let mut name = Name::new();
    put_varint(&mut name, 2 * u64::from(topic_id.get()) + 1);
    name.extend_from_slice_copy(packed);
    name
}

/// Appends the bytes that an ID in upper-case hexadecimal stands for. Returns `false` for any other ID.
pub(crate) fn append_packed(name: &mut Name, message_id: &[u8]) -> bool {
    let start = name.len();
    let (pairs, odd) = message_id.as_chunks::<2>();
    let mut all_digits = 0;
    name.extend(pairs.iter().map(|[high, low]| {
        let high = HEX_VALUES[usize::from(*high)];
        let low = HEX_VALUES[usize::from(*low)];
        all_digits |= high | low;
        (high << 4) | low
    }));
    let is_hex = all_digits < 16 && odd.is_empty();
    if !is_hex {
        name.truncate(start);
    }
    is_hex
}

/// Returns the name of a key hash.
pub(crate) fn key_name(topic_id: TopicId, key_hash: u64) -> Name {
    let mut name = Name::new();
    put_varint(&mut name, topic_id.get().into());
    name.extend_from_slice_copy(&key_hash.to_be_bytes());
    name
}

/// Returns the hash under which the key index lists a relocated message by its ID. A new row in the
/// message ID index would restart the deduplication window.
pub(crate) fn relocated_id_hash(message_id: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(message_id, 1)
}

fn has_relocated(state: &SharedState, topic_id: TopicId) -> bool {
    let state = state.read();
    state.topics.get(&topic_id).is_some_and(|topic| {
        // A move indexes messages as a relocation does. It appends to local topics without a trace.
        let may_have_moved = !topic.record.origins.is_empty() || topic.record.uid == 0;
        let has_timers = topic.pending_count > 0 || topic.record.settings().compacted();
        may_have_moved
            || has_timers
            || topic.is_lite()
            || topic.queues.iter().any(crate::Queue::has_relocated)
    })
}

/// Iterates over the rows with this name in `shards`, newest first.
fn dedup_entries(
    store: &StateStore,
    name: Name,
    shards: impl Iterator<Item = Shard>,
) -> impl Iterator<Item = DedupEntry> {
    shards.flat_map(move |shard| {
        let decode = |value: &[u8]| decode_dedup_entry(value, shard.start_time());
        shard.find(store, &name, usize::MAX, decode).into_iter().rev()
    })
}

/// Iterates over the newest entry of each message with this ID, newest first, and reads a
/// generation only when it is reached. Only the first entry can describe a message that is not
/// enqueued. The caller must not hold the state lock.
pub fn by_message_id(
    state: &SharedState,
    store: &StateStore,
    topic_id: TopicId,
    message_id: &[u8],
) -> impl Iterator<Item = DedupEntry> {
    let name = message_id_name(topic_id, message_id);
    let newest = state.read().message_id_index.newest_shard(&name);
    let shards = Shard::all(store, Kind::MessageId, name.clone(), newest);
    // A message has another row for each reuse of its ID, and one from before it was enqueued.
    let mut positions = std::collections::BTreeSet::new();
    let relocated = has_relocated(state, topic_id).then(|| {
        key_rows(state, store, topic_id, relocated_id_hash(message_id), LogTime(0)..=LogTime::MAX)
    });
    dedup_entries(store, name, shards).chain(relocated.into_iter().flatten()).filter(move |entry| {
        (positions.is_empty() || entry.position.is_some()) && positions.insert(entry.position)
    })
}

/// Returns the earlier message that a send with this ID would duplicate at `now`. It rarely
/// reads the store if there is none. The caller must not hold the state lock.
pub fn find_duplicate(
    state: &SharedState,
    store: &StateStore,
    topic_id: TopicId,
    message_id: &[u8],
    now: LogTime,
) -> Option<DedupEntry> {
    let name = message_id_name(topic_id, message_id);
    let shards = state.read().message_id_index.recent_shards(&name);
    let newest = dedup_entries(store, name, shards.into_iter()).next();
    newest.filter(|entry| entry.written_at >= now.saturating_sub(DEDUP_WINDOW_MS))
}

/// The work that retention has with the indexes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cleanup {
    /// A trim deletes a generation.
    Prune,
    /// The deduplication window of the last message ID has ended, and a generation also has rows of trimmed
    /// messages. It can be deleted once the open segment is trimmed too.
    AwaitsOpenSegment,
}

/// Returns the work that retention has with the indexes at `now`, if any. The caller must not hold the
/// state lock.
pub fn cleanup(state: &SharedState, store: &StateStore, now: LogTime) -> Option<Cleanup> {
    let (trimmed_until, trimmed_before, residents) = {
        let state = state.read();
        let tables = [&state.message_id_index, &state.key_index, &state.idempotency_keys];
        (state.trimmed_until, state.trimmed_before, tables.map(LookupTable::generations))
    };
    let mut found = None;
    for (kind, residents) in Kind::ALL.into_iter().zip(residents) {
        let generations = Generation::deletable(store, kind, &residents);
        let is_before = |time| move |generation: &Generation| generation.last_row_at < time;
        if generations.first().is_some_and(is_before(kind.obsolete_before(now, trimmed_until))) {
            return Some(Cleanup::Prune);
        }
        let is_idle =
            generations.last().is_some_and(is_before(now.saturating_sub(DEDUP_WINDOW_MS)));
        let has_trimmed =
            generations.first().is_some_and(|first| first.start_time() < trimmed_until);
        // STORED BY 0.3.0: A trim of that version did not record its time.
        let has_trimmed =
            has_trimmed || trimmed_until == LogTime(0) && trimmed_before > LogIndex(0);
        if kind == Kind::MessageId && is_idle && has_trimmed {
            found = Some(Cleanup::AwaitsOpenSegment);
        }
    }
    found
}

/// Returns the key ranges of the state store that held the deleted generations of the indexes.
pub fn deleted_ranges(store: &StateStore) -> Vec<Range<Vec<u8>>> {
    Kind::ALL.map(|kind| kind.deleted_pages(store)).into()
}

/// Iterates over the rows of the messages that have this key hash and were indexed within the log
/// times `times`, newest first. A delayed message has one row with its timer, and another one once
/// it is enqueued. Each relocation adds a row too, so a topic with relocated messages also yields the
/// rows after `times`. The caller must not hold the state lock.
pub fn by_key(
    state: &SharedState,
    store: &StateStore,
    topic_id: TopicId,
    key_hash: u64,
    times: RangeInclusive<LogTime>,
) -> impl Iterator<Item = DedupEntry> {
    let times = if has_relocated(state, topic_id) { *times.start()..=LogTime::MAX } else { times };
    key_rows(state, store, topic_id, key_hash, times)
}

/// Iterates over the rows of a key hash that were written within `times`, newest first.
fn key_rows(
    state: &SharedState,
    store: &StateStore,
    topic_id: TopicId,
    key_hash: u64,
    times: RangeInclusive<LogTime>,
) -> impl Iterator<Item = DedupEntry> {
    let name = key_name(topic_id, key_hash);
    let newest = state.read().key_index.newest_shard(&name);
    let hours = keys::bucket(*times.start())..=keys::bucket(*times.end());
    let shards = Shard::all(store, Kind::Key, name.clone(), newest);
    let shards = shards.filter(move |shard| hours.contains(&keys::bucket(shard.start_time())));
    dedup_entries(store, name, shards).filter(move |entry| times.contains(&entry.written_at))
}

/// Returns the queue ID and offset of the latest message for `key` in a compacted topic.
pub fn latest_by_key(
    store: &StateStore,
    topic_id: TopicId,
    key: &str,
) -> Option<(QueueId, QueueOffset)> {
    let key_hashes = [command::message_group_hash(Some(key)), command::second_key_hash(key)];
    let timer = store.get(&keys::compacted_key(topic_id, key_hashes))?;
    let (record, _) = crate::timer(store, &keys::timer_at(&timer, 0))?;
    Some((record.queue_id(), record.newest?.queue_offset()))
}

/// Returns the (topic ID, queue ID, offset) of each message that is stored in the log entry at
/// `log_index` but was added to a queue by a later entry, such as a delayed message.
pub fn requeued_from(
    store: &StateStore,
    log_index: LogIndex,
) -> Vec<(TopicId, QueueId, QueueOffset)> {
    let prefix = keys::log_index_key(table::REQUEUED, log_index);
    let mut positions = Vec::new();
    store.scan(&prefix, &keys::prefix_end(&prefix), |key, _| {
        positions.push(keys::requeued_position(key));
        true
    });
    positions
}

/// Returns the half message of a pending transaction.
pub fn half_message(
    store: &StateStore,
    topic_id: TopicId,
    transaction_id: &[u8],
) -> Option<wire::HalfMessageRecord> {
    store.get(&keys::half_message_key(topic_id, transaction_id)).map(|value| decode(&value))
}

/// Returns the outcome of a transaction, if it is still retained.
pub fn transaction_outcome(
    store: &StateStore,
    topic_id: TopicId,
    transaction_id: &[u8],
) -> Option<wire::TransactionOutcomeRecord> {
    bucket_starts(store, table::TRANSACTION_OUTCOME)
        .find_map(|time| store.get(&keys::transaction_outcome_key(time, topic_id, transaction_id)))
        .map(|value| decode(&value))
}

/// Returns whether the delayed message with this timer was recalled. Returns `false` once retention
/// has deleted the record of the recall.
pub fn is_recalled(store: &StateStore, timer: &wire::Timer) -> bool {
    store.get(&keys::recalled_key(timer)).is_some()
}

/// Iterates over the hour buckets that a table spans, newest first, yielding the start of each.
fn bucket_starts(store: &StateStore, table: u8) -> impl Iterator<Item = LogTime> {
    let mut first = 0;
    store.scan(&[table], &[table + 1], |key, _| {
        first = keys::bucket_of(key);
        false
    });
    let after = store.last(&[table], &[table + 1]).map_or(0, |(key, _)| keys::bucket_of(&key) + 1);
    (first..after).rev().map(keys::bucket_start)
}

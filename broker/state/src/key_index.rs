//! Looks up messages by producer-assigned message ID or key, and transactions by ID.
//!
//! The message ID and key tables are bucketed by hour. Lookups read one bucket at a time, newest
//! first.
//!
//! The caller reads the matching messages and resolves key hash collisions.

use std::ops::ControlFlow;

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::state::StateStore;

use crate::keys::BUCKET_MS;
use crate::{DEDUP_WINDOW_MS, IndexEntry, NO_OFFSET, Sent, command, decode, keys, table};

/// A row of the message ID table, which serves both deduplication and lookups by ID.
#[derive(Clone, Copy, Debug)]
pub struct DedupEntry {
    /// The queue ID and offset, or `None` if the message was delayed or in a pending transaction,
    /// and so not yet in a queue, when the row was written.
    pub position: Option<(QueueId, QueueOffset)>,
    /// The queue ID that was returned to the producer, even if the message was not enqueued.
    pub(super) queue_id: QueueId,
    /// The time at which the row was written, as Unix time in milliseconds.
    pub time_ms: u64,
    /// The timer that enqueues the message when it is due, if the message was delayed when the row
    /// was written.
    pub timer: Option<wire::Timer>,
    /// The send ID of the latest message that reused this message ID, if there is one. That message
    /// has a row under its [`command::replacement_id`].
    pub latest_send_id: Option<u64>,
}

impl DedupEntry {
    /// Returns the result for a send that duplicates this row's message.
    pub fn to_duplicate(&self) -> Sent {
        let offset = self.position.map_or(NO_OFFSET, |(_, offset)| offset);
        Sent { queue_id: self.queue_id, offset, is_duplicate: true, timer: self.timer }
    }
}

/// The size of a row of the message ID table, without its optional timer and send ID.
const ROW_BYTES: usize = 20;

/// Encodes a row of the message ID table.
pub(super) fn encode_dedup_entry(
    sent: &Sent,
    time_ms: u64,
    latest_send_id: Option<u64>,
) -> Vec<u8> {
    let mut value = Vec::with_capacity(ROW_BYTES + keys::TIMER_BYTES);
    value.extend_from_slice(&sent.queue_id.get().to_be_bytes());
    value.extend_from_slice(&sent.offset.get().to_be_bytes());
    value.extend_from_slice(&time_ms.to_be_bytes());
    if let Some(timer) = &sent.timer {
        keys::put_timer(&mut value, timer);
    }
    if let Some(send_id) = latest_send_id {
        value.extend_from_slice(&send_id.to_be_bytes());
    }
    value
}

/// Returns all entries for a message ID, newest first.
pub fn by_message_id(store: &StateStore, topic_id: TopicId, message_id: &[u8]) -> Vec<DedupEntry> {
    let key = |time_ms| keys::message_id_key(time_ms, topic_id, message_id);
    let buckets = bucket_starts(store, table::MESSAGE_ID);
    buckets.filter_map(|time_ms| Some(decode_dedup_entry(&store.get(&key(time_ms))?))).collect()
}

/// Returns the earlier message that a send with this ID would duplicate at `now_ms`.
pub fn find_duplicate(
    store: &StateStore,
    topic_id: TopicId,
    message_id: &[u8],
    now_ms: u64,
) -> Option<DedupEntry> {
    let start_ms = now_ms.saturating_sub(DEDUP_WINDOW_MS);
    find_since(|key| store.get(key), topic_id, message_id, start_ms, now_ms)
}

/// Returns the newest entry for a message ID that was written at or after `start_ms`. `get` reads a
/// key from the state store.
pub(super) fn find_since(
    get: impl Fn(&[u8]) -> Option<Vec<u8>>,
    topic_id: TopicId,
    message_id: &[u8],
    start_ms: u64,
    now_ms: u64,
) -> Option<DedupEntry> {
    (start_ms / BUCKET_MS..=now_ms / BUCKET_MS)
        .rev()
        .filter_map(|hour| get(&keys::message_id_key(hour * BUCKET_MS, topic_id, message_id)))
        .map(|value| decode_dedup_entry(&value))
        .find(|entry| entry.time_ms >= start_ms)
}

fn decode_dedup_entry(value: &[u8]) -> DedupEntry {
    let (queue_id, offset) = (keys::queue_id_at(value, 0), keys::offset_at(value, 4));
    let has_timer = value.len() >= ROW_BYTES + keys::TIMER_BYTES;
    let send_id_at = ROW_BYTES + if has_timer { keys::TIMER_BYTES } else { 0 };
    DedupEntry {
        position: (offset != NO_OFFSET).then_some((queue_id, offset)),
        queue_id,
        time_ms: keys::u64_at(value, 12),
        timer: has_timer.then(|| keys::timer_at(value, ROW_BYTES)),
        latest_send_id: (value.len() > send_id_at).then(|| keys::u64_at(value, send_id_at)),
    }
}

/// Calls `visit` with the (queue ID, offset) of the messages that have this key hash, once per hour
/// bucket that has any, newest first, until `visit` breaks. Each call gets at most `positions_max`
/// positions.
pub fn by_key(
    store: &StateStore,
    topic_id: TopicId,
    key_hash: u64,
    positions_max: usize,
    mut visit: impl FnMut(Vec<(QueueId, QueueOffset)>) -> ControlFlow<()>,
) {
    for time_ms in bucket_starts(store, table::KEY_INDEX) {
        let prefix = keys::key_index_prefix(time_ms, topic_id, key_hash);
        let mut positions = Vec::new();
        store.scan(&prefix, &keys::prefix_end(&prefix), |key, _| {
            positions.push((keys::queue_id_at(key, 17), keys::offset_at(key, 21)));
            positions.len() < positions_max
        });
        if !positions.is_empty() && visit(positions).is_break() {
            return;
        }
    }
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

/// Returns the timer record and index entry of a message that is not enqueued yet, because it is
/// delayed or its transaction is pending.
pub fn pending_message(
    store: &StateStore,
    topic_id: TopicId,
    message_id: &[u8],
) -> Option<(wire::TimerRecord, IndexEntry)> {
    let newest = by_message_id(store, topic_id, message_id).into_iter().next()?;
    if newest.position.is_some() {
        return None;
    }
    let timer = newest.timer.or_else(|| half_message(store, topic_id, message_id)?.timer)?;
    crate::timer(store, &timer)
}

/// Returns the outcome of a transaction, if it is still retained.
pub fn transaction_outcome(
    store: &StateStore,
    topic_id: TopicId,
    transaction_id: &[u8],
) -> Option<wire::TransactionOutcomeRecord> {
    bucket_starts(store, table::TRANSACTION_OUTCOME)
        .find_map(|time_ms| {
            store.get(&keys::transaction_outcome_key(time_ms, topic_id, transaction_id))
        })
        .map(|value| decode(&value))
}

/// Returns whether the delayed message with this timer was recalled. Returns `false` once retention
/// has deleted the record of the recall.
pub fn is_recalled(store: &StateStore, timer: &wire::Timer) -> bool {
    store.get(&keys::recalled_key(timer)).is_some()
}

/// Iterates over the hour buckets that a table spans, newest first, yielding the start of each as
/// Unix time in milliseconds.
fn bucket_starts(store: &StateStore, table: u8) -> impl Iterator<Item = u64> {
    let hour = |key: &[u8]| u64::from(keys::u32_at(key, 1));
    let mut first = 0;
    store.scan(&[table], &[table + 1], |key, _| {
        first = hour(key);
        false
    });
    let after = store.last(&[table], &[table + 1]).map_or(0, |(key, _)| hour(&key) + 1);
    (first..after).rev().map(|hour| hour * BUCKET_MS)
}

//! Looking messages up by what their producers called them: ids and keys.
//!
//! Both tables are kept in hours, and so are read an hour at a time, the newest first.
//!
//! Not here: reading messages, and telling two keys with one hash apart (`admin::find`).

use std::ops::ControlFlow;

use raftmq_proto::raftmq as wire;
use raftmq_raft_store::state::StateStore;

use super::DEDUP_WINDOW_MS;
use super::IndexEntry;
use super::NO_OFFSET;
use super::decode;
use super::keys;
use super::keys::BUCKET_MS;
use super::table;
use crate::state::command;

/// What is remembered of a message id.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Remembered {
    /// Queue and offset; `None`: it was in no queue then.
    pub(crate) position: Option<(u32, u64)>,
    /// The queue that its sender was told, also without a position.
    pub(super) queue_id: u32,
    pub(crate) time_ms: u64,
    /// Set when it was delayed then.
    pub(crate) timer: Option<wire::Timer>,
}

/// Everything that is remembered of a message id, the newest first.
pub(crate) fn by_message_id(
    store: &StateStore,
    topic_id: u32,
    message_id: &[u8],
) -> Vec<Remembered> {
    let key = |time_ms| keys::message_id_key(time_ms, topic_id, message_id);
    let hours = hours(store, table::MESSAGE_ID);
    hours.filter_map(|time_ms| Some(remembered(&store.get(&key(time_ms))?))).collect()
}

/// The message of which a send with this id would be a repetition at `now_ms`.
pub(crate) fn in_window(
    store: &StateStore,
    topic_id: u32,
    message_id: &[u8],
    now_ms: u64,
) -> Option<Remembered> {
    let start_ms = now_ms.saturating_sub(DEDUP_WINDOW_MS);
    since(|key| store.get(key), topic_id, message_id, start_ms, now_ms)
}

/// The newest that is remembered of a message id from `start_ms` on. `get` reads the tables.
pub(super) fn since(
    get: impl Fn(&[u8]) -> Option<Vec<u8>>,
    topic_id: u32,
    message_id: &[u8],
    start_ms: u64,
    now_ms: u64,
) -> Option<Remembered> {
    (start_ms / BUCKET_MS..=now_ms / BUCKET_MS)
        .rev()
        .filter_map(|hour| get(&keys::message_id_key(hour * BUCKET_MS, topic_id, message_id)))
        .map(|value| remembered(&value))
        .find(|it| it.time_ms >= start_ms)
}

fn remembered(value: &[u8]) -> Remembered {
    let (queue_id, offset) = (keys::u32_at(value, 0), keys::u64_at(value, 4));
    Remembered {
        position: (offset != NO_OFFSET).then_some((queue_id, offset)),
        queue_id,
        time_ms: keys::u64_at(value, 12),
        timer: (value.len() > 20).then(|| keys::timer_at(value, 20)),
    }
}

/// Calls `visit` with the positions of one hour that have a key with this hash, an hour at a time and the
/// newest first, until it breaks. An hour with more than `positions_max` is not told in full.
pub(crate) fn by_key(
    store: &StateStore,
    topic_id: u32,
    key_hash: u64,
    positions_max: usize,
    mut visit: impl FnMut(Vec<(u32, u64)>) -> ControlFlow<()>,
) {
    for time_ms in hours(store, table::KEY) {
        let prefix = keys::key_prefix(time_ms, topic_id, key_hash);
        let mut positions = Vec::new();
        store.scan(&prefix, &keys::end_of(&prefix), |key, _| {
            positions.push((keys::u32_at(key, 17), keys::u64_at(key, 21)));
            positions.len() < positions_max
        });
        if !positions.is_empty() && visit(positions).is_break() {
            return;
        }
    }
}

/// Queue id and offset of the message that a compacted topic has of a key.
pub(crate) fn newest(store: &StateStore, topic_id: u32, key: &str) -> Option<(u32, u64)> {
    let key_hashes = [command::message_group_hash(Some(key)), command::second_key_hash(key)];
    let timer = store.get(&keys::newest_key(topic_id, key_hashes))?;
    let (record, _) = super::timer(store, &keys::timer_at(&timer, 0))?;
    Some((record.queue_id, record.newest?.queue_offset))
}

/// Topic id, queue id and offset of everything whose record lies in that entry and that came into its
/// queue with a later one.
pub(crate) fn moved_of(store: &StateStore, log_index: u64) -> Vec<(u32, u32, u64)> {
    let mut prefix = vec![table::MOVED];
    prefix.extend_from_slice(&log_index.to_be_bytes());
    let mut positions = Vec::new();
    store.scan(&prefix, &keys::end_of(&prefix), |key, _| {
        positions.push((keys::u32_at(key, 9), keys::u32_at(key, 13), keys::u64_at(key, 17)));
        true
    });
    positions
}

/// The half message of a transaction that is pending.
pub(crate) fn half(
    store: &StateStore,
    topic_id: u32,
    transaction_id: &[u8],
) -> Option<wire::HalfRecord> {
    store.get(&keys::half_key(topic_id, transaction_id)).map(|value| decode(&value))
}

/// The timer of a message that is in no queue yet, and where it lies: it is delayed, or its producer has not decided.
pub(crate) fn waiting(
    store: &StateStore,
    topic_id: u32,
    message_id: &[u8],
) -> Option<(wire::TimerRecord, IndexEntry)> {
    let newest = by_message_id(store, topic_id, message_id).into_iter().next()?;
    if newest.position.is_some() {
        return None;
    }
    let timer = newest.timer.or_else(|| half(store, topic_id, message_id)?.timer)?;
    super::timer(store, &timer)
}

/// How a transaction ended, as far as that is remembered.
pub(crate) fn ended(
    store: &StateStore,
    topic_id: u32,
    transaction_id: &[u8],
) -> Option<wire::EndedRecord> {
    hours(store, table::ENDED)
        .find_map(|time_ms| store.get(&keys::ended_key(time_ms, topic_id, transaction_id)))
        .map(|value| decode(&value))
}

/// Whether a delayed message was taken back, as far as that is remembered.
pub(crate) fn is_recalled(store: &StateStore, timer: &wire::Timer) -> bool {
    store.get(&keys::recalled_key(timer)).is_some()
}

/// The hours that a table reaches over, as milliseconds since 1970, the newest first.
fn hours(store: &StateStore, table: u8) -> impl Iterator<Item = u64> {
    let hour = |key: &[u8]| u64::from(keys::u32_at(key, 1));
    let mut first = 0;
    store.scan(&[table], &[table + 1], |key, _| {
        first = hour(key);
        false
    });
    let after = store.last(&[table], &[table + 1]).map_or(0, |(key, _)| hour(&key) + 1);
    (first..after).rev().map(|hour| hour * BUCKET_MS)
}

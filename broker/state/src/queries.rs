//! Reads the parts of the state that only the store holds. No function needs the state lock.

use std::ops::Range;

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::state::StateStore;

use crate::keys::{self, HalfMessageKey, table};
use crate::{Delivery, IndexEntry, NextDue, Queue, TimeScale, decode, first_index_entry};

/// Returns up to `count` offsets, starting at `from`, of the blocked messages of a message group.
///
/// To preserve FIFO order, a consumer group's cursor may skip messages and deliver them later. Of
/// the skipped messages of one message group, all but the first are *blocked*.
pub fn blocked_offsets(
    store: &StateStore,
    ids: GroupTopic,
    queue_id: QueueId,
    message_group_hash: u64,
    from: QueueOffset,
    count: usize,
) -> Vec<QueueOffset> {
    let key = |offset| keys::blocked_key(ids, queue_id, message_group_hash, offset);
    let mut offsets = Vec::new();
    store.scan(&key(from), &key(QueueOffset::MAX), |key, _| {
        offsets.push(keys::blocked_key_offset(key));
        offsets.len() < count
    });
    offsets
}

/// Binary-searches a queue for the first offset whose message satisfies `predicate`, and returns
/// the end of the queue if there is none.
///
/// All non-matching messages must precede all matching ones. `first_in_range` returns the first
/// index entry in an offset range.
pub fn search_queue(
    queue: Queue,
    first_in_range: impl Fn(QueueOffset, QueueOffset) -> Option<(QueueOffset, IndexEntry)>,
    predicate: impl Fn(&IndexEntry) -> bool,
) -> QueueOffset {
    let mut low = queue.min;
    let mut high = queue.max;
    while low < high {
        let middle = low + (high - low) / 2;
        match first_in_range(middle, high) {
            Some((offset, entry)) if !predicate(&entry) => low = offset + 1,
            // A missing entry was either removed or appended by the log entry being applied, whose
            // writes are not in the store yet.
            _ => high = middle,
        }
    }
    low
}

/// Returns the first offset in a queue whose message was stored at or after the log time
/// `time`.
pub fn offset_at(
    store: &StateStore,
    topic_id: TopicId,
    queue_id: QueueId,
    queue: Queue,
    time: LogTime,
) -> QueueOffset {
    let first = |from, to| first_index_entry(store, topic_id, queue_id, from, to);
    search_queue(queue, first, |entry| entry.stored_at >= time)
}

/// Counts the messages at `offsets`. It scans only the part of the queue that may have holes.
pub fn count_messages(
    store: &StateStore,
    ids: TopicQueue,
    queue: Queue,
    offsets: Range<QueueOffset>,
) -> u64 {
    let from = offsets.start.max(queue.min);
    let to = offsets.end.min(queue.max).max(from);
    let holes_end = match queue.compacted_count {
        Some(count) if from == queue.min && to == queue.max => return count,
        Some(_) => to,
        None => queue.holes_end.clamp(from, to),
    };
    let mut count = to - holes_end;
    if from < holes_end {
        crate::index_entries(store, ids.topic, ids.queue, from, holes_end, |_, _| {
            count += 1;
            true
        });
    }
    count
}

/// Calls `visit` with the topic ID, transaction ID and record of each half message until it returns
/// `false`. A `topic_id` of `None` selects all topics.
pub fn half_messages(
    store: &StateStore,
    topic_id: Option<TopicId>,
    mut visit: impl FnMut(TopicId, &[u8], wire::HalfMessageRecord) -> bool,
) {
    let prefix =
        topic_id.map_or(vec![table::HALF_MESSAGE], |id| keys::key(table::HALF_MESSAGE, id));
    store.scan(&prefix, &keys::prefix_end(&prefix), |key, value| {
        let HalfMessageKey { topic_id, transaction_id } = HalfMessageKey::decode(key);
        visit(topic_id, transaction_id, decode(value))
    });
}

/// Calls `visit`, in log order, for each timer whose message record is in the log index range
/// `entries`, until it returns `false`.
pub fn timers_in_log(
    store: &StateStore,
    entries: Range<LogIndex>,
    mut visit: impl FnMut(wire::Timer) -> bool,
) {
    let key = |index| keys::log_index_key(table::TIMER_BY_LOG, index);
    store.scan(&key(entries.start), &key(entries.end), |key, _| visit(keys::timer_by_log(key)));
}

/// Returns the record of a timer and the index entry of its message.
pub fn timer(store: &StateStore, timer: &wire::Timer) -> Option<(wire::TimerRecord, IndexEntry)> {
    store.get(&keys::timer_key(timer)).map(|value| decode_timer_record(&value))
}

/// Calls `visit`, ordered by scale and due time, for each timer from `next_due` on, until it
/// returns `false`. Skips timers that never fire. Each live message of a compacted topic has a
/// timer, because retention copies messages with timers to the log's tail instead of deleting them.
pub fn timers_from(
    store: &StateStore,
    next_due: NextDue,
    mut visit: impl FnMut(wire::Timer, wire::TimerRecord, IndexEntry) -> bool,
) {
    let mut continues = true;
    for scale in TimeScale::ALL {
        let first = next_due.get(scale);
        timers_starting_at(store, &first, |timer, record, entry| {
            continues = continues && visit(timer, record, entry);
            continues
        });
    }
}

/// Like `timers_from`, but visits only the scale of `from`. It starts at a specific timer, because
/// very many timers may be due in the same millisecond.
pub fn timers_starting_at(
    store: &StateStore,
    from: &wire::Timer,
    mut visit: impl FnMut(wire::Timer, wire::TimerRecord, IndexEntry) -> bool,
) {
    let end =
        wire::Timer { due_ms: TimeScale::of(from.due_ms).due_times().end, ..Default::default() };
    store.scan(&keys::timer_key(from), &keys::timer_key(&end), |key, value| {
        let (record, entry) = decode_timer_record(value);
        visit(keys::timer(key), record, entry)
    });
}

/// Counts the messages before `offset` that are blocked behind a deferred message of their message
/// group. It reads the keys of all blocked messages of the queue.
pub fn count_blocked_before(
    store: &StateStore,
    ids: GroupTopic,
    queue_id: QueueId,
    offset: QueueOffset,
) -> u64 {
    let mut count = 0;
    keys::scan_blocked(store, ids, queue_id, |_, blocked| count += u64::from(blocked < offset));
    count
}

pub(crate) fn decode_timer_record(value: &[u8]) -> (wire::TimerRecord, IndexEntry) {
    let record: wire::TimerRecord = decode(value);
    let entry = IndexEntry::decode(&record.entry);
    (record, entry)
}

/// Calls `visit`, in log order, for each *requeued* message whose record is in `entries`. The record of
/// such a message is not in the log entry that enqueued it, because the message was delayed, transactional,
/// dead-lettered or relocated.
pub fn requeued_in(
    store: &StateStore,
    entries: Range<LogIndex>,
    mut visit: impl FnMut(TopicQueue, QueueOffset, IndexEntry),
) {
    let bound = |index| keys::log_index_key(table::REQUEUED, index);
    store.scan(&bound(entries.start), &bound(entries.end), |key, _| {
        let (topic_id, queue_id, offset) = keys::requeued_position(key);
        // A row outlives its message until its segment is cleaned.
        let entry = crate::index_entry(store, topic_id, queue_id, offset);
        if let Some(entry) = entry.filter(|entry| entry.log_index == keys::log_index(key)) {
            visit(TopicQueue::new(topic_id, queue_id), offset, entry);
        }
        true
    });
}

/// Returns up to `count` records of the data losses that an operator accepted at or after
/// `log_index`.
pub fn losses(store: &StateStore, log_index: LogIndex, count: usize) -> Vec<wire::LossRecord> {
    let mut losses = Vec::new();
    store.scan(&keys::log_index_key(table::LOSS, log_index), &[table::LOSS + 1], |_, value| {
        losses.push(decode(value));
        losses.len() < count
    });
    losses
}

/// Calls `visit` for each of a consumer group's waiting retries within `offsets` of a queue, until it
/// returns `false`.
pub fn waiting_retries(
    store: &StateStore,
    ids: GroupTopic,
    queue_id: QueueId,
    offsets: Range<QueueOffset>,
    mut visit: impl FnMut(QueueOffset, Delivery) -> bool,
) {
    let key = |offset| keys::retry_key(ids, queue_id, offset);
    store.scan(&key(offsets.start), &key(offsets.end), |key, value| {
        visit(keys::delivery_offset(key), decode::<wire::InflightRecord>(value).into())
    });
}

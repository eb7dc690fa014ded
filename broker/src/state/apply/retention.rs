//! Retention: trims old messages from their queues and deletes the related lookup records.
//!
//! The leader chooses what to trim from a state that pending entries may change. A trim that would
//! delete a message that a consumer now holds is therefore a no-op.

use std::collections::BTreeMap;
use std::ops::Range;

use raftmq_proto::raftmq as wire;
use raftmq_raft_store::state::StateStore;

use super::CommandReply;
use super::Outcome;
use super::RELEASED_MAX;
use super::State;
use super::Step;
use super::keys;
use super::table;
use crate::state;
use crate::state::DEDUP_WINDOW_MS;
use crate::state::ENDED_WINDOW_MS;
use crate::state::First;
use crate::state::IndexEntry;
use crate::state::MOVED_LOOKED_AT_MAX;
use crate::state::Queue;
use crate::state::READ_ON_MAX;
use crate::state::SharedState;
use crate::state::command::CHANGES_MAX;

/// The work budget of one trim, which blocks all other commands; see [`TrimWork`].
const TRIMMED_LOOKS_MAX: usize = 1000;
const GROUPS_MIN: usize = 5;
/// The maximum number of keys to delete individually instead of by range. Every range tombstone
/// slows later reads of the store.
pub(super) const DELETED_SINGLY_MAX: usize = 64;

/// The budget that one trim has used. Each trimmed queue costs one unit per consumer group of its
/// topic, and at least [`GROUPS_MIN`], so a trim covers at most 200 queues.
#[derive(Default)]
pub(crate) struct TrimWork(usize);

impl TrimWork {
    /// Charges for one queue of this topic and returns whether it fits in the budget. The first
    /// queue always fits.
    pub(crate) fn add(&mut self, state: &State, topic_id: u32) -> bool {
        let groups = state.consumptions.of_topic(topic_id).take(TRIMMED_LOOKS_MAX).count();
        self.0 += groups.max(GROUPS_MIN);
        self.0 <= TRIMMED_LOOKS_MAX
    }
}

impl Step<'_> {
    pub(super) fn trim(&mut self, state: &mut State, command: &wire::Trim) -> Outcome {
        self.trim_expired(state);
        let before = command.before_log_index;
        let mut cuts = self.cuts(state, before);
        let partly = shorten(state, &mut cuts);
        if is_held(state, &cuts, command.held_since_ms) {
            // A consumer now holds an affected message. The leader will reevaluate the trim.
            return Ok(CommandReply::Done);
        }
        for ((topic_id, queue_id), min) in cuts {
            self.trim_queue(state, topic_id, queue_id, min);
        }
        if let Some(count) = partly.or_else(|| self.forget_moved(state, before)) {
            // The next trim continues the work.
            return Ok(CommandReply::Moved { count });
        }
        state.trimmed_before = state.trimmed_before.max(before);
        self.forget(table::MESSAGE_ID, command.stored_before_ms, DEDUP_WINDOW_MS);
        self.forget(table::KEY, command.stored_before_ms, 0);
        self.forget(table::ENDED, u64::MAX, ENDED_WINDOW_MS);
        self.forget(table::RECALLED, u64::MAX, DEDUP_WINDOW_MS);
        self.batch.put(&[table::COUNTERS], &state.counters());
        Ok(CommandReply::Done)
    }

    /// Trims only the listed queues, ahead of a full trim.
    pub(super) fn trim_queues(
        &mut self,
        state: &mut State,
        command: &wire::TrimQueues,
    ) -> CommandReply {
        let mut cuts = BTreeMap::new();
        for Look { topic_id, queue_id, queue, .. } in looks_at(state, &command.queues) {
            let min = first_kept(queue, command.before_log_index, |from, to, visit| {
                self.index_entries((topic_id, queue_id), from, to, visit);
            });
            if min != queue.min {
                cuts.insert((topic_id, queue_id), min);
            }
        }
        let partly = shorten_to(state, &mut cuts, CHANGES_MAX);
        if is_held(state, &cuts, command.held_since_ms) {
            return CommandReply::Done;
        }
        for ((topic_id, queue_id), min) in cuts {
            self.trim_queue(state, topic_id, queue_id, min);
        }
        partly.map_or(CommandReply::Done, |count| CommandReply::Moved { count })
    }

    /// Trims messages that have exceeded their topic's retention period. This frees no disk space:
    /// segments hold messages of all topics and follow the node's retention settings.
    fn trim_expired(&mut self, state: &mut State) {
        // Sort the expired queues, so that every replica picks the same ones if they exceed the
        // budget.
        state.note_expired(self.time_ms);
        let known = &*state;
        let cuts = looks_by_age(known, self.time_ms).filter_map(|look| {
            let Look { topic_id, queue_id, queue, stored_before_ms } = look;
            let first = |from, to| self.first_index_entry(topic_id, queue_id, from, to);
            let old = state::first_where(queue, first, |it| it.stored_ms >= stored_before_ms);
            Some(((topic_id, queue_id), look.cut(known, old)?))
        });
        let mut work = TrimWork::default();
        let cuts = cuts.take_while(|((topic_id, _), _)| work.add(known, *topic_id));
        let mut cuts: BTreeMap<(u32, u32), u64> = cuts.collect();
        shorten(state, &mut cuts);
        for ((topic_id, queue_id), min) in cuts {
            self.trim_queue(state, topic_id, queue_id, min);
        }
    }

    /// Returns the new minimum offset of each queue, by (topic ID, queue ID), that changes when all
    /// messages enqueued before log index `before` are trimmed.
    fn cuts(&self, state: &mut State, before: u64) -> BTreeMap<(u32, u32), u64> {
        let mut cuts = BTreeMap::new();
        for (index, topic_id, queue_id) in Vec::from_iter(state.older_than(before, (0, 0, 0))) {
            let queue = state.topics.get(&topic_id).and_then(|topic| topic.queue(queue_id));
            let Some(queue) = queue.copied() else {
                // This is a lite topic of a deleted topic. Unlist it so that later trims skip it.
                state.oldest.remove(&(index, topic_id, queue_id));
                continue;
            };
            let min = first_kept(queue, before, |from, to, visit| {
                self.index_entries((topic_id, queue_id), from, to, visit);
            });
            if min != queue.min {
                cuts.insert((topic_id, queue_id), min);
            } else {
                // The oldest messages were removed individually. Update the head so that the next
                // trim skips this queue.
                let first = self.first_of(topic_id, queue_id, queue);
                state.set_first(topic_id, queue_id, first);
            }
        }
        cuts
    }

    /// Catches a restored topic up on the trims that it missed while deleted, and adds its queues
    /// back to the retention indexes.
    pub(super) fn trim_restored(&mut self, state: &mut State, topic_id: u32) {
        let Some(topic) = state.topics.get(&topic_id) else { return };
        let queues = topic.queues_from(0).filter(|(_, it)| it.min < it.max && it.newest.is_none());
        for (queue_id, queue) in Vec::from_iter(queues.map(|(queue_id, it)| (queue_id, *it))) {
            let before = state.trimmed_before;
            // The recorded head is a lower bound for the first message, so most queues need no
            // read.
            if queue.first.enqueued_index >= before {
                state.set_first(topic_id, queue_id, Some(queue.first));
                continue;
            }
            let min = first_kept(queue, before, |from, to, visit| {
                self.index_entries((topic_id, queue_id), from, to, visit);
            });
            if min == queue.min {
                state.set_first(topic_id, queue_id, self.first_of(topic_id, queue_id, queue));
            } else {
                self.trim_queue(state, topic_id, queue_id, min);
            }
        }
    }

    /// Reads the head of a queue from the store. Returns `None` if the queue is empty.
    fn first_of(&self, topic_id: u32, queue_id: u32, queue: Queue) -> Option<First> {
        match self.first_index_entry(topic_id, queue_id, queue.min, queue.max) {
            Some((_, entry)) => Some(First::of(&entry)),
            // Messages appended by this entry are not in the store yet.
            None => (queue.min < queue.max)
                .then_some(First { enqueued_index: self.position.index, stored_ms: self.time_ms }),
        }
    }

    /// Deletes the hour buckets of a table that end before `before_ms` and are older than
    /// `window_ms`.
    fn forget(&mut self, table: u8, before_ms: u64, window_ms: u64) {
        let bucket = before_ms.min(self.time_ms.saturating_sub(window_ms)) / keys::BUCKET_MS;
        let (from, to) = ([table], keys::key(table, &[bucket as u32]));
        let mut is_empty = true;
        self.scan(&from, &to, |_| {
            is_empty = false;
            false
        });
        match is_empty {
            // Most trims find nothing. Avoid a range tombstone, which would slow later reads.
            true => self.batch.delete_range_of(&from, &to, &[]),
            false => self.batch.delete_range(&from, &to),
        }
    }

    /// Deletes the keys of `offsets`, which must be the only keys in `range`.
    pub(super) fn delete_offsets(
        &mut self,
        offsets: impl Iterator<Item = u64>,
        range: Range<u64>,
        key: impl Fn(u64) -> Vec<u8>,
    ) {
        self.delete_keys(offsets.map(&key), key(range.start)..key(range.end));
    }

    /// Deletes `keys`, which must be the only keys in `range`.
    fn delete_keys(&mut self, keys: impl Iterator<Item = Vec<u8>>, range: Range<Vec<u8>>) {
        let few = Vec::from_iter(keys.take(DELETED_SINGLY_MAX + 1));
        if few.len() <= DELETED_SINGLY_MAX {
            few.iter().for_each(|key| self.batch.delete(key));
        } else {
            self.batch.delete_range(&range.start, &range.end);
        }
    }

    /// Deletes all keys with this prefix. `keys` must include every such key that may exist.
    pub(super) fn delete_all(&mut self, prefix: &[u8], keys: impl Iterator<Item = Vec<u8>>) {
        let (few, end) = (Vec::from_iter(keys.take(DELETED_SINGLY_MAX + 1)), keys::end_of(prefix));
        if few.len() <= DELETED_SINGLY_MAX {
            self.batch.delete_range_of(prefix, &end, &few);
        } else {
            self.batch.delete_range(prefix, &end);
        }
    }

    /// Deletes all keys with this prefix, finding them with a scan. The table must be written
    /// through [`Self::set`], so that the scan sees this entry's writes.
    pub(super) fn delete_found(&mut self, prefix: &[u8]) {
        let mut found = Vec::new();
        self.scan(prefix, &keys::end_of(prefix), |key| {
            found.push(key.to_vec());
            found.len() <= DELETED_SINGLY_MAX
        });
        self.delete_all(prefix, found.into_iter());
    }

    fn trim_queue(&mut self, state: &mut State, topic_id: u32, queue_id: u32, min: u64) {
        let Some(topic) = state.topics.get_mut(&topic_id) else { return };
        let Some(queue) = topic.queue_mut(queue_id) else { return };
        assert!(
            (queue.min..=queue.max).contains(&min),
            "trim offset {min} is out of range for queue {queue_id} of topic {topic_id}: {queue:?}"
        );
        let key = |offset| keys::offset_key(table::INDEX, &[topic_id, queue_id], offset);
        self.delete_offsets(queue.min..min, queue.min..min, key);
        queue.min = min;
        let queue = *queue;
        self.put_queue(topic_id, queue_id, queue);
        state.set_first(topic_id, queue_id, self.first_of(topic_id, queue_id, queue));
        if state::is_lite(queue_id) {
            self.put_lite(state, topic_id, queue_id);
        }
        self.skip_trimmed(state, topic_id, queue_id, min);
    }

    /// Deletes a bounded number of stale rows from the table of requeued index entries. Returns
    /// their number if more may remain for the next trim.
    ///
    /// The scan stops at the first live row. The log is retained from that row's record onward (see
    /// [`State::needed_from`]), and later rows are retained equally long.
    fn forget_moved(&mut self, state: &State, before: u64) -> Option<u64> {
        // Also stop at the first row that this entry wrote. It is not in the store yet, and a range
        // deletion would remove it.
        let moved_now = self.written.range(vec![table::MOVED]..).find(|(_, value)| value.is_some());
        let mut gone = Vec::new();
        state::moved_before(self.store, before, |key, moved| {
            let stays = !state.is_gone(&moved, before)
                || moved_now.is_some_and(|(first, _)| key > first.as_slice());
            if !stays {
                gone.push(key.to_vec());
            }
            !stays && gone.len() < MOVED_LOOKED_AT_MAX
        });
        let (count, range) = (gone.len(), gone.first()?.clone()..keys::end_of(gone.last()?));
        self.delete_keys(gone.into_iter(), range);
        (count == MOVED_LOOKED_AT_MAX).then_some(count as u64)
    }

    pub(super) fn put_queue(&mut self, topic_id: u32, queue_id: u32, queue: Queue) {
        let mut value = queue.min.to_be_bytes().to_vec();
        value.extend_from_slice(&queue.max.to_be_bytes());
        value.push(queue.holes.into());
        if let Some(newest) = queue.newest {
            value.extend_from_slice(&newest.count.to_be_bytes());
            value.extend_from_slice(&newest.bytes.to_be_bytes());
        }
        self.batch.put(&keys::key(table::QUEUE, &[topic_id, queue_id]), &value);
    }

    /// Advances the cursors of all consumer groups past the trimmed offsets and drops their
    /// deliveries.
    fn skip_trimmed(&mut self, state: &mut State, topic_id: u32, queue_id: u32, min: u64) {
        for ids in Vec::from_iter(state.consumptions.ids_of_topic(topic_id)) {
            let Some(progress) = state.consumption(ids).progress_mut(queue_id) else { continue };
            let lost: Vec<u64> =
                progress.inflight.range(..min).map(|(offset, _)| *offset).collect();
            let moves = progress.next_offset < min;
            let unconsumed = progress.unconsumed_count() + min.saturating_sub(progress.next_offset);
            progress.next_offset = progress.next_offset.max(min);
            for offset in lost {
                self.remove_delivery(state, ids, queue_id, offset);
            }
            if moves {
                self.put_progress(state, ids, queue_id);
            }
            let consumption = state.consumption(ids);
            let left = consumption.progress(queue_id).map_or(0, state::Progress::unconsumed_count);
            let count = unconsumed.saturating_sub(left);
            consumption.add_expired(self.position.term, count, self.time_ms);
        }
    }
}

/// Returns the first offset that remains when all messages enqueued before log index `before` are
/// trimmed. `read` visits the index entries in an offset range until its callback returns `false`.
fn first_kept(
    queue: Queue,
    before: u64,
    read: impl Fn(u64, u64, &mut dyn FnMut(u64, IndexEntry) -> bool),
) -> u64 {
    let kept = |entry: &IndexEntry| entry.enqueued_index() >= before;
    // Scan a few entries before resorting to binary search: when many queues are trimmed, each
    // loses only a few messages.
    let (mut min, mut count) = (queue.min, 0);
    read(queue.min, queue.max, &mut |offset, entry| {
        if kept(&entry) {
            return false;
        }
        (min, count) = (offset + 1, count + 1);
        count < READ_ON_MAX
    });
    if count < READ_ON_MAX {
        return min;
    }
    let first = |from, to| {
        let mut first = None;
        read(from, to, &mut |offset, entry| {
            first = Some((offset, entry));
            false
        });
        first
    };
    state::first_where(Queue { min, ..queue }, first, kept)
}

/// A queue that a trim searches for the first message to retain.
#[derive(Clone, Copy)]
pub(crate) struct Look {
    topic_id: u32,
    queue_id: u32,
    queue: Queue,
    /// The age cutoff: messages stored before this time are trimmed. If 0, the trim's log index is
    /// the cutoff instead.
    stored_before_ms: u64,
}

/// Returns a trim candidate for each listed queue that exists and is not compacted.
pub(crate) fn looks_at(state: &State, queues: &[wire::QueueId]) -> Vec<Look> {
    let looks = queues.iter().filter_map(|&wire::QueueId { topic_id, queue_id }| {
        let queue = *state.topics.get(&topic_id)?.queue(queue_id)?;
        queue.newest.is_none().then_some(Look { topic_id, queue_id, queue, stored_before_ms: 0 })
    });
    looks.collect()
}

/// Returns the queues that may contain messages enqueued before log index `before`.
pub(crate) fn looks_by_index(state: &State, before: u64) -> Vec<Look> {
    let looks = state.older_than(before, (0, 0, 0)).filter_map(|(_, topic_id, queue_id)| {
        let queue = *state.topics.get(&topic_id)?.queue(queue_id)?;
        Some(Look { topic_id, queue_id, queue, stored_before_ms: 0 })
    });
    looks.collect()
}

/// Iterates over the queues that have messages older than their topic's retention period. Queues
/// without expired messages cost nothing.
fn looks_by_age(state: &State, time_ms: u64) -> impl Iterator<Item = Look> + '_ {
    let mut holder = LastHolder::default();
    state.expired(time_ms).filter_map(move |ids| Look::by_age(state, ids, time_ms, &mut holder))
}

/// The ID of the consumer group that was last found to pin the first message of a queue. A slow
/// group pins many queues, so checking it first avoids checking the topic's other groups. The hint
/// never affects results.
#[derive(Default)]
pub(crate) struct LastHolder(u32);

impl LastHolder {
    /// Returns whether any group holds the first message of the queue or has held it since
    /// `stored_before_ms`, and remembers that group.
    fn find(&mut self, state: &State, look: &Look) -> bool {
        let Look { topic_id, queue_id, queue, stored_before_ms } = *look;
        let last = state.consumptions.get(&(self.0, topic_id)).map(|it| ((self.0, topic_id), it));
        let all = std::iter::once_with(|| state.consumptions.of_topic(topic_id)).flatten();
        let found = last.into_iter().chain(all).find(|(_, consumption)| {
            let progress = consumption.progress(queue_id);
            progress.is_some_and(|it| it.first_held(queue.min + 1, stored_before_ms).is_some())
        });
        found.inspect(|((group_id, _), _)| self.0 = *group_id).is_some()
    }
}

impl Look {
    /// Returns a candidate for trimming by age. Returns `None`, without reading the store, if the
    /// queue has no expired message or a group pins its first message.
    fn by_age(
        state: &State,
        (topic_id, queue_id): (u32, u32),
        time_ms: u64,
        holder: &mut LastHolder,
    ) -> Option<Self> {
        let topic = state.topics.get(&topic_id)?;
        let queue = *topic.queue(queue_id)?;
        let stored_before_ms = time_ms.saturating_sub(topic.record.retention_ms);
        let look = Self { topic_id, queue_id, queue, stored_before_ms };
        let is_old = queue.min < queue.max && queue.first.stored_ms < stored_before_ms;
        (is_old && !holder.find(state, &look) && look.cut(state, queue.min + 1).is_some())
            .then_some(look)
    }

    /// Returns the new minimum offset, given that the messages before offset `old` have expired, or
    /// `None` if nothing can be trimmed. Messages that a group holds, or has held since
    /// `stored_before_ms`, are retained.
    fn cut(&self, state: &State, old: u64) -> Option<u64> {
        let Self { topic_id, queue_id, queue, stored_before_ms } = *self;
        // One trim cannot remove more deliveries than this, so the rest need not be checked.
        let (old, _) = state.consumptions.reach(topic_id, queue_id, old, RELEASED_MAX);
        let groups = state.consumptions.of_topic(topic_id);
        let held =
            groups.filter_map(|(_, it)| it.progress(queue_id)?.first_held(old, stored_before_ms));
        Some(held.fold(old, u64::min)).filter(|min| *min > queue.min)
    }
}

/// Returns whether a trim at `time_ms` would remove expired messages from the queue `ids`, given as
/// (topic ID, queue ID). This also warms the store's cache for that trim.
pub(crate) fn is_expired(
    state: &SharedState,
    store: &StateStore,
    ids: (u32, u32),
    time_ms: u64,
    holder: &mut LastHolder,
) -> bool {
    let look = Look::by_age(&state.read(), ids, time_ms, holder);
    look.is_some_and(|look| {
        let Look { topic_id, queue_id, queue, stored_before_ms } = look;
        let old = state::offset_at(store, topic_id, queue_id, queue, stored_before_ms);
        look.cut(&state.read(), old).is_some()
    })
}

/// Warms the store's cache with the index entries that a trim up to log index `before` will read in
/// these queues.
pub(crate) fn read_ahead(store: &StateStore, before: u64, looks: &[Look]) {
    for &Look { topic_id, queue_id, queue, stored_before_ms } in looks {
        let min = match stored_before_ms {
            0 => first_kept(queue, before, |from, to, visit| {
                state::index_entries(store, topic_id, queue_id, from, to, visit);
            }),
            _ => state::offset_at(store, topic_id, queue_id, queue, stored_before_ms),
        };
        state::first_index_entry(store, topic_id, queue_id, min, queue.max);
    }
}

/// Prefetches the data that `command` will read before the write lock is taken, so that readers do
/// not wait for a slow disk.
pub(super) fn prepare(state: &SharedState, store: &StateStore, command: &wire::Trim, time_ms: u64) {
    let before = command.before_log_index;
    let looks = {
        let state = state.read();
        let mut looks = looks_by_index(&state, before);
        let by_age = looks_by_age(&state, time_ms.max(state.time_ms));
        let mut work = TrimWork::default();
        looks.extend(by_age.take_while(|look| work.add(&state, look.topic_id)));
        looks
    };
    read_ahead(store, before, &looks);
    let mut count = 0;
    state::moved_before(store, before, |_, moved| {
        count += 1;
        moved.enqueued_index < before && count < MOVED_LOOKED_AT_MAX
    });
}

/// Shortens the cuts so that one entry removes at most about `RELEASED_MAX` deliveries. Returns the
/// number of deliveries to remove if any cut was shortened.
fn shorten(state: &State, cuts: &mut BTreeMap<(u32, u32), u64>) -> Option<u64> {
    shorten_to(state, cuts, RELEASED_MAX)
}

/// Shortens the cuts so that they remove at most about `max` deliveries; see `Consumptions::reach`.
/// Returns the number of deliveries to remove if any cut was shortened.
fn shorten_to(state: &State, cuts: &mut BTreeMap<(u32, u32), u64>, max: usize) -> Option<u64> {
    let (mut count, mut is_all) = (0, true);
    for ((topic_id, queue_id), min) in cuts {
        let room = max.saturating_sub(count);
        let (reach, lost) = state.consumptions.reach(*topic_id, *queue_id, *min, room);
        is_all &= reach == *min;
        *min = reach;
        count += lost;
    }
    (!is_all).then_some(count as u64)
}

/// Returns whether a consumer group holds a message that the cuts would remove. The group may have
/// received it after the leader proposed the trim.
fn is_held(state: &State, cuts: &BTreeMap<(u32, u32), u64>, since_ms: u64) -> bool {
    cuts.iter().any(|((topic_id, queue_id), min)| {
        let mut groups = state.consumptions.of_topic(*topic_id);
        groups.any(|(_, consumption)| {
            let progress = consumption.progress(*queue_id);
            progress.is_some_and(|it| it.first_held(*min, since_ms).is_some())
        })
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn a_queue_whose_first_message_a_consumer_holds_is_not_read() {
        let mut state = State::default();
        let (id, queue_count, retention_ms) = (1, 2, 10);
        let record = wire::TopicRecord { id, queue_count, retention_ms, ..Default::default() };
        state.insert_topic(record);
        for queue_id in [0, 1] {
            state.topics.get_mut(&id).unwrap().queue_mut(queue_id).unwrap().max = 5;
            state.set_first(id, queue_id, Some(First { enqueued_index: 1, stored_ms: 1 }));
        }
        let held = wire::InflightRecord { attempt: 1, visible_at_ms: 100, ..Default::default() };
        state.put_delivery((1, id), 0, 0, held.into());
        let looks = looks_by_age(&state, 100);
        assert_eq!(Vec::from_iter(looks.map(|look| look.queue_id)), [1]);
        let mut holder = LastHolder::default();
        assert!(Look::by_age(&state, (id, 0), 100, &mut holder).is_none());
        assert_eq!(holder.0, 1, "the pinning group must be checked first for the next queue");
        assert!(Look::by_age(&state, (id, 1), 100, &mut holder).is_some());
    }

    #[test]
    fn queues_without_a_message_that_is_too_old_are_not_looked_at() {
        let mut state = State::default();
        for id in 1..=100 {
            let record =
                wire::TopicRecord { id, queue_count: 1, retention_ms: 10, ..Default::default() };
            state.insert_topic(record);
            state.topics.get_mut(&id).unwrap().queue_mut(0).unwrap().max = 5;
            let first = First { enqueued_index: 1, stored_ms: u64::from(id) };
            state.set_first(id, 0, Some(first));
        }
        assert_eq!(Vec::from_iter(state.expired(13)), [(1, 0), (2, 0)]);
        state.set_retention(1, 0);
        state.set_retention(2, 50);
        state.set_retention(100, 1);
        assert_eq!(state.expired(13).next(), None);
        let expired = BTreeSet::from_iter(state.expired(102));
        assert_eq!(expired.len(), 91);
        state.note_expired(102);
        assert!(state.expired(102).eq(expired), "all replicas must see the queues in ID order");
        state.set_first(100, 0, None);
        assert!(state.expired(102).all(|place| place != (100, 0)));
    }
}

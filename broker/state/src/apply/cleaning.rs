//! The cleaner's commands, which remove the messages that need the log before an index and that are not
//! [live](crate::liveness). They stop at a live message that the leader has not relocated.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_proto::ids::{QueueOffset, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;

use super::retention::delete_keys;
use super::{ApplyContext, CommandReply, IndexEntry, RELEASE_BATCH_MAX, keys, table};
use crate::Queue;
use crate::command::CHANGES_MAX;
use crate::liveness::Liveness;

/// The work of one command.
struct Sweep<'a> {
    before: LogIndex,
    policy: &'a wire::RetentionPolicy,
    /// The number of messages and deliveries that the command may handle, and that it has handled.
    budget: usize,
    count: usize,
    /// Whether the budget has left work for another command.
    is_partial: bool,
    /// Whether a live message still needs the log before `before`.
    is_blocked: bool,
}

impl Sweep<'_> {
    fn remaining(&self) -> usize {
        self.budget.saturating_sub(self.count)
    }

    fn is_complete(&self) -> bool {
        !self.is_partial && !self.is_blocked
    }

    fn reply(&self) -> CommandReply {
        if self.is_partial {
            CommandReply::Processed { count: self.count as u64 }
        } else {
            CommandReply::Done
        }
    }
}

impl ApplyContext<'_> {
    pub(super) fn trim(&mut self, command: &wire::Trim) -> CommandReply {
        let policy = command.policy.clone().unwrap_or_default();
        let mut sweep = self.begin_sweep(command.before_log_index, &policy, RELEASE_BATCH_MAX);
        let before = sweep.before;
        self.trim_expired();
        if before > self.state.trimmed_before {
            for ids in self.uncleaned_queues(&sweep) {
                self.sweep_queue(ids, &mut sweep);
            }
            if sweep.is_complete() {
                self.sweep_requeued(&mut sweep);
            }
            crate::timers_in_log(self.store, self.state.trimmed_before..before, |_| {
                sweep.is_blocked = true;
                false
            });
        }
        if sweep.is_complete() {
            self.state.trimmed_before = self.state.trimmed_before.max(before);
            self.prune_lookup_tables(LogTime(command.stored_before_ms));
            self.batch.put(&keys::NEXT_IDS, &self.state.encode_counters());
        }
        sweep.reply()
    }

    pub(super) fn trim_queues(&mut self, command: &wire::TrimQueues) -> CommandReply {
        let policy = command.policy.clone().unwrap_or_default();
        let mut sweep = self.begin_sweep(command.before_log_index, &policy, CHANGES_MAX);
        for queue in &command.queues {
            self.sweep_queue(TopicQueue::new(queue.topic_id(), queue.queue_id()), &mut sweep);
        }
        sweep.reply()
    }

    fn begin_sweep<'a>(
        &mut self,
        before_log_index: u64,
        policy: &'a wire::RetentionPolicy,
        budget: usize,
    ) -> Sweep<'a> {
        let before = LogIndex(before_log_index);
        if policy.is_disk_full {
            self.discard_copies_before(before);
        }
        Sweep { before, policy, budget, count: 0, is_partial: false, is_blocked: false }
    }

    /// Returns the queues that may have uncleaned messages. Replicas can differ in the other queues that
    /// they list, so sweeping those must change nothing and cost no budget.
    fn uncleaned_queues(&mut self, sweep: &Sweep<'_>) -> BTreeSet<TopicQueue> {
        let mut queues = BTreeSet::new();
        let listed = self.state.queues_older_than(sweep.before, Default::default());
        for key @ (_, topic_id, queue_id) in listed.collect::<Vec<_>>() {
            if self.state.queue(topic_id, queue_id).is_some() {
                queues.insert(TopicQueue::new(topic_id, queue_id));
            } else {
                // The parent of this lite topic is deleted.
                self.state.queues_by_age.remove(&key);
            }
        }
        for topic in self.state.deleted_topics.values() {
            queues.extend(self.state.restorable_queues(topic, sweep.before, sweep.policy));
        }
        queues
    }

    /// Removes the dead messages that a queue has enqueued before the sweep's index, and advances its
    /// [`Queue::cleaned_end`] over the relocated ones.
    fn sweep_queue(&mut self, ids: TopicQueue, sweep: &mut Sweep<'_>) {
        let queue = self.state.queue_including_deleted(ids).copied();
        let Some(queue) = queue.filter(|queue| queue.compacted_count.is_none()) else { return };
        let end = self.first_retained(ids.topic, ids.queue, queue, sweep.before);
        if end <= queue.first_uncleaned() {
            return self.refresh_head(ids.topic, ids.queue, queue);
        }
        let liveness = self.state.liveness(ids, sweep.policy, self.now);
        if !self.cut_dead_prefix(ids, end, sweep.before, &liveness, sweep) {
            return;
        }
        let Some(&queue) = self.state.queue_including_deleted(ids) else { return };
        let from = queue.first_uncleaned();
        if from >= end {
            return;
        }
        let mut entries = Vec::new();
        self.index_entries(ids.topic, ids.queue, from, end, |offset, entry| {
            entries.push((offset, entry));
            entries.len() <= sweep.remaining()
        });
        let mut cleaned_end = end;
        let mut has_removed = false;
        for (offset, entry) in entries {
            if entry.log_index < self.state.trimmed_before {
                // A deleted topic got its rule after the log had lost its first messages.
                return;
            }
            let needs_segment = entry.log_index < sweep.before;
            let is_blocked = needs_segment && self.is_live(ids, offset, &entry, &liveness);
            if is_blocked || sweep.remaining() == 0 {
                sweep.is_blocked |= is_blocked;
                sweep.is_partial |= !is_blocked;
                cleaned_end = offset;
                break;
            }
            sweep.count += 1;
            if needs_segment {
                self.drop_message(ids, offset);
                has_removed = true;
            }
        }
        if has_removed {
            self.skip_holes(ids);
        }
        let topic = self.state.topic_including_deleted_mut(ids.topic);
        let queue = topic.and_then(|topic| topic.queue_mut(ids.queue));
        let Some(queue) = queue else { return };
        if cleaned_end <= from {
            return;
        }
        queue.cleaned_end = cleaned_end;
        let queue = *queue;
        self.put_queue(ids.topic, ids.queue, queue);
        self.refresh_head(ids.topic, ids.queue, queue);
    }

    /// Trims a queue up to its first live message, but not beyond `end`. The messages before `end` were
    /// enqueued before `enqueued_before`. Returns `false` if the budget has shortened the cut.
    fn cut_dead_prefix(
        &mut self,
        ids: TopicQueue,
        end: QueueOffset,
        enqueued_before: LogIndex,
        liveness: &Liveness,
        sweep: &mut Sweep<'_>,
    ) -> bool {
        // The consumers of a deleted topic are hidden, so a cut could not move their cursors.
        let Some(&queue) = self.state.queue(ids.topic, ids.queue) else { return true };
        let first = |from, to| self.first_index_entry(ids.topic, ids.queue, from, to);
        let first_unconsumed = self.state.first_unconsumed(ids, liveness);
        let old = Queue { max: end.clamp(queue.min, queue.max), ..queue };
        let first_kept = liveness.first_kept(old, enqueued_before, first_unconsumed, &first);
        let all = &self.state.consumer_states;
        let (limit, _) = all.limit_trim(ids.topic, ids.queue, first_kept, sweep.remaining());
        let min = self.state.first_pinned(ids, limit, liveness.held_since);
        let is_shortened = min == limit && limit < first_kept;
        if min > queue.min {
            sweep.count += all.limit_trim(ids.topic, ids.queue, min, usize::MAX - 1).1;
            self.trim_queue(ids.topic, ids.queue, min);
        }
        sweep.is_partial |= is_shortened;
        !is_shortened
    }

    /// Removes the dead requeued messages whose records precede the sweep's index, and the rows of the
    /// messages that no longer exist.
    fn sweep_requeued(&mut self, sweep: &mut Sweep<'_>) {
        let start = keys::log_index_key(table::REQUEUED, self.state.trimmed_before);
        let rows = start.clone()..keys::log_index_key(table::REQUEUED, sweep.before);
        let rows = self.first_keys(rows, CHANGES_MAX);
        let position = |key: &[u8]| {
            let (topic_id, queue_id, offset) = keys::requeued_position(key);
            (TopicQueue::new(topic_id, queue_id), offset)
        };
        // A cut is cheaper than the holes that removing these messages one by one would leave.
        let mut ends = BTreeMap::<_, QueueOffset>::new();
        for (ids, offset) in rows.iter().map(|key| position(key)) {
            if self.state.queue_including_deleted(ids).is_some_and(|queue| queue.contains(offset)) {
                let end = ends.entry(ids).or_default();
                *end = (offset + 1).max(*end);
            }
        }
        let mut queues = BTreeMap::new();
        for (ids, end) in ends {
            let liveness = self.state.liveness(ids, sweep.policy, self.now);
            if !self.cut_dead_prefix(ids, end, LogIndex::MAX, &liveness, sweep) {
                return;
            }
            queues.insert(ids, liveness);
        }
        let mut removed = Vec::new();
        for key in &rows {
            let (ids, offset) = position(key);
            let entry = self.index_entry(ids.topic, ids.queue, offset);
            if let Some(entry) = entry.filter(|entry| entry.log_index < sweep.before) {
                if self.is_live(ids, offset, &entry, &queues[&ids]) {
                    sweep.is_blocked = true;
                    break;
                }
                self.drop_message(ids, offset);
                self.skip_holes(ids);
            }
            self.overlay.insert(key.clone(), None);
            removed.push(key.clone());
        }
        sweep.count += removed.len();
        sweep.is_partial = removed.len() == CHANGES_MAX;
        if let Some(end) = removed.last().map(|last| keys::prefix_end(last)) {
            delete_keys(self.batch, removed.into_iter(), start..end);
        }
    }

    pub(super) fn is_live(
        &self,
        ids: TopicQueue,
        offset: QueueOffset,
        entry: &IndexEntry,
        liveness: &Liveness,
    ) -> bool {
        let verdict = self.state.verdict(ids, offset, entry, liveness);
        verdict.resolve(|pair| self.delivery(pair, ids.queue, offset).is_some())
    }

    /// Removes a message, and counts it for each subscription that has not consumed it.
    pub(super) fn drop_message(&mut self, ids: TopicQueue, offset: QueueOffset) {
        let unconsumed = self.state.subscribers(ids).filter(|(pair, cursor)| {
            cursor.is_some_and(|cursor| cursor.next_offset <= offset)
                || self.delivery(*pair, ids.queue, offset).is_some()
        });
        for pair in unconsumed.map(|(pair, _)| pair).collect::<Vec<_>>() {
            self.state.consumer_state(pair).add_expired(self.term, 1, self.now);
        }
        self.remove_message(ids.topic, ids.queue, offset);
    }

    /// Moves the cursors of a queue past the holes in front of them, which would count as lag.
    pub(super) fn skip_holes(&mut self, ids: TopicQueue) {
        let Some(&queue) = self.state.queue(ids.topic, ids.queue) else { return };
        let cursors = self.state.subscribers(ids);
        let cursors = cursors.filter_map(|(pair, cursor)| Some((pair, cursor?.next_offset)));
        for (pair, from) in cursors.filter(|(_, from)| *from < queue.holes_end).collect::<Vec<_>>()
        {
            let next = self.next_message(ids, &queue, from).map_or(queue.max, |(offset, _)| offset);
            if next > from {
                self.state.consumer_state(pair).cursor_or_insert(ids.queue).next_offset = next;
                self.put_cursor(pair, ids.queue);
                self.wake_after_split(ids.topic, (ids.queue, from));
            }
        }
    }
}

//! Accepts data loss by removing every reference to log entries of which no copy exists.
//!
//! Afterwards no queue or timer points into the lost range, so consumers, retention, tiered storage
//! and backups need no special case. The offsets of the remaining messages do not change.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::offline::Recover;
use raftmq_raft_store::state::StateStore;

use super::gaps::Gaps;
use super::{Applier, ApplyContext, CommandReply, State, keys, table};
use crate::command;
use crate::command::Command;

/// The messages that one command has removed.
#[derive(Default)]
struct LostMessages {
    /// For each queue, the removed offsets and the number of removed messages that were not
    /// enqueued yet.
    queues: BTreeMap<TopicQueue, (BTreeSet<QueueOffset>, u64)>,
    count: usize,
}

impl LostMessages {
    fn add(&mut self, topic_id: TopicId, queue_id: QueueId, offset: Option<QueueOffset>) {
        let (offsets, pending) =
            self.queues.entry(TopicQueue::new(topic_id, queue_id)).or_default();
        offsets.extend(offset);
        *pending += u64::from(offset.is_none());
        self.count += 1;
    }

    /// Returns, for each queue, one record per run of consecutive offsets and one for the messages
    /// that were not enqueued yet. Skips topics that were deleted and can no longer be restored.
    fn records(&self, state: &State, accepted_ms: u64) -> Vec<wire::LossRecord> {
        let mut records = Vec::new();
        for (&TopicQueue { topic: topic_id, queue: queue_id }, (offsets, pending)) in &self.queues {
            let Some(topic) = state.topic_including_deleted(topic_id) else { continue };
            let lite_topic = topic.lite.get(queue_id).map_or("", |lite| &lite.name);
            let record = |first_offset, count| wire::LossRecord {
                topic: topic.record.name.clone(),
                lite_topic: lite_topic.to_owned(),
                queue_id: queue_id.get(),
                first_offset,
                count,
                accepted_ms,
            };
            let offsets: Vec<_> = offsets.iter().map(|offset| offset.get()).collect();
            let runs = offsets.chunk_by(|offset, next| offset + 1 == *next);
            records.extend(runs.map(|run| record(Some(run[0]), run.len() as u64)));
            if *pending > 0 {
                records.push(record(None, *pending));
            }
        }
        records
    }
}

impl ApplyContext<'_> {
    /// Removes the messages in the lost ranges. Returns `CommandReply::Done` once the ranges are
    /// recorded as lost, or `CommandReply::Processed` if the leader must repeat the command,
    /// because it reached `command.limit` messages or was not the first command of its log entry.
    pub(super) fn accept_loss(&mut self, command: &wire::AcceptLoss) -> CommandReply {
        // The scans below read the state store, which lacks the pending writes of earlier commands
        // in this log entry.
        if self.ordinal > 0 {
            return CommandReply::Processed { count: 0 };
        }
        let limit = if command.limit == 0 { usize::MAX } else { command.limit as usize };
        let entries = |range: &wire::IndexRange| {
            LogIndex(range.first_index)..LogIndex(range.next_index).min(self.index)
        };
        let ranges: Vec<_> =
            command.ranges.iter().map(entries).filter(|range| !range.is_empty()).collect();
        let mut removed = LostMessages::default();
        for entries in &ranges {
            self.discard_copies_before(entries.end);
            self.remove_lost_timers(entries, limit, &mut removed);
            for (topic_id, queue_id, offset) in
                self.find_lost_messages(entries, limit - removed.count)
            {
                if self.remove_message(topic_id, queue_id, offset).is_some() {
                    removed.add(topic_id, queue_id, Some(offset));
                }
            }
        }
        for (number, record) in
            (0_u32..).zip(removed.records(self.state, self.state.time().wall_time().get()))
        {
            self.state.lost_messages += record.count;
            self.batch.put(&keys::loss_key(self.index, number), &record.encode_to_vec());
        }
        self.batch.put(&keys::LOST_MESSAGES, &self.state.lost_messages.to_be_bytes());
        if removed.count == limit {
            return CommandReply::Processed { count: limit as u64 };
        }
        for entries in ranges {
            self.batch.mark_entries_lost(entries.start.get()..entries.end.get());
        }
        if command.ends_recovery {
            self.end_recovery();
        }
        CommandReply::Done
    }

    /// Removes the delayed messages, half messages and messages of compacted topics that are stored
    /// in `entries`, until `removed` counts `limit` messages. A timer row tracks each such message.
    fn remove_lost_timers(
        &mut self,
        entries: &Range<LogIndex>,
        limit: usize,
        removed: &mut LostMessages,
    ) {
        let mut timers = Vec::new();
        crate::timers_in_log(self.store, entries.clone(), |timer| {
            let is_below_limit = removed.count + timers.len() < limit;
            if is_below_limit {
                timers.extend(self.timer_record(&timer).map(|record| (timer, record)));
            }
            is_below_limit
        });
        for (timer, record) in timers {
            self.remove_timer_and_message(&timer, &record);
            let offset = record.newest.map(|compacted| compacted.queue_offset());
            removed.add(record.topic_id(), record.queue_id(), offset);
        }
    }

    /// Returns the (topic ID, queue ID, offset) of up to `limit` enqueued messages that are stored
    /// in `entries`.
    fn find_lost_messages(
        &self,
        entries: &Range<LogIndex>,
        limit: usize,
    ) -> Vec<(TopicId, QueueId, QueueOffset)> {
        let mut found = Vec::new();
        // First find the requeued messages, which were enqueued after their record was written.
        let requeued_key = |index| keys::log_index_key(table::REQUEUED, index);
        self.scan(&requeued_key(entries.start), &requeued_key(entries.end), |key| {
            let (topic_id, queue_id, offset) = keys::requeued_position(key);
            // The row stays until retention next trims the log, even if its message is gone, so
            // check that the queue index still points into `entries`.
            let entry = self.index_entry(topic_id, queue_id, offset);
            let is_lost = entry.is_some_and(|entry| entries.contains(&entry.log_index));
            if is_lost {
                found.push((topic_id, queue_id, offset));
            }
            found.len() < limit
        });
        for (&topic_id, topic) in self.state.topics.iter().chain(&self.state.deleted_topics) {
            // `queue.head` may differ between replicas, but the result does not, because it is
            // always a lower bound on the log index that enqueued the queue's first message.
            let may_be_affected = |queue: &crate::Queue| {
                queue.min < queue.max && queue.head.enqueued_index < entries.end
            };
            for (queue_id, queue) in topic
                .queues_from(QueueId(0))
                .filter(|(_, queue)| queue.compacted_count.is_none() && may_be_affected(queue))
            {
                if found.len() >= limit {
                    break;
                }
                let first = |from, to| self.first_index_entry(topic_id, queue_id, from, to);
                let from = crate::search_queue(*queue, first, |entry| {
                    entry.enqueued_index() >= entries.start
                });
                self.index_entries(topic_id, queue_id, from, queue.max, |offset, entry| {
                    let is_within = entry.enqueued_index() < entries.end;
                    if is_within && entry.requeued_index.is_none() {
                        found.push((topic_id, queue_id, offset));
                    }
                    is_within && found.len() < limit
                });
            }
        }
        found.truncate(limit);
        found
    }
}

impl Applier {
    /// Returns the state machine for an offline recovery.
    pub fn for_recovery() -> Box<dyn Recover> {
        Box::new(Self::new(std::sync::Arc::default(), Box::new(|_, _| ())))
    }
}

impl Recover for Applier {
    fn skip_entries(&mut self) {
        let state = self.state.read();
        self.gaps.get_or_insert_with(|| Gaps::new(&state)).add(&state);
    }

    fn skip_next_commands(&mut self) {
        self.skips_commands = true;
    }

    fn accept_loss(&self, entries: &[Range<u64>]) -> Bytes {
        let ranges = entries
            .iter()
            .map(|range| wire::IndexRange { first_index: range.start, next_index: range.end });
        let accept = Command::AcceptLoss(wire::AcceptLoss {
            ranges: ranges.collect(),
            limit: 0,
            ends_recovery: true,
        });
        // The recovered broker group may be pinned to the level of the previous release.
        let time = self.state.read().time();
        command::encode_entry_parts(time, crate::Rules::PREVIOUS, &[command::encode(&accept)])
            .concat()
            .into()
    }

    fn losses(&self, store: &StateStore, index: u64) -> Vec<wire::LossRecord> {
        crate::losses(store, LogIndex(index), usize::MAX)
    }
}

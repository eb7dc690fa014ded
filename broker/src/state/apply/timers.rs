//! What happens at a time: delayed messages come into their queues, half messages are checked.
//!
//! Timers are in the tables only; a million of them cost disk. The log holds their records, and what
//! would outlive its segment is carried to the tail.

use prost::Message;
use raftmq_proto::raftmq as wire;

use super::CommandReply;
use super::Fired;
use super::IndexEntry;
use super::Outcome;
use super::Rejection;
use super::State;
use super::Step;
use super::keys;
use super::table;
use crate::state;
use crate::state::DEDUP_WINDOW_MS;
use crate::state::command::Carry;
use crate::state::command::NewMessage;

impl Step<'_> {
    /// Keeps a message until its time.
    pub(super) fn delay(
        &mut self,
        state: &mut State,
        topic_id: u32,
        due_ms: u64,
        entry: IndexEntry,
        message: &NewMessage,
    ) -> wire::Timer {
        let record = wire::TimerRecord {
            topic_id,
            queue_id: message.queue_id,
            entry: entry.encode().into(),
            // Not a slice of the entry, which would be kept in memory for it.
            message_id: message.message_id.to_vec().into(),
            check: false,
            key_hashes: message.key_hashes.clone(),
            newest: None,
        };
        self.set_timer(state, due_ms, &entry, &record)
    }

    pub(super) fn set_timer(
        &mut self,
        state: &mut State,
        due_ms: u64,
        entry: &IndexEntry,
        record: &wire::TimerRecord,
    ) -> wire::Timer {
        let timer = wire::Timer { due_ms, log_index: entry.log_index, offset: entry.offset };
        self.set(keys::timer_key(&timer), record.encode_to_vec());
        self.batch.put(&keys::timer_by_log_key(entry, &timer), &[]);
        state.next_due_ms = state.next_due_ms.min(due_ms);
        timer
    }

    /// The record of a timer that is set.
    pub(super) fn any_timer(&self, timer: &wire::Timer) -> Option<wire::TimerRecord> {
        self.get(&keys::timer_key(timer)).map(|value| state::decode(&value))
    }

    /// The same, of a message that waits.
    fn timer(&self, timer: &wire::Timer) -> Option<wire::TimerRecord> {
        self.any_timer(timer).filter(|record| record.newest.is_none())
    }

    pub(super) fn remove_timer(&mut self, timer: &wire::Timer, entry: &IndexEntry) {
        self.unset(keys::timer_key(timer));
        self.batch.delete(&keys::timer_by_log_key(entry, timer));
    }

    /// Removes a timer together with its delayed message, half message or message of a compacted topic.
    pub(super) fn drop_timer(
        &mut self,
        state: &mut State,
        timer: &wire::Timer,
        record: &wire::TimerRecord,
    ) {
        self.remove_timer(timer, &IndexEntry::decode(&record.entry));
        self.forget_key(state, record);
        if record.check {
            self.unset(keys::half_key(record.topic_id, &record.message_id));
        }
    }

    pub(super) fn fire(&mut self, state: &mut State, command: &wire::Fire) -> CommandReply {
        let until_ms = command.until_ms.min(self.time_ms);
        let count = command.count as usize;
        let timers = self.first_timers(state.next_due_ms, until_ms, count + 1);
        let due = timers.iter().take(count).take_while(|timer| timer.due_ms <= until_ms).count();
        state.next_due_ms = timers.get(due).map_or(u64::MAX, |timer| timer.due_ms);
        let mut fired = Fired::default();
        for timer in &timers[..due] {
            let Some(record) = self.any_timer(timer) else { continue };
            let entry = IndexEntry::decode(&record.entry);
            self.remove_timer(timer, &entry);
            if record.newest.is_some() {
                self.forget_key(state, &record);
            } else if record.check {
                self.check(state, command, &record, entry, &mut fired);
            } else if self.deliver(state, &record, entry) {
                fired.late_ms.push(self.time_ms.saturating_sub(timer.due_ms));
            }
        }
        CommandReply::Fired(fired)
    }

    /// The first `count` timers in the order in which they fire, if that many are due by
    /// `until_ms`, and otherwise one after that. None is due before `from_ms`: those that were are deleted, and would
    /// be looked at again and again.
    fn first_timers(&self, from_ms: u64, until_ms: u64, count: usize) -> Vec<wire::Timer> {
        // What this entry set is not in the tables yet; what it removed is still there.
        let set = self.written.iter().filter(|(_, value)| value.is_some());
        let set = set.map(|(key, _)| key).filter(|key| key[0] == table::TIMER);
        let mut found: Vec<Vec<u8>> = set.cloned().collect();
        let mut wanted = count;
        let from = keys::timer_key(&wire::Timer { due_ms: from_ms, ..Default::default() });
        self.store.scan(&from, &[table::TIMER + 1], |key, _| {
            if self.written.contains_key(key) {
                return true;
            }
            found.push(key.to_vec());
            wanted = wanted.saturating_sub(1);
            wanted > 0 && keys::timer_at(key, 1).due_ms <= until_ms
        });
        found.sort_unstable();
        found.iter().map(|key| keys::timer_at(key, 1)).collect()
    }

    /// A delayed message comes into its queue, unless its topic is gone.
    fn deliver(
        &mut self,
        state: &mut State,
        record: &wire::TimerRecord,
        entry: IndexEntry,
    ) -> bool {
        let entry = self.moved(entry);
        let wire::TimerRecord { topic_id, queue_id, key_hashes, message_id, .. } = record;
        let sent = self.enqueue(state, *topic_id, *queue_id, entry, key_hashes);
        let Some(sent) = sent else { return false };
        self.remember(*topic_id, message_id, &sent);
        true
    }

    pub(super) fn recall(&mut self, command: &wire::Recall) -> Outcome {
        let timer = command.timer.unwrap_or_default();
        let recalled = keys::recalled_key(&timer);
        let record = self.timer(&timer).filter(|it| !it.check && it.topic_id == command.topic_id);
        if let Some(record) = record {
            self.remove_timer(&timer, &IndexEntry::decode(&record.entry));
            self.set(recalled, record.message_id.to_vec());
            return Ok(CommandReply::Recalled { message_id: record.message_id });
        }
        let hours = |ms: u64| ms / keys::BUCKET_MS;
        // As a trim forgets them, whether there was one or not.
        let remembered = hours(timer.due_ms) >= hours(self.time_ms.saturating_sub(DEDUP_WINDOW_MS));
        if remembered && let Some(message_id) = self.get(&recalled) {
            return Ok(CommandReply::Recalled { message_id: message_id.into() });
        }
        let text = if timer.due_ms <= self.time_ms {
            "the message was delivered, or never existed: it can no longer be recalled"
        } else {
            "no delayed message with this recall handle is pending in this topic"
        };
        Err(Rejection::NotPending(text.into()))
    }

    /// Timers whose records now lie in this entry.
    pub(super) fn carry(&mut self, state: &mut State, carry: &Carry) -> CommandReply {
        for carried in &carry.records {
            let Some(record) = self.any_timer(&carried.timer) else { continue };
            let before = IndexEntry::decode(&record.entry);
            // The leader leaves out the record of a deleted topic, which must not hold up retention.
            let is_left_out = carried.record.is_empty() && before.length > 0;
            if is_left_out && state.topics.contains_key(&record.topic_id) {
                // It was restored since: the leader carries the record in its next round.
                continue;
            }
            if state.kept_topic(record.topic_id).is_none() {
                self.remove_timer(&carried.timer, &before);
                continue;
            }
            if is_left_out {
                self.drop_timer(state, &carried.timer, &record);
                continue;
            }
            let entry = IndexEntry {
                log_index: self.position.index,
                offset: carried.record_offset,
                length: carried.record.len() as u32,
                ..before
            };
            let encoded = entry.encode();
            self.batch.delete(&keys::timer_by_log_key(&before, &carried.timer));
            self.batch.put(&keys::timer_by_log_key(&entry, &carried.timer), &[]);
            if record.check {
                self.carry_half(&record, &encoded);
            }
            if let Some(newest) = record.newest {
                let place = [record.topic_id, record.queue_id];
                let key = keys::offset_key(table::INDEX, &place, newest.queue_offset);
                self.batch.put(&key, &encoded);
            }
            let record = wire::TimerRecord { entry: encoded.into(), ..record };
            self.set(keys::timer_key(&carried.timer), record.encode_to_vec());
        }
        CommandReply::Done
    }
}

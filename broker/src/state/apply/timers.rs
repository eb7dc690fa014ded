//! Timers, which enqueue delayed messages and trigger transaction checks.
//!
//! Timers exist only in the state store, so a million of them cost only disk space. Their message
//! records are in the log. A record whose timer would outlive its segment is relocated to the tail
//! of the log.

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
    /// Sets a timer that enqueues the message at `due_ms`.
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
            // Copy the ID, because a slice would keep the whole log entry in memory.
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

    /// Returns the record of a pending timer of any kind.
    pub(super) fn any_timer(&self, timer: &wire::Timer) -> Option<wire::TimerRecord> {
        self.get(&keys::timer_key(timer)).map(|value| state::decode(&value))
    }

    /// Returns the record of a timer for a delayed message or half message. Ignores timers of
    /// compacted topics.
    fn timer(&self, timer: &wire::Timer) -> Option<wire::TimerRecord> {
        self.any_timer(timer).filter(|record| record.newest.is_none())
    }

    pub(super) fn remove_timer(&mut self, timer: &wire::Timer, entry: &IndexEntry) {
        self.unset(keys::timer_key(timer));
        self.batch.delete(&keys::timer_by_log_key(entry, timer));
    }

    /// Removes a timer together with its delayed message, half message or compacted message.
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

    /// Returns the next timers in firing order: at least `count` if that many are due by
    /// `until_ms`, and otherwise all due timers and the one that follows.
    ///
    /// No timer may be due before `from_ms`. Starting there avoids rescanning the tombstones of
    /// timers that have already fired.
    fn first_timers(&self, from_ms: u64, until_ms: u64, count: usize) -> Vec<wire::Timer> {
        // The store does not reflect the timers that this entry has set or removed yet.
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

    /// Enqueues a delayed message. Returns `false` if its topic has been purged.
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
        // Apply the same expiry as a trim does, so that the result is the same whether or not a
        // trim has run.
        let remembered = hours(timer.due_ms) >= hours(self.time_ms.saturating_sub(DEDUP_WINDOW_MS));
        if remembered && let Some(message_id) = self.get(&recalled) {
            return Ok(CommandReply::Recalled { message_id: message_id.into() });
        }
        let text = if timer.due_ms <= self.time_ms {
            "cannot recall the message: it was already delivered or never existed"
        } else {
            "no delayed message with this recall handle is pending in this topic"
        };
        Err(Rejection::NotPending(text.into()))
    }

    /// Points timers at the copies of their message records in this log entry.
    pub(super) fn carry(&mut self, state: &mut State, carry: &Carry) -> CommandReply {
        for carried in &carry.records {
            let Some(record) = self.any_timer(&carried.timer) else { continue };
            let before = IndexEntry::decode(&record.entry);
            // The leader omits the records of deleted topics, which must not delay retention.
            let is_left_out = carried.record.is_empty() && before.length > 0;
            if is_left_out && state.topics.contains_key(&record.topic_id) {
                // The topic has since been restored. The leader relocates the record in its next
                // round.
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

//! Transactional messages. A half message stays invisible until its producer commits or rolls back.
//! If the producer does neither, the broker sends it transaction checks.
//!
//! A transaction ends exactly once. Its outcome is retained for a day, so that a late or duplicate
//! request receives the actual outcome.

use prost::Message;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::TransactionResolution;
use raftmq_proto::raftmq::ended_record::How;

use super::Check;
use super::CommandReply;
use super::Fired;
use super::IndexEntry;
use super::Outcome;
use super::Rejection;
use super::State;
use super::Step;
use super::keys;
use crate::state;
use crate::state::ENDED_WINDOW_MS;
use crate::state::command::NewMessage;

impl Step<'_> {
    pub(super) fn begin_transaction(
        &mut self,
        state: &mut State,
        topic_id: u32,
        check_ms: u64,
        entry: IndexEntry,
        message: &NewMessage,
    ) {
        let transaction_id = &message.message_id;
        let timer = self.set_check(state, topic_id, check_ms, &entry, transaction_id);
        let half = wire::HalfRecord {
            queue_id: message.queue_id,
            entry: entry.encode().into(),
            stored_ms: self.time_ms,
            checks: 0,
            timer: Some(timer),
            key_hashes: message.key_hashes.clone(),
        };
        self.set(keys::half_key(topic_id, transaction_id), half.encode_to_vec());
    }

    fn set_check(
        &mut self,
        state: &mut State,
        topic_id: u32,
        check_ms: u64,
        entry: &IndexEntry,
        transaction_id: &[u8],
    ) -> wire::Timer {
        let record = wire::TimerRecord {
            topic_id,
            queue_id: 0,
            entry: entry.encode().into(),
            message_id: transaction_id.to_vec().into(),
            check: true,
            key_hashes: Vec::new(),
            newest: None,
        };
        self.set_timer(state, check_ms, entry, &record)
    }

    /// Returns whether a transaction with this ID awaits a commit or rollback.
    pub(super) fn is_pending(&self, topic_id: u32, transaction_id: &[u8]) -> bool {
        self.half(topic_id, transaction_id).is_some()
    }

    fn half(&self, topic_id: u32, transaction_id: &[u8]) -> Option<wire::HalfRecord> {
        self.get(&keys::half_key(topic_id, transaction_id)).map(|value| state::decode(&value))
    }

    pub(super) fn end_transaction(
        &mut self,
        state: &mut State,
        command: &wire::EndTransaction,
    ) -> Outcome {
        let (topic_id, transaction_id) = (command.topic_id, &command.transaction_id);
        if !state.topics.contains_key(&topic_id) {
            return Err(Rejection::TopicNotFound);
        }
        let Some(half) = self.half(topic_id, transaction_id) else {
            return self
                .ended_before(topic_id, transaction_id)
                .map(CommandReply::Ended)
                .ok_or_else(|| {
                    let id = String::from_utf8_lossy(transaction_id);
                    Rejection::TransactionNotFound(id.into_owned())
                });
        };
        let entry = IndexEntry::decode(&half.entry);
        if let Some(timer) = &half.timer {
            self.remove_timer(timer, &entry);
        }
        let mut ended = wire::EndedRecord { ended_ms: self.time_ms, ..Default::default() };
        if command.resolution == i32::from(TransactionResolution::Commit) {
            let entry = self.moved(entry);
            let sent = self.enqueue(state, topic_id, half.queue_id, entry, &half.key_hashes);
            let sent = sent.ok_or(Rejection::TopicNotFound)?;
            self.remember(topic_id, transaction_id, &sent);
            ended.set_how(How::Committed);
            (ended.queue_id, ended.offset) = (sent.queue_id, sent.offset);
        } else {
            ended.set_how(How::RolledBack);
        }
        self.end(topic_id, transaction_id, &ended);
        Ok(CommandReply::Ended(ended))
    }

    fn end(&mut self, topic_id: u32, transaction_id: &[u8], ended: &wire::EndedRecord) {
        self.unset(keys::half_key(topic_id, transaction_id));
        self.set(keys::ended_key(self.time_ms, topic_id, transaction_id), ended.encode_to_vec());
    }

    fn ended_before(&self, topic_id: u32, transaction_id: &[u8]) -> Option<wire::EndedRecord> {
        let window_start = self.time_ms.saturating_sub(ENDED_WINDOW_MS);
        let mut buckets = (window_start / keys::BUCKET_MS..=self.time_ms / keys::BUCKET_MS).rev();
        buckets.find_map(|bucket| {
            let key = keys::ended_key(bucket * keys::BUCKET_MS, topic_id, transaction_id);
            self.get(&key).map(|value| state::decode(&value))
        })
    }

    /// Handles the check timer of a pending transaction: schedules a check with the producer, or
    /// rolls back if the check limit is reached.
    pub(super) fn check(
        &mut self,
        state: &mut State,
        command: &wire::Fire,
        record: &wire::TimerRecord,
        entry: IndexEntry,
        fired: &mut Fired,
    ) {
        let (topic_id, transaction_id) = (record.topic_id, &record.message_id);
        if state.kept_topic(topic_id).is_none() {
            // The half message was purged with its topic. If this entry purged it, the store does
            // not reflect that yet.
            return;
        }
        let Some(half) = self.half(topic_id, transaction_id) else { return };
        if state.deleted_topics.contains_key(&topic_id) {
            // Producers cannot end a transaction in a deleted topic. Checks resume if the topic is
            // restored.
            let next_ms = self.time_ms + command.check_interval_ms.max(1);
            let timer = self.set_check(state, topic_id, next_ms, &entry, transaction_id);
            let half = wire::HalfRecord { timer: Some(timer), ..half };
            self.set(keys::half_key(topic_id, transaction_id), half.encode_to_vec());
            return;
        }
        if half.checks >= command.check_max {
            let mut ended = wire::EndedRecord { ended_ms: self.time_ms, ..Default::default() };
            ended.set_how(How::GivenUp);
            self.end(topic_id, transaction_id, &ended);
            fired.given_up.push(topic_id);
            return;
        }
        let next_ms = self.time_ms + command.check_interval_ms.max(1);
        let timer = self.set_check(state, topic_id, next_ms, &entry, transaction_id);
        let half = wire::HalfRecord { checks: half.checks + 1, timer: Some(timer), ..half };
        self.set(keys::half_key(topic_id, transaction_id), half.encode_to_vec());
        fired.checks.push(Check { topic_id, transaction_id: transaction_id.clone(), entry });
    }

    /// Updates the index entry of a half message whose record was relocated.
    pub(super) fn carry_half(&mut self, record: &wire::TimerRecord, entry: &[u8]) {
        if let Some(half) = self.half(record.topic_id, &record.message_id) {
            let half = wire::HalfRecord { entry: entry.to_vec().into(), ..half };
            let key = keys::half_key(record.topic_id, &record.message_id);
            self.set(key, half.encode_to_vec());
        }
    }
}

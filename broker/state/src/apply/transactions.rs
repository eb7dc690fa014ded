//! Transactional messages. A half message stays invisible until its producer commits or rolls back.
//! If the producer does neither, the broker sends it transaction checks. Only checks that a producer
//! could have answered count towards the limit, so a transaction waits while its producers are away or
//! busy. At the limit, the half message *expires*: it gets no further checks, and waits for a decision.
//! With `expire_unconsumed`, it is rolled back after a week.
//!
//! A transaction ends exactly once. Its outcome is retained for a day, so that a late or duplicate
//! request receives the actual outcome.

use prost::Message;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::TransactionResolution;
use raftmq_proto::raftmq::transaction_outcome_record::Outcome;
use raftmq_proto::time::LogTime;

use super::{
    ApplyContext, ApplyError, ApplyResult, CommandReply, FiredTimers, IndexEntry, TransactionCheck,
    keys,
};
use crate::command::NewMessage;
use crate::{EXPIRED_HALF_MESSAGE_TTL_MS, TRANSACTION_OUTCOME_TTL_MS};

impl ApplyContext<'_> {
    pub(super) fn begin_transaction(
        &mut self,
        topic_id: TopicId,
        check_ms: u64,
        entry: IndexEntry,
        message: &NewMessage,
    ) -> wire::HalfMessageRecord {
        let transaction_id = &message.message_id;
        debug_assert!(
            !self.is_transaction_pending(topic_id, transaction_id),
            "a half message must not replace another one: {transaction_id:?}"
        );
        self.add_pending(topic_id, &entry);
        let timer = self.schedule_check(topic_id, check_ms, &entry, transaction_id);
        let half = wire::HalfMessageRecord {
            queue_id: message.queue_id.get(),
            entry: entry.encode().into(),
            stored_ms: self.now.get(),
            checks: 0,
            is_expired: false,
            expired_ms: 0,
            timer: Some(timer),
            key_hashes: message.key_hashes.clone(),
            deduplication_key: message.deduplication_key.clone(),
        };
        self.set(keys::half_message_key(topic_id, transaction_id), half.encode_to_vec());
        half
    }

    fn schedule_check(
        &mut self,
        topic_id: TopicId,
        check_ms: u64,
        entry: &IndexEntry,
        transaction_id: &[u8],
    ) -> wire::Timer {
        let record = wire::TimerRecord {
            topic_id: topic_id.get(),
            entry: entry.encode().into(),
            message_id: transaction_id.to_vec().into(),
            check: true,
            ..Default::default()
        };
        self.set_timer(check_ms, entry, &record)
    }

    /// Returns whether a transaction with this ID awaits a commit or rollback.
    pub(super) fn is_transaction_pending(&self, topic_id: TopicId, transaction_id: &[u8]) -> bool {
        self.half_message(topic_id, transaction_id).is_some()
    }

    fn half_message(
        &self,
        topic_id: TopicId,
        transaction_id: &[u8],
    ) -> Option<wire::HalfMessageRecord> {
        self.get(&keys::half_message_key(topic_id, transaction_id))
            .map(|value| crate::decode(&value))
    }

    pub(super) fn end_transaction(&mut self, command: &wire::EndTransaction) -> ApplyResult {
        let topic_id = command.topic_id();
        let transaction_id = &command.transaction_id;
        if !self.state.topics.contains_key(&topic_id) {
            return Err(ApplyError::TopicNotFound);
        }
        let Some(half) = self.half_message(topic_id, transaction_id) else {
            let not_found =
                || ApplyError::TransactionNotFound(String::from_utf8_lossy(transaction_id).into());
            let ended = self.find_outcome(topic_id, transaction_id).ok_or_else(not_found)?;
            return Ok(CommandReply::TransactionEnded(ended));
        };
        let is_commit = command.resolution == i32::from(TransactionResolution::Commit);
        let queue_id = half.queue_id();
        // This check precedes all writes, because a rejected command must change nothing.
        if is_commit && crate::is_lite(queue_id) && self.state.queue(topic_id, queue_id).is_none() {
            return Err(ApplyError::LiteTopicGone);
        }
        let entry = IndexEntry::decode(&half.entry);
        if let Some(timer) = &half.timer {
            self.remove_timer(timer, &entry);
        }
        let mut ended =
            wire::TransactionOutcomeRecord { ended_ms: self.now.get(), ..Default::default() };
        if is_commit {
            let sent = match self.find_by_deduplication_key(topic_id, &half.deduplication_key) {
                // The commit succeeds, but consumers get only the earlier message.
                Some(original) => original,
                None => {
                    let entry = self.requeued(entry);
                    let sent = self.enqueue(topic_id, queue_id, entry, &half.key_hashes);
                    let sent = sent.ok_or(ApplyError::TopicNotFound)?;
                    self.record_message_id(topic_id, transaction_id, &sent);
                    self.record_deduplication_key(topic_id, &half.deduplication_key, &sent);
                    sent
                }
            };
            ended.set_outcome(Outcome::Committed);
            ended.queue_id = sent.queue_id.get();
            ended.offset = sent.offset.get();
        } else {
            ended.set_outcome(Outcome::RolledBack);
        }
        self.record_outcome(topic_id, transaction_id, &entry, &ended);
        Ok(CommandReply::TransactionEnded(ended))
    }

    fn record_outcome(
        &mut self,
        topic_id: TopicId,
        transaction_id: &[u8],
        entry: &IndexEntry,
        ended: &wire::TransactionOutcomeRecord,
    ) {
        self.remove_pending(topic_id, entry);
        self.unset(keys::half_message_key(topic_id, transaction_id));
        self.set(
            keys::transaction_outcome_key(self.now, topic_id, transaction_id),
            ended.encode_to_vec(),
        );
    }

    fn find_outcome(
        &self,
        topic_id: TopicId,
        transaction_id: &[u8],
    ) -> Option<wire::TransactionOutcomeRecord> {
        let window_start = self.now.saturating_sub(TRANSACTION_OUTCOME_TTL_MS);
        let mut buckets = (keys::bucket(window_start)..=keys::bucket(self.now)).rev();
        buckets.find_map(|bucket| {
            let key =
                keys::transaction_outcome_key(keys::bucket_start(bucket), topic_id, transaction_id);
            self.get(&key).map(|value| crate::decode(&value))
        })
    }

    /// Handles the check timer of a pending transaction: adds a check for the producer to `fired`
    /// and restarts the timer, expires the half message, or rolls an expired one back.
    pub(super) fn check_transaction(
        &mut self,
        command: &wire::FireTimers,
        record: &wire::TimerRecord,
        entry: IndexEntry,
        fired: &mut FiredTimers,
    ) {
        let topic_id = record.topic_id();
        let transaction_id = &record.message_id;
        if self.state.topic_including_deleted(topic_id).is_none() {
            // The topic was permanently removed, together with its half messages. If the current
            // log entry removed it, the state store does not reflect that yet.
            return;
        }
        let Some(mut half) = self.half_message(topic_id, transaction_id) else { return };
        // Producers cannot end a transaction in a deleted topic. Checks resume if the topic is
        // restored.
        let is_paused = self.state.deleted_topics.contains_key(&topic_id);
        let check = TransactionCheck {
            topic_id,
            transaction_id: transaction_id.clone(),
            entry,
            checks: half.checks,
        };
        // An unconfirmed downtime can make the timer of an expired half message fire early.
        let kept_until = if half.is_expired {
            self.state
                .clock
                .kept_until(LogTime(half.expired_ms), self.now, EXPIRED_HALF_MESSAGE_TTL_MS)
                .or(self.keeps_unconsumed(command).then(|| self.now + EXPIRED_HALF_MESSAGE_TTL_MS))
        } else {
            None
        };
        if !is_paused && half.is_expired && kept_until.is_none() {
            let mut ended =
                wire::TransactionOutcomeRecord { ended_ms: self.now.get(), ..Default::default() };
            ended.set_outcome(Outcome::ChecksExhausted);
            self.record_outcome(topic_id, transaction_id, &entry, &ended);
            fired.rolled_back.push(check);
            return;
        }
        let interval_ms = command.check_interval_ms.max(1);
        // This time applies only if the check is not counted. Round it to a multiple of the interval,
        // so that all waiting transactions share a few log entries per interval.
        let mut next_check =
            LogTime((self.now.get() + interval_ms + interval_ms / 2) / interval_ms * interval_ms);
        if let Some(until) = kept_until {
            next_check = until;
        } else if !is_paused && half.checks >= command.check_max {
            half.is_expired = true;
            half.expired_ms = self.now.get();
            next_check = self.now + EXPIRED_HALF_MESSAGE_TTL_MS;
            fired.expired.push(check);
        } else if !is_paused {
            fired.checks.push(check);
        }
        half.timer = Some(self.schedule_check(topic_id, next_check.get(), &entry, transaction_id));
        self.set(keys::half_message_key(topic_id, transaction_id), half.encode_to_vec());
    }

    /// Counts checks and schedules the next ones. Ignores transactions that have ended or expired since.
    pub(super) fn count_checks(&mut self, command: &wire::CountChecks) -> CommandReply {
        let next_check = self.now + command.check_interval_ms.max(1);
        for wire::TransactionId { topic_id, transaction_id } in &command.transactions {
            let topic_id = TopicId(*topic_id);
            if !self.state.topics.contains_key(&topic_id) {
                continue;
            }
            let half = self.half_message(topic_id, transaction_id).filter(|half| !half.is_expired);
            let Some(mut half) = half else { continue };
            let entry = IndexEntry::decode(&half.entry);
            if let Some(timer) = &half.timer {
                self.remove_timer(timer, &entry);
            }
            half.checks = half.checks.saturating_add(1);
            half.timer =
                Some(self.schedule_check(topic_id, next_check.get(), &entry, transaction_id));
            self.set(keys::half_message_key(topic_id, transaction_id), half.encode_to_vec());
        }
        CommandReply::Done
    }

    /// Updates the index entry of a half message whose record was relocated (copied to the tail of
    /// the log).
    pub(super) fn relocate_half_message(&mut self, record: &wire::TimerRecord, entry: &[u8]) {
        if let Some(half) = self.half_message(record.topic_id(), &record.message_id) {
            let half = wire::HalfMessageRecord { entry: entry.to_vec().into(), ..half };
            let key = keys::half_message_key(record.topic_id(), &record.message_id);
            self.set(key, half.encode_to_vec());
        }
    }
}

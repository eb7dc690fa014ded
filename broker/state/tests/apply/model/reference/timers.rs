//! The reference model's commands for delayed messages and transactions.

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::transaction_outcome_record::Outcome;
use raftmq_state::{DEDUP_WINDOW_MS, EXPIRED_HALF_MESSAGE_TTL_MS, TRANSACTION_OUTCOME_TTL_MS};

use super::{Message, Model, ModelReply, Sent, Timer, text};

const HOUR_MS: u64 = 3_600_000;

impl Model {
    pub(super) fn set_check(&mut self, topic_id: u32, due_ms: u64, message: &Message) {
        self.timers.push(Timer {
            number: 0,
            due_ms,
            order: message.order,
            topic_id,
            queue_id: 0,
            message: message.clone(),
            is_check: true,
        });
    }

    pub(super) fn fire(&mut self, command: &wire::FireTimers) -> ModelReply {
        let until_ms = command.until_ms.min(self.time_ms);
        self.timers.sort_by_key(|timer| (timer.due_ms, timer.order));
        let due = self.timers.iter().filter(|timer| timer.due_ms <= until_ms).count();
        let rest = self.timers.split_off(due.min(command.count as usize));
        let due = std::mem::replace(&mut self.timers, rest);
        let mut delivered = 0;
        let mut checks = Vec::new();
        let mut expired = Vec::new();
        let mut rolled_back = Vec::new();
        for Timer { topic_id, queue_id, message, is_check: check, .. } in due {
            if !self.topics.contains_key(&topic_id) {
                continue;
            }
            let key = (topic_id, message.id.clone());
            if !check {
                let (queue_id, offset) = self.enqueue(topic_id, queue_id, message);
                let offset = Some(offset);
                let sent = Sent { queue_id, offset, duplicate: false, timer: None };
                self.sent.insert(key, (self.time_ms, sent));
                delivered += 1;
                continue;
            }
            let half = self.half_messages.get_mut(&key).unwrap();
            let reported = (topic_id, message.id.clone(), message.record.clone(), half.checks);
            if half.is_expired {
                self.half_messages.remove(&key);
                self.ended.insert(key, self.outcome_record(Outcome::ChecksExhausted));
                rolled_back.push(reported);
            } else if half.checks >= command.check_max {
                half.is_expired = true;
                self.set_check(topic_id, self.time_ms + EXPIRED_HALF_MESSAGE_TTL_MS, &message);
                expired.push(reported);
            } else {
                let interval_ms = command.check_interval_ms;
                let nearest =
                    ((self.time_ms + interval_ms) as f64 / interval_ms as f64).round() as u64;
                self.set_check(topic_id, nearest * interval_ms, &message);
                checks.push(reported);
            }
        }
        ModelReply::Fired { delivered, checks, expired, rolled_back }
    }

    pub(super) fn count_checks(&mut self, command: &wire::CountChecks) -> ModelReply {
        for transaction in &command.transactions {
            let key = (transaction.topic_id, text(&transaction.transaction_id));
            let half = self.half_messages.get_mut(&key).filter(|half| !half.is_expired);
            let Some(half) = half else { continue };
            half.checks += 1;
            let message = half.message.clone();
            self.timers.retain(|timer| {
                !(timer.is_check && timer.topic_id == key.0 && timer.message.id == key.1)
            });
            self.set_check(key.0, self.time_ms + command.check_interval_ms, &message);
        }
        ModelReply::Done
    }

    fn outcome_record(&self, outcome: Outcome) -> wire::TransactionOutcomeRecord {
        let ended_ms = self.time_ms;
        wire::TransactionOutcomeRecord { outcome: outcome.into(), ended_ms, queue_id: 0, offset: 0 }
    }

    pub(super) fn end_transaction(
        &mut self,
        command: &wire::EndTransaction,
    ) -> Result<ModelReply, &'static str> {
        let topic_id = command.topic_id;
        self.topics.get(&topic_id).ok_or("no topic")?;
        let key = (topic_id, text(&command.transaction_id));
        let Some(half) = self.half_messages.remove(&key) else {
            let now = self.time_ms;
            let is_retained = |ended: &&wire::TransactionOutcomeRecord| {
                ended.ended_ms / HOUR_MS >= now.saturating_sub(TRANSACTION_OUTCOME_TTL_MS) / HOUR_MS
            };
            let ended = self.ended.get(&key).filter(is_retained).ok_or("no transaction")?;
            return Ok(ModelReply::TransactionEnded(*ended));
        };
        self.timers.retain(|candidate| {
            !(candidate.is_check && candidate.topic_id == topic_id && candidate.message.id == key.1)
        });
        let ended = if command.resolution == 1 {
            let (queue_id, offset) = self.enqueue(topic_id, half.queue_id, half.message);
            let sent = Sent { queue_id, offset: Some(offset), duplicate: false, timer: None };
            self.sent.insert(key.clone(), (self.time_ms, sent));
            wire::TransactionOutcomeRecord {
                queue_id,
                offset,
                ..self.outcome_record(Outcome::Committed)
            }
        } else {
            self.outcome_record(Outcome::RolledBack)
        };
        self.ended.insert(key, ended);
        Ok(ModelReply::TransactionEnded(ended))
    }

    pub(super) fn recall(&mut self, command: &wire::Recall) -> Result<ModelReply, &'static str> {
        let timer = command.timer.unwrap();
        let number = timer.log_index;
        if let Some(index) = self
            .timers
            .iter()
            .position(|candidate| !candidate.is_check && candidate.number == number)
        {
            let id = self.timers.remove(index).message.id;
            self.recalled.insert(number, id.clone());
            return Ok(ModelReply::Recalled(id));
        }
        let is_retained =
            timer.due_ms / HOUR_MS >= self.time_ms.saturating_sub(DEDUP_WINDOW_MS) / HOUR_MS;
        match self.recalled.get(&number) {
            Some(id) if is_retained => Ok(ModelReply::Recalled(id.clone())),
            _ if timer.due_ms <= self.time_ms => Err("delivered"),
            _ => Err("not pending"),
        }
    }

    /// Models copying a pending timer's record to the tail of the log. If the timer's topic no
    /// longer exists, the timer is dropped instead.
    pub(super) fn relocate(&mut self, timer: &wire::Timer) {
        self.record_count += 1;
        let is_target = |candidate: &Timer| {
            candidate.due_ms == timer.due_ms && candidate.order == timer.log_index
        };
        let Some(index) = self.timers.iter().position(is_target) else { return };
        if !self.topics.contains_key(&self.timers[index].topic_id) {
            self.timers.remove(index);
            return;
        }
        let timer = &mut self.timers[index];
        timer.message.written_batch = self.batch;
        timer.message.order = self.record_count;
        let key = (timer.topic_id, timer.message.id.clone());
        if timer.is_check
            && let Some(half) = self.half_messages.get_mut(&key)
        {
            half.message = timer.message.clone();
        }
    }
}

//! Applies one command sequence to the model (a reference implementation of the state machine) and
//! to replicas that differ in batching and restarts, and compares their replies and states.

use std::collections::HashMap;

use raftmq_proto::raftmq as wire;
use raftmq_state::command::{Command, Reference, Relocate, RelocatedRecord};
use raftmq_state::{ApplyError, CommandReply, NO_OFFSET, TransactionCheck};

use super::observed::ObservedState;
use super::reference::{Check, Model, ModelReply, Sent, text};
use super::rng::SeededRng;
use super::{generate, observed};
use crate::replica::Replica;

/// A start time far from zero, so that subtracting a deduplication or transaction window never
/// saturates.
const START_MS: u64 = 1_000_000_000_000;

pub struct Harness {
    model: Model,
    time_ms: u64,
    /// The replica that applies each batch as one log entry.
    whole: MappedReplica,
    /// The replica that applies each batch as several log entries.
    split: MappedReplica,
    /// The replica that applies the same entries as `whole`, but randomly restarts or installs a
    /// snapshot between them.
    restarting: Replica,
    /// The entries that `whole` has applied, with their timestamps.
    entries: Vec<(u64, Vec<Command>)>,
}

/// A replica, and the mapping from the model's identifiers to its own. The model numbers
/// deliveries, timers (of delayed messages) and batches, whereas the replica identifies them by
/// nonces, timer keys and log indexes.
struct MappedReplica {
    replica: Replica,
    nonces: HashMap<u64, u64>,
    deliveries: HashMap<u64, u64>,
    timers: HashMap<u64, wire::Timer>,
    /// The first log index of each batch.
    batches: Vec<u64>,
}

impl Harness {
    pub fn new() -> Self {
        let mut harness = Self {
            model: Model::default(),
            time_ms: START_MS,
            whole: MappedReplica::new(),
            split: MappedReplica::new(),
            restarting: Replica::new(),
            entries: Vec::new(),
        };
        harness.step(&generate::initial_commands(), &mut SeededRng(1));
        harness
    }

    /// Advances the clock, then generates, applies and checks one batch of commands.
    pub fn run_batch(&mut self, seed: u64, choices: &[u64]) {
        let mut rng = SeededRng(seed);
        self.time_ms = generate::time_ms(&self.model, self.time_ms, &mut rng);
        let batch = generate::batch(&self.model, self.time_ms, choices);
        self.step(&batch, &mut rng);
    }

    fn step(&mut self, batch: &[Command], rng: &mut SeededRng) {
        let time_ms = self.time_ms;
        self.model.begin_batch(time_ms);
        let expected: Vec<ModelReply> =
            batch.iter().map(|command| self.model.apply(command)).collect();
        let expected_state = observed::from_model(&self.model);

        let translated = self.whole.begin_batch(batch);
        let before = (self.restarting.next_index(), &translated);
        let replies = self.whole.apply(time_ms, &translated, &expected);
        assert_replies_match(batch, &replies, &expected);
        assert_eq!(
            self.whole.observe(),
            expected_state,
            "after {batch:#?}, applied as {before:#?}"
        );

        let restarting_replies = self.restarting.apply(time_ms, &translated);
        let restarting_replies = self.whole.model_replies(restarting_replies, &expected);
        assert_replies_match(batch, &restarting_replies, &expected);
        assert_eq!(self.restarting.applied, self.whole.replica.applied, "after {batch:#?}");
        match rng.below(4) {
            0 => self.restarting.reload(),
            1 => self.restarting.install(),
            _ => (),
        }
        let restarted = observed::from_replica(&self.restarting, &self.whole.deliveries);
        assert_eq!(restarted, expected_state, "restarting replica after {batch:#?}");

        let translated_for_split = self.split.begin_batch(batch);
        let mut rest = &translated_for_split[..];
        let mut expected_rest = &expected[..];
        let mut split_replies = Vec::new();
        while !rest.is_empty() {
            let count = 1 + rng.below(rest.len() as u64) as usize;
            split_replies.extend(self.split.apply(
                time_ms,
                &rest[..count],
                &expected_rest[..count],
            ));
            rest = &rest[count..];
            expected_rest = &expected_rest[count..];
        }
        assert_replies_match(batch, &split_replies, &expected);
        assert_eq!(self.split.observe(), expected_state, "in several entries: {batch:#?}");
        self.entries.push((time_ms, translated));
    }

    /// Checks that replaying the whole sequence gives the same state hash, and that a restart does
    /// not change the state.
    pub fn finish(mut self) {
        let mut replay = Replica::new();
        for (time_ms, commands) in &self.entries {
            replay.apply(*time_ms, commands);
        }
        assert_eq!(replay.applied, self.whole.replica.applied, "after a replay");
        for run in [&mut self.whole, &mut self.split] {
            let before = run.observe();
            run.replica.reload();
            assert_eq!(run.observe(), before, "after a restart");
        }
    }
}

fn assert_replies_match(batch: &[Command], replies: &[ModelReply], expected: &[ModelReply]) {
    for ((command, reply), expected) in batch.iter().zip(replies).zip(expected) {
        assert_eq!(reply, expected, "reply to {command:#?} in {batch:#?}");
    }
    assert_eq!(replies.len(), expected.len());
}

impl MappedReplica {
    fn new() -> Self {
        Self {
            replica: Replica::new(),
            nonces: HashMap::new(),
            deliveries: HashMap::new(),
            timers: HashMap::new(),
            // There is no batch 0.
            batches: vec![0],
        }
    }

    /// Starts a batch and translates its commands into the form that this replica's leader would
    /// propose.
    fn begin_batch(&mut self, batch: &[Command]) -> Vec<Command> {
        self.batches.push(self.replica.next_index());
        batch.iter().map(|command| self.translate(command.clone())).collect()
    }

    fn apply(
        &mut self,
        time_ms: u64,
        commands: &[Command],
        expected: &[ModelReply],
    ) -> Vec<ModelReply> {
        let replies = self.replica.apply(time_ms, commands);
        self.model_replies(replies, expected)
    }

    fn observe(&self) -> ObservedState {
        observed::from_replica(&self.replica, &self.deliveries)
    }

    fn translate(&self, mut command: Command) -> Command {
        let receipt = |receipt: &mut wire::Receipt| {
            receipt.nonce = self.nonces.get(&receipt.nonce).copied().unwrap_or(u64::MAX);
        };
        match &mut command {
            Command::Ack(ack) => ack.receipt.iter_mut().for_each(receipt),
            Command::ChangeInvisible(change) => change.receipt.iter_mut().for_each(receipt),
            Command::DeadLetter(dead_letter) => dead_letter.receipt.iter_mut().for_each(receipt),
            Command::Renew(renew) => {
                renew
                    .receipts
                    .iter_mut()
                    .chain(&mut renew.abandoned)
                    .chain(&mut renew.lost)
                    .for_each(receipt);
            }
            Command::Recall(recall) => {
                let number = recall.timer.unwrap().log_index;
                recall.timer = Some(self.timers[&number]);
            }
            Command::Trim(trim) => {
                trim.before_log_index = self.batches[trim.before_log_index as usize];
                trim.policy.as_mut().unwrap().expired_before = trim.before_log_index;
            }
            Command::Relocate(relocate) => *relocate = self.relocate(relocate),
            _ => (),
        }
        command
    }

    /// Translates a relocation, which copies the records of messages with a timer to the tail of
    /// the log. Finds each record's timer in this replica by comparing the record contents.
    fn relocate(&self, relocate: &Relocate) -> Relocate {
        let state = self.replica.state.read();
        let timers = state.view(&self.replica.store).timers();
        let find_timer = |record: &[u8]| {
            let timer =
                timers.iter().find(|entry| self.replica.read(&entry.2).as_bytes() == record);
            timer.map(|entry| entry.0)
        };
        let records = relocate.records.iter();
        let relocated = records.filter_map(|record| {
            let timer = find_timer(&record.record)?;
            Some(RelocatedRecord { reference: Reference::Timer(timer), ..record.clone() })
        });
        Relocate { records: relocated.collect() }
    }

    /// Converts replies to the model's form, and learns new nonces and timers by pairing each reply
    /// with the expected reply.
    fn model_replies(
        &mut self,
        replies: Vec<CommandReply>,
        expected: &[ModelReply],
    ) -> Vec<ModelReply> {
        let pairs = replies.into_iter().zip(expected);
        pairs.map(|(reply, expected)| self.model_reply(reply, expected)).collect()
    }

    fn model_reply(&mut self, reply: CommandReply, expected: &ModelReply) -> ModelReply {
        match (&reply, expected) {
            (CommandReply::Popped(popped), ModelReply::Popped(expected)) => {
                for (popped, expected) in popped.iter().zip(expected) {
                    self.record_delivery(expected.3, popped.nonce);
                }
            }
            (
                CommandReply::InvisibleTimeChanged { nonce },
                ModelReply::InvisibleTimeChanged(delivery),
            ) => {
                self.record_delivery(*delivery, *nonce);
            }
            (CommandReply::Sent(sent), ModelReply::Sent(expected)) => {
                for (sent, expected) in sent.iter().zip(expected) {
                    if let (Some(timer), Some(number), false) =
                        (sent.timer, expected.timer, sent.is_duplicate)
                    {
                        self.timers.insert(number, timer);
                    }
                }
            }
            _ => (),
        }
        let delivery = |nonce: &u64| self.deliveries.get(nonce).copied().unwrap_or(u64::MAX);
        match reply {
            CommandReply::Sent(sent) => {
                let number = |timer: wire::Timer| {
                    let known = self.timers.iter().find(|(_, candidate)| **candidate == timer);
                    known.map_or(u64::MAX, |(number, _)| *number)
                };
                let sent = sent.into_iter().map(|message| Sent {
                    queue_id: message.queue_id.get(),
                    offset: (message.offset != NO_OFFSET).then_some(message.offset.get()),
                    duplicate: message.is_duplicate,
                    timer: message.timer.map(number),
                });
                ModelReply::Sent(sent.collect())
            }
            CommandReply::Topic(record) => ModelReply::Topic(record),
            CommandReply::Group(record) => ModelReply::Group(record),
            CommandReply::Popped(popped) => {
                let popped = popped.iter();
                let popped = popped.map(|message| {
                    (
                        message.queue_id.get(),
                        message.offset.get(),
                        message.attempt,
                        delivery(&message.nonce),
                    )
                });
                ModelReply::Popped(popped.collect())
            }
            CommandReply::Fired(fired) => ModelReply::Fired {
                delivered: fired.late_ms.len() as u64,
                checks: self.model_checks(&fired.checks),
                expired: self.model_checks(&fired.expired),
                rolled_back: self.model_checks(&fired.rolled_back),
            },
            CommandReply::Recalled { message_id } => ModelReply::Recalled(text(&message_id)),
            CommandReply::TransactionEnded(ended) => ModelReply::TransactionEnded(ended),
            CommandReply::Processed { count } => ModelReply::Processed(count),
            CommandReply::SubscribedLite { .. } | CommandReply::Locked(_) => {
                unreachable!("lite topics and queue locks are tested separately")
            }
            CommandReply::InvisibleTimeChanged { nonce } => {
                ModelReply::InvisibleTimeChanged(delivery(&nonce))
            }
            CommandReply::Aborted | CommandReply::Imported(_) => {
                unreachable!("the model has only one broker group")
            }
            CommandReply::Done => ModelReply::Done,
            CommandReply::Rejected(rejection) => ModelReply::Rejected(match rejection {
                ApplyError::Invalid(_) => "invalid",
                ApplyError::TopicNotFound => "no topic",
                ApplyError::GroupNotFound => "no group",
                ApplyError::Exists(_) => "exists",
                ApplyError::ReceiptExpired => "receipt",
                ApplyError::NotPending(reason) if reason.contains("was already delivered") => {
                    "delivered"
                }
                ApplyError::NotPending(_) => "not pending",
                ApplyError::TransactionNotFound(_) => "no transaction",
                ApplyError::TooManyFilters(_) => "too many",
                ApplyError::NotLite(_)
                | ApplyError::LiteTopicGone
                | ApplyError::TooManyLiteTopics { .. }
                | ApplyError::TooManyLiteSubscriptions { .. } => "lite",
                ApplyError::UserNotFound(_)
                | ApplyError::CatalogChanged
                | ApplyError::InUse { .. }
                | ApplyError::LeaseExpired
                | ApplyError::TooManyUsers(_) => unreachable!("the model has no users or claims"),
                ApplyError::TopicNotWritable => unreachable!("the model restricts no topic"),
                ApplyError::TopicMoved | ApplyError::MoveRejected(_) => {
                    unreachable!("the model has only one broker group")
                }
            }),
        }
    }

    fn model_checks(&self, checks: &[TransactionCheck]) -> Vec<Check> {
        let to_model = |check: &TransactionCheck| {
            let record = self.replica.read(&check.entry);
            (check.topic_id.get(), text(&check.transaction_id), record, check.checks)
        };
        checks.iter().map(to_model).collect()
    }

    fn record_delivery(&mut self, delivery: u64, nonce: u64) {
        self.nonces.insert(delivery, nonce);
        self.deliveries.insert(nonce, delivery);
    }
}

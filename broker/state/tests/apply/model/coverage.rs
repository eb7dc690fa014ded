//! The model test compares the state machine with a reference model on random commands. This file
//! checks that those commands reach every scenario that is worth comparing.

use std::collections::BTreeMap;

use raftmq_proto::raftmq::transaction_outcome_record::Outcome;
use raftmq_state::command::Command;

use super::generate;
use super::reference::{Inflight, Model, ModelReply};
use super::rng::SeededRng;

/// The events that must each occur at least once in the generated sequences. A pop *defers* a
/// message when it moves past it and leaves it for later delivery. It *rereads* a message when a
/// retried receive request gets the same delivery again.
const EVENTS: [&str; 49] = [
    "a batch of several commands",
    "a pop reread messages for the same attempt ID",
    "a FIFO pop deferred a selected message",
    "a stale pop delivered nothing",
    "a pop selected several messages of one message group",
    "a pop delivered a message of its own batch",
    "a prediction failed",
    "a dead letter",
    "a delayed message was relocated",
    "a half message was relocated",
    "a half message was pending when it was sent again",
    "a message at its second attempt",
    "a message was deferred",
    "a duplicate invisible time change",
    "a reread was rejected",
    "a duplicate send",
    "a reset with messages in flight",
    "the clock went backward",
    "a trim that stopped at a live message",
    "a trim that deleted messages",
    "a dead letter was redriven",
    "reply: changed",
    "reply: checks",
    "reply: committed",
    "reply: delivered",
    "reply: exists",
    "reply: check limit reached",
    "reply: group",
    "reply: check limit reached earlier",
    "reply: no group",
    "reply: no topic",
    "reply: no transaction",
    "reply: not pending",
    "reply: recalled",
    "reply: receipt",
    "reply: rolled back",
    "reply: topic",
    "a timer fired",
    "a message was discarded",
    "a retry left the memory",
    "a waiting retry was brought forward",
    "a waiting retry was loaded",
    "a waiting retry was acknowledged",
    "a waiting retry was popped",
    "a waiting retry became a dead letter",
    "a reset discarded a waiting retry",
    "a response was lost",
    "a client left one consumer group",
    "an expired half message was rolled back",
];

type Counts = BTreeMap<&'static str, u64>;

#[test]
fn random_commands_cover_all_events() {
    let mut counts = Counts::new();
    let mut rng = SeededRng(7);
    let mut missing = EVENTS.to_vec();
    for _ in 0..600 {
        run_sequence(&mut rng, &mut counts);
        missing.retain(|event| !counts.contains_key(event));
        if missing.is_empty() {
            break;
        }
    }
    assert!(missing.is_empty(), "missing events: {missing:#?}; observed: {counts:#?}");
}

fn run_sequence(rng: &mut SeededRng, counts: &mut Counts) {
    let mut model = Model::default();
    let mut time_ms = 1_000_000_000_000;
    model.begin_batch(time_ms);
    generate::initial_commands().iter().for_each(|command| {
        model.apply(command);
    });
    for _ in 0..80 {
        time_ms = generate::time_ms(&model, time_ms, rng);
        let choices: Vec<u64> = (0..1 + rng.below(8)).map(|_| rng.next()).collect();
        let batch = generate::batch(&model, time_ms, &choices);
        record_event(counts, "the clock went backward", time_ms < model.time_ms);
        record_event(counts, "a batch of several commands", batch.len() > 1);
        model.begin_batch(time_ms);
        for command in &batch {
            let before = model.clone();
            let reply = model.apply(command);
            record_reply_events(&reply, counts);
            record_command_events(&before, command, &model, &reply, counts);
            record_retry_events(&before, command, &model, counts);
        }
    }
}

fn record_event(counts: &mut Counts, event: &'static str, happened: bool) {
    if happened {
        *counts.entry(event).or_default() += 1;
    }
}

fn record_reply_events(reply: &ModelReply, counts: &mut Counts) {
    let event = match reply {
        ModelReply::Topic(_) => "reply: topic",
        ModelReply::Group(_) => "reply: group",
        ModelReply::Recalled(_) => "reply: recalled",
        ModelReply::InvisibleTimeChanged(_) => "reply: changed",
        ModelReply::Fired { delivered, checks, expired, rolled_back } => {
            record_event(counts, "a timer fired", *delivered > 0);
            record_event(counts, "reply: checks", !checks.is_empty());
            record_event(counts, "reply: check limit reached", !expired.is_empty());
            record_event(
                counts,
                "an expired half message was rolled back",
                !rolled_back.is_empty(),
            );
            return;
        }
        ModelReply::TransactionEnded(ended) => match ended.outcome() {
            Outcome::Committed => "reply: committed",
            Outcome::RolledBack => "reply: rolled back",
            _ => "reply: check limit reached earlier",
        },
        ModelReply::Rejected(reason) => {
            let known = EVENTS.iter().find(|event| event.strip_prefix("reply: ") == Some(*reason));
            known.unwrap_or_else(|| panic!("rejection {reason} is missing from EVENTS"))
        }
        ModelReply::Sent(_)
        | ModelReply::Popped(_)
        | ModelReply::Processed(_)
        | ModelReply::Done => return,
    };
    record_event(counts, event, true);
}

fn count_deliveries(model: &Model, condition: fn(&Inflight) -> bool) -> usize {
    let queues = model.consumer_states.values().flat_map(|consumer| &consumer.queues);
    queues
        .flat_map(|progress| progress.inflight.values())
        .filter(|inflight| condition(inflight))
        .count()
}

fn record_retry_events(before: &Model, command: &Command, after: &Model, counts: &mut Counts) {
    let waiting_before = count_deliveries(before, |inflight| inflight.is_waiting);
    let waiting_after = count_deliveries(after, |inflight| inflight.is_waiting);
    let has_fewer = waiting_after < waiting_before;
    let suspended = |model: &Model| count_deliveries(model, |inflight| inflight.is_suspended);
    let suspends = suspended(after) > suspended(before);
    let event = match command {
        Command::ChangeInvisible(_) if waiting_after > waiting_before => "a retry left the memory",
        Command::ChangeInvisible(_) if has_fewer => "a waiting retry was brought forward",
        Command::LoadRetries(_) if has_fewer => "a waiting retry was loaded",
        Command::Ack(_) if has_fewer => "a waiting retry was acknowledged",
        Command::Pop(_) if has_fewer => "a waiting retry was popped",
        Command::DeadLetter(_) if has_fewer => "a waiting retry became a dead letter",
        Command::SetOffsets(_) | Command::CommitOffsets(_) if has_fewer => {
            "a reset discarded a waiting retry"
        }
        Command::Renew(_) if suspends => "a response was lost",
        Command::ReleaseClient(release) if suspends && release.group_id != 0 => {
            "a client left one consumer group"
        }
        _ => return,
    };
    record_event(counts, event, true);
}

fn record_command_events(
    before: &Model,
    command: &Command,
    after: &Model,
    reply: &ModelReply,
    counts: &mut Counts,
) {
    match (command, reply) {
        (Command::Send(send), ModelReply::Sent(sent)) => {
            record_event(counts, "a duplicate send", sent.iter().any(|message| message.duplicate));
            let halves = before.half_messages.keys().cloned();
            let ids: Vec<(u32, String)> = halves.collect();
            let is_pending_duplicate = |index: usize| {
                let id = String::from_utf8(send.messages[index].message_id.to_vec()).unwrap();
                sent[index].duplicate && ids.contains(&(send.topic_id.get(), id))
            };
            let pending = (0..sent.len()).any(is_pending_duplicate);
            record_event(counts, "a half message was pending when it was sent again", pending);
        }
        (Command::Pop(pop), ModelReply::Popped(popped)) => {
            let parts = &pop.queues;
            let queues = &before.topics[&pop.topic_id].queues;
            let is_new = popped.iter().any(|(queue_id, offset, ..)| {
                let message = queues[*queue_id as usize].messages.get(offset);
                message.is_some_and(|message| message.enqueued_batch == before.batch)
            });
            record_event(counts, "a pop delivered a message of its own batch", is_new);
            let has_failed = parts.iter().any(|part| {
                let consumer = &after.consumer_states[&(pop.group_id, pop.topic_id)];
                !part.predicted_tags.is_empty()
                    && consumer.queues[part.queue_id as usize].cursor == part.from_offset
            });
            record_event(counts, "a prediction failed", has_failed);
            let rereads = parts.iter().any(|part| !part.reread.is_empty()) && !popped.is_empty();
            record_event(counts, "a pop reread messages for the same attempt ID", rereads);
            record_event(
                counts,
                "a message at its second attempt",
                popped.iter().any(|message| message.2 == 2),
            );
            let rejected = parts.iter().any(|part| {
                part.reread.iter().any(|offset| {
                    let consumer = &before.consumer_states[&(pop.group_id, pop.topic_id)];
                    let inflight = consumer.queues[part.queue_id as usize].inflight.get(offset);
                    let is_same_attempt =
                        inflight.is_some_and(|entry| entry.attempt_hash == pop.attempt_hash);
                    is_same_attempt
                        && !popped
                            .iter()
                            .any(|message| (message.0, message.1) == (part.queue_id, *offset))
                })
            });
            record_event(counts, "a reread was rejected", rejected);
            let fifo = before.groups[&pop.group_id].settings().fifo();
            let deferred = parts.iter().any(|part| !part.held.is_empty());
            record_event(counts, "a message was deferred", deferred);
            let chosen: usize = parts.iter().map(|part| part.taken.len()).sum();
            let again: usize = parts.iter().map(|part| part.again.len() + part.reread.len()).sum();
            record_event(counts, "a stale pop delivered nothing", chosen > 0 && popped.is_empty());
            let is_partial = fifo && !popped.is_empty() && popped.len() < chosen + again;
            record_event(counts, "a FIFO pop deferred a selected message", is_partial);
            let shares_message_group = parts.iter().any(|part| {
                let mut message_groups: Vec<_> =
                    part.taken_message_groups.iter().filter(|hash| **hash != 0).collect();
                message_groups.sort_unstable();
                message_groups.windows(2).any(|pair| pair[0] == pair[1])
            });
            record_event(
                counts,
                "a pop selected several messages of one message group",
                shares_message_group,
            );
        }
        (Command::ChangeInvisible(_), ModelReply::InvisibleTimeChanged(delivery)) => {
            record_event(counts, "a duplicate invisible time change", *delivery != after.command);
        }
        (Command::DeadLetter(_), ModelReply::Done) => {
            let count = |model: &Model| {
                let dead = model.topics.values();
                let dead = dead.filter(|topic| !topic.record.dead_letters_of.is_empty());
                dead.map(|topic| topic.queues[0].messages.len()).sum::<usize>()
            };
            record_event(counts, "a dead letter", count(after) > count(before));
        }
        (Command::SetOffsets(reset), ModelReply::Done) => {
            let consumer = before.consumer_states.get(&(reset.group_id, reset.topic_id));
            let has_inflight = consumer
                .is_some_and(|state| state.queues.iter().any(|state| !state.inflight.is_empty()));
            record_event(counts, "a reset with messages in flight", has_inflight);
        }
        (Command::Redrive(redrive), ModelReply::Processed(count)) => {
            let from = before.topics.get(&redrive.topic_id);
            let dead = from.is_some_and(|topic| !topic.record.dead_letters_of.is_empty());
            record_event(counts, "a dead letter was redriven", *count > 0 && dead);
        }
        (Command::Discard(_), ModelReply::Processed(count)) => {
            record_event(counts, "a message was discarded", *count > 0);
        }
        (Command::Trim(trim), _) => {
            let messages = |model: &Model| {
                let queues = model.topics.values().flat_map(|topic| &topic.queues);
                queues.map(|queue| queue.messages.len()).sum::<usize>()
            };
            record_event(
                counts,
                "a trim that deleted messages",
                messages(after) < messages(before),
            );
            let rejected = trim.before_log_index > after.trimmed_before;
            record_event(counts, "a trim that stopped at a live message", rejected);
        }
        (Command::Relocate(_), _) => {
            let relocated = |check: bool| {
                after.timers.iter().any(|timer| {
                    timer.is_check == check && timer.message.order > before.records_written()
                })
            };
            record_event(counts, "a delayed message was relocated", relocated(false));
            record_event(counts, "a half message was relocated", relocated(true));
        }
        _ => (),
    }
}

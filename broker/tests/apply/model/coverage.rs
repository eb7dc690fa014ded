//! Checks that the random command generator reaches every scenario that the model test should
//! compare.

use std::collections::BTreeMap;

use raftmq_broker::command::Command;
use raftmq_proto::raftmq::ended_record::How;

use super::choose;
use super::dice::Dice;
use super::reference::Answer;
use super::reference::Model;

/// The events that must each occur at least once in the generated sequences.
const EVENTS: [&str; 37] = [
    "a batch of several commands",
    "a pop reread messages for the same attempt ID",
    "a FIFO pop deferred a selected message",
    "a stale pop delivered nothing",
    "a pop selected several messages of one message group",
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
    "a trim that did nothing",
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
];

type Counts = BTreeMap<&'static str, u64>;

#[test]
fn random_commands_come_to_everything() {
    let mut counts = Counts::new();
    let mut dice = Dice(7);
    for _ in 0..60 {
        sequence(&mut dice, &mut counts);
    }
    let missing: Vec<_> = EVENTS.iter().filter(|event| !counts.contains_key(*event)).collect();
    assert!(missing.is_empty(), "missing events: {missing:#?}; observed: {counts:#?}");
}

fn sequence(dice: &mut Dice, counts: &mut Counts) {
    let mut model = Model::default();
    let mut time_ms = 1_000_000_000_000;
    model.begin(time_ms);
    choose::first().iter().for_each(|command| {
        model.apply(command);
    });
    for _ in 0..80 {
        time_ms = choose::time_ms(&model, time_ms, dice);
        let choices: Vec<u64> = (0..1 + dice.below(8)).map(|_| dice.next()).collect();
        let batch = choose::batch(&model, time_ms, &choices);
        note(counts, "the clock went backward", time_ms < model.time_ms);
        note(counts, "a batch of several commands", batch.len() > 1);
        model.begin(time_ms);
        for command in &batch {
            let before = model.clone();
            let answer = model.apply(command);
            look_at_answer(&answer, counts);
            look_at_command(&before, command, &model, &answer, counts);
        }
    }
}

fn note(counts: &mut Counts, event: &'static str, happened: bool) {
    if happened {
        *counts.entry(event).or_default() += 1;
    }
}

fn look_at_answer(answer: &Answer, counts: &mut Counts) {
    let event = match answer {
        Answer::Topic(_) => "reply: topic",
        Answer::Group(_) => "reply: group",
        Answer::Recalled(_) => "reply: recalled",
        Answer::Changed(_) => "reply: changed",
        Answer::Fired { delivered, checks, given_up } => {
            note(counts, "a timer fired", *delivered > 0);
            note(counts, "reply: checks", !checks.is_empty());
            note(counts, "reply: check limit reached", !given_up.is_empty());
            return;
        }
        Answer::Ended(ended) => match ended.how() {
            How::Committed => "reply: committed",
            How::RolledBack => "reply: rolled back",
            _ => "reply: check limit reached earlier",
        },
        Answer::Refused(why) => {
            let known = EVENTS.iter().find(|event| event.strip_prefix("reply: ") == Some(*why));
            known.unwrap_or_else(|| panic!("rejection {why} is missing from EVENTS"))
        }
        Answer::Sent(_) | Answer::CheckedOut(_) | Answer::Moved(_) | Answer::Done => return,
    };
    note(counts, event, true);
}

fn look_at_command(
    before: &Model,
    command: &Command,
    after: &Model,
    answer: &Answer,
    counts: &mut Counts,
) {
    match (command, answer) {
        (Command::Send(send), Answer::Sent(sent)) => {
            note(counts, "a duplicate send", sent.iter().any(|it| it.repeated));
            let halves = before.halves.keys().cloned();
            let ids: Vec<(u32, String)> = halves.collect();
            let known = |at: usize| {
                let id = String::from_utf8(send.messages[at].message_id.to_vec()).unwrap();
                sent[at].repeated && ids.contains(&(send.topic_id, id))
            };
            let pending = (0..sent.len()).any(known);
            note(counts, "a half message was pending when it was sent again", pending);
        }
        (Command::Checkout(checkout), Answer::CheckedOut(granted)) => {
            let parts = &checkout.queues;
            let rereads = parts.iter().any(|part| !part.reread.is_empty()) && !granted.is_empty();
            note(counts, "a pop reread messages for the same attempt ID", rereads);
            note(counts, "a message at its second attempt", granted.iter().any(|it| it.2 == 2));
            let refused = parts.iter().any(|part| {
                part.reread.iter().any(|offset| {
                    let consumption = &before.consumptions[&(checkout.group_id, checkout.topic_id)];
                    let out = consumption.queues[part.queue_id as usize].out.get(offset);
                    let same = out.is_some_and(|it| it.attempt_hash == checkout.attempt_hash);
                    same && !granted.iter().any(|it| (it.0, it.1) == (part.queue_id, *offset))
                })
            });
            note(counts, "a reread was rejected", refused);
            let fifo = before.groups[&checkout.group_id].fifo;
            let held = parts.iter().any(|part| !part.held.is_empty());
            note(counts, "a message was deferred", held);
            let chosen: usize = parts.iter().map(|part| part.taken.len()).sum();
            let again: usize = parts.iter().map(|part| part.again.len() + part.reread.len()).sum();
            note(counts, "a stale pop delivered nothing", chosen > 0 && granted.is_empty());
            let short = fifo && !granted.is_empty() && granted.len() < chosen + again;
            note(counts, "a FIFO pop deferred a selected message", short);
            let run = parts.iter().any(|part| {
                let mut message_groups: Vec<_> =
                    part.taken_message_groups.iter().filter(|it| **it != 0).collect();
                message_groups.sort_unstable();
                message_groups.windows(2).any(|two| two[0] == two[1])
            });
            note(counts, "a pop selected several messages of one message group", run);
        }
        (Command::ChangeInvisible(_), Answer::Changed(delivery)) => {
            note(counts, "a duplicate invisible time change", *delivery != after.command);
        }
        (Command::DeadLetter(_), Answer::Done) => {
            let count = |model: &Model| {
                let dead = model.topics.values();
                let dead = dead.filter(|topic| !topic.record.dead_letters_of.is_empty());
                dead.map(|topic| topic.queues[0].messages.len()).sum::<usize>()
            };
            note(counts, "a dead letter", count(after) > count(before));
        }
        (Command::SetOffsets(reset), Answer::Done) => {
            let consumption = before.consumptions.get(&(reset.group_id, reset.topic_id));
            let out = consumption.is_some_and(|it| it.queues.iter().any(|it| !it.out.is_empty()));
            note(counts, "a reset with messages in flight", out);
        }
        (Command::Redrive(redrive), Answer::Moved(count)) => {
            let from = before.topics.get(&redrive.topic_id);
            let dead = from.is_some_and(|topic| !topic.record.dead_letters_of.is_empty());
            note(counts, "a dead letter was redriven", *count > 0 && dead);
        }
        (Command::Discard(_), Answer::Moved(count)) => {
            note(counts, "a message was discarded", *count > 0);
        }
        (Command::Trim(trim), _) => {
            let messages = |model: &Model| {
                let queues = model.topics.values().flat_map(|topic| &topic.queues);
                queues.map(|queue| queue.messages.len()).sum::<usize>()
            };
            note(counts, "a trim that deleted messages", messages(after) < messages(before));
            let refused = trim.before_log_index > after.trimmed_before;
            note(counts, "a trim that did nothing", refused);
        }
        (Command::Carry(_), _) => {
            let moved = |check: bool| {
                after.timers.iter().any(|timer| {
                    timer.check == check && timer.message.order > before.records_written()
                })
            };
            note(counts, "a delayed message was relocated", moved(false));
            note(counts, "a half message was relocated", moved(true));
        }
        _ => (),
    }
}

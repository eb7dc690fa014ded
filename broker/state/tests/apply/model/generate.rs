//! Generates random commands, most of which a real leader could propose.
//!
//! Like a leader, each generator uses two states: the applied state, and a projected state that
//! also includes the earlier commands of the same batch (log entry). A pop selects messages from
//! the applied state, but usually starts at the consumer group's offsets in the projected state.
//! Some commands are deliberately stale or invalid.

use std::collections::BTreeSet;

use raftmq_proto::ids::{QueueId, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::WallTime;
use raftmq_proto::v2::TransactionResolution;
use raftmq_state::command::{
    Command, NewMessage, Reference, Relocate, RelocatedRecord, Send, Visibility,
};
use raftmq_state::{EXPIRED_HALF_MESSAGE_TTL_MS, RETRY_DELAY_MIN_MS};

use super::reference::{
    ConsumerKey, Inflight, Model, QueueProgress, Timer, is_next_in_order, make_receipt,
};
use super::rng::SeededRng;
use crate::replica::commands;

type Generator = fn(&Model, &Model, &mut SeededRng) -> Option<Command>;

/// The relative frequency of each command generator.
const WEIGHTS: [(u64, Generator); 24] = [
    (30, send),
    (40, pop),
    (12, early_pop),
    (20, ack),
    (24, change_invisible),
    (10, load_retries),
    (8, dead_letter),
    (5, renew),
    (3, release),
    (14, fire),
    (8, count_checks),
    (6, recall),
    (10, end_transaction),
    (3, subscribe),
    (2, unsubscribe),
    (2, reset),
    (6, redrive),
    (3, discard),
    (6, trim),
    (6, relocate),
    (3, create_topic),
    (3, create_group),
    (2, update),
    (1, delete),
];

fn command(applied: &Model, projected: &Model, rng: &mut SeededRng) -> Command {
    let total: u64 = WEIGHTS.iter().map(|(weight, _)| weight).sum();
    loop {
        let mut roll = rng.below(total);
        let chosen = WEIGHTS.iter().find(|(weight, _)| {
            let is_hit = roll < *weight;
            roll = roll.saturating_sub(*weight);
            is_hit
        });
        if let Some(command) = chosen.and_then(|(_, choose)| choose(applied, projected, rng)) {
            return command;
        }
    }
}

/// Returns a random timestamp for the next log entry.
pub fn time_ms(model: &Model, last_ms: u64, rng: &mut SeededRng) -> u64 {
    match rng.below(100) {
        0 => last_ms + 660_000,
        1 => last_ms + 7_000_000,
        2 => last_ms + 90_000_000,
        // Simulate a new leader whose clock is behind.
        3..6 => last_ms - rng.below(1000),
        6 => last_ms + EXPIRED_HALF_MESSAGE_TTL_MS,
        7..12 => last_ms + RETRY_DELAY_MIN_MS,
        _ => last_ms.max(model.time_ms) + rng.below(20),
    }
}

/// Returns the commands that start every sequence.
pub fn initial_commands() -> [Command; 4] {
    [
        commands::topic("topic-0", 2),
        commands::topic("topic-1", 1),
        commands::fifo_group("group-0", 3),
        commands::group("group-1", 3),
    ]
}

/// Generates one command per seed in `choices`, all from the same applied state.
pub fn batch(applied: &Model, time_ms: u64, choices: &[u64]) -> Vec<Command> {
    let mut projected = applied.clone();
    projected.begin_batch(time_ms);
    let mut batch = Vec::new();
    for seed in choices {
        let command = command(applied, &projected, &mut SeededRng(*seed));
        projected.apply(&command);
        batch.push(command);
    }
    batch
}

fn topic_id(model: &Model, rng: &mut SeededRng) -> Option<u32> {
    rng.pick(&model.topics.keys().copied().collect::<Vec<_>>())
}

/// Picks a topic, nearly always excluding dead-letter topics.
fn plain_topic_id(model: &Model, rng: &mut SeededRng) -> Option<u32> {
    if rng.chance(5) {
        return topic_id(model, rng);
    }
    let plain = model.topics.iter().filter(|(_, topic)| topic.record.dead_letters_of.is_empty());
    rng.pick(&plain.map(|(id, _)| *id).collect::<Vec<_>>())
}

fn ids(model: &Model, rng: &mut SeededRng) -> Option<ConsumerKey> {
    let group_id = rng.pick(&model.groups.keys().copied().collect::<Vec<_>>())?;
    Some((group_id, topic_id(model, rng)?))
}

fn send(applied: &Model, projected: &Model, rng: &mut SeededRng) -> Option<Command> {
    let topic_id = plain_topic_id(applied, rng)?;
    let queue_count = u64::from(applied.topics[&topic_id].record.queue_count);
    let mut messages = Vec::new();
    for index in 0..1 + rng.below(4) {
        // Records are unique, whereas message IDs sometimes repeat.
        let record = format!("record-{}-{index}", projected.command);
        let id = match rng.below(10) {
            0 => format!("id-{}", rng.below(12)),
            _ => format!("id-{}-{index}", projected.command),
        };
        let release = match rng.below(10) {
            0..2 => Visibility::Delayed(projected.time_ms + rng.below(80)),
            2 => Visibility::Delayed(projected.time_ms + rng.below(200_000_000)),
            3..5 => Visibility::OnCommit(projected.time_ms + 1 + rng.below(50)),
            _ => Visibility::Immediate,
        };
        let message_group_hash = rng.below(3);
        messages.push(NewMessage {
            queue_id: QueueId(
                if message_group_hash == 0 { rng.next() } else { message_group_hash } as u32
                    % queue_count as u32,
            ),
            tag_hash: rng.below(3),
            message_group_hash,
            key_hashes: vec![7; rng.below(2) as usize],
            visibility: release,
            message_id: id.into(),
            record: record.into(),
            prepared: None,
            record_offset: 0,
            expansion_bytes: 0,
            expires_at: WallTime(0),
            id_rule: Default::default(),
            deduplication_key: Default::default(),
        });
    }
    Some(Command::Send(Send { topic_id: TopicId(topic_id), messages }))
}

fn pop(applied: &Model, projected: &Model, rng: &mut SeededRng) -> Option<Command> {
    let ids = ids(applied, rng)?;
    let fifo = applied.groups[&ids.0].settings().fifo();
    let attempt_hash = if fifo && rng.chance(60) { 1 + rng.below(2) } else { 0 };
    let wanted_tag = if rng.chance(30) { Some(rng.below(3)) } else { None };
    let has_other_filters =
        applied.consumer_states.get(&ids).map_or(0, |consumer| consumer.subscriptions.len()) > 1;
    let rereads = rng.chance(50);
    let mut queues = Vec::new();
    for (queue_id, queue) in (0..).zip(&applied.topics[&ids.1].queues) {
        if rng.chance(20) {
            continue;
        }
        let initial = QueueProgress { cursor: queue.min, ..Default::default() };
        let progress = |model: &Model| {
            let consumer = model.consumer_states.get(&ids);
            consumer.map_or_else(
                || initial.clone(),
                |consumer| consumer.queues[queue_id as usize].clone(),
            )
        };
        let current = progress(applied);
        let reserved = progress(projected);
        let mut part = wire::QueuePop { queue_id, ..Default::default() };
        let is_same_attempt =
            |inflight: &Inflight| attempt_hash != 0 && inflight.attempt_hash == attempt_hash;
        let rereadable = current.inflight.iter().filter(|(_, inflight)| is_same_attempt(inflight));
        part.reread = rereadable.map(|(offset, _)| *offset).collect();
        if rereads && !part.reread.is_empty() {
            queues.push(part);
            continue;
        }
        part.reread.clear();
        let mut picked = BTreeSet::new();
        let violates_rules = rng.chance(10);
        for (offset, inflight) in &current.inflight {
            let is_deferred = inflight.attempt == 0;
            if is_deferred && rng.chance(5) {
                part.dropped.push(*offset);
                continue;
            }
            let in_order =
                is_next_in_order(&current, inflight.message_group, *offset, |earlier, _| {
                    picked.contains(&earlier)
                });
            let is_deliverable =
                (is_deferred || inflight.visible_at_ms <= projected.time_ms) && in_order;
            if (is_deliverable && rng.chance(70)) || (violates_rules && rng.chance(50)) {
                part.again.push(*offset);
                picked.insert(*offset);
            }
        }
        if rng.chance(75) {
            let from = if rng.chance(80) { reserved.cursor } else { current.cursor };
            let count = 1 + rng.below(6) as usize;
            let mut blocked = BTreeSet::new();
            part.from_offset = from;
            part.next_offset = queue.max.max(from);
            for (scanned, (offset, message)) in queue.messages.range(from..).enumerate() {
                if scanned == count {
                    part.next_offset = *offset;
                    break;
                }
                let wanted = wanted_tag.is_none_or(|tag| message.tag == tag);
                if !wanted && !has_other_filters {
                    continue;
                }
                let message_group = if fifo { message.message_group } else { 0 };
                let in_order = is_next_in_order(&current, message_group, *offset, |earlier, _| {
                    picked.contains(&earlier)
                });
                let in_order = in_order && !blocked.contains(&message_group);
                if wanted && (in_order || violates_rules) {
                    part.taken.push(*offset);
                    part.taken_message_groups.push(message_group);
                } else {
                    part.held.push(*offset);
                    part.held_message_groups.push(message_group);
                    if message_group != 0 {
                        blocked.insert(message_group);
                    }
                }
            }
            if !fifo {
                part.taken_message_groups.clear();
                part.held_message_groups.clear();
            }
        }
        queues.push(part);
    }
    Some(Command::Pop(wire::Pop {
        group_id: ids.0,
        topic_id: ids.1,
        queues,
        visible_at_ms: projected.time_ms + 1 + rng.below(60),
        renew_client_id: client(rng),
        attempt_hash,
        client_id: format!("client-{}", 1 + rng.below(2)),
        prefetches: rng.chance(40),
        filter_hash: wanted_tag.map_or(0, |tag| tag + 1),
        imported_attempts: 0,
    }))
}

/// Pops the next messages of a queue at predicted offsets, including those that the same batch
/// sends. Some predictions are wrong.
fn early_pop(applied: &Model, projected: &Model, rng: &mut SeededRng) -> Option<Command> {
    let ids = ids(applied, rng)?;
    let topic = projected.topics.get(&ids.1)?;
    let queue_id = rng.below(topic.queues.len() as u64) as usize;
    let from_offset = projected.consumer_states.get(&ids)?.queues[queue_id].cursor;
    let next_offset = from_offset + 1 + rng.below(3);
    let taken: Vec<_> = (from_offset..next_offset).collect();
    let mut part = wire::QueuePop {
        queue_id: queue_id as u32,
        from_offset,
        next_offset,
        ..Default::default()
    };
    for offset in &taken {
        let message = topic.queues[queue_id].messages.get(offset).filter(|_| rng.chance(90));
        part.predicted_tags.push(message.map_or(rng.below(3), |message| message.tag));
        if applied.groups[&ids.0].settings().fifo() {
            let hash = message.map_or(rng.below(3), |message| message.message_group);
            part.taken_message_groups.push(hash);
        }
    }
    let visible_at_ms = projected.time_ms + 1 + rng.below(60);
    let pop = commands::pop(visible_at_ms, vec![wire::QueuePop { taken, ..part }]);
    let (group_id, topic_id) = ids;
    Some(Command::Pop(wire::Pop { group_id, topic_id, renew_client_id: client(rng), ..pop }))
}

/// Picks one of two client IDs, or the empty ID.
fn client(rng: &mut SeededRng) -> String {
    match rng.below(3) {
        0 => String::new(),
        number => format!("client-{number}"),
    }
}

/// Picks a current receipt, or sometimes any receipt that was ever issued.
fn receipt(applied: &Model, rng: &mut SeededRng) -> Option<wire::Receipt> {
    if rng.chance(25) {
        return rng.pick(&applied.receipts);
    }
    let mut current = Vec::new();
    for (ids, consumer) in &applied.consumer_states {
        for (queue_id, progress) in (0..).zip(&consumer.queues) {
            let inflight = progress.inflight.iter().filter(|(_, inflight)| inflight.attempt > 0);
            current.extend(inflight.map(|(offset, inflight)| {
                make_receipt((ids.0, ids.1, queue_id, *offset, inflight.delivery))
            }));
        }
    }
    rng.pick(&current)
}

fn ack(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    Some(Command::Ack(wire::Ack {
        receipt: Some(receipt(applied, rng)?),
        filtered: false,
        expired: false,
    }))
}

fn change_invisible(applied: &Model, projected: &Model, rng: &mut SeededRng) -> Option<Command> {
    let delay_ms = match rng.below(10) {
        0..4 => rng.below(60),
        4..6 => RETRY_DELAY_MIN_MS - 1 + rng.below(3),
        _ => RETRY_DELAY_MIN_MS + rng.below(200),
    };
    let visible_at_ms = projected.time_ms + delay_ms;
    let receipt = Some(receipt(applied, rng)?);
    Some(Command::ChangeInvisible(wire::ChangeInvisible {
        receipt,
        visible_at_ms,
        suspended: rng.chance(20),
        undelivered: false,
    }))
}

fn load_retries(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let retrying = applied.consumer_states.iter().filter(|(_, consumer)| {
        consumer.queues.iter().any(|progress| !progress.waiting_retries().is_empty())
    });
    let retrying: Vec<_> = retrying.map(|(ids, _)| *ids).collect();
    let (group_id, topic_id) =
        if rng.chance(10) { ids(applied, rng)? } else { rng.pick(&retrying)? };
    let count = if rng.chance(60) { 1 + rng.below(2) as u32 } else { 100 };
    Some(Command::LoadRetries(wire::LoadRetries { group_id, topic_id, count }))
}

fn dead_letter(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let receipt = Some(receipt(applied, rng)?);
    Some(Command::DeadLetter(wire::DeadLetter { receipt, exhausted: rng.chance(50) }))
}

fn renew(applied: &Model, projected: &Model, rng: &mut SeededRng) -> Option<Command> {
    let receipts = (0..1 + rng.below(4)).filter_map(|_| receipt(applied, rng)).collect();
    let visible_at_ms = projected.time_ms + rng.below(60);
    let abandoned = (0..rng.below(3)).filter_map(|_| receipt(applied, rng)).collect();
    let lost = (0..rng.below(3)).filter_map(|_| receipt(applied, rng)).collect();
    Some(Command::Renew(wire::Renew { receipts, visible_at_ms, abandoned, lost, messages_out: 0 }))
}

fn release(applied: &Model, projected: &Model, rng: &mut SeededRng) -> Option<Command> {
    let visible_at_ms = projected.time_ms + rng.below(10);
    let group_id = if rng.chance(50) { ids(applied, rng)?.0 } else { 0 };
    Some(Command::ReleaseClient(wire::ReleaseClient {
        client_id: client(rng),
        visible_at_ms,
        group_id,
    }))
}

fn fire(_: &Model, projected: &Model, rng: &mut SeededRng) -> Option<Command> {
    Some(Command::FireTimers(wire::FireTimers {
        until_ms: projected.time_ms + rng.below(20) - 10,
        count: if rng.chance(50) { 1 + rng.below(4) as u32 } else { 1000 },
        check_interval_ms: 10 + rng.below(20),
        check_max: 2,
        expires_unconsumed: true,
        turns: Vec::new(),
    }))
}

fn count_checks(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let delivered = applied.half_messages.keys().filter(|_| rng.chance(70));
    let transactions: Vec<_> = delivered
        .map(|(topic_id, id)| wire::TransactionId {
            topic_id: *topic_id,
            transaction_id: id.clone().into(),
        })
        .collect();
    let check_interval_ms = 10 + rng.below(20);
    (!transactions.is_empty())
        .then_some(Command::CountChecks(wire::CountChecks { transactions, check_interval_ms }))
}

fn recall(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let pending: BTreeSet<u64> = applied.timers.iter().map(|timer| timer.number).collect();
    let handles = applied.recall_handles.iter().filter(|(_, number, _)| pending.contains(number));
    let pending: Vec<_> = handles.copied().collect();
    let handles = if rng.chance(50) { &pending } else { &applied.recall_handles };
    let (topic_id, log_index, due_ms) = rng.pick(handles)?;
    Some(Command::Recall(wire::Recall {
        topic_id,
        timer: Some(wire::Timer { due_ms, log_index, offset: 0 }),
    }))
}

fn end_transaction(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let (topic_id, id) = match rng.below(10) {
        0 => (topic_id(applied, rng)?, "never".to_owned()),
        1..4 => rng.pick(&applied.ended.keys().cloned().collect::<Vec<_>>())?,
        _ => rng.pick(&applied.half_messages.keys().cloned().collect::<Vec<_>>())?,
    };
    Some(Command::EndTransaction(wire::EndTransaction {
        topic_id,
        transaction_id: id.into(),
        resolution: match rng.below(2) {
            0 => TransactionResolution::Commit,
            _ => TransactionResolution::Rollback,
        }
        .into(),
    }))
}

fn subscription(rng: &mut SeededRng) -> Option<wire::FilterExpression> {
    Some(wire::FilterExpression { filter_type: 1, expression: format!("tag-{}", rng.below(3)) })
}

fn subscribe(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let (group_id, topic_id) = ids(applied, rng)?;
    let subscription = subscription(rng);
    let from_first = rng.below(2) == 0;
    Some(Command::AddFilter(wire::AddFilter {
        group_id,
        topic_id,
        subscription,
        from_first,
        keeps_cursors: false,
    }))
}

fn unsubscribe(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let (group_id, topic_id) = ids(applied, rng)?;
    let subscription = subscription(rng);
    Some(Command::RemoveFilter(wire::RemoveFilter {
        group_id,
        topic_id,
        subscription,
        makes_absent: false,
    }))
}

fn reset(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let (group_id, topic_id) = ids(applied, rng)?;
    let mut queues = Vec::new();
    for (queue_id, queue) in (0..).zip(&applied.topics[&topic_id].queues) {
        if rng.chance(70) {
            let offset = rng.below(queue.max + 2);
            queues.push(wire::QueueOffset { queue_id, offset });
        }
    }
    Some(if rng.chance(50) {
        Command::CommitOffsets(wire::CommitOffsets {
            group_id,
            topic_id,
            queues,
            reset_index: 0,
            is_start: false,
        })
    } else {
        Command::SetOffsets(wire::SetOffsets {
            group_id,
            topic_id,
            queues,
            is_reset: false,
            reset_index: None,
        })
    })
}

/// Picks a topic, usually a dead-letter topic, and some (queue ID, offset) positions in it.
fn positions(applied: &Model, rng: &mut SeededRng) -> Option<(u32, Vec<(u32, u64)>)> {
    let dead_letter_topics =
        applied.topics.iter().filter(|(_, topic)| !topic.record.dead_letters_of.is_empty());
    let dead_letter_topics: Vec<u32> = dead_letter_topics.map(|(id, _)| *id).collect();
    let topic_id =
        if rng.chance(25) { topic_id(applied, rng)? } else { rng.pick(&dead_letter_topics)? };
    let queues = (0..).zip(&applied.topics[&topic_id].queues);
    let existing: Vec<(u32, u64)> = queues
        .flat_map(|(queue_id, queue)| queue.messages.keys().map(move |offset| (queue_id, *offset)))
        .collect();
    let mut positions = rng.sample(&existing, 30);
    positions.truncate(3);
    // Add the offset before an existing message, which may have been removed or trimmed already.
    positions
        .extend(rng.pick(&existing).map(|(queue_id, offset)| (queue_id, offset.saturating_sub(1))));
    Some((topic_id, positions))
}

fn redrive(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let (from, positions) = positions(applied, rng)?;
    let mut messages = Vec::new();
    for (queue_id, offset) in positions {
        let to_topic_id = plain_topic_id(applied, rng)?;
        let to_queue_id = rng.below(3) as u32;
        messages.push(wire::RedrivenMessage { queue_id, offset, to_topic_id, to_queue_id });
    }
    let group_id = if rng.chance(5) { 0 } else { ids(applied, rng)?.0 };
    Some(Command::Redrive(wire::Redrive { topic_id: from, messages, group_id }))
}

fn discard(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let (topic_id, positions) = positions(applied, rng)?;
    let to_queue_offset = |(queue_id, offset)| wire::QueueOffset { queue_id, offset };
    let messages = positions.into_iter().map(to_queue_offset).collect();
    Some(Command::Discard(wire::Discard { topic_id, messages }))
}

fn trim(applied: &Model, projected: &Model, rng: &mut SeededRng) -> Option<Command> {
    // A delayed or half message with a pending timer must be relocated (copied to the tail of the
    // log) before its log entry is trimmed, so stop at the oldest such entry.
    let oldest = applied.timers.iter().map(|timer| timer.message.written_batch).min();
    let before = oldest.unwrap_or(projected.batch).min(projected.batch);
    let before = before.saturating_sub(rng.below(8)).max(applied.trimmed_before);
    let stored_before_ms = projected.time_ms.saturating_sub(rng.below(200));
    let held_since_ms = projected.time_ms.saturating_sub(rng.below(200));
    Some(Command::Trim(wire::Trim {
        stored_before_ms,
        ..crate::replica::commands::trim_held_since(before, held_since_ms)
    }))
}

fn relocate(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let mut timers = applied.timers.clone();
    timers.sort_by_key(|timer| timer.message.written_batch);
    let selected: Vec<_> =
        if rng.chance(50) { timers.into_iter().take(4).collect() } else { rng.sample(&timers, 30) };
    let relocated = |timer: Timer| RelocatedRecord {
        reference: Reference::Timer(wire::Timer {
            due_ms: timer.due_ms,
            log_index: timer.order,
            offset: 0,
        }),
        record: timer.message.record.into(),
        record_offset: 0,
    };
    let records: Vec<_> = selected.into_iter().map(relocated).collect();
    (!records.is_empty()).then_some(Command::Relocate(Relocate { records }))
}

fn create_topic(_: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let number = rng.below(3);
    Some(commands::topic(&format!("topic-{number}"), 1 + rng.below(3) as u32))
}

fn create_group(_: &Model, projected: &Model, rng: &mut SeededRng) -> Option<Command> {
    let mut start = wire::Start::default();
    start.set_kind(match rng.below(3) {
        0 => wire::start::Kind::Earliest,
        1 => wire::start::Kind::Latest,
        _ => wire::start::Kind::Timestamp,
    });
    start.timestamp_ms = projected.time_ms + 10 - rng.below(200);
    Some(Command::CreateGroup(wire::CreateGroup {
        name: format!("group-{}", rng.below(4)),
        settings: Some(wire::GroupSettings {
            max_attempts: Some(3),
            fifo: Some(rng.chance(50)),
            start: Some(start),
            backoff: None,
            receive_rate_max: Some(rng.below(3) as u32),
            ..Default::default()
        }),
    }))
}

fn update(_: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    let number = rng.below(4);
    let rate_max = rng.below(3) as u32;
    Some(if rng.chance(50) {
        Command::UpdateTopic(wire::UpdateTopic {
            name: format!("topic-{number}"),
            queue_count: rng.chance(50).then(|| 1 + rng.below(4) as u32),
            settings: Some(wire::TopicSettings {
                send_rate_max: rng.chance(50).then_some(rate_max),
                ..Default::default()
            }),
        })
    } else {
        Command::UpdateGroup(wire::UpdateGroup {
            name: format!("group-{number}"),
            settings: Some(wire::GroupSettings {
                receive_rate_max: Some(rate_max),
                fifo: rng.chance(30).then(|| rng.chance(50)),
                max_attempts: rng.chance(50).then(|| 2 + rng.below(3) as u32),
                ..Default::default()
            }),
        })
    })
}

fn delete(applied: &Model, _: &Model, rng: &mut SeededRng) -> Option<Command> {
    if rng.chance(50) {
        let names: Vec<String> = applied.groups.values().map(|group| group.name.clone()).collect();
        return Some(Command::DeleteGroup(wire::DeleteGroup { name: rng.pick(&names)? }));
    }
    // The model has no restorable topics, which `undelete.rs` covers.
    let topics = applied.topics.values().filter(|topic| topic.record.dead_letters_of.is_empty());
    let names: Vec<String> = topics.map(|topic| topic.record.name.clone()).collect();
    Some(Command::DeleteTopic(wire::DeleteTopic { name: rng.pick(&names)?, ..Default::default() }))
}

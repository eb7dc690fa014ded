//! Applies arbitrary well-formed commands of every kind in any order. The state machine may reject them, but
//! it must not panic, and a replica that restarts must stay identical to one that does not.
//!
//! The commands are mutations of a script that has every kind. Most of the script runs in its order, so that
//! the mutations meet topics, deliveries, timers, claims and moves. A protobuf command is mutated in its
//! encoding, which also reaches the fields that the script leaves out.

use std::sync::LazyLock;

use bytes::{Buf, Bytes};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use prost::encoding::{decode_varint, encode_varint};
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::{LogTime, WallTime};
use raftmq_state::command::{
    self, Command, EncodedCommand, IdRule, Reference, Relocate, RelocatedRecord, Send, Visibility,
};
use raftmq_state::{FIRST_LITE_QUEUE_ID, State};

use crate::every_kind::Writer;
use crate::model::rng::SeededRng;
use crate::replica::{Replica, commands};
use crate::{determinism, move_steps, released};

/// The bytes before the body of an entry's first command (see `broker/state/FORMAT.md`).
const BODY_OFFSET: usize = 40;
const NAMES: [&str; 12] = [
    "",
    "rest",
    "moved",
    "lite",
    "compacted",
    "g",
    "gone",
    "member",
    "%DLQ%rest",
    "%RETRY%g",
    "%TMP%1-rest",
    "kept",
];

/// Commands of every kind, each with its log time.
static SCRIPT: LazyLock<Vec<(u64, Command)>> = LazyLock::new(|| {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let directory = tempfile::tempdir().unwrap();
        let (group, state) = released::start(directory.path()).await;
        let mut writer = Writer::new(group.handle(), &state);
        writer.write_remaining_kinds(&state).await;
        let mut runner = TestRunner::deterministic();
        while !writer.missing.is_empty() {
            let command = determinism::commands().new_tree(&mut runner).unwrap().current();
            if writer.missing.contains(&command::encode(&command).kind) {
                writer.write(&[command]).await;
            }
        }
        group.shutdown().await;
        writer.written
    })
});

/// Returns a small number, a time near the script's, or an extreme value.
fn number(rng: &mut SeededRng) -> u64 {
    let extremes = [64, 1000, 1 << 30, 1 << 31, u32::MAX.into(), 1 << 60, 1 << 63, u64::MAX];
    match rng.below(10) {
        0 | 1 => rng.pick(&extremes).unwrap(),
        2 => 1_000_000 + rng.below(10_000),
        3 => u64::from(FIRST_LITE_QUEUE_ID.get()) + rng.below(3),
        4..7 => rng.below(14),
        _ => rng.below(3),
    }
}

/// A protobuf field.
#[derive(Clone)]
enum Field {
    Varint(u64),
    Fixed64(u64),
    Delimited(Vec<u8>),
}

fn parse(mut bytes: &[u8]) -> Option<Vec<(u64, Field)>> {
    let mut fields = Vec::new();
    while !bytes.is_empty() {
        let key = decode_varint(&mut bytes).ok()?;
        let field = match key % 8 {
            0 => Field::Varint(decode_varint(&mut bytes).ok()?),
            1 => Field::Fixed64(bytes.try_get_u64_le().ok()?),
            2 => {
                let length = decode_varint(&mut bytes).ok()?;
                Field::Delimited(bytes.split_off(..length as usize)?.to_vec())
            }
            _ => return None,
        };
        fields.push((key / 8, field));
    }
    Some(fields)
}

fn serialize(mut fields: Vec<(u64, Field)>) -> Vec<u8> {
    // The records of a move must stay the last field.
    fields.sort_by_key(|(tag, _)| *tag);
    let mut bytes = Vec::new();
    for (tag, field) in fields {
        match field {
            Field::Varint(value) => {
                [tag * 8, value].into_iter().for_each(|part| encode_varint(part, &mut bytes))
            }
            Field::Fixed64(value) => {
                encode_varint(tag * 8 + 1, &mut bytes);
                bytes.extend(value.to_le_bytes());
            }
            Field::Delimited(value) => {
                [tag * 8 + 2, value.len() as u64]
                    .into_iter()
                    .for_each(|part| encode_varint(part, &mut bytes));
                bytes.extend(value);
            }
        }
    }
    bytes
}

fn new_field(rng: &mut SeededRng) -> Field {
    match rng.below(6) {
        0..3 => Field::Varint(number(rng)),
        3 => Field::Fixed64(number(rng)),
        4 => Field::Delimited(rng.pick(&NAMES).unwrap().into()),
        _ => Field::Delimited(serialize(vec![(1 + rng.below(4), new_field(rng))])),
    }
}

/// Adds, removes, repeats or changes one field of a protobuf message, at any depth.
fn mutate_message(bytes: &[u8], rng: &mut SeededRng) -> Vec<u8> {
    let Some(mut fields) = parse(bytes) else {
        let mut packed = bytes.to_vec();
        encode_varint(number(rng), &mut packed);
        return if rng.chance(50) { packed } else { rng.pick(&NAMES).unwrap().into() };
    };
    let at = rng.below(fields.len() as u64) as usize;
    match (rng.below(10), fields.get_mut(at)) {
        (0..3, _) | (_, None) => {
            let tag_max = rng.pick(&[6, 24]).unwrap();
            fields.push((1 + rng.below(tag_max), new_field(rng)));
        }
        (3, _) => drop(fields.remove(at)),
        (4, _) => fields.push(fields[at].clone()),
        (_, Some((_, Field::Varint(value) | Field::Fixed64(value)))) => *value = number(rng),
        (_, Some((_, Field::Delimited(value)))) => *value = mutate_message(value, rng),
    }
    serialize(fields)
}

fn mutate_send(send: &mut Send, rng: &mut SeededRng) {
    if rng.chance(60) {
        send.topic_id = TopicId(number(rng) as u32);
    }
    for message in &mut send.messages {
        if rng.chance(70) {
            message.message_id = rng.below(50).to_string().into();
        }
        match rng.below(12) {
            0 => message.queue_id = QueueId(number(rng) as u32),
            1 => message.message_group_hash = number(rng),
            2 => message.visibility = Visibility::Delayed(number(rng)),
            3 => message.visibility = Visibility::OnCommit(number(rng)),
            4 => {
                message.visibility =
                    Visibility::Compacted { key_hash: number(rng), is_tombstone: rng.chance(50) }
            }
            5 => message.id_rule = rng.pick(&[IdRule::MustBeNew, IdRule::Reused(1)]).unwrap(),
            6 => message.deduplication_key = rng.pick(&NAMES).unwrap().into(),
            7 => message.expires_at = WallTime(number(rng)),
            8 => message.record = Bytes::new(),
            _ => (),
        }
    }
}

/// Returns a mutation of `command`, or `None` if that cannot be decoded.
fn mutate(mut command: Command, rng: &mut SeededRng) -> Option<Command> {
    match &mut command {
        Command::Send(send) => mutate_send(send, rng),
        Command::Commit(commit) => {
            commit.sends.iter_mut().for_each(|send| mutate_send(send, rng));
            let header = mutate_message(&prost::Message::encode_to_vec(&commit.header), rng);
            commit.header = prost::Message::decode(&header[..]).ok()?;
        }
        Command::Relocate(relocate) => {
            relocate.records.last_mut()?.record = rng.pick(&NAMES)?.into()
        }
        _ => {
            let time = command::Time::unstepped(LogTime(0));
            let encoded = command::encode(&command);
            let kind = encoded.kind;
            let body = mutate_message(&command::encode_entry(time, &[encoded])[BODY_OFFSET..], rng);
            let entry = command::encode_entry(time, &[EncodedCommand::new(kind, body, 1)]);
            return command::decode_entry(&entry).ok()?.1.pop();
        }
    }
    Some(command)
}

/// Gives a command the values that depend on the log index, so that it gets past its first check.
fn rebase(state: &State, command: Command) -> Command {
    let mut command = move_steps::rebased(state, command);
    let receipts = match &mut command {
        Command::Ack(wire::Ack { receipt, .. })
        | Command::ChangeInvisible(wire::ChangeInvisible { receipt, .. })
        | Command::DeadLetter(wire::DeadLetter { receipt, .. }) => receipt.as_mut_slice(),
        Command::Renew(wire::Renew { receipts, .. })
        | Command::Release(wire::Release { unprocessed: receipts, .. }) => receipts,
        Command::Commit(commit) => &mut commit.header.receipts[..],
        _ => &mut [],
    };
    for receipt in receipts {
        let inflight = state.delivery(receipt).and_then(|delivery| delivery.inflight());
        receipt.nonce = inflight.map_or(receipt.nonce, |inflight| inflight.nonce);
    }
    command
}

/// Returns a command that refers to the current messages: a pop, a relocation or a trim.
fn for_current_state(replica: &Replica, rng: &mut SeededRng) -> Option<Command> {
    let state = replica.state.read();
    let topic_ids: Vec<_> =
        state.topics.keys().chain(state.deleted_topics.keys()).copied().collect();
    let topic = state.topic_including_deleted(rng.pick(&topic_ids)?)?;
    let (queue_id, queue) = rng.pick(&topic.queues_from(QueueId(0)).collect::<Vec<_>>())?;
    let ids = TopicQueue::new(topic.id(), queue_id);
    let copy = |reference, length| RelocatedRecord {
        reference,
        record: vec![0; length as usize].into(),
        record_offset: 0,
    };
    Some(match rng.below(4) {
        0 => {
            let group = rng.pick(&state.groups.keys().copied().collect::<Vec<_>>())?;
            let cursor =
                state.cursor(raftmq_proto::ids::GroupTopic::new(group, ids.topic), queue_id);
            let from = cursor.map_or(queue.min, |cursor| cursor.next_offset).get();
            let offsets: Vec<_> = (from..queue.max.get()).take(4).collect();
            let (taken, held): (Vec<_>, Vec<_>) = offsets.iter().partition(|_| rng.chance(50));
            let part = wire::QueuePop {
                queue_id: queue_id.get(),
                taken_message_groups: taken.iter().map(|_| rng.below(3)).collect(),
                held_message_groups: held.iter().map(|_| rng.below(3)).collect(),
                held,
                again: (from.saturating_sub(2)..from).collect(),
                ..commands::new_messages(from, from + offsets.len() as u64, &taken)
            };
            let pop = commands::pop(number(rng), vec![part]);
            Command::Pop(wire::Pop { group_id: group.get(), topic_id: ids.topic.get(), ..pop })
        }
        1 => {
            let mut records = Vec::new();
            let mut add = |offset: QueueOffset, entry: raftmq_state::IndexEntry| {
                let source = (entry.log_index, entry.offset);
                records.push(copy(Reference::Queued { ids, offset, source }, entry.length));
                true
            };
            raftmq_state::index_entries(
                &replica.store,
                ids.topic,
                queue_id,
                queue.min,
                queue.max,
                &mut add,
            );
            let timers = state.view(&replica.store).timers().into_iter();
            records.extend(
                timers.map(|(timer, _, entry)| copy(Reference::Timer(timer), entry.length)),
            );
            Command::Relocate(Relocate { records: rng.sample(&records, 80) })
        }
        _ => {
            let before = replica.next_index().saturating_sub(rng.below(60));
            let mut trim = commands::trim_held_since(before, number(rng));
            let policy = trim.policy.as_mut()?;
            policy.expired_before *= rng.below(2);
            policy.frees_consumed = rng.chance(30);
            policy.is_disk_full = rng.chance(10);
            Command::Trim(trim)
        }
    })
}

/// Applies about three commands for each one in the script.
fn run(seed: u64) {
    let rng = &mut SeededRng(seed);
    let [mut steady, mut restarted] = [Replica::new(), Replica::new()];
    // Few mutations let more of the script succeed.
    let mutation_percent = rng.pick(&[2, 10, 40]).unwrap();
    let mut entry = Vec::new();
    for (position, (time_ms, scripted)) in SCRIPT.iter().enumerate() {
        let nearby = (position + rng.below(12) as usize).saturating_sub(6).min(SCRIPT.len() - 1);
        let commands = [
            (Some(scripted.clone()), mutation_percent),
            (rng.chance(mutation_percent * 2).then(|| SCRIPT[nearby].1.clone()), 80),
            (
                rng.pick(&SCRIPT)
                    .filter(|_| rng.chance(mutation_percent * 2))
                    .map(|(_, command)| command),
                80,
            ),
            (for_current_state(&steady, rng).filter(|_| rng.chance(40)), mutation_percent),
        ];
        for (command, percent) in commands {
            let mut command = command.map(|command| rebase(&steady.state.read(), command));
            if rng.chance(percent) {
                for _ in 0..=rng.below(3) {
                    command =
                        command.map(|command| mutate(command.clone(), rng).unwrap_or(command));
                }
            }
            entry.extend(command);
            if entry.is_empty() || rng.chance(15) {
                continue;
            }
            println!("{time_ms}: {entry:?}");
            assert_eq!(
                steady.apply(*time_ms, &entry),
                restarted.apply(*time_ms, &entry),
                "the replies differ"
            );
            assert_eq!(
                steady.applied.state_hash, restarted.applied.state_hash,
                "the replicas differ"
            );
            entry.clear();
            if rng.chance(5) {
                restarted.reload();
            }
        }
    }
}

fn config() -> ProptestConfig {
    let default = ProptestConfig::default();
    let cases = if std::env::var_os("PROPTEST_CASES").is_some() { default.cases } else { 64 };
    // A smaller seed is no simpler case.
    ProptestConfig { cases, max_shrink_iters: 0, ..default }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn no_command_stops_or_splits_the_replicas(seed in any::<u64>()) {
        run(seed);
    }
}

//! A compacted topic keeps the newest message of each key, regardless of retention.

use std::collections::BTreeMap;

use proptest::prelude::*;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_state::command::{
    Command, NewMessage, Reference, Relocate, RelocatedRecord, Time, Visibility,
};
use raftmq_state::{ApplyError, CommandReply, FiredTimers, TOMBSTONE_TTL_MS};

use crate::replica::{Replica, commands};
use crate::setup;

/// The state store table of compacted keys.
const COMPACTED_KEY_TABLE: u8 = 22;

/// Returns a replica that has compacted topic 1 with one queue, and consumer group 1 as created by
/// `group`.
pub fn compacted_replica(group: Command) -> Replica {
    let topic = wire::CreateTopic {
        name: "t".to_owned(),
        queue_count: 1,
        settings: Some(wire::TopicSettings {
            message_types: vec![1],
            compacted: Some(true),
            ..Default::default()
        }),
        ..Default::default()
    };
    let mut replica = Replica::new();
    replica.apply(1, &[Command::CreateTopic(topic), group]);
    replica
}

/// Returns a send command. The first character of each ID is the message's key, and a trailing `-`
/// makes the message a tombstone.
fn send(ids: &[&str]) -> Command {
    let message = |id: &&str| NewMessage {
        message_group_hash: setup::message_group_hash(id),
        visibility: Visibility::Compacted { key_hash: 7, is_tombstone: id.ends_with('-') },
        ..commands::message(id)
    };
    commands::send(ids.iter().map(message).collect())
}

/// Relocates (copies) the newest record of each key to the tail of the log, as the leader does
/// before it deletes segments. The state tracks each such record with a timer, like a delayed
/// message. Only the timer of a tombstone ever fires.
fn relocate_all(replica: &mut Replica, time_ms: u64) {
    let timers = replica.state.read().view(&replica.store).timers();
    let relocated = |(timer, _, entry): &(wire::Timer, wire::TimerRecord, _)| RelocatedRecord {
        reference: Reference::Timer(*timer),
        record: replica.read(entry).into(),
        record_offset: 0,
    };
    let records = timers.iter().map(relocated).collect();
    setup::apply_one(replica, time_ms, Command::Relocate(Relocate { records }));
}

fn readable(replica: &Replica) -> Vec<(u64, String)> {
    setup::readable(replica, 1)
}

#[test]
fn unconfirmed_downtime_does_not_expire_a_tombstone() {
    let mut replica = compacted_replica(commands::group("g", 3));
    setup::apply_one(&mut replica, 2, send(&["a1-"]));
    let downtime_ms = 100 * TOMBSTONE_TTL_MS;
    let end_ms = 2 + downtime_ms + TOMBSTONE_TTL_MS;
    for (log_ms, count) in [(10 + downtime_ms, 1), (end_ms - 1, 1), (end_ms, 0)] {
        let time = Time { log_ms: LogTime(log_ms), offset_ms: 0, downtime_ms };
        replica.apply_at(time, &[commands::fire_timers(log_ms)]);
        replica.reload();
        assert_eq!(readable(&replica).len(), count);
    }
}

/// The key would still point at the removed message, and the next send would remove it again.
#[test]
fn discard_and_redrive_are_rejected() {
    let mut replica = compacted_replica(commands::group("g", 3));
    setup::apply_one(&mut replica, 2, send(&["a1"]));
    for command in [commands::discard(1, &[0]), commands::redrive(1, &[0])] {
        let reply = setup::apply_one(&mut replica, 3, command);
        assert!(matches!(reply, CommandReply::Rejected(_)), "{reply:?}");
    }
    setup::apply_one(&mut replica, 4, send(&["a2"]));
    assert_eq!(readable(&replica), [(1, "a2".to_owned())]);
}

#[test]
fn message_supersedes_previous_message_with_same_key() {
    let mut replica = compacted_replica(commands::group("g", 3));
    setup::apply_one(&mut replica, 2, send(&["a1", "b1", "a2"]));
    assert_eq!(readable(&replica), [(1, "b1".to_owned()), (2, "a2".to_owned())]);
    replica.reload();
    setup::apply_one(&mut replica, 3, send(&["a3"]));
    setup::apply_one(&mut replica, 4, send(&["a2"]));
    assert_eq!(
        readable(&replica),
        [(1, "b1".to_owned()), (3, "a3".to_owned())],
        "a2 is a duplicate"
    );
    assert_eq!(setup::bounds(&replica, 1), (0, 4));
}

#[test]
fn superseded_message_can_be_acked_but_not_dead_lettered_or_popped() {
    let mut replica = compacted_replica(commands::group("g", 1));
    setup::apply_one(&mut replica, 2, send(&["a1", "b1"]));
    let popped = setup::pop(&mut replica, 3, commands::new_messages(0, 2, &[0, 1]));
    setup::apply_one(&mut replica, 4, send(&["a2", "b2"]));
    assert_eq!(setup::apply_one(&mut replica, 5, commands::ack(&popped[0])), CommandReply::Done);
    // The superseded message is dropped, so no dead-letter topic is created.
    setup::apply_one(&mut replica, 5_000, commands::dead_letter(&popped[1], true));
    assert!(setup::cursor(&replica).inflight.is_empty());
    assert_eq!(replica.state.read().view(&replica.store).topics().len(), 1);
    // The leader selected a2 before a3 superseded it.
    let stale_pop = Command::Pop(commands::pop(9_000, vec![commands::new_messages(2, 4, &[2, 3])]));
    let replies = replica.apply(6_000, &[send(&["a3"]), stale_pop]);
    assert_eq!(setup::offsets(&setup::expect_popped(replies[1].clone())), [3]);
}

/// While the first message of a key is in flight, a FIFO group defers (holds back) later ones. Each
/// update of the key replaces the deferred message, so they do not accumulate.
#[test]
fn fifo_group_defers_at_most_one_message_per_key() {
    let mut replica = compacted_replica(commands::fifo_group("g", 3));
    let hash = setup::message_group_hash("a");
    setup::apply_one(&mut replica, 2, send(&["a1"]));
    let first =
        wire::QueuePop { taken_message_groups: vec![hash], ..commands::new_messages(0, 1, &[0]) };
    let first = setup::pop(&mut replica, 3, first);
    for offset in 1..4 {
        setup::apply_one(&mut replica, 4, send(&[&format!("a{}", offset + 1)]));
        let deferred = wire::QueuePop {
            held: vec![offset],
            held_message_groups: vec![hash],
            ..commands::new_messages(offset, offset + 1, &[])
        };
        assert!(setup::pop(&mut replica, 5, deferred).is_empty());
        let inflight = setup::cursor(&replica).inflight;
        assert_eq!(inflight.iter().map(|entry| entry.0.get()).collect::<Vec<_>>(), [0, offset]);
    }
    assert!(setup::ready_offsets(&replica).is_empty());
    setup::apply_one(&mut replica, 6, commands::ack(&first[0]));
    assert_eq!(setup::ready_offsets(&replica), [3]);
}

#[test]
fn forged_recall_handle_cannot_remove_compacted_message() {
    let mut replica = compacted_replica(commands::group("g", 3));
    setup::apply_one(&mut replica, 2, send(&["a1"]));
    let timer = replica.state.read().view(&replica.store).timers()[0].0;
    let reply = setup::apply_one(&mut replica, 3, commands::recall(&timer));
    assert!(matches!(reply, CommandReply::Rejected(ApplyError::NotPending(_))), "{reply:?}");
    relocate_all(&mut replica, 4);
    assert_eq!(readable(&replica), [(0, "a1".to_owned())]);
}

#[test]
fn deleted_topic_leaves_no_compacted_keys_or_timers() {
    let mut replica = compacted_replica(commands::group("g", 3));
    setup::apply_one(&mut replica, 2, send(&["a1", "b-"]));
    let delete =
        Command::DeleteTopic(wire::DeleteTopic { name: "t".to_owned(), ..Default::default() });
    setup::apply_one(&mut replica, 3, delete);
    relocate_all(&mut replica, 4);
    assert!(replica.keys(COMPACTED_KEY_TABLE).is_empty());
    assert!(replica.state.read().view(&replica.store).timers().is_empty());
}

/// The offset, ID and expiry time of the newest message of each key.
type Expected = BTreeMap<u8, (u64, String, u64)>;

proptest! {
    #![proptest_config(ProptestConfig { cases: 10, failure_persistence: None, ..Default::default() })]

    #[test]
    fn each_key_keeps_its_newest_message(steps in prop::collection::vec((0..9u8, 0..3u8), 1..60)) {
        let mut replica = compacted_replica(commands::group("g", 3));
        let mut expected = Expected::new();
        let mut time_ms = 1;
        let mut next = 0;
        for (step, (kind, key)) in steps.into_iter().enumerate() {
            time_ms += 1;
            match kind {
                0..5 => {
                    // Send two messages, which may have the same key.
                    let end = if kind == 0 { "-" } else { "" };
                    let ids = [(0, key), (1, (step % 3) as u8)]
                        .map(|(number, key)| (key, format!("{key}.{step}.{number}{end}")));
                    for (key, id) in &ids {
                        let until_ms = if kind == 0 { time_ms + TOMBSTONE_TTL_MS } else { u64::MAX };
                        expected.insert(*key, (next, id.clone(), until_ms));
                        next += 1;
                    }
                    setup::apply_one(&mut replica, time_ms, send(&[&ids[0].1, &ids[1].1]));
                }
                5..7 => {
                    relocate_all(&mut replica, time_ms);
                    // Trim everything before the log entry that now holds all the records.
                    let before = replica.next_index() - 1;
                    setup::apply_one(&mut replica, time_ms, commands::trim(before));
                }
                7 => {
                    time_ms += TOMBSTONE_TTL_MS / 2;
                    let fired = setup::apply_one(&mut replica, time_ms, commands::fire_timers(time_ms));
                    assert_eq!(setup::expect_fired(fired), FiredTimers::default());
                    expected.retain(|_, (.., until_ms)| *until_ms > time_ms);
                }
                _ => replica.reload(),
            }
            let mut retained: Vec<_> = expected.values().map(|message| (message.0, message.1.clone())).collect();
            retained.sort();
            assert_eq!(readable(&replica), retained);
            assert_eq!(replica.keys(COMPACTED_KEY_TABLE).len(), retained.len());
            let state = replica.state.read();
            let view = state.view(&replica.store);
            assert_eq!(view.timers().len(), retained.len());
            let entries = &view.queues(TopicId(1))[0].messages;
            assert!(entries.iter().all(|(_, entry)| entry.log_index >= view.trimmed_before()));
        }
    }
}

//! A compacted topic keeps the newest message of each key, regardless of retention.

use std::collections::BTreeMap;

use proptest::prelude::*;
use raftmq_broker::command::Carried;
use raftmq_broker::command::Carry;
use raftmq_broker::command::Command;
use raftmq_broker::command::NewMessage;
use raftmq_broker::command::Release;
use raftmq_broker::state::CommandReply;
use raftmq_broker::state::DELETION_KEPT_MS;
use raftmq_broker::state::Fired;
use raftmq_broker::state::Rejection;
use raftmq_proto::raftmq as wire;

use crate::replica::Replica;
use crate::replica::commands;
use crate::setup;

/// The state store table of compacted keys.
const NEWEST: u8 = 22;

/// Returns a replica that has compacted topic 1 with one queue, and consumer group 1 as created by
/// `group`.
fn with(group: Command) -> Replica {
    let topic = wire::CreateTopic {
        name: "t".to_owned(),
        queue_count: 1,
        message_types: vec![1],
        compacted: true,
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
        message_group_hash: setup::message_group_of(id),
        release: Release::Newest { key_hash: 7, deletes: id.ends_with('-') },
        ..commands::message(id)
    };
    commands::send(ids.iter().map(message).collect())
}

/// Relocates every record that has a timer, as the leader does before it deletes segments.
fn carry_all(replica: &mut Replica, time_ms: u64) {
    let timers = replica.state.read().view(&replica.store).timers();
    let carried = |(timer, _, entry): &(wire::Timer, wire::TimerRecord, _)| Carried {
        timer: *timer,
        record: replica.read(entry).into(),
        record_offset: 0,
    };
    let records = timers.iter().map(carried).collect();
    setup::one(replica, time_ms, Command::Carry(Carry { records }));
}

fn readable(replica: &Replica) -> Vec<(u64, String)> {
    setup::readable(replica, 1)
}

#[test]
fn a_message_replaces_the_one_before_it_with_its_key() {
    let mut replica = with(commands::group("g", 3));
    setup::one(&mut replica, 2, send(&["a1", "b1", "a2"]));
    assert_eq!(readable(&replica), [(1, "b1".to_owned()), (2, "a2".to_owned())]);
    replica.reload();
    setup::one(&mut replica, 3, send(&["a3"]));
    setup::one(&mut replica, 4, send(&["a2"]));
    assert_eq!(readable(&replica), [(1, "b1".to_owned()), (3, "a3".to_owned())], "a2 is a duplicate");
    assert_eq!(setup::bounds(&replica, 1), (0, 4));
}

#[test]
fn a_consumer_may_acknowledge_what_was_replaced() {
    let mut replica = with(commands::group("g", 1));
    setup::one(&mut replica, 2, send(&["a1", "b1"]));
    let granted = setup::check_out(&mut replica, 3, commands::fresh(0, 2, &[0, 1]));
    setup::one(&mut replica, 4, send(&["a2", "b2"]));
    assert_eq!(setup::one(&mut replica, 5, commands::ack(&granted[0])), CommandReply::Done);
    // A superseded message is not dead-lettered.
    setup::one(&mut replica, 5_000, commands::dead_letter(&granted[1], true));
    assert!(setup::progress(&replica).inflight.is_empty());
    assert_eq!(replica.state.read().view(&replica.store).topics().len(), 1);
    // The leader selected a2 before a3 superseded it.
    let chosen = Command::Checkout(commands::checkout(9_000, vec![commands::fresh(2, 4, &[2, 3])]));
    let replies = replica.apply(6_000, &[send(&["a3"]), chosen]);
    assert_eq!(setup::offsets(&setup::granted(replies[1].clone())), [3]);
}

/// The limit holds no matter how often the key is updated while its first message is in flight.
#[test]
fn of_each_key_a_fifo_group_holds_back_one_message() {
    let mut replica = with(commands::fifo_group("g", 3));
    let hash = setup::message_group_of("a");
    setup::one(&mut replica, 2, send(&["a1"]));
    let first =
        wire::QueueCheckout { taken_message_groups: vec![hash], ..commands::fresh(0, 1, &[0]) };
    let first = setup::check_out(&mut replica, 3, first);
    for offset in 1..4 {
        setup::one(&mut replica, 4, send(&[&format!("a{}", offset + 1)]));
        let held = wire::QueueCheckout {
            held: vec![offset],
            held_message_groups: vec![hash],
            ..commands::fresh(offset, offset + 1, &[])
        };
        assert!(setup::check_out(&mut replica, 5, held).is_empty());
        let inflight = setup::progress(&replica).inflight;
        assert_eq!(Vec::from_iter(inflight.iter().map(|it| it.0)), [0, offset]);
    }
    assert!(setup::ready(&replica).is_empty());
    setup::one(&mut replica, 6, commands::ack(&first[0]));
    assert_eq!(setup::ready(&replica), [3]);
}

#[test]
fn a_handle_made_up_by_a_client_recalls_nothing() {
    let mut replica = with(commands::group("g", 3));
    setup::one(&mut replica, 2, send(&["a1"]));
    let timer = replica.state.read().view(&replica.store).timers()[0].0;
    let reply = setup::one(&mut replica, 3, commands::recall(&timer));
    assert!(matches!(reply, CommandReply::Rejected(Rejection::NotPending(_))), "{reply:?}");
    carry_all(&mut replica, 4);
    assert_eq!(readable(&replica), [(0, "a1".to_owned())]);
}

#[test]
fn nothing_is_left_of_a_deleted_topic() {
    let mut replica = with(commands::group("g", 3));
    setup::one(&mut replica, 2, send(&["a1", "b-"]));
    let delete = Command::DeleteTopic(wire::DeleteTopic { name: "t".to_owned() });
    setup::one(&mut replica, 3, delete);
    carry_all(&mut replica, 4);
    assert!(replica.keys(NEWEST).is_empty());
    assert!(replica.state.read().view(&replica.store).timers().is_empty());
}

/// The offset, ID and expiry time of the newest message of each key.
type Expected = BTreeMap<u8, (u64, String, u64)>;

proptest! {
    #![proptest_config(ProptestConfig { cases: 10, failure_persistence: None, ..Default::default() })]

    #[test]
    fn each_key_keeps_its_newest_message(steps in prop::collection::vec((0..9u8, 0..3u8), 1..60)) {
        let mut replica = with(commands::group("g", 3));
        let (mut expected, mut time_ms, mut next) = (Expected::new(), 1, 0);
        for (at, (kind, key)) in steps.into_iter().enumerate() {
            time_ms += 1;
            match kind {
                0..5 => {
                    // Send two messages, which may have the same key.
                    let end = if kind == 0 { "-" } else { "" };
                    let ids = [(0, key), (1, (at % 3) as u8)]
                        .map(|(number, key)| (key, format!("{key}.{at}.{number}{end}")));
                    for (key, id) in &ids {
                        let until_ms = if kind == 0 { time_ms + DELETION_KEPT_MS } else { u64::MAX };
                        expected.insert(*key, (next, id.clone(), until_ms));
                        next += 1;
                    }
                    setup::one(&mut replica, time_ms, send(&[&ids[0].1, &ids[1].1]));
                }
                5..7 => {
                    carry_all(&mut replica, time_ms);
                    // Trim everything before the log entry that now holds all the records.
                    let before = replica.next_index() - 1;
                    setup::one(&mut replica, time_ms, commands::trim(before));
                }
                7 => {
                    time_ms += DELETION_KEPT_MS / 2;
                    let fired = setup::one(&mut replica, time_ms, commands::fire(time_ms));
                    assert_eq!(setup::fired(fired), Fired::default());
                    expected.retain(|_, (.., until_ms)| *until_ms > time_ms);
                }
                _ => replica.reload(),
            }
            let mut left: Vec<_> = expected.values().map(|it| (it.0, it.1.clone())).collect();
            left.sort();
            assert_eq!(readable(&replica), left);
            assert_eq!(replica.keys(NEWEST).len(), left.len());
            let state = replica.state.read();
            let view = state.view(&replica.store);
            assert_eq!(view.timers().len(), left.len());
            let entries = &view.queues(1)[0].messages;
            assert!(entries.iter().all(|(_, entry)| entry.log_index >= view.needed_from()));
        }
    }
}

//! Deduplication by a message property.

use raftmq_proto::v2::TransactionResolution::{Commit, Rollback};
use raftmq_state::command::{self, Command, NewMessage, Visibility};
use raftmq_state::{DEDUP_WINDOW_MS, Sent};

use crate::replica::{Replica, commands};
use crate::{move_steps, setup};

fn replica() -> Replica {
    setup::replica_with_group(commands::group("g", 3))
}

/// Sends a message whose deduplication property has this `value`.
fn send(
    replica: &mut Replica,
    time_ms: u64,
    id: &str,
    value: &str,
    visibility: Visibility,
) -> Sent {
    let deduplication_key = command::deduplication_key("order", value);
    let message = NewMessage { deduplication_key, visibility, ..commands::message(id) };
    setup::expect_sent(setup::apply_one(replica, time_ms, commands::send(vec![message]))).remove(0)
}

fn is_stored(replica: &mut Replica, time_ms: u64, id: &str, value: &str) -> bool {
    !send(replica, time_ms, id, value, Visibility::Immediate).is_duplicate
}

fn queued_count(replica: &Replica) -> u64 {
    replica.state.read().topic("t").expect("the topic exists").queues[0].max.get()
}

#[test]
fn value_is_stored_once_within_the_window() {
    let mut replica = replica();
    assert!(is_stored(&mut replica, 10, "1", "a"));
    replica.reload();
    assert!(!is_stored(&mut replica, 20, "2", "a"));
    assert!(is_stored(&mut replica, 20, "3", "1"), "a value is not a message ID");
    assert!(is_stored(&mut replica, 11 + DEDUP_WINDOW_MS, "4", "a"));
}

#[test]
fn half_messages_are_deduplicated_at_their_commit() {
    let mut replica = replica();
    for id in ["1", "2", "3"] {
        assert!(!send(&mut replica, 10, id, "a", Visibility::OnCommit(1000)).is_duplicate);
    }
    replica.reload();
    for (id, resolution, expected) in [("1", Rollback, 0), ("2", Commit, 1), ("3", Commit, 1)] {
        setup::apply_one(&mut replica, 20, commands::end_transaction(id, resolution));
        assert_eq!(queued_count(&replica), expected, "transaction {id}");
    }
    assert!(!is_stored(&mut replica, 30, "4", "a"));
}

#[test]
fn delayed_message_suppresses_its_duplicates_unless_it_is_recalled() {
    let mut replica = replica();
    let timer = send(&mut replica, 10, "1", "a", Visibility::Delayed(1000)).timer.unwrap();
    assert_eq!(send(&mut replica, 20, "2", "a", Visibility::Delayed(2000)).timer, Some(timer));
    setup::apply_one(&mut replica, 30, commands::recall(&timer));
    assert!(is_stored(&mut replica, 40, "3", "a"));
    assert!(!is_stored(&mut replica, 50, "4", "a"));
}

#[test]
fn values_move_with_their_messages() {
    let mut replica = Replica::new();
    for mut step in move_steps::inbound("t") {
        if let Command::ImportTopic(import) = &mut step {
            let queued = import.queues.iter_mut().flat_map(|queue| &mut queue.messages);
            for message in queued.chain(&mut import.pending) {
                let id = String::from_utf8_lossy(&message.message_id).into_owned();
                message.deduplication_key = command::deduplication_key("order", &id);
            }
        }
        let step = move_steps::rebased(&replica.state.read(), step);
        setup::apply_one(&mut replica, 1, step);
    }
    assert!(!is_stored(&mut replica, 2, "1", "moved-1"), "the queued message counts");
    assert!(!is_stored(&mut replica, 2, "2", "moved-5"), "the delayed message counts");
    assert!(is_stored(&mut replica, 2, "3", "moved-4"), "the half message does not count yet");
    let count = queued_count(&replica);
    setup::apply_one(&mut replica, 3, commands::end_transaction("moved-4", Commit));
    assert_eq!(queued_count(&replica), count);
}

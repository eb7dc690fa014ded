//! Dead letters, redrive (moving a dead letter back to a regular topic) and discard. Redriving or
//! discarding a message leaves a gap in its queue, and the offset is never reused.

use raftmq_proto::ids::{QueueOffset, TopicId};
use raftmq_proto::{names, raftmq as wire};
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, CommandReply};

use crate::replica::{Replica, commands};
use crate::{move_steps, setup};

/// The ID of the consumer group's dead-letter topic.
const DLQ_TOPIC_ID: u32 = 2;

/// Returns a replica in which the given messages have been dead-lettered.
fn replica_with_dead_letters(ids: &[&str]) -> Replica {
    let mut replica = setup::replica_with_group(commands::group("g", 1));
    setup::send(&mut replica, 2, ids);
    let all: Vec<u64> = (0..ids.len() as u64).collect();
    let part = commands::new_messages(0, ids.len() as u64, &all);
    for popped in setup::pop(&mut replica, 3, part) {
        setup::apply_one(&mut replica, 4, commands::dead_letter(&popped, true));
    }
    replica
}

fn processed_count(reply: CommandReply) -> u64 {
    match reply {
        CommandReply::Processed { count } => count,
        other => panic!("{other:?}"),
    }
}

fn records(replica: &Replica, topic_id: u32) -> Vec<String> {
    setup::readable(replica, topic_id).into_iter().map(|(_, record)| record).collect()
}

#[test]
fn dead_letter_keeps_its_record_and_is_flagged() {
    let replica = replica_with_dead_letters(&["a", "b"]);
    assert_eq!(records(&replica, DLQ_TOPIC_ID), ["a", "b"]);
    let state = replica.state.read();
    let view = state.view(&replica.store);
    assert_eq!(view.topics()[1].dead_letters_of, "g");
    assert!(
        view.queues(TopicId(DLQ_TOPIC_ID))[0].messages.iter().all(|(_, entry)| entry.dead_letter)
    );
    assert!(view.queues(TopicId(1))[0].messages.iter().all(|(_, entry)| !entry.dead_letter));
}

#[test]
fn dead_lettering_requires_current_receipt_and_is_idempotent() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::send(&mut replica, 2, &["a"]);
    let first = setup::pop(&mut replica, 3, commands::new_messages(0, 1, &[0]));
    let redelivered = setup::pop(&mut replica, 2_000, commands::redeliveries(&[0]));
    let old = setup::apply_one(&mut replica, 2_001, commands::dead_letter(&first[0], false));
    assert_eq!(old, CommandReply::Rejected(ApplyError::ReceiptExpired));
    let late = setup::apply_one(&mut replica, 9_000, commands::dead_letter(&redelivered[0], false));
    assert_eq!(late, CommandReply::Rejected(ApplyError::ReceiptExpired), "invisible time expired");
    // The last argument marks a command that the leader issues when all attempts are exhausted.
    // Such a command may use an expired receipt, and repeating it has no effect.
    for _ in 0..2 {
        let reply =
            setup::apply_one(&mut replica, 9_001, commands::dead_letter(&redelivered[0], true));
        assert_eq!(reply, CommandReply::Done);
        assert_eq!(records(&replica, DLQ_TOPIC_ID), ["a"]);
    }
}

#[test]
fn redrive_moves_each_message_once() {
    let mut replica = replica_with_dead_letters(&["a", "b"]);
    assert_eq!(
        processed_count(setup::apply_one(
            &mut replica,
            10,
            commands::redrive(DLQ_TOPIC_ID, &[0, 1])
        )),
        2
    );
    assert_eq!(
        processed_count(setup::apply_one(
            &mut replica,
            11,
            commands::redrive(DLQ_TOPIC_ID, &[0, 1])
        )),
        0
    );
    assert!(records(&replica, DLQ_TOPIC_ID).is_empty());
    assert_eq!(setup::readable(&replica, 1)[2..], [(2, "a".to_owned()), (3, "b".to_owned())]);
    let state = replica.state.read();
    let queue = state.view(&replica.store).queues(TopicId(1)).remove(0);
    assert!(queue.messages.iter().all(|(_, entry)| !entry.dead_letter));
}

#[test]
fn redrive_and_discard_in_one_entry_remove_each_message_once() {
    let mut replica = replica_with_dead_letters(&["a", "b"]);
    let entry = [
        commands::redrive(DLQ_TOPIC_ID, &[0]),
        commands::discard(DLQ_TOPIC_ID, &[0, 1]),
        commands::redrive(DLQ_TOPIC_ID, &[0, 1]),
    ];
    let counts: Vec<u64> = replica.apply(10, &entry).into_iter().map(processed_count).collect();
    assert_eq!(counts, [1, 1, 0]);
    assert_eq!(records(&replica, 1), ["a", "b", "a"]);
}

#[test]
fn offset_is_not_reused_after_last_message_is_removed() {
    for restarts in [false, true] {
        let mut replica = replica_with_dead_letters(&["a", "b"]);
        setup::apply_one(&mut replica, 10, commands::redrive(DLQ_TOPIC_ID, &[1]));
        setup::apply_one(&mut replica, 11, commands::discard(1, &[2]));
        if restarts {
            replica.reload();
        }
        assert_eq!(setup::bounds(&replica, DLQ_TOPIC_ID), (0, 2));
        assert_eq!(setup::send(&mut replica, 12, &["c"])[0].offset, QueueOffset(3));
        let popped = setup::pop(&mut replica, 13, commands::new_messages(2, 4, &[3]));
        setup::apply_one(&mut replica, 14, commands::dead_letter(&popped[0], true));
        assert_eq!(
            setup::readable(&replica, DLQ_TOPIC_ID),
            [(0, "a".to_owned()), (2, "c".to_owned())]
        );
    }
}

#[test]
fn offset_gaps_survive_trim_and_restart() {
    let mut replica = replica_with_dead_letters(&["a", "b", "c"]);
    setup::apply_one(&mut replica, 10, commands::discard(1, &[1, 2]));
    setup::apply_one(&mut replica, 10, commands::discard(DLQ_TOPIC_ID, &[0, 1, 2]));
    replica.reload();
    let next = replica.next_index();
    setup::apply_one(&mut replica, 11, commands::trim(next));
    // The trim deletes the only remaining message, at offset 0. The minimum offset moves just past
    // it, and not past the discarded offsets 1 and 2.
    assert_eq!(setup::bounds(&replica, 1), (1, 3));
    replica.reload();
    assert_eq!(setup::bounds(&replica, 1), (1, 3));
    assert_eq!(setup::bounds(&replica, DLQ_TOPIC_ID), (0, 3));
    assert_eq!(setup::send(&mut replica, 12, &["d"])[0].offset, QueueOffset(3));
}

/// A message that is added to the emptied queue must still be trimmed, even if the replica
/// restarted while the queue was empty.
#[test]
fn queue_emptied_by_discard_is_still_trimmed_later() {
    for restarts in [false, true] {
        let mut replica = replica_with_dead_letters(&["a"]);
        setup::apply_one(&mut replica, 10, commands::discard(DLQ_TOPIC_ID, &[0]));
        if restarts {
            replica.reload();
        }
        setup::send(&mut replica, 12, &["b"]);
        let popped = setup::pop(&mut replica, 13, commands::new_messages(1, 2, &[1]));
        setup::apply_one(&mut replica, 14, commands::dead_letter(&popped[0], true));
        let next = replica.next_index();
        setup::apply_one(&mut replica, 15, commands::trim(next));
        assert_eq!(setup::bounds(&replica, DLQ_TOPIC_ID), (2, 2), "restarts: {restarts}");
    }
}

/// An admin discards messages after the leader has selected them but before the pop is applied.
#[test]
fn message_discarded_after_selection_is_not_delivered() {
    for restarts in [false, true] {
        let mut replica = setup::replica_with_group(commands::group("g", 3));
        setup::send(&mut replica, 2, &["a", "b", "c"]);
        setup::apply_one(&mut replica, 3, commands::discard(1, &[1]));
        if restarts {
            replica.reload();
        }
        let pop = commands::pop(1_000, vec![commands::new_messages(0, 3, &[0, 1, 2])]);
        let entry = [commands::discard(1, &[2]), Command::Pop(pop)];
        let reply = replica.apply(4, &entry).remove(1);
        assert_eq!(setup::offsets(&setup::expect_popped(reply)), [0]);
        let cursor = setup::cursor(&replica);
        assert_eq!((cursor.inflight.len(), cursor.next_offset), (1, QueueOffset(3)));
    }
}

#[test]
fn discarded_inflight_message_is_not_redelivered() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::send(&mut replica, 2, &["a"]);
    let popped = setup::pop(&mut replica, 3, commands::new_messages(0, 1, &[0]));
    setup::apply_one(&mut replica, 4, commands::discard(1, &[0]));
    assert_eq!(setup::cursor(&replica).commit_offset, QueueOffset(1));
    assert_eq!(setup::apply_one(&mut replica, 5, commands::ack(&popped[0])), CommandReply::Done);
    assert!(setup::pop(&mut replica, 5_000, commands::redeliveries(&[0])).is_empty());
}

#[test]
fn dead_letter_trimmed_in_same_entry_is_not_redriven() {
    let mut replica = replica_with_dead_letters(&["a"]);
    let next = replica.next_index();
    let replies = replica.apply(10, &[commands::trim(next), commands::redrive(DLQ_TOPIC_ID, &[0])]);
    assert_eq!(processed_count(replies[1].clone()), 0);
    assert!(setup::readable(&replica, 1).is_empty());
}

#[test]
fn redrive_to_unknown_topic_keeps_dead_letter() {
    let mut replica = replica_with_dead_letters(&["a"]);
    let redriven =
        wire::RedrivenMessage { queue_id: 0, offset: 0, to_topic_id: 77, to_queue_id: 0 };
    let redrive = wire::Redrive { topic_id: DLQ_TOPIC_ID, messages: vec![redriven], group_id: 1 };
    assert_eq!(processed_count(setup::apply_one(&mut replica, 10, Command::Redrive(redrive))), 0);
    assert_eq!(records(&replica, DLQ_TOPIC_ID), ["a"]);
}

/// The redrive is applied just after a move has fenced or removed its target topic.
#[test]
fn redrive_to_topic_moved_to_other_broker_group_keeps_dead_letter() {
    for steps in [move_steps::fence("t"), move_steps::outbound("t")] {
        let mut replica = replica_with_dead_letters(&["a"]);
        replica.apply(10, &steps);
        let reply = setup::apply_one(&mut replica, 10, commands::redrive(DLQ_TOPIC_ID, &[0]));
        assert_eq!(processed_count(reply), 0);
        assert_eq!(records(&replica, DLQ_TOPIC_ID), ["a"]);
    }
}

#[test]
fn deleting_group_deletes_its_retry_topic() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    let retry_topic = names::retry_topic("g");
    setup::apply_one(&mut replica, 2, commands::topic(&retry_topic, 1));
    setup::apply_one(&mut replica, 3, Command::DeleteGroup(wire::DeleteGroup { name: "g".into() }));
    let delete = |name: &str| {
        Command::DeleteTopic(wire::DeleteTopic { name: name.into(), ..Default::default() })
    };
    let reply = setup::apply_one(&mut replica, 4, delete(&retry_topic));
    assert_eq!(reply, CommandReply::Rejected(ApplyError::TopicNotFound));
    assert_eq!(setup::apply_one(&mut replica, 5, delete("t")), CommandReply::Done);
}

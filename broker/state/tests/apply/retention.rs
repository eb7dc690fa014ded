//! Retention: a *trim* is the command that deletes the messages enqueued before a log index. It
//! never deletes data that is still needed, even if the need arose after the leader proposed it.
//!
//! A queue consists of index entries, each of which points to a message's record in the Raft log.
//! An index entry is *requeued* if its record was written by an earlier log entry than the one that
//! enqueued it, as for delayed messages and dead letters.

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_state::CommandReply;
use raftmq_state::command::{Command, NewMessage, Visibility};

use crate::replica::{Replica, commands};
use crate::setup;

const DLQ_TOPIC_ID: u32 = 2;
/// The state store table of requeued index entries.
const REQUEUED_TABLE: u8 = 15;

/// Returns a replica with one dead-lettered message, and the next log index.
fn replica_with_dead_letter() -> (Replica, u64) {
    let mut replica = setup::replica_with_group(commands::group("g", 1));
    setup::send(&mut replica, 2, &["a"]);
    let popped = setup::pop(&mut replica, 3, commands::new_messages(0, 1, &[0]));
    setup::apply_one(&mut replica, 4, commands::dead_letter(&popped[0], true));
    let next = replica.next_index();
    (replica, next)
}

fn trimmed_before(replica: &Replica) -> u64 {
    let state = replica.state.read();
    state.view(&replica.store).trimmed_before().get()
}

#[test]
fn trim_removes_messages_enqueued_before_trim_index() {
    let (mut replica, next) = replica_with_dead_letter();
    setup::send(&mut replica, 5, &["b"]);
    setup::apply_one(&mut replica, 6, commands::trim(next));
    assert_eq!(setup::readable(&replica, 1), [(1, "b".to_owned())]);
    assert!(setup::readable(&replica, DLQ_TOPIC_ID).is_empty());
    assert_eq!(
        (setup::bounds(&replica, 1), setup::bounds(&replica, DLQ_TOPIC_ID)),
        ((1, 2), (1, 1))
    );
    assert_eq!(trimmed_before(&replica), next);
    replica.reload();
    assert_eq!(
        (setup::bounds(&replica, 1), setup::bounds(&replica, DLQ_TOPIC_ID)),
        ((1, 2), (1, 1))
    );
}

/// At startup, the state machine scans short queues sequentially and seeks to both ends of long
/// queues.
#[test]
fn restart_recovers_bounds_of_short_and_long_queues() {
    let mut replica = Replica::new();
    replica.apply(1, &[commands::topic("t", 7)]);
    let fill = |replica: &mut Replica, time_ms: u64, counts: [u64; 7]| {
        for (queue_id, count) in (0..).zip(counts) {
            let message = |number: u64| NewMessage {
                queue_id: QueueId(queue_id),
                ..commands::message(&format!("{time_ms}-{queue_id}-{number}"))
            };
            setup::apply_one(replica, time_ms, commands::send((0..count).map(message).collect()));
        }
    };
    let queues = |replica: &Replica| replica.state.read().view(&replica.store).queues(TopicId(1));
    fill(&mut replica, 2, [0, 3, 40, 0, 1, 0, 0]);
    let next = replica.next_index();
    setup::apply_one(&mut replica, 3, commands::trim(next));
    fill(&mut replica, 4, [0, 0, 40, 40, 2, 3, 17]);
    let before = queues(&replica);
    replica.reload();
    assert_eq!(queues(&replica), before);
    let next = replica.next_index();
    setup::apply_one(&mut replica, 5, commands::trim(next));
    assert!(queues(&replica).iter().all(|queue| queue.messages.is_empty()));
}

/// Later trims skip a queue that a trim found empty. They must resume once it has messages again.
#[test]
fn emptied_queue_is_trimmed_again_after_new_messages() {
    let (mut replica, next) = replica_with_dead_letter();
    setup::apply_one(&mut replica, 5, commands::discard(DLQ_TOPIC_ID, &[0]));
    setup::apply_one(&mut replica, 6, commands::trim(next));
    setup::send(&mut replica, 7, &["b"]);
    let popped = setup::pop(&mut replica, 8, commands::new_messages(1, 2, &[1]));
    setup::apply_one(&mut replica, 9, commands::dead_letter(&popped[0], true));
    assert_eq!(setup::readable(&replica, DLQ_TOPIC_ID), [(1, "b".to_owned())]);
    setup::apply_one(&mut replica, 10, commands::trim(next));
    assert_eq!(setup::readable(&replica, DLQ_TOPIC_ID).len(), 1);
    let next = replica.next_index();
    setup::apply_one(&mut replica, 11, commands::trim(next));
    assert!(setup::readable(&replica, DLQ_TOPIC_ID).is_empty());
}

#[test]
fn record_requeued_after_trim_was_proposed_is_retained() {
    for in_one_entry in [false, true] {
        let (mut replica, next) = replica_with_dead_letter();
        let redrive = commands::redrive(DLQ_TOPIC_ID, &[0]);
        let trim = commands::trim(next);
        if in_one_entry {
            replica.apply(5, &[redrive, trim]);
        } else {
            setup::apply_one(&mut replica, 5, redrive);
            setup::apply_one(&mut replica, 5, trim);
        }
        assert_eq!(trimmed_before(&replica), 0);
        assert_eq!(setup::readable(&replica, 1), [(1, "a".to_owned())]);
        replica.reload();
        // The record is released once a trim passes the log entry that requeued it.
        let next = replica.next_index();
        setup::apply_one(&mut replica, 6, commands::trim(next));
        assert_eq!(trimmed_before(&replica), next);
        assert!(setup::readable(&replica, 1).is_empty());
    }
}

/// With a steady stream of delayed messages, every log index falls between the write and the
/// enqueue of some message, so a trim that had to avoid such indexes would never run.
#[test]
fn requeued_record_is_relocated_before_the_log_is_trimmed() {
    let mut replica = setup::replica_with_group(commands::group("g", 1));
    let mut stored_at = Vec::new();
    for number in 0..10 {
        // Each message is enqueued after the next two have been written to the log.
        let now_ms = 10 * number;
        stored_at.push(replica.next_index());
        setup::apply_one(&mut replica, now_ms, commands::send_at(&number.to_string(), now_ms + 15));
        setup::apply_one(&mut replica, now_ms, commands::fire_timers(now_ms));
    }
    setup::apply_one(&mut replica, 100, commands::trim(stored_at[8]));
    assert_eq!((trimmed_before(&replica), setup::bounds(&replica, 1)), (0, (6, 8)));
    replica.apply(100, &[setup::relocation(&replica, 1, 6..8), commands::trim(stored_at[8])]);
    assert_eq!(trimmed_before(&replica), stored_at[8]);
    assert_eq!(setup::readable(&replica, 1), [(6, "6".to_owned()), (7, "7".to_owned())]);
}

/// Returns a command that sends `count` delayed messages, with IDs counting from 0, that are due at
/// 20 ms.
fn send_delayed(count: u64) -> Command {
    let message = |number: u64| NewMessage {
        visibility: Visibility::Delayed(20),
        ..commands::message(&number.to_string())
    };
    commands::send((0..count).map(message).collect())
}

#[test]
fn many_requeued_entries_are_removed_in_batches() {
    let mut replica = setup::replica_with_group(commands::group("g", 1));
    setup::apply_one(&mut replica, 10, send_delayed(2500));
    setup::apply_one(&mut replica, 10, commands::send_at("stays", 30));
    for _ in 0..3 {
        setup::apply_one(&mut replica, 20, commands::fire_timers(20));
    }
    let next = replica.next_index();
    setup::apply_one(&mut replica, 30, commands::fire_timers(30));
    replica.apply(30, &[setup::relocation(&replica, 1, [2500])]);
    let mut remaining = Vec::new();
    while let CommandReply::Processed { .. } =
        setup::apply_one(&mut replica, 31, commands::trim(next))
    {
        replica.reload();
        assert_eq!(trimmed_before(&replica), 0);
        remaining.push(replica.keys(REQUEUED_TABLE).len());
    }
    assert_eq!(remaining, [2001, 1501, 1001, 501, 1]);
    assert_eq!(replica.keys(REQUEUED_TABLE).len(), 1);
    assert_eq!(trimmed_before(&replica), next);
    assert_eq!(setup::readable(&replica, 1), [(2500, "stays".to_owned())]);
}

#[test]
fn stale_requeued_entry_does_not_pin_log() {
    for in_one_entry in [false, true] {
        let mut replica = setup::replica_with_group(commands::group("g", 1));
        setup::apply_one(&mut replica, 10, commands::send_at("goes", 20));
        setup::apply_one(&mut replica, 10, commands::send_at("stays", 30));
        // In the table of requeued entries, the rows of these messages follow that of "stays".
        // There are enough of them for a range delete, which must not remove that row.
        setup::apply_one(&mut replica, 10, send_delayed(100));
        setup::apply_one(&mut replica, 20, commands::fire_timers(20));
        let next = replica.next_index();
        let fire = commands::fire_timers(30);
        let trim = commands::trim(next);
        if in_one_entry {
            replica.apply(30, &[fire, trim]);
        } else {
            setup::apply_one(&mut replica, 30, fire);
            setup::apply_one(&mut replica, 30, trim);
        }
        assert_eq!(setup::readable(&replica, 1), [(101, "stays".to_owned())]);
        assert_eq!(trimmed_before(&replica), 0);
        assert_eq!(replica.keys(REQUEUED_TABLE).len(), 101);
        setup::apply_one(&mut replica, 31, commands::discard(1, &[101]));
        let next = replica.next_index();
        setup::apply_one(&mut replica, 32, commands::trim(next));
        assert!(replica.keys(REQUEUED_TABLE).is_empty());
    }
}

#[test]
fn message_popped_after_trim_was_proposed_is_retained() {
    let mut replica = setup::replica_with_group(commands::group("g", 1));
    setup::send(&mut replica, 2, &["a", "b"]);
    let next = replica.next_index();
    let popped = setup::pop(&mut replica, 3, commands::new_messages(0, 1, &[0]));
    setup::apply_one(&mut replica, 4, commands::trim(next));
    assert_eq!(setup::readable(&replica, 1).len(), 2);
    setup::apply_one(&mut replica, 5, commands::ack(&popped[0]));
    setup::apply_one(&mut replica, 6, commands::trim(next));
    assert!(setup::readable(&replica, 1).is_empty());
    assert_eq!(
        setup::cursor(&replica).next_offset,
        QueueOffset(2),
        "the cursor skips trimmed messages"
    );
}

#[test]
fn queue_trim_skips_pinned_messages_and_other_queues() {
    let (mut replica, _) = replica_with_dead_letter();
    setup::send(&mut replica, 5, &["b"]);
    let trim = commands::trim_queue(commands::trim_held_since(replica.next_index(), 0), 1, 0);
    setup::send(&mut replica, 6, &["c"]);
    let popped = setup::pop(&mut replica, 7, commands::new_messages(1, 2, &[1]));
    setup::apply_one(&mut replica, 8, trim.clone());
    assert_eq!(setup::bounds(&replica, 1), (1, 3));
    replica.apply(9, &[commands::ack(&popped[0]), trim]);
    replica.reload();
    assert_eq!(
        (setup::bounds(&replica, 1), setup::bounds(&replica, DLQ_TOPIC_ID)),
        ((2, 3), (0, 1))
    );
    assert_eq!(trimmed_before(&replica), 0);
}

#[test]
fn deleted_topic_does_not_pin_log() {
    let (mut replica, next) = replica_with_dead_letter();
    setup::apply_one(&mut replica, 5, commands::redrive(DLQ_TOPIC_ID, &[0]));
    let delete = wire::DeleteTopic { name: "t".to_owned(), ..Default::default() };
    replica.apply(6, &[Command::DeleteTopic(delete), commands::trim(next)]);
    assert_eq!(trimmed_before(&replica), next);
}

#[test]
fn abandoned_inflight_messages_are_eventually_trimmed() {
    // The first message is in flight until 1003 ms, and the second waits behind it in the same
    // message group. A trim does nothing if a message is in flight until `since_ms` or later.
    let trim_with_cutoff = |since_ms: u64| {
        let mut replica = setup::replica_with_group(commands::fifo_group("g", 3));
        setup::send_fifo(&mut replica, 2, &["a1", "a2"]);
        let message_group = setup::message_group_hash("a");
        let part = wire::QueuePop {
            taken_message_groups: vec![message_group],
            held: vec![1],
            held_message_groups: vec![message_group],
            ..commands::new_messages(0, 2, &[0])
        };
        setup::pop(&mut replica, 3, part);
        let before_log_index = replica.next_index();
        let trim = commands::trim_held_since(before_log_index, since_ms);
        setup::apply_one(&mut replica, 4, Command::Trim(trim));
        replica
    };
    for since_ms in [2, 3, 1003] {
        assert_eq!(trimmed_before(&trim_with_cutoff(since_ms)), 0, "{since_ms}");
    }
    let mut replica = trim_with_cutoff(1004);
    for restarted in [false, true] {
        if restarted {
            replica.reload();
        }
        let cursor = setup::cursor(&replica);
        assert_eq!((cursor.next_offset, cursor.inflight.len()), (QueueOffset(2), 0));
        assert!(
            setup::readable(&replica, 1).is_empty() && setup::ready_offsets(&replica).is_empty()
        );
    }
}

#[test]
fn many_abandoned_inflight_messages_are_trimmed_in_batches() {
    let mut replica = setup::replica_with_group(commands::group("g", 1));
    setup::pop_many(&mut replica, 2);
    let before_log_index = replica.next_index();
    // The messages are in flight until 1002 ms.
    let trim = commands::trim_held_since(before_log_index, 1003);
    let mut remaining = setup::MANY;
    while let CommandReply::Processed { count } =
        setup::apply_one(&mut replica, 4, Command::Trim(trim.clone()))
    {
        remaining -= count;
        let cursor = setup::cursor(&replica);
        assert_eq!(cursor.inflight.len() as u64, remaining);
        let first = setup::MANY - remaining;
        assert_eq!((cursor.commit_offset, trimmed_before(&replica)), (QueueOffset(first), 0));
        assert_eq!(setup::bounds(&replica, 1), (first, setup::MANY));
    }
    assert!((1..setup::MANY).contains(&remaining), "the last trim removed {remaining} messages");
    assert_eq!(trimmed_before(&replica), before_log_index);
    assert_eq!(setup::bounds(&replica, 1), (setup::MANY, setup::MANY));
    assert!(setup::cursor(&replica).inflight.is_empty());
}

/// Returns a replica with one consumer group and a single-queue topic whose retention is one
/// second.
fn short_retention_replica() -> Replica {
    short_retention_replica_with_queues(1)
}

fn short_retention_replica_with_queues(queue_count: u32) -> Replica {
    let mut replica = Replica::new();
    let topic = commands::topic("t", queue_count);
    let Command::CreateTopic(mut topic) = topic else { panic!("not a topic") };
    topic.settings_mut().retention_ms = Some(1000);
    replica.apply(1, &[Command::CreateTopic(topic), commands::group("g", 1)]);
    replica
}

/// Applies a trim that affects only topics with a per-topic retention.
fn trim_expired(replica: &mut Replica, time_ms: u64) {
    setup::apply_one(replica, time_ms, commands::trim(0));
}

#[test]
fn topic_retention_expires_messages_without_freeing_segments() {
    let mut replica = short_retention_replica();
    setup::send(&mut replica, 1000, &["a", "b"]);
    setup::send(&mut replica, 1500, &["c"]);
    setup::apply_one(&mut replica, 1500, commands::send_at("d", 2100));
    trim_expired(&mut replica, 2000);
    assert_eq!(setup::bounds(&replica, 1), (0, 3), "messages exactly one second old are kept");
    trim_expired(&mut replica, 2001);
    assert_eq!(setup::readable(&replica, 1), [(2, "c".to_owned())]);
    // The age of a delayed message counts from its delivery time.
    setup::apply_one(&mut replica, 2100, commands::fire_timers(2100));
    trim_expired(&mut replica, 3100);
    assert_eq!(setup::readable(&replica, 1), [(3, "d".to_owned())]);
    trim_expired(&mut replica, 3101);
    assert_eq!(setup::bounds(&replica, 1), (4, 4));
    replica.reload();
    assert_eq!(setup::bounds(&replica, 1), (4, 4));
    assert_eq!(trimmed_before(&replica), 0, "per-topic retention must not free segments");
}

#[test]
fn topic_with_many_groups_is_trimmed_in_batches() {
    // A trim has a work budget of 1000, and each queue costs one unit per consumer group, so each
    // trim covers only one queue.
    const GROUPS: u32 = 501;
    let mut replica = short_retention_replica_with_queues(2);
    let groups = (2..=GROUPS).map(|group_id| commands::group(&format!("g-{group_id}"), 1));
    let first_pop =
        |group_id| Command::Pop(wire::Pop { group_id, topic_id: 1, ..Default::default() });
    replica.apply(1, &groups.chain((1..=GROUPS).map(first_pop)).collect::<Vec<_>>());
    let message = |queue_id: u32| NewMessage {
        queue_id: QueueId(queue_id),
        ..commands::message(&queue_id.to_string())
    };
    setup::apply_one(&mut replica, 1000, commands::send(vec![message(0), message(1)]));
    for deleted in [1, 2] {
        trim_expired(&mut replica, 2001);
        let queues = replica.state.read().view(&replica.store).queues(TopicId(1));
        assert_eq!(queues.iter().map(|queue| queue.min.get()).sum::<u64>(), deleted);
    }
}

#[test]
fn inflight_message_is_pinned_against_topic_retention() {
    let mut replica = short_retention_replica();
    setup::send(&mut replica, 1000, &["a", "b", "c"]);
    // The message is in flight until 2500 ms, and stays pinned (exempt from trimming) for another
    // second to allow redelivery.
    let popped = setup::pop(&mut replica, 1500, commands::new_messages(0, 2, &[1]));
    trim_expired(&mut replica, 3500);
    assert_eq!(setup::bounds(&replica, 1), (1, 3));
    setup::apply_one(&mut replica, 3500, commands::dead_letter(&popped[0], true));
    trim_expired(&mut replica, 3500);
    assert_eq!(setup::bounds(&replica, 1), (3, 3));
    assert_eq!(setup::readable(&replica, DLQ_TOPIC_ID), [(0, "b".to_owned())]);
    assert_eq!(
        setup::cursor(&replica).next_offset,
        QueueOffset(3),
        "the cursor skips trimmed messages"
    );
}

#[test]
fn abandoned_message_is_not_pinned_against_topic_retention() {
    let mut replica = short_retention_replica();
    setup::send(&mut replica, 1000, &["a", "b"]);
    setup::pop(&mut replica, 1500, commands::new_messages(0, 1, &[0]));
    trim_expired(&mut replica, 3501);
    assert_eq!(setup::bounds(&replica, 1), (2, 2));
    assert!(setup::cursor(&replica).inflight.is_empty());
}

#[test]
fn topic_retention_trims_many_abandoned_messages_in_batches() {
    let mut replica = short_retention_replica();
    setup::pop_many(&mut replica, 1000);
    trim_expired(&mut replica, 3001);
    let (min, _) = setup::bounds(&replica, 1);
    assert!((1..setup::MANY).contains(&min), "the first trim removed {min} messages");
    for _ in 0..10 {
        trim_expired(&mut replica, 3001);
    }
    assert_eq!(setup::bounds(&replica, 1), (setup::MANY, setup::MANY));
}

#[test]
fn topic_without_retention_setting_does_not_expire_messages() {
    let mut replica = setup::replica_with_group(commands::group("g", 1));
    setup::send(&mut replica, 1000, &["a"]);
    trim_expired(&mut replica, u64::MAX / 2);
    assert_eq!(setup::bounds(&replica, 1), (0, 1));
}

/// Purges queue 0 of a topic up to and including `offset`. Returns the number of trimmed offsets.
fn trim_through(replica: &mut Replica, topic_id: u32, offset: u64) -> u64 {
    let messages = vec![wire::QueueOffset { queue_id: 0, offset }];
    let purge = wire::TrimThrough { topic_id, messages };
    match setup::apply_one(replica, 4, Command::TrimThrough(purge)) {
        CommandReply::Processed { count } => count,
        other => panic!("{other:?}"),
    }
}

#[test]
fn purge_trims_pinned_messages_in_batches_and_keeps_later_ones() {
    let mut replica = setup::replica_with_group(commands::group("g", 1));
    setup::pop_many(&mut replica, 2);
    setup::send(&mut replica, 3, &["unread", "later"]);
    let last = setup::MANY;
    assert_eq!(trim_through(&mut replica, 1, u64::MAX), 0, "the offset does not exist");
    assert_eq!(trim_through(&mut replica, 9, last), 0, "the topic does not exist");
    let mut trimmed = trim_through(&mut replica, 1, last);
    assert!((1..last).contains(&trimmed), "one command trimmed {trimmed} offsets");
    replica.reload();
    while trimmed <= last {
        assert_eq!(setup::cursor(&replica).inflight.len() as u64, last - trimmed);
        let count = trim_through(&mut replica, 1, last);
        assert_ne!(count, 0);
        trimmed += count;
    }
    assert_eq!(trim_through(&mut replica, 1, last), 0, "a repeated command must change nothing");
    replica.reload();
    assert_eq!(setup::readable(&replica, 1), [(last + 1, "later".to_owned())]);
    let cursor = setup::cursor(&replica);
    assert_eq!((cursor.commit_offset, cursor.inflight.len()), (QueueOffset(last + 1), 0));
}

//! Retention: a trim never deletes data that is still needed, even if the need arose after the
//! leader proposed the trim.
//!
//! An index entry is *requeued* if its record was written by an earlier log entry than the one that
//! enqueued it, as for delayed messages and dead letters.

use raftmq_broker::command::Command;
use raftmq_broker::command::NewMessage;
use raftmq_broker::command::Release;
use raftmq_broker::state::CommandReply;
use raftmq_proto::raftmq as wire;

use crate::replica::Replica;
use crate::replica::commands;
use crate::setup;

const DEAD: u32 = 2;
/// The state store table of requeued index entries.
const MOVED: u8 = 15;

/// Returns a replica with one dead-lettered message, and the next log index.
fn replica() -> (Replica, u64) {
    let mut replica = setup::with(commands::group("g", 1));
    setup::send(&mut replica, 2, &["a"]);
    let granted = setup::check_out(&mut replica, 3, commands::fresh(0, 1, &[0]));
    setup::one(&mut replica, 4, commands::dead_letter(&granted[0], true));
    let next = replica.next_index();
    (replica, next)
}

fn trimmed_before(replica: &Replica) -> u64 {
    let state = replica.state.read();
    state.view(&replica.store).trimmed_before()
}

fn needed_from(replica: &Replica) -> u64 {
    let state = replica.state.read();
    state.view(&replica.store).needed_from()
}

#[test]
fn what_came_into_its_queue_before_goes() {
    let (mut replica, next) = replica();
    setup::send(&mut replica, 5, &["b"]);
    setup::one(&mut replica, 6, commands::trim(next));
    assert_eq!(setup::readable(&replica, 1), [(1, "b".to_owned())]);
    assert!(setup::readable(&replica, DEAD).is_empty());
    assert_eq!((setup::bounds(&replica, 1), setup::bounds(&replica, DEAD)), ((1, 2), (1, 1)));
    assert_eq!(trimmed_before(&replica), next);
    replica.reload();
    assert_eq!((setup::bounds(&replica, 1), setup::bounds(&replica, DEAD)), ((1, 2), (1, 1)));
}

/// At startup, the state machine scans short queues sequentially and seeks to both ends of long
/// queues.
#[test]
fn a_start_finds_the_messages_of_every_queue() {
    let mut replica = Replica::new();
    replica.apply(1, &[commands::topic("t", 7)]);
    let fill = |replica: &mut Replica, time_ms: u64, counts: [u64; 7]| {
        for (queue_id, count) in (0..).zip(counts) {
            let message = |number: u64| NewMessage {
                queue_id,
                ..commands::message(&format!("{time_ms}-{queue_id}-{number}"))
            };
            setup::one(replica, time_ms, commands::send((0..count).map(message).collect()));
        }
    };
    let seen = |replica: &Replica| replica.state.read().view(&replica.store).queues(1);
    fill(&mut replica, 2, [0, 3, 40, 0, 1, 0, 0]);
    let next = replica.next_index();
    setup::one(&mut replica, 3, commands::trim(next));
    fill(&mut replica, 4, [0, 0, 40, 40, 2, 3, 17]);
    let before = seen(&replica);
    replica.reload();
    assert_eq!(seen(&replica), before);
    let next = replica.next_index();
    setup::one(&mut replica, 5, commands::trim(next));
    assert!(seen(&replica).iter().all(|queue| queue.messages.is_empty()));
}

/// Later trims skip a queue that a trim found empty. They must resume once it has messages again.
#[test]
fn what_comes_into_an_emptied_queue_goes_in_its_time() {
    let (mut replica, next) = replica();
    setup::one(&mut replica, 5, commands::discard(DEAD, &[0]));
    setup::one(&mut replica, 6, commands::trim(next));
    setup::send(&mut replica, 7, &["b"]);
    let granted = setup::check_out(&mut replica, 8, commands::fresh(1, 2, &[1]));
    setup::one(&mut replica, 9, commands::dead_letter(&granted[0], true));
    assert_eq!(setup::readable(&replica, DEAD), [(1, "b".to_owned())]);
    setup::one(&mut replica, 10, commands::trim(next));
    assert_eq!(setup::readable(&replica, DEAD).len(), 1);
    let next = replica.next_index();
    setup::one(&mut replica, 11, commands::trim(next));
    assert!(setup::readable(&replica, DEAD).is_empty());
}

#[test]
fn a_record_that_was_moved_after_the_decision_stays() {
    for in_one_entry in [false, true] {
        let (mut replica, next) = replica();
        let stored_at = next - 3;
        let (redrive, trim) = (commands::redrive(DEAD, &[0]), commands::trim(next));
        if in_one_entry {
            replica.apply(5, &[redrive, trim]);
        } else {
            setup::one(&mut replica, 5, redrive);
            setup::one(&mut replica, 5, trim);
        }
        assert_eq!((trimmed_before(&replica), needed_from(&replica)), (next, stored_at));
        assert_eq!(setup::readable(&replica, 1), [(1, "a".to_owned())]);
        replica.reload();
        assert_eq!(needed_from(&replica), stored_at);
        // The record is released once a trim passes the log entry that requeued it.
        let next = replica.next_index();
        setup::one(&mut replica, 6, commands::trim(next));
        assert_eq!((trimmed_before(&replica), needed_from(&replica)), (next, next));
        assert!(setup::readable(&replica, 1).is_empty());
    }
}

/// With a steady stream of delayed messages, every trim point falls between the write and the
/// enqueue of some message.
#[test]
fn a_record_that_was_moved_keeps_nothing_but_itself() {
    let mut replica = setup::with(commands::group("g", 1));
    let mut stored_at = Vec::new();
    for number in 0..10 {
        // Each message is enqueued after the next two have been written to the log.
        let now_ms = 10 * number;
        stored_at.push(replica.next_index());
        setup::one(&mut replica, now_ms, commands::send_at(&number.to_string(), now_ms + 15));
        setup::one(&mut replica, now_ms, commands::fire(now_ms));
    }
    setup::one(&mut replica, 100, commands::trim(stored_at[8]));
    let seen = || (trimmed_before(&replica), needed_from(&replica));
    assert_eq!(seen(), (stored_at[8], stored_at[6]));
    assert_eq!(setup::readable(&replica, 1), [(6, "6".to_owned()), (7, "7".to_owned())]);
}

/// Returns a command that sends `count` delayed messages, with IDs counting from 0, that are due at
/// 20 ms.
fn send_delayed(count: u64) -> Command {
    let message = |number: u64| NewMessage {
        release: Release::At(20),
        ..commands::message(&number.to_string())
    };
    commands::send((0..count).map(message).collect())
}

#[test]
fn very_many_moved_index_entries_are_forgotten_in_steps() {
    let mut replica = setup::with(commands::group("g", 1));
    setup::one(&mut replica, 10, send_delayed(2500));
    let stored_at = replica.next_index();
    setup::one(&mut replica, 10, commands::send_at("stays", 30));
    for _ in 0..3 {
        setup::one(&mut replica, 20, commands::fire(20));
    }
    let next = replica.next_index();
    setup::one(&mut replica, 30, commands::fire(30));
    let mut left = Vec::new();
    while let CommandReply::Moved { .. } = setup::one(&mut replica, 31, commands::trim(next)) {
        replica.reload();
        assert_eq!(trimmed_before(&replica), 0);
        left.push(replica.keys(MOVED).len());
    }
    assert_eq!(left, [1501, 501]);
    assert_eq!(replica.keys(MOVED).len(), 1);
    assert_eq!((trimmed_before(&replica), needed_from(&replica)), (next, stored_at));
    assert_eq!(setup::readable(&replica, 1), [(2500, "stays".to_owned())]);
}

#[test]
fn a_moved_index_entry_that_is_gone_holds_nothing_while_it_is_still_known() {
    for in_one_entry in [false, true] {
        let mut replica = setup::with(commands::group("g", 1));
        setup::one(&mut replica, 10, commands::send_at("goes", 20));
        let stored_at = replica.next_index();
        setup::one(&mut replica, 10, commands::send_at("stays", 30));
        // Enough messages to qualify for a range delete.
        setup::one(&mut replica, 10, send_delayed(100));
        setup::one(&mut replica, 20, commands::fire(20));
        let next = replica.next_index();
        let (fire, trim) = (commands::fire(30), commands::trim(next));
        if in_one_entry {
            replica.apply(30, &[fire, trim]);
        } else {
            setup::one(&mut replica, 30, fire);
            setup::one(&mut replica, 30, trim);
        }
        assert_eq!(setup::readable(&replica, 1), [(101, "stays".to_owned())]);
        assert_eq!((trimmed_before(&replica), needed_from(&replica)), (next, stored_at));
        assert_eq!(replica.keys(MOVED).len(), 101);
        setup::one(&mut replica, 31, commands::discard(1, &[101]));
        assert_eq!(needed_from(&replica), next);
        let next = replica.next_index();
        setup::one(&mut replica, 32, commands::trim(next));
        assert!(replica.keys(MOVED).is_empty());
    }
}

#[test]
fn a_message_that_was_handed_out_after_the_decision_stays() {
    let mut replica = setup::with(commands::group("g", 1));
    setup::send(&mut replica, 2, &["a", "b"]);
    let next = replica.next_index();
    let granted = setup::check_out(&mut replica, 3, commands::fresh(0, 1, &[0]));
    setup::one(&mut replica, 4, commands::trim(next));
    assert_eq!(setup::readable(&replica, 1).len(), 2);
    setup::one(&mut replica, 5, commands::ack(&granted[0]));
    setup::one(&mut replica, 6, commands::trim(next));
    assert!(setup::readable(&replica, 1).is_empty());
    assert_eq!(setup::progress(&replica).next_offset, 2, "the cursor skips trimmed messages");
}

#[test]
fn a_trim_of_some_queues_leaves_others_and_what_is_held() {
    let (mut replica, _) = replica();
    setup::send(&mut replica, 5, &["b"]);
    let queues = vec![wire::QueueId { topic_id: 1, queue_id: 0 }];
    let trim =
        wire::TrimQueues { before_log_index: replica.next_index(), held_since_ms: 0, queues };
    setup::send(&mut replica, 6, &["c"]);
    let granted = setup::check_out(&mut replica, 7, commands::fresh(1, 2, &[1]));
    setup::one(&mut replica, 8, Command::TrimQueues(trim.clone()));
    assert_eq!(setup::bounds(&replica, 1), (0, 3));
    replica.apply(9, &[commands::ack(&granted[0]), Command::TrimQueues(trim)]);
    replica.reload();
    assert_eq!((setup::bounds(&replica, 1), setup::bounds(&replica, DEAD)), ((2, 3), (0, 1)));
    assert_eq!(trimmed_before(&replica), 0);
}

#[test]
fn what_was_in_a_deleted_topic_holds_nothing() {
    let (mut replica, next) = replica();
    setup::one(&mut replica, 5, commands::redrive(DEAD, &[0]));
    let delete = wire::DeleteTopic { name: "t".to_owned() };
    replica.apply(6, &[Command::DeleteTopic(delete), commands::trim(next)]);
    assert_eq!((trimmed_before(&replica), needed_from(&replica)), (next, next));
}

#[test]
fn what_a_group_abandoned_goes_in_the_end() {
    // The first message is in flight until 1003 ms, and the second is deferred.
    let hold = |since_ms: u64| {
        let mut replica = setup::with(commands::fifo_group("g", 3));
        setup::send_fifo(&mut replica, 2, &["a1", "a2"]);
        let message_group = setup::message_group_of("a");
        let part = wire::QueueCheckout {
            taken_message_groups: vec![message_group],
            held: vec![1],
            held_message_groups: vec![message_group],
            ..commands::fresh(0, 2, &[0])
        };
        setup::check_out(&mut replica, 3, part);
        let before_log_index = replica.next_index();
        let trim = wire::Trim { before_log_index, held_since_ms: since_ms, ..Default::default() };
        setup::one(&mut replica, 4, Command::Trim(trim));
        replica
    };
    for since_ms in [2, 3, 1003] {
        assert_eq!(trimmed_before(&hold(since_ms)), 0, "{since_ms}");
    }
    let mut replica = hold(1004);
    for restarted in [false, true] {
        if restarted {
            replica.reload();
        }
        let progress = setup::progress(&replica);
        assert_eq!((progress.next_offset, progress.inflight.len()), (2, 0));
        assert!(setup::readable(&replica, 1).is_empty() && setup::ready(&replica).is_empty());
    }
}

#[test]
fn where_very_much_was_abandoned_messages_go_in_steps_and_their_deliveries_with_them() {
    let mut replica = setup::with(commands::group("g", 1));
    setup::check_out_many(&mut replica, 2);
    let before_log_index = replica.next_index();
    // The messages are in flight until 1002 ms.
    let trim = wire::Trim { before_log_index, stored_before_ms: 0, held_since_ms: 1003 };
    let mut left = setup::MANY;
    while let CommandReply::Moved { count } = setup::one(&mut replica, 4, Command::Trim(trim)) {
        left -= count;
        let progress = setup::progress(&replica);
        assert_eq!(progress.inflight.len() as u64, left);
        let first = setup::MANY - left;
        assert_eq!((progress.commit_offset, trimmed_before(&replica)), (first, 0));
        assert_eq!(setup::bounds(&replica, 1), (first, setup::MANY));
    }
    assert!((1..setup::MANY).contains(&left), "the last trim removed {left} messages");
    assert_eq!(trimmed_before(&replica), before_log_index);
    assert_eq!(setup::bounds(&replica, 1), (setup::MANY, setup::MANY));
    assert!(setup::progress(&replica).inflight.is_empty());
}

/// Returns a replica with one consumer group and a single-queue topic whose retention is one
/// second.
fn short_lived() -> Replica {
    short_lived_with(1)
}

fn short_lived_with(queue_count: u32) -> Replica {
    let mut replica = Replica::new();
    let topic = commands::topic("t", queue_count);
    let Command::CreateTopic(topic) = topic else { panic!("not a topic") };
    let topic = wire::CreateTopic { retention_ms: 1000, ..topic };
    replica.apply(1, &[Command::CreateTopic(topic), commands::group("g", 1)]);
    replica
}

/// Applies a trim that affects only topics with a per-topic retention.
fn trim_expired(replica: &mut Replica, time_ms: u64) {
    setup::one(replica, time_ms, commands::trim(0));
}

#[test]
fn a_topic_may_keep_its_messages_for_a_shorter_time() {
    let mut replica = short_lived();
    setup::send(&mut replica, 1000, &["a", "b"]);
    setup::send(&mut replica, 1500, &["c"]);
    setup::one(&mut replica, 1500, commands::send_at("d", 2100));
    trim_expired(&mut replica, 2000);
    assert_eq!(setup::bounds(&replica, 1), (0, 3), "messages exactly one second old are kept");
    trim_expired(&mut replica, 2001);
    assert_eq!(setup::readable(&replica, 1), [(2, "c".to_owned())]);
    // The age of a delayed message counts from its delivery time.
    setup::one(&mut replica, 2100, commands::fire(2100));
    trim_expired(&mut replica, 3100);
    assert_eq!(setup::readable(&replica, 1), [(3, "d".to_owned())]);
    trim_expired(&mut replica, 3101);
    assert_eq!(setup::bounds(&replica, 1), (4, 4));
    replica.reload();
    assert_eq!(setup::bounds(&replica, 1), (4, 4));
    assert_eq!(trimmed_before(&replica), 0, "per-topic retention must not free segments");
}

#[test]
fn a_topic_with_many_groups_loses_its_messages_in_steps() {
    // Just over half of the budget of one trim, so that each trim covers only one queue.
    const GROUPS: u32 = 501;
    let mut replica = short_lived_with(2);
    let groups = (2..=GROUPS).map(|group_id| commands::group(&format!("g-{group_id}"), 1));
    let begin = |group_id| {
        Command::Checkout(wire::Checkout { group_id, topic_id: 1, ..Default::default() })
    };
    replica.apply(1, &Vec::from_iter(groups.chain((1..=GROUPS).map(begin))));
    let message =
        |queue_id: u32| NewMessage { queue_id, ..commands::message(&queue_id.to_string()) };
    setup::one(&mut replica, 1000, commands::send(vec![message(0), message(1)]));
    for deleted in [1, 2] {
        trim_expired(&mut replica, 2001);
        let queues = replica.state.read().view(&replica.store).queues(1);
        assert_eq!(queues.iter().map(|queue| queue.min).sum::<u64>(), deleted);
    }
}

#[test]
fn what_a_consumer_holds_outlives_the_retention_of_its_topic() {
    let mut replica = short_lived();
    setup::send(&mut replica, 1000, &["a", "b", "c"]);
    // The message is in flight until 2500 ms, and stays pinned for another second to allow
    // redelivery.
    let granted = setup::check_out(&mut replica, 1500, commands::fresh(0, 2, &[1]));
    trim_expired(&mut replica, 3500);
    assert_eq!(setup::bounds(&replica, 1), (1, 3));
    setup::one(&mut replica, 3500, commands::dead_letter(&granted[0], true));
    trim_expired(&mut replica, 3500);
    assert_eq!(setup::bounds(&replica, 1), (3, 3));
    assert_eq!(setup::readable(&replica, DEAD), [(0, "b".to_owned())]);
    assert_eq!(setup::progress(&replica).next_offset, 3, "the cursor skips trimmed messages");
}

#[test]
fn what_was_abandoned_does_not_hold_its_topic() {
    let mut replica = short_lived();
    setup::send(&mut replica, 1000, &["a", "b"]);
    setup::check_out(&mut replica, 1500, commands::fresh(0, 1, &[0]));
    trim_expired(&mut replica, 3501);
    assert_eq!(setup::bounds(&replica, 1), (2, 2));
    assert!(setup::progress(&replica).inflight.is_empty());
}

#[test]
fn very_much_that_was_abandoned_there_goes_in_steps() {
    let mut replica = short_lived();
    setup::check_out_many(&mut replica, 1000);
    trim_expired(&mut replica, 3001);
    let (min, _) = setup::bounds(&replica, 1);
    assert!((1..setup::MANY).contains(&min), "the first trim removed {min} messages");
    for _ in 0..10 {
        trim_expired(&mut replica, 3001);
    }
    assert_eq!(setup::bounds(&replica, 1), (setup::MANY, setup::MANY));
}

#[test]
fn other_topics_keep_theirs() {
    let mut replica = setup::with(commands::group("g", 1));
    setup::send(&mut replica, 1000, &["a"]);
    trim_expired(&mut replica, u64::MAX / 2);
    assert_eq!(setup::bounds(&replica, 1), (0, 1));
}

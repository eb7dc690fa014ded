//! Delayed messages are never delivered early or twice, and can be recalled until they are
//! delivered.

use raftmq_proto::ids::{QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;
use raftmq_state::command::{
    Command, NewMessage, Reference, Relocate, RelocatedRecord, Time, Visibility,
};
use raftmq_state::{ApplyError, CommandReply, NO_OFFSET, TimeScale};

use crate::replica::{Replica, commands};
use crate::setup;

fn new_replica() -> Replica {
    setup::replica_with_group(commands::group("g", 3))
}

fn send_delayed(replica: &mut Replica, time_ms: u64, id: &str, due_ms: u64) -> wire::Timer {
    let sent =
        setup::expect_sent(setup::apply_one(replica, time_ms, commands::send_at(id, due_ms)));
    assert_eq!(sent[0].offset, NO_OFFSET);
    sent[0].timer.unwrap()
}

fn delivered_ids(replica: &Replica) -> Vec<String> {
    setup::readable(replica, 1).into_iter().map(|(_, record)| record).collect()
}

fn next_due_ms(replica: &Replica) -> u64 {
    let state = replica.state.read();
    state.view(&replica.store).next_due_at().get()
}

fn fire_up_to(until_ms: u64, count: u32) -> Command {
    let fire = wire::FireTimers { until_ms, count, ..Default::default() };
    Command::FireTimers(fire)
}

fn recalled(id: &str) -> CommandReply {
    CommandReply::Recalled { message_id: id.to_owned().into() }
}

fn is_already_delivered(reply: &CommandReply) -> bool {
    let CommandReply::Rejected(ApplyError::NotPending(reason)) = reply else { return false };
    reason.contains("was already delivered")
}

/// Returns a command that relocates (copies) the message record of `timer` to the tail of the log,
/// so that retention can delete the segment with the original.
fn relocate(timer: wire::Timer, record: &'static str) -> Command {
    let records = vec![RelocatedRecord {
        reference: Reference::Timer(timer),
        record: record.into(),
        record_offset: 0,
    }];
    Command::Relocate(Relocate { records })
}

#[test]
fn timer_does_not_fire_before_log_time_reaches_due_time() {
    let mut replica = new_replica();
    send_delayed(&mut replica, 10, "a", 1_000);
    assert_eq!(next_due_ms(&replica), 1_000);
    // A timer fires only if both the entry's timestamp and `until_ms` have reached its due time.
    let fired =
        setup::expect_fired(setup::apply_one(&mut replica, 999, commands::fire_timers(5_000)));
    assert_eq!(fired.late_ms.len(), 0);
    let fired =
        setup::expect_fired(setup::apply_one(&mut replica, 1_500, commands::fire_timers(999)));
    assert_eq!(fired.late_ms.len(), 0);
    assert!(delivered_ids(&replica).is_empty());
    assert_eq!(next_due_ms(&replica), 1_000);
    // The next leader's clock is behind, but the state machine's time never goes backward.
    let fired =
        setup::expect_fired(setup::apply_one(&mut replica, 200, commands::fire_timers(1_000)));
    assert_eq!(fired.late_ms.len(), 1);
    assert_eq!(delivered_ids(&replica), ["a"]);
    assert_eq!(next_due_ms(&replica), u64::MAX);
}

#[test]
fn message_already_due_is_enqueued_immediately() {
    let mut replica = new_replica();
    let sent =
        setup::expect_sent(setup::apply_one(&mut replica, 1_000, commands::send_at("a", 1_000)));
    assert_eq!((sent[0].offset, sent[0].timer), (QueueOffset(0), None));
}

#[test]
fn delayed_messages_are_enqueued_in_due_time_order() {
    let mut replica = new_replica();
    for (id, due_ms) in [("c", 300), ("a", 100), ("b1", 200), ("b2", 200)] {
        send_delayed(&mut replica, 10, id, due_ms);
    }
    let fired = setup::expect_fired(setup::apply_one(&mut replica, 1_000, fire_up_to(1_000, 3)));
    assert_eq!(fired.late_ms.len(), 3);
    assert_eq!(delivered_ids(&replica), ["a", "b1", "b2"]);
    assert_eq!(next_due_ms(&replica), 300);
    setup::apply_one(&mut replica, 1_000, fire_up_to(1_000, 3));
    assert_eq!(delivered_ids(&replica), ["a", "b1", "b2", "c"]);
}

#[test]
fn firing_timers_repeatedly_in_one_entry_delivers_each_message_once() {
    let mut replica = new_replica();
    for id in ["a", "b", "c"] {
        send_delayed(&mut replica, 10, id, 100);
    }
    let replies =
        replica.apply(200, &[fire_up_to(200, 2), fire_up_to(200, 2), commands::fire_timers(200)]);
    let delivered: Vec<usize> =
        replies.into_iter().map(|reply| setup::expect_fired(reply).late_ms.len()).collect();
    assert_eq!(delivered, [2, 1, 0]);
    assert_eq!(delivered_ids(&replica), ["a", "b", "c"]);
}

#[test]
fn recall_distinguishes_pending_delivered_and_unknown_messages() {
    let mut replica = new_replica();
    let pending = send_delayed(&mut replica, 10, "a", 1_000);
    let delivered = send_delayed(&mut replica, 10, "b", 100);
    setup::apply_one(&mut replica, 100, commands::fire_timers(100));
    assert_eq!(setup::apply_one(&mut replica, 200, commands::recall(&pending)), recalled("a"));
    assert_eq!(
        setup::apply_one(&mut replica, 201, commands::recall(&pending)),
        recalled("a"),
        "a duplicate recall is idempotent"
    );
    replica.reload();
    assert_eq!(setup::apply_one(&mut replica, 202, commands::recall(&pending)), recalled("a"));
    let late = setup::apply_one(&mut replica, 203, commands::recall(&delivered));
    assert!(is_already_delivered(&late), "{late:?}");
    let unknown = wire::Timer { due_ms: 1_000, log_index: 77, offset: 1 };
    let unknown = setup::apply_one(&mut replica, 204, commands::recall(&unknown));
    assert!(
        matches!(unknown, CommandReply::Rejected(ApplyError::NotPending(_)))
            && !is_already_delivered(&unknown)
    );
    let fired =
        setup::expect_fired(setup::apply_one(&mut replica, 2_000, commands::fire_timers(2_000)));
    assert_eq!(fired.late_ms.len(), 0);
    assert_eq!(delivered_ids(&replica), ["b"], "a recalled message is never delivered");
}

#[test]
fn recall_with_wrong_topic_is_rejected() {
    let mut replica = new_replica();
    setup::apply_one(&mut replica, 5, commands::topic("other", 1));
    let timer = send_delayed(&mut replica, 10, "a", 1_000);
    let wrong_topic = Command::Recall(wire::Recall { topic_id: 2, timer: Some(timer) });
    let reply = setup::apply_one(&mut replica, 11, wrong_topic);
    assert!(matches!(reply, CommandReply::Rejected(ApplyError::NotPending(_))), "{reply:?}");
    assert_eq!(setup::apply_one(&mut replica, 12, commands::recall(&timer)), recalled("a"));
}

#[test]
fn first_of_recall_and_fire_wins_within_one_entry() {
    let mut replica = new_replica();
    let timer = send_delayed(&mut replica, 10, "a", 100);
    let entry = [commands::recall(&timer), commands::fire_timers(200), commands::recall(&timer)];
    let replies = replica.apply(200, &entry);
    assert_eq!((&replies[0], &replies[2]), (&recalled("a"), &recalled("a")));
    assert!(delivered_ids(&replica).is_empty());

    let timer = send_delayed(&mut replica, 210, "b", 300);
    let replies = replica.apply(300, &[commands::fire_timers(300), commands::recall(&timer)]);
    assert!(is_already_delivered(&replies[1]), "{replies:?}");
    assert_eq!(delivered_ids(&replica), ["b"]);
}

/// The marker that makes a repeated recall succeed expires at a fixed time, whether or not
/// retention has deleted it yet.
#[test]
fn reply_to_late_recall_does_not_depend_on_trim() {
    let replies = [false, true].map(|trims| {
        let mut replica = new_replica();
        let timer = send_delayed(&mut replica, 10, "a", 1_000);
        setup::apply_one(&mut replica, 20, commands::recall(&timer));
        if trims {
            setup::apply_one(&mut replica, 8_000_000, commands::trim(1));
        }
        setup::apply_one(&mut replica, 8_000_000, commands::recall(&timer))
    });
    assert_eq!(replies[0], replies[1]);
}

#[test]
fn relocation_preserves_timer_and_recall_handle() {
    let mut replica = new_replica();
    let a = send_delayed(&mut replica, 10, "a", 1_000);
    let b = send_delayed(&mut replica, 11, "b", 1_000);
    let first_index = replica.next_index();
    replica.apply(20, &[relocate(a, "a"), relocate(b, "b")]);
    // A timer with a very long delay is relocated more than once.
    let second_index = replica.next_index();
    replica.apply(30, &[relocate(b, "b"), relocate(a, "a")]);
    {
        let state = replica.state.read();
        let view = state.view(&replica.store);
        assert_eq!(view.timers().iter().map(|timer| timer.0).collect::<Vec<_>>(), [a, b]);
        assert!(
            view.timers_in_log_before(LogIndex(second_index)).is_empty(),
            "a timer still points to entry {first_index}"
        );
        assert_eq!(
            view.timers_in_log_before(LogIndex(second_index + 1)),
            [b, a],
            "timers are listed in log order"
        );
    }
    setup::apply_one(&mut replica, 40, commands::trim(second_index));
    replica.reload();
    assert_eq!(setup::apply_one(&mut replica, 50, commands::recall(&a)), recalled("a"));
    setup::apply_one(&mut replica, 1_000, commands::fire_timers(1_000));
    assert_eq!(delivered_ids(&replica), ["b"]);
    let state = replica.state.read();
    let view = state.view(&replica.store);
    let (_, entry) = view.queues(TopicId(1))[0].messages[0];
    assert_eq!(entry.log_index.get(), second_index, "the index must point to the relocated record");
}

#[test]
fn relocate_and_fire_in_one_entry_deliver_each_message_once() {
    let mut replica = new_replica();
    let a = send_delayed(&mut replica, 10, "a", 100);
    let b = send_delayed(&mut replica, 10, "b", 100);
    replica.apply(
        200,
        &[
            relocate(a, "a"),
            commands::fire_timers(200),
            relocate(b, "b"),
            commands::fire_timers(200),
        ],
    );
    assert_eq!(delivered_ids(&replica), ["a", "b"]);
    let state = replica.state.read();
    let view = state.view(&replica.store);
    assert!(view.timers().is_empty());
    assert!(view.timers_in_log_before(LogIndex::MAX).is_empty());
}

#[test]
fn deleting_topic_drops_its_delayed_messages() {
    let mut replica = new_replica();
    let timer = send_delayed(&mut replica, 10, "a", 100);
    send_delayed(&mut replica, 10, "b", 200);
    let delete =
        Command::DeleteTopic(wire::DeleteTopic { name: "t".to_owned(), ..Default::default() });
    let replies =
        replica.apply(100, &[delete, commands::topic("t", 1), commands::fire_timers(100)]);
    assert_eq!(setup::expect_fired(replies[2].clone()).late_ms.len(), 0);
    assert!(setup::readable(&replica, 2).is_empty(), "the recreated topic must be empty");
    let late = setup::apply_one(&mut replica, 101, commands::recall(&timer));
    assert!(matches!(late, CommandReply::Rejected(_)));
    let fired =
        setup::expect_fired(setup::apply_one(&mut replica, 300, commands::fire_timers(300)));
    assert_eq!(fired.late_ms.len(), 0);
    assert_eq!(next_due_ms(&replica), u64::MAX);
}

#[test]
fn duplicate_delayed_send_is_deduplicated() {
    let mut replica = new_replica();
    let timer = send_delayed(&mut replica, 10, "a", 1_000);
    let duplicate =
        setup::expect_sent(setup::apply_one(&mut replica, 20, commands::send_at("a", 2_000)));
    assert_eq!(
        (duplicate[0].is_duplicate, duplicate[0].timer),
        (true, Some(timer)),
        "same recall handle"
    );
    setup::apply_one(&mut replica, 1_000, commands::fire_timers(1_000));
    let duplicate =
        setup::expect_sent(setup::apply_one(&mut replica, 1_001, commands::send_at("a", 2_000)));
    assert_eq!(
        (duplicate[0].is_duplicate, duplicate[0].offset, duplicate[0].timer),
        (true, QueueOffset(0), None)
    );
    assert_eq!(delivered_ids(&replica), ["a"]);
}

#[test]
fn next_due_time_survives_restart() {
    let mut replica = new_replica();
    let first = send_delayed(&mut replica, 10, "a", 1_000);
    send_delayed(&mut replica, 10, "b", 2_000);
    setup::apply_one(&mut replica, 20, commands::recall(&first));
    replica.reload();
    assert_eq!(next_due_ms(&replica), 2_000);
    setup::apply_one(&mut replica, 2_000, commands::fire_timers(2_000));
    assert_eq!(delivered_ids(&replica), ["b"]);
}

/// Retention and time-based filters use the store time, so it must be the delivery time rather than
/// the send time.
#[test]
fn store_time_of_delayed_message_is_its_delivery_time() {
    let mut replica = new_replica();
    let delayed =
        NewMessage { visibility: Visibility::Delayed(500), tag_hash: 3, ..commands::message("a") };
    replica.apply(10, &[commands::send(vec![delayed, commands::message("b")])]);
    setup::apply_one(&mut replica, 600, commands::fire_timers(600));
    let state = replica.state.read();
    let queue = state.view(&replica.store).queues(TopicId(1)).remove(0);
    let stored: Vec<_> = queue.messages.iter().map(|(_, entry)| entry.stored_at).collect();
    assert_eq!(stored, [10, 600].map(LogTime));
    assert_eq!(queue.messages[1].1.tag_hash, 3);
    assert_eq!(queue.messages[1].1.enqueued_index().get(), replica.next_index() - 1);
}

#[test]
fn step_of_the_wall_time_moves_delivery_times_but_not_durations() {
    for (offset_ms, expected) in [(400, ["absolute", "relative"]), (-400, ["relative", "absolute"])]
    {
        let mut replica = new_replica();
        send_delayed(&mut replica, 10, "relative", TimeScale::Log.due_at(1_000));
        send_delayed(&mut replica, 10, "absolute", TimeScale::Wall.due_at(1_000));
        let first_ms = if offset_ms > 0 { 600 } else { 1_000 };
        for (log_ms, count) in
            [(first_ms - 1, 0), (first_ms, 1), (first_ms + 399, 1), (first_ms + 400, 2)]
        {
            replica.apply_at(
                Time { log_ms: LogTime(log_ms), offset_ms, downtime_ms: 0 },
                &[commands::fire_timers(log_ms)],
            );
            replica.reload();
            assert_eq!(delivered_ids(&replica), expected[..count]);
        }
        assert_eq!(next_due_ms(&replica), u64::MAX);
    }
}

#[test]
fn unconfirmed_downtime_counts_for_delays_but_for_retention_only_when_accepted() {
    let settings = wire::TopicSettings { retention_ms: Some(3_600_000), ..Default::default() };
    let topic = wire::CreateTopic {
        name: "t".to_owned(),
        queue_count: 1,
        settings: Some(settings),
        ..Default::default()
    };
    let mut replica = Replica::new();
    replica.apply(1, &[Command::CreateTopic(topic)]);
    setup::apply_one(&mut replica, 10, commands::send(vec![commands::message("old")]));
    send_delayed(&mut replica, 10, "delayed", TimeScale::Log.due_at(1_800_000));
    let time = Time { log_ms: LogTime(86_400_020), offset_ms: 0, downtime_ms: 86_400_000 };
    replica.apply_at(time, &[commands::fire_timers(time.log_ms.get())]);
    replica.reload();
    replica.apply_at(time, &[commands::trim(0)]);
    assert_eq!(delivered_ids(&replica), ["old", "delayed"]);
    replica.apply_at(time, &[Command::Tick(wire::Tick { accepted_until_ms: time.log_ms.get() })]);
    replica.apply_at(time, &[commands::trim(0)]);
    assert_eq!(delivered_ids(&replica), ["delayed"]);
}

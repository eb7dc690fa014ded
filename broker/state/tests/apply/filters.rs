//! Subscription filters that differ between the members of a consumer group, and the start position
//! of a new group.

use raftmq_proto::ids::QueueOffset;
use raftmq_proto::raftmq as wire;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, CommandReply};

use crate::replica::{Replica, commands};
use crate::setup;

fn subscription(tag: &str) -> Option<wire::FilterExpression> {
    Some(wire::FilterExpression { filter_type: 1, expression: tag.to_owned() })
}

fn subscribe(tag: &str) -> Command {
    let subscription = subscription(tag);
    let from_first = false;
    Command::AddFilter(wire::AddFilter {
        group_id: 1,
        topic_id: 1,
        subscription,
        from_first,
        keeps_cursors: false,
    })
}

fn subscriptions(replica: &Replica) -> Vec<String> {
    let subscriptions = setup::consumer_state(replica).subscriptions;
    subscriptions.into_iter().map(|subscription| subscription.expression).collect()
}

/// Returns a command that creates a consumer group with the given start position.
fn group_starting_at(kind: wire::start::Kind, timestamp_ms: u64) -> Command {
    Command::CreateGroup(wire::CreateGroup {
        name: "g".to_owned(),
        settings: Some(wire::GroupSettings {
            max_attempts: Some(3),
            start: Some(wire::Start { kind: kind.into(), timestamp_ms }),
            ..Default::default()
        }),
    })
}

#[test]
fn message_matching_another_members_filter_is_deferred() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::send(&mut replica, 2, &["red", "blue"]);
    let part = wire::QueuePop { held: vec![1], ..commands::new_messages(0, 2, &[0]) };
    let popped = setup::pop(&mut replica, 3, part);
    setup::apply_one(&mut replica, 4, commands::ack(&popped[0]));
    replica.reload();
    let cursor = setup::cursor(&replica);
    assert_eq!(
        (cursor.commit_offset, cursor.next_offset),
        (QueueOffset(1), QueueOffset(2)),
        "offset 1 is unconsumed"
    );
    assert_eq!(setup::ready_offsets(&replica), [1]);
    let popped = setup::pop(&mut replica, 5, commands::redeliveries(&[1]));
    assert_eq!(
        (popped[0].offset, popped[0].attempt),
        (QueueOffset(1), 1),
        "this is the first delivery"
    );
    assert!(setup::ready_offsets(&replica).is_empty());
}

#[test]
fn unmatched_deferred_message_is_dropped_unless_in_flight() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::send(&mut replica, 2, &["a", "b", "c"]);
    let part = wire::QueuePop { held: vec![0, 1, 2], ..commands::new_messages(0, 3, &[]) };
    setup::pop(&mut replica, 3, part);
    setup::pop(&mut replica, 4, commands::redeliveries(&[1]));
    let dropped = wire::QueuePop { dropped: vec![0, 1], ..Default::default() };
    setup::pop(&mut replica, 5, dropped);
    let remaining: Vec<u64> =
        setup::cursor(&replica).inflight.iter().map(|entry| entry.0.get()).collect();
    assert_eq!(remaining, [1, 2]);
}

#[test]
fn subscriptions_are_deduplicated_and_persisted() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    for tag in ["red", "blue", "red"] {
        assert_eq!(setup::apply_one(&mut replica, 2, subscribe(tag)), CommandReply::Done);
    }
    replica.reload();
    assert_eq!(subscriptions(&replica), ["red", "blue"]);
    let unsubscribe = wire::RemoveFilter {
        group_id: 1,
        topic_id: 1,
        subscription: subscription("red"),
        makes_absent: false,
    };
    setup::apply_one(&mut replica, 3, Command::RemoveFilter(unsubscribe));
    replica.reload();
    assert_eq!(subscriptions(&replica), ["blue"]);
}

#[test]
fn subscription_beyond_filter_limit_is_rejected() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    let all: Vec<Command> = (0..65).map(|number| subscribe(&number.to_string())).collect();
    let replies = replica.apply(2, &all);
    assert!(replies[..64].iter().all(|reply| *reply == CommandReply::Done));
    assert_eq!(replies[64], CommandReply::Rejected(ApplyError::TooManyFilters(64)));
    assert_eq!(
        setup::apply_one(&mut replica, 3, subscribe("7")),
        CommandReply::Done,
        "existing filter"
    );
    assert_eq!(subscriptions(&replica).len(), 64);
}

#[test]
fn first_subscription_applies_configured_start_position() {
    use wire::start::Kind;
    for (kind, timestamp_ms, first) in [
        (Kind::Earliest, 0, 0),
        (Kind::Latest, 0, 3),
        (Kind::Timestamp, 0, 0),
        (Kind::Timestamp, 15, 1),
        (Kind::Timestamp, 20, 1),
        (Kind::Timestamp, 31, 3),
    ] {
        let mut replica = setup::replica_with_group(group_starting_at(kind, timestamp_ms));
        for (id, time_ms) in [("a", 10), ("b", 20), ("c", 30)] {
            setup::send(&mut replica, time_ms, &[id]);
        }
        setup::apply_one(&mut replica, 40, subscribe("*"));
        setup::send(&mut replica, 50, &["d"]);
        replica.reload();
        assert_eq!(setup::cursor(&replica).next_offset.get(), first, "{kind:?} {timestamp_ms}");
    }
}

/// Messages appended earlier in the same log entry are not in the state store yet, but must affect
/// the start offset.
#[test]
fn start_offset_does_not_depend_on_entry_boundaries() {
    use wire::start::Kind;
    for (kind, timestamp_ms) in [
        (Kind::Earliest, 0),
        (Kind::Latest, 0),
        (Kind::Timestamp, 5),
        (Kind::Timestamp, 20),
        (Kind::Timestamp, 21),
    ] {
        let start_offsets = [false, true].map(|in_one_entry| {
            let mut replica = setup::replica_with_group(group_starting_at(kind, timestamp_ms));
            setup::send(&mut replica, 2, &["x", "a", "b"]);
            let entry = [
                commands::discard(1, &[1]),
                commands::send(vec![commands::message("c"), commands::message("d")]),
                subscribe("*"),
            ];
            if in_one_entry {
                replica.apply(20, &entry);
            } else {
                entry.into_iter().for_each(|command| {
                    setup::apply_one(&mut replica, 20, command);
                });
            }
            setup::cursor(&replica).next_offset
        });
        assert_eq!(start_offsets[0], start_offsets[1], "{kind:?} {timestamp_ms}");
    }
}

//! Metadata synchronization between broker groups: the newest change to a topic, consumer group or
//! user wins, regardless of arrival order.

use raftmq_broker::command::Command;
use raftmq_broker::state::CommandReply;
use raftmq_broker::state::Rejection;
use raftmq_proto::raftmq as wire;

use crate::replica::Replica;
use crate::replica::commands;
use crate::setup;

/// Wraps `command` as a change that originates in this broker group.
fn now(command: Command) -> Command {
    at(command, 0, 0, 0)
}

fn at(command: Command, created_ms: u64, changed_ms: u64, deleted_ms: u64) -> Command {
    let times = wire::Times { created_ms, changed_ms, deleted_ms, ..Default::default() };
    Command::At(Box::new(command), times)
}

/// Sets the cluster-wide ID of the resource that a versioned command applies to.
fn of(id: u64, command: Command) -> Command {
    let Command::At(command, times) = command else { panic!("not a versioned command") };
    Command::At(command, wire::Times { id, ..times })
}

fn update(max_attempts: u32) -> Command {
    let (name, max_attempts) = ("g".to_owned(), Some(max_attempts));
    Command::UpdateGroup(wire::UpdateGroup { name, max_attempts, ..Default::default() })
}

/// Applies `command` and returns the `max_attempts` of consumer group `g`, or `None` if the group
/// does not exist.
fn attempts_after(replica: &mut Replica, time_ms: u64, command: Command) -> Option<u32> {
    setup::one(replica, time_ms, command);
    replica.state.read().group("g").map(|group| group.max_attempts)
}

#[test]
fn the_newer_change_counts() {
    let mut replica = Replica::new();
    assert_eq!(attempts_after(&mut replica, 100, now(commands::group("g", 3))), Some(3));
    assert_eq!(attempts_after(&mut replica, 200, at(update(4), 0, 90, 0)), Some(3));
    assert_eq!(attempts_after(&mut replica, 201, at(update(5), 0, 150, 0)), Some(5));
    // Default settings have version 1, which is older than any explicit change.
    assert_eq!(attempts_after(&mut replica, 202, at(update(6), 0, 1, 0)), Some(5));
    // Another broker group's clock is ahead. A subsequent local change must still win.
    assert_eq!(attempts_after(&mut replica, 203, at(update(7), 0, 900, 0)), Some(7));
    assert_eq!(attempts_after(&mut replica, 204, now(update(8))), Some(8));
    assert_eq!(attempts_after(&mut replica, 205, at(update(7), 0, 900, 0)), Some(8));
}

#[test]
fn a_command_without_times_takes_effect_at_the_time_of_its_entry() {
    for restarts in [false, true] {
        let mut replica = Replica::new();
        assert_eq!(attempts_after(&mut replica, 100, commands::group("g", 3)), Some(3));
        if restarts {
            replica.reload();
        }
        assert_eq!(attempts_after(&mut replica, 200, at(update(4), 0, 90, 0)), Some(3));
        assert_eq!(attempts_after(&mut replica, 201, at(update(5), 0, 110, 0)), Some(5));
    }
}

#[test]
fn what_is_deleted_comes_back_only_if_it_was_created_since() {
    let mut replica = Replica::new();
    let delete = || Command::DeleteGroup(wire::DeleteGroup { name: "g".to_owned() });
    let create = |at_ms| at(commands::group("g", 3), at_ms, at_ms, 0);
    assert_eq!(attempts_after(&mut replica, 100, at(delete(), 0, 0, 60)), None);
    assert_eq!(attempts_after(&mut replica, 101, create(50)), None);
    replica.reload();
    assert_eq!(attempts_after(&mut replica, 102, create(50)), None);
    assert_eq!(attempts_after(&mut replica, 103, create(70)), Some(3));
    assert_eq!(attempts_after(&mut replica, 104, at(delete(), 0, 0, 65)), Some(3));
    assert_eq!(attempts_after(&mut replica, 105, at(delete(), 0, 0, 80)), None);
}

#[test]
fn a_deletion_from_another_group_deletes_only_the_id_that_it_names() {
    let mut replica = Replica::new();
    let delete = |id| {
        let delete = Command::DeleteGroup(wire::DeleteGroup { name: "g".to_owned() });
        of(id, at(delete, 0, 0, 150))
    };
    let create = |id| of(id, at(commands::group("g", 3), 50, 50, 0));
    assert_eq!(attempts_after(&mut replica, 200, delete(8)), None);
    assert_eq!(attempts_after(&mut replica, 201, create(7)), Some(3));
    assert_eq!(attempts_after(&mut replica, 202, delete(9)), Some(3));
    replica.reload();
    assert_eq!(attempts_after(&mut replica, 203, delete(7)), None);
    for id in [7, 8, 9] {
        assert_eq!(attempts_after(&mut replica, 204, create(id)), None);
    }
}

#[test]
fn the_settings_of_a_cluster_replace_newer_ones_of_a_group_that_joins_it() {
    let mut replica = Replica::new();
    assert_eq!(attempts_after(&mut replica, 100, of(7, now(commands::group("g", 3)))), Some(3));
    for (overrides, attempts) in [(false, 3), (true, 5)] {
        let times =
            wire::Times { id: 9, created_ms: 50, changed_ms: 50, overrides, ..Default::default() };
        let told = Command::At(Box::new(update(5)), times);
        assert_eq!(attempts_after(&mut replica, 200, told), Some(attempts));
    }
}

#[test]
fn a_topic_moves_when_everything_in_it_is_consumed() {
    let mut replica = setup::with(commands::group("g", 3));
    let drain = |to_broker_group_id| {
        Command::Drain(wire::Drain { draining: true, topic_id: 1, to_broker_group_id })
    };
    let is_refused = |replica: &mut Replica, time_ms| {
        let reply = setup::one(replica, time_ms, commands::send_many(1));
        reply == CommandReply::Rejected(Rejection::TopicMoved)
    };
    setup::send(&mut replica, 10, &["a"]);
    let out = setup::check_out(&mut replica, 11, commands::fresh(0, 1, &[0]));
    setup::one(&mut replica, 12, drain(7));
    assert!(!is_refused(&mut replica, 13));
    let rest = setup::check_out(&mut replica, 14, commands::fresh(1, 2, &[1]));
    for granted in out.iter().chain(&rest) {
        setup::one(&mut replica, 15, commands::ack(granted));
    }
    setup::one(&mut replica, 16, drain(7));
    assert!(is_refused(&mut replica, 17));
    replica.reload();
    assert!(is_refused(&mut replica, 18));
    setup::one(&mut replica, 19, drain(0));
    assert!(!is_refused(&mut replica, 20));
}

#[test]
fn queues_are_added_in_steps_and_the_change_is_noted_with_the_last_one() {
    let mut replica = Replica::new();
    setup::one(&mut replica, 100, now(commands::topic("t", 1)));
    for group_id in 1..=100 {
        let begin = wire::Checkout { group_id, topic_id: 1, ..Default::default() };
        let group = commands::group(&format!("g-{group_id}"), 1);
        replica.apply(100, &[group, Command::Checkout(begin)]);
    }
    let mut queues_after = |queue_count: u32, changed_ms: u64| {
        let (name, queue_count) = ("t".to_owned(), Some(queue_count));
        let update = wire::UpdateTopic { name, queue_count, ..Default::default() };
        match setup::one(&mut replica, 300, at(Command::UpdateTopic(update), 0, changed_ms, 0)) {
            CommandReply::Topic(topic) => Some(topic.queue_count),
            _ => None,
        }
    };
    assert_eq!(queues_after(8, 200), Some(6));
    assert_eq!(queues_after(1, 150), Some(6));
    assert_eq!(queues_after(8, 200), Some(8));
    assert_eq!(queues_after(1, 150), None, "the change is stale");
}

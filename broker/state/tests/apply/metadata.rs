//! Metadata synchronization between broker groups (the Raft groups of a cluster): the newest change
//! to a topic or consumer group wins, regardless of arrival order.

use raftmq_proto::raftmq as wire;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, CommandReply};

use crate::replica::{Replica, commands};
use crate::setup;

/// Wraps `command` as a change that originates in this broker group. Its zero timestamps stand for
/// the time of the log entry.
fn local(command: Command) -> Command {
    versioned(command, 0, 0, 0)
}

fn versioned(command: Command, created_ms: u64, changed_ms: u64, deleted_ms: u64) -> Command {
    let version =
        wire::MetadataVersion { created_ms, changed_ms, deleted_ms, ..Default::default() };
    Command::Versioned(Box::new(command), version)
}

/// Sets the cluster-wide ID of the resource that a versioned command applies to.
fn with_id(id: u64, command: Command) -> Command {
    let Command::Versioned(command, version) = command else { panic!("not a versioned command") };
    Command::Versioned(command, wire::MetadataVersion { id, ..version })
}

fn update(max_attempts: u32) -> Command {
    let name = "g".to_owned();
    let max_attempts = Some(max_attempts);
    Command::UpdateGroup(wire::UpdateGroup {
        name,
        settings: Some(wire::GroupSettings { max_attempts, ..Default::default() }),
    })
}

/// Applies `command` and returns the `max_attempts` of consumer group `g`, or `None` if the group
/// does not exist.
fn attempts_after(replica: &mut Replica, time_ms: u64, command: Command) -> Option<u32> {
    setup::apply_one(replica, time_ms, command);
    replica.state.read().group("g").map(|group| group.settings().max_attempts())
}

#[test]
fn newer_change_wins() {
    let mut replica = Replica::new();
    assert_eq!(attempts_after(&mut replica, 100, local(commands::group("g", 3))), Some(3));
    assert_eq!(attempts_after(&mut replica, 200, versioned(update(4), 0, 90, 0)), Some(3));
    assert_eq!(attempts_after(&mut replica, 201, versioned(update(5), 0, 150, 0)), Some(5));
    // A consumer group that was auto-created with default settings has `changed_ms` 1, which is
    // older than any explicit change.
    assert_eq!(attempts_after(&mut replica, 202, versioned(update(6), 0, 1, 0)), Some(5));
    // Another broker group's clock is ahead. A subsequent local change must still win.
    assert_eq!(attempts_after(&mut replica, 203, versioned(update(7), 0, 900, 0)), Some(7));
    assert_eq!(attempts_after(&mut replica, 204, local(update(8))), Some(8));
    assert_eq!(attempts_after(&mut replica, 205, versioned(update(7), 0, 900, 0)), Some(8));
}

#[test]
fn unversioned_command_uses_entry_timestamp_as_version() {
    for restarts in [false, true] {
        let mut replica = Replica::new();
        assert_eq!(attempts_after(&mut replica, 100, commands::group("g", 3)), Some(3));
        if restarts {
            replica.reload();
        }
        assert_eq!(attempts_after(&mut replica, 200, versioned(update(4), 0, 90, 0)), Some(3));
        assert_eq!(attempts_after(&mut replica, 201, versioned(update(5), 0, 110, 0)), Some(5));
    }
}

#[test]
fn deleted_group_is_recreated_only_by_newer_creation() {
    let mut replica = Replica::new();
    let delete = || Command::DeleteGroup(wire::DeleteGroup { name: "g".to_owned() });
    let create = |at_ms| versioned(commands::group("g", 3), at_ms, at_ms, 0);
    assert_eq!(attempts_after(&mut replica, 100, versioned(delete(), 0, 0, 60)), None);
    assert_eq!(attempts_after(&mut replica, 101, create(50)), None);
    replica.reload();
    assert_eq!(attempts_after(&mut replica, 102, create(50)), None);
    assert_eq!(attempts_after(&mut replica, 103, create(70)), Some(3));
    assert_eq!(attempts_after(&mut replica, 104, versioned(delete(), 0, 0, 65)), Some(3));
    assert_eq!(attempts_after(&mut replica, 105, versioned(delete(), 0, 0, 80)), None);
}

#[test]
fn remote_deletion_applies_only_to_matching_id() {
    let mut replica = Replica::new();
    let delete = |id| {
        let delete = Command::DeleteGroup(wire::DeleteGroup { name: "g".to_owned() });
        with_id(id, versioned(delete, 0, 0, 150))
    };
    let create = |id| with_id(id, versioned(commands::group("g", 3), 50, 50, 0));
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
fn cluster_settings_override_newer_settings_of_joining_broker_group() {
    let mut replica = Replica::new();
    assert_eq!(
        attempts_after(&mut replica, 100, with_id(7, local(commands::group("g", 3)))),
        Some(3)
    );
    for (overrides, attempts) in [(false, 3), (true, 5)] {
        let version = wire::MetadataVersion {
            id: 9,
            created_ms: 50,
            changed_ms: 50,
            overrides,
            ..Default::default()
        };
        let remote_update = Command::Versioned(Box::new(update(5)), version);
        assert_eq!(attempts_after(&mut replica, 200, remote_update), Some(attempts));
    }
}

/// The leader may have checked a send just before the permission changed.
#[test]
fn send_that_follows_a_permission_change_in_the_log_obeys_it() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    for (permission, is_rejected) in
        [(wire::TopicPermission::ReadOnly, true), (wire::TopicPermission::WriteOnly, false)]
    {
        let name = "t".to_owned();
        let permission = Some(permission.into());
        let update = wire::UpdateTopic {
            name,
            settings: Some(wire::TopicSettings { permission, ..Default::default() }),
            ..Default::default()
        };
        setup::apply_one(&mut replica, 10, Command::UpdateTopic(update));
        let reply = setup::apply_one(&mut replica, 10, commands::send_many(1));
        assert_eq!(reply == CommandReply::Rejected(ApplyError::TopicNotWritable), is_rejected);
    }
}

#[test]
fn draining_topic_moves_only_when_fully_consumed() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    let drain = |to_broker_group_id| {
        Command::Drain(wire::Drain { draining: true, topic_id: 1, to_broker_group_id })
    };
    let is_send_rejected = |replica: &mut Replica, time_ms| {
        let reply = setup::apply_one(replica, time_ms, commands::send_many(1));
        reply == CommandReply::Rejected(ApplyError::TopicMoved)
    };
    setup::send(&mut replica, 10, &["a"]);
    let first = setup::pop(&mut replica, 11, commands::new_messages(0, 1, &[0]));
    setup::apply_one(&mut replica, 12, drain(7));
    assert!(!is_send_rejected(&mut replica, 13));
    let rest = setup::pop(&mut replica, 14, commands::new_messages(1, 2, &[1]));
    for popped in first.iter().chain(&rest) {
        setup::apply_one(&mut replica, 15, commands::ack(popped));
    }
    setup::apply_one(&mut replica, 16, drain(7));
    assert!(is_send_rejected(&mut replica, 17));
    replica.reload();
    assert!(is_send_rejected(&mut replica, 18));
    setup::apply_one(&mut replica, 19, drain(0));
    assert!(!is_send_rejected(&mut replica, 20));
}

#[test]
fn queues_are_added_in_batches_and_last_batch_records_version() {
    let mut replica = Replica::new();
    setup::apply_one(&mut replica, 100, local(commands::topic("t", 1)));
    for group_id in 1..=100 {
        let first_pop = wire::Pop { group_id, topic_id: 1, ..Default::default() };
        let group = commands::group(&format!("g-{group_id}"), 1);
        replica.apply(100, &[group, Command::Pop(first_pop)]);
    }
    let mut queues_after = |queue_count: u32, changed_ms: u64| {
        let name = "t".to_owned();
        let queue_count = Some(queue_count);
        let update = wire::UpdateTopic { name, queue_count, ..Default::default() };
        match setup::apply_one(
            &mut replica,
            300,
            versioned(Command::UpdateTopic(update), 0, changed_ms, 0),
        ) {
            CommandReply::Topic(topic) => Some(topic.queue_count),
            _ => None,
        }
    };
    assert_eq!(queues_after(8, 200), Some(6));
    assert_eq!(queues_after(1, 150), Some(6));
    assert_eq!(queues_after(8, 200), Some(8));
    assert_eq!(queues_after(1, 150), None, "the change is stale");
}

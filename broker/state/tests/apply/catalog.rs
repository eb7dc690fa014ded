//! Updates of the catalog, and the changes to topics that they cause.

use raftmq_proto::raftmq as wire;
use raftmq_state::catalog::Kind;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, CommandReply};

use crate::replica::{Replica, commands};
use crate::{move_steps, setup};

#[test]
fn update_of_another_version_changes_nothing() {
    let mut replica = Replica::new();
    setup::apply_one(&mut replica, 10, commands::catalog_update(0, 0, "first", false));
    replica.reload();
    let reply = setup::apply_one(&mut replica, 11, commands::catalog_update(0, 0, "late", false));
    assert_eq!(reply, CommandReply::Rejected(ApplyError::CatalogChanged));
    let state = replica.state.read();
    assert!(state.group("first").is_some() && state.group("late").is_none());
}

#[test]
fn deletion_keeps_its_entry_until_it_is_confirmed() {
    let mut replica = Replica::new();
    let mut has_entry_after = |update| {
        setup::apply_one(&mut replica, 10, update);
        replica.reload();
        replica.state.read().catalog.entry(Kind::ConsumerGroup, "g").is_some()
    };
    assert!(has_entry_after(commands::catalog_update(0, 0, "g", false)));
    assert!(has_entry_after(commands::catalog_update(1, 1, "g", true)));
    assert!(!has_entry_after(commands::catalog_update(2, 2, "other", false)));
}

#[test]
fn retry_and_dead_letter_topics_follow_the_retention_in_their_consumer_group() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    for name in ["%DLQ%g", "%RETRY%g"] {
        let set = |retention_ms| {
            let mut update = wire::UpdateGroup { name: "g".to_owned(), settings: None };
            let retention = wire::Retention { retention_ms, until_consumed: false };
            update.settings_mut().set_retention_of(name, retention);
            Command::UpdateGroup(update)
        };
        setup::apply_one(&mut replica, 10, set(1000));
        let unset = Command::UpdateGroup(wire::UpdateGroup { name: "g".into(), settings: None });
        let steps = [(commands::topic(name, 1), 1000), (set(2000), 2000), (unset, 0)];
        for (command, expected_ms) in steps {
            setup::apply_one(&mut replica, 10, command);
            let state = replica.state.read();
            assert_eq!(state.topic(name).unwrap().record.settings().retention_ms(), expected_ms);
        }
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
fn fenced_topic_rejects_clients_until_the_catalog_drops_its_move() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::apply_one(&mut replica, 9, move_steps::plan("t", move_steps::OUTBOUND));
    setup::send(&mut replica, 10, &["a", "b"]);
    let first = setup::pop(&mut replica, 11, commands::new_messages(0, 1, &[0]));
    let pop = commands::pop(1000, vec![commands::new_messages(1, 2, &[1])]);
    let requests = [commands::send_many(1), Command::Pop(pop), commands::ack(&first[0])];
    let rejections = vec![CommandReply::Rejected(ApplyError::TopicMoved); requests.len()];
    setup::apply_one(&mut replica, 12, move_steps::export("t", wire::MovePhase::Fenced));
    assert_eq!(replica.apply(13, &requests), rejections);
    replica.reload();
    assert_eq!(replica.apply(14, &requests), rejections);
    setup::apply_one(&mut replica, 15, move_steps::end("t", move_steps::LOCAL));
    for reply in replica.apply(16, &requests) {
        assert!(!matches!(reply, CommandReply::Rejected(_)), "{reply:?}");
    }
}

#[test]
fn queues_are_added_in_batches() {
    let mut replica = Replica::new();
    setup::apply_one(&mut replica, 100, commands::topic("t", 1));
    for group_id in 1..=100 {
        let first_pop = wire::Pop { group_id, topic_id: 1, ..Default::default() };
        let group = commands::group(&format!("g-{group_id}"), 1);
        replica.apply(100, &[group, Command::Pop(first_pop)]);
    }
    let mut queues_after = |queue_count: u32| {
        let name = "t".to_owned();
        let queue_count = Some(queue_count);
        let update = wire::UpdateTopic { name, queue_count, ..Default::default() };
        match setup::apply_one(&mut replica, 300, Command::UpdateTopic(update)) {
            CommandReply::Topic(topic) => Some(topic.queue_count),
            _ => None,
        }
    };
    assert_eq!(queues_after(8), Some(6));
    assert_eq!(queues_after(1), Some(6));
    assert_eq!(queues_after(8), Some(8));
}

#[test]
fn deleted_topic_gets_the_settings_that_its_broker_group_has_missed() {
    let mut replica = Replica::new();
    setup::apply_one(&mut replica, 10, move_steps::topic("t", 1));
    // In the second round, the broker group has also missed a restore.
    for retention_ms in [1000, 2000] {
        let mut entry = move_steps::entry("t", move_steps::LOCAL, &[]);
        entry.topic_mut().settings_mut().retention_ms = Some(retention_ms);
        let delete = wire::DeleteTopic { name: "t".to_owned(), ..Default::default() };
        let command = Some(wire::catalog_effect::Command::DeleteTopic(delete));
        let update = wire::UpdateCatalog {
            entries: vec![entry.deleted()],
            effects: vec![wire::CatalogEffect { command }],
            ..Default::default()
        };
        setup::apply_one(&mut replica, 11, Command::UpdateCatalog(Box::new(update)));
        replica.reload();
        let state = replica.state.read();
        let deleted = state.deleted_with_uid(entry.id).unwrap();
        assert_eq!(deleted.settings().retention_ms(), retention_ms);
    }
}

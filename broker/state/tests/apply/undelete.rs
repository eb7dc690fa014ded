//! A deleted topic can be restored until it is purged. It keeps the messages that retention has not
//! trimmed.

use raftmq_proto::ids::QueueOffset;
use raftmq_proto::raftmq as wire;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, CommandReply};

use crate::replica::{Replica, commands};
use crate::{move_steps, setup};

const TOPIC_TABLE: u8 = 1;
const INDEX_TABLE: u8 = 3;
const CURSOR_TABLE: u8 = 5;
const EXPORT_TABLE: u8 = 24;

fn delete(name: &str) -> Command {
    Command::DeleteTopic(wire::DeleteTopic { name: name.to_owned(), ..Default::default() })
}

/// Returns a command that restores topic 1 under `name`.
fn undelete(name: &str) -> Command {
    Command::UndeleteTopic(wire::UndeleteTopic { topic_id: 1, name: name.to_owned() })
}

/// Returns a replica with topic 1, named `t`, and consumer group 1.
fn new_replica() -> Replica {
    let mut replica = Replica::new();
    replica.apply(1, &[commands::restorable_topic("t", 7), commands::group("g", 3)]);
    replica
}

#[test]
fn undelete_under_new_name_restores_retained_messages_and_offsets() {
    let [running, restarted] = [false, true].map(|restarts| {
        let mut replica = new_replica();
        setup::send(&mut replica, 10, &["a"]);
        let kept_from = replica.next_index();
        setup::send(&mut replica, 11, &["b", "c"]);
        setup::apply_one(&mut replica, 12, commands::commit_offset(2));
        replica.apply(13, &[delete("t"), commands::restorable_topic("t", 8)]);
        setup::apply_one(&mut replica, 14, commands::trim(kept_from));
        if restarts {
            replica.reload();
        }
        assert_eq!(replica.state.read().view(&replica.store).trimmed_before().get(), kept_from);
        assert!(setup::consumer_states(&replica).is_empty());
        let sent = setup::apply_one(&mut replica, 15, commands::send_many(1));
        assert_eq!(sent, CommandReply::Rejected(ApplyError::TopicNotFound));

        let conflict = setup::apply_one(&mut replica, 16, undelete("t"));
        assert!(matches!(conflict, CommandReply::Rejected(ApplyError::Exists(_))), "{conflict:?}");
        setup::apply_one(&mut replica, 17, undelete("old"));
        assert!(replica.state.read().topic("old").is_some());
        assert_eq!(setup::bounds(&replica, 1), (1, 3));
        assert_eq!(setup::cursor(&replica).next_offset, QueueOffset(2));

        // Retention applies to the restored topic again.
        let end = replica.next_index();
        setup::apply_one(&mut replica, 18, commands::trim(end));
        assert_eq!(setup::bounds(&replica, 1), (3, 3));
        replica.applied.state_hash
    });
    assert_eq!(running, restarted);
}

#[test]
fn restored_dead_letters_follow_newer_ones_on_every_replica() {
    let [running, restarted] = [false, true].map(|restarts| {
        let mut replica = new_replica();
        setup::send(&mut replica, 10, &["a", "b", "c"]);
        let popped = setup::pop(&mut replica, 11, commands::new_messages(0, 3, &[0, 1, 2]));
        let reject = |index: usize| commands::dead_letter(&popped[index], false);
        replica.apply(12, &[reject(0), reject(1), delete("%DLQ%g"), reject(2)]);
        let restore = wire::UndeleteTopic { topic_id: 2, name: "%DLQ%g".to_owned() };
        for time_ms in [13, 14] {
            if restarts {
                replica.reload();
            }
            setup::apply_one(&mut replica, time_ms, Command::UndeleteTopic(restore.clone()));
        }
        let ids = setup::readable(&replica, 3).into_iter().map(|(_, id)| id);
        assert_eq!(ids.collect::<Vec<_>>(), ["c", "a", "b"]);
        assert_eq!(replica.keys(TOPIC_TABLE).len(), 2);
        replica.applied.state_hash
    });
    assert_eq!(running, restarted);
}

#[test]
fn delayed_message_due_while_deleted_is_restored() {
    let mut replica = new_replica();
    setup::apply_one(&mut replica, 10, commands::send_at("kept", 100));
    setup::apply_one(&mut replica, 12, delete("t"));
    setup::apply_one(&mut replica, 200, commands::fire_timers(200));
    setup::apply_one(&mut replica, 201, undelete("t"));
    assert_eq!(setup::bounds(&replica, 1), (0, 1));
}

#[test]
fn purged_topic_leaves_no_keys_and_cannot_be_restored() {
    let mut replica = new_replica();
    setup::send(&mut replica, 10, &["a"]);
    setup::apply_one(&mut replica, 11, commands::commit_offset(1));
    setup::apply_one(&mut replica, 12, delete("t"));
    replica.reload();
    setup::apply_one(&mut replica, 13, Command::PurgeTopic(wire::PurgeTopic { topic_id: 1 }));
    let restored = setup::apply_one(&mut replica, 14, undelete("t"));
    assert_eq!(restored, CommandReply::Rejected(ApplyError::TopicNotFound));
    for table in [TOPIC_TABLE, INDEX_TABLE, CURSOR_TABLE] {
        assert!(replica.keys(table).is_empty(), "table {table}");
    }
}

#[test]
fn export_row_is_removed_with_its_topic() {
    // A topic that has moved away has nothing left to restore here, but a fenced topic has.
    for (steps, restorable_count) in [(move_steps::outbound("t"), 0), (move_steps::fence("t"), 1)] {
        let mut replica = new_replica();
        replica.apply(10, &steps);
        assert_eq!(replica.keys(EXPORT_TABLE).len(), 1);
        let deleted = move_steps::entry("t", move_steps::REMOTE, &[]).deleted();
        replica.apply(11, &[move_steps::put_entry(deleted), delete("t")]);
        assert!(replica.keys(EXPORT_TABLE).is_empty());
        assert_eq!(replica.keys(TOPIC_TABLE).len(), restorable_count);
        replica.reload();
        setup::apply_one(&mut replica, 12, Command::PurgeTopic(wire::PurgeTopic { topic_id: 1 }));
        assert!(replica.keys(TOPIC_TABLE).is_empty());
    }
}

#[test]
fn deleted_topic_limit_evicts_unused_topics_first() {
    let mut replica = new_replica();
    setup::send(&mut replica, 10, &["a"]);
    setup::apply_one(&mut replica, 11, delete("t"));
    for id in 100..1200 {
        replica.apply(12, &[commands::restorable_topic("churn", id), delete("churn")]);
    }
    assert_eq!(replica.keys(TOPIC_TABLE).len(), 1000);
    setup::apply_one(&mut replica, 13, undelete("t"));
    assert_eq!(setup::bounds(&replica, 1), (0, 1));
}

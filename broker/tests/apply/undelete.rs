//! A deleted topic can be restored until it is purged. It keeps the messages that retention has not
//! trimmed.

use raftmq_broker::command::Carried;
use raftmq_broker::command::Carry;
use raftmq_broker::command::Command;
use raftmq_broker::state::CommandReply;
use raftmq_broker::state::Rejection;
use raftmq_proto::raftmq as wire;

use crate::replica::Replica;
use crate::replica::commands;
use crate::setup;

const TOPIC_TABLE: u8 = 1;
const INDEX_TABLE: u8 = 3;
const PROGRESS_TABLE: u8 = 5;

/// Attaches a topic's random ID to `command`, as the leader does before it proposes the command.
fn with_id(id: u64, command: Command) -> Command {
    Command::At(Box::new(command), wire::Times { id, ..Default::default() })
}

fn delete(name: &str) -> Command {
    Command::DeleteTopic(wire::DeleteTopic { name: name.to_owned() })
}

/// Returns a command that restores topic 1 under `name`.
fn undelete(name: &str) -> Command {
    with_id(7, Command::UndeleteTopic(wire::UndeleteTopic { topic_id: 1, name: name.to_owned() }))
}

/// Returns a replica with topic 1, named `t`, and consumer group 1.
fn start() -> Replica {
    let mut replica = Replica::new();
    replica.apply(1, &[with_id(7, commands::topic("t", 1)), commands::group("g", 3)]);
    replica
}

#[test]
fn messages_and_offsets_come_back_under_another_name_as_far_as_retention_has_kept_them() {
    let [running, restarted] = [false, true].map(|restarts| {
        let mut replica = start();
        setup::send(&mut replica, 10, &["a"]);
        let kept_from = replica.next_index();
        setup::send(&mut replica, 11, &["b", "c"]);
        setup::one(&mut replica, 12, commands::commit(2));
        replica.apply(13, &[delete("t"), with_id(8, commands::topic("t", 1))]);
        setup::one(&mut replica, 14, commands::trim(kept_from));
        if restarts {
            replica.reload();
        }
        assert_eq!(replica.state.read().view(&replica.store).trimmed_before(), kept_from);
        assert!(setup::consumptions(&replica).is_empty());
        let sent = setup::one(&mut replica, 15, commands::send_many(1));
        assert_eq!(sent, CommandReply::Rejected(Rejection::TopicNotFound));

        let taken = setup::one(&mut replica, 16, undelete("t"));
        assert!(matches!(taken, CommandReply::Rejected(Rejection::Exists(_))), "{taken:?}");
        setup::one(&mut replica, 17, undelete("old"));
        assert!(replica.state.read().topic("old").is_some());
        assert_eq!(setup::bounds(&replica, 1), (1, 3));
        assert_eq!(setup::progress(&replica).next_offset, 2);

        // Retention applies to the restored topic again.
        let end = replica.next_index();
        setup::one(&mut replica, 18, commands::trim(end));
        assert_eq!(setup::bounds(&replica, 1), (3, 3));
        replica.applied.state_hash
    });
    assert_eq!(running, restarted);
}

#[test]
fn a_delayed_message_that_is_due_meanwhile_comes_back_unless_retention_has_dropped_it() {
    let mut replica = start();
    setup::one(&mut replica, 10, commands::send_at("kept", 100));
    let dropped = setup::sent(setup::one(&mut replica, 11, commands::send_at("dropped", 100)));
    setup::one(&mut replica, 12, delete("t"));
    let timer = dropped[0].timer.unwrap();
    let records = vec![Carried { timer, record: Default::default(), record_offset: 0 }];
    setup::one(&mut replica, 13, Command::Carry(Carry { records }));
    setup::one(&mut replica, 200, commands::fire(200));
    setup::one(&mut replica, 201, undelete("t"));
    assert_eq!(setup::bounds(&replica, 1), (0, 1));
}

#[test]
fn a_purged_topic_leaves_nothing_behind() {
    let mut replica = start();
    setup::send(&mut replica, 10, &["a"]);
    setup::one(&mut replica, 11, commands::commit(1));
    setup::one(&mut replica, 12, delete("t"));
    replica.reload();
    setup::one(&mut replica, 13, Command::PurgeTopic(wire::PurgeTopic { topic_id: 1 }));
    let restored = setup::one(&mut replica, 14, undelete("t"));
    assert_eq!(restored, CommandReply::Rejected(Rejection::TopicNotFound));
    for table in [TOPIC_TABLE, INDEX_TABLE, PROGRESS_TABLE] {
        assert!(replica.keys(table).is_empty(), "table {table}");
    }
}

#[test]
fn the_number_of_deleted_topics_is_bounded_and_unused_ones_go_first() {
    let mut replica = start();
    setup::send(&mut replica, 10, &["a"]);
    setup::one(&mut replica, 11, delete("t"));
    for id in 100..1200 {
        replica.apply(12, &[with_id(id, commands::topic("churn", 1)), delete("churn")]);
    }
    assert_eq!(replica.keys(TOPIC_TABLE).len(), 1000);
    setup::one(&mut replica, 13, undelete("t"));
    assert_eq!(setup::bounds(&replica, 1), (0, 1));
}

//! Tests of the commands that follow a gap: lost log entries that offline recovery has skipped.
//! Those entries may have created topics, so the topic IDs in later commands can differ from the
//! IDs that the replica assigns. The commands must still reach the intended topic.

use prost::Message;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_proto::v2::TransactionResolution;
use raftmq_state::command::{Command, NewMessage, Send, Visibility};

use crate::replica::{Replica, commands};
use crate::{move_steps, setup};

/// Builds a send to `topic`, which had the ID `topic_id` when the log entry was written.
fn send(topic_id: u32, topic: &str, id: &str, visibility: Visibility) -> Command {
    let record = wire::Message { topic: topic.to_owned(), ..Default::default() };
    let record = record.encode_to_vec().into();
    let messages = vec![NewMessage { record, visibility, ..commands::message(id) }];
    Command::Send(Send { topic_id: TopicId(topic_id), messages })
}

fn message_count(replica: &Replica, topic: &str) -> u64 {
    let id = replica.state.read().topic(topic).unwrap().id();
    setup::bounds(replica, id.get()).1
}

/// Returns a replica that skipped the entry that assigned topic ID 1. Later commands refer to
/// `orders` as 2 and `%RETRY%g` as 3, but the replica has assigned them the IDs 1 and 2.
fn replica_with_shifted_ids() -> Replica {
    let mut replica = Replica::new();
    replica.skip_entries();
    replica.apply(1, &[commands::topic("orders", 1), commands::topic("%RETRY%g", 1)]);
    replica
}

#[test]
fn message_does_not_go_to_the_retry_topic_that_has_its_old_topic_id() {
    let mut replica = replica_with_shifted_ids();
    replica.apply(2, &[send(2, "orders", "a", Visibility::Immediate)]);
    replica.apply(3, &[send(2, "orders", "b", Visibility::Immediate)]);
    assert_eq!(["orders", "%RETRY%g"].map(|topic| message_count(&replica, topic)), [2, 0]);
}

#[test]
fn direct_sends_follow_a_retry_topic_to_its_new_id() {
    let mut replica = replica_with_shifted_ids();
    for id in ["a", "b"] {
        replica.apply(2, &[send(3, "%RETRY%g", id, Visibility::Immediate)]);
    }
    assert_eq!(message_count(&replica, "%RETRY%g"), 2);
}

#[test]
fn empty_topic_is_undeleted_although_its_id_has_changed() {
    let mut replica = Replica::new();
    replica.skip_entries();
    let name = || "orders".to_owned();
    let undelete = Command::UndeleteTopic(wire::UndeleteTopic { topic_id: 2, name: name() });
    replica.apply(1, &[commands::restorable_topic("orders", 7)]);
    replica.apply(
        2,
        &[Command::DeleteTopic(wire::DeleteTopic { name: name(), ..Default::default() })],
    );
    replica.apply(3, &[undelete]);
    replica.apply(4, &[send(2, "orders", "a", Visibility::Immediate)]);
    assert_eq!(message_count(&replica, "orders"), 1);
}

#[test]
fn transaction_commits_although_its_topic_id_has_changed() {
    let mut replica = replica_with_shifted_ids();
    replica.apply(2, &[send(2, "orders", "a", Visibility::OnCommit(1000))]);
    let commit = wire::EndTransaction {
        topic_id: 2,
        transaction_id: "a".into(),
        resolution: TransactionResolution::Commit.into(),
    };
    replica.apply(3, &[Command::EndTransaction(commit)]);
    assert_eq!(message_count(&replica, "orders"), 1);
}

#[test]
fn send_reopens_a_topic_only_if_it_was_closed_before_the_gap() {
    let delete =
        Command::DeleteTopic(wire::DeleteTopic { name: "orders".to_owned(), ..Default::default() });
    for close in [vec![delete], move_steps::fence("orders")] {
        let mut replica = Replica::new();
        replica.apply(1, &[commands::restorable_topic("orders", 7)]);
        replica.apply(2, &close);
        replica.skip_entries();
        setup::expect_sent(setup::apply_one(
            &mut replica,
            3,
            send(1, "orders", "a", Visibility::Immediate),
        ));
        assert_eq!(setup::bounds(&replica, 1), (0, 1), "{close:?}");
    }

    let mut replica = replica_with_shifted_ids();
    replica.apply(3, &[commands::restorable_topic("late", 7)]);
    replica.apply(4, &[send(4, "late", "b", Visibility::Immediate)]);
    replica.apply(
        5,
        &[Command::DeleteTopic(wire::DeleteTopic {
            name: "late".to_owned(),
            ..Default::default()
        })],
    );
    replica.apply(6, &[send(4, "late", "rejected", Visibility::Immediate)]);
    assert!(replica.state.read().topic("late").is_none());
}

//! A quarantined topic keeps all its messages until it is restored.

use raftmq_proto::ids::{QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_state::FIRST_LITE_QUEUE_ID;
use raftmq_state::command::{Command, NewMessage, Reference, Relocate, RelocatedRecord};

use crate::replica::{Replica, commands};
use crate::{move_steps, setup};

fn delete(name: &str, quarantines: bool) -> Command {
    Command::DeleteTopic(wire::DeleteTopic { name: name.into(), quarantines, ..Default::default() })
}

fn restore() -> Command {
    Command::UndeleteTopic(wire::UndeleteTopic { topic_id: 1, name: "found".to_owned() })
}

fn purge() -> Command {
    Command::PurgeTopic(wire::PurgeTopic { topic_id: 1 })
}

/// Returns a replica with a quarantined lite topic that had an expiration of 100 ms, and one message.
fn quarantined_lite_topic() -> Replica {
    let mut replica = Replica::new();
    let create = wire::CreateLiteTopics { topic_id: 1, names: vec!["s".to_owned()] };
    replica.apply(1, &[commands::lite_parent("t", 3), Command::CreateLiteTopics(create)]);
    let message = NewMessage { queue_id: FIRST_LITE_QUEUE_ID, ..commands::message("a") };
    setup::expect_sent(setup::apply_one(&mut replica, 2, commands::send(vec![message])));
    replica.apply(3, &[delete("t", true)]);
    replica
}

fn lite_entry(replica: &Replica) -> raftmq_state::IndexEntry {
    raftmq_state::index_entry(&replica.store, TopicId(1), FIRST_LITE_QUEUE_ID, QueueOffset(0))
        .expect("the lite topic has its message")
}

#[test]
fn restored_lite_topic_has_no_outdated_expiration() {
    let mut replica = quarantined_lite_topic();
    let expire = wire::ExpireLiteTopics { topic_id: 1, queue_ids: vec![FIRST_LITE_QUEUE_ID.get()] };
    replica.apply(1000, &[restore(), Command::ExpireLiteTopics(expire)]);
    assert!(replica.state.read().topic("found").unwrap().stored_bytes() > 0);
}

#[test]
fn log_is_trimmed_only_after_quarantined_messages_are_relocated() {
    let mut replica = quarantined_lite_topic();
    let before = replica.next_index();
    replica.apply(4, &[commands::trim(before)]);
    assert_eq!(replica.state.read().trimmed_before.get(), 0);

    let entry = lite_entry(&replica);
    let body = replica.read(&entry);
    let reference = Reference::Queued {
        ids: TopicQueue::new(TopicId(1), FIRST_LITE_QUEUE_ID),
        offset: QueueOffset(0),
        source: (entry.log_index, entry.offset),
    };
    let record = RelocatedRecord { reference, record: body.clone().into(), record_offset: 0 };
    replica.apply(5, &[Command::Relocate(Relocate { records: vec![record] })]);
    replica.apply(6, &[commands::trim(before)]);
    assert_eq!(replica.state.read().trimmed_before.get(), before);
    replica.reload();
    replica.apply(7, &[restore()]);
    assert!(replica.state.read().topic("found").unwrap().stored_bytes() > 0);
    assert_eq!(replica.read(&lite_entry(&replica)), body);
}

#[test]
fn quarantined_topic_is_purged_only_after_a_restore_and_a_deletion() {
    let mut replica = quarantined_lite_topic();
    replica.reload();
    replica.apply(4, &[purge()]);
    assert_eq!(replica.state.read().quarantined().unwrap().record.name, "t-quarantined");
    assert_eq!(replica.state.read().purgeable_topics().len(), 0);
    replica.apply(5, &[restore(), delete("found", false), purge()]);
    assert!(replica.state.read().deleted_topics.is_empty());
}

#[test]
fn empty_copy_is_neither_quarantined_nor_restored_with_its_original() {
    let mut replica = Replica::new();
    replica.apply(1, &[commands::restorable_topic("t", 7), delete("t", true)]);
    let state = replica.state.read();
    assert!(state.quarantined().is_none());
    assert!(state.deleted_with_uid(7).is_none());
}

#[test]
fn incomplete_import_keeps_its_messages_if_the_source_or_the_target_has_a_new_id() {
    use move_steps::{INBOUND, LOCAL, REMOTE, entry, put_entry_with_ids};
    const NEW_ID: u64 = 9;
    for (is_merge, restarts) in [(false, false), (false, true), (true, false), (true, true)] {
        let mut replica = Replica::new();
        let mut steps = Vec::from_iter(is_merge.then(|| move_steps::topic("t", 1)));
        steps.extend(move_steps::inbound("t").into_iter().take(3));
        if restarts {
            let [Command::ImportTopic(mut begin), ..] = move_steps::import_steps("t") else {
                unreachable!()
            };
            begin.begin.as_mut().unwrap().origins[0].broker_group_id = NEW_ID;
            steps.push(put_entry_with_ids(entry("t", REMOTE, &[INBOUND]), [LOCAL, NEW_ID]));
            steps.push(Command::ImportTopic(begin));
        } else {
            steps.push(put_entry_with_ids(entry("t", LOCAL, &[]), [NEW_ID, REMOTE]));
        }
        for step in steps {
            let step = move_steps::rebased(&replica.state.read(), step);
            setup::apply_one(&mut replica, 1, step);
        }
        replica.reload();
        let state = replica.state.read();
        let kept = if is_merge { state.topic("t") } else { state.quarantined() };
        let queue = kept.unwrap().queues.last().unwrap();
        assert_eq!(queue.count_from(queue.min), 2);
    }
}

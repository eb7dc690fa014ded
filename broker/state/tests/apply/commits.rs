//! The commit command, which acknowledges and sends atomically and at most once.

use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::commit_log::LogPosition;
use raftmq_state::Rules;
use raftmq_state::command::{Command, Commit, Time, encode, encode_entry_parts};
use raftmq_state::{ApplyError, CommandReply, Popped};

use crate::replica::{Replica, commands};
use crate::setup;

/// Returns a replica with two deliveries in topic 1, and the empty topics 2 and 3.
fn replica_with_inputs() -> (Replica, Vec<Popped>) {
    let mut replica = setup::replica_with_group(commands::group("g", 5));
    replica.apply(2, &[commands::topic("second", 1), commands::topic("third", 1)]);
    setup::send(&mut replica, 3, &["a", "b"]);
    let popped = setup::pop(&mut replica, 4, commands::new_messages(0, 2, &[0, 1]));
    (replica, popped)
}

fn commit(id: &str, inputs: &[Popped], outputs: &[(u32, &str)]) -> Command {
    commands::commit(id, inputs.iter().map(commands::receipt).collect(), outputs)
}

/// Aborts a transaction unless it is committed, and returns whether it is.
fn is_committed(replica: &mut Replica, id: &str) -> bool {
    let header =
        wire::CommitHeader { id: id.to_owned().into(), aborts: true, ..Default::default() };
    match setup::apply_one(replica, 5, Command::Commit(Commit { header, sends: Vec::new() })) {
        CommandReply::Done => true,
        CommandReply::Aborted => false,
        other => panic!("{other:?}"),
    }
}

fn records(replica: &Replica, topic_id: u32) -> Vec<String> {
    setup::readable(replica, topic_id).into_iter().map(|(_, record)| record).collect()
}

#[track_caller]
fn assert_rejected_without_effect(replica: &mut Replica, command: Command, error: ApplyError) {
    let before = setup::consumer_state(replica);
    assert_eq!(setup::apply_one(replica, 5, command), CommandReply::Rejected(error));
    assert_eq!(setup::consumer_state(replica), before);
    assert!(records(replica, 2).is_empty());
}

#[test]
fn commit_acknowledges_its_inputs_and_indexes_each_record() {
    let (mut replica, inputs) = replica_with_inputs();
    // Each command and each send shifts the later records within the entry.
    let entry = [
        commit("c", &inputs, &[(2, "one"), (3, "a longer one"), (2, "x")]),
        commit("d", &[], &[(3, "last")]),
    ];
    assert_eq!(replica.apply(5, &entry), [CommandReply::Done, CommandReply::Done]);
    for _ in 0..2 {
        assert_eq!(setup::cursor(&replica).commit_offset.get(), 2);
        assert_eq!(records(&replica, 2), ["one", "x"]);
        assert_eq!(records(&replica, 3), ["a longer one", "last"]);
        replica.reload();
    }
}

#[test]
fn retry_is_recognized_after_the_feature_level_has_risen() {
    let (mut replica, inputs) = replica_with_inputs();
    let with_topics = |mut commit: Command, topics_hash| {
        let Command::Commit(Commit { header, .. }) = &mut commit else { unreachable!() };
        header.topics_hash = topics_hash;
        commit
    };
    let attempt = || with_topics(commit("c", &inputs, &[(2, "old")]), 7);
    let at_level_1 =
        encode_entry_parts(Time::unstepped(LogTime(5)), Rules::OLDEST, &[encode(&attempt())])
            .concat()
            .into();
    replica.apply_entry(LogPosition { term: 1, index: replica.next_index() }, at_level_1);
    assert_eq!(setup::apply_one(&mut replica, 6, attempt()), CommandReply::Done);

    // At level 2, the same ID with other topics is another transaction.
    for (topics_hash, record) in [(1, "first"), (1, "retry"), (2, "second")] {
        replica.apply(7, &[with_topics(commit("d", &[], &[(2, record)]), topics_hash)]);
    }
    assert_eq!(records(&replica, 2), ["old", "first", "second"]);
}

#[test]
fn commit_with_a_returned_redelivered_or_consumed_input_has_no_effect() {
    let (mut replica, inputs) = replica_with_inputs();
    let stale = || commit("c", &inputs, &[(2, "x")]);
    setup::apply_one(&mut replica, 5, commands::release(&inputs[1..], &[]));
    assert_rejected_without_effect(&mut replica, stale(), ApplyError::ReceiptExpired);
    let again = setup::pop(&mut replica, 5, commands::redeliveries(&[1]));
    assert_rejected_without_effect(&mut replica, stale(), ApplyError::ReceiptExpired);
    setup::apply_one(&mut replica, 5, commands::ack(&again[0]));
    assert_rejected_without_effect(&mut replica, stale(), ApplyError::ReceiptExpired);
}

#[test]
fn commit_with_a_missing_topic_has_no_effect() {
    let (mut replica, inputs) = replica_with_inputs();
    let command = commit("c", &inputs, &[(2, "x"), (9, "y")]);
    assert_rejected_without_effect(&mut replica, command, ApplyError::TopicNotFound);
    assert!(!is_committed(&mut replica, "c"));
}

#[test]
fn commit_is_deduplicated_within_an_entry_and_after_a_reload() {
    let (mut replica, inputs) = replica_with_inputs();
    // The message IDs differ, so only the ID of the commit can reveal a retry.
    let entry = [commit("c", &inputs, &[(2, "x")]), commit("c", &inputs, &[(2, "y")])];
    assert_eq!(replica.apply(5, &entry), [CommandReply::Done, CommandReply::Done]);
    replica.reload();
    assert_eq!(
        setup::apply_one(&mut replica, 5, commit("c", &[], &[(2, "z")])),
        CommandReply::Done
    );
    assert_eq!(records(&replica, 2), ["x"]);
    assert!(is_committed(&mut replica, "c"));
    assert!(!is_committed(&mut replica, "d"));
}

#[test]
fn only_the_first_of_two_commits_consumes_an_input() {
    let (mut replica, inputs) = replica_with_inputs();
    let entry = [commit("c", &inputs, &[(2, "x")]), commit("d", &inputs, &[(2, "y")])];
    let expected = [CommandReply::Done, CommandReply::Rejected(ApplyError::ReceiptExpired)];
    assert_eq!(replica.apply(5, &entry), expected);
    assert_eq!(records(&replica, 2), ["x"]);
}

#[test]
fn delayed_attempt_does_not_commit_an_aborted_transaction() {
    let (mut replica, inputs) = replica_with_inputs();
    assert!(!is_committed(&mut replica, "c"));
    replica.reload();
    assert_eq!(
        setup::apply_one(&mut replica, 5, commit("c", &inputs, &[(2, "x")])),
        CommandReply::Aborted
    );
    assert!(records(&replica, 2).is_empty());
}

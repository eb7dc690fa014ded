//! The outbox of a source, and the deduplication of its records in a target.

use raftmq_proto::raftmq as wire;
use raftmq_state::DEDUP_WINDOW_MS;
use raftmq_state::command::{Command, Commit};

use crate::replica::{Replica, commands};
use crate::{move_steps, setup};

fn stream() -> wire::OutboxStream {
    wire::OutboxStream { topic: "remote".to_owned(), uid: 7, slot: 0 }
}

/// Returns a commit with one outbox record.
pub fn commit(id: &'static str) -> Command {
    let record = wire::OutboxRecord {
        stream: Some(stream()),
        messages: vec![id.into()],
        ..Default::default()
    };
    let header = wire::CommitHeader { id: id.into(), outbox: vec![record], ..Default::default() };
    Command::Commit(Commit { header, sends: Vec::new() })
}

/// Returns the command that removes the records of [`commit`] up to `sequence`.
pub fn handover(sequence: u64) -> Command {
    Command::Handover(wire::Handover { confirmed_index: 1, stream: Some(stream()), sequence })
}

/// Returns the command that stores one forwarded message in the first topic.
pub fn delivery(source_id: u64, sequence: u64) -> Command {
    let sends = commands::send(vec![commands::message("output")]).sends().to_vec();
    let sequences = vec![wire::OutboxSequence { source_id, slot: 0, sequence }];
    Command::Commit(Commit {
        header: wire::CommitHeader { sequences, ..Default::default() },
        sends,
    })
}

#[test]
fn records_stay_in_commit_order_until_their_handover() {
    let mut replica = Replica::new();
    replica.apply(1, &[commit("a"), commit("b"), commit("a")]);
    replica.reload();
    let entries = replica.state.read().outbox.streams()[&stream()].entries.clone();
    assert_eq!(entries.len(), 2, "the retry of a commit adds nothing");
    replica.apply(2, &[handover(entries[0].sequence)]);
    assert!(entries[0].read(&replica.store).is_none());
    assert_eq!(entries[1].read(&replica.store).unwrap().messages, ["b"]);
    replica.apply(3, &[handover(u64::MAX)]);
    assert_eq!(replica.state.read().outbox.bytes(), 0);
}

#[test]
fn sequence_numbers_move_with_the_topic_and_outlive_the_deduplication_window() {
    let mut replica = Replica::new();
    for mut step in move_steps::inbound("t") {
        if let Command::ImportTopic(import) = &mut step
            && import.phase() == wire::MovePhase::Writable
        {
            import.sequences.push(wire::OutboxSequence { source_id: 1, slot: 0, sequence: 5 });
        }
        let step = move_steps::rebased(&replica.state.read(), step);
        setup::apply_one(&mut replica, 1, step);
    }
    let end = |replica: &Replica| replica.state.read().topic("t").unwrap().queues[0].max;
    let cases = [(1, 5, 0), (1, 6, 1), (1, 6, 0), (1, 4, 0), (2, 4, 1)];
    for (round, (source_id, sequence, added)) in (1..).zip(cases) {
        replica.reload();
        let before = end(&replica);
        replica.apply(2 * round * DEDUP_WINDOW_MS, &[delivery(source_id, sequence)]);
        assert_eq!(end(&replica), before + added, "source {source_id}, sequence {sequence}");
    }
}

//! Waiting retries: postponed deliveries that exist only in the state store until they are due.

use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_state::command::Command;

use crate::replica::{Replica, commands};
use crate::setup;

/// The state store tables of the retries by offset, the retries by time, and their summaries.
const RETRY_TABLES: [u8; 3] = [29, 30, 31];

/// Returns a restarted replica whose offsets 0, 1 and 2 wait until 30 s, 10 s and 20 s. The log
/// entries 1, 2 and 3 contain the messages.
fn replica_with_retries() -> Replica {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    for id in ["a", "b", "c"] {
        setup::send(&mut replica, 2, &[id]);
    }
    let popped = setup::pop(&mut replica, 3, commands::new_messages(0, 3, &[0, 1, 2]));
    for (popped, due_ms) in popped.iter().zip([30_000, 10_000, 20_000]) {
        setup::apply_one(&mut replica, 4, commands::change_invisible(popped, due_ms));
    }
    replica.reload();
    assert_eq!(row_counts(&replica), [3, 3, 1]);
    replica
}

fn row_counts(replica: &Replica) -> [usize; 3] {
    RETRY_TABLES.map(|table| replica.keys(table).len())
}

fn offsets_in_memory(replica: &Replica) -> Vec<u64> {
    let state = replica.state.read();
    let cursor = state.cursor(GroupTopic::new(GroupId(1), TopicId(1)), QueueId(0)).unwrap();
    cursor.inflight.keys().map(|offset| offset.get()).collect()
}

#[test]
fn retries_are_loaded_in_the_order_of_their_due_times() {
    let mut replica = replica_with_retries();
    for (time_ms, count, expected) in [
        (9_999, 9, vec![]),
        (10_000, 9, vec![1]),
        (30_000, 1, vec![1, 2]),
        (30_000, 1, vec![0, 1, 2]),
    ] {
        setup::apply_one(&mut replica, time_ms, commands::load_retries(count));
        assert_eq!(offsets_in_memory(&replica), expected, "at {time_ms}");
        assert_eq!(setup::cursor(&replica).commit_offset, QueueOffset(0));
    }
    assert_eq!(row_counts(&replica), [0; 3]);
}

#[test]
fn offset_reset_and_deletions_discard_waiting_retries() {
    for command in [
        commands::reset_offset(0),
        Command::DeleteGroup(wire::DeleteGroup { name: "g".into() }),
        Command::DeleteTopic(wire::DeleteTopic { name: "t".into(), ..Default::default() }),
    ] {
        let mut replica = replica_with_retries();
        setup::apply_one(&mut replica, 5, command.clone());
        setup::apply_one(&mut replica, 6, commands::load_retries(9));
        assert_eq!(row_counts(&replica), [0; 3], "{command:?}");
    }
}

#[test]
fn waiting_retries_are_trimmed_only_after_they_were_due() {
    let mut replica = replica_with_retries();
    for (held_since_ms, min, rows) in [(30_000, 0, [3, 3, 1]), (30_001, 2, [1, 1, 1])] {
        let trim = commands::trim_held_since(3, held_since_ms);
        setup::apply_one(&mut replica, 40_000, Command::Trim(trim));
        assert_eq!(setup::bounds(&replica, 1), (min, 3));
        assert_eq!(setup::cursor(&replica).commit_offset, QueueOffset(min));
        assert_eq!(row_counts(&replica), rows);
    }
    setup::apply_one(&mut replica, 40_000, commands::load_retries(9));
    assert_eq!(offsets_in_memory(&replica), [2]);
}

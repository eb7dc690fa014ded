//! Pops whose offsets the leader has predicted for the messages of the same log entry.

use raftmq_proto::raftmq as wire;
use raftmq_state::command::{Command, NewMessage};

use crate::replica::commands;
use crate::setup;

/// Pops the message at `offset` of queue 0 if it has the tag hash 7.
fn early_pop(offset: u64) -> Command {
    let part = commands::new_messages(offset, offset + 1, &[offset]);
    Command::Pop(commands::pop(9_000, vec![wire::QueuePop { predicted_tags: vec![7], ..part }]))
}

fn send(id: &str, tag_hash: u64) -> Command {
    commands::send(vec![NewMessage { tag_hash, ..commands::message(id) }])
}

#[test]
fn failed_prediction_delivers_nothing_and_leaves_the_cursor() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    let reply = replica.apply(2, &[send("a", 7), early_pop(0)]).remove(1);
    assert_eq!(setup::offsets(&setup::expect_popped(reply)), [0]);
    // The message `a` is a duplicate, so offset 1 first stays empty and then gets another tag.
    for entry in [vec![send("a", 7), early_pop(1)], vec![send("a", 7), send("b", 8), early_pop(1)]]
    {
        assert!(setup::expect_popped(replica.apply(3, &entry).pop().unwrap()).is_empty());
    }
    let popped = setup::pop(&mut replica, 4, commands::new_messages(1, 2, &[1]));
    assert_eq!(setup::offsets(&popped), [1]);
}

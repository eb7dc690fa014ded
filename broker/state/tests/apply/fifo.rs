//! FIFO consumption: the messages of a message group are delivered in order, even across
//! redeliveries, discards (removals of single messages), trims (retention) and offset resets.
//!
//! A message that the consumer group's cursor has passed without delivering it is *deferred*. A
//! deferred message is *blocked* if its message group has an earlier deferred message, and *ready*
//! once all earlier messages of its message group are consumed.

use raftmq_proto::ids::QueueOffset;
use raftmq_proto::raftmq as wire;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, CommandReply, Popped};

use crate::replica::{Replica, commands};
use crate::setup;

/// Returns a replica with a FIFO consumer group and the given messages. The first letter of each ID
/// selects the message group.
fn fifo_replica(ids: &[&str]) -> Replica {
    let mut replica = setup::replica_with_group(commands::fifo_group("g", 3));
    setup::send_fifo(&mut replica, 2, ids);
    replica
}

/// Selects the new messages in `from..to`: the offsets in `taken` are delivered and the rest are
/// deferred.
fn select_new(ids: &[&str], from: u64, to: u64, taken: &[u64]) -> wire::QueuePop {
    let message_group = |offset: &u64| setup::message_group_hash(ids[*offset as usize]);
    let deferred: Vec<u64> = (from..to).filter(|offset| !taken.contains(offset)).collect();
    wire::QueuePop {
        taken_message_groups: taken.iter().map(message_group).collect(),
        held_message_groups: deferred.iter().map(message_group).collect(),
        held: deferred,
        ..commands::new_messages(from, to, taken)
    }
}

/// Pops `part` for the receive request whose attempt ID has the hash `attempt_hash`.
fn pop_with_attempt_id(
    replica: &mut Replica,
    time_ms: u64,
    attempt_hash: u64,
    part: wire::QueuePop,
) -> Vec<Popped> {
    let pop = commands::pop(time_ms + 1000, vec![part]);
    let pop = Command::Pop(wire::Pop { attempt_hash, ..pop });
    setup::expect_popped(setup::apply_one(replica, time_ms, pop))
}

fn reread(offsets: &[u64]) -> wire::QueuePop {
    wire::QueuePop { reread: offsets.to_vec(), ..Default::default() }
}

#[test]
fn poison_message_blocks_only_its_message_group() {
    let ids = ["a1", "b1", "a2", "b2"];
    let mut replica = fifo_replica(&ids);
    let first = setup::pop(&mut replica, 10, select_new(&ids, 0, 4, &[0, 1]));
    assert_eq!(setup::offsets(&first), [0, 1]);
    assert!(setup::ready_offsets(&replica).is_empty());
    setup::apply_one(&mut replica, 11, commands::ack(&first[1]));
    assert_eq!(setup::ready_offsets(&replica), [3], "b2 is next, a2 waits for a1");
    // The consumer repeatedly fails to process a1.
    for time_ms in [2_000, 4_000] {
        let redelivered = setup::pop(&mut replica, time_ms, commands::redeliveries(&[0, 2, 3]));
        assert!(setup::offsets(&redelivered).starts_with(&[0]));
        assert_eq!(
            redelivered.iter().filter(|message| message.nonce != redelivered[0].nonce).count(),
            0
        );
        for popped in redelivered.iter().filter(|message| message.offset != QueueOffset(0)) {
            setup::apply_one(&mut replica, time_ms + 1, commands::ack(popped));
        }
    }
    let remaining: Vec<u64> =
        setup::cursor(&replica).inflight.iter().map(|entry| entry.0.get()).collect();
    assert_eq!(remaining, [0], "all messages delivered together with a1 are consumed");
}

#[test]
fn message_waits_until_predecessor_is_acked() {
    let ids = ["a1", "a2"];
    let mut replica = fifo_replica(&ids);
    let first = setup::pop(&mut replica, 10, select_new(&ids, 0, 2, &[0]));
    assert!(
        setup::pop(&mut replica, 20, commands::redeliveries(&[1])).is_empty(),
        "a1 is in flight"
    );
    // The invisible time of a1 has expired, but a1 is still unconsumed.
    assert!(setup::pop(&mut replica, 5_000, commands::redeliveries(&[1])).is_empty());
    let redelivered = setup::pop(&mut replica, 5_001, commands::redeliveries(&[0]));
    assert_eq!(redelivered[0].attempt, 2);
    assert_eq!(
        setup::apply_one(&mut replica, 5_002, commands::ack(&first[0])),
        CommandReply::Rejected(ApplyError::ReceiptExpired)
    );
    assert!(setup::ready_offsets(&replica).is_empty(), "a stale receipt must not unblock a2");
    setup::apply_one(&mut replica, 5_003, commands::ack(&redelivered[0]));
    assert_eq!(setup::ready_offsets(&replica), [1]);
    let next = setup::pop(&mut replica, 5_004, commands::redeliveries(&[1]));
    assert_eq!((next[0].offset, next[0].attempt), (QueueOffset(1), 1));
}

#[test]
fn one_pop_can_deliver_consecutive_messages_of_a_message_group() {
    let ids = ["a1", "a2", "b1", "a3"];
    let mut replica = fifo_replica(&ids);
    let batch = setup::pop(&mut replica, 10, select_new(&ids, 0, 4, &[0, 1, 2, 3]));
    assert_eq!(setup::offsets(&batch), [0, 1, 2, 3]);
    // After the invisible time expires, the messages can be redelivered in one batch, but only if
    // the batch includes the first of them.
    assert!(setup::pop(&mut replica, 2_000, commands::redeliveries(&[1, 3])).is_empty());
    let batch = setup::pop(&mut replica, 2_001, commands::redeliveries(&[0, 1, 3]));
    assert_eq!(setup::offsets(&batch), [0, 1, 3]);
}

/// The leader selects a1, a2 and a3 while a pending command extends the invisible time of a1.
#[test]
fn message_is_deferred_if_predecessor_turns_invisible_after_selection() {
    let ids = ["a1", "a2", "a3"];
    let mut replica = fifo_replica(&ids);
    let first = setup::pop(&mut replica, 10, select_new(&ids, 0, 2, &[0]));
    let change = commands::change_invisible(&first[0], 9_000);
    assert!(matches!(
        setup::apply_one(&mut replica, 1_009, change),
        CommandReply::InvisibleTimeChanged { .. }
    ));
    let both = wire::QueuePop { again: vec![0, 1], ..select_new(&ids, 2, 3, &[2]) };
    assert!(setup::pop(&mut replica, 1_010, both).is_empty());
    assert!(setup::ready_offsets(&replica).is_empty());
    let all = setup::pop(&mut replica, 9_000, commands::redeliveries(&[0, 1, 2]));
    assert_eq!(setup::offsets(&all), [0, 1, 2], "skipped messages are deferred, not lost");
}

#[test]
fn ack_unblocks_next_message_within_one_entry() {
    let ids = ["a1", "a2"];
    let mut replica = fifo_replica(&ids);
    let first = setup::pop(&mut replica, 10, select_new(&ids, 0, 2, &[0]));
    let next = || Command::Pop(commands::pop(2_000, vec![commands::redeliveries(&[1])]));
    let replies = replica.apply(20, &[next(), commands::ack(&first[0]), next(), next()]);
    let popped: Vec<Vec<u64>> = [&replies[0], &replies[2], &replies[3]]
        .map(|reply| setup::offsets(&setup::expect_popped(reply.clone())))
        .to_vec();
    assert_eq!(popped, [vec![], vec![1], vec![]]);
}

#[test]
fn dead_lettering_unblocks_next_message() {
    for exhausted in [true, false] {
        let ids = ["a1", "a2"];
        let mut replica = fifo_replica(&ids);
        let first = setup::pop(&mut replica, 10, select_new(&ids, 0, 2, &[0]));
        setup::apply_one(&mut replica, 11, commands::dead_letter(&first[0], exhausted));
        assert_eq!(setup::ready_offsets(&replica), [1]);
        let next = setup::pop(&mut replica, 12, commands::redeliveries(&[1]));
        assert_eq!(setup::offsets(&next), [1]);
        assert_eq!(setup::readable(&replica, 2), [(0, "a1".to_owned())]);
    }
}

#[test]
fn discard_unblocks_next_message() {
    let ids = ["a1", "a2"];
    let mut replica = fifo_replica(&ids);
    setup::pop(&mut replica, 10, select_new(&ids, 0, 2, &[0]));
    setup::apply_one(&mut replica, 11, commands::discard(1, &[0]));
    assert_eq!(setup::ready_offsets(&replica), [1]);
}

#[test]
fn messages_without_message_group_are_never_blocked() {
    let mut replica = setup::replica_with_group(commands::fifo_group("g", 3));
    setup::send(&mut replica, 2, &["x", "y"]);
    let part =
        wire::QueuePop { taken_message_groups: vec![0], ..commands::new_messages(0, 1, &[0]) };
    assert_eq!(setup::pop(&mut replica, 10, part).len(), 1);
    let part =
        wire::QueuePop { taken_message_groups: vec![0], ..commands::new_messages(1, 2, &[1]) };
    assert_eq!(setup::pop(&mut replica, 11, part).len(), 1);
}

#[test]
fn non_fifo_consumer_group_ignores_message_group_order() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::send_fifo(&mut replica, 2, &["a1", "a2"]);
    assert_eq!(setup::pop(&mut replica, 10, commands::new_messages(0, 1, &[0])).len(), 1);
    assert_eq!(setup::pop(&mut replica, 11, commands::new_messages(1, 2, &[1])).len(), 1);
}

#[test]
fn retry_with_same_attempt_id_rereads_batch_without_new_attempt() {
    let ids = ["a1", "a2"];
    let mut replica = fifo_replica(&ids);
    let first = pop_with_attempt_id(&mut replica, 10, 7, select_new(&ids, 0, 2, &[0, 1]));
    assert!(
        pop_with_attempt_id(&mut replica, 11, 8, reread(&[0, 1])).is_empty(),
        "wrong attempt ID"
    );
    let retried = pop_with_attempt_id(&mut replica, 12, 7, reread(&[0, 1]));
    assert_eq!(setup::offsets(&retried), [0, 1]);
    assert!(retried.iter().all(|popped| popped.attempt == 1));
    assert_ne!(
        retried[0].nonce, first[0].nonce,
        "a retry gets new receipts, because the first response was lost"
    );
    // An acknowledgement proves that the consumer received the message, so a retry omits it.
    setup::apply_one(&mut replica, 13, commands::ack(&retried[0]));
    let rest = pop_with_attempt_id(&mut replica, 14, 7, reread(&[0, 1]));
    assert_eq!(setup::offsets(&rest), [1]);
}

/// After a1 is redelivered to another consumer, a retry of the original request must not return a2
/// on its own.
#[test]
fn reread_does_not_overtake_redelivered_predecessor() {
    let ids = ["a1", "a2"];
    let mut replica = fifo_replica(&ids);
    pop_with_attempt_id(&mut replica, 10, 7, select_new(&ids, 0, 2, &[0, 1]));
    let redelivered = pop_with_attempt_id(&mut replica, 2_000, 8, commands::redeliveries(&[0]));
    assert_eq!(setup::offsets(&redelivered), [0]);
    assert!(pop_with_attempt_id(&mut replica, 2_001, 7, reread(&[0, 1])).is_empty());
}

/// A single pop delivers a1 and defers a2.
#[test]
fn deferred_message_is_not_ready_until_predecessor_is_acked() {
    let ids = ["a1", "a2"];
    let mut replica = fifo_replica(&ids);
    let first = setup::pop(&mut replica, 10, select_new(&ids, 0, 2, &[0]));
    assert!(setup::ready_offsets(&replica).is_empty());
    replica.reload();
    assert!(setup::ready_offsets(&replica).is_empty(), "a restart must not make a2 ready");
    setup::apply_one(&mut replica, 11, commands::ack(&first[0]));
    assert_eq!(setup::ready_offsets(&replica), [1]);
    replica.reload();
    assert_eq!(setup::ready_offsets(&replica), [1]);
}

/// The state store table of in-flight and deferred messages.
const INFLIGHT_TABLE: u8 = 6;
/// The state store table of blocked messages.
const BLOCKED_TABLE: u8 = 20;

#[test]
fn only_first_deferred_message_per_message_group_is_kept_in_memory() {
    let ids = ["a1", "b1", "a2", "a3", "a4", "b2", "a5"];
    let mut replica = fifo_replica(&ids);
    let first = setup::pop(&mut replica, 10, select_new(&ids, 0, 7, &[0, 1]));
    let count =
        |replica: &Replica| [INFLIGHT_TABLE, BLOCKED_TABLE].map(|table| replica.keys(table).len());
    assert_eq!(count(&replica), [4, 3], "two in flight, a2 and b2 deferred, three blocked by a2");
    assert_eq!(setup::cursor(&replica).inflight.len(), 7);
    // The blocked messages follow a2 in offset order, except for a3, which is discarded here.
    setup::apply_one(&mut replica, 11, commands::discard(1, &[3]));
    setup::apply_one(&mut replica, 12, commands::ack(&first[0]));
    assert_eq!(setup::ready_offsets(&replica), [2]);
    replica.reload();
    let batch = setup::pop(&mut replica, 13, commands::redeliveries(&[2, 3, 4]));
    assert_eq!(setup::offsets(&batch), [2, 4]);
    assert!(setup::ready_offsets(&replica).is_empty());
    assert_eq!(count(&replica), [5, 0]);
    replica.apply(14, &[commands::ack(&batch[0]), commands::ack(&batch[1])]);
    assert_eq!(setup::ready_offsets(&replica), [6]);
}

#[test]
fn trim_unblocks_first_remaining_message_of_message_group() {
    let ids = ["a1", "a2", "a3", "a4", "a5"];
    let mut replica = fifo_replica(&ids[..3]);
    let before_log_index = replica.next_index();
    setup::send_fifo(&mut replica, 3, &ids[3..]);
    setup::pop(&mut replica, 10, select_new(&ids, 0, 5, &[0]));
    let trim = commands::trim_held_since(before_log_index, 2_000);
    setup::apply_one(&mut replica, 3_000, Command::Trim(trim.clone()));
    assert_eq!(setup::ready_offsets(&replica), [3]);
    assert_eq!(replica.keys(BLOCKED_TABLE).len(), 1);
    let batch = setup::pop(&mut replica, 3_001, commands::redeliveries(&[3, 4]));
    assert_eq!(setup::offsets(&batch), [3, 4]);
}

#[test]
fn large_blocked_backlog_is_trimmed_in_batches() {
    const MANY: u64 = 25_000;
    let ids: Vec<_> = (0..MANY).map(|number| format!("a{number}")).collect();
    let ids: Vec<_> = ids.iter().map(String::as_str).collect();
    let mut replica = fifo_replica(&ids);
    let before_log_index = replica.next_index();
    setup::pop(&mut replica, 10, select_new(&ids, 0, MANY, &[0]));
    let trim = commands::trim_held_since(before_log_index, 2_000);
    let mut ready = Vec::new();
    while let CommandReply::Processed { .. } =
        setup::apply_one(&mut replica, 3_000, Command::Trim(trim.clone()))
    {
        replica.reload();
        ready.extend(setup::ready_offsets(&replica));
    }
    assert_eq!(ready, [10_000, 20_000]);
    assert_eq!(setup::bounds(&replica, 1), (MANY, MANY));
    assert!(setup::cursor(&replica).inflight.is_empty() && replica.keys(BLOCKED_TABLE).is_empty());
}

/// The reset and the commands after it share one log entry, so the state store still contains the
/// blocked messages from before the reset.
#[test]
fn reset_clears_blocked_messages_within_one_entry() {
    let ids = ["a1", "a2", "a3", "a4"];
    let mut replica = fifo_replica(&ids);
    setup::pop(&mut replica, 10, select_new(&ids, 0, 4, &[0]));
    // After the reset, the pop neither delivers nor defers a3, so a3 counts as consumed.
    let part = wire::QueuePop {
        held: vec![1, 3],
        held_message_groups: vec![setup::message_group_hash("a"); 2],
        ..select_new(&ids, 0, 4, &[0])
    };
    let pop = Command::Pop(commands::pop(2_000, vec![part]));
    replica.apply(11, &[commands::reset_offset(0), pop, commands::discard(1, &[1])]);
    let remaining: Vec<u64> =
        setup::cursor(&replica).inflight.iter().map(|entry| entry.0.get()).collect();
    assert_eq!(remaining, [0, 3]);
    assert!(replica.keys(BLOCKED_TABLE).is_empty());
}

#[test]
fn pre_reset_receipt_of_blocked_message_is_rejected() {
    let ids = ["a1", "a2", "a3"];
    let mut replica = fifo_replica(&ids);
    let before = setup::pop(&mut replica, 10, select_new(&ids, 0, 3, &[0, 1, 2]));
    setup::apply_one(&mut replica, 11, commands::reset_offset(0));
    setup::pop(&mut replica, 12, select_new(&ids, 0, 3, &[0]));
    let expired = CommandReply::Rejected(ApplyError::ReceiptExpired);
    for command in [commands::ack(&before[2]), commands::dead_letter(&before[2], false)] {
        assert_eq!(setup::apply_one(&mut replica, 13, command), expired);
    }
    assert_eq!(setup::cursor(&replica).inflight.len(), 3);
}

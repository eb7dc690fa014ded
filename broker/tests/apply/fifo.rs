//! FIFO consumption: the messages of a message group are delivered in order, even across
//! redeliveries, discards, trims and resets.
//!
//! A message that the cursor has passed without delivering it is *deferred*. A deferred message is
//! *blocked* if its message group has an earlier deferred message.

use raftmq_broker::command::Command;
use raftmq_broker::state::CommandReply;
use raftmq_broker::state::Granted;
use raftmq_broker::state::Rejection;
use raftmq_proto::raftmq as wire;

use crate::replica::Replica;
use crate::replica::commands;
use crate::setup;

/// Returns a replica with a FIFO consumer group and the given messages. The first letter of each ID
/// selects the message group.
fn with(ids: &[&str]) -> Replica {
    let mut replica = setup::with(commands::fifo_group("g", 3));
    setup::send_fifo(&mut replica, 2, ids);
    replica
}

/// Selects the new messages in `from..to`: the offsets in `taken` are delivered and the rest are
/// deferred.
fn fresh(ids: &[&str], from: u64, to: u64, taken: &[u64]) -> wire::QueueCheckout {
    let message_group = |offset: &u64| setup::message_group_of(ids[*offset as usize]);
    let held: Vec<u64> = (from..to).filter(|offset| !taken.contains(offset)).collect();
    wire::QueueCheckout {
        taken_message_groups: taken.iter().map(message_group).collect(),
        held_message_groups: held.iter().map(message_group).collect(),
        held,
        ..commands::fresh(from, to, taken)
    }
}

/// Pops `part` for the receive request whose attempt ID has the hash `attempt_hash`.
fn check_out_as(
    replica: &mut Replica,
    time_ms: u64,
    attempt_hash: u64,
    part: wire::QueueCheckout,
) -> Vec<Granted> {
    let checkout = commands::checkout(time_ms + 1000, vec![part]);
    let checkout = Command::Checkout(wire::Checkout { attempt_hash, ..checkout });
    setup::granted(setup::one(replica, time_ms, checkout))
}

fn reread(offsets: &[u64]) -> wire::QueueCheckout {
    wire::QueueCheckout { reread: offsets.to_vec(), ..Default::default() }
}

#[test]
fn a_poisoned_group_holds_back_only_itself() {
    let ids = ["a1", "b1", "a2", "b2"];
    let mut replica = with(&ids);
    let first = setup::check_out(&mut replica, 10, fresh(&ids, 0, 4, &[0, 1]));
    assert_eq!(setup::offsets(&first), [0, 1]);
    assert!(setup::ready(&replica).is_empty());
    setup::one(&mut replica, 11, commands::ack(&first[1]));
    assert_eq!(setup::ready(&replica), [3], "b2 is next, a2 waits for a1");
    // The consumer repeatedly fails to process a1.
    for time_ms in [2_000, 4_000] {
        let again = setup::check_out(&mut replica, time_ms, commands::again(&[0, 2, 3]));
        assert!(setup::offsets(&again).starts_with(&[0]));
        assert_eq!(again.iter().filter(|it| it.nonce != again[0].nonce).count(), 0);
        for granted in again.iter().filter(|it| it.offset != 0) {
            setup::one(&mut replica, time_ms + 1, commands::ack(granted));
        }
    }
    let left: Vec<u64> = setup::progress(&replica).inflight.iter().map(|it| it.0).collect();
    assert_eq!(left, [0], "all messages delivered together with a1 are consumed");
}

#[test]
fn what_comes_next_waits_until_the_one_before_it_is_consumed() {
    let ids = ["a1", "a2"];
    let mut replica = with(&ids);
    let first = setup::check_out(&mut replica, 10, fresh(&ids, 0, 2, &[0]));
    assert!(setup::check_out(&mut replica, 20, commands::again(&[1])).is_empty(), "a1 is in flight");
    // The invisible time of a1 has expired, but a1 is still unconsumed.
    assert!(setup::check_out(&mut replica, 5_000, commands::again(&[1])).is_empty());
    let again = setup::check_out(&mut replica, 5_001, commands::again(&[0]));
    assert_eq!(again[0].attempt, 2);
    assert_eq!(
        setup::one(&mut replica, 5_002, commands::ack(&first[0])),
        CommandReply::Rejected(Rejection::ReceiptExpired)
    );
    assert!(setup::ready(&replica).is_empty(), "a stale receipt must not unblock a2");
    setup::one(&mut replica, 5_003, commands::ack(&again[0]));
    assert_eq!(setup::ready(&replica), [1]);
    let next = setup::check_out(&mut replica, 5_004, commands::again(&[1]));
    assert_eq!((next[0].offset, next[0].attempt), (1, 1));
}

#[test]
fn a_run_of_one_group_goes_in_one_answer() {
    let ids = ["a1", "a2", "b1", "a3"];
    let mut replica = with(&ids);
    let run = setup::check_out(&mut replica, 10, fresh(&ids, 0, 4, &[0, 1, 2, 3]));
    assert_eq!(setup::offsets(&run), [0, 1, 2, 3]);
    // After the invisible time expires, the messages can be redelivered in one batch, but only if
    // the batch includes the first of them.
    assert!(setup::check_out(&mut replica, 2_000, commands::again(&[1, 3])).is_empty());
    let run = setup::check_out(&mut replica, 2_001, commands::again(&[0, 1, 3]));
    assert_eq!(setup::offsets(&run), [0, 1, 3]);
}

/// The leader selects a1 and a2 while a pending command extends the invisible time of a1.
#[test]
fn a_message_does_not_go_when_the_one_before_it_is_kept_away_after_the_choice() {
    let ids = ["a1", "a2", "a3"];
    let mut replica = with(&ids);
    let first = setup::check_out(&mut replica, 10, fresh(&ids, 0, 2, &[0]));
    let change = commands::change(&first[0], 9_000);
    assert!(matches!(setup::one(&mut replica, 1_009, change), CommandReply::Changed { .. }));
    let both = wire::QueueCheckout { again: vec![0, 1], ..fresh(&ids, 2, 3, &[2]) };
    assert!(setup::check_out(&mut replica, 1_010, both).is_empty());
    assert!(setup::ready(&replica).is_empty());
    let all = setup::check_out(&mut replica, 9_000, commands::again(&[0, 1, 2]));
    assert_eq!(setup::offsets(&all), [0, 1, 2], "skipped messages are deferred, not lost");
}

#[test]
fn the_same_in_one_entry() {
    let ids = ["a1", "a2"];
    let mut replica = with(&ids);
    let first = setup::check_out(&mut replica, 10, fresh(&ids, 0, 2, &[0]));
    let next = || Command::Checkout(commands::checkout(2_000, vec![commands::again(&[1])]));
    let replies = replica.apply(20, &[next(), commands::ack(&first[0]), next(), next()]);
    let granted: Vec<Vec<u64>> = [&replies[0], &replies[2], &replies[3]]
        .map(|reply| setup::offsets(&setup::granted(reply.clone())))
        .to_vec();
    assert_eq!(granted, [vec![], vec![1], vec![]]);
}

#[test]
fn a_dead_letter_frees_the_next_one() {
    for exhausted in [true, false] {
        let ids = ["a1", "a2"];
        let mut replica = with(&ids);
        let first = setup::check_out(&mut replica, 10, fresh(&ids, 0, 2, &[0]));
        setup::one(&mut replica, 11, commands::dead_letter(&first[0], exhausted));
        assert_eq!(setup::ready(&replica), [1]);
        let next = setup::check_out(&mut replica, 12, commands::again(&[1]));
        assert_eq!(setup::offsets(&next), [1]);
        assert_eq!(setup::readable(&replica, 2), [(0, "a1".to_owned())]);
    }
}

#[test]
fn what_is_taken_out_frees_the_next_one() {
    let ids = ["a1", "a2"];
    let mut replica = with(&ids);
    setup::check_out(&mut replica, 10, fresh(&ids, 0, 2, &[0]));
    setup::one(&mut replica, 11, commands::discard(1, &[0]));
    assert_eq!(setup::ready(&replica), [1]);
}

#[test]
fn messages_without_a_group_wait_for_nobody() {
    let mut replica = setup::with(commands::fifo_group("g", 3));
    setup::send(&mut replica, 2, &["x", "y"]);
    let part = wire::QueueCheckout { taken_message_groups: vec![0], ..commands::fresh(0, 1, &[0]) };
    assert_eq!(setup::check_out(&mut replica, 10, part).len(), 1);
    let part = wire::QueueCheckout { taken_message_groups: vec![0], ..commands::fresh(1, 2, &[1]) };
    assert_eq!(setup::check_out(&mut replica, 11, part).len(), 1);
}

#[test]
fn a_group_that_is_not_fifo_takes_a_message_group_concurrently() {
    let mut replica = setup::with(commands::group("g", 3));
    setup::send_fifo(&mut replica, 2, &["a1", "a2"]);
    assert_eq!(setup::check_out(&mut replica, 10, commands::fresh(0, 1, &[0])).len(), 1);
    assert_eq!(setup::check_out(&mut replica, 11, commands::fresh(1, 2, &[1])).len(), 1);
}

#[test]
fn the_same_attempt_reads_its_run_again_and_it_counts_once() {
    let ids = ["a1", "a2"];
    let mut replica = with(&ids);
    let first = check_out_as(&mut replica, 10, 7, fresh(&ids, 0, 2, &[0, 1]));
    assert!(check_out_as(&mut replica, 11, 8, reread(&[0, 1])).is_empty(), "wrong attempt ID");
    let again = check_out_as(&mut replica, 12, 7, reread(&[0, 1]));
    assert_eq!(setup::offsets(&again), [0, 1]);
    assert!(again.iter().all(|granted| granted.attempt == 1));
    assert_ne!(
        again[0].nonce, first[0].nonce,
        "a retry gets new receipts, because the first response was lost"
    );
    // An acknowledgement proves that the consumer received the message, so a retry omits it.
    setup::one(&mut replica, 13, commands::ack(&again[0]));
    let rest = check_out_as(&mut replica, 14, 7, reread(&[0, 1]));
    assert_eq!(setup::offsets(&rest), [1]);
}

/// After a1 is redelivered to another consumer, a retry of the original request must not return a2
/// on its own.
#[test]
fn reading_again_does_not_overtake() {
    let ids = ["a1", "a2"];
    let mut replica = with(&ids);
    check_out_as(&mut replica, 10, 7, fresh(&ids, 0, 2, &[0, 1]));
    let elsewhere = check_out_as(&mut replica, 2_000, 8, commands::again(&[0]));
    assert_eq!(setup::offsets(&elsewhere), [0]);
    assert!(check_out_as(&mut replica, 2_001, 7, reread(&[0, 1])).is_empty());
}

/// A single pop defers a2 for another member and delivers a1.
#[test]
fn what_was_held_back_first_is_not_ready_before_its_predecessor() {
    let ids = ["a1", "a2"];
    let mut replica = with(&ids);
    let first = setup::check_out(&mut replica, 10, fresh(&ids, 0, 2, &[0]));
    assert!(setup::ready(&replica).is_empty());
    replica.reload();
    assert!(setup::ready(&replica).is_empty(), "a restart must not make a2 ready");
    setup::one(&mut replica, 11, commands::ack(&first[0]));
    assert_eq!(setup::ready(&replica), [1]);
    replica.reload();
    assert_eq!(setup::ready(&replica), [1]);
}

/// The state store table of in-flight and deferred messages.
const INFLIGHT: u8 = 6;
/// The state store table of blocked messages.
const BEHIND: u8 = 20;

#[test]
fn of_a_message_group_that_is_stuck_only_one_held_back_message_costs_memory() {
    let ids = ["a1", "b1", "a2", "a3", "a4", "b2", "a5"];
    let mut replica = with(&ids);
    let first = setup::check_out(&mut replica, 10, fresh(&ids, 0, 7, &[0, 1]));
    let count = |replica: &Replica| [INFLIGHT, BEHIND].map(|table| replica.keys(table).len());
    assert_eq!(count(&replica), [4, 3], "two in flight, a2 and b2 deferred, three blocked by a2");
    assert_eq!(setup::progress(&replica).inflight.len(), 7);
    // The blocked messages succeed a2 in offset order, except for the discarded a3.
    setup::one(&mut replica, 11, commands::discard(1, &[3]));
    setup::one(&mut replica, 12, commands::ack(&first[0]));
    assert_eq!(setup::ready(&replica), [2]);
    replica.reload();
    let run = setup::check_out(&mut replica, 13, commands::again(&[2, 3, 4]));
    assert_eq!(setup::offsets(&run), [2, 4]);
    assert!(setup::ready(&replica).is_empty());
    assert_eq!(count(&replica), [5, 0]);
    replica.apply(14, &[commands::ack(&run[0]), commands::ack(&run[1])]);
    assert_eq!(setup::ready(&replica), [6]);
}

#[test]
fn what_a_trim_leaves_of_a_message_group_is_held_back_from_there_on() {
    let ids = ["a1", "a2", "a3", "a4", "a5"];
    let mut replica = with(&ids[..3]);
    let before_log_index = replica.next_index();
    setup::send_fifo(&mut replica, 3, &ids[3..]);
    setup::check_out(&mut replica, 10, fresh(&ids, 0, 5, &[0]));
    let trim = wire::Trim { before_log_index, stored_before_ms: 0, held_since_ms: 2_000 };
    setup::one(&mut replica, 3_000, Command::Trim(trim));
    assert_eq!(setup::ready(&replica), [3]);
    assert_eq!(replica.keys(BEHIND).len(), 1);
    let run = setup::check_out(&mut replica, 3_001, commands::again(&[3, 4]));
    assert_eq!(setup::offsets(&run), [3, 4]);
}

#[test]
fn very_many_that_are_held_back_behind_others_are_trimmed_in_steps() {
    const MANY: u64 = 25_000;
    let ids = Vec::from_iter((0..MANY).map(|number| format!("a{number}")));
    let ids = Vec::from_iter(ids.iter().map(String::as_str));
    let mut replica = with(&ids);
    let before_log_index = replica.next_index();
    setup::check_out(&mut replica, 10, fresh(&ids, 0, MANY, &[0]));
    let trim = wire::Trim { before_log_index, stored_before_ms: 0, held_since_ms: 2_000 };
    let mut ready = Vec::new();
    while let CommandReply::Moved { .. } = setup::one(&mut replica, 3_000, Command::Trim(trim)) {
        replica.reload();
        ready.extend(setup::ready(&replica));
    }
    assert_eq!(ready, [10_000, 20_000]);
    assert_eq!(setup::bounds(&replica, 1), (MANY, MANY));
    assert!(setup::progress(&replica).inflight.is_empty() && replica.keys(BEHIND).is_empty());
}

/// The reset and the commands after it share one log entry, so the state store still contains the
/// blocked messages from before the reset.
#[test]
fn nothing_is_left_behind_others_after_a_reset() {
    let ids = ["a1", "a2", "a3", "a4"];
    let mut replica = with(&ids);
    setup::check_out(&mut replica, 10, fresh(&ids, 0, 4, &[0]));
    // This time the pop skips a3, which counts as consumed.
    let part = wire::QueueCheckout {
        held: vec![1, 3],
        held_message_groups: vec![setup::message_group_of("a"); 2],
        ..fresh(&ids, 0, 4, &[0])
    };
    let checkout = Command::Checkout(commands::checkout(2_000, vec![part]));
    replica.apply(11, &[commands::reset(0), checkout, commands::discard(1, &[1])]);
    let left: Vec<u64> = setup::progress(&replica).inflight.iter().map(|it| it.0).collect();
    assert_eq!(left, [0, 3]);
    assert!(replica.keys(BEHIND).is_empty());
}

#[test]
fn a_receipt_from_before_a_reset_is_refused_while_its_message_is_held_behind_another() {
    let ids = ["a1", "a2", "a3"];
    let mut replica = with(&ids);
    let before = setup::check_out(&mut replica, 10, fresh(&ids, 0, 3, &[0, 1, 2]));
    setup::one(&mut replica, 11, commands::reset(0));
    setup::check_out(&mut replica, 12, fresh(&ids, 0, 3, &[0]));
    let expired = CommandReply::Rejected(Rejection::ReceiptExpired);
    for command in [commands::ack(&before[2]), commands::dead_letter(&before[2], false)] {
        assert_eq!(setup::one(&mut replica, 13, command), expired);
    }
    assert_eq!(setup::progress(&replica).inflight.len(), 3);
}

//! Offset resets. A reset is the only command that moves a cursor backward, and it discards the
//! queue's in-flight state.

use raftmq_broker::command::Command;
use raftmq_broker::state::CommandReply;
use raftmq_broker::state::Rejection;
use raftmq_proto::raftmq as wire;

use crate::replica::Replica;
use crate::replica::commands;
use crate::setup;

/// Returns a replica with `group` and four messages in two message groups. Two messages are in
/// flight and two are deferred.
fn replica(group: Command) -> Replica {
    let mut replica = setup::with(group);
    setup::send_fifo(&mut replica, 2, &["a1", "b1", "a2", "b2"]);
    let part = wire::QueueCheckout {
        taken_message_groups: vec![setup::message_group_of("a"), setup::message_group_of("b")],
        held: vec![2, 3],
        held_message_groups: vec![setup::message_group_of("a"), setup::message_group_of("b")],
        ..commands::fresh(0, 4, &[0, 1])
    };
    let checkout = commands::checkout(1_000, vec![part]);
    let checkout = Command::Checkout(wire::Checkout { attempt_hash: 9, ..checkout });
    assert_eq!(setup::granted(setup::one(&mut replica, 3, checkout)).len(), 2);
    replica
}

#[test]
fn what_was_out_is_forgotten_and_comes_as_if_for_the_first_time() {
    let mut replica = replica(commands::fifo_group("g", 3));
    let before = setup::progress(&replica).inflight[0].1.clone();
    setup::one(&mut replica, 4, commands::reset(0));
    for restarts in [false, true] {
        if restarts {
            replica.reload();
        }
        let progress = setup::progress(&replica);
        assert_eq!((progress.next_offset, progress.commit_offset), (0, 0));
        assert!(progress.inflight.is_empty() && setup::ready(&replica).is_empty());
    }
    // Receipts issued before the reset are rejected.
    let receipt =
        wire::Receipt { group_id: 1, topic_id: 1, queue_id: 0, offset: 0, nonce: before.nonce };
    let change =
        wire::ChangeInvisible { receipt: Some(receipt), visible_at_ms: 5_000, suspended: false };
    let reply = setup::one(&mut replica, 5, Command::ChangeInvisible(change));
    assert_eq!(reply, CommandReply::Rejected(Rejection::ReceiptExpired));
    let part = wire::QueueCheckout {
        taken_message_groups: vec![setup::message_group_of("a")],
        ..commands::fresh(0, 1, &[0])
    };
    let granted = setup::check_out(&mut replica, 6, part);
    assert_eq!((granted[0].offset, granted[0].attempt), (0, 1));
    let ack = Command::Ack(wire::Ack { receipt: Some(receipt) });
    let reply = setup::one(&mut replica, 7, ack);
    assert_eq!(reply, CommandReply::Rejected(Rejection::ReceiptExpired));
}

#[test]
fn a_commit_takes_no_message_from_its_consumer_and_never_goes_back() {
    let out_count = |replica: &Replica| setup::progress(replica).inflight.len();
    let mut replica = setup::with(commands::group("g", 3));
    setup::send(&mut replica, 2, &["a", "b", "c", "d"]);
    let out = setup::check_out(&mut replica, 3, commands::fresh(0, 3, &[0, 1, 2]));
    setup::one(&mut replica, 4, commands::commit(4));
    assert_eq!((setup::progress(&replica).next_offset, out_count(&replica)), (4, 3));
    assert_eq!(setup::one(&mut replica, 5, commands::ack(&out[0])), CommandReply::Done);
    assert_eq!(out_count(&replica), 2);
    // The invisible time of the remaining two messages has expired.
    setup::one(&mut replica, 2_000, commands::commit(4));
    assert_eq!(setup::progress(&replica).commit_offset, 4);

    setup::one(&mut replica, 2_001, commands::reset(1));
    setup::check_out(&mut replica, 2_002, commands::fresh(1, 4, &[1, 2, 3]));
    setup::one(&mut replica, 2_003, commands::commit(2));
    assert_eq!((setup::progress(&replica).next_offset, out_count(&replica)), (4, 3));
}

#[test]
fn message_groups_are_free_after_a_reset() {
    let mut replica = replica(commands::fifo_group("g", 3));
    // Skip a1 and b1, which will never be acknowledged.
    setup::one(&mut replica, 4, commands::reset(2));
    let part = wire::QueueCheckout {
        taken_message_groups: vec![setup::message_group_of("a"), setup::message_group_of("b")],
        ..commands::fresh(2, 4, &[2, 3])
    };
    assert_eq!(setup::offsets(&setup::check_out(&mut replica, 5, part)), [2, 3]);
}

#[test]
fn nothing_can_be_read_again_after_a_reset() {
    let mut replica = replica(commands::fifo_group("g", 3));
    setup::one(&mut replica, 4, commands::reset(4));
    let reread =
        wire::QueueCheckout { reread: vec![0, 1], again: vec![0, 1, 2, 3], ..Default::default() };
    let checkout = commands::checkout(9_000, vec![reread]);
    let checkout = Command::Checkout(wire::Checkout { attempt_hash: 9, ..checkout });
    assert!(setup::granted(setup::one(&mut replica, 5_000, checkout)).is_empty());
}

#[test]
fn a_checkout_chosen_before_a_reset_grants_nothing() {
    let mut replica = replica(commands::group("g", 3));
    setup::send(&mut replica, 4, &["c"]);
    let checkout = commands::checkout(9_000, vec![commands::fresh(4, 5, &[4])]);
    let entry = [commands::reset(1), Command::Checkout(checkout)];
    let reply = replica.apply(5, &entry).remove(1);
    assert!(setup::granted(reply).is_empty());
    assert_eq!(setup::progress(&replica).next_offset, 1);
}

#[test]
fn a_cursor_stays_within_its_queue() {
    let mut replica = replica(commands::group("g", 3));
    setup::one(&mut replica, 4, commands::reset(99));
    assert_eq!(setup::progress(&replica).next_offset, 4);
    let next = replica.next_index();
    setup::send(&mut replica, 5, &["c"]);
    setup::one(&mut replica, 6, commands::trim(next));
    setup::one(&mut replica, 7, commands::reset(0));
    assert_eq!(setup::progress(&replica).next_offset, 4, "earlier offsets were trimmed");
}

#[test]
fn other_groups_and_topics_stay_as_they_are() {
    let mut replica = replica(commands::group("g", 3));
    replica.apply(4, &[commands::group("other", 3), commands::topic("other", 1)]);
    let mut others = Vec::new();
    for (group_id, topic_id) in [(2, 1), (1, 2), (2, 2)] {
        let part = match topic_id {
            1 => commands::fresh(0, 3, &[0, 2]),
            _ => wire::QueueCheckout::default(),
        };
        let checkout = commands::checkout(9_000, vec![part]);
        let checkout = wire::Checkout { group_id, topic_id, ..checkout };
        others.push(setup::one(&mut replica, 5, Command::Checkout(checkout)));
    }
    let seen = |replica: &Replica| {
        let all = setup::consumptions(replica).into_iter();
        all.filter(|(ids, _)| *ids != (1, 1)).collect::<Vec<_>>()
    };
    let before = seen(&replica);
    assert_eq!(before.len(), 3);
    setup::one(&mut replica, 6, commands::reset(0));
    assert_eq!(seen(&replica), before);
}

#[test]
fn a_group_that_never_consumed_begins_where_it_is_set() {
    let mut replica = setup::with(commands::group("g", 3));
    setup::send(&mut replica, 2, &["a", "b"]);
    setup::one(&mut replica, 3, commands::reset(1));
    replica.reload();
    assert_eq!(setup::progress(&replica).next_offset, 1);
    let granted = setup::check_out(&mut replica, 4, commands::fresh(1, 2, &[1]));
    assert_eq!(setup::offsets(&granted), [1]);
}

#[test]
fn however_much_was_out_none_of_it_counts_after_a_reset() {
    let mut replica = setup::with(commands::group("g", 3));
    let old = setup::check_out_many(&mut replica, 2);
    setup::one(&mut replica, 2, commands::reset(3000));
    let progress = setup::progress(&replica);
    assert_eq!((progress.next_offset, progress.commit_offset), (3000, 3000));
    assert!(progress.inflight.is_empty());
    // Pop two messages with the same visibility deadline as before the reset, and defer a third.
    let part =
        wire::QueueCheckout { held: vec![3002], ..commands::fresh(3000, 3003, &[3000, 3001]) };
    let new = setup::check_out(&mut replica, 2, part);
    assert_eq!((setup::offsets(&new), new[0].attempt), (vec![3000, 3001], 1));
    let reply = setup::one(&mut replica, 3, commands::ack(&old[3001]));
    assert_eq!(reply, CommandReply::Rejected(Rejection::ReceiptExpired));
    assert_eq!(setup::progress(&replica).inflight.len(), 3);
    // Later log entries free the stale in-flight records in memory, and must keep the new records.
    for _ in 0..10 {
        setup::one(&mut replica, 4, commands::trim(0));
    }
    let before = setup::consumptions(&replica);
    replica.reload();
    assert_eq!(setup::consumptions(&replica), before);
}

/// A replica that has not restarted still holds the in-flight records from before the reset in
/// memory. They must not affect any reply.
#[test]
fn a_restart_after_a_reset_changes_nothing() {
    let mut replicas = [false, true].map(|restarts| {
        let mut replica = setup::with(commands::group("g", 2));
        setup::one(&mut replica, 2, commands::send_many(setup::MANY));
        let all = commands::fresh(0, setup::MANY, &Vec::from_iter(0..setup::MANY));
        setup::one(&mut replica, 2, owned(1_000, all));
        setup::one(&mut replica, 2, commands::reset(4_000));
        if restarts {
            replica.reload();
        }
        replica
    });
    let mut apply = |time_ms: u64, commands: &[Command]| {
        let [one, other] = replicas.each_mut().map(|replica| {
            let replies = replica.apply(time_ms, commands);
            (replies, replica.applied)
        });
        assert_eq!(one, other, "replicas diverged on {commands:?}");
        one.0
    };

    // Reuse the client ID, attempt ID and visibility deadline from before the reset.
    let part = wire::QueueCheckout {
        held: vec![4_008, 4_009],
        ..commands::fresh(4_000, 4_010, &Vec::from_iter(4_000..4_008))
    };
    let granted = setup::granted(apply(3, &[owned(1_000, part)]).remove(0));
    assert_eq!(granted.len(), 8);
    let [renewed, abandoned] = [0, 1].map(|at| commands::receipt(&granted[at]));
    let renew = Command::Renew(wire::Renew {
        receipts: vec![renewed, wire::Receipt { offset: 4_500, ..renewed }],
        visible_at_ms: 5_000,
        abandoned: vec![abandoned],
        messages_out: 0,
    });
    let reread = wire::QueueCheckout { reread: vec![4_002, 4_500], ..Default::default() };
    let attempts = |max_attempts| {
        let name = "g".to_owned();
        let update = wire::UpdateGroup { name, max_attempts, ..Default::default() };
        Command::UpdateGroup(update)
    };
    let replies = apply(
        4,
        &[
            renew,
            owned(1_000, reread),
            attempts(Some(1)),
            commands::ack(&granted[3]),
            commands::change(&granted[4], 900),
            commands::dead_letter(&granted[5], false),
            attempts(Some(3)),
        ],
    );
    assert_eq!(setup::offsets(&setup::granted(replies[1].clone())), [4_002]);
    let release = || commands::release_client("c", 1_000);
    let again = Command::Checkout(commands::checkout(
        9_000,
        vec![commands::again(&Vec::from_iter(4_000..setup::MANY))],
    ));
    let replies = apply(1_000, &[release(), release(), again]);
    // The count excludes the acknowledged message, the dead-lettered message, and the message whose
    // invisible time was changed.
    let released = [5, 0].map(|count| CommandReply::Moved { count });
    assert_eq!(replies[..2], released);
    let given = setup::granted(replies[2].clone());
    assert_eq!(setup::offsets(&given), [4_000, 4_001, 4_002, 4_004, 4_006, 4_007, 4_008, 4_009]);
    apply(1_001, &[commands::dead_letter(&given[0], true), commands::reset(4_500)]);
    for _ in 0..10 {
        apply(1_002, &[commands::trim(0)]);
    }
    let [one, other] = replicas.each_ref().map(setup::consumptions);
    assert_eq!(one, other);
}

/// Returns a pop command that is renewed automatically for client `c` and has attempt ID hash 9.
fn owned(visible_at_ms: u64, part: wire::QueueCheckout) -> Command {
    Command::Checkout(wire::Checkout {
        renew_client_id: "c".to_owned(),
        attempt_hash: 9,
        ..commands::checkout(visible_at_ms, vec![part])
    })
}

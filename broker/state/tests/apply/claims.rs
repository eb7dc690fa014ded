//! Claims, their ephemeral topics and consumer groups, and the return of deliveries to their queues.

use raftmq_proto::raftmq as wire;
use raftmq_state::claims::FIRST_EPHEMERAL_ID;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, CommandReply, Popped, RELEASE_BATCH_MAX};

use crate::replica::commands::{acquire_claim, claim, release, release_claim};
use crate::replica::{Replica, commands};
use crate::setup;

const TEMPORARY: &str = "%TMP%1-a";
const NOW_MS: u64 = 10;

/// Returns a replica with topic 1, consumer group 1, and the leases 1 and 2.
fn replica_with_leases() -> Replica {
    let mut replica = setup::replica_with_group(commands::fifo_group("g", 5));
    for lease_id in [1, 2] {
        accept(&mut replica, acquire_claim(&claim(lease_id, 0)));
    }
    replica
}

#[track_caller]
fn accept(replica: &mut Replica, command: Command) {
    assert_eq!(setup::apply_one(replica, NOW_MS, command), CommandReply::Done);
}

#[track_caller]
fn reject(replica: &mut Replica, command: Command) -> ApplyError {
    match setup::apply_one(replica, NOW_MS, command) {
        CommandReply::Rejected(error) => error,
        other => panic!("{other:?}"),
    }
}

/// Claims the ephemeral topic, and a consumer group of the same name with `selector`.
fn acquire_temporary(lease_id: u64, selector: &str) -> Command {
    let binding = wire::Binding {
        topic: TEMPORARY.to_owned(),
        selector: selector.to_owned(),
        ..Default::default()
    };
    Command::AcquireClaim(Box::new(wire::AcquireClaim {
        claim: Some(wire::Claim {
            topic: TEMPORARY.to_owned(),
            group: TEMPORARY.to_owned(),
            ..claim(lease_id, 1)
        }),
        topic_settings: None,
        group_settings: Some(wire::GroupSettings {
            binding: Some(Box::new(binding)),
            ..Default::default()
        }),
    }))
}

/// Returns the IDs of the topic and the consumer group that are called `name`.
fn ids(replica: &Replica, name: &str) -> [Option<u32>; 2] {
    let state = replica.state.read();
    [state.topic(name).map(|topic| topic.record.id), state.group(name).map(|group| group.id)]
}

fn acquire_owner(replica: &mut Replica, lease_id: u64, owner: &str) -> wire::Claim {
    let owned = wire::Claim { owner: owner.to_owned(), ..claim(lease_id, 1) };
    accept(replica, acquire_claim(&owned));
    owned
}

fn pop_for(replica: &mut Replica, owner: &str, part: wire::QueuePop) -> Vec<Popped> {
    let pop = wire::Pop { renew_client_id: owner.to_owned(), ..commands::pop(30_000, vec![part]) };
    setup::expect_popped(setup::apply_one(replica, NOW_MS, Command::Pop(pop)))
}

/// Pops the visible messages at `offsets`, and returns their offsets and attempts.
fn redeliver(replica: &mut Replica, offsets: &[u64]) -> Vec<(u64, u32)> {
    let popped = pop_for(replica, "next", commands::redeliveries(offsets));
    popped.iter().map(|popped| (popped.offset.get(), popped.attempt)).collect()
}

#[test]
fn claim_needs_a_current_lease() {
    let mut replica = replica_with_leases();
    assert_eq!(reject(&mut replica, acquire_claim(&claim(3, 1))), ApplyError::LeaseExpired);
    accept(&mut replica, acquire_claim(&claim(1, 1)));
    accept(&mut replica, release_claim(&claim(1, 0), true));
    assert_eq!(reject(&mut replica, acquire_claim(&claim(1, 2))), ApplyError::LeaseExpired);
    // A new leader must still find the remaining claim of the expired lease.
    replica.reload();
    assert_eq!(replica.state.read().claims.lease_ids().collect::<Vec<_>>(), [1, 2]);
}

#[test]
fn exclusive_claim_conflicts_with_any_other_until_its_release() {
    let on_group = |lease_id, is_exclusive| wire::Claim {
        group: "g".to_owned(),
        is_exclusive,
        ..claim(lease_id, 1)
    };
    for (first, second) in [(true, true), (true, false), (false, true)] {
        let mut replica = replica_with_leases();
        let held = on_group(1, first);
        let wanted = on_group(2, second);
        accept(&mut replica, acquire_claim(&held));
        replica.reload();
        // A retry does not conflict with its original.
        accept(&mut replica, acquire_claim(&held));
        assert_eq!(reject(&mut replica, acquire_claim(&wanted)), ApplyError::InUse { lease_id: 1 });
        accept(&mut replica, release_claim(&held, false));
        accept(&mut replica, acquire_claim(&wanted));
        assert_eq!(ids(&replica, "g"), [None, Some(1)]);
    }
}

#[test]
fn ephemeral_objects_end_with_their_last_claim_and_change_no_revision() {
    let mut replica = replica_with_leases();
    let revision = replica.state.read().revision;
    accept(&mut replica, acquire_temporary(1, ""));
    let created = ids(&replica, TEMPORARY);
    assert!(created.iter().all(|id| *id >= Some(FIRST_EPHEMERAL_ID)), "{created:?}");
    accept(&mut replica, acquire_temporary(2, ""));
    replica.reload();
    accept(&mut replica, release_claim(&claim(1, 1), false));
    assert_eq!(ids(&replica, TEMPORARY), created);
    accept(&mut replica, release_claim(&claim(2, 1), false));
    for _ in 0..2 {
        assert_eq!(ids(&replica, TEMPORARY), [None, None]);
        assert_eq!(replica.state.read().claims.count(), 2);
        assert_eq!(replica.state.read().revision, revision);
        replica.reload();
    }
}

#[test]
fn ephemeral_ids_continue_after_a_reload_and_use_up_no_regular_ids() {
    let mut replica = replica_with_leases();
    accept(&mut replica, acquire_temporary(1, ""));
    let first = ids(&replica, TEMPORARY);
    accept(&mut replica, release_claim(&claim(1, 1), false));
    replica.reload();
    accept(&mut replica, acquire_temporary(2, ""));
    assert!(ids(&replica, TEMPORARY).iter().min() > first.iter().max());
    replica.reload();
    replica.apply(NOW_MS, &[commands::topic("regular", 1), commands::group("regular", 3)]);
    assert_eq!(ids(&replica, "regular"), [Some(2), Some(2)]);
}

#[test]
fn claim_with_another_binding_is_rejected() {
    let mut replica = replica_with_leases();
    accept(&mut replica, acquire_temporary(1, "a = 1"));
    let error = reject(&mut replica, acquire_temporary(2, "a = 2"));
    assert!(matches!(error, ApplyError::Exists(_)), "{error:?}");
    assert_eq!(replica.state.read().claims.count(), 3);
}

#[test]
fn released_claim_returns_only_its_own_deliveries() {
    for is_abrupt in [false, true] {
        let mut replica = replica_with_leases();
        let owned = acquire_owner(&mut replica, 1, "one");
        setup::send(&mut replica, NOW_MS, &["a", "b"]);
        let popped = pop_for(&mut replica, "one", commands::new_messages(0, 1, &[0]));
        pop_for(&mut replica, "two", commands::new_messages(1, 2, &[1]));
        accept(&mut replica, release_claim(&owned, is_abrupt));
        assert_eq!(reject(&mut replica, commands::ack(&popped[0])), ApplyError::ReceiptExpired);
        assert_eq!(redeliver(&mut replica, &[0, 1]), [(0, 1)]);
        let state = replica.state.read();
        let delivery = state.delivery(&commands::receipt(&popped[0])).unwrap();
        assert_eq!(delivery.inflight().unwrap().is_redelivered, is_abrupt);
    }
}

#[test]
fn claim_stays_until_all_its_deliveries_are_returned() {
    let mut replica = replica_with_leases();
    let owned = acquire_owner(&mut replica, 1, "one");
    let count = RELEASE_BATCH_MAX as u64 + 10;
    let offsets: Vec<_> = (0..count).collect();
    setup::apply_one(&mut replica, NOW_MS, commands::send_many(count));
    pop_for(&mut replica, "one", commands::new_messages(0, count, &offsets));
    let reply = setup::apply_one(&mut replica, NOW_MS, release_claim(&owned, true));
    assert!(matches!(reply, CommandReply::Processed { .. }), "{reply:?}");
    assert!(replica.state.read().claims.has_owner("one"));
    accept(&mut replica, release_claim(&owned, true));
    assert!(!replica.state.read().claims.has_owner("one"));
    assert_eq!(redeliver(&mut replica, &offsets).len(), offsets.len());
}

#[test]
fn returned_messages_are_due_in_offset_order_and_only_failures_cost_an_attempt() {
    let mut replica = replica_with_leases();
    setup::send(&mut replica, NOW_MS, &["a", "b", "c"]);
    let popped = pop_for(&mut replica, "one", commands::new_messages(0, 3, &[0, 1, 2]));
    replica.apply(NOW_MS + 1, &[release(&popped[2..], &[])]);
    replica.apply(NOW_MS + 2, &[release(&popped[1..2], &popped[..1])]);
    replica.reload();
    let due = setup::consumer_state(&replica).due;
    assert_eq!(due.iter().map(|(_, _, offset)| offset.get()).collect::<Vec<_>>(), [0, 1, 2]);
    let again = setup::pop(&mut replica, NOW_MS + 2, commands::redeliveries(&[0, 1, 2]));
    assert_eq!(again.iter().map(|popped| popped.attempt).collect::<Vec<_>>(), [2, 1, 1]);
}

#[test]
fn release_skips_stale_receipts() {
    let mut replica = replica_with_leases();
    setup::send(&mut replica, NOW_MS, &["a", "b"]);
    let popped = pop_for(&mut replica, "one", commands::new_messages(0, 2, &[0, 1]));
    accept(&mut replica, release(&popped[..1], &[]));
    assert_eq!(redeliver(&mut replica, &[0, 1]), [(0, 1)]);
    accept(&mut replica, release(&[], &popped));
    assert_eq!(redeliver(&mut replica, &[0, 1]), [(1, 2)]);
}

#[test]
fn only_a_claimed_holder_continues_a_message_group() {
    for (holder, receiver, count) in
        [("one", "one", 1), ("one", "two", 0), ("unclaimed", "unclaimed", 0)]
    {
        let mut replica = replica_with_leases();
        acquire_owner(&mut replica, 1, "one");
        acquire_owner(&mut replica, 2, "two");
        setup::send_fifo(&mut replica, NOW_MS, &["a1", "a2"]);
        assert_eq!(pop_for(&mut replica, holder, part(0)).len(), 1);
        assert_eq!(pop_for(&mut replica, receiver, part(1)).len(), count, "{receiver}");
    }
}

/// Returns a JMS queue with the messages `a1` and `a2` of one message group, and the claim of the owner
/// `one`. The owner `two` also has a claim.
fn queue_with_two_claims() -> (Replica, wire::Claim) {
    let binding = wire::Binding { keeps_unmatched: true, ..Default::default() };
    let settings = wire::GroupSettings {
        fifo: Some(true),
        binding: Some(Box::new(binding)),
        ..Default::default()
    };
    let group = wire::CreateGroup { name: "g".to_owned(), settings: Some(settings) };
    let mut replica = setup::replica_with_group(Command::CreateGroup(group));
    for lease_id in [1, 2] {
        accept(&mut replica, acquire_claim(&claim(lease_id, 0)));
    }
    let one = acquire_owner(&mut replica, 1, "one");
    acquire_owner(&mut replica, 2, "two");
    setup::send_fifo(&mut replica, NOW_MS, &["a1", "a2"]);
    (replica, one)
}

/// Returns the part of a pop that takes one message of the message group `a`.
fn part(offset: u64) -> wire::QueuePop {
    wire::QueuePop {
        taken_message_groups: vec![setup::message_group_hash("a")],
        ..commands::new_messages(offset, offset + 1, &[offset])
    }
}

#[test]
fn expired_message_assigns_no_message_group() {
    let (mut replica, _) = queue_with_two_claims();
    let receipt = Some(commands::receipt(&pop_for(&mut replica, "one", part(0))[0]));
    accept(&mut replica, Command::Ack(wire::Ack { receipt, filtered: false, expired: true }));
    assert_eq!(pop_for(&mut replica, "two", part(1)).len(), 1);
}

#[test]
fn assignment_of_a_message_group_is_stored_until_its_claim_ends() {
    let (mut replica, one) = queue_with_two_claims();
    let first = pop_for(&mut replica, "one", part(0));
    accept(&mut replica, commands::ack(&first[0]));
    replica.reload();
    assert_eq!(pop_for(&mut replica, "two", part(1)).len(), 0);
    accept(&mut replica, release_claim(&one, false));
    replica.reload();
    assert_eq!(pop_for(&mut replica, "two", commands::redeliveries(&[1])).len(), 1);
}

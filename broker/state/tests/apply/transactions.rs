//! Transactional messages: a transaction ends exactly once, and later commits or rollbacks return
//! the original outcome.

use raftmq_proto::ids::{QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::transaction_outcome_record::Outcome;
use raftmq_proto::time::LogTime;
use raftmq_proto::v2::TransactionResolution::{Commit, Rollback};
use raftmq_raft_store::LogIndex;
use raftmq_state::command::{Command, Reference, Relocate, RelocatedRecord};
use raftmq_state::{
    ApplyError, CommandReply, DEDUP_WINDOW_MS, EXPIRED_HALF_MESSAGE_TTL_MS, FiredTimers, NO_OFFSET,
    TRANSACTION_OUTCOME_TTL_MS,
};

use crate::replica::{Replica, commands};
use crate::setup;

/// Returns a replica with half message `x`, whose first transaction check is due at 1000 ms.
fn replica_with_half_message() -> Replica {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    let sent =
        setup::expect_sent(setup::apply_one(&mut replica, 10, commands::send_half("x", 1_000)));
    assert_eq!((sent[0].offset, sent[0].timer), (NO_OFFSET, None));
    replica
}

fn expect_ended(reply: CommandReply) -> wire::TransactionOutcomeRecord {
    match reply {
        CommandReply::TransactionEnded(ended) => ended,
        other => panic!("{other:?}"),
    }
}

fn outcome(reply: CommandReply) -> Outcome {
    expect_ended(reply).outcome()
}

fn fire(replica: &mut Replica, time_ms: u64) -> FiredTimers {
    setup::expect_fired(setup::apply_one(replica, time_ms, commands::fire_timers(time_ms)))
}

fn pending_count(replica: &Replica) -> usize {
    let state = replica.state.read();
    let view = state.view(&replica.store);
    assert_eq!(view.half_messages().len(), view.timers().len(), "each half message has one timer");
    view.half_messages().len()
}

#[test]
fn half_message_is_not_readable_until_committed() {
    let mut replica = replica_with_half_message();
    assert!(setup::readable(&replica, 1).is_empty());
    let reply =
        expect_ended(setup::apply_one(&mut replica, 20, commands::end_transaction("x", Commit)));
    assert_eq!((reply.outcome(), reply.queue_id, reply.offset), (Outcome::Committed, 0, 0));
    assert_eq!(setup::readable(&replica, 1), [(0, "x".to_owned())]);
    assert_eq!(pending_count(&replica), 0);
}

#[test]
fn rolled_back_message_is_never_readable() {
    let mut replica = replica_with_half_message();
    let reply = setup::apply_one(&mut replica, 20, commands::end_transaction("x", Rollback));
    assert_eq!(outcome(reply), Outcome::RolledBack);
    let fired = fire(&mut replica, 5_000);
    assert_eq!(fired, FiredTimers::default());
    assert!(setup::readable(&replica, 1).is_empty());
    assert_eq!(pending_count(&replica), 0);
}

#[test]
fn duplicate_commit_is_idempotent() {
    let mut replica = replica_with_half_message();
    let first = setup::apply_one(&mut replica, 20, commands::end_transaction("x", Commit));
    replica.reload();
    let duplicate = setup::apply_one(&mut replica, 30, commands::end_transaction("x", Commit));
    assert_eq!(duplicate, first);
    assert_eq!(setup::readable(&replica, 1).len(), 1);
}

#[test]
fn first_commit_or_rollback_wins() {
    let mut committed = replica_with_half_message();
    setup::apply_one(&mut committed, 20, commands::end_transaction("x", Commit));
    let late = setup::apply_one(&mut committed, 30, commands::end_transaction("x", Rollback));
    assert_eq!(outcome(late), Outcome::Committed);
    assert_eq!(setup::readable(&committed, 1).len(), 1);

    let mut rolled_back = replica_with_half_message();
    setup::apply_one(&mut rolled_back, 20, commands::end_transaction("x", Rollback));
    let late = setup::apply_one(&mut rolled_back, 30, commands::end_transaction("x", Commit));
    assert_eq!(outcome(late), Outcome::RolledBack);
    assert!(setup::readable(&rolled_back, 1).is_empty());
}

#[test]
fn first_commit_or_rollback_wins_within_one_entry() {
    let mut replica = replica_with_half_message();
    let replies = replica.apply(
        20,
        &[
            commands::send_half("y", 1_000),
            commands::end_transaction("y", Commit),
            commands::end_transaction("y", Rollback),
            commands::send_half("z", 1_000),
            commands::end_transaction("z", Rollback),
            commands::end_transaction("z", Commit),
        ],
    );
    let outcomes: Vec<Outcome> =
        [1, 2, 4, 5].iter().map(|index: &usize| outcome(replies[*index].clone())).collect();
    assert_eq!(
        outcomes,
        [Outcome::Committed, Outcome::Committed, Outcome::RolledBack, Outcome::RolledBack]
    );
    assert_eq!(setup::readable(&replica, 1), [(0, "y".to_owned())]);
    assert_eq!(pending_count(&replica), 1, "only x is pending");
}

/// Returns a replica whose half message `x` has expired at 1200 ms.
fn replica_with_expired_half_message() -> Replica {
    let mut replica = replica_with_half_message();
    assert_eq!(fire(&mut replica, 999), FiredTimers::default());
    for time_ms in [1_000, 1_100] {
        let fired = fire(&mut replica, time_ms);
        assert_eq!(fired.checks.len(), 1, "at {time_ms}");
        assert_eq!(replica.read(&fired.checks[0].entry), "x");
        assert!(fired.expired.is_empty());
        setup::apply_one(&mut replica, time_ms, commands::count_check(1, "x"));
        assert_eq!(fire(&mut replica, time_ms + 99), FiredTimers::default(), "no check is due yet");
        replica.reload();
    }
    let fired = fire(&mut replica, 1_200);
    assert_eq!((fired.checks.len(), fired.expired.len(), fired.rolled_back.len()), (0, 1, 0));
    replica.reload();
    replica
}

#[test]
fn expired_half_message_can_be_committed_for_a_week() {
    let mut replica = replica_with_expired_half_message();
    // A late count must not bring the rollback forward.
    setup::apply_one(&mut replica, 1_201, commands::count_check(1, "x"));
    let last_ms = 1_199 + EXPIRED_HALF_MESSAGE_TTL_MS;
    assert_eq!(fire(&mut replica, last_ms), FiredTimers::default());
    setup::apply_one(&mut replica, last_ms, commands::end_transaction("x", Commit));
    assert_eq!(setup::readable(&replica, 1), [(0, "x".to_owned())]);
    assert_eq!(pending_count(&replica), 0);
}

#[test]
fn expired_half_message_is_rolled_back_after_a_week() {
    let mut replica = replica_with_expired_half_message();
    let end_ms = 1_200 + EXPIRED_HALF_MESSAGE_TTL_MS;
    assert_eq!(fire(&mut replica, end_ms).rolled_back.len(), 1);
    assert_eq!(pending_count(&replica), 0);
    let late = setup::apply_one(&mut replica, end_ms, commands::end_transaction("x", Commit));
    assert_eq!(outcome(late), Outcome::ChecksExhausted);
    assert!(setup::readable(&replica, 1).is_empty());
}

#[test]
fn unconfirmed_downtime_does_not_roll_back_an_expired_half_message() {
    let mut replica = replica_with_expired_half_message();
    let downtime_ms = 50 * EXPIRED_HALF_MESSAGE_TTL_MS;
    let end_ms = 1_200 + downtime_ms + EXPIRED_HALF_MESSAGE_TTL_MS;
    for (log_ms, count) in [(2_000 + downtime_ms, 1), (end_ms - 1, 1), (end_ms, 0)] {
        let time =
            raftmq_state::command::Time { log_ms: LogTime(log_ms), offset_ms: 0, downtime_ms };
        replica.apply_at(time, &[commands::fire_timers(log_ms)]);
        replica.reload();
        assert_eq!(pending_count(&replica), count);
    }
}

#[test]
fn checks_that_reach_no_producer_do_not_count() {
    let mut replica = replica_with_half_message();
    for time_ms in (1_000..2_000).step_by(100) {
        assert_eq!(fire(&mut replica, time_ms).checks.len(), 1, "at {time_ms}");
    }
    let reply = setup::apply_one(&mut replica, 2_000, commands::end_transaction("x", Commit));
    assert_eq!(outcome(reply), Outcome::Committed);
    // The producer's commit was faster than the count of its check.
    setup::apply_one(&mut replica, 2_001, commands::count_check(1, "x"));
    assert_eq!(pending_count(&replica), 0);
}

#[test]
fn waiting_transactions_become_due_together_until_a_check_is_counted() {
    let mut replica = replica_with_half_message();
    replica.apply(20, &[commands::send_half("y", 1_020), commands::send_half("z", 1_040)]);
    for time_ms in [1_000, 1_020, 1_040] {
        assert_eq!(fire(&mut replica, time_ms).checks.len(), 1, "at {time_ms}");
    }
    setup::apply_one(&mut replica, 1_045, commands::count_check(1, "z"));
    let due = [1_099, 1_100, 1_144, 1_145].map(|time_ms| fire(&mut replica, time_ms).checks.len());
    assert_eq!(due, [0, 2, 0, 1]);
}

#[test]
fn firing_timers_twice_in_one_entry_checks_transaction_once() {
    let mut replica = replica_with_half_message();
    let replies =
        replica.apply(5_000, &[commands::fire_timers(5_000), commands::fire_timers(5_000)]);
    let checks: Vec<usize> =
        replies.into_iter().map(|reply| setup::expect_fired(reply).checks.len()).collect();
    assert_eq!(checks, [1, 0]);
    assert_eq!(
        fire(&mut replica, 5_100).checks.len(),
        1,
        "the next check is due one interval later"
    );
}

#[test]
fn ending_transaction_cancels_its_check_within_one_entry() {
    let mut replica = replica_with_half_message();
    let replies = replica
        .apply(1_000, &[commands::end_transaction("x", Commit), commands::fire_timers(1_000)]);
    assert_eq!(setup::expect_fired(replies[1].clone()), FiredTimers::default());

    replica.apply(2_000, &[commands::send_half("y", 3_000)]);
    let replies = replica
        .apply(3_000, &[commands::fire_timers(3_000), commands::end_transaction("y", Rollback)]);
    assert_eq!(setup::expect_fired(replies[0].clone()).checks.len(), 1);
    assert_eq!(
        fire(&mut replica, 9_000),
        FiredTimers::default(),
        "the rollback cancels the next check"
    );
    assert_eq!(pending_count(&replica), 0);
}

#[test]
fn unknown_or_expired_transaction_is_rejected() {
    let mut replica = replica_with_half_message();
    let unknown = Command::EndTransaction(wire::EndTransaction {
        topic_id: 1,
        transaction_id: "never".into(),
        resolution: Commit.into(),
    });
    let reply = setup::apply_one(&mut replica, 20, unknown);
    assert!(matches!(reply, CommandReply::Rejected(ApplyError::TransactionNotFound(_))));
    setup::apply_one(&mut replica, 20, commands::end_transaction("x", Commit));
    let window = TRANSACTION_OUTCOME_TTL_MS;
    let reply = setup::apply_one(&mut replica, 20 + window, commands::end_transaction("x", Commit));
    assert_eq!(outcome(reply), Outcome::Committed, "the outcome is retained for a day");
    let two_hours = 7_200_000;
    for trims in [false, true] {
        if trims {
            setup::apply_one(&mut replica, 20 + window + two_hours, commands::trim(1));
        }
        let reply = setup::apply_one(
            &mut replica,
            20 + window + two_hours,
            commands::end_transaction("x", Commit),
        );
        assert!(matches!(reply, CommandReply::Rejected(ApplyError::TransactionNotFound(_))));
    }
}

#[test]
fn relocated_half_message_is_checked_and_committed_at_new_location() {
    let mut replica = replica_with_half_message();
    let timer = {
        let state = replica.state.read();
        state.view(&replica.store).timers()[0].0
    };
    let relocated_index = replica.next_index();
    let records = vec![RelocatedRecord {
        reference: Reference::Timer(timer),
        record: "x".into(),
        record_offset: 0,
    }];
    replica.apply(20, &[Command::Relocate(Relocate { records }), commands::trim(relocated_index)]);
    replica.reload();
    let fired = fire(&mut replica, 1_000);
    assert_eq!(fired.checks[0].entry.log_index.get(), relocated_index);
    assert_eq!(
        outcome(setup::apply_one(&mut replica, 1_001, commands::end_transaction("x", Commit))),
        Outcome::Committed
    );
    let state = replica.state.read();
    let view = state.view(&replica.store);
    assert_eq!(view.queues(TopicId(1))[0].messages[0].1.log_index.get(), relocated_index);
    assert!(view.timers().is_empty());
    assert!(view.timers_in_log_before(LogIndex::MAX).is_empty());
}

#[test]
fn deleting_topic_drops_its_half_messages() {
    let mut replica = replica_with_half_message();
    let delete =
        Command::DeleteTopic(wire::DeleteTopic { name: "t".to_owned(), ..Default::default() });
    let replies = replica.apply(1_000, &[delete, commands::fire_timers(1_000)]);
    assert_eq!(setup::expect_fired(replies[1].clone()), FiredTimers::default());
    assert_eq!(pending_count(&replica), 0);
    assert_eq!(
        setup::apply_one(&mut replica, 1_001, commands::end_transaction("x", Commit)),
        CommandReply::Rejected(ApplyError::TopicNotFound)
    );
}

/// A half message can stay pending for longer than the ten-minute deduplication window.
#[test]
fn pending_transaction_is_deduplicated_beyond_dedup_window() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    let later = 20 + DEDUP_WINDOW_MS;
    setup::apply_one(&mut replica, 10, commands::send_half("x", later * 2));
    let duplicate = setup::expect_sent(setup::apply_one(
        &mut replica,
        later,
        commands::send_half("x", later * 2),
    ));
    assert!(duplicate[0].is_duplicate);
    assert_eq!(pending_count(&replica), 1);
    setup::apply_one(&mut replica, later + 1, commands::end_transaction("x", Commit));
    assert_eq!(setup::readable(&replica, 1).len(), 1);
    assert_eq!(pending_count(&replica), 0);
}

#[test]
fn duplicate_half_message_does_not_start_second_transaction() {
    let mut replica = replica_with_half_message();
    let duplicate =
        setup::expect_sent(setup::apply_one(&mut replica, 20, commands::send_half("x", 1_000)));
    assert_eq!((duplicate[0].is_duplicate, duplicate[0].offset), (true, NO_OFFSET));
    setup::apply_one(&mut replica, 30, commands::end_transaction("x", Commit));
    let duplicate =
        setup::expect_sent(setup::apply_one(&mut replica, 40, commands::send_half("x", 1_000)));
    assert_eq!((duplicate[0].is_duplicate, duplicate[0].offset), (true, QueueOffset(0)));
    assert_eq!(pending_count(&replica), 0);
}

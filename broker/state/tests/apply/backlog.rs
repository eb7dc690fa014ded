//! With default settings, only a person's decision deletes an unconsumed message.

use raftmq_proto::raftmq as wire;
use raftmq_state::command::{Command, NewMessage, Visibility};
use raftmq_state::{CommandReply, TOMBSTONE_TTL_MS};

use crate::replica::{Replica, commands};
use crate::setup;

const WEEK_MS: u64 = 7 * 86_400_000;
const DEAD_LETTERS: u32 = 2;

/// Returns a replica with the messages `a`, `b` and `c`, of which `group` has consumed the first.
fn replica_with_backlog(group: &str) -> Replica {
    let mut replica = setup::replica_with_group(commands::group(group, 3));
    setup::send(&mut replica, 10, &["a", "b", "c"]);
    setup::apply_one(&mut replica, 10, commands::commit_offset(1));
    replica
}

/// Ends the cluster's retention of three days for the whole log, and returns the messages of a topic.
fn age(replica: &mut Replica, topic_id: u32, change: fn(&mut wire::RetentionPolicy)) -> String {
    let time_ms = replica.next_index() * WEEK_MS;
    let mut trim = commands::trim_held_since(replica.next_index(), time_ms);
    let policy = trim.policy.as_mut().unwrap();
    policy.expires_unconsumed = false;
    policy.default_retention_ms = 3 * 86_400_000;
    change(policy);
    for command in [commands::trim_queue(trim.clone(), topic_id, 0), Command::Trim(trim)] {
        while setup::apply_one(replica, time_ms, command.clone()) != CommandReply::Done {}
    }
    replica.reload();
    setup::readable(replica, topic_id).into_iter().map(|(_, id)| id).collect()
}

fn fire_timers(replica: &mut Replica, until_ms: u64) {
    let command = wire::FireTimers { until_ms, count: 10, check_max: 1, ..Default::default() };
    setup::apply_one(replica, until_ms, Command::FireTimers(command));
    replica.reload();
}

#[test]
fn backlog_stays_until_it_is_consumed() {
    let mut replica = replica_with_backlog("g");
    assert_eq!(age(&mut replica, 1, |_| ()), "bc");
    assert_eq!(age(&mut replica, 1, |policy| policy.frees_consumed = true), "bc");
    setup::apply_one(&mut replica, 20, commands::commit_offset(3));
    assert_eq!(age(&mut replica, 1, |_| ()), "");
}

#[test]
fn abandoned_delivery_and_waiting_retry_stay() {
    let mut replica = replica_with_backlog("g");
    let popped = setup::pop(&mut replica, 20, commands::new_messages(1, 3, &[1, 2]));
    setup::apply_one(&mut replica, 20, commands::change_invisible(&popped[1], 3_600_000));
    assert_eq!(age(&mut replica, 1, |_| ()), "bc");
}

#[test]
fn setting_or_size_limit_deletes_a_backlog() {
    let expire = |policy: &mut wire::RetentionPolicy| policy.expires_unconsumed = true;
    let evict = |policy: &mut wire::RetentionPolicy| policy.evicted_before = policy.expired_before;
    for decide in [expire, evict] {
        assert_eq!(age(&mut replica_with_backlog("g"), 1, decide), "");
    }
}

#[test]
fn own_retention_of_a_topic_deletes_its_backlog() {
    let mut replica = replica_with_backlog("g");
    let settings = Some(wire::TopicSettings { retention_ms: Some(WEEK_MS), ..Default::default() });
    let update = wire::UpdateTopic { name: "t".into(), settings, queue_count: None };
    setup::apply_one(&mut replica, 20, Command::UpdateTopic(update));
    assert_eq!(age(&mut replica, 1, |_| ()), "");
}

#[test]
fn topic_without_a_lasting_subscription_expires() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::send(&mut replica, 10, &["a"]);
    assert_eq!(age(&mut replica, 1, |_| ()), "");
    assert_eq!(age(&mut replica_with_backlog("anonymous_t"), 1, |_| ()), "");
    assert_eq!(age(&mut replica_with_backlog("anonymous_donors"), 1, |_| ()), "bc");
}

#[test]
fn failed_and_unwanted_messages_stay_as_dead_letters() {
    let mut replica = replica_with_backlog("g");
    let part = wire::QueuePop { held: vec![2], ..commands::new_messages(1, 3, &[1]) };
    let popped = setup::pop(&mut replica, 20, part);
    setup::apply_one(&mut replica, 20, commands::dead_letter(&popped[0], false));
    setup::pop(&mut replica, 30, wire::QueuePop { dropped: vec![2], ..Default::default() });
    assert_eq!(age(&mut replica, DEAD_LETTERS, |_| ()), "bc");
    let evict = |policy: &mut wire::RetentionPolicy| policy.evicted_before = policy.expired_before;
    assert_eq!(age(&mut replica, DEAD_LETTERS, evict), "bc");
    assert_eq!(age(&mut replica, DEAD_LETTERS, |policy| policy.expires_unconsumed = true), "");
}

#[test]
fn tombstone_stays_until_it_is_consumed() {
    let mut replica = crate::compacted::compacted_replica(commands::group("g", 3));
    let visibility = Visibility::Compacted { key_hash: 7, is_tombstone: true };
    let send = commands::send(vec![NewMessage { visibility, ..commands::message("a") }]);
    replica.apply(2, &[send, commands::commit_offset(0)]);
    fire_timers(&mut replica, WEEK_MS);
    assert_eq!(setup::readable(&replica, 1).len(), 1);
    setup::apply_one(&mut replica, WEEK_MS, commands::commit_offset(1));
    fire_timers(&mut replica, WEEK_MS + TOMBSTONE_TTL_MS);
    assert_eq!(setup::readable(&replica, 1).len(), 0);
}

#[test]
fn undecided_transaction_can_be_committed_after_weeks() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::apply_one(&mut replica, 2, commands::send_half("x", 10));
    fire_timers(&mut replica, 10);
    setup::apply_one(&mut replica, 10, commands::count_check(1, "x"));
    for week in 1..5 {
        fire_timers(&mut replica, week * WEEK_MS);
    }
    let commit = commands::end_transaction("x", raftmq_proto::v2::TransactionResolution::Commit);
    setup::apply_one(&mut replica, 5 * WEEK_MS, commit);
    assert_eq!(setup::readable(&replica, 1), [(0, "x".to_owned())]);
}

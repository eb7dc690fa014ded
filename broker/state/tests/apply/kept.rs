//! Topics that keep their messages beyond the cluster's retention, also with the setting `expire_unconsumed`.

use prost::Message as _;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::WallTime;
use raftmq_state::command::{self, Command, NewMessage, RelocatedRecord};
use raftmq_state::liveness::{Liveness, Meter, Size};
use raftmq_state::retention::{LimitsChange, loses_protection};
use raftmq_state::{CommandReply, DEDUP_WINDOW_MS};

use crate::index::{offsets_by_id, offsets_by_key};
use crate::replica::{Replica, commands};
use crate::setup;

const DEFAULT_MS: u64 = 100;
const HOUR_MS: u64 = 3_600_000;

/// Returns a replica whose topic has `settings` and three messages, of which the first is consumed.
fn replica_with(settings: wire::TopicSettings) -> Replica {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::send(&mut replica, 10, &["a", "b", "c"]);
    let update =
        wire::UpdateTopic { name: "t".into(), settings: Some(settings), queue_count: None };
    replica.apply(10, &[Command::UpdateTopic(update), commands::commit_offset(1)]);
    replica
}

fn until_consumed() -> wire::TopicSettings {
    wire::TopicSettings { until_consumed: Some(true), ..Default::default() }
}

fn policy(time_ms: u64, expired_before: u64) -> wire::RetentionPolicy {
    wire::RetentionPolicy {
        expired_before,
        held_since_ms: time_ms,
        default_retention_ms: DEFAULT_MS,
        expires_unconsumed: true,
        ..Default::default()
    }
}

/// Trims as the leader does, but relocates nothing. Returns the first log index that is still needed.
fn trim_with(
    replica: &mut Replica,
    time_ms: u64,
    before_log_index: u64,
    policy: wire::RetentionPolicy,
) -> u64 {
    let trim = wire::Trim { before_log_index, stored_before_ms: 0, policy: Some(policy) };
    for command in [commands::trim_queue(trim.clone(), 1, 0), Command::Trim(trim)] {
        while setup::apply_one(replica, time_ms, command.clone()) != CommandReply::Done {}
    }
    replica.state.read().trimmed_before.get()
}

fn trim(replica: &mut Replica, time_ms: u64, before_log_index: u64) -> u64 {
    trim_with(replica, time_ms, before_log_index, policy(time_ms, before_log_index))
}

/// Trims the whole log, and returns the first remaining offset.
fn trim_all(replica: &mut Replica, time_ms: u64) -> u64 {
    trim(replica, time_ms, replica.next_index());
    setup::bounds(replica, 1).0
}

fn relocation(replica: &Replica, offsets: &[u64]) -> Command {
    setup::relocation(replica, 1, offsets.iter().copied())
}

fn unconsumed(replica: &Replica) -> Size {
    let meter = Meter { state: &replica.state, store: &replica.store, reads_max: 100 };
    meter.measure(TopicQueue::new(TopicId(1), QueueId(0)), &Liveness::UNCONSUMED).size
}

#[test]
fn one_retry_keeps_none_of_the_consumed_messages_after_it() {
    let mut replica = replica_with(until_consumed());
    setup::apply_one(&mut replica, 20, commands::send_many(1200));
    let popped = setup::pop(&mut replica, 20, commands::new_messages(1, 1203, &[1]));
    replica.apply(20, &[commands::change_invisible(&popped[0], HOUR_MS)]);
    setup::send(&mut replica, 20, &["new"]);
    assert_eq!(unconsumed(&replica), Size { count: 2, bytes: 4 });

    let before = replica.next_index();
    replica.apply(500, &[relocation(&replica, &[1, 1203])]);
    assert_eq!(trim(&mut replica, 500, before), before);
    replica.reload();
    assert_eq!(setup::readable(&replica, 1), [(1, "b".to_owned()), (1203, "new".to_owned())]);
    assert_eq!(unconsumed(&replica), Size { count: 2, bytes: 4 });
}

#[test]
fn lack_of_space_frees_only_the_consumed_messages_of_any_topic() {
    let mut replica = replica_with(wire::TopicSettings::default());
    let before = replica.next_index();
    let policy = wire::RetentionPolicy { frees_consumed: true, ..policy(20, 0) };
    assert_eq!(trim_with(&mut replica, 20, before, policy.clone()), 0);
    assert_eq!(setup::bounds(&replica, 1), (1, 3));
    replica.apply(20, &[relocation(&replica, &[1, 2])]);
    assert_eq!(trim_with(&mut replica, 20, before, policy), before);

    // The copies expire with the cluster's retention.
    let end = replica.next_index();
    assert_eq!(trim(&mut replica, 500, end), end);
    assert_eq!(setup::bounds(&replica, 1), (3, 3));
}

#[test]
fn message_expires_although_a_lack_of_space_has_deleted_its_segment() {
    let mut replica = replica_with(Default::default());
    for (time_ms, first_offset) in [(20, 1), (DEFAULT_MS, 1), (DEFAULT_MS + 20, 3)] {
        let before = replica.next_index();
        if first_offset == 1 {
            replica.apply(time_ms, &[relocation(&replica, &[1, 2])]);
        }
        let policy = wire::RetentionPolicy { frees_consumed: true, ..policy(time_ms, 0) };
        assert_eq!(trim_with(&mut replica, time_ms, before, policy), before);
        assert_eq!(setup::bounds(&replica, 1).0, first_offset);
    }
}

#[test]
fn dead_letter_shares_the_copy_of_its_original() {
    let mut replica =
        replica_with(wire::TopicSettings { retention_ms: Some(HOUR_MS), ..Default::default() });
    let popped = setup::pop(&mut replica, 20, commands::new_messages(1, 2, &[1]));
    replica.apply(20, &[commands::dead_letter(&popped[0], true)]);
    let [Command::Relocate(mut original), Command::Relocate(dead_letter)] =
        [relocation(&replica, &[1]), setup::relocation(&replica, 2, [0])]
    else {
        unreachable!()
    };
    let record = original.records[0].record.clone();
    original.records.push(RelocatedRecord { record, ..dead_letter.records[0] });
    replica.apply(20, &[Command::Relocate(original)]);
    let [first, second] = [(1, 1), (2, 0)].map(|(topic_id, offset)| {
        raftmq_state::index_entry(
            &replica.store,
            TopicId(topic_id),
            QueueId(0),
            QueueOffset(offset),
        )
        .unwrap()
    });
    assert!(first.is_relocated());
    assert_eq!((first.log_index, first.offset), (second.log_index, second.offset));
    assert_eq!(replica.read(&second), "b");
}

#[test]
fn expired_messages_leave_a_queue_unless_they_are_consumed_or_in_flight() {
    let mut replica = replica_with(until_consumed());
    let expiring = |id| NewMessage { expires_at: WallTime(1000), ..commands::message(id) };
    let messages = vec![
        expiring("done"),
        expiring("held"),
        expiring("next"),
        commands::message("stays"),
        expiring("last"),
    ];
    replica.apply(20, &[commands::send(messages)]);
    let pop = commands::pop(5000, vec![commands::new_messages(1, 5, &[4])]);
    replica.apply(20, &[Command::Pop(pop)]);
    let expire = |replica: &mut Replica, time_ms| {
        replica.reload();
        replica.apply(time_ms, &[Command::ExpireMessages(wire::ExpireMessages {})]);
        setup::readable(replica, 1).into_iter().skip(3).map(|(_, id)| id).collect::<Vec<_>>()
    };
    assert_eq!(expire(&mut replica, 999).len(), 5);
    assert_eq!(expire(&mut replica, 1000), ["done", "held", "stays"]);
    assert_eq!(setup::cursor(&replica).next_offset, QueueOffset(6));
    assert_eq!(unconsumed(&replica), Size { count: 2, bytes: 9 });
    assert_eq!(expire(&mut replica, 31_000), ["done", "stays"]);
    assert_eq!(replica.state.read().next_expiry_s, None);
}

#[test]
fn log_is_trimmed_only_after_the_kept_messages_are_relocated() {
    let mut replica = replica_with(until_consumed());
    let before = replica.next_index();
    assert_eq!(trim(&mut replica, 500, before), 0);
    replica.apply(500, &[relocation(&replica, &[2])]);
    assert_eq!(trim(&mut replica, 500, before), 0, "the first message still needs the log");

    for _ in 0..2 {
        let relocated_at = replica.next_index();
        let command = relocation(&replica, &[1, 2]);
        replica.apply(500, std::slice::from_ref(&command));
        replica.apply(500, &[command]);
        replica.reload();
        assert_eq!(trim(&mut replica, 500, relocated_at), relocated_at);
        assert_eq!(trim(&mut replica, 500, relocated_at + 2), relocated_at);
        assert_eq!(setup::readable(&replica, 1), [(1, "b".to_owned()), (2, "c".to_owned())]);
    }

    replica.apply(500, &[commands::commit_offset(3)]);
    let end = replica.next_index();
    assert_eq!(trim(&mut replica, 500, end), end);
    assert_eq!(setup::bounds(&replica, 1), (3, 3));
}

#[test]
fn relocated_message_is_found_after_its_original_hour_bucket_is_deleted() {
    let mut replica = replica_with(until_consumed());
    let key_hash = command::key_hash("key");
    let record =
        wire::Message { message_id: "kept".into(), keys: vec!["key".into()], ..Default::default() };
    let consumed = NewMessage { key_hashes: vec![key_hash], ..commands::message("consumed") };
    let kept = NewMessage {
        key_hashes: vec![key_hash],
        record: record.encode_to_vec().into(),
        ..commands::message("kept")
    };
    replica.apply(20, &[commands::send(vec![consumed, kept])]);
    replica.apply(20, &[commands::commit_offset(4)]);
    assert_eq!(offsets_by_id(&replica, "consumed"), [3]);
    assert_eq!(offsets_by_key(&replica, key_hash, 0..=20), [4, 3]);

    let later_ms = DEDUP_WINDOW_MS + 2 * HOUR_MS;
    assert_eq!(trim_all(&mut replica, later_ms), 4);
    let relocated_at = replica.next_index();
    replica.apply(later_ms, &[relocation(&replica, &[4])]);
    let prune = wire::Trim {
        before_log_index: relocated_at,
        stored_before_ms: HOUR_MS,
        policy: Some(policy(later_ms, relocated_at)),
    };
    replica.apply(later_ms, &[Command::Trim(prune)]);

    let assert_found = |replica: &Replica| {
        assert!(offsets_by_id(replica, "consumed").is_empty(), "the first hour must be deleted");
        assert_eq!(offsets_by_id(replica, "kept"), [4]);
        assert_eq!(offsets_by_key(replica, key_hash, 0..=u64::MAX), [4]);
        assert_eq!(
            offsets_by_key(replica, key_hash, 0..=20),
            [4],
            "the time of the send must match"
        );
    };
    assert_found(&replica);
    replica.reload();
    assert_found(&replica);
}

#[test]
fn until_consumed_waits_for_the_slowest_consumer_group() {
    let mut replica = replica_with(until_consumed());
    let subscribe = wire::AddFilter { group_id: 2, topic_id: 1, ..Default::default() };
    replica.apply(20, &[commands::group("slow", 3), Command::AddFilter(subscribe)]);
    assert_eq!(trim_all(&mut replica, 500), 0);
    replica.apply(500, &[Command::DeleteGroup(wire::DeleteGroup { name: "slow".into() })]);
    assert_eq!(trim_all(&mut replica, 500), 1);
}

#[test]
fn longer_retention_keeps_consumed_messages_until_it_ends() {
    let mut replica =
        replica_with(wire::TopicSettings { retention_ms: Some(1000), ..Default::default() });
    assert_eq!(trim_all(&mut replica, 1010), 0);
    replica.apply(1010, &[relocation(&replica, &[0, 1, 2])]);
    replica.apply(1011, &[commands::trim(0)]);
    assert_eq!(setup::bounds(&replica, 1), (3, 3), "a relocation must not renew the messages");
}

#[test]
fn longer_cluster_retention_exposes_a_topic_to_the_size_limit() {
    let settings = wire::TopicSettings { retention_ms: Some(50), ..Default::default() };
    for (time_ms, size_bytes, is_loss) in
        [(51, 1, true), (0, 1, true), (50, 1, false), (51, 0, false)]
    {
        let limits = LimitsChange {
            previous: wire::RetentionLimits { time_ms: 10, size_bytes },
            next: wire::RetentionLimits { time_ms, size_bytes },
        };
        assert_eq!(loses_protection(&settings, &settings, limits), is_loss, "{limits:?}");
    }
}

#[test]
fn size_limit_keeps_unconsumed_messages_only_for_the_retention_or_while_in_flight() {
    let mut replica =
        replica_with(wire::TopicSettings { unconsumed_bytes_max: Some(10), ..Default::default() });
    assert_eq!(trim_all(&mut replica, 50), 1);
    setup::pop(&mut replica, 50, commands::new_messages(1, 3, &[2]));
    assert_eq!(trim_all(&mut replica, 500), 2);
    assert_eq!(trim_all(&mut replica, 2000), 3);
}

#[test]
fn retry_topic_keeps_what_its_group_has_sent_back() {
    let mut replica = replica_with(until_consumed());
    let send = command::Send { topic_id: TopicId(2), messages: vec![commands::message("c")] };
    replica.apply(
        20,
        &[commands::topic("%RETRY%g", 1), Command::Send(send), commands::commit_offset(3)],
    );
    let end = replica.next_index();
    let default = wire::RetentionPolicy { expires_unconsumed: false, ..policy(500, end) };
    trim_with(&mut replica, 500, end, default);
    assert_eq!([1, 2].map(|topic_id| setup::bounds(&replica, topic_id)), [(3, 3), (0, 1)]);
}

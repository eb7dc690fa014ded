//! Topics that keep their messages beyond the cluster's retention.

use prost::Message as _;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_state::DEDUP_WINDOW_MS;
use raftmq_state::command::{self, Command, NewMessage, Reference, Relocate, RelocatedRecord};
use raftmq_state::retention::{LimitsChange, loses_protection};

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

/// Trims as the leader does, but relocates nothing. Returns the first log index that is still needed.
fn trim(replica: &mut Replica, time_ms: u64, before_log_index: u64) -> u64 {
    let queues = vec![wire::QueueId { topic_id: 1, queue_id: 0 }];
    let part = wire::TrimQueues {
        before_log_index,
        held_since_ms: time_ms,
        queues,
        default_retention_ms: DEFAULT_MS,
    };
    let rest = wire::Trim {
        before_log_index,
        held_since_ms: time_ms,
        stored_before_ms: 0,
        default_retention_ms: DEFAULT_MS,
    };
    replica.apply(time_ms, &[Command::TrimQueues(part)]);
    replica.apply(time_ms, &[Command::Trim(rest)]);
    replica.state.read().first_needed_index(&replica.store).get()
}

/// Trims the whole log, and returns the first remaining offset.
fn trim_all(replica: &mut Replica, time_ms: u64) -> u64 {
    trim(replica, time_ms, replica.next_index());
    setup::bounds(replica, 1).0
}

fn relocation(replica: &Replica, offsets: &[u64]) -> Command {
    let ids = TopicQueue::new(TopicId(1), QueueId(0));
    let records = offsets.iter().copied().map(QueueOffset).map(|offset| {
        let entry =
            raftmq_state::index_entry(&replica.store, ids.topic, ids.queue, offset).unwrap();
        let reference = Reference::Queued { ids, offset, source: (entry.log_index, entry.offset) };
        RelocatedRecord { reference, record: replica.read(&entry).into(), record_offset: 0 }
    });
    Command::Relocate(Relocate { records: records.collect() })
}

#[test]
fn log_is_trimmed_only_after_the_kept_messages_are_relocated() {
    let mut replica = replica_with(until_consumed());
    let before = replica.next_index();
    assert_eq!(trim(&mut replica, 500, before), 0);
    replica.apply(500, &[relocation(&replica, &[2])]);
    assert_eq!(trim(&mut replica, 500, before), 0, "a relocation must not skip a message");

    for _ in 0..2 {
        let relocated_at = replica.next_index();
        let command = relocation(&replica, &[1, 2]);
        replica.apply(500, std::slice::from_ref(&command));
        replica.apply(500, &[command]);
        replica.reload();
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
        held_since_ms: later_ms,
        stored_before_ms: HOUR_MS,
        default_retention_ms: DEFAULT_MS,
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
    assert_eq!(trim_all(&mut replica, 500), 3);
    assert_eq!(setup::bounds(&replica, 2), (0, 1));
}

//! Topic moves, in the state machines of the source and of the target.

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq::{self as wire, MovePhase};
use raftmq_state::command::{Command, NewMessage, Send, Visibility};
use raftmq_state::{ApplyError, CommandReply};

use crate::determinism::observe;
use crate::move_steps::{self, INBOUND, LOCAL, OUTBOUND};
use crate::replica::{Replica, commands};
use crate::setup;

const TOPIC_TABLE: u8 = 1;
const QUEUE_TABLE: u8 = 2;
const INDEX_TABLE: u8 = 3;
const EXPORT_TABLE: u8 = 24;
const IMPORT_TABLE: u8 = 33;

/// The timestamp of the log entries that [`apply`] writes.
const NOW_MS: u64 = 10;

/// Returns a replica with the consumer group `g`, and topic 1, named `t`, with the message `a`.
fn new_replica() -> Replica {
    let mut replica = Replica::new();
    replica.apply(1, &[move_steps::topic("t", 1), commands::group("g", 3)]);
    setup::send(&mut replica, 2, &["a"]);
    replica
}

/// Applies each command as a separate log entry, and asserts that none is rejected.
fn apply(replica: &mut Replica, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        let command = move_steps::rebased(&replica.state.read(), command);
        let reply = setup::apply_one(replica, NOW_MS, command.clone());
        assert!(!matches!(reply, CommandReply::Rejected(_)), "{command:?}: {reply:?}");
    }
}

#[track_caller]
fn assert_step_is_rejected(replica: &mut Replica, step: Command, expected: &str) {
    let reply = setup::apply_one(replica, NOW_MS, step);
    let CommandReply::Rejected(ApplyError::MoveRejected(reason)) = &reply else {
        panic!("{reply:?}");
    };
    assert!(reason.contains(expected), "{reason}");
}

fn cancel() -> Command {
    move_steps::plan("t", wire::PlannedMove { is_cancelled: true, ..OUTBOUND })
}

/// Returns the offset and record of each message that clients see in a topic, queue by queue.
fn messages(replica: &Replica, topic: &str) -> Vec<String> {
    let state = replica.state.read();
    let queues = state.view(&replica.store).queues(state.topic(topic).unwrap().id());
    let messages = queues.iter().flat_map(|queue| &queue.messages);
    messages.map(|(offset, entry)| format!("{}:{}", offset.get(), replica.read(entry))).collect()
}

/// Proposes to trim the log before `log_index`, first for queue 0 of topic 1 and then for all queues.
fn trim(replica: &mut Replica, log_index: u64) {
    let part = commands::trim_queue(commands::trim_held_since(log_index, 0), 1, 0);
    apply(replica, [part, commands::trim(log_index)]);
}

#[test]
fn fence_loses_against_earlier_cancellation() {
    let mut replica = new_replica();
    apply(&mut replica, [move_steps::plan("t", OUTBOUND), cancel()]);
    assert_step_is_rejected(&mut replica, move_steps::export("t", MovePhase::Fenced), "cancelled");
    assert!(replica.keys(EXPORT_TABLE).is_empty());
    setup::send(&mut replica, NOW_MS, &["b"]);
    assert_eq!(messages(&replica, "t"), ["0:a", "1:b"]);
}

#[test]
fn cancellation_loses_against_earlier_fence() {
    let mut replica = new_replica();
    apply(&mut replica, move_steps::fence("t"));
    apply(&mut replica, [cancel()]);
    apply(&mut replica, move_steps::EXPORT_PHASES.map(|phase| move_steps::export("t", phase)));
    assert!(replica.state.read().topic("t").is_none());
}

#[test]
fn stale_step_is_rejected() {
    let mut replica = new_replica();
    let [begin, copy, open, ..] = move_steps::import_steps("t");
    apply(&mut replica, [move_steps::plan("t", INBOUND), begin.clone()]);

    let stale = move_steps::rebased(&replica.state.read(), open.clone());
    apply(&mut replica, [copy]);
    assert_step_is_rejected(&mut replica, stale, "another attempt");

    // A new leader of the source begins again, and keeps what was copied.
    let stale = move_steps::rebased(&replica.state.read(), open.clone());
    apply(&mut replica, [begin.clone()]);
    assert_step_is_rejected(&mut replica, stale, "another attempt");
    assert_eq!(messages(&replica, "t"), ["0:a"]);

    apply(&mut replica, [open, move_steps::end("t", LOCAL)]);
    assert_step_is_rejected(&mut replica, begin, "does not list the move");
    assert_eq!(messages(&replica, "t"), ["0:a", "1:v", "2:w", "3:x"]);
}

/// The import of `t` is a merge, and the import of `new` creates a topic. The rows of the lookup
/// tables are not compared, because only retention removes them.
#[test]
fn cancelled_import_leaves_no_rows() {
    let rows = |replica: &Replica| {
        [TOPIC_TABLE, QUEUE_TABLE, INDEX_TABLE, IMPORT_TABLE].map(|table| replica.keys(table))
    };
    for (name, restarts) in [("t", false), ("t", true), ("new", false), ("new", true)] {
        let mut replica = new_replica();
        let before = rows(&replica);
        let index_before = replica.keys(INDEX_TABLE);
        let [begin, copy, ..] = move_steps::import_steps(name);
        apply(&mut replica, [move_steps::plan(name, INBOUND), begin, copy]);
        assert_ne!(replica.keys(INDEX_TABLE), index_before);
        if restarts {
            replica.reload();
        }
        apply(&mut replica, [move_steps::end(name, move_steps::REMOTE)]);
        assert_eq!(rows(&replica), before, "topic {name}, restarts: {restarts}");
        assert_eq!(messages(&replica, "t"), ["0:a"]);
        assert_eq!(replica.state.read().topic("t").unwrap().queued_bytes, 1);
    }
}

/// With two topics of one name, a restart would change which of them the name refers to.
#[test]
fn incomplete_copy_reserves_its_name() {
    let mut replica = new_replica();
    let [begin, copy, open, ..] = move_steps::import_steps("new");
    let delete = wire::DeleteTopic { name: "t".to_owned(), ..Default::default() };
    apply(
        &mut replica,
        [Command::DeleteTopic(delete), move_steps::plan("new", INBOUND), begin, copy],
    );
    let undelete = wire::UndeleteTopic { topic_id: 1, name: "new".to_owned() };
    for command in [move_steps::topic("new", 1), Command::UndeleteTopic(undelete)] {
        let reply = setup::apply_one(&mut replica, NOW_MS, command);
        assert!(matches!(reply, CommandReply::Rejected(ApplyError::Exists(_))), "{reply:?}");
    }
    apply(&mut replica, [open]);
    assert_eq!(messages(&replica, "new"), ["1:v", "2:w", "3:x"]);
}

/// Applies `commands` to two replicas, of which one reloads after each, and returns that one.
fn apply_with_reloads(commands: Vec<Command>) -> Replica {
    let mut steady = new_replica();
    let mut restarting = new_replica();
    for command in commands {
        apply(&mut steady, [command.clone()]);
        apply(&mut restarting, [command.clone()]);
        restarting.reload();
        assert_eq!(steady.applied, restarting.applied, "{command:?}");
        assert_eq!(observe(&steady), observe(&restarting), "{command:?}");
    }
    restarting
}

#[test]
fn source_reloads_the_same_state_in_every_phase() {
    let replica = apply_with_reloads(move_steps::outbound("t"));
    assert!(replica.keys(TOPIC_TABLE).is_empty());
    assert!(replica.keys(INDEX_TABLE).is_empty());
    assert_eq!(replica.state.read().moves.export("t").unwrap().phase(), MovePhase::Complete);
}

#[test]
fn target_reloads_the_same_state_in_every_phase() {
    let merged = ["0:a", "1:v", "2:w", "3:x"];
    for (name, expected) in [("t", &merged[..]), ("new", &merged[1..])] {
        let replica = apply_with_reloads(move_steps::inbound(name));
        assert_eq!(messages(&replica, name), expected);
        let (_, mut consumer_state) = setup::consumer_states(&replica).remove(0);
        let (_, cursor) = consumer_state.queues.pop().unwrap();
        assert_eq!((cursor.commit_offset.get(), cursor.next_offset.get()), (2, 3));
        let timers = replica.state.read().view(&replica.store).timers();
        let pending: Vec<_> = timers.iter().map(|(_, _, entry)| replica.read(entry)).collect();
        assert_eq!(pending, ["y", "z"]);
    }
}

#[test]
fn target_keeps_the_progress_of_a_broadcasting_client() {
    const GROUP: &str = "%TMP%g-client";
    let claim = wire::Claim {
        group: GROUP.to_owned(),
        renewed_by: "client".to_owned(),
        ..commands::claim(1, 0)
    };
    let join = Command::AcquireClaim(Box::new(wire::AcquireClaim {
        claim: Some(claim.clone()),
        group_settings: Some(wire::GroupSettings::default()),
        topic_settings: None,
    }));
    let mut source = new_replica();
    apply(&mut source, [join.clone()]);
    let group_id = source.state.read().group(GROUP).unwrap().id;
    let queues = vec![wire::QueueOffset::default()];
    let start = wire::SetOffsets { group_id, topic_id: 1, queues, ..Default::default() };
    apply(&mut source, [Command::SetOffsets(start)]);

    for (name, queue_id, has_joined) in [("new", 0, false), ("t", 1, false), ("t", 1, true)] {
        let mut steps = move_steps::import_steps(name);
        let [_, _, Command::ImportTopic(open), Command::ImportTopic(admit), _] = &mut steps else {
            unreachable!()
        };
        open.leases = source.state.read().client_leases(TopicId(1));
        for row in &mut admit.consumer_rows {
            GROUP.clone_into(&mut row.consumer_group);
        }
        let mut target = new_replica();
        apply(&mut target, has_joined.then(|| join.clone()));
        apply(&mut target, [move_steps::plan(name, INBOUND)]);
        apply(&mut target, steps);

        let state = target.state.read();
        assert_eq!(state.claims.lease(1), Some(&claim));
        let topic_id = state.topic(name).unwrap().id();
        let ids = GroupTopic::new(state.group(GROUP).unwrap().id(), topic_id);
        let cursor = state.cursor(ids, QueueId(queue_id)).unwrap();
        assert_eq!((cursor.commit_offset().get(), cursor.next_offset.get()), (2, 3));
    }
}

/// Otherwise the delay of each step would decide the order in which returned messages are redelivered.
#[test]
fn returned_message_keeps_its_visible_time() {
    let mut steps = move_steps::import_steps("new");
    let Command::ImportTopic(admit) = &mut steps[3] else { unreachable!() };
    let returned = wire::InflightRecord { attempt: 1, suspended: true, ..Default::default() };
    admit.consumer_rows[1].value = Some(wire::moved_consumer_row::Value::Delivery(returned));
    let mut target = new_replica();
    apply(&mut target, [move_steps::plan("new", INBOUND)]);
    apply(&mut target, steps);

    let state = target.state.read();
    let ids = GroupTopic::new(state.group("g").unwrap().id(), state.topic("new").unwrap().id());
    let delivery = state.delivery(&wire::Receipt::new(ids, QueueId(0), QueueOffset(2), 0));
    assert_eq!(delivery.unwrap().to_record().visible_at_ms, 0);
}

#[test]
fn moved_deliveries_of_an_ended_claim_return_after_the_import() {
    let mut steps = move_steps::import_steps("new");
    let Command::ImportTopic(admit) = &mut steps[3] else { unreachable!() };
    let owner = "owner".to_owned();
    let owned = wire::InflightRecord {
        attempt: 1,
        visible_at_ms: 30_000,
        renew_client_id: owner.clone(),
        ..Default::default()
    };
    admit.consumer_rows[1].value = Some(wire::moved_consumer_row::Value::Delivery(owned));
    let mut target = new_replica();
    apply(&mut target, [move_steps::plan("new", INBOUND)]);
    apply(&mut target, steps);
    let release = wire::ReleaseClaim { id: None, is_abrupt: false, owner, makes_dormant: false };
    apply(&mut target, [Command::ReleaseClaim(release)]);

    let state = target.state.read();
    let ids = GroupTopic::new(state.group("g").unwrap().id(), state.topic("new").unwrap().id());
    let delivery = state.delivery(&wire::Receipt::new(ids, QueueId(0), QueueOffset(2), 0));
    let record = delivery.unwrap().to_record();
    assert_eq!((record.visible_at_ms, record.suspended), (0, true));
}

#[test]
fn fence_suspends_only_the_timers_of_its_topic() {
    let [steady, restarted] = [false, true].map(|restarts| {
        let mut replica = new_replica();
        let later = NewMessage { visibility: Visibility::Delayed(30), ..commands::message("c") };
        let send_later = Command::Send(Send { topic_id: TopicId(2), messages: vec![later] });
        apply(&mut replica, [commands::topic("other", 1), commands::send_at("b", 20), send_later]);
        apply(&mut replica, move_steps::fence("t"));
        for time_ms in [40, 50] {
            if restarts {
                replica.reload();
            }
            setup::apply_one(&mut replica, time_ms, commands::fire_timers(time_ms));
            assert_eq!(messages(&replica, "t"), ["0:a"]);
            assert_eq!(messages(&replica, "other"), ["0:c"]);
            let next_due_ms = replica.state.read().next_due_at().get();
            assert!(next_due_ms > time_ms, "a suspended timer must not keep the leader busy");
        }
        replica.apply(60, &[move_steps::end("t", LOCAL), commands::fire_timers(60)]);
        assert_eq!(messages(&replica, "t"), ["0:a", "1:b"]);
        replica.applied
    });
    assert_eq!(steady, restarted);
}

#[test]
fn source_keeps_its_messages_until_the_consumer_state_is_copied() {
    let mut replica = new_replica();
    let log_index = replica.next_index();
    apply(&mut replica, [move_steps::plan("t", OUTBOUND)]);
    for (phase, min) in [(MovePhase::Fenced, 0), (MovePhase::Writable, 0), (MovePhase::Readable, 1)]
    {
        apply(&mut replica, [move_steps::export("t", phase)]);
        trim(&mut replica, log_index);
        assert_eq!(setup::bounds(&replica, 1), (min, 1), "{phase:?}");
    }
}

#[test]
fn stalled_move_keeps_only_its_own_messages() {
    for step_count in [2, 3] {
        let mut replica = new_replica();
        apply(&mut replica, [move_steps::plan("new", INBOUND)]);
        let mut steps = move_steps::import_steps("new").to_vec();
        let rest = steps.split_off(step_count);
        apply(&mut replica, steps);
        let end = replica.next_index();
        trim(&mut replica, end);
        assert_eq!(setup::bounds(&replica, 1), (1, 1));
        assert_eq!(replica.state.read().trimmed_before.get(), 0);

        let relocation = setup::relocation(&replica, 2, 0..4);
        apply(&mut replica, [relocation]);
        trim(&mut replica, end);
        assert_eq!(replica.state.read().trimmed_before.get(), end);
        apply(&mut replica, rest);
        assert_eq!(messages(&replica, "new"), ["1:v", "2:w", "3:x"]);
    }
}

#[test]
fn full_disk_discards_an_unfinished_copy() {
    let mut replica = new_replica();
    let [begin, copy, ..] = move_steps::import_steps("new");
    apply(&mut replica, [move_steps::plan("new", INBOUND), begin, copy]);
    assert_eq!(replica.keys(IMPORT_TABLE).len(), 1);
    let mut trim = commands::trim_held_since(replica.next_index(), 0);
    trim.policy.as_mut().unwrap().is_disk_full = true;
    apply(&mut replica, [Command::Trim(trim)]);
    assert!(replica.keys(IMPORT_TABLE).is_empty());
}

#[test]
fn repeated_append_stores_the_message_once() {
    let mut replica = new_replica();
    apply(&mut replica, [0, 1, 0].map(|number| move_steps::append(1, number)));
    assert_eq!(messages(&replica, "t"), ["0:a", "1:u", "2:v"]);
}

#[test]
fn lite_topics_are_never_merged() {
    let mut replica = Replica::new();
    apply(&mut replica, [commands::lite_parent("t", 1), move_steps::plan("t", INBOUND)]);
    let [begin, ..] = move_steps::import_steps("t");
    assert_step_is_rejected(&mut replica, begin, "conflicting copy");
}

//! Tests offset resets. Unlike an offset commit, a reset can move a consumer group's cursor (its
//! next offset in a queue) backward, and it always discards the group's in-flight state there.

use raftmq_proto::ids::{GroupId, GroupTopic, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, CommandReply};

use crate::replica::{Replica, commands};
use crate::setup;

/// Returns a replica with `group` and four messages in two message groups. The first message of
/// each message group is in flight, and the second is deferred: the cursor has passed it, but it
/// has not been delivered.
fn replica_with_inflight(group: Command) -> Replica {
    let mut replica = setup::replica_with_group(group);
    setup::send_fifo(&mut replica, 2, &["a1", "b1", "a2", "b2"]);
    let part = wire::QueuePop {
        taken_message_groups: vec![setup::message_group_hash("a"), setup::message_group_hash("b")],
        held: vec![2, 3],
        held_message_groups: vec![setup::message_group_hash("a"), setup::message_group_hash("b")],
        ..commands::new_messages(0, 4, &[0, 1])
    };
    let pop = commands::pop(1_000, vec![part]);
    let pop = Command::Pop(wire::Pop { attempt_hash: 9, ..pop });
    assert_eq!(setup::expect_popped(setup::apply_one(&mut replica, 3, pop)).len(), 2);
    replica
}

#[test]
fn reset_invalidates_receipts_and_restarts_attempt_count() {
    let mut replica = replica_with_inflight(commands::fifo_group("g", 3));
    let before = setup::cursor(&replica).inflight[0].1.clone();
    setup::apply_one(&mut replica, 4, commands::reset_offset(0));
    for restarts in [false, true] {
        if restarts {
            replica.reload();
        }
        let cursor = setup::cursor(&replica);
        assert_eq!((cursor.next_offset, cursor.commit_offset), (QueueOffset(0), QueueOffset(0)));
        assert!(cursor.inflight.is_empty() && setup::ready_offsets(&replica).is_empty());
    }
    // Receipts issued before the reset are rejected.
    let receipt =
        wire::Receipt { group_id: 1, topic_id: 1, queue_id: 0, offset: 0, nonce: before.nonce };
    let change = wire::ChangeInvisible {
        receipt: Some(receipt),
        visible_at_ms: 5_000,
        suspended: false,
        undelivered: false,
    };
    let reply = setup::apply_one(&mut replica, 5, Command::ChangeInvisible(change));
    assert_eq!(reply, CommandReply::Rejected(ApplyError::ReceiptExpired));
    let part = wire::QueuePop {
        taken_message_groups: vec![setup::message_group_hash("a")],
        ..commands::new_messages(0, 1, &[0])
    };
    let popped = setup::pop(&mut replica, 6, part);
    assert_eq!((popped[0].offset, popped[0].attempt), (QueueOffset(0), 1));
    let ack = Command::Ack(wire::Ack { receipt: Some(receipt), filtered: false, expired: false });
    let reply = setup::apply_one(&mut replica, 7, ack);
    assert_eq!(reply, CommandReply::Rejected(ApplyError::ReceiptExpired));
}

#[test]
fn offset_commit_keeps_inflight_messages_and_never_rewinds() {
    let inflight_count = |replica: &Replica| setup::cursor(replica).inflight.len();
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::send(&mut replica, 2, &["a", "b", "c", "d"]);
    let popped = setup::pop(&mut replica, 3, commands::new_messages(0, 3, &[0, 1, 2]));
    setup::apply_one(&mut replica, 4, commands::commit_offset(4));
    assert_eq!(
        (setup::cursor(&replica).next_offset, inflight_count(&replica)),
        (QueueOffset(4), 3)
    );
    assert_eq!(setup::apply_one(&mut replica, 5, commands::ack(&popped[0])), CommandReply::Done);
    assert_eq!(inflight_count(&replica), 2);
    // Once their invisible time has expired, a commit discards the remaining two messages.
    setup::apply_one(&mut replica, 2_000, commands::commit_offset(4));
    assert_eq!(setup::cursor(&replica).commit_offset, QueueOffset(4));

    setup::apply_one(&mut replica, 2_001, commands::reset_offset(1));
    setup::pop(&mut replica, 2_002, commands::new_messages(1, 4, &[1, 2, 3]));
    setup::apply_one(&mut replica, 2_003, commands::commit_offset(2));
    assert_eq!(
        (setup::cursor(&replica).next_offset, inflight_count(&replica)),
        (QueueOffset(4), 3)
    );
}

#[test]
fn reset_unblocks_message_groups() {
    let mut replica = replica_with_inflight(commands::fifo_group("g", 3));
    // Skip a1 and b1, which will never be acknowledged.
    setup::apply_one(&mut replica, 4, commands::reset_offset(2));
    let part = wire::QueuePop {
        taken_message_groups: vec![setup::message_group_hash("a"), setup::message_group_hash("b")],
        ..commands::new_messages(2, 4, &[2, 3])
    };
    assert_eq!(setup::offsets(&setup::pop(&mut replica, 5, part)), [2, 3]);
}

#[test]
fn reset_prevents_redelivery_of_skipped_messages() {
    let mut replica = replica_with_inflight(commands::fifo_group("g", 3));
    setup::apply_one(&mut replica, 4, commands::reset_offset(4));
    let reread =
        wire::QueuePop { reread: vec![0, 1], again: vec![0, 1, 2, 3], ..Default::default() };
    let pop = commands::pop(9_000, vec![reread]);
    let pop = Command::Pop(wire::Pop { attempt_hash: 9, ..pop });
    assert!(setup::expect_popped(setup::apply_one(&mut replica, 5_000, pop)).is_empty());
}

#[test]
fn pop_selected_before_reset_delivers_nothing() {
    let mut replica = replica_with_inflight(commands::group("g", 3));
    setup::send(&mut replica, 4, &["c"]);
    let pop = commands::pop(9_000, vec![commands::new_messages(4, 5, &[4])]);
    let entry = [commands::reset_offset(1), Command::Pop(pop)];
    let reply = replica.apply(5, &entry).remove(1);
    assert!(setup::expect_popped(reply).is_empty());
    assert_eq!(setup::cursor(&replica).next_offset, QueueOffset(1));
}

#[test]
fn reset_clamps_offset_to_queue_bounds() {
    let mut replica = replica_with_inflight(commands::group("g", 3));
    setup::apply_one(&mut replica, 4, commands::reset_offset(99));
    assert_eq!(setup::cursor(&replica).next_offset, QueueOffset(4));
    let next = replica.next_index();
    setup::send(&mut replica, 5, &["c"]);
    setup::apply_one(&mut replica, 6, commands::trim(next));
    setup::apply_one(&mut replica, 7, commands::reset_offset(0));
    assert_eq!(setup::cursor(&replica).next_offset, QueueOffset(4), "earlier offsets were trimmed");
}

#[test]
fn reset_does_not_affect_other_groups_or_topics() {
    let mut replica = replica_with_inflight(commands::group("g", 3));
    replica.apply(4, &[commands::group("other", 3), commands::topic("other", 1)]);
    let mut others = Vec::new();
    for (group_id, topic_id) in [(2, 1), (1, 2), (2, 2)] {
        let part = match topic_id {
            1 => commands::new_messages(0, 3, &[0, 2]),
            _ => wire::QueuePop::default(),
        };
        let pop = commands::pop(9_000, vec![part]);
        let pop = wire::Pop { group_id, topic_id, ..pop };
        others.push(setup::apply_one(&mut replica, 5, Command::Pop(pop)));
    }
    let other_states = |replica: &Replica| {
        let all = setup::consumer_states(replica).into_iter();
        all.filter(|(ids, _)| *ids != GroupTopic::new(GroupId(1), TopicId(1))).collect::<Vec<_>>()
    };
    let before = other_states(&replica);
    assert_eq!(before.len(), 3);
    setup::apply_one(&mut replica, 6, commands::reset_offset(0));
    assert_eq!(other_states(&replica), before);
}

#[test]
fn reset_sets_start_offset_of_new_group() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    setup::send(&mut replica, 2, &["a", "b"]);
    setup::apply_one(&mut replica, 3, commands::reset_offset(1));
    replica.reload();
    assert_eq!(setup::cursor(&replica).next_offset, QueueOffset(1));
    let popped = setup::pop(&mut replica, 4, commands::new_messages(1, 2, &[1]));
    assert_eq!(setup::offsets(&popped), [1]);
}

#[test]
fn reset_discards_large_inflight_set_immediately() {
    let mut replica = setup::replica_with_group(commands::group("g", 3));
    let old = setup::pop_many(&mut replica, 2);
    setup::apply_one(&mut replica, 2, commands::reset_offset(3000));
    let cursor = setup::cursor(&replica);
    assert_eq!((cursor.next_offset, cursor.commit_offset), (QueueOffset(3000), QueueOffset(3000)));
    assert!(cursor.inflight.is_empty());
    // Pop two messages with the same visibility deadline as before the reset, and defer a third.
    let part =
        wire::QueuePop { held: vec![3002], ..commands::new_messages(3000, 3003, &[3000, 3001]) };
    let new = setup::pop(&mut replica, 2, part);
    assert_eq!((setup::offsets(&new), new[0].attempt), (vec![3000, 3001], 1));
    let reply = setup::apply_one(&mut replica, 3, commands::ack(&old[3001]));
    assert_eq!(reply, CommandReply::Rejected(ApplyError::ReceiptExpired));
    assert_eq!(setup::cursor(&replica).inflight.len(), 3);
    // The records that the reset discarded are freed from memory gradually, with each later log
    // entry. That must not remove the new records.
    for _ in 0..10 {
        setup::apply_one(&mut replica, 4, commands::trim(0));
    }
    let before = setup::consumer_states(&replica);
    replica.reload();
    assert_eq!(setup::consumer_states(&replica), before);
}

/// A replica that has not restarted still holds the in-flight records from before the reset in
/// memory. They must not affect any reply.
#[test]
fn restart_after_reset_does_not_change_replies_or_state() {
    let mut replicas = [false, true].map(|restarts| {
        let mut replica = setup::replica_with_group(commands::group("g", 2));
        setup::apply_one(&mut replica, 2, commands::send_many(setup::MANY));
        let all = commands::new_messages(0, setup::MANY, &(0..setup::MANY).collect::<Vec<_>>());
        setup::apply_one(&mut replica, 2, auto_renewed_pop(1_000, all));
        setup::apply_one(&mut replica, 2, commands::reset_offset(4_000));
        if restarts {
            replica.reload();
        }
        replica
    });
    let mut apply = |time_ms: u64, commands: &[Command]| {
        let [running, restarted] = replicas.each_mut().map(|replica| {
            let replies = replica.apply(time_ms, commands);
            (replies, replica.applied)
        });
        assert_eq!(running, restarted, "replicas diverged on {commands:?}");
        running.0
    };

    // Reuse the client ID, attempt ID and visibility deadline from before the reset.
    let part = wire::QueuePop {
        held: vec![4_008, 4_009],
        ..commands::new_messages(4_000, 4_010, &(4_000..4_008).collect::<Vec<_>>())
    };
    let popped = setup::expect_popped(apply(3, &[auto_renewed_pop(1_000, part)]).remove(0));
    assert_eq!(popped.len(), 8);
    let [renewed, abandoned] = [0, 1].map(|index| commands::receipt(&popped[index]));
    let renew = Command::Renew(wire::Renew {
        receipts: vec![renewed, wire::Receipt { offset: 4_500, ..renewed }],
        visible_at_ms: 5_000,
        abandoned: vec![abandoned],
        lost: Vec::new(),
        messages_out: 0,
    });
    let reread = wire::QueuePop { reread: vec![4_002, 4_500], ..Default::default() };
    let attempts = |max_attempts| {
        let name = "g".to_owned();
        let update = wire::UpdateGroup {
            name,
            settings: Some(wire::GroupSettings { max_attempts, ..Default::default() }),
        };
        Command::UpdateGroup(update)
    };
    let replies = apply(
        4,
        &[
            renew,
            auto_renewed_pop(1_000, reread),
            attempts(Some(1)),
            commands::ack(&popped[3]),
            commands::change_invisible(&popped[4], 900),
            commands::dead_letter(&popped[5], false),
            attempts(Some(3)),
        ],
    );
    assert_eq!(setup::offsets(&setup::expect_popped(replies[1].clone())), [4_002]);
    let release = || commands::release_client("c", 1_000);
    let redeliver = Command::Pop(commands::pop(
        9_000,
        vec![commands::redeliveries(&(4_000..setup::MANY).collect::<Vec<_>>())],
    ));
    let replies = apply(1_000, &[release(), release(), redeliver]);
    // The first release covers five of the eight popped messages. It excludes the acknowledged
    // message, the dead-lettered message, and the message whose invisible time was changed.
    let released = [5, 0].map(|count| CommandReply::Processed { count });
    assert_eq!(replies[..2], released);
    let redelivered = setup::expect_popped(replies[2].clone());
    assert_eq!(
        setup::offsets(&redelivered),
        [4_000, 4_001, 4_002, 4_004, 4_006, 4_007, 4_008, 4_009]
    );
    apply(1_001, &[commands::dead_letter(&redelivered[0], true), commands::reset_offset(4_500)]);
    for _ in 0..10 {
        apply(1_002, &[commands::trim(0)]);
    }
    let [running, restarted] = replicas.each_ref().map(setup::consumer_states);
    assert_eq!(running, restarted);
}

/// Returns a pop command whose messages stay invisible while client `c` is alive. All these
/// commands have the same attempt ID, which identifies the retries of one receive request.
fn auto_renewed_pop(visible_at_ms: u64, part: wire::QueuePop) -> Command {
    Command::Pop(wire::Pop {
        renew_client_id: "c".to_owned(),
        attempt_hash: 9,
        ..commands::pop(visible_at_ms, vec![part])
    })
}

#[test]
fn pending_reset_ignores_commits_until_one_confirms_it() {
    let mut replica = replica_with_inflight(commands::fifo_group("g", 3));
    let queues = |offset| vec![wire::QueueOffset { queue_id: 0, offset }];
    let reset = wire::SetOffsets {
        group_id: 1,
        topic_id: 1,
        queues: queues(1),
        is_reset: true,
        reset_index: None,
    };
    let index = replica.next_index();
    setup::apply_one(&mut replica, 4, Command::SetOffsets(reset));
    for (offset, reset_index, expected) in [(4, 0, 1), (4, index - 1, 1), (0, index, 1), (3, 0, 3)]
    {
        replica.reload();
        let commit = wire::CommitOffsets {
            group_id: 1,
            topic_id: 1,
            queues: queues(offset),
            reset_index,
            is_start: false,
        };
        setup::apply_one(&mut replica, 5, Command::CommitOffsets(commit));
        assert_eq!(setup::cursor(&replica).next_offset, QueueOffset(expected));
    }
    replica.reload();
    let state = replica.state.read();
    let consumer_state = state.consumer_states.get(&GroupTopic::new(GroupId(1), TopicId(1)));
    let reset = consumer_state.unwrap().queues.values().next().unwrap().reset.unwrap();
    assert_eq!((reset.index.get(), reset.offset, reset.is_pending), (index, QueueOffset(1), false));
}

#[test]
fn rewinding_commit_does_not_undo_a_later_reset() {
    let mut replica = replica_with_inflight(commands::fifo_group("g", 3));
    let set = |offset, reset_index: Option<u64>| {
        let queues = vec![wire::QueueOffset { queue_id: 0, offset }];
        let is_reset = reset_index.is_none();
        Command::SetOffsets(wire::SetOffsets {
            group_id: 1,
            topic_id: 1,
            queues,
            is_reset,
            reset_index,
        })
    };
    let index = replica.next_index();
    setup::apply_one(&mut replica, 4, set(1, None));
    for (offset, reset_index, expected) in [(3, 0, 1), (0, index - 1, 1), (0, index, 0)] {
        setup::apply_one(&mut replica, 5, set(offset, Some(reset_index)));
        assert_eq!(setup::cursor(&replica).next_offset, QueueOffset(expected));
    }
    let rewound_at = replica.next_index() - 1;
    replica.reload();
    let state = replica.state.read();
    let consumer_state = state.consumer_states.get(&GroupTopic::new(GroupId(1), TopicId(1)));
    let cursor = consumer_state.unwrap().queues.values().next().unwrap();
    assert_eq!(cursor.last_reset_index.unwrap().get(), rewound_at);
    assert_eq!(cursor.reset.unwrap().index.get(), index);
}

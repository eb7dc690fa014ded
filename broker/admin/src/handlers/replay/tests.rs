//! Tests of the replay of single commands.

use super::*;

const IDS: GroupTopic = GroupTopic::new(GroupId(1), TopicId(2));

/// Returns an empty history for a message that entry 10 stored at offset 5 of queue 0.
fn history() -> History {
    let entry = IndexEntry { log_index: LogIndex(10), length: 1, ..Default::default() };
    let position =
        QueuePosition { topic_id: IDS.topic, queue_id: QueueId(0), offset: QueueOffset(5), entry };
    History::new(Names::default(), b"id", vec![position])
}

#[test]
fn client_cannot_forge_a_retry_with_a_message_id_that_names_the_position() {
    let copy = |message_id: &str| {
        let message = wire::Message { message_id: message_id.to_owned(), ..Default::default() };
        NewMessage {
            message_id: "2-0-5-0".into(),
            record: Record::new(message).bytes().clone(),
            ..NewMessage::default()
        }
    };
    assert!(!history().send_back(IDS.group, &copy("2-0-5-0")));
    assert!(history().send_back(IDS.group, &copy("id")));
}

fn pop(part: wire::QueuePop, visible_at_ms: u64, renew: &str) -> Command {
    Command::Pop(wire::Pop {
        prefetches: false,
        group_id: IDS.group.get(),
        topic_id: IDS.topic.get(),
        queues: vec![part],
        visible_at_ms,
        renew_client_id: renew.to_owned(),
        client_id: "c".to_owned(),
        attempt_hash: 0,
        filter_hash: 0,
        imported_attempts: 0,
    })
}

fn first_delivery(from_offset: u64, next_offset: u64) -> wire::QueuePop {
    let taken = (from_offset..next_offset).collect();
    wire::QueuePop { from_offset, next_offset, taken, ..Default::default() }
}

fn redelivery() -> wire::QueuePop {
    wire::QueuePop { again: vec![5], ..Default::default() }
}

/// Returns the receipt of the delivery made by the first command of entry `log_index`.
fn receipt(log_index: u64) -> wire::Receipt {
    let nonce = log_index * command::COMMANDS_MAX as u64;
    wire::Receipt {
        group_id: IDS.group.get(),
        topic_id: IDS.topic.get(),
        queue_id: 0,
        offset: 5,
        nonce,
    }
}

/// Replays each (time, command) pair as one entry. Returns the kind and attempt of each event.
fn replay(commands: Vec<(u64, Command)>) -> Vec<(Kind, u32)> {
    let mut history = history();
    for (log_index, (time_ms, command)) in (11..).zip(commands) {
        history.replay_entry(LogIndex(log_index), time_ms, &[(0, command)]);
    }
    history.into_events().iter().map(|event| (event.kind(), event.attempt)).collect()
}

#[test]
fn delivery_after_a_failed_prediction_is_reported() {
    let predicted = wire::QueuePop { predicted_tags: vec![0], ..first_delivery(4, 5) };
    let commands = vec![(100, pop(predicted, 200, "")), (100, pop(first_delivery(4, 6), 200, ""))];
    assert_eq!(replay(commands), [(Kind::Delivered, 1)]);
}

#[test]
fn commands_without_effect_produce_no_events() {
    let ack = |log_index| {
        Command::Ack(wire::Ack {
            receipt: Some(receipt(log_index)),
            filtered: false,
            expired: false,
        })
    };
    let commands = vec![
        (100, pop(first_delivery(0, 3), 200, "")),
        // This pop is stale after a leader change: it does not start at the cursor.
        (100, pop(first_delivery(4, 8), 200, "")),
        (100, pop(first_delivery(3, 8), 200, "")),
        // The message is still invisible.
        (199, pop(redelivery(), 300, "")),
        (200, pop(redelivery(), 300, "")),
        (201, ack(13)),
        (202, ack(15)),
        // A duplicate acknowledgement has no effect.
        (203, ack(15)),
    ];
    let expected =
        [(Kind::Delivered, 1), (Kind::Delivered, 2), (Kind::TooLate, 2), (Kind::Acked, 2)];
    assert_eq!(replay(commands), expected);
}

#[test]
fn receipt_proves_a_delivery_that_the_replay_had_rejected() {
    let ack =
        Command::Ack(wire::Ack { receipt: Some(receipt(12)), filtered: false, expired: false });
    // The first pop was stale, which the replay cannot know.
    let stale = pop(first_delivery(4, 8), 200, "");
    let real = pop(first_delivery(3, 8), 200, "");
    let events = replay(vec![(100, stale), (100, real), (101, ack)]);
    assert_eq!(events.last(), Some(&(Kind::Acked, 1)));
}

#[test]
fn acknowledgement_by_the_leader_is_reported_as_filtering() {
    let ack =
        Command::Ack(wire::Ack { receipt: Some(receipt(11)), filtered: true, expired: false });
    let events = replay(vec![(1, pop(first_delivery(0, 8), 9, "")), (2, ack)]);
    assert_eq!(events.last(), Some(&(Kind::Filtered, 1)));
}

#[test]
fn transaction_acknowledges_a_message_unless_it_is_delivered_again() {
    let commit = |log_index| {
        let header =
            wire::CommitHeader { receipts: vec![receipt(log_index)], ..Default::default() };
        Command::Commit(command::Commit { header, sends: Vec::new() })
    };
    let first = pop(first_delivery(0, 8), 9, "");
    let second = pop(redelivery(), 20, "");
    let events = replay(vec![(1, first), (2, commit(11)), (10, second), (11, commit(13))]);
    assert_eq!(events, [(Kind::Delivered, 1), (Kind::Delivered, 2), (Kind::Acked, 2)]);
}

#[test]
fn returned_message_is_visible_at_once() {
    let release = wire::Release { failed: vec![receipt(11)], ..Default::default() };
    let first = pop(first_delivery(0, 8), 900, "");
    let second = pop(redelivery(), 900, "");
    let events = replay(vec![(1, first), (2, Command::Release(release)), (3, second)]);
    assert_eq!(events, [(Kind::Delivered, 1), (Kind::Returned, 1), (Kind::Delivered, 2)]);
}

#[test]
fn commits_are_distinguished_from_starts_and_resets() {
    let queues = |offset| vec![wire::QueueOffset { queue_id: 0, offset }];
    let group_id = IDS.group.get();
    let topic_id = IDS.topic.get();
    let commit = |offset, reset_index, is_start| {
        let queues = queues(offset);
        let commit = wire::CommitOffsets { group_id, topic_id, queues, reset_index, is_start };
        (1, Command::CommitOffsets(commit))
    };
    let reset = |offset| {
        let queues = queues(offset);
        let is_reset = true;
        let set = wire::SetOffsets { group_id, topic_id, queues, is_reset, reset_index: None };
        (1, Command::SetOffsets(set))
    };
    let started = (Kind::StartedAfter, 0);
    let was_reset = (Kind::OffsetReset, 0);
    assert_eq!(replay(vec![commit(6, 0, true), commit(9, 0, false)]), [started]);
    // A commit has no effect until it confirms the reset in entry 12.
    let unconfirmed = || vec![commit(6, 0, true), reset(0), commit(9, 0, false)];
    assert_eq!(replay(unconfirmed()), [started, was_reset]);
    let confirmed = unconfirmed().into_iter().chain([commit(9, 12, false)]).collect();
    assert_eq!(replay(confirmed), [started, was_reset, (Kind::OffsetCommitted, 0)]);
}

#[test]
fn suspended_message_is_redelivered_as_the_same_attempt() {
    let change = |suspended| {
        let receipt = Some(receipt(11));
        let change = wire::ChangeInvisible { receipt, visible_at_ms: 5, suspended };
        let commands = vec![
            (1, pop(first_delivery(0, 8), 9, "")),
            (2, Command::ChangeInvisible(change)),
            (5, pop(redelivery(), 9, "")),
        ];
        replay(commands).last().copied()
    };
    assert_eq!(change(true), Some((Kind::Delivered, 1)));
    assert_eq!(change(false), Some((Kind::Delivered, 2)));
}

#[test]
fn retried_invisible_time_change_keeps_the_same_receipt() {
    let change = |log_index, visible_at_ms| {
        let receipt = Some(receipt(log_index));
        Command::ChangeInvisible(wire::ChangeInvisible { receipt, visible_at_ms, suspended: false })
    };
    let commands = vec![
        (1, pop(first_delivery(0, 8), 9, "")),
        (2, change(11, 19)),
        (3, change(11, 29)),
        (
            28,
            Command::Ack(wire::Ack { receipt: Some(receipt(12)), filtered: false, expired: false }),
        ),
    ];
    let changed = (Kind::InvisibleChanged, 1);
    assert_eq!(replay(commands), [(Kind::Delivered, 1), changed, changed, (Kind::Acked, 1)]);
    let late =
        vec![(1, pop(first_delivery(0, 8), 9, "")), (2, change(11, 19)), (19, change(11, 29))];
    assert_eq!(replay(late), [(Kind::Delivered, 1), changed, (Kind::TooLate, 1)]);
}

#[test]
fn unmatched_messages_are_skipped_and_deferred_ones_delivered_later() {
    let unwanted = wire::QueuePop { taken: Vec::new(), ..first_delivery(0, 8) };
    assert_eq!(replay(vec![(1, pop(unwanted, 9, ""))]), [(Kind::Filtered, 0)]);
    let deferred = wire::QueuePop { held: vec![5], ..first_delivery(0, 8) };
    let commands = vec![(1, pop(deferred, 9, "")), (2, pop(redelivery(), 9, ""))];
    assert_eq!(replay(commands), [(Kind::HeldBack, 0), (Kind::Delivered, 1)]);
}

#[test]
fn consecutive_renewals_are_merged_into_one_event() {
    let renew = |visible_at_ms| {
        Command::Renew(wire::Renew {
            receipts: vec![receipt(11)],
            visible_at_ms,
            ..Default::default()
        })
    };
    let release = Command::ReleaseClient(wire::ReleaseClient {
        group_id: 0,
        client_id: "c".to_owned(),
        visible_at_ms: 20,
    });
    let dead_letter = wire::DeadLetter { receipt: Some(receipt(11)), exhausted: true };
    let mut history = history();
    let commands = [
        pop(first_delivery(0, 8), 10, "c"),
        renew(12),
        renew(14),
        release,
        renew(16),
        Command::DeadLetter(dead_letter),
    ];
    for (log_index, command) in (11..).zip(commands) {
        history.replay_entry(LogIndex(log_index), log_index, &[(0, command)]);
    }
    let events = history.into_events();
    let kinds: Vec<Kind> = events.iter().map(wire::HistoryEvent::kind).collect();
    assert_eq!(kinds, [Kind::Delivered, Kind::Renewed, Kind::Released, Kind::DeadLettered]);
    assert_eq!((events[1].count, events[1].until_ms, events[2].until_ms), (2, 14, 20));
}

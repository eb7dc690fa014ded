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

/// Replays each (time, command) pair as one entry, starting with entry 11.
fn history_of(commands: Vec<(u64, Command)>) -> History {
    let mut history = history();
    for (log_index, (time_ms, command)) in (11..).zip(commands) {
        history.replay_entry(LogIndex(log_index), LogTime(time_ms), &[(0, command)]);
    }
    history
}

/// Returns the kind and attempt of each event.
fn events(history: History) -> Vec<(Kind, u32)> {
    history.into_events().iter().map(|event| (event.kind(), event.attempt)).collect()
}

fn replay(commands: Vec<(u64, Command)>) -> Vec<(Kind, u32)> {
    events(history_of(commands))
}

fn ack(log_index: u64) -> Command {
    Command::Ack(wire::Ack { receipt: Some(receipt(log_index)), ..Default::default() })
}

fn commit(log_index: u64) -> Command {
    let header = wire::CommitHeader { receipts: vec![receipt(log_index)], ..Default::default() };
    Command::Commit(command::Commit { header, sends: Vec::new() })
}

const KEY: Key = (0, IDS.group);
const SELECTED: (Kind, u32) = (Kind::Selected, 0);

#[test]
fn fifo_message_that_the_state_machine_deferred_is_not_reported_as_delivered() {
    let deferred = (100, pop(first_delivery(0, 8), 900, ""));
    assert_eq!(replay(vec![deferred.clone()]), [SELECTED]);
    let commands = vec![deferred, (101, pop(redelivery(), 900, "")), (102, ack(12))];
    assert_eq!(replay(commands), [SELECTED, (Kind::Delivered, 0), (Kind::Acked, 0)]);
}

#[test]
fn changed_invisible_time_is_a_failure_only_for_a_push_consumer() {
    for (owner, is_failure, cause) in [("", false, Cause::Postponed), ("c", true, Cause::Rejected)]
    {
        let change = wire::ChangeInvisible {
            receipt: Some(receipt(11)),
            visible_at_ms: 5,
            ..Default::default()
        };
        let exhausted = wire::DeadLetter { receipt: Some(receipt(12)), exhausted: true };
        let events = history_of(vec![
            (1, pop(first_delivery(0, 8), 900, owner)),
            (2, Command::ChangeInvisible(change)),
            (9, Command::DeadLetter(exhausted)),
        ])
        .into_events();
        assert_eq!((events[1].is_failure, events[2].cause()), (is_failure, cause), "{events:?}");
    }
}

#[test]
fn failed_prediction_is_not_reported_as_delivered() {
    let predicted = wire::QueuePop { predicted_tags: vec![0], ..first_delivery(5, 6) };
    let real = first_delivery(4, 6);
    let commands = vec![(100, pop(predicted, 200, "")), (100, pop(real, 200, "")), (101, ack(12))];
    assert_eq!(replay(commands), [SELECTED, (Kind::Delivered, 1), (Kind::Acked, 1)]);
}

#[test]
fn stale_pop_is_not_reported_as_delivered() {
    let stale = || (100, pop(first_delivery(4, 8), 200, ""));
    let real = || (100, pop(first_delivery(3, 8), 200, ""));
    let delivered = (Kind::Delivered, 1);
    let acked = (Kind::Acked, 1);
    assert_eq!(replay(vec![stale(), real(), (101, ack(12))]), [SELECTED, delivered, acked]);
    assert_eq!(replay(vec![real(), stale(), (101, ack(11))]), [delivered, SELECTED, acked]);
}

#[test]
fn message_that_never_reached_the_consumer_is_not_reported_as_delivered() {
    let after = |command| replay(vec![(1, pop(first_delivery(0, 8), 9, "c")), (2, command)]);
    let lost = wire::Renew { lost: vec![receipt(11)], ..Default::default() };
    assert_eq!(after(Command::Renew(lost)), [SELECTED]);
    let receipt = Some(receipt(11));
    let filtered = wire::Ack { receipt, filtered: true, expired: false };
    assert_eq!(after(Command::Ack(filtered)), [SELECTED, (Kind::Filtered, 1)]);
    let unreadable = wire::ChangeInvisible { receipt, undelivered: true, ..Default::default() };
    assert_eq!(
        after(Command::ChangeInvisible(unreadable)),
        [SELECTED, (Kind::InvisibleChanged, 1)]
    );
}

#[test]
fn unproven_selection_is_not_reported_as_released() {
    let release = wire::ReleaseClient { client_id: "c".to_owned(), ..Default::default() };
    let commands =
        vec![(1, pop(first_delivery(0, 8), 9, "c")), (2, Command::ReleaseClient(release))];
    assert_eq!(replay(commands), [SELECTED]);
}

#[test]
fn current_state_proves_the_attempt_but_no_delivery() {
    let mut history =
        history_of(vec![(1, pop(first_delivery(0, 8), 9, "")), (9, pop(redelivery(), 20, ""))]);
    let nonce = receipt(12).nonce;
    let record = wire::InflightRecord { attempt: 2, nonce, ..Default::default() };
    history.confirm_delivery(KEY, raftmq_state::Delivery::from(record).inflight().unwrap());
    assert_eq!(events(history), [SELECTED, (Kind::Selected, 2)]);
}

#[test]
fn late_acknowledgement_proves_its_delivery_and_a_repeated_one_is_not_listed() {
    let commands = vec![
        (100, pop(first_delivery(0, 8), 200, "")),
        (200, ack(11)),
        (200, pop(redelivery(), 300, "")),
        (202, ack(13)),
        (203, ack(13)),
    ];
    let expected =
        [(Kind::Delivered, 1), (Kind::TooLate, 1), (Kind::Delivered, 2), (Kind::Acked, 2)];
    assert_eq!(replay(commands), expected);
}

#[test]
fn acknowledgement_of_a_delivery_that_may_have_been_replaced_is_only_a_request() {
    let commands = vec![
        (1, pop(first_delivery(0, 8), 9, "c")),
        (9, pop(redelivery(), 20, "d")),
        (10, ack(11)),
    ];
    assert_eq!(replay(commands), [(Kind::Delivered, 1), SELECTED, (Kind::AckRequested, 0)]);
}

#[test]
fn commit_is_an_acknowledgement_only_if_nothing_else_explains_the_state() {
    let when_passed = |later: Vec<(u64, Command)>| {
        let first = vec![(1, pop(first_delivery(0, 8), 9, "")), (2, commit(11))];
        let mut history = history_of([first, later].concat());
        history.confirm_passed(KEY);
        let end = history.end(0, IDS.group).map(wire::HistoryEvent::kind);
        (events(history)[1].0, end)
    };
    assert_eq!(when_passed(Vec::new()), (Kind::Acked, Some(Kind::Acked)));
    let redelivered = vec![(10, pop(redelivery(), 20, "")), (11, commit(13))];
    assert_eq!(when_passed(redelivered), (Kind::AckRequested, Some(Kind::Acked)));
    let exhausted = wire::DeadLetter { receipt: Some(receipt(11)), exhausted: true };
    assert_eq!(when_passed(vec![(10, Command::DeadLetter(exhausted))]), (Kind::AckRequested, None));
    let reset = wire::SetOffsets {
        group_id: IDS.group.get(),
        topic_id: IDS.topic.get(),
        queues: vec![wire::QueueOffset { queue_id: 0, offset: 8 }],
        is_reset: true,
        reset_index: None,
    };
    assert_eq!(when_passed(vec![(3, Command::SetOffsets(reset))]), (Kind::AckRequested, None));
}

#[test]
fn acknowledgement_during_a_move_is_only_a_request() {
    let export =
        wire::ExportTopic { topic: Names::default().topic(IDS.topic), ..Default::default() };
    let commands = vec![
        (1, pop(first_delivery(0, 8), 9, "")),
        (2, Command::ExportTopic(export)),
        (3, ack(11)),
    ];
    assert_eq!(replay(commands), [(Kind::Delivered, 1), (Kind::AckRequested, 0)]);
}

#[test]
fn returned_message_is_visible_at_once() {
    let release = wire::Release { failed: vec![receipt(11)], ..Default::default() };
    let first = pop(first_delivery(0, 8), 900, "");
    let second = pop(redelivery(), 900, "");
    let events =
        replay(vec![(1, first), (2, Command::Release(release)), (3, second), (4, ack(13))]);
    assert_eq!(events[..3], [(Kind::Delivered, 1), (Kind::Returned, 1), (Kind::Delivered, 2)]);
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
        let change =
            wire::ChangeInvisible { receipt, visible_at_ms: 5, suspended, undelivered: false };
        let commands = vec![
            (1, pop(first_delivery(0, 8), 9, "")),
            (2, Command::ChangeInvisible(change)),
            (5, pop(redelivery(), 9, "")),
            (6, ack(13)),
        ];
        replay(commands)[2]
    };
    assert_eq!(change(true), (Kind::Delivered, 1));
    assert_eq!(change(false), (Kind::Delivered, 2));
}

#[test]
fn retried_invisible_time_change_keeps_the_same_receipt() {
    let change = |log_index, visible_at_ms| {
        let receipt = Some(receipt(log_index));
        Command::ChangeInvisible(wire::ChangeInvisible {
            receipt,
            visible_at_ms,
            ..Default::default()
        })
    };
    let commands = vec![
        (1, pop(first_delivery(0, 8), 9, "")),
        (2, change(11, 19)),
        (3, change(11, 29)),
        (28, ack(12)),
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
    let deferred = wire::QueuePop { held: vec![5], taken: Vec::new(), ..first_delivery(0, 8) };
    let commands = vec![(1, pop(deferred, 9, "")), (2, pop(redelivery(), 9, "")), (3, ack(12))];
    assert_eq!(replay(commands), [(Kind::HeldBack, 0), (Kind::Delivered, 1), (Kind::Acked, 1)]);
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
        history.replay_entry(LogIndex(log_index), LogTime(log_index), &[(0, command)]);
    }
    let events = history.into_events();
    let kinds: Vec<Kind> = events.iter().map(wire::HistoryEvent::kind).collect();
    assert_eq!(kinds, [Kind::Selected, Kind::Renewed, Kind::Released, Kind::DeadLettered]);
    assert_eq!((events[1].count, events[1].until_ms, events[2].until_ms), (2, 14, 20));
}

//! Formats the delivery history of a message for `raftmq message find --history`.

use raftmq_proto::raftmq::MessagePlace;
use raftmq_proto::raftmq::history_event::{Cause, Kind};
use raftmq_proto::raftmq::{HistoryEvent, MessageHistoryResponse};

use crate::output;

/// Formats the history with one line per event.
pub fn text(history: &MessageHistoryResponse) -> String {
    let events = history.events.iter().map(|event| format!("  {}", event_text(event)));
    let mut text = output::lines(events);
    if history.is_truncated {
        text += &format!(
            "  the history is truncated at {}, after scanning {} entries ({})\n",
            output::time_ms(history.read_until_ms),
            history.read_entries,
            output::bytes(history.read_bytes)
        );
    }
    text
}

fn event_name(event: &HistoryEvent) -> &'static str {
    match event.kind() {
        Kind::Stored if event.half => "stored in a transaction",
        Kind::Stored if event.until_ms > 0 => "stored, delayed",
        Kind::Stored => "stored",
        Kind::Due => "due",
        Kind::Committed => "committed",
        Kind::Selected => "selected for a consumer",
        Kind::Delivered => "handed out",
        Kind::Repeated => "handed out again to the same attempt",
        Kind::HeldBack => "held back",
        Kind::Filtered => "filtered out",
        Kind::AckRequested => "acknowledgement requested",
        Kind::Acked => "acknowledged",
        Kind::InvisibleChanged if event.is_failure => "failed",
        Kind::InvisibleChanged => "invisible time changed",
        Kind::Renewed => "renewed",
        Kind::Released => "released",
        Kind::Returned => "returned to the queue",
        Kind::Expired => "expired",
        Kind::TooLate => "receipt came too late",
        Kind::DeadLettered => match event.cause() {
            Cause::Unspecified => "dead-lettered",
            Cause::Rejected => "dead-lettered after a rejection",
            Cause::TimedOut | Cause::Postponed => "dead-lettered without an acknowledgement",
            Cause::Disconnected => "dead-lettered after its consumer left",
            Cause::FilterAbsent => "dead-lettered because no member uses its filter",
        },
        Kind::BecameDeadLetter => "stored as a dead letter",
        Kind::Redriven => "redriven",
        Kind::OffsetReset => "offset reset",
        Kind::OffsetCommitted => "offset committed",
        Kind::StartedAfter => "group started after it",
        Kind::SentBack => "sent back for a retry",
    }
}

fn event_text(event: &HistoryEvent) -> String {
    let time = match event.time_ms {
        0 => "before the retained log".to_owned(),
        time_ms => output::time_ms(time_ms),
    };
    let mut text = format!("{time:<24}  {}", event_name(event));
    if event.attempt > 0 {
        text += &format!(", attempt {}", event.attempt);
    }
    if event.count > 1 {
        text += &format!(", {} times", event.count);
    }
    if event.until_ms > 0 {
        text += &format!(", until {}", output::time_ms(event.until_ms));
    }
    if matches!(event.kind(), Kind::OffsetReset | Kind::OffsetCommitted | Kind::StartedAfter) {
        text += &format!(", next offset {}", event.cursor);
    }
    if !event.group.is_empty() {
        text += &format!("  group {}", event.group);
    }
    if !event.client_id.is_empty() {
        text += &format!("  client {}", event.client_id);
    }
    if let Some(place) = &event.place {
        text += &format!("  ({})", place_text(place));
    }
    text
}

/// Formats the position of a message. A message that has not entered a queue, such as a delayed
/// message that is not due yet, has only a topic.
pub fn place_text(place: &MessagePlace) -> String {
    match place.offset {
        u64::MAX => place.topic.clone(),
        offset => format!("{} queue {} offset {offset}", place.topic, place.queue_id),
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::MessagePlace;

    use super::*;

    #[test]
    fn each_event_is_formatted_as_one_line() {
        let position = MessagePlace { topic: "t".into(), queue_id: 3, offset: 7 };
        let mut event = HistoryEvent {
            time_ms: 1_609_459_200_000,
            place: Some(position),
            group: "g".into(),
            attempt: 2,
            client_id: "c@1".into(),
            until_ms: 1_609_459_210_000,
            ..HistoryEvent::default()
        };
        event.set_kind(Kind::Delivered);
        let response = MessageHistoryResponse { events: vec![event], ..Default::default() };
        assert_eq!(
            text(&response),
            "  2021-01-01T00:00:00Z      handed out, attempt 2, until 2021-01-01T00:00:10Z  \
             group g  client c@1  (t queue 3 offset 7)\n"
        );
        let response = MessageHistoryResponse { is_truncated: true, ..response };
        assert!(text(&response).contains("is truncated at 1970-01-01T00:00:00Z"));
    }
}

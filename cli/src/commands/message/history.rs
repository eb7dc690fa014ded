//! Formats the delivery history of a message for `raftmq message find --history`.

use raftmq_proto::raftmq::MessagePlace;
use raftmq_proto::raftmq::history_event::Kind;
use raftmq_proto::raftmq::{HistoryEvent, MessageHistoryResponse};
use serde::Serialize;

use crate::output;

/// The events of one message, in log order.
#[derive(Serialize)]
pub struct HistoryView {
    events: Vec<EventView>,
    /// The time up to which the log was scanned, if the scan limit truncated the history.
    #[serde(skip_serializing_if = "Option::is_none")]
    cut_at: Option<String>,
    read_entries: u64,
    read_bytes: u64,
}

#[derive(Serialize)]
struct EventView {
    /// The time of the event, or `None` if the log no longer contains its entry.
    time: Option<String>,
    log_index: u64,
    event: &'static str,
    #[serde(flatten)]
    place: Option<PositionView>,
    #[serde(skip_serializing_if = "String::is_empty")]
    group: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    attempt: Option<u32>,
    #[serde(skip_serializing_if = "String::is_empty")]
    client_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    count: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    cursor: Option<u64>,
}

impl From<MessageHistoryResponse> for HistoryView {
    fn from(response: MessageHistoryResponse) -> Self {
        Self {
            cut_at: response.is_truncated.then(|| output::time_ms(response.read_until_ms)),
            events: response.events.into_iter().map(EventView::from).collect(),
            read_entries: response.read_entries,
            read_bytes: response.read_bytes,
        }
    }
}

impl From<HistoryEvent> for EventView {
    fn from(event: HistoryEvent) -> Self {
        let kind = event.kind();
        Self {
            time: (event.time_ms > 0).then(|| output::time_ms(event.time_ms)),
            log_index: event.log_index,
            event: match kind {
                Kind::Stored if event.half => "stored in a transaction",
                Kind::Stored if event.until_ms > 0 => "stored, delayed",
                Kind::Stored => "stored",
                Kind::Due => "due",
                Kind::Committed => "committed",
                Kind::Delivered => "handed out",
                Kind::Repeated => "handed out again to the same attempt",
                Kind::HeldBack => "held back",
                Kind::Filtered => "filtered out",
                Kind::Acked => "acknowledged",
                Kind::InvisibleChanged => "invisible time changed",
                Kind::Renewed => "renewed",
                Kind::Released => "released",
                Kind::TooLate => "receipt came too late",
                Kind::DeadLettered => "dead-lettered",
                Kind::BecameDeadLetter => "stored as a dead letter",
                Kind::Redriven => "redriven",
                Kind::OffsetReset => "offset reset",
                Kind::OffsetCommitted => "offset committed",
                Kind::StartedAfter => "group started after it",
                Kind::SentBack => "sent back for a retry",
            },
            place: event.place.map(PositionView::from),
            group: event.group,
            attempt: (event.attempt > 0).then_some(event.attempt),
            client_id: event.client_id,
            until: (event.until_ms > 0).then(|| output::time_ms(event.until_ms)),
            count: (event.count > 1).then_some(event.count),
            cursor: matches!(kind, Kind::OffsetReset | Kind::OffsetCommitted | Kind::StartedAfter)
                .then_some(event.cursor),
        }
    }
}

impl HistoryView {
    /// Formats the history with one line per event.
    pub fn text(&self) -> String {
        let mut text = output::lines(self.events.iter().map(|event| format!("  {}", event.text())));
        if let Some(time) = &self.cut_at {
            text += &format!(
                "  the history is truncated at {time}, after scanning {} entries ({})\n",
                self.read_entries,
                output::bytes(self.read_bytes)
            );
        }
        text
    }
}

impl EventView {
    fn text(&self) -> String {
        let time = self.time.as_deref().unwrap_or("before the retained log");
        let mut text = format!("{time:<24}  {}", self.event);
        if let Some(attempt) = self.attempt {
            text += &format!(", attempt {attempt}");
        }
        if let Some(count) = self.count {
            text += &format!(", {count} times");
        }
        if let Some(until) = &self.until {
            text += &format!(", until {until}");
        }
        if let Some(cursor) = self.cursor {
            text += &format!(", next offset {cursor}");
        }
        if !self.group.is_empty() {
            text += &format!("  group {}", self.group);
        }
        if !self.client_id.is_empty() {
            text += &format!("  client {}", self.client_id);
        }
        if let Some(position) = &self.place {
            text += &format!("  ({})", position.text());
        }
        text
    }
}

/// The position of a message. The queue and offset are `None` for a message that has not entered a
/// queue, such as a delayed message that is not due yet.
#[derive(Serialize)]
pub struct PositionView {
    pub topic: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_id: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_offset: Option<u64>,
}

impl From<MessagePlace> for PositionView {
    fn from(position: MessagePlace) -> Self {
        let in_queue = position.offset != u64::MAX;
        Self {
            topic: position.topic,
            queue_id: in_queue.then_some(position.queue_id),
            queue_offset: in_queue.then_some(position.offset),
        }
    }
}

impl PositionView {
    pub fn text(&self) -> String {
        match (self.queue_id, self.queue_offset) {
            (Some(queue_id), Some(offset)) => {
                format!("{} queue {queue_id} offset {offset}", self.topic)
            }
            _ => self.topic.clone(),
        }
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
            HistoryView::from(response.clone()).text(),
            "  2021-01-01T00:00:00Z      handed out, attempt 2, until 2021-01-01T00:00:10Z  \
             group g  client c@1  (t queue 3 offset 7)\n"
        );
        let response = MessageHistoryResponse { is_truncated: true, ..response };
        assert!(
            HistoryView::from(response).text().contains("is truncated at 1970-01-01T00:00:00Z")
        );
    }
}

//! The metrics of a run that matter to an application.

use std::collections::{HashMap, HashSet};

use serde::Serialize;

use crate::check::{Checker, Finding, HistoryView, Verdict};
use crate::event::{Action, Event, Phase};

/// The totals of a run, across all topics.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Totals {
    /// The number of messages whose send was acknowledged.
    pub acknowledged: usize,
    /// The number of distinct messages that each consumer group received, summed over the groups.
    pub delivered: usize,
    /// The number of acknowledged messages that are missing, or `None` if it is unknown.
    pub lost: Option<u64>,
    /// The number of times that a message was stored twice or redelivered without cause.
    pub duplicates: u64,
    /// The number of violations of the order of a queue or a message group.
    pub reordered: u64,
    /// The number of repeated deliveries, including the retries that a consumer requested.
    pub redeliveries: usize,
    /// The number of send requests that failed or timed out, even if a retry succeeded.
    pub failed_sends: usize,
    /// The number of messages for which no send was acknowledged.
    pub unacknowledged: usize,
    /// The error of the last failed send.
    pub last_send_error: Option<String>,
    /// The longest time for which a producer waited while its topic acknowledged no send.
    pub longest_pause_ms: u64,
    /// The start of that pause, in milliseconds since the start of the run.
    pub longest_pause_at_ms: u64,
}

impl Totals {
    pub(super) fn new(events: &[Event], findings: &[Finding]) -> Self {
        let finding =
            |checker: Checker| findings.iter().find(|finding| finding.checker == checker.as_str());
        let violations = |checker| finding(checker).map_or(0, |finding| finding.violation_count);
        let view = HistoryView::new(events);
        let acknowledged = view.messages.values().filter(|message| message.ok_ns.is_some()).count();
        let deliveries: Vec<_> = view
            .receives
            .iter()
            .flat_map(|receive| {
                receive.deliveries.iter().map(|delivery| (receive.group, &delivery.value))
            })
            .collect();
        let delivered = deliveries.iter().collect::<HashSet<_>>().len();
        let errors: Vec<&String> =
            view.sends.iter().filter_map(|send| send.operation.end?.error.as_ref()).collect();
        let (pause_ns, pause_at_ns) = longest_pause(events);
        Self {
            acknowledged,
            delivered,
            lost: finding(Checker::Lost)
                .filter(|lost| lost.verdict != Verdict::Unknown)
                .map(|lost| lost.violation_count),
            duplicates: violations(Checker::Duplicate),
            // Several checkers can report the same reordering.
            reordered: [Checker::Order, Checker::FifoOrder, Checker::FifoDelivery]
                .map(violations)
                .into_iter()
                .max()
                .unwrap_or(0),
            redeliveries: deliveries.len() - delivered,
            failed_sends: errors.len(),
            unacknowledged: view.messages.len() - acknowledged,
            last_send_error: errors.last().map(|error| (*error).clone()),
            longest_pause_ms: pause_ns / 1_000_000,
            longest_pause_at_ms: pause_at_ns / 1_000_000,
        }
    }

    /// Returns the label and the formatted value of each figure.
    pub fn rows(&self) -> Vec<(&'static str, String)> {
        let mut rows = vec![
            ("acknowledged", self.acknowledged.to_string()),
            ("delivered", format!("{}, and {} redeliveries", self.delivered, self.redeliveries)),
            ("lost", self.lost.map_or("unknown".to_owned(), |lost| lost.to_string())),
            ("duplicates", self.duplicates.to_string()),
            ("reordered", self.reordered.to_string()),
            (
                "failed sends",
                format!(
                    "{}; messages without a successful retry: {}",
                    self.failed_sends, self.unacknowledged
                ),
            ),
            (
                "longest pause",
                format!(
                    "{} ms, at {:.1} s",
                    self.longest_pause_ms,
                    self.longest_pause_at_ms as f64 / 1e3
                ),
            ),
        ];
        rows.extend(self.last_send_error.clone().map(|error| ("last send error", error)));
        rows
    }
}

/// Returns the length and the start of the longest pause in nanoseconds. A pause starts with a send,
/// so that a low rate does not count as one.
fn longest_pause(events: &[Event]) -> (u64, u64) {
    let mut waiting_since = HashMap::new();
    let mut started = HashSet::new();
    let mut longest = (0, 0);
    for event in events {
        let Action::Send { topic, .. } = &event.action else { continue };
        // The first send of a topic includes the time to connect.
        if !started.contains(topic) {
            if event.phase == Phase::Ok {
                started.insert(topic);
            }
            continue;
        }
        let since_ns = match event.phase {
            Phase::Invoke => Some(*waiting_since.entry(topic).or_insert(event.time_ns)),
            Phase::Ok => waiting_since.remove(topic),
            _ => waiting_since.get(topic).copied(),
        };
        if let Some(since_ns) = since_ns {
            longest = longest.max((event.time_ns.saturating_sub(since_ns), since_ns));
        }
    }
    longest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::fixture::History;

    #[test]
    fn pause_lasts_from_a_failing_send_to_the_next_acknowledgement() {
        let mut history = History::new();
        history.sent("a").at(9_000).send_begins(1, "b").send_unknown(1, "b");
        history.send_begins(1, "b").at(11_000).send_ok(1, "b", 1);
        let totals = Totals::new(&history.events, &[]);
        assert_eq!((totals.longest_pause_ms, totals.longest_pause_at_ms), (2_000, 9_000));
        assert_eq!((totals.acknowledged, totals.unacknowledged, totals.lost), (2, 0, None));
    }
}

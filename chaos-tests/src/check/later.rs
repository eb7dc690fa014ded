//! Determines when delayed and half messages become deliverable.

use super::operation::{Operation, Outcome};
use super::view::{Send, View};
use crate::history::{Action, Event, Kind};

const MS_NS: u64 = 1_000_000;

impl View<'_> {
    /// Returns whether an acknowledged message must have become deliverable by the event `end`.
    pub(super) fn is_owed(&self, send: &Send<'_>, end: &Event) -> bool {
        let message = &self.messages[&(send.topic, send.value)];
        let committed = |decision: &Operation<'_>| {
            let commits = matches!(decision.action(), Action::EndTransaction { commit: true, .. });
            commits && decision.outcome() == Outcome::Ok
        };
        match send.kind {
            Kind::Normal | Kind::Fifo { .. } | Kind::Lite { .. } => true,
            // A recall with an unknown outcome may have taken effect.
            Kind::Delay { .. } => {
                due_ns(send).is_some_and(|due_ns| due_ns < end.time_ns)
                    && message.recalls.iter().all(|recall| recall.outcome() == Outcome::Fail)
            }
            Kind::Half { .. } => message.ends.iter().any(committed),
        }
    }
}

/// Returns the due time of a delayed message on the history's clock, or `None` for other messages.
pub(super) fn due_ns(send: &Send<'_>) -> Option<u64> {
    let Kind::Delay { due_ms } = send.kind else { return None };
    let begin = send.operation.invoke;
    let begin_ms = begin.time_ns / MS_NS;
    // The invocation has both timestamps, which gives the offset between the two clocks.
    let since_begin_ms = due_ms.saturating_sub(begin.wall_ms);
    let back_ms = begin.wall_ms.saturating_sub(*due_ms);
    Some((begin_ms.saturating_add(since_begin_ms)).saturating_sub(back_ms).saturating_mul(MS_NS))
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::*;

    #[test]
    fn a_time_of_day_is_put_on_the_clock_of_the_history() {
        let mut history = History::new();
        history.at(500).sent_later("a", 4_000);
        history.events[0].wall_ms = 1_000_000;
        if let Action::Send { kind: Kind::Delay { due_ms }, .. } = &mut history.events[1].action {
            *due_ms = 1_003_500;
        }
        let view = View::new(&history.events);
        assert_eq!(due_ns(&view.sends[0]), Some(4_000 * MS_NS));
    }

    #[test]
    fn what_may_have_been_recalled_or_was_not_committed_is_not_owed() {
        let mut history = History::new();
        history.sent_later("due", 50).sent_later("late", 9_000).sent_later("recalled", 50);
        history.recall(crate::history::Phase::Unknown, "recalled");
        history.sent_half("open").sent_half("done").ended("done", true);
        history.at(100).mark("drained");
        let view = View::new(&history.events);
        let end = history.events.last().unwrap();
        let owed = view.sends.iter().filter(|send| view.is_owed(send, end));
        assert_eq!(owed.map(|send| send.value).collect::<Vec<_>>(), ["due", "done"]);
    }
}

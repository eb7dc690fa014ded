//! Determines when delayed and half messages become deliverable.

use super::operation::{Operation, Outcome};
use super::view::{HistoryView, SendOp};
use crate::event::{Action, Event, MessageKind};

const NS_PER_MS: u64 = 1_000_000;

impl HistoryView<'_> {
    /// Returns whether the send is a half message that no producer has tried to roll back.
    pub(super) fn must_commit(&self, send: &SendOp<'_>) -> bool {
        let rolls_back = |decision: &Operation<'_>| {
            matches!(decision.action(), Action::EndTransaction { commit: false, .. })
        };
        matches!(send.kind, MessageKind::Half { .. })
            && !self.messages[&(send.topic, send.value)].decisions.iter().any(rolls_back)
    }

    /// Returns whether the message of a successful send must have become deliverable by the time of
    /// the event `end`.
    pub(super) fn must_be_delivered(&self, send: &SendOp<'_>, end: &Event) -> bool {
        let message = &self.messages[&(send.topic, send.value)];
        let committed = |decision: &Operation<'_>| {
            let commits = matches!(decision.action(), Action::EndTransaction { commit: true, .. });
            commits && decision.outcome() == Outcome::Ok
        };
        match send.kind {
            MessageKind::Normal | MessageKind::Fifo { .. } | MessageKind::Lite { .. } => true,
            // A recall with an unknown outcome may have taken effect.
            MessageKind::Delay { .. } => {
                due_ns(send).is_some_and(|due_ns| due_ns < end.time_ns)
                    && message.recalls.iter().all(|recall| recall.outcome() == Outcome::Fail)
            }
            MessageKind::Half { .. } => message.decisions.iter().any(committed),
        }
    }
}

/// Returns the due time of a delayed message on the history's clock, which counts nanoseconds since
/// the start of the run. Returns `None` for other messages.
pub(super) fn due_ns(send: &SendOp<'_>) -> Option<u64> {
    let MessageKind::Delay { due_ms } = send.kind else { return None };
    let begin = send.operation.invoke;
    let begin_ms = begin.time_ns / NS_PER_MS;
    // `due_ms` is Unix time. The send's invocation event has a timestamp from each clock, which
    // gives the offset between them.
    let after_begin_ms = due_ms.saturating_sub(begin.wall_ms);
    let before_begin_ms = begin.wall_ms.saturating_sub(*due_ms);
    Some(
        (begin_ms.saturating_add(after_begin_ms))
            .saturating_sub(before_begin_ms)
            .saturating_mul(NS_PER_MS),
    )
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::*;

    #[test]
    fn due_time_is_converted_to_the_history_clock() {
        let mut history = History::new();
        history.at(500).sent_delayed("a", 4_000);
        history.events[0].wall_ms = 1_000_000;
        if let Action::Send { kind: MessageKind::Delay { due_ms }, .. } =
            &mut history.events[1].action
        {
            *due_ms = 1_003_500;
        }
        let view = HistoryView::new(&history.events);
        assert_eq!(due_ns(&view.sends[0]), Some(4_000 * NS_PER_MS));
    }

    #[test]
    fn recalled_or_uncommitted_messages_need_not_be_delivered() {
        let mut history = History::new();
        history.sent_delayed("due", 50).sent_delayed("late", 9_000).sent_delayed("recalled", 50);
        history.recall(crate::event::Phase::Unknown, "recalled");
        history.sent_half("open").sent_half("done").decided("done", true);
        history.at(100).mark("drained");
        let view = HistoryView::new(&history.events);
        let end = history.events.last().unwrap();
        let required = view.sends.iter().filter(|send| view.must_be_delivered(send, end));
        assert_eq!(required.map(|send| send.value).collect::<Vec<_>>(), ["due", "done"]);
    }
}

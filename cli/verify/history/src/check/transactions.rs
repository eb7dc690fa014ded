//! Checks that each transaction has one outcome, and that a rolled-back or undecided message never
//! becomes visible.
//!
//! A decision is an `end_transaction` operation, which a producer sends either unprompted or in
//! response to a transaction check. A decision with an unknown outcome may have taken effect.
//!
//! The `lost` checker verifies that committed messages are delivered, and the `duplicate` checker
//! that they are stored once.

use std::collections::{BTreeMap, HashMap};

use super::finding_builder::FindingBuilder;
use super::operation::{Operation, Outcome};
use super::view::{HistoryView, Message, SendOp};
use super::{Checker, Expectations, Finding};
use crate::event::{Action, MessageKind};

/// Checks the following:
///
/// - A half message is visible only after a commit that may have taken effect.
/// - No transaction has both an acknowledged commit and an acknowledged rollback.
/// - Repeating an acknowledged decision is not rejected.
/// - No transaction check is sent before the message's recovery time has elapsed.
/// - Every transaction has ended or expired after the drain, in which consumers finish the backlog.
pub fn check(view: &HistoryView<'_>, expect: &Expectations) -> Finding {
    let mut report = FindingBuilder::new(Checker::Transactions);
    let transactions = transactions(view);
    let mut committed = 0;
    let mut rolled_back = 0;
    let mut undecided = 0;
    for ((topic, value), transaction) in &transactions {
        let acknowledged =
            [true, false].map(|commit| transaction.acknowledged(commit).next().is_some());
        committed += usize::from(acknowledged[0]);
        rolled_back += usize::from(acknowledged[1]);
        undecided += usize::from(transaction.decisions.is_empty());
        let subject = format!("{value} of topic {topic}");
        transaction.check_visibility(&subject, &mut report);
        transaction.check_decisions(&subject, &mut report);
        transaction.check_recovery_time(&subject, expect, &mut report);
    }
    check_undecided(view, &mut report);
    let checks: usize = transactions.values().map(|transaction| transaction.checks_ns.len()).sum();
    if committed == 0 || rolled_back == 0 {
        report.unknown("an acknowledged commit and an acknowledged rollback are both required");
    }
    report.finish(format!(
        "{} transactions: {committed} committed, {rolled_back} rolled back, \
         {undecided} never decided; {checks} checks",
        transactions.len()
    ))
}

/// The events that concern one half message.
struct Transaction<'v> {
    send: &'v SendOp<'v>,
    /// The commits and rollbacks, in invocation order.
    decisions: &'v [Operation<'v>],
    /// The time and event index of each transaction check.
    checks_ns: Vec<(u64, u64)>,
    /// The time and event index at which the message was first seen stored or delivered.
    first_visible: Option<(u64, u64)>,
}

fn transactions<'v>(view: &'v HistoryView<'v>) -> BTreeMap<(&'v str, &'v str), Transaction<'v>> {
    let mut all: HashMap<(&str, &str), Transaction<'_>> = HashMap::new();
    for (key, Message { send, decisions, .. }) in &view.messages {
        if matches!(send.kind, MessageKind::Half { .. }) {
            all.insert(
                *key,
                Transaction { send, decisions, checks_ns: Vec::new(), first_visible: None },
            );
        }
    }
    for event in view.events {
        if let Action::Check { topic, value } = &event.action
            && let Some(transaction) = all.get_mut(&(topic.as_str(), value.as_str()))
        {
            transaction.checks_ns.push((event.time_ns, event.index));
        }
    }
    let mut record_visible = |key: (&'v str, &'v str), time_ns: u64, event_index: u64| {
        if let Some(transaction) = all.get_mut(&key) {
            let first = transaction.first_visible.get_or_insert((time_ns, event_index));
            *first = (time_ns, event_index).min(*first);
        }
    };
    for receive in &view.receives {
        let Some(end) = receive.operation.end else { continue };
        for delivery in receive.deliveries {
            record_visible((receive.topic, &delivery.value), end.time_ns, end.index);
        }
    }
    for stored in &view.stored {
        record_visible(
            (stored.position.topic, stored.value),
            stored.event.time_ns,
            stored.event.index,
        );
    }
    all.into_iter().collect()
}

fn is_commit(operation: &Operation<'_>) -> bool {
    matches!(operation.action(), Action::EndTransaction { commit: true, .. })
}

fn is_rejected(operation: &Operation<'_>) -> bool {
    matches!(operation.action(), Action::EndTransaction { refused: true, .. })
}

impl<'v> Transaction<'v> {
    /// Returns the acknowledged commits if `commit` is true, or else the acknowledged rollbacks.
    fn acknowledged(&self, commit: bool) -> impl Iterator<Item = &'v Operation<'v>> {
        let decisions = self.decisions.iter();
        decisions.filter(move |decision| {
            decision.outcome() == Outcome::Ok && is_commit(decision) == commit
        })
    }

    fn check_visibility(&self, subject: &str, report: &mut FindingBuilder) {
        let Some((visible_ns, event_index)) = self.first_visible else { return };
        let may_commit = |decision: &Operation<'_>| {
            is_commit(decision)
                && decision.outcome() != Outcome::Fail
                && decision.invoke_ns() <= visible_ns
        };
        if self.decisions.iter().any(may_commit) {
            return;
        }
        let text = match (self.acknowledged(false).next(), self.decisions.iter().any(is_commit)) {
            (Some(_), _) => format!("{subject} was delivered although it was rolled back"),
            (None, true) => format!("{subject} was delivered before any commit could take effect"),
            (None, false) => format!("{subject} was delivered but never committed"),
        };
        let decisions = self.decisions.iter().flat_map(|decision| decision.event_indexes());
        report.violation(
            text,
            self.send.operation.event_indexes().chain(decisions).chain([event_index]),
        );
    }

    fn check_decisions(&self, subject: &str, report: &mut FindingBuilder) {
        if let (Some(commit), Some(rollback)) =
            (self.acknowledged(true).next(), self.acknowledged(false).next())
        {
            let text = format!("{subject} was acknowledged as both committed and rolled back");
            report.violation(text, commit.event_indexes().chain(rollback.event_indexes()));
        }
        for retry in self.decisions.iter().filter(|decision| is_rejected(decision)) {
            let mut acknowledged = self.acknowledged(is_commit(retry));
            let before = acknowledged.find(|acknowledged| {
                acknowledged.ok_ns().is_some_and(|ok_ns| ok_ns < retry.invoke_ns())
            });
            if let Some(before) = before {
                let decision_name = if is_commit(retry) { "commit" } else { "rollback" };
                let text = format!("{subject}: a repeated {decision_name} was rejected");
                report.violation(text, before.event_indexes().chain(retry.event_indexes()));
            }
        }
    }

    fn check_recovery_time(
        &self,
        subject: &str,
        expect: &Expectations,
        report: &mut FindingBuilder,
    ) {
        let MessageKind::Half { recovery_ms } = self.send.kind else { return };
        let slack_ns = expect.clock_slack_ms.saturating_mul(1_000_000);
        let earliest_ns = self
            .send
            .operation
            .invoke_ns()
            .saturating_add(recovery_ms.saturating_mul(1_000_000))
            .saturating_sub(slack_ns);
        if let Some((_, event_index)) =
            self.checks_ns.iter().find(|(time_ns, _)| *time_ns < earliest_ns)
        {
            let text =
                format!("{subject} was checked before its recovery time of {recovery_ms} ms");
            report.violation(text, self.send.operation.event_indexes().chain([*event_index]));
        }
    }
}

/// Reports each topic whose last `undecided` event after the drain has a nonzero count.
fn check_undecided(view: &HistoryView<'_>, report: &mut FindingBuilder) {
    let Some(drained) = view.drained() else { return };
    let mut last: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for event in view.events.iter().filter(|event| event.index > drained.index) {
        if let Action::Undecided { topic, count } = &event.action {
            last.insert(topic, (*count, event.index));
        }
    }
    if last.is_empty() {
        report.unknown("the number of undecided transactions was not read after the drain");
    }
    for (topic, (count, event_index)) in last.into_iter().filter(|(_, (count, _))| *count > 0) {
        let text = format!("topic {topic}: {count} half messages are undecided after the drain");
        report.violation(text, [event_index]);
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::Checker::Transactions;
    use crate::event::Phase;

    #[test]
    fn uncommitted_half_message_must_not_be_visible() {
        let mut history = History::new();
        history.sent_half("a").received("g", &[("a", 1)], 10);
        assert_eq!(
            history.violation_texts(Transactions),
            ["a of topic t was delivered but never committed"]
        );
        history.decided("a", true);
        assert_eq!(
            history.violation_texts(Transactions),
            ["a of topic t was delivered before any commit could take effect"]
        );
        let mut history = History::new();
        history.sent_half("a").stored("n1", 0, 0, "a");
        assert_eq!(history.violation_texts(Transactions).len(), 1);
    }

    #[test]
    fn rolled_back_message_must_not_be_visible() {
        let mut history = History::new();
        history.sent_half("a").decided("a", false).end_transaction(Phase::Fail, "a", true);
        history.received("g", &[("a", 1)], 10);
        assert_eq!(
            history.violation_texts(Transactions),
            ["a of topic t was delivered although it was rolled back"]
        );
    }

    #[test]
    fn message_may_be_visible_after_unknown_commit() {
        let mut history = History::new();
        history.sent_half("a").end_transaction(Phase::Unknown, "a", true);
        history.received("g", &[("a", 1)], 10);
        assert_eq!(history.violation_texts(Transactions), [""; 0]);
    }

    #[test]
    fn decision_is_final_and_idempotent() {
        let mut history = History::new();
        history.sent_half("a").decided("a", true).decided("a", false);
        let text = "a of topic t was acknowledged as both committed and rolled back";
        assert_eq!(history.violation_texts(Transactions), [text]);
        let mut history = History::new();
        history.sent_half("a").decided("a", true).end_transaction(Phase::Fail, "a", true);
        assert_eq!(
            history.violation_texts(Transactions),
            ["a of topic t: a repeated commit was rejected"]
        );
        let mut history = History::new();
        history.sent_half("a").decided("a", false).decided("a", false);
        history.end_transaction(Phase::Fail, "a", true);
        assert_eq!(history.violation_texts(Transactions), [""; 0]);
    }

    #[test]
    fn check_before_recovery_time_is_a_violation() {
        let mut history = History::new();
        history.sent_half("a").at(900).checked("a");
        assert_eq!(
            history.violation_texts(Transactions),
            ["a of topic t was checked before its recovery time of 1000 ms"]
        );
        let mut history = History::new();
        history.sent_half("a").at(1_000).checked("a");
        assert_eq!(history.violation_texts(Transactions), [""; 0]);
    }

    #[test]
    fn undecided_transaction_after_drain_is_a_violation() {
        let mut history = History::new();
        history.sent_half("a").undecided(1).mark("drained").undecided(1).mark("end");
        assert_eq!(
            history.violation_texts(Transactions),
            ["topic t: 1 half messages are undecided after the drain"]
        );
    }
}

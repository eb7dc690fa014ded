//! Checks that each transaction has one outcome, and that a rolled-back or undecided message never
//! becomes visible.
//!
//! A decision is an `end_transaction` operation, which a producer sends either unprompted or in
//! response to a transaction check. A decision with an unknown outcome may have taken effect.
//!
//! The `lost` checker verifies that committed messages are delivered, and the `duplicate` checker
//! that they are stored once.

use std::collections::{BTreeMap, HashMap};

use super::judge::Judge;
use super::operation::{Operation, Outcome};
use super::view::{Message, Send, View};
use super::{Checker, Expectations, Finding};
use crate::history::{Action, Kind};

/// Checks the following:
///
/// - A half message is visible only after a commit that may have taken effect.
/// - No transaction has both an acknowledged commit and an acknowledged rollback.
/// - Repeating an acknowledged decision is not rejected.
/// - No transaction check is sent before the message's recovery time has elapsed.
/// - No transaction is undecided after the drain.
pub fn check(view: &View<'_>, expect: &Expectations) -> Finding {
    let mut judge = Judge::new(Checker::Transactions);
    let transactions = transactions(view);
    let (mut committed, mut rolled_back, mut silent) = (0, 0, 0);
    for ((topic, value), transaction) in &transactions {
        let done = [true, false].map(|commit| transaction.ok(commit).next().is_some());
        committed += usize::from(done[0]);
        rolled_back += usize::from(done[1]);
        silent += usize::from(transaction.ends.is_empty());
        let who = format!("{value} of topic {topic}");
        transaction.judge_shown(&who, &mut judge);
        transaction.judge_ends(&who, &mut judge);
        transaction.judge_checks(&who, expect, &mut judge);
    }
    judge_undecided(view, &mut judge);
    let checks: usize = transactions.values().map(|one| one.checks_ns.len()).sum();
    if committed == 0 || rolled_back == 0 {
        judge.unknown("an acknowledged commit and an acknowledged rollback are both required");
    }
    judge.finish(format!(
        "{} transactions: {committed} committed, {rolled_back} rolled back, \
         {silent} never decided; {checks} checks",
        transactions.len()
    ))
}

/// The events that concern one half message.
struct Transaction<'v> {
    send: &'v Send<'v>,
    /// The commits and rollbacks, in invocation order.
    ends: &'v [Operation<'v>],
    /// The time and event index of each transaction check.
    checks_ns: Vec<(u64, u64)>,
    /// The time and event index at which the message was first seen stored or delivered.
    shown: Option<(u64, u64)>,
}

fn transactions<'v>(view: &'v View<'v>) -> BTreeMap<(&'v str, &'v str), Transaction<'v>> {
    let mut all: HashMap<(&str, &str), Transaction<'_>> = HashMap::new();
    for (key, Message { send, ends, .. }) in &view.messages {
        if matches!(send.kind, Kind::Half { .. }) {
            all.insert(*key, Transaction { send, ends, checks_ns: Vec::new(), shown: None });
        }
    }
    for event in view.events {
        if let Action::Check { topic, value } = &event.action
            && let Some(one) = all.get_mut(&(topic.as_str(), value.as_str()))
        {
            one.checks_ns.push((event.time_ns, event.index));
        }
    }
    let mut show = |key: (&'v str, &'v str), time_ns: u64, line: u64| {
        if let Some(one) = all.get_mut(&key) {
            let first = one.shown.get_or_insert((time_ns, line));
            *first = (time_ns, line).min(*first);
        }
    };
    for receive in &view.receives {
        let Some(end) = receive.operation.end else { continue };
        for delivery in receive.deliveries {
            show((receive.topic, &delivery.value), end.time_ns, end.index);
        }
    }
    for one in &view.stored {
        show((one.place.topic, one.value), one.event.time_ns, one.event.index);
    }
    all.into_iter().collect()
}

fn commits(operation: &Operation<'_>) -> bool {
    matches!(operation.action(), Action::EndTransaction { commit: true, .. })
}

fn is_refused(operation: &Operation<'_>) -> bool {
    matches!(operation.action(), Action::EndTransaction { refused: true, .. })
}

impl<'v> Transaction<'v> {
    /// Returns the acknowledged commits if `commit` is true, or else the acknowledged rollbacks.
    fn ok(&self, commit: bool) -> impl Iterator<Item = &'v Operation<'v>> {
        let ends = self.ends.iter();
        ends.filter(move |end| end.outcome() == Outcome::Ok && commits(end) == commit)
    }

    fn judge_shown(&self, who: &str, judge: &mut Judge) {
        let Some((shown_ns, line)) = self.shown else { return };
        let may_commit = |end: &Operation<'_>| {
            commits(end) && end.outcome() != Outcome::Fail && end.invoke_ns() <= shown_ns
        };
        if self.ends.iter().any(may_commit) {
            return;
        }
        let text = match (self.ok(false).next(), self.ends.iter().any(commits)) {
            (Some(_), _) => format!("{who} was delivered although it was rolled back"),
            (None, true) => format!("{who} was delivered before any commit could take effect"),
            (None, false) => format!("{who} was delivered but never committed"),
        };
        let ends = self.ends.iter().flat_map(|end| end.lines());
        judge.violation(text, self.send.operation.lines().chain(ends).chain([line]));
    }

    fn judge_ends(&self, who: &str, judge: &mut Judge) {
        if let (Some(commit), Some(rollback)) = (self.ok(true).next(), self.ok(false).next()) {
            let text = format!("{who} was acknowledged as both committed and rolled back");
            judge.violation(text, commit.lines().chain(rollback.lines()));
        }
        for again in self.ends.iter().filter(|end| is_refused(end)) {
            let mut done = self.ok(commits(again));
            let before =
                done.find(|done| done.ok_ns().is_some_and(|ok_ns| ok_ns < again.invoke_ns()));
            if let Some(before) = before {
                let what = if commits(again) { "commit" } else { "rollback" };
                let text = format!("{who}: a repeated {what} was rejected");
                judge.violation(text, before.lines().chain(again.lines()));
            }
        }
    }

    fn judge_checks(&self, who: &str, expect: &Expectations, judge: &mut Judge) {
        let Kind::Half { recovery_ms } = self.send.kind else { return };
        let slack_ns = expect.clock_slack_ms.saturating_mul(1_000_000);
        let earliest_ns = self
            .send
            .operation
            .invoke_ns()
            .saturating_add(recovery_ms.saturating_mul(1_000_000))
            .saturating_sub(slack_ns);
        if let Some((_, line)) = self.checks_ns.iter().find(|(time_ns, _)| *time_ns < earliest_ns) {
            let text = format!("{who} was checked before its recovery time of {recovery_ms} ms");
            judge.violation(text, self.send.operation.lines().chain([*line]));
        }
    }
}

/// Reports each topic whose last `undecided` event after the drain has a nonzero count.
fn judge_undecided(view: &View<'_>, judge: &mut Judge) {
    let Some(drained) = view.drained() else { return };
    let mut last: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for event in view.events.iter().filter(|event| event.index > drained.index) {
        if let Action::Undecided { topic, count } = &event.action {
            last.insert(topic, (*count, event.index));
        }
    }
    if last.is_empty() {
        judge.unknown("the number of undecided transactions was not read after the drain");
    }
    for (topic, (count, line)) in last.into_iter().filter(|(_, (count, _))| *count > 0) {
        let text = format!("topic {topic}: {count} half messages are undecided after the drain");
        judge.violation(text, [line]);
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::Checker::Transactions;
    use crate::history::Phase;

    #[test]
    fn a_half_message_does_not_show() {
        let mut history = History::new();
        history.sent_half("a").received("g", &[("a", 1)], 10);
        assert_eq!(
            history.texts(Transactions),
            ["a of topic t was delivered but never committed"]
        );
        history.ended("a", true);
        assert_eq!(
            history.texts(Transactions),
            ["a of topic t was delivered before any commit could take effect"]
        );
        let mut history = History::new();
        history.sent_half("a").stored("n1", 0, 0, "a");
        assert_eq!(history.texts(Transactions).len(), 1);
    }

    #[test]
    fn what_was_rolled_back_does_not_show() {
        let mut history = History::new();
        history.sent_half("a").ended("a", false).end_transaction(Phase::Fail, "a", true);
        history.received("g", &[("a", 1)], 10);
        assert_eq!(
            history.texts(Transactions),
            ["a of topic t was delivered although it was rolled back"]
        );
    }

    #[test]
    fn a_commit_that_may_have_counted_may_show() {
        let mut history = History::new();
        history.sent_half("a").end_transaction(Phase::Unknown, "a", true);
        history.received("g", &[("a", 1)], 10);
        assert_eq!(history.texts(Transactions), [""; 0]);
    }

    #[test]
    fn a_transaction_ends_one_way_and_says_so_again() {
        let mut history = History::new();
        history.sent_half("a").ended("a", true).ended("a", false);
        let text = "a of topic t was acknowledged as both committed and rolled back";
        assert_eq!(history.texts(Transactions), [text]);
        let mut history = History::new();
        history.sent_half("a").ended("a", true).end_transaction(Phase::Fail, "a", true);
        assert_eq!(history.texts(Transactions), ["a of topic t: a repeated commit was rejected"]);
        let mut history = History::new();
        history.sent_half("a").ended("a", false).ended("a", false);
        history.end_transaction(Phase::Fail, "a", true);
        assert_eq!(history.texts(Transactions), [""; 0]);
    }

    #[test]
    fn a_producer_has_the_time_that_its_message_gives_it() {
        let mut history = History::new();
        history.sent_half("a").at(900).checked("a");
        assert_eq!(
            history.texts(Transactions),
            ["a of topic t was checked before its recovery time of 1000 ms"]
        );
        let mut history = History::new();
        history.sent_half("a").at(1_000).checked("a");
        assert_eq!(history.texts(Transactions), [""; 0]);
    }

    #[test]
    fn in_the_end_everything_is_decided() {
        let mut history = History::new();
        history.sent_half("a").undecided(1).mark("drained").undecided(1).mark("end");
        assert_eq!(
            history.texts(Transactions),
            ["topic t: 1 half messages are undecided after the drain"]
        );
    }
}

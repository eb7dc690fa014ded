//! Checkers: pure functions from a history to a [`Finding`].
//!
//! A checker returns *pass*, *fail* with the events that prove each violation, or *unknown* if the
//! history lacks the evidence that it needs. It never contacts the cluster. Each checker has unit
//! tests with invalid histories.
//!
//! - Basic message guarantees: [`lost`], [`phantom`], [`duplicate`], [`order`], and
//!   [`one_value`] (each queue offset holds one message).
//! - Messaging features: [`fifo_order`], [`lite`], [`delays`], [`transactions`], [`pull`],
//!   [`dead_letters`], [`fifo_delivery`], [`commits`].
//! - Raft safety: [`leaders`], [`replicas`].
//! - Real-time behavior as seen by clients: [`linearizable`], [`availability`].
//! - Whether the run is conclusive: [`vacuity`].
//!
//! The *final read* consists of the `stored` events between the marks `drained` and `end`. The
//! checkers assume that it lists the complete contents of each replica, and that a run whose final
//! read was interrupted has no `end` mark.
//!
//! # Invariants
//!
//! - Time and memory are roughly linear in the length of the history.
//! - The findings are deterministic for a given history.
//! - A malformed history never causes a panic.

pub mod availability;
mod chain;
pub mod commits;
pub mod dead_letters;
pub mod delays;
mod deliverable;
pub mod duplicate;
mod expectations;
pub mod fifo_delivery;
pub mod fifo_order;
mod finding_builder;
#[cfg(test)]
pub(crate) mod fixture;
mod latency_recovery;
pub mod leaders;
pub mod linearizable;
pub mod lite;
pub mod lost;
pub mod one_value;
mod operation;
pub mod order;
pub mod phantom;
pub mod pull;
pub mod replicas;
mod retention;
pub mod transactions;
pub mod vacuity;
mod view;
mod window;

use serde::Serialize;

pub(crate) use self::availability::write_gaps_ms;
pub use self::expectations::{Checker, Expectations};
pub(crate) use self::operation::Outcome;
pub use self::retention::Retention;
pub use self::view::HistoryView;
use crate::event::{Action, Event};

/// The result of one checker.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Finding {
    /// The name of the checker.
    pub checker: String,
    /// The verdict of the checker.
    pub verdict: Verdict,
    /// The violations, earliest first, truncated to [`VIOLATIONS_MAX`].
    pub violations: Vec<Violation>,
    /// The total number of violations before truncation.
    pub violation_count: u64,
    /// A one-line summary of what was checked, followed by any reasons for an unknown verdict.
    pub note: String,
}

/// The result of a checker, a drill (chaos test) or a suite of drills. The variants are ordered by
/// severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// All checked guarantees hold.
    Pass,
    /// The evidence is insufficient, for example because a fault had no effect or the final read is
    /// incomplete.
    Unknown,
    /// A guarantee was violated.
    Fail,
}

/// One violation of a guarantee.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// A one-line description with the names and values involved.
    pub text: String,
    /// The indexes of the history events that prove the violation.
    pub events: Vec<u64>,
}

/// The maximum number of violations listed in a finding.
pub const VIOLATIONS_MAX: usize = 50;

impl Finding {
    /// Builds a finding for violations that no checker can detect in the history.
    pub fn new(checker: &str, verdict: Verdict, texts: Vec<String>, note: &str) -> Self {
        let violation = |text| Violation { text, events: Vec::new() };
        Self {
            checker: checker.to_owned(),
            verdict,
            violation_count: texts.len() as u64,
            violations: texts.into_iter().map(violation).collect(),
            note: note.to_owned(),
        }
    }
}

impl Verdict {
    /// Returns the most severe verdict, or `Unknown` if there is none, because nothing was checked.
    pub fn worst(verdicts: impl IntoIterator<Item = Self>) -> Self {
        verdicts.into_iter().max().unwrap_or(Self::Unknown)
    }
}

/// Runs the applicable checkers in the declaration order of [`Checker`].
///
/// A checker runs if the history contains events relevant to it or [`Expectations::required`] lists
/// it, unless [`Expectations::skipped`] lists it. For example, a drill without lite topics has no
/// `lite` finding, but if it requires that checker, the finding is unknown.
///
/// After an [`Action::Rollback`], most checkers start afresh, and report one finding for each period.
pub fn all(events: &[Event], expect: &Expectations) -> Vec<Finding> {
    let is_rollback = |event: &Event| event.action == Action::Rollback;
    if !events.iter().any(is_rollback) {
        return run_applicable(events, expect, |_| true);
    }
    let mut findings = run_applicable(events, expect, Checker::spans_rollbacks);
    let is_timeless = |event: &&Event| {
        matches!(
            event.action,
            Action::Group { .. } | Action::Retries { .. } | Action::Deleted { .. }
        )
    };
    for period in events.split(is_rollback) {
        let own = period.iter().filter(|event| !is_timeless(event));
        let period: Vec<Event> = events.iter().filter(is_timeless).chain(own).cloned().collect();
        findings.extend(run_applicable(&period, expect, |checker| !checker.spans_rollbacks()));
    }
    findings
}

fn run_applicable(
    events: &[Event],
    expect: &Expectations,
    is_selected: fn(Checker) -> bool,
) -> Vec<Finding> {
    let view = HistoryView::new(events);
    let applies = |checker: &Checker| {
        is_selected(*checker)
            && !expect.skipped.contains(checker)
            && (expect.required.contains(checker) || checker.has_relevant_events(&view))
    };
    let applicable = Checker::ALL.into_iter().filter(applies);
    applicable.map(|checker| run(checker, &view, expect)).collect()
}

fn run(checker: Checker, view: &HistoryView<'_>, expect: &Expectations) -> Finding {
    match checker {
        Checker::Lost => lost::check(view, expect),
        Checker::Phantom => phantom::check(view),
        Checker::Duplicate => duplicate::check(view, expect),
        Checker::Order => order::check(view),
        Checker::OneValue => one_value::check(view),
        Checker::FifoOrder => fifo_order::check(view, expect),
        Checker::FifoDelivery => fifo_delivery::check(view),
        Checker::Commits => commits::check(view),
        Checker::Lite => lite::check(view),
        Checker::Delays => delays::check(view, expect),
        Checker::Transactions => transactions::check(view, expect),
        Checker::Pull => pull::check(view),
        Checker::DeadLetters => dead_letters::check(view),
        Checker::Linearizable => linearizable::check(view),
        Checker::Leaders => leaders::check(view),
        Checker::Replicas => replicas::check(view, expect),
        Checker::Availability => availability::check(view, expect),
        Checker::Vacuity => vacuity::check(view, expect),
    }
}

#[cfg(test)]
impl fixture::History {
    /// Runs one checker on the history, with no tolerance for clock skew.
    pub fn check(&self, checker: Checker) -> Finding {
        let expect = Expectations { clock_slack_ms: 0, ..Expectations::default() };
        run(checker, &HistoryView::new(&self.events), &expect)
    }

    /// Runs one checker and returns the texts of its violations.
    pub fn violation_texts(&self, checker: Checker) -> Vec<String> {
        self.check(checker).violations.into_iter().map(|violation| violation.text).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::fixture::History;
    use super::*;
    use crate::event::{Action, Delivery, Phase, RaftRole};

    #[test]
    fn good_histories_pass_every_checker() {
        let mut passed = std::collections::BTreeSet::new();
        for history in [History::valid(), History::valid_with_all_features()] {
            let findings = all(&history.events, &Expectations::default());
            for finding in &findings {
                assert_eq!(finding.verdict, Verdict::Pass, "{finding:?}");
            }
            passed.extend(findings.into_iter().map(|finding| finding.checker));
        }
        let commits = History::with_commits(&[("ab", "xy")], "xy").check(Checker::Commits);
        assert_eq!(commits.verdict, Verdict::Pass);
        passed.insert(commits.checker);
        assert_eq!(passed, Checker::ALL.map(|checker| checker.as_str().to_owned()).into());
    }

    #[test]
    fn empty_history_is_unknown_for_every_checker() {
        let expect = Expectations { required: Checker::ALL.into(), ..Expectations::default() };
        let findings = all(&[], &expect);
        assert_eq!(findings.len(), Checker::ALL.len());
        for finding in findings {
            assert_eq!(finding.verdict, Verdict::Unknown, "{finding:?}");
        }
        assert_eq!(Verdict::worst([]), Verdict::Unknown);
    }

    #[test]
    fn checker_runs_if_relevant_or_required_unless_skipped() {
        let names = |expect: &Expectations| -> Vec<String> {
            let mut history = History::new();
            history.sent("a").mark("end");
            all(&history.events, expect).into_iter().map(|finding| finding.checker).collect()
        };
        let mut expect = Expectations { required: [].into(), ..Expectations::default() };
        assert_eq!(names(&expect), ["lost", "phantom"]);
        expect.required.insert(Checker::Replicas);
        expect.skipped.insert(Checker::Phantom);
        assert_eq!(names(&expect), ["lost", "replicas"]);
    }

    #[test]
    fn findings_are_deterministic() {
        let mut history = History::new();
        for number in 0..200 {
            history.sent(&format!("v{number}"));
            history.stored("n1", 0, number % 50, &format!("x{number}"));
        }
        history.mark("drained").stored("n2", 0, 0, "y").mark("end");
        let expect = Expectations::default();
        let first = all(&history.events, &expect);
        assert_eq!(Verdict::worst(first.iter().map(|finding| finding.verdict)), Verdict::Fail);
        for _ in 0..5 {
            assert_eq!(all(&history.events, &expect), first);
        }
    }

    #[test]
    fn a_long_good_history_passes() {
        let history = History::valid_long(8_000);
        for finding in all(&history.events, &Expectations::default()) {
            assert_eq!(finding.verdict, Verdict::Pass, "{finding:?}");
        }
    }

    /// Returns the names of the checkers that fail after `corrupt` has modified the last event for
    /// which it returns `true`.
    fn failing_checkers(corrupt: fn(&mut Action) -> bool) -> Vec<String> {
        let mut history = History::valid_long(100);
        history.events.iter_mut().rev().any(|event| corrupt(&mut event.action));
        let findings = all(&history.events, &Expectations::default()).into_iter();
        let failing = findings.filter(|finding| finding.verdict == Verdict::Fail);
        failing.map(|finding| finding.checker).collect()
    }

    #[test]
    fn one_corrupt_event_in_a_long_history_is_detected() {
        assert_eq!(failing_checkers(|_| false), [""; 0]);
        let other_value = |action: &mut Action| match action {
            Action::Stored { value, .. } => {
                *value = "never sent".into();
                true
            }
            _ => false,
        };
        assert_eq!(failing_checkers(other_value), ["lost", "phantom", "one_value"]);
        let other_offset = |action: &mut Action| match action {
            Action::Stored { offset, .. } => {
                *offset += 1;
                true
            }
            _ => false,
        };
        assert_eq!(failing_checkers(other_offset), ["duplicate"]);
        let other_state = |action: &mut Action| match action {
            Action::Status { state_hash, .. } => {
                *state_hash += 1;
                true
            }
            _ => false,
        };
        assert_eq!(failing_checkers(other_state), ["replicas"]);
        let second_leader = |action: &mut Action| match action {
            Action::Status { role, .. } => {
                *role = RaftRole::Leader;
                true
            }
            _ => false,
        };
        assert_eq!(failing_checkers(second_leader), ["leaders"]);
        let delivered_again = |action: &mut Action| match action {
            Action::Receive { deliveries, .. } if !deliveries.is_empty() => {
                deliveries[0] =
                    Delivery { value: "v3".into(), attempt: 2, ..deliveries[1].clone() };
                true
            }
            _ => false,
        };
        assert_eq!(failing_checkers(delivered_again), ["phantom", "duplicate"]);
    }

    /// Generates events of valid histories in random order, some with a different phase, process,
    /// time or node.
    fn malformed_history() -> impl Strategy<Value = Vec<Event>> {
        let phases = [Phase::Invoke, Phase::Ok, Phase::Fail, Phase::Unknown, Phase::Info];
        let phase = prop::option::of(prop::sample::select(phases.to_vec()));
        let times = vec![0, 1, u64::MAX / 2, u64::MAX - 1, u64::MAX];
        let time_ns = prop::option::of(prop::sample::select(times));
        let good = [History::valid().events, History::valid_with_all_features().events].concat();
        let good = prop::sample::select(good);
        let event_parts = (good, phase, time_ns, prop::option::of(0_u32..4), any::<bool>());
        let mutated = event_parts.prop_map(|(mut event, phase, time_ns, process, has_node)| {
            event.phase = phase.unwrap_or(event.phase);
            event.time_ns = time_ns.unwrap_or(event.time_ns);
            event.process = process.unwrap_or(event.process);
            if !has_node {
                event.node = None;
            }
            event
        });
        prop::collection::vec(mutated, 0..60)
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn malformed_history_never_panics(events in malformed_history()) {
            let expect = Expectations {
                required: Checker::ALL.into(),
                write_gap_max_ms: Some(10),
                ..Expectations::default()
            };
            let findings = all(&events, &expect);
            prop_assert_eq!(findings.len(), Checker::ALL.len());
            for finding in findings {
                let is_failed = finding.verdict == Verdict::Fail;
                prop_assert_eq!(is_failed, !finding.violations.is_empty());
                prop_assert!(finding.violations.len() <= VIOLATIONS_MAX);
            }
        }
    }

    #[test]
    fn delivery_may_repeat_only_across_a_rollback() {
        let fails = |history: &History| {
            all(&history.events, &Expectations::default())
                .iter()
                .any(|finding| finding.verdict == Verdict::Fail)
        };
        let mut history = History::new();
        history
            .sent("a")
            .received("g", &[("a", 1)], 1000)
            .acked("g", "a", 1)
            .observe(Action::Rollback);
        assert!(!fails(history.received("g", &[("a", 1)], 1000).acked("g", "a", 1)));
        assert!(fails(history.received("g", &[("a", 1)], 1000)));
    }
}

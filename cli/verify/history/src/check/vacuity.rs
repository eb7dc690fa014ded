//! Checks that a run is conclusive. A run proves nothing if its faults had no effect or no workload
//! ran during them.

use super::finding_builder::FindingBuilder;
use super::operation::Outcome;
use super::view::HistoryView;
use super::{Checker, Expectations, Finding};

/// Checks that there were enough faults; that each fault ended, had an effect and overlapped enough
/// acknowledged sends; that the drain (the final consumption of the backlog) completed after the
/// last fault ended and the last send began; and that every end event has a matching start.
///
/// This checker never fails. An unmet condition makes its verdict unknown.
pub fn check(view: &HistoryView<'_>, expect: &Expectations) -> Finding {
    let mut report = FindingBuilder::new(Checker::Vacuity);
    let (begins, ends) = times_of_ok_sends(view);
    for window in &view.windows {
        let title = window.title();
        let until_ns = window.end.map_or(u64::MAX, |end| end.time_ns);
        // Count the sends that overlap the fault, because many are acknowledged only after it ends.
        let invoked = begins.partition_point(|begin| *begin <= until_ns);
        let completed_before = ends.partition_point(|end| *end < window.begin.time_ns);
        let overlapping = invoked.saturating_sub(completed_before) as u64;
        match (window.end, window.had_effect) {
            (None, _) => report.unknown(format!("{title} never ended")),
            (Some(_), Some(true)) => (),
            (Some(_), _) => report.unknown(format!("{title} had no effect")),
        }
        if overlapping < expect.ok_sends_per_fault_min {
            let min = expect.ok_sends_per_fault_min;
            report.unknown(format!(
                "{title} overlapped {overlapping} acknowledged sends, at least {min} are required"
            ));
        }
    }
    let faults = view.windows.len();
    let min = expect.faults_min;
    if faults < min {
        report.unknown(format!("faults injected: {faults}, required: at least {min}"));
    }
    check_drain(view, &mut report);
    if !view.unmatched_ends.is_empty() {
        report
            .unknown(format!("end events without a matching start: {}", view.unmatched_ends.len()));
    }
    report.finish(format!("faults: {faults}, acknowledged sends: {}", ends.len()))
}

/// Returns the invocation times and the completion times of the acknowledged sends, each sorted.
fn times_of_ok_sends(view: &HistoryView<'_>) -> (Vec<u64>, Vec<u64>) {
    let ok = view.sends.iter().map(|send| &send.operation);
    let ok = ok.filter(|operation| operation.outcome() == Outcome::Ok);
    let times = ok.filter_map(|operation| Some((operation.invoke.time_ns, operation.ok_ns()?)));
    let (mut begins, mut ends): (Vec<u64>, Vec<u64>) = times.unzip();
    begins.sort_unstable();
    ends.sort_unstable();
    (begins, ends)
}

fn check_drain(view: &HistoryView<'_>, report: &mut FindingBuilder) {
    let Some(drained) = view.drained() else {
        report.unknown("the drain was not complete: no `drained` mark followed by `end`");
        return;
    };
    let ended_before_drained =
        |end: Option<&crate::event::Event>| end.is_some_and(|end| end.index < drained.index);
    let late = view.windows.iter().filter(|window| !ended_before_drained(window.end));
    late.for_each(|window| report.unknown(format!("{} lasted into the drain", window.title())));
    let sent = view.sends.iter().filter(|send| send.operation.invoke.index > drained.index).count();
    if sent > 0 {
        report.unknown(format!("sends that began after the drain: {sent}"));
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::*;

    fn note(history: &History, expect: &Expectations) -> String {
        let finding = check(&HistoryView::new(&history.events), expect);
        assert_eq!(finding.verdict, Verdict::Unknown, "{finding:?}");
        assert_eq!(finding.violations, []);
        finding.note
    }

    fn one_fault(had_effect: bool, sends: u64) -> History {
        let mut history = History::new();
        history.sent("before").fault_begins("kill", "n1");
        (0..sends).for_each(|offset| _ = history.sent_at("during", offset));
        history.fault_ends("kill", "n1", had_effect).sent("after").mark("drained").mark("end");
        history
    }

    #[test]
    fn fault_without_effect_is_unknown() {
        let note = note(&one_fault(false, 5), &Expectations::default());
        assert!(note.ends_with("unknown: kill of n1 had no effect"), "{note}");
    }

    #[test]
    fn fault_with_too_few_sends_is_unknown() {
        let expect = Expectations { ok_sends_per_fault_min: 3, ..Expectations::default() };
        let note = note(&one_fault(true, 2), &expect);
        let reason = "kill of n1 overlapped 2 acknowledged sends, at least 3 are required";
        assert!(note.ends_with(reason), "{note}");
    }

    #[test]
    fn fault_that_never_ended_is_unknown() {
        let mut history = one_fault(true, 2);
        history.events.remove(7);
        let note = note(&history, &Expectations::default());
        assert!(
            note.contains("kill of n1 never ended, kill of n1 lasted into the drain"),
            "{note}"
        );
    }

    #[test]
    fn incomplete_or_disturbed_drain_is_unknown() {
        let mut history = one_fault(true, 2);
        history.events.pop();
        assert!(note(&history, &Expectations::default()).contains("the drain was not complete"));
        history.sent("late").mark("end");
        let note = note(&history, &Expectations::default());
        assert!(note.ends_with("sends that began after the drain: 1"), "{note}");
    }
}

//! Measures the *write gap* of each fault: the longest time without an acknowledged send.
//!
//! This checker has no built-in limits. It enforces only the limits that a drill (chaos test) sets.

use std::collections::BTreeSet;

use super::finding_builder::{FindingBuilder, ns_to_ms};
use super::view::{HistoryView, SendOp};
use super::window::Window;
use super::{Checker, Expectations, Finding, latency_recovery};

/// Compares the write gaps with the limits of the drill. Each topic is checked separately, because
/// one client may stall while another continues. Topics with no acknowledged send before the first
/// fault are excluded. In a benchmark, this also checks that latency recovers after each fault.
pub fn check(view: &HistoryView<'_>, expect: &Expectations) -> Finding {
    let mut report = FindingBuilder::new(Checker::Availability);
    let first_ns = view.windows.first().map_or(0, |window| window.begin.time_ns);
    let is_early =
        |send: &&SendOp<'_>| send.operation.ok_ns().is_some_and(|ok_ns| ok_ns < first_ns);
    let topics: BTreeSet<&str> =
        view.sends.iter().filter(is_early).map(|send| send.topic).collect();
    if view.windows.is_empty() {
        report.unknown("no fault was injected");
    } else if topics.is_empty() {
        report.unknown("no send was acknowledged before the first fault");
    }
    let latency_limit_ms = if expect.benchmark { expect.write_gap_max_ms } else { None };
    let limit_ms = expect.failover_max_ms.or(latency_limit_ms);
    for topic in topics {
        for (window, gap_ms) in view.windows.iter().zip(gaps_ms(view, |send| send.topic == topic)) {
            if let Some(limit_ms) = limit_ms.filter(|limit_ms| gap_ms > *limit_ms) {
                let title = window.title();
                let text = format!(
                    "{title}: no send to topic {topic} was acknowledged for {gap_ms} ms, \
                     limit {limit_ms} ms"
                );
                report.violation(text, window.event_indexes());
            }
        }
    }
    if expect.benchmark {
        for window in &view.windows {
            latency_recovery::check_recovery(view, window, expect, &mut report);
        }
    }
    let longest_ms = write_gaps_ms(view).into_iter().max().unwrap_or(0);
    report.finish(format!("{} faults; longest write gap {longest_ms} ms", view.windows.len()))
}

/// Returns the write gap of each fault across all topics, in milliseconds and in fault order.
pub(crate) fn write_gaps_ms(view: &HistoryView<'_>) -> Vec<u64> {
    gaps_ms(view, |_| true)
}

fn gaps_ms(view: &HistoryView<'_>, include: impl Fn(&SendOp<'_>) -> bool) -> Vec<u64> {
    let counted = view.sends.iter().filter(|send| include(send));
    let mut ok_ns: Vec<u64> = counted.filter_map(|send| send.operation.ok_ns()).collect();
    ok_ns.sort_unstable();
    // Sending ends at the history's `stop` mark. The `drain` mark, which starts the wait for the
    // consumers, comes later, so using it would count the producers' shutdown as a write gap.
    let stop = view.mark("stop").or_else(|| view.mark("drain")).or(view.events.last());
    let stop_ns = stop.map_or(0, |event| event.time_ns);
    view.windows.iter().map(|window| gap_around(view, window, &ok_ns, stop_ns)).collect()
}

/// Returns the longest time in milliseconds without an acknowledged send around one fault. The
/// period starts at the last acknowledgement before the fault. It ends when the first fault after
/// this one's end begins, or at `stop_ns`.
fn gap_around(view: &HistoryView<'_>, window: &Window<'_>, ok_ns: &[u64], stop_ns: u64) -> u64 {
    let begin_ns = window.begin.time_ns;
    let end_ns = window.end.map_or(stop_ns, |end| end.time_ns).max(begin_ns);
    let others = view.windows.iter().map(|other| other.begin.time_ns);
    let next_ns = others.filter(|other_ns| *other_ns > end_ns).min().unwrap_or(u64::MAX);
    let until_ns = next_ns.min(stop_ns).max(begin_ns);
    let first = ok_ns.partition_point(|at_ns| *at_ns <= begin_ns);
    let before_ns = ok_ns[..first].last().copied().unwrap_or(begin_ns);
    let within = ok_ns[first..].iter().copied().take_while(|at_ns| *at_ns <= until_ns);
    let times: Vec<u64> = [before_ns].into_iter().chain(within).chain([until_ns]).collect();
    ns_to_ms(times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::*;
    use crate::event::Action;

    /// Returns a history with a send every 10 ms for 6 s. After 2 s, n1 is killed and the sends
    /// pause for `pause_ms`.
    fn run(pause_ms: u64) -> History {
        let mut history = History::new();
        let mut number = 0;
        let mut send_for = |history: &mut History, from_ms: u64, until_ms: u64| {
            for at in (from_ms..until_ms).step_by(10) {
                number += 1;
                history.at(at).sent(&format!("v{number}"));
            }
        };
        send_for(&mut history, 0, 2000);
        history.at(2000).fault_begins("kill", "n1");
        send_for(&mut history, 2000 + pause_ms, 6000);
        history.at(6000).fault_ends("kill", "n1", true).mark("drain");
        history
    }

    /// Returns the violation texts for this write gap limit.
    fn violation_texts(history: &History, write_gap_max_ms: u64) -> Vec<String> {
        let write_gap_max_ms = Some(write_gap_max_ms);
        let expect = Expectations { write_gap_max_ms, ..Expectations::default() };
        let violations = check(&HistoryView::new(&history.events), &expect).violations;
        violations.into_iter().map(|violation| violation.text).collect()
    }

    #[test]
    fn a_gap_longer_than_its_limit_is_found() {
        let history = run(1500);
        assert_eq!(violation_texts(&history, 1510), [""; 0]);
        let text =
            "kill of n1: no send to topic t was acknowledged for 1510 ms, limit 1509 ms".to_owned();
        assert_eq!(violation_texts(&history, 1509), [text]);
        // A gap that never closes lasts until the end of the workload.
        assert_eq!(write_gaps_ms(&HistoryView::new(&run(10_000).events)), [4010]);
    }

    #[test]
    fn only_the_failover_limit_applies_outside_of_benchmarks() {
        let history = run(1500);
        let verdict = |expect| check(&HistoryView::new(&history.events), &expect).verdict;
        let test = Expectations { benchmark: false, ..Expectations::default() };
        let latency = Expectations { write_gap_max_ms: Some(1000), ..test.clone() };
        assert_eq!(verdict(latency), Verdict::Pass);
        assert_eq!(verdict(Expectations { failover_max_ms: Some(1000), ..test }), Verdict::Fail);
    }

    #[test]
    fn stalled_topic_is_not_hidden_by_another_topic() {
        let mut history = run(50);
        assert_eq!(violation_texts(&history, 1000), [""; 0]);
        // The sends to a second topic stop two seconds before the fault ends.
        for event in &mut history.events {
            if let Action::Send { topic, value, .. } = &mut event.action
                && value.ends_with('7')
                && event.time_ns < 4_000_000_000
            {
                *topic = "other".into();
            }
        }
        let text = "kill of n1: no send to topic other was acknowledged for 2090 ms, limit 1000 ms";
        assert_eq!(violation_texts(&history, 1000), [text]);
    }

    #[test]
    fn write_gap_ends_at_the_stop_mark() {
        let mut history = run(50);
        history.events.retain(|event| event.time_ns < 6_000_000_000);
        history.at(6000).mark("stop").at(9000).mark("drain");
        assert_eq!(write_gaps_ms(&HistoryView::new(&history.events)), [60]);
    }

    #[test]
    fn no_send_before_the_first_fault_is_unknown() {
        let mut history = History::new();
        history.fault_begins("kill", "n1").sent("a").fault_ends("kill", "n1", true);
        let finding = history.check(Checker::Availability);
        assert_eq!(finding.verdict, Verdict::Unknown);
    }
}

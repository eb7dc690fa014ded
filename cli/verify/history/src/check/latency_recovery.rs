//! Checks that the send latency returns to its baseline soon after a fault.

use super::Expectations;
use super::finding_builder::{FindingBuilder, ns_to_ms};
use super::operation::Outcome;
use super::view::HistoryView;
use super::window::Window;

/// The length of the sliding window over which latency is measured, by invocation time.
const SAMPLE_WINDOW_NS: u64 = 1_000_000_000;
/// Latency has recovered when its p90 is at most three times the baseline p90 plus this margin.
const SLACK_NS: u64 = 50_000_000;
/// The minimum number of sends before the first fault for a meaningful baseline.
const BASELINE_SENDS_MIN: usize = 100;

/// Reports a violation if latency does not recover within `latency_recovery_max_ms` after the end
/// of the fault that `window` describes. Does nothing if there is no limit or the fault never
/// ended.
pub(super) fn check_recovery(
    view: &HistoryView<'_>,
    window: &Window<'_>,
    expect: &Expectations,
    report: &mut FindingBuilder,
) {
    let (Some(limit_ms), Some(end)) = (expect.latency_recovery_max_ms, window.end) else { return };
    let title = window.title();
    let sends = SendLatencies::new(view);
    let first_ns = view.windows.first().map_or(0, |first| first.begin.time_ns);
    let baseline = sends.invoked_between(0, first_ns);
    if baseline.len() < BASELINE_SENDS_MIN {
        report.unknown(format!("{title}: too few earlier sends for a latency baseline"));
        return;
    }
    let bound_ns = 3 * p90(baseline) + SLACK_NS;
    let end_ns = end.time_ns;
    let has_recovered = |from_ns: u64| {
        let sample = sends.invoked_between(from_ns, from_ns + SAMPLE_WINDOW_NS);
        !sample.is_empty() && p90(sample) <= bound_ns
    };
    let last_ns = end_ns + limit_ms * 1_000_000;
    if !(end_ns..=last_ns).step_by(SAMPLE_WINDOW_NS as usize / 4).any(has_recovered) {
        let bound_ms = ns_to_ms(bound_ns);
        let text = format!(
            "{title}: p90 send latency still exceeded {bound_ms} ms, {limit_ms} ms after the fault"
        );
        report.violation(text, window.event_indexes());
    }
}

/// The invocation time and latency of each send that completed as `ok` or `unknown`, sorted by
/// invocation time.
struct SendLatencies(Vec<(u64, u64)>);

impl SendLatencies {
    fn new(view: &HistoryView<'_>) -> Self {
        let not_failed = view.sends.iter().filter(|send| send.operation.outcome() != Outcome::Fail);
        let times = not_failed.filter_map(|send| {
            let begin_ns = send.operation.invoke_ns();
            Some((begin_ns, send.operation.end?.time_ns - begin_ns))
        });
        let mut times: Vec<_> = times.collect();
        times.sort_unstable();
        Self(times)
    }

    fn invoked_between(&self, from_ns: u64, until_ns: u64) -> &[(u64, u64)] {
        let index_at = |at_ns: u64| self.0.partition_point(|(begin_ns, _)| *begin_ns < at_ns);
        &self.0[index_at(from_ns)..index_at(until_ns)]
    }
}

/// Returns the 90th percentile of the latencies.
fn p90(sends: &[(u64, u64)]) -> u64 {
    let mut latencies: Vec<u64> = sends.iter().map(|(_, latency_ns)| *latency_ns).collect();
    latencies.sort_unstable();
    latencies.get(latencies.len().saturating_sub(1) * 9 / 10).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::super::fixture::History;
    use super::super::{Checker, Verdict, run};
    use super::*;

    /// Returns the verdict for sequential sends around a 1 s fault. Each send takes 5 ms, except
    /// for the two seconds after the fault, when it takes `slow_ms`.
    fn verdict(slow_ms: u64, limit_ms: u64) -> Verdict {
        let mut history = History::new();
        let mut number = 0;
        let mut send_for = |history: &mut History, from_ms: u64, until_ms: u64, takes_ms: u64| {
            for at in (from_ms..until_ms).step_by(takes_ms.max(10) as usize) {
                number += 1;
                let value = format!("m{number}");
                history.at(at).send_begins(1, &value).at(at + takes_ms).send_ok(1, &value, number);
            }
        };
        send_for(&mut history, 0, 2000, 5);
        history.at(2000).fault_begins("overload", "n1");
        history.at(3000).fault_ends("overload", "n1", true);
        send_for(&mut history, 3000, 5000, slow_ms);
        send_for(&mut history, 5000, 9000, 5);
        history.at(10_000).mark("drain").mark("drained").mark("end");
        let expect =
            Expectations { latency_recovery_max_ms: Some(limit_ms), ..Expectations::default() };
        run(Checker::Availability, &HistoryView::new(&history.events), &expect).verdict
    }

    #[test]
    fn slow_sends_after_a_fault_are_a_violation_if_they_last() {
        assert_eq!(verdict(500, 1000), Verdict::Fail);
        assert_eq!(verdict(500, 4000), Verdict::Pass);
        assert_eq!(verdict(20, 0), Verdict::Pass);
    }
}

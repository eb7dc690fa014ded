//! The result of a run.

use serde::Serialize;

use super::totals::Totals;
use crate::check::{Finding, HistoryView, Verdict, write_gaps_ms};
use crate::event::Event;

/// The result of running one drill (chaos test) with one seed.
#[derive(Clone, Debug, Serialize)]
pub struct Run {
    /// The name of the drill.
    pub drill: String,
    /// The seed of all random choices.
    pub seed: u64,
    /// The version or the cluster under test.
    pub subject: String,
    /// The duration of the run in milliseconds.
    pub duration_ms: u64,
    /// The most severe verdict among the findings.
    pub verdict: Verdict,
    /// The counts of messages, violations and failed sends.
    pub totals: Totals,
    /// The injected faults.
    pub faults: Vec<FaultSummary>,
    /// The result of each checker, which verifies one guarantee against the recorded history.
    pub findings: Vec<Finding>,
    /// The command line that repeats this run.
    pub command: String,
}

impl Run {
    /// Summarizes a history and its findings. The other arguments are the fields of the same names.
    pub fn new(
        drill: &str,
        seed: u64,
        subject: String,
        command: String,
        events: &[Event],
        findings: Vec<Finding>,
    ) -> Self {
        Self {
            drill: drill.to_owned(),
            seed,
            subject,
            duration_ms: events.last().map_or(0, |event| event.time_ns / 1_000_000),
            verdict: Verdict::worst(findings.iter().map(|finding| finding.verdict)),
            totals: Totals::new(events, &findings),
            faults: FaultSummary::from_history(events),
            findings,
            command,
        }
    }
}

/// The summary of one injected fault.
#[derive(Clone, Debug, Serialize)]
pub struct FaultSummary {
    /// The name of the fault.
    pub name: String,
    /// The affected nodes or links.
    pub targets: Vec<String>,
    /// The parameters of the fault.
    pub parameters: serde_json::Value,
    /// The start of the fault, in nanoseconds since the start of the run.
    pub begin_ns: u64,
    /// The end of the fault, in nanoseconds since the start of the run.
    pub end_ns: u64,
    /// Whether the fault had an effect.
    pub bit: bool,
    /// The evidence that the fault did or did not have an effect.
    pub evidence: String,
    /// The longest time without an acknowledged send, in milliseconds, from the last
    /// acknowledgement before this fault until the next fault or the end of the workload.
    pub write_gap_ms: u64,
}

impl FaultSummary {
    /// Returns a summary of each fault in a history.
    pub(crate) fn from_history(events: &[Event]) -> Vec<Self> {
        let view = HistoryView::new(events);
        let last_ns = events.last().map_or(0, |event| event.time_ns);
        let windows = view.windows.iter().zip(write_gaps_ms(&view));
        let faults = windows.map(|(window, write_gap_ms)| Self {
            name: window.name.to_owned(),
            targets: window.targets.to_vec(),
            parameters: window.parameters.clone(),
            begin_ns: window.begin.time_ns,
            end_ns: window.end.map_or(last_ns, |end| end.time_ns),
            bit: window.had_effect.unwrap_or(false),
            evidence: match window.end {
                Some(_) => window.evidence.unwrap_or_default().to_owned(),
                None => "the fault never ended".to_owned(),
            },
            write_gap_ms,
        });
        faults.collect()
    }
}

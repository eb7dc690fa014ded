//! Writes the reports of a run.
//!
//! - `report.json` is the machine-readable result.
//! - `summary.md` lists the verdicts, violations and faults.
//! - `report.html` is a self-contained page with the summary and a timeline chart.
//!
//! This module only renders results. The findings and the verdict arrive in the [`Run`].

use std::path::Path;

use anyhow::Context;
use serde::Serialize;

use crate::check::{Finding, HistoryView, Verdict, write_gaps_ms};
use crate::history::Event;

mod chart;
mod summary;

const STYLE: &str = include_str!("page.css");

const LEGEND: &str = "Sends: <b class=\"ok\">acknowledged</b>, <b class=\"failed\">failed</b>, \
    <b class=\"unknown\">unknown</b>. <b class=\"received\">Messages received</b>. \
    <b class=\"leader\">Leader</b>, as reported by the node. Shaded: the numbered faults. \
    <b class=\"violation\">Vertical lines</b>: violations. Hover for details.";

/// The result of running one drill (chaos test) with one seed.
#[derive(Clone, Debug, Serialize)]
pub struct Run {
    /// The name of the drill.
    pub drill: String,
    /// The seed of all random choices.
    pub seed: u64,
    /// The version under test, from `raftmq --version`.
    pub subject: String,
    /// The duration of the run in milliseconds.
    pub duration_ms: u64,
    /// The most severe verdict among the findings.
    pub verdict: Verdict,
    /// The injected faults.
    pub faults: Vec<FaultSummary>,
    /// The result of each checker, which verifies one guarantee against the recorded history.
    pub findings: Vec<Finding>,
    /// The command line that repeats this run.
    pub command: String,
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

/// Writes `report.json`, `report.html` and `summary.md` into `directory`, which should also contain
/// the `history.jsonl` of `events`.
///
/// # Errors
/// Returns an error if a file cannot be written.
pub fn write(directory: &Path, run: &Run, events: &[Event]) -> anyhow::Result<()> {
    let summary = summary::summary(run, events);
    let page = format!(
        "<!doctype html>\n<meta charset=\"utf-8\">\n<title>{}</title>\n<style>\n{STYLE}</style>\n\
         {}\n<p>{LEGEND}</p>\n<pre>{summary}</pre>\n",
        run.drill,
        chart::chart(run, events),
    );
    let json = serde_json::to_string_pretty(run)?;
    for (name, text) in [("report.json", json), ("report.html", page), ("summary.md", summary)] {
        let path = directory.join(name);
        std::fs::write(&path, text).with_context(|| path.display().to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::Violation;
    use crate::check::fixture::History;
    use crate::history::RaftRole;

    #[test]
    fn report_lists_failures_first_and_escapes_markup() {
        let mut history = History::new();
        history.status("n1", RaftRole::Leader, 3, 1, 1).sent("a").at(100).sent("b");
        history.fault_begins("kill", "n1").at(2_000).status("n2", RaftRole::Leader, 4, 4, 4);
        history.fault_ends("kill", "n1", false).at(3_000).sent("c");
        let finding = |checker: &str, verdict, violations: Vec<Violation>| Finding {
            checker: checker.to_owned(),
            verdict,
            violation_count: violations.len() as u64,
            violations,
            note: "<script> | a\nb".to_owned(),
        };
        let lost = Violation { text: "<b> is nowhere".to_owned(), events: vec![3, 4] };
        let run = Run {
            drill: "kill-leader".to_owned(),
            seed: 7,
            subject: "raftmq 0.1.0".to_owned(),
            duration_ms: 3_000,
            verdict: Verdict::Fail,
            faults: FaultSummary::from_history(&history.events),
            findings: vec![
                finding("order", Verdict::Pass, Vec::new()),
                finding("lost", Verdict::Fail, vec![lost]),
            ],
            command: "chaos drill kill-leader --seed 7".to_owned(),
        };
        let text = summary::summary(&run, &history.events);
        assert!(text.find("| lost | Fail").unwrap() < text.find("| order | Pass").unwrap());
        let violation = "- lost: &lt;b> is nowhere (0.100 s; history.jsonl, lines 4, 5)";
        assert!(text.contains(violation) && text.contains("| none: "), "{text}");
        let chart = chart::chart(&run, &history.events);
        assert!(chart.contains("<title>n2 leads in term 4 from 2.000 s</title>"), "{chart}");
        for text in [text, chart] {
            assert!(!text.contains("<script") && !text.contains("<b>"), "{text}");
        }
    }
}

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

/// The result of running one drill with one seed.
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
    /// The finding of each checker.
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
    /// The longest gap between acknowledged sends from this fault to the next, in milliseconds.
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

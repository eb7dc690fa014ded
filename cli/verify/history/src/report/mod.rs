//! Renders the reports of a run.
//!
//! - `report.json` is the machine-readable result.
//! - `summary.md` lists the verdicts, violations and faults.
//! - `report.html` is a self-contained page with the summary and a timeline chart.
//!
//! This module only renders results. The findings and the verdict arrive in the [`Run`].

mod chart;
mod run;
mod summary;
mod totals;

pub use self::run::{FaultSummary, Run};
pub use self::totals::Totals;
use crate::event::Event;

const STYLE: &str = include_str!("page.css");

const LEGEND: &str = "Sends: <b class=\"ok\">acknowledged</b>, <b class=\"failed\">failed</b>, \
    <b class=\"unknown\">unknown</b>. <b class=\"received\">Messages received</b>. \
    <b class=\"leader\">Leader</b>, as reported by the node. Shaded: the faults of a scripted drill. \
    <b class=\"violation\">Vertical lines</b>: violations. Hover for details.";

/// Returns the name and the content of each report file.
pub fn render(run: &Run, events: &[Event]) -> [(&'static str, String); 3] {
    let page = format!(
        "<!doctype html>\n<meta charset=\"utf-8\">\n<title>{title}</title>\n<style>\n{STYLE}</style>\n\
         <h1>{title}</h1>\n{}\n<p>{LEGEND}</p>\n{}",
        chart::chart(run, events),
        summary::html(run, events),
        title = summary::title(run)
    );
    let json = serde_json::to_string_pretty(run).expect("a run has only string keys");
    [("report.json", json), ("report.html", page), ("summary.md", summary::markdown(run, events))]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::fixture::History;
    use crate::check::{Finding, Verdict, Violation};
    use crate::event::RaftRole;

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
            totals: Totals::default(),
            faults: FaultSummary::from_history(&history.events),
            findings: vec![
                finding("order", Verdict::Pass, Vec::new()),
                finding("lost", Verdict::Fail, vec![lost]),
            ],
            command: "chaos drill kill-leader --seed 7".to_owned(),
        };
        let text = summary::markdown(&run, &history.events);
        assert!(text.find("| lost | Fail").unwrap() < text.find("| order | Pass").unwrap());
        let violation = "| lost | &lt;b> is nowhere | 0.100 s | 4, 5 |";
        assert!(text.contains(violation) && text.contains("| none: "), "{text}");
        let chart = chart::chart(&run, &history.events);
        assert!(chart.contains("<title>n2 leads in term 4 from 2.000 s</title>"), "{chart}");
        for text in [text, chart, summary::html(&run, &history.events)] {
            assert!(!text.contains("<script") && !text.contains("<b>"), "{text}");
        }
    }
}

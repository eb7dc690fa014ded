//! Renders a short Markdown summary of a run.

use std::cmp::Reverse;

use super::Run;
use crate::check::{Finding, Violation};
use crate::history::Event;

/// The maximum number of violations shown per finding.
const VIOLATIONS_SHOWN: usize = 5;

/// Returns the contents of `summary.md`, escaped so that they can be embedded in HTML.
pub(super) fn summary(run: &Run, events: &[Event]) -> String {
    let mut findings: Vec<&Finding> = run.findings.iter().collect();
    findings.sort_by_key(|finding| Reverse(finding.verdict));
    let mut text = format!(
        "# {:?}: {}, seed {}\n\n{}, {} s\n\n    {}\n\n\
         | checker | verdict | violations | looked at |\n|---|---|--:|---|\n",
        run.verdict,
        run.drill,
        run.seed,
        escape(&run.subject),
        run.duration_ms / 1000,
        escape(&run.command),
    );
    for Finding { checker, verdict, violation_count, note, .. } in &findings {
        text += &format!("| {checker} | {verdict:?} | {violation_count} | {} |\n", escape(note));
    }
    text += "\n";
    for finding in findings {
        for violation in finding.violations.iter().take(VIOLATIONS_SHOWN) {
            text += &format!("- {}: {}", finding.checker, escape(&violation.text));
            let cited = cited_events(events, violation);
            if let Some(first) = cited.first() {
                let lines = cited.iter().map(|event| (event.index + 1).to_string());
                let lines = lines.collect::<Vec<_>>().join(", ");
                text +=
                    &format!(" ({}; history.jsonl, lines {lines})", format_seconds(first.time_ns));
            }
            text += "\n";
        }
    }
    text += "\n| | fault | targets | settings | from | until | effect | write gap |\n\
             |--:|---|---|---|--:|--:|---|--:|\n";
    for (number, fault) in (1..).zip(&run.faults) {
        text += &format!(
            "| {number} | {} | {} | {} | {} | {} | {}: {} | {} ms |\n",
            fault.name,
            escape(&fault.targets.join(", ")),
            escape(&fault.parameters.to_string()),
            format_seconds(fault.begin_ns),
            format_seconds(fault.end_ns),
            if fault.bit { "yes" } else { "none" },
            escape(&fault.evidence),
            fault.write_gap_ms,
        );
    }
    text
}

/// Returns the events that a violation cites, in history order.
pub(super) fn cited_events<'a>(events: &'a [Event], violation: &Violation) -> Vec<&'a Event> {
    let find_position = |index: &u64| events.binary_search_by_key(index, |event| event.index).ok();
    let mut cited: Vec<&Event> = violation
        .events
        .iter()
        .filter_map(find_position)
        .map(|position| &events[position])
        .collect();
    cited.sort_by_key(|event| event.index);
    cited
}

/// Formats nanoseconds as seconds, such as `12.345 s`.
pub(super) fn format_seconds(time_ns: u64) -> String {
    format!("{:.3} s", time_ns as f64 / 1e9)
}

/// Escapes arbitrary text for use in a Markdown table cell and in HTML.
pub(super) fn escape(text: &str) -> String {
    let escaped = text.replace('&', "&amp;").replace('<', "&lt;").replace('|', "&#124;");
    escaped.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::super::{FaultSummary, chart};
    use super::*;
    use crate::check::Verdict;
    use crate::check::fixture::History;

    #[test]
    fn report_lists_failures_first_and_escapes_markup() {
        let mut history = History::new();
        history.status("n1", "leader", 3, 1, 1).sent("a").at(100).sent("b");
        history.fault_begins("kill", "n1").at(2_000).status("n2", "leader", 4, 4, 4);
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
        let text = summary(&run, &history.events);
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

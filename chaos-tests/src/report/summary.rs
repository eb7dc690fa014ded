//! Renders a short Markdown summary of a run.

use std::cmp::Reverse;

use super::Run;
use crate::check::{Finding, Violation};
use crate::history::Event;

/// The maximum number of violations shown per checker.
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

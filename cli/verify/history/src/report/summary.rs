//! Renders the summary of a run as Markdown and as HTML.

use std::cmp::Reverse;

use super::run::Run;
use crate::check::{Finding, Violation};
use crate::event::Event;

/// The maximum number of violations shown per checker.
const VIOLATIONS_SHOWN: usize = 5;

/// A table whose cells are not escaped yet.
struct Table {
    heading: &'static str,
    columns: &'static [&'static str],
    rows: Vec<Vec<String>>,
}

pub(super) fn title(run: &Run) -> String {
    format!("{:?}: {}", run.verdict, escape(&run.drill))
}

/// Returns the contents of `summary.md`.
pub(super) fn markdown(run: &Run, events: &[Event]) -> String {
    let mut text = format!("# {}\n", title(run));
    for Table { heading, columns, rows } in tables(run, events) {
        text += &format!(
            "\n## {heading}\n\n| {} |\n{}|\n",
            columns.join(" | "),
            "|---".repeat(columns.len())
        );
        for row in rows {
            text += &format!("| {} |\n", join_escaped(&row, " | "));
        }
    }
    text
}

/// Returns the tables of `report.html`.
pub(super) fn html(run: &Run, events: &[Event]) -> String {
    let mut text = String::new();
    for Table { heading, columns, rows } in tables(run, events) {
        text += &format!("<h2>{heading}</h2>\n<table>\n<tr><th>{}\n", columns.join("<th>"));
        for row in rows {
            text += &format!("<tr><td>{}\n", join_escaped(&row, "<td>"));
        }
        text += "</table>\n";
    }
    text
}

fn join_escaped(cells: &[String], separator: &str) -> String {
    cells.iter().map(|cell| escape(cell)).collect::<Vec<_>>().join(separator)
}

fn tables(run: &Run, events: &[Event]) -> impl Iterator<Item = Table> {
    [totals(run), violations(run, events), checks(run), faults(run)]
        .into_iter()
        .filter(|table| !table.rows.is_empty())
}

fn totals(run: &Run) -> Table {
    let mut rows = run.totals.rows();
    rows.push(("subject", run.subject.clone()));
    rows.push(("command", run.command.clone()));
    let rows = rows.into_iter().map(|(label, value)| vec![label.to_owned(), value]).collect();
    Table { heading: "Totals", columns: &["figure", "value"], rows }
}

fn violations(run: &Run, events: &[Event]) -> Table {
    let mut rows = Vec::new();
    for finding in &run.findings {
        for violation in finding.violations.iter().take(VIOLATIONS_SHOWN) {
            let cited = cited_events(events, violation);
            let time = cited.first().map(|first| format_seconds(first.time_ns)).unwrap_or_default();
            let lines: Vec<_> = cited.iter().map(|event| (event.index + 1).to_string()).collect();
            rows.push(vec![
                finding.checker.clone(),
                violation.text.clone(),
                time,
                lines.join(", "),
            ]);
        }
    }
    Table {
        heading: "First violations",
        columns: &["check", "violation", "time", "lines of history.jsonl"],
        rows,
    }
}

fn checks(run: &Run) -> Table {
    let mut findings: Vec<&Finding> = run.findings.iter().collect();
    findings.sort_by_key(|finding| Reverse(finding.verdict));
    let row = |finding: &Finding| {
        vec![
            finding.checker.clone(),
            format!("{:?}", finding.verdict),
            finding.violation_count.to_string(),
            finding.note.clone(),
        ]
    };
    Table {
        heading: "Checks",
        columns: &["check", "verdict", "violations", "details"],
        rows: findings.into_iter().map(row).collect(),
    }
}

fn faults(run: &Run) -> Table {
    let rows = (1..).zip(&run.faults).map(|(number, fault)| {
        vec![
            format!("{number}. {}", fault.name),
            fault.targets.join(", "),
            fault.parameters.to_string(),
            format_seconds(fault.begin_ns),
            format_seconds(fault.end_ns),
            format!("{}: {}", if fault.bit { "yes" } else { "none" }, fault.evidence),
            format!("{} ms", fault.write_gap_ms),
        ]
    });
    Table {
        heading: "Faults",
        columns: &["fault", "targets", "settings", "from", "until", "effect", "write gap"],
        rows: rows.collect(),
    }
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

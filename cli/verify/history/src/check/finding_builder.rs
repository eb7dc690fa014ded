//! Builds a `Finding` from the violations that a checker reports.

use super::{Checker, Finding, VIOLATIONS_MAX, Verdict, Violation};

/// The maximum number of events cited per violation.
const EVENTS_MAX: usize = 20;

/// The maximum number of reasons for an unknown verdict that a note lists.
const REASONS_MAX: usize = 5;

/// Collects the violations of one checker and its reasons for an unknown verdict.
pub(super) struct FindingBuilder {
    finding: Finding,
    unknown_reasons: Vec<String>,
}

impl FindingBuilder {
    pub(super) fn new(checker: Checker) -> Self {
        let finding = Finding {
            checker: checker.as_str().to_owned(),
            verdict: Verdict::Pass,
            violations: Vec::new(),
            violation_count: 0,
            note: String::new(),
        };
        Self { finding, unknown_reasons: Vec::new() }
    }

    /// Records a violation. `events` are the indexes of the events that prove it.
    pub(super) fn violation(&mut self, text: String, events: impl IntoIterator<Item = u64>) {
        let events = events.into_iter().take(EVENTS_MAX).collect();
        self.finding.violations.push(Violation { text, events });
    }

    /// Records that the history lacks evidence that the checker needs.
    pub(super) fn unknown(&mut self, reason: impl Into<String>) {
        self.unknown_reasons.push(reason.into());
    }

    /// Returns the finding, with `summary` as its note. Violations are sorted earliest first,
    /// because later violations are often consequences of the first.
    pub(super) fn finish(mut self, summary: String) -> Finding {
        let finding = &mut self.finding;
        finding.violation_count = finding.violations.len() as u64;
        finding.violations.sort_by(|left, right| {
            (left.events.first(), &left.text).cmp(&(right.events.first(), &right.text))
        });
        finding.violations.truncate(VIOLATIONS_MAX);
        finding.verdict = match (finding.violations.is_empty(), self.unknown_reasons.is_empty()) {
            (false, _) => Verdict::Fail,
            (true, false) => Verdict::Unknown,
            (true, true) => Verdict::Pass,
        };
        finding.note = summary;
        if !self.unknown_reasons.is_empty() {
            let more = self.unknown_reasons.len().saturating_sub(REASONS_MAX);
            self.unknown_reasons.truncate(REASONS_MAX);
            finding.note.push_str("; unknown: ");
            finding.note.push_str(&self.unknown_reasons.join(", "));
            if more > 0 {
                finding.note.push_str(&format!(", and {more} more"));
            }
        }
        self.finding
    }
}

/// Converts nanoseconds to whole milliseconds.
pub(super) fn ns_to_ms(nanoseconds: u64) -> u64 {
    nanoseconds / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earliest_violation_comes_first_and_the_list_is_bounded() {
        let mut report = FindingBuilder::new(Checker::Order);
        for index in (0..100).rev() {
            report.violation(format!("at {index}"), index..index + 100);
        }
        report.unknown("something lacks");
        let finding = report.finish("100 things".to_owned());
        assert_eq!((finding.verdict, finding.violation_count), (Verdict::Fail, 100));
        assert_eq!(finding.violations.len(), VIOLATIONS_MAX);
        assert_eq!(finding.violations[0].text, "at 0");
        assert_eq!(finding.violations[0].events.len(), EVENTS_MAX);
        assert_eq!(finding.note, "100 things; unknown: something lacks");
    }
}

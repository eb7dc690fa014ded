//! Builds a `Finding` from the violations that a checker reports.

use super::{Checker, Finding, VIOLATIONS_MAX, Verdict, Violation};

/// The maximum number of events cited per violation.
const EVENTS_MAX: usize = 20;

/// The maximum number of reasons for an unknown verdict that a note lists.
const REASONS_MAX: usize = 5;

/// Collects the violations of one checker and its reasons for an unknown verdict.
pub(super) struct Judge {
    finding: Finding,
    unknown: Vec<String>,
}

impl Judge {
    pub(super) fn new(checker: Checker) -> Self {
        let finding = Finding {
            checker: checker.as_str().to_owned(),
            verdict: Verdict::Pass,
            violations: Vec::new(),
            violation_count: 0,
            note: String::new(),
        };
        Self { finding, unknown: Vec::new() }
    }

    /// Records a violation. `events` are the indexes of the events that prove it.
    pub(super) fn violation(&mut self, text: String, events: impl IntoIterator<Item = u64>) {
        let events = events.into_iter().take(EVENTS_MAX).collect();
        self.finding.violations.push(Violation { text, events });
    }

    /// Records that the history lacks evidence that the checker needs.
    pub(super) fn unknown(&mut self, reason: impl Into<String>) {
        self.unknown.push(reason.into());
    }

    /// Returns the finding, with `looked_at` as its note. Violations are sorted earliest first,
    /// because later violations are often consequences of the first.
    pub(super) fn finish(mut self, looked_at: String) -> Finding {
        let finding = &mut self.finding;
        finding.violation_count = finding.violations.len() as u64;
        finding.violations.sort_by(|one, other| {
            (one.events.first(), &one.text).cmp(&(other.events.first(), &other.text))
        });
        finding.violations.truncate(VIOLATIONS_MAX);
        finding.verdict = match (finding.violations.is_empty(), self.unknown.is_empty()) {
            (false, _) => Verdict::Fail,
            (true, false) => Verdict::Unknown,
            (true, true) => Verdict::Pass,
        };
        finding.note = looked_at;
        if !self.unknown.is_empty() {
            let more = self.unknown.len().saturating_sub(REASONS_MAX);
            self.unknown.truncate(REASONS_MAX);
            finding.note.push_str("; unknown: ");
            finding.note.push_str(&self.unknown.join(", "));
            if more > 0 {
                finding.note.push_str(&format!(", and {more} more"));
            }
        }
        self.finding
    }
}

/// Converts nanoseconds to whole milliseconds.
pub(super) fn ms(nanoseconds: u64) -> u64 {
    nanoseconds / 1_000_000
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earliest_violation_comes_first_and_the_list_is_bounded() {
        let mut judge = Judge::new(Checker::Order);
        for index in (0..100).rev() {
            judge.violation(format!("at {index}"), index..index + 100);
        }
        judge.unknown("something lacks");
        let finding = judge.finish("100 things".to_owned());
        assert_eq!((finding.verdict, finding.violation_count), (Verdict::Fail, 100));
        assert_eq!(finding.violations.len(), VIOLATIONS_MAX);
        assert_eq!(finding.violations[0].text, "at 0");
        assert_eq!(finding.violations[0].events.len(), EVENTS_MAX);
        assert_eq!(finding.note, "100 things; unknown: something lacks");
    }
}

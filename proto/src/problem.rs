//! Accessors for problems. `raftmq-diagnostics` defines their severities and remedies.

use crate::raftmq::problem::Severity;
use crate::raftmq::{NodeStatusResponse, Problem, ProblemKind};

impl Problem {
    /// Replaces the default remedy with a more specific one.
    #[must_use]
    pub fn with_remedy(self, remedy: impl Into<String>) -> Self {
        Self { remedy: remedy.into(), ..self }
    }
}

impl NodeStatusResponse {
    /// Returns the summary of the node's first problem of `kind`.
    pub fn problem_summary(&self, kind: ProblemKind) -> Option<&str> {
        let problem = self.problems.iter().find(|problem| problem.kind() == kind)?;
        Some(&problem.summary)
    }
}

impl Severity {
    /// Returns the value of the label `severity`, such as `warning`.
    pub fn label(self) -> String {
        self.as_str_name().to_ascii_lowercase()
    }
}

impl ProblemKind {
    /// Returns the value of the label `kind`, such as `no_leader`. It is also the heading of the runbook.
    pub fn label(self) -> String {
        self.as_str_name().to_ascii_lowercase()
    }
}

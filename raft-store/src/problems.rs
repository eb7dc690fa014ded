//! The problems that the components of a node report in its status.

use std::collections::BTreeMap;

use raftmq_diagnostics::problem::{self, SUBJECTS_MAX};
use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq::{Problem, ProblemKind};

/// The current problems of a node. One component owns each kind, and replaces its problems after
/// each check.
pub struct Problems {
    node_name: String,
    /// The problems of each kind, each with the time since which its subject has had it.
    by_kind: Mutex<BTreeMap<ProblemKind, Vec<(Problem, Instant)>>>,
}

impl Problems {
    pub(crate) fn new(node_name: String) -> Self {
        Self { node_name, by_kind: Mutex::default() }
    }

    /// Replaces the problems of `kind` with the first [`SUBJECTS_MAX`] of `problems`.
    pub fn replace(&self, kind: ProblemKind, problems: impl IntoIterator<Item = Problem>) {
        let problems: Vec<_> = problems.into_iter().take(SUBJECTS_MAX).collect();
        let mut by_kind = self.by_kind.lock();
        let previous = by_kind.remove(&kind).unwrap_or_default();
        for problem in problems {
            assert_eq!(problem.kind(), kind);
            let earlier = previous.iter().find(|(earlier, _)| earlier.subject == problem.subject);
            let since = earlier.map_or_else(Instant::now, |(_, since)| *since);
            by_kind.entry(kind).or_default().push((problem, since));
        }
    }

    /// Records the result of a check of `subject`: a problem if there is a `summary`, or else none.
    pub fn update_for(&self, kind: ProblemKind, subject: &str, summary: Option<String>) {
        self.replace(kind, summary.map(|summary| problem::new(kind, subject, summary)));
    }

    /// Like [`Self::update_for`], with this node as the subject.
    pub fn update(&self, kind: ProblemKind, summary: Option<String>) {
        self.update_for(kind, &self.node_name, summary);
    }

    /// Reports a problem of this node, or replaces its summary.
    pub fn set(&self, kind: ProblemKind, summary: String) {
        self.update(kind, Some(summary));
    }

    /// Stops reporting the problems of `kind`.
    pub fn clear(&self, kind: ProblemKind) {
        self.replace(kind, None);
    }

    /// Returns whether a problem of `kind` is recorded.
    pub(crate) fn contains(&self, kind: ProblemKind) -> bool {
        self.by_kind.lock().contains_key(&kind)
    }

    /// Returns the problems that have lasted for the delay of their kind.
    pub(crate) fn current(&self) -> Vec<Problem> {
        let by_kind = self.by_kind.lock();
        let all = by_kind.values().flatten();
        let lasting =
            all.filter(|(problem, since)| since.elapsed() >= problem::delay(problem.kind()));
        lasting.map(|(problem, _)| problem.clone()).collect()
    }

    /// Returns the name of this node, which is the subject of the node's problems.
    pub(crate) fn node_name(&self) -> &str {
        &self.node_name
    }
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;

    #[test]
    fn delayed_problem_keeps_its_age_until_it_is_cleared() {
        let kind = ProblemKind::DiskSlow;
        let problems = Problems::new("a-1".to_owned());
        problems.set(kind, "first".to_owned());
        assert_eq!(problems.current(), []);
        problems.by_kind.lock().get_mut(&kind).unwrap()[0].1 -= problem::delay(kind);
        problems.set(kind, "second".to_owned());
        assert_eq!(problems.current(), [problem::new(kind, "a-1", "second")]);
        problems.clear(kind);
        problems.set(kind, "third".to_owned());
        assert_eq!(problems.current(), []);
    }

    #[test]
    fn number_of_subjects_is_limited() {
        let kind = ProblemKind::TopicFull;
        let problems = Problems::new("a-1".to_owned());
        problems.replace(kind, (0..1000).map(|topic| problem::new(kind, topic.to_string(), "")));
        assert_eq!(problems.current().len(), SUBJECTS_MAX);
    }
}

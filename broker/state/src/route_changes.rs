//! The names of the topics whose routes have recently changed, which let a leader register a change
//! without sending all topics. No command reads them, so they may differ between replicas.

use std::collections::{BTreeSet, VecDeque};

/// The maximum number of remembered changes.
const CHANGES_MAX: usize = 4096;

/// The changes after a revision (`State::revision`), oldest first.
#[derive(Debug, Default)]
pub struct RouteChanges {
    /// The revision after which no change is missing.
    base_revision: u64,
    changes: VecDeque<(u64, String)>,
}

impl RouteChanges {
    pub(crate) fn new(base_revision: u64) -> Self {
        Self { base_revision, changes: VecDeque::new() }
    }

    pub(crate) fn add(&mut self, revision: u64, topic: &str) {
        if self.changes.len() == CHANGES_MAX
            && let Some((oldest, _)) = self.changes.pop_front()
        {
            self.base_revision = oldest;
        }
        self.changes.push_back((revision, topic.to_owned()));
    }

    /// Returns the topics that have changed after `revision`, or `None` if they are not all known.
    pub fn after(&self, revision: u64) -> Option<BTreeSet<String>> {
        let newer = self.changes.iter().rev().take_while(|(changed, _)| *changed > revision);
        (revision >= self.base_revision).then(|| newer.map(|(_, topic)| topic.clone()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicted_changes_are_reported_as_unknown() {
        let mut changes = RouteChanges::new(1);
        changes.add(2, "old");
        (0..CHANGES_MAX).for_each(|_| changes.add(3, "new"));
        assert_eq!(changes.after(1), None);
        assert_eq!(changes.after(2), Some(["new".to_owned()].into()));
        assert_eq!(changes.after(3), Some([].into()));
    }
}

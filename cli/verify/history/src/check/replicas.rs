//! Checks that replicas that applied the same log have the same state.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::finding_builder::FindingBuilder;
use super::view::{HistoryView, Status};
use super::{Checker, Expectations, Finding};

/// Checks that nodes at the same applied index have the same state hash, and that all replicas were
/// observed at a common index after the `drained` mark.
///
/// Hashes at index 0 are not compared, because a node reports 0 both before and after applying the
/// first entry.
pub fn check(view: &HistoryView<'_>, expect: &Expectations) -> Finding {
    let mut report = FindingBuilder::new(Checker::Replicas);
    let indexes = check_hashes(view, &mut report);
    let replicas = view.replicas(&expect.replicas);
    let summary = format!("{} replicas, {indexes} applied indexes seen twice", replicas.len());
    let Some(drained) = view.mark("drained") else {
        report.unknown("the history has no `drained` mark");
        return report.finish(summary);
    };
    let mut seen: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for status in view.statuses.iter().filter(|status| status.event.index > drained.index) {
        if replicas.contains(&status.node) {
            seen.entry(status.node).or_default().insert(status.applied_index);
        }
    }
    for node in replicas.iter().filter(|node| !seen.contains_key(*node)) {
        report.unknown(format!("{node} reported no status after the drain"));
    }
    if replicas.len() < 2 {
        report.unknown("fewer than two replicas were seen");
    }
    let broker_groups: BTreeSet<&str> = seen.keys().map(|node| view.broker_group(node)).collect();
    for broker_group in broker_groups {
        let mut seen = seen.clone();
        seen.retain(|node, _| view.broker_group(node) == broker_group);
        let common = seen.values().cloned().reduce(|common, indexes| &common & &indexes);
        if common.is_some_and(|common| common.is_empty()) {
            let last = |indexes: &BTreeSet<u64>| indexes.last().copied().unwrap_or_default();
            let last_indexes: Vec<String> =
                seen.iter().map(|(node, indexes)| format!("{node} at {}", last(indexes))).collect();
            report.unknown(format!(
                "the replicas have not reached the same index: {}",
                last_indexes.join(", ")
            ));
        }
    }
    report.finish(summary)
}

/// Reports state hashes that differ at the same applied index. Returns the number of indexes that
/// were observed more than once.
fn check_hashes(view: &HistoryView<'_>, report: &mut FindingBuilder) -> usize {
    struct FirstObservation<'v> {
        status: &'v Status<'v>,
        seen_again: bool,
        reported: bool,
    }
    let mut first: HashMap<(&str, u64), FirstObservation<'_>> = HashMap::new();
    for status in view.statuses.iter().filter(|status| status.applied_index > 0) {
        let observation = first.entry((view.broker_group(status.node), status.applied_index));
        let observation =
            observation.or_insert(FirstObservation { status, seen_again: false, reported: false });
        observation.seen_again |= observation.status.event.index != status.event.index;
        if observation.status.state_hash != status.state_hash
            && !std::mem::replace(&mut observation.reported, true)
        {
            let index = status.applied_index;
            let hash = observation.status.state_hash;
            let other = status.state_hash;
            let node = observation.status.node;
            let other_node = status.node;
            let text =
                format!("at index {index} {node} has state {hash:016x}, {other_node} {other:016x}");
            report.violation(text, [observation.status.event.index, status.event.index]);
        }
    }
    first.values().filter(|observation| observation.seen_again).count()
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Replicas;
    use crate::event::{Action, RaftRole};

    fn drained_at(indexes: [u64; 2]) -> History {
        let mut history = History::new();
        history.status("n1", RaftRole::Leader, 2, 3, 3).mark("drained");
        for (node, index) in ["n1", "n2"].into_iter().zip(indexes) {
            history.status(node, RaftRole::Follower, 2, index, index);
        }
        history
    }

    fn falsify_last_hash(history: &mut History) {
        if let Some(event) = history.events.last_mut()
            && let Action::Status { state_hash, .. } = &mut event.action
        {
            *state_hash += 1;
        }
    }

    #[test]
    fn different_states_at_the_end_are_found() {
        let mut history = drained_at([9, 9]);
        falsify_last_hash(&mut history);
        let text = "at index 9 n1 has state 0000000000000117, n2 0000000000000118";
        assert_eq!(history.check(Replicas).violations[0].text, text);
    }

    #[test]
    fn different_states_at_any_time_are_found() {
        let mut history = drained_at([9, 9]);
        history.status("n3", RaftRole::Follower, 2, 3, 3);
        falsify_last_hash(&mut history);
        assert_eq!(history.check(Replicas).verdict, Verdict::Fail);
    }

    #[test]
    fn replicas_at_different_indexes_are_unknown() {
        let finding = drained_at([9, 8]).check(Replicas);
        assert_eq!(finding.verdict, Verdict::Unknown);
        let reason = "the replicas have not reached the same index: n1 at 9, n2 at 8";
        assert!(finding.note.ends_with(reason), "{}", finding.note);
        assert_eq!(drained_at([8, 8]).check(Replicas).verdict, Verdict::Pass);
    }

    #[test]
    fn replica_without_status_after_drain_is_unknown() {
        let mut history = History::new();
        history.status("n1", RaftRole::Leader, 2, 3, 3).status("n2", RaftRole::Follower, 2, 3, 3);
        assert_eq!(history.check(Replicas).verdict, Verdict::Unknown);
        history.mark("drained").status("n1", RaftRole::Leader, 2, 3, 3);
        let finding = history.check(Replicas);
        assert!(
            finding.note.ends_with("n2 reported no status after the drain"),
            "{}",
            finding.note
        );
    }
}

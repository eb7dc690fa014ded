//! Checks Raft's election safety, and that terms and commit indexes do not regress.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::finding_builder::FindingBuilder;
use super::view::{HistoryView, Status};
use super::window::{may_have_lost_disk, may_have_restarted};
use super::{Checker, Finding};
use crate::event::RaftRole;

/// Checks the following:
///
/// - Each term has at most one leader, and all nodes agree on its ID.
/// - A node's term never decreases unless its disk was wiped.
/// - A node's commit index, which is volatile, never decreases unless the node restarted.
/// - A node applies only committed entries.
///
/// A node that was the target of any fault, even a pause, counts as possibly restarted.
///
/// A node's status report is not an atomic snapshot, so its applied index may be ahead of its
/// commit index. That is a violation only if it is also ahead of the commit index in the node's
/// next report.
pub fn check(view: &HistoryView<'_>) -> Finding {
    let mut report = FindingBuilder::new(Checker::Leaders);
    let terms = check_one_leader_per_term(view, &mut report);
    check_leader_agreement(view, &mut report);
    let mut last: HashMap<&str, &Status<'_>> = HashMap::new();
    for status in &view.statuses {
        if let Some(before) = last.insert(status.node, status) {
            check_transition(view, before, status, &mut report);
        }
    }
    if view.statuses.is_empty() {
        report.unknown("no status was read");
    } else if terms == 0 {
        report.unknown("no leader was observed");
    }
    report.finish(format!("{} statuses, {terms} terms with a leader", view.statuses.len()))
}

/// Reports terms with more than one leader. Returns the number of terms in which a leader was
/// observed.
fn check_one_leader_per_term(view: &HistoryView<'_>, report: &mut FindingBuilder) -> usize {
    let mut leaders: BTreeMap<(&str, u64), BTreeMap<&str, u64>> = BTreeMap::new();
    for status in view.statuses.iter().filter(|status| status.role == RaftRole::Leader) {
        let term_leaders =
            leaders.entry((view.broker_group(status.node), status.term)).or_default();
        term_leaders.entry(status.node).or_insert(status.event.index);
    }
    for ((_, term), nodes) in leaders.iter().filter(|(_, nodes)| nodes.len() > 1) {
        let names: Vec<&str> = nodes.keys().copied().collect();
        let text = format!("term {term} has leaders {}", names.join(" and "));
        report.violation(text, nodes.values().copied());
    }
    leaders.len()
}

fn check_leader_agreement(view: &HistoryView<'_>, report: &mut FindingBuilder) {
    let mut first: BTreeMap<(&str, u64), &Status<'_>> = BTreeMap::new();
    let mut reported = BTreeSet::new();
    for status in view.statuses.iter().filter(|status| status.leader_id != 0) {
        let first_status =
            *first.entry((view.broker_group(status.node), status.term)).or_insert(status);
        if first_status.leader_id != status.leader_id
            && reported.insert((status.term, status.leader_id))
        {
            let term = status.term;
            let leader_id = first_status.leader_id;
            let other_leader_id = status.leader_id;
            let node = first_status.node;
            let other_node = status.node;
            let text = format!(
                "in term {term}, {node} follows {leader_id} but {other_node} follows {other_leader_id}"
            );
            report.violation(text, [first_status.event.index, status.event.index]);
        }
    }
}

fn check_transition(
    view: &HistoryView<'_>,
    before: &Status<'_>,
    status: &Status<'_>,
    report: &mut FindingBuilder,
) {
    let node = status.node;
    let interval = (before.event.time_ns, status.event.time_ns);
    let event_indexes = [before.event.index, status.event.index];
    if status.term < before.term && !may_have_lost_disk(&view.windows, node, interval) {
        let text = format!("the term of {node} went back from {} to {}", before.term, status.term);
        report.violation(text, event_indexes);
    }
    let restarted = || may_have_restarted(&view.windows, node, interval);
    let from = before.commit_index;
    let to = status.commit_index;
    if to < from && !restarted() {
        report.violation(
            format!("the commit index of {node} went back from {from} to {to}"),
            event_indexes,
        );
    }
    let applied = before.applied_index;
    if applied > from.max(to) && !restarted() {
        let text =
            format!("{node} has applied {applied} but its commit index is only {}", from.max(to));
        report.violation(text, event_indexes);
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Leaders;
    use crate::event::RaftRole;

    #[test]
    fn two_leaders_in_a_term_are_found_however_far_apart() {
        let mut history = History::new();
        history.status("n1", RaftRole::Leader, 3, 1, 1).status("n1", RaftRole::Leader, 4, 1, 1);
        history.status("n2", RaftRole::Candidate, 3, 1, 1).status("n2", RaftRole::Leader, 3, 1, 1);
        let finding = history.check(Leaders);
        assert_eq!(history.violation_texts(Leaders), ["term 3 has leaders n1 and n2"]);
        assert_eq!(finding.violations[0].events, [0, 3]);
    }

    #[test]
    fn stale_leader_of_an_earlier_term_is_not_a_violation() {
        let mut history = History::new();
        history.status("n2", RaftRole::Leader, 4, 1, 1).status("n1", RaftRole::Leader, 3, 1, 1);
        assert_eq!(history.check(Leaders).verdict, Verdict::Pass);
    }

    #[test]
    fn nodes_that_follow_different_leaders_in_one_term_are_found() {
        let mut history = History::new();
        history.status("n1", RaftRole::Leader, 3, 1, 1).status("n3", RaftRole::Follower, 3, 1, 1);
        for (event, id) in history.events.iter_mut().zip([1, 2]) {
            if let crate::event::Action::Status { leader_id, .. } = &mut event.action {
                *leader_id = id;
            }
        }
        assert_eq!(history.violation_texts(Leaders), ["in term 3, n1 follows 1 but n3 follows 2"]);
    }

    #[test]
    fn term_may_decrease_only_after_disk_loss() {
        let mut history = History::new();
        history.status("n1", RaftRole::Leader, 3, 1, 1).fault_begins("kill", "n1");
        history.status("n1", RaftRole::Follower, 2, 1, 1);
        assert_eq!(history.violation_texts(Leaders), ["the term of n1 went back from 3 to 2"]);
        let mut history = History::new();
        history.status("n1", RaftRole::Leader, 3, 1, 1).fault_begins("emptied-disk", "n1");
        history.status("n1", RaftRole::Follower, 0, 0, 0);
        assert_eq!(history.violation_texts(Leaders), [""; 0]);
    }

    #[test]
    fn commit_index_may_decrease_only_after_restart() {
        let mut history = History::new();
        history.status("n1", RaftRole::Leader, 3, 9, 9).status("n1", RaftRole::Leader, 3, 8, 8);
        assert_eq!(
            history.violation_texts(Leaders)[0],
            "the commit index of n1 went back from 9 to 8"
        );
        let mut history = History::new();
        history.status("n1", RaftRole::Leader, 3, 9, 9).fault_begins("pause", "n1");
        history.status("n1", RaftRole::Leader, 3, 8, 8);
        assert_eq!(history.violation_texts(Leaders), [""; 0]);
    }

    #[test]
    fn nothing_is_applied_before_it_is_committed() {
        let mut history = History::new();
        history.status("n1", RaftRole::Leader, 3, 4, 6).status("n1", RaftRole::Leader, 3, 6, 6);
        assert_eq!(history.violation_texts(Leaders), [""; 0]);
        history.status("n1", RaftRole::Leader, 3, 6, 9).status("n1", RaftRole::Leader, 3, 8, 8);
        assert_eq!(
            history.violation_texts(Leaders),
            ["n1 has applied 9 but its commit index is only 8"]
        );
    }
}

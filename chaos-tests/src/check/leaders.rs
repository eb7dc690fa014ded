//! Checks Raft's election safety, and that terms and commit indexes do not regress.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::judge::Judge;
use super::view::{Status, View};
use super::window::{may_be_emptied, may_have_restarted};
use super::{Checker, Finding};

/// Checks the following:
///
/// - Each term has at most one leader, and all nodes agree on its ID.
/// - A node's term never decreases unless its disk was wiped.
/// - A node's commit index, which is volatile, never decreases unless the node restarted.
/// - A node applies only committed entries.
///
/// A status is not an atomic snapshot, and its applied index may be ahead of its commit index. The
/// applied index is therefore also compared with the commit index of the next status.
pub fn check(view: &View<'_>) -> Finding {
    let mut judge = Judge::new(Checker::Leaders);
    let terms = leaders_of_terms(view, &mut judge);
    beliefs(view, &mut judge);
    let mut last: HashMap<&str, &Status<'_>> = HashMap::new();
    for status in &view.statuses {
        if let Some(before) = last.insert(status.node, status) {
            judge_step(view, before, status, &mut judge);
        }
    }
    if view.statuses.is_empty() {
        judge.unknown("no status was read");
    } else if terms == 0 {
        judge.unknown("no leader was observed");
    }
    judge.finish(format!("{} statuses, {terms} terms with a leader", view.statuses.len()))
}

/// Reports terms with more than one leader. Returns the number of terms in which a leader was
/// observed.
fn leaders_of_terms(view: &View<'_>, judge: &mut Judge) -> usize {
    let mut leaders: BTreeMap<u64, BTreeMap<&str, u64>> = BTreeMap::new();
    for status in view.statuses.iter().filter(|status| status.role == "leader") {
        let of_term = leaders.entry(status.term).or_default();
        of_term.entry(status.node).or_insert(status.event.index);
    }
    for (term, nodes) in leaders.iter().filter(|(_, nodes)| nodes.len() > 1) {
        let names: Vec<&str> = nodes.keys().copied().collect();
        let text = format!("term {term} has leaders {}", names.join(" and "));
        judge.violation(text, nodes.values().copied());
    }
    leaders.len()
}

fn beliefs(view: &View<'_>, judge: &mut Judge) {
    let mut first: BTreeMap<u64, &Status<'_>> = BTreeMap::new();
    let mut told = BTreeSet::new();
    for status in view.statuses.iter().filter(|status| status.leader_id != 0) {
        let one = *first.entry(status.term).or_insert(status);
        if one.leader_id != status.leader_id && told.insert((status.term, status.leader_id)) {
            let (term, believed, other) = (status.term, one.leader_id, status.leader_id);
            let (node, other_node) = (one.node, status.node);
            let text = format!(
                "in term {term}, {node} follows {believed} but {other_node} follows {other}"
            );
            judge.violation(text, [one.event.index, status.event.index]);
        }
    }
}

fn judge_step(view: &View<'_>, before: &Status<'_>, status: &Status<'_>, judge: &mut Judge) {
    let node = status.node;
    let between = (before.event.time_ns, status.event.time_ns);
    let lines = [before.event.index, status.event.index];
    if status.term < before.term && !may_be_emptied(&view.windows, node, between) {
        let text = format!("the term of {node} went back from {} to {}", before.term, status.term);
        judge.violation(text, lines);
    }
    let restarted = || may_have_restarted(&view.windows, node, between);
    let (from, to) = (before.commit_index, status.commit_index);
    if to < from && !restarted() {
        judge.violation(format!("the commit index of {node} went back from {from} to {to}"), lines);
    }
    let applied = before.applied_index;
    if applied > from.max(to) && !restarted() {
        let text =
            format!("{node} has applied {applied} but its commit index is only {}", from.max(to));
        judge.violation(text, lines);
    }
}

#[cfg(test)]
mod tests {
    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Leaders;

    #[test]
    fn two_leaders_in_a_term_are_found_however_far_apart() {
        let mut history = History::new();
        history.status("n1", "leader", 3, 1, 1).status("n1", "leader", 4, 1, 1);
        history.status("n2", "candidate", 3, 1, 1).status("n2", "leader", 3, 1, 1);
        let finding = history.judged(Leaders);
        assert_eq!(history.texts(Leaders), ["term 3 has leaders n1 and n2"]);
        assert_eq!(finding.violations[0].events, [0, 3]);
    }

    #[test]
    fn an_old_leader_that_has_not_noticed_is_no_second_one() {
        let mut history = History::new();
        history.status("n2", "leader", 4, 1, 1).status("n1", "leader", 3, 1, 1);
        assert_eq!(history.judged(Leaders).verdict, Verdict::Pass);
    }

    #[test]
    fn nodes_that_follow_different_leaders_in_one_term_are_found() {
        let mut history = History::new();
        history.status("n1", "leader", 3, 1, 1).status("n3", "follower", 3, 1, 1);
        for (event, id) in history.events.iter_mut().zip([1, 2]) {
            if let crate::history::Action::Status { leader_id, .. } = &mut event.action {
                *leader_id = id;
            }
        }
        assert_eq!(history.texts(Leaders), ["in term 3, n1 follows 1 but n3 follows 2"]);
    }

    #[test]
    fn a_term_goes_back_only_with_its_disk() {
        let mut history = History::new();
        history.status("n1", "leader", 3, 1, 1).fault_begins("kill", "n1");
        history.status("n1", "follower", 2, 1, 1);
        assert_eq!(history.texts(Leaders), ["the term of n1 went back from 3 to 2"]);
        let mut history = History::new();
        history.status("n1", "leader", 3, 1, 1).fault_begins("emptied-disk", "n1");
        history.status("n1", "follower", 0, 0, 0);
        assert_eq!(history.texts(Leaders), [""; 0]);
    }

    #[test]
    fn a_commit_index_goes_back_only_with_its_process() {
        let mut history = History::new();
        history.status("n1", "leader", 3, 9, 9).status("n1", "leader", 3, 8, 8);
        assert_eq!(history.texts(Leaders)[0], "the commit index of n1 went back from 9 to 8");
        let mut history = History::new();
        history.status("n1", "leader", 3, 9, 9).fault_begins("pause", "n1");
        history.status("n1", "leader", 3, 8, 8);
        assert_eq!(history.texts(Leaders), [""; 0]);
    }

    #[test]
    fn nothing_is_applied_before_it_is_committed() {
        let mut history = History::new();
        history.status("n1", "leader", 3, 4, 6).status("n1", "leader", 3, 6, 6);
        assert_eq!(history.texts(Leaders), [""; 0]);
        history.status("n1", "leader", 3, 6, 9).status("n1", "leader", 3, 8, 8);
        assert_eq!(history.texts(Leaders), ["n1 has applied 9 but its commit index is only 8"]);
    }
}

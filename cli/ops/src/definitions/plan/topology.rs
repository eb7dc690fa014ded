//! Compares the broker groups of a definitions file with their observed state. The result is the list
//! of steps that remain.

use std::collections::{BTreeMap, BTreeSet};

use super::{Action, Change, ResourceKind};
use crate::Failure;
use crate::definitions::file::BrokerGroupDefinition;

/// The broker groups of a file, by name.
pub type Declared = BTreeMap<String, BrokerGroupDefinition>;

/// What the cluster reports about a broker group.
#[derive(Clone, Debug)]
pub enum Observed {
    /// The broker group is in the catalog, and has a leader.
    Member(Nodes),
    /// The broker group is running with data of its own, but is not in the catalog. A retired broker
    /// group is in this state.
    Outside,
    /// The state is unknown for this reason.
    Unknown(String),
}

/// The Raft membership of a broker group.
#[derive(Clone, Debug, Default)]
pub struct Nodes {
    /// The ids of all voters and learners.
    pub members: BTreeSet<u64>,
    /// The ids of the members whose removal has begun.
    pub leaving: BTreeSet<u64>,
    pub voter_count: usize,
    pub has_standby: bool,
    pub is_draining: bool,
}

/// One step towards the declared topology.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub broker_group: String,
    pub operation: Operation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Readmits the node with this id if it was removed. A node that was not removed joins by itself.
    AddNode(u64),
    RemoveNode(u64),
    /// Makes a retired broker group a member again.
    Admit,
    CancelDrain,
    /// Drains the broker group, and removes it from the catalog.
    Retire,
}

/// Everything that separates a cluster from its declared topology.
#[derive(Debug, Default)]
pub struct Remaining {
    /// The steps that can be taken now.
    pub due: Vec<Step>,
    /// The steps that must wait for the others.
    pub deferred: Vec<Step>,
    /// The conditions that no step can change, each as a sentence.
    pub obstacles: Vec<String>,
}

impl Remaining {
    pub fn is_empty(&self) -> bool {
        self.due.is_empty() && self.deferred.is_empty() && self.obstacles.is_empty()
    }

    pub fn steps(&self) -> impl Iterator<Item = &Step> {
        self.due.iter().chain(&self.deferred)
    }

    fn plan_nodes(&mut self, name: &str, node_count: u8, nodes: &Nodes) -> Result<(), Failure> {
        if nodes.has_standby {
            let text = format!(
                "broker group {name} has a standby site, whose nodes a number cannot declare"
            );
            return Err(Failure::usage(text).hint(format!("remove {name} from `broker_groups`")));
        }
        let declared: BTreeSet<u64> = (1..=u64::from(node_count)).collect();
        let kept: BTreeSet<u64> = &(&nodes.members & &declared) - &nodes.leaving;
        let missing = &declared - &kept;
        let surplus = &nodes.members - &declared;
        let has_learner = nodes.voter_count < nodes.members.len();
        self.due.extend(missing.iter().map(|id| Step::new(name, Operation::AddNode(*id))));
        let removals = surplus.iter().map(|id| Step::new(name, Operation::RemoveNode(*id)));
        let keeps_majority = kept.len() * 2 > nodes.voter_count;
        if missing.is_empty() && !keeps_majority {
            let voter_count = nodes.voter_count;
            let text = format!(
                "broker group {name} cannot shrink from {voter_count} nodes to {node_count}, because \
                 one step may remove only a minority"
            );
            let hint = format!(
                "declare at least {} nodes, or first run `raftmq cluster remove-node` while all nodes are running",
                voter_count / 2 + 1
            );
            return Err(Failure::usage(text).hint(hint));
        }
        // New nodes join before old ones leave, unless the old one may be a learner, which blocks them.
        if missing.is_empty() || has_learner && keeps_majority {
            self.due.extend(removals);
        } else {
            self.deferred.extend(removals);
        }
        if has_learner && missing.is_empty() && surplus.is_empty() {
            self.obstacles.push(format!("a node of broker group {name} is still a learner"));
        }
        Ok(())
    }
}

/// Fails if no broker group would remain. `members` has the broker groups of the catalog, and is
/// empty if they are unknown. A member that is not declared remains.
pub fn check_one_remains(declared: &Declared, members: &BTreeSet<String>) -> Result<(), Failure> {
    let retires = |name: &String| declared.get(name).is_some_and(|definition| definition.retire);
    if members.is_empty() || !members.iter().chain(declared.keys()).all(retires) {
        return Ok(());
    }
    let names = members.iter().map(String::as_str).collect::<Vec<_>>().join(", ");
    let text = format!(
        "the file retires every broker group of the cluster ({names}), but one must remain to take \
         the data"
    );
    Err(Failure::usage(text).hint("remove `retire` from a broker group, or declare a new one"))
}

/// Returns what remains to be done for the `declared` broker groups. `observed` has an entry for each.
///
/// # Errors
/// Fails if a broker group would lose half of its voters or more. Its nodes may already be stopping,
/// so only the removal of a minority is certain to keep a quorum.
pub fn remaining(
    declared: &Declared,
    observed: &BTreeMap<String, Observed>,
) -> Result<Remaining, Failure> {
    let mut remaining = Remaining::default();
    let mut retirements = Vec::new();
    for (name, definition) in declared {
        match &observed[name] {
            Observed::Unknown(reason) => {
                remaining.obstacles.push(format!("broker group {name}: {reason}"));
            }
            Observed::Outside if definition.retire => (),
            Observed::Outside => remaining.due.push(Step::new(name, Operation::Admit)),
            Observed::Member(nodes) => {
                remaining.plan_nodes(name, definition.nodes.get(), nodes)?;
                if definition.retire {
                    retirements.push(Step::new(name, Operation::Retire));
                } else if nodes.is_draining {
                    remaining.due.push(Step::new(name, Operation::CancelDrain));
                }
            }
        }
    }
    // A drain can take hours, and needs the broker groups that receive its data.
    if remaining.is_empty() && !retirements.is_empty() {
        remaining.due.push(retirements.remove(0));
    }
    remaining.deferred.extend(retirements);
    Ok(remaining)
}

impl Step {
    fn new(broker_group: &str, operation: Operation) -> Self {
        Self { broker_group: broker_group.to_owned(), operation }
    }

    pub fn needs_confirmation(&self) -> bool {
        !matches!(self.operation, Operation::AddNode(_))
    }

    /// Returns the entry of the diff that describes this step. It has no requests.
    pub fn to_change(&self) -> Change {
        let name = &self.broker_group;
        let no_keys = BTreeMap::<&str, bool>::new();
        let node =
            |id: u64| Change::new(ResourceKind::Node, &format!("{name}-{id}"), None, &no_keys);
        let mark = |retire: bool| {
            let from = BTreeMap::from([("retire", !retire)]);
            let to = BTreeMap::from([("retire", retire)]);
            Change::new(ResourceKind::BrokerGroup, name, Some(&from), &to)
        };
        match self.operation {
            Operation::AddNode(id) => node(id),
            Operation::RemoveNode(id) => Change { action: Action::Delete, ..node(id) },
            Operation::Admit => Change::new(ResourceKind::BrokerGroup, name, None, &no_keys),
            Operation::CancelDrain => mark(false),
            Operation::Retire => mark(true),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Operation::{AddNode, Admit, CancelDrain, RemoveNode, Retire};
    use super::*;

    fn nodes(members: &[u64], voter_count: usize) -> Nodes {
        Nodes { members: members.iter().copied().collect(), voter_count, ..Nodes::default() }
    }

    /// Plans broker groups that are given as their node count, their mark and their state.
    fn plan(broker_groups: Vec<(u8, bool, Observed)>) -> Result<Remaining, Failure> {
        let mut declared = BTreeMap::new();
        let mut observed = BTreeMap::new();
        for (name, (count, retire, state)) in ["a", "b", "c"].into_iter().zip(broker_groups) {
            let definition = BrokerGroupDefinition { nodes: count.try_into().unwrap(), retire };
            declared.insert(name.to_owned(), definition);
            observed.insert(name.to_owned(), state);
        }
        remaining(&declared, &observed)
    }

    fn resize(count: u8, nodes: Nodes) -> Result<Remaining, Failure> {
        plan(vec![(count, false, Observed::Member(nodes))])
    }

    fn operations(steps: &[Step]) -> Vec<Operation> {
        steps.iter().map(|step| step.operation).collect()
    }

    #[test]
    fn resizing_adds_and_removes_the_highest_ids() {
        assert!(resize(3, nodes(&[1, 2, 3], 3)).unwrap().is_empty());
        let growing = resize(5, nodes(&[1, 2, 3], 3)).unwrap();
        assert_eq!(operations(&growing.due), [AddNode(4), AddNode(5)]);
        let shrinking = resize(3, nodes(&[1, 2, 3, 4, 5], 5)).unwrap();
        assert_eq!(operations(&shrinking.due), [RemoveNode(4), RemoveNode(5)]);
    }

    #[test]
    fn only_a_minority_can_be_removed() {
        for (from, to, is_allowed) in
            [(7, 5, true), (7, 4, true), (7, 3, false), (3, 1, false), (2, 1, false)]
        {
            let members: Vec<u64> = (1..=from).collect();
            let planned = resize(to, nodes(&members, members.len()));
            assert_eq!(planned.is_ok(), is_allowed, "from {from} to {to}");
        }
    }

    #[test]
    fn standby_nodes_are_not_removed_as_surplus() {
        assert!(resize(3, Nodes { has_standby: true, ..nodes(&[1, 2, 3, 11], 3) }).is_err());
    }

    #[test]
    fn new_nodes_join_before_voters_leave() {
        let replacing = resize(3, nodes(&[1, 3, 4], 3)).unwrap();
        assert_eq!(operations(&replacing.due), [AddNode(2)]);
        assert_eq!(operations(&replacing.deferred), [RemoveNode(4)]);
    }

    #[test]
    fn learner_of_an_abandoned_growth_is_removed_at_once() {
        let planned = resize(3, nodes(&[1, 5], 1)).unwrap();
        assert_eq!(operations(&planned.due), [AddNode(2), AddNode(3), RemoveNode(5)]);
    }

    #[test]
    fn unfinished_membership_changes_are_awaited() {
        assert_eq!(resize(3, nodes(&[1, 2, 3], 2)).unwrap().obstacles.len(), 1);
        let leaving = Nodes { leaving: [3].into(), ..nodes(&[1, 2, 3], 3) };
        assert_eq!(operations(&resize(3, leaving).unwrap().due), [AddNode(3)]);
    }

    #[test]
    fn broker_groups_are_retired_last_and_one_at_a_time() {
        let member = || Observed::Member(nodes(&[1], 1));
        let starting = Observed::Unknown("it is starting".to_owned());
        let early = plan(vec![(1, true, member()), (1, false, starting)]).unwrap();
        assert_eq!((operations(&early.due), operations(&early.deferred)), (vec![], vec![Retire]));
        let two = plan(vec![(1, false, member()), (1, true, member()), (1, true, member())]);
        let two = two.unwrap();
        assert_eq!(two.due, [Step::new("b", Retire)]);
        assert_eq!(two.deferred, [Step::new("c", Retire)]);
        assert!(plan(vec![(1, true, Observed::Outside)]).unwrap().is_empty());
    }

    #[test]
    fn removing_the_mark_undoes_a_retirement() {
        let draining = Observed::Member(Nodes { is_draining: true, ..nodes(&[1], 1) });
        let planned = plan(vec![(1, false, draining), (1, false, Observed::Outside)]).unwrap();
        assert_eq!(operations(&planned.due), [CancelDrain, Admit]);
    }
}

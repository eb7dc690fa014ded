//! Checks that admin operations on topics and consumer groups are linearizable.
//!
//! Linearizability is a local property, so each topic and each group is checked separately.
//!
//! The search follows Wing and Gong, "Testing and Verifying Concurrent Objects" (1993), with the
//! memoization from Lowe, "Testing for linearizability" (2017): a set of operations that has
//! already led to a state is not explored again in another order.

use std::collections::{BTreeMap, HashSet};

use super::finding_builder::FindingBuilder;
use super::operation::Outcome;
use super::view::{AdminOp, HistoryView};
use super::{Checker, Finding};

const STEPS_MAX: usize = 2_000_000;

/// Checks that the creates, deletes and reads of each topic and group have a total order that
/// respects real time and explains every response. An operation with an unknown outcome may take
/// effect at any time after its invocation, or never.
///
/// The verdict is unknown if the search for an object exceeds `STEPS_MAX` steps.
pub fn check(view: &HistoryView<'_>) -> Finding {
    let mut report = FindingBuilder::new(Checker::Linearizable);
    let objects = objects(view);
    let mut operations = 0;
    for ((kind, name), admins) in &objects {
        operations += admins.len();
        let ops: Vec<ModelOp<'_>> = admins.iter().map(|admin| ModelOp::from_admin(admin)).collect();
        match search(&ops, STEPS_MAX) {
            SearchResult::Linearizable => (),
            SearchResult::NotLinearizable { explained, stuck } => {
                let total = admins.len();
                let stuck = admins[stuck];
                let result = match stuck.existed {
                    Some(true) => "which found it",
                    Some(false) => "which did not find it",
                    None => "which has no result",
                };
                let text = format!(
                    "{kind} {name}: at most {explained} of {total} operations are linearizable: \
                     nothing explains the {} at event {}, {result}",
                    stuck.verb, stuck.operation.invoke.index
                );
                report.violation(text, stuck.operation.event_indexes());
            }
            SearchResult::StepLimitReached => {
                report.unknown(format!("{kind} {name}: the search exceeded {STEPS_MAX} steps"));
            }
        }
    }
    if operations == 0 {
        report.unknown("no topic or group was created, deleted or read");
    }
    report.finish(format!("{operations} operations on {} topics and groups", objects.len()))
}

/// Returns the operations that may have an effect or that have a result, in invocation order, keyed
/// by object kind and name.
fn objects<'v>(view: &'v HistoryView<'_>) -> BTreeMap<(&'v str, &'v str), Vec<&'v AdminOp<'v>>> {
    let mut objects: BTreeMap<_, Vec<&AdminOp<'_>>> = BTreeMap::new();
    for admin in &view.admins {
        let outcome = admin.operation.outcome();
        let has_result = outcome == Outcome::Ok && admin.existed.is_some();
        if outcome != Outcome::Fail && (admin.verb != "read" || has_result) {
            objects.entry((admin.kind, admin.name)).or_default().push(admin);
        }
    }
    objects.values_mut().for_each(|admins| admins.sort_by_key(|admin| admin.operation.invoke_ns()));
    objects
}

/// One operation on a topic or group, reduced to the fields that the search needs.
#[derive(Clone, Debug)]
struct ModelOp<'a> {
    /// `create`, `delete` or `read`.
    verb: &'a str,
    /// Whether the object existed before the operation, if the response reports it.
    existed: Option<bool>,
    begin_ns: u64,
    /// The completion time, or `None` if the operation may take effect at any later time or never.
    end_ns: Option<u64>,
}

impl<'a> ModelOp<'a> {
    fn from_admin(admin: &AdminOp<'a>) -> Self {
        let end_ns = admin.operation.ok_ns();
        let existed = end_ns.and(admin.existed);
        Self { verb: admin.verb, existed, begin_ns: admin.operation.invoke_ns(), end_ns }
    }

    /// Applies the operation to the model state `exists` and returns the new state. Returns `None`
    /// if the state contradicts the response.
    fn step(&self, exists: Option<bool>) -> Option<Option<bool>> {
        if exists.is_some() && self.existed.is_some() && exists != self.existed {
            return None;
        }
        Some(match self.verb {
            "create" => Some(true),
            "delete" => Some(false),
            _ => self.existed.or(exists),
        })
    }
}

/// The result of searching for a linearization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SearchResult {
    Linearizable,
    /// The longest linearizable prefix has `explained` operations, and the operation at index
    /// `stuck` cannot follow it.
    NotLinearizable {
        explained: usize,
        stuck: usize,
    },
    /// The search reached its step limit.
    StepLimitReached,
}

/// A search state in which all operations before `next`, except for `skipped`, are linearized.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct SearchState {
    next: usize,
    skipped: Vec<usize>,
    /// Whether the object exists, or `None` if no operation has revealed that yet.
    exists: Option<bool>,
}

impl SearchState {
    /// Returns the indexes of the operations that are not yet linearized.
    fn remaining(&self, ops: &[ModelOp<'_>]) -> impl Iterator<Item = usize> {
        self.skipped.iter().copied().chain(self.next..ops.len())
    }

    /// Returns the earliest completion time among the remaining operations, and that operation's
    /// index. Returns `None` if no remaining operation has to take effect.
    fn earliest_completion(&self, ops: &[ModelOp<'_>]) -> Option<(u64, usize)> {
        let mut first: Option<(u64, usize)> = None;
        for number in self.remaining(ops) {
            let op = &ops[number];
            if first.is_some_and(|(end_ns, _)| op.begin_ns > end_ns) {
                break;
            }
            let end = op.end_ns.map(|end_ns| (end_ns, number));
            first = first.into_iter().chain(end).min();
        }
        first
    }

    /// Returns the state after linearizing the operation at index `number`.
    fn linearize(&self, number: usize, exists: Option<bool>) -> Self {
        let next = self.next.max(number + 1);
        let remaining = self.skipped.iter().copied().chain(self.next..next);
        Self { next, skipped: remaining.filter(|other| *other != number).collect(), exists }
    }
}

/// Searches for an order in which each operation takes effect between its invocation and its
/// completion and produces its recorded response. `ops` must be sorted by invocation time.
/// Operations whose intervals touch count as concurrent.
fn search(ops: &[ModelOp<'_>], steps_max: usize) -> SearchResult {
    let mut stack = vec![SearchState::default()];
    let mut visited = HashSet::new();
    let mut explained = 0;
    let mut stuck = 0;
    while let Some(state) = stack.pop() {
        let Some((end_ns, first)) = state.earliest_completion(ops) else {
            return SearchResult::Linearizable;
        };
        let count = state.next - state.skipped.len();
        if count >= explained {
            explained = count;
            stuck = first;
        }
        if visited.len() >= steps_max {
            return SearchResult::StepLimitReached;
        }
        if !visited.insert(state.clone()) {
            continue;
        }
        // Any remaining operation that was invoked no later than `end_ns` may be next. Try the
        // earliest first.
        let may_follow = state.remaining(ops).take_while(|number| ops[*number].begin_ns <= end_ns);
        let following = may_follow
            .filter_map(|number| Some(state.linearize(number, ops[number].step(state.exists)?)));
        let following: Vec<SearchState> = following.collect();
        stack.extend(following.into_iter().rev());
    }
    SearchResult::NotLinearizable { explained, stuck }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Linearizable;
    use super::*;
    use crate::event::{Action, Phase};

    #[test]
    fn topic_missing_after_its_creation_is_a_violation() {
        let mut history = History::new();
        history.admin(1, "topic", "x", "create", Some(false));
        history.admin(1, "group", "x", "read", Some(false));
        history.admin(2, "topic", "x", "read", Some(false));
        let finding = history.check(Linearizable);
        let text = "topic x: at most 1 of 2 operations are linearizable: nothing explains the \
                    read at event 4, which did not find it";
        assert_eq!(finding.violations[0].text, text);
        assert_eq!(finding.violations[0].events, [4, 5]);
    }

    #[test]
    fn topic_created_twice_is_a_violation() {
        let mut history = History::new();
        history.admin(1, "topic", "x", "create", Some(false));
        history.admin(2, "topic", "x", "create", Some(false));
        assert_eq!(history.check(Linearizable).verdict, Verdict::Fail);
    }

    #[test]
    fn initial_state_is_unconstrained() {
        let mut history = History::new();
        history.admin(1, "topic", "x", "read", Some(true)).admin(1, "topic", "y", "read", None);
        history.admin(1, "topic", "x", "delete", Some(true));
        history.admin(1, "topic", "x", "delete", Some(false));
        assert_eq!(history.check(Linearizable).verdict, Verdict::Pass);
    }

    /// Returns a history that creates a topic and then deletes it with the outcome `phase`.
    fn deleted(phase: Phase) -> History {
        let mut history = History::new();
        history.admin(1, "topic", "x", "create", Some(false));
        let kind = "topic".to_owned();
        let name = "x".to_owned();
        let verb = "delete".to_owned();
        let delete = Action::Admin { kind, name, verb, existed: None };
        history.push(2, Phase::Invoke, delete.clone(), None).push(2, phase, delete, None);
        history
    }

    #[test]
    fn deletion_with_unknown_outcome_takes_effect_at_most_once() {
        let mut history = deleted(Phase::Unknown);
        for (exists, verdict) in
            [(true, Verdict::Pass), (false, Verdict::Pass), (true, Verdict::Fail)]
        {
            history.admin(3, "topic", "x", "read", Some(exists));
            assert_eq!(history.check(Linearizable).verdict, verdict);
        }
    }

    #[test]
    fn failed_deletion_must_not_take_effect() {
        let mut history = deleted(Phase::Fail);
        history.admin(3, "topic", "x", "read", Some(false));
        assert_eq!(history.check(Linearizable).verdict, Verdict::Fail);
    }

    /// Decides linearizability by brute force, trying every order and every subset of the
    /// operations whose outcome is unknown.
    fn is_linearizable_brute_force(
        ops: &[ModelOp<'_>],
        done: &mut [bool],
        exists: Option<bool>,
    ) -> bool {
        let remaining: Vec<usize> = (0..ops.len()).filter(|number| !done[*number]).collect();
        if remaining.iter().all(|number| ops[*number].end_ns.is_none()) {
            return true;
        }
        remaining.iter().any(|&number| {
            let op = &ops[number];
            let ends = remaining.iter().filter_map(|other| ops[*other].end_ns);
            let may_be_next = ends.min().is_none_or(|end_ns| op.begin_ns <= end_ns);
            if !may_be_next {
                return false;
            }
            let Some(next) = op.step(exists) else { return false };
            done[number] = true;
            let found = is_linearizable_brute_force(ops, done, next);
            done[number] = false;
            found
        })
    }

    fn any_ops() -> impl Strategy<Value = Vec<ModelOp<'static>>> {
        let verb = prop::sample::select(vec!["create", "delete", "read"]);
        let op = (verb, any::<bool>(), 0_u64..12, 1_u64..8, 0_u8..5);
        let op = op.prop_map(|(verb, existed, begin_ns, took_ns, outcome)| {
            let end_ns = (outcome > 0).then_some(begin_ns + took_ns);
            ModelOp { verb, existed: end_ns.map(|_| existed), begin_ns, end_ns }
        });
        prop::collection::vec(op, 0..7).prop_map(|mut ops| {
            ops.sort_by_key(|op| op.begin_ns);
            ops
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, cases: 2000, ..ProptestConfig::default() })]

        #[test]
        fn search_agrees_with_brute_force(ops in any_ops()) {
            let expected = is_linearizable_brute_force(&ops, &mut vec![false; ops.len()], None);
            prop_assert_eq!(search(&ops, 100_000) == SearchResult::Linearizable, expected);
        }
    }
}

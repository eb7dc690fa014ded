//! Checks that admin operations on topics and consumer groups are linearizable.
//!
//! Linearizability is a local property, so each topic and each group is checked separately.
//!
//! The search follows Wing and Gong, "Testing and Verifying Concurrent Objects" (1993), with the
//! memoization from Lowe, "Testing for linearizability" (2017): a set of operations that has
//! already led to a state is not explored again in another order.

use std::collections::{BTreeMap, HashSet};

use super::judge::Judge;
use super::operation::Outcome;
use super::view::{Admin, View};
use super::{Checker, Finding};

const STEPS_MAX: usize = 2_000_000;

/// Checks that the creates, deletes and reads of each topic and group have a total order that
/// respects real time and explains every response. An operation with an unknown outcome may take
/// effect at any time after its invocation, or never.
///
/// The verdict is unknown if the search for an object exceeds `STEPS_MAX` steps.
pub fn check(view: &View<'_>) -> Finding {
    let mut judge = Judge::new(Checker::Linearizable);
    let objects = objects(view);
    let mut operations = 0;
    for ((kind, name), admins) in &objects {
        operations += admins.len();
        let calls: Vec<Call<'_>> = admins.iter().map(|admin| Call::of(admin)).collect();
        match search(&calls, STEPS_MAX) {
            Order::Found => (),
            Order::None { explained, stuck } => {
                let (all, stuck) = (admins.len(), admins[stuck]);
                let saw = match stuck.existed {
                    Some(true) => "which found it",
                    Some(false) => "which did not find it",
                    None => "which has no result",
                };
                let text = format!(
                    "{kind} {name}: at most {explained} of {all} operations are linearizable: \
                     nothing explains the {} at event {}, {saw}",
                    stuck.verb, stuck.operation.invoke.index
                );
                judge.violation(text, stuck.operation.lines());
            }
            Order::TooHard => {
                judge.unknown(format!("{kind} {name}: the search exceeded {STEPS_MAX} steps"));
            }
        }
    }
    if operations == 0 {
        judge.unknown("no topic or group was created, deleted or read");
    }
    judge.finish(format!("{operations} operations on {} topics and groups", objects.len()))
}

/// Returns the operations that may have an effect or that have a result, in invocation order, keyed
/// by object kind and name.
fn objects<'v>(view: &'v View<'_>) -> BTreeMap<(&'v str, &'v str), Vec<&'v Admin<'v>>> {
    let mut objects: BTreeMap<_, Vec<&Admin<'_>>> = BTreeMap::new();
    for admin in &view.admins {
        let outcome = admin.operation.outcome();
        let tells = outcome == Outcome::Ok && admin.existed.is_some();
        if outcome != Outcome::Fail && (admin.verb != "read" || tells) {
            objects.entry((admin.kind, admin.name)).or_default().push(admin);
        }
    }
    objects.values_mut().for_each(|all| all.sort_by_key(|admin| admin.operation.invoke_ns()));
    objects
}

/// One operation on a topic or group, reduced to the fields that the search needs.
#[derive(Clone, Debug)]
struct Call<'a> {
    /// `create`, `delete` or `read`.
    verb: &'a str,
    /// Whether the object existed before the operation, if the response reports it.
    existed: Option<bool>,
    begin_ns: u64,
    /// The completion time, or `None` if the operation may take effect at any later time or never.
    end_ns: Option<u64>,
}

impl<'a> Call<'a> {
    fn of(admin: &Admin<'a>) -> Self {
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
enum Order {
    Found,
    /// The longest linearizable prefix has `explained` operations, and the operation at index
    /// `stuck` cannot follow it.
    None {
        explained: usize,
        stuck: usize,
    },
    /// The search reached its step limit.
    TooHard,
}

/// A search state in which all operations before `next`, except for `passed`, are linearized.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Attempt {
    next: usize,
    passed: Vec<usize>,
    /// Whether the object exists, or `None` if no operation has revealed that yet.
    exists: Option<bool>,
}

impl Attempt {
    /// Returns the indexes of the operations that are not yet linearized.
    fn left(&self, calls: &[Call<'_>]) -> impl Iterator<Item = usize> {
        self.passed.iter().copied().chain(self.next..calls.len())
    }

    /// Returns the earliest completion time among the remaining operations, and that operation's
    /// index. Returns `None` if no remaining operation has to take effect.
    fn first_end(&self, calls: &[Call<'_>]) -> Option<(u64, usize)> {
        let mut first: Option<(u64, usize)> = None;
        for number in self.left(calls) {
            let call = &calls[number];
            if first.is_some_and(|(end_ns, _)| call.begin_ns > end_ns) {
                break;
            }
            let end = call.end_ns.map(|end_ns| (end_ns, number));
            first = first.into_iter().chain(end).min();
        }
        first
    }

    /// Returns the state after linearizing the operation at index `number`.
    fn then(&self, number: usize, exists: Option<bool>) -> Self {
        let next = self.next.max(number + 1);
        let left = self.passed.iter().copied().chain(self.next..next);
        Self { next, passed: left.filter(|other| *other != number).collect(), exists }
    }
}

/// Searches for an order in which each operation takes effect between its invocation and its
/// completion and produces its recorded response. `calls` must be sorted by invocation time.
/// Operations whose intervals touch count as concurrent.
fn search(calls: &[Call<'_>], steps_max: usize) -> Order {
    let (mut open, mut tried) = (vec![Attempt::default()], HashSet::new());
    let (mut explained, mut stuck) = (0, 0);
    while let Some(attempt) = open.pop() {
        let Some((end_ns, first)) = attempt.first_end(calls) else { return Order::Found };
        let count = attempt.next - attempt.passed.len();
        if count >= explained {
            (explained, stuck) = (count, first);
        }
        if tried.len() >= steps_max {
            return Order::TooHard;
        }
        if !tried.insert(attempt.clone()) {
            continue;
        }
        // Any operation invoked by that completion may be next. Try the earliest first.
        let may_follow = attempt.left(calls).take_while(|number| calls[*number].begin_ns <= end_ns);
        let following = may_follow
            .filter_map(|number| Some(attempt.then(number, calls[number].step(attempt.exists)?)));
        let following: Vec<Attempt> = following.collect();
        open.extend(following.into_iter().rev());
    }
    Order::None { explained, stuck }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::Verdict;
    use super::super::fixture::History;
    use super::Checker::Linearizable;
    use super::*;
    use crate::history::{Action, Phase};

    #[test]
    fn a_topic_that_vanishes_is_found() {
        let mut history = History::new();
        history.admin(1, "topic", "x", "create", Some(false));
        history.admin(1, "group", "x", "read", Some(false));
        history.admin(2, "topic", "x", "read", Some(false));
        let finding = history.judged(Linearizable);
        let text = "topic x: at most 1 of 2 operations are linearizable: nothing explains the \
                    read at event 4, which did not find it";
        assert_eq!(finding.violations[0].text, text);
        assert_eq!(finding.violations[0].events, [4, 5]);
    }

    #[test]
    fn a_topic_that_was_made_twice_is_found() {
        let mut history = History::new();
        history.admin(1, "topic", "x", "create", Some(false));
        history.admin(2, "topic", "x", "create", Some(false));
        assert_eq!(history.judged(Linearizable).verdict, Verdict::Fail);
    }

    #[test]
    fn what_was_there_before_the_run_is_not_known() {
        let mut history = History::new();
        history.admin(1, "topic", "x", "read", Some(true)).admin(1, "topic", "y", "read", None);
        history.admin(1, "topic", "x", "delete", Some(true));
        history.admin(1, "topic", "x", "delete", Some(false));
        assert_eq!(history.judged(Linearizable).verdict, Verdict::Pass);
    }

    /// Returns a history that creates a topic and then deletes it with the outcome `phase`.
    fn deleted(phase: Phase) -> History {
        let mut history = History::new();
        history.admin(1, "topic", "x", "create", Some(false));
        let (kind, name, verb) = ("topic".to_owned(), "x".to_owned(), "delete".to_owned());
        let delete = Action::Admin { kind, name, verb, existed: None };
        history.push(2, Phase::Invoke, delete.clone(), None).push(2, phase, delete, None);
        history
    }

    #[test]
    fn an_unknown_deletion_may_happen_late_or_never_but_only_once() {
        let mut history = deleted(Phase::Unknown);
        for (exists, verdict) in
            [(true, Verdict::Pass), (false, Verdict::Pass), (true, Verdict::Fail)]
        {
            history.admin(3, "topic", "x", "read", Some(exists));
            assert_eq!(history.judged(Linearizable).verdict, verdict);
        }
    }

    #[test]
    fn a_deletion_that_failed_never_happens() {
        let mut history = deleted(Phase::Fail);
        history.admin(3, "topic", "x", "read", Some(false));
        assert_eq!(history.judged(Linearizable).verdict, Verdict::Fail);
    }

    /// Decides linearizability by brute force, trying every order and every subset of the unknown
    /// operations.
    fn has_order(calls: &[Call<'_>], done: &mut [bool], exists: Option<bool>) -> bool {
        let left: Vec<usize> = (0..calls.len()).filter(|number| !done[*number]).collect();
        if left.iter().all(|number| calls[*number].end_ns.is_none()) {
            return true;
        }
        left.iter().any(|&number| {
            let call = &calls[number];
            let ends = left.iter().filter_map(|other| calls[*other].end_ns);
            let may_be_next = ends.min().is_none_or(|end_ns| call.begin_ns <= end_ns);
            let Some(next) = call.step(exists).filter(|_| may_be_next) else { return false };
            done[number] = true;
            let found = has_order(calls, done, next);
            done[number] = false;
            found
        })
    }

    fn any_calls() -> impl Strategy<Value = Vec<Call<'static>>> {
        let verb = prop::sample::select(vec!["create", "delete", "read"]);
        let call = (verb, any::<bool>(), 0_u64..12, 1_u64..8, 0_u8..5);
        let call = call.prop_map(|(verb, existed, begin_ns, took_ns, fate)| {
            let end_ns = (fate > 0).then_some(begin_ns + took_ns);
            Call { verb, existed: end_ns.map(|_| existed), begin_ns, end_ns }
        });
        prop::collection::vec(call, 0..7).prop_map(|mut calls| {
            calls.sort_by_key(|call| call.begin_ns);
            calls
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, cases: 2000, ..ProptestConfig::default() })]

        #[test]
        fn it_agrees_with_trying_all_orders(calls in any_calls()) {
            let expected = has_order(&calls, &mut vec![false; calls.len()], None);
            prop_assert_eq!(search(&calls, 100_000) == Order::Found, expected);
        }
    }
}

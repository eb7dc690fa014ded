//! Drills by name, and the suites. A drill is a plan under its own load (`kill-leader`) or under another one
//! (`java-kill-leader`). A new plan is a few lines in [`super::plans`], and, if it breaks something new, a file in
//! [`crate::fault`].

use super::Drill;
use super::loads::{CLIENTS, FEATURES, Load, MESSAGES, loads};
use super::messages::{LEFT_OUT, adjusted};
use super::parts::refused_in_time;
use super::plans::PLANS;

impl Drill {
    /// The same faults under another load.
    pub fn under(self, load: &Load) -> Self {
        // Leaked: a process makes few drills.
        let drill = Self {
            name: format!("{}-{}", load.name, self.name).leak(),
            needs: [self.needs, load.needs].concat().leak(),
            broker_options: [self.broker_options, load.broker_options].concat().leak(),
            workloads: load.workloads,
            requires: load.requires,
            is_ordered: load.is_ordered,
            ..self
        };
        if load.name == MESSAGES.name {
            adjusted(self.name, drill)
        } else if load.name.starts_with("classic") && self.name == "isolate-leader" {
            Self { expect: refused_in_time, ..drill }
        } else if self.keeps_load {
            Self { workloads: self.workloads, further_workloads: load.workloads, ..drill }
        } else {
            drill
        }
    }
}

/// The drill of a name.
pub fn find(name: &str) -> Option<Drill> {
    let plan = |name: &str| PLANS.iter().copied().find(|plan| plan.name == name);
    let under =
        |load: &Load| Some(plan(name.strip_prefix(load.name)?.strip_prefix('-')?)?.under(load));
    plan(name).or_else(|| loads().find_map(under))
}

/// The drills of a suite: `smoke` takes a minute and is part of `make test`; `messages` has every fault
/// under the load `messages`; `ci` has most plans under their own loads, and a few under each other load.
pub fn suite(name: &str) -> Option<Vec<Drill>> {
    let named = |names: &'static [&str]| names.iter().filter_map(|name| find(name));
    let times = |loads: &'static [Load], plans: &'static [&'static str]| {
        let loads = loads.iter().filter(|load| !RARE_CLIENTS.contains(&load.name));
        loads.flat_map(move |load| named(plans).map(move |plan| plan.under(load)))
    };
    Some(match name {
        "smoke" => named(SMOKE).collect(),
        "messages" => {
            let plans = PLANS.iter().filter(|plan| LEFT_OUT.iter().all(|it| it.0 != plan.name));
            plans.map(|plan| plan.under(&MESSAGES)).collect()
        }
        // The longest begin first, so that none of them is left over at the end.
        "ci" => named(TELLING)
            .chain(times(CLIENTS, CLIENT_PLANS))
            .chain(times(FEATURES, FEATURE_PLANS))
            .chain(PLANS.iter().copied().filter(|plan| !NOT_IN_CI.contains(&plan.name)))
            .collect(),
        _ => return None,
    })
}

/// These drills cover what the simulation leaves out: RocksDB, name servers, admin requests and
/// real file systems. All of them kill the leader.
const SMOKE: &[&str] = &["features", "administration", "power-cut-all"];

/// What moves all state of messages to another node, and what no other drill does to it.
const TELLING: &[&str] = &[
    "messages-bad-links",
    "messages-restart-storm",
    "messages-emptied-disk",
    "messages-lagging-node",
    "delay-clock-jump",
];

const FEATURE_PLANS: &[&str] = &["kills", "faults"];
const CLIENT_PLANS: &[&str] =
    &["kill-leader", "kill-all", "pause-leader", "slow-restart", "isolate-leader"];

/// Left out for `ci` to end in time.
const RARE_CLIENTS: &[&str] = &["go", "node", "rust"];
/// Plans that `ci` has under other loads, that only give distributions, or that need an earlier version.
const NOT_IN_CI: &[&str] =
    &["kills", "faults", "slow-restart", "leader-kills", "power-cuts", "upgrade"];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn each_plan_under_each_load_has_a_name_that_finds_it() {
        let mut names = BTreeSet::from_iter(PLANS.iter().map(|plan| plan.name));
        assert_eq!(names.len(), PLANS.len());
        for (plan, load) in PLANS.iter().flat_map(|plan| loads().map(move |load| (plan, load))) {
            let drill = plan.under(load);
            assert!(names.insert(drill.name), "{} twice", drill.name);
            assert_eq!(find(drill.name).map(|found| found.about), Some(plan.about));
            let topics = Vec::from_iter(drill.all_workloads().iter().flat_map(|it| it.topics()));
            let of_load = (load.workloads)().into_iter().flat_map(|it| it.topics());
            assert!(of_load.into_iter().all(|it| topics.contains(&it)), "{}", drill.name);
        }
    }

    #[test]
    fn a_plan_keeps_the_load_that_its_fault_needs() {
        let names =
            |name| Vec::from_iter(find(name).unwrap().all_workloads().iter().map(|it| it.name()));
        assert_eq!(names("java-overload"), ["queue", "flood", "java"]);
        assert_eq!(names("fifo-kill-all"), ["fifo"]);
    }

    #[test]
    fn suites_name_only_what_exists() {
        assert!(suite("other").is_none());
        for name in [SMOKE, TELLING, FEATURE_PLANS, CLIENT_PLANS, NOT_IN_CI].concat() {
            assert!(find(name).is_some(), "{name}");
        }
        let ci = Vec::from_iter(suite("ci").unwrap().iter().map(|drill| drill.name));
        assert!(ci.contains(&"java-kill-leader") && !ci.contains(&"leader-kills"));
    }
}

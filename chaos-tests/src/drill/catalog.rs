//! Looks up drills (chaos tests) and suites by name.
//!
//! A drill runs a plan (a sequence of faults) under a load (a set of client workloads). The load is
//! either the plan's default (`kill-leader`) or a prefix of the name (`java-kill-leader`). New
//! plans go in [`super::plans`], and new kinds of fault in [`crate::fault`].

use super::Drill;
use super::loads::{CLIENTS, FEATURES, Load, MESSAGES, loads};
use super::messages::{EXCLUDED_PLANS, adjusted};
use super::parts::{available, no_failed_remoting_sends};
use super::plans::PLANS;

impl Drill {
    /// Returns a drill that runs this drill's faults under `load`.
    pub fn with_load(self, load: &Load) -> Self {
        // Leaking is acceptable because a process creates only a few drills.
        let drill = Self {
            name: format!("{}-{}", load.name, self.name).leak(),
            needs: [self.needs, load.needs].concat().leak(),
            broker_options: [self.broker_options, load.broker_options].concat().leak(),
            workloads: load.workloads,
            required_checkers: load.required_checkers,
            is_ordered: load.is_ordered,
            ..self
        };
        if load.name == MESSAGES.name {
            adjusted(self.name, drill)
        } else if load.name.starts_with("classic") && self.name == "isolate-leader" {
            Self { expect: no_failed_remoting_sends, ..drill }
        } else if ["python", "node"].contains(&load.name) && self.name == "slow-restart" {
            // These clients get no address lists, so they need 35 s between two restarts (decision 0005).
            Self { expect: available, ..drill }
        } else if self.keeps_load {
            Self { workloads: self.workloads, extra_workloads: load.workloads, ..drill }
        } else {
            drill
        }
    }
}

/// Returns the drill with this name, which is either `<plan>` or `<load>-<plan>`.
pub fn find(name: &str) -> Option<Drill> {
    let plan = |name: &str| PLANS.iter().copied().find(|plan| plan.name == name);
    let with_load =
        |load: &Load| Some(plan(name.strip_prefix(load.name)?.strip_prefix('-')?)?.with_load(load));
    plan(name).or_else(|| loads().find_map(with_load))
}

/// Returns the drills of a suite, or `None` if the name is unknown.
///
/// - `smoke` takes a minute and runs with `make drills`.
/// - `messages` runs every fault of a single broker group under the `messages` load.
/// - `ci` runs most plans under their default loads, and a few under most other loads.
pub fn suite(name: &str) -> Option<Vec<Drill>> {
    let named = |names: &'static [&str]| names.iter().filter_map(|name| find(name));
    let cross_product = |loads: &'static [Load], plans: &'static [&'static str]| {
        let loads = loads.iter().filter(|load| !CLIENTS_NOT_IN_CI.contains(&load.name));
        loads.flat_map(move |load| named(plans).map(move |plan| plan.with_load(load)))
    };
    Some(match name {
        "smoke" => named(SMOKE).collect(),
        "messages" => {
            let plans = PLANS
                .iter()
                .filter(|plan| plan.other_groups.is_empty())
                .filter(|plan| EXCLUDED_PLANS.iter().all(|excluded| excluded.0 != plan.name));
            plans.map(|plan| plan.with_load(&MESSAGES)).collect()
        }
        // Start the longest drills first, so that none of them delays the end of the suite.
        "ci" => named(LONG_CI_DRILLS)
            .chain(cross_product(CLIENTS, CLIENT_PLANS))
            .chain(cross_product(FEATURES, FEATURE_PLANS))
            .chain(PLANS.iter().copied().filter(|plan| !NOT_IN_CI.contains(&plan.name)))
            .collect(),
        _ => return None,
    })
}

/// The drills that cover what the deterministic simulation tests omit: RocksDB, name servers, admin
/// requests and real file systems. All of them kill the leader.
const SMOKE: &[&str] = &["features", "administration", "power-cut-all", "catalog"];

/// The long-running drills of the `ci` suite. They make a node rebuild the state of FIFO, delayed
/// and transactional messages from its peers, or expose that state to faults that no other drill in
/// the suite combines it with.
const LONG_CI_DRILLS: &[&str] = &[
    "messages-bad-links",
    "messages-restart-storm",
    "messages-emptied-disk",
    "messages-lagging-node",
    "delay-clock-jump",
];

const FEATURE_PLANS: &[&str] = &["kills", "faults"];
const CLIENT_PLANS: &[&str] =
    &["kill-leader", "kill-all", "pause-leader", "slow-restart", "isolate-leader"];

/// The client loads that the `ci` suite omits to stay within its time budget.
const CLIENTS_NOT_IN_CI: &[&str] = &["go", "node", "rust"];
/// The plans that the `ci` suite does not run under their default load. They run under other loads,
/// repeat a fault many times to measure its impact, or have a separate job.
const NOT_IN_CI: &[&str] =
    &["kills", "faults", "slow-restart", "leader-kills", "power-cuts", "move"];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;

    use super::super::messages::ADJUSTMENTS;
    use super::*;

    #[test]
    fn every_plan_and_load_combination_has_a_unique_name() {
        let mut names: BTreeSet<_> = PLANS.iter().map(|plan| plan.name).collect();
        assert_eq!(names.len(), PLANS.len());
        for (plan, load) in PLANS.iter().flat_map(|plan| loads().map(move |load| (plan, load))) {
            let drill = plan.with_load(load);
            assert!(names.insert(drill.name), "duplicate drill name {}", drill.name);
            assert_eq!(find(drill.name).map(|found| found.description), Some(plan.description));
            let topics: Vec<_> =
                drill.all_workloads().iter().flat_map(|workload| workload.topics()).collect();
            let load_topics = (load.workloads)().into_iter().flat_map(|workload| workload.topics());
            assert!(load_topics.into_iter().all(|topic| topics.contains(&topic)), "{}", drill.name);
        }
    }

    #[test]
    fn plan_keeps_the_workloads_that_its_fault_requires() {
        let names = |name| {
            find(name)
                .unwrap()
                .all_workloads()
                .iter()
                .map(|workload| workload.name())
                .collect::<Vec<_>>()
        };
        assert_eq!(names("java-overload"), ["queue", "flood", "java"]);
        assert_eq!(names("fifo-kill-all"), ["fifo"]);
    }

    #[test]
    fn suites_reference_only_existing_drills() {
        assert!(suite("other").is_none());
        for name in [SMOKE, LONG_CI_DRILLS, FEATURE_PLANS, CLIENT_PLANS, NOT_IN_CI].concat() {
            assert!(find(name).is_some(), "{name}");
        }
        let ci: Vec<_> = suite("ci").unwrap().iter().map(|drill| drill.name).collect();
        assert!(ci.contains(&"java-kill-leader") && !ci.contains(&"leader-kills"));
    }

    fn faults(drills: &[Drill]) -> BTreeSet<String> {
        let plan = |drill: &Drill| (drill.plan)(&mut ChaCha8Rng::seed_from_u64(1));
        drills.iter().flat_map(plan).map(|step| step.fault.name()).collect()
    }

    #[test]
    fn messages_suite_injects_every_fault() {
        let under_messages = suite("messages").expect("a suite");
        let plans: Vec<_> =
            PLANS.iter().copied().filter(|plan| plan.other_groups.is_empty()).collect();
        assert_eq!(faults(&under_messages), faults(&plans));
        for drill in under_messages {
            let names: Vec<_> =
                drill.all_workloads().iter().map(|workload| workload.name()).collect();
            for name in ["fifo", "delay", "transactions", "pull", "dead-letters"] {
                assert!(names.contains(&name), "{} lacks {name}", drill.name);
            }
        }
    }

    #[test]
    fn adjusted_plans_exist_and_excluded_plans_are_covered() {
        for (name, _) in ADJUSTMENTS {
            assert!(find(&format!("messages-{name}")).is_some(), "{name}");
        }
        for (name, covered_by) in EXCLUDED_PLANS {
            let excluded = find(name).unwrap_or_else(|| panic!("unknown drill {name}"));
            let others =
                covered_by.split(", ").filter_map(|name| find(&format!("messages-{name}")));
            let others: Vec<Drill> = others.collect();
            assert!(faults(&[excluded]).is_subset(&faults(&others)), "{name}");
        }
    }
}

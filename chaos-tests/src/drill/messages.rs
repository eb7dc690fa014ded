//! The load `messages`: message groups, delays, transactions, pulls and dead letters, all at once.
//!
//! Its suite has every plan but those in [`LEFT_OUT`]. Invariant, by a test: it makes each fault that any plan makes.

use std::time::Duration;

use super::Drill;
use super::parts::{SHORT_TRANSACTIONS, available};
use crate::check::{Checker, Expectations};
use crate::load::{Churn, DeadLetters, Delay, Fifo, Flood, Pull, Queue, Transactions, Workload};

/// The checkers of these workloads.
pub(super) const OF_MESSAGES: &[Checker] = &[
    Checker::FifoOrder,
    Checker::Delays,
    Checker::Transactions,
    Checker::Pull,
    Checker::DeadLetters,
];

/// What a message group is judged by takes place while nothing is broken: five seconds after a fault, and
/// beside another message group that has been held up for a while.
const LOAD_AFTER: Duration = Duration::from_secs(14);

/// Plans without a fault of their own, and where that fault is made instead.
pub(super) const LEFT_OUT: &[(&str, &str)] = &[
    ("nothing", "it breaks nothing"),
    ("administration", "kill-leader"),
    ("retried-sends", "kill-leader, pause-leader"),
    ("redelivery", "kill-leader"),
    ("features", "kill-leader, kill-all"),
    ("kills", "kill-leader, kill-all"),
    ("faults", "pause-leader, partitions, power-cut-all, rolling-restart"),
    ("slow-restart", "rolling-restart"),
    ("upgrade", "rolling-restart"),
    ("leader-kills", "kill-leader"),
    ("power-cuts", "power-cut-all"),
];

/// What a drill needs beside another load.
type Change = fn(Drill) -> Drill;

/// Whoever pulls may be some seconds late, and what nobody holds is deleted when the log is this long.
const LONGER_LOG: &[&str] =
    &["--segment-bytes=262144", "--retention-bytes=8388608", "--retention-interval-ms=500"];

fn under_large_messages(drill: Drill) -> Drill {
    let broker_options = [LONGER_LOG, SHORT_TRANSACTIONS].concat().leak();
    Drill { workloads: large_messages, broker_options, ..drill }
}

/// Plans that need more than this load.
const OTHERWISE: &[(&str, Change)] = &[
    ("overload", |drill| Drill { workloads: messages_and_flood, ..drill }),
    ("churn", |drill| Drill { workloads: messages_and_churn, ..drill }),
    ("lagging-node", under_large_messages),
    ("interrupted-snapshot", under_large_messages),
    ("interrupted-sender", under_large_messages),
    ("interrupted-link", under_large_messages),
    // Two times five seconds at half speed, which the time in the log catches up with by half a percent:
    // what is due by it comes late by as much, and messages are found at an earlier time.
    ("slow-timers", |drill| Drill {
        expect: || Expectations { clock_slack_ms: 6000, late_max_ms: 9000, ..available() },
        ..drill
    }),
];

/// Gives `drill`, which is the plan of this name under this load, what else it needs.
pub(super) fn adjusted(plan: &str, drill: Drill) -> Drill {
    let drill = Drill { load_after: LOAD_AFTER, ..drill };
    let otherwise = OTHERWISE.iter().find(|(name, _)| *name == plan);
    otherwise.map_or(drill, |(_, change)| change(drill))
}

/// Each with less than it has when it is alone.
pub(super) fn messages() -> Vec<Box<dyn Workload>> {
    let queue = Queue { rate_per_s: 12.0, ..Pull::default().queue };
    with(Pull { queue }, DeadLetters::default())
}

/// The same, and enough bytes for the log to move on. They are pulled: what is received keeps the log. So do
/// messages that are given back, dead or delayed, for a minute or so, and whoever is to need a snapshot is
/// away for longer than that.
fn large_messages() -> Vec<Box<dyn Workload>> {
    let queue = Queue { rate_per_s: 100.0, body_bytes: 4096, ..Pull::default().queue };
    with(Pull { queue }, DeadLetters { max_attempts: 2, ..DeadLetters::default() })
}

fn with(pull: Pull, letters: DeadLetters) -> Vec<Box<dyn Workload>> {
    vec![
        Box::new(Fifo { rate_per_s: 2.0 }),
        Box::new(Delay { rate_per_s: 10.0 }),
        Box::new(Transactions { rate_per_s: 10.0 }),
        Box::new(pull),
        Box::new(DeadLetters { queue: Queue { rate_per_s: 12.0, ..letters.queue }, ..letters }),
    ]
}

fn messages_and_flood() -> Vec<Box<dyn Workload>> {
    let flood: Box<dyn Workload> = Box::new(Flood);
    messages().into_iter().chain([flood]).collect()
}

/// Those that come and go consume transactions: members that only acknowledge do not change what is to
/// become of a message there.
fn messages_and_churn() -> Vec<Box<dyn Workload>> {
    let topic = Transactions::default().topics().swap_remove(0);
    let churn: Box<dyn Workload> = Box::new(Churn { topic });
    messages().into_iter().chain([churn]).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng;
    use rand_chacha::ChaCha8Rng;

    use super::super::{PLANS, find, suite};
    use super::*;

    fn faults(drills: &[Drill]) -> BTreeSet<String> {
        let plan = |drill: &Drill| (drill.plan)(&mut ChaCha8Rng::seed_from_u64(1));
        drills.iter().flat_map(plan).map(|step| step.fault.name()).collect()
    }

    #[test]
    fn every_fault_is_made_under_messages() {
        let under_messages = suite("messages").expect("a suite");
        assert_eq!(faults(&under_messages), faults(PLANS));
        for drill in under_messages {
            let names: Vec<_> = drill.all_workloads().iter().map(|it| it.name()).collect();
            for name in ["fifo", "delay", "transactions", "pull", "dead-letters"] {
                assert!(names.contains(&name), "{} lacks {name}", drill.name);
            }
        }
    }

    #[test]
    fn what_is_left_out_or_otherwise_is_a_drill_and_its_faults_are_made_elsewhere() {
        for (name, _) in OTHERWISE {
            assert!(find(&format!("messages-{name}")).is_some(), "{name}");
        }
        for (name, elsewhere) in LEFT_OUT {
            let left_out = find(name).unwrap_or_else(|| panic!("there is no drill {name}"));
            let others = elsewhere.split(", ").filter_map(|name| find(&format!("messages-{name}")));
            let others: Vec<Drill> = others.collect();
            assert!(faults(&[left_out]).is_subset(&faults(&others)), "{name}");
        }
    }
}

//! Drills: chaos tests that combine a cluster, workloads, a fault plan and checker expectations.
//!
//! A [`Drill`] is a static description. [`PLANS`] lists the fault plans with their default
//! workloads. A [`Load`] is a named set of workloads that can run with a plan instead. [`find`] and
//! [`suite`] look up drills by name.
//!
//! Running a drill starts the cluster and the workloads, injects one fault at a time, heals the
//! cluster, waits for the consumers to finish, and reads every replica. The checkers then search
//! the recorded history for violations. The seed determines the plan and the random choices of
//! faults and workloads.

mod catalog;
mod loads;
mod messages;
mod parts;
mod plans;
mod run;

use std::time::Duration;

use raftmq_history::check::{Checker, Expectations, Retention};
use raftmq_test_cluster::cluster::ClusterSize;
use raftmq_workload::Workload;
use rand_chacha::ChaCha8Rng;

pub use self::catalog::{find, suite};
pub use self::loads::{Load, loads};
pub use self::plans::PLANS;
pub(crate) use self::run::{abort_finding, binary_version};
pub use self::run::{directory, prepare, run};
use crate::fault::Step;
pub use crate::fault::{Options, Requirement};

/// The largest stored message of the drills that set `retention_size`: a body of 4 KiB, and its properties.
const RECORD_BYTES_MAX: usize = 4608;

/// A fault plan combined with workloads. The seed is chosen when the drill runs.
#[derive(Clone, Copy)]
pub struct Drill {
    /// The name shown by `chaos list`.
    pub name: &'static str,
    /// One sentence that describes the faults and the property under test.
    pub description: &'static str,
    /// The number of name servers and brokers.
    pub size: ClusterSize,
    /// The name and the number of nodes of each broker group after the first.
    pub other_groups: &'static [(&'static str, usize)],
    /// The capabilities that the machine must have.
    pub needs: &'static [Requirement],
    /// Extra command-line options for each broker.
    pub broker_options: &'static [&'static str],
    /// Creates the workloads that run during the faults.
    pub workloads: fn() -> Vec<Box<dyn Workload>>,
    /// Whether the faults depend on `workloads`. If so, the workloads of a `Load` run in addition
    /// to `workloads` instead of replacing them.
    pub keeps_load: bool,
    /// Creates the workloads that a `Load` adds if `keeps_load` is set.
    pub extra_workloads: fn() -> Vec<Box<dyn Workload>>,
    /// Generates the sequence of faults, using only the given random generator.
    pub plan: fn(&mut ChaCha8Rng) -> Vec<Step>,
    /// The time for which the workloads continue after the cluster is healed.
    pub load_after_heal: Duration,
    /// The checkers that must find operations to check in the history, in addition to those that
    /// `expect` requires.
    pub required_checkers: &'static [Checker],
    /// Returns the checker expectations that no other field covers, such as availability limits.
    pub expect: fn() -> Expectations,
    /// Whether to check that the offsets in each queue follow the order of the sends.
    pub is_ordered: bool,
    /// Whether the checkers enforce their latency limits. These need an idle machine, so tests
    /// leave this off.
    pub benchmark: bool,
}

impl Drill {
    /// Returns the checker expectations for a run of this drill.
    pub fn expectations(&self) -> Expectations {
        let mut expect = Expectations { benchmark: self.benchmark, ..(self.expect)() };
        if self.benchmark && expect.benchmark_requires_all_sends {
            expect.sends_may_fail = false;
        }
        expect.retention = self.retention();
        expect.required.extend(self.required_checkers);
        if !self.is_ordered {
            expect.skipped.insert(Checker::Order);
        }
        expect
    }

    /// Returns the messages that the brokers may delete, according to their size limit and their disks.
    fn retention(&self) -> Retention {
        let size_limit = self.broker_options.iter().find_map(|option| {
            option.strip_prefix("--retention-size=")?.strip_suffix("MiB")?.parse::<usize>().ok()
        });
        match size_limit {
            // Retention evicts once the unconsumed messages fill three quarters of the limit.
            Some(mib) => Retention::Evicts { backlog_min: (mib << 20) * 3 / 4 / RECORD_BYTES_MAX },
            None if self.needs.contains(&Requirement::Volumes) => Retention::FreesConsumed,
            None => Retention::KeepsAll,
        }
    }

    /// Returns `workloads` plus the `extra_workloads` that differ from them in name or topics.
    fn all_workloads(&self) -> Vec<Box<dyn Workload>> {
        let mut own = (self.workloads)();
        let mut extra = (self.extra_workloads)();
        extra.retain(|further| {
            own.iter().all(|own| own.name() != further.name() || own.topics() != further.topics())
        });
        own.extend(extra);
        own
    }
}

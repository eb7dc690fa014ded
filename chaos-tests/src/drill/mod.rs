//! Drills: a cluster, workloads, a plan of faults, and what is expected of it.

mod catalog;
mod loads;
mod messages;
mod parts;
mod plans;
mod run;

use std::time::Duration;

use rand_chacha::ChaCha8Rng;

pub use self::catalog::{find, suite};
pub use self::loads::{Load, loads};
pub use self::plans::PLANS;
pub(crate) use self::run::subject;
pub use self::run::{Options, directory, prepare, run};
use crate::check::{Checker, Expectations};
use crate::cluster::Size;
use crate::driver::Client;
use crate::fault::Fault;
use crate::load::Workload;

/// A plan of faults under a load, before a seed is chosen.
#[derive(Clone, Copy)]
pub struct Drill {
    /// Its name, as in `chaos list`.
    pub name: &'static str,
    /// One sentence: what is done and what must hold.
    pub about: &'static str,
    /// Servers.
    pub size: Size,
    /// What it needs of the machine.
    pub needs: &'static [Need],
    /// Added to each broker's command line.
    pub broker_options: &'static [&'static str],
    /// What applications do meanwhile.
    pub workloads: fn() -> Vec<Box<dyn Workload>>,
    /// Whether its faults need these workloads, so that another load runs beside them.
    pub keeps_load: bool,
    /// Those of that other load.
    pub further_workloads: fn() -> Vec<Box<dyn Workload>>,
    /// The faults, one after the other. All chance comes from the argument.
    pub plan: fn(&mut ChaCha8Rng) -> Vec<Step>,
    /// How long the load continues after the last fault, when everything is mended.
    pub load_after: Duration,
    /// Checkers that must have something to look at, beside the usual ones.
    pub requires: &'static [Checker],
    /// What else the checkers are to demand.
    pub expect: fn() -> Expectations,
    /// Whether queues have an order to keep.
    pub is_ordered: bool,
    /// Whether its latency limits apply. They need an idle machine, so tests leave this off.
    pub benchmark: bool,
}

impl Drill {
    /// What the checkers are to demand of a run of it, at all its brokers.
    pub fn expectations(&self) -> Expectations {
        let replicas = (1..=self.size.brokers).map(|id| format!("broker-{id}")).collect();
        let mut expect = Expectations { replicas, benchmark: self.benchmark, ..(self.expect)() };
        if self.benchmark && expect.benchmark_requires_all_sends {
            expect.sends_may_fail = false;
        }
        expect.required.extend(self.requires);
        expect.skipped.extend((!self.is_ordered).then_some(Checker::Order));
        expect
    }

    /// Its workloads, and the further ones that have other names.
    fn all_workloads(&self) -> Vec<Box<dyn Workload>> {
        let (mut own, mut further) = ((self.workloads)(), (self.further_workloads)());
        further.retain(|further| own.iter().all(|own| own.name() != further.name()));
        own.extend(further);
        own
    }
}

/// One fault of a plan.
#[derive(Clone, Copy, Debug)]
pub struct Step {
    /// Which.
    pub fault: Fault,
    /// How long it lasts after it has begun.
    pub hold: Duration,
    /// How long the cluster is left alone afterwards.
    pub rest: Duration,
    /// It ends only when all brokers have caught up.
    pub settles: bool,
}

/// What a drill can need of the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// A network of its own, whose links can be broken.
    Network,
    /// A disk for each broker, whose power can be cut.
    Volumes,
    /// A library between the processes and the system, for slow disks and wrong clocks.
    Shim,
    /// An official client, and what builds a program with it.
    Client(Client),
    /// The program of an earlier version: `RAFTMQ_OLD`.
    Older,
}

impl Need {
    /// Its name, as in `chaos probe`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Network => "network",
            Self::Volumes => "volumes",
            Self::Shim => "shim",
            Self::Client(client) => client.name(),
            Self::Older => "older",
        }
    }
}

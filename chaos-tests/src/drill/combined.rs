//! Plans of faults, each under each of several loads.

use super::faults::NOTHING;
use super::parts::{
    SHORT_TRANSACTIONS, available, interrupted, silent_failure, step, unnoticed, unordered,
};
use super::{Drill, Need};
use crate::check::Checker;
use crate::driver::Client;
use crate::fault::{Cut, Fault, Target};
use crate::load::{DeadLetters, Delay, Fifo, Lite, Official, Pull, Queue, Transactions};

/// The drill that makes the faults of `plan` under the load of another one.
pub(super) fn under(load: &Drill, plan: &Drill) -> Drill {
    // Leaked, like everything of the catalogue that is made once.
    Drill {
        name: format!("{}-{}", load.name, plan.name).leak(),
        about: format!("{}, under {}", plan.about, load.about).leak(),
        needs: [plan.needs, load.needs].concat().leak(),
        broker_options: load.broker_options,
        workloads: load.workloads,
        requires: load.requires,
        ..*plan
    }
}

/// What messages can do, one by one. Each is a load of [`FEATURE_PLANS`].
pub(super) const FEATURES: &[Drill] = &[
    Drill {
        name: "fifo",
        about: "message groups: each keeps its order, and poison blocks only its own message group.",
        workloads: || vec![Box::new(Fifo::default())],
        requires: &[Checker::FifoOrder],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "lite",
        about: "lite topics: each keeps its order, and subscriptions survive without being sent again.",
        workloads: || vec![Box::new(Lite)],
        requires: &[Checker::FifoOrder, Checker::Lite],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "delay",
        about: "delayed messages: none is early, lost, or delivered after its recall.",
        workloads: || vec![Box::new(Delay::default())],
        requires: &[Checker::Delays],
        expect: || unordered(interrupted()),
        ..NOTHING
    },
    Drill {
        name: "transactions",
        about: "transactions: each ends once, as its producer said.",
        broker_options: SHORT_TRANSACTIONS,
        workloads: || vec![Box::new(Transactions::default())],
        requires: &[Checker::Transactions],
        expect: || unordered(interrupted()),
        ..NOTHING
    },
    Drill {
        name: "pull",
        about: "clients that keep their own place: they miss nothing, and find the place they left with \
                the server.",
        workloads: || vec![Box::new(Pull::default())],
        requires: &[Checker::Pull],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "dead-letters",
        about: "a group that gives up on messages: each is one dead letter, after as many deliveries as \
                are allowed.",
        workloads: || vec![Box::new(DeadLetters::default())],
        requires: &[Checker::DeadLetters],
        expect: interrupted,
        ..NOTHING
    },
];

pub(super) const FEATURE_PLANS: &[Drill] = &[
    Drill {
        name: "kills",
        about: "Leaders, then all brokers, are killed",
        // After the first there is time enough to see that nothing is held up.
        plan: |_| {
            vec![
                step(Fault::Kill(Target::Leader), 1.5, 15.0),
                step(Fault::Kill(Target::All), 0.5, 5.0),
                step(Fault::Kill(Target::Leader), 1.5, 4.0),
            ]
        },
        ..NOTHING
    },
    Drill {
        name: "faults",
        about: "The leader stands still, is cut off, all lose their power, each is restarted",
        needs: &[Need::Network, Need::Volumes],
        plan: |_| {
            vec![
                step(Fault::Pause(Target::Leader), 6.0, 15.0),
                step(Fault::Partition(Cut::LeaderFromPeers), 6.0, 4.0),
                step(Fault::PowerCut(Target::All), 0.3, 5.0),
                step(Fault::RollingRestart, 0.0, 3.0),
            ]
        },
        ..NOTHING
    },
];

/// An official client beside the native one.
macro_rules! client {
    ($name:literal, $client:ident) => {
        Drill {
            name: $name,
            about: "a producer and consumers of this official client.",
            needs: &[Need::Client(Client::$client)],
            workloads: || {
                let queue = Queue { rate_per_s: 50.0, ..Queue::default() };
                vec![Box::new(queue), Box::new(Official::new(Client::$client))]
            },
            ..NOTHING
        }
    };
}

/// Each is a load of [`CLIENT_PLANS`].
pub(super) const CLIENTS: &[Drill] = &[
    client!("java", Java),
    client!("python", Python),
    client!("go", Go),
    client!("node", Node),
    client!("rust", Rust),
    client!("classic", ClassicJava),
    client!("classic-java-4", ClassicJava4),
    client!("classic-go", ClassicGo),
];

/// Clients whose drills are in no suite, for `ci` to be over in time.
pub(super) const RARE: &[Client] = &[Client::Go, Client::Node, Client::Rust];

pub(super) const CLIENT_PLANS: &[Drill] = &[
    Drill {
        name: "kill-leader",
        about: "kill -9 of the leader",
        plan: |_| vec![step(Fault::Kill(Target::Leader), 1.5, 4.0); 3],
        expect: available,
        ..NOTHING
    },
    Drill {
        name: "kill-all",
        about: "kill -9 of all brokers at once",
        plan: |_| vec![step(Fault::Kill(Target::All), 0.5, 5.0); 2],
        expect: interrupted,
        ..NOTHING
    },
    Drill {
        name: "pause-leader",
        about: "The leader stands still for seconds",
        plan: |_| vec![step(Fault::Pause(Target::Leader), 6.0, 4.0); 2],
        expect: silent_failure,
        ..NOTHING
    },
    Drill {
        name: "rolling-restart",
        about: "Each broker is restarted, and away for long enough to leave the routes: no send fails",
        plan: |_| vec![step(Fault::SlowRollingRestart, 0.0, 3.0)],
        expect: unnoticed,
        ..NOTHING
    },
    Drill {
        name: "isolate-leader",
        about: "The leader is cut off from everybody",
        needs: &[Need::Network],
        plan: |_| vec![step(Fault::Partition(Cut::Leader), 6.0, 4.0); 2],
        expect: silent_failure,
        ..NOTHING
    },
];

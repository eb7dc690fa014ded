//! What applications do during a drill. Each load runs under each plan: `chaos drill PLAN --load LOAD`.

use super::Need;
use super::messages::{OF_MESSAGES, messages};
use super::parts::SHORT_TRANSACTIONS;
use crate::check::Checker;
use crate::driver::Client;
use crate::load::{DeadLetters, Delay, Fifo, Lite, Official, Pull, Queue, Transactions, Workload};

/// Workloads, and what they need of the brokers and of the checkers.
#[derive(Clone, Copy)]
pub struct Load {
    /// Its name, as in `chaos list`.
    pub name: &'static str,
    /// One sentence: what is done and what must hold.
    pub about: &'static str,
    /// What it needs of the machine.
    pub needs: &'static [Need],
    pub(super) broker_options: &'static [&'static str],
    pub(super) workloads: fn() -> Vec<Box<dyn Workload>>,
    /// Checkers that must have something to look at, beside the usual ones.
    pub(super) requires: &'static [Checker],
    /// Whether some of its messages come into their queues when they are sent, so that queues have an order to keep.
    pub(super) is_ordered: bool,
}

const PLAIN: Load = Load {
    name: "",
    about: "",
    needs: &[],
    broker_options: &[],
    workloads: Vec::new,
    requires: &[],
    is_ordered: true,
};

/// Every load, in the order of `chaos list`.
pub fn loads() -> impl Iterator<Item = &'static Load> {
    FEATURES.iter().chain([&MESSAGES]).chain(CLIENTS)
}

/// What messages can do, one by one, each at its full rate.
pub(super) const FEATURES: &[Load] = &[
    Load {
        name: "fifo",
        about: "Message groups: each keeps its order, and poison blocks only its own message group.",
        workloads: || vec![Box::new(Fifo::default())],
        requires: &[Checker::FifoOrder],
        ..PLAIN
    },
    Load {
        name: "lite",
        about: "Lite topics: each keeps its order, and subscriptions survive without being sent again.",
        workloads: || vec![Box::new(Lite)],
        requires: &[Checker::FifoOrder, Checker::Lite],
        ..PLAIN
    },
    Load {
        name: "delay",
        about: "Delayed messages: none is early, lost, or delivered after its recall.",
        workloads: || vec![Box::new(Delay::default())],
        requires: &[Checker::Delays],
        is_ordered: false,
        ..PLAIN
    },
    Load {
        name: "transactions",
        about: "Transactions: each ends once, as its producer said.",
        broker_options: SHORT_TRANSACTIONS,
        workloads: || vec![Box::new(Transactions::default())],
        requires: &[Checker::Transactions],
        is_ordered: false,
        ..PLAIN
    },
    Load {
        name: "pull",
        about: "Clients that pull: they miss nothing, and find the offset that they committed.",
        workloads: || vec![Box::new(Pull::default())],
        requires: &[Checker::Pull],
        ..PLAIN
    },
    Load {
        name: "dead-letters",
        about: "A group that gives up on messages: each is one dead letter, after as many deliveries as \
                are allowed.",
        workloads: || vec![Box::new(DeadLetters::default())],
        requires: &[Checker::DeadLetters],
        ..PLAIN
    },
];

pub(super) const MESSAGES: Load = Load {
    name: "messages",
    about: "Message groups, delays, transactions, pulls and dead letters, all at once.",
    broker_options: SHORT_TRANSACTIONS,
    workloads: messages,
    requires: OF_MESSAGES,
    ..PLAIN
};

/// An official client beside the native one.
macro_rules! client {
    ($name:literal, $client:ident) => {
        Load {
            name: $name,
            about: "A producer and consumers of this official client.",
            needs: &[Need::Client(Client::$client)],
            workloads: || {
                let queue = Queue { rate_per_s: 50.0, ..Queue::default() };
                vec![Box::new(queue), Box::new(Official::new(Client::$client))]
            },
            ..PLAIN
        }
    };
}

pub(super) const CLIENTS: &[Load] = &[
    client!("java", Java),
    client!("python", Python),
    client!("go", Go),
    client!("node", Node),
    client!("rust", Rust),
    client!("classic", ClassicJava),
    client!("classic-java-4", ClassicJava4),
    client!("classic-go", ClassicGo),
];

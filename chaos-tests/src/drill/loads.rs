//! Loads, which are named sets of workloads. Any load can run under any plan (a schedule of
//! faults): `chaos drill PLAN --load LOAD`.

use raftmq_history::check::Checker;
use raftmq_workload::{DeadLetters, Delay, Fifo, Lite, Pull, Queue, Transactions, Workload};

use super::Requirement;
use super::messages::{MESSAGE_CHECKERS, messages};
use super::parts::SHORT_TRANSACTIONS;
use crate::driver::Client;
use crate::load::Official;

/// A set of workloads, with the broker options and checkers that they require.
#[derive(Clone, Copy)]
pub struct Load {
    /// The name shown by `chaos list`.
    pub name: &'static str,
    /// One sentence that describes the workloads and the property under test.
    pub description: &'static str,
    /// The capabilities that the machine must have.
    pub needs: &'static [Requirement],
    pub(super) broker_options: &'static [&'static str],
    pub(super) workloads: fn() -> Vec<Box<dyn Workload>>,
    /// The history checkers that must find operations to check, in addition to those that every run
    /// requires.
    pub(super) required_checkers: &'static [Checker],
    /// Whether the queue order is checked against the send order. This needs messages that are
    /// enqueued when they are sent, unlike delayed and transactional messages.
    pub(super) is_ordered: bool,
}

const DEFAULTS: Load = Load {
    name: "",
    description: "",
    needs: &[],
    broker_options: &[],
    workloads: Vec::new,
    required_checkers: &[],
    is_ordered: true,
};

/// Returns every load, in the order of `chaos list`.
pub fn loads() -> impl Iterator<Item = &'static Load> {
    FEATURES.iter().chain([&MESSAGES]).chain(CLIENTS)
}

/// One load per messaging feature.
pub(super) const FEATURES: &[Load] = &[
    Load {
        name: "fifo",
        description: "FIFO messages: each message group stays in order, and a poison message blocks only \
                its group.",
        workloads: || vec![Box::new(Fifo::default())],
        required_checkers: &[Checker::FifoOrder],
        ..DEFAULTS
    },
    Load {
        name: "lite",
        description: "Lite topics: each stays in order, and subscriptions survive without being resent.",
        workloads: || vec![Box::new(Lite)],
        required_checkers: &[Checker::FifoOrder, Checker::Lite],
        ..DEFAULTS
    },
    Load {
        name: "delay",
        description: "Delayed messages: none is early, lost, or delivered after its recall.",
        workloads: || vec![Box::new(Delay::default())],
        required_checkers: &[Checker::Delays],
        is_ordered: false,
        ..DEFAULTS
    },
    Load {
        name: "transactions",
        description: "Transactions: each is resolved once, as its producer decided.",
        broker_options: SHORT_TRANSACTIONS,
        workloads: || vec![Box::new(Transactions::default())],
        required_checkers: &[Checker::Transactions],
        is_ordered: false,
        ..DEFAULTS
    },
    Load {
        name: "pull",
        description: "Pull consumers: they miss no message and read back the offsets that they \
                committed.",
        workloads: || vec![Box::new(Pull::default())],
        required_checkers: &[Checker::Pull],
        ..DEFAULTS
    },
    Load {
        name: "dead-letters",
        description: "Dead letters: an unacknowledged message is dead-lettered once, after the maximum \
                number of attempts.",
        workloads: || vec![Box::new(DeadLetters::default())],
        required_checkers: &[Checker::DeadLetters],
        ..DEFAULTS
    },
];

pub(super) const MESSAGES: Load = Load {
    name: "messages",
    description: "FIFO, delayed and transactional messages, pulls and dead letters, all at once.",
    broker_options: SHORT_TRANSACTIONS,
    workloads: messages,
    required_checkers: MESSAGE_CHECKERS,
    ..DEFAULTS
};

/// Defines a load that runs an official client alongside the `Queue` workload.
macro_rules! client {
    ($name:literal, $client:ident) => {
        Load {
            name: $name,
            description: "A producer and consumers of this official client.",
            needs: &[Requirement::Client(Client::$client)],
            workloads: || {
                let queue = Queue { rate_per_s: 50.0, ..Queue::default() };
                vec![Box::new(queue), Box::new(Official::new(Client::$client))]
            },
            ..DEFAULTS
        }
    };
}

pub(super) const CLIENTS: &[Load] = &[
    client!("java", Java),
    client!("python", Python),
    client!("go", Go),
    client!("node", Node),
    client!("rust", Rust),
    client!("classic", RemotingJava),
    client!("classic-java-4", RemotingJava4),
    client!("classic-go", RemotingGo),
];

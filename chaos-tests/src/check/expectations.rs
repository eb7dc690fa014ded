//! What a drill demands of its history.

use std::collections::BTreeSet;

use super::View;
use super::view::dead_letters_of;
use crate::history::{Action, Kind};

/// The checkers, in the order in which they report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Checker {
    /// What was acknowledged is stored everywhere and consumed by all.
    Lost,
    /// What is there was sent.
    Phantom,
    /// Nothing is there twice, or delivered again without cause.
    Duplicate,
    /// Queues keep the order of time.
    Order,
    /// A place in a queue has one value forever.
    OneValue,
    /// A message group keeps its order, and blocks no other group.
    FifoOrder,
    /// Lite topics come to those who subscribe to them.
    Lite,
    /// Delayed messages come when they are due.
    Delays,
    /// Each transaction ends once.
    Transactions,
    /// Who keeps its own place sees everything once.
    Pull,
    /// What a group gives up on is kept.
    DeadLetters,
    /// Topics and consumer groups behave as if there were one copy.
    Linearizable,
    /// One leader in each term.
    Leaders,
    /// Replicas have the same state at the same index.
    Replicas,
    /// How long writes were not possible.
    Availability,
    /// Enough happened.
    Vacuity,
}

impl Checker {
    /// Every one.
    pub const ALL: [Self; 16] = [
        Self::Lost,
        Self::Phantom,
        Self::Duplicate,
        Self::Order,
        Self::OneValue,
        Self::FifoOrder,
        Self::Lite,
        Self::Delays,
        Self::Transactions,
        Self::Pull,
        Self::DeadLetters,
        Self::Linearizable,
        Self::Leaders,
        Self::Replicas,
        Self::Availability,
        Self::Vacuity,
    ];

    /// Its name in findings.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Phantom => "phantom",
            Self::Duplicate => "duplicate",
            Self::Order => "order",
            Self::OneValue => "one_value",
            Self::FifoOrder => "fifo_order",
            Self::Lite => "lite",
            Self::Delays => "delays",
            Self::Transactions => "transactions",
            Self::Pull => "pull",
            Self::DeadLetters => "dead_letters",
            Self::Linearizable => "linearizable",
            Self::Leaders => "leaders",
            Self::Replicas => "replicas",
            Self::Availability => "availability",
            Self::Vacuity => "vacuity",
        }
    }

    /// Whether the history holds anything that it looks at.
    pub(super) fn has_material(self, view: &View<'_>) -> bool {
        let sent = |is: fn(&Kind) -> bool| view.sends.iter().any(|send| is(send.kind));
        match self {
            Self::Lost | Self::Phantom => !view.sends.is_empty(),
            Self::Duplicate => !view.stored.is_empty() || !view.receives.is_empty(),
            Self::Order | Self::OneValue => view.sightings().next().is_some(),
            Self::FifoOrder => sent(|kind| matches!(kind, Kind::Fifo { .. } | Kind::Lite { .. })),
            Self::Lite => sent(|kind| matches!(kind, Kind::Lite { .. })),
            Self::Delays => sent(|kind| matches!(kind, Kind::Delay { .. })),
            Self::Transactions => sent(|kind| matches!(kind, Kind::Half { .. })),
            Self::Pull => {
                let mut actions = view.operations.iter().map(|operation| operation.action());
                actions.any(|action| matches!(action, Action::Pull { .. }))
            }
            Self::DeadLetters => {
                view.stored.iter().any(|one| dead_letters_of(one.place.topic).is_some())
            }
            Self::Linearizable => !view.admins.is_empty(),
            Self::Leaders | Self::Replicas => !view.statuses.is_empty(),
            Self::Availability | Self::Vacuity => !view.windows.is_empty(),
        }
    }
}

/// What a drill demands. The default suits a drill that sends, reads every replica at the end and
/// makes at least one fault.
#[derive(Clone, Debug, PartialEq)]
pub struct Expectations {
    /// Checkers that must have something to look at; without it they are unknown.
    pub required: BTreeSet<Checker>,
    /// Checkers that do not apply: for example `lost` where `flush = async` meets a power cut.
    pub skipped: BTreeSet<Checker>,
    /// Nodes that hold replicas at the end. Empty: all that the history saw.
    pub replicas: BTreeSet<String>,
    /// Faults that the history must have.
    pub faults_min: usize,
    /// Acknowledged sends that each fault must have met while it lasted.
    pub ok_sends_per_fault_min: u64,
    /// Whether a send of an official client may fail, with all attempts that the client makes.
    pub sends_may_fail: bool,
    /// Whether a benchmark requires every send to succeed, even if `sends_may_fail` is set.
    pub benchmark_requires_all_sends: bool,
    /// The group must acknowledge sends again within this time, which is shorter than the fault.
    /// The limit shows that the group failed over instead of waiting, so it always applies.
    pub failover_max_ms: Option<u64>,
    /// Whether the latency limits apply: `write_gap_max_ms`, `settling_max_ms` and `late_max_ms`.
    pub benchmark: bool,
    /// Longest allowed time without an acknowledged send around a fault.
    pub write_gap_max_ms: Option<u64>,
    /// Longest allowed time from a fault's end until sends are answered as quickly as before it.
    pub settling_max_ms: Option<u64>,
    /// By how much nodes' clocks may disagree or run fast when they judge invisible times.
    pub clock_slack_ms: u64,
    /// How late a delayed message may come while nothing is broken.
    pub late_max_ms: u64,
}

impl Default for Expectations {
    fn default() -> Self {
        Self {
            required: [
                Checker::Lost,
                Checker::Phantom,
                Checker::Duplicate,
                Checker::Order,
                Checker::OneValue,
                Checker::Leaders,
                Checker::Replicas,
                Checker::Vacuity,
            ]
            .into(),
            skipped: BTreeSet::new(),
            replicas: BTreeSet::new(),
            faults_min: 1,
            ok_sends_per_fault_min: 1,
            sends_may_fail: true,
            benchmark_requires_all_sends: false,
            failover_max_ms: None,
            benchmark: true,
            write_gap_max_ms: None,
            settling_max_ms: None,
            clock_slack_ms: 100,
            late_max_ms: 3000,
        }
    }
}

//! The list of checkers, and the expectations that a drill (chaos test) has of its history, which
//! is the record of its client operations, faults and observations of the nodes.

use std::collections::BTreeSet;

use super::HistoryView;
use super::view::dead_letter_group;
use crate::event::{Action, MessageKind};

/// The checkers, in the order in which they are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Checker {
    /// Every acknowledged message is stored on every replica and consumed by every consumer group.
    Lost,
    /// Every stored or delivered message was sent.
    Phantom,
    /// No message is stored twice or redelivered without cause.
    Duplicate,
    /// The offsets in each queue follow the real-time order of the sends.
    Order,
    /// A queue offset always holds the same message.
    OneValue,
    /// Each message group is delivered in order, and does not block other message groups.
    FifoOrder,
    /// The first deliveries of each message group follow the order of the sends.
    FifoDelivery,
    /// Each input of a transacted consumer has exactly one output.
    Commits,
    /// Messages of a lite topic are delivered only to its subscribers.
    Lite,
    /// Delayed messages are delivered when they are due.
    Delays,
    /// Each transaction is either committed or rolled back, never both.
    Transactions,
    /// Pull consumers read every message without gaps, and their committed offsets persist.
    Pull,
    /// A message is dead-lettered only when its delivery attempts are exhausted or on request.
    DeadLetters,
    /// Admin operations on topics and consumer groups are linearizable.
    Linearizable,
    /// Each term has at most one leader.
    Leaders,
    /// Replicas have the same state at the same applied index.
    Replicas,
    /// Write unavailability stays within the limits of the drill.
    Availability,
    /// The faults and the workload were sufficient for the run to be conclusive.
    Vacuity,
}

impl Checker {
    /// All checkers, in reporting order.
    pub const ALL: [Self; 18] = [
        Self::Lost,
        Self::Phantom,
        Self::Duplicate,
        Self::Order,
        Self::OneValue,
        Self::FifoOrder,
        Self::FifoDelivery,
        Self::Commits,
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

    /// Returns the name used in findings.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Lost => "lost",
            Self::Phantom => "phantom",
            Self::Duplicate => "duplicate",
            Self::Order => "order",
            Self::OneValue => "one_value",
            Self::FifoOrder => "fifo_order",
            Self::FifoDelivery => "fifo_delivery",
            Self::Commits => "commits",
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

    /// Returns whether the guarantee also holds across an [`Action::Rollback`].
    pub(super) fn spans_rollbacks(self) -> bool {
        matches!(self, Self::Lost | Self::Phantom | Self::Delays)
    }

    /// Returns whether the history contains any events relevant to this checker.
    pub(super) fn has_relevant_events(self, view: &HistoryView<'_>) -> bool {
        let sent = |predicate: fn(&MessageKind) -> bool| {
            view.sends.iter().any(|send| predicate(send.kind))
        };
        match self {
            Self::Lost | Self::Phantom => !view.sends.is_empty(),
            Self::Duplicate => !view.stored.is_empty() || !view.receives.is_empty(),
            Self::Order | Self::OneValue => view.sightings().next().is_some(),
            Self::FifoOrder => {
                sent(|kind| matches!(kind, MessageKind::Fifo { .. } | MessageKind::Lite { .. }))
            }
            Self::FifoDelivery => sent(|kind| matches!(kind, MessageKind::Fifo { .. })),
            Self::Commits => {
                view.events.iter().any(|event| matches!(event.action, Action::Commit { .. }))
            }
            Self::Lite => sent(|kind| matches!(kind, MessageKind::Lite { .. })),
            Self::Delays => sent(|kind| matches!(kind, MessageKind::Delay { .. })),
            Self::Transactions => sent(|kind| matches!(kind, MessageKind::Half { .. })),
            Self::Pull => {
                let mut actions = view.operations.iter().map(|operation| operation.action());
                actions.any(|action| matches!(action, Action::Pull { .. }))
            }
            Self::DeadLetters => {
                view.stored.iter().any(|stored| dead_letter_group(stored.position.topic).is_some())
            }
            Self::Linearizable => !view.admins.is_empty(),
            Self::Leaders | Self::Replicas => !view.statuses.is_empty(),
            Self::Availability | Self::Vacuity => !view.windows.is_empty(),
        }
    }
}

/// The expectations of a drill. The default suits a drill that sends messages, injects at least one
/// fault, and reads every replica at the end.
#[derive(Clone, Debug, PartialEq)]
pub struct Expectations {
    /// The checkers that always run. Their verdict is unknown if the history has no relevant
    /// events.
    pub required: BTreeSet<Checker>,
    /// The checkers that never run, such as `order` for a load that promises no order.
    pub skipped: BTreeSet<Checker>,
    /// The nodes that hold replicas at the end. If empty, all nodes observed in the history count.
    pub replicas: BTreeSet<String>,
    /// Whether the run ends with a read of every replica. Otherwise only consumers reveal a loss.
    pub reads_replicas: bool,
    /// Whether the history records every fault, so that messages must flow at all other times.
    pub records_faults: bool,
    /// The messages that the brokers may delete.
    pub retention: super::Retention,
    /// Whether the brokers give up on a half message that no producer decides.
    pub transactions_expire: bool,
    /// The minimum number of faults in the history.
    pub faults_min: usize,
    /// The minimum number of acknowledged sends that must overlap each fault.
    pub ok_sends_per_fault_min: u64,
    /// Whether a send by an official client may fail after all of the client's retries.
    pub sends_may_fail: bool,
    /// Whether every send must succeed when `benchmark` is set, even if `sends_may_fail` is set.
    pub benchmark_requires_all_sends: bool,
    /// The maximum time without an acknowledged send around a fault, in milliseconds. It is shorter
    /// than the fault, to show that the brokers failed over instead of waiting for the fault to
    /// end. It applies even if `benchmark` is not set.
    pub failover_max_ms: Option<u64>,
    /// Whether this is a benchmark run on an idle machine. Only then do the latency limits apply:
    /// `write_gap_max_ms`, `latency_recovery_max_ms` and `late_max_ms`.
    pub benchmark: bool,
    /// The maximum time without an acknowledged send around a fault, in milliseconds. It is ignored
    /// if `failover_max_ms` is set.
    pub write_gap_max_ms: Option<u64>,
    /// The maximum time after a fault ends until the send latency is back to its baseline, in
    /// milliseconds.
    pub latency_recovery_max_ms: Option<u64>,
    /// The tolerance for clock skew and drift on the nodes, in milliseconds. It applies to
    /// invisible times, due times and transaction checks.
    pub clock_slack_ms: u64,
    /// The maximum lateness of a delayed message while no fault is active, in milliseconds.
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
            reads_replicas: true,
            records_faults: true,
            retention: super::Retention::KeepsAll,
            transactions_expire: true,
            faults_min: 1,
            ok_sends_per_fault_min: 1,
            sends_may_fail: true,
            benchmark_requires_all_sends: false,
            failover_max_ms: None,
            benchmark: true,
            write_gap_max_ms: None,
            latency_recovery_max_ms: None,
            clock_slack_ms: 100,
            late_max_ms: 3000,
        }
    }
}

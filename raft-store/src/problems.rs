//! The problems that the components of a node report in its status.

use std::collections::BTreeMap;
use std::fmt;

use raftmq_env::sync::Mutex;

/// A condition that the node status shows as a warning until its component clears it. The status
/// lists problems in the order of the variants.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Problem {
    /// This node cannot register with the name server at this address.
    Registration(String),
    /// The system clock of this node disagrees with the time of its broker group.
    ClockSkew,
    /// Retention waits, because the wall time has jumped and nothing confirms that time has passed.
    ClockJump,
    /// This node has stepped down as a slow leader.
    Demoted,
    /// The leader reaches this node, but this node does not reach the leader.
    LeaderUnreachable,
    /// The broker group cannot join its cluster or follow the catalog.
    Catalog,
    /// The broker group has set aside messages of a topic that the catalog places elsewhere.
    Quarantine,
    /// The configuration of this node states values that have no effect.
    IgnoredSettings,
    /// Retention keeps the consumed messages of topics whose other broker groups do not respond.
    HeldTopics,
    /// The leader cannot forward the sends of committed transactions to their topic.
    Outbox,
    /// The leader has recently rejected a transaction that received from several broker groups.
    SplitTransaction,
    /// A write is blocked because the disk is full.
    DiskFull,
    /// The log of this node conflicts with the log of a peer.
    ConflictingHistory,
    /// Segments are still in the tiered storage folder of an older broker group.
    InheritedSegments,
    /// The tail of the log may be lost, so this node starts no election.
    UnverifiedTail,
    /// The catalog owner has rejected other broker groups.
    OtherBrokerGroups,
    /// The `members` setting names only this node, although the broker group has other voters.
    MembersSetting,
    /// This node cannot join or create a broker group.
    Membership,
    /// The leader rejects sends for lack of disk space. The text names what holds the space.
    SpaceHolders,
    /// The state of this node differs from its peers' state, or is being rebuilt.
    StateDiffers,
    /// Tiered storage fails or is not configured.
    TieredStorage,
}

/// Formats the value of the log field `source`.
impl fmt::Display for Problem {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Registration(address) => formatter.write_str(address),
            Self::ClockSkew => formatter.write_str("clock"),
            Self::ClockJump => formatter.write_str("retention"),
            Self::Demoted => formatter.write_str("leadership"),
            Self::LeaderUnreachable => formatter.write_str("network"),
            Self::Catalog => formatter.write_str("catalog"),
            Self::Quarantine => formatter.write_str("quarantine"),
            Self::IgnoredSettings => formatter.write_str("settings"),
            Self::HeldTopics => formatter.write_str("held topics"),
            Self::Outbox => formatter.write_str("outbox"),
            Self::SplitTransaction => formatter.write_str("transactions"),
            Self::DiskFull => formatter.write_str("disk"),
            Self::SpaceHolders => formatter.write_str("space"),
            Self::ConflictingHistory => formatter.write_str("history"),
            Self::InheritedSegments => formatter.write_str("inherited"),
            Self::UnverifiedTail => formatter.write_str("log"),
            Self::OtherBrokerGroups => formatter.write_str("broker groups"),
            Self::MembersSetting => formatter.write_str("members"),
            Self::Membership => formatter.write_str("membership"),
            Self::StateDiffers => formatter.write_str("state"),
            Self::TieredStorage => formatter.write_str("tiered_storage_url"),
        }
    }
}

/// The current problems of a node, each with its description for operators.
#[derive(Default)]
pub struct Problems(Mutex<BTreeMap<Problem, String>>);

impl Problems {
    /// Reports `problem`, or replaces its description.
    pub fn set(&self, problem: Problem, description: String) {
        self.0.lock().insert(problem, description);
    }

    /// Stops reporting `problem`.
    pub fn clear(&self, problem: Problem) {
        self.0.lock().remove(&problem);
    }

    /// Records the result of a check: sets `problem` if there is a description, or else clears it.
    pub fn update(&self, problem: Problem, description: Option<String>) {
        match description {
            Some(description) => self.set(problem, description),
            None => self.clear(problem),
        }
    }

    /// Reports `problem` unless it already has a description.
    pub(crate) fn set_if_absent(&self, problem: Problem, description: String) {
        self.0.lock().entry(problem).or_insert(description);
    }

    /// Returns whether `problem` is reported.
    pub fn contains(&self, problem: Problem) -> bool {
        self.0.lock().contains_key(&problem)
    }

    /// Returns a copy of the current problems.
    pub(crate) fn current(&self) -> BTreeMap<Problem, String> {
        self.0.lock().clone()
    }
}

//! The health rules of a broker group, which the console and `raftmq doctor` share.
//!
//! [`problems`] is a pure function of the statuses that the nodes report. It describes what is wrong,
//! and leaves the wording to its callers: the console adds a severity, and `raftmq doctor` adds a
//! remedy and the results of its own probes.

use raftmq_proto::raftmq::{AbsentNode, ClusterStatusResponse, MemberStatus, NodeStatusResponse};

/// The remaining lifetime below which a certificate is reported, in milliseconds. It matches the
/// `RaftmqCertificateExpiring` alert.
pub const CERTIFICATE_NOTICE_MS: u64 = 14 * 86_400_000;
/// The tolerated difference between the nodes' clocks, which are read up to a second apart.
const CLOCK_TOLERANCE_MS: u64 = 3000;
/// The smallest number of voters with which a broker group tolerates a failure.
const REDUNDANT_VOTER_COUNT: u32 = 3;

/// A problem of a broker group. It borrows from the status in which it was found.
#[derive(Clone, Copy, Debug)]
pub enum Problem<'a> {
    /// The reachable voters are not a majority.
    NoQuorum {
        /// The number of reachable voters.
        voters_up: u64,
    },
    /// A majority of the voters is reachable, but none of them leads the latest term.
    NoLeader {
        /// The number of reachable voters.
        voters_up: u64,
    },
    /// The member did not report its status.
    Unreachable(&'a MemberStatus),
    /// The member reported its status, which reveals a problem.
    Node(&'a MemberStatus, &'a NodeStatusResponse, NodeProblem),
    /// A configured node is not a member. It is either waiting to be added, or it is stopped and
    /// the broker group tolerates no failure without it.
    Absent(&'a AbsentNode),
}

/// A problem of a running node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NodeProblem {
    /// The node is not ready although there is a leader. Its `not_ready` field has the reason.
    NotReady,
    /// The node's clock differs from the median of its broker group.
    ClockSkew {
        /// The absolute difference in milliseconds.
        skew_ms: u64,
    },
    /// The node's `warnings` field is not empty.
    Warning,
    /// The free disk space is below, or close to, the reserve at which sends are rejected.
    DiskLow,
    /// The node's certificate expires within [`CERTIFICATE_NOTICE_MS`].
    CertificateExpiring {
        /// The remaining lifetime in milliseconds by the node's clock, or 0 if it has expired.
        left_ms: u64,
    },
}

/// Returns the problems of a broker group: first its own, then those of each member, and then its
/// absent nodes.
pub fn problems(broker_group: &ClusterStatusResponse) -> Vec<Problem<'_>> {
    let mut problems = Vec::new();
    let has_leader = leader(broker_group).is_some();
    let voters_up = voters_up(broker_group);
    if !has_quorum(broker_group) {
        problems.push(Problem::NoQuorum { voters_up });
    } else if !has_leader {
        problems.push(Problem::NoLeader { voters_up });
    }
    let mut clocks: Vec<u64> = statuses(broker_group).map(|status| status.clock_ms).collect();
    clocks.sort_unstable();
    let median_clock_ms = clocks.get(clocks.len() / 2).copied().unwrap_or_default();

    for member in &broker_group.members {
        let Some(status) = member.status.as_ref().filter(|_| member.unreachable.is_empty()) else {
            problems.push(Problem::Unreachable(member));
            continue;
        };
        let mut report = |problem| problems.push(Problem::Node(member, status, problem));
        // Without a leader no node is ready, which is not a separate problem.
        if has_leader && !status.not_ready.is_empty() {
            report(NodeProblem::NotReady);
        }
        let skew_ms = status.clock_ms.abs_diff(median_clock_ms);
        if skew_ms > CLOCK_TOLERANCE_MS {
            report(NodeProblem::ClockSkew { skew_ms });
        }
        if !status.warnings.is_empty() {
            report(NodeProblem::Warning);
        }
        // The broker accepts sends again only once the free space exceeds the reserve by 25%.
        let resume_bytes = member.disk_reserve_bytes + member.disk_reserve_bytes / 4;
        if status.disk_total_bytes > 0 && status.disk_free_bytes < resume_bytes {
            report(NodeProblem::DiskLow);
        }
        // An expiry of 0 means that the node has no certificate.
        let left_ms = status.certificate_ends_ms.saturating_sub(status.clock_ms);
        if status.certificate_ends_ms > 0 && left_ms < CERTIFICATE_NOTICE_MS {
            report(NodeProblem::CertificateExpiring { left_ms });
        }
    }

    let is_redundant = broker_group.voter_count >= REDUNDANT_VOTER_COUNT;
    let absent = broker_group.absent_nodes.iter().filter(|node| node.is_waiting || !is_redundant);
    problems.extend(absent.map(Problem::Absent));
    problems
}

/// Returns the leader's status, or `None` if there is no quorum or no reachable node is the leader.
pub fn leader(broker_group: &ClusterStatusResponse) -> Option<&NodeStatusResponse> {
    if !has_quorum(broker_group) {
        return None;
    }
    statuses(broker_group).find(|status| leads_latest_term(broker_group, status))
}

/// Returns whether the node with `status` leads the latest term of its broker group. A partitioned
/// node may still claim to lead an older term.
pub fn leads_latest_term(
    broker_group: &ClusterStatusResponse,
    status: &NodeStatusResponse,
) -> bool {
    status.is_leader() && statuses(broker_group).all(|other| other.term <= status.term)
}

/// Returns whether a majority of the voters is reachable.
pub fn has_quorum(broker_group: &ClusterStatusResponse) -> bool {
    voters_up(broker_group) * 2 > u64::from(broker_group.voter_count)
}

/// Returns the self-reported status of each reachable node.
pub fn statuses(broker_group: &ClusterStatusResponse) -> impl Iterator<Item = &NodeStatusResponse> {
    broker_group.members.iter().filter_map(|member| member.status.as_ref())
}

fn voters_up(broker_group: &ClusterStatusResponse) -> u64 {
    statuses(broker_group).filter(|status| status.is_voter()).count() as u64
}

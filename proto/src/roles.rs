//! The Raft role and the membership that a node reports, and their names in text for people.

use std::fmt;

use crate::raftmq::node_status_response::Membership;
use crate::raftmq::{ClusterStatusResponse, MemberNode, NodeStatusResponse, RaftRole, Succession};

/// The site of a node that has no `site` setting.
pub const DEFAULT_SITE: &str = "main";

impl MemberNode {
    /// Returns the name of the node's site.
    pub fn site(&self) -> &str {
        // STORED BY 0.4.0: A membership of that version has no sites.
        if self.site.is_empty() { DEFAULT_SITE } else { &self.site }
    }
}

impl NodeStatusResponse {
    /// Returns the node's `leader_zone` setting, if it has one.
    pub fn leader_zone(&self) -> Option<&str> {
        self.settings.get("leader_zone").map(String::as_str).filter(|zone| *zone != "none")
    }

    /// Returns whether the node reports that it is the leader. A partitioned node may still lead
    /// an older term.
    pub fn is_leader(&self) -> bool {
        self.role() == RaftRole::Leader
    }

    /// Returns whether the node is a voter in its own view of the membership.
    pub fn is_voter(&self) -> bool {
        self.membership() == Membership::Voter
    }
}

impl fmt::Display for RaftRole {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Unspecified => "unknown",
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
            Self::Stopped => "stopped",
        })
    }
}

impl fmt::Display for Membership {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Unspecified => "unknown",
            Self::None => "none",
            Self::Voter => "voter",
            Self::Learner => "learner",
        })
    }
}

impl ClusterStatusResponse {
    /// Returns the status of the responding node.
    pub fn responder(&self) -> Option<&NodeStatusResponse> {
        self.statuses().find(|own| own.node_id == self.responding_node_id)
    }

    /// Returns the promotion that has replaced this broker group, if the responding node knows of one.
    pub fn successor(&self) -> Option<&Succession> {
        self.responder()?.successor.as_ref()
    }
}

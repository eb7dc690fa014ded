//! The quorum and the leader of a broker group, according to the statuses of its nodes.

use crate::raftmq::{ClusterStatusResponse, NodeStatusResponse};

impl ClusterStatusResponse {
    /// Returns the self-reported status of each reachable node.
    pub fn statuses(&self) -> impl Iterator<Item = &NodeStatusResponse> {
        self.members.iter().filter_map(|member| member.status.as_ref())
    }

    /// Returns whether the responding node knows the members of its broker group. It does not until
    /// the broker group has been created and has admitted the node.
    pub fn has_formed(&self) -> bool {
        self.voter_count > 0
    }

    /// Returns whether a majority of the voters is reachable.
    pub fn has_quorum(&self) -> bool {
        self.statuses().filter(|status| status.is_voter()).count() * 2 > self.voter_count as usize
    }

    /// Returns whether the node with `status` leads the latest term. A partitioned node may still
    /// claim to lead an older term.
    pub fn is_led_by(&self, status: &NodeStatusResponse) -> bool {
        status.is_leader() && self.statuses().all(|other| other.term <= status.term)
    }

    /// Returns the leader's status, or `None` if there is no quorum or no reachable node is the leader.
    pub fn leader(&self) -> Option<&NodeStatusResponse> {
        if !self.has_quorum() {
            return None;
        }
        self.statuses().find(|status| self.is_led_by(status))
    }
}

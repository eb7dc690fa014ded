//! Reports the status of this node and its view of the other members.

use std::sync::atomic::Ordering;

use openraft::ServerState;
use raftmq_diagnostics::problem;
use raftmq_proto::raftmq::node_status_response::Membership;
use raftmq_proto::raftmq::{self as wire, Problem, ProblemKind};

use super::Member;
use crate::types::NodeId;
use crate::{feature_level, sites};

/// A member of the group, for routes and status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberInfo {
    /// The member's node id.
    pub node_id: NodeId,
    /// The peer address (`host:port`).
    pub peer_address: String,
    /// The `host:port` to which clients connect.
    pub client_address: String,
    /// The main remoting port, from which the others are derived, or 0 if remoting is disabled.
    pub remoting_port: u32,
    /// The addresses of the member's named listeners.
    pub listeners: Vec<wire::ListenerAddresses>,
    /// Whether the member is a voter rather than a learner.
    pub voter: bool,
    /// Whether the member has not responded to the leader recently.
    pub unreachable: bool,
    /// Whether the member is about to stop, so clients should avoid it. Never set for the leader.
    pub draining: bool,
    /// Whether the member is being removed.
    pub leaving: bool,
    /// The member's site.
    pub site: String,
    /// Whether that site has no voter, so that the member stays a learner.
    pub is_standby: bool,
}

impl Member {
    /// Returns this node's view of the members, ordered by node id.
    pub fn members(&self) -> Vec<MemberInfo> {
        let metrics = self.server_metrics();
        let membership = metrics.membership_config.membership();
        let unreachable = match metrics.state {
            ServerState::Leader => self.address_book.unreachable(),
            _ => self.address_book.reported_unreachable(),
        };
        // The leader never hears from itself, so its own list always contains it. That entry is
        // ignored while it leads, and applies only if it is lost and no successor sends a new list.
        let known_alive = [Some(self.config.node_id), metrics.current_leader];
        let is_unreachable =
            |node_id: u64| unreachable.contains(&node_id) && !known_alive.contains(&Some(node_id));
        let draining = self.address_book.draining();
        membership
            .nodes()
            .map(|(node_id, node)| MemberInfo {
                node_id: *node_id,
                peer_address: node.peer_address.clone(),
                client_address: node.client_address.clone(),
                remoting_port: node.remoting_port,
                listeners: node.listeners.clone(),
                voter: membership.voter_ids().any(|id| id == *node_id),
                unreachable: is_unreachable(*node_id),
                draining: draining == Some(*node_id) && draining != metrics.current_leader,
                leaving: node.leaving,
                site: node.site().to_owned(),
                is_standby: sites::is_standby(membership, node.site()),
            })
            .collect()
    }

    /// Returns the [`Self::members`] that may have clients.
    pub fn serving_members(&self) -> Vec<MemberInfo> {
        let mut members = self.members();
        members.retain(|member| self.serves_clients(member.node_id));
        members
    }

    /// Returns a future that completes once the result of [`Self::members`] on the leader may have
    /// changed since this call. It can also complete without a change.
    pub fn next_members_change(&self) -> impl Future<Output = ()> + use<> {
        self.address_book.next_change()
    }

    /// Returns whether this node is ready, that is, whether `not_ready` in its status is empty.
    pub fn is_ready(&self) -> bool {
        self.not_ready_reason(&self.metrics()).is_empty()
    }

    /// Returns the time since a member last responded to this node, or `None` if it never has. Only
    /// the leader is in regular contact with all members.
    pub fn silence(&self, node_id: NodeId) -> Option<std::time::Duration> {
        self.address_book.silence(node_id)
    }

    /// Returns the highest feature level (format version) that all members support, or this node's
    /// level if the membership is not known yet.
    pub fn feature_level(&self) -> u32 {
        let metrics = self.server_metrics();
        let known = feature_level::lowest(metrics.membership_config.membership());
        known.map_or(self.config.feature_level, |node| node.feature_level)
    }

    /// Returns the problems of the log and the snapshots, and the problems that components have reported.
    pub(super) fn current_problems(&self) -> Vec<Problem> {
        let found = [
            self.disk_full_message().map(|summary| (ProblemKind::DiskLow, summary)),
            self.failed_installation().map(|summary| (ProblemKind::SnapshotFailed, summary)),
            self.segments.failure_summary(),
        ];
        let own = |(kind, summary)| problem::new(kind, self.problems.node_name(), summary);
        problem::normalize(
            found.into_iter().flatten().map(own).chain(self.problems.current()).collect(),
        )
    }

    /// Returns the status of this node.
    pub fn status(&self) -> wire::NodeStatusResponse {
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let node_id = self.config.node_id;
        // The stored membership may be stale until the group accepts this node's data directory.
        let is_listed = self.is_admitted() && membership.get_node(&node_id).is_some();
        let is_voter = membership.voter_ids().any(|id| id == node_id);
        let listed_as = if is_voter { Membership::Voter } else { Membership::Learner };
        let applied = self.applied();
        let last = self.log.last();
        // Raft's metrics start at term 0 and lag behind the persisted vote. Until they reach its
        // term, this node is not the leader and does not know the leader.
        let persisted_term = self.log.vote().map_or(0, |vote| vote.term);
        let is_stale = persisted_term > metrics.current_term;
        let role = match metrics.state {
            ServerState::Leader if !is_stale => wire::RaftRole::Leader,
            ServerState::Leader | ServerState::Follower => wire::RaftRole::Follower,
            ServerState::Candidate => wire::RaftRole::Candidate,
            ServerState::Learner => wire::RaftRole::Learner,
            ServerState::Shutdown => wire::RaftRole::Stopped,
        };
        // Zero means that the size is unknown.
        let (disk_free_bytes, disk_total_bytes) =
            raftmq_env::fs::space(&self.config.directory).unwrap_or_default();
        let (certificate, certificate_ends_ms) =
            raftmq_env::net::earliest_certificate_expiry().unwrap_or_default();
        let progress = &self.segments.peers.progress;
        let fetched_bytes = progress.bytes.load(Ordering::Relaxed);
        let fetch_total_bytes = progress.total_bytes.load(Ordering::Relaxed);
        let matched = metrics.replication.iter().flatten();
        wire::NodeStatusResponse {
            node_id,
            volume_id: self.log.identity().volume(),
            role: role.into(),
            term: metrics.current_term.max(persisted_term),
            leader_id: if is_stale { 0 } else { metrics.current_leader.unwrap_or(0) },
            last_log_index: last.map_or(0, |last| last.index),
            last_log_term: last.map_or(0, |last| last.term),
            // Raft's metrics can lag behind the applied index, which is always committed.
            commit_index: metrics.local_committed.map_or(0, |id| id.index).max(applied.index()),
            applied_index: applied.index(),
            state_hash: applied.state_hash,
            raft_first_index: self.log.first_unpurged_index(),
            message_first_index: self.log.log_start_index(),
            log_bytes: self.log.disk_bytes(),
            version: crate::VERSION.to_owned(),
            client_address: self.config.client_address.clone(),
            remoting_port: self.config.remoting_port,
            listeners: self.config.listeners.clone(),
            peer_address: self.config.local_peer_address(),
            problems: self.current_problems(),
            fetched_bytes,
            fetch_total_bytes,
            snapshot_index: metrics.snapshot.map_or(0, |id| id.index),
            matched_index: matched.map(|(node, id)| (*node, id.map_or(0, |id| id.index))).collect(),
            membership: if is_listed { listed_as } else { Membership::None }.into(),
            disk_wait_ms: self.log.flushes().max().as_millis() as u64,
            broker_group_id: self.broker_group_id(),
            is_member: self.is_member(),
            run_id: self.run_id,
            is_joining: self.joining.load(Ordering::Acquire),
            cluster: self.config.cluster.clone(),
            broker_group: self.config.group.clone(),
            disk_free_bytes,
            disk_total_bytes,
            data_dir: self.config.directory.display().to_string(),
            clock_ms: crate::clock::system_ms(),
            settings: self.config.settings.clone(),
            feature_level: self.config.feature_level,
            not_ready: self.not_ready_reason(&metrics),
            certificate: certificate.display().to_string(),
            certificate_ends_ms,
            // With no tiered storage and no missing segment, only expired entries are absent.
            deleted_before: if self.config.tiered_storage_url.is_none()
                && self.segments.is_complete()
            {
                self.log.log_start_index()
            } else {
                0
            },
            is_fetching: self.is_installing() || self.segments.is_fetching(),
            lacks_data: self.lacks_data(),
            zone: self.config.zone.clone().unwrap_or_default(),
            is_fit_to_lead: self.is_fit_to_lead(),
            pinned_term: self.pinned_term.load(Ordering::Relaxed),
            has_leader_contact: self.has_leader_contact(),
            same_state_as: self.matching_peers.lock().clone(),
            site: self.config.site.clone(),
            succession: self.succession(),
            successor: self.successor().cloned(),
            standby_sites: self.standby_sites(),
        }
    }
}

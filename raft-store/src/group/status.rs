//! What a node says about itself, and about the other members.

use std::sync::atomic::Ordering;
use std::time::UNIX_EPOCH;

use raftmq_proto::raftmq as wire;

use super::Member;
use super::RaftHandle;
use crate::feature_level;
use crate::types::NodeId;

/// A member of the group, for routes and status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberInfo {
    /// Its node id.
    pub node_id: NodeId,
    /// `host:port` of its peer port.
    pub peer_address: String,
    /// `host:port` that clients dial.
    pub client_address: String,
    /// First port for classic clients; 0 without one.
    pub remoting_port: u32,
    /// Whether it votes; otherwise it is a learner.
    pub voter: bool,
    /// Whether the leader has not heard of it lately.
    pub silent: bool,
    /// Whether it is about to stop, so that clients should go to other nodes. Never the leader.
    pub draining: bool,
    /// Whether it is being removed.
    pub leaving: bool,
    /// The node that leaves when this one has caught up. 0: none.
    pub replaces: NodeId,
}

impl RaftHandle {
    /// Members of the group as this node knows them, by node id.
    pub fn members(&self) -> Vec<MemberInfo> {
        let metrics = self.member.metrics();
        let membership = metrics.membership_config.membership();
        let voters: Vec<u64> = membership.voter_ids().collect();
        let silent = match metrics.state {
            openraft::ServerState::Leader => self.member.directory.silent(),
            _ => self.member.directory.told_silent(),
        };
        // The leader lists itself as silent, too, which is right once it has died and nobody leads.
        let lives = [Some(self.member.config.node_id), metrics.current_leader];
        let is_silent = |node_id: u64| silent.contains(&node_id) && !lives.contains(&Some(node_id));
        let draining = self.member.directory.draining();
        membership
            .nodes()
            .map(|(node_id, node)| MemberInfo {
                node_id: *node_id,
                peer_address: node.peer_address.clone(),
                client_address: node.client_address.clone(),
                remoting_port: node.remoting_port,
                voter: voters.contains(node_id),
                silent: is_silent(*node_id),
                draining: draining == Some(*node_id) && draining != metrics.current_leader,
                leaving: node.leaving,
                replaces: node.replaces,
            })
            .collect()
    }

    /// The highest feature level that all members of the group have. A node that does not know them yet has its own.
    pub fn feature_level(&self) -> u32 {
        let metrics = self.member.server_metrics();
        let known = feature_level::of_group(metrics.membership_config.membership());
        known.unwrap_or(self.member.config.feature_level)
    }

    /// This node's view of itself.
    pub fn status(&self) -> wire::NodeStatusResponse {
        self.member.status()
    }

    /// Shows `text` in this node's status, in place of what `source` said before. Empty: all is well.
    pub fn note_trouble(&self, source: &str, text: String) {
        self.member.note_trouble(source, text);
    }
}

impl Member {
    pub(super) fn note_trouble(&self, source: &str, text: String) {
        let mut trouble = self.trouble.lock();
        if trouble.get(source).map_or("", String::as_str) == text {
            return;
        }
        if text.is_empty() {
            tracing::info!(source, "this node no longer reports this trouble");
            trouble.remove(source);
        } else {
            tracing::warn!(source, "{text}");
            trouble.insert(source.to_owned(), text);
        }
    }

    pub(crate) fn status(&self) -> wire::NodeStatusResponse {
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        let node_id = self.config.node_id;
        let voter = membership.voter_ids().any(|id| id == node_id);
        let applied = self.shared.applied();
        let last = self.log.last();
        // Raft's metrics begin at 0 and follow a moment later; what the disk holds was promised
        // before. In a term that they do not know yet, this node neither leads nor knows who does.
        let promised = self.log.vote().map_or(0, |vote| vote.term);
        let behind = promised > metrics.current_term;
        let role = match metrics.state {
            openraft::ServerState::Leader if behind => "follower",
            openraft::ServerState::Leader => "leader",
            openraft::ServerState::Candidate => "candidate",
            openraft::ServerState::Follower => "follower",
            openraft::ServerState::Learner => "learner",
            openraft::ServerState::Shutdown => "stopped",
        };
        // Without an answer both are unknown.
        let (disk_free_bytes, disk_total_bytes) =
            raftmq_env::fs::space(&self.config.directory).unwrap_or_default();
        let (certificate, certificate_ends_ms) =
            raftmq_env::net::first_certificate_to_end().unwrap_or_default();
        let clock = raftmq_env::time::wall().duration_since(UNIX_EPOCH);
        let progress = &self.segments.peers.progress;
        let fetched_bytes = progress.bytes.load(Ordering::Relaxed);
        let fetch_total_bytes = progress.total_bytes.load(Ordering::Relaxed);
        let trouble = match &metrics.running_state {
            Err(fatal) => fatal.to_string(),
            Ok(()) if fetch_total_bytes > 0 => format!(
                "fetching what it lacks: {} of about {} MiB",
                fetched_bytes >> 20,
                fetch_total_bytes >> 20
            ),
            Ok(()) => {
                let found = self.failed_installation().into_iter().chain(self.segments.trouble());
                let known = self.trouble.lock();
                Vec::from_iter(known.values().cloned().chain(found)).join("; ")
            }
        };
        wire::NodeStatusResponse {
            node_id,
            volume_id: self.log.identity().volume(),
            role: role.to_owned(),
            term: metrics.current_term.max(promised),
            leader_id: metrics.current_leader.filter(|_| !behind).unwrap_or(0),
            last_log_index: last.map_or(0, |last| last.index),
            last_log_term: last.map_or(0, |last| last.term),
            // Raft's metrics follow a moment later than the tables.
            commit_index: metrics.local_committed.map_or(0, |id| id.index).max(applied.index()),
            applied_index: applied.index(),
            state_hash: applied.state_hash,
            raft_first_index: self.log.raft_first(),
            message_first_index: self.log.message_first(),
            log_bytes: self.log.disk_bytes(),
            flush: self.config.flush.as_str().to_owned(),
            version: feature_level::VERSION.to_owned(),
            client_address: self.config.client_address.clone(),
            remoting_port: self.config.remoting_port,
            peer_address: self.config.own_peer_address(),
            trouble,
            fetched_bytes,
            fetch_total_bytes,
            snapshot_index: metrics.snapshot.map_or(0, |id| id.index),
            matched_index: metrics
                .replication
                .iter()
                .flatten()
                .map(|(node_id, matched)| (*node_id, matched.map_or(0, |id| id.index)))
                .collect(),
            membership: match (voter, membership.get_node(&node_id).is_some()) {
                // What it knows of the group is older than the loss of its disk.
                _ if !self.is_admitted() => "none",
                (true, _) => "voter",
                (false, true) => "learner",
                (false, false) => "none",
            }
            .to_owned(),
            disk_wait_ms: self.disk_wait(self.log.longest_wait()).as_millis() as u64,
            group_id: self.log.identity().group_id,
            is_member: self.is_member(),
            run_id: self.run_id,
            is_joining: self.joining.load(Ordering::Acquire),
            cluster: self.config.cluster.clone(),
            group: self.config.group.clone(),
            disk_free_bytes,
            disk_total_bytes,
            data_dir: self.config.directory.display().to_string(),
            clock_ms: clock.map_or(0, |elapsed| elapsed.as_millis() as u64),
            settings: self.config.settings.clone(),
            feature_level: self.config.feature_level,
            not_ready: self.not_ready(&metrics),
            certificate: certificate.display().to_string(),
            certificate_ends_ms,
            // Without tiered storage, a node that has all its segments has deleted only expired ones.
            deleted_before: match self.config.tier_to.is_none() && self.segments.is_complete() {
                true => self.log.message_first(),
                false => 0,
            },
            is_fetching: self.is_installing() || self.segments.is_fetching(),
            same_state_as: self.same_state_as.lock().clone(),
        }
    }
}

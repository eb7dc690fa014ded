//! The leader's side of membership changes (Raft thesis §4). The joining side is in `bootstrap`.
//!
//! A new node requests to join, is added as a learner, and is promoted once it has caught up, unless
//! it is in a standby site (`crate::sites`). A site switch replaces all voters in one change. An
//! operator's intent to remove a node (`leaving`) is part of the logged membership. The leader works
//! towards it step by step, so a change survives a leader change. The membership also keeps the ids
//! of removed nodes, so that they cannot join again, even with an empty disk.
//!
//! A node that lost its disk returns with its old node id and a new volume id, which identifies its
//! data directory. It has forgotten its votes and entries, so it rejoins as a learner (Raft thesis
//! §3.8, §4.2.1).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use openraft::errors::{ChangeMembershipError, ClientWriteError, Fatal, RaftError};
use openraft::raft::Precondition;
use openraft::{ChangeMembers, ServerState};
use prost::Message;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ProblemKind;
use raftmq_proto::raftmq::join_response::Reason;
use tokio::sync::MutexGuard;

use super::{Member, Metrics, match_index};
use crate::commit_log::Identity;
use crate::error::MemberError;
use crate::network::probe::{
    STATUS_TIMEOUT, accepts_connections, fetch_verified_status, request_status,
};
use crate::node::recovery::startup_log_server::volume_from_error;
use crate::timer::sleep_aligned;
use crate::types::{Membership, Node, NodeId};
use crate::{feature_level, sites, types};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum lag, in log entries, at which a node counts as caught up.
pub(super) const CAUGHT_UP_LAG_MAX: u64 = 256;
/// To be promoted, a learner must also have every entry that the leader had this many polls ago.
const CAUGHT_UP_POLLS: usize = 4;
/// The time for which a process must be unreachable before a process at another address may take
/// its node id. It is longer than a restart.
pub(super) const TAKEOVER_DELAY: Duration = Duration::from_secs(10);
/// The size limit of a join request, whose addresses become part of the membership.
const JOIN_BYTES_MAX: usize = 4096;
/// The maximum wait for a concurrent change to commit. It is below the 10 s admin request timeout.
const CHANGE_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// The time within which a node must receive the committed entries to become a voter in a site switch.
const SWITCH_LAG_MAX: Duration = Duration::from_secs(1);

type Change = ChangeMembers<NodeId, Node>;

/// An error from a membership change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// This node is not the leader.
    #[error("this node is no longer the leader of the broker group; try again")]
    NotLeader,
    /// A concurrent change did not commit in time.
    #[error("the previous membership change is not committed yet; try again")]
    Busy,
    /// The change is not possible now, for the given reason: another node is being added or
    /// removed, or the remaining voters could not form a quorum.
    #[error("{0}")]
    Rejected(String),
    /// The node is not a member.
    #[error("node {0} is not a member of this broker group")]
    Unknown(NodeId),
    /// Raft rejected the change.
    #[error("membership change failed: {0}")]
    Raft(String),
}

/// The reason code and message for a rejected join request.
pub(super) struct JoinError(pub(super) Reason, pub(super) String);

impl Member {
    /// Handles a join request.
    pub(crate) async fn handle_join(&self, request: wire::JoinRequest) -> wire::JoinResponse {
        let error = self.process_join(&request).await.err();
        let JoinError(reason, rejection) =
            error.unwrap_or(JoinError(Reason::RetryLater, String::new()));
        let metrics = self.server_metrics();
        let stored = &metrics.membership_config;
        let leader_id = metrics.current_leader.unwrap_or(0);
        let leader = self.address_book.get(leader_id).unwrap_or_default();
        let is_initial = rejection.is_empty() && stored.log_id().is_some_and(|id| id.index == 0);
        let initial = is_initial.then(|| types::membership_to_wire(stored.membership()));
        let recorded = stored.get_node(&request.node_id);
        let recorded = recorded.filter(|node| node.volume_id == request.volume_id);
        wire::JoinResponse {
            is_voter: rejection.is_empty() && stored.voter_ids().any(|id| id == request.node_id),
            rejection,
            leader_peer_address: leader.peer_address,
            broker_group_id: self.broker_group_id(),
            reason: reason.into(),
            initial_membership: initial,
            leader_id,
            leader_term: metrics.vote.leader_id.term,
            epoch: recorded.map_or(0, |node| node.epoch),
        }
    }

    async fn process_join(&self, request: &wire::JoinRequest) -> Result<(), JoinError> {
        let config = &self.config;
        let group_id = self.broker_group_id();
        let node_id = request.node_id;
        let retry_later = |text: String| Err(JoinError(Reason::RetryLater, text));
        if request.encoded_len() > JOIN_BYTES_MAX {
            return retry_later(format!("join request exceeds the {JOIN_BYTES_MAX}-byte limit"));
        }
        if (&request.cluster, &request.broker_group) != (&config.cluster, &config.group) {
            return retry_later(format!(
                "node {} belongs to broker group {} in cluster {}",
                config.node_id, config.group, config.cluster
            ));
        }
        if !self.is_member() || ![0, group_id].contains(&request.broker_group_id) {
            return retry_later(format!(
                "node {} is not a member of broker group {:016x}",
                config.node_id, request.broker_group_id
            ));
        }
        let metrics = self.metrics();
        let stored = &metrics.membership_config;
        let is_committed = metrics.committed_membership_config.log_id() == stored.log_id();
        let is_leader = metrics.state == ServerState::Leader;
        let voters: BTreeSet<NodeId> = stored.voter_ids().collect();
        match stored.get_node(&node_id) {
            Some(known) if known.volume_id == request.volume_id => {
                self.verify_member(known, request).await?;
                if is_leader && !types::is_up_to_date(known, &updated_node(request, known)) {
                    self.record_member(request).await?;
                }
                Ok(())
            }
            Some(known) if voters.len() == 2 && voters.contains(&node_id) => {
                let current = self.address_book.get(node_id).unwrap_or_else(|| known.clone());
                probe_address(&current, request).await?;
                retry_later(format!(
                    "node {} has lost its data, and a broker group of two nodes has no quorum \
                     without it; start it with its old data or, if that is permanently lost, \
                     stop both nodes and run `raftmq cluster recover --data-dir` on the data \
                     directory of node {}",
                    request.node_id, config.node_id
                ))
            }
            _ if !self.has_leader_contact() => retry_later(
                "the broker group has no leader and needs a quorum of nodes running with their \
                 data to elect one; if that data is permanently lost, run `raftmq cluster \
                 recover`"
                    .to_owned(),
            ),
            _ if !is_leader => retry_later(format!("node {} is not the leader", config.node_id)),
            _ if !is_committed => retry_later("a membership change is in progress".to_owned()),
            Some(known) => self.replace_volume(known, request).await,
            None => {
                self.add_learner(request).await?;
                // The next request is handled like that of any other member.
                retry_later(format!("node {node_id} is being added to the broker group"))
            }
        }
    }

    /// Adds the sender of `request` as a learner, which becomes a voter once it has caught up (Raft
    /// thesis §4.2.1). Nodes are added one at a time.
    async fn add_learner(&self, request: &wire::JoinRequest) -> Result<(), JoinError> {
        let retry_later = |error: ChangeError| JoinError(Reason::RetryLater, error.to_string());
        let node_id = request.node_id;
        let metrics = self.metrics();
        let membership = metrics.membership_config.membership();
        if membership.get_node(&node_id).is_some() {
            return Ok(());
        }
        if removed_node_ids(membership).contains(&node_id) {
            let text = format!("node {node_id} was removed from the broker group");
            return Err(JoinError(Reason::NotAMember, text));
        }
        check_idle(&metrics, node_id).map_err(retry_later)?;
        let node = updated_node(request, &Node::default());
        feature_level::check(membership, node_id, &node)
            .map_err(|error| JoinError(Reason::Fatal, error.to_string()))?;
        let needed_level = self.config.standby_feature_level;
        if sites::is_standby(membership, node.site()) && self.feature_level() < needed_level {
            let text = format!(
                "a standby site needs feature level {needed_level}, but the broker group has level {}; \
                 complete its upgrade",
                self.feature_level()
            );
            return Err(JoinError(Reason::RetryLater, text));
        }
        let status = fetch_verified_status(&node).await.map_err(|error| {
            let text = format!(
                "the leader cannot reach node {node_id}: {error}; check its address in `members`"
            );
            JoinError(Reason::RetryLater, text)
        })?;
        // This leader may be outdated, and must not take a node from the current membership.
        if status.is_member || status.node_id != node_id {
            let text = format!(
                "node {node_id} has the data of a member, but node {} leads without it; if it was \
                 removed, start it with an empty data directory",
                self.config.node_id
            );
            return Err(JoinError(Reason::RetryLater, text));
        }
        // The checks above need no lock, because the change fails if the membership has changed.
        let (_guard, _) = self.begin_change().await.map_err(retry_later)?;
        let change = ChangeMembers::AddNodes(BTreeMap::from([(node_id, node)]));
        self.change(*metrics.membership_config.log_id(), change).await.map_err(retry_later)?;
        tracing::info!(node_id, address = request.peer_address.as_str(), "added a node");
        Ok(())
    }

    /// Checks that a member that restarted or lost leader contact is reachable and no longer runs
    /// at any old address. If it has moved, this node connects to its new address from now on.
    async fn verify_member(
        &self,
        known: &Node,
        request: &wire::JoinRequest,
    ) -> Result<(), JoinError> {
        let node_id = request.node_id;
        let current = self.address_book.get(node_id).unwrap_or_else(|| known.clone());
        let moved = updated_node(request, known);
        if current.peer_address != moved.peer_address {
            probe_address(&current, request).await?;
        }
        if probe_address(&moved, request).await? != AddressOwner::Requester {
            let text = format!("this node is unreachable at its address {}", moved.peer_address);
            return Err(JoinError(Reason::RetryLater, text));
        }
        if !types::is_same_endpoint(&current, &moved) {
            tracing::info!(node_id, address = moved.peer_address, "member address changed");
            self.address_book.set_address(node_id, moved);
        }
        Ok(())
    }

    /// Fails if this node, the sole voter described by `request`, has a new address while a process
    /// with its volume may still run at the recorded one: this node would then be a copy.
    pub(super) async fn check_moved(&self, request: &wire::JoinRequest) -> Result<(), JoinError> {
        let metrics = self.server_metrics();
        let recorded = metrics.membership_config.membership().get_node(&request.node_id);
        match recorded.filter(|node| node.peer_address != request.peer_address) {
            Some(node) => probe_address(node, request).await.map(drop),
            None => Ok(()),
        }
    }

    /// Readmits a member with a new volume, unless it is a second process with the same node id.
    async fn replace_volume(
        &self,
        known: &Node,
        request: &wire::JoinRequest,
    ) -> Result<(), JoinError> {
        let Ok(_guard) = self.replacement_lock.try_lock() else {
            return Err(JoinError(Reason::RetryLater, "another node is being replaced".to_owned()));
        };
        let current = self.address_book.get(request.node_id).unwrap_or_else(|| known.clone());
        let since = raftmq_env::time::Instant::now();
        while since.elapsed() < TAKEOVER_DELAY
            && probe_address(&current, request).await? == AddressOwner::Unreachable
        {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        tracing::warn!(node_id = request.node_id, "a member came back with another disk");
        self.record_member(request).await
    }

    /// Records a member's volume, addresses and feature level (format version) in the membership.
    async fn record_member(&self, request: &wire::JoinRequest) -> Result<(), JoinError> {
        let retry_later = |error: ChangeError| JoinError(Reason::RetryLater, error.to_string());
        let (_guard, metrics) = self.begin_change().await.map_err(retry_later)?;
        let node_id = request.node_id;
        let stored = &metrics.membership_config;
        let Some(known) = stored.membership().get_node(&node_id) else {
            return Err(retry_later(ChangeError::Unknown(node_id)));
        };
        let updated = updated_node(request, known);
        feature_level::check(stored.membership(), node_id, &updated)
            .map_err(|error| JoinError(Reason::Fatal, error.to_string()))?;
        sites::check(stored.membership(), node_id, &updated)
            .map_err(|error| JoinError(Reason::Fatal, error.to_string()))?;
        let mut based_on = *stored.log_id();
        // A voter with a new volume is demoted before that volume is recorded. It is not removed,
        // so that it remains a member if this leader fails between the two changes.
        if known.volume_id != request.volume_id && stored.voter_ids().any(|id| id == node_id) {
            let change = ChangeMembers::RemoveVoters(BTreeSet::from([node_id]));
            based_on = self.change(based_on, change).await.map_err(retry_later)?;
        }
        let change = ChangeMembers::SetNodes(BTreeMap::from([(node_id, updated)]));
        self.change(based_on, change).await.map(drop).map_err(retry_later)
    }

    /// Commits `change` if the current membership is still the entry `based_on`. Removed voters
    /// become learners. Returns the log id of the new membership.
    async fn change(
        &self,
        based_on: Option<types::LogId>,
        change: Change,
    ) -> Result<Option<types::LogId>, ChangeError> {
        let condition = Precondition::LastMembershipLogId { last_membership_log_id: based_on };
        let changed = self.raft.change_membership_if(change, true, [condition]).await;
        changed.map(|changed| Some(changed.log_id)).map_err(|error| match error {
            RaftError::APIError(
                ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_),
            )
            | RaftError::Fatal(Fatal::Stopped) => ChangeError::NotLeader,
            RaftError::APIError(
                ClientWriteError::PreconditionFailed(_)
                | ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::InProgress(_)
                    | ChangeMembershipError::UncommittedLeaderLog(_),
                ),
            ) => ChangeError::Busy,
            error => ChangeError::Raft(error.to_string()),
        })
    }
}

/// Returns the record `known`, updated from the member's join request.
fn updated_node(request: &wire::JoinRequest, known: &Node) -> Node {
    let known_epoch = if known.volume_id == request.volume_id { known.epoch } else { 0 };
    Node {
        peer_address: request.peer_address.clone(),
        client_address: request.client_address.clone(),
        remoting_port: request.remoting_port,
        listeners: request.listeners.clone(),
        volume_id: request.volume_id.clone(),
        feature_level: request.feature_level,
        version: request.version.clone(),
        site: request.site.clone(),
        // A volume's epoch is a counter that grows while its node runs. The highest value is kept,
        // so that a node started from an older copy of the volume can detect that it is stale.
        epoch: known_epoch.max(request.epoch),
        ..known.clone()
    }
}

/// The process found at a member's current or former address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AddressOwner {
    /// The process that sent the join request.
    Requester,
    /// No process responds.
    Unreachable,
    /// An unrelated process, which does not have the member's volume.
    Unrelated,
}

/// Identifies the process at the address of `node`. Fails if a process other than the sender of
/// `request` owns the node id, or may own it.
async fn probe_address(
    node: &Node,
    request: &wire::JoinRequest,
) -> Result<AddressOwner, JoinError> {
    let node_id = request.node_id;
    let address = &node.peer_address;
    let started = raftmq_env::time::Instant::now();
    let taken = || {
        let text = format!(
            "node id {node_id} is taken by the node at {address}; give this node a unique node_id \
             and an empty data directory"
        );
        Err(JoinError(Reason::Fatal, text))
    };
    match request_status(address, STATUS_TIMEOUT).await {
        Ok(status) if status.run_id == request.run_id => Ok(AddressOwner::Requester),
        Ok(status) if status.volume_id == node.volume_id => taken(),
        Ok(_) => Ok(AddressOwner::Unrelated),
        Err(error) if volume_from_error(&error) == Some(node.volume_id.as_str()) => taken(),
        // A stalled process still accepts connections.
        Err(_) if started.elapsed() >= STATUS_TIMEOUT && accepts_connections(address).await => {
            let text = format!(
                "the process with node id {node_id} accepts connections at {address} but does not \
                 respond; stop it first"
            );
            Err(JoinError(Reason::RetryLater, text))
        }
        Err(_) => Ok(AddressOwner::Unreachable),
    }
}

impl Member {
    /// Allows a removed node to join again. Does nothing if the node was not removed.
    pub fn readmit_node(&self, node_id: NodeId) -> BoxFuture<'_, Result<(), ChangeError>> {
        Box::pin(async move {
            let (_guard, metrics) = self.begin_change().await?;
            let membership = metrics.membership_config.membership();
            if membership.get_node(&node_id).is_some_and(|node| node.leaving) {
                return Err(ChangeError::Rejected(format!(
                    "node {node_id} is still being removed; try again when it has left"
                )));
            }
            let mut removed = removed_node_ids(membership);
            if removed.remove(&node_id) {
                let change = record_removed(membership, &removed);
                self.change(*metrics.membership_config.log_id(), change).await?;
                tracing::info!(node_id, "readmitted a node");
            }
            Ok(())
        })
    }

    /// Removes a node. Returns once its `leaving` flag is committed; the leader completes the
    /// change in the background. A leaving leader transfers leadership first (Raft thesis §4.2.2).
    pub fn remove_node(&self, node_id: NodeId) -> BoxFuture<'_, Result<(), ChangeError>> {
        Box::pin(async move {
            let (_guard, metrics) = self.begin_change().await?;
            let node = metrics.membership_config.get_node(&node_id);
            let node = node.ok_or(ChangeError::Unknown(node_id))?;
            if node.leaving {
                return Ok(());
            }
            check_idle(&metrics, node_id)?;
            check_quorum_without(self, &metrics, node_id).await?;
            let node = Node { leaving: true, ..node.clone() };
            let change = ChangeMembers::SetNodes(BTreeMap::from([(node_id, node)]));
            self.change(*metrics.membership_config.log_id(), change).await?;
            tracing::info!(node_id, "removing a node");
            Ok(())
        })
    }

    /// Makes the nodes of `site` that have caught up the only voters, or only checks that if `execute` is
    /// not set. This leader then hands over to one of them in the background.
    pub fn switch_site<'a>(
        &'a self,
        site: &'a str,
        execute: bool,
    ) -> BoxFuture<'a, Result<wire::SwitchSiteResponse, ChangeError>> {
        Box::pin(async move {
            let (_guard, metrics) = self.begin_change().await?;
            let membership = metrics.membership_config.membership();
            if membership.get_joint_config().len() > 1 {
                return Err(ChangeError::Busy);
            }
            if !sites::is_standby(membership, site) {
                let voter_ids = membership.voter_ids().collect();
                return Ok(wire::SwitchSiteResponse { voter_ids, was_active: true });
            }
            check_idle(&metrics, self.config.node_id)?;
            let voters = switch_voters(self, &metrics, site).await?;
            if execute {
                let change = ChangeMembers::ReplaceAllVoters(voters.iter().copied().collect());
                self.change(*metrics.membership_config.log_id(), change).await?;
                tracing::info!(site, "switched to another site");
            }
            Ok(wire::SwitchSiteResponse { voter_ids: voters, was_active: false })
        })
    }

    /// Waits for any concurrent change, then checks that this node is the leader.
    async fn begin_change(&self) -> Result<(MutexGuard<'_, ()>, Metrics), ChangeError> {
        let guard = tokio::time::timeout(CHANGE_LOCK_TIMEOUT, self.membership_lock.lock()).await;
        let guard = guard.map_err(|_| ChangeError::Busy)?;
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            return Err(ChangeError::NotLeader);
        }
        Ok((guard, metrics))
    }

    /// Durably records whether the group has other voters, from which this node could recover lost
    /// data. Learners do not count, because they are still copying the log.
    pub(super) async fn record_other_voters(&self) {
        let metrics = self.server_metrics();
        let mut voters = metrics.membership_config.membership().voter_ids().peekable();
        let identity = self.log.identity();
        if !identity.is_member || voters.peek().is_none() {
            return;
        }
        let has_others = voters.any(|node_id| node_id != self.config.node_id);
        if has_others && self.config.members.len() == 1 {
            let text = "`members` names only this node, which would create a second broker group \
                        after losing its disk";
            self.problems.set(ProblemKind::MembersIncomplete, text.to_owned());
        } else {
            self.problems.clear(ProblemKind::MembersIncomplete);
        }
        if has_others != identity.has_peers {
            // A failed log write terminates the process.
            let _ = self.log.store_identity(Identity { has_peers: has_others, ..identity }).await;
        }
    }
}

/// Returns the nodes that an operator has removed and not readmitted.
fn removed_node_ids(membership: &Membership) -> BTreeSet<NodeId> {
    membership.nodes().flat_map(|(_, node)| node.removed_node_ids.iter().copied()).collect()
}

/// Returns the change that stores `removed` in the record of every remaining member.
fn record_removed(membership: &Membership, removed: &BTreeSet<NodeId>) -> Change {
    let remaining = membership.nodes().filter(|(node_id, _)| !removed.contains(*node_id));
    let records = remaining.map(|(node_id, node)| {
        (*node_id, Node { removed_node_ids: removed.iter().copied().collect(), ..node.clone() })
    });
    ChangeMembers::SetNodes(records.collect())
}

/// Returns the number of entries by which a node lags behind the leader.
fn lag(metrics: &Metrics, node_id: NodeId) -> u64 {
    let entries = metrics.last_log_index.map_or(0, |last| last + 1);
    entries.saturating_sub(match_index(metrics, node_id).map_or(0, |last| last + 1))
}

/// Rejects a change while any node other than `except` is being added or removed.
fn check_idle(metrics: &Metrics, except: NodeId) -> Result<(), ChangeError> {
    let membership = metrics.membership_config.membership();
    for (&node_id, node) in membership.nodes().filter(|(node_id, _)| **node_id != except) {
        let is_learner = membership.non_write_voter_ids().any(|id| id == node_id);
        if node.leaving || is_learner && !sites::is_standby(membership, node.site()) {
            return Err(ChangeError::Rejected(format!(
                "node {node_id} is being {}; wait until that finishes (see `raftmq cluster \
                 status`), or remove that node",
                if node.leaving { "removed" } else { "added" }
            )));
        }
    }
    Ok(())
}

fn log_membership(member: &Member) {
    let (voters, learners) = member.members().into_iter().partition(|node| node.voter);
    let [voters, learners] = [voters, learners].map(|nodes: Vec<super::MemberInfo>| {
        nodes.iter().map(|node| node.node_id.to_string()).collect::<Vec<_>>().join(",")
    });
    tracing::info!(voters, learners, "changed the membership");
}

/// On the leader, advances pending membership changes, even if an earlier leader started them.
pub(super) async fn reconcile(member: Arc<Member>) {
    let mut last_indexes = VecDeque::new();
    let mut changes = member.role_changes.clone();
    loop {
        while member.server_metrics().state != ServerState::Leader {
            last_indexes.clear();
            if changes.changed().await.is_err() {
                return;
            }
        }
        sleep_aligned(POLL_INTERVAL).await;
        let Ok((_guard, metrics)) = member.begin_change().await else {
            last_indexes.clear();
            continue;
        };
        member.track_followers(&metrics);
        last_indexes.push_back(metrics.last_log_index);
        let before =
            if last_indexes.len() > CAUGHT_UP_POLLS { last_indexes.pop_front() } else { None };
        let has_caught_up =
            |node_id| before.is_some_and(|last| match_index(&metrics, node_id) >= last);
        match next_step(&member, &metrics, has_caught_up).await {
            Some(Step::Change(reason, change)) => {
                tracing::info!(reason, "changing the membership");
                let based_on = *metrics.membership_config.log_id();
                match member.change(based_on, change).await {
                    Ok(_) => log_membership(&member),
                    Err(ChangeError::NotLeader) => {
                        tracing::info!("leadership changed; the leader retries the change");
                    }
                    Err(ChangeError::Busy) => {
                        tracing::info!("another change came first; the leader retries the change");
                    }
                    Err(error) => tracing::warn!(%error, "failed to change the membership"),
                }
            }
            Some(Step::TransferLeadership) => {
                if let Err(error) = member.transfer_leader(None).await {
                    tracing::warn!(%error, "failed to transfer leadership to a remaining voter");
                }
            }
            None => (),
        }
    }
}

/// Checks that a node is reachable and caught up, so that it can contribute to a quorum.
async fn check_serving(
    member: &Member,
    metrics: &Metrics,
    node_id: NodeId,
) -> Result<(), MemberError> {
    let fetching = || Err(MemberError::Fetching(node_id));
    if node_id == member.config.node_id {
        return if member.segments.is_fetching() { fetching() } else { Ok(()) };
    }
    // Probe the node, which may have just died: a change that leaves no quorum cannot be undone.
    let node = member.address_book.get(node_id).unwrap_or_default();
    let status =
        fetch_verified_status(&node).await.map_err(|_| MemberError::Unreachable(node_id))?;
    match lag(metrics, node_id) {
        // The node still lacks log segments, which hold the message bodies that a snapshot omits.
        _ if status.is_fetching => fetching(),
        0..=CAUGHT_UP_LAG_MAX => Ok(()),
        entry_count => Err(MemberError::Lagging { node_id, entry_count }),
    }
}

/// Rejects the removal of a node if the remaining voters could not form a quorum.
async fn check_quorum_without(
    member: &Member,
    metrics: &Metrics,
    node_id: NodeId,
) -> Result<(), ChangeError> {
    let remaining: Vec<NodeId> =
        metrics.membership_config.voter_ids().filter(|id| *id != node_id).collect();
    let checked = remaining.iter().map(|id| check_serving(member, metrics, *id));
    let checked = futures::future::join_all(checked).await;
    let missing: Vec<String> =
        checked.into_iter().filter_map(Result::err).map(|error| error.to_string()).collect();
    let needed = remaining.len() / 2 + 1;
    let serving = remaining.len() - missing.len();
    if serving >= needed {
        return Ok(());
    }
    let missing =
        if remaining.is_empty() { "it is the last voter".to_owned() } else { missing.join(", ") };
    Err(ChangeError::Rejected(format!(
        "without node {node_id} the broker group would have {} voters, of which {needed} must be \
         up to date, but only {serving} are: {missing}",
        remaining.len()
    )))
}

/// Checks that a node soon has all entries that `metrics` reports as committed. A few large entries can take
/// minutes, and during a switch, every send would wait for them.
async fn check_following(
    member: &Member,
    metrics: &Metrics,
    node_id: NodeId,
) -> Result<(), MemberError> {
    let committed = metrics.local_committed.map(|id| id.index);
    let deadline = raftmq_env::time::Instant::now() + SWITCH_LAG_MAX;
    loop {
        let current = member.metrics();
        if match_index(&current, node_id) >= committed {
            return check_serving(member, &current, node_id).await;
        }
        if raftmq_env::time::Instant::now() >= deadline {
            return Err(MemberError::Lagging { node_id, entry_count: lag(&current, node_id) });
        }
        tokio::time::sleep(SWITCH_LAG_MAX / 40).await;
    }
}

/// Returns the nodes of `site` that have caught up. Fails unless they are a majority of its nodes.
async fn switch_voters(
    member: &Member,
    metrics: &Metrics,
    site: &str,
) -> Result<Vec<NodeId>, ChangeError> {
    let nodes = metrics.membership_config.nodes().filter(|(_, node)| node.site() == site);
    let checks = nodes.map(async |(id, _)| (*id, check_following(member, metrics, *id).await));
    let checked = futures::future::join_all(checks.collect::<Vec<_>>()).await;
    let serving = checked.iter().filter(|(_, check)| check.is_ok());
    let serving: Vec<_> = serving.map(|(node_id, _)| *node_id).collect();
    if 2 * serving.len() > checked.len() {
        return Ok(serving);
    }
    let group = &member.config.group;
    let missing = checked.iter().filter_map(|(_, check)| check.as_ref().err());
    let missing: Vec<_> = missing.map(ToString::to_string).collect();
    Err(ChangeError::Rejected(if checked.is_empty() {
        format!("broker group {group} has no node in site {site}; see `raftmq site status`")
    } else {
        format!(
            "broker group {group} needs a majority of site {site} that lags by at most {SWITCH_LAG_MAX:?}, \
             but {}; wait until `raftmq site status` shows no lag",
            missing.join(", ")
        )
    }))
}

enum Step {
    /// A membership change, with a description for logging.
    Change(&'static str, Change),
    /// This node is leaving, so that another leader must remove it, or its site has become a standby.
    TransferLeadership,
}

async fn next_step(
    member: &Member,
    metrics: &Metrics,
    has_caught_up: impl Fn(NodeId) -> bool,
) -> Option<Step> {
    let membership = metrics.membership_config.membership();
    if let [_, target] = &membership.get_joint_config()[..] {
        // Leave the joint configuration of an interrupted change (Raft thesis §4.3).
        let change = ChangeMembers::ReplaceAllVoters(target.clone());
        return Some(Step::Change("completing joint consensus", change));
    }
    let own_id = member.config.node_id;
    let set =
        |node_id: NodeId, node: Node| ChangeMembers::SetNodes(BTreeMap::from([(node_id, node)]));
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    if !voters.contains(&own_id) {
        return Some(Step::TransferLeadership);
    }
    for (&node_id, node) in membership.nodes() {
        let only = BTreeSet::from([node_id]);
        match (voters.contains(&node_id), node.leaving) {
            (true, true) if check_quorum_without(member, metrics, node_id).await.is_err() => {
                let stays = Node { leaving: false, ..node.clone() };
                let reason = "cancelling a removal that would leave no quorum";
                return Some(Step::Change(reason, set(node_id, stays)));
            }
            (true, true) if node_id == own_id => return Some(Step::TransferLeadership),
            (true, true) => {
                let change = ChangeMembers::RemoveVoters(only);
                return Some(Step::Change("demoting a leaving voter", change));
            }
            (false, true) => {
                let mut removed = removed_node_ids(membership);
                removed.insert(node_id);
                let change = ChangeMembers::Batch(vec![
                    ChangeMembers::RemoveNodes(only),
                    record_removed(membership, &removed),
                ]);
                return Some(Step::Change("removing a node", change));
            }
            (false, false)
                if has_caught_up(node_id)
                    && !sites::is_standby(membership, node.site())
                    && check_serving(member, metrics, node_id).await.is_ok() =>
            {
                let change = ChangeMembers::AddVoterIds(only);
                return Some(Step::Change("promoting a caught-up learner", change));
            }
            (_, false) => (),
        }
    }
    let recorded = membership.get_node(&own_id)?;
    let moved = member.local_node();
    // A leader below the group's feature level is about to exit and must not lower that level.
    let is_compatible = feature_level::check(membership, own_id, &moved).is_ok()
        && sites::check(membership, own_id, &moved).is_ok();
    (is_compatible && !types::is_up_to_date(recorded, &moved)).then(|| {
        let moved = Node {
            leaving: recorded.leaving,
            removed_node_ids: recorded.removed_node_ids.clone(),
            succession: recorded.succession.clone(),
            ..moved
        };
        Step::Change("updating the leader's membership record", set(own_id, moved))
    })
}

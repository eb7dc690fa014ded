//! Who belongs to the group, and under which address: the leader's side.
//!
//! What operators want is part of the membership (`leaving`, `replaces`), and so in the log. The leader
//! takes the next step towards it, one at a time: a change outlives the leader under which it began.
//!
//! A node that lost its disk comes back under its old id with a new volume id. Nothing is expected of it
//! that its old self promised: it is a learner first.
//!
//! Not here: the other side, a node that asks to be taken in (`bootstrap`).

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::ServerState;
use openraft::errors::ChangeMembershipError;
use openraft::errors::ClientWriteError;
use openraft::errors::RaftError;
use openraft::raft::Precondition;
use prost::Message;
use raftmq_proto::names::quoted;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::join_response::Reason;
use tokio::sync::MutexGuard;

use super::Member;
use super::Metrics;
use super::RaftHandle;
use super::bootstrap::ASK_TIMEOUT;
use super::bootstrap::ask_status;
use super::bootstrap::described_by;
use super::bootstrap::is_blank;
use super::bootstrap::try_status;
use super::early_entries::volume_of;
use super::leadership;
use crate::commit_log::Identity;
use crate::feature_level;
use crate::types;
use crate::types::Node;
use crate::types::NodeId;

const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// A voter this close to the leader's last entry serves.
pub(super) const CAUGHT_UP_ENTRIES: u64 = 256;
/// A learner has caught up when it has every entry that the leader had this many checks ago.
const CAUGHT_UP_LOOKS: usize = 4;
/// How long a process must be gone before another one at another address gets its node id: longer than it
/// takes to restart it.
const GONE: Duration = Duration::from_secs(10);
/// Size limit of a request to join: the addresses in it become part of the membership.
const JOIN_BYTES_MAX: usize = 4096;
/// Longest wait for another change to be committed: an operator's call ends after 10 s.
const CHANGE_WAIT: Duration = Duration::from_secs(5);

type Change = ChangeMembers<NodeId, Node>;

/// Why the members of the group are not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChangeError {
    /// Only the leader changes members.
    #[error("this node does not lead the broker group any more: try again")]
    NotLeader,
    /// Another change has not been committed in time.
    #[error("the last change of members is not committed yet: try again")]
    Busy,
    /// One change at a time.
    #[error("{0}: wait until that is done (`raftmq cluster status`), or remove that node")]
    UnderWay(String),
    /// The new node does not answer.
    #[error("no node answers at {address}, which must be the peer port of the new node: {why}")]
    Unreachable {
        /// The address that was tried.
        address: String,
        /// What went wrong.
        why: String,
    },
    /// The new node cannot be had.
    #[error("the node at {address} {why}")]
    Unusable {
        /// Its address.
        address: String,
        /// What is wrong with it.
        why: String,
    },
    /// No such node.
    #[error("node {0} is not a member of this broker group")]
    Unknown(NodeId),
    /// Without the node the others could not commit anything.
    #[error(
        "without node {node_id} the group would have {voters} voters, of which {needed} must be up to date, \
         but only {serving} are: {missing}"
    )]
    Majority {
        /// The node that was to go.
        node_id: NodeId,
        /// Voters that would be left.
        voters: usize,
        /// A majority of them.
        needed: usize,
        /// Those that answer and have caught up.
        serving: usize,
        /// What is wrong with the others.
        missing: String,
    },
    /// Raft refused it.
    #[error("the change was not made: {0}")]
    Raft(String),
}

/// How far a node is that was added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Added {
    /// Its id.
    pub node_id: NodeId,
    /// Whether it votes, and the node that it replaces is gone.
    pub done: bool,
    /// Entries of the leader's log that it lacks.
    pub lag_entries: u64,
    /// Entries that the leader's log has had.
    pub log_entries: u64,
}

/// Why a node is not taken in.
pub(super) struct JoinError(pub(super) Reason, pub(super) String);

impl Member {
    /// Answers a node that says who it is and where.
    pub(crate) async fn admit(&self, request: wire::JoinRequest) -> wire::JoinResponse {
        let result = self.judge(&request).await;
        let (reason, refusal) = match result {
            Ok(()) => (Reason::NotNow, String::new()),
            Err(JoinError(reason, refusal)) => (reason, refusal),
        };
        let metrics = self.server_metrics();
        let stored = &metrics.membership_config;
        let leader_id = metrics.current_leader.unwrap_or(0);
        let leader = self.directory.get(leader_id).unwrap_or_default();
        let is_founding = refusal.is_empty() && stored.log_id().is_some_and(|id| id.index == 0);
        let founding = is_founding.then(|| types::membership_to_wire(stored.membership()));
        let recorded = stored.membership().get_node(&request.node_id);
        wire::JoinResponse {
            is_voter: refusal.is_empty()
                && stored.membership().voter_ids().any(|id| id == request.node_id),
            refusal,
            leader_peer_address: leader.peer_address,
            group_id: self.log.identity().group_id,
            reason: reason.into(),
            founding_membership: founding.map_or_else(Vec::new, |it| it.encode_to_vec()).into(),
            leader_id,
            leader_term: metrics.vote.leader_id.term,
            epoch: recorded.filter(|it| it.volume_id == request.volume_id).map_or(0, |it| it.epoch),
        }
    }

    async fn judge(&self, request: &wire::JoinRequest) -> Result<(), JoinError> {
        let (config, group_id) = (&self.config, self.log.identity().group_id);
        let not_now = |text: String| Err(JoinError(Reason::NotNow, text));
        if request.encoded_len() > JOIN_BYTES_MAX {
            return not_now(format!("a request to join has at most {JOIN_BYTES_MAX} bytes"));
        }
        if (&request.cluster, &request.group) != (&config.cluster, &config.group) {
            return not_now(format!(
                "node {} is of group {} in cluster {}",
                config.node_id, config.group, config.cluster
            ));
        }
        if !self.is_member() || ![0, group_id].contains(&request.group_id) {
            return not_now(format!(
                "node {} is not of group {:016x}",
                config.node_id, request.group_id
            ));
        }
        let metrics = self.metrics();
        let stored = &metrics.membership_config;
        let is_committed = metrics.committed_membership_config.log_id() == stored.log_id();
        let leads = metrics.state == ServerState::Leader;
        match stored.membership().get_node(&request.node_id) {
            Some(known) if known.volume_id == request.volume_id => {
                self.recognize(known, request).await?;
                if leads && !types::is_up_to_date(known, &joining(request, known)) {
                    self.record(request).await?;
                }
                Ok(())
            }
            Some(known) if is_one_of_two(stored.voter_ids().collect(), request.node_id) => {
                let place = self.directory.get(request.node_id).unwrap_or_else(|| known.clone());
                ask_owner(&place, request).await?;
                not_now(format!(
                    "node {} has lost its data, and a group of two nodes can do nothing without it. Start it with its old \
                     data. If that is gone for good, stop both nodes, and make a new group of what node {} has: `raftmq \
                     cluster recover --data-dir` with its data directory",
                    request.node_id, config.node_id
                ))
            }
            _ if !self.is_in_touch() => not_now(
                "the group has no leader; it elects one when a majority of its nodes runs with their data. If that is \
                 gone for good, see what `raftmq cluster recover` can save"
                    .to_owned(),
            ),
            _ if !leads => not_now(format!("node {} does not lead", config.node_id)),
            _ if !is_committed => not_now("a change of members is under way".to_owned()),
            Some(known) => self.replace_disk(known, request).await,
            // It knows the group, and so was in it.
            None if request.group_id == group_id => Err(JoinError(
                Reason::NotAMember,
                format!(
                    "node {} was removed from the group: its process can be stopped",
                    request.node_id
                ),
            )),
            None => Err(JoinError(
                Reason::NotAMember,
                format!(
                    "node {} is not a member of the group. To add it: raftmq cluster add-node {}",
                    request.node_id,
                    quoted(&request.peer_address)
                ),
            )),
        }
    }

    /// A member has started, or has not heard from a leader. It may have moved: from now on this node
    /// connects to its new address.
    async fn recognize(&self, known: &Node, request: &wire::JoinRequest) -> Result<(), JoinError> {
        let place = self.directory.get(request.node_id).unwrap_or_else(|| known.clone());
        let moved = joining(request, known);
        if place.peer_address != moved.peer_address {
            ask_owner(&place, request).await?;
        }
        match ask_owner(&moved, request).await? {
            Owner::Newcomer => (),
            Owner::Gone | Owner::Another => {
                let text =
                    format!("this node cannot be reached at its address {}", moved.peer_address);
                return Err(JoinError(Reason::NotNow, text));
            }
        }
        if !types::is_same_place(&place, &moved) {
            tracing::info!(
                node_id = request.node_id,
                address = moved.peer_address,
                "a member has moved"
            );
            self.directory.move_to(request.node_id, moved);
        }
        Ok(())
    }

    /// For the only voter, which `request` describes: if it is not where its log says, a copy of it may have been started,
    /// and it may run there itself.
    pub(super) async fn check_moved(&self, request: &wire::JoinRequest) -> Result<(), JoinError> {
        let metrics = self.server_metrics();
        let recorded = metrics.membership_config.membership().get_node(&request.node_id);
        match recorded.filter(|place| place.peer_address != request.peer_address) {
            Some(place) => ask_owner(place, request).await.map(drop),
            None => Ok(()),
        }
    }

    /// A member came back with another disk, unless that is a second process with the same node id.
    async fn replace_disk(
        &self,
        known: &Node,
        request: &wire::JoinRequest,
    ) -> Result<(), JoinError> {
        let Ok(_one_at_a_time) = self.replacing.try_lock() else {
            return Err(JoinError(Reason::NotNow, "another node is being replaced".to_owned()));
        };
        let place = self.directory.get(request.node_id).unwrap_or_else(|| known.clone());
        let since = raftmq_env::time::Instant::now();
        while since.elapsed() < GONE && ask_owner(&place, request).await? == Owner::Gone {
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        tracing::warn!(node_id = request.node_id, "a member came back with another disk");
        self.record(request).await
    }

    /// Puts volume, addresses and feature level of a member on record.
    async fn record(&self, request: &wire::JoinRequest) -> Result<(), JoinError> {
        let not_now = |error: ChangeError| JoinError(Reason::NotNow, error.to_string());
        let (_one_at_a_time, metrics) = self.begin_change().await.map_err(not_now)?;
        let (node_id, stored) = (request.node_id, &metrics.membership_config);
        let Some(known) = stored.membership().get_node(&node_id) else {
            return Err(not_now(ChangeError::Unknown(node_id)));
        };
        let joining = joining(request, known);
        feature_level::check(stored.membership(), node_id, &joining)
            .map_err(|why| JoinError(Reason::MustEnd, why))?;
        let mut based_on = *stored.log_id();
        // With another disk it begins as a learner. It stays on record all the time: its place is kept
        // should this leader end here.
        if known.volume_id != request.volume_id && stored.voter_ids().any(|id| id == node_id) {
            let change = ChangeMembers::RemoveVoters(BTreeSet::from([node_id]));
            based_on = self.change(based_on, change).await.map_err(not_now)?;
        }
        let change = ChangeMembers::SetNodes(BTreeMap::from([(node_id, joining)]));
        self.change(based_on, change).await.map(drop).map_err(not_now)
    }

    /// Changes the membership, unless that is no longer the one of the entry `based_on`, and waits until the
    /// change is committed. Voters that go become learners. Returns the entry of the new membership.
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
            ) => ChangeError::NotLeader,
            RaftError::APIError(
                ClientWriteError::PreconditionFailed(_)
                | ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)),
            ) => ChangeError::Busy,
            error => ChangeError::Raft(error.to_string()),
        })
    }
}

/// Whether the group has only one other voter, which can neither lead nor commit anything without this one.
fn is_one_of_two(voters: BTreeSet<NodeId>, node_id: NodeId) -> bool {
    voters.len() == 2 && voters.contains(&node_id)
}

/// The member `known` as it describes itself now.
fn joining(request: &wire::JoinRequest, known: &Node) -> Node {
    Node {
        peer_address: request.peer_address.clone(),
        client_address: request.client_address.clone(),
        remoting_port: request.remoting_port,
        volume_id: request.volume_id.clone(),
        feature_level: request.feature_level,
        version: request.version.clone(),
        // The epoch of a volume never falls, so an older copy cannot erase the evidence.
        epoch: if known.volume_id == request.volume_id {
            known.epoch.max(request.epoch)
        } else {
            request.epoch
        },
        ..known.clone()
    }
}

/// Who answers where a member is or was.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Owner {
    /// The process that asks.
    Newcomer,
    /// Nobody.
    Gone,
    /// Somebody else, who does not have its node id.
    Another,
}

/// Asks at the address of `place` who is there.
///
/// # Errors
/// The node id belongs to another process than the one that sent `request`, which lives there or may live.
async fn ask_owner(place: &Node, request: &wire::JoinRequest) -> Result<Owner, JoinError> {
    let (node_id, address) = (request.node_id, &place.peer_address);
    let asked = raftmq_env::time::Instant::now();
    let taken = || {
        let text = format!(
            "node id {node_id} is taken: that node runs at {address}. Give this one an id of its own \
             (node_id) and an empty data directory, and add it with: raftmq cluster add-node"
        );
        Err(JoinError(Reason::MustEnd, text))
    };
    match try_status(address, ASK_TIMEOUT).await {
        Ok(status) if status.run_id == request.run_id => Ok(Owner::Newcomer),
        Ok(status) if status.volume_id == place.volume_id => taken(),
        Ok(_) => Ok(Owner::Another),
        Err(refusal) if volume_of(&refusal) == Some(place.volume_id.as_str()) => taken(),
        // A stalled process still accepts connections.
        Err(_) if asked.elapsed() >= ASK_TIMEOUT && connects(address).await => Err(JoinError(
            Reason::NotNow,
            format!(
                "the process that has node id {node_id} takes connections at {address} and does not \
                 answer. End it first"
            ),
        )),
        Err(_) => Ok(Owner::Gone),
    }
}

/// Whether something listens at an address.
pub(crate) async fn connects(address: &str) -> bool {
    let connect = raftmq_env::net::Stream::connect(address);
    matches!(tokio::time::timeout(ASK_TIMEOUT, connect).await, Ok(Ok(_)))
}

/// Whether `node` itself answers at the address that it has given.
pub(super) async fn answers_as(node: &Node) -> Result<wire::NodeStatusResponse, String> {
    let address = &node.peer_address;
    match ask_status(address).await {
        Ok(status) if status.volume_id == node.volume_id => Ok(status),
        Ok(status) => Err(format!("node {} answers at {address}", status.node_id)),
        Err(why) => Err(format!("nobody answers at {address}: {why}")),
    }
}

impl RaftHandle {
    /// Adds the new node whose peer port is at `address`: as a learner, which becomes a voter when it has
    /// caught up. With `replaces`, that node leaves in the same moment. Returns as soon as the group has it
    /// on record; the leader does the rest, and another call, with `has_begun`, tells how far it is.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn add_node(
        &self,
        address: &str,
        replaces: Option<NodeId>,
        has_begun: bool,
    ) -> Result<Added, ChangeError> {
        let member = &self.member;
        let status = match ask_status(address).await {
            Ok(status) => status,
            Err(why) => return Err(ChangeError::Unreachable { address: address.to_owned(), why }),
        };
        let node_id = status.node_id;
        let unusable =
            |why: String| Err(ChangeError::Unusable { address: address.to_owned(), why });
        if (&status.cluster, &status.group) != (&member.config.cluster, &member.config.group) {
            return unusable(format!(
                "is configured for group {} of cluster {}",
                status.group, status.cluster
            ));
        }
        let replaces = replaces.unwrap_or(0);
        let (_one_at_a_time, metrics) = member.begin_change().await?;
        let membership = metrics.membership_config.membership();
        if let Some(known) = membership.get_node(&node_id) {
            if known.volume_id == status.volume_id {
                if replaces != 0 && !has_begun && known.replaces != replaces {
                    return unusable(format!(
                        "is a member already, as node {node_id}: it cannot replace another node. To remove node \
                         {replaces}: raftmq cluster remove-node {replaces}"
                    ));
                }
                return Ok(progress(&metrics, node_id, replaces));
            }
            return unusable(format!(
                "has node id {node_id}, which belongs to the member at {}. Give it an id of its own",
                known.peer_address
            ));
        }
        if !is_blank(&status) && status.group_id != member.log.identity().group_id {
            return unusable(format!(
                "has data of another group, with id {:016x}: empty its data directory first",
                status.group_id
            ));
        }
        if status.is_member {
            return unusable(
                "has not heard yet that it was removed: try again in a moment".to_owned(),
            );
        }
        if replaces != 0 && membership.get_node(&replaces).is_none() {
            return Err(ChangeError::Unknown(replaces));
        }
        member.check_idle(&metrics, replaces)?;
        let node = Node { replaces, ..described_by(&status) };
        if let Err(why) = feature_level::check(membership, node_id, &node) {
            return unusable(format!("cannot be added: {why}"));
        }
        if let Err(why) = answers_as(&node).await {
            return unusable(format!("gives an address that does not lead to it: {why}"));
        }
        let change = ChangeMembers::AddNodes(BTreeMap::from([(node_id, node)]));
        member.change(*metrics.membership_config.log_id(), change).await?;
        tracing::info!(node_id, replaces, "added a node");
        Ok(progress(&metrics, node_id, replaces))
    }
}

fn progress(metrics: &Metrics, node_id: NodeId, replaces: NodeId) -> Added {
    let membership = metrics.membership_config.membership();
    let (log_entries, lag_entries) = lag(metrics, node_id);
    Added {
        node_id,
        done: membership.voter_ids().any(|id| id == node_id)
            && membership.get_node(&replaces).is_none(),
        lag_entries,
        log_entries,
    }
}

/// Entries that the leader's log has had, and how many of them a node lacks.
fn lag(metrics: &Metrics, node_id: NodeId) -> (u64, u64) {
    let entries = metrics.last_log_index.map_or(0, |last| last + 1);
    (entries, entries.saturating_sub(matched(metrics, node_id).map_or(0, |last| last + 1)))
}

/// The last entry that a node has confirmed.
pub(super) fn matched(metrics: &Metrics, node_id: NodeId) -> Option<u64> {
    metrics.replication.as_ref()?.get(&node_id)?.as_ref().map(|id| id.index)
}

impl RaftHandle {
    /// Removes a node. Returns as soon as the group has that on record; the leader does the rest, and
    /// gives leadership away before if it is to go itself.
    ///
    /// # Errors
    /// See [`ChangeError`].
    pub async fn remove_node(&self, node_id: NodeId) -> Result<(), ChangeError> {
        let member = &self.member;
        let (_one_at_a_time, metrics) = member.begin_change().await?;
        let Some(node) = metrics.membership_config.membership().get_node(&node_id).cloned() else {
            return Err(ChangeError::Unknown(node_id));
        };
        if node.leaving {
            return Ok(());
        }
        member.check_idle(&metrics, node_id)?;
        check_majority_without(member, &metrics, node_id).await?;
        let node = Node { leaving: true, ..node };
        let change = ChangeMembers::SetNodes(BTreeMap::from([(node_id, node)]));
        member.change(*metrics.membership_config.log_id(), change).await?;
        tracing::info!(node_id, "removing a node");
        Ok(())
    }
}

impl Member {
    async fn lock_changes(&self) -> Result<MutexGuard<'_, ()>, ChangeError> {
        let guard = tokio::time::timeout(CHANGE_WAIT, self.changing.lock()).await;
        guard.map_err(|_| ChangeError::Busy)
    }

    async fn begin_change(&self) -> Result<(MutexGuard<'_, ()>, Metrics), ChangeError> {
        let guard = self.lock_changes().await?;
        let metrics = self.metrics();
        if metrics.state != ServerState::Leader {
            return Err(ChangeError::NotLeader);
        }
        Ok((guard, metrics))
    }

    /// Keeps in mind whether the group has other voters: they would have what this one loses. One that is still
    /// copying has not.
    pub(super) async fn note_others(&self) {
        let metrics = self.server_metrics();
        let mut voters = metrics.membership_config.membership().voter_ids().peekable();
        let identity = self.log.identity();
        if !identity.is_member || voters.peek().is_none() {
            return;
        }
        let has_others = voters.any(|node_id| node_id != self.config.node_id);
        let text = match has_others && self.config.members.len() == 1 {
            true => {
                "`members` names only this node, which would create a second group after losing its disk: add the \
                     other nodes there and restart it"
            }
            false => "",
        };
        self.note_trouble("members", text.to_owned());
        if has_others != identity.has_others {
            // A log that cannot be written ends the process.
            let _ = self.log.store_identity(Identity { has_others, ..identity }).await;
        }
    }

    /// Refuses a change while one of another node than `but` is under way.
    fn check_idle(&self, metrics: &Metrics, but: NodeId) -> Result<(), ChangeError> {
        let membership = metrics.membership_config.membership();
        let is_learner = |node_id| membership.learner_ids().any(|id| id == node_id);
        let changing = membership.nodes().filter(|(node_id, _)| **node_id != but).find_map(
            |(node_id, node)| match (node.leaving, is_learner(*node_id)) {
                (true, _) => Some(format!("node {node_id} is being removed")),
                (false, true) => Some(format!("node {node_id} is being added")),
                (false, false) => None,
            },
        );
        changing.map_or(Ok(()), |text| Err(ChangeError::UnderWay(text)))
    }
}

/// While this node leads: takes the next step of a change of members, its own or that of an earlier leader.
pub(super) async fn reconcile(member: Arc<Member>) {
    let mut last_indexes = VecDeque::new();
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let Ok((_one_at_a_time, metrics)) = member.begin_change().await else {
            last_indexes.clear();
            continue;
        };
        member.track_followers(&metrics);
        last_indexes.push_back(metrics.last_log_index);
        let before =
            if last_indexes.len() > CAUGHT_UP_LOOKS { last_indexes.pop_front() } else { None };
        let has_caught_up = |node_id| before.is_some_and(|last| matched(&metrics, node_id) >= last);
        match next_step(&member, &metrics, has_caught_up).await {
            Some(Step::Change(why, change)) => {
                tracing::info!(?change, "{why}");
                let based_on = *metrics.membership_config.log_id();
                if let Err(error) = member.change(based_on, change).await {
                    tracing::warn!(%error, "could not change the members");
                }
            }
            Some(Step::HandOver) => {
                if let Err(error) = leadership::transfer(&member, None).await {
                    tracing::warn!(error, "this node is to leave the group and cannot hand over");
                }
            }
            None => (),
        }
    }
}

/// Why a node would not help to commit anything now.
async fn check_serving(member: &Member, metrics: &Metrics, node_id: NodeId) -> Result<(), String> {
    let fetching = || Err(format!("node {node_id} is still fetching segments"));
    if node_id == member.config.node_id {
        return if member.segments.is_fetching() { fetching() } else { Ok(()) };
    }
    // Asked, since it may have died a moment ago: a change that lacks a majority cannot be taken back.
    let node = member.directory.get(node_id).unwrap_or_default();
    let status = answers_as(&node).await.map_err(|_| format!("node {node_id} does not answer"))?;
    match lag(metrics, node_id) {
        // A snapshot has no message bodies, so the node is not a full copy yet.
        _ if status.is_fetching => fetching(),
        (_, 0..=CAUGHT_UP_ENTRIES) => Ok(()),
        (_, lag) => Err(format!("node {node_id} lacks {lag} entries")),
    }
}

/// Refuses to remove a node when the others could not commit anything then.
async fn check_majority_without(
    member: &Member,
    metrics: &Metrics,
    node_id: NodeId,
) -> Result<(), ChangeError> {
    let left: Vec<NodeId> =
        metrics.membership_config.voter_ids().filter(|id| *id != node_id).collect();
    let checked = left.iter().map(|id| check_serving(member, metrics, *id));
    let checked = futures::future::join_all(checked).await;
    let missing: Vec<String> = checked.into_iter().filter_map(Result::err).collect();
    let (needed, serving) = (left.len() / 2 + 1, left.len() - missing.len());
    if serving >= needed {
        return Ok(());
    }
    let missing =
        if left.is_empty() { "it is the last one".to_owned() } else { missing.join(", ") };
    Err(ChangeError::Majority { node_id, voters: left.len(), needed, serving, missing })
}

enum Step {
    /// Why, and what.
    Change(&'static str, Change),
    /// This node is to go, and another one to remove it.
    HandOver,
}

async fn next_step(
    member: &Member,
    metrics: &Metrics,
    has_caught_up: impl Fn(NodeId) -> bool,
) -> Option<Step> {
    let membership = metrics.membership_config.membership();
    if let [_, target] = &membership.get_joint_config()[..] {
        let change = ChangeMembers::ReplaceAllVoters(target.clone());
        return Some(Step::Change("finishing a change of voters", change));
    }
    let own = member.config.node_id;
    let set =
        |node_id: NodeId, node: Node| ChangeMembers::SetNodes(BTreeMap::from([(node_id, node)]));
    let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
    for (&node_id, node) in membership.nodes() {
        let only = BTreeSet::from([node_id]);
        match (voters.contains(&node_id), node.leaving) {
            (true, true) if check_majority_without(member, metrics, node_id).await.is_err() => {
                let stays = Node { leaving: false, ..node.clone() };
                let why = "a node cannot be removed: the others would lack a majority";
                return Some(Step::Change(why, set(node_id, stays)));
            }
            (true, true) if node_id == own => return Some(Step::HandOver),
            (true, true) => {
                let change = ChangeMembers::RemoveVoters(only);
                return Some(Step::Change("a node stops voting, to be removed", change));
            }
            (false, true) => {
                let change = ChangeMembers::RemoveNodes(only);
                return Some(Step::Change("removing a node", change));
            }
            (false, false)
                if has_caught_up(node_id)
                    && check_serving(member, metrics, node_id).await.is_ok() =>
            {
                let old = membership.get_node(&node.replaces).filter(|_| node.replaces != 0);
                // The only voter can hand over to nobody else.
                let old = old.filter(|_| voters.len() > 1);
                let Some(old) = old else {
                    let change = ChangeMembers::AddVoterIds(only);
                    return Some(Step::Change("a node has caught up and becomes a voter", change));
                };
                if node.replaces == own {
                    return Some(Step::HandOver);
                }
                let change = ChangeMembers::Batch(vec![
                    ChangeMembers::AddVoterIds(only),
                    ChangeMembers::RemoveVoters(BTreeSet::from([node.replaces])),
                    set(node.replaces, Node { leaving: true, ..old.clone() }),
                    set(node_id, Node { replaces: 0, ..node.clone() }),
                ]);
                return Some(Step::Change(
                    "a node has caught up and takes another one's place",
                    change,
                ));
            }
            (true, false) if node.replaces == own => return Some(Step::HandOver),
            (true, false) if node.replaces != 0 => {
                let taken = set(node_id, Node { replaces: 0, ..node.clone() });
                let Some(old) = membership.get_node(&node.replaces) else {
                    return Some(Step::Change("the node that was to be replaced is gone", taken));
                };
                let leaves = set(node.replaces, Node { leaving: true, ..old.clone() });
                let change = ChangeMembers::Batch(vec![leaves, taken]);
                return Some(Step::Change("a new voter takes another one's place", change));
            }
            (_, false) => (),
        }
    }
    let recorded = membership.get_node(&own)?;
    let moved = member.own_node();
    // One that is too old may lead until it applies the entry that ends it.
    let fits = feature_level::check(membership, own, &moved).is_ok();
    (fits && !types::is_up_to_date(recorded, &moved)).then(|| {
        let moved = Node { leaving: recorded.leaving, replaces: recorded.replaces, ..moved };
        Step::Change("this node has moved, or has another version", set(own, moved))
    })
}

//! Creates or joins a Raft group, and keeps this node's record in the Raft membership up to date. A
//! process votes only once it is confirmed: known not to duplicate a node that still runs.
//!
//! A node with an empty disk may have forgotten votes and entries, so it must not vote until the
//! group no longer relies on them (Raft thesis §3.8). It queries the configured peers and joins
//! their group if one exists. If all peers are empty too, the lowest node id creates a group. Both
//! steps can be retried:
//!
//! 1. The creator starts when no initial member belongs to a group or is joining one. It stores the
//!    new broker group id, then the first entry, which lists each initial member with its volume
//!    (data directory), and becomes a member. If it is lost before a peer joins, the other nodes
//!    start over.
//! 2. Every other initial member gets the group id and the first entry from any member, and stores
//!    both before it votes. The group then survives its creator, and late nodes can find it.
//!
//! Two groups cannot form: a node belongs to one group, and a group needs a quorum of the initial
//! members. A node that is added later lists a member, so it waits while that member is down. The
//! members need not list the new node. The initial members in other sites than the creator's join later.
//!
//! Errors of writes to the log are ignored here, because a failed write terminates the process.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::{Instant as _, ServerState};
use raftmq_diagnostics::problem;
use raftmq_proto::names::shell_quote;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::join_response::Reason;

use super::membership::{CAUGHT_UP_LAG_MAX, JoinError, TAKEOVER_DELAY};
use super::{Leadership, Member, Metrics, succession};
use crate::commit_log::{Identity, LogPosition};
use crate::group_id::new_group_id;
use crate::network::probe::{fetch_statuses, is_empty_node, node_from_status};
use crate::network::{TargetIdentity, peer_client};
use crate::timer::until_aligned;
use crate::types::{self, Node, NodeId};
use raftmq_env::time::Instant;
use raftmq_proto::raftmq::ProblemKind;
use tonic::Status;

/// The interval between join attempts shortly after startup.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(150);
/// The duration of fast polling. It is limited so that a removed node does not load its peers.
const FAST_POLL_PERIOD: Duration = Duration::from_secs(10);
/// The time in which another initial member is expected to discover a new group.
const FIRST_JOIN_DELAY: Duration = Duration::from_millis(500);
/// The interval between later join attempts, and between a member's routine checks.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The time without leader contact after which a node verifies that it is still a member.
pub(super) const LEADER_CONTACT_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval at which a node increments its volume epoch, a counter on disk that the membership
/// also records. A restored copy of the volume that missed an increment has too low an epoch.
const EPOCH_INTERVAL: Duration = Duration::from_secs(3600);
/// Covers the leader's wait for an old process with this node id to die and two membership changes.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// The time after which a node that is not a member reports that its join request is pending.
const JOIN_NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Joins the group, then keeps this node's membership record up to date until shutdown.
pub(super) async fn maintain_membership(member: Arc<Member>) {
    if member.successor().is_some() {
        return;
    }
    // A sole voter may be a copy from before its group grew, so it asks its peers before it leads.
    if member.is_member() && !member.log.identity().has_peers {
        join_or_create(&member).await;
    }
    let started = Instant::now();
    // A restarted member increments its epoch once the leader has checked it against the record.
    let mut epoch_due = started + if member.is_member() { Duration::ZERO } else { EPOCH_INTERVAL };
    loop {
        if member.is_only_voter() && (member.is_confirmed() || is_sole_instance(&member).await) {
            member.confirm();
        }
        if !member.is_member() && member.is_logged_as_member() {
            member.become_member(member.broker_group_id()).await;
        }
        let pause = if member.is_settled() {
            // Clear an earlier join rejection, which a peer sends if it cannot reach this node yet.
            member.problems.clear(ProblemKind::NodeNotMember);
            if Instant::now() >= epoch_due && !member.is_only_voter() {
                epoch_due = Instant::now() + EPOCH_INTERVAL;
                let _ = member.log.increment_epoch().await;
                continue;
            }
            until_aligned(POLL_INTERVAL)
        } else if !member.is_member() && member.is_admitted() && member.has_leader_contact() {
            // This node is catching up as a learner.
            FAST_POLL_INTERVAL
        } else {
            let leadership = join_or_create(&member).await;
            *member.reported_leadership.lock() = leadership;
            member.leadership_notify.notify_one();
            if started.elapsed() < FAST_POLL_PERIOD { FAST_POLL_INTERVAL } else { POLL_INTERVAL }
        };
        tokio::time::sleep(pause).await;
    }
}

/// Returns whether this node, the sole voter, is not a copy of a node that is still running.
async fn is_sole_instance(member: &Member) -> bool {
    let Err(JoinError(reason, message)) = member.check_moved(&join_request(member)).await else {
        member.problems.clear(ProblemKind::NodeNotMember);
        return true;
    };
    match reason {
        Reason::Fatal => member.stop_permanently(message).await,
        Reason::RetryLater | Reason::NotAMember => {
            member.problems.set(ProblemKind::NodeNotMember, message)
        }
    }
    false
}

/// Requests the status of every peer in the configuration or in the Raft membership.
async fn fetch_peer_statuses(member: &Member) -> BTreeMap<String, wire::NodeStatusResponse> {
    let config = &member.config;
    let recorded = member.address_book.nodes();
    let recorded = recorded.iter().map(|(node_id, node)| (node_id, &node.peer_address));
    let configured = config.members.iter().map(|(node_id, address)| (node_id, address));
    let others = configured.chain(recorded).filter(|(node_id, _)| **node_id != config.node_id);
    let successor = member.awaited_successor().map(|successor| &successor.peer_address);
    let addresses = others.map(|(_, address)| address).chain(successor);
    fetch_statuses(&addresses.cloned().collect()).await
}

/// Makes one attempt to join or create a group. Returns the leader that the peers report.
async fn join_or_create(member: &Member) -> Leadership {
    let statuses = fetch_peer_statuses(member).await;
    let mut own_group = member.bound_group_id();
    if let Some(successor) = member.find_successor(statuses.values()).filter(|_| own_group != 0) {
        member.obey_successor(successor).await;
        return std::future::pending().await;
    }
    if let Some(successor) = member.awaited_successor().filter(|_| own_group == 0) {
        own_group = successor.broker_group_id;
    }
    let is_contact = |status: &wire::NodeStatusResponse| {
        status.is_member && (own_group == 0 || own_group == status.broker_group_id)
    };
    let mut contacts: Vec<_> = statuses.iter().filter(|(_, status)| is_contact(status)).collect();
    let config = &member.config;
    let groups: BTreeMap<u64, &str> = contacts
        .iter()
        .filter(|(_, status)| {
            status.cluster == config.cluster && status.broker_group == config.group
        })
        .map(|(address, status)| (status.broker_group_id, address.as_str()))
        .collect();
    // Each of these groups would add this node.
    if groups.len() > 1 {
        let text = format!(
            "the nodes at {} belong to different broker groups with the same name; stop the wrong \
             ones, or remove them from `members`",
            groups.into_values().collect::<Vec<_>>().join(", ")
        );
        member.problems.set(ProblemKind::NodeNotMember, text);
        return Leadership::None;
    }
    // Contact the leader last, so that its response takes precedence.
    contacts.sort_by_key(|(_, status)| status.is_leader());
    if !contacts.is_empty() {
        let contacts = contacts.into_iter().map(|(address, _)| address.clone()).collect();
        member.joining.store(true, Ordering::Release);
        let leadership = join(member, contacts).await;
        member.joining.store(false, Ordering::Release);
        return leadership;
    }
    if let Some(successor) = member.awaited_successor().filter(|_| !member.is_member()) {
        let text = format!("waiting for a node of site {}, which has taken over", successor.site);
        member.problems.set(ProblemKind::NodeNotMember, text);
    } else if !member.is_member() {
        create_if_all_are_empty(member, &statuses).await;
    }
    Leadership::None
}

/// Creates a group if all initial members are reachable and empty, and this node has the lowest id.
async fn create_if_all_are_empty(
    member: &Member,
    statuses: &BTreeMap<String, wire::NodeStatusResponse>,
) {
    let config = &member.config;
    let mut nodes = BTreeMap::from([(config.node_id, member.local_node())]);
    let mut missing = Vec::new();
    for (node_id, address) in config.members.iter().filter(|(id, _)| *id != config.node_id) {
        match statuses.get(address) {
            Some(status)
                if is_empty_node(status)
                    && !status.is_joining
                    && status.node_id == *node_id
                    && (&status.cluster, &status.broker_group)
                        == (&config.cluster, &config.group) =>
            {
                let node = Node { peer_address: address.clone(), ..node_from_status(status) };
                nodes.insert(*node_id, node);
            }
            _ => missing.push(address.clone()),
        }
    }
    if !missing.is_empty() {
        let text = format!(
            "waiting for {}: a broker group is created when all initial members are up and empty",
            missing.join(", ")
        );
        member.problems.set(ProblemKind::NodeNotMember, text);
    } else if !is_empty_node(&member.status()) {
        let text = "this node has lost part of its log, and no member of its broker group is \
                    reachable";
        member.problems.set(ProblemKind::NodeNotMember, text.to_owned());
    } else if nodes.keys().next() == Some(&config.node_id) {
        nodes.retain(|_, node| node.site() == config.site);
        create_group(member, nodes).await;
    }
}

async fn create_group(member: &Member, nodes: BTreeMap<NodeId, Node>) {
    let group_id = new_group_id();
    let is_alone = nodes.len() == 1;
    let node_ids = nodes.keys().map(NodeId::to_string).collect::<Vec<_>>().join(",");
    tracing::info!(%node_ids, "creating the broker group");
    store_first_entry(member, group_id, nodes).await;
    if !is_alone {
        // No peer can vote for this node yet, so let the first peer that joins win the election.
        member.raft.runtime_config().elect(false);
        tokio::time::sleep(FIRST_JOIN_DELAY).await;
        member.raft.runtime_config().elect(true);
    }
}

/// Stores the group's first entry, which lists `nodes`, and makes this node an initial member.
async fn store_first_entry(member: &Member, group_id: u64, nodes: BTreeMap<NodeId, Node>) {
    // Store the group id first, so that the entry never exists without it.
    let identity = Identity { group_id, ..member.log.identity() };
    if member.log.store_identity(identity).await.is_err() {
        return;
    }
    match member.raft.initialize(nodes).await {
        Ok(()) => {
            member.become_member(group_id).await;
            member.confirm();
        }
        Err(error) => tracing::warn!(%error, "failed to store the first entry of the broker \
            group"),
    }
}

/// Sends a join request to each of `contacts` and to the leader that they report.
async fn join(member: &Member, mut contacts: VecDeque<String>) -> Leadership {
    let mut contacted = BTreeSet::new();
    let mut leadership = Leadership::None;
    let mut rejection = None;
    while let Some(contact) = contacts.pop_front() {
        if !contacted.insert(contact.clone()) {
            continue;
        }
        match send_join_request(member, &contact).await {
            Ok(response) => {
                if !response.leader_peer_address.is_empty() {
                    contacts.push_back(response.leader_peer_address.clone());
                    leadership = Leadership::Remote {
                        term: response.leader_term,
                        node_id: response.leader_id,
                        peer_address: response.leader_peer_address.clone(),
                    };
                }
                rejection = rejection_problem(member, &response);
                handle_join_response(member, response).await;
            }
            Err(status) => {
                tracing::debug!(contact, error = status.message(), "join request failed");
            }
        }
    }
    member.problems.replace(ProblemKind::NodeNotMember, rejection);
    leadership
}

/// Returns the problem of this node if `response` rejects its join request.
fn rejection_problem(member: &Member, response: &wire::JoinResponse) -> Option<wire::Problem> {
    if response.rejection.is_empty() {
        return None;
    }
    let name = member.problems.node_name();
    let problem = problem::new(ProblemKind::NodeNotMember, name, &response.rejection);
    if response.reason() != Reason::NotAMember {
        return Some(problem);
    }
    Some(problem.with_remedy(format!(
        "stop the node and delete its data, or let it join again with `raftmq cluster \
         readmit-node {} --broker-group {}`",
        member.config.node_id,
        shell_quote(&member.config.group)
    )))
}

fn join_request(member: &Member) -> wire::JoinRequest {
    let own = member.local_node();
    wire::JoinRequest {
        cluster: member.config.cluster.clone(),
        broker_group: member.config.group.clone(),
        node_id: member.config.node_id,
        volume_id: own.volume_id,
        peer_address: own.peer_address,
        client_address: own.client_address,
        remoting_port: own.remoting_port,
        listeners: own.listeners,
        broker_group_id: member.bound_group_id(),
        run_id: member.run_id,
        feature_level: own.feature_level,
        version: own.version,
        epoch: own.epoch,
        site: own.site,
    }
}

async fn send_join_request(member: &Member, contact: &str) -> Result<wire::JoinResponse, Status> {
    let mut client =
        peer_client(contact).map_err(|error| Status::invalid_argument(error.to_string()))?;
    let mut request = Box::pin(client.join(join_request(member)));
    let mut result = tokio::time::timeout(JOIN_NOTICE_DELAY, &mut request).await;
    if result.is_err() {
        // The reason for an earlier rejection is more precise.
        if !member.is_member() && !member.problems.contains(ProblemKind::NodeNotMember) {
            let text = format!(
                "waiting for {contact} to admit this node; if this node replaces one with the same \
                 node id, the leader first checks for {} s that the old node has stopped",
                TAKEOVER_DELAY.as_secs()
            );
            member.problems.set(ProblemKind::NodeNotMember, text);
        }
        result = tokio::time::timeout(JOIN_TIMEOUT - JOIN_NOTICE_DELAY, request).await;
    }
    match result {
        Ok(response) => Ok(response?.into_inner()),
        Err(_) => Err(Status::deadline_exceeded("request timed out")),
    }
}

async fn handle_join_response(member: &Member, response: wire::JoinResponse) {
    if member.is_member() && response.epoch > member.log.identity().epoch {
        return member.rejoin_after_rollback(response.epoch).await;
    }
    if !response.rejection.is_empty() {
        return match response.reason() {
            Reason::RetryLater => (),
            Reason::NotAMember => member.leave_group().await,
            Reason::Fatal => member.stop_permanently(response.rejection).await,
        };
    }
    member.confirm();
    if member.is_member() {
        return;
    }
    let group_id = response.broker_group_id;
    if let Some(initial) = response.initial_membership
        && member.log.last().is_none()
    {
        return store_first_entry(member, group_id, types::nodes_from_wire(initial.nodes)).await;
    }
    if response.is_voter {
        return member.become_member(group_id).await;
    }
    let identity = Identity { group_id, ..member.log.identity() };
    if member.log.store_identity(identity).await.is_ok() {
        member.admitted.store(true, Ordering::Release);
    }
}

impl Member {
    /// Returns whether this node may vote, has an up-to-date record and has leader contact.
    fn is_settled(&self) -> bool {
        let metrics = self.server_metrics();
        let recorded = metrics.membership_config.membership().get_node(&self.config.node_id);
        let is_recorded =
            recorded.is_some_and(|node| types::is_up_to_date(node, &self.local_node()));
        self.may_vote() && is_recorded && self.has_leader_contact()
    }

    /// Returns whether this node is the sole voter.
    pub(super) fn is_only_voter(&self) -> bool {
        self.server_metrics().membership_config.voter_ids().eq([self.config.node_id])
    }

    /// Returns whether this node is the leader or had recent contact with one.
    pub(super) fn has_leader_contact(&self) -> bool {
        self.server_metrics().state == ServerState::Leader || self.receives_heartbeats()
    }

    /// Returns whether another node has sent this node a heartbeat as its leader in the last 3 s.
    pub fn receives_heartbeats(&self) -> bool {
        let is_recent = |contact: Instant| contact.elapsed() < LEADER_CONTACT_TIMEOUT;
        self.last_leader_contact.lock().is_some_and(is_recent)
    }

    /// Returns why this node is not ready, or an empty string if it is. While it is not ready, it
    /// should get no clients, and no other node should be stopped.
    pub(super) fn not_ready_reason(&self, metrics: &Metrics) -> String {
        let is_voter = metrics.membership_config.voter_ids().any(|id| id == self.config.node_id);
        let has_quorum = self.is_only_voter()
            || metrics
                .last_quorum_acked
                .is_some_and(|acked| acked.elapsed() < LEADER_CONTACT_TIMEOUT);
        // The group's commit index comes from the last heartbeat, and is unknown without one.
        let committed = metrics.cluster_committed.map(|id| id.index);
        let applied = self.applied().index();
        let lag = committed.unwrap_or(0).saturating_sub(applied);
        let progress = &self.segments.peers.progress;
        let fetch_total_bytes = progress.total_bytes.load(Ordering::Relaxed);
        if let Some(successor) = self.successor() {
            format!("site {} has taken over from this node's broker group", successor.site)
        } else if let Some(full) = self.disk_full_message() {
            full
        } else if self.is_quarantined() {
            "this node is rebuilding its state".to_owned()
        } else if fetch_total_bytes > 0 {
            let fetched_mib = progress.bytes.load(Ordering::Relaxed) >> 20;
            let total_mib = fetch_total_bytes >> 20;
            format!("this node is fetching missing data: {fetched_mib} of about {total_mib} MiB")
        } else if !is_voter && !self.is_standby() || !self.is_member() {
            "this node is not a voter of its broker group".to_owned()
        } else if metrics.state == ServerState::Leader && !has_quorum {
            "this node is the leader, but a quorum has not responded recently".to_owned()
        } else if committed.is_none() || !self.has_leader_contact() {
            "this node has had no recent contact with a leader".to_owned()
        } else if lag > CAUGHT_UP_LAG_MAX {
            format!("this node has yet to apply {lag} log entries")
        } else {
            String::new()
        }
    }

    /// Returns whether the local log has a committed membership that lists this node's current
    /// volume. The node then has all entries that were committed before it joined with this volume.
    fn is_logged_as_member(&self) -> bool {
        // A removed node's log also has such a membership, so a later joiner must be admitted.
        let is_initial_member = self.log.last().is_some_and(|last| last.index == 0);
        if !is_initial_member && !self.is_admitted() {
            return false;
        }
        let metrics = self.metrics();
        let stored = &metrics.membership_config;
        // The first entry of a group needs no quorum.
        let is_committed =
            stored.log_id().is_some_and(|id| id.index == 0 || Some(id) <= metrics.local_committed);
        let recorded = stored.membership().get_node(&self.config.node_id);
        is_committed && recorded.is_some_and(|node| node.volume_id == self.log.identity().volume())
    }

    /// Durably records that the group relies on this node's volume.
    async fn become_member(&self, group_id: u64) {
        let has_peers = !self.is_only_voter();
        let identity = Identity { group_id, is_member: true, has_peers, ..self.log.identity() };
        if self.log.store_identity(identity).await.is_ok() {
            let node_id = self.config.node_id;
            let broker_group_id = format!("{group_id:016x}");
            tracing::info!(node_id, broker_group_id, "node joined the broker group");
            self.problems.clear(ProblemKind::NodeNotMember);
            if self.awaited_successor().is_some() {
                // After a failure, the next start deletes the record.
                let _ = succession::finish(&self.config.directory);
            }
            self.update_election_timer();
        }
    }

    /// Takes a new volume id because the data directory is an older copy. The node may have lost
    /// acknowledged entries and votes, so it must catch up as a learner before it votes again.
    async fn rejoin_after_rollback(&self, recorded_epoch: u64) {
        tracing::error!(
            epoch = self.log.identity().epoch,
            recorded_epoch,
            "the data directory is an older copy: this node rejoins as a learner"
        );
        self.confirmed.store(false, Ordering::Release);
        self.admitted.store(false, Ordering::Release);
        self.raft.runtime_config().elect(false);
        let _ = self.log.reset_identity().await;
    }

    /// Clears the member flag and disables elections, so that a removed node does not disrupt the
    /// group (Raft thesis §4.2.3).
    async fn leave_group(&self) {
        self.raft.runtime_config().elect(false);
        self.admitted.store(false, Ordering::Release);
        let identity = Identity { is_member: false, ..self.log.identity() };
        if self.is_member() && self.log.store_identity(identity).await.is_ok() {
            tracing::warn!("this node was removed from its broker group");
        }
    }

    /// Checks that the leader's log, which contains the positions `sent`, extends the locally
    /// committed entries (Leader Completeness, Raft thesis §3.6).
    pub(crate) fn check_history(
        &self,
        mut sent: impl Iterator<Item = LogPosition>,
    ) -> Result<(), Status> {
        let committed = self.raft.metrics().borrow_watched().local_committed;
        // Raft's metrics lag slightly behind the state store.
        let committed = committed.as_ref().map(types::position).max(self.applied().position);
        let Some(committed) = committed else { return Ok(()) };
        // Terms never decrease within a log.
        if !sent.any(|sent| sent.index <= committed.index && sent.term > committed.term) {
            return Ok(());
        }
        let index = committed.index;
        let text = format!("the broker group has lost entries that were committed, up to {index}");
        self.problems.set(ProblemKind::LogConflict, text.clone());
        Err(Status::failed_precondition(text))
    }

    /// Records why the process must exit, and stops Raft permanently.
    async fn stop_permanently(&self, reason: String) {
        tracing::error!(reason, "this node was rejected and must exit");
        // Keep the first reason.
        let _ = self.exit_reason.set(reason);
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "raft did not stop cleanly");
        }
    }

    /// Returns the id of the group in which this node has votes or entries, or 0. An empty node
    /// ignores its stored id, because that group may have been lost with its creator.
    fn bound_group_id(&self) -> u64 {
        if is_empty_node(&self.status()) { 0 } else { self.broker_group_id() }
    }

    /// Returns the record that the membership should have for this node.
    pub(super) fn local_node(&self) -> Node {
        self.config.local_node(self.log.identity())
    }

    /// Returns the group id, node id and volume id to which Raft messages must be addressed.
    pub(crate) fn target_identity(&self) -> TargetIdentity {
        let identity = self.log.identity();
        TargetIdentity::new(identity.group_id, self.config.node_id, &identity.volume())
    }
}

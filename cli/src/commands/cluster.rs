//! `raftmq cluster`: shows the status of broker groups, changes their membership, and recovers from
//! data loss.

mod drain_group;
mod losses;
mod recover;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Subcommand;
use raftmq_client::{Admin, AdminError};
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::{
    AddNodeRequest, ClusterStatusRequest, ClusterStatusResponse, ListGroupsRequest,
    ListTopicsRequest, MemberStatus, RemoveNodeRequest, TransferLeaderCommand,
    TriggerSnapshotRequest,
};
use raftmq_proto::{names, route};
use serde::Serialize;
use serde_json::json;

use super::AdminCommand;
use crate::exit::{Exit, Failure};
use crate::output::{OutputArgs, Table};
use crate::progress::Progress;
use crate::status::{has_quorum, leader, status_of_all_groups, statuses};
use crate::{output, parse};

pub const AFTER_HELP: &str = "\
Examples:
  raftmq cluster status                   show leaders, replication lag and problems
  raftmq cluster transfer-leader --to 2   before maintenance on the leader's machine
  raftmq cluster drain-node 2             before stopping node 2
  raftmq cluster add-node broker-4:8082   add a running node that has an empty disk
  raftmq cluster replace-node 2 broker-4:8082
  raftmq cluster remove-node 4
  raftmq cluster drain-group broker-c     before removing the broker group
  raftmq cluster snapshot --admin 127.0.0.1:8283
  raftmq cluster recover --data-dir ./data/node-1   after permanent loss of the quorum";

/// The interval between progress polls during a membership change or a drain (moving traffic off a
/// node before it stops).
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which `drain-node` asks the leader again for permission to stop the node. A
/// permission lasts 15 s, during which client routes omit the node and no other node may stop.
const RENEW_INTERVAL: Duration = Duration::from_secs(4);
/// The longest time that a membership change or a drain tolerates an unavailable leader, for
/// example during an election or a restart.
const UNAVAILABLE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Subcommand)]
pub enum ClusterCommand {
    /// Show every node of every broker group, and any metadata that a broker group is missing
    Status,
    /// Transfer leadership of a broker group to another node
    TransferLeader {
        /// Node that becomes the leader [default: the most up-to-date follower]
        #[arg(long, value_name = "NODE ID")]
        to: Option<u64>,
        /// Transfer leadership only if this node is the current leader
        #[arg(long, value_name = "NODE ID")]
        from: Option<u64>,
    },
    /// Prepare to stop a node: transfer its leadership and move its clients to the other nodes
    ///
    /// Only one node of a broker group can be drained at a time, and all others must be ready. Stop
    /// the process within 15 s after the command returns. After that the drain expires: clients
    /// return, and another node can be drained. There is nothing to undo.
    DrainNode {
        /// Node to drain
        #[arg(env = "RAFTMQ_NODE_ID")]
        node_id: u64,
        /// Fail if the node cannot be stopped safely within this time
        #[arg(long, default_value = "4m", value_parser = parse::duration, value_name = "DURATION")]
        wait: Duration,
        /// Time to wait for clients to fetch routes without the drained node; they refresh routes
        /// every 30 s
        #[arg(long, default_value = "35s", value_parser = parse::duration, value_name = "DURATION")]
        wait_for_clients: Duration,
    },
    /// Add a node, and wait until it has caught up and become a voter
    ///
    /// Start the node first, with an empty data directory, a node id that has never been used, and
    /// the broker group's nodes in `members`. If this command is interrupted, the broker group
    /// completes the change anyway.
    AddNode {
        /// Peer address of the new node, as host:port
        peer_address: String,
    },
    /// Remove a node, and wait until it is no longer a member
    ///
    /// The request is rejected if the remaining nodes would lack a quorum. A leader transfers its
    /// leadership first. Stop the node's process afterwards; until then, it forwards the requests
    /// of clients that still connect to it. Requires --broker-group if the cluster has several
    /// broker groups.
    RemoveNode {
        /// Node to remove
        node_id: u64,
    },
    /// Replace a running or failed node with a new one
    ///
    /// Start the new node first, as described for add-node. The old node is removed as soon as the
    /// new one has caught up.
    ReplaceNode {
        /// Node to replace
        node_id: u64,
        /// Peer address of the new node, as host:port
        peer_address: String,
    },
    /// Drain a broker group before removing it, and wait until it is empty
    ///
    /// Producers switch to the other broker groups without failed sends, and FIFO topics keep the
    /// order within each message group. If this command is interrupted, the broker group keeps
    /// draining; run the command again to resume.
    DrainGroup(drain_group::DrainGroupArgs),
    /// Build a snapshot on the first reachable node in --admin
    Snapshot,
    /// Create a new broker group from surviving nodes after the quorum is permanently lost
    ///
    /// Merges the data directories of stopped nodes, a backup and the object store, taking each log
    /// entry from any source that has it intact. Without --execute, the command changes nothing and
    /// only reports missing data.
    Recover(recover::RecoverArgs),
    /// List log entries that have no intact copy, and messages whose loss was accepted
    Losses,
    /// Remove the messages of lost log entries, so that consumers, retention, tiered storage and
    /// backups can continue
    ///
    /// This cannot be undone. The leader rejects the request if a copy of an entry may still exist,
    /// for example on a member that is down.
    AcceptLoss(losses::AcceptLossArgs),
}

pub async fn run(args: AdminCommand<ClusterCommand>) -> Result<(), Failure> {
    let (admin, output) = (args.admin.admin(), args.output);
    match args.command {
        ClusterCommand::Status => {
            let broker_groups = cluster_view(&admin).await?;
            output.print(&broker_groups, |broker_groups| {
                broker_groups.iter().map(broker_group_text).collect::<Vec<_>>().join("\n")
            })
        }
        ClusterCommand::TransferLeader { to, from } => {
            let request = TransferLeaderCommand {
                to_node_id: to.unwrap_or_default(),
                from_node_id: from.unwrap_or_default(),
                is_stopping: false,
            };
            let leader_id = admin.call(request, AdminClient::transfer_leader).await?.leader_id;
            output.print(&json!({ "leader_id": leader_id }), |_| format!("node {leader_id} leads"))
        }
        ClusterCommand::DrainNode { node_id, wait, wait_for_clients } => {
            drain_node(&admin, output, node_id, wait, wait_for_clients).await?;
            output.print(&json!({ "drained_node_id": node_id }), |_| {
                format!("node {node_id} is drained and can be stopped")
            })
        }
        ClusterCommand::AddNode { peer_address } => {
            let node_id = add(&admin, output, peer_address, 0).await?;
            let added = json!({ "added_node_id": node_id, "removed_node_id": null });
            output.print(&added, |_| format!("node {node_id} is a voter"))
        }
        ClusterCommand::ReplaceNode { node_id: old, peer_address } => {
            let node_id = add(&admin, output, peer_address, old).await?;
            let changed = json!({ "added_node_id": node_id, "removed_node_id": old });
            output.print(&changed, |_| format!("node {node_id} has replaced node {old}"))
        }
        ClusterCommand::RemoveNode { node_id } => {
            remove(&admin, output, node_id).await?;
            let removed = json!({ "added_node_id": null, "removed_node_id": node_id });
            output.print(&removed, |_| {
                format!("node {node_id} is no longer a member: stop its process")
            })
        }
        ClusterCommand::DrainGroup(args) => drain_group::run(args, &admin, output).await,
        ClusterCommand::Snapshot => {
            let request = TriggerSnapshotRequest {};
            let index = admin.call(request, AdminClient::trigger_snapshot).await?.snapshot_index;
            output.print(&json!({ "snapshot_index": index }), |_| {
                format!("built a snapshot up to log index {index}")
            })
        }
        ClusterCommand::Recover(args) => Box::pin(recover::run(args, output)).await,
        ClusterCommand::Losses => losses::list(&admin, output).await,
        ClusterCommand::AcceptLoss(args) => losses::accept(args, &admin, output).await,
    }
}

/// Transfers leadership away from a node, then waits until it can stop safely and has been absent
/// from routes for `wait_for_clients`.
async fn drain_node(
    admin: &Admin,
    output: OutputArgs,
    node_id: u64,
    wait: Duration,
    wait_for_clients: Duration,
) -> Result<(), Failure> {
    let started_at = Instant::now();
    let mut leader_seen_at = started_at;
    // The first and the latest time at which the leader permitted the stop. If renewals pause for
    // so long that the node may have returned to the routes, the wait for clients starts over.
    let mut permitted: Option<(Instant, Instant)> = None;
    let is_valid = |(_, last): &(Instant, Instant)| last.elapsed() < 3 * RENEW_INTERVAL;
    // While the permission is still valid, a single failed request does not fail the command, even
    // after `wait` has elapsed.
    let is_timed_out = |permitted: Option<(Instant, Instant)>| {
        started_at.elapsed() >= wait && !permitted.as_ref().is_some_and(is_valid)
    };
    let mut progress = Progress::new(output, wait_for_clients.as_secs().max(1));
    loop {
        let response = admin.call(ClusterStatusRequest {}, AdminClient::cluster_status).await;
        let broker_group = match response {
            Ok(broker_group) => broker_group,
            // The node that was queried may be a leader that is merely overloaded, so retry. If it
            // does not answer within `UNAVAILABLE_TIMEOUT`, it is hung or has not started.
            Err(error)
                if is_transient(&error)
                    && leader_seen_at.elapsed() < UNAVAILABLE_TIMEOUT
                    && !is_timed_out(permitted) =>
            {
                progress.show(0, &error.to_string());
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        if !broker_group.members.iter().any(|member| member.node_id == node_id) {
            let text = format!("broker group {} has no node {node_id}", broker_group.group);
            return Err(Failure::new(Exit::NotFound, text));
        }
        let mut blockers = stop_blockers(&broker_group, node_id);
        let leader_id = leader(&broker_group).map(|leader| leader.node_id);
        if leader_id.is_some() {
            leader_seen_at = Instant::now();
        }
        // Ask the leader for permission, because two concurrent drains would each see the other
        // nodes as ready. If the drained node is the leader, the request also transfers leadership.
        let may_stop = blockers.is_empty() && is_voter(&broker_group, node_id);
        if (may_stop || leader_id == Some(node_id)) && broker_group.members.len() > 1 {
            let request =
                TransferLeaderCommand { to_node_id: 0, from_node_id: node_id, is_stopping: true };
            let permission = admin.call(request, AdminClient::transfer_leader).await;
            blockers.extend(permission.err().map(|error| error.to_string()));
        }
        if blockers.is_empty() {
            let since = permitted.filter(is_valid).map_or_else(Instant::now, |(since, _)| since);
            permitted = Some((since, Instant::now()));
            let remaining = wait_for_clients.saturating_sub(since.elapsed());
            // Two cases need no wait for clients: a non-voter (`!may_stop` here) is not in the
            // routes, and the clients of a single-node group have nowhere to move.
            if remaining.is_zero() || !may_stop || broker_group.members.len() == 1 {
                return Ok(());
            }
            progress
                .show(since.elapsed().as_secs(), "waiting for clients to move to the other nodes");
            // Renew quickly after a leadership transfer: the old leader announces the permission in
            // its Raft heartbeats, and a new leader that missed them still routes clients to the
            // node.
            let pause = if leader_id == Some(node_id) { POLL_INTERVAL } else { RENEW_INTERVAL };
            tokio::time::sleep(remaining.min(pause)).await;
            continue;
        }
        let blockers = blockers.join(", ");
        // A group that has been leaderless this long is unavailable with or without this node, so
        // waiting longer does not help.
        if is_timed_out(permitted) || leader_seen_at.elapsed() >= UNAVAILABLE_TIMEOUT {
            let text = format!("node {node_id} cannot be stopped safely: {blockers}");
            return Err(Failure::new(Exit::Unavailable, text).hint(
                "restore the other nodes first. For a permanently lost node, run raftmq cluster \
                 remove-node or replace-node",
            ));
        }
        progress.show(0, &blockers);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether a node is a voter. A node whose status is unknown counts as a voter.
fn is_voter(broker_group: &ClusterStatusResponse, node_id: u64) -> bool {
    let node_status = statuses(broker_group).find(|status| status.node_id == node_id);
    node_status.is_none_or(|status| status.membership == "voter")
}

/// Returns the reasons why a node cannot stop safely: one for each other member that is unreachable
/// or not ready. A node that is not a voter can always stop.
fn stop_blockers(broker_group: &ClusterStatusResponse, node_id: u64) -> Vec<String> {
    if !is_voter(broker_group, node_id) {
        return Vec::new();
    }
    let others = broker_group.members.iter().filter(|member| member.node_id != node_id);
    let blockers = others.filter_map(|member| match &member.status {
        None => Some(format!("node {} is unreachable", member.node_id)),
        Some(status) if status.not_ready.is_empty() => None,
        Some(status) => {
            Some(format!("node {} is not ready ({})", member.node_id, status.not_ready))
        }
    });
    blockers.collect()
}

/// Adds a node, waits until it is a voter, and returns its id.
async fn add(
    admin: &Admin,
    output: OutputArgs,
    peer_address: String,
    replaced_node_id: u64,
) -> Result<u64, Failure> {
    let mut request = AddNodeRequest { peer_address, replaced_node_id, has_begun: false };
    let mut progress = Progress::new(output, 100);
    let mut last_response_at = None;
    loop {
        match admin.call(request.clone(), AdminClient::add_node).await {
            Ok(added) if added.done => return Ok(added.node_id),
            Ok(added) => {
                last_response_at = Some(Instant::now());
                let lag_percent = 100 * added.lag_entries / added.log_entries.max(1);
                let text =
                    format!("node {} is {} entries behind", added.node_id, added.lag_entries);
                progress.show(100_u64.saturating_sub(lag_percent), &text);
            }
            Err(error) => tolerate_transient(error, &mut last_response_at)?,
        }
        request.has_begun = last_response_at.is_some();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Removes a node and waits until it is no longer a member.
async fn remove(admin: &Admin, output: OutputArgs, node_id: u64) -> Result<(), Failure> {
    // Without an explicit broker group, the request could reach the wrong one during an election,
    // or when the first node in `--admin` is down.
    if admin.by_broker_group().await?.len() > 1 {
        return Err(Failure::usage(format!(
            "several broker groups may have a node {node_id}; select one with --broker-group"
        )));
    }
    let mut progress = Progress::new(output, 1);
    let mut last_response_at = None;
    loop {
        match admin.call(RemoveNodeRequest { node_id }, AdminClient::remove_node).await {
            Ok(_) => last_response_at = Some(Instant::now()),
            Err(error) if error.is_not_found() && last_response_at.is_some() => return Ok(()),
            Err(error) => tolerate_transient(error, &mut last_response_at)?,
        }
        progress.show(0, &format!("waiting for node {node_id} to leave"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether a retry of the failed request may succeed.
fn is_transient(error: &AdminError) -> bool {
    match error {
        AdminError::Unreachable(_) | AdminError::Unavailable(_) | AdminError::Unknown { .. } => {
            true
        }
        AdminError::Rejected { code, .. } => *code == tonic::Code::ResourceExhausted,
        AdminError::InvalidAddress(_)
        | AdminError::InvalidBrokerGroup(_)
        | AdminError::UnknownBrokerGroups(_) => false,
    }
}

/// Returns `Ok` if the caller should retry after `error`.
///
/// A leader can fail in the middle of a change, which its successor then completes. Once the change
/// may have started, transient errors are therefore tolerated for `UNAVAILABLE_TIMEOUT`.
fn tolerate_transient(
    error: AdminError,
    last_response_at: &mut Option<Instant>,
) -> Result<(), Failure> {
    if matches!(error, AdminError::Unknown { .. }) {
        // The outcome is unknown, so the change may have started.
        last_response_at.get_or_insert_with(Instant::now);
    }
    if is_transient(&error)
        && last_response_at.is_some_and(|time| time.elapsed() < UNAVAILABLE_TIMEOUT)
    {
        return Ok(());
    }
    Err(error.into())
}

/// Returns a view of every selected broker group, including the metadata that it is missing.
async fn cluster_view(admin: &Admin) -> Result<Vec<BrokerGroupView>, Failure> {
    let (broker_groups, listed) = status_of_all_groups(admin).await?;
    let mut broker_groups: Vec<_> = broker_groups.into_iter().map(BrokerGroupView::from).collect();
    broker_groups.retain(|group| admin.broker_group().is_none_or(|name| name == group.name));
    if let (Some(name), []) = (admin.broker_group(), &broker_groups[..]) {
        let text = format!("broker group {name} is unreachable or unknown to the name servers");
        return Err(Failure::new(Exit::NotFound, text)
            .hint("list all broker groups with `raftmq cluster status`"));
    }
    for broker_group in &mut broker_groups {
        broker_group.is_draining =
            listed.iter().any(|group| group.name == broker_group.name && group.is_draining);
    }
    let versions = listed.iter().filter_map(|group| group.definitions);
    let versions: BTreeSet<u64> = versions.map(|version| version.hash).collect();
    if versions.len() > 1 {
        record_missing_metadata(admin, &mut broker_groups).await;
    }
    Ok(broker_groups)
}

/// Records, for each reachable broker group, the topics and consumer groups that it lacks but other
/// broker groups have. Ignores topics whose names users cannot create, and FIFO-only and compacted
/// topics, which exist in only one broker group.
async fn record_missing_metadata(admin: &Admin, broker_groups: &mut [BrokerGroupView]) {
    let topics = admin.query_all(ListTopicsRequest::default(), AdminClient::list_topics).await;
    let consumers = admin.query_all(ListGroupsRequest::default(), AdminClient::list_groups).await;
    let mut known: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, part) in topics.unwrap_or_default() {
        let shared = part.topics.into_iter().filter(|topic| {
            names::validate_new_topic(&topic.name).is_ok()
                && !route::is_ordered(&topic.message_types, topic.compacted)
        });
        let shared = shared.map(|topic| format!("topic {}", topic.name));
        known.entry(name).or_default().extend(shared);
    }
    for (name, part) in consumers.unwrap_or_default() {
        let shared = part.groups.into_iter().map(|group| format!("consumer group {}", group.name));
        known.entry(name).or_default().extend(shared);
    }
    let all: BTreeSet<String> = known.values().flatten().cloned().collect();
    for broker_group in broker_groups {
        let own = known.get(&broker_group.name);
        broker_group.missing =
            own.map_or_else(Vec::new, |own| all.difference(own).cloned().collect());
    }
}

#[derive(Serialize)]
struct BrokerGroupView {
    cluster: String,
    #[serde(rename = "group")]
    name: String,
    /// The broker group id in hexadecimal, or empty if the responding node has not joined a group.
    #[serde(rename = "group_id")]
    id: String,
    voter_count: u32,
    /// The lowest feature level (format version) among the members.
    feature_level: u32,
    /// The leader's node id, or 0 if no reachable member knows a leader or a quorum is unreachable.
    leader_id: u64,
    /// Whether producers are being directed to other broker groups.
    is_draining: bool,
    /// Topics and consumer groups that only other broker groups have. This group copies them as
    /// soon as it can.
    missing: Vec<String>,
    members: Vec<MemberView>,
}

#[derive(Serialize)]
struct MemberView {
    node_id: u64,
    broker_name: String,
    /// One of `leader`, `follower`, `learner`, `candidate` or `unreachable`.
    role: String,
    /// One of `voter`, `learner` or `none`.
    membership: String,
    /// Whether the node is being removed.
    leaving: bool,
    /// The node that is removed once this member has caught up, or 0 if there is none.
    replaces_node_id: u64,
    term: u64,
    last_log_index: u64,
    commit_index: u64,
    applied_index: u64,
    lag_entries: u64,
    state_hash: String,
    flush: String,
    log_bytes: u64,
    /// Free space on the node's data disk, or 0 if unknown.
    disk_free_bytes: u64,
    disk_total_bytes: u64,
    snapshot_index: u64,
    message_first_index: u64,
    client_address: String,
    peer_address: String,
    version: String,
    feature_level: u32,
    /// The bytes received so far of a snapshot or of missing log entries that the node is fetching,
    /// out of `fetch_total_bytes` (0 when no transfer is in progress).
    fetched_bytes: u64,
    fetch_total_bytes: u64,
    /// A description of the node's problems, or empty if it is healthy.
    trouble: String,
}

impl From<ClusterStatusResponse> for BrokerGroupView {
    fn from(status: ClusterStatusResponse) -> Self {
        // A leader without a reachable quorum cannot make progress. If nodes disagree about the
        // leader, the one with the higher term is more recent.
        let has_quorum = has_quorum(&status);
        let leader_id = statuses(&status)
            .filter(|status| has_quorum && status.leader_id != 0)
            .max_by_key(|status| status.term)
            .map_or(0, |status| status.leader_id);
        let mut members: Vec<_> = status.members.into_iter().map(MemberView::from).collect();
        mark_divergence(&mut members);
        Self {
            cluster: status.cluster,
            name: status.group,
            id: match status.group_id {
                0 => String::new(),
                id => format!("{id:016x}"),
            },
            voter_count: status.voter_count,
            feature_level: status.feature_level,
            leader_id,
            is_draining: false,
            missing: Vec::new(),
            members,
        }
    }
}

impl From<MemberStatus> for MemberView {
    fn from(member: MemberStatus) -> Self {
        let is_reachable = member.unreachable.is_empty();
        let mut status = member.status.unwrap_or_default();
        // A removed node may still be marked as leaving.
        let leaving = member.leaving && status.membership != "none";
        let reserve = member.disk_reserve_bytes;
        if status.disk_total_bytes > 0 && status.disk_free_bytes < reserve {
            let text = format!(
                "disk nearly full, less than {} free: the leader rejects sends",
                output::bytes(reserve)
            );
            prepend_problem(&mut status.trouble, text);
        }
        Self {
            node_id: member.node_id,
            broker_name: member.broker_name,
            role: if is_reachable { status.role } else { "unreachable".to_owned() },
            membership: status.membership,
            leaving,
            replaces_node_id: member.replaces,
            term: status.term,
            last_log_index: status.last_log_index,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            lag_entries: member.lag_entries,
            state_hash: format!("{:016x}", status.state_hash),
            flush: status.flush,
            log_bytes: status.log_bytes,
            disk_free_bytes: status.disk_free_bytes,
            disk_total_bytes: status.disk_total_bytes,
            snapshot_index: status.snapshot_index,
            message_first_index: status.message_first_index,
            client_address: status.client_address,
            peer_address: member.peer_address,
            version: status.version,
            feature_level: status.feature_level,
            fetched_bytes: status.fetched_bytes,
            fetch_total_bytes: status.fetch_total_bytes,
            trouble: if is_reachable { status.trouble } else { member.unreachable },
        }
    }
}

impl MemberView {
    fn is_reachable(&self) -> bool {
        self.role != "unreachable"
    }

    /// Formats a value that the node itself reports, or returns `-` if the node is unreachable.
    fn if_reachable(&self, value: impl ToString) -> String {
        if self.is_reachable() { value.to_string() } else { "-".to_owned() }
    }

    fn membership_text(&self) -> String {
        match (self.leaving, self.replaces_node_id) {
            (true, _) => format!("{}, leaving", self.membership),
            (false, 0) => self.membership.clone(),
            (false, old) => format!("{}, replaces {old}", self.membership),
        }
    }

    /// Formats the free disk space, for example `1.2 GiB (12%)`.
    fn disk_free(&self) -> String {
        match (self.disk_free_bytes * 100).checked_div(self.disk_total_bytes) {
            Some(percent) => format!("{} ({percent}%)", output::bytes(self.disk_free_bytes)),
            None => "?".to_owned(),
        }
    }
}

/// Prepends `text` to a node's list of problems.
fn prepend_problem(problems: &mut String, text: String) {
    *problems = if problems.is_empty() { text } else { format!("{text}; {problems}") };
}

/// Flags each member whose state hash differs from that of the first member at the same applied
/// index. Divergence is the most serious problem, so it is listed first.
fn mark_divergence(members: &mut [MemberView]) {
    let mut hashes: BTreeMap<u64, String> = BTreeMap::new();
    for member in members.iter_mut().filter(|member| member.is_reachable()) {
        let first = hashes.entry(member.applied_index).or_insert_with(|| member.state_hash.clone());
        if *first != member.state_hash {
            let text = format!("STATE DIFFERS at index {}", member.applied_index);
            prepend_problem(&mut member.trouble, text);
        }
    }
}

fn broker_group_text(broker_group: &BrokerGroupView) -> String {
    let leader = match broker_group.leader_id {
        0 => "no leader".to_owned(),
        node_id => format!("node {node_id} leads"),
    };
    let table = Table::new(&broker_group.members)
        .column(">NODE", |member| member.node_id)
        .column("ROLE", |member| &member.role)
        .column("MEMBERSHIP", |member| member.if_reachable(member.membership_text()))
        .column("VERSION", |member| member.if_reachable(&member.version))
        .column(">TERM", |member| member.if_reachable(member.term))
        .column(">LAST", |member| member.if_reachable(member.last_log_index))
        .column(">COMMITTED", |member| member.if_reachable(member.commit_index))
        .column(">APPLIED", |member| member.if_reachable(member.applied_index))
        .column(">LAG", |member| member.lag_entries)
        .column("STATE HASH", |member| member.if_reachable(&member.state_hash))
        .column("FLUSH", |member| member.if_reachable(&member.flush))
        .column(">LOG", |member| member.if_reachable(output::bytes(member.log_bytes)))
        .column(">DISK FREE", |member| member.if_reachable(member.disk_free()))
        .column("CLIENTS AT", |member| member.if_reachable(&member.client_address))
        .column("TROUBLE", |member| &member.trouble);
    let draining = if broker_group.is_draining { ", draining" } else { "" };
    let missing = if broker_group.missing.is_empty() {
        String::new()
    } else {
        format!("lacks {}\n", broker_group.missing.join(", "))
    };
    format!(
        "cluster {}, broker group {}: {leader}, {} voters, {}{draining}\n{missing}{table}",
        broker_group.cluster,
        broker_group.name,
        broker_group.voter_count,
        feature_level_text(broker_group)
    )
}

/// Describes the broker group's feature level and names the nodes that block the next level.
fn feature_level_text(broker_group: &BrokerGroupView) -> String {
    let levels = broker_group.members.iter().map(|member| member.feature_level);
    let next = levels.filter(|level| *level > broker_group.feature_level).min().unwrap_or(0);
    let behind = broker_group.members.iter().filter(|member| member.feature_level < next);
    let behind: Vec<_> = behind.map(|member| member.node_id.to_string()).collect();
    let wait = if behind.is_empty() {
        String::new()
    } else {
        format!(" ({next} as soon as node {} supports it)", behind.join(", "))
    };
    format!("feature level {}{wait}", broker_group.feature_level)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::status::{by_broker_group, no_leader_text};
    use raftmq_proto::raftmq::NodeStatusResponse;

    fn member(node_id: u64, applied_index: u64, state_hash: u64) -> MemberStatus {
        let status = NodeStatusResponse {
            node_id,
            role: if node_id == 1 { "leader" } else { "follower" }.to_owned(),
            membership: "voter".to_owned(),
            term: 3,
            leader_id: 1,
            applied_index,
            state_hash,
            ..NodeStatusResponse::default()
        };
        MemberStatus { node_id, status: Some(status), ..MemberStatus::default() }
    }

    fn view(members: Vec<MemberStatus>) -> BrokerGroupView {
        BrokerGroupView::from(ClusterStatusResponse { members, ..ClusterStatusResponse::default() })
    }

    #[test]
    fn state_divergence_at_the_same_index_is_reported() {
        let broker_group = view(vec![member(1, 10, 7), member(2, 10, 8), member(3, 9, 6)]);
        let problems: Vec<_> = broker_group.members.iter().map(|member| &*member.trouble).collect();
        assert_eq!(problems, ["", "STATE DIFFERS at index 10", ""]);
        assert_eq!(broker_group.leader_id, 1);

        let members = vec![member(1, 10, 7)];
        let alone = ClusterStatusResponse { members, voter_count: 3, ..Default::default() };
        assert!(broker_group_text(&alone.into()).contains(": no leader, 3 voters"));
    }

    #[test]
    fn two_groups_with_one_name_are_both_shown() {
        let response = |broker_group_id, count| ClusterStatusResponse {
            group: "broker-a".to_owned(),
            group_id: broker_group_id,
            members: (1..=count).map(|node_id| member(node_id, 10, 7)).collect(),
            ..Default::default()
        };
        // The first node has not joined a group yet.
        let broker_groups =
            by_broker_group(vec![response(0, 1), response(5, 2), response(5, 3), response(6, 1)]);
        let broker_groups = broker_groups.iter().map(|group| (group.group_id, group.members.len()));
        assert_eq!(broker_groups.collect::<Vec<_>>(), [(5, 3), (6, 1)]);
    }

    #[test]
    fn pending_election_is_distinguished_from_lost_quorum() {
        let unreachable_member = |node_id| MemberStatus {
            node_id,
            unreachable: "timed out".to_owned(),
            ..MemberStatus::default()
        };
        let broker_group =
            |members| ClusterStatusResponse { members, voter_count: 3, ..Default::default() };
        let text = no_leader_text(&broker_group(vec![
            unreachable_member(1),
            member(2, 10, 7),
            member(3, 10, 7),
        ]));
        assert!(text.contains("node 1 is unreachable, and the others have not elected one yet"));
        let text = no_leader_text(&broker_group(vec![
            unreachable_member(1),
            unreachable_member(2),
            member(3, 10, 7),
        ]));
        assert!(text.ends_with("nodes 1, 2 are unreachable, and a majority of 3 voters is needed"));
    }

    #[test]
    fn unfinished_upgrade_shows_the_outdated_nodes() {
        let mut members = vec![member(1, 10, 7), member(2, 10, 7), member(3, 10, 7)];
        let levels = |members: &[MemberStatus]| {
            broker_group_text(&BrokerGroupView { feature_level: 1, ..view(members.to_vec()) })
        };
        for member in &mut members {
            member.status.as_mut().unwrap().feature_level = 1;
        }
        assert!(levels(&members).contains("voters, feature level 1\n"));
        for member in &mut members[..2] {
            member.status.as_mut().unwrap().feature_level = 2;
        }
        let text = levels(&members);
        assert!(text.contains("feature level 1 (2 as soon as node 3 supports it)\n"), "{text}");
    }

    #[test]
    fn node_can_stop_only_when_all_others_are_ready() {
        let broker_group = |members| ClusterStatusResponse { members, ..Default::default() };
        let mut members = vec![member(1, 10, 7), member(2, 10, 7), member(3, 10, 7)];
        assert!(stop_blockers(&broker_group(members.clone()), 1).is_empty());
        assert!(
            stop_blockers(&broker_group(members[..1].to_vec()), 1).is_empty(),
            "the only node can stop"
        );

        members[1].status = None;
        members[2].status.as_mut().unwrap().not_ready = "it lags".to_owned();
        let blockers = ["node 2 is unreachable", "node 3 is not ready (it lags)"];
        assert_eq!(stop_blockers(&broker_group(members.clone()), 1), blockers);
        members[0].status.as_mut().unwrap().membership = "none".to_owned();
        assert!(stop_blockers(&broker_group(members), 1).is_empty(), "a removed node can stop");
    }

    #[test]
    fn a_node_that_was_removed_is_no_longer_leaving() {
        let mut member = MemberStatus { leaving: true, ..member(2, 10, 7) };
        assert!(MemberView::from(member.clone()).leaving);
        member.status.as_mut().unwrap().membership = "none".to_owned();
        assert!(!MemberView::from(member).leaving);
    }

    #[test]
    fn nearly_full_disk_is_reported() {
        let mut member = member(1, 10, 7);
        let status = member.status.as_mut().unwrap();
        (status.disk_free_bytes, status.disk_total_bytes) = (70 << 20, 300 << 20);
        assert_eq!(MemberView::from(member.clone()).trouble, "");
        member.disk_reserve_bytes = 75 << 20;
        assert!(
            MemberView::from(member).trouble.starts_with("disk nearly full, less than 75.0 MiB")
        );
    }

    #[test]
    fn unreachable_member_shows_the_error() {
        let unreachable_member = MemberStatus {
            node_id: 2,
            unreachable: "connection refused".to_owned(),
            ..MemberStatus::default()
        };
        let text = broker_group_text(&view(vec![member(1, 10, 7), unreachable_member]));
        let line = text.lines().last().unwrap();
        assert!(line.contains("unreachable") && line.ends_with("connection refused"), "{text}");
    }
}

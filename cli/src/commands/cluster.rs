//! `raftmq cluster`.

mod drain_group;
mod losses;
mod recover;

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::time::Duration;
use std::time::Instant;

use clap::Args;
use clap::Subcommand;
use futures::future::join_all;
use raftmq_client::Admin;
use raftmq_client::AdminError;
use raftmq_proto::names;
use raftmq_proto::raftmq::AddNodeRequest;
use raftmq_proto::raftmq::BrokerGroup;
use raftmq_proto::raftmq::ClusterStatusRequest;
use raftmq_proto::raftmq::ClusterStatusResponse;
use raftmq_proto::raftmq::ListGroupsRequest;
use raftmq_proto::raftmq::ListTopicsRequest;
use raftmq_proto::raftmq::MemberStatus;
use raftmq_proto::raftmq::NodeStatusResponse;
use raftmq_proto::raftmq::RemoveNodeRequest;
use raftmq_proto::raftmq::TransferLeaderCommand;
use raftmq_proto::raftmq::TriggerSnapshotRequest;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::route;
use serde::Serialize;
use serde_json::json;
use tracing::warn;

use super::AdminArgs;
use crate::exit::Exit;
use crate::exit::Failure;
use crate::output;
use crate::output::OutputArgs;
use crate::output::Table;
use crate::progress::Progress;
use crate::quantity;

const AFTER_HELP: &str = "\
Examples:
  raftmq cluster status                   who leads, who lags, what is wrong
  raftmq cluster transfer-leader --to 2   before work on the leader's machine
  raftmq cluster drain-node 2             before node 2 is stopped
  raftmq cluster add-node broker-4:8082   a node that runs with an empty disk
  raftmq cluster replace-node 2 broker-4:8082
  raftmq cluster remove-node 4
  raftmq cluster drain-group broker-c     before it is removed
  raftmq cluster snapshot --admin 127.0.0.1:8283
  raftmq cluster recover --data-dir ./data/node-1   the majority is gone for good";

/// Between two questions how far a change of members is.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// Between two requests to let a node stop. Each holds for 15 s.
const RENEW_INTERVAL: Duration = Duration::from_secs(4);
/// How long a change of members may go without an answer: an election, or a leader that restarts.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// Show the nodes of a cluster; add, remove, replace and drain them.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct ClusterArgs {
    #[command(subcommand)]
    verb: Verb,
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Subcommand)]
enum Verb {
    /// Show every node of every broker group, and the changes that a group has missed
    Status,
    /// Hand leadership to another node
    TransferLeader {
        /// The node to lead [default: the most up-to-date follower]
        #[arg(long, value_name = "NODE ID")]
        to: Option<u64>,
        /// Do nothing unless this node leads
        #[arg(long, value_name = "NODE ID")]
        from: Option<u64>,
    },
    /// Prepare to stop a node: hand leadership over, and move clients to the other nodes
    ///
    /// The broker group can spare one node at a time, while all others are ready. End the node's process within 15 s: after that,
    /// clients come back, and another node may stop. There is nothing to undo.
    DrainNode {
        /// The node that is to stop
        #[arg(env = "RAFTMQ_NODE_ID")]
        node_id: u64,
        /// Give up if the broker group cannot spare the node within this time
        #[arg(long, default_value = "4m", value_parser = quantity::duration, value_name = "DURATION")]
        wait: Duration,
        /// Then wait for clients to fetch routes without the node. They do every 30 s
        #[arg(long, default_value = "35s", value_parser = quantity::duration, value_name = "DURATION")]
        wait_for_clients: Duration,
    },
    /// Add a node, and wait until it has copied everything and votes
    ///
    /// Start the node first, with an empty data directory, a node id that no other node has or had, and the
    /// group's nodes in `members`. If this command is interrupted, the group continues the change.
    AddNode {
        /// host:port of the new node's peer port
        peer_address: String,
    },
    /// Remove a node, and wait until it is gone
    ///
    /// Refused if the others would lack a majority. A leader hands over first. Then end the node's process:
    /// until then, it passes on the requests of clients that still connect to it. Needs --broker-group if the cluster has
    /// several.
    RemoveNode {
        /// The node to remove
        node_id: u64,
    },
    /// Replace a node, dead or alive, with a new one
    ///
    /// Start the new node first, as for add-node. The old one leaves as soon as the new one has copied everything.
    ReplaceNode {
        /// The node to remove
        node_id: u64,
        /// host:port of the new node's peer port
        peer_address: String,
    },
    /// Empty a broker group before you remove it, and wait until it is empty
    ///
    /// Producers go to the other groups, no send fails, and messages of one message group in topics of type fifo keep their
    /// order. If this command is interrupted, producers stay away; run it again to continue.
    DrainGroup(drain_group::DrainGroupArgs),
    /// Build a snapshot on the first node that answers at --admin
    Snapshot,
    /// Make a new broker group from a surviving node, when the majority is permanently lost
    ///
    /// Merges the data directories of stopped nodes, a backup and the object store, and takes each log entry from any of them
    /// that has it intact. Without --execute it changes nothing, and reports what is missing.
    Recover(recover::RecoverArgs),
    /// List the log entries of which no copy exists, and the messages whose loss was accepted
    Losses,
    /// Remove the messages of such entries, so that consumers, retention, tiered storage and backups continue
    ///
    /// This cannot be undone. The leader rejects entries of which a copy may exist, for example on a member that is down.
    AcceptLoss(losses::AcceptLossArgs),
}

pub async fn run(args: ClusterArgs) -> Result<(), Failure> {
    let (admin, output) = (args.admin.admin(), args.output);
    match args.verb {
        Verb::Status => {
            let broker_groups = whole_cluster(&admin).await?;
            output.print(&broker_groups, |broker_groups| {
                broker_groups.iter().map(broker_group_text).collect::<Vec<_>>().join("\n")
            })
        }
        Verb::TransferLeader { to, from } => {
            let request = TransferLeaderCommand {
                to_node_id: to.unwrap_or_default(),
                from_node_id: from.unwrap_or_default(),
                is_stopping: false,
            };
            let transferred = admin.call(request, AdminClient::transfer_leader).await?;
            let leader_id = transferred.leader_id;
            output.print(&json!({ "leader_id": leader_id }), |_| format!("node {leader_id} leads"))
        }
        Verb::DrainNode { node_id, wait, wait_for_clients } => {
            drain_node(&admin, output, node_id, wait, wait_for_clients).await?;
            output.print(&json!({ "drained_node_id": node_id }), |_| {
                format!("the broker group can spare node {node_id}")
            })
        }
        Verb::AddNode { peer_address } => {
            let node_id = add(&admin, output, peer_address, 0).await?;
            let added = json!({ "added_node_id": node_id, "removed_node_id": null });
            output.print(&added, |_| format!("node {node_id} is a voter"))
        }
        Verb::ReplaceNode { node_id: old, peer_address } => {
            let node_id = add(&admin, output, peer_address, old).await?;
            let changed = json!({ "added_node_id": node_id, "removed_node_id": old });
            output.print(&changed, |_| format!("node {node_id} has taken the place of node {old}"))
        }
        Verb::RemoveNode { node_id } => {
            remove(&admin, output, node_id).await?;
            let removed = json!({ "added_node_id": null, "removed_node_id": node_id });
            output.print(&removed, |_| {
                format!("node {node_id} is no longer a member: end its process")
            })
        }
        Verb::DrainGroup(args) => drain_group::run(args, &admin, output).await,
        Verb::Snapshot => {
            let request = TriggerSnapshotRequest {};
            let built = admin.call(request, AdminClient::trigger_snapshot).await?;
            let index = built.snapshot_index;
            output.print(&json!({ "snapshot_index": index }), |_| {
                format!("the snapshot holds everything up to log index {index}")
            })
        }
        Verb::Recover(args) => Box::pin(recover::run(args, output)).await,
        Verb::Losses => losses::list(&admin, output).await,
        Verb::AcceptLoss(args) => losses::accept(args, &admin, output).await,
    }
}

/// Hands leadership over, and waits until the group can spare a node and routes have left it out for `wait_for_clients`.
async fn drain_node(
    admin: &Admin,
    output: OutputArgs,
    node_id: u64,
    wait: Duration,
    wait_for_clients: Duration,
) -> Result<(), Failure> {
    let begun = Instant::now();
    let mut led = begun;
    // When the leader first and last let the node stop, without a gap in which routes may have had it.
    let mut allowed: Option<(Instant, Instant)> = None;
    let holds = |(_, last): &(Instant, Instant)| last.elapsed() < 3 * RENEW_INTERVAL;
    // While clients move, one bad answer does not end the command, even if `wait` is over.
    let is_late = |allowed: Option<(Instant, Instant)>| {
        begun.elapsed() >= wait && !allowed.as_ref().is_some_and(holds)
    };
    let mut progress = Progress::new(output, wait_for_clients.as_secs().max(1));
    loop {
        let request = ClusterStatusRequest {};
        let asked = admin.call(request, AdminClient::cluster_status).await;
        let broker_group = match asked {
            Ok(broker_group) => broker_group,
            // The node may only be overloaded, and still lead. One that is silent for longer hangs, or has not started.
            Err(error) if may_pass(&error) && led.elapsed() < SILENCE_MAX && !is_late(allowed) => {
                progress.show(0, &error.to_string());
                tokio::time::sleep(ASK_INTERVAL).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        if !broker_group.members.iter().any(|member| member.node_id == node_id) {
            let text = format!("broker group {} has no node {node_id}", broker_group.group);
            return Err(Failure::new(Exit::NotFound, text));
        }
        let mut missing = missing_without(&broker_group, node_id);
        let leader_id = leader(&broker_group).map(|leader| leader.node_id);
        if leader_id.is_some() {
            led = Instant::now();
        }
        // The leader decides: two nodes that ask at the same moment both find the others ready.
        let may_stop = missing.is_empty() && is_voter(&broker_group, node_id);
        if (may_stop || leader_id == Some(node_id)) && broker_group.members.len() > 1 {
            let request =
                TransferLeaderCommand { to_node_id: 0, from_node_id: node_id, is_stopping: true };
            let let_stop = admin.call(request, AdminClient::transfer_leader).await;
            missing.extend(let_stop.err().map(|error| error.to_string()));
        }
        if missing.is_empty() {
            let since = allowed.filter(holds).map_or_else(Instant::now, |(since, _)| since);
            allowed = Some((since, Instant::now()));
            let left = wait_for_clients.saturating_sub(since.elapsed());
            // Routes have only voters, and an only node has nobody to take its clients.
            if left.is_zero() || !may_stop || broker_group.members.len() == 1 {
                return Ok(());
            }
            progress.show(since.elapsed().as_secs(), "clients move to the other nodes");
            // A leader may hand over before a heartbeat has told the next one to leave it out.
            let pause = if leader_id == Some(node_id) { ASK_INTERVAL } else { RENEW_INTERVAL };
            tokio::time::sleep(left.min(pause)).await;
            continue;
        }
        let missing = missing.join(", ");
        // Without a leader for so long, the group serves nobody, whether this node runs or not.
        if is_late(allowed) || led.elapsed() >= SILENCE_MAX {
            let text = format!("the broker group cannot spare node {node_id}: {missing}");
            return Err(Failure::new(Exit::Unavailable, text).hint(
                "bring the others back first. One that is gone for good: raftmq cluster remove-node, or replace-node",
            ));
        }
        progress.show(0, &missing);
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}

/// Whether a node is a voter. Without its status, it counts as one.
fn is_voter(broker_group: &ClusterStatusResponse, node_id: u64) -> bool {
    let own = statuses(broker_group).find(|status| status.node_id == node_id);
    own.is_none_or(|own| own.membership == "voter")
}

/// Why the group cannot spare a node: what is wrong with each of the others.
fn missing_without(broker_group: &ClusterStatusResponse, node_id: u64) -> Vec<String> {
    if !is_voter(broker_group, node_id) {
        return Vec::new();
    }
    let others = broker_group.members.iter().filter(|member| member.node_id != node_id);
    let missing = others.filter_map(|member| match &member.status {
        None => Some(format!("node {} does not answer", member.node_id)),
        Some(status) if status.not_ready.is_empty() => None,
        Some(status) => {
            Some(format!("node {} is not ready ({})", member.node_id, status.not_ready))
        }
    });
    missing.collect()
}

/// Adds a node and waits until it votes; returns its id.
async fn add(
    admin: &Admin,
    output: OutputArgs,
    peer_address: String,
    replaced_node_id: u64,
) -> Result<u64, Failure> {
    let mut request = AddNodeRequest { peer_address, replaced_node_id, has_begun: false };
    let mut progress = Progress::new(output, 100);
    let mut answered = None;
    loop {
        let added = admin.call(request.clone(), AdminClient::add_node).await;
        match added {
            Ok(added) if added.done => return Ok(added.node_id),
            Ok(added) => {
                answered = Some(Instant::now());
                let lag_percent = 100 * added.lag_entries / added.log_entries.max(1);
                let text = format!("node {} lacks {} entries", added.node_id, added.lag_entries);
                progress.show(100_u64.saturating_sub(lag_percent), &text);
            }
            Err(error) => wait_out(error, &mut answered)?,
        }
        request.has_begun = answered.is_some();
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}

/// Removes a node and waits until it is gone.
async fn remove(admin: &Admin, output: OutputArgs, node_id: u64) -> Result<(), Failure> {
    // While its group elects a leader, or when the first node at --admin is down, another group would answer.
    if admin.broker_group().is_none() && !admin.broker_groups().await.is_empty() {
        return Err(Failure::usage(format!(
            "several broker groups may have a node {node_id}: name the group with --broker-group"
        )));
    }
    let request = RemoveNodeRequest { node_id };
    let mut progress = Progress::new(output, 1);
    let mut answered = None;
    loop {
        let removed = admin.call(request, AdminClient::remove_node).await;
        match removed {
            Ok(_) => answered = Some(Instant::now()),
            Err(AdminError::Refused { code: tonic::Code::NotFound, .. }) if answered.is_some() => {
                return Ok(());
            }
            Err(error) => wait_out(error, &mut answered)?,
        }
        progress.show(0, &format!("node {node_id} hands over"));
        tokio::time::sleep(ASK_INTERVAL).await;
    }
}

/// Whether the same call may succeed later.
fn may_pass(error: &AdminError) -> bool {
    match error {
        AdminError::Unreachable(_) | AdminError::Unserved(_) | AdminError::Unknown { .. } => true,
        AdminError::Refused { code, .. } => *code == tonic::Code::ResourceExhausted,
        AdminError::Address(_) | AdminError::BrokerGroup(_) => false,
    }
}

/// A leader may end in the middle of a change, which the next one then finishes.
fn wait_out(error: AdminError, answered: &mut Option<Instant>) -> Result<(), Failure> {
    if matches!(error, AdminError::Unknown { .. }) {
        // It may have begun.
        answered.get_or_insert_with(Instant::now);
    }
    if may_pass(&error) && answered.is_some_and(|answered| answered.elapsed() < SILENCE_MAX) {
        return Ok(());
    }
    Err(error.into())
}

/// One answer for each group that any of the addresses belongs to: that of the node which reaches
/// most members.
pub async fn status(admin: &Admin) -> Result<Vec<ClusterStatusResponse>, Failure> {
    let ask = |address: &String| {
        let node = Admin::new(vec![address.clone()]);
        async move {
            let request = ClusterStatusRequest {};
            node.call(request, AdminClient::cluster_status).await
        }
    };
    let mut answers = Vec::new();
    let mut causes = Vec::new();
    let mut failure = None;
    for answer in join_all(admin.addresses().iter().map(ask)).await {
        match answer {
            Ok(status) => answers.push(status),
            Err(AdminError::Unreachable(tried)) => causes.extend(tried),
            Err(error) => failure = Some(error),
        }
    }
    match (answers.is_empty(), failure) {
        (false, _) => Ok(by_broker_group(answers)),
        (true, Some(error)) => Err(error.into()),
        (true, None) => Err(AdminError::Unreachable(causes).into()),
    }
}

/// The answer for each group of the node which reaches most members. Two groups may have the same name by mistake.
fn by_broker_group(answers: Vec<ClusterStatusResponse>) -> Vec<ClusterStatusResponse> {
    let reached = |status: &ClusterStatusResponse| {
        status.members.iter().filter(|member| member.unreachable.is_empty()).count()
    };
    let mut broker_groups: BTreeMap<(String, String, u64), ClusterStatusResponse> = BTreeMap::new();
    for status in answers {
        let key = (status.cluster.clone(), status.group.clone(), status.group_id);
        if broker_groups.get(&key).is_none_or(|known| reached(known) < reached(&status)) {
            broker_groups.insert(key, status);
        }
    }
    let mut broker_groups = Vec::from_iter(broker_groups.into_values());
    // A node that belongs to none yet comes first, and says less than those of the group that it is to join.
    broker_groups.dedup_by(|next, known| {
        let joins =
            known.group_id == 0 && (&known.cluster, &known.group) == (&next.cluster, &next.group);
        if joins {
            std::mem::swap(next, known);
        }
        joins
    });
    broker_groups
}

/// The same with all other broker groups that name servers know, and what they know of each group.
pub async fn of_all(
    admin: &Admin,
) -> Result<(Vec<ClusterStatusResponse>, Vec<BrokerGroup>), Failure> {
    let mut broker_groups = status(admin).await?;
    let listed = admin.broker_groups().await;
    let is_new = |name: &String| !broker_groups.iter().any(|known| known.group == *name);
    let names = listed.iter().map(|it| it.name.clone()).filter(is_new);
    let others = names.collect::<Vec<_>>().into_iter().map(async |name| {
        let request = ClusterStatusRequest {};
        let broker_group = admin.of_broker_group(name.as_str());
        let status = broker_group.call(request, AdminClient::cluster_status).await;
        status.inspect_err(|error| {
            warn!(broker_group = name, %error, "the output lacks this broker group");
        })
    });
    broker_groups.extend(join_all(others).await.into_iter().flatten());
    Ok((broker_groups, listed))
}

/// All broker groups, each with what it lacks.
async fn whole_cluster(admin: &Admin) -> Result<Vec<BrokerGroupView>, Failure> {
    let (broker_groups, listed) = of_all(admin).await?;
    let is_asked = |broker_group: &ClusterStatusResponse| {
        admin.broker_group().is_none_or(|it| it == broker_group.group)
    };
    let mut broker_groups: Vec<_> =
        broker_groups.into_iter().filter(is_asked).map(BrokerGroupView::from).collect();
    if let (Some(name), []) = (admin.broker_group(), &broker_groups[..]) {
        let text = format!("no broker group {name} answers, or name servers do not know it");
        return Err(Failure::new(Exit::NotFound, text).hint("list all: `raftmq cluster status`"));
    }
    for broker_group in &mut broker_groups {
        broker_group.is_draining =
            listed.iter().any(|it| it.name == broker_group.name && it.is_draining);
    }
    let versions = listed.iter().filter_map(|it| it.definitions);
    let versions: BTreeSet<u64> = versions.map(|version| version.hash).collect();
    if versions.len() > 1 {
        note_missing(admin, &mut broker_groups).await;
    }
    Ok(broker_groups)
}

/// Notes which topics and consumer groups others have, as far as groups answer.
async fn note_missing(admin: &Admin, broker_groups: &mut [BrokerGroupView]) {
    let request = ListTopicsRequest::default();
    let topics = admin.each(request, AdminClient::list_topics).await;
    let request = ListGroupsRequest::default();
    let consumers = admin.each(request, AdminClient::list_groups).await;
    let mut known: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, part) in topics.unwrap_or_default() {
        let shared = part.topics.into_iter().filter(|topic| {
            names::new_topic(&topic.name).is_ok()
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

/// What the leader says of itself; `None`: no node that answers leads, or too few others do.
pub fn leader(broker_group: &ClusterStatusResponse) -> Option<&NodeStatusResponse> {
    if !has_majority(broker_group) {
        return None;
    }
    statuses(broker_group).filter(|status| status.role == "leader").max_by_key(|status| status.term)
}

/// Whether enough nodes answer to elect a leader.
fn has_majority(broker_group: &ClusterStatusResponse) -> bool {
    statuses(broker_group).count() * 2 > broker_group.voter_count as usize
}

/// What each node that answers says of itself.
pub fn statuses(broker_group: &ClusterStatusResponse) -> impl Iterator<Item = &NodeStatusResponse> {
    broker_group.members.iter().filter_map(|member| member.status.as_ref())
}

/// Says that a group has no leader, and which of its nodes are missing.
pub fn without_leader(broker_group: &ClusterStatusResponse) -> String {
    let missing = broker_group.members.iter().filter(|member| !member.unreachable.is_empty());
    let missing: Vec<_> = missing.map(|member| member.node_id.to_string()).collect();
    let name = &broker_group.group;
    let why = match (missing.is_empty(), has_majority(broker_group)) {
        (true, _) => {
            return format!("broker group {name} has no leader, though all its nodes answer");
        }
        (false, true) => "the others have not elected one yet, which takes two seconds".to_owned(),
        (false, false) => format!("a majority of {} voters is needed", broker_group.voter_count),
    };
    let silent = match &*missing {
        [one] => format!("node {one} does not answer"),
        all => format!("nodes {} do not answer", all.join(", ")),
    };
    format!("broker group {name} has no leader: {silent}, and {why}")
}

#[derive(Serialize)]
struct BrokerGroupView {
    cluster: String,
    #[serde(rename = "group")]
    name: String,
    /// Empty: the node that answered belongs to none.
    #[serde(rename = "group_id")]
    id: String,
    voter_count: u32,
    /// The lowest one of its members.
    feature_level: u32,
    /// 0: none of the members that answer knows one, or too few answer.
    leader_id: u64,
    /// Producers are to send to other groups.
    is_draining: bool,
    /// Topics and consumer groups that other groups have. It takes them over when it can.
    missing: Vec<String>,
    members: Vec<MemberView>,
}

#[derive(Serialize)]
struct MemberView {
    node_id: u64,
    broker_name: String,
    /// leader, follower, learner, candidate, or unreachable.
    role: String,
    /// voter, learner or none.
    membership: String,
    /// Whether it is being removed.
    leaving: bool,
    /// The node that leaves when this one has caught up. 0: none.
    replaces_node_id: u64,
    term: u64,
    last_log_index: u64,
    commit_index: u64,
    applied_index: u64,
    lag_entries: u64,
    state_hash: String,
    flush: String,
    log_bytes: u64,
    /// Of the disk with the node's data; 0: not known.
    disk_free_bytes: u64,
    disk_total_bytes: u64,
    snapshot_index: u64,
    message_first_index: u64,
    client_address: String,
    peer_address: String,
    version: String,
    feature_level: u32,
    /// Bytes of a snapshot or of old entries that have arrived; how many there are, 0 when none are fetched.
    fetched_bytes: u64,
    fetch_total_bytes: u64,
    /// Empty while all is well.
    trouble: String,
}

impl From<ClusterStatusResponse> for BrokerGroupView {
    fn from(status: ClusterStatusResponse) -> Self {
        // A leader that no majority answers cannot do anything. Of two opinions the one of the higher term is newer.
        let has_majority = has_majority(&status);
        let leader_id = statuses(&status)
            .filter(|status| has_majority && status.leader_id != 0)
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
        let answered = member.unreachable.is_empty();
        let mut status = member.status.unwrap_or_default();
        // A removed node may still be marked as leaving.
        let leaving = member.leaving && status.membership != "none";
        let reserve = member.disk_reserve_bytes;
        if status.disk_total_bytes > 0 && status.disk_free_bytes < reserve {
            let text = format!(
                "disk nearly full, less than {} free: a leader refuses messages",
                output::bytes(reserve)
            );
            add_trouble(&mut status.trouble, text);
        }
        Self {
            node_id: member.node_id,
            broker_name: member.broker_name,
            role: if answered { status.role } else { "unreachable".to_owned() },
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
            trouble: if answered { status.trouble } else { member.unreachable },
        }
    }
}

impl MemberView {
    fn answered(&self) -> bool {
        self.role != "unreachable"
    }

    /// Such as `1.2 GiB (12%)`.
    fn disk_free(&self) -> String {
        match (self.disk_free_bytes * 100).checked_div(self.disk_total_bytes) {
            Some(percent) => format!("{} ({percent}%)", output::bytes(self.disk_free_bytes)),
            None => "?".to_owned(),
        }
    }
}

/// Puts it before what is known already.
fn add_trouble(trouble: &mut String, text: String) {
    *trouble = match trouble.is_empty() {
        true => text,
        false => format!("{text}; {trouble}"),
    };
}

/// Two nodes that have applied the same entries must have the same state. When they have not, this
/// is the most important thing there is to say.
fn mark_divergence(members: &mut [MemberView]) {
    let mut hashes: BTreeMap<u64, String> = BTreeMap::new();
    for member in members.iter_mut().filter(|member| member.answered()) {
        let first = hashes.entry(member.applied_index).or_insert_with(|| member.state_hash.clone());
        if *first != member.state_hash {
            let text = format!("STATE DIFFERS at index {}", member.applied_index);
            add_trouble(&mut member.trouble, text);
        }
    }
}

fn broker_group_text(broker_group: &BrokerGroupView) -> String {
    let leader = match broker_group.leader_id {
        0 => "no leader".to_owned(),
        node_id => format!("node {node_id} leads"),
    };
    let mut table = Table::new([
        ">NODE",
        "ROLE",
        "MEMBERSHIP",
        "VERSION",
        ">TERM",
        ">LAST",
        ">COMMITTED",
        ">APPLIED",
        ">LAG",
        "STATE HASH",
        "FLUSH",
        ">LOG",
        ">DISK FREE",
        "CLIENTS AT",
        "TROUBLE",
    ]);
    for member in &broker_group.members {
        let known = |text: String| if member.answered() { text } else { "-".to_owned() };
        table.row([
            member.node_id.to_string(),
            member.role.clone(),
            known(match (member.leaving, member.replaces_node_id) {
                (true, _) => format!("{}, leaving", member.membership),
                (false, 0) => member.membership.clone(),
                (false, old) => format!("{}, replaces {old}", member.membership),
            }),
            known(member.version.clone()),
            known(member.term.to_string()),
            known(member.last_log_index.to_string()),
            known(member.commit_index.to_string()),
            known(member.applied_index.to_string()),
            member.lag_entries.to_string(),
            known(member.state_hash.clone()),
            known(member.flush.clone()),
            known(output::bytes(member.log_bytes)),
            known(member.disk_free()),
            known(member.client_address.clone()),
            member.trouble.clone(),
        ]);
    }
    let draining = if broker_group.is_draining { ", is being drained" } else { "" };
    let missing = match broker_group.missing.is_empty() {
        true => String::new(),
        false => format!("lacks {}\n", broker_group.missing.join(", ")),
    };
    format!(
        "cluster {}, broker group {}: {leader}, {} voters, {}{draining}\n{missing}{table}",
        broker_group.cluster,
        broker_group.name,
        broker_group.voter_count,
        feature_level(broker_group)
    )
}

/// What the group has, and which nodes keep it from the next level.
fn feature_level(broker_group: &BrokerGroupView) -> String {
    let levels = broker_group.members.iter().map(|member| member.feature_level);
    let next = levels.filter(|level| *level > broker_group.feature_level).min().unwrap_or(0);
    let behind = broker_group.members.iter().filter(|member| member.feature_level < next);
    let behind: Vec<_> = behind.map(|member| member.node_id.to_string()).collect();
    let wait = match behind.is_empty() {
        true => String::new(),
        false => format!(" ({next} as soon as node {} has it)", behind.join(", ")),
    };
    format!("feature level {}{wait}", broker_group.feature_level)
}

#[cfg(test)]
mod tests {
    use super::*;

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
    fn different_state_at_the_same_index_is_trouble() {
        let broker_group = view(vec![member(1, 10, 7), member(2, 10, 8), member(3, 9, 6)]);
        let trouble: Vec<_> = broker_group.members.iter().map(|member| &*member.trouble).collect();
        assert_eq!(trouble, ["", "STATE DIFFERS at index 10", ""]);
        assert_eq!(broker_group.leader_id, 1);

        let members = vec![member(1, 10, 7)];
        let alone = ClusterStatusResponse { members, voter_count: 3, ..Default::default() };
        assert!(broker_group_text(&alone.into()).contains(": no leader, 3 voters"));
    }

    #[test]
    fn two_groups_with_one_name_are_both_shown() {
        let answer = |broker_group_id, count| ClusterStatusResponse {
            group: "broker-a".to_owned(),
            group_id: broker_group_id,
            members: (1..=count).map(|node_id| member(node_id, 10, 7)).collect(),
            ..Default::default()
        };
        // The first one has not joined yet.
        let broker_groups =
            by_broker_group(vec![answer(0, 1), answer(5, 2), answer(5, 3), answer(6, 1)]);
        let broker_groups = broker_groups.iter().map(|it| (it.group_id, it.members.len()));
        assert_eq!(broker_groups.collect::<Vec<_>>(), [(5, 3), (6, 1)]);
    }

    #[test]
    fn a_majority_without_a_leader_is_not_told_to_be_missing() {
        let gone = |node_id| MemberStatus {
            node_id,
            unreachable: "timed out".to_owned(),
            ..MemberStatus::default()
        };
        let broker_group =
            |members| ClusterStatusResponse { members, voter_count: 3, ..Default::default() };
        let told = without_leader(&broker_group(vec![gone(1), member(2, 10, 7), member(3, 10, 7)]));
        assert!(told.contains("node 1 does not answer, and the others have not elected one yet"));
        let told = without_leader(&broker_group(vec![gone(1), gone(2), member(3, 10, 7)]));
        assert!(told.ends_with("nodes 1, 2 do not answer, and a majority of 3 voters is needed"));
    }

    #[test]
    fn an_upgrade_that_is_not_finished_shows_who_is_behind() {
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
        assert!(text.contains("feature level 1 (2 as soon as node 3 has it)\n"), "{text}");
    }

    #[test]
    fn a_node_is_spared_when_all_others_are_ready() {
        let broker_group = |members| ClusterStatusResponse { members, ..Default::default() };
        let mut members = vec![member(1, 10, 7), member(2, 10, 7), member(3, 10, 7)];
        assert!(missing_without(&broker_group(members.clone()), 1).is_empty());
        assert!(missing_without(&broker_group(members[..1].to_vec()), 1).is_empty(), "it is alone");

        members[1].status = None;
        members[2].status.as_mut().unwrap().not_ready = "it lags".to_owned();
        let missing = ["node 2 does not answer", "node 3 is not ready (it lags)"];
        assert_eq!(missing_without(&broker_group(members.clone()), 1), missing);
        members[0].status.as_mut().unwrap().membership = "none".to_owned();
        assert!(missing_without(&broker_group(members), 1).is_empty(), "it was removed");
    }

    #[test]
    fn a_node_that_was_removed_is_no_longer_leaving() {
        let mut member = MemberStatus { leaving: true, ..member(2, 10, 7) };
        assert!(MemberView::from(member.clone()).leaving);
        member.status.as_mut().unwrap().membership = "none".to_owned();
        assert!(!MemberView::from(member).leaving);
    }

    #[test]
    fn a_full_disk_is_trouble() {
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
    fn a_member_that_does_not_answer_shows_why() {
        let gone = MemberStatus {
            node_id: 2,
            unreachable: "connection refused".to_owned(),
            ..MemberStatus::default()
        };
        let text = broker_group_text(&view(vec![member(1, 10, 7), gone]));
        let line = text.lines().last().unwrap();
        assert!(line.contains("unreachable") && line.ends_with("connection refused"), "{text}");
    }
}

//! `raftmq cluster`: shows the status of broker groups, changes their membership, and recovers from
//! data loss.

mod disk;
pub(super) mod drain_group;
mod losses;
mod rebalance;
mod recover;
pub(super) mod status;

use std::time::{Duration, Instant};

use clap::Subcommand;
use raftmq_client::{Admin, AdminError};
use raftmq_ops::ResponseJson;
use raftmq_ops::membership::transfer_to_remaining;
use raftmq_proto::raftmq::{
    AcceptClockJumpRequest, AcceptClockJumpResponse, ClusterStatusRequest, ClusterStatusResponse,
    MemberStatus, ReadmitNodeRequest, RemoveNodeRequest, RemoveNodeResponse, TransferLeaderCommand,
    TransferLeaderResult, TriggerSnapshotRequest, TriggerSnapshotResponse,
};
use raftmq_proto::rpc;

use crate::confirm::ConfirmArgs;
use crate::exit::{Exit, Failure};
use crate::moves::MoveOptions;
use crate::output::OutputArgs;
use crate::parse;
use crate::polling::{UNAVAILABLE_TIMEOUT, is_transient, tolerate_transient};
use crate::progress::Progress;

pub const AFTER_HELP: &str = "\
Examples:
  raftmq cluster status                   show leaders, replication lag and problems
  raftmq cluster transfer-leader --to 2   before maintenance on the leader's machine
  raftmq cluster drain-node 2             before stopping node 2
  raftmq cluster replace-node 2 4 --execute      after starting node 4
  raftmq cluster remove-node 4
  raftmq cluster rebalance                after adding a broker group
  raftmq cluster readmit-node 4           let a removed node join again
  raftmq cluster drain-broker-group broker-c     before removing the broker group
  raftmq cluster snapshot --node 2
  raftmq cluster recover --data-dir ./data/node-1   after permanent loss of the quorum

A new node needs no command: it joins the nodes that its `members` setting lists.
In a cluster with several broker groups, commands on nodes require --broker-group.";

/// The interval between progress polls during a membership change or a drain (moving traffic off a
/// node before it stops).
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval at which `drain-node` asks the leader again for permission to stop the node. A
/// permission lasts 15 s, during which client routes omit the node and no other node may stop.
const RENEW_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Subcommand)]
pub enum ClusterCommand {
    /// Show every node of every broker group, and their problems
    ///
    /// The exit code is 4 if a broker group is unreachable or has no leader.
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
    /// Remove nodes one at a time, and wait until they are no longer members
    ///
    /// A node that is not a member is skipped. The request is rejected if the remaining nodes would
    /// lack a quorum. A leader transfers its leadership first. Stop the processes afterwards; until
    /// then, they forward the requests of clients that still connect to them.
    RemoveNode {
        /// Nodes to remove
        #[arg(required = true, value_name = "NODE_ID")]
        node_ids: Vec<u64>,
        /// Time to wait afterwards for clients to fetch routes without the nodes; they refresh
        /// routes every 30 s
        #[arg(long, default_value = "0s", value_parser = parse::duration, value_name = "DURATION")]
        wait_for_clients: Duration,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Wait until a new node is a voter, and then remove a running or failed node
    ///
    /// Start the new node first, with an empty data directory, a new node id, and the broker
    /// group's nodes in `members`. If this command is interrupted, run it again.
    ReplaceNode {
        /// Node to remove
        node_id: u64,
        /// Node that replaces it
        new_node_id: u64,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
    /// Allow removed nodes to join their broker group again
    ReadmitNode {
        /// Nodes to readmit
        #[arg(required = true, value_name = "NODE_ID")]
        node_ids: Vec<u64>,
    },
    /// Move topics to even out the stored bytes and the traffic of the broker groups
    ///
    /// Shows the plan and asks for confirmation. Pinned topics do not move. If this command is
    /// interrupted, the moves continue.
    Rebalance(MoveOptions),
    /// Move all data out of a broker group, and remove it from the cluster
    ///
    /// Shows the plan and asks for confirmation. Clients keep running, and no consumer is needed.
    /// If this command is interrupted, the moves continue; run it again to complete the drain.
    DrainBrokerGroup(drain_group::DrainGroupArgs),
    /// Build a snapshot on one node
    Snapshot {
        /// Node that builds the snapshot [default: the first that responds]
        #[arg(long, value_name = "NODE ID")]
        node: Option<u64>,
    },
    /// Create a new broker group from surviving nodes after the quorum is permanently lost
    ///
    /// Merges the data directories of stopped nodes, a backup and the object store, taking each log
    /// entry from any source that has it intact. Without --execute, the command changes nothing and
    /// only reports missing data.
    Recover(recover::RecoverArgs),
    /// Show why the disks are not shrinking: the live and reclaimable bytes of each topic
    ///
    /// Live messages stay even if a disk is full. The cleaner frees the reclaimable bytes after the
    /// retention time, or earlier if a disk is nearly full or the log exceeds retention_size.
    Disk,
    /// List log entries that have no intact copy, and messages whose loss was accepted
    Losses,
    /// Remove the messages of lost log entries, so that consumers, retention, tiered storage and
    /// backups can continue
    ///
    /// This cannot be undone. The leader rejects the request if a copy of an entry may still exist,
    /// for example on a member that is down.
    AcceptLoss(losses::AcceptLossArgs),
    /// Count a jump of the clock as elapsed time, so that retention deletes the expired messages
    ///
    /// Use it after a long downtime of a single node, when `cluster status` reports the jump.
    /// Otherwise the messages expire later, by the size of the jump.
    AcceptClockJump(ConfirmArgs),
}

pub(crate) async fn run(
    command: ClusterCommand,
    mut admin: Admin,
    output: OutputArgs,
) -> Result<(), Failure> {
    if !matches!(
        command,
        ClusterCommand::Status
            | ClusterCommand::Disk
            | ClusterCommand::Losses
            | ClusterCommand::Rebalance(_)
            | ClusterCommand::DrainBrokerGroup(_)
            | ClusterCommand::Recover(_)
    ) {
        admin = admin.for_one_broker_group().await?;
    }
    let report = |json: ResponseJson, text: String| {
        output.print(&json.with("broker_group", admin.broker_group()), |_| {
            match admin.broker_group() {
                Some(name) => format!("broker group {name}: {text}"),
                None => text,
            }
        })
    };
    let report_removal = |node_id: u64, removed: RemoveNodeResponse| {
        let text = if removed.executed {
            format!("node {node_id} is no longer a member: stop its process")
        } else {
            format!("node {node_id} is not a member, so nothing was changed")
        };
        report(ResponseJson::new(&removed).with("node_id", node_id), text)
    };
    match command {
        ClusterCommand::Status => status::run(&admin, output).await,
        ClusterCommand::TransferLeader { to, from } => {
            let request = TransferLeaderCommand {
                to_node_id: to.unwrap_or_default(),
                from_node_id: from.unwrap_or_default(),
                is_stopping: false,
            };
            let result = admin.call(request, rpc::TRANSFER_LEADER).await?;
            report(ResponseJson::new(&result), format!("node {} leads", result.leader_id))
        }
        ClusterCommand::DrainNode { node_id, wait, wait_for_clients } => {
            let result = drain_node(&admin, output, node_id, wait, wait_for_clients).await?;
            let text = format!("node {node_id} is drained and can be stopped");
            report(ResponseJson::new(&result).with("node_id", node_id), text)
        }
        ClusterCommand::ReplaceNode { node_id, new_node_id, confirm } => {
            if node_id == new_node_id {
                let text = format!("node {node_id} cannot replace itself");
                let hint = "a node that keeps its id needs no command: start it with an empty disk";
                return Err(Failure::usage(text).hint(hint));
            }
            wait_for_voter(&admin, output, new_node_id).await?;
            report_removal(node_id, remove(&admin, output, node_id, &[node_id], confirm).await?)
        }
        ClusterCommand::RemoveNode { node_ids, wait_for_clients, confirm } => {
            for &node_id in &node_ids {
                let removed = remove(&admin, output, node_id, &node_ids, confirm).await?;
                report_removal(node_id, removed)?;
            }
            tokio::time::sleep(wait_for_clients).await;
            Ok(())
        }
        ClusterCommand::ReadmitNode { node_ids } => {
            for node_id in node_ids {
                let response =
                    admin.call(ReadmitNodeRequest { node_id }, rpc::READMIT_NODE).await?;
                let text = format!("node {node_id} may join");
                report(ResponseJson::new(&response).with("node_id", node_id), text)?;
            }
            Ok(())
        }
        ClusterCommand::Rebalance(options) => rebalance::run(options, &admin, output).await,
        ClusterCommand::DrainBrokerGroup(args) => drain_group::run(args, &admin, output).await,
        ClusterCommand::Snapshot { node } => {
            let (node_id, built) = snapshot(&admin, node).await?;
            let index = built.snapshot_index;
            let text = format!("node {node_id} built a snapshot up to log index {index}");
            report(ResponseJson::new(&built).with("node_id", node_id), text)
        }
        ClusterCommand::Recover(args) => Box::pin(recover::run(args, output)).await,
        ClusterCommand::AcceptClockJump(confirm) => {
            let accepted = accept_clock_jump(&admin, output, confirm).await?;
            let text = if accepted.executed {
                "retention counts the jump as elapsed time"
            } else {
                "no jump of the clock delays retention"
            };
            report(ResponseJson::new(&accepted), text.to_owned())
        }
        ClusterCommand::Disk => disk::run(&admin, output).await,
        ClusterCommand::Losses => losses::list(&admin, output).await,
        ClusterCommand::AcceptLoss(args) => losses::accept(args, &admin, output).await,
    }
}

async fn accept_clock_jump(
    admin: &Admin,
    output: OutputArgs,
    confirm: ConfirmArgs,
) -> Result<AcceptClockJumpResponse, Failure> {
    let request = |execute| admin.call(AcceptClockJumpRequest { execute }, rpc::ACCEPT_CLOCK_JUMP);
    let preview = request(false).await?;
    if preview.jump_ms == 0 {
        return Ok(preview);
    }
    let text = format!(
        "the time of the broker group is {}; if that is right, all messages up to {} have expired, \
         and the jump also counts for shorter retention times, deleted topics and lite topics",
        crate::output::time_ms(preview.time_ms),
        crate::output::time_ms(preview.expired_until_ms)
    );
    confirm.confirm_response(output, &preview, text, "Delete these messages?")?;
    Ok(request(true).await?)
}

/// Builds a snapshot on the node `only`, or on the first that responds. Returns the node's ID and
/// its response.
async fn snapshot(
    admin: &Admin,
    only: Option<u64>,
) -> Result<(u64, TriggerSnapshotResponse), Failure> {
    let name = admin.broker_group().unwrap_or_default();
    let wanted = only.map_or("node".to_owned(), |node_id| format!("node {node_id}"));
    let mut failure =
        Failure::new(Exit::NotFound, format!("no {wanted} of broker group {name} was found"));
    for client in admin.per_node_of(name).await? {
        let node_id = client.nodes().await?.first().map_or(0, |node| node.node_id);
        if only.is_some_and(|only| only != node_id) {
            continue;
        }
        match client.call(TriggerSnapshotRequest {}, rpc::TRIGGER_SNAPSHOT).await {
            Ok(built) => return Ok((node_id, built)),
            Err(error @ (AdminError::Unreachable(_) | AdminError::Unavailable(_))) => {
                failure = error.into();
            }
            Err(error) => return Err(error.into()),
        }
    }
    Err(failure)
}

/// Transfers leadership away from a node, then waits until it can stop safely and has been absent
/// from routes for `wait_for_clients`. Returns the leader at that time.
async fn drain_node(
    admin: &Admin,
    output: OutputArgs,
    node_id: u64,
    wait: Duration,
    wait_for_clients: Duration,
) -> Result<TransferLeaderResult, Failure> {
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
    let mut was_voter = false;
    loop {
        let response = admin.call(ClusterStatusRequest {}, rpc::CLUSTER_STATUS).await;
        if was_voter && has_left(admin, &response, node_id).await {
            // A node that is removed during its drain has left the routes, but still has clients.
            let waited = permitted.filter(is_valid).map(|(since, _)| since.elapsed());
            tokio::time::sleep(wait_for_clients.saturating_sub(waited.unwrap_or_default())).await;
            return Ok(TransferLeaderResult { leader_id: response.unwrap_or_default().leader_id });
        }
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
            let text = format!("broker group {} has no node {node_id}", broker_group.broker_group);
            return Err(Failure::new(Exit::NotFound, text));
        }
        was_voter = is_voter(&broker_group, node_id);
        let mut blockers = stop_blockers(&broker_group, node_id);
        let leader_id = broker_group.leader().map(|leader| leader.node_id);
        if leader_id.is_some() {
            leader_seen_at = Instant::now();
        }
        // Ask the leader for permission, because two concurrent drains would each see the other
        // nodes as ready. If the drained node is the leader, the request also transfers leadership.
        let may_stop = blockers.is_empty() && was_voter;
        let is_alone = broker_group.members.iter().filter(|own| !own.is_standby).count() == 1;
        if (may_stop || leader_id == Some(node_id)) && !is_alone {
            let request =
                TransferLeaderCommand { to_node_id: 0, from_node_id: node_id, is_stopping: true };
            let permission = admin.call(request, rpc::TRANSFER_LEADER).await;
            if let Err(error) = permission {
                blockers.push(error.to_string());
            }
        }
        if blockers.is_empty() {
            let since = permitted.filter(is_valid).map_or_else(Instant::now, |(since, _)| since);
            permitted = Some((since, Instant::now()));
            let remaining = wait_for_clients.saturating_sub(since.elapsed());
            // Two cases need no wait for clients: a non-voter (`!may_stop` here) is not in the
            // routes, and the clients of a single-node group have nowhere to move.
            if remaining.is_zero() || !may_stop || is_alone {
                return Ok(TransferLeaderResult { leader_id: broker_group.leader_id });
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

/// Returns whether a node is no longer a voter, given the `response` to a status request.
async fn has_left(
    admin: &Admin,
    response: &Result<ClusterStatusResponse, AdminError>,
    node_id: u64,
) -> bool {
    if let Ok(status) = response {
        let is_listed = status.members.iter().any(|member| member.node_id == node_id);
        let is_standby = |member: &MemberStatus| member.node_id == node_id && member.is_standby;
        return !is_listed || !is_voter(status, node_id) && !status.members.iter().any(is_standby);
    }
    // A removed node can no longer authenticate a request, but discovery needs no credentials.
    admin.nodes().await.unwrap_or_default().iter().any(|node| {
        let is_selected = admin.broker_group().is_none_or(|name| name == node.broker_group);
        is_selected && node.node_id == node_id && !node.is_member
    })
}

/// Returns whether a node is a voter. A node whose status is unknown counts as a voter.
fn is_voter(broker_group: &ClusterStatusResponse, node_id: u64) -> bool {
    let node_status = broker_group.statuses().find(|status| status.node_id == node_id);
    node_status.is_none_or(|status| status.is_voter())
}

/// Returns the reasons why a node cannot stop safely: one for each other member of its site that is
/// unreachable or not ready. A node that is not a voter can always stop.
fn stop_blockers(broker_group: &ClusterStatusResponse, node_id: u64) -> Vec<String> {
    if !is_voter(broker_group, node_id) {
        return Vec::new();
    }
    let members = broker_group.members.iter();
    let others = members.filter(|member| member.node_id != node_id && !member.is_standby);
    let blockers = others.filter_map(|member| match &member.status {
        None => Some(format!("node {} is unreachable", member.node_id)),
        Some(status) if status.not_ready.is_empty() => None,
        Some(status) => {
            Some(format!("node {} is not ready ({})", member.node_id, status.not_ready))
        }
    });
    blockers.collect()
}

/// Waits until a node is a ready voter or standby. Fails if it is not a reachable member for
/// `UNAVAILABLE_TIMEOUT`.
async fn wait_for_voter(admin: &Admin, output: OutputArgs, node_id: u64) -> Result<(), Failure> {
    let mut progress = Progress::new(output, 1);
    let mut seen_at = Instant::now();
    while seen_at.elapsed() < UNAVAILABLE_TIMEOUT {
        let members = match admin.call(ClusterStatusRequest {}, rpc::CLUSTER_STATUS).await {
            Ok(broker_group) => broker_group.members,
            Err(error) if is_transient(&error) => Vec::new(),
            Err(error) => return Err(error.into()),
        };
        // A responding node that is not a member lists itself without an address.
        if let Some(member) = members.iter().find(|member| member.node_id == node_id)
            && !member.peer_address.is_empty()
            && let Some(status) = &member.status
        {
            if (status.is_voter() || member.is_standby) && status.not_ready.is_empty() {
                return Ok(());
            }
            seen_at = Instant::now();
            progress.show(0, &format!("node {node_id} is {} entries behind", member.lag_entries));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let text = format!("node {node_id} is unreachable or has not joined the broker group");
    let hint = "start it with the broker group's nodes in `members`, and check its log";
    Err(Failure::new(Exit::Unavailable, text).hint(hint))
}

/// Returns the result of removing a node that was not found, unless the whole broker group is
/// unknown, which has the same error code.
async fn skip_removal(admin: &Admin) -> Result<RemoveNodeResponse, Failure> {
    let overview = Box::pin(raftmq_ops::status::overview(admin)).await?;
    status::check_selection(admin, &overview)?;
    raftmq_ops::status::check_available(&overview.broker_groups, &overview.missing)?;
    Ok(RemoveNodeResponse::default())
}

/// Removes one of the `leaving` nodes and waits until it is no longer a member. Returns the last
/// response, in which `executed` is false if the node was not a member.
async fn remove(
    admin: &Admin,
    output: OutputArgs,
    node_id: u64,
    leaving: &[u64],
    confirm: ConfirmArgs,
) -> Result<RemoveNodeResponse, Failure> {
    let request = |execute| RemoveNodeRequest { node_id, execute };
    if !confirm.execute {
        let preview = match admin.call(request(false), rpc::REMOVE_NODE).await {
            Err(error) if error.is_not_found() => return skip_removal(admin).await,
            preview => preview?,
        };
        let remaining: Vec<_> = preview.remaining_node_ids.iter().map(u64::to_string).collect();
        let text = format!(
            "node {node_id} would leave the broker group permanently; nodes that keep a copy of the \
             data: {}",
            if remaining.is_empty() { "none".to_owned() } else { remaining.join(", ") }
        );
        confirm.confirm_response(output, &preview, text, &format!("Remove node {node_id}?"))?;
    }
    if leaving.len() > 1 {
        // If this fails, a leaving leader chooses its successor itself.
        let _ = transfer_to_remaining(admin, leaving).await;
    }
    let mut progress = Progress::new(output, 1);
    // The node may leave without any response, if the outcome of the first request is unknown.
    let mut removed = RemoveNodeResponse { executed: true, ..Default::default() };
    let mut last_response_at = None;
    loop {
        match admin.call(request(true), rpc::REMOVE_NODE).await {
            Ok(response) => {
                removed = response;
                last_response_at = Some(Instant::now());
            }
            Err(error) if error.is_not_found() && last_response_at.is_some() => return Ok(removed),
            Err(error) if error.is_not_found() => return skip_removal(admin).await,
            Err(error) => tolerate_transient(error, &mut last_response_at)?,
        }
        progress.show(0, &format!("waiting for node {node_id} to leave"));
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::status::tests::member;
    use super::*;
    use raftmq_proto::raftmq::node_status_response::Membership;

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
        members[0].status.as_mut().unwrap().membership = Membership::None.into();
        assert!(stop_blockers(&broker_group(members), 1).is_empty(), "a removed node can stop");
    }
}

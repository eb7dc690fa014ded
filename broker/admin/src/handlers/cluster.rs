//! Cluster administration: status, membership, leadership transfer, node settings and snapshots.

use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_raft_store::{ChangeError, MemberInfo};
use tonic::Status;

use super::run_blocking;
use crate::problems;
use raftmq_core::admission::disk;
use raftmq_core::node::Node;

/// The timeout of a status request to a member.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for a member that the leader considers unreachable. It is shorter because the
/// cluster status, and any web console page that shows it, waits for every member.
const UNREACHABLE_STATUS_TIMEOUT: Duration = Duration::from_millis(500);

pub async fn status(
    node: &Node,
    _: wire::ClusterStatusRequest,
) -> Result<wire::ClusterStatusResponse, Status> {
    Ok(collect_status(node).await)
}

/// Collects the status of all members of the broker group concurrently, and lists their problems.
pub(crate) async fn collect_status(node: &Node) -> wire::ClusterStatusResponse {
    let mut members = node.raft.members();
    let voter_count = members.iter().filter(|member| member.voter).count() as u32;
    let absent_nodes = absent_nodes(node, members.iter().map(|member| member.node_id).collect());
    let local_id = node.config.node_id;
    if !members.iter().any(|member| member.node_id == local_id) {
        // Include this node anyway: its status explains why it is not a member.
        members.push(MemberInfo { node_id: local_id, ..MemberInfo::default() });
    }
    let requests = members.into_iter().map(async |member| {
        let timeout = if member.unreachable { UNREACHABLE_STATUS_TIMEOUT } else { STATUS_TIMEOUT };
        let status = if member.node_id == local_id {
            Ok(node.raft.status())
        } else {
            node.peers.peer_status(&member.peer_address, timeout).await
        };
        let (status, unreachable) = match status {
            Ok(status) => (Some(status), String::new()),
            Err(error) => (None, error.to_string()),
        };
        let disk_bytes = status.as_ref().map_or(0, |status| status.disk_total_bytes);
        wire::MemberStatus {
            node_id: member.node_id,
            broker_name: node.config.node_name(member.node_id),
            peer_address: member.peer_address,
            unreachable,
            status,
            lag_entries: 0,
            leaving: member.leaving,
            disk_reserve_bytes: disk::reserve_bytes(disk_bytes),
            load: None,
        }
    });
    let (mut members, absent_nodes) =
        futures::future::join(futures::future::join_all(requests), absent_nodes).await;
    fill_replication_lag(&mut members);
    let mut status = wire::ClusterStatusResponse {
        cluster: node.config.cluster.clone(),
        broker_group: node.config.broker_group.clone(),
        members,
        voter_count,
        broker_group_id: node.raft.broker_group_id(),
        feature_level: node.raft.feature_level(),
        responding_node_id: local_id,
        catalog: Some(raftmq_catalog::status(node)),
        backup_begun_ms: node.backup_begun_at().unwrap_or_default().get(),
        absent_nodes,
        ..Default::default()
    };
    status.leader_id = reported_leader_id(&status);
    let is_drained = node.state.read().catalog.is_vacated();
    status.problems = problems::of_broker_group(&status, &node.raft.members(), is_drained);
    status
}

/// Returns the leader that the member with the highest term reports. Returns 0 if a majority is
/// unreachable, because a leader cannot make progress without one.
fn reported_leader_id(broker_group: &wire::ClusterStatusResponse) -> u64 {
    if !broker_group.has_quorum() {
        return 0;
    }
    let informed = broker_group.statuses().filter(|status| status.leader_id != 0);
    informed.max_by_key(|status| status.term).map_or(0, |status| status.leader_id)
}

/// Lists the local broker group, followed by the other running ones, and names those that are down.
pub async fn broker_groups(
    node: &Node,
    _: wire::ListBrokerGroupsRequest,
) -> Result<wire::ListClusterResponse, Status> {
    let route = node.route_without_topics();
    let mut listed = wire::ListClusterResponse {
        broker_groups: vec![route.summary()],
        cluster_id: route.catalog().cluster_id,
        ..Default::default()
    };
    for other in node.other_broker_groups().await {
        if other.route.leader_peer_address.is_empty() {
            listed.unreachable_broker_groups.push(other.route.name);
        } else {
            listed.broker_groups.push(other.route);
        }
    }
    if !node.is_in_cluster() && !node.config.name_servers.is_empty() {
        listed.incomplete =
            format!("broker group {} is not a member of a cluster", route.broker_group);
    }
    Ok(listed)
}

/// Probes the other nodes of the `members` setting that are not among `member_ids`. Returns nothing
/// if the broker group is as large as configured, because the setting still lists a replaced node.
async fn absent_nodes(node: &Node, member_ids: Vec<u64>) -> Vec<wire::AbsentNode> {
    let config = &node.config;
    if member_ids.len() >= config.members.len() {
        return Vec::new();
    }
    let absent = config.members.iter().filter(|configured| {
        configured.node_id != config.node_id && !member_ids.contains(&configured.node_id)
    });
    let absent: Vec<_> = absent.map(|node| (node.node_id, node.peer_address.clone())).collect();
    let probes = absent.into_iter().map(async |(node_id, peer_address)| {
        let status = node.peers.peer_status(&peer_address, UNREACHABLE_STATUS_TIMEOUT).await;
        let is_waiting = status.is_ok_and(|status| {
            status.node_id == node_id && status.broker_group_id == 0 && status.last_log_index == 0
        });
        wire::AbsentNode { node_id, peer_address, is_waiting }
    });
    futures::future::join_all(probes).await
}

/// Sets the replication lag of each follower from the leader's matched indexes.
fn fill_replication_lag(members: &mut [wire::MemberStatus]) {
    let leader = members
        .iter()
        .filter_map(|member| member.status.clone())
        .filter(|status| status.is_leader())
        .max_by_key(|status| status.term);
    let Some(leader) = leader else { return };
    for member in members.iter_mut().filter(|member| member.node_id != leader.node_id) {
        let matched = leader.matched_index.get(&member.node_id).copied().unwrap_or(0);
        member.lag_entries = leader.last_log_index.saturating_sub(matched);
    }
}

/// Lists the settings of this node.
pub async fn settings(
    node: &Node,
    _: wire::ListSettingsRequest,
) -> Result<wire::ListSettingsResponse, Status> {
    run_blocking(node, |node| {
        let settings = node.config.settings.as_ref();
        let mut listed = settings.map(|settings| settings.list()).unwrap_or_default();
        let catalog = node.catalog();
        for setting in &mut listed.settings {
            raftmq_catalog::settings::resolve(setting, &node.config, &catalog);
        }
        Ok(listed)
    })
    .await
}

/// Returns the metrics of this node.
pub async fn metrics(
    node: &Node,
    _: wire::GetMetricsRequest,
) -> Result<wire::GetMetricsResponse, Status> {
    let unavailable = || Status::unavailable("the node is starting or stopping");
    let render = node.metrics_renderer.get().ok_or_else(unavailable)?;
    Ok(wire::GetMetricsResponse { text: render(node.clone()).await.ok_or_else(unavailable)? })
}

/// Changes a setting of this node until it restarts.
pub(crate) async fn change_setting(
    node: &Node,
    request: wire::ChangeSettingRequest,
) -> Result<wire::Setting, Status> {
    run_blocking(node, move |node| {
        let settings = node.config.settings.as_ref();
        let settings =
            settings.ok_or_else(|| Status::failed_precondition("settings are read-only"))?;
        settings
            .change(&request.key, &request.value)
            .map_err(|error| Status::invalid_argument(error.to_string()))
    })
    .await
}

pub async fn transfer_leader(
    node: &Node,
    request: wire::TransferLeaderCommand,
) -> Result<wire::TransferLeaderResult, Status> {
    let wire::TransferLeaderCommand { to_node_id, from_node_id, is_stopping } = request;
    if is_stopping {
        node.raft
            .approve_stop(from_node_id)
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
    }
    if from_node_id == 0 || from_node_id == node.config.node_id {
        let to = Some(to_node_id).filter(|to| *to != 0);
        node.raft
            .transfer_leader(to)
            .await
            .map_err(|error| Status::failed_precondition(error.to_string()))?;
        if !is_stopping {
            node.raft.pin_leader();
        }
    }
    Ok(wire::TransferLeaderResult { leader_id: node.raft.status().leader_id })
}

pub(crate) async fn readmit_node(
    node: &Node,
    request: wire::ReadmitNodeRequest,
) -> Result<wire::ReadmitNodeResponse, Status> {
    node.raft.readmit_node(request.node_id).await.map_err(membership_error_status)?;
    Ok(wire::ReadmitNodeResponse {})
}

pub(crate) async fn remove_node(
    node: &Node,
    request: wire::RemoveNodeRequest,
) -> Result<wire::RemoveNodeResponse, Status> {
    let wire::RemoveNodeRequest { node_id, execute } = request;
    let members = node.raft.members().into_iter().map(|member| member.node_id);
    let (removed, remaining_node_ids): (Vec<_>, _) = members.partition(|id| *id == node_id);
    if execute {
        node.raft.remove_node(node_id).await.map_err(membership_error_status)?;
    } else if removed.is_empty() {
        return Err(membership_error_status(ChangeError::Unknown(node_id)));
    }
    Ok(wire::RemoveNodeResponse { remaining_node_ids, executed: execute })
}

fn membership_error_status(error: ChangeError) -> Status {
    let text = error.to_string();
    match error {
        ChangeError::NotLeader | ChangeError::Busy | ChangeError::Raft(_) => {
            Status::unavailable(text)
        }
        ChangeError::Unknown(_) => Status::not_found(text),
        ChangeError::Rejected(_) => Status::failed_precondition(text),
    }
}

pub async fn snapshot(
    node: &Node,
    _: wire::TriggerSnapshotRequest,
) -> Result<wire::TriggerSnapshotResponse, Status> {
    let snapshot_index =
        node.raft.snapshot().await.map_err(|error| Status::unavailable(error.to_string()))?;
    Ok(wire::TriggerSnapshotResponse { snapshot_index })
}

pub async fn accept_clock_jump(
    node: &Node,
    request: wire::AcceptClockJumpRequest,
) -> Result<wire::AcceptClockJumpResponse, Status> {
    let now = node.recorded_log_time();
    let jump_ms = node.unconfirmed_jump_ms();
    let mut accepted = raftmq_state::ClockHistory::clone(&node.state.clock_history());
    accepted.accept(now);
    let cutoff = accepted.cutoff_ms(now, node.settings().retention_ms());
    let expired_until_ms = if jump_ms > 0 { accepted.to_wall(cutoff).get() } else { 0 };
    let executed = request.execute && jump_ms > 0;
    if executed {
        let tick = wire::Tick { accepted_until_ms: now.get() };
        super::propose(node, &raftmq_state::command::Command::Tick(tick)).await?;
    }
    Ok(wire::AcceptClockJumpResponse {
        jump_ms,
        time_ms: node.wall_time().get(),
        expired_until_ms,
        executed,
    })
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::node_status_response::Membership;

    use super::*;

    #[test]
    fn leader_needs_a_reachable_majority() {
        let member = |term, leader_id| {
            let membership = Membership::Voter.into();
            let status =
                wire::NodeStatusResponse { term, leader_id, membership, ..Default::default() };
            wire::MemberStatus { status: Some(status), ..Default::default() }
        };
        let leader_id = |members| {
            let status =
                wire::ClusterStatusResponse { members, voter_count: 3, ..Default::default() };
            reported_leader_id(&status)
        };
        assert_eq!(leader_id(vec![member(3, 1), member(4, 2), member(5, 0)]), 2);
        assert_eq!(leader_id(vec![member(3, 1), wire::MemberStatus::default()]), 0);
    }
}

//! Cluster administration: status, membership, leadership transfer, node settings and snapshots.

use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ChangeError;
use tonic::Status;

use super::run_blocking;
use crate::problems;
use raftmq_core::node::Node;

pub async fn status(
    node: &Node,
    _: wire::ClusterStatusRequest,
) -> Result<wire::ClusterStatusResponse, Status> {
    Ok(problems::broker_group_status(node).await)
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

pub(super) fn membership_error_status(error: ChangeError) -> Status {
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
    let cutoff = accepted.cutoff(now, node.settings().retention_ms());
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

//! Collects the status of a broker group from its nodes.

use std::time::Duration;

use raftmq_core::admission::disk;
use raftmq_core::node::Node;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::MemberInfo;

use super::broker_group::of_broker_group;

/// The timeout of a status request to a member.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The timeout for a member that the leader considers unreachable. It is shorter because the
/// cluster status, and any web console page that shows it, waits for every member.
const UNREACHABLE_STATUS_TIMEOUT: Duration = Duration::from_millis(500);

/// A bound on the time for which a leader without a quorum still appends entries, while its successor
/// acknowledges others.
const DEPOSED_WRITES_MAX_MS: u64 = 10_000;

/// Collects the status of all members of the broker group concurrently, and lists their problems.
pub(super) async fn collect_status(node: &Node) -> wire::ClusterStatusResponse {
    let mut members = node.raft.members();
    if node.raft.successor().is_some() {
        // The nodes of the other sites have left this broker group.
        members.retain(|member| member.site == node.config.site);
    }
    let voter_count = members.iter().filter(|member| member.voter).count() as u32;
    let absent_nodes = absent_nodes(node, members.iter().map(|member| member.node_id).collect());
    let local_id = node.config.node_id;
    if !members.iter().any(|member| member.node_id == local_id) {
        // Include this node anyway: its status explains why it is not a member.
        let site = node.config.site.clone();
        members.push(MemberInfo { node_id: local_id, site, ..MemberInfo::default() });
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
            site: member.site,
            is_standby: member.is_standby,
        }
    });
    let (mut members, absent_nodes) =
        futures::future::join(futures::future::join_all(requests), absent_nodes).await;
    fill_replication_lag(&mut members);
    let mut complete_until_ms = node.state.read().time().wall_time().get();
    if node.raft.is_standby() && !node.raft.receives_heartbeats() {
        let last_ms = node.raft.last_entry_time().await.wall_time().get();
        complete_until_ms = complete_until_ms.max(last_ms.saturating_sub(DEPOSED_WRITES_MAX_MS));
    }
    let mut status = wire::ClusterStatusResponse {
        cluster: node.config.cluster.clone(),
        broker_group: node.config.broker_group.clone(),
        members,
        voter_count,
        broker_group_id: node.raft.broker_group_id(),
        feature_level: node.raft.feature_level(),
        responding_node_id: local_id,
        catalog: Some(raftmq_catalog::status(node)),
        complete_until_ms,
        backup_begun_ms: node.backup_begun_at().unwrap_or_default().get(),
        absent_nodes,
        ..Default::default()
    };
    status.leader_id = reported_leader_id(&status);
    let is_drained = node.state.read().catalog.is_vacated();
    status.problems = of_broker_group(&status, &node.raft.members(), is_drained);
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

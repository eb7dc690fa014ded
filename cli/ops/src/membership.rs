//! The steps of a membership change that `raftmq cluster` and `raftmq apply` share.

use raftmq_client::{Admin, AdminError};
use raftmq_proto::raftmq::{ClusterStatusRequest, TransferLeaderCommand};
use raftmq_proto::rpc;

/// Transfers leadership to a ready node that stays, if the leader is among the `leaving` nodes.
///
/// A removed node still forwards requests, but gets no heartbeats and takes seconds to notice a new
/// leader. Leadership should therefore not change between two removals.
pub async fn transfer_to_remaining(admin: &Admin, leaving: &[u64]) -> Result<(), AdminError> {
    let broker_group = admin.call(ClusterStatusRequest {}, rpc::CLUSTER_STATUS).await?;
    let successor = broker_group
        .statuses()
        .find(|status| status.not_ready.is_empty() && !leaving.contains(&status.node_id));
    if let Some(successor) = successor
        && leaving.contains(&broker_group.leader_id)
    {
        let request = TransferLeaderCommand { to_node_id: successor.node_id, ..Default::default() };
        admin.call(request, rpc::TRANSFER_LEADER).await?;
    }
    Ok(())
}

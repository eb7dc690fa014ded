//! Releases the claims of the leases that are no longer renewed.

use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::timer::sleep_aligned;
use raftmq_state::command::CHANGES_MAX;
use tokio_util::sync::CancellationToken;

use crate::error::HandleError;
use crate::node::Node;
use crate::node::leases::TICK;

/// The interval between checks while there is no lease.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Expires leases whenever this node is the leader, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        while let Some(term) = stop.run_until_cancelled(node.wait_for_leadership()).await {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = node.wait_for_leadership_loss(term) => node.reset_leases(),
                () = expire_leases(&node) => (),
            }
        }
    })
}

async fn expire_leases(node: &Node) {
    loop {
        let lease_ids: Vec<_> = node.state.read().claims.lease_ids().collect();
        for lease_id in node.age_leases(&lease_ids) {
            // After a failure, the next tick finds the lease again.
            let _failed = expire(node, lease_id).await;
        }
        sleep_aligned(if lease_ids.is_empty() { IDLE_INTERVAL } else { TICK }).await;
    }
}

/// Releases the lease itself first, so that it gets no further claims.
async fn expire(node: &Node, lease_id: u64) -> Result<(), HandleError> {
    let claims = node.state.read().claims.of_lease(lease_id).skip(1).count();
    if claims > 0 {
        tracing::info!(claims, "releasing the claims of a node that has not renewed its lease");
    }
    let release = |claim: &wire::Claim| wire::ReleaseClaim {
        id: claim.id,
        is_abrupt: true,
        owner: claim.owner.clone(),
    };
    loop {
        let commands: Vec<_> =
            node.state.read().claims.of_lease(lease_id).take(CHANGES_MAX).map(release).collect();
        if commands.is_empty() {
            return Ok(());
        }
        try_join_all(commands.into_iter().map(|command| node.release_claim(command))).await?;
    }
}

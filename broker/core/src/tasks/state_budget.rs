//! Measures the replicated state, so that the leader can enforce its memory budgets.

use futures::future::BoxFuture;
use raftmq_raft_store::timer::sleep_aligned;
use tokio_util::sync::CancellationToken;

use super::{SWEEP_INTERVAL, until_cancelled};
use crate::node::Node;

/// Keeps the budgets up to date from the start of each term as leader, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    until_cancelled(stop, async move { recount_state(&node).await })
}

async fn recount_state(node: &Node) {
    loop {
        let term = node.wait_for_leadership().await;
        // Joining fails only if the node is shutting down.
        let _ = node.spawn_blocking(|node| node.memory.state.recount(&node.state)).await;
        tokio::select! {
            () = sleep_aligned(SWEEP_INTERVAL) => (),
            () = node.wait_for_leadership_loss(term) => node.memory.state.clear(),
        }
    }
}

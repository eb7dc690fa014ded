//! Forgets the clients that are gone, and their prefetch windows.

use futures::future::BoxFuture;
use raftmq_raft_store::timer::sleep_aligned;
use tokio_util::sync::CancellationToken;

use super::{SWEEP_INTERVAL, until_cancelled};
use crate::clients::STANDBY_NODE;
use crate::node::Node;

/// Sweeps the clients periodically, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    until_cancelled(stop, async move { sweep(&node).await })
}

async fn sweep(node: &Node) {
    loop {
        sleep_aligned(SWEEP_INTERVAL).await;
        node.clients.mark_changed(node.clients.sweep());
        let _stopping = node
            .spawn_blocking(|node| node.dispatchers.windows.prune(&node.state, node.log_time()))
            .await;
        if node.leading_term().is_some() {
            let unreachable = node.raft.members().into_iter().filter(|member| member.unreachable);
            for node_id in unreachable.map(|member| member.node_id).chain([STANDBY_NODE]) {
                node.clients.mark_changed(node.clients.expire_unreachable_node(node_id));
            }
        }
    }
}

//! Writes what only the leader knows to the log before it transfers its leadership: which deliveries
//! are confirmed, and the offsets that pulls have reported.

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::{redelivery, until_cancelled};
use crate::consume::flush_buffered_commits;
use crate::node::Node;

/// Prepares each leadership transfer, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    until_cancelled(stop, async move { prepare_transfers(&node).await })
}

async fn prepare_transfers(node: &Node) {
    let mut transfers = node.raft.subscribe_to_transfers();
    while let Some(_transfer_guard) = transfers.recv().await {
        redelivery::renew_confirmed(node).await;
        flush_buffered_commits(node).await;
    }
}

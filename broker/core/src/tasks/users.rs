//! Makes the users durable in the state store.
//!
//! A node that restarts without a leader cannot replay its log. It must still authenticate the operator who
//! promotes a standby site, or who saves the messages of a replaced one.

use std::time::Duration;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use crate::node::Node;

/// The shortest time between two flushes, each of which writes a file.
const FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Flushes the state store after each change of the users, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    let mut acl = node.acl.clone();
    super::until_cancelled(stop, async move {
        loop {
            if acl.borrow_and_update().users().next().is_some()
                && let Some(Err(error)) =
                    node.spawn_blocking(|node| node.raft.store().flush()).await
            {
                tracing::warn!(%error, "failed to flush the users to the state store");
            }
            tokio::time::sleep(FLUSH_INTERVAL).await;
            if acl.changed().await.is_err() {
                return;
            }
        }
    })
}

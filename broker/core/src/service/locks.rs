//! Releases the queue locks of a client that has closed its connection.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::{Service, execute_with_retry};
use crate::clients::connections::{ConnectionId, LOCK_RELEASE_DELAY};
use crate::consume::ReleaseLocks;
use crate::request::RequestContext;

/// The timeout for a release, which outlasts a leader election.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

impl Service {
    /// Releases the locks that a connection holds in `groups`, unless its client returns within
    /// [`LOCK_RELEASE_DELAY`] of `closed_at`. Call this only if the client closed the connection.
    pub fn release_locks_later(
        &self,
        caller: &RequestContext,
        connection_id: ConnectionId,
        groups: BTreeSet<String>,
        closed_at: Instant,
    ) {
        // Without a permit, the locks expire as usual.
        let Ok(permit) = self.acquire_permit(caller, true) else { return };
        let service = self.clone();
        let release = async move {
            let _permit = permit;
            tokio::time::sleep_until(closed_at + LOCK_RELEASE_DELAY).await;
            let context = RequestContext::internal(&service.node, RELEASE_TIMEOUT);
            for group in groups {
                let request = ReleaseLocks { group, connection_id };
                if let Err(error) =
                    Box::pin(execute_with_retry(&service.node, &context, &request)).await
                {
                    tracing::debug!(%error, group = request.group, "failed to release queue locks");
                }
            }
        };
        let stop = self.node.stop.clone();
        raftmq_env::task::spawn(async move { stop.run_until_cancelled(release).await });
    }
}

//! Lets a broker group keep messages that it has handed to another one until that one's standby has them.
//!
//! The standbys of two broker groups lag by different amounts. After a promotion, the source could
//! otherwise have deleted messages that the target never received.

use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_raft_store::ProposeError;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::routing;
use crate::node::Node;
use crate::node::placement::BrokerGroupId;
use crate::request::{BrokerRequest, HandlerFuture, RequestContext, RequestError, Resources};

const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time after which the leader responds, even if its standby still lags.
const WAIT_MAX: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(4);

/// Waits briefly until the standby sites have an entry. The response is its index if one still lacks it.
#[derive(Serialize, Deserialize)]
pub(super) struct AwaitStandby {
    /// The index of the entry, or `None` for the last committed one.
    index: Option<u64>,
}

impl BrokerRequest for AwaitStandby {
    const NAME: &'static str = "await-standby";
    type Response = Option<u64>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Option<u64>> {
        Box::pin(async move {
            node.raft.confirm_leadership().await.map_err(|_| ProposeError::NotLeader)?;
            let index = self.index.unwrap_or_else(|| node.applied_index());
            Ok((!ships_soon(node, index).await).then_some(index))
        })
    }
}

/// Waits for up to a second until each standby site of this leader has the entry at `index`, or is reported
/// as down. Returns whether that has happened.
pub async fn ships_soon(node: &Node, index: u64) -> bool {
    let deadline = Instant::now() + WAIT_MAX;
    while !node.raft.is_shipped(index) {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}

/// Returns whether `target` is another broker group that may have a standby. A standby that has just
/// been added is not listed yet, and has only begun to copy the log.
pub(super) fn may_lag(node: &Node, target: BrokerGroupId) -> bool {
    target != BrokerGroupId::of(node)
        && node.cached_leader_of(target.0).is_none_or(|listed| listed.has_standby)
}

/// Waits until each standby site of the broker group `target` has all that was committed there before the
/// call, or is reported as down.
///
/// # Errors
/// Fails if the leader of `target` does not respond.
pub fn wait_until_shipped(node: &Node, target: u64) -> BoxFuture<'_, Result<(), RequestError>> {
    Box::pin(async move {
        let target = BrokerGroupId(target);
        let mut request = AwaitStandby { index: None };
        while may_lag(node, target) {
            let context = RequestContext::internal(node, TIMEOUT);
            request.index = routing::call_in(node, target, &context, &request).await?;
            if request.index.is_none() {
                break;
            }
        }
        Ok(())
    })
}

//! Detects that this node is a clone, which has the disks and the `members` setting of a running node.
//! The catalog cannot distinguish the two, but only one of them responds at their peer address.

use raftmq_core::node::Node;
use raftmq_core::remote::Destination;
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_raft_store::timer::sleep_aligned;
use serde::{Deserialize, Serialize};

use crate::error::{CatalogError, Result};
use crate::peer;
use crate::shared::{POLL_INTERVAL, shared};

/// Calls this node's own peer address until some process has responded. Never returns.
pub(crate) async fn run(node: &Node) {
    let shared = shared(node);
    while node.is_clone().is_none() {
        if let Some(peer_address) = &own_address(node) {
            let destination =
                Destination { peer_address, broker_group_id: node.raft.broker_group_id() };
            if let Ok(id) = node.call_peer(destination, &IdentifyProcess, peer::TIMEOUT).await {
                node.set_is_clone(id != shared.timeline_id());
                shared.request_round();
            }
        }
        sleep_aligned(POLL_INTERVAL).await;
    }
    std::future::pending().await
}

fn own_address(node: &Node) -> Option<String> {
    node.peer_address_of(node.config.node_id)
}

/// Fails if another process has responded at this node's peer address.
pub(crate) fn check(node: &Node) -> Result<()> {
    if node.is_clone() != Some(true) {
        return Ok(());
    }
    Err(CatalogError::NotMember(format!(
        "this node is a clone, because another node of broker group {} runs at its peer address {}; \
         stop this node, and make a copy with `raftmq backup restore` instead",
        node.config.broker_group,
        own_address(node).unwrap_or_default()
    )))
}

/// Returns why tiering waits, if this node may be a clone that shares its original's objects.
pub(crate) fn tiering_problem(node: &Node) -> Option<String> {
    (node.is_clone().is_none() && node.config.tiered_storage_url.is_some()).then(|| {
        format!(
            "this node uploads and deletes no objects in tiered storage, because it cannot reach itself \
             at its peer address {}, and so may be a clone; correct `members`, or repair the network",
            own_address(node).unwrap_or_default()
        )
    })
}

/// Requests an ID that is unique to the receiver's process.
#[derive(Serialize, Deserialize)]
pub(crate) struct IdentifyProcess;

impl BrokerRequest for IdentifyProcess {
    const NAME: &'static str = "identify-process";
    type Response = u64;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move { Ok(shared(node).timeline_id()) })
    }
}

//! Detects that this node is a clone, which has the disks and the `members` setting of a running node.
//! The catalog cannot distinguish the two, but only one of them responds at their peer address.

use raftmq_core::node::Node;
use raftmq_core::node::cluster_view::CloneStatus;
use raftmq_core::remote::Destination;
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use serde::{Deserialize, Serialize};

use crate::error::{CatalogError, Result};
use crate::peer;
use crate::shared::shared;

/// Calls this node's own peer address, unless a process has already responded there.
pub(crate) async fn probe(node: &Node) {
    if node.clone_status() == CloneStatus::Unknown
        && let Some(peer_address) = &own_address(node)
    {
        let destination =
            Destination { peer_address, broker_group_id: node.raft.broker_group_id() };
        if let Ok(id) = node.call_peer(destination, &IdentifyProcess, peer::TIMEOUT).await {
            node.set_is_clone(id != shared(node).timeline_id());
        }
    }
}

/// Like [`check`], but probes before it fails, because a new leader may not have done so yet.
pub(crate) async fn verify(node: &Node) -> Result<()> {
    if check(node).is_err() {
        Box::pin(probe(node)).await;
    }
    check(node)
}

fn own_address(node: &Node) -> Option<String> {
    node.peer_address_of(node.config.node_id)
}

/// Fails if this node is a clone, or if it may be one and could affect other broker groups.
pub(crate) fn check(node: &Node) -> Result<()> {
    let name = &node.config.broker_group;
    let address = own_address(node).unwrap_or_default();
    match node.clone_status() {
        CloneStatus::Clone => Err(CatalogError::NotMember(format!(
            "this node is a clone, because another node of broker group {name} runs at its peer \
             address {address}; stop this node, and make a copy with `raftmq backup restore` instead"
        ))),
        CloneStatus::Unknown if node.catalog().members.len() > 1 => {
            Err(CatalogError::Unavailable(format!(
                "the leader of broker group {name} cannot reach itself at its peer address \
                 {address}, and so may be a clone; correct `members`, or repair the network"
            )))
        }
        _ => Ok(()),
    }
}

/// Returns why tiering waits, if this node may be a clone that shares its original's objects.
pub(crate) fn tiering_problem(node: &Node) -> Option<String> {
    let is_unknown = node.clone_status() == CloneStatus::Unknown;
    (is_unknown && node.config.tiered_storage_url.is_some()).then(|| {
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

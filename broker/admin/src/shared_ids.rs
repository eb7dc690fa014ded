//! Finds the client IDs that several processes of a consumer group use.
//!
//! Only the front end that holds the connections can distinguish such processes. It installs a
//! function in the [`SharedIdFinder`] of its node.

use std::collections::BTreeMap;
use std::sync::OnceLock;
use std::time::Duration;

use futures::future::join_all;
use raftmq_core::node::Node;
use raftmq_core::remote::Destination;
use raftmq_core::request::{BrokerRequest, HandlerFuture, Receiver, RequestContext, Resources};
use raftmq_core::service::RequestRegistry;
use serde::{Deserialize, Serialize};

/// The timeout for a node to report its shared client IDs.
const QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// A client ID that several processes of one consumer group use.
#[derive(Debug, Serialize, Deserialize)]
pub struct SharedClientId {
    /// The name of the consumer group.
    pub group: String,
    /// The encoded `ClientKey`.
    pub client_id: String,
    /// The `ip:port` of one connection of each process.
    pub addresses: Vec<String>,
}

/// Returns the shared client IDs on one node, in the given consumer group or in all groups.
pub type FindSharedIds = fn(&Node, Option<&str>) -> Vec<SharedClientId>;

/// The extension of a node that holds its [`FindSharedIds`] function, if it has one.
#[derive(Default)]
pub struct SharedIdFinder(OnceLock<FindSharedIds>);

impl SharedIdFinder {
    /// Installs the function. Further calls have no effect.
    pub fn install(&self, find: FindSharedIds) {
        self.0.get_or_init(|| find);
    }
}

/// A request for the shared client IDs on the receiving node.
#[derive(Serialize, Deserialize)]
struct ListSharedIds {
    /// The consumer group, or `None` for all groups.
    group: Option<String>,
}

impl ListSharedIds {
    fn find(&self, node: &Node) -> Vec<SharedClientId> {
        let find = node.extension::<SharedIdFinder>().0.get().copied();
        find.map_or_else(Vec::new, |find| find(node, self.group.as_deref()))
    }
}

impl BrokerRequest for ListSharedIds {
    const NAME: &'static str = "list-shared-ids";
    const RECEIVER: Receiver = Receiver::AnyNode;
    type Response = Vec<SharedClientId>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move { Ok(self.find(node)) })
    }
}

/// Registers the request type of this module.
pub fn register_requests(registry: &mut RequestRegistry) {
    registry.register::<ListSharedIds>();
}

/// Returns the client IDs that several processes use on any reachable node, sorted by consumer group
/// and ID. `group` restricts the result to one consumer group.
pub(crate) async fn shared_client_ids(node: &Node, group: Option<&str>) -> Vec<SharedClientId> {
    let request = &ListSharedIds { group: group.map(str::to_owned) };
    let mut members = node.raft.serving_members();
    members.retain(|member| !member.unreachable);
    let reports = members.into_iter().map(|member| async move {
        if member.node_id == node.config.node_id {
            return request.find(node);
        }
        let destination = Destination::member(node, &member.peer_address);
        node.call_peer(destination, request, QUERY_TIMEOUT).await.unwrap_or_default()
    });
    let ids = join_all(reports).await.into_iter().flatten();
    let merged: BTreeMap<_, _> =
        ids.map(|id| ((id.group.clone(), id.client_id.clone()), id)).collect();
    merged.into_values().collect()
}

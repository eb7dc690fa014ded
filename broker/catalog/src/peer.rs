//! Requests to the leader of another broker group.

use std::time::Duration;

use futures::future::{BoxFuture, join_all, select_ok};
use raftmq_core::node::Node;
use raftmq_core::remote::{Destination, Protobuf};
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, Resources};
use raftmq_proto::raftmq as wire;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::report::Report;
use crate::shared::shared;

/// The timeout of a small request. Remoting clients time out a whole change after 3 s.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(1500);

/// Sends `request` to all nodes of `member`, of which only the leader executes it. The catalog
/// therefore works without name servers, and finds a new leader at once.
pub(crate) async fn call<C: BrokerRequest>(
    node: &Node,
    member: &wire::CatalogMember,
    request: &C,
    timeout: Duration,
) -> Result<C::Response, Status> {
    let addresses = addresses(node, member)?;
    let mut calls: Vec<BoxFuture<'_, _>> = Vec::new();
    for peer_address in &addresses {
        let destination = Destination { peer_address, broker_group_id: member.broker_group_id };
        calls.push(Box::pin(node.call_peer(destination, request, timeout)));
    }
    Ok(select_ok(calls).await?.0)
}

/// Like [`call`], for a member that may be this broker group.
pub(crate) async fn call_any<C: BrokerRequest>(
    node: &Node,
    member: &wire::CatalogMember,
    request: &C,
    timeout: Duration,
) -> Result<C::Response, Status> {
    if member.name != node.config.broker_group {
        return call(node, member, request, timeout).await;
    }
    let response = request.handle(node, &RequestContext::internal(node, timeout)).await;
    response.map_err(|error| Status::unavailable(error.to_string()))
}

fn addresses(node: &Node, member: &wire::CatalogMember) -> Result<Vec<String>, Status> {
    let mut addresses = member.peer_addresses.clone();
    // The leader may be a node that this copy of the catalog does not list yet.
    let cluster_id = node.catalog().version().cluster_id;
    for listed in shared(node).listed.lock().iter() {
        if listed.broker_group_id == member.broker_group_id
            && listed.catalog().cluster_id == cluster_id
            && !addresses.contains(&listed.leader_peer_address)
        {
            addresses.push(listed.leader_peer_address.clone());
        }
    }
    if addresses.is_empty() {
        return Err(Status::unavailable("it has not been admitted since the cluster was restored"));
    }
    Ok(addresses)
}

/// Returns a broker group that a name server lists, in the form that [`call`] takes.
pub(crate) fn listed_member(listed: &wire::BrokerGroup) -> wire::CatalogMember {
    wire::CatalogMember {
        name: listed.name.clone(),
        broker_group_id: listed.broker_group_id,
        peer_addresses: vec![listed.leader_peer_address.clone()],
        ..Default::default()
    }
}

/// Returns whether a listed or probed broker group is `member`. Names cannot show that, because a restored
/// or copied broker group takes the name of the member that it replaces.
pub(crate) fn is_same(known: &wire::BrokerGroup, member: &wire::CatalogMember) -> bool {
    let address = &known.leader_peer_address;
    known.broker_group_id == member.broker_group_id
        && (address.is_empty() || member.peer_addresses.contains(address))
}

/// Returns whether `node` belongs to a listed or probed broker group.
pub(crate) fn is_local(node: &Node, known: &wire::BrokerGroup) -> bool {
    known.broker_group_id == node.raft.broker_group_id()
        && node.peer_addresses().contains(&known.leader_peer_address)
}

/// Like [`listed_member`], but prefers the addresses in `catalog`, because a probed member has no others.
pub(crate) fn known_member(
    catalog: &wire::CatalogHeader,
    known: &wire::BrokerGroup,
) -> wire::CatalogMember {
    let is_same_cluster = known.catalog().cluster_id == catalog.version().cluster_id;
    let member = catalog.members.iter().find(|member| is_same(known, member));
    let is_probed = known.leader_peer_address.is_empty();
    member.filter(|_| is_same_cluster || is_probed).cloned().unwrap_or_else(|| listed_member(known))
}

/// Returns the header of the copy that `member` has, or `None` if it has no reachable leader.
pub(crate) async fn describe(
    node: &Node,
    member: &wire::CatalogMember,
) -> Option<wire::CatalogHeader> {
    let lists_receiver = node.catalog().members.contains(member);
    let request = Describe { sender: Report::of(node), lists_receiver };
    call(node, member, &request, TIMEOUT).await.ok().map(|Protobuf(header)| header)
}

/// Runs [`describe`] for all `members` concurrently, and returns the results in the same order.
pub(crate) async fn describe_all(
    node: &Node,
    members: &[wire::CatalogMember],
) -> Vec<Option<wire::CatalogHeader>> {
    let requests: Vec<_> = members.iter().map(|member| describe(node, member)).collect();
    join_all(requests).await
}

/// Requests the header of the receiver's copy of the catalog, and makes the sender known to it.
#[derive(Serialize, Deserialize)]
pub(crate) struct Describe {
    sender: Report,
    /// Whether the sender's copy has the receiver as a member.
    lists_receiver: bool,
}

impl BrokerRequest for Describe {
    const NAME: &'static str = "describe-catalog";
    type Response = Protobuf<wire::CatalogHeader>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            let catalog = node.catalog();
            shared(node).record_caller(&catalog, &self.sender, self.lists_receiver);
            Ok(Protobuf(wire::CatalogHeader::clone(&catalog)))
        })
    }
}

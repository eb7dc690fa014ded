//! Requests to the leader of another broker group.

use std::time::Duration;

use raftmq_core::node::Node;
use raftmq_core::remote::{Destination, Protobuf};
use raftmq_core::request::{BrokerRequest, HandlerFuture, RequestContext, RequestError, Resources};
use raftmq_proto::raftmq as wire;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::shared::shared;

/// The timeout of a small request. Remoting clients time out a whole change after 3 s.
pub(crate) const TIMEOUT: Duration = Duration::from_millis(1500);
/// The maximum wait for the name servers to get a changed route.
pub(crate) const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends `request` to the leader that the name servers have last listed for a Raft group (rule 3).
pub(crate) async fn call<C: BrokerRequest>(
    node: &Node,
    broker_group_id: u64,
    request: &C,
    timeout: Duration,
) -> Result<C::Response, Status> {
    let leader = node.leader_of(broker_group_id).await;
    let leader = leader.ok_or_else(|| Status::unavailable("no name server lists it"))?;
    let response = node.call_peer(Destination::leader_of(&leader), request, timeout).await;
    if response.is_err() {
        node.refresh_listing().await;
    }
    response
}

/// Like [`call`], for a member that may be this broker group.
pub(crate) async fn call_any<C: BrokerRequest>(
    node: &Node,
    member: &wire::CatalogMember,
    request: &C,
    timeout: Duration,
) -> Result<C::Response, Status> {
    if member.name != node.config.broker_group {
        return call(node, member.broker_group_id, request, timeout).await;
    }
    let response = request.handle(node, &RequestContext::internal(node, timeout)).await;
    response.map_err(|error| Status::unavailable(error.to_string()))
}

/// Returns the header of a Raft group's copy, if it has a reachable leader and is a member of a cluster.
pub(crate) async fn describe(node: &Node, broker_group_id: u64) -> Option<wire::CatalogHeader> {
    let Protobuf(header) = call(node, broker_group_id, &Describe, TIMEOUT).await.ok()??;
    Some(header)
}

/// Requests the header of the receiver's copy of the catalog, if the receiver is a member.
#[derive(Serialize, Deserialize)]
pub(crate) struct Describe;

impl BrokerRequest for Describe {
    const NAME: &'static str = "describe-catalog";
    type Response = Option<Protobuf<wire::CatalogHeader>>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            Ok(node.is_in_cluster().then(|| Protobuf(wire::CatalogHeader::clone(&node.catalog()))))
        })
    }
}

/// Makes the receiver fetch this version and register its route. The response lists the name
/// servers that lack the route.
#[derive(Serialize, Deserialize)]
pub(crate) struct CatchUp(pub(crate) Protobuf<wire::CatalogVersion>);

impl BrokerRequest for CatchUp {
    const NAME: &'static str = "catch-up-catalog";
    type Response = Vec<String>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            let has_version = |state: &raftmq_state::State| {
                (!state.catalog.is_partial && state.catalog.header.descends_from(self.0.0))
                    .then_some(())
            };
            if has_version(&node.state.read()).is_none() {
                shared(node).request_round();
            }
            let applied = tokio::time::timeout(TIMEOUT, node.wait_for_applied(has_version)).await;
            applied
                .map_err(|_| RequestError::Unavailable("the catalog is not current".to_owned()))?;
            Ok(node.wait_for_registration(REGISTRATION_TIMEOUT).await)
        })
    }
}

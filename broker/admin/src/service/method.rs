//! The description of one admin request. [`Call`] has no type parameters, so that authorization,
//! routing and forwarding are compiled once instead of once per method.

use std::any::Any;
use std::sync::Arc;

use futures::TryFutureExt;
use futures::future::BoxFuture;
use raftmq_core::admission::audit::RequestJson;
use raftmq_core::admission::memory::ResponsePermit;
use raftmq_core::node::Node;
use raftmq_core::peers::BrokerGroupChannel;
use raftmq_core::remote::visibility::Visibility;
use raftmq_core::request::{Operation, Permission, Resources};
use raftmq_proto::rpc::{AnyMessage, AnyRpc, AnyValue, downcast};
use tonic::{Request, Response, Status};

use super::fan_out::Parts;
use super::merge::Scope;
use crate::handlers::run_blocking;

/// The maximum size of a forwarded response.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The bytes that a read reserves while the size of its response is unknown. The reservation limits
/// the number of listings that one client can have under construction.
pub(super) const READ_BYTES: usize = 1 << 20;

/// The node that executes an admin request.
#[derive(Clone, Copy)]
pub(super) enum Target {
    Leader,
    /// The leader, after it has confirmed that it sees all previously acknowledged writes.
    ConfirmedLeader,
    /// `Here` if the flag from the request is set, and `ConfirmedLeader` otherwise.
    HereIf(bool),
    /// The node with the given ID. In another broker group, it is reached through the leader.
    Member(u64),
    /// This node, or the leader of the target broker group if that is another group.
    AnyMember,
    /// This node, which must belong to the target broker group.
    Here,
    /// This node, regardless of the target broker group.
    Anywhere,
}

/// A part of the catalog. A request that changes one starts from a current copy, and responds when
/// the rest of the cluster reflects the change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CatalogPart {
    Topics,
    ConsumerGroups,
    Users,
    /// The settings or the members.
    Cluster,
    /// The ownership, which is taken from an owner that cannot be asked for a current copy.
    LostOwner,
    /// The ownership, placements and members. The handler publishes each of these changes itself.
    Drain,
}

/// An admin request together with its row of the request table.
pub(super) struct Call {
    pub(super) operation: &'static Operation,
    pub(super) message: Box<dyn AnyRequest>,
    /// The method with which the request is forwarded, or `None` for a stream, which runs locally.
    pub(super) rpc: Option<AnyRpc>,
    pub(super) target: Target,
    /// The bytes of the response budget that the request waits for before it is executed.
    pub(super) reserved_bytes: usize,
    /// The part of the catalog that the request changes, if any.
    pub(super) changes: Option<CatalogPart>,
    /// Whether the request only asks what a change would do.
    pub(super) is_preview: bool,
    /// The broker groups that the request covers if it selects none.
    pub(super) scope: Scope,
    /// Removes from the response what the caller may not see. Only the streams of a backup, which
    /// need a super user, have no filter.
    pub(super) filter: Option<fn(&mut AnyValue, &Visibility)>,
}

impl Call {
    /// Creates a call that covers one broker group. An audited request reserves no memory, so that
    /// an operator can still remove the cause of an exhausted budget.
    pub(super) fn new(
        operation: &'static Operation,
        target: Target,
        message: Box<dyn AnyRequest>,
    ) -> Self {
        Self {
            operation,
            message,
            rpc: None,
            target,
            reserved_bytes: if operation.is_audited() { 0 } else { READ_BYTES },
            changes: None,
            is_preview: false,
            scope: Scope::Local,
            filter: None,
        }
    }

    /// Returns every permission that the request needs.
    pub(super) fn permissions(&self) -> Vec<Permission<'_>> {
        [(self.operation, self.message.resources())]
            .into_iter()
            .chain(self.message.source())
            .collect()
    }

    /// Turns a change into a read. A preview keeps the permission of the change, but is not audited.
    pub(super) fn make_preview(&mut self) {
        self.is_preview = true;
        self.target = Target::ConfirmedLeader;
        self.reserved_bytes = self.reserved_bytes.max(READ_BYTES);
    }

    /// Executes the request on this node, and returns the part of the response that the caller sees.
    pub(super) async fn handle(
        &self,
        node: &Node,
        permit: Arc<ResponsePermit>,
        visibility: Visibility,
    ) -> Result<AnyValue, Status> {
        let mut response = self.message.handle(node, permit, visibility.clone()).await?;
        let filter = match self.filter {
            Some(filter) if !visibility.sees_all_names() => filter,
            _ => return Ok(response),
        };
        let filtered = run_blocking(node, move |_| {
            filter(&mut response, &visibility);
            Ok(response)
        });
        filtered.await
    }

    /// Sends the request to another node.
    pub(super) fn forward(
        &self,
        channel: BrokerGroupChannel,
        headers: Request<()>,
    ) -> BoxFuture<'static, Result<Response<AnyValue>, Status>> {
        let rpc = self.rpc.expect("a stream is never forwarded");
        Box::pin(rpc.call(channel, headers.map(|()| self.message.shared()), RESPONSE_BYTES_MAX))
    }
}

type Handler<R, A> =
    fn(&Node, R, Arc<ResponsePermit>, Visibility) -> BoxFuture<'_, Result<A, Status>>;

/// A request of type `R` whose response has the type `A`, with the functions that need these types.
pub(super) struct TypedRequest<R, A> {
    pub(super) message: Arc<R>,
    pub(super) resources: fn(&R) -> Resources<'_>,
    /// Returns the permission for the resource that the request takes data from, if any.
    pub(super) source: fn(&R) -> Option<Permission<'_>>,
    pub(super) handler: Handler<R, A>,
    /// Returns the bytes that a response is charged until it has been sent.
    pub(super) response_bytes: fn(&A) -> usize,
    /// Combines the responses of several broker groups.
    pub(super) merge: fn(&R, Parts<AnyValue>) -> Result<A, Status>,
}

impl<R, A> TypedRequest<R, A> {
    /// Creates a request that names no resources and has one response.
    pub(super) fn new(
        message: Arc<R>,
        response_bytes: fn(&A) -> usize,
        handler: Handler<R, A>,
    ) -> Self {
        Self {
            message,
            resources: |_| Resources::default(),
            source: |_| None,
            handler,
            response_bytes,
            merge: |_, _| unreachable!("a request for one broker group has one response"),
        }
    }
}

/// A [`TypedRequest`] whose types are erased. Its fields document the methods of the same names.
pub(super) trait AnyRequest: Send + Sync {
    fn shared(&self) -> Arc<dyn AnyMessage>;
    fn to_json(&self) -> RequestJson;
    fn resources(&self) -> Resources<'_>;
    fn source(&self) -> Option<Permission<'_>>;
    fn handle<'a>(
        &self,
        node: &'a Node,
        permit: Arc<ResponsePermit>,
        visibility: Visibility,
    ) -> BoxFuture<'a, Result<AnyValue, Status>>;
    fn response_bytes(&self, response: &dyn Any) -> usize;
    fn merge(&self, parts: Parts<AnyValue>) -> Result<AnyValue, Status>;
}

impl<R: Clone + prost::Name + 'static, A: Send + Sync + 'static> AnyRequest for TypedRequest<R, A> {
    fn shared(&self) -> Arc<dyn AnyMessage> {
        self.message.clone()
    }

    fn to_json(&self) -> RequestJson {
        RequestJson::from_message(&*self.message)
    }

    fn resources(&self) -> Resources<'_> {
        (self.resources)(&self.message)
    }

    fn source(&self) -> Option<Permission<'_>> {
        (self.source)(&self.message)
    }

    fn handle<'a>(
        &self,
        node: &'a Node,
        permit: Arc<ResponsePermit>,
        visibility: Visibility,
    ) -> BoxFuture<'a, Result<AnyValue, Status>> {
        let response = (self.handler)(node, R::clone(&self.message), permit, visibility);
        Box::pin(response.map_ok(|response| Box::new(response) as AnyValue))
    }

    fn response_bytes(&self, response: &dyn Any) -> usize {
        (self.response_bytes)(
            response.downcast_ref().expect("the response belongs to this request"),
        )
    }

    fn merge(&self, parts: Parts<AnyValue>) -> Result<AnyValue, Status> {
        Ok(Box::new((self.merge)(&self.message, parts)?))
    }
}

/// Restores the type of the responses in `parts`.
pub(super) fn typed_parts<A: Any>(parts: Parts<AnyValue>) -> Parts<A> {
    let mut found = Vec::new();
    for (name, part) in parts.found {
        found.push((name, downcast(part)));
    }
    Parts { found, missing: parts.missing }
}

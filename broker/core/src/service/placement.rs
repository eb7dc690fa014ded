//! Executes requests in the broker groups of a topic.

use std::borrow::Cow;

use futures::TryFutureExt;
use futures::future::BoxFuture;
use tokio::sync::watch;

use super::registry::{AnyRequest, AnyResponse};
use super::{
    BACKOFF_MAX, BACKOFF_MIN, DEADLINE_MARGIN, Service, forward, reauthorize, rejection,
    retry_on_leader,
};
use crate::commit::{Commit, Outcome};
use crate::node::Node;
use crate::node::placement::{BrokerGroupId, Placement, is_member};
use crate::request::{
    BrokerRequest, Forwarding, HandleError, RequestContext, RequestError, handle,
};

/// Executes an authorized request on the leader of any broker group, and retries it until its deadline.
pub(super) fn execute_in<'a>(
    node: &'a Node,
    broker_group: BrokerGroupId,
    context: &'a RequestContext,
    request: &'a dyn AnyRequest,
) -> BoxFuture<'a, Result<AnyResponse, RequestError>> {
    if broker_group == BrokerGroupId::of(node) {
        return Box::pin(retry_on_leader(node, context, request));
    }
    let deadline = context.deadline.checked_sub(DEADLINE_MARGIN).unwrap_or(context.deadline);
    let attempts = async move {
        let mut context = Cow::Borrowed(context);
        let mut backoff = BACKOFF_MIN;
        let was_member = is_member(node, broker_group);
        let mut is_retry = false;
        loop {
            reauthorize(node, &mut context, request)?;
            match forward::forward_to_broker_group(
                node,
                Forwarding::to(broker_group.0),
                &context,
                request,
            )
            .await
            {
                Ok(response) => return Ok(response),
                Err(HandleError::Rejected(error)) => {
                    return Err(rejection(error, request, is_retry));
                }
                Err(HandleError::RetryOnLeader(_)) => tokio::time::sleep(backoff).await,
            }
            is_retry = true;
            if was_member && !is_member(node, broker_group) {
                let text = "the broker group was removed or replaced during the request; retry";
                return Err(RequestError::Unavailable(text.to_owned()));
            }
            backoff = BACKOFF_MAX.min(backoff * 2);
        }
    };
    Box::pin(
        tokio::time::timeout_at(deadline, attempts)
            .unwrap_or_else(move |_| Err(broker_group.unavailable(node))),
    )
}

impl Service {
    /// Like [`Self::call`], for the leader of any broker group.
    pub fn call_in<'a, C: BrokerRequest>(
        &'a self,
        broker_group: BrokerGroupId,
        context: &'a RequestContext,
        request: &'a C,
    ) -> impl Future<Output = Result<C::Response, RequestError>> + Send + use<'a, C> {
        self.call_any(Some(broker_group), context, request)
            .map_ok(move |response| self.complete(context, request, response))
    }

    /// Returns the broker group of this node.
    pub fn local_broker_group(&self) -> BrokerGroupId {
        BrokerGroupId::of(&self.node)
    }

    /// Returns the broker group of [`raftmq_proto::raftmq::CatalogHeader::home`], or the local one if there is no catalog.
    pub fn home_broker_group(&self) -> BrokerGroupId {
        let catalog = self.node.catalog();
        catalog.home().map_or(self.local_broker_group(), |member| {
            BrokerGroupId::of_member(&self.node, member)
        })
    }

    /// Returns a channel that changes with every change of the catalog, and thus of a placement or a user.
    pub fn catalog_changes(&self) -> watch::Receiver<()> {
        self.node.metadata.clone()
    }

    /// Returns the broker groups of a topic, or `None` if this node knows of none. An ephemeral topic may not
    /// exist there.
    pub fn placement(&self, topic: &str) -> Option<Placement> {
        Placement::of(&self.node, topic)
    }

    /// Returns the broker group to which a request for a delivery of `issuer` is sent. That is `issuer` for
    /// as long as it is a member, since it knows where its queues have moved.
    pub fn successor(&self, issuer: BrokerGroupId, topic: &str) -> BrokerGroupId {
        if is_member(&self.node, issuer) {
            return issuer;
        }
        self.placement(topic).map_or(self.local_broker_group(), |placement| placement.current[0])
    }

    /// Commits a transaction at its [`Self::commit_location`].
    ///
    /// # Errors
    /// After an error, this or an earlier attempt may have committed the transaction.
    pub fn commit<'a>(
        &'a self,
        context: &'a RequestContext,
        commit: &'a Commit,
        previous: Option<BrokerGroupId>,
    ) -> BoxFuture<'a, Result<Outcome, RequestError>> {
        Box::pin(self.call_in(self.commit_location(commit, previous), context, commit))
    }

    /// Returns the broker group for a transaction, which does not depend on the node that receives it.
    ///
    /// That is the broker group of its input. A transaction that only sends commits where the `previous` one
    /// of its session did, so that it cannot overtake that outbox, or else in its first topic.
    pub fn commit_location(
        &self,
        commit: &Commit,
        previous: Option<BrokerGroupId>,
    ) -> BrokerGroupId {
        if let Some(ack) = commit.acks.first()
            && let Some(first) = ack.receipt_handles.first()
        {
            return self.successor(BrokerGroupId(handle::issuer(first)), &ack.topic);
        }
        let catalog = self.node.catalog();
        let is_usable = |id: &BrokerGroupId| {
            catalog
                .members
                .iter()
                .any(|member| member.broker_group_id == id.0 && !member.is_draining)
        };
        if let Some(previous) = previous.filter(is_usable) {
            return previous;
        }
        let placement = commit.topics().next().and_then(|topic| self.placement(topic));
        placement.map_or(self.local_broker_group(), |placement| placement.slots[0])
    }
}

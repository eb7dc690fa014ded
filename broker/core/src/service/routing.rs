//! Selects the broker group that executes a request, so that any node serves any topic.
//!
//! The node that receives a request decides from its copy of the catalog. If a move has overtaken that
//! copy, the former broker group forwards the request (`node::moves`).

use futures::future::BoxFuture;
use raftmq_proto::names;
use raftmq_state::catalog::Kind;

use super::placement::execute_in;
use super::registry::{AnyRequest, AnyResponse, downcast};
use super::{BACKOFF_MAX, BACKOFF_MIN, Service};
use crate::node::Node;
use crate::node::placement::{BrokerGroupId, Placement, is_member};
use crate::request::{BrokerRequest, RequestContext, RequestError, RoutingKey, TopicAccess};

impl Placement {
    /// Selects a broker group. `local` is the node's own one if it stores or forwards the topic.
    fn select(
        &self,
        key: RoutingKey,
        local: Option<BrokerGroupId>,
        client_hash: u64,
        is_up: impl Fn(BrokerGroupId) -> bool,
    ) -> BrokerGroupId {
        let nth = |number: u64| self.current[number as usize % self.current.len()];
        match key {
            _ if self.current.len() == 1 => local.unwrap_or(self.current[0]),
            RoutingKey::Any => {
                let mut candidates =
                    (0..self.current.len() as u64).map(|step| nth(client_hash.wrapping_add(step)));
                local.or_else(|| candidates.find(|id| is_up(*id))).unwrap_or(nth(client_hash))
            }
            RoutingKey::Affinity(number) => nth(number.into()),
            RoutingKey::MessageGroup(hash) => self.slots[self.slot_of(hash)],
            RoutingKey::Issuer(id) => BrokerGroupId(id),
        }
    }
}

/// Returns the broker groups from which a topic is consumed, or `None` if all its requests are local.
pub(super) fn sources(node: &Node, topic: &str) -> Option<Placement> {
    if !node.published_catalog.borrow().has_other_members {
        return None;
    }
    let Some(group) = topic.strip_prefix(names::DEAD_LETTER_PREFIX) else {
        return Placement::of(node, topic);
    };
    if node.state.read().group(group)?.settings().binding.is_some() {
        return Placement::of(node, topic);
    }
    // Each broker group keeps the dead letters of its own topics.
    let current: Vec<_> =
        node.catalog().members.iter().map(|member| BrokerGroupId(member.broker_group_id)).collect();
    Some(Placement { slots: current.clone(), current, ..Default::default() })
}

/// Returns whether a request may belong in another broker group.
pub(super) fn applies(node: &Node, context: &RequestContext, request: &dyn AnyRequest) -> bool {
    let is_consumer = |access| matches!(access, TopicAccess::Consume | TopicAccess::Settle(_));
    node.published_catalog.borrow().has_other_members
        && request
            .topic_access()
            .is_some_and(|access| !context.consumes_in_place || !is_consumer(access))
}

/// Executes a request of this node in any broker group, and retries it until its deadline.
pub(super) async fn call_in<C: BrokerRequest>(
    node: &Node,
    broker_group: BrokerGroupId,
    context: &RequestContext,
    request: &C,
) -> Result<C::Response, RequestError> {
    execute_in(node, broker_group, context, request).await.map(downcast::<C>)
}

impl Service {
    /// Returns the broker group that executes a client's request for `topic`.
    pub fn broker_group_for(
        &self,
        client_key: &str,
        topic: &str,
        key: RoutingKey,
    ) -> BrokerGroupId {
        let node = &self.node;
        let local = self.local_broker_group();
        let Some(placement) = sources(node, topic) else { return local };
        let key = match key {
            RoutingKey::Issuer(id) if !is_member(node, BrokerGroupId(id)) => RoutingKey::Any,
            key => key,
        };
        let state = node.state.read();
        // After a second move, only a receipt handle needs the translation of the first move's target.
        let is_forwarded = state.moves.export(topic).is_some_and(|export| {
            let entry = state.catalog.get(Kind::Topic, topic);
            matches!(key, RoutingKey::Issuer(_))
                || entry.is_none_or(|entry| entry.may_be_in(export.target_member_id))
        });
        let is_local =
            placement.current.contains(&local) || state.topic(topic).is_some() || is_forwarded;
        drop(state);
        let client_hash = raftmq_state::command::message_group_hash(Some(client_key));
        placement.select(key, is_local.then_some(local), client_hash, |id| node.is_listed(id.0))
    }

    /// Executes an authorized request in the broker group of its topic. It selects again while that
    /// broker group lacks a topic of the catalog, because one of the two copies is about to catch up.
    pub(super) fn execute_routed<'a>(
        &'a self,
        context: &'a RequestContext,
        request: &'a dyn AnyRequest,
    ) -> BoxFuture<'a, Result<AnyResponse, RequestError>> {
        let topic = request.resources().topic.unwrap_or_default();
        let key = match request.topic_access() {
            Some(TopicAccess::Settle(issuer)) => RoutingKey::Issuer(issuer),
            _ => request.routing_key(),
        };
        Box::pin(async move {
            let mut backoff = BACKOFF_MIN;
            loop {
                let broker_group = self.broker_group_for(&context.client_key, topic, key);
                let outcome = execute_in(&self.node, broker_group, context, request).await;
                if !matches!(outcome, Err(RequestError::TopicNotFound(_))) {
                    return outcome;
                }
                self.catch_up(context.deadline).await?;
                if self.node.state.read().catalog.get(Kind::Topic, topic).is_none() {
                    return outcome;
                }
                if context.remaining() < 2 * backoff {
                    return Err(broker_group.unavailable(&self.node));
                }
                tokio::time::sleep(backoff).await;
                backoff = BACKOFF_MAX.min(backoff * 2);
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_selects_the_broker_group_only_in_a_spread_topic() {
        let [a, b, c] = [1, 2, 3].map(BrokerGroupId);
        let single = Placement { current: vec![b], slots: vec![b], ..Default::default() };
        // The first slot has moved from `a` to `c`.
        let spread = Placement { current: vec![b, c], slots: vec![c, b], ..Default::default() };
        for (placement, key, local, expected) in [
            (&single, RoutingKey::Any, None, b),
            (&single, RoutingKey::Issuer(1), Some(b), b),
            (&spread, RoutingKey::Any, Some(c), c),
            (&spread, RoutingKey::Any, None, b),
            (&spread, RoutingKey::Affinity(1), Some(b), c),
            (&spread, RoutingKey::MessageGroup(2 << 32), Some(b), c),
            (&spread, RoutingKey::MessageGroup(3 << 32), Some(c), b),
            (&spread, RoutingKey::Issuer(1), Some(b), a),
        ] {
            assert_eq!(
                placement.select(key, local, 0, |_| true),
                expected,
                "{placement:?} {key:?}"
            );
        }
        // Only a request without a key avoids a broker group that is down.
        assert_eq!(spread.select(RoutingKey::Any, None, 0, |id| id != b), c);
        assert_eq!(spread.select(RoutingKey::MessageGroup(1 << 32), None, 0, |id| id != b), b);
    }
}

//! The requests that can involve several broker groups of a spread topic.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use futures::future::{BoxFuture, Either, join_all, select_ok};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::time::{Instant, timeout};

use super::{BrokerGroupId, Service, routing};
use crate::consume::{Ack, Delivered, RESPONSE_MARGIN, Receive, to_completion};
use crate::produce::{Recall, SendMessages, Stored};
use crate::request::{RequestContext, RequestError, RoutingKey, handle};

/// The time in which a waiting receive visits all broker groups of a spread topic.
const ROUND_TIME: Duration = Duration::from_millis(400);
/// The delay after which a receive also tries the next broker group. If both then return messages, those
/// of the later response are released.
const PATIENCE: Duration = Duration::from_millis(400);

impl Service {
    /// Returns the broker groups of a topic if it has several.
    fn spread_over(&self, topic: &str) -> Option<Vec<BrokerGroupId>> {
        routing::sources(&self.node, topic)
            .map(|placement| placement.current)
            .filter(|current| current.len() > 1)
    }

    /// Groups the positions of a request's items by the broker group that their `keys` select.
    fn partition(
        &self,
        context: &RequestContext,
        topic: &str,
        keys: impl Iterator<Item = RoutingKey>,
    ) -> Vec<Vec<usize>> {
        let mut parts = BTreeMap::<_, Vec<_>>::new();
        for (position, key) in keys.enumerate() {
            parts
                .entry(self.broker_group_for(&context.client_key, topic, key))
                .or_default()
                .push(position);
        }
        parts.into_values().collect()
    }

    /// Like [`Self::call`], but stores each message group in its own broker group. After an error, some
    /// of these broker groups may have stored their messages, and deduplicate a retry.
    pub fn send<'a>(
        &'a self,
        context: &'a RequestContext,
        send: &'a SendMessages,
    ) -> impl Future<Output = Result<Vec<Stored>, RequestError>> + Send + 'a {
        if send.messages.len() < 2 || self.spread_over(&send.topic).is_none() {
            return Either::Left(self.call(context, send));
        }
        let parts = self.partition(
            context,
            &send.topic,
            send.messages.iter().map(|message| send.routing_key_of(message)),
        );
        Either::Right(
            async move {
                self.check(&context.access, send)?;
                let mut stored = BTreeMap::new();
                for positions in parts {
                    let part = send.with_messages(
                        positions.iter().map(|position| send.messages[*position].clone()).collect(),
                    );
                    stored.extend(positions.into_iter().zip(self.call(context, &part).await?));
                }
                Ok(stored.into_values().collect())
            }
            .boxed(),
        )
    }

    /// Like [`Self::call`], but acknowledges each delivery in the broker group that has issued it.
    pub fn ack<'a>(
        &'a self,
        context: &'a RequestContext,
        ack: &'a Ack,
    ) -> impl Future<Output = Result<Vec<Result<(), RequestError>>, RequestError>> + Send + 'a {
        let handles = &ack.receipt_handles;
        if handles.len() < 2 || self.spread_over(&ack.topic).is_none() {
            return Either::Left(self.call(context, ack));
        }
        let parts = self.partition(
            context,
            &ack.topic,
            handles.iter().map(|text| RoutingKey::Issuer(handle::issuer(text))),
        );
        let calls = parts.into_iter().map(move |positions| async move {
            let receipt_handles =
                positions.iter().map(|position| handles[*position].clone()).collect();
            let part = Ack { topic: ack.topic.clone(), group: ack.group.clone(), receipt_handles };
            self.call(context, &part).await.map(|outcomes| positions.into_iter().zip(outcomes))
        });
        let merged = join_all(calls).map(|parts| {
            let mut outcomes = BTreeMap::new();
            for part in parts {
                outcomes.extend(part?);
            }
            Ok(outcomes.into_values().collect())
        });
        Either::Right(merged.boxed())
    }

    /// Like [`Self::call`], but tries each broker group of the topic, because a recall handle names none.
    pub fn recall<'a>(
        &'a self,
        context: &'a RequestContext,
        recall: &'a Recall,
    ) -> BoxFuture<'a, Result<String, RequestError>> {
        Box::pin(async move {
            let Some(broker_groups) = self.spread_over(&recall.topic) else {
                return self.call(context, recall).await;
            };
            let calls =
                broker_groups.into_iter().map(|id| self.call_in(id, context, recall).boxed());
            select_ok(calls).await.map(|(message_id, _)| message_id)
        })
    }

    /// Like [`Self::call`], but serves a simple consumer from any broker group of its topic. A push consumer
    /// polls all of them itself.
    pub fn receive<'a>(
        &'a self,
        context: &'a RequestContext,
        receive: &'a Receive,
    ) -> impl Future<Output = Result<Vec<Delivered>, RequestError>> + Send + 'a {
        match self.spread_over(&receive.topic) {
            Some(broker_groups) if !receive.holder.is_renewed() => {
                Either::Right(self.receive_in_turn(context, receive, broker_groups.into()))
            }
            _ => Either::Left(self.call(context, receive)),
        }
    }

    /// Polls one broker group. If the caller drops the poll, it finishes and releases its messages.
    fn poll_in(
        &self,
        id: BrokerGroupId,
        context: &RequestContext,
        receive: Receive,
    ) -> impl Future<Output = Result<Vec<Delivered>, RequestError>> + use<> {
        let service = self.clone();
        let context = context.clone();
        to_completion(move |abandoned| {
            Box::pin(async move {
                let messages = service.call_in(id, &context, &receive).await?;
                if abandoned.is_cancelled()
                    && let Some((context, release)) = receive.release(&context, &messages)
                {
                    service.call_in(id, &context, &release).await?;
                }
                Ok(messages)
            })
        })
    }

    /// Polls one broker group at a time, because several responses would exceed the batch size. The first
    /// round does not wait, and starts anywhere, so that no backlog starves.
    fn receive_in_turn<'a>(
        &'a self,
        context: &'a RequestContext,
        receive: &'a Receive,
        mut idle: VecDeque<BrokerGroupId>,
    ) -> BoxFuture<'a, Result<Vec<Delivered>, RequestError>> {
        let count = idle.len();
        idle.rotate_left(rand::random_range(0..count));
        let end =
            Instant::now() + receive.wait.min(context.remaining().saturating_sub(RESPONSE_MARGIN));
        Box::pin(async move {
            let mut polls = FuturesUnordered::new();
            let mut outcome = None;
            for turn in 0.. {
                let remaining = end.saturating_duration_since(Instant::now());
                let is_over =
                    turn >= count && (remaining.is_zero() || self.node.stop.is_cancelled());
                if is_over && outcome.is_some() {
                    break;
                }
                let wait = if turn < count {
                    Duration::ZERO
                } else {
                    remaining.min(ROUND_TIME / count as u32)
                };
                if let Some(broker_group) = idle.pop_front() {
                    let request = Receive { wait, ..receive.clone() };
                    let poll = self.poll_in(broker_group, context, request);
                    polls.push(poll.map(move |result| (broker_group, result)));
                }
                match timeout(wait + PATIENCE, polls.next()).await {
                    Ok(Some((_, Ok(messages)))) if !messages.is_empty() => return Ok(messages),
                    Ok(Some((broker_group, Ok(empty)))) => {
                        idle.push_back(broker_group);
                        outcome = Some(Ok(empty));
                    }
                    // The request fails only if no broker group serves it.
                    Ok(Some((_, Err(error)))) if idle.is_empty() && polls.is_empty() => {
                        return Err(error);
                    }
                    Ok(Some((_, Err(error)))) => outcome = outcome.or(Some(Err(error))),
                    Ok(None) | Err(_) => (),
                }
            }
            outcome.unwrap_or(Ok(Vec::new()))
        })
    }
}

//! Pop consumption: selects messages, commits their pop, reads the bodies and delivers them. A
//! request long-polls while no message is available.
//!
//! A request passes through three stages:
//!
//! 1. `Receive::long_poll` runs the long-polling loop, which makes one `PopAttempt` per poll.
//! 2. `pop` selects messages and waits until their pop is committed.
//! 3. `deliver` reads the message bodies and builds the response.
//!
//! Before the second stage, `retries` checks for messages that remoting consumers of the group have
//! sent back. Between two polls, `wait` lets the request take messages as they are sent.
//!
//! Invariant: no message is delivered before its pop is committed, so attempt counts and invisible
//! times survive a leader change.

mod deliver;
pub(crate) mod finish;
pub(super) mod interrupt;
pub(super) mod local_bodies;
mod pop;
mod retries;
mod wait;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::OptionFuture;
use raftmq_proto::ClientKey;
use raftmq_proto::ids::GroupTopic;
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::ProposeError;
use serde::{Deserialize, Serialize};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::interrupt::Interruption;
use self::wait::Wakeup;
use super::broadcast;
use super::{QueuedMessage, check_unrestricted, long_poll_timeout};
use crate::clients::LiteSupport;
use crate::clients::traffic::Transfer;
use crate::dispatch::{
    DeliveryProgress, Dispatcher, FilterResults, Holder, Selector, Turn, Waiter, Window,
    WindowPermit, WindowRequest,
};
use crate::node::{Node, remote_consumers};
use crate::request::{
    AutoCreation, BrokerRequest, HandleError, HandlerFuture, RequestContext, RequestError,
    Resources, TopicAccess, handle,
};
use raftmq_filter::Filter;
use raftmq_state::command::{self, Command};

/// The maximum interval between polls of a waiting receive request. New messages wake it earlier.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum pause of a request that has hit its group's rate limit or the memory budget. The
/// rate limiter accumulates up to one second of tokens, so the group still reaches its allowed
/// rate.
pub(super) const THROTTLE_PAUSE_MIN: Duration = Duration::from_millis(100);

/// A request to pop messages, which long-polls if none are available.
///
/// The response is empty if no message arrived in time, the group is throttled, or the memory
/// budget for responses is exhausted. The messages of a lost response are redelivered when their
/// invisible time expires.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Receive {
    /// The topic to receive from. For a consumer of lite topics (named queues within a parent
    /// topic), this is the parent topic.
    pub topic: String,
    /// The consumer group on whose behalf the messages are popped.
    pub group: String,
    /// The filter that messages must match.
    pub filter: Filter,
    /// The maximum number of messages, from 1 to 256.
    pub count: usize,
    /// The maximum time to wait for the first message.
    pub wait: Duration,
    /// The time for which the popped messages are hidden from the rest of the group.
    pub invisible: Duration,
    /// The kind of consumer that holds the deliveries.
    pub holder: Holder,
    /// The hash of the attempt id, which identifies retries of this request, or 0 if there is none.
    pub attempt_hash: u64,
    /// Whether the response may hold only one message per message group, because the client
    /// continues with the next message of a response after one fails.
    #[serde(rename = "one_of_each_group")]
    pub one_per_message_group: bool,
    /// Whether the client discards the messages whose tag it has not subscribed to.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub client_filters_tags: bool,
    /// The size in bytes of the largest record that the client accepts, if it has a limit. A body
    /// counts as uncompressed unless its codec is gzip. A larger message is never delivered, and is
    /// dead-lettered after its last attempt.
    pub message_bytes_max: Option<usize>,
}

/// A message that was delivered to a consumer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Delivered {
    /// The message and its position in the queue.
    pub placed: QueuedMessage,
    /// The handle that identifies this delivery.
    pub receipt_handle: String,
    /// The delivery attempt number, starting at 1.
    pub attempt: u32,
    /// Whether an earlier delivery may have reached an application without costing an attempt. It is
    /// set only for claims.
    pub is_redelivered: bool,
    /// Set while the record is omitted from the response to a follower.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    location: Option<local_bodies::Location>,
}

impl BrokerRequest for Receive {
    const NAME: &'static str = "receive";
    const AUTO_CREATE: AutoCreation = AutoCreation::Everything;
    type Response = Vec<Delivered>;

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Consume)
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic_and_group(&self.topic, &self.group)
    }

    fn decoded_bytes(&self) -> usize {
        self.filter.bytes()
    }

    fn empty_response(&self) -> Option<Vec<Delivered>> {
        Some(Vec::new())
    }

    fn without_wait(&self) -> Option<Self> {
        (!self.wait.is_zero()).then(|| Self { wait: Duration::ZERO, ..self.clone() })
    }

    fn is_empty(messages: &Vec<Delivered>) -> bool {
        messages.is_empty()
    }

    fn complete_response<'a>(
        node: &'a Node,
        caller: &'a RequestContext,
        messages: &'a mut Vec<Delivered>,
    ) -> Option<HandlerFuture<'a, ()>> {
        Some(Box::pin(local_bodies::restore(node, caller, messages)))
    }

    fn transfer(&self, messages: &Vec<Delivered>) -> Option<Transfer<'_>> {
        Transfer::received(&self.group, messages.iter().map(|delivered| &delivered.placed.message))
    }

    fn receipt_handles(&self, response: &Vec<Delivered>) -> Vec<String> {
        if self.holder != Holder::Renewed {
            return Vec::new();
        }
        response.iter().map(|delivered| delivered.receipt_handle.clone()).collect()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        caller: &'a RequestContext,
    ) -> HandlerFuture<'a, Vec<Delivered>> {
        Box::pin(async move {
            let mut receive = self.clone();
            let mut caller = caller.clone();
            if let Some(owner) = self.holder.owner() {
                caller.client_key = ClientKey::from_encoded(owner);
            } else if let Some(group) = self.broadcast_group(node, &caller) {
                Box::pin(broadcast::join(node, &caller, &self.group, &group)).await?;
                receive.group = group;
            }
            let node = node.clone();
            let poll = |abandoned| receive.poll_or_release(node, caller, abandoned).boxed();
            let mut messages = finish::to_completion(poll).await?;
            local_bodies::omit(&mut messages);
            Ok(messages)
        })
    }
}

impl Receive {
    fn broadcast_group(&self, node: &Node, caller: &RequestContext) -> Option<String> {
        broadcast::own_group(caller, node.state.read().group(&self.group)?)
    }

    fn is_exhaustive(&self) -> bool {
        self.holder.owner().is_some() && self.wait.is_zero()
    }

    async fn poll_or_release(
        self,
        node: Node,
        caller: RequestContext,
        abandoned: CancellationToken,
    ) -> Result<Vec<Delivered>, HandleError> {
        let messages = self.long_poll(&node, &caller, &abandoned).await?;
        if abandoned.is_cancelled()
            && let Some((context, release)) = self.release(&caller, &messages)
        {
            release.handle(&node, &context).await?;
        }
        Ok(messages)
    }

    async fn long_poll(
        &self,
        node: &Node,
        caller: &RequestContext,
        abandoned: &CancellationToken,
    ) -> Result<Vec<Delivered>, HandleError> {
        let owner = self.holder.owner();
        let interruption = owner.map(|_| Interruption::register(node, self.attempt_hash));
        let term = node.leading_term().ok_or(ProposeError::NotLeader)?;
        let poll_deadline = Instant::now() + long_poll_timeout(caller, self.wait);
        let subscription = self.filter.subscription();
        let mut session: Option<Session> = None;
        loop {
            if session.as_ref().is_some_and(Session::is_closed)
                || interruption.as_ref().is_some_and(Interruption::is_requested)
                || abandoned.is_cancelled()
            {
                // This request may have been woken for the messages that its client has released.
                session.iter().for_each(|ended| ended.selector.forward_wakeup(&caller.client_key));
                return Ok(Vec::new());
            }
            self.check_delivery(node, caller)?;
            let target = &self.resolve_target(node, caller, &subscription)?;
            let ids = target.ids;
            if !target.is_subscribed {
                // The consumers of a claim record no filter, so this only creates the cursors.
                let filter = if owner.is_some() { &Filter::All } else { &self.filter };
                subscribe(node, caller, ids, &filter.subscription(), target.is_newer_topic).await?;
            }
            let dispatcher = node.dispatchers.get_or_create(term, ids);
            dispatcher.queues.touch_subscription(&subscription, &caller.client_key);
            // A recreated topic or consumer group has another dispatcher.
            session.take_if(|session| !Arc::ptr_eq(&session.dispatcher, &dispatcher));
            let is_first_poll = session.is_none();
            let Session { dispatcher, selector, waiter, window, permit, filter_results, is_idle } =
                session.get_or_insert_with(|| Session::new(node, caller, self, target, dispatcher));
            let mut turn = waiter.begin_poll(*is_idle && !target.is_retry);
            // A link with much credit asks again at once, and would take a second share of a burst.
            if is_first_poll && owner.is_some() && !self.wait.is_zero() && !target.is_retry {
                turn.should_poll = !waiter.give_way();
            }
            let window = window.as_deref();
            let woken = waiter.woken();
            let closed = OptionFuture::from(window.map(|window| window.closed.notified()));
            let attempt = PopAttempt {
                node,
                caller,
                receive: self,
                target,
                dispatcher,
                selector,
                window,
                turn,
            };
            let polled = attempt.poll(filter_results).await?;
            let full_window = if matches!(polled, Polled::WindowFull) { window } else { None };
            let freed = OptionFuture::from(full_window.map(|window| window.freed.notified()));
            let pause = match polled {
                Polled::WindowFull => Some(POLL_INTERVAL),
                Polled::Messages(messages) => {
                    waiter.end_turn();
                    return Ok(messages);
                }
                Polled::Empty => None,
                Polled::Throttled(pause) => Some(pause),
            };
            let now = Instant::now();
            if now >= poll_deadline {
                return Ok(Vec::new());
            }
            if permit.is_none() {
                *permit = selector.acquire_waiter_permit(&self.group, &self.topic)?;
            }
            let next_poll = poll_deadline.min(now + pause.unwrap_or(POLL_INTERVAL));
            let interrupted =
                OptionFuture::from(interruption.as_ref().map(Interruption::requested));
            let event = async {
                tokio::select! {
                    // A throttled request ignores wakeups, because it cannot take the message.
                    () = woken, if pause.is_none() => Wakeup::Notified,
                    Some(()) = freed => Wakeup::Timer,
                    Some(()) = closed => Wakeup::Timer,
                    Some(()) = interrupted => Wakeup::Timer,
                    () = abandoned.cancelled() => Wakeup::Timer,
                    () = tokio::time::sleep_until(next_poll) => Wakeup::Timer,
                    () = node.wait_for_leadership_loss(term) => Wakeup::LeadershipLost,
                }
            };
            let (wakeup, messages) = match pause {
                None => attempt.wait(waiter, event).await?,
                Some(_) => (event.await, Vec::new()),
            };
            if !messages.is_empty() {
                waiter.end_turn();
                return Ok(messages);
            }
            if wakeup == Wakeup::LeadershipLost {
                return Err(HandleError::RetryOnLeader(ProposeError::NotLeader));
            }
            // The final poll before the timeout is never skipped.
            *is_idle = wakeup == Wakeup::Timer && pause.is_none() && next_poll < poll_deadline;
        }
    }
}

/// The state of a receive request between its polls of one dispatcher.
struct Session {
    dispatcher: Arc<Dispatcher>,
    selector: Selector,
    waiter: Waiter,
    /// The client's prefetch window, if it has one.
    window: Option<Arc<Window>>,
    /// The permit to long-poll, once the request has had to wait.
    permit: Option<OwnedSemaphorePermit>,
    filter_results: FilterResults,
    /// Whether the last poll found nothing and only a timer has ended the wait since.
    is_idle: bool,
}

impl Session {
    fn new(
        node: &Node,
        caller: &RequestContext,
        receive: &Receive,
        target: &ReceiveTarget,
        dispatcher: Arc<Dispatcher>,
    ) -> Self {
        let client_id = &caller.client_key;
        let selector = dispatcher.selector(target.is_lite);
        let windows = &node.dispatchers.windows;
        Self {
            waiter: selector.register(client_id, &receive.holder, &receive.filter),
            window: receive
                .holder
                .has_window()
                .then(|| windows.get_or_create(client_id, target.ids)),
            dispatcher,
            selector,
            permit: None,
            filter_results: FilterResults::default(),
            is_idle: false,
        }
    }

    /// Returns whether the client has left the consumer group.
    fn is_closed(&self) -> bool {
        self.window.as_ref().is_some_and(|window| window.is_closed())
    }
}

/// The resolved group and topic of a receive request.
struct ReceiveTarget {
    /// The consumer group and the topic.
    ids: GroupTopic,
    /// The consumer group and its retry topic, if remoting consumers have created one.
    retry_ids: Option<GroupTopic>,
    /// The group's rate limit in messages per second, or 0 for no limit.
    rate_max: u32,
    /// Whether the topic is a parent of lite topics.
    is_lite: bool,
    /// Whether the group already has the subscription. Always true for lite topics, which need
    /// none.
    is_subscribed: bool,
    /// Whether the group is set to start at the latest offset but is at least as old as the topic.
    /// No message then predates the group, so the group consumes the topic from the beginning.
    is_newer_topic: bool,
    /// Whether messages are in flight for an earlier request with the same attempt id.
    is_retry: bool,
    /// Whether the response may contain messages of only one lite topic.
    one_lite_topic: bool,
    /// Whether the request has the group's fallback filter.
    is_fallback: bool,
}

impl Receive {
    /// Checks that the disk has space to log a pop, and that the group does not use client-side
    /// rebalancing, which cannot be mixed with pop.
    fn check_delivery(&self, node: &Node, caller: &RequestContext) -> Result<(), HandleError> {
        node.disk_budget.check_delivery()?;
        // A new remoting member counts as using client-side rebalancing until its first pop.
        // Members that already pop skip the check, which would otherwise reject them whenever a new
        // member has joined but not yet popped.
        let uses_pop = node.clients.client_uses_pop(&caller.client_key, &self.group);
        if !uses_pop && node.clients.uses_client_rebalance(&self.group) {
            return Err(RequestError::MixedGroup(self.group.clone()).into());
        }
        Ok(())
    }

    fn resolve_target(
        &self,
        node: &Node,
        caller: &RequestContext,
        subscription: &wire::FilterExpression,
    ) -> Result<ReceiveTarget, RequestError> {
        let topic = &self.topic;
        let group = &self.group;
        let state = node.state.read();
        let topic = state.topic(topic).ok_or_else(|| RequestError::TopicNotFound(topic.clone()))?;
        let group = state.group(group).ok_or_else(|| RequestError::GroupNotFound(group.clone()))?;
        let ids = GroupTopic::new(group.id(), topic.id());
        check_unrestricted(&state, ids)?;
        let consumer = state.consumer_states.get(&ids);
        let is_lite = topic.is_lite();
        let one_lite_topic = is_lite
            && self.check_lite_consumer(node, caller)? != Some(LiteSupport::ManyPerResponse);
        let retry_topic =
            if is_lite { None } else { state.topic(&names::retry_topic(&self.group)) };
        let checks_tags = self.client_filters_tags && !self.filter.needs_properties();
        let fallback = group.settings().fallback_filter();
        Ok(ReceiveTarget {
            ids,
            is_fallback: !fallback.is_empty()
                && !checks_tags
                && self.filter.has_expression(fallback),
            retry_ids: retry_topic.map(|retries| GroupTopic::new(ids.group, retries.id())),
            rate_max: group.settings().receive_rate_max(),
            is_lite,
            is_subscribed: is_lite
                || consumer.is_some_and(|consumer| {
                    self.holder.owner().is_some() || consumer.subscriptions.contains(subscription)
                }),
            is_newer_topic: remote_consumers::is_newer_topic(group, &topic.record),
            is_retry: consumer
                .is_some_and(|consumer| consumer.by_attempt_id.contains_key(&self.attempt_hash)),
            one_lite_topic,
        })
    }

    /// Checks that the caller is a lite consumer and uses no filter, because lite consumers select
    /// messages by lite topic name. Returns the caller's support if it is registered.
    fn check_lite_consumer(
        &self,
        node: &Node,
        caller: &RequestContext,
    ) -> Result<Option<LiteSupport>, RequestError> {
        if self.filter != Filter::All {
            let text =
                "lite topics do not support filters; subscribe to lite topics by name instead";
            return Err(RequestError::Filter(text.to_owned()));
        }
        match node.clients.options(&caller.client_key).map(|options| options.lite_support) {
            Some(LiteSupport::Unsupported) => {
                Err(RequestError::OnlyLiteConsumers(self.topic.clone()))
            }
            support => Ok(support),
        }
    }
}

/// Adds the subscription to the group. Its members share one cursor per queue, which would
/// otherwise skip the messages that match only this filter.
async fn subscribe(
    node: &Node,
    caller: &RequestContext,
    ids: GroupTopic,
    subscription: &wire::FilterExpression,
    is_newer_topic: bool,
) -> Result<(), HandleError> {
    node.memory.state.reserve_filter(&node.state.read(), &caller.client_key, ids, subscription)?;
    Box::pin(super::start::share(node, caller, ids)).await?;
    let command = Command::AddFilter(wire::AddFilter {
        group_id: ids.group.get(),
        topic_id: ids.topic.get(),
        subscription: Some(subscription.clone()),
        from_first: is_newer_topic,
        keeps_cursors: false,
    });
    // The first subscription writes a cursor for each queue.
    let queue_count =
        node.state.read().topics.get(&ids.topic).map_or(1, |topic| topic.queues.len());
    let command = command::encode(&command).with_changes(queue_count);
    node.proposer.propose_encoded(command).await?.into_result()?;
    Ok(())
}

/// One attempt to pop messages for a receive request.
struct PopAttempt<'a> {
    node: &'a Node,
    caller: &'a RequestContext,
    receive: &'a Receive,
    target: &'a ReceiveTarget,
    dispatcher: &'a Dispatcher,
    selector: &'a Selector,
    /// The client's prefetch window, if it prefetches.
    window: Option<&'a Window>,
    turn: Turn,
}

/// The outcome of one poll.
enum Polled {
    Messages(Vec<Delivered>),
    Empty,
    /// The rate limit or the memory budget is exhausted, so the request must pause for this long.
    Throttled(Duration),
    /// The client has prefetched enough messages, so the request must wait for an acknowledgement.
    WindowFull,
}

fn record_prefetched(permit: Option<WindowPermit<'_>>, messages: &[Delivered]) {
    if let Some(permit) = permit {
        permit.record_deliveries(
            messages.iter().filter_map(|message| handle::decode(&message.receipt_handle)),
        );
    }
}

impl PopAttempt<'_> {
    /// Reserves capacity in the client's prefetch window. Returns `None` if the client has none.
    fn acquire_window(&self, is_waiting: bool) -> Option<WindowPermit<'_>> {
        let Self { node, caller, receive, target, .. } = *self;
        let window = self.window?;
        let now = node.log_time();
        let state = node.state.read();
        let request = WindowRequest {
            ids: target.ids,
            client_id: &caller.client_key,
            connection: command::key_hash(&caller.address),
            count: receive.count,
            is_sequential: !receive.one_per_message_group
                && (target.is_lite || state.keeps_order(target.ids)),
            is_waiting,
            invisible_ms: (!receive.holder.is_renewed())
                .then_some(receive.invisible.as_millis() as u64),
            now,
        };
        Some(window.acquire(&state, request))
    }

    /// Pops as many available messages as the group's rate limit and the memory budget allow. If
    /// the turn needs no poll, it checks those limits but pops nothing.
    async fn poll(&self, filter_results: &mut FilterResults) -> Result<Polled, HandleError> {
        let Self { node, caller, receive, selector, .. } = *self;
        let ReceiveTarget { ids: GroupTopic { group: group_id, .. }, rate_max, .. } = *self.target;
        let permit = self.acquire_window(false);
        // A retried request gets its earlier messages again, which are already in the window.
        let count = match &permit {
            Some(permit) if !self.target.is_retry => permit.count,
            _ => receive.count,
        };
        if count == 0 {
            selector.forward_wakeup(&caller.client_key);
            return Ok(Polled::WindowFull);
        }
        let allowed = match node.rate_limiter.try_acquire_receive(group_id, rate_max, count) {
            Ok(allowed) => allowed,
            Err(pause) => return Ok(Polled::Throttled(pause.max(THROTTLE_PAUSE_MIN))),
        };
        if !caller.response_permit.has_capacity() {
            node.rate_limiter.refund_receive(group_id, rate_max, allowed, 0);
            // Another client may have the memory to take the message.
            selector.forward_wakeup(&caller.client_key);
            return Ok(Polled::Throttled(THROTTLE_PAUSE_MIN));
        }
        let popped = if self.turn.should_poll {
            self.pop_any(allowed, filter_results).await
        } else {
            Ok(Vec::new())
        };
        let count = popped.as_ref().map_or(0, Vec::len);
        node.rate_limiter.refund_receive(group_id, rate_max, allowed, count);
        let messages = popped?;
        if messages.is_empty() {
            caller.response_permit.resize(0);
            return Ok(Polled::Empty);
        }
        record_prefetched(permit, &messages);
        Ok(Polled::Messages(messages))
    }

    /// Pops up to `count` messages from the group's retry topic or, if it has none for this
    /// request, from the requested topic.
    async fn pop_any(
        &self,
        count: usize,
        filter_results: &mut FilterResults,
    ) -> Result<Vec<Delivered>, HandleError> {
        if let Some(retry_ids) = self.target.retry_ids {
            let retries = self.try_pop_retries(retry_ids, count).await?;
            if !retries.is_empty() {
                // This request may have been woken for a message of the requested topic.
                self.selector.wake_next(&self.caller.client_key);
                return Ok(retries);
            }
            if retry_ids == self.target.ids {
                return Ok(retries);
            }
        }
        self.try_pop(count, filter_results).await
    }
}

/// Records that these deliveries have reached their client, so that the broker renews them while
/// the client is alive. The leader does not renew an unconfirmed delivery.
pub(crate) fn confirm_deliveries(node: &Node, receipt_handles: &[String]) {
    let term = node.leading_term();
    for receipt in own_receipts(node, receipt_handles) {
        node.dispatchers.confirm(term, receipt);
    }
}

/// Decodes receipt handles, except the handles of another broker group for a moved topic.
fn own_receipts(node: &Node, receipt_handles: &[String]) -> impl Iterator<Item = wire::Receipt> {
    let receipts = receipt_handles.iter().filter_map(|text| handle::decode_with_issuer(text));
    receipts
        .filter_map(|(receipt, issuer)| (issuer == node.raft.broker_group_id()).then_some(receipt))
}

/// Records that the leader passed these deliveries to a follower, which confirms them once it has
/// sent them to their client. Until then, they stay reserved for that client for a limited time.
pub(crate) fn record_forwarded_deliveries(node: &Node, receipt_handles: &[String]) {
    let Some(term) = node.leading_term() else { return };
    for receipt in own_receipts(node, receipt_handles) {
        let dispatcher = node.dispatchers.get_or_create(term, receipt.ids());
        dispatcher.record_progress(&receipt, DeliveryProgress::Forwarded);
    }
}

#[cfg(test)]
mod dealing_tests;
#[cfg(test)]
pub(super) mod tests;

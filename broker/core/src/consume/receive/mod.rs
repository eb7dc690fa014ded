//! Pop consumption: selects messages, commits their pop, reads the bodies and delivers them. A
//! request long-polls while no message is available.
//!
//! A request passes through three stages:
//!
//! 1. [`Receive::handle`] runs the long-polling loop, which makes one `PopAttempt` per poll.
//! 2. `pop` selects messages and waits until their pop is committed.
//! 3. `deliver` reads the message bodies and builds the response.
//!
//! Before the second stage, `retries` checks for messages that remoting consumers of the group have
//! sent back. Between two polls, `wait` lets the request take messages as they are sent.
//!
//! Invariant: no message is delivered before its pop is committed, so attempt counts and invisible
//! times survive a leader change.

mod deliver;
mod pop;
mod retries;
mod wait;

use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::ids::GroupTopic;
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::ProposeError;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::Instant;

use self::wait::Wakeup;
use super::{QueuedMessage, check_unrestricted, long_poll_timeout};
use crate::clients::LiteSupport;
use crate::dispatch::{DeliveryProgress, Demand, Dispatcher, FilterResults, Selector};
use crate::node::{Node, remote_consumers};
use crate::request::{
    AutoCreation, BrokerRequest, HandleError, RequestContext, RequestError, Resources, handle,
};
use raftmq_filter::Filter;
use raftmq_state::command::{self, Command};

/// The maximum interval between polls of a waiting receive request. New messages wake it earlier.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A waiting request skips its periodic poll if another request with the same filter has polled
/// within this window.
const POLL_DEDUP_WINDOW: Duration = Duration::from_millis(250);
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
    /// The maximum number of messages, from 1 to 32.
    pub count: usize,
    /// The maximum time to wait for the first message.
    pub wait: Duration,
    /// The time for which the popped messages are hidden from the rest of the group.
    pub invisible: Duration,
    /// Whether the broker keeps the messages invisible while the caller is alive.
    pub renew: bool,
    /// The hash of the attempt id, which identifies retries of this request, or 0 if there is none.
    pub attempt_hash: u64,
    /// Whether the response may hold only one message per message group, because the client
    /// continues with the next message of a response after one fails.
    #[serde(rename = "one_of_each_group")]
    pub one_per_message_group: bool,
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
}

#[tonic::async_trait]
impl BrokerRequest for Receive {
    const NAME: &'static str = "receive";
    const AUTO_CREATE: AutoCreation = AutoCreation::Everything;
    type Response = Vec<Delivered>;

    fn resources(&self) -> Resources<'_> {
        Resources::topic_and_group(&self.topic, &self.group)
    }

    fn decoded_bytes(&self) -> usize {
        self.filter.bytes()
    }

    fn empty_response(&self) -> Option<Vec<Delivered>> {
        Some(Vec::new())
    }

    fn receipt_handles(&self, response: &Vec<Delivered>) -> Vec<String> {
        let response = response.iter().filter(|_| self.renew);
        response.map(|delivered| delivered.receipt_handle.clone()).collect()
    }

    async fn handle(
        &self,
        node: &Node,
        caller: &RequestContext,
    ) -> Result<Vec<Delivered>, HandleError> {
        let term = node.leading_term().ok_or(ProposeError::NotLeader)?;
        let started = Instant::now();
        let poll_deadline = started + long_poll_timeout(caller, self.wait);
        let subscription = self.filter.subscription();
        let mut waiter_permit = None;
        let mut guard = EndGuard { client_id: &caller.client_key, selector: None };
        let mut filter_results = FilterResults::default();
        // Whether the last poll found nothing and no wakeup has arrived since.
        let mut is_idle = false;
        loop {
            self.check_delivery(node, caller)?;
            let target = &self.resolve_target(node, caller, &subscription)?;
            let ids = target.ids;
            if waiter_permit.as_ref().is_some_and(|(permit_ids, _)| *permit_ids != ids) {
                // The topic was recreated, so the cached results refer to other messages.
                filter_results = FilterResults::default();
            }
            if !target.is_subscribed {
                subscribe(node, caller, ids, &subscription, target.is_newer_topic).await?;
            }
            let dispatcher = &*node.dispatchers.get_or_create(term, ids);
            let selector = &*guard.selector.insert(dispatcher.selector(target.is_lite));
            let notifier = selector.register(&caller.client_key, &subscription);
            let arrived = notifier.notified();
            let should_poll =
                !is_idle || target.is_retry || selector.should_poll(&notifier, POLL_DEDUP_WINDOW);
            let attempt = PopAttempt { node, caller, receive: self, target, dispatcher, selector };
            let pause = match attempt.poll(should_poll, &notifier, &mut filter_results).await? {
                Polled::Messages(messages) => return Ok(messages),
                Polled::Empty => None,
                Polled::Throttled(pause) => Some(pause),
            };
            let now = Instant::now();
            if now >= poll_deadline {
                return Ok(Vec::new());
            }
            if waiter_permit.as_ref().is_none_or(|(permit_ids, _)| *permit_ids != ids)
                && let Some(permit) = selector.acquire_waiter_permit(&self.group, &self.topic)?
            {
                waiter_permit = Some((ids, permit));
            }
            // A lite topic message wakes subscribers until it reaches one with a waiting request.
            // The dispatcher recognizes such a subscriber by the weak count of its notifier.
            let _waiting_marker = pause.is_none().then(|| Arc::downgrade(&notifier));
            let next_poll = poll_deadline.min(now + pause.unwrap_or(POLL_INTERVAL));
            // The final poll before the timeout is never skipped.
            let may_skip_poll = pause.is_none() && next_poll < poll_deadline;
            let event = async {
                tokio::select! {
                    // A throttled request ignores wakeups, because it cannot take the message.
                    () = arrived, if pause.is_none() => Wakeup::Notified,
                    () = tokio::time::sleep_until(next_poll) => Wakeup::Timer,
                    () = node.wait_for_leadership_loss(term) => Wakeup::LeadershipLost,
                }
            };
            let demand = pause.is_none().then_some(Demand::Waiting(started));
            is_idle = match attempt.wait(demand, &notifier, event).await? {
                (_, messages) if !messages.is_empty() => return Ok(messages),
                (Wakeup::Notified, _) => false,
                (Wakeup::Timer, _) => may_skip_poll,
                (Wakeup::LeadershipLost, _) => {
                    return Err(HandleError::RetryOnLeader(ProposeError::NotLeader));
                }
            };
        }
    }
}

/// Passes a receive request's unhandled lite topic wakeups to other subscribers when the request
/// ends, even if it is cancelled because its client disconnected.
struct EndGuard<'a> {
    client_id: &'a str,
    /// The handle to the dispatcher (which assigns messages to requests) used by the latest poll.
    selector: Option<Selector>,
}

impl Drop for EndGuard<'_> {
    fn drop(&mut self) {
        if let Some(selector) = &self.selector {
            selector.end_request(self.client_id);
        }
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
        subscription: &wire::Subscription,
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
        let retry_topic = state.topic(&names::retry_topic(&self.group)).filter(|_| !is_lite);
        Ok(ReceiveTarget {
            ids,
            retry_ids: retry_topic.map(|retries| GroupTopic::new(ids.group, retries.id())),
            rate_max: group.settings().receive_rate_max(),
            is_lite,
            is_subscribed: is_lite
                || consumer.is_some_and(|consumer| consumer.subscriptions.contains(subscription)),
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
    subscription: &wire::Subscription,
    is_newer_topic: bool,
) -> Result<(), HandleError> {
    node.memory.state.reserve_filter(&node.state.read(), &caller.client_key, ids, subscription)?;
    let command = Command::Subscribe(wire::Subscribe {
        group_id: ids.group.get(),
        topic_id: ids.topic.get(),
        subscription: Some(subscription.clone()),
        from_first: is_newer_topic,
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
}

/// The outcome of one poll.
enum Polled {
    Messages(Vec<Delivered>),
    Empty,
    /// The rate limit or the memory budget is exhausted, so the request must pause for this long.
    Throttled(Duration),
}

impl PopAttempt<'_> {
    /// Pops as many available messages as the group's rate limit and the memory budget allow. If
    /// `should_poll` is `false`, it checks those limits but pops nothing.
    async fn poll(
        &self,
        should_poll: bool,
        notifier: &Notify,
        filter_results: &mut FilterResults,
    ) -> Result<Polled, HandleError> {
        let Self { node, caller, receive, selector, .. } = *self;
        let ReceiveTarget { ids: GroupTopic { group: group_id, .. }, rate_max, .. } = *self.target;
        let allowed = match node.rate_limiter.try_acquire_receive(group_id, rate_max, receive.count)
        {
            Ok(allowed) => allowed,
            Err(pause) => return Ok(Polled::Throttled(pause.max(THROTTLE_PAUSE_MIN))),
        };
        if !caller.response_permit.has_capacity() {
            node.rate_limiter.refund_receive(group_id, rate_max, allowed, 0);
            // Another client may have the memory to take the message.
            selector.forward_wakeup(&caller.client_key, notifier);
            return Ok(Polled::Throttled(THROTTLE_PAUSE_MIN));
        }
        let popped =
            if should_poll { self.pop_any(allowed, filter_results).await } else { Ok(Vec::new()) };
        let count = popped.as_ref().map_or(0, Vec::len);
        node.rate_limiter.refund_receive(group_id, rate_max, allowed, count);
        let messages = popped?;
        if messages.is_empty() {
            caller.response_permit.resize(0);
            return Ok(Polled::Empty);
        }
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

/// Confirms the deliveries of a response that the client's connection has just taken, unless the
/// request's `deadline` has passed. The client has then given up and discards the response, for
/// example because this node was frozen.
pub fn confirm_response(node: &Node, receipt_handles: &[String], deadline: Instant) {
    if Instant::now() < deadline {
        confirm_deliveries(node, receipt_handles);
    }
}

/// Records that these deliveries were sent to their client, so that the broker renews them while
/// the client is alive. The leader does not renew an unconfirmed delivery.
pub(crate) fn confirm_deliveries(node: &Node, receipt_handles: &[String]) {
    let term = node.leading_term();
    let receipts = receipt_handles.iter().filter_map(|text| handle::decode_with_issuer(text));
    // The receipts of a topic that has moved refer to the log of another broker group.
    for (receipt, _) in receipts.filter(|(_, issuer)| *issuer == node.raft.broker_group_id()) {
        node.dispatchers.confirm(term, receipt);
    }
}

/// Records that the leader passed these deliveries to a follower, which confirms them once it has
/// sent them to their client. Until then, they stay reserved for that client for a limited time.
pub(crate) fn record_forwarded_deliveries(node: &Node, receipt_handles: &[String]) {
    let Some(term) = node.leading_term() else { return };
    for receipt in receipt_handles.iter().filter_map(|text| handle::decode(text)) {
        let dispatcher = node.dispatchers.get_or_create(term, receipt.ids());
        dispatcher.record_progress(&receipt, DeliveryProgress::Forwarded);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use futures::FutureExt;
    use raftmq_proto::ids::{GroupId, QueueId, QueueOffset, TopicId, TopicQueue};
    use raftmq_proto::raftmq::Encoding;

    use super::*;
    use crate::log::Record;
    use crate::node::test_util::{
        occupy_blocking_thread, single_node_fixture, with_one_blocking_thread,
    };
    use raftmq_state::command::{NewMessage, Send};
    use raftmq_state::{CommandReply, TailIndexCache};

    /// Creates consumer group `g`, and topic `t` with these messages in its only queue.
    pub async fn fill(node: &Node, fifo: bool, messages: Vec<NewMessage>) {
        node.wait_for_leadership().await;
        let topic =
            wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
        let group = wire::CreateGroup {
            name: "g".to_owned(),
            settings: Some(wire::GroupSettings { fifo: Some(fifo), ..Default::default() }),
        };
        for command in [
            Command::CreateTopic(topic),
            Command::CreateGroup(group),
            Command::Send(Send { topic_id: TopicId(1), messages }),
        ] {
            let reply = node.proposer.propose(&command).await.unwrap();
            assert!(!matches!(reply, CommandReply::Rejected(_)), "{reply:?}");
        }
    }

    /// Deletes topic `t` and recreates it with these messages.
    pub(crate) async fn recreate_topic(node: &Node, messages: Vec<NewMessage>) {
        let topic = "t".to_owned();
        let delete = wire::DeleteTopic { name: topic.clone() };
        let create = wire::CreateTopic { name: topic, queue_count: 1, ..Default::default() };
        for command in [
            Command::DeleteTopic(delete),
            Command::CreateTopic(create),
            Command::Send(Send { topic_id: TopicId(2), messages }),
        ] {
            let reply = node.proposer.propose(&command).await.unwrap();
            assert!(!matches!(reply, CommandReply::Rejected(_)), "{reply:?}");
        }
    }

    fn receive(count: usize) -> Receive {
        Receive {
            topic: "t".to_owned(),
            group: "g".to_owned(),
            filter: Filter::All,
            count,
            wait: Duration::ZERO,
            invisible: Duration::from_secs(30),
            renew: false,
            attempt_hash: 0,
            one_per_message_group: false,
            message_bytes_max: None,
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn unreadable_message_blocks_the_rest_of_its_message_group() {
        let (node, raft, _directory) = single_node_fixture().await;
        let message =
            |message_id: &'static str, message_group_hash, record: &'static [u8]| NewMessage {
                message_group_hash,
                message_id: message_id.into(),
                record: record.into(),
                ..NewMessage::default()
            };
        // The byte 0xff is not a valid record.
        let messages = vec![
            message("unreadable", 7, b"\xff"),
            message("next", 7, b""),
            message("other", 8, b""),
        ];
        fill(&node, true, messages).await;
        let received = receive(32).handle(&node, &RequestContext::for_test(&node)).await.unwrap();
        assert_eq!(
            received.iter().map(|delivered| delivered.placed.offset.get()).collect::<Vec<_>>(),
            [2]
        );
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn oversized_message_does_not_block_the_rest_of_the_response() {
        let (node, raft, _directory) = single_node_fixture().await;
        let message = |message_id: &'static str, message: wire::Message| {
            let record = Record::new(message).bytes().clone();
            NewMessage { message_id: message_id.into(), record, ..NewMessage::default() }
        };
        let plain =
            |length| wire::Message { body: vec![0; length].into(), ..wire::Message::default() };
        let body_encoding = Encoding::Zlib.into();
        let compressed = wire::Message { body_encoding, uncompressed_bytes: 4 << 20, ..plain(9) };
        let messages = vec![
            message("small", plain(1)),
            message("compressed", compressed),
            message("large", plain(4 << 20)),
        ];
        fill(&node, false, messages).await;
        for (group, message_bytes_max, expected) in
            [("g", Some((4 << 20) - 100), vec![0]), ("unlimited", None, vec![0, 1, 2])]
        {
            let create = wire::CreateGroup { name: group.to_owned(), ..Default::default() };
            node.proposer.propose(&Command::CreateGroup(create)).await.unwrap();
            let receive = Receive { group: group.to_owned(), message_bytes_max, ..receive(32) };
            let caller = RequestContext::for_test(&node);
            let received = receive.handle(&node, &caller).await.unwrap();
            let offsets: Vec<_> =
                received.iter().map(|delivered| delivered.placed.offset.get()).collect();
            assert_eq!(offsets, expected, "{group}");
        }
        raft.shutdown().await;
    }

    /// A retry with the same attempt id gets the same messages, without a new delivery attempt.
    #[tokio::test(flavor = "multi_thread")]
    async fn push_consumer_gets_the_messages_of_a_lost_response_again() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node, false, vec![NewMessage { message_id: "1".into(), ..Default::default() }]).await;
        let receive = Receive { renew: true, attempt_hash: 7, ..receive(1) };
        for _ in 0..2 {
            let received = receive.handle(&node, &RequestContext::for_test(&node)).await.unwrap();
            assert_eq!(received.iter().map(|delivered| delivered.attempt).collect::<Vec<_>>(), [1]);
        }
        raft.shutdown().await;
    }

    /// A consumer that got an empty response may retry with the same attempt id.
    #[tokio::test(flavor = "multi_thread")]
    async fn unreadable_message_does_not_block_retries_with_the_same_attempt_id() {
        let (node, raft, _directory) = single_node_fixture().await;
        let message = |message_id: &'static str, record: &'static [u8]| NewMessage {
            message_id: message_id.into(),
            record: record.into(),
            ..NewMessage::default()
        };
        // The byte 0xff is not a valid record.
        let messages = vec![message("unreadable", b"\xff"), message("other", b"")];
        fill(&node, true, messages).await;
        let wait = Duration::from_secs(9);
        let receive = Receive { attempt_hash: 7, wait, ..receive(1) };
        let received = receive.handle(&node, &RequestContext::for_test(&node)).await.unwrap();
        assert_eq!(
            received.iter().map(|delivered| delivered.placed.offset.get()).collect::<Vec<_>>(),
            [1]
        );
        raft.shutdown().await;
    }

    fn send(message_id: u64) -> Command {
        let message =
            NewMessage { message_id: message_id.to_string().into(), ..Default::default() };
        Command::Send(Send { topic_id: TopicId(1), messages: vec![message] })
    }

    /// Sends a message once `count` requests are registered for an early pop. Returns the log index
    /// of its entry.
    async fn send_to_waiting(node: &Node, count: usize, message_id: u64) -> u64 {
        while node.dispatchers.early_pops.count() < count {
            tokio::task::yield_now().await;
        }
        node.proposer.propose(&send(message_id)).await.unwrap();
        let end = node.state.read().topics[&TopicId(1)].queues[0].max;
        let entry = node.index_entry(TopicId(1), QueueId(0), end.saturating_sub(1)).await;
        entry.unwrap().log_index.get()
    }

    /// Returns the offset of each message and the log index of its pop.
    fn pops(received: Result<Vec<Delivered>, HandleError>) -> Vec<(u64, u64)> {
        let received = received.unwrap();
        let receipts = received.iter().map(|one| handle::decode(&one.receipt_handle).unwrap());
        receipts
            .map(|receipt| (receipt.offset, receipt.nonce / command::COMMANDS_MAX as u64))
            .collect()
    }

    /// Creates topic `t` with the message 0, which the consumer groups `g` and `h` then receive.
    /// Returns a long-polling request for each group.
    async fn catch_up(node: &Node) -> [Receive; 2] {
        fill(node, false, vec![NewMessage { message_id: "0".into(), ..Default::default() }]).await;
        let group = wire::CreateGroup { name: "h".to_owned(), ..Default::default() };
        node.proposer.propose(&Command::CreateGroup(group)).await.unwrap();
        let wait = Duration::from_secs(60);
        let invisible = Duration::from_secs(600);
        let receives = ["g", "h"].map(|group| Receive {
            group: group.to_owned(),
            wait,
            invisible,
            ..receive(32)
        });
        for receive in &receives {
            assert_eq!(pops(receive.handle(node, &RequestContext::for_test(node)).await).len(), 1);
        }
        receives
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn message_for_waiting_consumers_takes_one_log_entry() {
        let (node, raft, _directory) = single_node_fixture().await;
        let [one, other] = catch_up(&node).await;
        let mut indexes = Vec::new();
        for offset in 1..=20 {
            let caller = RequestContext::for_test(&node);
            let (first, second, index) = tokio::join!(
                one.handle(&node, &caller),
                other.handle(&node, &caller),
                send_to_waiting(&node, 2, offset),
            );
            assert_eq!([pops(first), pops(second)], [[(offset, index)]; 2]);
            indexes.push(index);
        }
        // Raft may add a few entries of its own, such as a membership change.
        assert!(indexes[19] - indexes[0] < 24, "{indexes:?}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn waiting_receive_continues_after_a_duplicate_send() {
        let (node, raft, _directory) = single_node_fixture().await;
        let [receive, _] = catch_up(&node).await;
        let caller = RequestContext::for_test(&node);
        let sends = async {
            send_to_waiting(&node, 1, 0).await;
            send_to_waiting(&node, 1, 1).await
        };
        let (received, index) = tokio::join!(receive.handle(&node, &caller), sends);
        assert_eq!(pops(received), [(1, index)]);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn cancelled_long_poll_takes_no_message() {
        let (node, raft, _directory) = single_node_fixture().await;
        let [receive, _] = catch_up(&node).await;
        let caller = RequestContext::for_test(&node);
        let registered = async {
            while node.dispatchers.early_pops.count() == 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            received = receive.handle(&node, &caller) => panic!("ended early: {received:?}"),
            () = registered => (),
        }
        let index = send_to_waiting(&node, 0, 1).await;
        let popped = pops(receive.handle(&node, &caller).await);
        assert!(matches!(popped[..], [(1, pop_index)] if pop_index > index), "{popped:?}");
        raft.shutdown().await;
    }

    /// Blocks all threads that read from disk until the returned guard is dropped.
    fn block_reads(node: &Node) -> impl Sized {
        let (release, waiting) = std::sync::mpsc::channel::<()>();
        let waiting = Arc::new(std::sync::Mutex::new(waiting));
        let mut reads: Vec<_> = (0..100)
            .map(|_| {
                let waiting = waiting.clone();
                Box::pin(node.raft.query_state(move |_| waiting.lock().unwrap().recv().is_ok()))
            })
            .collect();
        assert!(reads.iter_mut().all(|read| read.as_mut().now_or_never().is_none()));
        (release, reads)
    }

    /// If the pop of a cancelled receive never completed, later receives of the FIFO group would
    /// wait for it forever.
    #[tokio::test(flavor = "multi_thread")]
    async fn pop_completes_after_its_receive_is_cancelled() {
        let (node, raft, _directory) = single_node_fixture().await;
        let message = |message_group_hash: u64| NewMessage {
            message_group_hash,
            message_id: message_group_hash.to_string().into(),
            ..NewMessage::default()
        };
        fill(&node, true, (1..4).map(message).collect()).await;
        let receive = receive(1);
        let caller = RequestContext::for_test(&node);
        // The first receive also registers the subscription.
        assert_eq!(receive.handle(&node, &caller).await.unwrap().len(), 1);
        // Block the replica thread, so that the pop cannot complete before the cancellation.
        let (release, released) = std::sync::mpsc::channel::<()>();
        let (blocking, blocked) = tokio::sync::oneshot::channel();
        node.raft.spawn_on_replica_thread(async move {
            blocking.send(()).unwrap();
            released.recv().unwrap_err();
        });
        blocked.await.unwrap();
        assert!(receive.handle(&node, &caller).now_or_never().is_none());
        drop(release);
        // This command is applied after the cancelled pop.
        let group = wire::CreateGroup { name: "other".to_owned(), ..Default::default() };
        node.proposer.propose(&Command::CreateGroup(group)).await.unwrap();
        let receive = Receive { wait: Duration::from_secs(9), ..receive };
        let received = receive.handle(&node, &caller).await.unwrap();
        assert_eq!(
            received.iter().map(|delivered| delivered.placed.offset.get()).collect::<Vec<_>>(),
            [2]
        );
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn receive_fails_as_unavailable_when_the_read_times_out() {
        let (node, raft, _directory) = single_node_fixture().await;
        // The record is too large to be cached in memory.
        let record = vec![0; 32 << 20].into();
        fill(&node, false, vec![NewMessage { record, ..NewMessage::default() }]).await;
        let reads = block_reads(&node);
        let group = wire::CreateGroup { name: "other".to_owned(), ..Default::default() };
        node.proposer.propose(&Command::CreateGroup(group)).await.unwrap();
        let invisible = Duration::from_millis(100);
        let short = Receive { group: "other".to_owned(), invisible, ..receive(1) };
        for (receive, remaining) in [(receive(1), 0), (short, 60)] {
            let deadline = Instant::now() + Duration::from_secs(remaining);
            let caller = RequestContext { deadline, ..RequestContext::for_test(&node) };
            let received = receive.handle(&node, &caller);
            let received = tokio::time::timeout(Duration::from_secs(30), received).await;
            let received = received.expect("the read must time out before the message is visible");
            let is_rejected =
                matches!(received, Err(HandleError::Rejected(RequestError::Unavailable(_))));
            assert!(is_rejected, "{received:?}");
        }
        drop(reads);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn long_poll_that_ends_during_a_disk_read_returns_empty() {
        let (node, raft, _directory) = single_node_fixture().await;
        // The record is too large to be cached in memory.
        let record = vec![0; 32 << 20].into();
        fill(&node, false, vec![NewMessage { record, ..NewMessage::default() }]).await;
        let reads = block_reads(&node);
        let receive = Receive { wait: Duration::from_secs(20), ..receive(1) };
        let deadline = Instant::now() + crate::consume::RESPONSE_MARGIN;
        let caller = RequestContext { deadline, ..RequestContext::for_test(&node) };
        assert!(receive.handle(&node, &caller).await.unwrap().is_empty());
        drop(reads);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sql_filter_is_not_blocked_by_reads_for_another_topic() {
        let (node, raft, _directory) = single_node_fixture().await;
        // The record is too large to be cached in memory.
        let record = vec![0; 32 << 20].into();
        fill(&node, false, vec![NewMessage { record, ..NewMessage::default() }]).await;
        let topic =
            wire::CreateTopic { name: "u".to_owned(), queue_count: 1, ..Default::default() };
        let properties = [("a".to_owned(), "1".to_owned())].into();
        let matching = Record::new(wire::Message { properties, ..Default::default() });
        let matching = NewMessage { record: matching.bytes().clone(), ..NewMessage::default() };
        let send = Send { topic_id: TopicId(2), messages: vec![matching] };
        for command in [Command::CreateTopic(topic), Command::Send(send)] {
            node.proposer.propose(&command).await.unwrap();
        }
        let reads = block_reads(&node);
        let filter = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        let slow = Receive { filter, ..receive(1) };
        let quick = Receive { topic: "u".to_owned(), filter: slow.filter.clone(), ..receive(1) };
        let callers = ["slow", "quick"].map(|client_id| RequestContext {
            response_permit: node.memory.response_permit(client_id, ""),
            ..RequestContext::for_test(&node)
        });
        let mut reading = Box::pin(slow.handle(&node, &callers[0]));
        let begun = async {
            while node.memory.response_bytes() == 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            received = &mut reading => panic!("completed although reads are blocked: {received:?}"),
            () = begun => (),
        }
        let received = quick.handle(&node, &callers[1]);
        let received = tokio::time::timeout(Duration::from_secs(30), received).await;
        assert_eq!(received.expect("the receive must not wait for the disk").unwrap().len(), 1);
        drop((reading, reads));
        raft.shutdown().await;
    }

    /// The evaluation keeps running after the cancellation. If it released its permit, a consumer
    /// that keeps cancelling receives could occupy every CPU core.
    #[test]
    fn filter_evaluation_keeps_its_permit_after_the_receive_is_cancelled() {
        with_one_blocking_thread(async {
            let (node, raft, _directory) = single_node_fixture().await;
            fill(&node, false, vec![NewMessage::default()]).await;
            let busy = occupy_blocking_thread();
            let filter = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
            let receive = Receive { filter, ..receive(1) };
            let caller = RequestContext::for_test(&node);
            let dispatcher = node.dispatchers.get_or_create(
                node.wait_for_leadership().await,
                GroupTopic::new(GroupId(1), TopicId(1)),
            );
            let evaluating = async {
                while dispatcher.filter_permit.available_permits() > 0 {
                    tokio::task::yield_now().await;
                }
            };
            tokio::select! {
                received = receive.handle(&node, &caller) => panic!("ended early: {received:?}"),
                () = evaluating => (),
            }
            assert_eq!(dispatcher.filter_permit.available_permits(), 0);
            busy.release().await;
            raft.shutdown().await;
        });
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn filter_results_are_discarded_when_the_topic_is_recreated() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node, false, vec![NewMessage::default()]).await;
        let filter = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        let receive = Receive { filter, wait: Duration::from_secs(5), ..receive(1) };
        let caller = RequestContext::for_test(&node);
        let mut receiving = Box::pin(receive.handle(&node, &caller));
        let cursor = || {
            Some(
                node.state
                    .read()
                    .consumer_states
                    .get(&GroupTopic::new(GroupId(1), TopicId(1)))?
                    .cursor(QueueId(0))?
                    .next_offset,
            )
        };
        let passed = async {
            while cursor() != Some(QueueOffset(1)) {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            received = &mut receiving => panic!("the first message must not match: {received:?}"),
            () = passed => (),
        }

        let properties = [("a".to_owned(), "1".to_owned())].into();
        let matching = Record::new(wire::Message { properties, ..Default::default() });
        let matching = NewMessage { record: matching.bytes().clone(), ..NewMessage::default() };
        recreate_topic(&node, vec![matching]).await;
        node.dispatchers.wake_dispatcher(GroupTopic::new(GroupId(1), TopicId(1)));
        assert_eq!(receiving.await.unwrap().len(), 1);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn group_starting_at_latest_consumes_all_of_a_newer_topic() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let start = Some(wire::Start { kind: wire::start::Kind::Latest.into(), timestamp_ms: 0 });
        let group = wire::CreateGroup {
            name: "last".to_owned(),
            settings: Some(wire::GroupSettings { start, ..Default::default() }),
        };
        node.proposer.propose(&Command::CreateGroup(group)).await.unwrap();
        fill(&node, false, vec![NewMessage { message_id: "1".into(), ..Default::default() }]).await;
        let receive = Receive { group: "last".to_owned(), ..receive(32) };
        let received = receive.handle(&node, &RequestContext::for_test(&node)).await.unwrap();
        assert_eq!(received.len(), 1);
        raft.shutdown().await;
    }

    /// Creates the parent topic `lite` (id 2), subscribes clients `c` and `d` to its lite topic 9,
    /// and returns the dispatcher.
    async fn subscribe_two(node: &Node) -> Arc<Dispatcher> {
        fill(node, false, vec![NewMessage::default()]).await;
        let name = "lite".to_owned();
        let message_types = vec![wire::MessageType::Lite.into()];
        let topic = wire::CreateTopic {
            name,
            settings: Some(wire::TopicSettings { message_types, ..Default::default() }),
            ..Default::default()
        };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        {
            // Change the state directly, because a command would wake the subscribers.
            let consumptions = &mut node.state.write().consumer_states;
            consumptions.get_or_insert(GroupTopic::new(GroupId(1), TopicId(2)));
            for client_id in ["c", "d"] {
                consumptions.subscribe_lite(
                    GroupTopic::new(GroupId(1), TopicId(2)),
                    client_id,
                    QueueId(9),
                );
            }
        }
        node.dispatchers.get_or_create(
            node.wait_for_leadership().await,
            GroupTopic::new(GroupId(1), TopicId(2)),
        )
    }

    /// Returns the notifiers of clients `c` and `d`.
    fn register_two(selector: &Selector) -> [Arc<Notify>; 2] {
        ["c", "d"].map(|client_id| selector.register(client_id, &Filter::All.subscription()))
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn client_over_its_memory_budget_forwards_lite_wakeups() {
        let (node, raft, _directory) = single_node_fixture().await;
        let dispatcher = subscribe_two(&node).await;
        let selector = dispatcher.selector(true);
        let notifiers = register_two(&selector);
        let _waiting = notifiers.each_ref().map(Arc::downgrade);
        node.dispatchers.wake_lite(&node.state, &[TopicQueue::new(TopicId(2), QueueId(9))]);

        let receive = Receive { topic: "lite".to_owned(), ..receive(1) };
        let caller = RequestContext::for_test(&node);
        caller.response_permit.resize(32 << 20);
        let target = receive.resolve_target(&node, &caller, &Filter::All.subscription()).unwrap();
        let attempt = PopAttempt {
            node: &node,
            caller: &caller,
            receive: &receive,
            target: &target,
            dispatcher: &dispatcher,
            selector: &selector,
        };
        assert!(attempt.try_pop(1, &mut FilterResults::default()).await.unwrap().is_empty());
        assert!(notifiers[1].notified().now_or_never().is_some());
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn cancelled_receive_forwards_lite_wakeups() {
        let (node, raft, _directory) = single_node_fixture().await;
        let dispatcher = subscribe_two(&node).await;
        let [going, staying] = register_two(&dispatcher.selector(true));
        let _waiting = Arc::downgrade(&staying);
        let wait = Duration::from_secs(5);
        let receive = Receive { topic: "lite".to_owned(), wait, ..receive(1) };
        let caller = RequestContext::for_test(&node);
        let mut receiving = Box::pin(receive.handle(&node, &caller));
        let waits = async {
            while Arc::weak_count(&going) == 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            received = &mut receiving => panic!("there is no message: {received:?}"),
            () = waits => (),
        }
        node.dispatchers.wake_lite(&node.state, &[TopicQueue::new(TopicId(2), QueueId(9))]);
        assert!(staying.notified().now_or_never().is_none(), "only one subscriber is woken");
        drop(receiving);
        assert!(staying.notified().now_or_never().is_some());
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn backlog_receives_share_read_ahead_index_entries() {
        let (node, raft, _directory) = single_node_fixture().await;
        let message =
            |id: u64| NewMessage { message_id: id.to_string().into(), ..NewMessage::default() };
        fill(&node, false, (0..14).map(message).collect()).await;
        // Empty the in-memory index, as after a restart.
        node.state.write().index_cache = TailIndexCache::default();
        let receive = receive(1);
        let caller = RequestContext::for_test(&node);
        let dispatcher = node.dispatchers.get_or_create(
            node.wait_for_leadership().await,
            GroupTopic::new(GroupId(1), TopicId(1)),
        );
        for offset in 0..14 {
            // Three reads fetch 2, 4 and 8 index entries. The test then holds the permit for index
            // reads, so a receive that needed a fourth read would time out.
            let _permit = (offset > 6).then(|| dispatcher.index_read_permit.try_acquire().unwrap());
            let received = receive.handle(&node, &caller);
            let received = tokio::time::timeout(Duration::from_secs(30), received).await;
            let received = received.expect("the receive must use the read-ahead").unwrap();
            assert_eq!(
                received.iter().map(|delivered| delivered.placed.offset.get()).collect::<Vec<_>>(),
                [offset]
            );
        }
        raft.shutdown().await;
    }
}

//! Pop consumption: selects messages, commits their pop, reads the bodies and delivers them. A
//! request long-polls while no message is available.
//!
//! Invariant: no message is delivered before its pop is committed, so attempt counts and invisible
//! times survive a leader change.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Context;
use std::task::Poll;
use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::Encoding;
use raftmq_raft_store::ProposeError;
use raftmq_raft_store::commit_log::ReadError;
use raftmq_raft_store::state::StateStore;
use serde::Deserialize;
use serde::Serialize;
use tokio::time::Instant;

use super::QueuedMessage;
use super::long_poll_timeout;
use super::map_read_error;
use crate::clients::ClientKind;
use crate::dispatch::CacheMiss;
use crate::dispatch::Dispatcher;
use crate::dispatch::FilterResults;
use crate::dispatch::IndexCache;
use crate::dispatch::IndexEntries;
use crate::dispatch::PendingFilter;
use crate::dispatch::PendingPop;
use crate::dispatch::SelectOutcome;
use crate::dispatch::SelectQuery;
use crate::dispatch::is_quick;
use crate::dispatch::long_filter_bytes;
use crate::log::Record;
use crate::log::clock;
use crate::node::Node;
use crate::request::BrokerRequest;
use crate::request::HandleError;
use crate::request::RequestContext;
use crate::request::RequestError;
use crate::request::Resources;
use crate::request::compression;
use crate::request::handle;
use raftmq_filter::Filter;
use raftmq_state::ApplyError;
use raftmq_state::CommandReply;
use raftmq_state::IndexEntry;
use raftmq_state::Popped;
use raftmq_state::Topic;
use raftmq_state::command;
use raftmq_state::command::Command;

/// The maximum interval between polls of a waiting receive request. New messages wake it earlier.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A waiting request skips its periodic poll if another request with the same filter has polled
/// within this window.
const POLL_DEDUP_WINDOW: Duration = Duration::from_millis(250);
/// The minimum pause of a request whose group or client is throttled. The rate limiter accumulates
/// up to one second of tokens, so the group still reaches its allowed rate.
pub(super) const THROTTLE_PAUSE_MIN: Duration = Duration::from_millis(100);
/// The delay before a message that could not be read or filtered is delivered again.
const POSTPONE_DELAY: Duration = Duration::from_secs(2);
/// The time before the deadline at which a request stops waiting for message bodies, so that it can
/// still postpone the deliveries.
const POSTPONE_MARGIN: Duration = Duration::from_millis(165);
/// The time above which reading the messages of one response counts as slow. A healthy disk may
/// need up to this long.
const SLOW_READ_THRESHOLD: Duration = Duration::from_secs(1);
/// The client languages that accept at most 4 MiB per message, the default of gRPC libraries.
const LIMITED_LANGUAGES: [&str; 4] = ["DOTNET", "HTTP", "NODE_JS", "RUST"];
/// The maximum uncompressed record size for clients with the 4 MiB limit. A response adds at least
/// 100 bytes to the record.
const LIMITED_MESSAGE_BYTES_MAX: usize = (4 << 20) - 100;
/// The error text for messages that the object store or a slow disk did not return in time.
const READ_TIMEOUT_ERROR: &str = "timed out reading messages; retry the receive";
/// The error text for messages that are readable now but were unreadable during filter evaluation.
const FILTER_READ_ERROR: &str =
    "failed to read messages for filter evaluation; retry the receive in a few seconds";

/// A request to pop messages, which long-polls if none are available.
///
/// The response is empty if no message arrived in time, the group is throttled, or the memory
/// budget is exhausted. The messages of a lost response are redelivered when their invisible time
/// expires.
#[derive(Debug, Serialize, Deserialize)]
pub struct Receive {
    pub topic: String,
    pub group: String,
    pub filter: Filter,
    /// The maximum number of messages, from 1 to 32.
    pub count: usize,
    /// The maximum time to wait for the first message.
    pub wait: Duration,
    pub invisible: Duration,
    /// Whether the broker keeps the messages invisible while the caller is alive.
    pub renew: bool,
    /// The hash of the attempt id, which identifies retries of this request, or 0 if there is none.
    pub attempt_hash: u64,
    /// Whether the response may hold only one message per message group, because the client
    /// continues with the next message of a response after one fails.
    #[serde(rename = "one_of_each_group")]
    pub one_per_message_group: bool,
}

/// A message that was delivered to a consumer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Delivered {
    pub placed: QueuedMessage,
    /// The handle that identifies this delivery.
    pub receipt_handle: String,
    /// The delivery attempt number, starting at 1.
    pub attempt: u32,
}

impl BrokerRequest for Receive {
    const NAME: &'static str = "receive";
    const AUTO_CREATE: bool = true;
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
        let poll_deadline = Instant::now() + long_poll_timeout(caller, self.wait);
        let subscription = self.filter.subscription();
        let mut waiter_permit = None;
        let mut wakeup_guard = LiteWakeupGuard { client_id: &caller.client_id, dispatcher: None };
        let mut filter_results = FilterResults::default();
        // Whether the last poll found nothing and no wakeup has arrived since.
        let mut is_idle = false;
        loop {
            node.disk_budget.check_delivery()?;
            // A member that is starting up temporarily counts as using client-side rebalancing.
            // That must not block the members that already pop.
            let uses_pop = node.clients.client_uses_pop(&caller.client_id, &self.group);
            if !uses_pop && node.clients.uses_client_rebalance(&self.group) {
                return Err(RequestError::MixedGroup(self.group.clone()).into());
            }
            let target = resolve_target(node, self, &subscription, caller)?;
            let ReceiveTarget { ids, rate_max, lite, .. } = target;
            if waiter_permit.as_ref().is_some_and(|(permit_ids, _)| *permit_ids != ids) {
                // The topic was recreated, so the cached results refer to other messages.
                filter_results = FilterResults::default();
            }
            if !target.is_subscribed {
                subscribe(node, ids, &subscription, target.is_newer_topic).await?;
            }
            let dispatcher = node.dispatchers.get_or_create(term, ids);
            dispatcher.touch_subscription(&subscription);
            wakeup_guard.dispatcher = lite.then(|| dispatcher.clone());
            let notifier = match lite {
                true => dispatcher.lite_notifier(&caller.client_id),
                false => dispatcher.notifier(&subscription),
            };
            let arrived = notifier.notified();
            let should_poll =
                !is_idle || target.is_retry || dispatcher.should_poll(&notifier, POLL_DEDUP_WINDOW);
            let pause = match node.rate_limiter.try_acquire_receive(ids.0, rate_max, self.count) {
                Ok(allowed) if caller.response_permit.has_capacity() => {
                    let attempt = PopAttempt {
                        node,
                        caller,
                        receive: self,
                        dispatcher: &dispatcher,
                        ids,
                        lite,
                    };
                    let popped = if should_poll {
                        attempt.try_pop(allowed, &mut filter_results).await
                    } else {
                        Ok(Vec::new())
                    };
                    let count = popped.as_ref().map_or(0, Vec::len);
                    node.rate_limiter.refund_receive(ids.0, rate_max, allowed, count);
                    let messages = popped?;
                    if !messages.is_empty() {
                        return Ok(messages);
                    }
                    caller.response_permit.resize(0);
                    None
                }
                Ok(allowed) => {
                    node.rate_limiter.refund_receive(ids.0, rate_max, allowed, 0);
                    // Forward the wakeup, because another client may have the memory to take the
                    // message.
                    match lite {
                        true => dispatcher.forward_lite_wakeups(&caller.client_id),
                        false => notifier.notify_one(),
                    }
                    Some(THROTTLE_PAUSE_MIN)
                }
                Err(pause) => Some(pause.max(THROTTLE_PAUSE_MIN)),
            };
            let now = Instant::now();
            if now >= poll_deadline {
                return Ok(Vec::new());
            }
            // The waiter limit does not apply to lite topics, where each client waits for different
            // messages.
            if !lite && waiter_permit.as_ref().is_none_or(|(permit_ids, _)| *permit_ids != ids) {
                waiter_permit =
                    Some((ids, dispatcher.acquire_waiter_permit(&self.group, &self.topic)?));
            }
            // A lite topic message wakes only one subscriber. The weak reference marks this request
            // as waiting, and so as eligible.
            let _waiting_marker = pause.is_none().then(|| Arc::downgrade(&notifier));
            let next_poll = poll_deadline.min(now + pause.unwrap_or(POLL_INTERVAL));
            is_idle = tokio::select! {
                // A throttled request ignores wakeups, because it cannot take the message.
                () = arrived, if pause.is_none() => false,
                // The final poll before the timeout is never skipped.
                () = tokio::time::sleep_until(next_poll) => pause.is_none() && next_poll < poll_deadline,
                () = node.wait_for_leadership_loss(term) => {
                    return Err(HandleError::RetryOnLeader(ProposeError::NotLeader));
                }
            };
        }
    }
}

/// Forwards unhandled lite topic wakeups to other subscribers when a receive request ends, for
/// example because its client disconnected.
struct LiteWakeupGuard<'a> {
    client_id: &'a str,
    dispatcher: Option<Arc<Dispatcher>>,
}

impl Drop for LiteWakeupGuard<'_> {
    fn drop(&mut self) {
        if let Some(dispatcher) = &self.dispatcher {
            dispatcher.forward_lite_wakeups(self.client_id);
        }
    }
}

/// The resolved group and topic of a receive request.
struct ReceiveTarget {
    /// The group id and the topic id.
    ids: (u32, u32),
    /// The group's rate limit in messages per second, or 0 for no limit.
    rate_max: u32,
    /// Whether the topic is a parent of lite topics.
    lite: bool,
    /// Whether the group already has the subscription. Always true for lite topics, which need
    /// none.
    is_subscribed: bool,
    /// Whether the group starts at the latest offset but is at least as old as the topic. No
    /// message then predates the group, so it consumes the topic from the beginning.
    is_newer_topic: bool,
    /// Whether messages are in flight for an earlier request with the same attempt id.
    is_retry: bool,
}

fn resolve_target(
    node: &Node,
    receive: &Receive,
    subscription: &wire::Subscription,
    caller: &RequestContext,
) -> Result<ReceiveTarget, RequestError> {
    let (topic, group) = (&receive.topic, &receive.group);
    let state = node.state.read();
    let found = state.topic(topic).ok_or_else(|| RequestError::TopicNotFound(topic.clone()))?;
    let group = state.group(group).ok_or_else(|| RequestError::GroupNotFound(group.clone()))?;
    let lite = found.is_lite();
    if lite {
        check_lite(node, receive, caller)?;
    }
    let ids = (group.id, found.record.id);
    let consumer = state.consumer_states.get(&ids);
    let is_subscribed =
        lite || consumer.is_some_and(|consumer| consumer.subscriptions.contains(subscription));
    let starts_at_latest = group.start.is_some_and(|start| start.kind() == wire::start::Kind::Last);
    let is_newer_topic = starts_at_latest && found.record.created_ms >= group.created_ms;
    let is_retry =
        consumer.is_some_and(|consumer| consumer.by_attempt_id.contains_key(&receive.attempt_hash));
    Ok(ReceiveTarget {
        ids,
        rate_max: group.receive_rate_max,
        lite,
        is_subscribed,
        is_newer_topic,
        is_retry,
    })
}

/// Checks that the caller is a lite consumer and uses no filter. Lite consumers select messages by
/// lite topic name instead.
fn check_lite(node: &Node, receive: &Receive, caller: &RequestContext) -> Result<(), RequestError> {
    if receive.filter != Filter::All {
        let text = "lite topics do not support filters; subscribe to lite topics by name instead";
        return Err(RequestError::Filter(text.to_owned()));
    }
    match node.clients.kind(&caller.client_id).is_none_or(ClientKind::is_lite) {
        true => Ok(()),
        false => Err(RequestError::OnlyLiteConsumers(receive.topic.clone())),
    }
}

/// Adds the subscription to the group, so that other members do not skip messages that match only
/// this filter.
async fn subscribe(
    node: &Node,
    ids: (u32, u32),
    subscription: &wire::Subscription,
    is_newer_topic: bool,
) -> Result<(), HandleError> {
    node.dispatchers.check_filter_budget(subscription)?;
    let command = Command::Subscribe(wire::Subscribe {
        group_id: ids.0,
        topic_id: ids.1,
        subscription: Some(subscription.clone()),
        from_first: is_newer_topic,
    });
    // The first subscription writes a cursor for each queue.
    let queue_count = node.state.read().topics.get(&ids.1).map_or(1, |topic| topic.queues.len());
    match node.proposer.propose_encoded(command::encode(&command).with_changes(queue_count)).await?
    {
        CommandReply::Rejected(rejection) => Err(rejection.into()),
        _ => {
            node.dispatchers
                .filter_bytes
                .fetch_add(long_filter_bytes(subscription), Ordering::Relaxed);
            Ok(())
        }
    }
}

/// One attempt to pop messages for a receive request.
struct PopAttempt<'a> {
    node: &'a Node,
    caller: &'a RequestContext,
    receive: &'a Receive,
    dispatcher: &'a Arc<Dispatcher>,
    /// The group id and the topic id.
    ids: (u32, u32),
    /// Whether the topic is a parent of lite topics.
    lite: bool,
}

impl PopAttempt<'_> {
    /// Pops up to `count` messages that are available now, without waiting for new ones.
    async fn try_pop(
        &self,
        count: usize,
        filter_results: &mut FilterResults,
    ) -> Result<Vec<Delivered>, HandleError> {
        let Self { node, caller, receive, dispatcher, ids, lite } = *self;
        let mut slot = node.proposer.slot().await?;
        let one_lite_topic =
            lite && node.clients.kind(&caller.client_id) != Some(ClientKind::LiteSimpleConsumer);
        // All messages of a lite topic form one message group.
        let count = if lite && receive.one_per_message_group { 1 } else { count };
        let filter_hash = receive.filter.hash();
        let (mut index_cache, mut read_permit) = (IndexCache::default(), None);
        let (pending, fifo, by_priority) = loop {
            if !caller.response_permit.has_capacity() {
                // Other requests exhausted the memory budget while this request was waiting.
                match lite {
                    true => dispatcher.forward_lite_wakeups(&caller.client_id),
                    false => dispatcher.wake(),
                }
                return Ok(Vec::new());
            }
            let settings = {
                let state = node.state.read();
                let now_ms = clock::not_before(state.time_ms);
                let by_priority = state.topics.get(&ids.1).is_some_and(Topic::is_priority_topic);
                let group = state.groups.get(&ids.0);
                group.map(|group| (now_ms, group.max_attempts, group.fifo || lite, by_priority))
            };
            let Some((now_ms, max_attempts, fifo, by_priority)) = settings else {
                return Ok(Vec::new());
            };
            let selected = {
                let request = SelectQuery {
                    ids,
                    filter: &receive.filter,
                    filter_hash,
                    count,
                    now_ms,
                    visible_at_ms: now_ms + receive.invisible.as_millis() as u64,
                    client_id: &caller.client_id,
                    renew: receive.renew,
                    max_attempts,
                    fifo,
                    attempt_hash: receive.attempt_hash,
                    by_priority,
                    one_lite_topic,
                    one_per_message_group: receive.one_per_message_group,
                    filter_results,
                    index_cache: &index_cache,
                };
                match lite {
                    true => dispatcher.select_and_pop_lite(&node.state, &request, slot),
                    false => dispatcher.select_and_pop(&node.state, &request, slot),
                }
            };
            match selected {
                SelectOutcome::Submitted(pending) => break (pending, fifo, by_priority),
                SelectOutcome::Empty => return Ok(Vec::new()),
                SelectOutcome::NeedsFilterResults(unused_slot, pending_filter) => {
                    // Filter evaluation is slow, so release the slot and the read permit for other
                    // requests.
                    drop((unused_slot, read_permit.take()));
                    self.evaluate_filters(filter_results, pending_filter).await;
                }
                SelectOutcome::NeedsIndexEntries(unused_slot, misses) => {
                    drop(unused_slot);
                    read_permit =
                        read_permit.or_else(|| dispatcher.index_read_permit.try_acquire().ok());
                    if read_permit.is_some() {
                        let read =
                            self.read_index_entries(misses, count, index_cache.count()).await;
                        index_cache.extend(read);
                    } else {
                        // Another request is reading, possibly the same entries. Wait for it and
                        // select again. Acquiring fails only if the semaphore is closed, which
                        // never happens.
                        read_permit = dispatcher.index_read_permit.acquire().await.ok();
                    }
                }
            }
            slot = node.proposer.slot().await?;
        };
        if !lite {
            node.dispatchers.store_read_ahead(dispatcher, index_cache);
        }
        drop(read_permit);
        let bytes = pending.entries.values().map(|entry| entry.length as usize).sum();
        caller.response_permit.resize(bytes);
        let has_more = pending.has_more;
        if has_more && fifo && !lite {
            // Another waiting request can pop from other queues concurrently.
            dispatcher.wake();
        }
        let (entries, outcome) = wait_for_pop(dispatcher.clone(), pending).await;
        let mut popped = outcome.map_err(|failure| match failure {
            PopError::Rejected(rejection) => self.map_rejection(rejection),
            PopError::Propose(error) => error.into(),
        })?;
        if has_more || fifo {
            // Another waiting request can continue where this selection stopped.
            match lite {
                true => dispatcher.lite_notifier(&caller.client_id).notify_one(),
                false => dispatcher.wake(),
            }
        }
        if by_priority {
            popped.sort_by_key(|grant| std::cmp::Reverse(grant.queue_id));
        }
        Ok(self.deliver(&popped, &entries, filter_results).await?)
    }

    /// Reads the cache misses of a selection of `count` messages. The read size grows with the
    /// number of entries already cached.
    async fn read_index_entries(
        &self,
        misses: Vec<CacheMiss>,
        count: usize,
        cached_count: usize,
    ) -> IndexCache {
        let (ids, filter) = (self.ids, self.receive.filter.clone());
        // Read one extra entry, at which the next selection resumes.
        let matches_max = cached_count.max(count + 1);
        let read = move |store: &StateStore| {
            IndexCache::read(store, ids, misses, &filter, count, matches_max)
        };
        self.node.raft.query_state(read).await
    }

    /// Reads the pending messages and evaluates the filters on a blocking thread.
    async fn evaluate_filters(
        &self,
        filter_results: &mut FilterResults,
        pending_filter: PendingFilter,
    ) {
        let Node { config, raft, dispatchers: lanes, .. } = self.node;
        let bytes = pending_filter.entries.iter().map(|(_, entry)| entry.length as usize).sum();
        if !self.caller.response_permit.try_reserve(bytes) {
            // Other requests exhausted the memory budget during the selection.
            return;
        }
        let is_remote = |entry: &IndexEntry| entry.log_index < raft.log().log_start_index();
        let reads_remote = config.tier_to.is_some()
            && pending_filter.entries.iter().any(|(_, entry)| is_remote(entry));
        // Hold only this dispatcher's permit during a disk read. Other dispatchers keep running,
        // while requests of the same dispatcher wait and then find the messages in memory. Hold no
        // permit during an object store read.
        let dispatcher_permit = match reads_remote {
            true => None,
            false => self.dispatcher.filter_permit.clone().acquire_owned().await.ok(),
        };
        let read = self.node.read_all(pending_filter.entries.iter().map(|(_, entry)| entry)).await;
        let messages: Vec<_> = read.into_iter().map(Result::ok).collect();
        let filters = pending_filter.other_filters.iter().chain([&self.receive.filter]);
        let is_quick = is_quick(filters, messages.iter().flatten());
        let permits =
            lanes.acquire_filter_permits(self.dispatcher, dispatcher_permit, is_quick).await;
        let (filter, mut results) = (self.receive.filter.clone(), std::mem::take(filter_results));
        let task = raftmq_env::task::spawn_blocking(move || {
            let _permits = permits;
            results.evaluate(&filter, pending_filter, &messages);
            results
        });
        // Joining fails if the node is shutting down.
        *filter_results = task.await.unwrap_or_default();
    }

    fn map_rejection(&self, rejection: ApplyError) -> HandleError {
        HandleError::Rejected(match rejection {
            ApplyError::TopicNotFound => RequestError::TopicNotFound(self.receive.topic.clone()),
            ApplyError::GroupNotFound => RequestError::GroupNotFound(self.receive.group.clone()),
            other => other.into(),
        })
    }

    /// Reads the bodies of the popped messages and builds the response. Messages that cannot be
    /// read are redelivered later.
    ///
    /// # Errors
    /// Returns `RequestError::Unavailable` if nothing can be delivered because the read timed out or the
    /// object store is unavailable, now or during filter evaluation.
    async fn deliver(
        &self,
        popped: &[Popped],
        entries: &IndexEntries,
        filter_results: &FilterResults,
    ) -> Result<Vec<Delivered>, RequestError> {
        let Self { node, receive, .. } = *self;
        let entry = |grant: &Popped| entries.get(&(grant.queue_id, grant.offset));
        let found: Vec<_> =
            popped.iter().filter_map(|grant| Some((grant, entry(grant)?))).collect();
        let read = node.read_all(found.iter().map(|(_, entry)| *entry));
        // A request that is woken near the end of its wait has about `POSTPONE_MARGIN` left, or
        // less.
        let remaining = self.caller.remaining();
        let read_timeout = remaining.saturating_sub(POSTPONE_MARGIN).max(remaining / 2);
        // Give the read less than the invisible time. An expired delivery cannot be postponed, and
        // would count as an attempt although no consumer got the message.
        let read = tokio::time::timeout(read_timeout.min(receive.invisible * 3 / 4), read).await;
        // A local read that is cut short by the end of the long poll is not a failure. Respond as
        // if the messages had arrived slightly too late.
        let is_wait_over = read.is_err()
            && !receive.wait.is_zero()
            && read_timeout < SLOW_READ_THRESHOLD
            && found.iter().all(|(_, entry)| entry.log_index >= node.raft.log().log_start_index());
        let read = read.unwrap_or_else(|_| {
            found.iter().map(|_| Err(ReadError::Remote(READ_TIMEOUT_ERROR.to_owned()))).collect()
        });
        let issuer = node.raft.broker_group_id();
        let mut messages = Vec::with_capacity(found.len());
        let (mut undelivered, mut postponed, mut unavailable) = (Vec::new(), Vec::new(), None);
        // SQL92 filters were already evaluated before selection, on a blocking thread.
        let is_evaluated = receive.filter.needs_properties();
        for ((grant, entry), message) in found.into_iter().zip(read) {
            let request_error = match message {
                // The message was not evaluated, so it may match another member's filter or none.
                Ok(_) if filter_results.unreadable.contains(&(grant.queue_id, grant.offset)) => {
                    RequestError::Unavailable(FILTER_READ_ERROR.to_owned())
                }
                Ok(message)
                    if !is_evaluated
                        && !receive.filter.matches_message(&message, entry.dead_letter) =>
                {
                    // The tag hash collided. The message does not match, so it counts as consumed.
                    self.ack(grant).await;
                    continue;
                }
                Ok(message) => {
                    if !self.is_too_large(&message).await {
                        messages.push(Delivered {
                            placed: QueuedMessage::new(
                                message,
                                grant.queue_id,
                                grant.offset,
                                entry,
                            ),
                            receipt_handle: handle::encode(&self.receipt(grant), issuer),
                            attempt: grant.attempt,
                        });
                        continue;
                    }
                    tracing::warn!(
                        topic = receive.topic,
                        group = receive.group,
                        offset = grant.offset,
                        language = self.caller.language,
                        "message exceeds the size limit for this client language; it will be \
                         dead-lettered"
                    );
                    RequestError::Unreadable(grant.offset)
                }
                Err(error) => map_read_error(&error, grant.offset),
            };
            undelivered.push((self.receipt(grant), entry.message_group_hash));
            if matches!(request_error, RequestError::Unavailable(_)) {
                postponed.push(self.receipt(grant));
                unavailable = Some(request_error);
            } else {
                // Count this as an attempt, so that a permanently unreadable message is eventually
                // dead-lettered and stops blocking later ones. Changing the invisible time makes a
                // retry with the same attempt id get other messages.
                self.change_invisible(self.receipt(grant), receive.invisible, false).await;
            }
        }
        if !undelivered.is_empty() {
            self.postpone(postponed, &undelivered, &mut messages, entries).await;
        }
        for is_retry in [false, true] {
            let matching = messages.iter().filter(|delivered| (delivered.attempt > 1) == is_retry);
            let bytes = matching.map(|delivered| delivered.placed.message.bytes().len() as u64);
            super::record_delivery_metrics(node, self.ids, is_retry, bytes);
        }
        match unavailable {
            Some(request_error) if messages.is_empty() && !is_wait_over => Err(request_error),
            _ => Ok(messages),
        }
    }

    /// Returns whether this message exceeds the client's size limit, which would make the client
    /// drop the whole response.
    async fn is_too_large(&self, message: &Record) -> bool {
        // The remoting protocol has no such limit.
        if !LIMITED_LANGUAGES.contains(&self.caller.language.as_str())
            || self.node.clients.kind(&self.caller.client_id) == Some(ClientKind::Classic)
        {
            return false;
        }
        let mut bytes = message.bytes().len();
        if !matches!(message.body_encoding(), Encoding::Identity | Encoding::Gzip) {
            // These clients support only gzip, so they get the body uncompressed.
            let compressed = message.clone();
            let plain = raftmq_env::task::spawn_blocking(move || {
                compression::decompressed_body(&compressed)
            });
            if let Ok(Ok(plain)) = plain.await {
                bytes = bytes - message.body.len() + plain.len();
            }
        }
        bytes > LIMITED_MESSAGE_BYTES_MAX
    }

    fn receipt(&self, grant: &Popped) -> wire::Receipt {
        let (group_id, topic_id) = self.ids;
        let Popped { queue_id, offset, nonce, .. } = *grant;
        wire::Receipt { group_id, topic_id, queue_id, offset, nonce }
    }

    async fn ack(&self, grant: &Popped) {
        self.submit(&Command::Ack(wire::Ack { receipt: Some(self.receipt(grant)) })).await;
    }

    /// Postpones the deliveries in `postponed`, and removes and postpones each of `messages` that
    /// follows an unreadable message in its message group. The consumer never got them, so this
    /// does not count as an attempt.
    ///
    /// `unread` holds the receipt and message group hash of each unreadable message.
    async fn postpone(
        &self,
        mut postponed: Vec<wire::Receipt>,
        undelivered: &[(wire::Receipt, u64)],
        messages: &mut Vec<Delivered>,
        entries: &IndexEntries,
    ) {
        messages.retain(|message| {
            let Some(receipt) = handle::decode(&message.receipt_handle) else { return true };
            let position = (receipt.queue_id, receipt.offset);
            let message_group_hash =
                entries.get(&position).map_or(0, |entry| entry.message_group_hash);
            let comes_after = |(before, hash): &(wire::Receipt, u64)| {
                (before.queue_id, *hash) == (position.0, message_group_hash)
                    && before.offset < position.1
            };
            let stays = message_group_hash == 0 || !undelivered.iter().any(comes_after);
            if !stays {
                postponed.push(receipt);
            }
            stays
        });
        for receipt in postponed {
            self.change_invisible(receipt, POSTPONE_DELAY, true).await;
        }
    }

    /// Makes an undelivered message invisible for `time`. If `suspended` is set, the delivery does
    /// not count as an attempt.
    async fn change_invisible(&self, receipt: wire::Receipt, time: Duration, suspended: bool) {
        let now_ms = clock::not_before(self.node.state.read().time_ms);
        let visible_at_ms = now_ms + time.as_millis() as u64;
        let change = wire::ChangeInvisible { receipt: Some(receipt), visible_at_ms, suspended };
        self.submit(&Command::ChangeInvisible(change)).await;
    }

    /// Submits a command without awaiting its outcome. If it fails, the message is redelivered when
    /// its invisible time expires.
    async fn submit(&self, command: &Command) {
        if let Ok(slot) = self.node.proposer.slot().await {
            drop(slot.submit(command));
        }
    }
}

/// The reason that a pop failed.
enum PopError {
    Rejected(ApplyError),
    Propose(ProposeError),
}

/// Waits for the outcome of a pop and releases its reservation, even if the receive request is
/// cancelled.
async fn wait_for_pop(
    dispatcher: Arc<Dispatcher>,
    pending: PendingPop,
) -> (IndexEntries, Result<Vec<Popped>, PopError>) {
    let settle = async move {
        let (entries, outcome) = pending.wait_for_outcome(&dispatcher).await;
        let outcome = match outcome {
            Ok(CommandReply::Popped(popped)) => Ok(popped),
            Ok(CommandReply::Rejected(rejection)) => Err(PopError::Rejected(rejection)),
            Ok(other) => panic!("unexpected reply to a pop: {other:?}"),
            Err(error) => Err(PopError::Propose(error)),
        };
        (entries, outcome)
    };
    SpawnOnDrop { future: Some(Box::pin(settle)), runtime: raftmq_env::task::Handle::current() }
        .await
}

/// A cancellation guard that polls a future inline and spawns it if dropped before completion.
/// Spawning up front would make every receive request wake another thread.
struct SpawnOnDrop<T: Send + 'static> {
    /// `None` once the future has completed.
    future: Option<BoxFuture<'static, T>>,
    runtime: raftmq_env::task::Handle,
}

impl<T: Send + 'static> Future for SpawnOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Some(future) = &mut self.future else { return Poll::Pending };
        let outcome = future.as_mut().poll(context);
        if outcome.is_ready() {
            self.future = None;
        }
        outcome
    }
}

impl<T: Send + 'static> Drop for SpawnOnDrop<T> {
    fn drop(&mut self) {
        if let Some(future) = self.future.take() {
            drop(self.runtime.spawn(future));
        }
    }
}

/// Records that these deliveries were sent to their client, so that the broker renews them while
/// the client is alive. An unconfirmed delivery is not renewed, and is redelivered when its
/// invisible time expires.
pub fn confirm_deliveries(node: &Node, receipt_handles: &[String]) {
    let term = node.leading_term();
    for receipt in receipt_handles.iter().filter_map(|text| handle::decode(text)) {
        node.dispatchers.confirm(term, receipt);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::clients::test_profile;
    use crate::node::test_util::occupy_blocking_thread;
    use crate::node::test_util::single_node_fixture;
    use crate::node::test_util::with_one_blocking_thread;
    use raftmq_state::TailIndexCache;
    use raftmq_state::command::NewMessage;
    use raftmq_state::command::Send;

    /// Creates consumer group `g`, and topic `t` with these messages in its only queue.
    pub async fn fill(node: &Node, fifo: bool, messages: Vec<NewMessage>) {
        node.wait_for_leadership().await;
        let topic =
            wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
        let group = wire::CreateGroup { name: "g".to_owned(), fifo, ..Default::default() };
        for command in [
            Command::CreateTopic(topic),
            Command::CreateGroup(group),
            Command::Send(Send { topic_id: 1, messages }),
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
            Command::Send(Send { topic_id: 2, messages }),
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
        assert_eq!(Vec::from_iter(received.iter().map(|delivered| delivered.placed.offset)), [2]);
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
        let (encoding, body) = compression::transcode_gzip(&plain(4 << 20)).unwrap();
        assert_eq!(encoding, Encoding::Zlib);
        let compressed =
            wire::Message { body, body_encoding: encoding.into(), ..wire::Message::default() };
        let messages = vec![
            message("small", plain(1)),
            message("compressed", compressed),
            message("large", plain(4 << 20)),
        ];
        fill(&node, false, messages).await;
        for (group, language, kind, expected) in [
            ("g", "RUST", ClientKind::SimpleConsumer, vec![0]),
            ("java", "JAVA", ClientKind::SimpleConsumer, vec![0, 1, 2]),
            ("classic", "RUST", ClientKind::Classic, vec![0, 1, 2]),
        ] {
            let create = wire::CreateGroup { name: group.to_owned(), ..Default::default() };
            node.proposer.propose(&Command::CreateGroup(create)).await.unwrap();
            node.clients.register(group, test_profile(kind, &[]), None).unwrap();
            let receive = Receive { group: group.to_owned(), ..receive(32) };
            let (client_id, language) = (group.to_owned(), language.to_owned());
            let caller = RequestContext { client_id, language, ..RequestContext::for_test(&node) };
            let received = receive.handle(&node, &caller).await.unwrap();
            let offsets = Vec::from_iter(received.iter().map(|delivered| delivered.placed.offset));
            assert_eq!(offsets, expected, "{group}");
        }
        raft.shutdown().await;
    }

    /// Otherwise the messages would stay invisible for as long as the client is alive.
    #[tokio::test(flavor = "multi_thread")]
    async fn push_consumer_gets_the_messages_of_a_lost_response_again() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node, false, vec![NewMessage { message_id: "1".into(), ..Default::default() }]).await;
        let receive = Receive { renew: true, attempt_hash: 7, ..receive(1) };
        for _ in 0..2 {
            let received = receive.handle(&node, &RequestContext::for_test(&node)).await.unwrap();
            assert_eq!(Vec::from_iter(received.iter().map(|delivered| delivered.attempt)), [1]);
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
        assert_eq!(Vec::from_iter(received.iter().map(|delivered| delivered.placed.offset)), [1]);
        raft.shutdown().await;
    }

    /// Blocks all reader threads until the returned guard is dropped.
    fn block_reads(node: &Node) -> impl Sized {
        let (release, waiting) = std::sync::mpsc::channel::<()>();
        let waiting = Arc::new(std::sync::Mutex::new(waiting));
        let mut reads = Vec::from_iter((0..100).map(|_| {
            let waiting = waiting.clone();
            Box::pin(node.raft.query_state(move |_| waiting.lock().unwrap().recv().is_ok()))
        }));
        assert!(reads.iter_mut().all(|read| read.as_mut().now_or_never().is_none()));
        (release, reads)
    }

    /// Otherwise a consumer that cancels a receive would block its whole group.
    #[tokio::test(flavor = "multi_thread")]
    async fn pop_completes_after_its_receive_is_cancelled() {
        let (node, raft, _directory) = single_node_fixture().await;
        let message = |message_group_hash: u64| NewMessage {
            message_group_hash,
            message_id: message_group_hash.to_string().into(),
            ..NewMessage::default()
        };
        fill(&node, true, (1..4).map(message).collect()).await;
        let (receive, caller) = (receive(1), RequestContext::for_test(&node));
        // The first receive also registers the subscription.
        assert_eq!(receive.handle(&node, &caller).await.unwrap().len(), 1);
        assert!(receive.handle(&node, &caller).now_or_never().is_none());
        // This command is applied after the cancelled pop.
        let group = wire::CreateGroup { name: "other".to_owned(), ..Default::default() };
        node.proposer.propose(&Command::CreateGroup(group)).await.unwrap();
        let receive = Receive { wait: Duration::from_secs(9), ..receive };
        let received = receive.handle(&node, &caller).await.unwrap();
        assert_eq!(Vec::from_iter(received.iter().map(|delivered| delivered.placed.offset)), [2]);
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
        let send = Send { topic_id: 2, messages: vec![matching] };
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

    /// Otherwise a consumer that keeps cancelling receives could occupy every CPU core.
    #[test]
    fn filter_evaluation_keeps_its_permit_after_the_receive_is_cancelled() {
        with_one_blocking_thread(async {
            let (node, raft, _directory) = single_node_fixture().await;
            fill(&node, false, vec![NewMessage::default()]).await;
            let busy = occupy_blocking_thread();
            let filter = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
            let receive = Receive { filter, ..receive(1) };
            let caller = RequestContext::for_test(&node);
            let dispatcher =
                node.dispatchers.get_or_create(node.wait_for_leadership().await, (1, 1));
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
        let cursor =
            || Some(node.state.read().consumer_states.get(&(1, 1))?.cursor(0)?.next_offset);
        let passed = async {
            while cursor() != Some(1) {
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
        node.dispatchers.wake_dispatcher((1, 1));
        assert_eq!(receiving.await.unwrap().len(), 1);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn group_starting_at_latest_consumes_all_of_a_newer_topic() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let start = Some(wire::Start { kind: wire::start::Kind::Last.into(), timestamp_ms: 0 });
        let group = wire::CreateGroup { name: "last".to_owned(), start, ..Default::default() };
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
        let (name, message_types) = ("lite".to_owned(), vec![wire::MessageType::Lite.into()]);
        let topic = wire::CreateTopic { name, message_types, ..Default::default() };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        {
            // Change the state directly, because a command would wake the subscribers.
            let consumptions = &mut node.state.write().consumer_states;
            consumptions.get_or_insert((1, 2));
            for client_id in ["c", "d"] {
                consumptions.subscribe_lite((1, 2), client_id, 9);
            }
        }
        node.dispatchers.get_or_create(node.wait_for_leadership().await, (1, 2))
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn client_over_its_memory_budget_forwards_lite_wakeups() {
        let (node, raft, _directory) = single_node_fixture().await;
        let dispatcher = subscribe_two(&node).await;
        let notifiers = ["c", "d"].map(|client_id| dispatcher.lite_notifier(client_id));
        let _waiting = notifiers.each_ref().map(Arc::downgrade);
        node.dispatchers.wake_lite(&node.state, &[(2, 9)]);

        let (receive, caller) = (receive(1), RequestContext::for_test(&node));
        caller.response_permit.resize(32 << 20);
        let (ids, lite) = ((1, 2), true);
        let attempt = PopAttempt {
            node: &node,
            caller: &caller,
            receive: &receive,
            dispatcher: &dispatcher,
            ids,
            lite,
        };
        assert!(attempt.try_pop(1, &mut FilterResults::default()).await.unwrap().is_empty());
        assert!(notifiers[1].notified().now_or_never().is_some());
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn cancelled_receive_forwards_lite_wakeups() {
        let (node, raft, _directory) = single_node_fixture().await;
        let dispatcher = subscribe_two(&node).await;
        let [going, staying] = ["c", "d"].map(|client_id| dispatcher.lite_notifier(client_id));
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
        node.dispatchers.wake_lite(&node.state, &[(2, 9)]);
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
        let (receive, caller) = (receive(1), RequestContext::for_test(&node));
        let dispatcher = node.dispatchers.get_or_create(node.wait_for_leadership().await, (1, 1));
        for offset in 0..14 {
            // The reads fetch 2, 4 and 8 index entries. After the third, no receive needs the read
            // permit.
            let _permit = (offset > 6).then(|| dispatcher.index_read_permit.try_acquire().unwrap());
            let received = receive.handle(&node, &caller);
            let received = tokio::time::timeout(Duration::from_secs(30), received).await;
            let received = received.expect("the receive must use the read-ahead").unwrap();
            assert_eq!(
                Vec::from_iter(received.iter().map(|delivered| delivered.placed.offset)),
                [offset]
            );
        }
        raft.shutdown().await;
    }
}

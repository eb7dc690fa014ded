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

use super::Placed;
use super::unreadable;
use super::waiting_time;
use crate::call::Call;
use crate::call::Caller;
use crate::call::Failure;
use crate::call::Refusal;
use crate::call::Subject;
use crate::call::compression;
use crate::call::handle;
use crate::lanes::Choice;
use crate::lanes::Filter;
use crate::lanes::IndexEntries;
use crate::lanes::Judged;
use crate::lanes::Known;
use crate::lanes::Lane;
use crate::lanes::PendingCheckout;
use crate::lanes::Request;
use crate::lanes::Unjudged;
use crate::lanes::Unread;
use crate::lanes::is_quick;
use crate::lanes::long_bytes;
use crate::log::Record;
use crate::log::clock;
use crate::node::Node;
use crate::node::clients::ClientKind;
use crate::state::CommandReply;
use crate::state::Granted;
use crate::state::IndexEntry;
use crate::state::Rejection;
use crate::state::Topic;
use crate::state::command;
use crate::state::command::Command;

/// The maximum interval between polls of a waiting receive request. New messages wake it earlier.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A waiting request skips its periodic poll if another request with the same filter has polled
/// within this window.
const LOOKED_WITHIN: Duration = Duration::from_millis(250);
/// The minimum pause of a request whose group or client is throttled. The rate limiter accumulates
/// up to one second of tokens, so the group still reaches its allowed rate.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The delay before a message that could not be read or filtered is delivered again.
const POSTPONED_FOR: Duration = Duration::from_secs(2);
/// The time before the deadline at which a request stops waiting for message bodies, so that it can
/// still postpone the deliveries.
const POSTPONED_BEFORE: Duration = Duration::from_millis(165);
/// The time above which reading the messages of one response counts as slow. A healthy disk may
/// need up to this long.
const READ_SLOW: Duration = Duration::from_secs(1);
/// The client languages that accept at most 4 MiB per message, the default of gRPC libraries.
const LIMITED_LANGUAGES: [&str; 4] = ["DOTNET", "HTTP", "NODE_JS", "RUST"];
/// The maximum uncompressed record size for clients with the 4 MiB limit. A response adds at least
/// 100 bytes to the record.
const LIMITED_MESSAGE_BYTES_MAX: usize = (4 << 20) - 100;
/// The error text for messages that the object store or a slow disk did not return in time.
const READ_LATE: &str = "timed out reading messages; retry the receive";
/// The error text for messages that are readable now but were unreadable during filter evaluation.
const NOT_FILTERED: &str =
    "failed to read messages for filter evaluation; retry the receive in a few seconds";

/// A request to pop messages, which long-polls if none are available.
///
/// The response is empty if no message arrived in time, the group is throttled, or the memory
/// budget is exhausted. The messages of a lost response are redelivered when their invisible time
/// expires.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Receive {
    pub(crate) topic: String,
    pub(crate) group: String,
    pub(crate) filter: Filter,
    /// The maximum number of messages, from 1 to 32.
    pub(crate) count: usize,
    /// The maximum time to wait for the first message.
    pub(crate) wait: Duration,
    pub(crate) invisible: Duration,
    /// Whether the broker keeps the messages invisible while the caller is alive.
    pub(crate) renew: bool,
    /// The hash of the attempt id, which identifies retries of this request, or 0 if there is none.
    pub(crate) attempt_hash: u64,
    /// Whether the response may hold only one message per message group, because the client
    /// continues with the next message of a response after one fails.
    #[serde(rename = "one_of_each_group")]
    pub(crate) one_per_message_group: bool,
}

/// A message that was delivered to a consumer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Delivered {
    pub(crate) placed: Placed,
    /// The handle that identifies this delivery.
    pub(crate) receipt_handle: String,
    /// The delivery attempt number, starting at 1.
    pub(crate) attempt: u32,
}

impl Call for Receive {
    const NAME: &'static str = "receive";
    const CREATES: bool = true;
    type Answer = Vec<Delivered>;

    fn subject(&self) -> Subject<'_> {
        Subject::of(&self.topic, &self.group)
    }

    fn decoded_bytes(&self) -> usize {
        self.filter.bytes()
    }

    fn nothing(&self) -> Option<Vec<Delivered>> {
        Some(Vec::new())
    }

    fn receipt_handles(&self, answer: &Vec<Delivered>) -> Vec<String> {
        let answer = answer.iter().filter(|_| self.renew);
        answer.map(|delivered| delivered.receipt_handle.clone()).collect()
    }

    async fn carry_out(&self, node: &Node, caller: &Caller) -> Result<Vec<Delivered>, Failure> {
        let term = node.leading_term().ok_or(ProposeError::NotLeader)?;
        let until = Instant::now() + waiting_time(caller, self.wait);
        let subscription = self.filter.subscription();
        let mut waiting = None;
        let mut woken_lite = WokenLite { client_id: &caller.client_id, lane: None };
        let mut judged = Judged::default();
        // Whether the last poll found nothing and no wakeup has arrived since.
        let mut is_idle = false;
        loop {
            node.room.check_delivery()?;
            // A member that is starting up temporarily counts as using client-side rebalancing.
            // That must not block the members that already pop.
            let is_handed = node.clients.is_handed(&caller.client_id, &self.group);
            if !is_handed && node.clients.is_divided(&self.group) {
                return Err(Refusal::MixedGroup(self.group.clone()).into());
            }
            let found = find(node, self, &subscription, caller)?;
            let Found { ids, rate_max, lite, .. } = found;
            if waiting.as_ref().is_some_and(|(held, _)| *held != ids) {
                // The topic was recreated, so the cached results refer to other messages.
                judged = Judged::default();
            }
            if !found.is_known {
                subscribe(node, ids, &subscription, found.is_younger).await?;
            }
            let lane = node.lanes.lane(term, ids);
            lane.seen(&subscription);
            woken_lite.lane = lite.then(|| lane.clone());
            let woken = match lite {
                true => lane.woken_lite(&caller.client_id),
                false => lane.woken(&subscription),
            };
            let arrived = woken.notified();
            let looks =
                !is_idle || found.is_repeated || lane.is_time_to_look(&woken, LOOKED_WITHIN);
            let pause = match node.rates.receive(ids.0, rate_max, self.count) {
                Ok(allowed) if caller.answer.has_room() => {
                    let taker = Taker { node, caller, receive: self, lane: &lane, ids, lite };
                    let taken =
                        if looks { taker.take(allowed, &mut judged).await } else { Ok(Vec::new()) };
                    let count = taken.as_ref().map_or(0, Vec::len);
                    node.rates.received(ids.0, rate_max, allowed, count);
                    let messages = taken?;
                    if !messages.is_empty() {
                        return Ok(messages);
                    }
                    caller.answer.hold(0);
                    None
                }
                Ok(allowed) => {
                    node.rates.received(ids.0, rate_max, allowed, 0);
                    // Forward the wakeup, because another client may have the memory to take the
                    // message.
                    match lite {
                        true => lane.pass_on_lite(&caller.client_id),
                        false => woken.notify_one(),
                    }
                    Some(PAUSE_MIN)
                }
                Err(pause) => Some(pause.max(PAUSE_MIN)),
            };
            let now = Instant::now();
            if now >= until {
                return Ok(Vec::new());
            }
            // The waiter limit does not apply to lite topics, where each client waits for different
            // messages.
            if !lite && waiting.as_ref().is_none_or(|(held, _)| *held != ids) {
                waiting = Some((ids, lane.wait(&self.group, &self.topic)?));
            }
            // A lite topic message wakes only one subscriber. The weak reference marks this request
            // as waiting, and so as eligible.
            let _waits = pause.is_none().then(|| Arc::downgrade(&woken));
            let next_look = until.min(now + pause.unwrap_or(LOOK_INTERVAL));
            is_idle = tokio::select! {
                // A throttled request ignores wakeups, because it cannot take the message.
                () = arrived, if pause.is_none() => false,
                // The final poll before the timeout is never skipped.
                () = tokio::time::sleep_until(next_look) => pause.is_none() && next_look < until,
                () = node.until_not_leading(term) => {
                    return Err(Failure::Elsewhere(ProposeError::NotLeader));
                }
            };
        }
    }
}

/// Forwards unhandled lite topic wakeups to other subscribers when a receive request ends, for
/// example because its client disconnected.
struct WokenLite<'a> {
    client_id: &'a str,
    lane: Option<Arc<Lane>>,
}

impl Drop for WokenLite<'_> {
    fn drop(&mut self) {
        if let Some(lane) = &self.lane {
            lane.pass_on_lite(self.client_id);
        }
    }
}

/// The resolved group and topic of a receive request.
struct Found {
    /// The group id and the topic id.
    ids: (u32, u32),
    /// The group's rate limit in messages per second, or 0 for no limit.
    rate_max: u32,
    /// Whether the topic is a parent of lite topics.
    lite: bool,
    /// Whether the group already has the subscription. Always true for lite topics, which need
    /// none.
    is_known: bool,
    /// Whether the group starts at the latest offset but is at least as old as the topic. No
    /// message then predates the group, so it consumes the topic from the beginning.
    is_younger: bool,
    /// Whether messages are in flight for an earlier request with the same attempt id.
    is_repeated: bool,
}

fn find(
    node: &Node,
    receive: &Receive,
    subscription: &wire::Subscription,
    caller: &Caller,
) -> Result<Found, Refusal> {
    let (topic, group) = (&receive.topic, &receive.group);
    let state = node.state.read();
    let found = state.topic(topic).ok_or_else(|| Refusal::TopicNotFound(topic.clone()))?;
    let group = state.group(group).ok_or_else(|| Refusal::GroupNotFound(group.clone()))?;
    let lite = found.is_lite();
    if lite {
        check_lite(node, receive, caller)?;
    }
    let ids = (group.id, found.record.id);
    let consumption = state.consumptions.get(&ids);
    let is_known = lite || consumption.is_some_and(|it| it.subscriptions.contains(subscription));
    let begins_last = group.start.is_some_and(|it| it.kind() == wire::start::Kind::Last);
    let is_younger = begins_last && found.record.created_ms >= group.created_ms;
    let is_repeated = consumption.is_some_and(|it| it.attempts.contains_key(&receive.attempt_hash));
    Ok(Found { ids, rate_max: group.receive_rate_max, lite, is_known, is_younger, is_repeated })
}

/// Checks that the caller is a lite consumer and uses no filter. Lite consumers select messages by
/// lite topic name instead.
fn check_lite(node: &Node, receive: &Receive, caller: &Caller) -> Result<(), Refusal> {
    if receive.filter != Filter::All {
        let text = "lite topics do not support filters; subscribe to lite topics by name instead";
        return Err(Refusal::Filter(text.to_owned()));
    }
    match node.clients.kind(&caller.client_id).is_none_or(ClientKind::is_lite) {
        true => Ok(()),
        false => Err(Refusal::OnlyLiteConsumers(receive.topic.clone())),
    }
}

/// Adds the subscription to the group, so that other members do not skip messages that match only
/// this filter.
async fn subscribe(
    node: &Node,
    ids: (u32, u32),
    subscription: &wire::Subscription,
    is_younger: bool,
) -> Result<(), Failure> {
    node.lanes.check_room(subscription)?;
    let command = Command::Subscribe(wire::Subscribe {
        group_id: ids.0,
        topic_id: ids.1,
        subscription: Some(subscription.clone()),
        from_first: is_younger,
    });
    // The first subscription writes a cursor for each queue.
    let queue_count = node.state.read().topics.get(&ids.1).map_or(1, |topic| topic.queues.len());
    match node.proposer.propose_encoded(command::encode(&command).changing(queue_count)).await? {
        CommandReply::Rejected(rejection) => Err(rejection.into()),
        _ => {
            node.lanes.filter_bytes.fetch_add(long_bytes(subscription), Ordering::Relaxed);
            Ok(())
        }
    }
}

/// One attempt to pop messages for a receive request.
struct Taker<'a> {
    node: &'a Node,
    caller: &'a Caller,
    receive: &'a Receive,
    lane: &'a Arc<Lane>,
    /// The group id and the topic id.
    ids: (u32, u32),
    /// Whether the topic is a parent of lite topics.
    lite: bool,
}

impl Taker<'_> {
    /// Pops up to `count` messages that are available now, without waiting for new ones.
    async fn take(&self, count: usize, judged: &mut Judged) -> Result<Vec<Delivered>, Failure> {
        let Self { node, caller, receive, lane, ids, lite } = *self;
        let mut slot = node.proposer.slot().await?;
        let one_lite_topic =
            lite && node.clients.kind(&caller.client_id) != Some(ClientKind::LiteSimpleConsumer);
        // All messages of a lite topic form one message group.
        let count = if lite && receive.one_per_message_group { 1 } else { count };
        let filter_hash = receive.filter.hash();
        let (mut known, mut turn) = (Known::default(), None);
        let (pending, fifo, by_priority) = loop {
            if !caller.answer.has_room() {
                // Other requests exhausted the memory budget while this request was waiting.
                match lite {
                    true => lane.pass_on_lite(&caller.client_id),
                    false => lane.wake(),
                }
                return Ok(Vec::new());
            }
            let found = {
                let state = node.state.read();
                let now_ms = clock::not_before(state.time_ms);
                let by_priority = state.topics.get(&ids.1).is_some_and(Topic::is_by_priority);
                let group = state.groups.get(&ids.0);
                group.map(|it| (now_ms, it.max_attempts, it.fifo || lite, by_priority))
            };
            let Some((now_ms, max_attempts, fifo, by_priority)) = found else {
                return Ok(Vec::new());
            };
            let choice = {
                let request = Request {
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
                    judged,
                    known: &known,
                };
                match lite {
                    true => lane.choose_lite(&node.state, &request, slot),
                    false => lane.choose(&node.state, &request, slot),
                }
            };
            match choice {
                Choice::Made(pending) => break (pending, fifo, by_priority),
                Choice::Nothing => return Ok(Vec::new()),
                Choice::Unjudged(free, unjudged) => {
                    // Filter evaluation is slow, so release the slot and the read permit for other
                    // requests.
                    drop((free, turn.take()));
                    self.judge(judged, unjudged).await;
                }
                Choice::Unread(free, unread) => {
                    drop(free);
                    turn = turn.or_else(|| lane.reading.try_acquire().ok());
                    if turn.is_some() {
                        let read = self.read(unread, count, known.count()).await;
                        known.extend(read);
                    } else {
                        // Another request is reading, possibly the same entries. Wait for it and
                        // select again. Acquiring fails only if the semaphore is closed, which
                        // never happens.
                        turn = lane.reading.acquire().await.ok();
                    }
                }
            }
            slot = node.proposer.slot().await?;
        };
        if !lite {
            node.lanes.keep_ahead(lane, known);
        }
        drop(turn);
        let bytes = pending.entries.values().map(|entry| entry.length as usize).sum();
        caller.answer.hold(bytes);
        let more = pending.more;
        if more && fifo && !lite {
            // Another waiting request can pop from other queues concurrently.
            lane.wake();
        }
        let (entries, outcome) = decide(lane.clone(), pending).await;
        let mut granted = outcome.map_err(|failure| match failure {
            Undecided::Rejected(rejection) => self.rejected(rejection),
            Undecided::Elsewhere(error) => error.into(),
        })?;
        if more || fifo {
            // Another waiting request can continue where this selection stopped.
            match lite {
                true => lane.woken_lite(&caller.client_id).notify_one(),
                false => lane.wake(),
            }
        }
        if by_priority {
            granted.sort_by_key(|grant| std::cmp::Reverse(grant.queue_id));
        }
        Ok(self.deliver(&granted, &entries, judged).await?)
    }

    /// Reads the cache misses of a selection of `count` messages. The read size grows with the
    /// number of entries already cached.
    async fn read(&self, unread: Vec<Unread>, count: usize, known_count: usize) -> Known {
        let (ids, filter) = (self.ids, self.receive.filter.clone());
        // Read one extra entry, at which the next selection resumes.
        let wanted_max = known_count.max(count + 1);
        let read =
            move |store: &StateStore| Known::read(store, ids, unread, &filter, count, wanted_max);
        self.node.raft.look_up(read).await
    }

    /// Reads the pending messages and evaluates the filters on a blocking thread.
    async fn judge(&self, judged: &mut Judged, unjudged: Unjudged) {
        let Node { config, raft, lanes, .. } = self.node;
        let bytes = unjudged.entries.iter().map(|(_, entry)| entry.length as usize).sum();
        if !self.caller.answer.try_hold(bytes) {
            // Other requests exhausted the memory budget during the selection.
            return;
        }
        let is_remote = |entry: &IndexEntry| entry.log_index < raft.log().message_first();
        let waits =
            config.tier_to.is_some() && unjudged.entries.iter().any(|(_, entry)| is_remote(entry));
        // Hold only this dispatcher's permit during a disk read. Other dispatchers keep running,
        // while requests of the same dispatcher wait and then find the messages in memory. Hold no
        // permit during an object store read.
        let of_lane = match waits {
            true => None,
            false => self.lane.judging.clone().acquire_owned().await.ok(),
        };
        let read = self.node.read_all(unjudged.entries.iter().map(|(_, entry)| entry)).await;
        let messages: Vec<_> = read.into_iter().map(Result::ok).collect();
        let filters = unjudged.others.iter().chain([&self.receive.filter]);
        let is_quick = is_quick(filters, messages.iter().flatten());
        let turn = lanes.turn_to_judge(self.lane, of_lane, is_quick).await;
        let (filter, mut own) = (self.receive.filter.clone(), std::mem::take(judged));
        let judging = raftmq_env::task::spawn_blocking(move || {
            let _turn = turn;
            own.judge(&filter, unjudged, &messages);
            own
        });
        // Joining fails if the node is shutting down.
        *judged = judging.await.unwrap_or_default();
    }

    fn rejected(&self, rejection: Rejection) -> Failure {
        Failure::Refused(match rejection {
            Rejection::TopicNotFound => Refusal::TopicNotFound(self.receive.topic.clone()),
            Rejection::GroupNotFound => Refusal::GroupNotFound(self.receive.group.clone()),
            other => other.into(),
        })
    }

    /// Reads the bodies of the popped messages and builds the response. Messages that cannot be
    /// read are redelivered later.
    ///
    /// # Errors
    /// Returns `Refusal::Unavailable` if nothing can be delivered because the read timed out or the
    /// object store is unavailable, now or during filter evaluation.
    async fn deliver(
        &self,
        granted: &[Granted],
        entries: &IndexEntries,
        judged: &Judged,
    ) -> Result<Vec<Delivered>, Refusal> {
        let Self { node, receive, .. } = *self;
        let entry = |grant: &Granted| entries.get(&(grant.queue_id, grant.offset));
        let found: Vec<_> =
            granted.iter().filter_map(|grant| Some((grant, entry(grant)?))).collect();
        let read = node.read_all(found.iter().map(|(_, entry)| *entry));
        // A request that is woken near the end of its wait has about `POSTPONED_BEFORE` left, or
        // less.
        let remaining = self.caller.remaining();
        let left = remaining.saturating_sub(POSTPONED_BEFORE).max(remaining / 2);
        // Give the read less than the invisible time. An expired delivery cannot be postponed, and
        // would count as an attempt although no consumer got the message.
        let read = tokio::time::timeout(left.min(receive.invisible * 3 / 4), read).await;
        // A local read that is cut short by the end of the long poll is not a failure. Respond as
        // if the messages had arrived slightly too late.
        let is_wait_over = read.is_err()
            && !receive.wait.is_zero()
            && left < READ_SLOW
            && found.iter().all(|(_, entry)| entry.log_index >= node.raft.log().message_first());
        let read = read.unwrap_or_else(|_| {
            found.iter().map(|_| Err(ReadError::Remote(READ_LATE.to_owned()))).collect()
        });
        let maker = node.raft.broker_group_id();
        let mut messages = Vec::with_capacity(found.len());
        let (mut unread, mut postponed, mut unavailable) = (Vec::new(), Vec::new(), None);
        // SQL92 filters were already evaluated before selection, on a blocking thread.
        let is_judged = receive.filter.needs_properties();
        for ((grant, entry), message) in found.into_iter().zip(read) {
            let refusal = match message {
                // The message was not evaluated, so it may match another member's filter or none.
                Ok(_) if judged.unread.contains(&(grant.queue_id, grant.offset)) => {
                    Refusal::Unavailable(NOT_FILTERED.to_owned())
                }
                Ok(message)
                    if !is_judged
                        && !receive.filter.matches_message(&message, entry.dead_letter) =>
                {
                    // The tag hash collided. The message does not match, so it counts as consumed.
                    self.consume(grant).await;
                    continue;
                }
                Ok(message) => {
                    if !self.is_too_large(&message).await {
                        messages.push(Delivered {
                            placed: Placed::new(message, grant.queue_id, grant.offset, entry),
                            receipt_handle: handle::encode(&self.receipt(grant), maker),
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
                    Refusal::Unreadable(grant.offset)
                }
                Err(error) => unreadable(&error, grant.offset),
            };
            unread.push((self.receipt(grant), entry.message_group_hash));
            if matches!(refusal, Refusal::Unavailable(_)) {
                postponed.push(self.receipt(grant));
                unavailable = Some(refusal);
            } else {
                // Count this as an attempt, so that a permanently unreadable message is eventually
                // dead-lettered and stops blocking later ones. Changing the invisible time makes a
                // retry with the same attempt id get other messages.
                self.hide(self.receipt(grant), receive.invisible, false).await;
            }
        }
        if !unread.is_empty() {
            self.postpone(postponed, &unread, &mut messages, entries).await;
        }
        for is_retry in [false, true] {
            let out = messages.iter().filter(|it| (it.attempt > 1) == is_retry);
            let bytes = out.map(|it| it.placed.message.bytes().len() as u64);
            super::count_out(node, self.ids, is_retry, bytes);
        }
        match unavailable {
            Some(refusal) if messages.is_empty() && !is_wait_over => Err(refusal),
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
            let plain =
                raftmq_env::task::spawn_blocking(move || compression::plain_body(&compressed));
            if let Ok(Ok(plain)) = plain.await {
                bytes = bytes - message.body.len() + plain.len();
            }
        }
        bytes > LIMITED_MESSAGE_BYTES_MAX
    }

    fn receipt(&self, grant: &Granted) -> wire::Receipt {
        let (group_id, topic_id) = self.ids;
        let Granted { queue_id, offset, nonce, .. } = *grant;
        wire::Receipt { group_id, topic_id, queue_id, offset, nonce }
    }

    async fn consume(&self, grant: &Granted) {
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
        unread: &[(wire::Receipt, u64)],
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
            let stays = message_group_hash == 0 || !unread.iter().any(comes_after);
            if !stays {
                postponed.push(receipt);
            }
            stays
        });
        for receipt in postponed {
            self.hide(receipt, POSTPONED_FOR, true).await;
        }
    }

    /// Makes an undelivered message invisible for `time`. If `suspended` is set, the delivery does
    /// not count as an attempt.
    async fn hide(&self, receipt: wire::Receipt, time: Duration, suspended: bool) {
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
enum Undecided {
    Rejected(Rejection),
    Elsewhere(ProposeError),
}

/// Waits for the outcome of a pop and releases its reservation, even if the receive request is
/// cancelled.
async fn decide(
    lane: Arc<Lane>,
    pending: PendingCheckout,
) -> (IndexEntries, Result<Vec<Granted>, Undecided>) {
    let settle = async move {
        let (entries, outcome) = pending.decided(&lane).await;
        let outcome = match outcome {
            Ok(CommandReply::CheckedOut(granted)) => Ok(granted),
            Ok(CommandReply::Rejected(rejection)) => Err(Undecided::Rejected(rejection)),
            Ok(other) => panic!("unexpected reply to a pop: {other:?}"),
            Err(error) => Err(Undecided::Elsewhere(error)),
        };
        (entries, outcome)
    };
    Lasting { work: Some(Box::pin(settle)), threads: raftmq_env::task::Handle::current() }.await
}

/// A cancellation guard that polls a future inline and spawns it if dropped before completion.
/// Spawning up front would make every receive request wake another thread.
struct Lasting<T: Send + 'static> {
    /// `None` once the future has completed.
    work: Option<BoxFuture<'static, T>>,
    threads: raftmq_env::task::Handle,
}

impl<T: Send + 'static> Future for Lasting<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Some(work) = &mut self.work else { return Poll::Pending };
        let outcome = work.as_mut().poll(context);
        if outcome.is_ready() {
            self.work = None;
        }
        outcome
    }
}

impl<T: Send + 'static> Drop for Lasting<T> {
    fn drop(&mut self) {
        if let Some(work) = self.work.take() {
            drop(self.threads.spawn(work));
        }
    }
}

/// Records that these deliveries were sent to their client, so that the broker renews them while
/// the client is alive. An unconfirmed delivery is not renewed, and is redelivered when its
/// invisible time expires.
pub(crate) fn confirm(node: &Node, receipt_handles: &[String]) {
    let term = node.leading_term();
    for receipt in receipt_handles.iter().filter_map(|text| handle::decode(text)) {
        node.lanes.confirm(term, receipt);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::broker::assemble_alone;
    use crate::broker::hold_up_blocking_thread;
    use crate::broker::with_one_blocking_thread;
    use crate::node::clients::profile;
    use crate::state::RecentIndex;
    use crate::state::command::NewMessage;
    use crate::state::command::Send;

    /// Creates consumer group `g`, and topic `t` with these messages in its only queue.
    pub(crate) async fn fill(node: &Node, fifo: bool, messages: Vec<NewMessage>) {
        node.until_leading().await;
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
    pub(crate) async fn make_anew(node: &Node, messages: Vec<NewMessage>) {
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
    async fn what_follows_an_unreadable_message_in_its_group_is_not_handed_out() {
        let (node, raft, _directory) = assemble_alone().await;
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
        let received = receive(32).carry_out(&node, &Caller::for_test(&node)).await.unwrap();
        assert_eq!(Vec::from_iter(received.iter().map(|it| it.placed.offset)), [2]);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_that_a_client_cannot_take_does_not_cost_it_the_others() {
        let (node, raft, _directory) = assemble_alone().await;
        let message = |message_id: &'static str, message: wire::Message| {
            let record = Record::new(message).bytes().clone();
            NewMessage { message_id: message_id.into(), record, ..NewMessage::default() }
        };
        let plain =
            |length| wire::Message { body: vec![0; length].into(), ..wire::Message::default() };
        let (encoding, body) = compression::without_gzip(&plain(4 << 20)).unwrap();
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
            node.clients.introduce(group, profile(kind, &[]), None).unwrap();
            let receive = Receive { group: group.to_owned(), ..receive(32) };
            let (client_id, language) = (group.to_owned(), language.to_owned());
            let caller = Caller { client_id, language, ..Caller::for_test(&node) };
            let received = receive.carry_out(&node, &caller).await.unwrap();
            let offsets = Vec::from_iter(received.iter().map(|it| it.placed.offset));
            assert_eq!(offsets, expected, "{group}");
        }
        raft.shutdown().await;
    }

    /// Otherwise the messages would stay invisible for as long as the client is alive.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_push_consumer_gets_the_messages_of_a_lost_answer_again() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node, false, vec![NewMessage { message_id: "1".into(), ..Default::default() }]).await;
        let receive = Receive { renew: true, attempt_hash: 7, ..receive(1) };
        for _ in 0..2 {
            let received = receive.carry_out(&node, &Caller::for_test(&node)).await.unwrap();
            assert_eq!(Vec::from_iter(received.iter().map(|it| it.attempt)), [1]);
        }
        raft.shutdown().await;
    }

    /// A consumer that got an empty response may retry with the same attempt id.
    #[tokio::test(flavor = "multi_thread")]
    async fn an_unreadable_message_holds_up_no_attempt() {
        let (node, raft, _directory) = assemble_alone().await;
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
        let received = receive.carry_out(&node, &Caller::for_test(&node)).await.unwrap();
        assert_eq!(Vec::from_iter(received.iter().map(|it| it.placed.offset)), [1]);
        raft.shutdown().await;
    }

    /// Blocks all reader threads until the returned guard is dropped.
    fn hold_up_reads(node: &Node) -> impl Sized {
        let (until, waiting) = std::sync::mpsc::channel::<()>();
        let waiting = Arc::new(std::sync::Mutex::new(waiting));
        let mut reads = Vec::from_iter((0..100).map(|_| {
            let waiting = waiting.clone();
            Box::pin(node.raft.look_up(move |_| waiting.lock().unwrap().recv().is_ok()))
        }));
        assert!(reads.iter_mut().all(|read| read.as_mut().now_or_never().is_none()));
        (until, reads)
    }

    /// Otherwise a consumer that cancels a receive would block its whole group.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_checkout_ends_although_its_consumer_has_gone() {
        let (node, raft, _directory) = assemble_alone().await;
        let message = |message_group_hash: u64| NewMessage {
            message_group_hash,
            message_id: message_group_hash.to_string().into(),
            ..NewMessage::default()
        };
        fill(&node, true, (1..4).map(message).collect()).await;
        let (receive, caller) = (receive(1), Caller::for_test(&node));
        // The first receive also registers the subscription.
        assert_eq!(receive.carry_out(&node, &caller).await.unwrap().len(), 1);
        assert!(receive.carry_out(&node, &caller).now_or_never().is_none());
        // This command is applied after the cancelled pop.
        let group = wire::CreateGroup { name: "other".to_owned(), ..Default::default() };
        node.proposer.propose(&Command::CreateGroup(group)).await.unwrap();
        let receive = Receive { wait: Duration::from_secs(9), ..receive };
        let received = receive.carry_out(&node, &caller).await.unwrap();
        assert_eq!(Vec::from_iter(received.iter().map(|it| it.placed.offset)), [2]);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_is_read_too_late_is_taken_back() {
        let (node, raft, _directory) = assemble_alone().await;
        // The record is too large to be cached in memory.
        let record = vec![0; 32 << 20].into();
        fill(&node, false, vec![NewMessage { record, ..NewMessage::default() }]).await;
        let reads = hold_up_reads(&node);
        let group = wire::CreateGroup { name: "other".to_owned(), ..Default::default() };
        node.proposer.propose(&Command::CreateGroup(group)).await.unwrap();
        let invisible = Duration::from_millis(100);
        let short = Receive { group: "other".to_owned(), invisible, ..receive(1) };
        for (receive, remaining) in [(receive(1), 0), (short, 60)] {
            let deadline = Instant::now() + Duration::from_secs(remaining);
            let caller = Caller { deadline, ..Caller::for_test(&node) };
            let received = receive.carry_out(&node, &caller);
            let received = tokio::time::timeout(Duration::from_secs(30), received).await;
            let received = received.expect("the read must time out before the message is visible");
            let is_refused = matches!(received, Err(Failure::Refused(Refusal::Unavailable(_))));
            assert!(is_refused, "{received:?}");
        }
        drop(reads);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_wait_that_ends_while_the_disk_is_read_is_no_failure() {
        let (node, raft, _directory) = assemble_alone().await;
        // The record is too large to be cached in memory.
        let record = vec![0; 32 << 20].into();
        fill(&node, false, vec![NewMessage { record, ..NewMessage::default() }]).await;
        let reads = hold_up_reads(&node);
        let receive = Receive { wait: Duration::from_secs(20), ..receive(1) };
        let deadline = Instant::now() + crate::consume::ANSWER_RESERVE;
        let caller = Caller { deadline, ..Caller::for_test(&node) };
        assert!(receive.carry_out(&node, &caller).await.unwrap().is_empty());
        drop(reads);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_condition_does_not_wait_while_messages_of_another_topic_are_read() {
        let (node, raft, _directory) = assemble_alone().await;
        // The record is too large to be cached in memory.
        let record = vec![0; 32 << 20].into();
        fill(&node, false, vec![NewMessage { record, ..NewMessage::default() }]).await;
        let topic =
            wire::CreateTopic { name: "u".to_owned(), queue_count: 1, ..Default::default() };
        let properties = [("a".to_owned(), "1".to_owned())].into();
        let wanted = Record::new(wire::Message { properties, ..Default::default() });
        let wanted = NewMessage { record: wanted.bytes().clone(), ..NewMessage::default() };
        let send = Send { topic_id: 2, messages: vec![wanted] };
        for command in [Command::CreateTopic(topic), Command::Send(send)] {
            node.proposer.propose(&command).await.unwrap();
        }
        let reads = hold_up_reads(&node);
        let filter = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        let slow = Receive { filter, ..receive(1) };
        let quick = Receive { topic: "u".to_owned(), filter: slow.filter.clone(), ..receive(1) };
        let callers = ["slow", "quick"].map(|client_id| Caller {
            answer: node.memory.answer(client_id, ""),
            ..Caller::for_test(&node)
        });
        let mut reading = Box::pin(slow.carry_out(&node, &callers[0]));
        let begun = async {
            while node.memory.answer_bytes() == 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            received = &mut reading => panic!("completed although reads are blocked: {received:?}"),
            () = begun => (),
        }
        let received = quick.carry_out(&node, &callers[1]);
        let received = tokio::time::timeout(Duration::from_secs(30), received).await;
        assert_eq!(received.expect("the receive must not wait for the disk").unwrap().len(), 1);
        drop((reading, reads));
        raft.shutdown().await;
    }

    /// Otherwise a consumer that keeps cancelling receives could occupy every CPU core.
    #[test]
    fn a_condition_is_judged_in_turn_although_the_consumer_has_gone() {
        with_one_blocking_thread(async {
            let (node, raft, _directory) = assemble_alone().await;
            fill(&node, false, vec![NewMessage::default()]).await;
            let busy = hold_up_blocking_thread();
            let filter = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
            let receive = Receive { filter, ..receive(1) };
            let caller = Caller::for_test(&node);
            let lane = node.lanes.lane(node.until_leading().await, (1, 1));
            let judged = async {
                while lane.judging.available_permits() > 0 {
                    tokio::task::yield_now().await;
                }
            };
            tokio::select! {
                received = receive.carry_out(&node, &caller) => panic!("ended early: {received:?}"),
                () = judged => (),
            }
            assert_eq!(lane.judging.available_permits(), 0);
            busy.release().await;
            raft.shutdown().await;
        });
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_topic_that_is_made_anew_is_filtered_anew() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node, false, vec![NewMessage::default()]).await;
        let filter = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        let receive = Receive { filter, wait: Duration::from_secs(5), ..receive(1) };
        let caller = Caller::for_test(&node);
        let mut receiving = Box::pin(receive.carry_out(&node, &caller));
        let cursor = || Some(node.state.read().consumptions.get(&(1, 1))?.progress(0)?.next_offset);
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
        let wanted = Record::new(wire::Message { properties, ..Default::default() });
        let wanted = NewMessage { record: wanted.bytes().clone(), ..NewMessage::default() };
        make_anew(&node, vec![wanted]).await;
        node.lanes.wake_lane((1, 1));
        assert_eq!(receiving.await.unwrap().len(), 1);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_group_that_begins_at_the_end_gets_all_of_a_younger_topic() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let start = Some(wire::Start { kind: wire::start::Kind::Last.into(), timestamp_ms: 0 });
        let group = wire::CreateGroup { name: "last".to_owned(), start, ..Default::default() };
        node.proposer.propose(&Command::CreateGroup(group)).await.unwrap();
        fill(&node, false, vec![NewMessage { message_id: "1".into(), ..Default::default() }]).await;
        let receive = Receive { group: "last".to_owned(), ..receive(32) };
        let received = receive.carry_out(&node, &Caller::for_test(&node)).await.unwrap();
        assert_eq!(received.len(), 1);
        raft.shutdown().await;
    }

    /// Creates the parent topic `lite` (id 2), subscribes clients `c` and `d` to its lite topic 9,
    /// and returns the dispatcher.
    async fn subscribe_two(node: &Node) -> Arc<Lane> {
        fill(node, false, vec![NewMessage::default()]).await;
        let (name, message_types) = ("lite".to_owned(), vec![wire::MessageType::Lite.into()]);
        let topic = wire::CreateTopic { name, message_types, ..Default::default() };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        {
            // Change the state directly, because a command would wake the subscribers.
            let consumptions = &mut node.state.write().consumptions;
            consumptions.get_or_insert((1, 2));
            for client_id in ["c", "d"] {
                consumptions.subscribe_lite((1, 2), client_id, 9);
            }
        }
        node.lanes.lane(node.until_leading().await, (1, 2))
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_client_that_has_lost_its_room_leaves_a_lite_topic_to_another() {
        let (node, raft, _directory) = assemble_alone().await;
        let lane = subscribe_two(&node).await;
        let woken = ["c", "d"].map(|client_id| lane.woken_lite(client_id));
        let _waiting = woken.each_ref().map(Arc::downgrade);
        node.lanes.wake_lite(&node.state, &[(2, 9)]);

        let (receive, caller) = (receive(1), Caller::for_test(&node));
        caller.answer.hold(32 << 20);
        let (ids, lite) = ((1, 2), true);
        let taker =
            Taker { node: &node, caller: &caller, receive: &receive, lane: &lane, ids, lite };
        assert!(taker.take(1, &mut Judged::default()).await.unwrap().is_empty());
        assert!(woken[1].notified().now_or_never().is_some());
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_client_that_goes_when_it_is_woken_leaves_a_lite_topic_to_another() {
        let (node, raft, _directory) = assemble_alone().await;
        let lane = subscribe_two(&node).await;
        let [going, staying] = ["c", "d"].map(|client_id| lane.woken_lite(client_id));
        let _waiting = Arc::downgrade(&staying);
        let wait = Duration::from_secs(5);
        let receive = Receive { topic: "lite".to_owned(), wait, ..receive(1) };
        let caller = Caller::for_test(&node);
        let mut receiving = Box::pin(receive.carry_out(&node, &caller));
        let waits = async {
            while Arc::weak_count(&going) == 0 {
                tokio::task::yield_now().await;
            }
        };
        tokio::select! {
            received = &mut receiving => panic!("there is no message: {received:?}"),
            () = waits => (),
        }
        node.lanes.wake_lite(&node.state, &[(2, 9)]);
        assert!(staying.notified().now_or_never().is_none(), "only one subscriber is woken");
        drop(receiving);
        assert!(staying.notified().now_or_never().is_some());
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn receives_of_a_backlog_share_what_one_of_them_read() {
        let (node, raft, _directory) = assemble_alone().await;
        let message =
            |id: u64| NewMessage { message_id: id.to_string().into(), ..NewMessage::default() };
        fill(&node, false, (0..14).map(message).collect()).await;
        // Empty the in-memory index, as after a restart.
        node.state.write().recent = RecentIndex::default();
        let (receive, caller) = (receive(1), Caller::for_test(&node));
        let lane = node.lanes.lane(node.until_leading().await, (1, 1));
        for offset in 0..14 {
            // The reads fetch 2, 4 and 8 index entries. After the third, no receive needs the read
            // permit.
            let _turn = (offset > 6).then(|| lane.reading.try_acquire().unwrap());
            let received = receive.carry_out(&node, &caller);
            let received = tokio::time::timeout(Duration::from_secs(30), received).await;
            let received = received.expect("the receive must use the read-ahead").unwrap();
            assert_eq!(Vec::from_iter(received.iter().map(|it| it.placed.offset)), [offset]);
        }
        raft.shutdown().await;
    }
}

//! Receiving: choose, check out, read, deliver; or wait until something arrives.
//!
//! Invariant: nothing is delivered before its checkout is committed, so that attempts and
//! invisibility survive a change of leader.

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

/// Longest time between two looks of a waiting receive; arrivals wake it earlier.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// It skips such a look if another receive with its filter has made one within this time.
const LOOKED_WITHIN: Duration = Duration::from_millis(250);
/// Shortest pause of a receive whose group or client may not receive now. A second's worth is saved up
/// meanwhile, so that the limit of the group is reached none the less.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(100);
/// Time until a message is handed out again that could not be read, or not be filtered.
const POSTPONED_FOR: Duration = Duration::from_secs(2);
/// Left of the deadline when a receive stops waiting for messages that it reads: it still has to take them back.
const POSTPONED_BEFORE: Duration = Duration::from_millis(165);
/// A disk that needs less than this for the messages of an answer may be healthy.
const READ_SLOW: Duration = Duration::from_secs(1);
/// Languages whose clients take messages of up to 4 MiB, the default of gRPC libraries.
const LIMITED_LANGUAGES: [&str; 4] = ["DOTNET", "HTTP", "NODE_JS", "RUST"];
/// Largest message that they get, as it is stored without compression. An answer adds at least 100 bytes to it.
const LIMITED_MESSAGE_BYTES_MAX: usize = (4 << 20) - 100;
/// Why a message is not handed out whose object arrives too late, or whose disk is slow.
const READ_LATE: &str = "messages could not be read in time: receive again";
/// Why a message is not handed out that can be read now.
const NOT_FILTERED: &str =
    "messages could not be read when they were to be filtered: receive again in a few seconds";

/// Hands out messages; waits when there are none. The answer is empty when none came, the group may not have more,
/// or there is no memory for them. What was handed out in an answer that got lost comes back after its time.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Receive {
    pub(crate) topic: String,
    pub(crate) group: String,
    pub(crate) filter: Filter,
    /// 1 to 32.
    pub(crate) count: usize,
    /// Longest wait for the first message.
    pub(crate) wait: Duration,
    pub(crate) invisible: Duration,
    /// Keep the messages invisible while the caller lives.
    pub(crate) renew: bool,
    /// Hash of the attempt id, 0 without one.
    pub(crate) attempt_hash: u64,
    /// The client continues with the next message of an answer after one fails, so an
    /// answer may hold only one message per message group.
    #[serde(rename = "one_of_each_group")]
    pub(crate) one_per_message_group: bool,
}

/// A message that was handed out.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Delivered {
    pub(crate) placed: Placed,
    /// Names this delivery.
    pub(crate) receipt_handle: String,
    /// Which delivery of the message this is, from 1.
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
        // Its last look found nothing, and nothing has woken it since.
        let mut is_idle = false;
        loop {
            node.room.check_delivery()?;
            // While a member starts it counts as one that has queues: no reason to stop the others.
            let is_handed = node.clients.is_handed(&caller.client_id, &self.group);
            if !is_handed && node.clients.is_divided(&self.group) {
                return Err(Refusal::MixedGroup(self.group.clone()).into());
            }
            let found = find(node, self, &subscription, caller)?;
            let Found { ids, rate_max, lite, .. } = found;
            if waiting.as_ref().is_some_and(|(held, _)| *held != ids) {
                // The topic was recreated, with other messages at the same offsets.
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
                    // Another client may have what woke this one.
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
            // Each client of lite topics waits for its own.
            if !lite && waiting.as_ref().is_none_or(|(held, _)| *held != ids) {
                waiting = Some((ids, lane.wait(&self.group, &self.topic)?));
            }
            // A message in a lite topic wakes only one of its subscribers, and it has to be one that waits here.
            let _waits = pause.is_none().then(|| Arc::downgrade(&woken));
            let next_look = until.min(now + pause.unwrap_or(LOOK_INTERVAL));
            is_idle = tokio::select! {
                // Not for one that may not have it.
                () = arrived, if pause.is_none() => false,
                // It always looks once more before it ends.
                () = tokio::time::sleep_until(next_look) => pause.is_none() && next_look < until,
                () = node.until_not_leading(term) => {
                    return Err(Failure::Elsewhere(ProposeError::NotLeader));
                }
            };
        }
    }
}

/// A receive from lite topics. When it ends, for example because its client has gone, another subscriber is woken for the
/// lite topics that this one was woken for and has not looked at.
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

/// Who receives from what.
struct Found {
    /// Of group and topic.
    ids: (u32, u32),
    /// How many messages the group may receive each second.
    rate_max: u32,
    /// Whether the topic is one of lite topics.
    lite: bool,
    /// Whether the group has the subscription. Lite topics need none.
    is_known: bool,
    /// Whether a group that begins at the end is as old as the topic or older: it never missed it, and gets all of it.
    is_younger: bool,
    /// Whether messages are out that went to a receive with the same attempt id.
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

/// A consumer of lite topics says which it wants by name.
fn check_lite(node: &Node, receive: &Receive, caller: &Caller) -> Result<(), Refusal> {
    if receive.filter != Filter::All {
        let text = "messages of lite topics are not filtered: subscribe to the lite topics wanted";
        return Err(Refusal::Filter(text.to_owned()));
    }
    match node.clients.kind(&caller.client_id).is_none_or(ClientKind::is_lite) {
        true => Ok(()),
        false => Err(Refusal::OnlyLiteConsumers(receive.topic.clone())),
    }
}

/// Makes the filter known to the group, so that nobody passes over what only this member wants.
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
    // The first one writes a cursor for each queue.
    let queue_count = node.state.read().topics.get(&ids.1).map_or(1, |topic| topic.queues.len());
    match node.proposer.propose_encoded(command::encode(&command).changing(queue_count)).await? {
        CommandReply::Rejected(rejection) => Err(rejection.into()),
        _ => {
            node.lanes.filter_bytes.fetch_add(long_bytes(subscription), Ordering::Relaxed);
            Ok(())
        }
    }
}

/// Takes messages for one receive.
struct Taker<'a> {
    node: &'a Node,
    caller: &'a Caller,
    receive: &'a Receive,
    lane: &'a Arc<Lane>,
    /// Of group and topic.
    ids: (u32, u32),
    /// Whether they are those of lite topics.
    lite: bool,
}

impl Taker<'_> {
    /// Takes what is there now, at most `count` messages.
    async fn take(&self, count: usize, judged: &mut Judged) -> Result<Vec<Delivered>, Failure> {
        let Self { node, caller, receive, lane, ids, lite } = *self;
        let mut slot = node.proposer.slot().await?;
        let one_lite_topic =
            lite && node.clients.kind(&caller.client_id) != Some(ClientKind::LiteSimpleConsumer);
        // The messages of a lite topic are one message group.
        let count = if lite && receive.one_per_message_group { 1 } else { count };
        let filter_hash = receive.filter.hash();
        let (mut known, mut turn) = (Known::default(), None);
        let (pending, fifo, by_priority) = loop {
            if !caller.answer.has_room() {
                // Others took it while this one waited for its turn.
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
                    // Judging takes its time, in which others use the slot.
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
                        // Another receive reads, perhaps also what this one lacks: after it, choose again. An error means
                        // that the semaphore was closed, which nobody does.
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
            // Another waiting receive can take from other queues meanwhile.
            lane.wake();
        }
        let (entries, outcome) = decide(lane.clone(), pending).await;
        let mut granted = outcome.map_err(|failure| match failure {
            Undecided::Rejected(rejection) => self.rejected(rejection),
            Undecided::Elsewhere(error) => error.into(),
        })?;
        if more || fifo {
            // Another waiting receive can continue where this one stopped.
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

    /// Reads what a choice of `count` messages lacks: each time as much as was read for it before.
    async fn read(&self, unread: Vec<Unread>, count: usize, known_count: usize) -> Known {
        let (ids, filter) = (self.ids, self.receive.filter.clone());
        // One more than asked for: the next selection resumes there.
        let wanted_max = known_count.max(count + 1);
        let read =
            move |store: &StateStore| Known::read(store, ids, unread, &filter, count, wanted_max);
        self.node.raft.look_up(read).await
    }

    /// Looks at the properties of messages, on a thread that serves nobody.
    async fn judge(&self, judged: &mut Judged, unjudged: Unjudged) {
        let Node { config, raft, lanes, .. } = self.node;
        let bytes = unjudged.entries.iter().map(|(_, entry)| entry.length as usize).sum();
        if !self.caller.answer.try_hold(bytes) {
            // Others took the room while this one looked.
            return;
        }
        let is_remote = |entry: &IndexEntry| entry.log_index < raft.log().message_first();
        let waits =
            config.tier_to.is_some() && unjudged.entries.iter().any(|(_, entry)| is_remote(entry));
        // Other lanes have their turns while this one reads from the disk. Other receives of this lane wait, since they want
        // the same messages and find them in memory then. Nobody waits while this one reads from the object store.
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
        // An error means that the node is ending.
        *judged = judging.await.unwrap_or_default();
    }

    fn rejected(&self, rejection: Rejection) -> Failure {
        Failure::Refused(match rejection {
            Rejection::TopicNotFound => Refusal::TopicNotFound(self.receive.topic.clone()),
            Rejection::GroupNotFound => Refusal::GroupNotFound(self.receive.group.clone()),
            other => other.into(),
        })
    }

    /// Reads the bodies of what was granted. Unread messages come back automatically after their timeout.
    ///
    /// # Errors
    /// All of it lies in the object store, which does not answer, or did not when it was `judged`.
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
        // A receive that is woken at the end of its wait has little more than `POSTPONED_BEFORE` left, or less.
        let remaining = self.caller.remaining();
        let left = remaining.saturating_sub(POSTPONED_BEFORE).max(remaining / 2);
        // A delivery that is visible again cannot be taken back: it would count as an attempt, although nobody got the message.
        let read = tokio::time::timeout(left.min(receive.invisible * 3 / 4), read).await;
        // Nothing has failed: the wait ends as if the messages had come a moment later.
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
        // What a condition says of them was asked before they were chosen, on another thread.
        let is_judged = receive.filter.needs_properties();
        for ((grant, entry), message) in found.into_iter().zip(read) {
            let refusal = match message {
                // Somebody else may want it, or nobody.
                Ok(_) if judged.unread.contains(&(grant.queue_id, grant.offset)) => {
                    Refusal::Unavailable(NOT_FILTERED.to_owned())
                }
                Ok(message)
                    if !is_judged
                        && !receive.filter.matches_message(&message, entry.dead_letter) =>
                {
                    // Another tag with the same hash: not wanted, and so consumed.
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
                        "a message is too large for clients of this language: it becomes a dead letter"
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
                // This counts as an attempt: a message that can never be read becomes a dead letter, and no longer blocks
                // those after it. It is hidden so that a client that asks again with the same attempt id gets other
                // messages.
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

    /// Whether the client would lose the whole answer because of this message.
    async fn is_too_large(&self, message: &Record) -> bool {
        // The protocol of classic clients has no such limit.
        if !LIMITED_LANGUAGES.contains(&self.caller.language.as_str())
            || self.node.clients.kind(&self.caller.client_id) == Some(ClientKind::Classic)
        {
            return false;
        }
        let mut bytes = message.bytes().len();
        if !matches!(message.body_encoding(), Encoding::Identity | Encoding::Gzip) {
            // These clients know no compression but gzip, and get the body uncompressed.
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

    /// Takes back what is `postponed`, and the `messages` that come after an `unread` one in its message group. The consumer
    /// did not get them, and so it was no attempt. `unread` has receipts with the hash of that group.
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

    /// Makes a message that the client did not get invisible for a while. `suspended`: this does not count as an attempt.
    async fn hide(&self, receipt: wire::Receipt, time: Duration, suspended: bool) {
        let now_ms = clock::not_before(self.node.state.read().time_ms);
        let visible_at_ms = now_ms + time.as_millis() as u64;
        let change = wire::ChangeInvisible { receipt: Some(receipt), visible_at_ms, suspended };
        self.submit(&Command::ChangeInvisible(change)).await;
    }

    /// The outcome does not matter: without it the message comes back after its time.
    async fn submit(&self, command: &Command) {
        if let Ok(slot) = self.node.proposer.slot().await {
            drop(slot.submit(command));
        }
    }
}

/// Why a checkout granted nothing.
enum Undecided {
    Rejected(Rejection),
    Elsewhere(ProposeError),
}

/// Waits for the outcome of a checkout and settles the lane's reservations, even when the receive that
/// asked for it has gone.
async fn decide(
    lane: Arc<Lane>,
    pending: PendingCheckout,
) -> (IndexEntries, Result<Vec<Granted>, Undecided>) {
    let settle = async move {
        let (entries, outcome) = pending.decided(&lane).await;
        let outcome = match outcome {
            Ok(CommandReply::CheckedOut(granted)) => Ok(granted),
            Ok(CommandReply::Rejected(rejection)) => Err(Undecided::Rejected(rejection)),
            Ok(other) => panic!("a checkout was answered with {other:?}"),
            Err(error) => Err(Undecided::Elsewhere(error)),
        };
        (entries, outcome)
    };
    Lasting { work: Some(Box::pin(settle)), threads: raftmq_env::task::Handle::current() }.await
}

/// Work that moves to a task of its own when its caller is dropped. With such a task from the start, each receive would have
/// to wake another thread.
struct Lasting<T: Send + 'static> {
    /// `None`: it has ended.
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

/// Notes that the deliveries behind these receipt handles went to their client, so that they are kept
/// for it while it lives. What got lost on the way is not, and comes back after its time.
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

    /// Topic t with these messages in its one queue, and consumer group g.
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

    /// Deletes topic t and recreates it with these messages.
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
        // No message is encoded so.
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

    /// They are kept for the client as long as it lives.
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

    /// A consumer that got nothing may ask again with the same attempt id.
    #[tokio::test(flavor = "multi_thread")]
    async fn an_unreadable_message_holds_up_no_attempt() {
        let (node, raft, _directory) = assemble_alone().await;
        let message = |message_id: &'static str, record: &'static [u8]| NewMessage {
            message_id: message_id.into(),
            record: record.into(),
            ..NewMessage::default()
        };
        // No message is encoded so.
        let messages = vec![message("unreadable", b"\xff"), message("other", b"")];
        fill(&node, true, messages).await;
        let wait = Duration::from_secs(9);
        let receive = Receive { attempt_hash: 7, wait, ..receive(1) };
        let received = receive.carry_out(&node, &Caller::for_test(&node)).await.unwrap();
        assert_eq!(Vec::from_iter(received.iter().map(|it| it.placed.offset)), [1]);
        raft.shutdown().await;
    }

    /// Keeps all threads that read busy until the result is dropped.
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

    /// Otherwise a consumer that cancels a receive stops its group.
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
        // The first one also makes the subscription known.
        assert_eq!(receive.carry_out(&node, &caller).await.unwrap().len(), 1);
        assert!(receive.carry_out(&node, &caller).now_or_never().is_none());
        // Decided after that checkout.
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
        // Too large to be kept in memory.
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
            let received = received.expect("it still reads when others may have the message");
            let is_refused = matches!(received, Err(Failure::Refused(Refusal::Unavailable(_))));
            assert!(is_refused, "{received:?}");
        }
        drop(reads);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_wait_that_ends_while_the_disk_is_read_is_no_failure() {
        let (node, raft, _directory) = assemble_alone().await;
        // Too large to be kept in memory.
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
        // Too large to be kept in memory.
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
            received = &mut reading => panic!("nothing can be read: {received:?}"),
            () = begun => (),
        }
        let received = quick.carry_out(&node, &callers[1]);
        let received = tokio::time::timeout(Duration::from_secs(30), received).await;
        assert_eq!(received.expect("it waits for the disk").unwrap().len(), 1);
        drop((reading, reads));
        raft.shutdown().await;
    }

    /// Otherwise a consumer that cancels one receive after the other keeps all processors busy.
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
                received = receive.carry_out(&node, &caller) => panic!("not judged: {received:?}"),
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
            received = &mut receiving => panic!("nobody wants the first message: {received:?}"),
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

    /// Makes the topic lite, with id 2, and a lite topic 9 there to which clients c and d subscribe. Returns its lane.
    async fn subscribe_two(node: &Node) -> Arc<Lane> {
        fill(node, false, vec![NewMessage::default()]).await;
        let (name, message_types) = ("lite".to_owned(), vec![wire::MessageType::Lite.into()]);
        let topic = wire::CreateTopic { name, message_types, ..Default::default() };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        {
            // A command would wake them.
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
        assert!(staying.notified().now_or_never().is_none(), "one is enough");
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
        // As after a start.
        node.state.write().recent = RecentIndex::default();
        let (receive, caller) = (receive(1), Caller::for_test(&node));
        let lane = node.lanes.lane(node.until_leading().await, (1, 1));
        for offset in 0..14 {
            // Reads find 2, 4 and 8 index entries: after the third one, nobody has to wait for a turn.
            let _turn = (offset > 6).then(|| lane.reading.try_acquire().unwrap());
            let received = receive.carry_out(&node, &caller);
            let received = tokio::time::timeout(Duration::from_secs(30), received).await;
            let received = received.expect("a receive has to read again").unwrap();
            assert_eq!(Vec::from_iter(received.iter().map(|it| it.placed.offset)), [offset]);
        }
        raft.shutdown().await;
    }
}

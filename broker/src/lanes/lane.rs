//! The dispatcher, which assigns the messages of one topic to the members of one consumer group.
//!
//! A dispatcher selects messages from small copies of the state (`state::receivable`) and never
//! reads from disk. It proposes the selection as a pop command, and only the messages that the
//! command grants are delivered. The selected messages stay reserved until the outcome is known, so
//! concurrent receive requests select different messages and several pops can be pending.
//!
//! Lock order: `reservations` first, then the state.
//!
//! Invariants:
//!
//! - A dispatcher submits pops in the order in which it reserved their offsets.
//! - If the outcome of a pop differs from its selection, no new messages are reserved in the queues
//!   whose cursors the pop was to advance. Selection restarts at the replicated cursor once all
//!   pops that advance that cursor have completed.
//! - A FIFO group has at most one pending pop per queue. This preserves order because a message
//!   group is stored in a single queue.
//! - A dispatcher is valid for one leader term.
//!
//! The selection algorithm is in `select`, and its variant for lite topics is in `lite`.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use tokio::sync::Notify;
use tokio::sync::OwnedSemaphorePermit;
use tokio::sync::Semaphore;

use super::filter::Filter;
use super::filter::SHORT_BYTES_MAX;
use super::judge::JUDGES_MAX;
use super::judge::Unjudged;
use super::known::Unread;
use super::lite::LiteLane;
use super::select::IndexEntries;
use super::select::Request;
use super::select::Reservation;
use super::select::Reservations;
use super::select::Selection;
use super::select::View;
use crate::log::proposer::Slot;
use crate::log::proposer::Submitted;
use crate::refusal::Limit;
use crate::refusal::Refusal;
use crate::state;
use crate::state::CommandReply;
use crate::state::Cursors;
use crate::state::Delivery;
use crate::state::Out;
use crate::state::Receivable;
use crate::state::SharedState;
use crate::state::command::Command;

/// The maximum number of long-polling receive requests per consumer group and topic. More consumers
/// would add no throughput, and each waiting request costs a periodic poll.
pub(crate) const WAITING_MAX: usize = 1024;
/// The maximum number of read-ahead index entries across all dispatchers, at about 100 bytes each.
const AHEAD_MAX: usize = 131_072;
/// The maximum number of tracked deliveries that await their first renewal, at 48 bytes each. The
/// oldest are evicted first, and are then renewed shortly before their invisible time expires.
const ARRIVED_MAX: usize = 65_536;
/// The number of confirmed deliveries that cleanup checks per batch. Batches are small because
/// receive requests need the same lock.
const CONFIRMED_STEP: usize = 1024;
/// The byte budget for the long filters of all dispatchers. Every node stores these filters, and
/// the leader stores several copies.
const FILTER_BYTES_MAX: usize = 64 << 20;

/// The leader's dispatch state for one consumer group in one topic.
pub(crate) struct Lane {
    reservations: Mutex<Reservations>,
    arrived: Mutex<Vec<Waiters>>,
    pub(super) lite: LiteLane,
    waiting: Arc<Semaphore>,
    /// A single permit for reading index entries. Other receive requests need the same entries, so
    /// they wait for the holder to finish its selection and then select again. In a group of
    /// remoting clients, the member that stores the group's initial offsets holds the permit.
    pub(crate) reading: Semaphore,
    /// The nonces of the deliveries that were sent to their client in this term, by (queue id,
    /// offset).
    confirmed: Mutex<BTreeMap<(u32, u64), u64>>,
    filters: Mutex<Filters>,
    /// A single permit for evaluating SQL92 filters. See [`Lanes::turn_to_judge`].
    pub(crate) judging: Arc<Semaphore>,
}

/// The long-polling receive requests that share a subscription.
struct Waiters {
    subscription: wire::Subscription,
    /// Wakes one waiting request.
    woken: Arc<Notify>,
    /// The last time that a waiting request polled without being woken.
    looked: Option<Instant>,
}

impl Waiters {
    fn is_used(&self) -> bool {
        Arc::strong_count(&self.woken) > 1
    }
}

/// Returns the bytes that a subscription counts against [`FILTER_BYTES_MAX`], or 0 for a short
/// filter.
pub(crate) fn long_bytes(subscription: &wire::Subscription) -> usize {
    Some(subscription.expression.len()).filter(|bytes| *bytes > SHORT_BYTES_MAX).unwrap_or(0)
}

/// The parsed filters of a group's subscriptions.
#[derive(Default)]
struct Filters {
    known: Vec<Known>,
    /// The log index of the subscription change that this cache reflects.
    changed_at: Option<u64>,
}

impl Filters {
    /// Synchronizes the cache with the group's subscriptions, which last changed at log index
    /// `changed_at`.
    fn update(&mut self, changed_at: u64, subscriptions: impl FnOnce() -> Vec<wire::Subscription>) {
        if self.changed_at.replace(changed_at) == Some(changed_at) {
            return;
        }
        let subscriptions = subscriptions();
        self.known.retain(|known| subscriptions.contains(&known.subscription));
        for subscription in subscriptions {
            if !self.known.iter().any(|known| known.subscription == subscription) {
                let filter = Filter::of_subscription(&subscription);
                self.known.push(Known { subscription, filter, seen: Instant::now() });
            }
        }
    }
}

/// One subscription of the group and its parsed filter.
struct Known {
    subscription: wire::Subscription,
    /// `None` if the expression no longer parses, in which case it matches nothing.
    filter: Option<Filter>,
    /// The last time that a consumer received with this subscription or had messages in flight with
    /// it.
    seen: Instant,
}

/// All dispatchers of the current leader term, and the budgets that they share.
pub struct Lanes {
    lanes: Mutex<Leading>,
    /// Limits concurrent slow filter evaluations across dispatchers. See [`Self::turn_to_judge`].
    judging: Arc<Semaphore>,
    /// One permit per read-ahead index entry. See [`Self::keep_ahead`].
    ahead: Arc<Semaphore>,
    /// Deliveries that were sent to their client and await their first renewal, with the time,
    /// oldest first. See [`Self::take_arrived`]. A follower records the deliveries that it
    /// forwarded, because the next leader may not know about them.
    arrived: Mutex<VecDeque<(Instant, wire::Receipt)>>,
    /// The sum of [`long_bytes`] over all subscriptions, maintained while this node is the leader.
    /// Each cleanup recomputes it.
    pub(crate) filter_bytes: AtomicUsize,
}

impl Default for Lanes {
    fn default() -> Self {
        let [judging, ahead] = [JUDGES_MAX, AHEAD_MAX].map(|count| Arc::new(Semaphore::new(count)));
        let (lanes, arrived, filter_bytes) = Default::default();
        Self { lanes, judging, ahead, arrived, filter_bytes }
    }
}

#[derive(Default)]
struct Leading {
    term: u64,
    /// The dispatchers, by topic id and then by group id.
    by_topic: HashMap<u32, HashMap<u32, Arc<Lane>>>,
}

impl Lanes {
    /// Returns the dispatcher for `ids` (group id, topic id), creating it if necessary. A newer
    /// `term` discards all existing dispatchers. A caller with a stale term gets the current
    /// dispatcher, because its request is about to end anyway.
    pub(crate) fn lane(&self, term: u64, ids: (u32, u32)) -> Arc<Lane> {
        let mut leading = self.lanes.lock();
        if leading.term < term {
            *leading = Leading { term, by_topic: HashMap::new() };
        }
        let of_topic = leading.by_topic.entry(ids.1).or_default();
        of_topic.entry(ids.0).or_insert_with(|| Arc::new(Lane::new())).clone()
    }

    /// Checks that the filter budget can hold another subscription.
    ///
    /// # Errors
    /// Returns `Limit::FilterBytes` if the filter is long and would exceed [`FILTER_BYTES_MAX`].
    pub(crate) fn check_room(&self, subscription: &wire::Subscription) -> Result<(), Refusal> {
        let bytes = long_bytes(subscription);
        if bytes > 0 && self.filter_bytes.load(Ordering::Relaxed) + bytes > FILTER_BYTES_MAX {
            let (max_bytes, short_bytes) = (FILTER_BYTES_MAX, SHORT_BYTES_MAX);
            return Err(Refusal::over_limit(Limit::FilterBytes { max_bytes, short_bytes }));
        }
        Ok(())
    }

    /// Returns the dispatchers that were used in `term`, each with its (group id, topic id).
    pub(crate) fn used(&self, term: u64) -> Vec<((u32, u32), Arc<Lane>)> {
        let topic_ids = Vec::from_iter(self.lanes.lock().by_topic.keys().copied());
        // Lock once per topic, because sends, receives and the state machine all contend for this
        // lock.
        let of_topic = |topic_id: u32| {
            let leading = self.lanes.lock();
            let lanes = leading.by_topic.get(&topic_id).filter(|_| leading.term == term);
            let lanes = lanes.into_iter().flatten();
            Vec::from_iter(lanes.map(|(group_id, lane)| ((*group_id, topic_id), lane.clone())))
        };
        topic_ids.into_iter().flat_map(of_topic).collect()
    }

    /// Waits until a receive or pull request of this dispatcher may evaluate SQL92 filters.
    ///
    /// The request first acquires [`Lane::judging`], unless it passes that permit in `of_lane`.
    /// Only one request per dispatcher then queues for the global permit, so a consumer group with
    /// many requests cannot starve other groups. A quick evaluation needs no global permit.
    ///
    /// The evaluation task must own the returned permits, because it keeps running after the client
    /// disconnects.
    pub(crate) async fn turn_to_judge(
        &self,
        lane: &Lane,
        of_lane: Option<OwnedSemaphorePermit>,
        is_quick: bool,
    ) -> Vec<OwnedSemaphorePermit> {
        // Acquiring fails only if the semaphore is closed, which never happens.
        let mut turns = Vec::from_iter(of_lane);
        if turns.is_empty() {
            turns.extend(lane.judging.clone().acquire_owned().await);
        }
        if !is_quick {
            turns.extend(self.judging.clone().acquire_owned().await);
        }
        turns
    }

    /// Keeps the index entries of new messages that one receive request read for the following
    /// requests, if the read-ahead budget allows.
    pub(crate) fn keep_ahead(&self, lane: &Lane, read: super::known::Known) {
        if read.new.is_empty() {
            return;
        }
        let ahead = &mut lane.reservations.lock().ahead;
        for (queue_id, new) in read.new {
            // Release the previous entries' share of the budget first.
            ahead.remove(&queue_id);
            if let Ok(room) = self.ahead.clone().try_acquire_many_owned(new.count() as u32) {
                ahead.insert(queue_id, (new, room));
            }
        }
    }

    /// Records that a delivery was sent to its client. `term` is `None` unless this node is the
    /// leader.
    pub(crate) fn confirm(&self, term: Option<u64>, receipt: wire::Receipt) {
        if let Some(term) = term {
            self.lane(term, (receipt.group_id, receipt.topic_id)).confirm(&receipt);
        }
        let mut arrived = self.arrived.lock();
        if arrived.len() >= ARRIVED_MAX {
            arrived.pop_front();
        }
        arrived.push_back((Instant::now(), receipt));
    }

    /// Returns the deliveries that this node recorded as sent within the last `age` and that await
    /// their first renewal.
    pub(crate) fn arrived_within(&self, age: Duration) -> Vec<wire::Receipt> {
        let arrived = self.arrived.lock();
        let lately = arrived.iter().rev().take_while(|(at, _)| at.elapsed() < age);
        lately.map(|(_, receipt)| *receipt).collect()
    }

    /// Returns about `count` deliveries that were confirmed at least `age` ago, are still owned by
    /// their client and were never renewed. Scans at most `16 * count` deliveries.
    ///
    /// The returned deliveries stay tracked until they are renewed, so that this node can report
    /// them to the next leader if it loses leadership first.
    pub(crate) fn take_arrived(
        &self,
        state: &SharedState,
        age: Duration,
        count: usize,
    ) -> Vec<wire::Receipt> {
        let mut kept = Vec::new();
        for _ in 0..16 {
            let next: Vec<_> = {
                let mut arrived = self.arrived.lock();
                let is_due = |(at, _): &&(Instant, wire::Receipt)| at.elapsed() >= age;
                let end = arrived.iter().take(count).take_while(is_due).count();
                arrived.drain(..end).map(|(_, receipt)| receipt).collect()
            };
            kept.extend(state.find_all(&next, |state, receipt| {
                let record = state.delivery(receipt).and_then(Delivery::out);
                let is_kept = |it: &&Out| {
                    it.nonce == receipt.nonce && it.client_id().is_some() && !it.is_renewed()
                };
                record.filter(is_kept).map(|_| *receipt)
            }));
            if kept.len() >= count || next.len() < count {
                break;
            }
        }
        let now = Instant::now();
        self.arrived.lock().extend(kept.iter().map(|receipt| (now, *receipt)));
        kept
    }

    /// Removes the dispatcher for `ids` (group id, topic id), for example after the group or topic
    /// was deleted.
    pub(crate) fn forget(&self, ids: (u32, u32)) {
        let mut leading = self.lanes.lock();
        if let Some(of_topic) = leading.by_topic.get_mut(&ids.1) {
            of_topic.remove(&ids.0);
            if of_topic.is_empty() {
                leading.by_topic.remove(&ids.1);
            }
        }
    }

    /// Wakes receive requests of every group that consumes one of the given topics. `places` holds
    /// (topic id, queue id) pairs, grouped by topic.
    pub(crate) fn wake(&self, places: &[(u32, u32)]) {
        let leading = self.lanes.lock();
        for of_one in places.chunk_by(|one, other| one.0 == other.0) {
            let lanes = leading.by_topic.get(&of_one[0].0).into_iter().flat_map(HashMap::values);
            lanes.for_each(|lane| lane.wake());
        }
    }

    /// Wakes receive requests of the subscribers of `lite_topics`, which holds (topic id, queue id)
    /// pairs, grouped by topic.
    pub(crate) fn wake_lite(&self, state: &SharedState, lite_topics: &[(u32, u32)]) {
        for of_one in lite_topics.chunk_by(|one, other| one.0 == other.0) {
            let topic_id = of_one[0].0;
            let lanes = self.lanes.lock().by_topic.get(&topic_id).cloned().unwrap_or_default();
            for (group_id, lane) in lanes {
                let ids = (group_id, topic_id);
                // There may be many groups, but each lite topic has subscribers in only a few.
                let subscribed = state.read().consumptions.get(&ids).map(|own| {
                    let has =
                        |(_, queue_id): &&(u32, u32)| own.lite.subscriber_count(*queue_id) > 0;
                    Vec::from_iter(of_one.iter().filter(has))
                });
                for (_, queue_id) in subscribed.unwrap_or_default() {
                    lane.lite.arrived(state, ids, *queue_id);
                }
            }
        }
    }

    /// Wakes receive requests of the dispatcher for `ids` (group id, topic id), if it exists.
    pub(crate) fn wake_lane(&self, ids: (u32, u32)) {
        let leading = self.lanes.lock();
        if let Some(lane) = leading.by_topic.get(&ids.1).and_then(|lanes| lanes.get(&ids.0)) {
            lane.wake();
        }
    }
}

/// The outcome of one selection. The variants that require a retry return the unused proposal slot.
pub(crate) enum Choice {
    /// Messages were selected, and their pop was submitted.
    Made(PendingCheckout),
    /// No message is available.
    Nothing,
    /// The caller must evaluate filters on these messages and select again.
    Unjudged(Slot, Unjudged),
    /// The caller must read these index entries and select again.
    Unread(Slot, Vec<Unread>),
}

/// A submitted pop whose outcome is not yet known, with the index entries of its messages.
pub(crate) struct PendingCheckout {
    pub(crate) submitted: Submitted,
    pub(crate) entries: IndexEntries,
    pub(super) reservation: Reservation,
    /// Whether more messages could have been selected.
    pub(crate) more: bool,
}

/// Submits the pop command for a selection.
pub(super) fn submit(selection: Selection, request: &Request<'_>, slot: Slot) -> PendingCheckout {
    let mut queues: Vec<_> = selection.queues.into_values().collect();
    queues.sort_by_key(|queue| queue.queue_id);
    // A message group must be delivered in queue order.
    queues.iter_mut().for_each(|queue| queue.again.sort_unstable());
    let again =
        queues.iter().flat_map(|queue| queue.again.iter().map(|offset| (queue.queue_id, *offset)));
    let moved = queues.iter().filter(|queue| queue.next_offset > queue.from_offset);
    // Only FIFO and auto-renewed deliveries need the attempt id. Otherwise the messages of a lost
    // response soon become visible again and block no others.
    let may_repeat = request.fifo || request.renew;
    let attempt_hash = if may_repeat { request.attempt_hash } else { 0 };
    let reservation = Reservation {
        queue_ids: queues.iter().map(|queue| queue.queue_id).collect(),
        moved_ids: moved.map(|queue| queue.queue_id).collect(),
        again: again.collect(),
        attempt_hash,
    };
    let command = Command::Checkout(wire::Checkout {
        group_id: request.ids.0,
        topic_id: request.ids.1,
        queues,
        visible_at_ms: request.visible_at_ms,
        renew_client_id: if request.renew { request.client_id.to_owned() } else { String::new() },
        client_id: request.client_id.to_owned(),
        attempt_hash,
        filter_hash: request.filter_hash,
    });
    let submitted = slot.submit(&command);
    PendingCheckout { submitted, entries: selection.entries, reservation, more: selection.more }
}

impl Lane {
    fn new() -> Self {
        Self {
            reservations: Mutex::default(),
            arrived: Mutex::default(),
            lite: LiteLane::default(),
            waiting: Arc::new(Semaphore::new(WAITING_MAX)),
            reading: Semaphore::new(1),
            confirmed: Mutex::default(),
            filters: Mutex::default(),
            judging: Arc::new(Semaphore::new(1)),
        }
    }

    /// Selects up to `request.count` messages and submits their pop to `slot`.
    pub(crate) fn choose(&self, state: &SharedState, request: &Request<'_>, slot: Slot) -> Choice {
        let mut reservations = self.reservations.lock();
        let state = request.receivable(state);
        let Some(cursors) = state.cursors() else { return Choice::Nothing };
        let others = self.others(state, &cursors, request.filter);
        reservations.settle(&cursors);
        let view = View { state, cursors: &cursors, request, others: &others };
        let selection = reservations.select(&view);
        if selection.lacks_unread() {
            return Choice::Unread(slot, selection.unread);
        }
        if selection.queues.is_empty() && !selection.unjudged.is_empty() {
            // Leave the scan positions unchanged, so that the retry starts with the messages that
            // the caller evaluates now.
            let entries = selection.unjudged;
            return Choice::Unjudged(slot, Unjudged { entries, others });
        }
        reservations.keep(&selection, request);
        if selection.queues.is_empty() {
            if selection.unseen {
                self.woken(&request.filter.subscription()).notify_one();
            }
            return Choice::Nothing;
        }
        // Submit under the lock, so that pops enter the log in reservation order.
        let pending = submit(selection, request, slot);
        reservations.begin(&pending.reservation);
        Choice::Made(pending)
    }

    /// Returns the notifier that wakes this client's receive requests for lite topics.
    pub(crate) fn woken_lite(&self, client_id: &str) -> Arc<Notify> {
        self.lite.woken(client_id)
    }

    /// Returns the notifier that wakes a receive request with this subscription.
    pub(crate) fn woken(&self, subscription: &wire::Subscription) -> Arc<Notify> {
        let mut arrived = self.arrived.lock();
        if let Some(known) = arrived.iter().find(|known| known.subscription == *subscription) {
            return known.woken.clone();
        }
        let (subscription, woken) = (subscription.clone(), Arc::<Notify>::default());
        arrived.push(Waiters { subscription, woken: woken.clone(), looked: None });
        woken
    }

    /// Returns whether a receive request that was not woken should poll for messages. A poll visits
    /// every queue, so one poll per `interval` serves all requests that wait on `woken`.
    pub(crate) fn is_time_to_look(&self, woken: &Arc<Notify>, interval: Duration) -> bool {
        let mut arrived = self.arrived.lock();
        let own = arrived.iter_mut().find(|known| Arc::ptr_eq(&known.woken, woken));
        let Some(own) = own else { return true };
        let is_time = own.looked.is_none_or(|at| at.elapsed() >= interval);
        if is_time {
            own.looked = Some(Instant::now());
        }
        is_time
    }

    /// Wakes one waiting receive request per subscription, because a message may match only some of
    /// the filters.
    pub(crate) fn wake(&self) {
        let mut arrived = self.arrived.lock();
        arrived.retain(Waiters::is_used);
        arrived.iter().for_each(|waiters| waiters.woken.notify_one());
    }

    /// Acquires the permit that a receive request holds while it long-polls.
    ///
    /// # Errors
    /// Returns `Limit::WaitingReceives` if [`WAITING_MAX`] requests are already waiting.
    pub(crate) fn wait(&self, group: &str, topic: &str) -> Result<OwnedSemaphorePermit, Refusal> {
        self.waiting.clone().try_acquire_owned().map_err(|_| {
            let (group, topic) = (group.to_owned(), topic.to_owned());
            Refusal::over_limit(Limit::WaitingReceives { group, topic, max: WAITING_MAX })
        })
    }

    /// Returns the filters of the group's other subscriptions.
    fn others(&self, state: Receivable<'_>, cursors: &Cursors, own: &Filter) -> Vec<Filter> {
        if cursors.subscription_count <= 1 {
            return Vec::new();
        }
        let mut filters = self.filters.lock();
        filters.update(cursors.subscriptions_at, || state.subscriptions());
        let filters = filters.known.iter().filter_map(|known| known.filter.as_ref());
        filters.filter(|filter| *filter != own).cloned().collect()
    }

    /// Starts tracking the group's subscriptions, so that they expire even if no receive request
    /// reaches selection.
    pub(crate) fn note_filters(&self, state: &SharedState, ids: (u32, u32)) {
        let mut filters = self.filters.lock();
        let Some(changed_at) = state.read().consumptions.get(&ids).map(|it| it.subscriptions_at)
        else {
            return;
        };
        filters.update(changed_at, || {
            let state = state.read();
            state.consumptions.get(&ids).map_or_else(Vec::new, |it| it.subscriptions.clone())
        });
    }

    /// Marks the subscription as in use, which postpones its expiry.
    pub(crate) fn seen(&self, subscription: &wire::Subscription) {
        let known = &mut self.filters.lock().known;
        if let Some(known) = known.iter_mut().find(|known| known.subscription == *subscription) {
            known.seen = Instant::now();
        }
    }

    /// Returns the group's subscriptions that no receive request has used for `duration`. A
    /// subscription with messages in flight counts as in use, because its consumer will receive
    /// again.
    pub(crate) fn unseen_for(
        &self,
        duration: Duration,
        state: &SharedState,
        ids: (u32, u32),
    ) -> Vec<wire::Subscription> {
        let unseen: Vec<_> = {
            let known = &self.filters.lock().known;
            let unseen = known.iter().filter(|known| known.seen.elapsed() > duration);
            let with_hash = |known: &Known| {
                (known.subscription.clone(), known.filter.as_ref().map(Filter::hash))
            };
            unseen.map(with_hash).collect()
        };
        // Check against the state, because the cache may still hold subscriptions that were removed
        // since the last receive request.
        let unseen = state.find_all(&unseen, |state, (subscription, hash)| {
            let consumption = state.consumptions.get(&ids)?;
            let is_out = hash.is_some_and(|hash| consumption.is_out_with(hash, state.time_ms));
            let is_known = consumption.subscriptions.contains(subscription);
            is_known.then(|| (subscription.clone(), is_out))
        });
        let (used, unused): (Vec<_>, Vec<_>) = unseen.into_iter().partition(|(_, is_out)| *is_out);
        used.iter().for_each(|(subscription, _)| self.seen(subscription));
        unused.into_iter().map(|(subscription, _)| subscription).collect()
    }

    pub(crate) fn confirm(&self, receipt: &wire::Receipt) {
        self.confirmed.lock().insert((receipt.queue_id, receipt.offset), receipt.nonce);
    }

    pub(crate) fn is_confirmed(&self, receipt: &wire::Receipt) -> bool {
        self.confirmed.lock().get(&(receipt.queue_id, receipt.offset)) == Some(&receipt.nonce)
    }

    /// Drops the cached filters of removed subscriptions. Selection also does this, but an idle
    /// group runs no selection.
    fn forget_filters(&self, state: &SharedState, ids: (u32, u32)) {
        self.arrived.lock().retain(Waiters::is_used);
        let mut reservations = self.reservations.lock();
        let mut filters = self.filters.lock();
        let state = state.read();
        let Some(consumption) = state.consumptions.get(&ids) else { return };
        if reservations.ready_as_of != consumption.subscriptions_at {
            reservations.ready_from.clear();
        }
        if filters.changed_at != Some(consumption.subscriptions_at) {
            filters.known.retain(|known| consumption.subscriptions.contains(&known.subscription));
        }
    }

    /// Drops completed deliveries, stale filters, departed lite topic clients and the read-ahead
    /// entries, which may no longer be needed.
    pub(crate) fn forget_ended(&self, state: &SharedState, ids: (u32, u32)) {
        self.reservations.lock().ahead.clear();
        self.forget_filters(state, ids);
        self.lite.forget_gone(state, ids);
        let mut from = (0, 0);
        loop {
            let confirmed = self.confirmed.lock();
            let next = confirmed.range(from..).take(CONFIRMED_STEP);
            let known = Vec::from_iter(next.map(|(position, nonce)| (*position, *nonce)));
            drop(confirmed);
            let ended = state.find_all(&known, |state, (position, nonce)| {
                let consumption = state.consumptions.get(&ids);
                let record = consumption.and_then(|it| it.delivery(position.0, position.1)?.out());
                record.is_none_or(|record| record.nonce != *nonce).then_some((*position, *nonce))
            });
            let mut confirmed = self.confirmed.lock();
            for (position, nonce) in ended {
                // A newer delivery may have been confirmed while the lock was released.
                if confirmed.get(&position) == Some(&nonce) {
                    confirmed.remove(&position);
                }
            }
            let Some(((queue_id, offset), _)) = known.get(CONFIRMED_STEP - 1) else { return };
            from = (*queue_id, offset + 1);
        }
    }
}

impl PendingCheckout {
    /// Waits for the outcome of the pop and releases its reservation.
    pub(crate) async fn decided(
        self,
        lane: &Lane,
    ) -> (IndexEntries, Result<CommandReply, ProposeError>) {
        let Self { submitted, entries, reservation, .. } = self;
        let outcome = submitted.outcome().await;
        let matched = matches!(&outcome, Ok(CommandReply::CheckedOut(granted)) if granted.len() == entries.len());
        match reservation.queue_ids.iter().any(|queue_id| state::is_lite(*queue_id)) {
            true => lane.lite.decided(&reservation.queue_ids),
            false => lane.reservations.lock().end(&reservation, matched),
        }
        if !matched {
            // Other requests may have skipped the reserved messages and started to wait.
            lane.wake();
        }
        (entries, outcome)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::broker::assemble_alone;
    use crate::lanes::judge::Judged;
    use crate::lanes::known::Known;
    use crate::log::clock;
    use crate::node::Node;
    use crate::state::RecentIndex;
    use crate::state::command;
    use crate::state::command::NewMessage;
    use crate::state::command::Send;

    /// Creates topic 1 and subscribes group 1 to it. Queues 0 and 1 get three messages each, and
    /// queue 2 stays empty.
    async fn fill(node: &Node) {
        node.until_leading().await;
        let message = |id: u32| NewMessage {
            queue_id: id % 2,
            message_group_hash: u64::from(id % 2 + 1),
            message_id: id.to_string().into(),
            ..NewMessage::default()
        };
        let messages = (0..6).map(message).collect();
        let topic =
            wire::CreateTopic { name: "t".to_owned(), queue_count: 3, ..Default::default() };
        let group = wire::CreateGroup { name: "g".to_owned(), ..Default::default() };
        for command in [
            Command::CreateTopic(topic),
            Command::CreateGroup(group),
            subscribe(&Filter::All),
            Command::Send(Send { topic_id: 1, messages }),
        ] {
            let reply = node.proposer.propose(&command).await.unwrap();
            assert!(!matches!(reply, CommandReply::Rejected(_)), "{reply:?}");
        }
    }

    fn subscribe(filter: &Filter) -> Command {
        let subscription = Some(filter.subscription());
        let (group_id, topic_id, from_first) = (1, 1, false);
        Command::Subscribe(wire::Subscribe { group_id, topic_id, subscription, from_first })
    }

    async fn choose(node: &Node, lane: &Lane, known: &Known, count: usize, fifo: bool) -> Choice {
        choose_with(node, lane, known, count, fifo, &Filter::All, &Judged::default()).await
    }

    async fn choose_with(
        node: &Node,
        lane: &Lane,
        known: &Known,
        count: usize,
        fifo: bool,
        filter: &Filter,
        judged: &Judged,
    ) -> Choice {
        let slot = node.proposer.slot().await.unwrap();
        let now_ms = clock::now_ms();
        let request = Request {
            ids: (1, 1),
            filter,
            filter_hash: filter.hash(),
            count,
            now_ms,
            visible_at_ms: now_ms + 30_000,
            client_id: "c",
            renew: false,
            max_attempts: 16,
            fifo,
            attempt_hash: 0,
            by_priority: false,
            one_lite_topic: false,
            one_per_message_group: false,
            judged,
            known,
        };
        lane.choose(&node.state, &request, slot)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_choice_reads_nothing_from_the_disk() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node).await;
        // Empty the in-memory index, as after a restart.
        node.state.write().recent = RecentIndex::default();
        let newer = NewMessage { queue_id: 2, message_id: "newer".into(), ..NewMessage::default() };
        let send = Command::Send(Send { topic_id: 1, messages: vec![newer] });
        node.proposer.propose(&send).await.unwrap();
        let (lane, mut known) = (Lane::new(), Known::default());
        let Choice::Unread(_, unread) = choose(&node, &lane, &known, 1, false).await else {
            panic!("the selection read from disk, or a newer message overtook older ones")
        };
        known.extend(Known::read(node.raft.store(), (1, 1), unread, &Filter::All, 32, 33));
        let Choice::Made(pending) = choose(&node, &lane, &known, 32, false).await else {
            panic!("no message was selected after the index entries were read")
        };
        assert_eq!(pending.entries.len(), 7);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_retry_does_not_wait_behind_what_came_back_for_another_filter() {
        const MANY: u64 = 1000;
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node).await;
        let [own, other] = ["own", "other"].map(|tag| {
            let filter = Filter::parse(wire::FilterType::Tag, tag).unwrap();
            (filter, command::tag_hash(Some(tag)))
        });
        let message = |number: u64| NewMessage {
            queue_id: 2,
            tag_hash: if number < MANY { other.1 } else { own.1 },
            message_id: format!("tagged-{number}").into(),
            ..NewMessage::default()
        };
        let messages = (0..=MANY).map(message).collect();
        node.proposer.propose(&Command::Send(Send { topic_id: 1, messages })).await.unwrap();
        for (filter, offsets) in [(&other.0, 0..MANY), (&own.0, MANY..MANY + 1)] {
            node.proposer.propose(&subscribe(filter)).await.unwrap();
            let part = wire::QueueCheckout {
                queue_id: 2,
                from_offset: offsets.start,
                next_offset: offsets.end,
                taken: offsets.collect(),
                ..Default::default()
            };
            let checkout = wire::Checkout {
                group_id: 1,
                topic_id: 1,
                queues: vec![part],
                visible_at_ms: 1,
                filter_hash: filter.hash(),
                ..Default::default()
            };
            node.proposer.propose(&Command::Checkout(checkout)).await.unwrap();
        }
        let (lane, known, judged) = (Lane::new(), Known::default(), Judged::default());
        let choice = choose_with(&node, &lane, &known, 1, false, &own.0, &judged).await;
        let Choice::Made(pending) = choice else { panic!("no message was selected") };
        assert_eq!(Vec::from_iter(pending.entries.into_keys()), [(2, MANY)]);

        // A member whose filter has changed also scans all expired deliveries without a pause, and
        // only then waits.
        let changed = Filter::parse(wire::FilterType::Tag, "another").unwrap();
        node.proposer.propose(&subscribe(&Filter::All)).await.unwrap();
        let (lane, mut looks) = (Lane::new(), 0);
        let woken = lane.woken(&changed.subscription());
        while looks == 0 || woken.notified().now_or_never().is_some() {
            let choice = choose_with(&node, &lane, &known, 1, false, &changed, &judged).await;
            if let Choice::Made(pending) = choice {
                // The selection skipped new messages.
                pending.decided(&lane).await.1.unwrap();
                woken.notify_one();
            }
            looks += 1;
            assert!(looks < 9, "the receive never starts to wait");
        }
        assert!(looks >= 3, "{looks}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_is_kept_for_a_client_goes_to_nobody_until_that_client_is_gone() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node).await;
        // In a group with several filters, a member first scans the expired deliveries of its own
        // filter.
        let other = Filter::parse(wire::FilterType::Tag, "other").unwrap();
        node.proposer.propose(&subscribe(&other)).await.unwrap();
        let part = |queue_id| wire::QueueCheckout {
            queue_id,
            next_offset: 3,
            taken: vec![0, 1, 2],
            ..Default::default()
        };
        let checkout = wire::Checkout {
            group_id: 1,
            topic_id: 1,
            queues: vec![part(0), part(1)],
            // The invisible time expired long ago, as after a restart.
            visible_at_ms: 1,
            renew_client_id: "owner".to_owned(),
            filter_hash: Filter::All.hash(),
            ..Default::default()
        };
        node.proposer.propose(&Command::Checkout(checkout)).await.unwrap();
        let (lane, known) = (Lane::new(), Known::default());
        let choice = choose(&node, &lane, &known, 1, false).await;
        assert!(matches!(choice, Choice::Nothing), "the owner may still be alive");
        let release = wire::ReleaseClient { client_id: "owner".to_owned(), visible_at_ms: 1 };
        node.proposer.propose(&Command::ReleaseClient(release)).await.unwrap();
        let choice = choose(&node, &lane, &known, 1, false).await;
        assert!(matches!(choice, Choice::Made(_)));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_condition_reads_no_more_messages_than_a_receive_needs() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node).await;
        // Create three expired deliveries.
        let part =
            wire::QueueCheckout { next_offset: 3, taken: vec![0, 1, 2], ..Default::default() };
        let checkout = wire::Checkout {
            group_id: 1,
            topic_id: 1,
            queues: vec![part],
            visible_at_ms: 1,
            ..Default::default()
        };
        node.proposer.propose(&Command::Checkout(checkout)).await.unwrap();
        let condition = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        let (lane, known, mut judged) = (Lane::new(), Known::default(), Judged::default());
        let choice = choose_with(&node, &lane, &known, 1, false, &condition, &judged).await;
        let Choice::Unjudged(_, unjudged) = choice else { panic!("no evaluation was requested") };
        assert_eq!(unjudged.entries.len(), 1);
        // An unreadable message counts as a match.
        judged.judge(&condition, unjudged, &[None]);
        let choice = choose_with(&node, &lane, &known, 1, false, &condition, &judged).await;
        assert!(matches!(choice, Choice::Made(_)), "the evaluated message was not selected");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn who_wants_everything_does_not_wait_for_the_condition_of_another_member() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node).await;
        let condition = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        node.proposer.propose(&subscribe(&condition)).await.unwrap();
        let lane = Lane::new();
        let choice = choose(&node, &lane, &Known::default(), 1, false).await;
        let Choice::Made(pending) = choice else { panic!("the selection needed an evaluation") };
        pending.decided(&lane).await.1.unwrap();

        let unseen = || lane.unseen_for(Duration::ZERO, &node.state, (1, 1));
        assert_eq!(
            unseen(),
            [condition.subscription()],
            "the other subscription has a message in flight and must not expire"
        );
        let subscription = Some(condition.subscription());
        let unsubscribe = wire::Unsubscribe { group_id: 1, topic_id: 1, subscription };
        node.proposer.propose(&Command::Unsubscribe(unsubscribe)).await.unwrap();
        assert!(unseen().is_empty(), "a removed subscription must not expire again");
        lane.forget_ended(&node.state, (1, 1));
        assert_eq!(lane.filters.lock().known.len(), 1, "the removed filter is still cached");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_was_reserved_and_not_handed_out_wakes_who_waits() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node).await;
        let lane = Lane::new();
        let choice = choose(&node, &lane, &Known::default(), 32, false).await;
        let Choice::Made(mut pending) = choice else { panic!("no message was selected") };
        // Make the outcome differ from the selection, as after a concurrent offset reset.
        pending.entries.clear();
        let woken = lane.woken(&Filter::All.subscription());
        pending.decided(&lane).await.1.unwrap();
        assert!(woken.notified().now_or_never().is_some());
        raft.shutdown().await;
    }

    #[test]
    fn long_filters_are_limited_and_leave_room_for_short_ones() {
        let lanes = Lanes::default();
        let check = |bytes: usize| {
            let expression = "a".repeat(bytes);
            lanes.check_room(&wire::Subscription { expression, ..Default::default() })
        };
        lanes.filter_bytes.store(FILTER_BYTES_MAX - 1000, Ordering::Relaxed);
        assert_eq!(check(1000), Ok(()));
        assert!(check(1001).unwrap_err().to_string().contains("64 MiB"));
        lanes.filter_bytes.store(2 * FILTER_BYTES_MAX, Ordering::Relaxed);
        assert_eq!(check(SHORT_BYTES_MAX), Ok(()));
    }

    #[test]
    fn one_waiting_receive_looks_for_all_with_its_filter() {
        const INTERVAL: Duration = Duration::from_secs(60);
        let lane = Lane::new();
        let other = Filter::parse(wire::FilterType::Tag, "a").unwrap();
        let [one, same, other] =
            [Filter::All, Filter::All, other].map(|filter| lane.woken(&filter.subscription()));
        let looks = [one, same, other].map(|woken| lane.is_time_to_look(&woken, INTERVAL));
        assert_eq!(looks, [true, false, true]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_retry_does_not_wait_behind_what_came_back_in_a_stuck_message_group() {
        const MANY: u64 = 1100;
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node).await;
        let hash = |offset: u64| if offset < MANY { 7 } else { 8 };
        let message = |offset: u64| NewMessage {
            queue_id: 2,
            message_group_hash: hash(offset),
            message_id: format!("grouped-{offset}").into(),
            ..NewMessage::default()
        };
        let messages = (0..=MANY).map(message).collect();
        node.proposer.propose(&Command::Send(Send { topic_id: 1, messages })).await.unwrap();
        let checkout = |part: wire::QueueCheckout, visible_at_ms| {
            let (queues, (group_id, topic_id)) = (vec![part], (1, 1));
            let checkout =
                wire::Checkout { group_id, topic_id, queues, visible_at_ms, ..Default::default() };
            Command::Checkout(checkout)
        };
        // All deliveries expire, and then the first message is redelivered.
        let all = wire::QueueCheckout {
            queue_id: 2,
            next_offset: MANY + 1,
            taken: (0..=MANY).collect(),
            taken_message_groups: (0..=MANY).map(hash).collect(),
            ..Default::default()
        };
        let first = wire::QueueCheckout { queue_id: 2, again: vec![0], ..Default::default() };
        let passed =
            |queue_id| wire::QueueCheckout { queue_id, next_offset: 3, ..Default::default() };
        let later_ms = clock::now_ms() + 600_000;
        for (part, visible_at_ms) in [(passed(0), 1), (passed(1), 1), (all, 1), (first, later_ms)] {
            node.proposer.propose(&checkout(part, visible_at_ms)).await.unwrap();
        }
        let (lane, known) = (Lane::new(), Known::default());
        let woken = lane.woken(&Filter::All.subscription());
        let pending = loop {
            match choose(&node, &lane, &known, 1, true).await {
                Choice::Made(pending) => break pending,
                _ => woken.notified().now_or_never().expect("the receive would wait"),
            }
        };
        assert_eq!(Vec::from_iter(pending.entries.into_keys()), [(2, MANY)]);
        raft.shutdown().await;
    }

    #[test]
    fn who_asks_for_an_earlier_leadership_ends_no_lane_of_the_present_one() {
        let lanes = Lanes::default();
        let lane = lanes.lane(3, (1, 1));
        lanes.lane(2, (1, 2));
        assert!(Arc::ptr_eq(&lane, &lanes.lane(3, (1, 1))));
        assert!(!Arc::ptr_eq(&lane, &lanes.lane(4, (1, 1))));
    }

    #[tokio::test]
    async fn a_group_with_many_messages_to_judge_holds_up_no_other() {
        let lanes = Lanes::default();
        let (busy, other) = (lanes.lane(1, (1, 1)), lanes.lane(1, (2, 1)));
        let judging = lanes.turn_to_judge(&busy, None, false).await;
        let mut waiting =
            Vec::from_iter((0..3).map(|_| Box::pin(lanes.turn_to_judge(&busy, None, false))));
        assert!(waiting.iter_mut().all(|turn| turn.as_mut().now_or_never().is_none()));
        let mut neighbour = Box::pin(lanes.turn_to_judge(&other, None, false));
        assert!(neighbour.as_mut().now_or_never().is_none());
        let third = lanes.lane(1, (3, 1));
        assert!(lanes.turn_to_judge(&third, None, true).now_or_never().is_some());
        drop(judging);
        assert!(neighbour.as_mut().now_or_never().is_some());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_fifo_group_is_handed_messages_of_each_queue_at_the_same_time() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node).await;
        let (lane, mut queue_ids) = (Lane::new(), Vec::new());
        while let Choice::Made(pending) = choose(&node, &lane, &Known::default(), 2, true).await {
            queue_ids.extend(pending.reservation.queue_ids);
        }
        // The rest of a queue is not selected while the pop of its first part is pending.
        assert_eq!(queue_ids, [0, 1]);
        raft.shutdown().await;
    }

    #[test]
    fn waiting_receives_are_bounded_and_give_their_places_back() {
        let lane = Lane::new();
        let mut waiting: Vec<_> = (0..WAITING_MAX).map(|_| lane.wait("g", "t").unwrap()).collect();
        let refused = lane.wait("g", "t").unwrap_err();
        assert!(matches!(refused, Refusal::OverLimit(_)));
        assert!(refused.to_string().contains("1024 receives of consumer group g"), "{refused}");
        waiting.pop();
        assert!(lane.wait("g", "t").is_ok());
    }
}

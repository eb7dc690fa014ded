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

use super::filter_eval::PendingFilter;
use super::filter_eval::SLOW_EVALUATIONS_MAX;
use super::index_cache::CacheMiss;
use super::lite::LiteDispatcher;
use super::select::IndexEntries;
use super::select::Reservation;
use super::select::Reservations;
use super::select::SelectContext;
use super::select::SelectQuery;
use super::select::Selection;
use crate::error::Limit;
use crate::error::RequestError;
use crate::log::proposer::Slot;
use crate::log::proposer::Submitted;
use raftmq_filter::Filter;
use raftmq_filter::SHORT_BYTES_MAX;
use raftmq_state as state;
use raftmq_state::CommandReply;
use raftmq_state::CursorSnapshot;
use raftmq_state::Delivery;
use raftmq_state::Inflight;
use raftmq_state::PopReader;
use raftmq_state::SharedState;
use raftmq_state::command::Command;

/// The maximum number of long-polling receive requests per consumer group and topic. More consumers
/// would add no throughput, and each waiting request costs a periodic poll.
pub(crate) const WAITING_MAX: usize = 1024;
/// The maximum number of read-ahead index entries across all dispatchers, at about 100 bytes each.
const READ_AHEAD_MAX: usize = 131_072;
/// The maximum number of tracked deliveries that await their first renewal, at 48 bytes each. The
/// oldest are evicted first, and are then renewed shortly before their invisible time expires.
const AWAITING_RENEWAL_MAX: usize = 65_536;
/// The number of confirmed deliveries that cleanup checks per batch. Batches are small because
/// receive requests need the same lock.
const CLEANUP_BATCH_SIZE: usize = 1024;
/// The byte budget for the long filters of all dispatchers. Every node stores these filters, and
/// the leader stores several copies.
const FILTER_BYTES_MAX: usize = 64 << 20;

/// The leader's dispatch state for one consumer group in one topic.
pub(crate) struct Dispatcher {
    reservations: Mutex<Reservations>,
    waiters: Mutex<Vec<Waiters>>,
    pub(super) lite: LiteDispatcher,
    waiter_permits: Arc<Semaphore>,
    /// A single permit for reading index entries. Other receive requests need the same entries, so
    /// they wait for the holder to finish its selection and then select again. In a group of
    /// remoting clients, the member that stores the group's initial offsets holds the permit.
    pub(crate) index_read_permit: Semaphore,
    /// The nonces of the deliveries that were sent to their client in this term, by (queue id,
    /// offset).
    confirmed: Mutex<BTreeMap<(u32, u64), u64>>,
    filters: Mutex<SubscriptionFilters>,
    /// A single permit for evaluating SQL92 filters. See [`Dispatchers::acquire_filter_permits`].
    pub(crate) filter_permit: Arc<Semaphore>,
}

/// The long-polling receive requests that share a subscription.
struct Waiters {
    subscription: wire::Subscription,
    /// Wakes one waiting request.
    notifier: Arc<Notify>,
    /// The last time that a waiting request polled without being woken.
    last_poll: Option<Instant>,
}

impl Waiters {
    fn is_used(&self) -> bool {
        Arc::strong_count(&self.notifier) > 1
    }
}

/// Returns the bytes that a subscription counts against [`FILTER_BYTES_MAX`], or 0 for a short
/// filter.
pub(crate) fn long_filter_bytes(subscription: &wire::Subscription) -> usize {
    Some(subscription.expression.len()).filter(|bytes| *bytes > SHORT_BYTES_MAX).unwrap_or(0)
}

/// The parsed filters of a group's subscriptions.
#[derive(Default)]
struct SubscriptionFilters {
    entries: Vec<SubscriptionFilter>,
    /// The log index of the subscription change that this cache reflects.
    changed_at: Option<u64>,
}

impl SubscriptionFilters {
    /// Synchronizes the cache with the group's subscriptions, which last changed at log index
    /// `changed_at`.
    fn update(&mut self, changed_at: u64, subscriptions: impl FnOnce() -> Vec<wire::Subscription>) {
        if self.changed_at.replace(changed_at) == Some(changed_at) {
            return;
        }
        let subscriptions = subscriptions();
        self.entries.retain(|entry| subscriptions.contains(&entry.subscription));
        for subscription in subscriptions {
            if !self.entries.iter().any(|entry| entry.subscription == subscription) {
                let filter = Filter::from_subscription(&subscription);
                self.entries.push(SubscriptionFilter {
                    subscription,
                    filter,
                    last_used: Instant::now(),
                });
            }
        }
    }
}

/// One subscription of the group and its parsed filter.
struct SubscriptionFilter {
    subscription: wire::Subscription,
    /// `None` if the expression no longer parses, in which case it matches nothing.
    filter: Option<Filter>,
    /// The last time that a consumer received with this subscription or had messages in flight with
    /// it.
    last_used: Instant,
}

/// All dispatchers of the current leader term, and the budgets that they share.
pub struct Dispatchers {
    registry: Mutex<Registry>,
    /// Limits concurrent slow filter evaluations across dispatchers. See [`Self::acquire_filter_permits`].
    filter_permits: Arc<Semaphore>,
    /// One permit per read-ahead index entry. See [`Self::store_read_ahead`].
    read_ahead_budget: Arc<Semaphore>,
    /// Deliveries that were sent to their client and await their first renewal, with the time,
    /// oldest first. See [`Self::take_unrenewed`]. A follower records the deliveries that it
    /// forwarded, because the next leader may not know about them.
    awaiting_renewal: Mutex<VecDeque<(Instant, wire::Receipt)>>,
    /// The sum of [`long_filter_bytes`] over all subscriptions, maintained while this node is the leader.
    /// Each cleanup recomputes it.
    pub(crate) filter_bytes: AtomicUsize,
}

impl Default for Dispatchers {
    fn default() -> Self {
        let [filter_permits, read_ahead_budget] =
            [SLOW_EVALUATIONS_MAX, READ_AHEAD_MAX].map(|count| Arc::new(Semaphore::new(count)));
        let (registry, awaiting_renewal, filter_bytes) = Default::default();
        Self { registry, filter_permits, read_ahead_budget, awaiting_renewal, filter_bytes }
    }
}

#[derive(Default)]
struct Registry {
    term: u64,
    /// The dispatchers, by topic id and then by group id.
    by_topic: HashMap<u32, HashMap<u32, Arc<Dispatcher>>>,
}

impl Dispatchers {
    /// Returns the dispatcher for `ids` (group id, topic id), creating it if necessary. A newer
    /// `term` discards all existing dispatchers. A caller with a stale term gets the current
    /// dispatcher, because its request is about to end anyway.
    pub(crate) fn get_or_create(&self, term: u64, ids: (u32, u32)) -> Arc<Dispatcher> {
        let mut registry = self.registry.lock();
        if registry.term < term {
            *registry = Registry { term, by_topic: HashMap::new() };
        }
        let by_group = registry.by_topic.entry(ids.1).or_default();
        by_group.entry(ids.0).or_insert_with(|| Arc::new(Dispatcher::new())).clone()
    }

    /// Checks that the filter budget can hold another subscription.
    ///
    /// # Errors
    /// Returns `Limit::FilterBytes` if the filter is long and would exceed [`FILTER_BYTES_MAX`].
    pub(crate) fn check_filter_budget(
        &self,
        subscription: &wire::Subscription,
    ) -> Result<(), RequestError> {
        let bytes = long_filter_bytes(subscription);
        if bytes > 0 && self.filter_bytes.load(Ordering::Relaxed) + bytes > FILTER_BYTES_MAX {
            let (max_bytes, short_bytes) = (FILTER_BYTES_MAX, SHORT_BYTES_MAX);
            return Err(RequestError::over_limit(Limit::FilterBytes { max_bytes, short_bytes }));
        }
        Ok(())
    }

    /// Returns the dispatchers that were used in `term`, each with its (group id, topic id).
    pub(crate) fn active(&self, term: u64) -> Vec<((u32, u32), Arc<Dispatcher>)> {
        let topic_ids = Vec::from_iter(self.registry.lock().by_topic.keys().copied());
        // Lock once per topic, because sends, receives and the state machine all contend for this
        // lock.
        let for_topic = |topic_id: u32| {
            let registry = self.registry.lock();
            let dispatchers = registry.by_topic.get(&topic_id).filter(|_| registry.term == term);
            let dispatchers = dispatchers.into_iter().flatten();
            Vec::from_iter(
                dispatchers
                    .map(|(group_id, dispatcher)| ((*group_id, topic_id), dispatcher.clone())),
            )
        };
        topic_ids.into_iter().flat_map(for_topic).collect()
    }

    /// Waits until a receive or pull request of this dispatcher may evaluate SQL92 filters.
    ///
    /// The request first acquires [`Dispatcher::filter_permit`], unless it passes that permit in `dispatcher_permit`.
    /// Only one request per dispatcher then queues for the global permit, so a consumer group with
    /// many requests cannot starve other groups. A quick evaluation needs no global permit.
    ///
    /// The evaluation task must own the returned permits, because it keeps running after the client
    /// disconnects.
    pub(crate) async fn acquire_filter_permits(
        &self,
        dispatcher: &Dispatcher,
        dispatcher_permit: Option<OwnedSemaphorePermit>,
        is_quick: bool,
    ) -> Vec<OwnedSemaphorePermit> {
        // Acquiring fails only if the semaphore is closed, which never happens.
        let mut permits = Vec::from_iter(dispatcher_permit);
        if permits.is_empty() {
            permits.extend(dispatcher.filter_permit.clone().acquire_owned().await);
        }
        if !is_quick {
            permits.extend(self.filter_permits.clone().acquire_owned().await);
        }
        permits
    }

    /// Keeps the index entries of new messages that one receive request read for the following
    /// requests, if the read-ahead budget allows.
    pub(crate) fn store_read_ahead(
        &self,
        dispatcher: &Dispatcher,
        cache: super::index_cache::IndexCache,
    ) {
        if cache.new.is_empty() {
            return;
        }
        let read_ahead = &mut dispatcher.reservations.lock().read_ahead;
        for (queue_id, new) in cache.new {
            // Release the previous entries' share of the budget first.
            read_ahead.remove(&queue_id);
            if let Ok(permit) =
                self.read_ahead_budget.clone().try_acquire_many_owned(new.count() as u32)
            {
                read_ahead.insert(queue_id, (new, permit));
            }
        }
    }

    /// Records that a delivery was sent to its client. `term` is `None` unless this node is the
    /// leader.
    pub(crate) fn confirm(&self, term: Option<u64>, receipt: wire::Receipt) {
        if let Some(term) = term {
            self.get_or_create(term, (receipt.group_id, receipt.topic_id)).confirm(&receipt);
        }
        let mut awaiting_renewal = self.awaiting_renewal.lock();
        if awaiting_renewal.len() >= AWAITING_RENEWAL_MAX {
            awaiting_renewal.pop_front();
        }
        awaiting_renewal.push_back((Instant::now(), receipt));
    }

    /// Returns the deliveries that this node recorded as sent within the last `age` and that await
    /// their first renewal.
    pub(crate) fn confirmed_within(&self, age: Duration) -> Vec<wire::Receipt> {
        let awaiting_renewal = self.awaiting_renewal.lock();
        let recent = awaiting_renewal.iter().rev().take_while(|(at, _)| at.elapsed() < age);
        recent.map(|(_, receipt)| *receipt).collect()
    }

    /// Returns about `count` deliveries that were confirmed at least `age` ago, are still owned by
    /// their client and were never renewed. Scans at most `16 * count` deliveries.
    ///
    /// The returned deliveries stay tracked until they are renewed, so that this node can report
    /// them to the next leader if it loses leadership first.
    pub(crate) fn take_unrenewed(
        &self,
        state: &SharedState,
        age: Duration,
        count: usize,
    ) -> Vec<wire::Receipt> {
        let mut unrenewed = Vec::new();
        for _ in 0..16 {
            let next: Vec<_> = {
                let mut awaiting_renewal = self.awaiting_renewal.lock();
                let is_due = |(at, _): &&(Instant, wire::Receipt)| at.elapsed() >= age;
                let end = awaiting_renewal.iter().take(count).take_while(is_due).count();
                awaiting_renewal.drain(..end).map(|(_, receipt)| receipt).collect()
            };
            unrenewed.extend(state.flat_map_in_steps(&next, |state, receipt| {
                let record = state.delivery(receipt).and_then(Delivery::inflight);
                let needs_renewal = |inflight: &&Inflight| {
                    inflight.nonce == receipt.nonce
                        && inflight.client_id().is_some()
                        && !inflight.is_renewed()
                };
                record.filter(needs_renewal).map(|_| *receipt)
            }));
            if unrenewed.len() >= count || next.len() < count {
                break;
            }
        }
        let now = Instant::now();
        self.awaiting_renewal.lock().extend(unrenewed.iter().map(|receipt| (now, *receipt)));
        unrenewed
    }

    /// Removes the dispatcher for `ids` (group id, topic id), for example after the group or topic
    /// was deleted.
    pub fn remove(&self, ids: (u32, u32)) {
        let mut registry = self.registry.lock();
        if let Some(by_group) = registry.by_topic.get_mut(&ids.1) {
            by_group.remove(&ids.0);
            if by_group.is_empty() {
                registry.by_topic.remove(&ids.1);
            }
        }
    }

    /// Wakes receive requests of every group that consumes one of the given topics. `queues` holds
    /// (topic id, queue id) pairs, grouped by topic.
    pub(crate) fn wake(&self, queues: &[(u32, u32)]) {
        let registry = self.registry.lock();
        for same_topic in queues.chunk_by(|one, other| one.0 == other.0) {
            let dispatchers =
                registry.by_topic.get(&same_topic[0].0).into_iter().flat_map(HashMap::values);
            dispatchers.for_each(|dispatcher| dispatcher.wake());
        }
    }

    /// Wakes receive requests of the subscribers of `lite_topics`, which holds (topic id, queue id)
    /// pairs, grouped by topic.
    pub(crate) fn wake_lite(&self, state: &SharedState, lite_topics: &[(u32, u32)]) {
        for same_topic in lite_topics.chunk_by(|one, other| one.0 == other.0) {
            let topic_id = same_topic[0].0;
            let dispatchers =
                self.registry.lock().by_topic.get(&topic_id).cloned().unwrap_or_default();
            for (group_id, dispatcher) in dispatchers {
                let ids = (group_id, topic_id);
                // There may be many groups, but each lite topic has subscribers in only a few.
                let subscribed = state.read().consumer_states.get(&ids).map(|consumer| {
                    let has_subscribers =
                        |(_, queue_id): &&(u32, u32)| consumer.lite.subscriber_count(*queue_id) > 0;
                    Vec::from_iter(same_topic.iter().filter(has_subscribers))
                });
                for (_, queue_id) in subscribed.unwrap_or_default() {
                    dispatcher.lite.notify_ready(state, ids, *queue_id);
                }
            }
        }
    }

    /// Wakes receive requests of the dispatcher for `ids` (group id, topic id), if it exists.
    pub(crate) fn wake_dispatcher(&self, ids: (u32, u32)) {
        let registry = self.registry.lock();
        if let Some(dispatcher) =
            registry.by_topic.get(&ids.1).and_then(|dispatchers| dispatchers.get(&ids.0))
        {
            dispatcher.wake();
        }
    }
}

/// The outcome of one selection. The variants that require a retry return the unused proposal slot.
pub(crate) enum SelectOutcome {
    /// Messages were selected, and their pop was submitted.
    Submitted(PendingPop),
    /// No message is available.
    Empty,
    /// The caller must evaluate filters on these messages and select again.
    NeedsFilterResults(Slot, PendingFilter),
    /// The caller must read these index entries and select again.
    NeedsIndexEntries(Slot, Vec<CacheMiss>),
}

/// A submitted pop whose outcome is not yet known, with the index entries of its messages.
pub(crate) struct PendingPop {
    pub(crate) submitted: Submitted,
    pub entries: IndexEntries,
    pub(super) reservation: Reservation,
    /// Whether more messages could have been selected.
    pub(crate) has_more: bool,
}

/// Submits the pop command for a selection.
pub(super) fn submit(selection: Selection, request: &SelectQuery<'_>, slot: Slot) -> PendingPop {
    let mut queues: Vec<_> = selection.queues.into_values().collect();
    queues.sort_by_key(|queue| queue.queue_id);
    // A message group must be delivered in queue order.
    queues.iter_mut().for_each(|queue| queue.again.sort_unstable());
    let redeliveries =
        queues.iter().flat_map(|queue| queue.again.iter().map(|offset| (queue.queue_id, *offset)));
    let advanced = queues.iter().filter(|queue| queue.next_offset > queue.from_offset);
    // Only FIFO and auto-renewed deliveries need the attempt id. Otherwise the messages of a lost
    // response soon become visible again and block no others.
    let needs_attempt_id = request.fifo || request.renew;
    let attempt_hash = if needs_attempt_id { request.attempt_hash } else { 0 };
    let reservation = Reservation {
        queue_ids: queues.iter().map(|queue| queue.queue_id).collect(),
        advanced_queue_ids: advanced.map(|queue| queue.queue_id).collect(),
        redeliveries: redeliveries.collect(),
        attempt_hash,
    };
    let command = Command::Pop(wire::Pop {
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
    PendingPop { submitted, entries: selection.entries, reservation, has_more: selection.has_more }
}

impl Dispatcher {
    fn new() -> Self {
        Self {
            reservations: Mutex::default(),
            waiters: Mutex::default(),
            lite: LiteDispatcher::default(),
            waiter_permits: Arc::new(Semaphore::new(WAITING_MAX)),
            index_read_permit: Semaphore::new(1),
            confirmed: Mutex::default(),
            filters: Mutex::default(),
            filter_permit: Arc::new(Semaphore::new(1)),
        }
    }

    /// Selects up to `request.count` messages and submits their pop to `slot`.
    pub(crate) fn select_and_pop(
        &self,
        state: &SharedState,
        request: &SelectQuery<'_>,
        slot: Slot,
    ) -> SelectOutcome {
        let mut reservations = self.reservations.lock();
        let state = request.receivable(state);
        let Some(cursors) = state.cursors() else { return SelectOutcome::Empty };
        let other_filters = self.other_filters(state, &cursors, request.filter);
        reservations.sync_cursors(&cursors);
        let view =
            SelectContext { state, cursors: &cursors, request, other_filters: &other_filters };
        let selection = reservations.select(&view);
        if selection.has_misses() {
            return SelectOutcome::NeedsIndexEntries(slot, selection.misses);
        }
        if selection.queues.is_empty() && !selection.pending_filter.is_empty() {
            // Leave the scan positions unchanged, so that the retry starts with the messages that
            // the caller evaluates now.
            let entries = selection.pending_filter;
            return SelectOutcome::NeedsFilterResults(
                slot,
                PendingFilter { entries, other_filters },
            );
        }
        reservations.advance(&selection, request);
        if selection.queues.is_empty() {
            if selection.scan_incomplete {
                self.notifier(&request.filter.subscription()).notify_one();
            }
            return SelectOutcome::Empty;
        }
        // Submit under the lock, so that pops enter the log in reservation order.
        let pending = submit(selection, request, slot);
        reservations.begin(&pending.reservation);
        SelectOutcome::Submitted(pending)
    }

    /// Returns the notifier that wakes this client's receive requests for lite topics.
    pub(crate) fn lite_notifier(&self, client_id: &str) -> Arc<Notify> {
        self.lite.notifier(client_id)
    }

    /// Returns the notifier that wakes a receive request with this subscription.
    pub(crate) fn notifier(&self, subscription: &wire::Subscription) -> Arc<Notify> {
        let mut waiters = self.waiters.lock();
        if let Some(entry) = waiters.iter().find(|entry| entry.subscription == *subscription) {
            return entry.notifier.clone();
        }
        let (subscription, notifier) = (subscription.clone(), Arc::<Notify>::default());
        waiters.push(Waiters { subscription, notifier: notifier.clone(), last_poll: None });
        notifier
    }

    /// Returns whether a receive request that was not woken should poll for messages. A poll visits
    /// every queue, so one poll per `interval` serves all requests that wait on `notifier`.
    pub(crate) fn should_poll(&self, notifier: &Arc<Notify>, interval: Duration) -> bool {
        let mut waiters = self.waiters.lock();
        let matching = waiters.iter_mut().find(|entry| Arc::ptr_eq(&entry.notifier, notifier));
        let Some(matching) = matching else { return true };
        let is_due = matching.last_poll.is_none_or(|at| at.elapsed() >= interval);
        if is_due {
            matching.last_poll = Some(Instant::now());
        }
        is_due
    }

    /// Wakes one waiting receive request per subscription, because a message may match only some of
    /// the filters.
    pub(crate) fn wake(&self) {
        let mut waiters = self.waiters.lock();
        waiters.retain(Waiters::is_used);
        waiters.iter().for_each(|entry| entry.notifier.notify_one());
    }

    /// Acquires the permit that a receive request holds while it long-polls.
    ///
    /// # Errors
    /// Returns `Limit::WaitingReceives` if [`WAITING_MAX`] requests are already waiting.
    pub(crate) fn acquire_waiter_permit(
        &self,
        group: &str,
        topic: &str,
    ) -> Result<OwnedSemaphorePermit, RequestError> {
        self.waiter_permits.clone().try_acquire_owned().map_err(|_| {
            let (group, topic) = (group.to_owned(), topic.to_owned());
            RequestError::over_limit(Limit::WaitingReceives { group, topic, max: WAITING_MAX })
        })
    }

    /// Returns the filters of the group's other subscriptions.
    fn other_filters(
        &self,
        state: PopReader<'_>,
        cursors: &CursorSnapshot,
        own_filter: &Filter,
    ) -> Vec<Filter> {
        if cursors.subscription_count <= 1 {
            return Vec::new();
        }
        let mut filters = self.filters.lock();
        filters.update(cursors.subscriptions_revision, || state.subscriptions());
        let filters = filters.entries.iter().filter_map(|entry| entry.filter.as_ref());
        filters.filter(|filter| *filter != own_filter).cloned().collect()
    }

    /// Starts tracking the group's subscriptions, so that they expire even if no receive request
    /// reaches selection.
    pub(crate) fn refresh_filters(&self, state: &SharedState, ids: (u32, u32)) {
        let mut filters = self.filters.lock();
        let Some(changed_at) =
            state.read().consumer_states.get(&ids).map(|consumer| consumer.subscriptions_revision)
        else {
            return;
        };
        filters.update(changed_at, || {
            let state = state.read();
            state
                .consumer_states
                .get(&ids)
                .map_or_else(Vec::new, |consumer| consumer.subscriptions.clone())
        });
    }

    /// Marks the subscription as in use, which postpones its expiry.
    pub(crate) fn touch_subscription(&self, subscription: &wire::Subscription) {
        let entries = &mut self.filters.lock().entries;
        if let Some(entry) = entries.iter_mut().find(|entry| entry.subscription == *subscription) {
            entry.last_used = Instant::now();
        }
    }

    /// Returns the group's subscriptions that no receive request has used for `duration`. A
    /// subscription with messages in flight counts as in use, because its consumer will receive
    /// again.
    pub(crate) fn idle_subscriptions(
        &self,
        duration: Duration,
        state: &SharedState,
        ids: (u32, u32),
    ) -> Vec<wire::Subscription> {
        let idle: Vec<_> = {
            let entries = &self.filters.lock().entries;
            let idle = entries.iter().filter(|entry| entry.last_used.elapsed() > duration);
            let with_hash = |entry: &SubscriptionFilter| {
                (entry.subscription.clone(), entry.filter.as_ref().map(Filter::hash))
            };
            idle.map(with_hash).collect()
        };
        // Check against the state, because the cache may still hold subscriptions that were removed
        // since the last receive request.
        let idle = state.flat_map_in_steps(&idle, |state, (subscription, hash)| {
            let consumer = state.consumer_states.get(&ids)?;
            let has_inflight =
                hash.is_some_and(|hash| consumer.has_inflight_for_filter(hash, state.time_ms));
            let is_subscribed = consumer.subscriptions.contains(subscription);
            is_subscribed.then(|| (subscription.clone(), has_inflight))
        });
        let (used, unused): (Vec<_>, Vec<_>) =
            idle.into_iter().partition(|(_, has_inflight)| *has_inflight);
        used.iter().for_each(|(subscription, _)| self.touch_subscription(subscription));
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
    fn prune_filters(&self, state: &SharedState, ids: (u32, u32)) {
        self.waiters.lock().retain(Waiters::is_used);
        let mut reservations = self.reservations.lock();
        let mut filters = self.filters.lock();
        let state = state.read();
        let Some(consumer) = state.consumer_states.get(&ids) else { return };
        if reservations.ready_as_of != consumer.subscriptions_revision {
            reservations.ready_from.clear();
        }
        if filters.changed_at != Some(consumer.subscriptions_revision) {
            filters.entries.retain(|known| consumer.subscriptions.contains(&known.subscription));
        }
    }

    /// Drops completed deliveries, stale filters, departed lite topic clients and the read-ahead
    /// entries, which may no longer be needed.
    pub(crate) fn prune(&self, state: &SharedState, ids: (u32, u32)) {
        self.reservations.lock().read_ahead.clear();
        self.prune_filters(state, ids);
        self.lite.remove_inactive(state, ids);
        let mut from = (0, 0);
        loop {
            let confirmed = self.confirmed.lock();
            let next = confirmed.range(from..).take(CLEANUP_BATCH_SIZE);
            let batch = Vec::from_iter(next.map(|(position, nonce)| (*position, *nonce)));
            drop(confirmed);
            let completed = state.flat_map_in_steps(&batch, |state, (position, nonce)| {
                let consumer = state.consumer_states.get(&ids);
                let record = consumer
                    .and_then(|consumer| consumer.delivery(position.0, position.1)?.inflight());
                record.is_none_or(|record| record.nonce != *nonce).then_some((*position, *nonce))
            });
            let mut confirmed = self.confirmed.lock();
            for (position, nonce) in completed {
                // A newer delivery may have been confirmed while the lock was released.
                if confirmed.get(&position) == Some(&nonce) {
                    confirmed.remove(&position);
                }
            }
            let Some(((queue_id, offset), _)) = batch.get(CLEANUP_BATCH_SIZE - 1) else { return };
            from = (*queue_id, offset + 1);
        }
    }
}

impl PendingPop {
    /// Waits for the outcome of the pop and releases its reservation.
    pub(crate) async fn wait_for_outcome(
        self,
        dispatcher: &Dispatcher,
    ) -> (IndexEntries, Result<CommandReply, ProposeError>) {
        let Self { submitted, entries, reservation, .. } = self;
        let outcome = submitted.outcome().await;
        let matched =
            matches!(&outcome, Ok(CommandReply::Popped(granted)) if granted.len() == entries.len());
        match reservation.queue_ids.iter().any(|queue_id| state::is_lite(*queue_id)) {
            true => dispatcher.lite.complete_pop(&reservation.queue_ids),
            false => dispatcher.reservations.lock().end(&reservation, matched),
        }
        if !matched {
            // Other requests may have skipped the reserved messages and started to wait.
            dispatcher.wake();
        }
        (entries, outcome)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::dispatch::filter_eval::FilterResults;
    use crate::dispatch::index_cache::IndexCache;
    use crate::log::clock;
    use crate::node::Node;
    use crate::node::test_util::single_node_fixture;
    use raftmq_state::TailIndexCache;
    use raftmq_state::command::NewMessage;
    use raftmq_state::command::Send;

    /// Creates topic 1 and subscribes group 1 to it. Queues 0 and 1 get three messages each, and
    /// queue 2 stays empty.
    async fn fill(node: &Node) {
        node.wait_for_leadership().await;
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

    async fn select_and_pop(
        node: &Node,
        dispatcher: &Dispatcher,
        index_cache: &IndexCache,
        count: usize,
        fifo: bool,
    ) -> SelectOutcome {
        select_and_pop_with(
            node,
            dispatcher,
            index_cache,
            count,
            fifo,
            &Filter::All,
            &FilterResults::default(),
        )
        .await
    }

    async fn select_and_pop_with(
        node: &Node,
        dispatcher: &Dispatcher,
        index_cache: &IndexCache,
        count: usize,
        fifo: bool,
        filter: &Filter,
        filter_results: &FilterResults,
    ) -> SelectOutcome {
        let slot = node.proposer.slot().await.unwrap();
        let now_ms = clock::now_ms();
        let request = SelectQuery {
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
            filter_results,
            index_cache,
        };
        dispatcher.select_and_pop(&node.state, &request, slot)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn selection_does_not_read_from_disk() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        // Empty the in-memory index, as after a restart.
        node.state.write().index_cache = TailIndexCache::default();
        let newer = NewMessage { queue_id: 2, message_id: "newer".into(), ..NewMessage::default() };
        let send = Command::Send(Send { topic_id: 1, messages: vec![newer] });
        node.proposer.propose(&send).await.unwrap();
        let (dispatcher, mut index_cache) = (Dispatcher::new(), IndexCache::default());
        let SelectOutcome::NeedsIndexEntries(_, misses) =
            select_and_pop(&node, &dispatcher, &index_cache, 1, false).await
        else {
            panic!("the selection read from disk, or a newer message overtook older ones")
        };
        index_cache.extend(IndexCache::read(
            node.raft.store(),
            (1, 1),
            misses,
            &Filter::All,
            32,
            33,
        ));
        let SelectOutcome::Submitted(pending) =
            select_and_pop(&node, &dispatcher, &index_cache, 32, false).await
        else {
            panic!("no message was selected after the index entries were read")
        };
        assert_eq!(pending.entries.len(), 7);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn redelivery_is_not_blocked_by_expired_messages_of_another_filter() {
        const MANY: u64 = 1000;
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        let [own, other] = ["own", "other"].map(|tag| {
            let filter = Filter::parse(wire::FilterType::Tag, tag).unwrap();
            (filter, raftmq_filter::tag_hash(Some(tag)))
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
            let part = wire::QueuePop {
                queue_id: 2,
                from_offset: offsets.start,
                next_offset: offsets.end,
                taken: offsets.collect(),
                ..Default::default()
            };
            let pop = wire::Pop {
                group_id: 1,
                topic_id: 1,
                queues: vec![part],
                visible_at_ms: 1,
                filter_hash: filter.hash(),
                ..Default::default()
            };
            node.proposer.propose(&Command::Pop(pop)).await.unwrap();
        }
        let (dispatcher, index_cache, filter_results) =
            (Dispatcher::new(), IndexCache::default(), FilterResults::default());
        let outcome = select_and_pop_with(
            &node,
            &dispatcher,
            &index_cache,
            1,
            false,
            &own.0,
            &filter_results,
        )
        .await;
        let SelectOutcome::Submitted(pending) = outcome else { panic!("no message was selected") };
        assert_eq!(Vec::from_iter(pending.entries.into_keys()), [(2, MANY)]);

        // A member whose filter has changed also scans all expired deliveries without a pause, and
        // only then waits.
        let changed = Filter::parse(wire::FilterType::Tag, "another").unwrap();
        node.proposer.propose(&subscribe(&Filter::All)).await.unwrap();
        let (dispatcher, mut polls) = (Dispatcher::new(), 0);
        let notifier = dispatcher.notifier(&changed.subscription());
        while polls == 0 || notifier.notified().now_or_never().is_some() {
            let outcome = select_and_pop_with(
                &node,
                &dispatcher,
                &index_cache,
                1,
                false,
                &changed,
                &filter_results,
            )
            .await;
            if let SelectOutcome::Submitted(pending) = outcome {
                // The selection skipped new messages.
                pending.wait_for_outcome(&dispatcher).await.1.unwrap();
                notifier.notify_one();
            }
            polls += 1;
            assert!(polls < 9, "the receive never starts to wait");
        }
        assert!(polls >= 3, "{polls}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn owned_deliveries_are_not_redelivered_until_the_owner_is_released() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        // In a group with several filters, a member first scans the expired deliveries of its own
        // filter.
        let other = Filter::parse(wire::FilterType::Tag, "other").unwrap();
        node.proposer.propose(&subscribe(&other)).await.unwrap();
        let part = |queue_id| wire::QueuePop {
            queue_id,
            next_offset: 3,
            taken: vec![0, 1, 2],
            ..Default::default()
        };
        let pop = wire::Pop {
            group_id: 1,
            topic_id: 1,
            queues: vec![part(0), part(1)],
            // The invisible time expired long ago, as after a restart.
            visible_at_ms: 1,
            renew_client_id: "owner".to_owned(),
            filter_hash: Filter::All.hash(),
            ..Default::default()
        };
        node.proposer.propose(&Command::Pop(pop)).await.unwrap();
        let (dispatcher, index_cache) = (Dispatcher::new(), IndexCache::default());
        let outcome = select_and_pop(&node, &dispatcher, &index_cache, 1, false).await;
        assert!(matches!(outcome, SelectOutcome::Empty), "the owner may still be alive");
        let release = wire::ReleaseClient { client_id: "owner".to_owned(), visible_at_ms: 1 };
        node.proposer.propose(&Command::ReleaseClient(release)).await.unwrap();
        let outcome = select_and_pop(&node, &dispatcher, &index_cache, 1, false).await;
        assert!(matches!(outcome, SelectOutcome::Submitted(_)));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sql_filter_reads_no_more_messages_than_requested() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        // Create three expired deliveries.
        let part = wire::QueuePop { next_offset: 3, taken: vec![0, 1, 2], ..Default::default() };
        let pop = wire::Pop {
            group_id: 1,
            topic_id: 1,
            queues: vec![part],
            visible_at_ms: 1,
            ..Default::default()
        };
        node.proposer.propose(&Command::Pop(pop)).await.unwrap();
        let condition = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        let (dispatcher, index_cache, mut filter_results) =
            (Dispatcher::new(), IndexCache::default(), FilterResults::default());
        let outcome = select_and_pop_with(
            &node,
            &dispatcher,
            &index_cache,
            1,
            false,
            &condition,
            &filter_results,
        )
        .await;
        let SelectOutcome::NeedsFilterResults(_, pending) = outcome else {
            panic!("no evaluation was requested")
        };
        assert_eq!(pending.entries.len(), 1);
        // An unreadable message counts as a match.
        filter_results.evaluate(&condition, pending, &[None]);
        let outcome = select_and_pop_with(
            &node,
            &dispatcher,
            &index_cache,
            1,
            false,
            &condition,
            &filter_results,
        )
        .await;
        assert!(
            matches!(outcome, SelectOutcome::Submitted(_)),
            "the evaluated message was not selected"
        );
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn match_all_filter_does_not_wait_for_another_members_sql_filter() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        let condition = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        node.proposer.propose(&subscribe(&condition)).await.unwrap();
        let dispatcher = Dispatcher::new();
        let outcome = select_and_pop(&node, &dispatcher, &IndexCache::default(), 1, false).await;
        let SelectOutcome::Submitted(pending) = outcome else {
            panic!("the selection needed an evaluation")
        };
        pending.wait_for_outcome(&dispatcher).await.1.unwrap();

        let idle = || dispatcher.idle_subscriptions(Duration::ZERO, &node.state, (1, 1));
        assert_eq!(
            idle(),
            [condition.subscription()],
            "the other subscription has a message in flight and must not expire"
        );
        let subscription = Some(condition.subscription());
        let unsubscribe = wire::Unsubscribe { group_id: 1, topic_id: 1, subscription };
        node.proposer.propose(&Command::Unsubscribe(unsubscribe)).await.unwrap();
        assert!(idle().is_empty(), "a removed subscription must not expire again");
        dispatcher.prune(&node.state, (1, 1));
        assert_eq!(
            dispatcher.filters.lock().entries.len(),
            1,
            "the removed filter is still cached"
        );
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn mismatched_pop_outcome_wakes_waiting_receives() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        let dispatcher = Dispatcher::new();
        let outcome = select_and_pop(&node, &dispatcher, &IndexCache::default(), 32, false).await;
        let SelectOutcome::Submitted(mut pending) = outcome else {
            panic!("no message was selected")
        };
        // Make the outcome differ from the selection, as after a concurrent offset reset.
        pending.entries.clear();
        let notifier = dispatcher.notifier(&Filter::All.subscription());
        pending.wait_for_outcome(&dispatcher).await.1.unwrap();
        assert!(notifier.notified().now_or_never().is_some());
        raft.shutdown().await;
    }

    #[test]
    fn filter_budget_limits_only_long_filters() {
        let dispatchers = Dispatchers::default();
        let check = |bytes: usize| {
            let expression = "a".repeat(bytes);
            dispatchers
                .check_filter_budget(&wire::Subscription { expression, ..Default::default() })
        };
        dispatchers.filter_bytes.store(FILTER_BYTES_MAX - 1000, Ordering::Relaxed);
        assert_eq!(check(1000), Ok(()));
        assert!(check(1001).unwrap_err().to_string().contains("64 MiB"));
        dispatchers.filter_bytes.store(2 * FILTER_BYTES_MAX, Ordering::Relaxed);
        assert_eq!(check(SHORT_BYTES_MAX), Ok(()));
    }

    #[test]
    fn one_waiting_receive_polls_for_all_with_the_same_filter() {
        const INTERVAL: Duration = Duration::from_secs(60);
        let dispatcher = Dispatcher::new();
        let other = Filter::parse(wire::FilterType::Tag, "a").unwrap();
        let [one, same, other] = [Filter::All, Filter::All, other]
            .map(|filter| dispatcher.notifier(&filter.subscription()));
        let polls = [one, same, other].map(|notifier| dispatcher.should_poll(&notifier, INTERVAL));
        assert_eq!(polls, [true, false, true]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn redelivery_is_not_blocked_by_a_stuck_message_group() {
        const MANY: u64 = 1100;
        let (node, raft, _directory) = single_node_fixture().await;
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
        let pop = |part: wire::QueuePop, visible_at_ms| {
            let (queues, (group_id, topic_id)) = (vec![part], (1, 1));
            let pop = wire::Pop { group_id, topic_id, queues, visible_at_ms, ..Default::default() };
            Command::Pop(pop)
        };
        // All deliveries expire, and then the first message is redelivered.
        let all = wire::QueuePop {
            queue_id: 2,
            next_offset: MANY + 1,
            taken: (0..=MANY).collect(),
            taken_message_groups: (0..=MANY).map(hash).collect(),
            ..Default::default()
        };
        let first = wire::QueuePop { queue_id: 2, again: vec![0], ..Default::default() };
        let skip_all = |queue_id| wire::QueuePop { queue_id, next_offset: 3, ..Default::default() };
        let later_ms = clock::now_ms() + 600_000;
        for (part, visible_at_ms) in
            [(skip_all(0), 1), (skip_all(1), 1), (all, 1), (first, later_ms)]
        {
            node.proposer.propose(&pop(part, visible_at_ms)).await.unwrap();
        }
        let (dispatcher, index_cache) = (Dispatcher::new(), IndexCache::default());
        let notifier = dispatcher.notifier(&Filter::All.subscription());
        let pending = loop {
            match select_and_pop(&node, &dispatcher, &index_cache, 1, true).await {
                SelectOutcome::Submitted(pending) => break pending,
                _ => notifier.notified().now_or_never().expect("the receive would wait"),
            }
        };
        assert_eq!(Vec::from_iter(pending.entries.into_keys()), [(2, MANY)]);
        raft.shutdown().await;
    }

    #[test]
    fn stale_term_does_not_discard_current_dispatchers() {
        let dispatchers = Dispatchers::default();
        let dispatcher = dispatchers.get_or_create(3, (1, 1));
        dispatchers.get_or_create(2, (1, 2));
        assert!(Arc::ptr_eq(&dispatcher, &dispatchers.get_or_create(3, (1, 1))));
        assert!(!Arc::ptr_eq(&dispatcher, &dispatchers.get_or_create(4, (1, 1))));
    }

    #[tokio::test]
    async fn filter_evaluation_of_a_busy_group_does_not_starve_others() {
        let dispatchers = Dispatchers::default();
        let (busy, other) =
            (dispatchers.get_or_create(1, (1, 1)), dispatchers.get_or_create(1, (2, 1)));
        let permits = dispatchers.acquire_filter_permits(&busy, None, false).await;
        let mut waiting = Vec::from_iter(
            (0..3).map(|_| Box::pin(dispatchers.acquire_filter_permits(&busy, None, false))),
        );
        assert!(waiting.iter_mut().all(|acquire| acquire.as_mut().now_or_never().is_none()));
        let mut neighbour = Box::pin(dispatchers.acquire_filter_permits(&other, None, false));
        assert!(neighbour.as_mut().now_or_never().is_none());
        let third = dispatchers.get_or_create(1, (3, 1));
        assert!(dispatchers.acquire_filter_permits(&third, None, true).now_or_never().is_some());
        drop(permits);
        assert!(neighbour.as_mut().now_or_never().is_some());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn fifo_group_has_one_pending_pop_per_queue() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        let (dispatcher, mut queue_ids) = (Dispatcher::new(), Vec::new());
        while let SelectOutcome::Submitted(pending) =
            select_and_pop(&node, &dispatcher, &IndexCache::default(), 2, true).await
        {
            queue_ids.extend(pending.reservation.queue_ids);
        }
        // The rest of a queue is not selected while the pop of its first part is pending.
        assert_eq!(queue_ids, [0, 1]);
        raft.shutdown().await;
    }

    #[test]
    fn waiting_receives_are_bounded_and_release_their_permits() {
        let dispatcher = Dispatcher::new();
        let mut waiting: Vec<_> =
            (0..WAITING_MAX).map(|_| dispatcher.acquire_waiter_permit("g", "t").unwrap()).collect();
        let error = dispatcher.acquire_waiter_permit("g", "t").unwrap_err();
        assert!(matches!(error, RequestError::OverLimit(_)));
        let expected = "limit reached for consumer group g on topic t (1024)";
        assert!(error.to_string().contains(expected), "{error}");
        waiting.pop();
        assert!(dispatcher.acquire_waiter_permit("g", "t").is_ok());
    }
}

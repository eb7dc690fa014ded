//! Message selection for lite topics, which are named queues inside a parent topic.
//!
//! A member (a client in the consumer group) receives only from the lite topics that it subscribes
//! to. It may subscribe to thousands, so they are not scanned for each message. Instead, a new
//! message or an expired delivery marks its lite topic as ready for a member, and the member polls
//! its ready lite topics round-robin. Only one subscriber can get the next messages of a lite
//! topic, so only one waiting subscriber is woken.
//!
//! The selected messages are delivered by a *pop*, a Raft command that is pending until it is
//! applied.
//!
//! Invariants:
//!
//! - The messages of a lite topic are delivered in order, and no new ones are delivered while any
//!   is in flight.
//! - A lite topic has at most one pending pop. Pops of different lite topics may overlap.
//! - A lite topic with several subscribers is marked as ready for each of them that is not in
//!   [`SharedLiteTopic::unnotified`].
//!
//! Lock order: `Members` first, then `SharedState`.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftmq_env::time::Instant;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use tokio::sync::Notify;

use super::index_cache::{CacheMiss, new_candidates};
use super::selection::{SelectOutcome, SelectQuery, Selection};
use crate::log::proposer::Slot;
use raftmq_env::sync::Mutex;
use raftmq_state::{
    Candidate, ConsumerState, Delivery, DeliveryStatus, PopReader, QueueCursor, SharedState, Topic,
};

/// The interval between full scans of a client's subscriptions. Between scans, events on its lite
/// topics wake the client.
const FULL_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between full scans if a delivery has recently expired. Wakeups for expired
/// deliveries are limited in number, so a subscriber may miss one if many expire at once.
const EXPIRED_SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// The selection state of one consumer group for the lite topics of one parent topic.
#[derive(Default)]
pub(crate) struct LiteSelector(Mutex<Members>);

#[derive(Default)]
struct Members {
    by_client: HashMap<String, Member>,
    /// The lite topics that have a pending pop, each with the client that submitted it and the
    /// clients that have polled the lite topic since.
    busy: HashMap<QueueId, HashSet<String>>,
    shared: HashMap<QueueId, SharedLiteTopic>,
}

/// A lite topic with several subscribers.
#[derive(Default)]
struct SharedLiteTopic {
    subscriber_count: usize,
    /// The subscribers that have polled the lite topic since it was last marked as ready for them.
    unnotified: BTreeSet<Arc<str>>,
    /// The subscriber that was notified last.
    last_notified: Option<Arc<str>>,
}

impl SharedLiteTopic {
    /// Removes and returns the next subscriber to notify, in round-robin order.
    fn next(&mut self) -> Option<Arc<str>> {
        let from = self.last_notified.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let after = self.unnotified.range::<Arc<str>, _>((from, Bound::Unbounded)).next();
        let next = after.or_else(|| self.unnotified.first()).cloned()?;
        self.unnotified.remove(&next);
        self.last_notified = Some(next.clone());
        Some(next)
    }
}

/// A client that receives from lite topics.
#[derive(Default)]
struct Member {
    /// The lite topics that may have messages for this client.
    ready: BTreeSet<QueueId>,
    /// The queue id at which polling resumes. It rotates for fairness.
    first: QueueId,
    /// The time of the last full scan of the client's subscriptions.
    last_full_scan: Option<Instant>,
    /// Wakes the client's receive requests.
    notifier: Arc<Notify>,
    /// The number of the client's registered receive requests.
    request_count: usize,
    /// The number of these requests that wait for messages.
    waiting_count: usize,
    /// Lite topics for which this client is the only subscriber that was woken.
    woken_for: BTreeSet<QueueId>,
}

impl Member {
    /// Removes and returns the next ready lite topic, in round-robin order.
    fn next(&mut self) -> Option<QueueId> {
        let next = self.ready.range(self.first..).next().or_else(|| self.ready.first()).copied()?;
        self.ready.remove(&next);
        self.first = QueueId(next.get().wrapping_add(1));
        Some(next)
    }
}

/// The registration of a receive request, which ends on drop.
pub(crate) struct LiteWaiter {
    selector: Arc<LiteSelector>,
    client_id: String,
    pub(super) notifier: Arc<Notify>,
    is_waiting: AtomicBool,
}

impl LiteWaiter {
    pub(super) fn register(selector: Arc<LiteSelector>, client_id: &str) -> Self {
        let mut members = selector.0.lock();
        let member = members.by_client.entry(client_id.to_owned()).or_default();
        member.request_count += 1;
        let notifier = member.notifier.clone();
        drop(members);
        Self { selector, client_id: client_id.to_owned(), notifier, is_waiting: false.into() }
    }

    pub(super) fn set_waiting(&self, is_waiting: bool) {
        if self.is_waiting.swap(is_waiting, Ordering::Relaxed) == is_waiting {
            return;
        }
        let mut members = self.selector.0.lock();
        let member = members.registered(&self.client_id);
        if is_waiting {
            member.waiting_count += 1;
        } else {
            member.waiting_count -= 1;
        }
    }
}

impl Drop for LiteWaiter {
    fn drop(&mut self) {
        self.set_waiting(false);
        let mut members = self.selector.0.lock();
        members.registered(&self.client_id).request_count -= 1;
        members.forward_wakeups(&self.client_id);
    }
}

impl LiteSelector {
    /// Wakes one receive request of this client.
    pub(super) fn wake(&self, client_id: &str) {
        if let Some(member) = self.0.lock().by_client.get(client_id) {
            member.notifier.notify_one();
        }
    }

    /// Wakes a subscriber of a lite topic that may have deliverable messages.
    pub(super) fn notify_ready(&self, state: &SharedState, ids: GroupTopic, queue_id: QueueId) {
        let mut members = self.0.lock();
        let subscriber_count = {
            let state = state.read();
            let Some(consumer) = state.consumer_states.get(&ids) else { return };
            let subscriber_count = consumer.lite.subscriber_count(queue_id);
            let shared = members.shared.entry(queue_id).or_default();
            if shared.subscriber_count != subscriber_count {
                // The subscribers changed and it is unknown which have polled, so treat all as not
                // notified.
                shared.subscriber_count = subscriber_count;
                shared.unnotified = consumer.lite.subscribers(queue_id).cloned().collect();
            }
            subscriber_count
        };
        members.wake_one(queue_id);
        if subscriber_count <= 1 {
            members.shared.remove(&queue_id);
        }
    }

    /// Selects messages from the client's lite topics and submits their pop through `slot`, which
    /// is reserved capacity for one Raft command.
    pub(super) fn select_and_pop(
        &self,
        state: &SharedState,
        request: &SelectQuery<'_>,
        slot: Slot,
    ) -> SelectOutcome {
        // A lite topic is delivered in order even if the consumer group is not FIFO.
        let request = &SelectQuery { fifo: true, ..*request };
        let mut members = self.0.lock();
        let mut selection = Selection::default();
        members.select_reread(request.receivable(state), request, &mut selection);
        if !selection.misses.is_empty() {
            return SelectOutcome::NeedsIndexEntries(slot, selection.misses);
        }
        if selection.queues.is_empty() {
            members.select(state, request, &mut selection);
        }
        if selection.queues.is_empty() && !selection.misses.is_empty() {
            return SelectOutcome::NeedsIndexEntries(slot, selection.misses);
        }
        members.forward_wakeups(request.client_id);
        if selection.queues.is_empty() {
            return SelectOutcome::Empty;
        }
        // Submit under the lock, so that a lite topic is busy exactly while its pop is pending.
        let pending = selection.submit(request, slot);
        let requester = || HashSet::from([request.client_id.to_owned()]);
        for queue_id in &pending.reservation.queue_ids {
            let previous = members.busy.insert(*queue_id, requester());
            assert!(previous.is_none(), "lite topic {queue_id} must have at most one pending pop");
        }
        SelectOutcome::Submitted(pending)
    }

    /// Wakes another subscriber of each lite topic that this client was woken for but cannot
    /// receive from now.
    pub(super) fn forward_wakeups(&self, client_id: &str) {
        self.0.lock().forward_wakeups(client_id);
    }

    /// Releases these lite topics after their pop has completed, and wakes the client that
    /// submitted it and the clients that found the lite topics busy.
    pub(super) fn complete_pop(&self, queue_ids: &[QueueId]) {
        let Members { by_client, busy, .. } = &mut *self.0.lock();
        for queue_id in queue_ids {
            for client_id in busy.remove(queue_id).into_iter().flatten() {
                if let Some(member) = by_client.get_mut(&client_id) {
                    member.ready.insert(*queue_id);
                    member.notifier.notify_one();
                }
            }
        }
    }

    /// Removes clients that have neither subscriptions nor an active receive request.
    pub(super) fn remove_inactive(&self, state: &SharedState, ids: GroupTopic) {
        let is_receiving = |member: &Member| member.request_count > 0;
        let idle = {
            let members = self.0.lock();
            let idle = members.by_client.iter().filter(|(_, member)| !is_receiving(member));
            idle.map(|(client_id, _)| client_id.clone()).collect::<Vec<_>>()
        };
        // Search without the member lock, which receive requests need.
        let inactive = state.flat_map_in_steps(&idle, |state, client_id| {
            let consumer = state.consumer_states.get(&ids);
            let subscribes =
                consumer.is_some_and(|consumer| consumer.lite.subscriptions(client_id).is_some());
            (!subscribes).then(|| client_id.clone())
        });
        let by_client = &mut self.0.lock().by_client;
        for client_id in inactive {
            // Removal is safe even if the client has subscribed again, because a new member starts
            // with a full scan.
            if by_client.get(&client_id).is_some_and(|member| !is_receiving(member)) {
                by_client.remove(&client_id);
            }
        }
    }
}

impl Members {
    fn registered(&mut self, client_id: &str) -> &mut Member {
        self.by_client.get_mut(client_id).expect("a registered request keeps its member")
    }

    /// Marks a lite topic as ready for one subscriber after another, and stops at the first one
    /// that is waiting for messages.
    fn wake_one(&mut self, queue_id: QueueId) {
        let Some(shared) = self.shared.get_mut(&queue_id) else { return };
        while let Some(client_id) = shared.next() {
            let Some(member) = self.by_client.get_mut(&*client_id) else { continue };
            member.ready.insert(queue_id);
            member.notifier.notify_one();
            if member.waiting_count > 0 {
                member.woken_for.insert(queue_id);
                break;
            }
        }
    }

    /// Wakes another subscriber of each lite topic that only this client was woken for and that it
    /// has not polled.
    fn forward_wakeups(&mut self, client_id: &str) {
        let Some(member) = self.by_client.get_mut(client_id) else { return };
        let unpolled = &std::mem::take(&mut member.woken_for) & &member.ready;
        unpolled.into_iter().for_each(|queue_id| self.wake_one(queue_id));
    }

    /// Selects the messages of an earlier request with the same attempt id, whose response was
    /// lost.
    fn select_reread(
        &self,
        state: PopReader<'_>,
        request: &SelectQuery<'_>,
        selection: &mut Selection,
    ) {
        let mut positions = Vec::new();
        for candidate in state.candidates(state.positions_for_attempt(request.attempt_hash)) {
            let Candidate { queue_id, offset, status, .. } = candidate;
            let first = state.with_cursor(queue_id, QueueCursor::commit_offset);
            let in_order =
                first.is_some_and(|head| head == offset || positions.contains(&(queue_id, head)));
            // An offset reset deletes deliveries but can leave their positions listed under the
            // attempt id. Such a position has the status `None`.
            if status == DeliveryStatus::None || !in_order || self.busy.contains_key(&queue_id) {
                continue;
            }
            positions.push((queue_id, offset));
            if let Some(Some(entry)) = request.index_cache.entry(&mut selection.misses, &candidate)
            {
                selection.add_reread((queue_id, offset), entry);
            }
        }
    }

    /// Marks all of the client's lite topics as ready if a full scan is due.
    fn mark_all_ready_if_due(&mut self, state: &SharedState, request: &SelectQuery<'_>) {
        let member = self.by_client.entry(request.client_id.to_owned()).or_default();
        let age = member.last_full_scan.map_or(Duration::MAX, |at| at.elapsed());
        let state = state.read();
        let Some(consumer) = state.consumer_states.get(&request.ids) else { return };
        let Some(subscribed) = consumer.lite.subscriptions(request.client_id) else { return };
        if is_full_scan_due(consumer, age, request.now) {
            member.ready.clone_from(subscribed);
            member.last_full_scan = Some(Instant::now());
        }
    }

    fn select(
        &mut self,
        state: &SharedState,
        request: &SelectQuery<'_>,
        selection: &mut Selection,
    ) {
        self.mark_all_ready_if_due(state, request);
        let mut uncached = Vec::new();
        while let Some(deliverable) = self.next(state, request) {
            let queue_id = deliverable.queue_id;
            if !select_deliverable(request.receivable(state), request, deliverable, selection) {
                uncached.push(queue_id);
            }
            // Some clients process a response sequentially, so a failing message would block other
            // lite topics in the same response.
            let has_lite_topic = !selection.queues.is_empty() || !uncached.is_empty();
            let should_stop = selection.is_full(request) || uncached.len() >= request.count;
            if should_stop || (request.one_lite_topic && has_lite_topic) {
                break;
            }
        }
        if let Some(member) = self.by_client.get_mut(request.client_id) {
            // Resume at the lite topics whose index entries were not cached. The caller reads those
            // entries before the next selection.
            member.first = uncached.first().copied().unwrap_or(member.first);
            member.ready.extend(uncached);
            selection.has_more |= !member.ready.is_empty();
        }
    }

    /// Returns the deliverable messages of the client's next ready lite topic.
    fn next(&mut self, state: &SharedState, request: &SelectQuery<'_>) -> Option<Deliverable> {
        let Self { by_client, busy, shared } = self;
        let member = by_client.entry(request.client_id.to_owned()).or_default();
        loop {
            let state = state.read();
            let topic = state.topics.get(&request.ids.topic)?;
            let consumer = state.consumer_states.get(&request.ids)?;
            let subscribed = consumer.lite.subscriptions(request.client_id)?;
            loop {
                let queue_id = member.next()?;
                if let Some(shared) = shared.get_mut(&queue_id) {
                    shared.unnotified.insert(request.client_id.into());
                }
                if let Some(waiting) = busy.get_mut(&queue_id) {
                    waiting.insert(request.client_id.to_owned());
                } else if subscribed.contains(&queue_id)
                    && let Some(deliverable) = Deliverable::find(topic, consumer, queue_id, request)
                {
                    return Some(deliverable);
                }
                if state.should_yield() {
                    break;
                }
            }
        }
    }
}

/// Returns whether a full scan of a client's subscriptions is due, given that the last one was
/// `age` ago.
fn is_full_scan_due(consumer: &ConsumerState, age: Duration, now: LogTime) -> bool {
    let since = now.saturating_sub(FULL_SCAN_INTERVAL.as_millis() as u64);
    let from = |time| (time, QueueId(0), QueueOffset(0));
    let expired = || consumer.unowned(.., from(since)..from(now + 1)).next();
    age >= FULL_SCAN_INTERVAL || (age >= EXPIRED_SCAN_INTERVAL && expired().is_some())
}

/// The deliverable messages of one lite topic: either expired deliveries, starting with the oldest,
/// or new messages.
struct Deliverable {
    queue_id: QueueId,
    redeliveries: Vec<QueueOffset>,
    new: Range<QueueOffset>,
}

impl Deliverable {
    fn find(
        topic: &Topic,
        consumer: &ConsumerState,
        queue_id: QueueId,
        request: &SelectQuery<'_>,
    ) -> Option<Self> {
        let cursor = consumer.cursor(queue_id)?;
        let queue = topic.queue(queue_id)?;
        let is_deliverable = |delivery: &Delivery| {
            DeliveryStatus::from_delivery(delivery, request.now, request.max_attempts)
                != DeliveryStatus::Inflight
        };
        let redeliveries =
            cursor.inflight.iter().take_while(|(_, delivery)| is_deliverable(delivery));
        let redeliveries: Vec<_> =
            redeliveries.take(request.count).map(|(offset, _)| *offset).collect();
        let new = if cursor.inflight.is_empty() {
            cursor.next_offset.max(queue.min)..queue.max
        } else {
            Range::default()
        };
        let has_messages =
            !redeliveries.is_empty() || request.may_add_deliveries && !new.is_empty();
        has_messages.then_some(Self { queue_id, redeliveries, new })
    }
}

/// Selects the deliverable messages of one lite topic. Returns `false` if nothing could be selected
/// because its index entries must first be read from the state store.
fn select_deliverable(
    state: PopReader<'_>,
    request: &SelectQuery<'_>,
    deliverable: Deliverable,
    selection: &mut Selection,
) -> bool {
    let Deliverable { queue_id, redeliveries, new } = deliverable;
    let candidates = state.candidates(redeliveries.iter().map(|offset| (queue_id, *offset)));
    // Look up every entry before returning, so that all misses are read in one batch.
    let entries: Vec<_> = candidates
        .map(|candidate| request.index_cache.entry(&mut selection.misses, &candidate))
        .collect();
    if entries.iter().any(Option::is_none) {
        return false;
    }
    for (offset, entry) in redeliveries.into_iter().zip(entries) {
        let Some(entry) = entry.flatten() else { return true };
        if selection.is_full(request) {
            return true;
        }
        selection.add_redelivery((queue_id, offset), entry);
    }
    if new.is_empty() {
        return true;
    }
    let mut queue_pop = wire::QueuePop {
        queue_id: queue_id.get(),
        from_offset: new.start.get(),
        next_offset: new.end.get(),
        ..Default::default()
    };
    let cached = request.index_cache.new_entries(queue_id, new.start, None);
    for Candidate { offset, entry, .. } in new_candidates(state, queue_id, new.clone(), cached) {
        if entry.is_none() {
            selection.misses.push(CacheMiss::New(queue_id, new.clone(), 0));
        }
        let entry = match entry {
            Some(entry) if !selection.is_full(request) => entry,
            _ => {
                queue_pop.next_offset = offset.get();
                break;
            }
        };
        queue_pop.taken.push(offset.get());
        queue_pop.taken_message_groups.push(entry.message_group_hash);
        selection.add((queue_id, offset), entry);
    }
    let has_advanced = queue_pop.next_offset() > new.start;
    if has_advanced {
        selection.queues.insert(queue_id, queue_pop);
    }
    has_advanced
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use raftmq_proto::ids::{GroupId, TopicId};

    use super::*;
    use crate::dispatch::{FilterResults, IndexCache};
    use raftmq_filter::Filter;
    use raftmq_state::{ConsumerStates, LiteTopics, Queue};

    #[test]
    fn ready_lite_topics_are_polled_round_robin() {
        let mut member = Member::default();
        member.ready.extend([3, 5, 7].map(QueueId));
        assert_eq!(member.next(), Some(QueueId(3)));
        member.ready.insert(QueueId(3));
        assert_eq!(
            (member.next(), member.next(), member.next()),
            (Some(QueueId(5)), Some(QueueId(7)), Some(QueueId(3)))
        );
        assert_eq!(member.next(), None);
    }

    #[test]
    fn owned_deliveries_are_not_redelivered_until_abandoned() {
        let ids = GroupTopic::new(GroupId(1), TopicId(2));
        let filter_results = FilterResults::default();
        let index_cache = IndexCache::default();
        let request = SelectQuery {
            ids,
            filter: &Filter::All,
            filter_hash: 0,
            count: 1,
            now: LogTime(50_000),
            visible_at: LogTime(80_000),
            client_id: "another",
            holder: &crate::dispatch::Holder::Renewed,
            is_fallback: false,
            competitor_count: 0,
            share: usize::MAX,
            max_attempts: 2,
            fifo: true,
            attempt_hash: 0,
            priority_levels: None,
            one_lite_topic: true,
            one_per_message_group: false,
            may_add_deliveries: true,
            is_claimed: false,
            is_exhaustive: false,
            filter_results: &filter_results,
            index_cache: &index_cache,
        };
        let record = wire::TopicRecord::default().into();
        let queues = vec![Queue::default()];
        let topic = Topic {
            record,
            queues,
            lite: LiteTopics::default(),
            incoming: Vec::new(),
            move_role: Default::default(),
            queued_bytes: 0,
            pending_bytes: 0,
            pending_count: 0,
        };
        let is_deliverable = |abandoned| {
            let record = wire::InflightRecord {
                attempt: 1,
                // The invisible time expired long ago, as after a restart.
                visible_at_ms: 1,
                renew_client_id: "owner".to_owned(),
                abandoned,
                ..Default::default()
            };
            let mut all = ConsumerStates::default();
            all.get_or_insert(ids);
            all.insert_delivery(ids, QueueId(0), QueueOffset(0), record.into());
            Deliverable::find(&topic, all.get(&ids).unwrap(), QueueId(0), &request).is_some()
        };
        assert_eq!([false, true].map(is_deliverable), [false, true]);
    }

    #[test]
    fn full_scan_runs_early_when_a_wakeup_may_have_been_missed() {
        let ids = GroupTopic::new(GroupId(1), TopicId(2));
        let mut all = ConsumerStates::default();
        all.get_or_insert(ids);
        let record =
            wire::InflightRecord { attempt: 1, visible_at_ms: 50_000, ..Default::default() };
        all.insert_delivery(ids, QueueId(0), QueueOffset(0), record.into());
        let consumer = all.get(&ids).unwrap();
        let is_due =
            |age_s, now_ms| is_full_scan_due(consumer, Duration::from_secs(age_s), LogTime(now_ms));
        // Check before the delivery expires, when it expires, and after a regular full scan must
        // have covered it.
        assert_eq!([49_999, 50_000, 60_001].map(|now_ms| is_due(1, now_ms)), [false, true, false]);
        assert!(!is_due(0, 50_000) && is_due(10, 49_999));
    }

    #[test]
    fn message_wakes_one_subscriber_which_can_forward_the_wakeup() {
        let selector = Arc::<LiteSelector>::default();
        let ids = GroupTopic::new(GroupId(1), TopicId(2));
        let state = SharedState::default();
        let client_ids = ["a", "b", "c"];
        let mut changed = state.write();
        changed.consumer_states.get_or_insert(ids);
        for client_id in client_ids {
            changed.consumer_states.subscribe_lite(ids, client_id, QueueId(9));
        }
        drop(changed);
        let waiters = client_ids.map(|client_id| LiteWaiter::register(selector.clone(), client_id));
        let woken =
            || waiters.each_ref().map(|waiter| waiter.notifier.notified().now_or_never().is_some());
        waiters.iter().for_each(|waiter| waiter.set_waiting(true));
        selector.notify_ready(&state, ids, QueueId(9));
        assert_eq!(woken(), [true, false, false]);
        selector.forward_wakeups("a");
        assert_eq!(woken(), [false, true, false]);
        waiters.iter().for_each(|waiter| waiter.set_waiting(false));
        selector.notify_ready(&state, ids, QueueId(9));
        assert_eq!(woken(), [false, false, true], "the other subscribers were already notified");
    }

    #[test]
    fn subscribers_are_woken_and_inactive_clients_are_removed() {
        let selector = Arc::<LiteSelector>::default();
        let ids = GroupTopic::new(GroupId(1), TopicId(2));
        let state = SharedState::default();
        let mut changed = state.write();
        changed.consumer_states.get_or_insert(ids);
        changed.consumer_states.subscribe_lite(ids, "a", QueueId(9));
        drop(changed);
        drop(LiteWaiter::register(selector.clone(), "a"));
        drop(LiteWaiter::register(selector.clone(), "b"));
        let waiting = LiteWaiter::register(selector.clone(), "c");
        selector.notify_ready(&state, ids, QueueId(9));
        assert!(selector.0.lock().by_client["a"].ready.contains(&QueueId(9)));
        assert!(selector.0.lock().by_client["b"].ready.is_empty());
        selector.remove_inactive(&state, ids);
        let mut remaining: Vec<_> = selector.0.lock().by_client.keys().cloned().collect();
        remaining.sort();
        assert_eq!(remaining, ["a", "c"]);
        drop(waiting);
        selector.remove_inactive(&SharedState::default(), ids);
        assert!(selector.0.lock().by_client.is_empty());
    }
}

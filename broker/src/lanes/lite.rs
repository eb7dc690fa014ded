//! Message selection for lite topics, which are named queues inside a parent topic.
//!
//! A member receives only from the lite topics that it subscribes to. It may subscribe to
//! thousands, so they are not scanned for each message. Instead, an event on a lite topic marks it
//! as ready for a member, and the member polls its ready lite topics round-robin. Only one
//! subscriber can get the next messages of a lite topic, so only one waiting subscriber is woken.
//!
//! Invariants:
//!
//! - The messages of a lite topic are delivered in order, and no further ones are delivered while
//!   any is in flight.
//! - A lite topic has at most one pending pop. Pops of different lite topics may overlap.
//! - A shared lite topic is marked as ready for every subscriber that is not in
//!   [`Shared::unaware`].
//!
//! Lock order: the dispatcher's member table first, then the state.

use std::collections::BTreeSet;
use std::collections::HashMap;
use std::collections::HashSet;
use std::ops::Bound;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;
use tokio::sync::Notify;

use super::known::Unread;
use super::known::new_candidates;
use super::lane::Choice;
use super::lane::Lane;
use super::lane::submit;
use super::select::Request;
use super::select::Selection;
use crate::log::proposer::Slot;
use crate::state::Candidate;
use crate::state::Consumption;
use crate::state::Delivery;
use crate::state::Progress;
use crate::state::Receivable;
use crate::state::SharedState;
use crate::state::Status;
use crate::state::Topic;
use raftmq_env::sync::Mutex;

/// The interval between full scans of a client's subscriptions. Between scans, events on its lite
/// topics wake the client.
const LOOK_AT_ALL_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between full scans while deliveries are expiring. If many expire at once, not every
/// eligible subscriber is woken.
const LOOK_FOR_RETURNED_INTERVAL: Duration = Duration::from_secs(1);

/// A dispatcher's state for the lite topics of its parent topic.
#[derive(Default)]
pub(super) struct LiteLane(Mutex<Members>);

#[derive(Default)]
struct Members {
    by_client: HashMap<String, Member>,
    /// The lite topics that have a pending pop, each with the client that submitted it and the
    /// clients that have polled the lite topic since.
    busy: HashMap<u32, HashSet<String>>,
    shared: HashMap<u32, Shared>,
}

/// A lite topic with several subscribers.
#[derive(Default)]
struct Shared {
    subscriber_count: usize,
    /// The subscribers that have polled the lite topic since it was last marked as ready for them.
    unaware: BTreeSet<Arc<str>>,
    /// The subscriber that was notified last.
    last: Option<Arc<str>>,
}

impl Shared {
    /// Removes and returns the next subscriber to notify, in round-robin order.
    fn next(&mut self) -> Option<Arc<str>> {
        let from = self.last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let after = self.unaware.range::<Arc<str>, _>((from, Bound::Unbounded)).next();
        let next = after.or_else(|| self.unaware.first()).cloned()?;
        self.unaware.remove(&next);
        self.last = Some(next.clone());
        Some(next)
    }
}

/// A client that receives from lite topics.
#[derive(Default)]
struct Member {
    /// The lite topics that may have messages for this client.
    ready: BTreeSet<u32>,
    /// The queue id at which polling resumes. It rotates for fairness.
    first: u32,
    /// The time of the last full scan of the client's subscriptions.
    looked_at_all: Option<Instant>,
    /// Wakes the client's receive requests. Each request holds a strong reference, and also a weak
    /// one while it waits for messages.
    woken: Arc<Notify>,
    /// Lite topics for which this client is the only subscriber that was woken.
    woken_for: BTreeSet<u32>,
}

impl Member {
    /// Removes and returns the next ready lite topic, in round-robin order.
    fn next(&mut self) -> Option<u32> {
        let next = self.ready.range(self.first..).next().or_else(|| self.ready.first()).copied()?;
        self.ready.remove(&next);
        self.first = next.wrapping_add(1);
        Some(next)
    }
}

impl LiteLane {
    /// Returns the notifier that wakes this client's receive requests.
    pub(super) fn woken(&self, client_id: &str) -> Arc<Notify> {
        let mut members = self.0.lock();
        if let Some(member) = members.by_client.get(client_id) {
            return member.woken.clone();
        }
        members.by_client.entry(client_id.to_owned()).or_default().woken.clone()
    }

    /// Wakes a subscriber of a lite topic that may have deliverable messages.
    pub(super) fn arrived(&self, state: &SharedState, ids: (u32, u32), queue_id: u32) {
        let mut members = self.0.lock();
        let subscriber_count = {
            let state = state.read();
            let Some(consumption) = state.consumptions.get(&ids) else { return };
            let subscriber_count = consumption.lite.subscriber_count(queue_id);
            let shared = members.shared.entry(queue_id).or_default();
            if shared.subscriber_count != subscriber_count {
                // The subscribers changed and it is unknown which have polled, so treat all as not
                // notified.
                shared.subscriber_count = subscriber_count;
                shared.unaware = consumption.lite.subscribers(queue_id).cloned().collect();
            }
            subscriber_count
        };
        members.wake_one(queue_id);
        if subscriber_count <= 1 {
            members.shared.remove(&queue_id);
        }
    }

    /// Releases these lite topics after their pop has completed, and wakes the clients that waited
    /// for it.
    pub(super) fn decided(&self, queue_ids: &[u32]) {
        let Members { by_client, busy, .. } = &mut *self.0.lock();
        for queue_id in queue_ids {
            for client_id in busy.remove(queue_id).into_iter().flatten() {
                if let Some(member) = by_client.get_mut(&client_id) {
                    member.ready.insert(*queue_id);
                    member.woken.notify_one();
                }
            }
        }
    }

    /// Removes clients that have neither subscriptions nor an active receive request.
    pub(super) fn forget_gone(&self, state: &SharedState, ids: (u32, u32)) {
        let receives = |member: &Member| Arc::strong_count(&member.woken) > 1;
        let idle = {
            let members = self.0.lock();
            let idle = members.by_client.iter().filter(|(_, member)| !receives(member));
            Vec::from_iter(idle.map(|(client_id, _)| client_id.clone()))
        };
        // Search without the member lock, which receive requests need.
        let gone = state.find_all(&idle, |state, client_id| {
            let consumption = state.consumptions.get(&ids);
            let subscribes = consumption.is_some_and(|it| it.lite.of_client(client_id).is_some());
            (!subscribes).then(|| client_id.clone())
        });
        let by_client = &mut self.0.lock().by_client;
        for client_id in gone {
            // Removal is safe even if the client has subscribed again, because a new member starts
            // with a full scan.
            if by_client.get(&client_id).is_some_and(|member| !receives(member)) {
                by_client.remove(&client_id);
            }
        }
    }
}

impl Lane {
    /// Selects messages from the client's lite topics and submits their pop, like [`Lane::choose`].
    pub(crate) fn choose_lite(
        &self,
        state: &SharedState,
        request: &Request<'_>,
        slot: Slot,
    ) -> Choice {
        let mut members = self.lite.0.lock();
        let mut selection = Selection::default();
        members.select_reread(request.receivable(state), request, &mut selection);
        if !selection.unread.is_empty() {
            return Choice::Unread(slot, selection.unread);
        }
        if selection.queues.is_empty() {
            members.select(state, request, &mut selection);
        }
        if selection.queues.is_empty() && !selection.unread.is_empty() {
            return Choice::Unread(slot, selection.unread);
        }
        members.pass_on(request.client_id);
        if selection.queues.is_empty() {
            return Choice::Nothing;
        }
        // Submit under the lock, so that a lite topic is busy exactly while its pop is pending.
        let pending = submit(selection, request, slot);
        let own = || HashSet::from([request.client_id.to_owned()]);
        let queue_ids = pending.reservation.queue_ids.iter();
        members.busy.extend(queue_ids.map(|queue_id| (*queue_id, own())));
        Choice::Made(pending)
    }

    /// Wakes another subscriber of each lite topic that this client was woken for but cannot
    /// receive from now.
    pub(crate) fn pass_on_lite(&self, client_id: &str) {
        self.lite.0.lock().pass_on(client_id);
    }
}

impl Members {
    /// Marks a lite topic as ready for one subscriber after another, and stops at the first one
    /// that is waiting for messages.
    fn wake_one(&mut self, queue_id: u32) {
        let Some(shared) = self.shared.get_mut(&queue_id) else { return };
        while let Some(client_id) = shared.next() {
            let Some(member) = self.by_client.get_mut(&*client_id) else { continue };
            member.ready.insert(queue_id);
            member.woken.notify_one();
            if Arc::weak_count(&member.woken) > 0 {
                member.woken_for.insert(queue_id);
                break;
            }
        }
    }

    /// Wakes another subscriber of each lite topic that only this client was woken for and that it
    /// has not polled.
    fn pass_on(&mut self, client_id: &str) {
        let Some(member) = self.by_client.get_mut(client_id) else { return };
        let left = &std::mem::take(&mut member.woken_for) & &member.ready;
        left.into_iter().for_each(|queue_id| self.wake_one(queue_id));
    }

    /// Selects the messages of an earlier request with the same attempt id, whose response was
    /// lost.
    fn select_reread(
        &self,
        state: Receivable<'_>,
        request: &Request<'_>,
        selection: &mut Selection,
    ) {
        let mut positions = Vec::new();
        for candidate in state.candidates(state.of_attempt(request.attempt_hash)) {
            let Candidate { queue_id, offset, status, .. } = candidate;
            let first = state.of_queue(queue_id, Progress::commit_offset);
            let in_order =
                first.is_some_and(|it| it == offset || positions.contains(&(queue_id, it)));
            // A position without a delivery is a stale entry that an offset reset left behind.
            if status == Status::None || !in_order || self.busy.contains_key(&queue_id) {
                continue;
            }
            positions.push((queue_id, offset));
            if let Some(entry) = request.known.entry(&mut selection.unread, &candidate).flatten() {
                selection.add_reread(queue_id, offset, entry);
            }
        }
    }

    /// Marks all of the client's lite topics as ready if a full scan is due.
    fn look_at_all(&mut self, state: &SharedState, request: &Request<'_>) {
        let member = self.by_client.entry(request.client_id.to_owned()).or_default();
        let age = member.looked_at_all.map_or(Duration::MAX, |at| at.elapsed());
        let state = state.read();
        let Some(consumption) = state.consumptions.get(&request.ids) else { return };
        let Some(subscribed) = consumption.lite.of_client(request.client_id) else { return };
        if looks_at_all(consumption, age, request.now_ms) {
            member.ready.clone_from(subscribed);
            member.looked_at_all = Some(Instant::now());
        }
    }

    fn select(&mut self, state: &SharedState, request: &Request<'_>, selection: &mut Selection) {
        self.look_at_all(state, request);
        let mut unread = Vec::new();
        while let Some(part) = self.next(state, request) {
            let queue_id = part.queue_id;
            if !select_of(request.receivable(state), request, part, selection) {
                unread.push(queue_id);
            }
            // Some clients process a response sequentially, so a failing message would block other
            // lite topics in the same response.
            let is_one = !selection.queues.is_empty() || !unread.is_empty();
            let is_enough = selection.is_full(request) || unread.len() >= request.count;
            if is_enough || (request.one_lite_topic && is_one) {
                break;
            }
        }
        if let Some(member) = self.by_client.get_mut(request.client_id) {
            // The next selection starts with the lite topics whose index entries must be read
            // first.
            member.first = unread.first().copied().unwrap_or(member.first);
            member.ready.extend(unread);
            selection.more |= !member.ready.is_empty();
        }
    }

    /// Returns the deliverable messages of the client's next ready lite topic.
    fn next(&mut self, state: &SharedState, request: &Request<'_>) -> Option<Part> {
        let Self { by_client, busy, shared } = self;
        let member = by_client.entry(request.client_id.to_owned()).or_default();
        loop {
            let state = state.read();
            let topic = state.topics.get(&request.ids.1)?;
            let consumption = state.consumptions.get(&request.ids)?;
            let subscribed = consumption.lite.of_client(request.client_id)?;
            loop {
                let queue_id = member.next()?;
                if let Some(shared) = shared.get_mut(&queue_id) {
                    shared.unaware.insert(request.client_id.into());
                }
                if let Some(waiting) = busy.get_mut(&queue_id) {
                    waiting.insert(request.client_id.to_owned());
                } else if subscribed.contains(&queue_id)
                    && let Some(part) = Part::of(topic, consumption, queue_id, request)
                {
                    return Some(part);
                }
                if state.is_enough() {
                    break;
                }
            }
        }
    }
}

/// Returns whether a full scan of a client's subscriptions is due, given that the last one was
/// `age` ago.
fn looks_at_all(consumption: &Consumption, age: Duration, now_ms: u64) -> bool {
    let since_ms = now_ms.saturating_sub(LOOK_AT_ALL_INTERVAL.as_millis() as u64);
    let returned = || consumption.free(.., (since_ms, 0, 0)..(now_ms + 1, 0, 0)).next();
    age >= LOOK_AT_ALL_INTERVAL || (age >= LOOK_FOR_RETURNED_INTERVAL && returned().is_some())
}

/// The deliverable messages of one lite topic: either expired deliveries, starting with the oldest,
/// or new messages.
struct Part {
    queue_id: u32,
    again: Vec<u64>,
    new: Range<u64>,
}

impl Part {
    fn of(
        topic: &Topic,
        consumption: &Consumption,
        queue_id: u32,
        request: &Request<'_>,
    ) -> Option<Self> {
        let (progress, queue) = (consumption.progress(queue_id)?, topic.queue(queue_id)?);
        let may_go =
            |it: &Delivery| Status::of(it, request.now_ms, request.max_attempts) != Status::Out;
        let again = progress.inflight.iter().take_while(|(_, delivery)| may_go(delivery));
        let again = Vec::from_iter(again.take(request.count).map(|(offset, _)| *offset));
        let new = match progress.inflight.is_empty() {
            true => progress.next_offset.max(queue.min)..queue.max,
            false => 0..0,
        };
        (!again.is_empty() || !new.is_empty()).then_some(Self { queue_id, again, new })
    }
}

/// Selects the deliverable messages of one lite topic. Returns `false` if its index entries must be
/// read first.
fn select_of(
    state: Receivable<'_>,
    request: &Request<'_>,
    part: Part,
    selection: &mut Selection,
) -> bool {
    let Part { queue_id, again, new } = part;
    let candidates = state.candidates(again.iter().map(|offset| (queue_id, *offset)));
    // Look up every entry before returning, so that all misses are read in one batch.
    let entries =
        Vec::from_iter(candidates.map(|it| request.known.entry(&mut selection.unread, &it)));
    if entries.iter().any(Option::is_none) {
        return false;
    }
    for (offset, entry) in again.into_iter().zip(entries) {
        let entry = entry.flatten().filter(|_| !selection.is_full(request));
        let Some(entry) = entry else { return true };
        selection.add_again(queue_id, offset, entry);
    }
    if new.is_empty() {
        return true;
    }
    let mut part = wire::QueueCheckout {
        queue_id,
        from_offset: new.start,
        next_offset: new.end,
        ..Default::default()
    };
    let read = request.known.read_entries(queue_id, new.start, None);
    for Candidate { offset, entry, .. } in new_candidates(state, queue_id, new.clone(), read) {
        if entry.is_none() {
            selection.unread.push(Unread::New(queue_id, new.clone(), 0));
        }
        let Some(entry) = entry.filter(|_| !selection.is_full(request)) else {
            part.next_offset = offset;
            break;
        };
        part.taken.push(offset);
        part.taken_message_groups.push(entry.message_group_hash);
        selection.add(queue_id, offset, entry);
    }
    let is_read = part.next_offset > new.start;
    if is_read {
        selection.queues.insert(queue_id, part);
    }
    is_read
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;
    use crate::lanes::Filter;
    use crate::lanes::Judged;
    use crate::lanes::Known;
    use crate::state::Consumptions;
    use crate::state::LiteTopics;
    use crate::state::Queue;

    #[test]
    fn lite_topics_are_looked_at_in_turn() {
        let mut member = Member::default();
        member.ready.extend([3, 5, 7]);
        assert_eq!(member.next(), Some(3));
        member.ready.insert(3);
        assert_eq!((member.next(), member.next(), member.next()), (Some(5), Some(7), Some(3)));
        assert_eq!(member.next(), None);
    }

    #[test]
    fn what_is_kept_for_a_client_goes_to_nobody_until_that_client_is_gone() {
        let (ids, judged, known) = ((1, 2), Judged::default(), Known::default());
        let request = Request {
            ids,
            filter: &Filter::All,
            filter_hash: 0,
            count: 1,
            now_ms: 50_000,
            visible_at_ms: 80_000,
            client_id: "another",
            renew: true,
            max_attempts: 2,
            fifo: true,
            attempt_hash: 0,
            by_priority: false,
            one_lite_topic: true,
            one_per_message_group: false,
            judged: &judged,
            known: &known,
        };
        let (record, queues) = (wire::TopicRecord::default().into(), vec![Queue::default()]);
        let topic = Topic { record, queues, lite: LiteTopics::default(), moved_to: 0 };
        let may_go = |abandoned| {
            let record = wire::InflightRecord {
                attempt: 1,
                // The invisible time expired long ago, as after a restart.
                visible_at_ms: 1,
                renew_client_id: "owner".to_owned(),
                abandoned,
                ..Default::default()
            };
            let mut all = Consumptions::default();
            all.get_or_insert(ids);
            all.insert_delivery(ids, 0, 0, record.into());
            Part::of(&topic, all.get(&ids).unwrap(), 0, &request).is_some()
        };
        assert_eq!([false, true].map(may_go), [false, true]);
    }

    #[test]
    fn who_waits_for_thousands_of_lite_topics_looks_at_all_when_it_may_have_missed_one() {
        let (ids, mut all) = ((1, 2), Consumptions::default());
        all.get_or_insert(ids);
        let record =
            wire::InflightRecord { attempt: 1, visible_at_ms: 50_000, ..Default::default() };
        all.insert_delivery(ids, 0, 0, record.into());
        let consumption = all.get(&ids).unwrap();
        let looks = |age_s, now_ms| looks_at_all(consumption, Duration::from_secs(age_s), now_ms);
        // Check before the delivery expires, when it expires, and after a regular full scan must
        // have covered it.
        assert_eq!([49_999, 50_000, 60_001].map(|now_ms| looks(1, now_ms)), [false, true, false]);
        assert!(!looks(0, 50_000) && looks(10, 49_999));
    }

    #[test]
    fn one_subscriber_is_woken_for_a_message_and_the_next_if_that_one_cannot_take_it() {
        let (lane, ids, state) = (LiteLane::default(), (1, 2), SharedState::default());
        let client_ids = ["a", "b", "c"];
        let mut changed = state.write();
        changed.consumptions.get_or_insert(ids);
        for client_id in client_ids {
            changed.consumptions.subscribe_lite(ids, client_id, 9);
        }
        drop(changed);
        let receives = client_ids.map(|client_id| lane.woken(client_id));
        let woken = || receives.each_ref().map(|it| it.notified().now_or_never().is_some());
        let waiting = receives.each_ref().map(Arc::downgrade);
        lane.arrived(&state, ids, 9);
        assert_eq!(woken(), [true, false, false]);
        lane.0.lock().pass_on("a");
        assert_eq!(woken(), [false, true, false]);
        drop(waiting);
        lane.arrived(&state, ids, 9);
        assert_eq!(woken(), [false, false, true], "the other subscribers were already notified");
    }

    #[test]
    fn subscribers_are_woken_and_the_gone_forgotten() {
        let lane = LiteLane::default();
        let (ids, state) = ((1, 2), SharedState::default());
        let mut changed = state.write();
        changed.consumptions.get_or_insert(ids);
        changed.consumptions.subscribe_lite(ids, "a", 9);
        drop(changed);
        drop(lane.woken("a"));
        drop(lane.woken("b"));
        let waiting = lane.woken("c");
        lane.arrived(&state, ids, 9);
        assert!(lane.0.lock().by_client["a"].ready.contains(&9));
        assert!(lane.0.lock().by_client["b"].ready.is_empty());
        lane.forget_gone(&state, ids);
        let mut known: Vec<_> = lane.0.lock().by_client.keys().cloned().collect();
        known.sort();
        assert_eq!(known, ["a", "c"]);
        drop(waiting);
        lane.forget_gone(&SharedState::default(), ids);
        assert!(lane.0.lock().by_client.is_empty());
    }
}

//! A lane: the leader's view of one consumer group in one topic, in which it chooses who gets what.
//!
//! Choosing works on small copies of the state (`state::receivable`), and reads nothing from the disk. The choice becomes a checkout command, and only what its
//! outcome grants is delivered. Until then what was chosen is reserved, so that concurrent receives
//! choose different messages and several checkouts can be under way.
//!
//! Lock order: `reservations` first, then the state.
//!
//! Invariants: checkouts of a lane are submitted in the order in which offsets were reserved; after an
//! outcome that does not match, nothing new is reserved in the queues whose cursors it was to move until the outcomes
//! of all such checkouts are in, and then choosing begins again at the replicated cursor. Lanes live as long as a
//! leadership.
//!
//! In a FIFO group one checkout is under way at a time in each queue: a message group lies in one queue.
//!
//! Not here: which messages a receive gets (`select`), and lite topics (`lite`).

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

/// Receives that may wait for messages of one group in one topic. More consumers than that gain
/// nothing, and each costs a look now and then.
pub(crate) const WAITING_MAX: usize = 1024;
/// Index entries that all lanes together keep for their next receives; each takes about 100 bytes.
const AHEAD_MAX: usize = 131_072;
/// Deliveries that wait for their first renewal; each takes 48 bytes. The oldest make room for others, and are renewed when
/// their time is nearly over.
const ARRIVED_MAX: usize = 65_536;
/// Confirmed deliveries that a clean-up looks at in one step: receives wait for their lock.
const CONFIRMED_STEP: usize = 1024;
/// Bytes of the long filters of all lanes. Every node keeps them, and the leader several times.
const FILTER_BYTES_MAX: usize = 64 << 20;

/// One consumer group in one topic.
pub(crate) struct Lane {
    reservations: Mutex<Reservations>,
    arrived: Mutex<Vec<Waiters>>,
    pub(super) lite: LiteLane,
    waiting: Arc<Semaphore>,
    /// Held by the one receive that reads index entries: the others want the same, and look again when it has chosen. In a
    /// group of classic consumers, held by the member that stores where the group begins.
    pub(crate) reading: Semaphore,
    /// Deliveries that went to their client in this leadership: nonce by (queue id, offset).
    confirmed: Mutex<BTreeMap<(u32, u64), u64>>,
    filters: Mutex<Filters>,
    /// For the one receive or pull that looks at properties of messages, see [`Lanes::turn_to_judge`].
    pub(crate) judging: Arc<Semaphore>,
}

/// The receives with one subscription that wait for messages.
struct Waiters {
    subscription: wire::Subscription,
    /// Wakes one of them.
    woken: Arc<Notify>,
    /// When one of them last looked without being woken.
    looked: Option<Instant>,
}

impl Waiters {
    fn is_used(&self) -> bool {
        Arc::strong_count(&self.woken) > 1
    }
}

/// Bytes of a subscription that count for [`FILTER_BYTES_MAX`].
pub(crate) fn long_bytes(subscription: &wire::Subscription) -> usize {
    Some(subscription.expression.len()).filter(|bytes| *bytes > SHORT_BYTES_MAX).unwrap_or(0)
}

/// Filters of the group's subscriptions, and when somebody last received or had messages with them.
#[derive(Default)]
struct Filters {
    known: Vec<Known>,
    /// As of which change of the subscriptions.
    changed_at: Option<u64>,
}

impl Filters {
    /// Catches up with the group's subscriptions, which last changed at `changed_at`.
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

/// A subscription of the group.
struct Known {
    subscription: wire::Subscription,
    /// None: it no longer parses, and wants nothing.
    filter: Option<Filter>,
    seen: Instant,
}

/// All lanes of a leadership.
pub struct Lanes {
    lanes: Mutex<Leading>,
    /// Who looks at properties of messages: see [`Self::turn_to_judge`].
    judging: Arc<Semaphore>,
    /// Room for index entries, see [`Self::keep_ahead`].
    ahead: Arc<Semaphore>,
    /// Deliveries that went to their client, and when, the oldest first: see [`Self::take_arrived`]. While another node
    /// leads, those that went through this one: the next leader may not know.
    arrived: Mutex<VecDeque<(Instant, wire::Receipt)>>,
    /// Sum of [`long_bytes`] over all subscriptions, while this node leads. Each clean-up counts it again.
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
    /// By topic id and group id.
    by_topic: HashMap<u32, HashMap<u32, Arc<Lane>>>,
}

impl Lanes {
    /// The lane of (group, topic) in the leadership of `term`, or in a later one: who still asks for an earlier one is
    /// about to end.
    pub(crate) fn lane(&self, term: u64, ids: (u32, u32)) -> Arc<Lane> {
        let mut leading = self.lanes.lock();
        if leading.term < term {
            *leading = Leading { term, by_topic: HashMap::new() };
        }
        let of_topic = leading.by_topic.entry(ids.1).or_default();
        of_topic.entry(ids.0).or_insert_with(|| Arc::new(Lane::new())).clone()
    }

    /// Checks whether there is room for a further subscription.
    ///
    /// # Errors
    /// Its filter is long, and there are too many of those.
    pub(crate) fn check_room(&self, subscription: &wire::Subscription) -> Result<(), Refusal> {
        let bytes = long_bytes(subscription);
        if bytes > 0 && self.filter_bytes.load(Ordering::Relaxed) + bytes > FILTER_BYTES_MAX {
            let (max_bytes, short_bytes) = (FILTER_BYTES_MAX, SHORT_BYTES_MAX);
            return Err(Refusal::over_limit(Limit::FilterBytes { max_bytes, short_bytes }));
        }
        Ok(())
    }

    /// The lanes that receives have used in the leadership of `term`, with their ids.
    pub(crate) fn used(&self, term: u64) -> Vec<((u32, u32), Arc<Lane>)> {
        let topic_ids = Vec::from_iter(self.lanes.lock().by_topic.keys().copied());
        // One by one: sends and receives wait for the lock, and so does `apply`.
        let of_topic = |topic_id: u32| {
            let leading = self.lanes.lock();
            let lanes = leading.by_topic.get(&topic_id).filter(|_| leading.term == term);
            let lanes = lanes.into_iter().flatten();
            Vec::from_iter(lanes.map(|(group_id, lane)| ((*group_id, topic_id), lane.clone())))
        };
        topic_ids.into_iter().flat_map(of_topic).collect()
    }

    /// Waits until a receive or pull of this lane may look at properties of messages. Of each lane one waits with those of
    /// the others, so that a consumer group with very many of them does not delay others; what is quick waits for no other lane.
    /// `of_lane`: the permit of
    /// [`Lane::judging`], if the caller has it already. The work itself has to hold the result, since it continues after the
    /// client has gone.
    pub(crate) async fn turn_to_judge(
        &self,
        lane: &Lane,
        of_lane: Option<OwnedSemaphorePermit>,
        is_quick: bool,
    ) -> Vec<OwnedSemaphorePermit> {
        // An error means that the semaphore was closed, which nobody does.
        let mut turns = Vec::from_iter(of_lane);
        if turns.is_empty() {
            turns.extend(lane.judging.clone().acquire_owned().await);
        }
        if !is_quick {
            turns.extend(self.judging.clone().acquire_owned().await);
        }
        turns
    }

    /// Keeps what a receive read of new messages for the next ones of its lane: as long as there is room.
    pub(crate) fn keep_ahead(&self, lane: &Lane, read: super::known::Known) {
        if read.new.is_empty() {
            return;
        }
        let ahead = &mut lane.reservations.lock().ahead;
        for (queue_id, new) in read.new {
            // What was there makes room.
            ahead.remove(&queue_id);
            if let Ok(room) = self.ahead.clone().try_acquire_many_owned(new.count() as u32) {
                ahead.insert(queue_id, (new, room));
            }
        }
    }

    /// Notes that a delivery went to its client. `term`: that of this node's leadership, if it leads.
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

    /// Deliveries that went to their client within the last `age` and wait for their first renewal, as far as this node
    /// knows.
    pub(crate) fn arrived_within(&self, age: Duration) -> Vec<wire::Receipt> {
        let arrived = self.arrived.lock();
        let lately = arrived.iter().rev().take_while(|(at, _)| at.elapsed() < age);
        lately.map(|(_, receipt)| *receipt).collect()
    }

    /// Looks at up to 16 times `count` deliveries that arrived at least `age` ago, and returns about `count` that are still
    /// kept for their clients and were never renewed. They stay noted until they are: if this node loses its leadership
    /// before, the next leader has to hear of them.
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

    /// Forgets the lane of a group or topic that is gone.
    pub(crate) fn forget(&self, ids: (u32, u32)) {
        let mut leading = self.lanes.lock();
        if let Some(of_topic) = leading.by_topic.get_mut(&ids.1) {
            of_topic.remove(&ids.0);
            if of_topic.is_empty() {
                leading.by_topic.remove(&ids.1);
            }
        }
    }

    /// Wakes receives of every group that consumes one of these topics; `places` are topic id and queue id, by
    /// topic.
    pub(crate) fn wake(&self, places: &[(u32, u32)]) {
        let leading = self.lanes.lock();
        for of_one in places.chunk_by(|one, other| one.0 == other.0) {
            let lanes = leading.by_topic.get(&of_one[0].0).into_iter().flat_map(HashMap::values);
            lanes.for_each(|lane| lane.wake());
        }
    }

    /// Wakes receives of clients that subscribe to one of these lite topics: (topic id, queue id), by topic.
    pub(crate) fn wake_lite(&self, state: &SharedState, lite_topics: &[(u32, u32)]) {
        for of_one in lite_topics.chunk_by(|one, other| one.0 == other.0) {
            let topic_id = of_one[0].0;
            let lanes = self.lanes.lock().by_topic.get(&topic_id).cloned().unwrap_or_default();
            for (group_id, lane) in lanes {
                let ids = (group_id, topic_id);
                // Of very many groups, few subscribe to each.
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

    /// Wakes a receive of this lane, if there is one.
    pub(crate) fn wake_lane(&self, ids: (u32, u32)) {
        let leading = self.lanes.lock();
        if let Some(lane) = leading.by_topic.get(&ids.1).and_then(|lanes| lanes.get(&ids.0)) {
            lane.wake();
        }
    }
}

/// What a choice came to.
pub(crate) enum Choice {
    /// Something was chosen.
    Made(PendingCheckout),
    /// There is nothing.
    Nothing,
    /// Some messages have to be judged first.
    Unjudged(Slot, Unjudged),
    /// Some index entries have to be read first.
    Unread(Slot, Vec<Unread>),
}

/// A checkout on its way, and the index entries of what it asks for.
pub(crate) struct PendingCheckout {
    pub(crate) submitted: Submitted,
    pub(crate) entries: IndexEntries,
    pub(super) reservation: Reservation,
    /// More could have been chosen.
    pub(crate) more: bool,
}

/// Submits the checkout of what was picked.
pub(super) fn submit(selection: Selection, request: &Request<'_>, slot: Slot) -> PendingCheckout {
    let mut queues: Vec<_> = selection.queues.into_values().collect();
    queues.sort_by_key(|queue| queue.queue_id);
    // The order of a message group is that of its queue.
    queues.iter_mut().for_each(|queue| queue.again.sort_unstable());
    let again =
        queues.iter().flat_map(|queue| queue.again.iter().map(|offset| (queue.queue_id, *offset)));
    let moved = queues.iter().filter(|queue| queue.next_offset > queue.from_offset);
    // Without either, the messages of a lost answer become visible again soon and do not block others.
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

    /// Chooses up to `request.count` messages and submits their checkout to `slot`.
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
            // The next choice begins at the same places, and so with what is judged now.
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
        // Under the lock: the log sees checkouts in the order of their reservations.
        let pending = submit(selection, request, slot);
        reservations.begin(&pending.reservation);
        Choice::Made(pending)
    }

    /// What wakes a receive of a client that subscribes to lite topics.
    pub(crate) fn woken_lite(&self, client_id: &str) -> Arc<Notify> {
        self.lite.woken(client_id)
    }

    /// What wakes a receive with this subscription.
    pub(crate) fn woken(&self, subscription: &wire::Subscription) -> Arc<Notify> {
        let mut arrived = self.arrived.lock();
        if let Some(known) = arrived.iter().find(|known| known.subscription == *subscription) {
            return known.woken.clone();
        }
        let (subscription, woken) = (subscription.clone(), Arc::<Notify>::default());
        arrived.push(Waiters { subscription, woken: woken.clone(), looked: None });
        woken
    }

    /// Whether a receive that nothing has woken is to look for messages. A look costs time for each queue, and one in this
    /// `interval` serves all that wait for `woken`.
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

    /// Wakes one waiting receive of each subscription: a message that one does not want may be for another.
    pub(crate) fn wake(&self) {
        let mut arrived = self.arrived.lock();
        arrived.retain(Waiters::is_used);
        arrived.iter().for_each(|waiters| waiters.woken.notify_one());
    }

    /// A place among those that wait here, while it is held.
    ///
    /// # Errors
    /// All are taken.
    pub(crate) fn wait(&self, group: &str, topic: &str) -> Result<OwnedSemaphorePermit, Refusal> {
        self.waiting.clone().try_acquire_owned().map_err(|_| {
            let (group, topic) = (group.to_owned(), topic.to_owned());
            Refusal::over_limit(Limit::WaitingReceives { group, topic, max: WAITING_MAX })
        })
    }

    /// The filters of the group's other subscriptions.
    fn others(&self, state: Receivable<'_>, cursors: &Cursors, own: &Filter) -> Vec<Filter> {
        if cursors.subscription_count <= 1 {
            return Vec::new();
        }
        let mut filters = self.filters.lock();
        filters.update(cursors.subscriptions_at, || state.subscriptions());
        let filters = filters.known.iter().filter_map(|known| known.filter.as_ref());
        filters.filter(|filter| *filter != own).cloned().collect()
    }

    /// Notes the subscriptions of the group, so that they expire although no receive gets as far as choosing.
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

    /// Somebody receives with this subscription.
    pub(crate) fn seen(&self, subscription: &wire::Subscription) {
        let known = &mut self.filters.lock().known;
        if let Some(known) = known.iter_mut().find(|known| known.subscription == *subscription) {
            known.seen = Instant::now();
        }
    }

    /// Subscriptions of the group with which nobody received for so long. Who still works on messages will receive again.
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
        // The lane learns that one has gone when somebody receives.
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

    /// Forgets the filters of subscriptions that have ended. Receives do so, too, but none may come.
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

    /// Forgets deliveries that have ended, and what was read ahead: perhaps no receive needs it any more.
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
                // Another delivery may have been confirmed meanwhile.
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
    /// Waits for the outcome, and takes back what was reserved.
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
            // Who looked meanwhile found it reserved, and waits.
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

    /// Topic 1 with three messages in each of two queues and none in the third, and group 1, which consumes it.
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
        // As after a start.
        node.state.write().recent = RecentIndex::default();
        let newer = NewMessage { queue_id: 2, message_id: "newer".into(), ..NewMessage::default() };
        let send = Command::Send(Send { topic_id: 1, messages: vec![newer] });
        node.proposer.propose(&send).await.unwrap();
        let (lane, mut known) = (Lane::new(), Known::default());
        let Choice::Unread(_, unread) = choose(&node, &lane, &known, 1, false).await else {
            panic!("index entries came from the disk, or a newer message went before the others")
        };
        known.extend(Known::read(node.raft.store(), (1, 1), unread, &Filter::All, 32, 33));
        let Choice::Made(pending) = choose(&node, &lane, &known, 32, false).await else {
            panic!("nothing was chosen of what was read")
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
        let Choice::Made(pending) = choice else { panic!("nothing was chosen") };
        assert_eq!(Vec::from_iter(pending.entries.into_keys()), [(2, MANY)]);

        // A member whose filter has changed finds its messages without a pause, too. Afterwards it waits.
        let changed = Filter::parse(wire::FilterType::Tag, "another").unwrap();
        node.proposer.propose(&subscribe(&Filter::All)).await.unwrap();
        let (lane, mut looks) = (Lane::new(), 0);
        let woken = lane.woken(&changed.subscription());
        while looks == 0 || woken.notified().now_or_never().is_some() {
            let choice = choose_with(&node, &lane, &known, 1, false, &changed, &judged).await;
            if let Choice::Made(pending) = choice {
                // It passed over new messages.
                pending.decided(&lane).await.1.unwrap();
                woken.notify_one();
            }
            looks += 1;
            assert!(looks < 9, "it never waits");
        }
        assert!(looks >= 3, "{looks}");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_is_kept_for_a_client_goes_to_nobody_until_that_client_is_gone() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node).await;
        // Of a group with several filters, each member looks first for what came back with its own.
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
            // Long ago, as after a restart.
            visible_at_ms: 1,
            renew_client_id: "owner".to_owned(),
            filter_hash: Filter::All.hash(),
            ..Default::default()
        };
        node.proposer.propose(&Command::Checkout(checkout)).await.unwrap();
        let (lane, known) = (Lane::new(), Known::default());
        let choice = choose(&node, &lane, &known, 1, false).await;
        assert!(matches!(choice, Choice::Nothing), "the owner may live");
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
        // Three messages came back.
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
        let Choice::Unjudged(_, unjudged) = choice else { panic!("no message was looked at") };
        assert_eq!(unjudged.entries.len(), 1);
        // What cannot be read counts as wanted.
        judged.judge(&condition, unjudged, &[None]);
        let choice = choose_with(&node, &lane, &known, 1, false, &condition, &judged).await;
        assert!(matches!(choice, Choice::Made(_)), "it goes on with other messages");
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
        let Choice::Made(pending) = choice else { panic!("its messages are read first") };
        pending.decided(&lane).await.1.unwrap();

        let unseen = || lane.unseen_for(Duration::ZERO, &node.state, (1, 1));
        assert_eq!(
            unseen(),
            [condition.subscription()],
            "somebody works on a message of the other"
        );
        let subscription = Some(condition.subscription());
        let unsubscribe = wire::Unsubscribe { group_id: 1, topic_id: 1, subscription };
        node.proposer.propose(&Command::Unsubscribe(unsubscribe)).await.unwrap();
        assert!(unseen().is_empty(), "it would be removed again and again");
        lane.forget_ended(&node.state, (1, 1));
        assert_eq!(lane.filters.lock().known.len(), 1, "it stays in memory");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_was_reserved_and_not_handed_out_wakes_who_waits() {
        let (node, raft, _directory) = assemble_alone().await;
        fill(&node).await;
        let lane = Lane::new();
        let choice = choose(&node, &lane, &Known::default(), 32, false).await;
        let Choice::Made(mut pending) = choice else { panic!("nothing was chosen") };
        // As after a reset that came before it: something else was handed out than it asked for.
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
        // All come back, and somebody takes the first one again.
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
        // Not the rest of a queue before it is known what became of the first part.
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

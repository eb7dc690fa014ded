//! Serves one consumer group's receive requests from the queues of a regular (not lite) topic.
//!
//! A request selects messages (see `select`) and proposes a *pop*, the Raft command that delivers
//! them and advances the group's cursor (next offset to read) in each queue. Until the pop is
//! applied, it is *pending* and its messages are *reserved*, so that no other request selects them.
//! This module tracks pending pops and the filters of the group's subscriptions, and `waiters` the
//! waiting requests.
//!
//! Lock order: `reservations` first, then the state.
//!
//! Invariants:
//!
//! - Pops are submitted in the order in which their offsets were reserved.
//! - If the outcome of a pop differs from its selection, no new messages are reserved in the queues
//!   whose cursors the pop was to advance. Selection restarts at the replicated cursor once all
//!   pops that advance that cursor have completed.
//! - A FIFO group has at most one pending pop per queue. This preserves order because a message
//!   group is stored in a single queue.

mod context;
mod correlations;
mod hidden;
mod scan;
mod select;
mod waiters;

use std::sync::Arc;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_proto::raftmq as wire;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use self::context::SelectContext;
pub(super) use self::scan::INFLIGHT_MAX;
use self::select::Reservations;
use self::waiters::Waiters;
pub(crate) use self::waiters::{Place, QueueWaiter, Turn};
use super::filter_eval::PendingFilter;
use super::index_cache::IndexCache;
use super::selection::{Reservation, SelectOutcome, SelectQuery};
use crate::error::{Limit, RequestError, Restriction};
use crate::log::proposer::Slot;
use raftmq_filter::Filter;
use raftmq_state::{CursorSnapshot, PopReader, SharedState};

/// The maximum number of long-polling receive requests per consumer group and topic. More consumers
/// would add no throughput, and each waiting request costs a periodic poll.
const WAITING_MAX: usize = 1024;

/// The leader's local state for delivering one regular topic to one consumer group.
pub(crate) struct QueueSelector {
    reservations: Mutex<Reservations>,
    waiters: Mutex<Waiters>,
    waiter_permits: Arc<Semaphore>,
    filters: Mutex<SubscriptionFilters>,
    /// The queue and the end offset of each part of the pending early pops. The proposer changes this list, and must
    /// not wait for `reservations`.
    hidden: Mutex<Vec<(QueueId, QueueOffset)>>,
}

impl Default for QueueSelector {
    fn default() -> Self {
        Self {
            reservations: Mutex::default(),
            waiters: Mutex::default(),
            waiter_permits: Arc::new(Semaphore::new(WAITING_MAX)),
            filters: Mutex::default(),
            hidden: Mutex::default(),
        }
    }
}

/// The parsed filters of a group's subscriptions.
#[derive(Default)]
struct SubscriptionFilters {
    entries: Vec<SubscriptionFilter>,
    /// The log index of the subscription change that this cache reflects.
    changed_at: Option<u64>,
    /// The absent filters, with the log index of the change that they reflect.
    absent: Option<(u64, Vec<Filter>)>,
}

impl SubscriptionFilters {
    /// Synchronizes the cache with the group's subscriptions, which last changed at log index
    /// `changed_at`.
    fn update(
        &mut self,
        changed_at: u64,
        subscriptions: impl FnOnce() -> Vec<wire::FilterExpression>,
    ) {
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
                    last_client_id: String::new(),
                });
            }
        }
    }
}

/// One subscription of the group and its parsed filter.
struct SubscriptionFilter {
    subscription: wire::FilterExpression,
    /// `None` if the expression no longer parses, in which case it matches nothing.
    filter: Option<Filter>,
    /// The last time that a consumer received with this subscription or had messages in flight with
    /// it.
    last_used: Instant,
    /// The client that last received with this subscription.
    last_client_id: String,
}

impl QueueSelector {
    /// Selects up to `request.count` messages and submits their pop through `slot`, which is
    /// reserved capacity in the proposal queue.
    pub(super) fn select_and_pop(
        &self,
        state: &SharedState,
        request: &SelectQuery<'_>,
        slot: Slot,
    ) -> SelectOutcome {
        let mut reservations = self.reservations.lock();
        let state = request.receivable(state);
        let Some(mut cursors) = state.cursors() else { return SelectOutcome::Empty };
        let has_hidden = self.exclude_hidden(&mut cursors);
        let other_filters = self.other_filters(state, &cursors, request.filter);
        let absent_filters = self.absent_filters(state, &cursors);
        reservations.sync_cursors(&cursors);
        let view = SelectContext {
            state,
            cursors: &cursors,
            request,
            other_filters: &other_filters,
            absent_filters: &absent_filters,
        };
        let mut selection = reservations.select(&view);
        if let Some(share) = selection.share(request, reservations.new_count(&cursors))
            && !selection.has_misses()
        {
            let request = &SelectQuery { share, ..*request };
            selection = reservations.select(&SelectContext { request, ..view });
            selection.has_more = true;
        }
        if selection.has_misses() {
            return SelectOutcome::NeedsIndexEntries(slot, selection.misses);
        }
        if selection.needs_filter_results(request) {
            // The caller must evaluate SQL92 filters on these messages and select again. Leave the
            // scan positions unchanged, so that the next selection starts with the same messages.
            let pending =
                PendingFilter { entries: selection.pending_filter, other_filters, absent_filters };
            return SelectOutcome::NeedsFilterResults(slot, pending);
        }
        reservations.advance(&selection, request);
        if selection.queues.is_empty() {
            let may_miss = has_hidden || reservations.has_pending_pops();
            // No other request can continue the scan of a claim.
            let must_continue = request.is_claimed || request.is_exhaustive;
            if must_continue && selection.scan_incomplete || request.is_exhaustive && may_miss {
                return SelectOutcome::Inconclusive;
            }
            let mut waiters = self.waiters.lock();
            if !may_miss {
                waiters.set_has_backlog(request.filter_hash, false);
            }
            if selection.scan_incomplete {
                waiters.wake_line(request.filter_hash);
            }
            return SelectOutcome::Empty;
        }
        // Submit under the lock, so that pops enter the log in reservation order.
        let pending = selection.submit(request, slot);
        reservations.begin(&pending.reservation);
        // Other requests can pop while this pop is pending. In a FIFO group they need a queue without a
        // pending pop; otherwise a woken request finds nothing, and the next one in line overtakes it.
        let has_work_for_others = if request.fifo {
            reservations.has_idle_backlog(&cursors)
        } else {
            request.competitor_count > 0
        };
        let is_shared = pending.has_more && request.competitor_count > 0;
        self.waiters.lock().set_has_backlog(request.filter_hash, is_shared);
        drop(reservations);
        if pending.has_more && has_work_for_others {
            self.wake();
        }
        SelectOutcome::Submitted(pending)
    }

    /// Releases the reservation of a completed pop. `matched` is whether the outcome equals the
    /// selection.
    pub(super) fn complete_pop(&self, reservation: &Reservation, matched: bool) {
        self.reservations.lock().end(reservation, matched);
        if !matched {
            // Other requests may have skipped the reserved messages and started to wait.
            self.wake();
        }
    }

    /// Takes the index entries of not yet delivered messages from `cache` and keeps them for later
    /// requests, if `budget` has a permit for each entry.
    pub(super) fn store_read_ahead(&self, cache: IndexCache, budget: &Arc<Semaphore>) {
        if cache.new.is_empty() {
            return;
        }
        let read_ahead = &mut self.reservations.lock().read_ahead;
        for (queue_id, new) in cache.new {
            // Release the previous entries' share of the budget first.
            read_ahead.remove(&queue_id);
            if let Ok(permit) = budget.clone().try_acquire_many_owned(new.count() as u32) {
                read_ahead.insert(queue_id, (new, permit));
            }
        }
    }

    /// Wakes the next waiting receive request of each filter.
    pub(super) fn wake(&self) {
        self.waiters.lock().wake();
    }

    /// Acquires the permit that a receive request holds while it long-polls.
    ///
    /// # Errors
    /// Returns `Limit::WaitingReceives` if [`WAITING_MAX`] requests are already waiting.
    pub(super) fn acquire_waiter_permit(
        &self,
        group: &str,
        topic: &str,
    ) -> Result<OwnedSemaphorePermit, RequestError> {
        self.waiter_permits.clone().try_acquire_owned().map_err(|_| {
            let group = group.to_owned();
            let topic = topic.to_owned();
            RequestError::over_limit(Limit::WaitingReceives { group, topic, max: WAITING_MAX })
        })
    }

    /// Returns the number of receive requests that are long polling.
    pub(super) fn waiting_count(&self) -> usize {
        WAITING_MAX - self.waiter_permits.available_permits()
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

    /// Returns the group's absent filters. They do not matter if other members get the unmatched messages.
    fn absent_filters(&self, state: PopReader<'_>, cursors: &CursorSnapshot) -> Vec<Filter> {
        if !cursors.has_absent_filters || cursors.keeps_unmatched {
            return Vec::new();
        }
        let revision = cursors.subscriptions_revision;
        let cached = &mut self.filters.lock().absent;
        cached.take_if(|(changed_at, _)| *changed_at != revision);
        let parse =
            || state.absent_filters().iter().filter_map(Filter::from_subscription).collect();
        cached.get_or_insert_with(|| (revision, parse())).1.clone()
    }

    /// Loads the group's subscriptions into the filter cache, which tracks their last use. Unused
    /// subscriptions then expire even if no receive request runs a selection.
    pub(crate) fn refresh_filters(&self, state: &SharedState, ids: GroupTopic) {
        let mut filters = self.filters.lock();
        let revision =
            state.read().consumer_states.get(&ids).map(|consumer| consumer.subscriptions_revision);
        let Some(changed_at) = revision else { return };
        filters.update(changed_at, || {
            let state = state.read();
            let consumer = state.consumer_states.get(&ids);
            consumer.map_or_else(Vec::new, |consumer| consumer.subscriptions.clone())
        });
    }

    /// Marks the subscription as in use, which postpones its expiry.
    pub(crate) fn touch_subscription(
        &self,
        subscription: &wire::FilterExpression,
        client_id: &str,
    ) {
        let entries = &mut self.filters.lock().entries;
        if let Some(entry) = entries.iter_mut().find(|entry| entry.subscription == *subscription) {
            entry.last_used = Instant::now();
            client_id.clone_into(&mut entry.last_client_id);
        }
    }

    /// Returns the group's subscriptions that no receive request has used for `duration`. A
    /// subscription with messages in flight counts as in use if `may_return` is true for its last
    /// client. So does every subscription while delivery is restricted, because no consumer can use
    /// it then.
    pub(crate) fn idle_subscriptions(
        &self,
        duration: Duration,
        may_return: &dyn Fn(&str) -> bool,
        state: &SharedState,
        ids: GroupTopic,
    ) -> Vec<wire::FilterExpression> {
        if Restriction::of_delivery(&state.read(), ids).is_some() {
            self.filters
                .lock()
                .entries
                .iter_mut()
                .for_each(|entry| entry.last_used = Instant::now());
            return Vec::new();
        }
        let idle: Vec<_> = {
            let entries = &self.filters.lock().entries;
            let idle = entries.iter().filter(|entry| entry.last_used.elapsed() > duration);
            let with_hash = |entry: &SubscriptionFilter| {
                let hash = entry.filter.as_ref().map(Filter::hash);
                (entry.subscription.clone(), hash, entry.last_client_id.clone())
            };
            idle.map(with_hash).collect()
        };
        // Check against the state, because the cache may still hold subscriptions that were removed
        // since the last receive request.
        let idle = state.flat_map_in_steps(&idle, |state, (subscription, hash, client_id)| {
            let consumer = state.consumer_states.get(&ids)?;
            let has_inflight =
                hash.is_some_and(|hash| consumer.has_inflight_for_filter(hash, state.log_time));
            let is_subscribed = consumer.subscriptions.contains(subscription);
            is_subscribed.then(|| (subscription.clone(), has_inflight, client_id.clone()))
        });
        let mut unused = Vec::new();
        for (subscription, has_inflight, client_id) in idle {
            if has_inflight && may_return(&client_id) {
                self.touch_subscription(&subscription, &client_id);
            } else {
                unused.push(subscription);
            }
        }
        unused
    }

    /// Drops the read-ahead entries, the positions and turns of ended claims, and the cached filters of
    /// removed subscriptions. Selection also drops such filters, but an idle group runs no selection.
    pub(super) fn prune(&self, state: &SharedState, ids: GroupTopic) {
        self.reservations.lock().read_ahead.clear();
        let owners: Vec<_> = self.waiters.lock().turns.keys().cloned().collect();
        let ended = state.flat_map_in_steps(&owners, |state, owner| {
            (!state.claims.has_owner(owner)).then(|| owner.clone())
        });
        for owner in ended {
            self.waiters.lock().turns.remove(&owner);
        }
        let mut reservations = self.reservations.lock();
        let mut filters = self.filters.lock();
        let state = state.read();
        let Some(consumer) = state.consumer_states.get(&ids) else { return };
        reservations.claim_positions.retain(|owner, _| state.claims.has_owner(owner));
        reservations.correlations.prune(consumer.ready.count());
        if filters.changed_at != Some(consumer.subscriptions_revision) {
            filters.entries.retain(|known| consumer.subscriptions.contains(&known.subscription));
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::ops::Range;

    use futures::FutureExt;
    use raftmq_proto::ids::{GroupId, QueueId, QueueOffset, TopicId};

    use super::*;
    use crate::dispatch::{FilterResults, Holder, PendingPop, Selector};
    use crate::node::Node;
    use crate::node::test_util::single_node_fixture;
    use raftmq_raft_store::clock;
    use raftmq_state::command::{Command, NewMessage, Send};
    use raftmq_state::{CommandReply, TailIndexCache};

    /// Creates topic 1 and subscribes group 1 to it. Queues 0 and 1 get three messages each, and
    /// queue 2 stays empty.
    async fn fill(node: &Node) {
        node.wait_for_leadership().await;
        let message = |id: u32| NewMessage {
            queue_id: QueueId(id % 2),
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
            Command::Send(Send { topic_id: TopicId(1), messages }),
        ] {
            let reply = node.proposer.propose(&command).await.unwrap();
            assert!(!matches!(reply, CommandReply::Rejected(_)), "{reply:?}");
        }
    }

    fn subscribe(filter: &Filter) -> Command {
        let subscription = Some(filter.subscription());
        let group_id = 1;
        let topic_id = 1;
        let from_first = false;
        Command::AddFilter(wire::AddFilter {
            group_id,
            topic_id,
            subscription,
            from_first,
            keeps_cursors: false,
        })
    }

    /// Returns the part of a pop that delivers these new messages of a queue.
    pub(crate) fn take_new(queue_id: u32, offsets: Range<u64>) -> wire::QueuePop {
        wire::QueuePop {
            queue_id,
            from_offset: offsets.start,
            next_offset: offsets.end,
            taken: offsets.collect(),
            ..Default::default()
        }
    }

    /// Returns a pop of consumer group 1 in topic 1.
    pub(crate) fn new_pop(queues: Vec<wire::QueuePop>, visible_at_ms: u64) -> wire::Pop {
        wire::Pop { group_id: 1, topic_id: 1, queues, visible_at_ms, ..Default::default() }
    }

    fn new_selector() -> Arc<QueueSelector> {
        Arc::default()
    }

    /// Returns a request with this filter that is waiting for messages.
    fn waiting(selector: &Arc<QueueSelector>, filter: &Filter) -> QueueWaiter {
        let waiter = QueueWaiter::register(selector.clone(), "c", &Holder::Simple, filter.hash());
        waiter.begin_wait(false);
        waiter
    }

    /// Returns whether the request was woken, and lets it wait again.
    fn take_wakeup(waiter: &mut QueueWaiter) -> bool {
        let is_woken = waiter.notifier.notified().now_or_never().is_some();
        waiter.begin_poll(false);
        waiter.begin_wait(false);
        is_woken
    }

    async fn complete(selector: &Arc<QueueSelector>, pending: PendingPop) {
        Selector::Queues(selector.clone()).wait_for_outcome(pending).await.1.unwrap();
    }

    async fn select_and_pop(
        node: &Node,
        selector: &QueueSelector,
        index_cache: &IndexCache,
        count: usize,
        fifo: bool,
    ) -> SelectOutcome {
        select_and_pop_with(
            node,
            selector,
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
        selector: &QueueSelector,
        index_cache: &IndexCache,
        count: usize,
        fifo: bool,
        filter: &Filter,
        filter_results: &FilterResults,
    ) -> SelectOutcome {
        let slot = node.proposer.slot().await.unwrap();
        let now = raftmq_proto::time::LogTime(clock::system_ms());
        let request = SelectQuery {
            ids: GroupTopic::new(GroupId(1), TopicId(1)),
            filter,
            filter_hash: filter.hash(),
            count,
            now,
            visible_at: now + 30_000,
            client_id: "c",
            holder: &Holder::Simple,
            is_fallback: false,
            competitor_count: 0,
            share: usize::MAX,
            max_attempts: 16,
            fifo,
            attempt_hash: 0,
            priority_levels: None,
            one_lite_topic: false,
            one_per_message_group: false,
            may_add_deliveries: true,
            is_claimed: false,
            is_exhaustive: false,
            filter_results,
            index_cache,
        };
        selector.select_and_pop(&node.state, &request, slot)
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn selection_does_not_read_from_disk() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        // Empty the in-memory index, as after a restart.
        node.state.write().index_cache = TailIndexCache::default();
        let newer = NewMessage {
            queue_id: QueueId(2),
            message_id: "newer".into(),
            ..NewMessage::default()
        };
        let send = Command::Send(Send { topic_id: TopicId(1), messages: vec![newer] });
        node.proposer.propose(&send).await.unwrap();
        let selector = new_selector();
        let mut index_cache = IndexCache::default();
        let SelectOutcome::NeedsIndexEntries(_, misses) =
            select_and_pop(&node, &selector, &index_cache, 1, false).await
        else {
            panic!("the selection read from disk, or a newer message overtook older ones")
        };
        index_cache.extend(IndexCache::read(
            node.raft.store(),
            GroupTopic::new(GroupId(1), TopicId(1)),
            misses,
            &Filter::All,
            32,
            33,
        ));
        let SelectOutcome::Submitted(pending) =
            select_and_pop(&node, &selector, &index_cache, 32, false).await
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
            queue_id: QueueId(2),
            tag_hash: if number < MANY { other.1 } else { own.1 },
            message_id: format!("tagged-{number}").into(),
            ..NewMessage::default()
        };
        let messages = (0..=MANY).map(message).collect();
        node.proposer
            .propose(&Command::Send(Send { topic_id: TopicId(1), messages }))
            .await
            .unwrap();
        for (filter, offsets) in [(&other.0, 0..MANY), (&own.0, MANY..MANY + 1)] {
            node.proposer.propose(&subscribe(filter)).await.unwrap();
            let pop = new_pop(vec![take_new(2, offsets)], 1);
            let pop = wire::Pop { filter_hash: filter.hash(), ..pop };
            node.proposer.propose(&Command::Pop(pop)).await.unwrap();
        }
        let selector = new_selector();
        let index_cache = IndexCache::default();
        let filter_results = FilterResults::default();
        let outcome =
            select_and_pop_with(&node, &selector, &index_cache, 1, false, &own.0, &filter_results)
                .await;
        let SelectOutcome::Submitted(pending) = outcome else { panic!("no message was selected") };
        assert_eq!(
            pending.entries.into_keys().collect::<Vec<_>>(),
            [(QueueId(2), QueueOffset(MANY))]
        );

        // No expired delivery was made with this new filter, so scanning them all takes several
        // selections. The request is notified to select again until the scan ends, and only then
        // waits.
        let changed = Filter::parse(wire::FilterType::Tag, "another").unwrap();
        node.proposer.propose(&subscribe(&Filter::All)).await.unwrap();
        let selector = new_selector();
        let mut polls = 0;
        let mut waiter = waiting(&selector, &changed);
        while polls == 0 || take_wakeup(&mut waiter) {
            let outcome = select_and_pop_with(
                &node,
                &selector,
                &index_cache,
                1,
                false,
                &changed,
                &filter_results,
            )
            .await;
            if let SelectOutcome::Submitted(pending) = outcome {
                // The pop only advances the cursors past new messages that the filter does not
                // match.
                complete(&selector, pending).await;
                selector.wake();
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
        let pop = wire::Pop {
            renew_client_id: "owner".to_owned(),
            filter_hash: Filter::All.hash(),
            // The invisible time expired long ago, as after a restart.
            ..new_pop(vec![take_new(0, 0..3), take_new(1, 0..3)], 1)
        };
        node.proposer.propose(&Command::Pop(pop)).await.unwrap();
        let selector = new_selector();
        let index_cache = IndexCache::default();
        let outcome = select_and_pop(&node, &selector, &index_cache, 1, false).await;
        assert!(matches!(outcome, SelectOutcome::Empty), "the owner may still be alive");
        let release =
            wire::ReleaseClient { group_id: 0, client_id: "owner".to_owned(), visible_at_ms: 1 };
        node.proposer.propose(&Command::ReleaseClient(release)).await.unwrap();
        let outcome = select_and_pop(&node, &selector, &index_cache, 1, false).await;
        assert!(matches!(outcome, SelectOutcome::Submitted(_)));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sql_filter_reads_no_more_messages_than_requested() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        // Create three expired deliveries.
        let pop = new_pop(vec![take_new(0, 0..3)], 1);
        node.proposer.propose(&Command::Pop(pop)).await.unwrap();
        let condition = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        let selector = new_selector();
        let index_cache = IndexCache::default();
        let mut filter_results = FilterResults::default();
        let outcome = select_and_pop_with(
            &node,
            &selector,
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
            &selector,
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
        let selector = new_selector();
        let outcome = select_and_pop(&node, &selector, &IndexCache::default(), 1, false).await;
        let SelectOutcome::Submitted(pending) = outcome else {
            panic!("the selection needed an evaluation")
        };
        complete(&selector, pending).await;

        let idle = || {
            selector.idle_subscriptions(
                Duration::ZERO,
                &|_| true,
                &node.state,
                GroupTopic::new(GroupId(1), TopicId(1)),
            )
        };
        assert_eq!(
            idle(),
            [condition.subscription()],
            "the other subscription has a message in flight and must not expire"
        );
        for paused in [true, false] {
            let update = wire::UpdateGroup {
                name: "g".to_owned(),
                settings: Some(wire::GroupSettings { paused: Some(paused), ..Default::default() }),
            };
            node.proposer.propose(&Command::UpdateGroup(update)).await.unwrap();
            assert_eq!(idle().is_empty(), paused, "the filters of a paused group must not expire");
        }
        let subscription = Some(condition.subscription());
        let unsubscribe =
            wire::RemoveFilter { group_id: 1, topic_id: 1, subscription, makes_absent: false };
        node.proposer.propose(&Command::RemoveFilter(unsubscribe)).await.unwrap();
        assert!(idle().is_empty(), "a removed subscription must not expire again");
        selector.prune(&node.state, GroupTopic::new(GroupId(1), TopicId(1)));
        assert_eq!(selector.filters.lock().entries.len(), 1, "the removed filter is still cached");
        raft.shutdown().await;
    }

    /// Subscribes the group to the tag `own` and to a SQL92 condition, instead of all messages, and
    /// appends a message with that tag to queue 2. Returns the tag filter.
    async fn fill_for_tag_and_condition(node: &Node) -> Filter {
        fill(node).await;
        let own = Filter::parse(wire::FilterType::Tag, "own").unwrap();
        let condition = Filter::parse(wire::FilterType::Sql, "a = 1").unwrap();
        let subscription = Some(Filter::All.subscription());
        let message = NewMessage {
            queue_id: QueueId(2),
            tag_hash: raftmq_filter::tag_hash(Some("own")),
            message_id: "own".into(),
            ..NewMessage::default()
        };
        for command in [
            subscribe(&own),
            subscribe(&condition),
            Command::RemoveFilter(wire::RemoveFilter {
                group_id: 1,
                topic_id: 1,
                subscription,
                makes_absent: false,
            }),
            Command::Send(Send { topic_id: TopicId(1), messages: vec![message] }),
        ] {
            node.proposer.propose(&command).await.unwrap();
        }
        own
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn queue_that_awaits_evaluation_is_overtaken_only_after_several_rounds() {
        let (node, raft, _directory) = single_node_fixture().await;
        let own = fill_for_tag_and_condition(&node).await;
        let selector = new_selector();
        let index_cache = IndexCache::default();
        let mut results = FilterResults::default();
        let pending = loop {
            match select_and_pop_with(&node, &selector, &index_cache, 1, false, &own, &results)
                .await
            {
                // The round decides no message, like a round with a very slow condition.
                SelectOutcome::NeedsFilterResults(_, pending) => {
                    assert_eq!(pending.entries[0].0, (QueueId(0), QueueOffset(0)));
                    results.evaluate(&own, pending, &[]);
                    assert!(results.round_count < 99, "the request never selects");
                }
                SelectOutcome::Submitted(pending) => break pending,
                _ => panic!("no message was selected"),
            }
        };
        assert!(results.round_count > 1, "queue 2 overtook queue 0");
        assert_eq!(pending.reservation.queue_ids, [QueueId(2)]);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn tag_member_does_not_evaluate_the_backlog_of_a_sql_member() {
        let (node, raft, _directory) = single_node_fixture().await;
        let own = fill_for_tag_and_condition(&node).await;
        // The deliveries of queue 0 have expired, and the messages of queue 1 are deferred.
        let deferred = wire::QueuePop { held: vec![0, 1, 2], taken: vec![], ..take_new(1, 0..3) };
        let pop = new_pop(vec![take_new(0, 0..3), deferred], 1);
        node.proposer.propose(&Command::Pop(pop)).await.unwrap();
        let selector = new_selector();
        let index_cache = IndexCache::default();
        let results = FilterResults::default();
        let outcome =
            select_and_pop_with(&node, &selector, &index_cache, 1, false, &own, &results).await;
        let SelectOutcome::Submitted(pending) = outcome else {
            panic!("the selection needed an evaluation")
        };
        assert_eq!(pending.reservation.queue_ids, [QueueId(2)]);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn mismatched_pop_outcome_wakes_waiting_receives() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        let selector = new_selector();
        let outcome = select_and_pop(&node, &selector, &IndexCache::default(), 32, false).await;
        let SelectOutcome::Submitted(mut pending) = outcome else {
            panic!("no message was selected")
        };
        // Make the outcome differ from the selection, as after a concurrent offset reset.
        pending.entries.clear();
        let mut waiter = waiting(&selector, &Filter::All);
        complete(&selector, pending).await;
        assert!(take_wakeup(&mut waiter));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn redelivery_is_not_blocked_by_a_stuck_message_group() {
        const MANY: u64 = 1100;
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        let hash = |offset: u64| if offset < MANY { 7 } else { 8 };
        let message = |offset: u64| NewMessage {
            queue_id: QueueId(2),
            message_group_hash: hash(offset),
            message_id: format!("grouped-{offset}").into(),
            ..NewMessage::default()
        };
        let messages = (0..=MANY).map(message).collect();
        node.proposer
            .propose(&Command::Send(Send { topic_id: TopicId(1), messages }))
            .await
            .unwrap();
        let pop = |part, visible_at_ms| Command::Pop(new_pop(vec![part], visible_at_ms));
        // All deliveries expire, and then the first message is redelivered.
        let all = wire::QueuePop {
            taken_message_groups: (0..=MANY).map(hash).collect(),
            ..take_new(2, 0..MANY + 1)
        };
        let first = wire::QueuePop { queue_id: 2, again: vec![0], ..Default::default() };
        let skip_all = |queue_id| wire::QueuePop { queue_id, next_offset: 3, ..Default::default() };
        let later_ms = clock::system_ms() + 600_000;
        for (part, visible_at_ms) in
            [(skip_all(0), 1), (skip_all(1), 1), (all, 1), (first, later_ms)]
        {
            node.proposer.propose(&pop(part, visible_at_ms)).await.unwrap();
        }
        let selector = new_selector();
        let index_cache = IndexCache::default();
        let mut waiter = waiting(&selector, &Filter::All);
        let pending = loop {
            match select_and_pop(&node, &selector, &index_cache, 1, true).await {
                SelectOutcome::Submitted(pending) => break pending,
                _ => assert!(take_wakeup(&mut waiter), "the receive would wait"),
            }
        };
        assert_eq!(
            pending.entries.into_keys().collect::<Vec<_>>(),
            [(QueueId(2), QueueOffset(MANY))]
        );
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn fifo_group_has_one_pending_pop_per_queue() {
        let (node, raft, _directory) = single_node_fixture().await;
        fill(&node).await;
        let selector = new_selector();
        let mut queue_ids = Vec::new();
        while let SelectOutcome::Submitted(pending) =
            select_and_pop(&node, &selector, &IndexCache::default(), 2, true).await
        {
            queue_ids.extend(pending.reservation.queue_ids);
        }
        // The rest of a queue is not selected while the pop of its first part is pending.
        assert_eq!(queue_ids, [0, 1].map(QueueId));
        raft.shutdown().await;
    }

    #[test]
    fn waiting_receives_are_bounded_and_release_their_permits() {
        let selector = new_selector();
        let mut waiting: Vec<_> =
            (0..WAITING_MAX).map(|_| selector.acquire_waiter_permit("g", "t").unwrap()).collect();
        let error = selector.acquire_waiter_permit("g", "t").unwrap_err();
        assert!(matches!(error, RequestError::OverLimit(_)));
        let expected = "limit reached for consumer group g on topic t (1024)";
        assert!(error.to_string().contains(expected), "{error}");
        waiting.pop();
        assert!(selector.acquire_waiter_permit("g", "t").is_ok());
    }
}

//! The dispatchers of the current leader term, and the budgets that they share. A dispatcher
//! selects the messages for the receive requests of one consumer group on one topic.
//!
//! This module also tracks deliveries until their first renewal. For a client that requests
//! automatic renewal, the leader extends the invisible time of a delivery only if it is confirmed,
//! meaning that the client has received it. Later leaders learn of the confirmation from the first
//! renewal in the log.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::ids::{GroupId, GroupTopic, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::dispatcher::Dispatcher;
use super::early_pops::EarlyPops;
use super::filter_eval::SLOW_EVALUATIONS_MAX;
use super::prefetch::PrefetchWindows;
use raftmq_raft_store::Member;
use raftmq_state::command::COMMANDS_MAX;
use raftmq_state::{Delivery, Inflight, SharedState};

/// The maximum number of queue index entries that all dispatchers together have read ahead for
/// later receive requests, at about 100 bytes each.
const READ_AHEAD_MAX: usize = 131_072;
/// The maximum number of tracked deliveries that await their first renewal, at 48 bytes each. The
/// oldest are evicted first, and are then renewed shortly before their invisible time expires.
const AWAITING_RENEWAL_MAX: usize = 65_536;

/// All dispatchers of the current leader term, and the budgets that they share.
pub struct Dispatchers {
    registry: Mutex<Registry>,
    /// The receive requests that can take the messages of the next log entry.
    pub(crate) early_pops: EarlyPops,
    pub(crate) windows: PrefetchWindows,
    /// Limits concurrent slow filter evaluations across dispatchers. See
    /// [`Self::acquire_filter_permits`].
    filter_permits: Arc<Semaphore>,
    /// Has one permit for each of the `READ_AHEAD_MAX` index entries that dispatchers may cache.
    pub(crate) read_ahead_budget: Arc<Semaphore>,
    /// The confirmed deliveries that await their first renewal, each with the time at which it was
    /// queued, oldest first. A follower also records the deliveries that it passes to its clients,
    /// so that it can report them to the next leader.
    awaiting_renewal: Mutex<VecDeque<(Instant, wire::Receipt)>>,
}

impl Default for Dispatchers {
    fn default() -> Self {
        let [filter_permits, read_ahead_budget] =
            [SLOW_EVALUATIONS_MAX, READ_AHEAD_MAX].map(|count| Arc::new(Semaphore::new(count)));
        Self {
            registry: Default::default(),
            early_pops: Default::default(),
            windows: Default::default(),
            filter_permits,
            read_ahead_budget,
            awaiting_renewal: Default::default(),
        }
    }
}

#[derive(Default)]
struct Registry {
    term: u64,
    /// The dispatchers, by topic id and then by consumer group id.
    by_topic: HashMap<TopicId, HashMap<GroupId, Arc<Dispatcher>>>,
}

impl Dispatchers {
    /// Returns the dispatcher for `ids`, creating it if necessary. A newer `term` discards all
    /// existing dispatchers. A caller with a stale term gets the current dispatcher, because its
    /// request is about to end anyway.
    pub(crate) fn get_or_create(&self, term: u64, ids: GroupTopic) -> Arc<Dispatcher> {
        let mut registry = self.registry.lock();
        if registry.term < term {
            *registry = Registry { term, by_topic: HashMap::new() };
        }
        let by_group = registry.by_topic.entry(ids.topic).or_default();
        by_group.entry(ids.group).or_insert_with(|| Arc::new(Dispatcher::new())).clone()
    }

    /// Returns the dispatchers that were used in `term`, each with its group and topic.
    pub(crate) fn active(&self, term: u64) -> Vec<(GroupTopic, Arc<Dispatcher>)> {
        let topic_ids: Vec<_> = self.registry.lock().by_topic.keys().copied().collect();
        let mut active = Vec::new();
        for topic_id in topic_ids {
            // Lock once per topic, because sends, receives and the state machine all contend for
            // this lock.
            let registry = self.registry.lock();
            if registry.term != term {
                continue;
            }
            for (group_id, dispatcher) in registry.by_topic.get(&topic_id).into_iter().flatten() {
                active.push((GroupTopic::new(*group_id, topic_id), dispatcher.clone()));
            }
        }
        active
    }

    /// Returns the number of receive requests that are long polling in regular topics.
    pub(crate) fn waiting_count(&self) -> usize {
        let registry = self.registry.lock();
        let dispatchers = registry.by_topic.values().flat_map(|by_group| by_group.values());
        dispatchers.map(|dispatcher| dispatcher.queues.waiting_count()).sum()
    }

    /// Waits until a receive or pull request of this dispatcher may evaluate SQL92 filters.
    ///
    /// The request first acquires [`Dispatcher::filter_permit`], unless it passes that permit in
    /// `dispatcher_permit`. Only one request per dispatcher then queues for the global permit, so a
    /// consumer group with many requests cannot starve other groups. An evaluation that is
    /// estimated to take at most about a millisecond (`is_quick`) needs no global permit.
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

    /// Records that a delivery was sent to its client. `term` is `None` unless this node is the
    /// leader.
    pub(crate) fn confirm(&self, term: Option<u64>, receipt: wire::Receipt) {
        if let Some(term) = term {
            self.get_or_create(term, receipt.ids()).confirm(&receipt);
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

    /// Returns whether any delivery that this node recorded as sent may await its first renewal.
    pub(crate) fn has_unrenewed(&self) -> bool {
        !self.awaiting_renewal.lock().is_empty()
    }

    /// Returns about `count` deliveries that were confirmed at least `age` ago, are still in flight
    /// with automatic renewal and were never renewed. Scans at most `16 * count` deliveries, and
    /// stops tracking the scanned ones that it does not return, unless this node has not applied
    /// their pop yet.
    ///
    /// The returned deliveries stay tracked until they are renewed, so that this node can report
    /// them to the next leader if it loses leadership first.
    pub(crate) fn take_unrenewed(
        &self,
        raft: &Member,
        state: &SharedState,
        age: Duration,
        count: usize,
    ) -> Vec<wire::Receipt> {
        // Read the position before the state, which then reflects at least this entry.
        let applied = raft.applied().position.map_or(0, |position| position.index);
        // A nonce is derived from the log index of the command that issued it.
        let is_unapplied = |receipt: &&wire::Receipt| receipt.nonce / COMMANDS_MAX as u64 > applied;
        let mut unrenewed = Vec::new();
        let mut tracked = Vec::new();
        for _ in 0..16 {
            let next: Vec<_> = {
                let mut awaiting_renewal = self.awaiting_renewal.lock();
                let is_due = |(at, _): &&(Instant, wire::Receipt)| at.elapsed() >= age;
                let end = awaiting_renewal.iter().take(count).take_while(is_due).count();
                awaiting_renewal.drain(..end).map(|(_, receipt)| receipt).collect()
            };
            let found = state.flat_map_in_steps(&next, |state, receipt| {
                let record = state.delivery(receipt).and_then(Delivery::inflight);
                let needs_renewal = |inflight: &&Inflight| {
                    inflight.nonce == receipt.nonce
                        && inflight.client_id().is_some()
                        && !inflight.is_renewed()
                };
                record.filter(needs_renewal).map(|_| *receipt)
            });
            tracked.extend(next.iter().filter(is_unapplied).copied());
            tracked.extend(found.iter().filter(|receipt| !is_unapplied(receipt)).copied());
            unrenewed.extend(found);
            if unrenewed.len() >= count || next.len() < count {
                break;
            }
        }
        let now = Instant::now();
        self.awaiting_renewal.lock().extend(tracked.into_iter().map(|receipt| (now, receipt)));
        unrenewed
    }

    /// Removes the dispatcher for `ids`, for example after the group or topic was deleted.
    pub fn remove(&self, ids: GroupTopic) {
        let mut registry = self.registry.lock();
        if let Some(by_group) = registry.by_topic.get_mut(&ids.topic) {
            by_group.remove(&ids.group);
            if by_group.is_empty() {
                registry.by_topic.remove(&ids.topic);
            }
        }
    }

    /// Wakes receive requests of every group that consumes one of the given topics. `queues` must
    /// be grouped by topic.
    pub(crate) fn wake(&self, queues: &[TopicQueue]) {
        let registry = self.registry.lock();
        for same_topic in queues.chunk_by(|one, other| one.topic == other.topic) {
            let dispatchers =
                registry.by_topic.get(&same_topic[0].topic).into_iter().flat_map(HashMap::values);
            dispatchers.for_each(|dispatcher| dispatcher.queues.wake());
        }
    }

    /// Wakes receive requests of the subscribers of `lite_topics`, which must be grouped by topic.
    pub(crate) fn wake_lite(&self, state: &SharedState, lite_topics: &[TopicQueue]) {
        for same_topic in lite_topics.chunk_by(|one, other| one.topic == other.topic) {
            let topic_id = same_topic[0].topic;
            let dispatchers =
                self.registry.lock().by_topic.get(&topic_id).cloned().unwrap_or_default();
            for (group_id, dispatcher) in dispatchers {
                let ids = GroupTopic::new(group_id, topic_id);
                // There may be many groups, but each lite topic has subscribers in only a few.
                let subscribed = state.read().consumer_states.get(&ids).map(|consumer| {
                    let has_subscribers =
                        |lite: &&TopicQueue| consumer.lite.subscriber_count(lite.queue) > 0;
                    same_topic.iter().filter(has_subscribers).collect::<Vec<_>>()
                });
                for lite in subscribed.unwrap_or_default() {
                    dispatcher.lite.notify_ready(state, ids, lite.queue);
                }
            }
        }
    }

    /// Wakes receive requests of the dispatcher for `ids`, if it exists.
    pub(crate) fn wake_dispatcher(&self, ids: GroupTopic) {
        let registry = self.registry.lock();
        let by_group = registry.by_topic.get(&ids.topic);
        if let Some(dispatcher) = by_group.and_then(|by_group| by_group.get(&ids.group)) {
            dispatcher.queues.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn confirmation_is_kept_until_its_pop_is_applied() {
        let (node, raft, _directory) = crate::node::test_util::single_node_fixture().await;
        let finished = wire::Receipt::default();
        let unapplied = wire::Receipt { nonce: u64::MAX, ..finished };
        for receipt in [finished, unapplied] {
            node.dispatchers.confirm(None, receipt);
        }
        assert!(
            node.dispatchers.take_unrenewed(&node.raft, &node.state, Duration::ZERO, 16).is_empty()
        );
        assert_eq!(node.dispatchers.confirmed_within(Duration::MAX), [unapplied]);
        raft.shutdown().await;
    }

    #[test]
    fn stale_term_does_not_discard_current_dispatchers() {
        let dispatchers = Dispatchers::default();
        let dispatcher = dispatchers.get_or_create(3, GroupTopic::new(GroupId(1), TopicId(1)));
        dispatchers.get_or_create(2, GroupTopic::new(GroupId(1), TopicId(2)));
        assert!(Arc::ptr_eq(
            &dispatcher,
            &dispatchers.get_or_create(3, GroupTopic::new(GroupId(1), TopicId(1)))
        ));
        assert!(!Arc::ptr_eq(
            &dispatcher,
            &dispatchers.get_or_create(4, GroupTopic::new(GroupId(1), TopicId(1)))
        ));
    }

    #[tokio::test]
    async fn filter_evaluation_of_a_busy_group_does_not_starve_others() {
        let dispatchers = Dispatchers::default();
        let busy = dispatchers.get_or_create(1, GroupTopic::new(GroupId(1), TopicId(1)));
        let other = dispatchers.get_or_create(1, GroupTopic::new(GroupId(2), TopicId(1)));
        let permits = dispatchers.acquire_filter_permits(&busy, None, false).await;
        let mut waiting: Vec<_> = (0..3)
            .map(|_| Box::pin(dispatchers.acquire_filter_permits(&busy, None, false)))
            .collect();
        assert!(waiting.iter_mut().all(|acquire| acquire.as_mut().now_or_never().is_none()));
        let mut neighbour = Box::pin(dispatchers.acquire_filter_permits(&other, None, false));
        assert!(neighbour.as_mut().now_or_never().is_none());
        let third = dispatchers.get_or_create(1, GroupTopic::new(GroupId(3), TopicId(1)));
        assert!(dispatchers.acquire_filter_permits(&third, None, true).now_or_never().is_some());
        drop(permits);
        assert!(neighbour.as_mut().now_or_never().is_some());
    }
}

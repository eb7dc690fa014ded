//! Budgets for the replicated state that clients can add and that every node keeps in memory.
//!
//! The leader checks them before it proposes a command. The state machine never does, because the
//! nodes of a broker group may have different memory limits.
//!
//! The state counts deliveries and lite subscriptions exactly. It does not record who created
//! anything else, so the leader keeps a [`Ledger`] of estimated sizes, which it periodically
//! compares with the state. What existed before its term counts against no user.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};

use raftmq_env::sync::Mutex;
use raftmq_filter::SHORT_BYTES_MAX;
use raftmq_proto::ids::{GroupId, GroupTopic, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_state::acl::user_hash_of_client;
use raftmq_state::{ConsumerState, Counts, SharedState, State};

use super::limits::MemoryLimits;
use crate::error::{Limit, RequestError};

/// The estimated memory of a topic with the default number of queues.
pub(crate) const TOPIC_BYTES: usize = 2048;
/// The estimated memory of a consumer group, including its future retry and dead-letter topics.
pub(crate) const GROUP_BYTES: usize = 1024 + 2 * TOPIC_BYTES;
/// The estimated memory of a lite topic.
pub(crate) const LITE_TOPIC_BYTES: usize = 320;
/// The estimated memory of a cursor, whose emptied indexes keep their root nodes.
pub(crate) const CURSOR_BYTES: usize = 896;
/// The estimated memory of a queue lock or a lite subscriber, each of which has a client ID.
pub(crate) const CLIENT_RECORD_BYTES: usize = 1024;
/// The estimated memory of a short filter, with the dispatcher's copies.
const FILTER_BYTES: usize = 1024;
/// The estimated memory of an empty consumer state and its dispatcher.
const CONSUMER_BYTES: usize = 3072;
/// The memory of one claim with the longest names.
pub(crate) const CLAIM_BYTES: usize = 2048;

/// Returns whether `added` fits into a pool of `capacity`, of which `total` is used, and into the
/// share of `user` according to `by_user`. The user 0 is anonymous, and may use the whole pool.
pub(crate) fn fits_share(
    (total, capacity): (usize, usize),
    by_user: &Counts<u64>,
    user: u64,
    added: usize,
) -> bool {
    capacity.checked_sub(total + added).is_some_and(|free| {
        user == 0 || raftmq_transport::is_fair_share(by_user.get(&user) + added, free)
    })
}

/// Returns whether a client of `group` may receive messages that are not in memory yet, if the
/// state may hold `capacity` deliveries. A consumer group may use no more than it leaves free, so
/// that a stuck one does not stop the other groups of its user.
pub(crate) fn may_add_deliveries(
    state: &State,
    capacity: usize,
    group: GroupId,
    client_key: &str,
) -> bool {
    let all = &state.consumer_states;
    let total = all.deliveries_by_group.total();
    let user = user_hash_of_client(client_key);
    all.deliveries_by_group.get(&group) + total < capacity
        && fits_share((total, capacity), &all.deliveries_by_user, user, 1)
}

/// A part of the state whose size a [`Ledger`] tracks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Item {
    /// All topics and consumer groups.
    Metadata,
    /// The lite topics of a parent topic.
    LiteTopics(TopicId),
    /// The cursors, filters, locks and lite subscribers of a consumer group in a topic.
    Consumer(GroupTopic),
}

impl Item {
    /// Returns the estimated memory of the item. A missing consumer state counts as an empty one.
    fn bytes(self, state: &State) -> usize {
        match self {
            Self::Metadata => {
                state.topics.len() * TOPIC_BYTES
                    + state.groups.len() * GROUP_BYTES
                    + state.claims.count() * CLAIM_BYTES
            }
            Self::LiteTopics(topic_id) => {
                state.topics.get(&topic_id).map_or(0, |topic| topic.lite.len() * LITE_TOPIC_BYTES)
            }
            Self::Consumer(ids) => {
                let contents = |consumer: &ConsumerState| {
                    (consumer.queues.len() + consumer.lite.cursors.len()) * CURSOR_BYTES
                        + (consumer.locks.len() + consumer.lite.member_count())
                            * CLIENT_RECORD_BYTES
                        + (consumer.subscriptions.len() + consumer.absent_filters.len())
                            * FILTER_BYTES
                };
                CONSUMER_BYTES + state.consumer_states.get(&ids).map_or(0, contents)
            }
        }
    }
}

/// Returns the length of a filter expression if it is long, and otherwise 0.
fn long_filter_bytes(subscription: &wire::FilterExpression) -> usize {
    Some(subscription.expression.len()).filter(|bytes| *bytes > SHORT_BYTES_MAX).unwrap_or(0)
}

fn all_long_filter_bytes(state: &State, ids: GroupTopic) -> usize {
    let consumer = state.consumer_states.get(&ids);
    let lists =
        consumer.into_iter().flat_map(|found| [&found.subscriptions, &found.absent_filters]);
    lists.flatten().map(long_filter_bytes).sum()
}

/// The recorded size of an item.
#[derive(Debug, Default)]
struct Account {
    bytes: usize,
    /// Whether the item has grown since the last recount, so that a command may still be pending.
    has_grown: bool,
    /// The bytes that each user has added. None exceeds `bytes`.
    users: Vec<(u64, usize)>,
}

/// The sizes of the items in one pool, and the users that have added to them.
#[derive(Debug, Default)]
struct Ledger {
    bytes: usize,
    by_user: Counts<u64>,
    items: BTreeMap<Item, Account>,
}

impl Ledger {
    /// Raises the size of `item` to `bytes` at the expense of `user`, and returns whether that fit.
    /// Repeating a request therefore costs nothing, whether or not its command was accepted.
    fn grow(&mut self, capacity: usize, user: u64, item: Item, bytes: usize) -> bool {
        let added = bytes.saturating_sub(self.items.get(&item).map_or(0, |account| account.bytes));
        if added == 0 {
            return true;
        }
        if !fits_share((self.bytes, capacity), &self.by_user, user, added) {
            return false;
        }
        let account = self.items.entry(item).or_default();
        account.bytes = bytes;
        account.has_grown = true;
        match account.users.iter_mut().find(|(known, _)| *known == user) {
            Some((_, held)) => *held += added,
            None => account.users.push((user, added)),
        }
        self.bytes += added;
        self.by_user.update(user, 0, added);
        true
    }

    /// Replaces the recorded sizes with the `measured` ones. A missing item has the size 0.
    fn recount(&mut self, measured: &BTreeMap<Item, usize>) {
        for (item, _) in measured.iter().filter(|(_, bytes)| **bytes > 0) {
            self.items.entry(*item).or_default();
        }
        self.items.retain(|item, account| {
            let pending = if std::mem::take(&mut account.has_grown) { account.bytes } else { 0 };
            let bytes = measured.get(item).copied().unwrap_or(0).max(pending);
            self.bytes = self.bytes + bytes - account.bytes;
            account.bytes = bytes;
            for (user, held) in account.users.iter_mut().filter(|(_, held)| *held > bytes) {
                self.by_user.update(*user, std::mem::replace(held, bytes), bytes);
            }
            bytes > 0
        });
    }
}

/// The leader's budgets for the replicated state. Lock order: the state first, then a ledger.
#[derive(Debug)]
pub(crate) struct StateBudget {
    limits: MemoryLimits,
    items: Mutex<Ledger>,
    long_filters: Mutex<Ledger>,
    /// The number of deliveries that submitted pops will add.
    pending_deliveries: AtomicUsize,
}

/// The deliveries of a submitted pop, which count against the budget until this is dropped.
pub(crate) struct PendingDeliveries<'a>(&'a AtomicUsize, usize);

impl Drop for PendingDeliveries<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Ordering::Relaxed);
    }
}

impl StateBudget {
    pub(super) fn new(limits: &MemoryLimits) -> Self {
        Self {
            limits: *limits,
            items: Default::default(),
            long_filters: Default::default(),
            pending_deliveries: Default::default(),
        }
    }

    /// Returns the capacity for [`may_add_deliveries`], which excludes what pending pops will add.
    pub(crate) fn delivery_capacity(&self) -> usize {
        self.limits.deliveries.saturating_sub(self.pending_deliveries.load(Ordering::Relaxed))
    }

    /// Counts the `count` deliveries that a submitted pop will add.
    pub(crate) fn add_pending(&self, count: usize) -> PendingDeliveries<'_> {
        self.pending_deliveries.fetch_add(count, Ordering::Relaxed);
        PendingDeliveries(&self.pending_deliveries, count)
    }

    /// Reserves `bytes` for a command with which a client is about to enlarge `item`.
    ///
    /// # Errors
    /// Returns `Limit::StateBytes` if the budget or the share of the client's user is exhausted.
    pub(crate) fn reserve(
        &self,
        state: &State,
        client_key: &str,
        item: Item,
        bytes: usize,
    ) -> Result<(), RequestError> {
        let max_bytes = self.limits.state_bytes;
        let user = user_hash_of_client(client_key);
        if bytes == 0 || self.items.lock().grow(max_bytes, user, item, item.bytes(state) + bytes) {
            return Ok(());
        }
        Err(RequestError::over_limit(Limit::StateBytes { max_bytes }))
    }

    /// Reserves the memory for a new filter of a consumer group, and for the cursors that it lacks.
    ///
    /// # Errors
    /// Returns `Limit::FilterBytes` if the filter is long and does not fit, and otherwise fails
    /// like [`Self::reserve`].
    pub(crate) fn reserve_filter(
        &self,
        state: &State,
        client_key: &str,
        ids: GroupTopic,
        subscription: &wire::FilterExpression,
    ) -> Result<(), RequestError> {
        let max_bytes = self.limits.filter_bytes;
        let user = user_hash_of_client(client_key);
        let item = Item::Consumer(ids);
        let added = long_filter_bytes(subscription);
        let bytes = all_long_filter_bytes(state, ids) + added;
        if added > 0 && !self.long_filters.lock().grow(max_bytes, user, item, bytes) {
            let short_bytes = SHORT_BYTES_MAX;
            return Err(RequestError::over_limit(Limit::FilterBytes { max_bytes, short_bytes }));
        }
        let queues = state.topics.get(&ids.topic).map_or(0, |topic| topic.queues.len());
        let cursors = state.consumer_states.get(&ids).map_or(0, |consumer| consumer.queues.len());
        let bytes = FILTER_BYTES + queues.saturating_sub(cursors) * CURSOR_BYTES;
        self.reserve(state, client_key, item, bytes)
    }

    /// Returns the bytes that [`Self::reserve`] counts, or 0 on a follower.
    pub(super) fn bytes(&self) -> usize {
        self.items.lock().bytes
    }

    /// Returns the bytes of all long filter expressions, or 0 on a follower.
    pub(crate) fn filter_bytes(&self) -> usize {
        self.long_filters.lock().bytes
    }

    /// Measures the state, which frees the budget of what was deleted. It visits every topic and
    /// consumer state, so it must run on a blocking thread.
    pub(crate) fn recount(&self, state: &SharedState) {
        let pairs = state.consumer_state_ids();
        let mut items = state
            .filter_map_topics(|topic| topic.is_lite().then_some(Item::LiteTopics(topic.id())));
        items.extend(pairs.iter().copied().map(Item::Consumer).chain([Item::Metadata]));
        let sizes = state.flat_map_in_steps(&items, |state, item| [(*item, item.bytes(state))]);
        let filters = state.flat_map_in_steps(&pairs, |state, ids| {
            [(Item::Consumer(*ids), all_long_filter_bytes(state, *ids))]
        });
        for (ledger, measured) in [(&self.items, sizes), (&self.long_filters, filters)] {
            let measured = BTreeMap::from_iter(measured);
            ledger.lock().recount(&measured);
        }
    }

    /// Forgets all sizes, because this node is no longer the leader.
    pub(crate) fn clear(&self) {
        *self.items.lock() = Ledger::default();
        *self.long_filters.lock() = Ledger::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(number: u32) -> Item {
        Item::LiteTopics(TopicId(number))
    }

    #[test]
    fn share_is_charged_once_and_returned_when_the_state_shrinks() {
        let mut ledger = Ledger::default();
        assert!(!ledger.grow(100, 1, item(1), 81));
        assert!(ledger.grow(100, 1, item(1), 80) && ledger.grow(100, 1, item(1), 80));
        assert!(!ledger.grow(100, 1, item(2), 1));
        assert!(ledger.grow(100, 2, item(2), 16));
        ledger.recount(&BTreeMap::new());
        assert_eq!(ledger.bytes, 96, "the commands may still be pending");
        ledger.recount(&[(item(1), 30), (item(3), 20)].into());
        assert_eq!((ledger.bytes, ledger.by_user.get(&1), ledger.by_user.get(&2)), (50, 30, 0));
        assert!(!ledger.grow(100, 0, item(4), 51) && ledger.grow(100, 0, item(4), 50));
    }

    #[test]
    fn long_filters_of_one_user_leave_room_for_short_ones_and_for_other_users() {
        let limits = MemoryLimits { filter_bytes: 10_000, ..MemoryLimits::default() };
        let budget = StateBudget::new(&limits);
        let state = State::default();
        let reserve = |user, group, bytes| {
            let filter =
                wire::FilterExpression { expression: "a".repeat(bytes), ..Default::default() };
            let ids = GroupTopic::new(GroupId(group), TopicId(1));
            let client_key = raftmq_proto::ClientKey::new(Some(user), "c");
            budget.reserve_filter(&state, &client_key, ids, &filter)
        };
        assert_eq!((1..20).take_while(|group| reserve("a", *group, 1000).is_ok()).count(), 8);
        assert_eq!(reserve("a", 20, SHORT_BYTES_MAX), Ok(()));
        assert_eq!(reserve("b", 21, 1000), Ok(()));
    }
}

//! The state of each consumer group in each topic: cursors and unconsumed messages.
//!
//! A message that the cursor has passed is consumed, *in flight* (delivered but not acknowledged)
//! or *deferred* (not delivered yet, because of FIFO order or another member's filter). The last
//! two are tracked as deliveries. Only the first deferred message of a message group is a delivery;
//! later ones are *blocked* and exist only in the state store. A *lite topic* is a named queue of a
//! parent topic that clients subscribe to individually. It tracks all its deferred messages as
//! deliveries.
//!
//! Invariants:
//!
//! - `ConsumerState::unowned`, `ConsumerState::owned`, `ConsumerState::by_owner`,
//!   `ConsumerState::ready`, `ConsumerState::by_attempt_id` and `QueueCursor::message_groups` are
//!   secondary indexes that can be derived from the deliveries.
//! - After an offset reset, all these indexes except `message_groups` contain stale entries until
//!   `ConsumerStates::sweep` removes them.
//! - A deferred message is ready only if it is the first unconsumed message of its message group.
//! - Every lite subscription appears in both maps of `LiteConsumerState`, and is added through
//!   [`ConsumerStates`].
//!
//! This module is purely in-memory. `apply` validates commands and writes the state store, and the
//! leader's dispatchers choose which consumer receives which message.

use std::borrow::Borrow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::LogIndex;

use crate::acl::user_hash_of_client;
use crate::delivery::{Delivery, Inflight};
use crate::lite::is_lite;

/// The lead time with which the leader renews a live client's delivery before it expires, so that
/// no other consumer receives the message in between.
pub const RENEWAL_LEAD_MS: u64 = 10_000;

/// The maximum number of blocked messages that one trim of a queue removes per consumer group. A
/// trim deletes the oldest messages of a queue, and must read the key of each blocked one from the
/// state store.
const BLOCKED_TRIM_MAX: u64 = 10_000;

/// Deliveries ordered by the end of their invisible time: (Unix time in milliseconds, queue ID,
/// offset).
pub(crate) type DeadlineIndex = BTreeSet<(u64, QueueId, QueueOffset)>;

/// The cursors, deliveries, subscriptions and queue locks of one consumer group in one topic.
#[derive(Clone, Debug, Default)]
pub struct ConsumerState {
    /// The cursors of the regular queues that the group has started to consume, by queue ID.
    pub queues: BTreeMap<QueueId, QueueCursor>,
    /// The group's cursors in lite topics, and the subscribers of each lite topic.
    pub lite: LiteConsumerState,
    /// In-flight messages that are not auto-renewed for a client, by attempt number. Suspended
    /// deliveries, which the consumer returned unprocessed, do not count as attempts and are filed
    /// under 0.
    ///
    /// The group's attempt limit is applied on lookup, so changing it needs no reindexing. This
    /// index and `owned` omit lite topics that have no subscribers.
    pub(super) unowned: BTreeMap<u32, DeadlineIndex>,
    /// In-flight messages whose invisible time the leader auto-renews while their client is alive.
    pub owned: DeadlineIndex,
    /// The (queue ID, offset) of owned deliveries, by client ID. Also includes abandoned ones,
    /// which are no longer renewed because their client is presumed dead or has held them for too
    /// long.
    pub(super) by_owner: BTreeMap<Arc<str>, BTreeSet<(QueueId, QueueOffset)>>,
    /// Deferred messages that can now be delivered.
    pub ready: ReadySet,
    /// The (queue ID, offset) of messages delivered to a receive request with an attempt ID, by the
    /// hash of that ID.
    pub by_attempt_id: BTreeMap<u64, BTreeSet<(QueueId, QueueOffset)>>,
    /// The filters that members of the group use, in order of registration.
    pub subscriptions: Vec<wire::Subscription>,
    /// The log index of the last change to `subscriptions` that this process has applied.
    pub subscriptions_revision: u64,
    /// The exclusive queue locks held by clients, by queue ID.
    pub locks: BTreeMap<QueueId, wire::LockRecord>,
    /// The log index of the last cursor reset. The leader must discard any messages that it
    /// selected for delivery before that reset. The value is not persisted: loading sets it to the
    /// store's applied index, which no earlier reset can exceed.
    pub last_reset_index: LogIndex,
    /// The number of deliveries in memory, including those that a reset has discarded and that are
    /// not swept yet.
    delivery_count: usize,
    /// The hash of the user against whom the deliveries count, which is the last one that
    /// received from this pair. It may differ between replicas.
    receiver: u64,
    /// Messages that retention deleted before the group had consumed them.
    expired: ExpiredCounter,
}

/// Counts the unconsumed messages that retention deleted in one Raft term. Only a single term is
/// counted, because a restarted process reapplies entries of earlier terms and would report their
/// deletions again.
#[derive(Clone, Copy, Debug, Default)]
struct ExpiredCounter {
    term: u64,
    count: u64,
    last_ms: u64,
}

/// A set of (queue ID, offset) positions, ordered both by position and by the order in which they
/// became ready in this process.
#[derive(Clone, Debug, Default)]
pub struct ReadySet {
    by_position: BTreeMap<(QueueId, QueueOffset), u64>,
    by_sequence: BTreeMap<u64, (QueueId, QueueOffset)>,
    last_sequence: u64,
}

impl ReadySet {
    /// Adds a position. A position that is already present keeps its sequence number.
    fn insert(&mut self, position: (QueueId, QueueOffset)) {
        if let Entry::Vacant(vacant) = self.by_position.entry(position) {
            self.last_sequence += 1;
            vacant.insert(self.last_sequence);
            self.by_sequence.insert(self.last_sequence, position);
        }
    }

    fn remove(&mut self, position: &(QueueId, QueueOffset)) {
        if let Some(sequence) = self.by_position.remove(position) {
            self.by_sequence.remove(&sequence);
        }
        assert_eq!(
            self.by_position.len(),
            self.by_sequence.len(),
            "both orders must list the same ready messages"
        );
    }

    /// Iterates over the positions, ordered by queue ID and offset.
    pub fn iter(&self) -> impl Iterator<Item = (QueueId, QueueOffset)> + '_ {
        self.by_position.keys().copied()
    }

    /// Iterates over the positions in the order in which they became ready, starting at the given
    /// sequence number.
    pub fn since(&self, start: u64) -> impl Iterator<Item = (u64, (QueueId, QueueOffset))> + '_ {
        self.by_sequence.range(start..).map(|(sequence, position)| (*sequence, *position))
    }
}

/// The cursors and subscriptions of one consumer group in the lite topics of one parent.
#[derive(Clone, Debug, Default)]
pub struct LiteConsumerState {
    /// The cursors of the lite topics that the group has ever subscribed to, by queue ID.
    pub cursors: BTreeMap<QueueId, QueueCursor>,
    members: BTreeMap<Arc<str>, BTreeSet<QueueId>>,
    subscribers: BTreeMap<QueueId, BTreeSet<Arc<str>>>,
    /// The total number of subscriptions of all members.
    pub(super) subscription_count: usize,
}

impl LiteConsumerState {
    /// Returns the queue IDs of the lite topics that a client subscribes to.
    pub fn subscriptions(&self, client_id: &str) -> Option<&BTreeSet<QueueId>> {
        self.members.get(client_id)
    }

    /// Iterates over the subscribers of a lite topic, in client ID order.
    pub fn subscribers(&self, queue_id: QueueId) -> impl Iterator<Item = &Arc<str>> {
        self.subscribers.get(&queue_id).into_iter().flatten()
    }

    pub fn subscriber_count(&self, queue_id: QueueId) -> usize {
        self.subscribers.get(&queue_id).map_or(0, BTreeSet::len)
    }

    /// Iterates over the subscribed clients, each with the queue IDs of its lite topics.
    pub fn members(&self) -> impl Iterator<Item = (&Arc<str>, &BTreeSet<QueueId>)> {
        self.members.iter()
    }

    /// Returns the number of subscribed clients.
    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    pub fn is_empty(&self) -> bool {
        self.cursors.is_empty() && self.members.is_empty()
    }

    fn subscribe(&mut self, client_id: &str, queue_id: QueueId) {
        let existing = self.members.get_key_value(client_id).map(|(existing, _)| existing.clone());
        let client_id = existing.unwrap_or_else(|| client_id.into());
        let is_new = self.members.entry(client_id.clone()).or_default().insert(queue_id);
        self.subscription_count += usize::from(is_new);
        let is_new_subscriber = self.subscribers.entry(queue_id).or_default().insert(client_id);
        assert_eq!(
            is_new, is_new_subscriber,
            "both maps must list the subscriptions of lite topic {queue_id}"
        );
    }

    fn unsubscribe(&mut self, client_id: &str, queue_id: QueueId) {
        let was_subscribed = remove_from_index(&mut self.members, client_id, &queue_id);
        self.subscription_count -= usize::from(was_subscribed);
        let was_subscriber = remove_from_index(&mut self.subscribers, &queue_id, client_id);
        assert_eq!(
            was_subscribed, was_subscriber,
            "both maps must list the subscriptions of lite topic {queue_id}"
        );
    }
}

/// The cursor and the unconsumed messages of one consumer group in one queue.
#[derive(Clone, Debug, Default)]
pub struct QueueCursor {
    /// The first offset that has been neither delivered nor deferred.
    pub next_offset: QueueOffset,
    /// The in-flight and deferred messages, by offset. Includes only the first deferred message of
    /// each message group.
    pub inflight: BTreeMap<QueueOffset, Delivery>,
    /// The number of deferred messages in `inflight`.
    pub deferred_count: usize,
    /// The end of the invisible time of each in-flight message, as (Unix time in milliseconds,
    /// offset), by the hash of the filter with which it was received.
    pub deadlines_by_filter: BTreeMap<u64, BTreeSet<(u64, QueueOffset)>>,
    /// The number of in-flight messages that were delivered more than once.
    pub retried_count: usize,
    /// The offsets in `inflight`, by nonzero message group hash. Only FIFO consumer groups populate
    /// it.
    pub(crate) message_groups: BTreeMap<u64, BTreeSet<QueueOffset>>,
    /// The number of messages that are blocked behind the first deferred message of their message
    /// group. Their offsets are only in the state store.
    pub blocked_count: u64,
    /// The log index of the last reset of any kind: by an operator, or by a consumer that moved the
    /// cursor backwards or discarded its in-flight messages.
    pub last_reset_index: Option<LogIndex>,
    /// The last time that an operator reset this cursor, if ever.
    pub reset: Option<CursorReset>,
}

/// An operator's reset of a cursor. Remoting consumers keep their own offsets, so the broker must
/// remember the reset in order to correct them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CursorReset {
    /// The log index of the reset.
    pub index: LogIndex,
    /// The offset to which the cursor was reset.
    pub offset: QueueOffset,
    /// Whether no consumer has confirmed the reset yet. The cursor ignores commits until then.
    pub is_pending: bool,
}

impl QueueCursor {
    /// Returns the commit offset: every offset below it is consumed.
    pub fn commit_offset(&self) -> QueueOffset {
        self.inflight.keys().next().copied().unwrap_or(self.next_offset)
    }

    /// Returns the number of messages that the cursor has passed but that are not consumed.
    pub fn unconsumed_count(&self) -> u64 {
        self.inflight.len() as u64 + self.blocked_count
    }

    /// Returns whether the message group has a deferred message.
    pub(crate) fn has_deferred(&self, message_group_hash: u64) -> bool {
        // Within a message group, in-flight messages precede deferred ones.
        let last = self.message_groups.get(&message_group_hash).and_then(BTreeSet::last);
        last.and_then(|last| self.inflight.get(last)).is_some_and(Delivery::is_deferred)
    }

    /// Returns whether any message is still invisible at `time_ms`.
    pub(crate) fn has_inflight_at(&self, time_ms: u64) -> bool {
        let mut last = self.deadlines_by_filter.values().filter_map(BTreeSet::last);
        last.any(|(until_ms, _)| *until_ms > time_ms)
    }

    /// Returns the first offset below `offset` that is protected from retention, because its
    /// message is in flight with an invisible time that ends at or after `since_ms`.
    pub fn first_pinned(&self, offset: QueueOffset, since_ms: u64) -> Option<QueueOffset> {
        let mut before = self.inflight.range(..offset);
        before.find(|(_, delivery)| delivery.is_pinned(since_ms)).map(|(offset, _)| *offset)
    }

    /// Iterates over the offsets of a message group's deliveries that precede `offset`.
    pub fn before_in_message_group(
        &self,
        message_group_hash: u64,
        offset: QueueOffset,
    ) -> impl DoubleEndedIterator<Item = QueueOffset> + '_ {
        let message_group = self.message_groups.get(&message_group_hash);
        message_group.into_iter().flat_map(move |offsets| offsets.range(..offset).copied())
    }

    /// Adds a delivery and indexes it. There must be no delivery at `offset` yet.
    fn put(&mut self, offset: QueueOffset, delivery: Delivery) {
        self.deferred_count += usize::from(delivery.is_deferred());
        self.retried_count += usize::from(delivery.attempt() > 1);
        if delivery.message_group_hash() != 0 {
            self.message_groups.entry(delivery.message_group_hash()).or_default().insert(offset);
        }
        if let Some(record) = delivery.inflight() {
            let deadlines = self.deadlines_by_filter.entry(record.filter_hash).or_default();
            deadlines.insert((record.visible_at_ms, offset));
        }
        let previous = self.inflight.insert(offset, delivery);
        assert!(previous.is_none(), "offset {offset} must have only one delivery: {previous:?}");
    }

    /// Removes the delivery at `offset` and its index entries.
    fn take(&mut self, offset: QueueOffset) -> Option<Delivery> {
        let delivery = self.inflight.remove(&offset)?;
        self.deferred_count -= usize::from(delivery.is_deferred());
        self.retried_count -= usize::from(delivery.attempt() > 1);
        if let Some(record) = delivery.inflight() {
            let position = (record.visible_at_ms, offset);
            remove_from_index(&mut self.deadlines_by_filter, &record.filter_hash, &position);
        }
        remove_from_index(&mut self.message_groups, &delivery.message_group_hash(), &offset);
        assert!(
            self.deferred_count + self.retried_count <= self.inflight.len(),
            "the {} deferred and {} retried messages must be among the {} deliveries",
            self.deferred_count,
            self.retried_count,
            self.inflight.len()
        );
        Some(delivery)
    }
}

impl ConsumerState {
    /// Returns the number of unconsumed messages that retention deleted in the given Raft term.
    pub fn expired_count(&self, term: u64) -> u64 {
        if self.expired.term == term { self.expired.count } else { 0 }
    }

    /// Returns the time at which retention last deleted unconsumed messages.
    pub fn last_expired_ms(&self) -> u64 {
        self.expired.last_ms
    }

    /// Records that retention deleted `count` unconsumed messages. A new term restarts the count.
    pub(super) fn add_expired(&mut self, term: u64, count: u64, time_ms: u64) {
        if count > 0 {
            let count = self.expired_count(term) + count;
            self.expired = ExpiredCounter { term, count, last_ms: time_ms };
        }
    }

    /// Returns the cursor of a queue, creating it at offset 0 if absent.
    pub fn cursor_or_insert(&mut self, queue_id: QueueId) -> &mut QueueCursor {
        let queues = if is_lite(queue_id) { &mut self.lite.cursors } else { &mut self.queues };
        queues.entry(queue_id).or_default()
    }

    /// Returns the cursor of a queue, or `None` if the group has not started to consume it.
    pub fn cursor(&self, queue_id: QueueId) -> Option<&QueueCursor> {
        let queues = if is_lite(queue_id) { &self.lite.cursors } else { &self.queues };
        queues.get(&queue_id)
    }

    pub(crate) fn cursor_mut(&mut self, queue_id: QueueId) -> Option<&mut QueueCursor> {
        let queues = if is_lite(queue_id) { &mut self.lite.cursors } else { &mut self.queues };
        queues.get_mut(&queue_id)
    }

    /// Iterates over the cursors, including lite topic cursors, in queue ID order, starting at
    /// `queue_id`.
    pub fn cursors_from(&self, queue_id: QueueId) -> impl Iterator<Item = (QueueId, &QueueCursor)> {
        let all = self.queues.range(queue_id..).chain(self.lite.cursors.range(queue_id..));
        all.map(|(queue_id, cursor)| (*queue_id, cursor))
    }

    /// Returns whether any message received with the given filter is still invisible at `time_ms`.
    /// Lite topics are not checked.
    pub fn has_inflight_for_filter(&self, filter_hash: u64, time_ms: u64) -> bool {
        let last =
            |cursor: &QueueCursor| Some(cursor.deadlines_by_filter.get(&filter_hash)?.last()?.0);
        self.queues.values().filter_map(last).any(|until_ms| until_ms > time_ms)
    }

    /// Returns the delivery of a message that the cursor has passed, or `None` if the message is
    /// consumed or blocked.
    pub fn delivery(&self, queue_id: QueueId, offset: QueueOffset) -> Option<&Delivery> {
        self.cursor(queue_id)?.inflight.get(&offset)
    }

    /// Iterates over the (queue ID, offset) of a client's deliveries. After a reset, `by_owner` may
    /// contain very many stale entries, so this seeks from one existing delivery to the next.
    pub fn owned_by(&self, client_id: &str) -> impl Iterator<Item = (QueueId, QueueOffset)> + '_ {
        let positions = self.by_owner.get(client_id);
        let mut from = (QueueId(0), QueueOffset(0));
        std::iter::from_fn(move || {
            while let Some(position) = positions?.range(from..).next().copied() {
                let inflight = self.cursor(position.0).map(|cursor| &cursor.inflight);
                let next = inflight.and_then(|inflight| inflight.range(position.1..).next());
                // If the queue has no further delivery, continue in the next queue.
                from = (position.0, next.map_or(QueueOffset::MAX, |(offset, _)| *offset));
                if from == position {
                    from.1 += 1;
                    return Some(position);
                }
            }
            None
        })
    }

    /// Returns whether there are no cursors, subscriptions, locks or lite topic state.
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
            && self.lite.is_empty()
            && self.subscriptions.is_empty()
            && self.locks.is_empty()
    }

    /// Returns whether the client has deliveries in `by_owner` or subscribes to lite topics.
    fn has_client(&self, client_id: &str) -> bool {
        self.by_owner.contains_key(client_id) || self.lite.subscriptions(client_id).is_some()
    }

    /// Iterates over the clients that have deliveries or lite subscriptions. A client may appear
    /// twice.
    fn clients(&self) -> impl Iterator<Item = &Arc<str>> {
        self.by_owner.keys().chain(self.lite.members().map(|(client_id, _)| client_id))
    }

    fn schedule(&mut self, queue_id: QueueId, offset: QueueOffset, inflight: &Inflight) {
        let position = (inflight.visible_at_ms, queue_id, offset);
        let positions = if inflight.is_owned() {
            &mut self.owned
        } else {
            self.unowned.entry(inflight.counted_attempts()).or_default()
        };
        positions.insert(position);
    }

    fn unschedule(&mut self, queue_id: QueueId, offset: QueueOffset, inflight: &Inflight) {
        let position = (inflight.visible_at_ms, queue_id, offset);
        if inflight.is_owned() {
            self.owned.remove(&position);
        } else {
            remove_from_index(&mut self.unowned, &inflight.counted_attempts(), &position);
        }
    }

    /// Iterates, in deadline order, over the unowned deliveries whose attempt number is in
    /// `attempts` and whose `DeadlineIndex` key is in `range`. Deliveries that have reached the
    /// group's attempt limit are candidates for dead-lettering.
    pub fn unowned(
        &self,
        attempts: impl RangeBounds<u32>,
        range: Range<(u64, QueueId, QueueOffset)>,
    ) -> impl Iterator<Item = (u64, QueueId, QueueOffset)> {
        let parts = self.unowned.range(attempts);
        let parts = parts.map(|(_, positions)| positions.range(range.clone()).copied().peekable());
        let mut parts = parts.collect::<Vec<_>>();
        std::iter::from_fn(move || {
            let firsts = parts.iter_mut().filter_map(|part| Some((*part.peek()?, part)));
            firsts.min_by_key(|(first, _)| *first)?.1.next()
        })
    }

    /// Iterates over the deadline indexes, which together cover all in-flight messages except those
    /// of lite topics without subscribers.
    pub(super) fn deadline_indexes(&self) -> impl Iterator<Item = &DeadlineIndex> {
        self.unowned.values().chain([&self.owned])
    }

    /// Returns the time at which the next owned delivery needs renewal and the time at which the
    /// next unowned delivery expires.
    fn next_deadlines_ms(&self) -> [Option<u64>; 2] {
        let first = |positions: &DeadlineIndex| positions.first().map(|(time_ms, ..)| *time_ms);
        let renewal_ms = first(&self.owned).map(|time_ms| time_ms.saturating_sub(RENEWAL_LEAD_MS));
        [renewal_ms, self.unowned.values().filter_map(first).min()]
    }

    /// Returns whether the queue can have consumers. A lite topic without subscribers cannot, so
    /// its deliveries are kept out of the deadline indexes.
    fn can_have_consumers(&self, queue_id: QueueId) -> bool {
        !is_lite(queue_id) || self.lite.subscribers(queue_id).next().is_some()
    }

    /// Subscribes a client to a lite topic and schedules the deadlines of the topic's deliveries.
    fn subscribe_lite(&mut self, client_id: &str, queue_id: QueueId) {
        self.lite.subscribe(client_id, queue_id);
        for (offset, record) in self.lite_inflight(queue_id) {
            self.schedule(queue_id, offset, &record);
        }
    }

    /// Unsubscribes a client from a lite topic. If no subscriber remains, unschedules the deadlines
    /// of the topic's deliveries.
    fn unsubscribe_lite(&mut self, client_id: &str, queue_id: QueueId) {
        self.lite.unsubscribe(client_id, queue_id);
        if self.can_have_consumers(queue_id) {
            return;
        }
        for (offset, record) in self.lite_inflight(queue_id) {
            self.unschedule(queue_id, offset, &record);
        }
    }

    /// Returns a copy of the in-flight messages of a lite topic, which are few.
    fn lite_inflight(&self, queue_id: QueueId) -> Vec<(QueueOffset, Inflight)> {
        let cursor = self.lite.cursors.get(&queue_id);
        let deliveries = cursor.into_iter().flat_map(|cursor| &cursor.inflight);
        deliveries
            .filter_map(|(offset, delivery)| Some((*offset, delivery.inflight()?.clone())))
            .collect()
    }

    /// Inserts a delivery, replacing any existing delivery at that offset.
    fn insert(&mut self, queue_id: QueueId, offset: QueueOffset, delivery: Delivery) {
        if let Some(previous) = self.cursor_or_insert(queue_id).take(offset) {
            self.unlink(queue_id, offset, &previous);
        }
        self.delivery_count += 1;
        if let Delivery::Inflight(record) = &delivery {
            if self.receiver == 0 {
                // Loading the state restores deliveries without a pop.
                self.receiver = record.user_hash;
            }
            if self.can_have_consumers(queue_id) {
                self.schedule(queue_id, offset, record);
            }
            if let Some(owner) = record.client_id() {
                self.by_owner.entry(owner.clone()).or_default().insert((queue_id, offset));
            }
            if record.attempt_hash != 0 {
                let positions = self.by_attempt_id.entry(record.attempt_hash).or_default();
                positions.insert((queue_id, offset));
            }
        }
        let is_deferred = delivery.is_deferred();
        let message_group_hash = delivery.message_group_hash();
        let cursor = self.cursor_or_insert(queue_id);
        cursor.put(offset, delivery);
        let is_first = cursor.before_in_message_group(message_group_hash, offset).next().is_none();
        let message_group = cursor.message_groups.get(&message_group_hash);
        let after = message_group.and_then(|offsets| offsets.range(offset + 1..).next().copied());
        if is_deferred && is_first {
            self.ready.insert((queue_id, offset));
        }
        if let Some(after) = after {
            // The successor may have been the first message of its message group until now.
            self.ready.remove(&(queue_id, after));
        }
    }

    /// Removes a delivery. Returns it with the offset of the next message in its message group, if
    /// that message is now ready.
    fn remove(
        &mut self,
        queue_id: QueueId,
        offset: QueueOffset,
    ) -> Option<(Delivery, Option<QueueOffset>)> {
        let cursor = self.cursor_mut(queue_id)?;
        let delivery = cursor.take(offset)?;
        let message_group = cursor.message_groups.get(&delivery.message_group_hash());
        let is_deferred =
            |offset: &QueueOffset| cursor.inflight.get(offset).is_some_and(Delivery::is_deferred);
        let next = message_group.and_then(|offsets| offsets.first().copied()).filter(is_deferred);
        self.unlink(queue_id, offset, &delivery);
        if let Some(next) = next {
            self.ready.insert((queue_id, next));
        }
        Some((delivery, next))
    }

    /// Removes a delivery from the secondary indexes.
    fn unlink(&mut self, queue_id: QueueId, offset: QueueOffset, delivery: &Delivery) {
        // A discarded delivery can outlive the consumer state that counted it.
        self.delivery_count = self.delivery_count.saturating_sub(1);
        let Some(record) = delivery.inflight() else {
            self.ready.remove(&(queue_id, offset));
            return;
        };
        self.unschedule(queue_id, offset, record);
        if let Some(owner) = record.client_id() {
            remove_from_index(&mut self.by_owner, owner, &(queue_id, offset));
        }
        remove_from_index(&mut self.by_attempt_id, &record.attempt_hash, &(queue_id, offset));
    }
}

/// Removes `value` from the set under `key`, and drops the set if it becomes empty. Returns whether
/// the value was present.
fn remove_from_index<K: Ord + ?Sized, V: Ord + ?Sized>(
    index: &mut BTreeMap<impl Ord + Borrow<K>, BTreeSet<impl Ord + Borrow<V>>>,
    key: &K,
    value: &V,
) -> bool {
    let Some(values) = index.get_mut(key) else { return false };
    let was_present = values.remove(value);
    if values.is_empty() {
        index.remove(key);
    }
    was_present
}

/// The consumer states of all (consumer group, topic) pairs, indexed by topic, group, deadline and
/// client so that no operation needs a full scan.
#[derive(Debug, Default)]
pub struct ConsumerStates {
    /// The primary map, keyed by (topic ID, group ID).
    by_topic: BTreeMap<(TopicId, GroupId), ConsumerState>,
    by_group: BTreeSet<GroupTopic>,
    /// The pairs ordered by their next deadline, as Unix time in milliseconds. A pair has separate
    /// entries for renewal and for expiry, so that an expired message that no consumer receives
    /// cannot mask a pending renewal.
    by_deadline: BTreeSet<(u64, GroupTopic)>,
    /// The pairs in which each client has owned or abandoned deliveries, or lite subscriptions.
    by_client: BTreeMap<Arc<str>, BTreeSet<GroupTopic>>,
    /// Cursors replaced by a reset, by pair and queue ID. The secondary indexes still reference
    /// their deliveries. Such a delivery is swept before a new one is inserted at its offset.
    stale_cursors: BTreeMap<(GroupTopic, QueueId), Vec<QueueCursor>>,
    /// The IDs of deleted topics and groups whose consumer states await `take_deleted`.
    /// Other methods skip these states.
    deleted_topics: BTreeSet<TopicId>,
    deleted_groups: BTreeSet<GroupId>,
    /// The IDs of deleted topics that can still be restored. Their consumer states are retained,
    /// but lookups skip them.
    hidden_topics: BTreeSet<TopicId>,
    /// Entries of `by_client` that refer to consumer states removed by `take_deleted`.
    stale_clients: Vec<(Arc<str>, GroupTopic)>,
    /// The total number of lite topic subscriptions, across all clients and groups.
    pub lite_subscription_count: usize,
    /// The numbers of lite topic subscriptions, by the hash of the subscriber's user.
    pub lite_subscriptions_by_user: Counts<u64>,
    /// The numbers of deliveries in memory, by consumer group.
    pub deliveries_by_group: Counts<GroupId>,
    /// The numbers of deliveries in memory, by the hash of the user that last received from their
    /// pair. Only the leader's admission control reads them, because replicas may differ.
    pub deliveries_by_user: Counts<u64>,
}

/// The number of items of each owner, and their total.
#[derive(Debug, Default)]
pub struct Counts<K> {
    total: usize,
    by_owner: BTreeMap<K, usize>,
}

impl<K: Ord> Counts<K> {
    /// Returns the number of items of all owners.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns the number of items of `owner`.
    pub fn get(&self, owner: &K) -> usize {
        self.by_owner.get(owner).copied().unwrap_or(0)
    }

    /// Adds the difference between `after` and `before` to the owner's items.
    pub fn update(&mut self, owner: K, before: usize, after: usize) {
        if before == after {
            return;
        }
        self.total = self.total + after - before;
        match self.by_owner.entry(owner) {
            Entry::Vacant(vacant) => _ = vacant.insert(after - before),
            Entry::Occupied(entry) if *entry.get() + after == before => _ = entry.remove(),
            Entry::Occupied(mut entry) => *entry.get_mut() = *entry.get() + after - before,
        }
    }
}

impl ConsumerStates {
    /// Returns the state of a group in a topic, or `None` if it has none or either was deleted.
    pub fn get(&self, ids: &GroupTopic) -> Option<&ConsumerState> {
        if self.is_deleted(*ids) {
            return None;
        }
        self.by_topic.get(&(ids.topic, ids.group))
    }

    /// Returns a consumer state for updating cursors and subscriptions. Use
    /// [`Self::insert_delivery`] and [`Self::remove_delivery`] to change deliveries.
    pub fn get_mut(&mut self, ids: &GroupTopic) -> Option<&mut ConsumerState> {
        if self.is_deleted(*ids) {
            return None;
        }
        self.by_topic.get_mut(&(ids.topic, ids.group))
    }

    /// Like [`Self::get_mut`], but creates the state if absent. The group and the topic must exist.
    pub fn get_or_insert(&mut self, ids: GroupTopic) -> &mut ConsumerState {
        self.by_topic.entry((ids.topic, ids.group)).or_insert_with(|| {
            self.by_group.insert(ids);
            ConsumerState::default()
        })
    }

    /// Iterates over all consumer states with their IDs, ordered by topic.
    pub fn iter(&self) -> impl Iterator<Item = (GroupTopic, &ConsumerState)> {
        let all = self.by_topic.iter();
        let all =
            all.map(|((topic_id, group_id), state)| (GroupTopic::new(*group_id, *topic_id), state));
        all.filter(move |(ids, _)| !self.is_deleted(*ids))
    }

    /// Iterates over the consumer states of one topic.
    pub fn for_topic(
        &self,
        topic_id: TopicId,
    ) -> impl Iterator<Item = (GroupTopic, &ConsumerState)> {
        let range = self.by_topic.range((topic_id, GroupId(0))..=(topic_id, GroupId::MAX));
        let all = range
            .map(|((topic_id, group_id), state)| (GroupTopic::new(*group_id, *topic_id), state));
        let exists = !self.is_topic_deleted(topic_id);
        all.take_while(move |_| exists).filter(move |(ids, _)| !self.is_deleted(*ids))
    }

    /// Iterates over the (consumer group, topic) pairs of one topic.
    pub fn ids_for_topic(&self, topic_id: TopicId) -> impl Iterator<Item = GroupTopic> + '_ {
        self.for_topic(topic_id).map(|(ids, _)| ids)
    }

    /// Iterates over the (consumer group, topic) pairs of one consumer group.
    pub fn ids_for_group(&self, group_id: GroupId) -> impl Iterator<Item = GroupTopic> + '_ {
        let all = self.by_group.range(GroupTopic::all_in_group(group_id)).copied();
        let exists = !self.deleted_groups.contains(&group_id);
        all.take_while(move |_| exists).filter(move |ids| !self.is_deleted(*ids))
    }

    /// Iterates over the pairs in which a client has owned or abandoned deliveries, or lite
    /// subscriptions. May include deleted pairs.
    pub(crate) fn ids_for_client(&self, client_id: &str) -> impl Iterator<Item = GroupTopic> + '_ {
        self.by_client.get(client_id).into_iter().flatten().copied()
    }

    /// Returns the number of owned and abandoned deliveries that a client has in a group. After a
    /// reset, this includes discarded deliveries until they are swept.
    pub fn owned_count(&self, group_id: GroupId, client_id: &str) -> usize {
        let topics = self.ids_for_client(client_id).filter(|ids| ids.group == group_id);
        topics.filter_map(|ids| Some(self.get(&ids)?.by_owner.get(client_id)?.len())).sum()
    }

    /// Returns the number of owned deliveries, abandoned deliveries and lite subscriptions that a
    /// client has across all groups.
    pub fn releasable_count(&self, client_id: &str) -> usize {
        let counts = self.ids_for_client(client_id).filter_map(|ids| {
            let consumer_state = self.get(&ids)?;
            let owned = consumer_state.by_owner.get(client_id).map_or(0, BTreeSet::len);
            Some(owned + consumer_state.lite.subscriptions(client_id).map_or(0, BTreeSet::len))
        });
        counts.sum()
    }

    /// Iterates over the pairs whose next renewal or expiry deadline is in `times`. A pair may
    /// appear twice.
    pub fn ids_due_in(&self, times: Range<u64>) -> impl Iterator<Item = GroupTopic> + '_ {
        let all = self
            .by_deadline
            .range((times.start, GroupTopic::default())..(times.end, GroupTopic::default()));
        all.map(|(_, ids)| *ids).filter(move |ids| !self.is_deleted(*ids))
    }

    /// Iterates over the clients that have owned or abandoned deliveries, or lite subscriptions, in
    /// ID order, starting after `last`.
    pub fn clients_after<'a>(
        &'a self,
        last: &str,
    ) -> impl Iterator<Item = (&'a Arc<str>, &'a BTreeSet<GroupTopic>)> + use<'a> {
        self.by_client.range::<str, _>((Bound::Excluded(last), Bound::Unbounded))
    }

    /// Removes a consumer state. Dropping it may be expensive, so that is left to the caller.
    pub fn remove(&mut self, ids: GroupTopic) -> Option<ConsumerState> {
        let consumer_state = self.take(ids)?;
        for client_id in consumer_state.clients() {
            remove_from_index(&mut self.by_client, client_id, &ids);
        }
        Some(consumer_state)
    }

    /// Removes a consumer state from all indexes except `by_client`.
    fn take(&mut self, ids: GroupTopic) -> Option<ConsumerState> {
        let consumer_state = self.by_topic.remove(&(ids.topic, ids.group))?;
        self.by_group.remove(&ids);
        self.lite_subscription_count -= consumer_state.lite.subscription_count;
        for (client_id, queue_ids) in consumer_state.lite.members() {
            let user = user_hash_of_client(client_id);
            self.lite_subscriptions_by_user.update(user, queue_ids.len(), 0);
        }
        self.deliveries_by_group.update(ids.group, consumer_state.delivery_count, 0);
        self.deliveries_by_user.update(consumer_state.receiver, consumer_state.delivery_count, 0);
        for time_ms in consumer_state.next_deadlines_ms().into_iter().flatten() {
            self.by_deadline.remove(&(time_ms, ids));
        }
        Some(consumer_state)
    }

    /// Marks the consumer states of a topic as deleted, in constant time. The topic ID is never
    /// reused.
    pub(super) fn delete_topic(&mut self, topic_id: TopicId) {
        self.hidden_topics.remove(&topic_id);
        self.deleted_topics.insert(topic_id);
    }

    /// Hides the consumer states of a topic until [`Self::unhide_topic`] or
    /// [`Self::delete_topic`] is called.
    pub(super) fn hide_topic(&mut self, topic_id: TopicId) {
        self.hidden_topics.insert(topic_id);
    }

    /// Returns whether the group has consumed from the topic, even if the topic is hidden.
    pub(super) fn has_consumed(&self, ids: GroupTopic) -> bool {
        self.by_topic.contains_key(&(ids.topic, ids.group))
    }

    /// Undoes [`Self::hide_topic`].
    pub(super) fn unhide_topic(&mut self, topic_id: TopicId) {
        self.hidden_topics.remove(&topic_id);
    }

    fn is_topic_deleted(&self, topic_id: TopicId) -> bool {
        self.deleted_topics.contains(&topic_id) || self.hidden_topics.contains(&topic_id)
    }

    /// Marks the consumer states of a group as deleted, in constant time. The group ID is never
    /// reused.
    pub(super) fn delete_group(&mut self, group_id: GroupId) {
        self.deleted_groups.insert(group_id);
    }

    fn is_deleted(&self, ids: GroupTopic) -> bool {
        self.is_topic_deleted(ids.topic) || self.deleted_groups.contains(&ids.group)
    }

    /// Removes one deleted consumer state and returns it with its IDs. [`Self::sweep`] later
    /// removes its entries from the client index.
    pub(super) fn take_deleted(&mut self) -> Option<(GroupTopic, ConsumerState)> {
        let ids = self.next_deleted()?;
        let consumer_state = self.take(ids)?;
        self.stale_clients
            .extend(consumer_state.clients().map(|client_id| (client_id.clone(), ids)));
        Some((ids, consumer_state))
    }

    /// Returns the IDs of the next deleted consumer state. Also drops the deletion marks of topics
    /// and groups that have no state left.
    fn next_deleted(&mut self) -> Option<GroupTopic> {
        while let Some(topic_id) = self.deleted_topics.first().copied() {
            let first =
                self.by_topic.range((topic_id, GroupId(0))..=(topic_id, GroupId::MAX)).next();
            if let Some(((_, group_id), _)) = first {
                return Some(GroupTopic::new(*group_id, topic_id));
            }
            self.deleted_topics.remove(&topic_id);
        }
        while let Some(group_id) = self.deleted_groups.first().copied() {
            if let Some(ids) = self.by_group.range(GroupTopic::all_in_group(group_id)).next() {
                return Some(*ids);
            }
            self.deleted_groups.remove(&group_id);
        }
        None
    }

    /// Moves a cursor and discards the queue's deliveries in constant time. [`Self::sweep`] frees
    /// their memory later.
    pub fn reset(&mut self, ids: GroupTopic, queue_id: QueueId, next_offset: QueueOffset) {
        let Some(consumer_state) = self.get_mut(&ids) else { return };
        let cursor = consumer_state.cursor_or_insert(queue_id);
        let QueueCursor { last_reset_index, reset, .. } = *cursor;
        let moved = QueueCursor { next_offset, last_reset_index, reset, ..QueueCursor::default() };
        let previous = std::mem::replace(cursor, moved);
        if !previous.inflight.is_empty() {
            self.stale_cursors.entry((ids, queue_id)).or_default().push(previous);
        }
    }

    /// Returns whether `sweep` or `take_deleted` has work left.
    pub fn has_garbage(&self) -> bool {
        !(self.stale_cursors.is_empty()
            && self.deleted_topics.is_empty()
            && self.deleted_groups.is_empty()
            && self.stale_clients.is_empty())
    }

    /// Frees up to `count` deliveries that a reset discarded, and up to `count` client index
    /// entries of deleted consumer states.
    pub fn sweep(&mut self, count: usize) {
        let remaining = self.stale_clients.len().saturating_sub(count);
        for (client_id, ids) in self.stale_clients.drain(remaining..) {
            remove_from_index(&mut self.by_client, &client_id, &ids);
        }
        for _ in 0..count {
            let Some((queue, cursors)) = self.stale_cursors.first_key_value() else { return };
            let (ids, queue_id) = *queue;
            let offset = cursors.iter().find_map(|cursor| cursor.inflight.keys().next().copied());
            match offset {
                Some(offset) => self.sweep_offset(ids, queue_id, offset),
                None => drop(self.stale_cursors.remove(&(ids, queue_id))),
            }
        }
    }

    /// Frees the discarded delivery at this offset, if there is one.
    fn sweep_offset(&mut self, ids: GroupTopic, queue_id: QueueId, offset: QueueOffset) {
        let Some(cursors) = self.stale_cursors.get_mut(&(ids, queue_id)) else { return };
        let Some(delivery) = cursors.iter_mut().find_map(|cursor| cursor.take(offset)) else {
            return;
        };
        let owner = delivery.client_id().cloned();
        self.update(ids, (queue_id, offset), owner, |state| {
            state.unlink(queue_id, offset, &delivery)
        });
    }

    /// Bounds the work of trimming a queue, that is, of deleting its messages below `offset`.
    /// Returns the offset that one trim may reach and the number of deliveries that it removes.
    ///
    /// The trim removes at most `count` deliveries, or one per consumer group if that is more. If a
    /// group has more than [`BLOCKED_TRIM_MAX`] blocked messages, the trim advances at most that
    /// many offsets past the group's first delivery.
    pub(crate) fn limit_trim(
        &self,
        topic_id: TopicId,
        queue_id: QueueId,
        offset: QueueOffset,
        count: usize,
    ) -> (QueueOffset, usize) {
        let cursors =
            || self.for_topic(topic_id).filter_map(move |(_, state)| state.cursor(queue_id));
        let backlogged = cursors().filter(|cursor| cursor.blocked_count > BLOCKED_TRIM_MAX);
        let offset = backlogged
            .map(|cursor| cursor.commit_offset() + BLOCKED_TRIM_MAX)
            .fold(offset, QueueOffset::min);
        let removed_before = |offset: QueueOffset| -> usize {
            cursors().map(|cursor| cursor.inflight.range(..offset).take(count + 1).count()).sum()
        };
        let total = removed_before(offset);
        if total <= count {
            return (offset, total);
        }
        let is_affected = |cursor: &&QueueCursor| cursor.inflight.range(..offset).next().is_some();
        let share = (count / cursors().filter(is_affected).count()).max(1);
        let first_retained =
            cursors().filter_map(|cursor| cursor.inflight.range(..offset).nth(share));
        let limit = first_retained.map(|(offset, _)| *offset).fold(offset, QueueOffset::min);
        (limit, removed_before(limit))
    }

    /// Counts the deliveries of a pair against the user with this hash from now on.
    pub(crate) fn set_receiver(&mut self, ids: GroupTopic, user_hash: u64) {
        if self.get(&ids).is_some_and(|state| state.receiver != user_hash) {
            self.update(ids, Default::default(), None, |state| state.receiver = user_hash);
        }
    }

    /// Inserts a delivery, replacing any existing delivery at that offset.
    pub fn insert_delivery(
        &mut self,
        ids: GroupTopic,
        queue_id: QueueId,
        offset: QueueOffset,
        delivery: Delivery,
    ) {
        self.sweep_offset(ids, queue_id, offset);
        let owner = delivery.client_id().cloned();
        self.update(ids, (queue_id, offset), owner, |state| {
            state.insert(queue_id, offset, delivery)
        });
    }

    /// Removes a delivery. Returns it with the offset of the next message in its message group, if
    /// that message is now ready.
    pub fn remove_delivery(
        &mut self,
        ids: GroupTopic,
        queue_id: QueueId,
        offset: QueueOffset,
    ) -> Option<(Delivery, Option<QueueOffset>)> {
        self.update(ids, (queue_id, offset), None, |state| state.remove(queue_id, offset))?
    }

    /// Subscribes a client to the lite topic that `queue_id` backs. Subscribing twice has no
    /// effect.
    pub fn subscribe_lite(&mut self, ids: GroupTopic, client_id: &str, queue_id: QueueId) {
        let client = Some(client_id.into());
        self.update(ids, (queue_id, QueueOffset(0)), client, |state| {
            state.subscribe_lite(client_id, queue_id)
        });
    }

    pub(crate) fn unsubscribe_lite(&mut self, ids: GroupTopic, client_id: &str, queue_id: QueueId) {
        let client = Some(client_id.into());
        self.update(ids, (queue_id, QueueOffset(0)), client, |state| {
            state.unsubscribe_lite(client_id, queue_id)
        });
    }

    /// Runs a mutation on a consumer state, then updates the deadline index, the client index and
    /// the counts. The client index is updated only for `client_id` and for the
    /// previous owner of the delivery at `offset`.
    fn update<T>(
        &mut self,
        ids: GroupTopic,
        (queue_id, offset): (QueueId, QueueOffset),
        client_id: Option<Arc<str>>,
        mutate: impl FnOnce(&mut ConsumerState) -> T,
    ) -> Option<T> {
        let consumer_state = self.by_topic.get_mut(&(ids.topic, ids.group))?;
        let before_ms = consumer_state.next_deadlines_ms();
        let owner = consumer_state.delivery(queue_id, offset).and_then(Delivery::client_id);
        let owner = owner.filter(|owner| client_id.as_ref() != Some(owner)).cloned();
        let counts = |state: &ConsumerState| {
            (state.lite.subscription_count, state.delivery_count, state.receiver)
        };
        let (old_subscriptions, old_deliveries, old_receiver) = counts(consumer_state);
        let result = mutate(consumer_state);
        let (subscriptions, deliveries, receiver) = counts(consumer_state);
        if subscriptions != old_subscriptions {
            self.lite_subscription_count += subscriptions;
            self.lite_subscription_count -= old_subscriptions;
            let user = client_id.as_deref().map_or(0, user_hash_of_client);
            self.lite_subscriptions_by_user.update(user, old_subscriptions, subscriptions);
        }
        self.deliveries_by_group.update(ids.group, old_deliveries, deliveries);
        if receiver != old_receiver {
            self.deliveries_by_user.update(old_receiver, old_deliveries, 0);
            self.deliveries_by_user.update(receiver, 0, old_deliveries);
        }
        self.deliveries_by_user.update(receiver, old_deliveries, deliveries);
        let after_ms = consumer_state.next_deadlines_ms();
        if before_ms != after_ms {
            for time_ms in before_ms.into_iter().flatten() {
                self.by_deadline.remove(&(time_ms, ids));
            }
            self.by_deadline.extend(after_ms.into_iter().flatten().map(|time_ms| (time_ms, ids)));
        }
        for client_id in owner.into_iter().chain(client_id).filter(|id| !id.is_empty()) {
            if consumer_state.has_client(&client_id) {
                self.by_client.entry(client_id).or_default().insert(ids);
            } else {
                remove_from_index(&mut self.by_client, &client_id, &ids);
            }
        }
        Some(result)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(group: u32, topic: u32) -> GroupTopic {
        GroupTopic::new(GroupId(group), TopicId(topic))
    }

    fn record(attempt: u32, message_group_hash: u64) -> wire::InflightRecord {
        wire::InflightRecord {
            attempt,
            message_group_hash,
            visible_at_ms: 10,
            ..Default::default()
        }
    }

    fn delivery(attempt: u32, message_group_hash: u64) -> Delivery {
        record(attempt, message_group_hash).into()
    }

    #[test]
    fn only_the_first_message_of_a_message_group_is_ready() {
        let mut consumer_state = ConsumerState::default();
        consumer_state.insert(QueueId(0), QueueOffset(1), delivery(1, 7));
        consumer_state.insert(QueueId(0), QueueOffset(2), delivery(0, 7));
        consumer_state.insert(QueueId(0), QueueOffset(3), delivery(0, 7));
        consumer_state.insert(QueueId(0), QueueOffset(4), delivery(0, 8));
        assert_eq!(consumer_state.ready.iter().collect::<Vec<_>>(), [(QueueId(0), QueueOffset(4))]);
        let (_, next) = consumer_state.remove(QueueId(0), QueueOffset(1)).unwrap();
        assert_eq!(next, Some(QueueOffset(2)));
        assert_eq!(
            consumer_state.ready.iter().collect::<Vec<_>>(),
            [(QueueId(0), QueueOffset(2)), (QueueId(0), QueueOffset(4))]
        );
        // Once offset 2 is in flight, neither it nor its successor is ready.
        consumer_state.insert(QueueId(0), QueueOffset(2), delivery(1, 7));
        assert_eq!(consumer_state.ready.iter().collect::<Vec<_>>(), [(QueueId(0), QueueOffset(4))]);
        assert_eq!(consumer_state.deadline_indexes().flatten().count(), 1);
    }

    #[test]
    fn inserting_an_earlier_message_blocks_the_ready_one() {
        let mut consumer_state = ConsumerState::default();
        consumer_state.insert(QueueId(0), QueueOffset(2), delivery(0, 7));
        assert_eq!(consumer_state.ready.iter().collect::<Vec<_>>(), [(QueueId(0), QueueOffset(2))]);
        consumer_state.insert(QueueId(0), QueueOffset(1), delivery(1, 7));
        assert_eq!(consumer_state.ready.iter().next(), None);
        consumer_state.remove(QueueId(0), QueueOffset(1));
        assert_eq!(consumer_state.ready.iter().collect::<Vec<_>>(), [(QueueId(0), QueueOffset(2))]);
    }

    #[test]
    fn removing_a_delivery_clears_all_indexes() {
        let mut consumer_state = ConsumerState::default();
        let with_attempt = wire::InflightRecord { attempt_hash: 5, ..record(1, 7) };
        consumer_state.insert(QueueId(0), QueueOffset(1), with_attempt.into());
        assert_eq!(consumer_state.by_attempt_id.len(), 1);
        consumer_state.remove(QueueId(0), QueueOffset(1));
        assert!(consumer_state.unowned.is_empty() && consumer_state.by_attempt_id.is_empty());
        assert!(consumer_state.queues[&QueueId(0)].message_groups.is_empty());
        assert_eq!(consumer_state.remove(QueueId(0), QueueOffset(1)), None);
    }

    #[test]
    fn expired_deliveries_are_ordered_by_deadline_across_attempts() {
        let mut consumer_state = ConsumerState::default();
        for (offset, attempt) in [(1, 2), (2, 1), (3, 5), (4, 1)] {
            let visible_at_ms = offset;
            let offset = QueueOffset(offset);
            consumer_state.insert(
                QueueId(0),
                offset,
                wire::InflightRecord { visible_at_ms, ..record(attempt, 0) }.into(),
            );
        }
        let due = consumer_state
            .unowned(..5, (2, QueueId(0), QueueOffset(0))..(9, QueueId(0), QueueOffset(0)))
            .map(|(.., offset)| offset.get());
        assert_eq!(due.collect::<Vec<_>>(), [2, 4]);
        let due = consumer_state
            .unowned(..5, (0, QueueId(0), QueueOffset(0))..(4, QueueId(0), QueueOffset(0)))
            .map(|(.., offset)| offset.get());
        assert_eq!(due.collect::<Vec<_>>(), [1, 2]);
    }

    #[test]
    fn owned_by_skips_deliveries_discarded_by_a_reset() {
        let ids = ids(1, 2);
        let mut all = ConsumerStates::default();
        all.get_or_insert(ids);
        let deliver = |all: &mut ConsumerStates, queue_id, offset| {
            let renew_client_id = "c".to_owned();
            let owned = wire::InflightRecord { renew_client_id, ..record(1, 0) };
            all.insert_delivery(ids, queue_id, offset, owned.into());
        };
        for (queue_id, offset) in [
            (QueueId(0), QueueOffset(1)),
            (QueueId(0), QueueOffset(2)),
            (QueueId(0), QueueOffset(5)),
            (QueueId(1), QueueOffset(3)),
            (QueueId(2), QueueOffset(4)),
        ] {
            deliver(&mut all, queue_id, offset);
        }
        all.reset(ids, QueueId(0), QueueOffset(0));
        all.reset(ids, QueueId(2), QueueOffset(0));
        deliver(&mut all, QueueId(0), QueueOffset(2));
        let owned = |all: &ConsumerStates| all.get(&ids).unwrap().owned_by("c").collect::<Vec<_>>();
        assert_eq!(owned(&all), [(QueueId(0), QueueOffset(2)), (QueueId(1), QueueOffset(3))]);
        all.sweep(9);
        assert!(!all.has_garbage());
        assert_eq!(owned(&all), [(QueueId(0), QueueOffset(2)), (QueueId(1), QueueOffset(3))]);
        assert_eq!((all.owned_count(ids.group, "c"), all.owned_count(ids.group, "d")), (2, 0));
        assert_eq!((all.releasable_count("c"), all.releasable_count("d")), (2, 0));
    }

    #[test]
    fn deleted_states_are_hidden_and_eventually_freed() {
        let mut all = ConsumerStates::default();
        for ids in [ids(1, 1), ids(1, 2), ids(2, 1), ids(2, 2)] {
            all.get_or_insert(ids);
            let renew_client_id = "c".to_owned();
            let owned = wire::InflightRecord { renew_client_id, ..record(1, 0) };
            all.insert_delivery(ids, QueueId(0), QueueOffset(1), owned.into());
        }
        all.delete_topic(TopicId(1));
        all.delete_group(GroupId(1));
        assert!(all.get(&ids(1, 2)).is_none() && all.get_mut(&ids(2, 1)).is_none());
        assert_eq!(
            all.ids_for_topic(TopicId(1)).chain(all.ids_for_topic(TopicId(2))).collect::<Vec<_>>(),
            [ids(2, 2)]
        );
        assert_eq!(
            all.ids_for_group(GroupId(1)).chain(all.ids_for_group(GroupId(2))).collect::<Vec<_>>(),
            [ids(2, 2)]
        );
        assert_eq!(all.ids_due_in(0..u64::MAX).collect::<Vec<_>>(), [ids(2, 2)]);
        assert_eq!(all.releasable_count("c"), 1);
        assert_eq!(std::iter::from_fn(|| all.take_deleted()).count(), 3);
        all.sweep(2);
        assert!(all.has_garbage());
        all.sweep(2);
        assert!(!all.has_garbage());
        assert_eq!(all.ids_for_client("c").collect::<Vec<_>>(), [ids(2, 2)]);
        assert_eq!((all.by_topic.len(), all.by_group.len(), all.by_deadline.len()), (1, 1, 1));
    }

    #[test]
    fn groups_without_deliveries_do_not_slow_a_trim() {
        let mut all = ConsumerStates::default();
        (1..=500).for_each(|group_id| {
            _ = all.get_or_insert(ids(group_id, 1)).cursor_or_insert(QueueId(0))
        });
        (0..2000)
            .map(QueueOffset)
            .for_each(|offset| all.insert_delivery(ids(1, 1), QueueId(0), offset, delivery(1, 0)));
        assert_eq!(
            all.limit_trim(TopicId(1), QueueId(0), QueueOffset(2000), 500),
            (QueueOffset(500), 500)
        );
    }

    #[test]
    fn expiry_and_renewal_are_indexed_by_deadline() {
        let ids = ids(1, 2);
        let mut all = ConsumerStates::default();
        all.get_or_insert(ids);
        let due_count = |all: &ConsumerStates, now_ms| all.ids_due_in(0..now_ms + 1).count();
        all.insert_delivery(ids, QueueId(0), QueueOffset(1), delivery(1, 0));
        assert_eq!((due_count(&all, 9), due_count(&all, 10)), (0, 1));
        all.insert_delivery(ids, QueueId(0), QueueOffset(1), delivery(3, 0));
        let consumer_state = all.get(&ids).unwrap();
        let past = || (0, QueueId(0), QueueOffset(0))..(11, QueueId(0), QueueOffset(0));
        let due = |max_attempts: u32| consumer_state.unowned(..max_attempts, past()).count();
        let exhausted = |max_attempts: u32| consumer_state.unowned(max_attempts.., past()).count();
        assert_eq!((due(3), exhausted(3), due(4), exhausted(4)), (0, 1, 1, 0));
        let renew_client_id = "c".to_owned();
        let visible_at_ms = RENEWAL_LEAD_MS + 5;
        let owned = wire::InflightRecord { renew_client_id, visible_at_ms, ..record(3, 0) };
        all.insert_delivery(ids, QueueId(0), QueueOffset(1), owned.into());
        assert_eq!((due_count(&all, 4), due_count(&all, 5)), (0, 1));
        assert_eq!(all.ids_for_client("c").collect::<Vec<_>>(), [ids]);
        all.remove_delivery(ids, QueueId(0), QueueOffset(1));
        assert_eq!((due_count(&all, u64::MAX - 1), all.ids_for_client("c").count()), (0, 0));
    }

    #[test]
    fn an_expired_delivery_does_not_mask_a_pending_renewal() {
        let ids = ids(1, 2);
        let mut all = ConsumerStates::default();
        all.get_or_insert(ids);
        all.insert_delivery(ids, QueueId(0), QueueOffset(1), delivery(1, 0));
        let renew_client_id = "c".to_owned();
        let visible_at_ms = RENEWAL_LEAD_MS + 500;
        let owned = wire::InflightRecord { renew_client_id, visible_at_ms, ..record(1, 0) };
        all.insert_delivery(ids, QueueId(0), QueueOffset(2), owned.into());
        assert_eq!(all.ids_due_in(400..501).collect::<Vec<_>>(), [ids]);
        all.remove(ids);
        assert_eq!(all.ids_due_in(0..u64::MAX).count(), 0);
    }

    #[test]
    fn subscriptions_are_indexed_by_client_and_by_queue() {
        let mut lite = LiteConsumerState::default();
        lite.subscribe("c", QueueId(1));
        lite.subscribe("d", QueueId(1));
        lite.subscribe("c", QueueId(2));
        assert_eq!(
            lite.subscribers(QueueId(1)).map(|client_id| &**client_id).collect::<Vec<_>>(),
            ["c", "d"]
        );
        assert_eq!(lite.subscriptions("c"), Some(&BTreeSet::from([1, 2].map(QueueId))));
        lite.unsubscribe("c", QueueId(1));
        lite.unsubscribe("d", QueueId(1));
        assert_eq!(lite.subscriber_count(QueueId(1)), 0);
        assert_eq!(lite.members().count(), 1);
    }
}

//! The state of each consumer group in each topic: cursors and unconsumed messages.
//!
//! A message that the cursor has passed is consumed, *in flight* (delivered but not acknowledged)
//! or *deferred* (not delivered yet, because of FIFO order or another member's filter). The last
//! two are tracked as deliveries. Only the first deferred message of a message group is a delivery;
//! later ones are *blocked* and exist only in the state store. Those without a message group are
//! *skipped*, and kept as ranges. A *lite topic* is a named queue of a
//! parent topic that clients subscribe to individually. It tracks all its deferred messages as
//! deliveries. A *waiting retry* is a delivery that exists only in the store; see `apply::retries`.
//!
//! Invariants:
//!
//! - `ConsumerState::unowned`, `ConsumerState::owned`, `ConsumerState::by_owner`,
//!   `ConsumerState::ready`, `ConsumerState::returned`, `ConsumerState::by_attempt_id` and
//!   `QueueCursor::message_groups` are
//!   secondary indexes that can be derived from the deliveries.
//! - After an offset reset, all these indexes except `message_groups` contain stale entries until
//!   `ConsumerStates::sweep` removes them.
//! - A deferred message is ready only if it is the first unconsumed message of its message group.
//! - Every lite subscription appears in both maps of `LiteConsumerState`, and is added through
//!   `ConsumerStates`.
//!
//! This module is purely in-memory. `apply` validates commands and writes the state store, and the
//! leader's dispatchers choose which consumer receives which message.

use std::borrow::Borrow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeBounds};
use std::sync::Arc;

use raftmq_proto::ids::{QueueId, QueueOffset};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;

use crate::Audience;
use crate::delivery::{Delivery, Inflight};
use crate::lite::is_lite;

/// The lead time with which the leader renews a live client's delivery before it expires, so that
/// no other consumer receives the message in between.
pub const RENEWAL_LEAD_MS: u64 = 10_000;

/// Deliveries ordered by the end of their invisible time: (log time, queue ID,
/// offset).
pub(crate) type DeadlineIndex = BTreeSet<(LogTime, QueueId, QueueOffset)>;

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
    /// The queues that have waiting retries, by the log time at which the next one may be due.
    retries_by_due: BTreeSet<(LogTime, QueueId)>,
    /// Deferred messages that can now be delivered.
    pub ready: ReadySet,
    /// The messages that were returned to their queues, and that are visible at once.
    pub(super) returned: ReadySet,
    /// The (queue ID, offset) of messages delivered to a receive request with an attempt ID, by the
    /// hash of that ID.
    pub by_attempt_id: BTreeMap<u64, BTreeSet<(QueueId, QueueOffset)>>,
    /// The start position that all broker groups share, if one was set. It is never `Latest`.
    pub start: Option<wire::Start>,
    /// The filters that members of the group use, in order of registration.
    pub subscriptions: Vec<wire::FilterExpression>,
    /// The filters that no member uses any more, oldest first. The messages that only they match become dead letters.
    pub absent_filters: Vec<wire::FilterExpression>,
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
    pub(super) delivery_count: usize,
    /// The hash of the user against whom the deliveries count, which is the last one that
    /// received from this pair. It may differ between replicas.
    pub(super) receiver: u64,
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
    last_at: LogTime,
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

    /// Gives a position the next sequence number, if it is present.
    fn renumber(&mut self, position: (QueueId, QueueOffset)) {
        if self.by_position.contains_key(&position) {
            self.remove(&position);
            self.insert(position);
        }
    }

    /// Returns the number of positions.
    pub fn count(&self) -> usize {
        self.by_position.len()
    }

    /// Returns the sequence number that the next position gets.
    pub(crate) fn end(&self) -> u64 {
        self.last_sequence + 1
    }

    pub(crate) fn get(&self, sequence: u64) -> Option<(QueueId, QueueOffset)> {
        self.by_sequence.get(&sequence).copied()
    }

    pub(crate) fn sequence(&self, position: &(QueueId, QueueOffset)) -> Option<u64> {
        self.by_position.get(position).copied()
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
    /// The deferred messages that are not in `inflight` because they have no message group.
    pub skipped: crate::SkippedRanges,
    /// The number of deferred messages in `inflight`.
    pub deferred_count: usize,
    /// The end of the invisible time of each in-flight message, as (log time,
    /// offset), by the hash of the filter with which it was received.
    pub deadlines_by_audience: BTreeMap<Audience, BTreeSet<(LogTime, QueueOffset)>>,
    /// The number of messages in `inflight` that were delivered more than once and are not postponed.
    pub retried_count: usize,
    /// The number of messages in `inflight` that their consumer has postponed.
    pub(crate) postponed_count: usize,
    /// The summary of the waiting retries, if there are any.
    pub(crate) retries: Option<Box<wire::WaitingRetriesRecord>>,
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
        let first = self.inflight.keys().next().copied().unwrap_or(self.next_offset);
        self.first_retry().into_iter().chain(self.skipped.first()).fold(first, QueueOffset::min)
    }

    /// Returns the lowest offset of a waiting retry.
    pub fn first_retry(&self) -> Option<QueueOffset> {
        Some(QueueOffset(self.retries.as_ref()?.first_offset))
    }

    /// Returns the number of waiting retries, which are not in `inflight`.
    pub fn stored_retry_count(&self) -> u64 {
        self.retries.as_ref().map_or(0, |retries| retries.count)
    }

    /// Returns the number of messages that wait for their next attempt, in memory or in the store.
    pub fn retry_count(&self) -> u64 {
        self.postponed_count as u64 + self.stored_retry_count()
    }

    /// Returns the number of delivered messages that are neither acknowledged nor postponed.
    pub fn inflight_count(&self) -> u64 {
        (self.inflight.len() - self.deferred_count - self.postponed_count) as u64
    }

    /// Iterates over the latest ends of invisible times, each with its audience.
    fn last_deadlines(&self) -> impl Iterator<Item = (Audience, LogTime)> {
        let in_memory = self
            .deadlines_by_audience
            .iter()
            .filter_map(|(audience, deadlines)| Some((*audience, deadlines.last()?.0)));
        let stored = self.retries.iter().flat_map(|retries| &retries.deadlines);
        in_memory.chain(
            stored.map(|deadline| (Audience(deadline.filter_hash), LogTime(deadline.last_due_ms))),
        )
    }

    /// Returns the offset of the first waiting retry if any of them may be due at or after `since`.
    /// Retention then keeps all of them.
    pub fn first_pinned_retry(&self, since: LogTime) -> Option<QueueOffset> {
        let mut deadlines = self.retries.as_ref()?.deadlines.iter();
        let is_pinned = deadlines.any(|deadline| LogTime(deadline.last_due_ms) >= since);
        if is_pinned { self.first_retry() } else { None }
    }

    /// Returns the number of messages that the cursor has passed but that are not consumed.
    pub fn unconsumed_count(&self) -> u64 {
        self.inflight.len() as u64
            + self.skipped.count()
            + self.blocked_count
            + self.stored_retry_count()
    }

    /// Returns whether the message group has a deferred message.
    pub(crate) fn has_deferred(&self, message_group_hash: u64) -> bool {
        // Within a message group, in-flight messages precede deferred ones.
        let last = self.message_groups.get(&message_group_hash).and_then(BTreeSet::last);
        last.and_then(|last| self.inflight.get(last)).is_some_and(Delivery::is_deferred)
    }

    /// Returns whether any message is still invisible at `time`.
    pub(crate) fn has_inflight_at(&self, time: LogTime) -> bool {
        self.last_deadlines().any(|(_, until)| until > time)
    }

    /// Returns the first offset below `offset` that is protected from retention, because its
    /// message is in flight with an invisible time that ends at or after `since`.
    pub fn first_pinned(&self, offset: QueueOffset, since: LogTime) -> Option<QueueOffset> {
        let retry = self.first_pinned_retry(since).filter(|retry| *retry < offset);
        let mut before = self.inflight.range(..retry.unwrap_or(offset));
        before.find(|(_, delivery)| delivery.is_pinned(since)).map(|(offset, _)| *offset).or(retry)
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

    /// Returns whether the message at `offset` is in flight and is renewed for `owner`.
    pub fn is_held_by(&self, offset: QueueOffset, owner: &str) -> bool {
        let inflight = self.inflight.get(&offset).and_then(Delivery::inflight);
        inflight
            .filter(|inflight| inflight.is_owned())
            .and_then(Inflight::client_id)
            .is_some_and(|own| **own == *owner)
    }

    /// Returns whether a message still waits for a consumer at `now`: it is new, deferred, blocked or
    /// visible again.
    pub fn is_waiting(&self, offset: QueueOffset, message_group_hash: u64, now: LogTime) -> bool {
        if let Some(delivery) = self.inflight.get(&offset) {
            return delivery.inflight().is_none_or(|inflight| !inflight.is_held(now));
        }
        let previous = self.before_in_message_group(message_group_hash, offset).next_back();
        offset >= self.next_offset
            || self.skipped.contains(offset)
            || previous.is_some_and(|previous| self.inflight[&previous].is_deferred())
    }

    /// Adds a delivery and indexes it. There must be no delivery at `offset` yet.
    fn put(&mut self, offset: QueueOffset, delivery: Delivery) {
        self.deferred_count += usize::from(delivery.is_deferred());
        let is_postponed = delivery.inflight().is_some_and(Inflight::is_postponed);
        self.postponed_count += usize::from(is_postponed);
        self.retried_count += usize::from(delivery.attempt() > 1 && !is_postponed);
        if delivery.message_group_hash() != 0 {
            self.message_groups.entry(delivery.message_group_hash()).or_default().insert(offset);
        }
        if let Some(record) = delivery.inflight() {
            let deadlines = self.deadlines_by_audience.entry(record.audience).or_default();
            deadlines.insert((record.visible_at, offset));
        }
        let previous = self.inflight.insert(offset, delivery);
        assert!(previous.is_none(), "offset {offset} must have only one delivery: {previous:?}");
    }

    /// Removes the delivery at `offset` and its index entries.
    pub(super) fn take(&mut self, offset: QueueOffset) -> Option<Delivery> {
        let delivery = self.inflight.remove(&offset)?;
        self.deferred_count -= usize::from(delivery.is_deferred());
        let is_postponed = delivery.inflight().is_some_and(Inflight::is_postponed);
        self.postponed_count -= usize::from(is_postponed);
        self.retried_count -= usize::from(delivery.attempt() > 1 && !is_postponed);
        if let Some(record) = delivery.inflight() {
            let position = (record.visible_at, offset);
            remove_from_index(&mut self.deadlines_by_audience, &record.audience, &position);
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

    /// Returns the last Raft term in which retention deleted unconsumed messages.
    pub fn last_expired_term(&self) -> u64 {
        self.expired.term
    }

    /// Returns the time at which retention last deleted unconsumed messages.
    pub fn last_expired_at(&self) -> LogTime {
        self.expired.last_at
    }

    /// Records that retention deleted `count` unconsumed messages. A new term restarts the count.
    pub(super) fn add_expired(&mut self, term: u64, count: u64, time: LogTime) {
        if count > 0 {
            let count = self.expired_count(term) + count;
            self.expired = ExpiredCounter { term, count, last_at: time };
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

    /// Returns whether any message received with the given filter is still invisible at `time`.
    /// Lite topics are not checked.
    pub fn has_inflight_for_filter(&self, filter_hash: u64, time: LogTime) -> bool {
        let mut deadlines = self.queues.values().flat_map(QueueCursor::last_deadlines);
        deadlines
            .any(|(audience, until)| audience == Audience::of_filter(filter_hash) && until > time)
    }

    /// Returns the earliest log time at which a waiting retry may be due, and its queue.
    pub fn next_retry(&self) -> Option<(LogTime, QueueId)> {
        self.retries_by_due.first().copied()
    }

    /// Returns whether a waiting retry may be due at `time`.
    pub fn has_due_retry(&self, time: LogTime) -> bool {
        self.next_retry().is_some_and(|(due_at, _)| due_at <= time)
    }

    pub(super) fn set_retries(&mut self, queue_id: QueueId, summary: wire::WaitingRetriesRecord) {
        if let Some(previous) = self.cursor_or_insert(queue_id).retries.take() {
            self.retries_by_due.remove(&(LogTime(previous.next_due_ms), queue_id));
        }
        if summary.count > 0 {
            self.retries_by_due.insert((LogTime(summary.next_due_ms), queue_id));
            self.cursor_or_insert(queue_id).retries = Some(Box::new(summary));
        }
    }

    /// Returns an upper bound on the number of deliveries that a client owns, in constant time.
    pub fn owned_count_max(&self, client_id: &str) -> usize {
        self.by_owner.get(client_id).map_or(0, BTreeSet::len)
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
            && self.absent_filters.is_empty()
            && self.locks.is_empty()
    }

    /// Returns whether the client has deliveries in `by_owner` or subscribes to lite topics.
    pub(super) fn has_client(&self, client_id: &str) -> bool {
        self.by_owner.contains_key(client_id) || self.lite.subscriptions(client_id).is_some()
    }

    /// Iterates over the clients that have deliveries or lite subscriptions. A client may appear
    /// twice.
    pub(super) fn clients(&self) -> impl Iterator<Item = &Arc<str>> {
        self.by_owner.keys().chain(self.lite.members().map(|(client_id, _)| client_id))
    }

    fn schedule(&mut self, queue_id: QueueId, offset: QueueOffset, inflight: &Inflight) {
        let position = (inflight.visible_at, queue_id, offset);
        let positions = if inflight.is_owned() {
            &mut self.owned
        } else {
            self.unowned.entry(inflight.counted_attempts()).or_default()
        };
        positions.insert(position);
        if inflight.is_returned() {
            self.returned.insert((queue_id, offset));
        }
    }

    /// Makes the members that have skipped a message group examine its first message again.
    pub(super) fn offer_again(&mut self, message_group_hash: u64) {
        for (queue_id, cursor) in &self.queues {
            if let Some(first) =
                cursor.message_groups.get(&message_group_hash).and_then(BTreeSet::first)
            {
                self.ready.renumber((*queue_id, *first));
                self.returned.renumber((*queue_id, *first));
            }
        }
    }

    fn unschedule(&mut self, queue_id: QueueId, offset: QueueOffset, inflight: &Inflight) {
        let position = (inflight.visible_at, queue_id, offset);
        if inflight.is_owned() {
            self.owned.remove(&position);
        } else {
            remove_from_index(&mut self.unowned, &inflight.counted_attempts(), &position);
        }
        if inflight.is_returned() {
            self.returned.remove(&(queue_id, offset));
        }
    }

    /// Iterates, in deadline order, over the unowned deliveries whose attempt number is in
    /// `attempts` and whose `DeadlineIndex` key is in `range`. Deliveries that have reached the
    /// group's attempt limit are candidates for dead-lettering.
    pub fn unowned(
        &self,
        attempts: impl RangeBounds<u32>,
        range: Range<(LogTime, QueueId, QueueOffset)>,
    ) -> impl Iterator<Item = (LogTime, QueueId, QueueOffset)> {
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

    /// Returns the times at which the next owned delivery needs renewal, the next unowned delivery
    /// expires, and the next waiting retry is due.
    pub(super) fn next_deadlines(&self) -> [Option<LogTime>; 3] {
        let first = |positions: &DeadlineIndex| positions.first().map(|(time, ..)| *time);
        let renewal_at = first(&self.owned).map(|time| time.saturating_sub(RENEWAL_LEAD_MS));
        [
            renewal_at,
            self.unowned.values().filter_map(first).min(),
            self.next_retry().map(|(due_at, _)| due_at),
        ]
    }

    /// Returns whether the queue can have consumers. A lite topic without subscribers cannot, so
    /// its deliveries are kept out of the deadline indexes.
    fn can_have_consumers(&self, queue_id: QueueId) -> bool {
        !is_lite(queue_id) || self.lite.subscribers(queue_id).next().is_some()
    }

    /// Subscribes a client to a lite topic and schedules the deadlines of the topic's deliveries.
    pub(super) fn subscribe_lite(&mut self, client_id: &str, queue_id: QueueId) {
        self.lite.subscribe(client_id, queue_id);
        for (offset, record) in self.lite_inflight(queue_id) {
            self.schedule(queue_id, offset, &record);
        }
    }

    /// Unsubscribes a client from a lite topic. If no subscriber remains, unschedules the deadlines
    /// of the topic's deliveries.
    pub(super) fn unsubscribe_lite(&mut self, client_id: &str, queue_id: QueueId) {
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
    pub(super) fn insert(&mut self, queue_id: QueueId, offset: QueueOffset, delivery: Delivery) {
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
    pub(super) fn remove(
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
    pub(super) fn unlink(&mut self, queue_id: QueueId, offset: QueueOffset, delivery: &Delivery) {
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
pub(super) fn remove_from_index<K: Ord + ?Sized, V: Ord + ?Sized>(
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

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn record(attempt: u32, message_group_hash: u64) -> wire::InflightRecord {
        wire::InflightRecord {
            attempt,
            message_group_hash,
            visible_at_ms: 10,
            ..Default::default()
        }
    }

    pub(crate) fn delivery(attempt: u32, message_group_hash: u64) -> Delivery {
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
            let visible_at = offset;
            let offset = QueueOffset(offset);
            consumer_state.insert(
                QueueId(0),
                offset,
                wire::InflightRecord { visible_at_ms: visible_at, ..record(attempt, 0) }.into(),
            );
        }
        let due = consumer_state
            .unowned(
                ..5,
                (LogTime(2), QueueId(0), QueueOffset(0))..(LogTime(9), QueueId(0), QueueOffset(0)),
            )
            .map(|(.., offset)| offset.get());
        assert_eq!(due.collect::<Vec<_>>(), [2, 4]);
        let due = consumer_state
            .unowned(
                ..5,
                (LogTime(0), QueueId(0), QueueOffset(0))..(LogTime(4), QueueId(0), QueueOffset(0)),
            )
            .map(|(.., offset)| offset.get());
        assert_eq!(due.collect::<Vec<_>>(), [1, 2]);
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

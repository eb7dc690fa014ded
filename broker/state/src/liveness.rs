//! The definition of a *live* message, which the cleaner must keep
//! (`DESIGN.md#retention`).
//!
//! - A message with a timer is live: a delayed message, a half message, or the latest message of a key in a
//!   compacted topic.
//! - A queued message is live while the cluster's retention or its topic's [`Rule`] keeps it, while it belongs
//!   to the [backlog](State::keeps_backlog) of a subscription, while a consumer holds it, and while a move needs it.
//!
//! The leader copies the live records of a segment, and the state machine then removes the other messages.
//! Both evaluate this module, so a concurrent change of a setting or a cursor loses nothing. The outbox is
//! in the state store, and needs no segment.
//!
//! # Invariants
//!
//! - No message has its record before [`State::trimmed_before`], except in a deleted topic.
//! - Each message before [`Queue::cleaned_end`] is [requeued](crate::requeued_in).
//! - Relocation changes neither the offset, the store time nor the enqueue index of a message.

use std::collections::BTreeSet;
use std::ops::AddAssign;

use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicQueue};
use raftmq_proto::time::LogTime;
use raftmq_proto::{names, raftmq as wire};
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::state::StateStore;

use crate::command::RELOCATED_HEADER_BYTES;
use crate::retention::Rule;
use crate::{IndexEntry, Queue, QueueCursor, SharedState, State, Topic, keys};

/// The newest messages of a queue: those that satisfy either bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Suffix {
    enqueued_since: LogIndex,
    stored_since: LogTime,
}

impl Suffix {
    const ALL: Self = Self { enqueued_since: LogIndex(0), stored_since: LogTime::MAX };
    const NONE: Self = Self { enqueued_since: LogIndex::MAX, stored_since: LogTime::MAX };

    fn contains(self, entry: &IndexEntry) -> bool {
        entry.enqueued_index() >= self.enqueued_since || entry.stored_at >= self.stored_since
    }

    fn union(self, other: Self) -> Self {
        Self {
            enqueued_since: self.enqueued_since.min(other.enqueued_since),
            stored_since: self.stored_since.min(other.stored_since),
        }
    }

    /// Returns the first offset of the suffix in `queue`, whose messages were all enqueued before `before`.
    fn start(self, queue: Queue, before: LogIndex, first: FirstEntry<'_>) -> QueueOffset {
        if self.enqueued_since == LogIndex(0) {
            queue.min
        } else if self.enqueued_since >= before && self.stored_since == LogTime::MAX {
            queue.max
        } else {
            crate::search_queue(queue, first, |entry| self.contains(entry))
        }
    }
}

/// Returns the first index entry in an offset range of one queue.
pub type FirstEntry<'a> = &'a dyn Fn(QueueOffset, QueueOffset) -> Option<(QueueOffset, IndexEntry)>;

/// The messages of one queue that are live under a [`wire::RetentionPolicy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Liveness {
    /// The messages that are live even if they are consumed.
    retained: Suffix,
    /// The messages that are live until they are consumed.
    awaited: Suffix,
    /// Whether the `awaited` messages also wait for the queue's first subscription.
    awaits_subscription: bool,
    /// A message is live if it is in flight until this log time or later.
    pub(crate) held_since: LogTime,
}

/// The part of a message's liveness that the in-memory state determines.
#[derive(Debug)]
pub enum Verdict {
    /// The message is live.
    Live,
    /// The message is live only if one of these subscriptions has it as a waiting retry.
    IfRetried(Vec<GroupTopic>),
}

impl Verdict {
    /// Returns whether the message at `offset` is live. Blocks on the state store.
    pub fn is_live(&self, store: &StateStore, queue_id: QueueId, offset: QueueOffset) -> bool {
        self.resolve(|ids| store.get(&keys::retry_key(ids, queue_id, offset)).is_some())
    }

    pub(crate) fn resolve(&self, has_retry: impl Fn(GroupTopic) -> bool) -> bool {
        match self {
            Self::Live => true,
            Self::IfRetried(subscriptions) => subscriptions.iter().copied().any(has_retry),
        }
    }
}

impl Liveness {
    /// Every message is live.
    pub const ALL: Self = Self {
        retained: Suffix::ALL,
        awaited: Suffix::ALL,
        awaits_subscription: true,
        held_since: LogTime(0),
    };
    /// The unconsumed messages are live.
    pub const UNCONSUMED: Self = Self { retained: Suffix::NONE, ..Self::ALL };
    /// The messages that an existing subscription has not consumed are live.
    pub const BACKLOG: Self = Self { awaits_subscription: false, ..Self::UNCONSUMED };
    const NONE: Self = Self { awaited: Suffix::NONE, ..Self::UNCONSUMED };

    /// Returns an offset in `queue` before which only a delivery can make a message live. All messages of
    /// `queue` were enqueued before `before`, and those before `first_unconsumed` are consumed.
    pub fn first_kept(
        &self,
        queue: Queue,
        before: LogIndex,
        first_unconsumed: QueueOffset,
        first: FirstEntry<'_>,
    ) -> QueueOffset {
        let max = self.retained.start(queue, before, first);
        let unconsumed = Queue { min: first_unconsumed.clamp(queue.min, max), max, ..queue };
        self.awaited.start(unconsumed, before, first)
    }
}

impl State {
    /// Returns which messages of a queue are live at `now`.
    pub fn liveness(
        &self,
        ids: TopicQueue,
        policy: &wire::RetentionPolicy,
        now: LogTime,
    ) -> Liveness {
        let Some(topic) = self.topic_including_deleted(ids.topic) else { return Liveness::NONE };
        let Some(queue) = topic.queue(ids.queue) else { return Liveness::NONE };
        let cluster = self.within_cluster_retention(policy, now);
        let mut retained = if policy.frees_consumed { Suffix::NONE } else { cluster };
        if topic.record.deleted_ms > 0 {
            let is_kept = self.keeps_for_restore(topic, queue, policy);
            return if is_kept { Liveness::ALL } else { Liveness { retained, ..Liveness::NONE } };
        }
        if topic.is_incoming(ids.queue) {
            return if policy.is_disk_full { Liveness::NONE } else { Liveness::ALL };
        }
        if queue.compacted_count.is_some()
            || topic.move_role.is_switching_over()
            || policy.held_topic_ids.contains(&ids.topic.get())
        {
            return Liveness::ALL;
        }
        let mut awaited = cluster;
        let since = |age_ms| self.clock.cutoff(now, age_ms);
        let rule = Rule::of(self, topic, policy);
        match rule {
            None => (),
            Some(Rule::Unexpired(age_ms)) => retained.stored_since = since(age_ms),
            Some(Rule::Unconsumed) => awaited = Suffix::ALL,
            Some(Rule::UnconsumedAndUnexpired(age_ms)) => awaited.stored_since = since(age_ms),
        }
        let held_since = LogTime(policy.held_since_ms);
        // The cluster's size limit deletes a backlog that no rule protects.
        if !self.keeps_backlog(topic, policy) || rule.is_none() && policy.evicted_before > 0 {
            return Liveness { retained, awaited, awaits_subscription: true, held_since };
        }
        if self.awaits_subscription(ids) {
            retained = retained.union(awaited);
        }
        Liveness { retained, held_since, ..Liveness::BACKLOG }
    }

    /// Returns the messages that the cluster's retention keeps. A message has the age of the segment that
    /// has enqueued it. Once a lack of space has deleted that segment early, its store time gives its age.
    fn within_cluster_retention(&self, policy: &wire::RetentionPolicy, now: LogTime) -> Suffix {
        if policy.evicted_before > 0 {
            return Suffix { enqueued_since: LogIndex(policy.evicted_before), ..Suffix::NONE };
        }
        let expired_before = LogIndex(policy.expired_before);
        if expired_before > self.trimmed_before || policy.default_retention_ms == 0 {
            return Suffix { enqueued_since: expired_before, ..Suffix::NONE };
        }
        Suffix {
            enqueued_since: self.trimmed_before,
            stored_since: self.clock.cutoff(now, policy.default_retention_ms),
        }
    }

    /// Returns whether a queue of a deleted topic keeps all its messages. Any other queue of such a topic
    /// loses them with their segments, and is trimmed when the topic is restored.
    fn keeps_for_restore(
        &self,
        topic: &Topic,
        queue: &Queue,
        policy: &wire::RetentionPolicy,
    ) -> bool {
        let may_have_backlog = self.keeps_backlog(topic, policy) && !policy.frees_consumed;
        matches!(Rule::of(self, topic, policy), Some(Rule::Unexpired(_) | Rule::Unconsumed))
            || (may_have_backlog || queue.min < queue.cleaned_end) && !topic.is_lite()
    }

    /// Returns the queues of a deleted topic that the cleaner must pass before it deletes the log up to
    /// `before`. [`Self::queues_older_than`] omits deleted topics.
    pub fn restorable_queues(
        &self,
        topic: &Topic,
        before: LogIndex,
        policy: &wire::RetentionPolicy,
    ) -> Vec<TopicQueue> {
        let count = if topic.record.is_quarantined { usize::MAX } else { topic.queues.len() };
        let queues = topic.queues_from(QueueId(0)).take(count).filter(|(_, queue)| {
            queue.compacted_count.is_none()
                && queue.first_uncleaned() < queue.max
                && queue.head.enqueued_index < before
                && self.keeps_for_restore(topic, queue, policy)
        });
        queues.map(|(queue_id, _)| TopicQueue::new(topic.id(), queue_id)).collect()
    }

    /// Iterates over the subscriptions that must consume a queue, each with its cursor if it has one. A lite
    /// topic has only those that have ever subscribed to it.
    pub(crate) fn subscribers(
        &self,
        ids: TopicQueue,
    ) -> impl Iterator<Item = (GroupTopic, Option<&QueueCursor>)> {
        let all = self.consumer_states.for_topic(ids.topic);
        all.map(move |(pair, consumer)| (pair, consumer.cursor(ids.queue)))
            .filter(move |(_, cursor)| cursor.is_some() || !crate::is_lite(ids.queue))
    }

    /// Like [`Self::subscribers`], but only those that [hold messages](Self::holds_messages).
    fn holders(&self, ids: TopicQueue) -> impl Iterator<Item = (GroupTopic, Option<&QueueCursor>)> {
        self.subscribers(ids).filter(|(pair, _)| self.holds_messages(*pair))
    }

    /// Returns whether the messages of a queue wait for its first subscription. One that ends with its client
    /// only observes them, unless the topic is temporary too. A JMS topic has no such backlog, because its
    /// subscriptions start at the end.
    fn awaits_subscription(&self, ids: TopicQueue) -> bool {
        let Some(topic) = self.topic_including_deleted(ids.topic) else { return true };
        let is_observer = |group_id| {
            !self.rules.counts_observers_as_subscribers
                && !names::is_ephemeral(&topic.record.name)
                && self.groups.get(&group_id).is_some_and(|group| names::is_ephemeral(&group.name))
        };
        topic.record.settings().destination_kind() != wire::DestinationKind::Topic
            && self.holders(ids).all(|(pair, _)| is_observer(pair.group))
    }

    /// Returns the lowest `position` of the subscriptions that must consume a queue.
    fn lowest_position(
        &self,
        ids: TopicQueue,
        queue: Queue,
        liveness: &Liveness,
        position: fn(&QueueCursor) -> QueueOffset,
    ) -> QueueOffset {
        if liveness.awaits_subscription && self.awaits_subscription(ids) {
            return queue.min;
        }
        let positions = self.holders(ids).map(|(_, cursor)| cursor.map_or(queue.min, position));
        positions.min().unwrap_or(queue.max)
    }

    /// Returns the first offset of a queue whose message `liveness` counts as unconsumed.
    pub fn first_unconsumed(&self, ids: TopicQueue, liveness: &Liveness) -> QueueOffset {
        let queue = self.queue(ids.topic, ids.queue).copied().unwrap_or_default();
        let start = self.lowest_position(ids, queue, liveness, QueueCursor::commit_offset);
        start.clamp(queue.min, queue.max)
    }

    /// Returns the first offset of a queue that a subscription has passed without finishing it.
    pub fn first_open(&self, ids: TopicQueue) -> Option<QueueOffset> {
        let cursors = self.subscribers(ids).filter_map(|(_, cursor)| cursor);
        cursors.filter(|cursor| cursor.unconsumed_count() > 0).map(QueueCursor::commit_offset).min()
    }

    /// Decides whether the message at `offset` is live, as far as that needs no read.
    pub fn verdict(
        &self,
        ids: TopicQueue,
        offset: QueueOffset,
        entry: &IndexEntry,
        liveness: &Liveness,
    ) -> Verdict {
        let is_awaited = liveness.awaited.contains(entry);
        if liveness.retained.contains(entry)
            || is_awaited && liveness.awaits_subscription && self.awaits_subscription(ids)
        {
            return Verdict::Live;
        }
        let mut retrying = Vec::new();
        for (pair, cursor) in self.subscribers(ids) {
            let is_awaited = is_awaited && self.holds_messages(pair);
            if is_awaited && cursor.is_none_or(|cursor| cursor.is_open(offset, entry)) {
                return Verdict::Live;
            }
            let Some(cursor) = cursor else { continue };
            let delivery = cursor.inflight.get(&offset);
            if delivery.is_some_and(|delivery| delivery.is_pinned(liveness.held_since)) {
                return Verdict::Live;
            }
            let since = if is_awaited { LogTime(0) } else { liveness.held_since };
            if cursor.first_pinned_retry(since).is_some_and(|first| first <= offset) {
                retrying.push(pair);
            }
        }
        Verdict::IfRetried(retrying)
    }
}

impl QueueCursor {
    /// Returns whether a message is new, in flight, deferred or blocked. Waiting retries are only in the store.
    fn is_open(&self, offset: QueueOffset, entry: &IndexEntry) -> bool {
        self.inflight.contains_key(&offset)
            || self.is_waiting(offset, entry.message_group_hash, LogTime(0))
    }
}

impl Queue {
    /// Returns an upper bound on the size of the records from `first` on. It is exact without holes.
    pub fn bytes_from(&self, first: &IndexEntry) -> u64 {
        self.appended_bytes.saturating_sub(first.bytes_before).min(self.stored_bytes())
    }
}

/// A number of messages and the size of their records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// The number of messages.
    pub count: u64,
    /// The size of their records.
    pub bytes: u64,
}

impl Size {
    /// Returns an upper bound on the space that the messages take in the log after their relocation.
    pub fn log_bytes(self) -> u64 {
        // The last term covers the headers of the entries and the commands that trim the queues.
        self.bytes + self.count * RELOCATED_HEADER_BYTES as u64 + self.bytes / 128
    }

    fn of(entry: &IndexEntry) -> Self {
        Self { count: 1, bytes: entry.length.into() }
    }
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Self) {
        self.count += other.count;
        self.bytes += other.bytes;
    }
}

/// The live messages of a queue.
#[derive(Clone, Copy, Debug, Default)]
pub struct LiveMessages {
    /// Their size.
    pub size: Size,
    /// The consumer group with the largest lag, if any lags.
    pub slowest: Option<GroupId>,
}

/// The progress of a queue's subscriptions at one moment.
struct Progress {
    queue: Queue,
    /// The lowest cursor. All later messages are unconsumed.
    next_offset: QueueOffset,
    /// The subscriptions that have passed messages without finishing them.
    open: Vec<GroupTopic>,
    open_count: u64,
    slowest: Option<GroupId>,
}

impl Progress {
    fn of(state: &State, ids: TopicQueue, liveness: &Liveness) -> Option<Self> {
        let queue = *state.queue_including_deleted(ids)?;
        let next_offset =
            |cursor: Option<&QueueCursor>| cursor.map_or(queue.min, |cursor| cursor.next_offset);
        let open_count =
            |cursor: Option<&QueueCursor>| cursor.map_or(0, QueueCursor::unconsumed_count);
        let all = || state.holders(ids);
        let lags = all().map(|(pair, cursor)| {
            (queue.count_from(next_offset(cursor)) + open_count(cursor), pair.group)
        });
        Some(Self {
            queue,
            next_offset: state.lowest_position(ids, queue, liveness, |cursor| cursor.next_offset),
            open: all()
                .filter(|(_, cursor)| open_count(*cursor) > 0)
                .map(|(pair, _)| pair)
                .collect(),
            open_count: all().map(|(_, cursor)| open_count(cursor)).sum(),
            slowest: lags.max().filter(|(lag, _)| *lag > 0).map(|(_, group_id)| group_id),
        })
    }
}

/// Measures the live messages of queues. Its methods block on the state store.
#[derive(Clone, Copy)]
pub struct Meter<'a> {
    /// The in-memory state, which the meter locks briefly.
    pub state: &'a SharedState,
    /// The state store.
    pub store: &'a StateStore,
    /// The number of messages per queue that are measured one by one. The size of further open deliveries is
    /// extrapolated, and further holes count as messages.
    pub reads_max: usize,
}

impl Meter<'_> {
    /// Returns the live messages of a queue. All open deliveries count as live.
    pub fn measure(self, ids: TopicQueue, liveness: &Liveness) -> LiveMessages {
        let Some(progress) = Progress::of(&self.state.read(), ids, liveness) else {
            return LiveMessages::default();
        };
        let queue = progress.queue;
        let first = |from, to| crate::first_index_entry(self.store, ids.topic, ids.queue, from, to);
        let from = liveness.first_kept(queue, LogIndex::MAX, progress.next_offset, &first);
        let mut size = self.size_from(ids, queue, from);
        size += self.open_size(ids, &progress, from);
        size.bytes = size.bytes.min(queue.stored_bytes());
        LiveMessages { size, slowest: progress.slowest }
    }

    /// Returns the size of what each subscription has not consumed of a queue. Open deliveries count with the
    /// average size.
    pub fn backlogs(self, ids: TopicQueue) -> Vec<(GroupId, u64)> {
        let state = self.state.read();
        let Some(&queue) = state.queue_including_deleted(ids) else { return Vec::new() };
        let position = |(pair, cursor): (GroupTopic, Option<&QueueCursor>)| {
            let next_offset = cursor.map_or(queue.min, |cursor| cursor.next_offset);
            let open_count = cursor.map_or(0, QueueCursor::unconsumed_count);
            (state.dead_letter_owner(pair.group), next_offset, open_count)
        };
        let positions: Vec<_> = state.holders(ids).map(position).collect();
        drop(state);
        let average_bytes = queue.stored_bytes() / queue.count_from(queue.min).max(1);
        let measure = |(group_id, next_offset, open_count): (GroupId, QueueOffset, u64)| {
            let bytes = self.size_from(ids, queue, next_offset).bytes + open_count * average_bytes;
            (group_id, bytes.min(queue.stored_bytes()))
        };
        positions.into_iter().map(measure).collect()
    }

    /// Returns the size of the messages that the log has enqueued from the index `since` on, except in a
    /// compacted queue.
    pub fn enqueued_since(self, ids: TopicQueue, since: LogIndex) -> Size {
        let queue = self.state.read().queue_including_deleted(ids).copied();
        let Some(queue) = queue.filter(|queue| queue.compacted_count.is_none()) else {
            return Size::default();
        };
        let first = |from, to| crate::first_index_entry(self.store, ids.topic, ids.queue, from, to);
        let suffix = Suffix { enqueued_since: since, ..Suffix::NONE };
        self.size_from(ids, queue, suffix.start(queue, LogIndex::MAX, &first))
    }

    /// Returns the size of the messages from the offset `from` on.
    fn size_from(self, ids: TopicQueue, queue: Queue, mut from: QueueOffset) -> Size {
        if from <= queue.min && !queue.has_holes() || queue.compacted_count.is_some() {
            return Size { count: queue.count_from(queue.min), bytes: queue.stored_bytes() };
        }
        let mut size = Size::default();
        let end = queue.holes_end.max(from);
        let mut rest = end;
        crate::index_entries(self.store, ids.topic, ids.queue, from, end, |offset, entry| {
            size += Size::of(&entry);
            let has_budget = size.count < self.reads_max as u64;
            rest = if has_budget { end } else { offset + 1 };
            has_budget
        });
        from = rest;
        let first = crate::first_index_entry(self.store, ids.topic, ids.queue, from, queue.max);
        if let Some((offset, entry)) = first {
            size += Size { count: queue.count_from(offset), bytes: queue.bytes_from(&entry) };
        }
        size
    }

    /// Returns the size of the messages before `end` that a subscription has passed without finishing them.
    fn open_size(self, ids: TopicQueue, progress: &Progress, end: QueueOffset) -> Size {
        let mut offsets = BTreeSet::new();
        if progress.queue.min < end {
            for pair in &progress.open {
                self.add_open_offsets(*pair, ids.queue, end, &mut offsets);
            }
        }
        let mut size = Size::default();
        for offset in &offsets {
            let entry = crate::index_entry(self.store, ids.topic, ids.queue, *offset);
            size += entry.as_ref().map(Size::of).unwrap_or_default();
        }
        if offsets.len() < self.reads_max || size.count == 0 {
            return size;
        }
        let count = progress.open_count.min(end.distance_from(progress.queue.min));
        Size { count, bytes: size.bytes.div_ceil(size.count) * count }
    }

    fn add_open_offsets(
        self,
        ids: GroupTopic,
        queue_id: QueueId,
        end: QueueOffset,
        offsets: &mut BTreeSet<QueueOffset>,
    ) {
        let state = self.state.read();
        let Some(cursor) = state.cursor(ids, queue_id) else { return };
        let in_memory = cursor.inflight.range(..end).take(self.reads_max);
        let skipped = cursor.skipped.offsets_from(QueueOffset(0)).take(self.reads_max);
        let in_memory: Vec<_> = in_memory.map(|(offset, _)| *offset).chain(skipped).collect();
        let first_retry = cursor.first_retry().filter(|first| *first < end);
        let has_blocked = cursor.blocked_count > 0;
        drop(state);

        let mut add = |offset: QueueOffset| {
            if offset < end && offsets.len() < self.reads_max {
                offsets.insert(offset);
            }
            offsets.len() < self.reads_max
        };
        for offset in in_memory {
            add(offset);
        }
        if let Some(first) = first_retry {
            crate::waiting_retries(self.store, ids, queue_id, first..end, |offset, _| add(offset));
        }
        if has_blocked {
            let prefix = keys::key(keys::table::BLOCKED, (ids, queue_id));
            let end = keys::prefix_end(&prefix);
            self.store.scan(&prefix, &end, |key, _| add(keys::blocked_key_offset(key)));
        }
    }
}

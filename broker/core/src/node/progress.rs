//! Computes the lag of subscriptions. Every list, metric and diagnosis sums the rows of [`Node::progress`].
//!
//! The messages that a consumer group has sent back to its retry topic count as its retries, whether
//! they are still delayed or already due. They belong to no other topic, because that would need state
//! for each message.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::{names, raftmq as wire};
use raftmq_state as state;
use raftmq_state::{Queue, QueueCursor, State};

use super::Node;

/// The maximum number of lagging lite topics per subscription whose message ages are read.
const AGED_LITE_TOPICS_MAX: usize = 256;

/// The progress of one subscription in this broker group.
#[derive(Debug, Default)]
pub struct Progress {
    /// The subscription with its lag. For a broadcasting client, it names the broadcasting group.
    pub subscription: wire::TopicSubscription,
    /// The sum of `queues`.
    pub lag: wire::ConsumerLag,
    /// One row for each queue. All lite topics share one row, because there may be millions.
    pub queues: Vec<wire::QueueProgress>,
    /// The number of messages that the cursors have passed. Within one `epoch`, it grows only with the messages that
    /// the consumer group has received or its filter has skipped.
    pub passed: u64,
    /// See `passed`.
    pub epoch: Epoch,
    /// The messages that retention has deleted unconsumed since this node became the leader.
    pub expired: wire::ExpiredMessages,
    /// Whether an oldest unconsumed message has left the local log for tiered storage.
    pub has_remote_backlog: bool,
}

/// A period in which no offset reset has moved the cursors of a subscription, and its count of expired messages
/// has not restarted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Epoch {
    reset_index: u64,
    expired_term: u64,
}

/// The rows of a subscription's queues, before their ages are read.
#[derive(Default)]
struct Rows {
    queues: Vec<wire::QueueProgress>,
    /// The sum of all lite topics.
    lite: wire::QueueProgress,
    /// The first lite topics that lag.
    lagging_lite: Vec<wire::QueueProgress>,
    passed: u64,
    epoch: Epoch,
}

impl Rows {
    fn add(&mut self, queue_id: QueueId, queue: Queue, cursor: &QueueCursor) {
        let row = queue_row(queue_id, queue, cursor);
        self.passed += row.next_offset;
        if !state::is_lite(queue_id) {
            return self.queues.push(row);
        }
        self.lite.lite_topic_count += 1;
        self.lite.ready_count += row.ready_count;
        self.lite.inflight_count += row.inflight_count;
        self.lite.retry_count += row.retry_count;
        self.lite.redelivered_count += row.redelivered_count;
        self.lite.held_count += row.held_count;
        if row.commit_offset < row.max_offset && self.lagging_lite.len() < AGED_LITE_TOPICS_MAX {
            self.lagging_lite.push(row);
        }
    }
}

/// Returns the offsets and the counts of one queue or lite topic, without names and ages.
pub fn queue_row(queue_id: QueueId, queue: Queue, cursor: &QueueCursor) -> wire::QueueProgress {
    wire::QueueProgress {
        queue_id: queue_id.get(),
        min_offset: queue.min.get(),
        max_offset: queue.max.get(),
        next_offset: cursor.next_offset.get(),
        commit_offset: cursor.commit_offset().get(),
        inflight_count: cursor.inflight_count(),
        ready_count: queue.count_from(cursor.next_offset),
        retry_count: cursor.retry_count(),
        redelivered_count: cursor.retried_count as u64,
        held_count: cursor.deferred_count as u64 + cursor.skipped.count() + cursor.blocked_count,
        ..Default::default()
    }
}

/// Returns a consumer group and its retry topic, if the group has no offset there yet.
fn unread_retries(state: &State, group_id: GroupId) -> Option<GroupTopic> {
    let topic = state.topic(&names::retry_topic(&state.groups.get(&group_id)?.name))?;
    let ids = GroupTopic::new(group_id, topic.id());
    state.consumer_states.get(&ids).is_none().then_some(ids)
}

impl Node {
    /// Returns the subscriptions of a consumer group or of all, to a topic or to all. They include those
    /// of broadcasting members that are not dormant, and those that have started only in other broker groups.
    pub fn subscriptions(&self, group: Option<GroupId>, topic: Option<TopicId>) -> Vec<GroupTopic> {
        let (mut all, group_ids) = match (group, topic) {
            (Some(group_id), _) => {
                let mut all = self.member_subscriptions(group_id);
                all.extend(self.state.read().consumer_states.ids_for_group(group_id));
                (all, vec![group_id])
            }
            (None, Some(topic_id)) => {
                let state = self.state.read();
                let name = state.topics.get(&topic_id).map(|topic| topic.record.name.as_str());
                let owner = name.and_then(|name| state.group(names::group_of_topic(name)?));
                let all = state.consumer_states.ids_for_topic(topic_id).collect();
                (all, Vec::from_iter(owner.map(wire::GroupRecord::id)))
            }
            (None, None) => {
                (self.state.consumer_state_ids(), self.state.map_groups(wire::GroupRecord::id))
            }
        };
        all.extend(self.unstarted_ids(|ids| group.is_none_or(|id| id == ids.group)));
        all.extend(
            self.state.flat_map_in_steps(&group_ids, |state, id| unread_retries(state, *id)),
        );
        let mut all = self.state.flat_map_in_steps(&all, |state, ids| {
            (topic.is_none_or(|id| id == ids.topic) && !state.is_dormant(ids.group)).then_some(*ids)
        });
        all.sort_unstable();
        all.dedup();
        all
    }

    /// Returns the consumer groups that [may choose their queues](crate::clients::Profile::may_choose_queues), each
    /// with the topics that it subscribes to or has recently pulled.
    pub fn pulling_groups(&self) -> BTreeMap<String, BTreeSet<String>> {
        let mut groups = self.clients.pulling_groups();
        let pulled = self.state.flat_map_in_steps(&self.pulls.readers(), |state, ids| {
            let topic = state.topics.get(&ids.topic)?.record.name.clone();
            Some((state.groups.get(&ids.group)?.name.clone(), topic))
        });
        for (group, topic) in pulled {
            groups.entry(group).and_modify(|topics| _ = topics.insert(topic));
        }
        groups
    }

    /// Returns the progress of a subscription, or `None` if it has been deleted. One that has not started
    /// in this broker group lags from its start position. Blocks on the state store.
    pub fn progress(&self, ids: GroupTopic) -> Option<Progress> {
        let Rows { mut queues, mut lite, mut lagging_lite, passed, epoch } =
            self.read_cursors(ids)?;
        let mut progress = Progress { passed, epoch, ..Progress::default() };
        for row in queues.iter_mut().chain(&mut lagging_lite) {
            progress.has_remote_backlog |= self.read_ages(ids.topic, row);
        }
        if let Some(row) = queues.first_mut() {
            row.ready_count -= self.removed_count(ids.topic, row).min(row.ready_count);
        }
        let (group_id, client_id) =
            self.broadcast_member(ids.group).unwrap_or((ids.group, String::new()));
        let term = self.leading_term().unwrap_or_default();
        let now = self.log_time();
        let state = self.state.read();
        let group = state.groups.get(&group_id)?.name.clone();
        let topic = state.topics.get(&ids.topic)?;
        let consumer = state.consumer_states.get(&ids);
        if topic.is_lite() {
            let oldest = wire::ConsumerLag::total(&lagging_lite);
            lite.lag_ms = oldest.lag_ms;
            lite.queueing_ms = oldest.queueing_ms;
            queues.push(lite);
        }
        let is_retry = topic.record.name.strip_prefix(names::RETRY_PREFIX) == Some(&group);
        if is_retry {
            let mut delayed_count = topic.pending_count;
            for row in &mut queues {
                row.retry_count += std::mem::take(&mut row.ready_count);
                row.retry_count += std::mem::take(&mut delayed_count);
                row.queueing_ms = 0;
            }
        }
        if let Some(consumer) = consumer {
            progress.expired = wire::ExpiredMessages {
                topic: topic.record.name.clone(),
                count: consumer.expired_count(term),
                last_ms_ago: now.ms_since(consumer.last_expired_at()),
            };
        }
        let start = consumer.and_then(|consumer| consumer.start);
        let topic = topic.record.clone();
        drop(state);
        for row in &mut queues {
            row.topic.clone_from(&topic.name);
            row.is_fifo_topic = topic.settings().is_fifo();
            row.has_moved = topic.origins.iter().any(|origin| origin.first_queue <= row.queue_id);
            row.client_id.clone_from(&client_id);
        }
        let lag = wire::ConsumerLag::total(&queues);
        let subscription = wire::TopicSubscription {
            group,
            topic: topic.name.clone(),
            client_id,
            start,
            lag_count: lag.lag_count,
            lag_ms: lag.lag_ms,
            inflight_count: lag.inflight_count,
            retry_count: lag.retry_count,
            is_retry,
        };
        Some(Progress { subscription, lag, queues, ..progress })
    }

    /// Returns the number of offsets from the cursor in `row` on that have lost their message, if the topic
    /// holds retries or dead letters.
    fn removed_count(&self, topic_id: TopicId, row: &wire::QueueProgress) -> u64 {
        let queue = self.state.read().topics.get(&topic_id).and_then(|topic| {
            let queue = topic.queue(row.queue_id())?;
            names::group_of_topic(&topic.record.name).map(|_| *queue)
        });
        let from = QueueOffset(row.next_offset);
        let Some(queue) = queue.filter(|queue| from < queue.holes_end) else { return 0 };
        let ids = TopicQueue::new(topic_id, row.queue_id());
        let count = state::count_messages(self.raft.store(), ids, queue, from..queue.holes_end);
        queue.holes_end - from - count
    }

    /// Reads the cursors of a subscription. It releases the state lock between steps.
    fn read_cursors(&self, ids: GroupTopic) -> Option<Rows> {
        let mut rows = Rows::default();
        if let Some(cursors) = self.start_cursors(ids) {
            for (queue_id, queue, cursor) in cursors {
                rows.add(queue_id, queue, &cursor);
            }
            return Some(rows);
        }
        let mut from = QueueId(0);
        loop {
            let state = self.state.read();
            let consumer = state.consumer_states.get(&ids)?;
            let topic = state.topics.get(&ids.topic)?;
            let is_complete = state.step(consumer.cursors_from(from), |(queue_id, cursor)| {
                from = queue_id.next();
                if let Some(queue) = topic.queue(queue_id) {
                    rows.add(queue_id, *queue, cursor);
                }
            });
            if !is_complete {
                continue;
            }
            // A pull consumer has no offset in a queue that it has never read, and retention keeps those messages.
            let regular = QueueId::all().zip(&topic.queues).filter(|_| !topic.is_lite());
            for (queue_id, queue) in regular.filter(|(id, _)| consumer.cursor(*id).is_none()) {
                let mut cursor = QueueCursor::default();
                cursor.next_offset = queue.min;
                if queue.min < queue.max {
                    rows.add(queue_id, *queue, &cursor);
                }
            }
            rows.queues.sort_by_key(|row| row.queue_id);
            let expired_term = consumer.last_expired_term();
            rows.epoch = Epoch { reset_index: consumer.last_reset_index.get(), expired_term };
            rows.passed = rows.passed.saturating_sub(consumer.expired_count(expired_term));
            return Some(rows);
        }
    }

    /// Sets the ages in `row`. Returns whether its oldest unconsumed message has left the local log.
    fn read_ages(&self, topic_id: TopicId, row: &mut wire::QueueProgress) -> bool {
        let store = self.raft.store();
        let queue_id = row.queue_id();
        let end = row.max_offset();
        let first_from = |offset: QueueOffset| {
            // In a compacted topic an offset may have no message.
            let next = || Some(state::first_index_entry(store, topic_id, queue_id, offset, end)?.1);
            let read = || state::index_entry(store, topic_id, queue_id, offset).or_else(next);
            (offset < end).then(read).flatten()
        };
        let Some(oldest) = first_from(row.commit_offset()) else { return false };
        let now = self.log_time();
        row.lag_ms = self.age_ms(oldest.stored_at, now);
        row.queueing_ms = if row.next_offset == row.commit_offset {
            row.lag_ms
        } else {
            let ready = first_from(QueueOffset(row.next_offset));
            ready.map_or(0, |entry| self.age_ms(entry.stored_at, now))
        };
        oldest.log_index < self.raft.log_start_index()
    }
}

#[cfg(test)]
mod tests {
    use raftmq_state::ConsumerStates;

    use super::*;

    #[test]
    fn progress_separates_inflight_retried_and_deferred_messages() {
        let ids = GroupTopic::new(GroupId(1), TopicId(1));
        let mut states = ConsumerStates::default();
        states.get_or_insert(ids).cursor_or_insert(QueueId(0)).next_offset = QueueOffset(7);
        // Attempt 0 marks a deferred message: one that was skipped and has not been delivered yet.
        for (offset, attempt) in [(3, 0), (4, 1), (5, 1), (6, 4), (2, 2)] {
            let offset = QueueOffset(offset);
            let record = wire::InflightRecord { attempt, ..Default::default() };
            states.insert_delivery(ids, QueueId(0), offset, record.into());
        }
        states.remove_delivery(ids, QueueId(0), QueueOffset(2));
        let cursor = states.get(&ids).unwrap().cursor(QueueId(0)).unwrap();
        let queue = queue_row(
            QueueId(0),
            Queue { min: QueueOffset(0), max: QueueOffset(10), ..Queue::default() },
            cursor,
        );
        assert_eq!((queue.commit_offset, queue.ready_count), (3, 3));
        assert_eq!((queue.inflight_count, queue.redelivered_count, queue.held_count), (3, 1, 1));
    }
}

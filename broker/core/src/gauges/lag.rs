//! Consumer lag gauges.
//!
//! A consumer group has a cursor in each queue, which marks the offset at which it reads new
//! messages.

use crate::metrics::{MetricsPage, SERIES_MAX};
use crate::node::Node;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::time::LogTime;
use raftmq_state as state;
use raftmq_state::{Queue, QueueCursor};

/// The maximum number of lagging queues per group and topic whose message ages are read. If more
/// queues lag, those with higher IDs do not affect the latency gauges.
const LAGGING_QUEUES_MAX: usize = 256;

/// The lag of a consumer group in one topic.
#[derive(Default)]
pub struct Lag {
    /// The name of the consumer group. For a broadcasting client, this is the broadcasting group.
    pub group: String,
    /// The ID of that consumer group.
    pub group_id: GroupId,
    /// The ID of the broadcasting client. It is empty if all members share the lag.
    pub client_id: String,
    /// The name of the topic.
    pub topic: String,
    /// The number of messages that the cursors have not reached yet. This is an upper bound,
    /// because some offsets may have no message.
    pub ready: u64,
    /// The number of messages that the cursors have passed but that are not acknowledged yet. It
    /// includes messages that were skipped for later delivery, such as a FIFO message that waits
    /// for its predecessor.
    pub inflight: u64,
    /// The number of failed messages that wait for their next attempt.
    pub retrying: u64,
    /// The number of messages that the queue cursors have passed.
    pub passed: u64,
    /// The number of messages that retention deleted before the group consumed them, since this
    /// node became the leader.
    expired: u64,
    /// The lagging queues, as `(queue ID, first unconsumed offset, offset of the cursor)`.
    queues: Vec<(QueueId, QueueOffset, QueueOffset)>,
}

impl Lag {
    /// Computes the lag of a group on a topic. Releases the state lock between batches of queues,
    /// because a topic may have millions of lite topics, each with its own queue.
    /// A group that has not received in this broker group lags from its start position.
    pub fn compute(node: &Node, ids: GroupTopic) -> Option<Self> {
        let (group_id, client_id) =
            node.broadcast_member(ids.group).unwrap_or((ids.group, String::new()));
        let mut lag = Self { group_id, client_id, ..Self::default() };
        let mut from = QueueId(0);
        if let Some(cursors) = node.start_cursors(ids) {
            for (queue_id, queue, cursor) in &cursors {
                lag.add(*queue_id, cursor, queue);
            }
            let state = node.state.read();
            lag.group = state.groups.get(&group_id)?.name.clone();
            lag.topic = state.topics.get(&ids.topic)?.record.name.clone();
            return Some(lag);
        }
        let term = node.leading_term().unwrap_or_default();
        loop {
            let state = node.state.read();
            let consumer_state = state.consumer_states.get(&ids)?;
            let topic = state.topics.get(&ids.topic)?;
            let is_complete =
                state.step(consumer_state.cursors_from(from), |(queue_id, cursor)| {
                    from = queue_id.next();
                    if let Some(queue) = topic.queue(queue_id) {
                        lag.add(queue_id, cursor, queue);
                    }
                });
            if is_complete {
                lag.group = state.groups.get(&group_id)?.name.clone();
                lag.topic = topic.record.name.clone();
                lag.expired = consumer_state.expired_count(term);
                return Some(lag);
            }
        }
    }

    /// Returns the number of unconsumed messages.
    pub fn total(&self) -> u64 {
        self.ready + self.inflight + self.retrying
    }

    fn add(&mut self, queue_id: QueueId, cursor: &QueueCursor, queue: &Queue) {
        self.ready += queue.count_from(cursor.next_offset);
        self.inflight += cursor.unconsumed_count() - cursor.retry_count();
        self.retrying += cursor.retry_count();
        self.passed += cursor.next_offset.get();
        if cursor.commit_offset() < queue.max && self.queues.len() < LAGGING_QUEUES_MAX {
            self.queues.push((queue_id, cursor.commit_offset(), cursor.next_offset));
        }
    }

    /// Returns the age of the oldest unconsumed message in milliseconds. Reads the state store.
    pub fn oldest_age_ms(&self, node: &Node, topic_id: TopicId, now: LogTime) -> u64 {
        let oldest = self.queues.iter().map(|&(queue_id, commit, _)| (queue_id, commit));
        max_age_ms(node, topic_id, oldest, now)
    }
}

/// Returns the age in milliseconds of the oldest message at `positions`, or 0 if there is none.
fn max_age_ms(
    node: &Node,
    topic_id: TopicId,
    positions: impl Iterator<Item = (QueueId, QueueOffset)>,
    now: LogTime,
) -> u64 {
    let store = node.raft.store();
    let entries = positions.filter_map(|(queue_id, offset)| {
        // In a compacted topic an offset may have no message.
        let next = || state::first_index_entry(store, topic_id, queue_id, offset, QueueOffset::MAX);
        state::index_entry(store, topic_id, queue_id, offset).or_else(|| Some(next()?.1))
    });
    entries.map(|entry| node.age_ms(entry.stored_at(), now)).max().unwrap_or(0)
}

/// Writes the lag gauges for at most [`SERIES_MAX`] group and topic pairs. If there are more pairs,
/// all those without lag are omitted.
pub(super) fn write(node: &Node, page: &mut MetricsPage) {
    let now = node.log_time();
    let all = node.consumed_ids();
    let is_within_limit = all.len() <= SERIES_MAX;
    let mut written = 0;
    let mut is_truncated = false;
    for ids in all {
        let Some(lag) = Lag::compute(node, ids) else { continue };
        let is_included = is_within_limit || lag.total() > 0;
        if !is_included || written >= SERIES_MAX {
            is_truncated = true;
            continue;
        }
        written += 1;
        let lag_ms = lag.oldest_age_ms(node, ids.topic, now);
        let oldest_ready = lag.queues.iter().map(|&(queue_id, _, next)| (queue_id, next));
        let queueing_ms = max_age_ms(node, ids.topic, oldest_ready, now);
        let mut labels = vec![
            ("consumer_group", lag.group.as_str()),
            ("topic", lag.topic.as_str()),
            ("is_retry", "false"),
            ("is_system", "false"),
        ];
        if !lag.client_id.is_empty() {
            labels.push(("client_id", lag.client_id.as_str()));
        }
        page.add_gauge("rocketmq_consumer_lag_messages", &labels, lag.total());
        page.add_gauge("rocketmq_consumer_inflight_messages", &labels, lag.inflight);
        page.add_gauge("raftmq_consumer_retry_messages", &labels, lag.retrying);
        page.add_gauge("rocketmq_consumer_ready_messages", &labels, lag.ready);
        page.add_gauge("rocketmq_consumer_lag_latency_milliseconds", &labels, lag_ms);
        page.add_gauge("rocketmq_consumer_queueing_latency_milliseconds", &labels, queueing_ms);
        let expired = ("raftmq_expired_unconsumed_messages_total", "counter");
        page.add_sample(expired, "", &labels, lag.expired);
    }
    page.set_truncated("rocketmq_consumer_lag_messages", is_truncated);
}

//! Computes what a destructive request would delete in this broker group, for its preview.
//!
//! The functions that count block, and release the state lock between steps.

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::{names, raftmq as wire};
use raftmq_state as state;
use raftmq_state::liveness::Liveness;
use raftmq_state::retention::{self, LimitsChange};
use raftmq_state::{FIRST_LITE_QUEUE_ID, Queue, QueueCursor, State, Topic};
use tonic::Status;

use super::counts::Counter;
use super::{find_topic, group_not_found};
use raftmq_core::node::Node;

/// The maximum number of timers that one preview scans. The timers of all topics share one index.
const TIMERS_MAX: usize = 200_000;

/// Returns the offset of the first message in a queue that a request does not affect.
type Cutoff<'a> = &'a dyn Fn(&State, &Topic, QueueId, &Queue) -> QueueOffset;

/// Returns what the deletion of a topic loses.
pub(super) fn of_topic_deletion(node: &Node, name: &str) -> Result<wire::Impact, Status> {
    let (topic_id, is_restorable) = {
        let state = node.state.read();
        let topic = find_topic(&state, name)?;
        (topic.id(), state.is_restorable(topic))
    };
    let mut impact = of_messages(node, topic_id, &|_, _, _, queue| queue.max);
    impact.restorable_ms = if is_restorable { state::DELETED_TOPIC_TTL_MS } else { 0 };
    add_timers(node, topic_id, &mut impact);
    Ok(impact)
}

/// Returns what the purge of a topic loses.
pub(super) fn of_purge(node: &Node, topic_id: TopicId) -> wire::Impact {
    let mut impact = of_messages(node, topic_id, &|_, _, _, queue| queue.max);
    impact.consumers.iter_mut().for_each(|consumer| consumer.offset_count = 0);
    impact
}

/// Returns what the deletion of a consumer group loses.
pub(super) fn of_group_deletion(node: &Node, name: &str) -> Result<wire::Impact, Status> {
    let mut impact = wire::Impact::default();
    let (group_id, mut consumed, retry_topic_id) = {
        let state = node.state.read();
        let group = state.group(name).ok_or_else(|| group_not_found(name))?;
        let consumed: Vec<_> = state.consumer_states.ids_for_group(group.id()).collect();
        (group.id(), consumed, state.topic(&names::retry_topic(name)).map(Topic::id))
    };
    if let Ok(topic_id) = node.topic_id(&names::dead_letter_topic(name)) {
        impact.kept_dead_letter_count = count_before(node, topic_id, &|_, _, _, queue| queue.max);
    }
    consumed.extend(node.unstarted_ids(|ids| ids.group == group_id));
    impact.consumers = of_consumers(node, consumed, &|_, _, _, queue| queue.max);
    // The retry topic is deleted with its consumer group.
    if let Some(topic_id) = retry_topic_id {
        add_timers(node, topic_id, &mut impact);
    }
    Ok(impact)
}

/// Returns what the deletion of a subscription loses.
pub(super) fn of_subscription_deletion(node: &Node, ids: GroupTopic) -> wire::Impact {
    let consumers = of_consumers(node, vec![ids], &|_, _, _, queue| queue.max);
    wire::Impact { consumers, ..Default::default() }
}

/// Returns the messages that expire immediately after `update`, or `None` if the update does not
/// shorten the time for which messages are kept or reduce their protection.
pub(super) fn of_topic_update(
    node: &Node,
    topic: &wire::TopicRecord,
    update: &wire::UpdateTopic,
) -> Option<wire::Impact> {
    let topic_id = topic.id();
    let now = node.recorded_log_time();
    let clock = node.state.clock_history();
    let cluster = node.settings();
    let default_ms = cluster.retention_ms();
    let settings = topic.settings().merged(update.settings());
    let exposure = of_exposure(node, topic.settings(), update);
    let mut impact = if settings.shortens_retention(topic.settings(), &cluster) {
        let queues = node.state.read().topics.get(&topic_id)?.queues.clone();
        let since = clock.cutoff(now, settings.effective_retention_ms(default_ms));
        let first_kept = |(queue_id, queue)| {
            state::offset_at(node.raft.store(), topic_id, queue_id, queue, since)
        };
        let cutoffs: Vec<_> = QueueId::all().zip(queues).map(first_kept).collect();
        of_messages(node, topic_id, &|state, _, queue_id, queue| {
            let unexpired = cutoffs.get(queue_id.index()).copied().unwrap_or(queue.min);
            let liveness = match (settings.until_consumed(), settings.keeps_unconsumed(&cluster)) {
                (true, _) => Liveness::UNCONSUMED,
                (false, true) => Liveness::BACKLOG,
                (false, false) => return unexpired,
            };
            unexpired.min(state.first_unconsumed(TopicQueue::new(topic_id, queue_id), &liveness))
        })
    } else if settings.shortens_lite_expiration(topic.settings()) {
        let cutoff = clock.cutoff(now, settings.lite_expiration_ms());
        of_messages(node, topic_id, &|state, topic, queue_id, queue| {
            let touched = topic.lite.get(queue_id).map_or(now, |lite| lite.touched_at);
            let expires = touched <= cutoff && !state.has_lite_subscribers(topic, queue_id);
            if expires { queue.max } else { queue.min }
        })
    } else {
        return exposure;
    };
    impact.loses_protection = exposure.is_some();
    impact.consumers.iter_mut().for_each(|consumer| consumer.offset_count = 0);
    Some(impact)
}

/// Returns an impact if `update` reduces the protection of a topic from `retention_size`.
fn of_exposure(
    node: &Node,
    previous: &wire::TopicSettings,
    update: &wire::UpdateTopic,
) -> Option<wire::Impact> {
    let limits = node.settings().retention_limits();
    let limits = LimitsChange { previous: limits, next: limits };
    retention::loses_protection(&previous.merged(update.settings()), previous, limits)
        .then(|| wire::Impact { loses_protection: true, ..Default::default() })
}

/// Counts the topics of the cluster that lose protection from `retention_size` if its limits change.
/// It includes the deleted topics that this broker group can restore.
pub(super) fn exposed_topic_count(node: &Node, limits: LimitsChange) -> u64 {
    let is_exposed =
        |settings: &wire::TopicSettings| retention::loses_protection(settings, settings, limits);
    let mut count = 0;
    for deleted in node.state.read().purgeable_topics() {
        count += u64::from(is_exposed(deleted.record.settings()));
    }
    let mut last = (0, wire::catalog_entry::Kind::Topic, "".into());
    loop {
        let state = node.state.read();
        let is_done = state.step(state.catalog.after(last.clone()), |(position, entry)| {
            last.clone_from(position);
            let own = entry.topic().map(|topic| topic.settings().clone());
            let inherited = entry
                .consumer_group()
                .into_iter()
                .flat_map(|group| [group.retry_retention, group.dead_letter_retention]);
            for settings in inherited.flatten().map(wire::TopicSettings::from).chain(own) {
                count += u64::from(is_exposed(&settings));
            }
        });
        if is_done {
            return count;
        }
    }
}

/// Counts the messages of a topic that precede `cutoff`, and those of them that are unconsumed.
fn of_messages(node: &Node, topic_id: TopicId, cutoff: Cutoff<'_>) -> wire::Impact {
    let message_count = count_before(node, topic_id, cutoff);
    let mut consumers: Vec<_> = node.state.read().consumer_states.ids_for_topic(topic_id).collect();
    consumers.extend(node.unstarted_ids(|ids| ids.topic == topic_id));
    let consumers = of_consumers(node, consumers, cutoff);
    wire::Impact { message_count, consumers, ..Default::default() }
}

fn count_before(node: &Node, topic_id: TopicId, cutoff: Cutoff<'_>) -> u64 {
    let mut count = 0;
    let mut from = QueueId(0);
    loop {
        let state = node.state.read();
        let Some(topic) = state.topics.get(&topic_id) else { return count };
        let mut queues = Vec::new();
        let is_done = state.step(topic.queues_from(from), |(queue_id, queue)| {
            from = queue_id.next();
            queues.push((queue_id, *queue, cutoff(&state, topic, queue_id, queue)));
        });
        drop(state);
        for (queue_id, queue, end) in queues {
            let ids = TopicQueue::new(topic_id, queue_id);
            count += state::count_messages(node.raft.store(), ids, queue, queue.min..end);
        }
        if is_done {
            return count;
        }
    }
}

fn of_consumers(
    node: &Node,
    all: Vec<GroupTopic>,
    cutoff: Cutoff<'_>,
) -> Vec<wire::ConsumerImpact> {
    let mut counter = Counter::new(node);
    let mut found: Vec<_> =
        all.into_iter().filter_map(|ids| of_consumer(node, ids, cutoff, &mut counter)).collect();
    found.sort_by(|left, right| (&left.group, &left.topic).cmp(&(&right.group, &right.topic)));
    found
}

/// Returns `None` if the topic or the consumer group has been deleted.
fn of_consumer(
    node: &Node,
    ids: GroupTopic,
    cutoff: Cutoff<'_>,
    counter: &mut Counter<'_>,
) -> Option<wire::ConsumerImpact> {
    let mut impact = wire::ConsumerImpact::default();
    let mut from = QueueId(0);
    let start_cursors = node.start_cursors(ids);
    let mut is_done = false;
    while !is_done {
        let state = node.state.read();
        let topic = state.topics.get(&ids.topic)?;
        impact.group.clone_from(&state.groups.get(&ids.group)?.name);
        impact.topic.clone_from(&topic.record.name);
        let mut unread = Vec::new();
        let mut add = |queue_id, queue: &Queue, cursor: Option<&QueueCursor>| {
            let end = cutoff(&state, topic, queue_id, queue);
            let next = cursor.map_or(queue.min, |cursor| cursor.next_offset.max(queue.min));
            unread.push((queue_id, next..end));
            let (count, is_upper_bound) = cursor.map_or((0, false), |cursor| passed(cursor, end));
            impact.unconsumed_count += count;
            impact.is_upper_bound |= is_upper_bound;
        };
        if let Some(cursors) = &start_cursors {
            cursors
                .iter()
                .for_each(|(queue_id, queue, cursor)| add(*queue_id, queue, Some(cursor)));
            is_done = true;
        } else {
            let consumer = state.consumer_states.get(&ids)?;
            // A consumer group needs every regular queue, but only the lite topics that it has used.
            let regular = QueueId::all().take(topic.queues.len()).skip(from.index());
            let lite = consumer.cursors_from(from.max(FIRST_LITE_QUEUE_ID)).map(|(id, _)| id);
            is_done = state.step(regular.chain(lite), |queue_id| {
                from = queue_id.next();
                let Some(queue) = topic.queue(queue_id) else { return };
                let cursor = consumer.cursor(queue_id);
                add(queue_id, queue, cursor);
                impact.offset_count += u64::from(cursor.is_some());
            });
        }
        drop(state);
        for (queue_id, offsets) in unread {
            impact.unconsumed_count += counter.count(ids, queue_id, offsets);
        }
        impact.is_upper_bound |= std::mem::take(&mut counter.is_upper_bound);
    }
    Some(impact)
}

/// Counts the messages before `end` that `cursor` has passed, but not consumed. Also returns whether that is only
/// an upper bound, because the offsets of waiting retries are not in memory.
fn passed(cursor: &QueueCursor, end: QueueOffset) -> (u64, bool) {
    if end >= cursor.next_offset {
        return (cursor.unconsumed_count(), false);
    }
    let retries = cursor.first_retry().map_or(0, |first| end.distance_from(first));
    let retries = retries.min(cursor.stored_retry_count());
    let exact = cursor.inflight.range(..end).count() as u64 + cursor.skipped.count_before(end);
    (exact + retries, retries > 0)
}

/// Counts the delayed messages and the open transactions of a topic. Each has one timer.
fn add_timers(node: &Node, topic_id: TopicId, impact: &mut wire::Impact) {
    let next_due = node.state.read().next_due;
    let mut scanned = 0;
    state::timers_from(node.raft.store(), next_due, |_, record, _| {
        if record.topic_id() == topic_id && record.newest.is_none() {
            impact.transaction_count += u64::from(record.check);
            impact.delayed_count += u64::from(!record.check);
        }
        scanned += 1;
        scanned < TIMERS_MAX
    });
    impact.is_truncated = scanned == TIMERS_MAX;
}

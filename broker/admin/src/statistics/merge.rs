//! Merges the statistics of all broker groups.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::ops::Add;

use crate::service::fan_out::{Parts, combine};
use raftmq_core::request::handle;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;

/// The maximum number of lagging consumer groups in the overview.
const LAGGING_MAX: usize = 5;

pub(super) fn overview(parts: Parts<wire::OverviewPart>) -> wire::Overview {
    let parts = parts.label(|part, name| {
        let overview = part.overview.get_or_insert_default();
        name.clone_into(&mut overview.disk_full_broker_group);
    });
    let (merged, missing_broker_groups) = parts.reduce(|sum, part| {
        sum.visible_topics.extend(part.visible_topics);
        add_overview(sum.overview.get_or_insert_default(), part.overview.unwrap_or_default());
    });
    let mut overview = merged.overview.unwrap_or_default();
    overview.topic_count += BTreeSet::from_iter(merged.visible_topics).len() as u64;
    combine(&mut overview.lagging, |group| group.name.clone(), add_group);
    overview.lagging.retain(|group| group.lag_ms > 0);
    overview.lagging.sort_by_key(|group| Reverse(group.lag_ms));
    overview.lagging.truncate(LAGGING_MAX);
    wire::Overview { missing_broker_groups, ..overview }
}

fn add_overview(sum: &mut wire::Overview, part: wire::Overview) {
    sum.sent_per_second = add_rates(sum.sent_per_second, part.sent_per_second);
    sum.received_per_second = add_rates(sum.received_per_second, part.received_per_second);
    sum.send_latency = sum.send_latency.into_iter().chain(part.send_latency).reduce(slowest);
    sum.topic_count = sum.topic_count.max(part.topic_count);
    sum.group_count = sum.group_count.max(part.group_count);
    sum.lagging.extend(part.lagging);
    sum.dead_letter_count += part.dead_letter_count;
    if part.disk_full_after_ms.unwrap_or(u64::MAX) < sum.disk_full_after_ms.unwrap_or(u64::MAX) {
        sum.disk_full_after_ms = part.disk_full_after_ms;
        sum.disk_full_node_id = part.disk_full_node_id;
        sum.disk_full_broker_group = part.disk_full_broker_group;
    }
    sum.cluster.get_or_insert_default().other_broker_groups.extend(part.cluster);
}

fn slowest(left: wire::SendLatency, right: wire::SendLatency) -> wire::SendLatency {
    wire::SendLatency {
        p50_ms: left.p50_ms.max(right.p50_ms),
        p99_ms: left.p99_ms.max(right.p99_ms),
        p999_ms: left.p999_ms.max(right.p999_ms),
    }
}

/// Combines two member counts. A consumer connects to every broker group that stores its topics, so
/// a sum would count it several times.
fn most_members(left: Option<u32>, right: Option<u32>) -> Option<u32> {
    Some(left?.max(right?))
}

fn add_group(sum: &mut wire::GroupSummary, part: wire::GroupSummary) {
    sum.member_count = most_members(sum.member_count, part.member_count);
    sum.topic_count = sum.topic_count.max(part.topic_count);
    sum.lag_count += part.lag_count;
    sum.lag_ms = sum.lag_ms.max(part.lag_ms);
    sum.inflight_count += part.inflight_count;
    sum.received_per_second += part.received_per_second;
}

/// Returns all topics, sorted by name.
pub(super) fn topics(parts: Parts<wire::PageTopicsResponse>) -> wire::PageTopicsResponse {
    let parts = parts.label(|part, name| {
        for topic in &mut part.topics {
            if !name.is_empty() {
                topic.broker_groups.push(name.to_owned());
            }
        }
    });
    let (mut merged, missing_broker_groups) =
        parts.reduce(|sum, part| sum.topics.extend(part.topics));
    combine(
        &mut merged.topics,
        |topic| topic.name.clone(),
        |sum, part| {
            sum.queue_count += part.queue_count;
            sum.message_count += part.message_count;
            sum.stored_bytes += part.stored_bytes;
            sum.sent_per_second += part.sent_per_second;
            sum.group_count = sum.group_count.max(part.group_count);
            sum.lite_topic_count += part.lite_topic_count;
            sum.sent_bytes_per_second =
                add_rates(sum.sent_bytes_per_second, part.sent_bytes_per_second);
            sum.broker_groups.extend(part.broker_groups);
            sum.broker_groups.sort_unstable();
        },
    );
    wire::PageTopicsResponse { missing_broker_groups, ..merged }
}

/// Returns all consumer groups, sorted by name.
pub(super) fn groups(parts: Parts<wire::PageGroupsResponse>) -> wire::PageGroupsResponse {
    let (mut merged, missing_broker_groups) =
        parts.reduce(|sum, part| sum.groups.extend(part.groups));
    combine(&mut merged.groups, |group| group.name.clone(), add_group);
    wire::PageGroupsResponse { missing_broker_groups, ..merged }
}

/// Returns the statistics of a topic, with its consumer groups sorted by descending lag.
pub(super) fn topic_stats(parts: Parts<wire::TopicStats>) -> wire::TopicStats {
    // A limit of 0 means none.
    let or_max = |limit: u64| if limit == 0 { u64::MAX } else { limit };
    let (mut merged, missing_broker_groups) = parts.reduce(|sum, part| {
        sum.sent_per_second = add_rates(sum.sent_per_second, part.sent_per_second);
        sum.received_per_second = add_rates(sum.received_per_second, part.received_per_second);
        if or_max(part.retention_ms) < or_max(sum.retention_ms) {
            sum.retention_ms = part.retention_ms;
            sum.retention_source = part.retention_source;
        }
        if or_max(part.retention_bytes) < or_max(sum.retention_bytes) {
            sum.retention_bytes = part.retention_bytes;
        }
        sum.groups.extend(part.groups);
    });
    combine(
        &mut merged.groups,
        |group| group.name.clone(),
        |sum, part| {
            sum.lag_count += part.lag_count;
            sum.lag_ms = sum.lag_ms.max(part.lag_ms);
            sum.inflight_count += part.inflight_count;
            sum.member_count = most_members(sum.member_count, part.member_count);
        },
    );
    merged.groups.sort_by_key(|group| Reverse(group.lag_count));
    wire::TopicStats { missing_broker_groups, ..merged }
}

/// Returns the sum of two rates, which is unknown if either is.
fn add_rates<T: Add<Output = T>>(sum: Option<T>, part: Option<T>) -> Option<T> {
    Some(sum? + part?)
}

/// Returns the first `count` delayed messages of all broker groups.
pub(super) fn delayed(
    parts: Parts<wire::ListDelayedResponse>,
    count: usize,
) -> wire::ListDelayedResponse {
    let parts = parts.label(|part, name| {
        for message in &mut part.messages {
            name.clone_into(&mut message.broker_group);
        }
    });
    let merged = delayed_pages(parts.found.into_iter().map(|(_, page)| page), count);
    wire::ListDelayedResponse { missing_broker_groups: parts.missing, ..merged }
}

/// Returns the first `count` delayed messages of several pages. The cursor is a timer with a Unix
/// time, and orders all messages. The result therefore ends where the first page has stopped, and
/// does not separate equal timers.
pub(super) fn delayed_pages(
    pages: impl IntoIterator<Item = wire::ListDelayedResponse>,
    count: usize,
) -> wire::ListDelayedResponse {
    let decode = |handle: &str| {
        let (_, timer) = handle::decode_recall(handle)?;
        Some((timer.due_ms, timer.log_index, timer.offset))
    };
    let position = |message: &wire::DelayedMessage| {
        decode(&message.recall_handle)
            .map(|(_, log_index, offset)| (message.due_ms, log_index, offset))
    };
    let mut messages = Vec::new();
    let mut ends = Vec::new();
    for page in pages {
        ends.extend(decode(&page.next));
        messages.extend(page.messages);
    }
    messages.sort_by_cached_key(position);
    if messages.len() > count {
        ends.extend(messages.get(count - 1).and_then(position));
    }
    let end = ends.into_iter().min();
    messages.retain(|message| end.is_none() || position(message) <= end);
    let end = end.map(|(due_ms, log_index, offset)| wire::Timer { due_ms, log_index, offset });
    wire::ListDelayedResponse {
        messages,
        stopped_at_ms: end.map(|timer| timer.due_ms),
        next: end.map(|timer| handle::encode_recall(TopicId(0), &timer)).unwrap_or_default(),
        missing_broker_groups: Vec::new(),
    }
}

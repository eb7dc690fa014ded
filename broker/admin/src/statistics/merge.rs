//! Combines the overviews, the topic statistics and the delayed messages of all broker groups.

use std::cmp::Reverse;

use super::listing::is_internal_topic;
use super::rows::{self, add_rates};
use crate::service::fan_out::Parts;
use raftmq_core::request::handle;
use raftmq_diagnostics::lag;
use raftmq_proto::ids::TopicId;
use raftmq_proto::{names, raftmq as wire};

/// The maximum number of lagging consumer groups in the overview.
const LAGGING_MAX: usize = 5;

pub(super) fn overview(parts: Parts<wire::StatisticsRows>) -> wire::Overview {
    let (mut rows, missing_broker_groups) = rows::concatenate(parts);
    let mut overview =
        std::mem::take(&mut rows.overviews).into_iter().reduce(add_overview).unwrap_or_default();
    let mut lagging = rows::groups(&rows);
    lagging.retain(|group| group.lag_count > 0 && !names::is_ephemeral(&group.name));
    lagging.sort_by_key(|group| Reverse((lag::is_failing(group), group.lag_ms)));
    lagging.truncate(LAGGING_MAX);
    // Only a user who sees some of the topics gets their rows instead of their number.
    let visible = rows::topics(rows).into_iter().filter(|topic| !is_internal_topic(&topic.name));
    overview.topic_count += visible.count() as u64;
    wire::Overview { lagging, missing_broker_groups, ..overview }
}

fn add_overview(mut sum: wire::Overview, part: wire::Overview) -> wire::Overview {
    sum.sent_per_second = add_rates(sum.sent_per_second, part.sent_per_second);
    sum.received_per_second = add_rates(sum.received_per_second, part.received_per_second);
    sum.send_latency = sum.send_latency.into_iter().chain(part.send_latency).reduce(slowest);
    sum.topic_count = sum.topic_count.max(part.topic_count);
    sum.group_count = sum.group_count.max(part.group_count);
    sum.dead_letter_count += part.dead_letter_count;
    if part.disk_full_after_ms.unwrap_or(u64::MAX) < sum.disk_full_after_ms.unwrap_or(u64::MAX) {
        sum.disk_full_after_ms = part.disk_full_after_ms;
        sum.disk_full_node_id = part.disk_full_node_id;
        sum.disk_full_broker_group = part.disk_full_broker_group;
    }
    sum.cluster.get_or_insert_default().other_broker_groups.extend(part.cluster);
    sum
}

fn slowest(left: wire::SendLatency, right: wire::SendLatency) -> wire::SendLatency {
    wire::SendLatency {
        p50_ms: left.p50_ms.max(right.p50_ms),
        p99_ms: left.p99_ms.max(right.p99_ms),
        p999_ms: left.p999_ms.max(right.p999_ms),
    }
}

/// Returns the statistics of a topic, with its consumer groups sorted by descending lag.
pub(super) fn topic_stats(parts: Parts<wire::StatisticsRows>) -> wire::TopicStats {
    // A limit of 0 means none.
    let or_max = |limit: u64| if limit == 0 { u64::MAX } else { limit };
    let (rows, missing_broker_groups) = rows::concatenate(parts);
    let mut groups = rows::groups(&rows);
    groups.sort_by_key(|group| Reverse(group.lag_count));
    let merged = rows.topic_stats.into_iter().reduce(|mut sum, part| {
        sum.sent_per_second = add_rates(sum.sent_per_second, part.sent_per_second);
        sum.received_per_second = add_rates(sum.received_per_second, part.received_per_second);
        if or_max(part.retention_ms) < or_max(sum.retention_ms) {
            sum.retention_ms = part.retention_ms;
            sum.retention_source = part.retention_source;
        }
        if or_max(part.retention_bytes) < or_max(sum.retention_bytes) {
            sum.retention_bytes = part.retention_bytes;
        }
        sum
    });
    wire::TopicStats { groups, missing_broker_groups, ..merged.unwrap_or_default() }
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

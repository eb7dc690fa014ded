//! Filters and sums the flat rows that each broker group returns.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_core::remote::visibility::Visibility;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::StatisticsRows as Rows;

use crate::service::fan_out::{Parts, combine};

/// Removes the rows that the caller may not see.
pub(super) fn retain_visible(rows: &mut Rows, visibility: &Visibility) {
    rows.topics.retain(|topic| visibility.sees_topic(&topic.name));
    rows.groups.retain(|group| visibility.sees_group(&group.name));
    let mut hidden_rates = BTreeMap::<String, f64>::new();
    for rate in std::mem::take(&mut rows.rates) {
        if !visibility.sees_topic(&rate.topic) {
            *hidden_rates.entry(rate.group).or_default() += rate.received_per_second;
        }
    }
    for group in &mut rows.groups {
        let hidden = hidden_rates.get(&group.name).unwrap_or(&0.0);
        group.received_per_second = (group.received_per_second - hidden).max(0.0);
    }
    rows.subscriptions
        .retain(|row| visibility.sees_group(&row.group) && visibility.sees_topic(&row.topic));
}

/// Returns the rows of the consumer groups that lag.
pub(super) fn lagging(rows: &Rows) -> Rows {
    let lagging = rows.subscriptions.iter().filter(|row| row.lag_count > 0);
    let names: BTreeSet<_> = lagging.map(|row| &row.group).collect();
    let groups = rows.groups.iter().filter(|group| names.contains(&group.name));
    let subscriptions = rows.subscriptions.iter().filter(|row| names.contains(&row.group));
    Rows {
        groups: groups.cloned().collect(),
        subscriptions: subscriptions.cloned().collect(),
        ..Rows::default()
    }
}

/// Returns the rows of all broker groups that have responded, and names the others.
pub(super) fn concatenate(parts: Parts<Rows>) -> (Rows, Vec<wire::MissingBrokerGroup>) {
    let mut all = Rows::default();
    for (name, mut rows) in parts.found {
        if !name.is_empty() {
            rows.topics.iter_mut().for_each(|topic| topic.broker_groups.push(name.clone()));
        }
        rows.overviews.iter_mut().for_each(|part| part.disk_full_broker_group.clone_from(&name));
        all.topics.extend(rows.topics);
        all.groups.extend(rows.groups);
        all.subscriptions.extend(rows.subscriptions);
        all.overviews.extend(rows.overviews);
        all.topic_stats.extend(rows.topic_stats);
    }
    (all, parts.missing)
}

/// Returns the distinct pairs of consumer group and topic, without the groups' retry topics.
fn pairs(subscriptions: &[wire::TopicSubscription]) -> BTreeSet<(&str, &str)> {
    let rows = subscriptions.iter().filter(|row| !row.is_retry);
    rows.map(|row| (row.group.as_str(), row.topic.as_str())).collect()
}

/// Returns the sum of two rates, which is unknown if either is.
pub(super) fn add_rates<T: std::ops::Add<Output = T>>(
    sum: Option<T>,
    part: Option<T>,
) -> Option<T> {
    Some(sum? + part?)
}

/// Returns one summary for each topic, sorted by name.
pub(super) fn topics(rows: Rows) -> Vec<wire::TopicSummary> {
    let Rows { mut topics, subscriptions, .. } = rows;
    let add = |sum: &mut wire::TopicSummary, part: wire::TopicSummary| {
        sum.queue_count += part.queue_count;
        sum.message_count += part.message_count;
        sum.stored_bytes += part.stored_bytes;
        sum.sent_per_second += part.sent_per_second;
        sum.lite_topic_count += part.lite_topic_count;
        sum.sent_bytes_per_second =
            add_rates(sum.sent_bytes_per_second, part.sent_bytes_per_second);
        sum.broker_groups.extend(part.broker_groups);
        sum.broker_groups.sort_unstable();
    };
    combine(&mut topics, |topic| topic.name.clone(), add);
    for (_, name) in pairs(&subscriptions) {
        if let Ok(index) = topics.binary_search_by_key(&name, |topic| &topic.name) {
            topics[index].group_count += 1;
        }
    }
    topics
}

/// Returns one summary for each consumer group, with the lag of its subscriptions, sorted by name.
pub(super) fn groups(rows: &Rows) -> Vec<wire::GroupSummary> {
    let mut groups = BTreeMap::<&str, wire::GroupSummary>::new();
    for part in &rows.groups {
        let add = |sum: &mut wire::GroupSummary| {
            // A consumer connects to every broker group that stores its topics, so a sum would count it several times.
            sum.member_count = sum.member_count.zip(part.member_count).map(|(a, b)| a.max(b));
            sum.received_per_second += part.received_per_second;
        };
        groups.entry(&part.name).and_modify(add).or_insert_with(|| part.clone());
    }
    for row in &rows.subscriptions {
        let Some(sum) = groups.get_mut(row.group.as_str()) else { continue };
        sum.lag_count += row.lag_count;
        sum.lag_ms = sum.lag_ms.max(row.lag_ms);
        sum.inflight_count += row.inflight_count;
        sum.retry_count += row.retry_count;
    }
    for (name, _) in pairs(&rows.subscriptions) {
        groups.entry(name).and_modify(|sum| sum.topic_count += 1);
    }
    groups.into_values().collect()
}

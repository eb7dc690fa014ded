//! Manages consumer groups and reports their progress.

use std::collections::BTreeMap;

use raftmq_proto::ClientKey;
use raftmq_proto::destination::{NAME_BYTES_MAX, SELECTOR_BYTES_MAX};
use raftmq_proto::limits::LITE_TOPICS_MAX;
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind::ConsumerGroup};
use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::time::LogTime;
use raftmq_proto::{names, raftmq as wire};
use tonic::Status;

use super::{
    check_not_ephemeral, create_item, delete_item, group_not_found, impact, invalid_argument,
    run_blocking, validate_limit,
};
use crate::shared_ids::shared_client_ids;
use raftmq_core::node::Node;
use raftmq_core::node::progress::Progress;
use raftmq_state as state;
use raftmq_state::LITE_SUBSCRIPTIONS_DEFAULT;

/// The highest allowed maximum number of delivery attempts.
pub const ATTEMPTS_MAX: u32 = 1000;
/// The maximum number of delays in a custom backoff list.
const DELAYS_MAX: usize = 64;
/// The maximum delay between two attempts, which equals the maximum invisible duration.
const DELAY_MAX_MS: u64 = 12 * 3_600_000;
const PREFETCH_MAX: u32 = 10_000;
const PROCESSING_TIME_MAX_MS: u64 = 7 * 24 * 3_600_000;

pub async fn create(
    node: &Node,
    request: wire::CreateGroupRequest,
) -> Result<wire::ConsumerGroup, Status> {
    let mut settings = without_retentions(request.settings.unwrap_or_default());
    check_delivery_settings(node, &settings)?;
    check_start(settings.start.as_ref())?;
    check_backoff(settings.backoff.as_ref())?;
    if let Some(binding) = &settings.binding {
        check_binding(node, &request.name, binding)?;
        settings = bound_settings(binding, &settings)?;
    } else {
        names::validate_new_consumer_group(&request.name).map_err(invalid_argument)?;
    }
    let attempts = settings.max_attempts();
    let default = wire::GroupSettings::ATTEMPTS_DEFAULT;
    settings.max_attempts = Some(validate_limit("max_attempts", attempts, default, ATTEMPTS_MAX)?);
    settings.lite_subscriptions_max = Some(lite_subscriptions(settings.lite_subscriptions_max())?);
    if request.validate_only {
        return Ok(wire::ConsumerGroup::default());
    }
    let entry =
        create_item(node, &request.name, Definition::ConsumerGroup(settings.completed())).await?;
    Ok(entry_to_wire(node, &entry))
}

/// Checks that a JMS client could attach to the consumer group `name` with `binding`. The topic need
/// not exist yet.
fn check_binding(node: &Node, name: &str, binding: &wire::Binding) -> Result<(), Status> {
    let reject = |text: String| Err(Status::invalid_argument(text));
    let topic = &binding.topic;
    names::validate_stored_topic(topic).map_err(invalid_argument)?;
    if names::is_ephemeral(topic) {
        return reject(format!("{topic} is temporary; bind the consumer group to another topic"));
    }
    let kind = if binding.keeps_unmatched {
        if *binding != wire::Binding::of_queue(topic) {
            return reject("the binding of a queue has only a topic; omit the other fields".into());
        }
        wire::DestinationKind::Queue
    } else {
        check_subscription(binding)?;
        wire::DestinationKind::Topic
    };
    let recorded = destination_kind(&node.state.read(), topic);
    if ![wire::DestinationKind::Unspecified, kind].contains(&recorded) {
        let [recorded, kind] = [recorded, kind].map(wire::DestinationKind::noun);
        return reject(format!("{topic} is a {recorded}; bind the consumer group to a {kind}"));
    }
    let expected = binding.durable_group();
    if name != expected {
        return reject(format!("the consumer group with this binding must be named {expected}"));
    }
    Ok(())
}

fn check_subscription(binding: &wire::Binding) -> Result<(), Status> {
    // Qpid JMS appends a suffix after `|` to the name, which the broker removes.
    if binding.name.is_empty() || binding.name.contains('|') {
        return Err(Status::invalid_argument(
            "the name of the subscription is empty or contains |; choose another name",
        ));
    }
    for (field, text, max) in [
        ("name", &binding.name, NAME_BYTES_MAX),
        ("client id", &binding.client_id, NAME_BYTES_MAX),
        ("selector", &binding.selector, SELECTOR_BYTES_MAX),
    ] {
        if text.len() > max {
            return Err(Status::invalid_argument(format!(
                "the {field} of the subscription has {} bytes, and the limit is {max}; shorten it",
                text.len()
            )));
        }
    }
    if !binding.user.is_empty() {
        names::validate_user(&binding.user).map_err(invalid_argument)?;
    }
    raftmq_filter::Filter::parse(wire::FilterType::Selector, &binding.selector)
        .map(drop)
        .map_err(|error| Status::invalid_argument(format!("invalid selector: {error}")))
}

/// Completes the `requested` settings with the defaults of a queue or durable subscription.
fn bound_settings(
    binding: &wire::Binding,
    requested: &wire::GroupSettings,
) -> Result<wire::GroupSettings, Status> {
    if requested.broadcasts() {
        return Err(Status::invalid_argument(
            "the consumer group of a queue or subscription cannot broadcast; omit the mode",
        ));
    }
    let defaults = wire::GroupSettings::of_binding(binding.clone());
    Ok(wire::GroupSettings {
        start: requested.start.or(defaults.start),
        max_attempts: requested.max_attempts,
        ..defaults.merged(requested)
    })
}

fn destination_kind(state: &state::State, topic: &str) -> wire::DestinationKind {
    let entry = state.catalog.get(wire::catalog_entry::Kind::Topic, topic);
    entry.and_then(|entry| Some(entry.topic()?.settings().destination_kind())).unwrap_or_default()
}

pub async fn update(
    node: &Node,
    request: wire::UpdateGroupRequest,
) -> Result<wire::ConsumerGroup, Status> {
    check_not_ephemeral(ConsumerGroup, &request.name)?;
    let mut settings = without_retentions(request.settings.unwrap_or_default());
    check_delivery_settings(node, &settings)?;
    if settings.max_attempts == Some(0) {
        return Err(Status::invalid_argument("the number of attempts must be at least 1"));
    }
    validate_limit("max_attempts", settings.max_attempts(), 0, ATTEMPTS_MAX)?;
    // An empty backoff selects the default.
    check_backoff(
        settings.backoff.as_ref().filter(|backoff| **backoff != wire::Backoff::default()),
    )?;
    settings.lite_subscriptions_max =
        settings.lite_subscriptions_max.map(lite_subscriptions).transpose()?;
    let name = &request.name;
    let entry = raftmq_catalog::change(node, ConsumerGroup, name, &|current| {
        let entry = current.ok_or_else(|| group_not_found(name))?;
        let current = entry.consumer_group().cloned().unwrap_or_default();
        check_immutable(name, &current, &settings)?;
        let merged = current.merged(&settings);
        check_lite_model(&merged)?;
        Ok(entry.redefined(Definition::ConsumerGroup(merged)))
    })
    .await?;
    Ok(entry_to_wire(node, &entry))
}

/// Drops the settings that only a request for a topic may change, because they need its permission
/// and its preview.
fn without_retentions(settings: wire::GroupSettings) -> wire::GroupSettings {
    wire::GroupSettings { dead_letter_retention: None, retry_retention: None, ..settings }
}

fn entry_to_wire(node: &Node, entry: &wire::CatalogEntry) -> wire::ConsumerGroup {
    let local = node.state.read().group(&entry.name).cloned().unwrap_or_default();
    to_wire(
        node,
        &wire::GroupRecord {
            name: entry.name.clone(),
            settings: entry.consumer_group().cloned(),
            ..local
        },
    )
}

/// Rejects an update that changes an immutable setting of an existing consumer group.
fn check_immutable(
    name: &str,
    current: &wire::GroupSettings,
    update: &wire::GroupSettings,
) -> Result<(), Status> {
    let setting = if update.start.is_some_and(|start| start != current.start.unwrap_or_default()) {
        "start"
    } else if update.lite_exclusive.is_some_and(|exclusive| exclusive != current.lite_exclusive()) {
        "lite_exclusive"
    } else if update.binding.is_some() && update.binding != current.binding {
        "binding"
    } else if update.broadcasts() && current.binding.is_some() {
        "broadcasts"
    } else {
        return Ok(());
    };
    Err(Status::failed_precondition(format!(
        "the setting {setting} of consumer group {name} cannot be changed; omit it, or create \
         another group"
    )))
}

fn check_lite_model(settings: &wire::GroupSettings) -> Result<(), Status> {
    if settings.lite_wildcard() && settings.lite_exclusive() {
        return Err(Status::invalid_argument(
            "lite_wildcard and lite_exclusive exclude each other, because the members of a wildcard group share \
             all lite topics; use a group that is not exclusive",
        ));
    }
    Ok(())
}

fn check_delivery_settings(node: &Node, settings: &wire::GroupSettings) -> Result<(), Status> {
    check_lite_model(settings)?;
    let rules = raftmq_state::Rules::of_group(&node.raft);
    if settings.lite_wildcard() && !rules.has_wildcard_groups {
        return Err(Status::failed_precondition(format!(
            "lite_wildcard needs feature level 3, and the broker group is at level {}; finish the upgrade first",
            rules.level
        )));
    }
    validate_limit("prefetch", settings.prefetch(), 0, PREFETCH_MAX)?;
    let time_ms = settings.processing_time_limit_ms();
    if !(raftmq_state::RENEWAL_MS..=PROCESSING_TIME_MAX_MS).contains(&time_ms) {
        return Err(Status::invalid_argument(format!(
            "processing time of {time_ms} ms is out of range: expected 30 s to 7 days"
        )));
    }
    if settings.fifo() && settings.concurrent() {
        return Err(Status::invalid_argument(
            "fifo and concurrent exclude each other; set only one",
        ));
    }
    let fallback = settings.fallback_filter();
    if fallback.len() > raftmq_filter::SHORT_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the fallback filter has {} bytes, and the limit is {}; use a shorter expression",
            fallback.len(),
            raftmq_filter::SHORT_BYTES_MAX
        )));
    }
    if !fallback.is_empty() && raftmq_filter::Filter::All.has_expression(fallback) {
        return Err(Status::invalid_argument(format!(
            "the fallback filter {fallback:?} matches every message, including those of other \
             members; use the filter of the stable members, such as a tag"
        )));
    }
    if !settings.lite_bind_topic().is_empty() {
        names::validate_topic(settings.lite_bind_topic()).map_err(invalid_argument)?;
    }
    Ok(())
}

fn lite_subscriptions(value: u32) -> Result<u32, Status> {
    let max = LITE_TOPICS_MAX as u32;
    validate_limit("lite_subscriptions_max", value, LITE_SUBSCRIPTIONS_DEFAULT, max)
}

pub(super) fn check_start(start: Option<&wire::Start>) -> Result<(), Status> {
    let Some(start) = start else { return Ok(()) };
    match (Kind::try_from(start.kind), start.timestamp_ms) {
        (Ok(Kind::Timestamp), 1..) | (Ok(Kind::Earliest | Kind::Latest), 0) => Ok(()),
        _ => Err(Status::invalid_argument(
            "invalid start position: expected first, last or a positive Unix timestamp",
        )),
    }
}

fn check_backoff(backoff: Option<&wire::Backoff>) -> Result<(), Status> {
    let Some(backoff) = backoff else { return Ok(()) };
    let wire::Backoff { delays_ms, initial_ms, max_ms, multiplier } = backoff;
    let reject = |text: String| Err(Status::invalid_argument(text));
    let longest_ms = delays_ms.iter().copied().max().unwrap_or(0).max(*max_ms);
    if longest_ms > DELAY_MAX_MS {
        return reject(format!("backoff of {longest_ms} ms exceeds the maximum {DELAY_MAX_MS} ms"));
    }
    if delays_ms.is_empty() {
        // Test for validity rather than invalidity, so that NaN is rejected.
        let grows = *multiplier >= 1.0 && multiplier.is_finite();
        return if (1..=*max_ms).contains(initial_ms) && grows {
            Ok(())
        } else {
            reject(format!(
                "invalid exponential backoff (initial {initial_ms} ms, maximum {max_ms} ms, \
                 multiplier {multiplier}): expected 1 ms <= initial <= maximum and a finite \
                 multiplier >= 1"
            ))
        };
    }
    if delays_ms.len() > DELAYS_MAX {
        return reject(format!(
            "{} backoff delays exceed the maximum {DELAYS_MAX}",
            delays_ms.len()
        ));
    }
    match (initial_ms, max_ms, *multiplier == 0.0) {
        (0, 0, true) => Ok(()),
        _ => reject("a backoff must be either a list of delays or exponential".to_owned()),
    }
}

pub async fn delete(
    node: &Node,
    request: wire::DeleteGroupRequest,
) -> Result<wire::DeleteGroupResponse, Status> {
    let wire::DeleteGroupRequest { name, execute } = request;
    check_not_ephemeral(ConsumerGroup, &name)?;
    check_not_of_queue(node, &name)?;
    let impact = if execute {
        delete_item(node, ConsumerGroup, &name, group_not_found).await?;
        None
    } else {
        node.refresh_remote_consumers().await;
        Some(run_blocking(node, move |node| impact::of_group_deletion(node, &name)).await?)
    };
    Ok(wire::DeleteGroupResponse { impact, executed: execute, ..Default::default() })
}

/// Rejects the consumer group of an existing JMS queue. A new one would repeat the consumed messages.
fn check_not_of_queue(node: &Node, name: &str) -> Result<(), Status> {
    let state = node.state.read();
    let binding = state.group(name).and_then(|group| group.settings().binding.as_ref());
    let Some(binding) = binding.filter(|binding| binding.keeps_unmatched) else { return Ok(()) };
    if destination_kind(&state, &binding.topic) != wire::DestinationKind::Queue {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "consumer group {name} belongs to a JMS queue; empty the queue with `{}`, \
         or first delete it with `{}`",
        names::command_line("topic purge", &binding.topic, ""),
        names::command_line("topic delete", &binding.topic, "")
    )))
}

pub async fn list(
    node: &Node,
    request: wire::ListGroupsRequest,
) -> Result<wire::ListGroupsResponse, Status> {
    if !request.local {
        node.refresh_remote_consumers().await;
    }
    run_blocking(node, move |node| {
        let groups = node.state.map_groups(|group| (group.id(), to_wire(node, group)));
        // A broadcasting client is reported under its broadcasting group.
        let groups = groups.into_iter().filter(|(id, _)| node.broadcast_member(*id).is_none());
        let mut groups: Vec<_> = groups.map(|(_, group)| group).collect();
        groups.sort_by(|left, right| left.name.cmp(&right.name));
        Ok(wire::ListGroupsResponse { groups, lags: lags(node), ..Default::default() })
    })
    .await
}

/// Returns the lag of each consumer group that has any.
fn lags(node: &Node) -> Vec<wire::GroupLag> {
    let mut lags = BTreeMap::<String, u64>::new();
    for ids in node.subscriptions(None, None) {
        if let Some(Progress { subscription, .. }) = node.progress(ids) {
            *lags.entry(subscription.group).or_default() += subscription.lag_count;
        }
    }
    lags.retain(|_, lag_count| *lag_count > 0);
    lags.into_iter().map(|(group, lag_count)| wire::GroupLag { group, lag_count }).collect()
}

pub async fn describe(
    node: &Node,
    request: wire::DescribeGroupRequest,
) -> Result<wire::DescribeGroupResponse, Status> {
    let name = request.name.as_str();
    if !request.local {
        node.refresh_remote_consumers().await;
    }
    let (group_id, group) = {
        let state = node.state.read();
        let group = state.group(name).ok_or_else(|| group_not_found(name))?;
        (group.id(), Some(to_wire(node, group)))
    };
    let consumed = node.subscriptions(Some(group_id), None);
    let filters = node.state.flat_map_in_steps(&consumed, |state, ids| {
        let shared = state.consumer_states.get(ids).filter(|_| ids.group == group_id)?;
        let subscriptions = shared.subscriptions.iter();
        Some(wire::TopicFilters {
            topic: state.topics.get(&ids.topic)?.record.name.clone(),
            expressions: subscriptions.map(|filter| filter.expression.clone()).collect(),
        })
    });
    let mut unreadable_topics = node.state.flat_map_in_steps(&consumed, |state, ids| {
        let topic = &state.topics.get(&ids.topic)?.record;
        (!topic.settings().permission().is_readable()).then(|| topic.name.clone())
    });
    unreadable_topics.sort_unstable();
    unreadable_topics.dedup();
    let read =
        move |node: &Node| Ok(consumed.iter().filter_map(|ids| node.progress(*ids)).collect());
    let subscriptions: Vec<Progress> = run_blocking(node, read).await?;
    let has_remote_backlog = subscriptions.iter().any(|progress| progress.has_remote_backlog);
    let mut progress = Vec::new();
    let mut expired = Vec::new();
    for subscription in subscriptions {
        progress.extend(subscription.queues);
        expired.extend(Some(subscription.expired).filter(|expired| expired.count > 0));
    }
    let clients = node.clients.clients_in_group(name);
    let may_share = clients.iter().any(|(_, client)| client.profile.options.may_share_id);
    let shared = if may_share { shared_client_ids(node, Some(name)).await } else { Vec::new() };
    let shared: BTreeMap<_, _> =
        shared.into_iter().map(|id| (id.client_id, id.addresses)).collect();
    let clients = node.state.flat_map_in_steps(&clients, |state, (client_id, client)| {
        Some(wire::GroupClient {
            client_id: ClientKey::id_of(client_id).to_owned(),
            language: client.profile.language.clone(),
            client_type: client.profile.client_type.clone(),
            last_seen_ms_ago: client.last_seen.elapsed().as_millis() as u64,
            alive: client.is_alive(),
            kept_count: state.consumer_states.owned_count(group_id, client_id) as u64,
            address: client.profile.address.clone(),
            version: client.profile.release.clone(),
            may_choose_queues: client.profile.may_choose_queues(name),
            process_addresses: shared.get(client_id).cloned().unwrap_or_default(),
        })
    });
    let unreadable = || if has_remote_backlog { node.raft.tier_read_failure() } else { None };
    let block_reason =
        node.disk_budget.delivery_block_reason().or_else(unreadable).unwrap_or_default();
    let dead_lettered_count = (node.state.read().topic(&names::dead_letter_topic(name)))
        .map_or(0, |topic| topic.queues.iter().map(|queue| queue.max.get()).sum());
    Ok(wire::DescribeGroupResponse {
        group,
        dead_lettered_count,
        total: Some(wire::ConsumerLag::total(&progress)),
        progress,
        clients,
        block_reason,
        filters,
        expired,
        unreadable_topics,
        ..Default::default()
    })
}

fn to_wire(node: &Node, group: &wire::GroupRecord) -> wire::ConsumerGroup {
    wire::ConsumerGroup {
        name: group.name.clone(),
        created_ms: node.to_wall(LogTime(group.created_ms)).get(),
        settings: group.settings.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exponential(initial_ms: u64, max_ms: u64, multiplier: f32) -> wire::Backoff {
        wire::Backoff { initial_ms, max_ms, multiplier, ..Default::default() }
    }

    fn delays(delays_ms: Vec<u64>) -> wire::Backoff {
        wire::Backoff { delays_ms, ..Default::default() }
    }

    #[test]
    fn invalid_backoffs_are_rejected() {
        let good = [
            exponential(1, 1, 1.0),
            exponential(5_000, DELAY_MAX_MS, 2.0),
            delays(vec![0]),
            delays(vec![DELAY_MAX_MS; DELAYS_MAX]),
        ];
        for backoff in good {
            assert!(check_backoff(Some(&backoff)).is_ok(), "{backoff:?}");
        }
        let bad = [
            wire::Backoff::default(),
            exponential(0, 1, 1.0),
            exponential(2, 1, 1.0),
            exponential(1, 1, 0.5),
            exponential(1, 1, f32::NAN),
            exponential(1, 1, f32::INFINITY),
            exponential(1, DELAY_MAX_MS + 1, 1.0),
            delays(vec![DELAY_MAX_MS + 1]),
            delays(vec![1; DELAYS_MAX + 1]),
            wire::Backoff { delays_ms: vec![1], ..exponential(1, 1, 1.0) },
        ];
        for backoff in bad {
            assert!(check_backoff(Some(&backoff)).is_err(), "{backoff:?}");
        }
        assert!(check_backoff(None).is_ok());
    }

    #[test]
    fn only_timestamp_start_positions_have_a_timestamp() {
        let check = |kind: Kind, timestamp_ms| {
            check_start(Some(&wire::Start { kind: kind.into(), timestamp_ms })).is_ok()
        };
        assert!(check(Kind::Earliest, 0) && check(Kind::Latest, 0) && check(Kind::Timestamp, 1));
        assert!(!check(Kind::Latest, 1) && !check(Kind::Timestamp, 0));
        assert!(check_start(Some(&wire::Start { kind: 9, timestamp_ms: 0 })).is_err());
    }
}

//! Protects the messages of remoting consumers that share queues but have different filters.
//!
//! A group has one offset per queue, so a message that the queue's current owner skips is lost for
//! the other members. A pull therefore stops before a message that only another live member wants.
//! The queue continues when it moves to such a member, or when that member leaves (`absent_filters`).
//!
//! The leader stores differing filters as the group's subscriptions. That also covers the time after a
//! restart of all nodes, in which the members are unknown until their next heartbeat.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmq_diagnostics::problem::{self, SUBJECTS_MAX};
use raftmq_filter::{Filter, SHORT_BYTES_MAX};
use raftmq_proto::ids::GroupTopic;
use raftmq_proto::time::LogTime;
use raftmq_proto::{names, raftmq as wire};
use raftmq_state::Rules;
use raftmq_state::command::Command;
use raftmq_transport::Requester;

use super::absent_filters;
use crate::clients::{FILTERS_MAX, TopicFilter};
use crate::node::Node;
use crate::request::HandleError;
use crate::request::queue::find_consumer;

/// The time after a restart within which every live member sends a heartbeat. Clients send one
/// every 30 s.
const RESTART_GRACE: Duration = Duration::from_secs(35);
/// The maximum number of filters that are listed for one conflict.
const LISTED_FILTERS_MAX: usize = 4;
/// The number of characters to which a listed filter is shortened.
const LISTED_CHARS_MAX: usize = 100;

fn to_subscription(filter: TopicFilter) -> wire::FilterExpression {
    let filter_type = if filter.is_sql { wire::FilterType::Sql } else { wire::FilterType::Tag };
    wire::FilterExpression { filter_type: filter_type.into(), expression: filter.expression }
}

/// Returns the filters of the live members that share the queues, or nothing if they are all equal.
pub(crate) fn live_subscriptions(
    node: &Node,
    group: &str,
    topic: &str,
) -> Vec<wire::FilterExpression> {
    node.clients.differing_filters(group, topic).into_iter().map(to_subscription).collect()
}

/// Returns the stored filters of members that may not have sent a heartbeat since this node
/// restarted.
pub(crate) fn awaited_filters(
    node: &Node,
    group: &str,
    topic: &str,
) -> Vec<wire::FilterExpression> {
    if node.clients.uptime() >= RESTART_GRACE {
        return Vec::new();
    }
    let started_at = node.log_time().saturating_sub(node.clients.uptime().as_millis() as u64);
    let state = node.state.read();
    let has_restarted =
        state.topic(topic).is_some_and(|topic| LogTime(topic.record.created_ms) < started_at);
    match find_consumer(&state, group, topic) {
        Some(consumer) if has_restarted => consumer.subscriptions.clone(),
        _ => Vec::new(),
    }
}

/// The filters whose messages a pull must not skip. A waiting pull parses them again only if they
/// have changed.
#[derive(Default)]
pub(crate) struct OtherFilters {
    subscriptions: Vec<wire::FilterExpression>,
    /// The number of `subscriptions` that belong to running members.
    running_count: usize,
    /// The filters of the running members, followed by the absent filters.
    parsed: Vec<Filter>,
    absent_count: usize,
}

impl OtherFilters {
    /// Replaces the filters with those of the `live` and `awaited` members and the `remembered` ones, other
    /// than `own`.
    pub(crate) async fn update(
        &mut self,
        node: &Node,
        requester: Requester,
        own: &Filter,
        [live, awaited, remembered]: [Vec<wire::FilterExpression>; 3],
    ) {
        // If there are too many filters to evaluate, assume that every message is wanted.
        let mut subscriptions =
            if live.len() > FILTERS_MAX { vec![Filter::All.subscription()] } else { live };
        subscriptions.extend(awaited);
        let running_count = subscriptions.len();
        subscriptions.extend(remembered);
        if subscriptions == self.subscriptions && running_count == self.running_count {
            return;
        }
        let mut parsed = Vec::new();
        let mut absent_count = 0;
        for (position, subscription) in subscriptions.iter().enumerate() {
            let filter_type = subscription.filter_type();
            let expression = &subscription.expression;
            // A member whose filter is invalid receives nothing.
            let filter = node.workers.parse_filter(requester, filter_type, expression).await.ok();
            let is_new = |filter: &Filter| filter != own && !parsed.contains(filter);
            if let Some(filter) = filter.filter(is_new) {
                parsed.push(filter);
                absent_count += usize::from(position >= running_count);
            }
        }
        *self = Self { subscriptions, running_count, parsed, absent_count };
    }

    /// Returns all filters, and the number of absent ones at their end.
    pub(crate) fn as_slice(&self) -> (&[Filter], usize) {
        (&self.parsed, self.absent_count)
    }
}

/// Makes the group's stored subscriptions equal to the filters of its live members, if these differ or a
/// member has left. `known` lists the differing filters, and may be incomplete after an election.
pub(crate) async fn store_filters(
    node: &Node,
    client_key: &str,
    ids: GroupTopic,
    (group, topic): (&str, &str),
    known: &[wire::FilterExpression],
) -> Result<(), HandleError> {
    let (stored, absent, keeps_absent, has_all_cursors) = {
        let state = node.state.read();
        let Some(consumer) = state.consumer_states.get(&ids) else { return Ok(()) };
        let queue_count = state.topics.get(&ids.topic).map(|topic| topic.queues.len());
        (
            consumer.subscriptions.clone(),
            consumer.absent_filters.clone(),
            absent_filters::are_kept(node, consumer),
            queue_count == Some(consumer.queues.len()),
        )
    };
    if stored.len() == known.len() && known.iter().all(|filter| stored.contains(filter)) {
        return Ok(());
    }
    node.wait_for_client_lists().await?;
    // The subscriptions of pop consumers belong to the dispatcher.
    if !node.clients.uses_client_rebalance(group) || !awaited_filters(node, group, topic).is_empty()
    {
        return Ok(());
    }
    let live = node.clients.clustering_filters(group, topic);
    let mut live: Vec<_> = live.into_iter().map(to_subscription).collect();
    // Long filters count against a memory limit that only receive requests check.
    live.retain(|subscription| subscription.expression.len() <= SHORT_BYTES_MAX);
    live.truncate(FILTERS_MAX);
    let used: Vec<_> = live.iter().filter_map(Filter::from_subscription).collect();
    let is_absent = |subscription: &wire::FilterExpression| {
        let filter = Filter::from_subscription(subscription);
        keeps_absent && filter.is_some_and(|filter| !used.iter().any(|live| live.covers(&filter)))
    };
    if live.len() < 2 && !stored.iter().chain(&absent).any(is_absent) {
        live.clear();
    }
    let group_id = ids.group.get();
    let topic_id = ids.topic.get();
    let mut commands = Vec::new();
    // The members must choose the offsets of the missing cursors.
    let keeps_cursors = Rules::of_group(&node.raft).keeps_unconsumed;
    let may_add = has_all_cursors || keeps_cursors;
    for added in live.iter().filter(|live| may_add && !stored.contains(live)) {
        // The pull succeeds without the stored filters.
        if node.memory.state.reserve_filter(&node.state.read(), client_key, ids, added).is_err() {
            break;
        }
        let subscription = Some(added.clone());
        let subscribe =
            wire::AddFilter { group_id, topic_id, subscription, from_first: true, keeps_cursors };
        commands.push(Command::AddFilter(subscribe));
    }
    let returned = absent.iter().filter(|subscription| !is_absent(subscription));
    for removed in stored.iter().chain(returned).filter(|removed| !live.contains(removed)) {
        commands.push(Command::RemoveFilter(wire::RemoveFilter {
            group_id,
            topic_id,
            subscription: Some(removed.clone()),
            makes_absent: is_absent(removed),
        }));
    }
    for command in &commands {
        node.proposer.propose(command).await?;
    }
    Ok(())
}

/// Returns a problem for each consumer group whose remoting members have different filters for a topic.
/// This scans all members, so it must run on a blocking thread.
pub fn filter_conflicts(node: &Node) -> Vec<wire::Problem> {
    let conflict = |group: &str, topic: &str| {
        let subscriptions = live_subscriptions(node, group, topic);
        let filters = subscriptions.iter().filter_map(Filter::from_subscription);
        let canonical: BTreeSet<String> = filters.map(|filter| filter.text().1).collect();
        if canonical.len() < 2 {
            return None;
        }
        // The debug format escapes the control characters that a client may have sent.
        let shorten = |text: &String| {
            format!("{:?}", text.chars().take(LISTED_CHARS_MAX).collect::<String>())
        };
        let listed: Vec<_> = canonical.iter().take(LISTED_FILTERS_MAX).map(shorten).collect();
        let summary = format!(
            "the members of consumer group {group} have different filters for topic {topic}: {}; a \
             queue stops at the first message that only another member wants",
            listed.join(", ")
        );
        Some(problem::new(wire::ProblemKind::FilterConflict, group, summary))
    };
    let groups = node.clients.groups_with_several_members().into_iter();
    // Clients may report consumer groups that do not exist, which must not become label values.
    let existing = groups.filter(|group| node.state.read().group(group).is_some());
    let configured = existing.filter(|group| !names::is_derived_group(group));
    let conflicts = configured.filter_map(|group| {
        node.clients
            .subscribed_topics(&group)
            .into_iter()
            .find_map(|topic| conflict(&group, &topic))
    });
    conflicts.take(SUBJECTS_MAX).collect()
}

//! Checks a change of the catalog against the teams and their limits.

use std::time::Duration;

use raftmq_core::config::duration_text;
use raftmq_proto::limits::TIME_MS_MAX;
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_proto::{names, raftmq as wire};
use raftmq_state::acl::AccessControl;
use raftmq_state::catalog::Catalog;

use crate::error::{CatalogError, Result};

const TEAMS_MAX: usize = 1000;

/// Checks `entry`, which follows the `accepted` entries that `catalog` lacks. A change that uses no more than
/// before always passes, so that a team beyond a lowered limit can get back below it.
pub(crate) fn check(
    catalog: &Catalog,
    acl: &AccessControl,
    accepted: &[wire::CatalogEntry],
    entry: &wire::CatalogEntry,
) -> Result<()> {
    if let Some(team) = entry.team() {
        return check_team(acl, team);
    }
    let Some(team) = acl.team_of(&entry.name) else { return Ok(()) };
    let current = catalog.get(entry.kind(), &entry.name).map(AsRef::as_ref);
    let over_limit = |usage: String, key: &str, max: String| {
        Err(CatalogError::Rejected(format!(
            "team {} would have {usage}, and its limit {key} is {max}; use less, or ask a super user \
             to raise the limit",
            team.name
        )))
    };
    let duration = |ms| duration_text(Duration::from_millis(ms));
    let previous = current.map(retention_times).unwrap_or_default();
    for (time_ms, previous_ms) in retention_times(entry).into_iter().zip(previous) {
        if team.retention_max_ms > 0 && time_ms > team.retention_max_ms.max(previous_ms) {
            let usage = if time_ms >= TIME_MS_MAX {
                "an unlimited retention".to_owned()
            } else {
                format!("a retention of {}", duration(time_ms))
            };
            return over_limit(usage, "max_retention", duration(team.retention_max_ms));
        }
    }
    if entry.total_queue_count() <= current.map_or(0, wire::CatalogEntry::total_queue_count)
        || team.topics_max == 0 && team.queues_max == 0
    {
        return Ok(());
    }
    let is_owned =
        |new: &&wire::CatalogEntry| new.kind() == Kind::Topic && new.name.starts_with(&team.prefix);
    let changed: Vec<_> = accepted.iter().chain([entry]).filter(is_owned).collect();
    let stored = catalog.with_prefix(Kind::Topic, &team.prefix).map(AsRef::as_ref);
    let kept =
        stored.filter(|old: &&wire::CatalogEntry| changed.iter().all(|new| new.name != old.name));
    let topics = kept.chain(changed.iter().copied()).filter(|topic| !topic.is_deleted());
    let (count, queues) = topics
        .fold((0, 0), |(count, queues), topic| (count + 1, queues + topic.total_queue_count()));
    if current.is_none() && (1..count).contains(&team.topics_max) {
        over_limit(format!("{count} topics"), "max_topics", team.topics_max.to_string())
    } else if (1..queues).contains(&team.queues_max) {
        over_limit(format!("{queues} queues"), "max_queues", team.queues_max.to_string())
    } else {
        Ok(())
    }
}

/// Returns the retention time of a topic, or those of the retries and the dead letters of a consumer group.
fn retention_times(entry: &wire::CatalogEntry) -> [u64; 2] {
    match &entry.definition {
        Some(Definition::Topic(topic)) => [topic.settings().retention_ms(), 0],
        Some(Definition::ConsumerGroup(settings)) => {
            [names::RETRY_PREFIX, names::DEAD_LETTER_PREFIX].map(|kind| {
                settings.retention_of(kind).map_or(0, |retention| retention.retention_ms)
            })
        }
        _ => [0, 0],
    }
}

fn check_team(acl: &AccessControl, team: &wire::Team) -> Result<()> {
    let others = || acl.teams().filter(|other| other.name != team.name);
    let overlapping = others().find(|other| {
        other.prefix.starts_with(&team.prefix) || team.prefix.starts_with(&other.prefix)
    });
    if let Some(other) = overlapping {
        return Err(CatalogError::Rejected(format!(
            "the prefix {} overlaps with the prefix {} of team {}; end each prefix with a separator, \
             such as -",
            team.prefix, other.prefix, other.name
        )));
    }
    if others().count() >= TEAMS_MAX {
        let text = format!("the cluster has reached its limit of {TEAMS_MAX} teams; delete one");
        return Err(CatalogError::OverLimit(text));
    }
    Ok(())
}

//! The names that a team owns, and what it uses of its limits.

use std::sync::Arc;

use raftmq_proto::ids::QueueId;
use raftmq_proto::limits::PEOPLE_MAX;
use raftmq_proto::{names, raftmq as wire};

use crate::acl::validate_person;
use crate::catalog::Kind;
use crate::{State, Topic};

/// The maximum number of records of foreign redrives for one queue and team.
const FOREIGN_REDRIVES_MAX: usize = 16;

/// Returns the part of a name that decides its team. A retry or dead-letter topic belongs to its consumer
/// group, and the consumer group of a JMS queue to that queue.
pub fn owned_name(name: &str) -> &str {
    let name = names::group_of_topic(name).unwrap_or(name);
    name.strip_prefix(names::QUEUE_PREFIX).unwrap_or(name)
}

/// Returns whether the team with `prefix` owns a topic, consumer group or user.
pub fn covers(prefix: &str, name: &str) -> bool {
    owned_name(name).starts_with(prefix)
}

/// Validates the definition of a team, and sorts its administrators.
///
/// # Errors
/// Returns the text of the error.
pub fn validate(mut team: wire::Team) -> Result<wire::Team, String> {
    names::validate_team("team", &team.name).map_err(|error| error.to_string())?;
    names::validate_team("prefix", &team.prefix).map_err(|error| error.to_string())?;
    if team.prefix.starts_with('%') {
        return Err(format!("the prefix {} starts with %, which the broker reserves", team.prefix));
    }
    team.administrators.sort_unstable();
    team.administrators.dedup();
    if team.administrators.len() > PEOPLE_MAX {
        let count = team.administrators.len();
        return Err(format!(
            "{count} administrators exceed the maximum {PEOPLE_MAX}; name a group"
        ));
    }
    for name in &team.administrators {
        if name.contains(':') {
            validate_person(name)?;
        } else {
            names::validate_user(name).map_err(|error| error.to_string())?;
        }
    }
    Ok(team)
}

impl Topic {
    /// Returns the stored bytes that count toward the limit of the topic's team.
    fn team_bytes(&self) -> u64 {
        self.stored_bytes().saturating_sub(self.redriven_bytes(None))
    }

    /// Returns the stored bytes that the team with `prefix` has redriven into this topic, or all other teams.
    fn redriven_bytes(&self, prefix: Option<&str>) -> u64 {
        let redrives = self.record.foreign_redrives.iter().filter(|redrive| self.stores(redrive));
        let own =
            redrives.filter(|redrive| prefix.is_none_or(|prefix| prefix == redrive.team_prefix));
        own.map(|redrive| redrive.bytes).sum()
    }

    fn stores(&self, redrive: &wire::ForeignRedrive) -> bool {
        let queue = self.queue(QueueId(redrive.queue_id));
        queue.is_some_and(|queue| queue.min.get() < redrive.end_offset)
    }

    /// Forgets the redrives whose messages or queues are gone.
    pub(crate) fn prune_foreign_redrives(&mut self) {
        let mut redrives = std::mem::take(&mut Arc::make_mut(&mut self.record).foreign_redrives);
        redrives.retain(|redrive| self.stores(redrive));
        Arc::make_mut(&mut self.record).foreign_redrives = redrives;
    }

    /// Records the newest redrive of a team into a queue.
    pub(crate) fn add_foreign_redrive(&mut self, new: wire::ForeignRedrive) {
        fn key(redrive: &wire::ForeignRedrive) -> (u32, &str) {
            (redrive.queue_id, &redrive.team_prefix)
        }
        let redrives = &mut Arc::make_mut(&mut self.record).foreign_redrives;
        let first = redrives.partition_point(|redrive| key(redrive) < key(&new));
        let last = redrives.partition_point(|redrive| key(redrive) <= key(&new));
        redrives.insert(last, new);
        // The earlier bytes of a merged pair count for longer than they are stored, so it is the smallest one.
        if last - first >= FOREIGN_REDRIVES_MAX
            && let Some(index) =
                (first..last).min_by_key(|&index| redrives[index].bytes + redrives[index + 1].bytes)
        {
            let earlier = redrives.remove(index);
            redrives[index].bytes += earlier.bytes;
        }
    }
}

impl State {
    /// Returns the size of a team's messages in this broker group. It includes the retries, the dead letters
    /// and the deleted topics that can still be restored. A redriven message counts for its consumer group.
    pub fn team_bytes(&self, prefix: &str) -> u64 {
        let mut bytes = 0;
        for kind in ["", names::RETRY_PREFIX, names::DEAD_LETTER_PREFIX] {
            for queue in ["", names::QUEUE_PREFIX] {
                let start = [kind, queue, prefix].concat();
                bytes += self.topics_with_prefix(&start).map(Topic::team_bytes).sum::<u64>();
            }
        }
        let redriven_into =
            self.redriven_topics.iter().filter_map(|id| self.topic_including_deleted(*id));
        bytes += redriven_into.map(|topic| topic.redriven_bytes(Some(prefix))).sum::<u64>();
        let deleted =
            self.deleted_topics.values().filter(|topic| covers(prefix, &topic.record.name));
        bytes + deleted.map(Topic::team_bytes).sum::<u64>()
    }

    /// Returns a team with its usage.
    pub fn team_status(&self, team: &wire::Team) -> wire::TeamStatus {
        let topics = || self.catalog.with_prefix(Kind::Topic, &team.prefix);
        wire::TeamStatus {
            team: Some(team.clone()),
            topic_count: topics().count() as u32,
            queue_count: topics().map(|entry| entry.total_queue_count()).sum(),
            stored_bytes: self.team_bytes(&team.prefix),
        }
    }
}

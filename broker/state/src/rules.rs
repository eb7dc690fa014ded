//! The differences between the feature levels. This is the only code of the broker that interprets a level.
//!
//! Each log entry records the level at which it was proposed, and is applied with the [`Rules`] of that
//! level, also when a later release replays it. **A released row never changes, and is never deleted.** To
//! change an effect or a format, add a field that has the old behaviour in all released rows.

use raftmq_proto::raftmq::{CatalogHeader, ClusterSettings};
use raftmq_raft_store::RaftHandle;

/// The formats and the effects of commands at one feature level.
#[derive(Debug, PartialEq, Eq)]
pub struct Rules {
    /// The feature level.
    pub level: u32,
    /// The format version of a backup that ends at this level. Older releases reject it.
    pub backup_format: u32,
    /// The highest command kind that the leader may propose.
    pub(crate) last_command_kind: u8,
    /// Whether a commit is identified by its ID together with its topics, and not by its ID alone.
    pub(crate) identifies_commits_by_topics: bool,
    /// Whether idempotency keys and transaction IDs have their own table. Otherwise they are rows of the
    /// message ID table.
    pub(crate) has_idempotency_table: bool,
    /// Whether the number of newer message IDs can end the deduplication window before its time.
    pub(crate) limits_deduplicated_ids: bool,
    /// Whether each generation of a lookup table records the time of its last row, by which a trim
    /// deletes it. Otherwise a trim deletes whole hours.
    pub(crate) prunes_by_generation: bool,
    /// Whether an index entry has a hint, with which its record can be read without its log entry.
    pub(crate) has_record_hints: bool,
    /// Whether a relocated timer is indexed again by its message ID.
    pub(crate) indexes_relocated_timers: bool,
    /// Whether a message that a consumer sends back counts as produced.
    pub(crate) counts_send_backs_as_produced: bool,
    /// Whether a subscription that ends with its client ends a queue's wait for its first subscription.
    pub(crate) counts_observers_as_subscribers: bool,
    /// Whether retry and dead-letter topics inherit the strongest retention among the topics of their
    /// consumer group. Otherwise only retry topics inherit, and only `until-consumed`.
    pub(crate) inherits_strongest_retention: bool,
    /// Whether only a person's decision deletes an unconsumed message, a dead letter or an undecided transaction.
    /// This replaces the inherited retentions, and adds absent filters and dormant leases.
    pub keeps_unconsumed: bool,
    /// Whether the index entry of a large record locates the fields that precede its body.
    pub(crate) has_record_heads: bool,
    /// Whether deferred messages without a message group are stored as ranges, and not as one delivery each.
    pub(crate) has_skipped_ranges: bool,
    /// Whether a command can name the due timers that fire first.
    pub has_timer_turns: bool,
    /// Whether a consumer group can have the setting `lite_wildcard`.
    pub has_wildcard_groups: bool,
    /// Whether every node can serve a subscriber that keeps its own cursor.
    pub has_local_cursors: bool,
    /// Whether a send carries the checksums of its records and its packed message IDs.
    pub(crate) has_prepared_sends: bool,
    /// Whether every node knows the error for a send that would miss its deadline.
    pub has_backlog_limit: bool,
    /// Whether the catalog can have teams, ranked policies and people, and the nodes keep an audit trail.
    pub has_teams: bool,
}

/// STORED BY 0.3.0: Logs and backups keep the entries of this level.
const LEVEL_1: Rules = Rules {
    level: 1,
    backup_format: 3,
    last_command_kind: 53,
    identifies_commits_by_topics: false,
    has_idempotency_table: false,
    limits_deduplicated_ids: false,
    prunes_by_generation: false,
    has_record_hints: false,
    indexes_relocated_timers: false,
    counts_send_backs_as_produced: true,
    counts_observers_as_subscribers: true,
    inherits_strongest_retention: false,
    keeps_unconsumed: false,
    has_record_heads: false,
    has_skipped_ranges: false,
    has_timer_turns: false,
    has_wildcard_groups: false,
    has_local_cursors: false,
    has_prepared_sends: false,
    has_backlog_limit: false,
    has_teams: false,
};

/// STORED BY 0.4.0: Logs and backups keep the entries of this level.
const LEVEL_2: Rules = Rules {
    level: 2,
    backup_format: 4,
    last_command_kind: 53,
    identifies_commits_by_topics: true,
    has_idempotency_table: true,
    limits_deduplicated_ids: true,
    prunes_by_generation: true,
    has_record_hints: true,
    indexes_relocated_timers: true,
    counts_send_backs_as_produced: false,
    counts_observers_as_subscribers: false,
    inherits_strongest_retention: true,
    keeps_unconsumed: false,
    has_record_heads: false,
    has_skipped_ranges: false,
    has_timer_turns: false,
    has_wildcard_groups: false,
    has_local_cursors: false,
    has_prepared_sends: false,
    has_backlog_limit: false,
    has_teams: false,
};

/// The level of version 0.5.0. It can change until that version is released.
const LEVEL_3: Rules = Rules {
    level: 3,
    backup_format: 5,
    keeps_unconsumed: true,
    has_record_heads: true,
    has_skipped_ranges: true,
    has_timer_turns: true,
    has_wildcard_groups: true,
    has_local_cursors: true,
    has_prepared_sends: true,
    has_backlog_limit: true,
    has_teams: true,
    ..LEVEL_2
};

/// The rules of all levels, in ascending order.
const RULES: &[Rules] = &[LEVEL_1, LEVEL_2, LEVEL_3];

impl Rules {
    /// The oldest level whose stored data opens.
    pub const OLDEST: &'static Self = &RULES[0];
    /// The level of the previous release, with whose nodes this version can form a broker group.
    pub const PREVIOUS: &'static Self = &RULES[RULES.len() - 2];
    /// The highest level that this version supports.
    pub const CURRENT: &'static Self = &RULES[RULES.len() - 1];

    /// Returns the rules of `level`, or `None` if this version does not know that level.
    pub fn of(level: u32) -> Option<&'static Self> {
        RULES.iter().find(|rules| rules.level == level)
    }

    /// Returns the rules of the level that the broker group of `raft` has reached.
    pub fn of_group(raft: &RaftHandle) -> &'static Self {
        // A node that has not been added yet can see the higher level of a group that will reject it.
        Self::of(raft.feature_level()).unwrap_or(Self::CURRENT)
    }

    /// Returns the rules of a level that every member of `catalog` has reached.
    pub fn of_catalog(catalog: &CatalogHeader) -> &'static Self {
        Self::of(catalog.feature_level.max(Self::OLDEST.level)).unwrap_or(Self::CURRENT)
    }

    /// Removes the settings of a consumer group that the nodes of this level do not know.
    pub(crate) fn strip_unknown(&self, settings: &mut raftmq_proto::raftmq::GroupSettings) {
        settings.lite_wildcard.take_if(|_| !self.has_wildcard_groups);
    }

    /// Returns whether this level precedes [`Self::PREVIOUS`]. No node can be configured for it, so a broker
    /// group has it only until all its members have restarted with a later version.
    pub fn is_retired(&self) -> bool {
        self.level < Self::PREVIOUS.level
    }

    /// Returns whether a backup command that states `level_max` can label a backup of this level.
    pub fn is_supported_by(&self, level_max: u32) -> bool {
        // Version 0.4.0 states no level.
        self.level <= level_max.max(Self::PREVIOUS.level)
    }

    /// Removes the settings that a node of this level does not know, and would drop from its copy of the catalog.
    pub fn storable_settings(&self, mut settings: ClusterSettings) -> ClusterSettings {
        settings.expire_unconsumed.take_if(|_| !self.keeps_unconsumed);
        settings
    }

    /// Returns the level that introduced a command kind, or the next level if this version lacks the kind.
    pub(crate) fn first_level_with(kind: u8) -> u32 {
        RULES.partition_point(|rules| rules.last_command_kind < kind) as u32 + 1
    }
}

impl Default for &Rules {
    fn default() -> Self {
        Rules::CURRENT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise an older release would restore a backup whose entries it applies with other effects.
    #[test]
    fn each_level_follows_the_previous_one_and_has_a_new_backup_format() {
        for [older, newer] in RULES.array_windows() {
            assert_eq!(newer.level, older.level + 1);
            assert!(newer.backup_format > older.backup_format);
            assert!(newer.last_command_kind >= older.last_command_kind);
        }
    }
}

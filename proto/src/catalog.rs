//! Accessors for the messages of `catalog.proto`.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::raftmq::catalog_entry::{Definition, Kind};
use crate::raftmq::{
    BrokerGroup, CatalogEntry, CatalogHeader, CatalogMember, CatalogVersion, ClusterSettings,
    GroupRoute, GroupSettings, PlannedMove, RetentionLimits, Team, TopicDefinition, UserRecord,
};

impl CatalogHeader {
    /// Returns the version, which is all zeros if there is no catalog.
    pub fn version(&self) -> CatalogVersion {
        self.version.unwrap_or_default()
    }

    /// Returns the cluster-wide settings that are in effect, or `None` if there is no catalog.
    pub fn settings(&self) -> Option<ClusterSettings> {
        Some(self.base_settings.as_ref()?.merged(&self.pinned()))
    }

    /// Returns the settings that `raftmq config set` has pinned.
    pub fn pinned(&self) -> ClusterSettings {
        self.pinned_settings.clone().unwrap_or_default()
    }

    /// Returns whether the cluster requires authentication. That setting is never pinned.
    pub fn requires_auth(&self) -> bool {
        self.base_settings.as_ref().is_some_and(ClusterSettings::require_auth)
    }

    /// Returns the member with this `member_id`.
    pub fn member(&self, member_id: u64) -> Option<&CatalogMember> {
        self.members.iter().find(|member| member.member_id == member_id)
    }

    /// Returns the member with this name.
    pub fn member_named(&self, name: &str) -> Option<&CatalogMember> {
        self.members.iter().find(|member| member.name == name)
    }

    /// Returns the member that is the Raft group `broker_group_id`.
    pub fn find_member(&self, broker_group_id: u64) -> Option<&CatalogMember> {
        self.members.iter().find(|member| member.broker_group_id == broker_group_id)
    }

    /// Returns the owner, or `None` if there is no catalog.
    pub fn owner(&self) -> Option<&CatalogMember> {
        self.member(self.owner_member_id)
    }

    /// Returns the oldest member that is not draining. It gets the topics and the client IDs of clients
    /// without routes, so that a transaction can receive from all of these topics.
    pub fn home(&self) -> Option<&CatalogMember> {
        self.members
            .iter()
            .filter(|member| !member.is_draining)
            .min_by_key(|member| member.member_id)
    }

    /// Returns the sorted names of the members in a topic's placement.
    pub fn names(&self, placement: &[u64]) -> Vec<String> {
        let placed = self.members.iter().filter(|member| placement.contains(&member.member_id));
        placed.map(|member| member.name.clone()).collect()
    }

    /// Returns whether `version` is this catalog's version or one of its earlier ones. A copy at
    /// such a version discards no change when it follows this catalog.
    pub fn descends_from(&self, version: CatalogVersion) -> bool {
        let timeline =
            self.timelines.iter().rfind(|timeline| timeline.first_revision <= version.revision);
        version.cluster_id == self.version().cluster_id
            && version.revision <= self.version().revision
            && timeline.is_some_and(|timeline| timeline.id == version.timeline_id)
    }
}

impl Kind {
    /// Returns the name of the kind in messages, such as `consumer group`.
    pub fn noun(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::ConsumerGroup => "consumer group",
            Self::Topic => "topic",
            Self::Team => "team",
        }
    }
}

impl CatalogEntry {
    /// Returns whether the entry is an incomplete deletion.
    pub fn is_deleted(&self) -> bool {
        self.definition.is_none()
    }

    /// Returns the entry that deletes this item.
    pub fn deleted(&self) -> Self {
        Self {
            definition: None,
            final_settings: self.topic().map(|topic| topic.settings().completed()),
            name: self.name.clone(),
            placement: self.placement.clone(),
            ..*self
        }
    }

    /// Returns this entry with another definition.
    pub fn redefined(&self, definition: Definition) -> Self {
        Self { definition: Some(definition), final_settings: None, ..self.deleted() }
    }

    /// Returns whether the member with this `member_id` stores the item.
    pub fn is_placed_in(&self, member_id: u64) -> bool {
        self.kind() != Kind::Topic || self.placement.contains(&member_id)
    }

    /// Returns whether a member stores the item, or may have received it in the running move.
    pub fn may_be_in(&self, member_id: u64) -> bool {
        self.is_placed_in(member_id)
            || self.moves().first().is_some_and(|first| first.target_member_id == member_id)
    }

    /// Returns the members that store a topic or will receive it.
    pub fn present_and_future_members(&self) -> BTreeSet<u64> {
        let mut members: BTreeSet<_> =
            self.moves().iter().map(|planned| planned.target_member_id).collect();
        if !self.is_deleted() {
            members.extend(&self.placement);
        }
        members
    }

    /// Returns the member for each slot of a topic. The slots of a lost member fall to the others.
    pub fn slots(&self) -> Vec<u64> {
        let stored = self.topic().map(|topic| &topic.slots).filter(|slots| !slots.is_empty());
        let pairs = stored.unwrap_or(&self.placement).iter().zip(self.placement.iter().cycle());
        pairs
            .map(
                |(&member_id, &other)| if self.is_placed_in(member_id) { member_id } else { other },
            )
            .collect()
    }

    /// Gives the place and the slots of `source` in a topic to `target`.
    pub fn replace_member(&mut self, source: u64, target: u64) {
        self.place_in(target);
        self.placement.retain(|placed| *placed != source);
        for slot in self.topic_mut().slots.iter_mut().filter(|slot| **slot == source) {
            *slot = target;
        }
    }

    /// Adds a member to the placement of a topic. It gets no slot, so message groups stay in order.
    pub fn place_in(&mut self, member_id: u64) {
        self.topic_mut().slots = self.slots();
        if let Err(position) = self.placement.binary_search(&member_id) {
            self.placement.insert(position, member_id);
        }
    }

    /// Returns the entry of a topic after the loss of a member. The target of a running move out of that
    /// member takes its place, because it may already serve the queues. A topic that has no place left
    /// is deleted.
    pub fn without_member(&self, member_id: u64) -> Self {
        let mut entry = self.clone();
        if self.is_placed_in(member_id) {
            entry.topic_mut().slots = self.slots();
        }
        if let Some(running) =
            self.moves().first().filter(|first| first.source_member_id == member_id)
        {
            entry.replace_member(member_id, running.target_member_id);
        }
        entry.placement.retain(|placed| *placed != member_id);
        entry.topic_mut().moves.retain(|planned| {
            planned.source_member_id != member_id && planned.target_member_id != member_id
        });
        if entry.placement.is_empty() { self.deleted() } else { entry }
    }

    /// Returns whether the entry is a topic that may have several broker groups.
    pub fn can_be_spread(&self) -> bool {
        self.topic().is_some_and(|topic| topic.settings().can_be_spread())
    }

    /// Returns the unfinished moves of a topic. Only the first one runs.
    pub fn moves(&self) -> &[PlannedMove] {
        self.topic().map_or(&[], |topic| &topic.moves)
    }

    /// Returns the definition of a topic for modification.
    ///
    /// # Panics
    /// Panics if the entry does not define a topic.
    pub fn topic_mut(&mut self) -> &mut TopicDefinition {
        match &mut self.definition {
            Some(Definition::Topic(topic)) => topic,
            _ => panic!("the entry {} must define a topic", self.name),
        }
    }

    /// Returns the definition if the entry is a topic.
    pub fn topic(&self) -> Option<&TopicDefinition> {
        match &self.definition {
            Some(Definition::Topic(topic)) => Some(topic),
            _ => None,
        }
    }

    /// Returns the definition if the entry is a consumer group.
    pub fn consumer_group(&self) -> Option<&GroupSettings> {
        match &self.definition {
            Some(Definition::ConsumerGroup(settings)) => Some(settings),
            _ => None,
        }
    }

    /// Returns the definition if the entry is a team.
    pub fn team(&self) -> Option<&Team> {
        match &self.definition {
            Some(Definition::Team(team)) => Some(team),
            _ => None,
        }
    }

    /// Returns the number of queues that a topic has in all of its broker groups, or 0 for another item.
    pub fn total_queue_count(&self) -> u32 {
        self.topic().map_or(0, |topic| topic.queue_count * self.placement.len() as u32)
    }

    /// Returns the definition if the entry is a user.
    pub fn user(&self) -> Option<&UserRecord> {
        match &self.definition {
            Some(Definition::User(user)) => Some(user),
            _ => None,
        }
    }
}

impl ClusterSettings {
    /// Returns these settings with those that are present in `update`.
    pub fn merged(&self, update: &Self) -> Self {
        Self {
            require_auth: update.require_auth.or(self.require_auth),
            signature_age_max_ms: update.signature_age_max_ms.or(self.signature_age_max_ms),
            auto_create_topics: update.auto_create_topics.or(self.auto_create_topics),
            auto_create_groups: update.auto_create_groups.or(self.auto_create_groups),
            retention_ms: update.retention_ms.or(self.retention_ms),
            transaction_timeout_ms: update.transaction_timeout_ms.or(self.transaction_timeout_ms),
            transaction_check_interval_ms: update
                .transaction_check_interval_ms
                .or(self.transaction_check_interval_ms),
            transaction_check_max: update.transaction_check_max.or(self.transaction_check_max),
            delay_max_ms: update.delay_max_ms.or(self.delay_max_ms),
            delay_levels_ms: if update.delay_levels_ms.is_empty() {
                self.delay_levels_ms.clone()
            } else {
                update.delay_levels_ms.clone()
            },
            message_bytes_max: update.message_bytes_max.or(self.message_bytes_max),
            retention_bytes: update.retention_bytes.or(self.retention_bytes),
            amqp_plaintext_passwords: update
                .amqp_plaintext_passwords
                .or(self.amqp_plaintext_passwords),
            expire_unconsumed: update.expire_unconsumed.or(self.expire_unconsumed),
        }
    }

    /// Returns the retention time of messages, or zero if it is unlimited.
    pub fn retention(&self) -> Duration {
        Duration::from_millis(self.retention_ms())
    }

    /// Returns whether these settings delete messages earlier than `previous` do.
    pub fn shortens_retention(&self, previous: &Self) -> bool {
        limit_order(self.retention_ms()) < limit_order(previous.retention_ms())
            || limit_order(self.retention_bytes()) < limit_order(previous.retention_bytes())
            || self.expire_unconsumed() && !previous.expire_unconsumed()
    }

    /// Returns the retention time and size. An absent one counts as unlimited.
    pub fn retention_limits(&self) -> RetentionLimits {
        RetentionLimits { time_ms: self.retention_ms(), size_bytes: self.retention_bytes() }
    }
}

/// Returns the sort key of a limit, for which 0 means unlimited.
fn limit_order(limit: u64) -> u64 {
    limit.wrapping_sub(1)
}

impl GroupRoute {
    /// Returns the version of the broker group's catalog, which is all zeros if it has none.
    pub fn catalog(&self) -> CatalogVersion {
        self.catalog.unwrap_or_default()
    }

    /// Returns the broker group as `ListCluster` reports it, without its topic count.
    pub fn summary(&self) -> BrokerGroup {
        BrokerGroup {
            name: self.broker_group.clone(),
            broker_group_id: self.broker_group_id,
            leader_peer_address: self.leader_peer_address.clone(),
            catalog: self.catalog,
            is_catalog_owner: self.is_catalog_owner,
            term: self.term,
            is_draining: self.is_draining,
            leader_id: self.leader_id,
            topic_count: 0,
            log_bytes: self.log_bytes,
            has_standby: !self.standby_addresses.is_empty(),
        }
    }
}

impl BrokerGroup {
    /// Returns the version of the broker group's catalog, which is all zeros if it has none.
    pub fn catalog(&self) -> CatalogVersion {
        self.catalog.unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raftmq::Timeline;

    #[test]
    fn catalog_descends_only_from_its_own_history() {
        let version = |revision, timeline_id| CatalogVersion {
            cluster_id: 1,
            epoch: 1,
            revision,
            timeline_id,
        };
        let timelines =
            vec![Timeline { id: 7, first_revision: 1 }, Timeline { id: 8, first_revision: 5 }];
        let header =
            CatalogHeader { version: Some(version(6, 8)), timelines, ..Default::default() };
        assert!(header.descends_from(version(4, 7)));
        assert!(header.descends_from(version(6, 8)));
        assert!(!header.descends_from(version(5, 7)), "the owner was rolled back");
        assert!(!header.descends_from(version(7, 8)));
        assert!(!header.descends_from(CatalogVersion { cluster_id: 2, ..version(4, 7) }));
    }
}

//! Commands that update the copy of the catalog.

use std::sync::Arc;

use prost::Message;
use raftmq_proto::ids::{GroupTopic, QueueId, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::WallTime;

use super::{ApplyContext, ApplyError, ApplyResult, CommandReply, keys};
use crate::catalog::Kind;
use crate::command::{CHANGES_MAX, Command};

impl ApplyContext<'_> {
    pub(super) fn update_catalog(&mut self, command: wire::UpdateCatalog) -> ApplyResult {
        if command.replaces.unwrap_or_default() != self.state.catalog.header.version() {
            return Err(ApplyError::CatalogChanged);
        }
        let mut record = command.record.unwrap_or_default();
        if let Some(header) = &mut record.header {
            for layer in [&mut header.base_settings, &mut header.pinned_settings] {
                *layer = layer.take().map(|settings| self.state.rules.storable_settings(settings));
            }
        }
        self.batch.put(&keys::CATALOG_RECORD, &record.encode_to_vec());
        self.state.catalog.set_record(record);
        let mut final_settings = Vec::new();
        for entry in command.entries {
            final_settings.extend(entry.final_settings.clone().map(|last| (entry.id, last)));
            self.put_catalog_entry(entry);
        }
        for effect in command.effects.into_iter().filter_map(Command::from_effect) {
            // The leader adds alternatives, such as a creation after a restore that may fail.
            let _rejected = self.apply_command(effect);
        }
        for (uid, settings) in final_settings {
            self.update_deleted_topic(uid, &settings);
        }
        self.remove_complete_deletions();
        self.bump_revision();
        Ok(CommandReply::Done)
    }

    pub(super) fn put_catalog_entry(&mut self, mut entry: wire::CatalogEntry) {
        if let Some(wire::catalog_entry::Definition::ConsumerGroup(settings)) =
            &mut entry.definition
        {
            self.state.rules.strip_unknown(settings);
        }
        if entry.kind() == Kind::Topic {
            self.reconcile_moves(&entry);
            self.change_route(&entry.name);
        }
        if entry.kind() == Kind::Team {
            Arc::make_mut(&mut self.state.acl).set_team(&entry.name, entry.team());
        }
        self.batch.put(&keys::catalog_entry_key(entry.kind(), &entry.name), &entry.encode_to_vec());
        self.state.catalog.put(entry);
    }

    /// Returns the log time at which the cluster created an item, which may be long before this broker
    /// group gets it. An item that is not in the catalog is created now.
    pub(super) fn creation_time_ms(&self, kind: Kind, name: &str) -> u64 {
        match self.state.catalog.get(kind, name).map_or(0, |entry| entry.created_ms) {
            0 => self.now.get(),
            wall_ms => self.state.clock.to_log(WallTime(wall_ms)).min(self.now).get(),
        }
    }

    /// Removes a limited number of entries. The next update removes more.
    fn remove_complete_deletions(&mut self) {
        let catalog = &self.state.catalog;
        let complete = catalog
            .deletions()
            .take_while(|(revision, ..)| *revision <= catalog.header.confirmed_revision);
        for (_, kind, name) in complete.take(CHANGES_MAX).cloned().collect::<Vec<_>>() {
            self.batch.delete(&keys::catalog_entry_key(kind, &name));
            self.state.catalog.remove(kind, &name);
            if kind == Kind::Topic {
                self.change_route(&name);
            }
        }
    }

    /// Makes consumer groups that have not read the topic here receive all its future messages.
    pub(super) fn start_consumers(&mut self, topic_id: TopicId, consumers: &[String]) {
        let Some(topic) = self.state.topics.get(&topic_id).filter(|topic| !topic.is_lite()) else {
            return;
        };
        let ends: Vec<_> = topic.queues.iter().map(|queue| queue.max).collect();
        for name in consumers {
            let Some(group) = self.state.group(name) else { continue };
            let ids = GroupTopic::new(group.id(), topic_id);
            if self.state.consumer_states.get(&ids).is_some() {
                continue;
            }
            for (queue_id, end) in QueueId::all().zip(&ends) {
                self.state.consumer_state(ids).cursor_or_insert(queue_id).next_offset = *end;
                self.put_cursor(ids, queue_id);
            }
        }
    }
}

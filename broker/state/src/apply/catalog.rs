//! Commands that update the copy of the catalog, and that move topics between broker groups.

use prost::Message;
use raftmq_proto::ids::{GroupTopic, QueueId, TopicId};
use raftmq_proto::raftmq as wire;

use super::{ApplyContext, ApplyError, ApplyResult, CommandReply, keys, table};
use crate::catalog::Kind;
use crate::command::{CHANGES_MAX, Command};

impl ApplyContext<'_> {
    pub(super) fn update_catalog(&mut self, command: wire::UpdateCatalog) -> ApplyResult {
        if command.replaces.unwrap_or_default() != self.state.catalog.header.version() {
            return Err(ApplyError::CatalogChanged);
        }
        let record = command.record.unwrap_or_default();
        self.batch.put(&keys::CATALOG_RECORD, &record.encode_to_vec());
        self.state.catalog.set_record(record);
        self.state.sync_fence();
        for entry in command.entries {
            self.put_catalog_entry(entry);
        }
        for effect in command.effects.into_iter().filter_map(Command::from_effect) {
            // The leader adds alternatives, such as a creation after a restore that may fail.
            let _rejected = self.apply_command(effect);
        }
        self.remove_complete_deletions();
        self.bump_revision();
        Ok(CommandReply::Done)
    }

    pub(super) fn put_catalog_entry(&mut self, entry: wire::CatalogEntry) {
        if entry.kind() == Kind::Topic {
            self.change_route(&entry.name);
        }
        self.batch.put(&keys::catalog_entry_key(entry.kind(), &entry.name), &entry.encode_to_vec());
        self.state.catalog.put(entry);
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

    /// Records whether this broker group is draining (being emptied for removal), and which broker
    /// group stores new messages of a topic (0 means this one). A topic does not move away while it
    /// has unconsumed messages in this group.
    pub(super) fn drain(&mut self, command: &wire::Drain) -> CommandReply {
        let wire::Drain { draining, to_broker_group_id, .. } = *command;
        if std::mem::replace(&mut self.state.is_draining, draining) != draining {
            self.bump_revision();
        }
        self.batch.put(&[table::COUNTERS, 4], &[u8::from(draining)]);
        if to_broker_group_id == 0 || self.state.unconsumed_count(command.topic_id()) == 0 {
            self.set_moved_to(command.topic_id(), to_broker_group_id);
        }
        CommandReply::Done
    }

    pub(super) fn reopen_topic(&mut self, command: &wire::ReopenTopic) -> ApplyResult {
        let topic_id = self.state.topic(&command.name).ok_or(ApplyError::TopicNotFound)?.id();
        self.start_consumers(topic_id, &command.consumers);
        self.set_moved_to(topic_id, 0);
        Ok(CommandReply::Done)
    }

    pub(super) fn set_moved_to(&mut self, topic_id: TopicId, broker_group_id: u64) {
        let Some(topic) = self.state.topics.get_mut(&topic_id) else { return };
        topic.moved_to = broker_group_id;
        let record = topic.record.clone();
        let key = keys::key(table::MOVED_TOPIC, topic_id);
        match broker_group_id {
            0 => self.batch.delete(&key),
            _ => self.batch.put(&key, &broker_group_id.to_be_bytes()),
        }
        self.change_route(&record.name);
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

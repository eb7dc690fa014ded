//! Commands that create, update, delete, restore and purge topics.

use std::sync::Arc;

use prost::Message;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::names::{self, COPY_OF, DEAD_LETTER_PREFIX, group_of_topic, queue_group};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;

use super::retention::POINT_DELETES_MAX;
use super::{ApplyContext, ApplyError, ApplyResult, CommandReply, keys, table};
use crate::command::NewMessage;
use crate::moves::QUARANTINE_SUFFIX;
use crate::{Queue, Splits, Topic, queue_index};

/// The maximum number of cursors (the position of one consumer group in one queue) that one command
/// creates for new queues, although it may always add one queue. This limits how long applying the
/// command delays later log entries.
const CURSORS_ADDED_MAX: usize = 500;
/// The maximum number of restorable deleted topics. Exceeding it purges the oldest, preferring
/// topics that never had a message. Quarantined topics do not count.
const DELETED_TOPICS_MAX: usize = 1000;

/// Returns the queue for a message. The leader chose `message.queue_id` before it proposed the
/// send, and a split (a move of message groups to new queues) may have been applied since then.
pub(super) fn queue_after_splits(topic: &wire::TopicRecord, message: &NewMessage) -> QueueId {
    if topic.split_offsets.is_empty() || message.message_group_hash == 0 {
        return message.queue_id;
    }
    let queue_id = Splits::new(topic).queue(message.message_group_hash);
    // A migration copies a topic from another cluster queue by queue to preserve its offsets, so the
    // messages that it sends are not reassigned.
    let is_copy = || {
        let record = wire::Message::decode(message.record.clone());
        !topic.settings().compacted()
            && record.is_ok_and(|decoded| decoded.properties.contains_key(COPY_OF))
    };
    if queue_id == message.queue_id || is_copy() { message.queue_id } else { queue_id }
}

impl ApplyContext<'_> {
    /// Rejects the name of a topic, and the name that the incomplete copy of a move will take.
    fn check_name_is_free(&self, name: &str) -> Result<(), ApplyError> {
        let is_reserved = self.state.moves.import(name).is_some_and(|import| {
            import.phase() == wire::MovePhase::Copying && import.first_queue == 0
        });
        if is_reserved || self.state.topic_ids.contains_key(name) {
            return Err(ApplyError::Exists(format!("topic {name}")));
        }
        Ok(())
    }

    pub(super) fn create_topic(&mut self, command: wire::CreateTopic) -> ApplyResult {
        self.check_name_is_free(&command.name)?;
        let group = command.name.strip_prefix(DEAD_LETTER_PREFIX);
        let record = wire::TopicRecord {
            dead_letters_of: group.unwrap_or_default().to_owned(),
            name: command.name,
            queue_count: command.queue_count.max(1),
            settings: command.settings,
            uid: command.uid,
            ..Default::default()
        };
        let record = self.add_topic(record);
        self.start_consumers(record.id(), &command.consumers);
        if record.settings().destination_kind() == wire::DestinationKind::Queue {
            self.start_bound_group(&queue_group(&record.name));
        } else if !names::is_ephemeral(&record.name) {
            self.start_durable_subscriptions(&record.name);
        }
        Ok(CommandReply::Topic(record))
    }

    /// Starts the durable subscriptions that are older than their topic.
    fn start_durable_subscriptions(&mut self, topic: &str) {
        let groups = self.state.group_ids.range(names::SUBSCRIPTION_PREFIX.to_owned()..);
        let subscribed: Vec<_> = groups
            .take_while(|(name, _)| name.starts_with(names::SUBSCRIPTION_PREFIX))
            .filter_map(|(_, id)| self.state.groups.get(id))
            .filter(|group| {
                group.settings().binding.as_ref().is_some_and(|binding| binding.topic == topic)
            })
            .map(|group| group.name.clone())
            .collect();
        for name in subscribed {
            self.start_bound_group(&name);
        }
    }

    pub(super) fn update_topic(&mut self, command: &wire::UpdateTopic) -> ApplyResult {
        let id =
            self.state.topic_ids.get(&command.name).copied().ok_or(ApplyError::TopicNotFound)?;
        if let Some(count) = command.queue_count {
            self.add_queues(id, count);
        }
        let previous =
            self.state.topics.get(&id).ok_or(ApplyError::TopicNotFound)?.record.settings();
        let settings = previous.merged(command.settings());
        if settings.retention_ms() != previous.retention_ms() {
            self.state.set_retention(id, settings.retention_ms());
        }
        let topic = self.state.topics.get_mut(&id).ok_or(ApplyError::TopicNotFound)?;
        let record = Arc::make_mut(&mut topic.record);
        record.settings = Some(settings);
        let record = record.clone();
        self.batch.put(&keys::key(table::TOPIC, id), &record.encode_to_vec());
        self.change_route(&record.name);
        Ok(CommandReply::Topic(record))
    }

    /// Adds queues that take over message groups from existing queues.
    pub(super) fn split_queues(&mut self, command: wire::SplitQueues) -> ApplyResult {
        self.add_queues(command.topic_id(), command.queue_count);
        let topic =
            self.state.topics.get_mut(&command.topic_id()).ok_or(ApplyError::TopicNotFound)?;
        let splits = Splits::new(&topic.record);
        let added = splits.queue_count()..topic.record.queue_count;
        let parents = added.filter_map(|queue_id| splits.parent(QueueId(queue_id)));
        let offsets: Vec<_> =
            parents.map(|parent| topic.queues[parent.index()].max.get()).collect();
        Arc::make_mut(&mut topic.record).split_offsets.extend(offsets);
        let record = wire::TopicRecord::clone(&topic.record);
        self.batch.put(&keys::key(table::TOPIC, record.id()), &record.encode_to_vec());
        self.change_route(&record.name);
        Ok(CommandReply::Topic(record))
    }

    /// Wakes the topic's waiting consumers if the message at this offset, which a consumer group
    /// has now passed, predates a split of its queue. To preserve order, the group may read the new
    /// queue only after it has consumed all such messages.
    pub(super) fn wake_after_split(
        &mut self,
        topic_id: TopicId,
        (queue_id, offset): (QueueId, QueueOffset),
    ) {
        let topic = self.state.topics.get(&topic_id);
        if topic.is_some_and(|topic| Splits::new(&topic.record).blocks_child(queue_id, offset)) {
            self.queues_to_wake.push(TopicQueue::new(topic_id, queue_id));
        }
    }

    /// Grows a topic to `count` queues, or to fewer if that would create too many cursors. Message
    /// groups stay in their queues; only `split_queues` moves them.
    fn add_queues(&mut self, topic_id: TopicId, count: u32) {
        // Groups that already consume the topic read new queues from the first message, regardless
        // of their start position.
        let groups = self.state.consumer_states.for_topic(topic_id);
        let active = groups.filter(|(_, consumer_state)| !consumer_state.queues.is_empty());
        let active_groups: Vec<_> = active.map(|(ids, _)| ids).collect();
        let Some(topic) = self.state.topics.get_mut(&topic_id) else { return };
        let previous_count = topic.record.queue_count;
        let added_max = (CURSORS_ADDED_MAX / active_groups.len().max(1)).max(1) as u32;
        let count = count.min(previous_count + added_max);
        if count <= previous_count || !topic.incoming.is_empty() {
            return;
        }
        topic.queues.resize(count as usize, Queue::new(&topic.record));
        let record = Arc::make_mut(&mut topic.record);
        record.queue_count = count;
        if record.message_group_queue_count == 0 {
            record.message_group_queue_count = previous_count;
        }
        for ids in active_groups {
            (previous_count..count)
                .map(QueueId)
                .for_each(|queue_id| self.put_cursor(ids, queue_id));
        }
    }

    pub(super) fn add_topic(&mut self, record: wire::TopicRecord) -> wire::TopicRecord {
        let id = if names::is_ephemeral(&record.name) {
            self.next_ephemeral_id()
        } else {
            let id = self.state.next_topic_id.get();
            self.state.next_topic_id = TopicId(id + 1);
            id
        };
        let inherited = group_of_topic(&record.name)
            .and_then(|group| self.state.group(group)?.settings().retention_of(&record.name))
            .map(wire::TopicSettings::from)
            .unwrap_or_default();
        let record = wire::TopicRecord {
            id,
            created_ms: self.now.get(),
            settings: Some(record.settings().merged(&inherited)),
            ..record
        };
        assert!(
            self.state.topic_including_deleted(record.id()).is_none(),
            "topic IDs must not be reused: {}",
            record.id
        );
        assert!(
            !self.state.topic_ids.contains_key(&record.name),
            "topic names must be unique: {}",
            record.name
        );

        self.batch.put(&keys::key(table::TOPIC, record.id()), &record.encode_to_vec());
        self.state.insert_topic(record.clone());
        self.change_route(&record.name);
        record
    }

    pub(super) fn delete_topic(&mut self, command: &wire::DeleteTopic) -> ApplyResult {
        if command.quarantines {
            self.disable_expiry(&command.name)?;
        }
        let id = self.state.topic_ids.remove(&command.name).ok_or(ApplyError::TopicNotFound)?;
        let is_restorable = command.quarantines
            || self.state.topics.get(&id).is_some_and(|topic| self.state.is_restorable(topic));
        let topic = self.state.topics.get_mut(&id).ok_or(ApplyError::TopicNotFound)?;
        if is_restorable {
            let has_messages = topic.stored_bytes() > 0;
            let record = Arc::make_mut(&mut topic.record);
            record.deleted_ms = self.now.max(LogTime(1)).get();
            record.placement.clone_from(&command.placement);
            if command.quarantines {
                record.is_quarantined = has_messages;
                // The copy becomes a separate topic, so that no restore confuses it with the original.
                record.name.push_str(QUARANTINE_SUFFIX);
                record.uid =
                    xxhash_rust::xxh3::xxh3_64_with_seed(&record.encode_to_vec(), self.index.get())
                        | 1;
            }
            self.batch.put(&keys::key(table::TOPIC, id), &topic.record.encode_to_vec());
        }
        self.state.hide_topic(id);
        if !is_restorable {
            self.purge_topic(id);
        } else if self.state.purgeable_topics().len() > DELETED_TOPICS_MAX {
            let retention_priority = |topic: &&Topic| {
                let was_used = !topic.lite.is_empty()
                    || topic.queues.iter().any(|queue| queue.max > QueueOffset(0));
                (was_used, topic.record.deleted_ms, topic.id())
            };
            let victim = self.state.purgeable_topics().min_by_key(retention_priority);
            self.purge_topic(victim.map_or(id, Topic::id));
        }
        self.change_route(&command.name);
        Ok(CommandReply::Done)
    }

    /// Updates the settings that a restore of the deleted topic `uid` publishes. A quarantined copy
    /// has another ID, and keeps its settings.
    pub(super) fn update_deleted_topic(&mut self, uid: u64, settings: &wire::TopicSettings) {
        let id = self.state.deleted_with_uid(uid).map(|record| record.id());
        let Some(topic) = id.and_then(|id| self.state.deleted_topics.get_mut(&id)) else { return };
        let record = Arc::make_mut(&mut topic.record);
        record.settings = Some(record.settings().merged(settings));
        self.batch.put(&keys::key(table::TOPIC, record.id()), &record.encode_to_vec());
    }

    /// Removes the time limits of a topic, which may be outdated and would apply right after a restore.
    fn disable_expiry(&mut self, name: &str) -> ApplyResult {
        let topic = self.state.topic(name).ok_or(ApplyError::TopicNotFound)?;
        let has_retention = !topic.is_lite() && !topic.record.settings().compacted();
        let settings = Some(wire::TopicSettings {
            until_consumed: Some(has_retention),
            lite_expiration_ms: Some(0),
            ..Default::default()
        });
        self.update_topic(&wire::UpdateTopic { name: name.to_owned(), settings, queue_count: None })
    }

    /// Restores a deleted topic under the given name, with the messages that retention has kept.
    pub(super) fn undelete_topic(&mut self, command: wire::UndeleteTopic) -> ApplyResult {
        let id = command.topic_id();
        let name = command.name;
        let is_same_topic =
            |topic: &&Topic| topic.is_dead_letter_topic() && topic.record.name == name;
        if let Some(deleted) = self.state.deleted_topics.get(&id).filter(is_same_topic)
            && let Some(successor) = self.state.topic(&name)
        {
            let record = wire::TopicRecord::clone(&successor.record);
            self.merge_dead_letters(id, deleted.queues[0], record.id());
            return Ok(CommandReply::Topic(record));
        }
        self.check_name_is_free(&name)?;
        let mut topic = self.state.remove_deleted(id).ok_or(ApplyError::TopicNotFound)?;
        let record = Arc::make_mut(&mut topic.record);
        record.name = name;
        record.deleted_ms = 0;
        record.is_quarantined = false;
        let record = record.clone();
        self.batch.put(&keys::key(table::TOPIC, id), &record.encode_to_vec());
        self.state.topic_ids.insert(record.name.clone(), id);

        let live = self.state.topics.insert(id, topic);
        assert!(live.is_none(), "topic {id} must not be both live and deleted");
        self.state.consumer_states.unhide_topic(id);
        self.trim_restored(id);
        self.change_route(&record.name);
        Ok(CommandReply::Topic(record))
    }

    /// Permanently removes a deleted topic. Does nothing if the topic was already restored,
    /// quarantined or purged.
    pub(super) fn purge_topic(&mut self, id: TopicId) -> CommandReply {
        if self.state.deleted_topics.get(&id).is_some_and(|topic| topic.record.is_quarantined) {
            return CommandReply::Done;
        }
        let Some(topic) = self.state.remove_deleted(id) else { return CommandReply::Done };
        assert!(!self.state.topics.contains_key(&id), "live topic {id} must not be purged");
        let queues = || topic.queues_from(QueueId(0));
        self.batch.delete(&keys::key(table::TOPIC, id));
        self.state.redriven_topics.remove(&id);
        self.purge_sequences(id);

        if topic.pending_count > 0 {
            self.batch.delete(&keys::key(table::PENDING_BYTES, id));
        }
        // Timers are not deleted here. When they fire, they find that the topic no longer exists.
        let prefix = |table| keys::key(table, id);
        let queue_keys = queues().map(|(queue_id, _)| keys::key(table::QUEUE, (id, queue_id)));
        self.delete_prefix(&prefix(table::QUEUE), queue_keys);
        let index = prefix(table::INDEX);
        self.index_writes.discard(id, None);
        if topic.lite.len() > POINT_DELETES_MAX {
            // Enumerating the index blocks of this many lite topics could be slow.
            self.batch.delete_range(&index, &keys::prefix_end(&index));
        } else {
            let blocks = queues().flat_map(|(queue_id, queue)| {
                queue_index::block_keys(TopicQueue::new(id, queue_id), queue.min..queue.max)
            });
            self.delete_prefix(&index, blocks);
        }
        self.scan_and_delete_prefix(&prefix(table::HALF_MESSAGE));
        let lite = topic.lite.iter_from(QueueId(0));
        let lite = lite.map(|(queue_id, _)| keys::key(table::LITE, (id, queue_id)));
        self.delete_prefix(&prefix(table::LITE), lite);
        if topic.record.settings().compacted() {
            self.scan_and_delete_prefix(&prefix(table::COMPACTED_KEY));
        }
        match topic.lite.len() {
            0 => self.state.pending_drops.push(Box::new(topic)),
            _ => self.state.purged_lite_parents.push((topic, QueueId(0))),
        }
        self.state.consumer_states.delete_topic(id);
        CommandReply::Done
    }
}

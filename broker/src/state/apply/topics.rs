//! Commands that create, update, delete, restore and purge topics.

use std::sync::Arc;

use prost::Message;
use raftmq_proto::names::COPY_OF;
use raftmq_proto::names::DEAD_LETTER_PREFIX;
use raftmq_proto::raftmq as wire;

use super::CommandReply;
use super::Outcome;
use super::Rejection;
use super::State;
use super::Step;
use super::keys;
use super::retention::DELETED_SINGLY_MAX;
use super::table;
use crate::state::Queue;
use crate::state::Splits;
use crate::state::Topic;
use crate::state::command::NewMessage;

/// The maximum number of consumer group cursors that one command creates for new queues. It limits
/// how long one entry blocks later entries.
const CURSORS_ADDED_MAX: usize = 500;
/// The maximum number of restorable deleted topics. Exceeding it purges the oldest, preferring
/// topics that never had a message.
const DELETED_TOPICS_MAX: usize = 1000;

/// Returns the queue for a message. The leader may have chosen its queue before a split that
/// precedes the send in the log.
pub(super) fn queue_after_splits(topic: &wire::TopicRecord, message: &NewMessage) -> u32 {
    if topic.split_offsets.is_empty() || message.message_group_hash == 0 {
        return message.queue_id;
    }
    let queue_id = Splits::of(topic).queue(message.message_group_hash);
    // A mirror replicates messages and offsets queue by queue, so its copies keep their queue.
    let is_copy = || {
        let record = wire::Message::decode(message.record.clone());
        !topic.compacted && record.is_ok_and(|it| it.properties.contains_key(COPY_OF))
    };
    if queue_id == message.queue_id || is_copy() { message.queue_id } else { queue_id }
}

impl Step<'_> {
    pub(super) fn create_topic(
        &mut self,
        state: &mut State,
        command: wire::CreateTopic,
    ) -> Outcome {
        if state.topic_ids.contains_key(&command.name) {
            return Err(Rejection::Exists(format!("topic {}", command.name)));
        }
        let group = command.name.strip_prefix(DEAD_LETTER_PREFIX);
        let record = self.add_topic(
            state,
            wire::TopicRecord {
                dead_letters_of: group.unwrap_or_default().to_owned(),
                name: command.name,
                queue_count: command.queue_count.max(1),
                message_types: command.message_types,
                retention_ms: command.retention_ms,
                send_rate_max: command.send_rate_max,
                lite_topics_max: command.lite_topics_max,
                lite_expiration_ms: command.lite_expiration_ms,
                compacted: command.compacted,
                ..Default::default()
            },
        );
        Ok(CommandReply::Topic(record))
    }

    pub(super) fn update_topic(
        &mut self,
        state: &mut State,
        command: &wire::UpdateTopic,
    ) -> Outcome {
        let id = state.topic_ids.get(&command.name).copied().ok_or(Rejection::TopicNotFound)?;
        if let Some(count) = command.queue_count {
            self.add_queues(state, id, count);
        }
        if let Some(retention_ms) = command.retention_ms {
            state.set_retention(id, retention_ms);
        }
        let topic = state.topics.get_mut(&id).ok_or(Rejection::TopicNotFound)?;
        let record = Arc::make_mut(&mut topic.record);
        record.send_rate_max = command.send_rate_max.unwrap_or(record.send_rate_max);
        record.lite_topics_max = command.lite_topics_max.unwrap_or(record.lite_topics_max);
        record.lite_expiration_ms = command.lite_expiration_ms.unwrap_or(record.lite_expiration_ms);
        let record = record.clone();
        self.batch.put(&keys::key(table::TOPIC, &[record.id]), &record.encode_to_vec());
        self.note_metadata(state);
        Ok(CommandReply::Topic(record))
    }

    /// Adds queues that take over message groups from existing queues.
    pub(super) fn split_queues(
        &mut self,
        state: &mut State,
        command: wire::SplitQueues,
    ) -> Outcome {
        self.add_queues(state, command.topic_id, command.queue_count);
        let topic = state.topics.get_mut(&command.topic_id).ok_or(Rejection::TopicNotFound)?;
        let splits = Splits::of(&topic.record);
        let added = splits.queue_count()..topic.record.queue_count;
        let parents = added.filter_map(|queue_id| splits.parent(queue_id));
        let offsets = Vec::from_iter(parents.map(|parent| topic.queues[parent as usize].max));
        Arc::make_mut(&mut topic.record).split_offsets.extend(offsets);
        let record = wire::TopicRecord::clone(&topic.record);
        self.batch.put(&keys::key(table::TOPIC, &[record.id]), &record.encode_to_vec());
        self.note_metadata(state);
        Ok(CommandReply::Topic(record))
    }

    /// Wakes waiting consumers if a split queue was blocked by the message at this offset, which a
    /// consumer group has now passed.
    pub(super) fn wake_after_split(
        &mut self,
        state: &State,
        topic_id: u32,
        (queue_id, offset): (u32, u64),
    ) {
        let topic = state.topics.get(&topic_id);
        if topic.is_some_and(|it| Splits::of(&it.record).is_awaited(queue_id, offset)) {
            self.stored.push((topic_id, queue_id));
        }
    }

    /// Grows a topic to `count` queues, or to fewer if that would create too many cursors. Message
    /// groups stay in the existing queues.
    fn add_queues(&mut self, state: &mut State, topic_id: u32, count: u32) {
        // Groups that already consume the topic read new queues from the first message, regardless
        // of their start position.
        let begun = state.consumptions.of_topic(topic_id).filter(|(_, it)| !it.queues.is_empty());
        let begun = Vec::from_iter(begun.map(|(ids, _)| ids));
        let Some(topic) = state.topics.get_mut(&topic_id) else { return };
        let before = topic.record.queue_count;
        let added_max = (CURSORS_ADDED_MAX / begun.len().max(1)).max(1) as u32;
        let count = count.min(before + added_max);
        if count <= before {
            return;
        }
        topic.queues.resize(count as usize, Queue::of(&topic.record));
        let record = Arc::make_mut(&mut topic.record);
        record.queue_count = count;
        if record.message_group_queue_count == 0 {
            record.message_group_queue_count = before;
        }
        for ids in begun {
            (before..count).for_each(|queue_id| self.put_progress(state, ids, queue_id));
        }
    }

    pub(super) fn add_topic(
        &mut self,
        state: &mut State,
        record: wire::TopicRecord,
    ) -> wire::TopicRecord {
        let record =
            wire::TopicRecord { id: state.next_topic_id, created_ms: self.time_ms, ..record };
        state.next_topic_id += 1;
        self.batch.put(&keys::key(table::TOPIC, &[record.id]), &record.encode_to_vec());
        state.insert_topic(record.clone());
        self.note_metadata(state);
        record
    }

    pub(super) fn delete_topic(
        &mut self,
        state: &mut State,
        command: &wire::DeleteTopic,
    ) -> Outcome {
        let id = state.topic_ids.remove(&command.name).ok_or(Rejection::TopicNotFound)?;
        let topic = state.topics.get_mut(&id).ok_or(Rejection::TopicNotFound)?;
        let is_restorable = topic.record.uid != 0 && topic.is_here();
        if is_restorable {
            Arc::make_mut(&mut topic.record).deleted_ms = self.time_ms.max(1);
            self.batch.put(&keys::key(table::TOPIC, &[id]), &topic.record.encode_to_vec());
        }
        state.hide_topic(id);
        if !is_restorable {
            self.purge_topic(state, id);
        } else if state.deleted_topics.len() > DELETED_TOPICS_MAX {
            let worth = |topic: &&Topic| {
                let was_used = topic.lite.len() > 0 || topic.queues.iter().any(|it| it.max > 0);
                (was_used, topic.record.deleted_ms)
            };
            let least = state.deleted_topics.values().min_by_key(worth).map(|it| it.record.id);
            self.purge_topic(state, least.unwrap_or(id));
        }
        self.note_metadata(state);
        Ok(CommandReply::Done)
    }

    /// Restores a deleted topic under the given name, with the messages that retention has kept.
    pub(super) fn undelete_topic(
        &mut self,
        state: &mut State,
        command: wire::UndeleteTopic,
    ) -> Outcome {
        let wire::UndeleteTopic { topic_id: id, name } = command;
        if state.topic_ids.contains_key(&name) {
            return Err(Rejection::Exists(format!("topic {name}")));
        }
        let mut topic = state.deleted_topics.remove(&id).ok_or(Rejection::TopicNotFound)?;
        let record = Arc::make_mut(&mut topic.record);
        record.was_renamed |= record.name != name;
        record.name = name;
        record.deleted_ms = 0;
        let record = record.clone();
        self.batch.put(&keys::key(table::TOPIC, &[id]), &record.encode_to_vec());
        state.topic_ids.insert(record.name.clone(), id);
        if record.compacted {
            state.compacted.insert(id);
        }
        state.topics.insert(id, topic);
        state.consumptions.show_of_topic(id);
        self.trim_restored(state, id);
        self.note_metadata(state);
        Ok(CommandReply::Topic(record))
    }

    /// Permanently removes a deleted topic. Does nothing if the topic was already restored or
    /// purged.
    pub(super) fn purge_topic(&mut self, state: &mut State, id: u32) -> CommandReply {
        let Some(topic) = state.deleted_topics.remove(&id) else { return CommandReply::Done };
        let queues = || topic.queues_from(0);
        self.batch.delete(&keys::key(table::TOPIC, &[id]));
        // Timers are not deleted here. When they fire, they find that the topic no longer exists.
        let prefix = |table| keys::key(table, &[id]);
        let recorded = queues().map(|(queue_id, _)| keys::key(table::QUEUE, &[id, queue_id]));
        self.delete_all(&prefix(table::QUEUE), recorded);
        let index = prefix(table::INDEX);
        if topic.lite.len() > DELETED_SINGLY_MAX {
            // Enumerating the messages of this many lite topics could be slow.
            self.batch.delete_range(&index, &keys::end_of(&index));
        } else {
            let messages = queues().flat_map(|(queue_id, queue)| {
                let key = move |offset| keys::offset_key(table::INDEX, &[id, queue_id], offset);
                (queue.min..queue.max).map(key)
            });
            self.delete_all(&index, messages);
        }
        self.delete_found(&prefix(table::HALF));
        let lite = topic.lite.each_from(0);
        let lite = lite.map(|(queue_id, _)| keys::key(table::LITE, &[id, queue_id]));
        self.delete_all(&prefix(table::LITE), lite);
        if topic.record.compacted {
            self.delete_found(&prefix(table::NEWEST));
        }
        match topic.lite.len() {
            0 => state.gone.push(Box::new(topic)),
            _ => state.deleted_parents.push((topic, 0)),
        }
        state.consumptions.delete_of_topic(id);
        CommandReply::Done
    }
}

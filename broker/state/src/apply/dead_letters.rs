//! Commands that move a message to the dead-letter topic, redrive it to its original topic, or
//! discard it.

use std::collections::BTreeSet;

use prost::Message;
use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::{names, raftmq as wire};

use super::{ApplyContext, ApplyError, ApplyResult, CommandReply, IndexEntry, keys, table};
use crate::command::CHANGES_MAX;
use crate::{Queue, Topic};

impl ApplyContext<'_> {
    pub(super) fn dead_letter(&mut self, command: &wire::DeadLetter) -> ApplyResult {
        let receipt = command.receipt.unwrap_or_default();
        let ids = receipt.ids();
        let queue_id = receipt.queue_id();
        let offset = receipt.offset();
        self.state.groups.get(&ids.group).ok_or(ApplyError::GroupNotFound)?;
        let should_dead_letter = if command.exhausted {
            // The message may have been redelivered since the leader proposed this command.
            let delivery = self.delivery_for(&receipt);
            delivery.is_some_and(|delivery| delivery.should_dead_letter(command, self.now))
        } else {
            self.check_receipt(&receipt)?
        };
        if !should_dead_letter {
            return Ok(CommandReply::Done);
        }
        let entry = self.index_entry(ids.topic, queue_id, offset);
        self.consume(&receipt);
        if let Some(entry) = entry {
            self.add_dead_letter(ids.group, entry);
        }
        Ok(CommandReply::Done)
    }

    /// Makes a dead letter of a message that no member of its consumer group wants any more.
    pub(super) fn abandon(&mut self, ids: GroupTopic, queue_id: QueueId, offset: QueueOffset) {
        self.remove_delivery(ids, queue_id, offset);
        if self.state.rules.keeps_unconsumed
            && let Some(entry) = self.index_entry(ids.topic, queue_id, offset)
            && entry.is_for(self.state.dead_letter_owner(ids.group))
        {
            self.add_dead_letter(ids.group, entry);
        }
    }

    fn add_dead_letter(&mut self, mut group_id: GroupId, entry: IndexEntry) {
        if self.state.rules.keeps_unconsumed {
            group_id = self.state.dead_letter_owner(group_id);
        }
        // A dead-letter topic would outlive an ephemeral consumer group.
        let group = self.state.groups.get(&group_id).map(|group| group.name.clone());
        let Some(group) = group.filter(|group| !names::is_ephemeral(group)) else { return };
        let name = names::dead_letter_topic(&group);
        let topic_id = match self.state.topic_ids.get(&name) {
            Some(id) => *id,
            None => {
                let record = wire::TopicRecord {
                    name,
                    queue_count: 1,
                    dead_letters_of: group,
                    settings: Some(wire::TopicSettings {
                        message_types: vec![1],
                        ..Default::default()
                    }),
                    ..Default::default()
                };
                self.add_topic(record).id()
            }
        };
        let entry = IndexEntry { dead_letter: true, recipient: None, ..self.requeued(entry) };
        self.append_index_entry(topic_id, QueueId(0), entry);
    }

    /// Moves the first dead letters of the deleted topic `from`, which has `queue`, to its successor. It
    /// purges that topic once none is left.
    pub(super) fn merge_dead_letters(&mut self, from: TopicId, queue: Queue, to: TopicId) {
        let min = self.first_retained(from, QueueId(0), queue, self.state.trimmed_before);
        let mut offsets = Vec::new();
        self.index_entries(from, QueueId(0), min, queue.max, |offset, _| {
            offsets.push(offset);
            offsets.len() < CHANGES_MAX / 2
        });
        if offsets.is_empty() {
            self.purge_topic(from);
        }
        for offset in offsets {
            if let Some(entry) = self.remove_message(from, QueueId(0), offset) {
                self.append_index_entry(to, QueueId(0), self.requeued(entry));
            }
        }
    }

    pub(super) fn redrive(&mut self, command: &wire::Redrive) -> ApplyResult {
        let topic_id = command.topic_id();
        let group_id = GroupId(command.group_id);
        self.state.groups.get(&group_id).ok_or(ApplyError::GroupNotFound)?;
        let mut count = 0;
        for redriven in &command.messages {
            // A deleted topic takes the retries of its messages, in case it is restored.
            let target = self.state.topic_including_deleted(redriven.to_topic_id());
            let target = target.filter(|target| {
                self.state.rules.keeps_unconsumed || target.record.deleted_ms == 0
            });
            let is_lite = crate::is_lite(redriven.to_queue_id());
            let is_unavailable = |target: &Topic| {
                // If the topic moved to another broker group after the leader checked it, no
                // consumer would read the message here.
                target.move_role.is_fenced()
                    || is_lite && target.queue(redriven.to_queue_id()).is_none()
            };
            if target.is_none_or(is_unavailable) {
                continue;
            }
            self.state.topics.get(&topic_id).ok_or(ApplyError::TopicNotFound)?;
            if let Some(entry) =
                self.remove_message(topic_id, redriven.queue_id(), redriven.offset())
            {
                let entry = IndexEntry {
                    dead_letter: false,
                    recipient: Some(group_id),
                    ..self.requeued(entry)
                };
                self.append_index_entry(redriven.to_topic_id(), redriven.to_queue_id(), entry);
                count += 1;
            }
        }
        Ok(CommandReply::Processed { count })
    }

    /// Records what this log entry has appended to the topics of a team for the consumer groups of others.
    pub(super) fn write_foreign_redrives(&mut self) {
        let mut changed = BTreeSet::new();
        for ((topic_id, queue_id, group_id), (bytes, end)) in std::mem::take(&mut self.redriven) {
            let prefix_of =
                |name: &str| self.state.acl.team_of(name).map(|team| team.prefix.clone());
            let topic = self.state.topic_including_deleted(topic_id);
            let owner = topic.and_then(|topic| prefix_of(&topic.record.name));
            let group = self.state.groups.get(&group_id);
            let consumer = group.and_then(|group| prefix_of(&group.name));
            if let Some(topic) = self.state.topic_including_deleted_mut(topic_id)
                && consumer != owner
            {
                topic.add_foreign_redrive(wire::ForeignRedrive {
                    queue_id: queue_id.get(),
                    end_offset: end.get(),
                    bytes,
                    team_prefix: consumer.unwrap_or_default(),
                });
                changed.insert(topic_id);
            }
        }
        for topic_id in changed {
            self.state.redriven_topics.insert(topic_id);
            self.store_foreign_redrives(topic_id);
        }
    }

    /// Stores the foreign redrives of a topic, without those whose messages are gone.
    pub(super) fn store_foreign_redrives(&mut self, topic_id: TopicId) {
        let topic = self.state.topic_including_deleted_mut(topic_id);
        if let Some(topic) = topic.filter(|topic| !topic.record.foreign_redrives.is_empty()) {
            topic.prune_foreign_redrives();
            self.batch.put(&keys::key(table::TOPIC, topic_id), &topic.record.encode_to_vec());
        }
    }

    pub(super) fn discard(&mut self, command: &wire::Discard) -> ApplyResult {
        let topic_id = command.topic_id();
        let mut count = 0;
        for position in &command.messages {
            self.state.topics.get(&topic_id).ok_or(ApplyError::TopicNotFound)?;
            let removed = self.remove_message(topic_id, position.queue_id(), position.offset());
            count += u64::from(removed.is_some());
        }
        Ok(CommandReply::Processed { count })
    }

    /// Removes a single message from its queue, together with every consumer group's record of it
    /// as unconsumed. Returns its index entry, or `None` if the message does not exist.
    pub(super) fn remove_message(
        &mut self,
        topic_id: TopicId,
        queue_id: QueueId,
        offset: QueueOffset,
    ) -> Option<IndexEntry> {
        let entry = self.replace_index_entry(topic_id, queue_id, offset, None)?;
        if entry.requeued_index.is_some() {
            self.unset(keys::requeued_key(entry.log_index, topic_id, queue_id, offset));
        }
        // Persist the bounds: loading derives the end of a queue from its last index entry, which
        // may be the one just removed.
        let topic = self.state.topic_including_deleted_mut(topic_id)?;
        let queue = topic.remove_bytes(queue_id, entry.length.into())?;
        queue.add_hole(offset);
        let queue = *queue;
        self.put_queue(topic_id, queue_id, queue);
        self.put_lite(topic_id, queue_id);
        for ids in self.state.consumer_states.ids_for_topic(topic_id).collect::<Vec<_>>() {
            self.remove_delivery(ids, queue_id, offset);
            self.remove_blocked(ids, (queue_id, offset), entry.message_group_hash);
        }
        Some(entry)
    }
}

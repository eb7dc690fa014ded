//! The command that copies message records to the tail of the log, so that retention can delete the
//! segments that contained them.

use std::collections::BTreeSet;

use prost::Message as _;
use raftmq_proto::ids::{QueueOffset, TopicQueue};
use raftmq_proto::raftmq as wire;

use super::{ApplyContext, CommandReply, Sent};
use crate::command::{self, Reference, Relocate, RelocatedRecord};
use crate::{IndexEntry, key_index, keys};

impl ApplyContext<'_> {
    pub(super) fn relocate(&mut self, relocate: &Relocate) -> CommandReply {
        let mut changed = BTreeSet::new();
        for relocated in &relocate.records {
            match relocated.reference {
                Reference::Timer(timer) => self.relocate_timer(timer, relocated),
                Reference::Queued { ids, offset, .. } => {
                    self.relocate_queued(ids, offset, relocated);
                    changed.insert(ids);
                }
            }
        }
        for ids in changed {
            let Some(&queue) = self.state.queue_including_deleted(ids) else { continue };
            self.put_queue(ids.topic, ids.queue, queue);
        }
        CommandReply::Done
    }

    /// Points an index entry at the copy of its record. Does nothing if the entry has changed since the
    /// leader read it.
    fn relocate_queued(
        &mut self,
        ids: TopicQueue,
        offset: QueueOffset,
        relocated: &RelocatedRecord,
    ) {
        let TopicQueue { topic: topic_id, queue: queue_id } = ids;
        let Some(&queue) = self.state.queue_including_deleted(ids) else { return };
        let Some(previous) = self.index_entry(topic_id, queue_id, offset) else { return };
        if (previous.log_index, previous.offset) != relocated.reference.source()
            || relocated.record.len() != previous.length as usize
            || queue.compacted_count.is_some()
        {
            return;
        }
        let enqueued_index = previous.enqueued_index();
        let entry = self.relocated_entry(previous, relocated);
        let entry = IndexEntry { requeued_index: Some(enqueued_index), ..entry };
        self.replace_index_entry(topic_id, queue_id, offset, Some(entry));
        let key = |log_index| keys::requeued_key(log_index, topic_id, queue_id, offset);
        if previous.requeued_index.is_some() {
            self.unset(key(previous.log_index));
        }
        self.set(key(self.index), enqueued_index.get().to_be_bytes().to_vec());
        let topic = self.state.topic_including_deleted_mut(topic_id);
        if let Some(queue) = topic.and_then(|topic| topic.queue_mut(queue_id)) {
            queue.relocated_end = queue.relocated_end.max(offset + 1);
        }
        // The indexes omit dead letters and redriven messages.
        if !entry.dead_letter && entry.recipient.is_none() {
            self.index_relocated(ids, offset, relocated);
        }
    }

    /// Returns `previous` with the location of the copy of its record.
    pub(super) fn relocated_entry(
        &self,
        previous: IndexEntry,
        copy: &RelocatedRecord,
    ) -> IndexEntry {
        let hint = self.record_hint(copy.record_offset, previous.length);
        IndexEntry { log_index: self.index, offset: copy.record_offset, hint, ..previous }
    }

    /// Indexes a message again, because retention deletes its old rows together with its old record.
    fn index_relocated(
        &mut self,
        ids: TopicQueue,
        offset: QueueOffset,
        relocated: &RelocatedRecord,
    ) {
        let message = wire::Message::decode(relocated.record.clone()).unwrap_or_default();
        let mut hashes = command::key_hashes(&message.keys);
        hashes.push(key_index::relocated_id_hash(message.message_id.as_bytes()));
        let sent = Sent { queue_id: ids.queue, offset, is_duplicate: false, timer: None };
        self.index_keys(ids.topic, &hashes, &sent);
    }
}

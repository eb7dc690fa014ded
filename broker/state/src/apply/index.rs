//! Changes to the queue index. A log entry collects them, and then writes each block once.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_raft_store::state::{Batch, StateStore};

use super::retention::delete_keys;
use super::{ApplyContext, IndexEntry};
use crate::Queue;
use crate::queue_index::{self, block_key, block_keys, block_start};

/// Index entries of one queue, sorted by offset.
type Entries = Vec<(QueueOffset, IndexEntry)>;

/// The changes that the log entry being applied makes to the queue index.
#[derive(Default)]
pub(super) struct IndexWrites {
    /// The new entries of each queue.
    appended: BTreeMap<TopicQueue, Entries>,
    /// The new contents of stored blocks, by queue and first offset. They exclude `appended`.
    rewritten: BTreeMap<(TopicQueue, QueueOffset), Entries>,
}

impl IndexWrites {
    /// Adds an entry to the end of a queue. Returns whether it is the queue's first new entry.
    pub(super) fn append(
        &mut self,
        ids: TopicQueue,
        offset: QueueOffset,
        entry: IndexEntry,
    ) -> bool {
        let slot = self.appended.entry(ids);
        let is_first = matches!(slot, Entry::Vacant(_));
        let entries = slot.or_default();
        assert!(
            entries.last().is_none_or(|(last, _)| *last < offset),
            "the offsets of a queue must increase: offset {offset} in {ids:?}"
        );
        entries.push((offset, entry));
        is_first
    }

    /// Discards the changes to the queues of a topic, or to one of them, whose blocks are deleted.
    pub(super) fn discard(&mut self, topic_id: TopicId, queue_id: Option<QueueId>) {
        let first = TopicQueue::new(topic_id, queue_id.unwrap_or(QueueId(0)));
        let last = TopicQueue::new(topic_id, queue_id.unwrap_or(QueueId::MAX));
        self.appended.extract_if(first..=last, |_, _| true).for_each(drop);
        let blocks = (first, QueueOffset(0))..(last, QueueOffset::MAX);
        self.rewritten.extract_if(blocks, |_, _| true).for_each(drop);
    }

    /// Returns the contents of the stored block that covers `offset`, for changing them.
    fn rewrite(
        &mut self,
        store: &StateStore,
        ids: TopicQueue,
        offset: QueueOffset,
    ) -> &mut Entries {
        self.rewritten.entry((ids, block_start(offset))).or_insert_with(|| {
            let key = block_key(ids, offset);
            let value = store.get(&key).unwrap_or_default();
            queue_index::decode_block(&key, &value).collect()
        })
    }

    /// Returns the new entries of a queue if `offset` is among them or follows them.
    fn appended_from(&self, ids: TopicQueue, offset: QueueOffset) -> Option<&Entries> {
        let reaches = |entries: &&Entries| entries.first().is_some_and(|first| first.0 <= offset);
        self.appended.get(&ids).filter(reaches)
    }

    /// Returns the first new entry of a queue at or after the offset `from`.
    fn first_appended(
        &self,
        ids: TopicQueue,
        from: QueueOffset,
    ) -> Option<(QueueOffset, IndexEntry)> {
        self.appended.get(&ids)?.iter().find(|(offset, _)| *offset >= from).copied()
    }

    /// Adds the changes to `batch`.
    pub(super) fn write(self, batch: &mut Batch) {
        let mut bytes = Vec::new();
        for ((ids, start), entries) in &self.rewritten {
            if entries.is_empty() {
                batch.delete(&block_key(*ids, *start));
            } else {
                queue_index::encode_block(&mut bytes, entries);
                batch.put(&block_key(*ids, *start), &bytes);
            }
        }
        for (ids, entries) in &self.appended {
            for block in entries.chunk_by(|one, next| block_start(one.0) == block_start(next.0)) {
                queue_index::encode_block(&mut bytes, block);
                batch.append(&block_key(*ids, block[0].0), &bytes);
            }
        }
    }
}

fn position(entries: &[(QueueOffset, IndexEntry)], offset: QueueOffset) -> Option<usize> {
    entries.binary_search_by_key(&offset, |(offset, _)| *offset).ok()
}

fn find(entries: &[(QueueOffset, IndexEntry)], offset: QueueOffset) -> Option<IndexEntry> {
    position(entries, offset).map(|position| entries[position].1)
}

impl ApplyContext<'_> {
    /// Returns whether `offset` is within the bounds of a queue. The state store may still have
    /// other offsets, if this log entry has trimmed or removed the queue.
    fn is_in_queue(&self, ids: TopicQueue, offset: QueueOffset) -> bool {
        self.state.queue_including_deleted(ids).is_some_and(|queue| queue.contains(offset))
    }

    /// Returns the index entry at `offset`, taking this log entry's changes into account.
    pub(super) fn index_entry(
        &self,
        topic_id: TopicId,
        queue_id: QueueId,
        offset: QueueOffset,
    ) -> Option<IndexEntry> {
        let ids = TopicQueue::new(topic_id, queue_id);
        let writes = &self.index_writes;
        if !self.is_in_queue(ids, offset) {
            return None;
        }
        let rewritten = || writes.rewritten.get(&(ids, block_start(offset)));
        match writes.appended_from(ids, offset).or_else(rewritten) {
            Some(entries) => find(entries, offset),
            None => crate::index_entry(self.store, topic_id, queue_id, offset),
        }
    }

    /// Calls `visit` for each index entry in `from..to` until it returns `false`. Skips index
    /// entries that this log entry has added or removed.
    pub(super) fn index_entries(
        &self,
        topic_id: TopicId,
        queue_id: QueueId,
        from: QueueOffset,
        to: QueueOffset,
        mut visit: impl FnMut(QueueOffset, IndexEntry) -> bool,
    ) {
        let ids = TopicQueue::new(topic_id, queue_id);
        crate::index_entries(self.store, topic_id, queue_id, from, to, |offset, entry| {
            let rewritten = self.index_writes.rewritten.get(&(ids, block_start(offset)));
            let entry = rewritten.map_or(Some(entry), |entries| find(entries, offset));
            entry.is_none_or(|entry| visit(offset, entry))
        });
    }

    /// Returns the first index entry in `from..to` that this log entry has neither added nor
    /// removed.
    pub(super) fn first_index_entry(
        &self,
        topic_id: TopicId,
        queue_id: QueueId,
        from: QueueOffset,
        to: QueueOffset,
    ) -> Option<(QueueOffset, IndexEntry)> {
        queue_index::first_entry(from, to, |from, to, visit| {
            self.index_entries(topic_id, queue_id, from, to, visit);
        })
    }

    /// Returns the first message of `queue` from the offset `from` on, which may be new.
    pub(super) fn next_message(
        &self,
        ids: TopicQueue,
        queue: &Queue,
        from: QueueOffset,
    ) -> Option<(QueueOffset, IndexEntry)> {
        self.first_index_entry(ids.topic, ids.queue, from, queue.max)
            .or_else(|| self.index_writes.first_appended(ids, from))
    }

    /// Replaces the index entry at `offset`, or removes it if `entry` is `None`. Returns the
    /// previous entry, and changes nothing if there is none.
    pub(super) fn replace_index_entry(
        &mut self,
        topic_id: TopicId,
        queue_id: QueueId,
        offset: QueueOffset,
        entry: Option<IndexEntry>,
    ) -> Option<IndexEntry> {
        let ids = TopicQueue::new(topic_id, queue_id);
        if !self.is_in_queue(ids, offset) {
            return None;
        }
        let entries = match self.index_writes.appended_from(ids, offset) {
            Some(_) => self.index_writes.appended.get_mut(&ids)?,
            None => self.index_writes.rewrite(self.store, ids, offset),
        };
        let position = position(entries, offset)?;
        Some(match entry {
            Some(entry) => {
                let stored = &mut entries[position].1;
                let bytes_before = stored.bytes_before;
                std::mem::replace(stored, IndexEntry { bytes_before, ..entry })
            }
            None => entries.remove(position).1,
        })
    }

    /// Removes the index entries of `offsets`, which must be the first offsets of the queue.
    pub(super) fn trim_index(&mut self, ids: TopicQueue, offsets: Range<QueueOffset>) {
        if offsets.is_empty() {
            return;
        }
        let first = block_start(offsets.start);
        let kept = block_start(offsets.end);
        let writes = &mut self.index_writes;
        writes.rewritten.extract_if((ids, first)..(ids, kept), |_, _| true).for_each(drop);
        let range = block_key(ids, first).to_vec()..block_key(ids, kept).to_vec();
        delete_keys(self.batch, block_keys(ids, first..kept), range);
        let is_kept = |(offset, _): &(QueueOffset, IndexEntry)| *offset >= offsets.end;
        if kept < offsets.end {
            writes.rewrite(self.store, ids, kept).retain(is_kept);
        }
        if let Some(entries) = writes.appended.get_mut(&ids) {
            entries.retain(is_kept);
        }
    }
}

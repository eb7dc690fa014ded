//! An in-memory cache of the newest index entries, so that consumers at the tail of a queue do not
//! wait for the disk.
//!
//! The cache does not serve queues from which individual messages were removed, because only the
//! state store records which messages remain.

use std::fmt;

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use xxhash_rust::xxh3::xxh3_64;

use crate::{IndexEntry, Topic};

/// The capacity of the cache, across all queues. Each entry takes about 80 bytes on every node.
const ENTRIES_MAX: usize = 16_384;

type Key = (TopicId, QueueId, QueueOffset);

/// A direct-mapped cache of index entries. It starts empty, so its contents may differ between
/// replicas.
#[derive(Default)]
pub struct TailIndexCache {
    /// Empty until the first entry is added.
    slots: Vec<Option<(Key, IndexEntry)>>,
}

/// Returns the slot of `key`. Each queue uses consecutive slots, from a start that depends on it.
fn slot((topic_id, queue_id, offset): Key) -> usize {
    let ids = [topic_id.get(), queue_id.get()].map(u32::to_le_bytes);
    xxh3_64(ids.as_flattened()).wrapping_add(offset.get()) as usize % ENTRIES_MAX
}

impl TailIndexCache {
    /// Caches the index entry of a newly enqueued message, in place of an older entry.
    pub(super) fn add(&mut self, key: Key, entry: IndexEntry) {
        self.slots.resize(ENTRIES_MAX, None);
        self.slots[slot(key)] = Some((key, entry));
    }

    /// Returns a cached index entry. On `None`, the caller must consult the state store.
    pub fn get(&self, topic: &Topic, queue_id: QueueId, offset: QueueOffset) -> Option<IndexEntry> {
        let queue = topic.queue(queue_id)?;
        let key = (topic.id(), queue_id, offset);
        let (cached_key, entry) = (*self.slots.get(slot(key))?)?;
        (cached_key == key && queue.is_contiguous() && queue.min <= offset).then_some(entry)
    }
}

/// Omits the contents, so that replicas with equal state produce equal output.
impl fmt::Debug for TailIndexCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("RecentIndex")
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq as wire;
    use raftmq_raft_store::LogIndex;

    use super::*;
    use crate::{Queue, State};

    #[test]
    fn cache_serves_the_newest_entries_of_contiguous_queues() {
        let entry =
            |offset| IndexEntry { log_index: LogIndex(offset), length: 1, ..Default::default() };
        let mut state = State::default();
        let mut cache = TailIndexCache::default();
        let count = ENTRIES_MAX as u64 + 2;
        state.insert_topic(wire::TopicRecord { id: 1, queue_count: 1, ..Default::default() });
        (0..count).for_each(|offset| {
            cache.add((TopicId(1), QueueId(0), QueueOffset(offset)), entry(offset))
        });
        let get = |queue, offset| {
            let mut topic = state.topics[&TopicId(1)].clone();
            topic.queues[0] = queue;
            cache.get(&topic, QueueId(0), QueueOffset(offset))
        };
        let queue = Queue { max: QueueOffset(count), ..Queue::default() };
        assert_eq!((get(queue, 1), get(queue, 2)), (None, Some(entry(2))));
        assert_eq!(get(Queue { min: QueueOffset(3), ..queue }, 2), None);
        assert_eq!(get(Queue { holes_end: QueueOffset(9), ..queue }, 2), None);
    }
}

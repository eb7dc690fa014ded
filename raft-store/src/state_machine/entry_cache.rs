//! A FIFO cache of entries read from segment files, because adjacent records are usually read next.
//! The newest entries are cached separately, in `commit_log::view`.

use std::collections::{HashMap, VecDeque};

use bytes::Bytes;
use raftmq_env::sync::Mutex;

/// The cache capacity. It must hold the largest send batch, which is consumed in many reads.
const BYTES_MAX: usize = 20 << 20;
/// The memory overhead of one cached entry.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// Entry bodies by log index.
#[derive(Default)]
pub(crate) struct EntryCache(Mutex<Entries>);

#[derive(Default)]
struct Entries {
    bodies: HashMap<u64, Bytes>,
    /// The cached indexes in insertion order.
    order: VecDeque<u64>,
    bytes: usize,
}

impl EntryCache {
    pub(crate) fn add(&self, index: u64, body: Bytes) {
        let mut entries = self.0.lock();
        entries.bytes += ENTRY_OVERHEAD_BYTES + body.len();
        if let Some(replaced) = entries.bodies.insert(index, body) {
            entries.bytes -= ENTRY_OVERHEAD_BYTES + replaced.len();
            return;
        }
        entries.order.push_back(index);
        while entries.bytes > BYTES_MAX {
            let oldest = entries.order.pop_front().and_then(|index| entries.bodies.remove(&index));
            entries.bytes -= oldest.map_or(0, |body| ENTRY_OVERHEAD_BYTES + body.len());
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.lock().bytes
    }

    pub(crate) fn get(&self, index: u64) -> Option<Bytes> {
        self.0.lock().bodies.get(&index).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_evicts_oldest_entries_over_the_byte_limit() {
        let cache = EntryCache::default();
        let mib = Bytes::from(vec![0; 1 << 20]);
        for index in 0..100 {
            cache.add(index, mib.clone());
            cache.add(index, mib.clone());
        }
        assert_eq!(cache.get(99), Some(mib));
        assert_eq!(cache.get(99 - 20), None);
        assert!(cache.get(99 - 18).is_some());
        assert!(cache.0.lock().bytes <= BYTES_MAX);
        // An entry that exceeds the capacity is not cached.
        cache.add(100, vec![0; BYTES_MAX].into());
        assert_eq!((cache.get(100), cache.0.lock().bytes), (None, 0));
    }
}

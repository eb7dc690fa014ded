//! A FIFO cache of entries read from segment files, because adjacent records are usually read next.
//! The newest entries are cached separately, in `commit_log::view`.

use bytes::Bytes;
use lru::LruCache;
use raftmq_env::sync::Mutex;

/// The cache capacity. It must hold the largest send batch, which is consumed in many reads.
const BYTES_MAX: usize = 20 << 20;
/// The memory overhead of one cached entry.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// Entry bodies by log index, and their total size.
pub(crate) struct EntryCache(Mutex<(LruCache<u64, Bytes>, usize)>);

impl EntryCache {
    pub(crate) fn new() -> Self {
        Self(Mutex::new((LruCache::unbounded(), 0)))
    }

    pub(crate) fn add(&self, index: u64, body: Bytes) {
        let size = |body: &Bytes| ENTRY_OVERHEAD_BYTES + body.len();
        let (bodies, bytes) = &mut *self.0.lock();
        *bytes += size(&body);
        *bytes -= bodies.put(index, body).as_ref().map_or(0, size);
        while *bytes > BYTES_MAX {
            *bytes -= bodies.pop_lru().map_or(*bytes, |(_, oldest)| size(&oldest));
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0.lock().1
    }

    pub(crate) fn get(&self, index: u64) -> Option<Bytes> {
        self.0.lock().0.peek(&index).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_evicts_oldest_entries_over_the_byte_limit() {
        let cache = EntryCache::new();
        let mib = Bytes::from(vec![0; 1 << 20]);
        for index in 0..100 {
            cache.add(index, mib.clone());
            cache.add(index, mib.clone());
        }
        assert_eq!(cache.get(99), Some(mib));
        assert_eq!(cache.get(99 - 20), None);
        assert!(cache.get(99 - 18).is_some());
        assert!(cache.bytes() <= BYTES_MAX);
        // An entry that exceeds the capacity is not cached.
        cache.add(100, vec![0; BYTES_MAX].into());
        assert_eq!((cache.get(100), cache.bytes()), (None, 0));
    }
}

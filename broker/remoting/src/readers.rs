//! The state of the consumers on one connection, by consumer group, topic and queue.
//!
//! The leader needs it to recognize offsets that predate an offset reset or a topic's recreation
//! (see [`Reader`]). A consumer that is not tracked because a limit is reached is treated as if it
//! had just connected.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use raftmq_core::compat::{Progress, Reader};
use raftmq_env::sync::Mutex;
use raftmq_proto::ids::{QueueId, TopicId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The maximum number of entries per connection.
const CONNECTION_ENTRIES_MAX: usize = 16_384;

/// A consumer group's queue.
#[derive(Clone, Copy, Hash)]
pub(super) struct ReaderKey<'a> {
    /// The consumer group, or the empty string for a request that names none.
    pub(super) group: &'a str,
    pub(super) topic: &'a str,
    pub(super) queue_id: QueueId,
}

impl ReaderKey<'_> {
    fn digest(self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.hash(&mut hasher);
        hasher.finish()
    }
}

/// The readers of a connection, by the hash of their key. A collision affects only this connection.
pub(super) struct Readers {
    /// An entry has no reader until its first pull has made progress.
    entries: Mutex<HashMap<u64, (Option<Reader>, OwnedSemaphorePermit)>>,
    /// The permits for the entries of all connections.
    permits: Arc<Semaphore>,
}

impl Readers {
    pub(super) fn new(permits: Arc<Semaphore>) -> Self {
        Self { entries: Mutex::default(), permits }
    }

    pub(super) fn get(&self, key: ReaderKey<'_>) -> Reader {
        let readers = self.entries.lock();
        let find = |key: ReaderKey<'_>| readers.get(&key.digest()).and_then(|(reader, _)| *reader);
        find(key).or_else(|| find(ReaderKey { group: "", ..key })).unwrap_or_default()
    }

    /// Records that a pull has arrived, and returns the reader with which to send it.
    pub(super) fn begin_pull(&self, key: ReaderKey<'_>) -> Reader {
        self.update(key, |_| ());
        self.get(key)
    }

    /// Returns whether a pull of this queue has arrived, and is tracked.
    pub(super) fn has_pulled(&self, key: ReaderKey<'_>) -> bool {
        self.entries.lock().contains_key(&key.digest())
    }

    /// Records the progress of a pull. `before` is the reader with which the pull was sent.
    pub(super) fn record_pull(&self, key: ReaderKey<'_>, before: &Reader, progress: Progress) {
        self.update(key, |reader| reader.get_or_insert_default().record(before, progress));
    }

    /// Records that the client has looked up an offset of a queue by position or time.
    pub(super) fn record_query(&self, topic: &str, queue_id: QueueId, topic_id: TopicId) {
        let key = ReaderKey { group: "", topic, queue_id };
        self.update(key, |reader| reader.get_or_insert_default().queried_topic = Some(topic_id));
    }

    fn update(&self, key: ReaderKey<'_>, change: impl FnOnce(&mut Option<Reader>)) {
        let mut readers = self.entries.lock();
        let key = key.digest();
        if let Some((reader, _)) = readers.get_mut(&key) {
            change(reader);
        } else if readers.len() < CONNECTION_ENTRIES_MAX
            && let Ok(permit) = self.permits.clone().try_acquire_owned()
        {
            let mut reader = None;
            change(&mut reader);
            readers.insert(key, (reader, permit));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_tracks_a_limited_number_of_queues() {
        let readers = Readers::new(Arc::new(Semaphore::new(2 * CONNECTION_ENTRIES_MAX)));
        let last = CONNECTION_ENTRIES_MAX as u32;
        (0..=last).for_each(|id| readers.record_query("t", QueueId(id), TopicId(7)));
        let queried = |id| {
            readers.get(ReaderKey { group: "g", topic: "t", queue_id: QueueId(id) }).queried_topic
        };
        assert_eq!((queried(last - 1), queried(last)), (Some(TopicId(7)), None));
    }
}

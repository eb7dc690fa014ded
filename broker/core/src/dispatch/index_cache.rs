//! A per-request cache of index entries for message selection.
//!
//! Selection must not read from disk, because it blocks the dispatcher's other receive requests.
//! The index entries of the newest messages are always in memory. For any other entry, selection
//! records a cache miss; the caller reads the entry on a blocking thread and selects again. For new
//! messages, which are those at or after the consumer group's cursor, the caller reads more entries
//! than it needs, and the dispatcher keeps the rest as read-ahead for later requests.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_raft_store::state::StateStore;

use raftmq_filter::Filter;
use raftmq_state as state;
use raftmq_state::{Candidate, IndexEntry, PopReader};

/// The maximum number of index entries that one selection scans, so that a rarely matching filter
/// yields to other requests.
pub(super) const SCANNED_MAX: usize = 2048;

/// Data that a selection needs from the state store.
pub(crate) enum CacheMiss {
    /// The index entry at a queue id and offset.
    Entry(QueueId, QueueOffset),
    /// The deferred messages (passed by the cursor but not delivered yet) that are queued behind a
    /// message: (queue id, message group hash, offset of that message).
    DeferredBehind(QueueId, u64, QueueOffset),
    /// A range of new messages: (queue id, offsets, number of entries in the previous read). The
    /// next read may fetch twice that number.
    New(QueueId, Range<QueueOffset>, usize),
}

/// The index entries of a range of new messages in one queue.
pub(super) struct NewEntries {
    /// The range for which `entries` is complete.
    offsets: Range<QueueOffset>,
    /// The entries, sorted by offset.
    entries: Vec<(QueueOffset, IndexEntry)>,
}

impl NewEntries {
    pub(super) fn count(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether `offset` is in the range or directly follows it.
    fn reaches(&self, offset: QueueOffset) -> bool {
        (self.offsets.start..=self.offsets.end).contains(&offset)
    }
}

/// The index entries that were read for one receive request.
#[derive(Default)]
pub(crate) struct IndexCache {
    /// Entries by (queue id, offset). `None` means that the entry does not exist.
    entries: BTreeMap<(QueueId, QueueOffset), Option<IndexEntry>>,
    /// The offsets of the deferred messages that are queued behind a message, keyed like
    /// [`CacheMiss::DeferredBehind`].
    deferred_behind: HashMap<(QueueId, u64, QueueOffset), Vec<QueueOffset>>,
    /// The entries of new messages, by queue id.
    pub(super) new: BTreeMap<QueueId, NewEntries>,
}

impl IndexCache {
    /// Returns the number of cached entries, excluding entries of new messages.
    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// Reads the cache misses of a request for `count` messages from the state store. Stops after
    /// `matches_max` entries that may match the filter, or later for new messages (see
    /// [`CacheMiss::New`]).
    pub fn read(
        store: &StateStore,
        ids: GroupTopic,
        misses: Vec<CacheMiss>,
        filter: &Filter,
        count: usize,
        matches_max: usize,
    ) -> Self {
        let mut cache = Self::default();
        let mut matches = 0;
        let mut scanned = 0;
        let mut should_stop = |entry: &IndexEntry, matches_max: usize| {
            matches += usize::from(filter.may_match(entry.tag_hash));
            scanned += 1;
            matches >= matches_max || scanned >= SCANNED_MAX
        };
        for miss in misses {
            let is_done = match miss {
                CacheMiss::Entry(queue_id, offset) => {
                    let entry = state::index_entry(store, ids.topic, queue_id, offset);
                    cache.entries.insert((queue_id, offset), entry);
                    entry.is_some_and(|entry| should_stop(&entry, matches_max))
                }
                CacheMiss::DeferredBehind(queue_id, hash, offset) => {
                    let behind = state::blocked_offsets(store, ids, queue_id, hash, offset, count);
                    for offset in &behind {
                        let entry = state::index_entry(store, ids.topic, queue_id, *offset);
                        cache.entries.insert((queue_id, *offset), entry);
                    }
                    cache.deferred_behind.insert((queue_id, hash, offset), behind);
                    false
                }
                CacheMiss::New(queue_id, Range { start, end }, last_count) => {
                    let matches_max = matches_max.max(2 * last_count);
                    let mut entries = Vec::new();
                    let mut stopped_at = None;
                    let add = |offset: QueueOffset, entry: IndexEntry| {
                        entries.push((offset, entry));
                        stopped_at = should_stop(&entry, matches_max).then_some(offset + 1);
                        stopped_at.is_none()
                    };
                    state::index_entries(store, ids.topic, queue_id, start, end, add);
                    let offsets = start..stopped_at.unwrap_or(end);
                    cache.new.insert(queue_id, NewEntries { offsets, entries });
                    stopped_at.is_some()
                }
            };
            if is_done {
                break;
            }
        }
        cache
    }

    /// Adds the result of a later read.
    pub fn extend(&mut self, next: Self) {
        self.entries.extend(next.entries);
        self.deferred_behind.extend(next.deferred_behind);
        self.new.extend(next.new);
    }

    /// Returns the candidate's index entry, or `Some(None)` if it does not exist. On a cache miss,
    /// records the miss and returns `None`.
    pub(super) fn entry(
        &self,
        misses: &mut Vec<CacheMiss>,
        candidate: &Candidate,
    ) -> Option<Option<IndexEntry>> {
        let read = || self.entries.get(&candidate.position()).copied();
        let found = candidate.entry.map(Some).or_else(read);
        if found.is_none() {
            misses.push(CacheMiss::Entry(candidate.queue_id, candidate.offset));
        }
        found
    }

    /// Returns the cached entries of new messages from `offset` on, taken from this cache or from
    /// the dispatcher's read-ahead, whichever reaches further.
    pub(super) fn new_entries<'a>(
        &'a self,
        queue_id: QueueId,
        offset: QueueOffset,
        read_ahead: Option<&'a NewEntries>,
    ) -> Option<&'a NewEntries> {
        let read = self.new.get(&queue_id).into_iter().chain(read_ahead);
        read.filter(|read| read.reaches(offset)).max_by_key(|read| read.offsets.end)
    }

    /// Returns the offsets of the deferred messages that are queued behind a message, up to the
    /// request's count. On a cache miss, records the miss and returns `None`.
    pub(super) fn deferred_behind(
        &self,
        misses: &mut Vec<CacheMiss>,
        (queue_id, offset): (QueueId, QueueOffset),
        message_group_hash: u64,
    ) -> Option<&[QueueOffset]> {
        let behind = self.deferred_behind.get(&(queue_id, message_group_hash, offset));
        if behind.is_none() {
            misses.push(CacheMiss::DeferredBehind(queue_id, message_group_hash, offset));
        }
        behind.map(Vec::as_slice)
    }
}

/// Returns the new messages of a queue in offset order, using the entries from
/// [`IndexCache::new_entries`]. Selection must stop at the first candidate without an index entry,
/// and read the entries from there on.
pub(super) fn new_candidates<'a>(
    state: PopReader<'a>,
    queue_id: QueueId,
    new: Range<QueueOffset>,
    read: Option<&'a NewEntries>,
) -> impl Iterator<Item = Candidate> {
    let (cached, cached_end) = read.map_or((&[][..], new.start), |read| {
        let first = read.entries.partition_point(|(offset, _)| *offset < new.start);
        (&read.entries[first..], read.offsets.end)
    });
    let cached = cached.iter().map(move |(offset, entry)| ((queue_id, *offset), Some(*entry)));
    state.candidates_with_entries(cached.chain(
        QueueOffset::range(cached_end..new.end).map(move |offset| ((queue_id, offset), None)),
    ))
}

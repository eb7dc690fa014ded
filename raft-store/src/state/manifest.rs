//! The segment manifest: the replicated record of where each log segment is stored.
//!
//! ```text
//!   | expired | remote | remote | lost | local | local | open segment
//!             ^ first_index()                          ^ Applied::open_segment
//! ```
//!
//! Applying an entry that seals (ends) the open segment adds a row in state `Local`. Commands move
//! it to `Remote` (in the object store), `Lost` or `Expired`, never back. The manifest also lists
//! the entry ranges whose loss an operator has accepted because no copy exists; a segment is `Lost`
//! if one range covers it completely.
//!
//! Invariant: the rows are consecutive, and end where the open segment begins.

use std::collections::BTreeMap;
use std::ops::Range;

use prost::Message;
use raftmq_proto::raftmq as wire;
pub use raftmq_proto::raftmq::SegmentRecord;
pub use raftmq_proto::raftmq::segment_record::State;

use crate::state::{Batch, StateStore};

/// The key of a row is this prefix and the index after its last entry.
const ROW: [u8; 2] = [0, 2];
/// The key of a lost range is this prefix and the index after its last entry. The value is its
/// first index.
const LOST: [u8; 2] = [0, 3];
/// The key that stores the index of the first unexpired entry.
const FIRST_INDEX: [u8; 2] = [0, 4];

fn key(prefix: [u8; 2], next_index: u64) -> Vec<u8> {
    [&prefix[..], &next_index.to_be_bytes()].concat()
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_be_bytes(*bytes.last_chunk().expect("a manifest key or value ends with an index"))
}

/// A read-only view of the manifest in a state store. Its methods may block on disk I/O.
#[derive(Clone, Copy)]
pub struct Manifest<'a>(pub(crate) &'a StateStore);

impl Manifest<'_> {
    /// Calls `visit` for each segment from the one that holds `index`, until it returns `false`.
    pub fn scan(self, index: u64, mut visit: impl FnMut(SegmentRecord) -> bool) {
        let decode = |value: &[u8]| SegmentRecord::decode(value).expect("a manifest row decodes");
        let from = key(ROW, index.saturating_add(1));
        self.0.scan(&from, &key(ROW, u64::MAX), |_, value| visit(decode(value)));
    }

    /// Returns the first segment that matches `predicate`, starting with the one that holds
    /// `index`.
    pub fn find(
        self,
        index: u64,
        predicate: impl Fn(&SegmentRecord) -> bool,
    ) -> Option<SegmentRecord> {
        let mut found = None;
        self.scan(index, |segment| {
            found = Some(segment).filter(&predicate);
            found.is_none()
        });
        found
    }

    /// Returns the sealed segment that holds the entry at `index`.
    pub fn segment(self, index: u64) -> Option<SegmentRecord> {
        self.find(index, |_| true).filter(|segment| segment.first_index <= index)
    }

    /// Returns the index range of the segment that holds `index`. The open segment is unbounded.
    pub(crate) fn segment_range(self, index: u64) -> Range<u64> {
        // Read the open segment first: if it is sealed concurrently, the lookup finds its row.
        let open = self.0.applied().open_segment.first_index;
        self.segment(index)
            .map_or(open..u64::MAX, |segment| segment.first_index..segment.next_index)
    }

    /// Returns the index of the first entry that has not expired.
    pub fn first_index(self) -> u64 {
        self.0.get(&FIRST_INDEX).map_or(0, |value| number(&value))
    }

    /// Returns the start of the first local or open segment that holds or follows `index`.
    pub fn first_local(self, index: u64) -> u64 {
        let open = self.0.applied().open_segment.first_index;
        self.find(index, |segment| segment.state() == State::Local)
            .map_or(open, |segment| segment.first_index)
    }

    /// Returns whether any segment is `Remote`. A corrupt segment stays `Local` while later ones move.
    pub fn has_remote(self) -> bool {
        self.find(0, |segment| segment.state() == State::Remote).is_some()
    }

    /// Returns the segments that are in tiered storage, oldest first.
    pub fn remote_segments(self) -> Vec<SegmentRecord> {
        let mut remote = Vec::new();
        self.scan(0, |segment| {
            remote.extend(Some(segment).filter(|segment| segment.state() == State::Remote));
            true
        });
        remote
    }

    /// Returns whether `entries` overlaps an accepted loss.
    pub(crate) fn has_loss_in(self, entries: Range<u64>) -> bool {
        self.next_lost(entries.start).is_some_and(|lost| lost.start < entries.end)
    }

    /// Returns the accepted loss that includes the entry at `index`, or else the first later one.
    pub fn next_lost(self, index: u64) -> Option<Range<u64>> {
        let mut found = None;
        self.0.scan(&key(LOST, index.saturating_add(1)), &key(LOST, u64::MAX), |key, value| {
            found = Some(number(value)..number(key));
            false
        });
        found
    }
}

/// A manifest change that is buffered in a [`Batch`] until the batch is written.
pub(crate) enum Change {
    /// Adds or replaces a row.
    Put(SegmentRecord),
    Update(wire::UpdateManifest),
    MarkLost(Range<u64>),
}

/// Turns the `changes` of one entry into writes. A later change sees the rows of an earlier one.
pub(crate) fn write(manifest: Manifest<'_>, changes: Vec<Change>, batch: &mut Batch) {
    let mut editor = Editor { manifest, rows: BTreeMap::new(), lost: Vec::new() };
    for change in changes {
        match change {
            Change::Put(segment) => editor.put(segment),
            Change::Update(update) => {
                editor.mark_uploaded(update.uploaded);
                editor.expire(update.expire_before, update.forget_before, batch);
            }
            Change::MarkLost(range) => editor.mark_lost(range, batch),
        }
    }
    for (next_index, row) in editor.rows {
        match row {
            Some(segment) => batch.put(&key(ROW, next_index), &segment.encode_to_vec()),
            None => batch.delete(&key(ROW, next_index)),
        }
    }
}

struct Editor<'a> {
    manifest: Manifest<'a>,
    /// The rows that this entry changes, by the index after their last entry. `None` deletes a row.
    rows: BTreeMap<u64, Option<SegmentRecord>>,
    /// The lost ranges that this entry has written, which the store does not have yet.
    lost: Vec<Range<u64>>,
}

impl Editor<'_> {
    fn put(&mut self, segment: SegmentRecord) {
        assert!(segment.first_index < segment.next_index, "the segment {segment:?} is empty");
        self.rows.insert(segment.next_index, Some(segment));
    }

    /// Returns the segments that lie completely within `range`.
    fn within(&self, range: Range<u64>) -> Vec<SegmentRecord> {
        let mut rows = self.rows.clone();
        self.manifest.scan(range.start, |segment| {
            let continues = segment.next_index < range.end;
            rows.entry(segment.next_index).or_insert(Some(segment));
            continues
        });
        let rows = rows.into_values().flatten();
        rows.filter(|row| range.start <= row.first_index && row.next_index <= range.end).collect()
    }

    fn mark_uploaded(&mut self, objects: Vec<wire::StoredObject>) {
        let (Some(first), Some(last)) = (objects.first(), objects.last()) else { return };
        let range = first.first_index..last.next_index;
        let Some(segment) = self.within(range.clone()).pop() else { return };
        // The segment may have expired during the upload.
        let is_needed = matches!(segment.state(), State::Local | State::Remote);
        if is_needed && (segment.first_index..segment.next_index) == range {
            self.put(SegmentRecord { state: State::Remote.into(), objects, ..segment });
        }
    }

    fn expire(&mut self, expire_before: u64, forget_before: u64, batch: &mut Batch) {
        let start = if forget_before == 0 { self.manifest.first_index() } else { 0 };
        for segment in self.within(start..expire_before.max(forget_before)) {
            if segment.state() != State::Expired {
                if segment.next_index > expire_before {
                    break;
                }
                batch.put(&FIRST_INDEX, &segment.next_index.to_be_bytes());
            }
            if segment.objects.is_empty() || segment.next_index <= forget_before {
                let lost = self.manifest.next_lost(0);
                if lost.is_some_and(|lost| lost.end <= segment.next_index) {
                    batch.delete_range(&key(LOST, 0), &key(LOST, segment.next_index + 1));
                }
                self.rows.insert(segment.next_index, None);
            } else if segment.state() != State::Expired {
                self.put(SegmentRecord { state: State::Expired.into(), ..segment });
            }
        }
    }

    fn mark_lost(&mut self, mut range: Range<u64>, batch: &mut Batch) {
        // Merge ranges that overlap or touch, so that each index lies in at most one stored range.
        let Range { start, end } = range;
        let first = self.manifest.next_lost(start.saturating_sub(1));
        let stored = std::iter::successors(first, |lost| self.manifest.next_lost(lost.end));
        let written = self.lost.extract_if(.., |lost| lost.start <= end && start <= lost.end);
        for existing in stored.take_while(|lost| lost.start <= end).chain(written) {
            batch.delete(&key(LOST, existing.end));
            range = range.start.min(existing.start)..range.end.max(existing.end);
        }
        self.lost.push(range.clone());
        batch.put(&key(LOST, range.end), &range.start.to_be_bytes());
        for segment in self.within(range) {
            if segment.state() != State::Expired {
                self.put(SegmentRecord { state: State::Lost.into(), ..segment });
            }
        }
    }
}

#[cfg(not(feature = "simulation"))]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit_log::LogPosition;

    /// Returns a store with four local segments of ten entries each.
    fn open(directory: &tempfile::TempDir) -> StateStore {
        let store = StateStore::open(directory.path()).unwrap();
        for index in [9, 19, 29, 39] {
            let mut batch = store.batch(0);
            batch.open_segment = store.applied().open_segment;
            batch.add_entry(index, 100, Some(index));
            store.write(batch, LogPosition { term: 1, index }).unwrap();
        }
        store
    }

    fn change(store: &StateStore, edit: impl FnOnce(&mut Batch)) -> Vec<(u64, State)> {
        let mut batch = store.batch(0);
        let mut rows = Vec::new();
        batch.open_segment = store.applied().open_segment;
        edit(&mut batch);
        store.write(batch, LogPosition { term: 1, index: 40 }).unwrap();
        store.manifest().scan(0, |segment| {
            rows.push((segment.first_index, segment.state()));
            true
        });
        rows
    }

    fn upload(first_index: u64, next_index: u64) -> wire::UpdateManifest {
        let object = wire::StoredObject { group_id: 1, first_index, next_index, bytes: 100 };
        wire::UpdateManifest { uploaded: vec![object], ..Default::default() }
    }

    #[test]
    fn an_expired_segment_stays_listed_until_its_objects_are_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory);
        let rows = change(&store, |batch| {
            batch.update_manifest(upload(0, 10));
            batch.update_manifest(wire::UpdateManifest { expire_before: 25, ..Default::default() });
            // The next two uploads are ignored: an expired segment, and half a segment.
            batch.update_manifest(upload(10, 20));
            batch.update_manifest(upload(20, 25));
        });
        assert_eq!(rows, [(0, State::Expired), (20, State::Local), (30, State::Local)]);
        assert_eq!(store.manifest().first_index(), 20);
        let forget = wire::UpdateManifest { forget_before: 40, ..Default::default() };
        let rows = change(&store, |batch| batch.update_manifest(forget));
        assert_eq!(rows, [(20, State::Local), (30, State::Local)]);
    }

    #[test]
    fn adjacent_losses_merge_and_a_covered_segment_is_lost() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory);
        change(&store, |batch| batch.mark_entries_lost(8..15));
        let rows = change(&store, |batch| batch.mark_entries_lost(15..21));
        assert_eq!(rows[..3], [(0, State::Local), (10, State::Lost), (20, State::Local)]);
        assert_eq!(store.manifest().next_lost(9), Some(8..21));
        assert_eq!(store.manifest().next_lost(21), None);
        assert_eq!(store.manifest().segment_range(41), 40..u64::MAX);
    }

    #[test]
    fn losses_on_both_sides_of_an_earlier_loss_are_merged() {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory);
        change(&store, |batch| batch.mark_entries_lost(10..12));
        change(&store, |batch| {
            batch.mark_entries_lost(8..10);
            batch.mark_entries_lost(12..14);
        });
        assert_eq!(store.manifest().next_lost(0), Some(8..14));
    }
}

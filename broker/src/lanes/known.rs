//! Index entries for a choice of messages. Other receives of its lane wait for it, and so it reads nothing.
//!
//! Those of the newest messages are in memory. What else a choice lacks it notes: that is read on a thread that may
//! wait for the disk, and then the choice begins again. Of new messages more are read than one receive takes: the lane
//! keeps the rest for the next receives.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::ops::Range;

use raftmq_raft_store::state::StateStore;

use super::filter::Filter;
use super::select::SCANNED_MAX;
use crate::state;
use crate::state::Candidate;
use crate::state::IndexEntry;
use crate::state::Receivable;

/// What a choice lacks.
pub(crate) enum Unread {
    /// The index entry at a queue id and offset.
    Entry(u32, u64),
    /// What is held behind a message: queue id, hash of the message group, offset of the message.
    Behind(u32, u64, u64),
    /// New messages of a queue, and how many index entries the last read of them found: this one may find twice as many.
    New(u32, Range<u64>, usize),
}

/// Index entries of new messages of a queue.
pub(super) struct NewEntries {
    /// Offsets of which all are known.
    offsets: Range<u64>,
    /// By offset, in order.
    entries: Vec<(u64, IndexEntry)>,
}

impl NewEntries {
    /// How many there are.
    pub(super) fn count(&self) -> usize {
        self.entries.len()
    }

    /// Whether the message at `offset` is one of them, or the next one.
    fn reaches(&self, offset: u64) -> bool {
        (self.offsets.start..=self.offsets.end).contains(&offset)
    }
}

/// What was read for one receive.
#[derive(Default)]
pub(crate) struct Known {
    /// By queue id and offset; `None`: no such entry exists.
    entries: BTreeMap<(u32, u64), Option<IndexEntry>>,
    /// Offsets of what is held behind a message, by what names that in [`Unread::Behind`].
    behind: HashMap<(u32, u64, u64), Vec<u64>>,
    /// By queue id.
    pub(super) new: BTreeMap<u32, NewEntries>,
}

impl Known {
    /// How many index entries were read, other than those of new messages.
    pub(crate) fn count(&self) -> usize {
        self.entries.len()
    }

    /// Reads what a receive of `count` messages lacks, and no more than may be enough: `wanted_max` messages that it may
    /// want, more if they are new (see [`Unread::New`]). `ids` are those of group and topic.
    pub(crate) fn read(
        store: &StateStore,
        ids: (u32, u32),
        unread: Vec<Unread>,
        filter: &Filter,
        count: usize,
        wanted_max: usize,
    ) -> Self {
        let (mut known, mut wanted, mut looked_at) = (Self::default(), 0, 0);
        let mut is_enough = |entry: &IndexEntry, wanted_max: usize| {
            wanted += usize::from(filter.may_match(entry.tag_hash));
            looked_at += 1;
            wanted >= wanted_max || looked_at >= SCANNED_MAX
        };
        for part in unread {
            let ends = match part {
                Unread::Entry(queue_id, offset) => {
                    let entry = state::index_entry(store, ids.1, queue_id, offset);
                    known.entries.insert((queue_id, offset), entry);
                    entry.is_some_and(|entry| is_enough(&entry, wanted_max))
                }
                Unread::Behind(queue_id, message_group_hash, offset) => {
                    let behind =
                        state::held_behind(store, ids, queue_id, message_group_hash, offset, count);
                    for offset in &behind {
                        let entry = state::index_entry(store, ids.1, queue_id, *offset);
                        known.entries.insert((queue_id, *offset), entry);
                    }
                    known.behind.insert((queue_id, message_group_hash, offset), behind);
                    false
                }
                Unread::New(queue_id, mut offsets, last_count) => {
                    let wanted_max = wanted_max.max(2 * last_count);
                    let (mut entries, mut end) = (Vec::new(), None);
                    let add = |offset: u64, entry: IndexEntry| {
                        entries.push((offset, entry));
                        end = is_enough(&entry, wanted_max).then_some(offset + 1);
                        end.is_none()
                    };
                    state::index_entries(store, ids.1, queue_id, offsets.start, offsets.end, add);
                    offsets.end = end.unwrap_or(offsets.end);
                    known.new.insert(queue_id, NewEntries { offsets, entries });
                    end.is_some()
                }
            };
            if ends {
                break;
            }
        }
        known
    }

    /// Adds what was read next.
    pub(crate) fn extend(&mut self, next: Self) {
        self.entries.extend(next.entries);
        self.behind.extend(next.behind);
        self.new.extend(next.new);
    }

    /// `Some(None)`: there is no index entry. `None`: it has to be read first, and is noted for that.
    pub(super) fn entry(
        &self,
        unread: &mut Vec<Unread>,
        candidate: &Candidate,
    ) -> Option<Option<IndexEntry>> {
        let read = || self.entries.get(&candidate.position()).copied();
        let found = candidate.entry.map(Some).or_else(read);
        if found.is_none() {
            unread.push(Unread::Entry(candidate.queue_id, candidate.offset));
        }
        found
    }

    /// What was read of new messages of a queue from `offset` on: for this receive, or `ahead` by an earlier one.
    pub(super) fn read_entries<'a>(
        &'a self,
        queue_id: u32,
        offset: u64,
        ahead: Option<&'a NewEntries>,
    ) -> Option<&'a NewEntries> {
        let read = self.new.get(&queue_id).into_iter().chain(ahead);
        read.filter(|read| read.reaches(offset)).max_by_key(|read| read.offsets.end)
    }

    /// Offsets of what is held behind a message, as far as one receive may take it. `None`: see [`Self::entry`].
    pub(super) fn held_behind(
        &self,
        unread: &mut Vec<Unread>,
        (queue_id, offset): (u32, u64),
        message_group_hash: u64,
    ) -> Option<&[u64]> {
        let behind = self.behind.get(&(queue_id, message_group_hash, offset));
        if behind.is_none() {
            unread.push(Unread::Behind(queue_id, message_group_hash, offset));
        }
        behind.map(Vec::as_slice)
    }
}

/// New messages of a queue, in order; `read` is from [`Known::read_entries`]. One without an index entry is the last that can
/// be chosen: it and those after it have to be read first.
pub(super) fn new_candidates<'a>(
    state: Receivable<'a>,
    queue_id: u32,
    new: Range<u64>,
    read: Option<&'a NewEntries>,
) -> impl Iterator<Item = Candidate> {
    let (known, until) = read.map_or((&[][..], new.start), |read| {
        let first = read.entries.partition_point(|(offset, _)| *offset < new.start);
        (&read.entries[first..], read.offsets.end)
    });
    let known = known.iter().map(move |(offset, entry)| ((queue_id, *offset), Some(*entry)));
    state.candidates_with(
        known.chain((until..new.end).map(move |offset| ((queue_id, offset), None))),
    )
}

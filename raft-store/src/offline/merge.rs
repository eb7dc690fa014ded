//! Merges several copies of a log into one, entry by entry.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use raftmq_env::fs;

use crate::commit_log::format::{Frame, SegmentHeader};
use crate::commit_log::{
    CORRUPT_COPY_EXTENSION, LogPosition, StagedSegment, format, inspect, segment,
};
use crate::objects::ObjectStore;
use crate::segments::{Frames, Throttle};

/// A range of the log in a segment file or in the object store. The `u64` is its first log index.
#[derive(Clone)]
pub(super) enum Part {
    Segment(u64, PathBuf),
    Object(u64, Arc<ObjectStore>, String),
}

impl Part {
    fn first_index(&self) -> u64 {
        let (Self::Segment(first_index, _) | Self::Object(first_index, ..)) = self;
        *first_index
    }

    /// Returns the intact entries, or none if the file is missing.
    async fn read(&self) -> io::Result<Frames> {
        let read = match self {
            // Crash recovery truncates a corrupt segment but keeps a full copy, so read both.
            Self::Segment(_, path) => segment::salvage(path).map(|mut frames| {
                let next = frames.last().map_or(0, |(last, _)| last.index + 1);
                let whole = segment::salvage(&path.with_extension(CORRUPT_COPY_EXTENSION))
                    .unwrap_or_default();
                frames.extend(whole.into_iter().filter(|(frame, _)| frame.index >= next));
                frames
            }),
            Self::Object(first_index, store, name) => {
                store.read(name).await.map(|bytes| format::salvage(&bytes.into(), *first_index))
            }
        };
        let frames = match read {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read?,
        };
        Ok(frames.into_iter().filter(|(frame, _)| !frame.is_placeholder()).collect())
    }
}

/// One copy of the log, which may have gaps.
pub(super) struct Source {
    parts: VecDeque<Part>,
    /// The remaining entries of the most recently read part.
    frames: VecDeque<(Frame, Bytes)>,
    /// The entries before this index are committed. A node's log may end with uncommitted ones.
    pub(super) committed_before: u64,
    /// The last intact entry, set by [`Merge::new`].
    last: Option<LogPosition>,
}

impl Source {
    pub(super) fn committed(parts: VecDeque<Part>) -> Self {
        Self { parts, frames: VecDeque::new(), committed_before: u64::MAX, last: None }
    }

    /// Creates a source from the log `directory`, ignoring segments of another node or group.
    pub(super) fn from_directory(directory: &Path, committed_before: u64) -> io::Result<Self> {
        let files = inspect::own_files(directory)?;
        let parts = files.into_iter().map(|(first, path)| Part::Segment(first, path));
        Ok(Self { committed_before, ..Self::committed(parts.collect()) })
    }

    pub(super) fn first_index(&self) -> Option<u64> {
        self.parts.front().map(Part::first_index)
    }

    /// Reads the position of the last intact entry.
    async fn last(&self) -> io::Result<Option<LogPosition>> {
        for part in self.parts.iter().rev() {
            if let Some((last, _)) = part.read().await?.pop() {
                return Ok(Some(last.position()));
            }
        }
        Ok(None)
    }

    /// Returns whether this source's next entry also belongs to the most up-to-date log, whose next
    /// and last intact entries have `next_term` and `end_term`. Two logs with entries of one term
    /// match up to the earlier of them (Log Matching Property, Raft thesis, section 3.5).
    fn agrees_with(&self, next_term: u64, end_term: u64) -> bool {
        self.last.is_some_and(|last| last.term == end_term)
            || self.frames.binary_search_by_key(&next_term, |(frame, _)| frame.term).is_ok()
    }

    /// Advances to the first entry at or after `index`. Returns the number of bytes read.
    async fn seek(&mut self, index: u64) -> io::Result<u64> {
        let mut bytes = 0;
        loop {
            while self.frames.pop_front_if(|(frame, _)| frame.index < index).is_some() {}
            if !self.frames.is_empty() {
                return Ok(bytes);
            }
            let Some(part) = self.parts.pop_front() else { return Ok(bytes) };
            if self.parts.front().is_none_or(|next| next.first_index() > index) {
                self.frames = part.read().await?.into();
                bytes += self.frames.iter().map(|(_, raw)| raw.len() as u64).sum::<u64>();
            }
        }
    }
}

/// An iterator over the entries that any source has intact.
///
/// Sources differ only in uncommitted entries. As in an election, the most up-to-date log wins
/// (Raft thesis, section 3.6.1), and the other sources fill its gaps.
pub(super) struct Merge {
    /// The sources, most up-to-date first.
    sources: Vec<Source>,
    /// The index of the next entry, and its minimum term.
    next: LogPosition,
    throttle: Throttle,
    bytes_read: Arc<AtomicU64>,
}

impl Merge {
    pub(super) async fn new(
        mut sources: Vec<Source>,
        index: u64,
        throttle: Throttle,
        bytes_read: Arc<AtomicU64>,
    ) -> io::Result<Self> {
        for source in &mut sources {
            source.last = source.last().await?;
        }
        sources.sort_by_key(|source| std::cmp::Reverse(source.last));
        Ok(Self { sources, next: LogPosition { term: 0, index }, throttle, bytes_read })
    }

    /// Returns the next entry, skipping gaps. `applied_term` is the term of the last applied entry.
    /// If every log ends in an earlier term, all are stale, so only committed entries are used.
    pub(super) async fn next(&mut self, applied_term: u64) -> io::Result<Option<(Frame, Bytes)>> {
        loop {
            for source in &mut self.sources {
                let bytes = source.seek(self.next.index).await?;
                if bytes > 0 {
                    self.bytes_read.fetch_add(bytes, Ordering::Relaxed);
                    self.throttle.acquire(bytes).await;
                }
            }
            let authoritative =
                self.sources.first().and_then(|source| source.last.zip(source.frames.front()));
            let Some((end, (next, _))) = authoritative else { return Ok(None) };
            let heads =
                self.sources.iter().filter_map(|source| Some((source, source.frames.front()?)));
            let index = heads.clone().map(|(_, (frame, _))| frame.index).fold(next.index, u64::min);
            self.next.index = index + 1;
            for (source, entry @ (frame, _)) in heads.filter(|(_, head)| head.0.index == index) {
                let agrees = end.term >= applied_term && source.agrees_with(next.term, end.term);
                // Reject older terms even if committed: a disk that ignores flushes can lose committed entries.
                if frame.term >= self.next.term && (index < source.committed_before || agrees) {
                    self.next.term = frame.term;
                    return Ok(Some(entry.clone()));
                }
            }
        }
    }
}

/// Writes merged entries to segment files, filling gaps within a segment with placeholders (empty
/// frames).
pub(super) struct LogWriter {
    directory: PathBuf,
    group_id: u64,
    is_dry_run: bool,
    /// The file being written and the index range of its segment.
    open: Option<(StagedSegment, Range<u64>)>,
}

impl LogWriter {
    pub(super) fn new(directory: PathBuf, group_id: u64, is_dry_run: bool) -> Self {
        Self { directory, group_id, is_dry_run, open: None }
    }

    /// Appends `entry` to the segment with the index range `entries`.
    pub(super) fn append(&mut self, entry: (Frame, Bytes), entries: Range<u64>) -> io::Result<()> {
        if self.is_dry_run {
            return Ok(());
        }
        if let Some((file, last)) = self.open.take_if(|(_, open)| open.start != entries.start) {
            file.fill_placeholders(last.end.min(entries.start), last.end)?;
            file.finish()?;
        }
        let first_index = entries.start;
        let group_id = self.group_id;
        let header = SegmentHeader { first_index, group_id, ..SegmentHeader::default() };
        let (file, _) = match &mut self.open {
            Some(open) => open,
            none => none.insert((StagedSegment::create(&self.directory, header)?, entries.clone())),
        };
        file.fill_placeholders(entry.0.index, entries.end)?;
        file.append(&[entry])
    }

    /// Finishes the last file and deletes every file whose first index is not `wanted`.
    pub(super) fn finish(self, wanted: impl Fn(u64) -> bool) -> io::Result<()> {
        self.open.map(|(file, _)| file.finish()).transpose()?;
        let files = segment::files(&self.directory)?.into_iter();
        files.filter(|(first, _)| !wanted(*first)).try_for_each(|(_, path)| fs::remove_file(path))
    }
}

#[cfg(not(feature = "simulation"))]
#[cfg(test)]
mod tests {
    use super::*;
    use crate::commit_log::format::FrameKind;

    /// Merges logs given as the terms of their entries, where 0 is a corrupt or missing entry.
    async fn merged(logs: &[&[u64]]) -> Vec<u64> {
        merged_with_states(logs, 0, 0).await
    }

    /// Like [`merged`], but each node has applied the entries before `committed_before`, and the
    /// last entry applied on any node has the term `applied_term`.
    async fn merged_with_states(
        logs: &[&[u64]],
        committed_before: u64,
        applied_term: u64,
    ) -> Vec<u64> {
        let directory = tempfile::tempdir().unwrap();
        let store = Arc::new(ObjectStore::open(directory.path().to_str().unwrap()).unwrap());
        let mut sources = Vec::new();
        for (number, terms) in logs.iter().enumerate() {
            let frames = terms.iter().zip(0..).map(|(term, index)| {
                let mut frame =
                    format::encode_frame(*term, index, FrameKind::Normal, b"entry").to_vec();
                // Corrupt the length field, which forces a search for the next frame.
                frame[8] ^= u8::from(*term == 0);
                frame
            });
            store.write(&number.to_string(), &frames.collect::<Vec<_>>().concat()).await.unwrap();
            let parts = [Part::Object(0, store.clone(), number.to_string())].into();
            sources.push(Source { committed_before, ..Source::committed(parts) });
        }
        let mut merge =
            Merge::new(sources, 0, Throttle::new(Arc::default()), Arc::default()).await.unwrap();
        let mut terms = Vec::new();
        while let Some((frame, _)) = merge.next(applied_term).await.unwrap() {
            terms.resize(frame.index as usize, 0);
            terms.push(frame.term);
        }
        terms
    }

    #[tokio::test]
    async fn one_corrupt_entry_loses_one_entry() {
        assert_eq!(merged(&[&[1, 0, 1, 1]]).await, [1, 0, 1, 1]);
    }

    #[tokio::test]
    async fn intact_entries_of_corrupt_copies_are_merged() {
        assert_eq!(merged(&[&[1, 0, 1, 2, 0], &[0, 1, 0, 2, 3]]).await, [1, 1, 1, 2, 3]);
    }

    #[tokio::test]
    async fn possibly_uncommitted_entry_is_not_used_to_fill_a_gap() {
        assert_eq!(merged(&[&[1, 1, 1], &[1, 0, 2]]).await, [1, 0, 2]);
    }

    #[tokio::test]
    async fn applied_entries_of_a_stale_log_fill_a_gap() {
        assert_eq!(merged_with_states(&[&[1, 1, 1], &[0, 0, 0, 2]], 2, 1).await, [1, 1, 0, 2]);
    }

    #[tokio::test]
    async fn unapplied_entries_are_discarded_if_the_state_has_a_later_term() {
        assert_eq!(merged_with_states(&[&[1, 1, 1, 1]], 2, 2).await, [1, 1]);
    }

    #[tokio::test]
    async fn applied_entry_that_a_later_term_replaced_does_not_fill_a_gap() {
        assert_eq!(merged_with_states(&[&[1, 1, 1, 1], &[1, 2, 0, 2]], 4, 2).await, [1, 2, 0, 2]);
    }

    #[tokio::test]
    async fn uncommitted_tail_of_a_stale_log_is_discarded() {
        assert_eq!(merged(&[&[1, 1, 1, 1, 1, 1], &[1, 2, 0, 2]]).await, [1, 2, 0, 2]);
    }
}

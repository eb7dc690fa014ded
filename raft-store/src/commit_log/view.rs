//! The in-memory state of the log that readers see: the segment list and the newest entries.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::LogPosition;
use super::meta::Meta;
use super::segment::{FileUsers, Segment};

/// The size limit of `View::tail`, the cache that serves replication and reads of recent entries.
const TAIL_BYTES_MAX: usize = 8 << 20;

#[derive(Default)]
pub(super) struct View {
    /// The closed segments, keyed by first index. A segment ends where the next one starts, or
    /// earlier if the log has a gap.
    pub(super) closed: BTreeMap<u64, ClosedFile>,
    /// The segment that accepts appends. It is created on demand.
    pub(super) active: Option<Arc<Segment>>,
    /// The newest frames, consecutive up to the last entry.
    pub(super) tail: VecDeque<TailFrame>,
    pub(super) tail_bytes: usize,
    pub(super) last: Option<LogPosition>,
    pub(super) meta: Meta,
}

/// The file of a closed segment.
#[derive(Default)]
pub(super) struct ClosedFile {
    pub(super) bytes: u64,
    pub(super) users: FileUsers,
}

pub(super) struct TailFrame {
    pub(super) position: LogPosition,
    pub(super) bytes: Bytes,
}

impl View {
    pub(super) fn push(&mut self, position: LogPosition, bytes: Bytes) {
        if let Some(newest) = self.tail.back() {
            assert_eq!(
                position.index,
                newest.position.index + 1,
                "cached entries must be consecutive"
            );
        }
        self.tail_bytes += bytes.len();
        self.tail.push_back(TailFrame { position, bytes });
        self.last = Some(position);
    }

    /// Evicts the oldest frames above the size limit, except unwritten ones (from `written_next`).
    pub(super) fn trim_tail(&mut self, written_next: u64) {
        while self.tail_bytes > TAIL_BYTES_MAX
            && let Some(frame) = self.tail.pop_front_if(|frame| frame.position.index < written_next)
        {
            self.tail_bytes -= frame.bytes.len();
        }
    }

    pub(super) fn tail_frame(&self, index: u64) -> Option<&TailFrame> {
        let first = self.tail.front()?.position.index;
        self.tail.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    pub(super) fn active_segment(&self) -> Option<u64> {
        self.active.as_ref().map(|active| active.first_index)
    }

    /// Returns the first index of the first segment that starts after `index`.
    pub(super) fn file_after(&self, index: u64) -> Option<u64> {
        let closed = self.closed.range(index + 1..).next().map(|(first, _)| *first);
        closed.or(self.active_segment().filter(|first| *first > index))
    }

    pub(super) fn newest_segment(&self) -> Option<u64> {
        self.active_segment().or(self.closed.keys().next_back().copied())
    }

    /// Returns the index after the last entry.
    pub(super) fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// Returns the index after the last entry of the closed segments.
    fn closed_end(&self) -> u64 {
        self.active_segment().unwrap_or_else(|| self.next_index())
    }

    pub(super) fn closed_range_of(&self, index: u64) -> Option<Range<u64>> {
        let (first, _) = self.closed.range(..=index).next_back()?;
        let next = self.closed.range(index + 1..).next().map(|(next, _)| *next);
        Some(*first..next.unwrap_or_else(|| self.closed_end()))
            .filter(|range| range.contains(&index))
    }

    pub(super) fn closed_ranges(&self) -> impl Iterator<Item = Range<u64>> {
        let ends = self.closed.keys().skip(1).copied().chain([self.closed_end()]);
        self.closed.keys().zip(ends).map(|(first, end)| *first..end)
    }
}

//! The log as readers see it: which segments there are, and the newest entries.

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::LogPosition;
use super::meta::Meta;
use super::segment::Segment;

/// Recent frames kept in memory for replication and fresh reads. An idle node keeps them, too.
const TAIL_BYTES_MAX: usize = 8 << 20;

/// The log as readers see it.
pub(super) struct View {
    /// The size in bytes of each closed file, by first index. A file ends where the next one
    /// begins, or earlier if the log has a gap.
    pub(super) closed: BTreeMap<u64, u64>,
    /// Takes the next frames. `None` until there is one.
    pub(super) active: Option<Arc<Segment>>,
    /// The newest frames, consecutive, ending with the last entry.
    pub(super) tail: VecDeque<TailFrame>,
    pub(super) tail_bytes: usize,
    pub(super) last: Option<LogPosition>,
    pub(super) meta: Meta,
}

pub(super) struct TailFrame {
    pub(super) position: LogPosition,
    pub(super) bytes: Bytes,
}

impl View {
    pub(super) fn push(&mut self, position: LogPosition, bytes: Bytes) {
        self.tail_bytes += bytes.len();
        self.tail.push_back(TailFrame { position, bytes });
        self.last = Some(position);
    }

    /// Forgets the oldest frames beyond the limit, never one that is not in a file yet.
    pub(super) fn trim_tail(&mut self, written_next: u64) {
        while self.tail_bytes > TAIL_BYTES_MAX {
            match self.tail.front() {
                Some(frame) if frame.position.index < written_next => {
                    self.tail_bytes -= frame.bytes.len();
                    self.tail.pop_front();
                }
                _ => return,
            }
        }
    }

    pub(super) fn tail_frame(&self, index: u64) -> Option<&TailFrame> {
        let first = self.tail.front()?.position.index;
        self.tail.get(usize::try_from(index.checked_sub(first)?).ok()?)
    }

    pub(super) fn first_segment(&self) -> Option<u64> {
        let active = self.active.as_ref().map(|active| active.first_index);
        self.closed.keys().next().copied().or(active)
    }

    /// Returns the first index of the first file that begins after `index`.
    pub(super) fn file_after(&self, index: u64) -> Option<u64> {
        let active = self.active.as_ref().map(|active| active.first_index);
        let closed = self.closed.range(index + 1..).next().map(|(first, _)| *first);
        closed.or(active.filter(|first| *first > index))
    }

    pub(super) fn newest_segment(&self) -> Option<u64> {
        let active = self.active.as_ref().map(|active| active.first_index);
        active.or(self.closed.keys().next_back().copied())
    }

    /// Index after the last entry.
    pub(super) fn next_index(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// Index after the last entry of the closed segments.
    fn closed_end(&self) -> u64 {
        self.active.as_ref().map_or_else(|| self.next_index(), |active| active.first_index)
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

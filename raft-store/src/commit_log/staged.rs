//! Segment files that are written outside the live log: to replace a missing or corrupt segment
//! (repair), or to build a new group from the data of a stopped one (offline recovery).

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raftmq_env::fs::FileExt;

use super::format::{Frame, SegmentHeader};
use super::segment::Segment;

/// A segment file that is being written. It has no footer until it is finished.
pub(crate) struct StagedSegment(Segment, SegmentHeader);

impl StagedSegment {
    /// Creates the file in `directory`, overwriting any file with the same first index.
    pub(crate) fn create(directory: &Path, header: SegmentHeader) -> io::Result<Self> {
        Segment::create(directory, header).map(|segment| Self(segment, header))
    }

    pub(crate) fn append(&self, frames: &[(Frame, Bytes)]) -> io::Result<()> {
        let frames = frames.iter().map(|(frame, raw)| (frame.position(), raw.clone()));
        self.0.append(&frames.collect::<Vec<_>>())
    }

    /// Appends placeholders (empty frames for missing entries) up to `end` (exclusive). The
    /// placeholder at index `segment_end - 1`, if any, is marked as the segment's last entry.
    pub(crate) fn fill_placeholders(&self, end: u64, segment_end: u64) -> io::Result<()> {
        let placeholder = |index| Frame::placeholder(index, index + 1 == segment_end);
        (self.0.next_index()..end).try_for_each(|index| self.append(&[placeholder(index)]))
    }

    /// Records the first missing entry in the header, so that the repair resumes after a restart.
    pub(crate) fn mark_incomplete(&self, first_missing: u64) -> io::Result<()> {
        let header = SegmentHeader { first_missing: Some(first_missing), ..self.1 };
        self.0.file.write_all_at(&header.encode(), 0)
    }

    /// Writes the footer, syncs the file and returns its path.
    pub(crate) fn finish(self) -> io::Result<PathBuf> {
        self.0.close()?;
        self.0.file.sync_all()?;
        Ok(self.0.path)
    }
}

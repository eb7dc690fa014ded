//! The read path of the commit log: the in-memory tail first, then the segment files.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::format::{FrameError, Frames};
use super::segment::{ReadError, Segment};
use super::{CommitLog, LogPosition, Shared, format, recovery, segment};

/// A segment and the index range that it should cover.
type SegmentWithRange = (Range<u64>, Arc<Segment>);

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// The read uses only open files and the page cache, so it can run on any thread.
    Resident,
    Blocking,
}

impl CommitLog {
    /// Returns the encoded frame at `index`. This may block on disk I/O.
    pub fn read(&self, index: u64) -> Result<Bytes, ReadError> {
        if let Some(frame) = self.read_cached(index) {
            return Ok(frame);
        }
        if index >= self.next_index() {
            return Err(ReadError::Absent { index });
        }
        let frames = self.read_file(index, index + 1, 0)?;
        frames.into_iter().next().map(|(_, raw)| detach(raw)).ok_or(ReadError::Absent { index })
    }

    /// Returns the frames for as many of the ascending `indexes` as one file read covers. It stops
    /// before an unreadable frame, for which [`Self::read`] reports the error.
    pub(crate) fn read_batch(&self, indexes: &[u64]) -> Vec<Bytes> {
        let segment = indexes.first().and_then(|first| self.shared.segment_of(*first).ok()?);
        let frames = segment.map(|(_, segment)| segment.read_batch(indexes));
        frames.into_iter().flatten().map(detach).collect()
    }

    /// Reads a part of the file that holds the entry at `index`; see [`Segment::read_part`].
    pub(crate) fn read_part(
        &self,
        index: u64,
        frame_offset: u32,
        part: Range<u64>,
        access: Access,
        is_intact: &dyn Fn(&[u8]) -> bool,
    ) -> Option<Bytes> {
        let (_, segment) = self.shared.find_segment(index, access).ok()??;
        segment.read_part(index, frame_offset, part, access, is_intact)
    }

    /// Returns the encoded frame at `index` if it is in the in-memory tail.
    pub(crate) fn read_cached(&self, index: u64) -> Option<Bytes> {
        self.shared.view.read().tail_frame(index).map(|frame| frame.bytes.clone())
    }

    /// Returns the consecutive frames in `start..end`. It stops after about `bytes_max`, at the end
    /// of the log, or before an unreadable frame.
    ///
    /// # Errors
    /// Returns a [`ReadError`] if `start` is before the end of the log but cannot be read.
    pub fn read_range(&self, start: u64, end: u64, bytes_max: usize) -> Result<Frames, ReadError> {
        let mut frames = Vec::new();
        let mut bytes = 0;
        let mut next = start;
        let end = end.min(self.next_index());
        while next < end && (bytes < bytes_max || frames.is_empty()) {
            let budget = bytes_max.saturating_sub(bytes).max(1);
            let mut more = self.read_tail(next, end, budget)?;
            if more.is_empty() {
                more = match self.read_file(next, end, budget) {
                    // Return the intact frames now; the next read reports the error.
                    Err(_) if !frames.is_empty() => break,
                    more => more?,
                };
            }
            next += more.len() as u64;
            bytes += more.iter().map(|(_, raw)| raw.len()).sum::<usize>();
            frames.extend(more);
        }
        Ok(frames)
    }

    /// Like [`Self::read_range`], but reads files on the blocking thread pool.
    pub(crate) async fn fetch_range(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Frames, ReadError> {
        let frames = self.read_tail(start, end, bytes_max)?;
        if !frames.is_empty() || start >= end.min(self.next_index()) {
            return Ok(frames);
        }
        let log = self.clone();
        let read = raftmq_env::task::spawn_blocking(move || log.read_range(start, end, bytes_max));
        read.await.map_err(io::Error::other)?
    }

    /// Reads a range from the in-memory tail. Returns no frames if `start` is not cached.
    fn read_tail(&self, start: u64, end: u64, bytes_max: usize) -> io::Result<Frames> {
        let mut frames = Vec::new();
        let mut bytes = 0;
        let view = self.shared.view.read();
        for frame in (start..end).map_while(|index| view.tail_frame(index)) {
            if bytes >= bytes_max && !frames.is_empty() {
                break;
            }
            bytes += frame.bytes.len();
            // The checksum was computed or verified when the frame was encoded or received.
            let decoded = format::decode_frame_without_checksum(&mut frame.bytes.clone());
            frames.push((decoded.map_err(io::Error::other)?, frame.bytes.clone()));
        }
        Ok(frames)
    }

    /// Like [`Self::position`], but reads files on the blocking thread pool.
    pub(super) async fn fetch_position(&self, index: u64) -> Result<LogPosition, ReadError> {
        let cached = self.shared.view.read().tail_frame(index).map(|frame| frame.position);
        if let Some(position) = cached {
            return Ok(position);
        }
        let log = self.clone();
        let read = raftmq_env::task::spawn_blocking(move || log.position(index));
        read.await.map_err(io::Error::other)?
    }

    /// Returns the term and index of the entry at `index`.
    pub fn position(&self, index: u64) -> Result<LogPosition, ReadError> {
        if let Some(purged) = self.purged().filter(|purged| purged.index == index) {
            return Ok(purged);
        }
        let (term, index) = format::frame_position(&self.read(index)?);
        Ok(LogPosition { term, index })
    }

    /// Returns the first index in `range` that no file covers. It reads only footers, so it detects
    /// neither corrupt frames nor placeholders (empty frames that stand in for missing entries).
    pub(crate) fn first_gap(&self, range: Range<u64>) -> Option<u64> {
        let mut next = range.start;
        while next < range.end {
            match self.shared.segment_of(next) {
                Ok(Some((_, file))) if file.next_index() > next => next = file.next_index(),
                _ => return Some(next),
            }
        }
        None
    }

    /// Returns the indexes in `range` from which entries must be fetched again: the first gap, and
    /// for each file the entry that an earlier attempt missed. It reads only headers and footers.
    pub(crate) fn repair_starts(&self, range: Range<u64>) -> Vec<u64> {
        let files = std::iter::successors(Some(range.start), |index| self.file_after(*index));
        let marked = files.take_while(|index| *index < range.end).filter_map(|index| {
            let (_, segment) = self.shared.segment_of(index).ok()??;
            recovery::read_header(&segment.file).ok()?.ok()?.first_missing
        });
        marked.chain(self.first_gap(range.clone())).collect()
    }

    /// Reads at least one frame from the segment that holds `start`, bypassing the in-memory tail.
    pub(crate) fn read_file(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Frames, ReadError> {
        let (range, segment) =
            self.shared.segment_of(start)?.ok_or(ReadError::Absent { index: start })?;
        let frames = segment.read_range(start, end.min(range.end), bytes_max)?;
        let error =
            match frames.iter().zip(start..).find(|((frame, _), index)| frame.index != *index) {
                Some(((frame, _), expected)) => FrameError::Index { found: frame.index, expected },
                None if frames.is_empty() => FrameError::Missing(start),
                None => return Ok(frames),
            };
        Err(ReadError::Corrupt { path: segment.path.clone(), offset: segment.frames_end(), error })
    }

    /// Returns the intact entries of the local segment that starts at `first_index`, if any.
    pub(crate) fn salvage(&self, first_index: u64) -> Frames {
        let segment = self.shared.segment_of(first_index).ok().flatten();
        let segment = segment.filter(|(entries, _)| entries.start == first_index);
        let frames = segment.and_then(|(_, segment)| segment::salvage(&segment.path).ok());
        let mut frames = frames.unwrap_or_default();
        frames.retain(|(frame, _)| !frame.is_placeholder());
        frames
    }
}

/// Copies a small frame so that it does not keep the larger read buffer in memory.
fn detach(frame: Bytes) -> Bytes {
    if (frame.len() as u64) < format::INDEX_INTERVAL_BYTES {
        Bytes::copy_from_slice(&frame)
    } else {
        frame
    }
}

/// Returns whether a file is inaccessible on a healthy disk, which a repair from a peer can fix.
fn is_inaccessible(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::IsADirectory)
}

impl Shared {
    /// Returns the segment that holds `index`, opening it if necessary.
    pub(super) fn segment_of(&self, index: u64) -> Result<Option<SegmentWithRange>, ReadError> {
        self.find_segment(index, Access::Blocking)
    }

    fn find_segment(
        &self,
        index: u64,
        access: Access,
    ) -> Result<Option<SegmentWithRange>, ReadError> {
        let (range, users) = {
            let view = self.view.read();
            if let Some(active) = view.active.as_ref().filter(|active| active.first_index <= index)
            {
                return Ok(Some((active.first_index..u64::MAX, active.clone())));
            }
            let Some(range) = view.closed_range_of(index) else { return Ok(None) };
            // Count this reader before it opens the file, so that the file is not recycled.
            let users = view.closed[&range.start].users.clone();
            (range, users)
        };
        if let Some(segment) = self.open_segments.lock().get(&range.start) {
            return Ok(Some((range, segment.clone())));
        }
        if access == Access::Resident {
            return Ok(None);
        }
        let path = self.config.directory.join(segment::file_name(range.start));
        match Segment::open(path.clone(), users) {
            Ok((segment, has_footer)) => {
                let group_id = self.view.read().meta.identity.segment_group_id(range.start);
                if let Ok(header) = recovery::read_header(&segment.file)?
                    && !header.has_same_owner(&self.config.header(range.start, group_id))
                {
                    return Err(ReadError::Corrupt { path, offset: 0, error: FrameError::Foreign });
                }
                let segment = Arc::new(segment);
                self.open_segments.lock().put(range.start, segment.clone());
                if !has_footer && segment.next_index() == range.end {
                    self.without_footer.lock().insert(range.start);
                }
                Ok(Some((range, segment)))
            }
            Err(error) if segment::is_corruption(&error) || is_inaccessible(&error) => {
                Err(ReadError::Corrupt { path, offset: 0, error: FrameError::Unreadable })
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            Err(_) if self.view.read().closed.contains_key(&range.start) => {
                Err(ReadError::Corrupt { path, offset: 0, error: FrameError::Missing(index) })
            }
            // Retention deleted the segment concurrently.
            Err(_) => Ok(None),
        }
    }
}

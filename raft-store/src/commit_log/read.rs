//! Reads entries: the newest from memory, others from their segment.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::CommitLog;
use super::LogPosition;
use super::Shared;
use super::format;
use super::format::Frame;
use super::format::FrameError;
use super::recovery;
use super::segment;
use super::segment::ReadError;
use super::segment::Segment;

/// A segment, and the indexes that belong into it.
type SegmentOf = (Range<u64>, Arc<Segment>);

impl CommitLog {
    /// The frame of `index`.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read(&self, index: u64) -> Result<Bytes, ReadError> {
        if let Some(frame) = self.read_newest(index) {
            return Ok(frame);
        }
        if index >= self.next_index() {
            return Err(ReadError::Absent { index });
        }
        let frames = self.shared.read_file(index, index + 1, 0)?;
        frames.into_iter().next().map(|(_, raw)| alone(raw)).ok_or(ReadError::Absent { index })
    }

    /// The frames of the first of the ascending `indexes`, as far as one read of a file covers them. Stops before a frame
    /// that cannot be read: [`Self::read`] reports why.
    pub(crate) fn read_neighbours(&self, indexes: &[u64]) -> Vec<Bytes> {
        let segment = indexes.first().and_then(|first| self.shared.segment_of(*first).ok()?);
        let frames = segment.map(|(_, segment)| segment.read_neighbours(indexes));
        frames.into_iter().flatten().map(alone).collect()
    }

    /// The frame of one of the newest entries, which are in memory.
    pub(crate) fn read_newest(&self, index: u64) -> Option<Bytes> {
        self.shared.view.read().tail_frame(index).map(|frame| frame.bytes.clone())
    }

    /// Returns consecutive frames from `start` on, up to `end` (exclusive) or the end of the log.
    /// It stops after about `bytes_max`, or before a frame that cannot be read.
    ///
    /// # Errors
    /// The frame of `start` cannot be read, although the log reaches it.
    pub fn read_range(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(Frame, Bytes)>, ReadError> {
        let (mut frames, mut bytes, mut next) = (Vec::new(), 0, start);
        let end = end.min(self.next_index());
        while next < end && (bytes < bytes_max || frames.is_empty()) {
            let budget = bytes_max.saturating_sub(bytes).max(1);
            let more = match self.read_tail(next, end, budget)? {
                Some(more) => more,
                None => match self.shared.read_file(next, end, budget) {
                    // The next call reports it.
                    Err(_) if !frames.is_empty() => break,
                    more => more?,
                },
            };
            next += more.len() as u64;
            bytes += more.iter().map(|(_, raw)| raw.len()).sum::<usize>();
            frames.extend(more);
        }
        Ok(frames)
    }

    /// Like [`Self::read_range`], but never blocks the calling thread: reads files on another one.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub(crate) async fn fetch_range(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(Frame, Bytes)>, ReadError> {
        if let Some(frames) = self.read_tail(start, end, bytes_max)? {
            return Ok(frames);
        }
        let log = self.clone();
        raftmq_env::task::spawn_blocking(move || log.read_range(start, end, bytes_max))
            .await
            .map_err(io::Error::other)?
    }

    /// The same from memory; `None` when `start` is not there.
    fn read_tail(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Option<Vec<(Frame, Bytes)>>, ReadError> {
        let mut frames = Vec::new();
        {
            let view = self.shared.view.read();
            let mut bytes = 0;
            for index in start..end {
                let Some(frame) = view.tail_frame(index) else { break };
                if bytes >= bytes_max && !frames.is_empty() {
                    break;
                }
                bytes += frame.bytes.len();
                frames.push(frame.bytes.clone());
            }
        }
        if frames.is_empty() {
            return Ok(None);
        }
        // Checked when they were encoded or received.
        let decoded = frames.into_iter().map(|raw| {
            let frame = format::decode_checked_frame(&mut raw.clone()).map_err(io::Error::other)?;
            Ok((frame, raw))
        });
        decoded.collect::<Result<_, ReadError>>().map(Some)
    }

    /// Term and index of the entry at `index`.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn position(&self, index: u64) -> Result<LogPosition, ReadError> {
        {
            let view = self.shared.view.read();
            if let Some(purged) = view.meta.purged.filter(|purged| purged.index == index) {
                return Ok(purged);
            }
            if let Some(frame) = view.tail_frame(index) {
                return Ok(frame.position);
            }
        }
        let (term, index) = format::frame_position(&self.read(index)?);
        Ok(LogPosition { term, index })
    }

    /// Returns the first index in `range` for which no file has a frame. It reads only footers, so
    /// it finds neither corrupt frames nor placeholders.
    pub(crate) fn first_gap(&self, range: Range<u64>) -> Option<u64> {
        let mut next = range.start;
        while next < range.end {
            match self.shared.segment_of(next) {
                Ok(Some((_, segment))) if segment.next_index() > next => {
                    next = segment.next_index();
                }
                _ => return Some(next),
            }
        }
        None
    }

    /// Returns the first index in `range` that needs a repair: a gap, or an entry that an earlier repair
    /// could not obtain. It reads only headers and footers.
    pub(crate) fn first_missing(&self, range: Range<u64>) -> Option<u64> {
        let marked = || {
            let (_, segment) = self.shared.segment_of(range.start).ok()??;
            recovery::read_header(&segment.file).ok()?.ok()?.first_missing
        };
        self.first_gap(range.clone()).or_else(marked)
    }

    /// Reads frames from a file even if they are in memory, for a scrub. See [`Self::read_range`].
    pub(crate) fn read_file(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(Frame, Bytes)>, ReadError> {
        self.shared.read_file(start, end, bytes_max)
    }

    /// Returns the intact entries of this node's file that begins with `first_index`, if it has one.
    pub(crate) fn salvage(&self, first_index: u64) -> Vec<(Frame, Bytes)> {
        let segment = self.shared.segment_of(first_index).ok().flatten();
        let segment = segment.filter(|(entries, _)| entries.start == first_index);
        let frames = segment.and_then(|(_, segment)| segment::salvage(&segment.path).ok());
        let mut frames = frames.unwrap_or_default();
        frames.retain(|(frame, _)| frame.kind != format::FrameKind::Placeholder);
        frames
    }
}

/// Copies a small frame: it was read with its neighbours, and would keep them in memory.
fn alone(frame: Bytes) -> Bytes {
    if (frame.len() as u64) < format::MARK_BYTES { Bytes::copy_from_slice(&frame) } else { frame }
}

/// Whether this node cannot open its own file, although the disk works. Another node can still supply the content.
fn is_barred(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::IsADirectory)
}

impl Shared {
    /// Returns at least one frame of the file that holds `start`; see [`Segment::read_range`].
    pub(super) fn read_file(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(Frame, Bytes)>, ReadError> {
        let Some((range, segment)) = self.segment_of(start)? else {
            return Err(ReadError::Absent { index: start });
        };
        let frames = segment.read_range(start, end.min(range.end), bytes_max)?;
        let error = match frames.iter().zip(start..).find(|((it, _), index)| it.index != *index) {
            Some(((frame, _), expected)) => FrameError::Index { found: frame.index, expected },
            None if frames.is_empty() => FrameError::Missing { index: start },
            None => return Ok(frames),
        };
        Err(ReadError::Corrupt { path: segment.path.clone(), offset: segment.frames_end(), error })
    }

    /// The segment that holds `index`, and the indexes that belong into it.
    pub(super) fn segment_of(&self, index: u64) -> Result<Option<SegmentOf>, ReadError> {
        let range = {
            let view = self.view.read();
            if let Some(active) = view.active.as_ref().filter(|active| active.first_index <= index)
            {
                return Ok(Some((active.first_index..u64::MAX, active.clone())));
            }
            let Some(range) = view.closed_range_of(index) else { return Ok(None) };
            range
        };
        if let Some(segment) = self.open.lock().get(&range.start) {
            return Ok(Some((range, segment.clone())));
        }
        let path = self.config.directory.join(segment::file_name(range.start));
        match Segment::open(path.clone()) {
            Ok((segment, has_footer)) => {
                let group_id = self.view.read().meta.identity.group_id;
                if recovery::is_foreign(&segment.file, &self.config, group_id)? {
                    return Err(ReadError::Corrupt { path, offset: 0, error: FrameError::Foreign });
                }
                let segment = Arc::new(segment);
                self.open.lock().put(range.start, segment.clone());
                if !has_footer && segment.next_index() == range.end {
                    self.without_footer.lock().insert(range.start);
                }
                Ok(Some((range, segment)))
            }
            Err(error) if segment::is_damage(&error) || is_barred(&error) => {
                Err(ReadError::Corrupt { path, offset: 0, error: FrameError::Unreadable })
            }
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            Err(_) if self.view.read().closed.contains_key(&range.start) => {
                let error = FrameError::Missing { index };
                Err(ReadError::Corrupt { path, offset: 0, error })
            }
            // Retention was faster.
            Err(_) => Ok(None),
        }
    }
}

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

    /// Frames with index `start..end` (end exclusive), stopping after about `bytes_max` or before one that cannot be
    /// read, but never without the first. Indexes the log does not hold at either end are left out.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub fn read_range(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(Frame, Bytes)>, ReadError> {
        let mut frames = Vec::new();
        let mut bytes = 0;
        let mut next = start.max(self.message_first());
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
            let Some((last, _)) = more.last() else { break };
            next = last.index + 1;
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

    /// Term and index of the entry at `index`, whose body is damaged. `None`: so is its header.
    pub(crate) async fn position_of_damaged(&self, index: u64) -> Option<LogPosition> {
        let (shared, last) = (self.shared.clone(), self.last()?);
        let read = move || shared.segment_of(index).ok()??.1.term_in_header(index);
        let term = raftmq_env::task::spawn_blocking(read).await.ok()??;
        (term <= last.term).then_some(LogPosition { term, index })
    }

    /// Reads about `bytes` of closed segments from entry `next` on, and returns where to resume.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub(crate) fn verify(&self, next: u64, end: u64, bytes: usize) -> Result<u64, ReadError> {
        let frames = self.shared.read_file(next, end, bytes)?;
        frames.last().map(|(last, _)| last.index + 1).ok_or(ReadError::Absent { index: next })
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
    /// Frames `start..end` of the segment that holds `start`, see [`Segment::read_range`]. Reports damage for repair.
    pub(super) fn read_file(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(Frame, Bytes)>, ReadError> {
        let read = self.read_segment(start, end, bytes_max);
        if let Err(ReadError::Corrupt { path, offset, error }) = &read
            && let Some(damages) = &*self.damages.lock()
        {
            let (path, offset, error) = (path.clone(), *offset, error.clone());
            // An error means that many wait already, or that the node stops.
            let _ = damages.try_send(ReadError::Corrupt { path, offset, error });
        }
        read
    }

    fn read_segment(
        &self,
        start: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(Frame, Bytes)>, ReadError> {
        let Some((range, segment)) = self.segment_of(start)? else {
            return Err(ReadError::Absent { index: start });
        };
        let frames = segment.read_range(start, end.min(range.end), bytes_max)?;
        let is_closed = || self.view.read().closed.contains_key(&range.start);
        if frames.is_empty() && range.contains(&start) && is_closed() {
            let (path, offset) = (segment.path.clone(), segment.frames_end());
            let error = FrameError::Missing { index: start };
            return Err(ReadError::Corrupt { path, offset, error });
        }
        Ok(frames)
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

    /// Index after the last entry in a file. The last entry of the log may be a purged one whose bytes are lost.
    pub(super) fn files_end(&self) -> Result<u64, ReadError> {
        let newest = self.view.read().newest_segment();
        let Some(first_index) = newest else { return Ok(0) };
        Ok(self.segment_of(first_index)?.map_or(first_index, |(_, segment)| segment.next_index()))
    }
}

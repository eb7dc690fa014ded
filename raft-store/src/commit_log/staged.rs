//! Entries that arrive from a peer: segment files beside the log, which become part of it by renaming.
//!
//! Only closed segments survive an interruption. What arrives next continues the last one, or begins
//! somewhere else. The segment that is arriving lies in a directory of its own: its last message may end with
//! what looks like a footer.

use std::io;
use std::ops::Range;
use std::time::SystemTime;

use bytes::Bytes;

use super::LogConfig;
use super::format;
use super::segment;
use super::segment::Segment;
use crate::files::remove_file_if_there;
use crate::files::remove_if_there;
use raftmq_env::fs;
use raftmq_env::fs::File;

/// Directory of the segment that is arriving.
const PART: &str = "part";

/// Segments on their way into a log.
pub(crate) struct StagedLog {
    config: LogConfig,
    group_id: u64,
    active: Option<Segment>,
    /// Entries in closed segments, and those that are left out, oldest first.
    closed: Vec<Range<u64>>,
    /// When the sender closed the segment that arrived last.
    closed_at: SystemTime,
}

impl StagedLog {
    /// Uses the directory of `config`, with the closed segments that an earlier attempt left there.
    pub(super) fn open(config: LogConfig, group_id: u64) -> io::Result<Self> {
        let directory = &config.directory;
        remove_if_there(&directory.join(PART))?;
        fs::create_dir_all(directory.join(PART))?;
        let mut closed = Vec::new();
        for (first_index, path) in segment::files(directory)? {
            let file = File::open(&path)?;
            match segment::read_footer(&file, file.metadata()?.len())? {
                Some(footer) => closed.push(first_index..footer.last_index + 1),
                None => remove_file_if_there(&path)?,
            }
        }
        Ok(Self { config, group_id, active: None, closed, closed_at: raftmq_env::time::wall() })
    }

    /// The first index in `range` that has not arrived.
    pub(crate) fn next_missing(&self, range: Range<u64>) -> Option<u64> {
        let mut next = range.start;
        for closed in &self.closed {
            if closed.contains(&next) {
                next = closed.end;
            }
        }
        if let Some(active) = self.active.as_ref().filter(|active| active.first_index <= next) {
            next = next.max(active.next_index());
        }
        (next < range.end).then_some(next)
    }

    /// Writes whole frames, back to back, each following the one before. `closed_at` is when the sender closed
    /// the segment they come from: retention goes by that.
    ///
    /// # Errors
    /// The frames are damaged or leave a gap, or the disk's.
    pub(crate) fn append(&mut self, frames: Bytes, closed_at: SystemTime) -> io::Result<()> {
        self.closed_at = closed_at;
        let frames = format::decode_frames(frames).map_err(io::Error::other)?;
        let batch = Vec::from_iter(frames.into_iter().map(|(frame, raw)| (frame.index, raw)));
        let Some((first_index, _)) = batch.first() else { return Ok(()) };
        let next = self.active.as_ref().map_or(*first_index, Segment::next_index);
        if batch.iter().zip(next..).any(|((index, _), expected)| *index != expected) {
            return Err(io::Error::other(format!("entries do not follow each other after {next}")));
        }
        let mut rest = &batch[..];
        while let Some((first_index, _)) = rest.first() {
            // What is there already, whole: peers send across the ends of segments.
            let known = self.closed.iter().find(|it| it.contains(first_index));
            if let Some(known) = known.filter(|_| self.active.is_none()) {
                rest = &rest[rest.partition_point(|(index, _)| *index < known.end)..];
                continue;
            }
            let active = match &self.active {
                Some(active) => active,
                None => {
                    let header = self.config.header(*first_index, self.group_id);
                    let directory = self.config.directory.join(PART);
                    self.active.insert(Segment::create(&directory, header)?)
                }
            };
            let (count, is_full) = active.takes(rest, self.config.segment_bytes);
            let (now, later) = rest.split_at(count);
            active.append(now)?;
            if is_full {
                self.close(closed_at)?;
            }
            rest = later;
        }
        Ok(())
    }

    /// Makes what arrived durable. The next entry begins a new segment.
    ///
    /// # Errors
    /// The disk's.
    pub(crate) fn close(&mut self, closed_at: SystemTime) -> io::Result<()> {
        if let Some(active) = self.active.take() {
            active.close()?;
            active.file.set_modified(closed_at)?;
            active.file.sync_all()?;
            let range = active.first_index..active.next_index();
            self.drop_inside(&range)?;
            let name = segment::file_name(active.first_index);
            fs::rename(&active.path, self.config.directory.join(name))?;
            self.closed.push(range);
            self.closed.sort_by_key(|range| range.start);
        }
        Ok(())
    }

    /// Continues after the entry at `index`, which no other node has. Between two segments of a log, it counts as damaged.
    ///
    /// # Errors
    /// The disk's.
    pub(crate) fn leave_out(&mut self, index: u64) -> io::Result<()> {
        self.close(self.closed_at)?;
        self.closed.push(index..index + 1);
        self.closed.sort_by_key(|range| range.start);
        Ok(())
    }

    /// Drops closed segments within `range`, whose entries are there already: in the log they would cut it short.
    fn drop_inside(&mut self, range: &Range<u64>) -> io::Result<()> {
        self.drop_closed(|it| range.start <= it.start && it.end <= range.end)
    }

    /// Drops closed segments that have any entry in `own`, which the log has itself. There, each segment ends where the next
    /// one begins: they would hide own entries, and own segments the rest of theirs.
    ///
    /// # Errors
    /// The disk's.
    pub(crate) fn drop_overlapping(&mut self, own: &Range<u64>) -> io::Result<()> {
        self.drop_closed(|it| it.start < own.end && own.start < it.end)
    }

    /// Drops segments that arrived without an entry in `wanted`.
    ///
    /// # Errors
    /// The disk's.
    pub(crate) fn drop_outside(&mut self, wanted: Range<u64>) -> io::Result<()> {
        let is_outside = |it: &Range<u64>| it.end <= wanted.start || it.start >= wanted.end;
        let active = self.active.take_if(|it| is_outside(&(it.first_index..it.next_index())));
        if let Some(active) = active {
            remove_file_if_there(&active.path)?;
        }
        self.drop_closed(is_outside)
    }

    fn drop_closed(&mut self, is_useless: impl Fn(&Range<u64>) -> bool) -> io::Result<()> {
        for range in self.closed.extract_if(.., |range| is_useless(range)) {
            let path = self.config.directory.join(segment::file_name(range.start));
            remove_file_if_there(&path)?;
        }
        Ok(())
    }
}

//! The writer thread, which executes appends, votes, truncations and purges in submission order.
//!
//! It writes all queued appends, calls `fdatasync` once (group commit), and then runs the
//! callbacks. Afterwards it preallocates space for the next appends. A segment is durably created before
//! it receives frames (encoded entries), and synced before its successor receives any.
//!
//! A write to a full disk is retried until it succeeds, blocking all later operations. Any other
//! failed write or flush stops all acknowledgements and calls the fatal handler: the kernel has
//! dropped the dirty pages, so a retried flush would falsely report success.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::flush_checkpoint::{CheckpointFile, FlushCheckpoint};
use super::meta::Meta;
use super::preallocate::Preallocator;
use super::segment::Segment;
use super::view::ClosedFile;
use super::{LogPosition, Shared, VoteRecord, format, segment};
use crate::files::{remove_file_if_exists, with_path};
use raftmq_env::fs::{self, File};
use raftmq_env::task::Worker;
use raftmq_env::time::Instant;

/// The capacity of the writer's queue. `CommitLog` also limits pending appends by size.
pub(super) const QUEUE_LENGTH: usize = 4096;

pub(super) type Callback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// A request to the writer thread.
pub(super) enum Operation {
    /// Writes frames. Appends in the same batch share one flush.
    Append { frames: Vec<(LogPosition, Bytes)>, completion: Completion },
    /// Completes earlier appends first, so that the order on disk matches the submission order.
    Change { change: Change, done: Callback },
}

/// The callback of an append, and its share of the limits on pending appends.
pub(super) struct Completion {
    pub(super) done: Callback,
    pub(super) permits: [OwnedSemaphorePermit; 2],
}

/// An operation other than an append. It is durable on completion.
pub(super) type Change = Box<dyn FnOnce(&mut Writer) -> io::Result<()> + Send>;

pub(super) struct Writer {
    shared: Arc<Shared>,
    /// The current contents of the meta file.
    stored: Meta,
    checkpoint: CheckpointFile,
    preallocator: Preallocator,
    /// The frames of the appends in `waiting` that are not written yet.
    unwritten: Vec<(LogPosition, Bytes)>,
    /// The appends of the current batch that have not completed, oldest first.
    waiting: Vec<Completion>,
    appended_bytes: metrics::Counter,
    appends_per_flush: metrics::Histogram,
    flush_seconds: metrics::Histogram,
}

impl Worker for Writer {
    type Item = Operation;

    fn idle_timeout(&self) -> Option<Duration> {
        None
    }

    fn work(&mut self, batch: Vec<Operation>) -> bool {
        let Err(error) = self.execute(batch) else { return true };
        self.complete_appends(|| Err(duplicate(&error)));
        let config = &self.shared.config;
        (config.on_fatal)(&with_path(&config.directory, error));
        false
    }
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>) -> io::Result<Self> {
        let checkpoint =
            CheckpointFile::open(&shared.config.directory, shared.has_unverified_tail.clone())?;
        let stored = shared.view.read().meta;
        Ok(Self {
            preallocator: Preallocator::start(shared.clone())?,
            shared,
            stored,
            checkpoint,
            unwritten: Vec::new(),
            waiting: Vec::new(),
            appended_bytes: metrics::counter!("raftmq_log_appended_bytes_total"),
            appends_per_flush: metrics::histogram!("raftmq_log_appends_per_flush"),
            flush_seconds: metrics::histogram!("raftmq_log_flush_seconds"),
        })
    }

    fn execute(&mut self, batch: Vec<Operation>) -> io::Result<()> {
        for operation in batch {
            match operation {
                Operation::Append { frames, completion } => {
                    self.unwritten.extend(frames);
                    self.waiting.push(completion);
                }
                Operation::Change { change, done } => {
                    let result = self.flush().and_then(|()| change(self));
                    done(result.as_ref().copied().map_err(duplicate));
                    result?;
                }
            }
        }
        self.flush()?;
        self.restore_footers();
        Ok(())
    }

    /// Rewrites corrupt footers, without which opening a segment scans the whole file.
    fn restore_footers(&self) {
        let segments = self.shared.without_footer.lock().clone();
        for first_index in segments {
            if let Err(error) = self.restore_footer(first_index) {
                tracing::warn!(%error, first_index, "failed to rewrite the segment footer");
            }
            self.shared.without_footer.lock().remove(&first_index);
        }
    }

    fn restore_footer(&self, first_index: u64) -> io::Result<()> {
        // A truncation may have made the segment active again.
        let range = self.shared.view.read().closed_range_of(first_index);
        // Skip a segment that has left the cache of open segments: reopening it scans the file and
        // would block appends. The next reader that opens it requests the rewrite again.
        let segment = self.shared.open_segments.lock().get(&first_index).cloned();
        match (range, segment) {
            (Some(range), Some(segment)) if segment.next_index() == range.end => segment.close(),
            _ => Ok(()),
        }
    }

    fn write_frames(&mut self, frames: &[(LogPosition, Bytes)]) -> io::Result<()> {
        let mut rest = frames;
        while let Some((first, _)) = rest.first() {
            let segment = self.active(first.index)?;
            assert!(
                segment.accepts(first.index),
                "entry {} must directly follow the frames of unsealed segment {}",
                first.index,
                segment.first_index
            );
            let seal = rest.iter().position(|(_, frame)| format::frame_seals(frame));
            let (now, later) = rest.split_at(seal.map_or(rest.len(), |seal| seal + 1));
            self.shared.retry_on_disk_full(|| {
                segment.append(now).inspect_err(|error| self.preallocator.free_space_after(error))
            })?;
            rest = later;
        }
        if let Some((last, _)) = frames.last() {
            self.shared.set_written_next(last.index + 1);
        }
        Ok(())
    }

    /// Returns the segment to append `index` to, rolling to a new one if necessary.
    fn active(&mut self, index: u64) -> io::Result<Arc<Segment>> {
        if let Some(active) = self.shared.active() {
            if active.accepts(index) {
                return Ok(active);
            }
            self.close_active()?;
        }
        let header = self.shared.config.header(index, self.stored.identity.group_id);
        let create = || self.preallocator.create_segment(header);
        let segment = Arc::new(self.shared.retry_on_disk_full(create)?);
        metrics::counter!("raftmq_log_segments_created_total").increment(1);
        // Record the segment before its first frame, so that recovery detects a missing file.
        self.shared.view.write().meta.newest_segment = Some(index);
        self.store_meta()?;
        assert_eq!(
            self.stored.newest_segment,
            Some(index),
            "a segment must be recorded durably before it receives frames"
        );
        let previous = self.shared.view.write().active.replace(segment.clone());
        assert!(
            previous.is_none(),
            "the active segment must be closed before segment {index} starts"
        );
        Ok(segment)
    }

    /// Closes the active segment if it starts at or before `index`.
    pub(super) fn close(&mut self, index: u64) -> io::Result<()> {
        match self.shared.active() {
            Some(active) if active.first_index <= index => self.close_active(),
            _ => Ok(()),
        }
    }

    fn close_active(&mut self) -> io::Result<()> {
        let Some(active) = self.shared.active() else { return Ok(()) };
        if active.next_index() > active.first_index {
            self.shared.retry_on_disk_full(|| active.close())?;
            active.file.sync_data()?;
            let closed =
                ClosedFile { bytes: active.file.metadata()?.len(), users: active.users.clone() };
            self.shared.open_segments.lock().put(active.first_index, active.clone());
            let mut view = self.shared.view.write();
            view.active = None;
            view.closed.insert(active.first_index, closed);
        } else {
            self.shared.view.write().active = None;
            self.record_newest_segment()?;
            remove_file_if_exists(&active.path)?;
        }
        Ok(())
    }

    /// Persists the current metadata, unless the stored version gives the same guarantees.
    pub(super) fn store_meta(&mut self) -> io::Result<()> {
        let meta = self.shared.view.read().meta;
        if self.stored.implies(&meta, self.shared.config.node_id) {
            return Ok(());
        }
        self.replace_meta(meta)
    }

    /// Persists a vote for this node in `term`, unless a vote in that or a later term is stored.
    /// The node then grants no vote in `term` after a crash, so its real vote needs no flush.
    pub(super) fn reserve_term(&mut self, term: u64) -> io::Result<()> {
        if self.stored.vote.is_some_and(|vote| vote.term >= term) {
            return Ok(());
        }
        let node_id = self.shared.config.node_id;
        let vote = Some(VoteRecord { term, node_id, committed: false });
        self.replace_meta(Meta { vote, ..self.stored })
    }

    fn replace_meta(&mut self, meta: Meta) -> io::Result<()> {
        self.shared.retry_on_disk_full(|| meta.store(&self.shared.config.directory))?;
        self.stored = meta;
        Ok(())
    }

    /// Writes the waiting appends, syncs them, and completes them.
    fn flush(&mut self) -> io::Result<()> {
        let mut frames = std::mem::take(&mut self.unwritten);
        let bytes: u64 = frames.iter().map(|(_, frame)| frame.len() as u64).sum();
        if let Some((last, _)) = frames.last() {
            self.write_frames(&frames)?;
            self.sync()?;
            self.appended_bytes.increment(bytes);
            self.appends_per_flush.record(self.waiting.len() as f64);
            self.shared.flushed_next.send_replace(last.index + 1);
        }
        self.complete_appends(|| Ok(()));
        frames.clear();
        self.unwritten = frames;
        if bytes > 0 {
            self.preallocator.after_flush(bytes)?;
        }
        Ok(())
    }

    /// Runs the callbacks of the waiting appends with `result`.
    fn complete_appends(&mut self, result: impl Fn() -> io::Result<()>) {
        let now = Instant::now();
        // Complete the newest first, so that openraft ignores the older notifications. In append
        // order, it would wait for a 1 ms timer between the first and the second.
        for Completion { done, permits } in self.waiting.drain(..).rev() {
            self.shared.flushes.end_oldest(now);
            drop(permits);
            done(result());
        }
    }

    fn sync(&mut self) -> io::Result<()> {
        let started = Instant::now();
        if let Some(segment) = self.shared.active() {
            let offset = segment.frames_end();
            segment.file.sync_data()?;
            let checkpoint = FlushCheckpoint { first_index: segment.first_index, offset };
            self.shared.retry_on_disk_full(|| self.checkpoint.write(checkpoint))?;
        }
        self.flush_seconds.record(started.elapsed().as_secs_f64());
        Ok(())
    }

    /// Removes all entries from `from_index` on. A segment that is cut short becomes active.
    pub(super) fn truncate(&mut self, from_index: u64) -> io::Result<()> {
        assert!(
            self.waiting.is_empty() && self.unwritten.is_empty(),
            "earlier appends must complete before truncating at {from_index}, but {} are pending",
            self.waiting.len()
        );
        self.shared.set_written_next(from_index);
        // Reset the recorded durable offset even with no active segment: it may be in a closed one.
        self.shared.retry_on_disk_full(|| self.checkpoint.reset())?;
        let holds =
            |segment: &Segment| (segment.first_index..=segment.next_index()).contains(&from_index);
        if !self.shared.active().is_some_and(|active| holds(&active)) {
            self.close_active()?;
            self.delete(from_index..u64::MAX)?;
            let last = self.shared.segment_of(from_index.saturating_sub(1))?;
            if let Some((_, segment)) = last.filter(|(_, last)| last.next_index() > from_index) {
                let mut view = self.shared.view.write();
                view.closed.remove(&segment.first_index);
                view.active = Some(segment);
            }
        }
        if let Some(active) = self.shared.active() {
            active.truncate(from_index)?;
            active.file.sync_all()?;
        }
        Ok(())
    }

    /// Persists which segment is now the newest. This must precede deleting a later segment, or
    /// recovery after a power failure would report acknowledged entries as missing.
    fn record_newest_segment(&mut self) -> io::Result<()> {
        self.shared.retry_on_disk_full(|| self.checkpoint.reset())?;
        {
            let mut view = self.shared.view.write();
            view.meta.newest_segment = view.newest_segment();
        }
        self.store_meta()
    }

    /// Removes all entries from `keep_before` or `position` on, and continues after `position`.
    pub(super) fn reset(&mut self, position: LogPosition, keep_before: u64) -> io::Result<()> {
        self.truncate(keep_before.min(position.index))?;
        self.close_active()?;
        self.shared.set_written_next(position.index + 1);
        // Persist this last: after a crash before this point, startup then repeats the reset.
        self.shared.view.write().meta.purged = Some(position);
        assert!(
            self.shared.active().is_none(),
            "the entry after the gap at {} must start a new segment",
            position.index
        );
        self.record_newest_segment()
    }

    pub(super) fn insert(&mut self, path: &Path) -> io::Result<()> {
        let first_index =
            segment::parse_first_index(path).expect("a staged file has a segment name");
        if let Some(active) = self.shared.active()
            && active.first_index <= first_index
        {
            if active.next_index() > first_index {
                // A truncation made the old file active again, and it is receiving new entries.
                return remove_file_if_exists(path);
            }
            self.close_active()?;
        }
        let directory = &self.shared.config.directory;
        let bytes = fs::metadata(path)?.len();
        let to = directory.join(segment::file_name(first_index));
        // `rename` cannot replace a directory with a file.
        if fs::metadata(&to).is_ok_and(|found| found.is_dir()) {
            fs::remove_dir_all(&to)?;
        }
        self.shared.retry_on_disk_full(|| fs::rename(path, &to))?;
        // Keep counting the users of a replaced file, because one of them may open the new file.
        self.shared.view.write().closed.entry(first_index).or_default().bytes = bytes;
        // New readers open the new file, while reads in progress finish on the old one.
        self.shared.open_segments.lock().pop(&first_index);
        File::open(directory)?.sync_all()
    }

    pub(super) fn delete_before(&mut self, index: u64) -> io::Result<()> {
        let last =
            self.shared.view.read().closed_ranges().take_while(|range| range.end <= index).last();
        last.map_or(Ok(()), |range| self.delete(0..range.end))
    }

    /// Deletes the closed segments whose first index is in `first_indexes`. A suffix of the log is
    /// deleted newest first, so that a crash cannot leave a gap.
    pub(super) fn delete(&mut self, first_indexes: Range<u64>) -> io::Result<()> {
        let backwards = first_indexes.end == u64::MAX;
        let mut view = self.shared.view.write();
        let mut deleted: Vec<_> = view.closed.extract_if(first_indexes, |_, _| true).collect();
        drop(view);
        if deleted.is_empty() {
            return Ok(());
        }
        if backwards {
            deleted.reverse();
        }
        if self.shared.active().is_none() {
            self.record_newest_segment()?;
        }
        for (first_index, file) in deleted {
            self.shared.open_segments.lock().pop(&first_index);
            let path = self.shared.config.directory.join(segment::file_name(first_index));
            if !backwards && file.users.is_last() {
                self.preallocator.recycle(&path, file.bytes)?;
            }
            remove_file_if_exists(&path)?;
        }
        File::open(&self.shared.config.directory)?.sync_all()
    }
}

/// Copies `error` for a callback; `io::Error` is not `Clone`.
fn duplicate(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

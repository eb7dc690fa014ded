//! The one writer of the commit log: appends, votes, truncations and purges in one order.
//!
//! A thread of its own takes everything that waits, writes it, and calls `fdatasync` once for all of
//! it (group commit). Callbacks run after the flush that covers them, the newest first.
//!
//! Invariants: a segment is created durably (file, then directory) before a frame goes into it; a
//! closed segment is synced before its successor takes frames; after a failed write or flush nothing
//! is ever acknowledged again: the fatal handler ends the process, since the kernel has dropped the
//! dirty pages and a second flush would claim success. Only a write to a full disk is repeated until there is room;
//! everything else waits for it.
//!
//! Not here: what to append (Raft), reading.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::FlushMode;
use super::LogPosition;
use super::Shared;
use super::VoteRecord;
use super::format;
use super::meta::Meta;
use super::segment;
use super::segment::Segment;
use super::synced::SyncedFile;
use super::synced::SyncedMark;
use crate::files::remove_file_if_there;
use crate::files::with_path;
use raftmq_env::fs;
use raftmq_env::fs::File;
use raftmq_env::task::Worker;
use raftmq_env::time::Instant;

/// Operations that may wait for the writer. Appends are bounded in bytes as well, by the log.
pub(super) const QUEUE_LENGTH: usize = 4096;
/// With `flush = async`: longest time between a write and its flush.
const ASYNC_FLUSH_INTERVAL: Duration = Duration::from_millis(200);

/// Called once with the outcome of an operation.
pub(super) type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// What the writer is asked for.
pub(super) enum Operation {
    /// Writes frames. Those that come together become durable with one flush.
    Append { frames: Vec<(u64, Bytes)>, done: Done },
    /// Everything before it becomes durable first, so that the order on disk is the order of the calls.
    Change { change: Change, done: Done },
}

/// Every operation but an append. It is durable when it is done.
pub(super) enum Change {
    StoreMeta,
    /// Flushes what was written, whatever the flush mode.
    Flush,
    /// See [`super::CommitLog::reserve_term`].
    ReserveTerm {
        term: u64,
    },
    /// Drops every entry from this index on.
    Truncate {
        from_index: u64,
    },
    /// Drops every entry from `keep_before` on, and continues the log after `position`.
    Reset {
        position: LogPosition,
        keep_before: u64,
    },
    /// Closes the active segment if it begins at or before this index.
    Close {
        index: u64,
    },
    /// Moves a closed segment file into the log, replacing one with the same name.
    Insert {
        path: PathBuf,
    },
    /// Deletes whole segments that end before this index.
    DeleteBefore {
        index: u64,
    },
}

/// State of the writer thread.
pub(super) struct Writer {
    shared: Arc<Shared>,
    /// What the meta file holds.
    stored: Meta,
    synced: SyncedFile,
    unsynced: bool,
    last_sync: Instant,
}

impl Worker for Writer {
    type Item = Operation;

    /// Only while a late flush is due.
    fn idle_timeout(&self) -> Option<Duration> {
        self.unsynced.then_some(ASYNC_FLUSH_INTERVAL)
    }

    fn work(&mut self, batch: Vec<Operation>) -> bool {
        match self.execute(batch) {
            Ok(()) => true,
            Err(error) => {
                let config = &self.shared.config;
                (config.on_fatal)(&with_path(&config.directory, error));
                false
            }
        }
    }
}

impl Writer {
    pub(super) fn new(shared: Arc<Shared>) -> io::Result<Self> {
        let synced = SyncedFile::open(&shared.config.directory, shared.may_lack_end.clone())?;
        let stored = shared.view.read().meta;
        Ok(Self { shared, stored, synced, unsynced: false, last_sync: Instant::now() })
    }

    fn execute(&mut self, batch: Vec<Operation>) -> io::Result<()> {
        let mut flushed: Vec<Done> = Vec::new();
        let mut written_bytes = 0;
        for operation in batch {
            match operation {
                Operation::Append { frames, done } => {
                    match self.write_frames(&frames) {
                        Ok(bytes) => written_bytes += bytes,
                        Err(error) => return Err(fail_all(flushed, Some(done), error)),
                    }
                    flushed.push(done);
                }
                Operation::Change { change, done } => {
                    let flush = self.flush(&mut flushed, &mut written_bytes);
                    match flush.and_then(|()| self.change(change)) {
                        Ok(()) => done(Ok(())),
                        Err(error) => return Err(fail_all(flushed, Some(done), error)),
                    }
                }
            }
        }
        let result = self.flush(&mut flushed, &mut written_bytes);
        result.map_err(|error| fail_all(flushed, None, error))?;
        self.restore_footers();
        Ok(())
    }

    /// Makes footers again that were found damaged: without one, each reader that opens the segment reads all of it.
    fn restore_footers(&self) {
        let segments = self.shared.without_footer.lock().clone();
        for first_index in segments {
            if let Err(error) = self.restore_footer(first_index) {
                tracing::warn!(%error, first_index, "could not write the footer of a segment again");
            }
            self.shared.without_footer.lock().remove(&first_index);
        }
    }

    fn restore_footer(&self, first_index: u64) -> io::Result<()> {
        // A truncation may have made it the active one.
        let range = self.shared.view.read().closed_range_of(first_index);
        // Only if it is still open: opening it reads all of it, and appends would wait. The next reader notes it again.
        let segment = self.shared.open.lock().get(&first_index).cloned();
        match (range, segment) {
            (Some(range), Some(segment)) if segment.next_index() == range.end => {
                segment.restore_footer()
            }
            _ => Ok(()),
        }
    }

    fn change(&mut self, change: Change) -> io::Result<()> {
        match change {
            Change::StoreMeta => self.store_meta(),
            Change::Flush if self.unsynced => self.sync(),
            Change::Flush => Ok(()),
            Change::ReserveTerm { term } => self.reserve_term(term),
            Change::Truncate { from_index } => self.truncate(from_index),
            Change::Reset { position, keep_before } => self.reset(position, keep_before),
            Change::Close { index } => self.close(index),
            Change::Insert { path } => self.insert(&path),
            Change::DeleteBefore { index } => self.delete_before(index),
        }
    }

    fn write_frames(&mut self, frames: &[(u64, Bytes)]) -> io::Result<u64> {
        let mut written = 0;
        let mut rest = frames;
        while let Some((first_index, _)) = rest.first() {
            let segment = self.active(*first_index)?;
            let seal = rest.iter().position(|(_, frame)| format::frame_seals(frame));
            let (now, later) = rest.split_at(seal.map_or(rest.len(), |seal| seal + 1));
            written += now.iter().map(|(_, frame)| frame.len() as u64).sum::<u64>();
            self.shared.with_room(|| segment.append(now))?;
            self.unsynced = true;
            rest = later;
        }
        if let Some((last, _)) = frames.last() {
            self.shared.note_written_before(*last + 1);
        }
        Ok(written)
    }

    /// The segment that takes the frame of `index`: the active one, or a new one after a seal.
    fn active(&mut self, index: u64) -> io::Result<Arc<Segment>> {
        if let Some(active) = self.shared.active() {
            if active.accepts(index) {
                return Ok(active);
            }
            self.close_active()?;
        }
        let config = &self.shared.config;
        let header = config.header(index, self.stored.identity.group_id);
        let create = || Segment::create(&config.directory, header);
        let segment = Arc::new(self.shared.with_room(create)?);
        metrics::counter!("raftmq_log_segments_created_total").increment(1);
        // Noted before the first frame comes in: from here on the file must not be missing.
        self.shared.view.write().meta.newest_segment = Some(index);
        self.store_meta()?;
        self.shared.view.write().active = Some(segment.clone());
        Ok(segment)
    }

    fn close(&mut self, index: u64) -> io::Result<()> {
        match self.shared.active() {
            Some(active) if active.first_index <= index => self.close_active(),
            _ => Ok(()),
        }
    }

    /// Closes the active segment, if there is one.
    fn close_active(&mut self) -> io::Result<()> {
        let Some(active) = self.shared.active() else { return Ok(()) };
        if active.next_index() > active.first_index {
            self.shared.with_room(|| active.close())?;
            active.file.sync_data()?;
            let closed = active.file.metadata()?.len();
            self.shared.open.lock().put(active.first_index, active.clone());
            let mut view = self.shared.view.write();
            view.active = None;
            view.closed.insert(active.first_index, closed);
        } else {
            self.shared.view.write().active = None;
            self.note_newest()?;
            remove_file_if_there(&active.path)?;
        }
        Ok(())
    }

    /// Stores what has changed, unless the file says enough already.
    fn store_meta(&mut self) -> io::Result<()> {
        let meta = self.shared.view.read().meta;
        if self.stored.implies(&meta, self.shared.config.node_id) {
            return Ok(());
        }
        self.replace_meta(meta)
    }

    /// Stores a vote for this node itself, which stands for election once in a term at most. So whatever
    /// is forgotten in a crash, nobody gets a vote in `term` after it.
    fn reserve_term(&mut self, term: u64) -> io::Result<()> {
        if self.stored.vote.is_some_and(|vote| vote.term >= term) {
            return Ok(());
        }
        let node_id = self.shared.config.node_id;
        let vote = Some(VoteRecord { term, node_id, committed: false });
        self.replace_meta(Meta { vote, ..self.stored })
    }

    fn replace_meta(&mut self, meta: Meta) -> io::Result<()> {
        self.shared.with_room(|| meta.store(&self.shared.config.directory))?;
        self.stored = meta;
        Ok(())
    }

    /// One flush for everything written so far, then the callbacks.
    fn flush(&mut self, flushed: &mut Vec<Done>, written_bytes: &mut u64) -> io::Result<()> {
        let due = match self.shared.config.flush {
            FlushMode::Sync => self.unsynced,
            FlushMode::Async => self.unsynced && self.last_sync.elapsed() >= ASYNC_FLUSH_INTERVAL,
        };
        if due {
            self.sync()?;
        }
        if *written_bytes > 0 {
            metrics::counter!("raftmq_log_appended_bytes_total").increment(*written_bytes);
            metrics::histogram!("raftmq_log_appends_per_flush").record(flushed.len() as f64);
            *written_bytes = 0;
        }
        // Newest first: Raft then ignores the older ones. In the order of the appends, it would wait for a timer of 1 ms
        // after the first before it handles the second.
        for done in flushed.drain(..).rev() {
            done(Ok(()));
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        let started = Instant::now();
        if let Some(segment) = self.shared.active() {
            let offset = segment.frames_end();
            segment.file.sync_data()?;
            let mark = SyncedMark { first_index: segment.first_index, offset };
            self.shared.with_room(|| self.synced.note(mark))?;
        }
        self.unsynced = false;
        self.last_sync = Instant::now();
        metrics::histogram!("raftmq_log_flush_seconds").record(started.elapsed().as_secs_f64());
        Ok(())
    }

    /// The segment that holds `from_index` becomes the active one.
    fn truncate(&mut self, from_index: u64) -> io::Result<()> {
        self.shared.note_written_before(from_index);
        // It may speak of a segment that is closed.
        self.shared.with_room(|| self.synced.forget())?;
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

    /// Notes which closed segment is the newest, before a later one goes: a power cut on the way, or soon
    /// after, must not look as if acknowledged entries were missing.
    fn note_newest(&mut self) -> io::Result<()> {
        self.shared.with_room(|| self.synced.forget())?;
        {
            let mut view = self.shared.view.write();
            view.meta.newest_segment = view.newest_segment();
        }
        self.store_meta()
    }

    fn reset(&mut self, position: LogPosition, keep_before: u64) -> io::Result<()> {
        self.truncate(keep_before.min(position.index))?;
        self.close_active()?;
        self.shared.note_written_before(position.index + 1);
        // This comes last. After a crash before it, the next start repeats the reset.
        self.shared.view.write().meta.purged = Some(position);
        self.note_newest()
    }

    fn insert(&mut self, path: &Path) -> io::Result<()> {
        let first_index = segment::index_in_name(path).expect("a staged file has a segment's name");
        if let Some(active) = self.shared.active().filter(|it| it.first_index <= first_index) {
            if active.next_index() > first_index {
                // A truncation has made the old file active again, and it takes new entries.
                return remove_file_if_there(path);
            }
            self.close_active()?;
        }
        let directory = &self.shared.config.directory;
        let (bytes, to) =
            (fs::metadata(path)?.len(), directory.join(segment::file_name(first_index)));
        // A file can only replace another file.
        if fs::metadata(&to).is_ok_and(|found| found.is_dir()) {
            fs::remove_dir_all(&to)?;
        }
        self.shared.with_room(|| fs::rename(path, &to))?;
        self.shared.view.write().closed.insert(first_index, bytes);
        // New readers open the new file. Those under way finish with the old one.
        self.shared.open.lock().pop(&first_index);
        File::open(directory)?.sync_all()
    }

    fn delete_before(&mut self, index: u64) -> io::Result<()> {
        let last = self.shared.view.read().closed_ranges().take_while(|it| it.end <= index).last();
        last.map_or(Ok(()), |range| self.delete(0..range.end))
    }

    /// Deletes closed segments that begin in `firsts`, one by one: a crash on the way must not leave a hole,
    /// so those at the end of the log go from its end backwards.
    fn delete(&mut self, firsts: Range<u64>) -> io::Result<()> {
        let backwards = firsts.end == u64::MAX;
        let mut gone: Vec<u64> = {
            let mut view = self.shared.view.write();
            let gone = view.closed.range(firsts).map(|(first, _)| *first).collect::<Vec<_>>();
            for first in &gone {
                view.closed.remove(first);
            }
            gone
        };
        if gone.is_empty() {
            return Ok(());
        }
        if backwards {
            gone.reverse();
        }
        if self.shared.active().is_none() {
            self.note_newest()?;
        }
        for first_index in gone {
            self.shared.open.lock().pop(&first_index);
            let path = self.shared.config.directory.join(segment::file_name(first_index));
            remove_file_if_there(&path)?;
        }
        File::open(&self.shared.config.directory)?.sync_all()
    }
}

/// Tells everybody who waits that nothing more will become durable.
fn fail_all(waiting: Vec<Done>, last: Option<Done>, error: io::Error) -> io::Error {
    for done in waiting.into_iter().chain(last) {
        done(Err(io::Error::new(error.kind(), error.to_string())));
    }
    error
}

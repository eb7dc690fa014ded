//! Preallocation and recycling of segment files (`DESIGN.md#preallocation`).
//!
//! `fdatasync` must commit the file system's journal if a write has extended the file or used a
//! block for the first time, even a block that `fallocate` reserved. The writer therefore keeps
//! zeros written ahead of the frames. That writes each byte twice, so it does this only while
//! flushes are small.
//!
//! The file of a deleted segment can become the *spare file*, which a background thread overwrites
//! with zeros and the next segment then uses. The space after the last frame thus never holds old
//! frames, whose message bodies could contain forged frames that recovery would accept.

use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::format::SegmentHeader;
use super::segment::{self, Extent, Segment};
use super::{LogConfig, Shared};
use crate::files::{is_disk_full, remove_if_exists};
use raftmq_env::fs::{self, File, FileExt, OpenOptions};
use raftmq_env::task::{self, Worker};

/// The size of one write of zeros. A larger write can create a large folio in the page cache, all
/// of whose blocks the kernel then visits for each small write and flush.
const PAGE_BYTES: u64 = 4096;
/// The limit on the zeros ahead of the frames, and on the zeros that one flush writes to the disk.
const CHUNK_BYTES: u64 = 256 << 10;
/// The flush size above which no zeros are written, because their cost grows with the data while
/// the cost of a journal commit does not.
const SMALL_FLUSH_BYTES_MAX: u64 = 32 << 10;
/// The approximate number of flushes in the moving average of the flush size.
const AVERAGED_FLUSHES: u64 = 8;
/// The pause before each chunk of the spare file is zeroed, which leaves the disk to the writer.
const ZEROING_PAUSE: Duration = Duration::from_millis(20);
/// A file is recycled only if this multiple of its size is free.
const FREE_SPACE_FACTOR: u64 = 16;

/// Returns the path of the spare file. Startup deletes it, because it may be only partly zeroed.
pub(super) fn spare_path(config: &LogConfig) -> PathBuf {
    config.directory.join("recycled")
}

/// The state of the spare file.
#[derive(Default)]
pub(super) enum Spare {
    #[default]
    Absent,
    /// The background thread owns the file, which still holds old frames.
    Zeroing,
    /// The file durably holds only zeros.
    Ready(SpareFile),
}

pub(super) struct SpareFile {
    file: File,
    bytes: u64,
}

/// The part of the log writer that provides zeroed space for frames.
pub(super) struct Preallocator {
    shared: Arc<Shared>,
    zeroer: task::Sender<SpareFile>,
    average_flush_bytes: u64,
    /// Whether the latest flush and the average flush were small.
    has_small_flushes: bool,
}

impl Preallocator {
    /// Starts the thread that zeroes the spare file. It exits when the result is dropped.
    pub(super) fn start(shared: Arc<Shared>) -> io::Result<Self> {
        let (zeroer, queue) = task::queue(1);
        queue.start("log-recycler", Zeroer { shared: shared.clone(), spare: None, offset: 0 })?;
        Ok(Self { shared, zeroer, average_flush_bytes: 0, has_small_flushes: false })
    }

    /// Records a flush of `bytes`, and extends the zeros in the active segment if they run low. The
    /// next flush makes them durable. A full disk is not an error, because the zeros are optional.
    pub(super) fn after_flush(&mut self, bytes: u64) -> io::Result<()> {
        self.average_flush_bytes =
            (self.average_flush_bytes * (AVERAGED_FLUSHES - 1) + bytes) / AVERAGED_FLUSHES;
        self.has_small_flushes = self.average_flush_bytes.max(bytes) <= SMALL_FLUSH_BYTES_MAX;
        if !self.has_small_flushes {
            return Ok(());
        }
        let Some(active) = self.shared.active() else { return Ok(()) };
        let frames_end = active.frames_end();
        let zeros_end = active.zeros_end.load(Ordering::Relaxed).max(frames_end);
        // The zeros grow with the segment, so that a small log stays small.
        let ahead = (frames_end / 2).min(CHUNK_BYTES);
        if zeros_end - frames_end >= ahead / 4 || active.is_sealed() {
            return Ok(());
        }
        let end = (frames_end + ahead).next_multiple_of(PAGE_BYTES);
        assert!(
            frames_end <= zeros_end && zeros_end <= end,
            "new zeros at {zeros_end}..{end} must follow the frames, which end at {frames_end}"
        );
        match write_zeros(&active.file, zeros_end..end) {
            Ok(()) => active.zeros_end.store(end, Ordering::Relaxed),
            Err(error) if is_disk_full(&error) => (),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Turns the deleted segment at `path`, which no reader may have open, into the spare file if
    /// one is wanted. The caller must remove `path` if it still exists.
    pub(super) fn recycle(&self, path: &Path, bytes: u64) -> io::Result<()> {
        let config = &self.shared.config;
        let bytes = bytes - bytes % PAGE_BYTES;
        let is_absent = matches!(*self.shared.spare.lock(), Spare::Absent);
        let is_wanted = is_absent
            && self.has_small_flushes
            && bytes > 0
            && fs::space(&config.directory).is_ok_and(|(free, _)| free / FREE_SPACE_FACTOR > bytes);
        let spare = spare_path(config);
        if !is_wanted || fs::rename(path, &spare).is_err() {
            return Ok(());
        }
        // Check after the rename, which keeps other programs from linking to the segment.
        let file = match OpenOptions::new().read(true).write(true).open(&spare) {
            Ok(file) if fs::is_only_link(&spare) => file,
            _ => return remove_if_exists(&spare),
        };
        // Otherwise a power failure could restore the segment's name for a zeroed file.
        File::open(&config.directory)?.sync_all()?;
        *self.shared.spare.lock() = Spare::Zeroing;
        let sent = self.zeroer.send(SpareFile { file, bytes });
        sent.map_err(|_| io::Error::other("the thread that recycles segments has stopped"))
    }

    /// Durably creates an empty segment, from the spare file if that is ready.
    pub(super) fn create_segment(&self, header: SegmentHeader) -> io::Result<Segment> {
        let config = &self.shared.config;
        if let Some(SpareFile { file, bytes }) = self.take_spare() {
            let path = config.directory.join(segment::file_name(header.first_index));
            let renamed = file
                .write_all_at(&header.encode(), 0)
                .and_then(|()| file.sync_data())
                .and_then(|()| fs::rename(spare_path(config), &path));
            match renamed {
                Ok(()) => {
                    File::open(&config.directory)?.sync_all()?;
                    let segment = Segment::new(path, file, Extent::empty(header.first_index));
                    segment.zeros_end.store(bytes, Ordering::Relaxed);
                    return Ok(segment);
                }
                Err(error) => discard_spare(&self.shared, &error),
            }
        }
        Segment::create(&config.directory, header)
    }

    /// Deletes the spare file if it is ready and `error` reports a full disk.
    pub(super) fn free_space_after(&self, error: &io::Error) {
        if is_disk_full(error) && self.take_spare().is_some() {
            discard_spare(&self.shared, error);
        }
    }

    fn take_spare(&self) -> Option<SpareFile> {
        let mut spare = self.shared.spare.lock();
        match std::mem::take(&mut *spare) {
            Spare::Ready(file) => Some(file),
            other => {
                *spare = other;
                None
            }
        }
    }
}

/// The background thread that overwrites the spare file with zeros, one chunk at a time.
struct Zeroer {
    shared: Arc<Shared>,
    spare: Option<SpareFile>,
    /// The offset up to which `spare` is zeroed.
    offset: u64,
}

impl Worker for Zeroer {
    type Item = SpareFile;

    fn idle_timeout(&self) -> Option<Duration> {
        self.spare.as_ref().map(|_| ZEROING_PAUSE)
    }

    fn work(&mut self, mut batch: Vec<SpareFile>) -> bool {
        let Some(spare) = self.spare.take().or_else(|| batch.pop()) else { return true };
        let start = std::mem::take(&mut self.offset);
        let end = spare.bytes.min(start + CHUNK_BYTES);
        // This removes the old data after the last whole page.
        let trimmed = if start == 0 { spare.file.set_len(spare.bytes) } else { Ok(()) };
        let zeroed = trimmed
            .and_then(|()| write_zeros(&spare.file, start..end))
            .and_then(|()| spare.file.sync_data());
        match zeroed {
            Ok(()) if end < spare.bytes => (self.spare, self.offset) = (Some(spare), end),
            Ok(()) => *self.shared.spare.lock() = Spare::Ready(spare),
            Err(error) => discard_spare(&self.shared, &error),
        }
        true
    }
}

/// Deletes the spare file after `error`. The log does not depend on it, so the node continues.
fn discard_spare(shared: &Shared, error: &io::Error) {
    tracing::warn!(%error, "failed to recycle a segment file");
    if let Err(error) = remove_if_exists(&spare_path(&shared.config)) {
        tracing::warn!(%error, "failed to delete a recycled segment file");
    }
    *shared.spare.lock() = Spare::Absent;
}

/// Writes zeros to `range`, which must end at a page boundary.
fn write_zeros(file: &File, range: Range<u64>) -> io::Result<()> {
    let mut offset = range.start;
    while offset < range.end {
        let length = PAGE_BYTES - offset % PAGE_BYTES;
        file.write_all_at(&[0; PAGE_BYTES as usize][..length as usize], offset)?;
        offset += length;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;
    use crate::commit_log::{CommitLog, LogPosition, format};

    const SEGMENT_ENTRIES: u64 = 20;

    /// Appends entries with one flush each. A segment is larger than [`CHUNK_BYTES`].
    async fn append(log: &CommitLog, indexes: Range<u64>) {
        for index in indexes {
            let seals = (index + 1) % SEGMENT_ENTRIES == 0;
            let frame = format::encode(1, index, format::FrameKind::Normal, seals, &[[7; 15_000]]);
            log.append(vec![(LogPosition { term: 1, index }, frame)], |_| ()).await.unwrap();
            log.flush().await.unwrap();
        }
    }

    async fn delete_before(log: &CommitLog, index: u64) {
        log.purge(LogPosition { term: 1, index: index - 1 }).await.unwrap();
        log.delete_before(index).await.unwrap();
    }

    /// Returns a log whose first segment is now the zeroed spare file, and whose second is sealed.
    async fn open_with_spare(directory: &Path) -> CommitLog {
        let log = CommitLog::open(LogConfig::for_test(directory)).unwrap();
        append(&log, 0..2 * SEGMENT_ENTRIES).await;
        delete_before(&log, SEGMENT_ENTRIES).await;
        while matches!(*log.shared.spare.lock(), Spare::Zeroing) {
            tokio::time::sleep(ZEROING_PAUSE).await;
        }
        log
    }

    #[tokio::test]
    async fn recycled_file_holds_no_old_data() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_with_spare(directory.path()).await;
        let spare = std::fs::metadata(spare_path(&log.shared.config)).unwrap();
        let index = 2 * SEGMENT_ENTRIES;
        append(&log, index..index + 1).await;
        let active = log.shared.active().unwrap();
        let reused = std::fs::metadata(&active.path).unwrap();
        assert_eq!((reused.ino(), reused.len()), (spare.ino(), spare.len()));
        let bytes = std::fs::read(&active.path).unwrap();
        assert!(format::is_zeroed(&bytes[active.frames_end() as usize..]));
        drop(log);
        let log = CommitLog::open(LogConfig::for_test(directory.path())).unwrap();
        assert_eq!((log.log_start_index(), log.next_index()), (SEGMENT_ENTRIES, index + 1));
    }

    #[tokio::test]
    async fn log_continues_if_the_spare_file_disappears() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_with_spare(directory.path()).await;
        std::fs::remove_file(spare_path(&log.shared.config)).unwrap();
        let index = 2 * SEGMENT_ENTRIES;
        append(&log, index..index + 1).await;
        assert_eq!(log.read_file(index, index + 1, 0).unwrap().len(), 1);
    }

    #[tokio::test]
    async fn full_disk_deletes_the_spare_file() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_with_spare(directory.path()).await;
        Preallocator::start(log.shared.clone())
            .unwrap()
            .free_space_after(&io::ErrorKind::StorageFull.into());
        assert!(!spare_path(&log.shared.config).exists());
        append(&log, 2 * SEGMENT_ENTRIES..2 * SEGMENT_ENTRIES + 1).await;
    }

    #[tokio::test]
    async fn startup_deletes_the_spare_file() {
        let directory = tempfile::tempdir().unwrap();
        let config = LogConfig::for_test(directory.path());
        std::fs::write(spare_path(&config), "expired messages").unwrap();
        CommitLog::open(config.clone()).unwrap();
        assert!(!spare_path(&config).exists());
    }

    #[tokio::test]
    async fn file_with_a_reader_or_another_link_is_not_recycled() {
        let directory = tempfile::tempdir().unwrap();
        let log = CommitLog::open(LogConfig::for_test(directory.path())).unwrap();
        append(&log, 0..2 * SEGMENT_ENTRIES + 1).await;
        let (_, reader) = log.shared.segment_of(0).unwrap().unwrap();
        // A reader can outlive its entry in the cache of open segments.
        log.shared.open_segments.lock().clear();
        let link = directory.path().join("link");
        let second = directory.path().join(segment::file_name(SEGMENT_ENTRIES));
        std::fs::hard_link(second, &link).unwrap();
        let linked = std::fs::read(&link).unwrap();
        delete_before(&log, 2 * SEGMENT_ENTRIES).await;
        assert!(!spare_path(&log.shared.config).exists());
        assert!(std::fs::read(&link).unwrap() == linked, "the linked file must not change");
        let frames = reader.read_range(0, SEGMENT_ENTRIES, usize::MAX).unwrap();
        assert_eq!(frames.len() as u64, SEGMENT_ENTRIES);
    }
}

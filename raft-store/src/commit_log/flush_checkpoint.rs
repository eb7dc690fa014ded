//! The flush checkpoint: the offset up to which the active segment is known to be durable.
//!
//! Recovery uses it to distinguish a torn write from corruption of acknowledged frames. It is
//! written after each flush but not synced, so it can lag behind but is never ahead. It is reset
//! and synced when the file is created and before log entries (frames) are removed. A crash
//! therefore never leaves an existing log without a checkpoint: if it is missing, the disk may have
//! lost the end of the log too.
//!
//! Layout, little-endian: first index of the segment (8), offset (8), CRC32C of both (4), zero (4).

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::segment;
use crate::files::with_path;
use raftmq_env::fs::{self, File, FileExt, OpenOptions};

const FILE_NAME: &str = "synced";

/// All bytes before `offset` in the segment that starts at `first_index` are durable.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct FlushCheckpoint {
    pub(super) first_index: u64,
    pub(super) offset: u64,
}

impl FlushCheckpoint {
    /// Reads the checkpoint. Returns `None` if the file is missing or corrupt.
    pub(super) fn load(directory: &Path) -> io::Result<Option<Self>> {
        let path = directory.join(FILE_NAME);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) if segment::is_corruption(&error) => return Ok(None),
            Err(error) => return Err(with_path(&path, error)),
        };
        let Some((numbers, checksum)) = bytes.split_at_checked(16) else { return Ok(None) };
        if checksum.get(..4) != Some(&crc32c::crc32c(numbers).to_le_bytes()[..]) {
            return Ok(None);
        }
        let number = |at| super::format::u64_at(numbers, at);
        Ok(Some(Self { first_index: number(0), offset: number(8) }))
    }

    /// Empties the file, so that the checkpoint counts as missing. The node then assumes that it
    /// may have lost acknowledged entries, until it has compared its log with its peers.
    pub(super) fn invalidate(directory: &Path) -> io::Result<()> {
        File::create(directory.join(FILE_NAME))?.sync_all()
    }

    /// Returns whether the segment starting at `first_index` was flushed at least up to `offset`.
    pub(super) fn covers(&self, first_index: u64, offset: u64) -> bool {
        self.offset > 0 && self.first_index == first_index && self.offset >= offset
    }
}

/// The write handle of the checkpoint file.
pub(super) struct CheckpointFile {
    file: File,
    /// Set if the node started without a checkpoint, until peers confirm that it lost no
    /// acknowledged entries. Writes are skipped meanwhile, because a new checkpoint would hide the
    /// possible loss from the next start.
    has_unverified_tail: Arc<AtomicBool>,
}

impl CheckpointFile {
    pub(super) fn open(directory: &Path, has_unverified_tail: Arc<AtomicBool>) -> io::Result<Self> {
        let path = directory.join(FILE_NAME);
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
        let file = file.map_err(|error| with_path(&path, error))?;
        let checkpoint = Self { file, has_unverified_tail };
        if checkpoint.file.metadata()?.len() == 0 {
            checkpoint.reset()?;
            File::open(directory)?.sync_all()?;
        }
        Ok(checkpoint)
    }

    /// Durably resets the checkpoint, after which the frames that it covered may be removed.
    pub(super) fn reset(&self) -> io::Result<()> {
        self.write(FlushCheckpoint::default())?;
        self.file.sync_data()
    }

    pub(super) fn write(&self, checkpoint: FlushCheckpoint) -> io::Result<()> {
        if self.has_unverified_tail.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut bytes = [0; 24];
        super::format::put_u64s(&mut bytes, &[checkpoint.first_index, checkpoint.offset]);
        let checksum = crc32c::crc32c(&bytes[..16]);
        bytes[16..20].copy_from_slice(&checksum.to_le_bytes());
        self.file.write_all_at(&bytes, 0)
    }
}

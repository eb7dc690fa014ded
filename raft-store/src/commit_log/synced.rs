//! The synced mark: how far the active segment was flushed, as last noted.
//!
//! Written after each flush, itself without a flush: it may be older than the truth, never newer.
//! Where frames are taken away, it is forgotten first, and that is flushed. So is a new file: a member without one has
//! lost it, and maybe the end of its log as well.
//! It tells a torn tail from damaged acknowledged frames. 24 bytes, little-endian: first index of
//! the segment (8), offset (8), CRC32C of the 16 bytes (4), zero (4).

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;

use super::segment;
use crate::files::with_path;
use raftmq_env::fs;
use raftmq_env::fs::File;
use raftmq_env::fs::FileExt;
use raftmq_env::fs::OpenOptions;

const FILE_NAME: &str = "synced";

/// Everything before `offset` in the segment of `first_index` is on disk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SyncedMark {
    pub(super) first_index: u64,
    pub(super) offset: u64,
}

impl SyncedMark {
    /// The noted mark; `None` when the file is missing or damaged.
    pub(super) fn load(directory: &Path) -> io::Result<Option<Self>> {
        let path = directory.join(FILE_NAME);
        let bytes = match fs::read(&path) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound || segment::is_damage(&error) => {
                return Ok(None);
            }
            Err(error) => return Err(with_path(&path, error)),
        };
        let Some((numbers, checksum)) = bytes.split_at_checked(16) else { return Ok(None) };
        if checksum.get(..4) != Some(&crc32c::crc32c(numbers).to_le_bytes()[..]) {
            return Ok(None);
        }
        let number = |at| super::format::u64_at(numbers, at);
        Ok(Some(Self { first_index: number(0), offset: number(8) }))
    }

    /// Empties the file, so that the end of the log counts as possibly lost until other nodes have told.
    pub(super) fn lose(directory: &Path) -> io::Result<()> {
        File::create(directory.join(FILE_NAME))?.sync_all()
    }

    /// Whether the segment of `first_index` was flushed up to `offset` (exclusive) or further.
    pub(super) fn reaches(&self, first_index: u64, offset: u64) -> bool {
        self.offset > 0 && self.first_index == first_index && self.offset >= offset
    }
}

/// Notes the mark.
pub(super) struct SyncedFile {
    file: File,
    /// While this is set, no mark is written, so that the next start finds none either.
    is_lost: Arc<AtomicBool>,
}

impl SyncedFile {
    pub(super) fn open(directory: &Path, is_lost: Arc<AtomicBool>) -> io::Result<Self> {
        let path = directory.join(FILE_NAME);
        let file = OpenOptions::new().create(true).truncate(false).write(true).open(&path);
        let synced = Self { file: file.map_err(|error| with_path(&path, error))?, is_lost };
        if synced.file.metadata()?.len() == 0 {
            synced.forget()?;
            File::open(directory)?.sync_all()?;
        }
        Ok(synced)
    }

    /// Forgets the mark, and waits until that is on disk: frames that it speaks of may go after this.
    pub(super) fn forget(&self) -> io::Result<()> {
        self.note(SyncedMark::default())?;
        self.file.sync_data()
    }

    pub(super) fn note(&self, mark: SyncedMark) -> io::Result<()> {
        if self.is_lost.load(Ordering::Acquire) {
            return Ok(());
        }
        let mut bytes = [0; 24];
        bytes[..8].copy_from_slice(&mark.first_index.to_le_bytes());
        bytes[8..16].copy_from_slice(&mark.offset.to_le_bytes());
        let checksum = crc32c::crc32c(&bytes[..16]);
        bytes[16..20].copy_from_slice(&checksum.to_le_bytes());
        self.file.write_all_at(&bytes, 0)
    }
}

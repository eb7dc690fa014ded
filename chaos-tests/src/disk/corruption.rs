//! Corrupts the files of a stopped node, as crashes and failing disks do.
//!
//! The server must handle each kind of corruption:
//!
//! - [`torn_write`] leaves the bytes of an unacknowledged write. The server must discard them at
//!   startup.
//! - The other functions destroy acknowledged data. The server must restore it from its peers, or
//!   fail to start with an error that names the file. It must never serve corrupt data or continue
//!   as if the data had never existed.
//!
//! Each fault returns a description of its change, which is deterministic for a given seed and set
//! of files. [`super::volume`] simulates the loss of unsynced writes in a power cut.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use rand::RngExt;

const SECTOR_BYTES: usize = 512;
const SECTORS_MAX: usize = 8;
const TAIL_CUT_BYTES_MAX: u64 = 4096;
const SEGMENT_HEADER_BYTES: u64 = 64;
const FRAME_HEADER_BYTES: usize = 32;

/// Returns the path of the active commit log segment in the data directory `data`.
pub fn newest_segment(data: &Path) -> anyhow::Result<PathBuf> {
    let mut newest = None;
    for entry in std::fs::read_dir(data.join("log"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            newest = newest.max(Some(path));
        }
    }
    newest.with_context(|| format!("no segment in {}", data.display()))
}

/// Returns the offset after the last frame of `segment`. Preallocated zeros may follow it.
pub fn frames_end(segment: &Path) -> anyhow::Result<u64> {
    let bytes = std::fs::read(segment)?;
    let mut end = SEGMENT_HEADER_BYTES as usize;
    // `raft-store/FORMAT.md` has the layout of the frame header.
    while let Some(header) = bytes.get(end..end + FRAME_HEADER_BYTES)
        && header[4..6] == *b"RM"
    {
        end += FRAME_HEADER_BYTES + u32::from_le_bytes(header[8..12].try_into()?) as usize;
    }
    Ok(end.min(bytes.len()) as u64)
}

/// Writes 1 to 8 sectors after the last frame of the newest segment. At least one holds random
/// bytes and the rest hold zeros, like an unacknowledged write after a power cut.
pub fn torn_write(data: &Path, random: &mut impl RngExt) -> anyhow::Result<String> {
    let file = newest_segment(data)?;
    let sectors = random.random_range(1..=SECTORS_MAX);
    let garbage_sector = random.random_range(0..sectors);
    let mut bytes = vec![0_u8; sectors * SECTOR_BYTES];
    for (number, sector) in bytes.chunks_mut(SECTOR_BYTES).enumerate() {
        if number == garbage_sector || random.random() {
            random.fill(sector);
        }
    }
    File::options().write(true).open(&file)?.write_all_at(&bytes, frames_end(&file)?)?;
    Ok(format!("wrote {} bytes of garbage after the frames of {}", bytes.len(), file.display()))
}

/// Truncates the newest segment 1 to 4096 bytes before the end of its flushed frames, leaving its
/// header intact. Later frames were never acknowledged, so losing only those is a torn write.
///
/// # Errors
/// Fails on an I/O error, or if the segment contains no flushed frame.
pub fn truncate_tail(data: &Path, random: &mut impl RngExt) -> anyhow::Result<String> {
    let file = newest_segment(data)?;
    let length = flushed_bytes(data, &file)?;
    let max_bytes = TAIL_CUT_BYTES_MAX.min(length - SEGMENT_HEADER_BYTES);
    let cut_bytes = random.random_range(1..=max_bytes);
    File::options().write(true).open(&file)?.set_len(length - cut_bytes)?;
    Ok(format!("truncated {cut_bytes} of {length} flushed bytes from {}", file.display()))
}

/// Reads the flushed length of the active `segment` from the flush checkpoint
/// (`raft-store/FORMAT.md`). Fails if the segment contains no flushed frame.
fn flushed_bytes(data: &Path, segment: &Path) -> anyhow::Result<u64> {
    let mut offset = [0_u8; 8];
    File::open(data.join("log/synced"))?.read_exact_at(&mut offset, 8)?;
    let length = u64::from_le_bytes(offset).min(frames_end(segment)?);
    ensure!(length > SEGMENT_HEADER_BYTES, "segment {} has no flushed frame", segment.display());
    Ok(length)
}

/// Flips one random bit in the flushed frames of the newest segment.
///
/// # Errors
/// Fails on an I/O error, or if the segment contains no flushed frame.
pub fn flip_bit(data: &Path, random: &mut impl RngExt) -> anyhow::Result<String> {
    let file = newest_segment(data)?;
    let opened = File::options().read(true).write(true).open(&file)?;
    let offset = random.random_range(SEGMENT_HEADER_BYTES..flushed_bytes(data, &file)?);
    let mut byte = [0_u8];
    opened.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 1 << random.random_range(0..8);
    opened.write_all_at(&byte, offset)?;
    Ok(format!("flipped a bit at offset {offset} of {}", file.display()))
}

/// Replaces a data directory with an empty one, and keeps the original as `<data>.before-<n>`.
pub fn wipe(data: &Path) -> anyhow::Result<String> {
    let mut names = (1..).map(|round| data.with_extension(format!("before-{round}")));
    let backup =
        names.find(|backup| !backup.exists()).context("no unused backup directory name")?;
    std::fs::rename(data, &backup)?;
    std::fs::create_dir(data)?;
    Ok(format!("wiped {}", data.display()))
}

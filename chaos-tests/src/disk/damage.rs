//! Damage to the files of a node that is down, as disks and crashes do it.
//!
//! What a server has to make of each kind of damage:
//!
//! - [`torn_write`] leaves bytes of a write that nobody was told about: it starts without them.
//! - everything else takes from what was acknowledged: it gets that back from its peers, or refuses
//!   to start and says which file; it never serves it, and never continues as if it had not been there.
//!
//! Each function says what it did. The same seed on the same files does the same.
//!
//! Not here: sectors that never reached the disk (power cut, [`super::volume`]).

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use rand::Rng;

const SECTOR_BYTES: usize = 512;
const SECTORS_MAX: usize = 8;
const TAIL_CUT_BYTES_MAX: u64 = 4096;
const SEGMENT_HEADER_BYTES: u64 = 64;

/// The segment of the commit log that takes frames.
pub fn newest_segment(data: &Path) -> anyhow::Result<PathBuf> {
    let mut newest = None;
    for item in std::fs::read_dir(data.join("log"))? {
        let path = item?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            newest = newest.max(Some(path));
        }
    }
    newest.with_context(|| format!("no segment in {}", data.display()))
}

/// Appends 1 to 8 sectors to the newest segment, a seeded subset of them garbage and the rest zero:
/// what a power cut may leave of a write that was not yet acknowledged.
pub fn torn_write(data: &Path, random: &mut impl Rng) -> anyhow::Result<String> {
    let file = newest_segment(data)?;
    let sectors = random.random_range(1..=SECTORS_MAX);
    let certain = random.random_range(0..sectors);
    let mut bytes = vec![0_u8; sectors * SECTOR_BYTES];
    for (number, sector) in bytes.chunks_mut(SECTOR_BYTES).enumerate() {
        if number == certain || random.random() {
            random.fill(sector);
        }
    }
    File::options().append(true).open(&file)?.write_all(&bytes)?;
    Ok(format!("{} bytes of garbage behind {}", bytes.len(), file.display()))
}

/// Cuts 1 to 4096 bytes off the newest segment, but nothing of its header.
///
/// # Errors
/// When the segment has no frame.
pub fn cut_tail(data: &Path, random: &mut impl Rng) -> anyhow::Result<String> {
    let file = newest_segment(data)?;
    let length = std::fs::metadata(&file)?.len();
    ensure!(length > SEGMENT_HEADER_BYTES, "{} has no frame", file.display());
    let most = TAIL_CUT_BYTES_MAX.min(length - SEGMENT_HEADER_BYTES);
    let cut_bytes = random.random_range(1..=most);
    File::options().write(true).open(&file)?.set_len(length - cut_bytes)?;
    Ok(format!("{cut_bytes} of {length} bytes cut off {}", file.display()))
}

/// Flips one bit of a file that is not empty.
pub fn flip_bit(file: &Path, random: &mut impl Rng) -> anyhow::Result<String> {
    let opened = File::options().read(true).write(true).open(file)?;
    let offset = random.random_range(0..opened.metadata()?.len());
    let mut byte = [0_u8];
    opened.read_exact_at(&mut byte, offset)?;
    byte[0] ^= 1 << random.random_range(0..8);
    opened.write_all_at(&byte, offset)?;
    Ok(format!("a bit flipped at {offset} of {}", file.display()))
}

/// Empties a data directory. What was in it is kept beside it.
pub fn empty(data: &Path) -> anyhow::Result<String> {
    let mut names = (1..).map(|round| data.with_extension(format!("before-{round}")));
    let keep = names.find(|keep| !keep.exists()).context("no name is free")?;
    std::fs::rename(data, &keep)?;
    std::fs::create_dir(data)?;
    Ok(format!("{} emptied", data.display()))
}

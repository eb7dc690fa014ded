//! What the log on a simulated disk says, read without the product's help (`docs/formats.md`).

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::path::PathBuf;

use parking_lot::Mutex;
use raftmq_env::Disk;
use raftmq_env::draw;
use raftmq_raft_store::commit_log::format;

const DIRECTORY: &str = "log";

/// The indexes of the entries in which a bit was flipped, on any disk.
static FLIPPED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());

/// Returns whether a bit of the entry at `index` was ever flipped.
pub fn was_flipped(index: u64) -> bool {
    FLIPPED.lock().contains(&index)
}

/// Names of the segments that would survive a power cut now, oldest first.
pub fn segments(disk: &Disk) -> Vec<String> {
    let mut names = disk.durable_names(DIRECTORY);
    names.retain(|name| name.ends_with(".log"));
    names
}

/// Whether the entry `index` of `term` would survive a power cut now.
pub fn holds(disk: &Disk, term: u64, index: u64) -> bool {
    // Segments are called after their first index, with as many digits each.
    let after = format!("{:020}.log", index + 1);
    let names = segments(disk);
    let Some(name) = names.iter().rfind(|name| **name < after) else { return false };
    let mut holds = false;
    disk.read_durable(DIRECTORY, name, |segment| {
        each_frame(segment, |_, _, position| holds |= position == (term, index));
    });
    holds
}

/// Terms by index of all entries that would survive a power cut now.
pub fn entries(disk: &Disk) -> BTreeMap<u64, u64> {
    let mut entries = BTreeMap::new();
    for name in segments(disk) {
        disk.read_durable(DIRECTORY, &name, |segment| {
            each_frame(segment, |_, _, (term, index)| {
                // A placeholder has the term 0, and so has the first entry.
                entries.extend((term > 0).then_some((index, term)));
            });
        });
    }
    entries
}

/// The last index that would survive a power cut now.
pub fn last_index(disk: &Disk) -> Option<u64> {
    let mut last = None;
    for name in segments(disk).iter().rev().take(2) {
        disk.read_durable(DIRECTORY, name, |segment| {
            each_frame(segment, |_, _, (_, index)| last = last.max(Some(index)));
        });
    }
    last
}

/// Flips a bit of an entry in the newest segment that has some, and tells whether there was one.
pub fn damage_newest(disk: &Disk) -> bool {
    let Some(name) = segments(disk).pop() else { return false };
    // A process that was killed may leave a newer segment whose name is not flushed. Then this one is closed, and is repaired.
    let is_newer = |file: &PathBuf| file.starts_with(DIRECTORY) && *file > path(&name);
    let is_closed =
        disk.files().iter().any(|it| is_newer(it) && it.extension() == Some("log".as_ref()));
    // Not the last ones: something acknowledged must follow.
    !is_closed && damage(disk, &name, |frames| frames.checked_sub(4))
}

/// Flips a bit of some entry in a closed segment, and tells whether there was one.
pub fn damage_closed(disk: &Disk) -> bool {
    let mut segments = segments(disk);
    segments.pop();
    let Some(last) = segments.len().checked_sub(1) else { return false };
    let name = &segments[draw().between(0, last as u64) as usize];
    damage(disk, name, |frames| Some(draw().between(0, frames.checked_sub(1)? as u64) as usize))
}

/// Flips a bit of one entry of a segment, which `choose` picks by their number, and tells whether there was one.
pub fn damage(disk: &Disk, name: &str, choose: impl FnOnce(usize) -> Option<usize>) -> bool {
    let mut frames = Vec::new();
    disk.read_durable(DIRECTORY, name, |segment| {
        each_frame(segment, |offset, length, (_, index)| frames.push((offset, length, index)));
    });
    let Some(&(offset, length, index)) = choose(frames.len()).and_then(|it| frames.get(it)) else {
        return false;
    };
    FLIPPED.lock().insert(index);
    // Without a body, the checksum is hit: this module reads the rest of the header unchecked.
    let byte = if length > format::FRAME_HEADER_BYTES { offset + length - 1 } else { offset };
    disk.flip(&path(name), byte).is_ok()
}

/// Flips a bit of the entry at `index`, if the disk has it.
pub fn damage_entry(disk: &Disk, index: u64) {
    let first_index = |name: &String| name.trim_end_matches(".log").parse::<u64>().ok();
    let mut segments = segments(disk).into_iter().rev();
    if let Some((first, name)) =
        segments.find_map(|it| Some((first_index(&it).filter(|first| *first <= index)?, it)))
    {
        damage(disk, &name, |_| Some((index - first) as usize));
    }
}

/// Where a segment lies.
pub fn path(name: &str) -> PathBuf {
    PathBuf::from(DIRECTORY).join(name)
}

/// Calls `visit` with offset, length, term and index of each whole frame of a segment.
fn each_frame(segment: &[u8], mut visit: impl FnMut(usize, usize, (u64, u64))) {
    let mut offset = format::SEGMENT_HEADER_BYTES as usize;
    while let Some(rest) = segment.get(offset..).filter(|rest| !rest.is_empty()) {
        let Ok(length) = format::frame_length(rest) else { return };
        let Some(frame) = rest.get(..length) else { return };
        visit(offset, length, format::frame_position(frame));
        offset += length;
    }
}

//! Reads and corrupts the log segments on a simulated disk, bypassing the broker's log reader. See
//! `raft-store/FORMAT.md` for the layout.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use parking_lot::Mutex;
use raftmq_env::{Disk, draw};
use raftmq_raft_store::commit_log::format;

const DIRECTORY: &str = "log";

/// The indexes of the entries in which a bit was flipped, on any disk.
static FLIPPED: Mutex<BTreeSet<u64>> = Mutex::new(BTreeSet::new());

/// Returns whether a bit of the entry at `index` was ever flipped.
pub fn was_flipped(index: u64) -> bool {
    FLIPPED.lock().contains(&index)
}

/// Returns the names of the segments that would survive a power loss now, oldest first.
pub fn segments(disk: &Disk) -> Vec<String> {
    let mut names = disk.durable_names(DIRECTORY);
    names.retain(|name| name.ends_with(".log"));
    names
}

/// Returns whether the entry at `index` with `term` would survive a power loss now.
pub fn is_durable(disk: &Disk, term: u64, index: u64) -> bool {
    // Segments are named after their zero-padded first index, so the names sort numerically.
    let after = format!("{:020}.log", index + 1);
    let names = segments(disk);
    let Some(name) = names.iter().rfind(|name| **name < after) else { return false };
    let mut found = false;
    disk.read_durable(DIRECTORY, name, |segment| {
        each_frame(segment, |_, _, position| found |= position == (term, index));
    });
    found
}

/// Returns the terms, by index, of all entries that would survive a power loss now.
pub fn entries(disk: &Disk) -> BTreeMap<u64, u64> {
    let mut entries = BTreeMap::new();
    for name in segments(disk) {
        disk.read_durable(DIRECTORY, &name, |segment| {
            each_frame(segment, |_, _, (term, index)| {
                // Skip term 0, which is used by placeholders (empty frames for missing entries) and
                // by the entry that initializes the Raft group.
                if term > 0 {
                    entries.insert(index, term);
                }
            });
        });
    }
    entries
}

/// Returns the last index that would survive a power loss now.
pub fn last_index(disk: &Disk) -> Option<u64> {
    let mut last = None;
    for name in segments(disk).iter().rev().take(2) {
        disk.read_durable(DIRECTORY, name, |segment| {
            each_frame(segment, |_, _, (_, index)| last = last.max(Some(index)));
        });
    }
    last
}

/// Flips a bit in an entry of the newest segment. Returns whether an entry was corrupted.
pub fn corrupt_newest(disk: &Disk) -> bool {
    let Some(name) = segments(disk).pop() else { return false };
    // A killed process may leave a newer segment whose directory entry is not flushed. `name` is
    // then a closed segment, and corrupting it would not simulate damage at the end of the log.
    let is_newer = |file: &PathBuf| file.starts_with(DIRECTORY) && *file > path(&name);
    let is_closed =
        disk.files().iter().any(|file| is_newer(file) && file.extension() == Some("log".as_ref()));
    // Spare the last entries, so that acknowledged entries follow the corrupt entry.
    !is_closed && corrupt_segment(disk, &name, |frames| frames.checked_sub(4))
}

/// Flips a bit in a random entry of a closed segment. Returns whether an entry was corrupted.
pub fn corrupt_closed(disk: &Disk) -> bool {
    let mut segments = segments(disk);
    segments.pop();
    let Some(last) = segments.len().checked_sub(1) else { return false };
    let name = &segments[draw().between(0, last as u64) as usize];
    corrupt_segment(disk, name, |frames| {
        Some(draw().between(0, frames.checked_sub(1)? as u64) as usize)
    })
}

/// Flips a bit in one entry of a segment. `choose` receives the number of entries and returns the
/// position to corrupt. Returns whether an entry was corrupted.
pub fn corrupt_segment(
    disk: &Disk,
    name: &str,
    choose: impl FnOnce(usize) -> Option<usize>,
) -> bool {
    let mut frames = Vec::new();
    disk.read_durable(DIRECTORY, name, |segment| {
        each_frame(segment, |offset, length, (_, index)| frames.push((offset, length, index)));
    });
    let Some(&(offset, length, index)) = choose(frames.len()).and_then(|chosen| frames.get(chosen))
    else {
        return false;
    };
    FLIPPED.lock().insert(index);
    // If the entry has no body, flip a bit of the checksum at the start of the frame, because
    // `each_frame` relies on the rest of the header.
    let byte = if length > format::FRAME_HEADER_BYTES { offset + length - 1 } else { offset };
    disk.flip_bit(&path(name), byte).is_ok()
}

/// Flips a bit of the entry at `index`, if the disk has it.
pub fn corrupt_entry(disk: &Disk, index: u64) {
    let first_index = |name: &String| name.trim_end_matches(".log").parse::<u64>().ok();
    let mut segments = segments(disk).into_iter().rev();
    if let Some((first, name)) =
        segments.find_map(|name| Some((first_index(&name).filter(|first| *first <= index)?, name)))
    {
        corrupt_segment(disk, &name, |_| Some((index - first) as usize));
    }
}

/// Returns the path of the segment called `name`.
pub fn path(name: &str) -> PathBuf {
    PathBuf::from(DIRECTORY).join(name)
}

/// Calls `visit` with the offset, length, term and index of each complete frame in a segment.
fn each_frame(segment: &[u8], mut visit: impl FnMut(usize, usize, (u64, u64))) {
    let mut offset = format::SEGMENT_HEADER_BYTES as usize;
    while let Some(rest) = segment.get(offset..).filter(|rest| !rest.is_empty()) {
        let Ok(length) = format::frame_length(rest) else { return };
        let Some(frame) = rest.get(..length) else { return };
        let (term, index) = format::frame_position(frame);
        // A torn overwrite of preallocated space leaves a frame of full length with zeroed sectors.
        let is_torn = format::has_zeroed_sector(rest, offset as u64)
            && !was_flipped(index)
            && format::decode_frame(&mut frame.to_vec().into()).is_err();
        if is_torn {
            return;
        }
        visit(offset, length, (term, index));
        offset += length;
    }
}

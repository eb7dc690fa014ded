//! The `GROUP` file in a state store directory: the id of the broker group that built the store.
//!
//! It stops a node from using another group's state after a wrong mount or copy. Snapshots include
//! it, so it reaches peers and backups. It is a file rather than a key so that it can be read
//! without opening RocksDB. A state store without the file matches any group.

use std::io;
use std::path::{Path, PathBuf};

use raftmq_env::fs;

use crate::files;

const NAME: &str = "GROUP";
/// The number of hex digits in the file. A file of any other size counts as missing.
const DIGITS: usize = 16;

fn format_id(group_id: u64) -> String {
    format!("{group_id:016x}")
}

/// Returns the broker group id of the state store in `state_dir`, or 0 if it has none.
pub(crate) fn read(state_dir: &Path) -> u64 {
    let text = fs::read_to_string(state_dir.join(NAME)).ok().filter(|text| text.len() == DIGITS);
    text.and_then(|text| u64::from_str_radix(&text, 16).ok()).unwrap_or(0)
}

/// Rejects the state store of another group. An id of 0 means unknown and always matches.
pub(crate) fn check(state_dir: &Path, group_id: u64) -> io::Result<()> {
    let found = read(state_dir);
    if found == group_id || found == 0 || group_id == 0 {
        return Ok(());
    }
    let text =
        format!("{} belongs to another broker group, {}", state_dir.display(), format_id(found));
    Err(io::Error::other(text))
}

/// Durably writes the group id into the state store in `state_dir`, replacing any previous id.
pub(crate) fn write(state_dir: &Path, group_id: u64) -> io::Result<()> {
    files::write_durably(&state_dir.join(NAME), format_id(group_id).as_bytes())
}

/// Writes the group id into each state store in `directory` that lacks one. The file is not synced;
/// if it is lost, the next call writes it again.
pub(crate) fn write_if_missing(directory: &Path, group_id: u64) {
    for path in live_state_dirs(directory).iter().map(|state_dir| state_dir.join(NAME)) {
        if group_id != 0
            && !fs::metadata(&path).is_ok_and(|file| file.len() == DIGITS as u64)
            && let Err(error) = fs::write(&path, format_id(group_id))
        {
            tracing::warn!(%error, "failed to write the broker group id to the state store");
        }
    }
}

/// Returns the state stores (numbered subdirectories) in `directory`, or none if it is unreadable.
pub(crate) fn live_state_dirs(directory: &Path) -> Vec<PathBuf> {
    let generations = super::generations(directory).unwrap_or_default();
    generations.into_iter().map(|number| super::generation_path(directory, number)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_id_is_kept_until_recovery_overwrites_it() {
        let directory = tempfile::tempdir().unwrap();
        let state_dir = directory.path().join("1");
        fs::create_dir_all(&state_dir).unwrap();
        let accepted = || [7, 8].map(|group_id| check(&state_dir, group_id).is_ok());
        write_if_missing(directory.path(), 0);
        assert_eq!(accepted(), [true, true]);
        write_if_missing(directory.path(), 7);
        write_if_missing(directory.path(), 8);
        assert_eq!(accepted(), [true, false]);
        write(&state_dir, 8).unwrap();
        assert_eq!(accepted(), [false, true]);
    }
}

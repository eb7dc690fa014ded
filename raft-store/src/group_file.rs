//! The `GROUP` file in a state store directory, which holds the id of the group that built it.
//!
//! It stops a node from using another group's state after a wrong mount or copy. Snapshots include
//! it, so it reaches peers and backups. It is a file rather than a key so that it can be read
//! without opening RocksDB. A state store without the file matches any group.

use std::io;
use std::path::Path;
use std::path::PathBuf;

use raftmq_env::fs;

use crate::files;

const NAME: &str = "GROUP";
/// The id has a fixed width because the snapshot manifest records each file's size.
const DIGITS: usize = 16;

fn text(group_id: u64) -> String {
    format!("{group_id:016x}")
}

/// Returns the group id of the state store in `tables`, or 0 if it has none.
pub(crate) fn read(tables: &Path) -> u64 {
    let text = fs::read_to_string(tables.join(NAME)).ok().filter(|text| text.len() == DIGITS);
    text.and_then(|text| u64::from_str_radix(&text, 16).ok()).unwrap_or(0)
}

/// Rejects the state store of another group. An id of 0 means unknown and always matches.
pub(crate) fn check(tables: &Path, group_id: u64) -> io::Result<()> {
    let found = read(tables);
    if found == group_id || found == 0 || group_id == 0 {
        return Ok(());
    }
    Err(io::Error::other(format!("{} belongs to another group, {}", tables.display(), text(found))))
}

/// Durably writes the group id into the state store of a new snapshot.
pub(crate) fn write(tables: &Path, group_id: u64) -> io::Result<()> {
    files::write_durably(&tables.join(NAME), text(group_id).as_bytes())
}

/// Writes the group id into each live state store that lacks one. The file is not synced; if it is
/// lost, the next call writes it again.
pub(crate) fn add(directory: &Path, group_id: u64) {
    for path in live_tables(directory).iter().map(|tables| tables.join(NAME)) {
        if group_id != 0
            && !fs::metadata(&path).is_ok_and(|file| file.len() == DIGITS as u64)
            && let Err(error) = fs::write(&path, text(group_id))
        {
            tracing::warn!(%error, "failed to write the group id to the state store");
        }
    }
}

/// Returns the live state store directories, or none if `directory` cannot be read.
pub(crate) fn live_tables(directory: &Path) -> Vec<PathBuf> {
    crate::state::directories(directory).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_keep_their_id_until_a_recovery_replaces_it() {
        let directory = tempfile::tempdir().unwrap();
        let tables = directory.path().join("1");
        fs::create_dir_all(&tables).unwrap();
        let fitting = || [7, 8].map(|group_id| check(&tables, group_id).is_ok());
        add(directory.path(), 0);
        assert_eq!(fitting(), [true, true]);
        add(directory.path(), 7);
        add(directory.path(), 8);
        assert_eq!(fitting(), [true, false]);
        write(&tables, 8).unwrap();
        assert_eq!(fitting(), [false, true]);
    }
}

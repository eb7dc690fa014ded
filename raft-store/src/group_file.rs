//! The file `GROUP` among the files of the tables, live or in a snapshot: the id of the group whose entries made them.
//!
//! It keeps a node from using tables that a wrong mount or copy has brought. A snapshot lists it as one of its files, so
//! it goes to other nodes and into backups. It is no key in the tables, so that it can be read without opening them.
//! Tables without it fit every group.

use std::io;
use std::path::Path;
use std::path::PathBuf;

use raftmq_env::fs;

use crate::files;

const NAME: &str = "GROUP";
/// Always as many: the manifest of a snapshot has the size of each file.
const DIGITS: usize = 16;

fn text(group_id: u64) -> String {
    format!("{group_id:016x}")
}

/// The id that the tables in `tables` carry; 0 without one.
pub(crate) fn read(tables: &Path) -> u64 {
    let text = fs::read_to_string(tables.join(NAME)).ok().filter(|text| text.len() == DIGITS);
    text.and_then(|text| u64::from_str_radix(&text, 16).ok()).unwrap_or(0)
}

/// Refuses tables of another group. An id of 0 means: not known yet.
pub(crate) fn check(tables: &Path, group_id: u64) -> io::Result<()> {
    let found = read(tables);
    if found == group_id || found == 0 || group_id == 0 {
        return Ok(());
    }
    Err(io::Error::other(format!("{} belongs to another group, {}", tables.display(), text(found))))
}

/// Gives the tables of a new snapshot the id.
pub(crate) fn write(tables: &Path, group_id: u64) -> io::Result<()> {
    files::write_durably(&tables.join(NAME), text(group_id).as_bytes())
}

/// Gives the live tables in `directory` the id, unless they have one. Waits for no flush: if the file is lost, the next
/// call writes it.
pub(crate) fn add(directory: &Path, group_id: u64) {
    for path in live_tables(directory).iter().map(|tables| tables.join(NAME)) {
        if group_id != 0
            && !fs::metadata(&path).is_ok_and(|file| file.len() == DIGITS as u64)
            && let Err(error) = fs::write(&path, text(group_id))
        {
            tracing::warn!(%error, "cannot note the id of the group in the tables");
        }
    }
}

/// The directories of the live tables in `directory`; none if it cannot be read.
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

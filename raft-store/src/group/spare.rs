//! The ballast file, which reserves disk space for recovery from a full disk.
//!
//! Even deleting old messages requires free space. A node whose disk is full deletes the ballast
//! file, and then waits until more space is available.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::Member;
use crate::files;
use raftmq_env::fs;
use raftmq_env::task;

const FILE: &str = "spare";
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// The key of this module's problem in the node status.
const SOURCE: &str = "disk";
/// The ballast size. It covers startup and one retention round, mostly state store flushes.
const BYTES: u64 = 32 << 20;
/// Caps the ballast at this fraction of a small disk, whose state store is also small.
const DISK_PART: u64 = 16;
/// The ballast is created only if this multiple of its size is free.
const MADE_WITH: u64 = 4;

/// Releases the ballast when a write blocks on a full disk, and reports that in the node status.
pub(super) async fn watch(member: Arc<Member>) {
    loop {
        tokio::time::sleep(LOOK_INTERVAL).await;
        let full = member.full_disk();
        if full.is_some() {
            let directory = member.config.directory.clone();
            let release = move || release(&directory, fs::space(&directory)?);
            let released = task::spawn_blocking(release).await;
            if let Err(error) = released.map_err(io::Error::other).and_then(|result| result) {
                tracing::warn!(%error, "failed to delete the ballast file");
            }
        }
        member.note_trouble(SOURCE, full.unwrap_or_default());
    }
}

impl Member {
    /// Returns a message for operators if a write is blocked on a full disk.
    pub(super) fn full_disk(&self) -> Option<String> {
        let tables_wait = self.shared.store.waits_for_room.load(Ordering::Relaxed);
        (tables_wait || self.log.waits_for_room()).then(|| {
            let directory = self.config.directory.display();
            format!(
                "the disk of {directory} is full: this node stores nothing until space is freed, \
                 then resumes automatically; delete other programs' files or enlarge the disk"
            )
        })
    }
}

fn size_on(disk_bytes: u64) -> u64 {
    BYTES.min(disk_bytes / DISK_PART)
}

/// Returns whether the disk can take `bytes` from a peer and still keep enough free space for
/// votes, new entries and a restart.
pub(crate) fn has_room_for(bytes: u64, (free_bytes, disk_bytes): (u64, u64)) -> bool {
    free_bytes >= size_on(disk_bytes) + bytes
}

/// Deletes the ballast file if the disk is full.
pub(super) fn release(directory: &Path, (free_bytes, disk_bytes): (u64, u64)) -> io::Result<()> {
    let path = directory.join(FILE);
    if free_bytes >= size_on(disk_bytes) || !fs::exists(&path)? {
        return Ok(());
    }
    tracing::warn!(path = %path.display(), free_bytes, "disk full; deleting the ballast file");
    files::remove_file_if_there(&path)?;
    fs::File::open(directory)?.sync_all()
}

/// Creates the ballast file if it is missing or incomplete and enough space is free.
pub(super) fn keep(directory: &Path) {
    if let Err(error) = make(directory) {
        // Some file systems do not support preallocation.
        tracing::debug!(%error, "failed to create the ballast file");
    }
}

fn make(directory: &Path) -> io::Result<()> {
    let path = directory.join(FILE);
    let (free_bytes, disk_bytes) = fs::space(directory)?;
    let bytes = size_on(disk_bytes);
    let is_there = fs::metadata(&path).is_ok_and(|file| file.len() >= bytes);
    if is_there || free_bytes < MADE_WITH * bytes {
        return Ok(());
    }
    fs::allocate(&path, bytes).inspect_err(|_| drop(fs::remove_file(&path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_other_nodes_send_does_not_fill_the_disk() {
        const MIB: u64 = 1 << 20;
        let small = 80 * MIB;
        assert!(has_room_for(MIB, (6 * MIB, small)));
        assert!(!has_room_for(2 * MIB, (6 * MIB, small)));
        assert!(!has_room_for(MIB, (32 * MIB, 1000 * small)));
    }

    #[test]
    fn a_start_on_a_full_disk_gets_the_room_that_was_kept() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(FILE);
        // Simulate a process that was killed while creating the file.
        fs::write(&file, []).unwrap();
        keep(directory.path());
        assert_eq!(fs::metadata(&file).unwrap().len(), BYTES);
        let small = 80 << 20;
        release(directory.path(), (5 << 20, small)).unwrap();
        assert!(fs::exists(&file).unwrap());
        release(directory.path(), (0, small)).unwrap();
        assert!(!fs::exists(&file).unwrap());
    }
}

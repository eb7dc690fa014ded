//! The ballast file, which reserves disk space for recovery from a full disk.
//!
//! Even deleting old messages requires free space. A node whose disk is full deletes the ballast
//! file to gain that space, and creates it again once enough space is free.

use std::io;
use std::path::Path;

use crate::files;
use raftmq_env::fs;

const FILE_NAME: &str = "spare";
/// The ballast size. It covers the writes of startup and one retention run, mostly state flushes.
const BALLAST_BYTES: u64 = 32 << 20;
/// The ballast is at most the disk size divided by this. A small disk has little state to flush.
const DISK_SIZE_DIVISOR: u64 = 16;
/// The ballast is created only if this multiple of its size is free.
const FREE_SPACE_FACTOR: u64 = 4;

fn ballast_size(disk_bytes: u64) -> u64 {
    BALLAST_BYTES.min(disk_bytes / DISK_SIZE_DIVISOR)
}

/// Returns whether the disk can take `bytes` fetched from a peer and still have as much free space
/// as the ballast size, which is enough for votes, new entries and a restart.
pub(crate) fn has_space_for(bytes: u64, (free_bytes, disk_bytes): (u64, u64)) -> bool {
    free_bytes >= ballast_size(disk_bytes) + bytes
}

/// Deletes the ballast file if the disk is full, meaning that less than the ballast size is free.
pub(crate) fn release(directory: &Path, (free_bytes, disk_bytes): (u64, u64)) -> io::Result<()> {
    let path = directory.join(FILE_NAME);
    if free_bytes >= ballast_size(disk_bytes) || !fs::exists(&path)? {
        return Ok(());
    }
    tracing::warn!(path = %path.display(), free_bytes, "disk full; deleting the ballast file");
    files::remove_file_if_exists(&path)?;
    fs::File::open(directory)?.sync_all()
}

/// Creates the ballast file if it is missing or incomplete and enough space is free.
pub(crate) fn ensure(directory: &Path) {
    if let Err(error) = create(directory) {
        // Some file systems do not support preallocation.
        tracing::debug!(%error, "failed to create the ballast file");
    }
}

fn create(directory: &Path) -> io::Result<()> {
    let path = directory.join(FILE_NAME);
    let (free_bytes, disk_bytes) = fs::space(directory)?;
    let bytes = ballast_size(disk_bytes);
    let exists = fs::metadata(&path).is_ok_and(|file| file.len() >= bytes);
    if exists || free_bytes < FREE_SPACE_FACTOR * bytes {
        return Ok(());
    }
    fs::allocate(&path, bytes).inspect_err(|_| drop(fs::remove_file(&path)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_transfers_do_not_fill_the_disk() {
        const MIB: u64 = 1 << 20;
        let small = 80 * MIB;
        assert!(has_space_for(MIB, (6 * MIB, small)));
        assert!(!has_space_for(2 * MIB, (6 * MIB, small)));
        assert!(!has_space_for(MIB, (32 * MIB, 1000 * small)));
    }

    #[test]
    fn ballast_is_released_only_on_a_full_disk() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join(FILE_NAME);
        // Simulate a process that was killed while creating the file.
        fs::write(&file, []).unwrap();
        ensure(directory.path());
        assert_eq!(fs::metadata(&file).unwrap().len(), BALLAST_BYTES);
        let small = 80 << 20;
        release(directory.path(), (5 << 20, small)).unwrap();
        assert!(fs::exists(&file).unwrap());
        release(directory.path(), (0, small)).unwrap();
        assert!(!fs::exists(&file).unwrap());
    }
}

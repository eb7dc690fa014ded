//! File system helpers: durable creation, idempotent deletion and retries on a full disk.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftmq_env::fs::File;
use raftmq_env::{fs, task};

/// The delay between attempts to write to a full disk.
pub(crate) const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) fn is_disk_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether a store that failed to open with `error` would open on another disk or with another build.
pub(crate) fn leaves_data_intact(error: &io::Error) -> bool {
    is_disk_full(error) || error.kind() == io::ErrorKind::Unsupported
}

/// Returns whether `result` is a failure due to a full disk, and stores that in `is_waiting`. Logs
/// the start and the end of the wait.
pub(crate) fn track_disk_full<T>(is_waiting: &AtomicBool, result: &io::Result<T>) -> bool {
    let disk_full = result.as_ref().is_err_and(is_disk_full);
    match (is_waiting.swap(disk_full, Ordering::Relaxed), result) {
        (false, Err(error)) if disk_full => {
            tracing::error!(%error, "disk full; waiting for free space");
        }
        (true, Ok(_)) => tracing::info!("disk space is available again"),
        _ => (),
    }
    disk_full
}

/// Retries `operation` while the disk is full, blocking the thread. `is_waiting` is set during the
/// wait.
///
/// Do not use it to flush earlier writes: after a failed flush, the kernel may have dropped them.
pub(crate) fn retry_on_disk_full<T>(
    is_waiting: &AtomicBool,
    mut operation: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    loop {
        let result = operation();
        if !track_disk_full(is_waiting, &result) {
            return result;
        }
        task::pause(DISK_FULL_RETRY_INTERVAL);
    }
}

/// Returns the paths of the items in `directory`, in no particular order.
pub(crate) fn list_directory(directory: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(directory)?.map(|item| Ok(item?.path())).collect()
}

/// Deletes the directory tree or file at `path`, if there is one.
pub(crate) fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotADirectory => remove_file_if_exists(path),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

pub(crate) fn remove_file_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Adds `path` to the message of an OS error. Custom errors are assumed to name a file already.
pub(crate) fn with_path(path: &Path, error: io::Error) -> io::Error {
    if error.get_ref().is_some() {
        return error;
    }
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

/// Durably creates a directory and its missing ancestors.
pub(crate) fn create_directory(path: &Path) -> io::Result<()> {
    if fs::metadata(path).is_ok_and(|metadata| metadata.is_dir()) {
        return Ok(());
    }
    let parent = path.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    create_directory(parent)?;
    fs::create_dir_all(path)?;
    File::open(parent)?.sync_all()
}

/// Writes a file, then syncs it and its parent directory.
pub(crate) fn write_durably(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    path.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())
}

/// Locks `directory` until the returned file is dropped. Returns `None` if the lock is unavailable.
pub(crate) fn lock_directory(directory: &Path) -> io::Result<Option<File>> {
    let path = directory.join("lock");
    let lock = File::create(&path).map_err(|error| with_path(&path, error))?;
    Ok(lock.try_lock().is_ok().then_some(lock))
}

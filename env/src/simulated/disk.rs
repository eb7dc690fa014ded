//! A simulated disk that loses unflushed data on power loss.
//!
//! Each file has the contents that readers see and the contents that are durable; `fdatasync` makes
//! them equal. Directory changes stay in an ordered journal until the directory is flushed, as in
//! ext4 and XFS.
//!
//! On power loss, a random prefix of the journal and a random subset of the dirty sectors survive,
//! so an overwrite in place can be torn at any sector, in any order. Of appended data, only a
//! prefix survives, because those file systems extend a file's size as its data reaches the disk.
//!
//! Every modifying operation is counted, so that a crash can be injected between any two system
//! calls. Flushes, directory operations and reads can be given a latency, which blocks the calling
//! simulated thread. The disk can also be given a capacity.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;

use super::{draw, thread, trace};

/// The error message of an injected flush failure.
pub const FAILED_FLUSH: &str = "simulated failure of a flush";
/// The unit that the disk writes atomically.
const SECTOR_BYTES: usize = 512;

/// A simulated disk, which outlives the processes that use it.
#[derive(Clone, Default)]
pub struct Disk(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    root: Directory,
    journal: Vec<Vec<Change>>,
    faults: Faults,
    changes: u64,
    capacity_bytes: Option<u64>,
    /// A lower bound on the free space, if writes have a limit.
    free_bytes: u64,
}

/// The faults and latencies that are injected into a disk.
#[derive(Clone, Copy, Debug, Default)]
pub struct Faults {
    /// Kills the process instead of executing the n-th modifying operation from now; 1 is the next
    /// operation.
    pub crash_at_change: Option<u64>,
    /// Fails the n-th file flush from now; 1 is the next flush.
    pub fail_flush: Option<u64>,
    /// The minimum and maximum latency of a flush, in microseconds.
    pub flush_us: (u64, u64),
    /// The minimum and maximum latency of creating, renaming, linking or removing a file, in
    /// microseconds. It stands in for the time that these operations take with production-size
    /// data, because simulated files are tiny.
    pub directory_op_us: (u64, u64),
    /// The latency of reading one KiB, in microseconds.
    pub read_us: u64,
    /// The latency of a state store checkpoint, in microseconds. It models RocksDB flushing its
    /// memtables and linking its files.
    pub checkpoint_us: u64,
    /// The time that applying one log entry takes, in microseconds.
    pub apply_us: u64,
    /// A quota beyond which writes fail. Unlike the capacity, processes cannot query it.
    pub quota_bytes: Option<u64>,
    /// Whether flushes block until this flag is cleared.
    pub hangs: bool,
    /// Whether flushes complete only during 50 ms of every 1.5 s.
    pub stutters: bool,
    /// Whether writes to the state store block until this flag is cleared.
    pub state_store_hangs: bool,
}

type Directory = Arc<Mutex<Entries>>;

/// The entries of a directory: those that processes see (`live`) and those on disk (`durable`).
#[derive(Default)]
pub(super) struct Entries {
    live: BTreeMap<String, Inode>,
    durable: BTreeMap<String, Inode>,
}

#[derive(Clone)]
pub(super) enum Inode {
    File(Arc<Mutex<Content>>),
    Directory(Directory),
}

/// The contents of a file.
#[derive(Default)]
pub(super) struct Content {
    pub(super) data: Vec<u8>,
    synced: Vec<u8>,
    dirty: BTreeSet<usize>,
    pub(super) modified: Option<SystemTime>,
}

/// A change to one directory entry.
struct Change {
    directory: Directory,
    name: String,
    to: Option<Inode>,
}

fn not_found() -> io::Error {
    io::ErrorKind::NotFound.into()
}

/// Checks that a rename may replace `replaced`: a file can replace a file, and a directory can
/// replace an empty directory.
fn check_replaces(node: &Inode, replaced: &Inode) -> io::Result<()> {
    match (node, replaced) {
        (Inode::File(_), Inode::File(_)) => Ok(()),
        (Inode::File(_), Inode::Directory(_)) => Err(io::ErrorKind::IsADirectory.into()),
        (Inode::Directory(_), Inode::File(_)) => Err(io::ErrorKind::NotADirectory.into()),
        (Inode::Directory(_), Inode::Directory(replaced)) if replaced.lock().live.is_empty() => {
            Ok(())
        }
        (Inode::Directory(_), Inode::Directory(_)) => Err(io::ErrorKind::DirectoryNotEmpty.into()),
    }
}

impl Disk {
    /// Creates an empty disk, which is unlimited without a `capacity_bytes`.
    pub fn new(capacity_bytes: Option<u64>) -> Self {
        Self(Arc::new(Mutex::new(State { capacity_bytes, ..State::default() })))
    }

    /// Returns the available and the total bytes.
    pub(super) fn space(&self) -> (u64, u64) {
        let state = self.0.lock();
        match state.capacity_bytes {
            Some(total) => (total.saturating_sub(used_bytes(&state.root)), total),
            None => (u64::MAX >> 1, u64::MAX >> 1),
        }
    }

    /// Modifies the injected faults.
    pub fn set_faults(&self, change: impl FnOnce(&mut Faults)) {
        let mut state = self.0.lock();
        change(&mut state.faults);
        state.free_bytes = 0;
    }

    /// Returns the injected faults.
    pub fn faults(&self) -> Faults {
        self.0.lock().faults
    }

    /// Returns the number of modifying operations so far.
    pub fn changes(&self) -> u64 {
        self.0.lock().changes
    }

    /// Simulates a crash. With `power_lost`, a random part of the unflushed data is lost. Otherwise
    /// only the process died, and the page cache keeps all data.
    pub fn crash(&self, power_lost: bool) {
        let mut state = self.0.lock();
        state.faults.crash_at_change = None;
        state.faults.fail_flush = None;
        state.faults.hangs = false;
        if !power_lost {
            return;
        }
        let journal = std::mem::take(&mut state.journal);
        let kept = match draw().between(0, 3) {
            0 => 0,
            1 => journal.len(),
            _ => draw().between(0, journal.len() as u64) as usize,
        };
        let lost = journal.len() - kept;
        journal.into_iter().take(kept).for_each(commit);
        let mut counts = (0, 0);
        apply_power_loss(&state.root, &mut counts);
        trace::record(format_args!(
            "power loss: {lost} directory changes lost, {} dirty files, {} of them partly kept",
            counts.0, counts.1
        ));
    }

    /// Erases all contents of the disk.
    pub fn wipe(&self) {
        let mut state = self.0.lock();
        let State { faults, changes, capacity_bytes, .. } = *state;
        *state = State { faults, changes, capacity_bytes, ..State::default() };
    }

    /// Returns the entries of the top-level `directory` that would remain if a power loss dropped
    /// all unflushed changes now.
    pub fn durable_names(&self, directory: &str) -> Vec<String> {
        let directory = self.durable_directory(directory);
        directory.map_or_else(Vec::new, |found| found.lock().durable.keys().cloned().collect())
    }

    /// Calls `read` with the flushed contents of the file `name` in the top-level `directory`, or
    /// returns `None` if its directory entry is not durable. Omits bytes that an unflushed
    /// truncation has removed, although a power loss could restore them.
    pub fn read_durable<R>(
        &self,
        directory: &str,
        name: &str,
        read: impl FnOnce(&[u8]) -> R,
    ) -> Option<R> {
        let found = self.durable_directory(directory)?.lock().durable.get(name).cloned();
        let Some(Inode::File(file)) = found else { return None };
        let file = file.lock();
        Some(read(&file.synced[..file.synced.len().min(file.data.len())]))
    }

    fn durable_directory(&self, name: &str) -> Option<Directory> {
        match self.0.lock().root.lock().durable.get(name) {
            Some(Inode::Directory(directory)) => Some(directory.clone()),
            _ => None,
        }
    }

    /// Returns all files that a process can see, sorted by path.
    pub fn files(&self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        each_file(&self.0.lock().root, Path::new(""), &mut |path, _| files.push(path.to_owned()));
        files
    }

    /// Returns the total size of all files in bytes.
    pub fn used_bytes(&self) -> u64 {
        used_bytes(&self.0.lock().root)
    }

    /// Removes a file or directory to simulate its loss. No process may be running on the disk.
    ///
    /// # Errors
    /// Returns `NotFound` if the path does not exist.
    pub fn lose(&self, path: &Path) -> io::Result<()> {
        let (directory, name) = self.parent(path)?;
        let mut directory = directory.lock();
        directory.live.remove(&name).ok_or_else(not_found)?;
        directory.durable.remove(&name);
        trace::record(format_args!("{} disappears from a disk", path.display()));
        Ok(())
    }

    /// Flips one bit of the byte at `offset` in a file. No process may be running on the disk.
    ///
    /// # Errors
    /// Returns `NotFound` if the file does not exist or `offset` is out of range.
    pub fn flip_bit(&self, path: &Path, offset: usize) -> io::Result<()> {
        let Inode::File(file) = self.find(path)? else { return Err(not_found()) };
        let mut file = file.lock();
        let file = &mut *file;
        for bytes in [&mut file.data, &mut file.synced] {
            *bytes.get_mut(offset).ok_or_else(not_found)? ^= 0x10;
        }
        trace::record(format_args!("byte {offset} of {} is corrupted on a disk", path.display()));
        Ok(())
    }

    pub(super) fn wait_for_flush(&self) {
        let (low, high) = self.0.lock().faults.flush_us;
        if high > 0 {
            thread::sleep(draw().micros(low, high));
        }
        let is_stalled = || super::clock::elapsed().as_millis() % 1500 > 50;
        while self.faults().hangs || self.faults().stutters && is_stalled() {
            thread::sleep(Duration::from_millis(50));
        }
    }

    pub(super) fn wait_for_state_store(&self) {
        // Other threads run meanwhile, and read the changes that a checkpoint is writing.
        thread::sleep(draw().micros(100, 20_000));
        while self.faults().state_store_hangs {
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Blocks for the time that applying one log entry takes.
    pub fn wait_for_apply(&self) {
        let apply_us = self.faults().apply_us;
        if apply_us > 0 {
            thread::sleep(Duration::from_micros(apply_us));
        }
    }

    pub(super) fn wait_for_directory_op(&self) {
        let (low, high) = self.0.lock().faults.directory_op_us;
        if high > 0 {
            thread::sleep(draw().micros(low, high));
        }
    }

    pub(super) fn wait_for_checkpoint(&self) {
        let checkpoint_us = self.0.lock().faults.checkpoint_us;
        thread::sleep(Duration::from_micros(checkpoint_us));
    }

    /// Waits for the simulated latency of reading `count` bytes.
    pub(super) fn wait_for_read(&self, count: usize) {
        let read_us = self.0.lock().faults.read_us;
        thread::sleep(Duration::from_micros(read_us * count as u64 / 1024));
    }

    /// Reserves `count` more bytes, or fails with `StorageFull`.
    fn allocate(&self, count: usize) -> io::Result<()> {
        let mut state = self.0.lock();
        let Some(size_bytes) = state.faults.quota_bytes.or(state.capacity_bytes) else {
            return Ok(());
        };
        let count = count as u64;
        if state.free_bytes < count {
            state.free_bytes = size_bytes.saturating_sub(used_bytes(&state.root));
        }
        if state.free_bytes < count {
            return Err(io::ErrorKind::StorageFull.into());
        }
        state.free_bytes -= count;
        Ok(())
    }

    /// Counts a modifying operation, and returns whether the injected crash is due.
    pub(super) fn count_change(&self) -> bool {
        let mut state = self.0.lock();
        state.changes += 1;
        count_down(&mut state.faults.crash_at_change)
    }

    fn parent(&self, path: &Path) -> io::Result<(Directory, String)> {
        let name = path.file_name().ok_or_else(not_found)?.to_string_lossy().into_owned();
        let parent = path.parent().unwrap_or(Path::new(""));
        match self.find(parent)? {
            Inode::Directory(directory) => Ok((directory, name)),
            Inode::File(_) => Err(not_found()),
        }
    }

    pub(super) fn find(&self, path: &Path) -> io::Result<Inode> {
        let mut node = Inode::Directory(self.0.lock().root.clone());
        for part in path.components() {
            let Component::Normal(name) = part else { continue };
            let Inode::Directory(directory) = node else { return Err(not_found()) };
            let found = directory.lock().live.get(&*name.to_string_lossy()).cloned();
            node = found.ok_or_else(not_found)?;
        }
        Ok(node)
    }

    /// Returns the number of names of the file at `path`, or 0 if there is no such file.
    pub(super) fn link_count(&self, path: &Path) -> usize {
        let Ok(Inode::File(file)) = self.find(path) else { return 0 };
        let mut count = 0;
        each_file(&self.0.lock().root, Path::new(""), &mut |_, other| {
            count += usize::from(Arc::ptr_eq(&file, other));
        });
        count
    }

    fn set(&self, changes: Vec<Change>) {
        for change in &changes {
            let live = &mut change.directory.lock().live;
            match &change.to {
                Some(node) => live.insert(change.name.clone(), node.clone()),
                None => live.remove(&change.name),
            };
        }
        self.0.lock().journal.push(changes);
    }

    pub(super) fn put(&self, path: &Path, node: Inode) -> io::Result<()> {
        let (directory, name) = self.parent(path)?;
        self.set(vec![Change { directory, name, to: Some(node) }]);
        Ok(())
    }

    pub(super) fn remove(&self, path: &Path) -> io::Result<()> {
        self.find(path)?;
        let (directory, name) = self.parent(path)?;
        self.set(vec![Change { directory, name, to: None }]);
        Ok(())
    }

    pub(super) fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let node = self.find(from)?;
        if let Ok(replaced) = self.find(to) {
            check_replaces(&node, &replaced)?;
        }
        let (old, old_name) = self.parent(from)?;
        let (new, new_name) = self.parent(to)?;
        self.set(vec![
            Change { directory: old, name: old_name, to: None },
            Change { directory: new, name: new_name, to: Some(node) },
        ]);
        Ok(())
    }

    pub(super) fn list(&self, path: &Path) -> io::Result<Vec<String>> {
        match self.find(path)? {
            Inode::Directory(directory) => Ok(directory.lock().live.keys().cloned().collect()),
            Inode::File(_) => Err(not_found()),
        }
    }

    pub(super) fn write_at(
        &self,
        file: &Mutex<Content>,
        bytes: &[u8],
        offset: u64,
    ) -> io::Result<()> {
        let start = offset as usize;
        let end = offset as usize + bytes.len();
        let before = file.lock().data.len();
        self.allocate(end.saturating_sub(before))?;
        let mut file = file.lock();
        if file.data.len() < end {
            file.data.resize(end, 0);
        }
        file.data[start..end].copy_from_slice(bytes);
        file.mark_dirty(start, end);
        Ok(())
    }

    pub(super) fn set_len(&self, file: &Mutex<Content>, length: u64) -> io::Result<()> {
        let before = file.lock().data.len();
        let length = length as usize;
        self.allocate(length.saturating_sub(before))?;
        let mut file = file.lock();
        file.data.resize(length, 0);
        file.mark_dirty(before.min(length), length);
        Ok(())
    }

    /// Simulates `fdatasync` or `fsync` on a file or directory. Only an injected failure causes an
    /// error.
    pub(super) fn flush(&self, node: &Inode) -> io::Result<()> {
        match node {
            Inode::File(file) => {
                let fails = count_down(&mut self.0.lock().faults.fail_flush);
                let mut file = file.lock();
                if fails {
                    // Like the kernel, mark the pages as clean although they were not written.
                    file.dirty.clear();
                    return Err(io::Error::other(FAILED_FLUSH));
                }
                file.flush();
            }
            Inode::Directory(directory) => {
                let mut state = self.0.lock();
                let touches = |changes: &Vec<Change>| {
                    changes.iter().any(|change| Arc::ptr_eq(&change.directory, directory))
                };
                let through = state.journal.iter().rposition(touches).map_or(0, |at| at + 1);
                state.journal.drain(..through).for_each(commit);
            }
        }
        Ok(())
    }
}

impl Inode {
    pub(super) fn new_file() -> Self {
        Self::File(Arc::default())
    }

    pub(super) fn new_directory() -> Self {
        Self::Directory(Arc::default())
    }
}

impl Content {
    fn mark_dirty(&mut self, start: usize, end: usize) {
        self.dirty.extend(start / SECTOR_BYTES..end.div_ceil(SECTOR_BYTES));
    }

    fn flush(&mut self) {
        self.synced.resize(self.data.len(), 0);
        for sector in std::mem::take(&mut self.dirty) {
            copy_sector(&mut self.synced, &self.data, sector);
        }
    }

    /// Replaces the contents with a random outcome of a power loss. `counts` accumulates the number
    /// of dirty files, and the number that kept some unflushed data.
    fn apply_power_loss(&mut self, counts: &mut (u64, u64)) {
        if self.synced == self.data {
            self.dirty.clear();
            return;
        }
        counts.0 += 1;
        match draw().between(0, 3) {
            0 => (),
            1 => {
                counts.1 += 1;
                self.flush();
            }
            _ => {
                counts.1 += 1;
                self.flush_partially();
            }
        }
        self.data.clone_from(&self.synced);
        self.dirty.clear();
    }

    fn flush_partially(&mut self) {
        let old = self.synced.len();
        let new = self.data.len();
        if new > old {
            let mut end = draw().between(old as u64, new as u64) as usize;
            if draw().one_in(2) {
                end = (end.next_multiple_of(SECTOR_BYTES)).min(new);
            }
            self.synced.extend_from_slice(&self.data[old..end]);
        } else if draw().one_in(2) {
            self.synced.truncate(new);
        }
        for sector in std::mem::take(&mut self.dirty) {
            if sector * SECTOR_BYTES < old && draw().one_in(2) {
                let end = old.min(self.data.len()).min(self.synced.len());
                copy_sector(&mut self.synced, &self.data[..end], sector);
            }
        }
    }
}

fn copy_sector(to: &mut [u8], from: &[u8], sector: usize) {
    let start = sector * SECTOR_BYTES;
    let end = ((sector + 1) * SECTOR_BYTES).min(from.len());
    if start < end {
        to[start..end].copy_from_slice(&from[start..end]);
    }
}

fn commit(changes: Vec<Change>) {
    for change in changes {
        let durable = &mut change.directory.lock().durable;
        match change.to {
            Some(node) => durable.insert(change.name, node),
            None => durable.remove(&change.name),
        };
    }
}

fn apply_power_loss(directory: &Directory, counts: &mut (u64, u64)) {
    let nodes: Vec<Inode> = {
        let mut entries = directory.lock();
        entries.live = entries.durable.clone();
        entries.live.values().cloned().collect()
    };
    for node in nodes {
        match node {
            Inode::File(file) => file.lock().apply_power_loss(counts),
            Inode::Directory(directory) => apply_power_loss(&directory, counts),
        }
    }
}

fn count_down(fault: &mut Option<u64>) -> bool {
    match fault {
        Some(0 | 1) => {
            *fault = None;
            true
        }
        Some(left) => {
            *left -= 1;
            false
        }
        None => false,
    }
}

fn used_bytes(root: &Directory) -> u64 {
    let mut sizes = BTreeMap::new();
    each_file(root, Path::new(""), &mut |_, file| {
        // A file with several hard links is counted once.
        sizes.insert(Arc::as_ptr(file), file.lock().data.len() as u64);
    });
    sizes.values().sum()
}

fn each_file(
    directory: &Directory,
    path: &Path,
    visit: &mut impl FnMut(&Path, &Arc<Mutex<Content>>),
) {
    for (name, node) in &directory.lock().live {
        let path = path.join(name);
        match node {
            Inode::File(file) => visit(&path, file),
            Inode::Directory(directory) => each_file(directory, &path, visit),
        }
    }
}

//! Injects slow, hanging and failing system calls and clock skew into a running process.
//!
//! The dynamic linker preloads a library (`shim/shim.c`) that intercepts libc calls. The harness
//! and the library share one control file per node: the harness writes settings, and the library
//! writes counters. The file and its settings survive a restart of the process.
//!
//! ```text
//! offset  bytes  content (integers are 8 bytes, little-endian)
//!      0      8  magic "RMQSHIM4"
//!      8      8  sequence number, odd while the settings are being written
//!     16     40  clocks: realtime offset ns, monotonic offset ns, drift ppm, whether the monotonic
//!                clock drifts (0 or 1), anchor ns (CLOCK_MONOTONIC at the time of the update)
//!     56     48  sync delay ms, sync hang, sync error, no space (0 or 1 each), read delay ms,
//!                path length
//!    104   1024  path prefix of the files whose syncs, writes and reads are affected
//!   4096     56  counters, in the field order of `Counters`
//! ```
//!
//! A process that preloads the library but cannot map the control file exits with status 97. The
//! monotonic clock never goes backwards under any settings, and the host's clock is never changed.
//!
//! # Limitations
//!
//! - A failed fsync does not discard dirty pages as the kernel would. A process cannot know whether
//!   they were discarded, so it must not depend on either outcome.
//! - Statically linked programs and calls that bypass libc, such as `rdtsc`, are not affected.
//! - A wait that is already in progress keeps its original deadline.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::ensure;
use rustix::time::{ClockId, clock_gettime};

use super::compile;

use crate::owner;

const MAGIC: u64 = u64::from_le_bytes(*b"RMQSHIM4");
const SEQUENCE_OFFSET: u64 = 8;
const SETTINGS_OFFSET: u64 = 16;
const PATH_BYTES: usize = 1024;
const COUNTERS_OFFSET: u64 = 4096;
const CONTROL_BYTES: u64 = 8192;
const EXTENSION: &str = "shim";
/// The preferred directory for control files. It is in memory, so that updating a counter never
/// blocks on the disk under test.
const SHARED_MEMORY_DIR: &str = "/dev/shm";
/// The allowed drift: from one tenth to ten times the real speed.
const DRIFT_PPM: std::ops::RangeInclusive<i64> = -900_000..=9_000_000;
const MILLION: i128 = 1_000_000;

/// Clock skew settings. The default is the real time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Clocks {
    /// The initial offset of `CLOCK_REALTIME`. A negative value sets the clock back.
    pub realtime_offset_ns: i64,
    /// The microseconds that `CLOCK_REALTIME` gains per second, from -900,000 (one tenth of the
    /// real speed) to 9,000,000 (ten times the real speed).
    pub drift_ppm: i64,
    /// Whether the drift also applies to `CLOCK_MONOTONIC`, and therefore to timeouts and sleeps.
    pub drift_monotonic: bool,
}

/// The faults to inject into a process. The default injects none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The file or directory whose syncs, writes and reads are affected. An empty path matches
    /// every file, but never sockets or pipes. A relative path is resolved in [`Shim::set`].
    pub path: PathBuf,
    /// The latency added to `fsync` and `fdatasync`.
    pub sync_delay_ms: u64,
    /// Whether `fsync` and `fdatasync` block until this is cleared. The process can still be
    /// killed.
    pub sync_hang: bool,
    /// Whether `fsync` and `fdatasync` fail with `EIO`.
    pub sync_error: bool,
    /// Whether writes and allocations fail with `ENOSPC`, without a partial write.
    pub no_space: bool,
    /// The latency added to reads.
    pub read_delay_ms: u64,
    /// The clock skew.
    pub clocks: Clocks,
}

/// Counts of injected faults, summed over all processes that have used the control file.
///
/// I/O calls are counted only for files that match [`Settings::path`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// The number of processes that loaded the library.
    pub attached: u64,
    /// The number of delayed syncs.
    pub syncs_delayed: u64,
    /// The number of blocked syncs.
    pub syncs_hung: u64,
    /// The number of syncs that failed with an injected error.
    pub syncs_failed: u64,
    /// The number of writes and allocations that failed with an injected error.
    pub writes_failed: u64,
    /// The number of delayed reads.
    pub reads_delayed: u64,
    /// The number of clock reads that returned a skewed time.
    pub clock_reads: u64,
}

/// Controls the injected faults of one node. Dropping it clears them in running processes.
pub struct Shim {
    library: &'static Path,
    path: PathBuf,
    control: File,
    sequence: u64,
    monotonic: MonotonicSkew,
}

/// The skew of `CLOCK_MONOTONIC`, which reads `real + offset + drift × (real - anchor)`.
#[derive(Clone, Copy, Default)]
struct MonotonicSkew {
    offset_ns: i64,
    drift_ppm: i64,
    anchor_ns: i64,
}

impl Shim {
    /// Creates a control file with no active faults, compiling the library on first use.
    ///
    /// # Errors
    /// Fails if no C compiler is installed or the control file cannot be created.
    pub fn create() -> anyhow::Result<Self> {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let library = compile::SHIM.path()?;
        let memory = PathBuf::from(SHARED_MEMORY_DIR);
        let directory = if memory.is_dir() { memory } else { std::env::temp_dir() };
        owner::remove_orphans(&directory, EXTENSION);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = directory.join(format!("raftmq-{number}.{}.{EXTENSION}", owner::current_id()?));
        let control = File::options().read(true).write(true).create_new(true).open(&path)?;
        let mut shim =
            Self { library, path, control, sequence: 0, monotonic: MonotonicSkew::default() };
        shim.control.set_len(CONTROL_BYTES)?;
        shim.reset()?;
        shim.control.write_all_at(&MAGIC.to_le_bytes(), 0)?;
        Ok(shim)
    }

    /// Returns the environment variables that load the shim into a new process.
    pub fn environment(&self) -> [(String, String); 2] {
        [("LD_PRELOAD", self.library), ("RAFTMQ_SHIM_CONTROL", self.path.as_path())]
            .map(|(name, path)| (name.to_owned(), path.display().to_string()))
    }

    /// Replaces all settings for running and future processes. The change also applies to calls in
    /// progress: a blocked or delayed call resumes as soon as the new settings allow it.
    ///
    /// The monotonic clock continues from its current value. The realtime clock loses the drift
    /// that it has accumulated.
    ///
    /// # Errors
    /// Fails without changing anything if the drift is out of range or the path exceeds 1024 bytes.
    pub fn set(&mut self, settings: &Settings) -> anyhow::Result<()> {
        let clocks = settings.clocks;
        ensure!(
            DRIFT_PPM.contains(&clocks.drift_ppm),
            "clock drift must be within {DRIFT_PPM:?} ppm"
        );
        let path = absolute(&settings.path)?;
        let path = path.as_os_str().as_bytes();
        // Reduce "/" to the empty prefix, which matches every file.
        let path = path.strip_suffix(b"/").unwrap_or(path);
        ensure!(path.len() <= PATH_BYTES, "path exceeds {PATH_BYTES} bytes");
        let now = clock_gettime(ClockId::Monotonic);
        let now_ns = now.tv_sec * 1_000_000_000 + now.tv_nsec;
        let monotonic = MonotonicSkew {
            offset_ns: self.monotonic.offset_at(now_ns),
            drift_ppm: if clocks.drift_monotonic { clocks.drift_ppm } else { 0 },
            anchor_ns: now_ns,
        };
        let words = [
            clocks.realtime_offset_ns as u64,
            monotonic.offset_ns as u64,
            clocks.drift_ppm as u64,
            u64::from(clocks.drift_monotonic),
            now_ns as u64,
            settings.sync_delay_ms,
            u64::from(settings.sync_hang),
            u64::from(settings.sync_error),
            u64::from(settings.no_space),
            settings.read_delay_ms,
            path.len() as u64,
        ];
        let mut bytes: Vec<u8> = words.into_iter().flat_map(u64::to_le_bytes).collect();
        bytes.extend(path);
        bytes.resize(words.len() * 8 + PATH_BYTES, 0);
        self.write(&bytes)?;
        self.monotonic = monotonic;
        Ok(())
    }

    /// Clears all faults. The monotonic clock keeps its accumulated offset.
    pub fn reset(&mut self) -> anyhow::Result<()> {
        self.set(&Settings::default())
    }

    /// Returns the counts of the faults injected so far.
    pub fn counters(&self) -> anyhow::Result<Counters> {
        let counter = |number: u64| -> anyhow::Result<u64> {
            let mut bytes = [0; 8];
            self.control.read_exact_at(&mut bytes, COUNTERS_OFFSET + 8 * number)?;
            Ok(u64::from_le_bytes(bytes))
        };
        Ok(Counters {
            attached: counter(0)?,
            syncs_delayed: counter(1)?,
            syncs_hung: counter(2)?,
            syncs_failed: counter(3)?,
            writes_failed: counter(4)?,
            reads_delayed: counter(5)?,
            clock_reads: counter(6)?,
        })
    }

    fn write(&mut self, settings: &[u8]) -> anyhow::Result<()> {
        self.control.write_all_at(&(self.sequence + 1).to_le_bytes(), SEQUENCE_OFFSET)?;
        self.control.write_all_at(settings, SETTINGS_OFFSET)?;
        self.sequence += 2;
        self.control.write_all_at(&self.sequence.to_le_bytes(), SEQUENCE_OFFSET)?;
        Ok(())
    }
}

impl Drop for Shim {
    fn drop(&mut self) {
        // Unblock any process that still has the control file mapped.
        let _reset = self.reset();
        let _removed = std::fs::remove_file(&self.path);
    }
}

impl MonotonicSkew {
    /// Returns the offset from the real monotonic clock when that clock reads `now_ns`.
    fn offset_at(self, now_ns: i64) -> i64 {
        let elapsed_ns = i128::from(now_ns - self.anchor_ns);
        self.offset_ns + (elapsed_ns * i128::from(self.drift_ppm) / MILLION) as i64
    }
}

/// Returns `path` as the kernel reports it for open files: absolute, with symbolic links resolved
/// in the part that already exists.
fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    if path.as_os_str().is_empty() {
        return Ok(PathBuf::new());
    }
    let path = std::path::absolute(path)?;
    for ancestor in path.ancestors() {
        if let Ok(real) = ancestor.canonicalize() {
            // Joining an empty path would append a slash.
            let rest = path.strip_prefix(ancestor)?;
            return Ok(if rest.as_os_str().is_empty() { real } else { real.join(rest) });
        }
    }
    Ok(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn monotonic_drift_accumulates_from_the_current_offset() {
        let fast = MonotonicSkew { offset_ns: 5, drift_ppm: 1_000_000, anchor_ns: 100 };
        assert_eq!(fast.offset_at(100), 5);
        assert_eq!(fast.offset_at(400), 305);
        let slow = MonotonicSkew { drift_ppm: -500_000, ..fast };
        assert_eq!(slow.offset_at(400), -145);
    }
}

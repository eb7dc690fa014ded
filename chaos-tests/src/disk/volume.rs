//! Per-node file systems that can lose power or fill up.
//!
//! A volume is ext4 on a loop device that is backed by a sparse file. A power cut is the shutdown
//! ioctl without a flush. After it, no cached data reaches the image and every write and sync
//! fails, so a remount finds only durable data. XFS has the same ioctl, but its tools are often
//! missing.
//!
//! # Power cut sequence
//!
//! Suspend the processes, cut the power, kill the processes, and remount. Killing them before the
//! cut would give the kernel time to write back their dirty pages. If they ran during the cut, a
//! sync in progress could report success for lost data (one in five does on a busy machine). After
//! a real power cut, no process would observe that result.
//!
//! # Invariants
//!
//! A file system is shut down before it is unmounted, so that a copy of the mount in another mount
//! namespace can no longer write to the image. Each mount has a dedicated loop device, which the
//! kernel removes together with the mount.
//!
//! # Blocking
//!
//! All functions block, usually for milliseconds. A power cut with a remount takes a few hundred
//! milliseconds. `COMMAND_TIMEOUT` bounds each external command.
//!
//! # Limitations
//!
//! The caller kills and restarts the processes. A power cut loses only whole pages;
//! [`super::corruption`] simulates torn writes. Disks that acknowledge a flush without performing
//! it are not simulated.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use raftmq_test_cluster::owner;
use raftmq_test_cluster::{compile, tool};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::stop;

/// The timeout of one external command. Unmounting has to wait for the disk.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for retrying an unmount. The kernel closes the files of a killed process shortly
/// after it reports the exit.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for unmounting a dropped volume before falling back to a lazy unmount.
const CLEANUP_UNMOUNT_TIMEOUT: Duration = Duration::from_secs(2);
const UNMOUNT_RETRY_DELAY: Duration = Duration::from_millis(10);
const EXTENSION: &str = "volume";
/// The name of the file that occupies the free space of a filled volume.
const FILLER: &str = "filler";
const BLOCK_BYTES: u64 = 4096;
/// The smallest size for which mkfs creates a journal, plus a margin.
const SIZE_BYTES_MIN: u64 = 8 << 20;
const PROBE_BYTES: u64 = 16 << 20;

/// A mounted ext4 file system on a loop device. Dropping it unmounts it and deletes its image.
pub struct Volume {
    image: PathBuf,
    mount: PathBuf,
}

/// Checks that this machine can create, power-cut and remount a volume. The result is cached.
///
/// # Errors
/// Returns a description of the missing capability.
pub fn supported() -> Result<(), String> {
    static PROBED: OnceLock<Result<(), String>> = OnceLock::new();
    let probed = PROBED.get_or_init(|| probe().map_err(|error| format!("{error:#}")));
    probed.clone()
}

fn probe() -> anyhow::Result<()> {
    let uid = std::fs::metadata("/proc/self")?.uid();
    ensure!(uid == 0, "mounting requires root, but the current uid is {uid}");
    let owner_tag = owner::current_id()?;
    let directory = std::env::temp_dir().join(format!("raftmq-volume-probe.{owner_tag}"));
    std::fs::create_dir_all(&directory)?;
    let probed = (|| {
        let volume = Volume::create(&directory, "probe", PROBE_BYTES)?;
        let file = volume.path().join("file");
        std::fs::write(&file, "synced")?;
        File::open(&file)?.sync_all()?;
        File::open(volume.path())?.sync_all()?;
        let unsynced = volume.path().join("unsynced");
        std::fs::write(&unsynced, "in memory")?;
        power_cut(&[&volume], &[])?;
        ensure!(std::fs::write(&file, "late").is_err(), "a write succeeded after the power cut");
        volume.remount()?;
        let found = std::fs::read_to_string(&file)?;
        ensure!(found == "synced", "a synced file contains {found:?} after a power cut");
        let found = std::fs::read_to_string(&unsynced).unwrap_or_default();
        ensure!(found != "in memory", "an unsynced write survived the power cut");
        Ok(())
    })();
    // The directory is empty unless the cleanup of the volume failed.
    let _kept = std::fs::remove_dir(&directory);
    probed
}

impl Volume {
    /// Creates an empty file system of `size_bytes` (at least 8 MiB, including the journal) and
    /// mounts it at `<directory>/<name>`. The image is a sparse file in `directory`.
    ///
    /// First removes the volumes that killed runs left behind.
    ///
    /// # Errors
    /// Fails if the size is too small or an external command fails. The error contains the command
    /// and its error output, and the partially created volume is removed.
    pub fn create(directory: &Path, name: &str, size_bytes: u64) -> anyhow::Result<Self> {
        ensure!(size_bytes >= SIZE_BYTES_MIN, "volume must be at least {SIZE_BYTES_MIN} bytes");
        remove_leftovers(directory);
        let mount = directory.join(name);
        std::fs::create_dir_all(&mount)?;
        let mount = mount.canonicalize()?;
        let image = mount.with_file_name(format!("{name}.{}.{EXTENSION}", owner::current_id()?));
        File::create_new(&image)
            .with_context(|| format!("failed to create image {}", image.display()))?
            .set_len(size_bytes)?;
        // From here on, `Drop` cleans up after a failure.
        let volume = Self { image, mount };
        // Reserve no blocks for root, so that a full disk is also full for root. Disable lazy
        // initialization, whose background I/O would disturb measurements.
        let options = ["-q", "-F", "-b", "4096", "-m", "0", "-E", "nodiscard,lazy_itable_init=0"];
        let mut arguments: Vec<&std::ffi::OsStr> = options.iter().map(AsRef::as_ref).collect();
        arguments.push(volume.image.as_ref());
        tool::run("mkfs.ext4", &arguments, COMMAND_TIMEOUT)?;
        volume.attach()?;
        std::fs::remove_dir(volume.mount.join("lost+found"))?;
        Ok(volume)
    }

    /// Returns the mount point as an absolute path without symbolic links.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Returns the free space that is available to unprivileged processes.
    fn available_bytes(&self) -> anyhow::Result<u64> {
        let stat = rustix::fs::statvfs(&self.mount)?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    /// Remounts the volume after a power cut, which replays its journal.
    ///
    /// # Errors
    /// Fails if a process still uses the volume after 10 s. If mounting fails, the volume stays
    /// unmounted.
    pub fn remount(&self) -> anyhow::Result<()> {
        unmount(&self.mount, UNMOUNT_TIMEOUT)?;
        self.attach()
    }

    /// Allocates all free space except `leave_bytes` and a few blocks.
    ///
    /// # Errors
    /// Fails if the volume's power is cut, or if less than `leave_bytes` is available.
    pub fn fill(&self, leave_bytes: u64) -> anyhow::Result<()> {
        // Without the mount, the filler file would fill the host's disk.
        ensure!(is_mounted(&self.mount)?, "{} is not mounted", self.mount.display());
        let filler = File::options()
            .create(true)
            .append(true)
            .open(self.mount.join(FILLER))
            .context("failed to create the filler file")?;
        let mut allocated = filler.metadata()?.len();
        let available = self.available_bytes()?;
        ensure!(available >= leave_bytes, "only {available} bytes are available");
        let mut step = available - leave_bytes;
        while step >= BLOCK_BYTES {
            let spare = self.available_bytes()?.saturating_sub(leave_bytes);
            step = step.min(spare) / BLOCK_BYTES * BLOCK_BYTES;
            if step == 0 {
                break;
            }
            match rustix::fs::fallocate(&filler, FallocateFlags::empty(), allocated, step) {
                Ok(()) => allocated += step,
                Err(Errno::NOSPC) => step /= 2,
                Err(error) => bail!("failed to fill {}: {error}", self.mount.display()),
            }
        }
        Ok(())
    }

    /// Frees the space that [`Self::fill`] allocated, if any.
    pub fn release(&self) -> anyhow::Result<()> {
        match std::fs::remove_file(self.mount.join(FILLER)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Attaches the image to a loop device and mounts the device.
    fn attach(&self) -> anyhow::Result<()> {
        let image = self.image.as_os_str();
        let device =
            tool::run("losetup", &["--find".as_ref(), "--show".as_ref(), image], COMMAND_TIMEOUT)?;
        let arguments = ["-t", "ext4", "-o", "noatime", &device].map(AsRef::as_ref);
        let mounted = tool::run(
            "mount",
            &[&arguments[..], &[self.mount.as_os_str()]].concat(),
            COMMAND_TIMEOUT,
        );
        // The kernel detaches an unused device immediately, and a mounted one on unmount.
        let detached = tool::run("losetup", &["--detach", &device], COMMAND_TIMEOUT);
        mounted?;
        detached.map(drop)
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        clean_up(&self.mount, &self.image, CLEANUP_UNMOUNT_TIMEOUT);
    }
}

/// Cuts the power of several volumes simultaneously, using one thread per volume.
///
/// First suspends `process_ids`, which must include every process that uses the volumes. The caller
/// then kills the suspended processes and calls [`Volume::remount`]. Data that was not synced
/// before the suspension is almost certainly lost.
///
/// # Errors
/// Fails if a process cannot be suspended or a volume cannot be shut down. Other volumes may
/// already have lost power.
pub fn power_cut(volumes: &[&Volume], process_ids: &[u32]) -> anyhow::Result<()> {
    let mounts: Vec<&Path> = volumes.iter().map(|volume| volume.path()).collect();
    stop::stop(process_ids)?;
    shut_down(&mounts)
}

/// Removes the leftovers of killed runs: all their mounts and loop devices, and their images in
/// `directory`. Errors are ignored, because another run may be cleaning up concurrently.
fn remove_leftovers(directory: &Path) {
    for entry in std::fs::read_dir("/sys/block").into_iter().flatten().flatten() {
        let device = entry.file_name().to_string_lossy().into_owned();
        let Ok(image) = std::fs::read_to_string(entry.path().join("loop/backing_file")) else {
            continue;
        };
        let image = PathBuf::from(image.trim().trim_end_matches(" (deleted)"));
        let name = image.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let owner_tag = owner::id_in_file_name(&name, EXTENSION);
        if owner_tag.is_none_or(owner::is_alive) {
            continue;
        }
        let device = format!("/dev/{device}");
        let arguments = ["--noheadings", "--output", "TARGET", "--source", &device];
        let mounts = tool::run("findmnt", &arguments, COMMAND_TIMEOUT).unwrap_or_default();
        for mount in mounts.lines() {
            clean_up(Path::new(mount), &image, Duration::ZERO);
        }
        // The device is attached but not mounted if the run died between the two steps.
        let _detached = tool::run("losetup", &["--detach", &device], COMMAND_TIMEOUT);
        let _gone = std::fs::remove_file(&image);
    }
    owner::remove_orphans(directory, EXTENSION);
}

/// Shuts down several mounted file systems simultaneously. See `shim/volume.c`.
fn shut_down(mounts: &[&Path]) -> anyhow::Result<()> {
    tool::run(compile::VOLUME.path()?, mounts, COMMAND_TIMEOUT).map(drop)
}

fn unmount(mount: &Path, timeout: Duration) -> anyhow::Result<()> {
    let start = Instant::now();
    while let Err(error) = tool::run("umount", &[mount], COMMAND_TIMEOUT) {
        if start.elapsed() > timeout {
            return Err(error.context("a process still uses the volume"));
        }
        std::thread::sleep(UNMOUNT_RETRY_DELAY);
    }
    Ok(())
}

/// Unmounts a volume in any state and deletes its image, ignoring errors.
fn clean_up(mount: &Path, image: &Path, timeout: Duration) {
    if is_mounted(mount).unwrap_or(true) {
        // Shutting down avoids writing back unneeded data, and fails the I/O of any process that
        // still uses the volume.
        let _cut = shut_down(&[mount]);
        if unmount(mount, timeout).is_err() {
            // The kernel removes the mount and its loop device when the last user exits.
            let _unmounted =
                tool::run("umount", &["--lazy".as_ref(), mount.as_os_str()], COMMAND_TIMEOUT);
        }
    }
    let _deleted = std::fs::remove_file(image);
    // This fails if the volume is still mounted or the mount point contains files.
    let _removed = std::fs::remove_dir(mount);
}

/// Returns whether `mount` is a mount point.
fn is_mounted(mount: &Path) -> anyhow::Result<bool> {
    let parent = mount.parent().context("the root is always mounted")?;
    Ok(std::fs::symlink_metadata(mount)?.dev() != std::fs::symlink_metadata(parent)?.dev())
}

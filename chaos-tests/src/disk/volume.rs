//! One file system for each node, in a file of its own: it can lose power, and be full.
//!
//! ext4 on a loop device on a sparse file. A power cut is the shutdown ioctl without flush: from
//! then on nothing that is only in memory reaches the file, every write and sync fails, and what is
//! found after a remount is what had been made durable.
//!
//! Order: the processes are stopped, the power is cut, the processes are killed, the volume is
//! mounted again. Not killed before the cut: the kernel would have time to write out what they leave.
//! Not running during the cut: a sync that is under way returns success after it, now and then (one
//! in five on a busy machine), for data that is not there; with real power nobody would hear that.
//!
//! Invariants: a file system is shut down before it is unmounted, so that a copy of the mount in
//! another mount namespace cannot write to the file any more; each mount has a loop device of its
//! own, which the kernel removes with the mount.
//!
//! Blocking: every call takes milliseconds, a power cut with remount a few hundred; bounded by
//! `TOOL_LIMIT` for each command that is run.
//!
//! Not here: killing and starting processes, which is the caller's; losing single sectors of what
//! was never synced (ext4 loses whole pages, see [`super::damage`]); a disk that lies about a flush.
//! Not xfs: its tools are missing on common machines, and the cut is the same ioctl.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::{compile, stop, tool};
use crate::owner;

/// For one command of the system. Unmounting waits for a disk.
const TOOL_LIMIT: Duration = Duration::from_secs(30);
/// The kernel closes the files of a killed process a moment after its end was reported.
const BUSY_LIMIT: Duration = Duration::from_secs(10);
/// The same for a volume that is not needed any more: after this the kernel does the rest.
const ABANDON_LIMIT: Duration = Duration::from_secs(2);
const BUSY_PAUSE: Duration = Duration::from_millis(10);
const EXTENSION: &str = "volume";
/// Takes the space of a full volume.
const FILLER: &str = "filler";
const BLOCK_BYTES: u64 = 4096;
/// The smallest that mkfs makes with a journal, and some.
const SIZE_BYTES_MIN: u64 = 8 << 20;
const PROBE_BYTES: u64 = 16 << 20;

/// A mounted file system of its own.
pub struct Volume {
    image: PathBuf,
    mount: PathBuf,
}

/// Whether volumes can be made, cut and mounted again here, by doing so once.
///
/// # Errors
/// What is missing, as a sentence.
pub fn supported() -> Result<(), String> {
    static PROBED: OnceLock<Result<(), String>> = OnceLock::new();
    let probed = PROBED.get_or_init(|| probe().map_err(|error| format!("{error:#}")));
    probed.clone()
}

fn probe() -> anyhow::Result<()> {
    let uid = std::fs::metadata("/proc/self")?.uid();
    ensure!(uid == 0, "only root can mount, this is user {uid}");
    let mark = owner::mark()?;
    let directory = std::env::temp_dir().join(format!("raftmq-volume-probe.{mark}"));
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
        ensure!(std::fs::write(&file, "late").is_err(), "a shut down file system takes writes");
        volume.remount()?;
        let found = std::fs::read_to_string(&file)?;
        ensure!(found == "synced", "a synced file holds {found:?} after a power cut");
        let found = std::fs::read_to_string(&unsynced).unwrap_or_default();
        ensure!(found != "in memory", "a power cut lost nothing");
        Ok(())
    })();
    // Empty by now, if all went well.
    let _kept = std::fs::remove_dir(&directory);
    probed
}

impl Volume {
    /// Makes a file system of `size_bytes` (8 MiB or more; some of it goes to the journal) and mounts
    /// it, empty, at `<directory>/<name>`. The image is a sparse file beside it.
    ///
    /// Removes first what dead runs left.
    ///
    /// # Errors
    /// The command that failed, with its complaint. Nothing is left behind then.
    pub fn create(directory: &Path, name: &str, size_bytes: u64) -> anyhow::Result<Self> {
        ensure!(size_bytes >= SIZE_BYTES_MIN, "a volume has {SIZE_BYTES_MIN} bytes or more");
        remove_leftovers(directory);
        let mount = directory.join(name);
        std::fs::create_dir_all(&mount)?;
        let mount = mount.canonicalize()?;
        let image = mount.with_file_name(format!("{name}.{}.{EXTENSION}", owner::mark()?));
        File::create_new(&image)
            .with_context(|| format!("{} exists already", image.display()))?
            .set_len(size_bytes)?;
        // From here on dropping it cleans up.
        let volume = Self { image, mount };
        // Nothing is kept for root, so that a full disk is as full as it looks; nothing is left to
        // be initialised in the background, which would disturb measurements.
        let options = ["-q", "-F", "-b", "4096", "-m", "0", "-E", "nodiscard,lazy_itable_init=0"];
        let mut arguments: Vec<&std::ffi::OsStr> = options.iter().map(AsRef::as_ref).collect();
        arguments.push(volume.image.as_ref());
        tool::run("mkfs.ext4", &arguments, TOOL_LIMIT)?;
        volume.attach()?;
        std::fs::remove_dir(volume.mount.join("lost+found"))?;
        Ok(volume)
    }

    /// Where it is mounted: an absolute path without symbolic links.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// What unprivileged processes can still allocate.
    fn available_bytes(&self) -> anyhow::Result<u64> {
        let stat = rustix::fs::statvfs(&self.mount)?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    /// Mounts it again after a power cut, with its journal replayed.
    ///
    /// # Errors
    /// After 10 s, when a process still uses it. What failed to mount stays unmounted.
    pub fn remount(&self) -> anyhow::Result<()> {
        unmount(&self.mount, BUSY_LIMIT)?;
        self.attach()
    }

    /// Takes all space but `leave_bytes` and some blocks.
    ///
    /// # Errors
    /// When the volume is cut, or less than `leave_bytes` is available.
    pub fn fill(&self, leave_bytes: u64) -> anyhow::Result<()> {
        // Else it would be the disk of the machine that fills up.
        ensure!(is_mounted(&self.mount)?, "{} is not mounted", self.mount.display());
        let filler = File::options()
            .create(true)
            .append(true)
            .open(self.mount.join(FILLER))
            .context("could not make the filler")?;
        let mut taken = filler.metadata()?.len();
        let available = self.available_bytes()?;
        ensure!(available >= leave_bytes, "only {available} bytes are available");
        let mut step = available - leave_bytes;
        while step >= BLOCK_BYTES {
            let spare = self.available_bytes()?.saturating_sub(leave_bytes);
            step = step.min(spare) / BLOCK_BYTES * BLOCK_BYTES;
            if step == 0 {
                break;
            }
            match rustix::fs::fallocate(&filler, FallocateFlags::empty(), taken, step) {
                Ok(()) => taken += step,
                Err(Errno::NOSPC) => step /= 2,
                Err(error) => bail!("could not fill {}: {error}", self.mount.display()),
            }
        }
        Ok(())
    }

    /// Gives back what [`Self::fill`] took. Not an error when nothing was taken.
    pub fn release(&self) -> anyhow::Result<()> {
        match std::fs::remove_file(self.mount.join(FILLER)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    /// Gives the image a loop device and mounts that.
    fn attach(&self) -> anyhow::Result<()> {
        let image = self.image.as_os_str();
        let device =
            tool::run("losetup", &["--find".as_ref(), "--show".as_ref(), image], TOOL_LIMIT)?;
        let arguments = ["-t", "ext4", "-o", "noatime", &device].map(AsRef::as_ref);
        let mounted =
            tool::run("mount", &[&arguments[..], &[self.mount.as_os_str()]].concat(), TOOL_LIMIT);
        // A device in use is detached with its last user; one that is not, now.
        let detached = tool::run("losetup", &["--detach", &device], TOOL_LIMIT);
        mounted?;
        detached.map(drop)
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        clean_up(&self.mount, &self.image, ABANDON_LIMIT);
    }
}

/// Cuts the power of several volumes at once, from a thread each.
///
/// Stops the processes that use them first, all of which have to be named. The caller then kills
/// them, which works on a stopped process, and calls [`Volume::remount`]. What was not synced when
/// they were stopped will hardly be found again.
///
/// # Errors
/// When a process cannot be stopped, or a volume refused; others may have been cut.
pub fn power_cut(volumes: &[&Volume], process_ids: &[u32]) -> anyhow::Result<()> {
    let mounts: Vec<&Path> = volumes.iter().map(|volume| volume.path()).collect();
    stop::stop(process_ids)?;
    shut_down(&mounts)
}

/// Removes what dead runs left: their mounts and loop devices anywhere, their images in `directory`.
/// Best effort: what another run removes at the same time is no error.
fn remove_leftovers(directory: &Path) {
    for item in std::fs::read_dir("/sys/block").into_iter().flatten().flatten() {
        let device = item.file_name().to_string_lossy().into_owned();
        let Ok(image) = std::fs::read_to_string(item.path().join("loop/backing_file")) else {
            continue;
        };
        let image = PathBuf::from(image.trim().trim_end_matches(" (deleted)"));
        let name = image.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let mark = owner::mark_in(&name, EXTENSION);
        if mark.is_none_or(owner::is_alive) {
            continue;
        }
        let device = format!("/dev/{device}");
        let arguments = ["--noheadings", "--output", "TARGET", "--source", &device];
        let mounts = tool::run("findmnt", &arguments, TOOL_LIMIT).unwrap_or_default();
        for mount in mounts.lines() {
            clean_up(Path::new(mount), &image, Duration::ZERO);
        }
        // Attached and not mounted: the run died in between.
        let _detached = tool::run("losetup", &["--detach", &device], TOOL_LIMIT);
        let _gone = std::fs::remove_file(&image);
    }
    owner::remove_orphans(directory, EXTENSION);
}

/// Shuts down several mounted file systems at once, see `shim/volume.c`.
fn shut_down(mounts: &[&Path]) -> anyhow::Result<()> {
    tool::run(compile::VOLUME.path()?, mounts, TOOL_LIMIT).map(drop)
}

fn unmount(mount: &Path, limit: Duration) -> anyhow::Result<()> {
    let begin = Instant::now();
    while let Err(error) = tool::run("umount", &[mount], TOOL_LIMIT) {
        if begin.elapsed() > limit {
            return Err(error.context("a process still uses the volume"));
        }
        std::thread::sleep(BUSY_PAUSE);
    }
    Ok(())
}

/// Unmounts and deletes, whatever state things are in.
fn clean_up(mount: &Path, image: &Path, limit: Duration) {
    if is_mounted(mount).unwrap_or(true) {
        // The data is not needed any more, so it is not worth writing; and a process that still
        // uses it cannot continue.
        let _cut = shut_down(&[mount]);
        if unmount(mount, limit).is_err() {
            // Goes when the last process that uses it ends, and the loop device with it.
            let _unmounted =
                tool::run("umount", &["--lazy".as_ref(), mount.as_os_str()], TOOL_LIMIT);
        }
    }
    let _deleted = std::fs::remove_file(image);
    // Stays if it is still mounted, or if something was put below the mount.
    let _removed = std::fs::remove_dir(mount);
}

/// Whether something is mounted exactly here.
fn is_mounted(mount: &Path) -> anyhow::Result<bool> {
    let parent = mount.parent().context("the root is always mounted")?;
    Ok(std::fs::symlink_metadata(mount)?.dev() != std::fs::symlink_metadata(parent)?.dev())
}

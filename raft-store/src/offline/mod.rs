//! Offline recovery: creates a new broker group from the data of a stopped one. It serves backup
//! restores, disaster recovery and the loss of all state stores.
//!
//! ```text
//!   data directories ─┐    newest readable state ──► apply the later entries ──► snapshot
//!   a backup ─────────┼──►
//!   the object store ─┘    each entry from any source that has it intact ──────► segments
//! ```
//!
//! A [`Recovery`] never modifies its sources. It works in the `recovery` subdirectory of its
//! [`Target`], and moves the result out when complete. The result is a normal data directory with a
//! new broker group id and a snapshot that covers the whole log.

mod merge;
mod survivor;

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use raftmq_env::{KvStore, fs};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::WallTime;

use self::merge::{LogWriter, Merge, Part, Source};
pub use self::survivor::Survivor;
use crate::commit_log::format::FrameKind;
use crate::commit_log::{LogPosition, format};
use crate::group_id::recovered_group_id;
use crate::objects::{ObjectStore, object_name};
use crate::segments::Throttle;
use crate::snapshot::{Incoming, SnapshotDirectory};
use crate::state::group_file;
use crate::state::manifest::{Change, SegmentRecord, State};
use crate::state_machine::{Apply, Replica, SharedState};
use crate::{commit_log, files, snapshot, types};

/// The working subdirectory of the target directory.
const WORK_DIRECTORY: &str = "recovery";
/// The commit marker in [`WORK_DIRECTORY`]. It names the directory that receives the replaced data.
const COMPLETE: &str = "COMPLETE";
/// The parts of the target directory that a recovery replaces.
pub(crate) const REPLACED: [&str; 5] = ["log", "state", "snapshots", "incoming", "start-over"];

/// The state machine operations that offline recovery needs in addition to [`Apply`].
pub trait Recover: Apply {
    /// Signals that unapplied entries are missing, so later entries may refer to absent state.
    fn skip_entries(&mut self);

    /// Makes the next [`Apply::apply`] ignore the commands of its entry.
    fn skip_next_commands(&mut self);

    /// Returns the body of an entry that accepts the loss of `entries`, which drops their messages.
    fn accept_loss(&self, entries: &[Range<u64>]) -> Bytes;

    /// Returns the messages whose loss the entry at `index` accepted.
    fn losses(&self, store: &crate::state::StateStore, index: u64) -> Vec<wire::LossRecord>;
}

/// The sources and options of a recovery.
#[derive(Default)]
pub struct Recovery {
    sources: Vec<Source>,
    /// RocksDB directories, each with the position in `sources` of the log it was built from.
    states: Vec<(PathBuf, Option<usize>)>,
    /// The object store, and the id of the group whose objects are read.
    tier: Option<(Arc<ObjectStore>, u64)>,
    /// The index after the last entry that the sources should have.
    expected_end: u64,
    /// If set, unapplied entries written after this Unix time in milliseconds are omitted.
    pub until_ms: Option<u64>,
    /// If set, retention of all unexpired segments restarts at this Unix time in milliseconds.
    pub retention_start_ms: Option<u64>,
    /// The indexes of the entries whose commands are not applied, because that would panic.
    pub skipped: BTreeSet<u64>,
    /// Whether the sources also hold the segments that the old group moved to the object store.
    pub is_self_contained: bool,
    /// Whether to produce only a report, without writing segments.
    pub is_dry_run: bool,
    /// The read rate limit for the sources. 0 means no limit.
    pub bytes_per_second: u64,
    /// The entry bytes read so far, for progress reporting.
    pub bytes_read: Arc<AtomicU64>,
}

/// The outcome of a recovery.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The id of the new group.
    pub group_id: u64,
    /// The index of the old group's last entry.
    pub last_index: u64,
    /// The Unix time in milliseconds of the old group's last command.
    pub last_written_ms: u64,
    /// Entries that the group needs and that no source has intact.
    pub missing: Vec<Range<u64>>,
    /// Missing entries that no state store had applied, so their contents are unknown.
    pub unapplied: Vec<Range<u64>>,
    /// The messages that were removed because their entries are missing.
    pub losses: Vec<wire::LossRecord>,
    /// Tiered storage objects that the new group depends on until it has copied them.
    pub objects: Vec<wire::StoredObject>,
}

impl Report {
    /// Returns whether the sources had every entry that the group needs.
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty() && self.unapplied.is_empty()
    }
}

/// The data directory of the new group, locked so that no node starts in it during recovery.
pub struct Target {
    directory: PathBuf,
    /// `None` if the directory is also a source, whose [`Survivor`] holds the lock.
    _lock: Option<fs::File>,
}

impl Target {
    /// Locks `directory`, which must be empty or missing, as the target.
    ///
    /// # Errors
    /// Returns an error if the directory is not empty, is locked, or cannot be written.
    pub fn empty(directory: &Path) -> io::Result<Self> {
        files::create_directory(directory).map_err(|error| files::with_path(directory, error))?;
        for item in fs::read_dir(directory)? {
            // The root of a freshly formatted file system contains `lost+found`.
            if item?.file_name() != "lost+found" {
                let text = format!("{} is not empty", directory.display());
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, text));
            }
        }
        let lock = files::lock_directory(directory)?.ok_or(io::ErrorKind::ResourceBusy)?;
        Self::begin(directory, Some(lock))
    }

    /// Targets the directory of `survivor`. The commit moves its old data into a subdirectory.
    pub fn replacing(survivor: &Survivor) -> io::Result<Self> {
        Self::begin(&survivor.directory, None)
    }

    fn begin(directory: &Path, lock: Option<fs::File>) -> io::Result<Self> {
        let target = Self { directory: directory.to_owned(), _lock: lock };
        target.discard()?;
        files::create_directory(&target.work_directory().join("log"))?;
        Ok(target)
    }

    fn work_directory(&self) -> PathBuf {
        self.directory.join(WORK_DIRECTORY)
    }

    /// Stores a file of a backup's snapshot, for [`Recovery::add_backup`].
    ///
    /// # Errors
    /// Returns an error if `snapshot_id` or `name` is not a plain file name, or if the write fails.
    pub fn add_snapshot_file(&self, snapshot_id: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        let snapshots = SnapshotDirectory::open(self.work_directory().join("snapshots"))?;
        let put = snapshots.put_file(snapshot_id, name, bytes);
        put.map_err(|error| files::with_path(&self.directory, error))
    }

    /// Deletes everything that the recovery has written.
    pub fn discard(&self) -> io::Result<()> {
        files::remove_if_exists(&self.work_directory())
    }

    /// Moves the new group into the data directory, and writes `origin` to the file `group-<id>`
    /// for operators. Returns the directory that holds the replaced data, if there was any.
    pub fn commit(self, report: &Report, origin: &str) -> io::Result<Option<PathBuf>> {
        let id = format!("{:016x}", report.group_id);
        files::write_durably(&self.directory.join(format!("group-{id}")), origin.as_bytes())?;
        let replaced = format!("before-{id}");
        let part = self.work_directory().join("part");
        files::write_durably(&part, replaced.as_bytes())?;
        fs::rename(part, self.work_directory().join(COMPLETE))?;
        fs::File::open(self.work_directory())?.sync_all()?;
        finish_recovery(&self.directory)?;
        let replaced = self.directory.join(replaced);
        Ok(fs::exists(&replaced)?.then_some(replaced))
    }
}

/// Installs a committed recovery in the data `directory`, if there is one. This is idempotent and
/// resumes after a crash. Returns `false` if the directory holds only an incomplete recovery.
pub(crate) fn finish_recovery(directory: &Path) -> io::Result<bool> {
    let work = directory.join(WORK_DIRECTORY);
    let Ok(replaced) = fs::read_to_string(work.join(COMPLETE)) else {
        return Ok(!fs::exists(&work)? || fs::exists(directory.join("log"))?);
    };
    let replaced = directory.join(replaced);
    // Move the old data aside, unless an earlier attempt has already moved the new log in.
    if fs::exists(work.join("log"))? {
        for name in REPLACED.into_iter().filter(|name| fs::metadata(directory.join(name)).is_ok()) {
            files::create_directory(&replaced)?;
            fs::rename(directory.join(name), replaced.join(name))?;
            fs::File::open(&replaced)?.sync_all()?;
        }
    }
    for name in ["log", "snapshots", "state"] {
        if fs::exists(work.join(name))? {
            fs::rename(work.join(name), directory.join(name))?;
            fs::File::open(&work)?.sync_all()?;
            fs::File::open(directory)?.sync_all()?;
        }
    }
    files::remove_if_exists(&work)?;
    Ok(true)
}

impl Recovery {
    /// Adds the log, the state store and the snapshots of `survivor`, a stopped node's directory.
    ///
    /// # Errors
    /// Returns an error if its log directory cannot be read or has an unsupported format version.
    pub fn add_survivor(&mut self, survivor: &Survivor) -> io::Result<()> {
        // While a node installs a snapshot, its state may conflict with the end of its old log.
        let received = Incoming::new(survivor.directory.join("incoming")).received()?;
        let source = received.is_none().then_some(self.sources.len());
        let verified = received.map_or(0, |received| received.keep_before);
        self.sources.push(Source::from_directory(&survivor.directory.join("log"), verified)?);
        let mut states = group_file::live_state_dirs(&survivor.directory.join("state"));
        states.extend(snapshot::state_directories(&survivor.directory.join("snapshots")));
        states.retain(|path| group_file::check(path, survivor.group_id).is_ok());
        self.states.extend(states.into_iter().map(|path| (path, source)));
        Ok(())
    }

    /// Adds the log of a backup. `parts` lists the index range and name of each of its files in
    /// `store`, in order. Add the snapshot with [`Target::add_snapshot_file`].
    pub fn add_backup(&mut self, store: &Arc<ObjectStore>, parts: Vec<(Range<u64>, String)>) {
        self.expected_end = parts.last().map_or(0, |(entries, _)| entries.end);
        let to_part =
            |(entries, name): (Range<u64>, _)| Part::Object(entries.start, store.clone(), name);
        self.sources.push(Source::committed(parts.into_iter().map(to_part).collect()));
    }

    /// Adds the objects that group `group_id` wrote to `store`. Objects older than all other
    /// sources are not copied, only checked for existence.
    pub fn add_object_store(&mut self, store: Arc<ObjectStore>, group_id: u64) {
        self.tier = Some((store, group_id));
    }

    /// Merges the sources into `target`. Call [`Target::commit`] afterwards to install the result.
    ///
    /// # Errors
    /// Returns an error if no source has a state store or the first entry, if a source is
    /// unreachable, or if disk I/O fails.
    pub async fn run(mut self, target: &Target, machine: Box<dyn Recover>) -> io::Result<Report> {
        let work = target.work_directory();
        let backups = snapshot::state_directories(&work.join("snapshots"));
        self.states.extend(backups.into_iter().map(|path| (path, None)));
        let shared = Arc::new(newest_state(&self.states, &mut self.sources, &work)?);
        let mut replica = Replica::new(shared.clone(), machine);
        let manifest = shared.store.manifest();
        // From this index on, the sources include everything that the object store could supply.
        let mut merged_from = if self.is_self_contained { 0 } else { u64::MAX };
        if let Some((store, group_id)) = &self.tier {
            let first_indexes = self.sources.iter().filter_map(Source::first_index);
            merged_from = first_indexes.fold(manifest.first_local(0), u64::min);
            let objects = store.list(*group_id).await?.into_iter();
            let objects = objects.filter(|object| object.next_index > merged_from);
            let parts = objects.map(|object| {
                Part::Object(object.first_index, store.clone(), object_name(&object))
            });
            self.sources.push(Source::committed(parts.collect()));
        }
        let mut report = Report { group_id: recovered_group_id(), ..Report::default() };
        let mut writer = LogWriter::new(work.join("log"), report.group_id, self.is_dry_run);
        let gaps = self.replay(&mut replica, &mut writer, &mut report).await?;
        let last = shared.applied().position;
        let last = last.ok_or_else(|| io::Error::other("the sources hold no entries"))?;
        report.last_index = last.index;
        report.missing = self.localize_segments(&shared, &gaps, merged_from, &mut report).await?;

        // The last entry accepts the losses and seals (ends) the open segment.
        let last = LogPosition { index: last.index + 1, ..last };
        let body = replica.machine.accept_loss(&report.missing);
        let frames =
            format::decode_frames(format::encode_recovery_end(last.term, last.index, &body));
        let frame = frames.map_err(io::Error::other)?.remove(0);
        writer.append(frame.clone(), manifest.segment_range(last.index))?;
        let last_written = replica.machine.entry_time(&body);
        report.last_written_ms = last_written.wall_time().get();
        replica.apply(types::entry_from_frame(frame)?)?;
        report.losses = replica.machine.losses(&shared.store, last.index);
        let mut batch = shared.batch();
        manifest.scan(0, |segment| {
            if let Some(start_ms) = self.retention_start_ms
                && segment.state() != State::Expired
            {
                // Retention does not count an unconfirmed downtime, so it needs no compensation.
                let resumed = last_written.after_downtime(WallTime(start_ms), 1);
                let time_ms =
                    resumed.log_ms.get() - (resumed.downtime_ms - last_written.downtime_ms);
                batch.manifest_changes.push(Change::Put(SegmentRecord { time_ms, ..segment }));
            }
            true
        });
        // The node that starts the group becomes its first member.
        batch.clear_membership(&shared.store.level_membership()?);
        shared.write(batch, last)?;
        if !self.is_dry_run {
            writer.finish(|first| {
                manifest.segment(first).is_some_and(|segment| segment.state() == State::Local)
            })?;
            commit_log::adopt(&work.join("log"), report.group_id, last)?;
            shared.store.flush()?;
            for path in group_file::live_state_dirs(&work.join("state")) {
                group_file::write(&path, report.group_id)?;
            }
            SnapshotDirectory::open(work.join("snapshots"))?
                .add_recovered(&shared.store, report.group_id)?;
        }
        shared.store.close();
        Ok(report)
    }

    /// Copies every available unexpired entry, applies the unapplied ones, and returns the gaps.
    async fn replay(
        &mut self,
        replica: &mut Replica<dyn Recover>,
        writer: &mut LogWriter,
        report: &mut Report,
    ) -> io::Result<Vec<Range<u64>>> {
        let shared = replica.shared.clone();
        let manifest = shared.store.manifest();
        let mut gaps = Vec::new();
        let throttle = Throttle::new(Arc::new(self.bytes_per_second.into()));
        let mut next = manifest.first_index();
        let mut segment = 0..0;
        let sources = std::mem::take(&mut self.sources);
        let has_log_start = sources.iter().any(|source| source.first_index() == Some(0));
        let mut merge = Merge::new(sources, next, throttle, self.bytes_read.clone()).await?;
        let applied_term = shared.applied().position.map_or(0, |applied| applied.term);
        while let Some(entry) = merge.next(applied_term).await? {
            let frame = &entry.0;
            let applied_next = shared.applied().next_index();
            let is_late = |until_ms| {
                frame.kind == FrameKind::Normal
                    && replica.machine.entry_time(&frame.body).wall_time().get() > until_ms
            };
            if frame.index >= applied_next && self.until_ms.is_some_and(is_late) {
                self.expected_end = frame.index;
                break;
            } else if applied_next == 0 && !has_log_start {
                return Err(io::Error::other(format!(
                    "no source has a readable state store or snapshot, and the log starts at \
                     entry {}; add a backup",
                    frame.index
                )));
            } else if frame.index > applied_next {
                report.unapplied.push(applied_next..frame.index);
                replica.machine.skip_entries();
            }
            gaps.extend(Some(next..frame.index).filter(|gap| !gap.is_empty()));
            if !segment.contains(&frame.index) {
                segment = manifest.segment_range(frame.index);
            }
            let index = frame.index;
            let seals = frame.seals;
            writer.append(entry.clone(), segment.clone())?;
            if index >= applied_next {
                if entry.0.kind == FrameKind::Normal && self.skipped.remove(&index) {
                    replica.machine.skip_entries();
                    replica.machine.skip_next_commands();
                }
                replica.apply(types::entry_from_frame(entry)?)?;
            }
            next = index + 1;
            if seals {
                segment = 0..0;
            }
        }
        if let Some(index) = self.skipped.first() {
            return Err(io::Error::other(format!(
                "entry {index} cannot be skipped, because a node has applied it, or because the log has \
                 no commands at that index; use the `entry_index` from the log of the node that panicked"
            )));
        }
        let end = shared.applied().next_index();
        gaps.extend(Some(next..end).filter(|gap| !gap.is_empty()));
        report.unapplied.extend(Some(end..self.expected_end).filter(|gap| !gap.is_empty()));
        Ok(gaps)
    }

    /// Marks each remote (offloaded) segment as local if its objects can add nothing to the merged
    /// log, so that the new group does not depend on them. Returns the `gaps` that are not expired,
    /// already accepted as lost or available in an object.
    async fn localize_segments(
        &self,
        shared: &SharedState,
        gaps: &[Range<u64>],
        merged_from: u64,
        report: &mut Report,
    ) -> io::Result<Vec<Range<u64>>> {
        let manifest = shared.store.manifest();
        let mut missing = subtract(gaps.to_vec(), &(0..manifest.first_index()));
        let mut from = 0;
        while let Some(lost) = manifest.next_lost(from) {
            missing = subtract(missing, &lost);
            from = lost.end;
        }
        let mut remote = Vec::new();
        let mut batch = shared.batch();
        manifest.scan(0, |segment| {
            remote.extend(Some(segment).filter(|segment| segment.state() == State::Remote));
            true
        });
        for segment in remote {
            let entries = segment.first_index..segment.next_index;
            let is_listed = |object: &wire::StoredObject| {
                self.tier.as_ref().is_none_or(|(_, id)| *id == object.group_id)
            };
            let is_merged = entries.start >= merged_from && segment.objects.iter().all(is_listed);
            if is_merged
                || missing.iter().all(|gap| gap.end <= entries.start || entries.end <= gap.start)
            {
                let local =
                    SegmentRecord { state: State::Local.into(), objects: Vec::new(), ..segment };
                batch.manifest_changes.push(Change::Put(local));
                continue;
            }
            missing = subtract(missing, &entries);
            for object in segment.objects {
                match &self.tier {
                    Some((store, _))
                        if !store.exists_with_size(&object_name(&object), object.bytes).await? =>
                    {
                        missing.push(object.first_index..object.next_index);
                    }
                    _ => report.objects.push(object),
                }
            }
        }
        missing.sort_by_key(|gap| gap.start);
        shared.write(batch, shared.applied().position.expect("an entry was applied"))?;
        Ok(missing)
    }
}

/// Returns the parts of `ranges` that are outside `other`.
fn subtract(ranges: Vec<Range<u64>>, other: &Range<u64>) -> Vec<Range<u64>> {
    let outside = |range: Range<u64>| {
        [range.start..range.end.min(other.start), range.start.max(other.end)..range.end]
    };
    ranges.into_iter().flat_map(outside).filter(|part| !part.is_empty()).collect()
}

/// Opens a copy in `work` of the most up-to-date fully readable state store among `states`, or an
/// empty store if there is none. Marks the entries that each state has applied as committed.
fn newest_state(
    states: &[(PathBuf, Option<usize>)],
    sources: &mut [Source],
    work: &Path,
) -> io::Result<SharedState> {
    let best = work.join("state");
    let candidate = work.join("candidate");
    let mut newest = None;
    for (path, source) in states {
        let open = || {
            // Work on a copy, because RocksDB writes to any directory that it opens.
            snapshot::clone_state_files(path, &candidate.join("1"))?;
            KvStore::check(&candidate.join("1"))?;
            io::Result::Ok(SharedState::open(&candidate)?.applied().position)
        };
        let opened = open();
        if let (Ok(Some(applied)), Some(source)) = (&opened, source.map(|at| &mut sources[at])) {
            source.committed_before = source.committed_before.max(applied.index + 1);
        }
        match opened {
            Ok(position) if position > newest => {
                files::remove_if_exists(&best)?;
                fs::rename(&candidate, &best)?;
                newest = position;
            }
            Ok(_) => (),
            Err(error) if files::leaves_data_intact(&error) => return Err(error),
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "skipping unreadable state store")
            }
        }
    }
    files::remove_if_exists(&candidate)?;
    SharedState::open(&best)
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;

    #[test]
    fn incomplete_restore_prevents_startup() {
        let directory = tempfile::tempdir().unwrap();
        drop(Target::empty(directory.path()).unwrap());
        assert!(!finish_recovery(directory.path()).unwrap());
        assert!(Survivor::read(directory.path(), |_| ()).is_err());
    }

    /// Simulates a crash after each rename.
    #[test]
    fn an_interrupted_commit_is_finished_by_the_next_start() {
        let moves = [("", "old"), ("recovery", "")]
            .map(|(from, to)| ["log", "snapshots", "state"].map(|name| (from, to, name)));
        for done in 0..=6 {
            let directory = tempfile::tempdir().unwrap();
            let path = |folder: &str, name: &str| directory.path().join(folder).join(name);
            for (from, _, name) in moves.concat() {
                fs::create_dir_all(path(from, name)).unwrap();
                fs::write(path(from, name).join("origin"), from).unwrap();
            }
            fs::write(path(WORK_DIRECTORY, COMPLETE), "old").unwrap();
            fs::create_dir_all(path("old", "")).unwrap();
            for (from, to, name) in &moves.concat()[..done] {
                fs::rename(path(from, name), path(to, name)).unwrap();
            }
            assert!(finish_recovery(directory.path()).unwrap());
            for (from, to, name) in moves.concat() {
                assert_eq!(
                    fs::read_to_string(path(to, name).join("origin")).unwrap(),
                    from,
                    "{done}"
                );
            }
        }
    }
}

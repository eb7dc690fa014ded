//! Makes a new broker group from the data of a stopped one. Restore, recovery and the loss of all state
//! stores use this one path.
//!
//! ```text
//!   data directories ─┐    newest readable state ──► apply the later entries ──► snapshot
//!   a backup ─────────┼──►
//!   the object store ─┘    each entry from any source that has it intact ──────► segments
//! ```
//!
//! A [`Recovery`] reads its sources and never changes them. It works in the folder `recovery` of the
//! target directory, and moves the result into place when it is complete. The result is an ordinary
//! data directory with a new group id, whose snapshot covers the whole log.

mod merge;
mod survivor;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use raftmq_env::Tables;
use raftmq_env::fs;
use raftmq_proto::raftmq as wire;

use self::merge::LogWriter;
use self::merge::Merge;
use self::merge::Part;
use self::merge::Source;
pub use self::survivor::Survivor;
use crate::apply::Apply;
use crate::commit_log;
use crate::commit_log::LogPosition;
use crate::commit_log::format;
use crate::commit_log::format::FrameKind;
use crate::files;
use crate::group;
use crate::group_file;
use crate::manifest::Change;
use crate::manifest::SegmentRecord;
use crate::manifest::State;
use crate::objects::Objects;
use crate::objects::name_of;
use crate::segments::Throttle;
use crate::snapshot;
use crate::snapshot::SnapshotDirectory;
use crate::state_machine::Replica;
use crate::state_machine::Shared;
use crate::types;
use crate::types::StoredMembership;

/// The folder in the target directory in which a recovery works.
const WORK: &str = "recovery";
/// Written last in [`WORK`]. It holds the name of the folder that receives the replaced data.
const COMPLETE: &str = "COMPLETE";
/// What a recovery replaces in the target directory.
const REPLACED: [&str; 5] = ["log", "state", "snapshots", "incoming", "start-over"];

/// What a recovery needs from the broker, in addition to [`Apply`].
pub trait Recover: Apply {
    /// Reports that entries which were never applied are missing. The later entries were written for a
    /// state that had them.
    fn skip_entries(&mut self);

    /// Returns the body of an entry that accepts the loss of `entries`.
    fn accept_loss(&self, entries: &[Range<u64>]) -> Bytes;

    /// Returns the messages whose loss the entry at `index` accepted.
    fn losses(&self, store: &crate::state::StateStore, index: u64) -> Vec<wire::LossRecord>;
}

/// The sources and options of a recovery.
#[derive(Default)]
pub struct Recovery {
    sources: Vec<Source>,
    /// Directories with the RocksDB files of a state store or a snapshot.
    states: Vec<PathBuf>,
    /// The object store, and the id of the group whose folder is read.
    tier: Option<(Arc<Objects>, u64)>,
    /// The index after the last entry that the sources should have.
    expected_end: u64,
    /// Entries that were written after this time, in milliseconds since 1970, are left out.
    pub until_ms: Option<u64>,
    /// If set, the local segments get this time, so that retention starts again for their messages.
    pub renew_ms: Option<u64>,
    /// Whether the sources should hold the remote segments too, so that the new group needs no old object.
    pub is_self_contained: bool,
    /// If set, no segments are written, and the result only serves as a report.
    pub is_dry_run: bool,
    /// The limit for reading the sources. 0 means no limit.
    pub bytes_per_second: u64,
    /// Counts the bytes of entries that have been read, for a progress bar.
    pub bytes_read: Arc<AtomicU64>,
}

/// What a recovery found.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The id of the new group.
    pub group_id: u64,
    /// The last entry of the old group.
    pub last_index: u64,
    /// The time of its last command, in milliseconds since 1970.
    pub last_written_ms: u64,
    /// Entries that the group needs and that no source has intact.
    pub missing: Vec<Range<u64>>,
    /// Missing entries that no state had applied. It is unknown what they held.
    pub unapplied: Vec<Range<u64>>,
    /// The messages that were removed because their entries are missing.
    pub losses: Vec<wire::LossRecord>,
    /// Objects of tiered storage that the new group needs until it has copied them.
    pub objects: Vec<wire::StoredObject>,
}

impl Report {
    /// Returns whether the sources had every entry that the group needs.
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty() && self.unapplied.is_empty()
    }
}

/// The directory that receives a new group. No node starts in it while this value lives.
pub struct Target {
    directory: PathBuf,
    /// `None` if the directory is also a source, whose [`Survivor`] holds the lock.
    _lock: Option<fs::File>,
}

impl Target {
    /// Uses `directory`, which must be empty or missing.
    ///
    /// # Errors
    /// It is not empty, or the disk failed.
    pub fn empty(directory: &Path) -> io::Result<Self> {
        files::create_directory(directory).map_err(|error| files::with_path(directory, error))?;
        for item in fs::read_dir(directory)? {
            // Each file system has this one.
            if item?.file_name() != "lost+found" {
                let text = format!("{} is not empty", directory.display());
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, text));
            }
        }
        let lock = group::lock(directory)?.ok_or(io::ErrorKind::ResourceBusy)?;
        Self::begin(directory, Some(lock))
    }

    /// Uses the directory of `survivor`. Its old data will be moved into a folder there, unchanged.
    ///
    /// # Errors
    /// The disk failed.
    pub fn replacing(survivor: &Survivor) -> io::Result<Self> {
        Self::begin(&survivor.directory, None)
    }

    fn begin(directory: &Path, lock: Option<fs::File>) -> io::Result<Self> {
        let target = Self { directory: directory.to_owned(), _lock: lock };
        target.discard()?;
        files::create_directory(&target.work().join("log"))?;
        Ok(target)
    }

    fn work(&self) -> PathBuf {
        self.directory.join(WORK)
    }

    /// Stores a file of a backup's snapshot, for [`Recovery::add_backup`].
    ///
    /// # Errors
    /// The disk failed.
    pub fn add_snapshot_file(&self, snapshot_id: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        let put = SnapshotDirectory::open(self.work().join("snapshots"))?.put_file(
            snapshot_id,
            name,
            bytes,
        );
        put.map_err(|error| files::with_path(&self.directory, error))
    }

    /// Deletes what the recovery has written.
    ///
    /// # Errors
    /// The disk failed.
    pub fn discard(&self) -> io::Result<()> {
        files::remove_if_there(&self.work())
    }

    /// Moves the new group into place. The file `group-ID` keeps `origin` for operators. Returns the folder
    /// that holds the replaced data, if there was any.
    ///
    /// # Errors
    /// The disk failed.
    pub fn commit(self, report: &Report, origin: &str) -> io::Result<Option<PathBuf>> {
        let id = format!("{:016x}", report.group_id);
        files::write_durably(&self.directory.join(format!("group-{id}")), origin.as_bytes())?;
        let (replaced, part) = (format!("before-{id}"), self.work().join("part"));
        files::write_durably(&part, replaced.as_bytes())?;
        fs::rename(part, self.work().join(COMPLETE))?;
        fs::File::open(self.work())?.sync_all()?;
        finish_recovery(&self.directory)?;
        let replaced = self.directory.join(replaced);
        Ok(fs::exists(&replaced)?.then_some(replaced))
    }
}

/// Moves a complete recovery in the data `directory` into place, if there is one. It can be repeated after a
/// crash. Returns `false` if the directory holds nothing but an incomplete recovery.
pub(crate) fn finish_recovery(directory: &Path) -> io::Result<bool> {
    let work = directory.join(WORK);
    let Ok(replaced) = fs::read_to_string(work.join(COMPLETE)) else {
        return Ok(!fs::exists(&work)? || fs::exists(directory.join("log"))?);
    };
    let replaced = directory.join(replaced);
    // The new log moves first and the new state last, so each step can tell whether it is done.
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
    files::remove_if_there(&work)?;
    Ok(true)
}

impl Recovery {
    /// Adds the log, the state store and the snapshots of a stopped node.
    ///
    /// # Errors
    /// Its directory cannot be listed.
    pub fn add_survivor(&mut self, survivor: &Survivor) -> io::Result<()> {
        self.sources.push(Source::of_directory(&survivor.directory.join("log"))?);
        let mut states = group_file::live_tables(&survivor.directory.join("state"));
        states.extend(snapshot::tables_in(&survivor.directory.join("snapshots")));
        states.retain(|tables| group_file::check(tables, survivor.group_id).is_ok());
        self.states.extend(states);
        Ok(())
    }

    /// Adds the log of a backup: the entries and the name of each of its files in `store`, in order. Its
    /// snapshot is added with [`Target::add_snapshot_file`].
    pub fn add_backup(&mut self, store: &Arc<Objects>, parts: Vec<(Range<u64>, String)>) {
        self.expected_end = parts.last().map_or(0, |(entries, _)| entries.end);
        let parts = parts
            .into_iter()
            .map(|(entries, name)| Part::Object(entries.start, store.clone(), name));
        self.sources.push(Source::committed(parts.collect()));
    }

    /// Adds the objects that the group with this id wrote to `store`. Objects that are older than all other
    /// sources stay where they are, and are only checked for existence.
    pub fn add_object_store(&mut self, store: Arc<Objects>, group_id: u64) {
        self.tier = Some((store, group_id));
    }

    /// Merges the sources into `target`. [`Target::commit`] comes next.
    ///
    /// # Errors
    /// No source has a state or the first entry, a source cannot be reached, or the disk failed.
    pub async fn run(mut self, target: &Target, machine: Box<dyn Recover>) -> io::Result<Report> {
        let work = target.work();
        self.states.extend(snapshot::tables_in(&work.join("snapshots")));
        let shared = Arc::new(newest_state(&self.states, &work)?);
        let mut replica = Replica::new(shared.clone(), machine)?;
        let manifest = shared.store.manifest();
        // From this index on, every copy of an entry is among the sources.
        let mut merged_from = if self.is_self_contained { 0 } else { u64::MAX };
        if let Some((store, group_id)) = &self.tier {
            merged_from = self
                .sources
                .iter()
                .filter_map(Source::first_index)
                .fold(manifest.first_local(0), u64::min);
            let objects =
                store.list(*group_id).await?.into_iter().filter(|it| it.next_index > merged_from);
            let parts = objects.map(|it| Part::Object(it.first_index, store.clone(), name_of(&it)));
            self.sources.push(Source::committed(parts.collect()));
        }
        let mut report = Report { group_id: group::new_group_id(), ..Report::default() };
        let mut writer = LogWriter::new(work.join("log"), report.group_id, self.is_dry_run);
        let gaps = self.replay(&mut replica, &mut writer, &mut report).await?;
        let last = shared
            .applied()
            .position
            .ok_or_else(|| io::Error::other("the sources hold no entries"))?;
        report.last_index = last.index;
        report.missing = self.place_segments(&shared, &gaps, merged_from, &mut report).await?;

        // The last entry accepts the losses and seals the open segment.
        let (last, body) = (
            LogPosition { index: last.index + 1, ..last },
            replica.machine.accept_loss(&report.missing),
        );
        let frames = format::decode_frames(format::encode_origin(last.term, last.index, &body));
        let frame = frames.map_err(io::Error::other)?.remove(0);
        writer.append(frame.clone(), manifest.range_of(last.index))?;
        report.last_written_ms = replica.machine.time_ms(&body);
        replica.apply(types::frame_entry(frame)?)?;
        report.losses = replica.machine.losses(&shared.store, last.index);
        let mut batch = shared.batch();
        manifest.scan(0, |segment| {
            if let Some(time_ms) = self.renew_ms.filter(|_| segment.state() != State::Expired) {
                batch.manifest_changes.push(Change::Put(SegmentRecord { time_ms, ..segment }));
            }
            true
        });
        // The node that starts the group becomes its first member.
        shared.write(batch, last, Some(&StoredMembership::default()))?;
        if !self.is_dry_run {
            writer.finish(|first| {
                manifest.segment(first).is_some_and(|it| it.state() == State::Local)
            })?;
            commit_log::adopt(&work.join("log"), report.group_id, last)?;
            shared.store.flush()?;
            for tables in group_file::live_tables(&work.join("state")) {
                group_file::write(&tables, report.group_id)?;
            }
            SnapshotDirectory::open(work.join("snapshots"))?
                .add_recovered(&shared.store, report.group_id)?;
        }
        shared.store.close();
        Ok(report)
    }

    /// Copies every available entry that has not expired, and applies those that the state lacks. Returns
    /// the gaps between them.
    async fn replay(
        &mut self,
        replica: &mut Replica<dyn Recover>,
        writer: &mut LogWriter,
        report: &mut Report,
    ) -> io::Result<Vec<Range<u64>>> {
        let shared = replica.shared.clone();
        let (manifest, mut gaps) = (shared.store.manifest(), Vec::new());
        let throttle = Throttle::new(Arc::new(self.bytes_per_second.into()));
        let (mut next, mut segment) = (manifest.first_index(), 0..0);
        let sources = std::mem::take(&mut self.sources);
        let mut merge = Merge::new(sources, next, throttle, self.bytes_read.clone()).await?;
        while let Some(entry) = merge.next().await? {
            let (frame, applied_next) = (&entry.0, shared.applied().next_index());
            let is_late = |until_ms| {
                frame.kind == FrameKind::Normal && replica.machine.time_ms(&frame.body) > until_ms
            };
            if frame.index >= applied_next && self.until_ms.is_some_and(is_late) {
                self.expected_end = frame.index;
                break;
            } else if applied_next == 0 && frame.index > 0 {
                return Err(io::Error::other(format!(
                    "no source has a readable state store or snapshot, and the log begins at entry {}: add a backup",
                    frame.index
                )));
            } else if frame.index > applied_next {
                report.unapplied.push(applied_next..frame.index);
                replica.machine.skip_entries();
            }
            gaps.extend(Some(next..frame.index).filter(|gap| !gap.is_empty()));
            if !segment.contains(&frame.index) {
                segment = manifest.range_of(frame.index);
            }
            let (index, seals) = (frame.index, frame.seals);
            writer.append(entry.clone(), segment.clone())?;
            if index >= applied_next {
                replica.apply(types::frame_entry(entry)?)?;
            }
            next = index + 1;
            if seals {
                segment = 0..0;
            }
        }
        let end = shared.applied().next_index();
        gaps.extend(Some(next..end).filter(|gap| !gap.is_empty()));
        report.unapplied.extend(Some(end..self.expected_end).filter(|gap| !gap.is_empty()));
        Ok(gaps)
    }

    /// Makes each remote segment local of which the objects have nothing more to give, so that the new group
    /// does not depend on them. Returns the `gaps` that are neither expired, nor already lost, nor in an object.
    async fn place_segments(
        &self,
        shared: &Shared,
        gaps: &[Range<u64>],
        merged_from: u64,
        report: &mut Report,
    ) -> io::Result<Vec<Range<u64>>> {
        let manifest = shared.store.manifest();
        let mut missing = subtract(gaps.to_vec(), &(0..manifest.first_index()));
        let mut from = 0;
        while let Some(lost) = manifest.next_lost(from) {
            (missing, from) = (subtract(missing, &lost), lost.end);
        }
        let (mut remote, mut batch) = (Vec::new(), shared.batch());
        manifest.scan(0, |segment| {
            remote.extend(Some(segment).filter(|it| it.state() == State::Remote));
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
                    Some((store, _)) if !store.has(&name_of(&object), object.bytes).await? => {
                        missing.push(object.first_index..object.next_index);
                    }
                    _ => report.objects.push(object),
                }
            }
        }
        missing.sort_by_key(|gap| gap.start);
        shared.write(batch, shared.applied().position.expect("an entry was applied"), None)?;
        Ok(missing)
    }
}

/// Returns the parts of `ranges` that are outside `other`.
fn subtract(ranges: Vec<Range<u64>>, other: &Range<u64>) -> Vec<Range<u64>> {
    let outside =
        |it: Range<u64>| [it.start..it.end.min(other.start), it.start.max(other.end)..it.end];
    ranges.into_iter().flat_map(outside).filter(|part| !part.is_empty()).collect()
}

/// Opens a copy, in `work`, of the most advanced of `states` that can be read in full. Without one, the
/// state is empty.
fn newest_state(states: &[PathBuf], work: &Path) -> io::Result<Shared> {
    let (best, candidate) = (work.join("state"), work.join("candidate"));
    let mut newest = None;
    for tables in states {
        let open = || {
            // RocksDB writes to a directory that it opens.
            snapshot::clone_tables(tables, &candidate.join("1"))?;
            Tables::check(&candidate.join("1"))?;
            io::Result::Ok(Shared::open(&candidate)?.applied().position)
        };
        match open() {
            Ok(position) if position > newest => {
                files::remove_if_there(&best)?;
                fs::rename(&candidate, &best)?;
                newest = position;
            }
            Ok(_) => (),
            Err(error) if files::is_full(&error) => return Err(error),
            Err(error) => {
                tracing::warn!(path = %tables.display(), %error, "ignoring an unreadable state")
            }
        }
    }
    files::remove_if_there(&candidate)?;
    Shared::open(&best)
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;

    #[test]
    fn no_node_starts_in_half_a_restore() {
        let directory = tempfile::tempdir().unwrap();
        drop(Target::empty(directory.path()).unwrap());
        assert!(!finish_recovery(directory.path()).unwrap());
        assert!(Survivor::read(directory.path(), |_| ()).is_err());
    }

    /// The process is killed after each number of renames.
    #[test]
    fn an_interrupted_commit_is_finished_by_the_next_start() {
        let moves = [("", "old"), ("recovery", "")]
            .map(|(from, to)| ["log", "snapshots", "state"].map(|it| (from, to, it)));
        for done in 0..=6 {
            let directory = tempfile::tempdir().unwrap();
            let path = |folder: &str, name: &str| directory.path().join(folder).join(name);
            for (from, _, name) in moves.concat() {
                fs::create_dir_all(path(from, name)).unwrap();
                fs::write(path(from, name).join("origin"), from).unwrap();
            }
            fs::write(path(WORK, COMPLETE), "old").unwrap();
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

//! The commit log: append-only segment files that are the Raft log and the only home of message
//! bodies.
//!
//! ```text
//!   message_first          raft_first                          last
//!        |  readable, no longer Raft's  |  what Raft replicates    |
//!   -----+------------------------------+--------------------------+
//!        segment   segment   segment   segment   segment (active)
//! ```
//!
//! Invariants: appended entries are consecutive. An entry is readable as soon as `append` has returned, and durable when
//! its callback has run. A file ends after an entry that seals its segment, so all replicas cut at the same indexes. Open
//! files, memory and the time of a start do not grow with the number of segments.
//!
//! The log only knows which files it has. They can have gaps, for example after a snapshot was installed. The manifest
//! says what should be there, and `segments` fetches it.
//!
//! Not here: Raft's rules (`log_store` adapts this to openraft), topics, what is in a body.

pub mod format;
mod frames;
pub mod inspect;
mod meta;
mod read;
mod recovery;
pub(crate) mod segment;
mod staged;
mod synced;
mod view;
mod waits;
mod writer;

use std::collections::BTreeSet;
use std::collections::VecDeque;
use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use lru::LruCache;
use raftmq_env::sync::Mutex;
use raftmq_env::sync::RwLock;
use tokio::sync::Semaphore;
use tokio::sync::oneshot;
use tokio::sync::watch;

use self::format::SegmentHeader;
use self::meta::Meta;
pub(crate) use self::recovery::DAMAGED;
pub(crate) use self::recovery::adopt;
pub use self::segment::ReadError;
use self::segment::Segment;
pub(crate) use self::staged::StagedSegment;
use self::synced::SyncedFile;
use self::view::View;
use self::waits::Waits;
use self::writer::Change;
use self::writer::Operation;
use self::writer::Writer;
use crate::feature_level::VERSION;
use crate::files::with_path;
use crate::files::with_room;
use raftmq_env::time::Instant;

/// Bytes that may wait for the disk. More, and appends wait: memory is bounded, and a leader whose
/// disk hangs takes no more.
const UNFLUSHED_BYTES_MAX: usize = 64 << 20;
/// Closed segments kept open for reading. Each takes a file descriptor and some 16 KiB of marks.
const OPEN_SEGMENTS_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");
/// Segments that are deleted while appends wait.
const DELETED_AT_ONCE: usize = 8;
/// Unit of the semaphore behind [`UNFLUSHED_BYTES_MAX`].
const PERMIT_BYTES: usize = 1 << 10;

/// When an append counts as done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FlushMode {
    /// After `fdatasync`. The default: acknowledged means on disk on a majority.
    Sync,
    /// After the write; the flush follows within 200 ms. A power cut of a majority can lose what was
    /// acknowledged in that time; a node that still has it drops it when the others have gone on without it.
    Async,
}

impl FlushMode {
    /// `sync` or `async`, as in configuration and status.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Sync => "sync",
            Self::Async => "async",
        }
    }
}

/// Term and index of an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogPosition {
    /// Term of the leader that wrote it.
    pub term: u64,
    /// Position in the log, from 0.
    pub index: u64,
}

/// A Raft vote as it is kept on disk.
pub type VoteRecord = raftmq_proto::raftmq::Vote;

/// Who a node is. Lives in the same file as its vote, so that neither outlives the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// Drawn at random when the directory is first used: tells an emptied disk from a restart.
    pub volume_id: u64,
    /// Drawn at random when the group was created; 0: not known yet.
    pub group_id: u64,
    /// Whether the group counts on what this volume holds. Otherwise the node has to join before it
    /// may answer any Raft message.
    pub is_member: bool,
    /// Whether its group has other nodes, which hold the same entries.
    pub has_others: bool,
    /// Rises after each restart, and hourly. The membership records it, which exposes an older copy of the volume.
    pub epoch: u64,
}

impl Identity {
    /// The volume as members know it.
    pub(crate) fn volume(&self) -> String {
        format!("{:016x}", self.volume_id)
    }
}

/// Called when the disk can no longer be trusted. Must not return control to normal work.
pub type FatalHandler = Arc<dyn Fn(&io::Error) + Send + Sync>;

/// Where and how to keep the log.
#[derive(Clone)]
pub struct LogConfig {
    /// Directory of the segments; made if missing.
    pub directory: PathBuf,
    /// This node; a segment of another node is refused.
    pub node_id: u64,
    /// Hash of cluster and group; a segment of another group is refused.
    pub group_hash: u64,
    /// When an append counts as done.
    pub flush: FlushMode,
    /// Whether other nodes hold the same entries, as far as it is configured: see [`CommitLog::can_rejoin`].
    pub can_rejoin: bool,
    /// What to do when a write or flush fails.
    pub on_fatal: FatalHandler,
}

impl LogConfig {
    fn header(&self, first_index: u64, group_id: u64) -> SegmentHeader {
        let Self { node_id, group_hash, .. } = *self;
        SegmentHeader { node_id, first_index, group_hash, group_id, first_missing: None }
    }
}

#[cfg(test)]
impl LogConfig {
    /// For a node whose group has others.
    pub(crate) fn for_test(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            node_id: 1,
            group_hash: 7,
            flush: FlushMode::Sync,
            can_rejoin: true,
            on_fatal: Arc::new(|error| panic!("{error}")),
        }
    }
}

/// What a log lacks although this node may have acknowledged or promised it.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Loss {
    /// Damage in the newest entries, or in the vote.
    #[error("{} is corrupt at offset {offset}: {what}", path.display())]
    Corrupt {
        /// The damaged file.
        path: PathBuf,
        /// Where in it.
        offset: u64,
        /// What is wrong there.
        what: String,
    },
    /// A file with entries or votes is gone.
    #[error("{} is missing", path.display())]
    Missing {
        /// The missing file.
        path: PathBuf,
    },
}

/// Why a log could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Something is gone that this node may have acknowledged or promised.
    #[error(
        "{0}. Nothing was changed. This group has no other node that could supply what is lost: restore the \
         data directory from a backup, or see what `raftmq cluster recover` can save"
    )]
    Lost(Loss),
    /// A file of another version of the program.
    #[error(
        "{} has format version {version}, which raftmq {VERSION} cannot read: another version wrote it. Nothing was \
         changed. Start that version again",
        path.display()
    )]
    OtherVersion {
        /// The file.
        path: PathBuf,
        /// Its format version.
        version: u8,
    },
    /// The files of another node or group.
    #[error(
        "{} belongs to another group or node (it names node {node_id}). Nothing was changed. Start each node with its \
         own data_dir, node_id, group and cluster. If its data is lost and its group has other nodes, an empty data_dir \
         is enough",
        path.display()
    )]
    Foreign {
        /// The file.
        path: PathBuf,
        /// The node it names.
        node_id: u64,
    },
    /// The disk did not answer.
    #[error("could not open the commit log: {0}")]
    Io(#[from] io::Error),
}

/// Handle of the commit log. Cheap to clone; the writer thread ends with the last handle.
#[derive(Clone)]
pub struct CommitLog {
    shared: Arc<Shared>,
    operations: raftmq_env::task::Sender<Operation>,
    unflushed: Arc<Semaphore>,
    waits: Arc<Mutex<Waits>>,
    /// Index after the last entry whose append is done.
    flushed_next: Arc<watch::Sender<u64>>,
}

/// What readers and the writer share.
struct Shared {
    config: LogConfig,
    view: RwLock<View>,
    /// Last index whose frame is in a file, plus one.
    written_next: AtomicU64,
    /// Closed segments that were read lately, by first index.
    open: Mutex<LruCache<u64, Arc<Segment>>>,
    /// Whole segments that were found without an intact footer, by first index. The writer makes it again.
    without_footer: Mutex<BTreeSet<u64>>,
    /// See [`CommitLog::may_lack_end`].
    may_lack_end: Arc<AtomicBool>,
    /// See [`CommitLog::waits_for_room`].
    waits_for_room: AtomicBool,
}

impl CommitLog {
    /// Opens the log, cutting off an incomplete last write.
    ///
    /// # Errors
    /// See [`OpenError`]. Nothing was changed then.
    pub fn open(config: LogConfig) -> Result<Self, OpenError> {
        let named = |error| with_path(&config.directory, error);
        raftmq_env::fs::create_dir_all(&config.directory).map_err(named)?;
        let recovered = recovery::recover(&config).map_err(|error| match error {
            OpenError::Io(error) => named(error).into(),
            error => error,
        })?;
        let recovery::Recovered { meta, closed, active, may_lack_end } = recovered;
        let active = active.map(Arc::new);
        let written_next = active.as_ref().map_or(0, |active| active.next_index());
        let shared = Arc::new(Shared {
            view: RwLock::new(View {
                closed,
                active,
                tail: VecDeque::new(),
                tail_bytes: 0,
                last: None,
                meta,
            }),
            written_next: AtomicU64::new(written_next),
            open: Mutex::new(LruCache::new(OPEN_SEGMENTS_MAX)),
            without_footer: Mutex::default(),
            may_lack_end: Arc::new(AtomicBool::new(may_lack_end)),
            waits_for_room: AtomicBool::new(false),
            config,
        });
        let last = match written_next.checked_sub(1) {
            // A purged one need not be there: the log may continue after lost entries.
            Some(index) if meta.purged.is_none_or(|purged| purged.index < index) => {
                let frames = shared.read_file(index, index + 1, 0).map_err(io::Error::from)?;
                frames.first().map(|(frame, _)| LogPosition { term: frame.term, index })
            }
            _ => None,
        };
        let last = last.max(meta.purged);
        shared.view.write().last = last;
        shared.note_written_before(last.map_or(0, |last| last.index + 1));
        let (operations, queue) = raftmq_env::task::queue(writer::QUEUE_LENGTH);
        queue.start("log-writer", Writer::new(shared.clone())?)?;
        Ok(Self {
            shared,
            operations,
            unflushed: Arc::new(Semaphore::new(UNFLUSHED_BYTES_MAX / PERMIT_BYTES)),
            waits: Arc::default(),
            flushed_next: Arc::new(watch::Sender::new(last.map_or(0, |last| last.index + 1))),
        })
    }

    /// The vote last stored.
    pub fn vote(&self) -> Option<VoteRecord> {
        self.shared.view.read().meta.vote
    }

    /// Who this node is.
    pub fn identity(&self) -> Identity {
        self.shared.view.read().meta.identity
    }

    /// Whether other nodes hold the same entries. If so, a log that lacks entries it may have acknowledged
    /// opens as that of a new node, which has to join before it takes part in anything.
    pub(crate) fn can_rejoin(&self) -> bool {
        self.shared.view.read().meta.can_rejoin(&self.shared.config)
    }

    /// Whether entries that this node has acknowledged may be gone from the end of this log without a trace.
    pub(crate) fn may_lack_end(&self) -> bool {
        self.shared.may_lack_end.load(Ordering::Acquire)
    }

    /// Whether the disk is full: nothing is stored or acknowledged before it has room again.
    pub(crate) fn waits_for_room(&self) -> bool {
        self.shared.waits_for_room.load(Ordering::Relaxed)
    }

    /// Notes that nothing is missing from the end of this log, as other nodes have confirmed.
    ///
    /// # Errors
    /// The disk's.
    pub(crate) async fn note_whole(&self) -> io::Result<()> {
        let shared = self.shared.clone();
        let note = move || -> io::Result<()> {
            let forget = || SyncedFile::open(&shared.config.directory, Arc::default())?.forget();
            shared.with_room(forget)?;
            shared.may_lack_end.store(false, Ordering::Release);
            Ok(())
        };
        raftmq_env::task::spawn_blocking(note).await.map_err(io::Error::other)?
    }

    /// Raises the epoch of the volume durably.
    pub(crate) async fn raise_epoch(&self) -> io::Result<()> {
        self.change_meta(|meta| meta.identity.epoch += 1).await
    }

    /// Makes `identity` durable.
    ///
    /// # Errors
    /// The log is failing; the process is about to end.
    pub async fn store_identity(&self, identity: Identity) -> io::Result<()> {
        self.change_meta(|meta| meta.identity = identity).await
    }

    /// The last entry Raft no longer knows.
    pub fn purged(&self) -> Option<LogPosition> {
        self.shared.view.read().meta.purged
    }

    /// The first entry that Raft still knows, or the next one if Raft knows no entry.
    pub(crate) fn raft_first(&self) -> u64 {
        self.purged().map_or(0, |purged| purged.index + 1)
    }

    /// The last entry, or the purged one if no entry follows it.
    pub fn last(&self) -> Option<LogPosition> {
        self.shared.view.read().last
    }

    /// Index after the last entry.
    pub(crate) fn next_index(&self) -> u64 {
        self.shared.view.read().next_index()
    }

    /// First index whose entry can still be read. Equal to the next index when the log is empty.
    pub fn message_first(&self) -> u64 {
        let view = self.shared.view.read();
        let in_file = view.first_segment();
        let in_memory = view.tail.front().map(|frame| frame.position.index);
        in_file.or(in_memory).unwrap_or_else(|| view.next_index())
    }

    /// Bytes of all segments on disk.
    pub fn disk_bytes(&self) -> u64 {
        let view = self.shared.view.read();
        let closed: u64 = view.closed.values().sum();
        closed + view.active.as_ref().map_or(0, |active| active.frames_end())
    }

    /// Bytes of appends that are not durable yet, each rounded up to whole KiB.
    pub fn unflushed_bytes(&self) -> usize {
        UNFLUSHED_BYTES_MAX - self.unflushed.available_permits() * PERMIT_BYTES
    }

    /// Bytes of the entries after `index`, as far as they are in memory.
    pub fn bytes_after(&self, index: u64) -> usize {
        let view = self.shared.view.read();
        let later = view.tail.iter().rev().take_while(|frame| frame.position.index > index);
        later.map(|frame| frame.bytes.len()).sum()
    }

    /// Bytes of the newest entries, which are kept in memory.
    pub(crate) fn tail_bytes(&self) -> usize {
        self.shared.view.read().tail_bytes
    }

    /// Waits until the entry at `index` is on this node's disk, as `done` of its append tells.
    pub async fn wait_flushed(&self, index: u64) {
        if *self.flushed_next.borrow() <= index {
            // The sender lives as long as this handle.
            let _ = self.flushed_next.subscribe().wait_for(|next| *next > index).await;
        }
    }

    /// Waits until everything that was written so far is on this node's disk, whatever the flush mode.
    ///
    /// # Errors
    /// The log is failing.
    pub async fn flush(&self) -> io::Result<()> {
        self.perform(Change::Flush).await
    }

    /// Returns the index ranges of the closed files, oldest first. A range includes a gap that follows its file.
    pub fn closed_segments(&self) -> Vec<Range<u64>> {
        self.shared.view.read().closed_ranges().collect()
    }

    /// Makes `vote` durable.
    ///
    /// # Errors
    /// The log is failing; the process is about to end.
    pub async fn store_vote(&self, vote: VoteRecord) -> io::Result<()> {
        self.change_meta(|meta| meta.vote = Some(vote)).await
    }

    /// Makes durable that nobody gets a vote of this node in `term` after a restart. Votes in that
    /// term then wait for no flush of their own, and an election is over within the time-outs of Raft
    /// however slow the disk is.
    ///
    /// # Errors
    /// The log is failing; the process is about to end.
    pub async fn reserve_term(&self, term: u64) -> io::Result<()> {
        self.perform(Change::ReserveTerm { term }).await
    }

    /// Appends whole frames, consecutive and after the last entry. They are readable on return;
    /// `done` runs when they are durable. Waits while too many bytes are on their way to the disk.
    ///
    /// # Errors
    /// The log is failing, or the frames do not follow the last entry.
    ///
    /// # Cancel safety
    /// Cancel safe: nothing was appended when the future is dropped before it is ready.
    pub async fn append(
        &self,
        frames: Vec<(LogPosition, Bytes)>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> io::Result<()> {
        let bytes: usize = frames.iter().map(|(_, frame)| frame.len()).sum();
        let permits = (bytes / PERMIT_BYTES + 1).min(UNFLUSHED_BYTES_MAX / PERMIT_BYTES) as u32;
        let permit =
            self.unflushed.clone().acquire_many_owned(permits).await.map_err(io::Error::other)?;
        {
            let mut view = self.shared.view.write();
            for (position, frame) in &frames {
                let follows = view.last.is_none_or(|last| position.index == last.index + 1);
                if !follows {
                    return Err(io::Error::other(format!(
                        "entry {} does not follow {:?}",
                        position.index, view.last
                    )));
                }
                view.push(*position, frame.clone());
            }
            view.trim_tail(self.shared.written_next.load(Ordering::Acquire));
        }
        self.waits.lock().since.push_back(Instant::now());
        let waits = self.waits.clone();
        let flushed_next = self.flushed_next.clone();
        let next = frames.last().map(|(position, _)| position.index + 1);
        let frames = frames.into_iter().map(|(position, frame)| (position.index, frame)).collect();
        let done = move |result| {
            waits.lock().end_oldest();
            drop(permit);
            if let (Some(next), Ok(())) = (next, &result) {
                // Callbacks run newest first, so a newer one may be there already.
                flushed_next.send_if_modified(|known| {
                    let is_newer = next > *known;
                    *known = next.max(*known);
                    is_newer
                });
            }
            done(result);
        };
        self.submit(Operation::Append { frames, done: Box::new(done) })
    }

    /// Drops every entry after `index` (exclusive; `None`: all entries), durably on return.
    ///
    /// # Errors
    /// The log is failing.
    pub async fn truncate_after(&self, index: Option<u64>) -> io::Result<()> {
        let from_index = index.map_or(0, |index| index + 1);
        assert!(
            from_index >= self.raft_first(),
            "a truncation at {from_index} would drop purged entries"
        );
        if self.last().is_none_or(|last| last.index < from_index) {
            return Ok(());
        }
        let last = index.map(|index| self.position(index)).transpose()?;
        {
            let mut view = self.shared.view.write();
            while view.tail.back().is_some_and(|frame| frame.position.index >= from_index) {
                if let Some(frame) = view.tail.pop_back() {
                    view.tail_bytes -= frame.bytes.len();
                }
            }
            view.last = last.or(view.meta.purged);
        }
        self.perform(Change::Truncate { from_index }).await?;
        // Appends before this are done, and none after it has begun.
        self.flushed_next.send_replace(from_index);
        Ok(())
    }

    /// Notes that Raft no longer needs entries up to `position` (inclusive). Bytes stay.
    ///
    /// # Errors
    /// The log ends before `position`, or is failing.
    pub async fn purge(&self, position: LogPosition) -> io::Result<()> {
        if self.last().is_none_or(|last| last.index < position.index) {
            return Err(io::Error::other(format!(
                "the log ends at {:?} and cannot be purged up to {position:?}",
                self.last()
            )));
        }
        self.change_meta(|meta| meta.purged = meta.purged.max(Some(position))).await
    }

    /// Continues the log after `position`, which a snapshot covers. If the log does not have that entry, it drops its
    /// entries from `keep_before` on, and has a gap. It can be repeated after a crash.
    ///
    /// # Errors
    /// The log is failing.
    pub(crate) async fn reset_after(
        &self,
        position: LogPosition,
        keep_before: u64,
    ) -> io::Result<()> {
        if self.position(position.index).is_ok_and(|own| own == position) {
            return self.purge(position).await;
        }
        {
            let mut view = self.shared.view.write();
            view.tail.clear();
            view.tail_bytes = 0;
            view.last = Some(position);
        }
        self.perform(Change::Reset { position, keep_before }).await?;
        self.flushed_next.send_replace(position.index + 1);
        Ok(())
    }

    /// Moves the start of Raft's part of the log to the entry after `position`, even backwards.
    ///
    /// # Errors
    /// The log is failing.
    pub(crate) async fn begin_after(&self, position: Option<LogPosition>) -> io::Result<()> {
        self.change_meta(|meta| meta.purged = position).await
    }

    /// Takes a new volume id, because the log has lost entries that this node acknowledged. The node must then join
    /// its group again as a learner.
    ///
    /// # Errors
    /// The log is failing.
    pub(crate) async fn give_up_identity(&self) -> io::Result<()> {
        metrics::counter!("raftmq_log_lost_total").increment(1);
        self.change_meta(|meta| {
            meta.identity.volume_id = rand::random();
            meta.identity.is_member = false;
        })
        .await
    }

    /// Returns whether a closed file begins with `first_index`.
    pub(crate) fn has_file(&self, first_index: u64) -> bool {
        self.shared.view.read().closed.contains_key(&first_index)
    }

    /// Returns the first index of the first file that begins after `index`.
    pub(crate) fn file_after(&self, index: u64) -> Option<u64> {
        self.shared.view.read().file_after(index)
    }

    /// Returns the entries that a file which replaces the one with `index` must hold, including gaps on both sides of
    /// `index`. It closes the file if it is the active one.
    ///
    /// # Errors
    /// The log is failing.
    pub(crate) async fn prepare_replacement(&self, index: u64) -> io::Result<Range<u64>> {
        self.perform(Change::Close { index }).await?;
        // This is read first. If the writer has gone on since, it has created a file.
        let written_next = self.shared.written_next.load(Ordering::Acquire);
        let view = self.shared.view.read();
        let start = view.closed.range(..=index).next_back().map_or(0, |(first, _)| *first);
        Ok(start..view.file_after(index).unwrap_or(written_next))
    }

    /// Creates a file for the entries from `first_index` on in `directory`, for [`Self::insert`].
    pub(crate) fn stage(
        &self,
        directory: &std::path::Path,
        first_index: u64,
    ) -> io::Result<StagedSegment> {
        let header = self.shared.config.header(first_index, self.identity().group_id);
        StagedSegment::create(directory, header)
    }

    /// Moves the finished file at `path` into the log, replacing the one that begins with the same entry.
    ///
    /// # Errors
    /// The log is failing.
    pub(crate) async fn insert(&self, path: PathBuf) -> io::Result<()> {
        self.perform(Change::Insert { path }).await
    }

    /// Deletes closed segments that end before `index` (exclusive).
    ///
    /// # Errors
    /// The log is failing.
    pub async fn delete_before(&self, index: u64) -> io::Result<()> {
        // A snapshot covers the purged entries, so they have been applied.
        assert!(index <= self.raft_first(), "entries before {index} are not purged yet");
        let ends: Vec<u64> = {
            let view = self.shared.view.read();
            view.closed_ranges().map(|range| range.end).take_while(|end| *end <= index).collect()
        };
        for index in ends.chunks(DELETED_AT_ONCE).filter_map(<[u64]>::last).copied() {
            self.perform(Change::DeleteBefore { index }).await?;
        }
        Ok(())
    }

    async fn change_meta(&self, change: impl FnOnce(&mut Meta)) -> io::Result<()> {
        change(&mut self.shared.view.write().meta);
        self.perform(Change::StoreMeta).await
    }

    async fn perform(&self, change: Change) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        let done = move |result| {
            // The caller may have been dropped.
            let _ = sender.send(result);
        };
        self.submit(Operation::Change { change, done: Box::new(done) })?;
        receiver.await.map_err(io::Error::other)?
    }

    fn submit(&self, operation: Operation) -> io::Result<()> {
        self.operations.send(operation).map_err(|_| io::Error::other("the commit log has failed"))
    }
}

impl Shared {
    fn with_room<T>(&self, change: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        with_room(&self.waits_for_room, change)
    }

    fn active(&self) -> Option<Arc<Segment>> {
        self.view.read().active.clone()
    }

    /// Only the writer calls this, in the order of its operations.
    fn note_written_before(&self, index: u64) {
        self.written_next.store(index, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;
    use std::path::Path;

    use super::*;

    const ENTRIES: u64 = 60;

    fn open(directory: &Path) -> CommitLog {
        CommitLog::open(LogConfig::for_test(directory)).unwrap()
    }

    async fn open_with_entries(directory: &Path) -> CommitLog {
        let log = open(directory);
        for index in 0..ENTRIES {
            let frame =
                format::encode(1, index, format::FrameKind::Normal, index % 8 == 7, &[1; 500]);
            let frames = vec![(LogPosition { term: 1, index }, frame)];
            log.append(frames, |result| result.unwrap()).await.unwrap();
        }
        log.flush().await.unwrap();
        log
    }

    #[tokio::test]
    async fn entries_and_votes_wait_until_a_full_disk_has_room() {
        let directory = tempfile::tempdir().unwrap();
        let log = open(directory.path());
        let vote = VoteRecord { term: 2, node_id: 2, committed: false };
        let frame = format::encode_frame(1, 0, format::FrameKind::Normal, &[1; 500]);
        // Every write to it finds no room.
        let fill = |name: &str| {
            let path = directory.path().join(name);
            std::os::unix::fs::symlink("/dev/full", &path).unwrap();
            path
        };
        let (segment, meta) = (fill(&segment::file_name(0)), fill("meta.new"));
        let (sender, mut flushed) = oneshot::channel();
        let done = |result: io::Result<()>| sender.send(result.is_ok()).unwrap();
        log.append(vec![(LogPosition { term: 1, index: 0 }, frame)], done).await.unwrap();
        let voter = log.clone();
        let voted = tokio::spawn(async move { voter.store_vote(vote).await });
        while !log.waits_for_room() {
            tokio::task::yield_now().await;
        }
        assert!(flushed.try_recv().is_err() && !voted.is_finished(), "not stored yet");
        std::fs::remove_file(segment).unwrap();
        std::fs::remove_file(meta).unwrap();
        assert!(flushed.await.unwrap());
        voted.await.unwrap().unwrap();
        assert!(!log.waits_for_room());
        drop(log);
        let log = open(directory.path());
        assert_eq!((log.next_index(), log.vote()), (1, Some(vote)));
    }

    /// What was read lately is kept in memory, up to a limit in bytes.
    #[tokio::test]
    async fn a_small_entry_does_not_keep_its_neighbours_in_memory() {
        let directory = tempfile::tempdir().unwrap();
        drop(open_with_entries(directory.path()).await);
        let frame = open(directory.path()).read(0).unwrap();
        let length = frame.len();
        assert_eq!(frame.try_into_mut().unwrap().capacity(), length);
    }

    #[tokio::test]
    async fn one_read_brings_the_wanted_neighbours_up_to_a_damaged_one() {
        let directory = tempfile::tempdir().unwrap();
        drop(open_with_entries(directory.path()).await);
        let log = open(directory.path());
        let [first, damaged, last] = [1, 3, 5].map(|index| log.read(index).unwrap());
        let wanted = [1, 3, 5, ENTRIES - 1];
        assert_eq!(log.read_neighbours(&wanted), [first.clone(), damaged.clone(), last]);
        let path = directory.path().join(segment::file_name(0));
        let bytes = std::fs::read(&path).unwrap();
        let at = bytes.windows(damaged.len()).position(|it| it == damaged).unwrap();
        let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
        file.write_all_at(&[2], (at + damaged.len() - 1) as u64).unwrap();
        assert_eq!(log.read_neighbours(&wanted), [first]);
    }

    #[tokio::test]
    async fn what_precedes_a_damaged_entry_can_be_read() {
        let directory = tempfile::tempdir().unwrap();
        drop(open_with_entries(directory.path()).await);
        let log = open(directory.path());
        let damaged = log.closed_segments()[1].start;
        let path = directory.path().join(segment::file_name(damaged));
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[200] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        let read = |first| log.read_range(first, ENTRIES, usize::MAX);
        assert_eq!(read(0).unwrap().len() as u64, damaged);
        assert!(matches!(read(damaged), Err(ReadError::Corrupt { .. })));
    }

    /// Only damage is repaired. After any other error the leader ends, since a follower needs the entry.
    #[tokio::test]
    async fn what_happens_to_files_while_the_log_is_open_counts_as_damage() {
        let directory = tempfile::tempdir().unwrap();
        drop(open_with_entries(directory.path()).await);
        let log = open(directory.path());
        let file = |first_index| {
            let path = directory.path().join(segment::file_name(first_index));
            std::fs::File::options().write(true).open(path).unwrap()
        };
        let is_damaged =
            |index| matches!(log.read_range(index, ENTRIES, 1), Err(ReadError::Corrupt { .. }));

        let closed = log.closed_segments()[1].start;
        log.read(closed).unwrap();
        file(closed).set_len(100).unwrap();
        assert!(is_damaged(closed), "the file is cut off");

        let active = log.shared.active().unwrap().first_index;
        let length_at = format::SEGMENT_HEADER_BYTES + 8;
        file(active).write_all_at(&(1_u32 << 20).to_le_bytes(), length_at).unwrap();
        assert!(is_damaged(active + 1), "the entry before it seems to end after the file");
    }

    /// The first entry after the lost ones was replaced, or was not on the disk when the power went.
    #[tokio::test]
    async fn a_log_opens_that_ends_with_lost_entries_and_an_empty_segment() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_with_entries(directory.path()).await;
        let applied = LogPosition { term: 1, index: ENTRIES + 9 };
        log.reset_after(applied, ENTRIES).await.unwrap();
        let next = LogPosition { term: 1, index: applied.index + 1 };
        let frame = format::encode_frame(next.term, next.index, format::FrameKind::Blank, &[]);
        log.append(vec![(next, frame)], |result| result.unwrap()).await.unwrap();
        log.truncate_after(Some(applied.index)).await.unwrap();
        drop(log);
        assert_eq!(open(directory.path()).last(), Some(applied));
    }

    /// A log that was cut off after an entry looks whole.
    #[tokio::test]
    async fn a_member_whose_mark_is_lost_may_lack_entries_until_others_have_told() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_with_entries(directory.path()).await;
        let identity = Identity { is_member: true, has_others: true, ..log.identity() };
        log.store_identity(identity).await.unwrap();
        drop(log);
        assert!(!open(directory.path()).may_lack_end());
        std::fs::remove_file(directory.path().join("synced")).unwrap();
        for _ in 0..2 {
            let log = open(directory.path());
            log.truncate_after(Some(ENTRIES - 2)).await.unwrap();
            assert!(log.may_lack_end());
        }
        open(directory.path()).note_whole().await.unwrap();
        assert!(!open(directory.path()).may_lack_end());
    }

    /// It looks like one that lacks a page after a power cut.
    #[tokio::test]
    async fn a_member_with_a_damaged_entry_that_has_an_empty_page_may_lack_entries() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_with_entries(directory.path()).await;
        let identity = Identity { is_member: true, has_others: true, ..log.identity() };
        log.store_identity(identity).await.unwrap();
        let path = log.shared.active().unwrap().path.clone();
        drop(log);
        let frame =
            |index, body: &[u8]| format::encode_frame(1, index, format::FrameKind::Normal, body);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.extend_from_slice(&frame(ENTRIES, &[0; 10_000]));
        *bytes.last_mut().unwrap() ^= 1;
        bytes.extend_from_slice(&frame(ENTRIES + 1, &[]));
        std::fs::write(&path, bytes).unwrap();
        for _ in 0..2 {
            let log = open(directory.path());
            assert_eq!((log.last().unwrap().index, log.may_lack_end()), (ENTRIES - 1, true));
            assert_eq!(log.identity(), identity, "it gives up its vote");
        }
    }

    /// A follower has closed a damaged segment for its repair when the leader replaces the end of it.
    #[tokio::test]
    async fn the_end_of_a_closed_segment_can_be_cut_off() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_with_entries(directory.path()).await;
        log.prepare_replacement(ENTRIES - 1).await.unwrap();
        log.truncate_after(Some(ENTRIES - 2)).await.unwrap();
        let identity = log.identity();
        drop(log);
        assert_eq!(open(directory.path()).identity(), identity, "it takes that for a loss");
    }

    /// Usually because its file belongs to another user.
    #[tokio::test]
    async fn a_closed_segment_that_cannot_be_opened_can_be_replaced() {
        let (directory, place) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let log = open_with_entries(directory.path()).await;
        let range = log.closed_segments()[1].clone();
        let staged = log.stage(place.path(), range.start).unwrap();
        staged.append(&log.read_range(range.start, range.end, usize::MAX).unwrap()).unwrap();
        let staged = staged.finish().unwrap();
        drop(log);
        let path = directory.path().join(segment::file_name(range.start));
        std::fs::remove_file(&path).unwrap();
        std::fs::create_dir(path).unwrap();

        let log = open(directory.path());
        assert!(matches!(log.read(range.start), Err(ReadError::Corrupt { .. })));
        log.insert(staged).await.unwrap();
        (0..ENTRIES).for_each(|index| drop(log.read(index).unwrap()));
    }

    #[tokio::test]
    async fn a_placeholder_reads_as_a_corrupt_entry_and_hides_no_other() {
        let (directory, place) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let log = open_with_entries(directory.path()).await;
        let (range, lost) = (log.closed_segments()[1].clone(), 9);
        let staged = log.stage(place.path(), range.start).unwrap();
        for index in range.clone().filter(|index| *index != lost) {
            staged.fill(index, range.end).unwrap();
            staged.append(&log.read_range(index, index + 1, 0).unwrap()).unwrap();
        }
        staged.mark_incomplete(lost).unwrap();
        log.insert(staged.finish().unwrap()).await.unwrap();
        drop(log);
        let log = open(directory.path());
        assert_eq!(log.first_missing(range), Some(lost), "the repair resumes after a restart");
        assert_eq!(log.first_missing(log.closed_segments()[0].clone()), None);
        for index in 0..ENTRIES {
            assert_eq!(
                matches!(log.read(index), Err(ReadError::Corrupt { .. })),
                index == lost,
                "{index}"
            );
        }
    }

    /// An operator deletes old `*.log` files while the node runs.
    #[tokio::test]
    async fn a_segment_whose_file_is_gone_can_be_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_with_entries(directory.path()).await;
        let second = log.closed_segments()[1].clone();
        for first in [0, second.start] {
            std::fs::remove_file(directory.path().join(segment::file_name(first))).unwrap();
        }
        log.purge(LogPosition { term: 1, index: second.end - 1 }).await.unwrap();
        log.delete_before(second.end).await.unwrap();
        assert_eq!(log.message_first(), second.end);
        log.flush().await.unwrap();
    }
}

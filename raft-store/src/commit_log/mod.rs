//! The commit log: append-only segment files that serve as both the Raft log and the message store.
//!
//! ```text
//!   log start              first unpurged                      last
//!        |  purged, but still readable  |  replicated by Raft      |
//!   -----+------------------------------+--------------------------+
//!        segment   segment   segment   segment   segment (active)
//! ```
//!
//! [`CommitLog`] queues writes for a single writer thread and serves reads on the calling thread.
//! `log_store` adapts it to openraft. Entry bodies are opaque here. Invariants:
//!
//! - Entries are consecutive, readable once `append` returns, and durable once its callback runs.
//! - A replicated flag in an entry ends its segment, so replicas roll segments at the same indexes.
//! - The number of open segments is bounded, and startup scans only the active segment.
//!
//! The files can have gaps, for example after a snapshot is installed. The replicated segment
//! manifest lists the segments that should exist, and `segments` fetches the missing ones.

mod flush_checkpoint;
pub mod format;
mod frames;
pub mod inspect;
mod meta;
mod preallocate;
mod read;
mod recovery;
pub(crate) mod segment;
mod staged;
mod view;
mod writer;

use std::collections::BTreeSet;
use std::io;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use lru::LruCache;
use raftmq_env::sync::{Mutex, RwLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};

use self::flush_checkpoint::CheckpointFile;
use self::format::SegmentHeader;
use self::meta::Meta;
use self::preallocate::Spare;
pub(crate) use self::read::Access;
pub(crate) use self::recovery::{CORRUPT_COPY_EXTENSION, adopt};
pub use self::segment::ReadError;
use self::segment::Segment;
pub(crate) use self::staged::StagedSegment;
use self::view::View;
use self::writer::{Completion, Operation, Writer};
use crate::VERSION;
use crate::files::{retry_on_disk_full, with_path};
use crate::latency::Latencies;

/// Appends wait while this many bytes are pending. This bounds memory use if the disk hangs.
const UNFLUSHED_BYTES_MAX: usize = 64 << 20;
/// The size of the LRU cache of closed segments. Each holds a descriptor and about 16 KiB of index.
const OPEN_SEGMENTS_MAX: NonZeroUsize = NonZeroUsize::new(64).expect("not zero");
/// The maximum number of segments deleted per writer operation, during which appends wait.
const DELETE_BATCH_SIZE: usize = 8;
/// The bytes per permit of the semaphore that enforces [`UNFLUSHED_BYTES_MAX`].
const PERMIT_BYTES: usize = 1 << 10;

/// The term and index of a log entry, ordered by term first (Raft thesis, section 3.6.1).
pub type LogPosition = raftmq_proto::raftmq::LogId;

/// The persisted form of a Raft vote.
pub type VoteRecord = raftmq_proto::raftmq::Vote;

/// The identity of a node. It shares the meta file with the vote, so neither can be lost alone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// A random id of the data directory, which distinguishes a wiped disk from a restart.
    pub volume_id: u64,
    /// A random id assigned when the broker group was created, or 0 if not known yet.
    pub group_id: u64,
    /// Whether the node has joined the group with this volume (data directory). If not, it must
    /// join before it responds to any Raft RPC.
    pub is_member: bool,
    /// Whether the group has other nodes that replicate the log.
    pub has_peers: bool,
    /// A counter incremented after each restart and hourly. The Raft membership records it, so a
    /// lower value exposes a stale copy of the volume.
    pub epoch: u64,
    /// The segments that start before this index may have been written in a predecessor of the group.
    pub inherited_before: u64,
}

impl Identity {
    /// Returns the group id in the header of the segment that starts at `first_index`, or 0 if it is unknown.
    fn segment_group_id(&self, first_index: u64) -> u64 {
        if first_index < self.inherited_before { 0 } else { self.group_id }
    }

    /// Returns the volume id as recorded in the membership.
    pub(crate) fn volume(&self) -> String {
        format!("{:016x}", self.volume_id)
    }
}

/// A callback for unrecoverable disk errors. It must not let the node resume normal operation.
pub type FatalHandler = Arc<dyn Fn(&io::Error) + Send + Sync>;

/// The configuration of a [`CommitLog`].
#[derive(Clone)]
pub struct LogConfig {
    /// The segment directory, which is created if missing.
    pub directory: PathBuf,
    /// The id of this node. Segments of other nodes are rejected.
    pub node_id: u64,
    /// The hash of the cluster and group names. Segments of other groups are rejected.
    pub group_hash: u64,
    /// Whether other replicas are configured, from which this node can recover lost entries.
    pub can_rejoin: bool,
    /// The callback for a failed write or flush.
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
    /// Returns the configuration of a node in a multi-node group.
    pub(crate) fn for_test(directory: impl Into<PathBuf>) -> Self {
        Self {
            directory: directory.into(),
            node_id: 1,
            group_hash: 7,
            can_rejoin: true,
            on_fatal: Arc::new(|error| panic!("{error}")),
        }
    }
}

/// The loss of entries that this node may have acknowledged, or of a vote that it may have cast.
#[derive(Clone, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum DataLoss {
    /// The active segment or the meta file is corrupt.
    #[error("{} is corrupt at offset {offset}: {reason}", path.display())]
    Corrupt { path: PathBuf, offset: u64, reason: String },
    /// The newest segment or the meta file is missing.
    #[error("{} is missing", path.display())]
    Missing { path: PathBuf },
}

/// An error opening the commit log.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum OpenError {
    /// Acknowledged entries or the vote may be lost, and there is no replica to recover from.
    #[error(
        "{0}; nothing was changed. This broker group has no other replica to recover from: \
         restore the data directory from a backup, or salvage it with `raftmq cluster recover`"
    )]
    Lost(DataLoss),
    /// A file has an unsupported format version.
    #[error(
        "{} has format version {version}, but this build of raftmq {VERSION} supports only format \
         version {supported}; nothing was changed. Run the version that wrote it, or start with an \
         empty data_dir",
        path.display()
    )]
    UnsupportedVersion { path: PathBuf, version: u8, supported: u8 },
    /// A segment belongs to another node or broker group.
    #[error(
        "{} belongs to another broker group or node (written by node {node_id}); nothing was \
         changed. Start each node with its own data_dir, node_id, broker group and cluster. A \
         node that lost its data can start with an empty data_dir if its broker group has other \
         nodes",
        path.display()
    )]
    Foreign { path: PathBuf, node_id: u64 },
    /// An I/O operation failed.
    #[error("failed to open the commit log: {0}")]
    Io(#[from] io::Error),
}

/// A cheaply cloneable handle to the log. The writer thread exits when the last one is dropped.
///
/// Every method that writes returns an error if the writer thread has failed, which is fatal.
#[derive(Clone)]
pub struct CommitLog {
    shared: Arc<Shared>,
    operations: raftmq_env::task::Sender<Operation>,
    unflushed: Arc<Semaphore>,
    /// One permit per place in the writer's queue, so that sending to it never blocks the thread.
    queue_slots: Arc<Semaphore>,
}

/// The flush of one entry to disk. It does not keep the log open.
#[derive(Clone)]
pub struct Flush {
    flushed_next: watch::Receiver<u64>,
    index: u64,
}

impl Flush {
    /// Returns whether the append has completed.
    pub fn is_complete(&self) -> bool {
        *self.flushed_next.borrow() > self.index
    }

    /// Waits until the append has completed, which never happens once the log has closed. This is
    /// cancel safe.
    pub async fn wait(&mut self) {
        let index = self.index;
        if self.flushed_next.wait_for(|next| *next > index).await.is_err() {
            std::future::pending().await
        }
    }
}

/// State shared between the readers and the writer thread.
struct Shared {
    config: LogConfig,
    view: RwLock<View>,
    /// The index after the last entry that has been written to a file.
    written_next: AtomicU64,
    /// The index after the last entry whose append has completed.
    flushed_next: watch::Sender<u64>,
    flushes: Latencies,
    spare: Mutex<Spare>,
    /// Recently read closed segments, keyed by first index.
    open_segments: Mutex<LruCache<u64, Arc<Segment>>>,
    /// The first indexes of complete segments whose footer (entry index) the writer must rebuild.
    without_footer: Mutex<BTreeSet<u64>>,
    /// Whether acknowledged entries may have been lost undetectably from the log's end.
    has_unverified_tail: Arc<AtomicBool>,
    /// Whether a write is waiting for free disk space.
    is_disk_full: AtomicBool,
}

impl CommitLog {
    /// Opens the log and truncates a torn write at its end.
    ///
    /// # Errors
    /// Returns an [`OpenError`] and leaves the log unchanged if it cannot be used.
    pub fn open(config: LogConfig) -> Result<Self, OpenError> {
        let add_path = |error| with_path(&config.directory, error);
        raftmq_env::fs::create_dir_all(&config.directory).map_err(add_path)?;
        let recovered = recovery::recover(&config);
        let (view, has_unverified_tail) = recovered.map_err(|error| match error {
            OpenError::Io(error) => add_path(error).into(),
            error => error,
        })?;
        let purged = view.meta.purged;
        let written_next = view.active.as_ref().map_or(0, |active| active.next_index());
        let shared = Arc::new(Shared {
            view: RwLock::new(view),
            written_next: AtomicU64::new(written_next),
            flushed_next: watch::Sender::new(0),
            flushes: Latencies::default(),
            spare: Mutex::default(),
            open_segments: Mutex::new(LruCache::new(OPEN_SEGMENTS_MAX)),
            without_footer: Mutex::default(),
            has_unverified_tail: Arc::new(AtomicBool::new(has_unverified_tail)),
            is_disk_full: AtomicBool::new(false),
            config,
        });
        let (operations, queue) = raftmq_env::task::queue(writer::QUEUE_LENGTH);
        let unflushed = Arc::new(Semaphore::new(UNFLUSHED_BYTES_MAX / PERMIT_BYTES));
        let queue_slots = Arc::new(Semaphore::new(writer::QUEUE_LENGTH));
        let log = Self { shared, operations, unflushed, queue_slots };
        let last = match written_next.checked_sub(1) {
            // A purged entry may be absent, because the log can continue after a gap.
            Some(index) if purged.is_none_or(|purged| purged.index < index) => {
                let frames = log.read_file(index, index + 1, 0).map_err(io::Error::from)?;
                frames.first().map(|(frame, _)| frame.position())
            }
            _ => None,
        };
        log.shared.view.write().last = last.max(purged);
        log.shared.set_written_next(log.next_index());
        log.shared.flushed_next.send_replace(log.next_index());
        queue.start("log-writer", Writer::new(log.shared.clone())?)?;
        Ok(log)
    }

    /// Returns the most recently stored vote.
    pub fn vote(&self) -> Option<VoteRecord> {
        self.shared.view.read().meta.vote
    }

    /// Returns the identity of this node.
    pub fn identity(&self) -> Identity {
        self.shared.view.read().meta.identity
    }

    /// Returns whether other nodes replicate this log. If so, a node that lost acknowledged entries
    /// takes a new identity and must rejoin before it participates in Raft.
    pub(crate) fn can_rejoin(&self) -> bool {
        self.shared.view.read().meta.can_rejoin(&self.shared.config)
    }

    /// Returns whether acknowledged entries may have been lost undetectably from the log's end.
    pub(crate) fn has_unverified_tail(&self) -> bool {
        self.shared.has_unverified_tail.load(Ordering::Acquire)
    }

    /// Returns whether the disk is full, which blocks all writes and acknowledgements.
    pub(crate) fn is_disk_full(&self) -> bool {
        self.shared.is_disk_full.load(Ordering::Relaxed)
    }

    /// Durably records that other nodes have confirmed that the end of this log is complete.
    pub(crate) async fn mark_tail_verified(&self) -> io::Result<()> {
        let shared = self.shared.clone();
        let mark_verified = move || -> io::Result<()> {
            let reset_checkpoint =
                || CheckpointFile::open(&shared.config.directory, Arc::default())?.reset();
            shared.retry_on_disk_full(reset_checkpoint)?;
            shared.has_unverified_tail.store(false, Ordering::Release);
            Ok(())
        };
        raftmq_env::task::spawn_blocking(mark_verified).await.map_err(io::Error::other)?
    }

    /// Durably increments the volume epoch, a counter that exposes stale copies of the volume.
    pub(crate) async fn increment_epoch(&self) -> io::Result<()> {
        self.change_meta(|meta| meta.identity.epoch += 1).await
    }

    /// Persists `identity`.
    pub async fn store_identity(&self, identity: Identity) -> io::Result<()> {
        self.change_meta(|meta| meta.identity = identity).await
    }

    /// Returns the last entry that Raft has purged. Its bytes may still be readable.
    pub fn purged(&self) -> Option<LogPosition> {
        self.shared.view.read().meta.purged
    }

    /// Returns the index after the last purged entry, or 0 if nothing was purged.
    pub(crate) fn first_unpurged_index(&self) -> u64 {
        self.purged().map_or(0, |purged| purged.index + 1)
    }

    /// Returns the position of the last entry, or the purged position if no entry follows it.
    pub fn last(&self) -> Option<LogPosition> {
        self.shared.view.read().last
    }

    /// Returns the index after the last entry.
    pub(crate) fn next_index(&self) -> u64 {
        self.shared.view.read().next_index()
    }

    /// Returns the first readable index, or the next index if the log is empty.
    pub fn log_start_index(&self) -> u64 {
        let view = self.shared.view.read();
        let in_file = view.closed.keys().next().copied().or(view.active_segment());
        let in_memory = view.tail.front().map(|frame| frame.position.index);
        in_file.or(in_memory).unwrap_or_else(|| view.next_index())
    }

    /// Returns the total size of the segment files, without preallocated space.
    pub fn disk_bytes(&self) -> u64 {
        let view = self.shared.view.read();
        let closed: u64 = view.closed.values().map(|file| file.bytes).sum();
        closed + view.active.as_ref().map_or(0, |active| active.frames_end())
    }

    /// Returns the size of the appends that have not completed, each rounded up to whole KiB.
    pub fn unflushed_bytes(&self) -> usize {
        UNFLUSHED_BYTES_MAX - self.unflushed.available_permits() * PERMIT_BYTES
    }

    /// Returns the size of the entries after `index`, counting only those cached in memory.
    pub fn bytes_after(&self, index: u64) -> usize {
        let view = self.shared.view.read();
        let later = view.tail.iter().rev().take_while(|frame| frame.position.index > index);
        later.map(|frame| frame.bytes.len()).sum()
    }

    /// Returns the size of the in-memory cache of the newest entries.
    pub(crate) fn tail_bytes(&self) -> usize {
        self.shared.view.read().tail_bytes
    }

    /// Returns the index after the last entry that is flushed to disk.
    pub(crate) fn flushed_next(&self) -> u64 {
        *self.shared.flushed_next.borrow()
    }

    /// Returns the completion of the append of the entry at `index`, which need not have started.
    pub(crate) fn flush_of(&self, index: u64) -> Flush {
        Flush { flushed_next: self.shared.flushed_next.subscribe(), index }
    }

    /// Waits until all previous appends are flushed to disk.
    pub async fn flush(&self) -> io::Result<()> {
        self.perform(|_| Ok(())).await
    }

    /// Returns the index range of each closed segment, including any gap after it, oldest first.
    pub fn closed_segments(&self) -> Vec<Range<u64>> {
        self.shared.view.read().closed_ranges().collect()
    }

    /// Returns the time that appends wait for the disk.
    pub(crate) fn flushes(&self) -> &Latencies {
        &self.shared.flushes
    }

    /// Persists `vote`, so that the node never votes twice in a term (Raft thesis, section 3.8).
    pub async fn store_vote(&self, vote: VoteRecord) -> io::Result<()> {
        self.change_meta(|meta| meta.vote = Some(vote)).await
    }

    /// Durably records that this node grants no vote in `term` after a restart. Votes in that term
    /// then need no flush, so an election completes within Raft's timeouts even on a slow disk.
    pub async fn reserve_term(&self, term: u64) -> io::Result<()> {
        self.perform(move |writer| writer.reserve_term(term)).await
    }

    /// Appends encoded frames, waiting while too many bytes are unflushed. The frames are readable
    /// on return, and `done` runs once they are flushed to disk. This never blocks
    /// the calling thread.
    ///
    /// # Errors
    /// Returns an error if the frames do not follow the last entry.
    ///
    /// # Cancel safety
    /// If the future is dropped before it completes, nothing is appended.
    pub async fn append(
        &self,
        frames: Vec<(LogPosition, Bytes)>,
        done: impl FnOnce(io::Result<()>) + Send + 'static,
    ) -> io::Result<()> {
        let bytes: usize = frames.iter().map(|(_, frame)| frame.len()).sum();
        let permits = (bytes / PERMIT_BYTES + 1).min(UNFLUSHED_BYTES_MAX / PERMIT_BYTES) as u32;
        let permits =
            [acquire(&self.unflushed, permits).await?, acquire(&self.queue_slots, 1).await?];
        {
            let mut view = self.shared.view.write();
            for (position, frame) in &frames {
                if let Some(last) = view.last.filter(|last| position.index != last.index + 1) {
                    let text = format!("entry {} does not follow {}", position.index, last.index);
                    return Err(io::Error::other(text));
                }
                view.push(*position, frame.clone());
            }
            view.trim_tail(self.shared.written_next.load(Ordering::Acquire));
        }
        self.shared.flushes.start(0);
        let completion = Completion { done: Box::new(done), permits };
        self.submit(Operation::Append { frames, completion })
    }

    /// Durably removes all entries after `index`, or every entry for `None`. A follower does this
    /// when its log conflicts with the leader's (Raft thesis, section 3.5).
    ///
    /// # Errors
    /// Returns an error if the entry at `index` is unreadable.
    pub async fn truncate_after(&self, index: Option<u64>) -> io::Result<()> {
        let from_index = index.map_or(0, |index| index + 1);
        assert!(
            from_index >= self.first_unpurged_index(),
            "truncating at {from_index} would remove purged entries"
        );
        if self.last().is_none_or(|last| last.index < from_index) {
            return Ok(());
        }
        let last = match index {
            Some(index) => Some(self.fetch_position(index).await?),
            None => None,
        };
        {
            let mut view = self.shared.view.write();
            while let Some(frame) = view.tail.pop_back_if(|last| last.position.index >= from_index)
            {
                view.tail_bytes -= frame.bytes.len();
            }
            view.last = last.or(view.meta.purged);
            debug_assert_eq!(
                view.tail_bytes,
                view.tail.iter().map(|frame| frame.bytes.len()).sum::<usize>(),
                "the size of the cached entries must be exact after truncating at {from_index}"
            );
        }
        self.perform(move |writer| writer.truncate(from_index)).await?;
        // All earlier appends have completed, and no later append has started.
        self.shared.flushed_next.send_replace(from_index);
        Ok(())
    }

    /// Records that Raft no longer needs the entries up to and including `position`. No data is
    /// deleted.
    ///
    /// # Errors
    /// Returns an error if the log ends before `position`.
    pub async fn purge(&self, position: LogPosition) -> io::Result<()> {
        self.start_purge(position).await?;
        self.perform(|_| Ok(())).await
    }

    /// Like [`Self::purge`], but does not wait for the disk. The writer persists the position before it
    /// executes any later deletion.
    pub(crate) async fn start_purge(&self, position: LogPosition) -> io::Result<()> {
        if self.last().is_none_or(|last| last.index < position.index) {
            let text =
                format!("cannot purge up to entry {}: the log ends before it", position.index);
            return Err(io::Error::other(text));
        }
        let slot = acquire(&self.queue_slots, 1).await?;
        let mut view = self.shared.view.write();
        view.meta.purged = view.meta.purged.max(Some(position));
        // A failure stops the writer, so the next operation reports it.
        self.submit(Operation::Change {
            change: Box::new(Writer::store_meta),
            done: Box::new(|_| drop(slot)),
        })
    }

    /// Continues the log after `position`, the last entry of an installed snapshot. If the log does
    /// not contain that entry, all entries from `keep_before` on are removed, leaving a gap
    /// (compare Raft thesis, section 5.1). This is idempotent, so it can be retried after a crash.
    pub(crate) async fn reset_after(
        &self,
        position: LogPosition,
        keep_before: u64,
    ) -> io::Result<()> {
        if self.fetch_position(position.index).await.is_ok_and(|local| local == position) {
            return self.purge(position).await;
        }
        {
            let mut view = self.shared.view.write();
            view.tail.clear();
            view.tail_bytes = 0;
            view.last = Some(position);
        }
        self.perform(move |writer| writer.reset(position, keep_before)).await?;
        self.shared.flushed_next.send_replace(position.index + 1);
        Ok(())
    }

    /// Sets the purged position. Unlike [`Self::purge`], this can also move it backwards.
    pub(crate) async fn set_purged(&self, position: Option<LogPosition>) -> io::Result<()> {
        self.change_meta(|meta| meta.purged = position).await
    }

    /// Assigns a new volume id after acknowledged entries were lost. The node must rejoin as a
    /// learner, because it cannot safely keep its identity (Raft thesis, section 3.8).
    pub(crate) async fn reset_identity(&self) -> io::Result<()> {
        metrics::counter!("raftmq_log_lost_total").increment(1);
        self.change_meta(|meta| {
            meta.identity.volume_id = rand::random();
            meta.identity.is_member = false;
        })
        .await
    }

    /// Returns whether a closed segment starts at `first_index`.
    pub(crate) fn has_file(&self, first_index: u64) -> bool {
        self.shared.view.read().closed.contains_key(&first_index)
    }

    /// Returns the first index of the first segment that starts after `index`.
    pub(crate) fn file_after(&self, index: u64) -> Option<u64> {
        self.shared.view.read().file_after(index)
    }

    /// Closes the segment that holds `index` if it is active. Returns the index range that a
    /// repaired copy of the segment must contain, including any gap around `index`.
    pub(crate) async fn prepare_replacement(&self, index: u64) -> io::Result<Range<u64>> {
        self.perform(move |writer| writer.close(index)).await?;
        // Load this before the view, so that it cannot include a new file that the view lacks.
        let written_next = self.shared.written_next.load(Ordering::Acquire);
        let view = self.shared.view.read();
        let start = view.closed.range(..=index).next_back().map_or(0, |(first, _)| *first);
        Ok(start..view.file_after(index).unwrap_or(written_next))
    }

    /// Creates a segment file in `directory`, to be filled and passed to [`Self::insert`].
    pub(crate) fn stage(&self, directory: &Path, first_index: u64) -> io::Result<StagedSegment> {
        let header = self.shared.config.header(first_index, self.identity().group_id);
        StagedSegment::create(directory, header)
    }

    /// Moves a finished staged file into the log, replacing the segment with the same first index.
    pub(crate) async fn insert(&self, path: PathBuf) -> io::Result<()> {
        self.perform(move |writer| writer.insert(&path)).await
    }

    /// Deletes the closed segments that contain only entries before `index`, which must be purged.
    pub async fn delete_before(&self, index: u64) -> io::Result<()> {
        // Only purged entries are safe to delete, because a snapshot covers them.
        assert!(index <= self.first_unpurged_index(), "entries before {index} are not purged yet");
        let ends: Vec<u64> = {
            let view = self.shared.view.read();
            view.closed_ranges().map(|range| range.end).take_while(|end| *end <= index).collect()
        };
        for index in ends.chunks(DELETE_BATCH_SIZE).filter_map(<[u64]>::last).copied() {
            self.perform(move |writer| writer.delete_before(index)).await?;
        }
        Ok(())
    }

    /// Deletes the closed segments that start in `entries`, which must be purged. This leaves a gap.
    pub(crate) async fn delete_range(&self, entries: Range<u64>) -> io::Result<()> {
        assert!(
            entries.end <= self.first_unpurged_index(),
            "the entries {entries:?} are not purged yet"
        );
        self.perform(move |writer| writer.delete(entries)).await
    }

    async fn change_meta(&self, change: impl FnOnce(&mut Meta)) -> io::Result<()> {
        change(&mut self.shared.view.write().meta);
        self.perform(Writer::store_meta).await
    }

    async fn perform<F>(&self, change: F) -> io::Result<()>
    where
        F: FnOnce(&mut Writer) -> io::Result<()> + Send + 'static,
    {
        let (sender, receiver) = oneshot::channel();
        let slot = acquire(&self.queue_slots, 1).await?;
        let done = move |result| {
            drop(slot);
            // Sending fails only if the caller has been dropped.
            drop(sender.send(result));
        };
        self.submit(Operation::Change { change: Box::new(change), done: Box::new(done) })?;
        receiver.await.map_err(io::Error::other)?
    }

    fn submit(&self, operation: Operation) -> io::Result<()> {
        self.operations.send(operation).map_err(|_| io::Error::other("the commit log has failed"))
    }
}

/// Takes `count` permits. Unlike tokio's method, it yields only if they are unavailable.
async fn acquire(semaphore: &Arc<Semaphore>, count: u32) -> io::Result<OwnedSemaphorePermit> {
    match semaphore.clone().try_acquire_many_owned(count) {
        Ok(permit) => Ok(permit),
        Err(_) => semaphore.clone().acquire_many_owned(count).await.map_err(io::Error::other),
    }
}

impl Shared {
    fn retry_on_disk_full<T>(&self, change: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        retry_on_disk_full(&self.is_disk_full, change)
    }

    fn active(&self) -> Option<Arc<Segment>> {
        self.view.read().active.clone()
    }

    /// Sets `written_next`. After startup, only the writer calls this, in operation order.
    fn set_written_next(&self, index: u64) {
        self.written_next.store(index, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use futures::FutureExt;

    use super::*;

    const ENTRIES: u64 = 60;

    fn open(directory: &Path) -> CommitLog {
        CommitLog::open(LogConfig::for_test(directory)).unwrap()
    }

    async fn open_with_entries(directory: &Path) -> CommitLog {
        let log = open(directory);
        for index in 0..ENTRIES {
            let frame =
                format::encode(1, index, format::FrameKind::Normal, index % 8 == 7, &[[1; 500]]);
            let frames = vec![(LogPosition { term: 1, index }, frame)];
            log.append(frames, |result| result.unwrap()).await.unwrap();
        }
        log.flush().await.unwrap();
        log
    }

    #[tokio::test]
    async fn appends_and_votes_block_while_disk_is_full() {
        let directory = tempfile::tempdir().unwrap();
        let log = open(directory.path());
        let vote = VoteRecord { term: 2, node_id: 2, committed: false };
        let frame = format::encode_frame(1, 0, format::FrameKind::Normal, &[1; 500]);
        // Every write to `/dev/full` fails with `ENOSPC`.
        let fill = |name: &str| {
            let path = directory.path().join(name);
            std::os::unix::fs::symlink("/dev/full", &path).unwrap();
            path
        };
        let segment = fill(&segment::file_name(0));
        let meta = fill("meta.new");
        let (sender, mut flushed) = oneshot::channel();
        let done = |result: io::Result<()>| sender.send(result.is_ok()).unwrap();
        log.append(vec![(LogPosition { term: 1, index: 0 }, frame)], done).await.unwrap();
        let voter = log.clone();
        let voted = tokio::spawn(async move { voter.store_vote(vote).await });
        while !log.is_disk_full() {
            tokio::task::yield_now().await;
        }
        assert!(flushed.try_recv().is_err() && !voted.is_finished(), "writes must block");
        std::fs::remove_file(segment).unwrap();
        std::fs::remove_file(meta).unwrap();
        assert!(flushed.await.unwrap());
        voted.await.unwrap().unwrap();
        assert!(!log.is_disk_full());
        drop(log);
        let log = open(directory.path());
        assert_eq!((log.next_index(), log.vote()), (1, Some(vote)));
    }

    #[tokio::test]
    async fn append_waits_without_blocking_the_thread_while_the_queue_is_full() {
        let directory = tempfile::tempdir().unwrap();
        let log = open(directory.path());
        let (resume, resumed) = std::sync::mpsc::channel::<()>();
        let stall = log.perform(move |_| resumed.recv().map_err(io::Error::other));
        assert!(stall.now_or_never().is_none());
        let append = |index| {
            let frame = format::encode_frame(1, index, format::FrameKind::Blank, &[]);
            log.append(vec![(LogPosition { term: 1, index }, frame)], |_| ())
        };
        while append(log.next_index()).now_or_never().is_some() {}
        let next = log.next_index();
        assert_eq!(next, writer::QUEUE_LENGTH as u64 - 1);
        resume.send(()).unwrap();
        append(next).await.unwrap();
        log.flush_of(next).wait().await;
        assert_eq!(log.read_file(0, next + 1, usize::MAX).unwrap().len() as u64, next + 1);
    }

    /// The entry cache has a byte limit, so a cached frame must not keep a larger buffer alive.
    #[tokio::test]
    async fn small_entry_does_not_pin_the_read_buffer() {
        let directory = tempfile::tempdir().unwrap();
        drop(open_with_entries(directory.path()).await);
        let frame = open(directory.path()).read(0).unwrap();
        let length = frame.len();
        assert_eq!(frame.try_into_mut().unwrap().capacity(), length);
    }

    #[tokio::test]
    async fn batch_read_stops_at_a_corrupt_entry() {
        let directory = tempfile::tempdir().unwrap();
        drop(open_with_entries(directory.path()).await);
        let log = open(directory.path());
        let [first, corrupt, last] = [1, 3, 5].map(|index| log.read(index).unwrap());
        let wanted = [1, 3, 5, ENTRIES - 1];
        assert_eq!(log.read_batch(&wanted), [first.clone(), corrupt.clone(), last]);
        let path = directory.path().join(segment::file_name(0));
        let bytes = std::fs::read(&path).unwrap();
        let at = bytes.windows(corrupt.len()).position(|window| window == corrupt).unwrap();
        let file = std::fs::OpenOptions::new().write(true).open(path).unwrap();
        file.write_all_at(&[2], (at + corrupt.len() - 1) as u64).unwrap();
        assert_eq!(log.read_batch(&wanted), [first]);
    }

    #[tokio::test]
    async fn entries_before_a_corrupt_entry_are_readable() {
        let directory = tempfile::tempdir().unwrap();
        drop(open_with_entries(directory.path()).await);
        let log = open(directory.path());
        let corrupt_index = log.closed_segments()[1].start;
        let path = directory.path().join(segment::file_name(corrupt_index));
        let mut bytes = std::fs::read(&path).unwrap();
        bytes[200] ^= 1;
        std::fs::write(&path, bytes).unwrap();
        let read = |first| log.read_range(first, ENTRIES, usize::MAX);
        assert_eq!(read(0).unwrap().len() as u64, corrupt_index);
        assert!(matches!(read(corrupt_index), Err(ReadError::Corrupt { .. })));
    }

    /// Only corruption is repaired from other copies. Any other error stops a leader whose follower
    /// needs the entry.
    #[tokio::test]
    async fn external_changes_to_open_segments_read_as_corruption() {
        let directory = tempfile::tempdir().unwrap();
        drop(open_with_entries(directory.path()).await);
        let log = open(directory.path());
        let file = |first_index| {
            let path = directory.path().join(segment::file_name(first_index));
            std::fs::File::options().write(true).open(path).unwrap()
        };
        let is_corrupt =
            |index| matches!(log.read_range(index, ENTRIES, 1), Err(ReadError::Corrupt { .. }));

        let closed = log.closed_segments()[1].start;
        log.read(closed).unwrap();
        file(closed).set_len(100).unwrap();
        assert!(is_corrupt(closed), "the file is truncated");

        let active = log.shared.active().unwrap().first_index;
        let length_at = format::SEGMENT_HEADER_BYTES + 8;
        file(active).write_all_at(&(1_u32 << 20).to_le_bytes(), length_at).unwrap();
        assert!(is_corrupt(active + 1), "the preceding entry's length exceeds the file");
    }

    /// The first entry after the gap was truncated, or was not flushed before a power failure.
    #[tokio::test]
    async fn log_ending_in_a_gap_and_an_empty_segment_reopens() {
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

    /// Without the flush checkpoint (the last offset known to be durable), a log truncated at an
    /// entry boundary appears complete.
    #[tokio::test]
    async fn lost_checkpoint_leaves_tail_unverified_until_confirmed() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_with_entries(directory.path()).await;
        let identity = Identity { is_member: true, has_peers: true, ..log.identity() };
        log.store_identity(identity).await.unwrap();
        drop(log);
        assert!(!open(directory.path()).has_unverified_tail());
        std::fs::remove_file(directory.path().join("synced")).unwrap();
        for _ in 0..2 {
            let log = open(directory.path());
            log.truncate_after(Some(ENTRIES - 2)).await.unwrap();
            assert!(log.has_unverified_tail());
        }
        open(directory.path()).mark_tail_verified().await.unwrap();
        assert!(!open(directory.path()).has_unverified_tail());
    }

    /// A corrupt entry with a zeroed page is indistinguishable from a torn write.
    #[tokio::test]
    async fn corrupt_entry_with_zeroed_page_leaves_tail_unverified() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_with_entries(directory.path()).await;
        let identity = Identity { is_member: true, has_peers: true, ..log.identity() };
        log.store_identity(identity).await.unwrap();
        let active = log.shared.active().unwrap();
        let path = active.path.clone();
        drop(log);
        let frame =
            |index, body: &[u8]| format::encode_frame(1, index, format::FrameKind::Normal, body);
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.truncate(active.frames_end() as usize);
        bytes.extend_from_slice(&frame(ENTRIES, &[0; 10_000]));
        *bytes.last_mut().unwrap() ^= 1;
        bytes.extend_from_slice(&frame(ENTRIES + 1, &[]));
        std::fs::write(&path, bytes).unwrap();
        for _ in 0..2 {
            let log = open(directory.path());
            assert_eq!((log.last().unwrap().index, log.has_unverified_tail()), (ENTRIES - 1, true));
            assert_eq!(log.identity(), identity, "the node must keep its identity");
        }
    }

    /// A follower closes a corrupt segment for repair, and the leader then overwrites its end.
    #[tokio::test]
    async fn closed_segment_can_be_truncated() {
        let directory = tempfile::tempdir().unwrap();
        let log = open_with_entries(directory.path()).await;
        log.prepare_replacement(ENTRIES - 1).await.unwrap();
        log.truncate_after(Some(ENTRIES - 2)).await.unwrap();
        let identity = log.identity();
        drop(log);
        assert_eq!(open(directory.path()).identity(), identity, "truncation is not data loss");
    }

    /// The usual cause is a file owned by another user. Here, a directory takes the file's place.
    #[tokio::test]
    async fn a_closed_segment_that_cannot_be_opened_can_be_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let staging = tempfile::tempdir().unwrap();
        let log = open_with_entries(directory.path()).await;
        let range = log.closed_segments()[1].clone();
        let staged = log.stage(staging.path(), range.start).unwrap();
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
    async fn placeholder_reads_as_corrupt_and_other_entries_stay_readable() {
        let directory = tempfile::tempdir().unwrap();
        let staging = tempfile::tempdir().unwrap();
        let log = open_with_entries(directory.path()).await;
        let range = log.closed_segments()[1].clone();
        let lost = 9;
        let staged = log.stage(staging.path(), range.start).unwrap();
        for index in range.clone().filter(|index| *index != lost) {
            staged.fill_placeholders(index, range.end).unwrap();
            staged.append(&log.read_range(index, index + 1, 0).unwrap()).unwrap();
        }
        staged.mark_incomplete(lost).unwrap();
        log.insert(staged.finish().unwrap()).await.unwrap();
        drop(log);
        let log = open(directory.path());
        assert_eq!(log.repair_starts(0..ENTRIES), [lost], "the repair resumes after a restart");
        assert_eq!(log.repair_starts(0..range.start), [0; 0]);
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
        assert_eq!(log.log_start_index(), second.end);
        log.flush().await.unwrap();
    }
}

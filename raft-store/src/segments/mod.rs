//! Fetches log entries from the local disk, the object store or a peer.
//!
//! [`Segments::fetch`] is the only way to read an entry that may be missing locally. Consumers,
//! Raft, the repair of corrupt segments, snapshot catch-up, tiered storage and backups all use it.
//! It returns consecutive entries or an error, and never skips one. An entry that an operator has
//! declared lost is returned as an empty placeholder frame, so callers that copy segments need no
//! special case.

mod peers;
mod repair;
mod throttle;
pub(crate) mod tiered;

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use raftmq_env::task;
use raftmq_proto::raftmq as wire;

pub(crate) use self::peers::Peers;
use self::repair::Repairs;
pub(crate) use self::repair::{repair_forever, scrub_forever};
pub(crate) use self::throttle::Throttle;
use self::tiered::{ReadFailure, TieredStorage};
pub(crate) use crate::commit_log::format::Frames;
use crate::commit_log::format::{FRAME_HEADER_BYTES, Frame};
use crate::commit_log::{CommitLog, ReadError, format};
use crate::config::RaftConfig;
use crate::state::StateStore;
use crate::state::manifest::State;
use crate::state_machine::shared::SharedState;

/// The approximate number of bytes read or sent at a time when copying entries or snapshot files.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;

/// Whether [`Segments::fetch`] may send requests to peers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Sources {
    All,
    /// Used when serving a peer, so that requests are not forwarded in a loop.
    NoPeers,
}

/// An error fetching a log entry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    /// Retention has deleted all entries before this index across the broker group.
    #[error("log entries before index {before} have expired")]
    Expired { before: u64 },
    /// No source that responded has any of the entries up to `until` (exclusive).
    #[error("{cause}")]
    Missing {
        until: u64,
        /// Whether every source responded.
        is_confirmed: bool,
        cause: ReadError,
    },
    /// The object store that holds the entry did not respond, or none of the peers did.
    #[error("{0}")]
    Unreachable(String),
}

impl FetchError {
    /// Converts to a `ReadError` for the entry at `index`. Only an expired entry maps to `Absent`,
    /// which consumers may skip.
    pub(crate) fn into_read_error(self, index: u64) -> ReadError {
        match self {
            Self::Expired { .. } => ReadError::Absent { index },
            Self::Missing { cause: ReadError::Absent { .. }, .. } => {
                ReadError::Remote(format!("no reachable node has log entry {index}"))
            }
            Self::Missing { cause, .. } => cause,
            Self::Unreachable(text) => ReadError::Remote(text),
        }
    }
}

/// The location of an entry according to the segment manifest (the replicated list of segments).
enum Location {
    /// Deleted by retention, like all entries before `before`.
    Expired { before: u64 },
    /// Declared lost by an operator, like the following entries up to `until` (exclusive).
    Lost { until: u64, segment_end: u64 },
    /// In this object of the object store.
    Remote(wire::StoredObject),
    /// On the replicas' disks. This includes entries that are not applied yet.
    Local,
}

impl Location {
    fn lookup(store: &StateStore, index: u64) -> Self {
        let manifest = store.manifest();
        let before = manifest.first_index();
        if index < before {
            return Self::Expired { before };
        }
        if let Some(lost) = manifest.next_lost(index).filter(|lost| lost.contains(&index)) {
            let segment_end = manifest.segment_range(index).end;
            return Self::Lost { until: lost.end.min(segment_end), segment_end };
        }
        let remote = manifest.segment(index).filter(|segment| segment.state() == State::Remote);
        let mut objects = remote.into_iter().flat_map(|segment| segment.objects);
        objects.find(|object| index < object.next_index).map_or(Self::Local, Self::Remote)
    }
}

/// Access to all sources of log entries: the local log, peers and the object store.
pub(crate) struct Segments {
    pub(crate) log: CommitLog,
    pub(crate) peers: Peers,
    pub(crate) objects: Arc<TieredStorage>,
    pub(crate) throttle: Arc<Throttle>,
    /// `None` while a starting node has no state store, and therefore no manifest.
    shared: Option<Arc<SharedState>>,
    /// The directory in which repairs write replacement files.
    staging: PathBuf,
    pub(crate) repairs: Repairs,
}

impl Segments {
    pub(crate) fn new(
        config: &RaftConfig,
        log: &CommitLog,
        objects: &Arc<TieredStorage>,
        shared: Option<&Arc<SharedState>>,
    ) -> Arc<Self> {
        let throttle = objects.throttle.clone();
        Arc::new(Self {
            log: log.clone(),
            peers: Peers::new(config, log.clone(), shared.cloned(), throttle.clone()),
            objects: objects.clone(),
            throttle,
            shared: shared.cloned(),
            staging: config.directory.join("repair"),
            repairs: Repairs::default(),
        })
    }

    /// Runs `read` on the blocking thread pool. Returns `None` if there is no state store.
    async fn with_store<T: Send + 'static>(
        &self,
        read: impl FnOnce(&StateStore) -> T + Send + 'static,
    ) -> Option<T> {
        let shared = self.shared.clone()?;
        task::spawn_blocking(move || read(&shared.store)).await.ok()
    }

    pub(crate) fn applied_next(&self) -> u64 {
        self.shared.as_ref().map_or(0, |shared| shared.applied().next_index())
    }

    /// Returns consecutive entries from the start of `range`, up to about `bytes_max`. The result
    /// is empty only if the range is empty or starts past the end of the log. A missing or corrupt
    /// local copy is repaired in the background.
    pub(crate) async fn fetch(
        &self,
        range: Range<u64>,
        bytes_max: usize,
        sources: Sources,
    ) -> Result<Frames, FetchError> {
        let index = range.start;
        let end = range.end.min(self.log.next_index());
        let local_error = match self.log.fetch_range(index, end, bytes_max).await {
            Ok(frames) => return Ok(frames),
            Err(error) => error,
        };
        let location = self.with_store(move |store| Location::lookup(store, index)).await;
        let object = match location.unwrap_or(Location::Local) {
            Location::Expired { before } => return Err(FetchError::Expired { before }),
            Location::Lost { until, segment_end } => {
                let indexes = (index..end.min(until)).take(bytes_max / FRAME_HEADER_BYTES + 1);
                return Ok(indexes
                    .map(|lost_index| Frame::placeholder(lost_index, lost_index + 1 == segment_end))
                    .collect());
            }
            Location::Remote(object) => Some(object),
            Location::Local => {
                self.repairs.schedule(index);
                self.objects.discovered(index)
            }
        };
        let Some(object) = object else {
            let until = local_gap_end(&self.log, index, &local_error).min(end);
            return self.fetch_from_peers(index..end, sources, until, local_error).await;
        };
        let (until, text) = match self.objects.read(object, index, self.shared.clone()).await {
            Ok(frames) => return Ok(take_consecutive(&frames, index..end, bytes_max)),
            Err(ReadFailure::Missing { until, text }) => (until, text),
            Err(ReadFailure::Unreachable(text)) => {
                return Err(FetchError::Unreachable(text));
            }
        };
        // Peers may still have the entry: each keeps its file until it has verified the upload.
        let cause = ReadError::Remote(text);
        let obtained = self.fetch_from_peers(index..end, sources, until.min(end), cause).await;
        if sources == Sources::All && obtained.is_err() {
            self.repairs.schedule(index);
        }
        obtained
    }

    /// Requests `range` from each peer in turn. `cause` is the reason why the entries before
    /// `until` could not be read from the local log or the object store.
    async fn fetch_from_peers(
        &self,
        range: Range<u64>,
        sources: Sources,
        mut until: u64,
        cause: ReadError,
    ) -> Result<Frames, FetchError> {
        let use_peers = sources == Sources::All && self.log.can_rejoin();
        let peers = if use_peers { self.peers.all() } else { Vec::new() };
        let mut unreachable_peers: BTreeSet<_> =
            peers.iter().map(|(node_id, _)| *node_id).collect();
        let peer_count = unreachable_peers.len();
        let index = range.start;
        let following = if use_peers { self.following_entry(index).await } else { None };
        let request = wire::ReadLogRequest {
            first_index: index,
            next_index: range.end,
            following,
            only_local: false,
        };
        for (node_id, address) in peers {
            let chunk = self.peers.read(&address, request).await;
            match chunk.and_then(|chunk| Ok((decode_chunk(&chunk, index)?, chunk))) {
                Ok((frames, _)) if !frames.is_empty() => return Ok(frames),
                Ok((_, chunk)) if chunk.expired => {
                    return Err(FetchError::Expired { before: chunk.first_index });
                }
                Ok((_, chunk)) => {
                    until = until.min(chunk.first_index);
                    unreachable_peers.remove(&node_id);
                }
                Err(error) => {
                    tracing::debug!(node_id, address, index, %error, "failed to read from peer")
                }
            }
        }
        if peer_count > 0 && unreachable_peers.len() == peer_count {
            let text = format!(
                "failed to read log entry {index} locally ({cause}), and no peer is reachable"
            );
            return Err(FetchError::Unreachable(text));
        }
        Err(FetchError::Missing {
            until: until.max(index + 1),
            is_confirmed: unreachable_peers.is_empty(),
            cause,
        })
    }

    /// Returns the log id of a later local entry, or `None` if `index` is applied. By Raft's Log
    /// Matching Property, a peer with that entry has the same preceding entries, so it can serve
    /// them without knowing that they are committed.
    async fn following_entry(&self, index: u64) -> Option<wire::LogId> {
        if index < self.applied_next() {
            return None;
        }
        let log = self.log.clone();
        let read =
            move || log.file_after(index).and_then(|first| log.position(first).ok()).or(log.last());
        task::spawn_blocking(read).await.ok()?
    }

    /// Handles a peer's request for entries. Entries before `committed_next` are known to be
    /// committed.
    pub(crate) async fn serve(
        &self,
        request: wire::ReadLogRequest,
        committed_next: u64,
    ) -> io::Result<wire::LogChunk> {
        let index = request.first_index;
        let mut end = committed_next;
        let is_not_local =
            move |store: &_| !matches!(Location::lookup(store, index), Location::Local);
        if request.only_local && self.with_store(is_not_local).await == Some(true) {
            return Ok(expired_chunk(index + 1));
        }
        if let Some(following) = request.following
            && let Ok(local) =
                self.log.fetch_range(following.index, following.index.saturating_add(1), 0).await
            && local.first().is_some_and(|(frame, _)| frame.term == following.term)
        {
            end = end.max(following.index + 1);
        }
        let range = request.first_index..request.next_index.min(end);
        let frames = match self.fetch(range, CHUNK_BYTES, Sources::NoPeers).await {
            Ok(frames) => frames,
            Err(FetchError::Expired { before }) => return Ok(expired_chunk(before)),
            Err(FetchError::Missing { until, .. }) => return Ok(empty_chunk(until)),
            Err(FetchError::Unreachable(text)) => return Err(io::Error::other(text)),
        };
        // Omit placeholders: a peer that has not applied the loss would mistake them for entries.
        let count = frames.iter().take_while(|(frame, _)| !frame.is_placeholder()).count();
        Ok(match frames.first() {
            None => empty_chunk(request.next_index),
            Some((lost, _)) if count == 0 => empty_chunk(lost.index + 1),
            Some(_) => self.throttled_chunk(&frames[..count]).await,
        })
    }

    /// Waits for the rate limit and packs `frames` into a `LogChunk`.
    pub(crate) async fn throttled_chunk(&self, frames: &[(Frame, Bytes)]) -> wire::LogChunk {
        let first_index = frames.first().map_or(0, |(frame, _)| frame.index);
        let frames = Bytes::from(concat(frames));
        self.throttle.acquire(frames.len() as u64).await;
        wire::LogChunk { frames, first_index, expired: false }
    }
}

/// Concatenates the encoded frames.
pub(crate) fn concat(frames: &[(Frame, Bytes)]) -> Vec<u8> {
    frames.iter().map(|(_, raw)| &raw[..]).collect::<Vec<_>>().concat()
}

fn empty_chunk(first_index: u64) -> wire::LogChunk {
    wire::LogChunk { first_index, ..Default::default() }
}

/// Returns a response indicating that the entries before `first_index` have expired.
pub(crate) fn expired_chunk(first_index: u64) -> wire::LogChunk {
    wire::LogChunk { expired: true, ..empty_chunk(first_index) }
}

/// Decodes the frames of `chunk` and verifies that they are consecutive from `index`.
fn decode_chunk(chunk: &wire::LogChunk, index: u64) -> io::Result<Frames> {
    let frames = format::decode_frames(chunk.frames.clone()).map_err(io::Error::other)?;
    if frames.iter().zip(index..).all(|((frame, _), expected)| frame.index == expected) {
        Ok(frames)
    } else {
        Err(io::Error::other(format!("entries are not consecutive from index {index}")))
    }
}

/// Returns the next index that may be readable locally after `error` occurred at `index`.
fn local_gap_end(log: &CommitLog, index: u64, error: &ReadError) -> u64 {
    use format::FrameError::{Foreign, Missing, Unreadable};
    match error {
        ReadError::Absent { .. }
        | ReadError::Corrupt { error: Missing(_), .. }
        | ReadError::Corrupt { error: Foreign | Unreadable, offset: 0, .. } => {
            log.file_after(index).unwrap_or(u64::MAX)
        }
        _ => index + 1,
    }
}

/// Returns the consecutive frames from the start of `range`, up to about `bytes_max`.
fn take_consecutive(frames: &[(Frame, Bytes)], range: Range<u64>, bytes_max: usize) -> Frames {
    let rest = &frames[frames.partition_point(|(frame, _)| frame.index < range.start)..];
    let mut bytes = 0;
    let wanted = rest.iter().zip(range).take_while(|((frame, raw), index)| {
        let fits = bytes == 0 || bytes < bytes_max;
        bytes += raw.len();
        fits && frame.index == *index
    });
    wanted.map(|(frame, _)| frame.clone()).collect()
}

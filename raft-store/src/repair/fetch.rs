//! Fetches committed entries from other nodes: those that come with a snapshot, those of a damaged segment,
//! and those that a lost file held.

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::SystemTime;

use raftmq_env::fs;
use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;
use tonic::Code;
use tonic::Status;

use crate::commit_log::CommitLog;
use crate::commit_log::LogPosition;
use crate::commit_log::StagedLog;
use crate::commit_log::format;
use crate::files::is_full;
use crate::group::RaftConfig;
use crate::group::has_room_for;
use crate::network;
use crate::network::Addressee;
use crate::network::PEER_MESSAGE_BYTES_MAX;
use crate::network::RaftClient;
use crate::state_machine::Shared;
use crate::types::NodeId;

/// Longest wait for the next piece of what another node sends, beside its pauses.
const PIECE_WAIT_MAX: Duration = Duration::from_secs(60);

/// How far this node is with what it fetches.
#[derive(Debug)]
pub(crate) struct Progress {
    /// Bytes that have arrived.
    pub(crate) bytes: AtomicU64,
    /// About how many there are; 0 when nothing is being fetched.
    pub(crate) total_bytes: AtomicU64,
    /// When the last ones arrived, or this node started.
    pub(crate) last_fetched: Mutex<Instant>,
}

impl Default for Progress {
    fn default() -> Self {
        let (bytes, total_bytes) = Default::default();
        Self { bytes, total_bytes, last_fetched: Mutex::new(Instant::now()) }
    }
}

impl Progress {
    fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        *self.last_fetched.lock() = Instant::now();
        metrics::counter!("raftmq_fetched_bytes_total").increment(bytes as u64);
    }

    pub(crate) fn begin(&self, total_bytes: u64) {
        self.bytes.store(0, Ordering::Relaxed);
        self.total_bytes.store(total_bytes, Ordering::Relaxed);
    }
}

/// The other nodes of the group, as far as this one knows them. Works before Raft does.
#[derive(Clone)]
pub(crate) struct Peers {
    log: CommitLog,
    config: Arc<RaftConfig>,
    shared: Option<Arc<Shared>>,
    pub(crate) progress: Arc<Progress>,
}

impl Peers {
    /// The nodes that are configured, and the members in the tables of `shared`.
    pub(crate) fn new(log: CommitLog, config: &RaftConfig, shared: Option<Arc<Shared>>) -> Self {
        let config = Arc::new(config.clone());
        Self { log, config, shared, progress: Arc::default() }
    }

    /// Where other nodes may be, and the ids of those that belong to the group.
    pub(crate) fn all(&self) -> (Vec<(NodeId, String)>, BTreeSet<NodeId>) {
        let mut peers = self.config.members.clone();
        let mut members: BTreeSet<_> = peers.iter().map(|(node_id, _)| *node_id).collect();
        let recorded = self.shared.as_ref().and_then(|shared| shared.store.membership().ok());
        if let Some(membership) = recorded {
            let stored = membership.membership().nodes();
            let stored = Vec::from_iter(stored.map(|(id, node)| (*id, node.peer_address.clone())));
            if !stored.is_empty() {
                members = stored.iter().map(|(node_id, _)| *node_id).collect();
            }
            peers.extend(stored);
        }
        members.remove(&self.config.node_id);
        peers.retain(|(node_id, _)| *node_id != self.config.node_id);
        peers.sort();
        peers.dedup();
        (peers, members)
    }

    /// A client for any node of this group, at `address`.
    pub(crate) fn client(&self, address: &str) -> RaftClient {
        network::client(Addressee::any_of(self.log.identity().group_id), address)
    }

    /// Waits for the answer of another node, or for the next piece of it. A node whose disk hangs sends none, and
    /// another one may have the same data.
    pub(crate) async fn arrival<T>(
        &self,
        next: impl Future<Output = Result<T, Status>>,
    ) -> io::Result<T> {
        // Nodes pause after each piece to keep to this rate.
        let pause = match self.config.transfer_bytes_per_second.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            rate => Duration::from_secs(PEER_MESSAGE_BYTES_MAX as u64 / rate),
        };
        match tokio::time::timeout(PIECE_WAIT_MAX + pause, next).await {
            Ok(arrived) => arrived.map_err(io::Error::other),
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "the node sends nothing")),
        }
    }

    /// Notes that bytes have arrived, before they are written.
    ///
    /// # Errors
    /// The disk is nearly full. Without room for votes and entries this node stores nothing, so what comes from other nodes
    /// must leave some.
    pub(crate) fn take(&self, bytes: usize) -> io::Result<()> {
        if !has_room_for(bytes as u64, fs::space(&self.config.directory)?) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is nearly full"));
        }
        self.progress.add(bytes);
        Ok(())
    }

    /// Whether the node at `address` has the entry at `position`, of the same term.
    pub(crate) async fn has(&self, address: &str, position: LogPosition) -> io::Result<bool> {
        let LogPosition { term, index } = position;
        let chunk = self.read_entry(address, index).await?;
        // It may have deleted the entry.
        let Some(mut chunk) = chunk.filter(|chunk| chunk.first_index == index) else {
            return Ok(false);
        };
        Ok(format::decode_frame(&mut chunk.frames).map_err(io::Error::other)?.term == term)
    }

    /// Whether the node at `address` answers that it can never supply the entry at `index`: it is damaged there, or deleted.
    pub(crate) async fn has_lost(&self, address: &str, index: u64) -> bool {
        match self.read_entry(address, index).await {
            Ok(chunk) => chunk.is_some_and(|chunk| chunk.first_index > index),
            Err(error) => error.downcast().is_ok_and(|it: Status| it.code() == Code::DataLoss),
        }
    }

    /// What the node at `address` sends for the entry at `index`.
    async fn read_entry(&self, address: &str, index: u64) -> io::Result<Option<wire::LogChunk>> {
        let request =
            wire::ReadLogRequest { first_index: index, next_index: index + 1, following: None };
        let answer = self.arrival(self.client(address).read_log(request)).await?;
        let mut chunks = answer.into_inner();
        self.arrival(chunks.message()).await
    }

    /// Fetches the entries in `range` into `staged` from any node that has them, and returns the range that exists:
    /// retention has deleted its beginning everywhere if all `authorities` say so. They are asked first; without any, all
    /// members are.
    ///
    /// # Errors
    /// No node could supply all of them. What arrived stays in `staged`.
    pub(crate) async fn fetch(
        &self,
        staged: &mut StagedLog,
        mut range: Range<u64>,
        authorities: Vec<(NodeId, String)>,
    ) -> io::Result<Range<u64>> {
        let (others, mut members) = self.all();
        if !authorities.is_empty() {
            members = authorities.iter().map(|(node_id, _)| *node_id).collect();
        }
        let nodes: Vec<_> = authorities.into_iter().chain(others).collect();
        loop {
            let begin = staged.next_missing(range.clone());
            let mut failure = io::Error::other("the group has no other node");
            let mut silent = members.clone();
            // Nodes delete whole segments, and these begin elsewhere on each.
            let mut oldest = u64::MAX;
            for (node_id, address) in &nodes {
                let client = self.client(address);
                match self.fetch_from(staged, range.clone(), client).await {
                    Ok(None) => return Ok(range),
                    Ok(Some(first_index)) => {
                        oldest = oldest.min(first_index);
                        silent.remove(node_id);
                    }
                    // No other node can change that.
                    Err(error) if is_full(&error) => return Err(error),
                    Err(error) => {
                        tracing::info!(node_id, address, %error, "could not fetch entries");
                        failure = error;
                    }
                }
            }
            // Each node may have what is damaged at the others.
            if staged.next_missing(range.clone()) != begin {
                continue;
            }
            // Who does not answer may have them.
            if oldest == u64::MAX || !silent.is_empty() {
                return Err(failure);
            }
            tracing::info!(first_index = oldest, "older entries exist nowhere");
            staged.drop_outside(oldest..u64::MAX)?;
            range.start = oldest.min(range.end);
        }
    }

    /// Fetches from one node. Returns its oldest entry if it has deleted some that are needed.
    async fn fetch_from(
        &self,
        staged: &mut StagedLog,
        range: Range<u64>,
        mut client: RaftClient,
    ) -> io::Result<Option<u64>> {
        let mut closed_at = raftmq_env::time::wall();
        let following = self.log.position(range.end).ok().map(wire::LogId::from);
        while let Some(next_index) = staged.next_missing(range.clone()) {
            let request =
                wire::ReadLogRequest { first_index: next_index, next_index: range.end, following };
            let answer = self.arrival(client.read_log(request)).await?;
            let mut chunks = answer.into_inner();
            let mut expected = next_index;
            while let Some(chunk) = self.arrival(chunks.message()).await? {
                if chunk.first_index > expected {
                    return Ok(Some(chunk.first_index));
                }
                closed_at = SystemTime::UNIX_EPOCH + Duration::from_millis(chunk.closed_at_ms);
                self.take(chunk.frames.len())?;
                staged.append(chunk.frames, closed_at)?;
                expected = match staged.next_missing(range.clone()) {
                    Some(next) => next,
                    None => break,
                };
            }
            if staged.next_missing(range.clone()) == Some(next_index) {
                return Err(io::Error::other(format!("the node does not have entry {next_index}")));
            }
        }
        staged.close(closed_at)?;
        Ok(None)
    }
}

//! Clients for fetching log entries and snapshot files from the other nodes of the broker group.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftmq_env::fs;
use raftmq_env::sync::Mutex;
use raftmq_proto::raftmq as wire;
use tonic::Status;

use super::Throttle;
use crate::ballast::has_space_for;
use crate::commit_log::CommitLog;
use crate::config::RaftConfig;
use crate::network::{self, PEER_MESSAGE_BYTES_MAX, RaftClient, TargetIdentity};
use crate::state_machine::shared::SharedState;
use crate::types::NodeId;

/// The timeout for the next chunk from a peer, excluding the delay caused by the rate limit.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// The progress of fetching a snapshot or missing segments.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    /// The bytes received so far.
    pub(crate) bytes: AtomicU64,
    /// The approximate total, or 0 if no transfer is in progress.
    pub(crate) total_bytes: AtomicU64,
}

impl Progress {
    pub(crate) fn begin(&self, total_bytes: u64) {
        self.bytes.store(0, Ordering::Relaxed);
        self.total_bytes.store(total_bytes, Ordering::Relaxed);
    }
}

/// The known peers and their connections. It is usable before Raft has started.
pub(crate) struct Peers {
    log: CommitLog,
    node_id: NodeId,
    configured: Vec<(NodeId, String)>,
    directory: PathBuf,
    shared: Option<Arc<SharedState>>,
    throttle: Arc<Throttle>,
    /// Connections, keyed by broker group id and address.
    clients: Mutex<BTreeMap<(u64, String), RaftClient>>,
    /// The address to try first, normally the last good one, so a dead node delays only one read.
    preferred: Mutex<String>,
    pub(crate) progress: Progress,
}

impl Peers {
    pub(super) fn new(
        config: &RaftConfig,
        log: CommitLog,
        shared: Option<Arc<SharedState>>,
        throttle: Arc<Throttle>,
    ) -> Self {
        let node_id = config.node_id;
        let configured = config.members.clone();
        let directory = config.directory.clone();
        Self {
            log,
            node_id,
            configured,
            directory,
            shared,
            throttle,
            clients: Default::default(),
            preferred: Default::default(),
            progress: Default::default(),
        }
    }

    /// Returns the id and address of each peer. A peer is listed twice if its configured address
    /// differs from that in the stored Raft membership. The preferred address comes first.
    pub(crate) fn all(&self) -> Vec<(NodeId, String)> {
        let recorded = self.shared.as_ref().and_then(|shared| shared.store.membership().ok());
        let recorded = recorded.unwrap_or_default();
        let membership = recorded.membership();
        let mut peers: Vec<_> =
            membership.nodes().map(|(id, node)| (*id, node.peer_address.clone())).collect();
        let is_member =
            |id: &NodeId| membership.nodes().next().is_none() || membership.get_node(id).is_some();
        peers.extend(self.configured.iter().filter(|(id, _)| is_member(id)).cloned());
        peers.retain(|(id, _)| *id != self.node_id);
        let preferred = self.preferred.lock().clone();
        peers.sort_by_cached_key(|peer| (peer.1 != preferred, peer.clone()));
        peers.dedup();
        peers
    }

    /// Returns a client for `address` that checks the peer's broker group but not its node id.
    pub(crate) fn client(&self, address: &str) -> RaftClient {
        let group_id = self.log.identity().group_id;
        let connect = || network::client(TargetIdentity::any_in_group(group_id), address);
        self.clients.lock().entry((group_id, address.to_owned())).or_insert_with(connect).clone()
    }

    /// Awaits a peer's response or next chunk with a timeout, so that the caller can try another
    /// peer if this peer's disk hangs.
    pub(crate) async fn with_timeout<T>(
        &self,
        next: impl Future<Output = Result<T, Status>>,
    ) -> io::Result<T> {
        let timeout = CHUNK_TIMEOUT + self.throttle.duration_of(PEER_MESSAGE_BYTES_MAX as u64);
        match tokio::time::timeout(timeout, next).await {
            Ok(response) => response.map_err(io::Error::other),
            Err(_) => Err(io::Error::new(io::ErrorKind::TimedOut, "peer request timed out")),
        }
    }

    /// Requests entries from the node at `address`.
    pub(crate) async fn read(
        &self,
        address: &str,
        request: wire::ReadLogRequest,
    ) -> io::Result<wire::LogChunk> {
        // Assume failure until entries arrive, so a cancelled read also moves on to another peer.
        let others = self.all().into_iter().map(|(_, other)| other);
        *self.preferred.lock() = others.rev().find(|other| other != address).unwrap_or_default();
        let chunk = self.with_timeout(self.client(address).read_log(request)).await?.into_inner();
        if !chunk.frames.is_empty() {
            address.clone_into(&mut self.preferred.lock());
        }
        Ok(chunk)
    }

    /// Accounts for fetched bytes before they are written. Fails with `StorageFull` if they would
    /// not leave enough free space for votes and new entries.
    pub(crate) fn reserve(&self, bytes: usize) -> io::Result<()> {
        if !has_space_for(bytes as u64, fs::space(&self.directory)?) {
            return Err(io::Error::new(io::ErrorKind::StorageFull, "the disk is nearly full"));
        }
        self.progress.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        metrics::counter!("raftmq_fetched_bytes_total").increment(bytes as u64);
        Ok(())
    }
}

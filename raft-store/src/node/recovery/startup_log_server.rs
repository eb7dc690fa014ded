//! Serves log entries to peers while this node's startup is waiting for them.
//!
//! Raft cannot start without its entries and a state store. Two nodes that each need the other's
//! data would deadlock unless a third node is up, but serving entries requires only the log.
//!
//! All other peer requests are rejected until Raft runs. The rejection of a status request names
//! this node's volume (data directory), so that no other process takes over its node id.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use raftmq_env::net;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::peer_server::{Peer, PeerServer};
use tonic::{Request, Response, Status, Streaming};

use crate::config::RaftConfig;
use crate::network::{PEER_MESSAGE_BYTES_MAX, TargetIdentity};
use crate::node::server::snapshot::ChunkStream;
use crate::segments::Segments;
use crate::types::NodeId;

/// The delay before the server starts. A faster startup step is not waiting for peers.
const SERVE_DELAY: Duration = Duration::from_secs(1);
/// The connection limit. Each peer opens only a few connections.
const CONNECTIONS_MAX: usize = 64;
/// The maximum wait for the peer port to be released.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The metadata key for this node's volume id in a rejected status request.
const VOLUME_HEADER: &str = "raftmq-volume";

type RpcResult<T> = Result<Response<T>, Status>;

/// A peer service that needs only the log.
#[derive(Clone)]
pub(crate) struct StartupLogServer {
    segments: Arc<Segments>,
    node_id: NodeId,
    address: String,
    /// The entries before this index are known to be committed.
    committed_next: u64,
}

impl StartupLogServer {
    pub(crate) fn new(config: &RaftConfig, segments: &Arc<Segments>, committed_next: u64) -> Self {
        let (node_id, address) = (config.node_id, config.peer_listen.clone());
        Self { segments: segments.clone(), node_id, address, committed_next }
    }

    /// Awaits the startup step `step`, and serves entries concurrently if it is slow.
    pub(crate) async fn serve_during<T>(self, mut step: impl Future<Output = T> + Unpin) -> T {
        // A single-node group has no peers to serve.
        if !self.segments.log.can_rejoin() {
            return step.await;
        }
        if let Ok(done) = tokio::time::timeout(SERVE_DELAY, &mut step).await {
            return done;
        }
        let address = self.address.clone();
        let done = tokio::select! {
            biased;
            done = &mut step => done,
            served = Box::pin(self.serve()) => {
                tracing::warn!(?served, "startup log server stopped; peers cannot read entries");
                return step.await;
            }
        };
        // The port is released shortly after the server is dropped, and must be bound again.
        let closed = async {
            while net::Listener::bind(&address).is_err() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        // If the port is still in use, the next bind reports the error.
        let _ = tokio::time::timeout(PORT_RELEASE_TIMEOUT, closed).await;
        done
    }

    async fn serve(self) -> io::Result<()> {
        let incoming = net::incoming(net::Listener::bind(&self.address)?, CONNECTIONS_MAX)?;
        tracing::info!("serving log entries to peers during startup");
        let service = PeerServer::new(self).max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
        tonic::transport::Server::builder()
            .add_service(net::bind_service_to_node(service))
            // With a shutdown signal, dropping this future closes the connections, so peers
            // reconnect.
            .serve_with_incoming_shutdown(incoming, std::future::pending())
            .await
            .map_err(io::Error::other)
    }
}

fn reject<T>() -> RpcResult<T> {
    Err(Status::unavailable("this node is starting and is waiting for a peer"))
}

/// Returns the volume id that a starting node includes when it rejects a status request.
pub(crate) fn volume_from_error(error: &Status) -> Option<&str> {
    error.metadata().get(VOLUME_HEADER)?.to_str().ok()
}

#[tonic::async_trait]
impl Peer for StartupLogServer {
    async fn read_log(&self, request: Request<wire::ReadLogRequest>) -> RpcResult<wire::LogChunk> {
        let identity = self.segments.log.identity();
        let own = TargetIdentity::new(identity.group_id, self.node_id, &identity.volume());
        own.check_group(request.metadata())?;
        net::protect_connection(&request);
        let chunk = self.segments.serve(request.into_inner(), self.committed_next).await;
        chunk.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }

    type AppendStream = Pin<Box<dyn Stream<Item = Result<wire::AppendResponse, Status>> + Send>>;

    async fn append(
        &self,
        _: Request<Streaming<wire::AppendRequest>>,
    ) -> RpcResult<Self::AppendStream> {
        reject()
    }

    async fn append_one(&self, _: Request<wire::AppendRequest>) -> RpcResult<wire::AppendResponse> {
        reject()
    }

    async fn vote(&self, _: Request<wire::VoteRequest>) -> RpcResult<wire::VoteResponse> {
        reject()
    }

    async fn transfer_leader(
        &self,
        _: Request<wire::TransferLeaderRequest>,
    ) -> RpcResult<wire::TransferLeaderResponse> {
        reject()
    }

    async fn install_snapshot(
        &self,
        _: Request<wire::SnapshotOffer>,
    ) -> RpcResult<wire::SnapshotResponse> {
        reject()
    }

    type OfferSnapshotStream = ChunkStream<wire::SnapshotOffer>;

    async fn offer_snapshot(
        &self,
        _: Request<wire::OfferSnapshotRequest>,
    ) -> RpcResult<Self::OfferSnapshotStream> {
        reject()
    }

    type ReadSnapshotFileStream = ChunkStream<wire::SnapshotFileChunk>;

    async fn read_snapshot_file(
        &self,
        _: Request<wire::ReadSnapshotFileRequest>,
    ) -> RpcResult<Self::ReadSnapshotFileStream> {
        reject()
    }

    async fn join(&self, _: Request<wire::JoinRequest>) -> RpcResult<wire::JoinResponse> {
        reject()
    }

    async fn node_status(
        &self,
        _: Request<wire::NodeStatusRequest>,
    ) -> RpcResult<wire::NodeStatusResponse> {
        reject().map_err(|mut error: Status| {
            // Hexadecimal digits are always a valid metadata value.
            if let Ok(volume) = self.segments.log.identity().volume().parse() {
                error.metadata_mut().insert(VOLUME_HEADER, volume);
            }
            error
        })
    }
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;
    use crate::commit_log::{CommitLog, LogConfig};
    use crate::network::probe::request_status;
    use crate::segments::Throttle;
    use crate::segments::tiered::TieredStorage;

    /// Otherwise another process could take over its node id.
    #[tokio::test]
    async fn starting_node_reports_its_volume_id() {
        let directory = tempfile::tempdir().unwrap();
        let log = CommitLog::open(LogConfig::for_test(directory.path().join("log")));
        let log = log.unwrap();
        // Holding the port keeps other tests from using it, while it stays free on 127.0.0.2.
        let held = net::Listener::bind("127.0.0.1:0").unwrap();
        let free = std::net::SocketAddr::from(([127, 0, 0, 2], held.local_addr().unwrap().port()));
        let config = RaftConfig {
            cluster: "cluster".to_owned(),
            group: "group".to_owned(),
            node_id: 1,
            directory: directory.path().to_owned(),
            members: Vec::new(),
            peer_listen: free.to_string(),
            client_address: String::new(),
            remoting_port: 0,
            flush: crate::FlushMode::Sync,
            segment_bytes: 1 << 20,
            heartbeat: Duration::ZERO,
            election: Default::default(),
            transfer_bytes_per_second: Arc::default(),
            scrub_interval: Duration::MAX,
            tier_to: None,
            tier_cache_bytes: 0,
            settings: Default::default(),
            feature_level: 1,
            on_fatal: Arc::new(|error| panic!("{error}")),
        };
        let objects = Arc::new(TieredStorage::new(None, 0, Throttle::new(Arc::default())).unwrap());
        let starting =
            StartupLogServer::new(&config, &Segments::new(&config, &log, &objects, None), 0);
        let serving = tokio::spawn(starting.serve());
        // Retry until the server is listening.
        let mut reported = None;
        while reported.is_none() && !serving.is_finished() {
            let error = request_status(&free.to_string(), PORT_RELEASE_TIMEOUT).await.unwrap_err();
            reported = volume_from_error(&error).map(str::to_owned);
        }
        assert_eq!(reported, Some(log.identity().volume()));
    }
}

//! Serves log entries to other nodes while this one waits for other nodes at its start.
//!
//! Raft does not start before it has read its entries, nor without tables. Two nodes that each need what the other has
//! would wait for each other forever if no third one is up. Serving entries needs only the log.
//!
//! Not here: everything else that peers ask for. It is refused until Raft runs. The refusal of a request for the
//! status names the volume of this node, so that no other process takes its node id.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::Stream;
use raftmq_env::net;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::peer_server::Peer;
use raftmq_proto::raftmq::peer_server::PeerServer;
use tonic::Request;
use tonic::Response;
use tonic::Status;
use tonic::Streaming;

use super::RaftConfig;
use crate::network::Addressee;
use crate::network::ChunkStream;
use crate::network::PEER_MESSAGE_BYTES_MAX;
use crate::segments::Segments;
use crate::types::NodeId;

/// What takes less does not wait for other nodes: then the peer port stays closed until Raft runs.
const WITHOUT_WAIT: Duration = Duration::from_secs(1);
/// Other nodes have a few connections each.
const CONNECTIONS_MAX: usize = 64;
/// Longest wait until the port is free again, and between two looks.
const CLOSED_WITHIN: Duration = Duration::from_secs(1);
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// Header of a refusal: the volume of this node.
const VOLUME: &str = "raftmq-volume";

type Answer<T> = Result<Response<T>, Status>;

/// What a node can answer with its log alone.
#[derive(Clone)]
pub(super) struct EarlyEntries {
    segments: Arc<Segments>,
    node_id: NodeId,
    address: String,
    /// The entries before this index are known to be committed.
    committed_next: u64,
}

impl EarlyEntries {
    pub(super) fn new(config: &RaftConfig, segments: &Arc<Segments>, committed_next: u64) -> Self {
        let (node_id, address) = (config.node_id, config.peer_listen.clone());
        Self { segments: segments.clone(), node_id, address, committed_next }
    }

    /// Waits for `step`, a part of the start of this node, and serves entries meanwhile if that takes long.
    pub(super) async fn serve_during<T>(self, mut step: impl Future<Output = T> + Unpin) -> T {
        // Nobody asks a node that is alone.
        if !self.segments.log.can_rejoin() {
            return step.await;
        }
        if let Ok(done) = tokio::time::timeout(WITHOUT_WAIT, &mut step).await {
            return done;
        }
        let address = self.address.clone();
        let done = tokio::select! {
            biased;
            done = &mut step => done,
            served = Box::pin(self.serve()) => {
                tracing::warn!(?served, "other nodes get no entries from this one until it has started");
                return step.await;
            }
        };
        // The port closes a moment after the server has gone, and is about to be opened again.
        let closed = async {
            while net::Listener::bind(&address).is_err() {
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        };
        // If it is still in use, the start fails with that error.
        let _ = tokio::time::timeout(CLOSED_WITHIN, closed).await;
        done
    }

    async fn serve(self) -> io::Result<()> {
        let incoming = net::incoming(net::Listener::bind(&self.address)?, CONNECTIONS_MAX)?;
        tracing::info!("serving entries to other nodes while this one waits for them");
        let service = PeerServer::new(self).max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
        tonic::transport::Server::builder()
            .add_service(net::of_this_node(service))
            // Able to shut down: so connections end when this future is dropped, and peers connect again.
            .serve_with_incoming_shutdown(incoming, std::future::pending())
            .await
            .map_err(io::Error::other)
    }
}

fn refused<T>() -> Answer<T> {
    Err(Status::unavailable("this node is starting, and waits for another one"))
}

/// The volume of a starting node, from its refusal to give its status.
pub(super) fn volume_of(refusal: &Status) -> Option<&str> {
    refusal.metadata().get(VOLUME)?.to_str().ok()
}

#[tonic::async_trait]
impl Peer for EarlyEntries {
    async fn read_log(&self, request: Request<wire::ReadLogRequest>) -> Answer<wire::LogChunk> {
        let identity = self.segments.log.identity();
        let own = Addressee::new(identity.group_id, self.node_id, &identity.volume());
        own.check_group(request.metadata())?;
        net::keep_connection(&request);
        let chunk = self.segments.serve(request.into_inner(), self.committed_next).await;
        chunk.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }

    type AppendStream = Pin<Box<dyn Stream<Item = Result<wire::AppendResponse, Status>> + Send>>;

    async fn append(
        &self,
        _: Request<Streaming<wire::AppendRequest>>,
    ) -> Answer<Self::AppendStream> {
        refused()
    }

    async fn append_one(&self, _: Request<wire::AppendRequest>) -> Answer<wire::AppendResponse> {
        refused()
    }

    async fn vote(&self, _: Request<wire::VoteRequest>) -> Answer<wire::VoteResponse> {
        refused()
    }

    async fn transfer_leader(
        &self,
        _: Request<wire::TransferLeaderRequest>,
    ) -> Answer<wire::TransferLeaderResponse> {
        refused()
    }

    async fn install_snapshot(
        &self,
        _: Request<wire::SnapshotOffer>,
    ) -> Answer<wire::SnapshotResponse> {
        refused()
    }

    type OfferSnapshotStream = ChunkStream<wire::SnapshotOffer>;

    async fn offer_snapshot(
        &self,
        _: Request<wire::OfferSnapshotRequest>,
    ) -> Answer<Self::OfferSnapshotStream> {
        refused()
    }

    type ReadSnapshotFileStream = ChunkStream<wire::SnapshotFileChunk>;

    async fn read_snapshot_file(
        &self,
        _: Request<wire::ReadSnapshotFileRequest>,
    ) -> Answer<Self::ReadSnapshotFileStream> {
        refused()
    }

    async fn join(&self, _: Request<wire::JoinRequest>) -> Answer<wire::JoinResponse> {
        refused()
    }

    async fn node_status(
        &self,
        _: Request<wire::NodeStatusRequest>,
    ) -> Answer<wire::NodeStatusResponse> {
        refused().map_err(|mut refusal: Status| {
            // Hexadecimal digits always are a value.
            if let Ok(volume) = self.segments.log.identity().volume().parse() {
                refusal.metadata_mut().insert(VOLUME, volume);
            }
            refusal
        })
    }
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;
    use crate::commit_log::CommitLog;
    use crate::commit_log::LogConfig;
    use crate::group::bootstrap::try_status;
    use crate::segments::Throttle;
    use crate::segments::object_store::ObjectStore;

    /// Otherwise another process gets its node id.
    #[tokio::test]
    async fn a_node_that_is_starting_says_which_one_it_is() {
        let directory = tempfile::tempdir().unwrap();
        let log = CommitLog::open(LogConfig::for_test(directory.path().join("log")));
        let log = log.unwrap();
        // While this is held no other test gets the number, and it is free at another address.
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
        let objects = Arc::new(ObjectStore::new(None, 0, Throttle::new(Arc::default())).unwrap());
        let starting = EarlyEntries::new(&config, &Segments::new(&config, &log, &objects, None), 0);
        let serving = tokio::spawn(starting.serve());
        // Until it listens.
        let mut told = None;
        while told.is_none() && !serving.is_finished() {
            let refusal = try_status(&free.to_string(), CLOSED_WITHIN).await.unwrap_err();
            told = volume_of(&refusal).map(str::to_owned);
        }
        assert_eq!(told, Some(log.identity().volume()));
    }
}

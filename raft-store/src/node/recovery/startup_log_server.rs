//! Serves log entries to peers while this node is still starting and waits for data from them.
//!
//! Raft cannot start without its entries and a state store. Two nodes that each need the other's
//! data would deadlock unless a third node is up, but serving entries requires only the log.
//!
//! Other peer requests are rejected until Raft runs. The rejection names this node's volume (data
//! directory), which tells the group that the node still exists and its node id is not free.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::net;
use raftmq_proto::{codec::Codec, raftmq as wire};
use tonic::{Request, Response, Status, body::Body, codegen::http, server::Grpc};
use tower::service_fn;

use crate::config::RaftConfig;
use crate::network::{PEER_MESSAGE_BYTES_MAX, TargetIdentity};
use crate::node::server::RpcResult;
use crate::node::wait_until;
use crate::segments::Segments;

/// The delay before the server starts. A step that ends sooner is not stuck waiting for a peer.
const SERVE_DELAY: Duration = Duration::from_secs(1);
/// The connection limit. Each peer opens only a few connections.
const CONNECTIONS_MAX: usize = 64;
/// The maximum wait for the peer port to be released.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The metadata key for this node's volume id in a rejection.
const VOLUME_HEADER: &str = "raftmq-volume";

/// A peer service that needs only the log.
#[derive(Clone)]
pub(crate) struct StartupLogServer {
    segments: Arc<Segments>,
    address: String,
    /// The entries before this index are known to be committed.
    committed_next: u64,
}

impl StartupLogServer {
    pub(crate) fn new(config: &RaftConfig, segments: &Arc<Segments>, committed_next: u64) -> Self {
        Self { segments: segments.clone(), address: config.peer_listen.clone(), committed_next }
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
                let error = served.err().map(tracing::field::display);
                tracing::warn!(error, "startup log server stopped; peers cannot read entries");
                return step.await;
            }
        };
        // The port is released shortly after this server is dropped, and the regular peer server
        // binds it next. If it is still in use after the timeout, that bind reports the error.
        wait_until(PORT_RELEASE_TIMEOUT, || net::Listener::bind(&address).is_ok()).await;
        done
    }

    async fn serve(self) -> io::Result<()> {
        // Dropping the receiver closes all framed connections, which need Raft.
        let (incoming, _) = net::incoming(net::Listener::bind(&self.address)?, CONNECTIONS_MAX)?;
        tracing::info!("serving log entries to peers during startup");
        let service = net::bind_service_to_node(service_fn(move |call| self.clone().handle(call)));
        // With a shutdown signal, dropping this future closes the connections, so peers reconnect.
        let server = tonic::transport::Server::builder();
        let served = server.serve_with_incoming_shutdown(service, incoming, std::future::pending());
        served.await.map_err(io::Error::other)
    }

    async fn handle(self, call: http::Request<Body>) -> Result<http::Response<Body>, Infallible> {
        if call.uri().path() == "/raftmq.v1.Peer/ReadLog" {
            let read_log = service_fn(move |request| self.clone().read_log(request));
            let mut grpc =
                Grpc::new(Codec::default()).max_encoding_message_size(PEER_MESSAGE_BYTES_MAX);
            return Ok(grpc.unary(read_log, call).await);
        }
        let mut error = Status::unavailable("this node is starting and is waiting for a peer");
        let volume = self.segments.log.identity().volume().parse();
        error.metadata_mut().insert(VOLUME_HEADER, volume.expect("a volume id is hexadecimal"));
        Ok(error.into_http())
    }

    async fn read_log(self, request: Request<wire::ReadLogRequest>) -> RpcResult<wire::LogChunk> {
        let own = TargetIdentity::any_in_group(self.segments.log.identity().group_id);
        own.check_group(request.metadata())?;
        net::protect_connection(&request);
        let chunk = self.segments.serve(request.into_inner(), self.committed_next).await;
        chunk.map(Response::new).map_err(|error| Status::unavailable(error.to_string()))
    }
}

/// Returns the volume id that a starting node includes when it rejects a status request.
pub(crate) fn volume_from_error(error: &Status) -> Option<&str> {
    error.metadata().get(VOLUME_HEADER)?.to_str().ok()
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;
    use crate::commit_log::{CommitLog, LogConfig};
    use crate::network::probe::request_status;
    use crate::segments::Throttle;
    use crate::segments::tiered::TieredStorage;

    /// Without the volume id, the group could give the starting node's id to another process.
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
            listeners: Vec::new(),
            segment_bytes: 1 << 20,
            heartbeat: Duration::ZERO,
            election: Default::default(),
            recovery_bytes_per_second: Arc::default(),
            scrub_interval: Duration::MAX,
            tiered_storage_url: None,
            tier_cache_bytes: 0,
            zone: None,
            site: String::new(),
            standby_feature_level: 0,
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

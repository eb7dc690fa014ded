//! Fixtures for the unit tests of this crate and of the protocol crates.

#![allow(clippy::unwrap_used, reason = "a fixture panics where it fails")]

use std::collections::VecDeque;
use std::sync::Arc;

use raftmq_env::sync::Mutex;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::name_server_server::{NameServer, NameServerServer};
use raftmq_raft_store::RaftGroup;
use raftmq_raft_store::state_machine::Apply;
use raftmq_transport::Listener;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

use super::{Node, assemble};
use crate::config::Config;

/// Builds a single-node broker group without listeners, for tests. The node becomes the leader
/// shortly afterwards.
pub async fn single_node_fixture() -> (Node, RaftGroup, tempfile::TempDir) {
    single_node_fixture_with(|_| ()).await
}

/// Builds a single-node broker group for tests, after applying `configure` to the default
/// configuration.
pub async fn single_node_fixture_with(
    configure: impl FnOnce(&mut Config),
) -> (Node, RaftGroup, tempfile::TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let mut config = Config::single(directory.path().to_owned());
    configure(&mut config);
    let state_machine = |applier| Box::new(applier) as Box<dyn Apply>;
    let stop = CancellationToken::new();
    let assembled = assemble(Arc::new(config), Arc::new(|_| ()), state_machine, stop).await;
    let (node, raft) = assembled.unwrap();
    (node, raft, directory)
}

/// Runs a test on a runtime with one blocking thread, which [`occupy_blocking_thread`] can occupy.
pub fn with_one_blocking_thread(test: impl Future<Output = ()>) {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.max_blocking_threads(1).enable_all().build().unwrap();
    runtime.block_on(test);
}

/// Occupies the runtime's only blocking thread until the returned guard is released.
pub fn occupy_blocking_thread() -> BusyThread {
    let (sender, receiver) = std::sync::mpsc::channel();
    BusyThread { sender, task: tokio::task::spawn_blocking(move || receiver.recv()) }
}

/// A guard that keeps a blocking thread occupied.
pub struct BusyThread {
    sender: std::sync::mpsc::Sender<()>,
    task: tokio::task::JoinHandle<Result<(), std::sync::mpsc::RecvError>>,
}

impl BusyThread {
    /// Frees the thread and waits until it is available again.
    pub async fn release(self) {
        drop(self.sender);
        assert!(self.task.await.unwrap().is_err());
    }
}

/// A mock name server that responds to each request with the next list of broker groups.
struct MockNameServer(Mutex<VecDeque<Vec<wire::BrokerGroup>>>);

#[tonic::async_trait]
impl NameServer for MockNameServer {
    async fn register(
        &self,
        _: Request<wire::RegisterRequest>,
    ) -> Result<Response<wire::RegisterResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn announce_node(
        &self,
        _: Request<wire::DiscoveredNode>,
    ) -> Result<Response<wire::AnnounceNodeResponse>, Status> {
        Ok(Response::new(wire::AnnounceNodeResponse {}))
    }

    async fn list_routes(
        &self,
        _: Request<wire::ListRoutesRequest>,
    ) -> Result<Response<wire::ListRoutesResponse>, Status> {
        Err(Status::unimplemented(""))
    }

    async fn list_cluster(
        &self,
        _: Request<wire::ListClusterRequest>,
    ) -> Result<Response<wire::ListClusterResponse>, Status> {
        let broker_groups = self.0.lock().pop_front().unwrap_or_default();
        Ok(Response::new(wire::ListClusterResponse { broker_groups, ..Default::default() }))
    }
}

/// Starts a name server that responds to each request with the next list of broker groups, and
/// returns its address.
pub async fn mock_name_server(responses: Vec<Vec<wire::BrokerGroup>>) -> String {
    let listener = Listener::bind("127.0.0.1:0", None).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = Server::builder()
        .add_service(NameServerServer::new(MockNameServer(Mutex::new(responses.into()))));
    tokio::spawn(server.serve_with_incoming(listener.into_incoming()));
    address
}

//! Test harness that runs a broker group inside the test process, on real sockets and files.
//!
//! `Cluster` starts and stops the nodes. Its methods identify a node by a zero-based index, which
//! is the node ID minus one. The free functions build and send gRPC client requests. Tests need the
//! multi-threaded runtime, because dropping a `Cluster` blocks until its nodes have stopped.

#![allow(dead_code, reason = "each test binary uses only some of the helpers")]

use std::fmt::Debug;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::{Duration, Instant};

use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusHandle};
use raftmq_broker::{Broker, Config, Member, StartError, Tls};
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::remoting::{Frame, codes, read_frame};
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::receive_message_response::Content;
use raftmq_proto::{raftmq as wire, v2};
pub use raftmq_test_cluster::host;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::Channel;

/// The timeout for every wait in a test. Working code stays far below it, even on a slow and busy
/// machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(60);

/// The broker's timeout for remoting requests in tests, which a stalled write does not reach.
const REMOTING_REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns whether the summary or the remedy of a problem in `status` contains `text`.
pub fn has_problem(status: &wire::NodeStatusResponse, text: &str) -> bool {
    status
        .problems
        .iter()
        .any(|problem| problem.summary.contains(text) || problem.remedy.contains(text))
}

/// Restores the default timeout for remoting requests, for a test that waits for it to expire.
pub fn use_default_remoting_timeout(config: &mut Config) {
    config.remoting_request_timeout = Config::default().remoting_request_timeout;
}

/// Prints a latency. Tests do not assert on it. Instead, `benchmarks/limits.sh` compares the
/// printed value with the limit for `name` in `benchmarks/limits.txt`.
pub fn report_latency(name: &str, latency: Duration) {
    println!("measured {name}_ms {}", latency.as_millis());
}

/// Polls `condition` until it returns true. Panics after [`TEST_TIMEOUT`].
pub async fn wait_for(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    wait_for_ok(description, async || condition().await.then_some(()).ok_or(false)).await;
}

/// Repeats `attempt` until it succeeds, and returns its value. Panics with the last error after
/// [`TEST_TIMEOUT`].
pub async fn wait_for_ok<T, E: Debug>(
    description: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let started = Instant::now();
    loop {
        let result = attempt().await;
        let elapsed = started.elapsed();
        match result {
            Ok(value) => return value,
            Err(last) => {
                assert!(elapsed < TEST_TIMEOUT, "timed out waiting until {description}: {last:#?}");
            }
        }
        // Short pauses at first keep the latencies that tests report accurate.
        let pause = (elapsed / 10).clamp(Duration::from_millis(10), Duration::from_millis(100));
        tokio::time::sleep(pause).await;
    }
}

/// Returns the next remoting frame that satisfies `is_wanted`, and skips all others.
pub async fn read_frame_where(stream: &mut TcpStream, is_wanted: impl Fn(&Frame) -> bool) -> Frame {
    loop {
        let read = tokio::time::timeout(TEST_TIMEOUT, read_frame(stream, |_| true)).await;
        let read = read.expect("timed out waiting for a frame");
        let frame = read.unwrap().expect("the connection was closed");
        if is_wanted(&frame) {
            return frame;
        }
    }
}

/// Sends a remoting request and returns its response. Skips notifications from the broker.
pub async fn invoke(stream: &mut TcpStream, request: &Frame) -> Frame {
    stream.write_all(&request.encode()).await.unwrap();
    read_frame_where(stream, Frame::is_response).await
}

/// Sends a remoting request like [`invoke`], and repeats it while the broker is unavailable, such
/// as during an election. A repeated send may be stored more than once.
pub async fn invoke_with_retry(stream: &mut TcpStream, request: &Frame) -> Frame {
    wait_for_ok("the broker is available", async || {
        let response = invoke(stream, request).await;
        // Some clients get a success with a remark if an offset query finds no leader.
        let is_deferred = request.code == codes::QUERY_CONSUMER_OFFSET
            && response.code == codes::SUCCESS
            && !response.remark.is_empty();
        let is_unavailable = response.code == codes::SERVICE_NOT_AVAILABLE || is_deferred;
        if is_unavailable { Err(response) } else { Ok(response) }
    })
    .await
}

/// An in-process broker group. A stopped node keeps its configuration and data, and its entry in
/// `nodes` is `None`.
pub struct Cluster {
    pub configs: Vec<Config>,
    pub nodes: Vec<Option<Broker>>,
    _directory: tempfile::TempDir,
    metrics: PrometheusHandle,
}

impl Cluster {
    /// Starts `count` nodes and waits until they have a leader.
    pub async fn start(count: u64) -> Self {
        Self::start_with(count, |_| ()).await
    }

    /// Starts `count` nodes, each with its configuration adjusted by `configure`, and waits until
    /// they have a leader.
    pub async fn start_with(count: u64, configure: impl Fn(&mut Config)) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let hosts: Vec<Ipv4Addr> = (0..count).map(|_| host::unique_host()).collect();
        let members: Vec<Member> = (1..)
            .zip(&hosts)
            .map(|(node_id, host)| Member { node_id, peer_address: format!("{host}:28082") })
            .collect();
        let configs: Vec<Config> = (1..)
            .zip(&hosts)
            .map(|(node_id, host)| {
                let mut config = Config {
                    node_id,
                    members: members.clone(),
                    client_listen: format!("{host}:28081"),
                    client_advertise: format!("{host}:28081"),
                    peer_listen: format!("{host}:28082"),
                    admin_listen: format!("{host}:28083"),
                    http_listen: format!("{host}:28084"),
                    tls: Tls::Off,
                    remoting_request_timeout: REMOTING_REQUEST_TIMEOUT,
                    ..Config::single(directory.path().join(node_id.to_string()))
                };
                configure(&mut config);
                config
            })
            .collect();
        let metrics = PrometheusBuilder::new().build_recorder().handle();
        let nodes = configs.iter().map(|_| None).collect();
        let mut cluster = Self { configs, nodes, _directory: directory, metrics };
        for index in 0..cluster.configs.len() {
            cluster.start_node(index).await;
        }
        cluster.wait_until_ready().await;
        cluster
    }

    pub async fn start_node(&mut self, index: usize) {
        self.nodes[index] = Some(self.try_start_node(index).await.unwrap());
    }

    /// Tries to start a node and returns it without adding it to `nodes`.
    pub async fn try_start_node(&self, index: usize) -> Result<Broker, StartError> {
        Broker::start(self.configs[index].clone(), self.metrics.clone()).await
    }

    pub async fn stop_node(&mut self, index: usize) {
        if let Some(node) = self.nodes[index].take() {
            node.shutdown().await;
        }
    }

    /// Stops all running nodes without transferring leadership.
    pub async fn stop_all(&mut self) {
        let running = self.nodes.iter_mut().filter_map(Option::take);
        futures::future::join_all(running.map(Broker::stop)).await;
    }

    /// Stops all nodes gracefully, starts them again, and waits until each reaches the leader. A node
    /// can be ready earlier, while it still routes requests to the leader of an earlier term.
    pub async fn restart_all(&mut self) {
        for index in 0..self.configs.len() {
            self.stop_node(index).await;
        }
        for index in 0..self.configs.len() {
            self.start_node(index).await;
        }
        self.wait_until_ready().await;
        self.wait_until_leader_is_known().await;
    }

    /// Restarts all nodes with `address` as their name server. A broker can stand in for one once the
    /// cluster is founded.
    pub async fn restart_with_name_server(&mut self, address: &str) {
        self.stop_all().await;
        for index in 0..self.configs.len() {
            self.configs[index].name_servers = vec![address.to_owned()];
            self.start_node(index).await;
        }
        self.wait_until_ready().await;
    }

    pub async fn wait_until_ready(&self) {
        for node in self.nodes.iter().flatten() {
            tokio::time::timeout(TEST_TIMEOUT, node.ready())
                .await
                .expect("timed out waiting for a leader");
        }
    }

    pub fn data_dir(&self, index: usize) -> &Path {
        &self.configs[index].data_dir
    }

    /// Returns the address that the node advertises to clients.
    pub fn address(&self, index: usize) -> &str {
        &self.configs[index].client_advertise
    }

    pub async fn client(&self, index: usize) -> MessagingServiceClient<Channel> {
        let address = format!("http://{}", self.configs[index].client_advertise);
        MessagingServiceClient::new(connect(address).await)
    }

    pub async fn admin(&self, index: usize) -> AdminClient<Channel> {
        let address = format!("http://{}", self.configs[index].admin_listen);
        AdminClient::new(connect(address).await)
    }

    /// Returns the HTTP address of a running node.
    pub fn http_address(&self, index: usize) -> SocketAddr {
        self.nodes[index].as_ref().unwrap().http_address()
    }

    /// Sends a GET request to the node's HTTP port and returns the raw response, including headers.
    pub async fn http_get(&self, index: usize, path: &str) -> String {
        let mut stream = TcpStream::connect(&self.configs[index].http_listen).await.unwrap();
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    pub async fn status(&self, index: usize) -> Vec<wire::NodeStatusResponse> {
        let request = wire::ClusterStatusRequest {};
        let response = self.admin(index).await.cluster_status(request).await.unwrap();
        response.into_inner().members.into_iter().filter_map(|member| member.status).collect()
    }

    /// Returns the summary of the problem of `kind` that the status of the node at `index` lists.
    pub async fn problem(&self, index: usize, kind: wire::ProblemKind) -> Option<String> {
        let statuses = self.status(index).await;
        statuses.iter().find_map(|status| status.problem_summary(kind)).map(str::to_owned)
    }

    /// Waits for a leader and returns its zero-based index.
    pub async fn leader(&self) -> usize {
        let running = self.nodes.iter().position(Option::is_some).unwrap();
        wait_for_ok("there is a leader", async || {
            let statuses = self.status(running).await;
            let leader = statuses.iter().find(|status| status.is_leader());
            leader.map(|status| status.node_id as usize - 1).ok_or(statuses)
        })
        .await
    }

    /// Transfers leadership until node `index` is the leader. The leader rejects a transfer to a
    /// node that is not a voter or has not caught up, and a third node can win the election.
    pub async fn make_leader(&self, index: usize) {
        let request =
            wire::TransferLeaderCommand { to_node_id: index as u64 + 1, ..Default::default() };
        wait_for(&format!("node {} is the leader", request.to_node_id), async || {
            let leader = self.leader().await;
            if leader != index {
                let _result = self.admin(leader).await.transfer_leader(request).await;
            }
            leader == index
        })
        .await;
        self.wait_until_leader_is_known().await;
    }

    /// Waits until every running node reaches the leader. A status shows a new leader before the
    /// nodes route requests to it, and the admin API does not retry a misrouted request.
    async fn wait_until_leader_is_known(&self) {
        for index in (0..self.nodes.len()).filter(|index| self.nodes[*index].is_some()) {
            wait_for_ok("the node reaches the leader", async || {
                self.admin(index).await.list_topics(wire::ListTopicsRequest::default()).await
            })
            .await;
        }
    }

    pub async fn create_topic_and_group(&self, topic: &str, group: &str) {
        let mut admin = self.admin(self.leader().await).await;
        let topic = wire::CreateTopicRequest { name: topic.into(), ..Default::default() };
        admin.create_topic(topic).await.unwrap();
        let group = wire::CreateGroupRequest { name: group.into(), ..Default::default() };
        admin.create_group(group).await.unwrap();
    }

    /// Returns the number of retained messages in `topic`, queried through node `index`.
    pub async fn retained_messages(&self, index: usize, topic: &str) -> u64 {
        let request = wire::DescribeTopicRequest { name: topic.into(), local: false };
        let topic = wait_for_ok("the topic is described", async || {
            match self.admin(index).await.describe_topic(request.clone()).await {
                // A slow purge can keep the leader from confirming its leadership in time.
                Err(status) if status.code() == tonic::Code::Unavailable => Err(status),
                response => Ok(response.unwrap().into_inner()),
            }
        })
        .await;
        topic.queues.iter().map(|queue| queue.max_offset - queue.min_offset).sum()
    }

    /// Waits until all running nodes have the same applied index and state hash.
    pub async fn wait_for_convergence(&self) {
        let running = self.nodes.iter().position(Option::is_some).unwrap();
        wait_for_ok("the nodes converge", async || {
            let statuses = self.status(running).await;
            let first = &statuses[0];
            let same = statuses.iter().all(|status| {
                (status.applied_index, status.state_hash) == (first.applied_index, first.state_hash)
            });
            let is_complete = statuses.len() == self.nodes.iter().flatten().count();
            if same && is_complete { Ok(()) } else { Err(statuses) }
        })
        .await;
    }

    /// Returns the number of waiting pulls on each node.
    pub fn waiting_pull_counts(&self) -> Vec<usize> {
        self.nodes.iter().map(|node| node.as_ref().map_or(0, Broker::waiting_pull_count)).collect()
    }

    /// Waits until a pull is long polling on one of the nodes.
    pub async fn wait_for_waiting_pull(&self) {
        let is_waiting = |node: &Broker| node.waiting_pull_count() > 0;
        wait_for("a pull is waiting", async || self.nodes.iter().flatten().any(is_waiting)).await;
    }

    /// Waits until at least `count` receives are long polling on the nodes.
    pub async fn wait_for_waiting_receives(&self, count: usize) {
        let waiting =
            || self.nodes.iter().flatten().map(Broker::waiting_receive_count).sum::<usize>();
        wait_for("the receives are waiting", async || waiting() >= count).await;
    }

    /// Waits until every running node has started and completed `count` further retention rounds.
    pub async fn wait_for_retention_rounds(&self, count: u64) {
        let nodes = || self.nodes.iter().flatten();
        let started: Vec<u64> = nodes().map(Broker::retention_round_count).collect();
        for (node, started) in nodes().zip(started) {
            let has_run = async || node.retention_round_count() > started + count;
            wait_for("retention has run", has_run).await;
        }
    }
}

/// Stops the nodes before their directory is deleted. A node that writes to a deleted directory
/// exits the process, which would abort all concurrent tests.
impl Drop for Cluster {
    fn drop(&mut self) {
        let long_writes: u64 = self.nodes.iter().flatten().map(Broker::long_lock_hold_count).sum();
        let runtime = tokio::runtime::Handle::current();
        tokio::task::block_in_place(|| runtime.block_on(self.stop_all()));
        if !std::thread::panicking() {
            assert_eq!(long_writes, 0, "apply held the state lock for too long");
        }
    }
}

/// Wraps `message` in a gRPC request with a client ID and a timeout.
pub fn request<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert("x-mq-client-id", "test@1".parse().unwrap());
    request.set_timeout(timeout);
    request
}

pub fn resource(name: &str) -> v2::Resource {
    v2::Resource { name: name.into(), ..Default::default() }
}

pub fn message(topic: &str, id: &str, body: &str) -> v2::Message {
    v2::Message {
        topic: Some(resource(topic)),
        system_properties: Some(v2::SystemProperties {
            message_id: id.into(),
            ..Default::default()
        }),
        body: body.to_owned().into(),
        ..Default::default()
    }
}

pub async fn send(
    client: &mut MessagingServiceClient<Channel>,
    messages: Vec<v2::Message>,
) -> v2::SendMessageResponse {
    let message = v2::SendMessageRequest { messages };
    client.send_message(request(message, TEST_TIMEOUT)).await.unwrap().into_inner()
}

/// Sends one receive request for up to 32 messages, with an invisible duration of 10 s.
pub async fn receive(
    client: &mut MessagingServiceClient<Channel>,
    topic: &str,
    group: &str,
    wait: Duration,
) -> Vec<v2::Message> {
    receive_for(client, topic, group, wait, Duration::from_secs(10)).await
}

/// Receives like [`receive`], but keeps the messages invisible for `invisible`.
pub async fn receive_for(
    client: &mut MessagingServiceClient<Channel>,
    topic: &str,
    group: &str,
    wait: Duration,
    invisible: Duration,
) -> Vec<v2::Message> {
    let message = v2::ReceiveMessageRequest {
        group: Some(resource(group)),
        message_queue: Some(v2::MessageQueue {
            topic: Some(resource(topic)),
            id: -1,
            ..Default::default()
        }),
        batch_size: 32,
        invisible_duration: prost_types::Duration::try_from(invisible).ok(),
        long_polling_timeout: prost_types::Duration::try_from(wait).ok(),
        ..Default::default()
    };
    let request = request(message, wait + TEST_TIMEOUT);
    let mut parts = client.receive_message(request).await.unwrap().into_inner();
    let mut messages = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        if let Some(Content::Message(message)) = part.content {
            messages.push(*message);
        }
    }
    messages
}

pub async fn ack(
    client: &mut MessagingServiceClient<Channel>,
    topic: &str,
    group: &str,
    messages: &[v2::Message],
) -> v2::AckMessageResponse {
    let entries = messages
        .iter()
        .map(|message| {
            let properties = message.system_properties.clone().unwrap();
            v2::AckMessageEntry {
                message_id: properties.message_id,
                receipt_handle: properties.receipt_handle.unwrap(),
                lite_topic: None,
            }
        })
        .collect();
    let message = v2::AckMessageRequest {
        group: Some(resource(group)),
        topic: Some(resource(topic)),
        entries,
    };
    client.ack_message(request(message, TEST_TIMEOUT)).await.unwrap().into_inner()
}

pub fn code(status: &Option<v2::Status>) -> v2::Code {
    status.as_ref().unwrap().code()
}

async fn connect(address: String) -> Channel {
    tonic::transport::Endpoint::from_shared(address).unwrap().connect().await.unwrap()
}

//! Broker lifecycle: wires the components of a node together, starts its listeners and background
//! tasks, and shuts them down in order.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use raftmq_env::net;
use raftmq_proto::raftmq::{ClusterSettings, PortKind};
use raftmq_proto::v2::messaging_service_server::MessagingServiceServer;
use raftmq_raft_store::commit_log::FatalHandler;
use raftmq_raft_store::state_machine::Apply;
use raftmq_raft_store::{FatalError, Leadership, RaftGroup};
use raftmq_transport::{
    Certificates, ConnectionBudget, Limits, Listener, NamedListener, Role, TlsError, serve_http,
};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::transport::Server;
use tonic::transport::server::Router;

use crate::amqp;
use crate::fatal::fatal_exit;
use crate::http;
use crate::peers::peer_routes;
use crate::tasks::background_tasks;
use raftmq_console::Console;
use raftmq_core::admission::memory::MemoryBudget;
use raftmq_core::config::Config;
use raftmq_core::node::{Node, assemble};
use raftmq_core::service::{Service, members};
use raftmq_core::tasks::revocation;
use raftmq_grpc as grpc;
use raftmq_grpc::{AdmissionLayer, MessagingService, TransactionLayer};
use raftmq_remoting as remoting;

/// The maximum number of concurrent HTTP/2 streams (requests) per connection.
const STREAMS_MAX: u32 = 4096;
/// The maximum number of streams that a client may reset before the server accepts them. Repeated
/// resets only waste server time, so exceeding the limit closes the connection.
const PENDING_RESETS_MAX: usize = 100;
/// The maximum size of a health check or reflection request, which contains only service names.
const INTROSPECTION_BYTES_MAX: usize = 4 << 10;
/// The memory of an open reflection stream, whose responses contain whole descriptor files.
const REFLECTION_STREAM_BYTES: usize = 1 << 20;
/// The distance below a remoting port of RocketMQ's "VIP channel" port, which older clients may be
/// configured to use.
const VIP_PORT_DISTANCE: u16 = 2;
/// The time that a stopping node waits for in-flight requests to complete.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval at which a starting node checks whether it is ready.
const READINESS_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which a running node compares its TLS settings with the catalog.
const EXPOSURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An error that prevents a node from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Binding a listen address failed.
    #[error("failed to listen on {address}: {source}")]
    Listen {
        /// The configured listen address.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Loading the TLS certificates failed.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Opening the data directory or starting the Raft group failed.
    #[error(transparent)]
    Raft(#[from] raftmq_raft_store::StartError),
    /// The peer port would give anyone access to a cluster that requires authentication.
    #[error(
        "the cluster has several broker groups and requires authentication, but this node would accept peers \
         without a certificate; set tls_ca, and remove allow_plaintext=all"
    )]
    OpenPeerPort,
    /// The data requires authentication, which the described port would bypass.
    #[error(
        "the data of this node has require_auth, which can be bypassed: {0}; set tls_ca, or set \
         allow_plaintext=all if the network is protected by other means"
    )]
    AuthBypass(String),
    /// Other hosts would have the described access without authentication.
    #[error(
        "access control is off, and {0}; set require_auth = true (`raftmq init-security` generates the \
         certificates and the first user), or set allow_anonymous = true to accept that"
    )]
    AnonymousAccess(String),
}

/// A running broker node.
pub struct Broker {
    node: Node,
    raft: RaftGroup,
    tasks: TaskTracker,
    client_address: SocketAddr,
    admin_address: SocketAddr,
    http_address: SocketAddr,
}

impl Broker {
    /// Starts a node and returns once all its ports are listening. Use [`Self::ready`] to wait for
    /// a leader.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the certificates cannot be loaded, the Raft group fails to
    /// start, or an address cannot be bound.
    pub fn start(
        config: Config,
        metrics: PrometheusHandle,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        // Boxing compiles the startup future once, here, instead of in every crate that awaits it.
        Box::pin(Self::open(config, metrics))
    }

    async fn open(config: Config, metrics: PrometheusHandle) -> Result<Self, StartError> {
        initialize_counters();
        let config = Arc::new(config);
        let stop = CancellationToken::new();
        // Load the certificates before connecting to any peer, which may require mutual TLS.
        let tls = config.tls.load(Role::Broker, &advertised_hosts(&config), config.plaintext)?;
        let on_fatal: FatalHandler = Arc::new(|error| {
            // The page cache cannot be trusted after a failed write. The other nodes keep serving.
            fatal_exit(&format!("unrecoverable storage error: {error}"));
        });
        let state_machine = |applier| Box::new(applier) as Box<dyn Apply>;
        let (node, raft) = assemble(
            config.clone(),
            on_fatal,
            state_machine,
            raftmq_catalog::auto_create,
            stop.clone(),
        )
        .await?;

        if let Err(error) = check_ports(&node) {
            raft.shutdown().await;
            return Err(error);
        }

        // Bind only after the data directory is open. A client that connected earlier would wait
        // for a response, whereas a refused client fails over to another node immediately.
        let peers = net::Listener::bind(&config.peer_listen)
            .map_err(|source| listen_error(&config.peer_listen, source))?;
        let limit_bytes = config.memory_limit_bytes;
        let limits = node.memory.limits;
        tracing::info!(
            limit_bytes,
            request_bytes = limits.request_bytes,
            response_bytes = limits.response_bytes,
            connections = limits.connections,
            "derived the memory budgets"
        );
        let by_descriptors = ConnectionBudget::from_descriptor_limit(config.descriptors);
        let connection_budget = ConnectionBudget {
            clients: by_descriptors.clients.min(limits.connections),
            admin: by_descriptors.admin.min(limits.admin_connections),
            http: by_descriptors.http.min(limits.admin_connections),
            ..by_descriptors
        };
        let port_limits = |connections_max| Limits {
            connections_max,
            has_fixed_receive_buffers: limits.has_fixed_receive_buffers,
            ..Limits::default()
        };
        let admin =
            bind(&config.admin_listen, tls.clone(), port_limits(connection_budget.admin)).await?;
        let admin = admin.name("admin").role(Role::Operator);
        let http_listener =
            bind(&config.http_listen, tls.clone(), port_limits(connection_budget.http)).await?;
        let http_listener = http_listener.name("http");
        let (remoting_sender, remoting_connections) = remoting::channel();
        let client =
            bind(&config.client_listen, tls.clone(), port_limits(connection_budget.clients))
                .await?;
        // The client port requests a client certificate but does not require one. Name servers
        // present one when they forward a client's request.
        let client = client.role(Role::Anonymous);
        let (amqp_sender, amqp_connections) = amqp::channel();
        let amqp_port = amqp_listener(&config, tls.clone(), &client).await?;
        let named = named_listeners(&config, tls.clone(), &client).await?;
        let remoting = remoting_listeners(&config, tls, &client).await?;
        let addresses = (client.local_addr(), admin.local_addr(), http_listener.local_addr());

        let service = Service::new(node.clone());
        let console = Console::new(service.clone());
        raft.serve_peers(peers, connection_budget.peers, peer_routes(&node))
            .map_err(|source| listen_error(&config.peer_listen, source))?;
        let tasks = TaskTracker::new();
        for task in background_tasks(&node) {
            tasks.spawn(task);
        }
        tasks.spawn(stop.clone().run_until_cancelled_owned(exit_when_exposed(node.clone())));
        tasks.spawn(revocation::run(node.clone(), stop.clone()));
        tasks.spawn(members::run(service.clone(), stop.clone()));
        for listener in remoting {
            tasks.spawn(remoting::serve(service.clone(), listener, stop.clone()));
        }
        tasks.spawn(raftmq_admin::problems::run(node.clone(), stop.clone()));
        tasks.spawn(raftmq_admin::statistics::run_sampler(node.clone(), stop.clone()));
        let http_routes = console.router(http::router(node.clone(), metrics));
        tasks.spawn(serve_http(http_listener, http_routes, stop.clone()));
        tasks.spawn(remoting::serve_shared_port(
            service.clone(),
            remoting_connections,
            stop.clone(),
        ));
        let amqp_connections = amqp::incoming(amqp_connections, amqp_port);
        tasks.spawn(amqp::serve(service.clone(), amqp_connections, tasks.clone(), stop.clone()));
        for listener in named.into_iter().chain([client]) {
            let listener = listener
                .route_remoting_to(remoting_sender.clone())
                .route_amqp_to(amqp_sender.clone());
            tasks.spawn(serve_clients(service.clone(), listener, stop.clone()));
        }
        let admin_router = server().add_routes(grpc::admin::routes(&service));
        tasks.spawn(serve_grpc(admin_router, admin, "admin", stop));
        let address_error = |source| listen_error(&config.client_listen, source);
        let client_address = addresses.0.map_err(address_error)?;
        let admin_address = addresses.1.map_err(address_error)?;
        let http_address = addresses.2.map_err(address_error)?;
        tracing::info!(
            broker = %config.broker_name(),
            %client_address,
            remoting_address = config.remoting_listen.as_deref().map(tracing::field::display),
            amqp_address = config.amqp_listen.as_deref().map(tracing::field::display),
            peer_address = %config.peer_listen,
            %admin_address,
            %http_address,
            "broker is listening"
        );
        tasks.spawn(log_readiness(node.clone()));
        tasks.close();
        Ok(Self { node, raft, tasks, client_address, admin_address, http_address })
    }

    /// Returns the bound address of the client port.
    pub fn client_address(&self) -> SocketAddr {
        self.client_address
    }

    /// Returns the bound address of the admin port.
    pub fn admin_address(&self) -> SocketAddr {
        self.admin_address
    }

    /// Returns the bound address of the HTTP port, which serves the console, metrics and probes.
    pub fn http_address(&self) -> SocketAddr {
        self.http_address
    }

    /// Returns how many times a writer held the lock on the replicated state for too long. It is
    /// intended for tests, and is always 0 in release builds.
    pub fn long_lock_hold_count(&self) -> u64 {
        self.node.state.long_lock_hold_count.load(Ordering::Relaxed)
    }

    /// Returns the number of pulls that are long polling on this node. It is intended for tests.
    pub fn waiting_pull_count(&self) -> usize {
        self.node.waiting_pull_count()
    }

    /// Returns the number of receives that are long polling on this node, except in lite topics. It
    /// is intended for tests.
    pub fn waiting_receive_count(&self) -> usize {
        self.node.waiting_receive_count()
    }

    /// Returns the number of retention rounds that this node has started. It is intended for tests.
    pub fn retention_round_count(&self) -> u64 {
        self.node.retention_round_count()
    }

    /// Returns the node's memory budgets. It is intended for tests.
    pub fn memory(&self) -> &MemoryBudget {
        &self.node.memory
    }

    /// Returns the cluster-wide settings that result from this node's configuration and the catalog. Returns
    /// `None` unless this node leads, because a follower may not have applied the newest catalog.
    pub fn leader_settings(&self) -> Option<ClusterSettings> {
        self.node.leading_term()?;
        Some(raftmq_catalog::settings::after_storing(&self.node.config, &self.node.catalog()))
    }

    /// Waits until the broker group has a leader that is ready to serve requests.
    pub async fn ready(&self) {
        let mut leadership = self.node.leadership.clone();
        // An error means that Raft has stopped, which `failed` reports.
        let _ = leadership.wait_for(|current| *current != Leadership::None).await;
    }

    /// Waits for an error that stops the node, and returns it. The caller must then exit the process or,
    /// after [`FatalError::Restart`], stop the node and start it again.
    pub async fn failed(&self) -> FatalError {
        self.node.raft.failed().await
    }

    /// Shuts down gracefully: transfers leadership, drains in-flight requests and stops Raft.
    pub async fn shutdown(self) {
        self.node.raft.try_transfer_leader().await;
        self.stop().await;
    }

    /// Stops the node without transferring leadership. Use this when the whole broker group stops.
    pub async fn stop(self) {
        self.node.stop.cancel();
        if tokio::time::timeout(DRAIN_TIMEOUT, self.tasks.wait()).await.is_err() {
            tracing::warn!(
                waited_s = DRAIN_TIMEOUT.as_secs(),
                "timed out draining in-flight requests"
            );
        }
        self.raft.shutdown().await;
        tracing::info!(broker = %self.node.config.broker_name(), "broker has stopped");
    }
}

/// Checks at startup that no port is open by accident, or bypasses the authentication that is in effect.
fn check_ports(node: &Node) -> Result<(), StartError> {
    if exposes_cluster(node) {
        return Err(StartError::OpenPeerPort);
    }
    if !node.config.require_auth && !node.catalog_requires_auth() {
        let risk = node.config.anonymous_access();
        return risk.map_or(Ok(()), |risk| Err(StartError::AnonymousAccess(risk)));
    }
    node.config.auth_bypass().map_or(Ok(()), |risk| Err(StartError::AuthBypass(risk)))
}

/// Returns whether this node's peer port would bypass the access control of other broker groups.
fn exposes_cluster(node: &Node) -> bool {
    !node.config.authenticates_peers()
        && node.catalog_requires_auth()
        && node.catalog().members.len() > 1
        && node.is_in_cluster()
}

/// Ends the process if a catalog arrives with which this node would not have started.
async fn exit_when_exposed(node: Node) {
    while !exposes_cluster(&node) {
        raftmq_raft_store::timer::sleep_aligned(EXPOSURE_CHECK_INTERVAL).await;
    }
    fatal_exit(&StartError::OpenPeerPort.to_string());
}

/// Binds a port with a separate connection limit, so that exhausting one port does not block access
/// to the other ports.
async fn bind(
    address: &str,
    tls: Option<Certificates>,
    limits: Limits,
) -> Result<Listener, StartError> {
    let listener = Listener::bind(address, tls).await;
    let listener = listener.map_err(|source| listen_error(address, source))?;
    Ok(listener.limits(limits))
}

/// Returns the hosts at which clients reach this node, for a self-signed certificate.
fn advertised_hosts(config: &Config) -> Vec<String> {
    let named = config.listeners.iter().map(NamedListener::advertised_address);
    let addresses = std::iter::once(config.client_advertise.as_str()).chain(named);
    let addresses = addresses.chain(config.load_balancer.as_deref());
    addresses.map(|address| host_of(address).to_owned()).collect()
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(host, _)| host)
}

/// Binds the client port of each named listener. They share the connection limit of `clients`.
async fn named_listeners(
    config: &Config,
    tls: Option<Certificates>,
    clients: &Listener,
) -> Result<Vec<Listener>, StartError> {
    let mut listeners = Vec::new();
    for named in &config.listeners {
        let listener = Listener::bind(&named.listen, tls.clone()).await;
        let listener = listener.map_err(|source| listen_error(&named.listen, source))?;
        listeners.push(listener.part_of(Some(named)).share_slots_with(clients));
    }
    Ok(listeners)
}

/// Binds each configured remoting port and its VIP channel. They share the connection limit of
/// `clients`.
async fn remoting_listeners(
    config: &Config,
    tls: Option<Certificates>,
    clients: &Listener,
) -> Result<Vec<Listener>, StartError> {
    let mut ports = vec![(None, &config.remoting_listen, config.remoting_port())];
    for named in &config.listeners {
        ports.push((Some(named), &named.remoting_listen, named.remoting_port().unwrap_or(0)));
    }
    let mut listeners = Vec::new();
    for (named, address, port) in ports {
        let Some(host) = address.as_deref().map(host_of) else { continue };
        for port in [port, port - VIP_PORT_DISTANCE] {
            let address = format!("{host}:{port}");
            let listener = Listener::bind(&address, tls.clone()).await;
            let listener = listener.map_err(|source| listen_error(&address, source))?;
            listeners.push(listener.name("remoting").part_of(named).share_slots_with(clients));
        }
    }
    Ok(listeners)
}

/// Binds the AMQP port, if one is configured. It shares the connection limit of `clients`.
async fn amqp_listener(
    config: &Config,
    tls: Option<Certificates>,
    clients: &Listener,
) -> Result<Option<Listener>, StartError> {
    let Some(address) = &config.amqp_listen else { return Ok(None) };
    let listener = Listener::bind(address, tls).await;
    let listener = listener.map_err(|source| listen_error(address, source))?;
    Ok(Some(listener.name("amqp").share_slots_with(clients)))
}

fn listen_error(address: &str, source: io::Error) -> StartError {
    StartError::Listen { address: address.to_owned(), source }
}

/// Returns a gRPC server builder with the limits for a port that many clients share.
fn server() -> Server {
    Server::builder()
        .tcp_nodelay(true)
        .max_concurrent_streams(Some(STREAMS_MAX))
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        // Without keepalives, the connection of a client whose host has vanished would stay open.
        .http2_keepalive_interval(Some(Duration::from_secs(15)))
        .http2_keepalive_timeout(Some(Duration::from_secs(10)))
}

async fn serve_clients(service: Service, listener: Listener, stop: CancellationToken) {
    let (health, health_service) = tonic_health::server::health_reporter();
    let health_service = health_service.max_decoding_message_size(INTROSPECTION_BYTES_MAX);
    let discovery = service.discovery_server(PortKind::Client);
    let messaging = AdmissionLayer::new(MessagingService::new(service.clone()));
    health.set_serving::<MessagingServiceServer<MessagingService>>().await;
    let mut server = server()
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20)
        .add_service(messaging)
        .add_service(TransactionLayer::new(MessagingService::new(service.clone())))
        .add_service(grpc::admin::budgeted(discovery, &service, grpc::STREAM_BYTES))
        .add_service(grpc::admin::budgeted(health_service, &service, grpc::STREAM_BYTES));
    if let Ok(reflection) = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(raftmq_proto::DESCRIPTORS)
        .build_v1()
    {
        let reflection = reflection.max_decoding_message_size(INTROSPECTION_BYTES_MAX);
        let reflection = grpc::admin::budgeted(reflection, &service, REFLECTION_STREAM_BYTES);
        server = server.add_service(reflection);
    }
    serve_grpc(server, listener, "client", stop).await;
}

/// Serves gRPC requests until `stop` is cancelled. `port` names the port in the log.
async fn serve_grpc(router: Router, listener: Listener, port: &str, stop: CancellationToken) {
    let served =
        router.serve_with_incoming_shutdown(listener.into_incoming(), stop.cancelled_owned());
    if let Err(error) = served.await {
        tracing::error!(%error, port, "gRPC server failed");
    }
}

/// Logs once that the node is ready, which is when `/readyz` first succeeds.
async fn log_readiness(node: Node) {
    while !node.raft.is_ready() || *node.leadership.borrow() == Leadership::None {
        if node.stop.run_until_cancelled(tokio::time::sleep(READINESS_INTERVAL)).await.is_none() {
            return;
        }
    }
    let broker = node.config.broker_name();
    let client_address = &node.config.client_advertise;
    tracing::info!(%broker, %client_address, "broker is ready");
}

/// Initializes rare counters to zero. Queries miss the first increase of a series that does not
/// exist before its first event.
fn initialize_counters() {
    for name in [
        "raftmq_deduplicated_messages_total",
        "raftmq_fetched_bytes_total",
        "raftmq_leader_stalls_total",
        "raftmq_log_corrupt_segments_total",
        "raftmq_log_lost_total",
        "raftmq_log_repaired_segments_total",
        "raftmq_move_copied_bytes_total",
        "raftmq_relocated_bytes_total",
        "raftmq_requests_without_leader_total",
        "raftmq_state_rebuilds_total",
        "raftmq_tier_read_bytes_total",
        "raftmq_tier_written_bytes_total",
        "raftmq_unreadable_messages_total",
    ] {
        metrics::counter!(name).increment(0);
    }
}

//! Name server startup and shutdown: binds the listeners and runs the server tasks.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::BoxFuture;
use metrics_exporter_prometheus::PrometheusHandle;
use raftmq_proto::DESCRIPTORS;
use raftmq_proto::raftmq::discovery_server::DiscoveryServer;
use raftmq_proto::raftmq::name_server_server::NameServerServer;
use raftmq_proto::v2::messaging_service_server::MessagingServiceServer;
use raftmq_transport::{
    BudgetedService, ConnectionBudget, Limits, Listener, Role, TlsError, hold_until_sent,
    serve_http,
};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::{LayerExt, Routes};
use tower::util::MapResponseLayer;
use tracing::{error, info, warn};

use crate::admission::{admission_status, permit_factory};
use crate::config::Config;
use crate::response_budget::ResponsePermit;
use crate::rpc::{Forwarder, Messaging, Registry, SharedTable};
use crate::{http, remoting};

/// The maximum size of a client request: a 4 MiB message with its properties, to be forwarded to a
/// broker. Other client requests contain only a few names.
const REQUEST_BYTES_MAX: usize = 5 << 20;
/// The maximum size of a broker group's registration, enough for about 100,000 topics with typical
/// names.
const REGISTER_BYTES_MAX: usize = 16 << 20;
/// The maximum size of a health or reflection request, which contains only service names.
const INTROSPECTION_BYTES_MAX: usize = 4 << 10;
/// The maximum size of a response. No client could use a topic route that is larger.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// The maximum number of concurrent HTTP/2 streams per connection. Route queries are served from
/// memory and complete immediately.
const STREAMS_MAX: u32 = 1_024;
/// The maximum header size of a request. Credentials and tokens need only a fraction of it.
const HEADER_BYTES_MAX: u32 = 16 << 10;
/// The HTTP/2 keepalive ping interval and timeout.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(60), Duration::from_secs(20));
/// The interval at which expired routes are removed. Queries check the expiry time themselves and
/// do not depend on it.
const EXPIRE_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of accepted remoting connections that wait for a handler task.
const REMOTING_BACKLOG: usize = 64;
/// The time for which shutdown waits for in-flight requests. Only streams, such as health watches,
/// last that long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// A running name server. Dropping it aborts its tasks; [`NameServer::shutdown`] stops it
/// gracefully.
pub struct NameServer {
    client_address: SocketAddr,
    http_address: SocketAddr,
    table: SharedTable,
    stop: CancellationToken,
    tasks: JoinSet<()>,
}

/// An error that prevented the name server from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The certificate of the client port is missing or unusable.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A port could not be bound.
    #[error("failed to listen on {address} for {purpose}: {source}")]
    Bind {
        /// The configured address.
        address: String,
        /// The purpose of the port: `clients`, `remoting clients` or `metrics and probes`.
        purpose: &'static str,
        /// The operating system error.
        source: io::Error,
    },
    /// The descriptors for gRPC reflection cannot be decoded, which indicates a broken build.
    #[error("failed to set up gRPC reflection: {0}")]
    Reflection(#[from] tonic_reflection::server::Error),
}

/// The polling interval of [`NameServer::ready`].
const READY_INTERVAL: Duration = Duration::from_millis(10);

impl NameServer {
    /// Binds the configured ports and starts serving.
    ///
    /// `/metrics` renders `metrics`, the handle of the process-wide recorder that the binary
    /// installs.
    ///
    /// # Errors
    /// Returns [`StartError`] if the TLS files cannot be loaded, a port cannot be bound, or gRPC
    /// reflection cannot be set up. No task is left running.
    pub fn start(
        config: Config,
        metrics: PrometheusHandle,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let tls = config.tls.load(Role::NameServer, &config.tls_names, config.plaintext)?;
            let budget = ConnectionBudget::from_descriptor_limit(config.descriptors);
            let limits = |connections_max| Limits { connections_max, ..Limits::default() };
            let (remoting_sender, connections) = mpsc::channel(REMOTING_BACKLOG);
            let clients = Listener::bind(&config.listen, tls.clone())
                .await
                .map_err(bind_error(&config.listen, "clients"))?
                .name("namesrv")
                // Request a client certificate, with which brokers authenticate on this port, but admit
                // clients that have none.
                .role(Role::Anonymous)
                .route_remoting_to(remoting_sender.clone())
                .limits(limits(budget.clients));
            let mut named_listeners = Vec::new();
            for named in &config.listeners {
                let listener = Listener::bind(&named.listen, tls.clone()).await;
                let listener = listener.map_err(bind_error(&named.listen, "clients"))?;
                let listener =
                    listener.name("namesrv").part_of(Some(named)).share_slots_with(&clients);
                named_listeners.push(listener.route_remoting_to(remoting_sender.clone()));
            }
            let mut remoting_listener = None;
            if let Some(address) = &config.remoting_listen {
                let listener = Listener::bind(address, tls.clone()).await;
                let listener = listener.map_err(bind_error(address, "remoting clients"))?;
                remoting_listener =
                    Some(listener.name("namesrv-remoting").share_slots_with(&clients));
            }
            let http = Listener::bind(&config.http_listen, tls)
                .await
                .map_err(bind_error(&config.http_listen, "metrics and probes"))?
                .name("namesrv-http")
                .limits(limits(budget.http));
            let client_address =
                clients.local_addr().map_err(bind_error(&config.listen, "clients"))?;
            let http_address =
                http.local_addr().map_err(bind_error(&config.http_listen, "metrics and probes"))?;

            let table = SharedTable::default();
            let stop = CancellationToken::new();
            let mut tasks = JoinSet::new();
            let services = routes(table.clone(), http_address.port()).await?;
            for listener in named_listeners.into_iter().chain([clients]) {
                tasks.spawn(serve_clients(listener, services.clone(), stop.clone()));
            }
            let remoting_stream = ReceiverStream::new(connections);
            tasks.spawn(remoting::serve(table.clone(), remoting_stream, stop.clone()));
            if let Some(listener) = remoting_listener {
                let connections = listener.into_remoting_incoming().filter_map(Result::ok);
                tasks.spawn(remoting::serve(table.clone(), connections, stop.clone()));
            }
            tasks.spawn(serve_http(http, http::router(metrics), stop.clone()));
            tasks.spawn(expire(table.clone(), stop.clone()));
            let remoting_address = config.remoting_listen.as_deref().map(tracing::field::display);
            info!(%client_address, remoting_address, %http_address, "name server is ready");
            Ok(Self { client_address, http_address, table, stop, tasks })
        })
    }

    /// Returns the bound address to which clients and the leaders of broker groups connect.
    pub fn client_address(&self) -> SocketAddr {
        self.client_address
    }

    /// Returns the bound address that serves metrics and health probes.
    pub fn http_address(&self) -> SocketAddr {
        self.http_address
    }

    /// Waits until a broker group has registered, so that clients can get routes.
    pub async fn ready(&self) {
        while self.table.read(|table, _| table.size().0 == 0) {
            tokio::time::sleep(READY_INTERVAL).await;
        }
    }

    /// Stops accepting connections, waits up to two seconds for in-flight requests, and then aborts
    /// the remaining tasks.
    pub async fn shutdown(mut self) {
        self.stop.cancel();
        let drained = async { while self.tasks.join_next().await.is_some() {} };
        if tokio::time::timeout(DRAIN_TIMEOUT, drained).await.is_err() {
            // Idle clients also keep their streams open, so this is part of a normal shutdown.
            info!(waited_s = DRAIN_TIMEOUT.as_secs(), "closing the remaining connections");
        }
        self.tasks.shutdown().await;
    }
}

fn bind_error(address: &str, purpose: &'static str) -> impl FnOnce(io::Error) -> StartError {
    let address = address.to_owned();
    move |source| StartError::Bind { address, purpose, source }
}

/// Builds the gRPC services of the client port.
async fn routes(table: SharedTable, http_port: u16) -> Result<Routes, StartError> {
    let new_permit = permit_factory();
    let messaging = Messaging { table: table.clone(), forwarder: Forwarder::default() };
    let messaging = MessagingServiceServer::new(messaging)
        .max_decoding_message_size(REQUEST_BYTES_MAX)
        .max_encoding_message_size(RESPONSE_BYTES_MAX);
    let finish_response =
        |response| hold_until_sent::<ResponsePermit>(raftmq_proto::move_error_to_body(response));
    let messaging = BudgetedService::new(messaging, new_permit.clone(), admission_status);
    let messaging = MapResponseLayer::new(finish_response).named_layer(messaging);
    let discovery = DiscoveryServer::new(Registry::new(table.clone(), http_port))
        .max_decoding_message_size(INTROSPECTION_BYTES_MAX);
    let discovery = BudgetedService::new(discovery, new_permit.clone(), admission_status);
    let discovery = MapResponseLayer::new(hold_until_sent::<ResponsePermit>).named_layer(discovery);
    let registry = NameServerServer::new(Registry::new(table, http_port))
        .max_decoding_message_size(REGISTER_BYTES_MAX)
        .max_encoding_message_size(RESPONSE_BYTES_MAX);
    let registry = BudgetedService::new(registry, new_permit, admission_status);
    let registry = MapResponseLayer::new(hold_until_sent::<ResponsePermit>).named_layer(registry);
    let (reporter, health) = tonic_health::server::health_reporter();
    let health = health.max_decoding_message_size(INTROSPECTION_BYTES_MAX);
    reporter.set_serving::<MessagingServiceServer<Messaging>>().await;
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(DESCRIPTORS)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()?
        .max_decoding_message_size(INTROSPECTION_BYTES_MAX);
    let routes = Routes::new(messaging).add_service(registry).add_service(discovery);
    Ok(routes.add_service(health).add_service(reflection))
}

async fn serve_clients(listener: Listener, routes: Routes, stop: CancellationToken) {
    let (interval, timeout) = KEEPALIVE;
    let served = tonic::transport::Server::builder()
        .max_concurrent_streams(STREAMS_MAX)
        .http2_max_header_list_size(HEADER_BYTES_MAX)
        .http2_keepalive_interval(Some(interval))
        .http2_keepalive_timeout(Some(timeout))
        .add_routes(routes)
        .serve_with_incoming_shutdown(listener.into_incoming(), stop.cancelled_owned())
        .await;
    if let Err(error) = served {
        error!(%error, "gRPC server on the client port failed");
    }
}

async fn expire(table: SharedTable, stop: CancellationToken) {
    let mut ticks = tokio::time::interval(EXPIRE_INTERVAL);
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        for broker_group in table.write(|table, now| table.expire(now)) {
            warn!(broker_group, "route expired; the leader stopped sending heartbeats");
        }
    }
}

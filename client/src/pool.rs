//! The state that producers and consumers have in common: the periodically refreshed route of a
//! topic, and a connection to each broker.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::RwLock;
use raftmq_proto::v2::settings::PubSub;
use raftmq_proto::v2::{ClientType, Resource, Settings};
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tracing::debug;

use super::connection::Connection;
use super::identity::Identity;
use super::{Outcome, Route, RpcError};

/// The interval between route refreshes, as in the official clients.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum interval between two refreshes, regardless of how many requests fail.
const REFRESH_INTERVAL_MIN: Duration = Duration::from_millis(200);
/// The timeout for notifying the brokers that a client is terminating.
const TERMINATION_TIMEOUT: Duration = Duration::from_secs(1);

/// The connections of one client, and the route of its topic.
pub(crate) struct ConnectionPool {
    pub(crate) route: RouteWatch,
    /// The settings that are sent to each broker before the first request.
    pub(crate) settings: Settings,
    identity: Identity,
    timeout: Duration,
    /// The connections by address. Entries are never removed, because routes contain few distinct
    /// addresses.
    by_address: RwLock<HashMap<String, Connection>>,
}

impl ConnectionPool {
    /// Queries the route of `topic`, and opens a telemetry session with the first broker that
    /// responds.
    ///
    /// # Errors
    /// Returns an [`RpcError`] if the route query fails or no session can be opened.
    pub(crate) async fn start(
        endpoints: &[String],
        topic: &str,
        timeout: Duration,
        client_type: ClientType,
        pub_sub: PubSub,
    ) -> Result<Self, RpcError> {
        let identity = Identity::generate();
        let endpoint = |address: &String| Connection::new(address, identity.clone(), timeout);
        let endpoints = endpoints.iter().map(endpoint).collect::<Result<Vec<_>, _>>()?;
        // Reuse the connection of an endpoint that is also a broker in the route.
        let known = endpoints
            .iter()
            .map(|connection| (connection.address().to_owned(), connection.clone()));
        let by_address = RwLock::new(known.collect());
        let route = RouteWatch::start(endpoints, topic.to_owned()).await?;
        let settings = identity.settings(client_type, pub_sub, timeout);
        let pool = Self { route, settings, identity, timeout, by_address };
        let open = async |connection: Connection| connection.ensure_session(&pool.settings).await;
        call_with_failover(pool.get_all(&pool.route.current())?, open).await?;
        Ok(pool)
    }

    pub(crate) fn client_id(&self) -> &str {
        self.identity.client_id()
    }

    /// Returns the connection to `address`, which connects on first use.
    pub(crate) fn get(&self, address: &str) -> Result<Connection, RpcError> {
        if let Some(connection) = self.by_address.read().get(address) {
            return Ok(connection.clone());
        }
        let connection = Connection::new(address, self.identity.clone(), self.timeout)?;
        Ok(self.by_address.write().entry(address.to_owned()).or_insert(connection).clone())
    }

    /// Returns the connections to all brokers in `route`.
    pub(crate) fn get_all(&self, route: &Route) -> Result<Vec<Connection>, RpcError> {
        route.brokers.iter().map(|broker| self.get(&broker.address)).collect()
    }

    /// Returns the position and connection of the first broker that is not suspect, searching the
    /// route from `start` and wrapping around. A broker is suspect if it recently failed to
    /// respond. Falls back to the broker at `start` if all are suspect.
    pub(crate) fn pick(
        &self,
        route: &Route,
        start: usize,
    ) -> Result<(usize, Connection), RpcError> {
        let count = route.brokers.len();
        let preferred = start % count;
        for position in (preferred..count).chain(0..preferred) {
            let connection = self.get(&route.brokers[position].address)?;
            if !connection.is_suspect() {
                return Ok((position, connection));
            }
        }
        Ok((preferred, self.get(&route.brokers[preferred].address)?))
    }

    /// Notifies all brokers that this client is terminating.
    pub(crate) async fn notify_termination(&self, group: Option<Resource>) {
        let connections: Vec<Connection> = self.by_address.read().values().cloned().collect();
        let notifications =
            connections.iter().map(|connection| connection.close_session(group.clone()));
        // A broker that misses the notification notices when the telemetry stream closes.
        let _result = tokio::time::timeout(TERMINATION_TIMEOUT, join_all(notifications)).await;
    }
}

/// A cached route that is refreshed periodically, and promptly after a failed request.
pub(crate) struct RouteWatch {
    current: Arc<RwLock<Arc<Route>>>,
    outdated: Arc<Notify>,
    task: AbortHandle,
}

impl RouteWatch {
    /// Queries the endpoints in order until one responds, and starts the refresh task.
    pub(crate) async fn start(endpoints: Vec<Connection>, topic: String) -> Result<Self, RpcError> {
        let route = query(&endpoints, &topic).await?;
        let current = Arc::new(RwLock::new(Arc::new(route)));
        let outdated = Arc::new(Notify::new());
        let cache = Arc::clone(&current);
        let requested = Arc::clone(&outdated);
        let task = tokio::spawn(async move {
            loop {
                // Refresh when the interval elapses or on request, whichever comes first.
                let _elapsed = tokio::time::timeout(REFRESH_INTERVAL, requested.notified()).await;
                match query(&endpoints, &topic).await {
                    Ok(route) => *cache.write() = Arc::new(route),
                    // Keep the previous route, which may still be correct.
                    Err(error) => debug!(%error, topic, "failed to refresh the route"),
                }
                tokio::time::sleep(REFRESH_INTERVAL_MIN).await;
            }
        });
        Ok(Self { current, outdated, task: task.abort_handle() })
    }

    pub(crate) fn current(&self) -> Arc<Route> {
        Arc::clone(&self.current.read())
    }

    /// Requests an early refresh after a failed request, because the route may have changed.
    pub(crate) fn refresh_soon(&self) {
        self.outdated.notify_one();
    }
}

impl Drop for RouteWatch {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn query(endpoints: &[Connection], topic: &str) -> Result<Route, RpcError> {
    let query = |endpoint: Connection| async move { endpoint.query_route(topic).await };
    call_with_failover(endpoints.iter().cloned(), query).await
}

/// Tries `call` on each connection in order, until it succeeds or fails with an error that is not
/// retryable.
///
/// # Errors
/// Returns the first error with an unknown outcome, if there is one, because later failures do not
/// undo that attempt. Otherwise returns the last error.
pub(crate) async fn call_with_failover<T, Fut: Future<Output = Result<T, RpcError>>>(
    connections: impl IntoIterator<Item = Connection>,
    call: impl Fn(Connection) -> Fut,
) -> Result<T, RpcError> {
    let mut failure = RpcError::NoAddress;
    for connection in connections {
        let error = match call(connection).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let is_final = !error.is_retryable();
        if failure.outcome() == Outcome::NotApplied {
            failure = error;
        }
        if is_final {
            break;
        }
    }
    Err(failure)
}

//! The state that producers and consumers have in common: the route of a topic and a connection to
//! each broker.

use std::collections::HashMap;
use std::future::Future;
use std::time::Duration;

use parking_lot::RwLock;
use raftmq_proto::v2::ClientType;
use raftmq_proto::v2::Resource;
use raftmq_proto::v2::Settings;
use raftmq_proto::v2::settings::PubSub;

use super::Outcome;
use super::Route;
use super::RpcError;
use super::connection::Connection;
use super::identity::Identity;
use super::route::RouteWatch;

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
    /// Queries the route of `topic`, and opens a session with the first broker that responds.
    ///
    /// # Errors
    /// Returns a [`RpcError`] if the route query fails or no session can be opened; see
    /// [`call_with_failover`].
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
        let settings = Settings {
            client_type: Some(client_type.into()),
            user_agent: Some(identity.user_agent()),
            request_timeout: prost_types::Duration::try_from(timeout).ok(),
            pub_sub: Some(pub_sub),
            ..Settings::default()
        };
        let pool = Self { route, settings, identity, timeout, by_address };
        let (brokers, settings) = (pool.get_all(&pool.route.current())?, &pool.settings);
        call_with_failover(brokers, |connection| async move {
            connection.ensure_session(settings).await
        })
        .await?;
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
    /// route from `start` and wrapping around. Falls back to the broker at `start` if all are
    /// suspect.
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
            connections.iter().map(|connection| connection.notify_termination(group.clone()));
        // A broker that misses the notification notices when the telemetry stream closes.
        let _result =
            tokio::time::timeout(TERMINATION_TIMEOUT, futures::future::join_all(notifications))
                .await;
    }
}

/// Tries `call` on each connection in order, until it succeeds or fails with an error that is not
/// retryable.
///
/// # Errors
/// Returns the first error with an unknown outcome, if there is one, because later failures do not
/// undo that attempt. Otherwise returns the last error.
pub(crate) async fn call_with_failover<T, Fut>(
    connections: impl IntoIterator<Item = Connection>,
    call: impl Fn(Connection) -> Fut,
) -> Result<T, RpcError>
where
    Fut: Future<Output = Result<T, RpcError>>,
{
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

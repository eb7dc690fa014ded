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

use super::CallError;
use super::Outcome;
use super::Route;
use super::identity::Identity;
use super::link::Link;
use super::route::RouteWatch;

/// The timeout for notifying the brokers that a client is terminating.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The connections of one client, and the route of its topic.
pub(crate) struct Links {
    pub(crate) route: RouteWatch,
    /// The settings that are sent to each broker before the first request.
    pub(crate) settings: Settings,
    identity: Identity,
    timeout: Duration,
    /// The connections by address. Entries are never removed, because routes contain few distinct
    /// addresses.
    by_address: RwLock<HashMap<String, Link>>,
}

impl Links {
    /// Queries the route of `topic`, and opens a session with the first broker that responds.
    ///
    /// # Errors
    /// Returns a [`CallError`] if the route query fails or no session can be opened; see
    /// [`first_answer`].
    pub(crate) async fn start(
        endpoints: &[String],
        topic: &str,
        timeout: Duration,
        client_type: ClientType,
        pub_sub: PubSub,
    ) -> Result<Self, CallError> {
        let identity = Identity::generate();
        let endpoint = |address: &String| Link::new(address, identity.clone(), timeout);
        let endpoints = endpoints.iter().map(endpoint).collect::<Result<Vec<_>, _>>()?;
        // Reuse the connection of an endpoint that is also a broker in the route.
        let known = endpoints.iter().map(|link| (link.address().to_owned(), link.clone()));
        let by_address = RwLock::new(known.collect());
        let route = RouteWatch::start(endpoints, topic.to_owned()).await?;
        let settings = Settings {
            client_type: Some(client_type.into()),
            user_agent: Some(identity.user_agent()),
            request_timeout: prost_types::Duration::try_from(timeout).ok(),
            pub_sub: Some(pub_sub),
            ..Settings::default()
        };
        let links = Self { route, settings, identity, timeout, by_address };
        let (brokers, settings) = (links.to_all(&links.route.current())?, &links.settings);
        first_answer(brokers, |link| async move { link.greet(settings).await }).await?;
        Ok(links)
    }

    pub(crate) fn client_id(&self) -> &str {
        self.identity.client_id()
    }

    /// Returns the connection to `address`, which connects on first use.
    pub(crate) fn to(&self, address: &str) -> Result<Link, CallError> {
        if let Some(link) = self.by_address.read().get(address) {
            return Ok(link.clone());
        }
        let link = Link::new(address, self.identity.clone(), self.timeout)?;
        Ok(self.by_address.write().entry(address.to_owned()).or_insert(link).clone())
    }

    /// Returns the connections to all brokers in `route`.
    pub(crate) fn to_all(&self, route: &Route) -> Result<Vec<Link>, CallError> {
        route.brokers.iter().map(|broker| self.to(&broker.address)).collect()
    }

    /// Returns the position and connection of the first broker that is not suspect, searching the
    /// route from `start` and wrapping around. Falls back to the broker at `start` if all are
    /// suspect.
    pub(crate) fn pick(&self, route: &Route, start: usize) -> Result<(usize, Link), CallError> {
        let count = route.brokers.len();
        let preferred = start % count;
        for position in (preferred..count).chain(0..preferred) {
            let link = self.to(&route.brokers[position].address)?;
            if !link.is_suspect() {
                return Ok((position, link));
            }
        }
        Ok((preferred, self.to(&route.brokers[preferred].address)?))
    }

    /// Notifies all brokers that this client is terminating.
    pub(crate) async fn leave(&self, group: Option<Resource>) {
        let links: Vec<Link> = self.by_address.read().values().cloned().collect();
        let leaves = links.iter().map(|link| link.leave(group.clone()));
        // A broker that misses the notification notices when the telemetry stream closes.
        let _late = tokio::time::timeout(LEAVE_TIMEOUT, futures::future::join_all(leaves)).await;
    }
}

/// Tries `call` on each connection in order, until it succeeds or fails with an error that is not
/// retryable.
///
/// # Errors
/// Returns the first error with an unknown outcome, if there is one, because later failures do not
/// undo that attempt. Otherwise returns the last error.
pub(crate) async fn first_answer<T, Fut>(
    links: impl IntoIterator<Item = Link>,
    call: impl Fn(Link) -> Fut,
) -> Result<T, CallError>
where
    Fut: Future<Output = Result<T, CallError>>,
{
    let mut failure = CallError::NoAddress;
    for link in links {
        let error = match call(link).await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        let final_answer = !error.is_worth_retrying();
        if failure.outcome() == Outcome::NotDone {
            failure = error;
        }
        if final_answer {
            break;
        }
    }
    Err(failure)
}

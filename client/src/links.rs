//! What producers and consumers have in common: the route of a topic, and a connection to each broker.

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

/// Longest time to tell brokers that a client ends.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// The connections of one client.
pub(crate) struct Links {
    pub(crate) route: RouteWatch,
    /// What each broker is told before the first call.
    pub(crate) settings: Settings,
    identity: Identity,
    timeout: Duration,
    /// Grows with the addresses that routes have ever named, which are few.
    by_address: RwLock<HashMap<String, Link>>,
}

impl Links {
    /// Asks for the route of a topic, and exchanges settings with the first broker of it that answers.
    ///
    /// # Errors
    /// [`CallError`] when no endpoint knows the topic; or as [`first_answer`].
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
        // An endpoint that is a broker of the route needs no second connection.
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

    /// The connection to `address`, which may not have been opened yet.
    pub(crate) fn to(&self, address: &str) -> Result<Link, CallError> {
        if let Some(link) = self.by_address.read().get(address) {
            return Ok(link.clone());
        }
        let link = Link::new(address, self.identity.clone(), self.timeout)?;
        Ok(self.by_address.write().entry(address.to_owned()).or_insert(link).clone())
    }

    /// The connections to all brokers of the route.
    pub(crate) fn to_all(&self, route: &Route) -> Result<Vec<Link>, CallError> {
        route.brokers.iter().map(|broker| self.to(&broker.address)).collect()
    }

    /// The broker at position `start` of the route, counted on from the beginning after the last
    /// one. A broker that did not answer a moment ago is passed over as long as another one is
    /// left.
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

    /// Tells all brokers that this client ends.
    pub(crate) async fn leave(&self, group: Option<Resource>) {
        let links: Vec<Link> = self.by_address.read().values().cloned().collect();
        let leaves = links.iter().map(|link| link.leave(group.clone()));
        // A broker that does not get it notices the end of the telemetry stream.
        let _late = tokio::time::timeout(LEAVE_TIMEOUT, futures::future::join_all(leaves)).await;
    }
}

/// Makes a call at one server after the other until one gives an answer that would be the same
/// everywhere, be it a refusal.
///
/// # Errors
/// That refusal, or the last server's error when none answers; but the first error after which the
/// call may have taken effect, if there was one: what follows it does not take it back.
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

//! Single questions to one address, for whoever looks for what is wrong.

use std::time::Duration;
use std::time::Instant;

use raftmq_proto::raftmq::GroupRoute;
use raftmq_proto::raftmq::ListRoutesRequest;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::v2::QueryRouteRequest;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use tonic::Response;

use super::CallError;
use super::REQUEST_TIMEOUT;
use super::Route;
use super::identity::Identity;
use super::link::ANSWER_BYTES_MAX;
use super::link::Link;
use super::link::answer_within;
use super::link::channel;

/// The route of a topic, as the name server or broker at `address` gives it to clients.
///
/// # Errors
/// [`CallError`].
pub async fn route(address: &str, topic: &str) -> Result<Route, CallError> {
    Link::new(address, Identity::generate(), REQUEST_TIMEOUT)?.query_route(topic).await
}

/// How long a name server or broker takes to answer something for which it needs nobody else.
///
/// # Errors
/// [`CallError`] when no server answers at `address`.
pub async fn round_trip(address: &str) -> Result<Duration, CallError> {
    let link = Link::new(address, Identity::generate(), REQUEST_TIMEOUT)?;
    let mut taken = Duration::ZERO;
    // The first one connects.
    for _ in 0..2 {
        let asked = Instant::now();
        match link.query_route("").await {
            // No topic has this name.
            Ok(_) | Err(CallError::Refused { .. }) => taken = asked.elapsed(),
            Err(error) => return Err(error),
        }
    }
    Ok(taken)
}

/// The time of a name server or broker, from the header `date` of an answer: `Fri, 01 Jan 2021 00:00:00 GMT`. Refusals have
/// it, too, so nobody has to sign in.
pub async fn date(address: &str) -> Option<String> {
    let mut server = MessagingServiceClient::new(channel(address).ok()?);
    let request = Identity::generate().request(QueryRouteRequest::default(), None);
    let answer = tokio::time::timeout(REQUEST_TIMEOUT, server.query_route(request)).await.ok()?;
    let headers = match &answer {
        Ok(response) => response.metadata(),
        Err(status) => status.metadata(),
    };
    let date = headers.get("date")?.to_str().ok()?;
    Some(date.to_owned())
}

/// The broker groups that a name server knows, and the names of those from which it no longer hears. `None`: a broker
/// answers at `address`.
///
/// # Errors
/// [`CallError`] when nobody does.
pub async fn broker_groups(
    address: &str,
) -> Result<Option<(Vec<GroupRoute>, Vec<String>)>, CallError> {
    let mut server =
        NameServerClient::new(channel(address)?).max_decoding_message_size(ANSWER_BYTES_MAX);
    let listed = async {
        match server.list_routes(ListRoutesRequest {}).await {
            Ok(listed) => Ok(listed.map(Some)),
            Err(status) if status.code() == tonic::Code::Unimplemented => Ok(Response::new(None)),
            Err(status) => Err(status),
        }
    };
    let listed = answer_within(address, "ListRoutes", REQUEST_TIMEOUT, listed).await?;
    if listed.is_none() {
        // The ports for operators and other nodes do not know that call either, nor what clients ask.
        round_trip(address).await?;
    }
    Ok(listed.map(|listed| {
        let routes = listed.routes.into_iter().filter_map(|listed| listed.route);
        (routes.collect(), listed.silent_groups)
    }))
}

//! One-off diagnostic requests to a single address.

use std::time::{Duration, Instant};

use raftmq_proto::raftmq::name_server_client::NameServerClient;
use raftmq_proto::raftmq::{ListRoutesRequest, ListRoutesResponse, PortKind};
use raftmq_proto::v2::QueryRouteRequest;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use tonic::Response;

use super::connection::{Connection, RESPONSE_BYTES_MAX, await_response, channel};
use super::discovery::{identify, wrong_port};
use super::identity::Identity;
use super::security::connection_problem;
use super::{ConnectError, REQUEST_TIMEOUT, Route, RpcError};

/// Returns the route of `topic` as the name server or broker at `address` reports it to clients.
///
/// # Errors
/// Returns an [`RpcError`] if the server does not respond or rejects the query.
pub async fn route(address: &str, topic: &str) -> Result<Route, RpcError> {
    Connection::new(address, Identity::generate(), REQUEST_TIMEOUT)?.query_route(topic).await
}

/// Measures the round-trip time to a name server or broker, with a request that the server handles
/// locally.
///
/// # Errors
/// Returns an [`RpcError`] if no server responds at `address`.
pub async fn round_trip(address: &str) -> Result<Duration, RpcError> {
    let connection = Connection::new(address, Identity::generate(), REQUEST_TIMEOUT)?;
    let mut elapsed = Duration::ZERO;
    // Only the second request is measured, because the first also establishes the connection.
    for _ in 0..2 {
        let started = Instant::now();
        match connection.query_route("").await {
            // A rejection is expected, because no topic has an empty name.
            Ok(_) | Err(RpcError::Rejected { .. }) => elapsed = started.elapsed(),
            Err(error) => return Err(error),
        }
    }
    Ok(elapsed)
}

/// Returns the current time on a name server or broker, such as `Fri, 01 Jan 2021 00:00:00 GMT`,
/// from the `date` header of a response. Rejections also have this header, so no authentication is
/// needed.
pub async fn date(address: &str) -> Option<String> {
    let mut server = MessagingServiceClient::new(channel(address).ok()?);
    let request = Identity::generate().request(QueryRouteRequest::default(), None);
    let result = tokio::time::timeout(REQUEST_TIMEOUT, server.query_route(request)).await.ok()?;
    let headers = match &result {
        Ok(response) => response.metadata(),
        Err(status) => status.metadata(),
    };
    let date = headers.get("date")?.to_str().ok()?;
    Some(date.to_owned())
}

/// Explains why a client request to `address` failed, if the reason is a TLS mismatch
/// or a port that does not serve clients.
pub async fn port_problem(address: &str) -> Option<ConnectError> {
    if let Some(problem) = connection_problem(address).await {
        return Some(problem);
    }
    let response = identify(address, channel(address).ok()?, Duration::from_secs(1)).await.ok()?;
    matches!(response.port(), PortKind::Admin | PortKind::Peer).then(|| wrong_port(&response))
}

/// Returns the name of the listener at `address`, or `None` if it is the default listener or does
/// not respond.
pub async fn listener(address: &str) -> Option<String> {
    Box::pin(identify(address, channel(address).ok()?, REQUEST_TIMEOUT)).await.ok()?.listener
}

/// Returns what a name server knows about the broker groups, or `None` if `address` belongs to a
/// broker.
///
/// # Errors
/// Returns an [`RpcError`] if neither a name server nor a broker responds.
pub async fn broker_groups(address: &str) -> Result<Option<ListRoutesResponse>, RpcError> {
    let mut server =
        NameServerClient::new(channel(address)?).max_decoding_message_size(RESPONSE_BYTES_MAX);
    let listed = async {
        match server.list_routes(ListRoutesRequest {}).await {
            Ok(listed) => Ok(listed.map(Some)),
            Err(status) if status.code() == tonic::Code::Unimplemented => Ok(Response::new(None)),
            Err(status) => Err(status),
        }
    };
    let listed = await_response(address, "ListRoutes", REQUEST_TIMEOUT, listed).await?;
    if listed.is_none() {
        // Admin and peer ports do not implement `ListRoutes` either, so verify that this port
        // serves clients.
        round_trip(address).await?;
    }
    Ok(listed)
}

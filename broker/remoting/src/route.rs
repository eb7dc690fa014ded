//! Route requests from clients that use a broker's address as their name server address.

use std::time::Instant;

use raftmq_proto::remoting::route::{Placement, RouteFormat};
use raftmq_proto::remoting::{Frame, route};

use crate::codes;
use crate::codes::RemotingError;
use crate::request::ClientRequest;
use raftmq_core::request::RequestError;

/// Handles `GET_ROUTEINFO_BY_TOPIC` and returns a `TopicRouteData`.
pub(super) fn topic_route(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let service = request.service();
    let name = request.field("topic");
    let format = observe(request);
    let broker_group = request.session.route()?;
    let existing = service.topic_route(name);
    let placement = existing.map(|topic| Placement::new(&broker_group, &topic));
    let Some(placement) = placement.or_else(|| Placement::implied(&broker_group, name)) else {
        service.record_missing_topic(name, &request.caller.address);
        return Err(RequestError::TopicNotFound(name.to_owned()).into());
    };
    let body = route::topic_route_data(name, &[placement], format);
    Ok(request.response(codes::SUCCESS).with_body(body))
}

/// Handles `GET_BROKER_CLUSTER_INFO` and returns a `ClusterInfo` that lists only this broker group.
pub(super) fn cluster_info(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let broker_group = request.session.route()?;
    let body = route::cluster_info(&[&broker_group], observe(request).standard_json);
    Ok(request.response(codes::SUCCESS).with_body(body))
}

/// Records a request that a client would otherwise send to a name server, and returns the format
/// for its response.
fn observe(request: &ClientRequest<'_>) -> RouteFormat {
    request.session.route_requester.lock().observe(request.frame, Instant::now())
}

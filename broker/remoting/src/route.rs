//! Route requests from clients that use a broker's address as their name server address.

use raftmq_proto::names;
use raftmq_proto::remoting::{Frame, route};

use crate::codes;
use crate::codes::RemotingError;
use crate::request::ClientRequest;
use raftmq_core::node::route_topic;
use raftmq_core::request::RequestError;

/// Handles `GET_ROUTEINFO_BY_TOPIC` and returns a `TopicRouteData`. A topic that would be created
/// on first use is reported as if it already existed.
pub(super) fn topic_route(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let (node, topic) = (request.node(), request.field("topic"));
    let existing = node.state.read().topic(topic).map(|topic| route_topic(&topic.record));
    let is_auto_created = |topic: &str| {
        names::is_routable_before_creation(topic)
            || node.config.auto_create_topics && names::validate_new_topic(topic).is_ok()
    };
    let topic = match existing {
        Some(existing) => existing,
        None if is_auto_created(topic) => raftmq_proto::route::auto_created_topic(topic),
        None => return Err(RequestError::TopicNotFound(topic.to_owned()).into()),
    };
    let broker_group = node.route_without_topics();
    let body = route::topic_route_data(
        &[(&broker_group, topic.queue_count, topic.permission())],
        request.accepts_standard_json(),
    );
    Ok(request.response(codes::SUCCESS).with_body(body))
}

/// Handles `GET_BROKER_CLUSTER_INFO` and returns a `ClusterInfo` that lists only this broker group.
pub(super) fn cluster_info(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let broker_group = request.node().route_without_topics();
    let body = route::cluster_info(&[&broker_group], request.accepts_standard_json());
    Ok(request.response(codes::SUCCESS).with_body(body))
}

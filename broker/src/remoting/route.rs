//! Route requests from clients that use a broker's address as their name server address.

use raftmq_proto::names;
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::route;

use super::codes;
use super::codes::Refused;
use super::session::Session;
use crate::call::Refusal;

/// Handles `GET_ROUTEINFO_BY_TOPIC` and returns a `TopicRouteData`. A topic that would be created
/// on first use is reported as if it already existed.
pub(super) fn of_topic(session: &Session, request: &Frame) -> Result<Frame, Refused> {
    let (node, topic) = (&session.service.node, request.text("topic"));
    let known = node.state.read().topic(topic).map(|topic| topic.record.queue_count);
    let comes = |topic: &str| {
        names::is_routed_early(topic)
            || node.config.auto_create_topics && names::new_topic(topic).is_ok()
    };
    let queue_count = match known {
        Some(queue_count) => queue_count,
        None if comes(topic) => raftmq_proto::route::to_be_created(topic).queue_count,
        None => return Err(Refusal::TopicNotFound(topic.to_owned()).into()),
    };
    let broker_group = node.route_without_topics();
    let body = route::topic(&[(&broker_group, queue_count)], request.reads_standard_json());
    Ok(request.response(codes::SUCCESS).with_body(body))
}

/// Handles `GET_BROKER_CLUSTER_INFO` and returns a `ClusterInfo` that lists only this broker group.
pub(super) fn clusters(session: &Session, request: &Frame) -> Result<Frame, Refused> {
    let broker_group = session.service.node.route_without_topics();
    let body = route::clusters(&[&broker_group], request.reads_standard_json());
    Ok(request.response(codes::SUCCESS).with_body(body))
}

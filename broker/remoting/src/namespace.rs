//! Restores the namespace of the topic names that clients send without it.
//!
//! A client removes its namespace from the topic of a message before the application sees that
//! message. Some of the requests that it later builds from the message name the topic in that short
//! form. They all name a group too, which always has the namespace.

use raftmq_core::service::Service;
use raftmq_proto::names;
use raftmq_proto::remoting::{Frame, properties};

use crate::codes;
use crate::message::RETRY_TOPIC;

/// Returns the request with full topic names. The signature covers the original names, so the caller
/// must authenticate the request first, and authorize the result.
pub(super) fn qualify(service: &Service, request: Frame) -> Frame {
    match request.code {
        codes::SEND_MESSAGE => qualify_retry(service, request, "topic", "properties"),
        codes::SEND_MESSAGE_V2 => qualify_retry(service, request, "b", "i"),
        codes::CONSUMER_SEND_MSG_BACK => qualify_field(service, request, "group", "originTopic"),
        codes::ACK_MESSAGE | codes::CHANGE_MESSAGE_INVISIBLETIME => {
            qualify_field(service, request, "consumerGroup", "topic")
        }
        codes::END_TRANSACTION => qualify_field(service, request, "producerGroup", "topic"),
        _ => request,
    }
}

/// Qualifies the topic in the header field `topic_field`.
fn qualify_field(service: &Service, request: Frame, group_field: &str, topic_field: &str) -> Frame {
    match full_name(service, request.field(group_field), request.field(topic_field)) {
        Some(topic) => request.with_text(topic_field, &topic),
        None => request,
    }
}

/// Qualifies the original topic of a message that a consumer sends to its retry topic.
fn qualify_retry(
    service: &Service,
    request: Frame,
    topic_field: &str,
    properties_field: &str,
) -> Frame {
    let Some(group) = request.field(topic_field).strip_prefix(names::RETRY_PREFIX) else {
        return request;
    };
    let text = request.field(properties_field);
    let original = properties::pairs(text).filter(|(name, _)| *name == RETRY_TOPIC).last();
    let Some(topic) = original.and_then(|(_, topic)| full_name(service, group, topic)) else {
        return request;
    };
    let others = properties::pairs(text).filter(|(name, _)| *name != RETRY_TOPIC);
    let qualified = properties::encode(others.chain([(RETRY_TOPIC, topic.as_str())]));
    request.with_text(properties_field, &qualified)
}

/// Returns the full name of `topic` if a client of `group` has omitted its namespace.
///
/// A client without a namespace can also have a `%` in its group name. Its topic names stay
/// unchanged, because the longer name does not exist or the group consumes the shorter one.
fn full_name(service: &Service, group: &str, topic: &str) -> Option<String> {
    let qualified = names::in_namespace(names::namespace_of_group(group)?, topic);
    let is_omitted = qualified != topic
        && service.any_topic_route(&qualified).is_some()
        && !service.has_consumed(group, topic);
    is_omitted.then_some(qualified)
}

//! Handlers for the RocketMQ admin tools: `mqadmin`, the Dashboard and the Prometheus exporter.
//! They mirror RocketMQ's `AdminBrokerProcessor`.
//!
//! The tools query every broker name, including the spare names at the followers. They merge some
//! responses by key, and add up or concatenate the others, which a spare therefore leaves empty
//! ([`is_spare`]). They also send each change to every broker name, so changes must be idempotent.
//!
//! Before it handles a request, a node catches up with the leader, so that it reads every earlier
//! write from its own state. Changes are forwarded to the leader. A change either takes effect or is
//! rejected. The exceptions are values that the tools send by default;
//! `docs/reference/compatibility.md` lists them.

mod find;
mod groups;
mod lists;
mod status;
mod topics;
mod users;

use std::time::Duration;

use raftmq_proto::ids::QueueId;
use raftmq_proto::remoting::{Frame, SETTINGS_FIELD, decode_settings, route};
use raftmq_proto::route::BROKER_GROUP_HEADER;
use serde_json::{Value, json};
use tonic::{Code, Request, Response, Status};

pub(super) use self::groups::reset_notification;
use crate::codes::RemotingError;
use crate::permissions::operation_of;
use crate::request::ClientRequest;
use crate::{codes, consume};
use raftmq_admin::service::{AdminOrigin, AdminService};

/// The window over which the tools expect rates.
const MINUTE: Duration = Duration::from_secs(60);

/// Dispatches an admin request. An unknown code is rejected with `REQUEST_CODE_NOT_SUPPORTED`.
pub(super) async fn dispatch(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    if reads_state(request.code) {
        catch_up(request).await?;
    }
    if request.caller.access.request.operation.is_sensitive_read {
        groups::audit(request, raftmq_proto::raftmq::audit_event::Kind::Read).await?;
    }
    let body = match request.code {
        codes::VIEW_MESSAGE_BY_ID => return consume::view_message(request).await,
        codes::QUERY_MESSAGE => return find::query_messages(request).await,
        codes::GET_EARLIEST_MSG_STORETIME => return find::earliest_store_time(request).await,
        codes::UPDATE_AND_CREATE_TOPIC => topics::create(request).await?,
        codes::UPDATE_AND_CREATE_TOPIC_LIST => lists::create_topics(request).await?,
        codes::DELETE_TOPIC_IN_BROKER => topics::delete(request).await?,
        codes::GET_ALL_TOPIC_CONFIG => topics::configs(request).await?,
        codes::GET_SYSTEM_TOPIC_LIST_FROM_BROKER => topics::system_topics(request),
        codes::GET_TOPIC_CONFIG => topics::config(request)?,
        codes::GET_TOPIC_STATS_INFO => topics::stats(request).await?,
        codes::QUERY_TOPIC_CONSUME_BY_WHO => topics::groups(request).await?,
        codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP => groups::create(request).await?,
        codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP_LIST => lists::create_groups(request).await?,
        codes::DELETE_SUBSCRIPTION_GROUP => groups::delete(request).await?,
        codes::GET_ALL_SUBSCRIPTION_GROUP_CONFIG => groups::configs(request).await?,
        codes::GET_SUBSCRIPTION_GROUP_CONFIG => groups::config(request)?,
        codes::GET_CONSUME_STATS => groups::progress(request).await?,
        codes::QUERY_TOPICS_BY_CONSUMER => groups::topics(request)?,
        codes::INVOKE_BROKER_TO_RESET_OFFSET => groups::reset(request).await?,
        codes::CLONE_GROUP_OFFSET => groups::clone_offsets(request).await?,
        codes::QUERY_CONSUME_TIME_SPAN => groups::time_spans(request).await?,
        codes::QUERY_SUBSCRIPTION_BY_CONSUMER => groups::subscription(request).await?,
        codes::GET_CONSUMER_CONNECTION_LIST => groups::consumers(request).await?,
        codes::GET_PRODUCER_CONNECTION_LIST => groups::producers(request).await?,
        codes::GET_BROKER_RUNTIME_INFO => status::runtime(request).await?,
        codes::GET_BROKER_CONFIG => status::config(request),
        codes::GET_ALL_PRODUCER_INFO => groups::all_producers(request).await?,
        codes::VIEW_BROKER_STATS_DATA => status::rates(request).await?,
        codes::GET_BROKER_CONSUME_STATS => groups::all_progress(request).await?,
        codes::GET_CONSUMER_RUNNING_INFO => {
            return groups::forward_to_client(request, Vec::new()).await;
        }
        codes::CONSUME_MESSAGE_DIRECTLY => return groups::consume_directly(request).await,
        codes::SET_MESSAGE_REQUEST_MODE => groups::set_mode(request).await?,
        codes::AUTH_CREATE_USER => users::create(request).await?,
        codes::AUTH_UPDATE_USER => users::update(request).await?,
        codes::AUTH_DELETE_USER => users::delete(request).await?,
        codes::AUTH_GET_USER => users::get(request)?,
        codes::AUTH_LIST_USER => users::list(request),
        codes::AUTH_CREATE_ACL | codes::AUTH_UPDATE_ACL => users::put_policies(request).await?,
        codes::AUTH_DELETE_ACL => users::delete_policies(request).await?,
        codes::AUTH_GET_ACL => users::policies(request)?,
        codes::AUTH_LIST_ACL => users::all_policies(request),
        code => {
            let text = codes::unsupported_request_message(code);
            return Err(RemotingError::new(codes::REQUEST_CODE_NOT_SUPPORTED, text));
        }
    };
    Ok(request.response(codes::SUCCESS).with_body(body))
}

/// Returns whether a request may depend on the replicated state. The other requests are served
/// even without a quorum: they describe this node or one client, or are not supported.
fn reads_state(code: i32) -> bool {
    operation_of(code).is_some()
        && !matches!(code, codes::GET_BROKER_CONFIG | codes::GET_CONSUMER_RUNNING_INFO)
}

/// Waits until this node has applied every write that has been acknowledged so far.
async fn catch_up(request: &ClientRequest<'_>) -> Result<(), RemotingError> {
    Ok(request.session.service.catch_up(request.caller.deadline).await?)
}

/// Wraps an admin message in a request for the broker group `owner`, or for this group if `None`.
fn request_for<T>(owner: Option<&str>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(owner) = owner.and_then(|owner| owner.parse().ok()) {
        request.metadata_mut().insert(BROKER_GROUP_HEADER, owner);
    }
    request
}

impl From<Status> for RemotingError {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => codes::NO_PERMISSION,
            _ => codes::SYSTEM_ERROR,
        };
        Self::new(code, status.message().to_owned())
    }
}

/// Returns whether the request has reached this node under a spare name, which has no queues and no
/// traffic of its own. Few requests name their broker, so this is inferred from the route.
fn is_spare(request: &ClientRequest<'_>) -> bool {
    let config = request.service().config();
    let own_address = config.advertised_on(request.session.listener()).remoting_address();
    let is_other_node = |route| route::has_spares(&route) && route::address(&route) != own_address;
    request.field("bname") != config.broker_group
        && request.session.route().is_ok_and(is_other_node)
}

/// Returns the JSON form of a queue (`MessageQueue` in RocketMQ).
fn message_queue_json(broker_group: &str, topic: &str, queue_id: QueueId) -> Value {
    json!({ "brokerName": broker_group, "queueId": queue_id, "topic": topic })
}

/// Formats a list one item at a time, because the tree of a whole listing is many times as large as
/// its text.
fn json_list(items: impl Iterator<Item = Value>) -> String {
    join_between('[', items.map(|item| item.to_string()), ']')
}

/// Joins `items` with commas. The result has no spare capacity, which no budget would count.
fn join_between(open: char, items: impl Iterator<Item = String>, close: char) -> String {
    let mut text = String::from(open);
    for (index, item) in items.enumerate() {
        text.extend([if index == 0 { "" } else { "," }, &item]);
    }
    text.push(close);
    text.shrink_to_fit();
    text
}

/// Formats a map one entry at a time. Its keys may be JSON objects, which is not valid JSON, but is
/// the Fastjson format that the tools use.
fn object_keyed_map(entries: impl IntoIterator<Item = (Value, Value)>) -> String {
    let entries = entries.into_iter().map(|(key, value)| format!("{key}:{value}"));
    join_between('{', entries, '}')
}

/// Returns the admin service, acting with the requesting client's permissions.
fn admin_service(request: &ClientRequest<'_>) -> AdminService {
    request.replica().into_admin_service(AdminOrigin::Client(request.caller.access.clone()))
}

/// Decodes the settings that `raftmq migrate` copies from another RaftMQ cluster, unless `text` is empty.
fn copied_settings<T: prost::Message + Default>(text: &str) -> Result<Option<T>, RemotingError> {
    let malformed = || codes::bad_request(format!("{SETTINGS_FIELD} is malformed"));
    (!text.is_empty()).then(|| decode_settings(text).ok_or_else(malformed)).transpose()
}

/// Converts the result of a deletion, treating "not found" as success. The tools send the request
/// to every broker name, and only the first one finds the object.
fn ignore_not_found<T>(outcome: Result<Response<T>, Status>) -> Result<String, RemotingError> {
    match outcome {
        Err(status) if status.code() != Code::NotFound => Err(status.into()),
        _ => Ok(String::new()),
    }
}

/// Runs the admin JSON body parsers on `body`, for `raftmq_broker::fuzzing::json_body`.
#[cfg(feature = "fuzzing")]
pub(super) fn fuzz(body: &[u8]) {
    groups::fuzz(body);
    users::fuzz(body);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn map_keys_can_be_json_objects() {
        let entries = [(json!({ "a": 1 }), json!(2)), (json!({ "a": 2 }), json!(3))];
        assert_eq!(object_keyed_map(entries), r#"{{"a":1}:2,{"a":2}:3}"#);
    }
}

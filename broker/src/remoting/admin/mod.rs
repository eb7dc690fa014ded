//! What the tools of RocketMQ ask: `mqadmin`, the Dashboard, and the exporter for Prometheus.
//!
//! They ask each broker name, and join the answers: a name speaks of its own queues only. What is read comes from what this
//! node has applied; changes go to the leader.

pub(super) mod find;
mod groups;
mod status;
mod topics;
mod users;

use std::time::Duration;

use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::route::broker_name;
use raftmq_proto::route::BROKER_NAMES;
use raftmq_proto::route::ClientQueue;
use serde_json::Value;
use serde_json::json;
use tonic::Code;
use tonic::Response;
use tonic::Status;

pub(super) use self::groups::reset_notice;
use super::codes;
use super::codes::Refused;
use super::session::Session;
use crate::call::Caller;
use crate::log::clock;
use crate::node::Node;
use crate::service::operator::OperatorService;
use crate::service::operator::Source;
use crate::state;
use crate::state::Queue;
use crate::state::Topic;

/// Over which the tools want rates.
const MINUTE: Duration = Duration::from_secs(60);
/// How long this node may take to apply what the leader has.
const APPLIED_WITHIN: Duration = Duration::from_secs(2);

pub(super) async fn answer(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let asked = || Asked::of(session, request);
    let body = match request.code {
        codes::UPDATE_AND_CREATE_TOPIC => topics::create(session, caller, request).await?,
        codes::DELETE_TOPIC_IN_BROKER => topics::delete(session, caller, request).await?,
        codes::GET_ALL_TOPIC_CONFIG => topics::configs(session, &asked()?).await?,
        codes::GET_SYSTEM_TOPIC_LIST_FROM_BROKER => topics::of_system(session),
        codes::GET_TOPIC_CONFIG => topics::config(session, &asked()?, request)?,
        codes::GET_TOPIC_STATS_INFO => topics::stats(session, &asked()?, request).await?,
        codes::QUERY_TOPIC_CONSUME_BY_WHO => topics::groups(session, request)?,
        codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP => {
            groups::create(session, caller, request).await?
        }
        codes::DELETE_SUBSCRIPTION_GROUP => groups::delete(session, caller, request).await?,
        codes::GET_ALL_SUBSCRIPTION_GROUP_CONFIG => groups::configs(session).await?,
        codes::GET_SUBSCRIPTION_GROUP_CONFIG => groups::config(session, request)?,
        codes::GET_CONSUME_STATS => groups::progress(session, caller, &asked()?, request).await?,
        codes::QUERY_TOPICS_BY_CONSUMER => groups::topics(session, request)?,
        codes::INVOKE_BROKER_TO_RESET_OFFSET => {
            groups::reset(session, caller, &asked()?, request).await?
        }
        codes::GET_CONSUMER_CONNECTION_LIST => groups::consumers(session, caller, request).await?,
        codes::GET_PRODUCER_CONNECTION_LIST => groups::producers(session, caller, request).await?,
        codes::GET_BROKER_RUNTIME_INFO => status::runtime(session, caller, &asked()?).await?,
        codes::GET_BROKER_CONFIG => status::config(session, &asked()?),
        codes::GET_ALL_PRODUCER_INFO => groups::all_producers(session, caller).await?,
        codes::VIEW_BROKER_STATS_DATA => status::rates(session, caller, &asked()?, request).await?,
        codes::GET_BROKER_CONSUME_STATS => groups::all_progress(session, caller, &asked()?).await?,
        codes::GET_CONSUMER_RUNNING_INFO => {
            return groups::ask_member(session, request, Vec::new()).await;
        }
        codes::CONSUME_MESSAGE_DIRECTLY => return groups::give(session, caller, request).await,
        codes::SET_MESSAGE_REQUEST_MODE => groups::set_mode(request)?,
        codes::AUTH_CREATE_USER => users::create(session, caller, request).await?,
        codes::AUTH_UPDATE_USER => users::update(session, caller, request).await?,
        codes::AUTH_DELETE_USER => users::delete(session, caller, request).await?,
        codes::AUTH_GET_USER => users::get(session, request)?,
        codes::AUTH_LIST_USER => users::list(session, request),
        codes::AUTH_CREATE_ACL | codes::AUTH_UPDATE_ACL => {
            users::put_policies(session, caller, request).await?
        }
        codes::AUTH_DELETE_ACL => users::delete_policies(session, caller, request).await?,
        codes::AUTH_GET_ACL => users::policies(session, request)?,
        codes::AUTH_LIST_ACL => users::all_policies(session, request),
        code => {
            let text = codes::not_served(code);
            return Err(Refused::new(codes::REQUEST_CODE_NOT_SUPPORTED, text));
        }
    };
    Ok(request.response(codes::SUCCESS).with_body(body))
}

impl From<Status> for Refused {
    fn from(status: Status) -> Self {
        let code = match status.code() {
            Code::PermissionDenied | Code::Unauthenticated => codes::NO_PERMISSION,
            _ => codes::SYSTEM_ERROR,
        };
        Self::new(code, status.message().to_owned())
    }
}

/// The broker name that was asked.
#[derive(Clone)]
struct Asked {
    number: u32,
    name: String,
}

impl Asked {
    fn of(session: &Session, request: &Frame) -> Result<Self, Refused> {
        let number = session.name_of(request.text("bname"))?;
        Ok(Self { number, name: broker_name(&session.service.node.config.broker_group, number) })
    }

    /// Its share of a figure of the group: the tools add up the answers of all names.
    fn share(&self, total: u64) -> u64 {
        (total + u64::from(self.number)) / u64::from(BROKER_NAMES)
    }

    /// Its queues of a topic, by their number in the topic.
    fn queues(&self, topic: &Topic) -> impl Iterator<Item = (u32, Queue)> {
        let own =
            (0..).zip(&topic.queues).filter(|(id, _)| ClientQueue::of(*id).name == self.number);
        own.map(|(id, queue)| (id, *queue))
    }
}

/// A queue as classic clients name it.
fn queue(node: &Node, topic: &str, queue_id: u32) -> Value {
    let queue = ClientQueue::of(queue_id);
    let name = broker_name(&node.config.broker_group, queue.name);
    json!({ "brokerName": name, "queueId": queue.id, "topic": topic })
}

/// An object whose keys are objects, as these tools write and read it.
fn table(entries: impl IntoIterator<Item = (Value, Value)>) -> String {
    let entries = entries.into_iter().map(|(key, value)| format!("{key}:{value}"));
    format!("{{{}}}", Vec::from_iter(entries).join(","))
}

/// The calls of the admin port, with the permissions of this client.
fn admin(session: &Session, caller: &Caller) -> OperatorService {
    OperatorService::new(session.service.node.clone(), Source::Client(caller.access.clone()))
}

/// The answer to a request to delete something. The tools ask each broker name in turn, and only the first finds it.
fn deleted<T>(outcome: Result<Response<T>, Status>) -> Result<String, Refused> {
    match outcome {
        Err(status) if status.code() != Code::NotFound => Err(status.into()),
        _ => Ok(String::new()),
    }
}

/// When the last message before `offset` came into the queue, in milliseconds since 1970; 0 without one.
fn stored_ms(node: &Node, topic_id: u32, queue_id: u32, offset: u64) -> u64 {
    let last = offset.checked_sub(1);
    let entry =
        last.and_then(|last| state::index_entry(node.raft.store(), topic_id, queue_id, last));
    entry.map_or(0, |entry| entry.stored_ms)
}

/// How many of the messages before offset `end` came into the queue in the last `period`.
fn recent(
    node: &Node,
    topic_id: u32,
    queue_id: u32,
    queue: Queue,
    end: u64,
    period: Duration,
) -> u64 {
    let since_ms = clock::now_ms().saturating_sub(period.as_millis() as u64);
    // A queue that rests costs one look.
    if stored_ms(node, topic_id, queue_id, queue.max) < since_ms {
        return 0;
    }
    let begin = state::offset_at(node.raft.store(), topic_id, queue_id, queue, since_ms);
    end.saturating_sub(begin)
}

/// See [`crate::fuzzing::json_body`].
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn fuzz(body: &[u8]) {
    groups::fuzz(body);
    users::fuzz(body);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_of_tables_are_objects() {
        let entries = [(json!({ "a": 1 }), json!(2)), (json!({ "a": 2 }), json!(3))];
        assert_eq!(table(entries), r#"{{"a":1}:2,{"a":2}:3}"#);
    }
}

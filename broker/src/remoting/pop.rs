//! Consumers to which the broker hands messages, as it does to those of the gRPC API. RocketMQ calls this POP.
//!
//! Java clients from 5.0 on do so with `setClientRebalance(false)`: they ask for queues of their own, and are told that each of
//! them gets messages of all. So any number of members shares one queue.

use std::collections::BTreeSet;
use std::time::Duration;

use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::route::broker_name;
use raftmq_proto::route::BROKER_NAMES;
use raftmq_proto::route::broker_group_of;
use raftmq_proto::v2;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;
use tonic::Request;
use tonic::Status;
use tonic::metadata::MetadataValue;

use super::codes;
use super::codes::Refused;
use super::codes::malformed;
use super::consume::ANSWER_WITHIN;
use super::consume::SQL;
use super::consume::WAIT_MAX;
use super::consume::parse;
use super::consume::record;
use super::members;
use super::message;
use super::session::Session;
use crate::call::Caller;
use crate::call::Subject;
use crate::call::handle;
use crate::consume::Ack;
use crate::consume::ChangeInvisible;
use crate::consume::Delivered;
use crate::consume::Receive;
use crate::log::clock;
use crate::node::Node;

/// Messages of one answer.
const MESSAGES_MAX: usize = 32;
/// Clients ask for 60 s, and allow 5 s to 5 minutes.
const INVISIBLE_DEFAULT_MS: u64 = 60_000;
const INVISIBLE_MAX_MS: u64 = 12 * 3_600_000;
/// With more, Java consumers acknowledge an old message that fails, and it would be no dead letter.
const RETRIES_SHOWN_MAX: u32 = 15;
/// How long a name server may take to tell a route.
const ROUTE_WITHIN: Duration = Duration::from_millis(500);
/// What a client keeps of a delivery are texts with blanks between them. It reads the first eight.
const RECEIPT_HANDLE: usize = 8;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Assign {
    topic: String,
    consumer_group: String,
    client_id: String,
}

/// A consumer asks which queues are its own.
pub(super) async fn assign(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let Assign { topic, consumer_group, client_id } = super::json(&request.body)?;
    session.service.node.allow(&caller.access, Subject::of(&topic, &consumer_group))?;
    members::receives(session, caller, request, &client_id, &consumer_group).await?;
    let names = broker_names(session, &topic, &consumer_group).await;
    let assignments = names.into_iter().map(|name| {
        let all = json!({ "topic": topic, "brokerName": name, "queueId": -1 });
        json!({ "messageQueue": all, "mode": "POP", "attachments": null })
    });
    let body = json!({ "messageQueueAssignments": Vec::from_iter(assignments) }).to_string();
    Ok(request.response(codes::SUCCESS).with_body(body))
}

/// All that have the topic. Those of other groups of nodes are known to name servers.
async fn broker_names(session: &Session, topic: &str, consumer_group: &str) -> BTreeSet<String> {
    let node = &session.service.node;
    let mut broker_groups = BTreeSet::from([node.config.broker_group.clone()]);
    for name_server in &node.config.name_servers {
        let asked = Box::pin(ask_broker_groups(node, name_server, topic, consumer_group));
        match tokio::time::timeout(ROUTE_WITHIN, asked).await {
            Ok(Ok(others)) => {
                broker_groups.extend(others);
                break;
            }
            Ok(Err(error)) => tracing::debug!(%error, name_server, "could not get a route"),
            Err(_) => tracing::debug!(name_server, "could not get a route in time"),
        }
    }
    let names_of =
        |broker_group| (0..BROKER_NAMES).map(move |name| broker_name(broker_group, name));
    broker_groups.iter().map(String::as_str).flat_map(names_of).collect()
}

/// The groups of nodes that have the topic, as a name server knows them.
async fn ask_broker_groups(
    node: &Node,
    name_server: &str,
    topic: &str,
    consumer_group: &str,
) -> Result<Vec<String>, Status> {
    let client = node.name_server(name_server).map(MessagingServiceClient::new);
    let mut client = client.ok_or_else(|| Status::invalid_argument("the address is invalid"))?;
    let resource = |name: &str| Some(v2::Resource { name: name.to_owned(), ..Default::default() });
    let (topic, group) = (resource(topic), resource(consumer_group));
    let mut ask = Request::new(v2::QueryAssignmentRequest { topic, group, endpoints: None });
    ask.metadata_mut().insert("x-mq-client-id", MetadataValue::from_static("broker"));
    let v2::QueryAssignmentResponse { status, assignments } =
        client.query_assignment(ask).await?.into_inner();
    if assignments.is_empty() {
        return Err(Status::not_found(status.unwrap_or_default().message));
    }
    let brokers = assignments.into_iter().filter_map(|it| it.message_queue?.broker);
    Ok(brokers.map(|broker| broker_group_of(&broker.name).to_owned()).collect())
}

pub(super) async fn receive(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let number = |name| request.number(name).and_then(|number| u64::try_from(number).ok());
    let wait = Duration::from_millis(number("pollTime").unwrap_or(0)).min(WAIT_MAX);
    let invisible_ms =
        number("invisibleTime").unwrap_or(INVISIBLE_DEFAULT_MS).min(INVISIBLE_MAX_MS);
    let receive = Receive {
        topic: request.text("topic").to_owned(),
        group: request.text("consumerGroup").to_owned(),
        filter: parse(request.text("expType") == SQL, request.text("exp")).await?,
        count: number("maxMsgNums").map_or(1, |count| (count as usize).clamp(1, MESSAGES_MAX)),
        wait,
        invisible: Duration::from_millis(invisible_ms),
        renew: false,
        attempt_hash: 0,
        one_per_message_group: true,
    };
    let clients = &session.service.node.clients;
    let (client_id, group) = (&caller.client_id, &receive.group);
    if clients.is_member(client_id, group) && !clients.is_handed(client_id, group) {
        // It asked another node for its queues, and that one may have gone before the leader did.
        members::receives(session, caller, request, client_id, group).await?;
    }
    let caller = Caller { deadline: Instant::now() + wait + ANSWER_WITHIN, ..caller.clone() };
    let messages = session.service.call(&caller, &receive).await?;
    let (now_ms, mut body) = (clock::now_ms(), Vec::new());
    let broker = broker_name(
        &session.service.node.config.broker_group,
        session.name_of(request.text("bname")).unwrap_or(0),
    );
    for Delivered { placed, receipt_handle, attempt } in &messages {
        let topic_id = handle::decode(receipt_handle).map_or(0, |receipt| receipt.topic_id);
        let mut record = record(session, &receive.topic, topic_id, placed);
        let (queue_id, offset) = (record.queue_id, record.queue_offset);
        record.reconsume_times = attempt.saturating_sub(1).min(RETRIES_SHOWN_MAX) as i32;
        let info = format!(
            "{offset} {now_ms} {invisible_ms} 0 0 {broker} {queue_id} {offset} {receipt_handle}"
        );
        if !message::add_property(&mut record.properties, "POP_CK", &info) {
            // Nobody acknowledges it, so that it becomes a dead letter: from there it can be pulled.
            tracing::warn!(
                topic = receive.topic,
                offset,
                "the properties of a message leave no room for what a POP consumer needs"
            );
            continue;
        }
        record.encode(&mut body);
    }
    let code = if body.is_empty() { codes::POLLING_TIMEOUT } else { codes::SUCCESS };
    let frame = received(request.response(code), now_ms, invisible_ms)
        .with("restNum", 0)
        // Without it the client makes `POP_CK` itself.
        .with("startOffsetInfo", "0 0 0");
    Ok(frame.with_body(body))
}

fn received(frame: Frame, now_ms: u64, invisible_ms: u64) -> Frame {
    frame.with("popTime", now_ms).with("invisibleTime", invisible_ms).with("reviveQid", 0)
}

pub(super) async fn ack(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let (topic, receipt_handle) = delivery(session, request)?;
    let group = request.text("consumerGroup").to_owned();
    let ack = Ack { topic, group, receipt_handles: vec![receipt_handle] };
    for outcome in session.service.call(caller, &ack).await? {
        outcome?;
    }
    Ok(request.response(codes::SUCCESS))
}

/// A message that failed comes again after this time.
pub(super) async fn change_invisible(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<Frame, Refused> {
    let (topic, receipt_handle) = delivery(session, request)?;
    let invisible_ms = request.number("invisibleTime").and_then(|it| u64::try_from(it).ok());
    let invisible_ms = invisible_ms.unwrap_or(0).min(INVISIBLE_MAX_MS);
    let change = ChangeInvisible {
        topic,
        group: request.text("consumerGroup").to_owned(),
        receipt_handle,
        invisible: Duration::from_millis(invisible_ms),
        suspend: false,
    };
    session.service.call(caller, &change).await?;
    Ok(received(request.response(codes::SUCCESS), clock::now_ms(), invisible_ms))
}

/// Topic and receipt handle of the delivery that a request is about. Clients name the topic to which the message was sent
/// first, which may be another one.
fn delivery(session: &Session, request: &Frame) -> Result<(String, String), Refused> {
    let text = request.text("extraInfo").split(' ').nth(RECEIPT_HANDLE).unwrap_or("");
    let receipt = handle::decode(text);
    let receipt = receipt.ok_or_else(|| malformed("the extra info names no delivery"))?;
    let state = session.service.node.state.read();
    let topic = state.topics.get(&receipt.topic_id).map(|topic| topic.record.name.clone());
    Ok((topic.unwrap_or_else(|| request.text("topic").to_owned()), text.to_owned()))
}

/// See [`crate::fuzzing::json_body`].
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn fuzz(body: &[u8]) {
    let _ = super::json::<Assign>(body);
}

//! Exports and imports messages with all their fields, which no client protocol carries.

use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use raftmq_core::admission::memory::ResponsePermit;
use raftmq_core::api_types::RESERVED_PROPERTIES;
use raftmq_core::log::Record;
use raftmq_core::node::Node;
use raftmq_core::produce::{SendMessages, SendOptions};
use raftmq_core::remote::visibility::Visibility;
use raftmq_core::request::{RequestContext, operation};
use raftmq_core::service::Service;
use raftmq_proto::ids::QueueId;
use raftmq_proto::limits::{LABEL_BYTES_MAX, LITE_TOPIC_BYTES_MAX, USER_PROPERTIES_MAX};
use raftmq_proto::raftmq::MessageType;
use raftmq_proto::{ClientKey, names, raftmq as wire};
use tonic::Status;

use super::scan::{Scan, Scanned};
use super::{find_topic, invalid_argument, lite, run_blocking};
use crate::client_error::to_status;

/// The maximum number of messages in one page of an export.
const PAGE_MAX: usize = 10_000;
/// The time in which an import must store its messages. It is below the admin client's timeout.
const SEND_TIMEOUT: Duration = Duration::from_secs(8);
/// The maximum size of the fields of one import without the bodies, which grow when they are decoded.
const HEAD_BYTES_MAX: usize = 256 << 10;
/// The same for one message. It exceeds the sum of the limits on properties, their types and the envelope.
const MESSAGE_HEAD_BYTES_MAX: usize = 96 << 10;

pub async fn export(
    node: &Node,
    request: wire::ExportMessagesRequest,
    permit: Arc<ResponsePermit>,
) -> Result<wire::ExportMessagesResponse, Status> {
    let end_ms = node.to_wall(node.log_time()).get() + 1;
    let scan = wire::Scan { oldest_first: true, ..request.scan.unwrap_or_default() };
    let selection = (request.topic.as_str(), request.lite_topic.as_str(), None);
    let page = read_page(node, selection, scan, PAGE_MAX, &permit).await?;
    let is_group_topic = names::group_of_topic(&request.topic).is_some();
    // A redriven dead letter repeats a message for one consumer group, which can have chosen its content.
    let originals = page.matches.into_iter().filter(|(_, entry, _)| {
        is_group_topic || entry.recipient.is_none() || entry.requeued_index.is_none()
    });
    let messages = originals.map(|(queued, ..)| wire::ExportedMessage {
        record: queued.message.bytes().clone(),
        stored_ms: queued.stored_at.get(),
        queue_id: queued.queue_id.get(),
        offset: queued.offset.get(),
        broker_group: String::new(),
    });
    let messages = messages.collect();
    let scan = Some(page.progress);
    Ok(wire::ExportMessagesResponse { messages, scan, end_ms, ..Default::default() })
}

/// Scans a topic, or one of its lite topics or queues, for up to `count` messages.
pub(super) async fn read_page(
    node: &Node,
    (topic, lite_topic, queue_id): (&str, &str, Option<QueueId>),
    scan: wire::Scan,
    count: usize,
    permit: &Arc<ResponsePermit>,
) -> Result<Scanned, Status> {
    let scan = Scan::new(node, permit.requester(), scan, false).await?;
    let (topic_id, queues) = {
        let state = node.state.read();
        let topic = find_topic(&state, topic)?;
        (topic.id(), lite::select_queues(topic, lite_topic, queue_id)?)
    };
    let now = node.wall_time();
    let permit = permit.clone();
    run_blocking(node, move |node| {
        // The scan continues if the request is cancelled.
        let _permit = permit;
        scan.run(node, (topic_id, &queues), count, now)
    })
    .await
}

pub async fn import(
    node: &Node,
    request: wire::ImportMessagesRequest,
    caller: Visibility,
) -> Result<wire::ImportMessagesResponse, Status> {
    let wire::ImportMessagesRequest { topic, messages } = request;
    let head_bytes: usize = messages.iter().map(|message| message.head.len()).sum();
    if messages.is_empty() || head_bytes > HEAD_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "the request has {} messages with {head_bytes} bytes beside their bodies; it needs at \
             least one message, and at most {HEAD_BYTES_MAX} such bytes",
            messages.len()
        )));
    }
    let records = messages.into_iter().map(|message| to_record(node, &topic, message));
    let records = records.collect::<Result<_, _>>()?;
    let options = SendOptions {
        charges_rate_limit: true,
        has_independent_fields: true,
        ..SendOptions::default()
    };
    let send = SendMessages { options, ..SendMessages::new(topic, records, None) };
    let access = caller.access(operation::SEND_MESSAGE);
    let key = ClientKey::new(access.user.as_deref(), &format!("import@{}", access.from));
    let address = std::net::SocketAddr::new(access.from, 0).to_string();
    let context =
        RequestContext { access, ..RequestContext::new(node, key, address, SEND_TIMEOUT) };
    Service::new(node.clone()).send(&context, &send).await.map_err(|error| to_status(&error))?;
    Ok(wire::ImportMessagesResponse {})
}

/// Keeps the fields that a producer can set. A delay that is over and a transaction are not repeated.
fn to_record(node: &Node, topic: &str, imported: wire::ImportedMessage) -> Result<Record, Status> {
    let head_bytes = imported.head.len();
    let mut sent = wire::Message::decode(imported.head).map_err(invalid_argument)?;
    sent.properties.retain(|name, _| ![names::COPY_OF, names::ALREADY_APPLIED].contains(&&**name));
    let lengths = [
        ("properties", sent.properties.len(), USER_PROPERTIES_MAX + RESERVED_PROPERTIES.len()),
        (
            "bytes in lite_topic",
            sent.lite_topic.as_ref().map_or(0, String::len),
            LITE_TOPIC_BYTES_MAX,
        ),
        ("bytes in born_host", sent.born_host.len(), LABEL_BYTES_MAX),
        ("bytes beside its body", head_bytes, MESSAGE_HEAD_BYTES_MAX),
    ];
    if let Some((what, count, max)) = lengths.into_iter().find(|(_, count, max)| count > max) {
        let text = format!("the message has {count} {what}; at most {max} are allowed");
        return Err(Status::invalid_argument(text));
    }
    let deliver_at_ms = sent.deliver_at_ms.filter(|at_ms| *at_ms > node.wall_time().get());
    let types = [
        (sent.lite_topic.is_some(), MessageType::Lite),
        (deliver_at_ms.is_some(), MessageType::Delay),
        (sent.message_group.is_some(), MessageType::Fifo),
        (sent.priority.is_some(), MessageType::Priority),
    ];
    let message_type = types.into_iter().find(|(applies, _)| *applies);
    Ok(Record::new(wire::Message {
        topic: topic.to_owned(),
        message_type: message_type.map_or(MessageType::Normal, |(_, kind)| kind).into(),
        body: imported.body,
        deliver_at_ms,
        store_host: node.config.client_advertise.to_string(),
        message_id: sent.message_id,
        tag: sent.tag,
        keys: sent.keys,
        properties: sent.properties,
        message_group: sent.message_group,
        lite_topic: sent.lite_topic,
        priority: sent.priority,
        born_ms: sent.born_ms,
        born_host: sent.born_host,
        trace_context: sent.trace_context,
        flag: sent.flag,
        extension: sent.extension,
        ..Default::default()
    }))
}

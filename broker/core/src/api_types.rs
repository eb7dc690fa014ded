//! Conversions for the messages, filters and status codes of RocketMQ's gRPC API. Both the client
//! API and `admin.proto` use these types.

mod codes;

use std::time::Duration;

use md5::{Digest, Md5};
use prost_types::Timestamp;
use raftmq_filter::Filter;
use raftmq_proto::limits::TIME_MS_MAX;
use raftmq_proto::time::WallTime;
use raftmq_proto::{raftmq as wire, v2};
use raftmq_transport::Requester;

pub use self::codes::code;
use crate::consume::QueuedMessage;
use crate::error::RequestError;
use crate::log::Record;
use crate::node::Node;
use crate::request::compression;

/// The compression codecs that a message of the gRPC API can have.
pub const CODECS: &[wire::Encoding] = &[wire::Encoding::Gzip];

/// The property names that RocketMQ reserves for system use (`MessageConst.STRING_HASH_SET`).
/// Producers must not set them.
pub const RESERVED_PROPERTIES: &[&str] = &[
    "TRACE_ON",
    "MSG_REGION",
    "KEYS",
    "TAGS",
    "WAIT",
    "DELAY",
    "RETRY_TOPIC",
    "REAL_TOPIC",
    "REAL_QID",
    "TRAN_MSG",
    "PGROUP",
    "MIN_OFFSET",
    "MAX_OFFSET",
    "BUYER_ID",
    "ORIGIN_MESSAGE_ID",
    "TRANSFER_FLAG",
    "CORRECTION_FLAG",
    "MQ2_FLAG",
    "RECONSUME_TIME",
    "UNIQ_KEY",
    "MAX_RECONSUME_TIMES",
    "CONSUME_START_TIME",
    "POP_CK",
    "POP_CK_OFFSET",
    "1ST_POP_TIME",
    "TRAN_PREPARED_QUEUE_OFFSET",
    "DUP_INFO",
    "EXTEND_UNIQ_INFO",
    "INSTANCE_ID",
    "CORRELATION_ID",
    "REPLY_TO_CLIENT",
    "TTL",
    "ARRIVE_TIME",
    "PUSH_REPLY_TIME",
    "CLUSTER",
    "MSG_TYPE",
    "INNER_MULTI_QUEUE_OFFSET",
    "TIMER_DELAY_MS",
    "TIMER_DELAY_SEC",
    "TIMER_DELIVER_MS",
    "TIMER_ENQUEUE_MS",
    "TIMER_DEQUEUE_MS",
    "TIMER_ROLL_TIMES",
    "TIMER_OUT_MS",
    "TIMER_DEL_UNIQKEY",
    "TIMER_DELAY_LEVEL",
    "__BORNHOST",
    "BORN_TIMESTAMP",
    "DLQ_ORIGIN_TOPIC",
    "DLQ_ORIGIN_MESSAGE_ID",
    "__CRC32#",
];

/// Converts Unix time in milliseconds to a timestamp, capped at the latest time that clients can
/// parse.
pub fn timestamp(time_ms: u64) -> Timestamp {
    let time_ms = time_ms.min(TIME_MS_MAX);
    let nanos = (time_ms % 1000 * 1_000_000) as i32;
    Timestamp { seconds: (time_ms / 1000) as i64, nanos }
}

/// Converts a log record to a client message without a queue position. This may decompress the body,
/// so it must run in a [`compression::Conversion`], as must the functions that call it.
pub fn to_client(message: Record) -> v2::Message {
    let mut message = message.into_message();
    let encoding = match message.body_encoding() {
        wire::Encoding::Identity => v2::Encoding::Identity,
        wire::Encoding::Gzip => v2::Encoding::Gzip,
        _ => {
            // gRPC clients support only gzip. A body that fails to decompress is delivered
            // unchanged.
            message.body =
                compression::decompressed_body(&message).unwrap_or_else(|_| message.body.clone());
            v2::Encoding::Identity
        }
    };
    // Remove the reserved properties that remoting producers set.
    message.properties.retain(|name, _| !RESERVED_PROPERTIES.contains(&name.as_str()));
    // Clients verify the body against this digest.
    let digest = v2::Digest {
        r#type: v2::DigestType::Md5.into(),
        checksum: hex::encode_upper(Md5::digest(&message.body)),
    };
    let check_after =
        Some(Duration::from_millis(message.check_after_ms)).filter(|duration| !duration.is_zero());
    let system_properties = v2::SystemProperties {
        tag: message.tag,
        keys: message.keys,
        message_id: message.message_id,
        body_digest: Some(digest),
        body_encoding: encoding.into(),
        // The message type enums of the log record and of the client API use the same numeric
        // values.
        message_type: message.message_type,
        // The C# client fails if this field is missing.
        born_timestamp: Some(timestamp(message.born_ms.unwrap_or_default())),
        born_host: message.born_host,
        store_host: message.store_host,
        delivery_timestamp: message.deliver_at_ms.map(timestamp),
        message_group: message.message_group,
        trace_context: message.trace_context,
        orphaned_transaction_recovery_duration: check_after
            .and_then(|duration| prost_types::Duration::try_from(duration).ok()),
        lite_topic: message.lite_topic,
        priority: message.priority.and_then(|priority| i32::try_from(priority).ok()),
        ..Default::default()
    };
    v2::Message {
        topic: Some(v2::Resource { name: message.topic, ..Default::default() }),
        user_properties: message.properties,
        system_properties: Some(system_properties),
        body: message.body,
    }
}

/// Returns a resource for a topic or consumer group name that is already namespace-qualified.
pub fn resource(name: &str) -> v2::Resource {
    v2::Resource { name: name.to_owned(), ..Default::default() }
}

/// Converts a delayed or half message of `topic` that was stored at `stored_at` but is not in a
/// queue yet.
pub fn pending(message: Record, topic: &str, stored_at: WallTime) -> v2::Message {
    let mut message = to_client(message);
    message.system_properties.get_or_insert_default().store_timestamp =
        Some(timestamp(stored_at.get()));
    message.topic = Some(resource(topic));
    message
}

/// Converts a queued message of `topic`, including its queue position.
pub fn queued(queued: QueuedMessage, topic: &v2::Resource) -> v2::Message {
    let QueuedMessage { message, queue_id, offset, stored_at, is_dead_letter } = queued;
    let born_ms = message.born_ms.unwrap_or(stored_at.get());
    let mut message = to_client(message);
    let properties = message.system_properties.get_or_insert_default();
    properties.born_timestamp = Some(timestamp(born_ms));
    if is_dead_letter {
        properties.dead_letter_queue = Some(v2::DeadLetterQueue {
            topic: message.topic.take().unwrap_or_default().name,
            message_id: properties.message_id.clone(),
        });
    }
    properties.queue_id = queue_id.get() as i32;
    properties.queue_offset = Some(offset.get() as i64);
    properties.store_timestamp = Some(timestamp(stored_at.get()));
    message.topic = Some(topic.clone());
    message
}

/// Parses a filter expression of the client API. Without an expression, all messages match.
///
/// # Errors
/// Returns an error if the filter type is unknown or the expression is invalid.
pub async fn parse_filter(
    node: &Node,
    requester: Requester,
    expression: Option<&v2::FilterExpression>,
) -> Result<Filter, RequestError> {
    let Some(expression) = expression else { return Ok(Filter::All) };
    let filter_type = match parse_enum::<v2::FilterType>("filter type", expression.r#type)? {
        v2::FilterType::Sql => wire::FilterType::Sql,
        v2::FilterType::Tag | v2::FilterType::Unspecified => wire::FilterType::Tag,
    };
    node.workers.parse_filter(requester, filter_type, &expression.expression).await
}

/// Converts a protobuf enum value. `kind` describes the enum in the error message.
///
/// # Errors
/// Returns an error for an unknown value. The client may use a newer API version, so falling back
/// to the default would be wrong.
pub fn parse_enum<T: TryFrom<i32>>(kind: &str, number: i32) -> Result<T, RequestError> {
    T::try_from(number).map_err(|_| RequestError::Invalid(format!("unknown {kind} {number}")))
}

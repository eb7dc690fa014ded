//! Size limits for the fields of a request.
//!
//! The limits are checked on the encoded bytes, before any other processing, because a few MiB of
//! empty list entries take a hundred times as much memory once decoded.
//!
//! The `names` module and the broker validate the content of fields. The size of a whole request is
//! limited separately.

use std::collections::HashMap;
use std::sync::LazyLock;

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};
use smallvec::SmallVec;

use crate::names::{RESERVED_TOPIC_LEN_MAX, USER_LEN_MAX};
use crate::v2::Code;

/// The gRPC services whose requests are checked.
const SERVICES: [&str; 5] = [
    "apache.rocketmq.v2.MessagingService",
    "raftmq.v1.Admin",
    "raftmq.v1.Console",
    "raftmq.v1.NameServer",
    "raftmq.v1.TransactionService",
];

/// The default of the setting `message_size_max`. For a compressed body, the compressed size counts.
pub const BODY_BYTES_DEFAULT: usize = 4 << 20;
/// The highest value of that setting. A remoting response with such a body must fit in a 16 MiB frame.
pub const BODY_BYTES_MAX: usize = 12 << 20;
/// The maximum number of delay levels.
pub const DELAY_LEVELS_MAX: usize = 256;
/// The maximum number of messages in one send request.
pub const MESSAGES_MAX: usize = 1024;
/// The maximum total number of message keys in a batch. Each key costs a write to the key
/// index, and other requests wait while these writes are applied.
pub const KEYS_MAX: usize = 4096;
/// The maximum number of user properties of a message.
pub const USER_PROPERTIES_MAX: usize = 128;
/// The maximum size of a message's serialized properties in bytes, including its ID, tag and keys.
/// Remoting clients read the length as a signed 16-bit integer.
pub const PROPERTY_BYTES_MAX: usize = i16::MAX as usize;
/// The maximum length of a message group in bytes.
pub const MESSAGE_GROUP_BYTES_MAX: usize = 63;
/// The maximum length of a message ID in bytes.
pub const MESSAGE_ID_BYTES_MAX: usize = 1 << 10;
/// The maximum length in bytes of the name of a topic's deduplication property.
pub const DEDUPLICATION_NAME_BYTES_MAX: usize = 128;
/// The maximum length in bytes of the value of a topic's deduplication property.
pub const DEDUPLICATION_VALUE_BYTES_MAX: usize = 512;
/// The maximum length of a filter expression in bytes.
pub const EXPRESSION_BYTES_MAX: usize = 16 << 10;
/// The maximum length of a lite topic name in bytes.
pub const LITE_TOPIC_BYTES_MAX: usize = 64;
/// The maximum number of lite topics in one request.
pub const LITE_TOPICS_MAX: usize = 100_000;

/// The minimum length of a user's secret key in bytes, as in RocketMQ.
pub const SECRET_KEY_BYTES_MIN: usize = 6;
/// The length below which a secret key causes a warning, because one captured signature lets an
/// attacker guess the key offline.
pub const STRONG_KEY_BYTES_MIN: usize = 12;
/// The maximum length of a user's secret key in bytes.
pub const SECRET_KEY_BYTES_MAX: usize = 256;
/// The maximum number of ACL policies of a user.
pub const POLICIES_MAX: usize = 256;
/// The maximum number of administrators of a team, and of the people and groups that act as one user.
pub const PEOPLE_MAX: usize = 64;
/// The maximum length in bytes of the name of a person or of a group of people.
pub const PERSON_BYTES_MAX: usize = 256;
/// The last millisecond of the year 9999, as Unix time in milliseconds. Java clients reject an
/// entire response that contains a later timestamp.
pub const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// The maximum amount by which a received Raft term may exceed the last known term of the broker
/// group.
///
/// The limit exceeds the number of elections that can occur between two Raft messages. Without it,
/// a bit flip or an attacker could push the term so close to `u64::MAX` that no further election is
/// possible.
pub const TERM_STEP_MAX: u64 = 1 << 32;

/// The maximum length in bytes of client IDs, host names, program names, versions and similar
/// labels.
pub const LABEL_BYTES_MAX: usize = 512;
/// The maximum length in bytes of an ACL resource with its type prefix, such as `Topic:orders`.
const RESOURCE_BYTES_MAX: usize = RESERVED_TOPIC_LEN_MAX + 16;
/// The maximum length in bytes of an opaque handle that the broker issues and clients send back.
const HANDLE_BYTES_MAX: usize = 1 << 10;

/// The limits of string and bytes fields, as `(path suffix, maximum bytes, error code)`. The first
/// row whose suffix matches the field's path applies.
const BYTE_LIMITS: &[(&str, usize, Code)] = &[
    ("body", BODY_BYTES_MAX, Code::MessageBodyTooLarge),
    ("user_properties.key", PROPERTY_BYTES_MAX, Code::MessagePropertiesTooLarge),
    ("user_properties.value", PROPERTY_BYTES_MAX, Code::MessagePropertiesTooLarge),
    ("properties.value", PROPERTY_BYTES_MAX, Code::MessagePropertiesTooLarge),
    ("tag", PROPERTY_BYTES_MAX, Code::MessagePropertiesTooLarge),
    ("keys", PROPERTY_BYTES_MAX, Code::MessagePropertiesTooLarge),
    ("trace_context", PROPERTY_BYTES_MAX, Code::MessagePropertiesTooLarge),
    ("message_id", MESSAGE_ID_BYTES_MAX, Code::IllegalMessageId),
    ("message_group", MESSAGE_GROUP_BYTES_MAX, Code::IllegalMessageGroup),
    ("lite_topic", LITE_TOPIC_BYTES_MAX, Code::IllegalLiteTopic),
    ("lite_topic_set", LITE_TOPIC_BYTES_MAX, Code::IllegalLiteTopic),
    ("from_name", LITE_TOPIC_BYTES_MAX, Code::IllegalLiteTopic),
    ("transaction_id", HANDLE_BYTES_MAX, Code::InvalidTransactionId),
    ("receipt_handle", HANDLE_BYTES_MAX, Code::InvalidReceiptHandle),
    ("recall_handle", HANDLE_BYTES_MAX, Code::BadRequest),
    ("attempt_id", HANDLE_BYTES_MAX, Code::BadRequest),
    ("nonce", HANDLE_BYTES_MAX, Code::BadRequest),
    ("expression", EXPRESSION_BYTES_MAX, Code::IllegalFilterExpression),
    ("topic", RESERVED_TOPIC_LEN_MAX, Code::IllegalTopic),
    ("topic.name", RESERVED_TOPIC_LEN_MAX, Code::IllegalTopic),
    ("topic.resource_namespace", RESERVED_TOPIC_LEN_MAX, Code::IllegalTopic),
    ("topics.name", RESERVED_TOPIC_LEN_MAX, Code::IllegalTopic),
    ("topics.resource_namespace", RESERVED_TOPIC_LEN_MAX, Code::IllegalTopic),
    ("group", RESERVED_TOPIC_LEN_MAX, Code::IllegalConsumerGroup),
    ("group.name", RESERVED_TOPIC_LEN_MAX, Code::IllegalConsumerGroup),
    ("group.resource_namespace", RESERVED_TOPIC_LEN_MAX, Code::IllegalConsumerGroup),
    ("source_group", RESERVED_TOPIC_LEN_MAX, Code::IllegalConsumerGroup),
    ("addresses.host", LABEL_BYTES_MAX, Code::IllegalAccessPoint),
    ("client_properties.key", 64, Code::InvalidClientProperties),
    ("client_properties.value", 256, Code::InvalidClientProperties),
    ("body_digest.checksum", LABEL_BYTES_MAX, Code::BadRequest),
    ("born_host", LABEL_BYTES_MAX, Code::BadRequest),
    ("store_host", LABEL_BYTES_MAX, Code::BadRequest),
    ("user_agent.version", LABEL_BYTES_MAX, Code::BadRequest),
    ("user_agent.platform", LABEL_BYTES_MAX, Code::BadRequest),
    ("user_agent.hostname", LABEL_BYTES_MAX, Code::BadRequest),
    ("broker.name", LABEL_BYTES_MAX, Code::BadRequest),
    ("status.message", 64 << 10, Code::BadRequest),
    ("thread_stack_trace.thread_stack_trace", BODY_BYTES_DEFAULT, Code::BadRequest),
    // Admin requests.
    ("secret.key", SECRET_KEY_BYTES_MAX, Code::BadRequest),
    ("user", USER_LEN_MAX, Code::BadRequest),
    ("removed", RESOURCE_BYTES_MAX, Code::BadRequest),
    ("added.resource", RESOURCE_BYTES_MAX, Code::BadRequest),
    ("actions", 16, Code::BadRequest),
    ("source_ips", 64, Code::BadRequest),
    ("name", RESERVED_TOPIC_LEN_MAX, Code::BadRequest),
    ("lite_bind_topic", RESERVED_TOPIC_LEN_MAX, Code::IllegalTopic),
    ("fallback_filter", EXPRESSION_BYTES_MAX, Code::IllegalFilterExpression),
    ("deduplication_property", LABEL_BYTES_MAX, Code::BadRequest),
    ("binding.selector", EXPRESSION_BYTES_MAX, Code::IllegalFilterExpression),
    ("binding.client_id", LABEL_BYTES_MAX, Code::BadRequest),
    // The ID of an AMQP client can end with its address.
    ("client_id", 2 * LABEL_BYTES_MAX, Code::BadRequest),
    ("forget", LABEL_BYTES_MAX, Code::BadRequest),
    ("unset", LABEL_BYTES_MAX, Code::BadRequest),
    ("broker_groups", LABEL_BYTES_MAX, Code::BadRequest),
    ("targets", LABEL_BYTES_MAX, Code::BadRequest),
    ("source", LABEL_BYTES_MAX, Code::BadRequest),
    ("target", LABEL_BYTES_MAX, Code::BadRequest),
    ("moves.error", LABEL_BYTES_MAX, Code::BadRequest),
    ("pulling_groups", RESERVED_TOPIC_LEN_MAX, Code::IllegalConsumerGroup),
    ("deleted_name", RESERVED_TOPIC_LEN_MAX, Code::BadRequest),
    ("key", PROPERTY_BYTES_MAX, Code::BadRequest),
    ("value", LABEL_BYTES_MAX, Code::BadRequest),
    ("peer_address", LABEL_BYTES_MAX, Code::BadRequest),
    ("snapshot_id", LABEL_BYTES_MAX, Code::BadRequest),
    ("scan.tags", EXPRESSION_BYTES_MAX, Code::IllegalFilterExpression),
    ("scan.sql", EXPRESSION_BYTES_MAX, Code::IllegalFilterExpression),
    ("scan.body_contains", 1 << 10, Code::BadRequest),
    ("scan.original_topic", RESERVED_TOPIC_LEN_MAX, Code::IllegalTopic),
    // A cursor has about 50 bytes for each broker group.
    ("cursor", 16 << 10, Code::BadRequest),
    ("prefix", USER_LEN_MAX, Code::BadRequest),
    ("administrators", PERSON_BYTES_MAX, Code::BadRequest),
    ("people.names", PERSON_BYTES_MAX, Code::BadRequest),
    ("actor", PERSON_BYTES_MAX, Code::BadRequest),
    ("messages.head", 256 << 10, Code::MessagePropertiesTooLarge),
    // Broker group registrations with a name server.
    ("cluster", LABEL_BYTES_MAX, Code::BadRequest),
    ("broker_name", LABEL_BYTES_MAX, Code::BadRequest),
    ("client_address", LABEL_BYTES_MAX, Code::BadRequest),
    ("admin_address", LABEL_BYTES_MAX, Code::BadRequest),
    ("http_address", LABEL_BYTES_MAX, Code::BadRequest),
    ("broker_group", LABEL_BYTES_MAX, Code::BadRequest),
    ("leader_peer_address", LABEL_BYTES_MAX, Code::BadRequest),
    ("load_balancer", LABEL_BYTES_MAX, Code::BadRequest),
    ("site", LABEL_BYTES_MAX, Code::BadRequest),
    ("standby_addresses", LABEL_BYTES_MAX, Code::BadRequest),
    ("removed_topics", RESERVED_TOPIC_LEN_MAX, Code::BadRequest),
    // Console requests.
    ("search", RESERVED_TOPIC_LEN_MAX, Code::BadRequest),
    // The longest cursor is a user name with a client ID.
    ("after", USER_LEN_MAX + 1 + LABEL_BYTES_MAX, Code::BadRequest),
    ("receipt_handles", HANDLE_BYTES_MAX, Code::InvalidReceiptHandle),
];

/// The limits of repeated and map fields, as `(path suffix, maximum entries, error code)`. The
/// first matching row applies.
const ENTRY_LIMITS: &[(&str, usize, Code)] = &[
    ("messages", MESSAGES_MAX, Code::BadRequest),
    ("user_properties", USER_PROPERTIES_MAX, Code::MessagePropertiesTooLarge),
    ("keys", 1024, Code::MessagePropertiesTooLarge),
    ("client_properties", 32, Code::InvalidClientProperties),
    ("addresses", 256, Code::IllegalAccessPoint),
    ("lite_topic_set", LITE_TOPICS_MAX, Code::BadRequest),
    ("broker_groups", 1000, Code::BadRequest),
    ("targets", 1000, Code::BadRequest),
    ("moves", 1000, Code::BadRequest),
    ("pulling_groups", 100, Code::BadRequest),
    ("unset", 64, Code::BadRequest),
    ("administrators", PEOPLE_MAX, Code::BadRequest),
    ("people.names", PEOPLE_MAX, Code::BadRequest),
    // The entries of an acknowledgement request.
    ("entries", 1024, Code::BadRequest),
    ("publishing.topics", 4096, Code::BadRequest),
    // The topics in a broker group's registration. The name server also limits their total.
    ("route.topics", 250_000, Code::BadRequest),
    ("removed_topics", 10_000, Code::BadRequest),
    ("catalog_members", 1000, Code::BadRequest),
    ("listeners", crate::listener::LISTENERS_MAX, Code::BadRequest),
    ("route.members", 64, Code::BadRequest),
    ("standby_addresses", 64, Code::BadRequest),
    ("subscriptions", 4096, Code::BadRequest),
    ("customized_backoff.next", 1024, Code::BadRequest),
    ("delays_ms", 1024, Code::BadRequest),
    ("delay_levels_ms", DELAY_LEVELS_MAX, Code::BadRequest),
    ("accept_message_types", 64, Code::BadRequest),
    ("message_types", 64, Code::BadRequest),
    ("removed", POLICIES_MAX, Code::BadRequest),
    ("added", POLICIES_MAX, Code::BadRequest),
    ("actions", 16, Code::BadRequest),
    ("source_ips", 64, Code::BadRequest),
    ("receipt_handles", 1024, Code::BadRequest),
    ("acknowledgements", 64, Code::BadRequest),
    ("ranges", 1024, Code::BadRequest),
    ("offsets", 1000, Code::BadRequest),
    ("properties", USER_PROPERTIES_MAX, Code::MessagePropertiesTooLarge),
];

/// The error for a request that was rejected before it reached a service.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct RejectedRequest {
    /// The status code in the client API.
    pub code: Code,
    /// The error message. For an exceeded limit, it names the field and the limit.
    pub message: String,
}

/// The limits of a protobuf message's fields, indexed by field number.
pub(crate) struct MessageLimits(Vec<Option<FieldLimits>>);

/// The number of entries of each field, indexed by field number. Only a message type with unusually
/// high field numbers needs an allocation.
type EntryCounts = SmallVec<usize, 36>;

struct FieldLimits {
    /// The dot-separated path of the field, starting at the request.
    path: String,
    entries_max: usize,
    entries_code: Code,
    kind: FieldKind,
}

enum FieldKind {
    Number,
    Text { bytes_max: usize, code: Code },
    Message(MessageLimits),
}

/// Returns the limits for a fully qualified request type name, or `None` if the type is not
/// checked.
pub(crate) fn for_request(request: &str) -> Option<&'static MessageLimits> {
    static REQUESTS: LazyLock<HashMap<String, MessageLimits>> = LazyLock::new(request_limits);
    REQUESTS.get(request)
}

impl MessageLimits {
    /// Checks an encoded message against the limits without decoding it.
    pub(crate) fn check(&self, mut bytes: &[u8]) -> Result<(), RejectedRequest> {
        let mut entries: EntryCounts = smallvec::from_elem(0, self.0.len());
        while !bytes.is_empty() {
            let key = varint(&mut bytes)?;
            let value = match key & 7 {
                0 => varint(&mut bytes).map(|_| None)?,
                1 => take(&mut bytes, 8).map(|_| None)?,
                2 => Some(varint(&mut bytes).and_then(|length| take(&mut bytes, length))?),
                5 => take(&mut bytes, 4).map(|_| None)?,
                _ => return Err(malformed_request()),
            };
            let number = key >> 3;
            // Unknown fields need no limit, because the decoder skips them.
            let Some(field) = self.0.get(number).and_then(Option::as_ref) else { continue };
            entries[number] += match (&field.kind, value) {
                // In a packed list, each varint ends with a byte below 128.
                (FieldKind::Number, Some(packed)) => {
                    packed.iter().filter(|byte| **byte < 128).count()
                }
                _ => 1,
            };
            field.check(entries[number], value)?;
        }
        Ok(())
    }
}

impl FieldLimits {
    fn check(&self, entries: usize, value: Option<&[u8]>) -> Result<(), RejectedRequest> {
        let path = &self.path;
        let entries_max = self.entries_max;
        if entries > entries_max {
            let message = format!("{path} has more than {entries_max} entries");
            return Err(RejectedRequest { code: self.entries_code, message });
        }
        match (&self.kind, value) {
            (FieldKind::Text { bytes_max, code }, Some(text)) if text.len() > *bytes_max => {
                let length = text.len();
                let message = format!("{path} has {length} bytes; at most {bytes_max} are allowed");
                Err(RejectedRequest { code: *code, message })
            }
            (FieldKind::Message(fields), Some(message)) => fields.check(message),
            _ => Ok(()),
        }
    }
}

#[inline]
fn varint(bytes: &mut &[u8]) -> Result<usize, RejectedRequest> {
    // Most keys and lengths have one byte.
    if let Some((&byte, rest)) = bytes.split_first()
        && byte < 128
    {
        *bytes = rest;
        return Ok(byte.into());
    }
    prost::decode_length_delimiter(bytes).map_err(|_| malformed_request())
}

fn take<'a>(bytes: &mut &'a [u8], length: usize) -> Result<&'a [u8], RejectedRequest> {
    bytes.split_off(..length).ok_or_else(malformed_request)
}

fn malformed_request() -> RejectedRequest {
    RejectedRequest { code: Code::BadRequest, message: "failed to decode the request".to_owned() }
}

/// Builds the limits of all checked requests from the descriptors, keyed by request type name.
fn request_limits() -> HashMap<String, MessageLimits> {
    let files = FileDescriptorSet::decode(crate::DESCRIPTORS).unwrap_or_default().file;
    let mut messages = HashMap::new();
    for file in &files {
        for message in &file.message_type {
            add_message(&mut messages, &format!(".{}", file.package()), message);
        }
    }
    let services = files.iter().flat_map(|file| {
        file.service
            .iter()
            .map(|service| (format!("{}.{}", file.package(), service.name()), service))
    });
    let limited = services.filter(|(name, _)| SERVICES.contains(&name.as_str()));
    limited
        .flat_map(|(_, service)| &service.method)
        .map(|method| {
            let name = method.input_type();
            (name.trim_start_matches('.').to_owned(), fields(&messages, name, ""))
        })
        .collect()
}

fn add_message<'a>(
    messages: &mut HashMap<String, &'a DescriptorProto>,
    parent: &str,
    message: &'a DescriptorProto,
) {
    let name = format!("{parent}.{}", message.name());
    for nested in &message.nested_type {
        add_message(messages, &name, nested);
    }
    messages.insert(name, message);
}

fn fields(messages: &HashMap<String, &DescriptorProto>, name: &str, path: &str) -> MessageLimits {
    let mut fields = Vec::new();
    for field in messages.get(name).iter().flat_map(|message| &message.field) {
        let path = format!("{path}{}", field.name());
        let kind = match field.r#type() {
            Type::Message => {
                FieldKind::Message(self::fields(messages, field.type_name(), &format!("{path}.")))
            }
            Type::String | Type::Bytes => {
                let (bytes_max, code) = limit(BYTE_LIMITS, &path);
                FieldKind::Text { bytes_max, code }
            }
            _ => FieldKind::Number,
        };
        let (entries_max, entries_code) = match field.label() {
            Label::Repeated => limit(ENTRY_LIMITS, &path),
            // A singular field may occur only once. Decoders merge repeated occurrences, which
            // would bypass the limits of its nested fields.
            Label::Optional | Label::Required => (1, Code::BadRequest),
        };
        let number = field.number() as usize;
        fields.resize_with(fields.len().max(number + 1), || None);
        fields[number] = Some(FieldLimits { path, entries_max, entries_code, kind });
    }
    MessageLimits(fields)
}

/// Returns the limit and error code for `path`. A field without a matching row gets limit 0, which
/// fails the test `every_request_field_has_an_enforced_limit`.
fn limit(limits: &[(&str, usize, Code)], path: &str) -> (usize, Code) {
    let has_suffix = |end: &str| {
        path.strip_suffix(end).is_some_and(|before| before.is_empty() || before.ends_with('.'))
    };
    let found = limits.iter().find(|(end, ..)| has_suffix(end));
    found.map_or((0, Code::BadRequest), |(_, limit, code)| (*limit, *code))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Calls `visit` for every field of every request, with the path of field numbers that leads to
    /// it.
    fn each_field(visit: &mut impl FnMut(&str, &[usize], &FieldLimits)) {
        fn walk(
            request: &str,
            fields: &MessageLimits,
            numbers: &mut Vec<usize>,
            visit: &mut impl FnMut(&str, &[usize], &FieldLimits),
        ) {
            for (number, field) in fields.0.iter().enumerate() {
                let Some(field) = field else { continue };
                numbers.push(number);
                visit(request, numbers, field);
                if let FieldKind::Message(fields) = &field.kind {
                    walk(request, fields, numbers, visit);
                }
                numbers.pop();
            }
        }
        for (request, fields) in request_limits() {
            walk(&request, &fields, &mut Vec::new(), visit);
        }
    }

    /// Encodes a request that repeats `value` `count` times in the field at the path `numbers`.
    fn encoded(numbers: &[usize], count: usize, value: &[u8]) -> Vec<u8> {
        let (number, outer) = numbers.split_last().unwrap();
        let entry = |number: usize, value: &[u8]| {
            let mut entry = Vec::new();
            prost::encode_length_delimiter(number << 3 | 2, &mut entry).unwrap();
            prost::encode_length_delimiter(value.len(), &mut entry).unwrap();
            [&entry, value].concat()
        };
        let inner = entry(*number, value).repeat(count);
        outer.iter().rev().fold(inner, |inner, number| entry(*number, &inner))
    }

    fn check(request: &str, bytes: &[u8]) -> Result<(), RejectedRequest> {
        for_request(request).unwrap().check(bytes)
    }

    #[test]
    fn every_request_field_has_an_enforced_limit() {
        let mut count = 0;
        each_field(&mut |request, numbers, field| {
            let path = &field.path;
            assert!(field.entries_max > 0, "no limit for the entries of {path} in {request}");
            let value: &[u8] = if matches!(field.kind, FieldKind::Number) { &[0] } else { &[] };
            let empty = |count| encoded(numbers, count, value);
            assert_eq!(check(request, &empty(field.entries_max)), Ok(()), "{path}");
            let error = check(request, &empty(field.entries_max + 1)).unwrap_err();
            assert_eq!(error.code, field.entries_code, "{path}");
            assert!(error.message.starts_with(path), "{error}");
            if let FieldKind::Text { bytes_max, code } = field.kind {
                assert!(bytes_max > 0, "no limit for the bytes of {path} in {request}");
                let text = |length| encoded(numbers, 1, &vec![b'x'; length]);
                assert_eq!(check(request, &text(bytes_max)), Ok(()), "{path}");
                let error = check(request, &text(bytes_max + 1)).unwrap_err();
                assert_eq!(error.code, code, "{path}");
                assert!(error.message.contains(&format!("at most {bytes_max}")), "{error}");
            }
            count += 1;
        });
        assert!(count > 300, "only {count} fields");
    }

    #[test]
    fn high_field_number_is_checked() {
        let field = prost_types::FieldDescriptorProto { number: Some(1000), ..Default::default() };
        let message = DescriptorProto { field: vec![field], ..Default::default() };
        let limits = fields(&HashMap::from([("Request".to_owned(), &message)]), "Request", "");
        assert_eq!(limits.check(&encoded(&[1000], 1, &[0])), Ok(()));
        assert_eq!(limits.check(&encoded(&[1000], 2, &[0])).unwrap_err().code, Code::BadRequest);
    }

    #[test]
    fn client_and_admin_requests_are_checked() {
        let requests = request_limits();
        for request in ["SendMessageRequest", "TelemetryCommand", "RecallMessageRequest"] {
            assert!(requests.contains_key(&format!("apache.rocketmq.v2.{request}")), "{request}");
        }
        for request in ["CreateTopicRequest", "DeadLettersRequest", "TransferLeaderCommand"] {
            assert!(requests.contains_key(&format!("raftmq.v1.{request}")), "{request}");
        }
        // This request needs limits, because a name server decodes it before it rejects an
        // unauthenticated sender.
        assert!(requests.contains_key("raftmq.v1.RegisterRequest"));
        assert!(!requests.contains_key("raftmq.v1.VoteRequest"));
    }

    #[test]
    fn malformed_protobuf_is_rejected() {
        let send = "apache.rocketmq.v2.SendMessageRequest";
        for bytes in [&[0x0a][..], &[0x0a, 5, 1], &[0x0b], &[0xff; 12], &[0x0d, 1, 2, 3]] {
            assert_eq!(check(send, bytes), Err(malformed_request()), "{bytes:?}");
        }
        assert_eq!(check(send, &[]), Ok(()));
        // Unknown fields are accepted.
        assert_eq!(check(send, &[0x7a, 1, 0]), Ok(()));
    }
}

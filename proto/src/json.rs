//! The JSON form of a response, which the HTTP API returns and `raftmq --output json` prints.
//!
//! It is the protobuf JSON mapping, with the field names of the `.proto` files, with 64-bit integers
//! as numbers, and with the fields that have their default value. Enums are names, and bytes are
//! Base64. An `optional` field or a message that is not set is omitted.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use bytes::Bytes;
use prost::encoding;
use prost_reflect::{DescriptorPool, DynamicMessage, Kind, MessageDescriptor, SerializeOptions};
use serde::ser::{Error as _, Serialize, SerializeMap, Serializer};
use serde_json::{Value, json};

use crate::raftmq::MissingBrokerGroup;

/// The field `notice` of a response in which `executed` is false.
const PREVIEW_NOTICE: &str = "This is only a preview, and nothing was changed. To apply it, repeat \
                              it with ?execute=true (HTTP API) or --execute (command line).";

/// Returns the descriptors of all services and messages.
pub fn descriptors() -> &'static DescriptorPool {
    static POOL: LazyLock<DescriptorPool> = LazyLock::new(|| {
        DescriptorPool::decode(crate::DESCRIPTORS).expect("the embedded descriptors are valid")
    });
    &POOL
}

/// Converts the encoded `response` of the type `descriptor` to a JSON object. `missing` lists the
/// broker groups that the response headers report as missing.
///
/// # Errors
/// Fails if `response` is not a valid message of that type.
pub fn from_response(
    descriptor: MessageDescriptor,
    response: Bytes,
    missing: &[MissingBrokerGroup],
    missing_name_servers: &[String],
) -> Result<Vec<u8>, serde_json::Error> {
    let mut serializer = serde_json::Serializer::new(Vec::with_capacity(expected_bytes(&response)));
    let (rest, lists) = split_lists(&descriptor, response).map_err(serde_json::Error::custom)?;
    let mut fields = serde_json::to_value(Encoded(descriptor, rest))?;
    if !missing.is_empty() {
        let item =
            |group: &MissingBrokerGroup| json!({ "name": group.name, "reason": group.reason });
        fields["missing_broker_groups"] = missing.iter().map(item).collect();
    }
    if !missing_name_servers.is_empty() {
        fields["missing_name_servers"] = missing_name_servers.into();
    }
    if fields.get("executed") == Some(&Value::Bool(false)) {
        fields["notice"] = PREVIEW_NOTICE.into();
    }
    let mut object = serializer.serialize_map(None)?;
    for (name, value) in fields.as_object().into_iter().flatten() {
        match lists.get(name) {
            Some(items) => object.serialize_entry(name, items)?,
            None => object.serialize_entry(name, value)?,
        }
    }
    object.end()?;
    let mut text = serializer.into_inner();
    text.shrink_to_fit();
    Ok(text)
}

/// Returns the expected size in bytes of the JSON form of `response`. Base64 adds a third to each
/// message body, and the rest is for field names.
pub fn expected_bytes(response: &[u8]) -> usize {
    response.len() * 3 / 2
}

/// An encoded message that is decoded only while it is being serialized. A decoded message can be
/// fifty times as large, so the items of a listing must not all be decoded at once.
struct Encoded(MessageDescriptor, Bytes);

impl Serialize for Encoded {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let options = SerializeOptions::new()
            .stringify_64_bit_integers(false)
            .use_proto_field_name(true)
            .skip_default_fields(false);
        let message = DynamicMessage::decode(self.0.clone(), self.1.clone());
        message.map_err(serde::ser::Error::custom)?.serialize_with_options(serializer, &options)
    }
}

/// The items of repeated message fields, by the name of the field.
type Lists = BTreeMap<String, Vec<Encoded>>;

/// Removes the repeated message fields from an encoded message. Returns the rest and their items.
fn split_lists(
    message: &MessageDescriptor,
    mut encoded: Bytes,
) -> Result<(Bytes, Lists), prost::DecodeError> {
    let mut rest = Vec::new();
    let mut lists = Lists::new();
    while !encoded.is_empty() {
        let start = encoded.clone();
        let context = encoding::DecodeContext::default();
        let (number, wire_type) = encoding::decode_key(&mut encoded)?;
        if let Some(field) = message.get_field(number).filter(|field| field.is_list())
            && let Kind::Message(kind) = field.kind()
        {
            let mut item = Bytes::new();
            encoding::bytes::merge(wire_type, &mut item, &mut encoded, context)?;
            lists.entry(field.name().to_owned()).or_default().push(Encoded(kind, item));
        } else {
            encoding::skip_field(wire_type, number, &mut encoded, context)?;
            rest.extend_from_slice(&start[..start.len() - encoded.len()]);
        }
    }
    Ok((rest.into(), lists))
}

//! Codecs for the remoting protocol, the TCP protocol of RocketMQ 4 clients and the RocketMQ admin
//! tools.
//!
//! Every request and response is a [`Frame`] with a numeric code, a map of string fields and a
//! body:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | length of the rest of the frame, big-endian |
//! | 1 | header serialization: 0 for JSON, 1 for binary |
//! | 3 | header length, big-endian |
//! | … | header |
//! | … | body |
//!
//! Both peers can send requests on a connection. A response repeats the `opaque` ID of its request
//! and uses the same header serialization.
//!
//! [`codes`] lists the request and response codes. [`record`] and [`properties`] encode messages,
//! and [`route`] encodes topic routes. The broker and the name server manage the connections and
//! handle the requests.

pub mod codes;
mod compact_json;
mod fields;
mod header;
pub mod lenient_json;
pub mod properties;
pub mod record;
pub mod requester;
pub mod route;
mod stream;

use std::fmt::Display;

use bytes::{Buf, BufMut, Bytes};

pub use self::fields::Fields;
pub use self::stream::{OverBudget, read_buffered_frame, read_frame, read_frame_within};

/// The maximum size of a frame in bytes, excluding the length prefix. RocketMQ clients apply the
/// same limit.
pub const FRAME_BYTES_MAX: usize = 16 << 20;

/// The maximum size of a header in bytes. The largest field holds the message properties, up to 32
/// KiB.
const HEADER_BYTES_MAX: usize = 256 << 10;
/// The maximum number of header fields. Requests have about twenty, and each lookup is a linear
/// scan.
const FIELDS_MAX: usize = 256;
/// The maximum size in bytes of a request's language, and of the name or value of a header field.
/// The longest valid value is a recall handle, which contains a message ID.
const FIELD_BYTES_MAX: usize = 4 << 10;
/// The fields that hold properties, a message key, a filter expression or a list. Their handlers
/// apply their own limits, so only [`HEADER_BYTES_MAX`] restricts them here.
const LONG_FIELDS: [&str; 8] =
    ["properties", "i", "key", "subscription", "exp", "expression", "topicList", "value"];

/// The buffer capacity in bytes that is enough for the header of a typical send or its response.
const TYPICAL_HEADER_BYTES: usize = 512;

/// The maximum length of a response's remark in bytes. Some remarks quote client input, which stays
/// in memory if the client does not read its responses.
const REMARK_BYTES_MAX: usize = 1 << 10;

/// The flag that marks a response (bit `RemotingCommand.RPC_TYPE` in RocketMQ).
const RESPONSE_FLAG: i32 = 1;
/// The flag that marks a one-way request (bit `RemotingCommand.RPC_ONEWAY` in RocketMQ).
const ONE_WAY_FLAG: i32 = 2;
/// The version that RaftMQ servers report: the `MQVersion` ordinal of RocketMQ 5.3.0. Clients
/// reject SQL filters if the server is older than 4.1.0.
const SERVER_VERSION: i32 = 473;
/// The `MQVersion` ordinal of RocketMQ 4.9.4, the first release that accepts standard JSON in
/// routes.
const STANDARD_JSON_VERSION: i32 = 401;

/// A remoting request or response (`RemotingCommand` in RocketMQ).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Frame {
    /// The request code or response code, as listed in [`codes`].
    pub code: i32,
    /// The sender's language, such as `JAVA` (`LanguageCode` in RocketMQ).
    pub language: String,
    /// The sender's RocketMQ release, as an `MQVersion` ordinal.
    pub version: i32,
    /// The correlation ID. The requester chooses it, and the response repeats it.
    pub opaque: i32,
    flag: i32,
    /// A human-readable message, usually the reason for an error.
    pub remark: String,
    /// The header fields that are specific to the request code.
    pub fields: Fields,
    /// The payload, typically JSON or encoded messages.
    pub body: Bytes,
    serialize_type: SerializeType,
}

/// The field in which RaftMQ and `raftmq migrate` exchange all settings of a topic or consumer group, in
/// Protobuf and then Base64. A query asks for it with a header field of this name.
pub const SETTINGS_FIELD: &str = "raftmqSettings";
/// The entry of `GET_BROKER_RUNTIME_INFO` in which RaftMQ counts its delayed and half messages.
pub const PENDING_COUNT_STAT: &str = "raftmqPendingCount";

/// Returns the value of [`SETTINGS_FIELD`] for `settings`.
pub fn encode_settings(settings: &impl prost::Message) -> String {
    base64::Engine::encode(&base64::prelude::BASE64_STANDARD, settings.encode_to_vec())
}

/// Decodes the value of [`SETTINGS_FIELD`], or returns `None` if it is malformed.
pub fn decode_settings<T: prost::Message + Default>(text: &str) -> Option<T> {
    T::decode(&base64::Engine::decode(&base64::prelude::BASE64_STANDARD, text).ok()?[..]).ok()
}

/// The serialization of a header (`SerializeType` in RocketMQ).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum SerializeType {
    #[default]
    Json,
    Binary,
}

/// The error returned when bytes are not a valid remoting frame.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid remoting frame: {0}")]
pub struct FrameError(String);

/// The reason why a server rejects the header of a well-formed request.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The name or the value of a field exceeds the size limit.
    #[error("the header field {name:.64} has {bytes} bytes; at most {FIELD_BYTES_MAX} are allowed")]
    FieldTooLong {
        /// The name of the field.
        name: String,
        /// The size of the name or the value in bytes, whichever is larger.
        bytes: usize,
    },
    /// The request names this namespace in a separate field.
    #[error(
        "setNamespaceV2(\"{0}\") is not supported: use setNamespace, which adds the namespace to \
         each name"
    )]
    UnsupportedNamespace(String),
}

impl Frame {
    /// Creates a request with a JSON header and the server's version.
    pub fn request(code: i32) -> Self {
        Self { code, version: SERVER_VERSION, language: "OTHER".to_owned(), ..Self::default() }
    }

    /// Creates an empty response to this request.
    pub fn response(&self, code: i32) -> Self {
        Self {
            opaque: self.opaque,
            flag: RESPONSE_FLAG,
            serialize_type: self.serialize_type,
            ..Self::request(code)
        }
    }

    /// Creates a response to this request with a remark, which is truncated to 1 KiB.
    pub fn response_with_remark(&self, code: i32, mut remark: String) -> Self {
        remark.truncate(remark.floor_char_boundary(REMARK_BYTES_MAX));
        // The response may stay queued for a long time if the client reads slowly.
        remark.shrink_to_fit();
        Self { remark, ..self.response(code) }
    }

    /// Replaces the body.
    pub fn with_body(self, body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// Returns whether the frame is a response.
    pub fn is_response(&self) -> bool {
        self.flag & RESPONSE_FLAG != 0
    }

    /// Returns whether the frame is a one-way request, which gets no response.
    pub fn is_one_way(&self) -> bool {
        self.flag & ONE_WAY_FLAG != 0
    }

    /// Marks the request as one-way.
    pub fn one_way(mut self) -> Self {
        self.flag |= ONE_WAY_FLAG;
        self
    }

    /// Sets a header field, replacing any previous value.
    pub fn with(mut self, name: &str, value: impl Display) -> Self {
        self.fields.set(name, value);
        self
    }

    /// Like [`Self::with`], but faster for a value that needs no formatting.
    pub fn with_text(mut self, name: &str, value: &str) -> Self {
        self.fields.set_with(name, |text| text.push_str(value));
        self
    }

    /// Returns the value of a header field, or an empty string if the field is absent.
    #[inline]
    pub fn field(&self, name: &str) -> &str {
        self.fields.get(name).unwrap_or_default()
    }

    /// Returns a header field as an integer, or `None` if it is absent or not an integer.
    pub fn int_field(&self, name: &str) -> Option<i64> {
        self.field(name).parse().ok()
    }

    /// Returns a header field as an integer, or `None` if it is absent, negative or not an integer.
    pub fn unsigned_field(&self, name: &str) -> Option<u64> {
        self.int_field(name)?.try_into().ok()
    }

    /// Returns whether a header field is `true` in any case, as Java's `Boolean.parseBoolean` does.
    pub fn bool_field(&self, name: &str) -> bool {
        self.field(name).eq_ignore_ascii_case("true")
    }

    /// Returns an error if the header of a request has an oversized field or an unsupported
    /// namespace. A server must call this before it uses any field. Unlike an error of
    /// [`Self::decode`], this one can be reported in a response.
    pub fn header_error(&self) -> Option<HeaderError> {
        self.field_length_error().or_else(|| self.unsupported_namespace_error())
    }

    fn field_length_error(&self) -> Option<HeaderError> {
        if self.fields.bytes().max(self.language.len()) <= FIELD_BYTES_MAX {
            return None;
        }
        let limited = self.fields.iter().filter(|(name, _)| !LONG_FIELDS.contains(name));
        let (name, bytes) = limited
            .chain([("language", self.language.as_str())])
            .map(|(name, value)| (name, name.len().max(value.len())))
            .find(|(_, bytes)| *bytes > FIELD_BYTES_MAX)?;
        Some(HeaderError::FieldTooLong { name: name.to_owned(), bytes })
    }

    /// Returns an error if the request has a separate namespace field
    /// (`RpcRequestHeader.ns` in RocketMQ), which newer Java clients can send.
    ///
    /// The field is unsupported, and ignoring it would address the topics and groups of another
    /// namespace.
    fn unsupported_namespace_error(&self) -> Option<HeaderError> {
        let namespace = Some(self.field("ns")).filter(|namespace| !namespace.is_empty())?;
        Some(HeaderError::UnsupportedNamespace(namespace.to_owned()))
    }

    /// Returns whether the sender accepts standard JSON. Older clients expect the unquoted integer
    /// keys of Fastjson.
    pub fn accepts_standard_json(&self) -> bool {
        self.bool_field("acceptStandardJsonOnly") || self.version >= STANDARD_JSON_VERSION
    }

    /// Encodes the frame, including its length prefix.
    pub fn encode(&self) -> Bytes {
        let mut bytes = Vec::with_capacity(TYPICAL_HEADER_BYTES + self.body.len());
        self.encode_head(&mut bytes);
        bytes.put_slice(&self.body);
        bytes.into()
    }

    /// Appends the part of the encoded frame that precedes the body: the lengths and the header.
    pub fn encode_head(&self, bytes: &mut Vec<u8>) {
        let start = bytes.len();
        // This is a placeholder for the lengths, which are filled in at the end.
        bytes.put_u64(0);
        match self.serialize_type {
            SerializeType::Json => compact_json::write(self, bytes),
            SerializeType::Binary => header::write_binary(self, bytes),
        }
        let header_bytes = bytes.len() - start - 8;
        let mut lengths = &mut bytes[start..];
        lengths.put_u32((4 + header_bytes + self.body.len()) as u32);
        lengths.put_u32((self.serialize_type as u32) << 24 | header_bytes as u32);
    }

    /// Decodes a frame whose length prefix has already been removed.
    ///
    /// # Errors
    /// Returns [`FrameError`] if the header is truncated, malformed or too large, or uses an
    /// unknown serialization.
    pub fn decode(mut bytes: Bytes) -> Result<Self, FrameError> {
        if bytes.len() < 4 {
            return Err(FrameError(format!("too short ({} bytes)", bytes.len())));
        }
        let prefix = bytes.get_u32();
        let serialize_type = prefix >> 24;
        let length = (prefix & 0xff_ffff) as usize;
        if length > HEADER_BYTES_MAX {
            let text = format!("header has {length} bytes; at most {HEADER_BYTES_MAX} are allowed");
            return Err(FrameError(text));
        }
        if length > bytes.len() {
            let text = format!("header length {length} exceeds the {} bytes left", bytes.len());
            return Err(FrameError(text));
        }
        let header = bytes.split_to(length);
        let mut frame = match serialize_type {
            0 => header::from_json(&header)?,
            1 => header::from_binary(header)?,
            _ => return Err(FrameError(format!("unknown header serialization {serialize_type}"))),
        };
        frame.body = bytes;
        Ok(frame)
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    /// Corrupts one to three bytes of a valid encoding. Fully random input would be rejected at the
    /// first length field.
    pub(super) fn corrupted(valid: Bytes) -> impl Strategy<Value = Bytes> {
        let changes = proptest::collection::vec((any::<Index>(), any::<u8>()), 1..4);
        changes.prop_map(move |changes| {
            let mut bytes = valid.to_vec();
            changes.iter().for_each(|(index, byte)| *index.get_mut(&mut bytes) = *byte);
            Bytes::from(bytes)
        })
    }

    /// Encodes a sample request without its length prefix.
    fn encoded(serialize_type: SerializeType) -> Bytes {
        let request = Frame { serialize_type, remark: "r".to_owned(), ..Frame::request(105) };
        request.with("topic", "t").with("queueId", 1).encode().slice(4..)
    }

    #[test]
    fn frames_round_trip_and_responses_keep_the_serialize_type() {
        for serialize_type in [SerializeType::Json, SerializeType::Binary] {
            let request =
                Frame { serialize_type, opaque: 7, ..Frame::request(105) }.with("topic", "t");
            let mut encoded = request.encode();
            assert_eq!(encoded.get_u32() as usize, encoded.len());
            assert_eq!(Frame::decode(encoded).unwrap(), request);
            let response = request.response(17);
            assert!(
                response.is_response()
                    && response.serialize_type == serialize_type
                    && response.opaque == 7
            );
        }
    }

    #[test]
    fn decodes_a_java_client_header() {
        let header = br#"{"code":105,"extFields":{"topic":"TBW102","queueId":3,"batch":true,"none":null},"flag":0,"language":"JAVA","opaque":3,"serializeTypeCurrentRPC":"JSON","version":401}"#;
        let mut bytes = BytesMut::new();
        bytes.put_u32(header.len() as u32);
        bytes.put_slice(header);
        let frame = Frame::decode(bytes.freeze()).unwrap();
        assert_eq!((frame.code, frame.field("topic")), (105, "TBW102"));
        assert!(frame.int_field("queueId") == Some(3) && frame.bool_field("batch"));
        assert_eq!((frame.fields.get("none"), frame.fields.iter().len()), (None, 3));
        assert!(frame.accepts_standard_json() && !frame.is_one_way());
    }

    #[test]
    fn long_remarks_are_truncated() {
        let response = Frame::request(105).response_with_remark(17, "é".repeat(100_000) + "x");
        assert_eq!(response.remark, "é".repeat(REMARK_BYTES_MAX / 2));
        assert!(response.remark.capacity() < 2 * REMARK_BYTES_MAX);
    }

    #[test]
    fn header_with_too_many_fields_is_rejected() {
        for (count, is_accepted) in [(FIELDS_MAX, true), (FIELDS_MAX + 1, false)] {
            let names = (0..count).map(|number| number.to_string());
            let request = names.fold(Frame::request(1), |frame, name| frame.with(&name, ""));
            for serialize_type in [SerializeType::Json, SerializeType::Binary] {
                let request = Frame { serialize_type, ..request.clone() };
                assert_eq!(Frame::decode(request.encode().slice(4..)).is_ok(), is_accepted);
            }
        }
    }

    #[test]
    fn float_fields_do_not_expand_when_decoded() {
        let frame = header::from_json(br#"{"code":11,"extFields":{"a":5e-324,"b":1e308}}"#);
        assert_eq!(frame.unwrap().fields.bytes(), "a5e-324b1e308".len());
    }

    #[test]
    fn separate_namespace_field_is_rejected() {
        let request = Frame::request(105).with("topic", "staging%orders");
        assert_eq!(request.unsupported_namespace_error(), None);
        let error = request.with("nsd", true).with("ns", "staging").unsupported_namespace_error();
        assert!(error.is_some_and(|error| error.to_string().contains("use setNamespace")));
    }

    proptest! {
        #[test]
        fn corrupt_frames_never_panic(
            json in corrupted(encoded(SerializeType::Json)),
            binary in corrupted(encoded(SerializeType::Binary)),
        ) {
            let _ = (Frame::decode(json), Frame::decode(binary));
        }
    }
}

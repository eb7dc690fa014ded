//! The remoting protocol of RocketMQ 4: frames with a code, a few text fields and a body.
//!
//! | bytes | what |
//! |---|---|
//! | 4 | length of all that follows, big endian |
//! | 1 | form of the header: 0 JSON, 1 binary |
//! | 3 | length of the header, big endian |
//! | … | header |
//! | … | body |
//!
//! Not here: what a code means to a server (`broker`, `namesrv`), and connections.

pub mod codes;
mod fields;
mod header;
pub mod properties;
pub mod record;
pub mod route;
mod stream;

use std::fmt::Display;

use bytes::Buf;
use bytes::BufMut;
use bytes::Bytes;
use bytes::BytesMut;

pub use self::fields::Fields;
pub use self::stream::read_frame;

/// Bytes of a frame after its length: what clients accept themselves.
pub const FRAME_BYTES_MAX: usize = 16 << 20;

/// Bytes of a header. The largest field is the properties of a message, of up to 32 KiB.
const HEADER_BYTES_MAX: usize = 256 << 10;
/// Fields of a header: requests have some twenty, and each lookup goes through all.
const FIELDS_MAX: usize = 256;

/// Bytes of the reason why a request was refused. Some quote a text of the client, which would get it back whether it reads
/// its answers or not.
const REMARK_BYTES_MAX: usize = 1 << 10;

/// Set in the flag of a response.
const RESPONSE: i32 = 1;
/// Set in the flag of a request that wants none.
const ONE_WAY: i32 = 2;
/// What servers answer as their version, an index into the releases of RocketMQ: 5.3.0. Clients refuse SQL filters
/// below 4.1.0.
const SERVER_VERSION: i32 = 473;
/// The first release that reads standard JSON in routes: 4.9.4.
const STANDARD_JSON_VERSION: i32 = 401;

/// A request or a response.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Frame {
    /// What is asked for, or how it went.
    pub code: i32,
    /// Of the sender, such as `JAVA`.
    pub language: String,
    /// Of the sender: an index into the releases of RocketMQ.
    pub version: i32,
    /// Chosen by the caller, and the same in the response.
    pub opaque: i32,
    flag: i32,
    /// For people.
    pub remark: String,
    /// Everything else.
    pub fields: Fields,
    /// Often JSON, or messages.
    pub body: Bytes,
    form: Form,
}

/// How a header is written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Form {
    #[default]
    Json,
    Binary,
}

/// Why bytes are no frame.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a frame of the remoting protocol: {0}")]
pub struct FrameError(String);

impl Frame {
    /// A request, as servers send it to clients.
    pub fn request(code: i32) -> Self {
        Self { code, version: SERVER_VERSION, language: "OTHER".to_owned(), ..Self::default() }
    }

    /// The response to this request.
    pub fn response(&self, code: i32) -> Self {
        Self { opaque: self.opaque, flag: RESPONSE, form: self.form, ..Self::request(code) }
    }

    /// The response to this request when it is refused, with the reason, or the beginning of a long one.
    pub fn refusal(&self, code: i32, mut remark: String) -> Self {
        remark.truncate(remark.floor_char_boundary(REMARK_BYTES_MAX));
        // It may wait for long until the client reads it.
        remark.shrink_to_fit();
        Self { remark, ..self.response(code) }
    }

    /// Replaces the body.
    pub fn with_body(self, body: impl Into<Bytes>) -> Self {
        Self { body: body.into(), ..self }
    }

    /// Whether it answers a request of the receiver.
    pub fn is_response(&self) -> bool {
        self.flag & RESPONSE != 0
    }

    /// Whether the sender wants no response.
    pub fn is_one_way(&self) -> bool {
        self.flag & ONE_WAY != 0
    }

    /// Wants no response.
    pub fn one_way(mut self) -> Self {
        self.flag |= ONE_WAY;
        self
    }

    /// Adds a field.
    pub fn with(mut self, name: &str, value: impl Display) -> Self {
        self.fields.set(name, value);
        self
    }

    /// A field, or an empty text.
    pub fn text(&self, name: &str) -> &str {
        self.fields.get(name).unwrap_or_default()
    }

    /// A field that is a number. `None`: it is absent, or no number.
    pub fn number(&self, name: &str) -> Option<i64> {
        self.text(name).parse().ok()
    }

    /// Whether a field says `true`.
    pub fn is(&self, name: &str) -> bool {
        self.text(name) == "true"
    }

    /// Why the request cannot be served, if it has a namespace beside the names of its topics and groups: without it they
    /// would mean those of others. Newer Java clients can send it.
    pub fn foreign_namespace(&self) -> Option<String> {
        let namespace = Some(self.text("ns")).filter(|namespace| !namespace.is_empty())?;
        Some(format!(
            "setNamespaceV2(\"{namespace}\") is not supported: use setNamespace, which makes the namespace a part of each name"
        ))
    }

    /// Whether the sender reads JSON in which every key is a text.
    pub fn reads_standard_json(&self) -> bool {
        self.is("acceptStandardJsonOnly") || self.version >= STANDARD_JSON_VERSION
    }

    /// The frame with its length before it.
    pub fn encode(&self) -> Bytes {
        let header = match self.form {
            Form::Json => header::to_json(self),
            Form::Binary => header::to_binary(self),
        };
        let mut bytes = BytesMut::with_capacity(8 + header.len() + self.body.len());
        bytes.put_u32((4 + header.len() + self.body.len()) as u32);
        bytes.put_u32((self.form as u32) << 24 | header.len() as u32);
        bytes.put_slice(&header);
        bytes.put_slice(&self.body);
        bytes.freeze()
    }

    /// A frame without its length.
    ///
    /// # Errors
    /// The bytes are no frame.
    pub fn decode(mut bytes: Bytes) -> Result<Self, FrameError> {
        if bytes.len() < 4 {
            return Err(FrameError(format!("{} bytes", bytes.len())));
        }
        let mark = bytes.get_u32();
        let (form, length) = (mark >> 24, (mark & 0xff_ffff) as usize);
        if length > HEADER_BYTES_MAX {
            let text = format!("a header of {length} bytes; at most {HEADER_BYTES_MAX} are read");
            return Err(FrameError(text));
        }
        if length > bytes.len() {
            let text = format!("a header of {length} bytes in a frame of {}", bytes.len());
            return Err(FrameError(text));
        }
        let header = bytes.split_to(length);
        let mut frame = match form {
            0 => header::from_json(&header)?,
            1 => header::from_binary(header)?,
            _ => return Err(FrameError(format!("a header of form {form}"))),
        };
        frame.body = bytes;
        Ok(frame)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::Index;

    use super::*;

    /// Valid bytes, of which a few are others. Arbitrary ones are refused at the first length.
    pub(super) fn damaged(valid: Bytes) -> impl Strategy<Value = Bytes> {
        let changes = proptest::collection::vec((any::<Index>(), any::<u8>()), 1..4);
        changes.prop_map(move |changes| {
            let mut bytes = valid.to_vec();
            changes.iter().for_each(|(place, byte)| *place.get_mut(&mut bytes) = *byte);
            Bytes::from(bytes)
        })
    }

    /// Without its length.
    fn encoded(form: Form) -> Bytes {
        let request = Frame { form, remark: "r".to_owned(), ..Frame::request(105) };
        request.with("topic", "t").with("queueId", 1).encode().slice(4..)
    }

    #[test]
    fn a_frame_comes_back_in_the_form_of_the_request() {
        for form in [Form::Json, Form::Binary] {
            let request = Frame { form, opaque: 7, ..Frame::request(105) }.with("topic", "t");
            let mut encoded = request.encode();
            assert_eq!(encoded.get_u32() as usize, encoded.len());
            assert_eq!(Frame::decode(encoded).unwrap(), request);
            let response = request.response(17);
            assert!(response.is_response() && response.form == form && response.opaque == 7);
        }
    }

    #[test]
    fn headers_of_clients_are_read() {
        let header = br#"{"code":105,"extFields":{"topic":"TBW102","queueId":3,"batch":true,"none":null},"flag":0,"language":"JAVA","opaque":3,"serializeTypeCurrentRPC":"JSON","version":401}"#;
        let mut bytes = BytesMut::new();
        bytes.put_u32(header.len() as u32);
        bytes.put_slice(header);
        let frame = Frame::decode(bytes.freeze()).unwrap();
        assert_eq!((frame.code, frame.text("topic")), (105, "TBW102"));
        assert!(frame.number("queueId") == Some(3) && frame.is("batch"));
        assert_eq!((frame.fields.get("none"), frame.fields.iter().len()), (None, 3));
        assert!(frame.reads_standard_json() && !frame.is_one_way());
    }

    #[test]
    fn a_refusal_quotes_little_of_a_long_text() {
        let refused = Frame::request(105).refusal(17, "é".repeat(100_000) + "x");
        assert_eq!(refused.remark, "é".repeat(REMARK_BYTES_MAX / 2));
        assert!(refused.remark.capacity() < 2 * REMARK_BYTES_MAX);
    }

    #[test]
    fn a_header_with_too_many_fields_is_refused() {
        for (count, is_read) in [(FIELDS_MAX, true), (FIELDS_MAX + 1, false)] {
            let names = (0..count).map(|number| number.to_string());
            let request = names.fold(Frame::request(1), |frame, name| frame.with(&name, ""));
            for form in [Form::Json, Form::Binary] {
                let request = Frame { form, ..request.clone() };
                assert_eq!(Frame::decode(request.encode().slice(4..)).is_ok(), is_read);
            }
        }
    }

    #[test]
    fn a_number_takes_no_more_memory_than_was_sent() {
        let frame = header::from_json(br#"{"code":11,"extFields":{"a":5e-324,"b":1e308}}"#);
        assert_eq!(frame.unwrap().fields.bytes(), "a5e-324b1e308".len());
    }

    #[test]
    fn a_namespace_beside_the_names_is_refused() {
        let request = Frame::request(105).with("topic", "staging%orders");
        assert_eq!(request.foreign_namespace(), None);
        let refused = request.with("nsd", true).with("ns", "staging").foreign_namespace();
        assert!(refused.is_some_and(|text| text.contains("use setNamespace")));
    }

    proptest! {
        #[test]
        fn damaged_frames_never_panic(
            json in damaged(encoded(Form::Json)),
            binary in damaged(encoded(Form::Binary)),
        ) {
            let _ = (Frame::decode(json), Frame::decode(binary));
        }
    }
}

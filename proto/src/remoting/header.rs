//! The JSON and binary serializations of a remoting header.
//!
//! The JSON format mirrors `RemotingSerializable` in RocketMQ. The binary format mirrors
//! `RocketMQSerializable` and is big-endian:
//!
//! | bytes | content |
//! |---|---|
//! | 2 | code |
//! | 1 | language |
//! | 2 | version |
//! | 4 | opaque |
//! | 4 | flag |
//! | 4 + n | remark length and remark |
//! | 4 + n | total length of the fields, and the fields |
//!
//! Each field consists of a 2-byte name length, the name, a 4-byte value length and the value.

use std::borrow::Cow;
use std::fmt;

use bytes::{Buf, BufMut, Bytes, TryGetError};
use serde::de::{DeserializeSeed, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::{FIELDS_MAX, Fields, Frame, FrameError, SerializeType, compact_json, lenient_json};
use crate::limits::PROPERTY_BYTES_MAX;

/// The language names, indexed by their code in binary headers (`LanguageCode` in RocketMQ).
const LANGUAGES: [&str; 14] = [
    "JAVA", "CPP", "DOTNET", "PYTHON", "DELPHI", "ERLANG", "RUBY", "OTHER", "HTTP", "GO", "PHP",
    "OMS", "RUST", "NODE_JS",
];

/// The JSON representation of a `RemotingCommand` header. Some clients omit every value that is 0.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct JsonHeader {
    code: i32,
    language: String,
    version: i32,
    opaque: i32,
    flag: i32,
    remark: String,
    ext_fields: Fields,
}

/// A field name, which is borrowed from the input unless it contains an escape sequence.
#[derive(Deserialize)]
struct FieldName<'a>(#[serde(borrow)] Cow<'a, str>);

/// A serde visitor for the `extFields` map.
struct FieldsVisitor;

/// A serde visitor that inserts one value into the map under the given name. It converts the
/// numbers and booleans that some clients send to strings, and skips `null`.
struct FieldValueVisitor<'a>(&'a mut Fields, &'a str);

impl<'de> Deserialize<'de> for Fields {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(FieldsVisitor)
    }
}

impl<'de> Visitor<'de> for FieldsVisitor {
    type Value = Fields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Fields, A::Error> {
        let mut fields = Fields::default();
        for _ in 0..=FIELDS_MAX {
            let Some(FieldName(name)) = map.next_key()? else { return Ok(fields) };
            map.next_value_seed(FieldValueVisitor(&mut fields, &name))?;
        }
        Err(serde::de::Error::custom(too_many_fields()))
    }
}

impl FieldValueVisitor<'_> {
    fn set<E>(self, value: impl fmt::Display) -> Result<(), E> {
        self.0.set(self.1, value);
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for FieldValueVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl Visitor<'_> for FieldValueVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a string, a number or a boolean")
    }

    fn visit_str<E>(self, value: &str) -> Result<(), E> {
        self.set(value)
    }

    fn visit_u64<E>(self, value: u64) -> Result<(), E> {
        self.set(value)
    }

    fn visit_i64<E>(self, value: i64) -> Result<(), E> {
        self.set(value)
    }

    fn visit_f64<E>(self, value: f64) -> Result<(), E> {
        // `Debug` uses exponent notation. With `Display`, `5e-324` would take 326 bytes.
        self.set(format_args!("{value:?}"))
    }

    fn visit_bool<E>(self, value: bool) -> Result<(), E> {
        self.set(value)
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }
}

pub(super) fn from_json(header: &[u8]) -> Result<Frame, FrameError> {
    compact_json::read(header).map_or_else(|| from_any_json(header), Ok)
}

/// Parses a header with the generic JSON parser, which defines the valid headers and the errors.
pub(super) fn from_any_json(header: &[u8]) -> Result<Frame, FrameError> {
    let json: JsonHeader =
        lenient_json::from_slice(header).map_err(|error| FrameError(error.to_string()))?;
    Ok(Frame {
        code: json.code,
        language: json.language,
        version: json.version,
        opaque: json.opaque,
        flag: json.flag,
        remark: json.remark,
        fields: json.ext_fields,
        ..Frame::default()
    })
}

/// Appends the binary header of `frame` to `header`.
pub(super) fn write_binary(frame: &Frame, header: &mut Vec<u8>) {
    let language = LANGUAGES.iter().position(|language| *language == frame.language).unwrap_or(7);
    header.put_i16(frame.code as i16);
    header.put_u8(language as u8);
    header.put_i16(frame.version as i16);
    header.put_i32(frame.opaque);
    header.put_i32(frame.flag);
    header.put_u32(frame.remark.len() as u32);
    header.put_slice(frame.remark.as_bytes());
    let mut fields = Vec::new();
    for (name, value) in frame.fields.iter() {
        fields.put_u16(name.len() as u16);
        fields.put_slice(name.as_bytes());
        fields.put_u32(value.len() as u32);
        fields.put_slice(value.as_bytes());
    }
    header.put_u32(fields.len() as u32);
    header.put_slice(&fields);
}

pub(super) fn from_binary(mut header: Bytes) -> Result<Frame, FrameError> {
    // Request codes that exceed 16 bits are never sent in a binary header.
    let code = header.try_get_i16()?.into();
    let language = LANGUAGES.get(usize::from(header.try_get_u8()?));
    let mut frame = Frame {
        code,
        language: language.copied().unwrap_or_default().to_owned(),
        version: header.try_get_i16()?.into(),
        opaque: header.try_get_i32()?,
        flag: header.try_get_i32()?,
        remark: take_text(&mut header, 4)?,
        serialize_type: SerializeType::Binary,
        ..Frame::default()
    };
    let mut rest = take(&mut header, 4)?;
    for _ in 0..FIELDS_MAX {
        if rest.is_empty() {
            break;
        }
        let name = take_text(&mut rest, 2)?;
        frame.fields.set(&name, take_text(&mut rest, 4)?);
    }
    if rest.is_empty() { Ok(frame) } else { Err(FrameError(too_many_fields())) }
}

impl From<TryGetError> for FrameError {
    fn from(_: TryGetError) -> Self {
        Self("truncated header".to_owned())
    }
}

fn too_many_fields() -> String {
    format!("header has more than {FIELDS_MAX} fields")
}

/// Splits off a length-prefixed byte string. The prefix has `length_bytes` bytes, either 2 or 4.
fn take(bytes: &mut Bytes, length_bytes: usize) -> Result<Bytes, FrameError> {
    let length = bytes.try_get_uint(length_bytes)? as usize;
    if bytes.len() < length {
        return Err(TryGetError { requested: length, available: bytes.len() }.into());
    }
    Ok(bytes.split_to(length))
}

fn take_text(bytes: &mut Bytes, length_bytes: usize) -> Result<String, FrameError> {
    let text = take(bytes, length_bytes)?;
    // RocketMQ replaces invalid UTF-8, which can triple the size of a text.
    if text.len() > PROPERTY_BYTES_MAX && str::from_utf8(&text).is_err() {
        return Err(FrameError("header contains invalid UTF-8".to_owned()));
    }
    Ok(String::from_utf8_lossy(&text).into_owned())
}

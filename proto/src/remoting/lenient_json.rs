//! A JSON parser that accepts what RocketMQ's parser, Fastjson 1.2, accepts from clients.
//!
//! - The name of a member matches a field regardless of case and underscores.
//! - A member whose value is `null` counts as absent.
//! - Numbers and booleans may be quoted, and a number is accepted where a string is expected.
//! - Strings may contain control characters, and invalid UTF-8 is replaced.
//!
//! The parser builds no tree, which could take a hundred times the size of the text.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt::{self, Write};

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{DeserializeOwned, IntoDeserializer, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, forward_to_deserialize_any};
use serde_json::value::RawValue;
use serde_json::{Error, Result};

/// The maximum size of a text whose strings are repaired, which can make it six times as large. It
/// exceeds the header of any valid send.
const REPAIRED_BYTES_MAX: usize = 128 << 10;

/// Parses `json`. The error describes the first value that does not fit `T`.
pub fn from_slice<T: DeserializeOwned>(json: &[u8]) -> Result<T> {
    match serde_json::from_slice(json) {
        Err(_) if json.len() <= REPAIRED_BYTES_MAX => {
            T::deserialize(Lenient(serde_json::from_str(&repair_strings(json))?))
        }
        value => T::deserialize(Lenient(value?)),
    }
}

/// Replaces invalid UTF-8, and escapes the control characters in strings.
fn repair_strings(json: &[u8]) -> String {
    let mut repaired = String::new();
    let mut is_in_string = false;
    let mut is_escaped = false;
    for character in String::from_utf8_lossy(json).trim_end_matches('\0').chars() {
        is_in_string ^= character == '"' && !is_escaped;
        is_escaped = character == '\\' && !is_escaped;
        if is_in_string && character < ' ' {
            // Writing to a `String` cannot fail.
            let _ = write!(repaired, "\\u{:04x}", u32::from(character));
        } else {
            repaired.push(character);
        }
    }
    repaired
}

/// A value that is not `null`, and is parsed once its expected type is known.
struct Lenient<'a>(&'a RawValue);

impl<'de> IntoDeserializer<'de, Error> for Lenient<'de> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// Implements the methods for the types whose values may be quoted.
macro_rules! unquoted {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            serde_json::from_str::<&RawValue>(self.0.get().trim_matches('"'))?.$method(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Lenient<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        self.0.deserialize_any(visitor)
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let text = self.0.get();
        if text.parse::<i64>().is_ok() {
            visitor.visit_str(text)
        } else {
            self.deserialize_any(visitor)
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        let elements = Vec::<Option<&RawValue>>::deserialize(self.0)?;
        visitor.visit_seq(SeqDeserializer::new(elements.into_iter().flatten().map(Lenient)))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let members = self.0.deserialize_map(KnownMembers(fields))?;
        visitor.visit_map(MapDeserializer::new(members.into_iter()))
    }

    unquoted!(deserialize_bool deserialize_i32 deserialize_i64 deserialize_u32 deserialize_u64);

    forward_to_deserialize_any! {
        i8 i16 i128 u8 u16 u128 f32 f64 char str bytes byte_buf unit unit_struct tuple tuple_struct
        map enum identifier ignored_any
    }
}

/// A visitor that collects the members of an object whose names match one of the fields.
struct KnownMembers(&'static [&'static str]);

impl<'de> Visitor<'de> for KnownMembers {
    type Value = BTreeMap<&'static str, Lenient<'de>>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(
        self,
        mut map: A,
    ) -> std::result::Result<Self::Value, A::Error> {
        let mut members = BTreeMap::new();
        while let Some((name, value)) = map.next_entry::<Cow<'_, str>, Option<&RawValue>>()? {
            let name = name.replace('_', "");
            let field = self.0.iter().copied().find(|field| field.eq_ignore_ascii_case(&name));
            members.extend(field.zip(value.map(Lenient)));
        }
        Ok(members)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct Sample {
        client_id: String,
        version: i64,
        is_ordered: Option<bool>,
        children: Vec<Sample>,
    }

    #[test]
    fn variants_of_a_body_have_the_same_meaning() {
        let child = Sample { client_id: "1".into(), is_ordered: Some(true), ..Sample::default() };
        let expected = Sample { version: -7, children: vec![child], ..Sample::default() };
        for json in [
            r#"{"version":-7,"children":[{"clientId":"1","isOrdered":true}]}"#,
            r#"{"Version":-7,"CHILDREN":[{"ClientID":"1","is_ordered":true}],"other":[{}]}"#,
            r#"{"version":"-7","children":[{"clientId":1,"isOrdered":"true"}]}"#,
            "{\"clientId\":null,\"version\":-7,\n\"children\":[null,{\"clientId\":\"1\",\"isOrdered\":true}]}\0",
        ] {
            assert_eq!(from_slice::<Sample>(json.as_bytes()).unwrap(), expected, "{json}");
        }
    }

    #[test]
    fn strings_may_contain_control_characters_and_invalid_utf8() {
        let sample: Sample = from_slice(b"{\n\"clientId\":\"\\\"a\x01\xff\\\\\"\n}").unwrap();
        assert_eq!(sample.client_id, "\"a\u{1}\u{fffd}\\");
    }

    #[test]
    fn value_of_another_type_is_rejected() {
        for json in [r#"{"version":"x"}"#, r#"{"clientId":{}}"#, r#"{"children":1}"#, "null", "{"] {
            assert!(from_slice::<Sample>(json.as_bytes()).is_err(), "{json}");
        }
    }
}

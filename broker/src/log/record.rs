//! A message with the bytes that are stored.

use std::ops::Deref;

use bytes::Bytes;
use prost::DecodeError;
use prost::Message;
use raftmq_proto::raftmq as wire;
use serde::Deserialize;
use serde::Deserializer;
use serde::Serialize;
use serde::Serializer;
use serde::de::Error;

/// From this size on, a record is made so that its body is in memory once.
const LARGE_BYTES: usize = 64 << 10;
/// Keys and properties of an ordinary message, and the memory that each takes when it is decoded, however short it is.
const ENTRIES_USUAL: usize = 16;
const ENTRY_BYTES: usize = 112;

/// A message and its encoding: encoded once, by the node that the producer called, and passed on as it is.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Record {
    message: wire::Message,
    bytes: Bytes,
}

impl Record {
    pub(crate) fn new(message: wire::Message) -> Self {
        let bytes = Bytes::from(message.encode_to_vec());
        if bytes.len() < LARGE_BYTES {
            return Self { message, bytes };
        }
        // The body of `message` is a part of the request, and keeps all of it.
        Self::decode(bytes.clone()).unwrap_or(Self { message, bytes })
    }

    /// # Errors
    /// The bytes are not an encoded message.
    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let message = wire::Message::decode(bytes.clone())?;
        Ok(Self { message, bytes })
    }

    pub(crate) fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Memory that unusually many keys and properties take.
    pub(crate) fn decoded_bytes(&self) -> usize {
        (self.keys.len() + self.properties.len()).saturating_sub(ENTRIES_USUAL) * ENTRY_BYTES
    }

    /// Returns `all` one by one. Until then, those with [`Self::decoded_bytes`] keep only their encoding.
    pub(crate) fn decode_lazily<T>(
        mut all: Vec<T>,
        record: fn(&mut T) -> &mut Self,
    ) -> impl Iterator<Item = T> {
        let clear = |one: &mut T| {
            let record = record(one);
            (record.decoded_bytes() > 0).then(|| std::mem::take(&mut record.message)).is_some()
        };
        let cleared = Vec::from_iter(all.iter_mut().map(clear));
        all.into_iter().zip(cleared).map(move |(mut one, is_cleared)| {
            let record = record(&mut one);
            if is_cleared {
                // These bytes are the encoding of a message.
                record.message = wire::Message::decode(record.bytes.clone()).unwrap_or_default();
            }
            one
        })
    }

    pub(crate) fn into_message(self) -> wire::Message {
        self.message
    }
}

impl Deref for Record {
    type Target = wire::Message;

    fn deref(&self) -> &wire::Message {
        &self.message
    }
}

impl Serialize for Record {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.bytes.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Record {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::decode(Bytes::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_that_are_decoded_lazily_are_the_same() {
        let all = [0, 1000].map(|count| {
            Record::new(wire::Message { keys: vec!["k".to_owned(); count], ..Default::default() })
        });
        assert!(Record::decode_lazily(all.to_vec(), |record| record).eq(all));
    }
}

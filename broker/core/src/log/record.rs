//! A message paired with the encoding that is stored in the log.

use std::ops::Deref;

use bytes::Bytes;
use prost::{DecodeError, Message};
use raftmq_proto::raftmq as wire;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The encoded size at and above which `Record::new` makes the message body a slice of the encoding
/// instead of keeping two copies.
const LARGE_BYTES: usize = 64 << 10;
/// The number of keys and properties in a typical message.
const TYPICAL_ENTRY_COUNT: usize = 16;
/// The memory overhead of one decoded key or property, regardless of its length.
const ENTRY_BYTES: usize = 112;

/// A message and its encoding. The node that receives the send encodes the message once, and the
/// bytes are passed on unchanged.
#[derive(Clone, Debug, PartialEq)]
pub struct Record {
    /// The message is boxed because it takes about 400 bytes, and records are moved often.
    message: Box<wire::Message>,
    bytes: Bytes,
}

impl Record {
    /// Encodes `message`. A large message then shares its body with the encoding.
    pub fn new(message: wire::Message) -> Self {
        let message = Box::new(message);
        let bytes = Bytes::from(message.encode_to_vec());
        if bytes.len() < LARGE_BYTES {
            return Self { message, bytes };
        }
        // The body is a slice of the request buffer and keeps all of it alive. Decode the message
        // again, so that the body refers to `bytes` instead.
        Self::decode(bytes.clone()).unwrap_or(Self { message, bytes })
    }

    /// Decodes a record.
    ///
    /// # Errors
    /// Returns an error if `bytes` is not an encoded message.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let message = Box::<wire::Message>::decode(bytes.clone())?;
        Ok(Self { message, bytes })
    }

    /// Returns the Protobuf encoding of the message, exactly as it is stored in the log.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the extra memory used by keys and properties beyond the typical number.
    pub(crate) fn decoded_bytes(&self) -> usize {
        (self.keys.len() + self.properties.len()).saturating_sub(TYPICAL_ENTRY_COUNT) * ENTRY_BYTES
    }

    /// Iterates over `items`, each of which contains the record that `record` returns. To save
    /// memory, a record with more keys and properties than is typical drops its decoded message
    /// now, and decodes it again when it is yielded.
    pub fn decode_lazily<T>(
        mut items: Vec<T>,
        record: fn(&mut T) -> &mut Self,
    ) -> impl Iterator<Item = T> {
        let clear = |item: &mut T| {
            let record = record(item);
            (record.decoded_bytes() > 0).then(|| std::mem::take(&mut *record.message)).is_some()
        };
        let cleared: Vec<_> = items.iter_mut().map(clear).collect();
        items.into_iter().zip(cleared).map(move |(mut item, is_cleared)| {
            let record = record(&mut item);
            if is_cleared {
                // Decoding cannot fail, because the bytes are the encoding of a message.
                *record.message = wire::Message::decode(record.bytes.clone()).unwrap_or_default();
            }
            item
        })
    }

    pub(crate) fn into_message(self) -> wire::Message {
        *self.message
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
    fn lazy_decoding_yields_the_same_records() {
        let records = [0, 1000].map(|count| {
            Record::new(wire::Message { keys: vec!["k".to_owned(); count], ..Default::default() })
        });
        assert!(Record::decode_lazily(records.to_vec(), |record| record).eq(records));
    }
}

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

    /// Changes the message and encodes it again.
    pub fn update(&mut self, change: impl FnOnce(&mut wire::Message)) {
        let mut message = std::mem::take(&mut *self.message);
        change(&mut message);
        *self = Self::new(message);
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

    /// Returns the extra memory used by keys, properties and property types beyond the typical
    /// number. The envelope of a decoded record needs none, because it is a slice of the encoding.
    pub(crate) fn decoded_bytes(&self) -> usize {
        let types = self.extension.as_ref().map_or(0, |extension| extension.property_types.len());
        let entries = self.keys.len() + self.properties.len() + types;
        entries.saturating_sub(TYPICAL_ENTRY_COUNT) * ENTRY_BYTES
    }

    /// Returns the memory in bytes that the decoded and decompressed message needs in addition to
    /// [`Self::bytes`]. The index entry of the message stores this number.
    pub fn expansion_bytes(&self) -> u32 {
        self.uncompressed_bytes.saturating_add(self.decoded_bytes() as u32)
    }

    /// Returns the decoded message, and drops its encoding.
    pub fn into_message(self) -> wire::Message {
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

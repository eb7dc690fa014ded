//! The binary message formats of the remoting protocol: the records that consumers receive, and the
//! body of a batch send (`MessageDecoder` in RocketMQ).

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use bytes::{Buf, BufMut, Bytes};

/// The magic number of a record with a 1-byte topic length (`MessageDecoder.MESSAGE_MAGIC_CODE`).
const MAGIC: i32 = -626_843_481;
/// The magic number of a record with a 2-byte topic length
/// (`MessageDecoder.MESSAGE_MAGIC_CODE_V2`).
const MAGIC_LONG_TOPIC: i32 = -626_843_477;
/// The system flag for an IPv6 born host (`MessageSysFlag.BORNHOST_V6_FLAG`).
const BORN_HOST_V6: i32 = 0x10;
/// The system flag for an IPv6 store host (`MessageSysFlag.STOREHOSTADDRESS_V6_FLAG`).
const STORE_HOST_V6: i32 = 0x20;
/// The bits of the system flag that indicate compression and its algorithm.
pub const COMPRESSION_MASK: i32 = 0x701;
/// The system flags of a record whose body is a batch that consumers unpack (`MessageSysFlag.NEED_UNWRAP_FLAG`
/// and `INNER_BATCH_FLAG`). A topic with `queue.type=BatchCQ` has such records.
pub const PACKED: i32 = 0xc0;
/// The system flag for a record whose body is the whole stored message, in its Protobuf encoding. A
/// message with an extension has this form if its pull sets [`STORED_FORM_FIELD`].
pub const STORED_FORM: i32 = 1 << 30;
/// The header field with which a pull requests [`STORED_FORM`].
pub const STORED_FORM_FIELD: &str = "raftmqStoredForm";
/// The size in bytes of an offset message ID with an IPv6 address, before its hex encoding.
const ID_BYTES_MAX: usize = 28;

/// A message in the format that consumers receive (`MessageExt` in RocketMQ). A broker borrows its
/// body and its texts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record<B = Bytes, T = String> {
    /// The queue ID within the broker name.
    pub queue_id: i32,
    /// An application-defined flag, set by the producer.
    pub flag: i32,
    /// The offset of the message in its queue.
    pub queue_offset: i64,
    /// The number by which the client refers to the message in later requests. In RocketMQ, it is
    /// the commit log offset.
    pub physical_offset: i64,
    /// The compression and transaction bits (`MessageSysFlag` in RocketMQ).
    pub system_flag: i32,
    /// The creation time by the producer's clock, as Unix time in milliseconds.
    pub born_ms: i64,
    /// The address of the producer.
    pub born_host: SocketAddr,
    /// The store time, as Unix time in milliseconds.
    pub stored_ms: i64,
    /// The address of a broker that can serve the message.
    pub store_host: SocketAddr,
    /// The number of previous delivery attempts.
    pub reconsume_times: i32,
    /// RocketMQ's `preparedTransactionOffset`. RaftMQ sets it only for half messages.
    pub prepared_offset: i64,
    /// The message body, compressed if `system_flag` indicates so.
    pub body: B,
    /// The topic name, at most 255 bytes.
    pub topic: T,
    /// The properties in the encoding of [`super::properties`], at most 32,767 bytes.
    pub properties: T,
}

impl<B: AsRef<[u8]>, T: AsRef<[u8]>> Record<B, T> {
    /// Appends the encoded record to `bytes` (`MessageDecoder.encode` in RocketMQ).
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        self.encode_with(bytes, |_| ());
    }

    /// Like [`Self::encode`], with the further properties that `add_properties` appends.
    pub fn encode_with(&self, bytes: &mut Vec<u8>, add_properties: impl FnOnce(&mut Vec<u8>)) {
        let body = self.body.as_ref();
        let topic = self.topic.as_ref();
        let start = bytes.len();
        let flag_of =
            |host: SocketAddr, flag| if host.ip().to_canonical().is_ipv6() { flag } else { 0 };
        let system_flag = self.system_flag
            | flag_of(self.born_host, BORN_HOST_V6)
            | flag_of(self.store_host, STORE_HOST_V6);
        // This is a placeholder for the total size, which is filled in at the end.
        bytes.put_i32(0);
        bytes.put_i32(MAGIC);
        bytes.put_u32(crc32fast::hash(body) & 0x7fff_ffff);
        bytes.put_i32(self.queue_id);
        bytes.put_i32(self.flag);
        bytes.put_i64(self.queue_offset);
        bytes.put_i64(self.physical_offset);
        bytes.put_i32(system_flag);
        bytes.put_i64(self.born_ms);
        put_host(bytes, self.born_host);
        bytes.put_i64(self.stored_ms);
        put_host(bytes, self.store_host);
        bytes.put_i32(self.reconsume_times);
        bytes.put_i64(self.prepared_offset);
        bytes.put_i32(body.len() as i32);
        bytes.put_slice(body);
        bytes.put_u8(topic.len() as u8);
        bytes.put_slice(topic);
        bytes.put_i16(0);
        let properties = bytes.len();
        bytes.put_slice(self.properties.as_ref());
        add_properties(bytes);
        let length = (bytes.len() - properties) as i16;
        bytes[properties - 2..properties].copy_from_slice(&length.to_be_bytes());
        let size = (bytes.len() - start) as u32;
        bytes[start..start + 4].copy_from_slice(&size.to_be_bytes());
    }
}

impl Record {
    /// Decodes the records in the body of a pull response (`MessageDecoder.decodes` in RocketMQ).
    /// Returns `None` if the body is malformed.
    pub fn decode_all(mut bytes: Bytes) -> Option<Vec<Self>> {
        let mut records = Vec::new();
        while !bytes.is_empty() {
            let rest = (bytes.try_get_u32().ok()? as usize).checked_sub(4)?;
            records.push(Self::decode(take(&mut bytes, rest)?)?);
        }
        Some(records)
    }

    /// Returns whether the body is a batch of messages.
    pub fn is_packed(&self) -> bool {
        self.system_flag & PACKED == PACKED
    }

    /// Returns the messages that a consumer gets for this record (`PullAPIWrapper.processPullResult` in
    /// RocketMQ). A batch that is compressed or malformed stays packed.
    pub fn unpack(self) -> Vec<Self> {
        let is_readable = self.is_packed() && self.system_flag & 1 == 0;
        let Some(batch) = is_readable.then(|| decode_batch(self.body.clone())).flatten() else {
            return vec![self];
        };
        let system_flag = self.system_flag & !PACKED;
        let unpack = |(BatchMessage { flag, body, properties }, queue_offset)| Self {
            flag,
            body,
            properties,
            queue_offset,
            system_flag,
            topic: self.topic.clone(),
            ..self
        };
        batch.into_iter().zip(self.queue_offset..).map(unpack).collect()
    }

    /// Decodes one record whose size prefix has already been removed.
    fn decode(mut bytes: Bytes) -> Option<Self> {
        let magic = bytes.try_get_i32().ok()?;
        let _checksum = bytes.try_get_u32().ok()?;
        let queue_id = bytes.try_get_i32().ok()?;
        let flag = bytes.try_get_i32().ok()?;
        let queue_offset = bytes.try_get_i64().ok()?;
        let physical_offset = bytes.try_get_i64().ok()?;
        let system_flag = bytes.try_get_i32().ok()?;
        let born_ms = bytes.try_get_i64().ok()?;
        let born_host = get_host(&mut bytes, system_flag & BORN_HOST_V6 != 0)?;
        let stored_ms = bytes.try_get_i64().ok()?;
        let store_host = get_host(&mut bytes, system_flag & STORE_HOST_V6 != 0)?;
        let reconsume_times = bytes.try_get_i32().ok()?;
        let prepared_offset = bytes.try_get_i64().ok()?;
        let length = bytes.try_get_u32().ok()? as usize;
        let body = take(&mut bytes, length)?;
        let length = match magic {
            MAGIC => usize::from(bytes.try_get_u8().ok()?),
            MAGIC_LONG_TOPIC => usize::from(bytes.try_get_u16().ok()?),
            _ => return None,
        };
        let topic = String::from_utf8(take(&mut bytes, length)?.into()).ok()?;
        let length = usize::from(bytes.try_get_u16().ok()?);
        // RocketMQ stores any bytes, and its clients decode them in the same way.
        let properties = String::from_utf8_lossy(&take(&mut bytes, length)?).into_owned();
        Some(Self {
            queue_id,
            flag,
            queue_offset,
            physical_offset,
            system_flag: system_flag & !(BORN_HOST_V6 | STORE_HOST_V6),
            born_ms,
            born_host,
            stored_ms,
            store_host,
            reconsume_times,
            prepared_offset,
            body,
            topic,
            properties,
        })
    }
}

fn take(bytes: &mut Bytes, length: usize) -> Option<Bytes> {
    (length <= bytes.len()).then(|| bytes.split_to(length))
}

fn get_host(bytes: &mut Bytes, is_v6: bool) -> Option<SocketAddr> {
    let ip = if is_v6 {
        IpAddr::from(bytes.try_get_u128().ok()?.to_be_bytes())
    } else {
        IpAddr::from(bytes.try_get_u32().ok()?.to_be_bytes())
    };
    Some(SocketAddr::new(ip, bytes.try_get_i32().ok()? as u16))
}

/// Appends an address in canonical form. A dual-stack socket reports IPv4 peers as IPv4-mapped IPv6
/// addresses, from which Java clients would build a wrong message ID.
fn put_host(bytes: &mut impl BufMut, host: SocketAddr) {
    match host.ip().to_canonical() {
        IpAddr::V4(ip) => bytes.put_slice(&ip.octets()),
        IpAddr::V6(ip) => bytes.put_slice(&ip.octets()),
    }
    bytes.put_i32(host.port().into());
}

/// Parses `ip:port`. Returns `0.0.0.0:0` for a host name or an empty string.
pub fn parse_host(text: &str) -> SocketAddr {
    text.parse().unwrap_or(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)))
}

/// Returns the offset message ID, which is the hex encoding of a broker address and a physical
/// offset (`MessageDecoder.createMessageId` in RocketMQ).
pub fn offset_message_id(host: SocketAddr, physical_offset: i64) -> String {
    let mut id = String::new();
    push_offset_message_id(&mut id, host, physical_offset);
    id
}

/// Appends the result of [`offset_message_id`] to `text`.
pub fn push_offset_message_id(text: &mut String, host: SocketAddr, physical_offset: i64) {
    let mut bytes = [0; ID_BYTES_MAX];
    let mut rest = &mut bytes[..];
    put_host(&mut rest, host);
    rest.put_i64(physical_offset);
    let length = ID_BYTES_MAX - rest.len();
    text.reserve(2 * length);
    for byte in &bytes[..length] {
        for digit in [byte >> 4, byte & 15] {
            text.push(char::from(b"0123456789ABCDEF"[usize::from(digit)]));
        }
    }
}

/// The encoded size of an empty message in a batch, in bytes.
const BATCHED_BYTES_MIN: usize = 22;

/// One message in the body of a batch send (`MessageDecoder.encodeMessage` in RocketMQ).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchMessage {
    /// An application-defined flag, set by the producer.
    pub flag: i32,
    /// The message body.
    pub body: Bytes,
    /// The properties in the encoding of [`super::properties`].
    pub properties: String,
}

/// Encodes the body of a batch send (`MessageDecoder.encodeMessages` in RocketMQ).
pub fn encode_batch(messages: &[BatchMessage]) -> Bytes {
    let size =
        |message: &BatchMessage| BATCHED_BYTES_MIN + message.body.len() + message.properties.len();
    let mut bytes = Vec::with_capacity(messages.iter().map(size).sum());
    for message @ BatchMessage { flag, body, properties } in messages {
        bytes.put_u32(size(message) as u32);
        // Clients set the magic number and the body CRC to zero.
        bytes.put_i64(0);
        bytes.put_i32(*flag);
        bytes.put_u32(body.len() as u32);
        bytes.put_slice(body);
        bytes.put_u16(properties.len() as u16);
        bytes.put_slice(properties.as_bytes());
    }
    bytes.into()
}

/// Counts the messages that [`decode_batch`] would decode, without allocating. For a malformed
/// body, it counts the messages before the first invalid size prefix.
pub fn count_batch(mut bytes: &[u8]) -> usize {
    let mut count = 0;
    while let Some(size) = bytes.first_chunk()
        && let size @ BATCHED_BYTES_MIN.. = u32::from_be_bytes(*size) as usize
        && let Some(rest) = bytes.get(size..)
    {
        bytes = rest;
        count += 1;
    }
    count
}

/// Decodes the body of a batch send (`MessageDecoder.decodeMessages` in RocketMQ). Returns `None`
/// if the body is malformed.
pub fn decode_batch(mut bytes: Bytes) -> Option<Vec<BatchMessage>> {
    let mut messages = Vec::new();
    while !bytes.is_empty() {
        let size = bytes.try_get_u32().ok()? as usize;
        let mut message = take(&mut bytes, size.checked_sub(4)?)?;
        // Skip the magic number and the body CRC, which clients set to zero.
        let _ = message.try_get_i32().ok()?;
        let _ = message.try_get_i32().ok()?;
        let flag = message.try_get_i32().ok()?;
        let length = message.try_get_u32().ok()? as usize;
        let body = take(&mut message, length)?;
        let length = usize::from(message.try_get_u16().ok()?);
        let properties = String::from_utf8(message.get(..length)?.to_vec()).ok()?;
        messages.push(BatchMessage { flag, body, properties });
    }
    Some(messages)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::tests::corrupted;
    use super::*;

    fn record() -> Record {
        Record {
            queue_id: 1,
            flag: 0,
            queue_offset: 2,
            physical_offset: 3,
            system_flag: 0,
            born_ms: 4,
            born_host: parse_host("10.0.0.1:5"),
            stored_ms: 6,
            store_host: parse_host("[::1]:7"),
            reconsume_times: 0,
            prepared_offset: 0,
            body: Bytes::from_static(b"body"),
            topic: "t".into(),
            properties: "a\u{1}b\u{2}".into(),
        }
    }

    fn encoded() -> Bytes {
        let mut bytes = Vec::new();
        record().encode(&mut bytes);
        bytes.into()
    }

    fn batch() -> Bytes {
        let Record { flag, body, properties, .. } = record();
        encode_batch(&vec![BatchMessage { flag, body, properties }; 2])
    }

    #[test]
    fn stored_batch_is_unpacked_with_consecutive_offsets() {
        let packed = Record { system_flag: PACKED, body: batch(), ..record() };
        assert_eq!(packed.clone().unpack(), [record(), Record { queue_offset: 3, ..record() }]);
        let malformed = Record { body: batch().slice(1..), ..packed };
        assert_eq!(malformed.clone().unpack(), [malformed]);
    }

    #[test]
    fn invalid_bytes_in_a_property_are_replaced() {
        let mut bytes = encoded().to_vec();
        let value = bytes.len() - 2;
        bytes[value] = 0xff;
        assert_eq!(Record::decode_all(bytes.into()).unwrap()[0].properties, "a\u{1}\u{fffd}\u{2}");
    }

    #[test]
    fn record_round_trips_with_a_correct_size_prefix() {
        let record = record();
        let mut bytes = vec![0xff];
        record.encode(&mut bytes);
        assert_eq!(Record::decode_all(Bytes::copy_from_slice(&bytes[1..])), Some(vec![record]));
        let record = &bytes[1..];
        // An empty record with two IPv4 addresses takes 91 bytes. Add 12 for the IPv6 store host,
        // and the lengths of the body, the topic and the properties.
        assert_eq!(record.len(), 91 + 12 + 4 + 1 + 4);
        assert_eq!(record[..4], (record.len() as u32).to_be_bytes());
        assert_eq!(record[36..40], STORE_HOST_V6.to_be_bytes());
    }

    #[test]
    fn offset_message_id_encodes_address_and_physical_offset() {
        for address in ["10.0.0.1:10911", "[::ffff:10.0.0.1]:10911"] {
            assert_eq!(
                offset_message_id(parse_host(address), 255),
                "0A00000100002A9F00000000000000FF"
            );
        }
    }

    #[test]
    fn batch_round_trips() {
        let mut bytes = Vec::new();
        for body in [&b"one"[..], b"two!"] {
            bytes.put_u32(4 + 4 + 4 + 4 + 4 + body.len() as u32 + 2 + 4);
            bytes.put_slice(&[0; 12]);
            bytes.put_u32(body.len() as u32);
            bytes.put_slice(body);
            bytes.put_u16(4);
            bytes.put_slice(b"a\x01b\x02");
        }
        let messages = decode_batch(bytes.clone().into()).unwrap();
        assert_eq!(messages.len(), 2);
        assert_eq!(
            (&messages[1].body[..], messages[1].properties.as_str()),
            (&b"two!"[..], "a\u{1}b\u{2}")
        );
        assert_eq!(encode_batch(&messages), bytes);
        assert_eq!(count_batch(&bytes), 2);
        assert_eq!(count_batch(&bytes[..bytes.len() - 1]), 1);
    }

    proptest! {
        #[test]
        fn corrupt_messages_never_panic(batch in corrupted(batch()), record in corrupted(encoded())) {
            let _ = (decode_batch(batch), Record::decode_all(record));
        }
    }
}

//! Messages as bytes: as consumers get them, and in a request with several.

use std::net::IpAddr;
use std::net::Ipv4Addr;
use std::net::SocketAddr;

use bytes::Buf;
use bytes::BufMut;
use bytes::Bytes;

/// Begins a record whose topic has at most 255 bytes.
const MAGIC: i32 = -626_843_481;
/// The same, when the length of the topic has two bytes.
const MAGIC_LONG_TOPIC: i32 = -626_843_477;
/// In the system flag: the address is one of IPv6.
const BORN_HOST_V6: i32 = 0x10;
const STORE_HOST_V6: i32 = 0x20;

/// A message as consumers read it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// In the numbers of the client.
    pub queue_id: i32,
    /// Chosen by the producer.
    pub flag: i32,
    /// Its place in the queue.
    pub queue_offset: i64,
    /// Names it when the client speaks of it later.
    pub physical_offset: i64,
    /// Whether and how the body is compressed, and what part it has in a transaction.
    pub system_flag: i32,
    /// By the producer's clock, in milliseconds since 1970.
    pub born_ms: i64,
    /// Address of the producer.
    pub born_host: SocketAddr,
    /// In milliseconds since 1970.
    pub stored_ms: i64,
    /// Address of a broker.
    pub store_host: SocketAddr,
    /// How often it was tried before.
    pub reconsume_times: i32,
    /// Of a half message that its producer is asked about.
    pub prepared_offset: i64,
    /// The body.
    pub body: Bytes,
    /// At most 255 bytes.
    pub topic: String,
    /// See [`super::properties`]. At most 32,767 bytes.
    pub properties: String,
}

impl Record {
    /// Adds the record to `bytes`.
    pub fn encode(&self, bytes: &mut Vec<u8>) {
        let start = bytes.len();
        let flag_of =
            |host: SocketAddr, flag| if host.ip().to_canonical().is_ipv6() { flag } else { 0 };
        let system_flag = self.system_flag
            | flag_of(self.born_host, BORN_HOST_V6)
            | flag_of(self.store_host, STORE_HOST_V6);
        // Its size is known at the end.
        bytes.put_i32(0);
        bytes.put_i32(MAGIC);
        bytes.put_u32(crc32fast::hash(&self.body) & 0x7fff_ffff);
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
        bytes.put_i32(self.body.len() as i32);
        bytes.put_slice(&self.body);
        bytes.put_u8(self.topic.len() as u8);
        bytes.put_slice(self.topic.as_bytes());
        bytes.put_i16(self.properties.len() as i16);
        bytes.put_slice(self.properties.as_bytes());
        let size = (bytes.len() - start) as u32;
        bytes[start..start + 4].copy_from_slice(&size.to_be_bytes());
    }

    /// The records in the answer to a pull. `None`: it holds something else.
    pub fn decode_all(mut bytes: Bytes) -> Option<Vec<Self>> {
        let mut records = Vec::new();
        while !bytes.is_empty() {
            let rest = (bytes.try_get_u32().ok()? as usize).checked_sub(4)?;
            records.push(Self::decode((rest <= bytes.len()).then(|| bytes.split_to(rest))?)?);
        }
        Some(records)
    }

    /// Without its size.
    fn decode(mut bytes: Bytes) -> Option<Self> {
        let magic = bytes.try_get_i32().ok()?;
        let _checksum = bytes.try_get_u32().ok()?;
        let (queue_id, flag) = (bytes.try_get_i32().ok()?, bytes.try_get_i32().ok()?);
        let (queue_offset, physical_offset) =
            (bytes.try_get_i64().ok()?, bytes.try_get_i64().ok()?);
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
        let properties = String::from_utf8(take(&mut bytes, length)?.into()).ok()?;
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
    let ip = match is_v6 {
        true => IpAddr::from(bytes.try_get_u128().ok()?.to_be_bytes()),
        false => IpAddr::from(bytes.try_get_u32().ok()?.to_be_bytes()),
    };
    Some(SocketAddr::new(ip, bytes.try_get_i32().ok()? as u16))
}

/// A port for both families shows an address of IPv4 as one of IPv6. Java clients would make a wrong id of it.
fn put_host(bytes: &mut Vec<u8>, host: SocketAddr) {
    match host.ip().to_canonical() {
        IpAddr::V4(ip) => bytes.put_slice(&ip.octets()),
        IpAddr::V6(ip) => bytes.put_slice(&ip.octets()),
    }
    bytes.put_i32(host.port().into());
}

/// `host:port` as an address. A name, or nothing, is one that nobody has.
pub fn host(text: &str) -> SocketAddr {
    text.parse().unwrap_or(SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)))
}

/// The id of a message that names where it lies: the address of a broker, and the physical offset.
pub fn offset_id(host: SocketAddr, physical_offset: i64) -> String {
    let mut bytes = Vec::with_capacity(32);
    put_host(&mut bytes, host);
    bytes.put_i64(physical_offset);
    hex::encode_upper(bytes)
}

/// Fewest bytes of a message in a request with several.
const BATCHED_BYTES_MIN: usize = 22;

/// A message in a request with several.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Batched {
    /// Chosen by the producer.
    pub flag: i32,
    /// The body.
    pub body: Bytes,
    /// See [`super::properties`].
    pub properties: String,
}

/// The body of a request with these messages.
pub fn encode_batch(messages: &[Batched]) -> Bytes {
    let mut bytes = Vec::new();
    for Batched { flag, body, properties } in messages {
        bytes.put_u32((BATCHED_BYTES_MIN + body.len() + properties.len()) as u32);
        // The mark of a record, and a checksum, which clients leave empty.
        bytes.put_i64(0);
        bytes.put_i32(*flag);
        bytes.put_u32(body.len() as u32);
        bytes.put_slice(body);
        bytes.put_u16(properties.len() as u16);
        bytes.put_slice(properties.as_bytes());
    }
    bytes.into()
}

/// How many messages [`decode_batch`] takes out of a body, also if it then finds something else.
pub fn count_batch(mut bytes: &[u8]) -> usize {
    let mut count = 0;
    while let Some(size) = bytes.first_chunk()
        && let size @ BATCHED_BYTES_MIN.. = u32::from_be_bytes(*size) as usize
        && let Some(rest) = bytes.get(size..)
    {
        (bytes, count) = (rest, count + 1);
    }
    count
}

/// The messages in the body of a request with several. `None`: it holds something else.
pub fn decode_batch(mut bytes: Bytes) -> Option<Vec<Batched>> {
    let mut messages = Vec::new();
    while !bytes.is_empty() {
        let size = bytes.try_get_u32().ok()? as usize;
        let rest = size.checked_sub(4).filter(|rest| *rest <= bytes.len())?;
        let mut message = bytes.split_to(rest);
        // The mark of a record, and a checksum, which clients leave empty.
        let (_, _) = (message.try_get_i32().ok()?, message.try_get_i32().ok()?);
        let flag = message.try_get_i32().ok()?;
        let length = message.try_get_u32().ok()? as usize;
        let body = (length <= message.len()).then(|| message.split_to(length))?;
        let length = usize::from(message.try_get_u16().ok()?);
        let properties = message.get(..length)?;
        let properties = String::from_utf8(properties.to_vec()).ok()?;
        messages.push(Batched { flag, body, properties });
    }
    Some(messages)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::tests::damaged;
    use super::*;

    fn record() -> Record {
        Record {
            queue_id: 1,
            flag: 0,
            queue_offset: 2,
            physical_offset: 3,
            system_flag: 0,
            born_ms: 4,
            born_host: host("10.0.0.1:5"),
            stored_ms: 6,
            store_host: host("[::1]:7"),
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
        encode_batch(&vec![Batched { flag, body, properties }; 2])
    }

    #[test]
    fn a_record_has_the_size_that_it_says() {
        let record = record();
        let mut bytes = vec![0xff];
        record.encode(&mut bytes);
        assert_eq!(Record::decode_all(Bytes::copy_from_slice(&bytes[1..])), Some(vec![record]));
        let record = &bytes[1..];
        // 91 bytes with two addresses of IPv4 and everything else empty.
        assert_eq!(record.len(), 91 + 12 + 4 + 1 + 4);
        assert_eq!(record[..4], (record.len() as u32).to_be_bytes());
        assert_eq!(record[36..40], STORE_HOST_V6.to_be_bytes());
    }

    #[test]
    fn an_offset_id_names_a_broker_and_a_place() {
        for address in ["10.0.0.1:10911", "[::ffff:10.0.0.1]:10911"] {
            assert_eq!(offset_id(host(address), 255), "0A00000100002A9F00000000000000FF");
        }
    }

    #[test]
    fn a_batch_is_taken_apart() {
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
        fn damaged_messages_never_panic(batch in damaged(batch()), record in damaged(encoded())) {
            let _ = (decode_batch(batch), Record::decode_all(record));
        }
    }
}

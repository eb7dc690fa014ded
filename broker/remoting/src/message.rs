//! Converts between remoting messages and log records.
//!
//! RocketMQ stores message metadata in reserved properties (`MessageConst`). Metadata that also
//! exists in the gRPC API becomes a typed field of the log record. `WAIT` and `MSG_REGION` are
//! dropped, as is `RETRY_TOPIC` outside retries and copied dead letters. All other properties are stored unchanged.
//!
//! Consumers see the property that delayed a message or made it transactional, and keep it when
//! they send the message again. `names::ALREADY_APPLIED` keeps it from taking effect twice.

use std::net::SocketAddr;

use bytes::Bytes;
use raftmq_proto::limits::{MESSAGE_GROUP_BYTES_MAX, PROPERTY_BYTES_MAX, TIME_MS_MAX};
use raftmq_proto::raftmq::Encoding;
use raftmq_proto::remoting::{properties, record};
use raftmq_proto::view::MessageView;
use raftmq_proto::{ClientKey, names, raftmq as wire};

use smallvec::SmallVec;

use crate::send_back::delay_for_level;
use raftmq_core::consume::QueuedMessage;
use raftmq_core::produce::message::{PRODUCER_GROUP, SHARDING_KEY, message_type};
use raftmq_core::produce::{CHECK_AFTER_MAX, message};
use raftmq_raft_store::clock;

/// The compression codecs that remoting clients support.
pub(super) const CODECS: &[Encoding] = &[Encoding::Zlib, Encoding::Lz4, Encoding::Zstd];
/// The system flag for a compressed body (`MessageSysFlag.COMPRESSED_FLAG`).
const COMPRESSED: i32 = 1;
/// The bit position of the compression type in the system flag.
const COMPRESSION_SHIFT: u32 = 8;
/// The system flag for a half message (`MessageSysFlag.TRANSACTION_PREPARED_TYPE`).
const PREPARED: i32 = 4;
/// The system flag for a committed message (`MessageSysFlag.TRANSACTION_COMMIT_TYPE`).
const COMMITTED: i32 = 8;

/// The limit on the fields next to the body of a stored message, which take much more memory once
/// they are decoded. It exceeds the sum of the limits on properties, their types and the envelope.
const STORED_FIELDS_BYTES_MAX: usize = 256 << 10;

/// The property and response field without which Java clients discard the trace of a consumption or
/// a recall (`MessageConst.PROPERTY_MSG_REGION`).
pub(super) const REGION: &str = "MSG_REGION";
/// The region of a RocketMQ broker with the default configuration.
pub(super) const DEFAULT_REGION: &str = "DefaultRegion";
/// The property that names the client waiting for a reply
/// (`MessageConst.PROPERTY_MESSAGE_REPLY_TO_CLIENT`). A responder copies it from the request to the
/// reply. The broker adds the requester's user to it, so that no other user can get the reply by
/// reporting the same client ID.
pub(super) const REPLY_TO_CLIENT: &str = "REPLY_TO_CLIENT";
/// The property that names the original topic of a retry (`MessageConst.PROPERTY_RETRY_TOPIC`).
pub(super) const RETRY_TOPIC: &str = "RETRY_TOPIC";
/// The property that is `true` for a transactional message.
const TRANSACTION: &str = "TRAN_MSG";
/// The properties that delay a message: by a level, by seconds, by milliseconds, and until a Unix
/// time in milliseconds.
const DELAY_LEVEL: &str = "DELAY";
const DELAY_SEC: &str = "TIMER_DELAY_SEC";
const DELAY_MS: &str = "TIMER_DELAY_MS";
const DELIVER_MS: &str = "TIMER_DELIVER_MS";
/// The delay properties in the order of their precedence (`HookUtils` in RocketMQ).
const DELAY_PROPERTIES: [&str; 4] = [DELAY_LEVEL, DELAY_SEC, DELAY_MS, DELIVER_MS];

/// The properties that the broker adds on delivery. If the properties exceed the size limit, these
/// are dropped in this order. `ALREADY_APPLIED` follows the properties that must not appear without
/// it.
const BROKER_PROPERTIES: [&str; 11] = [
    REGION,
    "CLUSTER",
    TRANSACTION,
    DELAY_SEC,
    DELAY_MS,
    DELIVER_MS,
    names::ALREADY_APPLIED,
    "ORIGIN_MESSAGE_ID",
    "DLQ_ORIGIN_MESSAGE_ID",
    "DLQ_ORIGIN_TOPIC",
    RETRY_TOPIC,
];

/// A message as received from a producer.
pub(super) struct IncomingMessage<'a> {
    /// The cluster's delay levels.
    pub(super) delay_levels_ms: &'a [u64],
    pub(super) topic: &'a str,
    pub(super) body: Bytes,
    pub(super) properties: &'a str,
    pub(super) flag: i32,
    pub(super) system_flag: i32,
    pub(super) born_ms: Option<u64>,
    pub(super) retries: u32,
    /// Whether the message goes to a dead-letter topic, in which case any delay is ignored.
    pub(super) is_dead_letter: bool,
    /// The user to add to `REPLY_TO_CLIENT`, unless the property already names one.
    pub(super) requesting_user: Option<&'a str>,
    /// The producer's address as `host:port`.
    pub(super) born_host: &'a str,
    /// This node's address as `host:port`.
    pub(super) store_host: &'a str,
    /// The send ID that this node has assigned to the message.
    pub(super) send_id: u64,
}

/// The names and values of a sent message's properties, which borrow from the request. If a name
/// occurs several times, its last value counts.
///
/// Most properties become typed fields, so this list avoids building a map of them.
struct SentProperties<'a>(Vec<(&'a str, &'a str)>);

impl<'a> SentProperties<'a> {
    #[inline]
    fn get(&self, name: &str) -> Option<&'a str> {
        self.0.iter().rfind(|(other, _)| *other == name).map(|(_, value)| *value)
    }

    // Inlining compares the constant names without a call.
    #[inline(always)]
    fn remove(&mut self, name: &str) -> Option<&'a str> {
        let value = self.get(name)?;
        self.0.retain(|(other, _)| *other != name);
        Some(value)
    }
}

/// Converts a producer's message to its stored form.
pub(super) fn from_client(sent: IncomingMessage<'_>) -> wire::Message {
    let mut properties = SentProperties(properties::pairs(sent.properties).collect());
    let applied = properties.remove(names::ALREADY_APPLIED).unwrap_or_default();
    let applied = applied.split_once('=').unwrap_or_default();
    let is_half = take_transaction(&mut properties, &sent, applied);
    let delay = take_delay(&mut properties, applied, sent.delay_levels_ms.len());
    let delay = if is_half || sent.is_dead_letter { None } else { delay };
    let due = delay.map(|(name, number)| delivery_time(name, number, sent.delay_levels_ms));
    let mut take = |name: &str| properties.remove(name).filter(|value| !value.is_empty());
    // `RETRY_TOPIC` is honored only when a client sends a message to a retry topic itself.
    // Elsewhere it could name a topic that the client may not write to. If the message were
    // dead-lettered and then redriven (returned to its original topic), it would end up there.
    let topic = match take(RETRY_TOPIC) {
        Some(original) if sent.topic.starts_with(names::RETRY_PREFIX) => original.to_owned(),
        _ => sent.topic.to_owned(),
    };
    let keys = take("KEYS").unwrap_or_default();
    let keys = keys.split(' ').filter(|key| !key.is_empty()).map(str::to_owned).collect();
    let check_after_s = take("CHECK_IMMUNITY_TIME_IN_SECONDS").and_then(|text| text.parse().ok());
    let (deliver_at_ms, deliver_after_ms) = match due {
        None => (None, 0),
        Some(DeliveryTime::At(at_ms)) => (Some(at_ms), 0),
        // Keep the relative delay too. The broker schedules the message from the delay, because
        // this node's wall clock may be wrong.
        Some(DeliveryTime::After(after_ms)) => {
            (Some(clock::system_ms().saturating_add(after_ms)), after_ms)
        }
    };
    take("WAIT");
    take(REGION);
    // RocketMQ accepts any born time, so an invalid one is dropped rather than rejected.
    let is_valid = |time_ms: &u64| (1..=TIME_MS_MAX).contains(time_ms);
    let mut message = wire::Message {
        topic,
        message_id: take("UNIQ_KEY").map_or_else(|| generated_id(sent.send_id), str::to_owned),
        body: sent.body,
        body_encoding: encoding(sent.system_flag).into(),
        tag: take("TAGS").map(str::to_owned),
        keys,
        deliver_at_ms,
        deliver_after_ms,
        check_after_ms: check_after_s
            .map_or(0, |seconds: u64| seconds.min(CHECK_AFTER_MAX.as_secs()) * 1000),
        born_ms: sent.born_ms.filter(is_valid),
        born_host: sent.born_host.to_owned(),
        store_host: sent.store_host.to_owned(),
        retries: sent.retries,
        flag: sent.flag,
        send_id: sent.send_id,
        ..Default::default()
    };
    // The sharding key becomes the message group, which orders messages for gRPC consumers. In the
    // gRPC API, delayed and transactional messages cannot have one.
    let is_message_group = |text: &str| text.len() <= MESSAGE_GROUP_BYTES_MAX && !is_half;
    if deliver_at_ms.is_none() && properties.get(SHARDING_KEY).is_some_and(is_message_group) {
        message.message_group = properties.remove(SHARDING_KEY).map(str::to_owned);
    }
    for (name, value) in properties.0 {
        message.properties.insert(name.to_owned(), value.to_owned());
    }
    if sent.requesting_user.is_some()
        && let Some(requester) = message.properties.get_mut(REPLY_TO_CLIENT)
        && ClientKey::user_of(requester).is_none()
    {
        *requester = ClientKey::new(sent.requesting_user, requester).to_string();
    }
    if let Some((name, number)) = delay.filter(|(name, _)| *name != DELIVER_MS) {
        // The typed fields do not record how the producer specified a relative delay.
        message.properties.insert(name.to_owned(), number.to_string());
    }
    message.set_message_type(message_type(&message, is_half));
    message
}

/// Returns the ID of a message without `UNIQ_KEY`. RocketMQ's tools decode such an ID as 32 hexadecimal digits.
fn generated_id(send_id: u64) -> String {
    format!("{:016X}{send_id:016X}", clock::system_ms())
}

/// Converts a record of `SEND_COPIES` to `topic`, or returns `None` if it is malformed.
pub(super) fn from_copy(
    sent: &record::Record,
    topic: &str,
    store_host: &str,
    send_id: u64,
) -> Option<wire::Message> {
    let mut copy = if sent.system_flag & record::STORED_FORM != 0 {
        from_stored_form(sent, topic, store_host)?
    } else {
        from_client(IncomingMessage {
            // The source has applied each delay, so a level that is left means none.
            delay_levels_ms: &[0],
            topic,
            body: sent.body.clone(),
            properties: &sent.properties,
            flag: sent.flag,
            system_flag: sent.system_flag & record::COMPRESSION_MASK,
            born_ms: u64::try_from(sent.born_ms).ok(),
            retries: u32::try_from(sent.reconsume_times).unwrap_or(0),
            is_dead_letter: topic.starts_with(names::DEAD_LETTER_PREFIX),
            requesting_user: None,
            born_host: &sent.born_host.to_string(),
            store_host,
            send_id,
        })
    };
    // Only a super user sends copies, so a dead letter may name the topic to which it is redriven.
    if topic.starts_with(names::DEAD_LETTER_PREFIX) && copy.topic == topic {
        let named = properties::pairs(&sent.properties).filter(|(name, _)| *name == RETRY_TOPIC);
        copy.topic = named.last().map_or(topic, |(_, original)| original).to_owned();
    }
    copy.send_id = raftmq_core::compat::copy_send_id(&copy).unwrap_or(send_id);
    Some(copy)
}

/// The body of a `wire::Message`. Decoding it skips the other fields without allocating.
#[derive(prost::Message)]
struct StoredBody {
    #[prost(bytes = "bytes", tag = "4")]
    body: Bytes,
}

/// Converts a copy in the [stored form](record::STORED_FORM), or returns `None` if it is malformed. Of
/// the properties next to its body, only the origin counts.
fn from_stored_form(sent: &record::Record, topic: &str, store_host: &str) -> Option<wire::Message> {
    let StoredBody { body } = prost::Message::decode(sent.body.clone()).ok()?;
    if sent.body.len() - body.len() > STORED_FIELDS_BYTES_MAX {
        return None;
    }
    let original: wire::Message = prost::Message::decode(sent.body.clone()).ok()?;
    let mut copy = wire::Message {
        topic: topic.to_owned(),
        store_host: store_host.to_owned(),
        // The source cluster has already applied the delay and selected the queue.
        deliver_at_ms: None,
        deliver_after_ms: 0,
        priority: if original.message_group.is_none() { original.priority } else { None },
        first_stored_ms: 0,
        uncompressed_bytes: 0,
        ..original
    };
    let origin = properties::pairs(&sent.properties).find(|(name, _)| *name == names::COPY_OF);
    copy.properties.extend(origin.map(|(name, value)| (name.to_owned(), value.to_owned())));
    copy.set_message_type(message_type(&copy, false));
    Some(copy)
}

/// The requested delivery time of a delayed message.
enum DeliveryTime {
    /// An absolute time, as Unix time in milliseconds.
    At(u64),
    /// A delay in milliseconds from now.
    After(u64),
}

/// Removes the transaction property and returns whether the message is a half message. `applied` is
/// the name and value in `ALREADY_APPLIED`.
fn take_transaction(
    properties: &mut SentProperties<'_>,
    sent: &IncomingMessage<'_>,
    applied: (&str, &str),
) -> bool {
    let is_set =
        properties.remove(TRANSACTION).is_some_and(|text| text.eq_ignore_ascii_case("true"));
    // Clients derive the system flag from the property. Only a send in a transaction adds the
    // producer group, which consumers do not receive.
    let is_inherited = applied.0 == TRANSACTION && properties.get(PRODUCER_GROUP).is_none();
    let is_retry = sent.topic.starts_with(names::RETRY_PREFIX);
    (is_set || sent.system_flag & PREPARED != 0) && !is_inherited && !is_retry
}

/// Removes all delay properties and returns the name and value of the one that applies. `applied`
/// is the name and value in `ALREADY_APPLIED`. A value that is not an integer stays, so that
/// [`invalid_delay`] finds it.
fn take_delay(
    properties: &mut SentProperties<'_>,
    applied: (&str, &str),
    level_count: usize,
) -> Option<(&'static str, u64)> {
    let mut new = None;
    let mut inherited_level = None;
    for name in DELAY_PROPERTIES {
        let Some(text) = properties.remove(name) else { continue };
        let Ok(number) = text.parse::<u64>() else {
            // A negative delay means no delay.
            if text.parse::<i64>().is_err() {
                properties.0.push((name, text));
            }
            continue;
        };
        let max = if name == DELAY_LEVEL { level_count as u64 } else { u64::MAX };
        let delay = (number > 0).then_some((name, number.min(max)));
        if applied != (name, text) {
            new = new.or(delay);
        } else if name == DELAY_LEVEL {
            // RocketMQ applies a level again, unlike a timer. Applications rely on that when they
            // retry a message with the same level, which looks like an inherited level.
            inherited_level = delay;
        }
    }
    new.or(inherited_level)
}

/// Returns the name and value of a delay property of a sent message that is not an integer.
pub(super) fn invalid_delay(message: &wire::Message) -> Option<(&'static str, &str)> {
    DELAY_PROPERTIES.into_iter().find_map(|name| {
        let text = message.properties.get(name)?;
        text.parse::<u64>().is_err().then_some((name, text.as_str()))
    })
}

/// Converts a result of [`take_delay`].
fn delivery_time(name: &str, number: u64, levels_ms: &[u64]) -> DeliveryTime {
    match name {
        DELAY_LEVEL => {
            DeliveryTime::After(delay_for_level(levels_ms, number as usize).as_millis() as u64)
        }
        DELAY_SEC => DeliveryTime::After(number.saturating_mul(1000)),
        DELAY_MS => DeliveryTime::After(number),
        _ => DeliveryTime::At(number),
    }
}

/// Returns the name and value of the property that made the message transactional or delayed it.
fn applied_property(message: &MessageView<'_>) -> Option<(&'static str, String)> {
    if message.message_type() == wire::MessageType::Transaction {
        return Some((TRANSACTION, "true".to_owned()));
    }
    let at_ms = message.deliver_at_ms?;
    let stored = |name: &'static str| Some((name, message.property(name)?.to_owned()));
    let relative = DELAY_PROPERTIES.into_iter().find_map(stored);
    relative.or_else(|| Some((DELIVER_MS, at_ms.to_string())))
}

pub(super) fn is_compressed(system_flag: i32) -> bool {
    system_flag & COMPRESSED != 0
}

fn encoding(system_flag: i32) -> Encoding {
    match (system_flag & COMPRESSED, (system_flag >> COMPRESSION_SHIFT) & 7) {
        (0, _) => Encoding::Identity,
        (_, 1) => Encoding::Lz4,
        (_, 2) => Encoding::Zstd,
        // Older clients do not set a compression type and always use zlib.
        _ => Encoding::Zlib,
    }
}

fn system_flag(encoding: Encoding) -> i32 {
    let method = match encoding {
        Encoding::Identity | Encoding::Gzip => return 0,
        Encoding::Lz4 => 1,
        Encoding::Zstd => 2,
        Encoding::Zlib => 3,
    };
    COMPRESSED | method << COMPRESSION_SHIFT
}

/// The location of a message as a remoting client sees it.
pub(super) struct ClientLocation<'a> {
    pub(super) topic: &'a str,
    pub(super) queue_id: u32,
    pub(super) physical_offset: i64,
    /// The address of the responding node.
    pub(super) store_host: SocketAddr,
    pub(super) cluster: &'a str,
}

/// The queue offset of a message that is in no queue yet. It is the highest integer that a double holds, so the
/// tools report the message as unconsumed.
const PENDING_QUEUE_OFFSET: u64 = (1 << 53) - 1;

/// A message as remoting consumers receive it. It borrows from the stored record.
pub(super) struct ClientRecord<'a> {
    /// The fields other than the properties.
    pub(super) fields: record::Record<&'a [u8], &'a str>,
    queued: &'a QueuedMessage,
    cluster: &'a str,
    /// The producer group, if the message is shown as a half message.
    producer_group: Option<&'a str>,
}

impl<'a> ClientRecord<'a> {
    /// The caller must have transcoded a gzip body, which remoting consumers do not support (see
    /// [`crate::consume::transcode`]).
    pub(super) fn new(queued: &'a QueuedMessage, location: &ClientLocation<'a>) -> Self {
        let message = queued.message.view();
        let is_transactional = message.message_type() == wire::MessageType::Transaction;
        let fields = record::Record {
            queue_id: location.queue_id as i32,
            flag: message.flag,
            queue_offset: queued.offset.get().min(PENDING_QUEUE_OFFSET) as i64,
            physical_offset: location.physical_offset,
            system_flag: system_flag(message.body_encoding())
                | if is_transactional { COMMITTED } else { 0 },
            born_ms: message.born_ms.unwrap_or(queued.stored_at.get()).min(TIME_MS_MAX) as i64,
            born_host: record::parse_host(message.born_host),
            stored_ms: queued.stored_at.get() as i64,
            store_host: location.store_host,
            reconsume_times: i32::try_from(retries(message, location.topic)).unwrap_or(i32::MAX),
            prepared_offset: if is_transactional && queued.offset.get() < PENDING_QUEUE_OFFSET {
                location.physical_offset
            } else {
                0
            },
            body: message.body,
            topic: location.topic,
            properties: "",
        };
        Self { fields, queued, cluster: location.cluster, producer_group: None }
    }

    /// Shows a transactional message as a half message, whose transaction is still pending.
    pub(super) fn mark_pending(&mut self) {
        self.fields.system_flag &= !COMMITTED;
        let message = self.queued.message.view();
        if message.message_type() == wire::MessageType::Transaction {
            self.producer_group = message.property(PRODUCER_GROUP);
        }
    }

    /// Appends the record to `bytes`, with the `extra` properties that fit. Returns whether all of them do.
    pub(super) fn write(&self, bytes: &mut Vec<u8>, extra: &[(&str, &str)]) -> bool {
        let mut fits = true;
        self.fields.encode_with(bytes, |bytes| fits = self.write_properties(bytes, extra));
        fits
    }

    /// Appends the properties like [`Self::write`].
    pub(super) fn write_properties(&self, bytes: &mut Vec<u8>, extra: &[(&str, &str)]) -> bool {
        let message = self.queued.message.view();
        let keys = message::joined_keys(message);
        let applied = applied_property(message);
        let applied = applied.map(|(name, value)| (name, format!("{name}={value}"), value));
        let mut all = SmallVec::<_, 32>::new();
        all.extend(message::system_properties(message, &keys));
        if let Some((name, pair, value)) = &applied {
            all.extend([(*name, value.as_str()), (names::ALREADY_APPLIED, pair)]);
        }
        // Consumers derive the reply topic from the cluster.
        all.push((REGION, DEFAULT_REGION));
        all.push(("CLUSTER", self.cluster));
        if self.queued.is_dead_letter {
            all.extend([
                ("DLQ_ORIGIN_TOPIC", message.topic),
                ("DLQ_ORIGIN_MESSAGE_ID", message.message_id),
            ]);
        }
        // Applications and the Dashboard read the origin of both retries and dead letters from these.
        if message.topic != self.fields.topic {
            all.extend([(RETRY_TOPIC, message.topic), ("ORIGIN_MESSAGE_ID", message.message_id)]);
        }
        let added_count = all.len();
        for &(name, value) in &message.properties {
            // With its producer group, the message would start a new transaction if it were sent again.
            let is_hidden = applied.is_some() && name == PRODUCER_GROUP;
            if !is_hidden && all[..added_count].iter().all(|(added, _)| *added != name) {
                all.push((name, value));
            }
        }
        all.extend(self.producer_group.map(|group| (PRODUCER_GROUP, group)));
        all.extend(extra.iter().copied());
        // The properties always fit without the broker's additions, because their size was checked on send.
        let mut optional = BROKER_PROPERTIES.into_iter();
        let mut extra_count = extra.len();
        while properties::encoded_len(&all) > PROPERTY_BYTES_MAX {
            match optional.next() {
                Some(name) => all.retain(|(other, _)| *other != name),
                None if extra_count == 0 => break,
                None => {
                    all.pop();
                    extra_count -= 1;
                }
            }
        }
        properties::write(bytes, &all);
        extra_count == extra.len()
    }
}

/// Returns the retry count to report. Outside retry and dead-letter topics it is 0, because a dead
/// letter that is returned to its original topic starts over but keeps its stored count.
fn retries(message: &MessageView<'_>, topic: &str) -> u32 {
    if names::group_of_topic(topic).is_some() { message.retries } else { 0 }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::ids::{QueueId, QueueOffset};
    use raftmq_proto::time::WallTime;

    use raftmq_core::log::Record;

    use super::*;

    fn from_client(sent: IncomingMessage<'_>) -> Record {
        Record::new(super::from_client(sent))
    }

    fn to_client(queued: &QueuedMessage, location: &ClientLocation<'_>) -> record::Record {
        let mut bytes = Vec::new();
        assert!(ClientRecord::new(queued, location).write(&mut bytes, &[]));
        record::Record::decode_all(bytes.into()).unwrap().remove(0)
    }

    fn sent<'a>(properties: &'a str, system_flag: i32) -> IncomingMessage<'a> {
        let host = "10.0.0.1:5";
        IncomingMessage {
            delay_levels_ms: raftmq_core::config::Config::default()
                .cluster_settings()
                .delay_levels_ms
                .leak(),
            topic: "t",
            body: Bytes::from_static(b"body"),
            properties,
            flag: 9,
            system_flag,
            born_ms: Some(5),
            retries: 0,
            is_dead_letter: false,
            requesting_user: None,
            born_host: host,
            store_host: host,
            send_id: 1,
        }
    }

    #[test]
    fn only_the_attempts_of_a_copy_have_the_same_send_id() {
        let text = properties::encode([("UNIQ_KEY", "id"), (names::COPY_OF, "b:0:0")]);
        let host = record::parse_host("");
        let copy = record::Record {
            queue_id: 0,
            flag: 0,
            queue_offset: 0,
            physical_offset: 0,
            system_flag: 0,
            born_ms: 5,
            born_host: host,
            stored_ms: 0,
            store_host: host,
            reconsume_times: 0,
            prepared_offset: 0,
            body: "x".into(),
            topic: String::new(),
            properties: text.clone(),
        };
        let [first, second] = [1, 2].map(|id| from_copy(&copy, "t", "", id).unwrap().send_id);
        assert_eq!(first, second);
        // An application can send a copy that it has received again.
        let resent = |send_id| from_client(IncomingMessage { send_id, ..sent(&text, 0) }).send_id;
        assert_eq!([1, 2].map(resent), [1, 2]);
    }

    #[test]
    fn shared_properties_become_fields_and_others_are_preserved() {
        let text = "KEYS\u{1}a b\u{2}TAGS\u{1}x\u{2}UNIQ_KEY\u{1}id\u{2}WAIT\u{1}true\u{2}own\u{1}1\u{2}PGROUP\u{1}p\u{2}";
        let stored = from_client(sent(text, 0));
        assert_eq!((stored.tag.as_deref(), stored.message_id.as_str()), (Some("x"), "id"));
        assert_eq!(stored.keys, ["a", "b"]);
        assert_eq!(stored.properties.len(), 2);

        let queued = QueuedMessage {
            message: stored.into(),
            queue_id: QueueId(4),
            offset: QueueOffset(7),
            stored_at: WallTime(8),
            is_dead_letter: false,
        };
        let store_host = record::parse_host("10.0.0.2:6");
        let location = ClientLocation {
            topic: "%RETRY%g",
            queue_id: 1,
            physical_offset: 3,
            store_host,
            cluster: "c",
        };
        let delivered = to_client(&queued, &location);
        let properties = properties::parse(&delivered.properties);
        let expected = [
            ("CLUSTER", "c"),
            ("KEYS", "a b"),
            ("MSG_REGION", "DefaultRegion"),
            ("ORIGIN_MESSAGE_ID", "id"),
            ("PGROUP", "p"),
            ("RETRY_TOPIC", "t"),
            ("TAGS", "x"),
            ("UNIQ_KEY", "id"),
            ("own", "1"),
        ];
        let expected = expected.map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(Vec::from_iter(properties), expected);
        assert_eq!(
            (delivered.queue_id, delivered.queue_offset, delivered.flag, delivered.born_ms),
            (1, 7, 9, 5)
        );
    }

    #[test]
    fn last_value_of_a_repeated_property_counts() {
        let repeated = [("TAGS", "a"), ("own", "1"), ("TAGS", "b"), ("own", "2")];
        let stored = from_client(sent(&properties::encode(repeated), 0));
        assert_eq!(stored.tag.as_deref(), Some("b"));
        assert_eq!(stored.properties, [("own".to_owned(), "2".to_owned())].into());
    }

    #[test]
    fn reconsume_times_saturates_instead_of_overflowing() {
        let message =
            from_client(IncomingMessage { topic: "%RETRY%g", retries: u32::MAX, ..sent("", 0) });
        let queued = QueuedMessage {
            message: message.into(),
            queue_id: QueueId(0),
            offset: QueueOffset(0),
            stored_at: WallTime(8),
            is_dead_letter: false,
        };
        let store_host = record::parse_host("10.0.0.2:6");
        let location = ClientLocation {
            topic: "%RETRY%g",
            queue_id: 0,
            physical_offset: 3,
            store_host,
            cluster: "c",
        };
        assert_eq!(to_client(&queued, &location).reconsume_times, i32::MAX);
    }

    #[test]
    fn retry_topic_property_is_honored_only_in_retry_topics() {
        let properties = "RETRY_TOPIC\u{1}first\u{2}";
        let topic_of =
            |topic| from_client(IncomingMessage { topic, ..sent(properties, 0) }).topic.clone();
        assert_eq!([topic_of("t"), topic_of("%RETRY%g")], ["t", "first"]);
    }

    #[test]
    fn copied_dead_letter_keeps_its_original_topic() {
        let host = record::parse_host("");
        let dead_letter = record::Record {
            queue_id: 0,
            flag: 0,
            queue_offset: 0,
            physical_offset: 0,
            system_flag: 0,
            born_ms: 0,
            born_host: host,
            stored_ms: 0,
            store_host: host,
            reconsume_times: 3,
            prepared_offset: 0,
            body: "x".into(),
            topic: String::new(),
            properties: "RETRY_TOPIC\u{1}first\u{2}".to_owned(),
        };
        let topic_of = |topic| from_copy(&dead_letter, topic, "", 1).unwrap().topic;
        assert_eq!([topic_of("t"), topic_of("%DLQ%g")], ["t", "first"]);
    }

    #[test]
    fn broker_properties_are_dropped_to_fit_a_required_property() {
        let written = |value_bytes: usize| {
            let properties = [("k".to_owned(), "v".repeat(value_bytes))].into();
            let message = wire::Message { topic: "t".into(), properties, ..Default::default() };
            let queued = crate::members::unqueued(Record::new(message).into(), WallTime(8));
            let store_host = record::parse_host("10.0.0.2:6");
            let location = ClientLocation {
                topic: "t",
                queue_id: 0,
                physical_offset: 3,
                store_host,
                cluster: "c",
            };
            let mut bytes = Vec::new();
            let fits = ClientRecord::new(&queued, &location)
                .write_properties(&mut bytes, &[("POP_CK", "x")]);
            (fits, Vec::from_iter(properties::parse(str::from_utf8(&bytes).unwrap()).into_keys()))
        };
        let available = PROPERTY_BYTES_MAX - "UNIQ_KEY  k  POP_CK x ".len();
        assert_eq!(
            written(available),
            (true, ["POP_CK", "UNIQ_KEY", "k"].map(String::from).into())
        );
        assert_eq!(written(available + 1), (false, ["UNIQ_KEY", "k"].map(String::from).into()));
    }

    #[test]
    fn delay_properties_determine_the_due_time() {
        let due_ms = |properties| from_client(sent(properties, 0)).deliver_at_ms;
        assert_eq!(due_ms("TIMER_DELIVER_MS\u{1}5\u{2}"), Some(5));
        assert_eq!(due_ms("DELAY\u{1}0\u{2}"), None);
        let before_ms = clock::system_ms();
        let after = due_ms("DELAY\u{1}3\u{2}").unwrap();
        assert!((before_ms + 10_000..=clock::system_ms() + 10_000).contains(&after));
        assert!(due_ms("DELAY\u{1}99\u{2}").unwrap() >= before_ms + 7_200_000);
    }

    /// Sends a message with these properties, and returns what a consumer receives.
    fn received(properties: &[(&str, &str)]) -> record::Record {
        let message = from_client(sent(&properties::encode(properties.iter().copied()), 0));
        let queue_id = QueueId(0);
        let offset = QueueOffset(0);
        let queued = QueuedMessage {
            message: message.into(),
            queue_id,
            offset,
            stored_at: WallTime(8),
            is_dead_letter: false,
        };
        let store_host = record::parse_host("10.0.0.2:6");
        let location = ClientLocation {
            topic: "t",
            queue_id: 0,
            physical_offset: 3,
            store_host,
            cluster: "c",
        };
        to_client(&queued, &location)
    }

    /// Sends a received message again, after the application has set the properties in `changed`.
    fn sent_again(record: &record::Record, changed: &[(&str, &str)], system_flag: i32) -> Record {
        let text = record.properties.clone() + &properties::encode(changed.iter().copied());
        from_client(sent(&text, system_flag))
    }

    #[test]
    fn consumers_see_the_delay_that_applied() {
        let seen = |properties: &[(&str, &str)]| {
            let mut seen = properties::parse(&received(properties).properties);
            seen.retain(|name, _| DELAY_PROPERTIES.contains(&name.as_str()));
            seen.into_iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>()
        };
        for name in DELAY_PROPERTIES {
            assert_eq!(seen(&[(name, "5")]), [format!("{name}=5")]);
        }
        assert_eq!(seen(&[(DELIVER_MS, "5"), (DELAY_LEVEL, "99")]), ["DELAY=18"]);
    }

    #[test]
    fn message_that_is_sent_again_is_not_delayed_by_its_old_timer() {
        for name in [DELAY_SEC, DELAY_MS, DELIVER_MS] {
            let record = received(&[(name, "5")]);
            let again = sent_again(&record, &[], 0);
            assert_eq!((again.deliver_at_ms, again.properties.get(name)), (None, None), "{name}");
            assert!(sent_again(&record, &[(name, "6")], 0).deliver_at_ms.is_some(), "{name}");
            // A client that sends its own copy to the retry topic sets a level.
            assert_eq!(sent_again(&record, &[(DELAY_LEVEL, "3")], 0).deliver_after_ms, 10_000);
        }
        let record = received(&[(DELAY_LEVEL, "2")]);
        assert_eq!(sent_again(&record, &[(DELAY_LEVEL, "2")], 0).deliver_after_ms, 5_000);
        assert_eq!(sent_again(&record, &[(DELAY_MS, "7")], 0).deliver_after_ms, 7);
    }

    #[test]
    fn committed_message_is_a_half_message_again_only_in_a_new_transaction() {
        let transaction = [(TRANSACTION, "true"), (PRODUCER_GROUP, "p")];
        let record = received(&transaction);
        assert_eq!(record.system_flag, COMMITTED);
        assert_eq!(properties::parse(&record.properties)[TRANSACTION], "true");
        assert_eq!(sent_again(&record, &[], PREPARED).message_type(), wire::MessageType::Normal);
        let again = sent_again(&record, &transaction, PREPARED);
        assert_eq!(again.message_type(), wire::MessageType::Transaction);
    }

    #[test]
    fn system_flag_determines_the_body_encoding() {
        let methods = [(0, Encoding::Identity), (1, Encoding::Zlib), (0x101, Encoding::Lz4)];
        for (flag, encoding) in methods {
            assert_eq!(from_client(sent("", flag)).body_encoding(), encoding);
        }
        assert_eq!(encoding(system_flag(Encoding::Zstd)), Encoding::Zstd);
    }
}

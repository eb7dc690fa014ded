//! The send path: validates messages, assigns queues, proposes the command and returns the stored
//! positions.
//!
//! The field lengths of a gRPC request are checked before decoding (`raftmq_proto::limits`). The
//! proposer (`log::proposer`) batches commands into log entries.

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use raftmq_env::time::Instant;
use raftmq_filter::jms;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::limits::{
    DEDUPLICATION_VALUE_BYTES_MAX, KEYS_MAX, MESSAGE_ID_BYTES_MAX, PROPERTY_BYTES_MAX, TIME_MS_MAX,
};
use raftmq_proto::raftmq::MessageType;
use raftmq_proto::time::{LogTime, WallTime};
use raftmq_proto::{names, raftmq as wire};
use serde::{Deserialize, Serialize};

use super::message;
use crate::admission::disk::DiskReservation;
use crate::clients::traffic::Transfer;
use crate::compat::reused_ids;
use crate::consume::lite_topics;
use crate::log::Record;
use crate::metrics::SeriesKey;
use crate::node::Node;
use crate::node::topic_size::SizePermit;
use crate::request::store::store;
use crate::request::{
    AutoCreation, BrokerRequest, Forwarding, HandleError, HandlerFuture, InvalidLabel,
    InvalidMessage, Limit, Operation, Permission, RequestContext, RequestError, Resources,
    Restriction, RoutingKey, TopicAccess, handle, has_control_chars, operation, validate_label,
};
use raftmq_state as state;
use raftmq_state::command;
use raftmq_state::command::{IdRule, NewMessage, Visibility};

/// The maximum delay before the first transaction check of a half message.
pub const CHECK_AFTER_MAX: Duration = Duration::from_secs(3600);

/// The round-robin counter that spreads sends over queues. Its initial value does not matter.
static NEXT_QUEUE: AtomicU32 = AtomicU32::new(0);

/// A request to store messages in one topic, in order.
///
/// A message without a send ID is deduplicated by its message ID. One with a send ID is deduplicated
/// only by that ID (see `compat::reused_ids`). The messages are stored atomically unless one
/// of them reuses a message ID. A topic can also deduplicate them by a property.
#[derive(Debug, Serialize, Deserialize)]
pub struct SendMessages {
    /// The topic that receives all messages of the request.
    pub topic: String,
    /// The messages, at least one. A message for a retry topic may name its original topic in its
    /// own `topic` field.
    pub messages: Vec<Record>,
    /// The queue that the client chose, or `None` to let the broker choose. An id that the topic
    /// does not have is mapped to an existing queue.
    pub queue_id: Option<QueueId>,
    /// The queue id of each message if several requests were merged. Empty otherwise.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub queue_ids: Vec<QueueId>,
    /// The optional checks that the front end requests.
    #[serde(default, skip_serializing_if = "SendOptions::is_default")]
    pub options: SendOptions,
}

/// The checks of a send that depend on the client's protocol. The default enables none of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SendOptions {
    /// Whether the topic must accept the type of each message. Lite and compacted topics always
    /// require that.
    pub checks_message_type: bool,
    /// Whether the send is charged to the topic's rate limit, and rejected if it exceeds the limit.
    /// Otherwise the front end must have charged it.
    pub charges_rate_limit: bool,
    /// Whether tags and keys must be valid labels, and properties must have no control characters.
    pub checks_labels: bool,
    /// Whether each message must name the topic of the request.
    pub requires_same_topic: bool,
    /// Whether a message may have an empty body, and may combine a delay, a message group and a priority.
    /// The last two then take precedence over the queue of the request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_independent_fields: bool,
}

impl SendOptions {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// The position at which a message was stored.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stored {
    /// The ID of the topic that stores the message.
    pub topic_id: TopicId,
    /// The queue that holds the message, or that will hold it once it is due or committed.
    pub queue_id: QueueId,
    /// The queue offset, or [`raftmq_state::NO_OFFSET`] if the message is not in a queue yet.
    pub offset: QueueOffset,
    /// The handle for recalling a delayed message. Empty for other messages.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub recall_handle: String,
    /// The replacement id if the message's id already belonged to a different message. Empty
    /// otherwise.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub new_id: String,
    /// Whether an earlier send had stored the message, or one with the same deduplication value.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_duplicate: bool,
}

impl BrokerRequest for SendMessages {
    const NAME: &'static str = "send";
    const AUTO_CREATE: AutoCreation = AutoCreation::Everything;
    /// One result per message.
    type Response = Vec<Stored>;

    fn is_multiplexed(&self) -> bool {
        true
    }

    fn payload_bytes(&self) -> usize {
        // A length prefix and a queue ID take at most five bytes each.
        self.messages.iter().map(|message| message.bytes().len() + 10).sum()
    }

    fn transfer(&self, _: &Vec<Stored>) -> Option<Transfer<'_>> {
        Transfer::sent(&self.topic, self.messages.iter())
    }

    fn decoded_bytes(&self) -> usize {
        self.messages.iter().map(Record::decoded_bytes).sum()
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic(&self.topic)
    }

    /// A consumer that stores a retry or a dead letter must be allowed to consume the topic that it names.
    fn permissions(&self, send: &'static Operation) -> Vec<Permission<'_>> {
        let mut all = vec![(send, self.resources())];
        if names::group_of_topic(&self.topic).is_some() {
            let copies = self.messages.iter().filter(|message| message.topic != self.topic);
            all.extend(copies.map(|copy| (operation::PULL_MESSAGE, Resources::topic(&copy.topic))));
        }
        all
    }

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Send)
    }

    fn routing_key(&self) -> RoutingKey {
        self.messages.first().map_or(RoutingKey::Any, |first| self.routing_key_of(first))
    }

    fn translate_response(response: &mut Vec<Stored>, forwarding: &Forwarding) {
        for stored in response {
            stored.topic_id = forwarding.topic_id;
            stored.queue_id = forwarding.old_queue_id(stored.queue_id);
        }
    }

    fn for_other_broker_group(&self, forwarding: &Forwarding) -> Option<Self> {
        Some(Self {
            topic: self.topic.clone(),
            messages: self.messages.clone(),
            queue_id: self.queue_id.map(|id| forwarding.new_send_queue_id(id)),
            queue_ids: self.queue_ids.iter().map(|id| forwarding.new_send_queue_id(*id)).collect(),
            options: self.options,
        })
    }

    fn validate(&self, node: &Node) -> Result<(), RequestError> {
        let now = LazyCell::new(|| node.wall_time());
        let keys = self.messages.iter().map(|message| message.keys.len()).sum();
        // The limit on properties bounds the keys of a single message.
        if keys > KEYS_MAX && self.messages.len() > 1 {
            return Err(InvalidMessage::ManyKeys(keys).into());
        }
        let settings = node.settings();
        for message in &self.messages {
            check_message(message, || *now, &settings)?;
            if !self.options.has_independent_fields {
                check_one_kind(message)?;
            }
            // `Service` has validated the topic of the request.
            if message.topic != self.topic {
                if self.options.requires_same_topic {
                    return Err(InvalidMessage::SeveralTopics.into());
                }
                names::validate_stored_topic(&message.topic)
                    .map_err(|error| RequestError::topic_name(&error))?;
            }
            if self.options.checks_labels {
                check_labels(message)?;
            }
        }
        Ok(())
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        caller: &'a RequestContext,
    ) -> HandlerFuture<'a, Vec<Stored>> {
        Box::pin(async move {
            let started = Instant::now();
            let sizes = self.sizes();
            let (command::Send { topic_id, mut messages }, _permits) =
                self.admit(node, caller, &sizes).await?;
            // The producer of a half message ends its transaction under the message's own ID.
            for message in &mut messages {
                if !matches!(message.visibility, Visibility::OnCommit(_)) {
                    message.id_rule = IdRule::MustBeNew;
                }
            }
            let deadline = caller.deadline.checked_sub(crate::request::DEADLINE_MARGIN);
            let (mut sent, rest) = store(node, topic_id, messages, deadline).await?;
            let mut new_ids = Vec::new();
            if !rest.is_empty() {
                new_ids.resize(sent.len(), String::new());
                let records = &self.messages[sent.len()..];
                let storing = reused_ids::store_rest(node, topic_id, records, rest);
                for (outcome, new_id) in Box::pin(storing).await? {
                    sent.push(outcome);
                    new_ids.push(new_id);
                }
            }
            let mut new_ids = new_ids.into_iter();
            let duplicates = sent.iter().filter(|sent| sent.is_duplicate).count() as u64;
            self.record_metrics(node, topic_id, &sizes, duplicates, started);
            let recall_handle = |timer| handle::encode_recall(topic_id, &timer);
            let stored = sent.into_iter().map(|sent| Stored {
                topic_id,
                queue_id: sent.queue_id,
                offset: sent.offset,
                recall_handle: sent.timer.map_or_else(String::new, recall_handle),
                new_id: new_ids.next().unwrap_or_default(),
                is_duplicate: sent.is_duplicate,
            });
            Ok(stored.collect())
        })
    }
}

/// The space that a send holds until its command is applied.
pub(crate) struct SendPermits<'a> {
    _disk: DiskReservation<'a>,
    _topic_size: Option<SizePermit>,
}

impl SendMessages {
    /// Creates a send from the messages of a single client request, with the default options.
    pub fn new(topic: String, messages: Vec<Record>, queue_id: Option<QueueId>) -> Self {
        Self { topic, messages, queue_id, queue_ids: Vec::new(), options: SendOptions::default() }
    }

    /// Returns the key of one message. A remoting client chooses the broker group with its queue.
    pub(crate) fn routing_key_of(&self, message: &Record) -> RoutingKey {
        let has_chosen_queue = self.queue_id.is_some() || !self.queue_ids.is_empty();
        match (&message.message_group, self.queue_id) {
            _ if has_chosen_queue && !self.options.has_independent_fields => RoutingKey::Any,
            (Some(name), _) => RoutingKey::MessageGroup(command::message_group_hash(Some(name))),
            (None, Some(queue_id)) => RoutingKey::Affinity(queue_id.get()),
            (None, None) => RoutingKey::Any,
        }
    }

    /// Returns a send of other messages with the topic, the queue and the options of this send.
    pub(crate) fn with_messages(&self, messages: Vec<Record>) -> Self {
        Self { options: self.options, ..Self::new(self.topic.clone(), messages, self.queue_id) }
    }

    /// Checks that a topic with these settings accepts the messages.
    pub(crate) fn check_settings(&self, topic: &wire::TopicSettings) -> Result<(), RequestError> {
        if !topic.permission().is_writable() {
            return Err(Restriction::TopicNotWritable(self.topic.clone()).into());
        }
        let accepts =
            |message_type: MessageType| topic.message_types.contains(&message_type.into());
        let mut types = self.messages.iter().map(|message| message.message_type());
        let checks_type =
            self.options.checks_message_type || accepts(MessageType::Lite) || topic.compacted();
        if let Some(message_type) =
            types.find(|message_type| checks_type && !accepts(*message_type))
        {
            return Err(RequestError::MessageType {
                topic: self.topic.clone(),
                message_type: message_type.as_str_name().to_owned(),
                taken: type_names(&topic.message_types),
            });
        }
        self.messages.iter().try_for_each(|message| check_deduplication_value(topic, message))?;
        if !self.options.has_independent_fields || topic.compacted() {
            self.messages.iter().try_for_each(|message| check_for_topic(topic, message))?;
        }
        Ok(())
    }

    /// Checks the send against its topic and the disk, and builds its command. `sizes` is [`Self::sizes`].
    pub(crate) async fn admit<'a>(
        &self,
        node: &'a Node,
        caller: &RequestContext,
        sizes: &[usize],
    ) -> Result<(command::Send, SendPermits<'a>), HandleError> {
        let disk = node.disk_budget.reserve(sizes)?;
        let topic = check_topic(node, self)?;
        let bytes = sizes.iter().sum::<usize>() as u64;
        let frees_space = self.has_only_tombstones(topic.settings());
        node.admit_team_send(&self.topic, bytes, frees_space)?;
        let topic_size = if topic.settings().unconsumed_bytes_max() > 0 && !frees_space {
            Some(Box::pin(node.acquire_size_permit(&topic, bytes)).await?)
        } else {
            None
        };
        let messages = choose_queues(node, caller, self, &topic).await?;
        let permits = SendPermits { _disk: disk, _topic_size: topic_size };
        Ok((command::Send { topic_id: topic.id(), messages }, permits))
    }

    /// Returns whether the send only deletes keys, and is therefore exempt from size limits.
    fn has_only_tombstones(&self, topic: &wire::TopicSettings) -> bool {
        topic.compacted() && self.messages.iter().all(|record| message::deletes_key(record))
    }

    /// Returns the size of each record in bytes.
    pub(crate) fn sizes(&self) -> Vec<usize> {
        self.messages.iter().map(|message| message.bytes().len()).collect()
    }

    pub(crate) fn record_metrics(
        &self,
        node: &Node,
        topic_id: TopicId,
        sizes: &[usize],
        duplicates: u64,
        started: Instant,
    ) {
        let bytes = sizes.iter().sum::<usize>() as u64;
        node.throughput.record_send(sizes.len() as u64 - duplicates, started.elapsed());
        node.throughput.record_sent_bytes(topic_id, bytes, started);
        // The messages of one request almost always have the same type.
        let message_type =
            self.messages.first().map_or("", |message| message.message_type().as_str_name());
        let counted = SeriesKey::topic(topic_id).with_label("message_type", message_type);
        let count = sizes.len() as u64 - duplicates;
        let counts =
            [("rocketmq_messages_in_total", count), ("rocketmq_throughput_in_total", bytes)];
        node.counters.add(counted, &counts);
        node.counters.add_sizes(counted, "rocketmq_message_size", sizes);
        if duplicates > 0 {
            metrics::counter!("raftmq_deduplicated_messages_total").increment(duplicates);
        }
    }
}

/// Assigns each message to a queue and converts it to its form in the log.
async fn choose_queues(
    node: &Node,
    caller: &RequestContext,
    send: &SendMessages,
    topic: &wire::TopicRecord,
) -> Result<Vec<NewMessage>, HandleError> {
    let is_ordered = topic.settings().is_ordered();
    let names: BTreeSet<String> =
        send.messages.iter().filter_map(|message| message.lite_topic.clone()).collect();
    let lite_ids = lite_topics::queue_ids(node, &caller.client_key, topic.id(), &names).await?;
    let now = LazyCell::new(|| node.log_time());
    let priority_max = LazyCell::new(|| node.state.read().defined_queue_count(topic) - 1);
    let messages = send.messages.iter().enumerate().map(|(index, record)| {
        let key = record.keys.iter().find(|key| topic.settings().compacted() && !key.is_empty());
        // Messages are also ordered within a lite topic, and per key in a compacted topic.
        let order = key.or(record.message_group.as_ref()).or(record.lite_topic.as_ref());
        let message_group_hash = command::message_group_hash(order.map(String::as_str));
        let lite_id = record.lite_topic.as_ref().and_then(|name| lite_ids.get(name));
        // A message that `raftmq migrate` copied from another cluster must stay
        // in its queue, because consumer offsets are copied per queue.
        let is_copy =
            !topic.settings().compacted() && record.properties.contains_key(names::COPY_OF);
        let selects_queue = topic.settings().is_destination() && !is_copy
            || send.options.has_independent_fields
                && (message_group_hash != 0 || record.priority.is_some());
        let requested =
            if selects_queue { None } else { send.queue_ids.get(index).copied().or(send.queue_id) };
        NewMessage {
            queue_id: match (lite_id, requested) {
                (Some(queue_id), _) => *queue_id,
                // Honor the client's queue, except that in a FIFO-only or compacted topic a message
                // goes to the queue of its message group or key, as for gRPC producers.
                (None, Some(queue_id)) if !is_ordered || message_group_hash == 0 || is_copy => {
                    QueueId(queue_id.get() % topic.queue_count)
                }
                (None, _) => {
                    let priority = priority_of(topic.settings(), record);
                    let priority = priority.map(|priority| priority.min(*priority_max));
                    choose_queue(topic, message_group_hash, priority)
                }
            },
            tag_hash: raftmq_filter::tag_hash(record.tag.as_deref()),
            message_group_hash,
            key_hashes: command::key_hashes(&record.keys),
            visibility: match key {
                Some(key) => Visibility::Compacted {
                    key_hash: command::second_key_hash(key),
                    is_tombstone: message::deletes_key(record),
                },
                None => visibility(node, record, || *now),
            },
            message_id: record.message_id.clone().into(),
            id_rule: if record.send_id == 0 { IdRule::Unique } else { IdRule::MustBeNew },
            deduplication_key: message::deduplication_key(topic.settings(), record),
            expansion_bytes: record.expansion_bytes(),
            expires_at: record
                .extension
                .as_ref()
                .map_or(WallTime(0), |extension| WallTime(extension.expires_at_ms)),
            record: record.bytes().clone(),
            record_offset: 0,
            prepared: None,
        }
    });
    Ok(messages.collect())
}

/// Returns when the message becomes visible to consumers.
fn visibility(node: &Node, record: &Record, now: impl FnOnce() -> LogTime) -> Visibility {
    if record.message_type() == MessageType::Transaction {
        let check_after_ms = match record.check_after_ms {
            0 => node.settings().transaction_timeout_ms(),
            requested_ms => requested_ms,
        };
        return Visibility::OnCommit((now() + check_after_ms).get());
    }
    match record.deliver_after_ms {
        0 => record.deliver_at_ms.map_or(Visibility::Immediate, |at_ms| {
            Visibility::Delayed(raftmq_state::TimeScale::Wall.due_at(at_ms))
        }),
        after_ms => Visibility::Delayed(now().get().saturating_add(after_ms)),
    }
}

/// Counts the acknowledged messages that no topic stores, because theirs was deleted.
pub fn count_discarded(messages: usize) {
    metrics::counter!("raftmq_discarded_sends_total").increment(messages as u64);
}

/// Returns the priority that selects the queue of a message, if any. All message groups have the default
/// priority, because only one queue can keep their order.
pub fn priority_of(topic: &wire::TopicSettings, message: &wire::Message) -> Option<u32> {
    if topic.has_priorities() && message.message_group.is_some() {
        Some(jms::PRIORITY_DEFAULT.into())
    } else if topic.is_destination() {
        Some(jms::priority(&message.view()).into())
    } else {
        message.priority
    }
}

/// Chooses the queue for a message. A priority maps to the queue with that id, and higher queues
/// are consumed first. A message group is hashed to a queue, independently of the client's
/// language. Other messages are spread round-robin.
pub fn choose_queue(
    topic: &wire::TopicRecord,
    message_group_hash: u64,
    priority: Option<u32>,
) -> QueueId {
    match priority {
        Some(priority) => QueueId(priority.min(topic.queue_count - 1)),
        None if message_group_hash != 0 => state::Splits::new(topic).queue(message_group_hash),
        None => QueueId(NEXT_QUEUE.fetch_add(1, Ordering::Relaxed) % topic.queue_count),
    }
}

/// Checks that the topic accepts the messages, charges them to its rate limit if requested, and
/// returns the topic.
fn check_topic(node: &Node, send: &SendMessages) -> Result<Arc<wire::TopicRecord>, RequestError> {
    let name = send.topic.as_str();
    let state = node.state.read();
    let topic = state.topic(name).ok_or_else(|| RequestError::TopicNotFound(name.to_owned()))?;
    send.check_settings(topic.record.settings())?;
    let topic_id = topic.id();
    let rate_max = topic.record.settings().send_rate_max();
    if send.options.charges_rate_limit
        && !node.rate_limiter.try_acquire_send(topic_id, rate_max, send.messages.len())
    {
        let limit = Limit::SendRate { topic: name.to_owned(), max: rate_max };
        return Err(RequestError::over_limit(limit));
    }
    Ok(topic.record.clone())
}

fn type_names(numbers: &[i32]) -> String {
    let name = |number: &i32| {
        MessageType::try_from(*number).map_or("another type", |kind| kind.as_str_name())
    };
    numbers.iter().map(name).collect::<Vec<_>>().join(", ")
}

/// Validates a message that arrives at `now` against the limits in `settings`.
///
/// # Errors
/// Returns the first violation found.
fn check_message(
    message: &wire::Message,
    now: impl FnOnce() -> WallTime,
    settings: &wire::ClusterSettings,
) -> Result<(), InvalidMessage> {
    let bytes_max = settings.message_bytes_max() as usize;
    if message.body.len() > bytes_max {
        return Err(InvalidMessage::LargeBody(message.body.len(), bytes_max));
    }
    let delay_max = Duration::from_millis(settings.delay_max_ms());
    check_size(message)?;
    if validate_label(&message.message_id).is_err() {
        return Err(InvalidMessage::NoId);
    }
    if message.message_id.len() > MESSAGE_ID_BYTES_MAX {
        return Err(InvalidMessage::LongId(message.message_id.len()));
    }
    let seconds = message.check_after_ms.div_ceil(1000);
    let seconds_max = CHECK_AFTER_MAX.as_secs();
    if seconds > seconds_max {
        return Err(InvalidMessage::RecoveryDuration { seconds, seconds_max });
    }
    if message.born_ms.is_some_and(|born_ms| born_ms > TIME_MS_MAX) {
        return Err(InvalidMessage::CreationTime);
    }
    // The delivery time of a relative delay comes from the clock of whichever node received it.
    let delay_ms = |at_ms: u64| match message.deliver_after_ms {
        0 => WallTime(at_ms).ms_since(now()),
        after_ms => after_ms,
    };
    if message
        .deliver_at_ms
        .is_some_and(|at_ms| at_ms > TIME_MS_MAX || delay_ms(at_ms) > delay_max.as_millis() as u64)
    {
        return Err(InvalidMessage::DeliveryTime(delay_max.as_secs()));
    }
    let validate = |label: &Option<String>| label.as_deref().map_or(Ok(()), validate_label);
    validate(&message.message_group).map_err(InvalidMessage::MessageGroup)?;
    validate(&message.lite_topic).map_err(InvalidMessage::LiteTopic)
}

/// Validates the tag, keys and properties for [`SendOptions::checks_labels`].
///
/// # Errors
/// Returns the first violation found.
fn check_labels(message: &wire::Message) -> Result<(), InvalidMessage> {
    let mut texts = message.properties.iter().flat_map(|(key, value)| [key, value]);
    if texts.any(|text| has_control_chars(text)) {
        return Err(InvalidMessage::Property);
    }
    // An empty tag means no tag.
    if let Some(tag) = message.tag.as_deref().filter(|tag| !tag.is_empty()) {
        check_tag(tag).map_err(InvalidMessage::Tag)?;
    }
    // An empty key is accepted, although no query can find it.
    if message.keys.iter().any(|key| !key.is_empty() && validate_label(key).is_err()) {
        return Err(InvalidMessage::Key);
    }
    Ok(())
}

/// Validates the rules that depend on the topic.
///
/// # Errors
/// Returns `InvalidMessage::KeyCount` if a message for a compacted topic does not have exactly one
/// key, or `InvalidMessage::NoBody` if a message for any other topic has an empty body.
fn check_for_topic(
    topic: &wire::TopicSettings,
    message: &wire::Message,
) -> Result<(), InvalidMessage> {
    let key_count = message.keys.iter().filter(|key| !key.is_empty()).count();
    match topic.compacted() {
        true if key_count != 1 => {
            Err(InvalidMessage::KeyCount { topic: message.topic.clone(), count: key_count })
        }
        // A JMS message may consist of headers alone.
        false if message.body.is_empty() && message.extension.is_none() => {
            Err(InvalidMessage::NoBody)
        }
        _ => Ok(()),
    }
}

/// Rejects a message whose deduplication property is too long for the message ID table.
fn check_deduplication_value(
    topic: &wire::TopicSettings,
    sent: &wire::Message,
) -> Result<(), InvalidMessage> {
    let bytes = message::deduplication_value(topic, sent).map_or(0, |value| value.len());
    if bytes > DEDUPLICATION_VALUE_BYTES_MAX {
        let property = topic.deduplication_property().to_owned();
        return Err(InvalidMessage::LongDeduplicationValue { property, bytes });
    }
    Ok(())
}

fn check_tag(tag: &str) -> Result<(), InvalidLabel> {
    // Tag filters use `|` in their separator.
    if tag.contains('|') { Err(InvalidLabel::Bar) } else { validate_label(tag) }
}

fn check_size(message: &wire::Message) -> Result<(), InvalidMessage> {
    let view = message.view();
    let keys = message::joined_keys(&view);
    let user_properties =
        message.properties.iter().map(|(name, value)| (name.as_str(), value.as_str()));
    let properties = user_properties.chain(message::system_properties(&view, &keys));
    // In the remoting encoding, a separator byte follows each name and each value. Empty keys count too,
    // because nothing else limits their number.
    let empty_keys = message.keys.iter().filter(|key| key.is_empty()).count();
    let bytes =
        properties.map(|(name, value)| name.len() + value.len() + 2).sum::<usize>() + empty_keys;
    if bytes > PROPERTY_BYTES_MAX { Err(InvalidMessage::LargeProperties(bytes)) } else { Ok(()) }
}

/// Checks that the message has at most one of: transaction, delivery time, message group, lite
/// topic and priority.
fn check_one_kind(message: &wire::Message) -> Result<(), InvalidMessage> {
    let kinds = [
        (message.message_type() == MessageType::Transaction, "a transaction"),
        (message.deliver_at_ms.is_some(), "a delivery time"),
        (message.message_group.is_some(), "a message group"),
        (message.lite_topic.is_some(), "a lite topic"),
        (message.priority.is_some(), "a priority"),
    ];
    let mut kinds = kinds.iter().filter(|(has, _)| *has).map(|(_, kind)| (*kind).to_owned());
    match (kinds.next(), kinds.next()) {
        (Some(one), Some(other)) => Err(InvalidMessage::Conflict(one, other)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::test_util::single_node_fixture;

    const NOW_MS: u64 = 1_000_000;
    const DAY: Duration = Duration::from_secs(86_400);

    fn violation(change: impl FnOnce(&mut wire::Message)) -> Option<InvalidMessage> {
        let mut message = wire::Message {
            topic: "orders".into(),
            message_id: "01".into(),
            body: b"hello".as_slice().into(),
            ..Default::default()
        };
        change(&mut message);
        let settings = wire::ClusterSettings {
            delay_max_ms: Some(DAY.as_millis() as u64),
            message_bytes_max: Some(1024),
            ..Default::default()
        };
        check_labels(&message)
            .and_then(|()| check_message(&message, || WallTime(NOW_MS), &settings))
            .and_then(|()| check_one_kind(&message))
            .err()
    }

    #[test]
    fn each_invalid_field_yields_its_specific_error() {
        assert_eq!(violation(|_| ()), None);
        let body = vec![0; 1025];
        assert_eq!(
            violation(|message| message.body = body.into()),
            Some(InvalidMessage::LargeBody(1025, 1024))
        );
        let id = "a".repeat(MESSAGE_ID_BYTES_MAX + 1);
        assert_eq!(
            violation(|message| message.message_id = id),
            Some(InvalidMessage::LongId(MESSAGE_ID_BYTES_MAX + 1))
        );
        assert_eq!(
            violation(|message| message.message_id = " ".into()),
            Some(InvalidMessage::NoId)
        );
        // Remoting consumers would parse the text after the separator as another property.
        assert_eq!(
            violation(|message| message.message_id = "a\u{2}TAGS\u{1}b".into()),
            Some(InvalidMessage::NoId)
        );
        assert_eq!(
            violation(|message| message.tag = Some("a|b".into())),
            Some(InvalidMessage::Tag(InvalidLabel::Bar))
        );
        assert_eq!(
            violation(|message| message.tag = Some("  ".into())),
            Some(InvalidMessage::Tag(InvalidLabel::Blank))
        );
        assert_eq!(violation(|message| message.tag = Some("".into())), None);
        assert_eq!(violation(|message| message.keys = vec![" ".into()]), Some(InvalidMessage::Key));
        assert_eq!(violation(|message| message.keys = vec!["".into()]), None);
        let blank = Some(InvalidMessage::MessageGroup(InvalidLabel::Blank));
        assert_eq!(violation(|message| message.message_group = Some(" ".into())), blank);
        let far_ms = NOW_MS + DAY.as_millis() as u64 + 1;
        let far = Some(InvalidMessage::DeliveryTime(DAY.as_secs()));
        assert_eq!(violation(|message| message.deliver_at_ms = Some(far_ms)), far);
        assert_eq!(violation(|message| message.deliver_at_ms = Some(far_ms - 1)), None);
        assert_eq!(violation(|message| message.born_ms = Some(TIME_MS_MAX)), None);
        assert_eq!(
            violation(|message| message.born_ms = Some(TIME_MS_MAX + 1)),
            Some(InvalidMessage::CreationTime)
        );
        let long = violation(|message| message.check_after_ms = 3_600_001);
        assert_eq!(
            long,
            Some(InvalidMessage::RecoveryDuration { seconds: 3601, seconds_max: 3600 })
        );
    }

    #[test]
    fn compacted_topics_require_a_key_and_other_topics_a_body() {
        let violation = |compacted, body: &'static [u8], keys: &[&str]| {
            let topic = wire::TopicRecord {
                name: "t".into(),
                settings: Some(wire::TopicSettings {
                    compacted: Some(compacted),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let keys = keys.iter().map(|key| (*key).to_owned()).collect();
            let message =
                wire::Message { topic: "t".into(), body: body.into(), keys, ..Default::default() };
            check_for_topic(topic.settings(), &message).err()
        };
        assert_eq!((violation(false, b"a", &[]), violation(true, b"", &["k", ""])), (None, None));
        assert_eq!(violation(false, b"", &["k"]), Some(InvalidMessage::NoBody));
        for keys in [&[][..], &["k", "l"]] {
            let count = keys.len();
            let expected = InvalidMessage::KeyCount { topic: "t".into(), count };
            assert_eq!(violation(true, b"a", keys), Some(expected));
        }
    }

    #[test]
    fn conflicting_message_types_are_rejected() {
        let both = violation(|message| {
            message.deliver_at_ms = Some(NOW_MS + 1);
            message.message_group = Some("g".into());
        });
        let conflict =
            |one: &str, other: &str| Some(InvalidMessage::Conflict(one.into(), other.into()));
        assert_eq!(both, conflict("a delivery time", "a message group"));
        let both = violation(|message| {
            message.set_message_type(MessageType::Transaction);
            message.priority = Some(1);
        });
        assert_eq!(both, conflict("a transaction", "a priority"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn copy_stays_in_its_queue_regardless_of_its_message_group() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let topic = wire::CreateTopic {
            name: "t".to_owned(),
            queue_count: 2,
            settings: Some(wire::TopicSettings {
                message_types: vec![MessageType::Fifo.into()],
                ..Default::default()
            }),
            ..Default::default()
        };
        node.proposer.propose(&command::Command::CreateTopic(topic)).await.unwrap();
        for queue_id in [0, 1].map(QueueId) {
            let mut message = wire::Message {
                topic: "t".to_owned(),
                message_id: queue_id.to_string(),
                message_group: Some("g".to_owned()),
                body: "x".into(),
                ..Default::default()
            };
            message.properties.insert(names::COPY_OF.to_owned(), "b:0:0".to_owned());
            let messages = vec![Record::new(message)];
            let send = SendMessages::new("t".to_owned(), messages, Some(queue_id));
            let stored = send.handle(&node, &RequestContext::for_test(&node)).await.unwrap();
            assert_eq!(stored[0].queue_id, queue_id);
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn topic_deduplicates_by_its_property() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let topic = wire::CreateTopic {
            name: "t".to_owned(),
            queue_count: 1,
            settings: Some(wire::TopicSettings {
                deduplication_property: Some("order".to_owned()),
                ..Default::default()
            }),
            ..Default::default()
        };
        node.proposer.propose(&command::Command::CreateTopic(topic)).await.unwrap();
        // The messages have send IDs, like those of a remoting batch.
        let batch = |first_id: u64, orders: &[&str]| {
            let messages = (first_id..).zip(orders).map(|(send_id, order)| {
                Record::new(wire::Message {
                    topic: "t".to_owned(),
                    message_id: send_id.to_string(),
                    send_id,
                    body: "x".into(),
                    properties: [("order".to_owned(), (*order).to_owned())].into(),
                    ..Default::default()
                })
            });
            SendMessages::new("t".to_owned(), messages.collect(), None)
        };
        let caller = RequestContext::for_test(&node);
        for (send, expected) in
            [(batch(1, &["a", "a", ""]), [0, 0, 1]), (batch(4, &["", "a", "b"]), [2, 0, 3])]
        {
            let stored = send.handle(&node, &caller).await.unwrap();
            let offsets: Vec<u64> = stored.iter().map(|stored| stored.offset.get()).collect();
            assert_eq!(offsets, expected);
        }
        let long = "x".repeat(DEDUPLICATION_VALUE_BYTES_MAX + 1);
        assert!(batch(7, &[long.as_str()]).handle(&node, &caller).await.is_err());
        raft.shutdown().await;
    }

    #[test]
    fn invalid_or_oversized_properties_are_rejected() {
        let put = |value: &str| {
            let value = value.to_owned();
            violation(move |message| drop(message.properties.insert("k".into(), value)))
        };
        assert_eq!(put("v"), None);
        assert_eq!(put("\u{7}"), Some(InvalidMessage::Property));
        // The message id also counts, as the property `UNIQ_KEY`. Each space in this string stands
        // for a separator byte.
        let max_length = PROPERTY_BYTES_MAX - "UNIQ_KEY 01 k  ".len();
        assert_eq!(put(&"v".repeat(max_length)), None);
        let large = Some(InvalidMessage::LargeProperties(PROPERTY_BYTES_MAX + 1));
        assert_eq!(put(&"v".repeat(max_length + 1)), large);
    }
}

//! Protocol-independent request errors. Each protocol maps them to its status codes.

use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_proto::limits::{
    DEDUPLICATION_VALUE_BYTES_MAX, KEYS_MAX, LABEL_BYTES_MAX, MESSAGE_ID_BYTES_MAX,
    PROPERTY_BYTES_MAX,
};
use raftmq_proto::names::{NameError, command_line, topic_not_found_message};
use raftmq_proto::time::WallTime;
use raftmq_raft_store::ProposeError;
use raftmq_transport::rejections;
use serde::{Deserialize, Serialize};

use raftmq_filter::FilterError;
use raftmq_state::{ApplyError, State};

/// The reason why a request was rejected. The message is for users and names the limit or the
/// remedy.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RequestError {
    /// The named topic does not exist and was not created automatically.
    #[error("{}", topic_not_found_message(.0))]
    TopicNotFound(String),
    /// The named consumer group does not exist and was not created automatically.
    #[error(
        "consumer group {0} does not exist; create it with: {command}",
        command = command_line("group create", .0, "")
    )]
    GroupNotFound(String),
    /// The topic name is invalid. The string describes the violated rule.
    #[error("{0}")]
    TopicName(String),
    /// The consumer group name is invalid. The string describes the violated rule.
    #[error("{0}")]
    GroupName(String),
    /// The client ID is missing or empty.
    #[error("the request has no client id")]
    NoClientId,
    /// The client ID, whose length in bytes is given, exceeds [`LABEL_BYTES_MAX`].
    #[error("the client id is {0} bytes long; the limit is {LABEL_BYTES_MAX}")]
    LongClientId(usize),
    /// The gRPC client with this ID has not registered its settings on a telemetry stream.
    #[error("client {0} has not sent its settings to this node")]
    UnknownClient(String),
    /// The date in a valid gRPC signature is malformed, too old or in the future.
    #[error("authentication failed: {0}")]
    SignatureDate(String),
    /// Access control is enabled, but the request has no signature.
    #[error("authentication required; sign the request with an access key and a secret key")]
    NotSigned,
    /// The named user does not exist, or the signature does not match its secret key.
    #[error("authentication failed for user {0}: unknown user or wrong secret key")]
    WrongSignature(String),
    /// The named user exists, but an admin has disabled it.
    #[error("user {0} is disabled")]
    UserDisabled(String),
    /// The user's policies do not permit the request.
    #[error(
        "permission denied: user {user} needs {actions} on {resource}, but no policy allows it \
         from {from} or a policy denies it"
    )]
    NotAllowed {
        /// The user that signed the request.
        user: String,
        /// The actions of which one is required, joined with "or".
        actions: String,
        /// The resource in policy syntax, such as `Topic:orders`.
        resource: String,
        /// The source address that the policies were evaluated for.
        from: IpAddr,
    },
    /// The request requires a super user, and the named user is not one.
    #[error("permission denied: user {0} is not a super user")]
    NotSuper(String),
    /// A message failed validation.
    #[error(transparent)]
    Message(#[from] InvalidMessage),
    /// The topic does not accept messages of this type.
    #[error(
        "topic {topic} accepts {taken} messages, not {message_type}; use a topic created with \
         --type {}",
        message_type.to_lowercase()
    )]
    MessageType {
        /// The topic that the message was sent to.
        topic: String,
        /// The type of the message, such as `FIFO`.
        message_type: String,
        /// The types that the topic accepts.
        taken: String,
    },
    /// The queue ID is out of range.
    #[error("topic {topic} has no queue {queue_id}; valid queue ids are 0 to {last}")]
    NoQueue {
        /// The topic that the request names.
        topic: String,
        /// The requested queue ID, which may be negative.
        queue_id: i64,
        /// The highest valid queue ID.
        last: usize,
    },
    /// The offset is not in `min..=max`.
    #[error("offset {offset} is outside the queue's range of {min} to {max}")]
    OffsetOutside {
        /// The requested offset, which may be negative.
        offset: i64,
        /// The offset of the oldest retained message.
        min: QueueOffset,
        /// The offset that the next message will get.
        max: QueueOffset,
    },
    /// The group has no offset in the queue, so the client must choose where to start.
    #[error("group {group} has no committed offset for queue {queue_id} of topic {topic}")]
    NoOffset {
        /// The consumer group that the request names.
        group: String,
        /// The topic that contains the queue.
        topic: String,
        /// The queue without a committed offset.
        queue_id: QueueId,
    },
    /// The message at this queue offset could not be read from the log.
    #[error("the message at offset {0} cannot be read on this node")]
    Unreadable(QueueOffset),
    /// The receipt handle is malformed, or was issued for another group or topic.
    #[error("the receipt handle does not belong to this group and topic")]
    ForeignReceipt,
    /// The recall handle is malformed, or was not issued for the named topic.
    #[error("the recall handle does not belong to a message of topic {0}")]
    ForeignRecallHandle(String),
    /// A request to end a transaction has a blank transaction ID.
    #[error("the transaction id must not be blank")]
    NoTransactionId,
    /// The transaction has already ended with a different outcome.
    #[error("transaction {transaction_id} was {how} at {}", format_time(*ended_ms))]
    TransactionEnded {
        /// The ID from the request.
        transaction_id: String,
        /// The recorded outcome in words, such as "committed".
        how: String,
        /// The time at which it ended.
        ended_ms: WallTime,
    },
    /// The filter expression is invalid. The string describes the problem.
    #[error("{0}")]
    Filter(String),
    /// The invisible duration is missing or out of range.
    #[error("the invisible duration must be between {min_s} s and {max_s} s")]
    InvisibleDuration {
        /// The shortest allowed duration in seconds.
        min_s: u64,
        /// The longest allowed duration in seconds.
        max_s: u64,
    },
    /// The long-polling timeout does not fit into the request's deadline.
    #[error("long polling for {asked_ms} ms exceeds the {available_ms} ms left by the deadline")]
    PollingTime {
        /// The longest timeout that the deadline allows.
        available_ms: u64,
        /// The requested timeout.
        asked_ms: u64,
    },
    /// The offset, message count or time at which a lite subscription starts is negative.
    #[error("invalid start position {0} for a lite topic")]
    LiteStart(i64),
    /// An ordinary consumer tried to consume the named parent of lite topics.
    #[error("topic {0} has type LITE; only lite consumers can receive from it")]
    OnlyLiteConsumers(String),
    /// The named consumer group already has members that use the other consumption mode (pop or
    /// client-side rebalancing).
    #[error(
        "consumer group {0} has both gRPC and remoting members, which cannot share queues; the \
         members that joined first keep the queues, so move the others to a separate group"
    )]
    MixedGroup(String),
    /// An operator has restricted the topic or paused the consumer group.
    #[error(transparent)]
    Restricted(#[from] Restriction),
    /// A transaction needs several broker groups, or one of its topics is moving.
    #[error("{0}")]
    Misplaced(String),
    /// An invalid argument that no other variant covers.
    #[error("{0}")]
    Invalid(String),
    /// A resource limit was reached; a retry may succeed. Construct it with [`Self::over_limit`].
    #[error(transparent)]
    OverLimit(Limit),
    /// A disk is nearly full. The string identifies the disk.
    #[error("{0}")]
    DiskFull(String),
    /// The request does not fit into a log entry. The string gives the size and the limit.
    #[error("{0}")]
    TooLarge(String),
    /// The request cannot be served now, for example because there is no leader, a node runs too
    /// old a version, or the object store is unreachable.
    #[error("{0}")]
    Unavailable(String),
    /// The state machine rejected the command.
    #[error(transparent)]
    Rejected(#[from] ApplyError),
}

/// An operator's restriction of a topic or consumer group, which lasts until an operator lifts it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Restriction {
    /// The permission of the named topic does not allow sends.
    #[error(
        "topic {0} is not writable; allow sends with: {command}",
        command = command_line("topic update", .0, "--permission read-write")
    )]
    TopicNotWritable(String),
    /// The permission of the named topic does not allow receives and pulls.
    #[error(
        "topic {0} is not readable; allow receives with: {command}",
        command = command_line("topic update", .0, "--permission read-write")
    )]
    TopicNotReadable(String),
    /// The named consumer group is paused.
    #[error(
        "consumer group {0} is paused; resume it with: {command}",
        command = command_line("group update", .0, "--paused false")
    )]
    GroupPaused(String),
    /// The named consumer group does not allow broadcasting push consumers.
    #[error(
        "consumer group {0} does not allow broadcasting; allow it with: {command}",
        command = command_line("group update", .0, "--broadcasting true")
    )]
    BroadcastingDisabled(String),
}

impl Restriction {
    /// Returns the restriction that keeps a consumer group from receiving from a topic, if any.
    pub(crate) fn of_delivery(state: &State, ids: GroupTopic) -> Option<Self> {
        let group = state.groups.get(&ids.group)?;
        let topic = &state.topics.get(&ids.topic)?.record;
        if group.settings().paused() {
            return Some(Self::GroupPaused(group.name.clone()));
        }
        (!topic.settings().permission().is_readable())
            .then(|| Self::TopicNotReadable(topic.name.clone()))
    }
}

/// The resource limit that a request exceeded. The values come from the rejecting node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum Limit {
    /// Producers exceeded a topic's send rate limit.
    #[error("send rate limit exceeded for topic {topic} ({max} messages/s); retry with backoff")]
    SendRate {
        /// The topic that is being throttled.
        topic: String,
        /// The limit in messages per second.
        max: u32,
    },
    /// A send would exceed the limit on a topic's unconsumed bytes.
    #[error(
        "topic {topic} is full: {bytes} bytes are unconsumed, and its limit is {max}; retry when its \
         consumers have caught up, or raise the limit with `raftmq topic update --max-size`"
    )]
    TopicSize {
        /// The topic that rejects the send.
        topic: String,
        /// The unconsumed bytes in this broker group.
        bytes: u64,
        /// The limit in bytes.
        max: u64,
    },
    /// A transaction sends to another broker group, and the outbox has no room.
    #[error(
        "the outbox for topic {topic} is full: {bytes} bytes wait for other broker groups, and the \
         limit is {max}; `raftmq cluster status` shows what blocks them"
    )]
    Outbox {
        /// The topic to which the transaction sends.
        topic: String,
        /// The size of the topic's records, or of the whole outbox.
        bytes: u64,
        /// The limit in bytes.
        max: u64,
    },
    /// Too many receive requests of one group are long polling on one topic.
    #[error("long-polling limit reached for consumer group {group} on topic {topic} ({max})")]
    WaitingReceives {
        /// The consumer group of the waiting requests.
        group: String,
        /// The topic that they wait on.
        topic: String,
        /// The maximum number of waiting requests.
        max: usize,
    },
    /// Too many long polls are in progress on the node.
    #[error("this node is at its limit of {max} concurrent receives and pulls")]
    Polls {
        /// The maximum number of receives and pulls, across all clients.
        max: usize,
    },
    /// Too many requests other than long polls are in progress on the node.
    #[error("this node is at its limit of {max} concurrent requests")]
    Requests {
        /// The maximum number of such requests, across all clients.
        max: usize,
    },
    /// The memory budget for requests in progress is exhausted. There is no fixed limit to report,
    /// because a client's share depends on the usage of other clients.
    #[error(
        "request memory limit reached for this node, this client or its source IP; retry with \
         backoff"
    )]
    RequestBytes,
    /// The memory budget for waiting remoting pulls and open gRPC streams is exhausted.
    #[error(
        "memory limit for waiting pulls reached for this node or this client; retry with backoff, \
         or raise memory_limit"
    )]
    WaitingBytes,
    /// The memory budget for responses that clients have not read yet is exhausted.
    #[error("memory limit for unread responses reached on this node; retry with backoff")]
    ResponseBytes,
    /// The client registry is full, and no client can be evicted.
    #[error(
        "client limit reached for this node or source IP ({count} clients, {} MiB of client data)",
        *bytes >> 20
    )]
    Clients {
        /// The number of registered clients.
        count: usize,
        /// The memory used for the settings and subscriptions that they have reported.
        bytes: usize,
    },
    /// There are too many topics and consumer groups to create another one automatically.
    #[error(
        "auto-creation limit reached ({topics} topics, {groups} consumer groups); delete unused \
         ones, or create the topic or group with raftmq"
    )]
    Topics {
        /// The number of topics that count towards the limit.
        topics: usize,
        /// The number of consumer groups that count towards the limit.
        groups: usize,
    },
    /// The memory budget for long filter expressions is exhausted.
    #[error(
        "memory limit of {} MiB reached for filters longer than {short_bytes} bytes (one user may \
         use 80 % of what the others leave); use a shorter filter or delete unused consumer groups",
        *max_bytes >> 20
    )]
    FilterBytes {
        /// The size of the budget.
        max_bytes: usize,
        /// The length up to which an expression is always accepted.
        short_bytes: usize,
    },
    /// The memory budget for topics, consumer groups, lite topics, offsets and locks is exhausted.
    #[error(
        "memory limit of {} MiB reached for topics, consumer groups, lite topics and offsets (one \
         user may use 80 % of what the others leave); delete unused topics or consumer groups, or \
         give the brokers more memory",
        *max_bytes >> 20
    )]
    StateBytes {
        /// The size of the budget.
        max_bytes: usize,
    },
    /// There are too many lite topic subscriptions across all nodes of the Raft group.
    #[error(
        "lite subscription limit reached ({max} across all clients; one user may use 80 % of what \
         the others leave); unsubscribe from unused lite topics"
    )]
    LiteSubscriptions {
        /// The maximum number of subscriptions, across all clients and groups.
        max: usize,
    },
    /// The broker group cannot commit a send before its deadline, because of the sends that are queued before it.
    #[error(
        "the broker group is overloaded: storing the send would take {wait_ms} ms, but its timeout \
         leaves {left_ms} ms; retry with backoff"
    )]
    Backlog {
        /// The expected time until the send would be stored.
        wait_ms: u64,
        /// The time that was left.
        left_ms: u64,
    },
    /// The topics of a team have accepted as many bytes per second as they may.
    #[error(
        "team {team} has reached its limit max_send_bytes_rate of {max} bytes/s; retry with backoff, \
         or ask a super user to raise the limit"
    )]
    TeamRate {
        /// The team that is being throttled.
        team: String,
        /// The limit in bytes per second.
        max: u32,
    },
    /// A user or team has used its hourly quota of the audit trail.
    #[error(
        "{account} has added its limit of {max_mib} MiB to the audit trail in this hour; retry \
         later, or ask a super user to make the request"
    )]
    AuditQuota {
        /// The user or team, with its kind.
        account: String,
        /// The limit in MiB.
        max_mib: usize,
    },
    /// A team stores as many bytes as it may.
    #[error(
        "team {team} stores {bytes} bytes, and its limit max_stored_bytes is {max}; shorten the \
         retention of its topics, purge them, or ask a super user to raise the limit"
    )]
    TeamSize {
        /// The team that owns the topic.
        team: String,
        /// The size of its messages in this broker group.
        bytes: u64,
        /// The limit in bytes.
        max: u64,
    },
}

impl Limit {
    /// Counts requests that this limit has rejected.
    pub(crate) fn count_rejections(&self, count: usize) {
        let rejected = metrics::counter!("raftmq_requests_rejected_total", "cause" => self.cause());
        rejected.increment(count as u64);
    }

    /// Returns the `cause` label for `raftmq_requests_rejected_total`.
    fn cause(&self) -> &'static str {
        match self {
            Self::SendRate { .. } => "send_rate",
            Self::TopicSize { .. } => "topic_size",
            Self::Outbox { .. } => "outbox",
            Self::WaitingReceives { .. } => "waiting_receives",
            Self::Polls { .. } => "polls",
            Self::Requests { .. } => "requests",
            Self::RequestBytes => "request_bytes",
            Self::WaitingBytes => "waiting_bytes",
            Self::ResponseBytes => "response_bytes",
            Self::Clients { .. } => "clients",
            Self::Topics { .. } => "topics",
            Self::FilterBytes { .. } => "filter_bytes",
            Self::StateBytes { .. } => "state_bytes",
            Self::LiteSubscriptions { .. } => "lite_subscriptions",
            Self::Backlog { .. } => "backlog",
            Self::TeamRate { .. } => "team_rate",
            Self::AuditQuota { .. } => "audit_quota",
            Self::TeamSize { .. } => "team_size",
        }
    }
}

/// The reason why a message failed validation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum InvalidMessage {
    /// The send request is empty.
    #[error("a send request must contain at least one message")]
    NoMessage,
    /// The total number of keys in the request, which is given, exceeds [`KEYS_MAX`].
    #[error("the messages of the request have {0} keys in total; the limit is {KEYS_MAX}")]
    ManyKeys(usize),
    /// The messages of one request name different topics.
    #[error("all messages of a request must have the same topic")]
    SeveralTopics,
    /// The body is empty.
    #[error("the message body must not be empty")]
    NoBody,
    /// The size of the body exceeds `message_size_max`. Both are given, in bytes.
    #[error("the message body is {0} bytes; the limit is {1} (message_size_max)")]
    LargeBody(usize, usize),
    /// A user property has this name, which RocketMQ reserves for a system property.
    #[error("the property name {0} is reserved")]
    ReservedProperty(String),
    /// The name or value of a property contains a control character.
    #[error("a property must not contain control characters")]
    Property,
    /// The properties, whose total size in bytes is given, exceed [`PROPERTY_BYTES_MAX`].
    #[error("the message properties are {0} bytes; the limit is {PROPERTY_BYTES_MAX}")]
    LargeProperties(usize),
    /// The property by which the topic deduplicates exceeds [`DEDUPLICATION_VALUE_BYTES_MAX`].
    #[error(
        "the topic deduplicates by the property {property}, whose value is {bytes} bytes long; the \
         limit is {DEDUPLICATION_VALUE_BYTES_MAX}, so send a shorter identifier"
    )]
    LongDeduplicationValue {
        /// The name of the property.
        property: String,
        /// The length of its value.
        bytes: usize,
    },
    /// The tag is not a valid label.
    #[error("a message tag {0}")]
    Tag(InvalidLabel),
    /// A key is blank or contains a control character.
    #[error("a message key must not be blank or contain control characters")]
    Key,
    /// A message for a compacted topic does not have exactly one key.
    #[error("topic {topic} is compacted, so each message must have exactly one key, not {count}")]
    KeyCount {
        /// The compacted topic.
        topic: String,
        /// The number of keys that the message has.
        count: usize,
    },
    /// The message ID is blank or contains a control character.
    #[error("the message id must not be blank or contain control characters")]
    NoId,
    /// The message ID, whose length in bytes is given, exceeds [`MESSAGE_ID_BYTES_MAX`].
    #[error("the message id is {0} bytes long; the limit is {MESSAGE_ID_BYTES_MAX}")]
    LongId(usize),
    /// The message group of a FIFO message is not a valid label.
    #[error("a message group {0}")]
    MessageGroup(InvalidLabel),
    /// The lite topic name is not a valid label.
    #[error("a lite topic name {0}")]
    LiteTopic(InvalidLabel),
    /// The priority is negative.
    #[error("a priority must not be negative")]
    Priority,
    /// The delay before the first check of a transaction is too long.
    #[error("the transaction recovery duration is {seconds} s; the limit is {seconds_max} s")]
    RecoveryDuration {
        /// The requested delay.
        seconds: u64,
        /// The longest allowed delay.
        seconds_max: u64,
    },
    /// The creation time is after the year 9999.
    #[error("the creation time is after the year 9999; check for milliseconds given as seconds")]
    CreationTime,
    /// The delivery time exceeds the maximum delay, which is given in seconds.
    #[error("the delivery time is more than {0} s in the future")]
    DeliveryTime(u64),
    /// The message has two attributes that imply different message types. The strings name them,
    /// for example "a delivery time" and "a message group".
    #[error("a message cannot have both {0} and {1}")]
    Conflict(String, String),
    /// The body could not be decompressed. The string gives the cause.
    #[error("failed to decompress the message body: {0}")]
    Compression(String),
}

/// The reason why a label, such as a tag or a message group, is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum InvalidLabel {
    #[error("must not be blank")]
    Blank,
    #[error("must not contain control characters")]
    Control,
    #[error("must not contain '|'")]
    Bar,
}

/// Validates a label that is used to order, route or look up messages.
///
/// # Errors
/// Returns [`InvalidLabel::Blank`] if `text` is blank, or [`InvalidLabel::Control`] if it contains
/// control characters.
pub(crate) fn validate_label(text: &str) -> Result<(), InvalidLabel> {
    if text.trim().is_empty() {
        Err(InvalidLabel::Blank)
    } else if has_control_chars(text) {
        Err(InvalidLabel::Control)
    } else {
        Ok(())
    }
}

/// Returns whether `text` contains a Unicode control character. The remoting protocol uses two of
/// them as separators in message properties.
pub fn has_control_chars(text: &str) -> bool {
    // Almost all text is printable ASCII. This loop has no early exit, so the compiler vectorizes it.
    let is_printable = text.bytes().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    !is_printable && text.chars().any(char::is_control)
}

impl RequestError {
    /// Returns the error for an invalid topic name.
    pub fn topic_name(error: &NameError) -> Self {
        Self::TopicName(error.to_string())
    }

    pub(crate) fn group_name(error: &NameError) -> Self {
        Self::GroupName(error.to_string())
    }

    /// Returns whether a node with stale state could return this error for a valid request.
    pub(crate) fn depends_on_state(&self) -> bool {
        matches!(
            self,
            Self::TopicNotFound(_)
                | Self::GroupNotFound(_)
                | Self::MessageType { .. }
                | Self::NoQueue { .. }
                | Self::OffsetOutside { .. }
                | Self::Restricted(_)
                | Self::ForeignReceipt
        )
    }

    /// Creates an error for an exceeded limit, and records the rejection for the metrics and the problems.
    pub fn over_limit(limit: Limit) -> Self {
        let cause = limit.cause();
        limit.count_rejections(1);
        match &limit {
            // An operator has asked for these rejections.
            Limit::SendRate { .. } | Limit::TeamRate { .. } | Limit::TeamSize { .. } => (),
            // It concerns only one user.
            Limit::AuditQuota { .. } => (),
            Limit::TopicSize { topic, .. } | Limit::Outbox { topic, .. } => {
                rejections::record(cause, Some(topic), &limit);
            }
            _ => rejections::record(cause, None, &limit),
        }
        Self::OverLimit(limit)
    }
}

/// Formats a time as an RFC 3339 timestamp in UTC.
fn format_time(time: WallTime) -> String {
    prost_types::Timestamp::from(SystemTime::UNIX_EPOCH + Duration::from_millis(time.get()))
        .to_string()
}

/// The error of a request handler: either a final rejection or a signal to retry on the leader.
#[derive(Clone, Debug, thiserror::Error)]
pub enum HandleError {
    /// The request is rejected, and the error is returned to the client.
    #[error(transparent)]
    Rejected(#[from] RequestError),
    /// This node is not the leader, or the outcome of the proposal is unknown.
    #[error(transparent)]
    RetryOnLeader(ProposeError),
}

impl From<ProposeError> for HandleError {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader | ProposeError::OutcomeUnknown | ProposeError::Stopped(_) => {
                Self::RetryOnLeader(error)
            }
            ProposeError::TooLarge { .. } => {
                Self::Rejected(RequestError::TooLarge(error.to_string()))
            }
            ProposeError::Overloaded { wait, left } => {
                let [wait_ms, left_ms] = [wait, left].map(|time| time.as_millis() as u64);
                Self::Rejected(RequestError::over_limit(Limit::Backlog { wait_ms, left_ms }))
            }
            ProposeError::UnsupportedFeatureLevel { .. } => {
                Self::Rejected(RequestError::Unavailable(error.to_string()))
            }
        }
    }
}

impl From<ApplyError> for HandleError {
    fn from(error: ApplyError) -> Self {
        Self::Rejected(error.into())
    }
}

impl From<InvalidMessage> for HandleError {
    fn from(error: InvalidMessage) -> Self {
        Self::Rejected(error.into())
    }
}

impl From<FilterError> for RequestError {
    fn from(error: FilterError) -> Self {
        Self::Filter(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_mismatch_error_names_the_topic_type_to_create() {
        let [topic, message_type, taken] = ["t", "FIFO", "NORMAL"].map(str::to_owned);
        let text = RequestError::MessageType { topic, message_type, taken }.to_string();
        assert!(text.ends_with("--type fifo"), "{text}");
    }

    #[test]
    fn limit_error_round_trips_with_its_values() {
        let error = RequestError::OverLimit(Limit::Clients { count: 7, bytes: 3 << 20 });
        let bytes = minicbor_serde::to_vec(&error).unwrap();
        assert_eq!(minicbor_serde::from_slice::<RequestError>(&bytes).unwrap(), error);
        let text = error.to_string();
        assert!(text.ends_with("(7 clients, 3 MiB of client data)"), "{text}");
    }

    #[test]
    fn transaction_end_time_is_formatted_as_rfc_3339() {
        let transaction_id = "7".to_owned();
        let how = "committed".to_owned();
        let ended = RequestError::TransactionEnded {
            transaction_id,
            how,
            ended_ms: WallTime(1_797_888_226_922),
        };
        assert_eq!(ended.to_string(), "transaction 7 was committed at 2026-12-21T21:23:46.922Z");
    }
}

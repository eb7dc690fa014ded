//! Why calls are refused: each reason with its sentence. A protocol gives them its own codes.

use std::net::IpAddr;
use std::time::Duration;
use std::time::SystemTime;

use raftmq_proto::limits::BODY_BYTES_MAX;
use raftmq_proto::limits::KEYS_MAX;
use raftmq_proto::limits::LABEL_BYTES_MAX;
use raftmq_proto::limits::MESSAGE_ID_BYTES_MAX;
use raftmq_proto::limits::PROPERTY_BYTES_MAX;
use raftmq_proto::names::NameError;
use raftmq_proto::names::no_topic;
use raftmq_proto::names::quoted;
use raftmq_raft_store::ProposeError;
use serde::Deserialize;
use serde::Serialize;

use crate::state::Rejection;

/// Why a call was refused. The text is for people, and names the limit or what to do.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum Refusal {
    #[error("{}", no_topic(.0))]
    TopicNotFound(String),
    #[error(
        "consumer group {0} does not exist; create it with: raftmq group create {word}",
        word = quoted(.0)
    )]
    GroupNotFound(String),
    /// The name of a topic breaks a rule: the sentence says which.
    #[error("{0}")]
    TopicName(String),
    /// The same for a consumer group.
    #[error("{0}")]
    GroupName(String),
    #[error("the request has no client id")]
    NoClientId,
    #[error("the client id has {0} bytes; at most {LABEL_BYTES_MAX} are allowed")]
    LongClientId(usize),
    #[error("client {0} has not sent its settings to this node")]
    UnknownClient(String),
    #[error("client id {0} belongs to another user; give each client an id of its own")]
    ForeignClient(String),
    #[error("access control is on: sign in with the access key and the secret key of a user")]
    NotSigned,
    #[error("there is no user {0} with this secret key")]
    WrongSignature(String),
    #[error("user {0} is disabled")]
    UserDisabled(String),
    #[error(
        "user {user} needs {actions} on {resource}: no policy allows it from {from}, or one denies it"
    )]
    NotAllowed { user: String, actions: String, resource: String, from: IpAddr },
    #[error("only super users can do this, and user {0} is not one")]
    NotSuper(String),
    /// Something is wrong with a message.
    #[error(transparent)]
    Message(#[from] Fault),
    #[error(
        "a {message_type} message was sent to topic {topic}, which takes {taken}: use a topic that was created with --type {}",
        message_type.to_lowercase()
    )]
    MessageType { topic: String, message_type: String, taken: String },
    #[error("topic {topic} has no queue {queue_id}; it has 0 to {last}")]
    NoQueue { topic: String, queue_id: i64, last: usize },
    #[error("offset {offset} is outside the queue, which has {min} to {max}")]
    OffsetOutside { offset: i64, min: u64, max: u64 },
    #[error("group {group} has no offset in queue {queue_id} of topic {topic}")]
    NoOffset { group: String, topic: String, queue_id: u32 },
    #[error("the message at offset {0} cannot be read at this node")]
    Unreadable(u64),
    #[error("the receipt handle does not belong to this group and topic")]
    ForeignReceipt,
    #[error("the recall handle is not one of a message sent to topic {0}")]
    ForeignRecallHandle(String),
    #[error("the transaction id must not be blank")]
    NoTransactionId,
    #[error("transaction {transaction_id} was {how} at {}", time(*ended_ms))]
    TransactionEnded { transaction_id: String, how: String, ended_ms: u64 },
    /// A filter expression cannot be used: the sentence says why.
    #[error("{0}")]
    Filter(String),
    #[error("the invisible duration must be {min_s} s to {max_s} s")]
    InvisibleDuration { min_s: u64, max_s: u64 },
    #[error("the deadline leaves {available_ms} ms for a wait of {asked_ms} ms")]
    PollingTime { available_ms: u64, asked_ms: u64 },
    #[error("a consumer cannot begin at {0} in a lite topic")]
    LiteStart(i64),
    #[error("topic {0} has the type LITE: only lite consumers can receive from it")]
    OnlyLiteConsumers(String),
    #[error(
        "consumer group {0} has members that use the gRPC protocol and members that use the remoting protocol; they \
         cannot share its queues, and those that came first have them: give the others a group of their own"
    )]
    MixedGroup(String),
    /// Other nonsense.
    #[error("{0}")]
    Invalid(String),
    /// A limit is reached; later it may not be. See [`Self::over_limit`].
    #[error(transparent)]
    OverLimit(Limit),
    /// A disk is nearly full: the sentence says which.
    #[error("{0}")]
    DiskFull(String),
    #[error("{0}")]
    TooLarge(String),
    /// It cannot be carried out now: there is no leader, some node is too old, or the object store does not answer.
    #[error("{0}")]
    Unavailable(String),
    /// The state says no.
    #[error(transparent)]
    Rejected(#[from] Rejection),
}

/// Which limit is reached. The figures are those of the node that refuses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum Limit {
    #[error(
        "topic {topic} takes {max} messages a second, and that many were sent to it; try again in a moment"
    )]
    SendRate { topic: String, max: u32 },
    #[error("{max} receives of consumer group {group} wait for messages of topic {topic} already")]
    WaitingReceives { group: String, topic: String, max: usize },
    #[error("this node is at its limit of {max} concurrent receives and pulls")]
    Polls { max: usize },
    #[error("this node is at its limit of {max} concurrent requests")]
    Requests { max: usize },
    /// No one figure: what a client gets depends on what the others hold.
    #[error(
        "this node holds too many bytes of requests, or too many of this client or its address; try again in a moment"
    )]
    RequestBytes,
    /// The same.
    #[error("this node holds too many answers that were not read; try again in a moment")]
    Answers,
    #[error(
        "this node has no room for another client, or none for one at this address: it knows {count} clients, with \
         {} MiB of data about them",
        *bytes >> 20
    )]
    Clients { count: usize, bytes: usize },
    #[error(
        "there are {topics} topics and {groups} consumer groups, and no more are created automatically: delete some, or \
         create it with raftmq"
    )]
    Topics { topics: usize, groups: usize },
    #[error(
        "consumer groups have {} MiB of filters with more than {short_bytes} bytes, which is the limit: use a shorter filter, \
         or delete consumer groups that are not used",
        *max_bytes >> 20
    )]
    FilterBytes { max_bytes: usize, short_bytes: usize },
    #[error(
        "all clients together may have {max} subscriptions to lite topics: unsubscribe from those that are not needed"
    )]
    LiteSubscriptions { max: usize },
}

impl Limit {
    /// The label `cause` of `raftmq_requests_refused_total`.
    fn cause(&self) -> &'static str {
        match self {
            Self::SendRate { .. } => "send_rate",
            Self::WaitingReceives { .. } => "waiting_receives",
            Self::Polls { .. } => "polls",
            Self::Requests { .. } => "requests",
            Self::RequestBytes => "request_bytes",
            Self::Answers => "answers",
            Self::Clients { .. } => "clients",
            Self::Topics { .. } => "topics",
            Self::FilterBytes { .. } => "filter_bytes",
            Self::LiteSubscriptions { .. } => "lite_subscriptions",
        }
    }
}

/// What is wrong with a message.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum Fault {
    #[error("a send needs at least one message")]
    NoMessage,
    #[error("the messages of a request have {0} keys; at most {KEYS_MAX} are allowed")]
    ManyKeys(usize),
    #[error("all messages of a request must have the same topic")]
    SeveralTopics,
    #[error("the message body must not be empty")]
    NoBody,
    #[error("the message body has {0} bytes; at most {BODY_BYTES_MAX} are allowed")]
    LargeBody(usize),
    #[error("the property name {0} is reserved")]
    ReservedProperty(String),
    #[error("a property must not hold control characters")]
    Property,
    #[error("{0} bytes of properties; at most {PROPERTY_BYTES_MAX} are allowed")]
    LargeProperties(usize),
    #[error("a message tag {0}")]
    Tag(Flaw),
    #[error("a message key must not be blank or hold control characters")]
    Key,
    #[error(
        "topic {topic} keeps the newest message of each key: give each message one key, not {count}"
    )]
    KeyCount { topic: String, count: usize },
    #[error("the message id must not be blank or hold control characters")]
    NoId,
    #[error("the message id has {0} bytes; at most {MESSAGE_ID_BYTES_MAX} are allowed")]
    LongId(usize),
    #[error("a message group {0}")]
    MessageGroup(Flaw),
    #[error("the name of a lite topic {0}")]
    LiteTopic(Flaw),
    #[error("a priority must not be negative")]
    Priority,
    #[error("a recovery duration of {seconds} s; at most {seconds_max} s are allowed")]
    RecoveryDuration { seconds: u64, seconds_max: u64 },
    #[error("the creation time is after the year 9999: were milliseconds given as seconds?")]
    CreationTime,
    #[error("the delivery time is more than {0} s ahead")]
    DeliveryTime(u64),
    #[error("a message cannot have both {0} and {1}")]
    Conflict(String, String),
    #[error("consumers could not decompress the message body: {0}")]
    Compression(String),
}

/// What is wrong with a short text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub(crate) enum Flaw {
    #[error("must not be blank")]
    Blank,
    #[error("must not hold control characters")]
    Control,
    #[error("must not hold a |")]
    Bar,
}

/// Checks a text that messages are ordered, placed or found by.
///
/// # Errors
/// It is blank or holds control characters.
pub(crate) fn check_label(text: &str) -> Result<(), Flaw> {
    if text.trim().is_empty() {
        Err(Flaw::Blank)
    } else if has_control(text) {
        Err(Flaw::Control)
    } else {
        Ok(())
    }
}

pub(crate) fn has_control(text: &str) -> bool {
    text.chars().any(char::is_control)
}

impl Refusal {
    pub(crate) fn topic_name(error: &NameError) -> Self {
        Self::TopicName(error.to_string())
    }

    pub(crate) fn group_name(error: &NameError) -> Self {
        Self::GroupName(error.to_string())
    }

    /// Whether a node that lacks the latest changes might refuse a valid request for this reason.
    pub(crate) fn depends_on_state(&self) -> bool {
        matches!(
            self,
            Self::TopicNotFound(_)
                | Self::GroupNotFound(_)
                | Self::MessageType { .. }
                | Self::NoQueue { .. }
                | Self::OffsetOutside { .. }
        )
    }

    /// A limit is reached, which is counted.
    pub(crate) fn over_limit(limit: Limit) -> Self {
        metrics::counter!("raftmq_requests_refused_total", "cause" => limit.cause()).increment(1);
        Self::OverLimit(limit)
    }
}

/// Milliseconds since 1970 as RFC 3339, in UTC.
fn time(ms: u64) -> String {
    prost_types::Timestamp::from(SystemTime::UNIX_EPOCH + Duration::from_millis(ms)).to_string()
}

/// Why a call was not carried out here: refused for good, or to be tried again at the leader.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum Failure {
    /// The answer is no.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// This node does not lead, or the outcome is not known.
    #[error(transparent)]
    Elsewhere(ProposeError),
}

impl From<ProposeError> for Failure {
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader | ProposeError::Unknown | ProposeError::Stopped(_) => {
                Self::Elsewhere(error)
            }
            ProposeError::TooLarge { .. } => Self::Refused(Refusal::TooLarge(error.to_string())),
            ProposeError::NotYet { .. } => Self::Refused(Refusal::Unavailable(error.to_string())),
        }
    }
}

impl From<Rejection> for Failure {
    fn from(rejection: Rejection) -> Self {
        Self::Refused(rejection.into())
    }
}

impl From<Fault> for Failure {
    fn from(fault: Fault) -> Self {
        Self::Refused(fault.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_sends_to_a_topic_of_another_type_is_told_which_to_create() {
        let [topic, message_type, taken] = ["t", "FIFO", "NORMAL"].map(str::to_owned);
        let refused = Refusal::MessageType { topic, message_type, taken }.to_string();
        assert!(refused.ends_with("--type fifo"), "{refused}");
    }

    #[test]
    fn a_limit_reaches_another_node_with_its_figures() {
        let refusal = Refusal::OverLimit(Limit::Clients { count: 7, bytes: 3 << 20 });
        let bytes = rmp_serde::to_vec_named(&refusal).unwrap();
        assert_eq!(rmp_serde::from_slice::<Refusal>(&bytes).unwrap(), refusal);
        let text = refusal.to_string();
        assert!(text.ends_with("it knows 7 clients, with 3 MiB of data about them"), "{text}");
    }

    #[test]
    fn people_can_read_when_a_transaction_ended() {
        let (transaction_id, how) = ("7".to_owned(), "committed".to_owned());
        let ended = Refusal::TransactionEnded { transaction_id, how, ended_ms: 1_797_888_226_922 };
        assert_eq!(ended.to_string(), "transaction 7 was committed at 2026-12-21T21:23:46.922Z");
    }
}

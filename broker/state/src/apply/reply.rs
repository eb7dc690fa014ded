//! The results and errors of applying a command.

use std::borrow::Cow;
use std::sync::Arc;

use bytes::Bytes;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::names::command_line;
use raftmq_proto::raftmq as wire;
use serde::{Deserialize, Serialize};

use crate::IndexEntry;

/// The result of applying one command.
#[derive(Clone, Debug, PartialEq)]
pub enum CommandReply {
    /// The messages were stored. The results are in the same order as the messages in the command.
    Sent(Vec<Sent>),
    /// The topic that was created or updated.
    Topic(wire::TopicRecord),
    /// The consumer group that was created or updated.
    Group(wire::GroupRecord),
    /// The messages that the leader may now deliver to the consumer.
    Popped(Vec<Popped>),
    /// The due timers, which schedule delayed messages and transaction checks, were fired.
    Fired(FiredTimers),
    /// The delayed message was recalled by this command or an earlier one.
    Recalled {
        /// The ID of the recalled message.
        message_id: Bytes,
    },
    /// The outcome of the transaction, which this command or an earlier one ended.
    TransactionEnded(wire::TransactionOutcomeRecord),
    /// Messages, deliveries or lite topics were moved or removed. One command processes a limited
    /// number, so the leader may have to repeat it.
    Processed {
        /// The number of items that this command processed.
        count: u64,
    },
    /// The client's lite topic subscriptions were updated.
    SubscribedLite {
        /// The (client ID, lite topic name) of each exclusive subscription that the client took
        /// over from another client.
        displaced: Vec<(Arc<str>, String)>,
    },
    /// Whether the request for a queue lock (used for orderly consumption) succeeded, for each
    /// requested queue.
    Locked(Vec<bool>),
    /// The invisible time was changed.
    InvisibleTimeChanged {
        /// The new value that identifies the delivery in its receipt. Receipts with an earlier
        /// value are no longer valid.
        nonce: u64,
    },
    /// The state of a move in its target after a step.
    Imported(Box<wire::ImportRecord>),
    /// This command or an earlier one has aborted the transaction of a commit command.
    Aborted,
    /// The command completed and has no result.
    Done,
    /// The command was rejected and changed nothing.
    Rejected(ApplyError),
}

impl CommandReply {
    /// Converts a rejection into an error, and returns any other reply unchanged.
    pub fn into_result(self) -> Result<Self, ApplyError> {
        match self {
            Self::Rejected(rejection) => Err(rejection),
            reply => Ok(reply),
        }
    }
}

/// The result of storing one message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sent {
    /// The ID of the message's queue.
    pub queue_id: QueueId,
    /// The offset in the queue, or [`NO_OFFSET`](crate::NO_OFFSET) if the message is not enqueued
    /// yet.
    pub offset: QueueOffset,
    /// Whether an earlier send with the same message ID had already stored the message.
    pub is_duplicate: bool,
    /// The timer of a delayed message that is not enqueued yet.
    pub timer: Option<wire::Timer>,
}

/// The result of firing timers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FiredTimers {
    /// For each delayed message that was enqueued, the milliseconds by which it missed its due
    /// time.
    pub late_ms: Vec<u64>,
    /// The transaction checks that the leader must send to producers.
    pub checks: Vec<TransactionCheck>,
    /// The half messages that have reached the check limit.
    pub expired: Vec<TransactionCheck>,
    /// The expired half messages that were rolled back.
    pub rolled_back: Vec<TransactionCheck>,
}

/// A half message whose transaction status the leader must request from a producer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TransactionCheck {
    /// The ID of the message's topic.
    pub topic_id: TopicId,
    /// The ID of the transaction.
    pub transaction_id: Bytes,
    /// The location of the half message in the log.
    pub entry: IndexEntry,
    /// The number of counted checks.
    pub checks: u32,
}

/// A message that a pop has assigned to a consumer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Popped {
    /// The ID of the message's queue.
    pub queue_id: QueueId,
    /// The offset of the message in its queue.
    pub offset: QueueOffset,
    /// The delivery attempt, starting at 1.
    pub attempt: u32,
    /// The value that identifies this delivery in its receipt.
    pub nonce: u64,
}

/// The reason why the state machine rejected a command. A rejected command changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ApplyError {
    /// The topic does not exist.
    #[error("the topic does not exist")]
    TopicNotFound,
    /// The consumer group does not exist.
    #[error("the consumer group does not exist")]
    GroupNotFound,
    /// The name is already in use.
    #[error("{0} already exists")]
    Exists(String),
    /// The receipt is no longer valid, for example because its invisible time ended or a newer
    /// receipt replaced it.
    #[error("the receipt handle has expired or was replaced")]
    ReceiptExpired,
    /// The recall handle matches neither a pending delayed message nor a recalled one.
    #[error("{0}")]
    NotPending(Cow<'static, str>),
    /// No transaction with this ID is pending or has a retained outcome.
    #[error("transaction {0} not found: it never started, or ended more than 24 h ago")]
    TransactionNotFound(String),
    /// The consumer group has reached the limit on distinct filters for the topic.
    #[error(
        "filter limit reached: the consumer group already uses {0} different filters on this topic"
    )]
    TooManyFilters(usize),
    /// The topic does not support lite topics.
    #[error("topic {0} is not of type LITE")]
    NotLite(String),
    /// The lite topic expired after the leader proposed the command.
    #[error("the lite topic no longer exists")]
    LiteTopicGone,
    /// A move has fenced the topic, or has not finished to import it.
    #[error("the topic is moving between broker groups; retry")]
    TopicMoved,
    /// A step of a move does not fit the state of this broker group.
    #[error("{0}")]
    MoveRejected(String),
    /// The topic stopped accepting sends after the leader proposed the command.
    #[error("the topic does not accept sends")]
    TopicNotWritable,
    /// The parent topic has reached its limit on lite topics.
    #[error("lite topic limit reached for topic {topic} ({quota} lite topics)")]
    TooManyLiteTopics {
        /// The name of the parent topic.
        topic: String,
        /// The maximum number of lite topics.
        quota: u32,
    },
    /// The client would exceed its consumer group's limit on lite subscriptions.
    #[error(
        "lite subscription limit exceeded: the client would subscribe to {count} lite topics, \
         but its consumer group allows {quota} per client"
    )]
    TooManyLiteSubscriptions {
        /// The number of subscriptions that the client would have.
        count: usize,
        /// The maximum number of subscriptions per client.
        quota: u32,
    },
    /// The user does not exist.
    #[error("user {0} does not exist; create it with: {command}", command = command_line("user create", .0, ""))]
    UserNotFound(String),
    /// The catalog was updated after the leader read the version that the command replaces.
    #[error("the catalog was changed concurrently; retry")]
    CatalogChanged,
    /// The limit on the number of users or on the total size of their records is reached.
    #[error("user and policy limit reached ({0} users); delete unused users or policies")]
    TooManyUsers(usize),
    /// Another claim excludes the requested claim.
    #[error("another client is using it")]
    InUse {
        /// The lease of the other claim.
        lease_id: u64,
    },
    /// The lease of the requested claim has expired.
    #[error("the node has lost its contact with the leader; reconnect")]
    LeaseExpired,
    /// The command violates a precondition that every correct leader ensures.
    #[error("the leader proposed an invalid command: {0}; report this as a bug")]
    Invalid(Cow<'static, str>),
}

impl ApplyError {
    pub(super) const fn invalid(precondition: &'static str) -> Self {
        Self::Invalid(Cow::Borrowed(precondition))
    }
}

//! The history of a run: one line of JSON per event, modeled on Jepsen histories.
//!
//! An operation consists of two events of the same logical process: an `invoke`, and a completion
//! that is `ok`, `fail` or `unknown`. A process runs one operation at a time. `fail` means that the
//! operation definitely had no effect. A timeout or a broken connection is `unknown`, and the
//! operation may still take effect at any later time.
//!
//! An observation, such as a node's status, a stored message or a fault, is a single `info` event.
//!
//! Events are ordered by `time_ns`, which comes from the monotonic clock of the harness and matches
//! the line order. The clocks of the nodes are never used.

use raftmq_proto::raftmq::NodeStatusResponse;
pub use raftmq_proto::raftmq::RaftRole;
use raftmq_proto::v2::Message;
use serde::{Deserialize, Serialize};

/// One event of a history, stored as one line of JSON.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Event {
    /// The 0-based index of the event in the history.
    pub index: u64,
    /// The time since the start of the run, in nanoseconds.
    pub time_ns: u64,
    /// Unix time in milliseconds, for correlating the event with server logs.
    pub wall_ms: u64,
    /// The logical process, which runs one operation at a time. Process 0 is the harness.
    pub process: u32,
    /// Whether the event is an invocation, a completion or an observation.
    pub phase: Phase,
    /// The operation or observation. An invocation omits the fields that come from the response.
    #[serde(flatten)]
    pub action: Action,
    /// The node that received the request, or that was observed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// The error of a `fail` or `unknown` completion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The type of an event: invocation, completion or observation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The operation started.
    Invoke,
    /// The operation took effect.
    Ok,
    /// The operation definitely had no effect, and never will.
    Fail,
    /// The outcome is indeterminate: the operation may have taken effect, or may do so later.
    Unknown,
    /// The event is an observation and not part of an operation.
    Info,
}

/// An operation or an observation. `value` is a message body, which is unique within a run.
#[allow(missing_docs, reason = "most field names are self-explanatory")]
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "f", rename_all = "snake_case")]
pub enum Action {
    /// A producer sends a message.
    Send {
        topic: String,
        value: String,
        /// The message ID that the client assigned. A retry of the send has the same ID.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        message_id: Option<String>,
        /// The queue offset from the acknowledgement.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        offset: Option<u64>,
        /// The message type.
        #[serde(default, skip_serializing_if = "MessageKind::is_normal")]
        kind: MessageKind,
    },
    /// A consumer receives messages. The completion lists the deliveries.
    Receive {
        group: String,
        topic: String,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        deliveries: Vec<Delivery>,
        /// The time for which the messages are invisible to other consumers, in milliseconds, or 0
        /// if unknown.
        #[serde(default)]
        invisible_ms: u64,
        /// The maximum number of messages that the consumer requested, if known.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        batch_size: Option<u32>,
        /// An ID shared by a receive and its retries, which may return the same deliveries.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        attempt_id: Option<String>,
    },
    /// A client sets its lite topic subscriptions.
    Subscribe {
        group: String,
        /// The parent topic of the lite topics.
        topic: String,
        /// The complete new set of subscribed lite topics.
        lite_topics: Vec<String>,
    },
    /// A consumer acknowledges a delivery, so that its group does not receive the message again.
    Ack {
        group: String,
        topic: String,
        value: String,
        /// The delivery attempt that the receipt handle belongs to.
        attempt: u32,
    },
    /// A consumer changes the invisible time of a delivery.
    ChangeInvisible {
        group: String,
        topic: String,
        value: String,
        /// The delivery attempt that the receipt handle belongs to.
        attempt: u32,
        /// The new invisible time in milliseconds, counted from when the change takes effect.
        invisible_ms: u64,
    },
    /// A consumer forwards a delivered message to the dead-letter topic of its group.
    DeadLetter {
        group: String,
        topic: String,
        value: String,
        /// The delivery attempt that the receipt handle belongs to.
        attempt: u32,
    },
    /// A producer recalls a delayed message, using the recall handle from the send response.
    Recall { topic: String, value: String },
    /// A producer commits or rolls back a half message.
    EndTransaction {
        topic: String,
        value: String,
        commit: bool,
        /// Whether the decision is the response to a transaction check.
        checked: bool,
        /// Whether a broker responded and rejected the request without executing it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        refused: bool,
    },
    /// A broker sends a transaction check for a half message to a producer.
    Check { topic: String, value: String },
    /// The number of undecided half messages in a topic that have not expired.
    Undecided { topic: String, count: u64 },
    /// A consumer reads messages from an offset that it tracks itself. No message becomes in
    /// flight.
    Pull {
        group: String,
        topic: String,
        queue_id: u32,
        from_offset: u64,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        deliveries: Vec<Delivery>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next_offset: Option<u64>,
    },
    /// A pull consumer commits its offset.
    UpdateOffset {
        group: String,
        topic: String,
        queue_id: u32,
        /// The committed offset. All messages below it are consumed.
        offset: u64,
    },
    /// A pull consumer queries the committed offset of its group.
    GetOffset {
        group: String,
        topic: String,
        queue_id: u32,
        /// The offset in the response, or `None` if the group has never committed one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        offset: Option<u64>,
    },
    /// The settings with which a consumer group was created.
    Group {
        group: String,
        /// The number of delivery attempts after which a message is dead-lettered.
        max_attempts: u32,
        /// Whether the messages of a message group are delivered in order.
        fifo: bool,
    },
    /// An admin creates, deletes or reads a topic, a consumer group or a user.
    Admin {
        kind: String,
        name: String,
        /// `create`, `delete` or `read`.
        verb: String,
        /// Whether the object existed before the operation. Creating an existing object or deleting
        /// a missing object has no effect.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        existed: Option<bool>,
    },
    /// A consumer group subscribes only to the messages whose value starts with `prefix`.
    Filter { group: String, prefix: String },
    /// A send to this topic that fails, is slow or overlaps a fault may be stored once per attempt,
    /// because the brokers cannot always deduplicate it.
    Retries { topic: String, attempts_max: usize },
    /// A transacted consumer attempts to acknowledge `inputs` and to send one output for each, in one
    /// commit. Each output also has a `send` operation with the outcome of the commit.
    Commit { input_topic: String, inputs: Vec<String>, output_topic: String, outputs: Vec<String> },
    /// The brokers were allowed to delete a message.
    Deleted { topic: String, value: String, reason: Deletion },
    /// An operator has reset a broker group to an earlier state, by a recovery or a restore. Offsets
    /// and deliveries may then repeat. No send is retried across this event.
    Rollback,
    /// `node` is a replica of this broker group, and the final read lists all its messages. Nodes
    /// without this event form one broker group.
    Replica { broker_group: String },
    /// A message in a queue of the replica on `node`, read directly from that node.
    Stored { topic: String, queue_id: u32, offset: u64, value: String, message_id: String },
    /// Retention may have deleted any message below `min_offset`.
    Trimmed { topic: String, queue_id: u32, min_offset: u64 },
    /// The Raft status that `node` reports.
    Status {
        term: u64,
        #[serde(with = "RoleName")]
        role: RaftRole,
        /// The ID of the leader known to the node, or 0 if none is known.
        leader_id: u64,
        /// The highest log index that the node knows to be committed.
        commit_index: u64,
        /// The highest log index that the node has applied.
        applied_index: u64,
        /// The running hash of the applied state changes.
        state_hash: u64,
    },
    /// A fault begins or ends.
    Fault {
        /// The name of the fault, as shown by `chaos list`.
        name: String,
        /// The affected nodes or links.
        targets: Vec<String>,
        stage: FaultStage,
        /// Whether the fault had an effect. Only the end event has a value.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        bit: Option<bool>,
        /// The evidence that the fault did or did not have an effect.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        evidence: Option<String>,
        #[serde(default)]
        parameters: serde_json::Value,
    },
    /// The start of a phase of the run: `warm_up`, `faults`, `healed`, `stop`, `drain`, `drained`
    /// or `end`. The mark `given_up` means that the run was aborted.
    Mark { what: String },
}

impl From<&NodeStatusResponse> for Action {
    fn from(status: &NodeStatusResponse) -> Self {
        Self::Status {
            term: status.term,
            role: status.role(),
            leader_id: status.leader_id,
            commit_index: status.commit_index,
            applied_index: status.applied_index,
            state_hash: status.state_hash,
        }
    }
}

impl Action {
    /// Creates a send action. `message_id` and `offset` are `None` if they are not known.
    pub fn send(
        topic: &str,
        value: &str,
        message_id: Option<String>,
        offset: Option<u64>,
        kind: MessageKind,
    ) -> Self {
        Self::Send { topic: topic.to_owned(), value: value.to_owned(), message_id, offset, kind }
    }
}

/// The reason why the brokers were allowed to delete a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Deletion {
    /// The topic kept the message only until it was consumed, so it must still reach every group.
    Consumed,
    /// The retention has ended, or a newer message with the same key has replaced the message.
    Expired,
    /// An operator has accepted the loss of the message.
    Lost,
}

/// The serialized form of a [`RaftRole`].
#[derive(Serialize, Deserialize)]
#[serde(remote = "RaftRole", rename_all = "snake_case")]
enum RoleName {
    #[serde(rename = "unknown")]
    Unspecified,
    Leader,
    Follower,
    Candidate,
    Learner,
    Stopped,
}

/// The name of the fault that sets the wall clocks of all brokers ahead.
pub const ALL_CLOCKS_AHEAD: &str = "all-clocks-ahead";

/// The boundary of a fault that an event records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FaultStage {
    /// The fault was injected.
    Begin,
    /// The fault was healed.
    End,
}

/// One message delivered to a consumer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// The message body.
    pub value: String,
    /// The message ID.
    pub message_id: String,
    /// The delivery attempt, starting at 1.
    pub attempt: u32,
    /// The queue ID, if the client exposes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_id: Option<u32>,
    /// The queue offset, if the client exposes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offset: Option<u64>,
}

/// Returns the value in a message body, without the trailing whitespace that pads it to a given size.
pub fn value_of(mut body: &[u8]) -> String {
    // In a debug build, `trim_end` alone would limit a drill with large messages.
    const PADDING: &[u8] = &[b' '; 512];
    while let Some(rest) = body.strip_suffix(PADDING) {
        body = rest;
    }
    String::from_utf8_lossy(body).trim_end().to_owned()
}

impl From<&Message> for Delivery {
    fn from(message: &Message) -> Self {
        let system = message.system_properties.clone().unwrap_or_default();
        Self {
            value: value_of(&message.body),
            attempt: u32::try_from(system.delivery_attempt()).unwrap_or(0),
            queue_id: u32::try_from(system.queue_id).ok(),
            offset: system.queue_offset.and_then(|offset| u64::try_from(offset).ok()),
            message_id: system.message_id,
        }
    }
}

/// The type of a message, which determines when it is delivered.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MessageKind {
    /// A message that is deliverable immediately.
    #[default]
    Normal,
    /// A message that is delivered after all earlier messages of its message group.
    Fifo {
        /// The message group.
        message_group: String,
    },
    /// A message that is delivered in send order to the subscribers of its lite topic.
    Lite {
        /// The lite topic.
        lite_topic: String,
    },
    /// A message that is delivered when it is due.
    Delay {
        /// The due time, as Unix time in milliseconds on the clock of the harness.
        due_ms: u64,
    },
    /// A transactional message, which is delivered after its producer commits it.
    Half {
        /// The delay before the first transaction check in milliseconds, or 0 for the broker's
        /// default.
        recovery_ms: u64,
    },
}

impl MessageKind {
    fn is_normal(&self) -> bool {
        *self == Self::Normal
    }
}

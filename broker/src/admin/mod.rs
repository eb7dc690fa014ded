//! Handlers for admin requests, with one module for each kind of resource.
//!
//! A handler takes the [`Node`] and a protobuf request, and returns a protobuf response or a gRPC
//! [`Status`]. Most writes validate the request, propose commands on the leader and wait for them
//! to be applied. Reads use the state of the local node. Long reads run on the blocking thread pool
//! through [`reading`], and release the state lock between steps.
//!
//! `service::operator` authorizes each request and routes it to the right node before it calls a
//! handler. `state::apply` defines the effect of each command.

pub(crate) mod backups;
pub(crate) mod cluster;
pub(crate) mod dead_letters;
pub(crate) mod drain;
pub(crate) mod find;
pub(crate) mod groups;
pub(crate) mod history;
pub(crate) mod lite;
pub(crate) mod losses;
pub(crate) mod messages;
pub(crate) mod offsets;
pub(crate) mod topics;
pub(crate) mod transactions;
pub(crate) mod users;

use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use raftmq_raft_store::commit_log::ReadError;
use tonic::Status;

use crate::background::definitions::new_id;
use crate::call::Refusal;
use crate::consume::Placed;
use crate::log::Record;
use crate::log::clock;
use crate::node::Node;
use crate::state::CommandReply;
use crate::state::IndexEntry;
use crate::state::Rejection;
use crate::state::command::Command;

/// The maximum total size of the messages in one response.
const MESSAGE_BYTES_MAX: usize = 60 << 20;
/// The maximum number of lost messages that one request skips. Each may cost a disk access.
const LOST_MAX: usize = 100_000;

/// A message in an admin response. `grpc::admin` encodes it in the format that clients receive.
pub(crate) enum Shown<'a> {
    InQueue { placed: Placed, topic: &'a str },
    Waiting { message: Record, topic: &'a str, stored_ms: u64 },
}

/// Proposes `command` on this node, which must be the leader, and waits for it to be applied.
async fn change(node: &Node, command: &Command) -> Result<CommandReply, Status> {
    match node.proposer.propose(command).await.map_err(no_outcome)? {
        CommandReply::Rejected(rejection) => Err(rejected(rejection)),
        reply => Ok(reply),
    }
}

/// Proposes a command that creates, updates or deletes a topic, consumer group or user. The change
/// is versioned with the current time, and with a new ID for the resource that it may create.
async fn define(node: &Node, command: &Command) -> Result<CommandReply, Status> {
    let times = wire::Times { id: new_id(), ..Default::default() };
    change(node, &Command::At(Box::new(command.clone()), times)).await
}

fn no_outcome(error: ProposeError) -> Status {
    let text = error.to_string();
    match error {
        ProposeError::NotLeader | ProposeError::Stopped(_) => Status::unavailable(text),
        ProposeError::Unknown => {
            Status::unknown("leadership was lost during the request; check whether it took effect")
        }
        ProposeError::TooLarge { .. } => Status::invalid_argument(text),
        ProposeError::NotYet { .. } => Status::failed_precondition(text),
    }
}

fn rejected(rejection: Rejection) -> Status {
    let text = rejection.to_string();
    match rejection {
        Rejection::TopicNotFound | Rejection::GroupNotFound | Rejection::UserNotFound(_) => {
            Status::not_found(text)
        }
        Rejection::UserChanged(_) => Status::aborted(text),
        Rejection::Exists(_) => Status::already_exists(text),
        Rejection::TooManyLiteTopics { .. }
        | Rejection::TooManyLiteSubscriptions { .. }
        | Rejection::TooManyUsers(_) => Status::resource_exhausted(text),
        Rejection::ReceiptExpired
        | Rejection::NotPending(_)
        | Rejection::TransactionNotFound(_)
        | Rejection::NotLite(_)
        | Rejection::LiteTopicGone
        | Rejection::TopicMoved
        | Rejection::TooManyFilters(_) => Status::failed_precondition(text),
    }
}

/// Runs `work`, which may read the state store or the log, on the blocking thread pool.
pub(crate) async fn reading<T: Send + 'static>(
    node: &Node,
    work: impl FnOnce(&Node) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let read = node.reading(work).await;
    read.unwrap_or_else(|| Err(Status::internal("this node is shutting down")))
}

/// Reads a message. Returns `None` if retention has just deleted it or if its log entry is
/// permanently lost, so that one missing message does not fail the whole request.
fn read_if_there(node: &Node, entry: &IndexEntry) -> Result<Option<Record>, Status> {
    match node.read(entry) {
        Ok(message) => Ok(Some(message)),
        Err(ReadError::Absent { .. }) => Ok(None),
        Err(error) => Err(Status::data_loss(error.to_string())),
    }
}

/// Returns an error if `bytes`, which includes the next message, exceeds the response size limit.
fn check_answer(bytes: usize) -> Result<(), Status> {
    if bytes <= MESSAGE_BYTES_MAX {
        return Ok(());
    }
    let text = format!("response exceeds {MESSAGE_BYTES_MAX} bytes; request fewer messages");
    Err(Status::resource_exhausted(text))
}

/// Returns an error if the request has skipped more than [`LOST_MAX`] lost messages.
fn check_lost(lost: usize) -> Result<(), Status> {
    if lost <= LOST_MAX {
        return Ok(());
    }
    let text = format!("more than {LOST_MAX} messages in this range are lost; start later");
    Err(Status::data_loss(text))
}

/// Returns the timestamp that a log entry would get if it were proposed now.
fn leaders_time(node: &Node) -> u64 {
    let written = node.state.read().time_ms;
    clock::not_before(written)
}

/// Validates the numeric request field `name` against `max`. A value of 0 selects `default`.
pub(crate) fn limit(name: &str, value: u32, default: u32, max: u32) -> Result<u32, Status> {
    match value {
        0 => Ok(default),
        value if value <= max => Ok(value),
        value => Err(Status::invalid_argument(format!("{name} {value} exceeds the maximum {max}"))),
    }
}

pub(crate) fn no_topic(name: &str) -> Status {
    Status::not_found(Refusal::TopicNotFound(name.to_owned()).to_string())
}

pub(crate) fn no_group(name: &str) -> Status {
    Status::not_found(Refusal::GroupNotFound(name.to_owned()).to_string())
}

//! What the calls of operators do, in one file for each subject; and what these files share.
//!
//! Not here: who may make a call and which node carries it out (`service::operator`), and deciding what `apply` does.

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

/// Bytes of the messages in one answer.
const MESSAGE_BYTES_MAX: usize = 60 << 20;
/// Most lost messages that one answer skips: for each, the node may look at the disk.
const LOST_MAX: usize = 100_000;

/// A message in an answer. Operators get it as clients do: `grpc::admin` encodes it.
pub(crate) enum Shown<'a> {
    InQueue { placed: Placed, topic: &'a str },
    Waiting { message: Record, topic: &'a str, stored_ms: u64 },
}

/// Carries out `command` at this node, which leads.
async fn change(node: &Node, command: &Command) -> Result<CommandReply, Status> {
    match node.proposer.propose(command).await.map_err(no_outcome)? {
        CommandReply::Rejected(rejection) => Err(rejected(rejection)),
        reply => Ok(reply),
    }
}

/// The same for one that creates, changes or deletes a topic, consumer group or user: it says that this happens now, and
/// draws the id for what it may create.
async fn define(node: &Node, command: &Command) -> Result<CommandReply, Status> {
    let times = wire::Times { id: new_id(), ..Default::default() };
    change(node, &Command::At(Box::new(command.clone()), times)).await
}

fn no_outcome(error: ProposeError) -> Status {
    let text = error.to_string();
    match error {
        ProposeError::NotLeader | ProposeError::Stopped(_) => Status::unavailable(text),
        ProposeError::Unknown => {
            Status::unknown("leadership was lost on the way: look whether the change was made")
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

/// Runs `work`, which reads tables or the log, where it blocks no other task.
pub(crate) async fn reading<T: Send + 'static>(
    node: &Node,
    work: impl FnOnce(&Node) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let read = node.reading(work).await;
    read.unwrap_or_else(|| Err(Status::internal("this node is shutting down")))
}

/// Reads a message. `None`: retention has just deleted it, or its part of the log is lost for good. Neither may keep an
/// operator from the other messages.
fn read_if_there(node: &Node, entry: &IndexEntry) -> Result<Option<Record>, Status> {
    match node.read(entry) {
        Ok(message) => Ok(Some(message)),
        Err(ReadError::Absent { .. }) => Ok(None),
        Err(error) => Err(Status::data_loss(error.to_string())),
    }
}

/// Refuses to read more messages than an answer can hold, `bytes` with the next one.
fn check_answer(bytes: usize) -> Result<(), Status> {
    if bytes <= MESSAGE_BYTES_MAX {
        return Ok(());
    }
    let text = format!("the messages have more than {MESSAGE_BYTES_MAX} bytes: ask for fewer");
    Err(Status::resource_exhausted(text))
}

/// Refuses to skip more lost messages than [`LOST_MAX`].
fn check_lost(lost: usize) -> Result<(), Status> {
    if lost <= LOST_MAX {
        return Ok(());
    }
    let text = format!("more than {LOST_MAX} messages there are lost: begin later");
    Err(Status::data_loss(text))
}

/// The time in the log, if something were written to it now.
fn leaders_time(node: &Node) -> u64 {
    let written = node.state.read().time_ms;
    clock::not_before(written)
}

pub(crate) fn limit(name: &str, value: u32, default: u32, max: u32) -> Result<u32, Status> {
    match value {
        0 => Ok(default),
        value if value <= max => Ok(value),
        value => Err(Status::invalid_argument(format!("{name} {value} is more than {max}"))),
    }
}

pub(crate) fn no_topic(name: &str) -> Status {
    Status::not_found(Refusal::TopicNotFound(name.to_owned()).to_string())
}

pub(crate) fn no_group(name: &str) -> Status {
    Status::not_found(Refusal::GroupNotFound(name.to_owned()).to_string())
}

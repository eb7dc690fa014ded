//! Handlers for admin requests, with one module for each kind of resource.
//!
//! A handler takes the [`Node`] and a protobuf request, and returns a protobuf response or a gRPC
//! [`Status`]. Most writes validate the request, propose commands on the leader and wait for them
//! to be applied. Reads use the state of the local node. Long reads run on the blocking thread pool
//! through [`run_blocking`], and release the state lock between steps.
//!
//! `service` authorizes each request and routes it to the right node before it calls a
//! handler. `raftmq-state` defines the effect of each command.

pub(crate) mod audit;
pub(crate) mod backups;
mod balance;
pub(crate) mod catalog;
pub(crate) mod clients;
pub(crate) mod cluster;
mod counts;
pub(crate) mod dead_letters;
pub(crate) mod deleted_topics;
pub(crate) mod drain;
pub(crate) mod find;
pub(crate) mod groups;
pub(crate) mod history;
mod impact;
pub(crate) mod lite;
pub mod losses;
pub(crate) mod messages;
pub(crate) mod moves;
pub(crate) mod offsets;
pub(crate) mod purge;
mod replay;
mod retries;
pub(crate) mod scan;
pub(crate) mod sites;
pub(crate) mod storage;
pub(crate) mod subscriptions;
pub(crate) mod teams;
pub(crate) mod topics;
pub(crate) mod transactions;
pub(crate) mod transfer;
pub(crate) mod users;

use raftmq_proto::ids::TopicId;
use raftmq_proto::names;
use raftmq_proto::raftmq::CatalogEntry;
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_raft_store::ProposeError;
use raftmq_raft_store::commit_log::ReadError;
use tonic::Status;

pub use self::deleted_topics::GetLastDeletion;
pub use self::groups::ATTEMPTS_MAX;
pub use self::topics::topic_to_wire;
use crate::absent;
use raftmq_core::log::StoredRecord;
use raftmq_core::node::Node;
use raftmq_core::remote::visibility::Visibility;
use raftmq_core::request::RequestError;
use raftmq_state::command::Command;
use raftmq_state::{ApplyError, IndexEntry, Proposal, State, Topic};

/// The maximum total decoded size in bytes of the messages in one response. Any single message fits.
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;
/// The maximum number of lost messages (whose log entries no longer exist) that one request skips.
/// Each may cost a disk access.
const LOST_MAX: usize = 100_000;

/// Proposes a command on this node, which must be the leader, and returns its reply.
async fn execute<P: Proposal>(node: &Node, proposal: P) -> Result<P::Reply, Status> {
    node.proposer.execute(proposal).await.map_err(propose_error_status)?.map_err(apply_error_status)
}

/// Like [`execute`], for a command whose reply is not needed.
async fn propose(node: &Node, command: &Command) -> Result<(), Status> {
    let reply = node.proposer.propose(command).await.map_err(propose_error_status)?;
    reply.into_result().map(drop).map_err(apply_error_status)
}

/// Adds a new topic, consumer group or user to the catalog.
async fn create_item(
    node: &Node,
    name: &str,
    definition: Definition,
) -> Result<CatalogEntry, Status> {
    create_entry(node, raftmq_catalog::new_entry(node, name, definition)).await
}

/// Like [`create_item`], for an entry that is already placed.
async fn create_entry(node: &Node, entry: CatalogEntry) -> Result<CatalogEntry, Status> {
    if raftmq_catalog::create(node, &entry).await? {
        return Ok(entry);
    }
    let name = &entry.name;
    let kind = entry.kind();
    let current = node.state.read().catalog.get(kind, name).cloned().unwrap_or_default();
    let names = node.catalog().names(&current.placement);
    let is_remote = !names.is_empty() && !names.contains(&node.config.broker_group);
    let place = is_remote.then(|| format!(" in broker group {}", names.join(", ")));
    Err(Status::already_exists(format!(
        "{} {name} already exists{}",
        kind.noun(),
        place.unwrap_or_default()
    )))
}

/// Deletes a topic, consumer group or user from the catalog, or fails with `not_found`.
async fn delete_item(
    node: &Node,
    kind: Kind,
    name: &str,
    not_found: fn(&str) -> Status,
) -> Result<(), Status> {
    raftmq_catalog::change(node, kind, name, &|current| {
        let entry = current.ok_or_else(|| not_found(name))?;
        moves::check_not_moving(entry)?;
        Ok(entry.deleted())
    })
    .await
    .map(drop)
}

/// Rejects a `feature` that a broker group of the cluster could not store yet.
fn check_has_teams(node: &Node, feature: &str) -> Result<(), Status> {
    if node.has_teams() {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "{feature} need feature level 3 in all broker groups; start and upgrade all nodes, and remove \
         their `feature_level`"
    )))
}

/// Rejects a change to an ephemeral topic or consumer group, which is not in the catalog.
fn check_not_ephemeral(kind: Kind, name: &str) -> Result<(), Status> {
    if !names::is_ephemeral(name) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "{} {name} is temporary and cannot be changed; the broker deletes it when its clients \
         disconnect",
        kind.noun()
    )))
}

fn propose_error_status(error: ProposeError) -> Status {
    let text = error.to_string();
    match error {
        ProposeError::NotLeader | ProposeError::Stopped(_) | ProposeError::Overloaded { .. } => {
            Status::unavailable(text)
        }
        ProposeError::OutcomeUnknown => {
            Status::unknown("leadership was lost during the request; check whether it took effect")
        }
        ProposeError::TooLarge { .. } => Status::invalid_argument(text),
        ProposeError::UnsupportedFeatureLevel { .. } => Status::failed_precondition(text),
    }
}

fn apply_error_status(error: ApplyError) -> Status {
    let text = error.to_string();
    match error {
        ApplyError::TopicNotFound | ApplyError::GroupNotFound => Status::not_found(text),
        ApplyError::UserNotFound(name) => absent::status(Kind::User, &name, text),
        ApplyError::CatalogChanged => Status::aborted(text),
        ApplyError::Invalid(_) => Status::internal(text),
        ApplyError::Exists(_) => Status::already_exists(text),
        ApplyError::TooManyLiteTopics { .. }
        | ApplyError::TooManyLiteSubscriptions { .. }
        | ApplyError::InUse { .. }
        | ApplyError::LeaseExpired
        | ApplyError::TooManyUsers(_) => Status::resource_exhausted(text),
        ApplyError::ReceiptExpired
        | ApplyError::NotPending(_)
        | ApplyError::TransactionNotFound(_)
        | ApplyError::NotLite(_)
        | ApplyError::LiteTopicGone
        | ApplyError::TopicMoved
        | ApplyError::MoveRejected(_)
        | ApplyError::TopicNotWritable
        | ApplyError::TooManyFilters(_) => Status::failed_precondition(text),
    }
}

/// Runs `work`, which may read the state store or the log, on the blocking thread pool.
pub async fn run_blocking<T: Send + 'static>(
    node: &Node,
    work: impl FnOnce(&Node) -> Result<T, Status> + Send + 'static,
) -> Result<T, Status> {
    let result = node.spawn_blocking(work).await;
    result.unwrap_or_else(|| Err(Status::internal("this node is shutting down")))
}

/// Returns whether a topic exists, and the caller sees its delayed messages and transactions.
pub(crate) fn shows_pending_messages(
    node: &Node,
    topic_id: TopicId,
    visibility: &Visibility,
) -> bool {
    let topic = node.state.read().topics.get(&topic_id).map(|topic| topic.record.clone());
    topic.is_some_and(|topic| visibility.sees_pending_messages(&topic.name))
}

/// Reads a message. Returns `None` if retention has just deleted it or if its log entry is
/// permanently lost, so that one missing message does not fail the whole request.
fn read_if_present(node: &Node, entry: &IndexEntry) -> Result<Option<StoredRecord>, Status> {
    match node.read(entry) {
        Ok(message) => Ok(Some(message)),
        Err(ReadError::Absent { .. }) => Ok(None),
        Err(error) => Err(data_loss(error)),
    }
}

/// Returns an error if `bytes`, which includes the next message, exceeds the response size limit.
pub(crate) fn check_response_size(bytes: usize) -> Result<(), Status> {
    if bytes <= MESSAGE_BYTES_MAX {
        return Ok(());
    }
    let text = format!(
        "response exceeds {MESSAGE_BYTES_MAX} bytes after decompression; request fewer messages"
    );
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

/// Validates the numeric request field `name` against `max`. A value of 0 selects `default`.
pub fn validate_limit(name: &str, value: u32, default: u32, max: u32) -> Result<u32, Status> {
    match value {
        0 => Ok(default),
        value if value <= max => Ok(value),
        value => Err(Status::invalid_argument(format!("{name} {value} exceeds the maximum {max}"))),
    }
}

fn invalid_argument(error: impl std::error::Error) -> Status {
    Status::invalid_argument(error.to_string())
}

fn unavailable(error: impl std::error::Error) -> Status {
    Status::unavailable(error.to_string())
}

fn data_loss(error: impl std::error::Error) -> Status {
    Status::data_loss(error.to_string())
}

fn find_topic<'a>(state: &'a State, name: &str) -> Result<&'a Topic, Status> {
    state.topic(name).ok_or_else(|| topic_not_found(name))
}

/// Returns a function that replaces a `NOT_FOUND` error with `named`. The state machine's rejections
/// do not name the resource.
fn or_not_found(named: Status) -> impl FnOnce(Status) -> Status {
    move |error| if error.code() == named.code() { named } else { error }
}

/// Returns a `NOT_FOUND` status that tells the user how to create the topic.
pub fn topic_not_found(name: &str) -> Status {
    absent::status(Kind::Topic, name, RequestError::TopicNotFound(name.to_owned()).to_string())
}

/// Returns a `NOT_FOUND` status that tells the user how to create the consumer group.
pub fn group_not_found(name: &str) -> Status {
    let text = RequestError::GroupNotFound(name.to_owned()).to_string();
    absent::status(Kind::ConsumerGroup, name, text)
}

/// Rejects a range of Unix times that ends before it starts. An end of 0 means none.
fn check_time_range(from_ms: u64, to_ms: u64) -> Result<(), Status> {
    if to_ms == 0 || from_ms <= to_ms {
        return Ok(());
    }
    Err(Status::invalid_argument("the start time is after the end time; exchange them"))
}

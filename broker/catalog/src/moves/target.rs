//! The requests that the source of a move sends to the leader of its target.

use std::collections::VecDeque;
use std::time::Duration;

use futures::future::join;
use prost::bytes::Bytes;
use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_core::request::{
    BrokerRequest, HandleError, HandlerFuture, RequestContext, RequestError, Resources,
};
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq::{self as wire, MovePhase};
use raftmq_state::Queue;
use raftmq_state::moves::next_step_id;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tonic::Status;

use super::size_limit::{self, MovedSize};
use crate::shared::shared;
use crate::{effects, peer};

/// The maximum wait for the name servers to list the topic here, before the source withdraws its route.
const REGISTRATION_TIMEOUT: Duration = Duration::from_millis(500);

/// The largest difference between the clocks of the source and the target. Messages would expire early
/// in a target whose clock is ahead.
const CLOCK_DIFFERENCE_MAX_MS: u64 = 60_000;

/// Returns the timeout of a request with this many bytes of messages, which allows for 1 MB per second.
pub(super) fn timeout(bytes: usize) -> Duration {
    peer::TIMEOUT + Duration::from_micros(bytes as u64)
}

/// Combines the two ways in which a request to `member` can fail.
pub(super) fn flatten<T>(
    member: &wire::CatalogMember,
    response: Result<Result<T, RequestError>, Status>,
) -> Result<T, Status> {
    let name = &member.name;
    Err(Status::unavailable(match response {
        Ok(Ok(response)) => return Ok(response),
        Ok(Err(error)) => format!("broker group {name} rejects the data: {error}"),
        Err(status) => {
            format!("the leader of broker group {name} did not respond ({})", status.message())
        }
    }))
}

/// Turns a rejection into a response, so that the failures of the followers do not hide it.
fn into_response<T>(
    outcome: Result<T, HandleError>,
) -> Result<Result<T, RequestError>, HandleError> {
    match outcome {
        Err(HandleError::Rejected(error)) => Ok(Err(error)),
        outcome => outcome.map(Ok),
    }
}

fn unavailable(text: String) -> HandleError {
    RequestError::Unavailable(text).into()
}

/// Fails unless this broker group is a member and its catalog includes the version `needed`.
fn check_catalog(node: &Node, needed: &Protobuf<wire::CatalogVersion>) -> Result<(), HandleError> {
    let is_partial = node.state.read().catalog.is_partial;
    if !is_partial && node.is_in_cluster() && node.catalog().descends_from(needed.0) {
        return Ok(());
    }
    shared(node).request_round();
    Err(unavailable("its copy of the catalog is older than the copy of the source".to_owned()))
}

/// Checks that no consumer group of a request is unknown only because this catalog lags.
fn check_groups(
    node: &Node,
    queues: &[wire::MovedQueue],
    rows: &[wire::MovedConsumerRow],
    version: &Protobuf<wire::CatalogVersion>,
) -> Result<(), HandleError> {
    let recipients =
        queues.iter().flat_map(|queue| &queue.messages).flat_map(|one| &one.recipients);
    let recipients = recipients.flat_map(|recipients| &recipients.consumer_groups);
    let mut names = recipients.chain(rows.iter().map(|row| &row.consumer_group));
    let are_known = names.all(|name| node.state.read().group(name).is_some());
    if are_known && node.is_in_cluster() { Ok(()) } else { check_catalog(node, version) }
}

/// The IDs of the latest steps that this node has proposed. Requests run concurrently, so a pipelined step
/// waits here for its predecessor. The state machine rejects a step that overtakes another one anyway.
#[derive(Default)]
struct ProposedSteps(watch::Sender<VecDeque<u64>>);

impl ProposedSteps {
    const COUNT_MAX: usize = 1024;

    fn add(&self, step_id: u64) {
        self.0.send_modify(|ids| {
            ids.push_front(step_id);
            ids.truncate(Self::COUNT_MAX);
        });
    }

    async fn wait_for(&self, step_id: u64) {
        let mut ids = self.0.subscribe();
        let proposed = ids.wait_for(|ids| ids.contains(&step_id));
        drop(tokio::time::timeout(peer::TIMEOUT, proposed).await);
    }
}

/// Applies one step of a move.
#[derive(Serialize, Deserialize)]
pub(super) struct Import {
    /// The Raft group ID of the source.
    pub(super) sender_id: u64,
    pub(super) step: Protobuf<wire::ImportTopic>,
    /// The records of the step, which would be copied once more as a part of it.
    pub(super) records: Bytes,
    /// Whether the source has not waited for the response to the previous step.
    pub(super) is_pipelined: bool,
    pub(super) version: Protobuf<wire::CatalogVersion>,
    /// The size of the topic in the source, at the start of an attempt and before the fence.
    pub(super) size: Option<MovedSize>,
    /// The source's wall time, as Unix time in milliseconds.
    pub(super) wall_ms: u64,
    /// Whether sends wait for this step, which may then use the reserve of the disks.
    pub(super) is_urgent: bool,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Imported {
    pub(super) record: Protobuf<wire::ImportRecord>,
    /// The end of each incoming queue, by its ID in the source. This field and the next are set only
    /// for a step that begins an attempt.
    pub(super) ends: Vec<(QueueId, QueueOffset)>,
    pub(super) copied_bytes: u64,
}

impl BrokerRequest for Import {
    const NAME: &'static str = "import-topic";
    type Response = Result<Imported, RequestError>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn payload_bytes(&self) -> usize {
        prost::Message::encoded_len(&self.step.0) + self.records.len()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move { into_response(self.execute(node).await) })
    }
}

impl Import {
    async fn execute(&self, node: &Node) -> Result<Imported, HandleError> {
        let Protobuf(step) = &self.step;
        check_groups(node, &step.queues, &step.consumer_rows, &self.version)?;
        let known_id = node.state.read().moves.import(&step.topic).map(|import| import.move_id);
        if known_id != Some(step.move_id) {
            self.check_start(node)?;
        }
        if let Some(size) = self.size {
            size_limit::admit_move(node, step, size).await?;
        }
        check_sender(node, self.sender_id, &self.version)?;
        let reserve = || node.reserve_disk(&[self.records.len()]);
        let _reservation = (!self.is_urgent).then(reserve).transpose()?;
        let record = self.propose(node).await?;
        if step.phase() == MovePhase::Readable {
            node.wait_for_registration(REGISTRATION_TIMEOUT).await;
        }
        let mut imported =
            Imported { ends: Vec::new(), copied_bytes: 0, record: Protobuf(record.clone()) };
        if step.begin.is_some() {
            for (queue_id, queue) in moved_queues(node, &record) {
                imported.ends.push((QueueId(queue_id.get() - record.first_queue), queue.max));
                imported.copied_bytes += queue.stored_bytes();
            }
        }
        Ok(imported)
    }

    async fn propose(&self, node: &Node) -> Result<wire::ImportRecord, HandleError> {
        let step = wire::ImportTopic { records: self.records.clone(), ..self.step.0.clone() };
        let step_id = next_step_id(step.previous_step_id);
        let proposed = node.extension::<ProposedSteps>();
        if self.is_pipelined {
            proposed.wait_for(step.previous_step_id).await;
        }
        // `join` polls the proposal first, which takes its place in the proposer's queue.
        let (applied, ()) =
            join(node.proposer.execute(step), async { proposed.add(step_id) }).await;
        Ok(applied??)
    }

    fn check_start(&self, node: &Node) -> Result<(), HandleError> {
        let Protobuf(step) = &self.step;
        let running = node.state.read().catalog.running_move(&step.topic);
        if running.is_none_or(|running| running.id != step.move_id) {
            check_catalog(node, &self.version)?;
        }
        if effects::next_queues(&node.state.read(), &step.topic).is_some() {
            return Err(unavailable("it is still adding queues to the topic".to_owned()));
        }
        let difference_ms = self.wall_ms.abs_diff(node.wall_time().get());
        if difference_ms > CLOCK_DIFFERENCE_MAX_MS {
            return Err(unavailable(format!(
                "its clock differs from the source's by {difference_ms} ms, and the limit is \
                 {CLOCK_DIFFERENCE_MAX_MS} ms; correct the clocks"
            )));
        }
        Ok(())
    }
}

/// Returns the queues that an import has added. It releases the state lock between steps.
fn moved_queues(node: &Node, import: &wire::ImportRecord) -> Vec<(QueueId, Queue)> {
    let mut queues = Vec::new();
    let mut from = QueueId(import.first_queue);
    loop {
        let state = node.state.read();
        let topic = state.topics.get(&TopicId(import.topic_id));
        let Some(topic) = topic else { return queues };
        let is_done = state.step(topic.queues_from(from), |(queue_id, queue)| {
            from = queue_id.next();
            queues.push((queue_id, *queue));
        });
        if is_done {
            return queues;
        }
    }
}

/// Rejects a source that has been replaced. It could write its own copy here, after which its
/// successor would delete messages that the copy lacks.
fn check_sender(
    node: &Node,
    sender_id: u64,
    version: &Protobuf<wire::CatalogVersion>,
) -> Result<(), HandleError> {
    if node.catalog().find_member(sender_id).is_some() {
        return Ok(());
    }
    check_catalog(node, version)?;
    Err(unavailable("its catalog lacks the source; see `raftmq cluster status`".to_owned()))
}

/// Appends messages to a topic. One that is not in the catalog is created if necessary.
#[derive(Serialize, Deserialize)]
pub(super) struct Append {
    /// The Raft group ID of the source.
    pub(super) sender_id: u64,
    /// The topic in the source.
    pub(super) topic: Protobuf<wire::TopicRecord>,
    pub(super) command: Protobuf<wire::AppendMoved>,
    pub(super) version: Protobuf<wire::CatalogVersion>,
}

impl BrokerRequest for Append {
    const NAME: &'static str = "append-moved";
    type Response = Result<(), RequestError>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move { into_response(self.execute(node).await) })
    }
}

impl Append {
    async fn execute(&self, node: &Node) -> Result<(), HandleError> {
        let Protobuf(command) = &self.command;
        let wire::TopicRecord { name, queue_count, settings, uid, .. } = self.topic.0.clone();
        check_groups(node, &command.queues, &[], &self.version)?;
        check_sender(node, self.sender_id, &self.version)?;
        if node.state.read().catalog.is_vacated() {
            return Err(unavailable("it is being drained".to_owned()));
        }
        size_limit::admit_append(node, command.records.len() as u64).await?;
        let _reservation = node.reserve_disk(&[command.records.len()])?;
        if uid == 0 && node.topic_id(&name).is_err() {
            let create = wire::CreateTopic {
                name: name.clone(),
                queue_count,
                settings,
                ..Default::default()
            };
            let _exists = node.proposer.execute(create).await?;
        }
        let topic_id = node.topic_id(&name)?.get();
        Ok(node.proposer.execute(wire::AppendMoved { topic_id, ..command.clone() }).await??)
    }
}

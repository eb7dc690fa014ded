//! Takes one move through its phases. An attempt is stateless: it starts by asking the
//! target how far the move has come, and ends at the first error.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_core::service::standby;
use raftmq_proto::ids::{QueueId, QueueOffset};
use raftmq_proto::raftmq::catalog_entry::Kind;
use raftmq_proto::raftmq::{self as wire, MovePhase};
use raftmq_state::command::CHANGES_MAX;
use raftmq_state::moves::{Page, next_step_id};
use tokio_util::task::AbortOnDropHandle;
use tonic::Status;

use super::batch::{Batch, Limits, QueueReader};
use super::size_limit::MovedSize;
use super::target::{self, Import, Imported};
use super::{append, progress};
use crate::changes::{change, publish};
use crate::error::CatalogError;
use crate::follower::sync;
use crate::{effects, peer};

/// The limits of a step, which bound the time for which it delays the target's other commands.
const BATCH_MAX: Limits = Limits { messages: 4096, bytes: 4 << 20 };
/// The number of steps in flight, so that one travels while the target writes the other.
const PIPELINED_STEPS_MAX: usize = 2;
/// The size from which steps are pipelined. A small step could overtake a large one that waits for the target's proposer.
const PIPELINED_BYTES_MIN: u64 = 256 << 10;
/// The number of steps per second into which a low rate limit is divided.
const STEPS_PER_SECOND: u64 = 4;
/// The longest wait for the rate limit after which the source still counts as caught up.
const CAUGHT_UP_WAIT_MAX: Duration = Duration::from_millis(100);

/// The broker groups that store the queues after a move.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Source,
    Target,
    Both,
}

/// Completes or abandons a move, and records that in the catalog.
pub(super) async fn run(
    node: &Node,
    topic: &str,
    planned: wire::PlannedMove,
) -> Result<(), Status> {
    if !node.is_in_cluster() {
        return Err(Status::unavailable("the source is not a member of the cluster"));
    }

    // Neither outcome can change later, because the fence is rejected after a cancellation.
    let decided = node.wait_for_applied(|state| {
        let phase = state.moves.committed_phase(topic, planned.id);
        let running = state.catalog.running_move(topic).filter(|running| running.id == planned.id);
        let is_abandoned = state.catalog.header.member(planned.target_member_id).is_none()
            || running.is_none_or(|running| running.is_cancelled && phase.is_none());
        if is_abandoned {
            return Some(Outcome::Source);
        }
        (phase == Some(MovePhase::Complete)).then_some(Outcome::Target)
    });
    let outcome = tokio::select! {
        biased;
        outcome = decided => outcome,
        moved = Box::pin(transfer(node, topic, planned)) => moved?,
    };
    sync(node).await?;
    if node.state.read().catalog.running_move(topic).is_none_or(|running| running.id != planned.id)
    {
        return Ok(());
    }
    change(node, Kind::Topic, topic, &|current| {
        let is_running = |entry: &&wire::CatalogEntry| {
            entry.moves().first().is_some_and(|first| first.id == planned.id)
        };
        let mut entry = current.filter(is_running).ok_or(CatalogError::Conflict)?.clone();
        entry.topic_mut().moves.remove(0);
        match outcome {
            Outcome::Source => (),
            Outcome::Target => {
                entry.replace_member(planned.source_member_id, planned.target_member_id)
            }
            Outcome::Both => entry.place_in(planned.target_member_id),
        }
        Ok(entry)
    })
    .await?;
    tracing::info!(topic, is_complete = outcome != Outcome::Source, "ended the move of a topic");
    publish(node).await;
    Ok(())
}

async fn transfer(node: &Node, name: &str, planned: wire::PlannedMove) -> Result<Outcome, Status> {
    let (mut attempt, ends) = Attempt::begin(node, name, planned).await?;
    if attempt.import.phase() == MovePhase::Copying {
        attempt.copy_queues(ends).await?;
    } else if attempt.phase().is_none() {
        return attempt.resolve_lost_fence().await;
    }
    attempt.enter(MovePhase::Writable).await?;
    if attempt.import.phase() == MovePhase::Writable {
        attempt.copy_leases().await?;
    }
    attempt.copy_rows(MovePhase::Writable, MovePhase::Readable).await?;
    attempt.enter(MovePhase::Readable).await?;
    attempt.copy_rows(MovePhase::Readable, MovePhase::Complete).await?;
    // A remoting consumer fetches the new route when it rebalances.
    node.wait_for_registration(peer::TIMEOUT).await;
    node.clients.mark_changed(node.consumer_groups(name));
    Box::pin(append::finish_move(node, &attempt.topic, planned)).await?;
    let shipped = standby::wait_until_shipped(node, attempt.target.broker_group_id).await;
    shipped.map_err(|error| Status::unavailable(error.to_string()))?;
    // The next phase deletes the queues here. A target that has lost its copy rejects this empty step.
    let position = attempt.import.position.clone();
    attempt.call(wire::ImportTopic { position, ..Default::default() }).await?;
    attempt.enter(MovePhase::Complete).await?;
    Ok(Outcome::Target)
}

struct Attempt<'a> {
    node: &'a Node,
    planned: wire::PlannedMove,
    topic: Arc<wire::TopicRecord>,
    /// The size for which the next step asks the target for capacity.
    size: Option<MovedSize>,
    target: wire::CatalogMember,
    /// The state of the target after the last step, which may still be in flight.
    import: wire::ImportRecord,
    /// The steps in flight, oldest first.
    inflight: VecDeque<AbortOnDropHandle<Result<(), Status>>>,
}

impl<'a> Attempt<'a> {
    /// Starts an attempt, and returns it with the ends of the target's queues.
    async fn begin(
        node: &'a Node,
        name: &str,
        planned: wire::PlannedMove,
    ) -> Result<(Self, Vec<(QueueId, QueueOffset)>), Status> {
        let (topic, target) = {
            let state = node.state.read();
            let topic = match state.topic(name) {
                Some(topic) if effects::next_queues(&state, name).is_none() => topic,
                _ => return Err(Status::unavailable("the source is still creating queues")),
            };
            let target = state.catalog.header.member(planned.target_member_id);
            (topic.record.clone(), target.ok_or(CatalogError::Conflict)?.clone())
        };
        let own = wire::QueueOrigin {
            broker_group_id: node.raft.broker_group_id(),
            topic_id: topic.id,
            ..Default::default()
        };
        let begin = wire::BeginImport {
            queue_count: topic.queue_count,
            message_group_queue_count: topic.message_group_queue_count,
            split_offsets: topic.split_offsets.clone(),
            origins: [&[own][..], &topic.origins].concat(),
        };
        let mut attempt = Self {
            size: None,
            node,
            planned,
            topic,
            target,
            import: Default::default(),
            inflight: VecDeque::new(),
        };
        let step = wire::ImportTopic { begin: Some(begin), ..Default::default() };
        let begun = attempt.call_with_size(step).await?;
        progress::record_start(node, planned.id, begun.copied_bytes);
        Ok((attempt, begun.ends))
    }

    /// Ends a move whose target is open although this broker group lacks that fence, because it was
    /// restored or recovered. Both copies stay, if the topic can be spread.
    async fn resolve_lost_fence(&self) -> Result<Outcome, Status> {
        // A deposed leader also lacks the fence.
        let confirmed = self.node.raft.confirm_leadership().await;
        confirmed.map_err(|error| Status::unavailable(error.to_string()))?;
        let entry = self.node.state.read().catalog.get(Kind::Topic, &self.topic.name).cloned();
        let (outcome, next) = if entry.is_some_and(|entry| entry.can_be_spread()) {
            (Outcome::Both, "both copies stay, so consumers receive duplicates")
        } else {
            (Outcome::Target, "its copy is quarantined; see `raftmq cluster status`")
        };
        tracing::warn!(
            topic = self.topic.name,
            next,
            "the source of a move runs on data from before the fence"
        );
        Ok(outcome)
    }

    fn phase(&self) -> Option<MovePhase> {
        self.node.state.read().moves.committed_phase(&self.topic.name, self.planned.id)
    }

    /// Makes this broker group enter `phase`, unless it has done so.
    async fn enter(&self, phase: MovePhase) -> Result<(), Status> {
        if self.phase() >= Some(phase) {
            return Ok(());
        }
        let command = wire::ExportTopic {
            topic: self.topic.name.clone(),
            move_id: self.planned.id,
            phase: phase.into(),
            target_member_id: self.target.member_id,
            uid: self.topic.uid,
            topic_id: self.topic.id,
            queue_count: self.topic.queue_count,
            first_queue: self.import.first_queue,
        };
        let applied = self.node.proposer.execute(command).await.map_err(CatalogError::from)?;
        applied.map_err(|error| Status::failed_precondition(error.to_string()))?;
        tracing::info!(
            topic = self.topic.name,
            to = self.target.name,
            phase = phase.as_str_name(),
            "a move entered its next phase"
        );
        Ok(())
    }

    /// Returns the request that has the target apply `step` as the successor of the previous one.
    fn request(&self, mut step: wire::ImportTopic) -> BoxFuture<'static, Result<Imported, Status>> {
        let node = self.node.clone();
        let member = self.target.clone();
        let timeout = target::timeout(step.records.len() + self.inflight.len() * BATCH_MAX.bytes);
        let request = Import {
            sender_id: node.raft.broker_group_id(),
            records: std::mem::take(&mut step.records),
            is_pipelined: !self.inflight.is_empty(),
            step: Protobuf(wire::ImportTopic {
                topic: self.topic.name.clone(),
                move_id: self.planned.id,
                previous_step_id: self.import.step_id,
                source_time_ms: node.log_time().get(),
                ..step
            }),
            version: Protobuf(node.catalog().version()),
            size: self.size,
            wall_ms: node.wall_time().get(),
            is_urgent: matches!(self.phase(), Some(MovePhase::Fenced | MovePhase::Writable)),
        };
        Box::pin(async move {
            let response = peer::call(&node, member.broker_group_id, &request, timeout).await;
            target::flatten(&member, response)
        })
    }

    /// Waits until the target has applied `step`.
    async fn call(&mut self, step: wire::ImportTopic) -> Result<Imported, Status> {
        let imported = self.request(step).await?;
        self.import.clone_from(&imported.record.0);
        Ok(imported)
    }

    /// Like [`Self::call`]. Before the fence, the target also checks that the topic fits at its current size.
    async fn call_with_size(&mut self, step: wire::ImportTopic) -> Result<Imported, Status> {
        if self.phase().is_none() {
            let name = self.topic.name.clone();
            let measured = self.node.spawn_blocking(move |node| node.measure_storage(Some(&name)));
            self.size =
                measured.await.ok_or_else(CatalogError::stopping)?.first().map(MovedSize::of);
        }
        let imported = self.call(step).await;
        self.size = None;
        imported
    }

    /// Adds the messages of `batch` to `step`.
    fn fill(batch: Batch, step: wire::ImportTopic) -> wire::ImportTopic {
        let Batch { queues, pending, records, .. } = batch;
        wire::ImportTopic { queues, pending, records: records.into(), ..step }
    }

    /// Sends the messages of `batch` together with the other parts of `step`.
    async fn send(&mut self, batch: Batch, step: wire::ImportTopic) -> Result<(), Status> {
        let bytes = batch.records.len() as u64;
        let step = Self::fill(batch, step);
        self.call(step).await?;
        progress::record_step(self.node, self.planned.id, bytes);
        Ok(())
    }

    /// Sends a step of the copying phase without waiting for its response.
    fn start_sending(&mut self, batch: Batch) {
        let bytes = batch.records.len() as u64;
        let step = Self::fill(batch, Default::default());
        let request = self.request(step);
        self.import.step_id = next_step_id(self.import.step_id);
        let node = self.node.clone();
        let move_id = self.planned.id;
        let task = raftmq_env::task::spawn(async move {
            request.await.map(|_| progress::record_step(&node, move_id, bytes))
        });
        self.inflight.push_back(AbortOnDropHandle::new(task));
    }

    /// Waits until at most `count` steps are in flight.
    async fn limit_inflight(&mut self, count: usize) -> Result<(), Status> {
        while self.inflight.len() > count
            && let Some(step) = self.inflight.pop_front()
        {
            step.await.map_err(|_| CatalogError::stopping())??;
        }
        Ok(())
    }

    /// Copies the queues, fences them, and has the target open them.
    async fn copy_queues(&mut self, ends: Vec<(QueueId, QueueOffset)>) -> Result<(), Status> {
        let mut reader = QueueReader::new(self.topic.clone(), ends);
        if self.phase().is_none() {
            self.catch_up(&mut reader).await?;
            // Sends wait while the fence is shipped, so the standby must be close.
            while !standby::ships_soon(self.node, self.node.applied_index()).await {
                self.catch_up(&mut reader).await?;
            }
            self.call_with_size(Default::default()).await?;
            self.enter(MovePhase::Fenced).await?;
        }
        // A promoted standby without the fence would serve the queues beside the target.
        let fence_index = self.node.applied_index();
        while !standby::ships_soon(self.node, fence_index).await {}
        let sequences = self.node.state.read().outbox.received_by(self.topic.id());
        let open = wire::ImportTopic {
            sequences,
            phase: MovePhase::Writable.into(),
            ..Default::default()
        };
        while self.import.phase() == MovePhase::Copying {
            let batch = reader.read(self.node, BATCH_MAX).await?;
            let step = if batch.is_last { open.clone() } else { Default::default() };
            self.send(batch, step).await?;
        }
        Ok(())
    }

    /// Copies until the target lacks only what was sent during the last few steps. New messages do not
    /// count against the rate limit, because faster producers would keep the move from ending.
    async fn catch_up(&mut self, reader: &mut QueueReader) -> Result<(), Status> {
        let node = self.node;
        let rate = self.planned.bytes_per_second;
        let step_bytes = if rate == 0 { u64::MAX } else { rate.div_ceil(STEPS_PER_SECOND) };
        let limits = |new_bytes: u64| Limits {
            bytes: step_bytes.saturating_add(new_bytes).min(BATCH_MAX.bytes as u64) as usize,
            ..BATCH_MAX
        };
        let mut appended_bytes = self.appended_bytes();
        let mut new_bytes = 0_u64;
        let mut previous_bytes = 0;
        loop {
            let batch = reader.read(node, limits(new_bytes)).await?;
            let bytes = batch.records.len() as u64;
            let waited = progress::throttle(node, bytes.saturating_sub(new_bytes), rate).await;
            if batch.is_last && waited <= CAUGHT_UP_WAIT_MAX {
                self.limit_inflight(0).await?;
                return self.send(batch, Default::default()).await;
            }
            let previous = std::mem::replace(&mut appended_bytes, self.appended_bytes());
            new_bytes = new_bytes.saturating_sub(bytes) + appended_bytes.saturating_sub(previous);
            let are_large = bytes.min(previous_bytes) >= PIPELINED_BYTES_MIN;
            self.limit_inflight(if are_large { PIPELINED_STEPS_MAX - 1 } else { 0 }).await?;
            self.start_sending(batch);
            previous_bytes = bytes;
        }
    }

    /// Returns a counter that grows with each new message, even if an old one is removed.
    fn appended_bytes(&self) -> u64 {
        let state = self.node.state.read();
        let Some(topic) = state.topics.get(&self.topic.id()) else { return 0 };
        topic.queued_bytes + topic.queues.iter().map(|queue| queue.removed_bytes).sum::<u64>()
    }

    /// Creates the consumer groups of the broadcasting clients in the target. The catalog does not list
    /// them, and the target ignores the progress of an unknown consumer group.
    async fn copy_leases(&mut self) -> Result<(), Status> {
        let leases = self.node.state.read().client_leases(self.topic.id());
        for chunk in leases.chunks(CHANGES_MAX) {
            let position = self.import.position.clone();
            let step = wire::ImportTopic { leases: chunk.to_vec(), position, ..Default::default() };
            self.call(step).await?;
        }
        Ok(())
    }

    /// Copies the rows that belong to `phase`, unless the target has them, and has it enter `next`.
    async fn copy_rows(&mut self, phase: MovePhase, next: MovePhase) -> Result<(), Status> {
        while self.import.phase() == phase {
            let topic_id = self.topic.id();
            let from = self.import.position.clone();
            let page = self.node.spawn_blocking(move |node| {
                let state = node.state.read();
                let pairs = state.consumer_states.ids_for_topic(topic_id);
                let groups = pairs.filter_map(|ids| state.groups.get(&ids.group));
                let groups: BTreeMap<_, _> =
                    groups.map(|group| (group.id(), group.name.clone())).collect();
                let has_pending = state.topics.get(&topic_id)?.pending_bytes > 0;
                drop(state);
                Some(match phase {
                    MovePhase::Writable => {
                        Page::of_consumers(node.raft.store(), topic_id, &groups, &from)
                    }
                    _ if has_pending => Page::of_delayed(node.raft.store(), topic_id, &from),
                    _ => Page::default(),
                })
            });
            let page = page.await.flatten().ok_or(CatalogError::Conflict)?;
            let batch = Batch::of_pending(self.node, self.topic.settings(), page.pending).await?;
            let step = wire::ImportTopic {
                consumer_rows: page.consumer_rows,
                phase: if page.next.is_some() { phase } else { next }.into(),
                position: page.next.unwrap_or_default().into(),
                ..Default::default()
            };
            let bytes = batch.records.len() as u64;
            self.send(batch, step).await?;
            // The delayed messages are copied in the order of their due times, and no client waits.
            if phase == MovePhase::Readable && self.import.phase() == phase {
                progress::throttle(self.node, bytes, self.planned.bytes_per_second).await;
            }
        }
        Ok(())
    }
}

//! Transfers messages whose queue also exists in the other broker group: dead letters, retries
//! and traces. Each batch is appended there, and then removed here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use prost::Message as _;
use prost::bytes::Bytes;
use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_core::service::standby;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::{names, raftmq as wire};
use raftmq_state::command::{CHANGES_MAX, Command};
use raftmq_state::moves::Page;
use raftmq_state::{IndexEntry, QueueCursor};
use tokio::time::sleep;
use tonic::Status;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::batch::{Batch, Limits, QueueReader};
use super::progress;
use super::target::{self, Append};
use crate::error::CatalogError;
use crate::peer;

const BATCH_MAX: Limits = Limits { messages: CHANGES_MAX, bytes: 1 << 20 };
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Transfers the retries and dead letters of a topic that has moved.
pub(super) async fn finish_move(
    node: &Node,
    topic: &Arc<wire::TopicRecord>,
    planned: wire::PlannedMove,
) -> Result<(), Status> {
    let destination = |origin: &str| (origin == topic.name).then_some(planned.target_member_id);
    let transfer = |topic| Transfer {
        node,
        topic,
        destination: &destination,
        bytes_per_second: planned.bytes_per_second,
    };

    for group in node.consumer_groups(&topic.name) {
        for name in [names::retry_topic(&group), names::dead_letter_topic(&group)] {
            let local = node.state.read().topic(&name).map(|local| local.record.clone());
            if let Some(local) = local {
                transfer(local).run().await?;
            }
        }
    }
    Ok(())
}

/// Returns the ID by which the target recognizes a repeated transfer of a record.
///
/// A recovery or a restore must not change the ID, so it names the member instead of the Raft group.
/// Older data reuses positions, even for a record that returns from the target, so the ID includes
/// the record's hash and the time in its index entry or timer. No client's ID has a control character.
fn source_id(prefix: &str, (major, minor): (u64, u64), time_ms: u64, record: &[u8]) -> String {
    let hash = xxh3_64_with_seed(record, time_ms);
    format!("{prefix}-{major:x}-{minor:x}-{hash:x}")
}

/// Empties the topics that are not in the catalog whenever a drain has moved all others. Never returns.
pub(crate) async fn run_drain(node: &Node) {
    let mut last_error = None;
    loop {
        node.wait_for_applied(|state| state.catalog.is_vacated().then_some(())).await;
        let error = empty_local_topics(node).await.err().map(|status| status.message().to_owned());
        if error.is_some() && error != last_error {
            tracing::warn!(error, "failed to move retries, dead letters and traces; retrying");
        }
        last_error = error;
        sleep(POLL_INTERVAL).await;
    }
}

async fn empty_local_topics(node: &Node) -> Result<(), Status> {
    // A dead letter can be redriven only where its topic is.
    let destination = |origin: &str| {
        let state = node.state.read();
        let catalog = &state.catalog;
        if !catalog.is_vacated() {
            return None;
        }
        let any = || catalog.header.members.iter().find(|member| !member.is_draining);
        catalog.remote_placement(origin).or_else(any).map(|member| member.member_id)
    };
    let topics = node.spawn_blocking(nonempty_local_topics).await.unwrap_or_default();
    for (topic, _) in topics {
        Transfer { node, topic, destination: &destination, bytes_per_second: 0 }.run().await?;
    }
    Ok(())
}

/// Transfers the dead letters in `topic_id` whose original topic is only in other broker groups, where
/// they can be redriven. A remoting consumer can send its own copy of a message to any broker group.
///
/// # Errors
/// Fails if one of those broker groups is unavailable.
pub fn return_dead_letters(node: &Node, topic_id: TopicId) -> BoxFuture<'_, Result<(), Status>> {
    Box::pin(async move {
        let topic = node.state.read().topics.get(&topic_id).map(|topic| topic.record.clone());
        let Some(topic) = topic else { return Ok(()) };
        let destination = |origin: &str| {
            let state = node.state.read();
            if state.topic(origin).is_some() {
                return None;
            }
            state.catalog.remote_placement(origin).map(|member| member.member_id)
        };
        Transfer { node, topic, destination: &destination, bytes_per_second: 0 }.run().await
    })
}

/// Returns the size of the outbox and of the topics that are not in the catalog, which is 0 only if
/// they have no message. Blocks on the state store.
pub fn local_bytes(node: &Node) -> u64 {
    let quarantined = node.state.read().quarantined().map_or(0, raftmq_state::Topic::stored_bytes);
    let outbox = node.state.read().outbox.bytes();
    quarantined + outbox + nonempty_local_topics(node).iter().map(|(_, bytes)| bytes).sum::<u64>()
}

fn nonempty_local_topics(node: &Node) -> Vec<(Arc<wire::TopicRecord>, u64)> {
    let mut topics = node.state.filter_map_topics(|topic| {
        let is_movable = topic.record.uid == 0 && !names::is_ephemeral(&topic.record.name);
        (is_movable && topic.stored_bytes() > 0).then(|| topic.clone())
    });
    // The size of a queue with holes is only an upper bound.
    topics.retain(|topic| {
        topic.pending_bytes > 0
            || topic.queues_from(QueueId(0)).any(|(queue_id, queue)| {
                raftmq_state::first_index_entry(
                    node.raft.store(),
                    topic.id(),
                    queue_id,
                    queue.min,
                    queue.max,
                )
                .is_some()
            })
    });
    topics.iter().map(|topic| (topic.record.clone(), topic.stored_bytes())).collect()
}

struct Transfer<'a> {
    node: &'a Node,
    topic: Arc<wire::TopicRecord>,
    /// Returns the member that gets a message that was sent to the given topic, or `None` if it stays.
    destination: &'a (dyn Fn(&str) -> Option<u64> + Sync),
    bytes_per_second: u64,
}

impl Transfer<'_> {
    /// Transfers the delayed messages first, because they can enter a queue during the transfer.
    async fn run(self) -> Result<(), Status> {
        let topic_id = self.topic.id();
        let has_pending = self
            .node
            .state
            .read()
            .topics
            .get(&topic_id)
            .is_some_and(|topic| topic.pending_bytes > 0);
        let mut next = has_pending.then(Vec::new);
        while let Some(from) = next {
            let mut page = self
                .node
                .raft
                .query_state(move |store| Page::of_delayed(store, topic_id, &from))
                .await;
            next = page.next.take();
            Box::pin(self.transfer_delayed(page)).await?;
        }
        self.transfer_queues().await
    }

    /// Transfers the queued messages. New messages have no rate limit, or producers could outrun the transfer.
    async fn transfer_queues(mut self) -> Result<(), Status> {
        let mut reader = QueueReader::new(self.topic.clone(), Vec::new());
        let mut backlog_bytes = self
            .node
            .state
            .read()
            .topics
            .get(&self.topic.id())
            .map_or(0, |topic| topic.queued_bytes);
        loop {
            let batch = reader.read(self.node, BATCH_MAX).await?;
            let is_last = batch.is_last;
            backlog_bytes = backlog_bytes.saturating_sub(batch.records.len() as u64);
            if backlog_bytes == 0 {
                self.bytes_per_second = 0;
            }
            Box::pin(self.transfer_queued(batch)).await?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Returns the start of each [`source_id`] of this topic.
    fn source_prefix(&self) -> String {
        let member_id = self.node.state.read().catalog.local_member_id;
        format!("\0{member_id:x}-{:x}", self.topic.id)
    }

    async fn transfer_delayed(&self, page: Page) -> Result<(), Status> {
        let timers: Vec<_> = page.pending.iter().map(|pending| pending.timer).collect();
        let batch = Batch::of_pending(self.node, self.topic.settings(), page.pending).await?;
        let records = Bytes::from(batch.records);
        let mut outgoing = BTreeMap::<u64, Batch>::new();
        let mut removals = Vec::new();
        let prefix = self.source_prefix();
        for (mut message, timer) in batch.pending.into_iter().zip(timers) {
            let bytes = record_bytes(&records, &message);
            let record = decode(&bytes);
            let Some(member_id) = (self.destination)(&record.topic) else { continue };
            let position = (timer.log_index, timer.offset.into());
            message.source_id = source_id(&prefix, position, timer.due_ms, &bytes) + "-delayed";
            // The ID of a retry is a position, which means another message in the target.
            message.message_id = message.source_id.clone().into();
            let batch = outgoing.entry(member_id).or_default();
            encode(&mut batch.records, &mut message, &record);
            batch.pending.push(message);
            removals.push(Command::Recall(wire::Recall {
                topic_id: self.topic.id,
                timer: Some(timer),
            }));
        }
        self.send_and_remove(outgoing, removals).await
    }

    fn set_source_ids(
        &self,
        queues: &mut [wire::MovedQueue],
        entries: &[IndexEntry],
        records: &Bytes,
    ) {
        let prefix = self.source_prefix();
        let mut entries = entries.iter();
        for queue in queues {
            for (message, entry) in queue.messages.iter_mut().zip(&mut entries) {
                let position = (queue.queue_id.into(), message.offset);
                let record = record_bytes(records, message);
                message.source_id = source_id(&prefix, position, entry.stored_at.get(), &record);
            }
        }
    }

    async fn transfer_queued(&self, batch: Batch) -> Result<(), Status> {
        let Batch { mut queues, entries, records, .. } = batch;
        let records = Bytes::from(records);
        self.set_source_ids(&mut queues, &entries, &records);
        let is_retry_topic = self.topic.name.starts_with(names::RETRY_PREFIX);
        let mut outgoing = BTreeMap::<u64, Batch>::new();
        let mut discard = wire::Discard { topic_id: self.topic.id, messages: Vec::new() };
        for mut queue in queues {
            let queue_id = QueueId(queue.queue_id);
            for mut message in std::mem::take(&mut queue.messages) {
                let bytes = record_bytes(&records, &message);
                let record = decode_with_store_time(&bytes, &message);
                let Some(member_id) = (self.destination)(&record.topic) else { continue };
                discard
                    .messages
                    .push(wire::QueueOffset::new(queue_id, QueueOffset(message.offset)));
                queue.consumers = self.add_consumer_progress(queue_id, &mut message).await;
                if is_retry_topic && message.recipients == Some(Default::default()) {
                    continue;
                }
                let batch = outgoing.entry(member_id).or_default();
                encode(&mut batch.records, &mut message, &record);
                batch.queues.push(wire::MovedQueue { messages: vec![message], ..queue.clone() });
            }
        }
        let removal = (!discard.messages.is_empty()).then_some(Command::Discard(discard));
        self.send_and_remove(outgoing, Vec::from_iter(removal)).await
    }

    /// Restricts the recipients of a message, if any consumer group has consumed it. Returns the
    /// consumer groups that have a cursor in its queue.
    async fn add_consumer_progress(
        &self,
        queue_id: QueueId,
        message: &mut wire::MovedMessage,
    ) -> Vec<String> {
        let offset = QueueOffset(message.offset);
        let mut readers = Vec::new();
        let mut passed = Vec::new();
        let all = {
            let state = self.node.state.read();
            for (ids, consumer) in state.consumer_states.for_topic(self.topic.id()) {
                let Some(cursor) = consumer.cursor(queue_id) else { continue };
                let name = &state.groups[&ids.group].name;
                readers.push(name.clone());
                if has_passed(cursor, offset) {
                    passed.push((
                        ids,
                        name.clone(),
                        cursor.first_retry().is_some_and(|first| first <= offset),
                    ));
                }
            }
            state.consumers(self.topic.id())
        };
        let mut finished = Vec::new();
        for (ids, name, may_wait) in passed {
            if !may_wait
                || self
                    .node
                    .spawn_blocking(move |node| is_unconsumed(node, ids, queue_id, offset))
                    .await
                    == Some(false)
            {
                finished.push(name);
            }
        }
        if !finished.is_empty() {
            if message.recipients.is_none() {
                message.finished_groups.clone_from(&finished);
            }
            let recipients =
                message.recipients.get_or_insert(wire::Recipients { consumer_groups: all });
            recipients.consumer_groups.retain(|name| !finished.contains(name));
        }
        readers
    }

    async fn send_and_remove(
        &self,
        outgoing: BTreeMap<u64, Batch>,
        removals: Vec<Command>,
    ) -> Result<(), Status> {
        let node = self.node;
        let catalog = node.catalog();
        for (member_id, Batch { queues, pending, records, .. }) in outgoing {
            if !node.is_in_cluster() {
                return Err(CatalogError::Conflict.into());
            }
            let member = catalog.member(member_id).ok_or(CatalogError::Conflict)?;
            progress::throttle(node, records.len() as u64, self.bytes_per_second).await;
            let timeout = target::timeout(records.len());
            let command = wire::AppendMoved {
                queues,
                pending,
                records: records.into(),
                source_time_ms: node.log_time().get(),
                ..Default::default()
            };
            let request = Append {
                sender_id: node.raft.broker_group_id(),
                topic: Protobuf(wire::TopicRecord::clone(&self.topic)),
                command: Protobuf(command),
                version: Protobuf(catalog.version()),
            };
            target::flatten(
                member,
                peer::call(node, member.broker_group_id, &request, timeout).await,
            )?;
            let shipped = standby::wait_until_shipped(node, member.broker_group_id).await;
            shipped.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        if !removals.is_empty() {
            let handover =
                wire::Handover { confirmed_index: node.applied_index(), ..Default::default() };
            let _infallible = node.proposer.execute(handover).await.map_err(CatalogError::from)?;
        }
        let proposals: Vec<_> =
            removals.iter().map(|removal| node.proposer.propose(removal)).collect();
        // A delayed message that has become due cannot be recalled, and is transferred once more.
        futures::future::try_join_all(proposals).await.map_err(CatalogError::from)?;
        Ok(())
    }
}

/// Returns whether a message is consumed, unless it is a waiting retry.
fn has_passed(cursor: &QueueCursor, offset: QueueOffset) -> bool {
    let end = if cursor.blocked_count == 0 { cursor.next_offset } else { cursor.commit_offset() };
    offset < end && !cursor.inflight.contains_key(&offset) && !cursor.skipped.contains(offset)
}

/// Returns whether a message is a waiting retry, or has just been loaded. Blocks on the state store.
fn is_unconsumed(node: &Node, ids: GroupTopic, queue_id: QueueId, offset: QueueOffset) -> bool {
    let mut is_waiting = false;
    raftmq_state::waiting_retries(node.raft.store(), ids, queue_id, offset..offset + 1, |_, _| {
        is_waiting = true;
        false
    });
    is_waiting
        || node
            .state
            .read()
            .cursor(ids, queue_id)
            .is_some_and(|cursor| cursor.inflight.contains_key(&offset))
}

fn record_bytes(records: &Bytes, message: &wire::MovedMessage) -> Bytes {
    let start = message.record_start as usize;
    records.slice(start..start + message.record_length as usize)
}

/// Decodes a record for another broker group, in which the origin of a retry would name another message.
fn decode(record: &Bytes) -> wire::Message {
    let message =
        wire::Message::decode(record.clone()).expect("the record was decoded when it was read");
    wire::Message { retry_origin: None, ..message }
}

fn decode_with_store_time(record: &Bytes, message: &wire::MovedMessage) -> wire::Message {
    let mut record = decode(record);
    if record.first_stored_ms == 0 {
        record.first_stored_ms = message.stored_ms;
    }
    record
}

fn encode(records: &mut Vec<u8>, message: &mut wire::MovedMessage, record: &wire::Message) {
    message.record_start = records.len() as u32;
    message.record_length = record.encoded_len() as u32;
    record.encode(records).expect("a vector grows as needed");
}

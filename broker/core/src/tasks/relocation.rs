//! Relocates the queued messages that their topics keep beyond the lifetime of their segments.
//!
//! `raftmq_state::retention` defines which messages these are. `retention` first trims the others, so
//! this module copies every message that such a queue still has in the old segments. It finishes one
//! segment before it starts the next, so that little is stored twice.

use std::collections::BTreeMap;
use std::ops::Range;

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::LogIndex;
use raftmq_state::command::{
    CHANGES_MAX, Command, RELOCATED_HEADER_BYTES, Reference, Relocate, RelocatedRecord,
};
use raftmq_state::retention::{Rule, relocated_in};
use raftmq_state::{self as state, IndexEntry, Queue, Topic};

use crate::node::Node;

/// The maximum number of records per relocation command. Together with the byte limit, it bounds
/// how long one entry blocks the applier.
pub(super) const RELOCATE_MAX: usize = CHANGES_MAX;
pub(super) const RELOCATE_BYTES_MAX: usize = 1 << 20;

/// The result of [`relocate_kept`].
pub(super) struct Progress {
    /// No kept message needs the log entries before this index.
    pub(super) before: LogIndex,
    /// Whether the next round can continue at once.
    pub(super) is_over_budget: bool,
}

/// Relocates about `bytes_max` bytes at most of the kept messages that precede the log index `before`.
pub(super) async fn relocate_kept(
    node: &Node,
    before: LogIndex,
    retention_ms: u64,
    bytes_max: u64,
) -> Progress {
    let bytes_max = node.disk_budget.relocation_bytes_max().min(bytes_max);
    let mut progress = Progress { before: node.state.read().trimmed_before, is_over_budget: false };
    // A copy frees nothing while a delayed message or a dead letter needs an earlier segment, so it must
    // not use up the space that consumers need.
    let may_copy = node.disk_budget.send_block_reason().is_none()
        || node
            .spawn_blocking(|node| node.state.read().first_needed_index(node.raft.store()))
            .await
            == Some(progress.before);
    let mut bytes = 0;
    while progress.before < before {
        let start = progress.before;
        let find = move |node: &Node| Scan::new(node, start..before, retention_ms);
        let Some(mut scan) = node.spawn_blocking(find).await else { return progress };
        loop {
            let advanced = node.spawn_blocking(move |node| (scan.next_batch(node), scan)).await;
            let Some((batch, rest)) = advanced else { return progress };
            scan = rest;
            if batch.messages.is_empty() {
                break;
            }
            if purge_for_space(node, &batch.messages).await {
                continue;
            }
            // Even the fullest disk takes one small batch if that releases a segment.
            let fits = bytes < bytes_max || bytes == 0 && !batch.is_full();
            if !may_copy || !fits {
                return Progress { is_over_budget: bytes > 0, ..progress };
            }
            bytes += batch.bytes as u64;
            if !copy(node, batch.messages).await {
                return progress;
            }
        }
        progress.before = scan.entries.end;
    }
    progress
}

/// A message whose record must be relocated.
struct Message {
    ids: TopicQueue,
    offset: QueueOffset,
    entry: IndexEntry,
}

/// Finds the kept messages of one segment. A message is found again until it is relocated.
struct Scan {
    /// The log entries that may still contain records from an earlier relocation.
    entries: Range<LogIndex>,
    /// The queues that may still have messages that were enqueued before the end of `entries`.
    queues: Vec<TopicQueue>,
}

impl Scan {
    /// Starts a scan of the first segment in `entries`, or of all entries if no queue keeps messages.
    fn new(node: &Node, entries: Range<LogIndex>, retention_ms: u64) -> Self {
        let queues = [live_queues(node, retention_ms), deleted_queues(node, retention_ms)].concat();
        if queues.is_empty() {
            return Self { entries, queues };
        }
        let start = entries.start.get();
        let segment =
            node.raft.store().manifest().find(start, |segment| segment.next_index > start);
        let end =
            segment.map_or(entries.end, |segment| entries.end.min(LogIndex(segment.next_index)));
        Self { entries: entries.start..end, queues }
    }

    /// Returns as many messages as one command can relocate, or none if the scan is complete.
    fn next_batch(&mut self, node: &Node) -> Batch {
        let store = node.raft.store();
        let end = self.entries.end;
        let mut batch = Batch::default();
        relocated_in(store, self.entries.clone(), |ids, offset, entry| {
            batch.push(Message { ids, offset, entry })
        });
        self.entries.start =
            batch.messages.first().map_or(end, |first| first.entry.log_index.min(end));
        self.queues.retain(|&ids| {
            if batch.is_full() {
                return true;
            }
            let Some(queue) = queue(node, ids).filter(|queue| queue.may_precede(end)) else {
                return false;
            };
            let count = batch.messages.len();
            state::index_entries(
                store,
                ids.topic,
                ids.queue,
                queue.first_in_place(),
                queue.max,
                |offset, entry| {
                    entry.enqueued_index() < end && batch.push(Message { ids, offset, entry })
                },
            );
            batch.messages.len() > count
        });
        batch
    }
}

#[derive(Default)]
struct Batch {
    messages: Vec<Message>,
    bytes: usize,
}

impl Batch {
    fn is_full(&self) -> bool {
        self.messages.len() >= RELOCATE_MAX || self.bytes >= RELOCATE_BYTES_MAX
    }

    /// Adds a message, and returns whether another one fits.
    fn push(&mut self, message: Message) -> bool {
        // The decoded size also bounds the number of keys that the command indexes.
        self.bytes += message.entry.decoded_bytes();
        self.messages.push(message);
        !self.is_full()
    }
}

/// Purges a deleted topic instead of relocating its messages, if a disk is nearly full. Returns whether
/// it has purged one.
async fn purge_for_space(node: &Node, batch: &[Message]) -> bool {
    if node.disk_budget.shortfall_bytes() == 0 {
        return false;
    }
    let deleted = |message: &Message| {
        let state = node.state.read();
        let topic = state.deleted_topics.get(&message.ids.topic)?;
        (!topic.record.is_quarantined).then(|| topic.record.clone())
    };
    let Some(topic) = batch.iter().find_map(deleted) else { return false };
    tracing::warn!(
        topic = topic.name,
        "purging a deleted topic early, because a disk is nearly full"
    );
    node.proposer
        .propose(&Command::PurgeTopic(wire::PurgeTopic { topic_id: topic.id }))
        .await
        .is_ok()
}

/// Relocates `batch`, and returns whether that succeeded. An unreadable record keeps its segment until
/// it is repaired, or an operator accepts its loss.
async fn copy(node: &Node, batch: Vec<Message>) -> bool {
    let read =
        node.raft.read_records(batch.iter().map(|message| message.entry.record()).collect()).await;
    let mut records = Vec::with_capacity(batch.len());
    for (Message { ids, offset, entry }, record) in batch.into_iter().zip(read) {
        let reference = Reference::Queued { ids, offset, source: (entry.log_index, entry.offset) };
        match record {
            Ok(record) => records.push(RelocatedRecord { reference, record, record_offset: 0 }),
            Err(error) => {
                tracing::warn!(%error, "failed to read a message that outlives its segment; retention waits");
                return false;
            }
        }
    }
    propose(node, records).await
}

/// Appends `records` to the log, and returns whether that succeeded.
pub(super) async fn propose(node: &Node, records: Vec<RelocatedRecord>) -> bool {
    metrics::counter!("raftmq_relocated_records_total", node.labels())
        .increment(records.len() as u64);
    let applied = node.proposer.propose(&Command::Relocate(Relocate { records })).await;
    if let Err(error) = &applied {
        tracing::debug!(%error, "failed to relocate records; retrying in the next round");
    }
    applied.is_ok()
}

fn queue(node: &Node, ids: TopicQueue) -> Option<Queue> {
    node.state.read().queue_including_deleted(ids).copied()
}

/// Returns the regular queues of `topic` that have messages and satisfy `predicate`.
fn queues_where(topic: &Topic, predicate: impl Fn(&Queue) -> bool) -> Vec<TopicQueue> {
    let queues = QueueId::all()
        .zip(&topic.queues)
        .filter(|(_, queue)| queue.min < queue.max && predicate(queue));
    queues.map(|(queue_id, _)| TopicQueue::new(topic.id(), queue_id)).collect()
}

/// Returns the queues that have a rule and messages.
fn live_queues(node: &Node, retention_ms: u64) -> Vec<TopicQueue> {
    let topic_ids = node.state.filter_map_topics(|topic| Some(topic.id()));
    node.state.flat_map_in_steps(&topic_ids, |state, topic_id| {
        let Some(topic) = state.topics.get(topic_id) else { return Vec::new() };
        queues_where(topic, |queue| Rule::of(state, topic, queue, retention_ms).is_some())
    })
}

/// Returns the queues of deleted topics that must keep their messages for a restore.
fn deleted_queues(node: &Node, retention_ms: u64) -> Vec<TopicQueue> {
    let topic_ids: Vec<_> = node.state.read().deleted_topics.keys().copied().collect();
    let mut queues = node.state.flat_map_in_steps(&topic_ids, |state, topic_id| {
        let Some(topic) = state.deleted_topics.get(topic_id) else { return Vec::new() };
        queues_where(topic, |queue| {
            let rule = Rule::of(state, topic, queue, retention_ms);
            queue.has_relocated() || matches!(rule, Some(Rule::Unexpired(_) | Rule::Unconsumed))
        })
    });
    for topic_id in topic_ids {
        queues.extend(quarantined_lite_queues(node, topic_id));
    }
    // A queue that got its rule after its deletion may start with messages that the log no longer has.
    let trimmed_before = node.state.read().trimmed_before;
    queues.retain(|ids| {
        let first = queue(node, *ids)
            .and_then(|queue| node.first_entry(*ids, queue.first_in_place()..queue.max));
        first.is_none_or(|entry| entry.enqueued_index() >= trimmed_before)
    });
    queues
}

/// Returns the lite topics with messages of a deleted topic, if it is quarantined.
fn quarantined_lite_queues(node: &Node, topic_id: TopicId) -> Vec<TopicQueue> {
    let mut queues = Vec::new();
    let mut from = QueueId(0);
    loop {
        let state = node.state.read();
        let topic = state.deleted_topics.get(&topic_id).filter(|topic| topic.record.is_quarantined);
        let Some(topic) = topic else { return queues };
        let is_done = state.step(topic.lite.iter_from(from), |(queue_id, lite)| {
            if lite.queue.min < lite.queue.max {
                queues.push(TopicQueue::new(topic_id, queue_id));
            }
            from = queue_id.next();
        });
        if is_done {
            return queues;
        }
    }
}

/// Returns a live queue's bounds and the first offset that it keeps, or `None` if it keeps all
/// messages. Blocks on the state store.
fn first_kept(node: &Node, ids: TopicQueue, retention_ms: u64) -> Option<(Queue, QueueOffset)> {
    if node.is_held(ids.topic) {
        return None;
    }
    let kept = node.state.read().kept(ids, retention_ms, node.recorded_log_time())?;
    let first =
        |from, to| state::first_index_entry(node.raft.store(), ids.topic, ids.queue, from, to);
    Some((kept.queue, kept.first_offset(first)))
}

/// Returns the queues with relocated messages that they no longer keep. Blocks on the state store.
pub(super) fn with_obsolete_messages(node: &Node, retention_ms: u64) -> Vec<TopicQueue> {
    let mut queues = live_queues(node, retention_ms);
    queues.retain(|ids| {
        queue(node, *ids).is_some_and(|queue| queue.has_relocated())
            && first_kept(node, *ids, retention_ms).is_some_and(|(queue, first)| queue.min < first)
    });
    queues
}

/// Returns the log space that all kept messages would take after their relocation, and the
/// first log index that has one. Blocks on the state store.
pub(super) fn kept_bytes(node: &Node, with_deleted: bool) -> (u64, LogIndex) {
    let retention_ms = node.settings().retention_ms();
    let mut queues = live_queues(node, retention_ms);
    queues.extend(deleted_queues(node, retention_ms).into_iter().filter(|ids| {
        with_deleted || node.state.read().topic_including_quarantined(ids.topic).is_some()
    }));
    let mut bytes = 0;
    let mut first_index = LogIndex::MAX;
    let mut relocated_from = BTreeMap::new();
    for ids in queues {
        let whole = || queue(node, ids).map(|queue| (queue, queue.min));
        let Some((queue, from)) = first_kept(node, ids, retention_ms).or_else(whole) else {
            continue;
        };
        let Some(first) = node.first_entry(ids, from..queue.max) else { continue };
        bytes += queue.bytes_from(&first) + queue.count_from(from) * RELOCATED_HEADER_BYTES as u64;
        if let Some(in_place) = node.first_entry(ids, from.max(queue.relocated_end)..queue.max) {
            first_index = first_index.min(in_place.enqueued_index());
        }
        if from < queue.relocated_end {
            relocated_from.insert(ids, from);
        }
    }
    let start = node.state.read().trimmed_before;
    if !relocated_from.is_empty() && start < first_index {
        relocated_in(node.raft.store(), start..first_index, |ids, offset, entry| {
            let is_kept = relocated_from.get(&ids).is_some_and(|from| offset >= *from);
            if is_kept {
                first_index = entry.log_index;
            }
            !is_kept
        });
    }
    (bytes, first_index)
}

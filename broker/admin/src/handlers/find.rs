//! Queries messages by message ID or key, or with a [scan](super::scan).
//!
//! The indexes of message IDs and keys have one bucket per hour of store time, and retention
//! deletes whole buckets. Dead letters and redriven messages (dead letters queued for redelivery)
//! are reported as copies of the original message.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use raftmq_core::api_types::ClientMessage;
use raftmq_proto::ids::{GroupId, QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::raftmq::found_message::MessageState;
use raftmq_proto::raftmq::group_state;
use raftmq_proto::raftmq::transaction_outcome_record::Outcome;
use raftmq_proto::time::{LogTime, WallTime};
use raftmq_raft_store::LogIndex;
use tonic::Status;

use super::replay::QueuePosition;
use super::scan::Scan;
use super::{
    check_response_size, check_time_range, find_topic, lite, read_if_present, run_blocking,
    unavailable, validate_limit,
};
use raftmq_core::admission::memory::ResponsePermit;
use raftmq_core::api_types;
use raftmq_core::consume::QueuedMessage;
use raftmq_core::log::StoredRecord;
use raftmq_core::node::Node;
use raftmq_core::request::compression::Conversion;
use raftmq_core::request::handle;
use raftmq_state as state;
use raftmq_state::command::key_hash;
use raftmq_state::key_index::DedupEntry;
use raftmq_state::{Delivery, IndexEntry, Queue, key_index};

const COUNT_MAX: u32 = 100;
/// The maximum number of rows of the key index that one search resolves.
const KEY_SCAN_MAX: usize = 10_000;

pub async fn find(
    node: &Node,
    request: wire::FindMessagesRequest,
    permit: Arc<ResponsePermit>,
) -> Result<wire::FindMessagesResponse, Status> {
    let topic = request.topic.clone();
    let (mut found, is_truncated, scan) = search(node, request, &permit, Output::Described).await?;
    found.iter_mut().for_each(|found| found.convert_times(node));
    let records = found.iter().flat_map(|found| &found.message).map(|queued| &queued.message);
    let conversion = Conversion::new(api_types::CODECS, records);
    let convert = move || found.into_iter().map(|found| found.into_wire(&topic)).collect();
    let messages = conversion.run(node, &permit, convert).await.map_err(unavailable)?;
    Ok(wire::FindMessagesResponse { messages, is_truncated, scan, ..Default::default() })
}

/// Like [`find`], for a protocol that returns only the messages, until they reach `bytes_max`. A message that
/// is not in a queue yet has [`state::NO_OFFSET`].
pub(crate) async fn find_stored(
    node: &Node,
    request: wire::FindMessagesRequest,
    permit: &Arc<ResponsePermit>,
    bytes_max: usize,
) -> Result<Vec<QueuedMessage>, Status> {
    let (found, ..) = search(node, request, permit, Output::Stored { bytes_max }).await?;
    Ok(found.into_iter().filter_map(|found| found.message).collect())
}

/// Returns the matches, whether the search has stopped at a limit, and the progress of a scan.
async fn search(
    node: &Node,
    request: wire::FindMessagesRequest,
    permit: &Arc<ResponsePermit>,
    output: Output,
) -> Result<(Vec<Found>, bool, Option<wire::ScanProgress>), Status> {
    let queue_id = request.queue_id.map(QueueId);
    let (record, is_dead_letter_topic, queues, now) = {
        let state = node.state.read();
        let topic = find_topic(&state, &request.topic)?;
        let needs_lite_topic = topic.is_lite() && request.lite_topic.is_empty();
        let queues = if needs_lite_topic && !matches!(request.by, Some(By::Scan(_))) {
            // A query by ID or key searches all lite topics (named queues of this topic).
            Vec::new()
        } else {
            lite::select_queues(topic, &request.lite_topic, queue_id)?
        };
        let now = node.wall_time();
        (topic.record.clone(), topic.is_dead_letter_topic(), queues, now)
    };
    let count = validate_limit("count", request.count, 1, COUNT_MAX)? as usize;
    let query = match request.by {
        // The indexes omit dead letters.
        Some(By::MessageId(id)) if is_dead_letter_topic => {
            Query::Unindexed(Box::new(Scan::for_message_id(id)))
        }
        Some(By::Key(key)) if is_dead_letter_topic && !key.is_empty() => {
            Query::Unindexed(Box::new(Scan::for_key(key)))
        }
        Some(By::MessageId(id)) => Query::MessageId(id),
        Some(By::Key(key)) => Query::Key(key),
        Some(By::Scan(scan)) => {
            Query::Scan(Box::new(Scan::new(node, permit.requester(), scan, request.local).await?))
        }
        None => return Err(Status::invalid_argument("specify a message ID, a key or a scan")),
    };
    check_time_range(request.since_ms, request.until_ms.unwrap_or(u64::MAX))?;
    let omit_bodies = request.omit_bodies;
    let clock = node.state.clock_history();
    let until = request.until_ms.map(WallTime).filter(|until| *until < now);
    let times = clock.to_log(WallTime(request.since_ms))
        ..=until.map_or(LogTime::MAX, |until| clock.to_log(until));
    let read_permit = permit.clone();
    let search = move |node: &Node| {
        // The search continues if the request is cancelled.
        let _permit = read_permit;
        let topic = &*record;
        let queues = &queues[..];
        let bytes = Cell::new(0);
        let search = Search { node, topic, queues, count, queue_id, omit_bodies, output, bytes };
        match &query {
            Query::MessageId(id) => Ok((search.by_id(id)?, false, None)),
            Query::Key(key) => {
                search.by_key(key, times).map(|(found, is_truncated)| (found, is_truncated, None))
            }
            Query::Scan(scan) => search.scan(scan, now),
            Query::Unindexed(scan) => {
                search.scan(scan, now).map(|(found, is_truncated, _)| (found, is_truncated, None))
            }
        }
    };
    run_blocking(node, search).await
}

/// What a search returns for each message.
#[derive(Clone, Copy, PartialEq)]
enum Output {
    /// The message, its copies and its state in each consumer group.
    Described,
    /// Only the message. The search ends when the messages reach `bytes_max`.
    Stored { bytes_max: usize },
}

enum Query {
    MessageId(String),
    Key(String),
    Scan(Box<Scan>),
    /// A search by ID or key that needs a scan. Its response has no cursor.
    Unindexed(Box<Scan>),
}

/// A search result whose message has not been converted for the client yet.
struct Found {
    details: wire::FoundMessage,
    /// The message, unless it is gone. Its position is valid only if `details` has one.
    message: Option<QueuedMessage>,
}

impl Found {
    /// Converts the log times of the details to wall times.
    fn convert_times(&mut self, node: &Node) {
        let wire::FoundMessage { since_ms, next_ms, groups, .. } = &mut self.details;
        for time_ms in groups.iter_mut().map(|group| &mut group.until_ms).chain([since_ms, next_ms])
        {
            *time_ms = node.due_to_wall(*time_ms).get();
        }
    }

    fn into_wire(self, topic: &str) -> wire::FoundMessage {
        let attributes = self.message.as_ref().and_then(super::messages::attributes_of);
        let topic = api_types::resource(topic);
        let message = self.message.as_ref().map(|queued| match self.details.queue_id {
            Some(_) => ClientMessage::queued(queued, &topic).to_message(),
            None => {
                ClientMessage::pending(&queued.message, &topic, Some(queued.stored_at)).to_message()
            }
        });
        wire::FoundMessage { message, attributes, ..self.details }
    }
}

struct Search<'a> {
    node: &'a Node,
    topic: &'a wire::TopicRecord,
    /// The queues to search. Empty means all queues.
    queues: &'a [(QueueId, Queue)],
    count: usize,
    queue_id: Option<QueueId>,
    omit_bodies: bool,
    output: Output,
    /// The total decoded size of the messages read so far.
    bytes: Cell<usize>,
}

impl Search<'_> {
    fn is_complete(&self, found: &[Found]) -> bool {
        found.len() >= self.count
            || matches!(self.output, Output::Stored { bytes_max } if self.bytes.get() >= bytes_max)
    }

    fn includes_queue(&self, queue_id: QueueId) -> bool {
        let selected = |(selected, _): &(QueueId, Queue)| *selected == queue_id;
        (self.queues.is_empty() || self.queues.iter().any(selected))
            && self.queue_id.is_none_or(|wanted| wanted == queue_id)
    }

    fn index_entry(&self, queue_id: QueueId, offset: QueueOffset) -> Option<IndexEntry> {
        state::index_entry(self.node.raft.store(), self.topic.id(), queue_id, offset)
    }

    /// Returns whether the record of `entry` shows that a row of `message_id` is stale.
    fn has_other_id(&self, entry: &IndexEntry, message_id: &str) -> bool {
        // Only an added queue can have the ID of a discarded one. A replacement ID extends the original.
        self.topic.message_group_queue_count > 0
            && self
                .node
                .read(entry)
                .is_ok_and(|record| !message_id.starts_with(record.view().message_id))
    }

    fn by_id(&self, message_id: &str) -> Result<Vec<Found>, Status> {
        let store = self.node.raft.store();
        let id = message_id.as_bytes();
        let mut found = Vec::new();
        for dedup_entry in key_index::by_message_id(&self.node.state, store, self.topic.id(), id) {
            let message = match dedup_entry.position {
                Some((queue_id, _)) if !self.includes_queue(queue_id) => continue,
                Some((queue_id, offset)) => {
                    let entry = self.index_entry(queue_id, offset);
                    // The row belongs to a move that has not opened its queues, or was cancelled.
                    let is_open =
                        state::is_lite(queue_id) || queue_id.get() < self.topic.queue_count;
                    if !is_open || entry.is_some_and(|entry| self.has_other_id(&entry, message_id))
                    {
                        continue;
                    }
                    let found = entry.map(|entry| self.describe_queued(queue_id, offset, &entry));
                    let found = found.transpose()?.flatten();
                    let since_ms = dedup_entry.written_at.get();
                    found.unwrap_or_else(|| self.describe_deleted(queue_id, offset, since_ms))
                }
                None if self.queue_id.is_some() => continue,
                None => self.describe_unqueued(id, &dedup_entry)?,
            };
            found.push(message);
            if self.is_complete(&found) {
                break;
            }
        }
        Ok(found)
    }

    /// Describes a message that was not in a queue when its ID was indexed: a delayed message or a
    /// half message.
    fn describe_unqueued(
        &self,
        message_id: &[u8],
        dedup_entry: &DedupEntry,
    ) -> Result<Found, Status> {
        let store = self.node.raft.store();
        let mut found =
            wire::FoundMessage { since_ms: dedup_entry.written_at.get(), ..Default::default() };
        let mut message = None;
        if let Some(timer) = &dedup_entry.timer {
            match state::timer(store, timer) {
                Some((record, entry)) => {
                    found.set_message_state(MessageState::Delayed);
                    found.since_ms = entry.stored_at.get();
                    found.next_ms = timer.due_ms;
                    found.recall_handle = handle::encode_recall(self.topic.id(), timer);
                    message = self.read_pending(record.queue_id(), &entry)?;
                }
                None if key_index::is_recalled(store, timer) => {
                    found.set_message_state(MessageState::Recalled);
                }
                None => found.set_message_state(MessageState::Gone),
            }
        } else if let Some(half) = key_index::half_message(store, self.topic.id(), message_id) {
            found.set_message_state(MessageState::Half);
            found.checks = half.checks;
            found.is_expired = half.is_expired;
            found.next_ms = half.timer.map_or(0, |timer| timer.due_ms);
            let timer = half.timer.and_then(|timer| state::timer(store, &timer));
            // The timer is missing if the transaction has just ended.
            if let Some((record, entry)) = timer {
                message = self.read_pending(record.queue_id(), &entry)?;
            }
        } else {
            let ended = key_index::transaction_outcome(store, self.topic.id(), message_id);
            found.set_message_state(
                match ended.as_ref().map(wire::TransactionOutcomeRecord::outcome) {
                    Some(Outcome::RolledBack) => MessageState::RolledBack,
                    Some(Outcome::ChecksExhausted) => MessageState::ChecksExhausted,
                    Some(Outcome::Committed | Outcome::Unknown) | None => MessageState::Gone,
                },
            );
            found.since_ms = ended.map_or(found.since_ms, |ended| ended.ended_ms);
        }
        Ok(Found { details: found, message })
    }

    /// Returns the latest message for `key` in a compacted topic. Holds the state lock so that a
    /// newer message cannot replace it between the two reads of the state store.
    fn latest_for_key(&self, key: &str) -> Option<(QueueId, QueueOffset, IndexEntry)> {
        let _state = self.node.state.read();
        let (queue_id, offset) =
            key_index::latest_by_key(self.node.raft.store(), self.topic.id(), key)?;
        Some((queue_id, offset, self.index_entry(queue_id, offset)?))
    }

    fn by_key(
        &self,
        key: &str,
        times: RangeInclusive<LogTime>,
    ) -> Result<(Vec<Found>, bool), Status> {
        if self.topic.settings().compacted() {
            let newest = self.latest_for_key(key).filter(|(queue_id, _, entry)| {
                self.includes_queue(*queue_id) && times.contains(&entry.stored_at)
            });
            let found = newest
                .map(|(queue_id, offset, entry)| self.describe_queued(queue_id, offset, &entry));
            return Ok((found.transpose()?.flatten().into_iter().collect(), false));
        }
        let store = self.node.raft.store();
        let mut found = Vec::new();
        let mut timers = BTreeSet::new();
        let mut positions = BTreeSet::new();
        let rows = key_index::by_key(
            &self.node.state,
            store,
            self.topic.id(),
            key_hash(key),
            times.clone(),
        );
        let mut rows = rows.filter(|row| self.includes_queue(row.queue_id));
        for row in rows.by_ref().take(KEY_SCAN_MAX) {
            // A message has another row for each relocation.
            let message = match (row.position, row.timer) {
                (Some((queue_id, offset)), _) => match self.index_entry(queue_id, offset) {
                    Some(entry)
                        if times.contains(&entry.stored_at)
                            && positions.insert((queue_id, offset)) =>
                    {
                        self.describe_queued(queue_id, offset, &entry)?
                    }
                    _ => None,
                },
                (None, Some(timer))
                    if times.contains(&row.written_at)
                        && timers.insert((timer.log_index, timer.offset)) =>
                {
                    Some(self.describe_unqueued(&[], &row)?)
                }
                (None, _) => None,
            };
            // The key hash may collide with another key, and a row may outlive its message or timer.
            found.extend(message.filter(|message| has_key(message, key)));
            if self.is_complete(&found) {
                return Ok((found, false));
            }
        }
        Ok((found, rows.next().is_some()))
    }

    /// Returns the matches, whether the scan stopped at a limit, and its progress.
    fn scan(
        &self,
        scan: &Scan,
        now: WallTime,
    ) -> Result<(Vec<Found>, bool, Option<wire::ScanProgress>), Status> {
        let scanned = scan.run(self.node, (self.topic.id(), self.queues), self.count, now)?;
        let mut found = Vec::new();
        for (mut queued, entry, before) in scanned.matches {
            self.prepare(&mut queued.message)?;
            let mut described = self.describe(queued, &entry);
            described.details.before = Some(before);
            found.push(described);
        }
        Ok((found, scanned.is_cut, Some(scanned.progress)))
    }

    fn describe_deleted(&self, queue_id: QueueId, offset: QueueOffset, since_ms: u64) -> Found {
        let is_expired = has_expired(self.node, self.topic.id(), queue_id, offset);
        let message_state = if is_expired { MessageState::Expired } else { MessageState::Gone };
        let details = wire::FoundMessage {
            message_state: message_state.into(),
            queue_id: Some(queue_id.get()),
            offset: Some(offset.get()),
            since_ms,
            ..Default::default()
        };
        Found { details, message: None }
    }

    /// Describes a message in a queue. Returns `None` if the message was deleted or lost.
    fn describe_queued(
        &self,
        queue_id: QueueId,
        offset: QueueOffset,
        entry: &IndexEntry,
    ) -> Result<Option<Found>, Status> {
        let Some(message) = self.read(entry)? else { return Ok(None) };
        Ok(Some(
            self.describe(QueuedMessage::new(self.node, message, queue_id, offset, entry), entry),
        ))
    }

    fn describe(&self, message: QueuedMessage, entry: &IndexEntry) -> Found {
        let QueuedMessage { queue_id, offset, .. } = message;
        let mut details = wire::FoundMessage {
            message_state: MessageState::InQueue.into(),
            queue_id: Some(queue_id.get()),
            offset: Some(offset.get()),
            since_ms: entry.stored_at.get(),
            ..Default::default()
        };
        if self.output == Output::Described {
            let own = QueuePosition { topic_id: self.topic.id(), queue_id, offset, entry: *entry };
            let mut copies = requeued(self.node, entry.log_index, entry.offset);
            copies.retain(|copy| !copy.is_same_position(&own));
            details.copies = copies.iter().map(|copy| self.position(copy)).collect();
            details
                .groups
                .extend(group_states(self.node, &own).into_iter().map(|(_, state)| state));
        }
        Found { details, message: Some(message) }
    }

    /// Reads a delayed or half message, unless it was deleted or lost.
    fn read_pending(
        &self,
        queue_id: QueueId,
        entry: &IndexEntry,
    ) -> Result<Option<QueuedMessage>, Status> {
        let unqueued =
            |message| QueuedMessage::new(self.node, message, queue_id, state::NO_OFFSET, entry);
        Ok(self.read(entry)?.map(unqueued))
    }

    fn read(&self, entry: &IndexEntry) -> Result<Option<StoredRecord>, Status> {
        let Some(mut message) = read_if_present(self.node, entry)? else { return Ok(None) };
        self.prepare(&mut message)?;
        Ok(Some(message))
    }

    /// Removes the body if the request omits it, and counts the message against the size limit.
    fn prepare(&self, message: &mut StoredRecord) -> Result<(), Status> {
        if self.omit_bodies {
            message.update(|message| {
                message.body = Bytes::new();
                message.uncompressed_bytes = 0;
                message.set_body_encoding(wire::Encoding::Identity);
            });
        }
        let decoded_bytes = message.bytes().len() + message.expansion_bytes() as usize;
        self.bytes.update(|bytes| bytes + decoded_bytes);
        check_response_size(self.bytes.get())
    }

    fn position(&self, position: &QueuePosition) -> wire::MessagePlace {
        let state = self.node.state.read();
        let topic = state.topics.get(&position.topic_id);
        wire::MessagePlace {
            topic: topic.map_or_else(String::new, |topic| topic.record.name.clone()),
            queue_id: position.queue_id.get(),
            offset: position.offset.get(),
        }
    }
}

/// Returns the delivery state of a message in each consumer group of the topic. Holds the state
/// lock while it reads the store for a group; otherwise a message that moves concurrently from the
/// blocked FIFO messages (in the store) to the in-flight ones (in memory) would be found in neither,
/// and reported as passed.
pub(super) fn group_states(
    node: &Node,
    position: &QueuePosition,
) -> Vec<(GroupId, wire::GroupState)> {
    let QueuePosition { topic_id, queue_id, offset, entry } = *position;
    let state = &node.state;
    let store = node.raft.store();
    let consumed = state.read().consumer_states.ids_for_topic(topic_id).collect::<Vec<_>>();
    state.flat_map_in_steps(&consumed, |state, ids| {
        if !entry.is_for(ids.group) {
            return None;
        }
        let group = state.groups.get(&ids.group)?.name.clone();
        let cursor = state.cursor(*ids, queue_id)?;
        let is_blocked = || {
            let hash = entry.message_group_hash;
            cursor.blocked_count > 0
                && state::blocked_offsets(store, *ids, queue_id, hash, offset, 1) == [offset]
        };
        let mut reported = wire::GroupState { group, ..Default::default() };
        let mut retry = None;
        if cursor.first_retry().is_some() {
            state::waiting_retries(store, *ids, queue_id, offset..offset + 1, |_, delivery| {
                retry = Some(delivery);
                false
            });
        }
        let delivery_state = match cursor.inflight.get(&offset).or(retry.as_ref()) {
            Some(Delivery::Inflight(record)) => {
                reported.attempt = record.attempt;
                reported.until_ms = record.visible_at.get();
                if record.is_postponed() {
                    group_state::State::WaitingForRetry
                } else {
                    group_state::State::InFlight
                }
            }
            Some(Delivery::Deferred { .. }) => group_state::State::HeldBack,
            None if cursor.skipped.contains(offset) || is_blocked() => group_state::State::HeldBack,
            None if offset < cursor.next_offset => group_state::State::Passed,
            None => group_state::State::NotReached,
        };
        reported.set_state(delivery_state);
        Some((ids.group, reported))
    })
}

/// Returns whether retention has deleted the message at `offset`, which does not exist. Returns
/// `false` if compaction, a purge or an accepted loss may have removed it instead.
pub(super) fn has_expired(
    node: &Node,
    topic_id: TopicId,
    queue_id: QueueId,
    offset: QueueOffset,
) -> bool {
    let state = node.state.read();
    let topic = state.topics.get(&topic_id);
    let topic =
        topic.filter(|topic| !topic.record.settings().compacted() && !topic.is_dead_letter_topic());
    let queue = topic.and_then(|topic| topic.queue(queue_id));
    state.lost_messages == 0 && queue.is_some_and(|queue| offset < queue.min)
}

fn has_key(found: &Found, key: &str) -> bool {
    found
        .message
        .iter()
        .flat_map(|queued| &queued.message.view().keys)
        .any(|candidate| *candidate == key)
}

/// Returns the index entries that point to the record at `record_offset` of a log entry, such as dead
/// letters and redriven messages. Only index entries created after the record was written are found,
/// not the one created by the send itself.
pub(super) fn requeued(node: &Node, log_index: LogIndex, record_offset: u32) -> Vec<QueuePosition> {
    let store = node.raft.store();
    key_index::requeued_from(store, log_index)
        .into_iter()
        .filter_map(|(topic_id, queue_id, offset)| {
            let entry = state::index_entry(store, topic_id, queue_id, offset)?;
            Some(QueuePosition { topic_id, queue_id, offset, entry })
        })
        .filter(|copy| copy.entry.offset == record_offset)
        .collect()
}

//! Queries messages by message ID, key or store time.
//!
//! Message IDs and keys are indexed by hour, and can be found for as long as the hour in which the
//! message was stored is retained. Dead letters and redriven messages are reported as copies of the
//! original message.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::ControlFlow;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ended_record::How;
use raftmq_proto::raftmq::find_messages_request::By;
use raftmq_proto::raftmq::found_message::Whereabouts;
use raftmq_proto::raftmq::group_state;
use tonic::Status;

use super::Shown;
use super::check_answer;
use super::check_lost;
use super::limit;
use super::lite;
use super::no_topic;
use super::read_if_there;
use super::reading;
use crate::consume::Placed;
use crate::log::Record;
use crate::log::history::QueuePosition;
use crate::node::Node;
use crate::state;
use crate::state::Delivery;
use crate::state::IndexEntry;
use crate::state::Queue;
use crate::state::command::key_hash;
use crate::state::finding;
use crate::state::finding::Remembered;

const COUNT_MAX: u32 = 100;
/// The maximum number of messages to scan for one key in each hour of the key index.
const KEYED_MAX: usize = 10_000;

pub(crate) async fn find(
    node: &Node,
    request: wire::FindMessagesRequest,
) -> Result<wire::FindMessagesResponse, Status> {
    let (record, queues) = {
        let state = node.state.read();
        let topic = state.topic(&request.topic).ok_or_else(|| no_topic(&request.topic))?;
        let by_name = topic.is_lite() && request.lite_topic.is_empty();
        let queues = match by_name && !matches!(request.by, Some(By::Stored(_))) {
            // A query by ID or key searches all lite topics.
            true => Vec::new(),
            false => lite::queues(topic, &request.lite_topic, request.queue_id)?,
        };
        (topic.record.clone(), queues)
    };
    let work =
        move |node: &Node| Search::new(node, &record, &queues, &request)?.run(request.by.as_ref());
    reading(node, work).await
}

struct Search<'a> {
    node: &'a Node,
    topic: &'a wire::TopicRecord,
    /// The queues to search. Empty means all queues.
    queues: &'a [(u32, Queue)],
    count: usize,
    queue_id: Option<u32>,
    /// The total size of the messages read so far.
    bytes: Cell<usize>,
}

impl<'a> Search<'a> {
    fn new(
        node: &'a Node,
        topic: &'a wire::TopicRecord,
        queues: &'a [(u32, Queue)],
        request: &wire::FindMessagesRequest,
    ) -> Result<Self, Status> {
        let count = limit("count", request.count, 1, COUNT_MAX)? as usize;
        let (queue_id, bytes) = (request.queue_id, Cell::new(0));
        Ok(Self { node, topic, queues, count, queue_id, bytes })
    }

    fn run(&self, by: Option<&By>) -> Result<wire::FindMessagesResponse, Status> {
        let (messages, cut) = match by {
            Some(By::MessageId(id)) => (self.by_id(id)?, false),
            Some(By::Key(key)) => self.by_key(key)?,
            Some(By::Stored(range)) => (self.by_time(range)?, false),
            None => return Err(Status::invalid_argument("specify a message ID, key or time range")),
        };
        Ok(wire::FindMessagesResponse { messages, cut })
    }

    fn id(&self) -> u32 {
        self.topic.id
    }

    fn wants(&self, queue_id: u32) -> bool {
        let meant = |(meant, _): &(u32, Queue)| *meant == queue_id;
        (self.queues.is_empty() || self.queues.iter().any(meant))
            && self.queue_id.is_none_or(|wanted| wanted == queue_id)
    }

    fn index_entry(&self, queue_id: u32, offset: u64) -> Option<IndexEntry> {
        state::index_entry(self.node.raft.store(), self.id(), queue_id, offset)
    }

    fn by_id(&self, message_id: &str) -> Result<Vec<wire::FoundMessage>, Status> {
        let store = self.node.raft.store();
        let id = message_id.as_bytes();
        let mut found = Vec::new();
        for remembered in finding::by_message_id(store, self.id(), id) {
            if found.len() >= self.count {
                break;
            }
            let one = match remembered.position {
                Some((queue_id, _)) if !self.wants(queue_id) => continue,
                Some((queue_id, offset)) => {
                    let entry = self.index_entry(queue_id, offset);
                    let found = entry.map(|entry| self.in_queue(queue_id, offset, &entry));
                    let found = found.transpose()?.flatten();
                    found.unwrap_or_else(|| gone(queue_id, offset, remembered.time_ms))
                }
                None if self.queue_id.is_some() => continue,
                // A newer index entry has already provided the message's queue position.
                None if !found.is_empty() => continue,
                None => self.in_no_queue(id, &remembered)?,
            };
            found.push(one);
        }
        Ok(found)
    }

    /// Describes a message that was not in a queue when its ID was indexed: a delayed message or a
    /// half message.
    fn in_no_queue(
        &self,
        message_id: &[u8],
        remembered: &Remembered,
    ) -> Result<wire::FoundMessage, Status> {
        let store = self.node.raft.store();
        let mut found = wire::FoundMessage { since_ms: remembered.time_ms, ..Default::default() };
        if let Some(timer) = &remembered.timer {
            match state::timer(store, timer) {
                Some((_, entry)) => {
                    found.set_whereabouts(Whereabouts::Delayed);
                    found.next_ms = timer.due_ms;
                    self.add_waiting(&mut found, &entry)?;
                }
                None if finding::is_recalled(store, timer) => {
                    found.set_whereabouts(Whereabouts::Recalled);
                }
                None => found.set_whereabouts(Whereabouts::Gone),
            }
        } else if let Some(half) = finding::half(store, self.id(), message_id) {
            found.set_whereabouts(Whereabouts::Half);
            found.checks = half.checks;
            found.next_ms = half.timer.map_or(0, |timer| timer.due_ms);
            let timer = half.timer.and_then(|timer| state::timer(store, &timer));
            // The timer is missing if the transaction has just ended.
            if let Some((_, entry)) = timer {
                self.add_waiting(&mut found, &entry)?;
            }
        } else {
            let ended = finding::ended(store, self.id(), message_id);
            found.set_whereabouts(match ended.as_ref().map(wire::EndedRecord::how) {
                Some(How::RolledBack) => Whereabouts::RolledBack,
                Some(How::GivenUp) => Whereabouts::GivenUp,
                Some(How::Committed | How::Unknown) | None => Whereabouts::Gone,
            });
            found.since_ms = ended.map_or(found.since_ms, |ended| ended.ended_ms);
        }
        Ok(found)
    }

    /// Returns the latest message for `key` in a compacted topic. Holds the state lock so that a
    /// newer message cannot replace it between the two reads of the state store.
    fn newest(&self, key: &str) -> Option<(u32, u64, IndexEntry)> {
        let _state = self.node.state.read();
        let (queue_id, offset) = finding::newest(self.node.raft.store(), self.id(), key)?;
        Some((queue_id, offset, self.index_entry(queue_id, offset)?))
    }

    fn by_key(&self, key: &str) -> Result<(Vec<wire::FoundMessage>, bool), Status> {
        if self.topic.compacted {
            let newest = self.newest(key).filter(|(queue_id, ..)| self.wants(*queue_id));
            let found =
                newest.map(|(queue_id, offset, entry)| self.in_queue(queue_id, offset, &entry));
            return Ok((found.transpose()?.flatten().into_iter().collect(), false));
        }
        let store = self.node.raft.store();
        let (mut found, mut cut, mut failed) = (Vec::new(), false, None);
        finding::by_key(store, self.id(), key_hash(key), KEYED_MAX, |positions| {
            cut |= positions.len() >= KEYED_MAX;
            let mut entries: Vec<(u32, u64, IndexEntry)> = positions
                .into_iter()
                .filter(|(queue_id, _)| self.wants(*queue_id))
                .filter_map(|(queue_id, offset)| {
                    Some((queue_id, offset, self.index_entry(queue_id, offset)?))
                })
                .collect();
            entries.sort_by_key(|(queue_id, offset, entry)| {
                std::cmp::Reverse((entry.enqueued_index(), *queue_id, *offset))
            });
            for (queue_id, offset, entry) in entries {
                if found.len() >= self.count {
                    return ControlFlow::Break(());
                }
                match self.in_queue(queue_id, offset, &entry) {
                    Ok(Some(message)) if has_key(&message, key) => found.push(message),
                    // The key hash collides with another key, or the message was deleted.
                    Ok(_) => (),
                    Err(status) => {
                        failed = Some(status);
                        return ControlFlow::Break(());
                    }
                }
            }
            match found.len() >= self.count {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        });
        match failed {
            Some(status) => Err(status),
            None => Ok((found, cut)),
        }
    }

    fn by_time(&self, range: &wire::TimeRange) -> Result<Vec<wire::FoundMessage>, Status> {
        let store = self.node.raft.store();
        let from = |&(queue_id, queue): &(u32, Queue)| {
            let min = state::offset_at(store, self.id(), queue_id, queue, range.from_ms);
            (queue_id, Queue { min, ..queue })
        };
        let mut rest: BTreeMap<u32, Queue> = self.queues.iter().map(from).collect();
        let (mut found, mut lost) = (Vec::new(), 0);
        // Keep scanning past lost messages until enough messages are found.
        loop {
            let entries = self.oldest(&rest, range.to_ms);
            if entries.is_empty() {
                return Ok(found);
            }
            for (queue_id, offset, entry) in entries {
                match self.in_queue(queue_id, offset, &entry)? {
                    Some(message) => found.push(message),
                    None => lost += 1,
                }
                if found.len() >= self.count {
                    return Ok(found);
                }
                check_lost(lost)?;
                if let Some(queue) = rest.get_mut(&queue_id) {
                    queue.min = queue.min.max(offset + 1);
                }
            }
        }
    }

    /// Returns the oldest [`COUNT_MAX`] index entries of `queues` that were stored before `to_ms`.
    /// A `to_ms` of 0 means no limit.
    fn oldest(&self, queues: &BTreeMap<u32, Queue>, to_ms: u64) -> Vec<(u32, u64, IndexEntry)> {
        let (store, count) = (self.node.raft.store(), COUNT_MAX as usize);
        let mut entries = Vec::new();
        for (&queue_id, &Queue { min, max, .. }) in queues {
            let mut taken = 0;
            state::index_entries(store, self.id(), queue_id, min, max, |offset, entry| {
                let wanted = (to_ms == 0 || entry.stored_ms < to_ms) && taken < count;
                if wanted {
                    taken += 1;
                    entries.push((queue_id, offset, entry));
                }
                wanted
            });
        }
        entries.sort_by_key(|(queue_id, offset, entry)| {
            (entry.stored_ms, entry.enqueued_index(), *queue_id, *offset)
        });
        entries.truncate(count);
        entries
    }

    /// Describes a message in a queue. Returns `None` if the message was deleted or lost.
    fn in_queue(
        &self,
        queue_id: u32,
        offset: u64,
        entry: &IndexEntry,
    ) -> Result<Option<wire::FoundMessage>, Status> {
        let Some(message) = self.read(entry)? else { return Ok(None) };
        let placed = Placed::new(message, queue_id, offset, entry);
        let message = Shown::InQueue { placed, topic: &self.topic.name }.into();
        let copies = copies(self.node, (self.id(), queue_id, offset), entry);
        Ok(Some(wire::FoundMessage {
            whereabouts: Whereabouts::InQueue.into(),
            message: Some(message),
            queue_id: Some(queue_id),
            offset: Some(offset),
            since_ms: entry.stored_ms,
            groups: self.groups(queue_id, offset, entry.message_group_hash),
            copies: copies.iter().map(|copy| self.position(copy)).collect(),
            ..Default::default()
        }))
    }

    /// Attaches a delayed or half message to `found`, unless the message was deleted or lost.
    fn add_waiting(
        &self,
        found: &mut wire::FoundMessage,
        entry: &IndexEntry,
    ) -> Result<(), Status> {
        let message = self.read(entry)?;
        let (topic, stored_ms) = (self.topic.name.as_str(), entry.stored_ms);
        found.message = message.map(|message| Shown::Waiting { message, topic, stored_ms }.into());
        Ok(())
    }

    fn read(&self, entry: &IndexEntry) -> Result<Option<Record>, Status> {
        let Some(message) = read_if_there(self.node, entry)? else { return Ok(None) };
        self.bytes.update(|bytes| bytes + entry.length as usize);
        check_answer(self.bytes.get())?;
        Ok(Some(message))
    }

    fn position(&self, position: &QueuePosition) -> wire::MessagePlace {
        let state = self.node.state.read();
        let topic = state.topics.get(&position.topic_id);
        wire::MessagePlace {
            topic: topic.map_or_else(String::new, |topic| topic.record.name.clone()),
            queue_id: position.queue_id,
            offset: position.offset,
        }
    }

    /// Returns the delivery state of a message in each consumer group of the topic. Holds the state
    /// lock while it reads the store for a group; otherwise a message delivered concurrently would
    /// be found neither in the store nor in memory.
    fn groups(&self, queue_id: u32, offset: u64, message_group_hash: u64) -> Vec<wire::GroupState> {
        let (state, store) = (&self.node.state, self.node.raft.store());
        let consumed = Vec::from_iter(state.read().consumptions.ids_of_topic(self.id()));
        state.find_all(&consumed, |state, ids| {
            let group = state.groups.get(&ids.0)?.name.clone();
            let progress = state.consumptions.get(ids)?.progress(queue_id)?;
            let is_behind = || {
                progress.behind_count > 0
                    && state::held_behind(store, *ids, queue_id, message_group_hash, offset, 1)
                        == [offset]
            };
            let mut told = wire::GroupState { group, ..Default::default() };
            match progress.inflight.get(&offset) {
                Some(Delivery::Out(record)) => {
                    told.set_state(group_state::State::InFlight);
                    (told.attempt, told.until_ms) = (record.attempt, record.visible_at_ms);
                }
                Some(Delivery::HeldBack { .. }) => told.set_state(group_state::State::HeldBack),
                None if is_behind() => told.set_state(group_state::State::HeldBack),
                None if offset < progress.next_offset => {
                    told.set_state(group_state::State::Consumed);
                }
                None => told.set_state(group_state::State::NotReached),
            }
            Some(told)
        })
    }
}

fn gone(queue_id: u32, offset: u64, since_ms: u64) -> wire::FoundMessage {
    wire::FoundMessage {
        whereabouts: Whereabouts::Gone.into(),
        queue_id: Some(queue_id),
        offset: Some(offset),
        since_ms,
        ..Default::default()
    }
}

fn has_key(found: &wire::FoundMessage, key: &str) -> bool {
    let message = found.message.as_ref();
    let properties = message.and_then(|message| message.system_properties.as_ref());
    properties.is_some_and(|properties| properties.keys.iter().any(|its| its == key))
}

/// Returns the other index entries that point to the same record as `entry`, such as dead letters
/// and redriven messages. Only requeued entries are found, not an entry created by the send itself.
pub(super) fn copies(node: &Node, at: (u32, u32, u64), entry: &IndexEntry) -> Vec<QueuePosition> {
    let store = node.raft.store();
    let positions = finding::moved_of(store, entry.log_index).into_iter();
    positions
        .filter(|position| *position != at)
        .filter_map(|(topic_id, queue_id, offset)| {
            let entry = state::index_entry(store, topic_id, queue_id, offset)?;
            Some(QueuePosition { topic_id, queue_id, offset, entry })
        })
        .filter(|copy| copy.entry.offset == entry.offset)
        .collect()
}

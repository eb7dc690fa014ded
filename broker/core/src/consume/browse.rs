//! Lists the messages that wait for a consumer group, and writes nothing.

use std::cmp::Reverse;
use std::ops::Range;

use raftmq_filter::Filter;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_raft_store::ProposeError;
use raftmq_state::IndexEntry;
use serde::{Deserialize, Serialize};

use super::{QueuedMessage, check_unrestricted, is_expired, map_read_error};
use crate::dispatch::evaluate_all;
use crate::node::Node;
use crate::request::{
    BrokerRequest, HandlerFuture, Limit, RequestContext, RequestError, Resources, TopicAccess,
};

/// The number of messages, and their size in bytes, at which a page ends.
const PAGE_MESSAGES_MAX: usize = 256;
const PAGE_BYTES_MAX: usize = 1 << 20;

/// A request for one page of the messages that are neither consumed nor in flight.
#[derive(Debug, Serialize, Deserialize)]
pub struct Browse {
    /// The topic to read.
    pub topic: String,
    /// The consumer group whose backlog is listed.
    pub group: String,
    /// The filter that messages must match.
    pub filter: Filter,
    /// The position at which the page starts, or `None` for the first page.
    pub from: Option<(QueueId, QueueOffset)>,
}

/// One page of a backlog.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Browsed {
    /// The matching messages. A page can be empty although it is not the last.
    pub messages: Vec<QueuedMessage>,
    /// The position of the next page, if there may be one.
    pub next: Option<(QueueId, QueueOffset)>,
}

impl BrokerRequest for Browse {
    const NAME: &'static str = "browse";
    type Response = Browsed;

    fn topic_access(&self) -> Option<TopicAccess> {
        Some(TopicAccess::Consume)
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic_and_group(&self.topic, &self.group)
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        caller: &'a RequestContext,
    ) -> HandlerFuture<'a, Browsed> {
        Box::pin(async move {
            let term = node.leading_term().ok_or(ProposeError::NotLeader)?;
            let ids = super::ack::resolve_ids(node, caller, &self.group, &self.topic)?;
            check_unrestricted(&node.state.read(), ids)?;
            let Some((queue_id, offsets)) = next_backlog(node, ids, self.from) else {
                return Ok(Browsed::default());
            };
            let page = node.spawn_blocking(move |node| read_page(node, ids, queue_id, offsets));
            let (entries, end) = page.await.ok_or(ProposeError::NotLeader)?;
            if !caller
                .response_permit
                .try_reserve(entries.iter().map(|(_, entry)| entry.decoded_bytes()).sum())
            {
                return Err(RequestError::over_limit(Limit::ResponseBytes).into());
            }
            let records = node.read_all(entries.iter().map(|(_, entry)| entry)).await;
            let records = entries.iter().map(|(_, entry)| entry.dead_letter).zip(records).collect();
            let dispatcher = node.dispatchers.get_or_create(term, ids);
            let permits = node
                .dispatchers
                .acquire_filter_permits(&dispatcher, None, !self.filter.needs_properties())
                .await;
            let evaluated = evaluate_all(&self.filter, records, permits).await;

            let next = entries.get(evaluated.len()).map_or(end, |(offset, _)| *offset);
            let mut messages = Vec::new();
            for ((offset, entry), (is_match, record)) in entries.iter().zip(evaluated) {
                let record = record.map_err(|error| map_read_error(&error, *offset))?;
                if is_match && !is_expired(node, &record, entry) {
                    messages.push(QueuedMessage::new(node, record, queue_id, *offset, entry));
                }
            }
            Ok(Browsed { messages, next: Some((queue_id, next)) })
        })
    }
}

/// Returns the first queue from the position `from` on that may have waiting messages, with their offsets.
/// The queues are in the order of their priorities.
fn next_backlog(
    node: &Node,
    ids: GroupTopic,
    from: Option<(QueueId, QueueOffset)>,
) -> Option<(QueueId, Range<QueueOffset>)> {
    let state = node.state.read();
    let levels = state.priority_levels(ids.topic).unwrap_or(1);
    let mut queues: Vec<_> = QueueId::all().zip(&state.topics.get(&ids.topic)?.queues).collect();
    queues.sort_by_key(|(queue_id, _)| Reverse(queue_id.index() % levels));
    let is_passed = |(queue_id, _): &_| from.is_some_and(|(first, _)| first != *queue_id);
    queues.into_iter().skip_while(is_passed).find_map(|(queue_id, queue)| {
        let resumed = from.filter(|(first, _)| *first == queue_id);
        let start = resumed.map_or(queue.min, |(_, offset)| offset.max(queue.min));
        let unconsumed = match state.cursor(ids, queue_id) {
            Some(cursor) if cursor.blocked_count > 0 => cursor.commit_offset(),
            Some(cursor) => cursor
                .inflight
                .range(start..)
                .next()
                .map_or(cursor.next_offset, |(offset, _)| *offset),
            None => start,
        };
        let offsets = start.max(unconsumed)..queue.max;
        (!offsets.is_empty()).then_some((queue_id, offsets))
    })
}

/// Returns the waiting messages of a page, and the offset at which it ends. Blocks on the state store.
fn read_page(
    node: &Node,
    ids: GroupTopic,
    queue_id: QueueId,
    offsets: Range<QueueOffset>,
) -> (Vec<(QueueOffset, IndexEntry)>, QueueOffset) {
    let mut entries = Vec::new();
    let mut bytes = 0;
    let mut end = offsets.end;
    let add = |offset, entry: IndexEntry| {
        if entries.len() >= PAGE_MESSAGES_MAX || bytes >= PAGE_BYTES_MAX {
            end = offset;
            return false;
        }
        bytes += entry.decoded_bytes();
        entries.push((offset, entry));
        true
    };
    raftmq_state::index_entries(
        node.raft.store(),
        ids.topic,
        queue_id,
        offsets.start,
        offsets.end,
        add,
    );
    let now = node.log_time();
    let state = node.state.read();
    let cursor = state.cursor(ids, queue_id);
    entries.retain(|(offset, entry)| {
        entry.is_for(ids.group)
            && cursor.is_none_or(|cursor| cursor.is_waiting(*offset, entry.message_group_hash, now))
    });
    (entries, end)
}

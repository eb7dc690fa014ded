//! Scans the queues of a topic for messages that meet conditions, within limits.
//!
//! A broker group orders the messages of a topic by a [`Key`], which is the same on all of its nodes
//! and consistent with store time. A cursor is a key, so its size does not depend on the number of
//! queues, and it survives leader changes.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::time::{Duration, Instant};

use raftmq_filter::Filter;
use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::WallTime;
use raftmq_raft_store::LogIndex;
use raftmq_transport::Requester;
use tonic::Status;

use super::messages::{Keep, last_entries, read_index_entries};
use super::{check_time_range, data_loss, invalid_argument, read_if_present, validate_limit};
use raftmq_core::consume::QueuedMessage;
use raftmq_core::log::StoredRecord;
use raftmq_core::node::Node;
use raftmq_core::request::compression::with_decompressed_body;
use raftmq_state as state;
use raftmq_state::{IndexEntry, Queue};

/// The maximum number of messages that one request examines.
const MESSAGES_MAX: u32 = 50_000;
/// The decoded size in bytes after which a request reads no further message.
const READ_BYTES_MAX: u64 = 64 << 20;
/// The time after which a request reads no further message.
const SCAN_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum size in bytes of the messages in a response, unless it has only one.
pub(crate) const PAGE_BYTES_MAX: usize = 4 << 20;
/// The number of index entries that are read ahead, in all queues together.
const READ_AHEAD_ENTRIES: usize = 4096;

/// The log index that enqueued a message, its queue and its offset.
type Key = (LogIndex, QueueId, QueueOffset);

/// The position of a scan in one broker group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Position {
    /// The broker group's ID of the scanned topic.
    topic_id: TopicId,
    /// Separates the older messages from this and the newer ones.
    key: Key,
    /// The sum over all queues of the offsets before `key`. It reveals deleted messages.
    passed: u64,
    /// If the scan follows the end of the topic, the time since which it does. A broker group that
    /// was missing at that time joins the scan from there.
    since: WallTime,
}

/// The position of a scan in each broker group, by its [escaped](escape) name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cursor(BTreeMap<String, Position>);

/// Removes the separator of a cursor's parts from the name of a broker group.
fn escape(broker_group: &str) -> String {
    broker_group.replace('%', "%25").replace(',', "%2C")
}

impl Cursor {
    /// Parses the text that `Display` produces.
    pub(crate) fn parse(text: &str) -> Result<Self, Status> {
        let part = |text: &str| {
            let (name, numbers) = text.rsplit_once(':')?;
            let mut numbers = numbers.split('.').map(|number| number.parse::<i64>().ok());
            let mut next = || u64::try_from(numbers.next()??).ok();
            let queue_id = |number| u32::try_from(number).ok().map(QueueId);
            let topic_id = TopicId(next()?.try_into().ok()?);
            let key = (LogIndex(next()?), queue_id(next()?)?, QueueOffset(next()?));
            Some((
                name.to_owned(),
                Position { topic_id, key, passed: next()?, since: WallTime(next()?) },
            ))
        };
        text.split_terminator(',').map(part).collect::<Option<_>>().map(Self).ok_or_else(|| {
            Status::invalid_argument("invalid cursor; use the cursor of an earlier response")
        })
    }

    /// Takes the position of `broker_group` from the cursor that it has returned.
    pub(crate) fn update(&mut self, broker_group: &str, returned: &str) -> Result<(), Status> {
        let returned = Self::parse(returned)?.0.into_iter();
        let own = escape(broker_group);
        self.0.extend(returned.filter(|(name, _)| own.is_empty() || *name == own));
        Ok(())
    }

    fn get(&self, broker_group: &str) -> Option<Position> {
        self.0.get(&escape(broker_group)).copied()
    }

    fn with(mut self, broker_group: &str, position: Position) -> String {
        self.0.insert(escape(broker_group), position);
        self.to_string()
    }
}

impl fmt::Display for Cursor {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, (name, position)) in self.0.iter().enumerate() {
            let Position { topic_id, key: (log_index, queue_id, offset), passed, since } = position;
            let separator = if index == 0 { "" } else { "," };
            let key = format_args!("{log_index}.{queue_id}.{offset}");
            write!(formatter, "{separator}{name}:{topic_id}.{key}.{passed}.{since}")?;
        }
        Ok(())
    }
}

/// A validated scan request.
pub(super) struct Scan {
    request: wire::Scan,
    tags: Filter,
    sql: Filter,
    /// The ID that a message must have, if any.
    message_id: Option<String>,
    cursor: Cursor,
    limit: u64,
}

/// The result of a scan in one broker group.
pub(super) struct Scanned {
    /// The matching messages, each with the progress that the scan had made before it.
    pub matches: Vec<(QueuedMessage, IndexEntry, wire::ScanProgress)>,
    pub progress: wire::ScanProgress,
    /// Whether the scan stopped at a limit on its work, rather than at a full page or at its end.
    pub is_cut: bool,
}

impl Scan {
    /// Validates a request. `is_local` says whether this node may lag behind the leader.
    pub(super) async fn new(
        node: &Node,
        requester: Requester,
        request: wire::Scan,
        is_local: bool,
    ) -> Result<Self, Status> {
        let limit = validate_limit("limit", request.limit, MESSAGES_MAX, MESSAGES_MAX)?.into();
        check_time_range(request.from_ms, request.to_ms)?;
        let cursor = Cursor::parse(&request.cursor)?;
        let applied = node.raft.applied().position.map_or(0, |position| position.index);
        let own = cursor.get(&node.config.broker_group);
        if !is_local && own.is_some_and(|own| own.key.0.get() > applied + 1) {
            return Err(Status::invalid_argument(
                "the cursor is beyond the end of the log, which may have been restored from a \
                 backup; start again without a cursor",
            ));
        }
        let parse = async |filter_type, text: &str| match text {
            "" => Ok(Filter::All),
            text => node.workers.parse_filter(requester, filter_type, text).await,
        };
        let tags = parse(wire::FilterType::Tag, &request.tags).await.map_err(invalid_argument)?;
        let sql = parse(wire::FilterType::Sql, &request.sql).await.map_err(invalid_argument)?;
        Ok(Self { request, tags, sql, message_id: None, cursor, limit })
    }

    /// Returns a scan for the newest messages with this key.
    pub(super) fn for_key(key: String) -> Self {
        Self {
            request: wire::Scan { key, ..Default::default() },
            tags: Filter::All,
            sql: Filter::All,
            message_id: None,
            cursor: Cursor::default(),
            limit: MESSAGES_MAX.into(),
        }
    }

    /// Returns a scan for the newest messages with this ID.
    pub(super) fn for_message_id(message_id: String) -> Self {
        Self { message_id: Some(message_id), ..Self::for_key(String::new()) }
    }

    /// Returns up to `count` matches from `queues`, whose bounds were read at `now`. It blocks.
    pub(super) fn run(
        &self,
        node: &Node,
        (topic_id, queues): (TopicId, &[(QueueId, Queue)]),
        count: usize,
        now: WallTime,
    ) -> Result<Scanned, Status> {
        let started = Instant::now();
        let name = &node.config.broker_group;
        let start = self.cursor.get(name);
        if start.is_some_and(|start| start.topic_id != topic_id) {
            return Err(Status::invalid_argument(
                "the cursor belongs to another topic, or to a deleted topic of this name; start \
                 again without a cursor",
            ));
        }
        let since =
            self.cursor.0.values().map(|position| position.since).min().unwrap_or(WallTime(0));
        let mut merge = Merge::new(node, topic_id, queues, &self.request, start, since);
        let end = Position { topic_id, key: merge.end, passed: merge.offset_sum, since: now };
        let passed_before = start.map_or(merge.passed, |start| start.passed);
        let mut scanned_count = 0;
        let mut scanned_bytes = 0;
        let mut lost = 0;
        let mut matches = Vec::new();
        let mut page_bytes = 0;
        let (progress, is_cut) = loop {
            let next = merge.peek();
            let progress = |cursor: Cursor| {
                let examined = passed_before + scanned_count;
                let deleted = merge.passed.saturating_sub(examined) + lost;
                let passed = if merge.is_forward { merge.passed.max(examined) } else { 0 };
                wire::ScanProgress {
                    cursor: cursor
                        .with(name, Position { topic_id, key: merge.boundary(), passed, since }),
                    scanned_count,
                    scanned_bytes,
                    remaining_count: merge.remaining,
                    deleted_count: if merge.is_forward { deleted } else { 0 },
                    next_ms: next.map_or(0, |(_, entry)| node.to_wall(entry.stored_at).get()),
                    ..Default::default()
                }
            };
            let is_at_limit = scanned_count >= self.limit
                || scanned_bytes >= READ_BYTES_MAX
                || scanned_count > 0 && started.elapsed() >= SCAN_TIMEOUT;
            let Some(((_, queue_id, offset), entry)) = next else {
                break (progress(self.cursor.clone()), false);
            };
            let is_full = matches.len() >= count;
            if is_full || is_at_limit {
                break (progress(self.cursor.clone()), !is_full);
            }
            let mut read_bytes = 0;
            let mut is_lost = false;
            if self.tags.may_match(entry.tag_hash) {
                let _permit = node.memory.working_permit(entry.decoded_bytes());
                let message = read_if_present(node, &entry)?;
                read_bytes = entry.decoded_bytes();
                is_lost = message.is_none();
                if let Some(message) = message
                    && self.matches(node, &message, &entry)?
                {
                    page_bytes += read_bytes;
                    if page_bytes > PAGE_BYTES_MAX && !matches.is_empty() {
                        break (progress(self.cursor.clone()), false);
                    }
                    let message = QueuedMessage::new(node, message, queue_id, offset, &entry);
                    matches.push((message, entry, progress(Cursor::default())));
                }
            }
            scanned_count += 1;
            scanned_bytes += read_bytes as u64;
            lost += u64::from(is_lost);
            merge.advance();
        };
        let end_cursor = Cursor::default().with(name, end);
        Ok(Scanned { matches, progress: wire::ScanProgress { end_cursor, ..progress }, is_cut })
    }

    fn matches(
        &self,
        node: &Node,
        message: &StoredRecord,
        entry: &IndexEntry,
    ) -> Result<bool, Status> {
        let wire::Scan { key, properties, body_contains, original_topic, .. } = &self.request;
        let message = message.view();
        let is_match = (key.is_empty() || message.keys.contains(&key.as_str()))
            && self.message_id.as_ref().is_none_or(|id| message.message_id == *id)
            && (original_topic.is_empty() || message.topic == *original_topic)
            && properties.iter().all(|(name, value)| message.property(name) == Some(value))
            && self.tags.matches_message(message, entry.dead_letter)
            && self.sql.matches_message(message, entry.dead_letter);
        if !is_match || body_contains.is_empty() {
            return Ok(is_match);
        }
        // The text is valid UTF-8, so it cannot span an invalid sequence.
        let contains =
            |body: &[u8]| body.utf8_chunks().any(|chunk| chunk.valid().contains(body_contains));
        with_decompressed_body(node, message, contains).map_err(data_loss)
    }
}

/// The part of a queue that a scan has not examined yet.
struct Remainder {
    from: QueueOffset,
    to: QueueOffset,
    /// The next index entries, in ascending order.
    read_ahead: VecDeque<(QueueOffset, IndexEntry)>,
}

/// Merges the index entries of several queues in the order of their keys.
struct Merge<'a> {
    node: &'a Node,
    topic_id: TopicId,
    is_forward: bool,
    /// The queues that are not exhausted, by the key of their next message.
    heads: BTreeMap<Key, (IndexEntry, Remainder)>,
    read_ahead_count: usize,
    /// A key after all messages that exist, and before all future ones.
    end: Key,
    /// The sum of the end offsets of all queues.
    offset_sum: u64,
    /// In a forward scan, the sum of the offsets at which the queues continue.
    passed: u64,
    /// The number of offsets that are left.
    remaining: u64,
}

impl<'a> Merge<'a> {
    fn new(
        node: &'a Node,
        topic_id: TopicId,
        queues: &[(QueueId, Queue)],
        request: &wire::Scan,
        start: Option<Position>,
        since: WallTime,
    ) -> Self {
        let is_forward = request.oldest_first;
        let mut merge = Self {
            node,
            topic_id,
            is_forward,
            heads: BTreeMap::new(),
            read_ahead_count: (READ_AHEAD_ENTRIES / queues.len().max(1)).clamp(2, 256),
            end: if is_forward { start.unwrap_or_default().key } else { Default::default() },
            offset_sum: 0,
            passed: 0,
            remaining: 0,
        };
        let joins_at = if is_forward && start.is_none() { since } else { WallTime(0) };
        let store = node.raft.store();
        let from_ms = request.from_ms.max(joins_at.get());
        for &(queue_id, queue) in queues {
            let last = merge.read(queue_id, (queue.min, queue.max), Keep::Last(1)).pop_back();
            // Checking the last message first makes an idle queue cheap to follow.
            let search = |is_reached: &dyn Fn(&IndexEntry) -> bool| {
                if last.is_none_or(|(_, entry)| !is_reached(&entry)) {
                    return queue.max;
                }
                let first =
                    |from, to| state::first_index_entry(store, topic_id, queue_id, from, to);
                state::search_queue(queue, first, is_reached)
            };
            let at_time = |wall_ms| {
                let time = node.to_log(WallTime(wall_ms));
                search(&|entry| entry.stored_at >= time)
            };
            let mut from = if from_ms == 0 { queue.min } else { at_time(from_ms) };
            let mut to = if request.to_ms == 0 { queue.max } else { at_time(request.to_ms) };
            if let Some(Position { key: (log_index, at_queue, offset), .. }) = start {
                let first = || search(&|entry| entry.enqueued_index() >= log_index);
                let after = || search(&|entry| entry.enqueued_index() > log_index);
                let boundary = match queue_id.cmp(&at_queue) {
                    std::cmp::Ordering::Less => after(),
                    std::cmp::Ordering::Equal => offset.max(first()).min(after()),
                    std::cmp::Ordering::Greater => first(),
                };
                if is_forward { from = from.max(boundary) } else { to = to.min(boundary) }
            }
            if let Some((_, entry)) = last {
                let next_index = LogIndex(entry.enqueued_index().get() + 1);
                merge.end = merge.end.max((next_index, QueueId(0), QueueOffset(0)));
            }
            let to = to.max(from);
            merge.offset_sum += queue.max.get();
            merge.passed += from.get();
            merge.remaining += to - from;
            merge.insert(queue_id, Remainder { from, to, read_ahead: VecDeque::new() });
        }
        merge
    }

    fn read(
        &self,
        queue_id: QueueId,
        (from, to): (QueueOffset, QueueOffset),
        keep: Keep,
    ) -> VecDeque<(QueueOffset, IndexEntry)> {
        let read = |from| read_index_entries(self.node, self.topic_id, queue_id, (from, to), keep);
        match keep {
            Keep::First(_) => read(from),
            Keep::Last(count) => last_entries(count, (from, to), read),
        }
    }

    /// Files a queue under its next message, and passes the offsets before it that have none.
    fn insert(&mut self, queue_id: QueueId, mut queue: Remainder) {
        if queue.read_ahead.is_empty() {
            let keep = if self.is_forward { Keep::First } else { Keep::Last };
            queue.read_ahead =
                self.read(queue_id, (queue.from, queue.to), keep(self.read_ahead_count));
        }
        let before = queue.to - queue.from;
        let entries = &mut queue.read_ahead;
        let next = if self.is_forward { entries.pop_front() } else { entries.pop_back() };
        match next {
            Some((offset, _)) if self.is_forward => queue.from = offset,
            Some((offset, _)) => queue.to = offset + 1,
            None => queue.from = queue.to,
        }
        self.pass(before - (queue.to - queue.from));
        if let Some((offset, entry)) = next {
            self.heads.insert((entry.enqueued_index(), queue_id, offset), (entry, queue));
        }
    }

    fn pass(&mut self, count: u64) {
        self.passed += count;
        self.remaining -= count;
    }

    fn peek(&self) -> Option<(Key, IndexEntry)> {
        let heads = &self.heads;
        let head = if self.is_forward { heads.first_key_value() } else { heads.last_key_value() };
        head.map(|(key, (entry, _))| (*key, *entry))
    }

    /// Moves past the message that [`Self::peek`] returns.
    fn advance(&mut self) {
        let head = if self.is_forward { self.heads.pop_first() } else { self.heads.pop_last() };
        let Some(((_, queue_id, offset), (_, mut queue))) = head else { return };
        if self.is_forward {
            queue.from = offset + 1;
        } else {
            queue.to = offset;
        }
        self.pass(1);
        self.insert(queue_id, queue);
    }

    /// Returns the key from which another scan continues with the message of [`Self::peek`].
    fn boundary(&self) -> Key {
        match (self.peek(), self.is_forward) {
            (Some((key, _)), true) => key,
            (Some(((log_index, queue_id, offset), _)), false) => (log_index, queue_id, offset + 1),
            (None, true) => self.end,
            (None, false) => Key::default(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_keeps_the_positions_of_other_broker_groups() {
        let mut cursor = Cursor::parse("a:1.1.2.3.4.5,b:2.6.7.8.9.0").unwrap();
        cursor.update("b", "a:1.0.0.0.0.0,b:2.7.0.0.10.0").unwrap();
        assert_eq!(cursor.to_string(), "a:1.1.2.3.4.5,b:2.7.0.0.10.0");
        for invalid in ["a", "a:1.2", "a:1.1.4294967296.3.4.5", "a:1.1.2.3.18446744073709551615.5"]
        {
            assert!(Cursor::parse(invalid).is_err(), "{invalid}");
        }
    }
}

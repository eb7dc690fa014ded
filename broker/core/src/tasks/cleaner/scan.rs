//! Finds the live records in a range of the log, by their position. Everything here blocks on the state store.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use raftmq_proto::ids::{QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::{LogIndex, RecordLocation};
use raftmq_state::command::{RELOCATED_HEADER_BYTES, Reference};
use raftmq_state::{self as state, IndexEntry, Queue};

use crate::node::Node;

/// The approximate size of the log that one step covers, which bounds the memory of its result.
const STEP_BYTES: u64 = 8 << 20;
/// The number of queues that are listed while the state lock is held.
const QUEUES_PER_LOCK: usize = 500;

/// A reference of a live message to its record.
#[derive(Clone, Copy)]
pub(super) struct LiveRecord {
    pub(super) reference: Reference,
    pub(super) topic_id: TopicId,
    /// The length is 0 for the timer of a purged topic, which a relocation removes.
    pub(super) location: RecordLocation,
    /// The decoded size, which also bounds the number of keys that a relocation indexes.
    pub(super) decoded_bytes: usize,
}

impl LiveRecord {
    fn new(reference: Reference, topic_id: TopicId, entry: &IndexEntry) -> Self {
        Self { reference, topic_id, location: entry.record(), decoded_bytes: entry.decoded_bytes() }
    }

    /// Returns whether both references share one record, as a dead letter and its original do.
    pub(super) fn shares_record(&self, other: &Self) -> bool {
        let position =
            |location: RecordLocation| (location.index, location.offset, location.length);
        position(self.location) == position(other.location)
    }
}

/// Returns the space that the copies of `records` take. They must be in log order.
pub(super) fn copy_bytes(records: &[LiveRecord]) -> u64 {
    let distinct = records.chunk_by(LiveRecord::shares_record);
    let record_bytes: u64 = distinct.map(|same| u64::from(same[0].location.length)).sum();
    record_bytes + (records.len() * RELOCATED_HEADER_BYTES) as u64
}

/// Returns the queues that may have uncleaned messages from before the log index `before`.
pub(super) fn uncleaned_queues(
    node: &Node,
    before: LogIndex,
    policy: &wire::RetentionPolicy,
) -> Vec<TopicQueue> {
    let deleted: Vec<_> = node.state.read().deleted_topics.keys().copied().collect();
    let mut queues = node.state.flat_map_in_steps(&deleted, |state, topic_id| {
        let topic = state.deleted_topics.get(topic_id);
        topic.map_or_else(Vec::new, |topic| state.restorable_queues(topic, before, policy))
    });
    let mut last = Default::default();
    loop {
        let listed: Vec<_> =
            node.state.read().queues_older_than(before, last).take(QUEUES_PER_LOCK).collect();
        let Some(end) = listed.last() else { return queues };
        last = *end;
        queues.extend(listed.iter().map(|(_, topic, queue)| TopicQueue::new(*topic, *queue)));
    }
}

/// Calls `visit` for each message with a timer whose record is in `entries`, until it returns `false`.
pub(super) fn timer_records(
    node: &Node,
    entries: Range<LogIndex>,
    mut visit: impl FnMut(&wire::TimerRecord, LiveRecord) -> bool,
) {
    let store = node.raft.store();
    state::timers_in_log(store, entries, |timer| {
        let Some((record, entry)) = state::timer(store, &timer) else { return true };
        let is_purged = node.state.read().topic_including_deleted(record.topic_id()).is_none();
        let entry = if is_purged { IndexEntry { length: 0, ..entry } } else { entry };
        visit(&record, LiveRecord::new(Reference::Timer(timer), record.topic_id(), &entry))
    });
}

/// A queued message.
type Candidate = (TopicQueue, QueueOffset, IndexEntry);

/// A scan of a range of the log, in steps.
#[derive(Clone)]
pub(super) struct Scan {
    /// The log entries that remain.
    entries: Range<LogIndex>,
    step_entries: u64,
    policy: wire::RetentionPolicy,
    /// The next message of each queue, ordered by the log index that has enqueued it.
    queues: BTreeSet<(LogIndex, TopicQueue, QueueOffset)>,
}

impl Scan {
    /// Starts a scan of `entries`, which take `bytes` and begin where the log is trimmed.
    pub(super) fn new(
        node: &Node,
        entries: Range<LogIndex>,
        bytes: u64,
        policy: wire::RetentionPolicy,
    ) -> Self {
        let queues = uncleaned_queues(node, entries.end, &policy);
        let start = |ids| first_candidate(node, ids, &entries, &policy);
        let queues = queues.into_iter().filter_map(start).collect();
        let step_count = bytes.div_ceil(STEP_BYTES).max(1);
        let step_entries = (entries.end.get() - entries.start.get()).div_ceil(step_count);
        Self { entries, step_entries, policy, queues }
    }

    /// Returns the space that the copies of all remaining live records take.
    pub(super) fn copy_bytes(mut self, node: &Node) -> u64 {
        std::iter::from_fn(|| self.next_step(node)).map(|records| copy_bytes(&records)).sum()
    }

    /// Returns the live records of the next step in log order, or `None` if the scan is complete.
    pub(super) fn next_step(&mut self, node: &Node) -> Option<Vec<LiveRecord>> {
        if self.entries.is_empty() {
            return None;
        }
        let step = self.entries.start..self.entries.end.min(self.entries.start + self.step_entries);
        self.entries.start = step.end;
        let mut candidates = self.enqueued_before(node, step.end);
        state::requeued_in(node.raft.store(), step.clone(), |ids, offset, entry| {
            candidates.push((ids, offset, entry));
        });
        let mut records = self.retain_live(node, &candidates);
        timer_records(node, step, |_, record| {
            records.push(record);
            true
        });
        records.sort_by_key(|record| (record.location.index, record.location.offset));
        Some(records)
    }

    /// Returns the next messages whose records are in the log entries that have enqueued them.
    fn enqueued_before(&mut self, node: &Node, end: LogIndex) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        while let Some(&(index, ids, from)) = self.queues.first()
            && index < end
        {
            self.queues.pop_first();
            let to = queue(node, ids).map_or(from, |queue| queue.max);
            state::index_entries(
                node.raft.store(),
                ids.topic,
                ids.queue,
                from,
                to,
                |offset, entry| {
                    if entry.enqueued_index() >= end {
                        self.queues.insert((entry.enqueued_index(), ids, offset));
                        return false;
                    }
                    if entry.requeued_index.is_none() {
                        candidates.push((ids, offset, entry));
                    }
                    true
                },
            );
        }
        candidates
    }

    fn retain_live(&self, node: &Node, candidates: &[Candidate]) -> Vec<LiveRecord> {
        let now = node.recorded_log_time();
        let mut rules = BTreeMap::new();
        let verdicts = node.state.flat_map_in_steps(candidates, |state, (ids, offset, entry)| {
            let liveness =
                rules.entry(*ids).or_insert_with(|| state.liveness(*ids, &self.policy, now));
            Some(state.verdict(*ids, *offset, entry, liveness))
        });
        let live = candidates.iter().zip(verdicts).filter(|((ids, offset, _), verdict)| {
            verdict.is_live(node.raft.store(), ids.queue, *offset)
        });
        live.map(|(&(ids, offset, entry), _)| {
            let source = (entry.log_index, entry.offset);
            LiveRecord::new(Reference::Queued { ids, offset, source }, ids.topic, &entry)
        })
        .collect()
    }
}

fn queue(node: &Node, ids: TopicQueue) -> Option<Queue> {
    node.state.read().queue_including_deleted(ids).copied()
}

/// Returns the first message of a queue that may be live and was enqueued in `entries` or later.
fn first_candidate(
    node: &Node,
    ids: TopicQueue,
    entries: &Range<LogIndex>,
    policy: &wire::RetentionPolicy,
) -> Option<(LogIndex, TopicQueue, QueueOffset)> {
    let now = node.recorded_log_time();
    let (liveness, first_unconsumed, first_open) = {
        let state = node.state.read();
        let liveness = state.liveness(ids, policy, now);
        (liveness, state.first_unconsumed(ids, &liveness), state.first_open(ids))
    };
    let queue = queue(node, ids)?;
    let uncleaned = Queue { min: queue.first_uncleaned(), ..queue };
    let first =
        |from, to| state::first_index_entry(node.raft.store(), ids.topic, ids.queue, from, to);
    // A deleted topic may have got its rule after the log had lost its first messages.
    first(uncleaned.min, queue.max).filter(|(_, entry)| entry.log_index >= entries.start)?;
    // The later messages do not matter, so the search may treat them as if they were enqueued in `entries`.
    let first_kept = liveness.first_kept(uncleaned, entries.end, first_unconsumed, &first);
    let from = first_open.map_or(first_kept, |open| open.clamp(uncleaned.min, first_kept));
    let (offset, entry) = first(from, queue.max)?;
    Some((entry.enqueued_index(), ids, offset))
}

/// Returns whether a sweep up to the log index `before` would stop at the first uncleaned message of a queue.
pub(super) fn starts_with_live(
    node: &Node,
    ids: TopicQueue,
    before: LogIndex,
    policy: &wire::RetentionPolicy,
) -> bool {
    let store = node.raft.store();
    let first = queue(node, ids).and_then(|queue| {
        state::first_index_entry(store, ids.topic, ids.queue, queue.first_uncleaned(), queue.max)
    });
    let is_old = |entry: &IndexEntry| entry.log_index.max(entry.enqueued_index()) < before;
    let Some((offset, entry)) = first.filter(|(_, entry)| is_old(entry)) else { return false };
    let now = node.recorded_log_time();
    let verdict = {
        let state = node.state.read();
        state.verdict(ids, offset, &entry, &state.liveness(ids, policy, now))
    };
    verdict.is_live(store, ids.queue, offset)
}

//! The log cleaner: it *relocates* (copies) the live records of the oldest segment to the tail of the log,
//! and then *trims* the log, which removes the segment's other messages and lets every node delete its file.
//!
//! `raftmq_state::liveness` defines the live messages, `plan` decides whether a segment is cleaned, and
//! `scan` finds its records. The cleaner finishes one segment before it starts the next, so it never
//! needs more free space than one segment takes (`DESIGN.md#retention`).

mod plan;
mod scan;

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use futures::future::join_all;
use raftmq_proto::ids::TopicQueue;
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;
use raftmq_raft_store::state::manifest::{SegmentRecord, State};
use raftmq_state::command::{CHANGES_MAX, Command, Relocate, RelocatedRecord};
use raftmq_state::liveness::Size;
use raftmq_state::{self as state, Completion};

use self::plan::{Decision, Log, Segment};
use self::scan::{LiveRecord, Scan};
use crate::node::Node;

/// The decoded size of the records at which a relocation command is full.
const RELOCATE_BYTES_MAX: usize = 1 << 20;
/// The copied bytes after which a round ends, so that the files of its segments are deleted.
const ROUND_BYTES_MAX: u64 = 256 << 20;
/// That limit as a fraction (1/n) of the space for copies, which consumers share.
const ROUND_ROOM_DIVISOR: u64 = 4;
/// The share of a command's work limit, `CHANGES_MAX`, that trimming one queue uses. Each consumer group
/// of the topic adds 1.
const QUEUE_TRIM_COST: usize = 10;
/// The number of queues that one thread prefetches before a trim.
const PREFETCH_BATCH_SIZE: usize = 8;

/// The outcome of a round.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    /// The cleaner has nothing left to do, or waits.
    Finished,
    /// The cleaner can continue as soon as the files of this round's segments are deleted.
    Paused,
}

/// Cleans segments for as long as the plan allows. Returns `None` if a command or a read has failed.
pub(super) async fn run_round(node: &Node) -> Option<Round> {
    let mut cleaner = node.spawn_blocking(Cleaner::new).await?;
    let expired_before = LogIndex(cleaner.by_age.expired_before);
    if expired_before > cleaner.start {
        // Messages expire on time, even if their segments have to wait.
        trim_queues(node, expired_before, &cleaner.by_age).await?;
    }
    let room_bytes = cleaner.log.room_bytes;
    let budget = ROUND_BYTES_MAX.min(room_bytes / ROUND_ROOM_DIVISOR);
    while room_bytes - cleaner.log.room_bytes <= budget {
        let choose = move |node: &Node| (cleaner.choose(node), cleaner);
        let (chosen, rest) = node.spawn_blocking(choose).await?;
        cleaner = rest;
        let Some(chosen) = chosen else {
            // The next segment may fit once the others are deleted.
            let has_copied = cleaner.log.room_bytes < room_bytes;
            return Some(if has_copied { Round::Paused } else { Round::Finished });
        };
        let Chosen { entries, sizes, .. } = chosen.clone();
        clean(node, chosen).await?;
        if node.state.read().trimmed_before < entries.end {
            // A message has become live since the scan.
            return Some(Round::Finished);
        }
        cleaner.log.remove(sizes);
        cleaner.start = entries.end;
    }
    Some(Round::Paused)
}

/// The state of one round. Its methods block on the state store.
struct Cleaner {
    log: Log,
    /// The log index at which the oldest segment begins.
    start: LogIndex,
    /// The closed segments from `start` on.
    segments: VecDeque<SegmentRecord>,
    by_age: wire::RetentionPolicy,
    /// The last measurement of the live messages, and its policy.
    measured: Option<(wire::RetentionPolicy, LiveBytes)>,
    /// The log index before which the size limit evicts messages, once that is known.
    evicted_before: Option<u64>,
    /// Whether the round may copy old backlogs, once that is known.
    repays_backlog: Option<bool>,
}

/// The bounds on the size of all live records. A dead letter may share its record with other messages.
#[derive(Clone, Copy)]
struct LiveBytes {
    min: u64,
    max: u64,
}

impl LiveBytes {
    fn measure(node: &Node, policy: &wire::RetentionPolicy) -> Self {
        let mut bounds = Self { min: 0, max: 0 };
        for topic in node.measure_topics(policy) {
            bounds.max += topic.live.log_bytes();
            if topic.record.dead_letters_of.is_empty() {
                bounds.min += topic.live.log_bytes();
            }
        }
        bounds
    }
}

/// A segment that is about to be cleaned.
#[derive(Clone)]
struct Chosen {
    entries: Range<LogIndex>,
    sizes: Segment,
    /// The log time at which the segment was closed, or 0 if that is unknown.
    closed_at: LogTime,
    policy: wire::RetentionPolicy,
    scan: Scan,
}

impl Cleaner {
    fn new(node: &Node) -> Self {
        let by_age = node.retention_policy();
        let start = node.state.read().trimmed_before;
        let open_bytes = node.raft.applied().open_segment.bytes;
        let mut log = Log {
            total_bytes: open_bytes,
            local_bytes: open_bytes,
            size_limit: node.settings().retention_bytes(),
            room_bytes: node.disk_budget.cleaning_room_bytes(),
            is_blocked: node.disk_budget.send_block_reason().is_some(),
            ..Default::default()
        };
        let mut segments = VecDeque::new();
        if by_age.expired_before > start.get() || log.size_limit > 0 || must_free_disks(node) {
            node.raft.store().manifest().scan(start.get(), |segment| {
                log.total_bytes += stored_bytes(&segment);
                log.local_bytes += local_bytes(&segment);
                if segment.next_index <= by_age.expired_before {
                    log.aged_bytes += stored_bytes(&segment).max(1);
                }
                segments.push_back(segment);
                true
            });
        }
        if must_free_disks(node) {
            log.shortfall_bytes = shortfall_bytes(node, log.local_bytes);
        }
        Self {
            log,
            start,
            segments,
            by_age,
            measured: None,
            evicted_before: None,
            repays_backlog: None,
        }
    }

    /// Returns the oldest segment, if the plan is to clean it.
    fn choose(&mut self, node: &Node) -> Option<Chosen> {
        let held_index = metrics::gauge!("raftmq_retention_held_index");
        if !self.log.is_due() {
            held_index.set(0);
            return None;
        }
        let (mut sizes, last) = self.take_oldest()?;
        let entries = self.start..LogIndex(last.next_index);
        let mut policy = self.by_age.clone();
        if self.log.needs_space() {
            policy = node.free_consumed(policy);
            policy.is_disk_full = self.log.is_low_on_space();
        }
        let mut pass_policy = policy.clone();
        let evicted_before = self.evicted_before(node, &policy);
        if evicted_before > 0 {
            policy.evicted_before = evicted_before.min(last.next_index.max(policy.expired_before));
            pass_policy.evicted_before = evicted_before;
        }
        let scan = Scan::new(node, entries.clone(), sizes.bytes, policy.clone());
        sizes.live_bytes = scan.clone().copy_bytes(node);
        let is_chosen = match self.log.decide(sizes) {
            Decision::Clean => true,
            Decision::CleanForGarbage => self.has_garbage_for(node, sizes, pass_policy),
            Decision::Wait => false,
        };
        held_index.set(if is_chosen { 0.0 } else { entries.start.get() as f64 });
        // A restore gives all its segments the same time. That time bounds only the rows of the last one.
        let is_restored = self.segments.front().is_some_and(|next| next.time_ms == last.time_ms);
        let closed_at = LogTime(if is_restored { 0 } else { last.time_ms });
        is_chosen.then_some(Chosen { entries, sizes, closed_at, policy, scan })
    }

    /// Removes the oldest segment from the list. Deleting a segment in tiered storage frees no disk, so for
    /// that purpose it counts as part of the next local one.
    fn take_oldest(&mut self) -> Option<(Segment, SegmentRecord)> {
        let mut sizes = Segment::default();
        loop {
            let segment = self.segments.pop_front()?;
            sizes.bytes += stored_bytes(&segment).max(1);
            sizes.local_bytes += local_bytes(&segment);
            let is_due_anyway = self.log.aged_bytes > 0 || self.log.exceeds_size_limit();
            if segment.state() == State::Local || is_due_anyway {
                return Some((sizes, segment));
            }
        }
    }

    /// Returns the lowest log index such that the messages that were enqueued since then fit the size limit,
    /// or 0 if all live messages fit. Relocation keeps that index, so it orders the messages by age.
    fn evicted_before(&mut self, node: &Node, policy: &wire::RetentionPolicy) -> u64 {
        let log = self.log;
        let fits = |evicted_before| {
            let topics =
                node.measure_topics(&wire::RetentionPolicy { evicted_before, ..policy.clone() });
            // The consumed messages of a held topic must not displace the unconsumed ones of other topics.
            let sizes =
                topics.iter().filter(|topic| !topic.is_held()).map(|topic| topic.live.log_bytes());
            !log.deletes_unconsumed(sizes.sum())
        };
        let search = || {
            if fits(0) {
                return 0;
            }
            let mut range = 1..node.raft.applied().next_index();
            while !range.is_empty() {
                let middle = range.start.midpoint(range.end);
                range = if fits(middle) { range.start..middle } else { middle + 1..range.end };
            }
            range.start
        };
        if log.exceeds_size_limit() { *self.evicted_before.get_or_insert_with(search) } else { 0 }
    }

    /// Returns whether a pass that begins with `oldest` frees enough. Scans the whole log only if that
    /// depends on the records that dead letters share.
    fn has_garbage_for(
        &mut self,
        node: &Node,
        oldest: Segment,
        policy: wire::RetentionPolicy,
    ) -> bool {
        // This field changes with every segment, and the measurement does not use it.
        let key = wire::RetentionPolicy { held_since_ms: 0, ..policy.clone() };
        self.measured.take_if(|(measured, _)| *measured != key);
        let (_, live) =
            self.measured.get_or_insert_with(|| (key, LiveBytes::measure(node, &policy)));
        let is_enough = |live_bytes| self.log.has_garbage_for(oldest, live_bytes);
        if is_enough(live.min) && !is_enough(live.max) {
            let end = node.raft.applied().next_index();
            let scan = Scan::new(node, self.start..LogIndex(end), self.log.total_bytes, policy);
            let scanned = Size { count: 0, bytes: scan.copy_bytes(node) }.log_bytes();
            *live = LiveBytes { min: scanned, max: scanned };
        }
        is_enough(live.max)
            && *self.repays_backlog.get_or_insert_with(|| {
                let unexpired_bytes = node.unexpired_bytes(&self.by_age);
                self.log.repays_copies(live.max.saturating_sub(unexpired_bytes))
            })
    }
}

fn stored_bytes(segment: &SegmentRecord) -> u64 {
    if segment.state() == State::Remote { segment.bytes } else { local_bytes(segment) }
}

fn local_bytes(segment: &SegmentRecord) -> u64 {
    if segment.state() == State::Local { segment.bytes } else { 0 }
}

/// Returns whether the cleaner must free disk space. With tiered storage, uploads do that, unless they fail
/// and sends are being rejected.
fn must_free_disks(node: &Node) -> bool {
    let is_offloading = node.config.tiered_storage_url.is_some()
        && (node.raft.tier_write_failure().is_none()
            || node.disk_budget.send_block_reason().is_none());
    node.disk_budget.shortfall_bytes() > 0 && !is_offloading
}

/// Returns the space that the fullest disk must still gain once it has only the `needed_bytes` of the log.
pub(super) fn shortfall_bytes(node: &Node, needed_bytes: u64) -> u64 {
    let obsolete_bytes = node.raft.log().disk_bytes().saturating_sub(needed_bytes);
    node.disk_budget.shortfall_bytes().saturating_sub(obsolete_bytes)
}

/// Relocates the live records of a segment, and trims the log up to its end.
async fn clean(node: &Node, chosen: Chosen) -> Option<()> {
    let Chosen { entries, sizes, closed_at, policy, scan } = chosen;
    tracing::info!(
        before_log_index = entries.end.get(),
        live_bytes = sizes.live_bytes,
        "cleaning the oldest segment"
    );
    if sizes.live_bytes > 0 {
        relocate_live(node, scan, policy.is_disk_full).await?;
    }
    trim_queues(node, entries.end, &policy).await?;
    let trim = wire::Trim {
        before_log_index: entries.end.get(),
        stored_before_ms: closed_at.get(),
        policy: Some(policy),
    };
    while node.proposer.execute(trim.clone()).await.ok()?.ok()? == Completion::Partial {}
    Some(())
}

/// Relocates the records that `scan` finds. On a full disk, it purges deleted topics instead.
async fn relocate_live(node: &Node, mut scan: Scan, is_disk_full: bool) -> Option<()> {
    loop {
        let (records, rest) = node.spawn_blocking(move |node| (scan.next_step(node), scan)).await?;
        scan = rest;
        let Some(mut records) = records else { return Some(()) };
        if is_disk_full {
            purge_deleted_topics(node, &mut records).await?;
        }
        relocate(node, &records).await?;
    }
}

/// Purges the deleted topics that have any of `records`, so that these need no copy.
async fn purge_deleted_topics(node: &Node, records: &mut [LiveRecord]) -> Option<()> {
    for record in records {
        let deleted = {
            let state = node.state.read();
            if state.topic_including_quarantined(record.topic_id).is_some() {
                continue;
            }
            state.deleted_topics.get(&record.topic_id).map(|topic| topic.record.clone())
        };
        if let Some(topic) = deleted {
            tracing::warn!(
                topic = topic.name,
                "purging a deleted topic early, because a disk is nearly full"
            );
            let purge = Command::PurgeTopic(wire::PurgeTopic { topic_id: topic.id });
            node.proposer.propose(&purge).await.ok()?;
        }
        record.location.length = 0;
    }
    Some(())
}

/// Relocates about `bytes_max` bytes of the delayed and half messages in `entries`.
pub(super) async fn relocate_pending(
    node: &Node,
    entries: Range<LogIndex>,
    bytes_max: u64,
) -> Option<()> {
    let bytes_max = bytes_max.min(node.disk_budget.cleaning_room_bytes() / ROUND_ROOM_DIVISOR);
    let find = move |node: &Node| {
        let mut records = Vec::new();
        let mut bytes = 0;
        scan::timer_records(node, entries, |timer, record| {
            if timer.newest.is_none() {
                bytes += u64::from(record.location.length);
                records.push(record);
            }
            bytes < bytes_max
        });
        records
    };
    relocate(node, &node.spawn_blocking(find).await?).await
}

/// Copies records, which must be in log order, to the tail of the log. An unreadable record keeps its
/// segment until it is repaired, or an operator accepts its loss.
async fn relocate(node: &Node, mut records: &[LiveRecord]) -> Option<()> {
    while !records.is_empty() {
        let (batch, rest) = records.split_at(batch_length(records));
        records = rest;
        let distinct: Vec<_> = batch.chunk_by(LiveRecord::shares_record).collect();
        let locations = distinct.iter().map(|same| same[0].location);
        let locations: Vec<_> = locations.filter(|location| location.length > 0).collect();
        let mut read = node.raft.read_records(&locations[..]).await.into_iter();
        let mut relocated = Vec::with_capacity(batch.len());
        for same in distinct {
            let record = if same[0].location.length == 0 { Ok(Bytes::new()) } else { read.next()? };
            let record = record
                .inspect_err(|error| tracing::warn!(%error, "failed to read a live message; the cleaner waits"))
                .ok()?;
            relocated.extend(same.iter().map(|live| RelocatedRecord {
                reference: live.reference,
                record: record.clone(),
                record_offset: 0,
            }));
        }
        node.proposer.propose(&Command::Relocate(Relocate { records: relocated })).await.ok()?;
        metrics::counter!("raftmq_relocated_records_total").increment(batch.len() as u64);
        metrics::counter!("raftmq_relocated_bytes_total").increment(scan::copy_bytes(batch));
    }
    Some(())
}

/// Returns the number of leading records that one command relocates.
fn batch_length(records: &[LiveRecord]) -> usize {
    let mut length = 0;
    let mut bytes = 0;
    for same in records.chunk_by(LiveRecord::shares_record) {
        length += same.len();
        bytes += same[0].decoded_bytes;
        if length >= CHANGES_MAX || bytes >= RELOCATE_BYTES_MAX {
            break;
        }
    }
    length.min(CHANGES_MAX)
}

/// Removes the dead messages that were enqueued before the log index `before`, a few queues at a time.
async fn trim_queues(node: &Node, before: LogIndex, policy: &wire::RetentionPolicy) -> Option<()> {
    let owned = policy.clone();
    let find = move |node: &Node| {
        let mut queues = scan::uncleaned_queues(node, before, &owned);
        queues.retain(|ids| !scan::starts_with_live(node, *ids, before, &owned));
        queues
    };
    let queues = node.spawn_blocking(find).await?;
    let mut rest = &queues[..];
    while !rest.is_empty() {
        let batch;
        (batch, rest) = rest.split_at(queue_count(node, rest));
        let id = |ids: &TopicQueue| wire::QueueId {
            topic_id: ids.topic.get(),
            queue_id: ids.queue.get(),
        };
        let queues: Vec<_> = batch.iter().map(id).collect();
        prefetch(node, before, &queues).await;
        let command = wire::TrimQueues {
            before_log_index: before.get(),
            policy: Some(policy.clone()),
            queues,
        };
        while node.proposer.execute(command.clone()).await.ok()?.ok()? == Completion::Partial {}
    }
    Some(())
}

/// Returns the number of leading queues that one command trims, which is at least 1.
fn queue_count(node: &Node, queues: &[TopicQueue]) -> usize {
    let state = node.state.read();
    let mut changes = 0;
    let fitting = queues.iter().take_while(|ids| {
        changes +=
            QUEUE_TRIM_COST + state.consumer_states.for_topic(ids.topic).take(CHANGES_MAX).count();
        changes <= CHANGES_MAX
    });
    fitting.count().max(1)
}

/// Prefetches the keys that a trim will read, so that a slow disk does not stall the applier.
async fn prefetch(node: &Node, before: LogIndex, queues: &[wire::QueueId]) {
    let candidates = state::trim_candidates(&node.state.read(), queues);
    let reads = candidates.chunks(PREFETCH_BATCH_SIZE).map(|batch| {
        let batch = batch.to_vec();
        node.raft.query_state(move |store| state::prefetch_candidates(store, before, &batch))
    });
    join_all(reads).await;
}

#[cfg(test)]
mod tests;

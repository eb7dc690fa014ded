//! Retention: deletes old messages by age and by size, in whole segments. When a disk is nearly
//! full, messages that all consumer groups have consumed are deleted early.
//!
//! The leader chooses a log index and proposes a *trim*, which makes every replica drop the queue
//! index entries of the messages enqueued before that index. The leader then marks the segments as
//! expired in the segment manifest (the replicated list of segments), and every node deletes their
//! files. A segment's age is based on the timestamp of its last entry. A message's age counts from
//! when it was enqueued: from the due time for a delayed message, and from the dead-lettering for a
//! dead letter.
//!
//! A topic may have a shorter retention time, in which case its index entries are dropped before
//! their segments. With tiered storage (`tiering`), segments that do not fit on the disks are
//! uploaded instead of deleted, and become *remote* segments.
//!
//! Pending delayed and half messages may wait for years, so they are relocated (copied) to the tail
//! of the log, as are the messages of compacted topics. Each of these messages has a timer in the
//! state store, through which retention finds its record (a *timer record*). `relocation` does
//! the same for a topic with a longer retention or a size limit. Other messages are not relocated: a
//! dead letter, for example, keeps the segment with its original record until it is trimmed.
//!
//! # Invariants
//!
//! - In-flight messages, whose invisible time has not ended, are pinned: they are never deleted.
//!   Neither are pending delayed and half messages, unless their topic is deleted.
//! - A message is deleted by age only if it was not in flight during the last retention period.
//! - A reader that has opened a segment can read it to the end.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::future::join_all;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicId, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::state::manifest::SegmentRecord;
use raftmq_raft_store::state::{StateStore, manifest};
use raftmq_raft_store::timer::until_aligned;
use raftmq_raft_store::{LogIndex, Problem, ProposeError, RecordLocation};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::disk;
use super::relocation::{self, Progress, RELOCATE_BYTES_MAX, RELOCATE_MAX};
use super::remote_consumers;
use crate::node::Node;
use raftmq_state as state;
use raftmq_state::command::{CHANGES_MAX, Command, Reference, RelocatedRecord};
use raftmq_state::{Completion, TrimBudget, TrimCandidate};

/// The maximum number of bytes to relocate per round. They occupy the disk twice until the old
/// segments are deleted.
const RELOCATE_ROUND_BYTES_MAX: u64 = 256 << 20;

/// The interval between rounds while a disk is nearly full.
const URGENT_INTERVAL: Duration = Duration::from_secs(1);

/// The time after the end of a message's invisible time within which a consumer group with live
/// members receives the message again. After that, the message counts as abandoned.
const REDELIVERY_WINDOW: Duration = Duration::from_secs(30);

/// The share of a command's work limit, `CHANGES_MAX`, that trimming one queue uses. It covers
/// finding the new first offset and deleting the index entries before it. Each consumer group of
/// the topic adds 1.
const QUEUE_TRIM_COST: usize = 10;
/// The number of queues that one thread prefetches before a trim.
const PREFETCH_BATCH_SIZE: usize = 8;
/// The maximum number of trims per round for topics with a shorter retention time.
const EXPIRING_TRIMS_MAX: usize = 1000;
/// The maximum number of queues to scan while holding the state lock.
const QUEUE_SCAN_MAX: usize = 500;

/// Runs retention periodically, one round at a time, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut has_more = false;

        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = wait_for_next_round(&node, has_more) => (),
            }
            node.retention_rounds.fetch_add(1, Ordering::Relaxed);
            let is_leader = node.leading_term().is_some();
            has_more = remote_consumers::adopt(&node).await.is_ok()
                && node.may_expire_messages()
                && run_round(&node).await;
            if is_leader {
                expire_segments(&node).await;
            }
            if let Err(error) = node.raft.reclaim(disk::is_low_on_space(&node)).await {
                tracing::warn!(%error, "failed to delete expired segments");
            }
            node.raft.problems.update(Problem::TieredStorage, node.raft.tier_failure());
            report_space_holders(&node).await;
        }
    })
}

/// Waits for the next round. The wait is short while a disk is nearly full, or if `has_more`
/// reports remaining work.
pub(super) async fn wait_for_next_round(node: &Node, has_more: bool) {
    if has_more && node.disk_budget.shortfall_bytes() == 0 {
        return;
    }
    let next = Instant::now() + node.config.retention_interval;
    while Instant::now() < next {
        tokio::time::sleep_until(next.min(Instant::now() + until_aligned(URGENT_INTERVAL))).await;
        if has_more || node.disk_budget.shortfall_bytes() > 0 {
            return;
        }
    }
}

/// Runs one retention round on the leader. Returns whether more can be deleted as soon as this
/// round's segments are gone.
async fn run_round(node: &Node) -> bool {
    let now = node.recorded_log_time();
    let retention_ms = node.settings().retention_ms();
    let has_time_limit = retention_ms > 0;
    let age_limit_ms =
        has_time_limit.then(|| node.state.clock_history().cutoff_ms(now, retention_ms).get());
    let expired_ms = age_limit_ms.unwrap_or(0);
    let computed = node.spawn_blocking(move |node| compute_cutoffs(node, age_limit_ms));
    let Some(cutoffs) = computed.await else { return false };
    let Some(limit) = move_limit(node) else { return false };
    let expired = cutoffs.by_age.min(limit);
    let before = cutoffs.overall.min(limit);
    // When deleting for space, abandoned messages are unpinned early. Otherwise a consumer group
    // that has disappeared would fill the disk.
    let abandoned_ms = now.saturating_sub(REDELIVERY_WINDOW.as_millis() as u64).get();
    let pinned_since_ms = if before > expired { abandoned_ms.max(expired_ms) } else { expired_ms };
    let trim = |before: LogIndex, stored_before_ms| wire::Trim {
        before_log_index: before.get(),
        stored_before_ms,
        held_since_ms: pinned_since_ms,
        default_retention_ms: retention_ms,
    };
    let mut before_log_index = LogIndex(0);
    let mut has_more = false;
    if before > LogIndex(0) {
        has_more = relocate(node, LogIndex(0)..before, RELOCATE_ROUND_BYTES_MAX, true).await;
        let in_use =
            node.spawn_blocking(move |node| oldest_in_use(node, before, pinned_since_ms)).await;
        before_log_index = in_use.unwrap_or_default();
    }
    if before_log_index > node.state.read().trimmed_before {
        tracing::info!(
            before_log_index = before_log_index.get(),
            "retention is deleting old messages"
        );
        let command = wire::TrimQueues {
            before_log_index: before_log_index.get(),
            held_since_ms: pinned_since_ms,
            default_retention_ms: retention_ms,
            queues: Vec::new(),
        };
        if trim_queues(node, &command).await.is_err() {
            return false;
        }
        let Progress { before: before_log_index, is_over_budget } = relocation::relocate_kept(
            node,
            before_log_index,
            retention_ms,
            RELOCATE_ROUND_BYTES_MAX,
        )
        .await;
        has_more |= is_over_budget;
        // The indexes by message ID and by key are pruned up to the time of the last trimmed segment, but
        // not within the retention time.
        let trimmed_ms =
            node.raft.query_state(move |store| stored_by_ms(store, before_log_index)).await;
        let stored_before_ms = age_limit_ms.map_or(trimmed_ms, |limit_ms| limit_ms.min(trimmed_ms));
        let trim = |step| trim(step, if step == before_log_index { stored_before_ms } else { 0 });
        trim_before(node, before_log_index, trim).await;
    }
    for _ in 0..EXPIRING_TRIMS_MAX {
        // Use the round's start time. Under steady load, using the current time would never finish.
        let expired = node.spawn_blocking(move |node| has_expired_queues(node, now.get())).await;
        let command = Command::Trim(trim(LogIndex(0), 0));
        if expired != Some(true) || node.proposer.propose(&command).await.is_err() {
            break;
        }
    }
    has_more
}

/// Returns the log index up to which moves allow a trim, if they allow one. An unfinished copy holds
/// the log only while the disks have free space, because its source still has the messages.
fn move_limit(node: &Node) -> Option<LogIndex> {
    let state = node.state.read();
    let copies = state.moves.copies().filter(|_| node.disk_budget.shortfall_bytes() == 0);
    let limit = copies.map(|import| import.first_index).min().unwrap_or(u64::MAX);
    (!state.moves.suspends_retention()).then_some(LogIndex(limit))
}

/// Applies `command` to all queues that it affects, a few at a time. This leaves little for
/// [`trim_before`], which cannot split up a log entry that wrote to many queues.
async fn trim_queues(node: &Node, command: &wire::TrimQueues) -> Result<(), ProposeError> {
    let before = LogIndex(command.before_log_index);
    let retention_ms = command.default_retention_ms;
    let find = move |node: &Node| relocation::with_obsolete_messages(node, retention_ms);
    let mut relocated = node.spawn_blocking(find).await.unwrap_or_default();
    let mut last = Default::default();
    loop {
        let queues = match relocated.pop() {
            Some(ids) => {
                vec![wire::QueueId { topic_id: ids.topic.get(), queue_id: ids.queue.get() }]
            }
            None => next_queues(node, before, &mut last),
        };
        if queues.is_empty() {
            return Ok(());
        }
        let candidates = state::trim_candidates(&node.state.read(), &queues);
        read_ahead(node, before, &candidates).await;
        let command = wire::TrimQueues { queues, ..*command };
        // One command drops the delivery state of a limited number of unacknowledged messages.
        while node.proposer.execute(command.clone()).await? == Ok(Completion::Partial) {}
    }
}

/// Returns the next queues after `last` that have messages enqueued before log index `before`, and
/// advances `last`. Returns as many as one command can trim, but at least one if any remain.
fn next_queues(
    node: &Node,
    before: LogIndex,
    last: &mut (LogIndex, TopicId, QueueId),
) -> Vec<wire::QueueId> {
    let state = node.state.read();
    let mut queues = Vec::new();
    let mut changes = 0;
    for (index, topic_id, queue_id) in state.queues_older_than(before, *last) {
        if node.is_held(topic_id) {
            continue;
        }
        changes +=
            QUEUE_TRIM_COST + state.consumer_states.for_topic(topic_id).take(CHANGES_MAX).count();
        if changes > CHANGES_MAX && !queues.is_empty() {
            break;
        }
        queues.push(wire::QueueId { topic_id: topic_id.get(), queue_id: queue_id.get() });
        *last = (index, topic_id, queue_id);
    }
    queues
}

/// Trims all messages enqueued before `before_log_index`, in steps.
async fn trim_before(
    node: &Node,
    before_log_index: LogIndex,
    trim: impl Fn(LogIndex) -> wire::Trim,
) {
    loop {
        let step = next_cut(node, before_log_index);
        let candidates = state::trim_candidates_by_index(&node.state.read(), step);
        read_ahead(node, step, &candidates).await;
        match node.proposer.execute(trim(step)).await {
            Ok(Ok(Completion::Partial)) => continue,
            Ok(_) => (),
            Err(error) => {
                tracing::debug!(%error, "failed to propose a trim; retrying in the next round");
                return;
            }
        }
        // If the trim stopped short of `step`, a message was pinned after `before_log_index` was
        // chosen. The next round chooses a new index.
        if step == before_log_index || node.state.read().trimmed_before < step {
            return;
        }
    }
}

/// Prefetches the keys that a trim will read, so that a slow disk does not stall the applier.
async fn read_ahead(node: &Node, before: LogIndex, candidates: &[TrimCandidate]) {
    let reads = candidates.chunks(PREFETCH_BATCH_SIZE).map(|batch| {
        let batch = batch.to_vec();
        node.raft.query_state(move |store| state::prefetch_candidates(store, before, &batch))
    });
    join_all(reads).await;
}

/// Returns how far one trim may advance towards `before`. Each trimmed queue adds to the time for
/// which the applier is blocked.
fn next_cut(node: &Node, before: LogIndex) -> LogIndex {
    let state = node.state.read();
    // Queues are sorted by the log index of their oldest message. Start where the last trim ended:
    // a queue that sorts before that point has a stale position, because its oldest messages were
    // removed individually, not by a trim.
    let mut queues =
        state.queues_older_than(before, (state.trimmed_before, TopicId(0), QueueId(0)));
    let mut budget = TrimBudget::default();
    let next = queues.find(|(_, topic_id, _)| !budget.charge(&state, *topic_id));
    let step = next.map_or(before, |(index, ..)| index);
    // Always advance, even if a single entry wrote to more queues than the budget allows.
    step.max(state.trimmed_before + 1).min(before)
}

/// Returns whether any queue has messages that exceed its topic's retention time at `time_ms`.
/// Scans as many queues as one trim does, which also warms the cache for that trim.
fn has_expired_queues(node: &Node, time_ms: u64) -> bool {
    let store = node.raft.store();
    let expired = node.state.read().expired_queues(time_ms).collect::<Vec<_>>();
    let mut pin_hint = state::PinHint::default();
    let is_expired = |ids: &TopicQueue| {
        state::has_expired_messages(&node.state, store, *ids, time_ms, &mut pin_hint)
    };
    let expired = expired.into_iter().filter(is_expired);
    let mut budget = TrimBudget::default();
    expired.take_while(|ids| budget.charge(&node.state.read(), ids.topic)).count() > 0
}

/// The log indexes before which entries may be deleted.
struct Cutoffs {
    /// The cutoff by age alone.
    by_age: LogIndex,
    /// The cutoff by age, size limit or low disk space, whichever is highest.
    overall: LogIndex,
}

/// The local segments according to the manifest, and the disk space that they use.
pub(super) struct Usage {
    pub(super) local: Vec<SegmentRecord>,
    /// The total size of the local segments in bytes, including the open segment.
    pub(super) total: u64,
    /// The number of bytes that the fullest disk of the broker group must still free after deleting
    /// the files of segments that have already expired or moved to tiered storage.
    pub(super) shortfall: u64,
}

impl Usage {
    /// Reads the manifest, starting at the segment that contains log index `index`.
    pub(super) fn from_manifest(node: &Node, index: LogIndex) -> Self {
        let mut local = Vec::new();
        node.raft.store().manifest().scan(index.get(), |segment| {
            local.extend(Some(segment).filter(|segment| segment.state() == manifest::State::Local));
            true
        });
        let total = local.iter().map(|segment| segment.bytes).sum::<u64>()
            + node.raft.applied().open_segment.bytes;
        let reclaimable = node.raft.log().disk_bytes().saturating_sub(total);
        let shortfall = node.disk_budget.shortfall_bytes().saturating_sub(reclaimable);
        Self { local, total, shortfall }
    }

    /// Accounts for the removal of a segment.
    pub(super) fn remove(&mut self, segment: &SegmentRecord) {
        self.total = self.total.saturating_sub(segment.bytes);
        if segment.state() == manifest::State::Local {
            self.shortfall = self.shortfall.saturating_sub(segment.bytes);
        }
    }
}

/// Computes the cutoffs for this round. Segments sealed (closed) at or before `expired_ms` are too
/// old.
fn compute_cutoffs(node: &Node, expired_ms: Option<u64>) -> Cutoffs {
    let config = &node.config;
    let manifest = node.raft.store().manifest();
    let mut expired = LogIndex(0);
    manifest.scan(0, |segment| {
        let is_too_old = Some(segment.time_ms) <= expired_ms;
        expired = if is_too_old { LogIndex(segment.next_index) } else { expired };
        is_too_old || segment.state() == manifest::State::Expired
    });
    let mut cutoffs = Cutoffs { by_age: expired, overall: expired };
    let size_limit = node.settings().retention_bytes();
    let exceeds_size_limit = |total: u64| size_limit > 0 && total > size_limit;
    let mut usage = Usage::from_manifest(node, node.raft.log_start_index());
    // With tiered storage, uploads free the disks. Consumed messages are deleted early only if uploads
    // fail and sends are being rejected.
    if config.tiered_storage_url.is_some()
        && (node.raft.tier_write_failure().is_none()
            || node.disk_budget.send_block_reason().is_none())
    {
        usage.shortfall = 0;
    }
    let mut segments = if size_limit > 0 { manifest.remote_segments() } else { Vec::new() };
    usage.total += segments.iter().map(|segment| segment.bytes).sum::<u64>();
    if usage.shortfall == 0 && !exceeds_size_limit(usage.total) {
        return cutoffs;
    }
    segments.append(&mut usage.local);
    segments.sort_by_key(|segment| segment.first_index);
    let (kept_bytes, first_kept) = relocation::kept_bytes(node, usage.shortfall == 0);
    let relocatable_bytes = timer_record_bytes(node, usage.shortfall == 0) + kept_bytes;
    let first_relocatable = first_timer_index(node.raft.store(), first_kept);
    let consumed = if usage.shortfall > 0 { oldest_unconsumed(node).0 } else { LogIndex(0) };
    for segment in segments {
        let next_index = LogIndex(segment.next_index);
        let frees_space = usage.shortfall > 0 && next_index <= consumed;
        // Relocation frees almost nothing if the relocated records make up most of the log.
        let is_worth_it =
            next_index <= first_relocatable || usage.total / 4 * 3 >= relocatable_bytes;
        if next_index > expired
            && !(is_worth_it && (exceeds_size_limit(usage.total) || frees_space))
        {
            break;
        }
        // Deleting a remote segment alone frees no disk space.
        if segment.state() == manifest::State::Local || exceeds_size_limit(usage.total) {
            cutoffs.overall = next_index.max(expired);
        }
        usage.remove(&segment);
    }
    cutoffs
}

/// Returns the first log index before `before` with a record that must be relocated before its
/// segment is deleted, or `before` if there is none.
fn first_timer_index(store: &StateStore, before: LogIndex) -> LogIndex {
    let mut first = before;
    state::timers_in_log(store, LogIndex(0)..before, |timer| {
        let entry = state::timer(store, &timer).map(|(_, entry)| entry);
        first = first.min(entry.map_or(first, |entry| entry.log_index));
        entry.is_none()
    });
    first
}

/// Returns the total size of the pending messages and of the messages in compacted topics.
fn timer_record_bytes(node: &Node, with_deleted: bool) -> u64 {
    let bytes = |topic: &state::Topic| {
        if topic.record.settings().compacted() { topic.stored_bytes() } else { topic.pending_bytes }
    };
    let live: u64 = node.state.filter_map_topics(|topic| Some(bytes(topic))).into_iter().sum();
    let is_kept = |topic: &&state::Topic| with_deleted || topic.record.is_quarantined;
    let deleted: u64 = node.state.read().deleted_topics.values().filter(is_kept).map(bytes).sum();
    live + deleted
}

/// Returns the log time by which all segments before `log_index` were sealed.
fn stored_by_ms(store: &StateStore, log_index: LogIndex) -> u64 {
    let mut time_ms = 0;
    store.manifest().scan(0, |segment| {
        let is_before = segment.next_index <= log_index.get();
        time_ms = if is_before { segment.time_ms } else { time_ms };
        is_before
    });
    time_ms
}

/// Returns the log index before which no unconsumed message holds up the log, and the queue of the
/// first one that does.
fn oldest_unconsumed(node: &Node) -> (LogIndex, Option<TopicQueue>) {
    // Read the applied index first, so that the scan below sees every message up to that index.
    let before = LogIndex(node.raft.applied().position.map_or(0, |applied| applied.index + 1));
    let starts = unstarted_offsets(node);
    first_enqueued(node, before, |ids| {
        let offsets = node.state.read().unconsumed_offsets(ids);
        let start = starts.get(&(ids.topic, ids.queue)).copied().unwrap_or(offsets.start);
        Some(start.min(offsets.start)..offsets.end)
    })
}

/// Returns the lowest start position in each queue among the consumer groups that have read its topic
/// only in other broker groups.
fn unstarted_offsets(node: &Node) -> BTreeMap<(TopicId, QueueId), QueueOffset> {
    let mut starts = BTreeMap::new();
    for ids in node.unstarted_ids(|_| true) {
        for (queue_id, _, cursor) in node.start_cursors(ids).unwrap_or_default() {
            let start = starts.entry((ids.topic, queue_id)).or_insert(cursor.next_offset);
            *start = cursor.next_offset.min(*start);
        }
    }
    starts
}

/// Names in the leader's status what holds the disk space, for as long as it rejects sends.
async fn report_space_holders(node: &Node) {
    let mut text = None;
    if node.leading_term().is_some() && node.disk_budget.send_block_reason().is_some() {
        text = node
            .spawn_blocking(|node| disk::describe_holders(node, oldest_unconsumed(node).1))
            .await
            .flatten();
    }
    node.raft.problems.update(Problem::SpaceHolders, text);
}

/// Returns the lowest log index that enqueued one of the selected messages, capped at `before`, and
/// that message's queue. `find` selects an offset range in each queue whose messages are not relocated.
fn first_enqueued(
    node: &Node,
    mut before: LogIndex,
    find: impl Fn(TopicQueue) -> Option<Range<QueueOffset>>,
) -> (LogIndex, Option<TopicQueue>) {
    let retention_ms = node.settings().retention_ms();
    let mut last = Default::default();
    let mut oldest = None;
    loop {
        let queues: Vec<_> =
            node.state.read().queues_older_than(before, last).take(QUEUE_SCAN_MAX).collect();
        let Some(&end) = queues.last() else { return (before, oldest) };
        last = end;
        for (_, topic_id, queue_id) in queues {
            let ids = TopicQueue::new(topic_id, queue_id);
            if node.state.read().has_retention_rule(ids, retention_ms) {
                continue;
            }
            let Some(offsets) = find(ids) else { continue };
            if let Some(entry) = node.first_entry(ids, offsets)
                && entry.enqueued_index() < before
            {
                before = entry.enqueued_index();
                oldest = Some(ids);
            }
        }
    }
}

/// Relocates up to `bytes_max` bytes of pending delayed and half messages from the log index range
/// `entries` to the tail of the log. Includes the messages of compacted topics only if
/// `with_compacted` is set. Returns whether more records may remain.
pub(super) async fn relocate(
    node: &Node,
    mut entries: Range<LogIndex>,
    bytes_max: u64,
    with_compacted: bool,
) -> bool {
    let bytes_max = node.disk_budget.relocation_bytes_max().min(bytes_max);
    let mut bytes = 0;
    loop {
        let has_budget = bytes < bytes_max;
        let remaining = entries.clone();
        let find =
            move |node: &Node| next_relocation_batch(node, remaining, has_budget, with_compacted);
        let Some(timers) = node.spawn_blocking(find).await else { return false };
        if let Some((_, last)) = timers.last() {
            // Do not rescan the records before this index that were not relocated.
            entries.start = last.index;
        }
        let locations = timers.iter().map(|(_, location)| *location).collect();
        let records = timers.into_iter().zip(node.raft.read_records(locations).await);
        let records = records.filter_map(|((timer, _), record)| {
            let is_deleted = || {
                let record = state::timer(node.raft.store(), &timer);
                record.is_some_and(|(record, _)| {
                    node.state.read().topic_including_quarantined(record.topic_id()).is_none()
                })
            };
            // An unreadable record keeps its segment until it is repaired from another copy or an
            // admin intervenes, unless its topic is deleted.
            let record = record.ok().or_else(|| is_deleted().then(Default::default))?;
            Some(RelocatedRecord { reference: Reference::Timer(timer), record, record_offset: 0 })
        });
        let records = records.collect::<Vec<_>>();
        if records.is_empty() {
            return bytes > 0 && !has_budget;
        }
        bytes += records.iter().map(|relocated| relocated.record.len() as u64).sum::<u64>();
        if !relocation::propose(node, records).await {
            return false;
        }
    }
}

/// Returns the first timers in `entries` with their record locations, as many as one command can
/// relocate. Without `has_budget`, stops at the first record that would have to be copied.
fn next_relocation_batch(
    node: &Node,
    entries: Range<LogIndex>,
    has_budget: bool,
    with_compacted: bool,
) -> Vec<(wire::Timer, RecordLocation)> {
    let store = node.raft.store();
    let mut timers = Vec::new();
    let mut bytes = 0;
    state::timers_in_log(store, entries, |timer| {
        if timers.len() >= RELOCATE_MAX || bytes >= RELOCATE_BYTES_MAX {
            return false;
        }
        if let Some((record, entry)) = state::timer(store, &timer)
            && (with_compacted || record.newest.is_none())
        {
            let location = entry.record();
            bytes += location.length as usize;
            timers.push((timer, record.topic_id(), location));
        }
        true
    });
    // A deleted topic can be restored, so its records are relocated too, unless retention (the only
    // caller that sets `with_compacted`) needs disk space.
    let keeps_deleted = !with_compacted || node.disk_budget.shortfall_bytes() == 0;
    let state = node.state.read();
    let skip_if_deleted = |(timer, topic_id, location): (wire::Timer, TopicId, RecordLocation)| {
        // If the topic is gone, the applier removes the timer, so the record need not be copied.
        let topic = if keeps_deleted {
            state.topic_including_deleted(topic_id)
        } else {
            state.topic_including_quarantined(topic_id)
        };
        let length = if topic.is_some() { location.length } else { 0 };
        (timer, RecordLocation { length, ..location })
    };
    let timers = timers.into_iter().map(skip_if_deleted);
    timers.take_while(|(_, location)| has_budget || location.length == 0).collect()
}

/// Returns the first log index that must be retained, capped at `cutoff`. It protects timer
/// records, and messages that were in flight at `since_ms` or later.
fn oldest_in_use(node: &Node, cutoff: LogIndex, since_ms: u64) -> LogIndex {
    let cut = first_timer_index(node.raft.store(), cutoff);
    let (cut, _) = first_enqueued(node, cut, |ids| {
        let offset = first_pinned(node, ids.topic, ids.queue, since_ms)?;
        Some(offset..offset + 1)
    });
    let pinned_index = if cut < cutoff { cut.get() as f64 } else { 0.0 };
    metrics::gauge!("raftmq_retention_held_index", node.labels()).set(pinned_index);
    cut
}

/// Returns the first offset in a queue that is pinned, meaning in flight at `since_ms` or later.
/// Releases the state lock between steps; if an earlier message is delivered concurrently, the
/// applier detects that and skips the trim.
fn first_pinned(
    node: &Node,
    topic_id: TopicId,
    queue_id: QueueId,
    since_ms: u64,
) -> Option<QueueOffset> {
    let groups = node.state.read().consumer_states.ids_for_topic(topic_id).collect::<Vec<_>>();
    groups.into_iter().filter_map(|ids| first_pinned_by_group(node, ids, queue_id, since_ms)).min()
}

fn first_pinned_by_group(
    node: &Node,
    ids: GroupTopic,
    queue_id: QueueId,
    since_ms: u64,
) -> Option<QueueOffset> {
    let mut from = QueueOffset(0);
    'steps: loop {
        let state = node.state.read();
        let cursor = state.consumer_states.get(&ids)?.cursor(queue_id)?;
        let retry = cursor.first_pinned_retry(since_ms);
        for (offset, delivery) in
            cursor.inflight.range(from..retry.unwrap_or(QueueOffset::MAX).max(from))
        {
            if delivery.is_pinned(since_ms) {
                return Some(*offset);
            }
            if state.should_yield() {
                from = *offset + 1;
                continue 'steps;
            }
        }
        return retry;
    }
}

/// Marks trimmed segments as expired once no queue refers to any of their records.
///
/// A message that was enqueued after its record was written, such as a delayed message, delays the
/// deletion of segment files but not the trimming of other messages. Otherwise each such record
/// would pull the cutoff back past other messages, and a steady stream of delayed messages would
/// stop retention entirely.
async fn expire_segments(node: &Node) {
    let find = |node: &Node| {
        let store = node.raft.store();
        let manifest = node.raft.store().manifest();
        let expire_before = node.state.read().first_needed_index(store).get();
        let oldest = manifest.find(0, |segment| segment.state() != manifest::State::Expired)?;
        (oldest.next_index <= expire_before).then_some(expire_before)
    };
    let Some(expire_before) = node.spawn_blocking(find).await.flatten() else { return };
    let update = wire::UpdateManifest { expire_before, ..Default::default() };
    if let Err(error) = node.proposer.propose(&Command::UpdateManifest(update)).await {
        tracing::debug!(%error, "failed to expire segments; retrying in the next round");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::test_util::single_node_fixture_with;
    use crate::tasks::redelivery::tests::deliver;
    use raftmq_proto::ids::GroupId;
    use raftmq_state::command::{NewMessage, Send};

    #[tokio::test(flavor = "multi_thread")]
    async fn abandoned_messages_pin_an_oversized_log_for_30_seconds() {
        let (node, raft, _directory) = single_node_fixture_with(|config| {
            config.segment_bytes = 64 << 10;
            config.retention_bytes = 1;
        })
        .await;
        node.wait_for_leadership().await;
        let topic =
            wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
        let group = |name: &str| {
            let name = name.to_owned();
            Command::CreateGroup(wire::CreateGroup {
                name,
                settings: Some(wire::GroupSettings { max_attempts: Some(2), ..Default::default() }),
            })
        };
        // The second consumer group never receives a message.
        let idle = wire::AddFilter { group_id: 2, topic_id: 1, ..Default::default() };
        let send = |number: u8| {
            let message_id = vec![number].into();
            let record = vec![number; 50 << 10].into();
            let message = NewMessage { message_id, record, ..Default::default() };
            Command::Send(Send { topic_id: TopicId(1), messages: vec![message] })
        };
        let commands =
            [Command::CreateTopic(topic), group("g"), group("idle"), Command::AddFilter(idle)];
        for command in commands.into_iter().chain((0..10).map(send)) {
            node.proposer.propose(&command).await.unwrap();
        }
        deliver(&node, 0..4, "", node.log_time().get() - 31_000).await;
        deliver(&node, 4..5, "", node.log_time().get()).await;
        run_round(&node).await;
        let first = node.state.read().topics[&TopicId(1)].queues[0].min;
        assert_eq!(first, QueueOffset(4), "a live consumer could still receive offset 4 again");
        let term = node.leading_term().unwrap();
        for group_id in [1, 2] {
            let state = node.state.read();
            let consumer_state =
                state.consumer_states.get(&GroupTopic::new(GroupId(group_id), TopicId(1))).unwrap();
            assert_eq!(
                consumer_state.expired_count(term),
                4,
                "group {group_id} never consumed them"
            );
            assert_eq!(consumer_state.expired_count(term + 1), 0, "a restart reapplies entries");
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn continuously_expiring_messages_need_one_trim_per_round() {
        let (node, raft, _directory) = single_node_fixture_with(|_| ()).await;
        node.wait_for_leadership().await;
        let name = "t".to_owned();
        let retention_ms = 300;
        let topic = wire::CreateTopic {
            name,
            queue_count: 1,
            settings: Some(wire::TopicSettings {
                retention_ms: Some(retention_ms),
                ..Default::default()
            }),
            ..Default::default()
        };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        let mut until_ms = u64::MAX;
        for number in 0_u32.. {
            let message_id = number.to_be_bytes().to_vec().into();
            let messages = vec![NewMessage { message_id, ..Default::default() }];
            node.proposer
                .propose(&Command::Send(Send { topic_id: TopicId(1), messages }))
                .await
                .unwrap();
            until_ms = until_ms.min(node.log_time().get() + retention_ms + 10);
            if node.log_time().get() > until_ms {
                break;
            }
        }
        let applied = || node.raft.applied().position.unwrap().index;
        let before = applied();
        run_round(&node).await;
        assert_eq!(applied() - before, 1);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn entry_that_wrote_to_many_queues_is_trimmed_in_batches() {
        let (node, raft, _directory) = single_node_fixture_with(|_| ()).await;
        node.wait_for_leadership().await;
        let name = "t".to_owned();
        let queue_count = 120;
        let topic = wire::CreateTopic { name, queue_count, ..Default::default() };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        let message = |queue_id: QueueId| {
            let message_id = queue_id.get().to_be_bytes().to_vec().into();
            NewMessage { queue_id, message_id, ..Default::default() }
        };
        let send = Send {
            topic_id: TopicId(1),
            messages: (0..queue_count).map(QueueId).map(message).collect(),
        };
        node.proposer.propose(&Command::Send(send)).await.unwrap();
        let applied = || node.raft.applied().position.unwrap().index;
        let before = applied();
        let command = wire::TrimQueues { before_log_index: before + 1, ..Default::default() };
        trim_queues(&node, &command).await.unwrap();
        assert!(applied() - before >= 3);
        assert!(
            node.state.read().topics[&TopicId(1)]
                .queues
                .iter()
                .all(|queue| queue.min == QueueOffset(1))
        );
        raft.shutdown().await;
    }
}

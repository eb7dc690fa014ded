//! The algorithm that selects messages from a topic's regular queues (not its lite topics) for one
//! receive request.
//!
//! Expired deliveries (whose invisible time has run out) come first, then deferred messages, then
//! new messages. A message is *deferred* when the consumer group's cursor passes it but the
//! requesting member may not have it yet: an earlier message of its message group is not yet
//! consumed (FIFO groups), or only another member's filter matches it. A deferred message is
//! *ready* once it waits for no earlier message.
//!
//! The selected messages are proposed to Raft as a *pop* command. While the pop is *pending* (not
//! yet applied), its messages are *reserved*, so that other requests do not select them.
//!
//! Selection works on copies and does not hold the state lock, so the state may change
//! concurrently; the state machine validates every pop. Selection does no I/O: it records the index
//! entries that are not in memory, and the caller reads them and selects again. Reservations change
//! only when a selection is used ([`Reservations::advance`]).

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;

use raftmq_proto::ids::{QueueId, QueueOffset};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::LogIndex;
use raftmq_state::{Assignee, Candidate, CursorSnapshot, DeliveryStatus, IndexEntry, QueueCursor};
use tokio::sync::OwnedSemaphorePermit;

use super::context::SelectContext;
use super::correlations::CorrelationIndex;
use super::scan::{InflightCounts, QueueScan};
use crate::dispatch::filter_eval::FilterMatch;
use crate::dispatch::index_cache::{NewEntries, SCANNED_MAX};
use crate::dispatch::selection::{Reservation, SelectQuery, Selection};

/// The maximum number of expired deliveries that one selection scans.
const EXPIRED_SCANNED_MAX: usize = 512;
/// The minimum pause between two passes over all expired deliveries. Within a pass, a waiting
/// request selects again immediately; during the pause, it does not. This avoids a busy loop when
/// most deliveries belong to other filters or wait for an earlier message of their message group.
/// The pause grows with the number of selections in the pass.
const PASS_PAUSE_MIN_MS: u64 = 1_000;
const PASS_PAUSE_MAX_MS: u64 = 5_000;
const PASS_PAUSE_PER_SELECTION_MS: u64 = 10;

/// The reservation state of one queue.
#[derive(Clone, Default)]
pub(super) struct QueueReservation {
    /// The next offset to select.
    next: QueueOffset,
    /// The number of pending pops.
    pending_pops: usize,
    /// The number of pending pops that advance the cursor.
    advancing_pops: usize,
    /// Whether `next` is invalid, because the offsets were reset or a pop did not deliver all its
    /// selected messages. Selection restarts at the replicated cursor once no pending pop advances
    /// it.
    stale: bool,
}

/// The sequence numbers at which the scans of one member resume. No earlier message is for that member.
#[derive(Clone, Copy, Default)]
pub(super) struct ScanPosition {
    ready: u64,
    returned: u64,
}

/// One step of the selection for a claim.
enum Stage {
    /// The deliveries whose backoff or invisible time has ended.
    Retries,
    /// The messages that consumers have returned to this queue.
    Returned(QueueId),
    Continuations,
    Ready,
    /// The new messages of the queues with these IDs.
    New(Vec<usize>),
}

/// The reservations of the pending pops of one consumer group in one topic, and the positions at
/// which scans resume.
#[derive(Default)]
pub(super) struct Reservations {
    /// The state of each queue, indexed by queue id.
    pub(super) queues: Vec<QueueReservation>,
    /// Index entries of new messages that were read ahead, by queue id, each with a permit from the
    /// semaphore that limits their total memory.
    pub(super) read_ahead: BTreeMap<QueueId, (NewEntries, OwnedSemaphorePermit)>,
    /// The (queue id, offset) of each expired or deferred message in a pending pop.
    pub(super) redeliveries: HashSet<(QueueId, QueueOffset)>,
    /// The attempt id hashes of pending pops. A client repeats the attempt id of a receive request
    /// when it retries the request.
    pub(super) attempts: Vec<u64>,
    /// The queue to scan first. It rotates for fairness.
    pub(super) first_queue: usize,
    /// The position of each claim, by owner.
    pub(super) claim_positions: BTreeMap<String, ScanPosition>,
    /// The position that the other members with the same filter share, by filter hash.
    filter_positions: BTreeMap<u64, ScanPosition>,
    /// The revision of the group's filters and the hash of its fallback filter, for which the
    /// positions are valid.
    filters_as_of: (u64, u64),
    pub(super) correlations: CorrelationIndex,
    /// The number of selections since the last pass over the expired deliveries ended.
    pass_selections: u64,
    /// Whether expired deliveries come first in the next selection despite a backlog of retries.
    is_expired_turn: bool,
    /// The (expiry time, queue id, offset) at which the scan of expired deliveries resumes. It
    /// rotates for fairness.
    pub(super) expired_from: (LogTime, QueueId, QueueOffset),
    /// The earliest start of the next pass over the expired deliveries.
    next_pass_at: LogTime,
    /// The log index of the last offset reset that `queues` reflects.
    pub(super) reset_at: LogIndex,
}

impl Reservations {
    /// Moves the next offset of each queue to its replicated cursor, unless a pending pop advances
    /// that cursor. Only such pops put the reservations ahead of the cursor. Pops that only
    /// redeliver do not delay this, because a busy queue may always have one pending.
    pub(super) fn sync_cursors(&mut self, cursors: &CursorSnapshot) {
        let is_reset = std::mem::replace(&mut self.reset_at, cursors.last_reset_index)
            != cursors.last_reset_index;
        self.queues.resize(cursors.queues.len(), QueueReservation::default());
        for (queue, reservation) in cursors.queues.iter().zip(&mut self.queues) {
            reservation.stale |= is_reset;
            if reservation.advancing_pops == 0 {
                reservation.next = queue.next_offset;
                reservation.stale = false;
            }
            // An early pop, which has no reservation, may have moved the cursor further.
            reservation.next = reservation.next.max(queue.next_offset);
        }
        let filters_as_of = (cursors.subscriptions_revision, cursors.fallback_hash);
        if std::mem::replace(&mut self.filters_as_of, filters_as_of) != filters_as_of || is_reset {
            // A skipped message may now match no filter, and a recreated subscription restarts its
            // sequence numbers.
            self.filter_positions.clear();
            self.claim_positions.clear();
            self.correlations = CorrelationIndex::default();
        }
    }

    /// Returns the number of messages after the reserved offsets.
    pub(super) fn new_count(&self, cursors: &CursorSnapshot) -> usize {
        let queues = cursors.queues.iter().zip(&self.queues);
        let counts =
            queues.map(|(queue, reserved)| queue.max.get().saturating_sub(reserved.next.get()));
        counts.sum::<u64>() as usize
    }

    /// Returns whether selection must skip the queue. A FIFO group skips a queue with a pending
    /// pop, which may contain an earlier message of any message group. A queue that was added after
    /// the selection began is skipped too.
    fn is_busy(&self, request: &SelectQuery<'_>, queue_id: QueueId) -> bool {
        self.queues.get(queue_id.index()).is_none_or(|queue| request.fifo && queue.pending_pops > 0)
    }

    /// Selects messages for one receive request.
    pub(super) fn select(&self, view: &SelectContext<'_>) -> Selection {
        let mut selection = Selection::default();
        let request = view.request;
        let retried = view.state.positions_for_attempt(request.attempt_hash);
        // If the request is a retry, select nothing while the earlier pop with this attempt id is
        // pending, or while one of its queues is busy.
        if self.attempts.contains(&request.attempt_hash)
            || retried.iter().any(|(queue_id, _)| self.is_busy(request, *queue_id))
        {
            return selection;
        }
        select_reread(view, retried, &mut selection);
        if selection.queues.is_empty() && selection.misses.is_empty() {
            if request.is_claimed {
                self.select_in_order(view, &mut selection);
                return selection;
            }
            // A backlog of due retries gets only every other response, so that it starves nothing.
            let is_expired_first =
                request.fifo || !view.cursors.has_retry_backlog || self.is_expired_turn;
            if is_expired_first {
                self.select_expired(view, &mut selection);
            }
            self.select_ready(view, &mut selection);
            self.select_new(view, self.scan_order(request), &mut 0, &mut selection);
            if !is_expired_first {
                self.select_expired(view, &mut selection);
            }
        }
        selection
    }

    /// Selects messages for the owner of a claim. A stage starts only if the previous stages are complete.
    fn select_in_order(&self, view: &SelectContext<'_>, selection: &mut Selection) {
        let start = self.position(view.request).returned;
        let end = view.cursors.returned_end;
        let mut scanned = 0;
        let mut only_others = true;
        let mut stages = self.stages(view, start != end).into_iter();
        for stage in stages.by_ref() {
            match stage {
                Stage::Retries => {
                    let first = |time| (time, QueueId(0), QueueOffset(0));
                    let due = first(LogTime(1))..first(view.request.now + 1);
                    self.select_due(view, due, start, selection);
                }
                Stage::Returned(queue_id) => {
                    let first = |queue_id| (LogTime(0), queue_id, QueueOffset(0));
                    let returned = first(queue_id)..first(queue_id.next());
                    only_others &= self.select_due(view, returned, start, selection);
                }
                Stage::Continuations => self.select_continuations(view, selection),
                Stage::Ready => self.select_ready(view, selection),
                Stage::New(queue_ids) => self.select_new(view, queue_ids, &mut scanned, selection),
            }
            if selection.has_more || selection.has_misses() || !selection.pending_filter.is_empty()
            {
                break;
            }
        }
        let has_unscanned = stages.any(|stage| matches!(stage, Stage::Returned(_)));
        selection.returned_from = (only_others && !has_unscanned).then_some(end);
    }

    /// Returns the stages of a claim's selection. Within a queue, returned messages precede deferred
    /// messages, which precede new ones. Each priority is served before the next, but all queues share
    /// one list of deferred messages, so the priorities from the first one with such messages count as one.
    fn stages(&self, view: &SelectContext<'_>, has_returned: bool) -> Vec<Stage> {
        let levels = view.request.priority_levels.unwrap_or(1);
        let order: Vec<_> = self.scan_order(view.request).collect();
        let mut rest = &order[..];
        let mut stages = vec![Stage::Retries];
        while let Some(first) = rest.first() {
            let count = rest.iter().take_while(|id| *id % levels == first % levels).count();
            let has_deferred = rest[..count].iter().any(|id| view.cursors.queues[*id].has_deferred);
            let queue_ids;
            (queue_ids, rest) = rest.split_at(if has_deferred { rest.len() } else { count });
            if has_returned {
                stages.extend(queue_ids.iter().map(|id| Stage::Returned(QueueId(*id as u32))));
            }
            if has_deferred {
                stages.extend([Stage::Continuations, Stage::Ready]);
            }
            stages.push(Stage::New(queue_ids.to_vec()));
        }
        stages
    }

    /// Selects the returned or expired deliveries in a range of the deadline index, apart from those that
    /// were returned before the sequence number `start`. Returns whether all are for other members.
    fn select_due(
        &self,
        view: &SelectContext<'_>,
        mut range: Range<(LogTime, QueueId, QueueOffset)>,
        start: u64,
        selection: &mut Selection,
    ) -> bool {
        let mut only_others = true;
        loop {
            let due = view.state.due_in(range.clone(), EXPIRED_SCANNED_MAX);
            let Some(&(time, queue_id, offset)) = due.last() else { return only_others };
            let positions = due.iter().map(|key| (key.1, key.2));
            for candidate in view.state.candidates(view.state.omit_returned(positions, start)) {
                if selection.should_stop(view.request) {
                    selection.has_more = true;
                    return false;
                }
                only_others &= self.select_expired_candidate(view, &candidate, selection);
            }
            range.start = (time, queue_id, offset + 1);
        }
    }

    /// Selects the deferred messages that wait only for the requester's own deliveries.
    fn select_continuations(&self, view: &SelectContext<'_>, selection: &mut Selection) {
        for (position, message_group_hash) in view.state.continuations(view.request.client_id) {
            if !self.is_busy(view.request, position.0) && !selection.should_stop(view.request) {
                self.select_successors(view, position, message_group_hash, selection);
            }
        }
    }

    /// Returns whether a queue without a pending pop has new or deferred messages.
    pub(super) fn has_idle_backlog(&self, cursors: &CursorSnapshot) -> bool {
        cursors.queues.iter().zip(&self.queues).any(|(queue, reserved)| {
            reserved.pending_pops == 0 && (reserved.next < queue.max || queue.has_deferred)
        })
    }

    pub(super) fn has_pending_pops(&self) -> bool {
        self.queues.iter().any(|queue| queue.pending_pops > 0)
    }

    /// Advances the scan positions, so that the next selection resumes where `selection` stopped.
    pub(super) fn advance(&mut self, selection: &Selection, request: &SelectQuery<'_>) {
        for queue in selection.queues.values() {
            assert!(
                !self.is_busy(request, queue.queue_id()),
                "a FIFO group must have at most one pending pop per queue: {queue:?}"
            );
            if queue.next_offset > queue.from_offset {
                let reservation = &mut self.queues[queue.queue_id().index()];
                assert!(
                    !reservation.stale && reservation.next == queue.from_offset(),
                    "a pop must start at the valid end {} of the reserved offsets: {queue:?}",
                    reservation.next
                );
                reservation.next = queue.next_offset();
            }
        }
        self.first_queue = (self.first_queue + 1) % self.queues.len().max(1);
        self.is_expired_turn = !self.is_expired_turn;
        if let Some(next) = selection.expired_from {
            self.pass_selections += 1;
            if next <= self.expired_from && request.now >= self.next_pass_at {
                let pause_ms =
                    std::mem::take(&mut self.pass_selections) * PASS_PAUSE_PER_SELECTION_MS;
                self.next_pass_at =
                    request.now + pause_ms.clamp(PASS_PAUSE_MIN_MS, PASS_PAUSE_MAX_MS);
            }
            self.expired_from = next;
        }
        self.correlations.extend(&selection.correlations);
        let position = if !request.is_claimed {
            self.filter_positions.entry(request.filter_hash).or_default()
        } else if let Some(position) = self.claim_positions.get_mut(request.client_id) {
            position
        } else {
            self.claim_positions.entry(request.client_id.to_owned()).or_default()
        };
        position.ready = selection.ready_from.unwrap_or(position.ready);
        position.returned = selection.returned_from.unwrap_or(position.returned);
    }

    /// Records the reservation of a submitted pop.
    pub(super) fn begin(&mut self, pop: &Reservation) {
        self.redeliveries.extend(&pop.redeliveries);
        if pop.attempt_hash != 0 {
            debug_assert!(
                !self.attempts.contains(&pop.attempt_hash),
                "attempt {:x} must have at most one pending pop",
                pop.attempt_hash
            );
            self.attempts.push(pop.attempt_hash);
        }
        for queue_id in &pop.queue_ids {
            self.queues[queue_id.index()].pending_pops += 1;
        }
        for queue_id in &pop.advanced_queue_ids {
            self.queues[queue_id.index()].advancing_pops += 1;
        }
    }

    /// Releases the reservation of a completed pop. `matched` is whether the pop delivered all the
    /// messages that were selected.
    pub(super) fn end(&mut self, pop: &Reservation, matched: bool) {
        for position in &pop.redeliveries {
            self.redeliveries.remove(position);
        }
        // An attempt id has at most one pending pop.
        self.attempts.retain(|hash| *hash != pop.attempt_hash);
        for queue_id in &pop.queue_ids {
            let queue = &mut self.queues[queue_id.index()];
            assert!(queue.pending_pops > 0, "a completed pop must be pending in queue {queue_id}");
            queue.pending_pops -= 1;
        }
        for queue_id in &pop.advanced_queue_ids {
            let queue = &mut self.queues[queue_id.index()];
            assert!(
                queue.advancing_pops > 0,
                "a completed pop must have reserved offsets in queue {queue_id}"
            );
            queue.advancing_pops -= 1;
            queue.stale |= !matched;
        }
    }

    fn position(&self, request: &SelectQuery<'_>) -> ScanPosition {
        let position = if request.is_claimed {
            self.claim_positions.get(request.client_id)
        } else {
            self.filter_positions.get(&request.filter_hash)
        };
        position.copied().unwrap_or_default()
    }

    /// Returns the queue ids in scan order.
    fn scan_order(&self, request: &SelectQuery<'_>) -> impl Iterator<Item = usize> + use<> {
        let count = self.queues.len();
        let first = self.first_queue;
        // Without priorities, all queues have the same level.
        let levels = request.priority_levels.unwrap_or(1);
        (0..levels.min(count)).rev().flat_map(move |level| {
            let peers = (count - level).div_ceil(levels);
            (0..peers).map(move |step| level + (first + step) % peers * levels)
        })
    }

    /// Selects expired deliveries. Deliveries made with the request's filter are scanned first,
    /// because there may be many that match only other filters.
    fn select_expired(&self, view: &SelectContext<'_>, selection: &mut Selection) {
        let SelectContext { state, request, .. } = *view;
        let mut scanned = HashSet::new();
        if !view.other_filters.is_empty() {
            let queue_ids = self.scan_order(request).map(|id| QueueId(id as u32));
            let expired = state.due_for_filter(request.filter_hash, queue_ids, EXPIRED_SCANNED_MAX);
            for candidate in state.candidates(expired) {
                if selection.should_stop(request) {
                    break;
                }
                scanned.insert(candidate.position());
                self.select_expired_candidate(view, &candidate, selection);
            }
        }
        let expired = state.due(self.expired_from, EXPIRED_SCANNED_MAX + 1);
        let candidates =
            state.candidates(expired.iter().map(|(_, queue_id, offset)| (*queue_id, *offset)));
        for (index, candidate) in candidates.enumerate() {
            if selection.should_stop(request) || index >= EXPIRED_SCANNED_MAX {
                selection.has_more = true;
                let may_skip = request.fifo || !view.other_filters.is_empty();
                selection.scan_incomplete = may_skip && request.now >= self.next_pass_at;
                selection.expired_from = Some(expired[index]);
                break;
            }
            if !scanned.contains(&candidate.position()) {
                self.select_expired_candidate(view, &candidate, selection);
            }
        }
    }

    /// Selects one expired delivery if it is eligible. Returns whether it is for another member.
    fn select_expired_candidate(
        &self,
        view: &SelectContext<'_>,
        candidate: &Candidate,
        selection: &mut Selection,
    ) -> bool {
        let Candidate { queue_id, offset, .. } = *candidate;
        if !self.can_redeliver(view.request, candidate)
            || !view.is_next_in_order(selection, candidate)
            || selection.entries.contains_key(&(queue_id, offset))
        {
            return false;
        }
        let Some(entry) = view.request.index_cache.entry(&mut selection.misses, candidate) else {
            return false;
        };
        let Some(entry) = entry else {
            // A newer message with the same key replaced this one in a compacted topic.
            selection.queue(queue_id).dropped.push(offset.get());
            return false;
        };
        let filter_match = view.match_passed(selection, candidate, &entry);
        match filter_match {
            Some(FilterMatch::Requester) => self.take_passed(view, candidate, entry, selection),
            // The message was delivered with a filter that no longer exists.
            Some(FilterMatch::Unmatched) => selection.queue(queue_id).dropped.push(offset.get()),
            Some(FilterMatch::OtherMember | FilterMatch::AbsentMember) | None => (),
        }
        filter_match == Some(FilterMatch::OtherMember)
    }

    /// Selects an expired or deferred message, and the messages that follow it in its message group.
    fn take_passed(
        &self,
        view: &SelectContext<'_>,
        candidate: &Candidate,
        entry: IndexEntry,
        selection: &mut Selection,
    ) {
        let Candidate { message_group_hash, assignee, .. } = *candidate;
        selection.add_redelivery(candidate.position(), entry);
        self.select_successors(view, candidate.position(), message_group_hash, selection);
        selection.count_unit(view.request, message_group_hash, assignee);
    }

    /// Returns whether a previously delivered message may be redelivered now.
    fn can_redeliver(&self, request: &SelectQuery<'_>, candidate: &Candidate) -> bool {
        candidate.status == DeliveryStatus::Redeliverable && !self.is_reserved(request, candidate)
    }

    fn is_reserved(&self, request: &SelectQuery<'_>, candidate: &Candidate) -> bool {
        self.redeliveries.contains(&candidate.position())
            || self.is_busy(request, candidate.queue_id)
    }

    /// Selects the eligible messages that follow a selected message in its message group.
    fn select_successors(
        &self,
        view: &SelectContext<'_>,
        position: (QueueId, QueueOffset),
        message_group_hash: u64,
        selection: &mut Selection,
    ) {
        let SelectContext { state, request, .. } = *view;
        if message_group_hash == 0 || request.one_per_message_group || selection.is_full(request) {
            return;
        }
        let (queue_id, _) = position;
        let Some((successors, has_behind)) = state.successors(position, message_group_hash) else {
            return;
        };
        let behind = if has_behind && request.may_add_deliveries {
            request.index_cache.deferred_behind(&mut selection.misses, position, message_group_hash)
        } else {
            Some(&[][..])
        };
        if behind.is_none_or(|behind| !behind.is_empty()) {
            // The message group may have more deferred messages on disk, and its new messages must
            // not overtake them.
            selection.blocked.insert((queue_id, message_group_hash));
        }
        let successors = successors.iter().chain(behind.into_iter().flatten()).take(request.count);
        let mut all_cached = true;
        for candidate in state.candidates(successors.map(|offset| (queue_id, *offset))) {
            let was_delivered = matches!(
                candidate.status,
                DeliveryStatus::Inflight | DeliveryStatus::Redeliverable
            );
            if (was_delivered && !self.can_redeliver(request, &candidate))
                || selection.is_full(request)
            {
                break;
            }
            let entry = request.index_cache.entry(&mut selection.misses, &candidate);
            all_cached &= entry.is_some();
            if !all_cached {
                // Keep recording cache misses, so that all entries are read in one batch.
                continue;
            }
            let Some(entry) = entry.flatten() else { break };
            let filter_match = view.match_passed(selection, &candidate, &entry);
            if filter_match != Some(FilterMatch::Requester) {
                break;
            }
            selection.add_redelivery(candidate.position(), entry);
        }
    }

    /// Selects deferred messages in the order in which they became ready. The requester's later scans
    /// start after any leading messages that are for other members, because there may be many.
    fn select_ready(&self, view: &SelectContext<'_>, selection: &mut Selection) {
        let from = self.position(view.request).ready;
        let correlation_hash = view.correlation_hash();
        let scanned_max = view.ready_scanned_max();
        let ready = match correlation_hash {
            None => view.state.ready(from, scanned_max + 1),
            Some(hash) => {
                let indexed = self.correlations.sequences(hash, from);
                let mut ready = view.state.ready_among(indexed, scanned_max + 1);
                ready.extend(view.state.ready(self.correlations.end, scanned_max + 1));
                ready
            }
        };
        let mut next = ready.first().map_or(from, |(sequence, _)| *sequence);
        let mut only_others = true;
        let mut is_indexing = correlation_hash.is_some();
        let candidates = view.state.candidates(ready.iter().map(|(_, position)| *position));
        for (index, candidate) in candidates.enumerate() {
            let (sequence, _) = ready[index];
            if selection.should_stop(view.request) || index >= scanned_max {
                selection.has_more = true;
                selection.scan_incomplete |= next > from || !selection.correlations.is_empty();
                break;
            }
            only_others &= self.select_ready_candidate(view, &candidate, selection);
            if only_others {
                next = sequence + 1;
            }
            if is_indexing && sequence >= self.correlations.end {
                let hash = view.request.filter_results.correlations.get(&candidate.position());
                is_indexing = hash.is_some() || candidate.status == DeliveryStatus::None;
                if is_indexing {
                    selection.correlations.push((sequence, hash.copied().flatten()));
                }
            }
        }
        selection.ready_from = Some(next);
    }

    /// Selects one ready deferred message if it is eligible. Returns whether the requester's later
    /// scans may skip the message.
    fn select_ready_candidate(
        &self,
        view: &SelectContext<'_>,
        candidate: &Candidate,
        selection: &mut Selection,
    ) -> bool {
        let Candidate { queue_id, offset, status, .. } = *candidate;
        if status == DeliveryStatus::None {
            // An offset reset left this stale entry in the ready list, possibly with many others.
            return true;
        }
        let reserved = self.is_reserved(view.request, candidate);
        if reserved && !view.keeps_others() && candidate.assignee != Assignee::Other {
            // With a single filter, the request that reserved the message will take it.
            return false;
        }
        let Some(entry) = view.request.index_cache.entry(&mut selection.misses, candidate) else {
            return false;
        };
        let Some(entry) = entry else {
            if !reserved {
                // A newer message with the same key replaced this one in a compacted topic.
                selection.queue(queue_id).dropped.push(offset.get());
            }
            return false;
        };
        let filter_match = view.match_passed(selection, candidate, &entry);
        match filter_match {
            Some(FilterMatch::Requester)
                if !reserved && !selection.entries.contains_key(&(queue_id, offset)) =>
            {
                self.take_passed(view, candidate, entry, selection);
            }
            // The message was deferred for a filter that no longer exists.
            Some(FilterMatch::Unmatched) if !reserved => {
                selection.queue(queue_id).dropped.push(offset.get());
            }
            _ => (),
        }
        filter_match == Some(FilterMatch::OtherMember)
    }

    /// Selects the new messages of `queue_ids`. `scanned` counts the index entries of the whole selection.
    fn select_new(
        &self,
        view: &SelectContext<'_>,
        queue_ids: impl IntoIterator<Item = usize>,
        scanned: &mut usize,
        selection: &mut Selection,
    ) {
        let queues = &view.cursors.queues;
        for queue_id in queue_ids {
            let reservation = &self.queues[queue_id];
            let is_eligible =
                !reservation.stale && !self.is_busy(view.request, QueueId(queue_id as u32));
            if !is_eligible || reservation.next >= queues[queue_id].max {
                continue;
            }
            if selection.is_full(view.request) || *scanned >= SCANNED_MAX {
                selection.has_more = true;
                break;
            }
            self.select_new_from_queue(view, queue_id, scanned, selection);
        }
    }

    fn select_new_from_queue(
        &self,
        view: &SelectContext<'_>,
        queue_id: usize,
        scanned: &mut usize,
        selection: &mut Selection,
    ) {
        let request = view.request;
        let queue = view.cursors.queues[queue_id];
        let from = self.queues[queue_id].next;
        let max = queue.max;
        let id = QueueId(queue_id as u32);
        let compute_counts = |cursor: &QueueCursor| {
            InflightCounts::new(cursor, from, request.now, request.filter_hash)
        };
        let counts = view.state.with_cursor(id, compute_counts).unwrap_or_default();
        if counts.is_full() || !request.may_add_deliveries {
            metrics::counter!("raftmq_inflight_limit_reached_total").increment(1);
            return;
        }
        // Read-ahead entries may be stale in a queue whose messages can be replaced or removed.
        let read_ahead = if queue.is_contiguous { self.read_ahead.get(&id) } else { None };
        let cached =
            request.index_cache.new_entries(id, from, read_ahead.map(|(read_ahead, _)| read_ahead));
        let pop =
            wire::QueuePop { queue_id: id.get(), from_offset: from.get(), ..Default::default() };
        let queue_pop = QueueScan { pop, counts }.run(view, from..max, cached, scanned, selection);
        selection.has_more |= queue_pop.next_offset() < max;
        // Another member's filter may match the deferred messages.
        selection.has_more |= !queue_pop.held.is_empty() && view.keeps_others();
        if queue_pop.next_offset() > from {
            let queue = selection.queue(id);
            *queue = wire::QueuePop {
                again: std::mem::take(&mut queue.again),
                dropped: std::mem::take(&mut queue.dropped),
                ..queue_pop
            };
        }
    }
}

/// Selects the messages of an earlier request with the same attempt id, whose response was lost.
fn select_reread(
    view: &SelectContext<'_>,
    positions: Vec<(QueueId, QueueOffset)>,
    selection: &mut Selection,
) {
    let candidates = view.state.candidates(positions);
    for candidate in candidates.filter(|candidate| candidate.status != DeliveryStatus::None) {
        // Look up every entry, even for messages that wait for an earlier message of their message
        // group, so that all misses are read in one batch.
        let entry = view.request.index_cache.entry(&mut selection.misses, &candidate);
        if let Some(Some(entry)) = entry
            && (view.request.is_claimed || view.is_next_in_order(selection, &candidate))
        {
            selection.add_reread(candidate.position(), entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn continuous_redeliveries_do_not_block_new_messages() {
        let mut cursors =
            CursorSnapshot { queues: vec![Default::default()], ..CursorSnapshot::default() };
        let pop = |advanced_queue_ids| Reservation {
            queue_ids: vec![QueueId(0)],
            advanced_queue_ids,
            redeliveries: Vec::new(),
            attempt_hash: 0,
        };
        let new = pop(vec![QueueId(0)]);
        let redelivery = pop(Vec::new());
        let mut reservations = Reservations::default();
        reservations.sync_cursors(&cursors);
        reservations.begin(&new);
        reservations.begin(&redelivery);
        cursors.queues[0].next_offset = QueueOffset(5);
        reservations.end(&new, false);
        assert!(reservations.queues[0].stale);
        reservations.sync_cursors(&cursors);
        assert_eq!(
            (reservations.queues[0].next, reservations.queues[0].stale),
            (QueueOffset(5), false)
        );
        reservations.end(&redelivery, false);
        assert!(!reservations.queues[0].stale, "a redelivery does not advance the cursor");
    }

    #[test]
    fn selection_resumes_after_the_messages_of_an_early_pop() {
        let mut cursors =
            CursorSnapshot { queues: vec![Default::default()], ..CursorSnapshot::default() };
        let mut reservations = Reservations::default();
        reservations.sync_cursors(&cursors);
        reservations.queues[0].advancing_pops = 1;
        cursors.queues[0].next_offset = QueueOffset(5);
        reservations.sync_cursors(&cursors);
        assert_eq!(reservations.queues[0].next, QueueOffset(5));
    }
}

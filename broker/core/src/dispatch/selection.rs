//! The types that selection from regular queues and from lite topics share: the query, the selected
//! messages, and the pop that is submitted for them.
//!
//! A delivery is *expired* when its invisible time has run out. A message is *deferred* when the
//! consumer group's cursor has passed it without delivering it, because of FIFO order or a filter.

use std::collections::{HashMap, HashSet};

use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;

use super::filter_eval::{FilterResults, PendingFilter, ROUND_BYTES_MAX, ROUND_MESSAGES_MAX};
use super::holder::Holder;
use super::index_cache::{CacheMiss, IndexCache};
use crate::log::proposer::{Slot, Submitted};
use raftmq_filter::Filter;
use raftmq_state::command::Command;
use raftmq_state::{Assignee, IndexEntry, PopReader, SharedState};

/// The decoded size in bytes at which no more messages are added to a response. Clients buffer the
/// whole response, and some accept little more than 4 MiB.
pub(super) const RESPONSE_BYTES_MAX: u64 = 2 << 20;
/// The number of filter evaluation rounds after which a request stops waiting for one queue and
/// takes messages from the others. It keeps slow SQL92 conditions from using up the request's time.
const FAIR_ROUNDS_MAX: usize = 4;

/// Index entries by queue id and offset.
pub(crate) type IndexEntries = HashMap<(QueueId, QueueOffset), IndexEntry>;

/// The parameters of one selection.
pub(crate) struct SelectQuery<'a> {
    /// The consumer group and the topic.
    pub ids: GroupTopic,
    pub filter: &'a Filter,
    /// The hash of `filter`, as stored with the group's deliveries.
    pub(crate) filter_hash: u64,
    pub count: usize,
    pub now: LogTime,
    pub(crate) visible_at: LogTime,
    pub client_id: &'a str,
    pub holder: &'a Holder,
    /// Whether the request also gets the messages that match no filter of the consumer group.
    pub(crate) is_fallback: bool,
    /// The number of other clients' requests that wait with the same filter.
    pub(crate) competitor_count: usize,
    /// The number of units at which the selection is full; see [`Selection::share`].
    pub(crate) share: usize,
    /// Whether `client_id` is the owner of a claim. It then gets returned messages strictly before others,
    /// and may continue the message groups that it holds.
    pub(crate) is_claimed: bool,
    /// Whether the request may be left without messages only if the whole backlog has none for it.
    pub(crate) is_exhaustive: bool,
    pub max_attempts: u32,
    /// Whether the messages of a message group must be delivered in order.
    pub fifo: bool,
    /// The hash of the attempt id, or 0 if the request has none.
    pub attempt_hash: u64,
    /// In a priority topic, queues with a higher ID modulo this number are served first.
    pub(crate) priority_levels: Option<usize>,
    /// Whether the response may contain messages of only one lite topic.
    pub(crate) one_lite_topic: bool,
    /// Whether the response may contain only one message per message group.
    pub one_per_message_group: bool,
    /// Whether the memory budget admits further deliveries. If not, only the expired and deferred
    /// messages that are already in memory are selected.
    pub(crate) may_add_deliveries: bool,
    /// The results of the SQL92 filters that were evaluated for this request.
    pub(crate) filter_results: &'a FilterResults,
    /// The index entries that were read for this request.
    pub(crate) index_cache: &'a IndexCache,
}

impl SelectQuery<'_> {
    /// Returns a view of the messages that this request may receive.
    pub(super) fn receivable<'a>(&'a self, state: &'a SharedState) -> PopReader<'a> {
        let Self { ids, client_id, now, max_attempts, count, fifo, .. } = *self;
        PopReader { state, ids, client_id, now, max_attempts, count, fifo }
    }
}

/// The outcome of one selection. The variants that require a retry return the unused proposal slot.
pub(crate) enum SelectOutcome {
    /// Messages were selected, and their pop was submitted.
    Submitted(PendingPop),
    /// No message is available.
    Empty,
    /// The request of a claim must select again, because its scan has stopped early, or because it is
    /// exhaustive and a pop is pending.
    Inconclusive,
    /// The caller must evaluate filters on these messages and select again.
    NeedsFilterResults(Slot, PendingFilter),
    /// The caller must read these index entries and select again.
    NeedsIndexEntries(Slot, Vec<CacheMiss>),
}

/// A submitted pop whose outcome is not yet known, with the index entries of its messages.
pub(crate) struct PendingPop {
    pub(super) submitted: Submitted,
    pub entries: IndexEntries,
    pub(super) reservation: Reservation,
    /// The number of new messages that the pop delivers or defers.
    pub(crate) new_count: usize,
    /// Whether more messages could have been selected.
    pub(crate) has_more: bool,
    /// Whether the messages were selected in FIFO order.
    pub(crate) fifo: bool,
    /// See [`SelectQuery::priority_levels`].
    pub(crate) priority_levels: Option<usize>,
}

/// The resources that one pop reserves until its outcome is known.
pub(super) struct Reservation {
    pub(super) queue_ids: Vec<QueueId>,
    /// The queues in which the pop advances the cursor, a subset of `queue_ids`.
    pub(super) advanced_queue_ids: Vec<QueueId>,
    /// The (queue id, offset) of each expired or deferred message in the pop.
    pub(super) redeliveries: Vec<(QueueId, QueueOffset)>,
    /// The hash of the request's attempt id, or 0 if it has none.
    pub(super) attempt_hash: u64,
}

/// The messages that a selection has chosen so far, and the state of its scans.
#[derive(Default)]
pub(super) struct Selection {
    pub(super) queues: HashMap<QueueId, wire::QueuePop>,
    pub(super) entries: IndexEntries,
    /// The (queue id, hash) of each message group from which no further new message may be
    /// selected.
    pub(super) blocked: HashSet<(QueueId, u64)>,
    bytes: u64,
    pub(super) has_more: bool,
    /// Whether the scan of expired or deferred messages stopped early and the next selection will
    /// get further.
    pub(super) scan_incomplete: bool,
    pub(super) pending_filter: Vec<((QueueId, QueueOffset), IndexEntry)>,
    pub(super) pending_filter_bytes: u64,
    /// Whether a new message was selected although an earlier one in scan order awaits filter
    /// evaluation.
    pub(super) overtakes_pending_filter: bool,
    pub(super) misses: Vec<CacheMiss>,
    /// The (expiry time, queue id, offset) at which the next scan of expired deliveries resumes, or
    /// `None` to leave that position unchanged.
    pub(super) expired_from: Option<(LogTime, QueueId, QueueOffset)>,
    /// The sequence number at which the requester's next scan of ready messages resumes, or `None` to
    /// leave that position unchanged.
    pub(super) ready_from: Option<u64>,
    /// Like `ready_from`, for the messages that were returned to their queues.
    pub(super) returned_from: Option<u64>,
    /// The additions to the index of correlation IDs.
    pub(super) correlations: Vec<(u64, Option<u64>)>,
    /// The number of selected messages without a message group, if the request has competitors.
    ungrouped_count: usize,
    /// The selected message groups that a competitor could have got instead.
    free_message_groups: HashSet<u64>,
}

impl Selection {
    /// Returns whether the selection has reached the requested count, the requester's share or the
    /// response size limit.
    pub(super) fn is_full(&self, request: &SelectQuery<'_>) -> bool {
        self.entries.len() >= request.count
            || self.unit_count() >= request.share
            || self.bytes >= RESPONSE_BYTES_MAX
    }

    fn unit_count(&self) -> usize {
        self.ungrouped_count + self.free_message_groups.len()
    }

    /// Counts a selected message towards the requester's share.
    pub(super) fn count_unit(
        &mut self,
        request: &SelectQuery<'_>,
        message_group_hash: u64,
        assignee: Assignee,
    ) {
        if request.competitor_count == 0 || assignee == Assignee::Requester {
            return;
        }
        if message_group_hash == 0 {
            self.ungrouped_count += 1;
        } else {
            self.free_message_groups.insert(message_group_hash);
        }
    }

    /// Returns the number of units that the requester may take, if that is less than this selection has.
    ///
    /// The waiting requests get equal numbers of *units*. A unit is a message without a message group, or
    /// a message group that is not assigned yet. `new_count` is the number of new messages in all queues.
    pub(super) fn share(&self, request: &SelectQuery<'_>, new_count: usize) -> Option<usize> {
        let unit_count = self.unit_count();
        // The messages after the selected ones may all belong to the same message groups.
        let has_more_units = self.has_more && self.free_message_groups.is_empty();
        let available = if has_more_units { unit_count.max(new_count) } else { unit_count };
        let share = available.div_ceil(request.competitor_count + 1);
        (share < unit_count).then_some(share)
    }

    /// Returns whether the batch of messages to evaluate is full. Each must be read, so the first
    /// batch holds only the requested count, and each later batch doubles the total.
    pub(super) fn is_filter_batch_full(&self, request: &SelectQuery<'_>) -> bool {
        let count = request.filter_results.matches.len().max(request.count).min(ROUND_MESSAGES_MAX);
        self.pending_filter.len() >= count || self.pending_filter_bytes >= ROUND_BYTES_MAX
    }

    /// Returns whether scanning should stop because the selection, the evaluation batch or the list
    /// of cache misses is full. That list starts at the requested count and grows with the number
    /// of entries already read.
    pub(super) fn should_stop(&self, request: &SelectQuery<'_>) -> bool {
        self.is_full(request)
            || self.is_filter_batch_full(request)
            || self.misses.len() > request.count.max(request.index_cache.count())
    }

    /// Returns whether index entries must be read before the selection can be used. Otherwise a
    /// steady supply of newer messages, which are in memory, would starve the older ones.
    pub(super) fn has_misses(&self) -> bool {
        !self.misses.is_empty()
    }

    /// Returns whether filters must be evaluated before the selection can be used. Otherwise the
    /// queues whose messages need no evaluation would starve a queue whose next message needs one.
    pub(super) fn needs_filter_results(&self, request: &SelectQuery<'_>) -> bool {
        let is_unfair =
            self.overtakes_pending_filter && request.filter_results.round_count < FAIR_ROUNDS_MAX;
        !self.pending_filter.is_empty() && (self.queues.is_empty() || is_unfair)
    }

    pub(super) fn add(&mut self, position: (QueueId, QueueOffset), entry: IndexEntry) {
        self.bytes += entry.decoded_bytes() as u64;
        self.entries.insert(position, entry);
    }

    pub(super) fn add_reread(&mut self, position: (QueueId, QueueOffset), entry: IndexEntry) {
        let (queue_id, offset) = position;
        self.queue(queue_id).reread.push(offset.get());
        self.add(position, entry);
    }

    pub(super) fn add_redelivery(&mut self, position: (QueueId, QueueOffset), entry: IndexEntry) {
        let (queue_id, offset) = position;
        self.queue(queue_id).again.push(offset.get());
        self.add(position, entry);
    }

    pub(super) fn queue(&mut self, queue_id: QueueId) -> &mut wire::QueuePop {
        self.queues
            .entry(queue_id)
            .or_insert_with(|| wire::QueuePop { queue_id: queue_id.get(), ..Default::default() })
    }

    /// Submits the pop command for this selection.
    pub(super) fn submit(self, request: &SelectQuery<'_>, slot: Slot) -> PendingPop {
        let mut queues: Vec<_> = self.queues.into_values().collect();
        queues.sort_by_key(|queue| queue.queue_id);
        // A message group must be delivered in queue order.
        queues.iter_mut().for_each(|queue| queue.again.sort_unstable());
        assert!(!queues.is_empty(), "a pop must cover a queue of {:?}", request.ids);
        for queue in &queues {
            let passed = queue.from_offset..queue.next_offset;
            assert!(passed.start <= passed.end, "a pop must not move the cursor back: {queue:?}");
            debug_assert!(
                queue.taken.iter().chain(&queue.held).all(|offset| passed.contains(offset)),
                "the cursor must pass all new messages of a pop: {queue:?}"
            );
        }
        let redeliveries = queues.iter().flat_map(|queue| {
            queue.again.iter().map(|offset| (queue.queue_id(), QueueOffset(*offset)))
        });
        let advanced = queues.iter().filter(|queue| queue.next_offset > queue.from_offset);
        // Only FIFO and auto-renewed deliveries need the attempt id. Otherwise the messages of a
        // lost response soon become visible again and block no others.
        let needs_attempt_id = request.fifo || request.holder.is_renewed();
        let attempt_hash = if needs_attempt_id { request.attempt_hash } else { 0 };
        let reservation = Reservation {
            queue_ids: queues.iter().map(|queue| queue.queue_id()).collect(),
            advanced_queue_ids: advanced.map(|queue| queue.queue_id()).collect(),
            redeliveries: redeliveries.collect(),
            attempt_hash,
        };
        let new_count = queues.iter().map(|queue| queue.taken.len() + queue.held.len()).sum();
        let command = Command::Pop(wire::Pop {
            group_id: request.ids.group.get(),
            topic_id: request.ids.topic.get(),
            queues,
            visible_at_ms: request.visible_at.get(),
            attempt_hash,
            filter_hash: request.filter_hash,
            ..request.holder.new_pop(request.client_id)
        });
        PendingPop {
            submitted: slot.submit(&command),
            entries: self.entries,
            reservation,
            new_count,
            has_more: self.has_more,
            fifo: request.fifo,
            priority_levels: request.priority_levels,
        }
    }
}

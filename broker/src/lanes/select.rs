//! The algorithm that selects messages for one receive request.
//!
//! Expired deliveries (whose invisible time has run out) come first, then deferred messages, then
//! new messages. A message is *deferred* when the cursor passes it but the requesting member may
//! not have it yet: an earlier message of its message group is not yet consumed (FIFO groups), or
//! only another member's filter matches it.
//!
//! Selection works on copies and does not hold the state lock, so the state may change
//! concurrently; the state machine validates every pop. Selection does no I/O: it records the index
//! entries that are not in memory, and the caller reads them and selects again. Reservations change
//! only when a selection is used ([`Reservations::keep`]).
//!
//! Lite topics have a separate algorithm in `lite`. The dispatcher manages waiting requests and
//! pending pops.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::collections::HashMap;
use std::collections::HashSet;

use raftmq_proto::raftmq as wire;
use tokio::sync::OwnedSemaphorePermit;

use super::filter::Filter;
use super::judge::JUDGED_BYTES_MAX;
use super::judge::JUDGED_MAX;
use super::judge::Judged;
use super::judge::Wanted;
use super::known::Known;
use super::known::NewEntries;
use super::known::Unread;
use super::known::new_candidates;
use crate::state::Candidate;
use crate::state::Cursors;
use crate::state::IndexEntry;
use crate::state::Progress;
use crate::state::Receivable;
use crate::state::SharedState;
use crate::state::Status;

/// The maximum number of index entries that one selection scans, so that a rarely matching filter
/// yields to other requests.
pub(super) const SCANNED_MAX: usize = 2048;
/// The maximum number of in-flight messages per queue, consumer group and filter.
pub(crate) const INFLIGHT_MAX: usize = 20_000;
/// The maximum number of in-flight messages per queue and consumer group across all filters,
/// including expired deliveries that await redelivery. Each takes about 300 bytes of memory on
/// every node.
const HANDED_OUT_MAX: usize = 100_000;
/// The maximum number of deferred messages per queue and consumer group. Only the first message of
/// each message group counts. Each takes about 100 bytes of memory on every node.
const HELD_BACK_MAX: usize = 500_000;
/// The size in bytes at which no more messages are added to a response. Clients buffer the whole
/// response, and some accept little more than 4 MiB.
const ANSWER_BYTES_MAX: u64 = 2 << 20;
/// The maximum number of expired deliveries that one selection scans.
const DUE_SCANNED_MAX: usize = 512;
/// The minimum pause between two passes over all expired deliveries. Within a pass, selections
/// follow each other immediately. The pause avoids a busy loop when most deliveries belong to other
/// filters or wait for an earlier message of their message group. It grows with the number of
/// selections in the pass.
const DUE_PAUSE_MIN_MS: u64 = 1_000;
const DUE_PAUSE_MAX_MS: u64 = 5_000;
const DUE_PAUSE_PER_CHOICE_MS: u64 = 10;

/// Index entries by queue id and offset.
pub(crate) type IndexEntries = HashMap<(u32, u64), IndexEntry>;

/// The parameters of one selection.
pub(crate) struct Request<'a> {
    /// The group id and the topic id.
    pub(crate) ids: (u32, u32),
    pub(crate) filter: &'a Filter,
    /// The hash of `filter`, as stored with the group's deliveries.
    pub(crate) filter_hash: u64,
    pub(crate) count: usize,
    pub(crate) now_ms: u64,
    pub(crate) visible_at_ms: u64,
    pub(crate) client_id: &'a str,
    /// Whether the broker keeps the messages invisible while the client is alive.
    pub(crate) renew: bool,
    pub(crate) max_attempts: u32,
    /// Whether the messages of a message group must be delivered in order.
    pub(crate) fifo: bool,
    /// The hash of the attempt id, or 0 if the request has none.
    pub(crate) attempt_hash: u64,
    /// Whether queues with a higher id are served first.
    pub(crate) by_priority: bool,
    /// Whether the response may contain messages of only one lite topic.
    pub(crate) one_lite_topic: bool,
    /// Whether the response may contain only one message per message group.
    pub(crate) one_per_message_group: bool,
    /// The results of the SQL92 filters that were evaluated for this request.
    pub(crate) judged: &'a Judged,
    /// The index entries that were read for this request.
    pub(crate) known: &'a Known,
}

impl Request<'_> {
    /// Returns a view of the messages that this request may receive.
    pub(super) fn receivable<'a>(&self, state: &'a SharedState) -> Receivable<'a> {
        let Self { ids, now_ms, max_attempts, count, fifo, .. } = *self;
        Receivable { state, ids, now_ms, max_attempts, count, fifo }
    }
}

/// The read-only inputs of one selection.
pub(super) struct View<'a> {
    pub(super) state: Receivable<'a>,
    pub(super) cursors: &'a Cursors,
    pub(super) request: &'a Request<'a>,
    pub(super) others: &'a [Filter],
}

/// The reservation state of one queue.
#[derive(Clone, Default)]
pub(super) struct Reserved {
    /// The next offset to select.
    next: u64,
    /// The number of pending pops.
    under_way: usize,
    /// The number of pending pops that advance the cursor.
    moving: usize,
    /// Whether the next offset is invalid after a mismatched pop or a reset. Selection restarts at
    /// the replicated cursor once no pending pop advances it.
    stale: bool,
}

/// The resources that one pop reserves until its outcome is known.
pub(super) struct Reservation {
    pub(super) queue_ids: Vec<u32>,
    /// The queues in which the pop advances the cursor, a subset of `queue_ids`.
    pub(super) moved_ids: Vec<u32>,
    /// The (queue id, offset) of each expired or deferred message in the pop.
    pub(super) again: Vec<(u32, u64)>,
    /// The hash of the request's attempt id, or 0 if it has none.
    pub(super) attempt_hash: u64,
}

/// The reservations of a dispatcher's pending pops, and the positions at which its scans resume.
#[derive(Default)]
pub(super) struct Reservations {
    /// The state of each queue, indexed by queue id.
    pub(super) queues: Vec<Reserved>,
    /// Read-ahead index entries of new messages by queue id, with their share of the read-ahead
    /// budget.
    pub(super) ahead: BTreeMap<u32, (NewEntries, OwnedSemaphorePermit)>,
    /// The (queue id, offset) of each expired or deferred message in a pending pop.
    pub(super) again: HashSet<(u32, u64)>,
    /// The attempt id hashes of pending pops.
    pub(super) attempts: Vec<u64>,
    /// The queue to scan first. It rotates for fairness.
    pub(super) first_queue: usize,
    /// For each filter, the sequence number in the list of ready deferred messages at which its
    /// scan resumes. The filter matches no earlier entry.
    pub(super) ready_from: Vec<(Filter, u64)>,
    /// The log index of the subscription change for which `ready_from` is valid.
    pub(super) ready_as_of: u64,
    /// The number of selections since the last pass over the expired deliveries ended.
    pass_choices: u64,
    /// The (expiry time, queue id, offset) at which the scan of expired deliveries resumes. It
    /// rotates for fairness.
    pub(super) first_due: (u64, u32, u64),
    /// The earliest start of the next pass over the expired deliveries, as Unix time in
    /// milliseconds.
    next_pass_ms: u64,
    /// The log index of the last offset reset that `queues` reflects.
    pub(super) reset_at: u64,
}

impl View<'_> {
    /// Returns whose filter matches the message. Returns `None` if a SQL92 filter must be evaluated
    /// first, and queues the message for evaluation if the batch is not full.
    fn wanted(
        &self,
        selection: &mut Selection,
        position: (u32, u64),
        entry: &IndexEntry,
    ) -> Option<Wanted> {
        let (own, others) = (self.request.filter, self.others);
        let by_tag = Wanted::by(own, others, |filter| {
            !filter.needs_properties() && filter.may_match(entry.tag_hash)
        });
        // Other members' SQL92 filters need no evaluation if the tag hash already decides.
        let is_known = match by_tag {
            Wanted::Here => true,
            Wanted::Elsewhere => !own.needs_properties(),
            Wanted::Nowhere => {
                !own.needs_properties() && !others.iter().any(Filter::needs_properties)
            }
        };
        if is_known {
            return Some(by_tag);
        }
        let judged = self.request.judged;
        let known = judged.wanted.get(&position).filter(|_| judged.others == self.others);
        if known.is_none() && !selection.is_full_of_unjudged(self.request) {
            selection.unjudged_bytes += u64::from(entry.length);
            selection.unjudged.push((position, *entry));
        }
        known.copied()
    }

    /// Returns whether all earlier messages of the candidate's message group are consumed or
    /// selected. Checking the previous message is enough, because it was selected only if it passed
    /// this check.
    fn is_its_turn(&self, selection: &Selection, candidate: &Candidate) -> bool {
        let together = !self.request.one_per_message_group;
        let is_selected = |offset| selection.entries.contains_key(&(candidate.queue_id, offset));
        let previous = candidate.previous.filter(|_| self.request.fifo);
        previous.is_none_or(|previous| together && is_selected(previous))
    }
}

/// The numbers of in-flight and deferred messages of one consumer group in one queue.
#[derive(Default)]
struct Room {
    handed_out: usize,
    held_back: usize,
    /// The number of in-flight messages that were delivered with the request's filter.
    own: usize,
    /// The number of expired deliveries with the request's filter, counted only until the limit
    /// check is decided.
    came_back: usize,
}

impl Room {
    /// Computes the counts, treating reserved offsets below `next` as in flight.
    fn of(progress: &Progress, next: u64, now_ms: u64, filter_hash: u64) -> Self {
        let reserved = next.saturating_sub(progress.next_offset) as usize;
        let handed_out = progress.inflight.len() - progress.held_back_count + reserved;
        let out_until = progress.out_until.get(&filter_hash);
        let own = out_until.map_or(0, BTreeSet::len) + reserved;
        // Stop counting early: there may be many expired deliveries, and every poll repeats this
        // while the limit is reached.
        let enough = (own + 1).saturating_sub(INFLIGHT_MAX);
        let past = out_until.into_iter().flat_map(|positions| positions.range(..(now_ms + 1, 0)));
        let came_back = past.take(enough).count();
        Self { handed_out, held_back: progress.held_back_count, own, came_back }
    }

    fn is_full(&self) -> bool {
        self.own - self.came_back >= INFLIGHT_MAX
            || self.handed_out >= HANDED_OUT_MAX
            || self.held_back >= HELD_BACK_MAX
    }
}

/// The result of one selection.
#[derive(Default)]
pub(super) struct Selection {
    pub(super) queues: HashMap<u32, wire::QueueCheckout>,
    pub(super) entries: IndexEntries,
    /// The (queue id, hash) of each message group from which no further new message may be
    /// selected.
    blocked: HashSet<(u32, u64)>,
    bytes: u64,
    pub(super) more: bool,
    /// Whether the scan of expired or deferred messages stopped early and the next selection will
    /// get further.
    pub(super) unseen: bool,
    pub(super) unjudged: Vec<((u32, u64), IndexEntry)>,
    unjudged_bytes: u64,
    pub(super) unread: Vec<Unread>,
    /// The new value for [`Reservations::first_due`].
    first_due: Option<(u64, u32, u64)>,
    /// The new value of the request's filter in [`Reservations::ready_from`].
    ready_from: Option<u64>,
}

impl Selection {
    /// Returns whether the selection has reached the requested count or the response size limit.
    pub(super) fn is_full(&self, request: &Request<'_>) -> bool {
        self.entries.len() >= request.count || self.bytes >= ANSWER_BYTES_MAX
    }

    /// Returns whether the batch of messages to evaluate is full. Each must be read, so the first
    /// batch holds only the requested count, and each later batch doubles the total.
    fn is_full_of_unjudged(&self, request: &Request<'_>) -> bool {
        let count = request.judged.wanted.len().max(request.count).min(JUDGED_MAX);
        self.unjudged.len() >= count || self.unjudged_bytes >= JUDGED_BYTES_MAX
    }

    /// Returns whether scanning should stop because the selection, the evaluation batch or the list
    /// of cache misses is full. That list starts at the requested count and grows with the number
    /// of entries already read.
    fn is_enough(&self, request: &Request<'_>) -> bool {
        self.is_full(request)
            || self.is_full_of_unjudged(request)
            || self.unread.len() > request.count.max(request.known.count())
    }

    /// Returns whether index entries must be read before the selection can be used. Otherwise a
    /// steady supply of newer messages, which are in memory, would starve the older ones.
    pub(super) fn lacks_unread(&self) -> bool {
        !self.unread.is_empty()
    }

    pub(super) fn add(&mut self, queue_id: u32, offset: u64, entry: IndexEntry) {
        self.bytes += u64::from(entry.length);
        self.entries.insert((queue_id, offset), entry);
    }

    pub(super) fn add_reread(&mut self, queue_id: u32, offset: u64, entry: IndexEntry) {
        self.queue(queue_id).reread.push(offset);
        self.add(queue_id, offset, entry);
    }

    pub(super) fn add_again(&mut self, queue_id: u32, offset: u64, entry: IndexEntry) {
        self.queue(queue_id).again.push(offset);
        self.add(queue_id, offset, entry);
    }

    fn queue(&mut self, queue_id: u32) -> &mut wire::QueueCheckout {
        self.queues
            .entry(queue_id)
            .or_insert_with(|| wire::QueueCheckout { queue_id, ..Default::default() })
    }
}

impl Reservations {
    /// Moves the next offset of each queue to its replicated cursor, unless a pending pop advances
    /// that cursor. Only such pops put the reservations ahead of the cursor. Redeliveries are
    /// ignored, because some may be pending at all times.
    pub(super) fn settle(&mut self, cursors: &Cursors) {
        let is_reset = std::mem::replace(&mut self.reset_at, cursors.reset_at) != cursors.reset_at;
        self.queues.resize(cursors.queues.len(), Reserved::default());
        for (queue, own) in cursors.queues.iter().zip(&mut self.queues) {
            own.stale |= is_reset;
            if own.moving == 0 {
                (own.next, own.stale) = (queue.next_offset, false);
            }
        }
        if self.ready_as_of != cursors.subscriptions_at {
            // A message that was skipped for another filter may now match no filter.
            self.ready_as_of = cursors.subscriptions_at;
            self.ready_from.clear();
        }
    }

    /// Returns whether selection must skip the queue. In a FIFO group, a pending pop may block any
    /// message that is selected now. A queue that was added after the selection began is skipped
    /// too.
    fn is_busy(&self, request: &Request<'_>, queue_id: u32) -> bool {
        self.queues.get(queue_id as usize).is_none_or(|it| request.fifo && it.under_way > 0)
    }

    /// Selects messages for one receive request.
    pub(super) fn select(&self, view: &View<'_>) -> Selection {
        let (mut selection, request) = (Selection::default(), view.request);
        let before = view.state.of_attempt(request.attempt_hash);
        // The request is a retry. Select nothing while the earlier pop with this attempt id is
        // pending, or while one of its queues is busy.
        if self.attempts.contains(&request.attempt_hash)
            || before.iter().any(|(queue_id, _)| self.is_busy(request, *queue_id))
        {
            return selection;
        }
        select_reread(view, before, &mut selection);
        if selection.queues.is_empty() && selection.unread.is_empty() {
            self.select_again(view, &mut selection);
            self.select_ready(view, &mut selection);
            self.select_new(view, &mut selection);
        }
        selection
    }

    /// Advances the scan positions, so that the next selection resumes where `selection` stopped.
    pub(super) fn keep(&mut self, selection: &Selection, request: &Request<'_>) {
        let queues = selection.queues.values();
        for queue in queues.filter(|queue| queue.next_offset > queue.from_offset) {
            self.queues[queue.queue_id as usize].next = queue.next_offset;
        }
        self.first_queue = (self.first_queue + 1) % self.queues.len().max(1);
        if let Some(next) = selection.first_due {
            self.pass_choices += 1;
            if next <= self.first_due && request.now_ms >= self.next_pass_ms {
                let pause_ms = std::mem::take(&mut self.pass_choices) * DUE_PAUSE_PER_CHOICE_MS;
                self.next_pass_ms =
                    request.now_ms + pause_ms.clamp(DUE_PAUSE_MIN_MS, DUE_PAUSE_MAX_MS);
            }
            self.first_due = next;
        }
        let own = request.filter;
        let Some(next) = selection.ready_from else { return };
        match self.ready_from.iter_mut().find(|(filter, _)| filter == own) {
            Some((_, turn)) => *turn = next,
            None => self.ready_from.push((own.clone(), next)),
        }
    }

    /// Records the reservation of a submitted pop.
    pub(super) fn begin(&mut self, checkout: &Reservation) {
        self.again.extend(&checkout.again);
        if checkout.attempt_hash != 0 {
            self.attempts.push(checkout.attempt_hash);
        }
        for queue_id in &checkout.queue_ids {
            self.queues[*queue_id as usize].under_way += 1;
        }
        for queue_id in &checkout.moved_ids {
            self.queues[*queue_id as usize].moving += 1;
        }
    }

    /// Releases the reservation of a completed pop. `matched` is whether the outcome equals the
    /// selection.
    pub(super) fn end(&mut self, checkout: &Reservation, matched: bool) {
        for position in &checkout.again {
            self.again.remove(position);
        }
        // An attempt id has at most one pending pop.
        self.attempts.retain(|hash| *hash != checkout.attempt_hash);
        for queue_id in &checkout.queue_ids {
            self.queues[*queue_id as usize].under_way -= 1;
        }
        for queue_id in &checkout.moved_ids {
            let queue = &mut self.queues[*queue_id as usize];
            queue.moving -= 1;
            queue.stale |= !matched;
        }
    }

    /// Returns the sequence number at which this filter's scan of ready deferred messages resumes.
    fn ready_from(&self, filter: &Filter) -> u64 {
        self.ready_from.iter().find(|(known, _)| known == filter).map_or(0, |(_, turn)| *turn)
    }

    /// Returns the ids of `count` queues in scan order.
    fn queues(&self, count: usize, request: &Request<'_>) -> impl Iterator<Item = usize> + use<> {
        let (first, by_priority) = (self.first_queue, request.by_priority);
        (0..count).map(move |step| match by_priority {
            true => count - 1 - step,
            false => (first + step) % count,
        })
    }

    /// Selects expired deliveries. Deliveries made with the request's filter are scanned first,
    /// because there may be many that match only other filters.
    fn select_again(&self, view: &View<'_>, selection: &mut Selection) {
        let View { state, request, .. } = *view;
        let mut own = HashSet::new();
        if !view.others.is_empty() {
            let queue_ids = self.queues(self.queues.len(), request).map(|id| id as u32);
            let due = state.due_of_filter(request.filter_hash, queue_ids, DUE_SCANNED_MAX);
            for candidate in state.candidates(due) {
                if selection.is_enough(request) {
                    break;
                }
                own.insert(candidate.position());
                self.select_due(view, &candidate, selection);
            }
        }
        let due = state.due(self.first_due, DUE_SCANNED_MAX + 1);
        let candidates =
            state.candidates(due.iter().map(|(_, queue_id, offset)| (*queue_id, *offset)));
        for (at, candidate) in candidates.enumerate() {
            if selection.is_enough(request) || at >= DUE_SCANNED_MAX {
                selection.more = true;
                let may_pass_over = request.fifo || !view.others.is_empty();
                selection.unseen = may_pass_over && request.now_ms >= self.next_pass_ms;
                selection.first_due = Some(due[at]);
                break;
            }
            if !own.contains(&candidate.position()) {
                self.select_due(view, &candidate, selection);
            }
        }
    }

    /// Selects one expired delivery if it is eligible.
    fn select_due(&self, view: &View<'_>, candidate: &Candidate, selection: &mut Selection) {
        let Candidate { queue_id, offset, message_group_hash, .. } = *candidate;
        if !self.may_go_again(view.request, candidate)
            || !view.is_its_turn(selection, candidate)
            || selection.entries.contains_key(&(queue_id, offset))
        {
            return;
        }
        let Some(entry) = view.request.known.entry(&mut selection.unread, candidate) else {
            return;
        };
        let Some(entry) = entry else {
            // Compaction replaced the message.
            selection.queue(queue_id).dropped.push(offset);
            return;
        };
        match view.wanted(selection, (queue_id, offset), &entry) {
            Some(Wanted::Here) => {
                selection.add_again(queue_id, offset, entry);
                self.select_followers(view, queue_id, offset, message_group_hash, selection);
            }
            // The message was delivered with a filter that no longer exists.
            Some(Wanted::Nowhere) => selection.queue(queue_id).dropped.push(offset),
            Some(Wanted::Elsewhere) | None => (),
        }
    }

    /// Returns whether a previously delivered message may be redelivered now.
    fn may_go_again(&self, request: &Request<'_>, candidate: &Candidate) -> bool {
        candidate.status == Status::CameBack && !self.is_reserved(request, candidate)
    }

    fn is_reserved(&self, request: &Request<'_>, candidate: &Candidate) -> bool {
        self.again.contains(&candidate.position()) || self.is_busy(request, candidate.queue_id)
    }

    /// Selects the eligible messages that follow a selected message in its message group.
    fn select_followers(
        &self,
        view: &View<'_>,
        queue_id: u32,
        offset: u64,
        message_group_hash: u64,
        selection: &mut Selection,
    ) {
        let View { state, request, .. } = *view;
        if message_group_hash == 0 || request.one_per_message_group || selection.is_full(request) {
            return;
        }
        let position = (queue_id, offset);
        let Some((followers, has_behind)) = state.followers(position, message_group_hash) else {
            return;
        };
        let behind = match has_behind {
            true => request.known.held_behind(&mut selection.unread, position, message_group_hash),
            false => Some(&[][..]),
        };
        if behind.is_none_or(|behind| !behind.is_empty()) {
            // Some deferred messages may remain, and new messages of this message group must not
            // overtake them.
            selection.blocked.insert((queue_id, message_group_hash));
        }
        let followers = followers.iter().chain(behind.into_iter().flatten()).take(request.count);
        let mut is_known = true;
        for candidate in state.candidates(followers.map(|offset| (queue_id, *offset))) {
            let was_out = matches!(candidate.status, Status::Out | Status::CameBack);
            if (was_out && !self.may_go_again(request, &candidate)) || selection.is_full(request) {
                break;
            }
            let entry = request.known.entry(&mut selection.unread, &candidate);
            is_known &= entry.is_some();
            if !is_known {
                // Keep recording cache misses, so that all entries are read in one batch.
                continue;
            }
            let Some(entry) = entry.flatten() else { break };
            match view.wanted(selection, candidate.position(), &entry) {
                Some(Wanted::Here) => selection.add_again(queue_id, candidate.offset, entry),
                _ => break,
            }
        }
    }

    /// Selects deferred messages in the order in which they became ready. Messages that match only
    /// other filters are scanned just once, because there may be many.
    fn select_ready(&self, view: &View<'_>, selection: &mut Selection) {
        let from = self.ready_from(view.request.filter);
        let (mut next, mut only_others) = (from, true);
        let ready = view.state.ready(from, SCANNED_MAX + 1);
        let candidates = view.state.candidates(ready.iter().map(|(_, position)| *position));
        for (at, candidate) in candidates.enumerate() {
            let (turn, (queue_id, offset)) = ready[at];
            if selection.is_enough(view.request) || at >= SCANNED_MAX {
                selection.more = true;
                selection.unseen |= next > from;
                break;
            }
            if candidate.status == Status::None {
                // An offset reset left this stale entry in the ready list, possibly with many
                // others.
                if only_others {
                    next = turn + 1;
                }
                continue;
            }
            let reserved = self.is_reserved(view.request, &candidate);
            // With a single filter, the request that reserved the message will take it.
            let entry = match reserved && view.others.is_empty() {
                true => None,
                false => view.request.known.entry(&mut selection.unread, &candidate),
            };
            let Some(entry) = entry else {
                only_others = false;
                continue;
            };
            let Some(entry) = entry else {
                if !reserved {
                    // Compaction replaced the message.
                    selection.queue(queue_id).dropped.push(offset);
                }
                only_others = false;
                continue;
            };
            let wanted = view.wanted(selection, (queue_id, offset), &entry);
            only_others &= wanted == Some(Wanted::Elsewhere);
            if only_others {
                next = turn + 1;
            }
            match wanted {
                Some(Wanted::Here)
                    if !reserved && !selection.entries.contains_key(&(queue_id, offset)) =>
                {
                    let message_group_hash =
                        if view.request.fifo { entry.message_group_hash } else { 0 };
                    selection.add_again(queue_id, offset, entry);
                    self.select_followers(view, queue_id, offset, message_group_hash, selection);
                }
                // The message was deferred for a filter that no longer exists.
                Some(Wanted::Nowhere) if !reserved => {
                    selection.queue(queue_id).dropped.push(offset);
                }
                _ => (),
            }
        }
        selection.ready_from = Some(next);
    }

    fn select_new(&self, view: &View<'_>, selection: &mut Selection) {
        let queues = &view.cursors.queues;
        let mut scanned = 0;
        for queue_id in self.queues(queues.len(), view.request) {
            let own = &self.queues[queue_id];
            let may_go = !own.stale && !self.is_busy(view.request, queue_id as u32);
            if !may_go || own.next >= queues[queue_id].max {
                continue;
            }
            if selection.is_full(view.request) || scanned >= SCANNED_MAX {
                selection.more = true;
                break;
            }
            self.select_new_of(view, queue_id, &mut scanned, selection);
        }
    }

    fn select_new_of(
        &self,
        view: &View<'_>,
        queue_id: usize,
        scanned: &mut usize,
        selection: &mut Selection,
    ) {
        let request = view.request;
        let queue = view.cursors.queues[queue_id];
        let (from, max) = (self.queues[queue_id].next, queue.max);
        let id = queue_id as u32;
        let room = |it: &Progress| Room::of(it, from, request.now_ms, request.filter_hash);
        let mut room = view.state.of_queue(id, room).unwrap_or_default();
        if room.is_full() {
            metrics::counter!("raftmq_inflight_limit_reached_total").increment(1);
            return;
        }
        // Set at the first message that awaits filter evaluation. Later messages cannot be selected
        // before it, so they are only queued for evaluation.
        let mut is_waiting = false;
        let mut part =
            wire::QueueCheckout { queue_id: id, from_offset: from, ..Default::default() };
        // Advance to the end unless the loop stops early. Offsets without a candidate were removed
        // from the queue.
        part.next_offset = max;
        // Read-ahead entries may be stale in a queue whose messages can be replaced or removed.
        let ahead = self.ahead.get(&id).filter(|_| queue.is_whole);
        let read = request.known.read_entries(id, from, ahead.map(|(ahead, _)| ahead));
        for candidate in new_candidates(view.state, id, from..max, read) {
            let Candidate { offset, entry, .. } = candidate;
            let is_enough = selection.is_full(request) || *scanned >= SCANNED_MAX || room.is_full();
            let Some(entry) = entry else {
                if !is_waiting {
                    part.next_offset = offset;
                }
                if !is_enough && !selection.is_full_of_unjudged(request) {
                    let last_count = read.map_or(0, NewEntries::count);
                    selection.unread.push(Unread::New(id, from..max, last_count));
                }
                break;
            };
            *scanned += 1;
            let wanted = match is_waiting || !is_enough {
                true => view.wanted(selection, (id, offset), &entry),
                false => None,
            };
            if is_waiting {
                if is_enough || selection.is_full_of_unjudged(request) {
                    break;
                }
                continue;
            }
            let Some(wanted) = wanted else {
                part.next_offset = offset;
                if is_enough {
                    break;
                }
                is_waiting = true;
                continue;
            };
            if wanted == Wanted::Nowhere {
                continue;
            }
            let message_group_hash = if request.fifo { entry.message_group_hash } else { 0 };
            let its_turn = !selection.blocked.contains(&(id, message_group_hash))
                && view.is_its_turn(selection, &candidate);
            if its_turn && wanted == Wanted::Here {
                room.handed_out += 1;
                room.own += 1;
                part.taken.push(offset);
                if request.fifo {
                    part.taken_message_groups.push(message_group_hash);
                }
                selection.add(id, offset, entry);
                if request.one_per_message_group && message_group_hash != 0 {
                    selection.blocked.insert((id, message_group_hash));
                }
            } else {
                let is_first =
                    message_group_hash == 0 || selection.blocked.insert((id, message_group_hash));
                room.held_back += usize::from(is_first);
                part.held.push(offset);
                if request.fifo {
                    part.held_message_groups.push(message_group_hash);
                }
            }
        }
        selection.more |= part.next_offset < max;
        // Another member's filter may match the deferred messages.
        selection.more |= !part.held.is_empty() && !view.others.is_empty();
        if part.next_offset > from {
            let queue = selection.queue(id);
            *queue = wire::QueueCheckout {
                again: std::mem::take(&mut queue.again),
                dropped: std::mem::take(&mut queue.dropped),
                ..part
            };
        }
    }
}

/// Selects the messages of an earlier request with the same attempt id, whose response was lost.
fn select_reread(view: &View<'_>, positions: Vec<(u32, u64)>, selection: &mut Selection) {
    for candidate in
        view.state.candidates(positions).filter(|candidate| candidate.status != Status::None)
    {
        // Look up every entry, even for blocked messages, so that all misses are read in one batch.
        let entry = view.request.known.entry(&mut selection.unread, &candidate);
        if let Some(entry) = entry.flatten().filter(|_| view.is_its_turn(selection, &candidate)) {
            selection.add_reread(candidate.queue_id, candidate.offset, entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Consumptions;

    const IDS: (u32, u32) = (1, 2);

    #[test]
    fn what_comes_back_all_the_time_does_not_hold_up_new_messages() {
        let mut cursors = Cursors { queues: vec![Default::default()], ..Cursors::default() };
        let checkout = |moved_ids| Reservation {
            queue_ids: vec![0],
            moved_ids,
            again: Vec::new(),
            attempt_hash: 0,
        };
        let (new, again) = (checkout(vec![0]), checkout(Vec::new()));
        let mut reservations = Reservations::default();
        reservations.settle(&cursors);
        reservations.begin(&new);
        reservations.begin(&again);
        cursors.queues[0].next_offset = 5;
        reservations.end(&new, false);
        assert!(reservations.queues[0].stale);
        reservations.settle(&cursors);
        assert_eq!((reservations.queues[0].next, reservations.queues[0].stale), (5, false));
        reservations.end(&again, false);
        assert!(!reservations.queues[0].stale, "a redelivery does not advance the cursor");
    }

    /// Adds `INFLIGHT_MAX` in-flight deliveries with this filter to queue 0.
    fn hand_out(all: &mut Consumptions, from: u64, visible_at_ms: u64, filter_hash: u64) {
        let attempt = 1;
        let record =
            wire::InflightRecord { attempt, visible_at_ms, filter_hash, ..Default::default() };
        for offset in from..from + INFLIGHT_MAX as u64 {
            all.insert_delivery(IDS, 0, offset, record.clone().into());
        }
    }

    fn is_full(all: &Consumptions, now_ms: u64, filter_hash: u64) -> bool {
        Room::of(&all.get(&IDS).unwrap().queues[&0], 0, now_ms, filter_hash).is_full()
    }

    #[test]
    fn what_consumers_with_one_filter_have_leaves_room_for_others() {
        let mut all = Consumptions::default();
        all.get_or_insert(IDS);
        hand_out(&mut all, 0, 100, 7);
        assert_eq!([7, 8].map(|filter_hash| is_full(&all, 50, filter_hash)), [true, false]);
        assert!(!is_full(&all, 100, 7));
    }

    #[test]
    fn what_came_back_before_a_reset_makes_no_room() {
        let mut all = Consumptions::default();
        all.get_or_insert(IDS);
        hand_out(&mut all, 0, 10, 0);
        assert!(!is_full(&all, 50, 0));
        all.reset(IDS, 0, 0);
        hand_out(&mut all, INFLIGHT_MAX as u64, 100, 0);
        assert!(is_full(&all, 50, 0));
    }
}

//! Selecting messages for one receive, among those that came back, were held back, or are new.
//!
//! A message that the receiving member may not get yet is held back: an earlier message of its message
//! group is not consumed (FIFO groups), or only the filter of another member matches it.
//!
//! It works on copies, without the lock of the state, which may change meanwhile: `apply` checks every choice again.
//! Nothing is read here: what is not in memory is noted, and selected the next time. Reservations stay as they are until a
//! selection is used ([`Reservations::keep`]).
//!
//! Not here: lite topics, which are selected in `lite`; waiting, and what is under way (`lane`).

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

/// Index entries looked at in one choice. A filter that matches little gives way after this many.
pub(super) const SCANNED_MAX: usize = 2048;
/// Messages of one queue that may be with consumers of one group that have the same filter.
pub(crate) const INFLIGHT_MAX: usize = 20_000;
/// The same for all filters, with messages whose time ran out and that nobody came for yet. Each costs about 300 bytes in
/// memory on every node.
const HANDED_OUT_MAX: usize = 100_000;
/// Messages of one queue that may be held back for one consumer group; of each message group only the first one counts.
/// Each costs about 100 bytes in memory on every node.
const HELD_BACK_MAX: usize = 500_000;
/// Bytes of messages after which an answer takes no more. Clients buffer a whole answer, and some
/// take little more than 4 MiB.
const ANSWER_BYTES_MAX: u64 = 2 << 20;
/// Deliveries that came back looked at in one choice.
const DUE_SCANNED_MAX: usize = 512;
/// Pause between two passes over all of them, in which one choice follows the other at once. Most may be for other filters,
/// or wait for an earlier message of their message group. The pause grows with the number of choices in the pass.
const DUE_PAUSE_MIN_MS: u64 = 1_000;
const DUE_PAUSE_MAX_MS: u64 = 5_000;
const DUE_PAUSE_PER_CHOICE_MS: u64 = 10;

/// Index entries by queue id and offset.
pub(crate) type IndexEntries = HashMap<(u32, u64), IndexEntry>;

/// What a receive asks for.
pub(crate) struct Request<'a> {
    pub(crate) ids: (u32, u32),
    pub(crate) filter: &'a Filter,
    /// As the group writes it down.
    pub(crate) filter_hash: u64,
    pub(crate) count: usize,
    pub(crate) now_ms: u64,
    pub(crate) visible_at_ms: u64,
    pub(crate) client_id: &'a str,
    /// The broker keeps the messages invisible while the client lives.
    pub(crate) renew: bool,
    pub(crate) max_attempts: u32,
    /// Messages of one message group go out one after the other.
    pub(crate) fifo: bool,
    /// 0 without an attempt id.
    pub(crate) attempt_hash: u64,
    /// Queues with a higher number go first.
    pub(crate) by_priority: bool,
    /// An answer has messages of one lite topic.
    pub(crate) one_lite_topic: bool,
    /// An answer has one message of each message group.
    pub(crate) one_per_message_group: bool,
    /// What filters that look at properties say.
    pub(crate) judged: &'a Judged,
    /// What was read for it.
    pub(crate) known: &'a Known,
}

impl Request<'_> {
    /// What it may receive.
    pub(super) fn receivable<'a>(&self, state: &'a SharedState) -> Receivable<'a> {
        let Self { ids, now_ms, max_attempts, count, fifo, .. } = *self;
        Receivable { state, ids, now_ms, max_attempts, count, fifo }
    }
}

/// What a choice looks at.
pub(super) struct View<'a> {
    pub(super) state: Receivable<'a>,
    pub(super) cursors: &'a Cursors,
    pub(super) request: &'a Request<'a>,
    pub(super) others: &'a [Filter],
}

/// What has been chosen in a queue and not yet decided.
#[derive(Clone, Default)]
pub(super) struct Reserved {
    /// Next offset to choose.
    next: u64,
    /// Checkouts under way.
    under_way: usize,
    /// Those of them that move the cursor.
    moving: usize,
    /// An outcome did not match: begin again when none of these is under way.
    stale: bool,
}

/// What one checkout has reserved until its outcome is known.
pub(super) struct Reservation {
    pub(super) queue_ids: Vec<u32>,
    /// Those of them in which it moves the cursor.
    pub(super) moved_ids: Vec<u32>,
    /// See [`Reservations::again`].
    pub(super) again: Vec<(u32, u64)>,
    /// Of its attempt id, 0 without one.
    pub(super) attempt_hash: u64,
}

/// What has been chosen and not yet decided.
#[derive(Default)]
pub(super) struct Reservations {
    /// By queue id.
    pub(super) queues: Vec<Reserved>,
    /// Index entries of new messages that were read ahead, by queue id, with the room that they take.
    pub(super) ahead: BTreeMap<u32, (NewEntries, OwnedSemaphorePermit)>,
    /// Messages chosen for redelivery: (queue id, offset).
    pub(super) again: HashSet<(u32, u64)>,
    /// Hashes of the attempt ids of checkouts under way.
    pub(super) attempts: Vec<u64>,
    /// Which queue to look at first, so that none is favoured.
    pub(super) first_queue: usize,
    /// Up to which turn each filter wants nothing of what was held back, as of this change of the subscriptions.
    pub(super) ready_from: Vec<(Filter, u64)>,
    pub(super) ready_as_of: u64,
    /// Choices since the last pass over what came back has ended.
    pass_choices: u64,
    /// Where to look first among what came back, so that nothing is favoured.
    pub(super) first_due: (u64, u32, u64),
    /// When the next pass over all of it may begin.
    next_pass_ms: u64,
    /// The reset of the cursors that `queues` know of.
    pub(super) reset_at: u64,
}

impl View<'_> {
    /// `None`: the message has to be judged first, and is noted for that.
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
        // What another member asks of properties changes nothing where tags say enough.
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

    /// Whether everything before it in its message group is consumed or selected. The previous one was selected only if it
    /// was its turn.
    fn is_its_turn(&self, selection: &Selection, candidate: &Candidate) -> bool {
        let together = !self.request.one_per_message_group;
        let is_selected = |offset| selection.entries.contains_key(&(candidate.queue_id, offset));
        let previous = candidate.previous.filter(|_| self.request.fifo);
        previous.is_none_or(|previous| together && is_selected(previous))
    }
}

/// How many messages of a queue are with a group, and held back for it.
#[derive(Default)]
struct Room {
    handed_out: usize,
    held_back: usize,
    /// Of those handed out, how many went to consumers with the same filter.
    own: usize,
    /// Of these, how many came back and wait for somebody who wants them; counted as far as it matters.
    came_back: usize,
}

impl Room {
    /// With what is reserved up to `next` (exclusive).
    fn of(progress: &Progress, next: u64, now_ms: u64, filter_hash: u64) -> Self {
        let reserved = next.saturating_sub(progress.next_offset) as usize;
        let handed_out = progress.inflight.len() - progress.held_back_count + reserved;
        let out_until = progress.out_until.get(&filter_hash);
        let own = out_until.map_or(0, BTreeSet::len) + reserved;
        // Count only as many as matter: there are many, and receives keep coming up empty while there is no room.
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

/// What one choice has gathered.
#[derive(Default)]
pub(super) struct Selection {
    pub(super) queues: HashMap<u32, wire::QueueCheckout>,
    pub(super) entries: IndexEntries,
    /// Message groups of which something was passed over: (queue id, hash).
    blocked: HashSet<(u32, u64)>,
    bytes: u64,
    pub(super) more: bool,
    /// Of what came back or was held back not all was looked at, and the next look gets further.
    pub(super) unseen: bool,
    pub(super) unjudged: Vec<((u32, u64), IndexEntry)>,
    unjudged_bytes: u64,
    pub(super) unread: Vec<Unread>,
    /// See [`Reservations::first_due`], and [`Reservations::ready_from`] for the own filter.
    first_due: Option<(u64, u32, u64)>,
    ready_from: Option<u64>,
}

impl Selection {
    /// Whether another message would be more than was asked for, or than an answer should hold.
    pub(super) fn is_full(&self, request: &Request<'_>) -> bool {
        self.entries.len() >= request.count || self.bytes >= ANSWER_BYTES_MAX
    }

    /// Whether no more messages should be noted for judging. Each is read for that: at first no more than were asked for,
    /// and then each time as many as before.
    fn is_full_of_unjudged(&self, request: &Request<'_>) -> bool {
        let count = request.judged.wanted.len().max(request.count).min(JUDGED_MAX);
        self.unjudged.len() >= count || self.unjudged_bytes >= JUDGED_BYTES_MAX
    }

    /// Whether to look no further: no more is to be noted for reading than was asked for, and then as much as before.
    fn is_enough(&self, request: &Request<'_>) -> bool {
        self.is_full(request)
            || self.is_full_of_unjudged(request)
            || self.unread.len() > request.count.max(request.known.count())
    }

    /// Whether something has to be read first. It comes before what was selected after it: newer messages, which are in
    /// memory, would otherwise hold it up for as long as there are enough of them.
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
    /// Begins at the replicated cursor of each queue, unless something is under way that moves it: only then are
    /// reservations ahead of it. What comes back may be under way all the time.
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
            // What others wanted may be wanted by nobody now.
            self.ready_as_of = cursors.subscriptions_at;
            self.ready_from.clear();
        }
    }

    /// Whether nothing may be chosen in a queue: in a FIFO group what is under way may block whatever is chosen now. The
    /// same applies to a queue that was added since the choice began.
    fn is_busy(&self, request: &Request<'_>, queue_id: u32) -> bool {
        self.queues.get(queue_id as usize).is_none_or(|it| request.fifo && it.under_way > 0)
    }

    /// Selects messages for one receive.
    pub(super) fn select(&self, view: &View<'_>) -> Selection {
        let (mut selection, request) = (Selection::default(), view.request);
        let before = view.state.of_attempt(request.attempt_hash);
        // The same attempt asked before, and what it got is not known yet, or not all of it may be chosen.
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

    /// Makes the next selection resume after this one.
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

    /// A checkout is under way.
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

    /// Its outcome is known, and may not match what was chosen.
    pub(super) fn end(&mut self, checkout: &Reservation, matched: bool) {
        for position in &checkout.again {
            self.again.remove(position);
        }
        // An attempt has one checkout under way.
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

    /// The turn before which the filter wants nothing of what was held back.
    fn ready_from(&self, filter: &Filter) -> u64 {
        self.ready_from.iter().find(|(known, _)| known == filter).map_or(0, |(_, turn)| *turn)
    }

    /// The queues of a topic that has `count` of them, in the order in which they are looked at.
    fn queues(&self, count: usize, request: &Request<'_>) -> impl Iterator<Item = usize> + use<> {
        let (first, by_priority) = (self.first_queue, request.by_priority);
        (0..count).map(move |step| match by_priority {
            true => count - 1 - step,
            false => (first + step) % count,
        })
    }

    /// Selects messages that were handed out and came back. Those that went out with the same filter come first: there may be
    /// very many that only consumers with other filters want.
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

    /// Selects a message whose time ran out, if it may go.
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
            // In a compacted topic it was replaced.
            selection.queue(queue_id).dropped.push(offset);
            return;
        };
        match view.wanted(selection, (queue_id, offset), &entry) {
            Some(Wanted::Here) => {
                selection.add_again(queue_id, offset, entry);
                self.select_followers(view, queue_id, offset, message_group_hash, selection);
            }
            // It went to a member with a filter that is gone.
            Some(Wanted::Nowhere) => selection.queue(queue_id).dropped.push(offset),
            Some(Wanted::Elsewhere) | None => (),
        }
    }

    /// Whether a message that was handed out before may be handed out now.
    fn may_go_again(&self, request: &Request<'_>, candidate: &Candidate) -> bool {
        candidate.status == Status::CameBack && !self.is_reserved(request, candidate)
    }

    fn is_reserved(&self, request: &Request<'_>, candidate: &Candidate) -> bool {
        self.again.contains(&candidate.position()) || self.is_busy(request, candidate.queue_id)
    }

    /// What comes after a picked message in its message group, as far as it may go now.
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
            // Some may have to stay behind: nothing new of this message group may overtake them.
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
                // The others are read with it.
                continue;
            }
            let Some(entry) = entry.flatten() else { break };
            match view.wanted(selection, candidate.position(), &entry) {
                Some(Wanted::Here) => selection.add_again(queue_id, candidate.offset, entry),
                _ => break,
            }
        }
    }

    /// What was held back and may go now, in the order in which it became ready. What only others want is passed over
    /// once, since there may be very much of it.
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
                // It is stale: a reset left it in the index, perhaps with very many others.
                if only_others {
                    next = turn + 1;
                }
                continue;
            }
            let reserved = self.is_reserved(view.request, &candidate);
            // With one filter whoever reserved it wants it.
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
                    // In a compacted topic it was replaced.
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
                // It was held back for a filter that is gone.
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
        // Messages that follow are only noted: they cannot be chosen before this one is judged.
        let mut is_waiting = false;
        let mut part =
            wire::QueueCheckout { queue_id: id, from_offset: from, ..Default::default() };
        // Without one, all up to the end were taken out.
        part.next_offset = max;
        // In other queues messages may have been replaced or taken out since.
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
        // Somebody else may want what was held back.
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

/// What went to the same attempt before, whose answer got lost.
fn select_reread(view: &View<'_>, positions: Vec<(u32, u64)>, selection: &mut Selection) {
    for candidate in
        view.state.candidates(positions).filter(|candidate| candidate.status != Status::None)
    {
        // All of them are read at once, also those whose turn has not come.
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
        assert!(!reservations.queues[0].stale, "it moved no cursor");
    }

    /// Hands out as many messages of queue 0 as may be with consumers that have this filter.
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

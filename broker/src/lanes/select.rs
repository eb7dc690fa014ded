//! Selecting messages for one receive, among those that came back, were held back, or are new.
//!
//! A message that the receiving member may not get yet is held back: an earlier message of its message
//! group is not consumed (FIFO groups), or only the filter of another member matches it.
//!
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
use super::known::IndexView;
use super::known::Known;
use super::known::NewEntries;
use super::known::Unread;
use crate::state;
use crate::state::Delivery;
use crate::state::IndexEntry;
use crate::state::Queue;
use crate::state::Topic;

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

/// What a choice looks at.
pub(super) struct View<'a> {
    pub(super) index: IndexView<'a>,
    pub(super) consumption: &'a state::Consumption,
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
    /// Where to look first among what came back, so that nothing is favoured.
    pub(super) first_due: (u64, u32, u64),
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

    /// Whether everything before it in its message group is consumed or in the pick.
    fn is_its_turn(
        &self,
        selection: &Selection,
        queue_id: u32,
        offset: u64,
        message_group_hash: u64,
    ) -> bool {
        if !self.request.fifo || message_group_hash == 0 {
            return true;
        }
        let progress = self.consumption.progress(queue_id);
        progress.is_none_or(|progress| {
            let mut before = progress.before_in_message_group(message_group_hash, offset);
            let together = !self.request.one_per_message_group;
            before.all(|before| together && selection.entries.contains_key(&(queue_id, before)))
        })
    }
}

/// How many messages of a queue are with a group, and held back for it.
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
    fn of(
        consumption: &state::Consumption,
        queue_id: u32,
        next: u64,
        now_ms: u64,
        filter_hash: u64,
    ) -> Self {
        let Some(progress) = consumption.progress(queue_id) else {
            return Self { handed_out: 0, held_back: 0, own: 0, came_back: 0 };
        };
        let reserved = next.saturating_sub(progress.next_offset) as usize;
        let handed_out = progress.inflight.len() - progress.held_back_count + reserved;
        let out_until = progress.out_until.get(&filter_hash);
        let own = out_until.map_or(0, BTreeSet::len) + reserved;
        // No more than make a difference: there are many, and receives come in vain while there is no room.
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
    /// Of what was held back not all was looked at, and the next look gets further.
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

/// Where a group goes on in a queue.
fn cursor(consumption: &state::Consumption, queue_id: u32, queue: &Queue) -> u64 {
    consumption.queues.get(&queue_id).map_or(queue.min, |progress| progress.next_offset)
}

/// Whether the time of a delivery has run out, and another one is to follow.
pub(super) fn came_back(request: &Request<'_>, record: &wire::InflightRecord) -> bool {
    // Only `upkeep` knows whether an owner has gone: while this node stood still or was down, nobody could renew.
    record.visible_at_ms <= request.now_ms
        && !state::is_exhausted(record, request.max_attempts)
        && !state::is_owned(record)
}

impl Reservations {
    /// Begins at the replicated cursor of each queue, unless something is under way that moves it: only then are
    /// reservations ahead of it. What comes back may be under way all the time.
    pub(super) fn settle(&mut self, topic: &Topic, consumption: &state::Consumption) {
        let is_reset =
            std::mem::replace(&mut self.reset_at, consumption.reset_at) != consumption.reset_at;
        self.queues.resize(topic.queues.len(), Reserved::default());
        for ((id, queue), own) in (0..).zip(&topic.queues).zip(&mut self.queues) {
            own.stale |= is_reset;
            if own.moving == 0 {
                (own.next, own.stale) = (cursor(consumption, id, queue), false);
            }
        }
        if self.ready_as_of != consumption.subscriptions_at {
            // What others wanted may be wanted by nobody now.
            self.ready_as_of = consumption.subscriptions_at;
            self.ready_from.clear();
        }
    }

    /// Whether nothing may be chosen in a queue: in a FIFO group what is under way may hold up whatever is chosen now.
    fn is_busy(&self, request: &Request<'_>, queue_id: u32) -> bool {
        request.fifo && self.queues.get(queue_id as usize).is_some_and(|it| it.under_way > 0)
    }

    /// Whether the same attempt asked before, and what it got is not known yet, or not all of it may be chosen.
    fn is_attempt_busy(&self, view: &View<'_>) -> bool {
        let hash = view.request.attempt_hash;
        let mut positions = view.consumption.attempts.get(&hash).into_iter().flatten();
        self.attempts.contains(&hash)
            || positions.any(|(queue_id, _)| self.is_busy(view.request, *queue_id))
    }

    /// Selects messages for one receive.
    pub(super) fn select(&self, view: &View<'_>) -> Selection {
        let mut selection = Selection::default();
        if self.is_attempt_busy(view) {
            return selection;
        }
        self.select_reread(view, &mut selection);
        if selection.queues.is_empty() && selection.unread.is_empty() {
            self.select_again(view, &mut selection);
            self.select_ready(view, &mut selection);
            self.select_new(view, &mut selection);
        }
        selection
    }

    /// Goes on after what was selected the next time.
    pub(super) fn keep(&mut self, selection: &Selection, own: &Filter) {
        let queues = selection.queues.values();
        for queue in queues.filter(|queue| queue.next_offset > queue.from_offset) {
            self.queues[queue.queue_id as usize].next = queue.next_offset;
        }
        self.first_queue = (self.first_queue + 1) % self.queues.len().max(1);
        self.first_due = selection.first_due.unwrap_or(self.first_due);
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

    /// What came back, from where the last choice stopped.
    fn due<'a>(
        &self,
        consumption: &'a state::Consumption,
        request: &Request<'_>,
    ) -> impl Iterator<Item = (u64, u32, u64)> + use<'a> {
        let now = (request.now_ms + 1, 0, 0);
        let first = self.first_due.min(now);
        let after = consumption.free(..request.max_attempts, first..now);
        after.chain(consumption.free(..request.max_attempts, (0, 0, 0)..first))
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

    /// What went to the same attempt before, whose answer got lost.
    fn select_reread(&self, view: &View<'_>, selection: &mut Selection) {
        let positions = view.consumption.attempts.get(&view.request.attempt_hash);
        for (queue_id, offset) in positions.into_iter().flatten() {
            let Some(delivery) = view.consumption.delivery(*queue_id, *offset) else { continue };
            // All of them are read at once, also those whose turn has not come.
            let entry = view.index.entry(&mut selection.unread, *queue_id, *offset);
            let its_turn =
                view.is_its_turn(selection, *queue_id, *offset, delivery.message_group_hash());
            if let Some(entry) = entry.flatten().filter(|_| its_turn) {
                selection.add_reread(*queue_id, *offset, entry);
            }
        }
    }

    /// Selects messages that were handed out and came back. Those that went out with the same filter come first: there may be
    /// very many that only consumers with other filters want.
    fn select_again(&self, view: &View<'_>, selection: &mut Selection) {
        let (consumption, request) = (view.consumption, view.request);
        let mut own = HashSet::new();
        if !view.others.is_empty() {
            for position in self.own_due(view).take(DUE_SCANNED_MAX) {
                if selection.is_full(request) || selection.is_full_of_unjudged(request) {
                    break;
                }
                own.insert(position);
                self.select_due(view, position, selection);
            }
        }
        for (at, due) in self.due(consumption, request).enumerate() {
            let (_, queue_id, offset) = due;
            if selection.is_full(request)
                || at >= DUE_SCANNED_MAX
                || selection.is_full_of_unjudged(request)
            {
                selection.more = true;
                selection.first_due = Some(due);
                break;
            }
            if !own.contains(&(queue_id, offset)) {
                self.select_due(view, (queue_id, offset), selection);
            }
        }
    }

    /// Messages that went out with the filter of this receive and came back, by queue.
    fn own_due<'a>(&self, view: &View<'a>) -> impl Iterator<Item = (u32, u64)> + use<'a> {
        let (consumption, filter_hash) = (view.consumption, view.request.filter_hash);
        let now = (view.request.now_ms + 1, 0);
        let queues = self.queues(view.index.topic.queues.len(), view.request);
        queues.flat_map(move |queue_id| {
            let queue_id = queue_id as u32;
            let progress = consumption.progress(queue_id);
            let own = progress.and_then(|it| it.out_until.get(&filter_hash));
            let past = own.into_iter().flat_map(move |it| it.range(..now));
            past.map(move |(_, offset)| (queue_id, *offset))
        })
    }

    /// Selects a message whose time ran out, if it may go.
    fn select_due(
        &self,
        view: &View<'_>,
        (queue_id, offset): (u32, u64),
        selection: &mut Selection,
    ) {
        let delivery = view.consumption.delivery(queue_id, offset);
        let Some(record) = delivery.and_then(Delivery::out) else { return };
        if !self.may_go_again(view.request, queue_id, offset, record)
            || !view.is_its_turn(selection, queue_id, offset, record.group_hash)
            || selection.entries.contains_key(&(queue_id, offset))
        {
            return;
        }
        let Some(entry) = view.index.entry(&mut selection.unread, queue_id, offset) else { return };
        let Some(entry) = entry else {
            // In a compacted topic it was replaced.
            selection.queue(queue_id).dropped.push(offset);
            return;
        };
        match view.wanted(selection, (queue_id, offset), &entry) {
            Some(Wanted::Here) => {
                selection.add_again(queue_id, offset, entry);
                self.select_followers(view, queue_id, offset, record.group_hash, selection);
            }
            // It went to a member with a filter that is gone.
            Some(Wanted::Nowhere) => selection.queue(queue_id).dropped.push(offset),
            Some(Wanted::Elsewhere) | None => (),
        }
    }

    /// Whether a message that was handed out before may be handed out now.
    fn may_go_again(
        &self,
        request: &Request<'_>,
        queue_id: u32,
        offset: u64,
        record: &wire::InflightRecord,
    ) -> bool {
        came_back(request, record) && !self.is_reserved(request, queue_id, offset)
    }

    fn is_reserved(&self, request: &Request<'_>, queue_id: u32, offset: u64) -> bool {
        self.again.contains(&(queue_id, offset)) || self.is_busy(request, queue_id)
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
        let Some(progress) = view.consumption.progress(queue_id) else { return };
        let Some(offsets) = progress.message_groups.get(&message_group_hash) else { return };
        if view.request.one_per_message_group || selection.is_full(view.request) {
            return;
        }
        let behind = match progress.behind_count {
            0 => Some(&[][..]),
            _ => view.index.held_behind(
                &mut selection.unread,
                (queue_id, offset),
                message_group_hash,
            ),
        };
        if behind.is_none_or(|behind| !behind.is_empty()) {
            // Some may have to stay behind: nothing new of this message group may overtake them.
            selection.blocked.insert((queue_id, message_group_hash));
        }
        let behind = behind.into_iter().flatten();
        let followers = offsets.range(offset + 1..).chain(behind).copied();
        let mut is_known = true;
        for follower in followers.take(view.request.count) {
            let record = progress.inflight.get(&follower).and_then(Delivery::out);
            let may_go = |record| self.may_go_again(view.request, queue_id, follower, record);
            if !record.is_none_or(may_go) || selection.is_full(view.request) {
                break;
            }
            let entry = view.index.entry(&mut selection.unread, queue_id, follower);
            is_known &= entry.is_some();
            if !is_known {
                // The others are read with it.
                continue;
            }
            let Some(entry) = entry.flatten() else { break };
            match view.wanted(selection, (queue_id, follower), &entry) {
                Some(Wanted::Here) => selection.add_again(queue_id, follower, entry),
                _ => break,
            }
        }
    }

    /// What was held back and may go now, in the order in which it became ready. What only others want is passed over
    /// once, since there may be very much of it.
    fn select_ready(&self, view: &View<'_>, selection: &mut Selection) {
        let consumption = view.consumption;
        let from = self.ready_from(view.request.filter);
        let (mut next, mut only_others) = (from, true);
        for (at, (turn, (queue_id, offset))) in consumption.ready.since(from).enumerate() {
            if selection.is_full(view.request)
                || at >= SCANNED_MAX
                || selection.is_full_of_unjudged(view.request)
            {
                selection.more = true;
                selection.unseen = next > from;
                break;
            }
            if consumption.delivery(queue_id, offset).is_none() {
                // It is stale: a reset left it in the index, perhaps with very many others.
                if only_others {
                    next = turn + 1;
                }
                continue;
            }
            let reserved = self.is_reserved(view.request, queue_id, offset);
            // With one filter whoever reserved it wants it.
            let entry = match reserved && view.others.is_empty() {
                true => None,
                false => view.index.entry(&mut selection.unread, queue_id, offset),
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
        let queues = &view.index.topic.queues;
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
        let (from, max) = (self.queues[queue_id].next, view.index.topic.queues[queue_id].max);
        let id = queue_id as u32;
        let mut room = Room::of(view.consumption, id, from, request.now_ms, request.filter_hash);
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
        let read = view.index.read_entries(id, from, self.ahead.get(&id).map(|(ahead, _)| ahead));
        for (offset, entry) in view.index.new_entries(id, from..max, read) {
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
                && view.is_its_turn(selection, id, offset, message_group_hash);
            if its_turn && wanted == Wanted::Here {
                room.handed_out += 1;
                room.own += 1;
                part.taken.push(offset);
                if request.fifo {
                    part.taken_groups.push(message_group_hash);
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
                    part.held_groups.push(message_group_hash);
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::Consumptions;

    const IDS: (u32, u32) = (1, 2);

    #[test]
    fn what_comes_back_all_the_time_does_not_hold_up_new_messages() {
        let record = wire::TopicRecord::default().into();
        let (queues, lite) = (vec![Queue::default()], state::LiteTopics::default());
        let topic = Topic { record, queues, lite, moved_to: 0 };
        let mut consumption = state::Consumption::default();
        let checkout = |moved_ids| Reservation {
            queue_ids: vec![0],
            moved_ids,
            again: Vec::new(),
            attempt_hash: 0,
        };
        let (new, again) = (checkout(vec![0]), checkout(Vec::new()));
        let mut reservations = Reservations::default();
        reservations.settle(&topic, &consumption);
        reservations.begin(&new);
        reservations.begin(&again);
        consumption.queue(0).next_offset = 5;
        reservations.end(&new, false);
        assert!(reservations.queues[0].stale);
        reservations.settle(&topic, &consumption);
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
        Room::of(all.get(&IDS).unwrap(), 0, 0, now_ms, filter_hash).is_full()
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

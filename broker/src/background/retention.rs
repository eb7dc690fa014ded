//! Deletes old messages: by age and by size, whole segments at a time. When a disk is nearly full, what
//! every consumer group has consumed goes before its time.
//!
//! The leader decides up to which log index messages go and proposes it; every replica then drops the
//! index entries. The leader then marks the segments as expired in the manifest, and every node deletes
//! their files. A segment's age comes from the time in its last entry. A message's
//! age counts from when it came into its queue: a delayed one from its delivery, a dead letter from its
//! dead-lettering.
//!
//! Invariants: nothing goes that a consumer holds, or that still waits for its time or its transaction; a
//! reader that has opened a segment reads it to the end. What goes by age was also not held within one
//! retention.
//!
//! A topic may keep its messages for a shorter time: then its index entries go before their segments. With an object
//! store (`tiering`), what is too much for the disks goes there instead.
//!
//! What waits is carried to the tail of the log, since it may wait for years, and so are the messages of compacted
//! topics. For all else the segment waits, for one more retention at the most.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use raftmq_env::time;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::RecordPlace;
use raftmq_raft_store::manifest;
use raftmq_raft_store::manifest::SegmentRecord;
use raftmq_raft_store::state::StateStore;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::disk;
use super::tiering;
use crate::log::clock::now_ms;
use crate::node::Node;
use crate::state;
use crate::state::CommandReply;
use crate::state::Look;
use crate::state::Progress;
use crate::state::TrimWork;
use crate::state::command::CHANGES_MAX;
use crate::state::command::Carried;
use crate::state::command::Carry;
use crate::state::command::Command;

/// Records that one command carries, and their bytes: limits how long one entry blocks others.
const CARRY_MAX: usize = CHANGES_MAX;
const CARRY_BYTES_MAX: usize = 1 << 20;
/// Bytes that are carried before segments are deleted: until then they are twice on the disk.
const CARRY_ROUND_BYTES_MAX: u64 = 256 << 20;
/// Bytes that wait are counted again after this many times the time that it took.
const COUNTED_AGAIN_AFTER: u32 = 20;

/// Time between two rounds while a disk is nearly full.
const URGENT_INTERVAL: Duration = Duration::from_secs(1);

/// A message whose consumer failed is taken again within this time by a group that still has members.
const TAKEN_AGAIN_WITHIN: Duration = Duration::from_secs(30);

/// What trimming a queue counts for, besides the cursors in it: it is searched, and up to 64 keys are deleted.
const QUEUE_CHANGES: usize = 10;
/// Queues that one thread reads before a trim.
const READ_TOGETHER: usize = 8;
/// Trims of one round for topics that keep their messages for a shorter time.
const EXPIRING_TRIMS_MAX: usize = 1000;
/// Queues that are looked at while the state is locked.
const LOOKED_AT_MAX: usize = 500;

/// Runs until `stop`.
pub(crate) async fn run(node: Node, stop: CancellationToken) {
    let (mut goes_on, mut waiting) = (false, Waiting::default());
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = next_round(&node, goes_on) => (),
        }
        let leads = node.leading_term().is_some();
        goes_on = leads && decide(&node, &mut waiting).await;
        if leads {
            expire_segments(&node).await;
        }
        if let Err(error) = node.raft.reclaim(disk::is_short(&node)).await {
            tracing::warn!(error, "retention could not delete old segments");
        }
        node.raft.note_trouble("tier_to", node.raft.tier_failure().unwrap_or_default());
    }
}

/// Waits for the next round: not long while a disk is nearly full.
pub(super) async fn next_round(node: &Node, goes_on: bool) {
    if goes_on && node.room.missing_bytes() == 0 {
        return;
    }
    let next = Instant::now() + node.config.retention_interval;
    while Instant::now() < next {
        tokio::time::sleep_until(next.min(Instant::now() + URGENT_INTERVAL)).await;
        if goes_on || node.room.missing_bytes() > 0 {
            return;
        }
    }
}

/// At the leader: proposes what goes, if anything does. Returns whether more can go as soon as that is deleted.
async fn decide(node: &Node, waiting: &mut Waiting) -> bool {
    let now_ms = now_ms();
    let is_bounded = !node.config.retention.is_zero();
    let expired_ms = match is_bounded {
        true => now_ms.saturating_sub(node.config.retention.as_millis() as u64),
        false => 0,
    };
    let known = *waiting;
    let Some((old, counted)) =
        node.reading(move |node| old(node, is_bounded.then_some(expired_ms), known)).await
    else {
        return false;
    };
    *waiting = counted;
    let Old { expired, before } = old;
    // For want of room, what nobody comes for again goes soon: a group that vanished would fill the disk.
    let abandoned_ms = now_ms.saturating_sub(TAKEN_AGAIN_WITHIN.as_millis() as u64);
    let held_since_ms = if before > expired { abandoned_ms.max(expired_ms) } else { expired_ms };
    let trim = |before_log_index, stored_before_ms| wire::Trim {
        before_log_index,
        stored_before_ms,
        held_since_ms,
    };
    let (mut before_log_index, mut goes_on) = (0, false);
    if before > 0 {
        goes_on = carry(node, 0..before, CARRY_ROUND_BYTES_MAX, true).await;
        let in_use = node.reading(move |node| oldest_in_use(node, before, held_since_ms)).await;
        before_log_index = in_use.unwrap_or(0);
    }
    if before_log_index > node.state.read().trimmed_before {
        tracing::info!(before_log_index, "retention deletes older messages");
        trim_queues(node, before_log_index, held_since_ms).await;
        // Without a bound, what is known of messages goes with them.
        let stored_before_ms = match is_bounded {
            true => expired_ms,
            false => node.raft.look_up(move |store| stored_by_ms(store, before_log_index)).await,
        };
        let trim = |step| {
            trim(step, if is_bounded || step == before_log_index { stored_before_ms } else { 0 })
        };
        trim_before(node, before_log_index, trim).await;
    }
    for _ in 0..EXPIRING_TRIMS_MAX {
        // Not what expires meanwhile: under steady load that would never end.
        let expired = node.reading(move |node| has_expired_queues(node, now_ms)).await;
        let expired = expired == Some(true);
        if !expired || node.proposer.propose(&Command::Trim(trim(0, expired_ms))).await.is_err() {
            break;
        }
    }
    goes_on
}

/// Proposes for a few queues at a time that everything goes that came into them before this log index. That leaves next to
/// nothing for [`trim_before`], which cannot divide what one entry stored to many queues.
async fn trim_queues(node: &Node, before_log_index: u64, held_since_ms: u64) {
    let mut last = (0, 0, 0);
    loop {
        let queues = next_queues(node, before_log_index, &mut last);
        if queues.is_empty() {
            return;
        }
        let looks = state::looks_at(&node.state.read(), &queues);
        read_ahead(node, before_log_index, &looks).await;
        let command =
            Command::TrimQueues(wire::TrimQueues { before_log_index, held_since_ms, queues });
        loop {
            match node.proposer.propose(&command).await {
                // One command removes a limited number of deliveries: the next one continues.
                Ok(CommandReply::Moved { .. }) => (),
                Ok(_) => break,
                Err(_) => return,
            }
        }
    }
}

/// Queues after `last` with messages from before this log index: as many as one command trims, and at least one. Moves `last` on.
fn next_queues(node: &Node, before: u64, last: &mut (u64, u32, u32)) -> Vec<wire::QueueId> {
    let state = node.state.read();
    let (mut queues, mut changes) = (Vec::new(), 0);
    for (index, topic_id, queue_id) in state.older_than(before, *last) {
        changes += QUEUE_CHANGES + state.consumptions.of_topic(topic_id).take(CHANGES_MAX).count();
        if changes > CHANGES_MAX && !queues.is_empty() {
            break;
        }
        queues.push(wire::QueueId { topic_id, queue_id });
        *last = (index, topic_id, queue_id);
    }
    queues
}

/// Proposes that everything goes that came into its queue before this log index, in steps.
async fn trim_before(node: &Node, before_log_index: u64, trim: impl Fn(u64) -> wire::Trim) {
    loop {
        let step = next_cut(node, before_log_index);
        let looks = state::looks_by_index(&node.state.read(), step);
        read_ahead(node, step, &looks).await;
        match node.proposer.propose(&Command::Trim(trim(step))).await {
            // One command removes a limited number of deliveries and moved index entries: the next one continues.
            Ok(CommandReply::Moved { .. }) => continue,
            Ok(_) => (),
            Err(error) => {
                tracing::debug!(%error, "retention will try again");
                return;
            }
        }
        // Not as far as decided: something is needed by now, and the next round decides again.
        if step == before_log_index || node.state.read().trimmed_before < step {
            return;
        }
    }
}

/// Brings what a trim reads into memory. Everybody waits while it is applied, and the disk may be slow.
async fn read_ahead(node: &Node, before: u64, looks: &[Look]) {
    let parts = looks.chunks(READ_TOGETHER).map(|part| {
        let part = part.to_vec();
        node.raft.look_up(move |store| state::read_ahead(store, before, &part))
    });
    join_all(parts).await;
}

/// How far one trim advances towards `before`: each queue that loses messages costs time in which nothing
/// else is applied.
fn next_cut(node: &Node, before: u64) -> u64 {
    let state = node.state.read();
    // Earlier ones are empty: what was first in them has gone otherwise.
    let mut queues = state.older_than(before, (state.trimmed_before, 0, 0));
    let mut work = TrimWork::default();
    let next = queues.find(|(_, topic_id, _)| !work.add(&state, *topic_id));
    let step = next.map_or(before, |(index, ..)| index);
    // One entry may have stored to more than that many.
    step.max(state.trimmed_before + 1).min(before)
}

/// Whether messages are older at this time than their topic keeps them. Looks at as many queues as one trim does, which then
/// finds in memory what it reads.
fn has_expired_queues(node: &Node, time_ms: u64) -> bool {
    let store = node.raft.store();
    let expired = Vec::from_iter(node.state.read().expired(time_ms));
    let mut holder = state::LastHolder::default();
    let is_expired =
        |ids: &(u32, u32)| state::is_expired(&node.state, store, *ids, time_ms, &mut holder);
    let expired = expired.into_iter().filter(is_expired);
    let mut work = TrimWork::default();
    expired.take_while(|(topic_id, _)| work.add(&node.state.read(), *topic_id)).count() > 0
}

/// What may go: entries before these log indexes.
struct Old {
    /// By age.
    expired: u64,
    /// By age or size, or for want of room on a disk.
    before: u64,
}

/// Bytes of the messages that wait for their time or their transaction.
#[derive(Clone, Copy, Default)]
struct Waiting {
    bytes: u64,
    /// Those of deleted topics that can still be restored, including compacted ones.
    deleted_bytes: u64,
    /// `None`: they were not counted yet.
    valid_until: Option<time::Instant>,
}

impl Waiting {
    fn count(node: &Node) -> Self {
        let started = time::Instant::now();
        let topic_ids = BTreeSet::from_iter(node.state.in_topics(|topic| Some(topic.record.id)));
        let (mut deleted_ids, mut deleted_bytes) = (BTreeSet::new(), 0);
        for (topic_id, topic) in &node.state.read().deleted_topics {
            deleted_ids.insert(*topic_id);
            deleted_bytes +=
                topic.queues.iter().filter_map(|it| Some(it.newest?.bytes)).sum::<u64>();
        }
        let (next_due_ms, mut bytes) = (node.state.read().next_due_ms, 0);
        state::timers_from(node.raft.store(), next_due_ms, |_, timer, entry| {
            // Those of compacted topics are counted apart.
            if timer.newest.is_none() && topic_ids.contains(&timer.topic_id) {
                bytes += u64::from(entry.length);
            } else if timer.newest.is_none() && deleted_ids.contains(&timer.topic_id) {
                deleted_bytes += u64::from(entry.length);
            }
            true
        });
        let valid_until = time::Instant::now() + started.elapsed() * COUNTED_AGAIN_AFTER;
        Self { bytes, deleted_bytes, valid_until: Some(valid_until) }
    }
}

/// The segments that the manifest places on the disks, and how much of them is too much.
pub(super) struct Usage {
    pub(super) local: Vec<SegmentRecord>,
    /// Their bytes, including the open segment.
    pub(super) total: u64,
    /// The bytes that a disk still lacks once the files of all other segments are deleted.
    pub(super) missing: u64,
}

impl Usage {
    /// Reads the manifest from the segment with the entry at `index` on.
    pub(super) fn of(node: &Node, index: u64) -> Self {
        let mut local = Vec::new();
        node.raft.store().manifest().scan(index, |segment| {
            local.extend(Some(segment).filter(|it| it.state() == manifest::State::Local));
            true
        });
        let total =
            local.iter().map(|it| it.bytes).sum::<u64>() + node.raft.applied().open_segment.bytes;
        let reclaimable = node.raft.log().disk_bytes().saturating_sub(total);
        Self { local, total, missing: node.room.missing_bytes().saturating_sub(reclaimable) }
    }

    /// Accounts for a segment that leaves the disks.
    pub(super) fn remove(&mut self, segment: &SegmentRecord) {
        self.total = self.total.saturating_sub(segment.bytes);
        self.missing = self.missing.saturating_sub(segment.bytes);
    }
}

/// Decides which segments go. Those that were sealed at `expired_ms` or earlier are too old.
fn old(node: &Node, expired_ms: Option<u64>, mut waiting: Waiting) -> (Old, Waiting) {
    let (config, manifest) = (&node.config, node.raft.store().manifest());
    let mut expired = 0;
    manifest.scan(0, |segment| {
        let is_too_old = Some(segment.time_ms) <= expired_ms;
        expired = if is_too_old { segment.next_index } else { expired };
        is_too_old || segment.state() == manifest::State::Expired
    });
    let mut old = Old { expired, before: expired };
    // What is too much for the disks goes to the object store. When that fails and sends are refused, what was consumed
    // is deleted.
    if tiering::is_on(node)
        && (node.raft.tier_write_failure().is_none() || node.room.takes_none().is_none())
    {
        return (old, waiting);
    }
    // To delete a segment on the disks also deletes all in the object store, which are older, consumed or not.
    let is_tiered = tiering::is_on(node) || manifest.has_remote();
    let is_too_much =
        |total| !is_tiered && config.retention_bytes > 0 && total > config.retention_bytes;
    let mut usage = Usage::of(node, node.raft.log().message_first());
    if usage.missing == 0 && !is_too_much(usage.total) {
        return (old, waiting);
    }
    if waiting.valid_until.is_none_or(|until| time::Instant::now() >= until) {
        waiting = Waiting::count(node);
    }
    let deleted_bytes = if usage.missing > 0 { 0 } else { waiting.deleted_bytes };
    let kept = compacted_bytes(node) + waiting.bytes + deleted_bytes;
    let kept_from = first_kept(node.raft.store(), u64::MAX);
    let consumed = if usage.missing > 0 { consumed_before(node) } else { 0 };
    for segment in std::mem::take(&mut usage.local) {
        let makes_room = usage.missing > 0 && segment.next_index <= consumed;
        // Rewriting the kept records gains nothing if that is nearly all there is.
        let is_worth_it = segment.next_index <= kept_from || usage.total / 4 * 3 >= kept;
        if segment.next_index > expired
            && !(is_worth_it && (is_too_much(usage.total) || makes_room))
        {
            break;
        }
        old.before = segment.next_index.max(expired);
        usage.remove(&segment);
    }
    (old, waiting)
}

/// The first log index before `before` of a record that is carried when its segment goes; `before` if no such record exists.
fn first_kept(store: &StateStore, before: u64) -> u64 {
    let mut first = before;
    state::timers_in_log(store, 0..before, |timer| {
        let entry = state::timer(store, &timer).map(|(_, entry)| entry);
        first = first.min(entry.map_or(first, |entry| entry.log_index));
        entry.is_none()
    });
    first
}

/// Bytes of the messages in compacted topics.
fn compacted_bytes(node: &Node) -> u64 {
    let topic_ids = Vec::from_iter(node.state.read().compacted.iter().copied());
    let bytes = node.state.find_all(&topic_ids, |state, topic_id| {
        let queues = state.topics.get(topic_id).map_or(&[][..], |topic| &topic.queues);
        Some(queues.iter().filter_map(|queue| Some(queue.newest?.bytes)).sum::<u64>())
    });
    bytes.into_iter().sum()
}

/// When all messages before this log index had been stored, in milliseconds since 1970.
fn stored_by_ms(store: &StateStore, log_index: u64) -> u64 {
    let mut time_ms = 0;
    store.manifest().scan(0, |segment| {
        let is_before = segment.next_index <= log_index;
        time_ms = if is_before { segment.time_ms } else { time_ms };
        is_before
    });
    time_ms
}

/// Log index before which every message was consumed by all groups that read its topic. What no group
/// reads counts as not consumed, and so do messages of lite topics.
fn consumed_before(node: &Node) -> u64 {
    // Read before the state is, which may know later messages.
    let before = node.raft.applied().position.map_or(0, |applied| applied.index + 1);
    first_enqueued(node, before, |topic_id, queue_id| unread(node, topic_id, queue_id))
}

/// The lowest log index at which certain messages came into their queues, at most `before`. `find` gives the offsets of
/// these messages by topic id and queue id.
fn first_enqueued(
    node: &Node,
    mut before: u64,
    find: impl Fn(u32, u32) -> Option<Range<u64>>,
) -> u64 {
    let (store, mut last) = (node.raft.store(), (0, 0, 0));
    loop {
        let queues = Vec::from_iter(node.state.read().older_than(before, last).take(LOOKED_AT_MAX));
        let Some(&end) = queues.last() else { return before };
        last = end;
        for (_, topic_id, queue_id) in queues {
            let Some(Range { start, end }) = find(topic_id, queue_id) else { continue };
            let first = state::first_index_entry(store, topic_id, queue_id, start, end);
            before = first.map_or(before, |(_, entry)| before.min(entry.enqueued_index()));
        }
    }
}

/// The offsets of a queue from the first one on that not every group has consumed.
fn unread(node: &Node, topic_id: u32, queue_id: u32) -> Option<Range<u64>> {
    let state = node.state.read();
    let queue = state.topics.get(&topic_id)?.queue(queue_id)?;
    let groups = state.consumptions.of_topic(topic_id).filter(|_| !state::is_lite(queue_id));
    let consumed = groups.map(|(_, it)| it.progress(queue_id).map_or(0, Progress::commit_offset));
    let next = consumed.min().unwrap_or(0).max(queue.min);
    (next < queue.max).then_some(next..queue.max)
}

/// Rewrites the timer records that lie in these entries, up to `bytes_max`; of compacted topics only
/// `with_compacted`. Returns whether there may be more.
pub(super) async fn carry(
    node: &Node,
    mut entries: Range<u64>,
    bytes_max: u64,
    with_compacted: bool,
) -> bool {
    let bytes_max = node.room.copied_bytes_max().min(bytes_max);
    let mut bytes = 0;
    loop {
        let (has_room, rest) = (bytes < bytes_max, entries.clone());
        let find = move |node: &Node| to_carry(node, rest, has_room, with_compacted);
        let Some(timers) = node.reading(find).await else { return false };
        if let Some((_, last)) = timers.last() {
            // What stays before it is not looked at again.
            entries.start = last.index;
        }
        let places = timers.iter().map(|(_, place)| *place).collect();
        let records = timers.into_iter().zip(node.raft.read_records(places).await);
        let records = records.filter_map(|((timer, _), record)| {
            let is_deleted = || {
                let record = state::timer(node.raft.store(), &timer);
                record.is_some_and(|(record, _)| {
                    !node.state.read().topics.contains_key(&record.topic_id)
                })
            };
            // The segment of an unreadable record stays until a repair or an operator has dealt with it. That of a deleted
            // topic does not hold up retention.
            let record = record.ok().or_else(|| is_deleted().then(Default::default))?;
            Some(Carried { timer, record, record_offset: 0 })
        });
        let records = Vec::from_iter(records);
        if records.is_empty() {
            return bytes > 0 && !has_room;
        }
        bytes += records.iter().map(|it| it.record.len() as u64).sum::<u64>();
        metrics::counter!("raftmq_carried_records_total", node.labels())
            .increment(records.len() as u64);
        let command = Command::Carry(Carry { records });
        if let Err(error) = node.proposer.propose(&command).await {
            tracing::debug!(%error, "what waits is carried in the next round");
            return false;
        }
    }
}

/// The first timers in these entries, as many as one command carries, and where their records are. Without room, only
/// those that come before the first record that has to be rewritten.
fn to_carry(
    node: &Node,
    entries: Range<u64>,
    has_room: bool,
    with_compacted: bool,
) -> Vec<(wire::Timer, RecordPlace)> {
    let store = node.raft.store();
    let (mut timers, mut bytes) = (Vec::new(), 0);
    state::timers_in_log(store, entries, |timer| {
        if timers.len() >= CARRY_MAX || bytes >= CARRY_BYTES_MAX {
            return false;
        }
        if let Some((record, entry)) = state::timer(store, &timer)
            && (with_compacted || record.newest.is_none())
        {
            let place = entry.record();
            bytes += place.length as usize;
            timers.push((timer, record.topic_id, place));
        }
        true
    });
    // A deleted topic gives up its records when retention must make room.
    let keeps_deleted = !with_compacted || node.room.missing_bytes() == 0;
    let state = node.state.read();
    let without_gone = |(timer, topic_id, place): (wire::Timer, u32, RecordPlace)| {
        // `apply` removes the timer when its topic is gone: the record need not be rewritten.
        let topic =
            if keeps_deleted { state.kept_topic(topic_id) } else { state.topics.get(&topic_id) };
        let length = if topic.is_some() { place.length } else { 0 };
        (timer, RecordPlace { length, ..place })
    };
    let timers = timers.into_iter().map(without_gone);
    timers.take_while(|(_, place)| has_room || place.length == 0).collect()
}

/// The first log index up to `old` from which on messages stay: what waits, and what a group holds or held at
/// `since_ms` or later.
fn oldest_in_use(node: &Node, old: u64, since_ms: u64) -> u64 {
    let cut = first_kept(node.raft.store(), old);
    let cut = first_enqueued(node, cut, |topic_id, queue_id| {
        let offset = first_held(node, topic_id, queue_id, since_ms)?;
        Some(offset..offset + 1)
    });
    let held_index = if cut < old { cut as f64 } else { 0.0 };
    metrics::gauge!("raftmq_retention_held_index", node.labels()).set(held_index);
    cut
}

/// The first message of a queue that a group holds, or held at `since_ms`. The state is unlocked between steps: if
/// somebody receives an earlier message meanwhile, `apply` sees it and does not trim.
fn first_held(node: &Node, topic_id: u32, queue_id: u32, since_ms: u64) -> Option<u64> {
    let groups = Vec::from_iter(node.state.read().consumptions.ids_of_topic(topic_id));
    groups.into_iter().filter_map(|ids| first_held_by(node, ids, queue_id, since_ms)).min()
}

fn first_held_by(node: &Node, ids: (u32, u32), queue_id: u32, since_ms: u64) -> Option<u64> {
    let mut from = 0;
    'steps: loop {
        let state = node.state.read();
        let progress = state.consumptions.get(&ids)?.progress(queue_id)?;
        for (offset, delivery) in progress.inflight.range(from..) {
            if delivery.is_held(since_ms) {
                return Some(*offset);
            }
            if state.is_enough() {
                from = offset + 1;
                continue 'steps;
            }
        }
        return None;
    }
}

/// Marks the segments as expired that were trimmed, and of which no record is in a queue any more.
///
/// A record that was moved into a queue later keeps its segment, and nothing else: what came into its queue
/// when the record did is trimmed all the same. Otherwise each record moved over a cut would move the cut
/// back over others, and where messages are delayed all the time nothing would ever go.
async fn expire_segments(node: &Node) {
    let find = |node: &Node| {
        let (store, manifest) = (node.raft.store(), node.raft.store().manifest());
        let expire_before = node.state.read().needed_from(store);
        let oldest = manifest.find(0, |segment| segment.state() != manifest::State::Expired)?;
        (oldest.next_index <= expire_before).then_some(expire_before)
    };
    let Some(expire_before) = node.reading(find).await.flatten() else { return };
    let update = wire::UpdateManifest { expire_before, ..Default::default() };
    if let Err(error) = node.proposer.propose(&Command::UpdateManifest(update)).await {
        tracing::debug!(%error, "retention will try again");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::background::upkeep::tests::hand_out;
    use crate::broker::assemble_alone_with;
    use crate::state::command::NewMessage;
    use crate::state::command::Send;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_group_that_vanished_holds_a_log_that_is_too_large_for_half_a_minute() {
        let (node, raft, _directory) = assemble_alone_with(|config| {
            config.segment_bytes = 64 << 10;
            config.retention_bytes = 1;
        })
        .await;
        node.until_leading().await;
        let topic =
            wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
        let group = |name: &str| {
            let name = name.to_owned();
            Command::CreateGroup(wire::CreateGroup { name, max_attempts: 2, ..Default::default() })
        };
        // The second one receives none of the messages.
        let idle = wire::Subscribe { group_id: 2, topic_id: 1, ..Default::default() };
        let send = |number: u8| {
            let (message_id, record) = (vec![number].into(), vec![number; 50 << 10].into());
            let message = NewMessage { message_id, record, ..Default::default() };
            Command::Send(Send { topic_id: 1, messages: vec![message] })
        };
        let commands =
            [Command::CreateTopic(topic), group("g"), group("idle"), Command::Subscribe(idle)];
        for command in commands.into_iter().chain((0..10).map(send)) {
            node.proposer.propose(&command).await.unwrap();
        }
        hand_out(&node, 0..4, "", now_ms() - 31_000).await;
        hand_out(&node, 4..5, "", now_ms()).await;
        decide(&node, &mut Waiting::default()).await;
        let first = node.state.read().topics[&1].queues[0].min;
        assert_eq!(first, 4, "a member that lives would take the next one again");
        let term = node.leading_term().unwrap();
        for group_id in [1, 2] {
            let state = node.state.read();
            let consumption = state.consumptions.get(&(group_id, 1)).unwrap();
            assert_eq!(consumption.expired_count(term), 4, "group {group_id} never consumed them");
            assert_eq!(consumption.expired_count(term + 1), 0, "a restart applies entries again");
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn messages_that_expire_one_after_the_other_take_one_trim_in_a_round() {
        let (node, raft, _directory) = assemble_alone_with(|_| ()).await;
        node.until_leading().await;
        let (name, retention_ms) = ("t".to_owned(), 300);
        let topic = wire::CreateTopic { name, queue_count: 1, retention_ms, ..Default::default() };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        let mut until_ms = u64::MAX;
        for number in 0_u32.. {
            let message_id = number.to_be_bytes().to_vec().into();
            let messages = vec![NewMessage { message_id, ..Default::default() }];
            node.proposer.propose(&Command::Send(Send { topic_id: 1, messages })).await.unwrap();
            until_ms = until_ms.min(now_ms() + retention_ms + 10);
            if now_ms() > until_ms {
                break;
            }
        }
        let applied = || node.raft.applied().position.unwrap().index;
        let before = applied();
        decide(&node, &mut Waiting::default()).await;
        assert_eq!(applied() - before, 1);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn what_one_entry_stored_to_many_queues_goes_in_parts() {
        let (node, raft, _directory) = assemble_alone_with(|_| ()).await;
        node.until_leading().await;
        let (name, queue_count) = ("t".to_owned(), 120);
        let topic = wire::CreateTopic { name, queue_count, ..Default::default() };
        node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
        let message = |queue_id: u32| {
            let message_id = queue_id.to_be_bytes().to_vec().into();
            NewMessage { queue_id, message_id, ..Default::default() }
        };
        let send = Send { topic_id: 1, messages: (0..queue_count).map(message).collect() };
        node.proposer.propose(&Command::Send(send)).await.unwrap();
        let applied = || node.raft.applied().position.unwrap().index;
        let before = applied();
        trim_queues(&node, before + 1, 0).await;
        assert!(applied() - before >= 3);
        assert!(node.state.read().topics[&1].queues.iter().all(|queue| queue.min == 1));
        raft.shutdown().await;
    }
}

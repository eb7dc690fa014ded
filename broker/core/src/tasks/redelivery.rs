//! The leader's handling of deliveries whose invisible time is ending.
//!
//! The leader renews a delivery whose owner (the client that received it with automatic renewal) is
//! alive, dead-letters a message that has no attempts left, loads due retries, and wakes long polls. It
//! renews only confirmed deliveries, which are known to have reached their client. An unconfirmed
//! delivery may have reached its client too if an earlier leader made it or a follower was given
//! it, so it stays reserved for a live owner for a limited time.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ops::Range;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::future::join_all;
use raftmq_env::time::Instant;
use raftmq_proto::ids::{GroupTopic, QueueId, QueueOffset, TopicQueue};
use raftmq_proto::raftmq as wire;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::timer::sleep_aligned;
use tokio_util::sync::CancellationToken;

use super::until_cancelled;
use crate::admission::state::may_add_deliveries;
use crate::consume::ack;
use crate::dispatch::DeliveryProgress;
use crate::node::Node;
use raftmq_state::command::{CHANGES_MAX, Command};
use raftmq_state::{ConsumerState, Delivery, Inflight, RENEWAL_LEAD_MS, RENEWAL_MS, Topic};

/// The interval between scans while there is work.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum interval between scans. It must not exceed `FIRST_RENEWAL_DELAY`, because confirming
/// a delivery does not end the wait.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// A wait between scans that takes longer than this indicates that the process was paused.
const PROCESS_PAUSE_THRESHOLD: Duration = Duration::from_secs(5);
/// The maximum number of deliveries per action in one scan, so that a flood does not block other
/// work. Renewals get twice this limit, to cover both expiring and overdue deliveries.
const DUE_MAX: usize = 1024;
/// The maximum number of deliveries in one `Renew` command.
const RENEW_BATCH_MAX: usize = 256;
/// The time for which a message stays reserved for its owner after its invisible time has ended.
const OWNER_GRACE_MS: u64 = 2_000;
/// The age of expired deliveries that every scan covers. Any delivery that a live consumer could
/// lose is within this window.
const RECENT_WINDOW_MS: u64 = RENEWAL_LEAD_MS + 2 * OWNER_GRACE_MS;
/// The minimum interval between full scans, which include long-expired deliveries. These have no
/// consumer, and may exist in very many consumer groups.
const FULL_SCAN_INTERVAL_MS: u64 = 1_000;
/// The minimum interval between full scans, as a multiple of the duration of the last one.
const FULL_SCAN_BACKOFF_FACTOR: u64 = 20;
/// The interval between scans for deliveries to renew. Each scan has to skip all deliveries left by
/// dead clients.
const RENEWALS_INTERVAL_MS: u64 = 1_000;
/// The number of (consumer group, topic) pairs to scan before yielding to other tasks.
const SCAN_BATCH_SIZE: usize = 64;
/// The delay before the first renewal of a confirmed delivery. Most messages are acknowledged
/// sooner, and need no renewal in the log.
const FIRST_RENEWAL_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of first renewals in one scan.
const FIRST_RENEWALS_MAX: usize = 256;
/// The maximum time for which an unconfirmed delivery stays reserved for its owner, if an earlier
/// leader or a follower may have sent it. If that node failed before it sent the response, the
/// message and the rest of its message group are delayed for this long.
const UNCONFIRMED_LIMIT_MS: u64 = 50_000;
/// The number of due deliveries in memory up to which a consumer group loads its waiting retries.
const LOADED_RETRIES_MAX: usize = 1024;
/// That number while the memory budget for deliveries is exhausted.
const LOADED_RETRIES_MIN: usize = 32;
/// The time for which long polls are woken for a message that has become visible again. After that,
/// no waiting poll wants it; each also rechecks on its own every second.
const WAKE_WINDOW_MS: u64 = OWNER_GRACE_MS + 1_000;

/// Scans the deliveries whenever this node is the leader, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    until_cancelled(stop, async move { run_deliveries(&node).await })
}

async fn run_deliveries(node: &Node) {
    let mut next = ScanSchedule::default();
    loop {
        let term = node.wait_for_leadership().await;
        if !process_due(node, term, &mut next).await {
            let started = Instant::now();
            wait_for_next_scan(node).await;
            let pause = started.elapsed();
            if pause > PROCESS_PAUSE_THRESHOLD {
                node.clients.compensate_stall(pause);
            }
        }
    }
}

/// Waits until `POLL_INTERVAL` after there is work, but at most for `IDLE_INTERVAL`.
async fn wait_for_next_scan(node: &Node) {
    let busy = async {
        wait_for_work(node).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    tokio::select! {
        () = busy => (),
        () = sleep_aligned(IDLE_INTERVAL) => (),
    }
}

/// Returns as soon as a scan may have work to do within `IDLE_INTERVAL`.
async fn wait_for_work(node: &Node) {
    // Read the position before the state, which then reflects at least this entry.
    let next_index = node.raft.applied().next_index();
    let has_work = {
        let state = node.state.read();
        let until = node.log_time() + IDLE_INTERVAL.as_millis() as u64;
        state.has_garbage()
            || state.consumer_states.ids_due_in(LogTime(0)..until + 1).next().is_some()
    };
    if has_work || node.dispatchers.has_unrenewed() {
        return;
    }
    // Any entry may set an earlier deadline. An error means that Raft has stopped.
    let _ = node.raft.wait_for_index(next_index).await;
}

/// Renews all confirmed deliveries that have no renewal in the log yet.
pub(super) async fn renew_confirmed(node: &Node) {
    let take = |node: &Node| {
        node.dispatchers.take_unrenewed(&node.raft, &node.state, Duration::ZERO, usize::MAX)
    };
    let confirmed = node.spawn_blocking(take).await.unwrap_or_default();
    // Add 1 ms, so that a message delivered in this millisecond also counts as renewed.
    let visible_at = node.log_time() + RENEWAL_MS + 1;
    renew(node, &DueActions { renew: confirmed, ..Default::default() }, visible_at).await;
}

/// Renews and releases deliveries, in small commands that interleave with client commands. Returns
/// whether all were applied.
async fn renew(node: &Node, due: &DueActions, visible_at: LogTime) -> bool {
    let empty = wire::Renew { visible_at_ms: visible_at.get(), ..Default::default() };
    let renewals = due
        .renew
        .chunks(RENEW_BATCH_MAX)
        .map(|batch| wire::Renew { receipts: batch.into(), ..empty.clone() });
    let abandoned = due
        .abandoned
        .chunks(RENEW_BATCH_MAX)
        .map(|batch| wire::Renew { abandoned: batch.into(), ..empty.clone() });
    let lost = due
        .lost
        .chunks(RENEW_BATCH_MAX)
        .map(|batch| wire::Renew { lost: batch.into(), ..empty.clone() });
    let commands: Vec<_> = renewals.chain(abandoned).chain(lost).map(Command::Renew).collect();
    let outcomes = join_all(commands.iter().map(|command| node.proposer.propose(command))).await;
    outcomes.iter().all(Result::is_ok)
}

/// The times of the next infrequent scans, and the current term.
#[derive(Default)]
struct ScanSchedule {
    /// The next scan that includes long-expired deliveries.
    full_scan_at: LogTime,
    /// The next scan for deliveries to renew.
    renewals_at: LogTime,
    term: Option<LeaderTerm>,
    /// The pairs that have loaded retries since the last full scan. Every scan includes them, because
    /// their backlog may be older than `RECENT_WINDOW_MS`.
    loading: BTreeSet<GroupTopic>,
}

/// A Raft term in which this node is the leader.
#[derive(Clone, Copy)]
struct LeaderTerm {
    number: u64,
    /// The timestamp of the last applied log entry at the first scan of the term. No delivery of an
    /// earlier leader is newer.
    inherited_until: LogTime,
}

/// The action that the leader takes on an owned delivery whose invisible time is ending.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OwnedAction {
    Renew,
    /// The delivery stays owned, so that its receipt stays valid and no other consumer receives the
    /// message. It is not renewed, because later leaders would take that for a confirmation.
    Keep,
    Abandon,
    /// The response is presumed lost, so the message is redelivered without costing an attempt.
    Redeliver,
}

/// The actions that one scan has collected.
#[derive(Default)]
struct DueActions {
    renew: Vec<wire::Receipt>,
    /// Deliveries whose owner is gone.
    abandoned: Vec<wire::Receipt>,
    /// Deliveries that have not reached their running owner.
    lost: Vec<wire::Receipt>,
    /// The pairs whose retries are due, each with the number to load.
    load: Vec<(GroupTopic, usize)>,
    exhausted: Vec<wire::Receipt>,
    wake: Vec<GroupTopic>,
    /// The lite topics whose long polls to wake.
    wake_lite: Vec<TopicQueue>,
}

/// Runs one scan and executes the resulting actions. Returns whether urgent work remains, in which
/// case the caller must not sleep: live clients must not lose their messages.
async fn process_due(node: &Node, term: u64, next: &mut ScanSchedule) -> bool {
    // Start collecting each node's list of connected clients for `ClientRegistry::is_alive`.
    node.clients.begin_client_lists(term);
    let applied_at = node.state.read().log_time;
    let known = next.term.filter(|known| known.number == term);
    let term = known.unwrap_or(LeaderTerm { number: term, inherited_until: applied_at });
    next.term = Some(term);
    let now = node.log_time();
    let mut due = DueActions::default();
    let is_full_scan = now >= next.full_scan_at;
    // Only a full scan finds a consumer group whose earliest owned delivery is kept long past its
    // invisible time, and that group's other deliveries need renewals too.
    let with_renewals = is_full_scan || now >= next.renewals_at;
    let from_time = if is_full_scan { LogTime(0) } else { now.saturating_sub(RECENT_WINDOW_MS) };
    let mut ids =
        node.state.read().consumer_states.ids_due_in(from_time..now + 1).collect::<Vec<_>>();
    if is_full_scan {
        next.loading.clear();
    }
    ids.extend(&next.loading);
    let mut seen = HashSet::new();
    ids.retain(|ids| seen.insert(*ids));
    let ids = node.state.flat_map_in_steps(&ids, |state, ids| {
        let is_held = state.move_role(ids.topic).holds_consumers();
        (!is_held).then_some(*ids)
    });
    let started = Instant::now();
    for batch in ids.chunks(SCAN_BATCH_SIZE) {
        for ids in batch {
            if with_renewals {
                collect_renewals(node, term, *ids, now, &mut due);
            }
            collect(node, term, *ids, now, &mut due);
        }
        tokio::task::yield_now().await;
    }
    let elapsed_ms = started.elapsed().as_millis() as u64;
    if with_renewals && due.renew.len() < DUE_MAX {
        next.renewals_at = now + RENEWALS_INTERVAL_MS;
    }
    for ids in &due.wake {
        node.dispatchers.wake_dispatcher(*ids);
    }
    node.dispatchers.wake_lite(&node.state, &due.wake_lite);
    // A renewal in the log shows later leaders that the delivery was confirmed.
    let confirmed = node.dispatchers.take_unrenewed(
        &node.raft,
        &node.state,
        FIRST_RENEWAL_DELAY,
        FIRST_RENEWALS_MAX,
    );
    let has_more_confirmed = confirmed.len() >= FIRST_RENEWALS_MAX;
    due.renew.extend(confirmed);
    // If a renewal fails, a later scan finds the delivery again.
    let is_done = renew(node, &due, now + RENEWAL_MS).await;
    next.loading.extend(due.load.iter().map(|(ids, _)| ids));
    load_retries(node, &due.load).await;
    let is_full =
        has_more_confirmed || due.renew.len().max(due.abandoned.len() + due.lost.len()) >= DUE_MAX;
    let mut more = is_done && is_full;
    // Each applied entry deletes some obsolete state, so propose a no-op while any remains.
    if node.state.read().has_garbage() {
        more |= node.proposer.propose(&Command::Renew(wire::Renew::default())).await.is_ok();
    }
    let has_all_exhausted = due.exhausted.len() < DUE_MAX;
    let exhausted = due.exhausted.into_iter().map(async |receipt| {
        let command = wire::DeadLetter { receipt: Some(receipt), exhausted: true };
        if let Ok(Ok(())) = node.proposer.execute(command).await {
            ack::count_dead_letter(node, receipt.ids());
        }
    });
    join_all(exhausted).await;
    if is_full_scan && !more && has_all_exhausted {
        next.full_scan_at = now + FULL_SCAN_INTERVAL_MS.max(FULL_SCAN_BACKOFF_FACTOR * elapsed_ms);
    }
    more
}

/// Loads due retries into memory. If that fails, a later scan finds them again.
async fn load_retries(node: &Node, loads: &[(GroupTopic, usize)]) {
    let mut commands = Vec::new();
    for (ids, count) in loads {
        for loaded in (0..*count).step_by(CHANGES_MAX) {
            let count = (count - loaded).min(CHANGES_MAX) as u32;
            commands.push(Command::LoadRetries(wire::LoadRetries {
                group_id: ids.group.get(),
                topic_id: ids.topic.get(),
                count,
            }));
        }
    }
    join_all(commands.iter().map(|command| node.proposer.propose(command))).await;
}

/// Collects the actions for one consumer group and topic, within the limit for each action.
fn collect(node: &Node, term: LeaderTerm, ids: GroupTopic, now: LogTime, due: &mut DueActions) {
    collect_overdue(node, term, ids, now, due);
    let state = node.state.read();
    let Some(consumer_state) = state.consumer_states.get(&ids) else { return };
    let max_attempts =
        state.groups.get(&ids.group).map_or(u32::MAX, |group| group.settings().max_attempts());
    let past = Default::default()..(now + 1, QueueId(0), QueueOffset(0));
    if let Some((due_at, _)) = consumer_state.next_retry().filter(|(due_at, _)| *due_at <= now) {
        let has_capacity =
            may_add_deliveries(&state, node.memory.state.delivery_capacity(), ids.group, "");
        let limit = if has_capacity { LOADED_RETRIES_MAX } else { LOADED_RETRIES_MIN };
        let room = limit - consumer_state.unowned(.., past.clone()).take(limit).count();
        // One command suffices unless earlier scans have left retries behind.
        let is_behind = now.ms_since(due_at) > 2 * POLL_INTERVAL.as_millis() as u64;
        let count = if is_behind { room } else { room.min(CHANGES_MAX) };
        if count > 0 {
            due.load.push((ids, count));
        }
    }
    // Stale index entries left by an offset reset count towards the limit. They are removed soon.
    let exhausted = consumer_state.unowned(max_attempts.., past.clone());
    let exhausted = exhausted.take(DUE_MAX.saturating_sub(due.exhausted.len()));
    due.exhausted.extend(exhausted.filter_map(|(_, queue_id, offset)| {
        delivery(consumer_state, ids, queue_id, offset).map(|(_, receipt)| receipt)
    }));
    let recent = (now.saturating_sub(WAKE_WINDOW_MS), QueueId(0), QueueOffset(0))..past.end;
    let mut redeliverable = consumer_state.unowned(..max_attempts, recent);
    if state.topics.get(&ids.topic).is_some_and(Topic::is_lite) {
        let queues = redeliverable.map(|(_, queue_id, _)| TopicQueue::new(ids.topic, queue_id));
        due.wake_lite.extend(queues.take(DUE_MAX));
    } else if redeliverable.next().is_some() {
        due.wake.push(ids);
    }
}

/// Returns the time before which a delivery must have expired for its owner's grace period to be
/// over.
fn grace_cutoff(now: LogTime) -> LogTime {
    (now + 1).saturating_sub(OWNER_GRACE_MS)
}

/// Collects the deliveries of live clients that are about to expire. They are scanned separately,
/// so that a large backlog from dead clients cannot delay them.
fn collect_renewals(
    node: &Node,
    term: LeaderTerm,
    ids: GroupTopic,
    now: LogTime,
    due: &mut DueActions,
) {
    let soon = grace_cutoff(now)..now + RENEWAL_LEAD_MS + 1;
    for_each_owned(node, term, ids, now, soon, |receipt, action| {
        let has_capacity = due.renew.len() < DUE_MAX;
        if action == OwnedAction::Renew && has_capacity {
            due.renew.push(receipt);
        }
        has_capacity
    });
}

/// Collects owned deliveries whose grace period is over. They are renewed, kept or abandoned.
fn collect_overdue(
    node: &Node,
    term: LeaderTerm,
    ids: GroupTopic,
    now: LogTime,
    due: &mut DueActions,
) {
    for_each_owned(node, term, ids, now, LogTime(0)..grace_cutoff(now), |receipt, action| {
        let has_capacity =
            due.renew.len() < 2 * DUE_MAX && due.abandoned.len() + due.lost.len() < DUE_MAX;
        if has_capacity {
            match action {
                OwnedAction::Renew => due.renew.push(receipt),
                OwnedAction::Keep => (),
                OwnedAction::Redeliver => due.lost.push(receipt),
                OwnedAction::Abandon => due.abandoned.push(receipt),
            }
        }
        has_capacity
    });
}

/// Calls `add` for each owned delivery that expires within `times`, with the action that it
/// needs. Stops when `add` returns `false`.
fn for_each_owned(
    node: &Node,
    term: LeaderTerm,
    ids: GroupTopic,
    now: LogTime,
    times: Range<LogTime>,
    mut add: impl FnMut(wire::Receipt, OwnedAction) -> bool,
) {
    let dispatcher = node.dispatchers.get_or_create(term.number, ids);
    let mut from = (times.start, QueueId(0), QueueOffset(0));
    'steps: loop {
        let state = node.state.read();
        let Some(consumer_state) = state.consumer_states.get(&ids) else { return };
        let Some(group) = state.groups.get(&ids.group) else { return };
        let processing_ms_max = group.settings().processing_time_limit_ms();
        // Cache liveness per client, because one client may own thousands of deliveries.
        let mut alive: HashMap<&str, bool> = HashMap::new();
        for key in consumer_state.owned.range(from..(times.end, QueueId(0), QueueOffset(0))) {
            let (visible_at, queue_id, offset) = *key;
            // Skip stale index entries. An offset reset may leave very many of them.
            if let Some((record, receipt)) = delivery(consumer_state, ids, queue_id, offset) {
                let owner = record.client_id().map_or("", |client_id| client_id);
                // The owner of a claim repeats a receive until it has the response.
                let is_claimed = state.claims.has_owner(owner);
                let is_alive = is_claimed
                    || *alive.entry(owner).or_insert_with(|| node.clients.is_alive(owner));
                let age_ms = now.ms_since(record.delivered_at);
                let is_inherited = record.delivered_at <= term.inherited_until;
                let progress = dispatcher.progress(&receipt);
                // An earlier renewal proves that a previous leader confirmed the delivery.
                let is_confirmed = is_claimed
                    || record.is_renewed()
                    || progress == Some(DeliveryProgress::Confirmed);
                let is_time_used_up = visible_at >= record.delivered_at + processing_ms_max;
                let action = if !is_alive || is_confirmed && is_time_used_up {
                    OwnedAction::Abandon
                } else if is_confirmed {
                    OwnedAction::Renew
                } else if (is_inherited || progress.is_some()) && age_ms < UNCONFIRMED_LIMIT_MS {
                    OwnedAction::Keep
                } else {
                    OwnedAction::Redeliver
                };
                if !add(receipt, action) {
                    return;
                }
            }
            if state.should_yield() {
                from = (visible_at, queue_id, offset + 1);
                continue 'steps;
            }
        }
        return;
    }
}

/// Returns the in-flight record and the receipt of a delivery.
fn delivery(
    consumer_state: &ConsumerState,
    ids: GroupTopic,
    queue_id: QueueId,
    offset: QueueOffset,
) -> Option<(&Inflight, wire::Receipt)> {
    let record = consumer_state.delivery(queue_id, offset).and_then(Delivery::inflight)?;
    let receipt = wire::Receipt::new(ids, queue_id, offset, record.nonce);
    Some((record, receipt))
}

#[cfg(test)]
pub(crate) mod tests {
    use raftmq_proto::ids::{GroupId, TopicId};
    use raftmq_state::command::{self, NewMessage};

    use super::*;
    use crate::clients::{TestClient, test_profile};
    use crate::dispatch::{new_pop, take_new};
    use crate::node::test_util::single_node_fixture;

    /// Delivers messages of topic 1 to a client of consumer group 1. Returns the last receipt.
    pub(crate) async fn deliver(
        node: &Node,
        offsets: Range<u64>,
        client_id: &str,
        visible_at: LogTime,
    ) -> wire::Receipt {
        let stored = node.state.read().topics[&TopicId(1)].queues[0].max.get();
        let message = |offset: u64| NewMessage {
            message_id: offset.to_string().into(),
            ..Default::default()
        };
        let messages: Vec<_> = (stored..offsets.end).map(message).collect();
        if !messages.is_empty() {
            let send = command::Send { topic_id: TopicId(1), messages };
            node.proposer.propose(&Command::Send(send)).await.unwrap();
        }
        let pop = new_pop(vec![take_new(0, offsets)], visible_at.get());
        let pop = wire::Pop { renew_client_id: client_id.to_owned(), ..pop };
        let popped = node.proposer.execute(pop).await.unwrap().unwrap();
        let last = popped.last().unwrap();
        let queue_id = last.queue_id;
        let offset = last.offset.get();
        let nonce = last.nonce;
        wire::Receipt { group_id: 1, topic_id: 1, queue_id: queue_id.get(), offset, nonce }
    }

    /// Creates topic 1 and consumer group 1. Returns the leader's term.
    pub(crate) async fn create(node: &Node, max_attempts: u32) -> u64 {
        let term = node.wait_for_leadership().await;
        let topic = "t".to_owned();
        let group = "g".to_owned();
        let topic = Command::CreateTopic(wire::CreateTopic {
            name: topic,
            queue_count: 1,
            ..Default::default()
        });
        let group = wire::CreateGroup {
            name: group,
            settings: Some(wire::GroupSettings {
                max_attempts: Some(max_attempts),
                ..Default::default()
            }),
        };
        for command in [topic, Command::CreateGroup(group)] {
            node.proposer.propose(&command).await.unwrap();
        }
        term
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn idle_leader_waits_for_a_log_entry() {
        let (node, raft, _directory) = single_node_fixture().await;
        let timeout = Duration::from_secs(30);
        node.wait_for_leadership().await;
        let mut work = Box::pin(wait_for_work(&node));
        assert!(futures::FutureExt::now_or_never(&mut work).is_none());
        create(&node, 1).await;
        tokio::time::timeout(timeout, work).await.unwrap();
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn backlog_of_exhausted_messages_keeps_full_scans_running() {
        let (node, raft, _directory) = single_node_fixture().await;
        let term = create(&node, 1).await;
        deliver(&node, 0..DUE_MAX as u64 + 1, "", LogTime(1)).await;
        let mut next = ScanSchedule::default();
        process_due(&node, term, &mut next).await;
        assert_eq!(next.full_scan_at, LogTime(0), "one exhausted message remains");
        process_due(&node, term, &mut next).await;
        assert!(next.full_scan_at > LogTime(0));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn abandoned_groups_are_skipped_between_full_scans() {
        let (node, raft, _directory) = single_node_fixture().await;
        let term = create(&node, 2).await;
        deliver(&node, 0..1, "", LogTime(1)).await;
        let mut next = ScanSchedule::default();
        for is_scanned in [true, false] {
            process_due(&node, term, &mut next).await;
            // Scanning a consumer group creates its dispatcher.
            assert_eq!(!node.dispatchers.active(term).is_empty(), is_scanned);
            node.dispatchers.remove(GroupTopic::new(GroupId(1), TopicId(1)));
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn renewal_scan_runs_once_a_second_unless_there_is_a_backlog() {
        let (node, raft, _directory) = single_node_fixture().await;
        let term = create(&node, 2).await;
        let mut next = ScanSchedule::default();
        let count = DUE_MAX as u64 + 1;
        deliver(&node, 0..count, "lives", node.log_time() + RENEWAL_LEAD_MS).await;
        for offset in (0..count).map(QueueOffset) {
            let state = node.state.read();
            let consumer_state =
                state.consumer_states.get(&GroupTopic::new(GroupId(1), TopicId(1))).unwrap();
            let (_, receipt) = delivery(
                consumer_state,
                GroupTopic::new(GroupId(1), TopicId(1)),
                QueueId(0),
                offset,
            )
            .unwrap();
            drop(state);
            node.dispatchers
                .get_or_create(term, GroupTopic::new(GroupId(1), TopicId(1)))
                .confirm(&receipt);
        }
        assert!(process_due(&node, term, &mut next).await);
        assert_eq!(next.renewals_at, LogTime(0), "one renewal remains");
        process_due(&node, term, &mut next).await;
        assert!(next.renewals_at > LogTime(0));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn live_client_keeps_its_message_despite_many_abandoned_ones() {
        const MANY: u64 = 3 * DUE_MAX as u64;
        let (node, raft, _directory) = single_node_fixture().await;
        let term = create(&node, 2).await;
        deliver(&node, 0..MANY, "", LogTime(1)).await;
        deliver(&node, MANY..2 * MANY, "gone", LogTime(1)).await;
        let soon = node.log_time() + RENEWAL_LEAD_MS / 2;
        let receipt = deliver(&node, 2 * MANY..2 * MANY + 1, "lives", soon).await;
        // Confirm only the live client's delivery.
        node.dispatchers
            .get_or_create(term, GroupTopic::new(GroupId(1), TopicId(1)))
            .confirm(&receipt);
        // The first scan must renew it, regardless of the backlog.
        process_due(&node, term, &mut ScanSchedule::default()).await;
        let record = node.state.read().delivery(&receipt).and_then(Delivery::inflight).cloned();
        let visible_at = record.unwrap().visible_at;
        assert!(visible_at > soon, "the delivery was not renewed");

        let begin_ms = node.log_time();
        let next = 2 * MANY + 1;
        let receipts = [
            deliver(&node, next..next + 1, "lives", begin_ms + RENEWAL_MS).await,
            deliver(&node, next + 1..next + 2, "lives", begin_ms + RENEWAL_MS).await,
        ];
        node.dispatchers.confirm(Some(term), receipts[0]);
        let is_renewed = |receipt: wire::Receipt| {
            let state = node.state.read();
            state.delivery(&receipt).and_then(Delivery::inflight).unwrap().is_renewed()
        };
        let scan = async || {
            process_due(&node, term, &mut ScanSchedule::default()).await;
            receipts.map(is_renewed)
        };
        assert_eq!(scan().await, [false, false], "the first renewal is delayed");
        tokio::time::sleep(Duration::from_millis(1_010)).await;
        assert_eq!(scan().await, [true, false], "only the confirmed delivery is renewed");

        let soon = node.log_time() + RENEWAL_MS;
        let receipt = deliver(&node, next + 2..next + 3, "lives", soon).await;
        node.dispatchers.confirm(Some(term), receipt);
        // Confirm the delivery as if another node had been the leader at the time.
        node.dispatchers.confirm(None, receipts[1]);
        let transfers = async {
            // A transfer waits only 500 ms for the renewal, which a slow disk can outlast.
            for _ in 0..20 {
                let started = Instant::now();
                // The transfer fails, because the group has only one node.
                assert!(node.raft.transfer_leader(None).await.is_err());
                if [receipt, receipts[1]].map(is_renewed) == [true, true] {
                    return;
                }
                assert!(started.elapsed() >= Duration::from_millis(500), "the transfer must wait");
            }
            panic!("a leadership transfer must renew without the delay");
        };
        tokio::select! {
            biased;
            () = crate::tasks::leader_transfer::run(node.clone(), CancellationToken::new()) => unreachable!("the node is still running"),
            () = transfers => (),
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn delivery_that_may_have_been_sent_stays_with_a_live_owner_for_a_while() {
        let (node, raft, _directory) = single_node_fixture().await;
        let number = create(&node, 2).await;
        let inherited = deliver(&node, 0..1, "lives", LogTime(1)).await;
        let mut next = ScanSchedule::default();
        process_due(&node, number, &mut next).await;
        let term = next.term.unwrap();
        let abandoned_after = |age_ms: u64| {
            let mut due = DueActions::default();
            collect(&node, term, inherited.ids(), term.inherited_until + age_ms, &mut due);
            assert!(due.renew.is_empty(), "a renewal would count as a confirmation");
            [due.abandoned, due.lost].concat()
        };
        assert_eq!(abandoned_after(RENEWAL_MS + 2 * OWNER_GRACE_MS), []);
        assert_eq!(abandoned_after(UNCONFIRMED_LIMIT_MS), [inherited]);

        // An unconfirmed delivery of the current term is known not to have been sent.
        while node.log_time() <= term.inherited_until {
            tokio::task::yield_now().await;
        }
        let unsent = deliver(&node, 1..2, "lives", LogTime(1)).await;
        assert_eq!(abandoned_after(RENEWAL_MS + 2 * OWNER_GRACE_MS), [unsent]);

        // A follower that was given the response may have sent it before failing.
        let dispatcher = node.dispatchers.get_or_create(number, unsent.ids());
        dispatcher.record_progress(&unsent, DeliveryProgress::Forwarded);
        assert_eq!(abandoned_after(RENEWAL_MS + 2 * OWNER_GRACE_MS), []);
        assert_eq!(abandoned_after(2 * UNCONFIRMED_LIMIT_MS), [inherited, unsent]);

        // A remoting client without a connection stands in for an owner that has died.
        let profile = test_profile(TestClient::Remoting, &[]);
        node.clients.register("lives", profile, None).unwrap();
        assert_eq!(abandoned_after(RENEWAL_MS + 2 * OWNER_GRACE_MS), [inherited, unsent]);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn renewal_lost_in_a_leader_change_is_retried_by_the_next_leader() {
        let (node, raft, _directory) = single_node_fixture().await;
        let term = create(&node, 2).await;
        let receipt = deliver(&node, 0..1, "lives", node.log_time() + RENEWAL_MS).await;
        node.dispatchers.confirm(Some(term), receipt);
        let take =
            || node.dispatchers.take_unrenewed(&node.raft, &node.state, Duration::ZERO, usize::MAX);
        assert_eq!(take(), [receipt]);
        // The renewal was not committed, so this node reports the delivery to the next leader, or
        // renews it if it is elected again.
        assert_eq!(node.dispatchers.confirmed_within(Duration::MAX), [receipt]);
        assert_eq!(take(), [receipt]);
        let renew = wire::Renew {
            receipts: vec![receipt],
            visible_at_ms: (node.log_time() + RENEWAL_MS + 1).get(),
            ..Default::default()
        };
        node.proposer.propose(&Command::Renew(renew)).await.unwrap();
        assert!(take().is_empty());
        assert!(node.dispatchers.confirmed_within(Duration::MAX).is_empty());
        raft.shutdown().await;
    }
}

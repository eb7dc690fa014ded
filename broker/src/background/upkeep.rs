//! The leader's handling of deliveries whose invisible time is ending.
//!
//! The leader renews a delivery whose owner (the client that received it with automatic renewal) is
//! alive, dead-letters a message that has no attempts left, and wakes long polls for the rest. It
//! renews only confirmed deliveries, which are known to have reached their client.
//!
//! This task also commits the offsets reported by pulls, cleans up stale clients and subscriptions,
//! and purges deleted topics after their grace period.

use std::collections::HashMap;
use std::collections::HashSet;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join_all;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;
use tokio_util::sync::CancellationToken;

use crate::consume::ack;
use crate::consume::commit_pulled;
use crate::consume::lite_topics;
use crate::lanes::long_bytes;
use crate::log::clock;
use crate::node::Node;
use crate::state::CommandReply;
use crate::state::Consumption;
use crate::state::Delivery;
use crate::state::Out;
use crate::state::RENEW_BEFORE_MS;
use crate::state::RENEWAL_MS;
use crate::state::Topic;
use crate::state::UNDELETE_WITHIN_MS;
use crate::state::command::Command;

const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// A poll interval that takes longer than this indicates that the process was paused.
const STOOD_STILL_FROM: Duration = Duration::from_secs(5);
/// The maximum number of deliveries per action in one scan, so that a flood does not block other
/// work. Renewals get twice this limit, to cover both expiring and overdue deliveries.
const DUE_MAX: usize = 1024;
/// The maximum number of deliveries in one `Renew` command.
const RENEWED_MAX: usize = 256;
/// The time for which a message stays reserved for its owner after its invisible time has ended.
const OWNER_GRACE_MS: u64 = 2_000;
/// The age of expired deliveries that every scan covers. Any delivery that a live consumer could
/// lose is within this window.
const LATELY_MS: u64 = RENEW_BEFORE_MS + 2 * OWNER_GRACE_MS;
/// The minimum interval between full scans, which include long-expired deliveries. These have no
/// consumer, and may exist in very many consumer groups.
const OLD_INTERVAL_MS: u64 = 1_000;
/// The minimum interval between full scans, as a multiple of the duration of the last one.
const OLD_AGAIN_AFTER: u64 = 20;
/// The interval between scans for deliveries to renew. Each scan has to skip all deliveries left by
/// dead clients.
const RENEWALS_INTERVAL_MS: u64 = 1_000;
/// The number of (consumer group, topic) pairs to scan before yielding to other tasks.
const LOOKS_TOGETHER: usize = 64;
/// The delay before the first renewal of a confirmed delivery. Most messages are acknowledged
/// sooner, and need no renewal in the log.
const ARRIVED_FOR: Duration = Duration::from_secs(1);
/// The maximum number of first renewals in one scan.
const ARRIVED_MAX: usize = 256;
/// The interval between cleanups of stale client and delivery records.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// The time for which messages are deferred for a filter that no consumer uses. A long poll lasts
/// up to 20 s, and a busy consumer may need a while to poll again.
const SUBSCRIBED_FOR: Duration = Duration::from_secs(120);
/// The maximum time for which a delivery is renewed for its owner.
const RENEWED_FOR_MS: u64 = 3 * 3_600_000;
/// The time for which long polls are woken for a message that has become visible again. After that,
/// no waiting poll wants it; each also rechecks on its own every second.
const WOKEN_FOR_MS: u64 = OWNER_GRACE_MS + 1_000;

/// Runs the redelivery and cleanup loops until `stop` is cancelled.
pub(crate) async fn run(node: Node, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => (),
        () = run_deliveries(&node) => (),
        () = renew_before_hand_overs(&node) => (),
        () = sweep(&node) => (),
    }
}

async fn run_deliveries(node: &Node) {
    let mut next = NextLooks::default();
    loop {
        let term = node.until_leading().await;
        if !process_due(node, term, &mut next).await {
            let begun = Instant::now();
            tokio::time::sleep(LOOK_INTERVAL).await;
            let pause = begun.elapsed();
            if pause > STOOD_STILL_FROM {
                node.clients.stood_still(pause);
            }
        }
        commit_pulled(node).await;
    }
}

/// Renews recently confirmed deliveries before a leadership transfer, because the next leader would
/// not know that they were confirmed.
async fn renew_before_hand_overs(node: &Node) {
    let mut hand_overs = node.raft.hand_overs();
    while let Some(_waits) = hand_overs.recv().await {
        let take = |node: &Node| node.lanes.take_arrived(&node.state, Duration::ZERO, usize::MAX);
        let arrived = node.reading(take).await.unwrap_or_default();
        // Add 1 ms, so that a message delivered in this millisecond also counts as renewed.
        let visible_at_ms = clock::not_before(node.state.read().time_ms) + RENEWAL_MS + 1;
        renew(node, &arrived, visible_at_ms, &[]).await;
        commit_pulled(node).await;
    }
}

/// Renews `receipts` and releases `abandoned`, in small commands that interleave with client
/// commands. Returns whether all were applied.
async fn renew(
    node: &Node,
    receipts: &[wire::Receipt],
    visible_at_ms: u64,
    abandoned: &[wire::Receipt],
) -> bool {
    let empty = wire::Renew { visible_at_ms, ..Default::default() };
    let renewals =
        receipts.chunks(RENEWED_MAX).map(|it| wire::Renew { receipts: it.into(), ..empty.clone() });
    let ends = abandoned
        .chunks(RENEWED_MAX)
        .map(|it| wire::Renew { abandoned: it.into(), ..empty.clone() });
    let commands = Vec::from_iter(renewals.chain(ends).map(Command::Renew));
    let outcomes = join_all(commands.iter().map(|it| node.proposer.propose(it))).await;
    outcomes.iter().all(Result::is_ok)
}

async fn sweep(node: &Node) {
    let (mut leading, mut counted) = ((0, Instant::now()), 0);
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        node.clients.note_changed(node.clients.sweep());
        node.traffic.sample();
        if let Some(term) = node.leading_term() {
            for member in node.raft.members().iter().filter(|member| member.silent) {
                node.clients.note_changed(node.clients.silent(member.node_id));
            }
            if leading.0 != term {
                leading = (term, Instant::now());
            }
            let (_, since) = leading;
            report_messages_out(node, &mut counted).await;
            // There may be very many dispatchers and deliveries, so keep this off the async worker
            // threads.
            let unused = node.reading(move |node| forget_ended(node, term)).await;
            for unsubscribe in unused.unwrap_or_default() {
                // On failure, the next sweep retries.
                let _ = node.proposer.propose(&Command::Unsubscribe(unsubscribe)).await;
            }
            lite_topics::sweep(node, since.elapsed()).await;
            purge_topics(node, clock::now_ms()).await;
        } else {
            node.lanes.filter_bytes.store(0, Ordering::Relaxed);
        }
    }
}

/// Purges the deleted topics whose grace period has ended at `now_ms`.
async fn purge_topics(node: &Node, now_ms: u64) {
    let until_ms = now_ms.saturating_sub(UNDELETE_WITHIN_MS);
    loop {
        let expired = node.state.read().last_deleted(|topic| topic.deleted_ms <= until_ms);
        let Some(topic) = expired else { return };
        let purge = Command::PurgeTopic(wire::PurgeTopic { topic_id: topic.id });
        if node.proposer.propose(&purge).await.is_err() {
            // The next sweep retries.
            return;
        }
        tracing::info!(
            topic = topic.name.as_str(),
            "purged a deleted topic after its grace period"
        );
    }
}

/// The times of the next infrequent scans, as Unix time in milliseconds.
#[derive(Default)]
struct NextLooks {
    /// The next scan that includes long-expired deliveries.
    old_ms: u64,
    /// The next scan for deliveries to renew.
    renewals_ms: u64,
}

/// The actions that one scan has collected.
#[derive(Default)]
struct Due {
    renew: Vec<wire::Receipt>,
    /// Deliveries whose owner is gone.
    abandoned: Vec<wire::Receipt>,
    exhausted: Vec<wire::Receipt>,
    wake: Vec<(u32, u32)>,
    /// The lite topics whose long polls to wake, as (topic ID, queue ID).
    wake_lite: Vec<(u32, u32)>,
}

/// Adds the messages that this node has delivered since the last report to the replicated total.
/// `counted` is the number already reported. A leader crash loses the count of its last seconds.
async fn report_messages_out(node: &Node, counted: &mut u64) {
    let given = node.traffic.given();
    let messages_out = given - *counted;
    let command = Command::Renew(wire::Renew { messages_out, ..Default::default() });
    if messages_out > 0 && node.proposer.propose(&command).await.is_ok() {
        *counted = given;
    }
}

/// Drops stale dispatcher state. Returns the subscriptions that no consumer has used recently; they
/// must be removed, so that their messages are not deferred forever.
fn forget_ended(node: &Node, term: u64) -> Vec<wire::Unsubscribe> {
    let subscribed = node.state.find_all(&node.state.consumed(), |state, ids| {
        let subscriptions = &state.consumptions.get(ids)?.subscriptions;
        Some((*ids, subscriptions.len(), subscriptions.iter().map(long_bytes).sum::<usize>()))
    });
    node.lanes.filter_bytes.store(subscribed.iter().map(|it| it.2).sum(), Ordering::Relaxed);
    // Include filters from previous terms, because they may use up a consumer group's filter limit.
    for (ids, ..) in subscribed.into_iter().filter(|(_, count, _)| *count > 1) {
        node.lanes.lane(term, ids).note_filters(&node.state, ids);
    }
    let mut unused = Vec::new();
    for (ids, lane) in node.lanes.used(term) {
        if node.state.read().consumptions.get(&ids).is_none() {
            // A long poll that waits on this dispatcher rechecks within a second.
            node.lanes.forget(ids);
            continue;
        }
        lane.forget_ended(&node.state, ids);
        let unseen = lane.unseen_for(SUBSCRIBED_FOR, &node.state, ids).into_iter();
        unused.extend(unseen.map(|subscription| wire::Unsubscribe {
            group_id: ids.0,
            topic_id: ids.1,
            subscription: Some(subscription),
        }));
    }
    unused
}

/// Runs one scan and executes the resulting actions. Returns whether urgent work remains, in which
/// case the caller must not sleep: live clients must not lose their messages.
async fn process_due(node: &Node, term: u64, next: &mut NextLooks) -> bool {
    // Start this term's collection of client lists, which `Clients::is_alive` depends on.
    node.clients.told_since(term);
    let now_ms = clock::not_before(node.state.read().time_ms);
    let mut due = Due::default();
    let (with_old, with_renewals) = (now_ms >= next.old_ms, now_ms >= next.renewals_ms);
    let from_ms = if with_old { 0 } else { now_ms.saturating_sub(LATELY_MS) };
    let mut ids = Vec::from_iter(node.state.read().consumptions.ids_with_work(from_ms..now_ms + 1));
    let mut seen = HashSet::new();
    ids.retain(|ids| seen.insert(*ids));
    let started = Instant::now();
    for together in ids.chunks(LOOKS_TOGETHER) {
        for ids in together {
            if with_renewals {
                collect_renewals(node, term, *ids, now_ms, &mut due);
            }
            collect(node, term, *ids, now_ms, &mut due);
        }
        tokio::task::yield_now().await;
    }
    let took_ms = started.elapsed().as_millis() as u64;
    if with_renewals && due.renew.len() < DUE_MAX {
        next.renewals_ms = now_ms + RENEWALS_INTERVAL_MS;
    }
    for ids in due.wake {
        node.lanes.wake_lane(ids);
    }
    node.lanes.wake_lite(&node.state, &due.wake_lite);
    // A renewal in the log shows later leaders that the delivery was confirmed.
    let arrived = node.lanes.take_arrived(&node.state, ARRIVED_FOR, ARRIVED_MAX);
    let has_more_arrived = arrived.len() >= ARRIVED_MAX;
    due.renew.extend(arrived);
    // If a renewal fails, a later scan finds the delivery again.
    let is_done = renew(node, &due.renew, now_ms + RENEWAL_MS, &due.abandoned).await;
    let is_full = has_more_arrived || due.renew.len().max(due.abandoned.len()) >= DUE_MAX;
    let mut more = is_done && is_full;
    // Each applied entry collects some garbage, so propose an empty renewal while any remains.
    if node.state.read().has_forgotten() {
        more |= node.proposer.propose(&Command::Renew(wire::Renew::default())).await.is_ok();
    }
    let has_all_exhausted = due.exhausted.len() < DUE_MAX;
    let exhausted = due.exhausted.into_iter().map(async |receipt| {
        let command =
            Command::DeadLetter(wire::DeadLetter { receipt: Some(receipt), exhausted: true });
        if let Ok(CommandReply::Done) = node.proposer.propose(&command).await {
            ack::count_dead_letter(node, (receipt.group_id, receipt.topic_id));
        }
    });
    join_all(exhausted).await;
    if with_old && !more && has_all_exhausted {
        next.old_ms = now_ms + OLD_INTERVAL_MS.max(OLD_AGAIN_AFTER * took_ms);
    }
    more
}

/// Collects the actions for one consumer group and topic, within the limit for each action.
fn collect(node: &Node, term: u64, ids: (u32, u32), now_ms: u64, due: &mut Due) {
    collect_overdue(node, term, ids, now_ms, due);
    let state = node.state.read();
    let Some(consumption) = state.consumptions.get(&ids) else { return };
    let max_attempts = state.groups.get(&ids.0).map_or(u32::MAX, |group| group.max_attempts);
    let past = (0, 0, 0)..(now_ms + 1, 0, 0);
    // Stale index entries left by an offset reset count towards the limit. They are removed soon.
    let exhausted = consumption.free(max_attempts.., past.clone());
    let exhausted = exhausted.take(DUE_MAX.saturating_sub(due.exhausted.len()));
    due.exhausted.extend(exhausted.filter_map(|(_, queue_id, offset)| {
        delivery(consumption, ids, queue_id, offset).map(|(_, receipt)| receipt)
    }));
    let lately = (now_ms.saturating_sub(WOKEN_FOR_MS), 0, 0)..past.end;
    let mut back = consumption.free(..max_attempts, lately);
    if state.topics.get(&ids.1).is_some_and(Topic::is_lite) {
        due.wake_lite.extend(back.take(DUE_MAX).map(|(_, queue_id, _)| (ids.1, queue_id)));
    } else if back.next().is_some() {
        due.wake.push(ids);
    }
}

/// Returns the time before which a delivery must have expired for its owner's grace period to be
/// over.
fn grace_over_ms(now_ms: u64) -> u64 {
    (now_ms + 1).saturating_sub(OWNER_GRACE_MS)
}

/// Collects the deliveries of live clients that are about to expire. They are scanned separately,
/// so that a large backlog from dead clients cannot delay them.
fn collect_renewals(node: &Node, term: u64, ids: (u32, u32), now_ms: u64, due: &mut Due) {
    let soon = grace_over_ms(now_ms)..now_ms + RENEW_BEFORE_MS + 1;
    each_owned(node, term, ids, now_ms, soon, |receipt, is_kept| {
        let has_room = due.renew.len() < DUE_MAX;
        if is_kept && has_room {
            due.renew.push(receipt);
        }
        has_room
    });
}

/// Collects owned deliveries whose grace period is over. They are renewed if the owner is alive,
/// and abandoned otherwise.
fn collect_overdue(node: &Node, term: u64, ids: (u32, u32), now_ms: u64, due: &mut Due) {
    each_owned(node, term, ids, now_ms, 0..grace_over_ms(now_ms), |receipt, is_kept| {
        let has_room = due.renew.len() < 2 * DUE_MAX && due.abandoned.len() < DUE_MAX;
        if has_room {
            let receipts = if is_kept { &mut due.renew } else { &mut due.abandoned };
            receipts.push(receipt);
        }
        has_room
    });
}

/// Calls `add` for each owned delivery that expires within `times`, with a flag for whether to
/// renew it. Stops when `add` returns `false`.
fn each_owned(
    node: &Node,
    term: u64,
    ids: (u32, u32),
    now_ms: u64,
    times: Range<u64>,
    mut add: impl FnMut(wire::Receipt, bool) -> bool,
) {
    let lane = node.lanes.lane(term, ids);
    let mut from = (times.start, 0, 0);
    'steps: loop {
        let state = node.state.read();
        let Some(consumption) = state.consumptions.get(&ids) else { return };
        // Cache liveness per client, because one client may own thousands of deliveries.
        let mut alive: HashMap<&str, bool> = HashMap::new();
        for place in consumption.owned.range(from..(times.end, 0, 0)) {
            let (visible_at_ms, queue_id, offset) = *place;
            // Skip stale index entries. An offset reset may leave very many of them.
            if let Some((record, receipt)) = delivery(consumption, ids, queue_id, offset) {
                let owner = record.client_id().map_or("", |client_id| client_id);
                let is_kept = now_ms.saturating_sub(record.delivered_ms) < RENEWED_FOR_MS
                    && *alive.entry(owner).or_insert_with(|| node.clients.is_alive(owner))
                    // An earlier renewal proves that a previous leader confirmed the delivery.
                    && (record.is_renewed() || lane.is_confirmed(&receipt));
                if !add(receipt, is_kept) {
                    return;
                }
            }
            if state.is_enough() {
                from = (visible_at_ms, queue_id, offset + 1);
                continue 'steps;
            }
        }
        return;
    }
}

/// Returns the in-flight record and the receipt of a delivery.
fn delivery(
    consumption: &Consumption,
    (group_id, topic_id): (u32, u32),
    queue_id: u32,
    offset: u64,
) -> Option<(&Out, wire::Receipt)> {
    let record = consumption.delivery(queue_id, offset).and_then(Delivery::out)?;
    let receipt = wire::Receipt { group_id, topic_id, queue_id, offset, nonce: record.nonce };
    Some((record, receipt))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::broker::assemble_alone;

    /// Delivers messages of topic 1 to a client of consumer group 1. Returns the last receipt.
    pub(crate) async fn hand_out(
        node: &Node,
        offsets: Range<u64>,
        client_id: &str,
        visible_at_ms: u64,
    ) -> wire::Receipt {
        let part = wire::QueueCheckout {
            from_offset: offsets.start,
            next_offset: offsets.end,
            taken: offsets.collect(),
            ..Default::default()
        };
        let checkout = wire::Checkout {
            group_id: 1,
            topic_id: 1,
            queues: vec![part],
            visible_at_ms,
            renew_client_id: client_id.to_owned(),
            ..Default::default()
        };
        let granted = match node.proposer.propose(&Command::Checkout(checkout)).await {
            Ok(CommandReply::CheckedOut(granted)) => granted,
            other => panic!("{other:?}"),
        };
        let last = granted.last().unwrap();
        let (queue_id, offset, nonce) = (last.queue_id, last.offset, last.nonce);
        wire::Receipt { group_id: 1, topic_id: 1, queue_id, offset, nonce }
    }

    /// Creates topic 1 and consumer group 1. Returns the leader's term.
    async fn create(node: &Node, max_attempts: u32) -> u64 {
        let term = node.until_leading().await;
        let (topic, group) = ("t".to_owned(), "g".to_owned());
        let topic = Command::CreateTopic(wire::CreateTopic { name: topic, ..Default::default() });
        let group = wire::CreateGroup { name: group, max_attempts, ..Default::default() };
        for command in [topic, Command::CreateGroup(group)] {
            node.proposer.propose(&command).await.unwrap();
        }
        term
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn filters_from_before_this_leadership_count_and_expire() {
        let (node, raft, _directory) = assemble_alone().await;
        let term = create(&node, 1).await;
        for tag in ["a", "b"] {
            let subscription =
                wire::Subscription { expression: tag.repeat(1000), ..Default::default() };
            let subscription = Some(subscription);
            let subscribe =
                wire::Subscribe { group_id: 1, topic_id: 1, subscription, from_first: false };
            node.proposer.propose(&Command::Subscribe(subscribe)).await.unwrap();
        }
        assert!(forget_ended(&node, term).is_empty());
        assert_eq!(node.lanes.filter_bytes.load(Ordering::Relaxed), 2000);
        let unseen = node.lanes.lane(term, (1, 1)).unseen_for(Duration::ZERO, &node.state, (1, 1));
        assert_eq!(unseen.len(), 2);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn messages_without_attempts_left_do_not_wait_for_the_next_second() {
        let (node, raft, _directory) = assemble_alone().await;
        let term = create(&node, 1).await;
        hand_out(&node, 0..DUE_MAX as u64 + 1, "", 1).await;
        let mut next = NextLooks::default();
        process_due(&node, term, &mut next).await;
        assert_eq!(next.old_ms, 0, "one exhausted message remains");
        process_due(&node, term, &mut next).await;
        assert!(next.old_ms > 0);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn groups_that_nobody_comes_back_to_are_not_looked_at_each_time() {
        let (node, raft, _directory) = assemble_alone().await;
        let term = create(&node, 2).await;
        hand_out(&node, 0..1, "", 1).await;
        let mut next = NextLooks::default();
        for is_looked_at in [true, false] {
            process_due(&node, term, &mut next).await;
            // Scanning a consumer group creates its dispatcher.
            assert_eq!(!node.lanes.used(term).is_empty(), is_looked_at);
            node.lanes.forget((1, 1));
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn renewals_are_looked_for_once_a_second_unless_some_are_left() {
        let (node, raft, _directory) = assemble_alone().await;
        let term = create(&node, 2).await;
        let mut next = NextLooks::default();
        let count = DUE_MAX as u64 + 1;
        hand_out(&node, 0..count, "lives", clock::now_ms() + RENEW_BEFORE_MS).await;
        for offset in 0..count {
            let state = node.state.read();
            let consumption = state.consumptions.get(&(1, 1)).unwrap();
            let (_, receipt) = delivery(consumption, (1, 1), 0, offset).unwrap();
            drop(state);
            node.lanes.lane(term, (1, 1)).confirm(&receipt);
        }
        assert!(process_due(&node, term, &mut next).await);
        assert_eq!(next.renewals_ms, 0, "one renewal remains");
        process_due(&node, term, &mut next).await;
        assert!(next.renewals_ms > 0);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_living_client_keeps_its_message_behind_many_abandoned_ones() {
        const MANY: u64 = 3 * DUE_MAX as u64;
        let (node, raft, _directory) = assemble_alone().await;
        let term = create(&node, 2).await;
        hand_out(&node, 0..MANY, "", 1).await;
        hand_out(&node, MANY..2 * MANY, "gone", 1).await;
        let soon_ms = clock::now_ms() + RENEW_BEFORE_MS / 2;
        let receipt = hand_out(&node, 2 * MANY..2 * MANY + 1, "lives", soon_ms).await;
        // Confirm only the live client's delivery.
        node.lanes.lane(term, (1, 1)).confirm(&receipt);
        // The first scan must renew it, regardless of the backlog.
        process_due(&node, term, &mut NextLooks::default()).await;
        let record = node.state.read().delivery(&receipt).and_then(Delivery::out).cloned();
        let kept_until_ms = record.unwrap().visible_at_ms;
        assert!(kept_until_ms > soon_ms, "the delivery was not renewed");

        let begin_ms = clock::now_ms();
        let next = 2 * MANY + 1;
        let receipts = [
            hand_out(&node, next..next + 1, "lives", begin_ms + RENEWAL_MS).await,
            hand_out(&node, next + 1..next + 2, "lives", begin_ms + RENEWAL_MS).await,
        ];
        node.lanes.confirm(Some(term), receipts[0]);
        let is_renewed = |receipt: wire::Receipt| {
            let state = node.state.read();
            state.delivery(&receipt).and_then(Delivery::out).unwrap().is_renewed()
        };
        let look = async || {
            process_due(&node, term, &mut NextLooks::default()).await;
            receipts.map(is_renewed)
        };
        assert_eq!(look().await, [false, false], "the first renewal is delayed");
        tokio::time::sleep(Duration::from_millis(1_010)).await;
        assert_eq!(look().await, [true, false], "only the confirmed delivery is renewed");

        let soon_ms = clock::now_ms() + RENEWAL_MS;
        let receipt = hand_out(&node, next + 2..next + 3, "lives", soon_ms).await;
        node.lanes.confirm(Some(term), receipt);
        // Confirm the delivery as if another node had been the leader at the time.
        node.lanes.confirm(None, receipts[1]);
        tokio::select! {
            biased;
            () = renew_before_hand_overs(&node) => unreachable!("the node is still running"),
            // The transfer fails, because the group has only one node.
            handed_over = node.raft.transfer_leader(None) => assert!(handed_over.is_err()),
        }
        let renewed = [receipt, receipts[1]].map(is_renewed);
        assert_eq!(renewed, [true, true], "a leadership transfer renews without the delay");
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_delivery_whose_renewal_got_lost_with_the_leadership_is_renewed_by_the_next_leader() {
        let (node, raft, _directory) = assemble_alone().await;
        let term = create(&node, 2).await;
        let receipt = hand_out(&node, 0..1, "lives", clock::now_ms() + RENEWAL_MS).await;
        node.lanes.confirm(Some(term), receipt);
        let take = || node.lanes.take_arrived(&node.state, Duration::ZERO, usize::MAX);
        assert_eq!(take(), [receipt]);
        // The renewal was not committed, so this node reports the delivery to the next leader, or
        // renews it if it is elected again.
        assert_eq!(node.lanes.arrived_within(Duration::MAX), [receipt]);
        assert_eq!(take(), [receipt]);
        let renew = wire::Renew {
            receipts: vec![receipt],
            visible_at_ms: clock::now_ms() + RENEWAL_MS + 1,
            ..Default::default()
        };
        node.proposer.propose(&Command::Renew(renew)).await.unwrap();
        assert!(take().is_empty());
        assert!(node.lanes.arrived_within(Duration::MAX).is_empty());
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_deleted_topic_is_purged_after_its_grace_period() {
        let (node, raft, _directory) = assemble_alone().await;
        node.until_leading().await;
        let create = wire::CreateTopic { name: "t".to_owned(), ..Default::default() };
        let times = wire::Times { id: 7, ..Default::default() };
        let create = Command::At(Box::new(Command::CreateTopic(create)), times);
        for command in [create, Command::DeleteTopic(wire::DeleteTopic { name: "t".to_owned() })] {
            node.proposer.propose(&command).await.unwrap();
        }
        let deleted_ms = node.state.read().deleted_topics[&1].record.deleted_ms;
        for (age_ms, count) in [(UNDELETE_WITHIN_MS - 1, 1), (UNDELETE_WITHIN_MS, 0)] {
            purge_topics(&node, deleted_ms + age_ms).await;
            assert_eq!(node.state.read().deleted_topics.len(), count);
        }
        raft.shutdown().await;
    }
}

//! What the leader does automatically about deliveries whose time ran out: keep them for an owner that
//! lives, move exhausted ones to the dead letters, wake somebody for the rest. It also commits the offsets that
//! came with pulls, and purges deleted topics when their grace period has ended.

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
/// When the time between two looks is longer than this, the process stood still.
const STOOD_STILL_FROM: Duration = Duration::from_secs(5);
/// Deliveries of each kind dealt with in one look, so that a flood does not block others. Twice as many are renewed:
/// those whose time is nearly over, and those whose time was over before they were renewed.
const DUE_MAX: usize = 1024;
/// Deliveries in one command that renews them.
const RENEWED_MAX: usize = 256;
/// How long after its time a message that an owner held is left to the owner.
const OWNER_GRACE_MS: u64 = 2_000;
/// What a consumer that lives may lose is due for less time than this.
const LATELY_MS: u64 = RENEW_BEFORE_MS + 2 * OWNER_GRACE_MS;
/// Time between two looks at consumers whose messages are due for longer. Nobody comes for them, in very many groups perhaps.
const OLD_INTERVAL_MS: u64 = 1_000;
/// And this many times as long as the last such look took.
const OLD_AGAIN_AFTER: u64 = 20;
/// Time between two looks for deliveries to renew. Each look passes over all that a dead client left behind.
const RENEWALS_INTERVAL_MS: u64 = 1_000;
/// Groups and topics that are looked at before others have their turn on this thread.
const LOOKS_TOGETHER: usize = 64;
/// How long a delivery waits for its first renewal: most are consumed before, and cost no entry in the log.
const ARRIVED_FOR: Duration = Duration::from_secs(1);
/// Deliveries renewed in one look since they have arrived.
const ARRIVED_MAX: usize = 256;
/// Time between two clean-ups of what is remembered about clients and deliveries.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// How long messages are held back for a filter with which nobody receives: a waiting receive takes
/// 20 s at the most, and a consumer at work may take a while to come back.
const SUBSCRIBED_FOR: Duration = Duration::from_secs(120);
/// A message is not kept for its owner for longer than this.
const RENEWED_FOR_MS: u64 = 3 * 3_600_000;
/// How long receives are woken for a message that came back. Afterwards none that waits wants it; each also looks by
/// itself every second.
const WOKEN_FOR_MS: u64 = OWNER_GRACE_MS + 1_000;

/// Runs until `stop`.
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

/// Before this node hands leadership over, renews what arrived lately: later leaders would not know that it did.
async fn renew_before_hand_overs(node: &Node) {
    let mut hand_overs = node.raft.hand_overs();
    while let Some(_waits) = hand_overs.recv().await {
        let take = |node: &Node| node.lanes.take_arrived(&node.state, Duration::ZERO, usize::MAX);
        let arrived = node.reading(take).await.unwrap_or_default();
        // Also what was delivered in this millisecond counts as renewed.
        let visible_at_ms = clock::not_before(node.state.read().time_ms) + RENEWAL_MS + 1;
        renew(node, &arrived, visible_at_ms, &[]).await;
        commit_pulled(node).await;
    }
}

/// Renews and abandons deliveries, with commands that take turns with those of clients. Returns whether all were applied.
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
            // There may be very many lanes and deliveries: not on a thread that serves clients.
            let unused = node.reading(move |node| forget_ended(node, term)).await;
            for unsubscribe in unused.unwrap_or_default() {
                // Otherwise the next sweep does it.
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
            // The next sweep does it.
            return;
        }
        tracing::info!(
            topic = topic.name.as_str(),
            "purged a deleted topic after its grace period"
        );
    }
}

/// When to look again for what is not looked for each time, in milliseconds since 1970.
#[derive(Default)]
struct NextLooks {
    /// Deliveries that are due for long.
    old_ms: u64,
    /// Deliveries to renew.
    renewals_ms: u64,
}

/// Actions for deliveries that are due.
#[derive(Default)]
struct Due {
    renew: Vec<wire::Receipt>,
    /// The client that they were kept for is gone.
    abandoned: Vec<wire::Receipt>,
    exhausted: Vec<wire::Receipt>,
    wake: Vec<(u32, u32)>,
    /// Topic id and queue id.
    wake_lite: Vec<(u32, u32)>,
}

/// Adds the messages that this node delivered since the last report to the totals of the group, which already include
/// the first `counted`. When a leader crashes, those of its last seconds are missing.
async fn report_messages_out(node: &Node, counted: &mut u64) {
    let given = node.traffic.given();
    let messages_out = given - *counted;
    let command = Command::Renew(wire::Renew { messages_out, ..Default::default() });
    if messages_out > 0 && node.proposer.propose(&command).await.is_ok() {
        *counted = given;
    }
}

/// Forgets what has ended. Returns subscriptions that no consumer has used lately: they must go, so that their messages are
/// not held back forever.
fn forget_ended(node: &Node, term: u64) -> Vec<wire::Unsubscribe> {
    let subscribed = node.state.find_all(&node.state.consumed(), |state, ids| {
        let subscriptions = &state.consumptions.get(ids)?.subscriptions;
        Some((*ids, subscriptions.len(), subscriptions.iter().map(long_bytes).sum::<usize>()))
    });
    node.lanes.filter_bytes.store(subscribed.iter().map(|it| it.2).sum(), Ordering::Relaxed);
    // Also those from before this leadership: they may take all the room that a group has for filters.
    for (ids, ..) in subscribed.into_iter().filter(|(_, count, _)| *count > 1) {
        node.lanes.lane(term, ids).note_filters(&node.state, ids);
    }
    let mut unused = Vec::new();
    for (ids, lane) in node.lanes.used(term) {
        if node.state.read().consumptions.get(&ids).is_none() {
            // A receive that waits there looks again within a second.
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

/// Returns whether there is more that cannot wait: clients that live must keep what they work on.
async fn process_due(node: &Node, term: u64, next: &mut NextLooks) -> bool {
    // From now on: see `Clients::is_alive`.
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
    // Their renewal tells later leaders that they arrived.
    let arrived = node.lanes.take_arrived(&node.state, ARRIVED_FOR, ARRIVED_MAX);
    let has_more_arrived = arrived.len() >= ARRIVED_MAX;
    due.renew.extend(arrived);
    // What is not renewed now is looked at again.
    let is_done = renew(node, &due.renew, now_ms + RENEWAL_MS, &due.abandoned).await;
    let is_full = has_more_arrived || due.renew.len().max(due.abandoned.len()) >= DUE_MAX;
    let mut more = is_done && is_full;
    // Each entry that is applied frees some of what was forgotten: one is written even when it renews nothing.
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

/// Adds what is to be done in one consumption, each kind within its own limit.
fn collect(node: &Node, term: u64, ids: (u32, u32), now_ms: u64, due: &mut Due) {
    collect_overdue(node, term, ids, now_ms, due);
    let state = node.state.read();
    let Some(consumption) = state.consumptions.get(&ids) else { return };
    let max_attempts = state.groups.get(&ids.0).map_or(u32::MAX, |group| group.max_attempts);
    let past = (0, 0, 0)..(now_ms + 1, 0, 0);
    // Stale places, which a reset left in the index, count towards the limit: they are removed soon.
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

/// The grace of an owner is over for deliveries whose time ends before this one.
fn grace_over_ms(now_ms: u64) -> u64 {
    (now_ms + 1).saturating_sub(OWNER_GRACE_MS)
}

/// Adds deliveries of living clients whose time is nearly over. They do not wait for what others left behind, of which there
/// may be very much.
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

/// Adds deliveries that were kept for a client and whose time is over: to be renewed if it lives, and abandoned if it is gone.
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

/// Calls `add` with each delivery that is kept for a client and whose time ends in `times`, and with whether the client is
/// to keep it, until it says `false`.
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
        // Asked once for each client, who may hold thousands.
        let mut alive: HashMap<&str, bool> = HashMap::new();
        for place in consumption.owned.range(from..(times.end, 0, 0)) {
            let (visible_at_ms, queue_id, offset) = *place;
            // Otherwise it is stale: a reset left it in the index, perhaps with very many others.
            if let Some((record, receipt)) = delivery(consumption, ids, queue_id, offset) {
                let owner = record.client_id().map_or("", |client_id| client_id);
                let is_kept = now_ms.saturating_sub(record.delivered_ms) < RENEWED_FOR_MS
                    && *alive.entry(owner).or_insert_with(|| node.clients.is_alive(owner))
                    // An earlier leader renewed it, and knew that it had arrived.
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

/// The record of a delivery, and what names it.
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

    /// Hands out messages of topic 1 to a client of group 1. Returns the receipt of the last one.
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

    /// Creates topic 1 and consumer group 1. Returns the term in which the node leads.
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
        assert_eq!(next.old_ms, 0, "one is left");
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
            // A look makes a lane.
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
        assert_eq!(next.renewals_ms, 0, "one is left");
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
        // Only this one has arrived.
        node.lanes.lane(term, (1, 1)).confirm(&receipt);
        // In the first round, whatever others left behind.
        process_due(&node, term, &mut NextLooks::default()).await;
        let record = node.state.read().delivery(&receipt).and_then(Delivery::out).cloned();
        let kept_until_ms = record.unwrap().visible_at_ms;
        assert!(kept_until_ms > soon_ms, "it goes to somebody else");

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
        assert_eq!(look().await, [false, false], "most are consumed at once");
        tokio::time::sleep(Duration::from_millis(1_010)).await;
        assert_eq!(look().await, [true, false], "a later leader knows which one has arrived");

        let soon_ms = clock::now_ms() + RENEWAL_MS;
        let receipt = hand_out(&node, next + 2..next + 3, "lives", soon_ms).await;
        node.lanes.confirm(Some(term), receipt);
        // As if another node had led then.
        node.lanes.confirm(None, receipts[1]);
        tokio::select! {
            biased;
            () = renew_before_hand_overs(&node) => unreachable!("the node lives"),
            // There is nobody else.
            handed_over = node.raft.transfer_leader(None) => assert!(handed_over.is_err()),
        }
        let renewed = [receipt, receipts[1]].map(is_renewed);
        assert_eq!(renewed, [true, true], "a leader that goes on purpose does not wait for that");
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
        // Its renewal was not committed: this node tells the next leader, or leads again.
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

//! Retention: removes the messages that are no longer live, and deletes the segments that they have freed.
//!
//! In each round, the leader runs the [`cleaner`], and marks the cleaned segments as expired in the segment
//! manifest (the replicated list of segments). Every node then deletes their files. A segment's age is
//! based on the timestamp of its last entry. A message's age counts from when it was enqueued: from the due
//! time for a delayed message, and from the dead-lettering for a dead letter.
//!
//! A topic's shorter retention and a message's time to live remove messages before their segments. With
//! tiered storage (`tiering`), segments that do not fit on the disks are uploaded instead of deleted.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_proto::ids::TopicQueue;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ProblemKind;
use raftmq_proto::time::LogTime;
use raftmq_raft_store::state::manifest;
use raftmq_raft_store::timer::{sleep_aligned, until_aligned};
use raftmq_state::command::Command;
use raftmq_state::key_index::{self, Cleanup};
use raftmq_state::{self as state, Completion, Rules, TrimBudget};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::cleaner::{self, Round};
use super::{disk, remote_consumers};
use crate::node::Node;

/// The interval between rounds while a disk is nearly full, and between checks for expired messages.
const URGENT_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a round that has left nothing to do, as a multiple of its duration. Measuring very many
/// queues takes long, and a full disk would otherwise repeat it continuously.
const PAUSE_FACTOR: u32 = 4;
/// The maximum number of trims per round for topics with a shorter retention time.
const EXPIRING_TRIMS_MAX: usize = 1000;
/// The size of an index's deleted rows from which they are compacted.
const COMPACTED_BYTES_MIN: u64 = 1 << 20;

/// Runs retention periodically, one round at a time, until `stop` is cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let expiry = stop.run_until_cancelled(expire_messages(&node));
        let compaction = stop.run_until_cancelled(run_compactions(&node));
        tokio::join!(run_rounds(&node, &stop), expiry, compaction);
    })
}

async fn run_rounds(node: &Node, stop: &CancellationToken) {
    let mut has_more = false;
    let mut pause = Duration::ZERO;
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = async { tokio::join!(wait_for_next_round(node, has_more), tokio::time::sleep(pause)).0 } => (),
        }
        node.retention_rounds.fetch_add(1, Ordering::Relaxed);
        let is_leader = node.leading_term().is_some();
        let may_expire = remote_consumers::adopt(node).await.is_ok() && node.may_expire_messages();
        let started = Instant::now();
        has_more = may_expire && run_round(node).await;
        report_full_disk(node).await;
        pause = if has_more { Duration::ZERO } else { started.elapsed() * PAUSE_FACTOR };
        pause = pause.min(node.config.retention_interval);
        if is_leader {
            expire_segments(node).await;
        }
        if let Err(error) = node.raft.reclaim(disk::is_low_on_space(node)).await {
            tracing::warn!(%error, "failed to delete expired segments");
        }
        node.raft.problems.update(ProblemKind::TieredStorageFailed, node.raft.tier_failure());
    }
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
    // The cleaner plans with the effects that its commands have at the later levels.
    let rules = Rules::of_group(&node.raft);
    if rules.is_retired() || awaits_upgrade(node, rules) {
        return false;
    }
    // Use the round's start time. Under steady load, using the current time would never finish.
    let now = node.recorded_log_time();
    let has_more = cleaner::run_round(node).await == Some(Round::Paused);
    for _ in 0..EXPIRING_TRIMS_MAX {
        let expired = node.spawn_blocking(move |node| has_expired_queues(node, now)).await;
        let command = Command::Trim(wire::Trim::default());
        if expired != Some(true) || node.proposer.propose(&command).await.is_err() {
            break;
        }
    }
    prune_indexes(node).await;
    has_more
}

/// Returns whether the broker group is about to reach a level that keeps more messages, and has the space to wait.
fn awaits_upgrade(node: &Node, rules: &Rules) -> bool {
    let next = Rules::of(node.config.feature_level).unwrap_or(rules);
    next.keeps_unconsumed
        && !rules.keeps_unconsumed
        && node.settings().retention_bytes() == 0
        && node.disk_budget.shortfall_bytes() == 0
}

/// Deletes the index rows that have become obsolete since their messages were trimmed.
async fn prune_indexes(node: &Node) {
    let now = node.log_time();
    let find = move |node: &Node| key_index::cleanup(&node.state, node.raft.store(), now);
    let Some(cleanup) = node.spawn_blocking(find).await.flatten() else { return };
    if cleanup == Cleanup::AwaitsOpenSegment {
        let open_start = node.raft.applied().open_segment.first_index;
        if node.state.read().trimmed_before.get() < open_start {
            return;
        }
        // Without sends, the open segment would never fill up.
        node.raft.seal_with_next_entry();
    }
    if let Err(error) = node.proposer.propose(&Command::Trim(wire::Trim::default())).await {
        tracing::debug!(%error, "failed to prune the indexes; retrying in the next round");
    }
}

async fn run_compactions(node: &Node) {
    let mut freed_bytes = 0;
    loop {
        compact_state(node, &mut freed_bytes).await;
        wait_for_next_round(node, false).await;
    }
}

/// Reports the size of the state store, and frees the space of deleted index rows, which RocksDB would do only
/// under further writes. `freed_bytes` is the size of those rows since the last full compaction.
async fn compact_state(node: &Node, freed_bytes: &mut u64) {
    let measure = |node: &Node| {
        let store = node.raft.store();
        let mut ranges = key_index::deleted_ranges(store);
        ranges.retain(|keys| store.disk_bytes(keys) >= COMPACTED_BYTES_MIN);
        let deleted_bytes: u64 = ranges.iter().map(|keys| store.disk_bytes(keys)).sum();
        (ranges, deleted_bytes, node.raft.state_sizes())
    };
    let Some((mut ranges, deleted_bytes, sizes)) = node.spawn_blocking(measure).await else {
        return;
    };
    metrics::gauge!("raftmq_state_store_bytes").set(sizes.store_bytes as f64);
    metrics::gauge!("raftmq_snapshot_bytes").set(sizes.snapshot_bytes as f64);
    if ranges.is_empty() {
        return;
    }
    // The other rows of the deleted messages are spread over the store. Rewriting it needs free space,
    // and pays off once the indexes have lost half as much as remains.
    *freed_bytes += deleted_bytes;
    let rest_bytes = sizes.store_bytes.saturating_sub(deleted_bytes);
    if 2 * *freed_bytes >= rest_bytes && node.raft.status().disk_free_bytes >= 4 * rest_bytes {
        ranges.push(vec![]..vec![u8::MAX]);
        *freed_bytes = 0;
    }
    if let Err(error) = node.raft.compact_state(ranges).await {
        tracing::warn!(%error, "failed to compact the state store");
    }
}

/// Returns whether any queue has messages that exceed its topic's retention time at `now`.
/// Scans as many queues as one trim does, which also warms the cache for that trim.
fn has_expired_queues(node: &Node, now: LogTime) -> bool {
    let store = node.raft.store();
    let expired = node.state.read().expired_queues(now).collect::<Vec<_>>();
    let mut pin_hint = state::PinHint::default();
    let is_expired = |ids: &TopicQueue| {
        state::has_expired_messages(&node.state, store, *ids, now, &mut pin_hint)
    };
    let expired = expired.into_iter().filter(is_expired);
    let mut budget = TrimBudget::default();
    expired.take_while(|ids| budget.charge(&node.state.read(), ids.topic)).count() > 0
}

/// Removes the unconsumed messages whose time to live has ended.
async fn expire_messages(node: &Node) {
    loop {
        node.wait_for_leadership().await;
        sleep_aligned(URGENT_INTERVAL).await;
        let next_s = node.state.read().next_expiry_s;
        if next_s.is_some_and(|next_s| next_s <= node.wall_time().get() / 1000) {
            while let Ok(Ok(Completion::Partial)) =
                node.proposer.execute(wire::ExpireMessages {}).await
            {}
        }
    }
}

/// Reports for as long as the leader rejects sends which disk is full, and what holds its space.
async fn report_full_disk(node: &Node) {
    let mut summary = node.leading_term().and_then(|_| node.disk_budget.send_block_reason());
    if let Some(summary) = &mut summary
        && let Some(holders) = node.spawn_blocking(disk::describe_holders).await
    {
        *summary = format!("{summary}; {holders}");
    }
    node.update_problem(ProblemKind::DiskFull, summary);
}

/// Marks the trimmed segments as expired.
async fn expire_segments(node: &Node) {
    let find = |node: &Node| {
        let expire_before = node.state.read().trimmed_before.get();
        let manifest = node.raft.store().manifest();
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
    use raftmq_proto::ids::TopicId;
    use raftmq_state::command::{NewMessage, Send};

    use super::*;
    use crate::node::test_util::single_node_fixture_with;

    #[tokio::test(flavor = "multi_thread")]
    async fn cleaner_waits_at_a_retired_level_but_not_at_the_level_of_the_previous_release() {
        for (rules, is_trimmed) in [(Rules::OLDEST, false), (Rules::PREVIOUS, true)] {
            let (node, raft, _directory) = single_node_fixture_with(|config| {
                config.feature_level = rules.level;
                config.segment_bytes = 64 << 10;
                config.retention_bytes = 1;
            })
            .await;
            node.wait_for_leadership().await;
            let topic =
                wire::CreateTopic { name: "t".to_owned(), queue_count: 1, ..Default::default() };
            node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
            for number in 0..5 {
                let message_id = vec![number].into();
                let record = vec![0; 50 << 10].into();
                let messages = vec![NewMessage { message_id, record, ..Default::default() }];
                let send = Command::Send(Send { topic_id: TopicId(1), messages });
                node.proposer.propose(&send).await.unwrap();
            }
            run_round(&node).await;
            assert_eq!(node.state.read().trimmed_before.get() > 0, is_trimmed, "{rules:?}");
            raft.shutdown().await;
        }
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
        let mut until = u64::MAX;
        for number in 0_u32.. {
            let message_id = number.to_be_bytes().to_vec().into();
            let messages = vec![NewMessage { message_id, ..Default::default() }];
            node.proposer
                .propose(&Command::Send(Send { topic_id: TopicId(1), messages }))
                .await
                .unwrap();
            until = until.min(node.log_time().get() + retention_ms + 10);
            if node.log_time().get() > until {
                break;
            }
        }
        let applied = || node.raft.applied().position.unwrap().index;
        let before = applied();
        run_round(&node).await;
        assert_eq!(applied() - before, 1);
        raft.shutdown().await;
    }
}

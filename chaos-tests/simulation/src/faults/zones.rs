//! Checks that leadership returns to the preferred zone, but not too early or too often.

use std::time::Duration;

use raftmq_env::{draw, trace};
use tokio::time::{Instant, sleep};

use crate::group::nodes::{BrokerGroup, Crash, transfer};
use crate::plan::{PREFERRED_NODE, RETURN_DELAY};
use crate::wait::eventually;

/// The node that takes over from the preferred one.
const SUBSTITUTE: u64 = 1;
/// The time within which leadership must return. It exceeds the longest backoff.
const RETURN_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for which an obstacle to the return lasts.
const OBSTACLE_TIME: Duration = Duration::from_secs(14);
/// The time for which every return fails.
const RELAPSE_TIME: Duration = Duration::from_secs(40);
/// The most returns in [`RELAPSE_TIME`]. Doubling delays allow three, and one election may differ.
const RETURNS_MAX: u32 = 4;

/// Moves leadership out of the zone of a healthy group, and obstructs its return in a random way.
pub async fn check_return(group: &BrokerGroup) {
    expect_return(group).await;
    transfer(group, PREFERRED_NODE, Some(SUBSTITUTE)).await;
    match draw().between(0, 3) {
        0 => fail_every_return(group).await,
        1 => drain(group).await,
        2 => pin(group).await,
        _ => slow_disk(group).await,
    }
    expect_return(group).await;
}

async fn returns_within(group: &BrokerGroup, timeout: Duration) -> bool {
    // A former leader publishes the end of its leadership shortly after the transfer.
    sleep(Duration::from_millis(200)).await;
    eventually(timeout, || group.leader() == Some(PREFERRED_NODE)).await
}

async fn expect_return(group: &BrokerGroup) {
    if !returns_within(group, RETURN_TIMEOUT).await {
        trace::violation(format_args!("leadership did not return to the preferred zone"));
    }
}

async fn expect_no_return(group: &BrokerGroup, obstacle: &str) {
    if returns_within(group, OBSTACLE_TIME).await {
        trace::violation(format_args!("leadership returned to its zone despite {obstacle}"));
    }
}

async fn fail_every_return(group: &BrokerGroup) {
    let started_at = Instant::now();
    let mut returns = 0;
    while let Some(left) = RELAPSE_TIME.checked_sub(started_at.elapsed())
        && returns_within(group, left).await
    {
        returns += 1;
        transfer(group, PREFERRED_NODE, Some(SUBSTITUTE)).await;
    }
    if returns > RETURNS_MAX {
        trace::violation(format_args!("leadership returned {returns} times in {RELAPSE_TIME:?}"));
    }
}

/// Approves the stop of the preferred node. One approval outlasts [`OBSTACLE_TIME`].
async fn drain(group: &BrokerGroup) {
    sleep(RETURN_DELAY / 3).await;
    let Some((process, leader)) = group.leader_node() else { return };
    if process.run(async move { leader.raft().approve_stop(PREFERRED_NODE) }).await.is_ok() {
        expect_no_return(group, "a drain").await;
    }
}

/// Marks the transfer as manual, which holds until the former leader restarts.
async fn pin(group: &BrokerGroup) {
    let Some((process, former)) = group.node(PREFERRED_NODE) else { return };
    process.run(async move { former.raft().pin_leader() }).await;
    expect_no_return(group, "a manual transfer").await;
    group.kill(PREFERRED_NODE, Crash::default(), "restarted after maintenance");
}

async fn slow_disk(group: &BrokerGroup) {
    let disk = group.disk(PREFERRED_NODE);
    disk.set_faults(|faults| faults.flush_us = (250_000, 300_000));
    expect_no_return(group, "a slow disk").await;
    disk.set_faults(|faults| faults.flush_us = group.plan.flush_us);
}

//! Gray failures: the leader keeps running, and some of its heartbeats still arrive.

use std::time::Duration;

use anyhow::Context;
use raftmq_test_cluster::must;
use raftmq_test_cluster::shim::Settings;
use tokio::time::{Instant, sleep};

use super::{Effect, Testbed};

/// The time for which a stuttering disk hangs, and the time for which it then works.
pub(crate) const STUTTER: [Duration; 2] = [Duration::from_millis(1500), Duration::from_millis(50)];
/// The time for which a stuttering process is frozen, and the time for which it then runs.
pub(crate) const FREEZE: [Duration; 2] = [Duration::from_millis(500), Duration::from_millis(40)];

/// A partial failure of the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GrayFault {
    /// The links to and from the followers drop large packets (a path MTU black hole).
    LargePackets,
    /// Only the large packets from the followers are dropped, so the leader still commits.
    LargeInboundPackets,
    /// The leader receives no packet from the followers.
    OneWay,
    /// The leader reaches only one follower, which is too few in a group of five.
    Partial,
    /// The leader's flushes hang repeatedly, with fast flushes in between.
    StutteringDisk,
    /// The leader's process freezes repeatedly, each time for less than the election timeout.
    StutteringProcess,
}

impl GrayFault {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::LargePackets => "large-packets",
            Self::LargeInboundPackets => "large-inbound-packets",
            Self::OneWay => "one-way-packets",
            Self::Partial => "partial-partition",
            Self::StutteringDisk => "stuttering-disk",
            Self::StutteringProcess => "stuttering-process",
        }
    }
}

pub(super) async fn inject(
    testbed: &mut Testbed,
    fault: GrayFault,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let leader = testbed.cluster.wait_for_leader().await?;
    testbed.record_start([leader]);
    match fault {
        GrayFault::StutteringDisk => return stutter(testbed, leader, duration).await,
        GrayFault::StutteringProcess => return freeze(testbed, leader, duration).await,
        _ => (),
    }
    let namespaces = testbed.namespaces.as_ref().context("the drill has no network namespaces")?;
    let mut followers = testbed.cluster.names();
    let name = followers.remove(leader);
    let is_by_size = matches!(fault, GrayFault::LargePackets | GrayFault::LargeInboundPackets);
    let condition = if is_by_size { "meta length > 1400" } else { "" };
    for follower in followers.iter().skip(usize::from(fault == GrayFault::Partial)) {
        namespaces.drop_packets(follower, &name, condition)?;
        if matches!(fault, GrayFault::LargePackets | GrayFault::Partial) {
            namespaces.drop_packets(&name, follower, condition)?;
        }
    }
    sleep(duration).await;
    check_replaced(testbed, leader).await?;
    let count = namespaces.heal()?;
    Ok(Effect { observed: count > 0, evidence: format!("{count} packets were dropped") })
}

async fn stutter(
    testbed: &mut Testbed,
    leader: usize,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let shim = &mut testbed.shims[leader];
    let before = shim.counters()?.syncs_hung;
    let started_at = Instant::now();
    while started_at.elapsed() < duration {
        for (sync_hang, time) in [true, false].into_iter().zip(STUTTER) {
            shim.set(&Settings { sync_hang, ..Settings::default() })?;
            sleep(time).await;
        }
    }
    let count = shim.counters()?.syncs_hung - before;
    check_replaced(testbed, leader).await?;
    Ok(Effect { observed: count > 0, evidence: format!("{count} flushes hung") })
}

async fn freeze(
    testbed: &mut Testbed,
    leader: usize,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let started_at = Instant::now();
    let mut count = 0;
    while started_at.elapsed() < duration {
        for (signal, time) in ["STOP", "CONT"].into_iter().zip(FREEZE) {
            testbed.cluster.signal(leader, signal)?;
            sleep(time).await;
        }
        count += 1;
    }
    check_replaced(testbed, leader).await?;
    Ok(Effect { observed: count > 0, evidence: format!("the process was frozen {count} times") })
}

/// Checks that another node already leads. It does not wait, so that the end of the fault cannot help.
async fn check_replaced(testbed: &Testbed, faulty: usize) -> anyhow::Result<()> {
    let cluster = &testbed.cluster;
    let leader = cluster.leader_seen_by((faulty + 1) % cluster.size()).await?;
    must!(leader != faulty, "{} leads despite its fault", cluster.name(faulty));
    Ok(())
}

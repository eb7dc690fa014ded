//! Process faults: kills, pauses and restarts.

use std::time::{Duration, Instant};

use anyhow::Context;
use raftmq_test_cluster::process::is_stopped;
use rand::RngExt;
use rand::seq::SliceRandom;

use super::{Effect, Testbed};

/// The downtime of a simulated reboot, long enough for the broker to drop out of the routes.
pub(super) const REBOOT_DOWNTIME: Duration = Duration::from_secs(8);
const STORM_KILLS: usize = 12;

/// The brokers that a fault affects. They are selected when the fault starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The current leader.
    Leader,
    /// A random follower.
    Follower,
    /// The leader and enough random followers to form a majority.
    Majority,
    /// All brokers.
    All,
}

impl Target {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Majority => "majority",
            Self::All => "all",
        }
    }

    /// Returns the zero-based indexes of the selected brokers.
    pub(super) async fn choose(self, testbed: &mut Testbed) -> anyhow::Result<Vec<usize>> {
        let size = testbed.cluster.size();
        if self == Self::All {
            return Ok((0..size).collect());
        }
        let leader = testbed.cluster.wait_for_leader().await?;
        let mut others: Vec<usize> = (0..size).filter(|broker| *broker != leader).collect();
        others.shuffle(&mut testbed.random);
        Ok(match self {
            Self::Leader => vec![leader],
            Self::Follower => others[..1].to_vec(),
            Self::Majority => {
                others.truncate(size / 2);
                others.push(leader);
                others
            }
            Self::All => Vec::new(),
        })
    }
}

pub(super) async fn kill(
    testbed: &mut Testbed,
    target: Target,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let mut killed = target.choose(testbed).await?;
    testbed.record_start(killed.clone());
    let running = killed.iter().filter(|broker| testbed.cluster.is_up(**broker)).count();
    testbed.cluster.kill_several(&killed)?;
    tokio::time::sleep(duration).await;
    killed.shuffle(&mut testbed.random);
    for broker in &killed {
        testbed.cluster.restart(*broker)?;
    }
    let total = killed.len();
    let evidence = format!("{running} of {total} processes were killed");
    Ok(Effect { observed: running == total, evidence })
}

pub(super) async fn pause(
    testbed: &mut Testbed,
    target: Target,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let paused = target.choose(testbed).await?;
    testbed.record_start(paused.clone());
    for broker in &paused {
        testbed.cluster.signal(*broker, "STOP")?;
    }
    tokio::time::sleep(duration).await;
    let pids = paused.iter().filter_map(|broker| testbed.cluster.pid(*broker));
    let stopped = pids.filter(|pid| is_stopped(*pid)).count();
    for broker in &paused {
        testbed.cluster.signal(*broker, "CONT")?;
    }
    let total = paused.len();
    let evidence = format!("the kernel reported {stopped} of {total} processes as stopped");
    Ok(Effect { observed: stopped == total, evidence })
}

pub(super) async fn rolling_restart(
    testbed: &mut Testbed,
    downtime: Duration,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let total = testbed.cluster.size();
    testbed.record_start(0..total);
    let mut restarted = 0;
    for broker in 0..total {
        if broker > 0 {
            // Clients must reconnect to a restarted broker before the next one stops. Their gRPC
            // reconnect backoff grows to at most the broker's downtime, so pause for that long.
            tokio::time::sleep(downtime).await;
        }
        let before = testbed.cluster.pid(broker).context("the broker is down")?;
        testbed.cluster.stop(broker).await?;
        tokio::time::sleep(downtime).await;
        testbed.cluster.restart(broker)?;
        testbed.cluster.wait_for_catch_up(broker).await?;
        restarted += usize::from(testbed.cluster.pid(broker) != Some(before));
    }
    tokio::time::sleep(duration).await;
    let evidence = format!("{restarted} of {total} brokers were restarted");
    Ok(Effect { observed: restarted == total, evidence })
}

pub(super) async fn restart_storm(testbed: &mut Testbed) -> anyhow::Result<Effect> {
    testbed.record_start(0..testbed.cluster.size());
    for _ in 0..STORM_KILLS {
        let broker = testbed.random.random_range(0..testbed.cluster.size());
        testbed.cluster.kill(broker)?;
        testbed.cluster.restart(broker)?;
        let pause = testbed.random.random_range(500..3000);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    Ok(Effect { observed: true, evidence: format!("{STORM_KILLS} processes were killed") })
}

/// Kills a broker and returns the applied index that it reported just before.
pub(super) async fn kill_at_applied_index(
    testbed: &mut Testbed,
    broker: usize,
) -> anyhow::Result<u64> {
    let applied_index = testbed.cluster.broker_status(broker).await?.applied_index;
    testbed.cluster.kill(broker)?;
    Ok(applied_index)
}

/// Long enough for the log to be purged in the slowest chaos test.
const PURGE_TIMEOUT: Duration = Duration::from_secs(120);

/// Waits until the leader has purged the entry after `applied_index`, or until a timeout. Returns
/// the first index of the leader's Raft log.
pub(super) async fn wait_for_purge(testbed: &Testbed, applied_index: u64) -> anyhow::Result<u64> {
    let start = Instant::now();
    loop {
        let statuses = testbed.cluster.status().await?;
        let leader = statuses.iter().find(|status| status.is_leader());
        let first_index = leader.map_or(0, |status| status.raft_first_index);
        if first_index > applied_index + 1 || start.elapsed() > PURGE_TIMEOUT {
            return Ok(first_index);
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

pub(super) async fn lag(testbed: &mut Testbed, duration: Duration) -> anyhow::Result<Effect> {
    let broker = Target::Follower.choose(testbed).await?[0];
    testbed.record_start([broker]);
    let applied = kill_at_applied_index(testbed, broker).await?;
    tokio::time::sleep(duration).await;
    let first_index = wait_for_purge(testbed, applied).await?;
    // Otherwise retention could delete the segments that precede the snapshot before anyone reads
    // them from this broker.
    testbed.cluster.remove_size_limit().await?;
    testbed.cluster.restart(broker)?;
    testbed.cluster.wait_for_catch_up(broker).await?;
    testbed.cluster.transfer_leadership(broker).await?;
    let name = testbed.cluster.name(broker);
    let evidence = format!(
        "{name} had applied index {applied} when the log started at {first_index}; it then \
             became leader"
    );
    Ok(Effect { observed: first_index > applied + 1, evidence })
}

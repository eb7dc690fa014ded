//! Process faults: kills, pauses and restarts.

use std::time::{Duration, Instant};

use anyhow::Context;
use rand::Rng;
use rand::seq::SliceRandom;

use super::{Effect, Field};
use crate::process::is_stopped;

/// The downtime of a simulated reboot, long enough for the broker to drop out of the routes.
pub(super) const AWAY: Duration = Duration::from_secs(8);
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

    /// Returns the numbers of the selected brokers.
    pub(super) async fn choose(self, field: &mut Field) -> anyhow::Result<Vec<usize>> {
        let size = field.cluster.size();
        if self == Self::All {
            return Ok((0..size).collect());
        }
        let leader = field.cluster.leader().await?;
        let mut others: Vec<usize> = (0..size).filter(|broker| *broker != leader).collect();
        others.shuffle(&mut field.random);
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
    field: &mut Field,
    target: Target,
    hold: Duration,
) -> anyhow::Result<Effect> {
    let mut killed = target.choose(field).await?;
    field.begins(killed.clone());
    let running = killed.iter().filter(|broker| field.cluster.is_up(**broker)).count();
    field.cluster.kill_several(&killed)?;
    tokio::time::sleep(hold).await;
    killed.shuffle(&mut field.random);
    for broker in &killed {
        field.cluster.restart(*broker)?;
    }
    let all = killed.len();
    let evidence = format!("{running} of {all} processes were killed");
    Ok(Effect { is_seen: running == all, evidence })
}

pub(super) async fn pause(
    field: &mut Field,
    target: Target,
    hold: Duration,
) -> anyhow::Result<Effect> {
    let paused = target.choose(field).await?;
    field.begins(paused.clone());
    for broker in &paused {
        field.cluster.signal(*broker, "STOP")?;
    }
    tokio::time::sleep(hold).await;
    let pids = paused.iter().filter_map(|broker| field.cluster.pid(*broker));
    let stopped = pids.filter(|pid| is_stopped(*pid)).count();
    for broker in &paused {
        field.cluster.signal(*broker, "CONT")?;
    }
    let all = paused.len();
    let evidence = format!("the kernel reported {stopped} of {all} processes as stopped");
    Ok(Effect { is_seen: stopped == all, evidence })
}

pub(super) async fn rolling_restart(
    field: &mut Field,
    away: Duration,
    hold: Duration,
) -> anyhow::Result<Effect> {
    let all = field.cluster.size();
    field.begins(0..all);
    // gRPC's reconnect backoff grows to at most the broker's downtime, so pause for that long. In
    // production, operators wait 35 s.
    let restarted = restart_brokers(field, away, away).await?;
    tokio::time::sleep(hold).await;
    let evidence = format!("{restarted} of {all} brokers were restarted");
    Ok(Effect { is_seen: restarted == all, evidence })
}

/// Restarts one broker at a time, and returns the number of brokers with a new process id. Each
/// broker stays down for `away`, and the next one stops `pause` after it has caught up.
pub(super) async fn restart_brokers(
    field: &mut Field,
    away: Duration,
    pause: Duration,
) -> anyhow::Result<usize> {
    let mut restarted = 0;
    for broker in 0..field.cluster.size() {
        if broker > 0 {
            tokio::time::sleep(pause).await;
        }
        let before = field.cluster.pid(broker).context("the broker is down")?;
        field.cluster.stop(broker).await?;
        tokio::time::sleep(away).await;
        field.cluster.restart(broker)?;
        field.cluster.caught_up(broker).await?;
        restarted += usize::from(field.cluster.pid(broker) != Some(before));
    }
    Ok(restarted)
}

pub(super) async fn restart_storm(field: &mut Field) -> anyhow::Result<Effect> {
    field.begins(0..field.cluster.size());
    for _ in 0..STORM_KILLS {
        let broker = field.random.random_range(0..field.cluster.size());
        field.cluster.kill(broker)?;
        field.cluster.restart(broker)?;
        let pause = field.random.random_range(500..3000);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
    Ok(Effect { is_seen: true, evidence: format!("{STORM_KILLS} processes were killed") })
}

/// Kills a broker and returns its last applied index.
pub(super) async fn take_away(field: &mut Field, broker: usize) -> anyhow::Result<u64> {
    let applied_index = field.cluster.status_of(broker).await?.applied_index;
    field.cluster.kill(broker)?;
    Ok(applied_index)
}

/// Long enough for the log to be purged in the slowest drill.
const OUTRUN_LIMIT: Duration = Duration::from_secs(120);

/// Waits until the leader has purged the entry after `applied_index`, or until a timeout. Returns
/// the first index of the leader's Raft log.
pub(super) async fn outrun(field: &Field, applied_index: u64) -> anyhow::Result<u64> {
    let begin = Instant::now();
    loop {
        let statuses = field.cluster.status().await?;
        let leader = statuses.iter().find(|status| status.role == "leader");
        let first_index = leader.map_or(0, |status| status.raft_first_index);
        if first_index > applied_index + 1 || begin.elapsed() > OUTRUN_LIMIT {
            return Ok(first_index);
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
}

pub(super) async fn lag(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let broker = Target::Follower.choose(field).await?[0];
    field.begins([broker]);
    let applied = take_away(field, broker).await?;
    tokio::time::sleep(hold).await;
    let first_index = outrun(field, applied).await?;
    field.cluster.restart(broker)?;
    field.cluster.caught_up(broker).await?;
    field.cluster.lead(broker).await?;
    let name = field.cluster.name(broker);
    let evidence =
        format!("{name} had applied index {applied} when the log started at {first_index}; it then \
             became leader");
    Ok(Effect { is_seen: first_index > applied + 1, evidence })
}

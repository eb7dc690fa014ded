//! Runs RaftMQ and then Apache RocketMQ under the same workload and process faults, and compares
//! message loss and write unavailability.
//!
//! The workload uses the official Java client with its default settings. The verdict depends only
//! on RaftMQ; messages that RocketMQ loses are only reported.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use raftmq_history::check::Verdict;
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::eventually;
use raftmq_workload::{ExternalOperation, monotonic_ns};
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use crate::driver::Client;
use crate::driver_workload::{Consumer, Producer};
use crate::fault_stats::{FaultStats, by_fault, undelivered};
use crate::rocketmq::config::Durability;
use crate::rocketmq::{self, BROKERS};
use crate::system::SystemUnderTest;

const SIZE: ClusterSize = ClusterSize { name_servers: 3, brokers: BROKERS };
/// The name of the topic and of its consumer group. RocketMQ does not allow a topic with the name
/// of its cluster.
const TOPIC: &str = "side-by-side";
/// The send rate in messages per second.
const RATE: u32 = 100;
/// The number of times that each fault is injected.
const ROUNDS: usize = 3;
/// The duration of the workload before the first fault, which gives a baseline and warms up the
/// JVM.
const WARM_UP: Duration = Duration::from_secs(20);
/// The pause before the next fault, after the cluster has recovered and sends succeed again.
const PAUSE_BETWEEN_FAULTS: Duration = Duration::from_secs(6);
/// The timeout for the replicas to catch up, and again for sends to succeed.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// Sends have recovered when 80% of the sends expected in a window of this length are acknowledged.
const THROUGHPUT_WINDOW: Duration = Duration::from_secs(3);
/// The drain, in which the consumer finishes the backlog, ends after this long without progress.
/// This exceeds the invisible time, so unacknowledged messages are redelivered before then.
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// A fault that targets broker processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    KillLeader,
    PauseLeader,
    RestartLeader,
    KillAll,
}

impl Fault {
    const ALL: [Self; 4] =
        [Self::KillLeader, Self::PauseLeader, Self::RestartLeader, Self::KillAll];

    fn name(self) -> &'static str {
        match self {
            Self::KillLeader => "leader killed",
            Self::PauseLeader => "leader stands still",
            Self::RestartLeader => "leader restarted",
            Self::KillAll => "all killed",
        }
    }

    /// Returns the time until the processes are resumed or restarted.
    fn duration(self) -> Duration {
        let seconds = match self {
            // This exceeds the failure detection time of every cluster, so the time without
            // acknowledged sends measures the failover and not the restart of the killed broker.
            Self::KillLeader => 20,
            Self::PauseLeader => 6,
            Self::RestartLeader => 0,
            Self::KillAll => 1,
        };
        Duration::from_secs(seconds)
    }

    async fn inject(self, system: &mut impl SystemUnderTest) -> anyhow::Result<()> {
        let leader = system.leader().await?;
        let all: Vec<usize> = (0..BROKERS).collect();
        let brokers = if self == Self::KillAll { all } else { vec![leader] };
        match self {
            Self::KillLeader | Self::KillAll => system.kill(&brokers)?,
            Self::PauseLeader => system.signal(leader, "STOP")?,
            Self::RestartLeader => system.stop(leader).await?,
        }
        tokio::time::sleep(self.duration()).await;
        if self == Self::PauseLeader {
            return system.signal(leader, "CONT");
        }
        brokers.into_iter().try_for_each(|broker| system.restart(broker))
    }
}

/// The statistics of one cluster, keyed by fault name.
type Rows = BTreeMap<&'static str, FaultStats>;

/// Runs RaftMQ, RocketMQ with synchronous flush and replication, and RocketMQ with its defaults.
/// Writes the comparison table to `compare.md` in `directory`, and returns it with the verdict,
/// which fails if RaftMQ lost a message or stored one twice.
pub async fn compare(directory: &Path, seed: u64) -> anyhow::Result<(Verdict, String)> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut faults = Vec::new();
    for _ in 0..ROUNDS {
        let mut round = Fault::ALL;
        round.shuffle(&mut random);
        faults.extend(round);
    }
    let cluster_directory = directory.join("raftmq");
    std::fs::create_dir_all(&cluster_directory)?;
    let rows =
        run(&mut Cluster::start(&cluster_directory, SIZE).await?, &faults, &cluster_directory)
            .await?;
    let passes = rows.values().all(|row| row.lost.is_empty() && row.stored_twice.is_empty());
    let mut results = vec![("RaftMQ", rows)];
    for (name, setting) in
        [("RocketMQ, strict", Durability::Strict), ("RocketMQ, defaults", Durability::Defaults)]
    {
        let cluster_directory = directory.join(name.replace(", ", "-"));
        std::fs::create_dir_all(&cluster_directory)?;
        let mut cluster = rocketmq::Cluster::start(&cluster_directory, setting).await?;
        results.push((name, run(&mut cluster, &faults, &cluster_directory).await?));
    }
    let table = table(&results);
    std::fs::write(directory.join("compare.md"), &table)?;
    Ok((if passes { Verdict::Pass } else { Verdict::Fail }, table))
}

async fn run(
    system: &mut impl SystemUnderTest,
    faults: &[Fault],
    directory: &Path,
) -> anyhow::Result<Rows> {
    system.create_topic_and_group(TOPIC).await?;
    let client = Client::Java;
    let endpoint = system.endpoint();
    client.build()?;
    // The consumer must be running before the first message is sent.
    let consumer = Consumer::start(client, "push", directory, &endpoint, TOPIC, TOPIC).await?;
    let producer = Producer::start(client, directory, &endpoint, TOPIC, RATE).await?;
    let mut fault_starts = vec![("none", monotonic_ns())];
    tokio::time::sleep(WARM_UP).await;
    for fault in faults {
        fault_starts.push((fault.name(), monotonic_ns()));
        fault.inject(system).await.context(fault.name())?;
        wait_for_recovery(system, &producer)
            .await
            .with_context(|| format!("after {}", fault.name()))?;
    }
    let end_ns = monotonic_ns();
    let sends = producer.finish().await;
    drain(&sends, &consumer).await?;
    let stored = system.stored_messages(TOPIC).await?;
    Ok(by_fault(&fault_starts, end_ns, &sends, &consumer.operations(), &stored))
}

/// Waits until the replicas have caught up and sends succeed again, and then pauses for
/// `PAUSE_BETWEEN_FAULTS`.
async fn wait_for_recovery(
    system: &impl SystemUnderTest,
    producer: &Producer,
) -> anyhow::Result<()> {
    eventually("the replicas to catch up", RECOVERY_TIMEOUT, async || {
        system.ensure_caught_up().await
    })
    .await?;
    let expected = RATE as usize * THROUGHPUT_WINDOW.as_secs() as usize;
    eventually("sends to succeed", RECOVERY_TIMEOUT, async || {
        let acknowledged = producer.acknowledged_within(THROUGHPUT_WINDOW);
        ensure!(
            acknowledged * 5 >= expected * 4,
            "only {acknowledged} of {expected} sends were acknowledged"
        );
        Ok(())
    })
    .await?;
    tokio::time::sleep(PAUSE_BETWEEN_FAULTS).await;
    Ok(())
}

/// Waits until every acknowledged message is delivered, or deliveries stop making progress.
async fn drain(sends: &[ExternalOperation], consumer: &Consumer) -> anyhow::Result<()> {
    let mut fewest = usize::MAX;
    let mut last_progress = Instant::now();
    while last_progress.elapsed() < DRAIN_IDLE_TIMEOUT {
        consumer.ensure_alive()?;
        let remaining = undelivered(sends, &consumer.values()).len();
        if remaining == 0 {
            break;
        }
        if remaining < fewest {
            fewest = remaining;
            last_progress = Instant::now();
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// Renders the results as a Markdown table, grouped by fault.
fn table(results: &[(&str, Rows)]) -> String {
    const HEADER: &str = "\
| fault | cluster | gap ms | acknowledged | lost | failed | stored twice | again |
|---|---|--:|--:|--:|--:|--:|--:|
";
    let mut table = HEADER.to_owned();
    for fault in ["none"].into_iter().chain(Fault::ALL.map(Fault::name)) {
        for (cluster, rows) in results {
            let Some(row) = rows.get(fault) else { continue };
            let FaultStats { acknowledged, failed, redelivered: delivered_again, .. } = row;
            let lost = row.lost.len();
            let stored_twice = row.stored_twice.len();
            let gaps = row.gaps_ms.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
            table += &format!(
                "| {fault} | {cluster} | {gaps} | {acknowledged} | {lost} | {failed} \
                 | {stored_twice} | {delivered_again} |\n"
            );
        }
    }
    table
}

//! RaftMQ and Apache RocketMQ, one after the other, under the same load and the same process faults: what was lost, and how
//! long nothing could be written. The load is that of the official Java client with its defaults.
//!
//! What RocketMQ loses is a figure; the verdict is RaftMQ's.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rand::SeedableRng;
use rand::seq::SliceRandom;
use rand_chacha::ChaCha8Rng;

use crate::check::Verdict;
use crate::cluster::{Cluster, Size, Stored};
use crate::driver::Client;
use crate::driver_load::{Consumer, Producer};
use crate::figures::{Figures, by_fault, undelivered};
use crate::history::{Foreign, monotonic_ns};
use crate::rocketmq::config::Setting;
use crate::rocketmq::{self, BROKERS};
use crate::until;

const SIZE: Size = Size { name_servers: 3, brokers: BROKERS };
/// The topic, and the group that consumes it. No topic of RocketMQ may be called as its cluster.
const TOPIC: &str = "side-by-side";
/// Sends a second.
const RATE: u32 = 100;
/// How often each fault is made.
const ROUNDS: usize = 3;
/// Load before the first fault: the baseline, and time for Java to get warm.
const WARM_UP: Duration = Duration::from_secs(20);
/// Time between two faults, once a cluster is whole and sends go through.
const REST: Duration = Duration::from_secs(6);
/// For a cluster to be whole again, and for sends to go through.
const SETTLE_LIMIT: Duration = Duration::from_secs(180);
/// Sends go through if four of five that are due in this time were acknowledged.
const FLOWING_OVER: Duration = Duration::from_secs(3);
/// After this time without a delivery no more will come: it is longer than any invisible time.
const QUIET: Duration = Duration::from_secs(90);

/// A cluster whose brokers can be broken. Brokers are numbered from 0.
pub(crate) trait Subject {
    /// What clients are given.
    fn endpoint(&self) -> String;
    /// Makes a topic, and a consumer group of that name.
    async fn create(&self, topic: &str) -> anyhow::Result<()>;
    /// Waits for a leader, and returns its number.
    async fn leader(&self) -> anyhow::Result<usize>;
    /// Fails unless every broker has, or nearly has, what the leader has.
    async fn whole(&self) -> anyhow::Result<()>;
    /// `kill -9` of some brokers at once.
    fn kill(&mut self, brokers: &[usize]) -> anyhow::Result<()>;
    /// SIGTERM to a broker, and waits for its end.
    async fn stop(&mut self, broker: usize) -> anyhow::Result<()>;
    /// Starts a broker that is down. Does not wait.
    fn restart(&mut self, broker: usize) -> anyhow::Result<()>;
    /// Sends a signal to a broker.
    fn signal(&self, broker: usize, signal: &str) -> anyhow::Result<()>;
    /// Every message of a topic.
    async fn stored(&self, topic: &str) -> anyhow::Result<Vec<Stored>>;
}

impl Subject for Cluster {
    fn endpoint(&self) -> String {
        Self::endpoint(self)
    }

    async fn create(&self, topic: &str) -> anyhow::Result<()> {
        Self::create(self, &[topic.to_owned()], &[topic.to_owned()]).await
    }

    async fn leader(&self) -> anyhow::Result<usize> {
        Self::leader(self).await
    }

    async fn whole(&self) -> anyhow::Result<()> {
        self.all_caught_up().await
    }

    fn kill(&mut self, brokers: &[usize]) -> anyhow::Result<()> {
        self.kill_several(brokers)
    }

    async fn stop(&mut self, broker: usize) -> anyhow::Result<()> {
        Self::stop(self, broker).await
    }

    fn restart(&mut self, broker: usize) -> anyhow::Result<()> {
        Self::restart(self, broker)
    }

    fn signal(&self, broker: usize, signal: &str) -> anyhow::Result<()> {
        Self::signal(self, broker, signal)
    }

    async fn stored(&self, topic: &str) -> anyhow::Result<Vec<Stored>> {
        self.agree().await?;
        Self::stored(self, topic).await
    }
}

/// What happens to processes.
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

    /// Time until the processes resume.
    fn hold(self) -> Duration {
        let seconds = match self {
            // Longer than any of the clusters needs to detect the failure: the gap then measures the failover, not the
            // restart of the killed broker.
            Self::KillLeader => 20,
            Self::PauseLeader => 6,
            Self::RestartLeader => 0,
            Self::KillAll => 1,
        };
        Duration::from_secs(seconds)
    }

    async fn make(self, subject: &mut impl Subject) -> anyhow::Result<()> {
        let leader = subject.leader().await?;
        let all: Vec<usize> = (0..BROKERS).collect();
        let brokers = if self == Self::KillAll { all } else { vec![leader] };
        match self {
            Self::KillLeader | Self::KillAll => subject.kill(&brokers)?,
            Self::PauseLeader => subject.signal(leader, "STOP")?,
            Self::RestartLeader => subject.stop(leader).await?,
        }
        tokio::time::sleep(self.hold()).await;
        if self == Self::PauseLeader {
            return subject.signal(leader, "CONT");
        }
        brokers.into_iter().try_for_each(|broker| subject.restart(broker))
    }
}

/// What each fault did to one cluster.
type Rows = BTreeMap<&'static str, Figures>;

/// Runs both settings of RocketMQ and RaftMQ, and writes the table `compare.md` into `directory`. Returns it, too.
pub async fn compare(directory: &Path, seed: u64) -> anyhow::Result<(Verdict, String)> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut faults = Vec::new();
    for _ in 0..ROUNDS {
        let mut round = Fault::ALL;
        round.shuffle(&mut random);
        faults.extend(round);
    }
    let own = directory.join("raftmq");
    std::fs::create_dir_all(&own)?;
    let rows = run(&mut Cluster::start(&own, SIZE).await?, &faults, &own).await?;
    let passes = rows.values().all(|row| row.lost.is_empty() && row.stored_twice.is_empty());
    let mut sides = vec![("RaftMQ", rows)];
    for (name, setting) in
        [("RocketMQ, strict", Setting::Strict), ("RocketMQ, defaults", Setting::Defaults)]
    {
        let own = directory.join(name.replace(", ", "-"));
        std::fs::create_dir_all(&own)?;
        let mut cluster = rocketmq::Cluster::start(&own, setting).await?;
        sides.push((name, run(&mut cluster, &faults, &own).await?));
    }
    let table = table(&sides);
    std::fs::write(directory.join("compare.md"), &table)?;
    Ok((if passes { Verdict::Pass } else { Verdict::Fail }, table))
}

async fn run(
    subject: &mut impl Subject,
    faults: &[Fault],
    directory: &Path,
) -> anyhow::Result<Rows> {
    subject.create(TOPIC).await?;
    let (client, endpoint) = (Client::Java, subject.endpoint());
    client.build()?;
    // The group has to be there before the first message.
    let consumer = Consumer::start(client, "push", directory, &endpoint, TOPIC, TOPIC).await?;
    let producer = Producer::start(client, directory, &endpoint, TOPIC, RATE).await?;
    let mut begun = vec![("none", monotonic_ns())];
    tokio::time::sleep(WARM_UP).await;
    for fault in faults {
        begun.push((fault.name(), monotonic_ns()));
        fault.make(subject).await.context(fault.name())?;
        settle(subject, &producer).await.with_context(|| format!("after {}", fault.name()))?;
    }
    let end_ns = monotonic_ns();
    let sends = producer.finish().await;
    drain(&sends, &consumer).await?;
    let stored = subject.stored(TOPIC).await?;
    Ok(by_fault(&begun, end_ns, &sends, &consumer.operations(), &stored))
}

/// Waits until the cluster is as before.
async fn settle(subject: &impl Subject, producer: &Producer) -> anyhow::Result<()> {
    until("the cluster to be whole", SETTLE_LIMIT, async || subject.whole().await).await?;
    let due = RATE as usize * FLOWING_OVER.as_secs() as usize;
    until("sends to go through", SETTLE_LIMIT, async || {
        let acknowledged = producer.acknowledged_within(FLOWING_OVER);
        ensure!(acknowledged * 5 >= due * 4, "{acknowledged} of {due} were acknowledged");
        Ok(())
    })
    .await?;
    tokio::time::sleep(REST).await;
    Ok(())
}

/// Waits until everything that was acknowledged was delivered, or nothing more comes.
async fn drain(sends: &[Foreign], consumer: &Consumer) -> anyhow::Result<()> {
    let (mut fewest, mut latest) = (usize::MAX, Instant::now());
    while latest.elapsed() < QUIET {
        consumer.ensure_alive()?;
        let left = undelivered(sends, &consumer.values()).len();
        if left == 0 {
            break;
        }
        if left < fewest {
            (fewest, latest) = (left, Instant::now());
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    Ok(())
}

/// In Markdown, fault by fault.
fn table(sides: &[(&str, Rows)]) -> String {
    const HEAD: &str = "\
| fault | cluster | gap ms | acknowledged | lost | failed | stored twice | again |
|---|---|--:|--:|--:|--:|--:|--:|
";
    let mut table = HEAD.to_owned();
    for fault in ["none"].into_iter().chain(Fault::ALL.map(Fault::name)) {
        for (cluster, rows) in sides {
            let Some(row) = rows.get(fault) else { continue };
            let Figures { acknowledged, failed, delivered_again, .. } = row;
            let (lost, stored_twice) = (row.lost.len(), row.stored_twice.len());
            let gaps = row.gaps_ms.iter().map(u64::to_string).collect::<Vec<_>>().join(", ");
            table += &format!(
                "| {fault} | {cluster} | {gaps} | {acknowledged} | {lost} | {failed} \
                 | {stored_twice} | {delivered_again} |\n"
            );
        }
    }
    table
}

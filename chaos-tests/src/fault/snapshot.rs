//! Interrupts snapshot transfers by killing the receiver or the sender, or by cutting the link.

use std::fs::Metadata;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::ensure;
use raftmq_test_cluster::net::Link;
use rand::RngExt;

use super::network::network_links;
use super::process::{Target, kill_at_applied_index, wait_for_purge};
use super::{Effect, Testbed};

/// The way in which a snapshot transfer is interrupted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// Kills the follower that receives the snapshot.
    Receiver,
    /// Kills the leader that sends the snapshot.
    Sender,
    /// Cuts the links between the follower and the other brokers.
    Link,
}

impl Interruption {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Receiver => "snapshot-receiver-killed",
            Self::Sender => "snapshot-sender-killed",
            Self::Link => "snapshot-link-cut",
        }
    }
}

/// The maximum number of interruptions per fault.
const INTERRUPTIONS_MAX: usize = 3;
/// The bandwidth of the throttled links. It prolongs the transfer, so that interruptions hit
/// different stages.
const BYTES_PER_S: u64 = 768 << 10;
/// The maximum delay from the start of a transfer to its interruption.
const DELAY_MS_MAX: u64 = 1200;
/// The probability that an interruption waits for the whole snapshot and hits its installation.
const DURING_INSTALL_PROBABILITY: f64 = 0.4;
/// The timeout for a transfer to start, and for its snapshot to arrive.
const START_TIMEOUT: Duration = Duration::from_secs(15);

/// Keeps a follower down until it needs a snapshot, then interrupts the transfer several times at
/// random points. The follower must still catch up.
pub(super) async fn interrupted(
    testbed: &mut Testbed,
    interruption: Interruption,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let broker = Target::Follower.choose(testbed).await?[0];
    let brokers = 0..testbed.cluster.size();
    match interruption {
        // The leader changes after each kill, so any broker may be affected.
        Interruption::Sender => testbed.record_start(brokers.clone()),
        Interruption::Receiver | Interruption::Link => testbed.record_start([broker]),
    }
    let applied_index = kill_at_applied_index(testbed, broker).await?;
    tokio::time::sleep(duration).await;
    wait_for_purge(testbed, applied_index).await?;

    // Throttle the links to all other brokers, because any of them may send the snapshot.
    let receiver = testbed.cluster.name(broker);
    let others = brokers.filter(|other| *other != broker).map(|other| testbed.cluster.name(other));
    let links: Vec<Link> =
        others.flat_map(|other| [Link::new(receiver, other), Link::new(other, receiver)]).collect();
    network_links(testbed)?
        .change(&links, |quality| quality.rate_bytes_per_s = Some(BYTES_PER_S))?;
    testbed.cluster.restart(broker)?;
    let data = testbed.cluster.data_directory(broker);
    let transfer =
        Transfer { broker, incoming: data.join("incoming"), repair: data.join("repair") };
    let mut hits: Vec<String> = Vec::new();
    for _ in 0..INTERRUPTIONS_MAX {
        if !transfer.wait_for_start(testbed).await {
            break;
        }
        let delay = Duration::from_millis(testbed.random.random_range(0..DELAY_MS_MAX));
        let during_install = testbed.random.random_bool(DURING_INSTALL_PROBABILITY);
        // Until one interruption has hit a transfer, interrupt at once, because a small snapshot
        // could arrive completely during the delay.
        let waits = !hits.is_empty();
        if waits && during_install {
            transfer.wait_for_arrival().await;
        } else if waits {
            tokio::time::sleep(delay).await;
        }
        hits.extend(transfer.interrupt(testbed, interruption, &links).await?);
    }
    network_links(testbed)?.reset(&links)?;
    testbed.cluster.wait_for_catch_up(broker).await?;
    let name = testbed.cluster.name(broker);
    let count = hits.len();
    let hits_at = hits.join(", ");
    let evidence = format!(
        "{name} had applied index {applied_index}; its snapshot was interrupted {count} times: \
         {hits_at}"
    );
    Ok(Effect { observed: count > 0, evidence })
}

/// The transfer of a snapshot to a node, including the segments that the node fetches afterwards.
struct Transfer {
    broker: usize,
    /// The directory in which the node stages the incoming snapshot.
    incoming: PathBuf,
    /// The directory in which the node stages the segment that it is fetching.
    repair: PathBuf,
}

impl Transfer {
    fn is_in_progress(&self) -> bool {
        self.incoming.join("ID").exists() || self.repair.exists()
    }

    fn is_complete(&self) -> bool {
        self.incoming.join("COMPLETE").exists()
    }

    /// Waits for a transfer to start. Returns `false` if the node catches up or the wait times out.
    /// A timeout is not an error: the node may need no further snapshot and still lag, because its
    /// links are throttled.
    async fn wait_for_start(&self, testbed: &Testbed) -> bool {
        let start = Instant::now();
        while start.elapsed() < START_TIMEOUT {
            if self.is_in_progress() {
                return true;
            }
            if testbed.cluster.ensure_caught_up(self.broker).await.is_ok() {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        false
    }

    /// Waits until the snapshot has fully arrived, the transfer is aborted or the wait times out.
    async fn wait_for_arrival(&self) {
        let start = Instant::now();
        while self.incoming.join("ID").exists()
            && !self.is_complete()
            && start.elapsed() < START_TIMEOUT
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Describes the progress of the transfer, or returns `None` if it has ended.
    fn progress(&self) -> Option<String> {
        if self.is_complete() {
            return Some("during installation".to_owned());
        }
        if !self.is_in_progress() {
            return None;
        }
        let parts = [self.incoming.join("tables"), self.repair.clone()];
        let files = parts.into_iter().flat_map(std::fs::read_dir).flatten().flatten();
        let files = files.filter_map(|file| file.metadata().ok()).filter(Metadata::is_file);
        let bytes: u64 = files.map(|file| file.len()).sum();
        Some(format!("after {} KiB", bytes >> 10))
    }

    /// Interrupts the transfer and returns its progress at that moment, or `None` if it had already
    /// ended.
    async fn interrupt(
        &self,
        testbed: &mut Testbed,
        interruption: Interruption,
        links: &[Link],
    ) -> anyhow::Result<Option<String>> {
        let downtime = Duration::from_millis(testbed.random.random_range(300..1500));
        match interruption {
            Interruption::Receiver => {
                testbed.cluster.kill(self.broker)?;
                // Read the progress after the kill, when it can no longer change.
                let progress = self.progress();
                testbed.cluster.restart(self.broker)?;
                Ok(progress)
            }
            Interruption::Sender => {
                let leader = testbed.cluster.wait_for_leader().await?;
                ensure!(leader != self.broker, "the snapshot receiver is the leader");
                let progress = self.progress();
                testbed.cluster.kill(leader)?;
                tokio::time::sleep(downtime).await;
                testbed.cluster.restart(leader)?;
                testbed.cluster.wait_for_leader().await?;
                Ok(progress)
            }
            Interruption::Link => {
                let progress = self.progress();
                network_links(testbed)?.cut(links)?;
                tokio::time::sleep(downtime).await;
                network_links(testbed)?.restore(links)?;
                Ok(progress)
            }
        }
    }
}

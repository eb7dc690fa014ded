//! Interrupts snapshot transfers by killing the receiver or the sender, or by cutting the link.

use std::fs::Metadata;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::ensure;
use rand::Rng;

use super::network::links_of;
use super::process::{Target, outrun, take_away};
use super::{Effect, Field};
use crate::net::Link;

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
const TIMES: usize = 3;
/// The link bandwidth. It stretches the transfer to seconds, so that interruptions hit different
/// stages.
const BYTES_PER_S: u64 = 768 << 10;
/// The maximum delay from the start of a transfer to its interruption.
const DELAY_MS_MAX: u64 = 1200;
/// The probability that an interruption waits for the whole snapshot and hits its installation.
const INSTALLED_SHARE: f64 = 0.4;
/// The timeout for a transfer to start after the previous interruption ends.
const BEGIN_LIMIT: Duration = Duration::from_secs(15);

/// Keeps a follower down until it needs a snapshot, then interrupts the transfer several times at
/// random points. The follower must still catch up.
pub(super) async fn interrupted(
    field: &mut Field,
    interruption: Interruption,
    hold: Duration,
) -> anyhow::Result<Effect> {
    let broker = Target::Follower.choose(field).await?[0];
    let brokers = 0..field.cluster.size();
    match interruption {
        // The leader changes after each kill, so any broker may be affected.
        Interruption::Sender => field.begins(brokers.clone()),
        Interruption::Receiver | Interruption::Link => field.begins([broker]),
    }
    let applied_index = take_away(field, broker).await?;
    tokio::time::sleep(hold).await;
    outrun(field, applied_index).await?;

    // Throttle the links to all other brokers, because any of them may send the snapshot.
    let own = field.cluster.name(broker);
    let others = brokers.filter(|other| *other != broker).map(|other| field.cluster.name(other));
    let links: Vec<Link> =
        others.flat_map(|other| [Link::new(own, other), Link::new(other, own)]).collect();
    links_of(field)?.change(&links, |quality| quality.rate_bytes_per_s = Some(BYTES_PER_S))?;
    field.cluster.restart(broker)?;
    let data = field.cluster.data_directory(broker);
    let transfer =
        Transfer { broker, incoming: data.join("incoming"), repair: data.join("repair") };
    let mut hits: Vec<String> = Vec::new();
    for _ in 0..TIMES {
        if !transfer.begun(field).await {
            break;
        }
        let delay = Duration::from_millis(field.random.random_range(0..DELAY_MS_MAX));
        let is_late = field.random.random_bool(INSTALLED_SHARE);
        // The first transfer is interrupted at once, because a small snapshot arrives within a
        // second.
        let waits = !hits.is_empty();
        if waits && is_late {
            transfer.arrived().await;
        } else if waits {
            tokio::time::sleep(delay).await;
        }
        hits.extend(transfer.interrupt(field, interruption, &links).await?);
    }
    links_of(field)?.reset(&links)?;
    field.cluster.caught_up(broker).await?;
    let (name, count, hits_at) = (field.cluster.name(broker), hits.len(), hits.join(", "));
    let evidence = format!(
        "{name} had applied index {applied_index}; its snapshot was interrupted {count} times: \
         {hits_at}"
    );
    Ok(Effect { is_seen: count > 0, evidence })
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
    fn is_under_way(&self) -> bool {
        self.incoming.join("ID").exists() || self.repair.exists()
    }

    fn is_complete(&self) -> bool {
        self.incoming.join("COMPLETE").exists()
    }

    /// Waits for a transfer to start. Returns `false` if the node catches up or the wait times out.
    /// Both mean that it needs no further snapshot; the throttled link may prevent it from catching
    /// up.
    async fn begun(&self, field: &Field) -> bool {
        let begin = Instant::now();
        while begin.elapsed() < BEGIN_LIMIT {
            if self.is_under_way() {
                return true;
            }
            if field.cluster.caught_up_now(self.broker).await.is_ok() {
                return false;
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        false
    }

    /// Waits until the snapshot has fully arrived or the transfer is aborted.
    async fn arrived(&self) {
        let begin = Instant::now();
        while self.incoming.join("ID").exists()
            && !self.is_complete()
            && begin.elapsed() < BEGIN_LIMIT
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Describes the progress of the transfer, or returns `None` if it has ended.
    fn progress(&self) -> Option<String> {
        if self.is_complete() {
            return Some("during installation".to_owned());
        }
        if !self.is_under_way() {
            return None;
        }
        let parts = [self.incoming.join("tables"), self.repair.clone()];
        let files = parts.into_iter().flat_map(std::fs::read_dir).flatten().flatten();
        let files = files.filter_map(|file| file.metadata().ok()).filter(Metadata::is_file);
        let bytes: u64 = files.map(|file| file.len()).sum();
        Some(format!("after {} KiB", bytes >> 10))
    }

    /// Interrupts the transfer and returns its progress at that moment.
    async fn interrupt(
        &self,
        field: &mut Field,
        interruption: Interruption,
        links: &[Link],
    ) -> anyhow::Result<Option<String>> {
        let down = Duration::from_millis(field.random.random_range(300..1500));
        match interruption {
            Interruption::Receiver => {
                field.cluster.kill(self.broker)?;
                // Read the progress after the kill, when it can no longer change.
                let progress = self.progress();
                field.cluster.restart(self.broker)?;
                Ok(progress)
            }
            Interruption::Sender => {
                let leader = field.cluster.leader().await?;
                ensure!(leader != self.broker, "the snapshot receiver is the leader");
                let progress = self.progress();
                field.cluster.kill(leader)?;
                tokio::time::sleep(down).await;
                field.cluster.restart(leader)?;
                field.cluster.leader().await?;
                Ok(progress)
            }
            Interruption::Link => {
                let progress = self.progress();
                links_of(field)?.cut(links)?;
                tokio::time::sleep(down).await;
                links_of(field)?.mend(links)?;
                Ok(progress)
            }
        }
    }
}

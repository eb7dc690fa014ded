//! The transfer of a snapshot is interrupted: its receiver dies, its sender dies, its link breaks.

use std::fs::Metadata;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::ensure;
use rand::Rng;

use super::network::links_of;
use super::process::{Target, outrun, take_away};
use super::{Effect, Field};
use crate::net::Link;

/// What breaks while a snapshot arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// `kill -9` of the follower that needs it.
    Receiver,
    /// `kill -9` of the leader that sends it.
    Sender,
    /// The links between the two.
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

/// How often it is tried.
const TIMES: usize = 3;
/// The transfer takes seconds at this speed, so that the points are different ones.
const BYTES_PER_S: u64 = 768 << 10;
/// After a transfer has begun.
const DELAY_MS_MAX: u64 = 1200;
/// How many of them are interrupted as soon as all has arrived, while it is installed.
const INSTALLED_SHARE: f64 = 0.4;
/// Until one begins, after what interrupted the last one is mended.
const BEGIN_LIMIT: Duration = Duration::from_secs(15);

/// A follower is away for longer than the log reaches back; what then happens to the snapshot it
/// gets is interrupted several times, each at a random point. It must get there all the same.
pub(super) async fn interrupted(
    field: &mut Field,
    interruption: Interruption,
    hold: Duration,
) -> anyhow::Result<Effect> {
    let broker = Target::Follower.choose(field).await?[0];
    let brokers = 0..field.cluster.size();
    match interruption {
        // Who leads, and so is killed, changes with each time.
        Interruption::Sender => field.begins(brokers.clone()),
        Interruption::Receiver | Interruption::Link => field.begins([broker]),
    }
    let applied_index = take_away(field, broker).await?;
    tokio::time::sleep(hold).await;
    outrun(field, applied_index).await?;

    // All links between the node and the other brokers: any of these may send the snapshot.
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
        // The first transfer is interrupted at once, because a small snapshot arrives within a second.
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
        "{name} had applied {applied_index}; its snapshot was interrupted {count} times: {hits_at}"
    );
    Ok(Effect { is_seen: count > 0, evidence })
}

/// The transfer of a snapshot to a node, and of the segments that it fetches afterwards.
struct Transfer {
    broker: usize,
    /// Where the node keeps what has arrived.
    incoming: PathBuf,
    /// Where it writes the segment that it is fetching.
    repair: PathBuf,
}

impl Transfer {
    fn is_under_way(&self) -> bool {
        self.incoming.join("ID").exists() || self.repair.exists()
    }

    fn is_complete(&self) -> bool {
        self.incoming.join("COMPLETE").exists()
    }

    /// Waits until a transfer has begun. False: none did, since the node needs none any more. Over its slow link
    /// it may not catch up before the fault is over.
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

    /// Waits until everything is there, or the transfer has come to nothing.
    async fn arrived(&self) {
        let begin = Instant::now();
        while self.incoming.join("ID").exists()
            && !self.is_complete()
            && begin.elapsed() < BEGIN_LIMIT
        {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// How far it is; absent: it is over.
    fn progress(&self) -> Option<String> {
        if self.is_complete() {
            return Some("while it was installed".to_owned());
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

    /// Returns how far the transfer was.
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
                // Looked at when nothing can change it any more.
                let progress = self.progress();
                field.cluster.restart(self.broker)?;
                Ok(progress)
            }
            Interruption::Sender => {
                let leader = field.cluster.leader().await?;
                ensure!(leader != self.broker, "the follower leads");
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

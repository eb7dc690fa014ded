//! Network faults: partitions, and lossy, slow or corrupting links.

use std::time::Duration;

use anyhow::Context;
use raftmq_test_cluster::net::{CLIENTS, Counts, Link, Links, Quality, preset};
use rand::RngExt;
use rand::seq::SliceRandom;
use serde_json::json;

use super::{Effect, Testbed};

/// The topology of a network partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PartitionKind {
    /// The leader is isolated from all brokers, name servers and clients.
    Leader,
    /// The leader is isolated from the other brokers, but clients still reach it.
    LeaderFromPeers,
    /// One follower is isolated from all hosts.
    Follower,
    /// Only the links from the leader to the followers are cut.
    LeaderOneWayOut,
    /// Only the links from the followers to the leader are cut.
    LeaderOneWayIn,
    /// The brokers are split into two sides, and one follower still reaches both.
    Bridge,
    /// Each broker reaches only its two neighbours in a ring. With five brokers, each sees a
    /// different majority.
    Ring,
    /// Clients cannot reach any name server.
    NameServers,
    /// The first broker group cannot reach the other broker groups.
    BrokerGroup,
}

impl PartitionKind {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Leader => "isolate-leader",
            Self::LeaderFromPeers => "partition-leader",
            Self::Follower => "isolate-follower",
            Self::LeaderOneWayOut => "one-way-from-leader",
            Self::LeaderOneWayIn => "one-way-to-leader",
            Self::Bridge => "bridge",
            Self::Ring => "ring",
            Self::BrokerGroup => "isolate-broker-group",
            Self::NameServers => "isolate-name-servers",
        }
    }

    async fn links(self, testbed: &mut Testbed) -> anyhow::Result<Vec<Link>> {
        let mut brokers = testbed.cluster.names();
        let leader = brokers[testbed.cluster.wait_for_leader().await?].clone();
        brokers.shuffle(&mut testbed.random);
        let brokers: Vec<&str> = brokers.iter().map(String::as_str).collect();
        let followers: Vec<&str> =
            brokers.iter().copied().filter(|broker| *broker != leader).collect();
        let hosts: Vec<&str> = network_links(testbed)?.hosts().iter().map(String::as_str).collect();
        Ok(match self {
            Self::Leader => preset::isolate(&leader, &hosts),
            Self::LeaderFromPeers => preset::isolate(&leader, &followers),
            Self::Follower => preset::isolate(followers[0], &hosts),
            Self::LeaderOneWayOut => preset::one_way(&[&leader], &followers),
            Self::LeaderOneWayIn => preset::one_way(&followers, &[&leader]),
            Self::Bridge => {
                let (left, right) = followers.split_at(followers.len() / 2);
                let (_, right) = right.split_first().context("too few followers for a bridge")?;
                let mut left = left.to_vec();
                left.push(&leader);
                preset::partition(&[&left, right])
            }
            Self::Ring => preset::ring(&brokers),
            Self::BrokerGroup => {
                let others: Vec<String> = testbed
                    .cluster
                    .broker_groups()
                    .skip(1)
                    .flat_map(|nodes| nodes.names())
                    .collect();
                let others: Vec<&str> = others.iter().map(String::as_str).collect();
                preset::partition(&[&brokers, &others])
            }
            Self::NameServers => {
                let is_name_server = |host: &&str| host.starts_with("namesrv");
                let servers: Vec<&str> = hosts.into_iter().filter(is_name_server).collect();
                preset::partition(&[&[CLIENTS], &servers])
            }
        })
    }
}

pub(super) fn network_links(testbed: &Testbed) -> anyhow::Result<&Links> {
    Ok(testbed.network.as_ref().context("the drill has no proxied network")?.links())
}

pub(super) async fn partition(
    testbed: &mut Testbed,
    kind: PartitionKind,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let cut = kind.links(testbed).await?;
    testbed.record_start_with(cut.iter().map(ToString::to_string).collect(), json!({}));
    let links = network_links(testbed)?;
    let before = links.counts(&cut)?.blocked;
    links.cut(&cut)?;
    tokio::time::sleep(duration).await;
    links.restore(&cut)?;
    // This counts streams, not writes: a stream blocks once on a cut link, and its later data
    // queues up.
    let blocked = links.counts(&cut)?.blocked - before;
    Ok(Effect {
        observed: blocked > 0,
        evidence: format!("the partition blocked {blocked} streams"),
    })
}

/// A fault of a link that still delivers data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkFault {
    /// Data is lost and arrives late, after a retransmission.
    Lossy,
    /// Data arrives with a variable delay.
    Slow,
    /// Bits flip without being detected by network checksums.
    Corrupt,
}

impl LinkFault {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Lossy => "lossy-links",
            Self::Slow => "slow-links",
            Self::Corrupt => "corrupting-links",
        }
    }

    fn quality(self, random: &mut impl RngExt) -> Quality {
        match self {
            Self::Lossy => Quality { loss: random.random_range(0.03..0.15), ..Quality::PERFECT },
            Self::Slow => {
                let delay_ms = random.random_range(5..40);
                Quality { delay_ms, jitter_ms: 20, ..Quality::PERFECT }
            }
            Self::Corrupt => Quality { corrupt: 0.002, ..Quality::PERFECT },
        }
    }

    /// Returns how often this fault affected data.
    fn count(self, counts: &Counts) -> u64 {
        match self {
            Self::Lossy => counts.lost,
            Self::Slow => counts.delayed,
            Self::Corrupt => counts.corrupted,
        }
    }
}

pub(super) async fn bad_links(
    testbed: &mut Testbed,
    fault: LinkFault,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let quality = fault.quality(&mut testbed.random);
    let brokers = testbed.cluster.names();
    let brokers: Vec<&str> = brokers.iter().map(String::as_str).collect();
    let bad = preset::one_way(&brokers, &brokers);
    testbed.record_start_with(bad.iter().map(ToString::to_string).collect(), json!(quality));
    let links = network_links(testbed)?;
    let before = fault.count(&links.counts(&bad)?);
    links.change(&bad, |current| *current = quality)?;
    tokio::time::sleep(duration).await;
    links.reset(&bad)?;
    let count = fault.count(&links.counts(&bad)?) - before;
    Ok(Effect { observed: count > 0, evidence: format!("{count} chunks were affected") })
}

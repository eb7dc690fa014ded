//! Elects a leader whose commit index is behind an operation that was already acknowledged.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use raftmq_client::OutgoingMessage;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::peer_client::PeerClient;
use raftmq_proto::v2::Code;
use raftmq_test_cluster::cluster::channel;
use raftmq_test_cluster::net::Link;
use raftmq_test_cluster::shim::Settings;
use raftmq_test_cluster::{ClusterFailure, must};
use raftmq_workload::direct::DirectProducer;
use rand::RngExt;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::network::network_links;
use super::peer::{peer, status};
use super::process::Target;
use super::{Effect, Testbed};
use crate::disk::corruption;

/// The successor's added flush latency while the topic is created. It leaves time to cut the link
/// from the leader after the successor has written the entry and before it acknowledges it.
const SUCCESSOR_FLUSH_DELAY_MS: u64 = 600;
/// The third broker's added flush latency after its restart. The successor learns the commit index
/// only when the third broker has flushed the first entry of the new term. The latency is too short
/// for a broker to consider its disk stalled.
const OTHER_FLUSH_DELAY_MS: u64 = 1200;
/// The time for which the third broker's flushes stay slow after the successor is elected.
const SLOW_FLUSH_AFTER_ELECTION: Duration = Duration::from_millis(300);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of attempts. An attempt is repeated if the successor already had the topic
/// when it was first seen as leader.
const ATTEMPTS_MAX: usize = 4;

/// The broker numbers of the leader, its successor and the third broker.
struct Roles {
    leader: usize,
    successor: usize,
    other: usize,
}

/// Checks that a new leader does not serve requests from stale state.
///
/// With one broker down, the leader creates a topic. The remaining follower, the successor, stores
/// the entry but does not learn that it is committed. The leader is killed and the third broker
/// restarts. The successor wins the election, because only it has the complete log, but does not
/// know the commit index yet. A send to the topic must not fail with "topic not found".
pub(super) async fn late_leader(
    testbed: &mut Testbed,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let mut roles = Roles::assign(testbed).await?;
    testbed.record_start([roles.leader, roles.successor, roles.other]);
    let mut had_topic = roles.attempt(testbed).await?;
    for _ in 1..ATTEMPTS_MAX {
        if !had_topic {
            break;
        }
        roles.recover(testbed)?;
        testbed.cluster.wait_for_catch_up(roles.leader).await?;
        roles = Roles::assign(testbed).await?;
        had_topic = roles.attempt(testbed).await?;
    }
    tokio::time::sleep(duration).await;
    roles.recover(testbed)?;
    let name = testbed.cluster.name(roles.successor);
    let when = if had_topic { "after" } else { "before" };
    let evidence = format!("{name} became leader {when} it applied the topic's creation");
    Ok(Effect { observed: !had_topic, evidence })
}

impl Roles {
    async fn assign(testbed: &mut Testbed) -> anyhow::Result<Self> {
        ensure!(testbed.cluster.size() == 3, "the late-leader fault requires 3 brokers");
        let leader = testbed.cluster.wait_for_leader().await?;
        let successor = Target::Follower.choose(testbed).await?[0];
        Ok(Self { leader, successor, other: 3 - leader - successor })
    }

    /// Runs the scenario once. Returns whether the successor already had the topic when it became
    /// leader.
    async fn attempt(&self, testbed: &mut Testbed) -> anyhow::Result<bool> {
        let to_successor =
            [Link::new(testbed.cluster.name(self.leader), testbed.cluster.name(self.successor))];
        testbed.cluster.kill(self.other)?;
        slow_down(testbed, self.successor, SUCCESSOR_FLUSH_DELAY_MS)?;
        let topic = format!("late-{}", testbed.random.random::<u32>());
        let admins = testbed.cluster.admin_addresses();
        let cut_off = async {
            wait_for_write(testbed.cluster.data_directory(self.successor), &topic).await?;
            network_links(testbed)?.cut(&to_successor)
        };
        tokio::try_join!(create(&admins[self.leader], &topic), cut_off)?;

        testbed.cluster.kill(self.leader)?;
        testbed.shims[self.successor].reset()?;
        slow_down(testbed, self.other, OTHER_FLUSH_DELAY_MS)?;
        testbed.cluster.restart(self.other)?;
        let address = testbed.cluster.client_addresses()[self.successor].clone();
        let mut successor = peer(testbed, self.successor)?;
        let other = &mut testbed.shims[self.other];
        let leading = async {
            wait_for_leadership(&mut successor).await?;
            let had_topic = has_topic(&admins[self.successor], &topic).await?;
            tokio::time::sleep(SLOW_FLUSH_AFTER_ELECTION).await;
            other.reset().map(|()| had_topic)
        };
        let (had_topic, error_code) = tokio::join!(leading, send(&address, &topic));
        // A cut link holds its data back. Restoring it earlier would deliver the old leader's last
        // request, which contains the commit index.
        network_links(testbed)?.restore(&to_successor)?;
        let had_topic = had_topic?;
        let error_code = error_code?;
        let name = testbed.cluster.name(self.successor);
        must!(
            error_code != Some(Code::TopicNotFound),
            "the creation of topic {topic} was acknowledged, but the next leader, {name}, reported \
             it as not found"
        );
        Ok(had_topic)
    }

    fn recover(&self, testbed: &mut Testbed) -> anyhow::Result<()> {
        testbed.shims[self.other].reset()?;
        testbed.cluster.restart(self.leader)
    }
}

/// Delays the flushes of a broker's log, but not the flushes of its vote.
fn slow_down(testbed: &mut Testbed, broker: usize, sync_delay_ms: u64) -> anyhow::Result<()> {
    let path = corruption::newest_segment(testbed.cluster.data_directory(broker))?;
    let shim = testbed.shims.get_mut(broker).context("the drill has no shims")?;
    shim.set(&Settings { path, sync_delay_ms, ..Settings::default() })
}

/// Waits until `text` is written to the log in `data`. The flush may still be in progress.
async fn wait_for_write(data: &Path, text: &str) -> anyhow::Result<()> {
    let first = corruption::newest_segment(data)?;
    let start = Instant::now();
    let length = corruption::frames_end(&first)?;
    while start.elapsed() < REQUEST_TIMEOUT {
        let newest = corruption::newest_segment(data)?;
        let mut file = File::open(&newest)?;
        file.seek(SeekFrom::Start(if newest == first { length } else { 0 }))?;
        let mut written = Vec::new();
        file.read_to_end(&mut written)?;
        if String::from_utf8_lossy(&written).contains(text) {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(ClusterFailure::Timeout(format!(
        "waited {REQUEST_TIMEOUT:?} for the log entry of topic {text}"
    ))
    .into())
}

async fn create(admin: &str, name: &str) -> anyhow::Result<()> {
    let request = wire::CreateTopicRequest { name: name.to_owned(), ..Default::default() };
    AdminClient::new(channel(admin, REQUEST_TIMEOUT)?).create_topic(request).await?;
    Ok(())
}

/// Returns whether the topic exists in the local state of the broker at `admin`.
async fn has_topic(admin: &str, name: &str) -> anyhow::Result<bool> {
    let request = wire::DescribeTopicRequest { name: name.to_owned(), local: true };
    match AdminClient::new(channel(admin, REQUEST_TIMEOUT)?).describe_topic(request).await {
        Ok(_) => Ok(true),
        Err(status) if status.code() == tonic::Code::NotFound => Ok(false),
        Err(status) => Err(status.into()),
    }
}

async fn wait_for_leadership(successor: &mut PeerClient<Channel>) -> anyhow::Result<()> {
    let start = Instant::now();
    while start.elapsed() < ELECTION_TIMEOUT {
        match status(successor).await {
            Ok(node) if node.is_leader() => return Ok(()),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
    Err(ClusterFailure::Timeout(format!(
        "waited {ELECTION_TIMEOUT:?} for the successor to be elected"
    ))
    .into())
}

/// Retries a send through one broker until it succeeds (`None`) or fails with `TopicNotFound`.
async fn send(broker: &str, topic: &str) -> anyhow::Result<Option<Code>> {
    let start = Instant::now();
    loop {
        let (producer, _) = DirectProducer::start(&[broker.to_owned()], topic)?;
        match producer.send(&OutgoingMessage::new("one")).await.map_err(|error| error.code()) {
            Ok(_) => return Ok(None),
            Err(Some(Code::TopicNotFound)) => return Ok(Some(Code::TopicNotFound)),
            Err(_) if start.elapsed() < ELECTION_TIMEOUT => tokio::time::sleep(POLL_INTERVAL).await,
            Err(code) => bail!("failed to send to topic {topic}: {code:?}"),
        }
    }
}

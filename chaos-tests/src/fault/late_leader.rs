//! Elects a leader whose commit index is behind an operation that was already acknowledged.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::peer_client::PeerClient;
use raftmq_proto::v2::Code;
use rand::Rng;
use tokio::time::Instant;
use tonic::transport::Channel;

use super::network::links_of;
use super::peer::{peer, status};
use super::process::Target;
use super::{Effect, Field};
use crate::cluster::channel;
use crate::disk::damage;
use crate::disk::shim::Settings;
use crate::net::Link;
use crate::{Unmet, load, must};

/// The successor's added flush latency while the topic is created. It leaves time to cut the link
/// between the write of the entry and the response.
const HEIR_FLUSH_MS: u64 = 600;
/// The third broker's added flush latency after its restart. The successor learns the commit index
/// only after one of these flushes. Below the threshold for a hung disk.
const OTHER_FLUSH_MS: u64 = 1200;
/// The time for which the third broker's flushes stay slow after the successor is elected.
const LEADS_SLOWLY: Duration = Duration::from_millis(300);
const CALL_LIMIT: Duration = Duration::from_secs(5);
const ELECTION_LIMIT: Duration = Duration::from_secs(20);
const LOOK_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum number of attempts. Electing the successor before it applies the entry is a race.
const ATTEMPTS_MAX: usize = 4;

/// The broker numbers of the leader, its successor and the third broker.
struct Roles {
    leader: usize,
    heir: usize,
    other: usize,
}

/// Checks that a new leader does not serve requests from stale state.
///
/// With one broker down, the leader creates a topic. The remaining follower, the successor, stores
/// the entry but does not learn that it is committed. The leader is killed and the third broker
/// restarts. The successor wins the election, because only it has the complete log, but does not
/// know the commit index yet. A send to the topic must not fail with "topic not found".
pub(super) async fn late_leader(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let mut roles = Roles::assign(field).await?;
    field.begins([roles.leader, roles.heir, roles.other]);
    let mut knew = roles.strike(field).await?;
    for _ in 1..ATTEMPTS_MAX {
        if !knew {
            break;
        }
        roles.mend(field)?;
        field.cluster.caught_up(roles.leader).await?;
        roles = Roles::assign(field).await?;
        knew = roles.strike(field).await?;
    }
    tokio::time::sleep(hold).await;
    roles.mend(field)?;
    let (name, when) = (field.cluster.name(roles.heir), if knew { "after" } else { "before" });
    let evidence = format!("{name} became leader {when} it applied the topic's creation");
    Ok(Effect { is_seen: !knew, evidence })
}

impl Roles {
    async fn assign(field: &mut Field) -> anyhow::Result<Self> {
        ensure!(field.cluster.size() == 3, "the late-leader fault requires 3 brokers");
        let leader = field.cluster.leader().await?;
        let heir = Target::Follower.choose(field).await?[0];
        Ok(Self { leader, heir, other: 3 - leader - heir })
    }

    /// Runs the scenario once. Returns whether the successor already had the topic when it became
    /// leader.
    async fn strike(&self, field: &mut Field) -> anyhow::Result<bool> {
        let to_heir = [Link::new(field.cluster.name(self.leader), field.cluster.name(self.heir))];
        field.cluster.kill(self.other)?;
        slow_down(field, self.heir, HEIR_FLUSH_MS)?;
        let topic = format!("late-{}", field.random.random::<u32>());
        let admins = field.cluster.admin_addresses();
        let cut_off = async {
            until_written(field.cluster.data_directory(self.heir), &topic).await?;
            links_of(field)?.cut(&to_heir)
        };
        tokio::try_join!(create(&admins[self.leader], &topic), cut_off)?;

        field.cluster.kill(self.leader)?;
        field.shims[self.heir].reset()?;
        slow_down(field, self.other, OTHER_FLUSH_MS)?;
        field.cluster.restart(self.other)?;
        let address = field.cluster.client_addresses()[self.heir].clone();
        let mut heir = peer(field, self.heir)?;
        let other = &mut field.shims[self.other];
        let leading = async {
            until_leading(&mut heir).await?;
            let knew = knows(&admins[self.heir], &topic).await?;
            tokio::time::sleep(LEADS_SLOWLY).await;
            other.reset().map(|()| knew)
        };
        let (knew, told) = tokio::join!(leading, send(&address, &topic));
        // Restoring the link earlier would deliver the old leader's last request, which contains
        // the commit index.
        links_of(field)?.mend(&to_heir)?;
        let (knew, told) = (knew?, told?);
        let name = field.cluster.name(self.heir);
        must!(
            told != Some(Code::TopicNotFound),
            "the creation of topic {topic} was acknowledged, but the next leader, {name}, reported \
             it as not found"
        );
        Ok(knew)
    }

    fn mend(&self, field: &mut Field) -> anyhow::Result<()> {
        field.shims[self.other].reset()?;
        field.cluster.restart(self.leader)
    }
}

/// Delays the flushes of a broker's log, but not the flushes of its vote.
fn slow_down(field: &mut Field, broker: usize, sync_delay_ms: u64) -> anyhow::Result<()> {
    let path = damage::newest_segment(field.cluster.data_directory(broker))?;
    let shim = field.shims.get_mut(broker).context("the drill has no shims")?;
    shim.set(&Settings { path, sync_delay_ms, ..Settings::default() })
}

/// Waits until `text` is written to the log in `data`. The flush may still be in progress.
async fn until_written(data: &Path, text: &str) -> anyhow::Result<()> {
    let (first, begin) = (damage::newest_segment(data)?, Instant::now());
    let length = std::fs::metadata(&first)?.len();
    while begin.elapsed() < CALL_LIMIT {
        let newest = damage::newest_segment(data)?;
        let mut file = File::open(&newest)?;
        file.seek(SeekFrom::Start(if newest == first { length } else { 0 }))?;
        let mut written = Vec::new();
        file.read_to_end(&mut written)?;
        if String::from_utf8_lossy(&written).contains(text) {
            return Ok(());
        }
        tokio::time::sleep(LOOK_INTERVAL).await;
    }
    Err(Unmet::Late(format!("waited {CALL_LIMIT:?} for the log entry of topic {text}")).into())
}

async fn create(admin: &str, name: &str) -> anyhow::Result<()> {
    let request = wire::CreateTopicRequest { name: name.to_owned(), ..Default::default() };
    AdminClient::new(channel(admin, CALL_LIMIT)?).create_topic(request).await?;
    Ok(())
}

/// Returns whether the topic exists in the local state of the broker at `admin`.
async fn knows(admin: &str, name: &str) -> anyhow::Result<bool> {
    let request = wire::DescribeTopicRequest { name: name.to_owned(), this_node: true };
    match AdminClient::new(channel(admin, CALL_LIMIT)?).describe_topic(request).await {
        Ok(_) => Ok(true),
        Err(status) if status.code() == tonic::Code::NotFound => Ok(false),
        Err(status) => Err(status.into()),
    }
}

async fn until_leading(heir: &mut PeerClient<Channel>) -> anyhow::Result<()> {
    let begin = Instant::now();
    while begin.elapsed() < ELECTION_LIMIT {
        match status(heir).await {
            Ok(own) if own.role == "leader" => return Ok(()),
            _ => tokio::time::sleep(LOOK_INTERVAL).await,
        }
    }
    Err(Unmet::Late(format!("waited {ELECTION_LIMIT:?} for the successor to be elected")).into())
}

/// Retries a send through one broker until it succeeds (`None`) or fails with `TopicNotFound`.
async fn send(broker: &str, topic: &str) -> anyhow::Result<Option<Code>> {
    let begin = Instant::now();
    loop {
        match load::send_one(broker, topic).await? {
            Ok(()) => return Ok(None),
            Err(Some(Code::TopicNotFound)) => return Ok(Some(Code::TopicNotFound)),
            Err(_) if begin.elapsed() < ELECTION_LIMIT => tokio::time::sleep(LOOK_INTERVAL).await,
            Err(code) => bail!("failed to send to topic {topic}: {code:?}"),
        }
    }
}

//! An Apache RocketMQ cluster of real processes on loopback, to be held beside RaftMQ: three name
//! servers with a controller in each, three brokers of one replica group in controller mode, one
//! proxy that speaks gRPC with clients.
//!
//! - [`servers`]: the released servers, fetched by `rocketmq/pom.xml`. Nothing of theirs is kept here.
//! - [`config`]: what they are told.
//! - [`single`]: a broker without replicas.
//!
//! Invariants: who is master is the controller's word, never a guess; what is not said in [`config`]
//! has Apache's default.
//!
//! Not here: faults of anything but brokers. Name servers, controllers and the proxy stay up.

pub mod config;
pub mod servers;
pub mod single;

use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{Frame, codes, properties, read_frame};
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use self::config::{GROUP, Ports, Setting};
use self::servers::{Kind, Servers};
use crate::cluster::Stored;
use crate::compare::Subject;
use crate::process::Process;
use crate::until;

const NAME_SERVERS: usize = 3;
/// Of the group.
pub const BROKERS: usize = 3;
const QUEUES: u32 = 8;

/// Java needs its time to start, on a busy machine.
const START_LIMIT: Duration = Duration::from_secs(180);
/// Longer than an election of controllers and one of a master.
const MASTER_LIMIT: Duration = Duration::from_secs(120);
const STOP_LIMIT: Duration = Duration::from_secs(90);
/// How Java ends after SIGTERM: 128 and the number of the signal.
const TERMINATED: i32 = 143;

const ANSWER_LIMIT: Duration = Duration::from_secs(3);

/// Asks a controller who is master and who is in sync.
const SYNC_STATES: i32 = 1006;
/// A pull whose header has the filter.
const WITH_SUBSCRIPTION: u32 = 4;

/// The processes; brokers are numbered from 0.
pub struct Cluster {
    servers: Servers,
    directory: PathBuf,
    ports: Ports,
    // In the order in which they are killed at the end: clients' side first.
    proxy: Option<Process>,
    brokers: Vec<Option<Process>>,
    name_servers: Vec<Process>,
}

impl Cluster {
    /// Starts a cluster with everything in `directory`, and waits until the group has a master and
    /// all replicas are in sync.
    pub async fn start(directory: &Path, setting: Setting) -> anyhow::Result<Self> {
        let servers = Servers::fetch()?;
        let ports = ports();
        let mut name_servers = Vec::new();
        for number in 0..NAME_SERVERS {
            let name = format!("namesrv-{}", number + 1);
            let text = config::name_server(number, &ports, &directory.join(&name));
            name_servers.push(servers.configure(Kind::NameServer, &name, directory, &text)?);
        }
        let broker = |number| {
            let name = broker_name(number);
            let text = config::broker(number, &ports, setting, &directory.join(&name));
            servers.configure(Kind::Broker, &name, directory, &text).map(Some)
        };
        let brokers = (0..BROKERS).map(broker).collect::<anyhow::Result<_>>()?;
        let mut cluster = Self {
            servers,
            directory: directory.to_owned(),
            ports,
            proxy: None,
            brokers,
            name_servers,
        };
        let whole = until("all replicas in sync", START_LIMIT, async || cluster.whole().await);
        whole.await.with_context(|| cluster.log_tails())?;
        cluster.start_proxy().await.with_context(|| cluster.log_tails())?;
        Ok(cluster)
    }

    /// The proxy makes a topic of its own when it starts, and ends if there is no master for it yet:
    /// what the controllers know reaches name servers a little later.
    async fn start_proxy(&mut self) -> anyhow::Result<()> {
        let Self { servers, directory, ports, proxy, .. } = self;
        let configuration = config::proxy(ports);
        until("the proxy", START_LIMIT, async || {
            if let Some(process) = proxy.as_mut()
                && process.exit_status()?.is_some()
            {
                *proxy = None;
            }
            if proxy.is_none() {
                let started = servers.configure(Kind::Proxy, "proxy", directory, &configuration);
                *proxy = Some(started?);
            }
            TcpStream::connect(("127.0.0.1", ports.grpc)).await?;
            Ok(())
        })
        .await
    }

    /// What clients are given: the proxy.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.ports.grpc)
    }

    async fn replicas(&self) -> anyhow::Result<Replicas> {
        let mut failed = anyhow::anyhow!("there is no controller");
        let names = serde_json::json!([GROUP]).to_string();
        for port in &self.ports.controllers {
            let request = Frame::request(SYNC_STATES).with_body(names.clone());
            match call(*port, request).await.and_then(success) {
                Ok(answer) => return Replicas::parse(&answer.body),
                Err(error) => failed = error,
            }
        }
        Err(failed)
    }

    /// Makes a topic and a consumer group of that name at the master.
    pub async fn create(&self, topic: &str) -> anyhow::Result<()> {
        let port = self.ports.brokers[self.leader().await?];
        create(port, &self.ports.name_servers, topic).await
    }

    fn log_tails(&self) -> String {
        let brokers = self.brokers.iter().flatten();
        let servers = self.name_servers.iter().chain(brokers).chain(&self.proxy);
        servers.map(Process::log_tail).collect()
    }
}

impl Subject for Cluster {
    fn endpoint(&self) -> String {
        Self::endpoint(self)
    }

    async fn create(&self, topic: &str) -> anyhow::Result<()> {
        Self::create(self, topic).await
    }

    /// The master, by the controllers' word.
    async fn leader(&self) -> anyhow::Result<usize> {
        until("a master", MASTER_LIMIT, async || {
            let port = self.replicas().await?.master.context("there is none")?;
            let number = self.ports.brokers.iter().position(|broker| *broker == port);
            number.context("the master is none of ours")
        })
        .await
    }

    async fn whole(&self) -> anyhow::Result<()> {
        let Replicas { master, in_sync } = self.replicas().await?;
        master.context("there is no master")?;
        ensure!(in_sync == self.brokers.len(), "{in_sync} replicas are in sync");
        Ok(())
    }

    fn kill(&mut self, brokers: &[usize]) -> anyhow::Result<()> {
        Process::kill_all(brokers.iter().filter_map(|broker| self.brokers[*broker].take()))
    }

    async fn stop(&mut self, broker: usize) -> anyhow::Result<()> {
        let mut process = self.brokers[broker].take().context("it is down already")?;
        process.terminate()?;
        let status = process.ended(STOP_LIMIT).await?;
        let orderly = status.success() || status.code() == Some(TERMINATED);
        ensure!(orderly, "a stopped broker ended with {status}\n{}", process.log_tail());
        Ok(())
    }

    fn restart(&mut self, broker: usize) -> anyhow::Result<()> {
        let process = self.servers.start(Kind::Broker, &broker_name(broker), &self.directory)?;
        self.brokers[broker] = Some(process);
        Ok(())
    }

    fn signal(&self, broker: usize, signal: &str) -> anyhow::Result<()> {
        self.brokers[broker].as_ref().context("it is down")?.signal(signal)
    }

    /// At the master, which is where consumers read.
    async fn stored(&self, topic: &str) -> anyhow::Result<Vec<Stored>> {
        let port = self.ports.brokers[self.leader().await?];
        let mut all = Vec::new();
        for queue in 0..QUEUES {
            let mut next = 0;
            while let Some((messages, following)) = pull(port, topic, queue, next).await? {
                ensure!(following > next, "queue {queue} does not go on at {next}");
                all.extend(messages);
                next = following;
            }
        }
        Ok(all)
    }
}

/// Makes a topic and a consumer group of that name at the broker with this port, and waits until every name server knows the
/// topic.
async fn create(port: u16, name_servers: &[u16], topic: &str) -> anyhow::Result<()> {
    let request = Frame::request(codes::UPDATE_AND_CREATE_TOPIC)
        .with("topic", topic)
        .with("defaultTopic", "TBW102")
        .with("readQueueNums", QUEUES)
        .with("writeQueueNums", QUEUES)
        .with("perm", 6)
        .with("topicFilterType", "SINGLE_TAG")
        .with("topicSysFlag", 0)
        .with("order", false);
    call(port, request).await.and_then(success)?;
    let body = serde_json::json!({ "groupName": topic }).to_string();
    let request = Frame::request(codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP).with_body(body);
    call(port, request).await.and_then(success)?;
    for name_server in name_servers {
        until("the route of the new topic", START_LIMIT, async || {
            let request = Frame::request(codes::GET_ROUTEINFO_BY_TOPIC).with("topic", topic);
            call(*name_server, request).await.and_then(success).map(drop)
        })
        .await?;
    }
    Ok(())
}

/// What the controllers know of the group.
#[derive(Debug, PartialEq, Eq)]
struct Replicas {
    /// The port of the master, if it is alive.
    master: Option<u16>,
    /// How many are alive and in sync.
    in_sync: usize,
}

impl Replicas {
    fn parse(body: &[u8]) -> anyhow::Result<Self> {
        let body: serde_json::Value = serde_json::from_slice(body)?;
        let group = &body["replicasInfoTable"][GROUP];
        let in_sync = group["inSyncReplicas"].as_array().into_iter().flatten();
        let alive: Vec<&str> = in_sync
            .filter(|replica| replica["alive"] == true)
            .filter_map(|replica| replica["brokerAddress"].as_str())
            .collect();
        let master = group["masterAddress"].as_str().filter(|master| alive.contains(master));
        let port = master.and_then(|master| master.rsplit_once(':')?.1.parse().ok());
        Ok(Self { master: port, in_sync: alive.len() })
    }
}

/// Messages from an offset on, and the offset behind them. `None`: the queue ends there.
async fn pull(
    port: u16,
    topic: &str,
    queue: u32,
    offset: u64,
) -> anyhow::Result<Option<(Vec<Stored>, u64)>> {
    let request = Frame::request(codes::PULL_MESSAGE)
        .with("consumerGroup", topic)
        .with("topic", topic)
        .with("queueId", queue)
        .with("queueOffset", offset)
        .with("maxMsgNums", 32)
        .with("sysFlag", WITH_SUBSCRIPTION)
        .with("commitOffset", 0)
        .with("suspendTimeoutMillis", 0)
        .with("subscription", "*")
        .with("subVersion", 0)
        .with("expressionType", "TAG");
    pulled(&call(port, request).await?, offset)
}

fn pulled(answer: &Frame, offset: u64) -> anyhow::Result<Option<(Vec<Stored>, u64)>> {
    let number = |name: &str| -> anyhow::Result<u64> {
        let number = answer.number(name).with_context(|| format!("no field {name}"))?;
        Ok(number.try_into()?)
    };
    let end = number("maxOffset")?;
    match answer.code {
        codes::SUCCESS => {
            let records = Record::decode_all(answer.body.clone()).context("no messages")?;
            let messages: anyhow::Result<_> = records.into_iter().map(as_stored).collect();
            Ok(Some((messages?, number("nextBeginOffset")?)))
        }
        codes::PULL_NOT_FOUND | codes::PULL_OFFSET_MOVED if offset >= end => Ok(None),
        code => bail!("code {code} at {offset} of {end}: {}", answer.remark),
    }
}

fn as_stored(record: Record) -> anyhow::Result<Stored> {
    Ok(Stored {
        id: properties::parse(&record.properties).remove("UNIQ_KEY").unwrap_or_default(),
        value: String::from_utf8(record.body.into())?,
    })
}

/// Asks the server at a port of this machine. Apache's tool for operators takes seconds of processor time for each
/// question, which would disturb what is measured.
async fn call(port: u16, request: Frame) -> anyhow::Result<Frame> {
    let exchange = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(&request.encode()).await?;
        read_frame(&mut stream, |_| true).await?.context("the server hung up")
    };
    let answer = tokio::time::timeout(ANSWER_LIMIT, exchange).await;
    let asked = || format!("request {} at port {port}", request.code);
    answer.context("no answer in time").flatten().with_context(asked)
}

fn success(answer: Frame) -> anyhow::Result<Frame> {
    ensure!(answer.code == codes::SUCCESS, "code {}: {}", answer.code, answer.remark);
    Ok(answer)
}

fn broker_name(number: usize) -> String {
    format!("broker-{}", number + 1)
}

/// A port that is free now and that no other call in this process returns. Below the range from which Linux takes the
/// local port of an outgoing connection: while a server is down, nobody can take its port by accident.
fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    // Tests of several processes begin at different places.
    let begin = (std::process::id() % 100) as u16 * 100;
    loop {
        let port = begin + NEXT.fetch_add(1, Ordering::Relaxed);
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

/// Each broker also listens two ports below its own.
fn ports() -> Ports {
    let some = |count: usize| (0..count).map(|_| free_port()).collect::<Vec<u16>>();
    let (name_servers, controllers) = (some(NAME_SERVERS), some(NAME_SERVERS));
    let (brokers, replicas) = (0..BROKERS).map(|_| broker_ports()).unzip();
    Ports { name_servers, controllers, brokers, replicas, grpc: free_port(), remoting: free_port() }
}

/// For clients of a broker, which also takes the port two below, and for its replicas.
fn broker_ports() -> (u16, u16) {
    loop {
        let three = [free_port(), free_port(), free_port()];
        if three[2] == three[0] + 2 {
            return (three[2], three[1]);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn answer(code: i32, end: u64) -> Frame {
        Frame::request(code).with("maxOffset", end).with("nextBeginOffset", 0)
    }

    #[test]
    fn a_queue_ends_where_the_broker_says_and_nowhere_else() {
        assert!(pulled(&answer(codes::PULL_NOT_FOUND, 5), 5).unwrap().is_none());
        assert!(pulled(&answer(codes::PULL_OFFSET_MOVED, 0), 0).unwrap().is_none());
        assert!(pulled(&answer(codes::PULL_NOT_FOUND, 5), 4).is_err());
        assert!(pulled(&answer(codes::SYSTEM_ERROR, 5), 5).is_err());
        assert!(pulled(&answer(codes::SUCCESS, 5), 4).unwrap().is_some());
    }

    #[test]
    fn the_master_is_who_the_controllers_say_if_it_is_alive() {
        let parse = |master: &str, alive: bool| {
            let replica = |port: u16, alive: bool| json!({ "alive": alive, "brokerAddress": format!("127.0.0.1:{port}") });
            let in_sync = [replica(30, alive), replica(33, true)];
            let group = json!({ "masterAddress": master, "inSyncReplicas": in_sync });
            let body = json!({ "replicasInfoTable": { GROUP: group } });
            let Replicas { master, in_sync } =
                Replicas::parse(body.to_string().as_bytes()).unwrap();
            (master, in_sync)
        };
        assert_eq!(parse("127.0.0.1:30", true), (Some(30), 2));
        assert_eq!(parse("127.0.0.1:30", false), (None, 1));
        assert_eq!(parse("", true), (None, 2));
    }
}

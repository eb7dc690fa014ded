//! Runs an Apache RocketMQ cluster on the loopback interface, for comparison with RaftMQ.
//!
//! The cluster has three name servers with embedded controllers, one replica group of three brokers
//! in controller mode, and one gRPC proxy.
//!
//! - [`servers`] fetches the release that `rocketmq/pom.xml` names and starts its servers. This
//!   repository contains none of their files.
//! - [`config`] renders their configuration. All other settings keep Apache's defaults.
//! - [`single`] runs one broker without replicas.
//!
//! The harness always queries the controllers for the current master. Faults affect only brokers;
//! the name servers, controllers and proxy stay up.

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
use raftmq_test_cluster::cluster::StoredMessage;
use raftmq_test_cluster::eventually;
use raftmq_test_cluster::process::Process;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use self::config::{Durability, GROUP, Ports};
use self::servers::{Kind, Servers};
use crate::system::SystemUnderTest;

const NAME_SERVERS: usize = 3;
/// The number of brokers in the replica group.
pub const BROKERS: usize = 3;
const QUEUES: u32 = 8;

/// Generous, because a JVM starts slowly on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(180);
/// Longer than a controller election followed by a master election.
const MASTER_ELECTION_TIMEOUT: Duration = Duration::from_secs(120);
const STOP_TIMEOUT: Duration = Duration::from_secs(90);
/// The exit code of a JVM after SIGTERM: 128 plus the signal number.
const SIGTERM_EXIT_CODE: i32 = 143;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The request code that queries a controller for the master and the in-sync replicas.
const GET_SYNC_STATE_DATA: i32 = 1006;
/// The `sysFlag` bit for a pull request whose header contains the subscription expression.
const WITH_SUBSCRIPTION: u32 = 4;

/// The processes of a RocketMQ cluster. Brokers are numbered from 0.
pub struct Cluster {
    servers: Servers,
    directory: PathBuf,
    ports: Ports,
    // The field order is the drop order: client-facing processes are killed first.
    proxy: Option<Process>,
    brokers: Vec<Option<Process>>,
    name_servers: Vec<Process>,
}

impl Cluster {
    /// Starts a cluster with all its files in `directory`, and waits until the replica group has a
    /// master and all replicas are in sync.
    pub async fn start(directory: &Path, durability: Durability) -> anyhow::Result<Self> {
        let servers = Servers::fetch()?;
        let ports = ports();
        let mut name_servers = Vec::new();
        for number in 0..NAME_SERVERS {
            let name = format!("namesrv-{}", number + 1);
            let text = config::name_server(number, &ports, &directory.join(&name));
            name_servers.push(servers.configure_and_start(
                Kind::NameServer,
                &name,
                directory,
                &text,
            )?);
        }
        let broker = |number| {
            let name = broker_name(number);
            let text = config::broker(number, &ports, durability, &directory.join(&name));
            servers.configure_and_start(Kind::Broker, &name, directory, &text).map(Some)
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
        let in_sync = eventually("all replicas to be in sync", START_TIMEOUT, async || {
            cluster.ensure_caught_up().await
        });
        in_sync.await.with_context(|| cluster.log_tails())?;
        cluster.start_proxy().await.with_context(|| cluster.log_tails())?;
        Ok(cluster)
    }

    /// Starts the proxy, and restarts it until it accepts connections. The proxy creates a system
    /// topic at startup and exits if it finds no master, and the name servers learn of the master
    /// slightly later than the controllers.
    async fn start_proxy(&mut self) -> anyhow::Result<()> {
        let Self { servers, directory, ports, proxy, .. } = self;
        let configuration = config::proxy(ports);
        eventually("the proxy", START_TIMEOUT, async || {
            if let Some(process) = proxy.as_mut()
                && process.exit_status()?.is_some()
            {
                *proxy = None;
            }
            if proxy.is_none() {
                let started =
                    servers.configure_and_start(Kind::Proxy, "proxy", directory, &configuration);
                *proxy = Some(started?);
            }
            TcpStream::connect(("127.0.0.1", ports.grpc)).await?;
            Ok(())
        })
        .await
    }

    /// Returns the proxy's gRPC address, which clients use as their endpoint.
    pub fn endpoint(&self) -> String {
        format!("127.0.0.1:{}", self.ports.grpc)
    }

    async fn replicas(&self) -> anyhow::Result<Replicas> {
        let mut last_error = anyhow::anyhow!("no controller is configured");
        let names = serde_json::json!([GROUP]).to_string();
        for port in &self.ports.controllers {
            let request = Frame::request(GET_SYNC_STATE_DATA).with_body(names.clone());
            match send_request(*port, request).await.and_then(ensure_success) {
                Ok(response) => return Replicas::parse(&response.body),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Creates a topic and a consumer group with the same name on the master.
    pub async fn create_topic_and_group(&self, topic: &str) -> anyhow::Result<()> {
        let port = self.ports.brokers[self.leader().await?];
        create_topic_and_group(port, &self.ports.name_servers, topic).await
    }

    fn log_tails(&self) -> String {
        let brokers = self.brokers.iter().flatten();
        let servers = self.name_servers.iter().chain(brokers).chain(&self.proxy);
        servers.map(Process::log_tail).collect()
    }
}

impl SystemUnderTest for Cluster {
    fn endpoint(&self) -> String {
        Self::endpoint(self)
    }

    async fn create_topic_and_group(&self, topic: &str) -> anyhow::Result<()> {
        Self::create_topic_and_group(self, topic).await
    }

    /// Waits until the controllers report a master, and returns its number.
    async fn leader(&self) -> anyhow::Result<usize> {
        eventually("a master", MASTER_ELECTION_TIMEOUT, async || {
            let port = self.replicas().await?.master.context("no live master")?;
            let number = self.ports.brokers.iter().position(|broker| *broker == port);
            number.context("the master is not a broker of this cluster")
        })
        .await
    }

    async fn ensure_caught_up(&self) -> anyhow::Result<()> {
        let Replicas { master, in_sync } = self.replicas().await?;
        master.context("no live master")?;
        ensure!(in_sync == self.brokers.len(), "only {in_sync} replicas are in sync");
        Ok(())
    }

    fn kill(&mut self, brokers: &[usize]) -> anyhow::Result<()> {
        Process::kill_all(brokers.iter().filter_map(|broker| self.brokers[*broker].take()))
    }

    async fn stop(&mut self, broker: usize) -> anyhow::Result<()> {
        let mut process = self.brokers[broker].take().context("the broker is already down")?;
        process.terminate()?;
        let status = process.wait_for_exit(STOP_TIMEOUT).await?;
        let is_clean_exit = status.success() || status.code() == Some(SIGTERM_EXIT_CODE);
        ensure!(
            is_clean_exit,
            "the broker exited with {status} after SIGTERM\n{}",
            process.log_tail()
        );
        Ok(())
    }

    fn restart(&mut self, broker: usize) -> anyhow::Result<()> {
        let process = self.servers.start(Kind::Broker, &broker_name(broker), &self.directory)?;
        self.brokers[broker] = Some(process);
        Ok(())
    }

    fn signal(&self, broker: usize, signal: &str) -> anyhow::Result<()> {
        self.brokers[broker].as_ref().context("the broker is down")?.signal(signal)
    }

    /// Reads all messages of a topic from the master, as consumers do.
    async fn stored_messages(&self, topic: &str) -> anyhow::Result<Vec<StoredMessage>> {
        let port = self.ports.brokers[self.leader().await?];
        let mut all = Vec::new();
        for queue in 0..QUEUES {
            let mut next = 0;
            while let Some((messages, following)) = pull(port, topic, queue, next).await? {
                ensure!(following > next, "pull of queue {queue} is stuck at offset {next}");
                all.extend(messages);
                next = following;
            }
        }
        Ok(all)
    }
}

/// Creates a topic and a consumer group with the same name on the broker at `port`, and waits until
/// every name server has a route for the topic.
async fn create_topic_and_group(
    port: u16,
    name_servers: &[u16],
    topic: &str,
) -> anyhow::Result<()> {
    let request = Frame::request(codes::UPDATE_AND_CREATE_TOPIC)
        .with("topic", topic)
        .with("defaultTopic", "TBW102")
        .with("readQueueNums", QUEUES)
        .with("writeQueueNums", QUEUES)
        .with("perm", 6)
        .with("topicFilterType", "SINGLE_TAG")
        .with("topicSysFlag", 0)
        .with("order", false);
    send_request(port, request).await.and_then(ensure_success)?;
    let body = serde_json::json!({ "groupName": topic }).to_string();
    let request = Frame::request(codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP).with_body(body);
    send_request(port, request).await.and_then(ensure_success)?;
    for name_server in name_servers {
        eventually("the route of the new topic", START_TIMEOUT, async || {
            let request = Frame::request(codes::GET_ROUTEINFO_BY_TOPIC).with("topic", topic);
            send_request(*name_server, request).await.and_then(ensure_success).map(drop)
        })
        .await?;
    }
    Ok(())
}

/// The state of the replica group, as reported by a controller.
#[derive(Debug, PartialEq, Eq)]
struct Replicas {
    /// The port of the master, if it is alive.
    master: Option<u16>,
    /// The number of replicas that are alive and in sync.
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

/// Pulls messages from `offset` and returns them with the next offset, or `None` at the end of the
/// queue.
async fn pull(
    port: u16,
    topic: &str,
    queue: u32,
    offset: u64,
) -> anyhow::Result<Option<(Vec<StoredMessage>, u64)>> {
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
    parse_pull_response(&send_request(port, request).await?, offset)
}

fn parse_pull_response(
    response: &Frame,
    offset: u64,
) -> anyhow::Result<Option<(Vec<StoredMessage>, u64)>> {
    let number = |name: &str| -> anyhow::Result<u64> {
        let number =
            response.int_field(name).with_context(|| format!("missing header field {name}"))?;
        Ok(number.try_into()?)
    };
    let end = number("maxOffset")?;
    match response.code {
        codes::SUCCESS => {
            let records =
                Record::decode_all(response.body.clone()).context("failed to decode messages")?;
            let messages: anyhow::Result<_> = records.into_iter().map(as_stored).collect();
            Ok(Some((messages?, number("nextBeginOffset")?)))
        }
        codes::PULL_NOT_FOUND | codes::PULL_OFFSET_MOVED if offset >= end => Ok(None),
        code => {
            bail!("pull failed with code {code} at offset {offset} of {end}: {}", response.remark)
        }
    }
}

fn as_stored(record: Record) -> anyhow::Result<StoredMessage> {
    Ok(StoredMessage {
        id: properties::parse(&record.properties).remove("UNIQ_KEY").unwrap_or_default(),
        value: String::from_utf8(record.body.into())?,
    })
}

/// Sends a remoting request to a local port. Apache's admin tool needs seconds of CPU time per
/// request, which would disturb the measurements.
async fn send_request(port: u16, request: Frame) -> anyhow::Result<Frame> {
    let exchange = async {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await?;
        stream.write_all(&request.encode()).await?;
        read_frame(&mut stream, |_| true).await?.context("the server closed the connection")
    };
    let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
    let describe_request = || format!("request {} to port {port}", request.code);
    response.context("request timed out").flatten().with_context(describe_request)
}

fn ensure_success(response: Frame) -> anyhow::Result<Frame> {
    ensure!(
        response.code == codes::SUCCESS,
        "request failed with code {}: {}",
        response.code,
        response.remark
    );
    Ok(response)
}

fn broker_name(number: usize) -> String {
    format!("broker-{}", number + 1)
}

/// Returns a currently unused port that no other call in this process returns. The port is below
/// Linux's ephemeral range, so an outgoing connection cannot take it while its server is down.
fn free_port() -> u16 {
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    // Concurrent test processes start at different ports.
    let base = (std::process::id() % 100) as u16 * 100;
    loop {
        let port = base + NEXT.fetch_add(1, Ordering::Relaxed);
        if TcpListener::bind(("127.0.0.1", port)).is_ok() {
            return port;
        }
    }
}

/// Allocates the ports of all servers.
fn ports() -> Ports {
    let allocate = |count: usize| (0..count).map(|_| free_port()).collect::<Vec<u16>>();
    let name_servers = allocate(NAME_SERVERS);
    let controllers = allocate(NAME_SERVERS);
    let (brokers, replicas) = (0..BROKERS).map(|_| broker_ports()).unzip();
    Ports { name_servers, controllers, brokers, replicas, grpc: free_port(), remoting: free_port() }
}

/// Allocates a broker's client port and replication port. The broker also listens on the client
/// port minus 2, so three consecutive ports must be free.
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

    fn response(code: i32, end: u64) -> Frame {
        Frame::request(code).with("maxOffset", end).with("nextBeginOffset", 0)
    }

    #[test]
    fn pull_reports_end_of_queue_only_at_max_offset() {
        assert!(parse_pull_response(&response(codes::PULL_NOT_FOUND, 5), 5).unwrap().is_none());
        assert!(parse_pull_response(&response(codes::PULL_OFFSET_MOVED, 0), 0).unwrap().is_none());
        assert!(parse_pull_response(&response(codes::PULL_NOT_FOUND, 5), 4).is_err());
        assert!(parse_pull_response(&response(codes::SYSTEM_ERROR, 5), 5).is_err());
        assert!(parse_pull_response(&response(codes::SUCCESS, 5), 4).unwrap().is_some());
    }

    #[test]
    fn reported_master_is_used_only_if_alive() {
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

//! Manages a cluster of real processes: one or more name servers and one broker group. A test can
//! add further broker groups, and control them through [`Cluster::broker_group_mut`].
//!
//! Server logs are written to the directory of the run. Clients can use any name server as their
//! endpoint. The client ports of name servers and brokers accept both plaintext and TLS with a
//! self-signed certificate.
//!
//! This module provides only the controls. Tests decide when to inject faults, and the client
//! drivers (processes that wrap the official clients) observe the effects.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use raftmq_proto::names::DEAD_LETTER_PREFIX;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::name_server_client::NameServerClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use crate::launch::Server;
use crate::node::{Node, start_broker};
use crate::site::{ServerPlacement, enter_namespace};
use crate::{ClusterFailure, eventually, must, paths};

/// The timeout for operations that take a healthy cluster a second or two, with a margin for a busy
/// machine.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(60);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const PEEK_COUNT: u32 = 32;

/// The first remoting port. The broker also uses the range from two ports below it to six above.
const REMOTING_PORT: u16 = 28_911;

/// The number of servers of each kind in a cluster.
#[derive(Clone, Copy, Debug)]
pub struct ClusterSize {
    /// The number of name servers, at least 1.
    pub name_servers: usize,
    /// The number of members of the broker group.
    pub brokers: usize,
}

impl Default for ClusterSize {
    fn default() -> Self {
        Self { name_servers: 1, brokers: 3 }
    }
}

/// A message that was read from a queue.
#[derive(Clone, Debug)]
pub struct StoredMessage {
    /// The message ID.
    pub id: String,
    /// The message body.
    pub value: String,
}

/// A running cluster. Name servers and brokers are indexed from 0, and a broker's node ID is its
/// index plus 1. Methods that address brokers refer to the first broker group.
pub struct Cluster {
    name_servers: Vec<Node>,
    brokers: Vec<Node>,
    broker_options: Vec<String>,
    /// The binaries that replace [`paths::binary`], by the name of the server.
    binaries: BTreeMap<String, PathBuf>,
    /// The additional broker groups. They have no name servers of their own.
    other_groups: Vec<Cluster>,
}

impl Cluster {
    /// Starts a cluster on loopback addresses, with data and logs in `directory`, and waits until
    /// every server is ready.
    pub async fn start(directory: &Path, size: ClusterSize) -> anyhow::Result<Self> {
        Self::start_at(directory, size, &[], |name| ServerPlacement::loopback(directory, name))
            .await
    }

    /// Starts a cluster with logs in `directory`, and waits until every server is ready.
    ///
    /// `site_for` returns the address, data directory and environment for each server name, such as
    /// `namesrv-1` or `broker-1`. `broker_options` are appended to the command line of each broker.
    pub async fn start_at(
        directory: &Path,
        size: ClusterSize,
        broker_options: &[&str],
        site_for: impl Fn(&str) -> ServerPlacement,
    ) -> anyhow::Result<Self> {
        let name_servers = describe(directory, "namesrv", size.name_servers, &site_for)?;
        let brokers = describe(directory, "broker", size.brokers, &site_for)?;
        Self::launch(name_servers, brokers, broker_options).await
    }

    async fn launch(
        name_servers: Vec<Node>,
        brokers: Vec<Node>,
        options: &[&str],
    ) -> anyhow::Result<Self> {
        let mut cluster = Self {
            name_servers,
            brokers,
            broker_options: options.iter().map(|option| (*option).to_owned()).collect(),
            binaries: BTreeMap::new(),
            other_groups: Vec::new(),
        };
        for number in 0..cluster.name_server_count() {
            cluster.restart_name_server(number)?;
        }
        for broker in 0..cluster.size() {
            cluster.restart(broker)?;
        }
        for node in cluster.name_servers.iter().chain(&cluster.brokers) {
            node.wait_for_ready().await?;
        }
        Ok(cluster)
    }

    /// Starts a further broker group of `brokers` nodes, whose data and logs are in
    /// `directory/name`, and waits until every name server has its route. `options` are appended to
    /// the command line of each node.
    pub async fn add_broker_group(
        &mut self,
        directory: &Path,
        name: &str,
        brokers: usize,
        options: &[&str],
    ) -> anyhow::Result<()> {
        let directory = directory.join(name);
        std::fs::create_dir_all(&directory)?;
        let site_for = |name: &str| ServerPlacement::loopback(&directory, name);
        self.add_broker_group_at(&directory, name, brokers, options, site_for).await
    }

    /// Like [`Self::add_broker_group`], with the `directory` and `site_for` of [`Self::start_at`]. The
    /// servers are called `NAME-1`, `NAME-2` and so on.
    pub async fn add_broker_group_at(
        &mut self,
        directory: &Path,
        name: &str,
        brokers: usize,
        options: &[&str],
        site_for: impl Fn(&str) -> ServerPlacement,
    ) -> anyhow::Result<()> {
        let group = format!("--broker-group={name}");
        let name_servers = format!("--name-servers={}", self.endpoints().join(","));
        let options = [options, &[group.as_str(), name_servers.as_str()]].concat();
        let brokers = describe(directory, name, brokers, &site_for)?;
        self.other_groups.push(Self::launch(Vec::new(), brokers, &options).await?);
        self.wait_for_routes(self.broker_group_count()).await
    }

    /// Waits until every name server lists `broker_groups` routes, each with a leader. A broker
    /// group registers only after it has founded or joined the cluster.
    pub async fn wait_for_routes(&self, broker_groups: usize) -> anyhow::Result<()> {
        eventually("the routes of all broker groups", CLUSTER_TIMEOUT, async || {
            let servers = self.routes().await?;
            ensure!(servers.iter().all(|routes| routes.len() == broker_groups));
            ensure!(servers.iter().flatten().all(|route| !route.is_leaderless));
            Ok(())
        })
        .await
    }

    /// Returns the controls of the brokers of a broker group. Index 0 is the first broker group,
    /// and the others follow in the order in which they were added.
    pub fn broker_group(&self, index: usize) -> &Self {
        if index == 0 { self } else { &self.other_groups[index - 1] }
    }

    /// The mutable form of [`Self::broker_group`].
    pub fn broker_group_mut(&mut self, index: usize) -> &mut Self {
        if index == 0 { self } else { &mut self.other_groups[index - 1] }
    }

    /// Returns [`Self::broker_group`] for every index.
    pub fn broker_groups(&self) -> impl Iterator<Item = &Self> {
        std::iter::once(self).chain(&self.other_groups)
    }

    /// Returns the number of broker groups.
    pub fn broker_group_count(&self) -> usize {
        1 + self.other_groups.len()
    }

    /// Returns the endpoint for clients, which is the address of the first name server.
    pub fn endpoint(&self) -> String {
        self.name_servers[0].client()
    }

    /// Returns the `host:port` of every name server.
    pub fn endpoints(&self) -> Vec<String> {
        self.name_servers.iter().map(Node::client).collect()
    }

    /// Returns the `host:port` of each broker's admin service, in broker order.
    pub fn admin_addresses(&self) -> Vec<String> {
        self.brokers.iter().map(Node::admin).collect()
    }

    /// Returns the `host:port` of each broker's peer service, in broker order.
    pub fn peer_addresses(&self) -> Vec<String> {
        self.brokers.iter().map(Node::peer).collect()
    }

    /// Returns the `host:port` of each broker's client port, in broker order.
    pub fn client_addresses(&self) -> Vec<String> {
        self.brokers.iter().map(Node::client).collect()
    }

    /// Returns the `host:port` of every server's metrics and health endpoints, name servers first.
    pub fn http_addresses(&self) -> Vec<String> {
        let all = self.name_servers.iter().chain(&self.brokers);
        all.map(Node::http).collect()
    }

    /// Returns the `host:port` of a broker's metrics and health endpoints.
    pub fn http_address(&self, broker: usize) -> String {
        self.brokers[broker].http()
    }

    /// Returns the process IDs of all running servers.
    pub fn pids(&self) -> Vec<u32> {
        let all = self.name_servers.iter().chain(&self.brokers);
        all.filter_map(|node| node.server.pid()).collect()
    }

    /// Returns a broker's name, which identifies its process, log files and host.
    pub fn name(&self, broker: usize) -> &str {
        &self.brokers[broker].name
    }

    /// Returns the names of all brokers, in broker order.
    pub fn names(&self) -> Vec<String> {
        self.brokers.iter().map(|node| node.name.clone()).collect()
    }

    /// Returns a broker's data directory.
    pub fn data_directory(&self, broker: usize) -> &Path {
        &self.brokers[broker].site.data_directory
    }

    /// Returns whether a broker was started and is not known to have exited. A paused broker counts
    /// as up.
    pub fn is_up(&self, broker: usize) -> bool {
        self.brokers[broker].server.is_up()
    }

    /// Returns a broker's process ID, or `None` if it is down.
    pub fn pid(&self, broker: usize) -> Option<u32> {
        self.brokers[broker].server.pid()
    }

    /// Returns the number of name servers, including any that are down.
    pub fn name_server_count(&self) -> usize {
        self.name_servers.len()
    }

    /// Returns a name server's process ID, or `None` if it is down.
    pub fn name_server_pid(&self, number: usize) -> Option<u32> {
        self.name_servers[number].server.pid()
    }

    /// Kills a name server with SIGKILL.
    pub fn kill_name_server(&mut self, number: usize) -> anyhow::Result<()> {
        self.name_servers[number].server.kill()
    }

    /// Sends a signal to a name server's process.
    pub fn signal_name_server(&self, number: usize, signal: &str) -> anyhow::Result<()> {
        self.name_servers[number].server.signal(signal)
    }

    /// Returns whether a name server was started and has not been killed.
    pub fn is_name_server_up(&self, number: usize) -> bool {
        self.name_servers[number].server.is_up()
    }

    /// Returns a broker's complete log, across restarts.
    pub fn broker_log(&self, broker: usize) -> anyhow::Result<String> {
        Ok(std::fs::read_to_string(&self.brokers[broker].output)?)
    }

    /// Starts a name server that is down, without waiting for it to be ready.
    pub fn restart_name_server(&mut self, number: usize) -> anyhow::Result<()> {
        let command = self.command(&self.name_servers[number])?;
        self.name_servers[number].start_name_server(command, &[])
    }

    /// Returns a command without arguments that runs the binary of `node` in its network namespace.
    fn command(&self, node: &Node) -> anyhow::Result<Command> {
        let binary = match self.binaries.get(&node.name) {
            Some(binary) => binary.as_path(),
            None => paths::binary()?,
        };
        let mut command = Command::new(binary);
        if let Some(pid) = node.site.namespace_pid {
            command = enter_namespace(pid);
            command.arg(binary);
        }
        if std::env::var_os("RUST_LOG").is_none() {
            command
                .env("RUST_LOG", "info,raftmq_core=debug,raftmq_grpc=debug,raftmq_remoting=debug");
        }
        Ok(command)
    }

    /// Returns the exit status of a broker that has exited, and marks the broker as down. Returns
    /// `None` if it is still running or already marked as down.
    pub fn try_reap(&mut self, broker: usize) -> anyhow::Result<Option<std::process::ExitStatus>> {
        self.brokers[broker].server.try_reap()
    }

    /// Waits up to `timeout` for a broker to exit, and marks it as down if it does. Returns its
    /// exit status, or `None` on timeout.
    pub async fn wait_for_exit(
        &mut self,
        broker: usize,
        timeout: Duration,
    ) -> Option<std::process::ExitStatus> {
        let exited = async || self.try_reap(broker)?.context("the broker is running");
        eventually("the broker to exit", timeout, exited).await.ok()
    }

    /// Returns the number of brokers, including any that are down.
    pub fn size(&self) -> usize {
        self.brokers.len()
    }

    /// Kills a broker with SIGKILL.
    pub fn kill(&mut self, broker: usize) -> anyhow::Result<()> {
        self.brokers[broker].server.kill()
    }

    /// Sends SIGKILL to several brokers before waiting for any of them to exit. Brokers that are
    /// already down are skipped.
    pub fn kill_several(&mut self, brokers: &[usize]) -> anyhow::Result<()> {
        let all = self.brokers.iter_mut().enumerate();
        let selected = all.filter(|(index, _)| brokers.contains(index));
        Server::kill_all(selected.map(|(_, node)| &mut node.server))
    }

    /// Sends SIGTERM to a broker and waits for it to exit successfully.
    pub async fn stop(&mut self, broker: usize) -> anyhow::Result<()> {
        self.brokers[broker].server.stop().await
    }

    /// Starts a broker that is down, with its existing data, without waiting for it to be ready.
    pub fn restart(&mut self, broker: usize) -> anyhow::Result<()> {
        let node = &self.brokers[broker];
        let remoting = match node.site.localhost_port {
            Some(port) => format!("127.0.0.1:{}", port + 3),
            None => node.address(REMOTING_PORT),
        };
        let mut options = self.broker_options.clone();
        options.push(format!("--client-advertise={}", node.client()));
        options.push(format!("--remoting-listen={remoting}"));
        let command = self.command(node)?;
        let name_servers = self.endpoints().join(",");
        start_broker(&mut self.brokers, broker, command, &name_servers, &options)
    }

    /// Sets the binary that a broker runs from its next start.
    pub fn set_binary(&mut self, broker: usize, binary: PathBuf) {
        self.binaries.insert(self.brokers[broker].name.clone(), binary);
    }

    /// Restarts a name server with a different binary, and waits until it has a route again.
    pub async fn replace_name_server(
        &mut self,
        number: usize,
        binary: PathBuf,
    ) -> anyhow::Result<()> {
        let node = &mut self.name_servers[number];
        node.server.stop().await?;
        self.binaries.insert(node.name.clone(), binary);
        self.restart_name_server(number)?;
        let node = &self.name_servers[number];
        eventually(&format!("{} to have a route", node.name), CLUSTER_TIMEOUT, async || {
            ensure!(!node.routes().await?.is_empty(), "the name server has no routes");
            Ok(())
        })
        .await
    }

    /// Sets or removes the `feature_level` setting of a broker, from its next start.
    pub fn pin_feature_level(&mut self, broker: usize, level: Option<u32>) {
        const NAME: &str = "RAFTMQ_FEATURE_LEVEL";
        let environment = &mut self.brokers[broker].site.environment;
        environment.retain(|(name, _)| name != NAME);
        if let Some(level) = level {
            environment.push((NAME.to_owned(), level.to_string()));
        }
    }

    /// Returns the active feature level of the broker group.
    pub async fn feature_level(&self) -> anyhow::Result<u32> {
        let request = wire::ClusterStatusRequest {};
        Ok(self.admin().await?.cluster_status(request).await?.into_inner().feature_level)
    }

    /// Fails with [`ClusterFailure::Assertion`] if a server has exited unexpectedly, for example
    /// after a panic.
    pub fn ensure_alive(&mut self) -> anyhow::Result<()> {
        for node in self.name_servers.iter_mut().chain(&mut self.brokers) {
            if let Some(status) = node.server.exit_status()? {
                let name = &node.name;
                let log = node.server.log_tail();
                let text = format!("{name} exited unexpectedly: {status}\n{log}");
                return Err(ClusterFailure::Assertion(text).into());
            }
        }
        Ok(())
    }

    /// Waits until a broker's `/readyz` endpoint reports that it is ready for clients.
    pub async fn wait_for_ready(&self, broker: usize) -> anyhow::Result<()> {
        self.brokers[broker].wait_for_ready().await
    }

    /// Sends a signal to a broker's process.
    pub fn signal(&self, broker: usize, signal: &str) -> anyhow::Result<()> {
        self.brokers[broker].server.signal(signal)
    }

    /// Returns the status of every reachable member, sorted by node ID.
    pub async fn status(&self) -> anyhow::Result<Vec<wire::NodeStatusResponse>> {
        let request = wire::ClusterStatusRequest {};
        let response = self.admin().await?.cluster_status(request).await?.into_inner();
        Ok(response.members.into_iter().filter_map(|member| member.status).collect())
    }

    /// Returns the status of one broker.
    pub async fn broker_status(&self, broker: usize) -> anyhow::Result<wire::NodeStatusResponse> {
        let node_id = broker as u64 + 1;
        let broker_status =
            self.status().await?.into_iter().find(|status| status.node_id == node_id);
        broker_status.with_context(|| format!("broker {node_id} is unreachable"))
    }

    /// Returns the highest term among the reachable brokers.
    pub async fn term(&self) -> anyhow::Result<u64> {
        let terms = self.status().await?.into_iter().map(|status| status.term);
        terms.max().context("no broker is reachable")
    }

    /// Waits until a quorum of brokers agrees on a leader, and returns the leader's index.
    ///
    /// Queries each running broker until one confirms a leader, because a broker behind a throttled
    /// link may time out when it requests the status of a healthy leader.
    pub async fn wait_for_leader(&self) -> anyhow::Result<usize> {
        eventually("a leader", CLUSTER_TIMEOUT, async || {
            let mut found = Err(anyhow::anyhow!("no broker is running"));
            for broker in self.running_brokers() {
                found = self.leader_seen_by(broker).await;
                if found.is_ok() {
                    break;
                }
            }
            found
        })
        .await
    }

    /// Returns the leader that a quorum recognizes, according to the status of `broker`.
    pub async fn leader_seen_by(&self, broker: usize) -> anyhow::Result<usize> {
        let node = &self.brokers[broker];
        let mut admin = AdminClient::new(connect(&node.admin()).await?);
        let members =
            admin.cluster_status(wire::ClusterStatusRequest {}).await?.into_inner().members;
        let statuses: Vec<_> = members.into_iter().filter_map(|member| member.status).collect();
        let leader = find_leader(&statuses).context("there is no leader")?;
        let follows_leader =
            |status: &&wire::NodeStatusResponse| status.leader_id == leader.node_id;
        let followers = statuses.iter().filter(follows_leader).count();
        ensure!(followers * 2 > self.size(), "only {followers} nodes recognize the leader");
        Ok(leader.node_id as usize - 1)
    }

    /// Transfers leadership to a broker, and waits until it is the leader.
    pub async fn transfer_leadership(&self, broker: usize) -> anyhow::Result<()> {
        let node_id = broker as u64 + 1;
        eventually(&format!("broker {node_id} to become leader"), CLUSTER_TIMEOUT, async || {
            let request = wire::TransferLeaderCommand { to_node_id: node_id, ..Default::default() };
            self.admin().await?.transfer_leader(request).await?;
            ensure!(self.wait_for_leader().await? == broker, "another broker is the leader");
            Ok(())
        })
        .await
    }

    /// Removes the cluster's `retention_size`.
    pub async fn remove_size_limit(&self) -> anyhow::Result<()> {
        let settings = wire::ClusterSettings { retention_bytes: Some(0), ..Default::default() };
        let request = wire::UpdateClusterSettingsRequest {
            settings: Some(settings),
            unset: Vec::new(),
            execute: true,
        };
        eventually("the size limit to be removed", CLUSTER_TIMEOUT, async || {
            self.admin().await?.update_cluster_settings(request.clone()).await?;
            Ok(())
        })
        .await
    }

    /// Fails unless a broker has applied the log up to the leader's commit index.
    pub async fn ensure_caught_up(&self, broker: usize) -> anyhow::Result<()> {
        let statuses = self.status().await?;
        let target_index = find_leader(&statuses).context("there is no leader")?.commit_index;
        let broker_status = statuses.iter().find(|status| status.node_id == broker as u64 + 1);
        let applied = broker_status.context("the broker is unreachable")?.applied_index;
        ensure!(applied >= target_index, "applied index {applied} is below {target_index}");
        Ok(())
    }

    /// Waits until a broker is a voter, has applied the entries that are committed now, and is
    /// ready.
    pub async fn wait_for_catch_up(&self, broker: usize) -> anyhow::Result<()> {
        let node_id = broker as u64 + 1;
        let mut target_index = None;
        eventually(&format!("broker {node_id} to catch up"), CLUSTER_TIMEOUT, async || {
            let statuses = self.status().await?;
            let leader = find_leader(&statuses).context("there is no leader")?;
            let target_index = *target_index.get_or_insert(leader.commit_index);
            let broker_status = statuses.iter().find(|status| status.node_id == node_id);
            let broker_status = broker_status.context("the broker is unreachable")?;
            ensure!(
                broker_status.is_voter(),
                "the broker is a {}, not a voter",
                broker_status.membership()
            );
            ensure!(
                broker_status.applied_index >= target_index,
                "applied index {} is below {target_index}",
                broker_status.applied_index
            );
            Ok(())
        })
        .await?;
        self.wait_for_ready(broker).await
    }

    /// Waits until every broker is a voter, has caught up with the leader, and is ready.
    pub async fn wait_for_all_caught_up(&self) -> anyhow::Result<()> {
        for broker in 0..self.size() {
            self.wait_for_catch_up(broker).await?;
        }
        Ok(())
    }

    /// Waits until all brokers have the same applied index, and returns that index. Fails with
    /// [`ClusterFailure::Assertion`] if their state hashes differ.
    pub async fn wait_for_convergence(&self) -> anyhow::Result<u64> {
        let converged =
            eventually("all brokers to reach the same index", CLUSTER_TIMEOUT, async || {
                let statuses = self.status().await?;
                ensure!(
                    statuses.len() == self.size(),
                    "only {} brokers are reachable",
                    statuses.len()
                );
                let index = statuses[0].applied_index;
                let applied: Vec<u64> =
                    statuses.iter().map(|status| status.applied_index).collect();
                ensure!(
                    applied.iter().all(|applied| *applied == index),
                    "applied indexes: {applied:?}"
                );
                let hashes: Vec<u64> = statuses.iter().map(|status| status.state_hash).collect();
                Ok((index, hashes))
            });
        let (index, hashes) = converged.await?;
        let same = hashes.iter().all(|hash| *hash == hashes[0]);
        must!(same, "replicas differ at index {index}: state hashes {hashes:x?}");
        Ok(index)
    }

    /// Creates topics and consumer groups with default settings, and waits until every name server
    /// has routes for the topics.
    pub async fn create_topics_and_groups(
        &self,
        topics: &[String],
        groups: &[String],
    ) -> anyhow::Result<()> {
        let topic =
            |name: &String| wire::CreateTopicRequest { name: name.clone(), ..Default::default() };
        let group =
            |name: &String| wire::CreateGroupRequest { name: name.clone(), ..Default::default() };
        let topics: Vec<_> = topics.iter().map(topic).collect();
        let groups: Vec<_> = groups.iter().map(group).collect();
        self.create_with(&topics, &groups).await.map(drop)
    }

    /// Creates topics and consumer groups from full requests, and waits until every name server has
    /// routes for the topics. Returns the created groups.
    pub async fn create_with(
        &self,
        topics: &[wire::CreateTopicRequest],
        groups: &[wire::CreateGroupRequest],
    ) -> anyhow::Result<Vec<wire::ConsumerGroup>> {
        let mut admin = self.admin().await?;
        for request in topics {
            let topic = retry_unavailable(async || admin.create_topic(request.clone()).await).await;
            topic.with_context(|| request.name.clone())?;
        }
        let mut created = Vec::new();
        for request in groups {
            let group = retry_unavailable(async || admin.create_group(request.clone()).await).await;
            created.push(group.with_context(|| request.name.clone())?.into_inner());
            // A dead letter is the only evidence that its message was not lost.
            let keep = wire::UpdateTopicRequest {
                name: format!("{DEAD_LETTER_PREFIX}{}", request.name),
                settings: Some(wire::Retention { retention_ms: 0, until_consumed: true }.into()),
                execute: true,
                ..Default::default()
            };
            let kept = retry_unavailable(async || admin.update_topic(keep.clone()).await).await;
            kept.with_context(|| keep.name.clone())?;
        }
        for server in &self.name_servers {
            eventually("routes of the new topics", CLUSTER_TIMEOUT, async || {
                let routes = server.routes().await?;
                let missing = topics.iter().find(|topic| {
                    let expected = topic.broker_groups.len().max(1);
                    routes.iter().filter(|route| has_topic(route, &topic.name)).count() < expected
                });
                ensure!(missing.is_none(), "{missing:?} is not known to {}", server.name);
                Ok(())
            })
            .await?;
        }
        Ok(created)
    }

    /// Returns one sorted line for each topic, each consumer group, and each broker group route on
    /// a running name server. Dead-letter topics are omitted, because they are created on first
    /// use.
    pub async fn inventory(&self) -> anyhow::Result<Vec<String>> {
        let mut admin = self.admin().await?;
        let topics = admin.list_topics(wire::ListTopicsRequest { local: false }).await?;
        let groups = admin.list_groups(wire::ListGroupsRequest { local: false }).await?;
        let topics = topics.into_inner().topics.into_iter().map(|topic| topic.name);
        let topics = topics.filter(|name| !name.starts_with(DEAD_LETTER_PREFIX));
        let topics = topics.map(|name| format!("topic {name}"));
        let groups =
            groups.into_inner().groups.into_iter().map(|group| format!("group {}", group.name));
        let mut lines: Vec<String> = topics.chain(groups).collect();
        for server in self.name_servers.iter().filter(|server| server.server.is_up()) {
            for route in server.routes().await? {
                lines.push(format!(
                    "route {}/{} at {}",
                    route.cluster, route.broker_group, server.name
                ));
            }
        }
        lines.sort_unstable();
        Ok(lines)
    }

    /// Returns the routes of each running name server.
    pub async fn routes(&self) -> anyhow::Result<Vec<Vec<wire::GroupRoute>>> {
        let mut all = Vec::new();
        for server in self.name_servers.iter().filter(|server| server.server.is_up()) {
            all.push(server.routes().await?);
        }
        Ok(all)
    }

    /// Returns the ID and body of every message in a topic, without consuming them.
    pub async fn stored_messages(&self, topic: &str) -> anyhow::Result<Vec<StoredMessage>> {
        self.messages(topic).await?.into_iter().map(to_stored_message).collect()
    }

    /// Returns every message in a topic with all its properties, without consuming them. Fails if
    /// retention has deleted any.
    pub async fn messages(&self, topic: &str) -> anyhow::Result<Vec<raftmq_proto::v2::Message>> {
        let mut stored = Vec::new();
        let mut admin = self.admin().await?;
        let request = wire::DescribeTopicRequest { name: topic.into(), ..Default::default() };
        for queue in admin.describe_topic(request).await?.into_inner().queues {
            let gaps = Gaps::of_untrimmed(topic);
            ensure!(
                queue.min_offset == 0 || gaps != Gaps::Forbidden,
                "retention has trimmed queue {}",
                queue.queue_id
            );
            let request = wire::PeekMessagesRequest {
                topic: topic.into(),
                queue_id: Some(queue.queue_id),
                ..Default::default()
            };
            let offsets = queue.min_offset..queue.max_offset;
            stored
                .extend(read_queue(&mut admin, &queue.broker_group, request, offsets, gaps).await?);
        }
        Ok(stored)
    }

    /// Returns a consumer group's backlog across all queues from which it has ever received. In a
    /// regular queue, every message from the commit offset on counts, even if it is already
    /// acknowledged.
    pub async fn unconsumed(&self, group: &str) -> anyhow::Result<u64> {
        let request = wire::DescribeGroupRequest { name: group.into(), ..Default::default() };
        let progress = self.admin().await?.describe_group(request).await?.into_inner().progress;
        let backlog = |queue: &wire::QueueProgress| match queue.lite_topic_count {
            0 => queue.max_offset - queue.commit_offset,
            // Lite topics (small named queues within a topic) are reported together, as message
            // counts without offsets.
            _ => queue.ready_count + queue.inflight_count + queue.retry_count + queue.held_count,
        };
        Ok(progress.iter().map(backlog).sum())
    }

    /// Returns the last log lines of every running server, for failure reports.
    pub fn log_tails(&self) -> String {
        let running = self.name_servers.iter().chain(&self.brokers);
        running.map(|node| node.server.log_tail()).collect()
    }

    /// Returns the indexes of the brokers that are neither stopped nor paused. A paused broker
    /// accepts connections, and never responds.
    fn running_brokers(&self) -> impl Iterator<Item = usize> {
        (0..self.size()).filter(|broker| self.brokers[*broker].server.is_running())
    }

    /// Connects to the admin service of any running broker.
    async fn admin(&self) -> anyhow::Result<AdminClient<Channel>> {
        let mut last_error = anyhow::anyhow!("no broker is running");
        for broker in self.running_brokers() {
            match connect(&self.brokers[broker].admin()).await {
                Ok(channel) => return Ok(AdminClient::new(channel)),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }
}

impl Node {
    /// Returns the routes of this node, which must be a name server.
    async fn routes(&self) -> anyhow::Result<Vec<wire::GroupRoute>> {
        let channel = connect(&self.client()).await?;
        let listed = NameServerClient::new(channel).list_routes(wire::ListRoutesRequest {}).await?;
        Ok(listed.into_inner().routes.into_iter().filter_map(|listed| listed.route).collect())
    }

    async fn wait_for_ready(&self) -> anyhow::Result<()> {
        let ready =
            eventually(&format!("{} to be ready", self.name), CLUSTER_TIMEOUT, async || {
                let response = http_get(&self.http(), "/readyz").await?;
                ensure!(response.starts_with("HTTP/1.0 200"), "{response}");
                Ok(())
            })
            .await;
        ready.with_context(|| self.server.log_tail())
    }
}

/// Describes `count` servers that are called `PREFIX-1`, `PREFIX-2` and so on.
fn describe(
    directory: &Path,
    prefix: &str,
    count: usize,
    site_for: &impl Fn(&str) -> ServerPlacement,
) -> anyhow::Result<Vec<Node>> {
    let node = |id| {
        let name = format!("{prefix}-{id}");
        Node::new(id, &name, directory, site_for(&name))
    };
    (1..=count as u64).map(node).collect()
}

/// Returns whether the route of a broker group lists a topic.
pub fn has_topic(route: &wire::GroupRoute, name: &str) -> bool {
    route.topics.iter().any(|topic| topic.name == name)
}

fn find_leader(statuses: &[wire::NodeStatusResponse]) -> Option<&wire::NodeStatusResponse> {
    // Just after an election, the previous leader may still report itself as leader.
    statuses.iter().filter(|status| status.is_leader()).max_by_key(|status| status.term)
}

/// The gaps that the offsets of a queue may have. Any other gap is a [`ClusterFailure::Assertion`].
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Gaps {
    /// Every offset has a message.
    Forbidden,
    /// Messages may be missing from the end of the queue.
    AtEnd,
    /// Messages may be missing from the middle and the end of the queue.
    Anywhere,
}

impl Gaps {
    /// Returns the rule for a topic that retention has not trimmed. Dead letters leave a gap when
    /// they follow their topic to another broker group.
    pub fn of_untrimmed(topic: &str) -> Self {
        if topic.starts_with(DEAD_LETTER_PREFIX) { Self::AtEnd } else { Self::Forbidden }
    }
}

/// Reads a range of offsets from a queue without consuming the messages. The last page may add
/// messages beyond the end of the range. An empty `broker_group` selects that of `node`.
pub async fn read_queue(
    node: &mut AdminClient<Channel>,
    broker_group: &str,
    mut request: wire::PeekMessagesRequest,
    offsets: Range<u64>,
    gaps: Gaps,
) -> anyhow::Result<Vec<raftmq_proto::v2::Message>> {
    let mut stored = Vec::new();
    let mut next = offsets.start;
    while next < offsets.end {
        request.offset = Some(next);
        request.count = PEEK_COUNT;
        let mut page = tonic::Request::new(request.clone());
        let header = raftmq_proto::route::BROKER_GROUP_HEADER;
        page.metadata_mut().insert(header, broker_group.parse()?);
        let messages = node.peek_messages(page).await?.into_inner().messages;
        if messages.is_empty() && gaps != Gaps::Forbidden {
            break;
        }
        must!(!messages.is_empty(), "a queue of {} has a gap at offset {next}", request.topic);
        for message in messages {
            let properties = message.system_properties.as_ref();
            let offset = properties.and_then(|properties| properties.queue_offset);
            let offset = u64::try_from(offset.context("a stored message has no offset")?)?;
            let is_expected = offset == next || offset > next && gaps == Gaps::Anywhere;
            must!(is_expected, "expected offset {next}, got {offset}");
            stored.push(message);
            next = offset + 1;
        }
    }
    Ok(stored)
}

fn to_stored_message(message: raftmq_proto::v2::Message) -> anyhow::Result<StoredMessage> {
    let properties = message.system_properties.context("no system properties")?;
    Ok(StoredMessage {
        id: properties.message_id,
        value: String::from_utf8(message.body.to_vec())?,
    })
}

async fn connect(address: &str) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT);
    Ok(endpoint.connect().await?)
}

/// Returns a lazily connecting gRPC channel with this request timeout.
pub fn channel(address: &str, timeout: Duration) -> anyhow::Result<Channel> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))?;
    Ok(endpoint.connect_timeout(CONNECT_TIMEOUT).timeout(timeout).connect_lazy())
}

/// Sends an HTTP GET request and returns the raw response, including the status line and headers.
pub async fn http_get(address: &str, path: &str) -> anyhow::Result<String> {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        anyhow::Ok(response)
    };
    let response = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
    response.with_context(|| format!("HTTP request to {address} timed out"))?
}

/// Repeats an admin request that is rejected as unavailable, as it is after a stall of the machine
/// has outlasted the leader's lease.
async fn retry_unavailable<T>(
    mut request: impl AsyncFnMut() -> Result<T, tonic::Status>,
) -> anyhow::Result<T> {
    let attempt = async || match request().await {
        Err(status) if status.code() == tonic::Code::Unavailable => Err(status.into()),
        response => Ok(response),
    };
    Ok(eventually("a leader to accept the request", CLUSTER_TIMEOUT, attempt).await??)
}

//! The failover matrix: one node fails and stays down while every official client sends and
//! consumes.
//!
//! A *cell* combines the node's role, the kind of failure and the kind of address that brokers
//! advertise. Each cell has its own cluster. The test fails if an acknowledged message is lost, or
//! if a send fails that the client could have retried on another node. It writes the measurements
//! of each cell as a Markdown table, which `docs/internals/performance.md` summarizes.
//!
//! Environment variables restrict a run:
//!
//! - `FAILOVER_CELLS`: comma-separated parts of cell names, such as `leader-killed-ips,frozen`.
//! - `FAILOVER_CLIENTS`: comma-separated client names, such as `go,classic-java`.
//! - `FAILOVER_DOWNTIME_S`: the time for which the node stays down, 120 by default.

#![allow(missing_docs)]

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::join_all;
use raftmq_chaos_tests::driver::{Client, Driver};
use raftmq_chaos_tests::driver_workload::{Consumer, Producer, SendMode};
use raftmq_chaos_tests::fault_stats::{FaultStats, by_fault, delivery_times_ns, undelivered};
use raftmq_history::{Action, Phase};
use raftmq_proto::raftmq::{CreateGroupRequest, CreateTopicRequest, GroupSettings, TopicSettings};
use raftmq_proto::v2::MessageType;
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::site::{LOCALHOST_PORT_COUNT, ServerPlacement};
use raftmq_test_cluster::{eventually, paths, report_measurement};
use raftmq_workload::{ExternalOperation, monotonic_ns};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

/// Sends per second of each producer. It is low, so that 22 producers and their consumers leave two
/// cores mostly idle.
const RATE: u32 = 10;
const DOWNTIME_DEFAULT_S: u64 = 120;
/// The time for which all clients run before the fault.
const WARM_UP: Duration = Duration::from_secs(10);
/// The maximum time between the last send and the node's return, in which consumers can catch up.
const CATCH_UP_TIME: Duration = Duration::from_secs(5);
/// The time allowed for routes to list all nodes, and for each client to start.
const START_TIMEOUT: Duration = Duration::from_secs(120);
/// The time allowed for consuming the remaining messages on a busy machine.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);
const TABLE_HEADER: &str = "\
| client | messages | sends | failed | last failure, s | longest pause, s | longest delivery, s | lost | stored twice | redelivered |
|---|---|--:|--:|--:|--:|--:|--:|--:|--:|
";

#[derive(Clone, Copy, PartialEq)]
enum Role {
    Leader,
    Follower,
}

#[derive(Clone, Copy, PartialEq)]
enum Failure {
    /// SIGKILL. The node's connections close, and new ones are refused.
    Killed,
    /// SIGSTOP. The node's connections stay open without responses, as after a power cut.
    Frozen,
    /// `raftmq cluster drain-node`, and then SIGTERM. Only remoting clients run in these cells.
    Drained,
}

/// The kind of address that brokers advertise to clients.
#[derive(Clone, Copy, PartialEq)]
enum Addresses {
    Ips,
    Names,
    /// Host names and a load balancer, as in the Helm chart.
    Balanced,
}

#[derive(Clone, Copy)]
struct Cell {
    role: Role,
    failure: Failure,
    addresses: Addresses,
}

impl Cell {
    fn all() -> Vec<Self> {
        let mut cells = Vec::new();
        for failure in [Failure::Killed, Failure::Frozen] {
            for role in [Role::Leader, Role::Follower] {
                for addresses in [Addresses::Ips, Addresses::Names] {
                    cells.push(Self { role, failure, addresses });
                }
            }
        }
        // The test's load balancer has no health checks, so it cannot detect a frozen node.
        for role in [Role::Leader, Role::Follower] {
            cells.push(Self { role, failure: Failure::Killed, addresses: Addresses::Balanced });
            for addresses in [Addresses::Ips, Addresses::Balanced] {
                cells.push(Self { role, failure: Failure::Drained, addresses });
            }
        }
        cells
    }

    /// Returns a name such as `leader-killed-ips`.
    fn name(self) -> String {
        let role = if self.role == Role::Leader { "leader" } else { "follower" };
        let failure = match self.failure {
            Failure::Killed => "killed",
            Failure::Frozen => "frozen",
            Failure::Drained => "drained",
        };
        let addresses = match self.addresses {
            Addresses::Ips => "ips",
            Addresses::Names => "names",
            Addresses::Balanced => "balanced",
        };
        format!("{role}-{failure}-{addresses}")
    }

    /// Returns the number of sends that may fail, or `None` if the client cannot avoid failures.
    /// `docs/reference/compatibility.md` describes each exception.
    fn failed_sends_max(self, client: Client, mode: SendMode) -> Option<usize> {
        use SendMode::{Ordered, Plain};
        match (self.role, mode, client) {
            // No client detects a frozen node before its requests time out.
            _ if self.failure == Failure::Frozen => None,
            _ if client.is_remoting() => self.failed_remoting_sends_max(client, mode),
            // The Rust client does not retry, and loses the sends around the moment of the crash.
            (_, _, Client::Rust) if self.addresses == Addresses::Balanced => {
                Some(RATE as usize / 2)
            }
            _ if self.addresses == Addresses::Balanced => Some(0),
            // Ordered sends go through followers, which wait for the next leader.
            (Role::Leader, Ordered, _) => Some(0),
            // The Rust client does not retry sends.
            (_, _, Client::Rust) => None,
            (_, Plain, _) | (_, Ordered, Client::Java | Client::Go) => Some(0),
            // The other clients know one address for each queue.
            _ => None,
        }
    }

    fn failed_remoting_sends_max(self, client: Client, mode: SendMode) -> Option<usize> {
        let is_retried = match mode {
            SendMode::Plain => true,
            SendMode::Async => client != Client::RemotingGo,
            SendMode::Ordered | SendMode::OneWay => false,
        };
        match (self.failure, self.addresses) {
            (Failure::Drained, Addresses::Ips | Addresses::Names) => Some(0),
            // The client loses an in-flight send if another thread replaces its broken connection.
            _ if is_retried => Some(1),
            // The sends around the moment at which the connection closes fail.
            (_, Addresses::Balanced) => Some(RATE as usize / 2),
            // The client has no other address for the queue until it polls its routes.
            _ => None,
        }
    }
}

/// A topic with its consumer, for one client and send mode. The topic and its consumer group have
/// the same name.
struct Flow {
    client: Client,
    mode: SendMode,
    topic: String,
    consumer: Consumer,
}

/// The times of a cell's events, on the monotonic clock.
struct Timeline {
    failed_ns: u64,
    /// The time at which the producers stopped starting sends.
    stopped_ns: u64,
    returned_ns: u64,
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_survive_a_node_that_stays_down() -> anyhow::Result<()> {
    let mut clients = [&Client::GRPC[..], &Client::REMOTING].concat();
    clients.retain(|client| is_selected("FAILOVER_CLIENTS", |name| name == client.name()));
    let mut cells = Cell::all();
    cells.retain(|cell| is_selected("FAILOVER_CELLS", |part| cell.name().contains(part)));
    ensure!(!clients.is_empty(), "FAILOVER_CLIENTS matches no client");
    ensure!(!cells.is_empty(), "FAILOVER_CELLS matches no cell");
    let downtime_s = match std::env::var("FAILOVER_DOWNTIME_S") {
        Ok(text) => text.parse().context("FAILOVER_DOWNTIME_S must be a number of seconds")?,
        Err(_) => DOWNTIME_DEFAULT_S,
    };
    // Build all clients first, so that no compiler competes for CPU with running clients.
    for client in &clients {
        client.build()?;
    }
    let mut problems = Vec::new();
    for cell in cells {
        let found = Box::pin(run_cell(cell, &clients, Duration::from_secs(downtime_s))).await;
        let found = found.unwrap_or_else(|error| vec![format!("{error:#}")]);
        problems.extend(found.iter().map(|problem| format!("{}: {problem}", cell.name())));
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

/// Returns whether the environment variable is unset, or one of its comma-separated items matches.
fn is_selected(variable: &str, matches: impl Fn(&str) -> bool) -> bool {
    std::env::var(variable).ok().is_none_or(|list| list.split(',').any(matches))
}

/// Runs one cell, writes its table to `results.md` in the cell's directory, and returns the
/// requirements that it violated.
async fn run_cell(
    cell: Cell,
    clients: &[Client],
    downtime: Duration,
) -> anyhow::Result<Vec<String>> {
    let directory = paths::scratch(&format!("failover-{}", cell.name()))?;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
    let load_balancer = format!("localhost:{}", listener.local_addr()?.port());
    let mut cluster = start_cluster(&directory, cell.addresses, &load_balancer).await?;
    let leader = cluster.wait_for_leader().await?;
    let follower = (0..cluster.size()).rfind(|node| *node != leader).context("no follower")?;
    let node = if cell.role == Role::Leader { leader } else { follower };
    // The load balancer prefers the node that will fail, so that all of its clients are affected.
    let mut backends = cluster.client_addresses();
    backends.rotate_left(node);
    let _load_balancer = AbortOnDropHandle::new(tokio::spawn(balance(listener, backends)));
    let mut flows = Vec::new();
    let mut producers = Vec::new();
    for &client in clients {
        if cell.failure == Failure::Drained && !client.is_remoting() {
            continue;
        }
        let driver = Driver::start(client, &cluster.endpoint(), &directory.join(client.name()))?;
        let driver = Arc::new(driver);
        let modes = [SendMode::Plain, SendMode::Ordered, SendMode::Async, SendMode::OneWay];
        for mode in modes.into_iter().take(if client.is_remoting() { 4 } else { 2 }) {
            let (flow, producer) = start_flow(&cluster, &driver, mode).await?;
            flows.push(flow);
            producers.push(producer);
        }
    }
    // The load of starting clients can cause an election, but their routes name the first leader.
    if cluster.wait_for_leader().await? != leader {
        cluster.transfer_leadership(leader).await?;
    }
    tokio::time::sleep(WARM_UP).await;

    let failed_ns = monotonic_ns();
    match cell.failure {
        Failure::Killed => cluster.kill(node)?,
        Failure::Frozen => cluster.signal(node, "STOP")?,
        Failure::Drained => drain_and_stop(&mut cluster, node).await?,
    }
    tokio::time::sleep(downtime).await;
    let stopped_ns = monotonic_ns();
    let mut sent = join_all(producers.into_iter().map(Producer::finish)).await;
    for (flow, sends) in
        flows.iter().zip(&mut sent).filter(|(flow, _)| flow.mode == SendMode::OneWay)
    {
        fail_unstored(&cluster, flow, sends, stopped_ns).await?;
    }
    // Some consumers need the node to return. `evaluate` reports them, so a timeout is no error.
    if let Ok(caught_up) =
        tokio::time::timeout(CATCH_UP_TIME, wait_for_deliveries(&flows, &sent)).await
    {
        caught_up?;
    }
    let timeline = Timeline { failed_ns, stopped_ns, returned_ns: monotonic_ns() };
    match cell.failure {
        Failure::Killed | Failure::Drained => cluster.restart(node)?,
        Failure::Frozen => cluster.signal(node, "CONT")?,
    }
    cluster.wait_for_catch_up(node).await?;

    let mut problems = Vec::new();
    // The table is also written if messages are missing, and shows them as lost.
    if let Err(error) = wait_for_deliveries(&flows, &sent).await {
        problems.push(format!("{error:#}"));
    }
    let mut table = format!("\n### {}\n\n{TABLE_HEADER}", cell.name());
    for (flow, sends) in flows.iter().zip(&sent) {
        table += &evaluate(cell, &cluster, &timeline, flow, sends, &mut problems).await?;
    }
    println!("{table}");
    std::fs::write(directory.join("results.md"), table)?;
    // Stop the clients, so that the log stops growing.
    drop(flows);
    cluster.ensure_alive()?;
    cluster.wait_for_convergence().await?;
    Ok(problems)
}

/// Stops a node as the upgrade guide describes.
async fn drain_and_stop(cluster: &mut Cluster, node: usize) -> anyhow::Result<()> {
    let mut command = paths::command()?;
    command.args(["cluster", "drain-node", "--admin", &cluster.admin_addresses()[node]]);
    command.arg((node + 1).to_string());
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    cluster.stop(node).await
}

/// Marks the one-way sends that no broker has stored as failed. It discards those of the last
/// second before `stopped_ns`, which may still be in flight.
async fn fail_unstored(
    cluster: &Cluster,
    flow: &Flow,
    sends: &mut Vec<ExternalOperation>,
    stopped_ns: u64,
) -> anyhow::Result<()> {
    sends.retain(|send| send.begin_ns + 1_000_000_000 < stopped_ns);
    let stored = cluster.stored_messages(&flow.topic).await?;
    for send in sends {
        let Action::Send { value, .. } = &send.completion else { continue };
        if !stored.iter().any(|message| message.value == *value) {
            send.phase = Phase::Unknown;
        }
    }
    Ok(())
}

/// Forwards each TCP connection to the first of `backends` that accepts it.
async fn balance(listener: TcpListener, backends: Vec<String>) -> std::io::Result<()> {
    loop {
        let (mut client, _) = listener.accept().await?;
        let backends = backends.clone();
        tokio::spawn(async move {
            for backend in backends {
                let Ok(mut server) = TcpStream::connect(backend).await else { continue };
                client.set_nodelay(true)?;
                server.set_nodelay(true)?;
                return tokio::io::copy_bidirectional(&mut client, &mut server).await.map(drop);
            }
            Ok(())
        });
    }
}

/// Starts a cluster, and waits until its routes list every node as reachable. The brokers advertise
/// `load_balancer` with [`Addresses::Balanced`], and otherwise spare names.
async fn start_cluster(
    directory: &Path,
    addresses: Addresses,
    load_balancer: &str,
) -> anyhow::Result<Cluster> {
    let size = ClusterSize::default();
    let first_port = free_localhost_ports(size.brokers as u16 * LOCALHOST_PORT_COUNT)?;
    let site_for = |name: &str| {
        let node_id = name.strip_prefix("broker-").and_then(|id| id.parse::<u16>().ok());
        let port = node_id.map(|node_id| first_port + (node_id - 1) * LOCALHOST_PORT_COUNT);
        let localhost_port = if addresses == Addresses::Ips { None } else { port };
        ServerPlacement { localhost_port, ..ServerPlacement::loopback(directory, name) }
    };
    let option = format!("--load-balancer={load_balancer}");
    let option = if addresses == Addresses::Balanced { &option } else { "--spare-names" };
    let cluster = Cluster::start_at(directory, size, &[option], site_for).await?;
    eventually("all brokers in the routes", START_TIMEOUT, async || {
        let routes = cluster.routes().await?;
        let members = routes.iter().flatten().flat_map(|route| &route.members);
        let reachable = members.filter(|member| !member.is_unavailable).count();
        ensure!(reachable == size.brokers, "{reachable} brokers are reachable");
        Ok(())
    })
    .await?;
    Ok(cluster)
}

/// Returns the first of `count` consecutive free ports on 127.0.0.1. They are below the range of
/// ephemeral ports, so that no client occupies one while its broker is down.
fn free_localhost_ports(count: u16) -> anyhow::Result<u16> {
    let is_free = |port| std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok();
    let mut firsts = (12_000..15_000).step_by(count.into());
    firsts.find(|&first| (first..first + count).all(is_free)).context("no ports are free")
}

fn mode_name(mode: SendMode) -> &'static str {
    match mode {
        SendMode::Plain => "plain",
        SendMode::Ordered => "ordered",
        SendMode::Async => "async",
        SendMode::OneWay => "one-way",
    }
}

/// Creates a topic and a consumer group, and starts their consumer and producer in `driver`.
async fn start_flow(
    cluster: &Cluster,
    driver: &Arc<Driver>,
    mode: SendMode,
) -> anyhow::Result<(Flow, Producer)> {
    let client = driver.client;
    let is_ordered = mode == SendMode::Ordered;
    let topic = format!("{}-{}", client.name(), mode_name(mode));
    // Remoting clients order messages by queue, and need no FIFO topic or group.
    let fifo = is_ordered && !client.is_remoting();
    let message_types = vec![if fifo { MessageType::Fifo } else { MessageType::Normal }.into()];
    let topics = [CreateTopicRequest {
        name: topic.clone(),
        settings: Some(TopicSettings { message_types, ..Default::default() }),
        ..Default::default()
    }];
    let groups = [CreateGroupRequest {
        name: topic.clone(),
        settings: Some(GroupSettings { fifo: Some(fifo), ..Default::default() }),
        ..Default::default()
    }];
    cluster.create_with(&topics, &groups).await?;
    let is_orderly = is_ordered && client.is_remoting();
    let kind = if is_orderly { "orderly" } else { client.consumer_kinds()[0] };
    // On a busy machine, a Java client takes longer to load its classes than its timeout allows.
    let mut attempt = 0;
    let producer = eventually(&format!("the {topic} producer"), START_TIMEOUT, async || {
        attempt += 1;
        let id = format!("{topic}-producer-{attempt}");
        Producer::start_in(driver.clone(), &id, &topic, mode, RATE).await
    })
    .await?;
    let id = format!("{topic}-consumer");
    let consumer = Consumer::start_in(driver.clone(), &id, kind, &topic, &topic).await?;
    eventually(&format!("a first message of {topic}"), START_TIMEOUT, async || {
        ensure!(!consumer.values().is_empty(), "the consumer has received nothing");
        Ok(())
    })
    .await?;
    Ok((Flow { client, mode, topic, consumer }, producer))
}

/// Waits until the consumer of each flow has received the acknowledged messages among its sends.
async fn wait_for_deliveries(
    flows: &[Flow],
    sent: &[Vec<ExternalOperation>],
) -> anyhow::Result<()> {
    eventually("the consumers to receive the remaining messages", DRAIN_TIMEOUT, async || {
        for (flow, sends) in flows.iter().zip(sent) {
            flow.consumer.ensure_alive()?;
            let missing = undelivered(sends, &flow.consumer.values()).len();
            ensure!(missing == 0, "{missing} messages of {} are missing", flow.topic);
        }
        Ok(())
    })
    .await
}

/// Returns the table row of a flow, and adds the requirements that it violated to `problems`.
async fn evaluate(
    cell: Cell,
    cluster: &Cluster,
    timeline: &Timeline,
    flow: &Flow,
    sends: &[ExternalOperation],
    problems: &mut Vec<String>,
) -> anyhow::Result<String> {
    const FAULT: &str = "fault";
    /// The duration of a send from which one of its attempts may have timed out on a healthy node.
    const SLOW_SEND_NS: u64 = 2_000_000_000;
    let &Timeline { failed_ns, stopped_ns, returned_ns } = timeline;
    let client = flow.client.name();
    let mode = mode_name(flow.mode);
    let topic = &flow.topic;
    let received = flow.consumer.operations();
    let stored = cluster.stored_messages(topic).await?;
    let stats = by_fault(&[(FAULT, failed_ns)], stopped_ns, sends, &received, &stored);
    let FaultStats { gaps_ms, lost, stored_twice, redelivered, .. } = &stats[FAULT];
    let affected: Vec<_> = sends.iter().filter(|send| send.end_ns >= failed_ns).collect();
    let failed: Vec<_> = affected.iter().filter(|send| send.phase != Phase::Ok).collect();

    if !lost.is_empty() {
        problems.push(format!("{topic}: acknowledged messages were lost: {lost:?}"));
    }
    // A frozen node that resumes forwards old requests, which the leader may no longer recognize.
    // The retry of a remoting send that has timed out on a healthy node is stored again.
    let timeouts: u64 =
        affected.iter().map(|send| (send.end_ns - send.begin_ns) / SLOW_SEND_NS).sum();
    // So is the retry of a remoting send that the failure has interrupted.
    let interrupted = affected.iter().filter(|send| send.begin_ns < failed_ns).count().max(1);
    let repeats_max = if flow.client.is_remoting() { timeouts as usize + interrupted } else { 0 };
    let copies = stored.iter().filter(|message| stored_twice.contains(&message.value)).count();
    let repeats = copies - stored_twice.len();
    if cell.failure != Failure::Frozen && repeats > repeats_max {
        problems.push(format!(
            "{topic}: {repeats} duplicates exceed the limit of {repeats_max}: {stored_twice:?}"
        ));
    }
    if cell.failed_sends_max(flow.client, flow.mode).is_some_and(|max| failed.len() > max) {
        let errors: Vec<_> = failed.iter().filter_map(|send| send.error.as_ref()).take(3).collect();
        problems.push(format!("{topic}: {} sends failed: {errors:#?}", failed.len()));
    }

    let seconds = |duration_ns: u64| format!("{:.1}", duration_ns as f64 / 1e9);
    let last_failure_ns = failed.iter().map(|send| send.end_ns - failed_ns).max();
    let mut deliveries = delivery_times_ns(sends, &received);
    deliveries.retain(|&(_, delivered_ns)| delivered_ns >= failed_ns);
    let delay_ns = |&(acknowledged_ns, delivered_ns): &(u64, u64)| {
        delivered_ns.saturating_sub(acknowledged_ns.max(failed_ns))
    };
    let needed_return = deliveries.iter().any(|&(_, delivered_ns)| delivered_ns > returned_ns);
    let longest_delay_ns = deliveries.iter().map(delay_ns).max().unwrap_or(0);
    if cell.failure == Failure::Killed {
        let prefix = format!("failover_{}_{client}_{mode}", cell.name());
        report_measurement(&format!("{prefix}_pause_ms"), gaps_ms[0].into());
        if flow.client.is_remoting() {
            let ms = |duration_ns: u64| u128::from(duration_ns / 1_000_000);
            report_measurement(
                &format!("{prefix}_last_failure_ms"),
                ms(last_failure_ns.unwrap_or(0)),
            );
            report_measurement(&format!("{prefix}_delivery_ms"), ms(longest_delay_ns));
        }
    }
    let columns = [
        client.to_owned(),
        mode.to_owned(),
        affected.len().to_string(),
        failed.len().to_string(),
        last_failure_ns.map_or_else(|| "–".to_owned(), seconds),
        seconds(gaps_ms[0] * 1_000_000),
        seconds(longest_delay_ns) + if needed_return { " †" } else { "" },
        lost.len().to_string(),
        stored_twice.len().to_string(),
        redelivered.to_string(),
    ];
    Ok(format!("| {} |\n", columns.join(" | ")))
}

//! The servers of the soak test, and what is done to them: failures, moves, backups and the final read.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use raftmq_history::{Action, Delivery, RaftRole};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::v2::Message;
use raftmq_test_cluster::cluster::{
    Cluster, ClusterSize, Gaps, channel, has_topic, http_get, read_queue,
};
use raftmq_test_cluster::process::Process;
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_test_cluster::{ClusterFailure, eventually, must, paths};
use raftmq_workload::Recorder;
use tokio::time::sleep;

use super::hosts::{BROKER_GROUPS, Gray, Hosts, SIZE};
use super::traffic::{BULK_TOPIC, BURST_SHARE, TOPICS, Topic};
use super::usage::{MIB, Sampler, directory_bytes};
use super::{is_timeout, say};

/// The names under which the history lists the copies of all messages. Each copy consists of one
/// node of each broker group.
pub(super) const REPLICAS: [&str; 4] = ["node 1", "node 2", "node 3", "the restored backup"];
/// The history adds this number, times the index of the broker group, to each queue ID.
pub(super) const QUEUE_ID_STRIDE: u32 = 100;
/// The subdirectory with the servers' data and logs, tiered storage and backups.
pub(super) const DATA_DIRECTORY: &str = "data";
/// The time within which a closed segment is normally offloaded, given [`BROKER_OPTIONS`].
pub(super) const OFFLOAD_TIME: Duration = Duration::from_secs(10);

const BROKER_OPTIONS: [&str; 5] = [
    "--segment-size=2MiB",
    "--local-retention=3s",
    "--retention-check-interval=2s",
    "--tiered-storage-cache-size=8MiB",
    "--log-level=info",
];
/// The index of the node of each broker group that is never killed, so that its memory usage covers
/// the whole run. The second name server is never killed either.
const SURVIVOR: usize = 2;
/// The timeout of a command, and of retries that a healthy cluster needs seconds for.
const TIMEOUT: Duration = Duration::from_secs(240);
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of messages after which a failed read need not start over.
const READ_COUNT: u64 = 1000;
const BACKUP_ATTEMPTS: usize = 3;

/// A server to fail. The number is the index of a broker group.
#[derive(Clone, Copy, Debug)]
pub(super) enum Victim {
    Leader(usize),
    Follower(usize),
    NameServer,
}

/// The random parameters of a failure.
#[derive(Clone, Copy)]
pub(super) struct Failure {
    /// Whether the server is killed with SIGKILL and restarted, or frozen with SIGSTOP and resumed.
    pub is_kill: bool,
    pub duration: Duration,
    /// Selects one of two nodes.
    pub choice: bool,
}

/// What happened during a run. Arrays have one element for each broker group.
#[derive(Default)]
pub(super) struct Tally {
    /// The number of kills and of freezes for each kind of victim.
    pub failures: BTreeMap<String, [u32; 2]>,
    /// The failures of a leader that made its broker group elect a new one.
    pub elections: [u32; BROKER_GROUPS.len()],
    /// The number of gray failures of each kind, in the order of [`Gray::ALL`].
    pub gray_failures: [u32; Gray::ALL.len()],
    /// The gray failures during which the leader kept its role.
    pub unreplaced_leaders: Vec<String>,
    /// The number of moves, keyed by topic.
    pub moves: BTreeMap<&'static str, usize>,
    /// Whether the network delayed traffic between the nodes.
    pub has_delay: [bool; BROKER_GROUPS.len()],
    pub failures_during_backups: u32,
    pub verified_backups: u32,
    pub tiered_bytes: [u64; BROKER_GROUPS.len()],
    /// The bytes that brokers read from tiered storage for the lagging consumers.
    pub tier_read_bytes: [u64; BROKER_GROUPS.len()],
    /// The longest time from the end of a failure until the node had caught up.
    pub recovery_max: Duration,
    pub crashes: Vec<String>,
    /// The steps that timed out or were repeated.
    pub notes: Vec<String>,
}

impl Tally {
    /// Returns the broker groups that store a topic after its moves so far.
    fn placement(&self, topic: &Topic) -> Vec<&'static str> {
        let moves = self.moves.get(topic.name).copied().unwrap_or(0);
        match topic.fifo_in {
            Some(first) => vec![BROKER_GROUPS[(first + moves) % BROKER_GROUPS.len()]],
            None => BROKER_GROUPS.to_vec(),
        }
    }

    pub(super) fn describe(&self) -> anyhow::Result<String> {
        let mut text = "\n## Failures, moves, tiered storage and backups\n\n".to_owned();
        text += "| server | killed | frozen |\n|---|---|---|\n";
        for (victim, [kills, freezes]) in &self.failures {
            writeln!(text, "| {victim} | {kills} | {freezes} |")?;
        }
        text += "\n| event | count |\n|---|---|\n";
        for (fault, count) in Gray::ALL.iter().zip(self.gray_failures) {
            writeln!(text, "| gray failure `{fault:?}` | {count} |")?;
        }
        for (topic, count) in &self.moves {
            writeln!(text, "| move of {topic} | {count} |")?;
        }
        text += "\n| broker group | elections after a leader's failure | offloaded | \
                 read back for lagging consumers |\n|---|---|---|---|\n";
        for (group, name) in BROKER_GROUPS.iter().enumerate() {
            let tiered = self.tiered_bytes[group];
            let read = self.tier_read_bytes[group];
            let elections = self.elections[group];
            writeln!(text, "| {name} | {elections} | {} MiB | {} MiB |", tiered / MIB, read / MIB)?;
        }
        writeln!(
            text,
            "\n- Verified backups of all broker groups: {}.\n- Failures of a node while it served \
             a backup: {}.\n- Longest time from a restart or resumption until the node had caught \
             up: {:.1} s.\n- Steps that timed out or were repeated: {}.",
            self.verified_backups,
            self.failures_during_backups,
            self.recovery_max.as_secs_f64(),
            self.notes.len()
        )?;
        for note in &self.notes {
            writeln!(text, "  - {note}")?;
        }
        Ok(text)
    }
}

pub(super) struct Servers {
    /// The broker groups. The first also has the name servers. They stop before `hosts` is dropped.
    groups: Vec<Cluster>,
    hosts: Hosts,
    data: PathBuf,
    sampler: Sampler,
    tally: Tally,
}

impl Servers {
    /// Starts all servers, and creates the topics and consumer groups.
    pub(super) async fn start(
        directory: &Path,
        sampler: Sampler,
        seed: u64,
    ) -> anyhow::Result<Self> {
        let data = directory.join(DATA_DIRECTORY);
        let hosts = Hosts::start(seed)?;
        let mut servers =
            Self { groups: Vec::new(), hosts, data, sampler, tally: Tally::default() };
        for name in BROKER_GROUPS {
            Box::pin(servers.add_broker_group(name)).await?;
        }
        servers.update_sampler();
        servers.create_resources().await?;
        Ok(servers)
    }

    /// Starts a broker group, and waits for its route, which only a member of the cluster has.
    async fn add_broker_group(&mut self, name: &str) -> anyhow::Result<()> {
        let group = self.groups.len();
        let directory = self.data.join(name);
        let tier = directory.join("tier");
        std::fs::create_dir_all(&tier)?;
        let mut size = SIZE;
        let mut own = vec![
            format!("--broker-group={name}"),
            format!("--tiered-storage-url={}", tier.display()),
        ];
        if group > 0 {
            size.name_servers = 0;
            own.push(format!("--name-servers={}", self.endpoints().join(",")));
        }
        let options: Vec<&str> = own.iter().map(String::as_str).chain(BROKER_OPTIONS).collect();
        let place = |server: &str| self.hosts.place(&directory, group, server);
        let cluster = Cluster::start_at(&directory, size, &options, place).await?;
        self.groups.push(cluster);
        self.groups[0].wait_for_routes(self.groups.len()).await
    }

    async fn create_resources(&self) -> anyhow::Result<()> {
        let all = BROKER_GROUPS.join(",");
        let mut commands =
            vec![format!("topic create {BULK_TOPIC} --queues 1 --broker-groups {all}")];
        for topic in &TOPICS {
            let name = topic.name;
            let kind = topic.fifo_in.map_or("normal", |_| "fifo");
            let order = topic.fifo_in.map_or("", |_| "--fifo");
            let placement = self.tally.placement(topic).join(",");
            commands.push(format!(
                "topic create {name} --queues 2 --type {kind} --broker-groups {placement}"
            ));
            let groups = topic.explicit_groups();
            commands.extend(groups.iter().map(|group| format!("group create {group} {order}")));
        }
        for line in commands {
            eventually(&line, TIMEOUT, async || self.succeed(&line).await).await?;
        }
        self.wait_for_routes().await
    }

    /// Waits until every name server lists each topic in exactly the broker groups of its placement.
    async fn wait_for_routes(&self) -> anyhow::Result<()> {
        eventually("the routes of all topics", TIMEOUT, async || {
            for routes in self.groups[0].routes().await? {
                for topic in &TOPICS {
                    let listing = routes.iter().filter(|route| has_topic(route, topic.name));
                    let mut names: Vec<&str> =
                        listing.map(|route| route.broker_group.as_str()).collect();
                    names.sort_unstable();
                    ensure!(names == self.tally.placement(topic), "{} is in {names:?}", topic.name);
                }
            }
            Ok(())
        })
        .await
    }

    /// Moves a FIFO topic to the next broker group. Even a timeout fails the run, because the
    /// topic's placement is then unknown.
    pub(super) async fn move_topic(&mut self, topic: &Topic) -> anyhow::Result<()> {
        *self.tally.moves.entry(topic.name).or_default() += 1;
        let target = self.tally.placement(topic).join(",");
        let line = format!("topic move {} --to {target} --execute", topic.name);
        let fatal = |error: anyhow::Error| ClusterFailure::Assertion(format!("{line}: {error:#}"));
        self.succeed(&line).await.map_err(fatal)?;
        self.wait_for_routes().await.map_err(fatal)?;
        Ok(())
    }

    /// Gives the leader of a broker group a gray failure, and waits until all nodes have recovered.
    pub(super) async fn degrade_leader(&mut self, group: usize, fault: Gray) -> anyhow::Result<()> {
        let cluster = &self.groups[group];
        cluster.wait_for_all_caught_up().await?;
        if !self.hosts.degrade_leader(cluster, group, fault).await? {
            let text =
                format!("the leader of {} kept its role despite {fault:?}", BROKER_GROUPS[group]);
            say(&format!("FAILURE: {text}"));
            self.tally.unreplaced_leaders.push(text);
        }
        self.tally.gray_failures[fault as usize] += 1;
        cluster.wait_for_all_caught_up().await
    }

    pub(super) fn client_addresses(&self) -> Vec<String> {
        self.groups.iter().flat_map(Cluster::client_addresses).collect()
    }

    pub(super) fn endpoints(&self) -> Vec<String> {
        self.groups[0].endpoints()
    }

    /// Records a delay that does not fail the run.
    pub(super) fn note(&mut self, text: String) {
        let line = text.lines().next().unwrap_or_default();
        say(&format!("slow: {line}"));
        self.tally.notes.push(line.to_owned());
    }

    /// Stops all servers.
    pub(super) fn finish(mut self) -> Tally {
        let tier_bytes = |name| directory_bytes(&self.data.join(name).join("tier"));
        self.tally.tiered_bytes = BROKER_GROUPS.map(tier_bytes);
        self.tally.has_delay = std::array::from_fn(|group| self.hosts.has_delayed(group));
        self.tally
    }

    fn update_sampler(&self) {
        for (cluster, name) in self.groups.iter().zip(BROKER_GROUPS) {
            for node in 0..cluster.size() {
                let directory = Some(cluster.data_directory(node).to_owned());
                let name = format!("{name} node {}", node + 1);
                self.sampler.watch(name, cluster.pid(node), directory, node == SURVIVOR);
            }
        }
        for number in 0..SIZE.name_servers {
            let pid = self.groups[0].name_server_pid(number);
            self.sampler.watch(format!("name server {}", number + 1), pid, None, number > 0);
        }
    }

    /// Records and restarts the brokers that have exited on their own. Fails if a name server has.
    pub(super) fn restart_crashed(&mut self) -> anyhow::Result<()> {
        for (group, name) in BROKER_GROUPS.iter().enumerate() {
            let cluster = &mut self.groups[group];
            for node in 0..cluster.size() {
                if let Some(status) = cluster.try_reap(node)? {
                    let crash = format!("{name} node {} exited with {status}", node + 1);
                    say(&format!("FAILURE: {crash}"));
                    self.tally.crashes.push(crash);
                    cluster.restart(node)?;
                }
            }
            cluster.ensure_alive()?;
        }
        self.update_sampler();
        Ok(())
    }

    /// Makes the nodes that are never killed the leaders, so that their memory usage covers both
    /// roles.
    pub(super) async fn let_survivors_lead(&self) -> anyhow::Result<()> {
        for cluster in &self.groups {
            if cluster.wait_for_leader().await? != SURVIVOR {
                cluster.transfer_leadership(SURVIVOR).await?;
            }
        }
        Ok(())
    }

    pub(super) async fn fail(&mut self, victim: Victim, failure: Failure) -> anyhow::Result<()> {
        self.restart_crashed()?;
        let (Victim::Leader(group) | Victim::Follower(group)) = victim else {
            return self.fail_name_server(failure).await;
        };
        let cluster = &self.groups[group];
        cluster.wait_for_all_caught_up().await?;
        let leader = cluster.wait_for_leader().await?;
        let chosen = usize::from(failure.choice);
        let node = match victim {
            Victim::Leader(_) if leader == SURVIVOR && failure.is_kill => {
                cluster.transfer_leadership(chosen).await?;
                chosen
            }
            Victim::Leader(_) => leader,
            _ if chosen == leader => 1 - chosen,
            _ => chosen,
        };
        self.fail_node(group, node, failure).await
    }

    fn count_failure(&mut self, victim: String, failure: Failure) {
        self.tally.failures.entry(victim).or_default()[usize::from(!failure.is_kill)] += 1;
    }

    async fn fail_name_server(&mut self, failure: Failure) -> anyhow::Result<()> {
        self.count_failure("name server".to_owned(), failure);
        if failure.is_kill {
            self.groups[0].kill_name_server(0)?;
            self.update_sampler();
            sleep(failure.duration).await;
            self.groups[0].restart_name_server(0)
        } else {
            self.groups[0].signal_name_server(0, "STOP")?;
            sleep(failure.duration).await;
            self.groups[0].signal_name_server(0, "CONT")
        }
    }

    async fn fail_node(&mut self, group: usize, node: usize, how: Failure) -> anyhow::Result<()> {
        let cluster = &self.groups[group];
        let before = eventually("a status", TIMEOUT, async || cluster.broker_status(node).await);
        let before = before.await?;
        let is_leader = before.is_leader();
        let role = if is_leader { "leader" } else { "follower" };
        self.count_failure(format!("{role} of {}", BROKER_GROUPS[group]), how);
        if how.is_kill {
            self.groups[group].kill(node)?;
            self.update_sampler();
            sleep(how.duration).await;
            self.groups[group].restart(node)?;
            self.update_sampler();
        } else {
            self.groups[group].signal(node, "STOP")?;
            sleep(how.duration).await;
            self.groups[group].signal(node, "CONT")?;
        }
        let cluster = &self.groups[group];
        let begin = Instant::now();
        let recovered = cluster.wait_for_catch_up(node).await;
        self.tally.recovery_max = self.tally.recovery_max.max(begin.elapsed());
        let is_new_term = cluster.term().await.is_ok_and(|term| term > before.term);
        self.tally.elections[group] += u32::from(is_leader && is_new_term);
        recovered
    }

    /// Starts the `raftmq` command `line` in the data directory.
    fn spawn(&self, line: &str) -> anyhow::Result<Process> {
        let mut command = paths::command()?;
        command.args(line.split_whitespace()).current_dir(&self.data);
        command.env("RAFTMQ_ENDPOINT", self.endpoints().join(","));
        Process::start("commands", &self.data, command)
    }

    async fn succeed(&self, line: &str) -> anyhow::Result<()> {
        let mut process = self.spawn(line)?;
        let status = process.wait_for_exit(TIMEOUT).await?;
        let log = process.log_tail();
        let error = log.lines().last().unwrap_or_default();
        must!(status.success(), "`raftmq {line}` failed with {status}: {error}");
        Ok(())
    }

    /// Fails a node while it serves a backup, which may then fail. The next backup must succeed.
    pub(super) async fn back_up_with_failure(
        &mut self,
        group: usize,
        failure: Failure,
    ) -> anyhow::Result<()> {
        self.groups[group].wait_for_all_caught_up().await?;
        let node = usize::from(failure.choice);
        let location = self.data.join("backups/files");
        let bytes_before = directory_bytes(&location);
        let mut backup = self.spawn(&format!(
            "backup create backups --bytes-per-second 2MiB --broker-group {} --admin {}",
            BROKER_GROUPS[group],
            self.groups[group].admin_addresses()[node]
        ))?;
        let is_running = eventually("the backup to copy data", TIMEOUT, async || {
            let is_running = backup.exit_status()?.is_none();
            ensure!(!is_running || directory_bytes(&location) > bytes_before, "nothing is copied");
            Ok(is_running)
        });
        self.tally.failures_during_backups += u32::from(is_running.await?);
        self.fail_node(group, node, failure).await?;
        backup.wait_for_exit(TIMEOUT).await?;
        self.back_up().await
    }

    /// Backs up all broker groups, and verifies the backups.
    async fn back_up(&mut self) -> anyhow::Result<()> {
        for attempt in 1..=BACKUP_ATTEMPTS {
            match self.succeed("backup create backups").await {
                Ok(()) => break,
                Err(error) if attempt == BACKUP_ATTEMPTS => return Err(error),
                // A node rejects the request while it lags, as it may on a busy machine.
                Err(error) => self.note(format!("{error:#}")),
            }
            sleep(OFFLOAD_TIME).await;
        }
        self.succeed("backup verify backups --scratch .").await?;
        self.tally.verified_backups += 1;
        Ok(())
    }

    /// Returns the bytes that each node has read from tiered storage, if it responds.
    pub(super) async fn tier_read_bytes(&self) -> BTreeMap<(usize, usize), u64> {
        let mut counters = BTreeMap::new();
        for (group, cluster) in self.groups.iter().enumerate() {
            for node in 0..cluster.size() {
                if let Ok(metrics) = http_get(&cluster.http_address(node), "/metrics").await {
                    let value = metrics.lines().find_map(|line| {
                        let rest = line.strip_prefix("raftmq_tier_read_bytes_total")?;
                        rest.rsplit(' ').next()?.parse::<u64>().ok()
                    });
                    counters.insert((group, node), value.unwrap_or(0));
                }
            }
        }
        counters
    }

    /// Attributes the reads since the result `before` of [`Self::tier_read_bytes`] to consumers.
    pub(super) async fn count_tier_reads(&mut self, before: &BTreeMap<(usize, usize), u64>) {
        for (node, bytes) in self.tier_read_bytes().await {
            let read = before.get(&node).map_or(0, |before| bytes.saturating_sub(*before));
            self.tally.tier_read_bytes[node.0] += read;
        }
    }

    /// Reads the last two bursts on every node. They are larger than any cache of messages.
    pub(super) async fn fill_caches(&mut self) {
        let addresses: Vec<_> = self.groups.iter().flat_map(Cluster::admin_addresses).collect();
        for address in addresses {
            if let Err(error) = read_topic(&address, BULK_TOPIC, 2 * BURST_SHARE, drop).await {
                self.note(format!("{error:#}"));
            }
        }
    }

    /// Records every message of every node, and of a node that is restored from a final backup.
    pub(super) async fn record_contents(&mut self, recorder: &Recorder) -> anyhow::Result<()> {
        self.restart_crashed()?;
        for cluster in &self.groups {
            if let Err(error) = cluster.wait_for_convergence().await {
                if !is_timeout(&error) {
                    return Err(error);
                }
                cluster.wait_for_convergence().await?;
            }
        }
        self.back_up().await?;
        for (group, name) in BROKER_GROUPS.iter().enumerate() {
            let restore =
                format!("backup restore backups --broker-group {name} --data-dir restored");
            self.succeed(&restore).await?;
            let option = format!("--broker-group={name}");
            let options = [option.as_str(), "--log-level=info"];
            let size = ClusterSize { name_servers: 0, brokers: 1 };
            let place = |_: &str| ServerPlacement::loopback(&self.data, "restored");
            let restored = Cluster::start_at(&self.data, size, &options, place).await?;
            let peer_address = restored.peer_addresses().swap_remove(0);
            eventually("the restored node to apply its log", TIMEOUT, async || {
                let status = crate::load::status(&peer_address).await?;
                let is_ready = matches!(&status, Action::Status { role, commit_index, applied_index, .. }
                    if *role == RaftRole::Leader && applied_index >= commit_index);
                ensure!(is_ready, "{status:?}");
                Ok(())
            })
            .await?;
            // A restored member of a cluster serves no request until it is promoted. Without a name
            // server, the promotion does not reach the running broker groups.
            let admin = restored.admin_addresses().swap_remove(0);
            self.succeed(&format!("catalog promote {name} --execute --admin {admin}")).await?;
            let mut addresses = self.groups[group].admin_addresses();
            addresses.push(admin);
            for (address, replica) in addresses.iter().zip(REPLICAS) {
                let recorded = record_replica(recorder, &self.tally, group, replica, address).await;
                recorded.with_context(|| format!("failed to read {replica} of {name}"))?;
            }
            drop(restored);
            std::fs::remove_dir_all(self.data.join("restored"))?;
        }
        self.restart_crashed()
    }
}

async fn record_replica(
    recorder: &Recorder,
    tally: &Tally,
    group: usize,
    replica: &str,
    address: &str,
) -> anyhow::Result<()> {
    let topics =
        TOPICS.iter().filter(|topic| tally.placement(topic).contains(&BROKER_GROUPS[group]));
    for topic in topics.map(|topic| topic.name).chain([BULK_TOPIC]) {
        let record = |message: Message| {
            let Delivery { value, message_id, queue_id, offset, .. } = Delivery::from(&message);
            let queue_id = group as u32 * QUEUE_ID_STRIDE + queue_id.unwrap_or(0);
            let topic = topic.to_owned();
            let offset = offset.unwrap_or(0);
            let stored = Action::Stored { topic, queue_id, offset, value, message_id };
            recorder.observe(stored, Some(replica.to_owned()));
        };
        read_topic(address, topic, u64::MAX, record).await?;
    }
    Ok(())
}

/// Visits the last `count` messages of each queue, as stored by the node with this admin address.
async fn read_topic(
    address: &str,
    topic: &str,
    count: u64,
    visit: impl Fn(Message),
) -> anyhow::Result<()> {
    let mut node = AdminClient::new(channel(address, READ_TIMEOUT)?);
    let description = format!("a read of topic {topic}");
    let queues = eventually(&description, READ_TIMEOUT, async || {
        let request = wire::DescribeTopicRequest { name: topic.to_owned(), local: true };
        Ok(node.describe_topic(request).await?.into_inner().queues)
    });
    for queue in queues.await? {
        let request = wire::PeekMessagesRequest {
            topic: topic.to_owned(),
            queue_id: Some(queue.queue_id),
            local: true,
            ..Default::default()
        };
        let mut next = queue.max_offset.saturating_sub(count);
        while next < queue.max_offset {
            let offsets = next..queue.max_offset.min(next + READ_COUNT);
            let read = async || {
                read_queue(&mut node, "", request.clone(), offsets.clone(), Gaps::Forbidden).await
            };
            let messages = eventually(&description, READ_TIMEOUT, read).await?;
            next += messages.len() as u64;
            messages.into_iter().for_each(&visit);
        }
    }
    Ok(())
}

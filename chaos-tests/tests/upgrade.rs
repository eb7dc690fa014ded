//! Upgrades a cluster under `raftmq verify` and a Java client of each protocol, as `docs/guides/nodes.md`
//! describes: forward and back while the feature level is pinned, and then forward permanently.
//!
//! `SERVER_BINARY` is the old version, which also runs the commands. `NEW_SERVER_BINARY` is the new one.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, ensure};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use raftmq_chaos_tests::driver::{Client, Driver};
use raftmq_chaos_tests::driver_workload::{Consumer, Producer, SendMode};
use raftmq_chaos_tests::fault_stats::undelivered;
use raftmq_client::{OutgoingMessage, ReceiveOptions};
use raftmq_proto::v2::ClientType;
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::process::Process;
use raftmq_test_cluster::{eventually, paths};
use raftmq_workload::direct::{DirectConsumer, DirectProducer, Transaction};

const TIMEOUT: Duration = Duration::from_secs(180);
const BROKER_GROUPS: [&str; 2] = ["broker-a", "broker-b"];
const NODES: usize = 3;
/// The only node of each broker group that pins the feature level.
const PINNED_NODE: usize = 2;

struct Version {
    binary: PathBuf,
    feature_level: u32,
}

impl Version {
    fn of(binary: &Path) -> Result<Self> {
        let output = Command::new(binary).args(["broker", "--print-config"]).output();
        let config =
            String::from_utf8(output.with_context(|| binary.display().to_string())?.stdout)?;
        let level = config.lines().find_map(|line| line.strip_prefix("feature_level = "));
        let feature_level = level.context("--print-config shows no feature_level")?.parse()?;
        Ok(Self { binary: binary.to_owned(), feature_level })
    }
}

struct Fixture {
    cluster: Cluster,
    directory: PathBuf,
    /// The topics of [`Self::send_through_every_node`]. Each has a consumer group of the same name.
    probe_topics: Vec<String>,
}

impl Fixture {
    async fn start() -> Result<Self> {
        let directory = paths::scratch("upgrade")?;
        let size = ClusterSize { name_servers: 2, brokers: NODES };
        let mut cluster = Cluster::start(&directory, size).await?;
        cluster.wait_for_routes(1).await?;
        cluster.add_broker_group(&directory, BROKER_GROUPS[1], NODES, &[]).await?;
        let mut fixture = Self { cluster, directory, probe_topics: Vec::new() };
        fixture.replace_probe_topics("initial").await?;
        Ok(fixture)
    }

    /// Starts a command, whose output goes to files called `name`.
    fn spawn(&self, name: &str, line: &str) -> Result<Process> {
        let mut command = paths::command()?;
        command.args(line.split(' ')).arg("--endpoint").arg(self.cluster.endpoints().join(","));
        command.current_dir(&self.directory);
        Process::start(name, &self.directory, command)
    }

    async fn run(&self, line: &str) -> Result<()> {
        self.run_expecting(line, &[0]).await
    }

    async fn run_expecting(&self, line: &str, exit_codes: &[i32]) -> Result<()> {
        let mut process = self.spawn("commands", line)?;
        let status = process.wait_for_exit(TIMEOUT).await?;
        let is_expected = status.code().is_some_and(|code| exit_codes.contains(&code));
        ensure!(is_expected, "`raftmq {line}` failed with {status}\n{}", process.log_tail());
        Ok(())
    }

    /// Creates a topic and a consumer group through each broker group, which changes the catalog.
    async fn replace_probe_topics(&mut self, suffix: &str) -> Result<()> {
        self.probe_topics.clear();
        for broker_group in BROKER_GROUPS {
            let name = format!("{broker_group}-{suffix}");
            let topic = format!("topic create {name} --broker-groups {broker_group}");
            for create in [topic, format!("group create {name}")] {
                // On a busy machine, the other broker group applies the change only after the command
                // has exited with code 4. The probes then show that it has arrived.
                let line = format!("{create} --broker-group {broker_group}");
                self.run_expecting(&line, &[0, 4]).await?;
            }
            self.probe_topics.push(name);
        }
        Ok(())
    }

    /// Restarts every server with `version`. While the broker groups differ, it changes the catalog, and
    /// swaps their two topics of `raftmq verify` that have the message type `moved_type`.
    async fn roll(&mut self, version: &Version, moved_type: &str) -> Result<()> {
        println!("rolling to {}", version.binary.display());
        self.roll_broker_group(0, version).await?;
        self.replace_probe_topics(moved_type).await?;
        let inventory = self.cluster.inventory().await?;
        for (number, target) in [(1, BROKER_GROUPS[1]), (2, BROKER_GROUPS[0])] {
            let mut topics = inventory.iter().filter_map(|line| line.strip_prefix("topic "));
            let topic = topics.find(|topic| topic.ends_with(&format!("-{number}-{moved_type}")));
            let topic = topic.context("a topic of `raftmq verify` is missing")?;
            self.run(&format!("topic move {topic} --to {target} --execute")).await?;
        }
        self.send_through_every_node().await?;
        self.roll_broker_group(1, version).await?;
        for number in 0..self.cluster.name_server_count() {
            self.cluster.replace_name_server(number, version.binary.clone()).await?;
            self.cluster.wait_for_routes(BROKER_GROUPS.len()).await?;
        }
        self.send_through_every_node().await
    }

    async fn roll_broker_group(&mut self, index: usize, version: &Version) -> Result<()> {
        self.restart(index, 0, version).await?;
        // Each version leads once, and the other one forwards to it.
        for leader in [1, 0] {
            self.cluster.broker_group(index).transfer_leadership(leader).await?;
            self.send_through_every_node().await?;
        }
        for node in 1..NODES {
            self.restart(index, node, version).await?;
        }
        Ok(())
    }

    async fn restart(&mut self, index: usize, node: usize, version: &Version) -> Result<()> {
        let options = format!("--broker-group {} --wait-for-clients 1s", BROKER_GROUPS[index]);
        self.run(&format!("cluster drain-node {} {options}", node + 1)).await?;
        let nodes = self.cluster.broker_group_mut(index);
        nodes.stop(node).await?;
        nodes.set_binary(node, version.binary.clone());
        nodes.restart(node)?;
        nodes.wait_for_catch_up(node).await
    }

    /// The clients of `raftmq verify` avoid a node that fails, so they alone would not notice that
    /// forwarding is broken.
    async fn send_through_every_node(&self) -> Result<()> {
        for address in self.cluster.broker_groups().flat_map(Cluster::client_addresses) {
            for topic in &self.probe_topics {
                let sent = send_and_consume(&address, topic).await;
                sent.with_context(|| format!("topic {topic} through {address}"))?;
            }
        }
        Ok(())
    }

    fn pin_feature_level(&mut self, level: Option<u32>) {
        for index in 0..BROKER_GROUPS.len() {
            self.cluster.broker_group_mut(index).pin_feature_level(PINNED_NODE, level);
        }
    }

    async fn wait_for_feature_level(&self, expected: u32) -> Result<()> {
        eventually(&format!("feature level {expected}"), TIMEOUT, async || {
            for nodes in self.cluster.broker_groups() {
                let level = nodes.feature_level().await?;
                ensure!(level == expected, "the feature level is {level}");
            }
            Ok(())
        })
        .await
    }

    async fn wait_until_doctor_reports(&self, text: &str) -> Result<()> {
        eventually(text, TIMEOUT, async || {
            let mut doctor = self.spawn("doctor", "doctor")?;
            doctor.wait_for_exit(TIMEOUT).await?;
            ensure!(doctor.stdout()?.contains(text), "`raftmq doctor` does not report it");
            Ok(())
        })
        .await
    }

    /// Checks that a node refuses to start with `old`, and then still starts with `new`.
    async fn check_rollback_fails(&mut self, old: &Version, new: &Version) -> Result<()> {
        let cluster = &mut self.cluster;
        cluster.wait_for_catch_up(0).await?;
        cluster.stop(0).await?;
        cluster.set_binary(0, old.binary.clone());
        cluster.restart(0)?;
        let status = cluster.wait_for_exit(0, TIMEOUT).await.context("the old version runs")?;
        let reason = format!("but its broker group uses level {}", new.feature_level);
        ensure!(!status.success(), "the old version exited with {status}");
        ensure!(cluster.broker_log(0)?.contains(&reason), "the log of node 1 lacks `{reason}`");
        cluster.set_binary(0, new.binary.clone());
        cluster.restart(0)?;
        cluster.wait_for_catch_up(0).await
    }
}

/// The messages that the old version stores before the upgrade. The test consumes them after the upgrade.
struct Backlog {
    producer: DirectProducer,
    /// The IDs of the messages that must be delivered.
    message_ids: BTreeSet<String>,
    open_transactions: Vec<Transaction>,
}

impl Backlog {
    /// The name of the topic and of its consumer group.
    const NAME: &str = "backlog";
    const MESSAGE_COUNT: u32 = 20_000;
    /// The delivery times of the delayed messages are spread over this period, which outlasts the upgrade.
    const DELAY_MAX: Duration = Duration::from_secs(240);

    /// Stores the messages. Of each hundred, one is delayed, and one belongs to an open transaction.
    async fn store(fixture: &Fixture) -> Result<Self> {
        let name = Self::NAME;
        fixture.run_expecting(&format!("topic create {name} --type mixed"), &[0, 4]).await?;
        fixture.run_expecting(&format!("group create {name}"), &[0, 4]).await?;
        let (producer, _checks) = DirectProducer::start(&fixture.cluster.client_addresses(), name)?;
        let send = async |number: u32| {
            let mut message = OutgoingMessage::new(vec![b'x'; 1024]);
            let delay = Self::DELAY_MAX * number / Self::MESSAGE_COUNT;
            message.deliver_at = (number % 100 == 1).then(|| SystemTime::now() + delay);
            let sent = eventually("a send", TIMEOUT, async || match number % 100 {
                2 => Ok(producer.send_half(&message, Some(Duration::from_secs(3600))).await?),
                _ => Ok(producer.send(&message).await?),
            });
            sent.await
        };
        let sends = stream::iter(0..Self::MESSAGE_COUNT).map(send).buffered(64);
        let sent: Vec<_> = sends.try_collect().await?;
        let message_ids = sent.iter().map(|entry| entry.message_id.clone()).collect();
        let halves = sent.into_iter().skip(2).step_by(100);
        let open_transactions = halves
            .map(|half| Transaction { message_id: half.message_id, id: half.transaction_id })
            .collect();
        Ok(Self { producer, message_ids, open_transactions })
    }

    /// Commits half of the transactions and rolls back the others. Each remaining message must then arrive once.
    async fn consume(mut self, cluster: &Cluster) -> Result<()> {
        for (number, transaction) in self.open_transactions.iter().enumerate() {
            let commits = number % 2 == 0;
            eventually("the end of a transaction", TIMEOUT, async || {
                Ok(self.producer.end_transaction(transaction, commits, false).await?)
            })
            .await?;
            if !commits {
                self.message_ids.remove(&transaction.message_id);
            }
        }
        let nodes = cluster.client_addresses();
        let consumer =
            DirectConsumer::start(&nodes, Self::NAME, Self::NAME, ClientType::SimpleConsumer)?;
        let deadline = Instant::now() + Self::DELAY_MAX + TIMEOUT;
        while !self.message_ids.is_empty() {
            ensure!(Instant::now() < deadline, "{} messages are missing", self.message_ids.len());
            let attempt_id = rand::random::<u64>().to_string();
            let messages = consumer.receive(ReceiveOptions::default(), &attempt_id).await?;
            let deliveries =
                messages.iter().filter_map(|message| message.system_properties.as_ref());
            for id in deliveries.clone().map(|delivery| &delivery.message_id) {
                ensure!(self.message_ids.remove(id), "{id} is a duplicate, or was rolled back");
            }
            try_join_all(deliveries.map(|delivery| consumer.ack(delivery))).await?;
        }
        Ok(())
    }
}

/// A producer and a consumer of one client library, which run from the start of the upgrade to its end.
struct Application {
    client: Client,
    producer: Producer,
    consumer: Consumer,
}

impl Application {
    const CLIENTS: [Client; 3] = [Client::Java, Client::RemotingJava, Client::Jms];
    const SENDS_PER_SECOND: u32 = 10;

    async fn start(fixture: &Fixture, client: Client) -> Result<Self> {
        let name = client.name();
        let topic = format!("topic create {name} --broker-groups {}", BROKER_GROUPS.join(","));
        for create in [topic, format!("group create {name}")] {
            fixture.run_expecting(&create, &[0, 4]).await?;
        }
        client.build()?;
        let cluster = &fixture.cluster;
        let nodes: Vec<_> = cluster.broker_groups().flat_map(Cluster::client_addresses).collect();
        let driver = Arc::new(Driver::start_with(
            client,
            &cluster.endpoints().join(";"),
            &fixture.directory.join(name),
            &[("AMQP_ADDRESSES", &nodes.join(","))],
        )?);
        let consumer = Consumer::start_in(driver.clone(), "consumer", "push", name, name).await?;
        let rate = Self::SENDS_PER_SECOND;
        let producer = Producer::start_in(driver, "producer", name, SendMode::Plain, rate).await?;
        Ok(Self { client, producer, consumer })
    }

    /// Stops the producer. No send may have failed, and each message must arrive.
    async fn finish(self) -> Result<()> {
        let name = self.client.name();
        let sends = self.producer.finish().await;
        let errors: Vec<_> = sends.iter().filter_map(|send| send.error.as_ref()).collect();
        ensure!(errors.is_empty(), "{} sends of {name} failed: {errors:#?}", errors.len());
        eventually("the messages of an application", TIMEOUT, async || {
            let missing = undelivered(&sends, &self.consumer.values());
            ensure!(missing.is_empty(), "{name} has not received {missing:?}");
            Ok(())
        })
        .await?;
        println!("{name}: {} sends, {} deliveries", sends.len(), self.consumer.values().len());
        Ok(())
    }
}

/// Sends a message through one node, and receives and acknowledges it there.
async fn send_and_consume(address: &str, topic: &str) -> Result<()> {
    let node = [address.to_owned()];
    let (producer, _checks) = DirectProducer::start(&node, topic)?;
    let message = OutgoingMessage::new("probe");
    let sent = eventually("a send", TIMEOUT, async || Ok(producer.send(&message).await?)).await?;
    let consumer = DirectConsumer::start(&node, topic, topic, ClientType::SimpleConsumer)?;
    eventually("the message", TIMEOUT, async || {
        let attempt_id = rand::random::<u64>().to_string();
        let messages = consumer.receive(ReceiveOptions::default(), &attempt_id).await?;
        let mut has_arrived = false;
        for delivery in messages.iter().filter_map(|message| message.system_properties.as_ref()) {
            consumer.ack(delivery).await?;
            has_arrived |= delivery.message_id == sent.message_id;
        }
        ensure!(has_arrived, "it has not arrived");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_rolls_forward_and_back_until_the_feature_level_rises() -> Result<()> {
    let new = std::env::var_os("NEW_SERVER_BINARY").context("NEW_SERVER_BINARY is not set")?;
    let new = Version::of(Path::new(&new))?;
    let old = Version::of(paths::binary()?)?;
    let adds_level = new.feature_level > old.feature_level;
    let mut fixture = Fixture::start().await?;
    let backlog = Backlog::store(&fixture).await?;
    let mut applications = Vec::new();
    for client in Application::CLIENTS {
        applications.push(Application::start(&fixture, client).await?);
    }
    let mut verify = fixture.spawn("verify", "verify --duration 1h --rate 16 --report report")?;
    eventually("the load", TIMEOUT, async || {
        ensure!(verify.log_tail().contains("deliveries"), "{}", verify.log_tail());
        Ok(())
    })
    .await?;

    fixture.pin_feature_level(Some(old.feature_level));
    fixture.roll(&new, "fifo").await?;
    fixture.wait_for_feature_level(old.feature_level).await?;
    if adds_level {
        fixture.wait_until_doctor_reports("feature_level differs").await?;
    }
    fixture.roll(&old, "delayed").await?;

    fixture.pin_feature_level(None);
    fixture.roll(&new, "transactional").await?;
    fixture.wait_for_feature_level(new.feature_level).await?;
    if adds_level {
        fixture.check_rollback_fails(&old, &new).await?;
    } else {
        println!(
            "SKIPPED the rejection of the old version: both have feature level {}",
            old.feature_level
        );
    }

    backlog.consume(&fixture.cluster).await?;
    try_join_all(applications.into_iter().map(Application::finish)).await?;

    ensure!(verify.exit_status()?.is_none(), "the load ended early\n{}", verify.log_tail());
    verify.signal("INT")?;
    let status = verify.wait_for_exit(TIMEOUT).await?;
    println!("{}", verify.stdout()?);
    ensure!(status.success(), "`raftmq verify` failed with {status}\n{}", verify.log_tail());
    for index in 0..BROKER_GROUPS.len() {
        let nodes = fixture.cluster.broker_group_mut(index);
        nodes.ensure_alive()?;
        nodes.wait_for_convergence().await?;
    }
    Ok(())
}

//! Fills and drains real disks of 2 GiB five times, while the log holds every kind of live message. The
//! disks are loop-mounted file systems, so the drill needs root.

#![allow(missing_docs)]

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, ensure};
use raftmq_chaos_tests::disk::volume::{self, Volume};
use raftmq_chaos_tests::fault::counter::read_counter;
use raftmq_client::{
    Consumer, ConsumerOptions, OutgoingMessage, Producer, ProducerOptions, ReceiveOptions,
};
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::transaction_service_client::TransactionServiceClient;
use raftmq_proto::raftmq::{self as wire, find_messages_request::By};
use raftmq_proto::v2;
use raftmq_test_cluster::cluster::{Cluster, ClusterSize, channel};
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_test_cluster::{eventually, paths, report_measurement};
use raftmq_workload::direct::{DirectConsumer, DirectProducer, Transaction};
use tonic::transport::Channel;

const DISK_BYTES: u64 = 2 << 30;
const NODE_COUNT: usize = 3;
const ROUNDS: usize = 5;
const BACKLOG_MESSAGE_BYTES: usize = 64 << 10;
const BATCH_SIZE: usize = 16;
/// The number of batches of the backlog between two sets of kept messages. Every segment gets a set.
const BATCHES_PER_SET: usize = 16;
const KEPT_MESSAGE_BYTES: usize = 32 << 10;
const COMPACTED_KEY_COUNT: usize = 200;
const HOUR: Duration = Duration::from_secs(3600);
const TIMEOUT: Duration = Duration::from_secs(120);
const GROUP: &str = "readers";

#[tokio::test(flavor = "multi_thread")]
async fn full_disks_drain_five_times_and_keep_every_live_message() -> anyhow::Result<()> {
    volume::supported().map_err(anyhow::Error::msg)?;
    let directory = paths::scratch("fill-and-drain")?;
    let mut volumes = BTreeMap::new();
    for name in (1..=NODE_COUNT).map(|number| format!("broker-{number}")) {
        let volume = Volume::create(&directory, &format!("{name}.disk"), DISK_BYTES)?;
        volumes.insert(name, volume);
    }
    let site_for = |name: &str| {
        let mut site = ServerPlacement::loopback(&directory, name);
        if let Some(volume) = volumes.get(name) {
            site.data_directory = volume.path().join("data");
        }
        site
    };
    let size = ClusterSize { name_servers: 1, brokers: NODE_COUNT };
    let mut cluster = Cluster::start_at(&directory, size, &[], site_for).await?;
    cluster.add_broker_group(&directory, "broker-b", 1, &[]).await?;
    for definition in [
        "topic create backlog --broker-groups broker-a",
        "topic create archive --broker-groups broker-a --retention 30d",
        "topic create delayed --broker-groups broker-a --type delay",
        "topic create half --broker-groups broker-a --type transaction",
        "topic create compacted --broker-groups broker-a --type compacted",
        "topic create failing --broker-groups broker-a",
        "topic create remote --broker-groups broker-b",
        "group create readers",
    ] {
        raftmq(&cluster, definition)?;
    }
    let mut backlog = Backlog::start(&cluster).await?;
    let mut kept = KeptMessages::start(&cluster)?;
    // The outbox keeps the sends to this broker group while it is down.
    cluster.broker_group_mut(1).stop(0).await?;

    for round in 1..=ROUNDS {
        while backlog.send(BATCHES_PER_SET).await? {
            kept.add_set().await?;
        }
        let report = raftmq(&cluster, "cluster disk --broker-group broker-a")?;
        println!("round {round}:\n{report}");
        ensure!(report.contains("let consumer group readers catch up"), "{report}");

        // A sixth of the log is less than the cleaner waits for while there is space.
        backlog.consume_until(backlog.unconsumed.len() / 6 * 5).await?;
        let started = Instant::now();
        eventually("sends to resume", TIMEOUT, async || {
            ensure!(backlog.send(1).await?, "the disks are still full");
            Ok(())
        })
        .await?;
        println!("round {round}: sends resumed after {:?}", started.elapsed());
        backlog.consume_until(0).await?;
    }

    let mut relocated_bytes = 0.0;
    for broker in 0..NODE_COUNT {
        let address = cluster.http_address(broker);
        relocated_bytes += read_counter(&address, "raftmq_relocated_bytes_total").await?;
    }
    let relocated_bytes = relocated_bytes as u128;
    let sent_bytes = (backlog.sent_count * BACKLOG_MESSAGE_BYTES + kept.sent_bytes()) as u128;
    ensure!(relocated_bytes > 0, "the cleaner has copied nothing");
    report_measurement("sent_mib", sent_bytes >> 20);
    report_measurement("relocated_mib", relocated_bytes >> 20);
    report_measurement("write_amplification_percent", 100 + relocated_bytes * 100 / sent_bytes);

    cluster.broker_group_mut(1).restart(0)?;
    cluster.broker_group(1).wait_for_ready(0).await?;
    // Each replica must have the copies.
    for broker in 0..NODE_COUNT {
        cluster.transfer_leadership(broker).await?;
        kept.check(&cluster).await?;
    }
    cluster.ensure_alive()
}

/// Runs a command of the CLI, and returns its output.
fn raftmq(cluster: &Cluster, line: &str) -> anyhow::Result<String> {
    let mut command = paths::command()?;
    command.args(line.split(' ')).args(["--admin", &cluster.admin_addresses().join(",")]);
    let output = command.output()?;
    let is_partial = !output.stdout.is_empty();
    ensure!(output.status.success() || is_partial, "{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}

/// The topic that fills the disks.
struct Backlog {
    producer: Producer,
    consumer: Consumer,
    sent_count: usize,
    /// The IDs of the acknowledged messages that the consumer has not received.
    unconsumed: BTreeSet<String>,
}

impl Backlog {
    async fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let brokers = cluster.client_addresses();
        let mut options = ProducerOptions::new(brokers.clone(), "backlog");
        options.request_timeout = TIMEOUT;
        let producer = Producer::start(options).await?;
        let consumer = Consumer::start(ConsumerOptions::new(brokers, "backlog", GROUP)).await?;
        let mut backlog = Self { producer, consumer, sent_count: 0, unconsumed: BTreeSet::new() };
        // The first receive creates the subscription.
        backlog.send(1).await?;
        backlog.consume_until(0).await?;
        Ok(backlog)
    }

    /// Sends `count` batches. Returns `false` if the leader rejects one because a disk is full.
    async fn send(&mut self, count: usize) -> anyhow::Result<bool> {
        for _ in 0..count {
            let batch =
                [(); BATCH_SIZE].map(|()| OutgoingMessage::new(body(0, BACKLOG_MESSAGE_BYTES)));
            match self.producer.send_batch(&batch).await {
                Err(error) if is_disk_full(&error.last) => return Ok(false),
                result => self.unconsumed.extend(result?.into_iter().map(|sent| sent.message_id)),
            }
            self.sent_count += BATCH_SIZE;
        }
        Ok(true)
    }

    /// Consumes until at most `remaining` messages are unconsumed.
    async fn consume_until(&mut self, remaining: usize) -> anyhow::Result<()> {
        let options = ReceiveOptions { count_max: 32, ..ReceiveOptions::default() };
        let mut last_delivery = Instant::now();
        while self.unconsumed.len() > remaining {
            let missing = self.unconsumed.len();
            ensure!(last_delivery.elapsed() < TIMEOUT, "{missing} messages are not delivered");
            let deliveries = self.consumer.receive(options).await?.deliveries;
            self.consumer.ack(&deliveries).await?;
            for delivery in deliveries {
                ensure!(!delivery.is_corrupted, "message {} is corrupt", delivery.message_id);
                self.unconsumed.remove(&delivery.message_id);
                last_delivery = Instant::now();
            }
        }
        Ok(())
    }
}

fn is_disk_full(error: &impl ToString) -> bool {
    error.to_string().contains("is nearly full")
}

/// Returns a body of `bytes` that starts with `number`.
fn body(number: usize, bytes: usize) -> String {
    let prefix = format!("{number}:");
    let padding = "x".repeat(bytes - prefix.len());
    prefix + &padding
}

/// The messages that stay live during the whole drill. A *set* has one message of each kind.
struct KeptMessages {
    producers: BTreeMap<&'static str, DirectProducer>,
    failing: DirectConsumer,
    commits: TransactionServiceClient<Channel>,
    /// The number of sets that were begun. Each body starts with the number of its set.
    set_count: usize,
    /// The sets whose messages were acknowledged, by topic.
    acknowledged: BTreeMap<&'static str, BTreeSet<usize>>,
    delayed_ids: Vec<(String, usize)>,
    open_transactions: Vec<Transaction>,
}

impl KeptMessages {
    fn start(cluster: &Cluster) -> anyhow::Result<Self> {
        let brokers = cluster.client_addresses();
        let mut producers = BTreeMap::new();
        for topic in ["archive", "delayed", "half", "compacted", "failing"] {
            producers.insert(topic, DirectProducer::start(&brokers, topic)?.0);
        }
        let simple = v2::ClientType::SimpleConsumer;
        Ok(Self {
            producers,
            failing: DirectConsumer::start(&brokers, "failing", GROUP, simple)?,
            commits: TransactionServiceClient::new(channel(&brokers[0], TIMEOUT)?),
            set_count: 0,
            acknowledged: BTreeMap::new(),
            delayed_ids: Vec::new(),
            open_transactions: Vec::new(),
        })
    }

    fn sent_bytes(&self) -> usize {
        self.acknowledged.values().map(BTreeSet::len).sum::<usize>() * KEPT_MESSAGE_BYTES
    }

    /// Adds a set, or as much of it as the disks take.
    async fn add_set(&mut self) -> anyhow::Result<()> {
        self.set_count += 1;
        for topic in ["archive", "delayed", "half", "compacted", "failing", "remote"] {
            match self.add(topic, self.set_count).await {
                Ok(()) => self.acknowledged.entry(topic).or_default().insert(self.set_count),
                Err(error) if is_disk_full(&error) => break,
                Err(error) => return Err(error.context(topic)),
            };
        }
        Ok(())
    }

    async fn add(&mut self, topic: &str, set: usize) -> anyhow::Result<()> {
        let mut message = OutgoingMessage::new(body(set, KEPT_MESSAGE_BYTES));
        match topic {
            "delayed" => {
                message.deliver_at = Some(SystemTime::now() + HOUR);
                let sent = self.producers[topic].send(&message).await?;
                self.delayed_ids.push((sent.message_id, set));
            }
            "half" => {
                let sent = self.producers[topic].send_half(&message, Some(HOUR)).await?;
                let transaction =
                    Transaction { message_id: sent.message_id, id: sent.transaction_id };
                self.open_transactions.push(transaction);
            }
            "failing" => {
                self.producers[topic].send(&message).await?;
                let attempt_id = set.to_string();
                let received = self.failing.receive(ReceiveOptions::default(), &attempt_id).await?;
                let delivery = received.into_iter().find_map(|message| message.system_properties);
                self.failing.dead_letter(&delivery.context("no delivery")?).await?;
            }
            "remote" => {
                let send = wire::SendRequest {
                    topic: topic.into(),
                    body: message.body,
                    ..Default::default()
                };
                // The first send selects the broker group that commits.
                let local = wire::SendRequest {
                    topic: "backlog".into(),
                    body: "x".into(),
                    ..Default::default()
                };
                let request = wire::CommitTransactionRequest {
                    transaction_id: set.to_string(),
                    messages: vec![local, send],
                    ..Default::default()
                };
                let mut request = tonic::Request::new(request);
                request.metadata_mut().insert("x-mq-client-id", "drill".parse()?);
                let response = self.commits.commit_transaction(request).await?.into_inner();
                let status = response.status.unwrap_or_default();
                ensure!(status.code() == v2::Code::Ok, "{}", status.message);
            }
            _ => {
                message.keys = vec![(set % COMPACTED_KEY_COUNT).to_string()];
                self.producers[topic].send(&message).await?;
            }
        }
        Ok(())
    }

    /// Commits the half messages, and reads every message that must still exist.
    async fn check(&mut self, cluster: &Cluster) -> anyhow::Result<()> {
        for transaction in std::mem::take(&mut self.open_transactions) {
            self.producers["half"].end_transaction(&transaction, true, false).await?;
        }
        for (topic, sets) in &self.acknowledged {
            let (name, expected) = match *topic {
                "delayed" => continue,
                "failing" => ("%DLQ%readers", sets.clone()),
                "compacted" => {
                    let by_key = sets.iter().map(|set| (set % COMPACTED_KEY_COUNT, *set));
                    (*topic, by_key.collect::<BTreeMap<_, _>>().into_values().collect())
                }
                _ => (*topic, sets.clone()),
            };
            let expected: Vec<_> =
                expected.iter().map(|set| body(*set, KEPT_MESSAGE_BYTES)).collect();
            // The outbox and the compaction work in the background.
            eventually(name, TIMEOUT, async || {
                let stored = read_topic(cluster, name).await?;
                let missing = expected.iter().filter(|body| !stored.contains(body)).count();
                ensure!(missing == 0, "{missing} of {} messages are missing", expected.len());
                ensure!(stored.len() == expected.len(), "{} messages are stored", stored.len());
                Ok(())
            })
            .await?;
        }
        check_delayed(cluster, &self.delayed_ids).await
    }
}

async fn admin(cluster: &Cluster) -> anyhow::Result<AdminClient<Channel>> {
    let leader = cluster.wait_for_leader().await?;
    Ok(AdminClient::new(channel(&cluster.admin_addresses()[leader], TIMEOUT)?))
}

/// Returns the bodies of the stored messages of a topic.
async fn read_topic(cluster: &Cluster, topic: &str) -> anyhow::Result<Vec<String>> {
    let mut admin = admin(cluster).await?;
    let request = wire::DescribeTopicRequest { name: topic.into(), ..Default::default() };
    let mut bodies = Vec::new();
    for queue in admin.describe_topic(request).await?.into_inner().queues {
        let mut offset = queue.min_offset;
        while offset < queue.max_offset {
            let request = wire::PeekMessagesRequest {
                topic: topic.into(),
                queue_id: Some(queue.queue_id),
                offset: Some(offset),
                count: 32,
                ..Default::default()
            };
            let page = admin.peek_messages(request).await?.into_inner().messages;
            // A compacted queue has holes, also at its end.
            let last = page.last().and_then(|last| last.system_properties.as_ref()?.queue_offset);
            offset = last.map_or(queue.max_offset, |last| last as u64 + 1);
            bodies.extend(page.iter().map(|message| String::from_utf8_lossy(&message.body).into()));
        }
    }
    Ok(bodies)
}

/// Reads the delayed messages with the given IDs and sets, which are not due yet.
async fn check_delayed(cluster: &Cluster, ids: &[(String, usize)]) -> anyhow::Result<()> {
    let mut admin = admin(cluster).await?;
    for (id, set) in ids {
        let request = wire::FindMessagesRequest {
            topic: "delayed".into(),
            by: Some(By::MessageId(id.clone())),
            ..Default::default()
        };
        let found = admin.find_messages(request).await?.into_inner().messages.pop();
        let message = found.and_then(|found| found.message);
        let is_intact =
            message.is_some_and(|message| message.body == body(*set, KEPT_MESSAGE_BYTES));
        ensure!(is_intact, "delayed message {id} of set {set} is missing");
    }
    Ok(())
}

//! Tests consumers under real workloads: deployments, outages and floods of due messages.
//!
//! The scenarios use the official Java clients, with one JVM per protocol and the default retry
//! policies. The body of each message is its number within its topic.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt};
use raftmq_chaos_tests::driver::{Client, Driver, EVENT_TIMEOUT};
use raftmq_client::wire::{Connection, Identity, resource};
use raftmq_client::{ConsumerOptions, OutgoingMessage, ReceiveOptions};
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::route::QUEUES_DEFAULT;
use raftmq_proto::v2::MessageType;
use raftmq_proto::{names, raftmq as wire, v2};
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_test_cluster::{eventually, paths};
use raftmq_workload::now_ms;
use serde_json::json;
use tonic::transport::{Channel, Endpoint};

const MILLION: usize = 1_000_000;
const NORMAL_TOPIC: &str = "normal";
const FIFO_TOPIC: &str = "fifo";
/// The pause between two ordinary messages of one topic.
const SEND_INTERVAL: Duration = Duration::from_millis(100);
const MESSAGE_GROUPS: usize = 16;
/// The number of consecutive FIFO messages that have the same message group. They arrive faster
/// than a slow handler finishes, so an unordered delivery would be noticed.
const RUN_LENGTH: usize = 4;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for consuming a backlog. It exceeds the retry delays that an outage leads to.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);
/// The amount by which the time of a broker group may differ from the system clock.
const CLOCK_SLACK_MS: u64 = 500;

/// The consumer groups of the ordinary traffic.
const ORDINARY: [Group; 7] = [
    Group::new("grpc-push", Client::Java, "push", NORMAL_TOPIC),
    Group::new("grpc-fifo-topic", Client::Java, "push", FIFO_TOPIC),
    Group { is_fifo: true, ..Group::new("grpc-fifo-group", Client::Java, "push", FIFO_TOPIC) },
    Group::new("remoting-push", Client::RemotingJava, "push", NORMAL_TOPIC),
    Group::new("remoting-orderly", Client::RemotingJava, "orderly", FIFO_TOPIC),
    Group::new("remoting-pop", Client::RemotingJava, "pop", NORMAL_TOPIC),
    Group::new("remoting-pop-fifo", Client::RemotingJava, "pop", FIFO_TOPIC),
];

/// The consumer groups of the delayed messages, each with its share of the million. Those that
/// need one request per acknowledgement get fewer, because their clients would take many minutes.
const DELAYED: [(Group, usize); 3] = [
    (Group::new("delayed-grpc", Client::Java, "push", "delayed-1"), 100_000),
    (Group::new("delayed-pop", Client::RemotingJava, "pop", "delayed-2"), 100_000),
    (Group::new("delayed-push", Client::RemotingJava, "push", "delayed-3"), 800_000),
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make extended JOB=applications"]
async fn rolling_deployment_during_a_rolling_restart_loses_nothing() -> anyhow::Result<()> {
    const MEMBERS: usize = 5;
    let (mut cluster, workload) = Workload::start("workload-deployment", &ORDINARY).await?;
    for member in 0..MEMBERS {
        workload.start_members(member, Speed::Slow).await?;
    }
    let deploy = async {
        for member in 0..MEMBERS {
            let replace = async {
                workload.stop_members(member).await?;
                workload.start_members(MEMBERS + member, Speed::Slow).await
            };
            let restart = async {
                if member < cluster.size() {
                    cluster.stop(member).await?;
                    cluster.restart(member)?;
                    cluster.wait_for_catch_up(member).await?;
                }
                anyhow::Ok(())
            };
            tokio::try_join!(replace, restart)?;
            workload.wait_for_progress().await?;
        }
        anyhow::Ok(())
    };
    workload.with_traffic(Box::pin(deploy)).await?;
    workload.verify(&mut cluster).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make extended JOB=applications"]
async fn downstream_outage_of_two_minutes_loses_nothing() -> anyhow::Result<()> {
    const OUTAGE_MS: u64 = 120_000;
    let (mut cluster, workload) = Workload::start("workload-outage", &ORDINARY).await?;
    for member in 0..2 {
        workload.start_members(member, Speed::Fast).await?;
    }
    let outage = async {
        let until_ms = now_ms() + OUTAGE_MS;
        for driver in [&workload.grpc, &workload.remoting] {
            driver.request("fail", "handlers", json!({ "until_ms": until_ms })).await?;
        }
        let has_recovered = |tally: &Tally| tally.last_success_ms >= Some(until_ms);
        workload.wait_for("a success after the outage", &ORDINARY[..1], has_recovered).await
    };
    workload.with_traffic(Box::pin(outage)).await?;
    workload.verify(&mut cluster).await?;
    for (group, tally) in workload.tallies.borrow().iter() {
        ensure!(tally.failures > 0, "the outage did not affect {group}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make extended JOB=timers"]
async fn million_delayed_messages_due_in_one_second_all_arrive() -> anyhow::Result<()> {
    /// The time for storing the messages and starting the consumers.
    const LEAD_MS: u64 = 100_000;
    let delayed = DELAYED.map(|(group, _)| group);
    let groups = [&ORDINARY[..], &delayed[..]].concat();
    let (mut cluster, workload) = Workload::start("workload-delayed", &groups).await?;
    let connection = connect_to_leader(&cluster).await?;
    let due_ms = now_ms() + LEAD_MS;
    for (group, count) in DELAYED {
        workload.expect(group.topic, count, due_ms);
        fill(&connection, group.topic, count, Some(due_ms)).await?;
    }
    workload.start_members(0, Speed::Fast).await?;
    let flood = async {
        let spare_ms = due_ms.checked_sub(now_ms());
        let spare_ms = spare_ms.context("the setup ended after the due time; raise LEAD_MS")?;
        println!("the setup ended {spare_ms} ms before the due time");
        workload.wait_for("the first delayed messages", &delayed, |tally| tally.done > 0).await?;
        workload.wait_for("all delayed messages", &delayed, Tally::is_complete).await
    };
    workload.with_traffic(Box::pin(flood)).await?;
    workload.verify(&mut cluster).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make extended JOB=timers"]
async fn million_waiting_retries_do_not_delay_new_messages() -> anyhow::Result<()> {
    const GROUP: &str = "retrying";
    let directory = paths::scratch("workload-retries")?;
    let size = ClusterSize { brokers: 1, ..ClusterSize::default() };
    let site_for = |name: &str| ServerPlacement::loopback(&directory, name);
    let mut cluster =
        Cluster::start_at(&directory, size, &["--memory-limit=1GiB"], site_for).await?;
    cluster.create_topics_and_groups(&[NORMAL_TOPIC.to_owned()], &[GROUP.to_owned()]).await?;
    let consumer = RawConsumer {
        connection: connect_to_leader(&cluster).await?,
        options: ConsumerOptions::new(Vec::new(), NORMAL_TOPIC, GROUP),
    };
    let before = consumer.measure_latency().await?;
    println!("without retries: {before}, {} resident", resident_memory(&cluster)?);

    fill(&consumer.connection, NORMAL_TOPIC, MILLION, None).await?;
    let begin = Instant::now();
    consumer.postpone_all(MILLION).await?;
    println!("postponed {MILLION} messages in {:?}", begin.elapsed());
    let after = consumer.measure_latency().await?;
    println!("with retries: {after}, {} resident", resident_memory(&cluster)?);

    let request = wire::DescribeGroupRequest { name: GROUP.to_owned(), ..Default::default() };
    let described = admin(&cluster).await?.describe_group(request).await?.into_inner();
    let lag = described.total.context("the group has no totals")?;
    ensure!(lag.retry_count == MILLION as u64 && lag.inflight_count == 0, "{lag:?}");
    ensure!(lag.lag_count == MILLION as u64, "{lag:?}");
    cluster.ensure_alive()
}

/// A consumer group and the type of its members.
#[derive(Clone, Copy)]
struct Group {
    name: &'static str,
    client: Client,
    kind: &'static str,
    topic: &'static str,
    /// Whether the group has the FIFO setting. The FIFO topic must be ordered without it too.
    is_fifo: bool,
}

impl Group {
    const fn new(
        name: &'static str,
        client: Client,
        kind: &'static str,
        topic: &'static str,
    ) -> Self {
        Self { name, client, kind, topic, is_fifo: false }
    }

    fn member_id(&self, member: usize) -> String {
        format!("{}-{member}", self.name)
    }
}

/// The speed of a consumer's handler.
#[derive(Clone, Copy)]
enum Speed {
    Fast,
    Slow,
}

/// The messages that one consumer group must process, and the results of its handlers.
#[derive(Default)]
struct Tally {
    topic: &'static str,
    /// The time at which each message was sent or is due.
    available_ms: Vec<u64>,
    /// The time of the first success of each message.
    succeeded_ms: Vec<Option<u64>>,
    /// The number of distinct messages that have succeeded.
    done: usize,
    duplicates: usize,
    failures: usize,
    last_success_ms: Option<u64>,
    /// The longest time in which the group finished no new message.
    pause_max_ms: u64,
    /// The longest time from `available_ms` to `succeeded_ms`.
    latency_max_ms: u64,
}

impl Tally {
    fn is_complete(&self) -> bool {
        self.done == self.available_ms.len()
    }

    /// Fails if a handler must not have started the message `number` at `begin_ms`.
    fn check_start(&self, number: usize, begin_ms: u64) -> anyhow::Result<()> {
        let available_ms = self.available_ms.get(number).context("the message was never sent")?;
        let early_ms = available_ms.saturating_sub(begin_ms);
        ensure!(early_ms <= CLOCK_SLACK_MS, "the message arrived {early_ms} ms early");
        if self.topic == FIFO_TOPIC
            && let Some(previous) =
                (0..number).rfind(|other| message_group(*other) == message_group(number))
        {
            let is_in_order = self.succeeded_ms[previous].is_some_and(|end_ms| end_ms <= begin_ms);
            ensure!(is_in_order, "the message started before message {previous} had succeeded");
        }
        Ok(())
    }

    fn record(&mut self, number: usize, end_ms: u64, is_success: bool) {
        if !is_success {
            self.failures += 1;
        } else if self.succeeded_ms[number].is_some() {
            self.duplicates += 1;
        } else {
            self.succeeded_ms[number] = Some(end_ms);
            self.done += 1;
            let previous_ms = self.last_success_ms.replace(end_ms).unwrap_or(end_ms);
            self.pause_max_ms = self.pause_max_ms.max(end_ms.saturating_sub(previous_ms));
            let latency_ms = end_ms.saturating_sub(self.available_ms[number]);
            self.latency_max_ms = self.latency_max_ms.max(latency_ms);
        }
    }
}

fn message_group(number: usize) -> usize {
    number / RUN_LENGTH % MESSAGE_GROUPS
}

/// The Java clients of a scenario.
struct Workload {
    grpc: Driver,
    remoting: Driver,
    groups: Vec<Group>,
    /// The tallies, by group name.
    tallies: RefCell<BTreeMap<&'static str, Tally>>,
}

impl Workload {
    /// Starts three brokers and both drivers, and creates `groups` and their topics.
    async fn start(name: &str, groups: &[Group]) -> anyhow::Result<(Cluster, Self)> {
        Client::Java.build()?;
        Client::RemotingJava.build()?;
        let directory = paths::scratch(name)?;
        let cluster = Cluster::start(&directory, ClusterSize::default()).await?;
        let mut topics = BTreeMap::new();
        let mut requests = Vec::new();
        let mut tallies = BTreeMap::new();
        for group in groups {
            topics.insert(group.topic, topic_request(group.topic));
            let fifo = group.is_fifo.then_some(true);
            requests.push(wire::CreateGroupRequest {
                name: group.name.to_owned(),
                settings: Some(wire::GroupSettings { fifo, ..Default::default() }),
                ..Default::default()
            });
            tallies.insert(group.name, Tally { topic: group.topic, ..Tally::default() });
        }
        let topics: Vec<_> = topics.into_values().collect();
        cluster.create_with(&topics, &requests).await?;
        let start = |client: Client| {
            Driver::start(client, &cluster.endpoint(), &directory.join(client.name()))
        };
        let grpc = start(Client::Java)?;
        let remoting = start(Client::RemotingJava)?;
        for (driver, topic) in [(&grpc, FIFO_TOPIC), (&remoting, NORMAL_TOPIC)] {
            // The first attempt may time out while the JVM loads its classes.
            let start = async || driver.producer("producer", topic, json!({})).await;
            eventually("a producer", EVENT_TIMEOUT, start).await?;
        }
        Ok((cluster, Self { grpc, remoting, groups: groups.to_vec(), tallies: tallies.into() }))
    }

    fn driver(&self, group: &Group) -> &Driver {
        if group.client.is_remoting() { &self.remoting } else { &self.grpc }
    }

    /// Starts one consumer in every group. A start is repeated if it fails while a broker is down.
    async fn start_members(&self, member: usize, speed: Speed) -> anyhow::Result<()> {
        for group in &self.groups {
            let handler_ms = match speed {
                Speed::Fast => 0,
                // An orderly consumer processes all message groups of a queue on one thread.
                Speed::Slow if group.topic == FIFO_TOPIC => 200,
                Speed::Slow => 1500,
            };
            let options = json!({ "kind": group.kind, "threads": 4, "handler_ms": handler_ms });
            let id = group.member_id(member);
            eventually(&format!("{id} to start"), EVENT_TIMEOUT, async || {
                self.driver(group).consumer(&id, group.name, group.topic, options.clone()).await
            })
            .await?;
        }
        Ok(())
    }

    /// Shuts down one consumer of every group.
    async fn stop_members(&self, member: usize) -> anyhow::Result<()> {
        let stops = self.groups.iter().map(|group| async move {
            self.driver(group).request("stop", &group.member_id(member), json!({})).await
        });
        try_join_all(stops).await.map(drop)
    }

    /// Records that the groups of `topic` must process `count` more messages.
    fn expect(&self, topic: &str, count: usize, available_ms: u64) {
        for tally in self.tallies.borrow_mut().values_mut().filter(|tally| tally.topic == topic) {
            tally.available_ms.extend(std::iter::repeat_n(available_ms, count));
            tally.succeeded_ms.resize(tally.available_ms.len(), None);
        }
    }

    /// Sends ordinary traffic until `scenario` ends. The scenario starts when all groups consume.
    async fn with_traffic(
        &self,
        scenario: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let is_over = Cell::new(false);
        let run = async {
            self.wait_for_progress().await?;
            scenario.await?;
            is_over.set(true);
            anyhow::Ok(())
        };
        let fifo = self.produce(&self.grpc, FIFO_TOPIC, &is_over);
        let normal = self.produce(&self.remoting, NORMAL_TOPIC, &is_over);
        tokio::try_join!(run, fifo, normal).map(drop)
    }

    /// Sends one message at a time. It repeats a failed send, which may cause a duplicate.
    async fn produce(
        &self,
        driver: &Driver,
        topic: &str,
        is_over: &Cell<bool>,
    ) -> anyhow::Result<()> {
        let mut number: usize = 0;
        let mut attempts: usize = 0;
        while !is_over.get() {
            let body = number.to_string();
            let mut options = json!({});
            if topic == FIFO_TOPIC {
                options["message_group"] = message_group(number).to_string().into();
            }
            self.expect(topic, 1, now_ms());
            eventually("a successful send", EVENT_TIMEOUT, async || {
                attempts += 1;
                driver.send("producer", topic, &[&body], options.clone()).await
            })
            .await?;
            number += 1;
            tokio::time::sleep(SEND_INTERVAL).await;
        }
        println!("topic {topic}: {} of {attempts} sends failed", attempts - number);
        Ok(())
    }

    /// Adds the handler calls since the last collection to the tallies, and checks each of them.
    async fn collect(&self) -> anyhow::Result<()> {
        for driver in [&self.grpc, &self.remoting] {
            let response = driver.request("handled", "handlers", json!({})).await?;
            for call in response["calls"].as_str().context("the response has no calls")?.lines() {
                self.record(call).with_context(|| format!("handler call {call:?}"))?;
            }
        }
        Ok(())
    }

    fn record(&self, call: &str) -> anyhow::Result<()> {
        let fields: Vec<&str> = call.split(' ').collect();
        let [group, body, begin_ms, end_ms, is_success] = fields[..] else {
            bail!("the line does not have five fields");
        };
        let mut tallies = self.tallies.borrow_mut();
        let tally = tallies.get_mut(group).context("the group is unknown")?;
        let number: usize = body.parse()?;
        tally.check_start(number, begin_ms.parse()?)?;
        tally.record(number, end_ms.parse()?, is_success.parse()?);
        Ok(())
    }

    /// Waits until `condition` holds for each of `groups`. A violation ends the wait immediately.
    async fn wait_for(
        &self,
        description: &str,
        groups: &[Group],
        condition: impl Fn(&Tally) -> bool,
    ) -> anyhow::Result<()> {
        let waited = eventually(description, DRAIN_TIMEOUT, async || {
            let collected = self.collect().await;
            for group in groups {
                let holds = condition(&self.tallies.borrow()[group.name]);
                ensure!(holds || collected.is_err(), "group {} is behind", group.name);
            }
            Ok(collected)
        });
        waited.await.and_then(|collected| collected).inspect_err(|_| self.print_table())
    }

    /// Waits until each ordinary group has finished another message.
    async fn wait_for_progress(&self) -> anyhow::Result<()> {
        let since_ms = Some(now_ms());
        self.wait_for("progress", &ORDINARY, |tally| tally.last_success_ms > since_ms).await
    }

    /// Checks that every message is processed and acknowledged, and that none is dead-lettered.
    async fn verify(&self, cluster: &mut Cluster) -> anyhow::Result<()> {
        self.wait_for("every message", &self.groups, Tally::is_complete).await?;
        for group in &self.groups {
            eventually("the last acknowledgements", DRAIN_TIMEOUT, async || {
                let count = cluster.unconsumed(group.name).await?;
                ensure!(count == 0, "group {} has {count} unconsumed messages", group.name);
                Ok(())
            })
            .await?;
        }
        self.collect().await?;
        self.print_table();
        let request = wire::ListTopicsRequest { local: false };
        let topics = admin(cluster).await?.list_topics(request).await?.into_inner().topics;
        for topic in topics {
            if topic.name.starts_with(names::DEAD_LETTER_PREFIX) {
                let count = cluster.messages(&topic.name).await?.len();
                ensure!(count == 0, "{} has {count} messages", topic.name);
            }
        }
        cluster.ensure_alive()
    }

    fn print_table(&self) {
        println!(
            "group               sent  processed  failures  duplicates  longest pause  longest wait"
        );
        for (group, tally) in self.tallies.borrow().iter() {
            println!(
                "{group:<17}{:>7}{:>11}{:>10}{:>12}{:>12} ms{:>11} ms",
                tally.available_ms.len(),
                tally.done,
                tally.failures,
                tally.duplicates,
                tally.pause_max_ms,
                tally.latency_max_ms
            );
        }
    }
}

fn topic_request(name: &str) -> wire::CreateTopicRequest {
    let message_type = match name {
        NORMAL_TOPIC => MessageType::Normal,
        FIFO_TOPIC => MessageType::Fifo,
        _ => MessageType::Delay,
    };
    let settings =
        wire::TopicSettings { message_types: vec![message_type.into()], ..Default::default() };
    wire::CreateTopicRequest {
        name: name.to_owned(),
        settings: Some(settings),
        ..Default::default()
    }
}

async fn admin(cluster: &Cluster) -> anyhow::Result<AdminClient<Channel>> {
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.admin_addresses()[0]))?;
    Ok(AdminClient::new(endpoint.timeout(REQUEST_TIMEOUT).connect().await?))
}

async fn connect_to_leader(cluster: &Cluster) -> anyhow::Result<Connection> {
    let leader = cluster.wait_for_leader().await?;
    Ok(Connection::new(&cluster.client_addresses()[leader], Identity::generate(), REQUEST_TIMEOUT)?)
}

/// Returns the resident memory of the first broker, with its unit.
fn resident_memory(cluster: &Cluster) -> anyhow::Result<String> {
    let pid = cluster.pid(0).context("the broker is down")?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    Ok(resident.context("the process status has no VmRSS")?.trim().to_owned())
}

/// Sends the messages `0..count` in large batches.
async fn fill(
    connection: &Connection,
    topic: &str,
    count: usize,
    due_ms: Option<u64>,
) -> anyhow::Result<()> {
    const BATCH_SIZE: usize = 1000;
    const CONCURRENCY: usize = 4;
    let deliver_at = due_ms.map(|due_ms| UNIX_EPOCH + Duration::from_millis(due_ms));
    let sends = (0..count).step_by(BATCH_SIZE).map(|first| async move {
        let queue_id = (first / BATCH_SIZE % QUEUES_DEFAULT as usize) as i32;
        let batch: Vec<_> = (first..count.min(first + BATCH_SIZE))
            .map(|number| OutgoingMessage {
                deliver_at,
                ..OutgoingMessage::new(number.to_string())
            })
            .collect();
        // A repeated batch keeps its message IDs, so the broker stores it once.
        eventually("a stored batch", EVENT_TIMEOUT, async || {
            let messages = batch.iter().map(|message| message.to_wire(topic, queue_id)).collect();
            connection.send(messages).await?;
            Ok(())
        })
        .await
    });
    futures::stream::iter(sends).buffer_unordered(CONCURRENCY).try_collect::<()>().await
}

/// A simple consumer that sends its gRPC requests without retries.
struct RawConsumer {
    connection: Connection,
    options: ConsumerOptions,
}

impl RawConsumer {
    /// Waits up to 5 s for messages, and returns their system properties.
    async fn receive(&self) -> anyhow::Result<Vec<v2::SystemProperties>> {
        let receive = ReceiveOptions { invisible: DRAIN_TIMEOUT, ..ReceiveOptions::default() };
        let request = self.options.receive_request(self.options.queue(0), receive);
        let messages = self.connection.receive(request, receive.wait).await?;
        Ok(messages.into_iter().filter_map(|message| message.system_properties).collect())
    }

    /// Receives `count` messages, and postpones each of them by an hour.
    async fn postpone_all(&self, count: usize) -> anyhow::Result<()> {
        const WORKERS: usize = 16;
        let received = &Cell::new(0_usize);
        let workers = (0..WORKERS).map(|_| async move {
            while received.get() < count {
                let before = received.get();
                let deliveries = self.receive().await?;
                received.set(received.get() + deliveries.len());
                ensure!(received.get() > before, "deliveries stopped after {before} messages");
                try_join_all(deliveries.into_iter().map(|delivery| self.postpone(delivery)))
                    .await?;
            }
            anyhow::Ok(())
        });
        try_join_all(workers).await.map(drop)
    }

    async fn postpone(&self, delivery: v2::SystemProperties) -> anyhow::Result<()> {
        ensure!(delivery.delivery_attempt() == 1, "a message was redelivered: {delivery:?}");
        let request = v2::ChangeInvisibleDurationRequest {
            group: Some(resource(&self.options.group)),
            topic: Some(resource(&self.options.topic)),
            receipt_handle: delivery.receipt_handle().to_owned(),
            invisible_duration: Some(prost_types::Duration { seconds: 3600, nanos: 0 }),
            message_id: delivery.message_id,
            ..Default::default()
        };
        self.connection.change_invisible(request).await?;
        Ok(())
    }

    /// Sends single messages, each of which the next receive must return. Describes their latency.
    async fn measure_latency(&self) -> anyhow::Result<String> {
        const SAMPLES: usize = 200;
        let mut latencies = Vec::new();
        for _ in 0..SAMPLES {
            let message = OutgoingMessage::new("new");
            let message_id = message.id.to_string();
            let begin = Instant::now();
            self.connection.send(vec![message.to_wire(&self.options.topic, 0)]).await?;
            let deliveries = self.receive().await?;
            latencies.push(begin.elapsed());
            let is_expected = deliveries.len() == 1 && deliveries[0].message_id == message_id;
            ensure!(is_expected, "expected only message {message_id}, but received {deliveries:?}");
            let receipt_handle = deliveries[0].receipt_handle().to_owned();
            let entry = v2::AckMessageEntry { message_id, receipt_handle, lite_topic: None };
            self.connection.ack(self.options.ack_request(vec![entry])).await?;
        }
        latencies.sort_unstable();
        Ok(format!(
            "median latency {:?}, maximum {:?}",
            latencies[SAMPLES / 2],
            latencies[SAMPLES - 1]
        ))
    }
}

//! `chaos scale`: the performance of small sends under background load, such as many topics,
//! consumer groups, clients or messages.
//!
//! A loaded broker and an unloaded baseline broker are measured alternately, so that noise affects
//! both equally.
//!
//! The background clients run at the lowest CPU priority. In production they run on other machines,
//! so only the work that they cause in the broker is of interest. For clients that restart or
//! consume a backlog, the result row also reports the rate that they achieve.
//!
//! `raftmq bench send` performs the measured sends, and `benchmarks/scale.py` starts the brokers.

use std::future::poll_fn;
use std::iter;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use clap::{Parser, ValueEnum};
use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use raftmq_client::{
    Admin, AdminError, Consumer, ConsumerOptions, OutgoingMessage, Producer, ProducerOptions,
    ReceiveOptions,
};
use raftmq_proto::limits::MESSAGES_MAX;
use raftmq_proto::raftmq::{
    CreateGroupRequest, CreateTopicRequest, GroupSettings, TopicSettings, TriggerSnapshotRequest,
};
use raftmq_proto::rpc;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::{MessageQueue, MessageType, PullMessageRequest, Resource};
use rand::Rng;
use rustix::process::{Resource as Limit, Rlimit, getrlimit, setrlimit};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime;
use tokio::task::AbortHandle;
use tokio::time::sleep;
use tonic::Request;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};

/// The number of concurrent requests used to create topics, groups, clients and messages.
const SETUP_CONCURRENCY: usize = 64;
/// The body size of a small send.
const BODY_BYTES: u32 = 100;
/// The body size of the messages for the slow reader.
const LARGE_BODY_BYTES: u32 = 64 << 10;
/// An invisible duration long enough to prevent redeliveries during a scenario.
const INVISIBLE_DURATION: Duration = Duration::from_secs(3600);
/// The duration of the warm-up before each measurement.
const WARMUP_SECONDS: f64 = 0.25;
/// The time limit for one scenario, including its setup.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(400);
/// The time that a broker needs to finish the work caused by clients connecting or disconnecting.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The time for which the allocator retains freed memory. New allocations reuse that memory and do
/// not show up in the resident size.
const ALLOCATOR_DECAY_TIME: Duration = Duration::from_secs(12);
/// The number of topics in the scenario with long-polling consumers.
const TOPICS: usize = 10_000;
const GROUPS: usize = 1_000;
/// The number of clients that receive from one topic.
const CONSUMERS: u32 = 8;
/// The number of topics in the retention scenario. Their messages expire one topic at a time.
const TRIM_TOPICS: usize = 6;
/// The number of receives that a client makes before it restarts, in the restart scenario.
const RECEIVES_PER_CLIENT: usize = 3;
const MESSAGES_PER_RECEIVE: usize = 32;

/// A background load scenario. The help text of a variant, prefixed with the count, is also the
/// label of its result row.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum BackgroundLoad {
    /// no background load
    Nothing,
    /// a metrics scrape every 0.2 s
    Scrapes,
    /// back-to-back snapshots
    Snapshots,
    /// messages being deleted by retention
    Trims,
    /// clients that disconnect with about 100 messages in flight each, then reconnect
    Restarts,
    /// long-polling consumers, with 10,000 topics and 1,000 groups
    Consumers,
    /// topics
    Topics,
    /// consumer groups
    Groups,
    /// messages in flight
    InFlight,
    /// messages that a group has not received
    Backlog,
    /// backlog messages that a group is catching up on
    CatchUp,
    /// a client that reads its responses very slowly
    SlowReader,
    /// messages in flight to crashed consumers
    DeadMember,
    /// a dead node in a group of three
    DeadNode,
    /// messages in a blocked FIFO message group
    PoisonedGroup,
}

/// Measure small sends under background load, and print the results as JSON lines
#[derive(Parser)]
pub struct ScaleArgs {
    /// Background loads to run, in order. Topics, groups and messages are not cleaned up, so
    /// catch-up can consume the messages that backlog created
    #[arg(value_enum, required = true, value_name = "LOAD")]
    beside: Vec<BackgroundLoad>,

    /// Number of topics, groups, clients or messages in each load, instead of its default
    #[arg(long, value_name = "COUNT")]
    count: Option<usize>,

    /// The raftmq binary that performs the measured sends
    #[arg(long, value_name = "PATH")]
    binary: PathBuf,

    /// Client address of the loaded broker
    #[arg(long, value_name = "HOST:PORT")]
    endpoint: String,

    /// Client address of the baseline broker, which gets no background load
    #[arg(long, value_name = "HOST:PORT")]
    alone: String,

    /// Process ID of the loaded broker, if it is local; enables the memory and CPU measurements
    #[arg(long, value_name = "PID")]
    pid: Option<u32>,

    /// Number of measurements of each broker; the report shows the medians
    #[arg(long, default_value_t = 5, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=1_000))]
    rounds: u32,

    /// Duration in seconds of the throughput measurement, and of the latency measurement, in each
    /// round
    #[arg(long, default_value_t = 1.0)]
    seconds: f64,

    /// HTTP address of the loaded broker, used to read its metrics
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8084")]
    http: String,

    /// Admin address of the loaded broker
    #[arg(long, value_name = "HOST:PORT")]
    admin: String,
}

/// The fields that this benchmark uses from the JSON output of `raftmq bench send`.
#[derive(Deserialize)]
struct SendReport {
    messages: u64,
    messages_per_s: f64,
    p99_us: f64,
    errors: u64,
}

/// The performance of small sends to one broker.
#[derive(Clone, Copy, Serialize)]
struct SendStats {
    /// The closed-loop throughput with 64 workers.
    messages_per_s: f64,
    /// The 99th percentile latency at 500 sends per second.
    p99_us: f64,
    /// The rate of the background load during the throughput measurement: client restarts or
    /// consumed backlog messages per second.
    meanwhile_per_s: f64,
    errors: u64,
}

#[derive(Serialize)]
struct Row {
    beside: String,
    #[serde(flatten)]
    sends: SendStats,
    alone: SendStats,
    /// The loaded broker's throughput divided by the baseline's, as the median over the rounds.
    /// Dividing within each round cancels out drift in the machine's speed. `p99_ratio` is computed
    /// in the same way.
    rate_ratio: f64,
    p99_ratio: f64,
    /// The CPU cores that the loaded broker uses while the baseline is measured. Requires `--pid`.
    idle_processors: Option<f64>,
    /// The number of log entries that took more than 10 ms to apply. A slow apply blocks all other
    /// requests.
    slow_applies: u64,
}

/// The memory cost of one topic, group, consumer or message.
#[derive(Serialize)]
struct MemoryCost {
    each: &'static str,
    /// The growth of the broker's resident memory per item.
    bytes: u64,
    count: usize,
}

/// One run of the benchmark: its options and the background runtime.
struct Scale<'a> {
    args: ScaleArgs,
    admin: Admin,
    report: &'a dyn Fn(Value),
    /// The runtime of the background clients.
    background: runtime::Handle,
    /// The number of completed background operations, from which [`SendStats::meanwhile_per_s`] is
    /// computed.
    background_ops: Arc<AtomicU64>,
}

/// Measures each background load, and passes each result to `report` as a JSON object.
///
/// # Errors
/// Fails if a load cannot be set up or measured, or if it times out.
pub async fn run(args: ScaleArgs, report: &dyn Fn(Value)) -> anyhow::Result<()> {
    // Thousands of clients need more file descriptors than the usual soft limit.
    let maximum = getrlimit(Limit::Nofile).maximum;
    setrlimit(Limit::Nofile, Rlimit { current: maximum, maximum })?;
    // On Linux, the nice value is per thread. Ignore a failure: the background clients then take
    // more CPU time from the measured sends, which only makes the results pessimistic.
    let lower_priority = || _ = rustix::process::setpriority_process(None, 19);
    let threads = runtime::Builder::new_multi_thread()
        .enable_all()
        .on_thread_start(lower_priority)
        .build()?;
    let scale = Scale {
        admin: Admin::new(vec![args.admin.clone()]),
        args,
        report,
        background: threads.handle().clone(),
        background_ops: Arc::default(),
    };
    let measured = scale.measure_all().await;
    threads.shutdown_background();
    measured
}

impl BackgroundLoad {
    /// Returns the default number of items, or 0 if the scenario has no count.
    fn default_count(self) -> usize {
        match self {
            Self::Backlog | Self::CatchUp => 10_000_000,
            Self::Topics
            | Self::Groups
            | Self::Trims
            | Self::InFlight
            | Self::DeadMember
            | Self::PoisonedGroup => 100_000,
            Self::Consumers => 5_000,
            Self::Restarts => 1_000,
            _ => 0,
        }
    }
}

impl SendStats {
    fn median(all: &[Self]) -> Self {
        Self {
            messages_per_s: median(all.iter().map(|sends| sends.messages_per_s)),
            p99_us: median(all.iter().map(|sends| sends.p99_us)),
            meanwhile_per_s: median(all.iter().map(|sends| sends.meanwhile_per_s)),
            errors: all.iter().map(|sends| sends.errors).sum(),
        }
    }
}

fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values = values.collect::<Vec<_>>();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

impl Scale<'_> {
    async fn measure_all(&self) -> anyhow::Result<()> {
        for scenario in &self.args.beside {
            let measured =
                tokio::time::timeout(SCENARIO_TIMEOUT, Box::pin(self.measure(*scenario))).await;
            measured
                .with_context(|| format!("{scenario:?} timed out after {SCENARIO_TIMEOUT:?}"))??;
        }
        Ok(())
    }

    /// Polls `work` in the context of the background runtime, so that the tasks and connections
    /// that it creates run at low priority.
    fn in_background<T>(&self, work: impl Future<Output = T>) -> impl Future<Output = T> {
        let mut work = Box::pin(work);
        poll_fn(move |context| {
            let _entered = self.background.enter();
            work.as_mut().poll(context)
        })
    }

    async fn measure(&self, scenario: BackgroundLoad) -> anyhow::Result<()> {
        let count = match scenario.default_count() {
            0 => 0,
            default_count => self.args.count.unwrap_or(default_count).max(1),
        };
        let consumers = Box::pin(self.set_up(scenario, count)).await?;
        let long_polls = async { consumers.into_iter().map(spawn_long_poll).collect() };
        let setup_tasks: Vec<AbortHandle> = self.in_background(long_polls).await;
        let mut baseline = Vec::new();
        let mut sends = Vec::new();
        let mut slow_applies = 0;
        let mut idle = Duration::ZERO;
        let mut idle_cpu = Some(Duration::ZERO);
        for _ in 0..self.args.rounds {
            let begin = Instant::now();
            let before = self.cpu_time();
            baseline.push(self.send(&self.args.alone).await?);
            idle += begin.elapsed();
            let now = self.cpu_time();
            idle_cpu = idle_cpu.and_then(|idle_cpu| Some(idle_cpu + now?.saturating_sub(before?)));
            let running = self.in_background(self.start(scenario, count)).await?;
            let slow_before = self.slow_applies().await;
            sends.push(self.send(&self.args.endpoint).await?);
            slow_applies += self.slow_applies().await.saturating_sub(slow_before);
            if !running.is_empty() {
                stop(running).await;
            }
        }
        setup_tasks.iter().for_each(AbortHandle::abort);
        let value = scenario.to_possible_value();
        let name = value.and_then(|value| value.get_help().map(ToString::to_string));
        let name = name.unwrap_or_default();
        let ratio = |value: fn(&SendStats) -> f64| {
            let rounds = iter::zip(&sends, &baseline);
            median(rounds.map(|(sends, baseline)| value(sends) / value(baseline)))
        };
        let row = Row {
            beside: if count == 0 { name } else { format!("{count} {name}") },
            sends: SendStats::median(&sends),
            alone: SendStats::median(&baseline),
            rate_ratio: ratio(|sends| sends.messages_per_s),
            p99_ratio: ratio(|sends| sends.p99_us),
            idle_processors: idle_cpu.map(|idle_cpu| idle_cpu.as_secs_f64() / idle.as_secs_f64()),
            slow_applies,
        };
        (self.report)(serde_json::to_value(row)?);
        Ok(())
    }

    fn endpoints(&self) -> Vec<String> {
        vec![self.args.endpoint.clone()]
    }

    /// Runs `raftmq bench send` at `rate` messages per second, or as fast as possible if it is 0.
    async fn bench_send(&self, endpoint: &str, rate: u32) -> anyhow::Result<SendReport> {
        let mut command = Command::new(&self.args.binary);
        command.args(["bench", "send", "--topic=scale", "--concurrency=64", "--output=json"]);
        command.args([
            format!("--endpoint={endpoint}"),
            format!("--body-bytes={BODY_BYTES}"),
            format!("--rate={rate}"),
            format!("--seconds={}", self.args.seconds),
            format!("--warmup-seconds={WARMUP_SECONDS}"),
        ]);
        // The user's profile may hold the credentials of another cluster.
        command.env("XDG_CONFIG_HOME", "/nonexistent").env_remove("RAFTMQ_PROFILE");
        let output = tokio::task::spawn_blocking(move || command.output()).await?;
        let output =
            output.with_context(|| format!("failed to run {}", self.args.binary.display()))?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "`raftmq bench send` failed: {error}");
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    async fn send(&self, endpoint: &str) -> anyhow::Result<SendStats> {
        let begin = Instant::now();
        let done = self.background_ops.load(Ordering::Relaxed);
        let fast = self.bench_send(endpoint, 0).await?;
        let done = self.background_ops.load(Ordering::Relaxed) - done;
        let meanwhile_per_s = done as f64 / begin.elapsed().as_secs_f64();
        let steady = self.bench_send(endpoint, 500).await?;
        let p99_us = if steady.messages == 0 {
            // No send was measured, because all workers were blocked on warm-up sends until the
            // end.
            (WARMUP_SECONDS + self.args.seconds) * 1e6
        } else {
            steady.p99_us
        };
        Ok(SendStats {
            messages_per_s: fast.messages_per_s,
            p99_us,
            meanwhile_per_s,
            errors: fast.errors + steady.errors,
        })
    }

    /// Creates the state that lasts for the whole scenario. Returns the consumers that must keep
    /// polling until it ends. The setup runs at normal priority, so that it does not time out.
    async fn set_up(
        &self,
        scenario: BackgroundLoad,
        count: usize,
    ) -> anyhow::Result<Vec<Consumer>> {
        match scenario {
            BackgroundLoad::Consumers => {
                self.create_topics(TOPICS).await?;
                self.create_groups(GROUPS).await?;
                let waiting = self.start_long_polling(count);
                stop(self.measure_memory("long-polling consumer", count, waiting).await?).await;
            }
            BackgroundLoad::Topics => {
                self.measure_memory("topic", count, self.create_topics(count)).await?
            }
            BackgroundLoad::Groups => {
                self.measure_memory("consumer group", count, self.create_groups(count)).await?
            }
            BackgroundLoad::InFlight => {
                self.fill(topic("scale-held"), count, BODY_BYTES).await?;
                sleep(ALLOCATOR_DECAY_TIME).await;
                let holding = self.receive_and_hold("scale-held");
                return self.measure_memory("message in flight", count, holding).await;
            }
            BackgroundLoad::Restarts => {
                let messages = count * RECEIVES_PER_CLIENT * MESSAGES_PER_RECEIVE;
                self.fill(topic("scale-restarts"), messages, BODY_BYTES).await?;
            }
            BackgroundLoad::Backlog => self.fill(topic("scale-backlog"), count, BODY_BYTES).await?,
            BackgroundLoad::SlowReader => {
                self.fill(topic("scale-large"), 512, LARGE_BODY_BYTES).await?
            }
            BackgroundLoad::DeadMember => {
                self.fill(topic("scale-dead"), count, BODY_BYTES).await?;
                // The consumers disappear without notifying the broker, as in a crash.
                drop(self.receive_and_hold("scale-dead").await?);
                // Wait for the first redelivery, because a dead consumer causes no load before
                // then.
                let next = Consumer::start(self.consumer_options("scale-dead")).await?;
                while next.receive(ReceiveOptions::default()).await?.deliveries.is_empty() {}
            }
            BackgroundLoad::PoisonedGroup => {
                let message_types = vec![MessageType::Fifo.into()];
                let poisoned = CreateTopicRequest {
                    settings: Some(TopicSettings { message_types, ..Default::default() }),
                    ..topic("scale-poisoned")
                };
                self.fill(poisoned, count, BODY_BYTES).await?;
                // This consumer receives the first message of the message group and never
                // acknowledges it.
                let dead = Consumer::start(self.consumer_options("scale-poisoned")).await?;
                let first = ReceiveOptions {
                    count_max: 1,
                    invisible: INVISIBLE_DURATION,
                    ..Default::default()
                };
                dead.receive(first).await?;
            }
            _ => (),
        }
        Ok(Vec::new())
    }

    /// Starts the part of the background load that runs only while the loaded broker is measured,
    /// and returns its tasks.
    async fn start(
        &self,
        scenario: BackgroundLoad,
        count: usize,
    ) -> anyhow::Result<Vec<AbortHandle>> {
        // The total duration of the throughput and latency measurements.
        let round_duration = Duration::from_secs_f64(2.0 * (WARMUP_SECONDS + self.args.seconds));
        Ok(match scenario {
            BackgroundLoad::Scrapes => vec![spawn(scrape(self.args.http.clone()))],
            BackgroundLoad::Snapshots => vec![spawn(snapshots(self.admin.clone()))],
            BackgroundLoad::Trims => {
                for part in 1..=TRIM_TOPICS {
                    let retention_ms =
                        round_duration.as_millis() as u64 * part as u64 / TRIM_TOPICS as u64;
                    let short = topic(&format!("scale-short-{part}"));
                    let short = CreateTopicRequest {
                        settings: Some(TopicSettings {
                            retention_ms: Some(retention_ms),
                            ..Default::default()
                        }),
                        ..short
                    };
                    self.fill(short, count.div_ceil(TRIM_TOPICS), BODY_BYTES).await?;
                }
                Vec::new()
            }
            BackgroundLoad::Restarts => {
                let client = self.auto_renew_options("scale-restarts");
                let clients = connect(iter::repeat_n(client.clone(), count)).await?;
                run_concurrently(count, async |number| {
                    for _ in 0..RECEIVES_PER_CLIENT {
                        clients[number].receive(ReceiveOptions::default()).await?;
                    }
                    anyhow::Ok(())
                })
                .await?;
                let restarts = clients.into_iter().enumerate().map(|(number, old)| {
                    let after = round_duration.mul_f64(number as f64 / count as f64);
                    spawn(restart(old, client.clone(), after, self.background_ops.clone()))
                });
                restarts.collect()
            }
            BackgroundLoad::Consumers => {
                let waiting = self.start_long_polling(count).await?;
                // Wait until all long polls have reached the broker.
                sleep(2 * SETTLE_TIME).await;
                waiting
            }
            BackgroundLoad::CatchUp => {
                let start = |consumer| spawn(catch_up(consumer, self.background_ops.clone()));
                self.consumers("scale-backlog").await?.into_iter().map(start).collect()
            }
            BackgroundLoad::SlowReader => {
                let address = format!("http://{}", self.args.endpoint);
                let channel = Endpoint::from_shared(address)?;
                let client = MessagingServiceClient::new(raftmq_transport::channel(&channel));
                (0..16).map(|_| spawn(read_slowly(client.clone()))).collect()
            }
            BackgroundLoad::DeadMember => {
                self.consumers("scale-dead").await?.into_iter().map(spawn_long_poll).collect()
            }
            BackgroundLoad::PoisonedGroup => {
                self.consumers("scale-poisoned").await?.into_iter().map(spawn_long_poll).collect()
            }
            _ => Vec::new(),
        })
    }

    /// Runs `create`, which creates `count` items, and prints the broker's memory growth per item.
    async fn measure_memory<T>(
        &self,
        each: &'static str,
        count: usize,
        create: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<T> {
        let before = self.resident_bytes();
        let created = create.await?;
        sleep(SETTLE_TIME).await;
        if let (Some(before), Some(after)) = (before, self.resident_bytes()) {
            let bytes = after.saturating_sub(before) / count as u64;
            (self.report)(serde_json::to_value(MemoryCost { each, bytes, count })?);
        }
        Ok(created)
    }

    fn resident_bytes(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.args.pid?)).ok()?;
        let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
        let kib: u64 = resident.trim().strip_suffix(" kB")?.parse().ok()?;
        Some(kib << 10)
    }

    /// Returns the total CPU time of all threads of the broker.
    fn cpu_time(&self) -> Option<Duration> {
        let stat = std::fs::read_to_string(format!("/proc/{}/stat", self.args.pid?)).ok()?;
        let (_, fields) = stat.rsplit_once(')')?;
        // Fields 14 and 15 in proc(5) are `utime` and `stime`, in clock ticks of 10 ms.
        let ticks = fields.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
        Some(Duration::from_millis(ticks.sum::<Result<u64, _>>().ok()? * 10))
    }

    /// Returns the number of applies slower than 10 ms since the broker started, or 0 if the
    /// metrics are unavailable.
    async fn slow_applies(&self) -> u64 {
        let page = metrics(&self.args.http).await;
        let count = |bound: &str| {
            let labels_end = format!("le=\"{bound}\"}} ");
            let lines = page.lines().filter(|line| line.starts_with("raftmq_apply_seconds_bucket"));
            let mut values = lines.filter_map(|line| line.split_once(&labels_end));
            values.next().and_then(|(_, value)| value.parse::<u64>().ok()).unwrap_or(0)
        };
        count("+Inf").saturating_sub(count("0.01"))
    }

    async fn create_topics(&self, count: usize) -> anyhow::Result<()> {
        run_concurrently(count, async |number| {
            create_topic(&self.admin, topic(&numbered_name(number))).await
        })
        .await
    }

    async fn create_groups(&self, count: usize) -> anyhow::Result<()> {
        run_concurrently(count, async |number| {
            let group = CreateGroupRequest { name: numbered_name(number), ..Default::default() };
            create_group(&self.admin, group).await
        })
        .await
    }

    /// Starts `count` long-polling consumers, spread round-robin over the topics and groups.
    async fn start_long_polling(&self, count: usize) -> anyhow::Result<Vec<AbortHandle>> {
        let consumer = |number: usize| {
            let topic = numbered_name(number % TOPICS);
            let group = numbered_name(number % GROUPS);
            ConsumerOptions::new(self.endpoints(), topic, group)
        };
        Ok(connect((0..count).map(consumer)).await?.into_iter().map(spawn_long_poll).collect())
    }

    /// Returns consumers that have received all messages of the topic without acknowledging any.
    async fn receive_and_hold(&self, name: &str) -> anyhow::Result<Vec<Consumer>> {
        let consumers =
            connect(iter::repeat_n(self.auto_renew_options(name), CONSUMERS as usize)).await?;
        let received = consumers.iter().map(async |consumer| {
            while !consumer.receive(ReceiveOptions::default()).await?.deliveries.is_empty() {}
            anyhow::Ok(())
        });
        try_join_all(received).await?;
        Ok(consumers)
    }

    /// Returns options for a consumer whose messages stay in flight for as long as it is alive.
    fn auto_renew_options(&self, name: &str) -> ConsumerOptions {
        ConsumerOptions { auto_renew: true, ..self.consumer_options(name) }
    }

    /// Returns consumer options in which both the topic and the group are `name`.
    fn consumer_options(&self, name: &str) -> ConsumerOptions {
        ConsumerOptions::new(self.endpoints(), name, name)
    }

    /// Starts `CONSUMERS` consumers for the topic and group `name`.
    async fn consumers(&self, name: &str) -> anyhow::Result<Vec<Consumer>> {
        connect(iter::repeat_n(self.consumer_options(name), CONSUMERS as usize)).await
    }

    /// Creates `topic` and a consumer group of the same name, and sends `count` messages. In a FIFO
    /// topic, all messages belong to one message group.
    async fn fill(
        &self,
        topic: CreateTopicRequest,
        count: usize,
        body_bytes: u32,
    ) -> anyhow::Result<()> {
        let name = topic.name.clone();
        let fifo = !topic.settings().message_types.is_empty();
        create_topic(&self.admin, topic).await?;
        let group = CreateGroupRequest {
            name: name.clone(),
            settings: Some(GroupSettings { fifo: Some(fifo), ..Default::default() }),
            ..Default::default()
        };
        create_group(&self.admin, group).await?;
        let options = ProducerOptions::new(self.endpoints(), name);
        // Use a long timeout, because many large requests queue behind each other.
        let options = ProducerOptions { request_timeout: Duration::from_secs(30), ..options };
        let producer = Producer::start(options).await?;
        let mut body = vec![0_u8; body_bytes as usize];
        rand::rng().fill_bytes(&mut body);
        // Each message needs a fresh id, because the broker deduplicates by id.
        let message = || OutgoingMessage {
            message_group: fifo.then(|| "poisoned".to_owned()),
            ..OutgoingMessage::new(body.clone())
        };
        // Keep the requests in flight below the node's per-connection memory budget, which charges
        // an extra 1 KiB per message.
        let batch = ((1 << 19) / body_bytes as usize).clamp(1, MESSAGES_MAX / 4);
        run_concurrently(count.div_ceil(batch), async |number| {
            let rest = count - number * batch;
            let messages: Vec<_> = (0..batch.min(rest)).map(|_| message()).collect();
            producer.send_batch(&messages).await.map(drop).map_err(anyhow::Error::from)
        })
        .await
    }
}

fn numbered_name(number: usize) -> String {
    format!("scale-{number}")
}

fn topic(name: &str) -> CreateTopicRequest {
    CreateTopicRequest { name: name.to_owned(), ..Default::default() }
}

/// Runs `call` for each number in `0..count`, with up to `SETUP_CONCURRENCY` in flight.
async fn run_concurrently<F>(count: usize, call: impl FnMut(usize) -> F) -> anyhow::Result<()>
where
    F: Future<Output = anyhow::Result<()>>,
{
    let numbers = stream::iter((0..count).map(anyhow::Ok));
    numbers.try_for_each_concurrent(SETUP_CONCURRENCY, call).await
}

/// Starts one consumer, with separate connections, for each set of options.
async fn connect(all: impl Iterator<Item = ConsumerOptions>) -> anyhow::Result<Vec<Consumer>> {
    let started = stream::iter(all).map(Consumer::start).buffer_unordered(SETUP_CONCURRENCY);
    Ok(started.try_collect::<Vec<_>>().await?)
}

async fn create_topic(admin: &Admin, topic: CreateTopicRequest) -> anyhow::Result<()> {
    ignore_already_exists(admin.call(topic, rpc::CREATE_TOPIC).await)
}

async fn create_group(admin: &Admin, group: CreateGroupRequest) -> anyhow::Result<()> {
    ignore_already_exists(admin.call(group, rpc::CREATE_GROUP).await)
}

/// Treats `AlreadyExists` as success, because an earlier run may have created the resource.
fn ignore_already_exists<T>(result: Result<T, AdminError>) -> anyhow::Result<()> {
    match result {
        Ok(_) | Err(AdminError::Rejected { code: tonic::Code::AlreadyExists, .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn spawn(work: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
    tokio::spawn(work).abort_handle()
}

async fn stop(running: Vec<AbortHandle>) {
    running.iter().for_each(AbortHandle::abort);
    sleep(SETTLE_TIME).await;
}

fn spawn_long_poll(consumer: Consumer) -> AbortHandle {
    let receive = ReceiveOptions { wait: Duration::from_secs(20), ..Default::default() };
    spawn(async move { while consumer.receive(receive).await.is_ok() {} })
}

/// Receives and acknowledges messages as fast as possible.
async fn catch_up(consumer: Consumer, done: Arc<AtomicU64>) {
    while let Ok(received) = consumer.receive(ReceiveOptions::default()).await {
        if consumer.ack(&received.deliveries).await.is_err() {
            return;
        }
        done.fetch_add(received.deliveries.len() as u64, Ordering::Relaxed);
    }
}

/// Closes `old` after the delay `after`, reconnects, and stays connected until the task is aborted.
async fn restart(old: Consumer, client: ConsumerOptions, after: Duration, done: Arc<AtomicU64>) {
    sleep(after).await;
    old.close().await;
    let connected = Consumer::start(client).await;
    done.fetch_add(connected.is_ok().into(), Ordering::Relaxed);
    std::future::pending().await
}

/// Repeatedly pulls 2 MiB, and reads the response stream at one message per second.
async fn read_slowly(mut client: MessagingServiceClient<Channel>) {
    let name = || Some(Resource { name: "scale-large".to_owned(), ..Default::default() });
    loop {
        let mut request = Request::new(PullMessageRequest {
            group: name(),
            message_queue: Some(MessageQueue { topic: name(), ..Default::default() }),
            batch_size: 32,
            ..Default::default()
        });
        let client_id = AsciiMetadataValue::from_static("slow-reader");
        request.metadata_mut().insert("x-mq-client-id", client_id);
        if let Ok(response) = client.pull_message(request).await {
            let mut parts = response.into_inner();
            while let Ok(Some(_)) = parts.message().await {
                sleep(Duration::from_secs(1)).await;
            }
        }
        sleep(Duration::from_secs(1)).await;
    }
}

async fn scrape(address: String) {
    loop {
        metrics(&address).await;
        sleep(Duration::from_millis(200)).await;
    }
}

/// Returns the metrics page, or an empty string if it is unavailable.
async fn metrics(address: &str) -> String {
    let fetch = async {
        let mut connection = TcpStream::connect(address).await?;
        let request = b"GET /metrics HTTP/1.1\r\nhost: bench\r\nconnection: close\r\n\r\n";
        connection.write_all(request).await?;
        let mut page = String::new();
        connection.read_to_string(&mut page).await?;
        std::io::Result::Ok(page)
    };
    fetch.await.unwrap_or_default()
}

async fn snapshots(admin: Admin) {
    loop {
        // Ignore errors, because a snapshot may already be in progress.
        let _ = admin.call(TriggerSnapshotRequest {}, rpc::TRIGGER_SNAPSHOT).await;
        sleep(Duration::from_millis(100)).await;
    }
}

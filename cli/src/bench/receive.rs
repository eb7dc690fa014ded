//! `raftmq bench receive`: drains a topic and measures receive and acknowledgement performance.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use clap::Args;
use futures::future::join_all;
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use raftmq_client::remoting::{PullRequest, RemoteQueue};
use raftmq_client::{Consumer, ReceiveOptions, RpcError};
use serde::Serialize;

use super::load::{LoadStats, cpu_time, duration_from_seconds, histogram, record};
use super::report::{Percentiles, Throughput};
use super::{
    EndpointArgs, ErrorLabel, close, consumers, error_label, remoting_clients, remoting_error_label,
};
use crate::exit::Failure;
use crate::output::OutputArgs;

/// An invisible duration long enough to prevent redeliveries during the benchmark.
const INVISIBLE_DURATION: Duration = Duration::from_secs(600);
/// The time without any message after which the topic counts as drained. One empty response is not
/// enough, because it covers only one broker group.
const IDLE_TIME: Duration = Duration::from_secs(2);

#[derive(Args, Serialize)]
pub struct ReceiveArgs {
    /// Topic to receive from
    #[arg(long, default_value = "bench")]
    topic: String,

    /// Consumer group to receive with
    #[arg(long, default_value = "bench")]
    group: String,

    /// Pull each queue from its first message with the RocketMQ 4 remoting protocol, without committing
    /// offsets; --endpoint must then be a name server
    #[arg(long, conflicts_with = "concurrency")]
    remoting: bool,

    /// Number of concurrent receive requests
    #[arg(long, default_value_t = 32, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=10_000))]
    concurrency: u32,

    /// Number of connections to each broker; each connection is a separate client
    #[arg(long, default_value_t = 4, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=1_000))]
    connections: u32,

    /// Maximum number of messages per receive request
    #[arg(long, default_value_t = 32, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=32))]
    batch: u32,

    /// Maximum duration in seconds; the benchmark stops earlier if the topic is drained
    #[arg(long, default_value_t = 10.0)]
    #[serde(skip)]
    seconds: f64,
}

#[derive(Serialize)]
struct Report<'a> {
    bench: &'static str,
    #[serde(flatten)]
    args: &'a ReceiveArgs,
    /// Whether the benchmark stopped because the topic was drained.
    drained: bool,
    #[serde(flatten)]
    throughput: Throughput,
    /// The latency of receives that returned at least one message.
    #[serde(flatten)]
    latency: Percentiles,
    /// Absent for pulls.
    #[serde(skip_serializing_if = "Option::is_none")]
    ack_latency: Option<Percentiles>,
}

/// The statistics of all workers combined.
struct ReceiveStats {
    receives: LoadStats,
    body_bytes: u64,
    acks: Histogram<u64>,
}

pub(crate) async fn run(
    args: ReceiveArgs,
    endpoint: &EndpointArgs,
    output: OutputArgs,
) -> Result<(), Failure> {
    let duration = duration_from_seconds("--seconds", args.seconds)?;
    let started = Instant::now();
    let drain = Arc::new(Drain {
        started,
        end: started + duration,
        batch: args.batch,
        drained: AtomicBool::new(true),
        stats: Mutex::new(ReceiveStats {
            receives: LoadStats::default(),
            body_bytes: 0,
            acks: histogram(),
        }),
    });
    let cpu_before = cpu_time();
    if args.remoting {
        let (clients, queues) = remoting_clients(endpoint, &args.topic, args.connections).await?;
        let spawn_worker = |(queue, client)| {
            let queue = RemoteQueue::new(client, &args.topic, queue);
            let drain = Arc::clone(&drain);
            let group = args.group.clone();
            tokio::spawn(async move { drain.pull_all(&queue, &group).await })
        };
        join_all(queues.into_iter().zip(clients.iter().cycle()).map(spawn_worker)).await;
    } else {
        let consumers =
            Arc::new(consumers(endpoint, &args.topic, &args.group, args.connections).await?);
        let spawn_worker = |worker: usize| {
            let drain = Arc::clone(&drain);
            let consumers = Arc::clone(&consumers);
            tokio::spawn(async move { drain.run(&consumers[worker % consumers.len()]).await })
        };
        join_all((0..args.concurrency as usize).map(spawn_worker)).await;
        close(consumers, Consumer::close).await;
    }
    let cpu = cpu_time().saturating_sub(cpu_before);

    let mut stats = drain.stats.lock();
    stats.receives.cpu = cpu;
    let report = Report {
        bench: "receive",
        args: &args,
        drained: drain.drained.load(Ordering::Relaxed),
        throughput: Throughput::new(&stats.receives, stats.body_bytes),
        latency: Percentiles::from(&stats.receives.latencies),
        ack_latency: (!args.remoting).then(|| Percentiles::from(&stats.acks)),
    };
    output.print(&report, |report| {
        let acks =
            report.ack_latency.as_ref().map(|acks| format!("\n  acknowledge: {}", acks.text()));
        format!(
            "{}  receive: {}{}",
            report.throughput.text(),
            report.latency.text(),
            acks.unwrap_or_default()
        )
    })
}

/// The state shared by the workers that drain the topic.
struct Drain {
    started: Instant,
    end: Instant,
    batch: u32,
    /// Cleared by a worker that runs out of time.
    drained: AtomicBool,
    stats: Mutex<ReceiveStats>,
}

impl Drain {
    async fn run(&self, consumer: &Consumer) {
        let receive = ReceiveOptions {
            count_max: self.batch,
            invisible: INVISIBLE_DURATION,
            wait: IDLE_TIME,
        };
        while Instant::now() < self.end {
            match self.receive(consumer, receive).await {
                Ok(0) if self.is_idle() => return,
                Ok(_) => {}
                Err(error) => self.record_error(error_label(&error)),
            }
        }
        self.drained.store(false, Ordering::Relaxed);
    }

    /// Reads a queue from its first message to its end, with one pull in flight.
    async fn pull_all(&self, queue: &RemoteQueue, group: &str) {
        let mut pull = PullRequest { group, count_max: self.batch, ..PullRequest::default() };
        while Instant::now() < self.end {
            let requested_at = Instant::now();
            match queue.pull(pull).await {
                Ok(batch) if batch.next_offset() == pull.offset => return,
                Ok(batch) => {
                    pull.offset = batch.next_offset();
                    let sizes = batch.records.iter().map(|record| record.body.len());
                    self.record_receive(requested_at.elapsed(), sizes);
                }
                Err(error) => self.record_error(remoting_error_label(&error)),
            }
        }
        self.drained.store(false, Ordering::Relaxed);
    }

    fn record_error(&self, cause: ErrorLabel) {
        *self.stats.lock().receives.errors.entry(cause).or_default() += 1;
    }

    /// Records a response whose messages have bodies of these sizes.
    fn record_receive(&self, latency: Duration, sizes: impl ExactSizeIterator<Item = usize>) {
        let mut stats = self.stats.lock();
        record(&mut stats.receives.latencies, latency);
        stats.receives.requests += 1;
        stats.receives.messages += sizes.len() as u64;
        stats.receives.elapsed = self.started.elapsed();
        stats.body_bytes += sizes.sum::<usize>() as u64;
    }

    /// Returns whether no worker has received a message for [`IDLE_TIME`].
    fn is_idle(&self) -> bool {
        self.started.elapsed() >= self.stats.lock().receives.elapsed + IDLE_TIME
    }

    async fn receive(
        &self,
        consumer: &Consumer,
        receive: ReceiveOptions,
    ) -> Result<usize, RpcError> {
        let requested_at = Instant::now();
        let deliveries = consumer.receive_round_robin(receive).await?.deliveries;
        let received_at = Instant::now();
        if deliveries.is_empty() {
            return Ok(0);
        }
        for result in consumer.ack(&deliveries).await? {
            result?;
        }
        record(&mut self.stats.lock().acks, received_at.elapsed());
        let sizes = deliveries.iter().map(|delivery| delivery.body.len());
        self.record_receive(received_at - requested_at, sizes);
        Ok(deliveries.len())
    }
}

//! `raftmq bench`: load generators built on `raftmq_client`, and benchmarks of the machine itself.
//!
//! With `--rate`, latencies avoid coordinated omission. Every request has an intended start time,
//! and its latency is measured from that time even if no connection was free. Requests that never
//! started are counted in the report.
//!
//! Except for `disk`, the benchmarks only report numbers, and do not compare them with targets.

mod disk;
mod end_to_end;
mod load;
mod messages;
mod receive;
mod remoting_consumer;
mod report;
mod send;
mod senders;

use std::sync::Arc;

use bytes::Bytes;
use clap::{Args, Subcommand};
use futures::future::{join_all, try_join_all};
use raftmq_client::remoting::{Cluster, Queue, RemoteQueue, RemotingError};
use raftmq_client::{Consumer, ConsumerOptions, RpcError};
use rand::Rng;
use serde::Serialize;

use crate::commands::EndpointArgs;
use crate::exit::Failure;
use crate::output::OutputArgs;

const AFTER_HELP: &str = "\
Examples:
  raftmq topic create bench && raftmq group create bench
  raftmq bench send --seconds 10                        maximum throughput with 256 workers
  raftmq bench send --rate 20000 --seconds 30           latency at a fixed rate
  raftmq bench send --topic later --due-in-seconds 20   all due within one second, 20 s from now
  raftmq bench end-to-end --rate 5000 --output json     latency from send to receive
  raftmq bench receive --group bench                    drain the backlog
  raftmq bench disk --dir ./data                        upper bound set by the disk

All but disk also work against RocketMQ.
Percentiles are in microseconds. cpu_s is the CPU time of the benchmark process only.";

/// Benchmark a server, or the machine that it runs on.
#[derive(Args)]
#[command(after_help = AFTER_HELP)]
pub struct BenchArgs {
    #[command(subcommand)]
    command: BenchCommand,
    #[command(flatten)]
    endpoint: EndpointArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Subcommand)]
enum BenchCommand {
    /// Send messages and measure throughput and acknowledgement latency
    Send(send::SendArgs),
    /// Receive and acknowledge messages until the topic is drained
    Receive(receive::ReceiveArgs),
    /// Send and receive messages, and measure the latency from the intended send time to delivery
    EndToEnd(end_to_end::EndToEndArgs),
    /// Measure the latency of durable appends and the sequential write throughput of a disk
    Disk(disk::DiskArgs),
}

pub(crate) async fn run(args: BenchArgs) -> Result<(), Failure> {
    let endpoint = &args.endpoint;
    let output = args.output;
    match args.command {
        BenchCommand::Send(load) => Box::pin(send::run(load, endpoint, output)).await,
        BenchCommand::Receive(receive) => Box::pin(receive::run(receive, endpoint, output)).await,
        BenchCommand::EndToEnd(args) => Box::pin(end_to_end::run(args, endpoint, output)).await,
        BenchCommand::Disk(disk) => disk::run(disk, output).await,
    }
}

/// The options that define a send load.
#[derive(Args, Clone, Debug, Serialize)]
pub struct LoadArgs {
    /// Topic to send to
    #[arg(long, default_value = "bench")]
    topic: String,

    /// Size of each message body
    #[arg(long, default_value_t = 1024, value_name = "BYTES",
          value_parser = clap::value_parser!(u32).range(1..=4 << 20))]
    body_bytes: u32,

    /// Number of concurrent send requests
    #[arg(long, default_value_t = 256, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=100_000))]
    concurrency: u32,

    /// Number of connections to each broker; each connection is a separate client
    #[arg(long, default_value_t = 4, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,

    /// Number of messages in each request
    #[arg(long, default_value_t = 1, value_name = "COUNT",
          value_parser = clap::value_parser!(u32).range(1..=1_024))]
    messages_per_request: u32,

    /// Target rate in messages per second; with 0, each worker sends its next request as soon as it
    /// has a response
    #[arg(long, default_value_t = 0.0, value_name = "PER SECOND")]
    rate: f64,

    /// Duration of the measurement, in seconds
    #[arg(long, default_value_t = 10.0)]
    #[serde(skip)]
    seconds: f64,

    /// End after this many messages, unless --seconds pass first; there is then no warm-up
    #[arg(long, value_name = "COUNT")]
    #[serde(skip)]
    count: Option<u64>,

    /// Use the RocketMQ 4 remoting protocol; --endpoint must then be a name server
    #[arg(long)]
    #[serde(skip)]
    remoting: bool,

    /// Duration of the warm-up before the measurement, in seconds
    #[arg(long, default_value_t = 1.0)]
    #[serde(skip)]
    warmup_seconds: f64,
}

impl LoadArgs {
    fn warmup_seconds(&self) -> f64 {
        if self.count.is_some() { 0.0 } else { self.warmup_seconds }
    }

    fn plan(&self) -> Result<load::LoadPlan, Failure> {
        let requests_per_s = self.rate / f64::from(self.messages_per_request);
        let plan = load::LoadPlan::new(
            self.concurrency,
            requests_per_s,
            self.warmup_seconds(),
            self.seconds,
        )?;
        Ok(plan.limited_to(
            self.count.map_or(u64::MAX, |count| count.div_ceil(self.messages_per_request.into())),
        ))
    }
}

async fn consumers(options: &ConsumerOptions, connections: u32) -> Result<Vec<Consumer>, RpcError> {
    try_join_all((0..connections).map(|_| Consumer::start(options.clone()))).await
}

/// Returns one remoting client for each connection, and the queues of `topic`.
async fn remoting_clients(
    endpoint: &EndpointArgs,
    topic: &str,
    connections: u32,
) -> Result<(Vec<Arc<Cluster>>, Vec<Queue>), Failure> {
    let name_server = endpoint.endpoints().join(",");
    let clients: Vec<_> =
        (0..connections).map(|_| Arc::new(Cluster::new(name_server.clone()))).collect();
    let queues = clients[0].queues(topic).await?.filter(|queues| !queues.is_empty());
    let missing = || RemotingError::NotFound(format!("topic {topic} does not exist"));
    let queues = queues.ok_or_else(missing)?;
    // Connect before the measurement, and not all at once.
    for client in &clients {
        RemoteQueue::new(client, topic, queues[0].clone()).end_offset().await?;
    }
    Ok((clients, queues))
}

/// Closes all clients, which notifies the brokers of their termination.
async fn close<T, F: Future<Output = ()>>(clients: Arc<Vec<T>>, close: impl Fn(T) -> F) {
    // All workers have finished, so this is the last reference.
    if let Some(clients) = Arc::into_inner(clients) {
        join_all(clients.into_iter().map(close)).await;
    }
}

/// Returns `len` random, and therefore incompressible, bytes.
fn random_body(len: u32) -> Bytes {
    let mut body = vec![0; len as usize];
    rand::rng().fill_bytes(&mut body);
    Bytes::from(body)
}

/// Returns the label under which `error` is counted in a report.
fn error_label(error: &RpcError) -> ErrorLabel {
    match error {
        RpcError::NoAddress | RpcError::InvalidAddress { .. } => ErrorLabel::Address,
        RpcError::Connect { .. } => ErrorLabel::Connect,
        RpcError::Timeout { .. } => ErrorLabel::Timeout,
        RpcError::Transport { .. } => ErrorLabel::Broken,
        RpcError::Malformed { .. } => ErrorLabel::Malformed,
        RpcError::Rejected { code, .. } => ErrorLabel::Rejected(*code),
    }
}

fn remoting_error_label(error: &RemotingError) -> ErrorLabel {
    match error {
        RemotingError::Rejected { .. } => ErrorLabel::Refused,
        _ => ErrorLabel::Broken,
    }
}

/// The cause of a failed request, as a report groups it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ErrorLabel {
    Address,
    Connect,
    Timeout,
    Broken,
    Malformed,
    /// The broker rejected a remoting request.
    Refused,
    /// The broker rejected a gRPC request with this code.
    Rejected(raftmq_proto::v2::Code),
}

impl ErrorLabel {
    fn as_str(self) -> &'static str {
        match self {
            Self::Address => "address",
            Self::Connect => "connect",
            Self::Timeout => "timeout",
            Self::Broken => "broken",
            Self::Malformed => "malformed",
            Self::Refused => "refused",
            Self::Rejected(code) => code.as_str_name(),
        }
    }
}

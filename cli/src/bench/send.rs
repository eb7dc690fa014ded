//! `raftmq bench send`: measures send throughput and latency over gRPC or the remoting protocol.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clap::Args;
use raftmq_client::remoting::{Cluster, Queue, RemotingError};
use raftmq_client::{MessageId, OutgoingMessage, Producer, remoting};
use raftmq_proto::remoting::codes;
use raftmq_proto::remoting::record::{BatchMessage, encode_batch};
use serde::Serialize;

use super::load::{LoadStats, duration_from_seconds};
use super::report::{Percentiles, Throughput};
use super::{EndpointArgs, ErrorLabel, LoadArgs, close, error_label, random_body};
use crate::exit::Failure;
use crate::output::OutputArgs;
use crate::parse::now_ms;

#[derive(Args)]
pub struct SendArgs {
    #[command(flatten)]
    load: LoadArgs,

    /// Use the RocketMQ 4 remoting protocol; --endpoint must then be a name server
    #[arg(long, conflicts_with = "due_in_seconds")]
    remoting: bool,

    /// Distribute the requests randomly over this many message groups; for FIFO topics
    #[arg(long, value_name = "COUNT", conflicts_with_all = ["remoting", "due_in_seconds"],
          value_parser = clap::value_parser!(u32).range(1..))]
    message_groups: Option<u32>,

    /// Give each message a tag and a random key, which the broker indexes
    #[arg(long, conflicts_with = "remoting")]
    tag_and_key: bool,

    /// Schedule all messages for delivery this many seconds after the run starts; for delay topics
    #[arg(long, value_name = "SECONDS")]
    due_in_seconds: Option<f64>,

    /// Distribute the delivery times randomly over this many seconds, starting at --due-in-seconds
    #[arg(long, default_value_t = 1.0, value_name = "SECONDS", requires = "due_in_seconds")]
    due_spread_seconds: f64,
}

/// The time window in which the delayed messages of a run become due.
#[derive(Clone, Copy)]
struct DeliveryWindow {
    from: SystemTime,
    spread: Duration,
}

impl DeliveryWindow {
    fn sample(self) -> SystemTime {
        self.from + self.spread.mul_f64(rand::random())
    }
}

#[derive(Serialize)]
struct Report<'a> {
    bench: &'static str,
    #[serde(flatten)]
    load: &'a LoadArgs,
    #[serde(flatten)]
    throughput: Throughput,
    #[serde(flatten)]
    latency: Percentiles,
}

pub(crate) async fn run(
    args: SendArgs,
    endpoint: &EndpointArgs,
    output: OutputArgs,
) -> Result<(), Failure> {
    let spread = duration_from_seconds("--due-spread-seconds", args.due_spread_seconds)?;
    let due_in =
        args.due_in_seconds.map(|seconds| duration_from_seconds("--due-in-seconds", seconds));
    let due = due_in
        .transpose()?
        .map(|due_in| DeliveryWindow { from: SystemTime::now() + due_in, spread });
    let is_remoting = args.remoting;
    let message_groups = args.message_groups;
    let tag_and_key = args.tag_and_key;
    let args = args.load;
    let measured = if is_remoting {
        remoting_load(&args, endpoint).await?
    } else {
        load(&args, endpoint, due, message_groups, tag_and_key).await?
    };
    let report = Report {
        bench: "send",
        load: &args,
        throughput: Throughput::new(&measured, measured.messages * u64::from(args.body_bytes)),
        latency: Percentiles::from(&measured.latencies),
    };
    output.print(&report, |report| {
        format!("{}  send: {}", report.throughput.text(), report.latency.text())
    })
}

/// Runs a send load over new gRPC connections, and closes them afterwards.
async fn load(
    args: &LoadArgs,
    endpoint: &EndpointArgs,
    due: Option<DeliveryWindow>,
    message_groups: Option<u32>,
    tag_and_key: bool,
) -> Result<LoadStats, Failure> {
    let plan = args.plan()?;
    let producers = Arc::new(args.producers(endpoint).await?);
    let body = random_body(args.body_bytes);
    let count = args.messages_per_request;
    let shared = Arc::clone(&producers);
    let measured = plan
        .run(move |slot| {
            let producers = Arc::clone(&shared);
            let body = body.clone();
            async move {
                let producer = &producers[slot.worker % producers.len()];
                let message_group = message_groups.map(|count| rand::random_range(0..count));
                let message = || OutgoingMessage {
                    message_group: message_group.map(|number| number.to_string()),
                    tag: tag_and_key.then(|| "bench".to_owned()),
                    keys: Vec::from_iter(tag_and_key.then(|| rand::random::<u64>().to_string())),
                    deliver_at: due.map(DeliveryWindow::sample),
                    ..OutgoingMessage::new(body.clone())
                };
                let messages: Vec<_> = (0..count).map(|_| message()).collect();
                match producer.send_batch(&messages).await {
                    Ok(_) => Ok(u64::from(count)),
                    Err(error) => Err(error_label(&error.last)),
                }
            }
        })
        .await;
    close(producers, Producer::close).await;
    Ok(measured)
}

/// Runs a send load over the remoting protocol. Like a RocketMQ 4 client, it chooses the queue of
/// each request itself.
async fn remoting_load(args: &LoadArgs, endpoint: &EndpointArgs) -> Result<LoadStats, Failure> {
    let name_server = endpoint.endpoints().join(",");
    let clients = (0..args.connections).map(|_| Cluster::new(name_server.clone()));
    let clients: Arc<[Cluster]> = clients.collect();
    let queues = clients[0].queues(&args.topic).await?.filter(|queues| !queues.is_empty());
    let queues: Arc<[Queue]> = queues
        .ok_or_else(|| Failure::usage(format!("topic {} does not exist", args.topic)))?
        .into();
    let topic: Arc<str> = args.topic.as_str().into();
    let body = random_body(args.body_bytes);
    let count = args.messages_per_request;
    let send = move |slot: super::load::RequestSlot| {
        let clients = clients.clone();
        let queues = queues.clone();
        let topic = topic.clone();
        let body = body.clone();
        async move {
            let queue = &queues[rand::random_range(0..queues.len())];
            let message = || BatchMessage {
                flag: 0,
                body: body.clone(),
                properties: format!("UNIQ_KEY\u{1}{}\u{2}", MessageId::generate()),
            };
            let request = match count {
                1 => remoting::send(codes::SEND_MESSAGE_V2, "bench", &topic, queue)
                    .with("i", message().properties)
                    .with_body(body.clone()),
                _ => remoting::send(codes::SEND_BATCH_MESSAGE, "bench", &topic, queue)
                    .with("m", true)
                    .with_body(encode_batch(&(0..count).map(|_| message()).collect::<Vec<_>>())),
            };
            let request = request.with("f", 0).with("g", now_ms()).with("h", 0);
            let sent = clients[slot.worker % clients.len()].call_broker(&queue.broker, request);
            match sent.await {
                Ok(_) => Ok(u64::from(count)),
                Err(RemotingError::Rejected { .. }) => Err(ErrorLabel::Refused),
                Err(_) => Err(ErrorLabel::Broken),
            }
        }
    };
    Ok(args.plan()?.run(send).await)
}

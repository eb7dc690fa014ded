//! `raftmq bench send`: measures send throughput and latency over gRPC or the remoting protocol.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use clap::Args;
use raftmq_client::remoting::Queue;
use raftmq_client::{MessageId, OutgoingMessage, Producer, remoting};
use raftmq_proto::remoting::record::{BatchMessage, encode_batch};
use raftmq_proto::remoting::{codes, properties};
use serde::Serialize;

use super::load::{LoadStats, duration_from_seconds};
use super::report::{Percentiles, Throughput};
use super::{
    EndpointArgs, LoadArgs, close, error_label, random_body, remoting_clients, remoting_error_label,
};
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
    #[arg(long)]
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
        remoting_load(&args, endpoint, tag_and_key).await?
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
async fn remoting_load(
    args: &LoadArgs,
    endpoint: &EndpointArgs,
    tag_and_key: bool,
) -> Result<LoadStats, Failure> {
    let (clients, queues) = remoting_clients(endpoint, &args.topic, args.connections).await?;
    let body = random_body(args.body_bytes);
    let count = args.messages_per_request;
    let code = if count > 1 { codes::SEND_BATCH_MESSAGE } else { codes::SEND_MESSAGE_V2 };
    let prepare = |queue: Queue| {
        let request = remoting::send(code, "bench", &args.topic, &queue).with("f", 0).with("h", 0);
        (queue.broker, request.with("m", count > 1))
    };
    let shared = Arc::new((clients, queues.into_iter().map(prepare).collect::<Vec<_>>(), body));
    let send = move |slot: super::load::RequestSlot| {
        let shared = shared.clone();
        async move {
            let (clients, requests, body) = &*shared;
            let (broker, request) = &requests[rand::random_range(0..requests.len())];
            let request = request.clone().with("g", now_ms());
            let message = |_| BatchMessage {
                flag: 0,
                body: body.clone(),
                properties: properties(tag_and_key),
            };
            let request = match count {
                1 => request.with_text("i", &properties(tag_and_key)).with_body(body.clone()),
                _ => request.with_body(encode_batch(&(0..count).map(message).collect::<Vec<_>>())),
            };
            let sent = clients[slot.worker % clients.len()].call_broker(broker, request).await;
            sent.map(|_| u64::from(count)).map_err(|error| remoting_error_label(&error))
        }
    };
    Ok(args.plan()?.run(send).await)
}

/// Returns the encoded properties of a new remoting message.
fn properties(tag_and_key: bool) -> String {
    let id = MessageId::generate().to_string();
    if !tag_and_key {
        return properties::encode([("UNIQ_KEY", &*id)]);
    }
    let key = rand::random::<u64>().to_string();
    properties::encode([("UNIQ_KEY", &*id), ("TAGS", "bench"), ("KEYS", &key)])
}

//! `raftmq message receive`: receives and acknowledges messages as a member of a consumer group.

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use raftmq_client::{
    Consumer, ConsumerOptions, Delivery, ReceiveOptions, Received, Route, RpcError,
};
use raftmq_proto::names;
use raftmq_proto::v2::Code;
use serde::Serialize;
use tracing::warn;

use crate::commands::EndpointArgs;
use crate::commands::body::ContentView;
use crate::exit::{Exit, Failure};
use crate::output::OutputArgs;
use crate::{output, parse, stop};

/// The longest long-polling time that servers allow.
const POLL_MAX: Duration = Duration::from_secs(20);
/// The shortest long-polling time, which lets `--wait 0s` receive a stored message.
const POLL_MIN: Duration = Duration::from_millis(100);
/// The long-polling time of `--follow`.
const FOLLOW_POLL: Duration = Duration::from_secs(5);
/// The maximum number of messages per receive request.
const BATCH_MAX: u64 = 32;
/// The pause after a failed request of `--follow`.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The minimum time between two warnings about failed requests of `--follow`.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Args)]
pub struct ReceiveArgs {
    /// Topic to receive from; %DLQ%<group> holds the dead letters of a consumer group
    topic: String,

    /// Consumer group to receive as
    #[arg(long, short)]
    group: String,

    /// Stop after this many messages
    #[arg(long, default_value_t = 1)]
    count: u64,

    /// Total time to wait for messages
    #[arg(long, default_value = "10s", value_parser = parse::duration, value_name = "DURATION")]
    wait: Duration,

    /// Keep receiving until Ctrl-C, and wait while nodes are unavailable or the group is paused
    #[arg(long, short, conflicts_with_all = ["count", "wait"])]
    follow: bool,

    /// Do not acknowledge the messages, so that they are redelivered after --invisible-duration
    #[arg(long)]
    no_ack: bool,

    /// Time for which received messages stay invisible to other consumers, 10s to 12h
    #[arg(long, default_value = "30s", value_parser = parse::duration, value_name = "DURATION")]
    invisible_duration: Duration,

    /// Only messages with one of these tags, such as 'a || b'
    #[arg(long, default_value = "*", value_name = "TAGS")]
    filter: String,

    /// Only messages that match this SQL92 filter, such as "region = 'eu' AND size > 3"
    #[arg(long, value_name = "EXPRESSION", conflicts_with = "filter")]
    sql: Option<String>,

    /// Lite topic to receive from, for topics of type lite; can be repeated
    #[arg(long = "lite-topic", value_name = "NAME")]
    lite_topics: Vec<String>,

    #[command(flatten)]
    pub(super) endpoint: EndpointArgs,
}

pub(crate) async fn run(args: ReceiveArgs, output: OutputArgs) -> Result<(), Failure> {
    let options = ConsumerOptions {
        filter: args.filter.clone(),
        sql: args.sql.clone(),
        lite_topics: args.lite_topics.clone(),
        ..ConsumerOptions::new(args.endpoint.endpoints(), &args.topic, &args.group)
    };
    let consumer = Consumer::start(options).await?;
    if args.follow {
        let result = follow(&consumer, &args, output).await;
        consumer.close().await;
        return result;
    }
    let received = receive(&consumer, &args, output).await;
    consumer.close().await;
    match received? {
        count if count < args.count => Err(timeout_failure(&args, count)),
        _ => Ok(()),
    }
}

/// Receives and prints messages, and returns how many arrived.
async fn receive(
    consumer: &Consumer,
    args: &ReceiveArgs,
    output: OutputArgs,
) -> Result<u64, Failure> {
    let deadline = Instant::now() + args.wait;
    let mut count = 0;
    while count < args.count {
        let remaining = deadline.saturating_duration_since(Instant::now());
        if count > 0 && remaining.is_zero() {
            break;
        }
        let receive = ReceiveOptions {
            count_max: (args.count - count).min(BATCH_MAX) as u32,
            wait: remaining.clamp(POLL_MIN, POLL_MAX),
            invisible: args.invisible_duration,
        };
        let received = consumer.receive_round_robin(receive).await?;
        if received.deliveries.is_empty() && Instant::now() >= deadline {
            break;
        }
        count += received.deliveries.len() as u64;
        let arrived = SystemTime::now();
        for delivery in &received.deliveries {
            let view = DeliveryView::new(delivery, &received.address, arrived);
            output.print(&view, |view| text(view, args.no_ack))?;
        }
        if !args.no_ack {
            // Acknowledge only after printing, so that a message that could not be printed is
            // redelivered.
            consumer.ack(&received.deliveries).await?.into_iter().collect::<Result<(), _>>()?;
        }
    }
    Ok(count)
}

/// Receives and prints messages until a signal arrives or the reader closes standard output.
async fn follow(
    consumer: &Consumer,
    args: &ReceiveArgs,
    output: OutputArgs,
) -> Result<(), Failure> {
    let mut signal = pin!(stop::requested()?);
    let mut closed = pin!(output::closed());
    let options = ReceiveOptions {
        count_max: BATCH_MAX as u32,
        wait: FOLLOW_POLL,
        invisible: args.invisible_duration,
    };
    let poll = |route: Route| async move {
        let result = consumer.receive_via_route(&route, options).await;
        if result.as_ref().is_err_and(is_temporary) {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        (route, result)
    };
    let acknowledge = |route: Route, deliveries: Vec<Delivery>| async move {
        let results = consumer.ack(&deliveries).await;
        if let Err(error) = results.and_then(|all| all.into_iter().collect::<Result<(), _>>()) {
            warn!(%error, "failed to acknowledge messages; they will be redelivered");
        }
        route
    };
    // Each broker group has either a long poll or an acknowledgement in progress. They run
    // concurrently, so that an unhealthy broker group delays no other.
    let mut polls = FuturesUnordered::new();
    let mut acks = FuturesUnordered::new();
    let mut busy_groups = BTreeSet::new();
    let mut last_warning = None::<Instant>;
    loop {
        for route in consumer.route().by_broker_group() {
            if busy_groups.insert(route.broker_group().to_owned()) {
                polls.push(poll(route));
            }
        }
        let (route, result) = tokio::select! {
            biased;
            () = &mut signal => break,
            () = &mut closed => break,
            Some(route) = acks.next() => {
                busy_groups.remove(Route::broker_group(&route));
                continue;
            }
            Some(polled) = polls.next() => polled,
        };
        let Received { mut deliveries, address, .. } = match result {
            Ok(received) => received,
            Err(error) if is_temporary(&error) => {
                if last_warning.is_none_or(|time| time.elapsed() >= WARNING_INTERVAL) {
                    warn!(%error, "failed to receive; retrying");
                    last_warning = Some(Instant::now());
                }
                busy_groups.remove(route.broker_group());
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let arrived = SystemTime::now();
        let mut printed = 0;
        for delivery in &deliveries {
            let view = DeliveryView::new(delivery, &address, arrived);
            if !output.try_print(&view, |view| text(view, args.no_ack))? {
                break;
            }
            printed += 1;
        }
        let is_closed = printed < deliveries.len();
        deliveries.truncate(if args.no_ack { 0 } else { printed });
        acks.push(acknowledge(route, deliveries));
        if is_closed {
            break;
        }
    }
    // Every printed message is also acknowledged.
    drop(polls);
    while acks.next().await.is_some() {}
    Ok(())
}

/// Returns whether `--follow` waits for an error to end. `FORBIDDEN` is a pause, an unreadable topic or a full disk.
fn is_temporary(error: &RpcError) -> bool {
    error.is_retryable() || matches!(error, RpcError::Rejected { code: Code::Forbidden, .. })
}

fn timeout_failure(args: &ReceiveArgs, count: u64) -> Failure {
    let wait = output::duration(args.wait);
    let message = match count {
        0 => format!("no message arrived within {wait}"),
        _ => format!("only {count} of {} messages arrived within {wait}", args.count),
    };
    Failure::new(Exit::NotFound, message).hint(format!(
        "check the backlog with `{}` and `{}`",
        names::command_line("group describe", &args.group, ""),
        names::command_line("topic describe", &args.topic, "")
    ))
}

#[derive(Serialize)]
struct DeliveryView {
    message_id: String,
    topic: String,
    queue_id: i32,
    queue_offset: i64,
    attempt: i32,
    #[serde(flatten)]
    content: ContentView,
    broker_name: String,
    address: String,
    /// The time from creation to storage, measured across the producer's and the server's clocks.
    /// `None` if the producer's clock is ahead.
    born_to_stored_us: Option<u128>,
    /// The time from storage to receipt, measured across the server's and this machine's clocks.
    stored_to_received_us: Option<u128>,
    is_corrupted: bool,
    receipt_handle: String,
}

impl DeliveryView {
    fn new(delivery: &Delivery, address: &str, arrived: SystemTime) -> Self {
        let between = |from: Option<SystemTime>, to: Option<SystemTime>| {
            Some(to?.duration_since(from?).ok()?.as_micros())
        };
        Self {
            message_id: delivery.message_id.clone(),
            topic: delivery.topic.clone(),
            queue_id: delivery.queue_id,
            queue_offset: delivery.queue_offset,
            attempt: delivery.attempt,
            content: ContentView::from_delivery(delivery),
            broker_name: delivery.broker_name.clone(),
            address: address.to_owned(),
            born_to_stored_us: between(delivery.born, delivery.stored),
            stored_to_received_us: between(delivery.stored, Some(arrived)),
            is_corrupted: delivery.is_corrupted,
            receipt_handle: delivery.receipt_handle.clone(),
        }
    }
}

fn text(delivery: &DeliveryView, no_ack: bool) -> String {
    let DeliveryView { message_id, queue_id, queue_offset, attempt, broker_name, address, .. } =
        delivery;
    let heading = format!(
        "{message_id}  queue {queue_id}  offset {queue_offset}  attempt {attempt}  from \
         {broker_name} at {address}"
    );
    let mut lines = Vec::new();
    let labels = delivery.content.labels();
    if !labels.is_empty() {
        lines.push(labels.join("  "));
    }
    lines.push(latency_text(delivery, no_ack));
    if delivery.is_corrupted {
        lines.push("THE BODY DOES NOT MATCH ITS DIGEST".to_owned());
    }
    lines.push(delivery.content.body.excerpt());
    output::lines([heading]) + &output::lines(lines.iter().map(|line| format!("  {line}")))
}

fn latency_text(delivery: &DeliveryView, no_ack: bool) -> String {
    let step = |us: Option<u128>, label: &str| {
        us.map(|us| format!("{label} {}", output::duration(Duration::from_micros(us as u64))))
    };
    let steps = [
        step(delivery.born_to_stored_us, "stored after"),
        step(delivery.stored_to_received_us, "received after"),
    ];
    let mut steps: Vec<_> = steps.into_iter().flatten().collect();
    if no_ack {
        steps.push("not acknowledged, will be redelivered".to_owned());
    }
    steps.join(", ")
}

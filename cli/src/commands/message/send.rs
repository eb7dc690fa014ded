//! `raftmq message send`: sends messages and shows where they were stored.

use std::io::{BufRead, BufReader, Read};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use clap::Args;
use raftmq_client::{OutgoingMessage, Producer, ProducerOptions, SendReceipt};
use serde::Serialize;

use crate::commands::EndpointArgs;
use crate::exit::Failure;
use crate::output::OutputArgs;
use crate::{output, parse};

#[derive(Args)]
pub struct SendArgs {
    /// Topic to send to
    topic: String,

    /// Message body; - reads it from standard input, and '' deletes the key from a compacted topic
    #[arg(required_unless_present = "lines")]
    body: Option<String>,

    /// Send each line of standard input as one message, in order, and skip empty lines
    #[arg(long, conflicts_with_all = ["body", "count"])]
    lines: bool,

    /// Message tag, which consumers can filter by
    #[arg(long)]
    tag: Option<String>,

    /// Message key, which `message find --key` can search for; can be repeated
    #[arg(long = "key", value_name = "KEY")]
    keys: Vec<String>,

    /// User property of the message; can be repeated
    #[arg(long = "property", value_name = "KEY=VALUE", value_parser = parse::property)]
    properties: Vec<(String, String)>,

    /// Message group within which messages are delivered in order; for topics of type fifo
    #[arg(long, value_name = "GROUP")]
    message_group: Option<String>,

    /// Deliver no earlier than after this delay; for topics of type delay
    #[arg(long, value_parser = parse::duration, value_name = "DURATION")]
    delay: Option<Duration>,

    /// Deliver no earlier than this time, such as '2026-01-31 10:00' (local time); for topics of
    /// type delay
    #[arg(long, value_parser = parse::future_time, value_name = "TIME", conflicts_with = "delay")]
    at: Option<SystemTime>,

    /// Message priority, where higher values are delivered first; for topics of type priority. For a
    /// JMS destination, use --property JMSPriority=NUMBER
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u32).range(..=i32::MAX as i64))]
    priority: Option<u32>,

    /// Lite topic to send to, whose subscribers receive its messages in order; for topics of type
    /// lite
    #[arg(long, value_name = "NAME")]
    lite_topic: Option<String>,

    /// Send the same body this many times, each as a separate message
    #[arg(long, default_value_t = 1)]
    count: u64,

    #[command(flatten)]
    pub(super) endpoint: EndpointArgs,
}

pub(crate) async fn run(args: SendArgs, output: OutputArgs) -> Result<(), Failure> {
    let body = args.body.as_deref().map(read_body).transpose()?;
    if body.as_ref().is_some_and(Bytes::is_empty) && args.keys.is_empty() {
        return Err(Failure::usage(
            "the body is empty; send at least one byte, or add --key to delete a key from a \
             compacted topic",
        ));
    }
    let options = ProducerOptions::new(args.endpoint.endpoints(), &*args.topic);
    let producer = Producer::start(options).await?;
    let sent = match body {
        Some(body) => send_copies(&producer, &args, body, output).await,
        None => send_lines(&producer, &args, output).await,
    };
    producer.close().await;
    sent
}

async fn send_copies(
    producer: &Producer,
    args: &SendArgs,
    body: Bytes,
    output: OutputArgs,
) -> Result<(), Failure> {
    for _ in 0..args.count {
        send(producer, args, body.clone(), output).await?;
    }
    Ok(())
}

/// Sends each line as soon as it is complete, without its line ending. Stops at the first failure.
async fn send_lines(
    producer: &Producer,
    args: &SendArgs,
    output: OutputArgs,
) -> Result<(), Failure> {
    let mut number = 0_u64;
    for part in raftmq_text::decode(BufReader::new(std::io::stdin()))?.split(b'\n') {
        let part = part?;
        for line in part.strip_suffix(b"\r").unwrap_or(&part).split(|byte| *byte == b'\r') {
            number += 1;
            if !line.is_empty() {
                let sent = send(producer, args, Bytes::copy_from_slice(line), output).await;
                sent.map_err(|failure| failure.about(&format!("line {number}")))?;
            }
        }
    }
    Ok(())
}

async fn send(
    producer: &Producer,
    args: &SendArgs,
    body: Bytes,
    output: OutputArgs,
) -> Result<(), Failure> {
    let message = OutgoingMessage {
        tag: args.tag.clone(),
        keys: args.keys.clone(),
        properties: args.properties.iter().cloned().collect(),
        message_group: args.message_group.clone(),
        deliver_at: args.delay.map(|delay| SystemTime::now() + delay).or(args.at),
        priority: args.priority,
        lite_topic: args.lite_topic.clone(),
        ..OutgoingMessage::new(body)
    };
    let sent = producer.send(&message).await?;
    output.report(&SentView::from(sent), text)
}

fn read_body(body: &str) -> Result<Bytes, Failure> {
    if body != "-" {
        return Ok(body.to_owned().into());
    }
    let mut read = Vec::new();
    std::io::stdin().lock().read_to_end(&mut read)?;
    Ok(read.into())
}

#[derive(Serialize)]
struct SentView {
    message_id: String,
    queue_offset: i64,
    /// The handle that recalls a delayed message. Empty for other messages.
    #[serde(skip_serializing_if = "String::is_empty")]
    recall_handle: String,
    broker_name: String,
    address: String,
    attempts: usize,
    latency_us: u128,
    failed_attempts: Vec<AttemptView>,
}

#[derive(Serialize)]
struct AttemptView {
    broker_name: String,
    latency_us: u128,
    error: String,
}

impl From<SendReceipt> for SentView {
    fn from(sent: SendReceipt) -> Self {
        let attempt = |attempt: raftmq_client::FailedAttempt| AttemptView {
            broker_name: attempt.broker_name,
            latency_us: attempt.elapsed.as_micros(),
            error: attempt.error.to_string(),
        };
        Self {
            message_id: sent.message_id,
            queue_offset: sent.queue_offset,
            recall_handle: sent.recall_handle,
            broker_name: sent.broker_name,
            address: sent.address,
            attempts: sent.failed_attempts.len() + 1,
            latency_us: sent.elapsed.as_micros(),
            failed_attempts: sent.failed_attempts.into_iter().map(attempt).collect(),
        }
    }
}

fn text(sent: &SentView) -> String {
    // A delayed message has no queue offset yet.
    let position = match sent.recall_handle.as_str() {
        "" => format!("offset {}", sent.queue_offset),
        handle => format!("recall handle {handle}"),
    };
    let mut lines = vec![format!(
        "{}  {position}  by {} at {}  attempt {}  {}",
        sent.message_id,
        sent.broker_name,
        sent.address,
        sent.attempts,
        latency(sent.latency_us),
    )];
    for (number, failed) in (1..).zip(&sent.failed_attempts) {
        let AttemptView { broker_name, latency_us, error } = failed;
        let latency = latency(*latency_us);
        lines.push(format!("  attempt {number} at {broker_name} failed after {latency}: {error}"));
    }
    output::lines(lines)
}

fn latency(us: u128) -> String {
    output::duration(Duration::from_micros(us as u64))
}

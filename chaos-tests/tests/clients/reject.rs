//! Scenarios for invalid requests, and for the errors that clients and brokers report.

use anyhow::{bail, ensure};
use raftmq_chaos_tests::driver::{Client, is_code, sorted_bodies};
use raftmq_proto::v2::{Code, MessageType};
use serde_json::{Value, json};

use crate::TestContext;

/// The maximum body size that a broker accepts, in bytes.
const BODY_MAX: usize = 4 << 20;
/// The message types, with the names that `send_options` accepts.
const TYPES: [(&str, MessageType); 4] = [
    ("normal", MessageType::Normal),
    ("fifo", MessageType::Fifo),
    ("delay", MessageType::Delay),
    ("transaction", MessageType::Transaction),
];

/// Checks that `outcome` is a rejection: by the broker with `code`, or by the client with an error
/// that contains one of `fragments`. Remoting clients have different codes, which are matched
/// through `fragments`.
pub fn ensure_rejected<T>(
    outcome: anyhow::Result<T>,
    code: Code,
    fragments: &[&str],
) -> anyhow::Result<()> {
    let Err(error) = outcome else {
        bail!("expected {}, but the request succeeded", code.as_str_name())
    };
    let text = error.root_cause().to_string();
    let is_expected = is_code(&error, code) || fragments.iter().any(|word| text.contains(word));
    ensure!(is_expected, "expected {}, but got: {error:#}", code.as_str_name());
    Ok(())
}

/// Checks that an oversized body, a malformed filter and an unknown topic are rejected.
pub async fn invalid_requests_are_rejected(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(8).await?;
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    driver.producer(&producer, &topic, json!({})).await?;
    let body = "x".repeat(BODY_MAX + 1);
    let (large, options) = match ctx.client {
        // The Go remoting client has no size limit, and compresses every large body that is not in
        // a batch.
        Client::RemotingGo => (vec![body.as_str(), "a"], json!({ "how": "batch" })),
        _ => (vec![body.as_str()], json!({})),
    };
    let sent = driver.send(&producer, &topic, &large, options).await;
    ensure_rejected(sent, Code::MessageBodyTooLarge, &["exceeds the threshold", "CODE: 13"])?;
    // The Go remoting client does not validate filters with the broker, and only logs that its
    // pulls are rejected.
    if ctx.client != Client::RemotingGo {
        let malformed = json!({ "kind": ctx.simple_or_push(), "condition": "a > 5 AND" });
        let receiving = async {
            driver.consumer(&consumer, &ctx.name("group"), &topic, malformed).await?;
            driver.receive_and_ack(&consumer, 1).await
        };
        ensure_rejected(receiving.await, Code::IllegalFilterExpression, &["CODE: 23"])?;
    }
    let sent = driver.send(&producer, &ctx.name("unknown"), &["a"], json!({})).await;
    match ctx.client {
        // The Python client hides the broker's response code.
        Client::Python => ensure!(sent.is_err(), "a send to an unknown topic succeeded"),
        _ => {
            ensure_rejected(sent, Code::TopicNotFound, &["No route info", "route info not found"])?
        }
    }
    // Skip Java and Go, which report every topic that they tried to send to, including the unknown
    // one, to the broker.
    if !matches!(ctx.client, Client::Java | Client::Go) {
        driver.send(&producer, &topic, &["the producer goes on"], json!({})).await?;
    }
    Ok(())
}

/// Returns the send options for the message type called `name`.
fn send_options(name: &str) -> Value {
    let soon_ms = (raftmq_workload::now_ms() / 1_000 + 2) * 1_000;
    match name {
        "fifo" => json!({ "message_group": "group" }),
        "delay" => json!({ "deliver_at_ms": soon_ms }),
        "transaction" => json!({ "how": "transaction", "decisions": ["commit"] }),
        _ => json!({}),
    }
}

/// Checks that a topic accepts the message types that it was created with, and rejects all others.
pub async fn topics_accept_only_their_message_types(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    for (name, message_type) in TYPES {
        let topic = ctx.topic_with_types(name, &[message_type]).await?;
        let producer = ctx.name(name);
        driver.producer(&producer, &topic, json!({ "transactions": true })).await?;
        driver.send(&producer, &topic, &[name], send_options(name)).await?;
        for (other, _) in TYPES.into_iter().filter(|(other, _)| *other != name) {
            // Most clients know the topic's message types, and reject the send locally.
            let sent = driver.send(&producer, &topic, &[other], send_options(other)).await;
            ensure_rejected(sent, Code::MessagePropertyConflictWithType, &["not match with"])?;
        }
    }
    let topic = ctx.topic_with_types("mixed", &TYPES.map(|(_, message_type)| message_type)).await?;
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    driver.producer(&producer, &topic, json!({ "transactions": true })).await?;
    for (name, _) in TYPES {
        driver.send(&producer, &topic, &[name], send_options(name)).await?;
    }
    driver.consumer(&consumer, &ctx.name("group"), &topic, json!({ "kind": "simple" })).await?;
    let events = driver.wait_for_events(&consumer, TYPES.len()).await?;
    ensure!(sorted_bodies(&events) == ["delay", "fifo", "normal", "transaction"], "{events:?}");
    Ok(())
}

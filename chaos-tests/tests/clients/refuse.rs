//! Scenarios for invalid requests, and for the errors that clients and brokers report.

use anyhow::{bail, ensure};
use raftmq_chaos_tests::driver::{Client, bodies, is_code};
use raftmq_proto::v2::{Code, MessageType};
use serde_json::{Value, json};

use crate::Stage;

/// The maximum body size that a broker accepts, in bytes.
const BODY_MAX: usize = 4 << 20;
/// The message types, with the names that `of_type` accepts.
const TYPES: [(&str, MessageType); 4] = [
    ("normal", MessageType::Normal),
    ("fifo", MessageType::Fifo),
    ("delay", MessageType::Delay),
    ("transaction", MessageType::Transaction),
];

/// Checks that `outcome` is a rejection: by the broker with `code`, or by the client with an error
/// that contains one of `words`. Remoting clients have different codes, which are matched through
/// `words`.
pub fn ensure_refused<T>(
    outcome: anyhow::Result<T>,
    code: Code,
    words: &[&str],
) -> anyhow::Result<()> {
    let Err(error) = outcome else { bail!("expected {}, but the request succeeded", code.as_str_name()) };
    let text = error.root_cause().to_string();
    let is_expected = is_code(&error, code) || words.iter().any(|word| text.contains(word));
    ensure!(is_expected, "expected {}, but got: {error:#}", code.as_str_name());
    Ok(())
}

/// Checks that an oversized body, a malformed filter and an unknown topic are rejected.
pub async fn what_cannot_work_is_refused(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic) = (stage.driver, stage.topic(8).await?);
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    driver.producer(&producer, &topic, json!({})).await?;
    let body = "x".repeat(BODY_MAX + 1);
    let (large, how) = match stage.client {
        // The Go remoting client has no size limit, and compresses every large body that is not in
        // a batch.
        Client::ClassicGo => (vec![body.as_str(), "a"], json!({ "how": "batch" })),
        _ => (vec![body.as_str()], json!({})),
    };
    let sent = driver.send(&producer, &topic, &large, how).await;
    ensure_refused(sent, Code::MessageBodyTooLarge, &["exceeds the threshold", "CODE: 13"])?;
    // The Go remoting client does not validate filters with the broker, and only logs that its
    // pulls are rejected.
    if stage.client != Client::ClassicGo {
        let malformed = json!({ "kind": stage.simple_or_push(), "condition": "a > 5 AND" });
        let asked = async {
            driver.consumer(&consumer, &stage.name("group"), &topic, malformed).await?;
            driver.take(&consumer, 1).await
        };
        ensure_refused(asked.await, Code::IllegalFilterExpression, &["CODE: 23"])?;
    }
    let sent = driver.send(&producer, &stage.name("unknown"), &["a"], json!({})).await;
    match stage.client {
        // The Python client hides the broker's response code.
        Client::Python => ensure!(sent.is_err(), "a send to an unknown topic succeeded"),
        _ => ensure_refused(sent, Code::TopicNotFound, &["No route info", "route info not found"])?,
    }
    // Skip Java and Go, which report every topic that they tried to send to, including the unknown
    // one, to the broker.
    if !matches!(stage.client, Client::Java | Client::Go) {
        driver.send(&producer, &topic, &["the producer goes on"], json!({})).await?;
    }
    Ok(())
}

/// Returns the send options for the message type called `name`.
fn of_type(name: &str) -> Value {
    let soon_ms = (raftmq_chaos_tests::cluster::now_ms() / 1_000 + 2) * 1_000;
    match name {
        "fifo" => json!({ "message_group": "group" }),
        "delay" => json!({ "deliver_at_ms": soon_ms }),
        "transaction" => json!({ "how": "transaction", "decisions": ["commit"] }),
        _ => json!({}),
    }
}

/// Checks that a topic accepts the message types that it was created with, and rejects all others.
pub async fn topics_take_messages_of_their_types(stage: &Stage<'_>) -> anyhow::Result<()> {
    let driver = stage.driver;
    for (name, own) in TYPES {
        let (topic, producer) = (stage.topic_of(name, &[own]).await?, stage.name(name));
        driver.producer(&producer, &topic, json!({ "transactions": true })).await?;
        driver.send(&producer, &topic, &[name], of_type(name)).await?;
        for (other, _) in TYPES.into_iter().filter(|(other, _)| *other != name) {
            // Most clients know the topic's message types, and reject the send locally.
            let sent = driver.send(&producer, &topic, &[other], of_type(other)).await;
            ensure_refused(sent, Code::MessagePropertyConflictWithType, &["not match with"])?;
        }
    }
    let topic = stage.topic_of("mixed", &TYPES.map(|(_, own)| own)).await?;
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    driver.producer(&producer, &topic, json!({ "transactions": true })).await?;
    for (name, _) in TYPES {
        driver.send(&producer, &topic, &[name], of_type(name)).await?;
    }
    driver.consumer(&consumer, &stage.name("group"), &topic, json!({ "kind": "simple" })).await?;
    let events = driver.until_events(&consumer, TYPES.len()).await?;
    ensure!(bodies(&events) == ["delay", "fifo", "normal", "transaction"], "{events:?}");
    Ok(())
}

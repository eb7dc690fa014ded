//! What clients and servers refuse, and how they say it.

use anyhow::{bail, ensure};
use raftmq_chaos_tests::driver::{Client, bodies, is_code};
use raftmq_proto::v2::{Code, MessageType};
use serde_json::{Value, json};

use crate::Stage;

/// Bytes of a body that a server takes.
const BODY_MAX: usize = 4 << 20;
/// Types of topics, and how a message of that type is sent.
const TYPES: [(&str, MessageType); 4] = [
    ("normal", MessageType::Normal),
    ("fifo", MessageType::Fifo),
    ("delay", MessageType::Delay),
    ("transaction", MessageType::Transaction),
];

/// Fails unless a server refused it with this code, or the client (locally) with one of these words. Classic clients have
/// other codes, which count as words.
pub fn ensure_refused<T>(
    outcome: anyhow::Result<T>,
    code: Code,
    words: &[&str],
) -> anyhow::Result<()> {
    let Err(error) = outcome else { bail!("not refused with {}", code.as_str_name()) };
    let text = error.root_cause().to_string();
    let is_expected = is_code(&error, code) || words.iter().any(|word| text.contains(word));
    ensure!(is_expected, "not refused with {} but: {error:#}", code.as_str_name());
    Ok(())
}

pub async fn what_cannot_work_is_refused(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic) = (stage.driver, stage.topic(8).await?);
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    driver.producer(&producer, &topic, json!({})).await?;
    let body = "x".repeat(BODY_MAX + 1);
    let (large, how) = match stage.client {
        // It has no limit of its own, and compresses every large body that is not in a batch.
        Client::ClassicGo => (vec![body.as_str(), "a"], json!({ "how": "batch" })),
        _ => (vec![body.as_str()], json!({})),
    };
    let sent = driver.send(&producer, &topic, &large, how).await;
    ensure_refused(sent, Code::MessageBodyTooLarge, &["exceeds the threshold", "CODE: 13"])?;
    // The classic client for Go does not ask whether a filter can be used, and only logs that its pulls are refused.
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
        // It hides the server's answer.
        Client::Python => ensure!(sent.is_err(), "sent to a topic that is not there"),
        _ => ensure_refused(sent, Code::TopicNotFound, &["No route info", "route info not found"])?,
    }
    // These tell the server of each topic that they were asked to send to.
    if !matches!(stage.client, Client::Java | Client::Go) {
        driver.send(&producer, &topic, &["the producer goes on"], json!({})).await?;
    }
    Ok(())
}

/// How a message of this type is sent.
fn of_type(name: &str) -> Value {
    let soon_ms = (raftmq_chaos_tests::cluster::now_ms() / 1_000 + 2) * 1_000;
    match name {
        "fifo" => json!({ "message_group": "group" }),
        "delay" => json!({ "deliver_at_ms": soon_ms }),
        "transaction" => json!({ "how": "transaction", "decisions": ["commit"] }),
        _ => json!({}),
    }
}

pub async fn topics_take_messages_of_their_types(stage: &Stage<'_>) -> anyhow::Result<()> {
    let driver = stage.driver;
    for (name, own) in TYPES {
        let (topic, producer) = (stage.topic_of(name, &[own]).await?, stage.name(name));
        driver.producer(&producer, &topic, json!({ "transactions": true })).await?;
        driver.send(&producer, &topic, &[name], of_type(name)).await?;
        for (other, _) in TYPES.into_iter().filter(|(other, _)| *other != name) {
            // Most clients know the types of the topic.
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

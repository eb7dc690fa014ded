//! Producer scenarios: send modes, delayed messages, transactions, request-reply, tracing and TLS.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use raftmq_chaos_tests::cluster::now_ms;
use raftmq_chaos_tests::driver::{Client, EVENT_LIMIT, bodies, in_turn};
use raftmq_chaos_tests::{report_measurement, until};
use raftmq_proto::names;
use raftmq_proto::v2::MessageType;
use serde_json::{Value, json};

use crate::Stage;

/// The number of concurrent asynchronous sends.
const AT_ONCE: usize = 20;

/// Checks that every send mode of the client stores each message exactly once.
pub async fn each_way_to_send_stores_once(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic) = (stage.driver, stage.topic(8).await?);
    let (producer, vip, consumer) =
        (stage.name("producer"), stage.name("vip"), stage.name("consumer"));
    driver.producer(&producer, &topic, json!({})).await?;
    let whole = json!({ "tag": "red", "keys": "k1", "properties": { "size": "7" } });
    let sent = driver.send(&producer, &topic, &["sync"], whole).await?;
    let at_once: Vec<String> = (0..AT_ONCE).map(|number| format!("async {number:02}")).collect();
    try_join_all(at_once.iter().map(async |body| {
        driver.send(&producer, &topic, &[body.as_str()], json!({ "how": "async" })).await
    }))
    .await?;
    let big = "big ".repeat(10_000);
    let mut ways = vec![(&producer, vec![big.as_str()], json!({}))];
    if stage.client.is_classic() {
        driver.producer(&vip, &topic, json!({ "vip": true })).await?;
        ways.extend([
            (&producer, vec!["one way"], json!({ "how": "one_way" })),
            (&producer, vec!["selected"], json!({ "how": "select", "key": "a" })),
            (&producer, vec!["batch 1", "batch 2", "batch 3"], json!({ "how": "batch" })),
            (&vip, vec!["vip"], json!({})),
        ]);
    }
    let mut expected: Vec<&str> = at_once.iter().map(String::as_str).chain(["sync"]).collect();
    for (producer, bodies, how) in ways {
        driver.send(producer, &topic, &bodies, how).await?;
        expected.extend(bodies);
    }
    expected.sort_unstable();
    driver.consumer(&consumer, &stage.name("group"), &topic, json!({})).await?;
    let events = driver.until_events(&consumer, expected.len()).await?;
    ensure!(bodies(&events) == expected, "{:?}", bodies(&events));
    let got = events.iter().find(|event| event["body"] == "sync").context("the synchronous message is missing")?;
    ensure!(got["message_id"] == sent["message_id"], "received {got}, sent {sent}");
    ensure!((&got["tag"], &got["keys"]) == (&json!("red"), &json!("k1")), "{got}");
    ensure!(got["properties"]["size"] == "7" && got["attempt"] == 1, "{got}");
    if stage.client.is_classic() {
        let broker = sent["broker"].as_str().unwrap_or_default();
        ensure!(sent["status"] == "SEND_OK", "{sent}");
        ensure!(got["queue"] == format!("{broker}-{}", sent["queue_id"]), "received {got}, sent {sent}");
    }
    ensure!(stage.cluster.stored(&topic).await?.len() == expected.len(), "a message was stored twice");
    // The shutdown of the Rust client fails unless the name server accepts its termination
    // notification.
    if stage.client == Client::Rust {
        driver.ask("stop", &producer, json!({})).await?;
    }
    Ok(())
}

/// Checks that the body, tag, keys and properties of a message arrive unchanged.
pub async fn a_message_comes_as_it_was_sent(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic) = (stage.driver, stage.topic(8).await?);
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    // The body contains every code point from 0 to 255.
    let body: String = (0..=u8::MAX).map(char::from).collect();
    let sent = json!({
        "tag": "tag-é",
        "keys": "key-1 key-2",
        "properties": {
            "colour": "dark blue", "größe": "☃ 大 🚀", "signs": "a=b;c|d \"e\" \\ {}", "number": "42",
        },
    });
    driver.producer(&producer, &topic, json!({})).await?;
    let receipt = driver.send(&producer, &topic, &[&body], sent.clone()).await?;
    let kind = json!({ "kind": stage.simple_or_push() });
    driver.consumer(&consumer, &stage.name("group"), &topic, kind).await?;
    let mut got = driver.until_events(&consumer, 1).await?.swap_remove(0);
    if stage.client.is_classic() {
        // Remoting clients also expose the system properties, whose names are in upper case.
        let properties = got["properties"].as_object_mut().context("no properties")?;
        properties.retain(|name, _| name.contains(char::is_lowercase));
    }
    ensure!((&got["body"], &got["topic"]) == (&json!(body), &json!(topic)), "{got}");
    ensure!(got["message_id"] == receipt["message_id"], "received {got}, sent {receipt}");
    ensure!((&got["tag"], &got["properties"]) == (&sent["tag"], &sent["properties"]), "{got}");
    let mut keys: Vec<&str> = got["keys"].as_str().unwrap_or_default().split(' ').collect();
    keys.sort_unstable();
    ensure!(keys == ["key-1", "key-2"], "{got}");
    ensure!(got["born_host"].as_str().is_some_and(|host| !host.is_empty()), "{got}");
    ensure!(got["corrupted"] != true, "checksum mismatch: {got}");
    Ok(())
}

/// Returns the due time of a delay, as Unix time in milliseconds, and the send options that request
/// it. Some clients support only whole seconds.
fn in_seconds(stage: &Stage<'_>, seconds: u64) -> (u64, Value) {
    // The first two delay levels are 1 s and 5 s.
    if stage.client.is_classic() && [1, 5].contains(&seconds) {
        let level = if seconds == 1 { 1 } else { 2 };
        return (now_ms() + 1_000 * seconds, json!({ "delay_level": level }));
    }
    let due_ms = (now_ms().div_ceil(1_000) + seconds) * 1_000;
    (due_ms, json!({ "deliver_at_ms": due_ms }))
}

pub async fn delayed_messages_come_when_they_are_due(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic) = (stage.driver, stage.topic_of("topic", &[MessageType::Delay]).await?);
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    driver.consumer(&consumer, &stage.name("group"), &topic, json!({})).await?;
    driver.producer(&producer, &topic, json!({})).await?;
    let mut due_ms = BTreeMap::new();
    let mut delays = vec![("in 5 s", 5), ("in 1 s", 1)];
    if stage.client == Client::ClassicJava {
        delays.push(("in 3 s, which is no level", 3));
    }
    for (body, seconds) in delays {
        let (at_ms, how) = in_seconds(stage, seconds);
        due_ms.insert(body, at_ms);
        driver.send(&producer, &topic, &[body], how).await?;
    }
    if !stage.client.is_classic() {
        let at_ms = now_ms() / 1_000 * 1_000;
        let past = json!({ "deliver_at_ms": at_ms - 60_000 });
        driver.send(&producer, &topic, &["a minute ago"], past).await?;
        due_ms.insert("a minute ago", at_ms);
    }
    let expected = Vec::from_iter(due_ms.keys().copied());
    let events = driver.until_events(&consumer, expected.len()).await?;
    ensure!(bodies(&events) == expected, "{events:?}");
    for event in &events {
        let at_ms = event["at_ms"].as_u64().context("the event has no time")?;
        let due_ms = due_ms[event["body"].as_str().context("no body")?];
        ensure!(at_ms >= due_ms, "{event} was due at {due_ms}");
        report_measurement("delayed_message_lateness_ms", (at_ms - due_ms).into());
    }
    Ok(())
}

pub async fn delayed_messages_can_be_recalled(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic) = (stage.driver, stage.topic_of("topic", &[MessageType::Delay]).await?);
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    driver.producer(&producer, &topic, json!({})).await?;
    let recalled = driver.send(&producer, &topic, &["recalled"], in_seconds(stage, 8).1).await?;
    let kept = driver.send(&producer, &topic, &["kept"], in_seconds(stage, 10).1).await?;
    let recall = async |sent: &Value| {
        let handle = json!({ "topic": topic, "handle": sent["recall_handle"] });
        driver.ask("recall", &producer, handle).await
    };
    // A recall is idempotent, so a client can retry it after a lost response.
    for _ in 0..2 {
        let answer = recall(&recalled).await?;
        ensure!(answer["message_id"] == recalled["message_id"], "recalled {answer} instead of {recalled}");
    }
    driver.consumer(&consumer, &stage.name("group"), &topic, json!({})).await?;
    // The recalled message was due earlier, so it would have arrived first.
    let events = driver.until_events(&consumer, 1).await?;
    ensure!(in_turn(&events) == ["kept"], "{events:?}");
    ensure!(recall(&kept).await.is_err(), "a delivered message was recalled");
    Ok(())
}

/// Checks that a transaction commits or rolls back as its producer decides, either directly or in a
/// transaction check.
pub async fn transactions_end_as_their_producer_says(stage: &Stage<'_>) -> anyhow::Result<()> {
    let types = [MessageType::Transaction];
    let (driver, topic) = (stage.driver, stage.topic_of("topic", &types).await?);
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    driver.consumer(&consumer, &stage.name("group"), &topic, json!({})).await?;
    driver.producer(&producer, &topic, json!({ "transactions": true })).await?;
    // Each list has the producer's initial decision, followed by its response to each transaction
    // check.
    let transactions = [
        ("at once", vec!["commit"]),
        ("never", vec!["rollback"]),
        ("when asked", vec!["unknown", "commit"]),
        ("never, when asked", vec!["unknown", "rollback"]),
        ("when asked again", vec!["unknown", "unknown", "commit"]),
    ];
    for (body, decisions) in transactions {
        let how = json!({ "how": "transaction", "decisions": decisions });
        driver.send(&producer, &topic, &[body], how).await?;
    }
    let events = driver.until_events(&consumer, 3).await?;
    ensure!(bodies(&events) == ["at once", "when asked", "when asked again"], "{events:?}");
    // Any check of the first two transactions would have arrived before the last check.
    let asked = driver.until_events(&producer, 4).await?;
    let times = |body: &str| asked.iter().filter(|event| event["body"] == body).count();
    ensure!(times("at once") + times("never") == 0, "a resolved transaction was checked: {asked:?}");
    ensure!(times("never, when asked") > 0 && times("when asked again") > 1, "{asked:?}");
    Ok(())
}

/// Checks request-reply messaging: the consumer's reply reaches the producer.
pub async fn a_request_is_answered(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic) = (stage.driver, stage.topic(3).await?);
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    let replies = json!({ "replies": true });
    driver.consumer(&consumer, &stage.name("group"), &topic, replies).await?;
    driver.producer(&producer, &topic, json!({})).await?;
    let answer = driver.send(&producer, &topic, &["question"], json!({ "how": "request" })).await;
    let answer = answer.with_context(|| format!("{:?}", driver.events(&consumer)))?;
    ensure!(answer["reply"] == "answer to question", "{answer}");
    Ok(())
}

pub async fn a_send_leaves_a_trace(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic, producer) = (stage.driver, stage.topic(3).await?, stage.name("producer"));
    driver.producer(&producer, &topic, json!({ "trace": true })).await?;
    let mut sent = Vec::new();
    until("a trace", EVENT_LIMIT, async || {
        // Send in every round, because the client drops a trace that it cannot send in time.
        let answer = driver.send(&producer, &topic, &["traced"], json!({})).await?;
        sent.push(answer["message_id"].as_str().context("no message id")?.to_owned());
        // Tools find a trace by its keys.
        let traces = stage.cluster.messages(names::TRACE_TOPIC).await?;
        let mut keys =
            traces.into_iter().filter_map(|it| it.system_properties).flat_map(|it| it.keys);
        ensure!(keys.any(|key| sent.contains(&key)), "none of the {} messages has a trace", sent.len());
        Ok(())
    })
    .await
}

pub async fn messages_go_through_tls(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic) = (stage.driver, stage.topic(3).await?);
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    // The first handshake loads many classes, which counts against the request timeout.
    let tls = json!({ "tls": true, "timeout_ms": 30_000 });
    driver.producer(&producer, &topic, tls.clone()).await?;
    // The body exceeds one TLS record, even when it is compressed.
    let body: String = (0..20_000).map(|number| format!("{number} ")).collect();
    driver.send(&producer, &topic, &[&body], json!({})).await?;
    driver.consumer(&consumer, &stage.name("group"), &topic, tls).await?;
    let events = driver.until_events(&consumer, 1).await?;
    ensure!(bodies(&events) == [body.as_str()], "the received body differs");
    Ok(())
}

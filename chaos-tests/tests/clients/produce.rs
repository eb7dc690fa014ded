//! Producer scenarios: send modes, delayed messages, transactions, request-reply, tracing and TLS.

use std::collections::BTreeMap;

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use raftmq_chaos_tests::driver::{
    Client, EVENT_TIMEOUT, bodies_in_order, sorted_bodies, split_queue,
};
use raftmq_proto::names;
use raftmq_proto::v2::MessageType;
use raftmq_test_cluster::{eventually, report_measurement};
use raftmq_workload::now_ms;
use serde_json::{Value, json};

use crate::TestContext;

/// The number of concurrent asynchronous sends.
const CONCURRENT_SENDS: usize = 20;

/// Checks that every send mode of the client stores each message exactly once.
pub async fn every_send_mode_stores_exactly_once(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(8).await?;
    let producer = ctx.name("producer");
    let vip = ctx.name("vip");
    let consumer = ctx.name("consumer");
    driver.producer(&producer, &topic, json!({})).await?;
    let metadata = json!({ "tag": "red", "keys": "k1", "properties": { "size": "7" } });
    let sent = driver.send(&producer, &topic, &["sync"], metadata).await?;
    let async_bodies: Vec<String> =
        (0..CONCURRENT_SENDS).map(|number| format!("async {number:02}")).collect();
    try_join_all(async_bodies.iter().map(async |body| {
        driver.send(&producer, &topic, &[body.as_str()], json!({ "how": "async" })).await
    }))
    .await?;
    let big = "big ".repeat(10_000);
    let mut sends = vec![(&producer, vec![big.as_str()], json!({}))];
    if ctx.client.is_remoting() {
        driver.producer(&vip, &topic, json!({ "vip": true })).await?;
        sends.extend([
            (&producer, vec!["one way"], json!({ "how": "one_way" })),
            (&producer, vec!["selected"], json!({ "how": "select", "key": "a" })),
            (&producer, vec!["batch 1", "batch 2", "batch 3"], json!({ "how": "batch" })),
            (&vip, vec!["vip"], json!({})),
        ]);
    }
    let mut expected: Vec<&str> = async_bodies.iter().map(String::as_str).chain(["sync"]).collect();
    for (producer, bodies, options) in sends {
        driver.send(producer, &topic, &bodies, options).await?;
        expected.extend(bodies);
    }
    expected.sort_unstable();
    driver.consumer(&consumer, &ctx.name("group"), &topic, json!({})).await?;
    let events = driver.wait_for_events(&consumer, expected.len()).await?;
    ensure!(sorted_bodies(&events) == expected, "{:?}", sorted_bodies(&events));
    let received = events
        .iter()
        .find(|event| event["body"] == "sync")
        .context("the synchronous message is missing")?;
    ensure!(received["message_id"] == sent["message_id"], "received {received}, sent {sent}");
    ensure!((&received["tag"], &received["keys"]) == (&json!("red"), &json!("k1")), "{received}");
    ensure!(received["properties"]["size"] == "7" && received["attempt"] == 1, "{received}");
    if ctx.client.is_remoting() {
        let (_, queue) = split_queue(&received["queue"]).context("no queue")?;
        ensure!(sent["status"] == "SEND_OK", "{sent}");
        ensure!(
            queue.parse().ok() == sent["queue_id"].as_u64(),
            "received {received}, sent {sent}"
        );
    }
    ctx.wait_for_stored(&topic, expected.len()).await?;
    // The shutdown of the Rust client fails unless the name server accepts its termination
    // notification.
    if ctx.client == Client::Rust {
        driver.request("stop", &producer, json!({})).await?;
    }
    Ok(())
}

/// Checks that the body, tag, keys and properties of a message arrive unchanged.
pub async fn message_fields_arrive_unchanged(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(8).await?;
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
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
    let kind = json!({ "kind": ctx.simple_or_push() });
    driver.consumer(&consumer, &ctx.name("group"), &topic, kind).await?;
    let mut received = driver.wait_for_events(&consumer, 1).await?.swap_remove(0);
    if ctx.client.is_remoting() {
        // Remoting clients also expose the system properties, whose names are in upper case.
        let properties = received["properties"].as_object_mut().context("no properties")?;
        properties.retain(|name, _| name.contains(char::is_lowercase));
    }
    ensure!((&received["body"], &received["topic"]) == (&json!(body), &json!(topic)), "{received}");
    ensure!(received["message_id"] == receipt["message_id"], "received {received}, sent {receipt}");
    ensure!(
        (&received["tag"], &received["properties"]) == (&sent["tag"], &sent["properties"]),
        "{received}"
    );
    let mut keys: Vec<&str> = received["keys"].as_str().unwrap_or_default().split(' ').collect();
    keys.sort_unstable();
    ensure!(keys == ["key-1", "key-2"], "{received}");
    ensure!(received["born_host"].as_str().is_some_and(|host| !host.is_empty()), "{received}");
    ensure!(received["corrupted"] != true, "checksum mismatch: {received}");
    Ok(())
}

/// Returns the due time of a delay, as Unix time in milliseconds, and the send options that request
/// it. An absolute due time is rounded up to a whole second, because some clients require that.
fn delay_options(ctx: &TestContext<'_>, seconds: u64) -> (u64, Value) {
    // The first two delay levels are 1 s and 5 s.
    if ctx.client.is_remoting() && [1, 5].contains(&seconds) {
        let level = if seconds == 1 { 1 } else { 2 };
        return (now_ms() + 1_000 * seconds, json!({ "delay_level": level }));
    }
    let due_ms = (now_ms().div_ceil(1_000) + seconds) * 1_000;
    (due_ms, json!({ "deliver_at_ms": due_ms }))
}

pub async fn delayed_messages_are_delivered_when_due(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic_with_types("topic", &[MessageType::Delay]).await?;
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    driver.consumer(&consumer, &ctx.name("group"), &topic, json!({})).await?;
    driver.producer(&producer, &topic, json!({})).await?;
    let mut due_ms = BTreeMap::new();
    let mut delays = vec![("in 5 s", 5), ("in 1 s", 1)];
    if ctx.client == Client::RemotingJava {
        delays.push(("in 3 s, which is no level", 3));
    }
    for (body, seconds) in delays {
        let (at_ms, options) = delay_options(ctx, seconds);
        due_ms.insert(body, at_ms);
        driver.send(&producer, &topic, &[body], options).await?;
    }
    if !ctx.client.is_remoting() {
        let at_ms = now_ms() / 1_000 * 1_000;
        let past = json!({ "deliver_at_ms": at_ms - 60_000 });
        driver.send(&producer, &topic, &["a minute ago"], past).await?;
        due_ms.insert("a minute ago", at_ms);
    }
    let expected: Vec<_> = due_ms.keys().copied().collect();
    let events = driver.wait_for_events(&consumer, expected.len()).await?;
    ensure!(sorted_bodies(&events) == expected, "{events:?}");
    for event in &events {
        let at_ms = event["at_ms"].as_u64().context("the event has no time")?;
        let due_ms = due_ms[event["body"].as_str().context("no body")?];
        ensure!(at_ms >= due_ms, "{event} was due at {due_ms}");
        report_measurement("delayed_message_lateness_ms", (at_ms - due_ms).into());
    }
    Ok(())
}

pub async fn delayed_messages_can_be_recalled(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic_with_types("topic", &[MessageType::Delay]).await?;
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    driver.producer(&producer, &topic, json!({})).await?;
    let recalled = driver.send(&producer, &topic, &["recalled"], delay_options(ctx, 8).1).await?;
    let kept = driver.send(&producer, &topic, &["kept"], delay_options(ctx, 10).1).await?;
    let recall = async |sent: &Value| {
        let handle = json!({ "topic": topic, "handle": sent["recall_handle"] });
        driver.request("recall", &producer, handle).await
    };
    // A recall is idempotent, so a client can retry it after a lost response.
    for _ in 0..2 {
        let response = recall(&recalled).await?;
        ensure!(
            response["message_id"] == recalled["message_id"],
            "recalled {response} instead of {recalled}"
        );
    }
    driver.consumer(&consumer, &ctx.name("group"), &topic, json!({})).await?;
    // The recalled message was due earlier, so it would have arrived first.
    let events = driver.wait_for_events(&consumer, 1).await?;
    ensure!(bodies_in_order(&events) == ["kept"], "{events:?}");
    ensure!(recall(&kept).await.is_err(), "a delivered message was recalled");
    Ok(())
}

/// Checks that a transaction commits or rolls back as its producer decides, either directly or in a
/// transaction check.
pub async fn transactions_commit_or_roll_back_as_requested(
    ctx: &TestContext<'_>,
) -> anyhow::Result<()> {
    let types = [MessageType::Transaction];
    let driver = ctx.driver;
    let topic = ctx.topic_with_types("topic", &types).await?;
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    driver.consumer(&consumer, &ctx.name("group"), &topic, json!({})).await?;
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
        let options = json!({ "how": "transaction", "decisions": decisions });
        driver.send(&producer, &topic, &[body], options).await?;
    }
    let events = driver.wait_for_events(&consumer, 3).await?;
    ensure!(sorted_bodies(&events) == ["at once", "when asked", "when asked again"], "{events:?}");
    // The last three transactions need four checks. The first two were sent earlier, so a wrong
    // check of either would have arrived by the time of the fourth check.
    let checks = driver.wait_for_events(&producer, 4).await?;
    let check_count = |body: &str| checks.iter().filter(|event| event["body"] == body).count();
    ensure!(
        check_count("at once") + check_count("never") == 0,
        "a resolved transaction was checked: {checks:?}"
    );
    ensure!(
        check_count("never, when asked") > 0 && check_count("when asked again") > 1,
        "{checks:?}"
    );
    Ok(())
}

/// Checks request-reply messaging: the consumer's reply reaches the producer.
pub async fn request_reply_reaches_the_producer(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(3).await?;
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    let replies = json!({ "replies": true });
    driver.consumer(&consumer, &ctx.name("group"), &topic, replies).await?;
    // A new producer is connected only to the broker that stores its request, and the consumer
    // sends each reply to the next queue of the reply topic.
    for number in 0..2 * ctx.cluster.broker_group_count() {
        let producer = format!("{producer}-{number}");
        let request = json!({ "how": "request" });
        driver.producer(&producer, &topic, json!({})).await?;
        let response = driver.send(&producer, &topic, &["question"], request).await;
        let response = response.with_context(|| format!("{:?}", driver.events(&consumer)))?;
        ensure!(response["reply"] == "answer to question", "{response}");
    }
    Ok(())
}

/// One scenario covers both kinds of trace. The trace producers of a Java process share a client
/// instance, so one that starts while another shuts down can be left with a stopped instance.
pub async fn producers_and_consumers_write_traces(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let topic = ctx.topic(3).await?;
    let consumer = ctx.name("consumer");
    wait_for_trace(ctx, "traced", &topic, json!({ "trace": true })).await?;
    ctx.driver.consumer(&consumer, &ctx.name("group"), &topic, json!({ "trace": true })).await?;
    wait_for_trace(ctx, "untraced", &topic, json!({})).await
}

/// Sends messages with a producer that has these `options`, until one of the messages has a trace.
async fn wait_for_trace(
    ctx: &TestContext<'_>,
    producer: &str,
    topic: &str,
    options: serde_json::Value,
) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let producer = ctx.name(producer);
    driver.producer(&producer, topic, options).await?;
    let mut sent = Vec::new();
    eventually("a trace", EVENT_TIMEOUT, async || {
        // Send in every round, because the client drops a trace that it cannot send in time.
        let response = driver.send(&producer, topic, &["traced"], json!({})).await?;
        sent.push(response["message_id"].as_str().context("no message id")?.to_owned());
        // The keys of a trace message include the IDs of the messages that it traces.
        let traces = ctx.cluster.messages(names::TRACE_TOPIC).await?;
        let mut keys =
            traces.into_iter().filter_map(|item| item.system_properties).flat_map(|item| item.keys);
        ensure!(
            keys.any(|key| sent.contains(&key)),
            "none of the {} messages has a trace",
            sent.len()
        );
        Ok(())
    })
    .await
}

pub async fn messages_are_sent_and_received_over_tls(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(3).await?;
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    // The Java client loads many classes during its first handshake, which counts against the
    // request timeout.
    let tls = json!({ "tls": true, "timeout_ms": 30_000 });
    driver.producer(&producer, &topic, tls.clone()).await?;
    // The body exceeds one TLS record, even when it is compressed.
    let body: String = (0..20_000).map(|number| format!("{number} ")).collect();
    // The Java client's background route refresh holds a lock during that handshake. A send waits
    // only 3 s for the lock and then reports a missing route, without having sent the message.
    let send = async || match driver.send(&producer, &topic, &[&body], json!({})).await {
        Err(error) if format!("{error:#}").contains("No route info") => Err(error),
        result => Ok(result),
    };
    eventually("the topic's route", EVENT_TIMEOUT, send).await??;
    driver.consumer(&consumer, &ctx.name("group"), &topic, tls).await?;
    let events = driver.wait_for_events(&consumer, 1).await?;
    ensure!(sorted_bodies(&events) == [body.as_str()], "the received body differs");
    Ok(())
}

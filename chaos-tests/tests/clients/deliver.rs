//! Consumer scenarios: filters, redelivery, dead letters, load sharing, priorities and namespaces.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt};
use raftmq_chaos_tests::driver::{Client, EVENT_TIMEOUT, bodies_in_order, sorted_bodies};
use raftmq_proto::raftmq::{Backoff, CreateGroupRequest, GroupSettings};
use raftmq_proto::v2::{Code, MessageType};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::reject::ensure_rejected;
use crate::{TestContext, merged_events, receive};

/// The invisible duration of a receive: the broker's minimum of 10 s, plus time for a busy machine
/// to acknowledge.
const INVISIBLE_DURATION: Duration = Duration::from_secs(15);
const SHORT_INVISIBLE_DURATION: Duration = Duration::from_secs(10);

/// Checks that tag filters and SQL filters select the right messages.
pub async fn tag_and_sql_filters_select_messages(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    // With one queue, a wrongly delivered message would arrive before the expected ones.
    let driver = ctx.driver;
    let topic = ctx.topic(1).await?;
    let producer = ctx.name("producer");
    driver.producer(&producer, &topic, json!({})).await?;
    let messages = [
        ("no a", "blue", json!({ "b": "x" })),
        ("no b", "blue", json!({ "a": "6" })),
        ("five", "red", json!({ "a": "5", "b": "x" })),
        ("no number", "blue", json!({ "a": "many", "b": "x" })),
        ("other b", "green", json!({ "a": "6", "b": "y" })),
        ("six", "green", json!({ "a": "6", "b": "x" })),
        ("ten", "red", json!({ "a": "10", "b": "x" })),
    ];
    for (body, tag, properties) in messages {
        let options = json!({ "tag": tag, "properties": properties });
        driver.send(&producer, &topic, &[body], options).await?;
    }
    let cases = [
        ("tags", "red || green", vec!["five", "other b", "six", "ten"]),
        ("condition", "a > 5 AND b = 'x'", vec!["six", "ten"]),
        ("condition", "a > 5 AND TAGS IN ('green', 'blue')", vec!["no b", "other b", "six"]),
    ];
    let kinds: &[&str] =
        if ctx.client.is_remoting() { &["push"] } else { ctx.client.consumer_kinds() };
    for kind in kinds {
        for (number, (filter_kind, filter, expected)) in cases.iter().enumerate() {
            let consumer = ctx.name(&format!("{kind}-{number}"));
            let filtered = json!({ "kind": kind, (*filter_kind): filter });
            driver.consumer(&consumer, &format!("{consumer}-group"), &topic, filtered).await?;
            let events = driver.wait_for_events(&consumer, expected.len()).await?;
            ensure!(sorted_bodies(&events) == *expected, "{kind}, {filter}: {events:?}");
        }
    }
    Ok(())
}

/// Checks that a push consumer retries failed messages with backoff, and dead-letters them after
/// the last attempt.
pub async fn failed_messages_are_retried_then_dead_lettered(
    ctx: &TestContext<'_>,
) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(3).await?;
    let group = ctx.name("group");
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    // Remoting consumers take their retry count from the client option `retries_max` below, not
    // from the group's settings.
    let mut backoff_ms = vec![0];
    if !ctx.client.is_remoting() {
        backoff_ms = vec![1_000, 2_000];
        let backoff = Some(Backoff { delays_ms: backoff_ms.clone(), ..Default::default() });
        let settings = CreateGroupRequest {
            settings: Some(GroupSettings { max_attempts: Some(3), backoff, ..Default::default() }),
            ..Default::default()
        };
        ctx.group("group", settings).await?;
    }
    let failing = json!({ "failures": { "once": 1, "always": 99 }, "retries_max": 1 });
    driver.consumer(&consumer, &group, &topic, failing).await?;
    driver.producer(&producer, &topic, json!({})).await?;
    for body in ["once", "always"] {
        driver.send(&producer, &topic, &[body], json!({ "tag": "t" })).await?;
    }
    let events = driver.wait_for_events(&consumer, 3 + backoff_ms.len()).await?;
    for (body, retries) in [("once", 1), ("always", backoff_ms.len())] {
        let attempts: Vec<&Value> = events.iter().filter(|event| event["body"] == body).collect();
        ensure!(attempts.len() == 1 + retries, "{events:?}");
        for (number, event) in (1..).zip(&attempts) {
            // To the application, a retry looks like the original message.
            ensure!((&event["topic"], &event["tag"]) == (&json!(topic), &json!("t")), "{event}");
            ensure!(event["attempt"] == number, "expected attempt {number}: {event}");
        }
        // The Node.js client does not support a customized backoff, and retries immediately.
        for (pair, delay_ms) in attempts.windows(2).zip(&backoff_ms) {
            let at_ms = |event: &Value| event["at_ms"].as_u64().context("the event has no time");
            let gap_ms = at_ms(pair[1])?.saturating_sub(at_ms(pair[0])?);
            let is_early = gap_ms < *delay_ms && ctx.client != Client::Node;
            ensure!(!is_early, "{} was redelivered after only {gap_ms} ms", pair[1]);
        }
    }
    ctx.wait_for_dead_letter(&group, &topic, "always").await
}

/// Checks that an unacknowledged message is redelivered after its invisible duration, and
/// dead-lettered after the last attempt.
pub async fn unacked_messages_are_redelivered_then_dead_lettered(
    ctx: &TestContext<'_>,
) -> anyhow::Result<()> {
    const COUNT: usize = 20;
    let driver = ctx.driver;
    let topic = ctx.topic(8).await?;
    let consumer = ctx.name("consumer");
    let settings = CreateGroupRequest {
        settings: Some(GroupSettings { max_attempts: Some(2), ..Default::default() }),
        ..Default::default()
    };
    let group = ctx.group("group", settings).await?;
    driver.consumer(&consumer, &group, &topic, json!({ "kind": "simple" })).await?;
    let sent: Vec<String> = (0..COUNT).map(|number| number.to_string()).collect();
    ctx.send_each(&topic, &sent).await?;
    let started = Instant::now();
    let mut first = receive(driver, &consumer, COUNT, INVISIBLE_DURATION).await?;
    // Leave only the last message unacknowledged. Its invisible duration ends last, so a wrong
    // redelivery of an acknowledged message would arrive before it.
    let unacked = first.pop().context("no message was received")?;
    for message in &first {
        driver.request("ack", &consumer, json!({ "handle": message["handle"] })).await?;
    }
    let redelivered = receive(driver, &consumer, 1, INVISIBLE_DURATION).await?;
    let elapsed = started.elapsed();
    ensure!(
        redelivered[0]["message_id"] == unacked["message_id"],
        "received {redelivered:?} instead of {unacked}"
    );
    ensure!(
        (&unacked["attempt"], &redelivered[0]["attempt"]) == (&json!(1), &json!(2)),
        "{redelivered:?}"
    );
    ensure!(elapsed >= INVISIBLE_DURATION, "the message was redelivered after only {elapsed:?}");
    ctx.wait_for_dead_letter(&group, &topic, unacked["body"].as_str().unwrap_or_default()).await?;
    ctx.wait_until_consumed(&group).await
}

pub async fn the_invisible_time_can_be_changed(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(8).await?;
    let consumer = ctx.name("consumer");
    driver.consumer(&consumer, &ctx.name("group"), &topic, json!({ "kind": "simple" })).await?;
    ctx.send_each(&topic, &["a"]).await?;
    let first = receive(driver, &consumer, 1, EVENT_TIMEOUT).await?;
    let old = first[0]["handle"].clone();
    let change = async |handle: &Value| {
        let options = json!({ "handle": handle, "invisible_ms": SHORT_INVISIBLE_DURATION.as_millis() as u64 });
        anyhow::Ok(driver.request("change_invisible", &consumer, options).await?["handle"].take())
    };
    let changed = Instant::now();
    let new = change(&old).await?;
    ensure!(new != old, "the receipt handle did not change");
    // The change is idempotent, so a client can retry it after a lost response.
    ensure!(change(&old).await? == new, "a retried change returned a different handle");
    // The Go client ignores the response to an acknowledgement, so it cannot report a rejection.
    if ctx.client != Client::Go {
        let stale = driver.request("ack", &consumer, json!({ "handle": old })).await;
        ensure_rejected(stale, Code::InvalidReceiptHandle, &[])?;
    }
    let redelivered = receive(driver, &consumer, 1, INVISIBLE_DURATION).await?;
    let elapsed = changed.elapsed();
    ensure!(
        redelivered[0]["attempt"] == 2
            && (SHORT_INVISIBLE_DURATION..EVENT_TIMEOUT).contains(&elapsed),
        "{elapsed:?}: {redelivered:?}"
    );
    ensure_rejected(change(&old).await, Code::InvalidReceiptHandle, &[])?;
    driver.request("ack", &consumer, json!({ "handle": redelivered[0]["handle"] })).await.map(drop)
}

/// Checks that every consumer group receives all messages, and that the members of a group share
/// them.
pub async fn each_group_gets_all_messages_and_members_split_them(
    ctx: &TestContext<'_>,
) -> anyhow::Result<()> {
    const COUNT: usize = 60;
    let driver = ctx.driver;
    let topic = ctx.topic(8).await?;
    let group = ctx.name("group");
    let one = ctx.name("one");
    let two = ctx.name("two");
    for consumer in [&one, &two] {
        driver.consumer(consumer, &group, &topic, json!({ "kind": "simple" })).await?;
    }
    let sent: Vec<String> = (0..COUNT).map(|number| format!("{number:02}")).collect();
    ctx.send_each(&topic, &sent).await?;
    let member = async |consumer: &str| {
        while merged_events(driver, &[&one, &two]).len() < COUNT {
            // Use small batches, so that neither member can receive everything at once.
            driver.receive_and_ack(consumer, 2).await?;
        }
        anyhow::Ok(driver.events(consumer).len())
    };
    let shares = tokio::try_join!(member(&one), member(&two))?;
    ensure!(sorted_bodies(&merged_events(driver, &[&one, &two])) == sent, "{shares:?}");
    ensure!(shares.0 > 0 && shares.1 > 0, "one member received everything: {shares:?}");
    let other = ctx.name("other");
    let group = ctx.name("other-group");
    driver.consumer(&other, &group, &topic, json!({})).await?;
    let events = driver.wait_for_events(&other, COUNT).await?;
    ensure!(sorted_bodies(&events) == sent, "{events:?}");
    Ok(())
}

/// Checks that 2,000 concurrently sent messages are each delivered exactly once.
pub async fn bulk_messages_are_delivered_exactly_once(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    const COUNT: usize = 2000;
    const MAX_INFLIGHT_SENDS: usize = 64;
    /// Runs this scenario for one client at a time. On two slow cores, concurrent runs exceed the
    /// clients' timeouts.
    static EXCLUSIVE: Mutex<()> = Mutex::const_new(());
    let _guard = EXCLUSIVE.lock().await;
    let driver = ctx.driver;
    let topic = ctx.topic(8).await?;
    let group = ctx.name("group");
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    driver.consumer(&consumer, &group, &topic, json!({})).await?;
    driver.producer(&producer, &topic, json!({ "timeout_ms": 10_000 })).await?;
    // Send the first message alone: the Go remoting client can fail sends that start while it
    // caches its first route.
    driver.send(&producer, &topic, &["first"], json!({})).await?;
    // Remoting clients retry only synchronous sends when a busy broker rejects them. These sends
    // still run concurrently, because the process that wraps the client uses one thread for each.
    let send_mode = if ctx.client.is_remoting() { "sync" } else { "async" };
    let begin = Instant::now();
    let sends = futures::stream::iter(1..COUNT).map(async |number| {
        let body = format!("{number:0>256}");
        driver.send(&producer, &topic, &[&body], json!({ "how": send_mode })).await.map(drop)
    });
    sends.buffer_unordered(MAX_INFLIGHT_SENDS).try_collect::<()>().await?;
    let sent = begin.elapsed();
    driver.wait_for_events(&consumer, COUNT).await?;
    println!("sent in {sent:?}, received after {:?}", begin.elapsed());
    ctx.wait_until_consumed(&group).await?;
    let events = driver.events(&consumer);
    let mut distinct = sorted_bodies(&events);
    distinct.dedup();
    ensure!(
        (events.len(), distinct.len()) == (COUNT, COUNT),
        "{} distinct messages in {} deliveries",
        distinct.len(),
        events.len()
    );
    Ok(())
}

pub async fn higher_priorities_are_delivered_first(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    const COUNT: usize = 12;
    let types = [MessageType::Priority];
    let driver = ctx.driver;
    let topic = ctx.topic_with_types("topic", &types).await?;
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    driver.producer(&producer, &topic, json!({})).await?;
    for number in 0..COUNT {
        // Avoid priority 0, which the Node.js client treats as unset.
        let priority = 1 + number % 3;
        let options = json!({ "priority": priority });
        driver.send(&producer, &topic, &[&priority.to_string()], options).await?;
    }
    driver.consumer(&consumer, &ctx.name("group"), &topic, json!({ "kind": "simple" })).await?;
    while driver.events(&consumer).len() < COUNT {
        // Each batch is smaller than the 4 messages of one priority, so the order must also hold
        // across batches.
        driver.receive_and_ack(&consumer, 3).await?;
    }
    let events = driver.events(&consumer);
    let received = bodies_in_order(&events);
    ensure!(received.is_sorted_by(|one, next| one >= next), "{received:?}");
    for event in &events {
        // The Go client does not expose the priority.
        let priority = &event["priority"];
        ensure!(
            priority.is_null() || event["body"].as_str() == Some(&priority.to_string()),
            "{event}"
        );
    }
    Ok(())
}

/// Checks that clients in two namespaces are isolated, although they use the same topic and group
/// names.
pub async fn namespaces_are_isolated(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    const NAMESPACES: [&str; 2] = ["prod", "staging"];
    let driver = ctx.driver;
    let topic = ctx.name("topic");
    let group = ctx.name("group");
    ctx.cluster
        .create_topics_and_groups(&NAMESPACES.map(|namespace| format!("{namespace}%{topic}")), &[])
        .await?;
    for namespace in NAMESPACES {
        let producer = ctx.name(&format!("{namespace}-producer"));
        driver.producer(&producer, &topic, json!({ "namespace": namespace })).await?;
        driver.send(&producer, &topic, &[namespace], json!({})).await?;
    }
    for namespace in NAMESPACES {
        let consumer = ctx.name(&format!("{namespace}-consumer"));
        driver.consumer(&consumer, &group, &topic, json!({ "namespace": namespace })).await?;
        driver.wait_for_events(&consumer, 1).await?;
        ctx.wait_until_consumed(&format!("{namespace}%{group}")).await?;
        let events = driver.events(&consumer);
        ensure!(sorted_bodies(&events) == [namespace], "{namespace} received {events:?}");
    }
    Ok(())
}

//! Consumer scenarios: filters, redelivery, dead letters, load sharing, priorities and namespaces.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt};
use raftmq_chaos_tests::driver::{Client, EVENT_LIMIT, bodies, in_turn};
use raftmq_proto::raftmq::{Backoff, CreateGroupRequest};
use raftmq_proto::v2::{Code, MessageType};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::refuse::ensure_refused;
use crate::{Stage, merged, receive};

/// The invisible duration of a receive: the 10 s that brokers must accept, plus time for a busy
/// machine to acknowledge.
const INVISIBLE: Duration = Duration::from_secs(15);
const SOON: Duration = Duration::from_secs(10);

/// Checks that tag filters and SQL filters select the right messages.
pub async fn tags_and_conditions_select(stage: &Stage<'_>) -> anyhow::Result<()> {
    // With one queue, a wrongly delivered message would arrive before the expected ones.
    let (driver, topic, producer) = (stage.driver, stage.topic(1).await?, stage.name("producer"));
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
        let how = json!({ "tag": tag, "properties": properties });
        driver.send(&producer, &topic, &[body], how).await?;
    }
    let cases = [
        ("tags", "red || green", vec!["five", "other b", "six", "ten"]),
        ("condition", "a > 5 AND b = 'x'", vec!["six", "ten"]),
        ("condition", "a > 5 AND TAGS IN ('green', 'blue')", vec!["no b", "other b", "six"]),
    ];
    let kinds: &[&str] =
        if stage.client.is_classic() { &["push"] } else { stage.client.consumers() };
    for kind in kinds {
        for (number, (how, filter, expected)) in cases.iter().enumerate() {
            let consumer = stage.name(&format!("{kind}-{number}"));
            let filtered = json!({ "kind": kind, (*how): filter });
            driver.consumer(&consumer, &format!("{consumer}-group"), &topic, filtered).await?;
            let events = driver.until_events(&consumer, expected.len()).await?;
            ensure!(bodies(&events) == *expected, "{kind}, {filter}: {events:?}");
        }
    }
    Ok(())
}

/// Checks that a push consumer retries failed messages with backoff, and dead-letters them after
/// the last attempt.
pub async fn failed_messages_come_again_and_end_as_dead_letters(
    stage: &Stage<'_>,
) -> anyhow::Result<()> {
    let (driver, topic, group) = (stage.driver, stage.topic(3).await?, stage.name("group"));
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    // Remoting consumers configure their retry count on the client.
    let mut backoff_ms = vec![0];
    if !stage.client.is_classic() {
        backoff_ms = vec![1_000, 2_000];
        let backoff = Some(Backoff { delays_ms: backoff_ms.clone(), ..Default::default() });
        let three = CreateGroupRequest { max_attempts: 3, backoff, ..Default::default() };
        stage.group("group", three).await?;
    }
    let failing = json!({ "failures": { "once": 1, "always": 99 }, "retries_max": 1 });
    driver.consumer(&consumer, &group, &topic, failing).await?;
    driver.producer(&producer, &topic, json!({})).await?;
    for body in ["once", "always"] {
        driver.send(&producer, &topic, &[body], json!({ "tag": "t" })).await?;
    }
    let events = driver.until_events(&consumer, 3 + backoff_ms.len()).await?;
    for (body, retries) in [("once", 1), ("always", backoff_ms.len())] {
        let own: Vec<&Value> = events.iter().filter(|event| event["body"] == body).collect();
        ensure!(own.len() == 1 + retries, "{events:?}");
        for (number, event) in (1..).zip(&own) {
            // To the application, a retry looks like the original message.
            ensure!((&event["topic"], &event["tag"]) == (&json!(topic), &json!("t")), "{event}");
            ensure!(event["attempt"] == number, "expected attempt {number}: {event}");
        }
        // The Node.js client does not support a customized backoff, and retries immediately.
        for (pair, delay_ms) in own.windows(2).zip(&backoff_ms) {
            let at_ms = |event: &Value| event["at_ms"].as_u64().context("the event has no time");
            let gap_ms = at_ms(pair[1])?.saturating_sub(at_ms(pair[0])?);
            let is_early = gap_ms < *delay_ms && stage.client != Client::Node;
            ensure!(!is_early, "{} was redelivered after only {gap_ms} ms", pair[1]);
        }
    }
    stage.until_dead(&group, &topic, "always").await
}

/// Checks that an unacknowledged message is redelivered after its invisible duration, and
/// dead-lettered after the last attempt.
pub async fn what_is_not_acknowledged_comes_again_and_ends_as_dead_letter(
    stage: &Stage<'_>,
) -> anyhow::Result<()> {
    const COUNT: usize = 20;
    let (driver, topic, consumer) = (stage.driver, stage.topic(8).await?, stage.name("consumer"));
    let two = CreateGroupRequest { max_attempts: 2, ..Default::default() };
    let group = stage.group("group", two).await?;
    driver.consumer(&consumer, &group, &topic, json!({ "kind": "simple" })).await?;
    let sent: Vec<String> = (0..COUNT).map(|number| number.to_string()).collect();
    stage.send_each(&topic, &sent).await?;
    let asked = Instant::now();
    let mut first = receive(driver, &consumer, COUNT, INVISIBLE).await?;
    // Leave the last message unacknowledged, so that any wrong redelivery would arrive before it.
    let left = first.pop().context("no message was received")?;
    for message in &first {
        driver.ask("ack", &consumer, json!({ "handle": message["handle"] })).await?;
    }
    let again = receive(driver, &consumer, 1, INVISIBLE).await?;
    let after = asked.elapsed();
    ensure!(again[0]["message_id"] == left["message_id"], "received {again:?} instead of {left}");
    ensure!((&left["attempt"], &again[0]["attempt"]) == (&json!(1), &json!(2)), "{again:?}");
    ensure!(after >= INVISIBLE, "the message was redelivered after only {after:?}");
    stage.until_dead(&group, &topic, left["body"].as_str().unwrap_or_default()).await?;
    stage.until_consumed(&group).await
}

pub async fn the_invisible_time_can_be_changed(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic, consumer) = (stage.driver, stage.topic(8).await?, stage.name("consumer"));
    driver.consumer(&consumer, &stage.name("group"), &topic, json!({ "kind": "simple" })).await?;
    stage.send_each(&topic, &["a"]).await?;
    let first = receive(driver, &consumer, 1, EVENT_LIMIT).await?;
    let old = first[0]["handle"].clone();
    let change = async |handle: &Value| {
        let how = json!({ "handle": handle, "invisible_ms": SOON.as_millis() as u64 });
        anyhow::Ok(driver.ask("change_invisible", &consumer, how).await?["handle"].take())
    };
    let changed = Instant::now();
    let new = change(&old).await?;
    ensure!(new != old, "the receipt handle did not change");
    // The change is idempotent, so a client can retry it after a lost response.
    ensure!(change(&old).await? == new, "a retried change returned a different handle");
    // The Go client ignores the response to an acknowledgement.
    if stage.client != Client::Go {
        let stale = driver.ask("ack", &consumer, json!({ "handle": old })).await;
        ensure_refused(stale, Code::InvalidReceiptHandle, &[])?;
    }
    let again = receive(driver, &consumer, 1, INVISIBLE).await?;
    let after = changed.elapsed();
    ensure!(
        again[0]["attempt"] == 2 && (SOON..EVENT_LIMIT).contains(&after),
        "{after:?}: {again:?}"
    );
    ensure_refused(change(&old).await, Code::InvalidReceiptHandle, &[])?;
    driver.ask("ack", &consumer, json!({ "handle": again[0]["handle"] })).await.map(drop)
}

/// Checks that every consumer group receives all messages, and that the members of a group share
/// them.
pub async fn groups_get_everything_and_members_share_it(stage: &Stage<'_>) -> anyhow::Result<()> {
    const COUNT: usize = 60;
    let (driver, topic, group) = (stage.driver, stage.topic(8).await?, stage.name("group"));
    let (one, two) = (stage.name("one"), stage.name("two"));
    for consumer in [&one, &two] {
        driver.consumer(consumer, &group, &topic, json!({ "kind": "simple" })).await?;
    }
    let sent: Vec<String> = (0..COUNT).map(|number| format!("{number:02}")).collect();
    stage.send_each(&topic, &sent).await?;
    let member = async |consumer: &str| {
        while merged(driver, &[&one, &two]).len() < COUNT {
            // Use small batches, so that neither member can receive everything at once.
            driver.take(consumer, 2).await?;
        }
        anyhow::Ok(driver.events(consumer).len())
    };
    let shares = tokio::try_join!(member(&one), member(&two))?;
    ensure!(bodies(&merged(driver, &[&one, &two])) == sent, "{shares:?}");
    ensure!(shares.0 > 0 && shares.1 > 0, "one member received everything: {shares:?}");
    let (other, group) = (stage.name("other"), stage.name("other-group"));
    driver.consumer(&other, &group, &topic, json!({})).await?;
    let events = driver.until_events(&other, COUNT).await?;
    ensure!(bodies(&events) == sent, "{events:?}");
    Ok(())
}

/// Checks that 2,000 concurrently sent messages are each delivered exactly once.
pub async fn thousands_of_messages_come_once(stage: &Stage<'_>) -> anyhow::Result<()> {
    const COUNT: usize = 2000;
    const UNDER_WAY: usize = 64;
    /// Runs this scenario for one client at a time. On two slow cores, concurrent runs exceed the
    /// clients' timeouts.
    static TURN: Mutex<()> = Mutex::const_new(());
    let _turn = TURN.lock().await;
    let (driver, topic, group) = (stage.driver, stage.topic(8).await?, stage.name("group"));
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    driver.consumer(&consumer, &group, &topic, json!({})).await?;
    driver.producer(&producer, &topic, json!({ "timeout_ms": 10_000 })).await?;
    // Send the first message alone: the Go remoting client can fail sends that start while it
    // caches its first route.
    driver.send(&producer, &topic, &["first"], json!({})).await?;
    // Remoting clients retry only synchronous sends when a busy broker rejects them. Their drivers
    // use one thread per send.
    let how = if stage.client.is_classic() { "sync" } else { "async" };
    let begin = Instant::now();
    let sends = futures::stream::iter(1..COUNT).map(async |number| {
        let body = format!("{number:0>256}");
        driver.send(&producer, &topic, &[&body], json!({ "how": how })).await.map(drop)
    });
    sends.buffer_unordered(UNDER_WAY).try_collect::<()>().await?;
    let sent = begin.elapsed();
    driver.until_events(&consumer, COUNT).await?;
    println!("sent in {sent:?}, received after {:?}", begin.elapsed());
    stage.until_consumed(&group).await?;
    let events = driver.events(&consumer);
    let mut different = bodies(&events);
    different.dedup();
    ensure!(
        (events.len(), different.len()) == (COUNT, COUNT),
        "{} distinct messages in {} deliveries",
        different.len(),
        events.len()
    );
    Ok(())
}

pub async fn higher_priorities_come_first(stage: &Stage<'_>) -> anyhow::Result<()> {
    const COUNT: usize = 12;
    let types = [MessageType::Priority];
    let (driver, topic) = (stage.driver, stage.topic_of("topic", &types).await?);
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    driver.producer(&producer, &topic, json!({})).await?;
    for number in 0..COUNT {
        // Avoid priority 0, which the Node.js client treats as unset.
        let priority = 1 + number % 3;
        let how = json!({ "priority": priority });
        driver.send(&producer, &topic, &[&priority.to_string()], how).await?;
    }
    driver.consumer(&consumer, &stage.name("group"), &topic, json!({ "kind": "simple" })).await?;
    while driver.events(&consumer).len() < COUNT {
        // Receive fewer messages per batch than there are of each priority.
        driver.take(&consumer, 3).await?;
    }
    let events = driver.events(&consumer);
    let came = in_turn(&events);
    ensure!(came.is_sorted_by(|one, next| one >= next), "{came:?}");
    for event in &events {
        // The Go client does not expose the priority.
        let told = &event["priority"];
        ensure!(told.is_null() || event["body"].as_str() == Some(&told.to_string()), "{event}");
    }
    Ok(())
}

/// Checks that clients in two namespaces are isolated, although they use the same topic and group
/// names.
pub async fn namespaces_are_kept_apart(stage: &Stage<'_>) -> anyhow::Result<()> {
    const NAMESPACES: [&str; 2] = ["prod", "staging"];
    let (driver, topic, group) = (stage.driver, stage.name("topic"), stage.name("group"));
    stage.cluster.create(&NAMESPACES.map(|it| format!("{it}%{topic}")), &[]).await?;
    for namespace in NAMESPACES {
        let producer = stage.name(&format!("{namespace}-producer"));
        driver.producer(&producer, &topic, json!({ "namespace": namespace })).await?;
        driver.send(&producer, &topic, &[namespace], json!({})).await?;
    }
    for namespace in NAMESPACES {
        let consumer = stage.name(&format!("{namespace}-consumer"));
        driver.consumer(&consumer, &group, &topic, json!({ "namespace": namespace })).await?;
        driver.until_events(&consumer, 1).await?;
        stage.until_consumed(&format!("{namespace}%{group}")).await?;
        let events = driver.events(&consumer);
        ensure!(bodies(&events) == [namespace], "{namespace} received {events:?}");
    }
    Ok(())
}

//! Scenarios for the consumer modes of remoting clients: broadcast, pull, queue assignment, pop and
//! start positions.

use std::time::Duration;

use anyhow::ensure;
use raftmq_chaos_tests::driver::{EVENT_TIMEOUT, sorted_bodies};
use raftmq_test_cluster::eventually;
use raftmq_workload::now_ms;
use serde_json::json;

use crate::TestContext;

/// The maximum skew between the timestamps in the brokers' log and the test's clock.
const CLOCK_SKEW_MAX_MS: u64 = 500;

pub async fn broadcasting_reaches_every_member(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(3).await?;
    let group = ctx.name("group");
    let consumers = [ctx.name("one"), ctx.name("other")];
    for consumer in &consumers {
        driver.consumer(consumer, &group, &topic, json!({ "kind": "broadcast" })).await?;
    }
    let sent = ["a", "b", "c", "d"];
    ctx.send_each(&topic, &sent).await?;
    for consumer in &consumers {
        let events = driver.wait_for_events(consumer, sent.len()).await?;
        ensure!(sorted_bodies(&events) == sent, "{consumer}: {events:?}");
    }
    Ok(())
}

/// Checks that a lite pull consumer polls messages and commits its offsets.
pub async fn lite_pull_consumer_polls_and_commits(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(3).await?;
    let group = ctx.name("group");
    let producer = ctx.name("producer");
    let consumers = [ctx.name("one"), ctx.name("other")];
    driver.producer(&producer, &topic, json!({})).await?;
    for (consumer, body) in consumers.iter().zip(["before", "after"]) {
        driver.send(&producer, &topic, &[body], json!({})).await?;
        driver.consumer(consumer, &group, &topic, json!({ "kind": "lite" })).await?;
        while driver.events(consumer).is_empty() {
            driver.request("poll", consumer, json!({ "wait_ms": 1_000 })).await?;
        }
        let events = driver.events(consumer);
        ensure!(
            sorted_bodies(&events) == [body],
            "a committed message was redelivered: {events:?}"
        );
        driver.request("stop", consumer, json!({})).await?;
    }
    Ok(())
}

/// Checks that consumers can read manually assigned queues, and that an `assign` consumer can seek
/// back in them.
pub async fn consumers_read_manually_assigned_queues(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(4).await?;
    let sent = ["a", "b", "c", "d", "e"];
    ctx.send_each(&topic, &sent).await?;
    for kind in ["assign", "pull"] {
        let consumer = ctx.name(kind);
        let group = format!("{consumer}-group");
        driver.consumer(&consumer, &group, &topic, json!({ "kind": kind })).await?;
        let mut expected = sent.to_vec();
        poll_until(ctx, &consumer, &expected).await?;
        if kind == "assign" {
            driver.request("rewind", &consumer, json!({})).await?;
            expected = sent.iter().flat_map(|body| [*body; 2]).collect();
            poll_until(ctx, &consumer, &expected).await?;
        }
        driver.request("stop", &consumer, json!({})).await?;
    }
    Ok(())
}

/// Polls until the consumer has received exactly the `expected` bodies.
async fn poll_until(
    ctx: &TestContext<'_>,
    consumer: &str,
    expected: &[&str],
) -> anyhow::Result<()> {
    eventually("all messages", EVENT_TIMEOUT, async || {
        ctx.driver.request("poll", consumer, json!({ "wait_ms": 500 })).await?;
        let events = ctx.driver.events(consumer);
        ensure!(sorted_bodies(&events) == expected, "{:?}", sorted_bodies(&events));
        Ok(())
    })
    .await
}

/// Checks that pop consumers (POP mode in RocketMQ) share a single queue.
pub async fn pop_consumers_share_one_queue(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    const COUNT: usize = 60;
    /// If a route change makes a client drop message 07, that message waits for the client's
    /// invisible time of 60 s, and for backoffs of up to 30 s and 60 s.
    const REDELIVERY_TIMEOUT: Duration = Duration::from_secs(180);
    let driver = ctx.driver;
    let topic = ctx.topic(1).await?;
    let group = ctx.name("group");
    let consumers = [ctx.name("one"), ctx.name("other")];
    for consumer in &consumers {
        let pop = json!({ "kind": "pop", "failures": { "07": 1 } });
        driver.consumer(consumer, &group, &topic, pop).await?;
    }
    let sent: Vec<String> = (0..COUNT).map(|number| format!("{number:02}")).collect();
    ctx.send_each(&topic, &sent).await?;
    let timeout = if crate::moves::is_enabled() { REDELIVERY_TIMEOUT } else { EVENT_TIMEOUT };
    // Each consumer fails message 07 the first time that it receives it, so 07 is redelivered once
    // or twice.
    let events = eventually("all messages", timeout, async || {
        let all: Vec<_> = consumers.iter().flat_map(|consumer| driver.events(consumer)).collect();
        let done = sent.iter().all(|body| all.iter().any(|event| event["body"] == *body))
            && all.iter().any(|event| event["body"] == "07" && event["attempt"] != 1);
        ensure!(done, "received {} of {COUNT} messages: {:?}", all.len(), sorted_bodies(&all));
        let unacked = ctx.cluster.unconsumed(&group).await?;
        ensure!(unacked == 0, "{unacked} messages are not acknowledged");
        Ok(all)
    })
    .await?;
    // A route change makes the client drop the messages that it has popped, which are then redelivered.
    if !crate::moves::is_enabled() {
        let mut retried = events.iter().filter(|event| event["attempt"] != 1);
        ensure!(events.len() - retried.clone().count() == COUNT, "{events:?}");
        ensure!(retried.all(|event| event["body"] == "07"), "{events:?}");
    }
    // A client first polls one second after it starts, so the first consumer may have received all
    // messages so far. Send more until both have received one.
    eventually("a message for each consumer", EVENT_TIMEOUT, async || {
        driver.send(&ctx.name("producer"), &topic, &["more"], json!({})).await?;
        ensure!(
            consumers.iter().all(|consumer| !driver.events(consumer).is_empty()),
            "one consumer received everything"
        );
        Ok(())
    })
    .await
}

/// Checks that a new group starts at the first offset or a timestamp, as its consumer requests, and
/// that the default position also includes the messages of a young queue.
pub async fn new_group_starts_at_the_requested_position(
    ctx: &TestContext<'_>,
) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(3).await?;
    let producer = ctx.name("producer");
    let first = ctx.name("first");
    let last = ctx.name("last");
    let timed = ctx.name("timed");
    let groups = [&first, &last, &timed].map(|consumer| format!("{consumer}-group"));
    ctx.cluster.create_topics_and_groups(&[], &groups).await?;
    driver.producer(&producer, &topic, json!({})).await?;
    driver.send(&producer, &topic, &["old"], json!({})).await?;
    for (consumer, from) in [(&first, "FIRST"), (&last, "LAST")] {
        let start = json!({ "from": from });
        driver.consumer(consumer, &format!("{consumer}-group"), &topic, start).await?;
    }
    // As in RocketMQ, a group that starts at the end still reads a young queue from its start.
    for consumer in [&first, &last] {
        let events = driver.wait_for_events(consumer, 1).await?;
        ensure!(sorted_bodies(&events) == ["old"], "{consumer}: {events:?}");
    }

    // Clients specify the start time in whole seconds.
    let from_ms = (now_ms() + CLOCK_SKEW_MAX_MS).next_multiple_of(1_000);
    eventually("the start time", EVENT_TIMEOUT, async || {
        ensure!(now_ms() >= from_ms + CLOCK_SKEW_MAX_MS, "the start time has not passed");
        Ok(())
    })
    .await?;
    // Send before the consumer starts, so that a consumer that starts at the end would miss the
    // message.
    driver.send(&producer, &topic, &["youngest"], json!({})).await?;
    let start = json!({ "from_ms": from_ms });
    driver.consumer(&timed, &format!("{timed}-group"), &topic, start).await?;
    let events = driver.wait_for_events(&timed, 1).await?;
    ensure!(sorted_bodies(&events) == ["youngest"], "{events:?}");
    Ok(())
}

//! Scenarios for the consumer modes of remoting clients: broadcast, pull, queue assignment, pop and
//! start positions.

use anyhow::ensure;
use raftmq_chaos_tests::cluster::now_ms;
use raftmq_chaos_tests::driver::{EVENT_LIMIT, bodies, in_turn};
use raftmq_chaos_tests::until;
use serde_json::{Value, json};

use crate::Stage;

/// The maximum skew between the timestamps in the brokers' log and the test's clock.
const CLOCKS_WITHIN_MS: u64 = 500;

pub async fn broadcasting_reaches_every_member(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic, group) = (stage.driver, stage.topic(3).await?, stage.name("group"));
    let consumers = [stage.name("one"), stage.name("other")];
    for consumer in &consumers {
        driver.consumer(consumer, &group, &topic, json!({ "kind": "broadcast" })).await?;
    }
    let sent = ["a", "b", "c", "d"];
    stage.send_each(&topic, &sent).await?;
    for consumer in &consumers {
        let events = driver.until_events(consumer, sent.len()).await?;
        ensure!(bodies(&events) == sent, "{consumer}: {events:?}");
    }
    Ok(())
}

/// Checks that a lite pull consumer polls messages and commits its offsets.
pub async fn a_consumer_can_ask_for_messages(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic, group) = (stage.driver, stage.topic(3).await?, stage.name("group"));
    let (producer, consumers) = (stage.name("producer"), [stage.name("one"), stage.name("other")]);
    driver.producer(&producer, &topic, json!({})).await?;
    for (consumer, body) in consumers.iter().zip(["before", "after"]) {
        driver.send(&producer, &topic, &[body], json!({})).await?;
        driver.consumer(consumer, &group, &topic, json!({ "kind": "lite" })).await?;
        while driver.events(consumer).is_empty() {
            driver.ask("poll", consumer, json!({ "wait_ms": 1_000 })).await?;
        }
        let events = driver.events(consumer);
        ensure!(bodies(&events) == [body], "a committed message was redelivered: {events:?}");
        driver.ask("stop", consumer, json!({})).await?;
    }
    Ok(())
}

/// Checks that consumers can read manually assigned queues, and seek back in them.
pub async fn consumers_read_the_queues_that_they_choose(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic) = (stage.driver, stage.topic(4).await?);
    let sent = ["a", "b", "c", "d", "e"];
    stage.send_each(&topic, &sent).await?;
    for kind in ["assign", "pull"] {
        let consumer = stage.name(kind);
        let group = format!("{consumer}-group");
        driver.consumer(&consumer, &group, &topic, json!({ "kind": kind })).await?;
        let mut expected = sent.to_vec();
        read(stage, &consumer, &expected).await?;
        if kind == "assign" {
            driver.ask("rewind", &consumer, json!({ "topic": topic })).await?;
            expected = sent.iter().flat_map(|body| [*body; 2]).collect();
            read(stage, &consumer, &expected).await?;
        }
        driver.ask("stop", &consumer, json!({})).await?;
    }
    Ok(())
}

/// Polls until the consumer has received exactly the `expected` bodies.
async fn read(stage: &Stage<'_>, consumer: &str, expected: &[&str]) -> anyhow::Result<()> {
    until("all messages", EVENT_LIMIT, async || {
        stage.driver.ask("poll", consumer, json!({ "wait_ms": 500 })).await?;
        let events = stage.driver.events(consumer);
        ensure!(bodies(&events) == expected, "{:?}", bodies(&events));
        Ok(())
    })
    .await
}

/// Checks that pop consumers (POP mode in RocketMQ) share a single queue.
pub async fn members_share_one_queue(stage: &Stage<'_>) -> anyhow::Result<()> {
    const COUNT: usize = 60;
    let (driver, topic, group) = (stage.driver, stage.topic(1).await?, stage.name("group"));
    let consumers = [stage.name("one"), stage.name("other")];
    for consumer in &consumers {
        let pop = json!({ "kind": "pop", "failures": { "07": 1 } });
        driver.consumer(consumer, &group, &topic, pop).await?;
    }
    let sent: Vec<String> = (0..COUNT).map(|number| format!("{number:02}")).collect();
    stage.send_each(&topic, &sent).await?;
    // One message fails, possibly once at each consumer.
    let again = |events: &[Value]| events.iter().filter(|it| it["attempt"] != 1).count();
    let events = until("all messages", EVENT_LIMIT, async || {
        let all: Vec<_> = consumers.iter().flat_map(|it| driver.events(it)).collect();
        let done = all.len() - again(&all) == COUNT && again(&all) > 0;
        ensure!(done, "received {} of {COUNT} messages: {:?}", all.len(), bodies(&all));
        let left = stage.cluster.unconsumed(&group).await?;
        ensure!(left == 0, "{left} messages are not acknowledged");
        Ok(all)
    })
    .await?;
    let retried = events.iter().filter(|event| event["attempt"] != 1);
    ensure!(retried.clone().all(|event| event["body"] == "07"), "{events:?}");
    // A client first polls one second after it starts, so the other one may have received all
    // earlier messages.
    until("a message for each consumer", EVENT_LIMIT, async || {
        driver.send(&stage.name("producer"), &topic, &["more"], json!({})).await?;
        ensure!(consumers.iter().all(|it| !driver.events(it).is_empty()), "one consumer received everything");
        Ok(())
    })
    .await
}

/// Checks that a new group starts at the first offset, the last offset or a timestamp, as its
/// consumer requests.
pub async fn a_new_group_begins_where_it_says(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic) = (stage.driver, stage.topic(3).await?);
    let (producer, first, last) = (stage.name("producer"), stage.name("first"), stage.name("last"));
    let timed = stage.name("timed");
    // Create the groups after the topic, because a group reads a newer topic from the start.
    let groups = [&first, &last, &timed].map(|consumer| format!("{consumer}-group"));
    stage.cluster.create(&[], &groups).await?;
    driver.producer(&producer, &topic, json!({})).await?;
    driver.send(&producer, &topic, &["old"], json!({})).await?;
    for (consumer, from) in [(&first, "FIRST"), (&last, "LAST")] {
        let start = json!({ "from": from });
        driver.consumer(consumer, &format!("{consumer}-group"), &topic, start).await?;
    }
    driver.until_events(&first, 1).await?;
    // The `LAST` consumer skips everything that is sent before it has queried the end offsets.
    let events = until("a new message", EVENT_LIMIT, async || {
        driver.send(&producer, &topic, &["young"], json!({})).await?;
        let events = driver.events(&last);
        ensure!(!events.is_empty(), "no message has arrived");
        Ok(events)
    })
    .await?;
    ensure!(bodies(&events).iter().all(|body| *body == "young"), "{events:?}");
    let events = driver.until_events(&first, 2).await?;
    ensure!(in_turn(&events)[..2] == ["old", "young"], "{events:?}");

    // Clients specify the start time in whole seconds.
    let from_ms = (now_ms() + CLOCKS_WITHIN_MS).next_multiple_of(1_000);
    until("the start time", EVENT_LIMIT, async || {
        ensure!(now_ms() >= from_ms + CLOCKS_WITHIN_MS, "the start time has not passed");
        Ok(())
    })
    .await?;
    // Send before the consumer starts, so that a consumer that starts at the end would miss the
    // message.
    driver.send(&producer, &topic, &["youngest"], json!({})).await?;
    let start = json!({ "from_ms": from_ms });
    driver.consumer(&timed, &format!("{timed}-group"), &topic, start).await?;
    let events = driver.until_events(&timed, 1).await?;
    ensure!(bodies(&events) == ["youngest"], "{events:?}");
    Ok(())
}

//! Messages that have an order: those of one message group, of one lite topic, or for classic clients of one queue.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Context, ensure};
use raftmq_chaos_tests::driver::{Client, EVENT_LIMIT, bodies, in_turn};
use raftmq_chaos_tests::driver_load::ensure_one_reader;
use raftmq_chaos_tests::until;
use raftmq_proto::raftmq::{Backoff, CreateGroupRequest};
use raftmq_proto::v2::MessageType;
use serde_json::{Value, json};

use crate::{Stage, merged, receive};

/// Names of message groups or lite topics. A body is `<name>-<number>`.
pub const COLOURS: [&str; 3] = ["red", "green", "blue"];
pub const EACH: usize = 8;
/// Until what is not acknowledged comes again. All others come before.
const INVISIBLE: Duration = Duration::from_secs(20);

/// What has an order.
#[derive(Clone, Copy, PartialEq)]
pub enum Lane {
    MessageGroup,
    LiteTopic,
}

impl Lane {
    /// Makes a topic with a producer, and a group that keeps the order.
    pub async fn prepare(
        self,
        stage: &Stage<'_>,
        group: CreateGroupRequest,
    ) -> anyhow::Result<(String, String)> {
        let types = match self {
            Self::MessageGroup => MessageType::Fifo,
            Self::LiteTopic => MessageType::Lite,
        };
        let topic = stage.topic_of("topic", &[types]).await?;
        let group = stage.group("group", CreateGroupRequest { fifo: true, ..group }).await?;
        stage.driver.producer(&stage.name("producer"), &topic, json!({})).await?;
        Ok((topic, group))
    }

    /// Sends such messages, one after the other.
    pub async fn send(
        self,
        stage: &Stage<'_>,
        topic: &str,
        bodies: &[impl AsRef<str>],
    ) -> anyhow::Result<()> {
        for body in bodies {
            let (name, _) = body.as_ref().rsplit_once('-').context("no number")?;
            let how = match self {
                Self::MessageGroup => json!({ "message_group": name }),
                Self::LiteTopic => json!({ "lite_topic": name }),
            };
            stage.driver.send(&stage.name("producer"), topic, &[body.as_ref()], how).await?;
        }
        Ok(())
    }

    /// Starts a consumer that gets what has these names.
    async fn consumer(
        self,
        stage: &Stage<'_>,
        topic: &str,
        group: &str,
        names: &[&str],
        more: Value,
    ) -> anyhow::Result<String> {
        let (id, mut how) = (stage.name("consumer"), more);
        if self == Self::MessageGroup {
            stage.driver.consumer(&id, group, topic, how).await?;
            return Ok(id);
        }
        how["kind"] = format!("lite_{}", how["kind"].as_str().unwrap_or("push")).into();
        stage.driver.consumer(&id, group, topic, how).await?;
        for name in names {
            subscribe(stage, &id, name).await?;
        }
        Ok(id)
    }
}

/// Subscribes to a lite topic. Until the server's settings have come, a simple consumer for Python may have none.
pub async fn subscribe(stage: &Stage<'_>, consumer: &str, lite_topic: &str) -> anyhow::Result<()> {
    let what = json!({ "lite_topic": lite_topic });
    until("the subscription", EVENT_LIMIT, async || {
        stage.driver.ask("subscribe", consumer, what.clone()).await.map(drop)
    })
    .await
}

/// All messages of these names in turn.
pub fn each(names: &[&str]) -> Vec<String> {
    (0..EACH).flat_map(|number| names.iter().map(move |name| format!("{name}-{number}"))).collect()
}

/// Fails unless all messages of these names came, once and in order, and no others.
pub fn ensure_order(events: &[Value], names: &[&str]) -> anyhow::Result<()> {
    let came = in_turn(events);
    ensure!(came.len() == names.len() * EACH, "{} came: {came:?}", came.len());
    for name in names {
        let own = came.iter().filter(|body| body.rsplit_once('-').is_some_and(|it| it.0 == *name));
        ensure!(own.copied().eq(each(&[*name])), "{name}: {came:?}");
    }
    Ok(())
}

pub async fn message_groups_keep_their_order(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, lane) = (stage.driver, Lane::MessageGroup);
    let (topic, group) = lane.prepare(stage, CreateGroupRequest::default()).await?;
    lane.send(stage, &topic, &each(&COLOURS)).await?;
    let (one, two) = (stage.name("one"), stage.name("two"));
    for consumer in [&one, &two] {
        driver.consumer(consumer, &group, &topic, json!({ "kind": "simple" })).await?;
    }
    let member = async |consumer: &str| {
        while merged(driver, &[&one, &two]).len() < COLOURS.len() * EACH {
            driver.take(consumer, 4).await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(member(&one), member(&two))?;
    ensure_order(&merged(driver, &[&one, &two]), &COLOURS)?;

    let in_order = CreateGroupRequest { fifo: true, ..Default::default() };
    let (other, group) = (stage.name("other"), stage.group("other-group", in_order).await?);
    driver.consumer(&other, &group, &topic, json!({})).await?;
    ensure_order(&driver.until_events(&other, COLOURS.len() * EACH).await?, &COLOURS)
}

pub async fn a_message_group_that_is_out_holds_up_no_other(
    stage: &Stage<'_>,
) -> anyhow::Result<()> {
    one_that_is_out_holds_up_no_other(stage, Lane::MessageGroup).await
}

/// The first red message is not acknowledged: the others continue, and red comes again, in order.
pub async fn one_that_is_out_holds_up_no_other(
    stage: &Stage<'_>,
    lane: Lane,
) -> anyhow::Result<()> {
    let driver = stage.driver;
    let (topic, group) = lane.prepare(stage, CreateGroupRequest::default()).await?;
    let simple = json!({ "kind": "simple" });
    let consumer = lane.consumer(stage, &topic, &group, &COLOURS, simple).await?;
    let sent = each(&COLOURS);
    lane.send(stage, &topic, &sent[..1]).await?;
    let out = receive(driver, &consumer, 1, INVISIBLE).await?;
    ensure!(in_turn(&out) == ["red-0"], "{out:?}");
    lane.send(stage, &topic, &sent[1..]).await?;
    let events = driver.until_events(&consumer, sent.len()).await?;
    ensure_order(&events, &COLOURS)?;
    let (others, red) = events.split_at(sent.len() - EACH);
    let is_red = |event: &Value| event["body"].as_str().is_some_and(|it| it.starts_with("red"));
    ensure!(!others.iter().any(is_red), "while red-0 was out came {:?}", in_turn(others));
    ensure!(red[0]["attempt"] == 2, "{}", red[0]);
    Ok(())
}

pub async fn the_last_attempt_lets_a_message_group_go_on(stage: &Stage<'_>) -> anyhow::Result<()> {
    the_last_attempt_lets_others_go_on(stage, Lane::MessageGroup).await
}

/// The first red message always fails: the others continue, and the later red ones come after its last attempt.
pub async fn the_last_attempt_lets_others_go_on(
    stage: &Stage<'_>,
    lane: Lane,
) -> anyhow::Result<()> {
    let driver = stage.driver;
    let backoff = Some(Backoff { delays_ms: vec![3_000], ..Default::default() });
    let three = CreateGroupRequest { max_attempts: 3, backoff, ..Default::default() };
    let (topic, group) = lane.prepare(stage, three).await?;
    let failing = json!({ "failures": { "red-0": 99 } });
    // The Go client continues with the next message of an answer when one fails: all red ones wait for its first receive.
    let red_waits = stage.client == Client::Go && lane == Lane::MessageGroup;
    if red_waits {
        lane.send(stage, &topic, &["red-0", "red-1", "red-2"]).await?;
    }
    let consumer = lane.consumer(stage, &topic, &group, &["red", "green"], failing).await?;
    if !red_waits {
        // Alone: some clients block all messages that arrived with it.
        lane.send(stage, &topic, &["red-0"]).await?;
    }
    driver.until_events(&consumer, 1).await?;
    lane.send(stage, &topic, &["green-0"]).await?;
    if !red_waits {
        lane.send(stage, &topic, &["red-1", "red-2"]).await?;
    }
    // The client for Node.js does not know such delays, and gives up after the first attempt.
    let attempts = if stage.client == Client::Node { 1 } else { 3 };
    let events = driver.until_events(&consumer, attempts + 3).await?;
    let came = in_turn(&events);
    let red: Vec<&str> = came.iter().copied().filter(|body| *body != "green-0").collect();
    ensure!(red == [&vec!["red-0"; attempts][..], &["red-1", "red-2"]].concat(), "{came:?}");
    let place = |wanted: &str| came.iter().position(|body| *body == wanted);
    ensure!(attempts == 1 || place("green-0") < place("red-1"), "{came:?}");
    // The client for Python does not count them.
    if stage.client != Client::Python {
        let failed = events.iter().filter(|event| event["body"] == "red-0");
        let numbers: Vec<_> = failed.map(|event| event["attempt"].as_u64()).collect();
        ensure!(numbers == (1..=attempts as u64).map(Some).collect::<Vec<_>>(), "{numbers:?}");
    }
    stage.until_dead(&group, &topic, "red-0").await
}

pub async fn ordered_messages_stay_in_order(stage: &Stage<'_>) -> anyhow::Result<()> {
    const COUNT: usize = 90;
    let (driver, topic, group) = (stage.driver, stage.topic(8).await?, stage.name("group"));
    let producer = stage.name("producer");
    let consumers = [stage.name("one"), stage.name("other")];
    for consumer in &consumers {
        // One message in ten fails once and blocks those behind it.
        let failures: serde_json::Map<String, Value> =
            (0..COUNT).step_by(10).map(|it| (format!("{it:03}"), json!(1))).collect();
        let orderly = json!({ "kind": "orderly", "failures": failures });
        driver.consumer(consumer, &group, &topic, orderly).await?;
    }
    driver.producer(&producer, &topic, json!({})).await?;
    for number in 0..COUNT {
        let how = json!({ "how": "select", "key": format!("key{}", number % 9) });
        driver.send(&producer, &topic, &[&format!("{number:03}")], how).await?;
    }
    // Those that failed are told twice, perhaps by both when a queue moves in between.
    let events = until("all messages", EVENT_LIMIT, async || {
        let all = merged(driver, &[&consumers[0], &consumers[1]]);
        let seen: BTreeSet<_> = bodies(&all).into_iter().map(str::to_owned).collect();
        ensure!(seen.len() == COUNT, "{} of {COUNT}", seen.len());
        Ok(all)
    })
    .await?;
    ensure_order_of_queues(&events)
}

/// No queue goes back or passes over anything, whoever reads it: two who read one at the same time would repeat each
/// other.
pub fn ensure_order_of_queues(events: &[Value]) -> anyhow::Result<()> {
    let mut by_queue: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for event in events {
        by_queue.entry(event["queue"].as_str().context("no queue")?).or_default().push(event);
    }
    for (queue, events) in by_queue {
        let mut last = -1;
        for event in events {
            let offset = event["offset"].as_i64().context("no offset")?;
            ensure!(offset == last || offset == last + 1, "{queue}: {offset} after {last}");
            last = offset;
        }
    }
    ensure_one_reader(events)
}

pub async fn ordered_messages_that_always_fail_end_as_dead_letters(
    stage: &Stage<'_>,
) -> anyhow::Result<()> {
    let (driver, topic, group) = (stage.driver, stage.topic(1).await?, stage.name("group"));
    let consumer = stage.name("consumer");
    let failing = json!({ "kind": "orderly", "failures": { "bad": 99 }, "retries_max": 1 });
    driver.consumer(&consumer, &group, &topic, failing).await?;
    stage.send_each(&topic, &["bad", "good"]).await?;
    stage.until_dead(&group, &topic, "bad").await?;
    let mut expected = vec!["bad", "bad", "good"];
    // The client for Go tries once more than it is told.
    if stage.client == Client::ClassicGo {
        expected.insert(0, "bad");
    }
    let events = driver.until_events(&consumer, expected.len()).await?;
    ensure!(bodies(&events) == expected, "{events:?}");
    Ok(())
}

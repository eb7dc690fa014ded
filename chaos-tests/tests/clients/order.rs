//! Ordering scenarios. Messages are ordered within a message group, within a lite topic or, for
//! remoting clients, within a queue.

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

/// The names of the message groups or lite topics. Each body has the form `<name>-<number>`.
pub const COLOURS: [&str; 3] = ["red", "green", "blue"];
/// The number of messages for each name.
pub const EACH: usize = 8;
/// The time until an unacknowledged message is redelivered. All other messages arrive earlier.
const INVISIBLE: Duration = Duration::from_secs(20);

/// The unit within which messages are ordered.
#[derive(Clone, Copy, PartialEq)]
pub enum Lane {
    MessageGroup,
    LiteTopic,
}

impl Lane {
    /// Creates a topic and a FIFO consumer group, and starts a producer. Returns the topic and
    /// group names.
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

    /// Sends `bodies` one at a time, each to the message group or lite topic that its prefix names.
    pub async fn send(
        self,
        stage: &Stage<'_>,
        topic: &str,
        bodies: &[impl AsRef<str>],
    ) -> anyhow::Result<()> {
        for body in bodies {
            let (name, _) = body.as_ref().rsplit_once('-').context("the body has no number suffix")?;
            let how = match self {
                Self::MessageGroup => json!({ "message_group": name }),
                Self::LiteTopic => json!({ "lite_topic": name }),
            };
            stage.driver.send(&stage.name("producer"), topic, &[body.as_ref()], how).await?;
        }
        Ok(())
    }

    /// Starts a consumer and, for lite topics, subscribes it to `names`. Returns the consumer's ID.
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

/// Subscribes to a lite topic, with retries: the Python simple consumer allows no subscriptions
/// until it has received the broker's settings.
pub async fn subscribe(stage: &Stage<'_>, consumer: &str, lite_topic: &str) -> anyhow::Result<()> {
    let what = json!({ "lite_topic": lite_topic });
    until("the subscription", EVENT_LIMIT, async || {
        stage.driver.ask("subscribe", consumer, what.clone()).await.map(drop)
    })
    .await
}

/// Returns the bodies of all messages for `names`, interleaved round-robin.
pub fn each(names: &[&str]) -> Vec<String> {
    (0..EACH).flat_map(|number| names.iter().map(move |name| format!("{name}-{number}"))).collect()
}

/// Checks that exactly the messages for `names` arrived, each once and in order.
pub fn ensure_order(events: &[Value], names: &[&str]) -> anyhow::Result<()> {
    let came = in_turn(events);
    ensure!(came.len() == names.len() * EACH, "received {} messages: {came:?}", came.len());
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

/// Checks that a message group with an in-flight message does not block other message groups.
pub async fn a_message_group_that_is_out_holds_up_no_other(
    stage: &Stage<'_>,
) -> anyhow::Result<()> {
    one_that_is_out_holds_up_no_other(stage, Lane::MessageGroup).await
}

/// Leaves the first red message unacknowledged, and checks that the other colours continue and red
/// is then redelivered in order.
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
    ensure!(!others.iter().any(is_red), "received {:?} while red-0 was in flight", in_turn(others));
    ensure!(red[0]["attempt"] == 2, "{}", red[0]);
    Ok(())
}

/// Checks that a message group resumes once its failing message has been dead-lettered.
pub async fn the_last_attempt_lets_a_message_group_go_on(stage: &Stage<'_>) -> anyhow::Result<()> {
    the_last_attempt_lets_others_go_on(stage, Lane::MessageGroup).await
}

/// Fails the first red message on every attempt, and checks that green continues and the later red
/// messages arrive after the last attempt.
pub async fn the_last_attempt_lets_others_go_on(
    stage: &Stage<'_>,
    lane: Lane,
) -> anyhow::Result<()> {
    let driver = stage.driver;
    let backoff = Some(Backoff { delays_ms: vec![3_000], ..Default::default() });
    let three = CreateGroupRequest { max_attempts: 3, backoff, ..Default::default() };
    let (topic, group) = lane.prepare(stage, three).await?;
    let failing = json!({ "failures": { "red-0": 99 } });
    // The Go client continues with the next message of a response when one fails. To test that
    // case, all red messages are sent before its first receive.
    let red_waits = stage.client == Client::Go && lane == Lane::MessageGroup;
    if red_waits {
        lane.send(stage, &topic, &["red-0", "red-1", "red-2"]).await?;
    }
    let consumer = lane.consumer(stage, &topic, &group, &["red", "green"], failing).await?;
    if !red_waits {
        // Send the failing message alone, because some clients block all messages that arrived with
        // it.
        lane.send(stage, &topic, &["red-0"]).await?;
    }
    driver.until_events(&consumer, 1).await?;
    lane.send(stage, &topic, &["green-0"]).await?;
    if !red_waits {
        lane.send(stage, &topic, &["red-1", "red-2"]).await?;
    }
    // The Node.js client does not support a customized backoff, and dead-letters after the first
    // attempt.
    let attempts = if stage.client == Client::Node { 1 } else { 3 };
    let events = driver.until_events(&consumer, attempts + 3).await?;
    let came = in_turn(&events);
    let red: Vec<&str> = came.iter().copied().filter(|body| *body != "green-0").collect();
    ensure!(red == [&vec!["red-0"; attempts][..], &["red-1", "red-2"]].concat(), "{came:?}");
    let place = |wanted: &str| came.iter().position(|body| *body == wanted);
    ensure!(attempts == 1 || place("green-0") < place("red-1"), "{came:?}");
    // The Python client does not count attempts.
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
        // One message in ten fails once and blocks the later messages of its queue.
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
    // Failed messages are reported twice, possibly by both consumers if their queue moves in
    // between.
    let events = until("all messages", EVENT_LIMIT, async || {
        let all = merged(driver, &[&consumers[0], &consumers[1]]);
        let seen: BTreeSet<_> = bodies(&all).into_iter().map(str::to_owned).collect();
        ensure!(seen.len() == COUNT, "received {} of {COUNT} messages", seen.len());
        Ok(all)
    })
    .await?;
    ensure_order_of_queues(&events)
}

/// Checks that no queue rewinds or skips an offset, across all consumers. Two consumers that read
/// one queue concurrently would repeat each other's offsets.
pub fn ensure_order_of_queues(events: &[Value]) -> anyhow::Result<()> {
    let mut by_queue: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
    for event in events {
        by_queue.entry(event["queue"].as_str().context("no queue")?).or_default().push(event);
    }
    for (queue, events) in by_queue {
        let mut last = -1;
        for event in events {
            let offset = event["offset"].as_i64().context("no offset")?;
            ensure!(offset == last || offset == last + 1, "{queue}: offset {offset} follows {last}");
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
    // The Go remoting client makes one more attempt than configured.
    if stage.client == Client::ClassicGo {
        expected.insert(0, "bad");
    }
    let events = driver.until_events(&consumer, expected.len()).await?;
    ensure!(bodies(&events) == expected, "{events:?}");
    Ok(())
}

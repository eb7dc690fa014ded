//! Scenarios for lite topics: many small, ordered queues within one topic, which consumers
//! subscribe to individually.

use std::time::Duration;

use anyhow::{Context, ensure};
use raftmq_chaos_tests::driver::{EVENT_LIMIT, in_turn};
use raftmq_chaos_tests::until;
use raftmq_proto::raftmq::{CreateGroupRequest, CreateTopicRequest};
use raftmq_proto::v2::{Code, MessageType};
use serde_json::{Value, json};

use crate::order::{
    COLOURS, EACH, Lane, each, ensure_order, one_that_is_out_holds_up_no_other, subscribe,
    the_last_attempt_lets_others_go_on,
};
use crate::refuse::ensure_refused;
use crate::{Stage, merged};

const LANE: Lane = Lane::LiteTopic;
const NAME_LENGTH_MAX: usize = 64;
/// A wait that covers one full subscription sync, which clients send every 30 s.
const SYNCED: Duration = Duration::from_secs(33);
const SUSPENDED_MS: u64 = 5_000;

impl Stage<'_> {
    /// Starts a push consumer without subscriptions.
    async fn lite(&self, what: &str, group: &str, topic: &str) -> anyhow::Result<String> {
        let (id, kind) = (self.name(what), json!({ "kind": "lite_push" }));
        self.driver.consumer(&id, group, topic, kind).await?;
        Ok(id)
    }
}

/// Checks that subscribing starts the delivery from a lite topic, and that unsubscribing stops it.
pub async fn lite_subscriptions_come_and_go(stage: &Stage<'_>) -> anyhow::Result<()> {
    let driver = stage.driver;
    let (topic, group) = LANE.prepare(stage, CreateGroupRequest::default()).await?;
    LANE.send(stage, &topic, &["red-0", "blue-0"]).await?;
    let consumer = stage.lite("consumer", &group, &topic).await?;
    subscribe(stage, &consumer, "red").await?;
    driver.until_events(&consumer, 1).await?;
    // Subscribe to a lite topic that has never received a message.
    subscribe(stage, &consumer, "green").await?;
    LANE.send(stage, &topic, &["green-0"]).await?;
    driver.until_events(&consumer, 2).await?;
    driver.ask("unsubscribe", &consumer, json!({ "lite_topic": "red" })).await?;
    LANE.send(stage, &topic, &["red-1"]).await?;
    // These round trips give `red-1` time to arrive, which it must not.
    let mut expected = vec!["red-0", "green-0"];
    for body in ["green-1", "green-2", "green-3", "green-4", "green-5"] {
        LANE.send(stage, &topic, &[body]).await?;
        expected.push(body);
        driver.until_events(&consumer, expected.len()).await?;
    }
    let events = driver.events(&consumer);
    ensure!(in_turn(&events) == expected, "without a subscription to red: {:?}", in_turn(&events));
    subscribe(stage, &consumer, "red").await?;
    expected.push("red-1");
    let events = driver.until_events(&consumer, expected.len()).await?;
    ensure!(in_turn(&events) == expected, "{:?}", in_turn(&events));
    for event in &events {
        let name = event["lite_topic"].as_str().context("no lite topic")?;
        ensure!(event["body"].as_str().is_some_and(|body| body.starts_with(name)), "{event}");
    }
    Ok(())
}

/// Checks that members receive their individual lite topics, and share a common one in order.
pub async fn members_have_lite_topics_of_their_own_and_shared_ones(
    stage: &Stage<'_>,
) -> anyhow::Result<()> {
    let driver = stage.driver;
    let (topic, group) = LANE.prepare(stage, CreateGroupRequest::default()).await?;
    let mut members = Vec::new();
    for own in ["red", "green"] {
        let consumer = stage.lite(own, &group, &topic).await?;
        for lite_topic in [own, "blue"] {
            subscribe(stage, &consumer, lite_topic).await?;
        }
        members.push((consumer, own));
    }
    LANE.send(stage, &topic, &each(&COLOURS)).await?;
    let all = || merged(driver, &[&members[0].0, &members[1].0]);
    until("all messages", EVENT_LIMIT, async || {
        let came = all().len();
        ensure!(came >= COLOURS.len() * EACH, "received only {came} messages");
        Ok(())
    })
    .await?;
    stage.until_consumed(&group).await?;
    ensure_order(&all(), &COLOURS)?;
    for (consumer, own) in &members {
        let mut events = driver.events(consumer);
        events.retain(|event| event["lite_topic"] != "blue");
        ensure_order(&events, &[*own])?;
    }
    Ok(())
}

/// Checks that a lite topic with an in-flight message does not block other lite topics.
pub async fn a_lite_topic_that_is_out_holds_up_no_other(stage: &Stage<'_>) -> anyhow::Result<()> {
    one_that_is_out_holds_up_no_other(stage, LANE).await
}

/// Checks that a lite topic resumes once its failing message has been dead-lettered.
pub async fn the_last_attempt_lets_a_lite_topic_go_on(stage: &Stage<'_>) -> anyhow::Result<()> {
    the_last_attempt_lets_others_go_on(stage, LANE).await
}

/// Checks that a suspended lite topic does not block others, and that suspending does not count as
/// an attempt.
pub async fn a_suspended_lite_topic_holds_up_no_other(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, consumer) = (stage.driver, stage.name("consumer"));
    let (topic, group) = LANE.prepare(stage, CreateGroupRequest::default()).await?;
    LANE.send(stage, &topic, &["red-0", "red-1"]).await?;
    let suspending = json!({ "kind": "lite_push", "suspend_ms": { "red-0": SUSPENDED_MS } });
    driver.consumer(&consumer, &group, &topic, suspending).await?;
    for lite_topic in ["red", "green"] {
        subscribe(stage, &consumer, lite_topic).await?;
    }
    driver.until_events(&consumer, 1).await?;
    LANE.send(stage, &topic, &["green-0"]).await?;
    let events = driver.until_events(&consumer, 4).await?;
    ensure!(in_turn(&events) == ["red-0", "green-0", "red-0", "red-1"], "{:?}", in_turn(&events));
    let at_ms = |event: &Value| event["at_ms"].as_u64().context("the event has no time");
    let away_ms = at_ms(&events[2])?.saturating_sub(at_ms(&events[0])?);
    ensure!(away_ms >= SUSPENDED_MS, "the message was redelivered after only {away_ms} ms");
    ensure!(events.iter().all(|event| event["attempt"] == 1), "an attempt was counted: {events:?}");
    Ok(())
}

pub async fn lite_topics_have_quotas(stage: &Stage<'_>) -> anyhow::Result<()> {
    // Use one-character names, because the Python client subscribes to each character of a name
    // separately.
    let two = CreateGroupRequest { lite_subscriptions_max: 2, ..Default::default() };
    let (driver, (topic, group)) = (stage.driver, LANE.prepare(stage, two).await?);
    let consumer = stage.lite("consumer", &group, &topic).await?;
    for lite_topic in ["r", "g", "g"] {
        subscribe(stage, &consumer, lite_topic).await?;
    }
    let third = driver.ask("subscribe", &consumer, json!({ "lite_topic": "b" })).await;
    ensure_refused(third, Code::LiteSubscriptionQuotaExceeded, &["quota exceeded"])?;
    driver.ask("unsubscribe", &consumer, json!({ "lite_topic": "r" })).await?;
    subscribe(stage, &consumer, "b").await?;

    let message_types = vec![MessageType::Lite.into()];
    let two = CreateTopicRequest { lite_topics_max: 2, message_types, ..Default::default() };
    let small = stage.make_topic("small", two).await?;
    LANE.send(stage, &small, &["r-0", "g-0"]).await?;
    let third = LANE.send(stage, &small, &["b-0"]).await;
    ensure_refused(third, Code::LiteTopicQuotaExceeded, &[])?;
    LANE.send(stage, &small, &["r-1", "g-1"]).await
}

/// Checks that the latest subscriber takes over an exclusive lite topic.
pub async fn who_subscribes_last_has_an_exclusive_lite_topic(
    stage: &Stage<'_>,
) -> anyhow::Result<()> {
    let exclusive = CreateGroupRequest { lite_exclusive: true, ..Default::default() };
    let (driver, (topic, group)) = (stage.driver, LANE.prepare(stage, exclusive).await?);
    let one = stage.lite("one", &group, &topic).await?;
    let two = stage.lite("two", &group, &topic).await?;
    // Use one-character names, because the Python client cannot take a longer name over from
    // another member.
    for lite_topic in ["r", "g"] {
        subscribe(stage, &one, lite_topic).await?;
    }
    LANE.send(stage, &topic, &["r-0"]).await?;
    driver.until_events(&one, 1).await?;
    subscribe(stage, &two, "r").await?;
    LANE.send(stage, &topic, &["r-1"]).await?;
    driver.until_events(&two, 1).await?;
    // A former owner that was not notified would resubscribe with its next sync.
    tokio::time::sleep(SYNCED).await;
    LANE.send(stage, &topic, &["r-2", "g-0"]).await?;
    let (of_one, of_two) =
        (driver.until_events(&one, 2).await?, driver.until_events(&two, 2).await?);
    ensure!(in_turn(&of_one) == ["r-0", "g-0"], "{of_one:?}");
    ensure!(in_turn(&of_two) == ["r-1", "r-2"], "{of_two:?}");
    // Only the Java client exposes its subscriptions.
    let left = driver.ask("subscribe", &one, json!({ "lite_topic": "g" })).await?;
    let left = &left["lite_topics"];
    ensure!(left.is_null() || *left == json!(["g"]), "the former owner was not notified: {left}");
    Ok(())
}

pub async fn illegal_names_of_lite_topics_are_refused(stage: &Stage<'_>) -> anyhow::Result<()> {
    let driver = stage.driver;
    let (topic, group) = LANE.prepare(stage, CreateGroupRequest::default()).await?;
    let longest = "x".repeat(NAME_LENGTH_MAX);
    LANE.send(stage, &topic, &[format!("{longest}-0")]).await?;
    let consumer = stage.lite("consumer", &group, &topic).await?;
    subscribe(stage, &consumer, &longest).await?;
    driver.until_events(&consumer, 1).await?;
    // Error fragments from the clients that validate names locally.
    let words = ["liteTopic", "lite_topic"];
    let too_long = format!("{longest}x");
    for name in [too_long.as_str(), " "] {
        let sent = LANE.send(stage, &topic, &[format!("{name}-0")]).await;
        ensure_refused(sent, Code::IllegalLiteTopic, &words)
            .with_context(|| format!("{name:?}"))?;
    }
    for name in [too_long.as_str(), " ", ""] {
        let subscribed = driver.ask("subscribe", &consumer, json!({ "lite_topic": name })).await;
        let refused = ensure_refused(subscribed, Code::IllegalLiteTopic, &words);
        refused.with_context(|| format!("{name:?}"))?;
    }
    Ok(())
}

/// Checks that another consumer takes over the lite topics of a killed consumer, including its
/// in-flight message.
pub async fn lite_topics_of_a_dead_consumer_go_to_another(stage: &Stage<'_>) -> anyhow::Result<()> {
    let driver = stage.driver;
    let (topic, group) = LANE.prepare(stage, CreateGroupRequest::default()).await?;
    let (another, victim) = (stage.another_driver("another")?, stage.name("victim"));
    // The victim's listener never returns.
    let stuck = json!({ "kind": "lite_push", "stuck": true });
    another.consumer(&victim, &group, &topic, stuck).await?;
    another.ask("subscribe", &victim, json!({ "lite_topic": "red" })).await?;
    LANE.send(stage, &topic, &["red-0"]).await?;
    another.until_events(&victim, 1).await?;
    let survivor = stage.lite("survivor", &group, &topic).await?;
    for lite_topic in ["red", "green"] {
        subscribe(stage, &survivor, lite_topic).await?;
    }
    LANE.send(stage, &topic, &["red-1", "green-0"]).await?;
    let events = driver.until_events(&survivor, 1).await?;
    ensure!(in_turn(&events) == ["green-0"], "received while the victim held red-0: {events:?}");
    drop(another);
    let events = driver.until_events(&survivor, 3).await?;
    ensure!(in_turn(&events) == ["green-0", "red-0", "red-1"], "{:?}", in_turn(&events));
    Ok(())
}

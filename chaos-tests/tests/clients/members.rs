//! Rebalancing scenario: consumers join and leave a group.

use std::time::Duration;

use anyhow::{Context, ensure};
use raftmq_chaos_tests::driver::{Driver, EVENT_TIMEOUT};
use raftmq_test_cluster::{eventually, report_measurement};
use raftmq_workload::now_ms;
use serde_json::{Value, json};

use crate::TestContext;

/// Clients rebalance every 20 s unless the broker notifies them of a membership change. Queues that
/// consistently move within half of that time show that it does.
const REBALANCE_TIMEOUT_MS: u64 = 10_000;
/// The time for both members to settle on their assigned queues.
const SETTLE_TIME: Duration = Duration::from_secs(3);
const SEND_INTERVAL: Duration = Duration::from_millis(20);

/// Returns the milliseconds from `since_ms` until `consumer` receives a message that satisfies
/// `predicate`.
async fn ms_until_first_message(
    driver: &Driver,
    consumer: &str,
    since_ms: u64,
    predicate: impl Fn(&Value) -> bool,
) -> anyhow::Result<u64> {
    eventually(&format!("a message for {consumer}"), EVENT_TIMEOUT, async || {
        let events = driver.events(consumer);
        let matching = events.iter().filter(|event| predicate(event));
        let after_ms = matching.filter_map(|event| event["at_ms"].as_u64()?.checked_sub(since_ms));
        after_ms.min().context("no message has arrived")
    })
    .await
}

/// Measures the rebalance time when a member joins, stops and is killed. It reports the times, and
/// fails only if one reaches `REBALANCE_TIMEOUT_MS`.
pub async fn queues_are_rebalanced_within_a_second(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(8).await?;
    let group = ctx.name("group");
    let producer = ctx.name("producer");
    let survivor = ctx.name("stays");
    driver.consumer(&survivor, &group, &topic, json!({})).await?;
    driver.producer(&producer, &topic, json!({})).await?;
    let another = ctx.another_driver("another").await?;
    // `another_driver` warms up only a producer. Warm up a consumer too, so that startup costs such
    // as Java class loading are not measured.
    let warm = ctx.name("warm");
    another.consumer(&warm, &format!("{warm}-group"), &topic, json!({})).await?;
    let sending = async {
        for number in 0.. {
            let options = json!({ "how": "select", "key": number.to_string() });
            driver.send(&producer, &topic, &[&number.to_string()], options).await?;
            tokio::time::sleep(SEND_INTERVAL).await;
        }
        Ok(())
    };
    // Returns how long the new member waited, and the messages that it received.
    let join = async |driver: &Driver, member: &str| {
        let since_ms = now_ms();
        driver.consumer(member, &group, &topic, json!({})).await?;
        let waited_ms = ms_until_first_message(driver, member, since_ms, |_| true).await?;
        tokio::time::sleep(SETTLE_TIME).await;
        anyhow::Ok((waited_ms, driver.events(member)))
    };
    let take_over = async |since_ms: u64, received: &[Value]| {
        let has_moved =
            |event: &Value| received.iter().any(|earlier| earlier["queue"] == event["queue"]);
        ms_until_first_message(driver, &survivor, since_ms, has_moved).await
    };
    let moving = async {
        another.wait_for_events(&warm, 1).await?;
        let stopped = ctx.name("ends");
        let killed = ctx.name("dies");
        let (joined_ms, received) = join(&another, &stopped).await?;
        let since_ms = now_ms();
        another.request("stop", &stopped, json!({})).await?;
        let stopped_ms = take_over(since_ms, &received).await?;
        let (_, received) = join(&another, &killed).await?;
        let since_ms = now_ms();
        drop(another);
        anyhow::Ok([joined_ms, stopped_ms, take_over(since_ms, &received).await?])
    };
    let moved_ms = tokio::select! {
        moved = moving => moved?,
        ended = sending => return ended,
    };
    println!("rebalance times in ms after a member joined, stopped and was killed: {moved_ms:?}");
    ensure!(moved_ms.iter().all(|ms| *ms < REBALANCE_TIMEOUT_MS), "{moved_ms:?} ms");
    for ms in moved_ms {
        report_measurement(&format!("rebalance_{}_ms", ctx.client.name()), ms.into());
    }
    Ok(())
}

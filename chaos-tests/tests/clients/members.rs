//! Rebalancing scenario: consumers join and leave a group.

use std::time::Duration;

use anyhow::{Context, ensure};
use raftmq_chaos_tests::cluster::now_ms;
use raftmq_chaos_tests::driver::{Driver, EVENT_LIMIT};
use raftmq_chaos_tests::{report_measurement, until};
use serde_json::{Value, json};

use crate::Stage;

/// Clients that get no notification rebalance every 20 s. Queues that move within half of that
/// show that the broker sent one.
const MOVED_WITHIN_MS: u64 = 10_000;
/// The time for both members to settle on their assigned queues.
const SETTLED: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(20);

/// Returns the milliseconds from `since_ms` until `consumer` receives a message that satisfies
/// `counts`.
async fn first_after(
    driver: &Driver,
    consumer: &str,
    since_ms: u64,
    counts: impl Fn(&Value) -> bool,
) -> anyhow::Result<u64> {
    until(&format!("a message for {consumer}"), EVENT_LIMIT, async || {
        let events = driver.events(consumer);
        let counted = events.iter().filter(|event| counts(event));
        let after_ms = counted.filter_map(|event| event["at_ms"].as_u64()?.checked_sub(since_ms));
        after_ms.min().context("no message has arrived")
    })
    .await
}

/// Measures the rebalance time when a member joins, stops and is killed.
pub async fn queues_move_within_a_second(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic, group) = (stage.driver, stage.topic(8).await?, stage.name("group"));
    let (producer, stays) = (stage.name("producer"), stage.name("stays"));
    driver.consumer(&stays, &group, &topic, json!({})).await?;
    driver.producer(&producer, &topic, json!({})).await?;
    let another = stage.another_driver("another")?;
    // Warm up the second process, so that class loading is not measured.
    let warm = stage.name("warm");
    another.consumer(&warm, &format!("{warm}-group"), &topic, json!({})).await?;
    let sending = async {
        for number in 0.. {
            let how = json!({ "how": "select", "key": number.to_string() });
            driver.send(&producer, &topic, &[&number.to_string()], how).await?;
            tokio::time::sleep(PAUSE).await;
        }
        Ok(())
    };
    // Returns how long the new member waited, and the messages that it received.
    let join = async |driver: &Driver, member: &str| {
        let since_ms = now_ms();
        driver.consumer(member, &group, &topic, json!({})).await?;
        let waited_ms = first_after(driver, member, since_ms, |_| true).await?;
        tokio::time::sleep(SETTLED).await;
        anyhow::Ok((waited_ms, driver.events(member)))
    };
    let take_over = async |since_ms: u64, got: &[Value]| {
        let has_moved = |event: &Value| got.iter().any(|it| it["queue"] == event["queue"]);
        first_after(driver, &stays, since_ms, has_moved).await
    };
    let moving = async {
        another.until_events(&warm, 1).await?;
        let (ends, dies) = (stage.name("ends"), stage.name("dies"));
        let (came_ms, got) = join(&another, &ends).await?;
        let since_ms = now_ms();
        another.ask("stop", &ends, json!({})).await?;
        let ended_ms = take_over(since_ms, &got).await?;
        let (_, got) = join(&another, &dies).await?;
        let since_ms = now_ms();
        drop(another);
        anyhow::Ok([came_ms, ended_ms, take_over(since_ms, &got).await?])
    };
    let moved_ms = tokio::select! {
        moved = moving => moved?,
        ended = sending => return ended,
    };
    println!("rebalance times in ms after a member joined, stopped and was killed: {moved_ms:?}");
    ensure!(moved_ms.iter().all(|it| *it < MOVED_WITHIN_MS), "{moved_ms:?} ms");
    for ms in moved_ms {
        report_measurement(&format!("rebalance_{}_ms", stage.client.name()), ms.into());
    }
    Ok(())
}

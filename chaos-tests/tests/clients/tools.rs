//! Scenario for RocketMQ's admin tool `mqadmin`.

use anyhow::{Context, ensure};
use raftmq_chaos_tests::driver::{Client, EVENT_LIMIT, bodies};
use raftmq_chaos_tests::until;
use serde_json::json;

use crate::Stage;

impl Stage<'_> {
    /// Runs an `mqadmin` command, and returns its output.
    async fn mqadmin(&self, args: &[&str]) -> anyhow::Result<String> {
        let answer = self.driver.ask("mqadmin", "mqadmin", json!({ "args": args })).await?;
        answer["printed"].as_str().map(str::to_owned).context("mqadmin printed nothing")
    }
}

/// Sums a zero-based column over the queue rows of an `mqadmin` table.
fn sum(printed: &str, column: usize) -> u64 {
    let queues = printed.lines().filter(|line| line.contains("broker-a."));
    let numbers =
        queues.filter_map(|line| line.split_whitespace().nth(column)?.parse::<u64>().ok());
    numbers.sum()
}

/// Creates, inspects, updates and deletes a topic and a group with `mqadmin`.
pub async fn mqadmin_shows_and_changes(stage: &Stage<'_>) -> anyhow::Result<()> {
    const SENT: usize = 9;
    let (driver, topic, group) = (stage.driver, stage.name("topic"), stage.name("group"));
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    let cluster = stage.mqadmin(&["clusterList"]).await?;
    let names = ["broker-a.0", "broker-a.1", "broker-a.2"];
    ensure!(names.iter().all(|name| cluster.contains(name)), "{cluster}");
    // The first round creates the topic and the group, and the second updates them.
    for (queues, retries) in [("1", "3"), ("2", "5")] {
        let each = ["-r", queues, "-w", queues];
        let topic = [&["updateTopic", "-c", "DefaultCluster", "-t", &topic], &each[..]].concat();
        let group = ["updateSubGroup", "-c", "DefaultCluster", "-g", &group, "-r", retries];
        for create in [&topic[..], &group[..]] {
            let created = stage.mqadmin(create).await?;
            ensure!(created.contains("success"), "{created}");
        }
    }

    driver.producer(&producer, &topic, json!({})).await?;
    let mut sent = json!(null);
    for number in 0..SENT {
        let key = json!({ "keys": format!("key{number}") });
        sent = driver.send(&producer, &topic, &[&number.to_string()], key).await?;
    }
    let message_id = sent["message_id"].as_str().context("no message id")?;
    let key = format!("key{}", SENT - 1);
    let found = stage.mqadmin(&["queryMsgByKey", "-t", &topic, "-k", &key]).await?;
    ensure!(found.matches(message_id).count() == 1, "{message_id} is not in {found}");
    let found = stage.mqadmin(&["queryMsgByUniqueKey", "-t", &topic, "-i", message_id]).await?;
    ensure!(found.contains(&key), "{found}");
    let offset_id = sent["offset_id"].as_str().context("no offset id")?;
    let mut by_id = vec!["queryMsgById", "-i", offset_id];
    // Version 5 needs the topic, and version 4 has no such option.
    if stage.client == Client::ClassicJava {
        by_id.extend(["-t", topic.as_str()]);
    }
    let found = stage.mqadmin(&by_id).await?;
    ensure!(found.contains(message_id) && found.contains(&key), "{found}");
    driver.consumer(&consumer, &group, &topic, json!({})).await?;
    driver.until_events(&consumer, SENT).await?;

    let status = stage.mqadmin(&["topicStatus", "-t", &topic]).await?;
    ensure!(sum(&status, 3) == SENT as u64, "{status}");
    ensure!(status.lines().filter(|line| line.contains("broker-a.")).count() == 6, "{status}");
    let connected = stage.mqadmin(&["consumerConnection", "-g", &group]).await?;
    ensure!(connected.contains(&consumer) && connected.contains(&topic), "{connected}");
    let id = connected.split_whitespace().find(|word| word.contains(&format!("{consumer}#")));
    let client = id.or_else(|| connected.split_whitespace().find(|word| word.ends_with(&consumer)));
    let client = client.context("no client id")?;
    let running = stage.mqadmin(&["consumerStatus", "-g", &group, "-i", client]).await?;
    ensure!(running.contains("Consumer Properties") && running.contains(&topic), "{running}");
    let one = ["queryMsgByUniqueKey", "-t", &topic, "-i", message_id, "-g", &group, "-d", client];
    let consumed = stage.mqadmin(&one).await?;
    ensure!(consumed.contains("CR_SUCCESS"), "{consumed}");
    driver.until_events(&consumer, SENT + 1).await?;
    // A producer that had no route at startup sends its first heartbeat 30 s later.
    until("the producer to connect", EVENT_LIMIT, async || {
        let producers = format!("{producer}-producers");
        let show = ["producerConnection", "-g", &producers, "-t", &topic];
        let connected = stage.mqadmin(&show).await?;
        ensure!(connected.contains(&producer), "{connected}");
        Ok(())
    })
    .await?;
    // Consumers commit their offsets every 5 s.
    until("the consumer lag to reach zero", EVENT_LIMIT, async || {
        let progress = stage.mqadmin(&["consumerProgress", "-g", &group]).await?;
        ensure!(
            sum(&progress, 4) == SENT as u64 && progress.contains("Diff Total: 0"),
            "{progress}"
        );
        Ok(())
    })
    .await?;

    let broker = cluster.lines().find(|line| line.contains("broker-a.0"));
    let address = broker.and_then(|line| line.split_whitespace().nth(3)).context("no address")?;
    let all = stage.mqadmin(&["brokerConsumeStats", "-b", address]).await?;
    ensure!(all.contains(&group), "{all}");
    let status = stage.mqadmin(&["brokerStatus", "-b", address]).await?;
    ensure!(status.contains("msgPutTotalTodayNow"), "{status}");
    let rates = stage.mqadmin(&["statsAll", "-t", &topic]).await?;
    ensure!(rates.contains(&group), "{rates}");
    let producers = stage.mqadmin(&["producer", "-b", address]).await?;
    ensure!(producers.contains(&producer), "{producers}");
    let messages = stage.mqadmin(&["printMsg", "-t", &topic]).await?;
    ensure!(messages.contains(message_id), "{messages}");

    stage.mqadmin(&["resetOffsetByTime", "-g", &group, "-t", &topic, "-s", "0"]).await?;
    let events = driver.until_events(&consumer, 2 * SENT + 1).await?;
    let bodies = bodies(&events);
    let twice = |number: usize| bodies.iter().filter(|it| **it == number.to_string()).count() >= 2;
    ensure!((0..SENT).all(twice), "{bodies:?}");
    driver.ask("stop", &consumer, json!({})).await?;

    mqadmin_shows_settings(stage, &topic, &group).await?;
    mqadmin_moves_offsets(stage, &topic, &group).await?;

    stage.mqadmin(&["deleteTopic", "-c", "DefaultCluster", "-t", &topic]).await?;
    until("the topic to be deleted", EVENT_LIMIT, async || {
        let topics = stage.mqadmin(&["topicList"]).await?;
        ensure!(!topics.lines().any(|line| line.trim() == topic), "{topics}");
        Ok(())
    })
    .await?;

    let line = format!("group {group}");
    ensure!(stage.cluster.inventory().await?.contains(&line), "the group was deleted with the topic");
    let deleted = stage.mqadmin(&["deleteSubGroup", "-c", "DefaultCluster", "-g", &group]).await?;
    ensure!(!stage.cluster.inventory().await?.contains(&line), "the group was not deleted: {deleted}");
    Ok(())
}

/// Checks that `mqadmin` shows two queues per broker name for the topic, and five retries for the
/// group.
async fn mqadmin_shows_settings(stage: &Stage<'_>, topic: &str, group: &str) -> anyhow::Result<()> {
    let route = stage.mqadmin(&["topicRoute", "-t", topic]).await?;
    ensure!(route.matches(r#""writeQueueNums":2"#).count() == 3, "{route}");
    let clusters = stage.mqadmin(&["topicClusterList", "-t", topic]).await?;
    ensure!(clusters.trim() == "DefaultCluster", "{clusters}");
    let shown = stage.mqadmin(&["getConsumerConfig", "-g", group]).await?;
    let retries = shown.lines().find(|line| line.starts_with("retryMaxTimes"));
    ensure!(retries.is_some_and(|line| line.trim().ends_with(" 5")), "{shown}");
    let shown = stage.mqadmin(&["getBrokerConfig", "-c", "DefaultCluster"]).await?;
    ensure!(shown.contains("SYNC_FLUSH"), "{shown}");
    let path = stage.directory.to_string_lossy();
    stage.mqadmin(&["exportMetadata", "-c", "DefaultCluster", "-f", &path]).await?;
    let exported = std::fs::read(stage.directory.join("metadata.json"))?;
    let exported: serde_json::Value = serde_json::from_slice(&exported)?;
    ensure!(exported["topicConfigTable"][topic]["writeQueueNums"] == 6, "{exported}");
    ensure!(exported["subscriptionGroupTable"][group]["retryMaxTimes"] == 5, "{exported}");
    Ok(())
}

/// Sends one more message, which the group skips while it has no members.
async fn mqadmin_moves_offsets(stage: &Stage<'_>, topic: &str, group: &str) -> anyhow::Result<()> {
    let queue = ["-t", topic, "-b", "broker-a.1", "-i", "1"];
    let send = [&["sendMessage", "-p", "by hand", "-k", "last-key"], &queue[..]].concat();
    let sent = stage.mqadmin(&send).await?;
    ensure!(sent.contains("SEND_OK"), "{sent}");
    let status = stage.mqadmin(&["topicStatus", "-t", topic]).await?;
    let end = status.lines().find_map(|line| match Vec::from_iter(line.split_whitespace())[..] {
        ["broker-a.1", "1", _, end, ..] => end.parse::<u64>().ok(),
        _ => None,
    });
    let last = (end.context("the queue is not listed")? - 1).to_string();
    let found = stage.mqadmin(&[&["queryMsgByOffset", "-o", &last], &queue[..]].concat()).await?;
    ensure!(found.contains("last-key"), "{found}");

    stage.mqadmin(&["skipAccumulatedMessage", "-g", group, "-t", topic]).await?;
    let progress = stage.mqadmin(&["consumerProgress", "-g", group]).await?;
    ensure!(sum(&progress, 4) == sum(&status, 3), "{progress}");
    Ok(())
}

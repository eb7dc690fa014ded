//! Scenario for RocketMQ's admin tool `mqadmin`.

use anyhow::{Context, ensure};
use raftmq_chaos_tests::driver::{Client, EVENT_TIMEOUT, sorted_bodies};
use raftmq_test_cluster::eventually;
use serde_json::json;

use crate::TestContext;

impl TestContext<'_> {
    /// Runs an `mqadmin` command, and returns its output.
    async fn mqadmin(&self, args: &[&str]) -> anyhow::Result<String> {
        let response = self.driver.request("mqadmin", "mqadmin", json!({ "args": args })).await?;
        response["printed"].as_str().map(str::to_owned).context("mqadmin printed nothing")
    }
}

fn is_queue_row(line: &str) -> bool {
    line.split_whitespace().any(|word| ["broker-a", "broker-b", "broker-c"].contains(&word))
}

/// Sums a zero-based column over the queue rows of an `mqadmin` table.
fn sum(printed: &str, column: usize) -> u64 {
    let queues = printed.lines().filter(|line| is_queue_row(line));
    let numbers =
        queues.filter_map(|line| line.split_whitespace().nth(column)?.parse::<u64>().ok());
    numbers.sum()
}

/// Creates, inspects, updates and deletes a topic and a group with `mqadmin`.
pub async fn mqadmin_manages_topics_and_groups(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    const SENT: usize = 12;
    let driver = ctx.driver;
    let topic = ctx.name("topic");
    let group = ctx.name("group");
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    let cluster = ctx.mqadmin(&["clusterList"]).await?;
    ensure!(cluster.contains("broker-a ") && !cluster.contains("spare"), "{cluster}");
    // The first round creates the topic and the group, and the second updates them.
    for (queues, retries) in [("1", "3"), ("2", "5")] {
        let queue_args = ["-r", queues, "-w", queues];
        let topic =
            [&["updateTopic", "-c", "DefaultCluster", "-t", &topic], &queue_args[..]].concat();
        let group = ["updateSubGroup", "-c", "DefaultCluster", "-g", &group, "-r", retries];
        for create in [&topic[..], &group[..]] {
            let created = ctx.mqadmin(create).await?;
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
    let found = ctx.mqadmin(&["queryMsgByKey", "-t", &topic, "-k", &key]).await?;
    // The row of a message shows its ID in two columns.
    let rows = found.lines().filter(|line| line.contains(message_id));
    ensure!(rows.count() == 1, "{message_id} is not in exactly one row of {found}");
    let found = ctx.mqadmin(&["queryMsgByUniqueKey", "-t", &topic, "-i", message_id]).await?;
    ensure!(found.contains(&key), "{found}");
    let offset_id = sent["offset_id"].as_str().context("no offset id")?;
    let mut by_id = vec!["queryMsgById", "-i", offset_id];
    // The `mqadmin` of RocketMQ 5 needs the topic, and that of RocketMQ 4 has no such option.
    if ctx.client == Client::RemotingJava {
        by_id.extend(["-t", topic.as_str()]);
    }
    let found = ctx.mqadmin(&by_id).await?;
    ensure!(found.contains(message_id) && found.contains(&key), "{found}");
    driver.consumer(&consumer, &group, &topic, json!({})).await?;
    driver.wait_for_events(&consumer, SENT).await?;

    let status = ctx.mqadmin(&["topicStatus", "-t", &topic]).await?;
    ensure!(sum(&status, 3) == SENT as u64, "{status}");
    let queue_count = 2 * ctx.cluster.broker_group_count();
    ensure!(status.lines().filter(|line| is_queue_row(line)).count() == queue_count, "{status}");
    let connected = ctx.mqadmin(&["consumerConnection", "-g", &group]).await?;
    ensure!(connected.contains(&consumer) && connected.contains(&topic), "{connected}");
    let id = connected.split_whitespace().find(|word| word.contains(&format!("{consumer}#")));
    let client = id.or_else(|| connected.split_whitespace().find(|word| word.ends_with(&consumer)));
    let client = client.context("no client id")?;
    let running = ctx.mqadmin(&["consumerStatus", "-g", &group, "-i", client]).await?;
    ensure!(running.contains("Consumer Properties") && running.contains(&topic), "{running}");
    let consume_directly =
        ["queryMsgByUniqueKey", "-t", &topic, "-i", message_id, "-g", &group, "-d", client];
    let consumed = ctx.mqadmin(&consume_directly).await?;
    ensure!(consumed.contains("CR_SUCCESS"), "{consumed}");
    driver.wait_for_events(&consumer, SENT + 1).await?;
    // A producer that had no route at startup sends its first heartbeat 30 s later.
    eventually("the producer to connect", EVENT_TIMEOUT, async || {
        let producers = format!("{producer}-producers");
        let show = ["producerConnection", "-g", &producers, "-t", &topic];
        let connected = ctx.mqadmin(&show).await?;
        ensure!(connected.contains(&producer), "{connected}");
        Ok(())
    })
    .await?;
    // Consumers commit their offsets every 5 s.
    eventually("the consumer lag to reach zero", EVENT_TIMEOUT, async || {
        let progress = ctx.mqadmin(&["consumerProgress", "-g", &group]).await?;
        ensure!(
            sum(&progress, 4) == SENT as u64 && progress.contains("Diff Total: 0"),
            "{progress}"
        );
        Ok(())
    })
    .await?;

    // `brokerConsumeStats` omits empty queues, and each thread of the producer starts at a random queue.
    let used_queue = status.lines().find(|line| sum(line, 3) > 0);
    let name = used_queue.and_then(|line| line.split_whitespace().next()).context("no messages")?;
    let broker = cluster.lines().find(|line| line.split_whitespace().nth(1) == Some(name));
    let address = broker.and_then(|line| line.split_whitespace().nth(3)).context("no address")?;
    let all = ctx.mqadmin(&["brokerConsumeStats", "-b", address]).await?;
    ensure!(all.contains(&group), "{all}");
    let status = ctx.mqadmin(&["brokerStatus", "-b", address]).await?;
    ensure!(status.contains("msgPutTotalTodayNow"), "{status}");
    let rates = ctx.mqadmin(&["statsAll", "-t", &topic]).await?;
    ensure!(rates.contains(&group), "{rates}");
    let received_today = rates
        .lines()
        .find(|line| line.contains(&group))
        .and_then(|line| line.split_whitespace().nth(5));
    ensure!(received_today == Some(&SENT.to_string()), "{rates}");
    let producers = ctx.mqadmin(&["producer", "-b", address]).await?;
    ensure!(producers.contains(&producer), "{producers}");
    let messages = ctx.mqadmin(&["printMsg", "-t", &topic]).await?;
    ensure!(messages.contains(message_id), "{messages}");

    ctx.mqadmin(&["resetOffsetByTime", "-g", &group, "-t", &topic, "-s", "0"]).await?;
    let events = driver.wait_for_events(&consumer, 2 * SENT + 1).await?;
    let bodies = sorted_bodies(&events);
    let twice =
        |number: usize| bodies.iter().filter(|body| **body == number.to_string()).count() >= 2;
    ensure!((0..SENT).all(twice), "{bodies:?}");
    driver.request("stop", &consumer, json!({})).await?;

    mqadmin_shows_settings(ctx, &topic, &group).await?;
    mqadmin_moves_offsets(ctx, &topic, &group).await?;
    mqadmin_restricts_and_clones(ctx, &topic, &group).await?;

    ctx.mqadmin(&["deleteTopic", "-c", "DefaultCluster", "-t", &topic]).await?;
    eventually("the topic to be deleted", EVENT_TIMEOUT, async || {
        let topics = ctx.mqadmin(&["topicList"]).await?;
        ensure!(!topics.lines().any(|line| line.trim() == topic), "{topics}");
        Ok(())
    })
    .await?;

    let line = format!("group {group}");
    ensure!(ctx.cluster.inventory().await?.contains(&line), "the group was deleted with the topic");
    let deleted = ctx.mqadmin(&["deleteSubGroup", "-c", "DefaultCluster", "-g", &group]).await?;
    ensure!(
        !ctx.cluster.inventory().await?.contains(&line),
        "the group was not deleted: {deleted}"
    );
    Ok(())
}

/// Checks that `mqadmin` shows two queues per broker group for the topic, and five retries for the
/// group.
async fn mqadmin_shows_settings(
    ctx: &TestContext<'_>,
    topic: &str,
    group: &str,
) -> anyhow::Result<()> {
    let route = ctx.mqadmin(&["topicRoute", "-t", topic]).await?;
    ensure!(
        route.matches(r#""readQueueNums":2"#).count() == ctx.cluster.broker_group_count(),
        "{route}"
    );
    let clusters = ctx.mqadmin(&["topicClusterList", "-t", topic]).await?;
    ensure!(clusters.trim() == "DefaultCluster", "{clusters}");
    let shown = ctx.mqadmin(&["getConsumerConfig", "-g", group]).await?;
    let retries = shown.lines().find(|line| line.starts_with("retryMaxTimes"));
    ensure!(retries.is_some_and(|line| line.trim().ends_with(" 5")), "{shown}");
    let shown = ctx.mqadmin(&["getBrokerConfig", "-c", "DefaultCluster"]).await?;
    ensure!(shown.contains("SYNC_FLUSH"), "{shown}");
    let directory = ctx.directory.join(ctx.name("export"));
    std::fs::create_dir_all(&directory)?;
    let path = directory.to_string_lossy();
    ctx.mqadmin(&["exportMetadata", "-c", "DefaultCluster", "-f", &path]).await?;
    let exported = std::fs::read(directory.join("metadata.json"))?;
    let exported: serde_json::Value = serde_json::from_slice(&exported)?;
    ensure!(
        exported["topicConfigTable"][topic]["writeQueueNums"]
            == 2 * ctx.cluster.broker_group_count(),
        "{exported}"
    );
    ensure!(exported["subscriptionGroupTable"][group]["retryMaxTimes"] == 5, "{exported}");
    Ok(())
}

/// Sends one more message while the group has no members, and checks that `skipAccumulatedMessage`
/// moves the group's offsets past it.
async fn mqadmin_moves_offsets(
    ctx: &TestContext<'_>,
    topic: &str,
    group: &str,
) -> anyhow::Result<()> {
    let queue = ["-t", topic, "-b", "broker-a", "-i", "1"];
    let send = [&["sendMessage", "-p", "by hand", "-k", "last-key"], &queue[..]].concat();
    let sent = ctx.mqadmin(&send).await?;
    ensure!(sent.contains("SEND_OK"), "{sent}");
    let status = ctx.mqadmin(&["topicStatus", "-t", topic]).await?;
    let end =
        status.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["broker-a", "1", _, end, ..] => end.parse::<u64>().ok(),
            _ => None,
        });
    let last = (end.context("the queue is not listed")? - 1).to_string();
    let found = ctx.mqadmin(&[&["queryMsgByOffset", "-o", &last], &queue[..]].concat()).await?;
    ensure!(found.contains("last-key"), "{found}");

    ctx.mqadmin(&["skipAccumulatedMessage", "-g", group, "-t", topic]).await?;
    let progress = ctx.mqadmin(&["consumerProgress", "-g", group]).await?;
    ensure!(sum(&progress, 4) == sum(&status, 3), "{progress}");
    Ok(())
}

/// Makes the topic read-only, creates a paused group, and clones the offsets of `group` to it.
async fn mqadmin_restricts_and_clones(
    ctx: &TestContext<'_>,
    topic: &str,
    group: &str,
) -> anyhow::Result<()> {
    let cluster = ["-c", "DefaultCluster"];
    let clone = ctx.name("clone");
    ctx.mqadmin(&[&["updateTopicPerm", "-t", topic, "-p", "4"], &cluster[..]].concat()).await?;
    // Name servers learn of the change from the leader's next registration.
    eventually("the route to be read-only", EVENT_TIMEOUT, async || {
        let route = ctx.mqadmin(&["topicRoute", "-t", topic]).await?;
        ensure!(route.contains(r#""perm":4"#) && !route.contains(r#""perm":6"#), "{route}");
        Ok(())
    })
    .await?;

    ctx.mqadmin(&[&["updateSubGroup", "-g", &clone, "-s", "false"], &cluster[..]].concat()).await?;
    let shown = ctx.mqadmin(&["getConsumerConfig", "-g", &clone]).await?;
    let enabled = shown.lines().find(|line| line.starts_with("consumeEnable"));
    ensure!(enabled.is_some_and(|line| line.trim().ends_with(" false")), "{shown}");

    ctx.mqadmin(&["cloneGroupOffset", "-s", group, "-d", &clone, "-t", topic]).await?;
    let original = ctx.mqadmin(&["consumerProgress", "-g", group]).await?;
    let cloned = ctx.mqadmin(&["consumerProgress", "-g", &clone]).await?;
    ensure!(sum(&cloned, 4) == sum(&original, 4), "{cloned}");
    Ok(())
}

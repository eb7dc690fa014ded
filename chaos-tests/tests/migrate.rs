//! Tests `raftmq migrate` between Apache RocketMQ and RaftMQ with real servers and a real client. A
//! benchmark compares how fast that client catches up on each.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, ensure};
use raftmq_chaos_tests::driver::{Client, Driver, sorted_bodies};
use raftmq_chaos_tests::rocketmq::single::RocketMq;
use raftmq_client::remoting;
use raftmq_proto::names;
use raftmq_proto::raftmq::CreateTopicRequest;
use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{Frame, codes};
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::process::Process;
use raftmq_test_cluster::{eventually, paths, report_measurement};
use serde_json::{Value, json};

const START_TIMEOUT: Duration = Duration::from_secs(120);
const COPY_TIMEOUT: Duration = Duration::from_secs(90);
const CONSUMED: usize = 40;
const SENT: usize = 400;
/// The number of 1 KiB messages that the benchmark consumer catches up on.
const BACKLOG: u64 = 200_000;
/// The number of measured rounds, which follow one warm-up round.
const ROUNDS: usize = 3;

async fn create_topic(driver: &Driver, topic: &str) -> anyhow::Result<()> {
    let create = ["updateTopic", "-c", "DefaultCluster", "-t", topic, "-r", "4", "-w", "4"];
    eventually("the brokers", START_TIMEOUT, async || {
        let response = driver.request("mqadmin", "mqadmin", json!({ "args": create })).await?;
        ensure!(
            response["printed"].as_str().is_some_and(|printed| printed.contains("success")),
            "{response}"
        );
        Ok(())
    })
    .await
}

async fn send(driver: &Driver, topic: &str, numbers: std::ops::Range<usize>) -> anyhow::Result<()> {
    for number in numbers {
        // Some bodies are large enough to be compressed.
        let body =
            if number % 50 == 7 { format!("{number} ").repeat(3_000) } else { number.to_string() };
        let options = json!({ "tag": "t", "keys": format!("k{number}") });
        driver.send("producer", topic, &[&body], options).await?;
    }
    Ok(())
}

fn migrate_command(from: &str, to: &str, topic: &str) -> anyhow::Result<Command> {
    let mut command = paths::command()?;
    command.args(["migrate", "--from", from, "--to", to, topic]).stdout(Stdio::piped());
    Ok(command)
}

/// Runs `raftmq migrate --once`, and returns its report.
async fn migrate_once(from: &str, to: &str, topic: &str) -> anyhow::Result<String> {
    let mut command = migrate_command(from, to, topic)?;
    command.arg("--once");
    let running = tokio::task::spawn_blocking(move || command.output());
    let output = tokio::time::timeout(COPY_TIMEOUT, running)
        .await
        .context("the migration timed out")???;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let report = text(&output.stdout);
    let error = text(&output.stderr);
    ensure!(output.status.success() || error.contains("still owes messages"), "{error}");
    ensure!(output.status.success() == report.contains("complete: "), "{report}{error}");
    Ok(report)
}

/// Checks that a dead letter of one group and a pending retry of another are migrated.
async fn check_retries_and_dead_letters_migrate(
    (old, old_client): (&RocketMq, &Driver),
    (new, new_client): (&Cluster, &Driver),
) -> anyhow::Result<()> {
    create_topic(old_client, "failing").await?;
    let never = json!({ "failures": { "bad": 9 }, "retries_max": 0 });
    old_client.consumer("never", "never", "failing", never).await?;
    old_client.consumer("later", "later", "failing", json!({ "failures": { "bad": 1 } })).await?;
    old_client.send("producer", "failing", &["bad"], json!({})).await?;
    old_client.send("producer", "failing", &["in two hours"], json!({ "delay_level": 18 })).await?;
    for group in ["never", "later"] {
        old_client.wait_for_events(group, 1).await?;
    }
    // The driver reports a delivery before the client sends the failed message back to the broker.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for group in ["never", "later"] {
        old_client.request("stop", group, json!({})).await?;
    }
    migrate_once(&old.name_server, &new.endpoint(), "failing").await?;

    let dead_letter_topic = names::dead_letter_topic("never");
    for copied in [1, 0] {
        let report = migrate_once(&old.name_server, &new.endpoint(), &dead_letter_topic).await?;
        ensure!(report.contains(&format!(" {copied} copied, 0 left")), "{report}");
    }
    let mut peek = paths::command()?;
    peek.args(["dlq", "peek", "never", "--admin", &new.admin_addresses().join(",")]);
    let peeked = String::from_utf8(peek.output()?.stdout)?;
    ensure!(peeked.contains("from topic failing"), "a redrive needs the original topic: {peeked}");
    new.create_topics_and_groups(&[], &["dead".to_owned()]).await?;
    new_client.consumer("dead", "dead", &dead_letter_topic, json!({})).await?;
    let events = new_client.wait_for_events("dead", 1).await?;
    ensure!(sorted_bodies(&events) == ["bad"] && events[0]["attempt"] == 2, "{events:?}");

    new_client.consumer("later", "later", "failing", json!({})).await?;
    let report = eventually("the retry", COPY_TIMEOUT, async || {
        let report = migrate_once(&old.name_server, &new.endpoint(), "failing").await?;
        ensure!(!new_client.events("later").is_empty(), "the retry has not arrived: {report}");
        Ok(report)
    })
    .await?;
    let events = new_client.events("later");
    ensure!(sorted_bodies(&events) == ["bad"] && events[0]["attempt"] == 2, "{events:?}");
    ensure!(report.contains(" 1 delayed messages, 0 half messages"), "{report}");
    Ok(())
}

/// Waits until the migration has printed `count` reports with `copied` messages and no lag.
async fn wait_for_reports(copy: &Process, copied: usize, count: usize) -> anyhow::Result<()> {
    let report = format!(": {copied} copied, 0 left");
    eventually("a report", COPY_TIMEOUT, async || {
        let printed = copy.stdout()?;
        ensure!(printed.matches(&report).count() >= count, "{printed}{}", copy.log_tail());
        Ok(())
    })
    .await
}

/// Follows the steps of `docs/guides/migrate.md` while one migration runs. The consumer
/// group has the same name as the topic.
async fn cut_over(
    directory: &Path,
    topic: &str,
    (from, source_client): (&str, &Driver),
    (to, target_client): (&str, &Driver),
) -> anyhow::Result<()> {
    send(source_client, topic, 0..20).await?;
    source_client.consumer(topic, topic, topic, json!({})).await?;
    let mut copy = Process::start(topic, directory, migrate_command(from, to, topic)?)?;
    wait_for_reports(&copy, 20, 1).await?;
    send(source_client, topic, 20..40).await?;
    source_client.wait_for_events(topic, 40).await?;

    // Move the consumer group. Each copy round syncs the group's offsets and prints a report. Wait
    // for two reports, because the first round may have begun before the old consumer stopped.
    source_client.request("stop", topic, json!({})).await?;
    send(source_client, topic, 40..60).await?;
    wait_for_reports(&copy, 60, 2).await?;
    target_client.consumer(topic, topic, topic, json!({})).await?;

    // One producer has moved to the target, while another still sends to the source.
    send(target_client, topic, 60..80).await?;
    send(source_client, topic, 80..100).await?;
    wait_for_reports(&copy, 80, 1).await?;
    copy.terminate()?;
    let is_success = copy.wait_for_exit(COPY_TIMEOUT).await?.success();
    let is_complete = copy.stdout()?.trim_end().ends_with("no message of these topics");
    ensure!(is_success == is_complete, "{}", copy.log_tail());

    let events = target_client.wait_for_events(topic, 60).await?;
    let received =
        sorted_bodies(&events).into_iter().filter_map(|body| body.split(' ').next()?.parse().ok());
    let mut numbers: Vec<usize> = received.collect();
    numbers.sort_unstable();
    ensure!(numbers == (40..100).collect::<Vec<_>>(), "{topic}: received {numbers:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn topics_and_their_groups_migrate_in_both_directions() -> anyhow::Result<()> {
    let directory = paths::scratch("migrate")?;
    let old = RocketMq::start(&directory)?;
    let new = Cluster::start(&directory, ClusterSize::default()).await?;
    Client::RemotingJava.build()?;
    let start = |name: &str, name_server: &str| {
        Driver::start(Client::RemotingJava, name_server, &directory.join(name))
    };
    let old_client = start("before", &old.name_server)?;
    let new_client = start("after", &new.endpoint())?;
    create_topic(&old_client, "orders").await?;
    old_client.producer("producer", "orders", json!({})).await?;
    send(&old_client, "orders", 0..CONSUMED).await?;
    old_client.consumer("reader", "readers", "orders", json!({})).await?;
    old_client.wait_for_events("reader", CONSUMED).await?;
    old_client.request("stop", "reader", json!({})).await?;
    let retries = ["updateSubGroup", "-c", "DefaultCluster", "-g", "readers", "-r", "5"];
    old_client.request("mqadmin", "mqadmin", json!({ "args": retries })).await?;
    // Create and delete a second group. RocketMQ keeps its offsets, which must not be migrated.
    for command in [
        "updateSubGroup -c DefaultCluster -g gone",
        "cloneGroupOffset -s readers -d gone -t orders",
        // With automatic creation enabled, RocketMQ 5.5 recreates the group while deleting it.
        "updateBrokerConfig -c DefaultCluster -k autoCreateSubscriptionGroup -v false",
        "deleteSubGroup -c DefaultCluster -g gone",
        "updateBrokerConfig -c DefaultCluster -k autoCreateSubscriptionGroup -v true",
    ] {
        let args = command.split(' ').collect::<Vec<_>>();
        old_client.request("mqadmin", "mqadmin", json!({ "args": args })).await?;
    }
    send(&old_client, "orders", CONSUMED..SENT).await?;

    // Kill the migration and restart it. No message may be lost or duplicated.
    let mut killed =
        migrate_command(&old.name_server, &new.endpoint(), "orders")?.arg("--once").spawn()?;
    eventually("the first copied messages", COPY_TIMEOUT, async || {
        ensure!(!new.stored_messages("orders").await?.is_empty(), "no message has been copied");
        Ok(())
    })
    .await?;
    killed.kill()?;
    killed.wait()?;
    let report = migrate_once(&old.name_server, &new.endpoint(), "orders").await?;
    ensure!(report.contains("0 left, offsets of 1 group"), "{report}");
    let mut list = paths::command()?;
    list.args(["group", "list", "--output=json", "--admin", &new.admin_addresses().join(",")]);
    eventually("the group with its 5 retries", COPY_TIMEOUT, async || {
        let listed = String::from_utf8(list.output()?.stdout)?;
        ensure!(listed.contains(r#""max_attempts":6,"#), "{listed}");
        Ok(())
    })
    .await?;
    let stored = new.stored_messages("orders").await?;
    let ids: BTreeSet<_> = stored.iter().map(|message| &message.id).collect();
    ensure!(
        (stored.len(), ids.len()) == (SENT, SENT),
        "{} stored, {} ids",
        stored.len(),
        ids.len()
    );

    new_client.consumer("reader", "readers", "orders", json!({})).await?;
    let events = new_client.wait_for_events("reader", SENT - CONSUMED).await?;
    tokio::time::sleep(Duration::from_secs(2)).await;
    ensure!(
        new_client.events("reader").len() == SENT - CONSUMED,
        "consumed messages were redelivered"
    );
    let received =
        sorted_bodies(&events).into_iter().filter_map(|body| body.split(' ').next()?.parse().ok());
    ensure!(
        received.collect::<BTreeSet<usize>>() == (CONSUMED..SENT).collect(),
        "received the wrong messages"
    );

    // The group has consumed further on RaftMQ. Another migration must not rewind it to its
    // RocketMQ offsets, even while the group has no members.
    new_client.request("stop", "reader", json!({})).await?;
    eventually("the final offsets of the group", COPY_TIMEOUT, async || {
        let unconsumed = new.unconsumed("readers").await?;
        ensure!(unconsumed == 0, "{unconsumed} messages are left to consume");
        Ok(())
    })
    .await?;
    migrate_once(&old.name_server, &new.endpoint(), "orders").await?;
    ensure!(new.unconsumed("readers").await? == 0, "the migration rewound the group");

    check_retries_and_dead_letters_migrate((&old, &old_client), (&new, &new_client)).await?;

    // The migration rejects a target topic that already has other messages.
    new_client.producer("producer", "both", json!({})).await?;
    new.create_topics_and_groups(&["both".to_owned()], &[]).await?;
    create_topic(&old_client, "both").await?;
    send(&old_client, "both", 0..9).await?;
    send(&new_client, "both", 0..9).await?;
    let result = migrate_once(&old.name_server, &new.endpoint(), "both").await;
    let error = result.err().context("the migration mixed copies with other messages")?.to_string();
    ensure!(error.contains("none of the latest is a copy"), "{error}");

    // Migrate back from RaftMQ to RocketMQ.
    new.create_topics_and_groups(&["back".to_owned()], &[]).await?;
    send(&new_client, "back", 0..CONSUMED).await?;
    new.create_topics_and_groups(&[], &["returning".to_owned()]).await?;
    new_client.consumer("back", "returning", "back", json!({})).await?;
    new_client.wait_for_events("back", CONSUMED).await?;
    new_client.request("stop", "back", json!({})).await?;
    eventually("the final offsets of the group", COPY_TIMEOUT, async || {
        ensure!(new.unconsumed("returning").await? == 0, "messages are left to consume");
        Ok(())
    })
    .await?;
    send(&new_client, "back", CONSUMED..2 * CONSUMED).await?;
    migrate_once(&new.endpoint(), &old.name_server, "back").await?;
    old_client.consumer("back", "returning", "back", json!({})).await?;
    let events = old_client.wait_for_events("back", CONSUMED).await?;
    let received =
        sorted_bodies(&events).into_iter().filter_map(|body| body.split(' ').next()?.parse().ok());
    ensure!(
        received.collect::<BTreeSet<usize>>() == (CONSUMED..2 * CONSUMED).collect(),
        "received the wrong messages"
    );

    // Migrate continuously, with one topic in each direction.
    create_topic(&old_client, "coming").await?;
    let going = ["going".to_owned()];
    let endpoint = new.endpoint();
    new.create_topics_and_groups(&going, &going).await?;
    let rocketmq = (old.name_server.as_str(), &old_client);
    let raftmq = (endpoint.as_str(), &new_client);
    tokio::try_join!(
        cut_over(&directory, "coming", rocketmq, raftmq),
        cut_over(&directory, "going", raftmq, rocketmq),
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn group_that_has_moved_for_one_topic_resumes_its_second_topic() -> anyhow::Result<()> {
    let directory = paths::scratch("migrate-second")?;
    let old = RocketMq::start(&directory)?;
    let new = Cluster::start(&directory, ClusterSize::default()).await?;
    Client::RemotingJava.build()?;
    let old_client = Driver::start(Client::RemotingJava, &old.name_server, &directory.join("old"))?;
    let new_client = Driver::start(Client::RemotingJava, &new.endpoint(), &directory.join("new"))?;
    old_client.producer("producer", "first", json!({})).await?;
    for topic in ["first", "second"] {
        create_topic(&old_client, topic).await?;
        send(&old_client, topic, 0..CONSUMED).await?;
        old_client.consumer(topic, "readers", topic, json!({})).await?;
        old_client.wait_for_events(topic, CONSUMED).await?;
        old_client.request("stop", topic, json!({})).await?;
        send(&old_client, topic, CONSUMED..CONSUMED + 4).await?;
    }
    migrate_once(&old.name_server, &new.endpoint(), "first").await?;
    new_client.consumer("first", "readers", "first", json!({})).await?;
    new_client.wait_for_events("first", 4).await?;

    migrate_once(&old.name_server, &new.endpoint(), "second").await?;
    new_client.request("stop", "first", json!({})).await?;
    new_client.consumer("second", "readers", "second", json!({})).await?;
    new_client.wait_for_events("second", 4).await?;
    eventually("the final offsets of the group", COPY_TIMEOUT, async || {
        ensure!(new.unconsumed("readers").await? == 0, "messages are left to consume");
        Ok(())
    })
    .await?;
    let events = new_client.events("second");
    ensure!(sorted_bodies(&events) == ["40", "41", "42", "43"], "{events:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deliveries_that_a_pop_consumer_has_not_acknowledged_migrate() -> anyhow::Result<()> {
    let directory = paths::scratch("migrate-pop")?;
    let old = RocketMq::start(&directory)?;
    let new = Cluster::start(&directory, ClusterSize::default()).await?;
    Client::RemotingJava.build()?;
    let old_client = Driver::start(Client::RemotingJava, &old.name_server, &directory.join("old"))?;
    let new_client = Driver::start(Client::RemotingJava, &new.endpoint(), &directory.join("new"))?;
    create_topic(&old_client, "orders").await?;
    old_client.producer("producer", "orders", json!({})).await?;
    send(&old_client, "orders", 0..20).await?;

    // This is the request with which RocketMQ's proxy receives for a gRPC consumer.
    let source = remoting::Cluster::new(old.name_server.clone());
    let pop = Frame::request(codes::POP_MESSAGE)
        .with("consumerGroup", "readers")
        .with("topic", "orders")
        .with("queueId", -1)
        .with("maxMsgNums", 32)
        .with("invisibleTime", 15_000)
        .with("pollTime", 0)
        .with("bornTime", UNIX_EPOCH.elapsed()?.as_millis())
        .with("initMode", 0)
        .with("expType", "TAG")
        .with("exp", "*");
    let popped = Record::decode_all(source.call_broker("old", pop).await?.body);
    ensure!(popped.is_some_and(|records| records.len() == 20), "the pop lacks messages");

    let report = migrate_once(&old.name_server, &new.endpoint(), "orders").await?;
    ensure!(report.contains("20 copied, 0 left") && report.contains("unfinished"), "{report}");
    new_client.consumer("reader", "readers", "orders", json!({ "kind": "pop" })).await?;
    eventually("the end of the migration", START_TIMEOUT, async || {
        let report = migrate_once(&old.name_server, &new.endpoint(), "orders").await?;
        ensure!(report.contains("complete: "), "{report}");
        Ok(())
    })
    .await?;
    // Nothing is copied after the report of completion.
    drop(old);
    let events = new_client.wait_for_events("reader", 20).await?;
    let bodies: BTreeSet<_> = sorted_bodies(&events).into_iter().collect();
    ensure!(
        bodies.len() == 20 && events.iter().all(|event| event["topic"] == "orders"),
        "{events:?}"
    );
    Ok(())
}

/// Sends to the topic `bench` until it has at least `BACKLOG` messages.
async fn fill(name_server: &str) -> anyhow::Result<()> {
    let mut sent = 0;
    eventually("the backlog", COPY_TIMEOUT, async || {
        let mut command = paths::command()?;
        command.args(["bench", "send", "--remoting", "--output=json", "--endpoint", name_server]);
        command.args(["--messages-per-request=32", "--concurrency=16", "--rate=51200"]);
        command.args(["--seconds=1", "--warmup-seconds=0"]);
        let output = tokio::task::spawn_blocking(move || command.output()).await??;
        let report: Value = serde_json::from_slice(&output.stdout)
            .with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?;
        sent += report["messages"].as_u64().context("the report has no message count")?;
        ensure!(sent >= BACKLOG, "sent {sent} messages so far; last report: {report}");
        Ok(())
    })
    .await
}

/// Returns the rate, in messages per second from the first message on, at which a new group reads
/// the backlog.
async fn catch_up(driver: &Driver, group: &str) -> anyhow::Result<u64> {
    driver.consumer(group, group, "bench", json!({ "kind": "count", "count": BACKLOG })).await?;
    let events = driver.wait_for_events(group, 1).await?;
    driver.request("stop", group, json!({})).await?;
    Ok(BACKLOG * 1_000_000_000
        / events[0]["took_ns"].as_u64().context("the event has no duration")?)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "a benchmark: make bench SUITE=limits PARTS=catch-up"]
async fn a_remoting_consumer_catches_up_as_fast_as_on_rocketmq() -> anyhow::Result<()> {
    let directory = paths::scratch("catch-up")?;
    Client::RemotingJava.build()?;
    let start = |name: &str, name_server: &str| {
        Driver::start(Client::RemotingJava, name_server, &directory.join(name))
    };
    let rocketmq = RocketMq::start(&directory)?;
    let driver = start("client", &rocketmq.name_server)?;
    create_topic(&driver, "bench").await?;
    fill(&rocketmq.name_server).await?;
    let mut servers = vec![("RocketMQ, one broker", driver, Vec::new())];

    let groups: Vec<_> = (0..=ROUNDS).map(|round| format!("round-{round}")).collect();
    // Use the same number of queues as on RocketMQ.
    let topic = CreateTopicRequest { name: "bench".into(), queue_count: 4, ..Default::default() };
    let mut clusters = Vec::new();
    for (name, brokers) in [("RaftMQ, one node", 1), ("RaftMQ, three nodes", 3)] {
        let cluster_dir = directory.join(format!("raftmq-{brokers}"));
        std::fs::create_dir_all(&cluster_dir)?;
        let cluster =
            Cluster::start(&cluster_dir, ClusterSize { brokers, ..ClusterSize::default() }).await?;
        cluster.create_topics_and_groups(&[], &groups).await?;
        cluster.create_with(std::slice::from_ref(&topic), &[]).await?;
        fill(&cluster.endpoint()).await?;
        servers.push((name, start(&format!("client-{brokers}"), &cluster.endpoint())?, Vec::new()));
        clusters.push(cluster);
    }

    // Alternate between the servers, so that other load on the machine affects them equally.
    for group in &groups {
        for (name, driver, rates) in &mut servers {
            rates.push(catch_up(driver, group).await.context(*name)?);
        }
    }
    let mut medians = Vec::new();
    for (name, _, mut rates) in servers {
        let warm = &mut rates[1..];
        warm.sort_unstable();
        println!("{name}: {} messages/s, the median of {warm:?}", warm[ROUNDS / 2]);
        medians.push(warm[ROUNDS / 2]);
    }
    // Delete the data, which takes more than a gigabyte.
    drop((rocketmq, clusters));
    std::fs::remove_dir_all(&directory)?;
    report_measurement("catch_up_time_percent_of_rocketmq", (100 * medians[0] / medians[1]).into());
    Ok(())
}

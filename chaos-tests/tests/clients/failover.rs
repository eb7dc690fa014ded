//! Failover scenarios: brokers are killed while clients send and consume. A killed broker stays
//! down until the clients have recovered without it. The failover matrix in `tests/failover.rs`
//! covers longer outages, frozen brokers and host names.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use raftmq_chaos_tests::driver::{Driver, sorted_bodies};
use raftmq_proto::raftmq::{CreateTopicRequest, TopicSettings};
use raftmq_proto::v2::MessageType;
use raftmq_test_cluster::cluster::{Cluster, ClusterSize};
use raftmq_test_cluster::site::ServerPlacement;
use raftmq_test_cluster::{eventually, report_measurement};
use serde_json::json;

use crate::order::ensure_order_of_queues;
use crate::{TestContext, merged_events, start_driver};

const KILLS: usize = 3;
/// The number of sends that must succeed while a killed leader is down. They reach every queue.
const SENDS_WHILE_DOWN: usize = 50;
/// The IDs of two orderly consumers in one group. Orderly consumers lock their queues.
const ORDERLY: [&str; 2] = ["one", "other"];
/// The number of message groups, which is large enough to cover every queue in a route.
const MESSAGE_GROUPS: usize = 24;
/// The number of messages per message group. The first ones are in flight when the broker is
/// killed.
const MESSAGES_PER_GROUP: usize = 20;
/// The time for which all brokers are up before the next kill. A producer needs no new route,
/// because its route has every node under some name.
const RECOVERY_TIME: Duration = Duration::from_secs(3);
/// The duration of a send from which one of its attempts may have timed out on a healthy node. The
/// client's retry is then stored again.
const SLOW_SEND: Duration = Duration::from_secs(2);
const SEND_INTERVAL: Duration = Duration::from_millis(10);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(60);
/// The time allowed for the routes to reflect the state of the leader's followers.
const ROUTE_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a dedicated cluster with spare names, and a driver (client wrapper process) for one scenario.
async fn start(ctx: &TestContext<'_>) -> anyhow::Result<(Cluster, Driver)> {
    let directory = ctx.directory.join(ctx.name("cluster"));
    std::fs::create_dir_all(&directory)?;
    let site_for = |name: &str| ServerPlacement::loopback(&directory, name);
    let options = ["--spare-names"];
    let cluster = Cluster::start_at(&directory, ClusterSize::default(), &options, site_for).await?;
    let driver = start_driver(ctx.client, &cluster, &directory.join("client"))?;
    Ok((cluster, driver))
}

/// Starts a producer with a send timeout of 10 s. The default of 3 s is too short on a very busy
/// machine.
async fn start_producer(driver: &Driver, topic: &str) -> anyhow::Result<()> {
    driver.producer("producer", topic, json!({ "timeout_ms": 10_000 })).await
}

/// Kills the leader repeatedly, and checks that no send fails and that clustering, broadcast and
/// orderly consumers receive every message.
pub async fn sends_and_consumers_survive_leader_kills(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let topic = ctx.name("topic");
    let group = ctx.name("group");
    let broadcast_group = ctx.name("everybody");
    let orderly_group = ctx.name("in-order");
    let (mut cluster, driver) = start(ctx).await?;
    let groups = [group.clone(), broadcast_group.clone(), orderly_group.clone()];
    cluster.create_topics_and_groups(std::slice::from_ref(&topic), &groups).await?;
    driver.consumer("consumer", &group, &topic, json!({})).await?;
    driver.consumer("broadcast", &broadcast_group, &topic, json!({ "kind": "broadcast" })).await?;
    for member in ORDERLY {
        driver.consumer(member, &orderly_group, &topic, json!({ "kind": "orderly" })).await?;
    }
    start_producer(&driver, &topic).await?;
    let mut sent = BTreeSet::new();
    let mut longest = Duration::ZERO;
    // The retry of the remoting send that a kill interrupts is stored again.
    let mut repeats_max = if ctx.client.is_remoting() { KILLS } else { 0 };
    let sent_count = Cell::new(0);
    let sending = async {
        for number in 0.. {
            let body = number.to_string();
            let begin = Instant::now();
            driver.send("producer", &topic, &[&body], json!({})).await?;
            longest = longest.max(begin.elapsed());
            repeats_max += begin.elapsed().div_duration_f64(SLOW_SEND) as usize;
            sent.insert(body);
            sent_count.set(sent.len());
            tokio::time::sleep(SEND_INTERVAL).await;
        }
        anyhow::Ok(())
    };
    let killing = async {
        let mut down = None;
        for _ in 0..KILLS {
            // The group needs the previous leader for its quorum. The last one never returns.
            if let Some(node) = down {
                cluster.restart(node)?;
                cluster.wait_for_catch_up(node).await?;
            }
            tokio::time::sleep(RECOVERY_TIME).await;
            let leader = cluster.wait_for_leader().await?;
            cluster.kill(leader)?;
            down = Some(leader);
            let target = sent_count.get() + SENDS_WHILE_DOWN;
            eventually("sends without the killed leader", DRAIN_TIMEOUT, async || {
                ensure!(sent_count.get() >= target, "only {} messages are sent", sent_count.get());
                Ok(())
            })
            .await?;
        }
        anyhow::Ok(())
    };
    tokio::select! {
        killed = killing => killed?,
        failed = sending => return failed.context("a send failed"),
    }
    println!("sent {} messages; the longest send took {longest:?}", sent.len());
    eventually("every message in each group", DRAIN_TIMEOUT, async || {
        for members in [&["consumer"][..], &["broadcast"], &ORDERLY] {
            let events = merged_events(&driver, members);
            let received: BTreeSet<_> = sorted_bodies(&events).into_iter().collect();
            let missing = sent.iter().filter(|body| !received.contains(body.as_str())).count();
            ensure!(
                missing == 0,
                "{missing} of {} messages are missing at {members:?}",
                sent.len()
            );
        }
        Ok(())
    })
    .await?;
    let broadcast = driver.events("broadcast");
    let total = broadcast.len();
    let distinct = sorted_bodies(&broadcast).into_iter().collect::<BTreeSet<_>>();
    ensure!(
        total <= distinct.len() + repeats_max,
        "received {total} broadcast messages, but only {} distinct ones",
        distinct.len()
    );
    ensure_order_of_queues(&merged_events(&driver, &ORDERLY)).context("orderly consumers")?;
    let stored = cluster.stored_messages(&topic).await?;
    let ids: BTreeSet<_> = stored.iter().map(|message| &message.id).collect();
    let repeats = stored.len() - ids.len();
    ensure!(repeats <= repeats_max, "{repeats} messages are stored twice");
    Ok(())
}

/// Checks that FIFO sends survive the loss of the leader, although clients retry a message group at
/// one queue only. The leader stays down, so that no client can depend on its return.
pub async fn fifo_sends_survive_a_leader_kill(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    fifo_sends_survive_a_kill(ctx, 0).await
}

/// Checks that FIFO sends survive the loss of a follower, through which half of them go.
pub async fn fifo_sends_survive_a_follower_kill(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    fifo_sends_survive_a_kill(ctx, 1).await
}

/// Kills the broker that comes `distance` places after the leader, while FIFO sends are in flight.
async fn fifo_sends_survive_a_kill(ctx: &TestContext<'_>, distance: usize) -> anyhow::Result<()> {
    let (mut cluster, driver) = start(ctx).await?;
    let topic = CreateTopicRequest {
        name: ctx.name("topic"),
        settings: Some(TopicSettings {
            message_types: vec![MessageType::Fifo.into()],
            ..Default::default()
        }),
        ..Default::default()
    };
    cluster.create_with(std::slice::from_ref(&topic), &[]).await?;
    eventually("all brokers in the routes", ROUTE_TIMEOUT, async || {
        let routes = cluster.routes().await?;
        let unreachable =
            routes.iter().flatten().flat_map(|item| &item.members).find(|item| item.is_unavailable);
        ensure!(unreachable.is_none(), "{unreachable:?}");
        Ok(())
    })
    .await?;
    driver.producer("producer", &topic.name, json!({})).await?;
    let driver = &driver;
    let topic = topic.name.as_str();
    let send = move |group: usize| async move {
        let options = json!({ "message_group": format!("group-{group}") });
        let begin = Instant::now();
        driver.send("producer", topic, &["body"], options).await?;
        anyhow::Ok(begin.elapsed())
    };
    // Establish the connection of every message group before the kill.
    try_join_all((0..MESSAGE_GROUPS).map(send)).await?;
    let send_all = move |group: usize| async move {
        let mut longest = Duration::ZERO;
        for _ in 0..MESSAGES_PER_GROUP {
            longest = longest.max(send(group).await?);
            tokio::time::sleep(SEND_INTERVAL).await;
        }
        anyhow::Ok(longest)
    };
    let broker = (cluster.wait_for_leader().await? + distance) % cluster.size();
    let sending = async {
        let sent = try_join_all((0..MESSAGE_GROUPS).map(send_all)).await;
        sent.context("a send failed")
    };
    let (longest, ()) = tokio::try_join!(sending, async { cluster.kill(broker) })?;
    println!("the longest send took {:?}", longest.iter().max());
    Ok(())
}

/// Measures how long the queues of a dead leader are not read. Its successor makes consumers refresh
/// their routes within seconds, whereas producers send to the spare names until their next poll.
pub async fn dead_leaders_queues_are_read_after_a_route_refresh(
    ctx: &TestContext<'_>,
) -> anyhow::Result<()> {
    let topic = ctx.name("topic");
    let group = ctx.name("group");
    let (mut cluster, driver) = start(ctx).await?;
    cluster
        .create_topics_and_groups(std::slice::from_ref(&topic), std::slice::from_ref(&group))
        .await?;
    driver.consumer("consumer", &group, &topic, json!({})).await?;
    start_producer(&driver, &topic).await?;
    driver.send("producer", &topic, &["before"], json!({})).await?;
    driver.wait_for_events("consumer", 1).await?;
    cluster.kill(cluster.wait_for_leader().await?)?;
    let killed = Instant::now();
    let sent: Vec<_> = (0..SENDS_WHILE_DOWN).map(|number| number.to_string()).collect();
    for body in &sent {
        driver.send("producer", &topic, &[body], json!({})).await.context("a send failed")?;
    }
    eventually("the messages of all queues", DRAIN_TIMEOUT, async || {
        let events = driver.events("consumer");
        let received = sorted_bodies(&events);
        let missing = sent.iter().find(|body| !received.contains(&body.as_str()));
        ensure!(missing.is_none(), "{missing:?} is missing");
        Ok(())
    })
    .await?;
    let read = killed.elapsed();
    println!("the queues of a dead leader were read after {read:?}");
    report_measurement(
        &format!("dead_leader_{}_queues_read_ms", ctx.client.name()),
        read.as_millis(),
    );
    Ok(())
}

//! Kills leaders under load from the official clients, and checks that few sends fail and that no
//! acknowledged message is lost or stored twice.
//!
//! The tests print how long each client was unable to send. The per-client chaos tests
//! (`chaos list`) cover the loss of all brokers and all other guarantees.

#![allow(missing_docs)]

use std::time::Duration;

use anyhow::{Context, ensure};
use raftmq_chaos_tests::cluster::{Cluster, ClusterSize};
use raftmq_chaos_tests::driver::Client;
use raftmq_chaos_tests::driver_workload::{Consumer, Producer, RemotingConsumers};
use raftmq_chaos_tests::fault_stats::{FaultStats, by_fault, undelivered};
use raftmq_chaos_tests::history::monotonic_ns;
use raftmq_chaos_tests::{eventually, paths, report_measurement};

const KILL: &str = "leader killed";
const KILLS: usize = 10;
/// Sends per second for each client. At 100, six clients saturate two cores, and the test would
/// measure CPU contention.
const RATE: u32 = 40;
/// The time for which a killed broker stays down.
const DOWNTIME: Duration = Duration::from_millis(1500);
/// The time for which all brokers are up before the next kill. After a failed send, the Java, Go
/// and Node.js clients isolate the broker until a heartbeat to it succeeds, and they send one every
/// 10 s. A client that has isolated two of three brokers makes all attempts at the third, so
/// killing the third would fail its sends regardless of the broker's behaviour.
const RECOVERY_TIME: Duration = Duration::from_secs(11);
/// The time between kills that lets remoting clients refresh their routes. Routes list only
/// followers if possible, so refreshed clients are not connected to the next leader to be killed.
/// Clients poll routes every 30 s, and name servers get a membership update every 2 s.
const ROUTE_REFRESH_TIME: Duration = Duration::from_secs(35);
/// The time allowed for consuming the remaining messages on a busy machine.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the tolerated number of failed sends out of about 6,000. The goal is zero, but on a busy
/// machine a client can time out by itself. The Node.js client isolates brokers forever, and
/// sometimes has only the killed broker left.
fn failed_sends_max(client: Client) -> usize {
    match client {
        // The Rust client does not retry sends.
        Client::Rust => usize::MAX,
        Client::Node => 30,
        // Its route may be too old to exclude the leader, so the kill can break its connection. It
        // loses an in-flight send if another thread replaces that connection before the connection
        // is cleaned up.
        Client::RemotingJava => 2,
        _ => 10,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_survive_ten_leader_kills() -> anyhow::Result<()> {
    let clients = [&Client::GRPC[..], &[Client::RemotingJava]].concat();
    Box::pin(run_leader_kills("leader-kills", &clients, RECOVERY_TIME, failed_sends_max)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_remoting_send_fails_if_routes_refresh_between_leader_kills() -> anyhow::Result<()> {
    Box::pin(run_leader_kills("leader-kills-classic", &Client::REMOTING, ROUTE_REFRESH_TIME, |_| 0))
        .await
}

async fn run_leader_kills(
    scratch: &str,
    clients: &[Client],
    recovery_time: Duration,
    failed_max: fn(Client) -> usize,
) -> anyhow::Result<()> {
    let directory = paths::scratch(scratch)?;
    // Build all clients first, so that no compiler competes for CPU with running clients.
    for client in clients {
        client.build()?;
    }
    let mut cluster = Cluster::start(&directory, ClusterSize::default()).await?;
    let endpoint = cluster.endpoint();
    let mut load = Vec::new();
    for &client in clients {
        let (name, kind) = (client.name(), client.consumer_kinds()[0]);
        cluster.create_topics_and_groups(&[name.to_owned()], &[name.to_owned()]).await?;
        let consumer = Consumer::start(client, kind, &directory, &endpoint, name, name).await?;
        let readers = if client.is_remoting() {
            cluster.create_topics_and_groups(&[], &RemotingConsumers::groups(name)).await?;
            Some(RemotingConsumers::start(&consumer).await?)
        } else {
            None
        };
        let producer = Producer::start(client, &directory, &endpoint, name, RATE).await?;
        load.push((client, producer, consumer, readers));
    }
    let killed = kill_leaders(&mut cluster, recovery_time).await;
    let (kills, end_ns) = (killed.with_context(|| cluster.log_tails())?, monotonic_ns());

    let mut sent = Vec::new();
    for (client, producer, consumer, readers) in load {
        sent.push((client, producer.finish().await, consumer, readers));
    }
    for (client, sends, consumer, readers) in sent {
        let name = client.name();
        eventually(
            &format!("the {name} consumer to receive the remaining messages"),
            DRAIN_TIMEOUT,
            async || {
                consumer.ensure_alive()?;
                let missing = undelivered(&sends, &consumer.values());
                ensure!(
                    missing.is_empty(),
                    "{} messages are missing, for example {:?}",
                    missing.len(),
                    missing.first()
                );
                let unacked = cluster.unconsumed(name).await?;
                ensure!(unacked == 0, "{unacked} messages are not acknowledged");
                Ok(())
            },
        )
        .await?;
        let (received, stored) = (consumer.operations(), cluster.stored_messages(name).await?);
        let stats = by_fault(&kills, end_ns, &sends, &received, &stored);
        let FaultStats { gaps_ms, lost, failed, stored_twice, .. } = &stats[KILL];
        println!("{name}: {failed} of {} sends failed; send gaps in ms: {gaps_ms:?}", sends.len());
        ensure!(lost.is_empty(), "{name}: acknowledged messages were lost: {lost:?}");
        ensure!(stored_twice.is_empty(), "{name}: stored twice: {stored_twice:?}");
        let errors: Vec<_> = sends.iter().filter_map(|send| send.error.as_ref()).take(10).collect();
        ensure!(*failed <= failed_max(client), "{name}: {failed} sends failed: {errors:#?}");
        let longest_ms = gaps_ms.iter().copied().max().unwrap_or(0);
        report_measurement(&format!("{scratch}_{name}_send_gap_ms"), longest_ms.into());
        if let Some(readers) = readers {
            readers.verify(&sends).await.context(name)?;
        }
    }
    cluster.wait_for_convergence().await?;
    Ok(())
}

/// Repeatedly kills and restarts the leader, and returns the time of each kill.
async fn kill_leaders(
    cluster: &mut Cluster,
    recovery_time: Duration,
) -> anyhow::Result<Vec<(&'static str, u64)>> {
    // A client's first route may list the leader, which had not reached all followers yet. Give the
    // clients the same time to refresh it as between kills.
    tokio::time::sleep(recovery_time).await;
    let mut kills = Vec::new();
    for _ in 0..KILLS {
        let leader = cluster.wait_for_leader().await?;
        kills.push((KILL, monotonic_ns()));
        cluster.kill(leader)?;
        tokio::time::sleep(DOWNTIME).await;
        cluster.restart(leader)?;
        cluster.wait_for_catch_up(leader).await?;
        tokio::time::sleep(recovery_time).await;
        cluster.ensure_alive()?;
    }
    Ok(kills)
}

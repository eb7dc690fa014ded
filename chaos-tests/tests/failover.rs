//! Leaders die under load from official clients, and the applications do not notice.
//!
//! Prints for how long each client could not send. What happens when all brokers die, and to every other promise, is
//! tested by the drills of each client (`chaos list`).

#![allow(missing_docs)]

use std::time::Duration;

use anyhow::{Context, ensure};
use raftmq_chaos_tests::cluster::{Cluster, Size};
use raftmq_chaos_tests::driver::Client;
use raftmq_chaos_tests::driver_load::{Consumer, Producer, Readers};
use raftmq_chaos_tests::figures::{Figures, by_fault, undelivered};
use raftmq_chaos_tests::history::monotonic_ns;
use raftmq_chaos_tests::{paths, report_measurement, until};

const KILL: &str = "leader killed";
const KILLS: usize = 10;
/// Sends a second of each client. Six clients at 100 are enough to keep two cores busy: then the test measures how
/// long they wait for a processor.
const RATE: u32 = 40;
/// How long a killed broker stays away.
const DEAD: Duration = Duration::from_millis(1500);
/// How long the group is whole before the next kill. After a failed send the clients for Java, Go and Node put the broker
/// aside until their next heartbeat to it succeeds, every 10 s. A client that has put two of three brokers aside makes all
/// its attempts at the third one: that one must not be the next to die, whatever the server does.
const WHOLE: Duration = Duration::from_secs(11);
/// The same, so that classic clients have a route without the leader: they ask every 30 s, and name servers hear every 2 s
/// who is back.
const WHOLE_FOR_A_ROUTE: Duration = Duration::from_secs(35);
/// For everything that is left, on a machine with other work.
const DRAIN_LIMIT: Duration = Duration::from_secs(300);

/// Failed sends of about 6,000 that the test lets pass. The goal is zero; on a machine that does other work the
/// client may itself run out of its time. Node puts brokers aside forever, and now and then has only the dying one left.
fn failed_sends_max(client: Client) -> usize {
    match client {
        // It does not try a send again.
        Client::Rust => usize::MAX,
        Client::Node => 30,
        // It may still be connected to the leader. It forgets a send that is under way if another thread replaces the broken
        // connection before that is cleaned up.
        Client::ClassicJava => 2,
        _ => 10,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn applications_do_not_notice_that_ten_leaders_die() -> anyhow::Result<()> {
    let clients = [&Client::GRPC[..], &[Client::ClassicJava]].concat();
    Box::pin(ten_leaders_die("leader-kills", &clients, WHOLE, failed_sends_max)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_classic_send_fails_when_each_leader_outlives_a_route() -> anyhow::Result<()> {
    Box::pin(ten_leaders_die("leader-kills-classic", &Client::CLASSIC, WHOLE_FOR_A_ROUTE, |_| 0))
        .await
}

async fn ten_leaders_die(
    scratch: &str,
    clients: &[Client],
    whole: Duration,
    failed_max: fn(Client) -> usize,
) -> anyhow::Result<()> {
    let directory = paths::scratch(scratch)?;
    // Not later: a compiler would take the processors from the clients that run by then.
    for client in clients {
        client.build()?;
    }
    let mut cluster = Cluster::start(&directory, Size::default()).await?;
    let endpoint = cluster.endpoint();
    let mut load = Vec::new();
    for &client in clients {
        let (name, kind) = (client.name(), client.consumers()[0]);
        cluster.create(&[name.to_owned()], &[name.to_owned()]).await?;
        let consumer = Consumer::start(client, kind, &directory, &endpoint, name, name).await?;
        let readers = if client.is_classic() {
            cluster.create(&[], &Readers::groups(name)).await?;
            Some(Readers::start(&consumer).await?)
        } else {
            None
        };
        let producer = Producer::start(client, &directory, &endpoint, name, RATE).await?;
        load.push((client, producer, consumer, readers));
    }
    let killed = kill_leaders(&mut cluster, whole).await;
    let (kills, end_ns) = (killed.with_context(|| cluster.log_tails())?, monotonic_ns());

    let mut sent = Vec::new();
    for (client, producer, consumer, readers) in load {
        sent.push((client, producer.finish().await, consumer, readers));
    }
    for (client, sends, consumer, readers) in sent {
        let name = client.name();
        until(&format!("the {name} consumer to get the rest"), DRAIN_LIMIT, async || {
            consumer.ensure_alive()?;
            let lacking = undelivered(&sends, &consumer.values());
            ensure!(lacking.is_empty(), "{} are missing, as {:?}", lacking.len(), lacking.first());
            let left = cluster.unconsumed(name).await?;
            ensure!(left == 0, "{left} are not acknowledged");
            Ok(())
        })
        .await?;
        let (received, stored) = (consumer.operations(), cluster.stored(name).await?);
        let figures = by_fault(&kills, end_ns, &sends, &received, &stored);
        let Figures { gaps_ms, lost, failed, stored_twice, .. } = &figures[KILL];
        println!("{name}: {failed} of {} sends failed; ms without one: {gaps_ms:?}", sends.len());
        ensure!(lost.is_empty(), "{name}: acknowledged and lost: {lost:?}");
        ensure!(stored_twice.is_empty(), "{name}: stored twice: {stored_twice:?}");
        let errors = Vec::from_iter(sends.iter().filter_map(|send| send.error.as_ref()).take(10));
        ensure!(*failed <= failed_max(client), "{name}: {failed} sends failed: {errors:#?}");
        let longest_ms = gaps_ms.iter().copied().max().unwrap_or(0);
        report_measurement(&format!("{scratch}_{name}_send_gap_ms"), longest_ms.into());
        if let Some(readers) = readers {
            readers.judge(&sends).await.context(name)?;
        }
    }
    cluster.agree().await?;
    Ok(())
}

/// Kills the leader and brings it back, again and again; returns when.
async fn kill_leaders(
    cluster: &mut Cluster,
    whole: Duration,
) -> anyhow::Result<Vec<(&'static str, u64)>> {
    // The first route may be of a time when the leader had not heard of all followers.
    tokio::time::sleep(whole).await;
    let mut kills = Vec::new();
    for _ in 0..KILLS {
        let leader = cluster.leader().await?;
        kills.push((KILL, monotonic_ns()));
        cluster.kill(leader)?;
        tokio::time::sleep(DEAD).await;
        cluster.restart(leader)?;
        cluster.caught_up(leader).await?;
        tokio::time::sleep(whole).await;
        cluster.ensure_alive()?;
    }
    Ok(kills)
}

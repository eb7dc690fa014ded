//! Extends a cluster to three broker groups, and moves its topics while scenarios use them.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use raftmq_chaos_tests::driver::EVENT_TIMEOUT;
use raftmq_client::Admin;
use raftmq_proto::{names, raftmq as wire, rpc};
use raftmq_test_cluster::cluster::Cluster;
use raftmq_test_cluster::eventually;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::WARM_UP_PREFIX;

const BROKER_GROUPS: [&str; 3] = ["broker-a", "broker-b", "broker-c"];
/// A topic visits each broker group once, so that finished scenarios cause no lasting load.
const MOVES_PER_TOPIC: usize = BROKER_GROUPS.len() - 1;
/// The time between two moves of a topic. The first move starts when the topic has a message.
const MOVE_INTERVAL: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The latest move of a topic.
struct Move {
    number: usize,
    target: &'static str,
    started: Instant,
}

/// The task that moves topics.
pub struct Mover {
    admin: Admin,
    stop: CancellationToken,
    task: JoinHandle<BTreeMap<String, Move>>,
}

/// Returns whether this run moves topics, as the job `broker-groups` does.
pub fn is_enabled() -> bool {
    std::env::var_os("MOVE_TOPICS").is_some()
}

impl Mover {
    /// Adds two broker groups of one node with these `options`, and starts to move topics.
    pub async fn start(cluster: &mut Cluster, directory: &Path, options: &[&str]) -> Result<Self> {
        for name in &BROKER_GROUPS[1..] {
            Box::pin(cluster.add_broker_group(directory, name, 1, options)).await?;
        }
        let connect = || Admin::new(cluster.admin_addresses());
        let stop = CancellationToken::new();
        let task = tokio::spawn(move_topics(connect(), stop.clone()));
        Ok(Self { admin: connect(), stop, task })
    }

    /// Stops the task. Fails unless it has started a move, and all of its moves complete.
    pub async fn finish(self) -> Result<()> {
        let Self { admin, stop, task } = self;
        stop.cancel();
        let moves = task.await?;
        ensure!(!moves.is_empty(), "no topic was moved");
        eventually("all moves to complete", EVENT_TIMEOUT, async || {
            let running = admin.call(wire::ListMovesRequest::default(), rpc::LIST_MOVES).await?;
            ensure!(running.moves.is_empty(), "these moves are unfinished: {:?}", running.moves);
            let topics = list_topics(&admin).await?;
            for (name, Move { target, .. }) in &moves {
                ensure!(
                    topics
                        .iter()
                        .any(|topic| topic.name == *name && topic.broker_groups == [*target]),
                    "topic {name} is not in broker group {target}"
                );
            }
            Ok(())
        })
        .await?;
        let count: usize = moves.values().map(|latest| latest.number).sum();
        println!("completed {count} moves of {} topics", moves.len());
        Ok(())
    }
}

async fn list_topics(admin: &Admin) -> Result<Vec<wire::Topic>> {
    Ok(admin.call(wire::ListTopicsRequest::default(), rpc::LIST_TOPICS).await?.topics)
}

/// Repeats a failed request in the next round, because some scenarios kill nodes.
async fn move_topics(admin: Admin, stop: CancellationToken) -> BTreeMap<String, Move> {
    let mut moves = BTreeMap::new();
    while !stop.is_cancelled() {
        tokio::time::sleep(POLL_INTERVAL).await;
        for topic in list_topics(&admin).await.unwrap_or_default() {
            if let Err(error) = move_if_due(&admin, &topic, &mut moves).await {
                eprintln!("failed to move topic {}: {error:#}", topic.name);
            }
        }
    }
    moves
}

async fn move_if_due(
    admin: &Admin,
    topic: &wire::Topic,
    moves: &mut BTreeMap<String, Move>,
) -> Result<()> {
    let name = &topic.name;
    // `mqadmin` spreads its topic over all broker groups, and dead-letter topics have no placement.
    let [source] = topic.broker_groups.as_slice() else { return Ok(()) };
    let latest = moves.get(name);
    let number = latest.map_or(1, |latest| latest.number + 1);
    let is_due = match latest {
        Some(latest) => {
            latest.target == source.as_str() && latest.started.elapsed() >= MOVE_INTERVAL
        }
        None => {
            topic.stored_bytes > 0
                && !name.starts_with(WARM_UP_PREFIX)
                && !names::is_ephemeral(name)
        }
    };
    if !is_due || number > MOVES_PER_TOPIC {
        return Ok(());
    }
    let index = BROKER_GROUPS.iter().position(|known| *known == source.as_str());
    let index = index.with_context(|| format!("unknown broker group {source}"))?;
    let target = BROKER_GROUPS[(index + 1) % BROKER_GROUPS.len()];
    let request = wire::MoveTopicRequest {
        name: name.clone(),
        targets: vec![target.to_owned()],
        execute: true,
        ..Default::default()
    };
    // A request that fails may still move the topic, so the previous target no longer applies.
    moves.remove(name);
    admin.call(request, rpc::MOVE_TOPIC).await?;
    moves.insert(name.clone(), Move { number, target, started: Instant::now() });
    Ok(())
}

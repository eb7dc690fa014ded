//! Checks in virtual time how many round trips a send takes in a healthy group.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use raftmq_env::trace;
use raftmq_proto::raftmq::MessageType;
use raftmq_proto::v2;

use tokio::time::{Instant, sleep};

use super::client::Client;
use super::topics;
use crate::cluster::Cluster;
use crate::group::nodes::wait_for_rejoin;
use crate::history::Retention;
use crate::plan::ROUND_TRIP_US;

/// The duration of a flush on a slow disk. It is too short to replace the leader.
const SLOW_FLUSH_US: u64 = 50_000;
/// The limit of the median at the leader. A send that waits for the previous entry exceeds it.
const LEADER_MAX_US: u64 = ROUND_TRIP_US * 14 / 10;
/// The limit of the median through a follower, which forwards the send.
const FOLLOWER_MAX_US: u64 = LEADER_MAX_US + ROUND_TRIP_US;
/// The interval between sends under steady load.
const STEADY_INTERVAL: Duration = Duration::from_millis(1);
/// The interval between sends that each find the slow disk idle.
const LONE_INTERVAL: Duration = Duration::from_micros(SLOW_FLUSH_US + ROUND_TRIP_US);
/// The number of requests in one measurement.
const SAMPLES: u32 = 150;
/// The topic and client id of the measurements.
const NAME: &str = "latency";

/// Measures and checks the median latencies, and returns them by name in microseconds. No other
/// client may be running.
pub async fn check(cluster: &Arc<Cluster>) -> BTreeMap<String, u64> {
    let group = &cluster.groups[0];
    topics::create(cluster, NAME, &[MessageType::Normal], Retention::Cluster, &[0]).await;
    wait_for_rejoin(group).await;
    // The leader learns the round trip from its heartbeats.
    sleep(2 * group.plan.timing.heartbeat).await;
    let leader = group.leader().expect("a group without faults keeps its leader");
    let follower = leader % group.size + 1;

    let leader_us = median_us(STEADY_INTERVAL, || timed(send(cluster, leader))).await;
    let follower_us = median_us(STEADY_INTERVAL, || timed(send(cluster, follower))).await;
    let disk = group.disk(leader);
    disk.set_faults(|faults| faults.flush_us = (SLOW_FLUSH_US, SLOW_FLUSH_US));
    let slow_disk_us = median_us(LONE_INTERVAL, || timed(send(cluster, leader))).await;
    disk.set_faults(|faults| faults.flush_us = group.plan.flush_us);

    BTreeMap::from([
        checked("send at the leader", leader_us, LEADER_MAX_US),
        checked("send through a follower", follower_us, FOLLOWER_MAX_US),
        checked("lone send at a leader with a slow disk", slow_disk_us, LEADER_MAX_US),
    ])
}

/// Reports a violation if a median exceeds its limit, and returns its entry for the report.
pub(super) fn checked(name: &str, actual_us: u64, limit_us: u64) -> (String, u64) {
    if actual_us > limit_us {
        trace::violation(format_args!(
            "the median {name} took {actual_us} µs; the limit is {limit_us} µs"
        ));
    }
    (name.to_owned(), actual_us)
}

/// Starts `measure` once per `interval` without waiting for earlier calls, and returns the median.
async fn median_us<F: Future<Output = Duration>>(
    interval: Duration,
    measure: impl Fn() -> F,
) -> u64 {
    let measure = &measure;
    let samples = (0..SAMPLES).map(|number| async move {
        sleep(number * interval).await;
        measure().await
    });
    let mut latencies = join_all(samples).await;
    latencies.sort_unstable();
    latencies[latencies.len() / 2].as_micros() as u64
}

async fn timed(work: impl Future) -> Duration {
    let started_at = Instant::now();
    work.await;
    started_at.elapsed()
}

/// Sends one message through a node.
async fn send(cluster: &Arc<Cluster>, node_id: u64) {
    let mut client = Client::new(cluster, NAME, NAME);
    client.node_id = Some(node_id);
    let is_acknowledged =
        client.send_once(&[client.message(&v2::SystemProperties::default(), 0)]).await;
    assert!(is_acknowledged, "a healthy group must store a message");
}

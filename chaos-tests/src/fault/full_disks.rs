//! Fills the disks of all brokers at once, as happens when replicas store the same data.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use raftmq_test_cluster::{eventually, must};
use raftmq_workload::Queue;
use serde_json::json;

use super::counter::read_counter;
use super::{Effect, Testbed};
use crate::load::is_not_found;

/// The timeout for consumers to drain the backlog, and for brokers to detect free space.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the sum of a counter over all brokers and name servers.
async fn cluster_counter(testbed: &Testbed, name: &str) -> anyhow::Result<f64> {
    let mut sum = 0.0;
    for address in testbed.cluster.http_addresses() {
        sum += read_counter(&address, name).await?;
    }
    Ok(sum)
}

/// Fills every disk until only the broker's reserve plus `spare_bytes` is free, waits for
/// `duration`, and returns the number of requests that were rejected in that time.
async fn fill(testbed: &mut Testbed, spare_bytes: u64, duration: Duration) -> anyhow::Result<f64> {
    const REJECTED_METRIC: &str = "raftmq_requests_rejected_total";
    testbed.record_start_with(testbed.cluster.names(), json!({ "spare_bytes": spare_bytes }));
    let before = cluster_counter(testbed, REJECTED_METRIC).await?;
    for (broker, volume) in testbed.volumes.iter().enumerate() {
        let address = testbed.cluster.http_address(broker);
        let reserve = read_counter(&address, "raftmq_disk_reserve_bytes").await? as u64;
        ensure!(reserve > 0, "{address} reports no disk reserve");
        volume.fill(reserve + spare_bytes)?;
    }
    tokio::time::sleep(duration).await;
    testbed.cluster.ensure_alive()?;
    Ok(cluster_counter(testbed, REJECTED_METRIC).await? - before)
}

/// Leaves little free space. Brokers must delete consumed segments instead of rejecting sends.
pub(super) async fn nearly_full(
    testbed: &mut Testbed,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let rejected = fill(testbed, 40 << 20, duration).await?;
    must!(rejected == 0.0, "{rejected} requests were rejected despite an empty backlog");
    Ok(Effect { observed: true, evidence: "no message was rejected".to_owned() })
}

/// Leaves almost no free space. Brokers must reject sends but keep serving consumers, and accept
/// sends again when space is freed.
pub(super) async fn full(testbed: &mut Testbed, duration: Duration) -> anyhow::Result<Effect> {
    const ACCEPTED_METRIC: &str = "rocketmq_messages_in_total";
    let rejected = fill(testbed, 16 << 10, duration).await?;
    let group = Queue::default().topic;
    eventually("consumers to drain the backlog on full disks", TIMEOUT, async || {
        let backlog = match testbed.cluster.unconsumed(&group).await {
            // The drill (chaos test) runs a different workload, whose backlog the final drain
            // checks.
            Err(error) if is_not_found(&error) => 0,
            backlog => backlog?,
        };
        ensure!(backlog == 0, "{backlog} messages are not acknowledged");
        Ok(())
    })
    .await?;
    for volume in &testbed.volumes {
        volume.release()?;
    }
    let start = Instant::now();
    let before = cluster_counter(testbed, ACCEPTED_METRIC).await?;
    eventually("sends to be accepted again", TIMEOUT, async || {
        ensure!(cluster_counter(testbed, ACCEPTED_METRIC).await? > before, "no send was accepted");
        Ok(())
    })
    .await
    .context("after freeing disk space")?;
    let resumed_ms = start.elapsed().as_millis();
    let evidence =
        format!("{rejected} messages were rejected; sends resumed after {resumed_ms} ms");
    Ok(Effect { observed: rejected > 0.0, evidence })
}

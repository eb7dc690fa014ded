//! Fills the disks of all brokers at once, as happens when replicas store the same data.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::json;

use super::counter::read_counter;
use super::{Effect, Field};
use crate::load::{Queue, is_not_found};
use crate::{must, until};

/// The timeout for consumers to drain the backlog, and for brokers to detect free space.
const LIMIT: Duration = Duration::from_secs(60);

/// Returns the sum of a counter over all brokers.
async fn count(field: &Field, name: &str) -> anyhow::Result<f64> {
    let mut sum = 0.0;
    for address in field.cluster.http_addresses() {
        sum += read_counter(&address, name).await?;
    }
    Ok(sum)
}

/// Fills every disk until only the broker's reserve plus `spare_bytes` is free, waits for `hold`,
/// and returns the number of requests that were rejected in that time.
async fn fill(field: &mut Field, spare_bytes: u64, hold: Duration) -> anyhow::Result<f64> {
    const REFUSED: &str = "raftmq_requests_refused_total";
    field.begins_at(field.cluster.names(), json!({ "spare_bytes": spare_bytes }));
    let before = count(field, REFUSED).await?;
    for (broker, volume) in field.volumes.iter().enumerate() {
        let address = field.cluster.http_address(broker);
        let reserve = read_counter(&address, "raftmq_disk_reserve_bytes").await? as u64;
        ensure!(reserve > 0, "{address} reports no disk reserve");
        volume.fill(reserve + spare_bytes)?;
    }
    tokio::time::sleep(hold).await;
    field.cluster.ensure_alive()?;
    Ok(count(field, REFUSED).await? - before)
}

/// Leaves little free space. Brokers must delete consumed segments instead of rejecting sends.
pub(super) async fn making_room(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let refused = fill(field, 40 << 20, hold).await?;
    must!(refused == 0.0, "{refused} requests were rejected despite an empty backlog");
    Ok(Effect { is_seen: true, evidence: "no message was rejected".to_owned() })
}

/// Leaves almost no free space. Brokers must reject sends but keep serving consumers, and accept
/// sends again when space is freed.
pub(super) async fn refusing(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    const TAKEN: &str = "rocketmq_messages_in_total";
    let refused = fill(field, 16 << 10, hold).await?;
    let group = Queue::default().topic;
    until("consumers to drain the backlog on full disks", LIMIT, async || {
        let left = match field.cluster.unconsumed(&group).await {
            // The drill runs a different workload, whose backlog the final drain checks.
            Err(error) if is_not_found(&error) => 0,
            left => left?,
        };
        ensure!(left == 0, "{left} messages are not acknowledged");
        Ok(())
    })
    .await?;
    for volume in &field.volumes {
        volume.release()?;
    }
    let (begin, before) = (Instant::now(), count(field, TAKEN).await?);
    until("sends to be accepted again", LIMIT, async || {
        ensure!(count(field, TAKEN).await? > before, "no send was accepted");
        Ok(())
    })
    .await
    .context("after freeing disk space")?;
    let resumed_ms = begin.elapsed().as_millis();
    let evidence =
        format!("{refused} messages were rejected; sends resumed after {resumed_ms} ms");
    Ok(Effect { is_seen: refused > 0.0, evidence })
}

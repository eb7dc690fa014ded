//! The overload fault: a burst of sends far above the normal rate.

use std::time::{Duration, Instant};

use super::kernel::MemoryWatch;
use super::{Effect, Field};
use crate::must;

/// The maximum allowed memory growth of a server.
const GROWTH_BYTES_MAX: u64 = 300 << 20;
/// The send rate of the other workloads.
const USUAL_PER_S: f64 = 150.0;

/// Turns on the [`crate::load::Flood`] workload. Servers must apply backpressure or reject sends,
/// and their memory must stay bounded.
pub(super) async fn overload(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    field.begins(0..field.cluster.size());
    let memory = MemoryWatch::start(field.cluster.pids());
    let (began, before) = (Instant::now(), field.surge.counts());
    field.surge.set(true);
    tokio::time::sleep(hold).await;
    field.surge.set(false);
    let (seconds, after) = (began.elapsed().as_secs_f64(), field.surge.counts());
    let grown_bytes = memory.growth_bytes().await?;
    let (grown, limit) = (grown_bytes >> 20, GROWTH_BYTES_MAX >> 20);
    must!(grown_bytes < GROWTH_BYTES_MAX, "server memory grew by {grown} MiB (limit {limit} MiB)");
    let per_second = |after: u64, before: u64| (after - before) as f64 / seconds;
    let begun = per_second(after.begun, before.begun);
    let evidence = format!(
        "started {begun:.0} sends/s on top of the normal {USUAL_PER_S}, with {:.0} acknowledged \
         and {:.0} rejected; server memory grew by at most {grown} MiB",
        per_second(after.acknowledged, before.acknowledged),
        per_second(after.refused, before.refused),
    );
    Ok(Effect { is_seen: begun > 2.0 * USUAL_PER_S, evidence })
}

//! The overload fault: a burst of sends far above the normal rate.

use std::time::{Duration, Instant};

use anyhow::Context;
use raftmq_test_cluster::must;

use super::kernel::MemoryWatch;
use super::{Effect, Testbed};

/// The maximum allowed memory growth of a server.
const GROWTH_BYTES_MAX: u64 = 300 << 20;
/// The assumed send rate without the overload. The fault counts as observed if it adds more than
/// twice this rate.
const BASELINE_RATE_PER_S: f64 = 150.0;
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Floods the servers with sends for `duration`. Fails if the memory of a server grows by
/// `GROWTH_BYTES_MAX` or more.
pub(super) async fn overload(testbed: &mut Testbed, duration: Duration) -> anyhow::Result<Effect> {
    tokio::time::timeout(READY_TIMEOUT, testbed.surge.wait_until_ready())
        .await
        .with_context(|| format!("the flood workload is not ready after {READY_TIMEOUT:?}"))?;
    testbed.record_start(0..testbed.cluster.size());
    let memory = MemoryWatch::start(testbed.cluster.pids());
    let start = Instant::now();
    let before = testbed.surge.counts();
    testbed.surge.set(true);
    tokio::time::sleep(duration).await;
    testbed.surge.set(false);
    let seconds = start.elapsed().as_secs_f64();
    let after = testbed.surge.counts();
    let grown_bytes = memory.growth_bytes().await?;
    let grown = grown_bytes >> 20;
    let limit = GROWTH_BYTES_MAX >> 20;
    must!(grown_bytes < GROWTH_BYTES_MAX, "server memory grew by {grown} MiB (limit {limit} MiB)");
    let per_second = |after: u64, before: u64| (after - before) as f64 / seconds;
    let started = per_second(after.started, before.started);
    let evidence = format!(
        "started {started:.0} sends/s on top of the normal {BASELINE_RATE_PER_S}, with {:.0} acknowledged \
         and {:.0} rejected; server memory grew by at most {grown} MiB",
        per_second(after.acknowledged, before.acknowledged),
        per_second(after.rejected, before.rejected),
    );
    Ok(Effect { observed: started > 2.0 * BASELINE_RATE_PER_S, evidence })
}

//! The background tasks of a node. Each runs on the Tokio runtime until it is cancelled.
//!
//! - `cleaner`, which `retention` runs, copies the live records of the oldest segment and frees it.
//! - `clock`, which `timers` runs, writes the time to an idle log.
//! - `disk` monitors free disk space.
//! - `leader_transfer` writes what only the leader knows to the log before a leadership transfer.
//! - `leader_zone` returns leadership to the preferred zone.
//! - `leases` releases the claims of expired leases.
//! - `offset_commits` commits the offsets that pulls report.
//! - `redelivery` renews the invisible duration of in-flight messages, and redelivers or
//!   dead-letters them when it ends.
//! - `registrar` registers routes with the name servers.
//! - `retention` deletes old messages.
//! - `revocation` evicts the consumers whose user may no longer consume.
//! - `stale_clients` forgets the clients that are gone.
//! - `stale_subscriptions` removes unused dispatchers, filters and lite topics.
//! - `state_budget` measures the replicated state for its memory budgets.
//! - `throughput` samples the message rates.
//! - `tiering` moves old segments to the object store.
//! - `timers` fires delayed messages and transaction checks.
//! - `topic_purge` purges deleted topics after their grace period.
//! - `transaction_checks`, which `timers` runs, sends the transaction checks to producers.
//!
//! The tasks run on every node, but only the leader makes decisions. They change the replicated
//! state only by proposing commands.

mod cleaner;
mod clock;
pub mod disk;
pub mod leader_transfer;
pub mod leader_zone;
pub mod leases;
pub mod offset_commits;
pub mod redelivery;
pub mod registrar;
pub(crate) mod remote_consumers;
pub mod retention;
pub mod revocation;
pub mod stale_clients;
pub mod stale_subscriptions;
pub mod state_budget;
pub mod throughput;
pub mod tiering;
mod timer_turns;
pub mod timers;
pub mod topic_purge;
mod transaction_checks;
pub mod users;

use std::time::Duration;

use futures::future::BoxFuture;
use tokio_util::sync::CancellationToken;

/// The interval of the periodic cleanups and measurements. They share it, so that an idle node wakes
/// up once for all of them.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a task that runs `job` until `stop` is cancelled.
fn until_cancelled(
    stop: CancellationToken,
    job: impl Future<Output = ()> + Send + 'static,
) -> BoxFuture<'static, ()> {
    Box::pin(async move { stop.run_until_cancelled(job).await.unwrap_or_default() })
}

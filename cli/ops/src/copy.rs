//! Copies topics, consumer groups, messages and offsets between two clusters, for `raftmq migrate`.
//!
//! Both clusters are accessed through the remoting protocol. Each source queue is copied in order
//! into one target queue. Every copied message records its source queue and offset in a property,
//! so a restarted command resumes after the last copied message.
//!
//! - `read` reads a queue, `queue` stores the copies, and `offset_sync` translates consumer offsets.
//! - `metadata` copies topics and consumer groups, and `retries` moves the retry messages of a
//!   group that has switched clusters.
//! - `migrate` runs the whole copy.
//!
//! One task per queue copies messages and retries after errors. The caller's task periodically
//! discovers topics and copies consumer offsets.

#[cfg(test)]
mod fake;
mod metadata;
pub mod migrate;
mod offset_sync;
mod queue;
mod read;
mod retries;

use std::time::Duration;

use raftmq_client::remoting::Cluster;

use crate::Failure;

/// The delay before the copy of a queue resumes after an error.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns a usage error if `from` and `to` are the same cluster, which cannot be copied onto
/// itself.
async fn check_distinct(from: &Cluster, to: &Cluster) -> Result<(), Failure> {
    let (from, to) = tokio::try_join!(from.masters(), to.masters())?;
    if from.iter().any(|master| to.contains(master)) {
        return Err(Failure::usage("both addresses lead to the same cluster")
            .hint("pass one name server from each of the two clusters"));
    }
    Ok(())
}

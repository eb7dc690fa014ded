//! Backups of a broker group, and the offline recovery that builds a new broker group from them.
//!
//! A backup is a `manifest` that refers to files in a directory or an object `store`. Backups in
//! the same location share files, so only the first one is a full copy. A backup exists once its
//! manifest is written, and is never modified afterwards.
//!
//! - `create` copies a snapshot and the log from a running node.
//! - `passes` repeats that for all broker groups, until the copies form a complete `set`.
//! - `restore` selects the snapshot and the log parts for a point in time, and `recovery` merges
//!   them into the data directory of a new single-node broker group.
//! - `prune` deletes old backups, and `lock` keeps it from running during a backup.
//! - `meter` reports the progress of a transfer and enforces its rate limit.

mod create;
mod lock;
mod manifest;
mod meter;
mod passes;
mod prune;
pub mod recovery;
mod restore;
mod set;
mod store;

use raftmq_raft_store::offline::{Recovery, Target};

pub use self::manifest::{LogPart, Manifest, list};
pub use self::meter::{Progress, TransferMeter};
pub use self::passes::create;
pub use self::prune::{KeepRules, PrunePlan};
pub use self::restore::RestorePlan;
pub use self::set::{BackupSet, list_for_restore, list_for_verify};
pub use self::store::BackupStore;
use crate::{Exit, Failure};

/// Adds the newest backup of a broker group at `url` to `recovery`, and returns its size in
/// bytes.
pub async fn add_newest(
    recovery: &mut Recovery,
    url: &str,
    broker_group_id: &str,
    target: &Target,
    meter: &mut TransferMeter,
) -> Result<u64, Failure> {
    let store = BackupStore::open(url)?;
    store.check_directory()?;
    let Some(newest) = manifest::newest_for_group(&store, broker_group_id).await? else {
        let text = format!("{url} has no backup of broker group {broker_group_id}");
        return Err(Failure::new(Exit::NotFound, text));
    };
    let plan = RestorePlan::new(&[newest], u64::MAX)?;
    plan.add_to(recovery, &store, target, meter).await?;
    Ok(plan.bytes())
}

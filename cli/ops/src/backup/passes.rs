//! Backs up a cluster in passes, each of which copies one broker group after another.
//!
//! In a handover, a broker group deletes messages because another has confirmed that it stores
//! them. A pass misses these messages if it copies the target before the handover and the source
//! after it. It is therefore repeated until all deletions follow from confirmations that preceded
//! it. Only the first pass copies snapshots. Each further one adds the new log entries, so the passes
//! get shorter whatever the size of the state.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_client::Admin;
use raftmq_proto::raftmq::{BackupPosition, MissingBrokerGroup, RecordBackupRequest};
use raftmq_proto::rpc;

use super::create::{Part, copy, position};
use super::lock::{Lock, Purpose};
use super::manifest::Manifest;
use super::meter::TransferMeter;
use super::set;
use super::store::BackupStore;
use crate::{Exit, Failure};

/// The number of passes after which a backup fails.
const PASSES_MAX: usize = 10;

/// The positions of broker groups, by name.
type Positions = BTreeMap<String, BackupPosition>;

/// Backs up the selected broker group or the cluster, and passes each backup to `report`.
///
/// # Errors
/// Fails if the cluster's set is incomplete. The broker groups that were copied then get backups
/// that belong to no set.
pub async fn create(
    admin: &Admin,
    store: &BackupStore,
    skip_tiered: bool,
    meter: &(dyn Fn() -> TransferMeter + Sync),
    report: impl Fn(&Manifest) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let work = |lock: Lock| async move {
        let mut passes = Passes { admin, store, skip_tiered, meter, parts: BTreeMap::new() };
        let coverage = Box::pin(passes.run()).await;
        let mut parts: Vec<_> = passes.parts.into_values().map(|part| part.manifest).collect();
        if coverage == Ok(Coverage::Cluster) {
            set::link(&mut parts);
        }
        for part in &parts {
            lock.check()?;
            part.write(store).await?;
            if let Err(failure) = lock.check() {
                // The write has stalled for so long that a prune may have deleted its files.
                store.delete_manifest(&part.name()).await?;
                return Err(failure);
            }
        }
        parts.iter().try_for_each(report)?;
        coverage.map(|_| parts)
    };
    for part in Lock::hold(store, Purpose::Backup, work).await? {
        let request = RecordBackupRequest { begun_ms: part.begun_ms };
        let admin = admin.for_broker_group(&part.broker_group);
        if let Err(error) = admin.call(request, rpc::RECORD_BACKUP).await {
            tracing::warn!(%error, "backup complete, but failed to update raftmq_backup_age_seconds");
        }
    }
    Ok(())
}

/// The coverage of the copies of a successful backup.
#[derive(PartialEq, Eq)]
enum Coverage {
    /// All broker groups, so the copies form a set.
    Cluster,
    /// One of several broker groups.
    BrokerGroup,
}

struct Passes<'a> {
    admin: &'a Admin,
    store: &'a BackupStore,
    skip_tiered: bool,
    meter: &'a (dyn Fn() -> TransferMeter + Sync),
    /// The latest copy of each broker group, by name.
    parts: BTreeMap<String, Part>,
}

impl Passes<'_> {
    /// Copies the broker groups, and returns what the copies cover.
    async fn run(&mut self) -> Result<Coverage, Failure> {
        let admin = self.admin;
        if let Some(name) = admin.broker_group() {
            let listed = admin.broker_group_names().await;
            self.copy(name).await.map_err(|failure| not_backed_up(name, failure))?;
            let is_alone = listed.is_ok_and(|(names, more)| names.len() == 1 && more.is_empty());
            return Ok(if is_alone { Coverage::Cluster } else { Coverage::BrokerGroup });
        }
        let mut start = Survey::read(admin).await?;
        let mut reason = String::new();
        for _ in 0..PASSES_MAX {
            self.parts.retain(|name, _| start.names.contains(name));
            // A broker group that fails does not keep the others from being copied.
            for name in start.positions.keys() {
                if let Err(failure) = self.copy(name).await {
                    start.failures.push((name.clone(), failure));
                }
            }
            start.check()?;
            let mut end = Survey::read(admin).await?;
            end.check()?;
            match reason_to_repeat(&start.positions, &end.positions) {
                Some(found) => reason = found,
                None => return Ok(Coverage::Cluster),
            }
            tracing::info!(%reason, "this pass of the backup is incomplete");
            start = end;
        }
        let text = format!("the backup set is incomplete after {PASSES_MAX} passes: {reason}");
        Err(Failure::new(Exit::Unavailable, text)
            .hint("try again when no topic is moving, or with a higher --bytes-per-second"))
    }

    async fn copy(&mut self, name: &str) -> Result<(), Failure> {
        if let Some(part) = self.parts.get_mut(name) {
            match Box::pin(part.extend(self.store, (self.meter)())).await {
                Ok(()) => return Ok(()),
                Err(failure) => tracing::warn!(
                    broker_group = name,
                    reason = failure.message(),
                    "copying a new snapshot"
                ),
            }
        }
        let previous = self.parts.get(name).map(|part| &part.manifest);
        let part = copy(self.admin, name, self.store, self.skip_tiered, (self.meter)(), previous);
        let part = Box::pin(part).await?;
        self.parts.insert(name.to_owned(), part);
        Ok(())
    }
}

/// The broker groups of the cluster at the start or the end of a pass.
struct Survey {
    names: BTreeSet<String>,
    /// The reason why there may be more broker groups, or an empty string.
    incomplete: String,
    positions: Positions,
    failures: Vec<(String, Failure)>,
}

impl Survey {
    async fn read(admin: &Admin) -> Result<Self, Failure> {
        let (names, incomplete) = admin.broker_group_names().await?;
        let mut positions = Positions::new();
        let mut failures = Vec::new();
        for name in &names {
            match position(&admin.for_broker_group(name)).await {
                Ok(position) => {
                    positions.insert(name.clone(), position);
                }
                Err(failure) => failures.push((name.clone(), failure)),
            }
        }
        Ok(Self { names, incomplete, positions, failures })
    }

    /// Fails if a broker group has failed or may be unknown.
    fn check(&mut self) -> Result<(), Failure> {
        let mut missing = Vec::new();
        for (name, failure) in self.failures.drain(..) {
            if self.names.len() == 1 {
                return Err(not_backed_up(&name, failure));
            }
            missing.push(MissingBrokerGroup { name, reason: failure.message().to_owned() });
        }
        Failure::check_complete(&missing)?;
        if self.names.is_empty() || !self.incomplete.is_empty() {
            let text = format!("the backup may lack a broker group: {}", self.incomplete);
            let text = if self.names.is_empty() { "no broker group has formed yet" } else { &text };
            return Err(Failure::new(Exit::Unavailable, text).hint("check `raftmq cluster status`"));
        }
        Ok(())
    }
}

fn not_backed_up(name: &str, failure: Failure) -> Failure {
    failure.about(&format!("broker group {name} was not backed up"))
}

/// Returns why the copies that were made between `start` and `end` may lack a message, if they may.
fn reason_to_repeat(start: &Positions, end: &Positions) -> Option<String> {
    start.keys().chain(end.keys()).find_map(|name| match (start.get(name), end.get(name)) {
        (Some(before), Some(after)) if before.broker_group_id == after.broker_group_id => {
            (start.len() > 1 && after.handover_index >= before.applied_index)
                .then(|| format!("broker group {name} has handed messages over to another"))
        }
        _ => Some(format!("broker group {name} was added, removed or replaced")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pass_is_repeated_after_a_handover_or_a_change_of_members() {
        let at = |name: &str, broker_group_id, handover_index| {
            let position = BackupPosition { applied_index: 10, ..Default::default() };
            (name.to_owned(), BackupPosition { broker_group_id, handover_index, ..position })
        };
        for (start_count, end, is_complete) in [
            (2, vec![at("a", 1, 0), at("b", 2, 9)], true),
            (2, vec![at("a", 1, 0), at("b", 2, 10)], false),
            (2, vec![at("a", 1, 0), at("b", 3, 0)], false),
            (2, vec![at("a", 1, 0)], false),
            (1, vec![at("a", 1, 0), at("b", 2, 0)], false),
            (1, vec![at("a", 1, 10)], true),
        ] {
            let start = [at("a", 1, 0), at("b", 2, 0)].into_iter().take(start_count).collect();
            let end: Positions = end.into_iter().collect();
            assert_eq!(reason_to_repeat(&start, &end).is_none(), is_complete, "{end:?}");
        }
    }
}

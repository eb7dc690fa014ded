//! Rebuilds a data directory from a backup, to restore or to verify the backup.
//!
//! A backup consists of a snapshot and of log parts, which are files of consecutive log entries. A
//! restore to a time between two backups combines the earlier backup's snapshot with the later
//! backup's log entries.
//!
//! The offline recovery in `raft-store` replays the log entries onto the snapshot and builds a new
//! broker group from the result, as it does for `raftmq cluster recover`.

use std::path::Path;

use raftmq_raft_store::commit_log::format;
use raftmq_raft_store::offline::{Recovery, Report, Target};

use super::manifest::{LogPart, Manifest};
use super::meter::TransferMeter;
use super::recovery::MissingView;
use super::store::BackupStore;
use super::{manifest, recovery};
use crate::{Exit, Failure, parse, text};

/// The snapshot and the log parts that reproduce a broker group at a point in time.
#[derive(Debug)]
pub struct RestorePlan {
    /// The backup whose snapshot is restored: the newest one that ends at or before `until_ms` and
    /// that `log` continues. `None` if the log is replayed from its first entry.
    base: Option<Manifest>,
    log: Vec<LogPart>,
    /// The restore point, as Unix time in milliseconds. Later entries are not restored.
    until_ms: u64,
}

impl RestorePlan {
    /// Plans a restore from the backups of one broker group, which must be sorted oldest first.
    pub fn new(backups: &[Manifest], until_ms: u64) -> Result<Self, Failure> {
        let is_early = |backup: &Manifest| backup.last().last_written_ms <= until_ms;
        let (early, late) = backups.split_at(backups.partition_point(is_early));
        let Some(next) = late.first() else {
            let base = early.last().cloned();
            let log = base.as_ref().map_or_else(Vec::new, |base| base.log.clone());
            return Ok(Self { base, log, until_ms });
        };
        // Find the newest earlier backup whose last log part is also in `next`. It may not be the
        // latest one: `next` has different parts if it copied corrupt parts again, or if the two
        // backups ran concurrently.
        let joined = early.iter().rev().find_map(|base| {
            let index = next.log.iter().position(|part| *part == base.last())?;
            Some((Some(base.clone()), [&base.log[..], &next.log[index + 1..]].concat()))
        });
        let (base, log) = match (joined, early.last()) {
            (Some(joined), _) => joined,
            (None, Some(last)) if last.last().last_written_ms == until_ms => {
                (Some(last.clone()), last.log.clone())
            }
            _ if next.log.first().is_some_and(|part| part.first_index == 0) => {
                (None, next.log.clone())
            }
            (None, None) => {
                let earliest = text::time_ms(next.last().last_written_ms);
                let text = format!("the earliest time that can be restored is {earliest}");
                return Err(Failure::new(Exit::NotFound, text)
                    .hint("pass that time or a later one as --until"));
            }
            (None, Some(last)) => {
                let end = text::time_ms(last.last().last_written_ms);
                let text = format!("no backup contains the entries written after {end}");
                return Err(Failure::new(Exit::NotFound, text).hint("pass that time as --until"));
            }
        };
        Ok(Self { base, log, until_ms })
    }

    /// Returns the number of bytes that the restore reads.
    pub(super) fn bytes(&self) -> u64 {
        let log: u64 = self.log.iter().map(|part| part.content.bytes).sum();
        let snapshot = self.base.iter().flat_map(|base| &base.snapshot);
        log + snapshot.map(|file| file.content.bytes).sum::<u64>()
    }

    /// Makes `recovery` read the plan's log parts, and copies the plan's snapshot into `target`.
    pub(crate) async fn add_to(
        &self,
        recovery: &mut Recovery,
        store: &BackupStore,
        target: &Target,
        meter: &mut TransferMeter,
    ) -> Result<(), Failure> {
        meter.set_total(self.bytes());
        if let Some(base) = &self.base {
            for file in &base.snapshot {
                let bytes = meter.watch(store, store.get(&file.content)).await?;
                meter.advance_throttled(bytes.len()).await;
                target.add_snapshot_file(&base.snapshot_id, &file.name, &bytes)?;
            }
        }
        let source = |part: &LogPart| (part.first_index..part.last_index + 1, part.content.name());
        recovery.add_backup(store.objects(), self.log.iter().map(source).collect());
        Ok(())
    }

    /// Restores into `directory`, which must be empty or missing.
    pub async fn restore(
        &self,
        store: &BackupStore,
        mut recovery: Recovery,
        directory: &Path,
        accept_corruption: bool,
        meter: TransferMeter,
    ) -> Result<Report, Failure> {
        self.check_time(store).await?;
        let target = Target::empty(directory).map_err(|error| {
            Failure::failed(error)
                .hint("use a new or empty directory on a disk with enough free space")
        })?;
        let unfinished = |failure: Failure| {
            failure.or_hint(format!("delete {} and start over", directory.display()))
        };
        recovery.retention_start_ms = Some(parse::now_ms());
        let report = self.merge(store, recovery, &target, meter).await.map_err(unfinished)?;
        if !report.is_complete() && !accept_corruption {
            return Err(self.corruption_error(store, &report).await.hint(format!(
                "delete {} and start over; add --allow-data-loss to restore everything else",
                directory.display()
            )));
        }
        let origin = format!(
            "restored from a backup ({}), up to entry {}, written at {}\n{}",
            self.base.as_ref().map(Manifest::name).unwrap_or_default(),
            report.last_index,
            text::time_ms(report.last_written_ms),
            MissingView::from(&report).text()
        );
        target.commit(&report, &origin).map_err(|error| unfinished(error.into()))?;
        Ok(report)
    }

    /// Replays the whole backup, building the state in the empty `directory`. If `tier` is given,
    /// checks that it has the tiered storage objects that the backup depends on.
    pub async fn verify(
        &self,
        store: &BackupStore,
        tier: Option<&BackupStore>,
        directory: &Path,
        meter: TransferMeter,
    ) -> Result<Report, Failure> {
        let mut recovery = Recovery::default();
        recovery.is_dry_run = true;
        let report = self.merge(store, recovery, &Target::empty(directory)?, meter).await?;
        if !report.is_complete() {
            return Err(self.corruption_error(store, &report).await);
        }
        if let Some(tier) = tier {
            tier.check_tiered(&report.objects).await?;
        }
        Ok(report)
    }

    async fn merge(
        &self,
        store: &BackupStore,
        mut recovery: Recovery,
        target: &Target,
        mut meter: TransferMeter,
    ) -> Result<Report, Failure> {
        self.add_to(&mut recovery, store, target, &mut meter).await?;
        recovery.until_ms = Some(self.until_ms);
        // Unless the backup omits the entries that are in tiered storage, the recovery can read
        // every entry from the backup.
        recovery.is_self_contained = self.base.as_ref().is_none_or(|base| base.with_tiered);
        recovery.bytes_per_second = meter.bytes_per_second;
        recovery::run(recovery, target, &mut meter, self.bytes()).await
    }

    /// Builds an error that lists the missing entries and names the first unreadable file.
    async fn corruption_error(&self, store: &BackupStore, report: &Report) -> Failure {
        let gaps = || report.missing.iter().chain(&report.unapplied);
        let mut cause = "the backup is corrupt".to_owned();
        for part in &self.log {
            if gaps().any(|gap| gap.start <= part.last_index && part.first_index < gap.end)
                && let Err(failure) = store.get(&part.content).await
            {
                cause = failure.to_string();
                break;
            }
        }
        let mut lines = cause.lines();
        Failure::failed(lines.next().unwrap_or_default())
            .details(lines.chain(MissingView::from(report).text().lines()))
    }

    /// Rejects a restore point before the first log entry.
    async fn check_time(&self, store: &BackupStore) -> Result<(), Failure> {
        if self.base.is_some() {
            return Ok(());
        }
        for part in &self.log {
            let bytes = store.get(&part.content).await?;
            let frames = format::decode_frames(bytes.into()).map_err(Failure::failed)?;
            match frames.iter().find_map(|(frame, _)| manifest::written_ms(frame)) {
                Some(first_ms) if first_ms > self.until_ms => {
                    let earliest = text::time_ms(first_ms);
                    let text = format!("the broker group has no entries before {earliest}");
                    return Err(Failure::new(Exit::NotFound, text)
                        .hint("pass that time or a later one as --until"));
                }
                Some(_) => break,
                None => (),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use raftmq_state::command;

    use super::*;

    /// Builds a backup whose log parts end at the indexes `ends`. Each entry's time is ten times
    /// its index.
    fn backup(first_index: u64, ends: &[u64]) -> Manifest {
        let mut manifest = Manifest::new();
        let mut first_index = first_index;
        for &last_index in ends {
            let last_written_ms = last_index * 10;
            manifest.log.push(LogPart {
                first_index,
                last_index,
                last_written_ms,
                ..LogPart::default()
            });
            first_index = last_index + 1;
        }
        manifest
    }

    fn parts(plan: &RestorePlan) -> Vec<u64> {
        plan.log.iter().map(|part| part.last_index).collect()
    }

    #[test]
    fn the_newest_backup_is_restored_whole() {
        let plan = RestorePlan::new(&[backup(3, &[5]), backup(3, &[5, 9])], u64::MAX).unwrap();
        assert_eq!((parts(&plan), plan.base.unwrap().last().last_index), (vec![5, 9], 9));
    }

    #[test]
    fn restore_to_a_time_between_two_backups_uses_both() {
        // Retention deleted entries 3 and 4 before the second backup.
        let backups = [backup(3, &[4, 6]), backup(5, &[6, 9])];
        let plan = RestorePlan::new(&backups, 75).unwrap();
        assert_eq!((parts(&plan), plan.base.unwrap().last().last_index), (vec![4, 6, 9], 6));
    }

    #[test]
    fn restore_to_a_time_before_the_first_backup_needs_the_whole_log() {
        let plan = RestorePlan::new(&[backup(0, &[5])], 30).unwrap();
        assert!(plan.base.is_none() && parts(&plan) == [5]);
        assert!(RestorePlan::new(&[backup(1, &[5])], 30).is_err());
    }

    #[test]
    fn time_in_a_gap_between_backups_is_rejected() {
        let backups = [backup(0, &[5]), backup(7, &[9])];
        assert!(RestorePlan::new(&backups, 75).is_err());
        assert!(RestorePlan::new(&backups, 50).is_ok_and(|plan| parts(&plan) == [5]));
    }

    #[test]
    fn plan_handles_entries_recopied_into_different_parts() {
        let backups = [backup(3, &[5]), backup(3, &[5, 8]), backup(3, &[5, 7, 12])];
        let plan = RestorePlan::new(&backups, 95).unwrap();
        assert_eq!((parts(&plan), plan.base.unwrap().last().last_index), (vec![5, 7, 12], 5));
        let plan = RestorePlan::new(&[backup(0, &[5]), backup(0, &[4, 9])], 75).unwrap();
        assert!(plan.base.is_none() && parts(&plan) == [4, 9]);
    }

    #[tokio::test]
    async fn time_before_the_first_entry_is_rejected_with_the_earliest_time() {
        let scratch = tempfile::tempdir().unwrap();
        let store = BackupStore::open(scratch.path().join("backups").to_str().unwrap()).unwrap();
        let entry =
            command::encode_entry(command::Time::unstepped(raftmq_proto::time::LogTime(40)), &[]);
        let entry = format::encode_frame(1, 0, format::FrameKind::Normal, &entry);
        let mut backup = backup(0, &[5]);
        backup.log[0].content = store.put(&entry).await.unwrap();
        let plan = RestorePlan::new(&[backup], 30).unwrap();
        let meter = TransferMeter::new(0, |_| ());
        let data = scratch.path().join("data");
        let failure = plan
            .restore(&store, Recovery::default(), &data, false, meter)
            .await
            .unwrap_err()
            .to_string();
        assert!(failure.contains(&text::time_ms(40)), "{failure}");
        assert!(!data.exists());
    }

    #[tokio::test]
    async fn failed_restore_suggests_deleting_the_directory() {
        let scratch = tempfile::tempdir().unwrap();
        let store = BackupStore::open(scratch.path().join("backups").to_str().unwrap()).unwrap();
        let plan = RestorePlan::new(&[backup(0, &[5])], u64::MAX).unwrap();
        let meter = TransferMeter::new(0, |_| ());
        let data = scratch.path().join("data");
        let failure = plan
            .restore(&store, Recovery::default(), &data, false, meter)
            .await
            .unwrap_err()
            .to_string();
        assert!(failure.contains(&format!("delete {}", data.display())), "{failure}");
    }
}

//! Deletes old backups, and the files that no remaining backup refers to.
//!
//! A manifest lists all files of its backup, so no backup depends on another one's manifest. A prune
//! deletes the manifests first. An interruption therefore leaves only unused files, which the next
//! prune deletes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::lock::{Lock, Purpose};
use super::manifest::Manifest;
use super::recovery::until_interrupted;
use super::store::{BackupStore, Content};
use crate::Failure;

/// The backups to keep. A backup is kept if any rule selects it or another part of its set.
pub struct KeepRules<'a> {
    /// The number of newest backups to keep of each broker group. The newest is always kept.
    pub count: usize,
    /// Keeps the backups that began at or after this Unix time in milliseconds.
    pub since_ms: u64,
    /// Keeps the backups of all broker groups but the one with this name or ID.
    pub broker_group: Option<&'a str>,
}

impl KeepRules<'_> {
    /// Returns whether to keep `backup`, whose broker group has `newer_count` newer backups.
    fn keeps(&self, backup: &Manifest, newer_count: usize) -> bool {
        newer_count < self.count.max(1)
            || backup.begun_ms >= self.since_ms
            || self.broker_group.is_some_and(|key| !backup.belongs_to(key))
    }
}

/// The backups that a prune deletes and keeps. The plan serializes to the JSON output of `raftmq backup prune`.
#[derive(Debug, Default, Serialize)]
pub struct PrunePlan {
    /// Whether the backups have been deleted.
    pub executed: bool,
    /// The names of the backups to delete.
    pub deleted: BTreeSet<String>,
    /// The names of the backups that remain.
    pub kept: BTreeSet<String>,
    /// The size of the files that only deleted backups refer to.
    pub freed_bytes: u64,
    /// The files that no kept backup refers to, including the files of interrupted commands.
    #[serde(skip)]
    pub unused_files: Vec<String>,
}

impl PrunePlan {
    /// Plans a prune without changing the location.
    ///
    /// # Errors
    /// Fails if a manifest cannot be read, or if a broker group would lose a backup although its
    /// newest one, or its newest one with the tiered messages, lacks a file.
    pub async fn preview(store: &BackupStore, rules: &KeepRules<'_>) -> Result<Self, Failure> {
        Self::build(store, rules, |_| true).await
    }

    /// Plans again under a lock, and deletes only backups that this preview has listed. If
    /// `stop` resolves first, it releases the lock and fails.
    pub async fn execute(
        &self,
        store: &BackupStore,
        rules: &KeepRules<'_>,
        stop: impl Future<Output = ()>,
    ) -> Result<Self, Failure> {
        let prune = |lock: Lock| {
            until_interrupted(stop, async move {
                let plan = Self::build(store, rules, |name| self.deleted.contains(name)).await?;
                plan.delete(store, &lock).await?;
                Ok(Self { executed: true, ..plan })
            })
        };
        Lock::hold(store, Purpose::Prune, prune).await
    }

    async fn build(
        store: &BackupStore,
        rules: &KeepRules<'_>,
        may_delete: impl Fn(&str) -> bool,
    ) -> Result<Self, Failure> {
        let mut plan = Self::default();
        let mut needed = BTreeSet::<String>::new();
        let mut sizes = BTreeMap::<String, u64>::new();
        let timelines = by_timeline(store).await?;
        let stored: BTreeSet<_> = timelines.values().flatten().map(|(name, _)| name).collect();
        let is_in_set = |backup: &Manifest| {
            !backup.set.is_empty() && backup.set.iter().all(|name| stored.contains(name))
        };
        let mut selected = BTreeSet::<&String>::new();
        // The backups that replace the deleted ones.
        let mut newest = BTreeSet::<&String>::new();
        for backups in timelines.values() {
            // A backup outside a set does not replace a set, so sets are also counted separately.
            for only_sets in [false, true] {
                let counted =
                    || backups.iter().filter(|(_, backup)| !only_sets || is_in_set(backup));
                // A backup without the tiered messages does not replace one that has them.
                let newest_complete = counted().position(|(_, backup)| backup.with_tiered);
                for (position, (name, backup)) in counted().enumerate() {
                    if position == 0 || newest_complete == Some(position) {
                        newest.insert(name);
                    }
                    if newest.contains(name) || rules.keeps(backup, position) || !may_delete(name) {
                        selected.insert(name);
                        if only_sets {
                            selected.extend(&backup.set);
                        }
                    }
                }
            }
        }
        for backups in timelines.values() {
            for (name, backup) in backups {
                if selected.contains(name) {
                    needed.extend(backup.contents().map(Content::name));
                    plan.kept.insert(name.clone());
                } else {
                    sizes.extend(backup.contents().map(|content| (content.name(), content.bytes)));
                    plan.deleted.insert(name.clone());
                }
            }
            if backups.iter().any(|(name, _)| plan.deleted.contains(name)) {
                for (name, backup) in backups {
                    if newest.contains(name) {
                        check_files(store, backup).await?;
                    }
                }
            }
        }
        // A location without a backup may be the wrong one, or hold an interrupted first backup.
        if !plan.kept.is_empty() {
            plan.unused_files = store.content_names().await?;
        }
        plan.unused_files.retain(|name| !needed.contains(name));
        plan.freed_bytes = plan.unused_files.iter().filter_map(|name| sizes.get(name)).sum();
        Ok(plan)
    }

    async fn delete(&self, store: &BackupStore, lock: &Lock) -> Result<(), Failure> {
        for name in &self.deleted {
            lock.check()?;
            store.delete_manifest(name).await?;
        }
        // The renewal keeps a power failure from bringing back a manifest without its files.
        lock.renew().await?;
        for name in &self.unused_files {
            // Deleting from a directory never yields, which would leave a signal unnoticed.
            tokio::task::yield_now().await;
            lock.check()?;
            store.delete(name).await?;
        }
        Ok(())
    }
}

/// Backups with the names under which they are stored, newest first.
type Backups = Vec<(String, Manifest)>;

/// Returns the backups of each broker group ID and timeline. As for a restore, the log determines their order,
/// because their start times may come from different clocks.
async fn by_timeline(store: &BackupStore) -> Result<BTreeMap<(String, u32), Backups>, Failure> {
    store.check_directory()?;
    let mut all = BTreeMap::<(String, u32), Backups>::new();
    for name in store.names().await? {
        let backup = Manifest::read(store, &name).await?;
        all.entry((backup.broker_group_id.clone(), backup.timeline))
            .or_default()
            .push((name, backup));
    }
    for backups in all.values_mut() {
        backups.sort_by_key(|(_, backup)| Reverse(backup.log_order()));
    }
    Ok(all)
}

async fn check_files(store: &BackupStore, newest: &Manifest) -> Result<(), Failure> {
    for content in newest.contents() {
        if !store.exists(&content.name(), content.bytes).await? {
            let text = format!(
                "nothing was deleted, because {} of the kept backup {} is missing or truncated",
                content.name(),
                newest.name()
            );
            return Err(Failure::failed(text).hint("run `raftmq backup create` first"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::manifest::LogPart;

    const NEWEST: KeepRules<'static> =
        KeepRules { count: 0, since_ms: u64::MAX, broker_group: None };

    /// Writes a backup with one shared file and one unshared file of two bytes.
    async fn back_up(store: &BackupStore, broker_group: &str, number: u64) -> Manifest {
        let mut backup = Manifest {
            broker_group: broker_group.to_owned(),
            broker_group_id: broker_group.to_owned(),
            begun_ms: number,
            with_tiered: true,
            ..Manifest::new()
        };
        for text in ["shared".to_owned(), format!("{broker_group}{number}")] {
            let content = store.put(text.as_bytes()).await.unwrap();
            backup.log.push(LogPart { content, last_index: number, ..LogPart::default() });
        }
        backup.write(store).await.unwrap();
        backup
    }

    #[tokio::test]
    async fn prune_keeps_shared_files_and_the_last_backup_of_each_broker_group() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::open(directory.path().to_str().unwrap()).unwrap();
        let only = back_up(&store, "b", 1).await;
        let interrupted = back_up(&store, "a", 1).await;
        back_up(&store, "a", 2).await;
        let previewed = back_up(&store, "a", 3).await;
        for (rules, count) in [
            (KeepRules { count: 2, ..NEWEST }, 1),
            (KeepRules { since_ms: 2, ..NEWEST }, 1),
            (KeepRules { count: 2, since_ms: 1, ..NEWEST }, 0),
            (KeepRules { broker_group: Some("b"), ..NEWEST }, 0),
        ] {
            assert_eq!(PrunePlan::preview(&store, &rules).await.unwrap().deleted.len(), count);
        }
        // An earlier prune was killed after it had deleted this manifest.
        store.delete_manifest(&interrupted.name()).await.unwrap();
        store.write("files/notes", b"").await.unwrap();
        let preview = PrunePlan::preview(&store, &NEWEST).await.unwrap();
        let later = back_up(&store, "a", 4).await;
        assert_eq!(
            preview.execute(&store, &NEWEST, std::future::pending()).await.unwrap().freed_bytes,
            2
        );
        for backup in [only, previewed, later] {
            check_files(&store, &backup).await.unwrap();
        }
        assert_eq!(store.names().await.unwrap().len(), 3);
        assert_eq!(store.list("files").await.unwrap().len(), 5);
    }

    #[tokio::test]
    async fn sets_are_deleted_whole_and_replaced_only_by_sets() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::open(directory.path().to_str().unwrap()).unwrap();
        for number in [1, 3] {
            let mut parts =
                [back_up(&store, "a", number).await, back_up(&store, "b", number + 1).await];
            crate::backup::set::link(&mut parts);
            for part in parts {
                part.write(&store).await.unwrap();
            }
        }
        back_up(&store, "a", 5).await;
        back_up(&store, "b", 6).await;
        for (rules, count) in [
            (NEWEST, 2),
            (KeepRules { count: 2, ..NEWEST }, 0),
            (KeepRules { since_ms: 2, ..NEWEST }, 0),
            (KeepRules { broker_group: Some("a"), ..NEWEST }, 0),
        ] {
            assert_eq!(PrunePlan::preview(&store, &rules).await.unwrap().deleted.len(), count);
        }
    }

    #[tokio::test]
    async fn damaged_or_partial_backup_replaces_no_other() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::open(directory.path().to_str().unwrap()).unwrap();
        back_up(&store, "a", 1).await;
        let partial = Manifest { with_tiered: false, ..back_up(&store, "a", 2).await };
        partial.write(&store).await.unwrap();
        assert!(PrunePlan::preview(&store, &NEWEST).await.unwrap().deleted.is_empty());
        let damaged = back_up(&store, "a", 3).await;
        store.delete(&damaged.last().content.name()).await.unwrap();
        PrunePlan::preview(&store, &NEWEST).await.unwrap_err();
        let partial = Manifest { with_tiered: false, ..back_up(&store, "a", 4).await };
        partial.write(&store).await.unwrap();
        PrunePlan::preview(&store, &NEWEST).await.unwrap_err();
        // Only the corrupt manifest prevents the next prune.
        back_up(&store, "a", 5).await;
        store.complete(&damaged.name(), b"corrupt").await.unwrap();
        PrunePlan::preview(&store, &NEWEST).await.unwrap_err();
    }

    #[tokio::test]
    async fn backup_of_a_diverged_log_replaces_no_other() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::open(directory.path().to_str().unwrap()).unwrap();
        back_up(&store, "a", 1).await;
        let diverged = Manifest { timeline: 1, ..back_up(&store, "a", 2).await };
        diverged.write(&store).await.unwrap();
        assert!(PrunePlan::preview(&store, &NEWEST).await.unwrap().deleted.is_empty());
    }
}

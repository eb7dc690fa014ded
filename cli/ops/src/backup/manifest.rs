//! The backup manifest: a checksummed JSON file that lists a backup's snapshot files and log parts.

use std::ops::RangeInclusive;

use raftmq_proto::raftmq::BackupPosition;
use raftmq_raft_store::commit_log::format::{Frame, FrameKind};
use raftmq_state::{Rules, command};
use serde::{Deserialize, Serialize};

use super::store::{BackupStore, Content, md5};
use crate::{Exit, Failure, text};

/// The manifest format versions that this build reads. Each feature level has its own.
const FORMATS: RangeInclusive<u32> = Rules::OLDEST.backup_format..=Rules::CURRENT.backup_format;
/// Placeholder for the checksum while it is computed.
const NO_MD5: &str = "00000000000000000000000000000000";

/// One backup: a snapshot of a broker group, and a range of its log that ends at or after the
/// snapshot's last entry.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Manifest {
    pub(super) format: u32,
    /// The MD5 hash of the manifest, computed with [`NO_MD5`] in this field.
    pub(super) manifest_md5: String,
    /// The name of the cluster.
    pub cluster: String,
    /// The name of the broker group.
    pub broker_group: String,
    /// The broker group id in hexadecimal, as `raftmq cluster status` shows it.
    pub broker_group_id: String,
    /// The node from which the backup was read.
    pub node_id: u64,
    /// The time at which the backup started, as Unix time in milliseconds.
    pub begun_ms: u64,
    /// The contiguous parts of the log. There is at least one.
    pub(super) log: Vec<LogPart>,
    /// Whether `log` includes the entries that were moved to tiered storage.
    pub(super) with_tiered: bool,
    /// The number of times that the log has diverged from the previous backup, for example on older disks. A backup
    /// does not replace one of another timeline.
    pub(super) timeline: u32,
    /// The names of all parts of the backup's set, or none if it belongs to no set.
    pub set: Vec<String>,
    /// The epoch and the revision of the broker group's catalog at the end of the backup.
    pub(super) catalog_epoch: u64,
    pub(super) catalog_revision: u64,
    /// The snapshot's id on the source node.
    pub(super) snapshot_id: String,
    pub(super) snapshot: Vec<SnapshotFile>,
}

/// The field that manifests of every format version share.
#[derive(Deserialize)]
struct Version {
    format: u32,
}

/// A contiguous range of log entries, stored as concatenated frames.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub struct LogPart {
    #[serde(flatten)]
    pub(super) content: Content,
    pub(super) first_index: u64,
    /// The index of the part's last entry.
    pub last_index: u64,
    pub(super) last_term: u64,
    /// The checksum of the last entry's body.
    pub(super) last_body_crc32c: u32,
    /// The timestamp that the leader gave to the part's last command, as Unix time in milliseconds.
    pub last_written_ms: u64,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct SnapshotFile {
    pub name: String,
    /// The mtime of an immutable file on the source node, as Unix time in nanoseconds.
    /// STORED BY 0.3.0: The backups of that version lack it.
    pub modified_ns: Option<u64>,
    #[serde(flatten)]
    pub content: Content,
}

impl Manifest {
    pub(super) fn new() -> Self {
        Self { format: *FORMATS.end(), ..Self::default() }
    }

    /// Sets the log, which ends at the position `end` of the broker group.
    pub(super) fn set_log(
        &mut self,
        log: Vec<LogPart>,
        end: &BackupPosition,
    ) -> Result<(), Failure> {
        let rules = Rules::of(end.feature_level).ok_or_else(|| {
            let text = format!(
                "broker group {} reports feature level {}, but raftmq {} supports only levels {} to {}",
                self.broker_group,
                end.feature_level,
                env!("CARGO_PKG_VERSION"),
                Rules::OLDEST.level,
                Rules::CURRENT.level
            );
            Failure::failed(text).hint("create the backup with the version that the brokers run")
        })?;
        self.log = log;
        self.catalog_epoch = end.catalog_epoch;
        self.catalog_revision = end.catalog_revision;
        self.format = rules.backup_format;
        Ok(())
    }

    /// Returns the backup's name, for example `broker-a-20261122T101500.123Z`.
    pub fn name(&self) -> String {
        let seconds = self.begun_ms / 1000;
        let ms = self.begun_ms % 1000;
        let time = text::time_in(
            std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds),
            &jiff::tz::TimeZone::UTC,
        )
        .replace(['-', ':', 'Z'], "");
        // Replace the characters that object stores would escape.
        let is_special =
            |character: char| !character.is_ascii_alphanumeric() && !"-_.".contains(character);
        format!("{}-{time}.{ms:03}Z", self.broker_group.replace(is_special, "-"))
    }

    /// Returns the last log part.
    pub fn last(&self) -> LogPart {
        self.log.last().cloned().unwrap_or_default()
    }

    /// Returns the key that sorts the backups of one broker group, oldest first. The start time only
    /// breaks ties, because it may come from different clocks, and backups may run concurrently.
    pub(super) fn log_order(&self) -> (u64, u64, u64) {
        let last = self.last();
        (last.last_term, last.last_index, self.begun_ms)
    }

    /// Returns the total size of the backup's files.
    pub fn bytes(&self) -> u64 {
        self.contents().map(|content| content.bytes).sum()
    }

    /// Returns all files of the backup.
    pub(super) fn contents(&self) -> impl Iterator<Item = &Content> {
        let snapshot = self.snapshot.iter().map(|file| &file.content);
        self.log.iter().map(|part| &part.content).chain(snapshot)
    }

    /// Returns whether `key` is the name or the ID of the backup's broker group.
    pub fn belongs_to(&self, key: &str) -> bool {
        key == self.broker_group || key == self.broker_group_id
    }

    /// Returns the index of the last entry that the snapshot includes.
    pub(super) fn snapshot_index(&self) -> Option<u64> {
        self.snapshot_id.rsplit('-').next()?.parse().ok()
    }

    /// Describes the entries missing between the snapshot and the log, if any. The source node may
    /// delete those entries if the backup stalls for too long before it reads them.
    pub(super) fn gap(&self) -> Option<String> {
        let needed = self.snapshot_index()? + 1;
        let first = self.log.first()?.first_index;
        (first > needed).then(|| {
            format!("entries {needed} to {} are neither in the snapshot nor in the log", first - 1)
        })
    }

    /// Writes the manifest, which commits the backup.
    ///
    /// # Errors
    /// Fails if the manifest cannot be written, a file of the backup is missing, or the log and the
    /// snapshot do not connect. The log can end before the snapshot if they were read from
    /// different nodes, for example through a load balancer.
    pub(crate) async fn write(&self, store: &BackupStore) -> Result<(), Failure> {
        if let Some(text) = self.gap() {
            return Err(aborted(text));
        }
        if self.snapshot_index() > Some(self.last().last_index) {
            let text = "the log ends before the snapshot; they may come from different nodes";
            return Err(Failure::new(Exit::Unavailable, text).hint(
                "no backup was created; try again with the address of a single node in --admin",
            ));
        }
        for content in self.contents() {
            if !store.still_has(content).await? {
                let text =
                    "files of this backup have disappeared: was the directory moved or unmounted?";
                return Err(aborted(text));
            }
        }
        let manifest = Self { manifest_md5: NO_MD5.to_owned(), ..self.clone() };
        let text = serde_json::to_string_pretty(&manifest).map_err(Failure::failed)?;
        let sealed = text.replacen(NO_MD5, &md5(text.as_bytes()), 1);
        store.complete(&self.name(), sealed.as_bytes()).await
    }

    pub(super) async fn read(store: &BackupStore, name: &str) -> Result<Self, Failure> {
        let hint = || format!("to use the other backups, move {name}.json out of this location");
        let corrupt = |reason: String| {
            Failure::failed(format!("backup {name} is corrupt: {reason}")).hint(hint())
        };
        let text = store.manifest(name).await?;
        let Version { format } =
            serde_json::from_slice(&text).map_err(|error| corrupt(error.to_string()))?;
        if !FORMATS.contains(&format) {
            let text = format!(
                "backup {name} has format {format}, but this build of raftmq {} supports only \
                 formats {} to {}: use the version that created the backup",
                env!("CARGO_PKG_VERSION"),
                FORMATS.start(),
                FORMATS.end()
            );
            return Err(Failure::failed(text).hint(hint()));
        }
        let manifest: Self =
            serde_json::from_slice(&text).map_err(|error| corrupt(error.to_string()))?;
        let expected = &manifest.manifest_md5;
        let unsealed = String::from_utf8_lossy(&text).replacen(expected, NO_MD5, 1);
        if md5(unsealed.as_bytes()) != *expected {
            return Err(corrupt("checksum mismatch in the manifest".to_owned()));
        }
        Ok(manifest)
    }
}

/// Returns the failure of a backup that ended before its manifest was written.
pub(super) fn aborted(cause: impl std::fmt::Display) -> Failure {
    Failure::new(Exit::Unavailable, cause).hint("no backup was created; try again")
}

/// Returns all backups, oldest first.
pub async fn list(store: &BackupStore) -> Result<Vec<Manifest>, Failure> {
    store.check_directory()?;
    let mut all = Vec::new();
    for name in store.names().await? {
        all.push(Manifest::read(store, &name).await?);
    }
    all.sort_by_key(|manifest| manifest.begun_ms);
    Ok(all)
}

/// Returns the newest readable backup of a broker group.
pub(crate) async fn newest_for_group(
    store: &BackupStore,
    broker_group_id: &str,
) -> Result<Option<Manifest>, Failure> {
    let mut names = store.names().await?;
    // Within one broker group, names sort by time.
    names.sort();
    for name in names.iter().rev() {
        match Manifest::read(store, name).await {
            Ok(manifest) if manifest.broker_group_id == broker_group_id => {
                return Ok(Some(manifest));
            }
            Ok(_) => (),
            Err(error) => tracing::warn!(%error, "ignoring an earlier backup that cannot be read"),
        }
    }
    Ok(None)
}

/// Returns the timestamp that the leader gave to an entry, or `None` for an entry without commands.
pub fn written_ms(frame: &Frame) -> Option<u64> {
    if frame.kind != FrameKind::Normal {
        return None;
    }
    command::Header::decode(&frame.body).ok().map(|header| header.time.wall_time().get())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::set::list_for_restore;

    fn manifest(broker_group_id: &str, begun_ms: u64) -> Manifest {
        let broker_group = "broker-a".to_owned();
        let broker_group_id = broker_group_id.to_owned();
        Manifest { broker_group, broker_group_id, begun_ms, ..Manifest::new() }
    }

    #[test]
    fn name_contains_the_group_and_the_time() {
        let name = manifest("1", 1_609_459_200_007).name();
        assert_eq!(name, "broker-a-20210101T000000.007Z");
        assert!(name < manifest("1", 1_609_459_200_010).name());
        let odd = Manifest { broker_group: "a/b c%\u{e9}".to_owned(), ..manifest("1", 0) };
        assert!(odd.name().starts_with("a-b-c---1970"), "{}", odd.name());
    }

    #[tokio::test]
    async fn gap_between_snapshot_and_log_fails_the_backup() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::open(directory.path().to_str().unwrap()).unwrap();
        let content = store.put(b"entries").await.unwrap();
        let log = vec![LogPart { content, first_index: 5, last_index: 9, ..LogPart::default() }];
        let mut backup = Manifest { log, snapshot_id: "1-3".to_owned(), ..manifest("1", 0) };
        let error = backup.write(&store).await.unwrap_err().to_string();
        assert!(error.contains("entries 4 to 4"), "{error}");
        backup.snapshot_id = "1-4".to_owned();
        backup.write(&store).await.unwrap();
    }

    #[tokio::test]
    async fn newer_format_is_not_reported_as_corrupt() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::open(directory.path().to_str().unwrap()).unwrap();
        store.complete("newer", br#"{"format": 99, "log": "other"}"#).await.unwrap();
        let error = list(&store).await.unwrap_err().to_string();
        assert!(error.contains("format 99") && error.contains("move newer.json"), "{error}");
    }

    #[tokio::test]
    async fn restore_uses_only_the_backups_of_one_group() {
        let directory = tempfile::tempdir().unwrap();
        let store = BackupStore::open(directory.path().to_str().unwrap()).unwrap();
        assert!(list_for_restore(&list(&store).await.unwrap(), None, None, true).is_err());
        let backups = [manifest("1", 1000), manifest("2", 2000), manifest("1", 3000)];
        for backup in &backups {
            backup.write(&store).await.unwrap();
        }
        assert!(list_for_restore(&list(&store).await.unwrap(), None, None, true).is_err());
        let start_times = async |name: &str| {
            let stored = list(&store).await.unwrap();
            let backups = list_for_restore(&stored, Some(name), None, true).unwrap();
            backups.iter().map(|backup| backup.begun_ms).collect::<Vec<_>>()
        };
        assert_eq!(start_times(&backups[2].name()).await, [1000, 3000]);
        assert_eq!(start_times(&backups[1].name()).await, [2000]);
        assert_eq!(newest_for_group(&store, "1").await.unwrap().unwrap().begun_ms, 3000);
        assert!(newest_for_group(&store, "3").await.unwrap().is_none());
        // This backup was taken on a machine whose clock is behind.
        let content = store.put(b"entries").await.unwrap();
        let part = LogPart { content, last_index: 7, ..LogPart::default() };
        let late = Manifest { log: vec![part], ..manifest("1", 500) };
        late.write(&store).await.unwrap();
        let snapshot_id = "0000000001-00000000000000000008".to_owned();
        assert!(Manifest { snapshot_id, ..late.clone() }.write(&store).await.is_err());
        // Simulate a network share that was unmounted before the backup completed.
        let elsewhere = BackupStore::open(directory.path().join("new").to_str().unwrap()).unwrap();
        assert!(late.write(&elsewhere).await.is_err());
        assert_eq!(elsewhere.names().await.unwrap(), Vec::<String>::new());
        assert!(list(&elsewhere).await.is_err(), "a missing directory must be an error");
        assert_eq!(start_times(&late.name()).await, [1000, 3000, 500]);
        assert_eq!(start_times(&backups[2].name()).await, [1000, 3000]);

        let name = backups[2].name();
        let text = String::from_utf8(store.manifest(&name).await.unwrap()).unwrap();
        let corrupt = text.replace("\"begun_ms\": 3000", "\"begun_ms\": 3001");
        store.complete(&name, corrupt.as_bytes()).await.unwrap();
        assert!(Manifest::read(&store, &name).await.is_err());
        let without_checksum = serde_json::to_vec(&backups[2]).unwrap();
        store.complete(&name, &without_checksum).await.unwrap();
        assert!(Manifest::read(&store, &name).await.is_err());
    }
}

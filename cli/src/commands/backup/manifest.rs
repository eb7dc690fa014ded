//! The contents of a backup, as its manifest lists them.

use raftmq_broker::command;
use raftmq_raft_store::commit_log::format::Frame;
use raftmq_raft_store::commit_log::format::FrameKind;
use serde::Deserialize;
use serde::Serialize;

use super::store::Content;
use super::store::Store;
use super::store::md5;
use crate::exit::Exit;
use crate::exit::Failure;
use crate::output;

/// To be raised when older versions could not read it.
const FORMAT: u32 = 1;
/// Placeholder for the checksum while it is computed.
const NO_MD5: &str = "00000000000000000000000000000000";

/// A group as it was at the last entry of `log`: its state at an earlier one, and the entries.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct Manifest {
    pub format: u32,
    /// Of the manifest, with [`NO_MD5`] in this place.
    pub manifest_md5: String,
    pub cluster: String,
    #[serde(rename = "group")]
    pub broker_group: String,
    /// As `raftmq cluster status` shows it.
    #[serde(rename = "group_id")]
    pub broker_group_id: String,
    /// The node that was copied.
    pub node_id: u64,
    /// Milliseconds since 1970, like all times here.
    pub begun_ms: u64,
    /// At least one, each going on where the one before ends.
    pub log: Vec<LogPart>,
    /// Whether `log` also has the entries that tiered storage has moved.
    pub with_tiered: bool,
    /// The name that the snapshot had on the node.
    pub snapshot_id: String,
    pub snapshot: Vec<SnapshotFile>,
}

/// What manifests of all formats have.
#[derive(Deserialize)]
struct Version {
    format: u32,
}

/// Entries of the log, as frames back to back.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub struct LogPart {
    #[serde(flatten)]
    pub content: Content,
    pub first_index: u64,
    pub last_index: u64,
    pub last_term: u64,
    /// When its last command was written, by the leader's clock.
    pub last_written_ms: u64,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct SnapshotFile {
    pub name: String,
    #[serde(flatten)]
    pub content: Content,
}

impl Manifest {
    pub fn new() -> Self {
        Self { format: FORMAT, ..Self::default() }
    }

    /// Such as `broker-a-20261122T101500.123Z`.
    pub fn name(&self) -> String {
        let (seconds, ms) = (self.begun_ms / 1000, self.begun_ms % 1000);
        let time = output::time_ms(seconds * 1000).replace(['-', ':', 'Z'], "");
        // Object stores write other characters in a way of their own.
        let is_special = |it: char| !it.is_ascii_alphanumeric() && !"-_.".contains(it);
        format!("{}-{time}.{ms:03}Z", self.broker_group.replace(is_special, "-"))
    }

    /// Where it ends.
    pub fn last(&self) -> LogPart {
        self.log.last().cloned().unwrap_or_default()
    }

    pub fn bytes(&self) -> u64 {
        let snapshot = self.snapshot.iter().map(|file| file.content.bytes);
        self.log.iter().map(|part| part.content.bytes).chain(snapshot).sum()
    }

    /// The last entry that its state includes.
    pub fn snapshot_index(&self) -> Option<u64> {
        self.snapshot_id.rsplit('-').next()?.parse().ok()
    }

    /// Says which entries are missing between the state and the log. A node deletes them when a backup pauses for long.
    pub fn hole(&self) -> Option<String> {
        let (needed, first) = (self.snapshot_index()? + 1, self.log.first()?.first_index);
        (first > needed).then(|| {
            format!("entries {needed} to {} are neither in the snapshot nor in the log", first - 1)
        })
    }

    /// Completes the backup: from now on it exists.
    ///
    /// # Errors
    /// It cannot be written, or a file of it is gone; or the log does not reach the snapshot: the address of the node may
    /// have led to another one.
    pub async fn write(&self, store: &Store) -> Result<(), Failure> {
        if let Some(text) = self.hole() {
            return Err(
                Failure::new(Exit::Unavailable, text).hint("there is no new backup; try again")
            );
        }
        if self.snapshot_index() > Some(self.last().last_index) {
            let text = "the log ends before the snapshot does: they may come from different nodes";
            return Err(Failure::new(Exit::Unavailable, text).hint(
                "there is no new backup; try again, with the address of one node in --admin",
            ));
        }
        let log = self.log.iter().map(|part| &part.content);
        for content in log.chain(self.snapshot.iter().map(|file| &file.content)) {
            if !store.still_has(content).await? {
                let text = "files that were written a moment ago are gone: was the directory moved or unmounted?";
                return Err(
                    Failure::new(Exit::Unavailable, text).hint("there is no new backup; try again")
                );
            }
        }
        let manifest = Self { manifest_md5: NO_MD5.to_owned(), ..self.clone() };
        let text = serde_json::to_string_pretty(&manifest).map_err(Failure::failed)?;
        let sealed = text.replacen(NO_MD5, &md5(text.as_bytes()), 1);
        store.complete(&self.name(), sealed.as_bytes()).await
    }

    async fn read(store: &Store, name: &str) -> Result<Self, Failure> {
        let hint = || format!("to use the other backups there, move {name}.json to another place");
        let damaged =
            |why: String| Failure::failed(format!("backup {name} is damaged: {why}")).hint(hint());
        let text = store.manifest(name).await?;
        let Version { format } =
            serde_json::from_slice(&text).map_err(|error| damaged(error.to_string()))?;
        if format != FORMAT {
            let text = format!(
                "backup {name} has format {format}, and raftmq {} reads {FORMAT}: use the version that made it",
                env!("CARGO_PKG_VERSION")
            );
            return Err(Failure::failed(text).hint(hint()));
        }
        let manifest: Self =
            serde_json::from_slice(&text).map_err(|error| damaged(error.to_string()))?;
        let expected = &manifest.manifest_md5;
        let unsealed = String::from_utf8_lossy(&text).replacen(expected, NO_MD5, 1);
        match md5(unsealed.as_bytes()) == *expected {
            true => Ok(manifest),
            false => Err(damaged("its manifest has a wrong checksum".to_owned())),
        }
    }
}

/// All backups, the oldest first.
pub async fn all(store: &Store) -> Result<Vec<Manifest>, Failure> {
    store.check_directory()?;
    let mut all = Vec::new();
    for name in store.names().await? {
        all.push(Manifest::read(store, &name).await?);
    }
    all.sort_by_key(|manifest| manifest.begun_ms);
    Ok(all)
}

/// The newest backup of a group that can be read.
pub async fn newest_of(store: &Store, broker_group_id: &str) -> Result<Option<Manifest>, Failure> {
    let mut names = store.names().await?;
    // Those of one group by time.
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

/// The backups of one group, the one that ends first at the beginning, up to the one called `name`.
pub async fn of_one_broker_group(
    store: &Store,
    name: Option<&str>,
) -> Result<Vec<Manifest>, Failure> {
    let mut all = all(store).await?;
    let is_meant = |manifest: &Manifest| name.is_none_or(|name| manifest.name() == name);
    let missing = || {
        let text = name.map(|name| format!("there is no backup {name}"));
        Failure::new(Exit::NotFound, text.as_deref().unwrap_or("there are no backups"))
    };
    let broker_group_id =
        all.iter().rfind(|it| is_meant(it)).ok_or_else(missing)?.broker_group_id.clone();
    let is_other = |manifest: &Manifest| manifest.broker_group_id != broker_group_id;
    if name.is_none() && all.iter().any(is_other) {
        let failure = Failure::usage("there are backups of more than one group");
        return Err(failure.hint("name one with --backup; `raftmq backup list` shows them"));
    }
    all.retain(|manifest| !is_other(manifest));
    // Not by the time when they began: that comes from clocks of several machines, and two may have run at once.
    all.sort_by_key(|manifest| (manifest.last().last_term, manifest.last().last_index));
    all.truncate(all.iter().rposition(is_meant).map_or(0, |place| place + 1));
    Ok(all)
}

/// When the leader wrote an entry. Some hold no commands, and have no time.
pub fn written_ms(frame: &Frame) -> Option<u64> {
    if frame.kind != FrameKind::Normal {
        return None;
    }
    command::entry_time_ms(&frame.body)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest(broker_group_id: &str, begun_ms: u64) -> Manifest {
        let (broker_group, broker_group_id) = ("broker-a".to_owned(), broker_group_id.to_owned());
        Manifest { broker_group, broker_group_id, begun_ms, ..Manifest::new() }
    }

    #[test]
    fn names_tell_group_and_time() {
        let name = manifest("1", 1_609_459_200_007).name();
        assert_eq!(name, "broker-a-20210101T000000.007Z");
        assert!(name < manifest("1", 1_609_459_200_010).name());
        let odd = Manifest { broker_group: "a/b c%\u{e9}".to_owned(), ..manifest("1", 0) };
        assert!(odd.name().starts_with("a-b-c---1970"), "{}", odd.name());
    }

    #[tokio::test]
    async fn a_log_that_begins_after_a_hole_makes_no_backup() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path().to_str().unwrap()).unwrap();
        let content = store.put(b"entries").await.unwrap();
        let log = vec![LogPart { content, first_index: 5, last_index: 9, ..LogPart::default() }];
        let mut backup = Manifest { log, snapshot_id: "1-3".to_owned(), ..manifest("1", 0) };
        let refused = backup.write(&store).await.unwrap_err().to_string();
        assert!(refused.contains("entries 4 to 4"), "{refused}");
        backup.snapshot_id = "1-4".to_owned();
        backup.write(&store).await.unwrap();
    }

    #[tokio::test]
    async fn a_backup_of_a_newer_version_is_not_called_damaged() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path().to_str().unwrap()).unwrap();
        store.complete("newer", br#"{"format": 99, "log": "other"}"#).await.unwrap();
        let refused = all(&store).await.unwrap_err().to_string();
        assert!(refused.contains("format 99") && refused.contains("move newer.json"), "{refused}");
    }

    #[tokio::test]
    async fn only_backups_of_one_group_go_together() {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::open(directory.path().to_str().unwrap()).unwrap();
        assert!(of_one_broker_group(&store, None).await.is_err());
        let backups = [manifest("1", 1000), manifest("2", 2000), manifest("1", 3000)];
        for backup in &backups {
            backup.write(&store).await.unwrap();
        }
        assert!(of_one_broker_group(&store, None).await.is_err());
        let begun = async |name: &str| {
            let backups = of_one_broker_group(&store, Some(name)).await.unwrap();
            Vec::from_iter(backups.iter().map(|backup| backup.begun_ms))
        };
        assert_eq!(begun(&backups[2].name()).await, [1000, 3000]);
        assert_eq!(begun(&backups[1].name()).await, [2000]);
        assert_eq!(newest_of(&store, "1").await.unwrap().unwrap().begun_ms, 3000);
        assert!(newest_of(&store, "3").await.unwrap().is_none());
        // The clock of another machine is behind.
        let content = store.put(b"entries").await.unwrap();
        let part = LogPart { content, last_index: 7, ..LogPart::default() };
        let late = Manifest { log: vec![part], ..manifest("1", 500) };
        late.write(&store).await.unwrap();
        let snapshot_id = "0000000001-00000000000000000008".to_owned();
        assert!(Manifest { snapshot_id, ..late.clone() }.write(&store).await.is_err());
        // The share with its files was unmounted before it was complete.
        let elsewhere = Store::open(directory.path().join("new").to_str().unwrap()).unwrap();
        assert!(late.write(&elsewhere).await.is_err());
        assert_eq!(elsewhere.names().await.unwrap(), Vec::<String>::new());
        assert!(all(&elsewhere).await.is_err(), "a misspelled directory is not an empty one");
        assert_eq!(begun(&late.name()).await, [1000, 3000, 500]);
        assert_eq!(begun(&backups[2].name()).await, [1000, 3000]);

        let name = backups[2].name();
        let text = String::from_utf8(store.manifest(&name).await.unwrap()).unwrap();
        let damaged = text.replace("\"begun_ms\": 3000", "\"begun_ms\": 3001");
        store.complete(&name, damaged.as_bytes()).await.unwrap();
        assert!(Manifest::read(&store, &name).await.is_err());
        let without_checksum = serde_json::to_vec(&backups[2]).unwrap();
        store.complete(&name, &without_checksum).await.unwrap();
        assert!(Manifest::read(&store, &name).await.is_err());
    }
}

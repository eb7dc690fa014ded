//! What operators do with the data of nodes that are down: look at what a node has, make a new group of it, fill an
//! empty directory from a backup.
//!
//! Not here: how a group begins (`group::new_group`), single entries (`commit_log::inspect`).

use std::io;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use raftmq_proto::raftmq as wire;

use crate::commit_log::CommitLog;
use crate::commit_log::FlushMode;
use crate::commit_log::LogConfig;
use crate::commit_log::LogPosition;
use crate::commit_log::format::FrameKind;
use crate::commit_log::format::encode_frame;
use crate::commit_log::inspect;
use crate::commit_log::inspect::Damage;
use crate::commit_log::inspect::Inspected;
use crate::files;
use crate::group;
use crate::snapshot::SnapshotDirectory;
use crate::state;
use crate::types;
use crate::types::NodeId;
use raftmq_env::fs;

/// Size of the segments of a restored log.
const SEGMENT_BYTES: u64 = 64 << 20;

/// A node that is down, and what it has of its group. It cannot start while this lives.
pub struct Survivor {
    /// Its data directory.
    pub directory: PathBuf,
    /// Its node id; 0 when its group had not taken it in.
    pub node_id: NodeId,
    /// The id of its group.
    pub group_id: u64,
    /// Of the names of its cluster and group.
    group_hash: Option<u64>,
    /// The members as it last knew them, with their peer addresses.
    pub members: Vec<(NodeId, String)>,
    /// Its first entry.
    pub first_index: u64,
    /// Its last entry. Of two nodes, the one with the later position has more.
    pub last: LogPosition,
    /// The body of the last entry that holds commands.
    pub last_commands: Bytes,
    /// Where its log stops being readable.
    pub damages: Vec<Damage>,
    _lock: fs::File,
}

impl Survivor {
    /// Reads the whole log in the data directory `directory`, and changes nothing. Calls `visit` with each entry.
    ///
    /// # Errors
    /// A node is running there, there is no log, or it cannot be read.
    pub fn read(directory: &Path, mut visit: impl FnMut(&Inspected)) -> io::Result<Self> {
        let log = directory.join("log");
        let nothing = || io::Error::new(io::ErrorKind::NotFound, "there is no log of a group");
        if !fs::exists(&log)? {
            // The lock would be a file in a directory that has to stay empty for a restore.
            return Err(nothing());
        }
        let Some(lock) = group::lock(directory)? else {
            let text = "a node is running there: stop it first";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, text));
        };
        if group::is_half_restored(directory) {
            let text = "it holds only a part of a backup: delete it, and restore again";
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        let identity = inspect::identity(&log).map_err(io::Error::other)?;
        let header = inspect::newest_header(&log)?;
        let group_id = identity.map(|it| it.group_id).or(header.map(|it| it.group_id));
        let group_id = group_id.ok_or_else(nothing)?;
        let (mut first_index, mut last, mut last_commands) = (None, None, Bytes::new());
        let mut membership = None;
        let mut damages = inspect::inspect(&log, |entry| {
            visit(&entry);
            first_index = first_index.or(Some(entry.index));
            last = Some(LogPosition { term: entry.term, index: entry.index });
            match entry.kind {
                FrameKind::Normal => last_commands = entry.body,
                FrameKind::Membership => membership = wire::Membership::decode(entry.body).ok(),
                FrameKind::Blank => (),
            }
        })?;
        if identity.is_some_and(|it| !it.is_member) {
            let what = "its group had not taken this node in yet: it may lack entries".to_owned();
            damages.push(Damage {
                path: log.clone(),
                offset: 0,
                rest_bytes: 0,
                entries: 0..0,
                what,
            });
        }
        let snapshots = SnapshotDirectory::open(directory.join("snapshots"))?;
        if membership.is_none() {
            // Retention has deleted the entry with it.
            let current = snapshots.current()?;
            membership = current.and_then(|it| it.snapshot.manifest.membership?.membership);
        }
        if first_index > Some(0) && !matches!(snapshots.readable(), Ok(Some(_))) {
            let path = directory.join("snapshots");
            let what = "no snapshot can be read: if the tables in `state` are lost, too, copy one from another node";
            damages.push(Damage {
                path,
                offset: 0,
                rest_bytes: 0,
                entries: 0..0,
                what: what.to_owned(),
            });
        }
        let nodes = membership.unwrap_or_default().nodes;
        let own = nodes.iter().find(|node| match identity {
            Some(identity) => node.volume_id == identity.volume(),
            None => header.is_some_and(|header| node.node_id == header.node_id),
        });
        Ok(Self {
            directory: directory.to_owned(),
            node_id: own.map_or(0, |own| own.node_id),
            group_id,
            group_hash: header.map(|it| it.group_hash),
            members: nodes.iter().map(|it| (it.node_id, it.peer_address.clone())).collect(),
            first_index: first_index.ok_or_else(nothing)?,
            last: last.ok_or_else(nothing)?,
            last_commands,
            damages,
            _lock: lock,
        })
    }

    /// Asks the node at `address`, the peer address of a member. Returns why no new group may be made while it runs;
    /// `None` if it is no obstacle.
    pub async fn objection(&self, address: &str) -> Option<&'static str> {
        let has_name = |status: &wire::NodeStatusResponse| {
            self.group_hash == Some(group::group_hash(&status.cluster, &status.group))
        };
        match group::ask_status(address).await {
            Ok(status) if status.group_id == self.group_id => Some("runs in this group"),
            Ok(status) if status.is_member && has_name(&status) => {
                Some("is in a group that was made in place of this one already")
            }
            Ok(_) => None,
            Err(_) => group::connects(address).await.then_some("does not say what it is"),
        }
    }

    /// Requests that the next start of this node makes a new group of its data. `origin` stays in the data directory,
    /// and tells operators later where the data comes from.
    ///
    /// # Errors
    /// The disk's.
    pub fn begin_new_group(self, origin: &str) -> io::Result<()> {
        group::request_new_group(&self.directory, origin)
    }
}

/// A data directory that is being filled from a backup. No node starts in it before it is finished.
///
/// Segments are closed now, and retention goes by that: a restored group keeps its messages as long as if they were
/// new.
pub struct Restoration {
    directory: PathBuf,
    log: CommitLog,
    snapshots: SnapshotDirectory,
    _lock: fs::File,
}

impl Restoration {
    /// Begins in `directory`, which must be empty or missing.
    ///
    /// # Errors
    /// It is not empty, or the disk's.
    pub fn begin(directory: &Path) -> io::Result<Self> {
        files::create_directory(directory).map_err(|error| files::with_path(directory, error))?;
        for item in fs::read_dir(directory)? {
            // Each file system has this one.
            if item?.file_name() != "lost+found" {
                let text = format!("{} is not empty", directory.display());
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, text));
            }
        }
        let lock = group::lock(directory)?.ok_or(io::ErrorKind::ResourceBusy)?;
        group::reserve_for_new_group(directory)?;
        let log = CommitLog::open(LogConfig {
            directory: directory.join("log"),
            // The first start tells whose log it is.
            node_id: 0,
            group_hash: 0,
            segment_bytes: SEGMENT_BYTES,
            flush: FlushMode::Async,
            can_rejoin: false,
            on_fatal: Arc::new(|error| tracing::error!(%error, "could not write the log")),
        });
        Ok(Self {
            directory: directory.to_owned(),
            log: log.map_err(io::Error::other)?,
            snapshots: SnapshotDirectory::open(directory.join("snapshots"))?,
            _lock: lock,
        })
    }

    /// Adds whole frames, which follow those before.
    ///
    /// # Errors
    /// They do not, or the log cannot be written.
    pub async fn add_entries(&self, frames: Vec<(LogPosition, Bytes)>) -> io::Result<()> {
        if frames.is_empty() {
            return Ok(());
        }
        self.unless_full(self.log.append(frames, |_| ())).await
    }

    /// Adds an entry that the old group did not have, with the commands in `body`. The new group applies it before its own.
    ///
    /// # Errors
    /// The log is empty, or cannot be written.
    pub async fn add_commands(&self, body: &[u8]) -> io::Result<()> {
        self.unless_full(self.log.flush()).await?;
        let last = self.log.last().ok_or_else(|| io::Error::other("the log is empty"))?;
        let position = LogPosition { term: last.term, index: last.index + 1 };
        let frame = encode_frame(position.term, position.index, FrameKind::Normal, body);
        self.add_entries(vec![(position, frame)]).await
    }

    /// What `change` returns, or an error when the disk is full: the log would wait for room, as that of a server does.
    async fn unless_full(&self, change: impl Future<Output = io::Result<()>>) -> io::Result<()> {
        let until_full = async {
            while !self.log.waits_for_room() {
                tokio::time::sleep(files::FULL_PAUSE).await;
            }
        };
        tokio::select! {
            changed = change => changed,
            () = until_full => {
                let text = format!("the disk of {} is full", self.directory.display());
                Err(io::Error::new(io::ErrorKind::StorageFull, text))
            }
        }
    }

    /// Adds a file of a snapshot, under the names that it had on the node that built it.
    ///
    /// # Errors
    /// The disk's.
    pub fn add_snapshot_file(&self, snapshot_id: &str, name: &str, bytes: &[u8]) -> io::Result<()> {
        let put = self.snapshots.put_file(snapshot_id, name, bytes);
        put.map_err(|error| files::with_path(&self.directory, error))
    }

    /// Waits until all entries are written, and reads everything in the snapshot.
    ///
    /// # Errors
    /// The log cannot be written, or the snapshot is damaged or not whole.
    pub async fn check(&self) -> io::Result<()> {
        self.unless_full(self.log.flush()).await?;
        match self.snapshots.current()? {
            Some(current) => self.snapshots.check(&current.snapshot),
            None => Err(io::Error::other("the snapshot is not whole")),
        }
    }

    /// The parts of the log that lie in the object store, as the snapshot has them.
    ///
    /// # Errors
    /// The snapshot cannot be read.
    pub fn remote_segments(&self) -> io::Result<Vec<wire::RemoteSegment>> {
        let Some(current) = self.snapshots.current()? else { return Ok(Vec::new()) };
        let tables = self.snapshots.prepare_tables(&current.snapshot)?;
        let segments = state::remote_segments_in(&tables);
        fs::remove_dir_all(tables)?;
        segments
    }

    /// Requests that the first node that starts in the directory makes a new group of its data. For `origin` see
    /// [`Survivor::begin_new_group`].
    ///
    /// # Errors
    /// The disk's.
    pub async fn finish(self, origin: &str) -> io::Result<()> {
        let snapshot = self.snapshots.current()?.and_then(|current| current.meta.last_log_id);
        if let Some(last) = snapshot {
            // The tables are made from the snapshot, and then from the entries after it.
            self.unless_full(self.log.purge(types::position(&last))).await?;
        }
        self.unless_full(self.log.flush()).await?;
        group::request_new_group(&self.directory, origin)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_group_is_made_of_half_a_backup() {
        let directory = tempfile::tempdir().unwrap();
        // To look for a group in an empty directory leaves it empty.
        assert!(Survivor::read(directory.path(), |_| ()).is_err());
        drop(Restoration::begin(directory.path()).unwrap());
        let refused = Survivor::read(directory.path(), |_| ()).err().unwrap().to_string();
        assert!(refused.contains("a part of a backup"), "{refused}");
    }

    #[tokio::test]
    async fn a_restore_does_not_wait_until_a_full_disk_has_room() {
        let directory = tempfile::tempdir().unwrap();
        let restoration = Restoration::begin(directory.path()).unwrap();
        // Every write to it finds no room.
        let segment = directory.path().join(format!("log/{:020}.log", 0));
        std::os::unix::fs::symlink("/dev/full", segment).unwrap();
        let frame = encode_frame(1, 0, FrameKind::Normal, &[1; 500]);
        restoration.add_entries(vec![(LogPosition { term: 1, index: 0 }, frame)]).await.unwrap();
        let finished = restoration.finish("a test").await;
        assert_eq!(finished.unwrap_err().kind(), io::ErrorKind::StorageFull);
    }
}

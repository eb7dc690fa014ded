//! The data directory of a stopped node as a source for offline recovery, which builds a new broker
//! group from it.

use std::io;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message;
use raftmq_env::fs;
use raftmq_proto::raftmq as wire;

use crate::commit_log::format::FrameKind;
use crate::commit_log::inspect::{Corruption, InspectedEntry};
use crate::commit_log::{LogPosition, inspect};
use crate::group_id::group_hash;
use crate::network::probe;
use crate::types::NodeId;
use crate::{files, snapshot};

/// A summary of a stopped node's data. It locks the directory, so the node cannot start.
pub struct Survivor {
    /// The data directory.
    pub directory: PathBuf,
    /// The node id, or 0 if the node is not among the last known members.
    pub node_id: NodeId,
    /// The id of the broker group.
    pub group_id: u64,
    /// The hash of the cluster and group names.
    group_hash: Option<u64>,
    /// The last known members and their peer addresses.
    pub members: Vec<(NodeId, String)>,
    /// The index of the first entry.
    pub first_index: u64,
    /// The last entry. A greater position means a more up-to-date log (Raft thesis, section 3.6.1).
    pub last: LogPosition,
    /// The body of the last entry that holds commands.
    pub last_commands: Bytes,
    /// The total size of the entry bodies.
    pub bytes: u64,
    /// The corrupt or missing parts of the log.
    pub corruptions: Vec<Corruption>,
    _lock: fs::File,
}

impl Survivor {
    /// Scans the log in the data `directory` and calls `visit` with each entry. It changes no data,
    /// except to finish an offline recovery that crashed while moving its files into place.
    ///
    /// # Errors
    /// Returns `ResourceBusy` if a node is running in the directory, `NotFound` if there is no log,
    /// or the I/O error if the log cannot be read.
    pub fn read(directory: &Path, mut visit: impl FnMut(&InspectedEntry)) -> io::Result<Self> {
        let log = directory.join("log");
        let not_found = || io::Error::new(io::ErrorKind::NotFound, "no commit log found");
        if !fs::exists(&log)? {
            // Check first, because locking creates a file and a restore needs an empty directory.
            return Err(not_found());
        }
        let Some(lock) = files::lock_directory(directory)? else {
            let text = "a node is running in this directory; stop it first";
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, text));
        };
        super::finish_recovery(directory)?;
        let identity = inspect::identity(&log).map_err(io::Error::other)?;
        let header = inspect::newest_header(&log)?;
        let group_id =
            identity.map(|source| source.group_id).or(header.map(|source| source.group_id));
        let group_id = group_id.ok_or_else(not_found)?;
        let mut first_index = None;
        let mut last = None;
        let mut last_commands = Bytes::new();
        let mut membership = None;
        let mut bytes = 0;
        let mut corruptions = inspect::inspect(&log, |entry| {
            visit(&entry);
            bytes += entry.body.len() as u64;
            first_index = first_index.or(Some(entry.index));
            last = last.max(Some(LogPosition { term: entry.term, index: entry.index }));
            match entry.kind {
                FrameKind::Normal => last_commands = entry.body,
                FrameKind::Membership => membership = wire::Membership::decode(entry.body).ok(),
                FrameKind::Blank | FrameKind::Placeholder => (),
            }
        })?;
        if identity.is_some_and(|identity| !identity.is_member) {
            let reason = "the node was not admitted to its broker group yet and may lack entries";
            corruptions.push(Corruption::of_path(log, reason));
        }
        if membership.is_none() {
            // Retention has deleted the last membership entry, so use the snapshot's membership.
            let newest = snapshot::list_snapshots(&directory.join("snapshots")).pop();
            membership = newest.and_then(|snapshot| snapshot.manifest.membership?.membership);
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
            group_hash: header.map(|header| header.group_hash),
            members: nodes.iter().map(|node| (node.node_id, node.peer_address.clone())).collect(),
            first_index: first_index.unwrap_or(0),
            last: last.unwrap_or_default(),
            last_commands,
            bytes,
            corruptions,
            _lock: lock,
        })
    }

    /// Returns the name of the node's broker group, if its data directory records it.
    pub fn group_name(&self) -> Option<String> {
        crate::node::start::recorded_group_name(&self.directory)
    }

    /// Probes the peer `address` of a former member. Returns the reason why the node running there
    /// prevents creating a new group, or `None` if it does not.
    pub async fn find_conflict(&self, address: &str) -> Option<&'static str> {
        let has_same_name = |status: &wire::NodeStatusResponse| {
            self.group_hash == Some(group_hash(&status.cluster, &status.broker_group))
        };
        match probe::fetch_status(address).await {
            Ok(status) if status.broker_group_id == self.group_id => {
                Some("is running in this broker group")
            }
            Ok(status) if status.is_member && has_same_name(&status) => {
                Some("belongs to a broker group that has already replaced this broker group")
            }
            Ok(_) => None,
            Err(_) => {
                probe::accepts_connections(address).await.then_some("does not report its status")
            }
        }
    }
}

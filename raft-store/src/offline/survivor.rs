//! The data directory of a stopped node, as a source of a recovery.

use std::io;
use std::path::Path;
use std::path::PathBuf;

use bytes::Bytes;
use prost::Message;
use raftmq_env::fs;
use raftmq_proto::raftmq as wire;

use crate::commit_log::LogPosition;
use crate::commit_log::format::FrameKind;
use crate::commit_log::inspect;
use crate::commit_log::inspect::Damage;
use crate::commit_log::inspect::Inspected;
use crate::group;
use crate::snapshot;
use crate::types::NodeId;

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
    /// The size of the bodies of its entries.
    pub bytes: u64,
    /// The parts of its log that cannot be read.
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
        super::finish_recovery(directory)?;
        let identity = inspect::identity(&log).map_err(io::Error::other)?;
        let header = inspect::newest_header(&log)?;
        let group_id = identity.map(|it| it.group_id).or(header.map(|it| it.group_id));
        let group_id = group_id.ok_or_else(nothing)?;
        let (mut first_index, mut last, mut last_commands) = (None, None, Bytes::new());
        let (mut membership, mut bytes) = (None, 0);
        let mut damages = inspect::inspect(&log, |entry| {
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
        if identity.is_some_and(|it| !it.is_member) {
            let what = "its group had not taken this node in yet: it may lack entries".to_owned();
            damages.push(Damage {
                path: log.clone(),
                offset: 0,
                corrupt_bytes: 0,
                entries: 0..0,
                what,
            });
        }
        if membership.is_none() {
            // Retention has deleted the entry with it.
            let newest = snapshot::all_in(&directory.join("snapshots")).pop();
            membership = newest.and_then(|it| it.manifest.membership?.membership);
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
            first_index: first_index.unwrap_or(0),
            last: last.unwrap_or(LogPosition { term: 0, index: 0 }),
            last_commands,
            bytes,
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
}

//! The errors of status requests and of the operations of a running member.

use std::time::Duration;
use std::{fmt, io};

use crate::types::NodeId;

/// The reason why a server did not report its status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum ProbeError {
    /// The address is not in the form `host:port`.
    #[error("the address is invalid")]
    InvalidAddress,
    /// The server did not respond within this time.
    #[error("no response within {} ms", .0.as_millis())]
    Timeout(Duration),
    /// The server does not implement the peer service.
    #[error(
        "the server there is not a peer port (peer_listen), but for example an admin or client port"
    )]
    NotPeerPort,
    /// The request failed with this message.
    #[error("{0}")]
    Failed(String),
    /// The address of a member leads to a node with another data directory.
    #[error("node {node_id} responds at {address}")]
    OtherNode { node_id: NodeId, address: String },
    /// The request to the address of a member failed.
    #[error("no response from {address}: {cause}")]
    NoResponse { address: String, cause: Box<ProbeError> },
}

/// An error from a leadership transfer, a read barrier, a snapshot or log compaction.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages explain the fields")]
pub enum MemberError {
    /// This node cannot become the leader.
    #[error("node {0} is not a voter of this broker group")]
    NotVoter(NodeId),
    /// This node did not respond to a status request.
    #[error("node {0} is unreachable")]
    Unreachable(NodeId),
    /// This node could not serve as leader yet.
    #[error("node {node_id} has yet to apply {entries} log entries; retry when it has caught up")]
    #[expect(missing_docs, reason = "the message explains the fields")]
    Backlog { node_id: NodeId, entries: u64 },
    /// This node still lacks message bodies.
    #[error("node {0} is still fetching segments")]
    Fetching(NodeId),
    /// A node is too far behind the leader to contribute to a quorum.
    #[error("node {node_id} lags by {entry_count} entries")]
    Lagging { node_id: NodeId, entry_count: u64 },
    /// No node can take over the leadership.
    #[error("no other voter is reachable")]
    NoSuccessor,
    /// A leadership transfer did not complete in time.
    #[error("node {node_id} did not take over within {timeout_s} s")]
    TransferTimeout { node_id: NodeId, timeout_s: u64 },
    /// The leader has already approved that this other node stops.
    #[error("node {0} is about to stop")]
    OtherNodeStopping(NodeId),
    /// The local node is not the leader, or cannot reach a quorum.
    #[error("no quorum confirmed this node's leadership")]
    NotConfirmed,
    /// The local node is not ready, for this reason.
    #[error("{0}")]
    NotReady(String),
    /// A snapshot was not built in time.
    #[error("the snapshot is not ready after a minute; the build continues")]
    SnapshotTimeout,
    /// There is nothing to put into a snapshot.
    #[error("the broker group has no entries yet")]
    NoEntries,
    /// Raft stopped during a wait.
    #[error("raft has stopped")]
    Stopped,
    /// Raft has failed with this message.
    #[error("{0}")]
    Raft(String),
    /// A peer did not report its status.
    #[error(transparent)]
    Probe(#[from] ProbeError),
    /// A file operation failed.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl MemberError {
    /// Converts an error of openraft, whose types stay inside this crate.
    pub(crate) fn raft(error: impl fmt::Display) -> Self {
        Self::Raft(error.to_string())
    }
}

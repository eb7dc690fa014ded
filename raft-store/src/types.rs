//! The openraft type configuration, and all conversions between openraft and wire types.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::{fmt, io};

use bytes::Bytes;
use openraft::alias::{EntryOf, LogIdOf, StoredMembershipOf, VoteOf};
use openraft::impls::leader_id_std::LeaderId;
use openraft::vote::RaftLeaderId;
use openraft::{EntryPayload, RaftTypeConfig};
use prost::Message;
use raftmq_proto::raftmq as wire;

use crate::commit_log::format::{Frame, FrameKind};
use crate::commit_log::{LogPosition, format};

/// The id of a node within its group. It must never be assigned to a different node.
pub type NodeId = u64;

/// A member of the group. `node_id` is set only on the wire; in memory, the id is the key in the
/// membership map.
pub type Node = wire::MemberNode;

openraft::declare_raft_types!(
    /// The openraft types. `LeaderId` allows only one leader per term, as in standard Raft.
    pub TypeConfig:
        D = Body,
        R = Reply,
        NodeId = u64,
        Node = Node,
        Term = u64,
        LeaderId = LeaderId<u64, u64>,
        AsyncRuntime = raftmq_env::task::Runtime,
);

pub(crate) type Entry = EntryOf<TypeConfig>;
pub(crate) type LogId = LogIdOf<TypeConfig>;
pub(crate) type Vote = VoteOf<TypeConfig>;
pub(crate) type StoredMembership = StoredMembershipOf<TypeConfig>;
pub(crate) type Membership = openraft::Membership<u64, Node>;
type CommittedLeaderId = <<TypeConfig as RaftTypeConfig>::LeaderId as RaftLeaderId>::Committed;

/// The body of a log entry: encoded broker commands, which are opaque to this crate.
#[derive(Clone, PartialEq, Eq)]
pub enum Body {
    /// A new entry, which Raft only appends to the log and then reads back.
    Proposal {
        /// The commands, in parts that are copied only once, into the frame.
        parts: Vec<Bytes>,
        /// Whether the entry is the last one of its log segment file.
        seals: bool,
    },
    /// An entry from the log or a peer.
    Stored {
        /// The commands, which share the buffer of `frame`.
        commands: Bytes,
        /// Whether the entry is the last one of its log segment file.
        seals: bool,
        /// The encoded frame, which is stored and replicated unchanged.
        frame: Bytes,
    },
}

impl Body {
    /// Returns the size of the commands in bytes.
    pub(crate) fn command_bytes(&self) -> usize {
        match self {
            Self::Proposal { parts, .. } => parts.iter().map(Bytes::len).sum(),
            Self::Stored { commands, .. } => commands.len(),
        }
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.command_bytes())
    }
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// The result of applying an entry. The broker downcasts it to its concrete type.
#[derive(Debug)]
pub struct Reply(pub Option<Box<dyn Any + Send + Sync>>);

/// Returns whether both records name the same volume (data directory) at the same addresses.
pub(crate) fn is_same_endpoint(left: &Node, right: &Node) -> bool {
    left.peer_address == right.peer_address
        && left.client_address == right.client_address
        && left.remoting_port == right.remoting_port
        && left.listeners == right.listeners
        && left.volume_id == right.volume_id
}

/// Returns whether `recorded`, a node's record in the membership, needs no update from `current`.
pub(crate) fn is_up_to_date(recorded: &Node, current: &Node) -> bool {
    is_same_endpoint(recorded, current)
        && recorded.feature_level == current.feature_level
        && recorded.site() == current.site()
        && recorded.epoch >= current.epoch
}

pub(crate) fn log_id(term: u64, index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(term), index)
}

pub(crate) fn position(id: &LogId) -> LogPosition {
    LogPosition { term: id.leader_id.term, index: id.index }
}

pub(crate) fn from_position(position: LogPosition) -> LogId {
    log_id(position.term, position.index)
}

pub(crate) fn entry_to_frame(entry: &Entry) -> (LogPosition, Bytes) {
    let LogPosition { term, index } = position(&entry.log_id);
    let frame = match &entry.payload {
        EntryPayload::Blank => format::encode_frame(term, index, FrameKind::Blank, &[]),
        EntryPayload::Normal(Body::Stored { frame, .. }) => frame.clone(),
        EntryPayload::Normal(Body::Proposal { parts, seals }) => {
            format::encode(term, index, FrameKind::Normal, *seals, parts)
        }
        EntryPayload::Membership(membership) => {
            let body = membership_to_wire(membership).encode_to_vec();
            format::encode_frame(term, index, FrameKind::Membership, &body)
        }
    };
    (LogPosition { term, index }, frame)
}

/// Converts a decoded frame to an entry. `raw` is the complete encoded frame.
pub(crate) fn entry_from_frame((frame, raw): (Frame, Bytes)) -> io::Result<Entry> {
    let payload = match frame.kind {
        FrameKind::Blank => EntryPayload::Blank,
        FrameKind::Normal => EntryPayload::Normal(Body::Stored {
            commands: frame.body,
            seals: frame.seals,
            frame: raw,
        }),
        FrameKind::Placeholder => {
            let text = format!("entry {} is lost and cannot be replicated or applied", frame.index);
            return Err(io::Error::new(io::ErrorKind::InvalidData, text));
        }
        FrameKind::Membership => {
            let membership = wire::Membership::decode(frame.body).map_err(io::Error::other)?;
            EntryPayload::Membership(membership_from_wire(membership)?)
        }
    };
    Ok(Entry { log_id: log_id(frame.term, frame.index), payload })
}

pub(crate) fn membership_to_wire(membership: &Membership) -> wire::Membership {
    let to_wire = |ids: &BTreeSet<_>| wire::VoterSet { node_ids: ids.iter().copied().collect() };
    let configs = membership.get_joint_config().iter().map(to_wire).collect();
    let nodes =
        membership.nodes().map(|(id, node)| Node { node_id: *id, ..node.clone() }).collect();
    wire::Membership { configs, nodes }
}

pub(crate) fn nodes_from_wire(nodes: Vec<Node>) -> BTreeMap<NodeId, Node> {
    nodes.into_iter().map(|node| (node.node_id, Node { node_id: 0, ..node })).collect()
}

pub(crate) fn membership_from_wire(membership: wire::Membership) -> io::Result<Membership> {
    let configs: Vec<BTreeSet<u64>> =
        membership.configs.into_iter().map(|set| set.node_ids.into_iter().collect()).collect();
    let nodes = nodes_from_wire(membership.nodes);
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).map_err(io::Error::other)
}

pub(crate) fn stored_membership_to_wire(stored: &StoredMembership) -> wire::StoredMembership {
    wire::StoredMembership {
        log_id: stored.log_id().as_ref().map(position),
        membership: Some(membership_to_wire(stored.membership())),
    }
}

pub(crate) fn stored_membership_from_wire(
    stored: wire::StoredMembership,
) -> io::Result<StoredMembership> {
    let membership = membership_from_wire(stored.membership.unwrap_or_default())?;
    Ok(StoredMembership::new(stored.log_id.map(from_position), membership))
}

pub(crate) fn vote_to_wire(vote: &Vote) -> wire::Vote {
    let LeaderId { term, voted_for } = vote.leader_id;
    wire::Vote { term, node_id: voted_for, committed: vote.committed }
}

pub(crate) fn vote_from_wire(vote: wire::Vote) -> Vote {
    let leader_id = LeaderId { term: vote.term, voted_for: vote.node_id };
    Vote { leader_id, committed: vote.committed }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoded_entry_reuses_its_frame() {
        let frame = format::encode_frame(2, 7, FrameKind::Normal, b"commands");
        let decoded = format::decode_frames(frame.clone()).unwrap().remove(0);
        let (position, reencoded) = entry_to_frame(&entry_from_frame(decoded).unwrap());
        assert_eq!((position, &reencoded), (LogPosition { term: 2, index: 7 }, &frame));
        assert_eq!(reencoded.as_ptr(), frame.as_ptr(), "the frame was copied");
    }
}

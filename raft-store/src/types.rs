//! The types openraft is used with, and their wire forms: the only place where they meet.

use std::any::Any;
use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::fmt;
use std::io;

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::RaftTypeConfig;
use openraft::alias::EntryOf;
use openraft::alias::LogIdOf;
use openraft::alias::StoredMembershipOf;
use openraft::alias::VoteOf;
use openraft::impls::leader_id_std::LeaderId;
use openraft::vote::RaftLeaderId;
use prost::Message;
use raftmq_proto::raftmq as wire;

use crate::commit_log::LogPosition;
use crate::commit_log::VoteRecord;
use crate::commit_log::format;
use crate::commit_log::format::Frame;
use crate::commit_log::format::FrameKind;

/// Number of a node within its group. Given once, never again.
pub type NodeId = u64;

openraft::declare_raft_types!(
    /// One leader per term, bodies as shared bytes.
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

/// Body of an entry: commands of the broker, opaque here.
#[derive(Clone, PartialEq, Eq)]
pub struct Body {
    pub(crate) commands: Bytes,
    /// Whether the entry is the last one of its segment.
    pub(crate) seals: bool,
    /// What the entry came in, from the log or from a peer, with `commands` in it. It is stored and sent on as it is.
    frame: Option<Bytes>,
}

impl Body {
    /// Of an entry that is in no log yet.
    pub(crate) fn new(commands: Bytes) -> Self {
        Self { commands, seals: false, frame: None }
    }

    /// Sets whether the entry, which is in no log yet, seals its segment.
    pub(crate) fn sealing(self, seals: bool) -> Self {
        Self { seals, ..self }
    }
}

impl fmt::Debug for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.commands.len())
    }
}

impl fmt::Display for Body {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// What applying an entry answered; the broker knows the type behind it.
#[derive(Debug)]
pub struct Reply(pub Option<Box<dyn Any + Send + Sync>>);

/// A member of the group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// `host:port` of the peer port.
    pub peer_address: String,
    /// `host:port` that clients dial.
    pub client_address: String,
    /// First port for classic clients; 0 without one.
    pub remoting_port: u32,
    /// Drawn at random when the node's volume was first used; tells a lost disk from a restart.
    pub volume_id: String,
    /// An operator wants it out of the group: the leader removes it.
    pub leaving: bool,
    /// The node that leaves when this one has caught up. 0: none.
    pub replaces: NodeId,
    /// The highest that it has; the lowest one of all members is that of the group.
    pub feature_level: u32,
    /// The version of its program when its feature level was put on record.
    pub version: String,
    /// The last recorded [`crate::commit_log::Identity::epoch`] of its volume.
    pub epoch: u64,
}

impl Node {
    /// Whether `other` is the same volume at the same addresses.
    pub(crate) fn is_same_place(&self, other: &Self) -> bool {
        self.peer_address == other.peer_address
            && self.client_address == other.client_address
            && self.remoting_port == other.remoting_port
            && self.volume_id == other.volume_id
    }

    /// Whether this record of a member still says what the member says of itself.
    pub(crate) fn is_up_to_date(&self, now: &Self) -> bool {
        self.is_same_place(now)
            && self.feature_level == now.feature_level
            && self.epoch >= now.epoch
    }
}

impl From<wire::LogId> for LogPosition {
    fn from(id: wire::LogId) -> Self {
        Self { term: id.term, index: id.index }
    }
}

impl From<LogPosition> for wire::LogId {
    fn from(position: LogPosition) -> Self {
        Self { term: position.term, index: position.index }
    }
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

pub(crate) fn vote_record(vote: &Vote) -> VoteRecord {
    VoteRecord {
        term: vote.leader_id.term,
        node_id: vote.leader_id.voted_for,
        committed: vote.committed,
    }
}

pub(crate) fn from_vote_record(record: VoteRecord) -> Vote {
    Vote {
        leader_id: LeaderId { term: record.term, voted_for: record.node_id },
        committed: record.committed,
    }
}

pub(crate) fn entry_frame(entry: &Entry) -> (LogPosition, Bytes) {
    let LogPosition { term, index } = position(&entry.log_id);
    let frame = match &entry.payload {
        EntryPayload::Blank => format::encode_frame(term, index, FrameKind::Blank, &[]),
        EntryPayload::Normal(Body { frame: Some(frame), .. }) => frame.clone(),
        EntryPayload::Normal(Body { commands, seals, frame: None }) => {
            format::encode(term, index, FrameKind::Normal, *seals, commands)
        }
        EntryPayload::Membership(membership) => {
            let body = membership_to_wire(membership).encode_to_vec();
            format::encode_frame(term, index, FrameKind::Membership, &body)
        }
    };
    (LogPosition { term, index }, frame)
}

/// `raw` is the whole frame.
pub(crate) fn frame_entry((frame, raw): (Frame, Bytes)) -> io::Result<Entry> {
    let payload = match frame.kind {
        FrameKind::Blank => EntryPayload::Blank,
        FrameKind::Normal => EntryPayload::Normal(Body {
            commands: frame.body,
            seals: frame.seals,
            frame: Some(raw),
        }),
        FrameKind::Placeholder => {
            let text =
                format!("entry {} is lost, and cannot be replicated or applied", frame.index);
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
    let configs = membership
        .get_joint_config()
        .iter()
        .map(|voters| wire::VoterSet { node_ids: voters.iter().copied().collect() })
        .collect();
    let nodes = membership
        .nodes()
        .map(|(node_id, node)| wire::MemberNode {
            node_id: *node_id,
            peer_address: node.peer_address.clone(),
            client_address: node.client_address.clone(),
            remoting_port: node.remoting_port,
            volume_id: node.volume_id.clone(),
            leaving: node.leaving,
            replaces: node.replaces,
            feature_level: node.feature_level,
            version: node.version.clone(),
            epoch: node.epoch,
        })
        .collect();
    wire::Membership { configs, nodes }
}

pub(crate) fn membership_from_wire(membership: wire::Membership) -> io::Result<Membership> {
    let configs: Vec<BTreeSet<u64>> =
        membership.configs.into_iter().map(|set| set.node_ids.into_iter().collect()).collect();
    let nodes: BTreeMap<u64, Node> = membership
        .nodes
        .into_iter()
        .map(|node| {
            let value = Node {
                peer_address: node.peer_address,
                client_address: node.client_address,
                remoting_port: node.remoting_port,
                volume_id: node.volume_id,
                leaving: node.leaving,
                replaces: node.replaces,
                feature_level: node.feature_level,
                version: node.version,
                epoch: node.epoch,
            };
            (node.node_id, value)
        })
        .collect();
    if configs.is_empty() && nodes.is_empty() {
        return Ok(Membership::default());
    }
    Membership::new(configs, nodes).map_err(io::Error::other)
}

pub(crate) fn stored_membership_to_wire(stored: &StoredMembership) -> wire::StoredMembership {
    wire::StoredMembership {
        log_id: stored.log_id().as_ref().map(log_id_to_wire),
        membership: Some(membership_to_wire(stored.membership())),
    }
}

pub(crate) fn stored_membership_from_wire(
    stored: wire::StoredMembership,
) -> io::Result<StoredMembership> {
    let membership = membership_from_wire(stored.membership.unwrap_or_default())?;
    Ok(StoredMembership::new(stored.log_id.map(log_id_from_wire), membership))
}

pub(crate) fn log_id_to_wire(id: &LogId) -> wire::LogId {
    wire::LogId { term: id.leader_id.term, index: id.index }
}

pub(crate) fn log_id_from_wire(id: wire::LogId) -> LogId {
    log_id(id.term, id.index)
}

pub(crate) fn vote_to_wire(vote: &Vote) -> wire::Vote {
    let record = vote_record(vote);
    wire::Vote { term: record.term, node_id: record.node_id, committed: record.committed }
}

pub(crate) fn vote_from_wire(vote: wire::Vote) -> Vote {
    from_vote_record(VoteRecord {
        term: vote.term,
        node_id: vote.node_id,
        committed: vote.committed,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_entry_keeps_the_frame_that_it_came_in() {
        let frame = format::encode_frame(2, 7, FrameKind::Normal, b"commands");
        let decoded = format::decode_frames(frame.clone()).unwrap().remove(0);
        let (position, again) = entry_frame(&frame_entry(decoded).unwrap());
        assert_eq!((position, &again), (LogPosition { term: 2, index: 7 }, &frame));
        assert_eq!(again.as_ptr(), frame.as_ptr(), "copied");
    }
}

//! Detects that the source of a move runs on older disks. It then reuses offsets that the target
//! has already copied, so the copy must start again.
//!
//! A *witness* consists of the index and the header of the newest log entry whose messages the target
//! has. The header contains the leader's timestamp, which differs in another history of the log.

use prost::bytes::Bytes;
use raftmq_core::node::Node;
use raftmq_raft_store::{LogIndex, RecordLocation};
use raftmq_state::command::ENTRY_HEADER_BYTES;
use tonic::Status;

fn index_of(witness: &[u8]) -> LogIndex {
    LogIndex(witness.first_chunk().copied().map_or(0, u64::from_be_bytes))
}

/// Returns the witness for the entry at `index`, or `None` if retention may have deleted it.
async fn read(node: &Node, index: LogIndex) -> Result<Option<Bytes>, Status> {
    if index <= node.state.read().trimmed_before {
        return Ok(None);
    }
    let location = RecordLocation { index, offset: 0, length: ENTRY_HEADER_BYTES as u32 };
    let header = node.raft.read_records(vec![location]).await.remove(0);
    let header = header.map_err(|error| {
        Status::unavailable(format!(
            "a log entry is unreadable ({error}); see `raftmq cluster losses`"
        ))
    })?;
    Ok(Some([&index.get().to_be_bytes()[..], &header].concat().into()))
}

/// Returns the successor of `witness` after a batch whose newest entry has `index`.
pub(super) async fn advance(
    node: &Node,
    witness: &Bytes,
    index: LogIndex,
) -> Result<Bytes, Status> {
    let newer = if index > index_of(witness) { read(node, index).await? } else { None };
    Ok(newer.unwrap_or_else(|| witness.clone()))
}

/// Whether a log has the entry that a witness describes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Presence {
    Present,
    Absent,
    /// Retention may have deleted the entry.
    Unknown,
}

/// Looks up the entry that `witness` describes in this log. Fails if it is unreadable.
pub(super) async fn presence(node: &Node, witness: &Bytes) -> Result<Presence, Status> {
    if witness.is_empty() {
        return Ok(Presence::Present);
    }
    let index = index_of(witness);
    if index > applied_index(node) {
        return Ok(Presence::Absent);
    }
    Ok(match read(node, index).await? {
        Some(own) if own == witness => Presence::Present,
        Some(_) => Presence::Absent,
        None => Presence::Unknown,
    })
}

fn applied_index(node: &Node) -> LogIndex {
    LogIndex(node.raft.applied().position.map_or(0, |position| position.index))
}

/// Returns the witness for the last applied entry.
pub(super) async fn of_applied(node: &Node) -> Result<Bytes, Status> {
    advance(node, &Bytes::new(), applied_index(node)).await
}

/// The `position` of an import whose queues are open.
#[derive(prost::Message)]
pub(super) struct OpenPosition {
    /// The witness of an entry that does not precede the fence. A log without that entry may have
    /// fenced the topic after other messages.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) fence: Bytes,
    /// The key of the source's state store at which the next step continues.
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) next_key: Bytes,
}

impl OpenPosition {
    pub(super) fn from_bytes(position: &[u8]) -> Self {
        prost::Message::decode(position).unwrap_or_default()
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        prost::Message::encode_to_vec(self).into()
    }
}

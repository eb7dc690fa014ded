//! CRC-32C checksums for Raft messages and snapshot metadata.
//!
//! The TCP checksum misses about one corrupt segment in tens of thousands, and memory and network
//! cards add further corruption. Log entries are already protected, because they are sent in their
//! checksummed on-disk format. The other fields need protection too: a corrupt index in an append
//! response could make the leader count entries that the follower lacks as replicated, and a
//! corrupt commit index could make a follower apply uncommitted entries.
//!
//! These checksums do not authenticate the sender. They are not used for the messages of producers
//! and consumers, which carry a digest of their body.

use bytes::Bytes;
use prost::Message;

use crate::raftmq;

/// The error returned when a message is corrupt or was sent without a checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("checksum mismatch: expected {expected:08x}, computed {actual:08x}")]
pub struct ChecksumMismatch {
    expected: u32,
    actual: u32,
}

/// A protobuf message that contains the CRC-32C of its encoding, computed with the checksum field
/// set to zero. A payload that has its own checksums, such as log entries, is left out of that
/// encoding. Its length (0 without one) is appended instead, as a little-endian `u64`.
pub trait Checksummed: Message + Sized {
    /// Returns the checksum field.
    fn crc32c_mut(&mut self) -> &mut u32;

    /// Returns the payload that contains separate checksums, if any. The message checksum covers
    /// only the payload's length.
    fn separately_checked_mut(&mut self) -> Option<&mut Bytes> {
        None
    }

    /// Computes the checksum and stores it in the message.
    fn with_checksum(mut self) -> Self {
        *self.crc32c_mut() = 0;
        *self.crc32c_mut() = checksum(&mut self);
        self
    }

    /// Verifies the checksum set by [`Self::with_checksum`], and returns the message with the
    /// checksum field cleared.
    ///
    /// # Errors
    /// Returns [`ChecksumMismatch`] if the message was modified or has no checksum.
    fn verified(mut self) -> Result<Self, ChecksumMismatch> {
        let expected = std::mem::take(self.crc32c_mut());
        let actual = checksum(&mut self);
        if expected == actual { Ok(self) } else { Err(ChecksumMismatch { expected, actual }) }
    }
}

fn checksum<M: Checksummed>(message: &mut M) -> u32 {
    let payload = message.separately_checked_mut().map(std::mem::take).unwrap_or_default();
    let covered = crc32c::crc32c(&message.encode_to_vec());
    let sum = crc32c::crc32c_append(covered, &(payload.len() as u64).to_le_bytes());
    if let Some(field) = message.separately_checked_mut() {
        *field = payload;
    }
    sum
}

macro_rules! checksummed {
    ($($message:ty),+) => {$(
        impl Checksummed for $message {
            fn crc32c_mut(&mut self) -> &mut u32 {
                &mut self.crc32c
            }
        }
    )+};
}

checksummed!(
    raftmq::AppendResponse,
    raftmq::VoteRequest,
    raftmq::VoteResponse,
    raftmq::TransferLeaderRequest,
    raftmq::SnapshotOffer,
    raftmq::SnapshotManifest,
    raftmq::IncomingSnapshot
);

impl Checksummed for raftmq::AppendRequest {
    fn crc32c_mut(&mut self) -> &mut u32 {
        &mut self.crc32c
    }

    fn separately_checked_mut(&mut self) -> Option<&mut Bytes> {
        Some(&mut self.frames)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> raftmq::AppendRequest {
        raftmq::AppendRequest {
            vote: Some(raftmq::Vote { term: 3, node_id: 1, committed: true }),
            leader_commit: Some(raftmq::LogId { term: 3, index: 70 }),
            frames: Bytes::from_static(b"frames"),
            ..Default::default()
        }
    }

    #[test]
    fn checksummed_message_round_trips() {
        assert_eq!(request().with_checksum().verified(), Ok(request()));
    }

    #[test]
    fn corrupt_commit_index_vote_or_payload_length_is_detected() {
        let mut commit = request().with_checksum();
        commit.leader_commit = Some(raftmq::LogId { term: 3, index: 71 });
        let mut vote = request().with_checksum();
        vote.vote = None;
        let mut shorter = request().with_checksum();
        shorter.frames = Bytes::from_static(b"frame");
        for corrupt in [commit, vote, shorter] {
            assert!(corrupt.verified().is_err());
        }
    }

    #[test]
    fn append_response_with_corrupt_index_is_rejected() {
        use raftmq::append_response::Result as Answer;
        let response = |index| {
            let log_id = Some(raftmq::LogId { term: 1, index });
            let flushed = raftmq::Flushed { log_id };
            raftmq::AppendResponse { result: Some(Answer::Flushed(flushed)), crc32c: 0 }
        };
        let valid = response(7768).with_checksum();
        let corrupt = raftmq::AppendResponse { crc32c: valid.crc32c, ..response(7768 + 512) };
        assert!(corrupt.verified().is_err());
        assert!(response(7768).verified().is_err(), "a missing checksum must be detected");
    }
}

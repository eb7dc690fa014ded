//! CRC-32C checksums for Raft messages and snapshot metadata.
//!
//! The TCP checksum misses about one corrupt segment in tens of thousands, and memory and network
//! cards add further corruption. Log entries are already protected, because they are sent in their
//! checksummed on-disk format. Other data needs protection too: a corrupt log position in a vote
//! request could elect a leader that lacks committed entries. This module protects gRPC messages,
//! and [`crate::framed`] protects appends and heartbeats.
//!
//! These checksums do not authenticate the sender. They are not used for the messages of producers
//! and consumers, which carry a digest of their body.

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
/// set to zero and followed by eight zero bytes.
pub trait Checksummed: Message + Sized {
    /// Returns the checksum field.
    fn crc32c_mut(&mut self) -> &mut u32;

    /// Computes the checksum and stores it in the message.
    fn with_checksum(mut self) -> Self {
        *self.crc32c_mut() = 0;
        *self.crc32c_mut() = checksum(&self);
        self
    }

    /// Verifies the checksum set by [`Self::with_checksum`], and returns the message with the
    /// checksum field cleared.
    ///
    /// # Errors
    /// Returns [`ChecksumMismatch`] if the message was modified or has no checksum.
    fn verified(mut self) -> Result<Self, ChecksumMismatch> {
        let expected = std::mem::take(self.crc32c_mut());
        let actual = checksum(&self);
        if expected == actual { Ok(self) } else { Err(ChecksumMismatch { expected, actual }) }
    }
}

fn checksum(message: &impl Message) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&message.encode_to_vec()), &[0; 8])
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
    raftmq::VoteRequest,
    raftmq::VoteResponse,
    raftmq::TransferLeaderRequest,
    raftmq::SnapshotOffer,
    raftmq::SnapshotManifest,
    raftmq::IncomingSnapshot
);

#[cfg(test)]
mod tests {
    use super::*;

    fn request() -> raftmq::VoteRequest {
        raftmq::VoteRequest {
            vote: Some(raftmq::Vote { term: 3, node_id: 1, committed: false }),
            last_log_id: Some(raftmq::LogId { term: 2, index: 70 }),
            ..Default::default()
        }
    }

    #[test]
    fn checksummed_message_round_trips() {
        assert_eq!(request().with_checksum().verified(), Ok(request()));
    }

    #[test]
    fn corrupt_field_or_missing_checksum_is_detected() {
        let mut position = request().with_checksum();
        position.last_log_id = Some(raftmq::LogId { term: 2, index: 71 });
        let mut vote = request().with_checksum();
        vote.vote = None;
        for corrupt in [position, vote, request()] {
            assert!(corrupt.verified().is_err());
        }
    }
}

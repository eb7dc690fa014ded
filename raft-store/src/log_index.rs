//! The typed index of a log entry.

use std::ops::Add;

raftmq_proto::integer_newtype! {
    /// The index of a log entry, which the broker stores to locate a message in the log.
    ///
    /// The Raft and storage code in this crate uses plain `u64` indexes instead.
    LogIndex(u64)
}

impl Add<u64> for LogIndex {
    type Output = Self;

    #[inline]
    fn add(self, count: u64) -> Self {
        Self(self.0 + count)
    }
}

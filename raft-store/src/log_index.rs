//! The typed index of a log entry.

use std::ops::Add;

raftmq_proto::integer_newtype! {
    /// The index of an entry in the log, as the broker stores it to find a record again.
    ///
    /// Raft, the commit log and the manifest compute with plain integers.
    LogIndex(u64)
}

impl Add<u64> for LogIndex {
    type Output = Self;

    #[inline]
    fn add(self, count: u64) -> Self {
        Self(self.0 + count)
    }
}

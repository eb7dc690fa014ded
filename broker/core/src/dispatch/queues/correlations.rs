//! Finds the ready messages with a given `JMSCorrelationID`.
//!
//! A requester on a shared reply queue opens a consumer with a new selector for each reply. These
//! consumers fill the index with the messages that they examine, so that later ones need not read them.

use std::collections::BTreeSet;

/// The number of entries that the index may have in addition to twice the number of ready messages.
const SLACK: usize = 1024;

/// The hashes of the correlation IDs of ready messages.
#[derive(Default)]
pub(super) struct CorrelationIndex {
    /// The hash and the sequence number of each message. It may have been delivered since.
    entries: BTreeSet<(u64, u64)>,
    /// The sequence number below which every ready message is indexed.
    pub(super) end: u64,
}

impl CorrelationIndex {
    /// Iterates over the sequence numbers of the messages with this hash, starting at `from`.
    pub(super) fn sequences(&self, hash: u64, from: u64) -> impl Iterator<Item = u64> {
        self.entries.range((hash, from)..=(hash, u64::MAX)).map(|(_, sequence)| *sequence)
    }

    /// Adds the next ready messages, as (sequence number, hash of the correlation ID if there is one).
    pub(super) fn extend(&mut self, examined: &[(u64, Option<u64>)]) {
        for (sequence, hash) in examined {
            self.entries.extend(hash.map(|hash| (hash, *sequence)));
            self.end = sequence + 1;
        }
    }

    /// Empties the index if most of its messages have been delivered.
    pub(super) fn prune(&mut self, ready_count: usize) {
        if self.entries.len() > 2 * ready_count + SLACK {
            *self = Self::default();
        }
    }
}

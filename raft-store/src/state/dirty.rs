//! A layer of changes that have not been written to RocksDB yet.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};

use raftmq_env::KvBatch;
use smallvec::SmallVec;

use super::batch::Operation;

/// The memory that one key or deleted range takes in addition to its bytes.
const ENTRY_OVERHEAD_BYTES: usize = 112;

/// A key. Most keys fit inline, so that a search in the tree follows no further pointer.
pub(super) type Key = SmallVec<u8, 32>;

/// The change to one key, relative to the layers below.
#[derive(Clone, Debug)]
pub(super) enum Change {
    Put(Vec<u8>),
    /// The key has this value, and does not exist in the layers below.
    Insert(Vec<u8>),
    /// The value is the one in the layers below, followed by these bytes.
    Append(Vec<u8>),
    Delete,
}

impl Change {
    /// Returns the resulting value. `below` returns the value in the layers below.
    pub(super) fn resolve(self, below: impl FnOnce() -> Option<Vec<u8>>) -> Option<Vec<u8>> {
        match self {
            Self::Put(value) | Self::Insert(value) => Some(value),
            Self::Append(suffix) => {
                let mut value = below().unwrap_or_default();
                value.extend_from_slice(&suffix);
                Some(value)
            }
            Self::Delete => None,
        }
    }

    /// Returns the combined effect of `older` followed by this change.
    pub(super) fn after(self, older: impl FnOnce() -> Option<Self>) -> Self {
        let Self::Append(suffix) = self else { return self };
        let mut combined = older().unwrap_or(Self::Append(Vec::new()));
        combined.append(&suffix);
        combined
    }

    fn append(&mut self, suffix: &[u8]) {
        match self {
            Self::Put(value) | Self::Insert(value) | Self::Append(value) => {
                value.extend_from_slice(suffix);
            }
            Self::Delete => *self = Self::Put(suffix.to_vec()),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Put(value) | Self::Insert(value) | Self::Append(value) => value.capacity(),
            Self::Delete => 0,
        }
    }
}

/// The changes of consecutive log entries. A layer first deletes its ranges from the layers below,
/// and then changes its keys.
#[derive(Debug, Default)]
pub(super) struct Layer {
    keys: BTreeMap<Key, Change>,
    /// The exclusive end of each deleted range by its start. The ranges do not overlap.
    deleted: BTreeMap<Key, Key>,
    /// The approximate memory usage.
    pub(super) bytes: usize,
}

impl Layer {
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.deleted.is_empty()
    }

    pub(super) fn write(&mut self, operation: Operation, key: &[u8], value: &[u8]) {
        if operation == Operation::DeleteRange {
            return self.delete_range(key, value);
        }
        let Some(change) = self.keys.get_mut(key) else {
            let change = match operation {
                Operation::Insert => Change::Insert(value.to_vec()),
                Operation::Append if self.deleted_range(key).is_none() => {
                    Change::Append(value.to_vec())
                }
                Operation::Put | Operation::Append => Change::Put(value.to_vec()),
                Operation::Delete | Operation::DeleteRange => Change::Delete,
            };
            self.bytes += ENTRY_OVERHEAD_BYTES + key.len() + change.bytes();
            self.keys.insert(Key::from(key), change);
            return;
        };
        debug_assert!(
            operation != Operation::Insert || matches!(change, Change::Delete),
            "an inserted key must not exist: {key:?}"
        );
        self.bytes -= change.bytes();
        match (operation, &mut *change) {
            (Operation::Delete, Change::Insert(_)) => {
                self.keys.remove(key);
                self.bytes -= ENTRY_OVERHEAD_BYTES + key.len();
                return;
            }
            (Operation::Delete, _) => *change = Change::Delete,
            (Operation::Append, _) => change.append(value),
            (_, Change::Put(old) | Change::Insert(old)) => value.clone_into(old),
            (_, Change::Append(_) | Change::Delete) => *change = Change::Put(value.to_vec()),
        }
        self.bytes += change.bytes();
    }

    fn delete_range(&mut self, from: &[u8], to: &[u8]) {
        if from >= to {
            return;
        }
        let mut from = Key::from(from);
        let mut to = Key::from(to);
        for (key, change) in self.keys.extract_if(from.clone()..to.clone(), |_, _| true) {
            self.bytes -= ENTRY_OVERHEAD_BYTES + key.len() + change.bytes();
        }
        // Merge the ranges that overlap or touch the new one.
        while let Some((start, end)) = self.deleted.range::<Key, _>(..=&to).next_back()
            && *end >= from
        {
            let start = start.clone();
            let end = end.clone();
            self.deleted.remove(&start);
            self.bytes -= ENTRY_OVERHEAD_BYTES + start.len() + end.len();
            from = from.min(start);
            to = to.max(end);
        }
        debug_assert!(
            self.deleted_range(&from).is_none()
                && self.next_deleted(&from).is_none_or(|next| *next > to),
            "deleted ranges must not overlap: {from:?}..{to:?}"
        );
        self.bytes += ENTRY_OVERHEAD_BYTES + from.len() + to.len();
        self.deleted.insert(from, to);
    }

    /// Returns the start and the exclusive end of the deleted range that contains `key`.
    pub(super) fn deleted_range(&self, key: &[u8]) -> Option<(&Key, &Key)> {
        let last = self.deleted.range::<[u8], _>((Unbounded, Included(key))).next_back();
        last.filter(|(_, end)| key < &end[..])
    }

    /// Returns the start of the first deleted range that begins after `key`.
    pub(super) fn next_deleted(&self, key: &[u8]) -> Option<&Key> {
        self.deleted.range::<[u8], _>((Excluded(key), Unbounded)).next().map(|(start, _)| start)
    }

    /// Returns the change to `key`, including its deletion as part of a range.
    pub(super) fn get(&self, key: &[u8]) -> Option<Change> {
        self.keys.get(key).cloned().or_else(|| self.deleted_range(key).map(|_| Change::Delete))
    }

    /// Returns the changes to single keys in `from..to`, where `from` must not exceed `to`.
    pub(super) fn range(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = (&Key, &Change)> + use<'_> {
        self.keys.range::<[u8], _>((Included(from), Excluded(to)))
    }

    /// Returns the keys whose new value depends on the layers below, with the bytes to append.
    pub(super) fn appends(&self) -> impl Iterator<Item = (&Key, &[u8])> {
        self.keys.iter().filter_map(|(key, change)| match change {
            Change::Append(suffix) => Some((key, &suffix[..])),
            _ => None,
        })
    }

    /// Returns the changes in key order, in which RocksDB inserts them fastest. `appended` has the
    /// whole value of each key in [`Self::appends`].
    pub(super) fn to_batch(&self, appended: &BTreeMap<Key, Vec<u8>>) -> KvBatch {
        let mut batch = KvBatch::default();
        for (from, to) in &self.deleted {
            batch.delete_range(from, to);
        }
        let mut appended = appended.iter();
        for (key, change) in &self.keys {
            match change {
                Change::Put(value) | Change::Insert(value) => batch.put(key, value),
                Change::Append(_) => {
                    let (resolved, value) = appended.next().expect("every append is resolved");
                    assert_eq!(
                        resolved, key,
                        "an append must be resolved with the value of its own key"
                    );
                    debug_assert!(
                        self.deleted_range(key).is_none(),
                        "an append must not extend a deleted value: {key:?}"
                    );
                    batch.put(key, value);
                }
                Change::Delete => batch.delete(key),
            }
        }
        assert_eq!(appended.len(), 0, "all resolved appends must belong to this layer");
        batch
    }
}

//! Translates consumer offsets from a source queue to a target queue.
//!
//! A migration copies a queue one way and in order, so a single [`OffsetSync`] describes the most
//! recently copied messages.

/// A mapping between two offset ranges. For each `n` up to `count`, a group that has consumed the
/// source below `source + n` has also consumed the target below `target + n`.
#[derive(Clone, Copy)]
pub struct OffsetSync {
    pub source: i64,
    pub target: i64,
    pub count: i64,
}

impl OffsetSync {
    /// Creates an empty mapping that starts at the given offsets.
    pub fn new(source: i64, target: i64) -> Self {
        Self { source, target, count: 0 }
    }

    pub fn source_end(&self) -> i64 {
        self.source + self.count
    }

    pub fn target_end(&self) -> i64 {
        self.target + self.count
    }

    /// Translates a source offset, clamped to the end of the mapping. Returns `None` if `offset`
    /// precedes the mapping.
    pub fn translate(&self, offset: i64) -> Option<i64> {
        (offset >= self.source).then(|| self.target + (offset - self.source).min(self.count))
    }
}

//! Translates consumer offsets from a source queue to a target queue.
//!
//! A migration copies a queue one way and in order, so a single [`OffsetSync`] describes the most
//! recently copied messages.
//!
//! A mirror copies both ways, so the two queues contain the same messages, but not always in the
//! same order: a message sent directly to one queue can overtake a copy that is on its way from the
//! other. [`OffsetSyncs`] therefore translates conservatively, to a target offset before which the
//! consumer group has consumed every message.

use std::cmp::Ordering;

/// The maximum number of mappings. Beyond it, every second one is dropped, so groups that lag far
/// behind receive more duplicates.
const OFFSET_SYNCS_MAX: usize = 512;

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

/// The offset mappings of one direction, in ascending order of both offsets.
#[derive(Default)]
pub struct OffsetSyncs(Vec<OffsetSync>);

impl OffsetSyncs {
    /// Records that every target message below `target` is in the source below `source`.
    pub fn checkpoint(&mut self, source: i64, target: i64) {
        if !self.covers(target) {
            let known = self.0.last().map_or(source, OffsetSync::source_end);
            self.push(OffsetSync::new(source.max(known), target));
        }
    }

    /// Returns whether the mappings extend to the target offset `target`.
    pub fn covers(&self, target: i64) -> bool {
        self.0.last().is_some_and(|last| last.target_end() >= target)
    }

    /// Records that the message at the source offset `source` is at `target` in the target queue.
    /// Does nothing unless `target` directly follows the last mapping.
    pub fn add(&mut self, source: i64, target: i64) {
        let Some(last) = self.0.last_mut() else { return };
        let end = last.source_end();
        if target != last.target_end() {
            // The target messages between the last mapping and `target` may not be in the source
            // yet, so a translated offset must not skip them.
            return;
        }
        match source.cmp(&end) {
            Ordering::Equal => last.count += 1,
            Ordering::Greater => self.push(OffsetSync { source, target, count: 1 }),
            Ordering::Less if last.count == 0 => last.target += 1,
            Ordering::Less => self.push(OffsetSync::new(end, target + 1)),
        }
    }

    /// Translates a source offset into a target offset. Returns `None` if `offset` precedes all
    /// mappings.
    pub fn translate(&self, offset: i64) -> Option<i64> {
        self.0.iter().rev().find_map(|sync| sync.translate(offset))
    }

    fn push(&mut self, sync: OffsetSync) {
        self.0.push(sync);
        if self.0.len() > OFFSET_SYNCS_MAX {
            self.0 = self.0.drain(..).step_by(2).collect();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn translation_never_skips_unconsumed_messages() {
        let mut syncs = OffsetSyncs::default();
        assert_eq!(syncs.translate(5), None);
        // The first five messages were already deleted when the target was created.
        syncs.checkpoint(5, 0);
        (5..8).for_each(|source| syncs.add(source, source - 5));
        let translated = [4, 5, 7, 8, 9].map(|offset| syncs.translate(offset));
        assert_eq!(translated, [None, Some(0), Some(2), Some(3), Some(3)]);

        // A producer sends to the target at offset 3. That message reaches the source at offset 9.
        syncs.add(8, 4);
        assert_eq!(syncs.translate(9), Some(3));
        syncs.add(9, 3);
        assert_eq!((syncs.translate(9), syncs.translate(10)), (Some(3), Some(4)));
        syncs.checkpoint(10, 5);
        syncs.add(10, 5);
        assert_eq!((syncs.translate(9), syncs.translate(11)), (Some(3), Some(6)));

        // The message at source offset 15 is copied after a checkpoint at 20, so it affects only
        // the translation of offsets from 20 on.
        syncs.checkpoint(20, 9);
        syncs.add(15, 9);
        assert_eq!((syncs.translate(19), syncs.translate(20)), (Some(6), Some(10)));
    }

    #[test]
    fn dropped_mappings_translate_to_earlier_offsets() {
        let mut syncs = OffsetSyncs::default();
        for number in 0..10_000 {
            syncs.checkpoint(number * 10, number * 10);
        }
        assert!(syncs.0.len() <= OFFSET_SYNCS_MAX);
        assert_eq!(syncs.translate(99_990), Some(99_990));
        assert!(syncs.translate(50_000).is_some_and(|offset| offset <= 50_000));
    }
}

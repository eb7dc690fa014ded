//! Decides whether the cleaner cleans the oldest segment. The decisions are pure functions.
//!
//! *Garbage* is the part of the log that no live message needs. Only the oldest segment can be deleted, so
//! reaching all garbage takes a whole pass over the log, which copies all live records.

use crate::node::storage::live_bytes_max;

/// A segment is cheap to clean if at most this fraction (1/n) of it is live.
const CHEAP_DIVISOR: u64 = 4;
/// The fraction (1/n) of the log that must be garbage before other segments are cleaned.
const GARBAGE_DIVISOR: u64 = 4;
/// That fraction while a disk is nearly full, but sends are still accepted.
const LOW_SPACE_GARBAGE_DIVISOR: u64 = 8;

/// The sizes, in bytes, of a log and of the space around it.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Log {
    /// The size of the log, including the open segment and tiered storage.
    pub(super) total_bytes: u64,
    /// The part of `total_bytes` that is on the disks.
    pub(super) local_bytes: u64,
    /// The size of the segments that are older than the cluster's retention.
    pub(super) aged_bytes: u64,
    /// The setting `retention_size`, or 0 for no limit.
    pub(super) size_limit: u64,
    /// The space that the fullest disk must gain to have twice its reserve free.
    pub(super) shortfall_bytes: u64,
    /// The space that copies may use.
    pub(super) room_bytes: u64,
    /// Whether the leader rejects sends for lack of space.
    pub(super) is_blocked: bool,
}

/// The sizes, in bytes, of the oldest segment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Segment {
    pub(super) bytes: u64,
    /// The part of `bytes` that is on the disks.
    pub(super) local_bytes: u64,
    /// The space that the copies of its live records would take.
    pub(super) live_bytes: u64,
}

/// The decision about the oldest segment, as far as it does not depend on the other segments.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Clean,
    /// The cleaner cleans the segment if [`Log::has_garbage_for`] it.
    CleanForGarbage,
    Wait,
}

impl Log {
    pub(super) fn is_low_on_space(&self) -> bool {
        self.shortfall_bytes > 0
    }

    pub(super) fn exceeds_size_limit(&self) -> bool {
        self.size_limit > 0 && self.total_bytes > self.size_limit
    }

    /// Returns whether the cluster's retention ends early for consumed messages.
    pub(super) fn needs_space(&self) -> bool {
        self.is_low_on_space() || self.exceeds_size_limit()
    }

    /// Returns whether the oldest segment should go, if that is affordable.
    pub(super) fn is_due(&self) -> bool {
        self.needs_space() || self.aged_bytes > 0
    }

    /// Returns whether the size limit must delete unconsumed messages, which take `live_bytes` together
    /// with all other live messages.
    pub(super) fn deletes_unconsumed(&self, live_bytes: u64) -> bool {
        self.exceeds_size_limit() && live_bytes > live_bytes_max(self.size_limit)
    }

    pub(super) fn decide(&self, oldest: Segment) -> Decision {
        if !self.is_due() || oldest.live_bytes > self.room_bytes {
            Decision::Wait
        } else if oldest.live_bytes <= self.freed_bytes(oldest) / CHEAP_DIVISOR {
            Decision::Clean
        } else {
            Decision::CleanForGarbage
        }
    }

    /// Returns whether a pass that begins with `oldest` frees enough, given an upper bound on the size of
    /// all live records.
    pub(super) fn has_garbage_for(&self, oldest: Segment, live_bytes: u64) -> bool {
        let log_bytes = if self.is_low_on_space() { self.local_bytes } else { self.total_bytes };
        let mut garbage_bytes = log_bytes.saturating_sub(live_bytes);
        if !self.needs_space() {
            garbage_bytes = garbage_bytes.min(self.aged_bytes);
        }
        let wanted_bytes = match (self.is_low_on_space(), self.is_blocked) {
            (true, true) => 0,
            (true, false) => log_bytes / LOW_SPACE_GARBAGE_DIVISOR,
            (false, _) => log_bytes / GARBAGE_DIVISOR,
        };
        garbage_bytes >= wanted_bytes.max(self.freed_bytes(oldest))
    }

    /// Returns whether copying the live messages that have outlived the cluster's retention, which take
    /// `backlog_bytes`, is as cheap as cleaning a cheap segment. A disk that is over half full cannot wait for that.
    pub(super) fn repays_copies(&self, backlog_bytes: u64) -> bool {
        self.needs_space()
            || self.local_bytes > self.room_bytes
            || backlog_bytes <= self.aged_bytes / CHEAP_DIVISOR
    }

    fn freed_bytes(&self, oldest: Segment) -> u64 {
        if self.is_low_on_space() { oldest.local_bytes } else { oldest.bytes }
    }

    /// Accounts for a cleaned segment. Its file is deleted later, so the space for copies does not grow.
    pub(super) fn remove(&mut self, oldest: Segment) {
        let Segment { bytes, local_bytes, live_bytes } = oldest;
        self.total_bytes = (self.total_bytes + live_bytes).saturating_sub(bytes);
        self.local_bytes = (self.local_bytes + live_bytes).saturating_sub(local_bytes);
        self.aged_bytes = self.aged_bytes.saturating_sub(bytes);
        let freed_bytes = local_bytes.saturating_sub(live_bytes);
        self.shortfall_bytes = self.shortfall_bytes.saturating_sub(freed_bytes);
        self.room_bytes = self.room_bytes.saturating_sub(live_bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use proptest::prelude::*;

    use super::*;

    const SEGMENT_BYTES: u64 = 1000;

    /// A log whose cleaned segments are deleted at once.
    #[derive(Clone, Debug)]
    struct Model {
        /// The live bytes of each closed segment, and whether it is aged.
        closed: VecDeque<(u64, bool)>,
        /// The size of the open segment, which has only copies.
        open_bytes: u64,
        size_limit: u64,
        /// The size of the log above which the disk is nearly full.
        disk_limit: u64,
        is_blocked: bool,
        room_bytes: u64,
    }

    impl Model {
        fn total_bytes(&self) -> u64 {
            self.closed.len() as u64 * SEGMENT_BYTES + self.open_bytes
        }

        fn live_bytes(&self) -> u64 {
            self.closed.iter().map(|(live_bytes, _)| live_bytes).sum::<u64>() + self.open_bytes
        }

        fn log(&self) -> Log {
            let aged_count = self.closed.iter().filter(|(_, is_aged)| *is_aged).count();
            Log {
                total_bytes: self.total_bytes(),
                local_bytes: self.total_bytes(),
                aged_bytes: aged_count as u64 * SEGMENT_BYTES,
                size_limit: self.size_limit,
                shortfall_bytes: self.total_bytes().saturating_sub(self.disk_limit),
                room_bytes: self.room_bytes,
                is_blocked: self.is_blocked,
            }
        }

        /// Cleans until the plan stops, and returns the copied bytes. Fails if that takes a second pass.
        fn clean(&mut self) -> u64 {
            let mut copied_bytes = 0;
            for _ in 0..=self.closed.len() {
                let Some(&(live_bytes, _)) = self.closed.front() else { return copied_bytes };
                let oldest =
                    Segment { bytes: SEGMENT_BYTES, local_bytes: SEGMENT_BYTES, live_bytes };
                let mut log = self.log();
                let is_chosen = match log.decide(oldest) {
                    Decision::Clean => true,
                    Decision::CleanForGarbage => log.has_garbage_for(oldest, self.live_bytes()),
                    Decision::Wait => false,
                };
                if !is_chosen {
                    return copied_bytes;
                }
                assert!(live_bytes <= self.room_bytes, "the copies must fit");
                self.closed.pop_front();
                copied_bytes += live_bytes;
                self.open_bytes += live_bytes;
                if self.open_bytes >= SEGMENT_BYTES {
                    self.open_bytes -= SEGMENT_BYTES;
                    self.closed.push_back((SEGMENT_BYTES, false));
                }
                log.remove(oldest);
                assert_eq!(log.total_bytes, self.total_bytes());
                assert_eq!(log.shortfall_bytes, self.log().shortfall_bytes);
            }
            panic!("the cleaner must stop after one pass: {self:?}");
        }
    }

    fn models() -> impl Strategy<Value = Model> {
        let live_bytes = prop_oneof![Just(0), Just(1), Just(SEGMENT_BYTES), 0..=SEGMENT_BYTES];
        let limit = || prop_oneof![Just(u64::MAX), 1..50 * SEGMENT_BYTES];
        let room_bytes = prop_oneof![3 => Just(SEGMENT_BYTES), 1 => 0..SEGMENT_BYTES];
        (
            prop::collection::vec(live_bytes, 0..50),
            0..50_usize,
            limit(),
            limit(),
            any::<bool>(),
            room_bytes,
        )
            .prop_map(
                |(live, aged_count, size_limit, disk_limit, is_blocked, room_bytes)| Model {
                    closed: live
                        .into_iter()
                        .enumerate()
                        .map(|(at, live)| (live, at < aged_count))
                        .collect(),
                    open_bytes: 0,
                    size_limit,
                    disk_limit,
                    is_blocked,
                    room_bytes,
                },
            )
    }

    #[test]
    fn backlog_is_copied_for_three_times_its_size_or_for_lack_of_space() {
        let roomy = Log { local_bytes: 50, room_bytes: 100, aged_bytes: 39, ..Default::default() };
        assert!(!roomy.repays_copies(10));
        assert!(Log { aged_bytes: 40, ..roomy }.repays_copies(10));
        assert!(Log { room_bytes: 49, ..roomy }.repays_copies(10));
        assert!(Log { size_limit: 1, total_bytes: 50, ..roomy }.repays_copies(10));
    }

    proptest! {
        #[test]
        fn cleaning_stops_within_one_pass_and_never_grows_the_log(mut model in models()) {
            let before = model.clone();
            prop_assert!(model.clean() <= before.live_bytes());
            prop_assert!(model.total_bytes() <= before.total_bytes());
            prop_assert_eq!(model.clean(), 0);
        }

        #[test]
        fn blocked_sends_resume_if_the_live_messages_fit(model in models()) {
            let mut model = Model { is_blocked: true, room_bytes: SEGMENT_BYTES, ..model };
            model.clean();
            let has_fitted = model.total_bytes() <= model.disk_limit;
            prop_assert!(has_fitted || model.total_bytes() - model.live_bytes() < SEGMENT_BYTES);
        }

        #[test]
        fn size_limit_holds_if_the_live_messages_fit(model in models()) {
            let mut model = Model { room_bytes: SEGMENT_BYTES, ..model };
            model.clean();
            let fits = model.live_bytes() + SEGMENT_BYTES <= model.size_limit
                && !model.log().deletes_unconsumed(model.live_bytes());
            prop_assert!(!fits || model.total_bytes() <= model.size_limit);
        }

        #[test]
        fn nothing_is_cleaned_without_a_reason(model in models()) {
            let closed = model.closed.iter().map(|(live_bytes, _)| (*live_bytes, false)).collect();
            let mut model = Model { closed, size_limit: 0, disk_limit: u64::MAX, ..model };
            let before = model.total_bytes();
            prop_assert_eq!((model.clean(), model.total_bytes()), (0, before));
        }

        #[test]
        fn expired_garbage_stays_below_a_quarter_of_the_log(model in models()) {
            let mut model = Model { room_bytes: SEGMENT_BYTES, ..model };
            model.clean();
            let aged = model.closed.iter().filter(|(_, is_aged)| *is_aged);
            let garbage_bytes: u64 = aged.map(|(live_bytes, _)| SEGMENT_BYTES - live_bytes).sum();
            prop_assert!(garbage_bytes <= (model.total_bytes() / 4).max(SEGMENT_BYTES));
        }
    }
}

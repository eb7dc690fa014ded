//! Cumulative message counters, with their values at the start of today and yesterday.

const DAY_MS: u64 = 24 * 3_600_000;

/// A monotonic count of messages since the broker group was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MessageCounter {
    /// The current value.
    pub current: u64,
    /// The values at the start of yesterday and at the start of today (UTC), in that order.
    pub at_day_start: [u64; 2],
}

impl MessageCounter {
    /// Returns the counter as of `now_ms`, assuming that nothing was counted since `updated_ms`.
    pub(super) fn advanced(mut self, updated_ms: u64, now_ms: u64) -> Self {
        let days = (now_ms / DAY_MS).saturating_sub(updated_ms / DAY_MS);
        for _ in 0..days.min(2) {
            self.at_day_start = [self.at_day_start[1], self.current];
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn day_rollover_records_the_current_count() {
        let total = MessageCounter { current: 76, at_day_start: [0, 75] };
        let after = |days: u64| total.advanced(5 * DAY_MS + 1, (5 + days) * DAY_MS).at_day_start;
        assert_eq!([0, 1, 2, 9].map(after), [[0, 75], [75, 76], [76, 76], [76, 76]]);
    }
}

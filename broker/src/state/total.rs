//! Cumulative message counters, with their values at the start of today and yesterday.

const DAY_MS: u64 = 24 * 3_600_000;

/// A monotonic count of messages since the broker group was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Total {
    /// The current value.
    pub now: u64,
    /// The values at the start of yesterday and at the start of today (UTC), in that order.
    pub day_begins: [u64; 2],
}

impl Total {
    /// Returns the counter as of `now_ms`, assuming that nothing was counted since `then_ms`.
    pub(super) fn at(mut self, then_ms: u64, now_ms: u64) -> Self {
        let days = (now_ms / DAY_MS).saturating_sub(then_ms / DAY_MS);
        for _ in 0..days.min(2) {
            self.day_begins = [self.day_begins[1], self.now];
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_day_begins_with_what_was_counted_before() {
        let total = Total { now: 76, day_begins: [0, 75] };
        let after = |days: u64| total.at(5 * DAY_MS + 1, (5 + days) * DAY_MS).day_begins;
        assert_eq!([0, 1, 2, 9].map(after), [[0, 75], [75, 76], [76, 76], [76, 76]]);
    }
}

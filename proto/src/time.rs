//! The two readings of a broker group's clock (`DESIGN.md#time`).
//!
//! The types cannot be compared with each other. Only `raftmq_raft_store::clock::Time` and
//! `raftmq_state::ClockHistory` convert between them. Durations are plain milliseconds.

use std::ops::Add;

crate::integer_newtype! {
    /// A log time in milliseconds. It measures durations, and does not follow steps of the system
    /// clocks, so it must be converted before a client sees it.
    LogTime(u64)
}

crate::integer_newtype! {
    /// A wall time, as Unix time in milliseconds. It is comparable with the times that clients
    /// choose or see.
    WallTime(u64)
}

/// Defines the arithmetic between a time and durations in milliseconds.
macro_rules! time_arithmetic {
    ($($name:ident),+) => {$(
        impl $name {
            /// Returns the milliseconds from `earlier` to this time, or 0 if `earlier` is later.
            #[inline]
            pub const fn ms_since(self, earlier: Self) -> u64 {
                self.0.saturating_sub(earlier.0)
            }

            /// Returns the time that follows this one by `duration_ms`, saturating at the maximum.
            #[inline]
            pub const fn saturating_add(self, duration_ms: u64) -> Self {
                Self(self.0.saturating_add(duration_ms))
            }

            /// Returns the time that precedes this one by `duration_ms`, saturating at 0.
            #[inline]
            pub const fn saturating_sub(self, duration_ms: u64) -> Self {
                Self(self.0.saturating_sub(duration_ms))
            }
        }

        impl Add<u64> for $name {
            type Output = Self;

            #[inline]
            fn add(self, duration_ms: u64) -> Self {
                Self(self.0 + duration_ms)
            }
        }
    )+};
}

time_arithmetic!(LogTime, WallTime);

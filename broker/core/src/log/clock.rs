//! The clock for log entry timestamps. It tracks the wall clock, but never jumps with it.
//!
//! Invisible times and delays are measured with this clock. An admin or a time service may step the
//! wall clock by an hour at any moment, which must neither expire all in-flight messages at once
//! nor keep them invisible. The clock therefore advances with the time since boot, which cannot be
//! set and includes suspension. It slews towards the wall clock by at most 0.5%: a 10 s delay lasts
//! at least 9.95 s, and a one-minute offset takes 200 minutes to correct.
//!
//! A process starts at the wall clock's time, so a restart corrects a large error. If that time
//! turns out to be more than a minute ahead of the other nodes' clocks, the clock steps back by the
//! difference, which is called the startup skew.
//!
//! A new leader advances its clock to at least the last timestamp in its log, so timestamps never
//! go backwards across leader changes. Followers apply entries with the leader's timestamps.

use std::time::{Duration, UNIX_EPOCH};

use raftmq_env::sync::Mutex;
use raftmq_env::{PerNode, time};

/// Limits the slew towards the wall clock to this fraction (1/n) of the elapsed time.
const SLEW_DIVISOR: i64 = 200;

static CLOCK: PerNode<Mutex<Option<Clock>>> = PerNode::new(Mutex::new(None));

/// Returns the current Unix time in milliseconds. Only the leader's clock sets the timestamps of
/// log entries.
pub fn now_ms() -> u64 {
    not_before(0)
}

/// Returns the current Unix time in milliseconds, after advancing the clock to at least
/// `earliest_ms`, such as the last timestamp in a new leader's log. Holding the time still until
/// the wall clock catches up would stall all timers.
pub fn not_before(earliest_ms: u64) -> u64 {
    let since_boot = time::since_boot();
    let wall_us = wall_us();
    let ahead_us = raftmq_raft_store::clock_ahead_ms().saturating_mul(1000) as i64;
    let earliest_us = i64::try_from(earliest_ms.saturating_mul(1000)).unwrap_or(i64::MAX);
    CLOCK.with(|clock| {
        let mut clock = clock.lock();
        let clock = clock.get_or_insert(Clock::new(since_boot, wall_us));
        clock.advance_to(since_boot, wall_us);
        clock.correct_skew(ahead_us);
        clock.time_us = clock.time_us.max(earliest_us);
        (clock.time_us / 1000) as u64
    })
}

struct Clock {
    /// The time since boot at the last update.
    read_at: Duration,
    time_us: i64,
    /// The startup skew that has been subtracted from `time_us`.
    correction_us: i64,
}

impl Clock {
    fn new(read_at: Duration, time_us: i64) -> Self {
        Self { read_at, time_us, correction_us: 0 }
    }

    /// Subtracts the amount by which the wall clock was ahead at startup. Idempotent.
    fn correct_skew(&mut self, ahead_us: i64) {
        self.time_us -= ahead_us - self.correction_us;
        self.correction_us = ahead_us;
    }

    /// Advances the clock to `since_boot`. A thread that waited for the lock may pass an older
    /// value than the last one; that time has already been counted.
    fn advance_to(&mut self, since_boot: Duration, wall_us: i64) {
        self.advance(since_boot.saturating_sub(self.read_at).as_micros() as i64, wall_us);
        self.read_at = self.read_at.max(since_boot);
    }

    fn advance(&mut self, elapsed_us: i64, wall_us: i64) {
        let slew_max_us = elapsed_us / SLEW_DIVISOR;
        let expected_us = self.time_us + elapsed_us;
        let ahead_us = wall_us - expected_us;
        // The wall clock may still include the startup skew, or may have been fixed since. Slew
        // towards its time with or without the skew subtracted, whichever is closer to this clock.
        let corrected_us = ahead_us - self.correction_us;
        let ahead_us = if corrected_us.abs() < ahead_us.abs() { corrected_us } else { ahead_us };
        self.time_us = expected_us + ahead_us.clamp(-slew_max_us, slew_max_us);
    }
}

fn wall_us() -> i64 {
    time::wall().duration_since(UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_micros() as i64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: i64 = 1_000_000;
    const HOUR_US: i64 = 3600 * SECOND_US;

    fn clock() -> Clock {
        Clock::new(Duration::ZERO, HOUR_US)
    }

    #[test]
    fn accurate_wall_clock_is_followed() {
        let mut clock = clock();
        clock.advance(SECOND_US, HOUR_US + SECOND_US);
        assert_eq!(clock.time_us, HOUR_US + SECOND_US);
    }

    #[test]
    fn out_of_order_reading_does_not_advance_the_clock_twice() {
        let mut clock = clock();
        for seconds in [2, 1, 3] {
            clock.advance_to(Duration::from_secs(seconds), HOUR_US + seconds as i64 * SECOND_US);
        }
        assert_eq!(clock.time_us, HOUR_US + 3 * SECOND_US);
    }

    #[test]
    fn wall_clock_jump_is_slewed_in_both_directions() {
        let mut ahead = clock();
        ahead.advance(SECOND_US, 3 * HOUR_US);
        assert_eq!(ahead.time_us, HOUR_US + SECOND_US + SECOND_US / 200);
        let mut back = clock();
        back.advance(SECOND_US, 0);
        assert_eq!(back.time_us, HOUR_US + SECOND_US - SECOND_US / 200);
    }

    #[test]
    fn startup_skew_is_corrected_once() {
        let mut clock = clock();
        clock.correct_skew(0);
        clock.correct_skew(HOUR_US / 2);
        clock.correct_skew(HOUR_US / 2);
        assert_eq!(clock.time_us, HOUR_US / 2);
    }

    /// If the clock slewed back towards the skewed wall clock, it would gain 7 minutes a day, and
    /// delayed messages would be delivered early.
    #[test]
    fn slewing_does_not_undo_the_skew_correction() {
        let mut clock = clock();
        let ahead_us = HOUR_US / 2;
        clock.correct_skew(ahead_us);
        clock.advance(HOUR_US, 2 * HOUR_US);
        assert_eq!(clock.time_us, 2 * HOUR_US - ahead_us);
        // The wall clock has been fixed.
        clock.advance(HOUR_US, 3 * HOUR_US - ahead_us);
        assert_eq!(clock.time_us, 3 * HOUR_US - ahead_us);
    }

    #[test]
    fn time_never_goes_back() {
        let mut clock = clock();
        let mut before = clock.time_us;
        for wall_us in [5 * HOUR_US, 0, 2 * HOUR_US, -HOUR_US] {
            clock.advance(10, wall_us);
            assert!(clock.time_us >= before);
            before = clock.time_us;
        }
    }
}

//! The time in log entries: near the wall clock, but never jumping with it.
//!
//! Invisible times and waits are measured with it. An operator or a time service may set the wall
//! clock by an hour at any moment; messages in flight must not all come back at once then, nor stay
//! away. So the time advances with the time since boot, which nobody sets and which counts while the
//! machine is suspended. It follows the wall clock by at most half a percent: 10 s are at least 9.95, and
//! a minute is caught up with in 200. A process that starts takes the wall clock's time, which is how an
//! operator cures a clock that was wrong by much. If that is far ahead of the other nodes' clocks, the
//! process uses their time instead (`ahead_ms`).
//!
//! A new leader continues from the time in its log, so that time never goes back across leaders either.
//!
//! Not here: the clocks of followers, which decide nothing.

use std::time::Duration;
use std::time::UNIX_EPOCH;

use raftmq_env::PerNode;
use raftmq_env::sync::Mutex;
use raftmq_env::time;

/// How much of the passed time the wall clock may be followed by.
const SLEW_DIVISOR: i64 = 200;

static CLOCK: PerNode<Mutex<Option<Clock>>> = PerNode::new(Mutex::new(None));

/// Milliseconds since 1970. Only leaders decide by it.
pub fn now_ms() -> u64 {
    not_before(0)
}

/// The same, but the clock continues from `earliest_ms` if it is behind it: from the time in the log
/// that a new leader takes over. Pausing until the wall clock gets there would stop waits.
pub fn not_before(earliest_ms: u64) -> u64 {
    let (since_boot, wall_us) = (time::since_boot(), wall_us());
    let ahead_us = raftmq_raft_store::ahead_ms().saturating_mul(1000) as i64;
    let earliest_us = i64::try_from(earliest_ms.saturating_mul(1000)).unwrap_or(i64::MAX);
    CLOCK.with(|clock| {
        let mut clock = clock.lock();
        let clock = clock.get_or_insert(Clock::new(since_boot, wall_us));
        clock.advance_to(since_boot, wall_us);
        clock.take_off(ahead_us);
        clock.time_us = clock.time_us.max(earliest_us);
        (clock.time_us / 1000) as u64
    })
}

struct Clock {
    /// Since boot.
    read_at: Duration,
    time_us: i64,
    taken_off_us: i64,
}

impl Clock {
    fn new(read_at: Duration, time_us: i64) -> Self {
        Self { read_at, time_us, taken_off_us: 0 }
    }

    /// Corrects what was wrong at the start, once it is known.
    fn take_off(&mut self, ahead_us: i64) {
        self.time_us -= ahead_us - self.taken_off_us;
        self.taken_off_us = ahead_us;
    }

    /// A thread that had to wait for the lock comes with an older time than the last one. That time has been counted.
    fn advance_to(&mut self, since_boot: Duration, wall_us: i64) {
        self.advance(since_boot.saturating_sub(self.read_at).as_micros() as i64, wall_us);
        self.read_at = self.read_at.max(since_boot);
    }

    fn advance(&mut self, passed_us: i64, wall_us: i64) {
        let slew_max_us = passed_us / SLEW_DIVISOR;
        let expected_us = self.time_us + passed_us;
        let ahead_us = wall_us - expected_us;
        // The wall clock is still as far ahead as at the start, unless somebody has set it right since.
        let corrected_us = ahead_us - self.taken_off_us;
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
    fn a_right_clock_is_followed() {
        let mut clock = clock();
        clock.advance(SECOND_US, HOUR_US + SECOND_US);
        assert_eq!(clock.time_us, HOUR_US + SECOND_US);
    }

    #[test]
    fn a_thread_that_comes_late_does_not_make_the_clock_run_ahead() {
        let mut clock = clock();
        for seconds in [2, 1, 3] {
            clock.advance_to(Duration::from_secs(seconds), HOUR_US + seconds as i64 * SECOND_US);
        }
        assert_eq!(clock.time_us, HOUR_US + 3 * SECOND_US);
    }

    #[test]
    fn a_jump_is_followed_slowly_in_both_directions() {
        let mut ahead = clock();
        ahead.advance(SECOND_US, 3 * HOUR_US);
        assert_eq!(ahead.time_us, HOUR_US + SECOND_US + SECOND_US / 200);
        let mut back = clock();
        back.advance(SECOND_US, 0);
        assert_eq!(back.time_us, HOUR_US + SECOND_US - SECOND_US / 200);
    }

    #[test]
    fn what_was_ahead_at_the_start_is_taken_off_once() {
        let mut clock = clock();
        clock.take_off(0);
        clock.take_off(HOUR_US / 2);
        clock.take_off(HOUR_US / 2);
        assert_eq!(clock.time_us, HOUR_US / 2);
    }

    /// Otherwise delayed messages would come some minutes earlier each day.
    #[test]
    fn what_was_taken_off_does_not_come_back() {
        let (mut clock, ahead_us) = (clock(), HOUR_US / 2);
        clock.take_off(ahead_us);
        clock.advance(HOUR_US, 2 * HOUR_US);
        assert_eq!(clock.time_us, 2 * HOUR_US - ahead_us);
        // The wall clock was set right.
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

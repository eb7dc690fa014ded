//! Finds out whether the clock of this process was far ahead of the others' when it started.
//!
//! The leader's time goes into the log, and there it never goes back: after a leader that was a year ahead, every delayed
//! message would come at once. So a process whose clock was far ahead uses the time of the others. A clock that is behind
//! does no harm: a new leader continues from the time in its log.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::SystemTime;
use std::time::UNIX_EPOCH;

use raftmq_env::PerNode;
use raftmq_env::time;
use raftmq_env::time::Instant;

/// Smaller differences are left to time services and operators.
const AHEAD_MAX_MS: u64 = 60_000;

static AHEAD_MS: PerNode<AtomicU64> = PerNode::new(AtomicU64::new(0));

/// How far the clock of this machine was ahead of the others' when this process started. 0: not far, or not known yet.
pub fn ahead_ms() -> u64 {
    AHEAD_MS.with(|ahead_ms| ahead_ms.load(Ordering::Relaxed))
}

/// The clock as it was at the start, going on from there.
pub(crate) struct StartClock {
    wall: SystemTime,
    read_at: Instant,
    /// With as many others as are needed, or as there are.
    pub(crate) is_compared: bool,
}

impl StartClock {
    pub(crate) fn read() -> Self {
        Self { wall: time::wall(), read_at: Instant::now(), is_compared: false }
    }

    /// Compares it with the clocks of those other voters that have answered. Returns [`ahead_ms`] when that has changed.
    pub(crate) fn compare(&mut self, others_ms: Vec<u64>, voters: usize) -> Option<u64> {
        let others = voters.saturating_sub(1);
        self.is_compared |= others_ms.len() >= others.min(voters / 2 + 1);
        let own = (self.wall + self.read_at.elapsed()).duration_since(UNIX_EPOCH);
        let own_ms = own.map_or(0, |elapsed| elapsed.as_millis() as u64);
        let found_ms = ahead_of_majority_ms(own_ms, others_ms, voters);
        let is_new = found_ms > 0 && ahead_ms() == 0;
        is_new.then(|| {
            AHEAD_MS.with(|ahead_ms| ahead_ms.store(found_ms, Ordering::Relaxed));
            found_ms
        })
    }
}

fn ahead_of_majority_ms(own_ms: u64, mut others_ms: Vec<u64>, voters: usize) -> u64 {
    others_ms.sort_unstable();
    // On the clocks of a majority it is not later than this.
    let Some(majority_ms) = others_ms.get(voters / 2) else { return 0 };
    let ahead_ms = own_ms.saturating_sub(*majority_ms);
    if ahead_ms > AHEAD_MAX_MS { ahead_ms } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The others may have been down when this node started.
    #[test]
    fn a_clock_is_compared_when_enough_others_have_answered() {
        let is_compared = |answers, voters| {
            let mut clock = StartClock::read();
            clock.compare(vec![u64::MAX; answers], voters);
            clock.is_compared
        };
        assert!(is_compared(0, 1) && is_compared(1, 2) && is_compared(2, 3) && is_compared(3, 5));
        assert!(!is_compared(0, 2) && !is_compared(1, 3) && !is_compared(2, 5));
    }

    #[test]
    fn only_a_majority_of_the_others_makes_a_clock_wrong() {
        let (now, later) = (1_000_000_000, 2_000_000_000);
        assert_eq!(ahead_of_majority_ms(later, vec![now, now + 5], 3), later - now - 5);
        assert_eq!(ahead_of_majority_ms(later, vec![now], 3), 0);
        assert_eq!(ahead_of_majority_ms(later, vec![now, later], 3), 0);
        assert_eq!(ahead_of_majority_ms(now, vec![later, later], 3), 0);
        assert_eq!(ahead_of_majority_ms(now + 50_000, vec![now, now], 3), 0);
        assert_eq!(ahead_of_majority_ms(later, Vec::new(), 1), 0);
    }
}

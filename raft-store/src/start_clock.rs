//! Detects whether this node's clock was far ahead of its peers' clocks at startup.
//!
//! The leader's time is written to the log, where it never decreases. A leader that is a year ahead
//! would make every delayed message due at once, so a node that is far ahead uses its peers' time
//! instead. A clock that is behind is harmless: a new leader continues from the log's time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use raftmq_env::time::Instant;
use raftmq_env::{PerNode, time};

/// The largest skew that is left to time synchronization and operators to correct.
const AHEAD_MAX_MS: u64 = 60_000;

static AHEAD_MS: PerNode<AtomicU64> = PerNode::new(AtomicU64::new(0));

/// Returns how many milliseconds this node's clock was ahead of its peers' clocks at startup, or 0
/// if the skew is at most one minute or not known yet.
pub fn clock_ahead_ms() -> u64 {
    AHEAD_MS.with(|ahead_ms| ahead_ms.load(Ordering::Relaxed))
}

/// The wall clock at startup, advanced by the monotonic clock.
pub(crate) struct StartClock {
    wall: SystemTime,
    read_at: Instant,
    /// Whether the clock was compared with enough other voters: a quorum, or all of them.
    pub(crate) is_compared: bool,
}

impl StartClock {
    pub(crate) fn read() -> Self {
        Self { wall: time::wall(), read_at: Instant::now(), is_compared: false }
    }

    /// Compares this clock with the other voters' clocks. Returns the skew when it is first found.
    pub(crate) fn compare(&mut self, others_ms: Vec<u64>, voters: usize) -> Option<u64> {
        let others = voters.saturating_sub(1);
        self.is_compared |= others_ms.len() >= others.min(voters / 2 + 1);
        let own = (self.wall + self.read_at.elapsed()).duration_since(UNIX_EPOCH);
        let own_ms = own.map_or(0, |elapsed| elapsed.as_millis() as u64);
        let found_ms = ahead_of_majority_ms(own_ms, others_ms, voters);
        let is_new = found_ms > 0 && clock_ahead_ms() == 0;
        is_new.then(|| {
            AHEAD_MS.with(|ahead_ms| ahead_ms.store(found_ms, Ordering::Relaxed));
            found_ms
        })
    }
}

fn ahead_of_majority_ms(own_ms: u64, mut others_ms: Vec<u64>, voters: usize) -> u64 {
    others_ms.sort_unstable();
    // A quorum of the voters' clocks is at or before this time.
    let Some(majority_ms) = others_ms.get(voters / 2) else { return 0 };
    let ahead_ms = own_ms.saturating_sub(*majority_ms);
    if ahead_ms > AHEAD_MAX_MS { ahead_ms } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The peers may be down at startup, so a comparison with too few of them must not be final.
    #[test]
    fn clock_is_compared_once_enough_peers_respond() {
        let is_compared = |responses, voters| {
            let mut clock = StartClock::read();
            clock.compare(vec![u64::MAX; responses], voters);
            clock.is_compared
        };
        assert!(is_compared(0, 1) && is_compared(1, 2) && is_compared(2, 3) && is_compared(3, 5));
        assert!(!is_compared(0, 2) && !is_compared(1, 3) && !is_compared(2, 5));
    }

    #[test]
    fn clock_is_skewed_only_if_ahead_of_a_quorum() {
        let now = 1_000_000_000;
        let later = 2_000_000_000;
        assert_eq!(ahead_of_majority_ms(later, vec![now, now + 5], 3), later - now - 5);
        assert_eq!(ahead_of_majority_ms(later, vec![now], 3), 0);
        assert_eq!(ahead_of_majority_ms(later, vec![now, later], 3), 0);
        assert_eq!(ahead_of_majority_ms(now, vec![later, later], 3), 0);
        assert_eq!(ahead_of_majority_ms(now + 50_000, vec![now, now], 3), 0);
        assert_eq!(ahead_of_majority_ms(later, Vec::new(), 1), 0);
    }
}

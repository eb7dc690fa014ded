//! Throttles the guessing of secret keys.
//!
//! After several failures from one IP address, each attempt from there is delayed before its
//! signature is verified. Attempts are never locked out, because an attacker who shares an address
//! with legitimate clients could then lock them out too.

use std::net::IpAddr;
use std::num::NonZeroUsize;
use std::time::Duration;

use lru::LruCache;
use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;

/// The number of failures from which the attempts of an address are delayed.
const FAILURES_MAX: u32 = 10;
/// The time after its last failure at which the failures of an address are forgotten.
const FAILURE_TTL: Duration = Duration::from_secs(60);
/// The delay of each attempt, which limits a connection to four guesses per second.
const DELAY: Duration = Duration::from_millis(250);
/// The maximum number of addresses whose failures are remembered.
const ADDRESSES_MAX: NonZeroUsize = NonZeroUsize::new(10_000).expect("the limit is not zero");

/// The number of failed authentications, and the time of the last one, by source address.
pub(crate) struct FailedAuthentications(Mutex<LruCache<IpAddr, (u32, Instant)>>);

impl Default for FailedAuthentications {
    fn default() -> Self {
        let mut failures = LruCache::unbounded();
        failures.resize(ADDRESSES_MAX);
        Self(Mutex::new(failures))
    }
}

impl FailedAuthentications {
    pub(crate) fn record(&self, from: IpAddr) {
        let mut failures = self.0.lock();
        let count = recent(failures.peek(&from)).saturating_add(1);
        failures.put(from, (count, Instant::now()));
    }

    /// Returns the delay for an attempt from this address, if it has failed too often.
    pub(crate) fn delay(&self, from: IpAddr) -> Option<Duration> {
        (recent(self.0.lock().peek(&from)) >= FAILURES_MAX).then_some(DELAY)
    }
}

fn recent(failures: Option<&(u32, Instant)>) -> u32 {
    failures.filter(|(_, last)| last.elapsed() < FAILURE_TTL).map_or(0, |(count, _)| *count)
}

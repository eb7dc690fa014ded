//! Throttles the guessing of secret keys.
//!
//! After several failures for one user from one IP address, further attempts of that pair pass a
//! [`Gate`] of their connection before their signature is verified. Attempts are never locked out,
//! because an attacker who shares an address with legitimate clients could then lock them out too.

use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lru::LruCache;
use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_transport::UserId;

use crate::error::RequestError;

/// The number of failures from which attempts are delayed.
const FAILURES_MAX: u32 = 10;
/// The time after the last failure at which the failures are forgotten.
const FAILURE_TTL: Duration = Duration::from_secs(60);
/// The delay of each attempt, which limits a connection to four guesses per second.
const DELAY: Duration = Duration::from_millis(250);
/// The maximum time for which an attempt waits for the earlier attempts on its connection.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of entries in each table.
const ENTRIES_MAX: usize = 10_000;

/// The recent authentication failures of a node.
pub(crate) struct FailedAuthentications {
    /// The number of failures, and the time of the last one.
    counts: Mutex<LruCache<(IpAddr, UserId), (u32, Instant)>>,
    gates: Mutex<LruCache<(SocketAddr, UserId), Arc<Gate>>>,
}

impl Default for FailedAuthentications {
    fn default() -> Self {
        Self { counts: Mutex::new(LruCache::unbounded()), gates: Mutex::new(LruCache::unbounded()) }
    }
}

impl FailedAuthentications {
    /// Counts a wrong signature for `user` from `address`.
    pub(crate) fn record(&self, address: SocketAddr, user: UserId) {
        let mut counts = self.counts.lock();
        let count = recent(counts.peek(&(address.ip(), user))).saturating_add(1);
        counts.put((address.ip(), user), (count, Instant::now()));
        trim(&mut counts);
    }

    /// Returns the gate for an attempt on the connection from `address`, if it must pass one.
    pub(crate) fn gate(&self, address: SocketAddr, user: UserId) -> Option<Arc<Gate>> {
        if recent(self.counts.lock().peek(&(address.ip(), user))) < FAILURES_MAX {
            return None;
        }
        let mut gates = self.gates.lock();
        let gate = gates.get_or_insert((address, user), Arc::default).clone();
        trim(&mut gates);
        Some(gate)
    }
}

fn recent(failures: Option<&(u32, Instant)>) -> u32 {
    failures.filter(|(_, last)| last.elapsed() < FAILURE_TTL).map_or(0, |(count, _)| *count)
}

fn trim<K: Eq + Hash, V>(table: &mut LruCache<K, V>) {
    if table.len() > ENTRIES_MAX {
        table.pop_lru();
    }
}

/// Delays the attempts of one connection and user, one at a time, unless the last one succeeded.
#[derive(Default)]
pub(crate) struct Gate {
    turn: tokio::sync::Mutex<()>,
    is_open: AtomicBool,
}

impl Gate {
    /// Runs `verify` when it is the attempt's turn.
    ///
    /// # Errors
    /// Returns the error of `verify`, or [`RequestError::Unavailable`] if the attempt has waited
    /// too long.
    pub(crate) async fn pass<T>(
        &self,
        verify: impl Future<Output = Result<T, RequestError>>,
    ) -> Result<T, RequestError> {
        let Ok(_turn) = tokio::time::timeout(QUEUE_TIMEOUT, self.turn.lock()).await else {
            let text = "too many authentications from this address have failed; retry with backoff";
            return Err(RequestError::Unavailable(text.to_owned()));
        };
        if !self.is_open.swap(false, Ordering::Relaxed) {
            tokio::time::sleep(DELAY).await;
        }
        let verified = verify.await;
        self.is_open.store(verified.is_ok(), Ordering::Relaxed);
        verified
    }
}

//! Tracks whether remoting producers have received the responses to their sends.
//!
//! The node that receives a send gives each of its messages a *send ID*, and remembers the sends
//! whose response may not have reached the producer. When a message ID arrives again, the leader
//! asks that node whether the producer had a reason to retry (`produce::retries`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lru::LruCache;
use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use serde::{Deserialize, Serialize};

/// The latency from which a response counts as late. Clients time out after 3 s by default, and a
/// healthy node responds in less than this time even during an election.
pub(crate) const LATE: Duration = Duration::from_millis(2_500);
/// The time after a response within which a closed connection suggests that the response was lost.
/// It covers the default timeout, after which a Java client closes the connection.
pub(crate) const CLOSE_WINDOW: Duration = Duration::from_millis(3_500);
/// The maximum number of entries in each table. A send whose entry was evicted counts as delivered,
/// so its retry is stored again.
const ENTRIES_MAX: usize = 65_536;

/// One attempt of a producer to send a message.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SendAttempt {
    pub(crate) send_id: u64,
    /// The node that received the attempt.
    pub(crate) node_id: u64,
    /// The `ip:port` of the producer's connection.
    pub(crate) address: String,
    /// The start of the attempt by the producer's clock, as Unix time in milliseconds, or 0.
    pub(crate) born_ms: u64,
    /// The time at which the leader handled the attempt, as Unix time in milliseconds.
    pub(crate) handled_ms: u64,
}

/// The state of the response to a send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ResponseState {
    /// The response was sent in time or is not due yet, so the producer has no reason to retry.
    Delivered,
    /// The response was late, or its connection or node failed at about that time.
    Uncertain,
    /// The producer got an error or no response.
    Missed,
}

/// A request whose messages have consecutive send IDs.
struct Request {
    count: u64,
    started: Instant,
    /// The time that had passed since the producer's call when the request was started.
    delay: Duration,
    /// `None` until the response is written or the request has failed.
    outcome: Option<ResponseState>,
}

impl Request {
    fn is_late(&self) -> bool {
        self.delay + self.started.elapsed() >= LATE
    }
}

/// Estimates how long the sends of one connection have waited in the network and in socket buffers.
///
/// The producer's clock may be wrong, so the estimate compares each send with the fastest recent
/// one. Older sends are ignored, because the clock may have been adjusted since.
pub struct DelayEstimator {
    created: Instant,
    last_born_ms: i64,
    /// The start of the current period, in milliseconds since `created`.
    period_start_ms: i64,
    /// The lowest difference between arrival and creation time in the previous and current period.
    offsets_ms: [i64; 2],
}

impl Default for DelayEstimator {
    fn default() -> Self {
        let created = Instant::now();
        Self { created, last_born_ms: 0, period_start_ms: 0, offsets_ms: [i64::MAX; 2] }
    }
}

impl DelayEstimator {
    const PERIOD_MS: i64 = 30_000;

    /// Returns the delay of a send that the producer started at `born_ms` by its own clock.
    pub fn delay(&mut self, born_ms: i64) -> Duration {
        self.delay_at(self.created.elapsed().as_millis() as i64, born_ms)
    }

    fn delay_at(&mut self, now_ms: i64, born_ms: i64) -> Duration {
        // A time that is missing or does not advance reveals nothing.
        if born_ms <= 0 || std::mem::replace(&mut self.last_born_ms, born_ms) == born_ms {
            return Duration::ZERO;
        }
        let offset_ms = now_ms - born_ms;
        if now_ms - self.period_start_ms >= Self::PERIOD_MS {
            (self.period_start_ms, self.offsets_ms) = (now_ms, [self.offsets_ms[1], offset_ms]);
        }
        self.offsets_ms[1] = self.offsets_ms[1].min(offset_ms);
        Duration::from_millis(offset_ms.abs_diff(self.offsets_ms[0].min(self.offsets_ms[1])))
    }
}

/// The sends of this node's remoting clients.
pub struct SendTracker {
    /// The first send ID of this process. It is random, so that IDs are unique across nodes and
    /// restarts.
    first_id: u64,
    next_id: AtomicU64,
    started: Instant,
    /// The requests that are in progress, have failed or were late, by their first send ID.
    requests: Mutex<BTreeMap<u64, Request>>,
    /// The time at which the connections of producers broke, by address.
    broken: Mutex<LruCache<String, Instant>>,
    /// The latest retry that this node has deduplicated as the leader, by the send ID of the stored
    /// message. A further send of that message is a retry only if this retry's response was missed.
    retries: Mutex<LruCache<u64, SendAttempt>>,
}

/// A request in progress. If it is dropped without [`Self::succeed`], its response counts as
/// missed.
pub struct TrackedSend {
    tracker: Arc<SendTracker>,
    first_id: u64,
    has_succeeded: bool,
}

impl TrackedSend {
    /// Returns the send ID of the request's message with the given index.
    pub fn send_id(&self, index: usize) -> u64 {
        self.first_id + index as u64
    }

    /// Records that a successful response was written to an open connection.
    pub fn succeed(mut self) {
        self.has_succeeded = true;
    }
}

impl Drop for TrackedSend {
    fn drop(&mut self) {
        let mut requests = self.tracker.requests.lock();
        let Some(request) = requests.remove(&self.first_id) else { return };
        let outcome = match (self.has_succeeded, !request.is_late()) {
            (true, true) => return,
            (true, false) => ResponseState::Uncertain,
            (false, _) => ResponseState::Missed,
        };
        requests.insert(self.first_id, Request { outcome: Some(outcome), ..request });
    }
}

impl Default for SendTracker {
    fn default() -> Self {
        // The ID 0 means "none", and the upper half of the range leaves room to count.
        let first_id = (rand::random::<u64>() >> 1) + 1;
        Self {
            first_id,
            next_id: AtomicU64::new(first_id),
            started: Instant::now(),
            requests: Mutex::default(),
            broken: Mutex::new(LruCache::unbounded()),
            retries: Mutex::new(LruCache::unbounded()),
        }
    }
}

impl SendTracker {
    /// Starts tracking a request with `count` messages, which the producer made `delay` ago.
    pub fn begin(self: &Arc<Self>, count: usize, delay: Duration) -> TrackedSend {
        let count = count.max(1) as u64;
        let first_id = self.next_id.fetch_add(count, Ordering::Relaxed);
        let mut requests = self.requests.lock();
        requests.insert(first_id, Request { count, started: Instant::now(), delay, outcome: None });
        if requests.len() > ENTRIES_MAX {
            requests.pop_first();
        }
        TrackedSend { tracker: self.clone(), first_id, has_succeeded: false }
    }

    /// Records a new connection from `address`, which an earlier connection may have used.
    pub fn connection_opened(&self, address: &str) {
        self.broken.lock().pop(address);
    }

    /// Records that the connection from `address` has ended although its producer was still active.
    pub fn connection_broke(&self, address: &str) {
        let mut broken = self.broken.lock();
        broken.put(address.to_owned(), Instant::now());
        if broken.len() > ENTRIES_MAX {
            broken.pop_lru();
        }
    }

    /// Returns the state of the response to an attempt that the leader handled `age` ago.
    pub(crate) fn response_state(&self, attempt: &SendAttempt, age: Duration) -> ResponseState {
        let id = attempt.send_id;
        if !(self.first_id..self.next_id.load(Ordering::Relaxed)).contains(&id) {
            // Another process assigned the ID. Only a restart since then explains a lost response.
            let has_restarted = self.started.elapsed() < age;
            return if has_restarted { ResponseState::Uncertain } else { ResponseState::Delivered };
        }
        let broken_for = self.broken.lock().peek(&attempt.address).map(Instant::elapsed);
        let requests = self.requests.lock();
        let request = requests.range(..=id).next_back();
        let request = request.filter(|(first_id, request)| id - **first_id < request.count);
        match (request.map(|(_, request)| request), broken_for) {
            (Some(Request { outcome: Some(outcome), .. }), _) => *outcome,
            (Some(_), Some(_)) => ResponseState::Missed,
            (Some(request), None) if request.is_late() => ResponseState::Uncertain,
            (None, Some(broken_for)) if age < broken_for + CLOSE_WINDOW => ResponseState::Uncertain,
            _ => ResponseState::Delivered,
        }
    }

    /// Returns the latest retry of the stored message with this send ID.
    pub(crate) fn latest_retry(&self, stored_send_id: u64) -> Option<SendAttempt> {
        self.retries.lock().peek(&stored_send_id).cloned()
    }

    /// Records `retry` as the successor of the attempt with the ID `previous_send_id`. Returns
    /// `false` if that attempt already has a successor.
    pub(crate) fn record_retry(
        &self,
        stored_send_id: u64,
        previous_send_id: u64,
        retry: SendAttempt,
    ) -> bool {
        let mut retries = self.retries.lock();
        if retries.peek(&stored_send_id).is_some_and(|latest| latest.send_id != previous_send_id) {
            return false;
        }
        retries.put(stored_send_id, retry);
        if retries.len() > ENTRIES_MAX {
            retries.pop_lru();
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_is_independent_of_the_producers_clock_offset() {
        let mut estimator = DelayEstimator::default();
        let mut delay_ms = |now_ms, born_ms| estimator.delay_at(now_ms, born_ms).as_millis();
        assert_eq!([delay_ms(0, 900_000), delay_ms(1_000, 901_000)], [0, 0]);
        assert_eq!([delay_ms(5_000, 902_000), delay_ms(6_000, 906_000)], [3_000, 0]);
        // The producer's clock is set back by ten minutes.
        let delays = [40_000, 80_000].map(|now_ms| delay_ms(now_ms, 300_000 + now_ms));
        assert_eq!(delays, [600_000, 0]);
    }

    #[test]
    fn response_is_missed_only_after_a_failure() {
        let tracker = Arc::new(SendTracker::default());
        let state = |send_id, age_s| {
            let address = "a:1".to_owned();
            let attempt = SendAttempt { send_id, node_id: 1, address, born_ms: 0, handled_ms: 0 };
            tracker.response_state(&attempt, Duration::from_secs(age_s))
        };
        let [failing, succeeding, pending] =
            [2, 1, 1].map(|count| tracker.begin(count, Duration::ZERO));
        let failed = failing.send_id(1);
        let succeeded = succeeding.send_id(0);
        drop(failing);
        succeeding.succeed();
        assert_eq!(state(failed, 0), ResponseState::Missed);
        assert_eq!(state(succeeded, 0), ResponseState::Delivered);
        assert_eq!(state(pending.send_id(0), 0), ResponseState::Delivered);
        assert_eq!(state(tracker.begin(1, LATE).send_id(0), 0), ResponseState::Uncertain);

        tracker.connection_broke("a:1");
        assert_eq!(state(pending.send_id(0), 0), ResponseState::Missed);
        assert_eq!(state(succeeded, 1), ResponseState::Uncertain);
        assert_eq!(state(succeeded, 3600), ResponseState::Delivered, "it broke much later");
        assert_eq!(state(0, 3600), ResponseState::Uncertain, "the node has restarted since");
    }
}

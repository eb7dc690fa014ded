//! Decides when a transaction check is sent, and when it counts towards the transaction's limit.
//!
//! A producer handles its checks in order, usually on one thread, and gRPC clients send no response
//! if the outcome is unknown. A check therefore counts when the producer has responded to it or to a
//! later one, or when it has been the producer's oldest check for long enough.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raftmq_env::sync::Mutex;
use raftmq_proto::ids::TopicId;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The maximum number of outstanding checks per remoting producer and topic.
pub(crate) const OUTSTANDING_MAX: usize = 32;
/// That number for a gRPC producer, whose undecided transactions stay outstanding until they time out.
/// They must not keep it from getting the checks that it could resolve.
pub(crate) const SILENT_OUTSTANDING_MAX: usize = 1024;
/// The total size of the outstanding half messages from which a producer gets no further check.
const OUTSTANDING_BYTES_MAX: usize = 64 << 20;
/// The time that a silent producer gets for each check, unless the check interval is shorter.
const TIME_PER_CHECK: Duration = Duration::from_secs(1);

/// The queue of each transaction whose check is due or outstanding, by topic and transaction ID.
#[derive(Default)]
pub(crate) struct QueuedChecks(pub(crate) Mutex<BTreeMap<(TopicId, Bytes), Arc<SharedQueue>>>);

impl QueuedChecks {
    pub(crate) fn remove(&self, topic_id: TopicId, id: &Bytes) {
        self.0.lock().remove(&(topic_id, id.clone()));
    }

    /// See [`CheckQueue::record_response`].
    pub(super) fn record_response(&self, topic_id: TopicId, id: &Bytes, is_check_response: bool) {
        let Some(shared) = self.0.lock().get(&(topic_id, id.clone())).cloned() else { return };
        shared.queue.lock().record_response(id, is_check_response, Instant::now());
        shared.changed.notify_one();
    }
}

#[derive(Default)]
pub(crate) struct SharedQueue {
    pub(crate) queue: Mutex<CheckQueue>,
    pub(crate) changed: Notify,
}

/// A check that has been sent to a producer.
pub(crate) struct SentCheck {
    pub(crate) transaction_id: Bytes,
    pub(crate) sent_at: Instant,
    /// The size of the half message.
    pub(crate) bytes: usize,
}

struct Producer {
    /// The outstanding checks, oldest first. There is at least one.
    checks: VecDeque<SentCheck>,
    /// The time at which the producer has finished its previous check.
    free_since: Instant,
}

impl Producer {
    fn is_busy(&self, count_max: usize) -> bool {
        self.checks.len() >= count_max
            || self.checks.iter().map(|check| check.bytes).sum::<usize>() >= OUTSTANDING_BYTES_MAX
    }

    fn timeout_at(&self, interval: Duration) -> Instant {
        (self.checks[0].sent_at + interval).max(self.free_since + TIME_PER_CHECK.min(interval))
    }
}

/// The checks for one set of producers.
#[derive(Default)]
pub(crate) struct CheckQueue {
    /// The IDs of the due transactions, by their number of checks and then by arrival.
    due: BTreeMap<(u32, u64), Bytes>,
    last_sequence: u64,
    /// The check that is being sent. A response may arrive before its recipient is known.
    sending: Option<Bytes>,
    producers: BTreeMap<String, Producer>,
    finished: Vec<SentCheck>,
}

impl CheckQueue {
    /// Adds the check of a transaction that has had `checks` of them.
    pub(crate) fn push(&mut self, transaction_id: Bytes, checks: u32) {
        self.last_sequence += 1;
        self.due.insert((checks, self.last_sequence), transaction_id);
    }

    /// Removes the check to send next.
    pub(crate) fn pop(&mut self) -> Option<Bytes> {
        self.sending = self.due.pop_first().map(|(_, transaction_id)| transaction_id);
        self.sending.clone()
    }

    pub(crate) fn due_count(&self) -> usize {
        self.due.len()
    }

    pub(crate) fn has_outstanding(&self) -> bool {
        !self.producers.is_empty() || !self.finished.is_empty()
    }

    /// Removes the checks that have not been sent, and returns the IDs of their transactions.
    pub(crate) fn take_all(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.due).into_values().chain(self.sending.take()).collect()
    }

    /// Returns the client IDs of the producers that may get no further check.
    pub(crate) fn busy_producers(&self, count_max: usize) -> BTreeSet<String> {
        let busy = self.producers.iter().filter(|(_, producer)| producer.is_busy(count_max));
        busy.map(|(client_id, _)| client_id.clone()).collect()
    }

    /// Records the recipient of the check that [`Self::pop`] has last returned.
    pub(crate) fn record_sent(&mut self, client_id: String, check: SentCheck) {
        if self.sending.take().is_none() {
            return self.finished.push(check);
        }
        let new = Producer { checks: VecDeque::new(), free_since: check.sent_at };
        self.producers.entry(client_id).or_insert(new).checks.push_back(check);
    }

    /// Records a request to end a transaction. If it is the response to the check, the producer has
    /// also handled its earlier checks.
    fn record_response(&mut self, id: &Bytes, is_check_response: bool, now: Instant) {
        self.sending.take_if(|sending| sending == id);
        self.producers.retain(|_, producer| {
            if let Some(position) =
                producer.checks.iter().position(|check| check.transaction_id == id)
            {
                let first = if is_check_response { 0 } else { position };
                self.finished.extend(producer.checks.drain(first..=position));
                producer.free_since = now;
            }
            !producer.checks.is_empty()
        });
    }

    /// Removes and returns the checks that their producers have had the time to answer.
    pub(crate) fn take_finished(&mut self, interval: Duration, now: Instant) -> Vec<SentCheck> {
        self.producers.retain(|_, producer| {
            while !producer.checks.is_empty() && producer.timeout_at(interval) <= now {
                let started_at = producer.free_since.max(producer.checks[0].sent_at);
                producer.free_since = started_at + TIME_PER_CHECK.min(interval);
                self.finished.extend(producer.checks.pop_front());
            }
            !producer.checks.is_empty()
        });
        std::mem::take(&mut self.finished)
    }

    /// Returns the time at which the next outstanding check counts without a response.
    pub(crate) fn next_timeout(&self, interval: Duration) -> Option<Instant> {
        self.producers.values().map(|producer| producer.timeout_at(interval)).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_secs(5);

    fn busy_queue(sent_at: Instant) -> CheckQueue {
        let mut queue = CheckQueue::default();
        (0..100).for_each(|number| queue.push(number.to_string().into(), 1));
        while queue.busy_producers(OUTSTANDING_MAX).is_empty() {
            let transaction_id = queue.pop().unwrap();
            queue.record_sent("p".to_owned(), SentCheck { transaction_id, sent_at, bytes: 1 });
        }
        queue
    }

    #[test]
    fn silent_producer_gets_time_for_each_check() {
        let start = Instant::now();
        let mut queue = busy_queue(start);
        let counts = [4, 5, 6, 100].map(|seconds| {
            queue.take_finished(INTERVAL, start + Duration::from_secs(seconds)).len()
        });
        assert_eq!(counts, [0, 5, 1, OUTSTANDING_MAX - 6]);
    }

    #[test]
    fn only_a_check_response_finishes_earlier_checks() {
        let now = Instant::now();
        let mut queue = busy_queue(now);
        queue.record_response(&"9".into(), false, now);
        assert_eq!(queue.take_finished(INTERVAL, now).len(), 1);
        queue.record_response(&"2".into(), true, now + 2 * INTERVAL);
        assert_eq!(queue.take_finished(INTERVAL, now + 2 * INTERVAL).len(), 3);
    }

    #[test]
    fn first_checks_precede_repeated_ones() {
        let mut queue = busy_queue(Instant::now());
        queue.push("new".into(), 0);
        assert_eq!(queue.pop().unwrap(), "new");
    }
}

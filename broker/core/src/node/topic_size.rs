//! Measures the unconsumed bytes of a topic, and enforces its limit on them.
//!
//! A measurement reads the index of each queue, so the leader reuses it briefly and adds the sends
//! that it has admitted since. Topics without a limit cost nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_proto::ids::TopicId;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use raftmq_state::Topic;
use raftmq_state::liveness::{Liveness, Meter};
use tokio::time::Instant;

use super::Node;
use super::storage::READS_MAX;
use crate::error::{HandleError, Limit, RequestError};

/// The time for which a measurement admits sends. It may miss an offset reset or a redrive.
const ADMISSION_TTL: Duration = Duration::from_secs(1);
/// The time for which a measurement rejects sends. It may miss the progress of consumers.
const REJECTION_TTL: Duration = Duration::from_millis(100);

/// The [`Meter::reads_max`] of a first measurement, which may be too high. Sends wait for it.
const QUICK_READS_MAX: usize = 1000;

/// The usage of the topics with a limit that have received sends.
#[derive(Default)]
struct Usages(Mutex<BTreeMap<TopicId, Arc<Usage>>>);

#[derive(Default)]
struct Usage {
    /// Sends share one measurement, and keep their order while they wait for it.
    measurement: tokio::sync::Mutex<Option<Measurement>>,
    /// The size of the admitted sends that have not completed.
    inflight_bytes: AtomicU64,
    /// The size of the last send if it was rejected, and otherwise 0.
    rejected_bytes: AtomicU64,
}

#[derive(Clone, Copy)]
struct Measurement {
    term: u64,
    taken_at: Instant,
    /// The measured bytes, plus the bytes that were admitted since.
    bytes: u64,
}

/// Counts a send against its topic's limit. Drop it when the send has completed.
pub(crate) struct SizePermit {
    usage: Arc<Usage>,
    bytes: u64,
}

impl Drop for SizePermit {
    fn drop(&mut self) {
        self.usage.inflight_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Returns whether a send fits. An empty topic accepts any send, or its retries could never succeed.
fn fits(used_bytes: u64, send_bytes: u64, max: u64) -> bool {
    used_bytes == 0 || used_bytes + send_bytes <= max
}

impl Node {
    /// Returns the size of the messages that count as lag, plus the delayed and half messages. In a
    /// compacted topic, all messages count. Blocks on the state store.
    pub fn unconsumed_bytes(&self, topic_id: TopicId) -> u64 {
        self.measure_unconsumed(topic_id, READS_MAX)
    }

    fn measure_unconsumed(&self, topic_id: TopicId, reads_max: usize) -> u64 {
        let pending_bytes =
            self.state.read().topics.get(&topic_id).map(|topic| topic.pending_bytes);
        let Some(pending_bytes) = pending_bytes else { return 0 };
        let meter = Meter { state: &self.state, store: self.raft.store(), reads_max };
        let queues = self.stored_queues(topic_id).into_iter();
        let sizes = queues.map(|ids| meter.measure(ids, &Liveness::UNCONSUMED).size.bytes);
        pending_bytes + sizes.sum::<u64>()
    }

    /// Returns whether `topic`, which has `unconsumed_bytes`, would reject any send or the last one again.
    pub fn is_topic_full(&self, topic: &wire::TopicRecord, unconsumed_bytes: u64) -> bool {
        let max = topic.settings().unconsumed_bytes_max();
        let usage = self.extension::<Usages>().0.lock().get(&topic.id()).cloned();
        let send_bytes = usage.map_or(0, |usage| usage.rejected_bytes.load(Ordering::Relaxed));
        max > 0 && !fits(unconsumed_bytes, send_bytes.max(1), max)
    }

    /// Returns the bytes per second that were sent to a topic and received from it, in that order, as
    /// averages over the last minute. Only the leader counts them.
    pub fn byte_rates(&self, topic_id: TopicId) -> [u64; 2] {
        let consumers: Vec<_> = self.state.read().consumer_states.ids_for_topic(topic_id).collect();
        let received =
            consumers.iter().map(|ids| self.throughput.consumed(ids.group, Some(topic_id)).bytes);
        [self.throughput.sent_bytes(topic_id), received.sum()]
            .map(|bytes| (bytes / 60.0).ceil() as u64)
    }

    /// Returns the first of the [`Self::byte_rates`] for each topic with recent sends.
    pub fn sent_byte_rates(&self) -> BTreeMap<TopicId, u64> {
        let rate = |id| (id, (self.throughput.sent_bytes(id) / 60.0).ceil() as u64);
        self.throughput.active_topics().into_iter().map(rate).collect()
    }

    /// Admits a send of `bytes` to `topic`, which must have a limit.
    ///
    /// # Errors
    /// Fails with [`Limit::TopicSize`] if the send does not fit, or if this node is not the leader.
    pub(crate) async fn acquire_size_permit(
        &self,
        topic: &wire::TopicRecord,
        bytes: u64,
    ) -> Result<SizePermit, HandleError> {
        let max = topic.settings().unconsumed_bytes_max();
        let usage = self.usage(topic.id());
        let mut last = usage.measurement.lock().await;
        let term = self.leading_term().ok_or(ProposeError::NotLeader)?;
        let was_rejected = usage.rejected_bytes.load(Ordering::Relaxed) > 0;
        let is_reusable = |last: &Measurement| {
            let age = last.taken_at.elapsed();
            if fits(last.bytes, bytes, max) {
                age < ADMISSION_TTL
            } else {
                // The first rejection needs a new measurement, because consumers may have kept up.
                was_rejected && age < REJECTION_TTL
            }
        };
        let measurement = match last.filter(|last| last.term == term && is_reusable(last)) {
            Some(measurement) => measurement,
            None => {
                // A send that completes during the measurement counts twice instead of being missed.
                let inflight_bytes = usage.inflight_bytes.load(Ordering::Relaxed);
                let measured =
                    self.measure(topic.id(), max.saturating_sub(inflight_bytes + bytes)).await?;
                Measurement { term, taken_at: Instant::now(), bytes: inflight_bytes + measured }
            }
        };
        let measurement = last.insert(measurement);
        if !fits(measurement.bytes, bytes, max) {
            usage.rejected_bytes.store(bytes, Ordering::Relaxed);
            let limit =
                Limit::TopicSize { topic: topic.name.clone(), bytes: measurement.bytes, max };
            return Err(RequestError::over_limit(limit).into());
        }
        measurement.bytes += bytes;
        usage.rejected_bytes.store(0, Ordering::Relaxed);
        usage.inflight_bytes.fetch_add(bytes, Ordering::Relaxed);
        drop(last);
        Ok(SizePermit { usage, bytes })
    }

    /// Returns the unconsumed bytes of a topic, or an upper bound that is at most `tolerated_bytes`.
    async fn measure(&self, topic_id: TopicId, tolerated_bytes: u64) -> Result<u64, ProposeError> {
        let stored_bytes = self.state.read().topics.get(&topic_id).map_or(0, Topic::stored_bytes);
        if stored_bytes <= tolerated_bytes {
            return Ok(stored_bytes);
        }
        let measure = move |node: &Node| match node.measure_unconsumed(topic_id, QUICK_READS_MAX) {
            bytes if bytes <= tolerated_bytes => bytes,
            _ => node.unconsumed_bytes(topic_id),
        };
        self.spawn_blocking(measure).await.ok_or(ProposeError::NotLeader)
    }

    fn usage(&self, topic_id: TopicId) -> Arc<Usage> {
        let usages = self.extension::<Usages>();
        if let Some(usage) = usages.0.lock().get(&topic_id) {
            return usage.clone();
        }
        let topic_count = self.state.read().topics.len();
        let mut usages = usages.0.lock();
        if usages.len() > 2 * topic_count {
            // Most entries belong to deleted topics. Those without a send in flight are only a cache.
            usages.retain(|_, usage| Arc::strong_count(usage) > 1);
        }
        usages.entry(topic_id).or_default().clone()
    }
}

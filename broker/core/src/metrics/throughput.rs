//! Throughput statistics: the messages that this node stores and delivers while it is the leader.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::ids::{GroupId, GroupTopic, TopicId};
use serde::{Deserialize, Serialize};

use super::latency::{LatencyCounts, LatencyHistogram};

/// The periods over which rates are averaged.
const PERIODS: [Duration; 3] =
    [Duration::from_secs(10), Duration::from_secs(60), Duration::from_secs(600)];
/// The number of samples that covers ten minutes at one sample every 10 s.
const SAMPLES_MAX: usize = 61;
const MINUTE: Duration = Duration::from_secs(60);

/// An estimate of the messages and bytes delivered to a consumer group in the last minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ConsumedVolume {
    /// The number of messages. It is interpolated, so it may be fractional.
    pub messages: f64,
    /// The total size of these messages.
    pub bytes: f64,
}

/// A sliding window counter: the messages of the current period of `SECONDS`, which started at
/// `begin`, and of the previous period.
#[derive(Debug)]
pub(crate) struct SlidingWindow<const SECONDS: u64> {
    begin: Instant,
    current: ConsumedVolume,
    previous: ConsumedVolume,
}

type MinuteWindow = SlidingWindow<60>;

impl<const SECONDS: u64> SlidingWindow<SECONDS> {
    const PERIOD: Duration = Duration::from_secs(SECONDS);

    pub(crate) fn new() -> Self {
        Self {
            begin: Instant::now(),
            current: ConsumedVolume::default(),
            previous: ConsumedVolume::default(),
        }
    }

    fn rotate(&mut self, now: Instant) {
        let elapsed = now.saturating_duration_since(self.begin);
        if elapsed >= Self::PERIOD {
            let current = std::mem::take(&mut self.current);
            self.previous =
                if elapsed < 2 * Self::PERIOD { current } else { ConsumedVolume::default() };
            self.begin += Self::PERIOD * (elapsed.as_secs() / SECONDS) as u32;
        }
    }

    /// Adds `count` messages with a total size of `bytes`.
    pub(crate) fn add(&mut self, now: Instant, count: u64, bytes: u64) {
        self.rotate(now);
        self.current.messages += count as f64;
        self.current.bytes += bytes as f64;
    }

    /// Returns an estimate of the volume in the period that ends at `now`.
    pub(crate) fn estimate(&mut self, now: Instant) -> ConsumedVolume {
        self.rotate(now);
        let elapsed = now.saturating_duration_since(self.begin);
        let previous_weight = 1.0 - elapsed.as_secs_f64() / Self::PERIOD.as_secs_f64();
        let blend = |current, previous| current + previous * previous_weight;
        ConsumedVolume {
            messages: blend(self.current.messages, self.previous.messages),
            bytes: blend(self.current.bytes, self.previous.bytes),
        }
    }
}

/// Message counters and their periodic samples.
#[derive(Debug, Default)]
pub struct Throughput {
    /// The recent deliveries of each consumer group from each topic.
    consumed: Mutex<BTreeMap<GroupTopic, MinuteWindow>>,
    /// The recent sends to each topic.
    sent: Mutex<BTreeMap<TopicId, MinuteWindow>>,
    stored: AtomicU64,
    delivered: AtomicU64,
    send_latencies: LatencyHistogram,
    /// The samples, oldest first.
    samples: Mutex<VecDeque<Sample>>,
}

/// A snapshot of the counters.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    stored: u64,
    delivered: u64,
    send_latencies: LatencyCounts,
}

impl Sample {
    /// Returns the newest sample that is at least `period` older than `self`, or else the oldest
    /// sample.
    fn baseline(&self, samples: &VecDeque<Self>, period: Duration) -> Option<Self> {
        let old_enough = samples.iter().rfind(|sample| self.at - sample.at >= period);
        old_enough.or(samples.front()).copied()
    }
}

impl Throughput {
    /// Records a send of `count` messages that took `latency` to store.
    pub(crate) fn record_send(&self, count: u64, latency: Duration) {
        self.stored.fetch_add(count, Ordering::Relaxed);
        self.send_latencies.record(latency);
    }

    /// Adds the size of a send to the byte rate of its topic.
    pub(crate) fn record_sent_bytes(&self, topic_id: TopicId, bytes: u64, sent_at: Instant) {
        let mut sent = self.sent.lock();
        let window = sent.entry(topic_id).or_insert_with(MinuteWindow::new);
        window.add(sent_at, 0, bytes);
    }

    /// Returns an estimate of the bytes that were sent to a topic in the last minute.
    pub(crate) fn sent_bytes(&self, topic_id: TopicId) -> f64 {
        self.sent
            .lock()
            .get_mut(&topic_id)
            .map_or(0.0, |window| window.estimate(Instant::now()).bytes)
    }

    /// Returns the topics to which messages were sent recently.
    pub(crate) fn active_topics(&self) -> Vec<TopicId> {
        self.sent.lock().keys().copied().collect()
    }

    /// Records a delivery.
    pub(crate) fn record_delivery(&self, ids: GroupTopic, count: u64, bytes: u64) {
        self.delivered.fetch_add(count, Ordering::Relaxed);
        let mut consumed = self.consumed.lock();
        let window = consumed.entry(ids).or_insert_with(MinuteWindow::new);
        window.add(Instant::now(), count, bytes);
    }

    /// Returns a group's deliveries in the last minute from one topic, or from all topics if
    /// `topic_id` is `None`.
    pub fn consumed(&self, group_id: GroupId, topic_id: Option<TopicId>) -> ConsumedVolume {
        let range = match topic_id.map(|topic_id| GroupTopic::new(group_id, topic_id)) {
            Some(ids) => ids..=ids,
            None => GroupTopic::all_in_group(group_id),
        };
        let mut sum = ConsumedVolume::default();
        let mut consumed = self.consumed.lock();
        for (_, window) in consumed.range_mut(range) {
            let ConsumedVolume { messages, bytes } = window.estimate(Instant::now());
            sum.messages += messages;
            sum.bytes += bytes;
        }
        sum
    }

    /// Returns the number of messages delivered since the node started.
    pub fn delivered(&self) -> u64 {
        self.delivered.load(Ordering::Relaxed)
    }

    fn snapshot(&self) -> Sample {
        Sample {
            at: Instant::now(),
            stored: self.stored.load(Ordering::Relaxed),
            delivered: self.delivered(),
            send_latencies: self.send_latencies.counts(),
        }
    }

    /// Takes a sample, and evicts the windows whose current minute started at least
    /// two minutes ago. Must be called every 10 s.
    pub fn sample(&self) {
        let mut samples = self.samples.lock();
        let sample = self.snapshot();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
        self.consumed.lock().retain(|_, window| window.begin.elapsed() < 2 * MINUTE);
        self.sent.lock().retain(|_, window| window.begin.elapsed() < 2 * MINUTE);
    }

    /// Returns the `[inbound, outbound]` rates in messages per second over the last 10 s, 1 min and
    /// 10 min.
    pub fn rates(&self) -> [[f64; 3]; 2] {
        // Lock before reading the counters, so that no sample is newer than the values read.
        let samples = self.samples.lock();
        let now = self.snapshot();
        let mut inbound = [0.0; 3];
        let mut outbound = [0.0; 3];
        for (index, period) in PERIODS.into_iter().enumerate() {
            let Some(baseline) = now.baseline(&samples, period) else { break };
            let seconds = (now.at - baseline.at).as_secs_f64().max(1.0);
            inbound[index] = (now.stored - baseline.stored) as f64 / seconds;
            outbound[index] = (now.delivered - baseline.delivered) as f64 / seconds;
        }
        [inbound, outbound]
    }

    /// Returns the p50, p99 and p99.9 of the send latency over the last minute in milliseconds, or
    /// zeros if there were no sends.
    pub(crate) fn send_latency_ms(&self) -> [f64; 3] {
        let samples = self.samples.lock();
        let now = self.snapshot();
        let Some(baseline) = now.baseline(&samples, MINUTE) else { return [0.0; 3] };
        [500, 990, 999]
            .map(|per_mille| now.send_latencies.quantile_ms(&baseline.send_latencies, per_mille))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_cover_only_the_recent_window() {
        let throughput = Throughput::default();
        throughput.record_send(5, Duration::ZERO);
        throughput.sample();
        throughput.record_send(70, Duration::from_millis(3));
        throughput.record_delivery(GroupTopic::new(GroupId(1), TopicId(2)), 7, 700);
        // An interval shorter than a second is rounded up to one second.
        assert_eq!(throughput.rates(), [[70.0; 3], [7.0; 3]]);
        assert_eq!(throughput.send_latency_ms().map(f64::round), [3.0; 3]);
        assert_eq!(throughput.consumed(GroupId(1), None).messages, 7.0);
        assert_eq!(throughput.consumed(GroupId(1), Some(TopicId(2))).bytes, 700.0);
        assert_eq!(throughput.consumed(GroupId(1), Some(TopicId(3))), ConsumedVolume::default());
    }
}

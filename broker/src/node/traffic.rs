//! Throughput statistics: the messages that this node stores and delivers while it is the leader.

use std::collections::BTreeMap;
use std::collections::VecDeque;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use serde::Deserialize;
use serde::Serialize;

/// The windows over which rates are averaged.
const PERIODS: [Duration; 3] =
    [Duration::from_secs(10), Duration::from_secs(60), Duration::from_secs(600)];
/// The number of samples that covers ten minutes at one sample every 10 s.
const SAMPLES_MAX: usize = 61;
const MINUTE: Duration = Duration::from_secs(60);

/// An estimate of the messages and bytes delivered to a consumer group in the last minute.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Consumed {
    pub(crate) messages: f64,
    pub(crate) bytes: f64,
}

/// A sliding window counter: the deliveries of the current minute, which started at `begin`, and of
/// the previous minute.
#[derive(Debug)]
struct Minutes {
    begin: Instant,
    now: Consumed,
    before: Consumed,
}

impl Minutes {
    fn turn(&mut self) {
        let elapsed = self.begin.elapsed();
        if elapsed >= MINUTE {
            let now = std::mem::take(&mut self.now);
            self.before = if elapsed < 2 * MINUTE { now } else { Consumed::default() };
            self.begin += MINUTE * (elapsed.as_secs() / MINUTE.as_secs()) as u32;
        }
    }

    fn consumed(&self) -> Consumed {
        let rest = 1.0 - self.begin.elapsed().as_secs_f64() / MINUTE.as_secs_f64();
        let part = |now, before| now + before * rest.max(0.0);
        Consumed {
            messages: part(self.now.messages, self.before.messages),
            bytes: part(self.now.bytes, self.before.bytes),
        }
    }
}

/// Message counters and their periodic samples.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    /// The windows with deliveries in the last two minutes, by `(group_id, topic_id)`.
    consumed: Mutex<BTreeMap<(u32, u32), Minutes>>,
    taken: AtomicU64,
    given: AtomicU64,
    /// The number of stored send requests. `sends_us` is their total latency in microseconds.
    sends: AtomicU64,
    sends_us: AtomicU64,
    /// The samples, oldest first.
    samples: Mutex<VecDeque<Sample>>,
}

/// A snapshot of the counters.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Instant,
    taken: u64,
    given: u64,
    sends: u64,
    sends_us: u64,
}

impl Sample {
    /// Returns the newest sample that is at least `period` older than `self`, or else the oldest
    /// sample.
    fn before(&self, samples: &VecDeque<Self>, period: Duration) -> Option<Self> {
        let old_enough = samples.iter().rfind(|sample| self.at - sample.at >= period);
        old_enough.or(samples.front()).copied()
    }
}

impl Traffic {
    /// Records a send of `count` messages that took `time` to store.
    pub(crate) fn took(&self, count: u64, time: Duration) {
        self.taken.fetch_add(count, Ordering::Relaxed);
        self.sends.fetch_add(1, Ordering::Relaxed);
        self.sends_us.fetch_add(time.as_micros() as u64, Ordering::Relaxed);
    }

    /// Records a delivery. `ids` is `(group_id, topic_id)`.
    pub(crate) fn gave(&self, ids: (u32, u32), count: u64, bytes: u64) {
        self.given.fetch_add(count, Ordering::Relaxed);
        let mut consumed = self.consumed.lock();
        let minutes = consumed.entry(ids).or_insert_with(|| Minutes {
            begin: Instant::now(),
            now: Consumed::default(),
            before: Consumed::default(),
        });
        minutes.turn();
        minutes.now.messages += count as f64;
        minutes.now.bytes += bytes as f64;
    }

    /// Returns a group's deliveries in the last minute from one topic, or from all topics if
    /// `topic_id` is `None`.
    pub(crate) fn consumed(&self, group_id: u32, topic_id: Option<u32>) -> Consumed {
        let (first, last) = topic_id.map_or((0, u32::MAX), |topic_id| (topic_id, topic_id));
        let mut sum = Consumed::default();
        let mut consumed = self.consumed.lock();
        for (_, minutes) in consumed.range_mut((group_id, first)..=(group_id, last)) {
            minutes.turn();
            let Consumed { messages, bytes } = minutes.consumed();
            sum.messages += messages;
            sum.bytes += bytes;
        }
        sum
    }

    /// Returns the number of messages delivered since the node started.
    pub(crate) fn given(&self) -> u64 {
        self.given.load(Ordering::Relaxed)
    }

    fn now(&self) -> Sample {
        Sample {
            at: Instant::now(),
            taken: self.taken.load(Ordering::Relaxed),
            given: self.given(),
            sends: self.sends.load(Ordering::Relaxed),
            sends_us: self.sends_us.load(Ordering::Relaxed),
        }
    }

    /// Takes a sample and evicts idle windows. Must be called every 10 s.
    pub(crate) fn sample(&self) {
        let mut samples = self.samples.lock();
        let sample = self.now();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
        self.consumed.lock().retain(|_, minutes| minutes.begin.elapsed() < 2 * MINUTE);
    }

    /// Returns the `[inbound, outbound]` rates in messages per second over the last 10 s, 1 min and
    /// 10 min.
    pub(crate) fn rates(&self) -> [[f64; 3]; 2] {
        // Lock before reading the counters, so that no sample is newer than the values read.
        let samples = self.samples.lock();
        let now = self.now();
        let (mut come, mut gone) = ([0.0; 3], [0.0; 3]);
        for (at, period) in PERIODS.into_iter().enumerate() {
            let Some(then) = now.before(&samples, period) else { break };
            let seconds = (now.at - then.at).as_secs_f64().max(1.0);
            come[at] = (now.taken - then.taken) as f64 / seconds;
            gone[at] = (now.given - then.given) as f64 / seconds;
        }
        [come, gone]
    }

    /// Returns the average send latency over the last minute in milliseconds, or 0 if there were no
    /// sends.
    pub(crate) fn send_ms(&self) -> f64 {
        let samples = self.samples.lock();
        let now = self.now();
        let Some(then) = now.before(&samples, MINUTE) else { return 0.0 };
        let sends = (now.sends - then.sends).max(1);
        (now.sends_us - then.sends_us) as f64 / 1e3 / sends as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_those_of_the_last_seconds() {
        let traffic = Traffic::default();
        traffic.took(5, Duration::ZERO);
        traffic.sample();
        traffic.took(70, Duration::from_millis(3));
        traffic.gave((1, 2), 7, 700);
        // An interval shorter than a second is rounded up to one second.
        assert_eq!(traffic.rates(), [[70.0; 3], [7.0; 3]]);
        assert_eq!(traffic.send_ms(), 3.0);
        assert_eq!(traffic.consumed(1, None).messages, 7.0);
        assert_eq!(traffic.consumed(1, Some(2)).bytes, 700.0);
        assert_eq!(traffic.consumed(1, Some(3)), Consumed::default());
    }
}

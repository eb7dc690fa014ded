//! Sizes the pipeline from the measured commit rate and latency
//! (`DESIGN.md#pipelining`).
//!
//! Fair queuing can reorder only the commands that have not entered the log. The window therefore holds what the
//! broker group commits within a *target latency*, which is a small multiple of its commit latency without a queue.
//! Under a peak no entry has that latency, so the pipeline drains at intervals, and measures one entry alone, which is as small as its commands allow.
//! The congestion control BBR probes the round trip of a busy path in the same way.

use std::time::Duration;

use tokio::time::Instant;

/// The maximum total size of the commands in one entry.
pub(super) const ENTRY_BYTES_MAX: usize = 1 << 20;
/// The smallest window, as a cost in bytes. Below it, the fixed cost of each entry would limit the rate.
const WINDOW_BYTES_MIN: usize = 256 << 10;
/// The largest window, which allows 400 MiB/s at a round trip of 10 ms. It must fit into the log's tail cache.
const WINDOW_BYTES_MAX: usize = 4 << 20;
/// The part of the target latency that keeps all stages of a commit busy even if the disks and the network are fast.
const QUEUE_TIME: Duration = Duration::from_micros(1250);
/// The multiple of the shortest latency in the target latency. On a busy disk, an entry waits for up to two flushes
/// however small the window is, so the window could not grow with a factor of 2.
const LATENCY_FACTOR: u32 = 3;
/// The inverse of the weight of each entry in the window's moving average.
const SMOOTHING: usize = 8;
/// The cost in bytes at which a probe takes no further commands.
const PROBE_BYTES: usize = 8 << 10;
/// The shortest time between two probes.
const PROBE_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// The number of commit latencies between two probes, each of which leaves the pipeline idle for about one.
const PROBE_INTERVAL_LATENCIES: u32 = 100;

/// The limit on the total cost of the entries in flight.
pub(super) struct Window {
    bytes: usize,
    /// The shortest commit latency since the start of each of the last probes, newest first. A single probe can be
    /// slow by chance.
    latencies: [Duration; 3],
    /// The time at which the next probe is due, or `None` during a probe.
    probe_at: Option<Instant>,
}

/// The state of the pipeline when an entry was submitted.
pub(super) struct Sample {
    /// The cost of the entries that were in flight before it, in bytes.
    pub(super) cost_ahead: usize,
    /// Its own cost in bytes.
    pub(super) cost: usize,
    pub(super) submitted_at: Instant,
}

impl Window {
    pub(super) fn new(now: Instant) -> Self {
        Self { bytes: 4 * WINDOW_BYTES_MIN, latencies: [Duration::MAX; 3], probe_at: Some(now) }
    }

    /// Returns whether another entry may start while entries of this total `cost` are in flight.
    pub(super) fn admits(&self, cost: usize) -> bool {
        // The entry may exceed the window by at most half of its own size.
        if self.probe_at.is_some() { cost + self.entry_bytes() / 2 < self.bytes } else { cost == 0 }
    }

    /// Returns the cost at which the next entry takes no further commands.
    pub(super) fn entry_bytes(&self) -> usize {
        if self.probe_at.is_some() { (self.bytes / 2).min(ENTRY_BYTES_MAX) } else { PROBE_BYTES }
    }

    /// Adjusts the window to an entry that was applied at `now`.
    pub(super) fn record(&mut self, sample: &Sample, now: Instant) {
        let latency = now - sample.submitted_at;
        if self.probe_at.is_none() && sample.cost_ahead == 0 {
            self.latencies.rotate_right(1);
            self.latencies[0] = latency;
            let interval = PROBE_INTERVAL_LATENCIES * self.shortest_latency();
            self.probe_at = Some(now + interval.max(PROBE_INTERVAL_MIN));
            return;
        }
        self.latencies[0] = self.latencies[0].min(latency);
        let target = LATENCY_FACTOR * self.shortest_latency() + QUEUE_TIME;
        // Everything that was in flight has been committed within the entry's latency (Little's law).
        let committed = sample.cost_ahead + sample.cost;
        let wanted = (committed as f64 * target.div_duration_f64(latency)) as usize;
        // A fast entry with little ahead of it shows only that the load is light.
        if wanted > self.bytes || latency > target {
            let wanted = wanted.min(WINDOW_BYTES_MAX);
            self.bytes =
                ((self.bytes * (SMOOTHING - 1) + wanted) / SMOOTHING).max(WINDOW_BYTES_MIN);
        }
        // A load that the smallest window always admits does not depend on the estimate.
        if committed >= WINDOW_BYTES_MIN / 4 * 3 {
            self.probe_at.take_if(|probe_at| *probe_at <= now);
        }
    }

    fn shortest_latency(&self) -> Duration {
        self.latencies.into_iter().fold(Duration::MAX, Duration::min)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// A broker group that commits `bytes_per_s`, and adds a `delay` that does not occupy it.
    struct Path {
        bytes_per_s: f64,
        delay: Duration,
    }

    /// Keeps the window full for 20 s. Returns the share of the path's rate that it has used in the second half,
    /// and the median latency of an entry.
    fn saturate(window: &mut Window, now: &mut Instant, path: &Path) -> (f64, Duration) {
        let half = Duration::from_secs(10);
        let measure_from = *now + half;
        let mut in_flight = VecDeque::<(Instant, Sample)>::new();
        let mut busy_until = *now;
        let mut committed = 0;
        let mut latencies = Vec::new();
        while *now < measure_from + half {
            let cost_ahead = in_flight.iter().map(|(_, sample)| sample.cost).sum();
            if window.admits(cost_ahead) {
                let cost = window.entry_bytes();
                busy_until =
                    busy_until.max(*now) + MS.mul_f64(1e3 * cost as f64 / path.bytes_per_s);
                let sample = Sample { cost_ahead, cost, submitted_at: *now };
                in_flight.push_back((busy_until + path.delay, sample));
                continue;
            }
            let (applied_at, sample) = in_flight.pop_front().unwrap();
            *now = applied_at;
            window.record(&sample, *now);
            if *now >= measure_from {
                committed += sample.cost;
                latencies.push(applied_at - sample.submitted_at);
            }
        }
        latencies.sort_unstable();
        (committed as f64 / half.as_secs_f64() / path.bytes_per_s, latencies[latencies.len() / 2])
    }

    #[test]
    fn window_keeps_each_path_busy_without_a_long_queue() {
        let loopback = Path { bytes_per_s: 150e6, delay: MS / 2 };
        let zones = Path { bytes_per_s: 150e6, delay: 10 * MS };
        let slow_disk = Path { bytes_per_s: 20e6, delay: 20 * MS };
        let mut now = Instant::now();
        let mut window = Window::new(now);
        // Each change of the path must correct the estimates of the previous one.
        for path in [&loopback, &zones, &slow_disk, &loopback, &slow_disk, &zones] {
            let (share, latency) = saturate(&mut window, &mut now, path);
            assert!(share > 0.97, "{share} at a delay of {:?}", path.delay);
            assert!(latency < 4 * path.delay + 2 * MS, "{latency:?} at {:?}", path.delay);
        }
    }

    #[test]
    fn light_load_neither_shrinks_the_window_nor_drains_the_pipeline() {
        let mut now = Instant::now();
        let mut window = Window::new(now);
        let before = window.entry_bytes();
        for _ in 0..1000 {
            let sample = Sample { cost_ahead: 40 << 10, cost: 4 << 10, submitted_at: now };
            now += 10 * MS;
            window.record(&sample, now);
            assert_eq!(window.entry_bytes(), before);
        }
    }
}

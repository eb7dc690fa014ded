//! The state that heartbeats and their responses carry for `node::progress`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;

use crate::latency::Latencies;
use crate::types::{NodeId, Vote};

/// The number of heartbeats from which the round trip is estimated. They span over a second.
const ROUND_TRIP_SAMPLES: usize = 16;

/// A leader's view of its own health and that of its followers.
#[derive(Default)]
pub(crate) struct LeaderHealth {
    /// The entries between their proposal and their application, and the periods in which the
    /// leader accepts no proposals.
    pub(crate) commits: Arc<Latencies>,
    /// The size of the trial that heartbeats request, or 0 for none.
    pub(crate) trial_bytes: AtomicU32,
    /// The last report of each follower, and the time of its arrival.
    pub(crate) reports: Mutex<BTreeMap<NodeId, (wire::FollowerReport, Instant)>>,
    /// The last term in which this node has stepped down.
    stepped_down_term: AtomicU64,
    /// The last term in which this node has decided to step down as too slow.
    stalled_term: AtomicU64,
    /// The round trips of each follower's last heartbeats in microseconds, oldest first.
    round_trips_us: Mutex<BTreeMap<NodeId, VecDeque<u64>>>,
    /// The round trip within which a quorum responds, in microseconds.
    quorum_round_trip_us: AtomicU64,
}

impl LeaderHealth {
    /// Returns whether the caller is the first to decide that this node steps down in `term`.
    pub(crate) fn begin_step_down(&self, term: u64) -> bool {
        self.stalled_term.fetch_max(term, Ordering::Relaxed) < term
    }

    /// Stops all heartbeats and replication of `term`, so that the followers' leases expire.
    pub(crate) fn step_down(&self, term: u64) {
        self.stepped_down_term.fetch_max(term, Ordering::Relaxed);
    }

    /// Returns whether a follower has an unapplied backlog, or has not recovered since it was a slow leader.
    pub(crate) fn is_demoted(&self, node_id: NodeId) -> bool {
        self.reports.lock().get(&node_id).is_some_and(|(report, _)| report.is_demoted)
    }

    /// Returns whether this node has stepped down in the term of `vote`.
    pub(crate) fn has_stepped_down(&self, vote: &Vote) -> bool {
        (1..=self.stepped_down_term.load(Ordering::Relaxed)).contains(&vote.leader_id.term)
    }

    pub(crate) fn record_round_trip(&self, node_id: NodeId, sample_us: u64) {
        let mut round_trips_us = self.round_trips_us.lock();
        let samples = round_trips_us.entry(node_id).or_default();
        if samples.len() == ROUND_TRIP_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(sample_us);
    }

    /// Estimates the round trip to the nearest followers that satisfy `is_quorum`. Each follower counts with its
    /// shortest recent round trip, which excludes most of the time that a busy node takes to respond.
    pub(crate) fn update_round_trip(&self, is_quorum: impl Fn(&[NodeId]) -> bool) {
        let mut shortest_us = BTreeMap::new();
        for (node_id, samples) in self.round_trips_us.lock().iter() {
            shortest_us.extend(samples.iter().min().map(|min_us| (*node_id, *min_us)));
        }
        let quorum_us = quorum_latency(shortest_us.values().copied(), |limit_us| {
            let nearest = shortest_us.iter().filter(|(_, min_us)| **min_us <= limit_us);
            is_quorum(&nearest.map(|(node_id, _)| *node_id).collect::<Vec<_>>())
        });
        // Without a quorum, the farthest follower determines the estimate.
        let quorum_us = quorum_us.or_else(|| shortest_us.values().copied().max()).unwrap_or(0);
        self.quorum_round_trip_us.store(quorum_us, Ordering::Relaxed);
    }

    /// Returns the last estimate of [`Self::update_round_trip`].
    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.quorum_round_trip_us.load(Ordering::Relaxed))
    }
}

/// Returns the lowest limit, among 0 and `latencies`, within which a quorum responds.
pub(crate) fn quorum_latency<T: Copy + Default + Ord>(
    latencies: impl Iterator<Item = T>,
    has_quorum_within: impl Fn(T) -> bool,
) -> Option<T> {
    latencies.chain([T::default()]).filter(|limit| has_quorum_within(*limit)).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_is_that_of_the_follower_that_completes_the_quorum() {
        let health = LeaderHealth::default();
        for (node_id, sample_us) in [(2, 9_000), (3, 100), (4, 2_000), (4, 50_000), (5, 3_000)] {
            health.record_round_trip(node_id, sample_us);
        }
        for (followers_needed, expected_us) in [(1, 100), (2, 2_000), (0, 0), (5, 9_000)] {
            health.update_round_trip(|followers| followers.len() >= followers_needed);
            assert_eq!(health.round_trip(), Duration::from_micros(expected_us));
        }
    }
}

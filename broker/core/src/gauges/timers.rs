//! Gauges for delayed messages and for the half messages of open transactions.
//!
//! Each such message has a timer in the state store, for its delivery or its next transaction
//! check. The gauges count these timers.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_env::time::Instant;
use raftmq_proto::ids::TopicId;
use raftmq_proto::time::LogTime;

use crate::metrics::{MetricsPage, SERIES_MAX};
use crate::node::Node;
use raftmq_state as state;

/// The maximum number of timers read per scrape, earliest due time first.
const TIMERS_MAX: usize = 100_000;
/// The time for which the counts of a scan are cached, as a multiple of the scan's duration. A scan
/// of few timers is fast, so its counts expire before the next scrape.
const CACHE_TTL_FACTOR: u32 = 1000;
const CACHE_TTL_MAX: Duration = Duration::from_secs(60);

/// The cached counts from the most recent timer scan.
#[derive(Debug, Default)]
pub struct TimerCache(Option<Counts>);

#[derive(Debug)]
struct Counts {
    /// The counts by topic ID.
    topics: Vec<(TopicId, PendingCounts)>,
    is_truncated: bool,
    valid_until: Instant,
}

/// The numbers of pending delayed messages and half messages in one topic.
#[derive(Clone, Copy, Debug)]
struct PendingCounts {
    delayed: u64,
    half_messages: u64,
    /// The store time of the oldest half message, or `LogTime::MAX` if there is none.
    oldest_half_at: LogTime,
}

pub(super) fn write(node: &Node, timers: &mut TimerCache, page: &mut MetricsPage) {
    let now = node.log_time();
    let next_due_at = node.state.read().next_due_at();
    let next_due = node.state.read().next_due;
    page.add_gauge("raftmq_timer_lag_seconds", &[], now.ms_since(next_due_at) / 1000);
    let cached = timers.0.take().filter(|counts| Instant::now() < counts.valid_until);
    let counts = timers.0.insert(cached.unwrap_or_else(|| scan_timers(node, next_due)));
    for metric in ["rocketmq_timing_messages", "rocketmq_half_messages"] {
        page.set_truncated(metric, counts.is_truncated);
    }
    let named = node.state.flat_map_in_steps(&counts.topics, |state, (topic_id, pending)| {
        Some((state.topics.get(topic_id)?.record.clone(), *pending))
    });
    for (topic, pending) in named {
        let labels = [("topic", topic.name.as_str())];
        page.add_gauge("rocketmq_timing_messages", &labels, pending.delayed);
        page.add_gauge("rocketmq_half_messages", &labels, pending.half_messages);
        let age_s = node.age_ms(pending.oldest_half_at, now) / 1000;
        page.add_gauge("raftmq_half_message_age_seconds", &labels, age_s);
    }
}

fn scan_timers(node: &Node, next_due: state::NextDue) -> Counts {
    let started = Instant::now();
    let mut topics = BTreeMap::<TopicId, PendingCounts>::new();
    let mut count = 0;
    state::timers_from(node.raft.store(), next_due, |_, timer, entry| {
        count += 1;
        if timer.newest.is_some() {
            // This timer only protects a message of a compacted topic from retention. The message
            // is already in its queue.
            return count < TIMERS_MAX;
        }
        let empty = PendingCounts { delayed: 0, half_messages: 0, oldest_half_at: LogTime::MAX };
        let topic = topics.entry(timer.topic_id()).or_insert(empty);
        if timer.check {
            topic.half_messages += 1;
            topic.oldest_half_at = topic.oldest_half_at.min(entry.stored_at);
        } else {
            topic.delayed += 1;
        }
        count < TIMERS_MAX
    });
    let is_truncated = count >= TIMERS_MAX || topics.len() > SERIES_MAX;
    let topics = topics.into_iter().take(SERIES_MAX).collect();
    let ttl = (started.elapsed() * CACHE_TTL_FACTOR).min(CACHE_TTL_MAX);
    Counts { topics, is_truncated, valid_until: Instant::now() + ttl }
}

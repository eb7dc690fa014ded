//! Gauges for delayed messages and for the half messages of open transactions.

use std::collections::BTreeMap;
use std::time::Duration;

use raftmq_env::time::Instant;

use crate::log::clock::now_ms;
use crate::metrics::Page;
use crate::metrics::SERIES_MAX;
use crate::node::Node;
use crate::state;

/// The maximum number of timers read per scrape, earliest due time first.
const TIMERS_MAX: usize = 100_000;
/// The cache lifetime as a multiple of the scan duration. With few timers, every scrape therefore
/// gets fresh counts.
const CACHED_FACTOR: u32 = 1000;
const CACHED_MAX: Duration = Duration::from_secs(60);

/// The cached counts from the most recent timer scan.
#[derive(Debug, Default)]
pub(crate) struct TimerCache(Option<Counts>);

#[derive(Debug)]
struct Counts {
    /// The counts by topic ID.
    topics: Vec<(u32, Waiting)>,
    is_cut: bool,
    valid_until: Instant,
}

/// The numbers of pending delayed messages and half messages in one topic.
#[derive(Clone, Copy, Debug)]
struct Waiting {
    delayed: u64,
    halves: u64,
    /// The store time of the oldest half message as Unix time in milliseconds, or `u64::MAX` if
    /// there is none.
    half_since_ms: u64,
}

pub(super) fn write(node: &Node, timers: &mut TimerCache, page: &mut Page) {
    let (now_ms, next_due_ms) = (now_ms(), node.state.read().next_due_ms);
    page.add("raftmq_timer_late_seconds", &[], now_ms.saturating_sub(next_due_ms) / 1000);
    let cached = timers.0.take().filter(|counts| Instant::now() < counts.valid_until);
    let counts = timers.0.insert(cached.unwrap_or_else(|| count(node, next_due_ms)));
    for metric in ["rocketmq_timing_messages", "rocketmq_half_messages"] {
        page.note_cut(metric, counts.is_cut);
    }
    let named = node.state.find_all(&counts.topics, |state, (topic_id, waiting)| {
        Some((state.topics.get(topic_id)?.record.clone(), *waiting))
    });
    for (topic, waiting) in named {
        let labels = [("topic", topic.name.as_str())];
        page.add("rocketmq_timing_messages", &labels, waiting.delayed);
        page.add("rocketmq_half_messages", &labels, waiting.halves);
        let age_s = now_ms.saturating_sub(waiting.half_since_ms) / 1000;
        page.add("raftmq_half_message_age_seconds", &labels, age_s);
    }
}

fn count(node: &Node, next_due_ms: u64) -> Counts {
    let started = Instant::now();
    let (mut topics, mut count) = (BTreeMap::<u32, Waiting>::new(), 0);
    state::timers_from(node.raft.store(), next_due_ms, |_, timer, entry| {
        count += 1;
        if timer.newest.is_some() {
            // This timer only protects a message of a compacted topic from retention. The message
            // is already in its queue.
            return count < TIMERS_MAX;
        }
        let none = Waiting { delayed: 0, halves: 0, half_since_ms: u64::MAX };
        let topic = topics.entry(timer.topic_id).or_insert(none);
        if timer.check {
            topic.halves += 1;
            topic.half_since_ms = topic.half_since_ms.min(entry.stored_ms);
        } else {
            topic.delayed += 1;
        }
        count < TIMERS_MAX
    });
    let is_cut = count >= TIMERS_MAX || topics.len() > SERIES_MAX;
    let topics = topics.into_iter().take(SERIES_MAX).collect();
    let cached_for = (started.elapsed() * CACHED_FACTOR).min(CACHED_MAX);
    Counts { topics, is_cut, valid_until: Instant::now() + cached_for }
}

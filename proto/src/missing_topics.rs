//! A bounded record of the topics, or of the consumer groups, that clients requested although they
//! do not exist.
//!
//! Name servers and brokers each keep one, log from it and report it to `raftmq doctor`. Many
//! clients retry such a request silently, so an operator would otherwise see no cause. The caller
//! supplies the lock and the clock.

use std::collections::BTreeMap;

use crate::names;
use crate::raftmq::MissingTopic;

/// The maximum number of recorded topics. At the limit, the least recently requested is evicted.
const TOPICS_MAX: usize = 100;
/// The time for which a topic is reported after its last request. Clients repeat a route request
/// every 30 s.
const REPORT_TTL_MS: u64 = 120_000;
/// The period of the rate limit for log lines. Each topic is logged at most once per period.
const LOG_PERIOD_MS: u64 = 60_000;
/// The maximum number of topics that are logged per period.
const LOGGED_TOPICS_MAX: usize = 10;

/// The recent requests for missing topics.
#[derive(Debug, Default)]
pub struct MissingTopics {
    by_name: BTreeMap<String, Requests>,
    /// The topics that were logged in the current period.
    logged: Vec<String>,
    period_end_ms: u64,
}

#[derive(Debug)]
struct Requests {
    count: u64,
    last_ms: u64,
}

impl MissingTopics {
    /// Records a request for a missing topic, and returns whether the caller should log it.
    ///
    /// A name that no user can create is ignored. Clients and tools routinely ask for such topics,
    /// for example for a dead-letter topic.
    pub fn record(&mut self, topic: &str, now_ms: u64) -> bool {
        names::validate_new_topic(topic).is_ok() && self.record_name(topic, now_ms)
    }

    /// Records a request for a missing consumer group, like [`Self::record`].
    pub fn record_consumer_group(&mut self, group: &str, now_ms: u64) -> bool {
        names::validate_new_consumer_group(group).is_ok() && self.record_name(group, now_ms)
    }

    fn record_name(&mut self, topic: &str, now_ms: u64) -> bool {
        let count = self.by_name.remove(topic).map_or(0, |requests| requests.count);
        if self.by_name.len() >= TOPICS_MAX {
            let oldest = self.by_name.iter().min_by_key(|(_, requests)| requests.last_ms);
            let oldest = oldest.map(|(name, _)| name.clone());
            if let Some(name) = oldest {
                self.by_name.remove(&name);
            }
        }
        self.by_name.insert(topic.to_owned(), Requests { count: count + 1, last_ms: now_ms });
        if now_ms >= self.period_end_ms {
            self.logged.clear();
            self.period_end_ms = now_ms + LOG_PERIOD_MS;
        }
        let should_log =
            self.logged.len() < LOGGED_TOPICS_MAX && !self.logged.iter().any(|name| name == topic);
        if should_log {
            self.logged.push(topic.to_owned());
        }
        should_log
    }

    /// Returns the topics that were requested in the last two minutes, sorted by name. Some of them
    /// may have been created since.
    pub fn recent(&self, now_ms: u64) -> Vec<MissingTopic> {
        let recent =
            self.by_name.iter().filter(|(_, requests)| now_ms < requests.last_ms + REPORT_TTL_MS);
        let topics = recent
            .map(|(name, requests)| MissingTopic { name: name.clone(), requests: requests.count });
        topics.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_is_logged_once_per_period_and_reported_until_its_requests_end() {
        let mut missing = MissingTopics::default();
        let logged = [0, 1, LOG_PERIOD_MS].map(|now_ms| missing.record("orders", now_ms));
        assert_eq!(logged, [true, false, true]);
        let orders = MissingTopic { name: "orders".to_owned(), requests: 3 };
        assert_eq!(missing.recent(LOG_PERIOD_MS), [orders]);
        assert!(missing.recent(LOG_PERIOD_MS + REPORT_TTL_MS).is_empty());
    }

    #[test]
    fn generated_names_fill_neither_the_memory_nor_the_log() {
        let mut missing = MissingTopics::default();
        let logged = (0..1000).filter(|number| missing.record(&format!("t{number}"), *number));
        assert_eq!(logged.count(), LOGGED_TOPICS_MAX);
        let recent = missing.recent(1000);
        assert_eq!((recent.len(), recent[0].name.as_str()), (TOPICS_MAX, "t900"));
    }

    #[test]
    fn reserved_and_invalid_names_are_ignored() {
        let mut missing = MissingTopics::default();
        for name in ["TBW102", "%DLQ%g", "", "a\nb", &"x".repeat(1000)] {
            assert!(!missing.record(name, 0), "{name}");
        }
        assert!(missing.recent(0).is_empty());
    }
}

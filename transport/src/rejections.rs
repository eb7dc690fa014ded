//! Finds the limits that keep rejecting clients.
//!
//! Like the metrics that count the same events, the record covers the whole process, whose memory and
//! file descriptors most limits protect.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The time for which a limit must reject clients to be reported. A pause of this length ends the series.
pub const LASTING: Duration = Duration::from_secs(30);
/// The maximum number of recorded limits of topics. The number of other limits is fixed.
const TOPIC_LIMITS_MAX: usize = 100;

static RECORD: Mutex<Record> = Mutex::new(Record(BTreeMap::new()));

/// A limit that has rejected clients for at least [`LASTING`].
#[derive(Debug, PartialEq, Eq)]
pub struct LastingRejection {
    /// The topic that has the limit, or `None` for a limit of the node.
    pub topic: Option<String>,
    /// The error of the first rejection.
    pub error: String,
    /// The number of rejections.
    pub count: u64,
    /// The time between the first and the last rejection.
    pub duration: Duration,
}

/// Consecutive rejections by one limit.
struct Series {
    error: String,
    count: u64,
    first_at: Instant,
    last_at: Instant,
}

/// The current series of each cause and topic.
struct Record(BTreeMap<(&'static str, Option<String>), Series>);

impl Record {
    fn add(
        &mut self,
        cause: &'static str,
        topic: Option<&str>,
        error: &dyn ToString,
        now: Instant,
    ) {
        let key = (cause, topic.map(str::to_owned));
        if let Some(series) = self.0.get_mut(&key).filter(|series| now - series.last_at < LASTING) {
            series.count += 1;
            series.last_at = now;
            return;
        }
        self.0.retain(|_, series| now - series.last_at < LASTING);
        if topic.is_none() || self.0.len() < TOPIC_LIMITS_MAX {
            let error = error.to_string();
            self.0.insert(key, Series { error, count: 1, first_at: now, last_at: now });
        }
    }

    fn lasting(&self, now: Instant) -> Vec<LastingRejection> {
        let mut found = Vec::new();
        for ((_, topic), Series { error, count, first_at, last_at }) in &self.0 {
            let duration = *last_at - *first_at;
            if duration >= LASTING && now - *last_at < LASTING {
                let topic = topic.clone();
                found.push(LastingRejection {
                    topic,
                    error: error.clone(),
                    count: *count,
                    duration,
                });
            }
        }
        found
    }
}

/// Records that the limit `cause`, which belongs to `topic` or else to the node, has rejected a client
/// with `error`.
pub fn record(cause: &'static str, topic: Option<&str>, error: &dyn ToString) {
    RECORD.lock().add(cause, topic, error, Instant::now());
}

/// Returns the limits that have rejected clients for [`LASTING`], and that still do.
pub fn lasting() -> Vec<LastingRejection> {
    RECORD.lock().lasting(Instant::now())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_reported_after_thirty_seconds_and_until_a_pause() {
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut record = Record(BTreeMap::new());
        let mut reject = |second| {
            record.add("size", Some("orders"), &"full", at(second));
            (record.lasting(at(second + 29)).len(), record.lasting(at(second + 30)).len())
        };
        assert_eq!([0, 20, 29].map(&mut reject), [(0, 0); 3]);
        assert_eq!([30, 59].map(&mut reject), [(1, 0); 2]);
        assert_eq!(reject(89), (0, 0), "a pause starts a new series");
    }

    #[test]
    fn full_topics_leave_capacity_for_the_limits_of_the_node() {
        let now = Instant::now();
        let mut record = Record(BTreeMap::new());
        for topic in 0..1000 {
            record.add("size", Some(&topic.to_string()), &"full", now);
        }
        record.add("memory", None, &"exhausted", now);
        assert_eq!(record.0.len(), TOPIC_LIMITS_MAX + 1);
    }
}

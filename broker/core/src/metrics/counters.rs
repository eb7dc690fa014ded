//! Per-topic and per-group counters. The first scrape after a topic or group is deleted removes its
//! series.
//!
//! Every send and receive updates these counters, so they are keyed by ID, and a scrape holds their
//! lock only briefly. The scrape resolves the IDs to names.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use raftmq_env::sync::RwLock;
use raftmq_proto::ids::{GroupId, GroupTopic, TopicId};

use super::SERIES_MAX;
use super::page::MetricsPage;
use raftmq_state::{SharedState, State};

/// The upper bounds in bytes of the size histogram buckets, matching RocketMQ.
const SIZE_BUCKETS: [usize; 6] = [1 << 10, 4 << 10, 512 << 10, 1 << 20, 2 << 20, 4 << 20];
/// The label value of the overflow series, which aggregates the topics and groups beyond the series
/// limit. No real topic or group can have this name or the maximum ID.
const OTHERS: &str = "*";
const OTHER_TOPICS: TopicId = TopicId::MAX;

/// The key that identifies a series within a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SeriesKey {
    topic_id: TopicId,
    group_id: Option<GroupId>,
    /// An optional extra label, as a name and a value.
    extra_label: Option<(&'static str, &'static str)>,
}

impl SeriesKey {
    /// Returns the key for the messages of a topic.
    pub fn topic(topic_id: TopicId) -> Self {
        Self { topic_id, group_id: None, extra_label: None }
    }

    /// Returns the key for the messages that a consumer group receives from a topic.
    pub fn consumed(ids: GroupTopic) -> Self {
        Self { topic_id: ids.topic, group_id: Some(ids.group), extra_label: None }
    }

    /// Returns the key with an extra label.
    pub(crate) fn with_label(self, label: &'static str, value: &'static str) -> Self {
        Self { extra_label: Some((label, value)), ..self }
    }

    fn overflow_key(self) -> Self {
        Self { topic_id: OTHER_TOPICS, group_id: self.group_id.map(|_| GroupId::MAX), ..self }
    }

    /// Resolves the key to labels. Returns `None` if the topic or group no longer exists.
    fn labels(&self, state: &State) -> Option<Vec<(&'static str, String)>> {
        let others = || (self.topic_id == OTHER_TOPICS).then(|| OTHERS.to_owned());
        let topic = state.topics.get(&self.topic_id).map(|topic| topic.record.name.clone());
        let mut labels = vec![("topic", topic.or_else(others)?)];
        if let Some(group_id) = &self.group_id {
            let group = state.groups.get(group_id).map(|group| group.name.clone());
            labels.push(("consumer_group", group.or_else(others)?));
        }
        // Message type names are upper case elsewhere, but lower case in labels.
        labels.extend(self.extra_label.map(|(label, value)| (label, value.to_lowercase())));
        labels.push(("is_system", "false".to_owned()));
        Some(labels)
    }
}

/// All per-topic and per-group counters, by metric name.
#[derive(Debug, Default)]
pub(crate) struct Counters(RwLock<BTreeMap<&'static str, Metric>>);

type Metric = BTreeMap<SeriesKey, Arc<Series>>;

#[derive(Debug, Default)]
struct Series {
    total: AtomicU64,
    /// The per-bucket counts, if the series is a histogram. The last bucket has no upper bound.
    buckets: [AtomicU64; SIZE_BUCKETS.len() + 1],
}

impl Counters {
    /// Increments the named counters of a series.
    pub fn add(&self, key: SeriesKey, counts: &[(&'static str, u64)]) {
        for (name, count) in counts {
            self.update(name, key, |series| {
                series.total.fetch_add(*count, Ordering::Relaxed);
            });
        }
    }

    /// Records sizes in bytes in the histogram `name`.
    pub(crate) fn add_sizes(&self, key: SeriesKey, name: &'static str, sizes: &[usize]) {
        self.update(name, key, |series| {
            let mut total = 0;
            for size in sizes {
                total += *size as u64;
                let bucket = SIZE_BUCKETS.partition_point(|bound| bound < size);
                series.buckets[bucket].fetch_add(1, Ordering::Relaxed);
            }
            series.total.fetch_add(total, Ordering::Relaxed);
        });
    }

    /// Calls `change` on a series. Only the creation of a series needs the write lock.
    fn update(&self, name: &'static str, key: SeriesKey, change: impl FnOnce(&Series)) {
        if let Some(metric) = self.0.read().get(name) {
            let is_full = metric.len() >= SERIES_MAX;
            let others = || if is_full { metric.get(&key.overflow_key()) } else { None };
            if let Some(series) = metric.get(&key).or_else(others) {
                return change(series);
            }
        }
        let mut all = self.0.write();
        let metric = all.entry(name).or_default();
        let key = if metric.len() >= SERIES_MAX { key.overflow_key() } else { key };
        let series: &Arc<Series> = metric.entry(key).or_default();
        change(series);
    }

    /// Writes the counters to `page` and removes the series of deleted topics and groups.
    pub fn write(&self, state: &SharedState, page: &mut MetricsPage) {
        // Work on a copy, so that the scrape does not block updates.
        let all = self.0.read().clone();
        for (name, metric) in all {
            let last = metric.last_key_value();
            let has_others = last.is_some_and(|(key, _)| key.topic_id == OTHER_TOPICS);
            page.set_truncated(name, has_others && metric.len() >= SERIES_MAX);
            let metric = Vec::from_iter(metric);
            let labels = state.flat_map_in_steps(&metric, |state, (key, _)| [key.labels(state)]);
            for ((key, series), labels) in metric.iter().zip(labels) {
                if let Some(labels) = labels {
                    let labels = labels.iter().map(|(label, value)| (*label, value.as_str()));
                    series.write(name, &labels.collect::<Vec<_>>(), page);
                } else if let Some(metric) = self.0.write().get_mut(name) {
                    metric.remove(key);
                }
            }
        }
    }
}

impl Series {
    fn write(&self, name: &'static str, labels: &[(&str, &str)], page: &mut MetricsPage) {
        let total = self.total.load(Ordering::Relaxed);
        let sizes = self.buckets.each_ref().map(|count| count.load(Ordering::Relaxed));
        let count: u64 = sizes.iter().sum();
        if count == 0 {
            return page.add_sample((name, "counter"), "", labels, total);
        }
        let metric = (name, "histogram");
        page.add_sample(metric, "_sum", labels, total);
        page.add_sample(metric, "_count", labels, count);
        let bounds = SIZE_BUCKETS.iter().map(usize::to_string).chain(["+Inf".to_owned()]);
        let mut cumulative = 0;
        for (bound, sizes) in bounds.zip(sizes) {
            cumulative += sizes;
            let labels = [labels, &[("le", bound.as_str())]].concat();
            page.add_sample(metric, "_bucket", &labels, cumulative);
        }
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::TopicRecord;

    use super::*;
    use raftmq_state::{LiteTopics, Topic};

    /// Renders the counters against a state that has a single topic, `t`, with ID 1.
    fn page(counters: &Counters) -> String {
        let state = SharedState::default();
        let mut page = MetricsPage::new(&[], &[]);
        let record = TopicRecord { id: 1, name: "t".to_owned(), ..Default::default() };
        let topic = Topic {
            record: record.into(),
            queues: Vec::new(),
            lite: LiteTopics::default(),
            incoming: Vec::new(),
            move_role: Default::default(),
            queued_bytes: 0,
            pending_bytes: 0,
            pending_count: 0,
        };
        state.write().topics.insert(TopicId(1), topic);
        counters.write(&state, &mut page);
        page.into_text()
    }

    #[test]
    fn series_of_deleted_topics_and_groups_are_removed() {
        let counters = Counters::default();
        counters.add(
            SeriesKey::topic(TopicId(1)).with_label("message_type", "FIFO"),
            &[("in", 1), ("out", 2)],
        );
        counters.add(SeriesKey::topic(TopicId(2)), &[("in", 3)]);
        counters.add(SeriesKey::consumed(GroupTopic::new(GroupId(1), TopicId(1))), &[("in", 4)]);
        let page = page(&counters);
        let labels = r#"{,topic="t",message_type="fifo",is_system="false"}"#;
        assert!(page.contains(&format!("in{labels} 1")), "{page}");
        assert!(page.contains(&format!("out{labels} 2")), "{page}");
        assert_eq!(counters.0.read()["in"].len(), 1);
    }

    #[test]
    fn series_beyond_the_limit_are_aggregated() {
        let counters = Counters::default();
        for topic_id in 0..SERIES_MAX as u32 + 5 {
            counters.add(SeriesKey::topic(TopicId(topic_id)), &[("in", 1)]);
        }
        assert_eq!(counters.0.read()["in"].len(), SERIES_MAX + 1);
        let page = page(&counters);
        assert!(page.contains(r#"in{,topic="*",is_system="false"} 5"#), "{page}");
        assert!(page.contains(r#"raftmq_metrics_truncated{,metric="in"} 1"#), "{page}");
    }

    #[test]
    fn histogram_buckets_are_cumulative() {
        let counters = Counters::default();
        counters.add_sizes(SeriesKey::topic(TopicId(1)), "size", &[1024, 1025, 5 << 20]);
        let page = page(&counters);
        for (bound, count) in [("1024", 1), ("4096", 2), ("4194304", 2), ("+Inf", 3)] {
            let end = format!("is_system=\"false\",le=\"{bound}\"}} {count}\n");
            assert!(page.contains(&end), "{page}");
        }
        assert!(page.contains("size_count{,topic=\"t\",is_system=\"false\"} 3"), "{page}");
    }
}

//! A writer for the Prometheus text exposition format.

use std::collections::BTreeMap;
use std::fmt::{Display, Write};

use raftmq_diagnostics::metric_help;

/// The output of one scrape. It is rebuilt each time, so the series of a deleted topic, group or
/// client disappear, whereas the recorder of the `metrics` crate would keep them forever.
#[derive(Debug)]
pub(crate) struct MetricsPage {
    /// The formatted labels that identify the node.
    node_labels: String,
    /// The same for the metrics whose names and labels RocketMQ defines.
    rocketmq_labels: String,
    /// The formatted lines by metric name, which keeps the series of each metric contiguous.
    metrics: BTreeMap<&'static str, String>,
}

impl MetricsPage {
    /// Creates a page whose series all have `node_labels`. The `rocketmq_` metrics also have
    /// `rocketmq_labels`.
    pub fn new(node_labels: &[(&str, String)], rocketmq_labels: &[(&str, String)]) -> Self {
        let all_labels = [node_labels, rocketmq_labels].concat();
        let [node_labels, rocketmq_labels] = [node_labels, &all_labels].map(|labels| {
            let labels = labels.iter().map(|(label, value)| format_label((*label, value.as_str())));
            labels.collect::<Vec<_>>().join(",")
        });
        Self { node_labels, rocketmq_labels, metrics: BTreeMap::new() }
    }

    /// Adds a gauge sample.
    pub(crate) fn add_gauge(&mut self, name: &'static str, labels: &[(&str, &str)], value: u64) {
        self.add_sample((name, "gauge"), "", labels, value);
    }

    /// Adds a gauge that tells whether `metric` is incomplete, because a cap on the number of its
    /// series or of the messages scanned for it was reached.
    pub(crate) fn set_truncated(&mut self, metric: &str, is_truncated: bool) {
        self.add_gauge("raftmq_metrics_truncated", &[("metric", metric)], is_truncated.into());
    }

    /// Adds a sample to the metric with the given name and type. `suffix`, such as `_sum`, is
    /// appended to the name.
    pub(crate) fn add_sample(
        &mut self,
        (name, kind): (&'static str, &str),
        suffix: &str,
        labels: &[(&str, &str)],
        value: impl Display,
    ) {
        let lines = self.metrics.entry(name).or_insert_with(|| {
            let help = metric_help::get(name).map(|help| format!("# HELP {name} {help}\n"));
            format!("{}# TYPE {name} {kind}\n", help.unwrap_or_default())
        });
        let is_rocketmq = name.starts_with("rocketmq_");
        let common = if is_rocketmq { &self.rocketmq_labels } else { &self.node_labels };
        lines.push_str(&format!("{name}{suffix}{{{common}"));
        for label in labels {
            lines.push(',');
            lines.push_str(&format_label(*label));
        }
        // Writing to a `String` cannot fail.
        let _ = writeln!(lines, "}} {value}");
    }

    pub(crate) fn into_text(self) -> String {
        self.metrics.into_values().collect()
    }
}

fn format_label((label, value): (&str, &str)) -> String {
    let escaped = value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    format!("{label}=\"{escaped}\"")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_are_grouped_by_metric_and_labels_are_escaped() {
        let mut page = MetricsPage::new(&[("cluster", "c".to_owned())], &[]);
        page.add_gauge("b", &[("name", "a\"\\")], 1);
        page.add_gauge("a", &[], 2);
        page.add_sample(("b", "gauge"), "_more", &[("name", "x"), ("other", "y")], 3);
        let text = page.into_text();
        let lines = [
            "# TYPE a gauge",
            r#"a{cluster="c"} 2"#,
            "# TYPE b gauge",
            r#"b{cluster="c",name="a\"\\"} 1"#,
            r#"b_more{cluster="c",name="x",other="y"} 3"#,
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), lines);
    }
}

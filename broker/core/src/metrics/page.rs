//! A writer for the Prometheus text exposition format.

use std::collections::BTreeMap;
use std::fmt::Write;

/// The output of one scrape. It is rebuilt each time, so the series of a deleted topic, group or
/// client disappear, whereas the recorder of the `metrics` crate would keep them forever.
#[derive(Debug)]
pub(crate) struct MetricsPage {
    /// The formatted labels common to all series.
    common: String,
    /// The formatted lines by metric name, which keeps the series of each metric contiguous.
    metrics: BTreeMap<&'static str, String>,
}

impl MetricsPage {
    pub fn new(common: &[(&str, &str)]) -> Self {
        let common = common.iter().map(|label| format_label(*label)).collect::<Vec<_>>().join(",");
        Self { common, metrics: BTreeMap::new() }
    }

    /// Adds a gauge sample.
    pub(crate) fn add_gauge(&mut self, name: &'static str, labels: &[(&str, &str)], value: u64) {
        self.add_sample((name, "gauge"), "", labels, value);
    }

    /// Adds a gauge that tells whether `metric` is incomplete, because a cap on the number of its
    /// series or of the messages scanned for it was reached.
    pub(crate) fn set_truncated(&mut self, metric: &str, is_truncated: bool) {
        self.add_gauge("raftmq_metrics_cut", &[("metric", metric)], is_truncated.into());
    }

    /// Adds a sample to the metric with the given name and type. `suffix`, such as `_sum`, is
    /// appended to the name.
    pub(crate) fn add_sample(
        &mut self,
        (name, kind): (&'static str, &str),
        suffix: &str,
        labels: &[(&str, &str)],
        value: u64,
    ) {
        let lines = self.metrics.entry(name).or_insert_with(|| format!("# TYPE {name} {kind}\n"));
        lines.push_str(&format!("{name}{suffix}{{{}", self.common));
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
        let mut page = MetricsPage::new(&[("cluster", "c")]);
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

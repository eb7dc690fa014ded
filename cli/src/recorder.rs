//! The process-wide Prometheus metrics recorder. All nodes of `raftmq dev` share it.

use std::time::Duration;

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use raftmq_diagnostics::metric_help;

use crate::exit::Failure;
use crate::logging;

/// The interval at which buffered histogram samples are aggregated, so that they do not accumulate
/// when the metrics are not scraped. The process metrics are sampled at the same interval.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The bucket bounds in each decade, in hundredths. Adjacent bounds differ by at most 25%, which
/// limits the error of a quantile. They include the bounds of RocketMQ's `rocketmq_rpc_latency`.
const DECADE_BOUNDS: [u64; 13] = [100, 125, 150, 175, 200, 250, 300, 350, 400, 500, 600, 700, 800];
const MICROSECOND: Duration = Duration::from_micros(1);
const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// Buckets for batch sizes, such as the number of messages in a log entry.
const COUNT_BUCKETS: [f64; 13] =
    [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1_024.0, 2_048.0, 4_096.0];

/// Returns the bucket bounds from `min` to `max`, as multiples of `unit`.
fn latency_buckets(min: Duration, max: Duration, unit: Duration) -> Vec<f64> {
    let decades = (0..12).map(|exponent| 10_u64.pow(exponent));
    let bounds = decades.flat_map(|ns| DECADE_BOUNDS.map(|bound| Duration::from_nanos(bound * ns)));
    let bounds = bounds.filter(|bound| (min..=max).contains(bound));
    // A single division of integers keeps rounding errors out of the `le` labels.
    bounds.map(|bound| bound.as_nanos() as f64 / unit.as_nanos() as f64).collect()
}

/// Returns a builder with the buckets of all histograms. A full name takes precedence over a suffix.
///
/// Each decade adds 13 series for each combination of labels, so a histogram covers only the
/// latencies that can occur.
fn builder_with_buckets() -> Result<PrometheusBuilder, BuildError> {
    let name = |name: &str| Matcher::Full(name.to_owned());
    let suffix = |unit: &str| Matcher::Suffix(unit.to_owned());
    let seconds = |min, max| latency_buckets(min, max, SECOND);
    let histograms = [
        (suffix("_milliseconds"), latency_buckets(50 * MICROSECOND, 10 * SECOND, MILLISECOND)),
        (suffix("_seconds"), seconds(MICROSECOND, 60 * SECOND)),
        (name("raftmq_delay_lateness_seconds"), seconds(MILLISECOND, 3_000 * SECOND)),
        (name("raftmq_state_lock_seconds"), seconds(MILLISECOND, 10 * SECOND)),
        (suffix("_per_entry"), COUNT_BUCKETS.to_vec()),
        (suffix("_per_flush"), COUNT_BUCKETS.to_vec()),
    ];
    let mut builder = PrometheusBuilder::new();
    for (matcher, buckets) in histograms {
        builder = builder.set_buckets_for_metric(matcher, &buckets)?;
    }
    Ok(builder)
}

/// Installs the global recorder, which adds `labels` to every series, and spawns its upkeep task.
pub fn install(labels: &[(&str, String)]) -> Result<PrometheusHandle, Failure> {
    let failed = |error| Failure::failed(format!("failed to set up metrics: {error}"));
    let mut builder = builder_with_buckets().map_err(failed)?;
    for (name, value) in labels {
        builder = builder.add_global_label(*name, value);
    }
    let handle = builder.install_recorder().map_err(failed)?;
    for (name, help) in metric_help::ALL {
        // The exporter keeps help texts by name, regardless of the type of the metric.
        metrics::describe_gauge!(*name, *help);
    }
    let process = metrics_process::Collector::default();
    process.describe();
    let upkeep = handle.clone();
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(UPKEEP_INTERVAL);
        loop {
            ticks.tick().await;
            let dropped = logging::dropped_lines();
            metrics::counter!("raftmq_dropped_log_lines_total").absolute(dropped);
            // Aggregating takes time for each sample, and counting the open files for each
            // connection, so neither may delay requests.
            let upkeep = upkeep.clone();
            let process = process.clone();
            let sample = move || {
                upkeep.run_upkeep();
                process.collect();
            };
            let _ = tokio::task::spawn_blocking(sample).await;
        }
    });
    Ok(handle)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the finite bucket bounds that a scrape shows for the histogram `name`.
    fn scraped_bounds(name: &'static str) -> Vec<f64> {
        let recorder = builder_with_buckets().unwrap().build_recorder();
        metrics::with_local_recorder(&recorder, || metrics::histogram!(name).record(1.0));
        let page = recorder.handle().render();
        let bounds = page.lines().filter_map(|line| line.split('"').nth(1)?.parse::<f64>().ok());
        bounds.filter(|bound| bound.is_finite()).collect()
    }

    #[test]
    fn latency_buckets_cover_their_range_in_steps_of_at_most_25_percent() {
        for (name, min, max) in [
            ("rocketmq_rpc_latency_milliseconds", 0.05, 10_000.0),
            ("raftmq_log_flush_seconds", 0.000_001, 60.0),
            ("raftmq_delay_lateness_seconds", 0.001, 3_000.0),
            ("raftmq_state_lock_seconds", 0.001, 10.0),
        ] {
            let bounds = scraped_bounds(name);
            assert_eq!((bounds.first(), bounds.last()), (Some(&min), Some(&max)), "{name}");
            for pair in bounds.windows(2) {
                assert!(pair[1] / pair[0] < 1.250_001, "{name}: {pair:?}");
            }
        }
    }

    #[test]
    fn request_latency_has_the_bucket_bounds_of_rocketmq() {
        let bounds = scraped_bounds("rocketmq_rpc_latency_milliseconds");
        for bound in [1.0, 3.0, 5.0, 7.0, 10.0, 100.0, 1_000.0, 2_000.0, 3_000.0] {
            assert!(bounds.contains(&bound), "{bound}");
        }
    }
}

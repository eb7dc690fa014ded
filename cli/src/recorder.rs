//! The process-wide Prometheus metrics recorder. All nodes of `raftmq dev` share it.

use std::time::Duration;

use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use raftmq_proto::metric_help;

use crate::exit::Failure;
use crate::logging;

/// The interval at which buffered histogram samples are aggregated, so that they do not accumulate
/// when the metrics are not scraped. The process metrics are sampled at the same interval.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// Buckets from 50 us (a request served from memory) to 10 s, about three per decade.
const SECONDS_BUCKETS: [f64; 16] = [
    0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5,
    1.0, 2.5, 10.0,
];
/// The buckets of RocketMQ's `rocketmq_rpc_latency`, so that existing dashboards keep working.
const MILLISECONDS_BUCKETS: [f64; 9] = [1.0, 3.0, 5.0, 7.0, 10.0, 100.0, 1_000.0, 2_000.0, 3_000.0];
/// Buckets for batch sizes, such as the number of messages in a log entry.
const COUNT_BUCKETS: [f64; 13] =
    [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1_024.0, 2_048.0, 4_096.0];

/// Installs the global recorder and spawns its upkeep task. The suffix of a histogram's name
/// selects its buckets.
pub fn install() -> Result<PrometheusHandle, Failure> {
    let suffix = |unit: &str| Matcher::Suffix(unit.to_owned());
    let handle = PrometheusBuilder::new()
        .set_buckets_for_metric(suffix("_seconds"), &SECONDS_BUCKETS)
        .and_then(|builder| {
            builder.set_buckets_for_metric(suffix("_milliseconds"), &MILLISECONDS_BUCKETS)
        })
        .and_then(|builder| {
            builder.set_buckets_for_metric(suffix("_latency"), &MILLISECONDS_BUCKETS)
        })
        .and_then(|builder| builder.set_buckets_for_metric(suffix("_per_entry"), &COUNT_BUCKETS))
        .and_then(|builder| builder.set_buckets_for_metric(suffix("_per_flush"), &COUNT_BUCKETS))
        .and_then(PrometheusBuilder::install_recorder)
        .map_err(|error| Failure::failed(format!("failed to set up metrics: {error}")))?;
    for (name, help) in metric_help::ALL {
        // The exporter keeps help texts by name, regardless of the type of the metric.
        metrics::describe_gauge!(*name, *help);
    }
    let upkeep = handle.clone();
    tokio::spawn(async move {
        let mut ticks = tokio::time::interval(UPKEEP_INTERVAL);
        loop {
            ticks.tick().await;
            let dropped = logging::dropped_lines();
            metrics::counter!("raftmq_dropped_log_lines_total").absolute(dropped);
            upkeep.run_upkeep();
            // Counting the open files reads a directory with an entry for each connection.
            let _ = tokio::task::spawn_blocking(record_process_metrics).await;
        }
    });
    Ok(handle)
}

/// Samples Prometheus's standard `process_` metrics. `metrics_process::Collector` cannot do that,
/// because it reports to the recorder of an older version of `metrics`.
fn record_process_metrics() {
    let process = metrics_process::collector::collect();
    if let Some(seconds) = process.cpu_seconds_total {
        metrics::describe_counter!(
            "process_cpu_seconds_total",
            "Total user and system CPU time spent in seconds."
        );
        metrics::counter!("process_cpu_seconds_total").absolute(seconds as u64);
    }
    let gauges = [
        ("process_max_fds", process.max_fds, "Maximum number of open file descriptors."),
        ("process_open_fds", process.open_fds, "Number of open file descriptors."),
        (
            "process_resident_memory_bytes",
            process.resident_memory_bytes,
            "Resident memory size in bytes.",
        ),
        (
            "process_start_time_seconds",
            process.start_time_seconds,
            "Start time of the process since unix epoch in seconds.",
        ),
        ("process_threads", process.threads, "Number of OS threads in the process."),
        (
            "process_virtual_memory_bytes",
            process.virtual_memory_bytes,
            "Virtual memory size in bytes.",
        ),
        (
            "process_virtual_memory_max_bytes",
            process.virtual_memory_max_bytes,
            "Maximum amount of virtual memory available in bytes.",
        ),
    ];
    for (name, value, help) in gauges {
        if let Some(value) = value {
            metrics::describe_gauge!(name, help);
            metrics::gauge!(name).set(value as f64);
        }
    }
}

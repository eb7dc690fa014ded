//! The latency histograms of client requests.

use std::collections::HashMap;
use std::time::Duration;

use foldhash::fast::RandomState;
use metrics::{Histogram, Label};
use raftmq_env::sync::RwLock;

/// The labels `protocol_type`, `request_code` and `response_code`. Their values are constants, which
/// bounds the number of series.
type RequestLabels = [&'static str; 3];

/// A node's handles to the series of `rocketmq_rpc_latency_milliseconds`.
///
/// Looking up a series in the recorder means building, hashing and comparing five labels, so each
/// series is looked up only for its first request. The recorder must be installed by then.
#[derive(Default)]
pub(crate) struct RequestLatencies(RwLock<HashMap<RequestLabels, Histogram, RandomState>>);

impl RequestLatencies {
    /// Records the latency of a request. `node_labels` is called only for a new series.
    pub(crate) fn record(
        &self,
        request: RequestLabels,
        node_labels: impl FnOnce() -> Vec<Label>,
        latency: Duration,
    ) {
        let latency_ms = latency.as_secs_f64() * 1e3;
        if let Some(histogram) = self.0.read().get(&request) {
            return histogram.record(latency_ms);
        }
        let names = ["protocol_type", "request_code", "response_code"];
        let mut labels = node_labels();
        labels.extend(names.into_iter().zip(request).map(|(name, value)| Label::new(name, value)));
        let histogram = metrics::histogram!("rocketmq_rpc_latency_milliseconds", labels);
        histogram.record(latency_ms);
        self.0.write().insert(request, histogram);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_built_once_per_series() {
        let latencies = RequestLatencies::default();
        let mut built = Vec::new();
        for response in ["ok", "ok", "error", "ok"] {
            let node_labels = || {
                built.push(response);
                Vec::new()
            };
            latencies.record(["grpc", "send_message", response], node_labels, Duration::ZERO);
        }
        assert_eq!(built, ["ok", "error"]);
    }
}

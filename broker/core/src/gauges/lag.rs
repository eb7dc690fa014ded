//! Consumer lag gauges.

use crate::metrics::{MetricsPage, SERIES_MAX};
use crate::node::Node;
use crate::node::progress::Progress;

/// Writes the lag gauges for at most [`SERIES_MAX`] subscriptions. If there are more, all those without
/// lag are omitted.
pub(super) fn write(node: &Node, page: &mut MetricsPage) {
    let all = node.subscriptions(None, None);
    let is_within_limit = all.len() <= SERIES_MAX;
    let mut written = 0;
    let mut is_truncated = false;
    for ids in all {
        let Some(Progress { subscription, lag, expired, .. }) = node.progress(ids) else {
            continue;
        };
        let is_included = is_within_limit || lag.lag_count > 0;
        if !is_included || written >= SERIES_MAX {
            is_truncated = true;
            continue;
        }
        written += 1;
        let mut labels = vec![
            ("consumer_group", subscription.group.as_str()),
            ("topic", subscription.topic.as_str()),
            ("is_retry", if subscription.is_retry { "true" } else { "false" }),
            ("is_system", "false"),
        ];
        if !subscription.client_id.is_empty() {
            labels.push(("client_id", subscription.client_id.as_str()));
        }
        let undelivered_count = lag.ready_count + lag.held_count;
        page.add_gauge("rocketmq_consumer_lag_messages", &labels, lag.lag_count);
        page.add_gauge("rocketmq_consumer_inflight_messages", &labels, lag.inflight_count);
        page.add_gauge("raftmq_consumer_retry_messages", &labels, lag.retry_count);
        page.add_gauge("rocketmq_consumer_ready_messages", &labels, undelivered_count);
        page.add_gauge("rocketmq_consumer_lag_latency_milliseconds", &labels, lag.lag_ms);
        page.add_gauge("rocketmq_consumer_queueing_latency_milliseconds", &labels, lag.queueing_ms);
        let counter = ("raftmq_expired_unconsumed_messages_total", "counter");
        page.add_sample(counter, "", &labels, expired.count);
    }
    page.set_truncated("rocketmq_consumer_lag_messages", is_truncated);
}

//! Admin handlers for the statistics and configuration of a broker.

use std::time::Duration;

use raftmq_proto::ids::{QueueId, QueueOffset, TopicId};
use raftmq_proto::names;
use raftmq_proto::remoting::{Frame, PENDING_COUNT_STAT};
use raftmq_transport::Tls;
use serde_json::{Value, json};

use super::{MINUTE, RemotingError, groups, is_spare};
use crate::codes::bad_request;
use crate::request::ClientRequest;
use raftmq_core::request::RequestError;
use raftmq_core::service::throughput::{FlowStats, GetThroughput};
use raftmq_raft_store::clock;
use raftmq_state::Queue;

/// The statistics that the Prometheus exporter requires but RaftMQ has no equivalent for. They are
/// reported as 0.
const PLACEHOLDER_STATS: [&str; 22] = [
    "dispatchMaxBuffer",
    "getMessageEntireTimeMax",
    "remainTransientStoreBufferNumbs",
    "getMissTps",
    "sendThreadPoolQueueCapacity",
    "pullThreadPoolQueueCapacity",
    "queryThreadPoolQueueCapacity",
    "sendThreadPoolQueueSize",
    "sendThreadPoolQueueHeadWaitTimeMills",
    "pullThreadPoolQueueSize",
    "pullThreadPoolQueueHeadWaitTimeMills",
    "queryThreadPoolQueueSize",
    "queryThreadPoolQueueHeadWaitTimeMills",
    "pageCacheLockTimeMills",
    "consumeQueueDiskRatio",
    "commitLogMinOffset",
    "dispatchBehindBytes",
    "putMessageAverageSize",
    "putMessageEntireTimeMax",
    "putMessageSizeTotal",
    "remainHowManyDataToFlush",
    "startAcceptSendRequestTimeStamp",
];

/// Handles `GET_BROKER_RUNTIME_INFO` and returns a `KVTable`.
pub(super) async fn runtime(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let [incoming, outgoing] =
        if is_spare(request) { Default::default() } else { request.call(&GetThroughput).await? };
    let rates = |flow: FlowStats| flow.per_second.map(|rate| format!("{rate:.2}")).join(" ");
    let mut table: serde_json::Map<String, Value> =
        PLACEHOLDER_STATS.iter().map(|name| ((*name).to_owned(), json!("0"))).collect();
    let replica = request.replica();
    let node = replica.raft_status();
    let free = node.disk_free_bytes;
    let total = node.disk_total_bytes.max(1);
    let started_ms = replica.started_ms();
    let pending_count = replica.run_blocking(|replica| Ok(replica.pending_count())).await?;
    let values = [
        ("brokerVersionDesc", concat!("RaftMQ ", env!("CARGO_PKG_VERSION")).to_owned()),
        ("brokerActive", "true".to_owned()),
        ("brokerVersion", Frame::request(0).version.to_string()),
        ("bootTimestamp", started_ms.to_string()),
        ("earliestMessageTimeStamp", replica.oldest_message_ms().to_string()),
        ("runtime", uptime(clock::system_ms().saturating_sub(started_ms) / 1000)),
        ("putTps", rates(incoming)),
        ("getFoundTps", rates(outgoing)),
        ("getTotalTps", rates(outgoing)),
        ("getTransferredTps", rates(outgoing)),
        ("getTransferedTps", rates(outgoing)),
        ("msgPutTotalYesterdayMorning", incoming.day_begins[0].to_string()),
        ("msgPutTotalTodayMorning", incoming.day_begins[1].to_string()),
        ("msgPutTotalTodayNow", incoming.total.to_string()),
        ("msgGetTotalYesterdayMorning", outgoing.day_begins[0].to_string()),
        ("msgGetTotalTodayMorning", outgoing.day_begins[1].to_string()),
        ("msgGetTotalTodayNow", outgoing.total.to_string()),
        ("putMessageTimesTotal", incoming.total.to_string()),
        ("putMessageDistributeTime", "null".to_owned()),
        ("commitLogDirCapacity", format!("Total : {total} bytes, Free : {free} bytes.")),
        ("commitLogDiskRatio", format!("{:.4}", 1.0 - free as f64 / total as f64)),
        // The tools subtract `commitLogMinOffset`, which is reported as 0, to get the log size.
        ("commitLogMaxOffset", node.log_bytes.to_string()),
        (PENDING_COUNT_STAT, pending_count.to_string()),
    ];
    table.extend(values.into_iter().map(|(name, text)| (name.to_owned(), json!(text))));
    Ok(json!({ "table": table }).to_string())
}

/// Formats an uptime in the format of RocketMQ's `runtime` statistic.
fn uptime(seconds: u64) -> String {
    let days = seconds / 86_400;
    let hours = seconds / 3_600 % 24;
    let minutes = seconds / 60 % 60;
    let seconds = seconds % 60;
    format!("[ {days} days, {hours} hours, {minutes} minutes, {seconds} seconds ]")
}

/// Handles `GET_BROKER_CONFIG` and returns `key=value` lines. `mqadmin exportConfigs` of RocketMQ
/// 4.9 requires all keys except `namesrvAddr` and `listenPort`.
pub(super) fn config(request: &ClientRequest<'_>) -> String {
    let config = request.service().config();
    let settings = request.service().settings();
    let lines = [
        ("brokerName", config.broker_group.clone()),
        ("brokerClusterName", config.cluster.clone()),
        ("brokerId", "0".to_owned()),
        ("brokerRole", "SYNC_MASTER".to_owned()),
        ("brokerPermission", "6".to_owned()),
        ("listenPort", request.session.local_address.port().to_string()),
        ("namesrvAddr", config.name_servers.join(";")),
        ("autoCreateTopicEnable", settings.auto_create_topics().to_string()),
        ("autoCreateSubscriptionGroup", settings.auto_create_groups().to_string()),
        ("fileReservedTime", (settings.retention().as_secs() / 3600).to_string()),
        ("flushDiskType", "SYNC_FLUSH".to_owned()),
        ("filterServerNums", "0".to_owned()),
        ("maxMessageSize", settings.message_bytes_max().to_string()),
        ("messageDelayLevel", raftmq_core::config::delay_levels_text(&settings)),
        ("aclEnable", settings.require_auth().to_string()),
        ("timerMaxDelaySec", (settings.delay_max_ms() / 1000).to_string()),
        ("transactionTimeOut", settings.transaction_timeout_ms().to_string()),
        ("transactionCheckInterval", settings.transaction_check_interval_ms().to_string()),
        ("transactionCheckMax", settings.transaction_check_max().to_string()),
        ("defaultTopicQueueNums", raftmq_proto::route::QUEUES_DEFAULT.to_string()),
        ("defaultMessageRequestMode", "PULL".to_owned()),
        ("rejectTransactionMessage", "false".to_owned()),
        ("enableLmq", "false".to_owned()),
        ("enableMultiDispatch", "false".to_owned()),
        ("messageStorePlugIn", String::new()),
        ("msgTraceTopicName", names::TRACE_TOPIC.to_owned()),
        ("slaveReadEnable", "false".to_owned()),
        ("traceOn", "true".to_owned()),
        ("traceTopicEnable", "true".to_owned()),
        ("useTLS", (config.tls != Tls::Off).to_string()),
    ];
    lines.map(|(key, value)| format!("{key}={value}\n")).concat()
}

/// Handles `VIEW_BROKER_STATS_DATA` and returns the throughput of the broker, a topic or a group
/// over the last minute, hour and day.
///
/// For the broker, the hour value is extrapolated from the last 10 minutes, and the day value
/// starts at midnight UTC. For a consumer group, the minute value counts actual deliveries. The
/// hour and day values count the messages that were stored in the period and are below the group's
/// committed offset.
pub(super) async fn rates(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let name = request.field("statsName");
    let key = request.field("statsKey");
    if is_spare(request) {
        return Ok(stats_data_json([0.0; 3]));
    }
    let (topic, group) = match (name, key.split_once('@')) {
        ("BROKER_PUT_NUMS" | "BROKER_GET_NUMS", _) => {
            let [incoming, outgoing] = request.call(&GetThroughput).await?;
            let flow = if name == "BROKER_PUT_NUMS" { incoming } else { outgoing };
            let today = flow.total.saturating_sub(flow.day_begins[1]) as f64;
            let [_, minute, ten_minutes] = flow.per_second;
            return Ok(stats_data_json([minute * 60.0, ten_minutes * 3600.0, today]));
        }
        ("TOPIC_PUT_NUMS" | "TOPIC_PUT_SIZE", _) => (key, None),
        ("GROUP_GET_NUMS" | "GROUP_GET_SIZE" | "SNDBCK_PUT_NUMS", Some((topic, group))) => {
            (topic, Some(group))
        }
        _ => return Err(bad_request(format!("unknown statistic {name} for key {key}"))),
    };
    if let ("SNDBCK_PUT_NUMS", Some(group)) = (name, group) {
        let mut counts = [0.0; 3];
        for ((_, period), count) in PERIODS.iter().zip(&mut counts) {
            *count = request.replica().count_retries(topic, group, *period).await as f64;
        }
        return Ok(stats_data_json(counts));
    }
    let (topic_id, queues) = queue_spans(request, topic, group)?;
    let in_bytes = name.ends_with("_SIZE");
    let replica = request.replica();
    let sums = replica.run_blocking(move |replica| {
        Ok(PERIODS.map(|(_, period)| {
            let sums = queues.iter().map(|(queue_id, queue, end)| {
                let count = replica.count_recent(topic_id, *queue_id, *queue, *end, period);
                if in_bytes {
                    count as f64 * replica.mean_bytes(topic_id, *queue_id, *end, count)
                } else {
                    count as f64
                }
            });
            sums.sum::<f64>()
        }))
    });
    let mut sums = sums.await?;
    if let Some(group) = group {
        let throughput = groups::consumed(request, group, topic).await?;
        sums[0] = if in_bytes { throughput.bytes } else { throughput.messages };
    }
    Ok(stats_data_json(sums))
}

/// A queue's ID, its offset range, and the offset up to which messages are counted.
type QueueSpan = (QueueId, Queue, QueueOffset);

/// Returns a topic's ID and its queues. Each span ends at the committed offset of
/// `group`, or at the end of the queue if no group is given.
fn queue_spans(
    request: &ClientRequest<'_>,
    topic: &str,
    group: Option<&str>,
) -> Result<(TopicId, Vec<QueueSpan>), RequestError> {
    let replica = request.replica();
    let found = replica.topic(topic)?;
    let spans = if let Some(group) = group {
        request.service().group_id(group)?;
        let rows = replica.queue_progress(group, &[topic.to_owned()]);
        rows.into_iter().map(|row| (row.queue_id, row.queue, row.offset)).collect()
    } else {
        let queues = QueueId::all().zip(found.queues);
        queues.map(|(queue_id, queue)| (queue_id, queue, queue.max)).collect()
    };
    Ok((found.id, spans))
}

/// Formats the sums for a minute, an hour and a day as a `BrokerStatsData`.
fn stats_data_json(sums: [f64; 3]) -> String {
    let stats = PERIODS.iter().zip(sums).map(|((name, period), sum)| {
        let per_second = sum / period.as_secs_f64();
        ((*name).to_owned(), json!({ "avgpt": 0.0, "sum": sum.round() as u64, "tps": per_second }))
    });
    Value::Object(stats.collect()).to_string()
}

const PERIODS: [(&str, Duration); 3] = [
    ("statsMinute", MINUTE),
    ("statsHour", Duration::from_secs(3600)),
    ("statsDay", Duration::from_secs(24 * 3600)),
];

//! Admin handlers for consumer groups: configuration, offsets and connected clients.

use std::collections::{BTreeMap, BTreeSet};

use raftmq_proto::ids::{QueueId, QueueOffset};
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::raftmq::start::Kind;
use raftmq_proto::remoting::{Frame, SETTINGS_FIELD, encode_settings};
use raftmq_proto::signature::without_credentials;
use raftmq_proto::{names, raftmq as wire};
use serde::Deserialize;
use serde_json::{Value, json};
use tonic::{Code, Request};

use super::topics::data_version;
use super::{
    MINUTE, RemotingError, admin_service, catch_up, copied_settings, ignore_not_found, is_spare,
    message_queue_json, object_keyed_map, request_for,
};
use crate::codes;
use crate::codes::bad_request;
use crate::consume::read_by_physical_offset;
use crate::request::ClientRequest;
use crate::session::Session;
use raftmq_admin::handlers::ATTEMPTS_MAX;
use raftmq_admin::replica::{QueueProgress, Replica};
use raftmq_admin::service::RequestJson;
use raftmq_core::clients::notification::{ClientQuery, Recipient};
use raftmq_core::clients::{ConsumeFrom, Member, Profile};
use raftmq_core::metrics::throughput::ConsumedVolume;
use raftmq_core::request::Resources;
use raftmq_core::service::members::ListGroupClients;
use raftmq_core::service::throughput::GetConsumed;
use raftmq_raft_store::clock;

/// RocketMQ's `SubscriptionGroupConfig`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SubscriptionGroupConfig {
    pub(super) group_name: String,
    #[serde(default = "retries_default")]
    retry_max_times: i64,
    #[serde(default)]
    consume_message_orderly: bool,
    consume_enable: Option<bool>,
    consume_broadcast_enable: Option<bool>,
    group_retry_policy: Option<RetryPolicy>,
    consume_timeout_minute: Option<u32>,
    /// The attributes to set (`+name`) or to remove (`-name`).
    attributes: Option<std::collections::BTreeMap<String, String>>,
    /// See [`SETTINGS_FIELD`].
    #[serde(default)]
    raftmq_settings: String,
    pub(super) retry_queue_nums: Option<Value>,
    broker_id: Option<Value>,
    which_broker_when_consume_slowly: Option<Value>,
    notify_consumer_ids_changed_enable: Option<Value>,
    group_sys_flag: Option<Value>,
    subscription_data_set: Option<Value>,
}

impl SubscriptionGroupConfig {
    /// Returns the maximum number of delivery attempts, which includes the first delivery.
    fn max_attempts(&self) -> Result<u32, RemotingError> {
        let retries = u32::try_from(self.retry_max_times).ok();
        retries.filter(|retries| *retries < ATTEMPTS_MAX).map(|retries| retries + 1).ok_or_else(
            || {
                let retries = self.retry_max_times;
                let max = ATTEMPTS_MAX - 1;
                bad_request(format!("retryMaxTimes {retries} is out of range: expected 0 to {max}"))
            },
        )
    }

    /// Converts the attributes (`SubscriptionGroupAttributes` in RocketMQ).
    fn attribute_settings(&self) -> Result<wire::GroupSettings, RemotingError> {
        let mut settings = wire::GroupSettings::default();
        for (name, value) in self.attributes.iter().flatten() {
            let value = if name.starts_with('-') { "" } else { value };
            match (name.trim_start_matches(['+', '-']), value) {
                ("lite.bind.topic", _) => settings.lite_bind_topic = Some(value.to_owned()),
                ("lite.sub.model", "" | "Shared" | "Exclusive") => {
                    settings.lite_exclusive = Some(value == "Exclusive")
                }
                // As in RocketMQ, the attribute's presence counts, and not its value.
                ("lite.sub.wildcard", _) => settings.lite_wildcard = Some(!name.starts_with('-')),
                ("lite.sub.client.quota", _)
                    if value.is_empty() || value.parse::<u32>().is_ok() =>
                {
                    settings.lite_subscriptions_max = Some(value.parse().unwrap_or(0))
                }
                _ => {
                    return Err(bad_request(format!(
                        "attributes: {name:.100}={value:.100} is not supported; use lite.bind.topic, \
                         lite.sub.model (Shared or Exclusive), lite.sub.wildcard or lite.sub.client.quota"
                    )));
                }
            }
        }
        Ok(settings)
    }

    /// Rejects the settings that would have no effect, unless they have their default values.
    ///
    /// `consumeFromMinEnable` may have any value, because RocketMQ never reads it either.
    fn check_supported(&self) -> Result<(), RemotingError> {
        let single_broker = "a broker group has only broker ID 0";
        // Each row has a field, its value, the accepted values, and the reason why others are rejected.
        let fixed = [
            (
                "retryQueueNums",
                &self.retry_queue_nums,
                // The tools repeat the entry of a spare name.
                vec![json!(1), json!(0)],
                "a retry topic has one queue",
            ),
            ("brokerId", &self.broker_id, vec![json!(0)], single_broker),
            (
                "whichBrokerWhenConsumeSlowly",
                &self.which_broker_when_consume_slowly,
                vec![json!(1), json!(0)],
                single_broker,
            ),
            (
                "notifyConsumerIdsChangedEnable",
                &self.notify_consumer_ids_changed_enable,
                vec![json!(true)],
                "members are always notified when their group changes",
            ),
            ("groupSysFlag", &self.group_sys_flag, vec![json!(0)], "groups have no system flags"),
            (
                "subscriptionDataSet",
                &self.subscription_data_set,
                vec![json!([])],
                "members report their own subscriptions",
            ),
        ];
        for (name, value, accepted, reason) in fixed {
            if let Some(value) = value.as_ref().filter(|value| !accepted.contains(value)) {
                return Err(bad_request(format!(
                    "{name} {:.100} is not supported; use {}: {reason}",
                    value.to_string(),
                    accepted[0]
                )));
            }
        }
        Ok(())
    }
}

/// The backoff between delivery attempts (`GroupRetryPolicy` in RocketMQ 5).
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RetryPolicy {
    #[serde(rename = "type")]
    kind: String,
    customized_retry_policy: Option<CustomizedRetryPolicy>,
    exponential_retry_policy: Option<ExponentialRetryPolicy>,
}

/// A list of delays in milliseconds (`CustomizedRetryPolicy` in RocketMQ).
#[derive(Deserialize)]
struct CustomizedRetryPolicy {
    next: Vec<u64>,
}

/// An exponential backoff with delays in milliseconds (`ExponentialRetryPolicy` in RocketMQ).
#[derive(Deserialize)]
struct ExponentialRetryPolicy {
    initial: u64,
    max: u64,
    multiplier: f32,
}

/// The parameters that RocketMQ uses for an exponential policy without any.
const EXPONENTIAL_DEFAULT: ExponentialRetryPolicy =
    ExponentialRetryPolicy { initial: 5_000, max: 2 * 3_600_000, multiplier: 2.0 };

impl RetryPolicy {
    /// Converts the policy. Returns `None` for a customized policy without delays, which the tools
    /// send when they update an unrelated setting.
    fn backoff(self) -> Option<wire::Backoff> {
        if self.kind == "EXPONENTIAL" {
            let ExponentialRetryPolicy { initial, max, multiplier } =
                self.exponential_retry_policy.unwrap_or(EXPONENTIAL_DEFAULT);
            let delays_ms = Vec::new();
            return Some(wire::Backoff { delays_ms, initial_ms: initial, max_ms: max, multiplier });
        }
        let delays_ms = self.customized_retry_policy?.next;
        (!delays_ms.is_empty()).then(|| wire::Backoff { delays_ms, ..Default::default() })
    }
}

/// The size limit in bytes for the statistics of all groups. Clients reject responses larger than
/// 16 MiB.
const ALL_STATS_BYTES_MAX: usize = 8 << 20;

/// The default of `consumeTimeoutMinute`.
const CONSUME_TIMEOUT_MINUTES: u32 = 15;

fn retries_default() -> i64 {
    16
}

/// Handles `UPDATE_AND_CREATE_SUBSCRIPTION_GROUP`. The tools send it to every broker name, so it
/// must be idempotent.
pub(super) async fn create(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    put(request, crate::parse_json(&request.body)?).await
}

/// Creates or updates a consumer group.
pub(super) async fn put(
    request: &ClientRequest<'_>,
    config: SubscriptionGroupConfig,
) -> Result<String, RemotingError> {
    config.check_supported()?;
    let max_attempts = config.max_attempts()?;
    let attributes = config.attribute_settings()?;
    let mut settings = wire::GroupSettings {
        consume_timeout_minutes: config
            .consume_timeout_minute
            .map(|minutes| if minutes == CONSUME_TIMEOUT_MINUTES { 0 } else { minutes }),
        max_attempts: Some(max_attempts),
        // The tools send `false` by default, which would reorder the message groups of a JMS queue.
        fifo: Some(
            config.consume_message_orderly
                || raftmq_proto::names::is_derived_group(&config.group_name),
        ),
        backoff: config.group_retry_policy.and_then(RetryPolicy::backoff),
        paused: config.consume_enable.map(|is_enabled| !is_enabled),
        broadcasting_disabled: config.consume_broadcast_enable.map(|is_enabled| !is_enabled),
        ..attributes
    };
    let mut initial = copied_settings(&config.raftmq_settings)?.unwrap_or_else(|| settings.clone());
    if initial.binding.is_some() {
        // A copied subscription starts at the first message, because its backlog may already be here.
        initial.start = Some(wire::Start::default());
    }
    let create = wire::CreateGroupRequest {
        name: config.group_name.clone(),
        settings: Some(initial),
        validate_only: false,
    };
    request.service().authorize(&request.caller.access, Resources::group(&config.group_name))?;
    let find = || request.service().group(&config.group_name).ok();
    // Do not try to create an existing group, because the audit log would record a failure.
    let existing = match find() {
        Some(existing) => existing,
        None => match admin_service(request)
            .expecting(Code::AlreadyExists)
            .create_group(Request::new(create))
            .await
        {
            Ok(_) => return Ok(String::new()),
            Err(status) if status.code() == Code::AlreadyExists => {
                catch_up(request).await?;
                find().ok_or(status)?
            }
            Err(status) => return Err(status.into()),
        },
    };
    // The tools send `false` by default, so only a change from `true` gives up the order of FIFO topics.
    if existing.settings().fifo() && !config.consume_message_orderly {
        settings.concurrent = Some(true);
    }
    let changes_model = settings
        .lite_exclusive
        .is_some_and(|is_exclusive| is_exclusive != existing.settings().lite_exclusive());
    // Skip a no-op update, because a user who may create groups is not necessarily allowed
    // to update them.
    if changes_model || existing.settings().merged(&settings) != *existing.settings() {
        let update = wire::UpdateGroupRequest { name: config.group_name, settings: Some(settings) };
        admin_service(request).update_group(Request::new(update)).await?;
    }
    Ok(String::new())
}

/// Handles `DELETE_SUBSCRIPTION_GROUP` (`DeleteSubscriptionGroupRequestHeader`).
pub(super) async fn delete(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let delete =
        wire::DeleteGroupRequest { name: request.field("groupName").to_owned(), execute: true };
    ignore_not_found(
        admin_service(request).expecting(Code::NotFound).delete_group(Request::new(delete)).await,
    )
}

/// Handles `GET_ALL_SUBSCRIPTION_GROUP_CONFIG` and returns a `SubscriptionGroupWrapper`.
pub(super) async fn configs(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let replica = request.replica();
    let wants_settings = request.bool_field(SETTINGS_FIELD);
    let is_spare = is_spare(request);
    let body = replica.run_blocking(move |replica| {
        let revision = replica.revision();
        let groups = replica.groups();
        let groups = groups.iter().map(|group| {
            let mut config = group_config_json(group);
            if wants_settings {
                config[SETTINGS_FIELD] = encode_settings(group.settings()).into();
            }
            // `mqadmin exportMetadata` adds up the queue counts of all broker names.
            config["retryQueueNums"] = u8::from(!is_spare).into();
            (json!(group.name), config)
        });
        let version = data_version(revision);
        let groups = object_keyed_map(groups);
        Ok(format!(
            r#"{{"dataVersion":{version},"forbiddenTable":{{}},"subscriptionGroupTable":{groups}}}"#
        ))
    });
    Ok(body.await?)
}

/// Handles `GET_SUBSCRIPTION_GROUP_CONFIG` and returns a `SubscriptionGroupConfig`.
pub(super) fn config(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let mut group = request.service().group(request.field("group"))?;
    let visibility = request.service().visibility(&request.caller.access);
    group.settings_mut().lite_bind_topic.take_if(|topic| !visibility.sees_topic(topic));
    Ok(group_config_json(&group).to_string())
}

fn group_config_json(group: &wire::GroupRecord) -> Value {
    let settings = group.settings();
    let timeout_minutes = settings.consume_timeout_minutes.filter(|minutes| *minutes > 0);
    let mut config = json!({
        "attributes": {},
        "brokerId": 0,
        "consumeBroadcastEnable": !group.settings().broadcasting_disabled(),
        "consumeEnable": !group.settings().paused(),
        "consumeFromMinEnable": true,
        "consumeMessageOrderly": group.settings().fifo(),
        "consumeTimeoutMinute": timeout_minutes.unwrap_or(CONSUME_TIMEOUT_MINUTES),
        "groupName": group.name,
        "groupSysFlag": 0,
        "notifyConsumerIdsChangedEnable": true,
        "retryMaxTimes": group.settings().max_attempts().saturating_sub(1),
        "retryQueueNums": 1,
        "whichBrokerWhenConsumeSlowly": 1,
    });
    if !settings.lite_bind_topic().is_empty() {
        config["attributes"]["lite.bind.topic"] = json!(settings.lite_bind_topic());
        config["attributes"]["lite.sub.client.quota"] =
            json!(raftmq_state::lite_subscriptions_max(group).to_string());
    }
    if settings.lite_wildcard() {
        config["attributes"]["lite.sub.wildcard"] = json!("true");
    }
    if settings.lite_exclusive() {
        config["attributes"]["lite.sub.model"] = json!("Exclusive");
    }
    if let Some(policy) = group.settings().backoff.as_ref().and_then(retry_policy) {
        config["groupRetryPolicy"] = policy;
    }
    config
}

/// Converts a backoff to the JSON form of [`RetryPolicy`]. Returns `None` for a fractional
/// multiplier, because the tools support only integers and would write back a wrong value.
fn retry_policy(backoff: &wire::Backoff) -> Option<Value> {
    let wire::Backoff { delays_ms, initial_ms, max_ms, multiplier } = backoff;
    if !delays_ms.is_empty() {
        let policy = json!({ "next": delays_ms });
        return Some(json!({ "type": "CUSTOMIZED", "customizedRetryPolicy": policy }));
    }
    let whole = *multiplier as u64;
    let policy = json!({ "initial": initial_ms, "max": max_ms, "multiplier": whole });
    (whole as f32 == *multiplier)
        .then(|| json!({ "type": "EXPONENTIAL", "exponentialRetryPolicy": policy }))
}

/// Handles `GET_CONSUME_STATS` and returns a group's `ConsumeStats` for the named topics, or for
/// all its topics if the request names none.
///
/// Unknown topics are skipped, and an unknown group has no offsets. Neither is an error, because
/// the tools query the brokers of all clusters and abort at the first error. Connectors also ask
/// for the offsets of a group before its first start.
pub(super) async fn progress(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let group = request.field("consumerGroup");
    let mut topics: BTreeSet<&str> = match request.field("topicList") {
        "" => [request.field("topic")].into(),
        list => list.split(';').collect(),
    };
    topics.remove("");
    for topic in &topics {
        request.service().authorize(&request.caller.access, Resources::topic(topic))?;
    }
    // The rate of several named topics is approximated by the group's total rate.
    let only_topic = if topics.len() == 1 { topics.first().copied() } else { None };
    let throughput = if is_spare(request) {
        ConsumedVolume::default()
    } else {
        consumed(request, group, only_topic.unwrap_or("")).await?
    };
    let group = group.to_owned();
    let topics: Vec<String> = topics.into_iter().map(str::to_owned).collect();
    let replica = request.replica();
    let visibility = request.service().visibility(&request.caller.access);
    let read = replica.run_blocking(move |replica| {
        let mut progress = replica.queue_progress(&group, &topics);
        progress.retain(|queue| visibility.sees_topic(&queue.topic));
        Ok(consume_stats_json(replica, &throughput, &progress))
    });
    Ok(read.await?)
}

/// Handles `QUERY_CONSUME_TIME_SPAN` and returns a `QueryConsumeTimeSpanBody`. The store time of a
/// message that does not exist is -1.
pub(super) async fn time_spans(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let group = request.field("group").to_owned();
    let topic = request.field("topic").to_owned();
    request.service().topic_id(&topic)?;
    if is_spare(request) {
        return Ok(json!({ "consumeTimeSpanSet": [] }).to_string());
    }
    let replica = request.replica();
    let read = replica.run_blocking(move |replica| {
        let span = |row: QueueProgress| {
            let QueueProgress { queue_id, queue, offset, .. } = row;
            let stored_ms = |from: QueueOffset| replica.store_time_from(&row, from);
            let time = |from| stored_ms(from).map_or(-1, |time_ms| time_ms as i64);
            let delay_ms =
                stored_ms(offset).map(|time_ms| replica.wall_ms().saturating_sub(time_ms));
            json!({
                "consumeTimeStamp": time(offset.saturating_sub(1)),
                "delayTime": delay_ms.unwrap_or(0),
                "maxTimeStamp": time(queue.max.saturating_sub(1)),
                "messageQueue": message_queue_json(replica.broker_group(), &row.topic, queue_id),
                "minTimeStamp": time(queue.min),
            })
        };
        let rows = replica.queue_progress(&group, &[topic]);
        let spans: Vec<_> = rows.into_iter().map(span).collect();
        Ok(json!({ "consumeTimeSpanSet": spans }).to_string())
    });
    Ok(read.await?)
}

/// Returns what a group consumed from a topic in the last minute. An empty `topic` selects all
/// topics.
pub(super) async fn consumed(
    request: &ClientRequest<'_>,
    group: &str,
    topic: &str,
) -> Result<ConsumedVolume, RemotingError> {
    let topic = (!topic.is_empty()).then(|| topic.to_owned());
    let query = GetConsumed { groups: vec![group.to_owned()], topic };
    Ok(request.call(&query).await?.pop().unwrap_or_default())
}

/// Formats a `ConsumeStats` body. `throughput` is the group's consumption in the last minute. This
/// blocks, because it reads the state store once per queue.
fn consume_stats_json(
    replica: &Replica,
    throughput: &ConsumedVolume,
    rows: &[QueueProgress],
) -> String {
    let offsets = object_keyed_map(rows.iter().map(|row| {
        let offsets = json!({
            "brokerOffset": row.queue.max,
            "consumerOffset": row.offset,
            "lastTimestamp": replica.store_time_before(row.topic_id, row.queue_id, row.offset),
            "pullOffset": row.offset,
        });
        (message_queue_json(replica.broker_group(), &row.topic, row.queue_id), offsets)
    }));
    let per_second = throughput.messages / MINUTE.as_secs_f64();
    [&format!(r#"{{"consumeTps":{per_second},"offsetTable":"#), &offsets, "}"].concat()
}

/// Handles `GET_BROKER_CONSUME_STATS` and returns a `ConsumeStatsList` with the offsets of all
/// groups and their total lag.
pub(super) async fn all_progress(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let groups = request.replica().group_names();
    let query = GetConsumed { groups, topic: None };
    let throughputs = request.call(&query).await?;
    let address = json!(request.session.local_address.to_string());
    let replica = request.replica();
    let read = replica.run_blocking(move |replica| {
        // The response can be large, so it is written into one buffer.
        let mut body = format!(r#"{{"brokerAddr":{address},"consumeStatsList":["#);
        let mut total_lag = 0;
        for (group, throughput) in query.groups.into_iter().zip(throughputs) {
            if body.len() > ALL_STATS_BYTES_MAX {
                return Ok(None);
            }
            let rows = replica.queue_progress(&group, &[]);
            if rows.is_empty() {
                continue;
            }
            total_lag +=
                rows.iter().map(|row| row.queue.max.distance_from(row.offset)).sum::<u64>();
            let stats = consume_stats_json(replica, &throughput, &rows);
            drop(rows);
            let separator = if body.ends_with('[') { "" } else { "," };
            body.extend([separator, "{", &json!(group).to_string(), ":[", &stats, "]}"]);
        }
        body += &format!(r#"],"totalDiff":{total_lag}}}"#);
        body.shrink_to_fit();
        Ok(Some(body))
    });
    let text = "too many consumer groups for one response; query one group with consumerProgress";
    read.await?.ok_or_else(|| bad_request(text))
}

/// Handles `QUERY_TOPICS_BY_CONSUMER` and returns the topics that a group consumes as a
/// `TopicList`.
pub(super) fn topics(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    // As in RocketMQ, a group that does not exist consumes no topics.
    let topics = request.replica().consumed_topic_names(request.field("group")).unwrap_or_default();
    let visibility = request.service().visibility(&request.caller.access);
    let topics: Vec<_> = topics.into_iter().filter(|name| visibility.sees_topic(name)).collect();
    Ok(json!({ "topicList": topics }).to_string())
}

/// Handles `CLONE_GROUP_OFFSET` (`CloneGroupOffsetRequestHeader`), which copies the offsets of
/// `srcGroup` to `destGroup`, in one topic or in all topics except the retry topic of `srcGroup`.
pub(super) async fn clone_offsets(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let source = request.field("srcGroup");
    let group = request.field("destGroup");
    request.service().authorize(&request.caller.access, Resources::group(group))?;
    let mut topics = request.replica().consumed_topic_names(source)?;
    match request.field("topic") {
        "" => topics.retain(|topic| !topic.starts_with(names::RETRY_PREFIX)),
        topic => topics = vec![topic.to_owned()],
    }
    request.session.service.ensure_exists(request.caller, Resources::group(group)).await?;
    for topic in topics {
        let owner = request.replica().remote_owner(&topic);
        let to = Some(To::SourceGroup(source.to_owned()));
        let reset = wire::ResetOffsetRequest {
            group: group.to_owned(),
            topic,
            to,
            execute: true,
            ..Default::default()
        };
        admin_service(request).reset_offset(request_for(owner.as_deref(), reset)).await?;
    }
    Ok(String::new())
}

/// Handles `INVOKE_BROKER_TO_RESET_OFFSET` (`ResetOffsetRequestHeader`), which moves a group's
/// offsets in a topic backward or forward. The members resume at the new offsets after a few
/// seconds.
///
/// The tools repeat the request at the spare names. A spare skips the reset if all queues are already
/// at the new offsets with no message in flight, because each reset interrupts the members.
pub(super) async fn reset(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let topic = request.field("topic").to_owned();
    // The admin service reports both with one status, but RocketMQ has a response code for each.
    request.service().topic_id(&topic)?;
    request.service().group_id(request.field("group"))?;
    // `queueId` selects a single queue, and `offset` a position in it. Both are -1 or absent if
    // they are not used.
    let queue_id = request.unsigned_field("queueId").map(|_| request.queue_id()).transpose()?;
    let single_offset = queue_id.and_then(|_| request.unsigned_field("offset"));
    let to = match (single_offset, request.int_field("timestamp").map(u64::try_from)) {
        (Some(offset), _) => To::Offset(offset),
        (None, None) => return Err(bad_request("the timestamp is missing")),
        (None, Some(time_ms)) => To::Position(match time_ms {
            // A timestamp of -1 means the end of the queue.
            Err(_) => wire::Start { kind: Kind::Latest.into(), timestamp_ms: 0 },
            Ok(0) => wire::Start { kind: Kind::Earliest.into(), timestamp_ms: 0 },
            Ok(timestamp_ms) => wire::Start { kind: Kind::Timestamp.into(), timestamp_ms },
        }),
    };
    let mut reset = wire::ResetOffsetRequest {
        group: request.field("group").to_owned(),
        topic: topic.clone(),
        queue_id: queue_id.map(QueueId::get),
        to: Some(to),
        execute: true,
        ..Default::default()
    };
    let rewind_only = !request.bool_field("isForce");
    let is_spare = is_spare(request);
    if single_offset.is_none() && (is_spare || rewind_only) {
        let preview = wire::ResetOffsetRequest { execute: false, ..reset.clone() };
        let preview = admin_service(request).reset_offset(Request::new(preview)).await?;
        let queues = preview.into_inner().queues;
        if rewind_only && queues.iter().any(|queue| queue.to_offset > queue.from_offset) {
            return Err(bad_request(
                "the reset would skip messages: choose an earlier time, or force it (-f true)",
            ));
        }
        let is_at_target = |queue: &wire::ResetQueue| {
            queue.from_offset == queue.to_offset && queue.inflight_count == 0
        };
        reset.execute = queue_id.is_some() || !is_spare || !queues.iter().all(is_at_target);
    }
    let queues =
        admin_service(request).reset_offset(Request::new(reset)).await?.into_inner().queues;
    let offsets: Vec<_> =
        queues.into_iter().map(|queue| (queue.queue_id(), queue.to_offset())).collect();
    Ok(offset_table(request.session, &topic, &offsets))
}

/// Formats offsets by queue as a `ResetOffsetBody`, which both the tools and the clients read.
fn offset_table(session: &Session, topic: &str, offsets: &[(QueueId, QueueOffset)]) -> String {
    let offsets = offsets.iter().map(|(id, offset)| {
        (message_queue_json(&session.service.config().broker_group, topic, *id), json!(offset))
    });
    format!(r#"{{"offsetTable":{}}}"#, object_keyed_map(offsets))
}

/// Formats offsets as a `ResetOffsetBodyForC`. It uses a list, because C++ clients cannot parse
/// objects as map keys.
fn offset_list(session: &Session, topic: &str, offsets: &[(QueueId, QueueOffset)]) -> String {
    let offsets = offsets.iter().map(|(id, offset)| {
        let mut queue = message_queue_json(&session.service.config().broker_group, topic, *id);
        queue["offset"] = json!(offset);
        queue
    });
    json!({ "offsetTable": offsets.collect::<Vec<_>>() }).to_string()
}

/// Builds the `RESET_CONSUMER_CLIENT_OFFSET` request that notifies a member of its group's new
/// offsets.
pub(crate) fn reset_notification(
    session: &Session,
    group: &str,
    topic: &str,
    offsets: &[(QueueId, QueueOffset)],
) -> Frame {
    let request = Frame::request(codes::RESET_CONSUMER_CLIENT_OFFSET)
        .with("topic", topic)
        .with("group", group)
        .with("timestamp", clock::system_ms())
        .with("isForce", true);
    let body = if session.is_cpp() {
        offset_list(session, topic, offsets)
    } else {
        offset_table(session, topic, offsets)
    };
    request.one_way().with_body(body)
}

/// Forwards a request to the client in its `clientId` field, and returns that client's response.
pub(super) async fn forward_to_client(
    request: &ClientRequest<'_>,
    body: Vec<u8>,
) -> Result<Frame, RemotingError> {
    let client_id = request.field("clientId");
    let forwarded =
        ClientQuery { code: request.code, fields: without_credentials(&request.fields), body };
    let group = Some(request.field("consumerGroup").to_owned());
    let recipient = Recipient::WithId { id: client_id.to_owned(), group };
    let response =
        request.service().query_client(&recipient, &forwarded).await.ok_or_else(|| {
            let text = format!(
                "client {client_id} did not respond: it is not connected, or uses the gRPC protocol"
            );
            RemotingError::new(codes::CONSUMER_NOT_ONLINE, text)
        })?;
    Ok(request.response_with_remark(response.code, response.remark).with_body(response.body))
}

/// Records a request in the audit trail, and returns its description.
pub(super) async fn audit(
    request: &ClientRequest<'_>,
    kind: wire::audit_event::Kind,
) -> Result<RequestJson, RemotingError> {
    let description = RequestJson::from_fields(&without_credentials(&request.fields));
    request.service().audit_request(&request.caller.access, kind, &description).await?;
    Ok(description)
}

/// Handles `CONSUME_MESSAGE_DIRECTLY` (`ConsumeMessageDirectlyResultRequestHeader`), which makes a
/// consumer process one message.
///
/// The admin service audits its own methods but has none for this request, so this handler writes
/// the audit log entry.
pub(super) async fn consume_directly(request: &ClientRequest<'_>) -> Result<Frame, RemotingError> {
    let description = audit(request, wire::audit_event::Kind::Change).await?;
    // The last 16 hex digits of an offset message ID are the physical offset.
    let id = request.field("msgId");
    let digits = id.len().checked_sub(16).and_then(|begin| id.get(begin..));
    let offset = digits.and_then(|digits| i64::from_str_radix(digits, 16).ok());
    let result = match read_by_physical_offset(request, offset).await {
        Ok(message) => {
            // The client passes this broker name to its listener, as part of the message's queue.
            let name = &request.service().config().broker_group;
            let frame = &request.frame.clone().with("brokerName", name);
            forward_to_client(&ClientRequest { frame, ..*request }, message).await
        }
        Err(error) => Err(error),
    };
    let error = result.as_ref().err().map(|error| error.remark.as_str());
    request.service().audit_outcome(&request.caller.access, &description, error);
    result
}

/// Handles `SET_MESSAGE_REQUEST_MODE` (`SetMessageRequestModeRequestBody`). The mode applies to the
/// consumers that ask a broker for their assignment. They always get pop mode with all queues, so
/// the request succeeds only if it asks for that.
pub(super) async fn set_mode(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct Mode {
        mode: String,
        topic: String,
        consumer_group: String,
        /// The number of other members whose queues a member shares. 0 or less means all.
        pop_share_queue_num: i64,
    }
    let Mode { mode, topic, consumer_group, pop_share_queue_num: shared } =
        crate::parse_json(&request.body)?;
    if topic.starts_with(names::RETRY_PREFIX) {
        let text = format!("the request mode of retry topic {topic} cannot be set");
        return Err(RemotingError::new(codes::NO_PERMISSION, text));
    }
    if mode != "POP" {
        return Err(bad_request(
            "the request mode is chosen by the client: consumers with setClientRebalance(false) \
             use pop mode, and all others pull",
        ));
    }
    if shared > 0 {
        let members = ListGroupClients { group: consumer_group, producers: false };
        let others = request.call(&members).await?.len() as i64 - 1;
        if shared < others {
            return Err(bad_request(format!(
                "popShareQueueNum {shared} is not supported: each pop consumer shares the queues \
                 of all {others} other members; omit -q"
            )));
        }
    }
    Ok(String::new())
}

/// Handles `GET_CONSUMER_CONNECTION_LIST` and returns a group's members and subscriptions as a
/// `ConsumerConnection`.
pub(super) async fn consumers(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let group = request.field("consumerGroup").to_owned();
    let connected = ListGroupClients { group: group.clone(), producers: false };
    let clients = request.call(&connected).await?;
    let members = clients
        .iter()
        .filter_map(|(_, profile)| Some((profile.options, profile.groups.get(&group)?)));
    let Some((options, member)) = members.clone().next() else {
        let text = format!("consumer group {group} has no connected members");
        return Err(RemotingError::new(codes::CONSUMER_NOT_ONLINE, text));
    };
    let pushes = member.pushes || options.always_pushes;
    let subscriptions = members.flat_map(|(_, member)| subscriptions(member));
    let visibility = request.service().visibility(&request.caller.access);
    let subscriptions = subscriptions.filter(|(topic, _)| visibility.sees_topic(topic));
    let subscriptions: serde_json::Map<String, Value> = subscriptions.collect();
    let body = json!({
        "connectionSet": clients.iter().map(connection).collect::<Vec<_>>(),
        "consumeFromWhere": match member.start {
            ConsumeFrom::First => "CONSUME_FROM_FIRST_OFFSET",
            ConsumeFrom::Last => "CONSUME_FROM_LAST_OFFSET",
            ConsumeFrom::Timestamp => "CONSUME_FROM_TIMESTAMP",
        },
        "consumeType": if pushes { "CONSUME_PASSIVELY" } else { "CONSUME_ACTIVELY" },
        "messageModel": if member.broadcasts { "BROADCASTING" } else { "CLUSTERING" },
        "subscriptionTable": subscriptions,
    });
    Ok(body.to_string())
}

/// Handles `QUERY_SUBSCRIPTION_BY_CONSUMER` and returns a `QuerySubscriptionResponseBody`, which has
/// no `subscriptionData` if no member subscribes to the topic.
pub(super) async fn subscription(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let group = request.field("group");
    let topic = request.field("topic");
    let clients =
        request.call(&ListGroupClients { group: group.to_owned(), producers: false }).await?;
    let members = clients.iter().filter_map(|(_, profile)| profile.groups.get(group));
    let mut body = json!({ "group": group, "topic": topic });
    if let Some((_, found)) = members.flat_map(subscriptions).find(|(name, _)| name == topic) {
        body["subscriptionData"] = found;
    }
    Ok(body.to_string())
}

fn subscriptions(member: &Member) -> impl Iterator<Item = (String, Value)> {
    member.filters.iter().map(|(topic, filter)| {
        // The tools use the tags to determine whether the group consumed a message or filtered it
        // out.
        let tags =
            if filter.is_sql || filter.expression == "*" { "" } else { filter.expression.as_str() };
        let tags = tags.split("||").map(str::trim).filter(|tag| !tag.is_empty());
        let subscription = json!({
            "classFilterMode": false,
            "codeSet": tags.clone().map(java_hash_code).collect::<Vec<_>>(),
            "expressionType": if filter.is_sql { "SQL92" } else { "TAG" },
            "subString": filter.expression,
            "subVersion": filter.version,
            "tagsSet": tags.collect::<Vec<_>>(),
            "topic": topic,
        });
        (topic.clone(), subscription)
    })
}

/// Returns Java's `String.hashCode`, by which RocketMQ identifies a tag.
fn java_hash_code(text: &str) -> i32 {
    text.encode_utf16().fold(0_i32, |hash, unit| hash.wrapping_mul(31).wrapping_add(unit.into()))
}

/// Handles `GET_PRODUCER_CONNECTION_LIST` and returns a group's producers as a
/// `ProducerConnection`.
pub(super) async fn producers(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let group = request.field("producerGroup").to_owned();
    if group.is_empty() {
        return Err(bad_request("the producerGroup field is missing"));
    }
    let connected = ListGroupClients { group: group.clone(), producers: true };
    let clients = request.call(&connected).await?;
    if clients.is_empty() {
        return Err(bad_request(format!("producer group {group} has no connected producers")));
    }
    let connections: Vec<_> = clients.iter().map(connection).collect();
    Ok(json!({ "connectionSet": connections }).to_string())
}

/// Handles `GET_ALL_PRODUCER_INFO` and returns all producers by group as a `ProducerTableInfo`.
pub(super) async fn all_producers(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let connected = ListGroupClients { group: String::new(), producers: true };
    let mut groups: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for client in request.call(&connected).await? {
        let mut producer = connection(&client);
        producer["remoteIP"] = producer["clientAddr"].take();
        producer["lastUpdateTimestamp"] = json!(clock::system_ms());
        for producer_group in &client.1.producer_groups {
            groups.entry(producer_group.clone()).or_default().push(producer.clone());
        }
    }
    Ok(json!({ "data": groups }).to_string())
}

fn connection((id, profile): &(String, Profile)) -> Value {
    // The tools recognize only these languages.
    const LANGUAGES: [&str; 6] = ["JAVA", "CPP", "DOTNET", "PYTHON", "GO", "PHP"];
    let language =
        LANGUAGES.into_iter().find(|known| *known == profile.language).unwrap_or("OTHER");
    json!({
        "clientAddr": profile.address,
        "clientId": id,
        "language": language,
        "version": profile.version,
    })
}

/// Parses `body` as a `SubscriptionGroupConfig` and converts its retry policy, for fuzzing.
#[cfg(feature = "fuzzing")]
pub(super) fn fuzz(body: &[u8]) {
    if let Ok(config) = crate::parse_json::<SubscriptionGroupConfig>(body) {
        let _ = (config.check_supported(), config.max_attempts());
        let _ = config.group_retry_policy.and_then(RetryPolicy::backoff);
    }
}

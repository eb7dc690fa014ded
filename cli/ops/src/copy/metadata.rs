//! Lists the topics and consumer groups of a cluster, and creates them in another cluster.

use std::collections::{BTreeSet, HashMap};

use raftmq_client::remoting::{Cluster, Queue, RemotingError};
use raftmq_proto::remoting::{Frame, SETTINGS_FIELD, codes, decode_settings};
use raftmq_proto::{names, raftmq as wire};
use serde::Deserialize;
use serde_json::{Value, json};

/// RocketMQ's system topics, which are not copied.
const SYSTEM_TOPICS: [&str; 13] = [
    "TBW102",
    "BenchmarkTest",
    "SELF_TEST_TOPIC",
    "OFFSET_MOVED_EVENT",
    "DefaultHeartBeatSyncerTopic",
    "SCHEDULE_TOPIC_XXXX",
    "TRANS_CHECK_MAX_TIME_TOPIC",
    "CHECKPOINT_TOPIC",
    "RMQ_SYS_TRACE_TOPIC",
    "RMQ_SYS_TRANS_HALF_TOPIC",
    "RMQ_SYS_TRANS_OP_HALF_TOPIC",
    "RMQ_SYS_ROCKSDB_TRANS_HALF_TOPIC",
    "RMQ_SYS_ROCKSDB_TRANS_OP_HALF_TOPIC",
];
const SYSTEM_TOPIC_PREFIXES: [&str; 2] = ["rmq_sys_", names::RETRY_PREFIX];
/// The topic attribute that holds the initial queue count of a RaftMQ topic to which queues were
/// added later. Message groups are still mapped to queues by this count.
const MESSAGE_GROUP_QUEUE_COUNT: &str = "raftmq.messageGroupQueueCount";
/// The groups that RocketMQ reserves (`MixAll`), and that of its proxy.
const SYSTEM_GROUPS: [&str; 14] = [
    "DEFAULT_PRODUCER",
    "DEFAULT_CONSUMER",
    "TOOLS_CONSUMER",
    "SCHEDULE_CONSUMER",
    "FILTERSRV_CONSUMER",
    "__MONITOR_CONSUMER",
    "CLIENT_INNER_PRODUCER",
    "SELF_TEST_P_GROUP",
    "SELF_TEST_C_GROUP",
    "CID_ONS-HTTP-PROXY",
    "CID_ONSAPI_PERMISSION",
    "CID_ONSAPI_OWNER",
    "CID_ONSAPI_PULL",
    "CID_DefaultHeartBeatSyncerTopic",
];
const SYSTEM_GROUP_PREFIX: &str = "CID_RMQ_SYS_";

/// The consumer group settings that are copied. RaftMQ rejects the others unless they have their
/// default values.
const COPIED_GROUP_FIELDS: [&str; 8] = [
    "groupName",
    SETTINGS_FIELD,
    "consumeBroadcastEnable",
    "consumeEnable",
    "consumeFromMinEnable",
    "consumeMessageOrderly",
    "groupRetryPolicy",
    "retryMaxTimes",
];

/// The settings of consumer groups, by group name.
pub type GroupSettings = serde_json::Map<String, Value>;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Topics {
    topic_list: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Groups {
    subscription_group_table: GroupSettings,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TopicSettings {
    attributes: HashMap<String, String>,
    /// See [`SETTINGS_FIELD`]. It is empty for a topic of RocketMQ.
    raftmq_settings: String,
}

impl TopicSettings {
    /// Returns whether RaftMQ stores such a topic in a single broker group, which it selects itself.
    fn has_one_broker_group(&self) -> bool {
        let all: wire::TopicSettings = decode_settings(&self.raftmq_settings).unwrap_or_default();
        self.has("message.type", "FIFO") || !all.can_be_spread()
    }

    fn has(&self, attribute: &str, value: &str) -> bool {
        self.attributes.get(attribute).is_some_and(|found| found == value)
    }

    /// Fails for a topic whose consumers would not get the same from a copy.
    fn check_copyable(&self, topic: &str, is_to_raftmq: bool) -> Result<(), RemotingError> {
        // Only RaftMQ with the same queues assigns each key to the same queue.
        let keeps_queues = is_to_raftmq
            && !self.raftmq_settings.is_empty()
            && !self.attributes.contains_key(MESSAGE_GROUP_QUEUE_COUNT);
        let reason = if self.has("message.type", "LITE") {
            "is of type lite and cannot be copied"
        } else if self.has("cleanup.policy", "COMPACTION") && !keeps_queues {
            "is compacted, and the target would assign its keys to other queues; to copy it \
             without compaction, first create it there as an ordinary topic"
        } else {
            return Ok(());
        };
        Err(RemotingError::Permanent(format!("topic {topic} {reason}")))
    }
}

/// Returns whether `topic` is a dead-letter topic. Such a topic has one queue per broker in
/// RocketMQ, but may have fewer in the target, so several source queues can share a target queue.
pub fn is_dead_letter_topic(topic: &str) -> bool {
    topic.starts_with(names::DEAD_LETTER_PREFIX)
}

/// Returns the application topics and the dead-letter topics of application groups.
pub(crate) async fn topics(cluster: &Cluster) -> Result<Vec<String>, RemotingError> {
    let response =
        cluster.call_name_server(Frame::request(codes::GET_ALL_TOPIC_LIST_FROM_NAMESERVER)).await?;
    let Topics { topic_list: mut topics } = cluster.json(&response.body)?;
    // Every broker and cluster has a system topic with its name, and every cluster has a reply
    // topic.
    let mut system_topics = cluster.brokers().await?;
    for name in cluster.cluster_names().await? {
        system_topics.extend([format!("{name}{}", names::REPLY_TOPIC_SUFFIX), name]);
    }
    let groups = application_groups(cluster).await?;
    topics.retain(|topic| {
        let group = topic.strip_prefix(names::DEAD_LETTER_PREFIX);
        !SYSTEM_TOPICS.contains(&topic.as_str())
            && !SYSTEM_TOPIC_PREFIXES.iter().any(|prefix| topic.starts_with(prefix))
            && !system_topics.contains(topic)
            && !names::is_ephemeral(topic)
            // A dead-letter topic outlives its group, so skip it if the group was deleted.
            && group.is_none_or(|group| groups.contains_key(group))
    });
    topics.sort_unstable();
    Ok(topics)
}

/// Creates the topic in the target if it is missing, and returns the (source, target) queue pairs.
pub(crate) async fn copy_topic(
    from: &Cluster,
    to: &Cluster,
    topic: &str,
    is_to_raftmq: bool,
) -> Result<Vec<(Queue, Queue)>, RemotingError> {
    let sources = from.queues(topic).await?;
    let sources = sources.filter(|queues| !queues.is_empty()).ok_or_else(|| {
        RemotingError::NotFound(format!("topic {topic} does not exist in the source cluster"))
    })?;
    let targets = match existing_queues(to, topic).await? {
        Some(queues) => queues,
        None => {
            let settings = match settings_at(from, topic, &sources[0].broker).await {
                Ok(settings) => settings.unwrap_or_default(),
                // RocketMQ before 5.0 rejects the request, and its topics have no attributes.
                Err(RemotingError::Rejected { .. }) => TopicSettings::default(),
                Err(error) => return Err(error),
            };
            settings.check_copyable(topic, is_to_raftmq)?;
            create_topic(to, &to.brokers().await?, topic, &settings, sources.len()).await?;
            wait_for_topic(to, topic).await?
        }
    };
    if targets.len() < sources.len() && !is_dead_letter_topic(topic) {
        return Err(RemotingError::Permanent(format!(
            "topic {topic} has {} queues in the target cluster but needs {}, one per source queue",
            targets.len(),
            sources.len()
        )));
    }
    Ok(sources.into_iter().zip(targets.into_iter().cycle()).collect())
}

/// Returns a topic's settings on one broker, or `None` if the broker does not have the topic.
async fn settings_at(
    cluster: &Cluster,
    topic: &str,
    broker: &str,
) -> Result<Option<TopicSettings>, RemotingError> {
    let request = Frame::request(codes::GET_TOPIC_CONFIG).with("topic", topic);
    match cluster.call_broker(broker, request.with(SETTINGS_FIELD, true)).await {
        Err(error) if error.has_code(codes::TOPIC_NOT_EXIST) => Ok(None),
        response => cluster.json(&response?.body).map(Some),
    }
}

/// Creates `topic` on all `brokers` of `to`, with the `settings` that it has in the source cluster
/// and at least `queue_count` queues in total.
async fn create_topic(
    to: &Cluster,
    brokers: &[String],
    topic: &str,
    settings: &TopicSettings,
    queue_count: usize,
) -> Result<(), RemotingError> {
    let kind = settings.attributes.get("message.type");
    let attributes = kind.map_or(String::new(), |kind| format!("+message.type={kind}"));
    let is_single = settings.has_one_broker_group();
    let per_broker =
        if is_single { queue_count } else { queue_count.div_ceil(brokers.len().max(1)) };
    let first_count = settings.attributes.get(MESSAGE_GROUP_QUEUE_COUNT);
    let first_count = first_count.and_then(|count| count.parse().ok()).unwrap_or(per_broker);
    // The queue counts assume this placement. Naming it also pins the topic, so it is omitted if
    // any single broker group will do.
    let needs_placement = !is_single && to.brokers().await?.len() > 1;
    let placement = if needs_placement { brokers.join(",") } else { String::new() };
    for broker in brokers {
        let create = Frame::request(codes::UPDATE_AND_CREATE_TOPIC)
            .with("topic", topic)
            .with("defaultTopic", "TBW102")
            .with("readQueueNums", per_broker)
            .with("writeQueueNums", per_broker)
            .with("messageGroupQueueCount", first_count)
            .with("brokerGroups", &placement)
            .with(SETTINGS_FIELD, &settings.raftmq_settings)
            .with("perm", 6)
            .with("topicFilterType", "SINGLE_TAG")
            .with("topicSysFlag", 0)
            .with("order", false)
            .with("attributes", &attributes);
        to.call_broker(broker, create).await?;
    }
    Ok(())
}

/// Returns a topic's queues, or `None` if any broker in its route lacks the topic. The route alone
/// is not proof, because name servers learn of a deletion slightly later.
async fn existing_queues(
    cluster: &Cluster,
    topic: &str,
) -> Result<Option<Vec<Queue>>, RemotingError> {
    let Some(queues) = cluster.queues(topic).await? else { return Ok(None) };
    let brokers: BTreeSet<&str> = queues.iter().map(|queue| queue.broker.as_str()).collect();
    for broker in brokers {
        match settings_at(cluster, topic, broker).await {
            Ok(None) => return Ok(None),
            // RocketMQ before 5.0 rejects the request.
            Ok(Some(_)) | Err(RemotingError::Rejected { .. }) => (),
            Err(error) => return Err(error),
        }
    }
    Ok(Some(queues))
}

/// Waits until a new topic is visible. Name servers learn about it slightly later than brokers.
async fn wait_for_topic(cluster: &Cluster, topic: &str) -> Result<Vec<Queue>, RemotingError> {
    for _ in 0..100 {
        if let Some(queues) = existing_queues(cluster, topic).await? {
            return Ok(queues);
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    Err(not_visible_yet(topic))
}

fn not_visible_yet(topic: &str) -> RemotingError {
    RemotingError::Permanent(format!("topic {topic} was created, but not all brokers have it yet"))
}

/// Creates the consumer group that the migration uses to read and write messages.
pub(crate) async fn create_tools_group(cluster: &Cluster) -> Result<(), RemotingError> {
    for broker in cluster.brokers().await? {
        if !groups_at(cluster, &broker).await?.contains_key(names::TOOLS_GROUP) {
            create_at(cluster, &broker, &json!({ "groupName": names::TOOLS_GROUP })).await?;
        }
    }
    Ok(())
}

/// Creates each consumer group on the target brokers that lack it. Every broker is checked, because
/// an interrupted copy may have created the group on only some of them. If the target rejects a
/// group, the other groups are still copied.
pub(crate) async fn copy_groups(from: &Cluster, to: &Cluster) -> Result<(), RemotingError> {
    let mut groups = application_groups(from).await?;
    for settings in groups.values_mut() {
        *settings = copied_settings(settings);
    }
    let mut known = Vec::new();
    for broker in to.brokers().await? {
        known.push((groups_at(to, &broker).await?, broker));
    }
    for (existing, broker) in &known {
        for (name, settings) in groups.iter().filter(|(name, _)| !existing.contains_key(*name)) {
            // If another target broker already has the group, prefer its settings to those of the
            // source cluster, because an operator may have changed them.
            let changed = known.iter().find_map(|(groups, _)| groups.get(name));
            warn_if_rejected(name, create_at(to, broker, changed.unwrap_or(settings)).await)?;
        }
    }
    Ok(())
}

/// Creates one of the [`bound_groups`] of another cluster in `to`, and returns whether `to` accepts it.
pub(crate) async fn copy_bound_group(
    to: &Cluster,
    settings: &Value,
) -> Result<bool, RemotingError> {
    let name = settings["groupName"].as_str().unwrap_or_default();
    warn_if_rejected(name, create_group(to, &copied_settings(settings)).await)
}

fn copied_settings(settings: &Value) -> Value {
    let mut copied = settings.as_object().cloned().unwrap_or_default();
    copied.retain(|field, _| COPIED_GROUP_FIELDS.contains(&field.as_str()));
    copied.into()
}

/// Returns whether the consumer group `name` was created, and logs the reason for a rejection.
fn warn_if_rejected(name: &str, created: Result<(), RemotingError>) -> Result<bool, RemotingError> {
    match created {
        Err(error @ RemotingError::Rejected { .. }) => {
            let next = "create it in the target with other settings: `raftmq group create` or `raftmq apply`";
            tracing::warn!(consumer_group = name, %error, next, "failed to copy a consumer group");
            Ok(false)
        }
        created => created.map(|()| true),
    }
}

pub(crate) async fn create_group(cluster: &Cluster, settings: &Value) -> Result<(), RemotingError> {
    for broker in cluster.brokers().await? {
        create_at(cluster, &broker, settings).await?;
    }
    Ok(())
}

async fn create_at(cluster: &Cluster, broker: &str, settings: &Value) -> Result<(), RemotingError> {
    let create = Frame::request(codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP);
    cluster.call_broker(broker, create.with_body(settings.to_string())).await.map(drop)
}

/// Returns the settings of all application consumer groups, by group name.
pub(crate) async fn application_groups(cluster: &Cluster) -> Result<GroupSettings, RemotingError> {
    let mut groups = all_groups(cluster).await?;
    groups.retain(|name, _| !is_system_group(name));
    Ok(groups)
}

/// Returns the consumer groups of the JMS queues and durable subscriptions that read `topics`.
pub(crate) async fn bound_groups(
    cluster: &Cluster,
    topics: &BTreeSet<String>,
) -> Result<GroupSettings, RemotingError> {
    let mut groups = all_groups(cluster).await?;
    groups.retain(|name, settings| {
        !names::is_ephemeral(name)
            && bound_topic(settings).is_some_and(|topic| topics.contains(&topic))
    });
    Ok(groups)
}

/// Returns the topic to which the consumer group with these settings is bound.
pub fn bound_topic(settings: &Value) -> Option<String> {
    let all: wire::GroupSettings = decode_settings(settings[SETTINGS_FIELD].as_str()?)?;
    Some(all.binding?.topic)
}

async fn all_groups(cluster: &Cluster) -> Result<GroupSettings, RemotingError> {
    let mut groups = GroupSettings::new();
    for broker in cluster.brokers().await? {
        groups.extend(groups_at(cluster, &broker).await?);
    }
    Ok(groups)
}

/// Returns whether a consumer group belongs to a server or a tool rather than an application.
pub fn is_system_group(name: &str) -> bool {
    names::is_derived_group(name)
        || name.starts_with(SYSTEM_GROUP_PREFIX)
        || SYSTEM_GROUPS.contains(&name)
}

async fn groups_at(cluster: &Cluster, broker: &str) -> Result<GroupSettings, RemotingError> {
    let request =
        Frame::request(codes::GET_ALL_SUBSCRIPTION_GROUP_CONFIG).with(SETTINGS_FIELD, true);
    let response = cluster.call_broker(broker, request).await?;
    Ok(cluster.json::<Groups>(&response.body)?.subscription_group_table)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::*;
    use crate::copy::fake::cluster;

    #[tokio::test]
    async fn missing_groups_are_created_even_if_one_is_rejected() {
        let with_groups = |request: &Frame, groups: Value| {
            let groups = json!({ "subscriptionGroupTable": groups });
            request.response(codes::SUCCESS).with_body(groups.to_string())
        };
        let from = cluster(move |request| {
            let [one, other] = ["endless", "usual"].map(|name| json!({ "groupName": name }));
            with_groups(request, json!({ "endless": one, "usual": other }))
        });
        // An earlier attempt reached only broker `a`, where an operator then changed the group.
        let changed = json!({ "groupName": "usual", "retryMaxTimes": 3 });
        let created = Arc::new(Mutex::new(Vec::new()));
        let known = changed.clone();
        let recorder = created.clone();
        let to = cluster(move |request| {
            let broker = request.field("bname");
            if request.code == codes::GET_ALL_SUBSCRIPTION_GROUP_CONFIG {
                let groups = if broker == "a" { json!({ "usual": known }) } else { json!({}) };
                return with_groups(request, groups);
            }
            let settings: Value = serde_json::from_slice(&request.body).unwrap();
            if settings["groupName"] == "endless" {
                return request
                    .response_with_remark(codes::SYSTEM_ERROR, "too many attempts".to_owned());
            }
            recorder.lock().push((broker.to_owned(), settings));
            request.response(codes::SUCCESS)
        });
        copy_groups(&from.await, &to.await).await.unwrap();
        assert_eq!(*created.lock(), [("b".to_owned(), changed)]);
    }

    #[test]
    fn only_the_names_that_rocketmq_reserves_are_system_groups() {
        let names =
            ["CID_ONSALE", "CID_SYS_NOTICE", "SELF_TEST_X", "CID_ONSAPI_PULL", "CID_RMQ_SYS_X"];
        assert_eq!(names.map(is_system_group), [false, false, false, true, true]);
    }

    #[tokio::test]
    async fn only_supported_group_settings_are_copied() {
        let list = |request: &Frame, groups: Value| {
            let groups = json!({ "subscriptionGroupTable": groups });
            request.response(codes::SUCCESS).with_body(groups.to_string())
        };
        let from = cluster(move |request| {
            let group = json!({ "groupName": "g", "consumeEnable": false, "retryQueueNums": 2 });
            list(request, json!({ "g": group }))
        });
        let created = Arc::new(Mutex::new(Value::Null));
        let recorder = created.clone();
        let to = cluster(move |request| {
            if request.code == codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP {
                *recorder.lock() = serde_json::from_slice(&request.body).unwrap();
            }
            list(request, json!({}))
        });
        copy_groups(&from.await, &to.await).await.unwrap();
        assert_eq!(*created.lock(), json!({ "groupName": "g", "consumeEnable": false }));
    }
}

//! Admin handlers that create or update many topics or consumer groups, as `mqadmin exportMetadata` writes them.

use std::collections::BTreeMap;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use raftmq_core::request::Resources;
use raftmq_proto::remoting::Frame;
use serde::Deserialize;

use super::groups::{self, SubscriptionGroupConfig};
use super::{RemotingError, topics};
use crate::codes::{self, bad_request};
use crate::request::ClientRequest;

/// The maximum number of entries in a list. The tools wait only for a few seconds.
const ENTRIES_MAX: usize = 1000;
/// The number of entries that are applied at once, which the catalog commits together.
const CONCURRENT_MAX: usize = 64;

/// RocketMQ's `CreateTopicListRequestBody`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TopicList {
    topic_config_list: Vec<TopicConfig>,
}

/// RocketMQ's `TopicConfig`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TopicConfig {
    topic_name: String,
    read_queue_nums: i32,
    write_queue_nums: i32,
    perm: i32,
    topic_filter_type: Option<String>,
    #[serde(default)]
    topic_sys_flag: i32,
    #[serde(default)]
    order: bool,
    attributes: Option<BTreeMap<String, String>>,
}

/// RocketMQ's `SubscriptionGroupList`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GroupList {
    group_config_list: Vec<SubscriptionGroupConfig>,
}

impl TopicConfig {
    /// Returns the request that creates only this topic. An export has attributes without the prefix `+`.
    fn to_request(&self, list: &Frame) -> Frame {
        let attributes = self.attributes.iter().flatten().map(|(name, value)| {
            let prefix = if name.starts_with(['+', '-']) { "" } else { "+" };
            format!("{prefix}{name}={value}")
        });
        Frame::request(codes::UPDATE_AND_CREATE_TOPIC)
            .with("bname", list.field("bname"))
            .with("topic", &self.topic_name)
            .with("readQueueNums", self.read_queue_nums)
            .with("writeQueueNums", self.write_queue_nums)
            .with("perm", self.perm)
            .with("topicFilterType", self.topic_filter_type.as_deref().unwrap_or_default())
            .with("topicSysFlag", self.topic_sys_flag)
            .with("order", self.order)
            .with("attributes", Vec::from_iter(attributes).join(","))
    }
}

/// Handles `UPDATE_AND_CREATE_TOPIC_LIST`.
pub(super) async fn create_topics(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let list = crate::parse_json::<TopicList>(&request.body)?.topic_config_list;
    let names = list.iter().map(|config| config.topic_name.clone()).collect();
    apply_all(names, list, &|config| {
        Box::pin(async move {
            let topic = Resources::topic(&config.topic_name);
            request.service().validate_names(topic)?;
            request.service().authorize(&request.caller.access, topic)?;
            topics::create(&ClientRequest { frame: &config.to_request(request), ..*request }).await
        })
    })
    .await
}

/// Handles `UPDATE_AND_CREATE_SUBSCRIPTION_GROUP_LIST`.
pub(super) async fn create_groups(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let list = crate::parse_json::<GroupList>(&request.body)?.group_config_list;
    let names = list.iter().map(|config| config.group_name.clone()).collect();
    apply_all(names, list, &|mut config| {
        // An export adds up the retry queues of all brokers.
        config.retry_queue_nums = None;
        Box::pin(groups::put(request, config))
    })
    .await
}

/// Applies every entry that it can, and fails with the error of the first one that it cannot.
async fn apply_all<'a, T>(
    names: Vec<String>,
    entries: Vec<T>,
    apply: &(dyn Fn(T) -> BoxFuture<'a, Result<String, RemotingError>> + Sync),
) -> Result<String, RemotingError> {
    let count = entries.len();
    if count > ENTRIES_MAX {
        return Err(bad_request(format!(
            "the list has {count} entries; at most {ENTRIES_MAX} are allowed, so split the file"
        )));
    }
    let results = futures::stream::iter(entries).map(apply).buffered(CONCURRENT_MAX);
    let results: Vec<_> = results.collect().await;
    let mut failures =
        names.iter().zip(results).filter_map(|(name, result)| Some((name, result.err()?)));
    let Some((name, first)) = failures.next() else { return Ok(String::new()) };
    let remark = format!(
        "{} of {count} entries were rejected, and the others were applied; the first is {name:.255?}: {}",
        1 + failures.count(),
        first.remark
    );
    Err(RemotingError { remark, ..first })
}

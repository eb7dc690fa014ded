//! The requests with which a follower that serves pulls keeps the leader informed. See `service::follower_reads`.

use std::collections::BTreeMap;

use raftmq_proto::ids::{GroupId, GroupTopic, QueueId, QueueOffset, TopicId};
use raftmq_proto::names;
use raftmq_raft_store::LogIndex;
use serde::{Deserialize, Serialize};

use super::count_deliveries;
use crate::compat::absent_filters;
use crate::compat::shared_filters::{awaited_filters, live_subscriptions, store_filters};
use crate::node::Node;
use crate::request::{BrokerRequest, HandleError, HandlerFuture, RequestContext, Resources};

/// The pulls of one subscription since the previous report. The keys are short, because a report has
/// one of these for each active subscription.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct PulledTopic {
    /// The number of delivered messages.
    #[serde(rename = "n")]
    pub(crate) count: u64,
    /// The size of the delivered messages.
    #[serde(rename = "b")]
    pub(crate) bytes: u64,
    /// The offsets that the pulls have committed.
    #[serde(rename = "c")]
    pub(crate) commits: BTreeMap<QueueId, QueueOffset>,
    /// The log index of the subscription's last reset when the follower accepted `commits`.
    #[serde(rename = "r")]
    pub(crate) reset_at: LogIndex,
}

/// Reports the pulls that a follower has received. The response is the leader's applied index.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct ReportPulls(pub(crate) Vec<(GroupId, TopicId, PulledTopic)>);

impl BrokerRequest for ReportPulls {
    const NAME: &'static str = "report-pulls";
    type Response = LogIndex;

    fn is_multiplexed(&self) -> bool {
        true
    }

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, LogIndex> {
        Box::pin(async move {
            node.pulls.record_remote(self.0.iter().map(|(_, topic_id, _)| *topic_id));
            for (group_id, topic_id, pulled) in &self.0 {
                let ids = GroupTopic::new(*group_id, *topic_id);
                Box::pin(pulled.record(node, ids)).await?;
            }
            Ok(LogIndex(node.applied_index()))
        })
    }
}

impl PulledTopic {
    /// Does what the leader does for its own pulls.
    async fn record(&self, node: &Node, ids: GroupTopic) -> Result<(), HandleError> {
        let (group, topic, reset_at) = {
            let state = node.state.read();
            let found = state.groups.get(&ids.group).zip(state.topics.get(&ids.topic));
            let Some((group, topic)) = found else { return Ok(()) };
            let reset_at = state.consumer_states.get(&ids).map(|found| found.last_reset_index);
            (group.name.clone(), topic.record.clone(), reset_at)
        };
        node.pulls.record_reader(ids);
        count_deliveries(node, ids, names::is_retry_topic(&topic.name), self.count, self.bytes);
        // A commit that the follower has accepted before a reset would undo it.
        if reset_at == Some(self.reset_at) {
            for (queue_id, offset) in &self.commits {
                node.pull_commits.record(ids, self.reset_at, *queue_id, *offset);
            }
        }
        if !node.clients.uses_client_rebalance(&group) {
            return Ok(());
        }
        let live = live_subscriptions(node, &group, &topic.name);
        store_filters(node, "", ids, (&group, &topic.name), &live).await
    }
}

/// Checks whether all members of a consumer group, absent ones too, have the same filter, so that a pull may skip the messages
/// that it has read before this request. Only the leader knows all members.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct CheckFilters {
    pub(crate) topic: String,
    pub(crate) group: String,
}

impl BrokerRequest for CheckFilters {
    const NAME: &'static str = "check-filters";
    type Response = bool;

    fn is_multiplexed(&self) -> bool {
        true
    }

    fn resources(&self) -> Resources<'_> {
        Resources::topic_and_group(&self.topic, &self.group)
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, bool> {
        Box::pin(async move {
            node.wait_for_client_lists().await?;
            let Self { topic, group } = self;
            Ok(live_subscriptions(node, group, topic).is_empty()
                && awaited_filters(node, group, topic).is_empty()
                && absent_filters::remembered(node, group, topic).is_empty())
        })
    }
}

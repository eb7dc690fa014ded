//! Automatic creation of topics and consumer groups on first use, if the configuration enables it.
//!
//! The leader asks the catalog owner. When two requests race to create a resource, both succeed.
//! Topics that the broker manages (the trace topic, the cluster's reply topic, and the retry and
//! dead-letter topics of existing groups) and the consumer group of RocketMQ's admin tools are
//! created regardless of the configuration. Other reserved names are rejected.
//!
//! For gRPC clients, name servers synthesize the route of a topic that does not exist yet. Remoting
//! producers use the route of the template topic instead, as in RocketMQ.

use std::time::Duration;

use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_proto::{names, raftmq as wire, route};
use raftmq_state::State;
use serde::{Deserialize, Serialize};

use super::Service;
use crate::admission::audit::RequestJson;
use crate::admission::state::{GROUP_BYTES, Item, TOPIC_BYTES};
use crate::consume;
use crate::node::Node;
use crate::request::{
    AuthContext, BrokerRequest, HandleError, HandlerFuture, Limit, Operation, RequestContext,
    RequestError, Resources,
};

/// The topic count at which automatic creation of topics and consumer groups stops; each consumer
/// group counts as two topics. A client that generates names must not exhaust the memory of every
/// node or bloat the routes sent to name servers.
const AUTO_CREATE_MAX: usize = 100_000;
/// The maximum wait for this node to apply a creation that the leader has made.
const APPLIED_TIMEOUT: Duration = Duration::from_secs(2);

/// A request whose only effect is the automatic creation of its topic and consumer group.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AutoCreate {
    topic: Option<String>,
    group: Option<String>,
    /// The number of queues of a new topic, or `None` for the default.
    queue_count: Option<u32>,
}

impl BrokerRequest for AutoCreate {
    const NAME: &'static str = "create";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources { topic: self.topic.as_deref(), group: self.group.as_deref() }
    }

    fn handle<'a>(&'a self, node: &'a Node, caller: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(create_missing(node, caller, self.resources(), self.queue_count))
    }
}

impl Service {
    /// Ensures that the topic and consumer group exist on this node, creating them if allowed.
    ///
    /// # Errors
    /// Fails if a resource does not exist and cannot be created automatically, or if this node does
    /// not apply the creation in time.
    pub async fn ensure_exists(
        &self,
        context: &RequestContext,
        resources: Resources<'_>,
    ) -> Result<(), RequestError> {
        self.node.authorize(&context.access, resources)?;
        self.validate_names(resources)?;
        let Some(missing) = self.find_missing(resources) else { return Ok(()) };
        // Ask the leader even if automatic creation is disabled, because the resources may already
        // exist without this node having applied their creation.
        self.call(context, &missing).await?;
        // Wait for the local apply, so that later responses from this node include the resources.
        let applied = self.node.wait_for_applied(|state| {
            let topic = missing.topic.as_ref().is_none_or(|name| has_topic(state, name));
            let group = missing.group.as_ref().is_none_or(|name| state.group(name).is_some());
            (topic && group).then_some(())
        });
        let text = "this node has not applied the new topic or group yet";
        tokio::time::timeout(APPLIED_TIMEOUT, applied)
            .await
            .map_err(|_| RequestError::Unavailable(text.to_owned()))
    }

    /// Creates the topic of a remoting send if it is missing and automatic creation is enabled. The
    /// topic gets `queue_count` queues, but no more than the template topic has
    /// (`TopicConfigManager.createTopicInSendMessageMethod` in RocketMQ).
    ///
    /// # Errors
    /// Fails if the client may not use the topic, or if the topic cannot be created.
    pub async fn create_from_template(
        &self,
        context: &RequestContext,
        topic: &str,
        queue_count: u32,
    ) -> Result<(), RequestError> {
        if !self.node.settings().auto_create_topics() || queue_count == 0 {
            return Ok(());
        }
        let Some(missing) = self.find_missing(Resources::topic(topic)) else { return Ok(()) };
        self.node.authorize(&context.access, Resources::topic(topic))?;
        let queue_count = queue_count.min(route::QUEUES_DEFAULT);
        self.call(context, &AutoCreate { queue_count: Some(queue_count), ..missing }).await
    }

    /// Returns a creation request for the resources that this node does not have, if any.
    fn find_missing(&self, resources: Resources<'_>) -> Option<AutoCreate> {
        let Resources { topic, group } = missing_resources(&self.node, resources);
        let topic = topic.map(str::to_owned);
        let group = group.map(str::to_owned);
        let missing = AutoCreate { topic, group, queue_count: None };
        (missing.topic.is_some() || missing.group.is_some()).then_some(missing)
    }
}

/// Returns whether this broker group or another one stores a topic.
pub(super) fn has_topic(state: &State, name: &str) -> bool {
    state.topic(name).is_some() || state.catalog.get(Kind::Topic, name).is_some()
}

/// Returns the part of `resources` that this node does not know.
pub(super) fn missing_resources<'a>(node: &Node, resources: Resources<'a>) -> Resources<'a> {
    let state = node.state.read();
    Resources {
        topic: resources.topic.filter(|name| !has_topic(&state, name)),
        group: resources.group.filter(|name| state.group(name).is_none()),
    }
}

/// Returns whether `name` is a system topic that is created for remoting clients regardless of the
/// configuration, such as the retry topic of an existing group.
fn is_system_topic(node: &Node, name: &str) -> bool {
    let group = names::group_of_topic(name);
    let cluster = name.strip_suffix(names::REPLY_TOPIC_SUFFIX);
    names::is_broker_managed_topic(name)
        && cluster.is_none_or(|cluster| cluster == node.config.cluster)
        && group.is_none_or(|group| {
            !names::is_ephemeral(group) && node.state.read().group(group).is_some()
        })
}

/// Checks that the limit allows one more topic or group to be created automatically.
fn check_count(topics: usize, groups: usize) -> Result<(), RequestError> {
    // Each group may later need a retry topic and a dead-letter topic.
    if topics + 2 * groups < AUTO_CREATE_MAX {
        return Ok(());
    }
    Err(RequestError::over_limit(Limit::Topics { topics, groups }))
}

/// Checks the count, and reserves `bytes` for a new topic or consumer group.
fn check_capacity(node: &Node, client_key: &str, bytes: usize) -> Result<(), RequestError> {
    let state = node.state.read();
    check_count(state.topics.len(), state.groups.len())?;
    node.memory.state.reserve(&state, client_key, Item::Metadata, bytes)
}

/// Checks that a client may create one more topic and one more consumer group automatically.
///
/// # Errors
/// Fails if their number or the memory budget for them is exhausted.
pub fn reserve_definitions(node: &Node, client_key: &str) -> Result<(), RequestError> {
    check_capacity(node, client_key, TOPIC_BYTES + GROUP_BYTES)
}

/// Creates the resources that do not exist, and records in the audit trail who has caused that. Must run on
/// the leader.
///
/// # Errors
/// Fails like [`ensure_topic`].
pub(super) async fn create_missing(
    node: &Node,
    caller: &RequestContext,
    resources: Resources<'_>,
    queue_count: Option<u32>,
) -> Result<(), HandleError> {
    const OPERATION: &Operation = &Operation::named("auto_create");
    let audit = |kind: &str, name: &str| {
        let access = AuthContext { request: OPERATION.request(), ..caller.access.clone() };
        let asked = RequestJson::from_fields(&std::collections::BTreeMap::from([(kind, name)]));
        node.audit_action(&access, wire::audit_event::Kind::Change, &asked, "created on first use");
    };
    let Resources { topic, group } = missing_resources(node, resources);
    if let Some(name) = topic {
        ensure_topic(node, &caller.client_key, name, queue_count).await?;
        if !is_system_topic(node, name) {
            audit("topic", name);
        }
    }
    if let Some(name) = group {
        ensure_group(node, &caller.client_key, name).await?;
        audit("group", name);
    }
    Ok(())
}

/// Creates a topic unless it exists, with `queue_count` queues or the default number. Must run on
/// the leader.
///
/// # Errors
/// Returns [`HandleError::Rejected`] if the topic is missing and may not be created, or
/// [`HandleError::RetryOnLeader`] if it may or may not have been created.
async fn ensure_topic(
    node: &Node,
    client_key: &str,
    name: &str,
    queue_count: Option<u32>,
) -> Result<(), HandleError> {
    if has_topic(&node.state.read(), name) {
        return Ok(());
    }
    if is_system_topic(node, name) {
        return consume::ensure_internal_topic(node, name).await.map(drop);
    }
    if !node.settings().auto_create_topics() || names::validate_new_topic(name).is_err() {
        return Err(RequestError::TopicNotFound(name.to_owned()).into());
    }
    check_capacity(node, client_key, TOPIC_BYTES)?;
    let topic = route::first_use_topic(name, node.config.auto_creates_mixed_topics);
    let definition = Definition::Topic(wire::TopicDefinition {
        queue_count: queue_count.unwrap_or(topic.queue_count),
        settings: Some(wire::TopicSettings {
            message_types: topic.message_types,
            ..Default::default()
        }),
        ..Default::default()
    });
    (node.auto_create)(node, name, definition).await?;
    // A remoting consumer that started first has no route yet, and requests one when it rebalances.
    node.clients.mark_changed(node.clients.groups_of_topic(name));
    Ok(())
}

/// Creates a consumer group unless it exists. Must run on the leader.
///
/// # Errors
/// Fails under the same conditions as [`ensure_topic`].
async fn ensure_group(node: &Node, client_key: &str, name: &str) -> Result<(), HandleError> {
    if node.state.read().group(name).is_some() {
        return Ok(());
    }
    names::validate_new_consumer_group(name).map_err(|error| RequestError::group_name(&error))?;
    // In RocketMQ, the group that the admin tools use to read messages always exists.
    if !node.settings().auto_create_groups() && name != names::TOOLS_GROUP {
        return Err(RequestError::GroupNotFound(name.to_owned()).into());
    }
    check_capacity(node, client_key, GROUP_BYTES)?;
    let max_attempts = Some(wire::GroupSettings::ATTEMPTS_DEFAULT);
    let settings = wire::GroupSettings { max_attempts, ..Default::default() };
    (node.auto_create)(node, name, Definition::ConsumerGroup(settings)).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::test_util::{single_node_fixture, single_node_fixture_with};

    #[tokio::test(flavor = "multi_thread")]
    async fn groups_with_reserved_topic_prefixes_are_not_auto_created() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        assert!(ensure_group(&node, "c", "readers").await.is_ok());
        for name in ["%DLQ%readers", "%RETRY%readers"] {
            let result = ensure_group(&node, "c", name).await;
            assert!(
                matches!(result, Err(HandleError::Rejected(RequestError::GroupName(_)))),
                "{name}"
            );
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn auto_creation_stops_at_the_memory_share_of_the_user() {
        let (node, raft, _directory) =
            single_node_fixture_with(|config| config.auto_create_topics = true).await;
        node.wait_for_leadership().await;
        let filler = Item::LiteTopics(Default::default());
        let bytes = node.memory.limits.state_bytes;
        node.memory
            .state
            .reserve(&node.state.read(), "", filler, bytes - 10 * GROUP_BYTES)
            .unwrap();
        let [greedy, other] = ["a", "b"].map(|user| raftmq_proto::ClientKey::new(Some(user), "c"));
        for number in 0..10 {
            let created = ensure_group(&node, &greedy, &format!("g{number}")).await;
            assert_eq!(created.is_ok(), number < 8);
        }
        let refused = ensure_topic(&node, &greedy, "t", None).await;
        assert!(matches!(refused, Err(HandleError::Rejected(RequestError::OverLimit(_)))));
        ensure_topic(&node, &other, "t", None).await.unwrap();
        raft.shutdown().await;
    }

    #[test]
    fn auto_creation_stops_at_the_limit() {
        assert!(check_count(AUTO_CREATE_MAX - 3, 1).is_ok());
        assert!(matches!(check_count(AUTO_CREATE_MAX - 2, 1), Err(RequestError::OverLimit(_))));
    }
}

//! The lookups with which a protocol decodes requests and encodes responses.
//!
//! They read this node's replica, which may lag behind the leader's, and return copies, so that no
//! protocol holds the state lock. Call [`Service::catch_up`] first if the result must be current.

use std::borrow::Cow;
use std::time::Duration;

use raftmq_proto::ids::{GroupId, GroupTopic, TopicId};
use raftmq_proto::raftmq::{GroupRecord, GroupRoute, RouteTopic};
use raftmq_proto::time::{LogTime, WallTime};
use raftmq_proto::v2;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_state::State;
use raftmq_state::catalog::Kind;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::Service;
use crate::config::Config;
use crate::node::{Node, route_topic};
use crate::request::RequestError;
use crate::request::handle;

impl Service {
    /// Returns the wall time of the broker group.
    pub fn wall_time(&self) -> WallTime {
        self.node.wall_time()
    }

    /// Returns the settings with which the node was started.
    pub fn config(&self) -> &Config {
        &self.node.config
    }

    /// Returns the cluster-wide settings that are in effect.
    pub fn settings(&self) -> std::sync::Arc<raftmq_proto::raftmq::ClusterSettings> {
        self.node.settings()
    }

    /// Returns the `host:port` of each name server.
    pub fn name_servers(&self) -> Vec<String> {
        self.node.name_servers()
    }

    /// Returns the token that is cancelled when the node stops serving requests.
    pub fn stop(&self) -> &CancellationToken {
        &self.node.stop
    }

    /// Returns the node, on which `raftmq-admin` builds the admin API. `clippy.toml` rejects any
    /// other caller: a protocol adds a method to [`Service`], or implements a request.
    pub fn node_for_admin(&self) -> &Node {
        &self.node
    }

    /// Records the latency and the outcome of a client request in the metrics.
    pub fn record_request(
        &self,
        protocol: &'static str,
        request: &'static str,
        response: &'static str,
        latency: Duration,
    ) {
        self.node.record_request(protocol, request, response, latency);
    }

    /// Records that the client at `address` requested a topic that does not exist.
    pub fn record_missing_topic(&self, topic: &str, address: &str) {
        self.node.record_missing_topic(topic, address);
    }

    /// Returns the ID of a topic.
    ///
    /// # Errors
    /// Returns [`RequestError::TopicNotFound`] if the topic does not exist.
    pub fn topic_id(&self, name: &str) -> Result<TopicId, RequestError> {
        self.node.topic_id(name)
    }

    /// Returns whether a topic has moved away from this broker group, which forwards its requests.
    pub fn has_moved(&self, topic: &str) -> bool {
        !self.stores_topic(topic) && self.node.state.read().moves.export(topic).is_some()
    }

    /// Like [`Self::topic_route`], for any topic of the cluster. It suits the clients whose requests this
    /// node forwards to any broker group, which excludes remoting consumers.
    pub fn any_topic_route(&self, name: &str) -> Option<RouteTopic> {
        self.topic_route(name).or_else(|| {
            let entry = self.node.state.read().catalog.get(Kind::Topic, name)?.clone();
            let topic = entry.topic()?;
            Some(route_topic(&raftmq_proto::raftmq::TopicRecord {
                name: name.to_owned(),
                uid: entry.id,
                queue_count: topic.queue_count,
                settings: topic.settings.clone(),
                ..Default::default()
            }))
        })
    }

    /// Returns whether this broker group serves a topic without forwarding its requests.
    pub fn stores_topic(&self, topic: &str) -> bool {
        self.node.state.read().topic(topic).is_some_and(raftmq_state::Topic::is_local)
    }

    /// Returns whether a consumer group has consumed from a topic in this broker group.
    pub fn has_consumed(&self, group: &str, topic: &str) -> bool {
        let state = self.node.state.read();
        state.group(group).zip(state.topic(topic)).is_some_and(|(group, topic)| {
            state.consumer_states.get(&GroupTopic::new(group.id(), topic.id())).is_some()
        })
    }

    /// Returns the name of the topic in a receipt handle, if this broker group has issued it.
    pub fn topic_of_receipt(&self, receipt_handle: &str) -> Option<String> {
        let (receipt, issuer) = handle::decode_with_issuer(receipt_handle)?;
        if issuer != self.node.raft.broker_group_id() {
            return None;
        }
        topic_name(&self.node.state.read(), receipt.topic_id())
    }

    /// Returns the name of the topic with this ID, even if it has moved away.
    pub fn topic_name(&self, topic_id: TopicId) -> Option<String> {
        topic_name(&self.node.state.read(), topic_id)
    }

    /// Returns a topic's send rate limit in messages per second, which is 0 if it has none. Returns
    /// `None` if the topic does not exist.
    pub fn send_rate_max(&self, topic: &str) -> Option<u32> {
        self.node.state.read().topic(topic).map(|topic| topic.record.settings().send_rate_max())
    }

    /// Returns a topic as routes list it, or `None` if it does not exist. A topic that has moved away
    /// keeps its route, because this broker group forwards its requests.
    pub fn topic_route(&self, name: &str) -> Option<RouteTopic> {
        let state = self.node.state.read();
        if let Some(topic) = state.topic(name) {
            return Some(route_topic(&topic.record));
        }
        let export = state.moves.export(name)?;
        Some(route_topic(&raftmq_proto::raftmq::TopicRecord {
            name: name.to_owned(),
            uid: export.uid,
            queue_count: export.queue_count,
            settings: state.catalog.get(Kind::Topic, name)?.topic()?.settings.clone(),
            ..Default::default()
        }))
    }

    /// Returns this node's view of the broker group's route on `listener`, without the topics.
    ///
    /// # Errors
    /// Returns [`RequestError::Unavailable`] if no available node has the listener.
    pub fn route_on(&self, listener: Option<&str>) -> Result<GroupRoute, RequestError> {
        let route = self.node.route_without_topics();
        let converted = route.on_listener(listener).map(Cow::into_owned);
        converted.map_err(|error| RequestError::Unavailable(error.to_string()))
    }

    /// Returns the assignments that the name servers give for `request`, which cover all broker
    /// groups. The list is empty if there is no other broker group.
    ///
    /// # Errors
    /// Fails if no name server has any route.
    pub async fn cluster_assignments(
        &self,
        request: &tonic::Request<v2::QueryAssignmentRequest>,
        listener: Option<&str>,
    ) -> Result<Vec<v2::Assignment>, RequestError> {
        self.node.cluster_assignments(request, listener).await
    }

    /// Returns the route of a topic from the name servers. It is empty if this broker group stores the topic,
    /// or if the topic is not registered yet.
    ///
    /// # Errors
    /// Fails if no name server has any route.
    pub async fn cluster_queues(
        &self,
        topic: &str,
        request: &tonic::Request<v2::QueryRouteRequest>,
        listener: Option<&str>,
    ) -> Result<Vec<v2::MessageQueue>, RequestError> {
        let local = self.local_broker_group();
        if self.placement(topic).is_none_or(|placement| placement.current.contains(&local)) {
            return Ok(Vec::new());
        }
        self.node.cluster_queues(request, listener).await
    }

    /// Sends an assignment query to the name server at `address`.
    ///
    /// # Errors
    /// Fails if the address is invalid or the name server does not respond.
    pub async fn query_name_server(
        &self,
        address: &str,
        request: tonic::Request<v2::QueryAssignmentRequest>,
    ) -> Result<v2::QueryAssignmentResponse, Status> {
        let client = self.node.peers.name_server_channel(address).map(MessagingServiceClient::new);
        let mut client =
            client.ok_or_else(|| Status::invalid_argument("invalid name server address"))?;
        Ok(client.query_assignment(request).await?.into_inner())
    }

    /// Returns the ID of a consumer group.
    ///
    /// # Errors
    /// Returns [`RequestError::GroupNotFound`] if the group does not exist.
    pub fn group_id(&self, name: &str) -> Result<GroupId, RequestError> {
        self.node.group_id(name)
    }

    /// Returns a copy of a consumer group's definition.
    ///
    /// # Errors
    /// Returns [`RequestError::GroupNotFound`] if the group does not exist.
    pub fn group(&self, name: &str) -> Result<GroupRecord, RequestError> {
        let group = self.node.state.read().group(name).cloned();
        group.ok_or_else(|| RequestError::GroupNotFound(name.to_owned()))
    }

    /// Returns whether the catalog defines a topic that deduplicates its messages by `property`.
    pub fn deduplicates_by(&self, topic: &str, property: &str) -> bool {
        let state = self.node.state.read();
        let entry = state.catalog.get(raftmq_state::catalog::Kind::Topic, topic);
        let topic = entry.and_then(|entry| entry.topic());
        topic.is_some_and(|topic| topic.settings().deduplication_property() == property)
    }

    /// Returns whether a consumer group exists and rejects broadcasting consumers.
    pub fn is_broadcasting_disabled(&self, group: &str) -> bool {
        self.node
            .state
            .read()
            .group(group)
            .is_some_and(|group| group.settings().broadcasting_disabled())
    }

    /// Returns whether any member of a consumer group holds an unexpired queue lock.
    pub fn has_queue_locks(&self, group: &str) -> bool {
        let consumed = self.node.consumed_topics(group).unwrap_or_default();
        let locks = self.node.state.flat_map_in_steps(&consumed, |state, ids| {
            let locks = &state.consumer_states.get(ids)?.locks;
            locks.values().any(|lock| LogTime(lock.until_ms) > state.log_time).then_some(())
        });
        !locks.is_empty()
    }
}

/// Returns the name of the topic that has this ID, or had it before it moved away.
fn topic_name(state: &State, id: TopicId) -> Option<String> {
    let local = state.topics.get(&id).map(|topic| &topic.record.name);
    local.or_else(|| state.moves.exported_name(id)).cloned()
}

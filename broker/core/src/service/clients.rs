//! The operations of a protocol on the sessions of the clients that are connected to this node.
//!
//! Every `id` is an encoded `ClientKey`. The operations that the leader must learn of, such as a
//! registration, are in `members`.

use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_proto::ClientKey;
use raftmq_transport::ConnectionHandle;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::Service;
use crate::clients::notification::{ClientQuery, ClientQueryResponse, Notification, Recipient};
use crate::clients::traffic::Transfer;
use crate::clients::{ConsumeFrom, FilterLookup, Profile, QueuedNotification};
use crate::consume;
use crate::request::{RequestContext, RequestError};

/// The maximum time for which a client's registration waits until it has joined a broadcasting group.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);

impl Service {
    /// Creates the context of an unauthenticated request from `address` that must complete within
    /// `timeout`.
    pub fn context(&self, id: ClientKey, address: String, timeout: Duration) -> RequestContext {
        RequestContext::new(&self.node, id, address, timeout)
    }

    /// If `group` broadcasts, fixes the start of the calling client, which consumes with pop. After a
    /// failure, the client joins with its next heartbeat or its first receive.
    pub async fn join_broadcast(&self, caller: &RequestContext, group: &str) {
        let Some(join) = consume::JoinBroadcast::if_needed(&self.node, caller, group) else {
            return;
        };
        let context = RequestContext { deadline: Instant::now() + JOIN_TIMEOUT, ..caller.clone() };
        let _failed = self.call(&context, &join).await;
    }

    /// Refreshes the liveness of a client after a request.
    pub fn touch_client(&self, id: &str) {
        self.node.clients.touch(id);
    }

    /// Returns a copy of the profile of a registered client.
    pub fn client_profile(&self, id: &str) -> Option<Profile> {
        self.node.clients.profile(id)
    }

    /// Registers a client on this node only, without reporting it to the leader.
    ///
    /// # Errors
    /// Fails if the client registry is full.
    pub fn register_local_client(&self, id: &str, profile: Profile) -> Result<(), RequestError> {
        self.node.clients.register(id, profile, None).map(drop)
    }

    /// Removes a client from this node, and returns whether it was registered.
    pub fn remove_client(&self, id: &str) -> bool {
        self.node.clients.remove(id)
    }

    /// Returns whether the client is registered and a request from `address` may act on its behalf.
    pub fn is_client_owned_by(&self, id: &str, address: &str) -> bool {
        self.node.clients.is_owned_by(id, address)
    }

    /// Records the host that sent a heartbeat, which allows that host to terminate the client.
    pub fn record_client_host(&self, caller: &RequestContext) {
        self.node.clients.record_host(&caller.client_key, &caller.address);
    }

    /// Records that a client has closed its connection from `address`.
    pub fn record_closed_connection(&self, id: &str, address: &str) {
        self.node.clients.connection_closed(id, address);
    }

    /// Records topics that a client publishes to, so that it receives their transaction checks.
    pub fn record_published_topics(&self, id: &str, topics: Vec<String>) {
        self.node.clients.record_published_topics(id, topics);
    }

    /// Records the request timeout in a client's settings.
    pub fn record_request_timeout(&self, id: &str, timeout: Option<Duration>) {
        self.node.clients.record_request_timeout(id, timeout);
    }

    /// Returns the request timeout of a client that has sent its settings to this node.
    pub fn request_timeout(&self, id: &str) -> Option<Duration> {
        self.node.clients.request_timeout(id)
    }

    /// Records whether a push consumer was configured to process each response sequentially. Only the
    /// first value counts, because a running client does not change its mode.
    pub fn record_sequential(&self, id: &str, is_sequential: bool) {
        self.node.clients.record_sequential(id, is_sequential);
    }

    /// Returns whether a push consumer may process the messages of one response concurrently.
    pub fn may_reorder_response(&self, id: &str, topic: &str, group: &str) -> bool {
        let state = self.node.state.read();
        if state.group(group).is_some_and(|group| group.settings().fifo() && !group.became_fifo) {
            drop(state);
            return self.node.clients.is_sequential(id) == Some(false);
        }
        // The consumers of lite topics are sequential in any group.
        state.topic(topic).is_none_or(|topic| !topic.is_lite())
    }

    /// Attaches the notification stream of a connection to a client. Returns the stream ID, or
    /// `None` if the client is not registered.
    pub fn attach_stream(
        &self,
        id: &str,
        stream: mpsc::Sender<QueuedNotification>,
        connection: Option<ConnectionHandle>,
    ) -> Option<u64> {
        self.node.clients.stream_opened(id, stream, connection)
    }

    /// Adds the messages of a successful request to the rates of its client.
    pub(super) fn record_transfer(&self, caller: &RequestContext, transfer: Option<Transfer<'_>>) {
        if let (Some(connection), Some(transfer)) = (&caller.connection, transfer) {
            let traffic = &self.node.clients.traffic;
            traffic.record(&caller.client_key, &caller.address, connection, transfer);
        }
    }

    /// Discards the rates that were measured under a key that its client no longer uses.
    pub fn discard_client_rates(&self, id: &str) {
        self.node.clients.traffic.remove(id);
    }

    /// Detaches a stream, and returns whether the client has no streams left on this node.
    pub fn detach_stream(&self, id: &str, stream_id: u64) -> bool {
        self.node.clients.stream_closed(id, stream_id)
    }

    /// Returns whether the client is connected to this node.
    pub fn is_client_connected(&self, id: &str) -> bool {
        self.node.clients.is_connected(id)
    }

    /// Returns whether the client is registered as a consumer in `group`.
    pub fn is_member(&self, id: &str, group: &str) -> bool {
        self.node.clients.is_member(id, group)
    }

    /// Returns whether the client is a broadcasting member of `group`.
    pub fn is_broadcasting(&self, id: &str, group: &str) -> bool {
        self.node.clients.is_broadcasting(id, group)
    }

    /// Returns whether the client is a remoting client that consumes from `group` with pop.
    pub fn client_uses_pop(&self, id: &str, group: &str) -> bool {
        self.node.clients.client_uses_pop(id, group)
    }

    /// Returns the start position that the client has reported for `group`.
    pub fn start_position(&self, id: &str, group: &str) -> Option<ConsumeFrom> {
        self.node.clients.start_position(id, group)
    }

    /// Returns the filter with which the client pulls from `topic`. `version` is the subscription
    /// version in its request.
    pub fn pull_filter(&self, id: &str, group: &str, topic: &str, version: i64) -> FilterLookup {
        self.node.clients.pull_filter(id, group, topic, version)
    }

    /// Returns a future that completes when [`Self::pull_filter`], with the same arguments, finds an
    /// expression other than that of `previous`.
    pub fn filter_change(
        &self,
        (client_key, group, topic, version): (&str, &str, &str, i64),
        previous: FilterLookup,
    ) -> BoxFuture<'static, ()> {
        let clients = self.node.clients.clone();
        let names = [client_key, group, topic].map(Box::<str>::from);
        Box::pin(async move {
            let [client_key, group, topic] = &names;
            let subscriber = (&**client_key, &**group, &**topic, version);
            clients.wait_for_filter_change(subscriber, previous.filter()).await;
        })
    }

    /// Records that the client has received the response with these deliveries, so that the broker
    /// keeps renewing them.
    pub fn confirm_deliveries(&self, receipt_handles: &[String]) {
        consume::confirm_deliveries(&self.node, receipt_handles);
    }

    /// Sends a notification to a client on any node of the cluster, and returns whether one took it.
    pub async fn notify_client(&self, recipient: &Recipient, notification: &Notification) -> bool {
        self.node.notify_in_cluster(recipient, notification).await
    }

    /// Sends a query to a client on any node of the broker group. Returns `None` if the client is
    /// not connected or does not respond.
    pub async fn query_client(
        &self,
        recipient: &Recipient,
        query: &ClientQuery,
    ) -> Option<ClientQueryResponse> {
        self.node.query_client(recipient, query).await
    }

    /// Completes the pending query `number` if it was sent on `stream`.
    pub fn complete_query(
        &self,
        stream: &mpsc::Sender<QueuedNotification>,
        number: i32,
        response: ClientQueryResponse,
    ) {
        self.node.clients.complete_query(stream, number, response);
    }
}

//! Consumer group membership. The leader tracks it, so that every node returns the same members.
//!
//! Each node reports the profiles (identity, groups and subscriptions) and disconnects of its
//! clients to the leader. After an election, each follower sends the new leader its client list,
//! which is one registration per connected remoting client, and then a completion marker.
//! Membership queries wait for these markers, because a client that is missing from a response
//! releases all its queues.
//!
//! The leader renews (extends) the invisible time of a delivery only if it knows that the delivery
//! reached its client. Followers therefore report the deliveries that they have sent and that stay
//! in flight. Nodes also report recent deliveries to a new leader, because the previous leader may
//! have crashed before renewing them.
//!
//! The `clients` module holds the registry of clients and their profiles.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use raftmq_env::sync::Mutex;
use raftmq_proto::ClientKey;
use raftmq_raft_store::Leadership;
use raftmq_raft_store::timer::sleep_aligned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{Service, execute_with_retry};
use crate::clients::{FilterLookup, Profile};
use crate::compat::shared_filters::awaited_filters;
use crate::consume;
use crate::node::Node;
use crate::request::{
    BrokerRequest, HandlerFuture, RequestContext, RequestError, Resources, handle,
};
use crate::tasks::revocation::evict_if_revoked;

/// The time that a stopping node waits for a new leader in order to send its client list. If the
/// node was the leader, its successor waits for that list.
const SHUTDOWN_GRACE: Duration = Duration::from_millis(200);
/// The maximum number of concurrent client registrations sent to a new leader.
const REGISTRATION_CONCURRENCY: usize = 32;
/// The maximum age of the deliveries reported to a new leader. It is long enough that the previous
/// leader has renewed any older delivery, even if the election was slow.
const RECENT_DELIVERY_WINDOW: Duration = Duration::from_secs(5);
/// The maximum number of deliveries reported to the leader in one request.
const DELIVERY_BATCH_MAX: usize = 1024;
/// The age at which a follower reports a delivery that is still in flight. Most messages are
/// acknowledged sooner, and need no report.
const DELIVERY_REPORT_AGE: Duration = Duration::from_secs(1);
/// The interval between a follower's checks for deliveries to report.
const DELIVERY_REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// The time in which the followers are expected to respond to a new leader. Until they do, the
/// leader takes them for unreachable.
const FIRST_RESPONSE_DELAY: Duration = Duration::from_millis(100);
/// The time in which the leader is expected to register changed addresses with the name servers.
const REGISTRATION_DELAY: Duration = Duration::from_millis(150);
/// The minimum interval between change notifications, which coalesces the joins and departures of
/// many clients.
const NOTIFY_INTERVAL: Duration = Duration::from_millis(50);
/// The number of times that a change notification is repeated. Each rebalance of a remoting
/// consumer refreshes its route with a probability of 2/3, and skips a topic with a probability of
/// 4/9 (`raftmq_proto::remoting::requester`). Seven rebalances miss either in under 0.4 % of cases.
const NOTIFY_REPEATS: u32 = 6;
/// The interval between repeated notifications. Java 5 clients rebalance at most once per second.
const NOTIFY_REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for reporting a client update to the leader.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout for sending the client list to a new leader, which responds only after it has
/// applied the log entries of earlier terms.
const NEW_LEADER_TIMEOUT: Duration = Duration::from_secs(60);

/// A client update: the client's request context and its profile, or `None` after a disconnect.
type ClientUpdate = (RequestContext, Option<Profile>);

/// The clients with a registration in flight to the leader, by client ID, each with the next update
/// to send.
#[derive(Default)]
pub(super) struct PendingRegistrations(Mutex<HashMap<String, Option<ClientUpdate>>>);

impl PendingRegistrations {
    fn next(&self, client_id: &str) -> Option<ClientUpdate> {
        let mut pending = self.0.lock();
        let next = pending.get_mut(client_id).and_then(Option::take);
        if next.is_none() {
            pending.remove(client_id);
        }
        next
    }
}

impl Service {
    /// Registers the requesting client and reports it to the leader in the background.
    ///
    /// # Errors
    /// Fails if the client registry is full.
    pub fn register_client(
        &self,
        context: &RequestContext,
        profile: Profile,
    ) -> Result<(), RequestError> {
        let clients = &self.node.clients;
        let profile = with_owner(context, profile);
        self.after_registration(context, clients.register(&context.client_key, profile, None)?);
        Ok(())
    }

    /// Registers a remoting client from a heartbeat, which lists the groups of one process.
    ///
    /// `open_stream` opens the client's notification stream. It runs after the client is registered
    /// and before its groups are notified of the change, because a new member that missed the
    /// notification would get its queues only at its next periodic rebalance, up to 20 s later.
    ///
    /// # Errors
    /// See [`Self::register_client`].
    pub fn heartbeat(
        &self,
        context: &RequestContext,
        profile: Profile,
        open_stream: impl FnOnce(),
    ) -> Result<(), RequestError> {
        let clients = &self.node.clients;
        let profile = with_owner(context, profile);
        if self.node.leading_term().is_none() {
            clients.clear_peer_sources(&context.client_key);
        }
        let changed = clients.heartbeat(&context.client_key, profile, None)?;
        open_stream();
        self.after_registration(context, changed);
        Ok(())
    }

    fn after_registration(&self, context: &RequestContext, changed: BTreeSet<String>) {
        self.node.clients.mark_changed(changed);
        evict_if_revoked(&self.node, &context.client_key);
        // Report the stored profile, which includes the state merged from earlier updates.
        if let Some(profile) = self.node.clients.profile(&context.client_key) {
            self.spawn_report(context, Some(profile));
        }
    }

    /// Registers the requesting client and waits until the leader has registered it too, unless
    /// there is no leader.
    ///
    /// # Errors
    /// See [`Self::register_client`].
    pub fn register_client_and_wait<'a>(
        &'a self,
        context: &'a RequestContext,
        profile: Profile,
    ) -> BoxFuture<'a, Result<(), RequestError>> {
        Box::pin(async move {
            let clients = &self.node.clients;
            let profile = with_owner(context, profile);
            clients.mark_changed(clients.register(&context.client_key, profile.clone(), None)?);
            evict_if_revoked(&self.node, &context.client_key);
            let context =
                RequestContext { deadline: Instant::now() + REPORT_TIMEOUT, ..context.clone() };
            self.report_to_leader(&context, Some(profile)).await;
            Ok(())
        })
    }

    /// Records that the client has disconnected from this node, and reports that to the leader.
    pub fn disconnected(&self, context: &RequestContext) {
        let clients = &self.node.clients;
        let options = clients.options(&context.client_key).unwrap_or_default();
        if options.has_one_address && self.node.stop.is_cancelled() {
            // This node has closed the connection, and the client reconnects to another one. As
            // after a crash, it stays a member until its next heartbeat is due.
            return;
        }
        clients.mark_changed(clients.disconnected(&context.client_key, None));
        self.spawn_report(context, None);
    }

    /// Reports a client update to the leader in the background, because the client may be connected
    /// only to this node. Updates for one client are sent sequentially: a stale heartbeat that
    /// arrived last would resurrect a departed member.
    fn spawn_report(&self, context: &RequestContext, profile: Option<Profile>) {
        if let Leadership::Local { .. } = *self.node.leadership.borrow() {
            return;
        }
        let mut pending = self.pending_registrations.0.lock();
        if let Some(next) = pending.get_mut(&*context.client_key) {
            *next = Some((context.clone(), profile));
            return;
        }
        let Ok(permit) = self.acquire_permit(context, 0) else { return };
        pending.insert(context.client_key.to_string(), None);
        let service = self.clone();
        let mut update = Some((context.clone(), profile));
        raftmq_env::task::spawn(async move {
            let _permit = permit;
            while let Some((context, profile)) = update {
                let client_id = context.client_key.clone();
                let context =
                    RequestContext { deadline: Instant::now() + REPORT_TIMEOUT, ..context };
                service.report_to_leader(&context, profile).await;
                update = service.pending_registrations.next(&client_id);
            }
        });
    }

    async fn report_to_leader(&self, context: &RequestContext, profile: Option<Profile>) {
        let request = RegisterClient { node_id: self.node.config.node_id, profile };
        // A lost update is not resent, because later updates supersede it.
        let _ = execute_with_retry(&self.node, context, &request).await;
    }
}

/// Returns `profile` with the authenticated user as its owner.
fn with_owner(context: &RequestContext, profile: Profile) -> Profile {
    profile.owned_by(context.access.user.as_deref(), context.access.key_hash)
}

/// Runs the membership task, which notifies members of group changes and sends the client list to
/// each new leader. After `stop`, it returns once another node leads and has the list, or after
/// `SHUTDOWN_GRACE`.
pub fn run(service: Service, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let stopped = async {
            stop.cancelled().await;
            tokio::time::sleep(SHUTDOWN_GRACE).await;
        };
        tokio::select! {
            () = stopped => (),
            () = notify_changes(&service.node) => (),
            () = send_client_lists(&service, &stop) => (),
            () = report_deliveries(&service) => (),
        }
    })
}

/// Reports the deliveries that this node has sent to its clients, whenever it is a follower.
async fn report_deliveries(service: &Service) {
    loop {
        // A delivery that is sent during the longer sleep is not due before that sleep ends.
        let is_idle = !service.node.dispatchers.has_unrenewed();
        sleep_aligned(if is_idle { DELIVERY_REPORT_AGE } else { DELIVERY_REPORT_INTERVAL }).await;
        if service.node.leading_term().is_none() {
            Box::pin(report_unrenewed(service, DELIVERY_REPORT_AGE)).await;
        }
    }
}

/// Reports a batch of the deliveries that this node sent at least `age` ago, and that are still in
/// flight without a renewal. If the report is lost, a later call finds the deliveries again.
async fn report_unrenewed(service: &Service, age: Duration) {
    let node = &service.node;
    let unrenewed =
        node.dispatchers.take_unrenewed(&node.raft, &node.state, age, DELIVERY_BATCH_MAX);
    if unrenewed.is_empty() {
        return;
    }
    let issuer = node.raft.broker_group_id();
    let arrived = unrenewed.iter().map(|receipt| handle::encode(receipt, issuer)).collect();
    let context =
        RequestContext { deadline: Instant::now() + REPORT_TIMEOUT, ..node_context(node) };
    let _ = execute_with_retry(&service.node, &context, &ConfirmDeliveries { arrived }).await;
}

/// The number of notifications that remain to be repeated, by consumer group.
type Repeats = watch::Sender<BTreeMap<String, u32>>;

/// Notifies remoting consumers when their group changes, or the addresses in their routes do.
async fn notify_changes(node: &Node) {
    let repeats = Repeats::default();
    // Repeats run separately, so that waiting for a hung node does not delay the next change.
    tokio::join!(
        send_notifications(node, &repeats),
        repeat_notifications(node, &repeats),
        watch_addresses(node)
    );
}

/// Marks all consumer groups as changed whenever a node fails, returns or becomes the leader. Their
/// rebalances then fetch the new addresses, which clients otherwise poll only every 30 s.
async fn watch_addresses(node: &Node) {
    let mut nodes = node.routed_nodes();
    loop {
        node.wait_for_leadership().await;
        tokio::time::sleep(FIRST_RESPONSE_DELAY).await;
        node.wait_for_address_change(&nodes).await;
        nodes = node.routed_nodes();
        tokio::time::sleep(REGISTRATION_DELAY).await;
        node.clients.mark_changed(node.clients.rebalancing_groups());
    }
}

async fn repeat_notifications(node: &Node, repeats: &Repeats) {
    loop {
        // This cannot fail, because `repeats` is the sender.
        let _ = repeats.subscribe().wait_for(|groups| !groups.is_empty()).await;
        tokio::time::sleep(NOTIFY_REPEAT_INTERVAL).await;
        let mut due = BTreeSet::new();
        repeats.send_modify(|groups| {
            due.extend(groups.keys().cloned());
            groups.values_mut().for_each(|remaining| *remaining -= 1);
            groups.retain(|_, remaining| *remaining > 0);
        });
        if node.leading_term().is_some() {
            node.notify_members(due).await;
        }
    }
}

async fn send_notifications(node: &Node, repeats: &Repeats) {
    loop {
        node.clients.wait_for_changes().await;
        // Only the leader notifies members, but it may crash before it learns of this change. Keep
        // the change for a while, in case this node becomes its successor.
        let _ = tokio::time::timeout(REPORT_TIMEOUT, node.wait_for_leadership()).await;
        let groups = node.clients.take_changed();
        if node.leading_term().is_some() && !groups.is_empty() {
            let counts = groups.iter().map(|group| (group.clone(), NOTIFY_REPEATS));
            repeats.send_modify(|repeats| repeats.extend(counts));
            node.notify_members(groups).await;
        }
        // Pause after notifying, not before: until a member is notified, it keeps reading queues
        // that a new member has taken over.
        tokio::time::sleep(NOTIFY_INTERVAL).await;
    }
}

/// Sends the client list to each new leader. Returns once `stop` is cancelled and the current
/// leader has the list.
async fn send_client_lists(service: &Service, stop: &CancellationToken) {
    let mut leadership = service.node.leadership.clone();
    loop {
        let leader = leadership.borrow_and_update().clone();
        let sent = async {
            Box::pin(send_client_list(service)).await;
            stop.cancelled().await;
        };
        tokio::select! {
            biased;
            // Check for a leader change first. Otherwise the rest of the list and its completion
            // marker could go to a new leader that lacks the first part.
            () = super::wait_for_leader_change(&mut leadership, &leader) => (),
            () = sent, if matches!(leader, Leadership::Remote { .. }) => return,
        }
    }
}

/// Sends the locally connected remoting clients to the leader, followed by the deliveries that this
/// node recently passed to any client and that await their first renewal.
async fn send_client_list(service: &Service) {
    let node = &service.node;
    let report_client = |client_id: String| async move {
        // If the client has disconnected since, the leader is notified separately.
        let Some(profile) = node.clients.profile(&client_id) else { return };
        let context = client_context(node, &client_id, &profile);
        let reported = Some(profile);
        service.report_to_leader(&context, reported.clone()).await;
        let is_connected = node.clients.is_connected(&client_id);
        let current = if is_connected { node.clients.profile(&client_id) } else { None };
        if current != reported {
            // The client has since disconnected or left a group, and that update may have reached
            // the leader first. Send the current state again.
            service.spawn_report(&context, current);
        }
    };
    let clients = futures::stream::iter(node.clients.connection_bound_clients());
    let reports = clients.map(report_client).buffer_unordered(REGISTRATION_CONCURRENCY);
    reports.collect::<()>().await;
    let arrived = node.dispatchers.confirmed_within(RECENT_DELIVERY_WINDOW);
    // The leader responds to the marker with its own copies.
    node.clients.clear_standby();
    // Send an empty batch first, because membership queries are waiting for the completion marker.
    for batch in std::iter::once(&arrived[..0]).chain(arrived.chunks(DELIVERY_BATCH_MAX)) {
        let issuer = node.raft.broker_group_id();
        let arrived = batch.iter().map(|receipt| handle::encode(receipt, issuer)).collect();
        let marker = ClientListComplete { node_id: node.config.node_id, arrived };
        // If the marker is lost, the leader proceeds after a timeout.
        if execute_with_retry(&service.node, &node_context(node), &marker).await.is_err() {
            break;
        }
    }
}

/// Returns a request context for acting on behalf of a client.
fn client_context(node: &Node, client_id: &str, profile: &Profile) -> RequestContext {
    let client_key = ClientKey::from_encoded(client_id);
    let address = profile.address.clone();
    let context = RequestContext::new(node, client_key, address, NEW_LEADER_TIMEOUT);
    RequestContext { language: profile.language.clone(), ..context }
}

/// Returns a request context for a request of the node itself.
fn node_context(node: &Node) -> RequestContext {
    RequestContext::internal(node, NEW_LEADER_TIMEOUT)
}

/// A request that reports a client's profile from the node that the client is connected to.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct RegisterClient {
    node_id: u64,
    /// The client's profile, or `None` if it has disconnected from the node.
    profile: Option<Profile>,
}

impl BrokerRequest for RegisterClient {
    const NAME: &'static str = "register-client";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(&'a self, node: &'a Node, context: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            if self.node_id == node.config.node_id {
                // The local registry is already up to date for this node's clients.
                return Ok(());
            }
            let id = &context.client_key;
            let via_node = Some(self.node_id);
            if let Some(term) = node.leading_term() {
                node.clients.begin_client_lists(term);
            }
            let changed = match &self.profile {
                Some(profile) if profile.options.may_share_id => {
                    node.clients.heartbeat(id, profile.clone(), via_node)?
                }
                Some(profile) => node.clients.register(id, profile.clone(), via_node)?,
                None => node.clients.disconnected(id, via_node),
            };
            node.clients.mark_changed(changed);
            evict_if_revoked(node, id);
            Ok(())
        })
    }
}

/// A request that marks a node's client list as complete.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ClientListComplete {
    node_id: u64,
    /// The receipt handles of deliveries that recently reached the node's clients.
    arrived: Vec<String>,
}

impl BrokerRequest for ClientListComplete {
    const NAME: &'static str = "client-list-complete";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            if let Some(term) = node.leading_term() {
                node.clients.mark_changed(node.clients.complete_client_list(term, self.node_id));
            }
            consume::confirm_deliveries(node, &self.arrived);
            Ok(())
        })
    }
}

/// A request that reports the deliveries that a follower has sent to its clients.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ConfirmDeliveries {
    /// The receipt handles of the deliveries.
    arrived: Vec<String>,
}

impl BrokerRequest for ConfirmDeliveries {
    const NAME: &'static str = "confirm-deliveries";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(&'a self, node: &'a Node, _: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            consume::confirm_deliveries(node, &self.arrived);
            Ok(())
        })
    }
}

/// A request for the sorted IDs of the clients that share the queues of a consumer group.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListMembers {
    /// The consumer group whose members are listed.
    pub group: String,
}

impl BrokerRequest for ListMembers {
    const NAME: &'static str = "members";
    type Response = Vec<String>;

    fn resources(&self) -> Resources<'_> {
        Resources::group(&self.group)
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Vec<String>> {
        Box::pin(async move {
            node.wait_for_client_lists().await?;
            if node.clients.uses_pop(&self.group) {
                return Err(RequestError::MixedGroup(self.group.clone()).into());
            }
            // Clients of different users may report the same ID.
            let keys = node.clients.rebalancing_members(&self.group);
            let ids: BTreeSet<_> =
                keys.iter().map(|key| ClientKey::id_of(key).to_owned()).collect();
            Ok(ids.into_iter().collect())
        })
    }
}

/// A request for the IDs and profiles of the clients in a consumer group or, with `producers`, in a
/// producer group. An empty producer group name selects all remoting producers.
#[derive(Debug, Serialize, Deserialize)]
pub struct ListGroupClients {
    /// The name of the consumer group or producer group.
    pub group: String,
    /// Whether `group` names a producer group instead of a consumer group.
    pub producers: bool,
}

impl BrokerRequest for ListGroupClients {
    const NAME: &'static str = "connected";
    type Response = Vec<(String, Profile)>;

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        _: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            node.wait_for_client_lists().await?;
            let clients = &node.clients;
            let group = &self.group;
            let all =
                if self.producers { clients.producers(group) } else { clients.consumers(group) };
            Ok(all
                .into_iter()
                .map(|(key, profile)| (ClientKey::id_of(&key).into(), profile))
                .collect())
        })
    }
}

/// A request for the filter with which the calling client pulls from a topic.
#[derive(Debug, Serialize, Deserialize)]
pub struct GetGroupFilter {
    /// The topic that the filter applies to.
    pub topic: String,
    /// The consumer group of the client.
    pub group: String,
    /// The subscription version in the client's pull request.
    pub version: i64,
}

impl BrokerRequest for GetGroupFilter {
    const NAME: &'static str = "group-filter";
    type Response = FilterLookup;

    fn resources(&self) -> Resources<'_> {
        Resources::topic_and_group(&self.topic, &self.group)
    }

    fn handle<'a>(
        &'a self,
        node: &'a Node,
        caller: &'a RequestContext,
    ) -> HandlerFuture<'a, Self::Response> {
        Box::pin(async move {
            node.wait_for_client_lists().await?;
            let Self { topic, group, version } = self;
            Ok(match node.clients.pull_filter(&caller.client_key, group, topic, *version) {
                // After a restart, the caller may be a member whose filter is not registered yet.
                FilterLookup::Inferred(filter)
                    if filter.version != *version
                        && awaited_filters(node, group, topic).len() > 1 =>
                {
                    FilterLookup::Undetermined
                }
                lookup => lookup,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::time::LogTime;

    use futures::FutureExt;
    use raftmq_proto::raftmq as wire;
    use tokio::net::TcpListener;
    use tokio::sync::{mpsc, watch};

    use super::*;
    use crate::clients::notification::Notification;
    use crate::clients::{TestClient, test_profile};
    use crate::node::CLIENT_LIST_TIMEOUT;
    use crate::node::test_util::single_node_fixture;

    #[tokio::test(flavor = "multi_thread")]
    async fn next_leader_notifies_members_of_an_earlier_join() {
        let (node, raft, _directory) = single_node_fixture().await;
        let (leaders, leadership) = watch::channel(Leadership::None);
        let node = node.with_leadership(leadership);
        let profile = test_profile(TestClient::Remoting, &["g"]);
        let changed = node.clients.register("c", profile, None).unwrap();
        let (stream, mut receiver) = mpsc::channel(1);
        node.clients.stream_opened("c", stream, None);
        node.clients.mark_changed(changed);
        let become_leader = async {
            tokio::time::sleep(3 * NOTIFY_INTERVAL).await;
            leaders.send_replace(Leadership::Local { term: 1 });
            receiver.recv().await
        };
        let received = tokio::select! {
            () = notify_changes(&node) => panic!("the notification loop ended"),
            received = tokio::time::timeout(REPORT_TIMEOUT, become_leader) => received,
        };
        let (notification, _permit) = received.expect("the member should be notified").unwrap();
        assert!(matches!(notification, Notification::MembersChanged(group) if group == "g"));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn members_are_notified_of_a_group_change_immediately() {
        let (node, raft, _directory) = single_node_fixture().await;
        node.wait_for_leadership().await;
        let profile = test_profile(TestClient::Remoting, &["g"]);
        let changed = node.clients.register("c", profile, None).unwrap();
        let (stream, mut receiver) = mpsc::channel(1);
        node.clients.stream_opened("c", stream, None);
        node.clients.mark_changed(changed);
        assert!(notify_changes(&node).now_or_never().is_none());
        assert!(receiver.try_recv().is_ok());
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn stopping_leader_sends_its_client_list_to_its_successor() {
        let (node, raft, _directory) = single_node_fixture().await;
        let next = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let peer_address = next.local_addr().unwrap().to_string();
        let (leaders, leadership) = watch::channel(Leadership::Local { term: 1 });
        let stop = CancellationToken::new();
        stop.cancel();
        let mut running = Box::pin(run(Service::new(node.with_leadership(leadership)), stop));
        assert!(running.as_mut().now_or_never().is_none(), "the task must wait for a new leader");
        leaders.send_replace(Leadership::Remote { term: 2, node_id: 2, peer_address });
        let connected = async { tokio::join!(next.accept(), running).0 };
        tokio::time::timeout(Duration::from_secs(30), connected).await.unwrap().unwrap();
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn client_list_timeout_allows_a_new_leader_to_catch_up() {
        let (node, raft, _directory) = single_node_fixture().await;
        let profile = test_profile(TestClient::Remoting, &["g"]);
        for context in [client_context(&node, "c", &profile), node_context(&node)] {
            // With a short timeout, registrations would fail while a new leader catches up. It
            // would omit these clients from their groups, and they would release their queues.
            assert!(context.remaining() > 10 * REPORT_TIMEOUT);
        }
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn completion_marker_is_not_redirected_to_the_next_leader() {
        let (node, raft, _directory) = single_node_fixture().await;
        let peer_address = "127.0.0.1:1".to_owned();
        let before = Leadership::Remote { term: 1, node_id: 2, peer_address };
        let (leaders, leadership) = watch::channel(before);
        let node = node.with_leadership(leadership);
        let service = Service::new(node.clone());
        let stop = CancellationToken::new();
        let mut sending = Box::pin(send_client_lists(&service, &stop));
        assert!(sending.as_mut().now_or_never().is_none());
        leaders.send_replace(Leadership::Local { term: 2 });
        assert!(sending.as_mut().now_or_never().is_none());
        let own = [node.config.node_id];
        let complete = node.clients.wait_for_client_lists(2, &own, CLIENT_LIST_TIMEOUT);
        assert!(complete.now_or_never().is_none());
        drop(sending);
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn forwarded_delivery_is_confirmed_only_by_the_report_of_its_follower() {
        use crate::dispatch::DeliveryProgress::{Confirmed, Forwarded};
        use crate::tasks::redelivery::tests::{create, deliver};

        let (node, raft, _directory) = single_node_fixture().await;
        let term = create(&node, 2).await;
        let receipt = deliver(&node, 0..1, "lives", LogTime(1)).await;
        let service = Service::new(node.clone());
        let progress = || node.dispatchers.get_or_create(term, receipt.ids()).progress(&receipt);
        let forward = || {
            consume::record_forwarded_deliveries(
                &node,
                &[handle::encode(&receipt, node.raft.broker_group_id())],
            )
        };
        forward();
        report_unrenewed(&service, Duration::ZERO).await;
        assert_eq!(progress(), Some(Forwarded));
        // A node that is not the leader only queues its confirmations.
        node.dispatchers.confirm(None, receipt);
        report_unrenewed(&service, Duration::ZERO).await;
        assert_eq!(progress(), Some(Confirmed));
        forward();
        assert_eq!(progress(), Some(Confirmed));
        raft.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn latest_client_update_reaches_the_leader_last() {
        let (node, raft, _directory) = single_node_fixture().await;
        let (_leaders, leadership) = watch::channel(Leadership::None);
        let service = Service::new(node.with_leadership(leadership));
        let context = node_context(&service.node);
        let profile = test_profile(TestClient::Remoting, &[]);
        // The first update stays in flight, because there is no leader.
        for update in [Some(profile.clone()), Some(profile), None] {
            service.spawn_report(&context, update);
        }
        let next = service.pending_registrations.next(&context.client_key);
        assert!(next.is_some_and(|(_, profile)| profile.is_none()));
        assert!(service.pending_registrations.next(&context.client_key).is_none());

        let receipt = wire::Receipt { group_id: 1, topic_id: 2, queue_id: 3, offset: 4, nonce: 5 };
        let arrived = vec![handle::encode(&receipt, service.node.raft.broker_group_id())];
        ClientListComplete { node_id: 2, arrived }.handle(&service.node, &context).await.unwrap();
        assert_eq!(service.node.dispatchers.confirmed_within(RECENT_DELIVERY_WINDOW), [receipt]);
        raft.shutdown().await;
    }
}

//! The client registry: each client's profile, notification streams and liveness.
//!
//! Each node registers the clients that are connected to it. Followers also *report* their clients
//! to the leader (`service::members`), which decides which members share the queues of a consumer
//! group and whose in-flight messages stay invisible. After an election, each node sends the new
//! leader its *client list*: reports of all its clients.
//!
//! Every ID in this module is an encoded `ClientKey`, so no user can name another's client. Without
//! access control, a client can be terminated only from a host that has sent settings or a
//! heartbeat with its ID. This prevents mistakes, not attacks. A stricter check would lock out
//! valid clients, which connect to every node, sometimes through a name server or another proxy.
//!
//! One mutex guards the whole registry, so large listings are copied in batches.

pub mod disconnect;
mod filters;
mod groups;
mod index;
pub mod listing;
pub mod notification;
mod notify;
mod profile;
mod sources;
mod standby;
pub mod traffic;

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use raftmq_proto::time::WallTime;
use tokio::sync::watch;

pub use self::filters::{FILTERS_MAX, FilterLookup};
use self::index::{Client, ClientIndex, has_capacity, host, index_entry_bytes, tenant};
pub(crate) use self::notify::CLIENT_QUERY_TIMEOUT;
use self::notify::PendingQuery;
pub use self::notify::QueuedNotification;
use self::profile::ConnectionLabels;
pub use self::profile::{ClientOptions, ConsumeFrom, LiteSupport, Member, Profile, TopicFilter};
#[cfg(any(test, feature = "test-util"))]
pub use self::profile::{TestClient, test_profile};
pub(crate) use self::profile::{has_key, key_hash, key_hashes};
use self::sources::{HeartbeatSource, HeartbeatSources};
pub(crate) use self::standby::{STANDBY_NODE, StandbyMembers};
use self::traffic::ClientTraffic;
use crate::admission::memory::MemoryBudget;
use crate::error::{Limit, RequestError};
use raftmq_raft_store::clock;

/// The idle time after which a client is evicted from the registry.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of hosts recorded per client as allowed to terminate it.
const HOSTS_MAX: usize = 16;
/// The maximum number of topics recorded per producer, which is also the most that its gRPC
/// settings may list. The producer gets no transaction checks for further topics.
const TOPICS_MAX: usize = 4096;
/// The period after an election in which the new leader assumes that clients are alive.
const NEW_LEADER_GRACE: Duration = Duration::from_secs(30);
/// The time for which the client reports of an unreachable node stay valid. Its clients send
/// heartbeats to other nodes within 30 s.
const UNREACHABLE_REPORT_TTL: Duration = Duration::from_secs(35);
/// The number of watch channels that announce subscription filter changes to waiting pulls.
/// Consumer groups are hashed onto them, so a change also wakes the pulls of groups that collide.
const FILTER_SIGNALS: usize = 1024;

/// The registry of all clients known to this node.
pub struct ClientRegistry {
    index: Mutex<ClientIndex>,
    pub(crate) traffic: ClientTraffic,
    memory: Arc<MemoryBudget>,
    started: Instant,
    /// The counter for stream IDs, client query IDs and round-robin selection of producers.
    next_id: AtomicU64,
    /// The channels that wake waiting pulls when a consumer group's subscription filters change.
    filter_signals: Vec<watch::Sender<()>>,
    /// The consumer groups whose members have not been notified of a membership change yet.
    changed: watch::Sender<BTreeSet<String>>,
    client_lists: watch::Sender<ClientListProgress>,
    standby: Mutex<StandbyMembers>,
    /// The client queries that await a response, by query number.
    pending_queries: Mutex<HashMap<i32, PendingQuery>>,
}

/// The nodes that have sent their complete client list to the leader of `term`.
#[derive(Clone, Debug)]
struct ClientListProgress {
    term: u64,
    since: Instant,
    nodes: BTreeSet<u64>,
}

impl ClientListProgress {
    fn new(term: u64) -> Self {
        Self { term, since: Instant::now(), nodes: BTreeSet::new() }
    }
}

impl ClientRegistry {
    pub(crate) fn new(memory: Arc<MemoryBudget>) -> Self {
        Self {
            index: Mutex::new(ClientIndex::new(memory.limits.client_bytes)),
            traffic: ClientTraffic::new(),
            memory,
            started: Instant::now(),
            next_id: AtomicU64::new(0),
            filter_signals: (0..FILTER_SIGNALS).map(|_| watch::Sender::default()).collect(),
            changed: watch::Sender::default(),
            client_lists: watch::Sender::new(ClientListProgress::new(0)),
            standby: Mutex::default(),
            pending_queries: Mutex::default(),
        }
    }

    /// Returns the signal that fires when a remoting member of `group` changes its subscriptions.
    fn filter_signal(&self, group: &str) -> &watch::Sender<()> {
        &self.filter_signals[xxhash_rust::xxh3::xxh3_64(group.as_bytes()) as usize % FILTER_SIGNALS]
    }

    /// Registers or updates a client and returns the consumer groups whose members or filters
    /// changed. `via_node` is the reporting node, or `None` for a local client.
    ///
    /// # Errors
    /// Returns [`Limit::Clients`] if the registry is full.
    pub fn register(
        &self,
        id: &str,
        profile: Profile,
        via_node: Option<u64>,
    ) -> Result<BTreeSet<String>, RequestError> {
        self.update(id, profile, via_node, None)
    }

    /// Registers or updates a remoting client from its heartbeat. Several processes may share the
    /// client ID, so groups that only its other connections or other nodes have listed are kept.
    ///
    /// # Errors
    /// See [`Self::register`].
    pub fn heartbeat(
        &self,
        id: &str,
        profile: Profile,
        via_node: Option<u64>,
    ) -> Result<BTreeSet<String>, RequestError> {
        let connection = || HeartbeatSource::Connection(profile.address.clone());
        let source = via_node.map_or_else(connection, HeartbeatSource::Node);
        self.update(id, profile, via_node, Some(source))
    }

    /// Records that a remoting client has closed its connection from `address`.
    pub fn connection_closed(&self, id: &str, address: &str) {
        if let Some(client) = self.index.lock().by_id.peek_mut(id) {
            client.sources.remove(&HeartbeatSource::Connection(address.to_owned()));
        }
    }

    /// Discards the heartbeats that other nodes reported for this client. A follower calls this,
    /// because the reports date from its time as the leader.
    pub(crate) fn clear_peer_sources(&self, id: &str) {
        if let Some(client) = self.index.lock().by_id.peek_mut(id) {
            client.sources.remove_nodes();
        }
    }

    fn update(
        &self,
        id: &str,
        mut profile: Profile,
        via_node: Option<u64>,
        source: Option<HeartbeatSource>,
    ) -> Result<BTreeSet<String>, RequestError> {
        let mut index = self.index.lock();
        index.remove_report(STANDBY_NODE, id);
        let mut sources = HeartbeatSources::default();
        match (source, index.by_id.peek_mut(id)) {
            (Some(source), Some(client)) => {
                client.sources.merge(source, &mut profile, Some(&client.profile))
            }
            (Some(source), None) => sources.merge(source, &mut profile, None),
            (None, _) => (),
        }
        let previous = index.by_id.peek(id);
        for (group, member) in &mut profile.groups {
            if member.since == WallTime(0) {
                member.since = WallTime(clock::system_ms());
            }
            if let Some(existing) = previous.and_then(|client| client.profile.groups.get(group)) {
                // `receives` means that the client uses pop. Only the node that got a pop request
                // knows this, so an update without the flag must not clear it.
                member.receives |= existing.receives;
                member.since = member.since.min(existing.since);
                member.keep_subscription_times(existing);
            }
        }
        if let (None, Some(client)) = (via_node, index.by_id.peek_mut(id)) {
            client.local_address.clone_from(&profile.address);
        }
        // Each connection has a different port, which must not count as a profile change. Memory is
        // accounted per host, so the address can be updated in place.
        if let Some(client) = index.by_id.peek_mut(id)
            && host(&client.profile.address) == host(&profile.address)
        {
            client.profile.address.clone_from(&profile.address);
        }
        if let Some(client) = index.by_id.get_mut(id)
            && client.profile == profile
        {
            // Most heartbeats change nothing. Skip reindexing, which preserves the cached filters
            // of the client's groups.
            client.last_seen = Instant::now();
            if let Some(node_id) = via_node {
                index.record_report(node_id, id);
            }
            return Ok(BTreeSet::new());
        }
        let (mut client, previous) = match index.take(id) {
            Some(client) => (Client { profile, ..client }, Some(client.profile)),
            None => (Client::new(profile, sources), None),
        };
        if !index.evict_to_fit(id, &client) {
            if let Some(profile) = previous {
                index.insert(id, Client { profile, ..client });
            }
            let count = index.by_id.len();
            let bytes = index.profile_bytes.bytes;
            return Err(RequestError::over_limit(Limit::Clients { count, bytes }));
        }
        let old = previous.map(|profile| profile.groups).unwrap_or_default();
        let new = &client.profile.groups;
        let changed =
            old.keys().chain(new.keys()).filter(|group| old.get(*group) != new.get(*group));
        let changed: BTreeSet<String> = changed.cloned().collect();
        if client.profile.options.rebalances {
            changed.iter().for_each(|group| self.filter_signal(group).send_replace(()));
        }
        client.last_seen = Instant::now();
        add_host(&mut client.hosts, &client.profile.address);
        index.insert(id, client);
        if let Some(node_id) = via_node {
            index.record_report(node_id, id);
        }
        Ok(changed)
    }

    /// Refreshes the liveness of a client after a request.
    pub fn touch(&self, id: &str) {
        if let Some(client) = self.index.lock().by_id.get_mut(id) {
            client.last_seen = Instant::now();
        }
    }

    /// Records the host that sent a heartbeat, which allows that host to terminate the client.
    pub fn record_host(&self, id: &str, address: &str) {
        if let Some(client) = self.index.lock().by_id.get_mut(id) {
            add_host(&mut client.hosts, address);
        }
    }

    /// Returns whether the client is registered and a request from `address` may act on its behalf.
    pub fn is_owned_by(&self, id: &str, address: &str) -> bool {
        let is_owner =
            |client: &Client| client.profile.user.is_some() || client.hosts.contains(host(address));
        self.index.lock().by_id.peek(id).is_some_and(is_owner)
    }

    /// Returns whether the client is connected to this node.
    pub fn is_connected(&self, id: &str) -> bool {
        self.index.lock().by_id.peek(id).is_some_and(Client::is_connected)
    }

    /// Returns the options of a registered client.
    pub fn options(&self, id: &str) -> Option<ClientOptions> {
        self.index.lock().by_id.peek(id).map(|client| client.profile.options)
    }

    /// Returns a copy of the profile of a registered client.
    pub fn profile(&self, id: &str) -> Option<Profile> {
        self.index.lock().by_id.peek(id).map(|client| client.profile.clone())
    }

    /// Records topics that a client publishes to. Some clients send to topics that their settings
    /// do not list.
    pub fn record_published_topics(&self, id: &str, topics: impl IntoIterator<Item = String>) {
        let mut index = self.index.lock();
        let ClientIndex { by_id, by_topic, profile_bytes, bytes_max, .. } = &mut *index;
        let Some(client) = by_id.get_mut(id) else { return };
        for topic in topics {
            let bytes = index_entry_bytes(id, &topic);
            let fits = client.published_topics.len() < TOPICS_MAX
                && has_capacity(profile_bytes, *bytes_max, &client.profile, bytes);
            if fits && !client.published_topics.contains(&topic) {
                profile_bytes.update(&tenant(&client.profile), 0, bytes);
                by_topic.insert(topic.clone(), id);
                client.published_topics.insert(topic);
            }
        }
    }

    /// Records the request timeout in the settings of a gRPC client.
    pub fn record_request_timeout(&self, id: &str, timeout: Option<Duration>) {
        if let Some(client) = self.index.lock().by_id.peek_mut(id) {
            client.request_timeout = timeout;
        }
    }

    /// Returns the request timeout of a gRPC client that has sent its settings to this node.
    pub fn request_timeout(&self, id: &str) -> Option<Duration> {
        self.index.lock().by_id.peek(id)?.request_timeout
    }

    pub(crate) fn record_sequential(&self, id: &str, is_sequential: bool) {
        if let Some(client) = self.index.lock().by_id.get_mut(id) {
            client.is_sequential.get_or_insert(is_sequential);
        }
    }

    pub(crate) fn is_sequential(&self, id: &str) -> Option<bool> {
        self.index.lock().by_id.peek(id)?.is_sequential
    }

    /// Removes a client and returns whether it was registered.
    pub fn remove(&self, id: &str) -> bool {
        self.index.lock().remove(id).is_some()
    }

    /// Returns the users that have a registered client.
    pub(crate) fn users(&self) -> Vec<String> {
        self.index.lock().by_user.0.keys().cloned().collect()
    }

    /// Returns the clients of a user.
    pub(crate) fn clients_of_user(&self, user: &str) -> BTreeSet<String> {
        self.index.lock().by_user.0.get(user).cloned().unwrap_or_default()
    }

    /// Removes a client from consumer groups. It stays connected, and may join them again.
    pub(crate) fn leave_groups(&self, id: &str, groups: &BTreeSet<String>) {
        let mut index = self.index.lock();
        let Some(mut client) = index.take(id) else { return };
        client.profile.groups.retain(|group, _| !groups.contains(group));
        index.insert(id, client);
        groups.iter().for_each(|group| self.filter_signal(group).send_replace(()));
    }

    /// Records that a client has disconnected from node `via_node`, or from this node if `None`.
    /// Returns the consumer groups that lose the client as a member.
    pub fn disconnected(&self, id: &str, via_node: Option<u64>) -> BTreeSet<String> {
        self.index.lock().disconnected(id, via_node)
    }

    /// Expires the client reports that a node made before `since`. Returns the consumer groups that
    /// lose a member.
    fn expire_reports(&self, node_id: u64, since: Instant) -> BTreeSet<String> {
        let mut changed_groups = BTreeSet::new();
        let mut last = None::<String>;
        loop {
            // Work in batches, because every request contends for this lock.
            let mut index = self.index.lock();
            let after = last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let reports = index.reports_after(node_id, after);
            let Some((end, _)) = reports.last() else { return changed_groups };
            last = Some(end.clone());
            for (id, _) in reports.iter().filter(|(_, reported_at)| *reported_at < since) {
                changed_groups.extend(index.disconnected(id, Some(node_id)));
            }
        }
    }

    /// Expires the stale client reports of a node that the leader cannot reach. Returns the
    /// consumer groups that lose a member.
    pub(crate) fn expire_unreachable_node(&self, node_id: u64) -> BTreeSet<String> {
        let since = Instant::now().checked_sub(UNREACHABLE_REPORT_TTL);
        since.map_or_else(BTreeSet::new, |since| self.expire_reports(node_id, since))
    }

    /// Returns the time at which the leader of `term` started collecting client lists. The first
    /// call for a term starts the collection.
    pub(crate) fn begin_client_lists(&self, term: u64) -> Instant {
        self.client_lists.send_if_modified(|progress| {
            let is_new = progress.term < term;
            if is_new {
                *progress = ClientListProgress::new(term);
                // Membership queries wait for the channel's lock, so they see the copies.
                self.register_standby();
            }
            is_new
        });
        self.client_lists.borrow().since
    }

    /// Returns for how long the leader of `term` has been collecting client lists, or `None` if it
    /// has not started.
    pub(crate) fn client_lists_age(&self, term: u64) -> Option<Duration> {
        let progress = self.client_lists.borrow();
        (progress.term == term).then(|| progress.since.elapsed())
    }

    /// Records that a node has sent its complete client list to the leader of `term`. Its reports
    /// from before this term are expired, because a client that is missing from the list has
    /// disconnected. Returns the consumer groups that lose a member, and those whose
    /// [`standby`] copies the node needs.
    pub(crate) fn complete_client_list(&self, term: u64, node_id: u64) -> BTreeSet<String> {
        let mut changed_groups = self.expire_reports(node_id, self.begin_client_lists(term));
        changed_groups.extend(self.standby_groups());
        self.client_lists.send_modify(|progress| {
            if progress.term == term {
                progress.nodes.insert(node_id);
            }
        });
        changed_groups
    }

    /// Waits until `nodes` have sent their client lists to the leader of `term`, or until `timeout`
    /// has elapsed since the collection started.
    pub(crate) async fn wait_for_client_lists(&self, term: u64, nodes: &[u64], timeout: Duration) {
        let remaining = timeout.saturating_sub(self.begin_client_lists(term).elapsed());
        let mut client_lists = self.client_lists.subscribe();
        let complete = client_lists
            .wait_for(|progress| nodes.iter().all(|node| progress.nodes.contains(node)));
        // The caller proceeds after a timeout as well.
        let _ = tokio::time::timeout(remaining, complete).await;
    }

    /// Returns whether the client may still be processing the messages that it received.
    pub(crate) fn is_alive(&self, id: &str) -> bool {
        let since = self.client_lists.borrow().since;
        match self.index.lock().by_id.peek(id) {
            Some(client) if client.is_alive() => true,
            // The client was seen since this node became the leader, so it has really expired.
            Some(client) if client.last_seen >= since => false,
            // The client may have been sending heartbeats to the previous leader.
            _ => since.elapsed() < NEW_LEADER_GRACE,
        }
    }

    /// Advances the last-seen time of all clients after this process stalled for `pause`, so that
    /// heartbeats missed during the stall do not count against them. This includes the reports of
    /// other nodes, on which the liveness of their remoting clients depends.
    pub(crate) fn compensate_stall(&self, pause: Duration) {
        let lists_since = self.client_lists.borrow().since;
        let mut index = self.index.lock();
        let now = Instant::now();
        for (_, client) in index.by_id.iter_mut() {
            client.last_seen = now.min(client.last_seen + pause);
            // A report from an earlier term keeps its time, so that the node's client list for this
            // term still expires it.
            let reports = client.peer_reports.values_mut();
            for reported_at in reports.filter(|reported_at| **reported_at >= lists_since) {
                *reported_at = now.min(*reported_at + pause);
            }
            client.sources.compensate_stall(pause, now);
        }
    }

    /// Returns the time since this node started serving clients.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the start time of this node as Unix time in milliseconds.
    pub fn started_ms(&self) -> u64 {
        clock::system_ms().saturating_sub(self.uptime().as_millis() as u64)
    }

    /// Returns the IDs of the clients that are alive only because they are connected to this node.
    pub(crate) fn connection_bound_clients(&self) -> Vec<String> {
        let index = self.index.lock();
        let bound = index
            .by_id
            .iter()
            .filter(|(_, client)| client.is_connected() && client.profile.options.needs_connection);
        bound.map(|(id, _)| id.clone()).collect()
    }

    /// Evicts idle clients and returns the consumer groups that lost a member.
    pub(crate) fn sweep(&self) -> BTreeSet<String> {
        let mut index = self.index.lock();
        let mut changed_groups = BTreeSet::new();
        while let Some((id, client)) = index.by_id.peek_lru()
            && client.last_seen.elapsed() >= IDLE_TIMEOUT
        {
            let id = id.clone();
            let is_connected = client.is_connected();
            if !is_connected {
                changed_groups.extend(index.evict(&id));
            } else if let Some(client) = index.by_id.get_mut(&id) {
                // An open stream proves that the client is alive.
                client.last_seen = Instant::now();
            }
        }
        changed_groups
    }

    /// Returns the estimated memory usage of all client profiles in bytes.
    pub fn bytes(&self) -> usize {
        self.index.lock().profile_bytes.bytes
    }

    /// Returns the number of clients for each set of metric labels. Copies in batches, because
    /// every request contends for the lock.
    pub(crate) fn connection_counts(&self) -> Vec<(ConnectionLabels, usize)> {
        let mut all: Vec<(ConnectionLabels, usize)> = Vec::new();
        loop {
            let last = all.last().map_or(Bound::Unbounded, |(last, _)| Bound::Excluded(last));
            let next = self.index.lock().connections_after(last);
            if next.is_empty() {
                return all;
            }
            all.extend(next);
        }
    }
}

fn add_host(hosts: &mut BTreeSet<String>, address: &str) {
    if hosts.len() < HOSTS_MAX {
        hosts.insert(host(address).to_owned());
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::mpsc;

    use super::*;
    use crate::clients::notification::{Notification, Recipient};

    #[test]
    fn without_auth_only_a_clients_hosts_can_terminate_it() {
        let clients = ClientRegistry::new(Arc::default());
        for address in ["10.0.0.1:5", "10.0.0.2:5"] {
            let address = address.to_owned();
            let profile = Profile { address, ..test_profile(TestClient::PushConsumer, &["g"]) };
            clients.register("c", profile, None).unwrap();
        }
        let is_owner = |address: &str| clients.is_owned_by("c", address);
        assert!(is_owner("10.0.0.1:6") && is_owner("10.0.0.2:7") && !is_owner("10.0.0.3:5"));
    }

    #[test]
    fn new_leader_initially_assumes_unknown_clients_are_alive() {
        let clients = ClientRegistry::new(Arc::default());
        let long_ago = Instant::now().checked_sub(NEW_LEADER_GRACE).unwrap();
        clients.client_lists.send_modify(|progress| progress.since = long_ago);
        assert!(!clients.is_alive("c"));
        clients.begin_client_lists(7);
        assert!(clients.is_alive("c"));
    }

    #[test]
    fn reelected_leader_grants_stale_clients_a_grace_period() {
        let clients = ClientRegistry::new(Arc::default());
        clients.register("c", test_profile(TestClient::PushConsumer, &["g"]), Some(2)).unwrap();
        let long_ago = Instant::now().checked_sub(NEW_LEADER_GRACE).unwrap();
        clients.index.lock().by_id.get_mut("c").unwrap().last_seen = long_ago;
        clients.client_lists.send_modify(|progress| progress.since = long_ago);
        assert!(!clients.is_alive("c"));
        clients.begin_client_lists(7);
        assert!(clients.is_alive("c"));
    }

    #[test]
    fn clients_do_not_expire_during_a_process_stall() {
        let clients = ClientRegistry::new(Arc::default());
        clients.register("c", test_profile(TestClient::PushConsumer, &["g"]), None).unwrap();
        let pause = Duration::from_secs(40);
        let before = Instant::now().checked_sub(pause).unwrap();
        clients.index.lock().by_id.get_mut("c").unwrap().last_seen = before;
        clients.client_lists.send_modify(|progress| progress.since = before);
        assert!(!clients.is_alive("c"));
        clients.compensate_stall(pause);
        assert!(clients.is_alive("c"));
    }

    #[test]
    fn clients_of_other_nodes_do_not_expire_during_a_process_stall() {
        let clients = ClientRegistry::new(Arc::default());
        clients.register("c", test_profile(TestClient::Remoting, &["g"]), Some(2)).unwrap();
        let pause = sources::HEARTBEAT_TTL;
        let before = Instant::now().checked_sub(pause).unwrap();
        clients.index.lock().by_id.get_mut("c").unwrap().peer_reports.insert(2, before);
        clients.client_lists.send_modify(|progress| progress.since = before);
        assert!(clients.rebalancing_members("g").is_empty());
        clients.compensate_stall(pause);
        assert_eq!(clients.rebalancing_members("g"), ["c"]);
    }

    #[test]
    fn clients_are_indexed_by_group_and_topic_until_removed() {
        let clients = ClientRegistry::new(Arc::default());
        clients.register("p", test_profile(TestClient::Producer, &[]), None).unwrap();
        clients.record_published_topics("p", ["t".to_owned()]);
        clients.register("c", test_profile(TestClient::PushConsumer, &["g"]), None).unwrap();
        let ids = |group| {
            clients.clients_in_group(group).into_iter().map(|(id, _)| id).collect::<Vec<_>>()
        };
        assert_eq!(ids("g"), ["c"]);
        let changed = clients
            .register("c", test_profile(TestClient::PushConsumer, &["h", "i"]), None)
            .unwrap();
        assert_eq!(Vec::from_iter(changed), ["g", "h", "i"]);
        assert_eq!((ids("g").len(), ids("h").len(), ids("i").len()), (0, 1, 1));
        let connections = clients.connection_counts();
        let counts = connections.iter().map(|((group, ..), count)| (group.as_str(), *count));
        assert_eq!(counts.collect::<Vec<_>>(), [("", 1), ("h", 1), ("i", 1)]);

        let notification = Notification::LiteTopicTaken("l".to_owned());
        let producer = Recipient::ProducerOf("t".to_owned());
        assert!(
            clients.notify(&producer, &notification, |_, _| true).is_none(),
            "the producer has no stream"
        );
        let (stream, mut receiver) = mpsc::channel(1);
        clients.stream_opened("p", stream, None);
        assert!(
            clients.notify(&producer, &notification, |_, _| true).is_some()
                && receiver.try_recv().is_ok()
        );
        assert!(clients.remove("p") && !clients.remove("p"));
        assert!(clients.notify(&producer, &notification, |_, _| true).is_none());
        clients.remove("c");
        assert!(clients.connection_counts().is_empty());
        let index = clients.index.lock();
        assert_eq!((index.by_topic.0.len(), index.others_by_group.0.len()), (0, 0));
        assert_eq!(index.profile_bytes.bytes, 0);
    }

    #[test]
    fn producer_is_reachable_for_every_topic_up_to_the_limit() {
        let clients = ClientRegistry::new(Arc::default());
        clients.register("p", test_profile(TestClient::Producer, &[]), None).unwrap();
        clients.record_published_topics("p", (0..TOPICS_MAX).map(|number| number.to_string()));
        let (stream, mut receiver) = mpsc::channel(1);
        clients.stream_opened("p", stream, None);
        let last = "4095".to_owned();
        let notification = Notification::LiteTopicTaken("l".to_owned());
        assert!(clients.notify(&Recipient::ProducerOf(last), &notification, |_, _| true).is_some());
        assert!(receiver.try_recv().is_ok());
    }

    #[test]
    fn live_clients_are_never_evicted() {
        let clients = ClientRegistry::new(Arc::default());
        let remoting_profile = |bytes: usize| {
            let mut profile = test_profile(TestClient::Remoting, &["g"]);
            let filter = TopicFilter { expression: "x".repeat(bytes), ..Default::default() };
            profile.groups.get_mut("g").unwrap().filters.insert("t".to_owned(), filter);
            profile
        };
        clients.register("gone", remoting_profile(1 << 20), None).unwrap();
        clients.register("here", remoting_profile(1), None).unwrap();
        let (stream, _receiver) = mpsc::channel(1);
        clients.stream_opened("here", stream, None);
        let bytes_max = clients.memory.limits.client_bytes;
        assert!(clients.register("large", remoting_profile(bytes_max), None).is_err());
        assert!(clients.register("here", remoting_profile(bytes_max), None).is_err());
        assert_eq!(
            clients.rebalancing_members("g"),
            ["here"],
            "a rejected update must keep the old profile"
        );
    }

    #[test]
    fn one_host_cannot_fill_the_registry() {
        let clients = ClientRegistry::new(Arc::default());
        let (stream, _receiver) = mpsc::channel(1);
        let connect = |id: &str, address: &str| {
            let address = address.to_owned();
            let mut profile = Profile { address, ..test_profile(TestClient::Remoting, &["g"]) };
            profile.producer_groups.insert("x".repeat(clients.memory.limits.client_bytes * 2 / 15));
            let is_accepted = clients.register(id, profile, None).is_ok();
            clients.stream_opened(id, stream.clone(), None);
            is_accepted
        };
        assert!(
            connect("a", "10.0.0.1:1") && !connect("b", "10.0.0.1:2") && connect("c", "10.0.0.2:1")
        );
    }
}

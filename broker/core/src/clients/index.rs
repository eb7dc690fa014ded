//! Storage for the client registry, with secondary indexes by consumer group, topic and producer
//! group.
//!
//! Invariant: the registry holds at most [`CLIENTS_MAX`] clients and its budget of bytes,
//! and a tenant (a user, or else a host) may not use more bytes than it leaves free. To make
//! room for a new client, the least recently seen clients are evicted as long as they are dead. If
//! that is not enough, the new client is rejected.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::hash::Hash;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use lru::LruCache;
use raftmq_env::time::Instant;
use raftmq_proto::ClientKey;
use raftmq_proto::time::WallTime;
use raftmq_transport::{BytesByOwner, Requester, Tenant, UserId};

use super::notify::Stream;
use super::profile::{ClientOptions, ConnectionLabels, Member, Profile, TopicFilter};
use super::sources::{HEARTBEAT_TTL, HeartbeatSource, HeartbeatSources};
use super::standby::STANDBY_NODE;

/// The maximum number of registered clients. An entry takes a few hundred bytes.
const CLIENTS_MAX: usize = 100_000;
/// The fixed number of bytes charged per client. It makes a tenant with many small clients reach its
/// memory limit before it can fill the registry to `CLIENTS_MAX`.
const CLIENT_OVERHEAD_BYTES: usize = 2 << 10;
/// The maximum number of entries copied per acquisition of the registry lock.
const BATCH_SIZE: usize = 1000;
/// The time for which a gRPC client without an open stream stays alive after its last request: two
/// missed heartbeats plus a margin.
const LIVENESS_TIMEOUT: Duration = Duration::from_secs(25);

/// A registered client instance.
#[derive(Clone, Debug)]
pub struct Client {
    pub profile: Profile,
    pub last_seen: Instant,
    /// The open notification streams.
    pub(super) streams: Vec<Stream>,
    /// The time since which the client has had a stream without interruption.
    pub(super) connected_at: WallTime,
    /// The `ip:port` from which the client last registered on this node. The address in the profile
    /// may come from the report of another node.
    pub(super) local_address: String,
    /// The other nodes that the client is connected to, by node ID, with the time at which each
    /// last reported that connection.
    pub(super) peer_reports: BTreeMap<u64, Instant>,
    /// The topics that the client has declared or has been seen publishing to.
    pub(super) published_topics: BTreeSet<String>,
    /// The hosts from which the client has sent settings or heartbeats.
    pub(super) hosts: BTreeSet<String>,
    pub(super) sources: HeartbeatSources,
    /// The request timeout in the settings that a gRPC client has sent to this node.
    pub(super) request_timeout: Option<Duration>,
    /// Whether the client's first settings made it process each response sequentially.
    pub(super) is_sequential: Option<bool>,
}

/// Returns the host part of a `host:port` address.
pub(super) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(host, _)| host)
}

/// Returns the party whose share of the registry a client uses: its user, or else its host.
pub(super) fn tenant(profile: &Profile) -> Tenant {
    let user = profile.user.as_deref().map(UserId::new);
    Requester { connection: profile.address.parse().ok(), user }.tenant()
}

impl Client {
    /// Returns a copy without the client's other consumer groups, which may subscribe to thousands of topics.
    pub(super) fn in_group(&self, group: &str) -> Self {
        let member =
            self.profile.groups.get(group).map(|member| (group.to_owned(), member.clone()));
        Self {
            profile: self.profile.with_groups(member.into_iter().collect()),
            streams: self.streams.clone(),
            local_address: self.local_address.clone(),
            peer_reports: self.peer_reports.clone(),
            published_topics: self.published_topics.clone(),
            hosts: self.hosts.clone(),
            sources: self.sources.clone(),
            ..*self
        }
    }

    pub(super) fn new(profile: Profile, sources: HeartbeatSources) -> Self {
        let last_seen = Instant::now();
        Self {
            local_address: profile.address.clone(),
            profile,
            last_seen,
            streams: Default::default(),
            connected_at: WallTime(0),
            peer_reports: Default::default(),
            published_topics: Default::default(),
            hosts: Default::default(),
            request_timeout: None,
            is_sequential: None,
            sources,
        }
    }

    pub(super) fn is_connected(&self) -> bool {
        !self.streams.is_empty()
    }

    pub fn is_alive(&self) -> bool {
        let is_recent = |reported_at: &Instant| reported_at.elapsed() < HEARTBEAT_TTL;
        self.is_connected()
            || if self.profile.options.needs_connection {
                self.peer_reports.values().any(is_recent)
            } else {
                self.last_seen.elapsed() < LIVENESS_TIMEOUT
            }
    }

    /// Returns whether the client is alive and consumes from `group` with pop.
    pub(super) fn uses_pop(&self, group: &str) -> bool {
        (self.profile.options.always_pops || self.has_pop_flag(group)) && self.is_alive()
    }

    pub(super) fn has_pop_flag(&self, group: &str) -> bool {
        self.profile.groups.get(group).is_some_and(|member| member.receives)
    }

    fn joined_at(&self, group: &str) -> WallTime {
        self.profile.groups.get(group).map_or(WallTime::MAX, |member| member.since)
    }
}

/// All registered clients and their secondary indexes.
pub(super) struct ClientIndex {
    /// The clients by encoded `ClientKey`, evicted in least recently seen order.
    pub(super) by_id: LruCache<String, Client>,
    /// The memory usage per [`tenant`].
    pub(super) profile_bytes: BytesByOwner<Tenant>,
    /// The memory budget for all clients.
    pub(super) bytes_max: usize,
    /// The remoting members of each consumer group that use client-side rebalancing.
    pub(super) rebalancing_by_group: IdIndex,
    /// The remoting members of each consumer group that use pop.
    pub(super) pop_by_group: IdIndex,
    /// The members of each consumer group that never use client-side rebalancing.
    pub(super) others_by_group: IdIndex,
    /// The clients of each user.
    pub(super) by_user: IdIndex,
    /// The remoting clients that have a user, by the ID that they report.
    pub(super) by_reported_id: IdIndex,
    /// The IDs of the clients that each other node has reported.
    by_reporting_node: IdIndex<u64>,
    /// The gRPC producers of each topic.
    pub(super) by_topic: IdIndex,
    /// The remoting clients of each producer group.
    pub(super) by_producer_group: IdIndex,
    /// The number of clients for each set of metric labels.
    connections: BTreeMap<ConnectionLabels, usize>,
    /// A lazily filled cache of the distinct filters of a group's remoting members, by consumer
    /// group and topic. Any change to one of these members clears the group's entries.
    pub(super) filters: HashMap<String, HashMap<String, Arc<[TopicFilter]>>>,
}

/// Returns the estimated memory usage of indexing client `id` under one topic or group name.
pub(super) fn index_entry_bytes(id: &str, topic: &str) -> usize {
    2 * topic.len() + id.len() + 400
}

/// Returns the estimated total memory usage of a client.
fn client_bytes(id: &str, Client { profile, published_topics, .. }: &Client) -> usize {
    let published = published_topics.iter().map(|topic| index_entry_bytes(id, topic));
    // Each consumer group and producer group of the client also needs an entry in an index.
    let names = profile.groups.keys().chain(&profile.producer_groups);
    let indexed = names.map(|name| index_entry_bytes(id, name));
    CLIENT_OVERHEAD_BYTES + profile.bytes() + indexed.sum::<usize>() + published.sum::<usize>()
}

/// Returns whether the tenant of `client` may use `more` additional bytes. Its current usage counts
/// twice, so that it leaves as much free for other tenants.
pub(super) fn has_capacity(
    usage: &BytesByOwner<Tenant>,
    bytes_max: usize,
    client: &Profile,
    more: usize,
) -> bool {
    usage.bytes + usage.get(&tenant(client)) + more <= bytes_max
}

/// A secondary index from a key, such as a topic or group name, to client IDs.
#[derive(Default)]
pub(super) struct IdIndex<K = String>(pub(super) HashMap<K, BTreeSet<String>>);

impl<K: Eq + Hash> IdIndex<K> {
    pub(super) fn insert(&mut self, key: K, id: &str) {
        self.0.entry(key).or_default().insert(id.to_owned());
    }

    fn remove(&mut self, key: &K, id: &str) {
        if let Some(ids) = self.0.get_mut(key) {
            ids.remove(id);
            if ids.is_empty() {
                self.0.remove(key);
            }
        }
    }
}

impl ClientIndex {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            by_id: LruCache::unbounded(),
            profile_bytes: BytesByOwner::default(),
            rebalancing_by_group: IdIndex::default(),
            pop_by_group: IdIndex::default(),
            others_by_group: IdIndex::default(),
            by_user: IdIndex::default(),
            by_reported_id: IdIndex::default(),
            by_reporting_node: IdIndex::default(),
            by_topic: IdIndex::default(),
            by_producer_group: IdIndex::default(),
            connections: BTreeMap::new(),
            filters: HashMap::new(),
        }
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<Client> {
        let client = self.take(id)?;
        client.published_topics.iter().for_each(|topic| self.by_topic.remove(topic, id));
        client.peer_reports.keys().for_each(|node_id| self.by_reporting_node.remove(node_id, id));
        Some(client)
    }

    /// Records that a client disconnected from node `via_node`, or from this node if `None`, and
    /// removes it unless it is still alive. Returns the consumer groups that lose it as a member.
    pub(super) fn disconnected(&mut self, id: &str, via_node: Option<u64>) -> BTreeSet<String> {
        for node_id in via_node.into_iter().chain([STANDBY_NODE]) {
            self.remove_report(node_id, id);
        }
        if self.by_id.peek(id).is_some_and(Client::is_alive) {
            BTreeSet::new()
        } else {
            self.evict(id)
        }
    }

    /// Reverses [`Self::record_report`].
    pub(super) fn remove_report(&mut self, node_id: u64, id: &str) {
        if let Some(client) = self.by_id.peek_mut(id) {
            client.peer_reports.remove(&node_id);
            client.sources.remove(&HeartbeatSource::Node(node_id));
            self.by_reporting_node.remove(&node_id, id);
        }
    }

    /// Removes a client and returns the consumer groups that lose it as a member.
    pub(super) fn evict(&mut self, id: &str) -> BTreeSet<String> {
        self.remove(id).into_iter().flat_map(|client| client.profile.groups.into_keys()).collect()
    }

    /// Records another node's report that the client is connected to it.
    pub(super) fn record_report(&mut self, node_id: u64, id: &str) {
        let Some(client) = self.by_id.peek_mut(id) else { return };
        if client.peer_reports.insert(node_id, Instant::now()).is_none() {
            self.by_reporting_node.insert(node_id, id);
        }
    }

    /// Returns the next batch of clients that a node has reported, in ID order starting from
    /// `last`, each with the time of its latest report.
    pub(super) fn reports_after(
        &self,
        node_id: u64,
        last: Bound<&String>,
    ) -> Vec<(String, Instant)> {
        let Some(ids) = self.by_reporting_node.0.get(&node_id) else { return Vec::new() };
        let reported_at = |id: &String| self.by_id.peek(id)?.peer_reports.get(&node_id).copied();
        let rest = ids.range::<String, _>((last, Bound::Unbounded)).take(BATCH_SIZE);
        rest.filter_map(|id| Some((id.clone(), reported_at(id)?))).collect()
    }

    /// Stores a client as the most recently seen one, and indexes its profile.
    pub(super) fn insert(&mut self, id: &str, client: Client) {
        let profile = &client.profile;
        let bytes = client_bytes(id, &client);
        self.profile_bytes.update(&tenant(profile), 0, bytes);
        if let Some(user) = &profile.user {
            self.by_user.insert(user.clone(), id);
            if profile.options.is_addressable {
                self.by_reported_id.insert(ClientKey::id_of(id).to_owned(), id);
            }
        }
        for (group, member) in &profile.groups {
            self.filters.remove(group);
            self.group_index(profile.options, member).insert(group.clone(), id);
        }
        for group in &profile.producer_groups {
            self.by_producer_group.insert(group.clone(), id);
        }
        for connection in profile.connection_labels() {
            *self.connections.entry(connection).or_default() += 1;
        }
        self.by_id.put(id.to_owned(), client);
    }

    /// Reverses [`Self::insert`]. The client's published topics and the reports of other nodes stay
    /// indexed, so that it can be inserted again with a new profile.
    pub(super) fn take(&mut self, id: &str) -> Option<Client> {
        let client = self.by_id.pop(id)?;
        let profile = &client.profile;
        let bytes = client_bytes(id, &client);
        self.profile_bytes.update(&tenant(profile), bytes, 0);
        if let Some(user) = &profile.user {
            self.by_user.remove(user, id);
            self.by_reported_id.remove(&ClientKey::id_of(id).to_owned(), id);
        }
        for (group, member) in &profile.groups {
            self.filters.remove(group);
            self.group_index(profile.options, member).remove(group, id);
        }
        profile.producer_groups.iter().for_each(|group| self.by_producer_group.remove(group, id));
        for connection in profile.connection_labels() {
            if let Some(count) = self.connections.get_mut(&connection) {
                *count -= 1;
                if *count == 0 {
                    self.connections.remove(&connection);
                }
            }
        }
        Some(client)
    }

    /// Returns the next batch of connection counts, starting from `last`.
    pub(super) fn connections_after(
        &self,
        last: Bound<&ConnectionLabels>,
    ) -> Vec<(ConnectionLabels, usize)> {
        let rest = self.connections.range::<ConnectionLabels, _>((last, Bound::Unbounded));
        rest.take(BATCH_SIZE).map(|(connection, count)| (connection.clone(), *count)).collect()
    }

    fn group_index(&mut self, options: ClientOptions, member: &Member) -> &mut IdIndex {
        match (options.rebalances, member.receives) {
            (true, true) => &mut self.pop_by_group,
            (true, false) => &mut self.rebalancing_by_group,
            (false, _) => &mut self.others_by_group,
        }
    }

    /// Evicts the least recently seen clients, if they are dead, until the given client fits.
    /// Returns whether it fits.
    pub(super) fn evict_to_fit(&mut self, id: &str, client: &Client) -> bool {
        let profile = &client.profile;
        let bytes = client_bytes(id, client);
        while self.by_id.len() >= CLIENTS_MAX
            || !has_capacity(&self.profile_bytes, self.bytes_max, profile, bytes)
        {
            let oldest = self.by_id.peek_lru().filter(|(_, client)| !client.is_alive());
            let Some(oldest) = oldest.map(|(id, _)| id.clone()) else { return false };
            self.remove(&oldest);
        }
        true
    }

    /// Returns whether the group consumes with pop. If the group also has live members that use
    /// client-side rebalancing, the mode of the earliest member wins.
    pub(super) fn uses_pop(&self, group: &str) -> bool {
        let others = self.members_in(&self.others_by_group, group);
        let candidates = others.chain(self.members_in(&self.pop_by_group, group));
        let pop_members = candidates.filter(|(_, client)| client.uses_pop(group));
        // Look for a pop member that joined before every rebalancing member. In the common case, in
        // which one of the two modes has no members, this ends immediately.
        let mut rebalancing =
            self.rebalancing_members(group).map(|(_, client)| client.joined_at(group)).peekable();
        pop_members.map(|(_, client)| client.joined_at(group)).any(|pop_joined_at| {
            while rebalancing.next_if(|since| pop_joined_at < *since).is_some() {}
            rebalancing.peek().is_none()
        })
    }

    /// Returns the live remoting members of `group` that use client-side rebalancing.
    pub(super) fn rebalancing_members(
        &self,
        group: &str,
    ) -> impl Iterator<Item = (&String, &Client)> {
        let members = self.members_in(&self.rebalancing_by_group, group);
        members.filter(|(_, client)| client.is_alive())
    }

    /// Returns the members of `group` that report their subscriptions.
    pub(super) fn subscribing_members(
        &self,
        group: &str,
    ) -> impl Iterator<Item = (&String, &Client)> {
        self.members_in(&self.rebalancing_by_group, group)
            .chain(self.members_in(&self.pop_by_group, group))
    }

    pub(super) fn members_in<'a>(
        &'a self,
        ids: &'a IdIndex,
        group: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Client)> + use<'a> {
        ids.0.get(group).into_iter().flatten().filter_map(|id| Some((id, self.by_id.peek(id)?)))
    }
}

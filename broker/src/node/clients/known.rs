//! Storage for the client registry, with secondary indexes by consumer group, topic and producer
//! group.
//!
//! Invariant: the registry holds at most [`CLIENTS_MAX`] clients and [`PROFILE_BYTES_MAX`] bytes,
//! and a host uses no more bytes than it leaves free for other hosts. Dead clients are evicted to
//! free capacity. If that is not enough, the new client is rejected.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::collections::HashMap;
use std::ops::Bound;
use std::time::Duration;

use lru::LruCache;
use raftmq_env::time::Instant;
use raftmq_listener::ByOwner;
use tokio::sync::mpsc;

use super::notify::Waiting;
use super::profile::ClientKind;
use super::profile::Connection;
use super::profile::Member;
use super::profile::Profile;
use super::profile::TopicFilter;
use super::sources::Source;
use super::sources::Sources;

/// The maximum number of registered clients. An entry takes a few hundred bytes.
const CLIENTS_MAX: usize = 100_000;
/// The memory budget for all client profiles.
pub(super) const PROFILE_BYTES_MAX: usize = 256 << 20;
/// The fixed charge per client, so that a host with many small clients cannot fill the registry.
const CLIENT_BYTES: usize = 2 << 10;
/// The maximum number of entries copied per acquisition of the registry lock.
const COPIED_MAX: usize = 1000;
/// The time for which a gRPC client without an open stream stays alive after its last request: two
/// missed heartbeats plus a margin.
const ALIVE_FOR: Duration = Duration::from_secs(25);
/// The validity of a remoting client's heartbeat, including one reported by another node. Clients
/// send a heartbeat every 30 s.
pub(super) const HEARTBEAT_VALID_FOR: Duration = Duration::from_secs(75);

/// A registered client instance.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) profile: Profile,
    pub(crate) seen: Instant,
    /// The open notification streams, each with its stream ID.
    pub(super) streams: Vec<(u64, mpsc::Sender<Waiting>)>,
    /// The other nodes that the client is connected to, with the time of each node's last report.
    pub(super) elsewhere: BTreeMap<u64, Instant>,
    /// The topics that the client has declared or has been seen publishing to.
    pub(super) publishes: BTreeSet<String>,
    /// The hosts from which the client has sent settings or heartbeats.
    pub(super) hosts: BTreeSet<String>,
    pub(super) sources: Sources,
}

/// Returns the host part of a `host:port` address.
pub(super) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(host, _)| host)
}

impl Client {
    /// Returns whether the client belongs to a user other than `user`. Returns `false` if either
    /// user is absent, because access control is then disabled, possibly only on the forwarding
    /// node.
    pub(super) fn is_foreign(&self, user: Option<&str>) -> bool {
        self.profile.user.as_deref().zip(user).is_some_and(|(own, user)| own != user)
    }

    pub(super) fn is_connected(&self) -> bool {
        !self.streams.is_empty()
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.is_connected()
            || match self.profile.kind {
                ClientKind::Classic => {
                    self.elsewhere.values().any(|it| it.elapsed() < HEARTBEAT_VALID_FOR)
                }
                _ => self.seen.elapsed() < ALIVE_FOR,
            }
    }

    /// Returns whether this is a live remoting client that takes part in the client-side rebalance
    /// of `group`.
    pub(super) fn has_queues(&self, group: &str) -> bool {
        self.profile.kind == ClientKind::Classic && !self.is_handed(group) && self.is_alive()
    }

    /// Returns whether the client is alive and consumes from `group` with pop.
    pub(super) fn receives(&self, group: &str) -> bool {
        (self.profile.kind.receives() || self.is_handed(group)) && self.is_alive()
    }

    pub(super) fn is_handed(&self, group: &str) -> bool {
        self.profile.groups.get(group).is_some_and(|member| member.receives)
    }

    fn since_ms(&self, group: &str) -> u64 {
        self.profile.groups.get(group).map_or(u64::MAX, |member| member.since_ms)
    }
}

/// All registered clients and their secondary indexes.
pub(super) struct Known {
    /// The clients by ID, evicted in least recently seen order.
    pub(super) by_id: LruCache<String, Client>,
    /// The memory usage per host.
    pub(super) profile_bytes: ByOwner<String>,
    /// The remoting members of each consumer group that use client-side rebalancing.
    pub(super) classic_of_group: Ids,
    /// The remoting members of each consumer group that use pop.
    handed_of_group: Ids,
    /// The gRPC members of each consumer group.
    pub(super) of_group: Ids,
    /// The IDs of the clients that each other node has reported.
    said_by: BTreeMap<u64, BTreeSet<String>>,
    /// The gRPC producers of each topic.
    pub(super) of_topic: Ids,
    /// The remoting clients of each producer group.
    pub(super) of_producer_group: Ids,
    /// The number of clients for each set of metric labels.
    connections: BTreeMap<Connection, usize>,
    /// A lazily filled cache of the newest filter among a group's remoting members, by consumer
    /// group and topic.
    pub(super) filters: HashMap<String, HashMap<String, TopicFilter>>,
}

/// Returns the estimated memory usage of indexing client `id` under one topic or group name.
pub(super) fn published_bytes(id: &str, topic: &str) -> usize {
    2 * topic.len() + id.len() + 400
}

/// Returns the estimated total memory usage of a client.
fn bytes(id: &str, profile: &Profile, publishes: &BTreeSet<String>) -> usize {
    let published = publishes.iter().map(|topic| published_bytes(id, topic));
    // The indexes store each name twice more, together with the client ID.
    let names = profile.groups.keys().chain(&profile.producer_groups);
    let indexed = names.map(|name| published_bytes(id, name));
    CLIENT_BYTES + profile.bytes() + indexed.sum::<usize>() + published.sum::<usize>()
}

/// Returns whether the host of `client` may use `more` additional bytes.
pub(super) fn has_room(known: &ByOwner<String>, client: &Profile, more: usize) -> bool {
    known.bytes + known.of(&host(&client.address).to_owned()) + more <= PROFILE_BYTES_MAX
}

/// A secondary index from a topic or group name to client IDs.
#[derive(Default)]
pub(super) struct Ids(pub(super) HashMap<String, BTreeSet<String>>);

impl Ids {
    pub(super) fn insert(&mut self, name: &str, id: &str) {
        self.0.entry(name.to_owned()).or_default().insert(id.to_owned());
    }

    fn remove(&mut self, name: &str, id: &str) {
        if let Some(ids) = self.0.get_mut(name) {
            ids.remove(id);
            if ids.is_empty() {
                self.0.remove(name);
            }
        }
    }

    pub(super) fn get(&self, name: &str) -> impl Iterator<Item = &String> {
        self.0.get(name).into_iter().flatten()
    }
}

impl Known {
    pub(super) fn new() -> Self {
        Self {
            by_id: LruCache::unbounded(),
            profile_bytes: ByOwner::default(),
            classic_of_group: Ids::default(),
            handed_of_group: Ids::default(),
            of_group: Ids::default(),
            said_by: BTreeMap::new(),
            of_topic: Ids::default(),
            of_producer_group: Ids::default(),
            connections: BTreeMap::new(),
            filters: HashMap::new(),
        }
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<Client> {
        let client = self.by_id.pop(id)?;
        self.unindex(id, &client.profile, &client.publishes);
        client.publishes.iter().for_each(|topic| self.of_topic.remove(topic, id));
        client.elsewhere.keys().for_each(|node_id| self.forget_place(*node_id, id));
        Some(client)
    }

    /// Records a disconnect and removes the client unless it is still alive. See
    /// [`super::Clients::disconnected`].
    pub(super) fn disconnected(&mut self, id: &str, elsewhere: Option<u64>) -> BTreeSet<String> {
        let Some(client) = self.by_id.peek_mut(id) else { return BTreeSet::new() };
        if let Some(node_id) = elsewhere {
            client.elsewhere.remove(&node_id);
            client.sources.remove(&Source::Node(node_id));
        }
        let is_alive = client.is_alive();
        if let Some(node_id) = elsewhere {
            self.forget_place(node_id, id);
        }
        if is_alive {
            return BTreeSet::new();
        }
        let client = self.remove(id);
        client.map_or_else(BTreeSet::new, |client| client.profile.groups.into_keys().collect())
    }

    /// Records another node's report that the client is connected to it.
    pub(super) fn is_at(&mut self, node_id: u64, id: &str) {
        let Some(client) = self.by_id.peek_mut(id) else { return };
        if client.elsewhere.insert(node_id, Instant::now()).is_none() {
            self.said_by.entry(node_id).or_default().insert(id.to_owned());
        }
    }

    fn forget_place(&mut self, node_id: u64, id: &str) {
        if let Some(ids) = self.said_by.get_mut(&node_id) {
            ids.remove(id);
            if ids.is_empty() {
                self.said_by.remove(&node_id);
            }
        }
    }

    /// Returns the next batch of clients that a node has reported, in ID order starting from
    /// `last`, each with the time of its latest report.
    pub(super) fn said_after(&self, node_id: u64, last: Bound<&String>) -> Vec<(String, Instant)> {
        let Some(ids) = self.said_by.get(&node_id) else { return Vec::new() };
        let said = |id: &String| self.by_id.peek(id)?.elsewhere.get(&node_id).copied();
        let rest = ids.range::<String, _>((last, Bound::Unbounded)).take(COPIED_MAX);
        rest.filter_map(|id| Some((id.clone(), said(id)?))).collect()
    }

    pub(super) fn index(&mut self, id: &str, profile: &Profile, publishes: &BTreeSet<String>) {
        let bytes = bytes(id, profile, publishes);
        self.profile_bytes.change(&host(&profile.address).to_owned(), 0, bytes);
        for (group, member) in &profile.groups {
            if profile.kind == ClientKind::Classic {
                self.note_filters(group, member);
            }
            self.ids(profile.kind, member).insert(group, id);
        }
        profile.producer_groups.iter().for_each(|it| self.of_producer_group.insert(it, id));
        for connection in profile.connections() {
            *self.connections.entry(connection).or_default() += 1;
        }
    }

    pub(super) fn unindex(&mut self, id: &str, profile: &Profile, publishes: &BTreeSet<String>) {
        let bytes = bytes(id, profile, publishes);
        self.profile_bytes.change(&host(&profile.address).to_owned(), bytes, 0);
        for (group, member) in &profile.groups {
            if profile.kind == ClientKind::Classic {
                self.forget_filters(group, member);
            }
            self.ids(profile.kind, member).remove(group, id);
        }
        profile.producer_groups.iter().for_each(|it| self.of_producer_group.remove(it, id));
        for connection in profile.connections() {
            if let Some(count) = self.connections.get_mut(&connection) {
                *count -= 1;
                if *count == 0 {
                    self.connections.remove(&connection);
                }
            }
        }
    }

    /// Returns the next batch of connection counts, starting from `last`.
    pub(super) fn connections_after(&self, last: Bound<&Connection>) -> Vec<(Connection, usize)> {
        let rest = self.connections.range::<Connection, _>((last, Bound::Unbounded));
        rest.take(COPIED_MAX).map(|(connection, count)| (connection.clone(), *count)).collect()
    }

    fn ids(&mut self, kind: ClientKind, member: &Member) -> &mut Ids {
        match kind {
            ClientKind::Classic if member.receives => &mut self.handed_of_group,
            ClientKind::Classic => &mut self.classic_of_group,
            _ => &mut self.of_group,
        }
    }

    /// Updates the filter cache incrementally when a remoting client joins a group, which avoids
    /// rescanning all members.
    fn note_filters(&mut self, group: &str, member: &Member) {
        let Some(known) = self.filters.get_mut(group) else { return };
        known.retain(|topic, newest| match member.filters.get(topic) {
            Some(filter) if filter.version > newest.version => {
                newest.clone_from(filter);
                true
            }
            Some(filter) => filter.version < newest.version || filter == newest,
            None => true,
        });
    }

    /// Invalidates the cached filters that may have come from a remoting client that leaves a
    /// group.
    fn forget_filters(&mut self, group: &str, member: &Member) {
        let Some(known) = self.filters.get_mut(group) else { return };
        known.retain(|topic, newest| {
            member.filters.get(topic).is_none_or(|filter| filter.version < newest.version)
        });
        if known.is_empty() {
            self.filters.remove(group);
        }
    }

    /// Returns the newest filter of a group for a topic. The result is cached, because every pull
    /// needs it.
    pub(super) fn filter(&mut self, group: &str, topic: &str) -> Option<TopicFilter> {
        if let Some(known) = self.filters.get(group).and_then(|topics| topics.get(topic)) {
            return Some(known.clone());
        }
        let members = self.classic(group);
        let filters =
            members.filter_map(|(_, it)| it.profile.groups.get(group)?.filters.get(topic));
        let newest = filters.max_by_key(|filter| filter.version)?.clone();
        self.filters.entry(group.to_owned()).or_default().insert(topic.to_owned(), newest.clone());
        Some(newest)
    }

    /// Evicts the least recently seen clients, if they are dead, until the given client fits.
    /// Returns whether it fits.
    pub(super) fn make_room(
        &mut self,
        id: &str,
        profile: &Profile,
        publishes: &BTreeSet<String>,
    ) -> bool {
        let bytes = bytes(id, profile, publishes);
        while self.by_id.len() >= CLIENTS_MAX || !has_room(&self.profile_bytes, profile, bytes) {
            let oldest = self.by_id.peek_lru().filter(|(_, client)| !client.is_alive());
            let Some(oldest) = oldest.map(|(id, _)| id.clone()) else { return false };
            self.remove(&oldest);
        }
        true
    }

    /// Returns whether the group consumes with pop. If the group also has live members that use
    /// client-side rebalancing, the mode of the earliest member wins.
    pub(super) fn is_handed_out(&self, group: &str) -> bool {
        let handed = self.others(group).chain(self.each(&self.handed_of_group, group));
        let receiving = handed.filter(|(_, client)| client.receives(group));
        // The search walks the members of the mode that joined later, which usually has few or
        // none.
        let mut dividing = self.dividing(group).map(|(_, it)| it.since_ms(group)).peekable();
        receiving.map(|(_, it)| it.since_ms(group)).any(|handed_ms| {
            while dividing.next_if(|since_ms| handed_ms < *since_ms).is_some() {}
            dividing.peek().is_none()
        })
    }

    /// Returns the live remoting members of `group` that use client-side rebalancing.
    pub(super) fn dividing<'a>(
        &'a self,
        group: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a Client)> {
        let classic = self.each(&self.classic_of_group, group);
        classic.filter(move |(_, client)| client.has_queues(group))
    }

    pub(super) fn classic<'a>(
        &'a self,
        group: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Client)> + use<'a> {
        self.each(&self.classic_of_group, group).chain(self.each(&self.handed_of_group, group))
    }

    fn each<'a>(
        &'a self,
        ids: &'a Ids,
        group: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Client)> + use<'a> {
        ids.0.get(group).into_iter().flatten().filter_map(|id| Some((id, self.by_id.peek(id)?)))
    }

    pub(super) fn others<'a>(
        &'a self,
        group: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Client)> {
        self.of_group.get(group).filter_map(|id| Some((id, self.by_id.peek(id)?)))
    }
}

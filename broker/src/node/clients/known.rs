//! The clients that a node knows, and which of them have a consumer group, a topic or a group of producers in common.
//!
//! Invariant: at most [`CLIENTS_MAX`] clients and [`PROFILE_BYTES_MAX`] bytes, of which an address has no more than it
//! leaves to all others. Clients that are gone make room, and a new one that finds none is refused.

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

/// Clients remembered. An entry is a few hundred bytes.
const CLIENTS_MAX: usize = 100_000;
/// Bytes of what all clients say that they are.
pub(super) const PROFILE_BYTES_MAX: usize = 256 << 20;
/// Added for each client, so that an address with many small clients leaves room for others, too.
const CLIENT_BYTES: usize = 2 << 10;
/// Kinds of connections that are copied while everybody waits.
const COPIED_MAX: usize = 1000;
/// A client without an open stream lives on for this long after its last call: two missed heartbeats and some.
const ALIVE_FOR: Duration = Duration::from_secs(25);
/// How long a heartbeat of a classic client is valid, also one that another node passed on. Clients send one every 30 s.
pub(super) const HEARTBEAT_VALID_FOR: Duration = Duration::from_secs(75);

/// One client instance.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    pub(crate) profile: Profile,
    pub(crate) seen: Instant,
    /// Open streams, each with where to put what the client is to be told.
    pub(super) streams: Vec<(u64, mpsc::Sender<Waiting>)>,
    /// Other nodes to which it is connected, and when they last said so.
    pub(super) elsewhere: BTreeMap<u64, Instant>,
    /// Topics it said it publishes to, or was seen to.
    pub(super) publishes: BTreeSet<String>,
    /// Addresses from which it said what it is.
    pub(super) hosts: BTreeSet<String>,
    pub(super) sources: Sources,
}

/// An address without its port.
pub(super) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or("", |(host, _)| host)
}

impl Client {
    /// Whether it belongs to another user. Never without a user: then access control is off, perhaps only at the node
    /// that passes the request on.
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

    /// Whether it lives and shares the queues of the group with other classic clients.
    pub(super) fn has_queues(&self, group: &str) -> bool {
        self.profile.kind == ClientKind::Classic && !self.is_handed(group) && self.is_alive()
    }

    /// Whether it lives and the broker hands it messages of the group.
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

pub(super) struct Known {
    /// By client id; the longest unseen first to go.
    pub(super) by_id: LruCache<String, Client>,
    /// By address.
    pub(super) profile_bytes: ByOwner<String>,
    /// Ids of the members of each consumer group: classic clients that share its queues, classic clients that the broker
    /// hands messages to, and all others.
    pub(super) classic_of_group: Ids,
    handed_of_group: Ids,
    pub(super) of_group: Ids,
    /// Ids of the clients that each other node has told of.
    said_by: BTreeMap<u64, BTreeSet<String>>,
    /// Ids of the gRPC producers of each topic.
    pub(super) of_topic: Ids,
    /// Ids of the classic clients in each group of producers.
    pub(super) of_producer_group: Ids,
    /// How many clients there are of each kind.
    connections: BTreeMap<Connection, usize>,
    /// The newest filter of the classic members of consumer groups by topic, as far as it was asked for.
    pub(super) filters: HashMap<String, HashMap<String, TopicFilter>>,
}

/// Bytes of what is known of a client that publishes to a topic.
pub(super) fn published_bytes(id: &str, topic: &str) -> usize {
    2 * topic.len() + id.len() + 400
}

/// Bytes of all that is known of a client.
fn bytes(id: &str, profile: &Profile, publishes: &BTreeSet<String>) -> usize {
    let published = publishes.iter().map(|topic| published_bytes(id, topic));
    // The indexes have each name twice more, with the id.
    let names = profile.groups.keys().chain(&profile.producer_groups);
    let indexed = names.map(|name| published_bytes(id, name));
    CLIENT_BYTES + profile.bytes() + indexed.sum::<usize>() + published.sum::<usize>()
}

/// Whether the address of `client` may use `more` bytes in addition to those it has.
pub(super) fn has_room(known: &ByOwner<String>, client: &Profile, more: usize) -> bool {
    known.bytes + known.of(&host(&client.address).to_owned()) + more <= PROFILE_BYTES_MAX
}

/// Client ids by what they have in common.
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

    /// See [`super::Clients::disconnected`].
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

    /// Another node says that the client is connected to it.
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

    /// Some clients that a node has told of, in order, and when it last did.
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

    /// Some kinds of connections, and how many clients there are of each.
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

    /// A classic client joins a group. What is known of its filters stays right without another look at all members.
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

    /// A classic client leaves a group.
    fn forget_filters(&mut self, group: &str, member: &Member) {
        let Some(known) = self.filters.get_mut(group) else { return };
        known.retain(|topic, newest| {
            member.filters.get(topic).is_none_or(|filter| filter.version < newest.version)
        });
        if known.is_empty() {
            self.filters.remove(group);
        }
    }

    /// See [`super::Clients::filter`]. Each pull asks.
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

    /// Returns whether there is room for a client.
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

    /// Whether the broker hands the messages of the group to living members. If other members divide its queues among
    /// themselves, those have the group that came first.
    pub(super) fn is_handed_out(&self, group: &str) -> bool {
        let handed = self.others(group).chain(self.each(&self.handed_of_group, group));
        let receiving = handed.filter(|(_, client)| client.receives(group));
        // It walks the side that came later, which mostly has few members or none.
        let mut dividing = self.dividing(group).map(|(_, it)| it.since_ms(group)).peekable();
        receiving.map(|(_, it)| it.since_ms(group)).any(|handed_ms| {
            while dividing.next_if(|since_ms| handed_ms < *since_ms).is_some() {}
            dividing.peek().is_none()
        })
    }

    /// The living classic clients that divide the queues of the group among themselves.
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

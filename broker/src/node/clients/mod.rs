//! The client registry: each client's profile, notification streams and liveness.
//!
//! Each node registers the clients that are connected to it. Followers also report their clients to
//! the leader (`service::members`), which decides which members share the queues of a consumer
//! group and whose in-flight messages stay invisible.
//!
//! A client ID belongs to the user that registered it for as long as the client is alive. Without
//! access control, a client can be terminated only from a host that has sent settings or a
//! heartbeat with its ID. This prevents mistakes, not attacks. A stricter check would lock out
//! valid clients, which connect to every node, sometimes through a name server or another proxy.
//!
//! One mutex guards the whole registry, so large listings are copied in batches.

mod groups;
mod known;
mod notify;
mod profile;
mod sources;

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::collections::HashMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use raftmq_env::sync::Mutex;
use raftmq_env::time::Instant;
use tokio::sync::oneshot;
use tokio::sync::watch;

use self::known::Client;
use self::known::Known;
use self::known::has_room;
use self::known::host;
use self::known::published_bytes;
pub(super) use self::notify::ANSWERS_WITHIN;
pub(crate) use self::notify::Waiting;
pub(crate) use self::profile::ClientKind;
use self::profile::Connection;
pub(crate) use self::profile::Member;
pub(crate) use self::profile::Profile;
pub(crate) use self::profile::Start;
pub(crate) use self::profile::TopicFilter;
#[cfg(test)]
pub(crate) use self::profile::profile;
use self::sources::Source;
use self::sources::Sources;
use super::memory::Memory;
use super::notices::ClientAnswer;
use crate::log::clock;
use crate::refusal::Limit;
use crate::refusal::Refusal;

/// The idle time after which a client is evicted from the registry.
const FORGET_AFTER: Duration = Duration::from_secs(120);
/// The maximum number of source hosts recorded per client.
const HOSTS_MAX: usize = 16;
/// The maximum number of topics recorded per producer, equal to the limit for its settings. The
/// producer gets no transaction checks for further topics.
const TOPICS_MAX: usize = 4096;
/// The period after an election in which the new leader assumes that clients are alive.
const GRACE: Duration = Duration::from_secs(30);
/// The time for which the client reports of an unreachable node stay valid. Its clients send
/// heartbeats to other nodes within 30 s.
const SILENT_FOR: Duration = Duration::from_secs(35);
/// The number of filter change signals that consumer groups are hashed onto. A signal wakes all
/// pulls that wait on it.
const FILTER_SIGNALS: usize = 1024;

/// The registry of all clients known to this node.
pub(crate) struct Clients {
    known: Mutex<Known>,
    memory: Arc<Memory>,
    started: Instant,
    /// The counter for stream IDs, client query IDs and round-robin selection of producers.
    next: AtomicU64,
    /// The filter change signals. See [`Self::filter_signal`].
    filters: Vec<watch::Sender<()>>,
    /// The consumer groups whose members have not been notified of a membership change yet.
    changed: watch::Sender<BTreeSet<String>>,
    introductions: watch::Sender<Introductions>,
    /// The response channels of pending client queries, by client ID and query number.
    asked: Mutex<HashMap<(String, i32), oneshot::Sender<ClientAnswer>>>,
}

/// The nodes that have sent their complete client list to the leader of `term`.
#[derive(Clone, Debug)]
struct Introductions {
    term: u64,
    since: Instant,
    nodes: BTreeSet<u64>,
}

impl Introductions {
    fn of(term: u64) -> Self {
        Self { term, since: Instant::now(), nodes: BTreeSet::new() }
    }
}

impl Clients {
    pub(crate) fn new(memory: Arc<Memory>) -> Self {
        let (known, started) = (Mutex::new(Known::new()), Instant::now());
        let next = AtomicU64::new(0);
        let (changed, introductions) =
            (watch::Sender::default(), watch::Sender::new(Introductions::of(0)));
        Self {
            known,
            memory,
            started,
            next,
            filters: (0..FILTER_SIGNALS).map(|_| watch::Sender::default()).collect(),
            changed,
            introductions,
            asked: Mutex::default(),
        }
    }

    /// Returns the signal that fires when a remoting member of `group` changes its subscriptions.
    fn filter_signal(&self, group: &str) -> &watch::Sender<()> {
        &self.filters[xxhash_rust::xxh3::xxh3_64(group.as_bytes()) as usize % FILTER_SIGNALS]
    }

    /// Registers or updates a client and returns the consumer groups whose members or filters
    /// changed. `elsewhere` is the reporting node, or `None` for a local client.
    ///
    /// # Errors
    /// Returns [`Refusal::ForeignClient`] if the ID belongs to another user, or [`Limit::Clients`]
    /// if the registry is full.
    pub(crate) fn introduce(
        &self,
        id: &str,
        profile: Profile,
        elsewhere: Option<u64>,
    ) -> Result<BTreeSet<String>, Refusal> {
        self.update(id, profile, elsewhere, None)
    }

    /// Registers or updates a remoting client from its heartbeat. Several processes may share the
    /// client ID, so the groups of the other processes are preserved.
    ///
    /// # Errors
    /// See [`Self::introduce`].
    pub(crate) fn heartbeat(
        &self,
        id: &str,
        profile: Profile,
        elsewhere: Option<u64>,
    ) -> Result<BTreeSet<String>, Refusal> {
        let connection = || Source::Connection(profile.address.clone());
        let source = elsewhere.map_or_else(connection, Source::Node);
        self.update(id, profile, elsewhere, Some(source))
    }

    /// Records that a remoting client has closed its connection from `address`.
    pub(crate) fn connection_closed(&self, id: &str, address: &str) {
        if let Some(client) = self.known.lock().by_id.peek_mut(id) {
            client.sources.remove(&Source::Connection(address.to_owned()));
        }
    }

    /// Discards the heartbeats that other nodes reported for this client. A follower calls this,
    /// because the reports date from its time as the leader.
    pub(crate) fn forget_other_nodes(&self, id: &str) {
        if let Some(client) = self.known.lock().by_id.peek_mut(id) {
            client.sources.remove_nodes();
        }
    }

    fn update(
        &self,
        id: &str,
        mut profile: Profile,
        elsewhere: Option<u64>,
        source: Option<Source>,
    ) -> Result<BTreeSet<String>, Refusal> {
        let mut known = self.known.lock();
        let other =
            known.by_id.peek(id).filter(|client| client.is_foreign(profile.user.as_deref()));
        match other.map(Client::is_alive) {
            Some(true) => return Err(Refusal::ForeignClient(id.to_owned())),
            Some(false) => drop(known.remove(id)),
            None => (),
        }
        let mut sources = Sources::default();
        match (source, known.by_id.peek_mut(id)) {
            (Some(source), Some(it)) => it.sources.merge(source, &mut profile, Some(&it.profile)),
            (Some(source), None) => sources.merge(source, &mut profile, None),
            (None, _) => (),
        }
        let before = known.by_id.peek(id);
        for (group, member) in &mut profile.groups {
            if member.since_ms == 0 {
                member.since_ms = clock::now_ms();
            }
            if let Some(known) = before.and_then(|it| it.profile.groups.get(group)) {
                // A client reveals that it uses pop only once, to one node, so the flag is sticky.
                member.receives |= known.receives;
                member.since_ms = member.since_ms.min(known.since_ms);
            }
        }
        // Each connection has a different port, which must not count as a profile change. Memory is
        // accounted per host, so the address can be updated in place.
        if let Some(client) = known.by_id.peek_mut(id)
            && host(&client.profile.address) == host(&profile.address)
        {
            client.profile.address.clone_from(&profile.address);
        }
        if let Some(client) = known.by_id.get_mut(id)
            && client.profile == profile
        {
            // Most heartbeats change nothing. Skip reindexing, which preserves the cached filters
            // of the client's groups.
            client.seen = Instant::now();
            if let Some(node_id) = elsewhere {
                known.is_at(node_id, id);
            }
            return Ok(BTreeSet::new());
        }
        let before = known.by_id.pop(id);
        if let Some(before) = &before {
            known.unindex(id, &before.profile, &before.publishes);
        }
        let no_topics = BTreeSet::new();
        let publishes = before.as_ref().map_or(&no_topics, |before| &before.publishes);
        if !known.make_room(id, &profile, publishes) {
            if let Some(before) = before {
                known.index(id, &before.profile, &before.publishes);
                known.by_id.put(id.to_owned(), before);
            }
            let (count, bytes) = (known.by_id.len(), known.profile_bytes.bytes);
            return Err(Refusal::over_limit(Limit::Clients { count, bytes }));
        }
        known.index(id, &profile, publishes);
        let none = BTreeMap::new();
        let old = before.as_ref().map_or(&none, |before| &before.profile.groups);
        let new = &profile.groups;
        let changed =
            old.keys().chain(new.keys()).filter(|group| old.get(*group) != new.get(*group));
        let changed: BTreeSet<String> = changed.cloned().collect();
        if profile.kind == ClientKind::Classic {
            changed.iter().for_each(|group| self.filter_signal(group).send_replace(()));
        }
        let mut client = match before {
            Some(before) => Client { profile, seen: Instant::now(), ..before },
            None => Client {
                profile,
                seen: Instant::now(),
                streams: Vec::new(),
                elsewhere: BTreeMap::new(),
                publishes: BTreeSet::new(),
                hosts: BTreeSet::new(),
                sources,
            },
        };
        add_host(&mut client.hosts, &client.profile.address);
        known.by_id.put(id.to_owned(), client);
        if let Some(node_id) = elsewhere {
            known.is_at(node_id, id);
        }
        Ok(changed)
    }

    /// Refreshes the liveness of a client after a request signed by `user`.
    ///
    /// # Errors
    /// Returns [`Refusal::ForeignClient`] if the ID belongs to a live client of another user.
    pub(crate) fn seen(&self, id: &str, user: Option<&str>) -> Result<(), Refusal> {
        match self.known.lock().by_id.get_mut(id) {
            Some(client) if client.is_foreign(user) => match client.is_alive() {
                true => Err(Refusal::ForeignClient(id.to_owned())),
                false => Ok(()),
            },
            Some(client) => {
                client.seen = Instant::now();
                Ok(())
            }
            None => Ok(()),
        }
    }

    /// Records the source of a heartbeat, which allows that host to terminate the client.
    pub(crate) fn heard_from(&self, id: &str, address: &str) {
        if let Some(client) = self.known.lock().by_id.get_mut(id) {
            add_host(&mut client.hosts, address);
        }
    }

    /// Returns whether the client is registered and `user`, connecting from `address`, may act on
    /// its behalf.
    pub(crate) fn is_own(&self, id: &str, user: Option<&str>, address: &str) -> bool {
        self.known.lock().by_id.peek(id).is_some_and(|client| {
            !client.is_foreign(user) && (user.is_some() || client.hosts.contains(host(address)))
        })
    }

    /// Returns whether the client is connected to this node.
    pub(crate) fn is_connected(&self, id: &str) -> bool {
        self.known.lock().by_id.peek(id).is_some_and(Client::is_connected)
    }

    /// Returns the kind of a registered client.
    pub(crate) fn kind(&self, id: &str) -> Option<ClientKind> {
        self.known.lock().by_id.peek(id).map(|client| client.profile.kind)
    }

    /// Returns a copy of the profile of a registered client.
    pub(crate) fn profile(&self, id: &str) -> Option<Profile> {
        self.known.lock().by_id.peek(id).map(|client| client.profile.clone())
    }

    /// Records topics that a client publishes to. Some clients send to topics that their settings
    /// do not list.
    pub(crate) fn publishes(&self, id: &str, topics: impl IntoIterator<Item = String>) {
        let mut known = self.known.lock();
        let Known { by_id, of_topic, profile_bytes, .. } = &mut *known;
        let Some(client) = by_id.get_mut(id) else { return };
        for topic in topics {
            let bytes = published_bytes(id, &topic);
            let has_room = client.publishes.len() < TOPICS_MAX
                && has_room(profile_bytes, &client.profile, bytes);
            if has_room && !client.publishes.contains(&topic) {
                profile_bytes.change(&host(&client.profile.address).to_owned(), 0, bytes);
                of_topic.insert(&topic, id);
                client.publishes.insert(topic);
            }
        }
    }

    /// Removes a client and returns whether it was registered.
    pub(crate) fn remove(&self, id: &str) -> bool {
        self.known.lock().remove(id).is_some()
    }

    /// Removes a client unless it belongs to a user other than `user`.
    pub(crate) fn remove_of(&self, id: &str, user: Option<&str>) {
        let mut known = self.known.lock();
        if known.by_id.peek(id).is_some_and(|client| !client.is_foreign(user)) {
            known.remove(id);
        }
    }

    /// Records that a client has disconnected from node `elsewhere`, or from this node if `None`.
    /// Returns the consumer groups that lose the client as a member.
    pub(crate) fn disconnected(&self, id: &str, elsewhere: Option<u64>) -> BTreeSet<String> {
        self.known.lock().disconnected(id, elsewhere)
    }

    /// Expires the client reports that a node made before `since`. Returns the consumer groups that
    /// lose a member.
    fn forget_said(&self, node_id: u64, since: Instant) -> BTreeSet<String> {
        let (mut left, mut last) = (BTreeSet::new(), None::<String>);
        loop {
            // Work in batches, because every request contends for this lock.
            let mut known = self.known.lock();
            let after = last.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
            let said = known.said_after(node_id, after);
            let Some((end, _)) = said.last() else { return left };
            last = Some(end.clone());
            for (id, _) in said.iter().filter(|(_, said)| *said < since) {
                left.extend(known.disconnected(id, Some(node_id)));
            }
        }
    }

    /// Expires the stale client reports of a node that the leader cannot reach. Returns the
    /// consumer groups that lose a member.
    pub(crate) fn silent(&self, node_id: u64) -> BTreeSet<String> {
        let since = Instant::now().checked_sub(SILENT_FOR);
        since.map_or_else(BTreeSet::new, |since| self.forget_said(node_id, since))
    }

    /// Returns the time at which the leader of `term` started collecting client lists. The first
    /// call for a term starts the collection.
    pub(crate) fn told_since(&self, term: u64) -> Instant {
        self.introductions.send_if_modified(|known| {
            let is_new = known.term < term;
            if is_new {
                *known = Introductions::of(term);
            }
            is_new
        });
        self.introductions.borrow().since
    }

    /// Records that a node has sent its complete client list to the leader of `term`. Reports left
    /// from an earlier term of this leader are expired, because those clients have disconnected
    /// since. Returns the consumer groups that lose a member.
    pub(crate) fn all_introduced(&self, term: u64, node_id: u64) -> BTreeSet<String> {
        let left = self.forget_said(node_id, self.told_since(term));
        self.introductions.send_modify(|known| {
            if known.term == term {
                known.nodes.insert(node_id);
            }
        });
        left
    }

    /// Waits until `nodes` have sent their client lists to the leader of `term`, or until `limit`
    /// has elapsed since the collection started.
    pub(crate) async fn until_introduced(&self, term: u64, nodes: &[u64], limit: Duration) {
        let rest = limit.saturating_sub(self.told_since(term).elapsed());
        let mut introductions = self.introductions.subscribe();
        let all =
            introductions.wait_for(|known| nodes.iter().all(|node| known.nodes.contains(node)));
        // The caller proceeds after a timeout as well.
        let _ = tokio::time::timeout(rest, all).await;
    }

    /// Returns whether the client may still be processing the messages that it received.
    pub(crate) fn is_alive(&self, id: &str) -> bool {
        let since = self.introductions.borrow().since;
        match self.known.lock().by_id.peek(id) {
            Some(client) if client.is_alive() => true,
            // The client was seen during this leadership, so its expiry can be trusted.
            Some(client) if client.seen >= since => false,
            // The client may have been sending heartbeats to the previous leader.
            _ => since.elapsed() < GRACE,
        }
    }

    /// Extends the liveness of all clients after this process stalled for `pause`. Heartbeats
    /// missed during the stall must not count against the clients.
    pub(crate) fn stood_still(&self, pause: Duration) {
        let (mut known, now) = (self.known.lock(), Instant::now());
        for (_, client) in known.by_id.iter_mut() {
            client.seen = now.min(client.seen + pause);
        }
    }

    /// Returns the time since this node started serving clients.
    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the start time of this node as Unix time in milliseconds.
    pub(crate) fn started_ms(&self) -> u64 {
        clock::now_ms().saturating_sub(self.uptime().as_millis() as u64)
    }

    /// Returns the IDs of the remoting clients that are connected to this node.
    pub(crate) fn connected_classic(&self) -> Vec<String> {
        let known = self.known.lock();
        let classic = known.by_id.iter().filter(|(_, client)| {
            client.is_connected() && client.profile.kind == ClientKind::Classic
        });
        classic.map(|(id, _)| id.clone()).collect()
    }

    /// Evicts idle clients and returns the consumer groups that lost a member.
    pub(crate) fn sweep(&self) -> BTreeSet<String> {
        let mut known = self.known.lock();
        let mut left = BTreeSet::new();
        while let Some((id, client)) = known.by_id.peek_lru()
            && client.seen.elapsed() >= FORGET_AFTER
        {
            let (id, is_connected) = (id.clone(), client.is_connected());
            if is_connected {
                // An open stream proves that the client is alive.
                if let Some(client) = known.by_id.get_mut(&id) {
                    client.seen = Instant::now();
                }
            } else {
                left.extend(
                    known.remove(&id).into_iter().flat_map(|it| it.profile.groups.into_keys()),
                );
            }
        }
        left
    }

    /// Returns the estimated memory usage of all client profiles in bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.known.lock().profile_bytes.bytes
    }

    /// Returns the number of clients for each set of metric labels. Copies in batches, because
    /// every request contends for the lock.
    pub(crate) fn connections(&self) -> Vec<(Connection, usize)> {
        let mut all: Vec<(Connection, usize)> = Vec::new();
        loop {
            let last = all.last().map_or(Bound::Unbounded, |(last, _)| Bound::Excluded(last));
            let next = self.known.lock().connections_after(last);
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

    use super::known::PROFILE_BYTES_MAX;
    use super::*;
    use crate::node::notices::Notice;
    use crate::node::notices::Recipient;

    #[test]
    fn a_client_id_belongs_to_its_user_while_the_client_lives() {
        let clients = Clients::new(Arc::default());
        let of = |user: &str| {
            let user = Some(user.to_owned());
            Profile { user, ..profile(ClientKind::Classic, &["g"]) }
        };
        clients.introduce("c", of("a"), None).unwrap();
        // A remoting client is alive as long as its connection is open.
        let (stream, _told) = mpsc::channel(1);
        let number = clients.stream_opened("c", stream).unwrap();
        clients.introduce("c", of("b"), None).unwrap_err();
        clients.seen("c", Some("a")).unwrap();
        clients.seen("c", Some("b")).unwrap_err();
        clients.stream_closed("c", number);
        clients.seen("c", Some("b")).unwrap();
        clients.introduce("c", of("b"), None).unwrap();
        assert_eq!(clients.profile("c").unwrap().user.as_deref(), Some("b"));
    }

    #[test]
    fn without_users_a_client_is_ended_from_its_own_addresses() {
        let clients = Clients::new(Arc::default());
        for address in ["10.0.0.1:5", "10.0.0.2:5"] {
            let address = address.to_owned();
            let profile = Profile { address, ..profile(ClientKind::PushConsumer, &["g"]) };
            clients.introduce("c", profile, None).unwrap();
        }
        let is_own = |address: &str| clients.is_own("c", None, address);
        assert!(is_own("10.0.0.1:6") && is_own("10.0.0.2:7") && !is_own("10.0.0.3:5"));
    }

    #[test]
    fn a_new_leader_takes_clients_that_it_does_not_know_for_living_at_first() {
        let clients = Clients::new(Arc::default());
        let long_ago = Instant::now().checked_sub(GRACE).unwrap();
        clients.introductions.send_modify(|known| known.since = long_ago);
        assert!(!clients.is_alive("c"));
        clients.told_since(7);
        assert!(clients.is_alive("c"));
    }

    #[test]
    fn who_leads_again_does_not_take_clients_for_gone_that_another_leader_heard_of() {
        let clients = Clients::new(Arc::default());
        clients.introduce("c", profile(ClientKind::PushConsumer, &["g"]), Some(2)).unwrap();
        let long_ago = Instant::now().checked_sub(GRACE).unwrap();
        clients.known.lock().by_id.get_mut("c").unwrap().seen = long_ago;
        clients.introductions.send_modify(|known| known.since = long_ago);
        assert!(!clients.is_alive("c"));
        clients.told_since(7);
        assert!(clients.is_alive("c"));
    }

    #[test]
    fn clients_live_on_while_this_node_stands_still() {
        let clients = Clients::new(Arc::default());
        clients.introduce("c", profile(ClientKind::PushConsumer, &["g"]), None).unwrap();
        let pause = Duration::from_secs(40);
        let before = Instant::now().checked_sub(pause).unwrap();
        clients.known.lock().by_id.get_mut("c").unwrap().seen = before;
        clients.introductions.send_modify(|known| known.since = before);
        assert!(!clients.is_alive("c"));
        clients.stood_still(pause);
        assert!(clients.is_alive("c"));
    }

    #[test]
    fn clients_are_found_by_what_they_do_until_they_leave() {
        let clients = Clients::new(Arc::default());
        clients.introduce("p", profile(ClientKind::Producer, &[]), None).unwrap();
        clients.publishes("p", ["t".to_owned()]);
        clients.introduce("c", profile(ClientKind::PushConsumer, &["g"]), None).unwrap();
        let ids = |group| Vec::from_iter(clients.of_group(group).into_iter().map(|(id, _)| id));
        assert_eq!(ids("g"), ["c"]);
        let changed =
            clients.introduce("c", profile(ClientKind::PushConsumer, &["h", "i"]), None).unwrap();
        assert_eq!(Vec::from_iter(changed), ["g", "h", "i"]);
        assert_eq!((ids("g").len(), ids("h").len(), ids("i").len()), (0, 1, 1));
        let connections = clients.connections();
        let counts = connections.iter().map(|((group, ..), count)| (group.as_str(), *count));
        assert_eq!(Vec::from_iter(counts), [("", 1), ("h", 1), ("i", 1)]);

        let notice = Notice::LiteTopicTaken("l".to_owned());
        let producer = Recipient::ProducerOf("t".to_owned());
        assert!(!clients.notify(&producer, &notice, |_| true), "the producer has no stream");
        let (stream, mut told) = mpsc::channel(1);
        clients.stream_opened("p", stream);
        assert!(clients.notify(&producer, &notice, |_| true) && told.try_recv().is_ok());
        assert!(clients.remove("p") && !clients.remove("p"));
        assert!(!clients.notify(&producer, &notice, |_| true));
        clients.remove("c");
        assert!(clients.connections().is_empty());
        let known = clients.known.lock();
        assert_eq!((known.of_topic.0.len(), known.of_group.0.len()), (0, 0));
        assert_eq!(known.profile_bytes.bytes, 0);
    }

    #[test]
    fn a_producer_is_asked_about_each_of_its_many_topics() {
        let clients = Clients::new(Arc::default());
        clients.introduce("p", profile(ClientKind::Producer, &[]), None).unwrap();
        clients.publishes("p", (0..TOPICS_MAX).map(|number| number.to_string()));
        let (stream, mut told) = mpsc::channel(1);
        clients.stream_opened("p", stream);
        let (last, notice) = ("4095".to_owned(), Notice::LiteTopicTaken("l".to_owned()));
        assert!(clients.notify(&Recipient::ProducerOf(last), &notice, |_| true));
        assert!(told.try_recv().is_ok());
    }

    #[test]
    fn living_clients_make_room_for_nobody() {
        let clients = Clients::new(Arc::default());
        let classic = |bytes: usize| {
            let mut profile = profile(ClientKind::Classic, &["g"]);
            let filter = TopicFilter { expression: "x".repeat(bytes), ..Default::default() };
            profile.groups.get_mut("g").unwrap().filters.insert("t".to_owned(), filter);
            profile
        };
        clients.introduce("gone", classic(1 << 20), None).unwrap();
        clients.introduce("here", classic(1), None).unwrap();
        let (stream, _told) = mpsc::channel(1);
        clients.stream_opened("here", stream);
        assert!(clients.introduce("large", classic(PROFILE_BYTES_MAX), None).is_err());
        assert!(clients.introduce("here", classic(PROFILE_BYTES_MAX), None).is_err());
        assert_eq!(clients.members("g"), ["here"], "a rejected update must keep the old profile");
    }

    #[test]
    fn clients_of_one_address_leave_room_for_those_of_others() {
        let clients = Clients::new(Arc::default());
        let (stream, _told) = mpsc::channel(1);
        let come = |id: &str, address: &str| {
            let address = address.to_owned();
            let mut profile = Profile { address, ..profile(ClientKind::Classic, &["g"]) };
            profile.producer_groups.insert("x".repeat(PROFILE_BYTES_MAX * 2 / 15));
            let is_taken = clients.introduce(id, profile, None).is_ok();
            clients.stream_opened(id, stream.clone());
            is_taken
        };
        assert!(come("a", "10.0.0.1:1") && !come("b", "10.0.0.1:2") && come("c", "10.0.0.2:1"));
    }
}

//! Clients: what they are, how to reach them, and when they were last seen.
//!
//! Each node knows the clients that are connected to it. The leader also knows those of the other nodes, which tell it
//! (`service::members`): it decides who shares the queues of a group, and whose messages stay invisible.
//!
//! A client id belongs to the user who introduced it, as long as that client lives. Without access control, only an address
//! from which settings or a heartbeat came with its id can end a client. That stops mistakes, not attacks: clients have a
//! connection to each node, sometimes through a name server or another relay, so that more would shut out some of them.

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

/// A client that was not heard of for this long is forgotten.
const FORGET_AFTER: Duration = Duration::from_secs(120);
/// Addresses remembered of one client.
const HOSTS_MAX: usize = 16;
/// Topics remembered of one producer: as many as its settings may name. About others it is never asked how a transaction
/// ended.
const TOPICS_MAX: usize = 4096;
/// A node that just began to lead cannot know yet who lives.
const GRACE: Duration = Duration::from_secs(30);
/// How long the word of a node counts that the leader does not hear of. Its clients say within 30 s to others that they
/// live.
const SILENT_FOR: Duration = Duration::from_secs(35);
/// Consumer groups share this many signals that their filters have changed: each wakes all pulls that wait for it.
const FILTER_SIGNALS: usize = 1024;

/// All clients.
pub(crate) struct Clients {
    known: Mutex<Known>,
    memory: Arc<Memory>,
    started: Instant,
    /// Number of the next stream, and of the next question to producers.
    next: AtomicU64,
    /// See [`Self::filter_signal`].
    filters: Vec<watch::Sender<()>>,
    /// Consumer groups whose members have changed, and were not told.
    changed: watch::Sender<BTreeSet<String>>,
    introductions: watch::Sender<Introductions>,
    /// Who waits for the answer of a client, by its id and the number of the question.
    asked: Mutex<HashMap<(String, i32), oneshot::Sender<ClientAnswer>>>,
}

/// Which nodes have told the leader of a term of all their clients.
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

    /// Changes when a classic member of this group says that it reads something else.
    fn filter_signal(&self, group: &str) -> &watch::Sender<()> {
        &self.filters[xxhash_rust::xxh3::xxh3_64(group.as_bytes()) as usize % FILTER_SIGNALS]
    }

    /// Notes what a client says that it is, here or to another node. Returns the consumer groups whose members or
    /// filters are not what they were.
    ///
    /// # Errors
    /// The client id belongs to another user, or the node knows as many clients as it can.
    pub(crate) fn introduce(
        &self,
        id: &str,
        profile: Profile,
        elsewhere: Option<u64>,
    ) -> Result<BTreeSet<String>, Refusal> {
        self.update(id, profile, elsewhere, None)
    }

    /// The same for the heartbeat of a classic client, whose id other processes may have, too: their groups stay.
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

    /// A classic client has closed its connection from `address`.
    pub(crate) fn connection_closed(&self, id: &str, address: &str) {
        if let Some(client) = self.known.lock().by_id.peek_mut(id) {
            client.sources.remove(&Source::Connection(address.to_owned()));
        }
    }

    /// For a node that does not lead: what others said of this client while it did counts no more.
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
                // It says so once, to one node.
                member.receives |= known.receives;
                member.since_ms = member.since_ms.min(known.since_ms);
            }
        }
        // Each of its connections has another port. Bytes are counted by host.
        if let Some(client) = known.by_id.peek_mut(id)
            && host(&client.profile.address) == host(&profile.address)
        {
            client.profile.address.clone_from(&profile.address);
        }
        if let Some(client) = known.by_id.get_mut(id)
            && client.profile == profile
        {
            // Like most heartbeats, it says nothing new: the filters that are known of its groups stay.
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

    /// A call came from the client, which this user signed.
    ///
    /// # Errors
    /// It is that of another user.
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

    /// The client sent a heartbeat from this address, so it can be ended from there too.
    pub(crate) fn heard_from(&self, id: &str, address: &str) {
        if let Some(client) = self.known.lock().by_id.get_mut(id) {
            add_host(&mut client.hosts, address);
        }
    }

    /// Whether `user`, who calls from `address`, can speak for this client, which is known here.
    pub(crate) fn is_own(&self, id: &str, user: Option<&str>, address: &str) -> bool {
        self.known.lock().by_id.peek(id).is_some_and(|client| {
            !client.is_foreign(user) && (user.is_some() || client.hosts.contains(host(address)))
        })
    }

    /// Whether the client is connected to this node.
    pub(crate) fn is_connected(&self, id: &str) -> bool {
        self.known.lock().by_id.peek(id).is_some_and(Client::is_connected)
    }

    /// What the client is, as far as it said so.
    pub(crate) fn kind(&self, id: &str) -> Option<ClientKind> {
        self.known.lock().by_id.peek(id).map(|client| client.profile.kind)
    }

    /// All that the client said that it is.
    pub(crate) fn profile(&self, id: &str) -> Option<Profile> {
        self.known.lock().by_id.peek(id).map(|client| client.profile.clone())
    }

    /// Notes topics to which a client publishes: some clients send to topics they did not name.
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

    /// Forgets the client; returns whether it was known.
    pub(crate) fn remove(&self, id: &str) -> bool {
        self.known.lock().remove(id).is_some()
    }

    /// Forgets the client, unless it is that of another user.
    pub(crate) fn remove_of(&self, id: &str, user: Option<&str>) {
        let mut known = self.known.lock();
        if known.by_id.peek(id).is_some_and(|client| !client.is_foreign(user)) {
            known.remove(id);
        }
    }

    /// The client is no longer connected to a node: to this one, or to another. Returns the consumer groups that it
    /// leaves with that.
    pub(crate) fn disconnected(&self, id: &str, elsewhere: Option<u64>) -> BTreeSet<String> {
        self.known.lock().disconnected(id, elsewhere)
    }

    /// What a node said before `since` about its clients does not count any more. Returns the consumer groups that lose
    /// a member with that.
    fn forget_said(&self, node_id: u64, since: Instant) -> BTreeSet<String> {
        let (mut left, mut last) = (BTreeSet::new(), None::<String>);
        loop {
            // In steps, since everybody waits for them.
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

    /// The leader does not hear of a node. Returns the consumer groups that lose a member with that.
    pub(crate) fn silent(&self, node_id: u64) -> BTreeSet<String> {
        let since = Instant::now().checked_sub(SILENT_FOR);
        since.map_or_else(BTreeSet::new, |since| self.forget_said(node_id, since))
    }

    /// Since when other nodes tell the leader of `term` of their clients. The first call begins it.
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

    /// A node has told the leader of `term` of all its clients: others have left it since this node led before. Returns
    /// the consumer groups that lose a member with that.
    pub(crate) fn all_introduced(&self, term: u64, node_id: u64) -> BTreeSet<String> {
        let left = self.forget_said(node_id, self.told_since(term));
        self.introductions.send_modify(|known| {
            if known.term == term {
                known.nodes.insert(node_id);
            }
        });
        left
    }

    /// Resolves when these nodes have told the leader of `term` of all their clients, or it has waited `limit` for it.
    pub(crate) async fn until_introduced(&self, term: u64, nodes: &[u64], limit: Duration) {
        let rest = limit.saturating_sub(self.told_since(term).elapsed());
        let mut introductions = self.introductions.subscribe();
        let all =
            introductions.wait_for(|known| nodes.iter().all(|node| known.nodes.contains(node)));
        // Either is fine.
        let _ = tokio::time::timeout(rest, all).await;
    }

    /// Whether the client may still be working on what it received.
    pub(crate) fn is_alive(&self, id: &str) -> bool {
        let since = self.introductions.borrow().since;
        match self.known.lock().by_id.peek(id) {
            Some(client) if client.is_alive() => true,
            // It was heard of since this node leads.
            Some(client) if client.seen >= since => false,
            // While another node led, that one was told that it lives.
            _ => since.elapsed() < GRACE,
        }
    }

    /// This node stood still for so long, and missed what clients sent meanwhile. That does not count as their silence.
    pub(crate) fn stood_still(&self, pause: Duration) {
        let (mut known, now) = (self.known.lock(), Instant::now());
        for (_, client) in known.by_id.iter_mut() {
            client.seen = now.min(client.seen + pause);
        }
    }

    /// For how long this node has served clients.
    pub(crate) fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// When it began, in milliseconds since 1970.
    pub(crate) fn started_ms(&self) -> u64 {
        clock::now_ms().saturating_sub(self.uptime().as_millis() as u64)
    }

    /// Ids of the classic clients that are connected to this node.
    pub(crate) fn connected_classic(&self) -> Vec<String> {
        let known = self.known.lock();
        let classic = known.by_id.iter().filter(|(_, client)| {
            client.is_connected() && client.profile.kind == ClientKind::Classic
        });
        classic.map(|(id, _)| id.clone()).collect()
    }

    /// Forgets clients that were not heard of for long. Returns the consumer groups that lost a member.
    pub(crate) fn sweep(&self) -> BTreeSet<String> {
        let mut known = self.known.lock();
        let mut left = BTreeSet::new();
        while let Some((id, client)) = known.by_id.peek_lru()
            && client.seen.elapsed() >= FORGET_AFTER
        {
            let (id, is_connected) = (id.clone(), client.is_connected());
            if is_connected {
                // Its stream says that it lives.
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

    /// Bytes of what all clients say that they are.
    pub(crate) fn bytes(&self) -> usize {
        self.known.lock().profile_bytes.bytes
    }

    /// How many clients there are of each kind. In steps, since everybody waits for them.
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
        // A classic client lives as long as its connection.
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
        assert!(!clients.notify(&producer, &notice, |_| true), "it has no stream");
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
        assert_eq!(clients.members("g"), ["here"], "as it was");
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

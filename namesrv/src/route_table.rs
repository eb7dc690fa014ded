//! Who serves what: the latest word of each broker group's leader.
//!
//! Invariants: a name belongs to the group id that registered it first, until no node reports with that id; of this
//! group the registration with the highest (term, revision) is kept, and in one term only from one
//! leader; a copy of its data that runs elsewhere gets no routes while the group itself reports; what
//! was not renewed within its time to live is never handed out; the numbers of groups, members and topics
//! are bounded, and the last to register makes room; all groups with one cluster name have one cluster id, or none yet.
//!
//! Not here: the clock (callers pass `now`), locks, gRPC, connections.

use std::collections::BTreeMap;
use std::collections::HashMap;
use std::fmt;
use std::mem;
use std::sync::Arc;
use std::time::Duration;
use std::time::Instant;

use prost::Message;
use raftmq_proto::limits::TERM_STEP_MAX;
use raftmq_proto::names;
use raftmq_proto::raftmq::BrokerGroup;
use raftmq_proto::raftmq::DefinitionsVersion;
use raftmq_proto::raftmq::GroupRoute;
use raftmq_proto::raftmq::ListClusterRequest;
use raftmq_proto::raftmq::ListedRoute;
use raftmq_proto::raftmq::RouteMember;
use raftmq_proto::raftmq::RouteTopic;
use raftmq_proto::route;
use raftmq_proto::route::Shape;
use raftmq_proto::v2::Assignment;
use raftmq_proto::v2::MessageQueue;
use raftmq_proto::v2::Permission;
use raftmq_proto::v2::Resource;

/// Shortest time to live: below, a single late heartbeat would drop a healthy group.
pub const TTL_MIN: Duration = Duration::from_secs(1);
/// Longest time to live: a group that is gone must not attract clients for more than a minute.
pub const TTL_MAX: Duration = Duration::from_secs(60);
/// Groups kept. A group is three machines or so: more than this is not one cluster.
pub const GROUPS_MAX: usize = 1_000;
/// Members of a group: five voters, and room for learners.
pub const MEMBERS_MAX: usize = 15;
/// Topics kept that are not [`TOPICS_OWN`], over all groups: some 60 MB.
pub const TOPICS_MAX: usize = 200_000;
/// Topics that each group may have whatever others have.
pub const TOPICS_OWN: usize = 200;
/// Bytes of a route or an assignment. Official clients for some languages take 4 MiB.
const ANSWER_BYTES_MAX: usize = 3 << 20;
/// Groups that a leader is told of from which it may take over topics: it needs one that answers.
const UNLIKE_MAX: usize = 16;
/// Queues of a topic in one group: each is a line of every route answer.
pub const QUEUES_MAX: u32 = 1_024;
/// How long a silent group keeps its name at least: longer than all its nodes take to restart.
pub const NAME_KEPT: Duration = Duration::from_secs(30);
/// How long operators are told of a silent group.
const SILENCE_TOLD: Duration = Duration::from_secs(86_400);
/// For this long after the first registration the older of two groups gets the name, whichever came
/// first, and one that was refused before waits for the other: five heartbeats. A name server that restarts
/// does not know who had it.
pub const SETTLING: Duration = Duration::from_secs(10);

/// All routes this name server knows.
#[derive(Debug, Default)]
pub struct RouteTable {
    /// By name of the group, so that answers always list groups in the same order.
    groups: BTreeMap<String, Registered>,
    /// Whose each name is. Outlives the route: a group without a leader keeps its name.
    owners: HashMap<String, Owner>,
    /// By cluster name: the first id that a group proposed for a cluster that had none.
    proposed_ids: HashMap<String, u64>,
    /// End of [`SETTLING`].
    settled: Option<Instant>,
}

#[derive(Debug)]
struct Registered {
    /// Without its topics.
    route: GroupRoute,
    topics: Arc<Topics>,
    expires: Instant,
}

/// The topics of a group. They never change, so that the table need not be locked while somebody lists them.
#[derive(Debug, Default)]
struct Topics {
    all: Vec<RouteTopic>,
    /// Position in `all` by name.
    by_name: HashMap<String, usize>,
}

impl From<Vec<RouteTopic>> for Topics {
    fn from(all: Vec<RouteTopic>) -> Self {
        let positions = all.iter().enumerate();
        let by_name = positions.map(|(position, topic)| (topic.name.clone(), position)).collect();
        Self { all, by_name }
    }
}

impl Topics {
    fn get(&self, name: &str) -> Option<&RouteTopic> {
        self.by_name.get(name).map(|position| &self.all[*position])
    }

    /// Whether the topic is there and, as its messages have an order, in no other group.
    fn has_ordered(&self, name: &str) -> bool {
        self.get(name).is_some_and(|it| route::is_ordered(&it.message_types, it.compacted))
    }
}

/// A group and its topics, to be read or copied when the table is no longer locked: there may be very many topics.
#[derive(Debug)]
pub struct Listed {
    /// Without its topics.
    route: GroupRoute,
    topics: Arc<Topics>,
    expires_in_ms: u64,
    refused: String,
}

impl Listed {
    /// The name of the cluster and of each topic.
    pub fn topics(&self) -> impl Iterator<Item = (&str, &str)> {
        self.topics.all.iter().map(|topic| (self.route.cluster.as_str(), topic.name.as_str()))
    }
}

impl From<Listed> for ListedRoute {
    fn from(listed: Listed) -> Self {
        let Listed { route, topics, expires_in_ms, refused } = listed;
        let route = Some(GroupRoute { topics: topics.all.clone(), ..route });
        Self { route, expires_in_ms, refused }
    }
}

/// What a leader says of its group, made ready before the table is locked: there may be very many topics. Once it is taken,
/// what it replaced, to be freed when the table is no longer locked.
#[derive(Debug)]
pub struct Registration {
    /// Without its topics.
    route: GroupRoute,
    topics: Arc<Topics>,
    checked: Result<(), Refusal>,
}

impl From<GroupRoute> for Registration {
    fn from(mut route: GroupRoute) -> Self {
        let checked = check_topics(&route.topics);
        let topics = Arc::new(mem::take(&mut route.topics).into());
        Self { route, topics, checked }
    }
}

/// The group to which a name belongs.
#[derive(Debug)]
struct Owner {
    group_id: u64,
    cluster: String,
    /// 0: the group has not joined its cluster yet.
    cluster_id: u64,
    /// For people: its last leader.
    leader: String,
    /// Client addresses of its members.
    addresses: Vec<String>,
    heard: Instant,
    /// When it registered first.
    since: Instant,
    /// Whether it is about to be removed.
    is_draining: bool,
    /// What it had when its route expired.
    topics: Arc<Topics>,
    /// The leader of another group that was refused, and when.
    refused: Option<(String, Instant)>,
}

/// What a registration did.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accepted {
    /// The group is new, or its leader or members are not what they were.
    Changed,
    /// Only its topics are not what they were.
    NewTopics,
    /// Nothing new but the time.
    Renewed,
}

/// Why a registration was not taken. The text goes back to the broker and into its log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The sender was deposed.
    OlderTerm {
        /// The sender's term.
        term: u64,
        /// The term that is registered.
        known: u64,
        /// Who leads in that term.
        leader_id: u64,
    },
    /// Two nodes claim the same term; Raft rules that out, so something is set up wrongly.
    OtherLeader {
        /// The term both claim.
        term: u64,
        /// The node that was first.
        leader_id: u64,
    },
    /// Overtaken by a later heartbeat of the same leader.
    OlderRevision {
        /// The sender's revision.
        revision: u64,
        /// The revision that is registered.
        known: u64,
    },
    /// The name belongs to another group; the names of their brokers would be the same, too.
    NameTaken {
        /// The name of both groups.
        group: String,
        /// The last leader of the group that has the name.
        leader: String,
    },
    /// The data of the group belongs to another cluster with the same name.
    OtherCluster {
        /// The name of both clusters.
        cluster: String,
        /// The sender's cluster id.
        cluster_id: u64,
        /// The cluster id of the groups that are registered.
        known: u64,
    },
    /// The same group is registered at addresses of which the sender has none.
    Copy {
        /// Who is registered.
        leader: String,
    },
    /// The route came without topics, and those of its term and revision are not known here.
    NeedsTopics,
    /// A bound is exceeded; both numbers are in the text.
    TooMany(String),
    /// The route contradicts itself.
    Malformed(String),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::OlderTerm { term, known, leader_id } => {
                write!(f, "term {term} is older than {known}, in which node {leader_id} leads")
            }
            Refusal::OtherLeader { term, leader_id } => {
                write!(
                    f,
                    "in term {term} node {leader_id} already leads; are two clusters mixed up?"
                )
            }
            Refusal::OlderRevision { revision, known } => {
                write!(f, "revision {revision} is older than {known} of the same leader")
            }
            Refusal::NameTaken { group, leader } => {
                write!(
                    f,
                    "the name {group} belongs to another group, led by {leader}. If both are needed, \
                     create one of them anew under another name (`group`). If this one replaces the other, \
                     stop every node of the other: the name is free {} s later",
                    NAME_KEPT.as_secs()
                )
            }
            Refusal::OtherCluster { cluster, cluster_id, known } => {
                write!(
                    f,
                    "the data of this broker group belongs to another cluster: its cluster id is {cluster_id:016x}, but \
                     cluster {cluster} has the id {known:016x} at this name server. Correct `name_servers` or `cluster`, or \
                     start the group with empty data directories to join this cluster. If the other cluster no longer \
                     exists, restart the name servers"
                )
            }
            Refusal::Copy { leader } => {
                write!(
                    f,
                    "this group runs elsewhere, led by {leader}: one of the two has a copy of the data. Stop the one \
                     that is not needed; the other has the routes some seconds later"
                )
            }
            Refusal::NeedsTopics => f.write_str("the topics of this revision are not known here"),
            Refusal::TooMany(text) | Refusal::Malformed(text) => f.write_str(text),
        }
    }
}

/// Why there is no route to give.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoRoute {
    /// No live group has the topic, or would make it.
    UnknownTopic,
    /// There is no live group at all: nothing can be said about any topic.
    NoGroup,
    /// The only group that has the topic no longer reports. Another one must not create it: its messages have an order.
    Leaderless,
}

impl NoRoute {
    /// What to tell a client that asked for this topic.
    pub(crate) fn text(&self, topic: &str) -> String {
        match self {
            Self::UnknownTopic => names::no_topic(topic),
            Self::NoGroup => "no broker group has registered yet".to_owned(),
            Self::Leaderless => format!("the broker group of topic {topic} has no leader"),
        }
    }
}

impl RouteTable {
    /// Takes a leader's word until `now + ttl`, with `ttl` brought into [`TTL_MIN`]..=[`TTL_MAX`].
    /// Without topics it costs the same however many there are.
    ///
    /// # Errors
    /// A [`Refusal`] when a better registration lives, or this one is malformed or too big. What
    /// was registered before stays as it is.
    pub fn register(
        &mut self,
        route: GroupRoute,
        ttl: Duration,
        now: Instant,
    ) -> Result<Accepted, Refusal> {
        self.take(&mut route.into(), ttl, now)
    }

    /// The same for a table that others wait for: `new` is made before it is locked, and freed after that.
    ///
    /// # Errors
    /// See [`Self::register`].
    pub fn take(
        &mut self,
        new: &mut Registration,
        ttl: Duration,
        now: Instant,
    ) -> Result<Accepted, Refusal> {
        let route = &new.route;
        let expires = now + ttl.clamp(TTL_MIN, TTL_MAX);
        let mut accepted = Accepted::Changed;
        let mut has_topics = !route.without_topics;
        self.check_cluster(route, now)?;
        self.claim(route, now)?;
        if let Some(known) = self.groups.get(&route.group)
            && known.expires > now
            && known.route.group_id == route.group_id
        {
            let known = &known.route;
            compare(route, known)?;
            let same_topics = (known.term, known.revision) == (route.term, route.revision);
            has_topics |= same_topics;
            if (known.term, &known.members) == (route.term, &route.members) {
                accepted = if same_topics { Accepted::Renewed } else { Accepted::NewTopics };
            }
        }
        check_members(route)?;
        new.checked.clone()?;
        if !has_topics {
            return Err(Refusal::NeedsTopics);
        }
        if !route.without_topics {
            self.make_room(route, new.topics.all.len(), now)?;
        }
        self.note_owner(route, now);
        let known = self.groups.remove(&route.group);
        let (mut route, mut topics) = (mem::take(&mut new.route), mem::take(&mut new.topics));
        match known {
            Some(known) if route.without_topics => topics = known.topics,
            Some(known) => new.topics = known.topics,
            None => (),
        }
        route.without_topics = false;
        self.groups.insert(route.group.clone(), Registered { route, topics, expires });
        Ok(accepted)
    }

    /// Lets a group that has no leader keep its name. One of its members has reported, with the id of the group.
    pub fn keep_name(&mut self, route: &GroupRoute, now: Instant) {
        let owner = self.owners.get_mut(&route.group);
        if let Some(owner) = owner.filter(|owner| owner.group_id == route.group_id) {
            owner.heard = now;
        }
    }

    /// The id that new groups of a cluster adopt: that of its groups, or else the first one that was proposed. 0: none.
    pub fn cluster_id(&self, cluster: &str, now: Instant) -> u64 {
        let registered = self.joined(cluster, now).next().map(|(_, owner)| owner.cluster_id);
        registered.or_else(|| self.proposed_ids.get(cluster).copied()).unwrap_or(0)
    }

    /// Remembers the first id that is proposed for a cluster, so that groups that start at the same moment agree on one.
    pub fn propose_cluster_id(&mut self, cluster: &str, cluster_id: u64) {
        if self.proposed_ids.len() >= GROUPS_MAX {
            self.proposed_ids.clear();
        }
        self.proposed_ids.entry(cluster.to_owned()).or_insert(cluster_id);
    }

    /// The groups of a cluster that have a cluster id and have reported within [`SILENCE_TOLD`].
    fn joined(&self, cluster: &str, now: Instant) -> impl Iterator<Item = (&String, &Owner)> {
        self.owners.iter().filter(move |(_, owner)| {
            owner.cluster == cluster && owner.cluster_id != 0 && now < owner.heard + SILENCE_TOLD
        })
    }

    /// Rejects a group whose data belongs to another cluster than that of the known groups. A silent group with the same name
    /// does not count, because the new one may replace it.
    fn check_cluster(&mut self, route: &GroupRoute, now: Instant) -> Result<(), Refusal> {
        let lives = self.groups.get(&route.group).is_some_and(|known| known.expires > now);
        let other =
            self.joined(&route.cluster, now).find(|(name, _)| lives || **name != route.group);
        let Some(known) = other.map(|(_, owner)| owner.cluster_id) else { return Ok(()) };
        let cluster_id = route.cluster_id;
        if cluster_id == 0 || cluster_id == known {
            return Ok(());
        }
        let is_settling = self.settled.is_some_and(|settled| now < settled);
        if !(is_settling && route.was_accepted && cluster_id < known) {
            return Err(Refusal::OtherCluster {
                cluster: route.cluster.clone(),
                cluster_id,
                known,
            });
        }
        // This name server has restarted, and a younger cluster registered before the one that it served until then.
        self.owners.retain(|_, it| it.cluster != route.cluster || it.cluster_id != known);
        self.groups
            .retain(|_, it| it.route.cluster != route.cluster || it.route.cluster_id != known);
        Ok(())
    }

    /// Refuses a group whose name belongs to another one, and a copy of one that lives.
    fn claim(&mut self, route: &GroupRoute, now: Instant) -> Result<(), Refusal> {
        let settled = *self.settled.get_or_insert(now + SETTLING);
        let lives = self.groups.get(&route.group).is_some_and(|known| known.expires > now);
        let Some(owner) = self.owners.get_mut(&route.group) else {
            if !route.was_refused || now >= settled {
                return Ok(());
            }
            let leader = "a node that has not registered since this name server started".to_owned();
            return Err(Refusal::NameTaken { group: route.group.clone(), leader });
        };
        let is_there = |member: &RouteMember| owner.addresses.contains(&member.client_address);
        let is_same = owner.group_id == route.group_id;
        let is_older = route.group_id < owner.group_id;
        let shares_address = route.members.iter().any(is_there);
        let has_moved = is_same && lives && !shares_address;
        // A group that was recreated or restored at an address of the old one need not wait.
        let is_gone = !lives && (shares_address || now >= owner.heard + NAME_KEPT);
        if (is_same && !has_moved) || is_gone || (is_older && now < settled) {
            return Ok(());
        }
        owner.refused = Some((leader(route), now));
        let leader = owner.leader.clone();
        Err(match is_same {
            true => Refusal::Copy { leader },
            false => Refusal::NameTaken { group: route.group.clone(), leader },
        })
    }

    fn note_owner(&mut self, route: &GroupRoute, now: Instant) {
        if self.owners.len() >= GROUPS_MAX && !self.owners.contains_key(&route.group) {
            let silent = self.owners.iter().min_by_key(|(_, owner)| owner.heard);
            let silent = silent.map(|(name, _)| name.clone());
            silent.and_then(|name| self.owners.remove(&name));
        }
        let known = self.owners.remove(&route.group);
        let known = known.filter(|known| known.group_id == route.group_id);
        let owner = Owner {
            group_id: route.group_id,
            cluster: route.cluster.clone(),
            cluster_id: route.cluster_id,
            leader: leader(route),
            addresses: route.members.iter().map(|member| member.client_address.clone()).collect(),
            heard: now,
            since: known.as_ref().map_or(now, |known| known.since),
            is_draining: route.is_draining,
            topics: Arc::default(),
            refused: known.and_then(|known| known.refused),
        };
        self.owners.insert(route.group.clone(), owner);
    }

    /// The queues of the topic named by `resource` in all groups that have it, sorted by group,
    /// in each group the leader's first. When none has it, those it will have in the first group
    /// that creates topics when they are sent to; nothing is noted here.
    ///
    /// Those of a group that is being drained can only be read, if another group has the topic.
    ///
    /// # Errors
    /// [`NoRoute`] when no route exists.
    pub fn message_queues(
        &self,
        resource: &Resource,
        shape: Shape,
        now: Instant,
    ) -> Result<Vec<MessageQueue>, NoRoute> {
        let name = names::of(resource);
        let room = self.room(&name, now);
        let stays = |known: &Registered| !known.route.is_draining;
        let is_elsewhere = self.having(&name, now).any(stays);
        self.collect(&name, now, |group, topic| {
            let mut queues = within(room, route::message_queues(group, topic, resource, shape));
            if group.is_draining && is_elsewhere {
                queues.iter_mut().for_each(|queue| queue.permission = Permission::Read.into());
            }
            queues
        })
    }

    /// What a member of a consumer group may receive from, sorted by group and node.
    ///
    /// # Errors
    /// [`NoRoute`] when there is nothing.
    pub fn assignments(
        &self,
        resource: &Resource,
        shape: Shape,
        now: Instant,
    ) -> Result<Vec<Assignment>, NoRoute> {
        let name = names::of(resource);
        let room = self.room(&name, now);
        self.collect(&name, now, |group, topic| {
            within(room, route::assignments(group, topic, resource, shape))
        })
    }

    /// The groups that have the topic, each with how many queues it has there, for classic clients. Topics that they need
    /// for themselves are everywhere.
    ///
    /// # Errors
    /// [`NoRoute`] when no route exists.
    pub fn groups(&self, topic: &str, now: Instant) -> Result<Vec<(&GroupRoute, u32)>, NoRoute> {
        let cluster = topic.strip_suffix(names::REPLY_TOPIC_SUFFIX);
        let is_here = |name| self.live(now).any(|known| known.route.cluster == name);
        if names::is_routed_early(topic) && cluster.is_none_or(is_here) {
            let queue_count = route::to_be_created(topic).queue_count;
            let groups = Vec::from_iter(self.live(now).map(|known| (&known.route, queue_count)));
            return if groups.is_empty() { Err(NoRoute::NoGroup) } else { Ok(groups) };
        }
        self.collect(topic, now, |group, topic| vec![(group, topic.queue_count)])
    }

    /// All groups.
    pub fn all_groups(&self, now: Instant) -> Vec<&GroupRoute> {
        self.live(now).map(|known| &known.route).collect()
    }

    /// Client addresses of the leaders of all groups that have the topic, sorted by group.
    ///
    /// # Errors
    /// [`NoRoute`] when no route exists.
    pub fn leaders(&self, resource: &Resource, now: Instant) -> Result<Vec<String>, NoRoute> {
        self.collect(&names::of(resource), now, |group, _| {
            let leads = |member: &&RouteMember| member.node_id == group.leader_id;
            let leader = group.members.iter().find(leads);
            leader.map(|member| member.client_address.clone()).into_iter().collect()
        })
    }

    /// Client addresses of the members of each group that has the topic, the leader's first.
    ///
    /// # Errors
    /// [`NoRoute`] when no route exists.
    pub fn members(&self, resource: &Resource, now: Instant) -> Result<Vec<Vec<String>>, NoRoute> {
        self.collect(&names::of(resource), now, |group, _| vec![addresses(group)])
    }

    /// Client addresses of the nodes of each group, the leader's first.
    pub fn all_members(&self, now: Instant) -> Vec<Vec<String>> {
        self.live(now).map(|known| addresses(&known.route)).collect()
    }

    /// Groups of a cluster, for each other. When the only group that has an ordered topic may have failed, it is listed without
    /// a leader: the topic must not be created elsewhere.
    pub fn cluster(&self, asked: &ListClusterRequest, now: Instant) -> Vec<BrokerGroup> {
        let wanted = |known: &&Registered| {
            known.route.cluster == asked.cluster
                && (asked.ordered_topic.is_empty()
                    || known.topics.has_ordered(&asked.ordered_topic))
                && asked.unlike.is_none_or(|own| has_news(known.route.definitions, own))
        };
        let count = if asked.unlike.is_some() { UNLIKE_MAX } else { GROUPS_MAX };
        let groups = self.live(now).filter(wanted).take(count).map(|known| BrokerGroup {
            name: known.route.group.clone(),
            group_id: known.route.group_id,
            leader_peer_address: known.route.leader_peer_address.clone(),
            definitions: known.route.definitions,
            is_draining: known.route.is_draining,
            cluster_id: known.route.cluster_id,
        });
        let mut groups = Vec::from_iter(groups);
        if groups.is_empty() {
            let silent = self.leaderless(&asked.ordered_topic, now);
            let silent = silent.filter(|(_, owner)| owner.cluster == asked.cluster);
            groups.extend(silent.map(|(name, owner)| BrokerGroup {
                name: name.clone(),
                group_id: owner.group_id,
                cluster_id: owner.cluster_id,
                ..BrokerGroup::default()
            }));
        }
        groups
    }

    /// Everything that lives at `now`, sorted by group.
    pub fn list(&self, now: Instant) -> Vec<Listed> {
        let refused = |group: &str| {
            let (leader, at) = self.owners.get(group)?.refused.as_ref()?;
            (now < *at + SETTLING).then(|| leader.clone())
        };
        self.live(now)
            .map(|known| Listed {
                route: known.route.clone(),
                topics: known.topics.clone(),
                expires_in_ms: known.expires.duration_since(now).as_millis() as u64,
                refused: refused(&known.route.group).unwrap_or_default(),
            })
            .collect()
    }

    /// Names of the groups that may have failed, sorted.
    pub fn silent_groups(&self, now: Instant) -> Vec<String> {
        let mut names: Vec<_> = self.silent(now).map(|(name, _)| name.clone()).collect();
        names.sort();
        names
    }

    /// Groups that may have failed: they no longer report, and were not being drained.
    fn silent(&self, now: Instant) -> impl Iterator<Item = (&String, &Owner)> {
        self.owners.iter().filter(move |(name, owner)| {
            let is_live = self.groups.get(*name).is_some_and(|known| known.expires > now);
            !is_live && !owner.is_draining && now < owner.heard + SILENCE_TOLD
        })
    }

    /// Forgets the routes of groups that are no longer alive, and returns their names.
    pub fn expire(&mut self, now: Instant) -> Vec<String> {
        let expired = self.groups.extract_if(.., |_, known| known.expires <= now);
        let mut names = Vec::new();
        for (name, Registered { topics, .. }) in expired {
            let kept = self.owners.values().map(|owner| owner.topics.all.len()).sum::<usize>();
            if let Some(owner) = self.owners.get_mut(&name)
                && kept + topics.all.len() <= TOPICS_MAX
            {
                owner.topics = topics;
            }
            names.push(name);
        }
        names
    }

    /// Groups that may have failed and have this topic, whose messages have an order.
    fn leaderless(&self, topic: &str, now: Instant) -> impl Iterator<Item = (&String, &Owner)> {
        self.silent(now).filter(move |(name, owner)| {
            let topics = self.groups.get(*name).map_or(&owner.topics, |known| &known.topics);
            topics.has_ordered(topic)
        })
    }

    /// Groups and topics in memory, expired ones included until [`RouteTable::expire`].
    pub fn size(&self) -> (usize, usize) {
        (self.groups.len(), self.groups.values().map(|known| known.topics.all.len()).sum())
    }

    fn live(&self, now: Instant) -> impl Iterator<Item = &Registered> {
        self.groups.values().filter(move |known| known.expires > now)
    }

    /// The groups that have the topic.
    fn having(&self, topic: &str, now: Instant) -> impl Iterator<Item = &Registered> {
        self.live(now).filter(move |known| known.topics.get(topic).is_some())
    }

    /// Bytes that each group which has the topic may take of an answer.
    fn room(&self, topic: &str, now: Instant) -> usize {
        ANSWER_BYTES_MAX / self.having(topic, now).count().max(1)
    }

    fn collect<'a, T>(
        &'a self,
        topic: &str,
        now: Instant,
        lines: impl Fn(&'a GroupRoute, &RouteTopic) -> Vec<T>,
    ) -> Result<Vec<T>, NoRoute> {
        let mut any_group = false;
        let mut maker = None;
        let mut found = Vec::new();
        for known in self.live(now) {
            any_group = true;
            let is_better = |it: &GroupRoute| it.is_draining && !known.route.is_draining;
            if known.route.auto_create_topics && maker.is_none_or(is_better) {
                maker = Some(&known.route);
            }
            if let Some(topic) = known.topics.get(topic) {
                found.extend(lines(&known.route, topic));
            }
        }
        if found.is_empty() && self.leaderless(topic, now).next().is_some() {
            return Err(NoRoute::Leaderless);
        }
        if let (true, Some(maker)) = (found.is_empty(), maker)
            && names::new_topic(topic).is_ok()
        {
            return Ok(lines(maker, &route::to_be_created(topic)));
        }
        match (found.is_empty(), any_group) {
            (false, _) => Ok(found),
            (true, true) => Err(NoRoute::UnknownTopic),
            (true, false) => Err(NoRoute::NoGroup),
        }
    }

    /// Forgets groups that came after this one if there are too many, or too many topics.
    fn make_room(
        &mut self,
        route: &GroupRoute,
        topic_count: usize,
        now: Instant,
    ) -> Result<(), Refusal> {
        let beyond_own = |count: usize| count.saturating_sub(TOPICS_OWN);
        loop {
            let others = self.groups.iter().filter(|(name, _)| **name != route.group);
            let topics = others.clone().map(|(_, known)| beyond_own(known.topics.all.len()));
            let (groups, topics) = (others.clone().count(), topics.sum::<usize>());
            let is_full = groups >= GROUPS_MAX;
            if !is_full && topics + beyond_own(topic_count) <= TOPICS_MAX {
                return Ok(());
            }
            let since = |name: &str| self.owners.get(name).map_or(now, |owner| owner.since);
            let last = others
                .filter(|(_, known)| is_full || known.topics.all.len() > TOPICS_OWN)
                .map(|(name, _)| (since(name), name.clone()))
                .max();
            match last {
                Some((last, name)) if last > since(&route.group) => self.groups.remove(&name),
                _ if is_full => {
                    let text = format!("{GROUPS_MAX} groups are registered already");
                    return Err(Refusal::TooMany(text));
                }
                _ => {
                    return Err(Refusal::TooMany(format!(
                        "{topic_count} topics are too many beside {topics} of groups that came first"
                    )));
                }
            };
        }
    }
}

/// Whether a group may have topics, consumer groups or users that another one with the version `own` lacks.
fn has_news(other: Option<DefinitionsVersion>, own: DefinitionsVersion) -> bool {
    other.is_some_and(|other| other.hash != own.hash && other.newest_ms >= own.newest_ms)
}

/// As many lines of an answer as have room in it, and at least one.
fn within<T: Message>(room: usize, lines: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut bytes = 0;
    let fits = lines.into_iter().take_while(|line| {
        let is_first = bytes == 0;
        // With the number and the length of its field.
        bytes += line.encoded_len() + 8;
        is_first || bytes <= room
    });
    fits.collect()
}

/// Client addresses of all nodes, the leader's first.
fn addresses(route: &GroupRoute) -> Vec<String> {
    let mut members: Vec<&RouteMember> = route.members.iter().collect();
    members.sort_by_key(|member| (member.node_id != route.leader_id, member.node_id));
    members.into_iter().map(|member| member.client_address.clone()).collect()
}

/// How people find the leader of a group.
fn leader(route: &GroupRoute) -> String {
    let member = route.members.iter().find(|member| member.node_id == route.leader_id);
    let address = member.map_or("an unknown address", |member| &member.client_address);
    format!("node {} at {address}, cluster {}", route.leader_id, route.cluster)
}

/// Which of two registrations of a group is to be believed.
fn compare(new: &GroupRoute, known: &GroupRoute) -> Result<(), Refusal> {
    if new.term < known.term {
        return Err(Refusal::OlderTerm {
            term: new.term,
            known: known.term,
            leader_id: known.leader_id,
        });
    }
    if new.term > known.term.saturating_add(TERM_STEP_MAX) {
        let text = format!("term {} is not believed after term {}", new.term, known.term);
        return Err(Refusal::Malformed(text));
    }
    if new.term > known.term {
        return Ok(());
    }
    if new.leader_id != known.leader_id {
        return Err(Refusal::OtherLeader { term: known.term, leader_id: known.leader_id });
    }
    if new.revision < known.revision {
        return Err(Refusal::OlderRevision { revision: new.revision, known: known.revision });
    }
    Ok(())
}

fn check_members(route: &GroupRoute) -> Result<(), Refusal> {
    if route.group.is_empty() || route.cluster.is_empty() {
        return Err(Refusal::Malformed("the group or the cluster has no name".to_owned()));
    }
    if route.members.len() > MEMBERS_MAX {
        return Err(Refusal::TooMany(format!(
            "{} members are more than {MEMBERS_MAX}",
            route.members.len()
        )));
    }
    if !route.members.iter().any(|member| member.node_id == route.leader_id) {
        return Err(Refusal::Malformed(format!(
            "the leader, node {}, is not among the members",
            route.leader_id
        )));
    }
    // Clients cannot do anything with an address they cannot parse.
    match route.members.iter().find(|member| route::endpoints(&member.client_address).is_none()) {
        Some(member) => Err(Refusal::Malformed(format!(
            "the client address {:?} of node {} is not host:port",
            member.client_address, member.node_id
        ))),
        None => Ok(()),
    }
}

fn check_topics(topics: &[RouteTopic]) -> Result<(), Refusal> {
    for topic in topics {
        names::topic(&topic.name).map_err(|error| Refusal::Malformed(error.to_string()))?;
        if topic.queue_count > QUEUES_MAX {
            return Err(Refusal::TooMany(format!(
                "{} queues of topic {} are more than {QUEUES_MAX}",
                topic.queue_count, topic.name
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "route_table_test.rs"]
mod tests;

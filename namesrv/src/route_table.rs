//! The route table: the latest registration from the leader of each broker group.
//!
//! [`RouteTable`] is a plain data structure without locks, I/O or a clock; callers pass `now`.
//!
//! # Invariants
//!
//! - A group name belongs to the group id that registered it first, until no node reports with that
//!   id.
//! - The registration with the highest (term, revision) wins, and each term has only one leader.
//! - A copy of a group's data that runs at other addresses gets no routes while the original group
//!   reports.
//! - A route that was not renewed within its TTL is never returned.
//! - The numbers of groups, members and topics are bounded. At the limit, the group that registered
//!   last is evicted or rejected.
//! - All groups with the same cluster name have the same cluster id, or none yet.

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

/// The minimum route TTL. With less, a single late heartbeat would expire a healthy group.
pub const TTL_MIN: Duration = Duration::from_secs(1);
/// The maximum route TTL, which bounds the time for which clients are routed to a dead group.
pub const TTL_MAX: Duration = Duration::from_secs(60);
/// The maximum number of broker groups. At about three machines each, this exceeds any realistic
/// cluster.
pub const GROUPS_MAX: usize = 1_000;
/// The maximum number of members per group: five voters plus learners.
pub const MEMBERS_MAX: usize = 15;
/// The maximum number of topics across all groups, not counting the first [`TOPICS_OWN`] of each
/// group. They take about 60 MB.
pub const TOPICS_MAX: usize = 200_000;
/// The number of topics that every group may register, regardless of other groups.
pub const TOPICS_OWN: usize = 200;
/// The maximum encoded size of a route or assignment. Some official clients accept only 4 MiB.
const ANSWER_BYTES_MAX: usize = 3 << 20;
/// The maximum number of groups returned to a leader as sources for metadata sync. The leader needs
/// only one that responds.
const UNLIKE_MAX: usize = 16;
/// The maximum number of queues per topic in one group. Each queue is an entry in every route
/// response.
pub const QUEUES_MAX: u32 = 1_024;
/// The minimum time for which a group that stopped reporting keeps its name. It exceeds the time
/// that all its nodes need to restart.
pub const NAME_KEPT: Duration = Duration::from_secs(30);
/// The time for which a group that stopped reporting is remembered and listed as unreachable.
const SILENCE_TOLD: Duration = Duration::from_secs(86_400);
/// The grace period (five heartbeats) after the first registration that the table receives.
///
/// A restarted name server does not know which group owned a name. During this period the older of
/// two groups gets the name regardless of arrival order, and a previously rejected group must wait
/// for the other group to register.
pub const SETTLING: Duration = Duration::from_secs(10);

/// The routes of all broker groups that have registered with this name server.
#[derive(Debug, Default)]
pub struct RouteTable {
    /// Routes by group name. The map is ordered so that responses list groups deterministically.
    groups: BTreeMap<String, Registered>,
    /// The owner of each group name. It outlives the route, so a leaderless group keeps its name.
    owners: HashMap<String, Owner>,
    /// The first proposed cluster id, by cluster name. Used only while the cluster has no id.
    proposed_ids: HashMap<String, u64>,
    /// The end of [`SETTLING`], set by the first registration.
    settled: Option<Instant>,
}

#[derive(Debug)]
struct Registered {
    /// The route, with its topics moved to `topics`.
    route: GroupRoute,
    topics: Arc<Topics>,
    expires: Instant,
}

/// The topics of a group. They are immutable, so they can be listed without holding the table lock.
#[derive(Debug, Default)]
struct Topics {
    all: Vec<RouteTopic>,
    /// The index into `all`, by topic name.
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

    /// Returns whether the topic exists and is ordered (FIFO or compacted). An ordered topic exists
    /// in only one group.
    fn has_ordered(&self, name: &str) -> bool {
        self.get(name).is_some_and(|it| route::is_ordered(&it.message_types, it.compacted))
    }
}

/// A snapshot of a group's route. Its topics can be very many, so they are shared and can be read
/// or copied after the table lock is released.
#[derive(Debug)]
pub struct Listed {
    /// The route, with its topics moved to `topics`.
    route: GroupRoute,
    topics: Arc<Topics>,
    expires_in_ms: u64,
    refused: String,
}

impl Listed {
    /// Returns the cluster name and the topic name of each topic.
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

/// A leader's route, validated and indexed before the table is locked, because it can contain very
/// many topics.
///
/// After a successful [`RouteTable::take`] it holds the replaced topics, so that they are freed
/// outside the lock.
#[derive(Debug)]
pub struct Registration {
    /// The route, with its topics moved to `topics`.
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

/// The group that owns a group name.
#[derive(Debug)]
struct Owner {
    group_id: u64,
    cluster: String,
    /// The cluster id, or 0 if the group has not joined its cluster yet.
    cluster_id: u64,
    /// A human-readable description of the group's last leader.
    leader: String,
    /// The client addresses of the group's members.
    addresses: Vec<String>,
    heard: Instant,
    /// The time of the group's first registration.
    since: Instant,
    /// Whether the group is being drained for removal.
    is_draining: bool,
    /// The topics that the group had when its route expired.
    topics: Arc<Topics>,
    /// The leader of the last conflicting group that was rejected, and the time of the rejection.
    refused: Option<(String, Instant)>,
}

/// The effect of an accepted registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accepted {
    /// The group is new, or its leader or members changed.
    Changed,
    /// Only the topics changed.
    NewTopics,
    /// Only the expiry time changed.
    Renewed,
}

/// The reason why a registration was rejected. The message is returned to the broker, which logs
/// it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The sender is a deposed leader.
    OlderTerm {
        /// The sender's term.
        term: u64,
        /// The registered term.
        known: u64,
        /// The leader of the registered term.
        leader_id: u64,
    },
    /// Two nodes claim to lead the same term. Raft rules this out, so it indicates a
    /// misconfiguration.
    OtherLeader {
        /// The term that both nodes claim.
        term: u64,
        /// The node that registered first.
        leader_id: u64,
    },
    /// A later heartbeat from the same leader has already been registered.
    OlderRevision {
        /// The sender's revision.
        revision: u64,
        /// The registered revision.
        known: u64,
    },
    /// The name belongs to another group. The broker names of the two groups would collide too.
    NameTaken {
        /// The name of both groups.
        group: String,
        /// The last leader of the group that owns the name.
        leader: String,
    },
    /// The group's data belongs to another cluster with the same name.
    OtherCluster {
        /// The name of both clusters.
        cluster: String,
        /// The sender's cluster id.
        cluster_id: u64,
        /// The cluster id of the registered groups.
        known: u64,
    },
    /// A group with the same id is registered and shares no address with the sender, so one of the
    /// two runs on copied data.
    Copy {
        /// The leader of the registered group.
        leader: String,
    },
    /// The route omits its topics, and the table has none for this term and revision.
    NeedsTopics,
    /// A limit is exceeded. The message contains the value and the limit.
    TooMany(String),
    /// The route is invalid or inconsistent.
    Malformed(String),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refusal::OlderTerm { term, known, leader_id } => {
                write!(f, "term {term} is older than term {known}, led by node {leader_id}")
            }
            Refusal::OtherLeader { term, leader_id } => {
                write!(
                    f,
                    "node {leader_id} is already the leader of term {term}; check whether two \
                     clusters are mixed up"
                )
            }
            Refusal::OlderRevision { revision, known } => {
                write!(f, "revision {revision} is older than registered revision {known}")
            }
            Refusal::NameTaken { group, leader } => {
                write!(
                    f,
                    "the name {group} belongs to another group, led by {leader}; to keep both, \
                     recreate one of them under a different name (`group`); to replace the other \
                     group, stop all its nodes and wait {} s for the name to be released",
                    NAME_KEPT.as_secs()
                )
            }
            Refusal::OtherCluster { cluster, cluster_id, known } => {
                write!(
                    f,
                    "the data of this broker group belongs to another cluster: its cluster id is \
                     {cluster_id:016x}, but cluster {cluster} has id {known:016x} on this name \
                     server; correct `name_servers` or `cluster`, or start the group with empty \
                     data directories to join this cluster; if the other cluster no longer \
                     exists, restart the name servers"
                )
            }
            Refusal::Copy { leader } => {
                write!(
                    f,
                    "this group is already running elsewhere, led by {leader}, so one of the two \
                     uses a copy of the data; stop the unwanted group, and the other gets the \
                     routes within seconds"
                )
            }
            Refusal::NeedsTopics => f.write_str("the topics of this revision are not registered"),
            Refusal::TooMany(text) | Refusal::Malformed(text) => f.write_str(text),
        }
    }
}

/// The reason why a topic has no route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoRoute {
    /// No live group has the topic or would auto-create it.
    UnknownTopic,
    /// No group is live, so it is unknown whether the topic exists.
    NoGroup,
    /// The topic is ordered and its only group has stopped reporting. Creating it in another group
    /// would break message ordering.
    Leaderless,
}

impl NoRoute {
    /// Returns the error message for a client that queried `topic`.
    pub(crate) fn text(&self, topic: &str) -> String {
        match self {
            Self::UnknownTopic => names::no_topic(topic),
            Self::NoGroup => "no broker group has registered yet".to_owned(),
            Self::Leaderless => format!("the broker group of topic {topic} has no leader"),
        }
    }
}

impl RouteTable {
    /// Registers a leader's route until `now + ttl`, with `ttl` clamped to
    /// [`TTL_MIN`]..=[`TTL_MAX`].
    ///
    /// The cost of a heartbeat without topics does not depend on the number of topics.
    ///
    /// # Errors
    /// Returns a [`Refusal`] if the route is stale, conflicts with another group, is malformed,
    /// exceeds a limit, or omits topics that the table does not have. The existing registration is
    /// left unchanged.
    pub fn register(
        &mut self,
        route: GroupRoute,
        ttl: Duration,
        now: Instant,
    ) -> Result<Accepted, Refusal> {
        self.take(&mut route.into(), ttl, now)
    }

    /// Registers a route like [`Self::register`], but keeps the expensive work outside the table
    /// lock. The caller builds `new` before locking and drops it after unlocking.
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

    /// Extends a leaderless group's ownership of its name, if the reporting member has the owner's
    /// group id.
    pub fn keep_name(&mut self, route: &GroupRoute, now: Instant) {
        let owner = self.owners.get_mut(&route.group);
        if let Some(owner) = owner.filter(|owner| owner.group_id == route.group_id) {
            owner.heard = now;
        }
    }

    /// Returns the id that new groups of `cluster` adopt: the id of its registered groups, or else
    /// the first proposed id, or else 0.
    pub fn cluster_id(&self, cluster: &str, now: Instant) -> u64 {
        let registered = self.joined(cluster, now).next().map(|(_, owner)| owner.cluster_id);
        registered.or_else(|| self.proposed_ids.get(cluster).copied()).unwrap_or(0)
    }

    /// Records the first id proposed for a cluster, so that groups that start concurrently agree on
    /// the same id.
    pub fn propose_cluster_id(&mut self, cluster: &str, cluster_id: u64) {
        if self.proposed_ids.len() >= GROUPS_MAX {
            self.proposed_ids.clear();
        }
        self.proposed_ids.entry(cluster.to_owned()).or_insert(cluster_id);
    }

    /// Returns the groups of `cluster` that have a cluster id and reported within [`SILENCE_TOLD`].
    fn joined(&self, cluster: &str, now: Instant) -> impl Iterator<Item = (&String, &Owner)> {
        self.owners.iter().filter(move |(_, owner)| {
            owner.cluster == cluster && owner.cluster_id != 0 && now < owner.heard + SILENCE_TOLD
        })
    }

    /// Rejects a group whose cluster id differs from the id of the known groups. An expired group
    /// with the same name is ignored, because the new group may be replacing it.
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
        // This name server restarted, and a younger cluster registered before the cluster that it
        // served previously. Evict the younger cluster.
        self.owners.retain(|_, it| it.cluster != route.cluster || it.cluster_id != known);
        self.groups
            .retain(|_, it| it.route.cluster != route.cluster || it.route.cluster_id != known);
        Ok(())
    }

    /// Rejects a group whose name is owned by another group, or that is a copy of a live group.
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

    /// Returns the topic's queues in all groups that have it, sorted by group with the leader's
    /// queues first.
    ///
    /// If no group has the topic, returns the queues that it will have in the first group that
    /// auto-creates topics, without modifying the table. The queues of a draining group are
    /// read-only if a group that is not draining also has the topic.
    ///
    /// # Errors
    /// Returns [`NoRoute`] if the topic has no route.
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

    /// Returns the assignments that a consumer may receive from, sorted by group and node.
    ///
    /// # Errors
    /// Returns [`NoRoute`] if the topic has no route.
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

    /// Returns the groups that have `topic`, each with its queue count, for remoting clients.
    /// Topics that these clients use internally, such as retry topics, are reported in every group.
    ///
    /// # Errors
    /// Returns [`NoRoute`] if the topic has no route.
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

    /// Returns all live groups.
    pub fn all_groups(&self, now: Instant) -> Vec<&GroupRoute> {
        self.live(now).map(|known| &known.route).collect()
    }

    /// Returns the client addresses of the leaders of all groups that have the topic, sorted by
    /// group.
    ///
    /// # Errors
    /// Returns [`NoRoute`] if the topic has no route.
    pub fn leaders(&self, resource: &Resource, now: Instant) -> Result<Vec<String>, NoRoute> {
        self.collect(&names::of(resource), now, |group, _| {
            let leads = |member: &&RouteMember| member.node_id == group.leader_id;
            let leader = group.members.iter().find(leads);
            leader.map(|member| member.client_address.clone()).into_iter().collect()
        })
    }

    /// Returns the members' client addresses for each group that has the topic, leader first.
    ///
    /// # Errors
    /// Returns [`NoRoute`] if the topic has no route.
    pub fn members(&self, resource: &Resource, now: Instant) -> Result<Vec<Vec<String>>, NoRoute> {
        self.collect(&names::of(resource), now, |group, _| vec![addresses(group)])
    }

    /// Returns the members' client addresses for each live group, leader first.
    pub fn all_members(&self, now: Instant) -> Vec<Vec<String>> {
        self.live(now).map(|known| addresses(&known.route)).collect()
    }

    /// Returns the groups of a cluster that match the request, so that groups can discover each
    /// other.
    ///
    /// If the only group with the requested ordered topic is unreachable, it is listed without a
    /// leader, so that the topic is not created elsewhere.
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

    /// Returns a snapshot of every route that is live at `now`, sorted by group.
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

    /// Returns the sorted names of the groups that stopped reporting and may have failed.
    pub fn silent_groups(&self, now: Instant) -> Vec<String> {
        let mut names: Vec<_> = self.silent(now).map(|(name, _)| name.clone()).collect();
        names.sort();
        names
    }

    /// Returns the groups that may have failed: they stopped reporting and were not draining.
    fn silent(&self, now: Instant) -> impl Iterator<Item = (&String, &Owner)> {
        self.owners.iter().filter(move |(name, owner)| {
            let is_live = self.groups.get(*name).is_some_and(|known| known.expires > now);
            !is_live && !owner.is_draining && now < owner.heard + SILENCE_TOLD
        })
    }

    /// Removes expired routes and returns the names of their groups.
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

    /// Returns the unreachable groups that have `topic` as an ordered topic.
    fn leaderless(&self, topic: &str, now: Instant) -> impl Iterator<Item = (&String, &Owner)> {
        self.silent(now).filter(move |(name, owner)| {
            let topics = self.groups.get(*name).map_or(&owner.topics, |known| &known.topics);
            topics.has_ordered(topic)
        })
    }

    /// Returns the numbers of groups and topics in memory. Expired routes are counted until
    /// [`RouteTable::expire`] removes them.
    pub fn size(&self) -> (usize, usize) {
        (self.groups.len(), self.groups.values().map(|known| known.topics.all.len()).sum())
    }

    fn live(&self, now: Instant) -> impl Iterator<Item = &Registered> {
        self.groups.values().filter(move |known| known.expires > now)
    }

    /// Returns the live groups that have `topic`.
    fn having(&self, topic: &str, now: Instant) -> impl Iterator<Item = &Registered> {
        self.live(now).filter(move |known| known.topics.get(topic).is_some())
    }

    /// Returns the number of response bytes available to each group that has `topic`.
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

    /// Evicts groups that first registered after `route` did, until the group and topic limits
    /// allow the registration. Rejects the registration if that is not enough.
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
                    let text = format!("group limit reached ({GROUPS_MAX} groups)");
                    return Err(Refusal::TooMany(text));
                }
                _ => {
                    return Err(Refusal::TooMany(format!(
                        "topic limit exceeded: cannot add {topic_count} topics to the {topics} of \
                         groups that registered earlier"
                    )));
                }
            };
        }
    }
}

/// Returns whether a group at version `other` may have metadata that a group at version `own`
/// lacks.
fn has_news(other: Option<DefinitionsVersion>, own: DefinitionsVersion) -> bool {
    other.is_some_and(|other| other.hash != own.hash && other.newest_ms >= own.newest_ms)
}

/// Returns as many leading items as fit in `room` bytes, and always at least one.
fn within<T: Message>(room: usize, lines: impl IntoIterator<Item = T>) -> Vec<T> {
    let mut bytes = 0;
    let fits = lines.into_iter().take_while(|line| {
        let is_first = bytes == 0;
        // Allow 8 bytes for the protobuf tag and length prefix.
        bytes += line.encoded_len() + 8;
        is_first || bytes <= room
    });
    fits.collect()
}

/// Returns the client addresses of all members, leader first.
fn addresses(route: &GroupRoute) -> Vec<String> {
    let mut members: Vec<&RouteMember> = route.members.iter().collect();
    members.sort_by_key(|member| (member.node_id != route.leader_id, member.node_id));
    members.into_iter().map(|member| member.client_address.clone()).collect()
}

/// Describes the group's leader for error messages and listings.
fn leader(route: &GroupRoute) -> String {
    let member = route.members.iter().find(|member| member.node_id == route.leader_id);
    let address = member.map_or("an unknown address", |member| &member.client_address);
    format!("node {} at {address}, cluster {}", route.leader_id, route.cluster)
}

/// Checks that the registration `new` may replace `known`, by term, leader and revision.
fn compare(new: &GroupRoute, known: &GroupRoute) -> Result<(), Refusal> {
    if new.term < known.term {
        return Err(Refusal::OlderTerm {
            term: new.term,
            known: known.term,
            leader_id: known.leader_id,
        });
    }
    if new.term > known.term.saturating_add(TERM_STEP_MAX) {
        let text = format!("term {} is implausibly far ahead of term {}", new.term, known.term);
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
        return Err(Refusal::Malformed("the group or cluster name is empty".to_owned()));
    }
    if route.members.len() > MEMBERS_MAX {
        return Err(Refusal::TooMany(format!(
            "the group has {} members; the limit is {MEMBERS_MAX}",
            route.members.len()
        )));
    }
    if !route.members.iter().any(|member| member.node_id == route.leader_id) {
        return Err(Refusal::Malformed(format!(
            "the leader, node {}, is not among the members",
            route.leader_id
        )));
    }
    // An address that clients cannot parse is useless to them.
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
                "{} queues in topic {} exceed the limit of {QUEUES_MAX}",
                topic.queue_count, topic.name
            )));
        }
    }
    Ok(())
}

#[cfg(test)]
#[path = "route_table_test.rs"]
mod tests;

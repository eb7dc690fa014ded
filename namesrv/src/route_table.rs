//! The route table: the latest registration from the leader of each broker group.
//!
//! [`RouteTable`] is a plain data structure without locks, I/O or a clock; callers lock it and pass
//! `now`. Group ids grow with the creation time, so the smaller id is the older
//! one.
//!
//! # Invariants
//!
//! - A group name belongs to the group that registered it first, identified by its group id, for as
//!   long as any of its nodes keeps reporting.
//! - A promoted standby takes the names of its predecessor and of the predecessor's cluster at once.
//! - The registration with the highest Raft term wins, and within a term the one with the highest
//!   revision (the version of the group's topics). Each term has only one leader.
//! - A copy of a group's data that runs at other addresses gets no routes while the original group
//!   reports.
//! - The addresses of a route that was not renewed within its TTL are never returned.
//! - A rejected registration evicts no group.
//! - The numbers of groups, members and topics are bounded. At the limit, the group that registered
//!   last is evicted or rejected.
//! - All groups with the same cluster name have the same cluster id.
//! - The newest registered catalog decides which groups are members, and which topic a name means.
//! - Each group name has at most one stored route, live or expired. The topic index lists exactly
//!   the topics of these routes, so a query for an existing topic reads only that topic's groups.
//! - The route of an ordered topic has one group per cluster, even while the topic moves.

mod clusters;
mod grpc;
mod nodes;
mod topics;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::mem;
use std::sync::Arc;
use std::time::{Duration, Instant};

use raftmq_proto::limits::TERM_STEP_MAX;
use raftmq_proto::listener::MissingListener;
use raftmq_proto::raftmq::{
    BrokerGroup, GroupRoute, ListClusterRequest, ListedRoute, RouteTopic, Succession,
};
use raftmq_proto::remoting::route::Placement;
use raftmq_proto::v2::Resource;
use raftmq_proto::{names, route};

use self::topics::{TopicIndex, Topics};

/// The minimum route TTL. With less, a single late heartbeat would expire a healthy group.
pub const TTL_MIN: Duration = Duration::from_secs(1);
/// The maximum route TTL, which bounds the time for which clients are routed to a dead group.
pub const TTL_MAX: Duration = Duration::from_secs(60);
/// The maximum number of broker groups. At about three machines each, this exceeds any realistic
/// cluster.
pub const GROUPS_MAX: usize = 1_000;
/// The maximum number of members per group: five voters plus learners.
pub const MEMBERS_MAX: usize = 15;
/// The maximum number of topics across all groups, not counting the first [`TOPICS_GUARANTEED`] of
/// each group. A topic counts once for each group that lists it. The limit allows 100,000 topics with
/// four placements each, plus 1,000 retry and 1,000 dead-letter topics in each of 100 groups.
pub const TOPICS_MAX: usize = 600_000;
/// The number of topics that every group may register, regardless of other groups.
pub const TOPICS_GUARANTEED: usize = 200;
/// The maximum number of queues per topic in one group. Each queue is an entry in every route
/// response.
pub const QUEUES_MAX: u32 = 1_024;
/// The time for which a group that stopped reporting keeps its name, unless a new group replaces it
/// at one of its addresses. It exceeds the time that all its nodes need to restart.
pub const NAME_TTL: Duration = Duration::from_secs(30);
/// The time for which a group that stopped reporting is remembered and listed as unreachable.
const UNREACHABLE_GROUP_TTL: Duration = Duration::from_secs(86_400);
/// The grace period (five heartbeats) after the first registration that the table receives.
///
/// A restarted name server does not know which group owned a name. During this period the older of
/// two groups gets the name regardless of arrival order, and a group whose last registration was
/// rejected for a name conflict cannot claim a name that has no owner yet.
pub const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The routes of all broker groups that have registered with this name server.
#[derive(Debug, Default)]
pub struct RouteTable {
    /// Routes by group name. The map is ordered so that responses list groups deterministically.
    groups: BTreeMap<String, RouteEntry>,
    /// The owner of each group name. It outlives the route, so a leaderless group keeps its name.
    owners: HashMap<String, Owner>,
    /// The end of [`STARTUP_GRACE_PERIOD`], set by the first registration.
    grace_period_end: Option<Instant>,
    nodes: nodes::Nodes,
    index: TopicIndex,
}

#[derive(Debug)]
struct RouteEntry {
    /// The route, with its topics moved to `topics`.
    route: GroupRoute,
    topics: Arc<Topics>,
    expires: Instant,
}

/// A topic in the stored route of one group.
#[derive(Clone, Copy)]
struct GroupTopic<'a> {
    route: &'a GroupRoute,
    topic: &'a RouteTopic,
    is_live: bool,
}

impl<'a> GroupTopic<'a> {
    fn placement(self) -> Placement<'a> {
        Placement { is_unreachable: !self.is_live, ..Placement::new(self.route, self.topic) }
    }

    fn can_be_spread(self) -> bool {
        route::can_be_spread(&self.topic.message_types, self.topic.compacted)
    }

    /// Returns whether the topic is FIFO or compacted.
    fn is_ordered(self) -> bool {
        route::is_ordered(&self.topic.message_types, self.topic.compacted)
    }
}

/// A snapshot of a group's route. Its topics can be very many, so they are shared and can be read
/// or copied after the table lock is released.
#[derive(Debug)]
pub struct RouteSnapshot {
    /// The route, with its topics moved to `topics`.
    route: GroupRoute,
    topics: Arc<Topics>,
    expires_in_ms: u64,
    /// The leader of a group that was recently rejected for claiming this group's name, or empty.
    name_conflict: String,
}

impl RouteSnapshot {
    /// Returns the cluster name and the topic name of each topic.
    pub fn topics(&self) -> impl Iterator<Item = (&str, &str)> {
        self.topics.existing().map(|topic| (self.route.cluster.as_str(), topic.name.as_str()))
    }
}

impl From<RouteSnapshot> for ListedRoute {
    fn from(snapshot: RouteSnapshot) -> Self {
        let RouteSnapshot { route, topics, expires_in_ms, name_conflict } = snapshot;
        let route = Some(GroupRoute { topics: topics.existing().cloned().collect(), ..route });
        Self { route, expires_in_ms, name_conflict }
    }
}

/// A leader's route, validated and sorted before the table is locked, because it can contain very
/// many topics.
///
/// After a successful [`RouteTable::register_prepared`] it still holds its topics, so that they
/// are freed outside the lock.
#[derive(Debug)]
pub struct Registration {
    /// The route, with its topics moved to `topics`.
    route: GroupRoute,
    topics: BTreeMap<String, RouteTopic>,
    validation: Result<(), RegisterError>,
}

impl From<GroupRoute> for Registration {
    fn from(mut route: GroupRoute) -> Self {
        let validation = check_topics(&route.topics);
        let topics = mem::take(&mut route.topics).into_iter();
        let topics = topics.map(|topic| (topic.name.clone(), topic)).collect();
        Self { route, topics, validation }
    }
}

/// The group that owns a group name.
#[derive(Debug)]
struct Owner {
    group_id: u64,
    cluster: String,
    cluster_id: u64,
    original_cluster_id: u64,
    /// A human-readable description of the group's last leader.
    leader: String,
    /// The client addresses of the group's members, including those in standby sites.
    addresses: Vec<String>,
    /// The promotion that has created the group.
    succession: Option<Succession>,
    last_seen: Instant,
    /// The time of the group's first registration.
    first_seen: Instant,
    /// Whether the group is being drained (emptied) for removal.
    is_draining: bool,
    /// The group's route and topics at the time when the route expired.
    expired: Option<RouteEntry>,
    /// The leader of the last conflicting group that was rejected, and the time of the rejection.
    last_conflict: Option<(String, Instant)>,
}

impl Owner {
    /// Returns whether the group of `route` has replaced this owner in a promotion.
    fn precedes(&self, route: &GroupRoute) -> bool {
        route.succession.as_ref().is_some_and(|own| own.predecessor_id == self.group_id)
    }

    /// Returns whether a member of `route` has the address of one of this group's members.
    fn shares_address(&self, route: &GroupRoute) -> bool {
        route.members.iter().any(|member| self.addresses.contains(&member.client_address))
    }
}

/// The effect of an accepted registration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Accepted {
    /// The group had no live route, or its term or members changed.
    Changed,
    /// Only the topics changed.
    NewTopics,
    /// Only the expiry time changed.
    Renewed,
}

/// The reason why a registration was rejected. The message is returned to the broker, which logs
/// it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegisterError {
    /// The sender is a deposed leader.
    #[error("term {term} is older than term {registered}, led by node {leader_id}")]
    OlderTerm {
        /// The sender's term.
        term: u64,
        /// The registered term.
        registered: u64,
        /// The leader of the registered term.
        leader_id: u64,
    },
    /// Two nodes claim to lead the same term. Raft rules this out, so it indicates a
    /// misconfiguration.
    #[error(
        "node {leader_id} is already the leader of term {term}; check whether two \
         clusters are mixed up"
    )]
    OtherLeader {
        /// The term that both nodes claim.
        term: u64,
        /// The node that registered first.
        leader_id: u64,
    },
    /// A later heartbeat from the same leader has already been registered.
    #[error("revision {revision} is older than registered revision {registered}")]
    OlderRevision {
        /// The sender's revision.
        revision: u64,
        /// The registered revision.
        registered: u64,
    },
    /// The name belongs to another group. The broker names of the two groups would collide too.
    #[error(
        "the name {group} belongs to another broker group, led by {leader}; to keep both, \
         recreate one of them under a different name (`broker_group`); to replace the other \
         broker group, stop all its nodes and wait {ttl_s} s for the name to be released",
        ttl_s = NAME_TTL.as_secs()
    )]
    NameTaken {
        /// The name of both groups.
        group: String,
        /// The last leader of the group that owns the name.
        leader: String,
    },
    /// The group's data belongs to another cluster with the same name.
    #[error(
        "the data of this broker group belongs to another cluster: its cluster id is \
         {cluster_id:016x}, but cluster {cluster} has id {registered:016x} on this name \
         server; correct `name_servers` or `cluster`, or add the broker group to this cluster \
         with `raftmq catalog admit`; if the other cluster has stopped, its \
         name is released {ttl_s} s after its last heartbeat",
        ttl_s = NAME_TTL.as_secs()
    )]
    OtherCluster {
        /// The name of the registered cluster.
        cluster: String,
        /// The sender's cluster id.
        cluster_id: u64,
        /// The cluster id of the registered groups.
        registered: u64,
    },
    /// A group with the same id is registered and shares no address with the sender, so one of the
    /// two runs on copied data.
    #[error(
        "this broker group is already running elsewhere, led by {leader}, so one of the two \
         uses a copy of the data; stop the unwanted broker group, and the other gets the \
         routes within seconds; after an address change, just wait"
    )]
    DuplicateGroup {
        /// The leader of the registered group.
        leader: String,
    },
    /// A standby of the group was promoted.
    #[error("site {0} has taken over from this broker group")]
    Replaced(String),
    /// A newer catalog does not list the group.
    #[error(
        "the cluster has forgotten or replaced this broker group; add it with `raftmq catalog admit`"
    )]
    NotMember,
    /// The route has only changes, and the table lacks the topics to which they apply.
    #[error("the topics of this revision are not registered")]
    NeedsTopics,
    /// A limit is exceeded. The message contains the value and the limit.
    #[error("{0}")]
    TooMany(String),
    /// The route is invalid or inconsistent.
    #[error("{0}")]
    Malformed(String),
}

/// The reason why a topic has no route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NoRoute {
    /// No live group has the topic or would auto-create it.
    UnknownTopic,
    /// No group is live, so it is unknown whether the topic exists.
    NoGroup,
    /// All groups that have the topic have stopped reporting. No other group accepts its messages.
    Leaderless,
    /// A group that has the topic lacks the listener. Omitting it would hide its messages.
    Listener(MissingListener),
}

impl NoRoute {
    /// Returns the error message for a client that queried `topic`.
    pub(crate) fn text(&self, topic: &str) -> String {
        match self {
            Self::UnknownTopic => names::topic_not_found_message(topic),
            Self::NoGroup => "no broker group has registered yet".to_owned(),
            Self::Leaderless => format!("no broker group of topic {topic} has a leader"),
            Self::Listener(error) => error.to_string(),
        }
    }
}

impl RouteTable {
    /// Registers a leader's route until `now + ttl`, with `ttl` clamped to
    /// [`TTL_MIN`]..=[`TTL_MAX`].
    ///
    /// The cost of a heartbeat depends only on the number of topics that it contains.
    ///
    /// # Errors
    /// Returns a [`RegisterError`] if the route is stale, conflicts with another group, is
    /// malformed, exceeds a limit, or omits topics that the table does not have.
    pub fn register(
        &mut self,
        route: GroupRoute,
        ttl: Duration,
        now: Instant,
    ) -> Result<Accepted, RegisterError> {
        self.register_prepared(&mut route.into(), ttl, now)
    }

    /// Registers a route like [`Self::register`], but validates and sorts it outside the table
    /// lock. The caller builds `registration` before locking and drops it after unlocking.
    ///
    /// # Errors
    /// See [`Self::register`].
    pub fn register_prepared(
        &mut self,
        registration: &mut Registration,
        ttl: Duration,
        now: Instant,
    ) -> Result<Accepted, RegisterError> {
        let route = &registration.route;
        let expires = now + ttl.clamp(TTL_MIN, TTL_MAX);
        let mut accepted = Accepted::Changed;
        let mut has_topics = route.base_revision.is_none();
        if let Some(successor) = self.successor_of(route) {
            return Err(RegisterError::Replaced(successor.site.clone()));
        }
        self.check_membership(route, now)?;
        let mut displaced = self.check_cluster(route, now)?;
        displaced.extend(self.former_members(route));
        let replaced = self.owners.get(&route.broker_group).filter(|owner| owner.precedes(route));
        displaced.extend(replaced.map(|_| route.broker_group.clone()));
        let takes_name = displaced.contains(&route.broker_group);
        if !takes_name {
            self.check_ownership(route, now)?;
        }
        if let Some(existing) = self.groups.get(&route.broker_group)
            && !takes_name
            && existing.expires > now
            && existing.route.broker_group_id == route.broker_group_id
        {
            let existing = &existing.route;
            check_supersedes(route, existing)?;
            let same_topics = (existing.term, existing.revision) == (route.term, route.revision);
            has_topics |=
                existing.term == route.term && route.base_revision <= Some(existing.revision);
            if (existing.term, &existing.members) == (route.term, &route.members) {
                accepted = if same_topics { Accepted::Renewed } else { Accepted::NewTopics };
            }
        }
        check_members(route)?;
        registration.validation.clone()?;
        if !has_topics {
            return Err(RegisterError::NeedsTopics);
        }
        let mut evicted = displaced.clone();
        if route.base_revision.is_none() || !registration.topics.is_empty() {
            self.select_evictions(route, self.topic_count_after(registration), now, &mut evicted)?;
        }
        // The registration is accepted.
        for name in &evicted {
            self.remove_entry(name);
        }
        for name in &displaced {
            self.owners.remove(name);
        }
        let existing = self.take_entry(&route.broker_group);
        self.record_owner(route, now);
        let mut route = mem::take(&mut registration.route);
        let mut topics = existing.map(|entry| entry.topics).unwrap_or_default();
        let removed = mem::take(&mut route.removed_topics);
        if route.base_revision.take().is_some() {
            self.index.update(&route.broker_group, &mut topics, &removed, &registration.topics);
        } else {
            self.index.replace(&route.broker_group, &mut topics, &registration.topics);
        }
        self.groups.insert(route.broker_group.clone(), RouteEntry { route, topics, expires });
        Ok(accepted)
    }

    /// Takes the live or expired route of a group out of the table. The caller updates the index.
    fn take_entry(&mut self, name: &str) -> Option<RouteEntry> {
        self.groups.remove(name).or_else(|| self.owners.get_mut(name)?.expired.take())
    }

    /// Removes the live or expired route of a group from the table and from the index.
    fn remove_entry(&mut self, name: &str) {
        if let Some(entry) = self.take_entry(name) {
            self.index.remove_all(name, &entry.topics);
        }
    }

    /// Returns the number of topics that a group has if its registration is accepted.
    fn topic_count_after(&self, registration: &Registration) -> usize {
        let Registration { route, topics, .. } = registration;
        let base = route.base_revision.and(self.groups.get(&route.broker_group));
        let Some(RouteEntry { topics: base, .. }) = base else { return topics.len() };
        let mentioned: BTreeSet<_> = topics.keys().chain(&route.removed_topics).collect();
        let replaced = mentioned.into_iter().filter(|name| base.contains(name)).count();
        base.count() - replaced + topics.len()
    }

    /// Returns the promotion that has replaced the group of `route`, if its successor has registered.
    pub fn successor_of(&self, route: &GroupRoute) -> Option<&Succession> {
        let succession = self.owners.get(&route.broker_group)?.succession.as_ref()?;
        (succession.predecessor_id == route.broker_group_id).then_some(succession)
    }

    /// Extends a leaderless group's ownership of its name, if the reporting member has the owner's
    /// group id.
    pub fn keep_name(&mut self, route: &GroupRoute, now: Instant) {
        let owner = self.owners.get_mut(&route.broker_group);
        if let Some(owner) = owner.filter(|owner| owner.group_id == route.broker_group_id) {
            owner.last_seen = now;
        }
    }

    /// Rejects a group whose name is owned by another group, or that is a copy of a live group.
    fn check_ownership(&mut self, route: &GroupRoute, now: Instant) -> Result<(), RegisterError> {
        let grace_period_end = *self.grace_period_end.get_or_insert(now + STARTUP_GRACE_PERIOD);
        let is_live = self.is_live(&route.broker_group, now);
        let Some(owner) = self.owners.get_mut(&route.broker_group) else {
            if !route.was_rejected || now >= grace_period_end {
                return Ok(());
            }
            let leader = "a node that has not registered since this name server started".to_owned();
            return Err(RegisterError::NameTaken { group: route.broker_group.clone(), leader });
        };
        let is_same = owner.group_id == route.broker_group_id;
        let is_older = route.broker_group_id < owner.group_id;
        let shares_address = owner.shares_address(route);
        let has_moved = is_same && is_live && !shares_address;
        // A group that was recreated or restored at an address of the old one need not wait for
        // `NAME_TTL`.
        let is_gone = !is_live && (shares_address || now >= owner.last_seen + NAME_TTL);
        if (is_same && !has_moved) || is_gone || (is_older && now < grace_period_end) {
            return Ok(());
        }
        owner.last_conflict = Some((describe_leader(route), now));
        let leader = owner.leader.clone();
        Err(if is_same {
            RegisterError::DuplicateGroup { leader }
        } else {
            RegisterError::NameTaken { group: route.broker_group.clone(), leader }
        })
    }

    fn record_owner(&mut self, route: &GroupRoute, now: Instant) {
        if self.owners.len() >= GROUPS_MAX && !self.owners.contains_key(&route.broker_group) {
            let oldest = self.owners.iter().min_by_key(|(_, owner)| owner.last_seen);
            let oldest = oldest.map(|(name, _)| name.clone());
            let removed = oldest.and_then(|name| self.owners.remove(&name));
            if let Some(entry) = removed.and_then(|owner| owner.expired) {
                self.index.remove_all(&entry.route.broker_group, &entry.topics);
            }
        }
        let previous = self.owners.remove(&route.broker_group);
        let previous = previous.filter(|previous| previous.group_id == route.broker_group_id);
        let addresses = route.members.iter().map(|member| &member.client_address);
        let owner = Owner {
            group_id: route.broker_group_id,
            cluster: route.cluster.clone(),
            cluster_id: route.catalog().cluster_id,
            original_cluster_id: route.original_cluster_id,
            leader: describe_leader(route),
            addresses: addresses.chain(&route.standby_addresses).cloned().collect(),
            succession: route.succession.clone(),
            last_seen: now,
            first_seen: previous.as_ref().map_or(now, |previous| previous.first_seen),
            is_draining: route.is_draining,
            expired: None,
            last_conflict: previous.and_then(|previous| previous.last_conflict),
        };
        self.owners.insert(route.broker_group.clone(), owner);
    }

    /// Returns the queues of `topic` in each group for remoting clients, sorted by group.
    ///
    /// Topics that these clients use internally, such as retry topics, are reported in every live
    /// group. Unlike gRPC clients, they get no route for a topic that would be created on first use:
    /// connectors request a route to test whether a topic exists.
    ///
    /// # Errors
    /// Returns [`NoRoute`] if the topic has no route.
    pub fn placements(&self, topic: &str, now: Instant) -> Result<Vec<Placement<'_>>, NoRoute> {
        let cluster = topic.strip_suffix(names::REPLY_TOPIC_SUFFIX);
        let is_known_cluster = |name| self.live(now).any(|entry| entry.route.cluster == name);
        let is_valid = cluster.is_none_or(is_known_cluster);
        let mut placements = Vec::new();
        if !(is_valid && names::is_routable_before_creation(topic)) {
            placements = self.existing_placements(topic, now);
        }
        if placements.is_empty() && is_valid {
            let mut groups = self.all_groups(now);
            if topic == names::TEMPLATE_TOPIC {
                groups = Vec::from_iter(self.creator(now));
            }
            placements
                .extend(groups.into_iter().filter_map(|group| Placement::implied(group, topic)));
        }
        if placements.is_empty() { Err(self.no_route(topic, now)) } else { Ok(placements) }
    }

    /// Returns the placements of a topic that a live group has. If the topic can be spread,
    /// they include the unreachable groups of the same cluster.
    fn existing_placements(&self, topic: &str, now: Instant) -> Vec<Placement<'_>> {
        let mut groups = self.routed_groups(topic, now);
        let first = groups.iter().copied().min_by_key(|listed| listed.route.broker_group.as_str());
        if let Some(first) = first.filter(|first| first.can_be_spread()) {
            groups.extend(self.unreachable_with_topic(topic, now).into_iter().filter(|listed| {
                listed.route.cluster == first.route.cluster
                    && listed.topic.id == first.topic.id
                    && listed.can_be_spread()
            }));
        }
        let mut placements: Vec<_> = groups.into_iter().map(GroupTopic::placement).collect();
        placements.sort_by(|one, other| one.route.broker_group.cmp(&other.route.broker_group));
        placements
    }

    /// Returns the placement of `topic` if it is a FIFO or compacted topic of a live group.
    pub fn ordered_placement(&self, topic: &str, now: Instant) -> Option<Placement<'_>> {
        let mut groups = self.routed_groups(topic, now).into_iter();
        groups.find(|listed| listed.is_ordered()).map(GroupTopic::placement)
    }

    /// Returns whether a live group has `topic`.
    pub fn has_topic(&self, topic: &str, now: Instant) -> bool {
        !self.groups_with_topic(topic, now).is_empty()
    }

    /// Returns all live groups.
    pub fn all_groups(&self, now: Instant) -> Vec<&GroupRoute> {
        self.live(now).map(|entry| &entry.route).collect()
    }

    /// Returns the client addresses of the leaders of all groups that have the topic, sorted by
    /// group. They include both groups of a move, because either may hold a delayed message.
    ///
    /// # Errors
    /// Returns [`NoRoute`] if the topic has no route.
    pub fn leaders(&self, resource: &Resource, now: Instant) -> Result<Vec<String>, NoRoute> {
        let name = names::qualified_name(resource);
        self.collect(&name, self.groups_with_topic(&name, now), now, |group, _| {
            Ok(group.leader().map(|member| member.client_address.clone()).into_iter().collect())
        })
    }

    /// Returns the members' client addresses for each group that has the topic, leader first.
    ///
    /// # Errors
    /// Returns [`NoRoute`] if the topic has no route.
    pub fn members(&self, resource: &Resource, now: Instant) -> Result<Vec<Vec<String>>, NoRoute> {
        let name = names::qualified_name(resource);
        self.collect(&name, self.groups_with_topic(&name, now), now, |group, _| {
            Ok(vec![addresses(group)])
        })
    }

    /// Returns the members' client addresses for each live group, leader first.
    pub fn all_members(&self, now: Instant) -> Vec<Vec<String>> {
        self.live(now).map(|entry| addresses(&entry.route)).collect()
    }

    /// Returns the live groups of a cluster, so that groups can discover each other.
    pub fn cluster(&self, request: &ListClusterRequest, now: Instant) -> Vec<BrokerGroup> {
        let groups = self.live(now).filter(|entry| entry.route.cluster == request.cluster);
        groups
            .map(|entry| BrokerGroup {
                topic_count: entry.topics.count() as u64,
                ..entry.route.summary()
            })
            .collect()
    }

    /// Returns a snapshot of every route that is live at `now`, sorted by group.
    pub fn list(&self, now: Instant) -> Vec<RouteSnapshot> {
        let conflict = |group: &str| {
            let (leader, at) = self.owners.get(group)?.last_conflict.as_ref()?;
            (now < *at + STARTUP_GRACE_PERIOD).then(|| leader.clone())
        };
        self.live(now)
            .map(|entry| RouteSnapshot {
                route: entry.route.clone(),
                topics: entry.topics.clone(),
                expires_in_ms: entry.expires.duration_since(now).as_millis() as u64,
                name_conflict: conflict(&entry.route.broker_group).unwrap_or_default(),
            })
            .collect()
    }

    /// Returns the sorted names of the groups that stopped reporting and may have failed.
    pub fn unreachable_groups(&self, now: Instant) -> Vec<String> {
        let mut names: Vec<_> =
            self.unreachable_owners(now).map(|(name, _)| name.clone()).collect();
        names.sort();
        names
    }

    /// Like [`Self::unreachable_groups`], but returns only the groups of `cluster`.
    pub fn unreachable_groups_of(&self, cluster: &str, now: Instant) -> Vec<String> {
        let mut names = self.unreachable_groups(now);
        names.retain(|name| self.owners.get(name).is_some_and(|owner| owner.cluster == cluster));
        names
    }

    /// Returns the groups that may have failed: they stopped reporting and were not draining.
    fn unreachable_owners(&self, now: Instant) -> impl Iterator<Item = (&String, &Owner)> {
        self.owners.iter().filter(move |(name, owner)| {
            let is_live = self.is_live(name, now);
            !is_live && !owner.is_draining && now < owner.last_seen + UNREACHABLE_GROUP_TTL
        })
    }

    /// Removes expired routes and returns the names of their groups.
    pub fn expire(&mut self, now: Instant) -> Vec<String> {
        let expired = self.groups.extract_if(.., |_, entry| entry.expires <= now);
        let mut names = Vec::new();
        for (name, entry) in expired {
            let kept = self.owners.values().filter_map(|owner| owner.expired.as_ref());
            let kept = kept.map(|entry| entry.topics.count()).sum::<usize>();
            if let Some(owner) = self.owners.get_mut(&name)
                && kept + entry.topics.count() <= TOPICS_MAX
            {
                owner.expired = Some(entry);
            } else {
                self.index.remove_all(&name, &entry.topics);
            }
            names.push(name);
        }
        names
    }

    /// Returns the groups that had `topic` when they stopped reporting.
    fn unreachable_with_topic(&self, topic: &str, now: Instant) -> Vec<GroupTopic<'_>> {
        // A draining group needs its topics until they have moved, but it may still list the
        // broker's own topics when it is empty.
        let is_expected_back = |owner: &Owner| {
            now < owner.last_seen + UNREACHABLE_GROUP_TTL
                && !(owner.is_draining && names::is_broker_managed_topic(topic))
        };
        let mut groups = self.listings(topic, now);
        groups.retain(|listed| {
            !listed.is_live
                && !listed.topic.is_deleted
                && self.owners.get(&listed.route.broker_group).is_some_and(is_expected_back)
        });
        groups
    }

    /// Returns the last registration of an unreachable group, if it was kept.
    fn last_entry<'a>(&'a self, name: &str, owner: &'a Owner) -> Option<&'a RouteEntry> {
        self.groups.get(name).or(owner.expired.as_ref())
    }

    /// Returns the numbers of groups and topics in memory. Expired routes are counted until
    /// [`RouteTable::expire`] removes them.
    pub fn size(&self) -> (usize, usize) {
        (self.groups.len(), self.groups.values().map(|entry| entry.topics.count()).sum())
    }

    fn is_live(&self, group: &str, now: Instant) -> bool {
        self.groups.get(group).is_some_and(|entry| entry.expires > now)
    }

    fn live(&self, now: Instant) -> impl Iterator<Item = &RouteEntry> {
        self.groups.values().filter(move |entry| entry.expires > now)
    }

    /// Returns the entries for `topic` in all stored routes, including expired routes and deletions,
    /// in the order in which the groups first registered the topic.
    fn listings(&self, topic: &str, now: Instant) -> Vec<GroupTopic<'_>> {
        let listings = self.index.get(topic).iter().filter_map(|listing| {
            let name: &str = &listing.group;
            let entry = match self.groups.get(name) {
                Some(entry) => entry,
                None => self.owners.get(name)?.expired.as_ref()?,
            };
            let is_live = entry.expires > now;
            Some(GroupTopic { route: &entry.route, topic: &listing.topic, is_live })
        });
        listings.collect()
    }

    /// Returns the live groups that have `topic`, in the order of [`Self::listings`]. Omits a group
    /// that has missed the topic's deletion.
    fn groups_with_topic(&self, topic: &str, now: Instant) -> Vec<GroupTopic<'_>> {
        let mut groups = self.listings(topic, now);
        groups.retain(|listed| listed.is_live);
        // The newest catalog version that mentions the topic, and its entry, by cluster id.
        let mut newest = BTreeMap::new();
        for listed in &groups {
            let version = listed.route.catalog();
            let current = newest.entry(version.cluster_id).or_insert((version, listed.topic));
            if current.0 < version {
                *current = (version, listed.topic);
            }
        }
        groups.retain(|listed| {
            let (_, current) = newest[&listed.route.catalog().cluster_id];
            current.id == listed.topic.id && !current.is_deleted && !listed.topic.is_deleted
        });
        groups
    }

    /// Returns the live groups that the route of `topic` lists.
    ///
    /// The source and the target of a move briefly both register an ordered or lite topic. Listing both
    /// would double its queues, so a queue selector would reorder messages. The route lists the
    /// group that registered the topic last. After a restart of the name server, that may be the
    /// source, which forwards requests to the target.
    fn routed_groups(&self, topic: &str, now: Instant) -> Vec<GroupTopic<'_>> {
        let mut groups = self.groups_with_topic(topic, now);
        let mut clusters = BTreeSet::new();
        groups.reverse();
        groups.retain(|listed| {
            listed.can_be_spread() || clusters.insert(listed.route.catalog().cluster_id)
        });
        groups
    }

    /// Concatenates the results of `to_items` for `groups`, sorted by group. If there are none,
    /// calls it for the group that would auto-create `topic`.
    fn collect<'a, T>(
        &'a self,
        topic: &str,
        mut groups: Vec<GroupTopic<'a>>,
        now: Instant,
        to_items: impl Fn(&'a GroupRoute, &RouteTopic) -> Result<Vec<T>, NoRoute>,
    ) -> Result<Vec<T>, NoRoute> {
        groups.sort_by(|one, other| one.route.broker_group.cmp(&other.route.broker_group));
        let mut found = Vec::new();
        for listed in groups {
            found.extend(to_items(listed.route, listed.topic)?);
        }
        if !found.is_empty() {
            return Ok(found);
        }
        match (self.no_route(topic, now), self.creator(now)) {
            (NoRoute::UnknownTopic, Some(creator)) if names::validate_new_topic(topic).is_ok() => {
                to_items(creator, &route::first_use_topic(topic, creator.auto_creates_mixed_topics))
            }
            (reason, _) => Err(reason),
        }
    }

    /// Returns the group that gets automatically created topics: the first that creates them, unless
    /// it is draining and another one is not.
    fn creator(&self, now: Instant) -> Option<&GroupRoute> {
        let creators = self.live(now).filter(|entry| entry.route.auto_create_topics);
        creators.min_by_key(|entry| entry.route.is_draining).map(|entry| &entry.route)
    }

    /// Returns the reason why no live group has `topic`.
    fn no_route(&self, topic: &str, now: Instant) -> NoRoute {
        let is_deleted = self.listings(topic, now).iter().any(|listed| listed.is_live);
        if !is_deleted && !self.unreachable_with_topic(topic, now).is_empty() {
            NoRoute::Leaderless
        } else if self.live(now).next().is_some() {
            NoRoute::UnknownTopic
        } else {
            NoRoute::NoGroup
        }
    }

    /// Adds groups that first registered later than the group of `route` to `evicted`, until the
    /// group and topic limits allow the registration. Rejects the registration if that is not enough.
    fn select_evictions(
        &self,
        route: &GroupRoute,
        topic_count: usize,
        now: Instant,
        evicted: &mut BTreeSet<String>,
    ) -> Result<(), RegisterError> {
        let excess = |count: usize| count.saturating_sub(TOPICS_GUARANTEED);
        loop {
            let others = self.groups.iter();
            let others =
                others.filter(|(name, _)| **name != route.broker_group && !evicted.contains(*name));
            let topics = others.clone().map(|(_, entry)| excess(entry.topics.count()));
            let groups = others.clone().count();
            let topics = topics.sum::<usize>();
            let is_full = groups >= GROUPS_MAX;
            if !is_full && topics + excess(topic_count) <= TOPICS_MAX {
                return Ok(());
            }
            let first_seen =
                |name: &str| self.owners.get(name).map_or(now, |owner| owner.first_seen);
            let last = others
                .filter(|(_, entry)| is_full || entry.topics.count() > TOPICS_GUARANTEED)
                .map(|(name, _)| (first_seen(name), name.clone()))
                .max();
            match last {
                Some((last, name)) if last > first_seen(&route.broker_group) => {
                    evicted.insert(name)
                }
                _ if is_full => {
                    let text = format!("broker group limit reached ({GROUPS_MAX} broker groups)");
                    return Err(RegisterError::TooMany(text));
                }
                _ => {
                    return Err(RegisterError::TooMany(format!(
                        "topic limit exceeded: cannot add {topic_count} topics to the {topics} \
                         of broker groups that registered earlier"
                    )));
                }
            };
        }
    }
}

/// Returns the client addresses of all members, leader first.
fn addresses(route: &GroupRoute) -> Vec<String> {
    route.members_leader_first().into_iter().map(|member| member.client_address.clone()).collect()
}

/// Describes the group's leader for error messages and listings.
fn describe_leader(route: &GroupRoute) -> String {
    let address = route.leader().map_or("an unknown address", |member| &member.client_address);
    format!("node {} at {address}, cluster {}", route.leader_id, route.cluster)
}

/// Checks that the registration `new` may replace `existing`, by term, leader and revision.
fn check_supersedes(new: &GroupRoute, existing: &GroupRoute) -> Result<(), RegisterError> {
    let &GroupRoute { term, leader_id, revision, .. } = existing;
    if new.term < term {
        Err(RegisterError::OlderTerm { term: new.term, registered: term, leader_id })
    } else if new.term > term.saturating_add(TERM_STEP_MAX) {
        let text = format!("term {} is implausibly far ahead of term {term}", new.term);
        Err(RegisterError::Malformed(text))
    } else if new.term == term && new.leader_id != leader_id {
        Err(RegisterError::OtherLeader { term, leader_id })
    } else if new.term == term && new.revision < revision {
        Err(RegisterError::OlderRevision { revision: new.revision, registered: revision })
    } else {
        Ok(())
    }
}

fn check_members(route: &GroupRoute) -> Result<(), RegisterError> {
    if route.broker_group.is_empty() || route.cluster.is_empty() {
        return Err(RegisterError::Malformed(
            "the broker group or cluster name is empty".to_owned(),
        ));
    }
    if route.members.len() > MEMBERS_MAX {
        return Err(RegisterError::TooMany(format!(
            "the broker group has {} members; the limit is {MEMBERS_MAX}",
            route.members.len()
        )));
    }
    if route.leader().is_none() {
        return Err(RegisterError::Malformed(format!(
            "the leader, node {}, is not among the members",
            route.leader_id
        )));
    }
    // An address that clients cannot parse is useless to them.
    match route.members.iter().find(|member| route::endpoints(&member.client_address).is_none()) {
        Some(member) => Err(RegisterError::Malformed(format!(
            "the client address {:?} of node {} is not host:port",
            member.client_address, member.node_id
        ))),
        None => Ok(()),
    }
}

fn check_topics(topics: &[RouteTopic]) -> Result<(), RegisterError> {
    for topic in topics {
        names::validate_stored_topic(&topic.name)
            .map_err(|error| RegisterError::Malformed(error.to_string()))?;
        if topic.queue_count > QUEUES_MAX {
            return Err(RegisterError::TooMany(format!(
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

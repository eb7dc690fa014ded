//! Decides which broker groups belong to a cluster, and which one may found it.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use raftmq_proto::raftmq::{FoundingLeaseRequest, GroupRoute};

use super::{GROUPS_MAX, Owner, RegisterError, RouteTable, UNREACHABLE_GROUP_TTL};

/// The time within which the holder of a founding lease must register its cluster.
const FOUNDING_LEASE: Duration = Duration::from_secs(8);

/// The reason why a broker group may not found a cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FoundingError {
    /// The cluster may exist without having registered yet.
    #[error("it has just started, and waits for an existing cluster to register")]
    Starting,
    /// The broker group with this name has a catalog.
    #[error(
        "the cluster exists in broker group {0}; start or promote its catalog owner, or restart \
         the name servers if that cluster is gone"
    )]
    Exists(String),
    /// Another broker group holds the lease.
    #[error("another broker group is founding the cluster")]
    Leased,
}

impl RouteTable {
    /// Grants or renews the right to found a cluster.
    ///
    /// # Errors
    /// Fails if the cluster exists or another broker group is founding it.
    pub fn acquire_founding_lease(
        &mut self,
        request: &FoundingLeaseRequest,
        now: Instant,
    ) -> Result<(), FoundingError> {
        // The applicant may be replacing an expired broker group of its own name.
        let known = self.known_groups(&request.cluster, now).map(|(name, _)| name);
        let registered =
            known.filter(|name| **name != request.broker_group || self.is_live(name, now)).min();
        if let Some(name) =
            registered.or_else(|| self.announced_with_catalog(&request.cluster, now))
        {
            return Err(FoundingError::Exists(name.clone()));
        }
        self.founding_leases.retain(|_, (_, expires)| now < *expires);
        let is_free = match self.founding_leases.get(&request.cluster) {
            Some((holder, _)) => *holder == request.broker_group_id,
            None => self.founding_leases.len() < GROUPS_MAX,
        };
        if !is_free {
            return Err(FoundingError::Leased);
        }
        self.founding_leases
            .insert(request.cluster.clone(), (request.broker_group_id, now + FOUNDING_LEASE));
        Ok(())
    }

    /// Returns the id of the known groups of `cluster`, or 0 if there are none.
    pub fn cluster_id(&self, cluster: &str, now: Instant) -> u64 {
        self.known_groups(cluster, now).next().map_or(0, |(_, owner)| owner.cluster_id)
    }

    /// Returns the groups of `cluster` that have reported within [`UNREACHABLE_GROUP_TTL`].
    fn known_groups(&self, cluster: &str, now: Instant) -> impl Iterator<Item = (&String, &Owner)> {
        self.owners.iter().filter(move |(_, owner)| {
            owner.cluster == cluster && now < owner.last_seen + UNREACHABLE_GROUP_TTL
        })
    }

    /// Rejects a group whose cluster id differs from the id of the known groups, unless its cluster
    /// takes precedence. Returns the groups that the registration then displaces.
    pub(super) fn check_cluster(
        &self,
        route: &GroupRoute,
        now: Instant,
    ) -> Result<BTreeSet<String>, RegisterError> {
        let cluster_id = route.catalog().cluster_id;
        // The routes of one cluster would mix if it had two names.
        let original = self.live(now).map(|entry| &entry.route).find(|other| {
            other.cluster != route.cluster
                && route.original_cluster_id != 0
                && other.catalog().cluster_id == cluster_id
        });
        if let Some(original) = original {
            return Err(RegisterError::OtherCluster {
                cluster: original.cluster.clone(),
                cluster_id,
                registered: original.catalog().cluster_id,
            });
        }
        // A copy has the topics of its original, so it competes with it under any cluster name.
        let rivals = || {
            self.owners.iter().filter(|(_, owner)| {
                let is_related = route.original_cluster_id != 0
                    && owner.original_cluster_id == route.original_cluster_id;
                (is_related || owner.cluster == route.cluster)
                    && owner.cluster_id != cluster_id
                    && now < owner.last_seen + UNREACHABLE_GROUP_TTL
            })
        };
        let others =
            || rivals().filter(|(name, owner)| !owner.is_catalog_empty || self.is_live(name, now));
        let Some((_, rival)) = others().next() else { return Ok(BTreeSet::new()) };
        let registered = rival.cluster_id;
        let is_older = cluster_id < registered;
        // The sender was accepted before this name server restarted.
        let was_here_first = is_older
            && route.was_accepted
            && !route.is_catalog_empty
            && self.grace_period_end.is_some_and(|end| now < end);
        // A new broker group has founded a cluster while the sender's cluster was down.
        let is_unused = others().all(|(_, owner)| owner.is_catalog_empty)
            && (is_older || !route.is_catalog_empty);
        // The whole cluster was restored from backups at its old addresses. A backup with fewer
        // members lacks changes that the others have.
        let is_successor = others().all(|(name, _)| !self.is_live(name, now))
            && others().count() <= route.catalog_members.len().max(1)
            && self
                .owners
                .get(&route.broker_group)
                .is_some_and(|owner| owner.shares_address(route));
        if !(was_here_first || is_unused || is_successor) {
            return Err(RegisterError::OtherCluster {
                cluster: rival.cluster.clone(),
                cluster_id,
                registered,
            });
        }
        Ok(rivals().map(|(name, _)| name.clone()).collect())
    }

    /// Rejects a group that a newer catalog of its cluster does not list.
    pub(super) fn check_membership(
        &self,
        route: &GroupRoute,
        now: Instant,
    ) -> Result<(), RegisterError> {
        let is_excluded = self.live(now).any(|entry| excludes(&entry.route, route));
        if is_excluded { Err(RegisterError::NotMember) } else { Ok(()) }
    }

    /// Forgets the groups that the catalog of `route` no longer lists.
    pub(super) fn remove_former_members(&mut self, route: &GroupRoute) {
        let former = self.owners.iter().filter(|(name, owner)| {
            self.last_entry(name, owner).is_some_and(|entry| excludes(route, &entry.route))
        });
        for name in former.map(|(name, _)| name.clone()).collect::<Vec<_>>() {
            self.remove_entry(&name);
            self.owners.remove(&name);
        }
    }
}

/// Returns whether the catalog of `route` is newer than that of `other` and does not list it.
fn excludes(route: &GroupRoute, other: &GroupRoute) -> bool {
    route.catalog().cluster_id == other.catalog().cluster_id
        && route.catalog() > other.catalog()
        && !route.catalog_members.contains(&other.broker_group_id)
}

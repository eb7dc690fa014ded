//! Decides which broker groups belong to a cluster.

use std::collections::BTreeSet;
use std::time::Instant;

use raftmq_proto::raftmq::GroupRoute;

use super::{NAME_TTL, Owner, RegisterError, RouteTable, UNREACHABLE_GROUP_TTL};

impl RouteTable {
    /// Returns the id of the known groups of `cluster`, or 0 if there are none.
    pub fn cluster_id(&self, cluster: &str, now: Instant) -> u64 {
        let is_known = |owner: &&Owner| {
            owner.cluster == cluster && now < owner.last_seen + UNREACHABLE_GROUP_TTL
        };
        self.owners.values().find(is_known).map_or(0, |owner| owner.cluster_id)
    }

    /// Rejects a group while another cluster id holds its cluster name, which it does until [`NAME_TTL`]
    /// after its last heartbeat, or until a standby replaces one of its groups. Returns the groups of other cluster ids, which the registration displaces.
    pub(super) fn check_cluster(
        &self,
        route: &GroupRoute,
        now: Instant,
    ) -> Result<BTreeSet<String>, RegisterError> {
        let cluster_id = route.catalog().cluster_id;
        let rivals = self.owners.iter().filter(|(_, owner)| {
            // A restored copy has the topics of its original, so their routes would mix under any name.
            let is_related = route.original_cluster_id != 0
                && owner.original_cluster_id == route.original_cluster_id;
            owner.cluster_id != cluster_id && (is_related || owner.cluster == route.cluster)
        });
        let holder = rivals
            .clone()
            .find(|(name, owner)| now < owner.last_seen + NAME_TTL || self.is_live(name, now));
        match holder.filter(|_| !rivals.clone().any(|(_, owner)| owner.precedes(route))) {
            Some((_, holder)) => Err(RegisterError::OtherCluster {
                cluster: holder.cluster.clone(),
                cluster_id,
                registered: holder.cluster_id,
            }),
            None => Ok(rivals.map(|(name, _)| name.clone()).collect()),
        }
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

    /// Returns the groups that the catalog of `route` no longer lists.
    pub(super) fn former_members(&self, route: &GroupRoute) -> impl Iterator<Item = String> {
        let former = self.owners.iter().filter(|(name, owner)| {
            self.last_entry(name, owner).is_some_and(|entry| excludes(route, &entry.route))
        });
        former.map(|(name, _)| name.clone())
    }
}

/// Returns whether the catalog of `route` is newer than that of `other` and does not list it.
fn excludes(route: &GroupRoute, other: &GroupRoute) -> bool {
    route.catalog().cluster_id == other.catalog().cluster_id
        && route.catalog() > other.catalog()
        && !route.catalog_members.contains(&other.broker_group_id)
}

//! The leaders of the other broker groups. Name servers are the only source of their addresses.
//!
//! Every node polls each name server and caches the result, so the broker groups keep reaching each
//! other while all name servers are down, until a leader changes.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use raftmq_proto::raftmq as wire;

use super::Node;
use super::name_servers::NAME_SERVER_TIMEOUT;
use crate::peers::request_with_timeout;

/// The time for which a caller waits for the name servers before it uses their previous responses.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(crate) struct Directory {
    /// The last response of each name server, by `host:port`, unless its last request has failed.
    listings: BTreeMap<String, wire::ListClusterResponse>,
    /// The last registration of each listed broker group and each member, by Raft group ID.
    leaders: BTreeMap<u64, wire::BrokerGroup>,
}

impl Directory {
    fn record(
        &mut self,
        name_server: &str,
        listing: Option<wire::ListClusterResponse>,
        catalog: &wire::CatalogHeader,
    ) {
        self.listings.remove(name_server);
        self.listings.extend(listing.map(|listing| (name_server.to_owned(), listing)));
        self.leaders.retain(|id, _| catalog.find_member(*id).is_some());
        let listed = self.listed();
        self.leaders.extend(listed);
    }

    /// Returns the newest registration of each broker group that any name server lists.
    fn listed(&self) -> BTreeMap<u64, wire::BrokerGroup> {
        let mut all: Vec<_> =
            self.listings.values().flat_map(|listing| &listing.broker_groups).collect();
        all.sort_by_key(|listed| (listed.term, listed.catalog()));
        let mut newest = BTreeMap::new();
        for listed in all {
            newest.insert(listed.broker_group_id, listed.clone());
        }
        newest
    }

    fn listing(&self) -> Option<wire::ListClusterResponse> {
        let known_count = |listing: &&wire::ListClusterResponse| {
            listing.broker_groups.len() + listing.unreachable_broker_groups.len()
        };
        let mut listing = self.listings.values().max_by_key(known_count)?.clone();
        listing.broker_groups = self.listed().into_values().collect();
        Some(listing)
    }
}

impl Node {
    /// Returns the broker groups that the name servers have last listed under this cluster's name, or
    /// `None` if no name server responds.
    pub fn listing(&self) -> Option<wire::ListClusterResponse> {
        self.cluster_view.directory.lock().listing()
    }

    /// Queries all name servers concurrently, until one of them lists a broker group or 200 ms have
    /// passed. Returns [`Self::listing`].
    pub fn refresh_listing(&self) -> BoxFuture<'_, Option<wire::ListClusterResponse>> {
        Box::pin(async move {
            let addresses = self.name_servers();
            let polls: FuturesUnordered<_> =
                addresses.iter().map(|address| self.poll_name_server(address)).collect();
            let _late = tokio::time::timeout(REFRESH_TIMEOUT, polls.any(std::future::ready)).await;
            self.listing()
        })
    }

    /// Returns the last known leader of the Raft group `broker_group_id`. Call [`Self::refresh_listing`]
    /// if a request to it fails. A broker group that a name server rejects as a duplicate gets `None`.
    pub async fn leader_of(&self, broker_group_id: u64) -> Option<wire::BrokerGroup> {
        if self.cached_leader_of(broker_group_id).is_none() {
            self.refresh_listing().await;
        }
        self.cached_leader_of(broker_group_id)
    }

    /// Returns whether a name server currently lists a leader of the Raft group `broker_group_id`.
    pub(crate) fn is_listed(&self, broker_group_id: u64) -> bool {
        let directory = self.cluster_view.directory.lock();
        let mut all = directory.listings.values().flat_map(|listing| &listing.broker_groups);
        all.any(|listed| listed.broker_group_id == broker_group_id)
    }

    pub(crate) fn cached_leader_of(&self, broker_group_id: u64) -> Option<wire::BrokerGroup> {
        if !self.trusts_broker_groups() || self.is_duplicate() {
            return None;
        }
        self.cluster_view.directory.lock().leaders.get(&broker_group_id).cloned()
    }

    /// Records the listing of one name server, and returns whether it has a broker group.
    pub(crate) async fn poll_name_server(&self, address: &str) -> bool {
        let Some(mut client) = self.peers.name_server_client(address) else { return false };
        let request = wire::ListClusterRequest { cluster: self.config.cluster.clone() };
        let response =
            client.list_cluster(request_with_timeout(NAME_SERVER_TIMEOUT, request)).await;
        let listing = response.ok().map(tonic::Response::into_inner);
        let has_broker_group =
            listing.as_ref().is_some_and(|listing| !listing.broker_groups.is_empty());
        self.record_listing(address, listing);
        has_broker_group
    }

    /// Replaces the listing of a name server, or removes it if `name_servers` no longer resolves to it.
    pub(crate) fn record_listing(&self, address: &str, listing: Option<wire::ListClusterResponse>) {
        let catalog = self.catalog();
        let is_resolved = self.name_servers.borrow().contains_key(address);
        let listing = if is_resolved { listing } else { None };
        self.cluster_view.directory.lock().record(address, listing, &catalog);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listing(terms: &[(u64, u64)]) -> Option<wire::ListClusterResponse> {
        let listed = |&(broker_group_id, term): &(u64, u64)| wire::BrokerGroup {
            broker_group_id,
            term,
            ..Default::default()
        };
        Some(wire::ListClusterResponse {
            broker_groups: terms.iter().map(listed).collect(),
            ..Default::default()
        })
    }

    #[test]
    fn newest_term_wins_and_members_stay_cached_without_name_servers() {
        let members = vec![wire::CatalogMember { broker_group_id: 1, ..Default::default() }];
        let catalog = wire::CatalogHeader { members, ..Default::default() };
        let mut directory = Directory::default();
        directory.record("first", listing(&[(1, 8)]), &catalog);
        directory.record("second", listing(&[(1, 7), (2, 3)]), &catalog);
        assert_eq!(directory.listing(), listing(&[(1, 8), (2, 3)]));

        directory.record("second", None, &catalog);
        directory.record("first", None, &catalog);
        assert_eq!(directory.listing(), None);
        let cached: Vec<_> =
            directory.leaders.iter().map(|(id, leader)| (*id, leader.term)).collect();
        assert_eq!(cached, [(1, 8)]);
    }
}

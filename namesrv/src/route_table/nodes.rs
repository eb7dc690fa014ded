//! The nodes that have announced their addresses, from which admin tools select an admin port.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use raftmq_proto::raftmq::DiscoveredNode;

use super::{GROUPS_MAX, RouteTable, UNREACHABLE_GROUP_TTL};

/// The time without an announcement after which a node is silent. It spans four announcements.
const NODE_TTL: Duration = Duration::from_secs(8);
/// The maximum number of nodes, which allows five for each broker group.
const NODES_MAX: usize = 5 * GROUPS_MAX;

/// The last announcement of each node and its time, by broker group, node ID and client address.
/// The address keeps a misconfigured node from replacing the entry of the node that it duplicates.
pub(super) type Nodes = BTreeMap<(String, u64, String), (DiscoveredNode, Instant)>;

impl RouteTable {
    /// Records the addresses of a node. At the limit, evicts the node that was silent the longest.
    pub fn announce(&mut self, node: DiscoveredNode, now: Instant) {
        let key = (node.broker_group.clone(), node.node_id, node.client_address.clone());
        self.nodes.insert(key, (node, now));
        if self.nodes.len() > NODES_MAX {
            let oldest = self.nodes.iter().min_by_key(|(_, (_, announced_at))| *announced_at);
            if let Some(key) = oldest.map(|(key, _)| key.clone()) {
                self.nodes.remove(&key);
            }
        }
    }

    /// Returns the members of each broker group's last route, even if the route has expired, and
    /// the other running nodes. Omits nodes that compete with a registered broker group for its
    /// name or that hold data of another cluster, so that no admin request reaches them by mistake.
    pub fn nodes(&self, now: Instant) -> Vec<DiscoveredNode> {
        let listed = self.nodes.values().filter_map(|(node, announced_at)| {
            let is_unavailable = now >= *announced_at + NODE_TTL;
            let is_live = self.is_live(&node.broker_group, now);
            let owner = self.owners.get(&node.broker_group).filter(|owner| {
                is_live || !owner.is_draining && now < owner.last_seen + UNREACHABLE_GROUP_TTL
            });
            let is_listed = match owner {
                // An interrupted promotion must find its nodes again.
                _ if node.is_promoted && !is_unavailable => true,
                _ if node.is_detached
                    && self.live(now).any(|entry| {
                        entry.route.cluster == node.cluster
                            && entry.route.broker_group_id != node.broker_group_id
                    }) =>
                {
                    false
                }
                Some(owner) if owner.addresses.contains(&node.client_address) => true,
                _ if is_unavailable => false,
                Some(_) if is_live => !node.is_serving,
                _ => {
                    let cluster_id = self.cluster_id(&node.cluster, now);
                    cluster_id == 0 || [0, cluster_id].contains(&node.cluster_id)
                }
            };
            is_listed.then(|| DiscoveredNode { is_unavailable, ..node.clone() })
        });
        listed.collect()
    }
}

#[cfg(test)]
mod tests {
    use raftmq_proto::raftmq::{GroupRoute, RouteMember};

    use super::*;

    #[test]
    fn members_outlive_their_route_and_competing_nodes_are_omitted() {
        let mut table = RouteTable::default();
        let now = Instant::now();
        let member = RouteMember { node_id: 1, client_address: "a:1".into(), ..Default::default() };
        let route = GroupRoute {
            cluster: "main".into(),
            broker_group: "broker-a".into(),
            leader_id: 1,
            members: vec![member],
            ..Default::default()
        };
        table.register(route, NODE_TTL, now).unwrap();
        for (address, is_serving) in [("a:1", true), ("copy:1", true), ("waiting:1", false)] {
            let node = DiscoveredNode {
                broker_group: "broker-a".into(),
                node_id: 1,
                client_address: address.into(),
                is_serving,
                ..Default::default()
            };
            table.announce(node, now);
        }
        let listed = |now| {
            let nodes = table.nodes(now).into_iter();
            nodes.map(|node| (node.client_address, node.is_unavailable)).collect::<Vec<_>>()
        };
        assert_eq!(listed(now), [("a:1".into(), false), ("waiting:1".into(), false)]);
        assert_eq!(listed(now + 2 * NODE_TTL), [("a:1".into(), true)]);
        assert_eq!(listed(now + UNREACHABLE_GROUP_TTL), []);
    }
}

//! Tracks each member's address, volume and reachability.
//!
//! Addresses come from the membership. A member that has moved announces its new address directly
//! until the membership is updated, because that update needs a leader. Otherwise a group whose
//! members have all moved could never elect one.
//!
//! Only the leader is in contact with all members, so its heartbeats list the unreachable members
//! and the draining node.

use std::collections::BTreeMap;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::sync::RwLock;
use raftmq_env::time::Instant;
use tonic::metadata::MetadataMap;

use crate::types::Membership;
use crate::types::Node;
use crate::types::NodeId;

/// The time in which a stopping node is expected to exit and its peers to notice.
pub(crate) const STOP_TIME: Duration = Duration::from_secs(15);
/// The time without a response after which a member is unreachable.
const SILENT_AFTER: Duration = Duration::from_secs(2);
/// The heartbeat header with one node id per unreachable member, including the leader itself.
const SILENT: &str = "raftmq-silent";
/// The heartbeat header with the id of the draining node.
const DRAINING: &str = "raftmq-draining";

/// The member addresses and reachability, shared by all connections of a node.
#[derive(Clone, Default)]
pub(crate) struct Directory(Arc<RwLock<Entries>>);

#[derive(Default)]
struct Entries {
    current: BTreeMap<NodeId, Node>,
    /// The last membership. A record that changes in it overrides an announced address.
    recorded: BTreeMap<NodeId, Node>,
    /// The time of each member's last response.
    answered: BTreeMap<NodeId, Instant>,
    /// The unreachable members according to the leader's last heartbeat.
    told_silent: BTreeSet<NodeId>,
    /// The draining node, and the time of the last report about it.
    draining: Option<(NodeId, Instant)>,
    /// The nodes to which this node has connected. Former members stay, but the set is small.
    peers: BTreeSet<NodeId>,
    /// The first and last heartbeat time of this node's current period as leader.
    telling: Option<(Instant, Instant)>,
    /// The members that were last logged as unreachable.
    logged_silent: BTreeSet<NodeId>,
}

impl Directory {
    /// Returns the current record of a member.
    pub(crate) fn get(&self, node_id: NodeId) -> Option<Node> {
        self.0.read().current.get(&node_id).cloned()
    }

    /// Returns all members by node id.
    pub(crate) fn nodes(&self) -> BTreeMap<NodeId, Node> {
        self.0.read().current.clone()
    }

    /// Applies the records that changed since the previous membership.
    pub(crate) fn follow(&self, membership: &Membership) {
        let recorded: BTreeMap<NodeId, Node> =
            membership.nodes().map(|(node_id, node)| (*node_id, node.clone())).collect();
        let mut entries = self.0.write();
        if entries.recorded == recorded {
            return;
        }
        let Entries { current, recorded: before, answered, .. } = &mut *entries;
        current.retain(|node_id, _| recorded.contains_key(node_id));
        answered.retain(|node_id, _| recorded.contains_key(node_id));
        for (node_id, node) in &recorded {
            if before.get(node_id) != Some(node) {
                current.insert(*node_id, node.clone());
            }
        }
        *before = recorded;
    }

    /// Overrides a member's record with a verified new address.
    pub(crate) fn move_to(&self, node_id: NodeId, node: Node) {
        self.0.write().current.insert(node_id, node);
    }

    /// Records that this node has connected to a peer.
    pub(crate) fn note_peer(&self, node_id: NodeId) {
        self.0.write().peers.insert(node_id);
    }

    pub(crate) fn note_answer(&self, node_id: NodeId) {
        self.0.write().answered.insert(node_id, Instant::now());
    }

    /// Returns the members that have not responded recently, including this node.
    pub(crate) fn silent(&self) -> BTreeSet<NodeId> {
        let entries = self.0.read();
        let answers = |node_id: &NodeId| {
            entries.answered.get(node_id).is_some_and(|at| at.elapsed() <= SILENT_AFTER)
        };
        entries.current.keys().copied().filter(|node_id| !answers(node_id)).collect()
    }

    /// Returns the unreachable members according to the leader's last heartbeat.
    pub(crate) fn told_silent(&self) -> BTreeSet<NodeId> {
        self.0.read().told_silent.clone()
    }

    /// Records that this node, as leader, has approved the stop of a node.
    pub(crate) fn note_draining(&self, node_id: NodeId) {
        self.0.write().draining = Some((node_id, Instant::now()));
    }

    /// Returns the node that is being drained.
    pub(crate) fn draining(&self) -> Option<NodeId> {
        let (node_id, since) = self.0.read().draining?;
        (since.elapsed() < STOP_TIME).then_some(node_id)
    }

    /// Writes the unreachable and draining nodes to a heartbeat, and logs reachability changes.
    pub(crate) fn tell_silent(&self, header: &mut MetadataMap) {
        if let Some(node_id) = self.draining() {
            header.insert(DRAINING, node_id.into());
        }
        let silent = self.silent();
        for node_id in &silent {
            header.append(SILENT, (*node_id).into());
        }
        // Nodes that did not vote for a new leader have not had time to respond to it yet.
        if !self.has_led_for_long() {
            return;
        }
        for (node_id, is_silent) in self.changes(silent) {
            match is_silent {
                true => tracing::warn!(node_id, "peer is unreachable"),
                false => tracing::info!(node_id, "peer is reachable again"),
            }
        }
    }

    /// Records a heartbeat, and returns whether every live node has had time to respond to one.
    fn has_led_for_long(&self) -> bool {
        let (now, mut entries) = (Instant::now(), self.0.write());
        let goes_on = |(_, last): &(Instant, Instant)| last.elapsed() <= SILENT_AFTER;
        let since = entries.telling.filter(goes_on).map_or(now, |(since, _)| since);
        entries.telling = Some((since, now));
        since.elapsed() > SILENT_AFTER
    }

    /// Returns each member whose reachability changed since the last call, and `true` if it is now
    /// unreachable.
    fn changes(&self, silent: BTreeSet<NodeId>) -> Vec<(NodeId, bool)> {
        let mut entries = self.0.write();
        let Entries { current, peers, logged_silent, .. } = &mut *entries;
        // Exclude the leader, which never responds to itself.
        let silent = silent.intersection(peers).copied().collect();
        let before = std::mem::replace(logged_silent, silent);
        let is_member = |node_id: &NodeId| current.contains_key(node_id);
        let changed = before.symmetric_difference(logged_silent).copied().filter(is_member);
        changed.map(|node_id| (node_id, logged_silent.contains(&node_id))).collect()
    }

    /// Reads the unreachable and draining nodes from a heartbeat.
    pub(crate) fn hear_silent(&self, header: &MetadataMap) {
        let silent = header.get_all(SILENT).iter().filter_map(|it| it.to_str().ok()?.parse().ok());
        let draining = header.get(DRAINING).and_then(|it| it.to_str().ok()?.parse().ok());
        let mut entries = self.0.write();
        entries.told_silent = silent.collect();
        entries.draining = draining.map(|node_id| (node_id, Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn at(port: u16) -> Node {
        Node { peer_address: format!("host:{port}"), ..Node::default() }
    }

    fn membership(ports: [u16; 2]) -> Membership {
        let nodes: BTreeMap<u64, Node> = (1..).zip(ports.map(at)).collect();
        Membership::new(vec![BTreeSet::from([1, 2])], nodes).expect("valid membership")
    }

    #[test]
    fn the_newest_address_of_a_member_is_used() {
        let directory = Directory::default();
        directory.follow(&membership([1, 2]));
        directory.move_to(2, at(3));
        directory.follow(&membership([4, 2]));
        assert_eq!([1, 2].map(|id| directory.get(id)), [Some(at(4)), Some(at(3))]);
        directory.follow(&membership([4, 5]));
        assert_eq!(directory.get(2), Some(at(5)));
        assert_eq!(directory.get(3), None);
    }

    #[test]
    fn the_log_tells_once_who_is_silent() {
        let directory = Directory::default();
        directory.follow(&membership([1, 2]));
        directory.note_peer(2);
        let changes = |silent: &[NodeId]| directory.changes(silent.iter().copied().collect());
        assert_eq!(changes(&[1, 2]), [(2, true)], "node 1 is the leader");
        assert!(changes(&[1, 2]).is_empty());
        assert_eq!(changes(&[1]), [(2, false)]);
    }

    #[test]
    fn followers_hear_from_the_leader_who_is_silent() {
        let (leader, follower) = (Directory::default(), Directory::default());
        leader.follow(&membership([1, 2]));
        let tell = || {
            let mut header = MetadataMap::new();
            leader.tell_silent(&mut header);
            follower.hear_silent(&header);
            follower.told_silent()
        };
        assert_eq!(tell(), BTreeSet::from([1, 2]));
        leader.note_answer(2);
        assert_eq!(tell(), BTreeSet::from([1]));
    }
}

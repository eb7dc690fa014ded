//! Where each member is, with which volume, and whether it answers.
//!
//! The group's membership says where. A member that has moved says it itself until the membership follows,
//! which takes a leader: without that, a group of which all members have moved would never elect one.
//!
//! Only the leader hears of all members. It tells the others with each heartbeat who is silent, and who is being
//! drained.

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

/// After this time, the process of a node that was about to stop has ended, and the others have noticed.
pub(crate) const STOP_TIME: Duration = Duration::from_secs(15);
/// A member that has not answered for this long counts as silent.
const SILENT_AFTER: Duration = Duration::from_secs(2);
/// In the header of a heartbeat, once for each silent member: its node id. The leader counts as one.
const SILENT: &str = "raftmq-silent";
/// In the header of a heartbeat: the id of the node that is being drained.
const DRAINING: &str = "raftmq-draining";

/// Shared by all connections of a node.
#[derive(Clone, Default)]
pub(crate) struct Directory(Arc<RwLock<Entries>>);

#[derive(Default)]
struct Entries {
    current: BTreeMap<NodeId, Node>,
    /// The last membership. What is new in it is newer than what a member said.
    recorded: BTreeMap<NodeId, Node>,
    /// When each member last answered this node.
    answered: BTreeMap<NodeId, Instant>,
    /// Members that are silent according to the last heartbeat of the leader.
    told_silent: BTreeSet<NodeId>,
    /// The node that is being drained, and when this node last heard of that.
    draining: Option<(NodeId, Instant)>,
    /// Other nodes to which this one has connected, also those that are no members any more: never many.
    peers: BTreeSet<NodeId>,
    /// Since when this node has told others who is silent, and when it last did.
    telling: Option<(Instant, Instant)>,
    /// Members that are silent according to the log lines of this node.
    logged_silent: BTreeSet<NodeId>,
}

impl Directory {
    /// The member as it is to be reached now.
    pub(crate) fn get(&self, node_id: NodeId) -> Option<Node> {
        self.0.read().current.get(&node_id).cloned()
    }

    /// Every member, by node id.
    pub(crate) fn nodes(&self) -> BTreeMap<NodeId, Node> {
        self.0.read().current.clone()
    }

    /// The membership is now this one.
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

    /// A member has said, and proved, that it is there now.
    pub(crate) fn move_to(&self, node_id: NodeId, node: Node) {
        self.0.write().current.insert(node_id, node);
    }

    /// This node connects to another one.
    pub(crate) fn note_peer(&self, node_id: NodeId) {
        self.0.write().peers.insert(node_id);
    }

    /// The member has answered this node.
    pub(crate) fn note_answer(&self, node_id: NodeId) {
        self.0.write().answered.insert(node_id, Instant::now());
    }

    /// Members that have not answered this node lately, itself included.
    pub(crate) fn silent(&self) -> BTreeSet<NodeId> {
        let entries = self.0.read();
        let answers = |node_id: &NodeId| {
            entries.answered.get(node_id).is_some_and(|at| at.elapsed() <= SILENT_AFTER)
        };
        entries.current.keys().copied().filter(|node_id| !answers(node_id)).collect()
    }

    /// Members that have not answered the leader lately, according to its last heartbeat.
    pub(crate) fn told_silent(&self) -> BTreeSet<NodeId> {
        self.0.read().told_silent.clone()
    }

    /// This node leads, and has let a node stop.
    pub(crate) fn note_draining(&self, node_id: NodeId) {
        self.0.write().draining = Some((node_id, Instant::now()));
    }

    /// The node that is being drained.
    pub(crate) fn draining(&self) -> Option<NodeId> {
        let (node_id, since) = self.0.read().draining?;
        (since.elapsed() < STOP_TIME).then_some(node_id)
    }

    /// Says in the header of a heartbeat who is silent or being drained, and in the log when the former changes.
    pub(crate) fn tell_silent(&self, header: &mut MetadataMap) {
        if let Some(node_id) = self.draining() {
            header.insert(DRAINING, node_id.into());
        }
        let silent = self.silent();
        for node_id in &silent {
            header.append(SILENT, (*node_id).into());
        }
        // Those that did not vote for a new leader have not had the time to answer it.
        if !self.has_led_for_long() {
            return;
        }
        for (node_id, is_silent) in self.changes(silent) {
            match is_silent {
                true => tracing::warn!(node_id, "a node does not answer"),
                false => tracing::info!(node_id, "a node answers again"),
            }
        }
    }

    /// Whether every running node has had time to answer the heartbeats of this node.
    fn has_led_for_long(&self) -> bool {
        let (now, mut entries) = (Instant::now(), self.0.write());
        let goes_on = |(_, last): &(Instant, Instant)| last.elapsed() <= SILENT_AFTER;
        let since = entries.telling.filter(goes_on).map_or(now, |(since, _)| since);
        entries.telling = Some((since, now));
        since.elapsed() > SILENT_AFTER
    }

    /// The members that have stopped or resumed answering since the last call, and whether each is silent now.
    fn changes(&self, silent: BTreeSet<NodeId>) -> Vec<(NodeId, bool)> {
        let mut entries = self.0.write();
        let Entries { current, peers, logged_silent, .. } = &mut *entries;
        // The leader itself never answers.
        let silent = silent.intersection(peers).copied().collect();
        let before = std::mem::replace(logged_silent, silent);
        let is_member = |node_id: &NodeId| current.contains_key(node_id);
        let changed = before.symmetric_difference(logged_silent).copied().filter(is_member);
        changed.map(|node_id| (node_id, logged_silent.contains(&node_id))).collect()
    }

    /// Notes what the leader says in the header of a heartbeat.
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
        Membership::new(vec![BTreeSet::from([1, 2])], nodes).expect("a membership")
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

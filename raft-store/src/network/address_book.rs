//! Tracks each member's address, volume (data directory) and reachability.
//!
//! Addresses come from the membership. A member that has moved announces its new address directly
//! until the membership is updated, because that update needs a leader. Otherwise a group whose
//! members have all moved could never elect one.
//!
//! Only the leader is in contact with all members, so its heartbeats list the unreachable members
//! and the draining node, which is about to stop.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::net;
use raftmq_env::sync::RwLock;
use raftmq_env::time::Instant;
use raftmq_proto::raftmq as wire;
use tokio::sync::watch;

use crate::types::{Membership, Node, NodeId};

/// The time in which a stopping node is expected to exit and its peers to notice.
pub(crate) const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// The time without a response after which a member is unreachable.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The member addresses and reachability, shared by all connections of a node.
#[derive(Clone, Default)]
pub(crate) struct AddressBook(Arc<RwLock<Entries>>);

#[derive(Default)]
struct Entries {
    current: BTreeMap<NodeId, Node>,
    /// The last membership. A record that changes in it overrides an announced address.
    recorded: BTreeMap<NodeId, Node>,
    /// The time of each member's last response, and whether its host has refused a connection
    /// since.
    last_response: BTreeMap<NodeId, (Instant, bool)>,
    /// The members that respond to this leader, but cannot forward requests to it.
    cut_off: BTreeSet<NodeId>,
    /// The unreachable members according to the leader's last heartbeat.
    reported_unreachable: BTreeSet<NodeId>,
    /// The draining node, and the time of the last report about it.
    draining: Option<(NodeId, Instant)>,
    /// The error of the last failed request to each member that has not recovered since.
    last_error: BTreeMap<NodeId, String>,
    /// Signals the events that [`AddressBook::next_change`] waits for.
    changes: watch::Sender<()>,
}

impl Entries {
    fn record_response(&mut self, node_id: NodeId) {
        let now = Instant::now();
        let previous = self.last_response.insert(node_id, (now, false));
        if previous.is_none_or(|(at, is_refused)| is_refused || now - at > UNREACHABLE_TIMEOUT) {
            self.last_error.remove(&node_id);
            self.changes.send_replace(());
        }
    }
}

impl AddressBook {
    /// Returns the current record of a member.
    pub(crate) fn get(&self, node_id: NodeId) -> Option<Node> {
        self.0.read().current.get(&node_id).cloned()
    }

    /// Returns all members by node id.
    pub(crate) fn nodes(&self) -> BTreeMap<NodeId, Node> {
        self.0.read().current.clone()
    }

    /// Applies the records that changed since the previous membership.
    pub(crate) fn update_membership(&self, membership: &Membership) {
        let recorded: BTreeMap<NodeId, Node> =
            membership.nodes().map(|(node_id, node)| (*node_id, node.clone())).collect();
        let mut entries = self.0.write();
        // The voters or the leader may have changed even if no record has.
        entries.changes.send_replace(());
        if entries.recorded == recorded {
            return;
        }
        let Entries { current, recorded: before, last_response, .. } = &mut *entries;
        current.retain(|node_id, _| recorded.contains_key(node_id));
        last_response.retain(|node_id, _| recorded.contains_key(node_id));
        for (node_id, node) in &recorded {
            if before.get(node_id) != Some(node) {
                // A follower first contacts the others in an election, which must not wait for DNS.
                net::remember(&node.peer_address);
                current.insert(*node_id, node.clone());
            }
        }
        *before = recorded;
    }

    /// Overrides a member's record with a verified new address.
    pub(crate) fn set_address(&self, node_id: NodeId, node: Node) {
        net::remember(&node.peer_address);
        self.0.write().current.insert(node_id, node);
    }

    /// Records why a heartbeat, an append or a snapshot did not reach a member.
    pub(crate) fn record_error(&self, node_id: NodeId, error: &str) {
        self.0.write().last_error.insert(node_id, error.to_owned());
    }

    /// Returns the last recorded error of a member, unless the member has recovered since.
    pub(crate) fn last_error(&self, node_id: NodeId) -> Option<String> {
        self.0.read().last_error.get(&node_id).cloned()
    }

    /// Records a response to an append or a snapshot, which shows that replication works.
    pub(crate) fn record_replication(&self, node_id: NodeId) {
        let mut entries = self.0.write();
        entries.last_error.remove(&node_id);
        entries.record_response(node_id);
    }

    pub(crate) fn record_response(&self, node_id: NodeId) {
        self.0.write().record_response(node_id);
    }

    /// Records whether a member cannot reach this leader. It then counts as unreachable, so that
    /// routes lead clients to other nodes.
    pub(crate) fn set_cut_off(&self, node_id: NodeId, is_cut_off: bool) {
        let mut entries = self.0.write();
        let has_changed = if is_cut_off {
            entries.cut_off.insert(node_id)
        } else {
            entries.cut_off.remove(&node_id)
        };
        if has_changed {
            entries.changes.send_replace(());
        }
    }

    /// Records that a member's host refused a connection. No process listens there, so the member
    /// is unreachable without waiting for `UNREACHABLE_TIMEOUT`.
    pub(crate) fn record_refusal(&self, node_id: NodeId) {
        let mut entries = self.0.write();
        if let Some((_, is_refused)) = entries.last_response.get_mut(&node_id)
            && !std::mem::replace(is_refused, true)
        {
            entries.changes.send_replace(());
        }
    }

    /// Returns a future that completes once the membership, [`Self::unreachable`] or the leader's
    /// [`Self::draining`] may have changed since this call.
    pub(crate) fn next_change(&self) -> impl Future<Output = ()> + use<> {
        let entries = self.0.read();
        let mut changes = entries.changes.subscribe();
        let responses = entries.last_response.values().map(|(at, _)| (*at, UNREACHABLE_TIMEOUT));
        let timeouts = responses.chain(entries.draining.map(|(_, since)| (since, STOP_TIMEOUT)));
        let earliest = timeouts.filter_map(|(at, timeout)| timeout.checked_sub(at.elapsed())).min();
        // A member is still reachable at the instant at which its timeout ends.
        let wait = earliest.map_or(Duration::MAX, |remaining| remaining + Duration::from_millis(1));
        async move {
            let _ = tokio::time::timeout(wait, changes.changed()).await;
        }
    }

    /// Returns the time since a member last responded to this node.
    pub(crate) fn silence(&self, node_id: NodeId) -> Option<Duration> {
        self.0.read().last_response.get(&node_id).map(|(at, _)| at.elapsed())
    }

    /// Returns the members that have not responded recently, including this node.
    pub(crate) fn unreachable(&self) -> BTreeSet<NodeId> {
        let entries = self.0.read();
        let is_reachable =
            |node_id: &NodeId| {
                entries.last_response.get(node_id).is_some_and(|(at, is_refused)| {
                    !is_refused && at.elapsed() <= UNREACHABLE_TIMEOUT
                }) && !entries.cut_off.contains(node_id)
            };
        entries.current.keys().copied().filter(|node_id| !is_reachable(node_id)).collect()
    }

    /// Returns the unreachable members according to the leader's last heartbeat.
    pub(crate) fn reported_unreachable(&self) -> BTreeSet<NodeId> {
        self.0.read().reported_unreachable.clone()
    }

    /// Records that this node, as leader, has approved the stop of a node.
    pub(crate) fn record_draining(&self, node_id: NodeId) {
        let mut entries = self.0.write();
        entries.draining = Some((node_id, Instant::now()));
        entries.changes.send_replace(());
    }

    /// Returns the node that is being drained.
    pub(crate) fn draining(&self) -> Option<NodeId> {
        let (node_id, since) = self.0.read().draining?;
        (since.elapsed() < STOP_TIMEOUT).then_some(node_id)
    }

    /// Writes the unreachable and draining nodes to a heartbeat.
    pub(crate) fn write_heartbeat(&self, heartbeat: &mut wire::Heartbeat) {
        heartbeat.draining_node_id = self.draining();
        heartbeat.unreachable_node_ids = self.unreachable().into_iter().collect();
    }

    /// Reads the unreachable and draining nodes from a heartbeat.
    pub(crate) fn read_heartbeat(&self, heartbeat: &wire::Heartbeat) {
        let mut entries = self.0.write();
        entries.reported_unreachable = heartbeat.unreachable_node_ids.iter().copied().collect();
        entries.draining = heartbeat.draining_node_id.map(|node_id| (node_id, Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn node_at(port: u16) -> Node {
        Node { peer_address: format!("host:{port}"), ..Node::default() }
    }

    fn membership(ports: [u16; 2]) -> Membership {
        let nodes: BTreeMap<u64, Node> = (1..).zip(ports.map(node_at)).collect();
        Membership::new(vec![BTreeSet::from([1, 2])], nodes).expect("valid membership")
    }

    #[test]
    fn the_newest_address_of_a_member_is_used() {
        let address_book = AddressBook::default();
        address_book.update_membership(&membership([1, 2]));
        address_book.set_address(2, node_at(3));
        address_book.update_membership(&membership([4, 2]));
        assert_eq!([1, 2].map(|id| address_book.get(id)), [Some(node_at(4)), Some(node_at(3))]);
        address_book.update_membership(&membership([4, 5]));
        assert_eq!(address_book.get(2), Some(node_at(5)));
        assert_eq!(address_book.get(3), None);
    }

    #[tokio::test(start_paused = true)]
    async fn reachability_changes_are_signalled_and_routine_responses_are_not() {
        use futures::FutureExt;

        let address_book = AddressBook::default();
        let is_signalled = |event: fn(&AddressBook, NodeId)| {
            let change = address_book.next_change();
            event(&address_book, 2);
            change.now_or_never().is_some()
        };
        assert!(is_signalled(AddressBook::record_response));
        assert!(!is_signalled(AddressBook::record_response));
        assert!(is_signalled(AddressBook::record_refusal));
        assert!(!is_signalled(AddressBook::record_refusal));
        assert!(is_signalled(AddressBook::record_response));
        assert!(is_signalled(AddressBook::record_draining));
        // Silence raises no event, so the wait ends with the member's timeout.
        tokio::time::timeout(2 * UNREACHABLE_TIMEOUT, address_book.next_change()).await.unwrap();
    }

    #[test]
    fn replication_error_outlasts_heartbeats_but_not_a_successful_append() {
        let address_book = AddressBook::default();
        address_book.record_response(2);
        address_book.record_error(2, "append response timed out");
        address_book.record_response(2);
        assert!(address_book.last_error(2).is_some());
        address_book.record_replication(2);
        assert_eq!(address_book.last_error(2), None);
    }

    #[test]
    fn heartbeats_report_unreachable_members_to_followers() {
        let leader = AddressBook::default();
        let follower = AddressBook::default();
        leader.update_membership(&membership([1, 2]));
        let send_heartbeat = || {
            let mut heartbeat = wire::Heartbeat::default();
            leader.write_heartbeat(&mut heartbeat);
            follower.read_heartbeat(&heartbeat);
            follower.reported_unreachable()
        };
        assert_eq!(send_heartbeat(), BTreeSet::from([1, 2]));
        leader.record_response(2);
        assert_eq!(send_heartbeat(), BTreeSet::from([1]));
    }
}

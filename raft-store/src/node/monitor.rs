//! Logs unreachable peers, failing replication, a missing leader and the problems of this node.
//!
//! These lines replace openraft's warnings about failed requests, which servers do not log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use openraft::ServerState;

use super::{Member, match_index};
use crate::network::probe::fetch_verified_status;
use crate::outages::{Outage, OutageLog};
use crate::timer::sleep_aligned;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Logs the outages that this node observes, until it stops.
pub(super) fn log_outages(member: Arc<Member>) -> BoxFuture<'static, ()> {
    Box::pin(poll_outages(member))
}

async fn poll_outages(member: Arc<Member>) {
    let mut log = OutageLog::default();
    loop {
        sleep_aligned(POLL_INTERVAL).await;
        let mut current = if !member.is_member() {
            BTreeMap::new()
        } else if member.has_leader_contact() {
            known_to_leader(&member)
        } else {
            Box::pin(probe_peers(&member)).await
        };
        for problem in member.current_problems() {
            current.insert(Outage::Problem(problem.kind(), problem.subject), problem.summary);
        }
        // A node that was removed does not count as reachable again.
        log.retain(|outage| match outage {
            Outage::Peer(node_id, _) | Outage::Replication(node_id, _) => {
                member.is_member() && member.address_book.get(*node_id).is_some()
            }
            Outage::Leader => member.is_member(),
            Outage::Problem(..) => true,
        });
        // The outage of a node that was replaced continues, or ends, at its new address.
        let address = |node_id, old: String| {
            member.address_book.get(node_id).map_or(old, |node| node.peer_address)
        };
        log.rename(|outage| match outage {
            _ if current.contains_key(&outage) => outage,
            Outage::Peer(node_id, old) => Outage::Peer(node_id, address(node_id, old)),
            Outage::Replication(node_id, old) => {
                Outage::Replication(node_id, address(node_id, old))
            }
            other => other,
        });
        log.update(&current);
    }
}

/// Returns the outages of peers according to the leader, which may be this node.
fn known_to_leader(member: &Member) -> BTreeMap<Outage, String> {
    let metrics = member.metrics();
    let is_leader = metrics.state == ServerState::Leader;
    let mut outages = BTreeMap::new();
    for peer in member.members().into_iter().filter(|peer| peer.node_id != member.config.node_id) {
        let error = if is_leader { member.address_book.last_error(peer.node_id) } else { None };
        if peer.unreachable {
            let outage = Outage::Peer(peer.node_id, peer.peer_address);
            let silent = || "the leader gets no response to its heartbeats".to_owned();
            outages.insert(outage, error.unwrap_or_else(silent));
        } else if let Some(error) = error {
            let outage = Outage::Replication(peer.node_id, peer.peer_address);
            if match_index(&metrics, peer.node_id) < metrics.last_log_index {
                outages.insert(outage, error);
            }
        }
    }
    outages
}

/// Returns the outages of a node without a leader, which has to ask its peers itself.
async fn probe_peers(member: &Member) -> BTreeMap<Outage, String> {
    let mut peers = member.address_book.nodes();
    peers.remove(&member.config.node_id);
    let probes = peers.into_iter().map(|(node_id, node)| async move {
        let error = fetch_verified_status(&node).await.err()?;
        Some((Outage::Peer(node_id, node.peer_address), error.to_string()))
    });
    let unreachable = join_all(probes).await.into_iter().flatten();
    unreachable.chain([(Outage::Leader, String::new())]).collect()
}

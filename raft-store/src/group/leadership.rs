//! Tracks the current leader, and transfers leadership (Raft thesis §3.10).
//!
//! A leader serves requests only after it has applied all entries committed before its term (Raft
//! thesis §6.4). If a follower's connection from the leader breaks and the leader's port refuses
//! connections, the follower starts an election without waiting for the election timeout.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::ReadPolicy;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::TransferLeaderRequest;
use tokio::sync::oneshot;
use tokio::sync::watch;

use super::Member;
use super::RaftHandle;
use super::membership::answers_as;
use super::membership::matched;
use crate::network::directory::STOP_TIME;
use crate::types;
use crate::types::NodeId;
use crate::types::TypeConfig;

/// The delay between successive candidates for a dead leader, which avoids split votes.
const SUCCESSOR_STEP: Duration = Duration::from_millis(80);
/// The timeout of a connection probe. A host that is down does not refuse connections.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// The number of connection probes. A dying process closes its sockets one by one, so it may
/// briefly accept new connections after dropping old ones.
const PROBES: u32 = 5;
/// The delay between probes. The delays must total less than [`SUCCESSOR_STEP`].
const PROBE_INTERVAL: Duration = Duration::from_millis(15);
/// The polling interval while no leader is known or this node is not admitted.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum wait for the subscriber's writes before a transfer.
const PREPARE_TIMEOUT: Duration = Duration::from_millis(500);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's view of the group's leader.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Leadership {
    /// There is no leader, or it is unknown.
    #[default]
    None,
    /// This node is the leader, and has applied all entries committed before its term.
    Local {
        /// The leader's term.
        term: u64,
    },
    /// Another node is the leader.
    Remote {
        /// The leader's term.
        term: u64,
        /// The leader's node id.
        node_id: NodeId,
        /// The leader's peer address (`host:port`).
        peer_address: String,
    },
}

/// Spawns the task that derives the leadership from Raft's metrics and publishes it.
pub(super) fn watch(member: Arc<Member>) -> watch::Receiver<Leadership> {
    let (sender, receiver) = watch::channel(Leadership::None);
    let runtime = member.runtime.clone();
    runtime.spawn(async move {
        let mut metrics = member.raft.server_metrics();
        loop {
            let known = sender.borrow().clone();
            let leadership = current(&member, &known).await;
            sender.send_if_modified(|known| {
                let changed = *known != leadership;
                if changed {
                    tracing::info!(?leadership, "leadership changed");
                    metrics::counter!("raftmq_leader_changes_total").increment(1);
                    *known = leadership;
                }
                changed
            });
            // The timeout makes a new leader retry if it could not confirm its leadership yet.
            let wait_max = match *sender.borrow() {
                _ if !member.is_admitted() => CONFIRM_INTERVAL,
                Leadership::None => CONFIRM_INTERVAL,
                Leadership::Local { .. } | Leadership::Remote { .. } => Duration::MAX,
            };
            let changed = tokio::time::timeout(wait_max, WatchReceiver::changed(&mut metrics));
            let has_ended = tokio::select! {
                biased;
                changed = changed => matches!(changed, Ok(Err(_))),
                () = member.was_told.notified() => false,
            };
            if has_ended || sender.is_closed() {
                return;
            }
        }
    });
    receiver
}

/// Returns the current leadership. `known` is the last published value.
async fn current(member: &Member, known: &Leadership) -> Leadership {
    let metrics = member.server_metrics();
    member.directory.follow(metrics.membership_config.membership());
    member.note_others().await;
    if !member.is_admitted() {
        // Clients may still route to this node, which needs a leader to forward their requests to.
        return member.told_leadership.lock().clone();
    }
    let term = metrics.vote.leader_id.term;
    match metrics.current_leader {
        Some(leader) if leader == member.config.node_id => {
            if metrics.state != ServerState::Leader || member.is_quarantined() {
                return Leadership::None;
            }
            if *known == (Leadership::Local { term }) {
                return Leadership::Local { term };
            }
            // Wait until the first entry of this term, and so every earlier entry, is applied.
            match member.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
                Ok(_) => {
                    let bytes = member.shared.applied().open_segment.bytes;
                    member.unsealed_bytes.store(bytes, std::sync::atomic::Ordering::Relaxed);
                    Leadership::Local { term }
                }
                Err(error) => {
                    tracing::debug!(%error, "leadership is not confirmed yet");
                    Leadership::None
                }
            }
        }
        Some(leader) => match member.directory.get(leader) {
            Some(node) => {
                Leadership::Remote { term, node_id: leader, peer_address: node.peer_address }
            }
            // The leader's address is unknown until the membership has been replicated.
            None => member.told_leadership.lock().clone(),
        },
        None if !member.is_member() => member.told_leadership.lock().clone(),
        None => Leadership::None,
    }
}

/// See [`super::RaftHandle::transfer_leader`].
pub(super) async fn transfer(member: &Member, to: Option<NodeId>) -> Result<(), String> {
    // Prepare before choosing the target: a follower that has those entries takes over sooner.
    prepare(member).await;
    let metrics = member.metrics();
    let own = member.config.node_id;
    if metrics.state != ServerState::Leader || to == Some(own) {
        return Ok(());
    }
    let voters: BTreeSet<NodeId> = metrics.membership_config.membership().voter_ids().collect();
    let target = match to {
        Some(wanted) if !voters.contains(&wanted) => {
            return Err(format!("node {wanted} is not a voter of this broker group"));
        }
        Some(wanted) => {
            // Probe the target: a live node may not have responded to a new leader yet.
            let node = member.directory.get(wanted).unwrap_or_default();
            let answers = Box::pin(answers_as(&node)).await;
            answers.map_err(|_| format!("node {wanted} is unreachable"))?;
            wanted
        }
        // The unreachable set includes this node, so it is never chosen.
        None => successor(&voters, &member.directory.silent(), |id| matched(&metrics, id))
            .ok_or("no other voter is reachable")?,
    };
    member.raft.trigger().transfer_leader(target).await.map_err(|error| error.to_string())?;
    let wait = member.raft.wait(Some(TRANSFER_TIMEOUT));
    let handed_over = wait
        .metrics(
            |metrics| metrics.current_leader.is_some_and(|leader| leader != own),
            "another node is the leader",
        )
        .await;
    handed_over.map(drop).map_err(|_| {
        format!("node {target} did not take over within {} s", TRANSFER_TIMEOUT.as_secs())
    })
}

impl RaftHandle {
    /// Approves the stop of a node. Call this only on the leader. For 15 s, routes omit the node
    /// and no other node may stop; by then the node must have exited or renewed the approval.
    ///
    /// # Errors
    /// Fails if another node is about to stop, because the group could lose its quorum.
    pub fn let_stop(&self, node_id: NodeId) -> Result<(), String> {
        let mut stopping = self.member.stopping.lock();
        if let Some((other, since)) = *stopping
            && other != node_id
            && since.elapsed() < STOP_TIME
        {
            return Err(format!("node {other} is about to stop"));
        }
        *stopping = Some((node_id, raftmq_env::time::Instant::now()));
        self.member.directory.note_draining(node_id);
        Ok(())
    }
}

/// Returns the reachable voter with the longest log. A dead node's log can be just as long in an
/// idle group, and choosing it would leave the group leaderless until the next election.
fn successor(
    voters: &BTreeSet<NodeId>,
    silent: &BTreeSet<NodeId>,
    matched: impl Fn(NodeId) -> Option<u64>,
) -> Option<NodeId> {
    voters.difference(silent).copied().max_by_key(|node_id| matched(*node_id))
}

/// Notifies the transfer subscriber and waits for it; see [`super::RaftHandle::hand_overs`].
async fn prepare(member: &Member) {
    let leads = member.metrics().state == ServerState::Leader;
    let hand_overs = member.hand_overs.lock().clone();
    let Some(hand_overs) = hand_overs.filter(|_| leads) else { return };
    let (preparing, prepared) = oneshot::channel();
    let prepare = async {
        if hand_overs.send(preparing).await.is_ok() {
            // The subscriber signals completion by dropping the sender, which yields an error.
            let _ = prepared.await;
        }
    };
    if tokio::time::timeout(PREPARE_TIMEOUT, prepare).await.is_err() {
        tracing::warn!("timed out waiting for pending writes; transferring leadership anyway");
    }
}

impl Member {
    /// Handles a broken append stream from `leader`, which usually means that its process died.
    pub(crate) fn leader_connection_broke(self: &Arc<Self>, leader: NodeId) {
        tracing::info!(leader, "the leader's connection broke");
        let member = self.clone();
        self.runtime.spawn(async move { campaign_if_leader_is_dead(&member, leader).await });
    }
}

/// Starts an election if `leader` is still the known leader but refuses connections.
async fn campaign_if_leader_is_dead(member: &Member, leader: NodeId) {
    let before = member.metrics();
    let membership = before.membership_config.membership();
    let own = member.config.node_id;
    let Some(node) = member.directory.get(leader).filter(|_| member.may_lead()) else { return };
    let mut successors: Vec<u64> = membership.voter_ids().filter(|id| *id != leader).collect();
    successors.sort_unstable();
    let Some(rank) = successors.iter().position(|id| *id == own) else { return };

    if !refuses(&node.peer_address).await {
        return;
    }
    // Give up if the disk is too slow; the peers' disks probably are too. Reserve the term before
    // the staggered delay, because the flushes may complete simultaneously on all nodes.
    let reserved = member.log.reserve_term(before.vote.leader_id.term + 1);
    if !matches!(tokio::time::timeout(member.config.election.0, reserved).await, Ok(Ok(()))) {
        return;
    }
    tokio::time::sleep(SUCCESSOR_STEP * rank as u32).await;

    let now = member.metrics();
    if now.vote != before.vote || now.current_leader != Some(leader) {
        return;
    }
    tracing::info!(leader, "the leader refuses connections; starting an election");
    metrics::counter!("raftmq_elections_on_broken_connection_total").increment(1);
    // Simulate a leadership transfer, so that the leader's lease does not block the election.
    let request = TransferLeaderRequest::<TypeConfig>::new(
        now.vote,
        own,
        member.log.last().map(types::from_position),
    );
    match member.raft.handle_transfer_leader(request).await {
        Ok(Ok(())) => (),
        Ok(Err(error)) => tracing::debug!(%error, "failed to start an early election"),
        Err(error) => tracing::debug!(%error, "failed to start an early election"),
    }
}

/// Returns whether `address` refuses a connection within `PROBES` attempts.
async fn refuses(address: &str) -> bool {
    for _ in 0..PROBES {
        let connect = raftmq_env::net::Stream::connect(address);
        match tokio::time::timeout(PROBE_TIMEOUT, connect).await {
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => return true,
            // The connection was accepted, or accepted and immediately reset.
            Ok(_) => tokio::time::sleep(PROBE_INTERVAL).await,
            Err(_) => return false,
        }
    }
    false
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;

    /// In an idle group, a dead node's log is as long as the other logs.
    #[test]
    fn no_dead_node_takes_over() {
        let voters = BTreeSet::from([1, 2, 3, 4]);
        assert_eq!(successor(&voters, &BTreeSet::from([1, 4]), |_| Some(7)), Some(3));
        assert_eq!(successor(&voters, &voters, |_| Some(7)), None);
    }

    #[tokio::test]
    async fn what_takes_one_more_connection_and_closes_its_port_refuses() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let dying = tokio::spawn(async move { listener.accept().await.map(drop) });
        assert!(refuses(&address).await);
        dying.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn what_goes_on_listening_does_not_refuse() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert!(!refuses(&listener.local_addr().unwrap().to_string()).await);
    }
}

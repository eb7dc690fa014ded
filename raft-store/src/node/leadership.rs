//! Tracks the current leader, and transfers leadership (Raft thesis §3.10).
//!
//! A leader serves requests only after it has applied all entries committed before its term (Raft
//! thesis §6.4). If a follower's connection from the leader breaks and the leader's port refuses
//! connections, the follower starts an election without waiting for the election timeout.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use openraft::raft::TransferLeaderRequest;
use openraft::{ReadPolicy, ServerState};
use raftmq_env::time::Instant;
use tokio::sync::{oneshot, watch};

use super::{Member, Metrics, match_index};
use crate::error::MemberError;
use crate::network::address_book::STOP_TIMEOUT;
use crate::network::probe::fetch_verified_status;
use crate::types::{self, NodeId, TypeConfig};

/// The followers of a dead leader start their elections this far apart, to avoid split votes.
const ELECTION_STAGGER: Duration = Duration::from_millis(80);
/// The timeout of a connection probe. A host that is down neither accepts nor refuses connections.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// The number of connection probes. A dying process closes its sockets one by one, so it may
/// briefly accept new connections after dropping old ones.
const PROBE_ATTEMPTS: u32 = 5;
/// The delay between probes. The delays must total less than [`ELECTION_STAGGER`].
const PROBE_INTERVAL: Duration = Duration::from_millis(15);
/// The polling interval while no leader is known or the group has not admitted this node yet.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum wait, before a transfer, for the application to write leader-only state to the log.
const PREPARE_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum wait until the requested successor has applied its backlog.
const BACKLOG_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of unapplied entries with which a node can still lead. One entry takes at most a few
/// milliseconds to apply.
const BACKLOG_ENTRIES_MAX: u64 = 100;

/// Returns whether a node that has applied the entry `applied` is too far behind `committed` to lead.
pub(super) fn is_backlog(applied: u64, committed: u64) -> bool {
    committed > applied + BACKLOG_ENTRIES_MAX
}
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

fn log_change(node_id: NodeId, leadership: &Leadership) {
    match leadership {
        Leadership::None => tracing::info!(node_id, "node is waiting for a leader"),
        Leadership::Local { term } => tracing::info!(node_id, term, "node is the leader"),
        Leadership::Remote { term, node_id: leader_id, peer_address: leader_address } => {
            tracing::info!(node_id, term, leader_id, %leader_address, "node follows a leader");
        }
    }
}

/// Spawns the task that derives the leadership from Raft's metrics and publishes it.
pub(super) fn watch(member: Arc<Member>) -> watch::Receiver<Leadership> {
    let (sender, receiver) = watch::channel(Leadership::None);
    member.peer_runtime.clone().spawn(async move {
        let mut changes = member.role_changes.clone();
        loop {
            let published = sender.borrow().clone();
            let leadership = current(&member, &published).await;
            if leadership != published {
                log_change(member.config.node_id, &leadership);
                metrics::counter!("raftmq_leader_changes_total").increment(1);
                sender.send_replace(leadership);
            }
            // The timeout makes a new leader retry if it could not confirm its leadership yet.
            let must_poll = !member.is_admitted() || *sender.borrow() == Leadership::None;
            let wait_max = if must_poll { CONFIRM_INTERVAL } else { Duration::MAX };
            let changed = tokio::time::timeout(wait_max, changes.changed());
            let has_ended = tokio::select! {
                biased;
                changed = changed => matches!(changed, Ok(Err(_))),
                () = member.leadership_notify.notified() => false,
            };
            if has_ended || sender.is_closed() {
                return;
            }
        }
    });
    receiver
}

/// Returns the current leadership. `published` is the last published value.
async fn current(member: &Member, published: &Leadership) -> Leadership {
    let metrics = member.server_metrics();
    member.address_book.update_membership(metrics.membership_config.membership());
    member.update_site_roles(metrics.membership_config.membership());
    member.record_other_voters().await;
    if !member.is_admitted() {
        // Use the leader that peers report, so that this node can still forward client requests.
        return member.reported_leadership.lock().clone();
    }
    let term = metrics.vote.leader_id.term;
    match metrics.current_leader {
        Some(leader) if leader == member.config.node_id => {
            if metrics.state != ServerState::Leader || member.is_quarantined() {
                return Leadership::None;
            }
            if *published == (Leadership::Local { term }) {
                return Leadership::Local { term };
            }
            // Wait until the first entry of this term, and so every earlier entry, is applied.
            if let Err(error) = member.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
                tracing::debug!(%error, "leadership is not confirmed yet");
                return Leadership::None;
            }
            let applied = member.replica.lock().await.machine.applied_time();
            if !member.clock.start_term(applied, &member.other_voters()) {
                return Leadership::None;
            }
            let bytes = member.applied().open_segment.bytes;
            member.unsealed_bytes.store(bytes, std::sync::atomic::Ordering::Relaxed);
            Leadership::Local { term }
        }
        Some(leader) => match member.address_book.get(leader) {
            Some(node) => {
                Leadership::Remote { term, node_id: leader, peer_address: node.peer_address }
            }
            // Until the membership with the leader's address arrives, use what peers report.
            None => member.reported_leadership.lock().clone(),
        },
        None if !member.is_member() => member.reported_leadership.lock().clone(),
        None => Leadership::None,
    }
}

impl Member {
    /// Transfers leadership to `to`, or to the most up-to-date follower, and waits until another
    /// node leads (Raft thesis §3.10). Does nothing if this node is not the leader.
    ///
    /// # Errors
    /// Fails if no reachable voter can take over, if `to` has a backlog of unapplied entries, or if the
    /// transfer times out.
    pub async fn transfer_leader(&self, to: Option<NodeId>) -> Result<(), MemberError> {
        let metrics = self.metrics();
        let own_id = self.config.node_id;
        if metrics.state != ServerState::Leader || to == Some(own_id) {
            return Ok(());
        }
        let voters: BTreeSet<NodeId> = metrics.membership_config.membership().voter_ids().collect();
        if let Some(target) = to {
            if !voters.contains(&target) {
                return Err(MemberError::NotVoter(target));
            }
            Box::pin(self.wait_until_current(target)).await?;
        }
        // The application may append entries here, so compare the followers' logs only afterwards.
        prepare(self).await;
        let metrics = self.metrics();
        let rank = |id| (!self.health.is_demoted(id), match_index(&metrics, id));
        // The unreachable set includes this node, so it is never chosen.
        let target =
            to.or_else(|| choose_successor(&voters, &self.address_book.unreachable(), rank));
        let target = target.ok_or(MemberError::NoSuccessor)?;
        self.raft.trigger().transfer_leader(target).await.map_err(MemberError::raft)?;
        let wait = self.raft.wait(Some(TRANSFER_TIMEOUT));
        let has_moved = |metrics: &Metrics| metrics.current_leader.is_some_and(|id| id != own_id);
        let transferred = wait.metrics(has_moved, "another node is the leader").await;
        transferred.map(drop).map_err(|_| MemberError::TransferTimeout {
            node_id: target,
            timeout_s: TRANSFER_TIMEOUT.as_secs(),
        })
    }

    /// Waits until a voter has no backlog of unapplied entries. It probes the voter, because a live node
    /// may not have responded to a new leader yet.
    async fn wait_until_current(&self, node_id: NodeId) -> Result<(), MemberError> {
        let node = self.address_book.get(node_id).unwrap_or_default();
        let started = Instant::now();
        loop {
            let applied = self.applied().index();
            let status = fetch_verified_status(&node).await;
            let status = status.map_err(|_| MemberError::Unreachable(node_id))?;
            if !is_backlog(status.applied_index, applied) {
                return Ok(());
            }
            if started.elapsed() >= BACKLOG_TIMEOUT {
                let entries = applied - status.applied_index;
                return Err(MemberError::Backlog { node_id, entries });
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
    }

    /// Approves the stop of a node. Call this only on the leader. For 15 s, client routes avoid the
    /// node and no other node may stop; by then it must have exited or renewed the approval.
    ///
    /// # Errors
    /// Fails if another node is about to stop, because the group could lose its quorum.
    pub fn approve_stop(&self, node_id: NodeId) -> Result<(), MemberError> {
        let mut stopping = self.stopping.lock();
        if let Some((other, since)) = *stopping
            && other != node_id
            && since.elapsed() < STOP_TIMEOUT
        {
            return Err(MemberError::OtherNodeStopping(other));
        }
        *stopping = Some((node_id, Instant::now()));
        self.address_book.record_draining(node_id);
        Ok(())
    }

    /// Handles the end of the append connection from `leader`, whose process may have died.
    pub(crate) fn on_leader_disconnected(self: &Arc<Self>, leader: NodeId) {
        tracing::debug!(leader, "the leader's append connection closed");
        let member = self.clone();
        self.peer_runtime.spawn(async move { campaign_if_leader_is_dead(&member, leader).await });
    }
}

/// Returns the reachable voter with the highest rank. A dead node's log can be just as long in an
/// idle group, and choosing it would leave the group leaderless until the next election.
fn choose_successor<R: Ord>(
    voters: &BTreeSet<NodeId>,
    unreachable: &BTreeSet<NodeId>,
    rank: impl Fn(NodeId) -> R,
) -> Option<NodeId> {
    voters.difference(unreachable).copied().max_by_key(|node_id| rank(*node_id))
}

/// Announces a transfer to the application's subscriber, if any, and waits for its last log writes.
pub(super) async fn prepare(member: &Member) {
    if member.metrics().state != ServerState::Leader {
        return;
    }
    let Some(subscriber) = member.transfer_subscriber.lock().clone() else { return };
    let (preparing, prepared) = oneshot::channel();
    let prepare = async {
        if subscriber.send(preparing).await.is_ok() {
            // The subscriber signals completion by dropping the sender, which yields an error.
            let _ = prepared.await;
        }
    };
    if tokio::time::timeout(PREPARE_TIMEOUT, prepare).await.is_err() {
        tracing::warn!("timed out waiting for pending writes; transferring leadership anyway");
    }
}

/// Starts an election if `leader` is still the known leader but refuses connections.
async fn campaign_if_leader_is_dead(member: &Member, leader: NodeId) {
    let before = member.metrics();
    let own_id = member.config.node_id;
    if !member.may_lead() {
        return;
    }
    let Some(node) = member.address_book.get(leader) else { return };
    let voters: BTreeSet<NodeId> = before.membership_config.voter_ids().collect();
    let rank = voters.iter().filter(|id| **id != leader).position(|id| *id == own_id);
    let Some(rank) = rank else { return };
    let rank = if member.is_demoted() { rank + voters.len() } else { rank };

    if !refuses_connections(&node.peer_address).await {
        return;
    }
    // Flush the next term's vote before the staggered delay: afterwards, slow flushes could finish
    // together and split the vote. Give up if the disk is too slow; the peers' probably are too.
    let reserved = member.log.reserve_term(before.vote.leader_id.term + 1);
    if !matches!(tokio::time::timeout(member.config.election.0, reserved).await, Ok(Ok(()))) {
        return;
    }
    tokio::time::sleep(ELECTION_STAGGER * rank as u32).await;

    let now = member.metrics();
    if now.vote != before.vote || now.current_leader != Some(leader) {
        return;
    }
    let leader_id = leader;
    let leader_address = &node.peer_address;
    tracing::info!(leader_id, %leader_address, "the leader refuses connections; starting an election");
    metrics::counter!("raftmq_elections_on_broken_connection_total").increment(1);
    // Simulate a leadership transfer, so that the leader's lease does not block the election.
    let last_log_id = member.log.last().map(types::from_position);
    let request = TransferLeaderRequest::<TypeConfig>::new(now.vote, own_id, last_log_id);
    let result = member.raft.handle_transfer_leader(request).await;
    tracing::debug!(?result, "requested an early election");
}

/// Returns whether `address` refuses a connection within `PROBE_ATTEMPTS` attempts.
async fn refuses_connections(address: &str) -> bool {
    for _ in 0..PROBE_ATTEMPTS {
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
    fn unreachable_node_is_not_chosen_as_successor() {
        let voters = BTreeSet::from([1, 2, 3, 4]);
        assert_eq!(choose_successor(&voters, &BTreeSet::from([1, 4]), |_| Some(7)), Some(3));
        assert_eq!(choose_successor(&voters, &voters, |_| Some(7)), None);
    }

    #[tokio::test]
    async fn probe_detects_a_port_that_closes_after_one_accept() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let dying = tokio::spawn(async move { listener.accept().await.map(drop) });
        assert!(refuses_connections(&address).await);
        dying.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn probe_does_not_report_a_listening_port() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        assert!(!refuses_connections(&listener.local_addr().unwrap().to_string()).await);
    }
}

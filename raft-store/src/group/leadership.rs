//! Who leads, and handing that over.
//!
//! A node counts as the serving leader only after it has applied everything committed before its
//! term: only then may it decide. When the leader's process dies, its connections break; a follower
//! that sees that and cannot connect again stands for election at once instead of waiting for the
//! silence to grow long.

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

/// How much longer than the one before it each successor of a dead leader waits.
const SUCCESSOR_STEP: Duration = Duration::from_millis(80);
/// Longest wait for a refused connection; a host that is gone does not refuse.
const PROBE_TIMEOUT: Duration = Duration::from_millis(100);
/// How often the connection is tried. A process that is being killed loses its connections one after the
/// other, and may take new ones a moment longer than it keeps the old.
const PROBES: u32 = 5;
/// Time between two tries: all of them take less than [`SUCCESSOR_STEP`].
const PROBE_INTERVAL: Duration = Duration::from_millis(15);
/// Time between two looks while nobody is known to lead.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);
/// Longest wait for what is written before a hand-over.
const PREPARE_TIMEOUT: Duration = Duration::from_millis(500);
/// Longest wait for a hand-over.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);

/// Who leads the group, as this node knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Leadership {
    /// Nobody, or not known.
    #[default]
    None,
    /// This node, in this term; everything committed before has been applied.
    Local {
        /// The leader's term.
        term: u64,
    },
    /// Another node.
    Remote {
        /// Its term.
        term: u64,
        /// Its node id.
        node_id: NodeId,
        /// `host:port` of its peer port.
        peer_address: String,
    },
}

/// Follows Raft's own view and publishes it.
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
            // A leader that could not yet confirm its leadership retries automatically.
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

/// What Raft says now; `known` is what was published last.
async fn current(member: &Member, known: &Leadership) -> Leadership {
    let metrics = member.server_metrics();
    member.directory.follow(metrics.membership_config.membership());
    member.note_others().await;
    if !member.is_admitted() {
        // Clients that still have this node in their routes get answers.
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
            // Waits until the first entry of this term is applied, and so everything before it.
            match member.raft.ensure_linearizable(ReadPolicy::ReadIndex).await {
                Ok(_) => {
                    let bytes = member.shared.applied().open_segment.bytes;
                    member.unsealed_bytes.store(bytes, std::sync::atomic::Ordering::Relaxed);
                    Leadership::Local { term }
                }
                Err(error) => {
                    tracing::debug!(%error, "not serving yet");
                    Leadership::None
                }
            }
        }
        Some(leader) => match member.directory.get(leader) {
            Some(node) => {
                Leadership::Remote { term, node_id: leader, peer_address: node.peer_address }
            }
            // The members arrive with the log.
            None => member.told_leadership.lock().clone(),
        },
        None if !member.is_member() => member.told_leadership.lock().clone(),
        None => Leadership::None,
    }
}

/// See [`super::RaftHandle::transfer_leader`].
pub(super) async fn transfer(member: &Member, to: Option<NodeId>) -> Result<(), String> {
    // Before a follower is chosen: one that has this, too, takes over sooner.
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
            // Asked, since one that lives may not have answered yet if this node has just begun to lead.
            let node = member.directory.get(wanted).unwrap_or_default();
            let answers = Box::pin(answers_as(&node)).await;
            answers.map_err(|_| format!("node {wanted} does not answer"))?;
            wanted
        }
        // This node counts as silent.
        None => successor(&voters, &member.directory.silent(), |id| matched(&metrics, id))
            .ok_or("no other voter answers")?,
    };
    member.raft.trigger().transfer_leader(target).await.map_err(|error| error.to_string())?;
    let wait = member.raft.wait(Some(TRANSFER_TIMEOUT));
    let handed_over = wait
        .metrics(
            |metrics| metrics.current_leader.is_some_and(|leader| leader != own),
            "another node leads",
        )
        .await;
    handed_over.map(drop).map_err(|_| {
        format!("node {target} did not take over within {} s", TRANSFER_TIMEOUT.as_secs())
    })
}

impl RaftHandle {
    /// Lets a node stop. Only the leader may decide that. For some seconds, routes leave the node out and no other node may
    /// stop. By then its process must have ended, or it must have asked again.
    ///
    /// # Errors
    /// Another node is about to stop: the group might lose its majority.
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

/// The voter with the longest log. None that is `silent`: until the others notice that it does not take over, nobody leads.
/// Its log may be as long as the others', if little was stored since it died.
fn successor(
    voters: &BTreeSet<NodeId>,
    silent: &BTreeSet<NodeId>,
    matched: impl Fn(NodeId) -> Option<u64>,
) -> Option<NodeId> {
    voters.difference(silent).copied().max_by_key(|node_id| matched(*node_id))
}

/// See [`super::RaftHandle::hand_overs`].
async fn prepare(member: &Member) {
    let leads = member.metrics().state == ServerState::Leader;
    let hand_overs = member.hand_overs.lock().clone();
    let Some(hand_overs) = hand_overs.filter(|_| leads) else { return };
    let (preparing, prepared) = oneshot::channel();
    let prepare = async {
        if hand_overs.send(preparing).await.is_ok() {
            // It is dropped, which counts as an error.
            let _ = prepared.await;
        }
    };
    if tokio::time::timeout(PREPARE_TIMEOUT, prepare).await.is_err() {
        tracing::warn!("handing leadership over before everything for it was written");
    }
}

impl Member {
    /// The stream of appends from `leader` broke. Usually its process is gone.
    pub(crate) fn leader_connection_broke(self: &Arc<Self>, leader: NodeId) {
        tracing::info!(leader, "the leader's connection broke");
        let member = self.clone();
        self.runtime.spawn(async move { campaign_if_leader_is_dead(&member, leader).await });
    }
}

/// Stands for election if `leader` still counts as leader but refuses connections.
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
    // A disk that is not ready by then is too slow for this, and so are the others' probably. All get
    // ready before the first one stands: flushes may end at the same time everywhere.
    let reserved = member.log.reserve_term(before.vote.leader_id.term + 1);
    if !matches!(tokio::time::timeout(member.config.election.0, reserved).await, Ok(Ok(()))) {
        return;
    }
    tokio::time::sleep(SUCCESSOR_STEP * rank as u32).await;

    let now = member.metrics();
    if now.vote != before.vote || now.current_leader != Some(leader) {
        return;
    }
    tracing::info!(leader, "the leader refuses connections: standing for election");
    metrics::counter!("raftmq_elections_on_broken_connection_total").increment(1);
    // The message a leader sends when it hands over; its lease no longer blocks the election.
    let request = TransferLeaderRequest::<TypeConfig>::new(
        now.vote,
        own,
        member.log.last().map(types::from_position),
    );
    match member.raft.handle_transfer_leader(request).await {
        Ok(Ok(())) => (),
        Ok(Err(error)) => tracing::debug!(%error, "no early election"),
        Err(error) => tracing::debug!(%error, "no early election"),
    }
}

/// Whether nobody listens at an address any more, or soon.
async fn refuses(address: &str) -> bool {
    for _ in 0..PROBES {
        let connect = raftmq_env::net::Stream::connect(address);
        match tokio::time::timeout(PROBE_TIMEOUT, connect).await {
            Ok(Err(error)) if error.kind() == std::io::ErrorKind::ConnectionRefused => return true,
            // Taken, or taken and lost before that was seen.
            Ok(_) => tokio::time::sleep(PROBE_INTERVAL).await,
            Err(_) => return false,
        }
    }
    false
}

#[cfg(all(test, not(feature = "simulation")))]
mod tests {
    use super::*;

    /// The group was idle, so the dead node has all that the others have.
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

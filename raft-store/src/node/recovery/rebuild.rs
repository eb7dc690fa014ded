//! Detects a diverged or corrupt state store, and rebuilds it from a peer's snapshot.
//!
//! Each node polls its peers' applied index and state hash, and compares them with its local hash
//! at that index. A node that differs from a quorum, or whose store is corrupt, is quarantined: it
//! neither leads nor serves reads. It fetches a peer's snapshot and replays its local log from
//! there. The log is intact, so the node remains a voter.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use raftmq_env::task;
use raftmq_env::time::Instant;
use raftmq_proto::checksum::Checksummed as _;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::ProblemKind;
use tokio::sync::watch;
use tonic::{Status, Streaming};

use crate::network::probe::STATUS_TIMEOUT;
use crate::node::server::snapshot::{ChunkStream, guarded_stream};
use crate::node::{Member, install};
use crate::segments::{CHUNK_BYTES, Peers, Sources};
use crate::snapshot::Incoming;
use crate::timer::sleep_aligned;
use crate::types::{self, NodeId};

/// The interval between two comparisons, and between two attempts to rebuild.
const INTERVAL: Duration = Duration::from_secs(2);
/// The interval between two comparisons while all members have the same state and apply no entries.
/// A member whose state changes during that time compares it at once.
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// The maximum wait for this node to reach a peer's applied index.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
/// The subdirectory into which a running node downloads a snapshot to rebuild its state.
pub(crate) const REBUILD_DIR: &str = "rebuild";

/// The applied index and state hash that all members had in a comparison, and the time of it.
struct Agreement {
    state: (u64, u64),
    compared_at: Instant,
}

impl Agreement {
    fn is_current(&self, member: &Member) -> bool {
        self.state == local_state(member) && self.compared_at.elapsed() < IDLE_INTERVAL
    }
}

/// Returns this node's applied index and state hash.
fn local_state(member: &Member) -> (u64, u64) {
    let applied = member.applied();
    (applied.index(), applied.state_hash)
}

/// Verifies the state until shutdown. `corruption` carries the error if this node, after a follower
/// rejected its snapshot, found its own copy of the files corrupt.
pub(crate) async fn verify_forever(member: Arc<Member>, mut corruption: watch::Receiver<String>) {
    let mut agreement: Option<Agreement> = None;
    loop {
        let verdict = match corruption.has_changed() {
            Ok(true) if member.log.can_rejoin() => {
                let reason =
                    format!("its state store is corrupt ({})", *corruption.borrow_and_update());
                Some((reason, peer_addresses(&member)))
            }
            _ if agreement.as_ref().is_some_and(|agreement| agreement.is_current(&member)) => None,
            _ => compare(&member, &mut agreement).await,
        };
        if let Some((reason, sources)) = verdict {
            quarantine(&member, &reason, &sources).await;
        }
        sleep_aligned(INTERVAL).await;
    }
}

fn peer_addresses(member: &Member) -> Vec<String> {
    member.segments.peers.all().into_iter().map(|(_, address)| address).collect()
}

/// Compares state hashes once. If a quorum agrees on a different state, returns a description and
/// the addresses of nodes that have that state. Sets `agreement` if every member has this node's
/// current state, and clears it otherwise.
async fn compare(
    member: &Member,
    agreement: &mut Option<Agreement>,
) -> Option<(String, Vec<String>)> {
    let membership = member.server_metrics().membership_config;
    let own_id = member.config.node_id;
    let group_id = member.broker_group_id();
    let others = membership.nodes().filter(|(id, _)| **id != own_id && member.is_member());
    let requests = others.filter_map(|(id, _)| member.address_book.get(*id)).map(async |node| {
        let mut client = member.segments.peers.client(&node.peer_address);
        let status =
            tokio::time::timeout(STATUS_TIMEOUT, client.node_status(wire::NodeStatusRequest {}));
        let status = status.await.ok()?.ok()?.into_inner();
        let is_member = status.broker_group_id == group_id && status.volume_id == node.volume_id;
        let wait = member.raft.wait(Some(CATCH_UP_TIMEOUT));
        is_member.then_some(())?;
        // After a timeout, there is no local hash at that index, so the peer is skipped this round.
        let _ = wait.applied_index_at_least(Some(status.applied_index), "comparing states").await;
        let is_same = member.shared.state_hash_at(status.applied_index)? == status.state_hash;
        Some((status.node_id, (is_same, status)))
    });
    let compared = futures::future::join_all(requests.collect::<Vec<_>>()).await;
    let compared: BTreeMap<_, _> = compared.into_iter().flatten().collect();
    *member.matching_peers.lock() =
        compared.iter().filter(|(_, comparison)| comparison.0).map(|(id, _)| *id).collect();
    let state = local_state(member);
    let is_unanimous = compared.len() + 1 == membership.nodes().count()
        && compared.values().all(|(_, status)| (status.applied_index, status.state_hash) == state);
    *agreement = is_unanimous.then(|| Agreement { state, compared_at: Instant::now() });

    let voters = membership.voter_ids().collect::<Vec<_>>();
    // A peer's `same_state_as` lists the nodes that matched it in its last comparison. The list may
    // be stale, so count only the nodes that differ from this node now.
    let is_quorum = |status: &&wire::NodeStatusResponse| {
        let agrees = |id: &&NodeId| **id == status.node_id || status.same_state_as.contains(id);
        let differs = |id: &&NodeId| compared.get(id).is_some_and(|(is_same, _)| !is_same);
        voters.iter().filter(differs).filter(agrees).count() > voters.len() / 2
    };
    let differing: Vec<_> =
        compared.values().filter(|comparison| !comparison.0).map(|(_, status)| status).collect();
    let problem = differing.first().map(|status| {
        format!("its state differs from node {} at entry {}", status.node_id, status.applied_index)
    });
    let sources: Vec<_> =
        differing.into_iter().filter(is_quorum).map(|status| status.peer_address.clone()).collect();
    member.problems.update(ProblemKind::StateDiffers, problem.clone());
    Some((problem?, sources)).filter(|(_, sources)| !sources.is_empty())
}

/// Takes this node out of service until it has rebuilt its state from a peer.
async fn quarantine(member: &Arc<Member>, reason: &str, sources: &[String]) {
    tracing::error!(reason, "this node is quarantined and is rebuilding its state");
    metrics::counter!("raftmq_state_rebuilds_total").increment(1);
    let problem = format!("this node is rebuilding its state, because {reason}");
    member.problems.set(ProblemKind::StateDiffers, problem);
    member.set_quarantined(true);
    for attempt in 0.. {
        // This is a no-op unless the node is the leader.
        if let Err(error) = member.transfer_leader(None).await {
            tracing::warn!(%error, "failed to transfer leadership from a quarantined node");
        }
        // The membership may have changed since the comparison, so try the current members too.
        let sources = [sources, &peer_addresses(member)].concat();
        let Some(source) = sources.get(attempt % sources.len().max(1)).cloned() else {
            tokio::time::sleep(INTERVAL).await;
            continue;
        };
        // The rebuild blocks on file writes.
        let rebuilt = task::spawn_blocking_future(rebuild(member.clone(), source.clone())).await;
        match rebuilt.map_err(io::Error::other).and_then(|result| result) {
            Ok(()) => break,
            Err(error) => tracing::error!(source, %error, "failed to rebuild the state; retrying"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
    tracing::warn!("this node has rebuilt its state and is serving again");
    member.problems.clear(ProblemKind::StateDiffers);
    member.set_quarantined(false);
}

/// Replaces the state with a snapshot from the peer at `source`, and replays the later entries.
async fn rebuild(member: Arc<Member>, source: String) -> io::Result<()> {
    let Member { segments, snapshots, shared, log, .. } = &*member;
    // Use a separate directory, so that a snapshot sent by the leader cannot overwrite this one.
    let incoming = Incoming::new(member.config.directory.join(REBUILD_DIR));
    let download = async {
        let (offer, guard) = request_snapshot(&segments.peers, &source, 0).await?;
        install::fetch_state(&segments.peers, &incoming, snapshots, &offer).await?;
        io::Result::Ok((offer, guard))
    };
    // The replay below must not be cancelled, because Raft may still apply the entries after it.
    let (offer, _guard) = member.until_stopped(Box::pin(download)).await?;
    let snapshot = incoming.describe(&offer);
    // Raft must not see the state jump ahead of what it has applied.
    let last = snapshot.last().map(|last| last.index);
    let wait = member.raft.wait(Some(Duration::from_secs(60)));
    wait.applied_index_at_least(last, "rebuilding the state").await.map_err(io::Error::other)?;
    // A leader applies entries before it flushes them, and the snapshot must not be ahead of the log.
    log.flush().await?;

    let mut replica = member.replica.lock().await;
    let end = shared.applied().next_index();
    let replayed = async {
        replica.install(snapshots, &snapshot)?;
        while shared.applied().next_index() < end {
            let next = shared.applied().next_index();
            let frames = segments.fetch(next..end, CHUNK_BYTES, Sources::All).await;
            for frame in frames.map_err(io::Error::other)? {
                replica.apply(types::entry_from_frame(frame)?)?;
            }
        }
        replica.machine.on_batch_applied();
        io::Result::Ok(())
    };
    // After a failure, the state is behind Raft's applied index, and only a restart can recover.
    replayed.await.inspect_err(|error| (member.config.on_fatal)(error))?;
    drop(replica);
    snapshots.rebuild(log, &shared.store).await?;
    segments.request_scan();
    incoming.remove()
}

/// Requests a snapshot that covers `min_index`. The peer keeps it until the returned stream closes.
pub(crate) async fn request_snapshot(
    peers: &Peers,
    address: &str,
    min_index: u64,
) -> io::Result<(wire::SnapshotOffer, Streaming<wire::SnapshotOffer>)> {
    let request = wire::OfferSnapshotRequest { min_index };
    let mut stream =
        peers.with_timeout(peers.client(address).offer_snapshot(request)).await?.into_inner();
    let offer = peers.with_timeout(stream.message()).await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok((offer.verified().map_err(io::Error::other)?, stream))
}

impl Member {
    /// Offers a fresh snapshot that covers `min_index`, and keeps it until the stream is dropped.
    pub(crate) async fn offer_snapshot(
        &self,
        min_index: u64,
    ) -> Result<ChunkStream<wire::SnapshotOffer>, Status> {
        let applied = self.applied().index();
        if self.is_quarantined() {
            return Err(Status::unavailable("this node is rebuilding its state"));
        } else if applied < min_index {
            let text = format!("this node has applied entry {applied}, but {min_index} is needed");
            return Err(Status::unavailable(text));
        }
        let snapshot = self.fresh_snapshot().await;
        let snapshot = snapshot.map_err(|error| Status::unavailable(error.to_string()))?;
        let offer = snapshot.offer(self.config.local_peer_address()).with_checksum();
        Ok(guarded_stream(snapshot, offer))
    }
}

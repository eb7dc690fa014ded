//! Tables from another node, for one whose own tables and last snapshot cannot be read, and whose log no longer has
//! its first entry.
//!
//! The log is whole, so the node stays the voter that it was, and needs no leader. Nothing is deleted before the tables
//! of another node have arrived: if all nodes have lost theirs at once, all wait, and every message is still there.
//!
//! A node that runs, and whose tables turn out to be damaged where nobody has read them yet, starts again to get others.
//!
//! Not here: what a start makes of tables and log (`start`).

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::checksum::Checksummed as _;
use raftmq_proto::raftmq as wire;
use tokio::sync::watch;
use tonic::Status;

use super::Member;
use super::RaftConfig;
use super::RaftHandle;
use super::bootstrap;
use super::bootstrap::ask_all;
use super::install;
use super::leadership;
use crate::commit_log::CommitLog;
use crate::commit_log::LogPosition;
use crate::commit_log::ReadError;
use crate::repair::Peers;
use crate::snapshot::Incoming;
use crate::snapshot::SnapshotDirectory;

/// Between two rounds of questions while no node has tables.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// Longest wait for a snapshot that is being built. Shorter than the asking node waits.
const SNAPSHOT_WAIT: Duration = Duration::from_secs(30);

/// Makes a snapshot of another node the last one of this node. Waits until there is one.
pub(super) async fn copy(
    config: &RaftConfig,
    log: &CommitLog,
    snapshots: &SnapshotDirectory,
    incoming: &Incoming,
) {
    let mut config = config.clone();
    // The group may have changed since this node was configured.
    if let Ok(Some(last)) = snapshots.current() {
        let nodes = last.meta.last_membership.membership().nodes();
        config.members.extend(nodes.map(|(id, node)| (*id, node.peer_address.clone())));
    }
    let peers = Peers::new(log.clone(), &config, None);
    loop {
        if log.identity().group_id == 0 {
            bootstrap::learn_group(&config, log).await;
        }
        for (node_id, address) in peers.all().0 {
            match copy_from(&address, &peers, log, snapshots, incoming).await {
                Ok(()) => return,
                Err(error) => {
                    tracing::error!(node_id, address, %error, "cannot copy the tables of this node");
                }
            }
        }
        tracing::error!("this node waits for one that has tables, and leaves its log as it is");
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn copy_from(
    address: &str,
    peers: &Peers,
    log: &CommitLog,
    snapshots: &SnapshotDirectory,
    incoming: &Incoming,
) -> io::Result<()> {
    let request = wire::OfferSnapshotRequest { first_index: log.complete_from() };
    let offer = peers.arrival(peers.client(address).offer_snapshot(request)).await?.into_inner();
    let offer = offer.verified().map_err(io::Error::other)?;
    let last = LogPosition::from(offer.last_log_id.unwrap_or_default());
    tracing::warn!(address, ?last, "copying the tables of another node");
    incoming.begin(&offer)?;
    install::fetch_tables(peers, incoming, snapshots, &offer).await?;
    let is_known = match log.position(last.index) {
        // What Raft has purged was committed, as this was.
        _ if log.purged() >= Some(last) => true,
        Ok(own) => own == last,
        Err(ReadError::Absent { .. }) => false,
        Err(error) => return Err(error.into()),
    };
    if !is_known {
        // The group went on without this node, which fetches the entries in between when it has started.
        let common = common_end(last, &offer, peers, log).await?;
        log.truncate_after(common.checked_sub(1)).await?;
        log.expect(last).await?;
    }
    snapshots.store_as_current(&incoming.describe(&offer)?)?;
    incoming.remove()
}

/// Index after the last entry that this log has in common with what was committed up to `last`. Other entries take the
/// place of later ones.
async fn common_end(
    last: LogPosition,
    offer: &wire::SnapshotOffer,
    peers: &Peers,
    log: &CommitLog,
) -> io::Result<u64> {
    let own_end = log.next_index();
    // The beginning of this log may be lost, and cannot be compared.
    let mut common = log.raft_first().max(log.message_first());
    let mut differs = own_end.min(last.index + 1);
    if common > differs {
        return Err(io::Error::other("the group has lost entries that were committed"));
    }
    // The other node does not have earlier ones: retention has deleted them, or they are lost.
    let first = offer.message_first_index;
    // Usually all are the same.
    let mut probe = differs.saturating_sub(1);
    while common.max(first) < differs {
        match peers.has(&offer.source_address, log.position(probe)?).await? {
            true => common = probe + 1,
            false => differs = probe,
        }
        probe = common.max(first).midpoint(differs);
    }
    if offer.lacks_messages && common < own_end.min(first) {
        return Err(io::Error::other("the node lacks entries, and this log cannot be compared"));
    }
    Ok(common)
}

/// Waits until `damage` tells that the tables of this node are damaged. Then another node has to lead, since followers
/// cannot use its snapshots, and this one starts again as soon as the others can do without it.
pub(super) async fn replace_damaged(member: Arc<Member>, mut damage: watch::Receiver<String>) {
    let told = damage.wait_for(|why| !why.is_empty()).await.map(|why| why.clone());
    // An error means that the node stops.
    let Ok(why) = told else { return };
    let text = format!(
        "the tables of this node are damaged ({why}): it gets those of another node when all others are ready"
    );
    member.note_trouble("tables", text);
    loop {
        // Does nothing unless this node leads.
        if let Err(error) = leadership::transfer(&member, None).await {
            tracing::debug!(error, "a node with damaged tables still leads");
        }
        if member.log.can_rejoin() && are_others_ready(&member).await {
            member.shared.store.give_up(&why);
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

async fn are_others_ready(member: &Member) -> bool {
    let metrics = member.server_metrics();
    let nodes = metrics.membership_config.membership().nodes();
    let others = nodes.filter(|(node_id, _)| **node_id != member.config.node_id);
    let addresses = others.map(|(_, node)| node.peer_address.clone()).collect::<BTreeSet<_>>();
    let answers = ask_all(&addresses).await;
    answers.len() == addresses.len() && answers.values().all(|status| status.not_ready.is_empty())
}

impl Member {
    /// Offers a snapshot to a node that has lost its tables, and has every entry from `first_index` on.
    pub(crate) async fn offer_snapshot(
        self: &Arc<Self>,
        first_index: u64,
    ) -> Result<wire::SnapshotOffer, Status> {
        let needed = first_index.saturating_sub(1);
        let applied = self.shared.applied().index();
        if applied < needed {
            let text = format!("this node has applied {applied} entries, and {needed} are needed");
            return Err(Status::unavailable(text));
        }
        let group = RaftHandle { member: self.clone() };
        group.snapshot_of(needed, SNAPSHOT_WAIT).await.map_err(Status::unavailable)?;
        let held = self.snapshots.hold_current().await;
        let held = held.map_err(|error| Status::unavailable(error.to_string()))?;
        let reaches = |last: wire::LogId| last.index >= needed;
        let files = held.filter(|files| files.manifest.last_log_id.is_some_and(reaches));
        let files = files.ok_or_else(|| Status::unavailable("the snapshot is not ready yet"))?;
        let offer = wire::SnapshotOffer {
            message_first_index: self.log.complete_from(),
            lacks_messages: self.log.missing().is_some(),
            ..files.offer(self.config.own_peer_address())
        };
        Ok(offer.sealed())
    }
}

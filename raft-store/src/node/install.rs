//! Installs a snapshot offered by the leader (`InstallSnapshot`, Raft thesis §5.1): fetches its
//! files and passes it to Raft. A background task (`segments::repair`) later fetches the log
//! segments that the snapshot lists.
//!
//! One task runs the installation, independently of the leader's connection. A repeated offer waits
//! for that task, and an offer of a different snapshot is rejected until it finishes.
//!
//! Fetched files survive a failed or rejected installation, so that a new offer of that snapshot
//! from the same source can resume. They are deleted once log replication overtakes the snapshot.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use raftmq_proto::raftmq as wire;
use tokio::sync::watch;
use tonic::Status;

use super::Member;
use crate::commit_log::{LogPosition, format};
use crate::files::is_disk_full;
use crate::segments::{Peers, Segments};
use crate::snapshot::{Incoming, SnapshotDirectory};
use crate::types::{self, Vote};

/// The interval between checks for an obsolete partial snapshot.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(10);

/// The current or most recent snapshot installation.
#[derive(Debug)]
pub(crate) struct Installation {
    /// The id and source address of the snapshot.
    snapshot: String,
    /// The index of the last entry that the snapshot covers.
    last_index: u64,
    /// This node's Raft vote after the installation, or the error. It is `None` while in progress.
    outcome: watch::Receiver<Option<Result<wire::Vote, Status>>>,
}

impl Installation {
    fn is_in_progress(&self) -> bool {
        self.outcome.borrow().is_none()
    }

    /// Returns the installation's error as long as the applied index is behind the snapshot.
    fn failure(&self, applied: u64) -> Option<String> {
        let outcome = self.outcome.borrow();
        let error = outcome.as_ref()?.as_ref().err()?.message();
        (applied < self.last_index).then(|| format!("failed to install a snapshot: {error}"))
    }
}

/// Deletes the files of an uninstalled snapshot once this node has applied up to its last entry.
pub(super) async fn remove_obsolete_snapshots(member: Arc<Member>) {
    loop {
        crate::timer::sleep_aligned(CLEANUP_INTERVAL).await;
        let applied = member.applied().index();
        let incoming = member.incoming.clone();
        let is_overtaken = move || incoming.is_obsolete(applied);
        if !raftmq_env::task::spawn_blocking(is_overtaken).await.unwrap_or(false) {
            continue;
        }
        // Register the cleanup as an installation, so that no real one starts concurrently.
        let (_sender, outcome) = watch::channel(None);
        {
            let mut installation = member.installation.lock();
            if installation.as_ref().is_some_and(Installation::is_in_progress) {
                continue;
            }
            let snapshot = "that is being deleted".to_owned();
            *installation = Some(Installation { snapshot, last_index: 0, outcome });
        }
        let incoming = member.incoming.clone();
        // An installation may have started and failed since the first check.
        let remove = move || if incoming.is_obsolete(applied) { incoming.remove() } else { Ok(()) };
        let removed = raftmq_env::task::spawn_blocking(remove).await;
        if let Err(error) = removed.map_err(io::Error::other).and_then(|result| result) {
            tracing::warn!(%error, "failed to delete an obsolete snapshot");
        }
        *member.installation.lock() = None;
    }
}

impl Member {
    /// Returns whether an installation is in progress. During that time, the local log may lack
    /// entries that the snapshot covers, so it must not be served to other nodes.
    pub(crate) fn is_installing(&self) -> bool {
        self.installation.lock().as_ref().is_some_and(Installation::is_in_progress)
    }

    /// Returns the error of the last installation, until this node has caught up.
    pub(super) fn failed_installation(&self) -> Option<String> {
        let applied = self.applied().index();
        self.installation.lock().as_ref()?.failure(applied)
    }

    /// Installs the offered snapshot and waits for the result.
    ///
    /// # Errors
    /// Fails if another snapshot is being installed or the installation fails. The leader retries.
    pub(crate) async fn install(
        self: &Arc<Self>,
        vote: Vote,
        offer: wire::SnapshotOffer,
    ) -> Result<wire::Vote, Status> {
        let snapshot = format!("{} of {}", offer.snapshot_id, offer.source_address);
        let last_index = self.incoming.describe(&offer).last().map_or(0, |last| last.index);
        let mut outcome = {
            let mut installation = self.installation.lock();
            match &*installation {
                Some(other) if other.is_in_progress() && other.snapshot != snapshot => {
                    let text = format!("busy with the snapshot {}", other.snapshot);
                    return Err(Status::unavailable(text));
                }
                Some(same) if same.is_in_progress() => same.outcome.clone(),
                _ => {
                    let (sender, outcome) = watch::channel(None);
                    let member = self.clone();
                    // The installation blocks on file writes.
                    raftmq_env::task::spawn_blocking_future(async move {
                        let installing = Box::pin(run(&member, vote, &offer));
                        let result = member.until_stopped(installing).await;
                        member.segments.request_scan();
                        let outcome = result.map_err(|error| match error.kind() {
                            io::ErrorKind::InvalidData => Status::data_loss(error.to_string()),
                            _ => Status::unavailable(error.to_string()),
                        });
                        sender.send_replace(Some(outcome));
                    });
                    let started = Installation { snapshot, last_index, outcome: outcome.clone() };
                    *installation = Some(started);
                    outcome
                }
            }
        };
        let ended = outcome.wait_for(Option::is_some).await;
        let result = ended.ok().and_then(|ended| ended.clone());
        let result = result.unwrap_or_else(|| Err(Status::unavailable("the node is stopping")));
        result.inspect_err(|status| {
            tracing::warn!(error = status.message(), "failed to install a snapshot")
        })
    }
}

async fn run(member: &Member, vote: Vote, offer: &wire::SnapshotOffer) -> io::Result<wire::Vote> {
    let files = member.incoming.describe(offer);
    let last = files.last().map_or(0, |last| last.index);
    // A repeated offer of a snapshot that is already installed needs only Raft's acknowledgement.
    if member.applied().index() < last {
        fetch(&member.segments, &member.incoming, &member.snapshots, offer).await?;
    }
    let response = member.raft.install_full_snapshot(vote, files.into_snapshot()?).await;
    let response = response.map_err(io::Error::other)?;
    if response.vote == vote {
        // Raft resets the log after responding, and needs the files from `fetch` until then.
        let is_done = || member.log.next_index() > last || member.metrics().running_state.is_err();
        super::wait_until(Duration::MAX, is_done).await;
        member.log.flush().await?;
        member.incoming.remove()?;
    } else {
        // Another node has become the leader.
        member.incoming.unmark_complete()?;
    }
    Ok(types::vote_to_wire(&response.vote))
}

/// Fetches the offered snapshot and marks it as complete, so that a restart installs it.
pub(super) async fn fetch(
    segments: &Segments,
    incoming: &Incoming,
    snapshots: &SnapshotDirectory,
    offer: &wire::SnapshotOffer,
) -> io::Result<()> {
    let last = incoming.describe(offer).last().unwrap_or_default();
    let keep_before = common_prefix_end(segments, &offer.source_address, last).await?;
    let last_index = last.index;
    let source = &offer.source_address;
    tracing::info!(last_index, keep_before, source, "fetching a snapshot");
    fetch_state(&segments.peers, incoming, snapshots, offer).await?;
    incoming.finish(offer, keep_before)
}

/// Finds the end (exclusive) of the prefix that this log shares with the committed log at
/// `address`, up to `last`. The prefix is kept, because a quorum may have relied on this copy. By
/// the Log Matching Property (Raft thesis §3.5), a binary search on terms is sufficient.
///
/// # Errors
/// Fails if the peer lacks entries that this node may have: they can be neither verified nor
/// dropped.
async fn common_prefix_end(
    segments: &Segments,
    address: &str,
    last: LogPosition,
) -> io::Result<u64> {
    let log = &segments.log;
    let mut high = log.next_index().min(last.index + 1);
    // Purged and applied entries are committed.
    let mut common = log.first_unpurged_index().max(segments.applied_next());
    // `low` can pass `common`, because the search skips entries that either log lacks.
    let mut low = common;
    let mut missing_on_peer = None;
    // The logs usually match completely, so the search starts with the last entry.
    let mut index = high.saturating_sub(1);
    while low < high {
        let request = wire::ReadLogRequest {
            first_index: index,
            next_index: index + 1,
            following: None,
            only_local: true,
        };
        let mut chunk = segments.peers.read(address, request).await?;
        let local = log.fetch_range(index, index + 1, 0).await.unwrap_or_default();
        let peer_term = format::decode_frame(&mut chunk.frames).ok().map(|frame| frame.term);
        match (local.first().map(|(local, _)| local.term), peer_term) {
            (Some(local_term), _) if Some(local_term) == peer_term || local_term == last.term => {
                common = index + 1;
                low = index + 1;
                missing_on_peer = None;
            }
            (Some(_), Some(_)) => high = index,
            (Some(_), None) if !chunk.expired => {
                low = index + 1;
                missing_on_peer = Some(index);
            }
            _ => low = index + 1,
        }
        index = low.midpoint(high);
    }
    match missing_on_peer {
        Some(index) => Err(io::Error::other(format!(
            "{address} lacks log entry {index}, of which this node may have the last copy"
        ))),
        None => Ok(common),
    }
}

/// Fetches the state store files of `offer`, and verifies them by reading them completely.
pub(super) async fn fetch_state(
    peers: &Peers,
    incoming: &Incoming,
    snapshots: &SnapshotDirectory,
    offer: &wire::SnapshotOffer,
) -> io::Result<()> {
    let snapshot = incoming.describe(offer);
    peers.progress.begin(snapshot.manifest.files.iter().map(|file| file.size_bytes).sum());
    incoming.begin(offer)?;
    let fetched = fetch_files(peers, incoming, offer).await;
    peers.progress.begin(0);
    fetched?;
    let Err(error) = snapshots.check(&snapshot) else { return Ok(()) };
    if is_disk_full(&error) {
        return Err(error);
    }
    incoming.remove_state_files()?;
    let text = format!("the state store from {} is corrupt: {error}", offer.source_address);
    Err(io::Error::new(io::ErrorKind::InvalidData, text))
}

async fn fetch_files(
    peers: &Peers,
    incoming: &Incoming,
    offer: &wire::SnapshotOffer,
) -> io::Result<()> {
    let mut client = peers.client(&offer.source_address);
    for file in &incoming.describe(offer).manifest.files {
        if incoming.has(file)? {
            continue;
        }
        let mut written = incoming.create_part()?;
        let snapshot_id = offer.snapshot_id.clone();
        let name = file.name.clone();
        let request = wire::ReadSnapshotFileRequest { snapshot_id, name };
        let response = peers.with_timeout(client.read_snapshot_file(request)).await?;
        let mut chunks = response.into_inner();
        while let Some(chunk) = peers.with_timeout(chunks.message()).await? {
            if chunk.crc32c != crc32c::crc32c(&chunk.data) {
                return Err(io::Error::other(format!("{} was corrupted in transit", file.name)));
            }
            peers.reserve(chunk.data.len())?;
            written.write_all(&chunk.data)?;
        }
        incoming.finish_file(file, written)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_is_reported_until_the_node_catches_up() {
        let (sender, outcome) = watch::channel(None);
        let installation = Installation { snapshot: "a".to_owned(), last_index: 7, outcome };
        assert_eq!(installation.failure(3), None);
        sender.send_replace(Some(Err(Status::unavailable("the disk is nearly full"))));
        let failure = installation.failure(3);
        assert!(failure.is_some_and(|failure| failure.ends_with("the disk is nearly full")));
        assert_eq!(installation.failure(7), None);
    }
}

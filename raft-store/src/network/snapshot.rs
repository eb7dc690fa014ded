//! Offers a snapshot to a follower, and serves what it fetches, or a backup: files of the snapshot and committed
//! entries.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::SystemTime;

use bytes::BytesMut;
use openraft::alias::SnapshotOf;
use openraft::errors::StreamingError;
use openraft::errors::Unreachable;
use openraft::raft::SnapshotResponse;
use raftmq_proto::checksum::Checksummed as _;
use raftmq_proto::raftmq as wire;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::Status;

use super::Connection;
use super::Network;
use crate::commit_log::CommitLog;
use crate::commit_log::LogPosition;
use crate::group::Member;
use crate::snapshot::SnapshotDirectory;
use crate::snapshot::SnapshotFiles;
use crate::types;
use crate::types::TypeConfig;
use crate::types::Vote;
use raftmq_env::fs::FileExt;
use raftmq_env::time::Instant;

/// Bytes of one message.
pub(crate) const CHUNK_BYTES: usize = 1 << 20;
/// Messages on their way; with the chunk size this bounds the memory of a transfer.
const CHUNKS_AHEAD: usize = 4;
/// A transfer that fell behind its rate may exceed it to make up for at most this much time.
const CATCH_UP: Duration = Duration::from_secs(1);
/// How often a transfer that waits looks whether its rate has changed.
const RATE_INTERVAL: Duration = Duration::from_millis(500);
/// How often a snapshot is kept for longer while a follower installs it. A call to one that is dead ends before.
const INSTALLING_INTERVAL: Duration = Duration::from_secs(10);

/// How long followers search for old messages that this node has lost, counted from the last one found. The rest may
/// exist nowhere, or only at a node that never comes back.
const SEARCHED_FOR: Duration = Duration::from_secs(600);

impl Connection {
    /// Offers `snapshot` and waits until it is installed. The follower fetches it.
    pub(super) async fn offer(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFiles>,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let files = snapshot.snapshot;
        let offered = files.clone();
        self.network.snapshots.hold(&files);
        let message_first = self.network.log.message_first();
        let is_searching = self.network.progress.last_fetched.lock().elapsed() < SEARCHED_FOR;
        let (message_first_index, lacks_messages) = match self.network.log.missing() {
            None => (message_first, false),
            Some(missing) if is_searching => (missing.start.min(message_first), true),
            Some(given_up) => (given_up.end.max(message_first), false),
        };
        let offer = wire::SnapshotOffer {
            vote: Some(types::vote_to_wire(&vote)),
            message_first_index,
            lacks_messages,
            log_bytes: self.network.log.disk_bytes(),
            ..files.offer(self.network.own_address.clone())
        };
        tracing::info!(snapshot = offer.snapshot_id, "offering a snapshot");
        let snapshots = self.network.snapshots.clone();
        let call = self.client().install_snapshot(offer.sealed());
        let response = match wait_installed(call, &snapshots).await {
            Ok(response) => response,
            Err(status) => {
                if status.code() == Code::DataLoss {
                    tracing::error!(%status, "a follower cannot use this snapshot");
                    check(&self.network, offered).await;
                }
                let text = format!("{:?}: {}", status.code(), status.message());
                return Err(StreamingError::Unreachable(Unreachable::from_string(text)));
            }
        };
        let vote = response.into_inner().vote.unwrap_or_default();
        Ok(SnapshotResponse::new(types::vote_from_wire(vote)))
    }
}

/// Checks whether the damage that a follower has found in `offered` is on this node's disk. Then the tables and the next
/// snapshot have it, too, since they share files.
async fn check(network: &Network, offered: SnapshotFiles) {
    let snapshots = &network.snapshots;
    let index = offered.manifest.last_log_id.map(|id| id.index);
    let reading = raftmq_env::task::spawn_blocking(move || offered.check());
    if let Ok(Err(damage)) = wait_installed(reading, snapshots).await
        // Otherwise its files may have been deleted meanwhile.
        && snapshots.held_index() == index
    {
        network.damage.send_replace(damage.to_string());
    }
    // The log must not wait for a follower that fetches nothing.
    snapshots.release();
}

/// Waits for the answer to `call`, and keeps the snapshot meanwhile: the follower lives, and fetches or installs.
async fn wait_installed<T>(call: impl Future<Output = T>, snapshots: &SnapshotDirectory) -> T {
    let mut call = std::pin::pin!(call);
    loop {
        match tokio::time::timeout(INSTALLING_INTERVAL, &mut call).await {
            Ok(response) => return response,
            Err(_) => snapshots.note_installing(),
        }
    }
}

/// Parts of a snapshot file or of the log, as they are sent to the node or backup that fetches them.
pub(crate) type ChunkStream<T> = ReceiverStream<Result<T, Status>>;

/// Sends the parts of a [`ChunkStream`], at most `bytes_per_second`.
pub(crate) struct Chunks<T> {
    sender: mpsc::Sender<Result<T, Status>>,
    bytes_per_second: Arc<AtomicU64>,
    begin: Instant,
    /// How long after `begin` the next part may go.
    next: Duration,
}

impl<T: Send + 'static> Chunks<T> {
    /// Runs `produce` on a thread that may wait for the disk.
    pub(crate) fn produce<F>(
        bytes_per_second: Arc<AtomicU64>,
        produce: impl FnOnce(Self) -> F + Send + 'static,
    ) -> ChunkStream<T>
    where
        F: Future<Output = io::Result<()>> + Send + 'static,
    {
        let (sender, receiver) = mpsc::channel(CHUNKS_AHEAD);
        let failure = sender.clone();
        let chunks = Self { sender, bytes_per_second, begin: Instant::now(), next: Duration::ZERO };
        raftmq_env::task::spawn_reading(async move {
            if let Err(error) = produce(chunks).await {
                let code = match error.kind() {
                    // An entry is damaged: see `Peers::has_lost`.
                    io::ErrorKind::InvalidData => Code::DataLoss,
                    _ => Code::Unavailable,
                };
                // The follower may have gone.
                let _ = failure.send(Err(Status::new(code, error.to_string()))).await;
            }
        });
        ReceiverStream::new(receiver)
    }

    pub(crate) async fn send(&mut self, chunk: T, bytes: usize) -> io::Result<()> {
        let gone = |_| io::Error::other("the follower has gone");
        self.sender.send(Ok(chunk)).await.map_err(gone)?;
        let begun = self.next.max(self.begin.elapsed().saturating_sub(CATCH_UP));
        let takes = keep_to_rate(self.begin + begun, bytes as u64, &self.bytes_per_second).await;
        self.next = begun + takes;
        Ok(())
    }
}

/// Waits until a transfer of `bytes` that began at `begun` has taken as long as it has to, and returns how long that is.
/// The rate may change meanwhile: one that was set far too low can be corrected.
pub(crate) async fn keep_to_rate(
    begun: Instant,
    bytes: u64,
    bytes_per_second: &AtomicU64,
) -> Duration {
    loop {
        let takes = match bytes_per_second.load(Ordering::Relaxed) {
            // No bound.
            0 => Duration::ZERO,
            rate => Duration::from_secs_f64(bytes as f64 / rate as f64),
        };
        let left = takes.saturating_sub(begun.elapsed());
        if left.is_zero() {
            return takes;
        }
        tokio::time::sleep(left.min(RATE_INTERVAL)).await;
    }
}

impl Member {
    /// A file of the snapshot that is held for somebody who fetches it.
    pub(crate) fn read_snapshot_file(
        &self,
        request: &wire::ReadSnapshotFileRequest,
    ) -> Result<ChunkStream<wire::SnapshotFileChunk>, Status> {
        let Some(path) = self.snapshots.held_file(&request.snapshot_id, &request.name) else {
            let text = format!("there is no {} of snapshot {}", request.name, request.snapshot_id);
            return Err(Status::not_found(text));
        };
        let snapshots = self.snapshots.clone();
        let rate = self.config.transfer_bytes_per_second.clone();
        Ok(Chunks::produce(rate, move |mut chunks| async move {
            let file = snapshots.open_held(&path)?;
            let (length, mut offset) = (file.metadata()?.len(), 0);
            while offset < length {
                let count = CHUNK_BYTES.min((length - offset) as usize);
                let mut data = vec![0; count];
                file.read_exact_at(&mut data, offset)?;
                snapshots.note_read();
                let crc32c = crc32c::crc32c(&data);
                chunks.send(wire::SnapshotFileChunk { data: data.into(), crc32c }, count).await?;
                offset += count as u64;
            }
            Ok(())
        }))
    }

    /// The entries that the request names, as far as they are committed.
    pub(crate) fn read_log(
        &self,
        request: wire::ReadLogRequest,
    ) -> Result<ChunkStream<wire::LogChunk>, Status> {
        if self.is_installing() {
            return Err(Status::unavailable("this node is copying the log itself"));
        }
        let rate = self.config.transfer_bytes_per_second.clone();
        let committed = self.shared.applied().position;
        Ok(read_log(&self.log, &self.snapshots, rate, committed, request))
    }
}

/// The entries that the request names, up to `committed` or to one that the node that asks has, too.
pub(crate) fn read_log(
    log: &CommitLog,
    snapshots: &SnapshotDirectory,
    bytes_per_second: Arc<AtomicU64>,
    committed: Option<LogPosition>,
    request: wire::ReadLogRequest,
) -> ChunkStream<wire::LogChunk> {
    let (log, snapshots) = (log.clone(), snapshots.clone());
    Chunks::produce(bytes_per_second, move |mut chunks| async move {
        let following = request.following.map(LogPosition::from);
        let has =
            |position: &LogPosition| log.position(position.index).is_ok_and(|own| own == *position);
        // What precedes an entry that both have is the same in both.
        let common = following.filter(has).map_or(0, |following| following.index);
        let committed = committed.map_or(0, |committed| committed.index + 1);
        let end = request.next_index.min(committed.max(common));
        let mut next = request.first_index;
        while next < end {
            let frames = log.read_range(next, end, CHUNK_BYTES)?;
            let first_index = frames.first().map(|(frame, _)| frame.index);
            let closed_at = log.closed_at(first_index.unwrap_or(next));
            let closed_at = closed_at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let mut bytes = BytesMut::new();
            for (frame, raw) in &frames {
                bytes.extend_from_slice(raw);
                next = frame.index + 1;
            }
            snapshots.note_read();
            let count = bytes.len();
            let chunk = wire::LogChunk {
                frames: bytes.freeze(),
                first_index: first_index.unwrap_or_else(|| log.message_first()),
                closed_at_ms: closed_at.as_millis() as u64,
            };
            chunks.send(chunk, count).await?;
            if first_index.is_none() {
                break;
            }
        }
        Ok(())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_transfer_that_waits_learns_of_another_rate() {
        let rate = AtomicU64::new(1);
        let waiting = keep_to_rate(Instant::now(), CHUNK_BYTES as u64, &rate);
        let changing = async { rate.store(0, Ordering::Relaxed) };
        let both = futures::future::join(waiting, changing);
        let waited = tokio::time::timeout(Duration::from_secs(60), both).await;
        assert_eq!(waited.expect("it waits for days").0, Duration::ZERO);
    }
}

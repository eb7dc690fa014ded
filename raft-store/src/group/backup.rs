//! What a backup is made of: a snapshot and the log, read as a node that joins reads them. The log includes the
//! entries that tiered storage has moved.
//!
//! Not here: what becomes of them (`raftmq backup`).

use std::io;
use std::ops::Range;

use bytes::Bytes;
use bytes::BytesMut;
use raftmq_proto::raftmq as wire;
use tonic::Status;

use super::RaftHandle;
use crate::commit_log::format::Frame;
use crate::network::CHUNK_BYTES;
use crate::network::ChunkStream;
use crate::network::Chunks;
use crate::state::StateStore;

impl RaftHandle {
    /// Builds a snapshot, and keeps it for somebody who begins to read it within a minute. The group needs no
    /// entry before `needed_from`.
    ///
    /// # Errors
    /// This node lags or is cut off, lacks a part of the log, or has no snapshot in time.
    pub async fn begin_backup(&self, needed_from: u64) -> Result<wire::BackupSource, String> {
        let member = &self.member;
        // An old copy would count as the newest backup.
        let not_ready = member.status().not_ready;
        if !not_ready.is_empty() {
            return Err(not_ready);
        }
        if member.log.missing().is_some() {
            return Err("this node does not have the whole log".to_owned());
        }
        self.snapshot().await?;
        // One is held at a time: a follower may have been faster, with another one.
        let held = member.snapshots.hold_current().await.map_err(|error| error.to_string())?;
        let files = held.ok_or("the group has no entries yet")?;
        let local_first = member.log.message_first();
        let look_up = move |store: &StateStore| {
            let (mut first, mut bytes) = (local_first, 0);
            store.remote_segments(0, |segment| {
                let is_moved = segment.first_index < local_first;
                if is_moved && segment.next_index > needed_from {
                    first = first.min(segment.first_index);
                    bytes += segment.bytes;
                }
                is_moved
            });
            (first, bytes)
        };
        let (first, tiered_bytes) = self.look_up(look_up).await;
        Ok(wire::BackupSource {
            cluster: member.config.cluster.clone(),
            group: member.config.group.clone(),
            group_id: self.broker_group_id(),
            node_id: member.config.node_id,
            snapshot_id: files.id(),
            files: files.all().map_err(|error| error.to_string())?,
            message_first_index: local_first,
            log_bytes: member.log.disk_bytes(),
            needed_first_index: first.max(needed_from),
            tiered_bytes,
        })
    }

    /// A file of that snapshot.
    ///
    /// # Errors
    /// It is not kept any more.
    pub fn read_backup_file(
        &self,
        request: &wire::ReadSnapshotFileRequest,
    ) -> Result<ChunkStream<wire::SnapshotFileChunk>, Status> {
        self.member.read_snapshot_file(request)
    }

    /// Committed entries, from the disk or from the object store.
    ///
    /// # Errors
    /// This node is copying the log itself.
    pub fn read_backup_log(
        &self,
        request: wire::ReadLogRequest,
    ) -> Result<ChunkStream<wire::LogChunk>, Status> {
        if self.member.is_installing() {
            return Err(Status::unavailable("this node is copying the log itself"));
        }
        let committed = self.applied().position.map_or(0, |applied| applied.index + 1);
        let mut entries = request.first_index..request.next_index.min(committed);
        let (group, rate) = (self.clone(), self.member.config.transfer_bytes_per_second.clone());
        Ok(Chunks::<wire::LogChunk>::produce(rate, move |mut chunks| async move {
            while !entries.is_empty() {
                let first_index = entries.start;
                let (frames, count) = group.read_chunk(entries.clone()).await?;
                if count == 0 {
                    let first_index = group.first_after_deleted(first_index)?;
                    let chunk = wire::LogChunk { first_index, ..Default::default() };
                    return chunks.send(chunk, 0).await;
                }
                entries.start += count;
                let bytes = frames.len();
                chunks.send(wire::LogChunk { frames, first_index, closed_at_ms: 0 }, bytes).await?;
            }
            Ok(())
        }))
    }

    /// The frames of the first of `entries`, and their number: 0 if the first one is deleted. May wait for the disk.
    async fn read_chunk(&self, entries: Range<u64>) -> io::Result<(Bytes, u64)> {
        let log = &self.member.log;
        if entries.start >= log.message_first() {
            let read = log.read_range(entries.start, entries.end, CHUNK_BYTES);
            // Otherwise their segment has left the disk meanwhile.
            if entries.start >= log.message_first() {
                // Not for old entries: they can take days, and the held snapshot keeps new segments on the disk.
                self.member.snapshots.note_read();
                return Ok(chunk_of(&read?, &entries));
            }
        }
        let Some(fetch) = self.fetch(entries.start) else { return Ok((Bytes::new(), 0)) };
        let frames = fetch.await.map_err(|cause| unreadable(&cause))?;
        Ok(chunk_of(&frames, &entries))
    }

    /// The oldest entry that this node can serve, when it has none at `index`.
    fn first_after_deleted(&self, index: u64) -> io::Result<u64> {
        let mut first = self.member.log.message_first();
        self.store().remote_segments(0, |segment| {
            first = first.min(segment.first_index);
            false
        });
        match first > index {
            true => Ok(first),
            // A backup that went on after the gap would lack the entries before it.
            false => Err(unreadable(&format!(
                "entry {index} is neither on the disk of this node nor in the object store"
            ))),
        }
    }

    /// Whether this node may not have applied all entries of the group that its data comes from. A restore ends them with
    /// one that forgets the objects of that group, so until then they are no reason to delete a segment.
    pub(super) fn is_inheriting(&self) -> bool {
        // Only entries of the new group name the volumes of its nodes.
        !self.store().membership().is_ok_and(|applied| {
            let own = applied.membership().get_node(&self.member.config.node_id);
            own.is_some_and(|own| own.volume_id == self.member.volume_id)
        })
    }
}

/// Those of `frames` that are in `entries`, back to back, and their number: as many as a chunk holds, at least one.
fn chunk_of(frames: &[(Frame, Bytes)], entries: &Range<u64>) -> (Bytes, u64) {
    let (mut bytes, mut count) = (BytesMut::new(), 0);
    for (_, raw) in frames.iter().filter(|(frame, _)| entries.contains(&frame.index)) {
        if count > 0 && bytes.len() + raw.len() > CHUNK_BYTES {
            break;
        }
        bytes.extend_from_slice(raw);
        count += 1;
    }
    (bytes.freeze(), count)
}

fn unreadable(cause: &str) -> io::Error {
    io::Error::other(format!("{cause} (--skip-tiered makes a backup without old messages)"))
}

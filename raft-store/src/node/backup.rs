//! Serves the data for a backup: a snapshot and the log, including tiered storage.

use std::io;

use raftmq_proto::raftmq as wire;
use tonic::Status;

use super::Member;
use crate::error::MemberError;
use crate::node::server::snapshot::{ChunkStream, guarded_stream, spawn_stream};
use crate::segments::{self, CHUNK_BYTES, FetchError, Sources};
use crate::state::manifest::State;

impl Member {
    /// Builds a snapshot and returns a stream that yields its description and then stays open. The
    /// node keeps the snapshot, and the log after it, until that stream is dropped.
    ///
    /// # Errors
    /// Fails if this node is not ready, for example because it lags, or if the snapshot times out.
    pub async fn begin_backup(&self) -> Result<ChunkStream<wire::BackupSource>, MemberError> {
        // A backup of a lagging node would be stale, yet count as the newest backup.
        let not_ready = self.status().not_ready;
        if !not_ready.is_empty() {
            return Err(MemberError::NotReady(not_ready));
        }
        let snapshot = self.fresh_snapshot().await?;
        let mut source = wire::BackupSource {
            cluster: self.config.cluster.clone(),
            broker_group: self.config.group.clone(),
            broker_group_id: self.broker_group_id(),
            node_id: self.config.node_id,
            snapshot_id: snapshot.id(),
            files: snapshot.list_files()?,
            log_bytes: self.log.disk_bytes(),
            ..Default::default()
        };
        let files = snapshot.clone();
        let source = self.query_state(move |store| {
            source.modified_ns = files.modification_times().collect();
            let manifest = store.manifest();
            source.needed_first_index = manifest.first_index();
            source.message_first_index = manifest.first_local(source.needed_first_index);
            manifest.scan(source.needed_first_index, |segment| {
                source.tiered_bytes +=
                    if segment.state() == State::Remote { segment.bytes } else { 0 };
                segment.state() != State::Local
            });
            source
        });
        Ok(guarded_stream(snapshot, source.await))
    }

    /// Streams the requested entries up to the applied index. An entry that an operator has given
    /// up as lost is sent as an empty placeholder.
    ///
    /// # Errors
    /// Returns `Unavailable` while this node is installing a snapshot.
    pub fn read_backup_log(
        &self,
        request: wire::ReadLogRequest,
    ) -> Result<ChunkStream<wire::LogChunk>, Status> {
        if self.is_installing() {
            return Err(Status::unavailable("this node is installing a snapshot"));
        }
        let mut entries = request.first_index..request.next_index.min(self.applied().next_index());
        let segments = self.segments.clone();
        Ok(spawn_stream(move |chunks| async move {
            while !entries.is_empty() {
                let frames = match segments.fetch(entries.clone(), CHUNK_BYTES, Sources::All).await
                {
                    Ok(frames) if frames.is_empty() => break,
                    Ok(frames) => frames,
                    Err(FetchError::Expired { before }) => {
                        return chunks.send(segments::expired_chunk(before)).await;
                    }
                    Err(error) => {
                        return Err(io::Error::other(format!(
                            "{error} (see `raftmq cluster losses --broker-group NAME`; use \
                             --skip-tiered to back up without tiered messages)"
                        )));
                    }
                };
                entries.start += frames.len() as u64;
                chunks.send(segments.throttled_chunk(&frames).await).await?;
            }
            Ok(())
        }))
    }
}

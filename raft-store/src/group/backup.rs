//! What a backup is made of: a snapshot and the log, read as a node that joins reads them.
//!
//! Not here: what becomes of them (`raftmq backup`).

use raftmq_proto::raftmq as wire;
use tonic::Status;

use super::RaftHandle;
use crate::network::ChunkStream;

impl RaftHandle {
    /// Builds a snapshot, and keeps it for somebody who begins to read it within a minute.
    ///
    /// # Errors
    /// This node lags or is cut off, lacks a part of the log, or has no snapshot in time.
    pub async fn begin_backup(&self) -> Result<wire::BackupSource, String> {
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
        Ok(wire::BackupSource {
            cluster: member.config.cluster.clone(),
            group: member.config.group.clone(),
            group_id: self.broker_group_id(),
            node_id: member.config.node_id,
            snapshot_id: files.id(),
            files: files.all().map_err(|error| error.to_string())?,
            message_first_index: member.log.message_first(),
            log_bytes: member.log.disk_bytes(),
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

    /// Committed entries.
    ///
    /// # Errors
    /// This node is copying the log itself.
    pub fn read_backup_log(
        &self,
        request: wire::ReadLogRequest,
    ) -> Result<ChunkStream<wire::LogChunk>, Status> {
        self.member.read_log(request)
    }
}

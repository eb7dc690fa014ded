//! Streams snapshot files and the log to `raftmq backup`, and records completed backups.

use raftmq_proto::raftmq as wire;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::change;
use crate::node::Node;
use crate::state::command::Command;

/// A streaming response.
pub(crate) type Parts<T> = ReceiverStream<Result<T, Status>>;

pub(crate) async fn begin(
    node: &Node,
    request: wire::BeginBackupRequest,
) -> Result<Parts<wire::BackupSource>, Status> {
    if !request.at_leader && node.leading_term().is_some() {
        return Err(Status::unavailable("this node is the leader; back up from a follower instead"));
    }
    node.raft.begin_backup().await.map_err(Status::unavailable)
}

pub(crate) async fn read_file(
    node: &Node,
    request: wire::ReadSnapshotFileRequest,
) -> Result<Parts<wire::SnapshotFileChunk>, Status> {
    node.raft.read_backup_file(&request)
}

pub(crate) async fn read_log(
    node: &Node,
    request: wire::ReadLogRequest,
) -> Result<Parts<wire::LogChunk>, Status> {
    node.raft.read_backup_log(request)
}

pub(crate) async fn note(
    node: &Node,
    request: wire::NoteBackupRequest,
) -> Result<wire::NoteBackupResponse, Status> {
    let backup = wire::NoteBackup {
        broker_group_id: node.raft.broker_group_id(),
        begun_ms: request.begun_ms,
    };
    change(node, &Command::NoteBackup(backup)).await?;
    Ok(wire::NoteBackupResponse {})
}

//! Streams snapshot files and the log to `raftmq backup`, and records completed backups.

use raftmq_proto::raftmq as wire;
use raftmq_state::Rules;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::propose;
use raftmq_core::node::Node;
use raftmq_state::command::Command;

/// A streaming response.
pub type ResponseStream<T> = ReceiverStream<Result<T, Status>>;

pub async fn begin(
    node: &Node,
    request: wire::BeginBackupRequest,
) -> Result<ResponseStream<wire::BackupSource>, Status> {
    if !request.at_leader && node.leading_term().is_some() {
        return Err(Status::unavailable(
            "this node is the leader; back up from a follower instead",
        ));
    }
    node.raft.begin_backup().await.map_err(|error| Status::unavailable(error.to_string()))
}

pub(crate) async fn read_file(
    node: &Node,
    request: wire::ReadSnapshotFileRequest,
) -> Result<ResponseStream<wire::SnapshotFileChunk>, Status> {
    node.raft.read_snapshot_file(&request)
}

pub async fn read_log(
    node: &Node,
    request: wire::ReadLogRequest,
) -> Result<ResponseStream<wire::LogChunk>, Status> {
    node.raft.read_backup_log(request)
}

pub(crate) async fn position(
    node: &Node,
    request: wire::GetBackupPositionRequest,
) -> Result<wire::BackupPosition, Status> {
    let rules = Rules::of_group(&node.raft);
    let feature_level = rules.level;
    if !rules.is_supported_by(request.feature_level_max) {
        return Err(Status::failed_precondition(format!(
            "broker group {} has feature level {feature_level}, but this command supports at most level {}; \
             create the backup with the version that the brokers run",
            node.config.broker_group,
            request.feature_level_max.max(Rules::PREVIOUS.level)
        )));
    }
    let catalog = node.catalog();
    let applied_index = node.raft.applied().next_index().saturating_sub(1);
    let handover_index = node.state.read().handover_index;
    Ok(wire::BackupPosition {
        broker_group_id: node.raft.broker_group_id(),
        applied_index,
        handover_index,
        catalog_epoch: catalog.version().epoch,
        catalog_revision: catalog.version().revision,
        feature_level,
    })
}

pub async fn record(
    node: &Node,
    request: wire::RecordBackupRequest,
) -> Result<wire::RecordBackupResponse, Status> {
    let backup = wire::RecordBackup {
        broker_group_id: node.raft.broker_group_id(),
        begun_ms: request.begun_ms,
    };
    propose(node, &Command::RecordBackup(backup)).await?;
    Ok(wire::RecordBackupResponse {})
}

//! Offers a snapshot to a follower.

use openraft::alias::SnapshotOf;
use openraft::errors::{StreamingError, Unreachable};
use openraft::raft::SnapshotResponse;
use raftmq_env::task;
use raftmq_proto::checksum::Checksummed as _;
use raftmq_proto::raftmq as wire;
use tonic::Code;

use super::Connection;
use crate::snapshot::SnapshotFiles;
use crate::types;
use crate::types::{TypeConfig, Vote};

impl Connection {
    /// Offers `snapshot`, and waits until the follower has fetched and installed it. The snapshot's
    /// guard is released on return.
    pub(super) async fn offer(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotFiles>,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let files = snapshot.snapshot;
        let vote = Some(types::vote_to_wire(&vote));
        let offer = wire::SnapshotOffer { vote, ..files.offer(self.network.local_address.clone()) };
        tracing::info!(snapshot = offer.snapshot_id, "offering a snapshot");
        let status = match self.client().install_snapshot(offer.with_checksum()).await {
            Ok(response) => {
                let vote = response.into_inner().vote.unwrap_or_default();
                return Ok(SnapshotResponse::new(types::vote_from_wire(vote)));
            }
            Err(status) => status,
        };
        if status.code() == Code::DataLoss {
            tracing::error!(%status, "a follower rejected the snapshot as corrupt");
            // If the local snapshot is corrupt, so is the state store, because they share files.
            if let Ok(Err(error)) = task::spawn_blocking(move || files.check()).await {
                self.network.corruption.send_replace(error.to_string());
            }
        }
        let text = format!("{:?}: {}", status.code(), status.message());
        Err(StreamingError::Unreachable(Unreachable::from_string(text)))
    }
}

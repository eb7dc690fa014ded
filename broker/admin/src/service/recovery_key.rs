//! A single-use key in the data directory, with which an operator who has lost all super user keys
//! creates a user.

use raftmq_core::node::Node;
use raftmq_env::fs;
use raftmq_proto::signature::SignedRequest;
use raftmq_transport::ConnectionInfo;
use tonic::{Request, Status};

use crate::handlers::run_blocking;

const FILE_NAME: &str = "recovery-key";
/// Attempts are not throttled, so the key must be too long to guess.
const KEY_BYTES_MIN: usize = 32;

/// Returns whether `request` comes from the loopback interface and is signed with the recovery key.
/// If so, deletes the key.
pub(super) async fn redeem(node: &Node, request: &Request<()>) -> Result<bool, Status> {
    let connection = request.extensions().get::<ConnectionInfo>();
    if !connection.is_some_and(|peer| peer.address.ip().to_canonical().is_loopback()) {
        return Ok(false);
    }
    let metadata = request.metadata().clone();
    run_blocking(node, move |node| {
        let path = node.config.data_dir.join(FILE_NAME);
        let Ok(bytes) = fs::read(&path) else { return Ok(false) };
        let key = std::str::from_utf8(&bytes).unwrap_or_default().trim();
        let signed = SignedRequest::from_headers(metadata.as_ref());
        if key.len() < KEY_BYTES_MIN || !signed.is_some_and(|signed| signed.verify(key)) {
            return Ok(false);
        }
        fs::remove_file(&path).map_err(|error| {
            Status::failed_precondition(format!("failed to delete {}: {error}", path.display()))
        })?;
        tracing::warn!(target: "audit", "accepted the recovery key");
        Ok(true)
    })
    .await
}

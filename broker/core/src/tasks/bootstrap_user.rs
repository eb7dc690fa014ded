//! Creates the configured initial super user whenever the broker group has no super user.

use std::time::Duration;

use futures::future::BoxFuture;
use raftmq_proto::raftmq as wire;
use raftmq_raft_store::ProposeError;
use tokio_util::sync::CancellationToken;

use crate::node::Node;
use raftmq_state::command::Command;
use raftmq_state::metadata::{AUTO_CREATED_VERSION, Kind};

/// The pause after each attempt to create the user.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The ID of the initial user. Broker groups synchronize their users, and a deletion applies only
/// to the ID that it names. With a fixed ID, an earlier deletion also applies to the user that a
/// newly added broker group creates, so that group cannot resurrect the user.
const USER_ID: u64 = 1;
/// The remedy that is logged when there is no super user.
const REMEDY: &str = "on this machine, run: raftmq user create NAME --super";

/// Checks for a super user after each election win and each change to users, until `stop` is
/// cancelled.
pub fn run(node: Node, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        tokio::select! {
            () = stop.cancelled() => (),
            () = ensure_super_user(&node) => (),
        }
    })
}

async fn ensure_super_user(node: &Node) {
    let mut acl = node.acl.clone();
    loop {
        let term = node.wait_for_leadership().await;
        acl.mark_unchanged();
        let has_super_user = node.state.read().acl.has_super_user();
        if !has_super_user {
            let created = create(node).await;
            tokio::time::sleep(RETRY_INTERVAL).await;
            if created.is_err() {
                continue;
            }
        }
        tokio::select! {
            () = node.wait_for_leadership_loss(term) => (),
            Ok(()) = acl.changed() => (),
        }
    }
}

/// Creates the initial user, if one is configured.
///
/// # Errors
/// Returns an error if the proposal fails. A retry may succeed.
async fn create(node: &Node) -> Result<(), ProposeError> {
    let Some(first) = node.config.bootstrap_user.clone() else {
        if node.config.require_auth {
            tracing::warn!(next = REMEDY, "access control is enabled, but there is no super user");
        }
        return Ok(());
    };
    let user = wire::UserRecord {
        name: first.access_key.clone(),
        secret: Some(wire::Secret { key: first.secret_key }),
        is_super: true,
        ..Default::default()
    };
    let put = Command::PutUser(wire::PutUser { user: Some(user), replaces: 0 });
    // Use the oldest possible version that still follows the last known deletion. Synchronization
    // is last-writer-wins, so changes that another broker group made to this user take precedence.
    let deleted_ms = node.state.read().catalog.get(Kind::User, &first.access_key).deleted_ms;
    let version = wire::MetadataVersion {
        created_ms: deleted_ms.saturating_add(1),
        id: USER_ID,
        ..AUTO_CREATED_VERSION
    };
    let reply = node.proposer.propose(&Command::Versioned(Box::new(put), version)).await;
    let warn = |error: &ProposeError| {
        tracing::warn!(%error, "failed to create the first user; retrying");
    };
    match reply.inspect_err(warn)?.of::<wire::PutUser>() {
        Ok(()) => {
            tracing::info!(target: "audit", user = first.access_key, "created the first user");
        }
        // For example, a user with this name exists but is disabled or not a super user.
        Err(error) => {
            let user = first.access_key;
            tracing::error!(user, %error, next = REMEDY, "failed to create the first user");
        }
    }
    Ok(())
}

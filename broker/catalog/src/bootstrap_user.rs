//! Creates the configured initial super user whenever the cluster has no super user.

use std::time::Duration;

use raftmq_core::node::Node;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use tonic::Status;

use crate::changes::{change, new_entry, new_session_salt, publish};
use crate::follower::sync;

/// The pause after each attempt to create the user.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The remedy that is logged when there is no super user.
const REMEDY: &str = "on this machine, run: raftmq user create NAME --super";

/// Checks for a super user after each change to users. Never returns.
pub(crate) async fn run(node: &Node) {
    let mut acl = node.acl.clone();
    loop {
        let has_super_user = acl.borrow_and_update().has_super_user();
        if !has_super_user {
            let created = create(node).await;
            tokio::time::sleep(RETRY_INTERVAL).await;
            if let Err(error) = created {
                // `follower` reports why the catalog cannot be changed.
                tracing::debug!(%error, "failed to create the first user; retrying");
                continue;
            }
        }
        if acl.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Creates the initial user, if one is configured. A retry may succeed after an error.
async fn create(node: &Node) -> Result<(), Status> {
    if node.config.bootstrap_user.is_none() && !node.settings().require_auth() {
        return Ok(());
    }
    sync(node).await?;
    let users = node.state.read().acl.clone();
    if users.has_super_user() {
        return Ok(());
    }
    let Some(first) = &node.config.bootstrap_user else {
        tracing::warn!(next = REMEDY, "access control is enabled, but there is no super user");
        return Ok(());
    };
    let name = &first.access_key;
    // Otherwise, the configuration of a joining broker group could add a super user to the cluster.
    if !node.owns_catalog() {
        tracing::info!(user = name, next = REMEDY, "only the catalog owner creates the first user");
        return Ok(());
    }
    if users.user(name).is_some() {
        let error = "a user of that name is disabled or not a super user";
        tracing::error!(user = name, error, next = REMEDY, "failed to create the first user");
        return Ok(());
    }
    let user = wire::UserRecord {
        name: name.clone(),
        secret: Some(wire::Secret { key: first.secret_key.clone() }),
        is_super: true,
        session_salt: new_session_salt(node),
        ..Default::default()
    };
    change(node, Kind::User, name, &|current| match current {
        Some(_) => Err(Status::already_exists("another broker group has created the user")),
        None => Ok(new_entry(node, name, Definition::User(user.clone()))),
    })
    .await?;
    tracing::info!(target: "audit", user = name, "created the first user");
    publish(node).await;
    Ok(())
}

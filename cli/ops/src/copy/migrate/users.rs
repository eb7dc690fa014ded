//! Copies the users and policies of RocketMQ's ACL 2.0 into a RaftMQ cluster.
//!
//! A user that the target already has keeps its key, and its policies if it has any.

use std::collections::BTreeMap;

use raftmq_client::remoting::{Cluster, RemotingError};
use raftmq_proto::remoting::{Frame, codes};
use serde::Serialize;
use serde_json::Value;

use super::pending::is_raftmq;

/// The result of the copy.
#[derive(Default, Serialize)]
pub struct CopiedUsers {
    /// The names of the users that were created.
    pub users: Vec<String>,
    /// What was not copied, and why.
    pub warnings: Vec<String>,
}

/// Users or their ACLs, by the name of the user.
type Listing = BTreeMap<String, Value>;

/// Copies the users that the target lacks. A source without ACL 2.0 has none.
///
/// # Errors
/// Fails if a cluster does not respond, or does not let the caller manage its users.
pub async fn copy(from: &Cluster, to: &Cluster) -> Result<CopiedUsers, RemotingError> {
    let mut copied = CopiedUsers::default();
    // RaftMQ reveals no secret keys.
    if is_raftmq(from).await? || !is_raftmq(to).await? {
        return Ok(copied);
    }
    let mut users = Listing::new();
    let mut acls = Listing::new();
    for broker in from.brokers().await? {
        for (code, all) in [(codes::AUTH_LIST_USER, &mut users), (codes::AUTH_LIST_ACL, &mut acls)]
        {
            let listed = match list(from, &broker, code).await {
                // RocketMQ 4 lacks the request, and RocketMQ 5 fails it without a metadata provider.
                Err(error @ RemotingError::Rejected { .. })
                    if !error.has_code(codes::NO_PERMISSION) =>
                {
                    continue;
                }
                listed => listed?,
            };
            for (name, value) in listed {
                if *all.entry(name.clone()).or_insert_with(|| value.clone()) != value {
                    let text = format!(
                        "user {name} differs in {broker}, and is copied from an earlier broker"
                    );
                    copied.warnings.push(text);
                }
            }
        }
    }
    let Some(target) = to.brokers().await?.into_iter().next().filter(|_| !users.is_empty()) else {
        return Ok(copied);
    };
    let existing = list(to, &target, codes::AUTH_LIST_USER).await?;
    let existing_acls = list(to, &target, codes::AUTH_LIST_ACL).await?;
    // The first user of a cluster must be a super user.
    let mut users = Vec::from_iter(users);
    users.sort_by_key(|(_, user)| user["userType"] != "Super");
    for (name, user) in users {
        // This request succeeds for an existing user only if that has the same key and type.
        let create = Frame::request(codes::AUTH_CREATE_USER).with("username", &name);
        let mut result = to.call_broker(&target, create.with_body(user.to_string())).await;
        if result.is_ok() && !existing.contains_key(&name) {
            copied.users.push(name.clone());
        }
        if let Some(acl) =
            acls.get(&name).filter(|_| result.is_ok() && !existing_acls.contains_key(&name))
        {
            let create =
                Frame::request(codes::AUTH_CREATE_ACL).with("subject", format!("User:{name}"));
            result = to.call_broker(&target, create.with_body(acl.to_string())).await;
        }
        if let Err(error) = result {
            copied.warnings.push(format!("user {name} or its policies are not copied: {error}"));
        }
    }
    Ok(copied)
}

async fn list(cluster: &Cluster, broker: &str, code: i32) -> Result<Listing, RemotingError> {
    let body = cluster.call_broker(broker, Frame::request(code)).await?.body;
    let items: Vec<Value> = if body.is_empty() { Vec::new() } else { cluster.json(&body)? };
    let named = items.into_iter().filter_map(|item| {
        let subject = item["subject"].as_str().and_then(|subject| subject.strip_prefix("User:"));
        Some((subject.or(item["username"].as_str())?.to_owned(), item))
    });
    Ok(named.collect())
}

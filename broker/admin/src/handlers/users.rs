//! Manages users and their access policies.

use std::sync::Arc;

use raftmq_proto::limits::{POLICIES_MAX, SECRET_KEY_BYTES_MAX, SECRET_KEY_BYTES_MIN};
use raftmq_proto::{names, raftmq as wire};
use tonic::Status;

use super::{apply_error_status, invalid_argument, propose_metadata_change};
use raftmq_core::node::Node;
use raftmq_state::ApplyError;
use raftmq_state::acl::{AccessControl, validate_policy, validate_resource};

pub async fn create(node: &Node, request: wire::CreateUserRequest) -> Result<wire::User, Status> {
    names::validate_user(&request.name).map_err(invalid_argument)?;
    check_secret(request.secret.as_ref())?;
    if !request.is_super && !current_acl(node).has_super_user() {
        let text = "the first user must be a super user, so that it can create other users; add \
                    --super (mqadmin: -t Super)";
        return Err(Status::failed_precondition(text));
    }
    let user = wire::UserRecord {
        name: request.name,
        secret: request.secret,
        is_super: request.is_super,
        disabled: request.disabled,
        ..Default::default()
    };
    put(node, user).await
}

pub async fn update(node: &Node, request: wire::UpdateUserRequest) -> Result<wire::User, Status> {
    let mut user = find_user(node, &request.name)?;
    let secret_changed = request.secret.is_some() && request.secret != user.secret;
    if secret_changed {
        check_secret(request.secret.as_ref())?;
        user.secret = request.secret;
    }
    user.is_super = request.is_super.unwrap_or(user.is_super);
    user.disabled = request.disabled.unwrap_or(user.disabled);
    if user.disabled || !user.is_super {
        check_not_last_super_user(node, &user.name)?;
    }
    let user = if request.validate_only { to_wire(&user) } else { put(node, user).await? };
    Ok(wire::User { secret_changed, ..user })
}

pub async fn delete(
    node: &Node,
    request: wire::DeleteUserRequest,
) -> Result<wire::DeleteUserResponse, Status> {
    // The configured initial user may be deleted, because the leader recreates it immediately if no
    // super user is left.
    if node.config.bootstrap_user.as_ref().is_none_or(|first| first.access_key != request.name) {
        check_not_last_super_user(node, &request.name)?;
    }
    propose_metadata_change(node, wire::DeleteUser { name: request.name }).await?;
    Ok(wire::DeleteUserResponse {})
}

pub async fn list(
    node: &Node,
    _: wire::ListUsersRequest,
) -> Result<wire::ListUsersResponse, Status> {
    let users = current_acl(node).users().map(|user| to_wire(user)).collect();
    Ok(wire::ListUsersResponse { users })
}

pub async fn update_policies(
    node: &Node,
    request: wire::UpdatePoliciesRequest,
) -> Result<wire::User, Status> {
    let mut user = find_user(node, &request.user)?;
    for resource in &request.removed {
        let resource = validate_resource(resource)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let count = user.policies.len();
        user.policies.retain(|policy| policy.resource != resource);
        // A missing policy is an error only if the request adds no policies.
        if request.added.is_empty() && user.policies.len() == count {
            let text = format!("user {} has no policy for {resource}", user.name);
            return Err(Status::not_found(text));
        }
    }
    for policy in request.added {
        let new =
            validate_policy(policy).map_err(|error| Status::invalid_argument(error.to_string()))?;
        user.policies
            .retain(|existing| (&existing.resource, existing.deny) != (&new.resource, new.deny));
        user.policies.push(new);
    }
    if user.policies.len() > POLICIES_MAX {
        let text =
            format!("a user can have at most {POLICIES_MAX} policies; match names by prefix");
        return Err(Status::resource_exhausted(text));
    }
    put(node, user).await
}

/// Returns the access control list from the replicated state, which includes all applied changes.
/// The copy in `node.acl` may lag behind briefly.
fn current_acl(node: &Node) -> Arc<AccessControl> {
    node.state.read().acl.clone()
}

/// Fails if authentication is required and `name` is the only enabled super user. While no super
/// user exists, any process on a broker's host may create one without credentials.
fn check_not_last_super_user(node: &Node, name: &str) -> Result<(), Status> {
    let rules = current_acl(node);
    let mut super_users = rules.users().filter(|user| user.is_super && !user.disabled);
    let is_first = super_users.next().is_some_and(|user| user.name == name);
    if node.config.require_auth && is_first && super_users.next().is_none() {
        return Err(Status::failed_precondition(format!(
            "{name} is the last super user; create another first, or change only the secret key"
        )));
    }
    Ok(())
}

fn find_user(node: &Node, name: &str) -> Result<wire::UserRecord, Status> {
    let user = current_acl(node).user(name).map(|user| (**user).clone());
    user.ok_or_else(|| apply_error_status(ApplyError::UserNotFound(name.to_owned())))
}

/// Writes a user record. Fails if the user has been modified since `user.revision`.
async fn put(node: &Node, user: wire::UserRecord) -> Result<wire::User, Status> {
    let response = to_wire(&user);
    let put = wire::PutUser { replaces: user.revision, user: Some(user) };
    propose_metadata_change(node, put).await?;
    Ok(response)
}

/// Converts a user record for a response, omitting the secret key.
fn to_wire(user: &wire::UserRecord) -> wire::User {
    wire::User {
        name: user.name.clone(),
        is_super: user.is_super,
        disabled: user.disabled,
        policies: user.policies.clone(),
        secret_changed: false,
    }
}

fn check_secret(secret: Option<&wire::Secret>) -> Result<(), Status> {
    let bytes = secret.map_or(0, |secret| secret.key.len());
    if (SECRET_KEY_BYTES_MIN..=SECRET_KEY_BYTES_MAX).contains(&bytes) {
        Ok(())
    } else {
        Err(Status::invalid_argument(format!(
            "the secret key has {bytes} bytes; it must have {SECRET_KEY_BYTES_MIN} to \
             {SECRET_KEY_BYTES_MAX}"
        )))
    }
}

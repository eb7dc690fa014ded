//! Manages users and their access policies.

use std::sync::Arc;

use raftmq_proto::limits::{
    POLICIES_MAX, SECRET_KEY_BYTES_MAX, SECRET_KEY_BYTES_MIN, STRONG_KEY_BYTES_MIN,
};
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_proto::{names, raftmq as wire};
use tonic::Status;

use super::{apply_error_status, create_item, delete_item, invalid_argument};
use raftmq_core::node::Node;
use raftmq_state::ApplyError;
use raftmq_state::acl::{AccessControl, validate_policy, validate_resource};

pub async fn create(node: &Node, request: wire::CreateUserRequest) -> Result<wire::User, Status> {
    names::validate_user(&request.name).map_err(invalid_argument)?;
    check_secret(&request.name, request.secret.as_ref())?;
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
    let response = to_wire(&user);
    create_item(node, &response.name, Definition::User(user)).await?;
    Ok(response)
}

pub async fn update(node: &Node, request: wire::UpdateUserRequest) -> Result<wire::User, Status> {
    let current = current_acl(node)
        .user(&request.name)
        .cloned()
        .ok_or_else(|| user_not_found(&request.name))?;
    let secret_changed = request.secret.is_some() && request.secret != current.secret;
    if secret_changed {
        check_secret(&request.name, request.secret.as_ref())?;
    }
    let edit = |mut user: wire::UserRecord| {
        update_keys(&mut user, &request)?;
        user.is_super = request.is_super.unwrap_or(user.is_super);
        user.disabled = request.disabled.unwrap_or(user.disabled);
        if user.disabled || !user.is_super {
            check_not_last_super_user(node, &user.name)?;
        }
        Ok(user)
    };
    let user = if request.validate_only {
        to_wire(&edit(Arc::unwrap_or_clone(current))?)
    } else {
        change(node, &request.name, &edit).await?
    };
    Ok(wire::User { secret_changed, ..user })
}

/// Replaces, rotates or retires a key. Repeating a request changes nothing.
fn update_keys(
    user: &mut wire::UserRecord,
    request: &wire::UpdateUserRequest,
) -> Result<(), Status> {
    if request.secret.is_none() || request.secret == user.secret {
        if !request.keep_previous_key.unwrap_or(request.secret.is_none()) {
            user.previous_secret = None;
        }
        return Ok(());
    }
    let is_third_key = user.previous_secret.is_some() && user.previous_secret != request.secret;
    if request.keep_previous_key() && is_third_key {
        return Err(Status::failed_precondition(format!(
            "user {} already has the maximum of two keys; first run: {}",
            user.name,
            names::command_line("user retire-key", &user.name, "")
        )));
    }
    let replaced = std::mem::replace(&mut user.secret, request.secret.clone());
    user.previous_secret = if request.keep_previous_key() { replaced } else { None };
    Ok(())
}

pub async fn delete(
    node: &Node,
    request: wire::DeleteUserRequest,
) -> Result<wire::DeleteUserResponse, Status> {
    // The leader would otherwise recreate the configured initial user, whose key may have been revoked.
    check_not_last_super_user(node, &request.name)?;
    delete_item(node, Kind::User, &request.name, user_not_found).await?;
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
    let user = change(node, &request.user, &|user| with_policies(user, &request)).await?;
    // mqadmin has no way to show a warning.
    if let Some(reason) = raftmq_state::acl::policy_warnings(&user.name, &user.policies).first() {
        tracing::warn!(user = user.name, reason, "a policy has no effect");
    }
    Ok(user)
}

fn with_policies(
    mut user: wire::UserRecord,
    request: &wire::UpdatePoliciesRequest,
) -> Result<wire::UserRecord, Status> {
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
    for policy in &request.added {
        let new = validate_policy(policy.clone())
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        user.policies
            .retain(|existing| (&existing.resource, existing.deny) != (&new.resource, new.deny));
        user.policies.push(new);
    }
    if user.policies.len() > POLICIES_MAX {
        let text =
            format!("a user can have at most {POLICIES_MAX} policies; match names by prefix");
        return Err(Status::resource_exhausted(text));
    }
    Ok(user)
}

/// Returns the access control list from the replicated state, which includes all applied changes.
fn current_acl(node: &Node) -> Arc<AccessControl> {
    node.state.read().acl.clone()
}

/// Fails if authentication is required and `name` is the only enabled super user. While no super
/// user exists, any process on a broker's host may create one without credentials.
fn check_not_last_super_user(node: &Node, name: &str) -> Result<(), Status> {
    let rules = current_acl(node);
    let mut super_users = rules.users().filter(|user| user.is_super && !user.disabled);
    let is_first = super_users.next().is_some_and(|user| user.name == name);
    if node.settings().require_auth() && is_first && super_users.next().is_none() {
        return Err(Status::failed_precondition(format!(
            "{name} is the last super user; create another first, or change only the secret key"
        )));
    }
    Ok(())
}

fn user_not_found(name: &str) -> Status {
    apply_error_status(ApplyError::UserNotFound(name.to_owned()))
}

/// Replaces the record of an existing user with the result of `edit`.
async fn change(
    node: &Node,
    name: &str,
    edit: &(dyn Fn(wire::UserRecord) -> Result<wire::UserRecord, Status> + Sync),
) -> Result<wire::User, Status> {
    let entry = raftmq_catalog::change(node, Kind::User, name, &|current| {
        let current = current.ok_or_else(|| user_not_found(name))?;
        Ok(current.redefined(Definition::User(edit(current.user().cloned().unwrap_or_default())?)))
    })
    .await?;
    Ok(entry.user().map(to_wire).unwrap_or_default())
}

/// Converts a user record for a response, omitting the secret key.
fn to_wire(user: &wire::UserRecord) -> wire::User {
    wire::User {
        name: user.name.clone(),
        is_super: user.is_super,
        disabled: user.disabled,
        policies: user.policies.clone(),
        secret_changed: false,
        has_previous_key: user.previous_secret.is_some(),
    }
}

fn check_secret(user: &str, secret: Option<&wire::Secret>) -> Result<(), Status> {
    let bytes = secret.map_or(0, |secret| secret.key.len());
    if (SECRET_KEY_BYTES_MIN..=SECRET_KEY_BYTES_MAX).contains(&bytes) {
        if bytes < STRONG_KEY_BYTES_MIN {
            tracing::warn!(
                user,
                recommended_bytes = STRONG_KEY_BYTES_MIN,
                "a new secret key is short enough to be guessed"
            );
        }
        Ok(())
    } else {
        Err(Status::invalid_argument(format!(
            "the secret key has {bytes} bytes; it must have {SECRET_KEY_BYTES_MIN} to \
             {SECRET_KEY_BYTES_MAX}"
        )))
    }
}

//! Manages users and their access policies.
//!
//! The administrator of a team manages the users within its prefix that have no permission beyond its own, both
//! before and after a change. It could otherwise gain one by replacing a key.

use std::sync::Arc;

use prost::Message;
use raftmq_proto::limits::{
    POLICIES_MAX, SECRET_KEY_BYTES_MAX, SECRET_KEY_BYTES_MIN, STRONG_KEY_BYTES_MIN,
};
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_proto::{names, raftmq as wire};
use tonic::Status;

use super::{apply_error_status, check_has_teams, create_item, invalid_argument};
use raftmq_catalog::new_session_salt;
use raftmq_core::node::Node;
use raftmq_core::remote::visibility::Visibility;
use raftmq_core::service::sessions;
use raftmq_state::ApplyError;
use raftmq_state::acl::{
    AccessControl, excess_permission, validate_person, validate_policy, validate_resource,
    with_ranked_policies,
};

/// The number of users up to which the administrators of a team can add to them.
const TEAM_USERS_MAX: usize = 200;
/// The total size of a team's users up to which its administrators can add to them.
const TEAM_USER_BYTES_MAX: usize = 256 << 10;
/// The number of sign-outs that a user remembers. One more ends all of its sessions.
const ENDED_SESSIONS_MAX: usize = 32;

pub async fn create(
    node: &Node,
    request: wire::CreateUserRequest,
    caller: Visibility,
) -> Result<wire::User, Status> {
    names::validate_user(&request.name).map_err(invalid_argument)?;
    let user = wire::UserRecord {
        name: request.name,
        secret: request.secret,
        is_super: request.is_super,
        disabled: request.disabled,
        session_salt: new_session_salt(node),
        ..Default::default()
    };
    check_sees(node, &caller, &user.name)?;
    check_manages(&caller, &user)?;
    check_team_size(node, &caller, &user)?;
    check_secret(&user.name, user.secret.as_ref())?;
    if !user.is_super && !current_acl(node).has_super_user() {
        let text = "the first user must be a super user, so that it can create other users; add \
                    --super (mqadmin: -t Super)";
        return Err(Status::failed_precondition(text));
    }
    let response = to_wire(&user);
    create_item(node, &response.name, Definition::User(user)).await?;
    Ok(response)
}

pub async fn update(
    node: &Node,
    request: wire::UpdateUserRequest,
    caller: Visibility,
) -> Result<wire::User, Status> {
    check_sees(node, &caller, &request.name)?;
    let current = current_acl(node)
        .stored_user(&request.name)
        .cloned()
        .ok_or_else(|| user_not_found(&request.name))?;
    check_manages(&caller, &current)?;
    let secret_changed = request.secret.is_some() && request.secret != current.secret;
    if secret_changed {
        check_secret(&request.name, request.secret.as_ref())?;
    }
    if let Some(people) = &request.people {
        if !caller.user().is_super {
            return Err(Status::permission_denied(
                "only a super user may choose the people of a user",
            ));
        }
        check_has_teams(node, "people")?;
        let invalid = people.names.iter().find_map(|name| validate_person(name).err());
        invalid.map_or(Ok(()), |text| Err(Status::invalid_argument(text)))?;
    }
    let edit = |mut user: wire::UserRecord| {
        update_keys(node, &mut user, &request)?;
        end_session(node, &mut user, request.ended_session);
        if let Some(people) = &request.people {
            user.people.clone_from(&people.names);
        }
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
        change(node, &caller, &request.name, &edit).await?
    };
    Ok(wire::User { secret_changed, ..user })
}

fn end_session(node: &Node, user: &mut wire::UserRecord, id: u64) {
    if id == 0 || !node.has_teams() {
        return;
    }
    user.ended_sessions.retain(|ended| !sessions::has_expired(*ended, node.wall_time().get()));
    user.ended_sessions.push(id);
    if user.ended_sessions.len() > ENDED_SESSIONS_MAX {
        user.ended_sessions.clear();
        user.session_salt = new_session_salt(node);
        user.previous_session_salt = new_session_salt(node);
    }
}

/// Fails unless the user `name` belongs to a team of the caller, and is none of the other administrators.
fn check_sees(node: &Node, caller: &Visibility, name: &str) -> Result<(), Status> {
    let own = caller.user();
    let reason = if !caller.sees_user(name) {
        format!("its name does not start with {}", own.team_prefixes.join(" or "))
    } else if !own.is_super && own.name != name && current_acl(node).is_administrator(name) {
        "it administers a team".to_owned()
    } else {
        return Ok(());
    };
    Err(not_managed(own, name, &reason))
}

/// Fails if a user with this record has a permission that the caller lacks.
fn check_manages(caller: &Visibility, user: &wire::UserRecord) -> Result<(), Status> {
    let own = caller.user();
    if own.is_super {
        return Ok(());
    }
    let team_prefixes = if own.name == user.name { own.team_prefixes.clone() } else { Vec::new() };
    let excess = if user.is_super {
        Some("all permissions".to_owned())
    } else {
        excess_permission(&wire::UserRecord { team_prefixes, ..user.clone() }, own)
    };
    excess.map_or(Ok(()), |excess| {
        let reason =
            format!("it would have {excess}, which {} lacks from some or all addresses", own.name);
        Err(not_managed(own, &user.name, &reason))
    })
}

fn not_managed(caller: &wire::UserRecord, name: &str, reason: &str) -> Status {
    Status::permission_denied(format!(
        "user {} may not manage user {name}, because {reason}; ask a super user",
        caller.name
    ))
}

/// Keeps one team from using up the room for all users.
fn check_team_size(
    node: &Node,
    caller: &Visibility,
    user: &wire::UserRecord,
) -> Result<(), Status> {
    let acl = current_acl(node);
    let Some(team) = acl.team_of(&user.name).filter(|_| !caller.user().is_super) else {
        return Ok(());
    };
    let others =
        acl.users().filter(|other| other.name.starts_with(&team.prefix) && other.name != user.name);
    let sizes: Vec<_> =
        others.map(|other| other.encoded_len()).chain([user.encoded_len()]).collect();
    let count = sizes.len();
    let bytes: usize = sizes.iter().sum();
    if count <= TEAM_USERS_MAX && bytes <= TEAM_USER_BYTES_MAX {
        return Ok(());
    }
    Err(Status::resource_exhausted(format!(
        "team {} would have {count} users of {bytes} bytes, and its limit is {TEAM_USERS_MAX} users of \
         {TEAM_USER_BYTES_MAX} bytes; delete users or policies",
        team.name
    )))
}

/// Replaces, rotates or retires a key. Repeating a request changes nothing.
fn update_keys(
    node: &Node,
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
    user.previous_session_salt = std::mem::replace(&mut user.session_salt, new_session_salt(node));
    Ok(())
}

pub async fn delete(
    node: &Node,
    request: wire::DeleteUserRequest,
    caller: Visibility,
) -> Result<wire::DeleteUserResponse, Status> {
    let name = &request.name;
    check_sees(node, &caller, name)?;
    raftmq_catalog::change(node, Kind::User, name, &|current| {
        let entry = current.ok_or_else(|| user_not_found(name))?;
        entry.user().map_or(Ok(()), |user| check_manages(&caller, user))?;
        // The leader would otherwise recreate the configured initial user, whose key may have been revoked.
        check_not_last_super_user(node, name)?;
        Ok(entry.deleted())
    })
    .await?;
    Ok(wire::DeleteUserResponse {})
}

pub async fn list(
    node: &Node,
    _: wire::ListUsersRequest,
    caller: Visibility,
) -> Result<wire::ListUsersResponse, Status> {
    let acl = current_acl(node);
    let is_partial = !caller.user().is_super;
    let is_managed =
        |user: &wire::UserRecord| !user.is_super && check_sees(node, &caller, &user.name).is_ok();
    let visible = acl.users().filter(|user| !is_partial || is_managed(user));
    Ok(wire::ListUsersResponse { users: visible.map(|user| to_wire(user)).collect(), is_partial })
}

pub async fn update_policies(
    node: &Node,
    request: wire::UpdatePoliciesRequest,
    caller: Visibility,
) -> Result<wire::User, Status> {
    check_sees(node, &caller, &request.user)?;
    if request.added.iter().any(|policy| policy.is_default) {
        check_has_teams(node, "default policies")?;
    }
    let edit = |user| {
        let user = with_policies(user, &request)?;
        if !request.added.is_empty() {
            check_team_size(node, &caller, &user)?;
        }
        Ok(user)
    };
    change(node, &caller, &request.user, &edit).await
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
    let added: Result<Vec<_>, _> = request.added.iter().cloned().map(validate_policy).collect();
    let added = added.map_err(invalid_argument)?;
    user.policies.retain(|old| {
        let key = (&old.resource, old.deny, old.is_default);
        added.iter().all(|new| (&new.resource, new.deny, new.is_default) != key)
    });
    user.policies.extend(added);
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
    caller: &Visibility,
    name: &str,
    edit: &(dyn Fn(wire::UserRecord) -> Result<wire::UserRecord, Status> + Sync),
) -> Result<wire::User, Status> {
    let entry = raftmq_catalog::change(node, Kind::User, name, &|current| {
        let current = current.ok_or_else(|| user_not_found(name))?;
        let user = current.user().cloned().unwrap_or_default();
        check_manages(caller, &user)?;
        let user = edit(if node.has_teams() { with_ranked_policies(user) } else { user })?;
        check_manages(caller, &user)?;
        Ok(current.redefined(Definition::User(user)))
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
        people: user.people.clone(),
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

//! Admin handlers for users and ACL policies, in the format of `mqadmin` and the Dashboard.
//!
//! The tools refer to a user as `User:NAME`, and support one policy per resource, which either
//! allows or denies access.

use std::sync::Arc;

use raftmq_proto::raftmq as wire;
use raftmq_proto::remoting::Frame;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tonic::{Code, Request};

use super::{RemotingError, admin_service, catch_up, ignore_not_found};
use crate::codes::bad_request;
use crate::request::ClientRequest;
use raftmq_state::acl::AccessControl;

const SUBJECT_PREFIX: &str = "User:";
const DISABLED: &str = "disable";
const ENABLED: &str = "enable";
const SUPER: &str = "Super";
const NORMAL: &str = "Normal";
const DEFAULT: &str = "Default";
const CUSTOM: &str = "Custom";

/// The body of a user request (`UserInfo` in RocketMQ). An update leaves absent fields unchanged.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct UserInfo {
    password: Option<String>,
    user_type: Option<String>,
    user_status: Option<String>,
}

impl UserInfo {
    fn secret(&mut self) -> Option<wire::Secret> {
        // The Dashboard sends an empty password to keep the current one.
        self.password.take().filter(|key| !key.is_empty()).map(|key| wire::Secret { key })
    }

    fn is_super(&self) -> Result<Option<bool>, RemotingError> {
        parse_choice("userType", self.user_type.as_deref(), SUPER, NORMAL)
    }

    fn is_disabled(&self) -> Result<Option<bool>, RemotingError> {
        parse_choice("userStatus", self.user_status.as_deref(), DISABLED, ENABLED)
    }
}

/// Parses a field that has one of two values, ignoring case. Returns `None` if it is absent or
/// empty.
fn parse_choice(
    field: &str,
    value: Option<&str>,
    if_true: &str,
    if_false: &str,
) -> Result<Option<bool>, RemotingError> {
    match value.unwrap_or("") {
        "" => Ok(None),
        value if value.eq_ignore_ascii_case(if_true) => Ok(Some(true)),
        value if value.eq_ignore_ascii_case(if_false) => Ok(Some(false)),
        value => {
            Err(bad_request(format!("invalid {field} {value:?}: expected {if_true} or {if_false}")))
        }
    }
}

/// Returns whether a policy type is `Default`, or `None` if it is absent.
fn is_default(policy_type: Option<&str>) -> Result<Option<bool>, RemotingError> {
    parse_choice("policyType", policy_type, DEFAULT, CUSTOM)
}

/// The body of an ACL request (`AclInfo` in RocketMQ).
#[derive(Deserialize)]
struct AclInfo {
    policies: Vec<PolicyInfo>,
}

/// A list of policy entries (`AclInfo.PolicyInfo` in RocketMQ).
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PolicyInfo {
    policy_type: Option<String>,
    entries: Vec<PolicyEntryInfo>,
}

/// The policy for one resource (`AclInfo.PolicyEntryInfo` in RocketMQ).
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct PolicyEntryInfo {
    resource: String,
    actions: Vec<String>,
    source_ips: Option<Vec<String>>,
    decision: String,
}

/// Parses a user from the request body. The error omits the parser's message, which could quote the
/// secret key.
fn parse(request: &ClientRequest<'_>) -> Result<UserInfo, RemotingError> {
    let user: UserInfo = crate::parse_json(&request.body)
        .map_err(|_| bad_request("the body is not a valid user"))?;
    let service = request.service();
    let connection = request.session.connection_info.as_ref();
    if user.password.as_ref().is_some_and(|key| !key.is_empty())
        && service.settings().require_auth()
        && !service.config().admin_plaintext_passwords
        && connection.is_some_and(|connection| !connection.is_private())
    {
        let text = "the broker accepts no secret key in plaintext from another host; run mqadmin with \
                    -Dtls.enable=true and another key, or set admin_plaintext_passwords = true";
        return Err(RemotingError::new(crate::codes::NO_PERMISSION, text.to_owned()));
    }
    Ok(user)
}

/// Handles `AUTH_CREATE_USER`. The tools send it to each of the broker group's broker names, so the
/// request also succeeds if an identical user exists.
pub(super) async fn create(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let mut user = parse(request)?;
    let name = request.field("username").to_owned();
    let secret = user.secret();
    let is_super = user.is_super()?.unwrap_or(false);
    let disabled = user.is_disabled()?.unwrap_or(false);
    let create =
        wire::CreateUserRequest { name: name.clone(), secret: secret.clone(), is_super, disabled };
    match admin_service(request).create_user(Request::new(create)).await {
        Err(status) if status.code() == Code::AlreadyExists => {
            catch_up(request).await?;
            let is_same = |record: &wire::UserRecord| {
                (&record.secret, record.is_super, record.disabled) == (&secret, is_super, disabled)
            };
            if rules(request).user(&name).is_some_and(|record| is_same(record)) {
                Ok(String::new())
            } else {
                Err(status.into())
            }
        }
        created => Ok(created.map(|_| String::new())?),
    }
}

/// Handles `AUTH_UPDATE_USER` (`UpdateUserRequestHeader`).
pub(super) async fn update(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let mut user = parse(request)?;
    let update = wire::UpdateUserRequest {
        name: request.field("username").to_owned(),
        secret: user.secret(),
        is_super: user.is_super()?,
        disabled: user.is_disabled()?,
        ..Default::default()
    };
    admin_service(request).update_user(Request::new(update)).await?;
    Ok(String::new())
}

/// Handles `AUTH_DELETE_USER` (`DeleteUserRequestHeader`).
pub(super) async fn delete(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let delete = wire::DeleteUserRequest { name: request.field("username").to_owned() };
    ignore_not_found(admin_service(request).delete_user(Request::new(delete)).await)
}

/// Returns the users and policies that this node has applied.
fn rules(request: &ClientRequest<'_>) -> Arc<AccessControl> {
    request.replica().access_control()
}

/// Handles `AUTH_GET_USER` and returns a `UserInfo`, or an empty body if the user does not exist.
pub(super) fn get(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let rules = rules(request);
    let user = rules.user(request.field("username"));
    Ok(user.map_or_else(String::new, |user| user_json(user).to_string()))
}

/// Handles `AUTH_LIST_USER` (`ListUsersRequestHeader`).
pub(super) fn list(request: &ClientRequest<'_>) -> String {
    let rules = rules(request);
    let users = rules.users().filter(|user| user.name.contains(request.field("filter")));
    super::json_list(users.map(|user| user_json(user)))
}

/// Returns the JSON form of a user, which never includes the secret key.
fn user_json(user: &wire::UserRecord) -> Value {
    json!({
        "username": user.name,
        "userType": if user.is_super { SUPER } else { NORMAL },
        "userStatus": if user.disabled { DISABLED } else { ENABLED },
    })
}

/// Handles `AUTH_CREATE_ACL` and `AUTH_UPDATE_ACL`. The new policies replace the existing ones of the same type for
/// the same resources.
pub(super) async fn put_policies(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let acl: AclInfo = crate::parse_json(&request.body)?;
    let mut added = Vec::new();
    for PolicyInfo { policy_type, entries } in acl.policies {
        let is_default = is_default(policy_type.as_deref())?.unwrap_or(false);
        for PolicyEntryInfo { resource, actions, source_ips, decision } in entries {
            let deny = parse_choice("decision", Some(&decision), "Deny", "Allow")?;
            let deny = deny.ok_or_else(|| bad_request("the decision must be Allow or Deny"))?;
            let source_ips = source_ips.unwrap_or_default();
            added.push(wire::Policy { resource, actions, source_ips, deny, is_default });
        }
    }
    let replaced = added.iter().map(resource_and_type).collect();
    admin_service(request).update_policies(replacement(request, replaced, added)?).await?;
    Ok(String::new())
}

fn resource_and_type(policy: &wire::Policy) -> (String, bool) {
    (policy.resource.clone(), policy.is_default)
}

/// Returns the request that removes the policies with these resources and types, and adds others.
fn replacement(
    request: &ClientRequest<'_>,
    replaced: Vec<(String, bool)>,
    mut added: Vec<wire::Policy>,
) -> Result<Request<wire::UpdatePoliciesRequest>, RemotingError> {
    let user = subject_user(request)?.to_owned();
    let mut removed: Vec<_> = replaced.iter().map(|(resource, _)| resource.clone()).collect();
    // The admin API would fail to find a resource the second time.
    removed.sort();
    removed.dedup();
    // The admin API removes the policies of both types.
    let rules = rules(request);
    let existing = rules.user(&user).into_iter().flat_map(|user| &user.policies);
    let kept = existing.filter(|policy| {
        removed.contains(&policy.resource) && !replaced.contains(&resource_and_type(policy))
    });
    added.extend(kept.cloned());
    Ok(Request::new(wire::UpdatePoliciesRequest { user, removed, added }))
}

/// Handles `AUTH_DELETE_ACL` (`DeleteAclRequestHeader`). It deletes the user's policies of one type for one
/// resource, or all of them if no resource is given.
pub(super) async fn delete_policies(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let name = subject_user(request)?;
    let is_default = is_default(Some(request.field("policyType")))?.unwrap_or(false);
    let user = rules(request).user(name).cloned();
    let user = user.ok_or_else(|| bad_request(format!("user {name} does not exist")))?;
    let replaced = match request.field("resource") {
        "" => user.policies.iter().map(resource_and_type).collect(),
        resource => vec![(resource.to_owned(), is_default)],
    };
    // It must be one change, because a permission that outlasted a denial would grant more.
    let update = replacement(request, replaced, Vec::new())?;
    let updated = admin_service(request).update_policies(update).await;
    if request.field("resource").is_empty() {
        // If one policy has just been deleted, the leader rejects the change and keeps all others.
        updated?;
    } else {
        ignore_not_found(updated)?;
    }
    Ok(String::new())
}

/// Handles `AUTH_GET_ACL` and returns an `AclInfo`, or an empty body if the user has no policies.
pub(super) fn policies(request: &ClientRequest<'_>) -> Result<String, RemotingError> {
    let rules = rules(request);
    let user = rules.user(subject_user(request)?).filter(|user| !user.policies.is_empty());
    Ok(user.map_or_else(String::new, |user| acl_json(user, "").to_string()))
}

/// Handles `AUTH_LIST_ACL` (`ListAclsRequestHeader`).
pub(super) fn all_policies(request: &ClientRequest<'_>) -> String {
    let rules = rules(request);
    let subject = request.field("subjectFilter");
    let resource = request.field("resourceFilter");
    let matches_filters = |user: &&Arc<wire::UserRecord>| {
        format!("{SUBJECT_PREFIX}{}", user.name).contains(subject)
            && user.policies.iter().any(|policy| policy.resource.contains(resource))
    };
    let users = rules.users().filter(matches_filters);
    super::json_list(users.map(|user| acl_json(user, resource)))
}

/// Returns a user's `AclInfo`, restricted to the resources whose names contain `resource`.
fn acl_json(user: &wire::UserRecord, resource: &str) -> Value {
    let of_type = |(name, is_default): (&str, bool)| {
        let policies = user.policies.iter();
        let policies = policies
            .filter(|policy| policy.is_default == is_default && policy.resource.contains(resource));
        let entries = policies.cloned().map(|policy| PolicyEntryInfo {
            resource: policy.resource,
            actions: policy.actions,
            // Always send a list. Otherwise the Dashboard submits `N/A` as an address when the policy
            // is edited.
            source_ips: Some(policy.source_ips),
            decision: if policy.deny { "Deny" } else { "Allow" }.to_owned(),
        });
        let entries: Vec<_> = entries.collect();
        (!entries.is_empty()).then(|| json!({ "policyType": name, "entries": entries }))
    };
    let policies: Vec<_> =
        [(CUSTOM, false), (DEFAULT, true)].into_iter().filter_map(of_type).collect();
    json!({ "subject": format!("{SUBJECT_PREFIX}{}", user.name), "policies": policies })
}

fn subject_user(request: &Frame) -> Result<&str, RemotingError> {
    let user = request.field("subject").strip_prefix(SUBJECT_PREFIX);
    user.ok_or_else(|| bad_request("invalid policy subject: expected User:NAME"))
}

/// Runs this module's JSON body parsers on `body`, for `raftmq_broker::fuzzing::json_body`.
#[cfg(feature = "fuzzing")]
pub(super) fn fuzz(body: &[u8]) {
    let _ = crate::parse_json::<UserInfo>(body);
    let _ = crate::parse_json::<AclInfo>(body);
}

//! Admin handlers for users and ACL policies, in the format of `mqadmin` and the Dashboard.
//!
//! The tools refer to a user as `User:NAME`, and support one policy per resource, which either
//! allows or denies access.

use std::sync::Arc;

use raftmq_proto::raftmq as wire;
use raftmq_proto::remoting::Frame;
use serde::Deserialize;
use serde::Serialize;
use serde_json::Value;
use serde_json::json;
use tonic::Code;
use tonic::Request;

use super::APPLIED_WITHIN;
use super::Refused;
use super::Session;
use super::admin;
use super::deleted;
use crate::call::Caller;
use crate::remoting::codes::malformed;
use crate::state::rules::Rules;

const SUBJECT: &str = "User:";
const DISABLED: &str = "disable";
const SUPER: &str = "Super";

/// The body of a user request (`UserInfo` in RocketMQ). An update leaves absent fields unchanged.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct User {
    password: Option<String>,
    user_type: Option<String>,
    user_status: Option<String>,
}

impl User {
    fn secret(&mut self) -> Option<wire::Secret> {
        // The Dashboard sends an empty password to keep the current one.
        self.password.take().filter(|key| !key.is_empty()).map(|key| wire::Secret { key })
    }

    fn is_super(&self) -> Option<bool> {
        self.user_type.as_ref().map(|it| it.eq_ignore_ascii_case(SUPER))
    }

    fn is_disabled(&self) -> Option<bool> {
        self.user_status.as_ref().map(|it| it.eq_ignore_ascii_case(DISABLED))
    }
}

/// The body of an ACL request (`AclInfo` in RocketMQ).
#[derive(Deserialize)]
struct Acl {
    policies: Vec<Policies>,
}

/// A list of policy entries (`AclInfo.PolicyInfo` in RocketMQ).
#[derive(Deserialize)]
struct Policies {
    entries: Vec<Policy>,
}

/// The policy for one resource (`AclInfo.PolicyEntryInfo` in RocketMQ).
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Policy {
    resource: String,
    actions: Vec<String>,
    source_ips: Option<Vec<String>>,
    decision: String,
}

/// Parses a user from the request body. The error omits the parser's message, which could quote the
/// secret key.
fn parse(request: &Frame) -> Result<User, Refused> {
    serde_json::from_slice(&request.body).map_err(|_| malformed("the body is not a valid user"))
}

/// Handles `AUTH_CREATE_USER`. The tools send it to every broker name, so the request also succeeds
/// if an identical user exists.
pub(super) async fn create(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<String, Refused> {
    let mut user = parse(request)?;
    let (name, secret) = (request.text("username").to_owned(), user.secret());
    let is_super = user.is_super().unwrap_or(false);
    let disabled = user.is_disabled().unwrap_or(false);
    let create =
        wire::CreateUserRequest { name: name.clone(), secret: secret.clone(), is_super, disabled };
    match admin(session, caller).create_user(Request::new(create)).await {
        Err(status) if status.code() == Code::AlreadyExists => {
            let mut rules = session.service.node.rules.clone();
            let is_same = |it: &wire::UserRecord| {
                (&it.secret, it.is_super, it.disabled) == (&secret, is_super, disabled)
            };
            // This node may not have applied the user's creation yet.
            let known = rules.wait_for(|rules| rules.user(&name).is_some());
            match tokio::time::timeout(APPLIED_WITHIN, known).await {
                Ok(Ok(rules)) if rules.user(&name).is_some_and(|it| is_same(it)) => {
                    Ok(String::new())
                }
                _ => Err(status.into()),
            }
        }
        created => Ok(created.map(|_| String::new())?),
    }
}

/// Handles `AUTH_UPDATE_USER` (`UpdateUserRequestHeader`).
pub(super) async fn update(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<String, Refused> {
    let mut user = parse(request)?;
    let update = wire::UpdateUserRequest {
        name: request.text("username").to_owned(),
        secret: user.secret(),
        is_super: user.is_super(),
        disabled: user.is_disabled(),
    };
    admin(session, caller).update_user(Request::new(update)).await?;
    Ok(String::new())
}

/// Handles `AUTH_DELETE_USER` (`DeleteUserRequestHeader`).
pub(super) async fn delete(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<String, Refused> {
    let delete = wire::DeleteUserRequest { name: request.text("username").to_owned() };
    deleted(admin(session, caller).delete_user(Request::new(delete)).await)
}

/// Returns the users and policies that this node has applied.
fn rules(session: &Session) -> Arc<Rules> {
    session.service.node.state.read().rules.clone()
}

/// Handles `AUTH_GET_USER` and returns a `UserInfo`, or an empty body if the user does not exist.
pub(super) fn get(session: &Session, request: &Frame) -> Result<String, Refused> {
    let rules = rules(session);
    let user = rules.user(request.text("username"));
    Ok(user.map_or_else(String::new, |user| shown(user).to_string()))
}

/// Handles `AUTH_LIST_USER` (`ListUsersRequestHeader`).
pub(super) fn list(session: &Session, request: &Frame) -> String {
    let rules = rules(session);
    let users = rules.users().filter(|user| user.name.contains(request.text("filter")));
    Value::from_iter(users.map(|user| shown(user))).to_string()
}

/// Returns the JSON form of a user, which never includes the secret key.
fn shown(user: &wire::UserRecord) -> Value {
    json!({
        "username": user.name,
        "userType": if user.is_super { SUPER } else { "Normal" },
        "userStatus": if user.disabled { DISABLED } else { "enable" },
    })
}

/// Handles `AUTH_CREATE_ACL` and `AUTH_UPDATE_ACL`. The new policies replace any existing policies
/// for the same resources.
pub(super) async fn put_policies(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<String, Refused> {
    let acl: Acl = crate::remoting::json(&request.body)?;
    let policy = |it: Policy| {
        let deny = match it.decision.as_str() {
            text if text.eq_ignore_ascii_case("Deny") => true,
            text if text.eq_ignore_ascii_case("Allow") => false,
            text => {
                return Err(malformed(format!(
                    "invalid decision {text:?}: expected Allow or Deny"
                )));
            }
        };
        let Policy { resource, actions, source_ips, .. } = it;
        Ok(wire::Policy { resource, actions, source_ips: source_ips.unwrap_or_default(), deny })
    };
    let entries = acl.policies.into_iter().flat_map(|policies| policies.entries);
    let added: Vec<wire::Policy> = entries.map(policy).collect::<Result<_, Refused>>()?;
    let removed = added.iter().map(|policy| policy.resource.clone()).collect();
    let user = user(request)?.to_owned();
    let update = wire::UpdatePoliciesRequest { user, removed, added };
    admin(session, caller).update_policies(Request::new(update)).await?;
    Ok(String::new())
}

/// Handles `AUTH_DELETE_ACL` (`DeleteAclRequestHeader`). It deletes the user's policies for one
/// resource, or all of them if no resource is given.
pub(super) async fn delete_policies(
    session: &Session,
    caller: &Caller,
    request: &Frame,
) -> Result<String, Refused> {
    let user = user(request)?.to_owned();
    let removed: Vec<String> = match request.text("resource") {
        "" => {
            let rules = rules(session);
            let policies = rules.user(&user).into_iter().flat_map(|user| &user.policies);
            policies.map(|policy| policy.resource.clone()).collect()
        }
        resource => vec![resource.to_owned()],
    };
    for resource in removed {
        let (user, removed) = (user.clone(), vec![resource]);
        let update = wire::UpdatePoliciesRequest { user, removed, added: Vec::new() };
        deleted(admin(session, caller).update_policies(Request::new(update)).await)?;
    }
    Ok(String::new())
}

/// Handles `AUTH_GET_ACL` and returns an `AclInfo`, or an empty body if the user has no policies.
pub(super) fn policies(session: &Session, request: &Frame) -> Result<String, Refused> {
    let rules = rules(session);
    let user = rules.user(user(request)?).filter(|user| !user.policies.is_empty());
    Ok(user.map_or_else(String::new, |user| acl(user, "").to_string()))
}

/// Handles `AUTH_LIST_ACL` (`ListAclsRequestHeader`).
pub(super) fn all_policies(session: &Session, request: &Frame) -> String {
    let rules = rules(session);
    let (subject, resource) = (request.text("subjectFilter"), request.text("resourceFilter"));
    let is_asked = |user: &&Arc<wire::UserRecord>| {
        format!("{SUBJECT}{}", user.name).contains(subject)
            && user.policies.iter().any(|policy| policy.resource.contains(resource))
    };
    let users = rules.users().filter(is_asked);
    Value::from_iter(users.map(|user| acl(user, resource))).to_string()
}

/// Returns a user's `AclInfo`, restricted to the resources whose names contain `resource`.
fn acl(user: &wire::UserRecord, resource: &str) -> Value {
    let policies = user.policies.iter().filter(|policy| policy.resource.contains(resource));
    let entries = policies.cloned().map(|policy| Policy {
        resource: policy.resource,
        actions: policy.actions,
        // Always send a list. Otherwise the Dashboard submits `N/A` as an address when the policy
        // is edited.
        source_ips: Some(policy.source_ips),
        decision: if policy.deny { "Deny" } else { "Allow" }.to_owned(),
    });
    json!({
        "subject": format!("{SUBJECT}{}", user.name),
        "policies": [{ "policyType": "Custom", "entries": Vec::from_iter(entries) }],
    })
}

fn user(request: &Frame) -> Result<&str, Refused> {
    let user = request.text("subject").strip_prefix(SUBJECT);
    user.ok_or_else(|| malformed("invalid policy subject: expected User:NAME"))
}

/// Runs this module's JSON body parsers on `body`, for [`crate::fuzzing::json_body`].
#[cfg(any(test, feature = "fuzzing"))]
pub(super) fn fuzz(body: &[u8]) {
    let _ = crate::remoting::json::<User>(body);
    let _ = crate::remoting::json::<Acl>(body);
}

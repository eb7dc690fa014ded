//! Plans the deletions of `raftmq apply --prune`.

use raftmq_client::{Admin, AdminError};
use raftmq_proto::raftmq::{
    DeleteGroupRequest, DeleteTeamRequest, DeleteTopicRequest, DeleteUserRequest, Impact,
    ListTeamsRequest, ListUsersRequest, User,
};
use raftmq_proto::{names, rpc};
use raftmq_state::teams::covers;
use tonic::Code;

use super::{Action, Change, Request, ResourceKind, is_caller};
use crate::Failure;
use crate::definitions::Definitions;

/// Returns the deletions of the resources that `file` does not list, and that the caller may delete.
/// `cluster` already omits the resources that brokers manage.
pub(super) async fn plan(
    admin: &Admin,
    cluster: &Definitions,
    file: &Definitions,
) -> Result<Vec<Change>, Failure> {
    if file.topics.is_empty() && file.groups.is_empty() && file.users.is_empty() {
        let text =
            "the file defines no topic, consumer group or user, so --prune would delete everything";
        return Err(Failure::usage(text).hint("check the file, or omit --prune"));
    }
    let foreign = foreign_prefixes(admin, file).await?;
    let is_in_scope = |name: &&String| !foreign.iter().any(|prefix| covers(prefix, name));
    // Users come first, so that their clients cannot create the other resources again.
    let mut changes = plan_users(admin, file).await?;
    changes.retain(|change| is_in_scope(&&change.name));
    for name in cluster.groups.keys().filter(is_in_scope) {
        if file.groups.contains_key(name) || names::validate_new_consumer_group(name).is_err() {
            continue;
        }
        let request = |execute| DeleteGroupRequest { name: name.clone(), execute };
        if let Some(preview) = if_allowed(admin.call(request(false), rpc::DELETE_GROUP).await)? {
            Failure::check_complete(&preview.missing_broker_groups)?;
            let request = Request::DeleteGroup(request(true));
            changes.push(deletion(ResourceKind::Group, name, request, preview.impact));
        }
    }
    for name in
        cluster.topics.keys().filter(is_in_scope).filter(|name| !file.topics.contains_key(*name))
    {
        let request = |execute| DeleteTopicRequest { name: name.clone(), execute };
        if let Some(preview) = if_allowed(admin.call(request(false), rpc::DELETE_TOPIC).await)? {
            Failure::check_complete(&preview.missing_broker_groups)?;
            let request = Request::DeleteTopic(request(true));
            changes.push(deletion(ResourceKind::Topic, name, request, preview.impact));
        }
    }
    // `cluster` has teams only if the file has.
    for name in cluster.teams.keys().filter(|name| !file.teams.contains_key(*name)) {
        let request = Request::DeleteTeam(DeleteTeamRequest { name: name.clone() });
        changes.push(deletion(ResourceKind::Team, name, request, None));
    }
    Ok(changes)
}

/// Returns the prefixes of the teams of which `file` lists no resource, because they have their own files.
async fn foreign_prefixes(admin: &Admin, file: &Definitions) -> Result<Vec<String>, Failure> {
    let teams = admin.call(ListTeamsRequest {}, rpc::LIST_TEAMS).await?.teams;
    let prefixes = teams.into_iter().filter_map(|status| Some(status.team?.prefix));
    let listed = || file.topics.keys().chain(file.groups.keys()).chain(file.users.keys());
    Ok(prefixes.filter(|prefix| !listed().any(|name| covers(prefix, name))).collect())
}

async fn plan_users(admin: &Admin, file: &Definitions) -> Result<Vec<Change>, Failure> {
    let listed = if_allowed(admin.call(ListUsersRequest::default(), rpc::LIST_USERS).await)?;
    let listed = listed.unwrap_or_default();
    let (kept, unlisted): (Vec<User>, Vec<User>) = listed
        .users
        .into_iter()
        .partition(|user| file.users.contains_key(&user.name) || is_caller(&user.name));
    let is_super = |user: &User| user.is_super && !user.disabled;
    let caller = kept.iter().find(|user| is_caller(&user.name) && is_super(user));
    if let Some(User { name, .. }) = caller
        && file.users.get(name).is_some_and(|user| !user.is_enabled_super_user())
    {
        let text = format!("the file disables or demotes {name}, the user that runs this command");
        return Err(Failure::usage(text).hint("run --prune as a user that remains a super user"));
    }
    let keeps_super_user = listed.is_partial
        || caller.is_some()
        || file.users.values().any(|user| user.is_enabled_super_user());
    if !unlisted.is_empty() && !keeps_super_user {
        let text = "--prune would leave no enabled super user";
        return Err(Failure::usage(text).hint("add a user with super = true to the file"));
    }
    let delete = |user: &User| {
        let request = Request::DeleteUser(DeleteUserRequest { name: user.name.clone() });
        deletion(ResourceKind::User, &user.name, request, None)
    };
    Ok(unlisted.iter().map(delete).collect())
}

/// Returns `None` if the caller lacks the permission, as for another team's topic that it consumes.
pub(super) fn if_allowed<T>(result: Result<T, AdminError>) -> Result<Option<T>, AdminError> {
    match result {
        Err(AdminError::Rejected { code: Code::PermissionDenied, .. }) => Ok(None),
        other => other.map(Some),
    }
}

pub(super) fn deletion(
    kind: ResourceKind,
    name: &str,
    request: Request,
    loss: Option<Impact>,
) -> Change {
    Change {
        kind,
        name: name.to_owned(),
        action: Action::Delete,
        differences: Vec::new(),
        loss,
        moves: Vec::new(),
        shortens_retention: false,
        exposed_topic_count: 0,
        requests: vec![request],
        errors: Vec::new(),
    }
}

//! Declarative definitions: the broker groups, topics, consumer groups, users and policies of a
//! cluster as a file.
//!
//! - `file` defines the TOML format and converts it to and from the types of the admin API.
//! - `jms` defines the keys for the consumer groups of JMS queues and durable subscriptions.
//! - `team` defines the keys of a team.
//! - `value` defines the values that are written as text, such as durations.
//! - `plan` compares a file with the cluster, and applies the differences.
//! - `topology` adds and removes nodes and retires broker groups, which takes several rounds.

mod file;
mod jms;
mod plan;
mod team;
mod topology;
mod value;

use std::collections::BTreeMap;

use raftmq_client::Admin;
use raftmq_proto::names;
use raftmq_proto::raftmq::{
    GetClusterSettingsRequest, ListGroupsRequest, ListSubscriptionsRequest, ListTeamsRequest,
    ListTopicsRequest, ListUsersRequest, MissingBrokerGroup,
};
use raftmq_proto::rpc;

pub use self::file::Definitions;
use self::file::{SubscriptionDefinition, UserDefinition};
use self::jms::BoundGroup;
pub use self::plan::{Change, Unlisted, plan};
use self::team::TeamDefinition;
pub use self::topology::{Operator, Topology};
use self::value::Text;
use crate::{Exit, Failure};

/// Reads all definitions of the cluster. Also returns the broker groups that did not respond, whose
/// topics may be absent.
///
/// For the `team` with this name, or for the teams that the caller administers, it reads only what their
/// administrators can apply.
pub async fn export(
    admin: &Admin,
    team: Option<&str>,
) -> Result<(Definitions, Vec<MissingBrokerGroup>), Failure> {
    let (mut definitions, missing) = read_topics_and_groups(admin).await?;
    for group in std::mem::take(&mut definitions.bound_groups).into_values() {
        if let Some(topic) = definitions.topics.get_mut(&group.binding.topic) {
            topic.add_bound_group(group);
        }
    }
    let unlisted = read_subscriptions(admin, &mut definitions).await?;
    let missing = if missing.is_empty() { unlisted } else { missing };
    let is_partial;
    (definitions.users, is_partial) = read_users(admin).await?;
    let mut teams = read_teams(admin).await?;
    if is_partial || team.is_some() {
        teams.retain(|name, _| team.is_none_or(|team| team == name));
        if let Some(name) = team.filter(|_| teams.is_empty()) {
            return Err(Failure::new(Exit::NotFound, format!("team {name} does not exist")));
        }
        let is_owned = |name: &str| teams.values().any(|team| name.starts_with(&team.prefix));
        definitions.topics.retain(|name, _| is_owned(name));
        definitions.groups.retain(|name, _| is_owned(name));
        definitions.users.retain(|name, _| is_owned(name));
        return Ok((definitions, missing));
    }
    definitions.teams = teams;
    let settings = admin.call(GetClusterSettingsRequest {}, rpc::GET_CLUSTER_SETTINGS).await?;
    definitions.settings = crate::settings::to_table(&settings);
    Ok((definitions, missing))
}

/// Like [`export`], without users, settings and the subscriptions of ordinary consumer groups.
/// Both omit the resources that brokers manage themselves.
async fn read_topics_and_groups(
    admin: &Admin,
) -> Result<(Definitions, Vec<MissingBrokerGroup>), Failure> {
    let mut definitions = Definitions::default();
    let listed = admin.call(ListTopicsRequest::default(), rpc::LIST_TOPICS).await?;
    for topic in listed.topics {
        if names::is_user_topic(&topic.name) && !names::is_system_topic(&topic.name) {
            definitions.topics.insert(topic.name.clone(), topic.into());
        }
    }
    let missing = listed.missing_broker_groups;
    let listed = admin.call(ListGroupsRequest::default(), rpc::LIST_GROUPS).await?;
    for group in listed.groups.into_iter().filter(|group| group.name != names::TOOLS_GROUP) {
        if let Some(bound) = BoundGroup::of_listed(&group) {
            definitions.bound_groups.insert(group.name, bound);
        } else if !names::is_derived_group(&group.name) {
            definitions.groups.insert(group.name.clone(), group.into());
        }
    }
    Ok((definitions, if missing.is_empty() { listed.missing_broker_groups } else { missing }))
}

/// Adds the subscriptions of the clustering groups in `definitions` to its topics, except lite ones.
/// Returns the broker groups that did not respond.
async fn read_subscriptions(
    admin: &Admin,
    definitions: &mut Definitions,
) -> Result<Vec<MissingBrokerGroup>, Failure> {
    let listed = admin.call(ListSubscriptionsRequest::default(), rpc::LIST_SUBSCRIPTIONS).await?;
    for found in listed.subscriptions {
        if found.client_id.is_empty()
            && definitions.topics.get(&found.topic).is_some_and(|topic| !topic.is_lite())
            && let Some(group) = definitions.groups.get_mut(&found.group)
            && !group.mode.broadcasts()
        {
            let subscription = SubscriptionDefinition { start: found.start.map(Text) };
            group.subscriptions.get_or_insert_default().insert(found.topic, subscription);
        }
    }
    Ok(listed.missing_broker_groups)
}

/// Also returns whether the caller sees only the users of its teams.
async fn read_users(admin: &Admin) -> Result<(BTreeMap<String, UserDefinition>, bool), Failure> {
    let listed = admin.call(ListUsersRequest::default(), rpc::LIST_USERS).await?;
    let users = listed.users.into_iter().map(|user| (user.name.clone(), user.into()));
    Ok((users.collect(), listed.is_partial))
}

async fn read_teams(admin: &Admin) -> Result<BTreeMap<String, TeamDefinition>, Failure> {
    let listed = admin.call(ListTeamsRequest {}, rpc::LIST_TEAMS).await?.teams;
    let teams = listed.into_iter().filter_map(|status| status.team);
    Ok(teams.map(|team| (team.name.clone(), team.into())).collect())
}

//! Declarative definitions: the topics, consumer groups, users and policies of a cluster as a file.
//!
//! - `file` defines the TOML format and converts it to and from the types of the admin API.
//! - `value` defines the values that are written as text, such as durations.
//! - `plan` compares a file with the cluster, and applies the differences.

mod file;
mod plan;
mod value;

use std::collections::BTreeMap;

use raftmq_client::Admin;
use raftmq_proto::names;
use raftmq_proto::raftmq::{
    ListGroupsRequest, ListSettingsRequest, ListTopicsRequest, ListUsersRequest, MissingBrokerGroup,
};
use raftmq_proto::rpc;

pub use self::file::Definitions;
use self::file::UserDefinition;
pub use self::plan::{Change, plan};
use crate::exit::{Exit, Failure};

/// Reads all definitions of the cluster. Also returns the broker groups that did not respond, whose
/// FIFO and compacted topics are absent.
pub async fn export(admin: &Admin) -> Result<(Definitions, Vec<MissingBrokerGroup>), Failure> {
    let (mut definitions, missing) = read_topics_and_groups(admin).await?;
    for store in user_stores(admin).await? {
        if !missing.iter().any(|missing| store.broker_group() == Some(&missing.name)) {
            for (name, user) in read_users(&store).await? {
                definitions.users.entry(name).or_insert(user);
            }
        }
    }
    Ok((definitions, missing))
}

/// Like [`export`], without users. Both omit the resources that brokers manage themselves.
async fn read_topics_and_groups(
    admin: &Admin,
) -> Result<(Definitions, Vec<MissingBrokerGroup>), Failure> {
    let mut definitions = Definitions::default();
    let listed = admin.call(ListTopicsRequest::default(), rpc::LIST_TOPICS).await?;
    for topic in listed.topics {
        if names::validate_new_topic(&topic.name).is_ok() && !names::is_system_topic(&topic.name) {
            definitions.topics.insert(topic.name.clone(), topic.into());
        }
    }
    let missing = listed.missing_broker_groups;
    let listed = admin.call(ListGroupsRequest::default(), rpc::LIST_GROUPS).await?;
    for group in listed.groups.into_iter().filter(|group| group.name != names::TOOLS_GROUP) {
        definitions.groups.insert(group.name.clone(), group.into());
    }
    Ok((definitions, if missing.is_empty() { listed.missing_broker_groups } else { missing }))
}

/// Returns a client for each separate set of users. Broker groups share their users only if they
/// authenticate each other with certificates.
async fn user_stores(admin: &Admin) -> Result<Vec<Admin>, Failure> {
    let (broker_groups, _) = admin.broker_group_names().await?;
    if admin.broker_group().is_some() || broker_groups.len() < 2 {
        return Ok(vec![admin.clone()]);
    }
    let mut failure = Failure::new(Exit::Unavailable, "no node reported its settings");
    for node in admin.nodes().await? {
        let request = ListSettingsRequest { node_id: node.node_id };
        let settings = match admin.for_node(&node).call(request, rpc::LIST_SETTINGS).await {
            Ok(listed) => listed.settings,
            Err(error) => {
                failure = error.into();
                continue;
            }
        };
        let has = |key: &str, value: &str| {
            settings.iter().any(|setting| setting.key == key && setting.value == value)
        };
        return Ok(if has("tls_ca", "none") || has("allow_plaintext", "all") {
            broker_groups.iter().map(|name| admin.for_broker_group(name)).collect()
        } else {
            vec![admin.clone()]
        });
    }
    Err(failure)
}

/// Returns whether the cluster has users that its broker groups do not share.
pub async fn has_unshared_users(admin: &Admin) -> bool {
    let stores = user_stores(admin).await.unwrap_or_default();
    for store in stores.iter().filter(|_| stores.len() > 1) {
        if read_users(store).await.is_ok_and(|users| !users.is_empty()) {
            return true;
        }
    }
    false
}

async fn read_users(store: &Admin) -> Result<BTreeMap<String, UserDefinition>, Failure> {
    let listed = store.call(ListUsersRequest::default(), rpc::LIST_USERS).await?;
    Ok(listed.users.into_iter().map(|user| (user.name.clone(), user.into())).collect())
}

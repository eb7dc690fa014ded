//! Plans the consumer groups of the JMS queues and durable subscriptions that a file lists.

use std::collections::BTreeSet;

use raftmq_client::Admin;
use raftmq_proto::raftmq::{
    Binding, CreateGroupRequest, DeleteGroupRequest, DestinationKind, UpdateGroupRequest,
};
use raftmq_proto::{names, rpc};

use super::prune::{deletion, if_allowed};
use super::{Change, Request, ResourceKind, Unlisted};
use crate::Failure;
use crate::definitions::Definitions;
use crate::definitions::jms::{BoundGroup, BoundGroupDefinition, DurableSubscriptionDefinition};

/// Returns the changes that follow those of the topics. Only a topic with the key
/// `durable_subscriptions` loses the unlisted ones.
pub(super) async fn plan(
    admin: &Admin,
    cluster: &Definitions,
    file: &Definitions,
    unlisted: Unlisted,
) -> Result<Vec<Change>, Failure> {
    let mut changes = Vec::new();
    let mut kept = BTreeSet::new();
    for (name, topic) in &file.topics {
        // The broker creates the consumer group of a JMS queue together with the queue.
        let implied = (topic.types.0.destination_kind == DestinationKind::Queue)
            .then(|| BoundGroup::of_queue(name, BoundGroupDefinition::default()));
        for wanted in topic.bound_groups(name) {
            let group = wanted.binding.durable_group();
            let current = cluster.bound_groups.get(&group).or(implied.as_ref());
            if current != Some(&wanted) {
                changes.push(plan_group(admin, current, &wanted).await?);
            }
            kept.insert(group);
        }
    }
    for (name, BoundGroup { binding, .. }) in &cluster.bound_groups {
        let topic = file.topics.get(&binding.topic);
        let is_managed = topic.is_some_and(|topic| topic.durable_subscriptions.is_some());
        if unlisted == Unlisted::Keep
            || !is_managed
            || binding.keeps_unmatched
            || kept.contains(name)
        {
            continue;
        }
        let request = |execute| DeleteGroupRequest { name: name.clone(), execute };
        if let Some(preview) = if_allowed(admin.call(request(false), rpc::DELETE_GROUP).await)? {
            Failure::check_complete(&preview.missing_broker_groups)?;
            let request = Request::DeleteGroup(request(true));
            changes.push(deletion(
                ResourceKind::DurableSubscription,
                &label(binding),
                request,
                preview.impact,
            ));
        }
    }
    Ok(changes)
}

/// Returns the name of a durable subscription in a diff.
fn label(binding: &Binding) -> String {
    format!("{} on {} ({})", binding.name, binding.topic, binding.durable_group())
}

async fn plan_group(
    admin: &Admin,
    from: Option<&BoundGroup>,
    to: &BoundGroup,
) -> Result<Change, Failure> {
    let name = to.binding.durable_group();
    let previous = from.map(|from| &from.settings);
    let mut change = if to.binding.keeps_unmatched {
        Change::new(ResourceKind::Group, &name, previous, &to.settings)
    } else {
        let kind = ResourceKind::DurableSubscription;
        let mut change = Change::new(kind, &label(&to.binding), previous, &to.settings);
        if from.is_none() {
            let bare = BoundGroup { settings: BoundGroupDefinition::default(), ..to.clone() };
            let definition = DurableSubscriptionDefinition::from(bare);
            change.differences.splice(..0, Change::new(kind, "", None, &definition).differences);
        }
        change
    };
    if from.is_some_and(|from| from.binding != to.binding) {
        change.errors.push(format!(
            "its topic, selector, no_local and shared cannot change; keep them, or delete it and its \
             backlog with `{}`",
            names::command_line("group delete", &name, "")
        ));
    }
    let create = |validate_only| CreateGroupRequest {
        name: name.clone(),
        settings: Some(to.to_creation()),
        validate_only,
    };
    change.check(admin.call(create(true), rpc::CREATE_GROUP).await)?;
    change.requests.push(match from {
        None => Request::CreateGroup(create(false)),
        Some(_) => Request::UpdateGroup(UpdateGroupRequest {
            name,
            settings: Some(to.settings.to_update()),
        }),
    });
    Ok(change)
}

//! Plans the subscriptions of the consumer groups for which a file lists them.

use raftmq_client::Admin;
use raftmq_proto::raftmq::{CreateSubscriptionRequest, DeleteSubscriptionRequest};
use raftmq_proto::rpc;

use super::prune::{deletion, if_allowed};
use super::{Change, Difference, Request, ResourceKind, Unlisted};
use crate::Failure;
use crate::definitions::Definitions;
use crate::definitions::file::{SubscriptionDefinition, settings};

/// Returns the creations and deletions. An existing subscription keeps its position, whatever its `start`.
pub(super) async fn plan(
    admin: &Admin,
    cluster: &Definitions,
    file: &Definitions,
    unlisted: Unlisted,
) -> Result<Vec<Change>, Failure> {
    let mut changes = Vec::new();
    for (group, definition) in &file.groups {
        let Some(wanted) = &definition.subscriptions else { continue };
        let current = cluster.groups.get(group).and_then(|found| found.subscriptions.clone());
        let current = current.unwrap_or_default();
        for (topic, subscription) in wanted {
            if current.contains_key(topic) {
                continue;
            }
            let mut change = creation(group, topic, subscription);
            let existing = cluster.topics.get(topic);
            match file.topics.get(topic).or(existing) {
                None => change.errors.push("the topic does not exist; add it to the file".into()),
                Some(found) if found.is_lite() => {
                    change.errors.push("the topic is of type lite; remove the subscription".into());
                }
                Some(_) => (),
            }
            changes.push(change);
        }
        if unlisted == Unlisted::Keep {
            continue;
        }
        for topic in current.keys() {
            if wanted.contains_key(topic) {
                continue;
            }
            let request = |execute| DeleteSubscriptionRequest {
                group: group.clone(),
                topic: topic.clone(),
                execute,
            };
            let preview = admin.call(request(false), rpc::DELETE_SUBSCRIPTION).await;
            if let Some(preview) = if_allowed(preview)? {
                Failure::check_complete(&preview.missing_broker_groups)?;
                let request = Request::DeleteSubscription(request(true));
                let name = name(group, topic);
                changes.push(deletion(ResourceKind::Subscription, &name, request, preview.impact));
            }
        }
    }
    Ok(changes)
}

fn name(group: &str, topic: &str) -> String {
    format!("{group}/{topic}")
}

fn creation(group: &str, topic: &str, subscription: &SubscriptionDefinition) -> Change {
    let name = name(group, topic);
    let mut change = Change::new(ResourceKind::Subscription, &name, None, subscription);
    let keys = settings(subscription).into_iter();
    change.differences =
        keys.map(|(key, value)| Difference { key, from: None, to: Some(value) }).collect();
    change.requests.push(Request::CreateSubscription(CreateSubscriptionRequest {
        group: group.to_owned(),
        topic: topic.to_owned(),
        start: subscription.start.as_ref().map(|start| start.0),
    }));
    change
}

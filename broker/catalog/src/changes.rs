//! Changes to topics, consumer groups, users and settings, on the leader of any broker group.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join, join_all};
use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_core::request::{BrokerRequest, HandleError, RequestError};
use raftmq_proto::names;
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_raft_store::ProposeError;
use tonic::{Code, Status};

use crate::error::{CatalogError, Result};
use crate::follower::sync;
use crate::owner::{self, Change, Submit};
use crate::peer::{self, CatchUp, REGISTRATION_TIMEOUT};
use crate::placement;
use crate::report::Report;
use crate::writer::new_id;

/// The time in which the owner must make a change. It is below the admin client's timeout.
pub(crate) const SUBMIT_TIMEOUT: Duration = Duration::from_secs(6);
/// The maximum time for which a client's request waits for the rest of the cluster after it has
/// created a resource.
const AUTO_PUBLISH_TIMEOUT: Duration = Duration::from_millis(500);
/// The number of attempts to change an item that other requests change at the same time.
const ATTEMPTS_MAX: usize = 16;

/// Derives the new entry of an item from its current one, if it exists.
type Edit<'a> =
    &'a (dyn Fn(Option<&wire::CatalogEntry>) -> Result<wire::CatalogEntry, Status> + Sync);

/// Returns the entry of a new item. A topic is placed in the least loaded broker group, and a JMS
/// destination in the home broker group, because a transaction receives from one broker group.
pub fn new_entry(node: &Node, name: &str, definition: Definition) -> wire::CatalogEntry {
    let placement = match &definition {
        Definition::Topic(topic) if topic.settings().is_destination() => {
            Vec::from_iter(node.catalog().home().map(|member| member.member_id))
        }
        Definition::Topic(_) => Vec::from_iter(placement::choose(node)),
        _ => Vec::new(),
    };
    wire::CatalogEntry {
        kind: kind_of(&definition).into(),
        name: name.to_owned(),
        id: new_id(),
        revision: 0,
        placement,
        definition: Some(definition),
        final_settings: None,
        created_ms: 0,
    }
}

/// Returns the `session_salt` of a new secret key, which is 0 until the catalog can store one.
pub fn new_session_salt(node: &Node) -> u64 {
    if node.has_teams() { rand::random() } else { 0 }
}

fn kind_of(definition: &Definition) -> Kind {
    match definition {
        Definition::User(_) => Kind::User,
        Definition::ConsumerGroup(_) => Kind::ConsumerGroup,
        Definition::Topic(_) => Kind::Topic,
        Definition::Team(_) => Kind::Team,
    }
}

/// Creates, updates or deletes an item, and returns its entry once this broker group has applied it.
/// `edit` runs again if the item changes meanwhile. Call [`sync`] first, or `edit` may reject the
/// change because of a stale entry.
///
/// # Errors
/// Returns the error of `edit`, or the status of a [`CatalogError`].
pub fn change<'a>(
    node: &'a Node,
    kind: Kind,
    name: &'a str,
    edit: Edit<'a>,
) -> BoxFuture<'a, Result<wire::CatalogEntry, Status>> {
    Box::pin(async move {
        for _ in 0..ATTEMPTS_MAX {
            let current = node.state.read().catalog.get(kind, name).cloned();
            let entry = edit(current.as_deref())?;
            assert_eq!(
                (entry.kind(), entry.name.as_str()),
                (kind, name),
                "an edit must keep its item"
            );
            let replaces = current.map_or(0, |current| current.revision);
            if try_replace(node, replaces, entry.clone()).await? {
                return Ok(entry);
            }
        }
        Err(CatalogError::Conflict.into())
    })
}

/// Creates an item, and returns whether it was missing. A JMS queue first gets its consumer group, which
/// holds its redelivery settings and its lag even before the first consumer attaches.
///
/// # Errors
/// Returns the status of a [`CatalogError`].
pub fn create<'a>(
    node: &'a Node,
    entry: &'a wire::CatalogEntry,
) -> BoxFuture<'a, Result<bool, Status>> {
    Box::pin(async move {
        let kind = entry.topic().map(|topic| topic.settings().destination_kind());
        let exists = node.state.read().catalog.get(entry.kind(), &entry.name).is_some();
        if kind == Some(wire::DestinationKind::Queue) && !exists {
            create(node, &bound_group_entry(node, wire::Binding::of_queue(&entry.name))).await?;
        }
        let edit = |current: Option<&_>| match current {
            None => Ok(entry.clone()),
            Some(_) => Err(Status::already_exists("")),
        };
        match change(node, entry.kind(), &entry.name, &edit).await {
            Err(status) if status.code() == Code::AlreadyExists => Ok(false),
            outcome => outcome.map(|_| true),
        }
    })
}

/// Returns the entry of the consumer group of a queue or durable subscription, with its default settings.
pub fn bound_group_entry(node: &Node, binding: wire::Binding) -> wire::CatalogEntry {
    let name = binding.durable_group();
    let settings = wire::GroupSettings::of_binding(binding).completed();
    new_entry(node, &name, Definition::ConsumerGroup(settings))
}

/// Replaces the revision `replaces` of an item. After a conflict, it updates this broker group's copy
/// of the catalog and returns `false`.
async fn try_replace(node: &Node, replaces: u64, entry: wire::CatalogEntry) -> Result<bool> {
    match submit(node, Change::Entry { replaces, entry: Box::new(Protobuf(entry)) }).await {
        Err(CatalogError::Conflict) => sync(node).await.map(|()| false),
        outcome => outcome.map(|()| true),
    }
}

/// Stores the retention of a retry or dead-letter topic in the entry of its consumer group, and waits
/// until this broker group has applied it. Returns `false` if the catalog has no such consumer group.
///
/// # Errors
/// Fails if the catalog cannot be changed, or the request was authorized with outdated users.
pub fn set_group_retention<'a>(
    node: &'a Node,
    topic: &'a str,
    retention: wire::Retention,
) -> BoxFuture<'a, Result<bool, Status>> {
    Box::pin(async move {
        let Some(group) = names::group_of_topic(topic) else { return Ok(false) };
        let users = node.state.read().acl.clone();
        sync(node).await?;
        if !Arc::ptr_eq(&users, &node.state.read().acl) {
            return Err(CatalogError::Conflict.into());
        }
        for _ in 0..ATTEMPTS_MAX {
            let current = node.state.read().catalog.get(Kind::ConsumerGroup, group).cloned();
            let Some(current) = current else { return Ok(false) };
            let mut settings = current.consumer_group().cloned().unwrap_or_default();
            // Every broker group gets the request, and the first one stores it.
            if settings.retention_of(topic) == Some(retention) {
                return Ok(true);
            }
            settings.set_retention_of(topic, retention);
            let entry = current.redefined(Definition::ConsumerGroup(settings));
            if try_replace(node, current.revision, entry).await? {
                return Ok(true);
            }
        }
        Err(CatalogError::Conflict.into())
    })
}

/// Pins and unpins cluster-wide settings.
///
/// # Errors
/// Fails if the owner is unavailable, or a broker group could not follow a change of `require_auth`.
pub fn update_settings(
    node: &Node,
    update: wire::UpdateClusterSettingsRequest,
) -> BoxFuture<'_, Result<()>> {
    Box::pin(submit(node, Change::Settings(Protobuf(update))))
}

/// Has the owner make a change, and waits until this broker group has applied it.
pub(crate) async fn submit(node: &Node, change: Change) -> Result<()> {
    if node.owns_catalog() {
        return owner::execute(node, change).await;
    }
    let is_leaving = matches!(&change, Change::Forget(name) if *name == node.config.broker_group);
    call_owner(node, &Submit { sender: Report::of(node), change }).await??;
    match sync(node).await {
        Err(error) if !is_leaving => Err(CatalogError::OutcomeUnknown(format!(
            "the owner has stored the change, but this broker group has not applied it yet ({error})"
        ))),
        _ => Ok(()),
    }
}

pub(crate) async fn call_owner<C: BrokerRequest>(node: &Node, request: &C) -> Result<C::Response> {
    if !node.is_in_cluster() {
        return Err(CatalogError::Conflict);
    }
    let catalog = node.catalog();
    let owner = catalog.owner().ok_or(CatalogError::Conflict)?;
    peer::call(node, owner.broker_group_id, request, SUBMIT_TIMEOUT).await.map_err(|status| {
        CatalogError::OutcomeUnknown(format!(
            "the catalog owner, broker group {}, did not respond ({})",
            owner.name,
            status.message()
        ))
    })
}

/// The parts of the cluster that do not reflect a change yet. They catch up by themselves.
#[derive(Debug, Default)]
pub struct Missing {
    /// The names of the broker groups.
    pub broker_groups: Vec<String>,
    /// The `host:port` of the name servers.
    pub name_servers: BTreeSet<String>,
}

/// Waits, for at most 1.5 s, until all reachable broker groups and name servers reflect this
/// leader's copy of the catalog.
pub fn publish(node: &Node) -> BoxFuture<'_, Missing> {
    Box::pin(async move {
        let request = CatchUp(Protobuf(node.catalog().version()));
        let members = node.other_members();
        let calls: Vec<_> = members
            .iter()
            .map(|member| peer::call(node, member.broker_group_id, &request, peer::TIMEOUT))
            .collect();
        let (name_servers, responses) =
            join(node.wait_for_registration(REGISTRATION_TIMEOUT), join_all(calls)).await;
        let mut missing = Missing::default();
        if node.is_in_cluster() {
            missing.name_servers.extend(name_servers);
        }
        for (member, response) in members.into_iter().zip(responses) {
            match response {
                Ok(name_servers) => missing.name_servers.extend(name_servers),
                Err(_) => missing.broker_groups.push(member.name),
            }
        }
        missing
    })
}

/// Creates a topic or consumer group on its first use. See `raftmq_core::node::AutoCreateFn`.
///
/// # Errors
/// Fails if the catalog cannot be changed.
pub fn auto_create<'a>(
    node: &'a Node,
    name: &'a str,
    definition: Definition,
) -> BoxFuture<'a, Result<(), HandleError>> {
    Box::pin(async move {
        let kind = kind_of(&definition);
        let term = node.leading_term();
        let created = async {
            let settings = node.settings();
            let users = node.state.read().acl.clone();
            let is_stale =
                || node.settings() != settings || !Arc::ptr_eq(&users, &node.state.read().acl);
            sync(node).await?;
            change(node, kind, name, &|current| match current {
                Some(_) => Err(Status::already_exists("")),
                // The request was admitted under settings or users that were out of date.
                None if is_stale() => Err(CatalogError::Conflict.into()),
                None => Ok(new_entry(node, name, definition.clone())),
            })
            .await
        };
        match created.await {
            Ok(_) => {
                tracing::info!(kind = kind.noun(), name, "auto-created a resource on first use");
                let _late = tokio::time::timeout(AUTO_PUBLISH_TIMEOUT, publish(node)).await;
            }
            Err(status) if status.code() == Code::AlreadyExists => (),
            Err(status)
                if node.leading_term() != term
                    || matches!(status.code(), Code::Aborted | Code::Unknown) =>
            {
                return Err(ProposeError::OutcomeUnknown.into());
            }
            Err(status) => {
                let text = format!("failed to create {} {name}: {}", kind.noun(), status.message());
                return Err(RequestError::Unavailable(text).into());
            }
        }
        Ok(())
    })
}

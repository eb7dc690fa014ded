//! Creates the topics and consumer groups behind destinations and subscriptions.

use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_core::request::{
    BrokerRequest, HandlerFuture, RequestContext, RequestError, RequestName, Resources,
};
use raftmq_core::service::create::{ATTEMPTS_DEFAULT, reserve_definitions};
use raftmq_core::service::{ClaimGuard, Placement, validate_names};
use raftmq_proto::names;
use raftmq_proto::raftmq::catalog_entry::{Definition, Kind};
use raftmq_proto::raftmq::{self as wire, MessageType};
use raftmq_raft_store::ProposeError;
use raftmq_state::ApplyError;
use serde::{Deserialize, Serialize};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Code, Status};

use crate::client::{Client, OPEN, REQUEST_TIMEOUT};
use crate::protocol::{Condition, Destination, DestinationKind, Error};

fn topic_settings(is_queue: bool) -> wire::TopicSettings {
    let message_types =
        [MessageType::Normal, MessageType::Fifo, MessageType::Delay].map(i32::from).to_vec();
    wire::TopicSettings { message_types, until_consumed: Some(is_queue), ..Default::default() }
        .completed()
}

/// Returns the settings of a new consumer group. A queue starts at the first message, and a subscription at the end.
pub(crate) fn group_settings(binding: wire::Binding) -> wire::GroupSettings {
    let end = wire::Start { kind: wire::start::Kind::Latest.into(), timestamp_ms: 0 };
    wire::GroupSettings {
        max_attempts: Some(ATTEMPTS_DEFAULT),
        fifo: Some(true),
        start: (!binding.keeps_unmatched).then_some(end),
        binding: Some(Box::new(binding)),
        ..Default::default()
    }
}

pub(crate) fn queue_binding(topic: &str) -> wire::Binding {
    wire::Binding { topic: topic.to_owned(), keeps_unmatched: true, ..Default::default() }
}

/// Authorizes `request` on a destination, creates its topic if that is allowed, and returns its placement.
pub(crate) async fn resolve(
    client: &Client,
    request: RequestName,
    destination: &Destination,
) -> Result<Placement, Error> {
    let name = &destination.name;
    let service = &client.service;
    validate_names(Resources::topic(name))?;
    service.authorize(&client.access(request), Resources::topic(name))?;
    let mut placement = service.placement(name);
    if placement.is_none() {
        let define = Define::Topic {
            name: name.clone(),
            is_queue: destination.kind == DestinationKind::Queue,
        };
        Box::pin(define.execute(client)).await?;
        placement = service.placement(name);
    }
    let placement = placement.ok_or_else(|| RequestError::TopicNotFound(name.clone()))?;
    if placement.message_type == Some(MessageType::Lite) {
        return Err(Error::new(
            Condition::NotAllowed,
            format!("topic {name} has type LITE, which AMQP clients cannot use"),
        ));
    }
    Ok(placement)
}

/// A change of the catalog that the front end has authorized. It succeeds if it is already made.
#[derive(Serialize, Deserialize)]
pub(crate) enum Define {
    Topic { name: String, is_queue: bool },
    Group(String, Protobuf<wire::Binding>),
    DeleteGroup(String),
}

impl Define {
    /// Makes the change, and waits until this node has applied it.
    pub(crate) async fn execute(self, client: &Client) -> Result<(), Error> {
        let context = client.context(OPEN);
        client.service.call(&context, &self).await?;
        Ok(client.service.catch_up(context.deadline).await?)
    }

    async fn change(&self, node: &Node) -> Result<(), Status> {
        raftmq_catalog::sync(node).await?;
        match self {
            Self::Topic { name, is_queue } => create_topic(node, name, *is_queue).await?,
            Self::Group(name, binding) => create_group(node, name, binding.0.clone()).await?,
            Self::DeleteGroup(name) => {
                edit(node, Kind::ConsumerGroup, name, &|current| {
                    current.map(wire::CatalogEntry::deleted)
                })
                .await?
            }
        }
        raftmq_catalog::publish(node).await;
        Ok(())
    }
}

impl BrokerRequest for Define {
    const NAME: &'static str = "define-destination";
    type Response = ();

    fn resources(&self) -> Resources<'_> {
        Resources::default()
    }

    fn handle<'a>(&'a self, node: &'a Node, caller: &'a RequestContext) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            if let Self::Topic { name, .. } = self {
                if node.state.read().catalog.get(Kind::Topic, name).is_some() {
                    return Ok(());
                }
                if !node.settings().auto_create_topics()
                    || names::validate_new_topic(name).is_err()
                    || names::is_broker_managed_topic(name)
                {
                    return Err(RequestError::TopicNotFound(name.clone()).into());
                }
            }
            if !matches!(self, Self::DeleteGroup(_)) {
                reserve_definitions(node, &caller.client_key)?;
            }
            let term = node.leading_term();
            match self.change(node).await {
                Err(status)
                    if node.leading_term() != term
                        || matches!(status.code(), Code::Aborted | Code::Unknown) =>
                {
                    Err(ProposeError::OutcomeUnknown.into())
                }
                // An unavailable owner fails only this link, and the client's other links keep running.
                outcome => {
                    Ok(outcome
                        .map_err(|status| RequestError::Invalid(status.message().to_owned()))?)
                }
            }
        })
    }
}

/// Derives the new entry of an item from the current entry, or returns `None` to leave it unchanged.
type Edit<'a> = &'a (dyn Fn(Option<&wire::CatalogEntry>) -> Option<wire::CatalogEntry> + Sync);

async fn edit(node: &Node, kind: Kind, name: &str, edit: Edit<'_>) -> Result<(), Status> {
    match raftmq_catalog::change(node, kind, name, &|current| {
        edit(current).ok_or_else(|| Status::already_exists(""))
    })
    .await
    {
        Ok(entry) => {
            let change = if entry.is_deleted() { "delete" } else { "create" };
            tracing::info!(
                kind = kind.noun(),
                name,
                change,
                "an AMQP client has changed the catalog"
            );
            Ok(())
        }
        Err(status) if status.code() == Code::AlreadyExists => Ok(()),
        Err(status) => Err(status),
    }
}

async fn create(node: &Node, entry: wire::CatalogEntry) -> Result<(), Status> {
    edit(node, entry.kind(), &entry.name, &|current| current.is_none().then(|| entry.clone())).await
}

async fn create_group(node: &Node, name: &str, binding: wire::Binding) -> Result<(), Status> {
    create(
        node,
        raftmq_catalog::new_entry(
            node,
            name,
            Definition::ConsumerGroup(group_settings(binding).completed()),
        ),
    )
    .await
}

/// Creates a topic in the home broker group, because a transaction receives from one broker group.
async fn create_topic(node: &Node, name: &str, is_queue: bool) -> Result<(), Status> {
    // The retention of a queue waits for its consumer group even before the first consumer attaches.
    let consumers = Vec::from_iter(is_queue.then(|| names::queue_group(name)));
    for group in &consumers {
        create_group(node, group, queue_binding(name)).await?;
    }
    let topic = wire::TopicDefinition {
        queue_count: 1,
        settings: Some(topic_settings(is_queue)),
        consumers,
        is_jms_destination: true,
        ..Default::default()
    };
    let mut entry = raftmq_catalog::new_entry(node, name, Definition::Topic(topic));
    entry.placement = Vec::from_iter(node.catalog().home().map(|member| member.member_id));
    create(node, entry).await
}

/// A temporary queue or topic. Dropping it deletes it in the background.
pub(crate) struct Temporary {
    pub(crate) destination: Destination,
    claim: ClaimGuard,
    _lease_watch: DropGuard,
}

impl Temporary {
    pub(crate) async fn create(client: &Client, kind: DestinationKind) -> Result<Self, Error> {
        if !client.service.may_publish(&client.access) {
            return Err(Error::new(
                Condition::Unauthorized,
                "permission denied: creating a temporary destination needs Pub on at least one topic",
            ));
        }
        let home = client.service.home_broker_group();
        let name = names::ephemeral_topic(home.0, rand::random());
        let is_queue = kind == DestinationKind::Queue;
        let group = if is_queue { names::queue_group(&name) } else { String::new() };
        let command = wire::AcquireClaim {
            claim: Some(wire::Claim { topic: name.clone(), group, ..Default::default() }),
            topic_settings: Some(topic_settings(false)),
            group_settings: is_queue.then(|| group_settings(queue_binding(&name))),
        };
        let claim = client.service.claim(home, &client.context(OPEN), command).await?;
        client.temporaries.lock().insert(name.clone());
        Ok(Self {
            destination: Destination { name, kind },
            _lease_watch: close_if_lost(client, &claim),
            claim,
        })
    }

    pub(crate) async fn delete(self, client: &Client) {
        client.temporaries.lock().remove(&self.destination.name);
        let _late = tokio::time::timeout(REQUEST_TIMEOUT, self.claim.release(false)).await;
    }
}

/// Closes the connection if `claim` is lost before the returned guard is dropped. The leader deletes the
/// destination of a lost claim, so the client would otherwise wait for replies that cannot arrive.
fn close_if_lost(client: &Client, claim: &ClaimGuard) -> DropGuard {
    let endpoint = client.endpoint.clone();
    let lost = claim.lost().clone();
    let dropped = CancellationToken::new();
    raftmq_env::task::spawn(dropped.clone().run_until_cancelled_owned(async move {
        lost.cancelled().await;
        endpoint.close(RequestError::from(ApplyError::LeaseExpired).into());
    }));
    dropped.drop_guard()
}

//! Creates the topics and consumer groups behind destinations and subscriptions.

use raftmq_core::node::Node;
use raftmq_core::remote::Protobuf;
use raftmq_core::request::{
    BrokerRequest, HandlerFuture, RequestContext, RequestError, RequestName, Resources,
};
use raftmq_core::service::create::reserve_definitions;
use raftmq_core::service::{BrokerGroupId, ClaimGuard, Placement};
use raftmq_proto::destination::QUEUE_COUNT;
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

/// Authorizes `request` on a destination, and creates its topic if that is allowed. In the returned
/// placement, the kind is the one with which the client uses the destination.
///
/// # Errors
/// Fails with [`Condition::NotFound`] if the name is invalid or unknown, or belongs to the other kind.
pub(crate) async fn resolve(
    client: &Client,
    request: RequestName,
    destination: &Destination,
) -> Result<Placement, Error> {
    let name = &destination.name;
    let service = &client.service;
    let valid =
        names::check_vendor_features(name).and_then(|()| names::validate_stored_topic(name));
    valid.map_err(|error| RequestError::topic_name(&error))?;
    service.authorize(&client.access(request), Resources::topic(name))?;
    let mut placement = service.placement(name);
    if names::is_ephemeral(name) {
        // Only its broker group knows whether a temporary destination exists.
        let kind = client.temporaries.lock().get(name).copied().unwrap_or_default();
        placement.get_or_insert_default().destination_kind = kind;
    } else if placement.is_none() {
        let define = Define::Topic { name: name.clone(), is_topic: destination.is_topic() };
        Box::pin(define.execute(client, client.context_for(request, name))).await?;
        placement = service.placement(name);
    }
    let placement = placement.ok_or_else(|| not_found(destination))?;
    if placement.message_type == Some(MessageType::Lite) {
        return Err(Error::new(
            Condition::NotAllowed,
            format!("topic {name} has type LITE, which AMQP clients cannot use"),
        ));
    }
    let destination_kind = match (placement.destination_kind, destination.kind) {
        (DestinationKind::Unspecified, kind) | (kind, DestinationKind::Unspecified) => kind,
        (recorded, stated) if recorded == stated => recorded,
        (recorded, stated) => {
            let text = format!(
                "{name} is a {}, and cannot be used as a {}; queues and topics need different names",
                recorded.noun(),
                stated.noun()
            );
            return Err(Error::new(Condition::NotFound, text));
        }
    };
    Ok(Placement { destination_kind, ..placement })
}

fn not_found(destination: &Destination) -> Error {
    let name = &destination.name;
    let text = match names::validate_new_destination(name) {
        Ok(()) => format!(
            "{} {name} does not exist; create it with: {}",
            kind_of(destination.is_topic()).noun(),
            names::command_line(
                "topic create",
                name,
                if destination.is_topic() { "--type jms-topic" } else { "--type jms-queue" }
            )
        ),
        Err(_) if names::group_of_topic(name).is_some() => {
            format!("{name} does not exist, because its queue or subscription does not")
        }
        Err(error) => error.to_string(),
    };
    Error::new(Condition::NotFound, text)
}

fn kind_of(is_topic: bool) -> DestinationKind {
    if is_topic { DestinationKind::Topic } else { DestinationKind::Queue }
}

/// A change of the catalog, which succeeds if it is already made.
#[derive(Serialize, Deserialize)]
pub(crate) enum Define {
    /// Creates a JMS destination if the settings allow that, and otherwise only makes the catalog current.
    Topic {
        name: String,
        is_topic: bool,
    },
    Group(Protobuf<wire::Binding>),
    DeleteGroup(String),
}

impl Define {
    /// Makes the change, and waits until this node has applied it.
    pub(crate) async fn execute(
        self,
        client: &Client,
        context: RequestContext,
    ) -> Result<(), Error> {
        client.service.call(&context, &self).await?;
        Ok(client.service.catch_up(context.deadline).await?)
    }

    async fn change(&self, node: &Node) -> Result<(), Status> {
        raftmq_catalog::sync(node).await?;
        match self {
            Self::Topic { name, is_topic } => {
                let topic = wire::TopicDefinition {
                    queue_count: QUEUE_COUNT,
                    settings: Some(topic_settings(*is_topic)),
                    ..Default::default()
                };
                create(node, raftmq_catalog::new_entry(node, name, Definition::Topic(topic)))
                    .await?
            }
            Self::Group(Protobuf(binding)) => {
                create(node, raftmq_catalog::bound_group_entry(node, binding.clone())).await?
            }
            Self::DeleteGroup(name) => delete_group(node, name).await?,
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
            if let Self::Topic { name, .. } = self
                && (node.state.read().catalog.get(Kind::Topic, name).is_some()
                    || !node.settings().auto_create_topics()
                    || names::validate_new_destination(name).is_err())
            {
                return Ok(());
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

fn topic_settings(is_topic: bool) -> wire::TopicSettings {
    wire::TopicSettings::of_destination(kind_of(is_topic)).completed()
}

async fn create(node: &Node, entry: wire::CatalogEntry) -> Result<(), Status> {
    if raftmq_catalog::create(node, &entry).await? {
        let kind = entry.kind().noun();
        tracing::info!(kind, name = entry.name, "an AMQP client has created a resource");
    }
    Ok(())
}

async fn delete_group(node: &Node, name: &str) -> Result<(), Status> {
    let edit = |current: Option<&wire::CatalogEntry>| {
        current.map(wire::CatalogEntry::deleted).ok_or_else(|| Status::not_found(""))
    };
    match raftmq_catalog::change(node, Kind::ConsumerGroup, name, &edit).await {
        Ok(_) => tracing::info!(name, "an AMQP client has deleted a durable subscription"),
        Err(status) if status.code() == Code::NotFound => (),
        Err(status) => return Err(status),
    }
    Ok(())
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
        let is_topic = kind == DestinationKind::Topic;
        let (home, context) = client.home_context();
        let local = client.service.local_broker_group();
        let mut claimed = claim_temporary(client, home, &context, is_topic).await;
        // The outage of another broker group must not keep a client from getting replies.
        if home != local && matches!(claimed, Err(RequestError::Unavailable(_))) {
            claimed = claim_temporary(client, local, &client.context(OPEN), is_topic).await;
        }
        let (name, claim) = claimed?;
        let kind = kind_of(is_topic);
        client.temporaries.lock().insert(name.clone(), kind);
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

/// Creates a temporary destination in `broker_group`, and returns its name and its claim.
async fn claim_temporary(
    client: &Client,
    broker_group: BrokerGroupId,
    context: &RequestContext,
    is_topic: bool,
) -> Result<(String, ClaimGuard), RequestError> {
    let name = names::ephemeral_topic(broker_group.0, rand::random());
    let binding = (!is_topic).then(|| wire::Binding::of_queue(&name));
    let group = binding.as_ref().map(wire::Binding::durable_group).unwrap_or_default();
    let command = wire::AcquireClaim {
        claim: Some(wire::Claim { topic: name.clone(), group, ..Default::default() }),
        topic_settings: Some(topic_settings(is_topic)),
        group_settings: binding.map(wire::GroupSettings::of_binding),
    };
    Ok((name, client.service.claim(broker_group, context, command).await?))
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

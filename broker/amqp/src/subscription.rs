//! Maps the source of a link to a consumer group.

use std::collections::BTreeMap;

use raftmq_core::admission::audit::RequestJson;
use raftmq_core::consume::Follow;
use raftmq_core::remote::Protobuf;
use raftmq_core::request::{RequestError, Resources};
use raftmq_core::service::{BrokerGroupId, ClaimGuard};
use raftmq_filter::Filter;
use raftmq_proto::destination::SELECTOR_BYTES_MAX;
use raftmq_proto::names;
use raftmq_proto::raftmq::{self as wire, FilterType};
use raftmq_state::claims::OWNER_SEPARATOR;

use crate::client::{CONSUME, Client, OPEN};
use crate::destination::{self, Define};
use crate::protocol::{Condition, Destination, DestinationKind, Error, Source};

/// The consumer group and the filter with which a link receives.
pub(crate) struct Subscription {
    pub(crate) group: String,
    pub(crate) binding: wire::Binding,
    pub(crate) filter: Filter,
    /// The owner of the link's deliveries, which is unique to the link.
    pub(crate) owner: String,
    pub(crate) is_durable: bool,
}

impl Subscription {
    /// Authorizes a source, creates its topic, and returns the source with the kind of its destination.
    pub(crate) async fn resolve(client: &Client, source: &Source) -> Result<Source, Error> {
        let topic = &source.destination.name;
        if names::is_ephemeral(topic) && !client.temporaries.lock().contains_key(topic) {
            let text = "a temporary destination can be consumed only by the connection that has created it";
            return Err(Error::new(Condition::NotFound, text));
        }
        let placement = destination::resolve(client, CONSUME, &source.destination).await?;
        Ok(source.of_kind(placement.destination_kind))
    }

    /// Creates the lasting consumer group of a source that [`Self::resolve`] has returned.
    pub(crate) async fn open(
        client: &Client,
        link_name: &str,
        source: &Source,
    ) -> Result<Self, Error> {
        let topic = &source.destination.name;
        let filter = parse_filter(client, source).await?;
        let owner = format!("{}{OWNER_SEPARATOR}{:016x}", &*client.key, rand::random::<u64>());
        let is_durable = source.is_durable;
        let (group, binding) = if !source.destination.is_topic() {
            (names::queue_group(topic), wire::Binding::of_queue(topic))
        } else if is_durable || source.is_shared {
            named(client, link_name, source)?
        } else {
            (
                names::derived_group(names::EPHEMERAL_PREFIX, topic, &[&owner]),
                wire::Binding { topic: topic.clone(), ..Default::default() },
            )
        };

        if is_durable {
            remove_if_changed(client, &group, &binding).await?;
        }
        if !names::is_ephemeral(&group) && client.service.group_id(&group).is_err() {
            Define::Group(Protobuf(binding.clone()))
                .execute(client, client.context_for(CONSUME, topic))
                .await?;
        }
        Ok(Self { group, binding, filter, owner, is_durable })
    }

    /// Returns whether the link is the only consumer that the subscription will ever have.
    pub(crate) fn is_plain(&self) -> bool {
        names::is_ephemeral(&self.group) && !self.binding.is_shared && !self.binding.keeps_unmatched
    }

    /// Returns a request that starts at the group's cursors and reads nothing.
    pub(crate) fn follow(&self, broker_group: BrokerGroupId) -> Follow {
        Follow {
            topic: self.binding.topic.clone(),
            group: self.group.clone(),
            filter: self.filter.clone(),
            broker_group_id: broker_group.0,
            topic_id: Default::default(),
            next: BTreeMap::new(),
            again: Vec::new(),
            count: 0,
            wait: Default::default(),
        }
    }

    /// Claims the consumer group and the link's deliveries in one broker group.
    pub(crate) async fn claim(
        &self,
        client: &Client,
        broker_group: BrokerGroupId,
    ) -> Result<ClaimGuard, Error> {
        let is_exclusive = self.is_durable && !self.binding.is_shared;
        let claim = wire::Claim {
            group: self.group.clone(),
            owner: self.owner.clone(),
            is_exclusive,
            ..Default::default()
        };
        let command = wire::AcquireClaim {
            claim: Some(claim),
            group_settings: Some(wire::GroupSettings::of_binding(self.binding.clone())),
            topic_settings: None,
        };
        let context = client.context_for(CONSUME, &self.binding.topic);
        let claimed = client.service.claim(broker_group, &context, command).await;
        claimed.map_err(|error| failure("join", &self.group, error))
    }
}

fn failure(action: &str, group: &str, error: RequestError) -> Error {
    let Error { condition, description } = error.into();
    Error::new(condition, format!("failed to {action} consumer group {group}: {description}"))
}

async fn parse_filter(client: &Client, source: &Source) -> Result<Filter, RequestError> {
    let context = client.context(CONSUME);
    let filter =
        client.service.parse_filter(&context, FilterType::Selector, &source.selector).await?;
    if !source.no_local || !source.destination.is_topic() {
        return Ok(filter);
    }
    let selector = raftmq_filter::excluding_origin(&source.selector, client.origin_hash);
    client.service.parse_filter(&context, FilterType::Selector, &selector).await
}

/// Returns the name and the owner of a subscription. Qpid JMS makes link names unique with a suffix after `|`.
fn identity(client: &Client, link_name: &str, is_global: bool) -> wire::Binding {
    wire::Binding {
        name: link_name.split('|').next().unwrap_or_default().to_owned(),
        user: client.key.user().unwrap_or_default().to_owned(),
        client_id: if is_global { String::new() } else { client.open.container_id.clone() },
        ..Default::default()
    }
}

/// Returns the consumer group and the binding of a durable or shared subscription.
fn named(
    client: &Client,
    link_name: &str,
    source: &Source,
) -> Result<(String, wire::Binding), Error> {
    let bytes = source.selector.len();
    if bytes > SELECTOR_BYTES_MAX {
        return Err(Error::new(
            Condition::ResourceLimit,
            format!(
                "the selector has {bytes} bytes, and the limit for a named subscription is {SELECTOR_BYTES_MAX}; shorten it"
            ),
        ));
    }
    if source.is_durable && names::is_ephemeral(&source.destination.name) {
        return Err(Error::new(
            Condition::NotFound,
            "a temporary topic cannot have a durable subscription",
        ));
    }
    let binding = wire::Binding {
        topic: source.destination.name.clone(),
        selector: source.selector.clone(),
        no_local: source.no_local,
        is_shared: source.is_shared,
        ..identity(client, link_name, source.is_global)
    };
    let prefix =
        if source.is_durable { names::SUBSCRIPTION_PREFIX } else { names::EPHEMERAL_PREFIX };
    Ok((binding.subscription_group(prefix), binding))
}

async fn stored_binding(client: &Client, group: &str) -> Result<Option<Box<wire::Binding>>, Error> {
    client.service.catch_up(client.context(OPEN).deadline).await?;
    Ok(client.service.group(group).ok().and_then(|group| group.settings?.binding))
}

/// Deletes a durable subscription whose topic, selector or `noLocal` differs (Jakarta Messaging 3.1, 8.3.3).
async fn remove_if_changed(
    client: &Client,
    group: &str,
    binding: &wire::Binding,
) -> Result<(), Error> {
    match stored_binding(client, group).await? {
        Some(stored) if stored.is_shared != binding.is_shared => Err(Error::new(
            Condition::NotAllowed,
            format!(
                "a shared and an unshared durable subscription cannot both have the name {}; unsubscribe first",
                binding.name
            ),
        )),
        Some(stored) if *stored != *binding => unsubscribe(client, group, &stored.topic).await,
        _ => Ok(()),
    }
}

/// Returns the consumer group and the source of a durable subscription.
pub(crate) async fn find(
    client: &Client,
    link_name: &str,
    is_global: bool,
) -> Result<(String, Source), Error> {
    let identity = identity(client, link_name, is_global);
    let group = identity.durable_group();
    let missing = || {
        Error::new(
            Condition::NotFound,
            format!("this user and client id have no durable subscription {}", identity.name),
        )
    };
    let wire::Binding { topic, selector, no_local, is_shared, .. } =
        *stored_binding(client, &group).await?.ok_or_else(missing)?;
    client.service.authorize(&client.access(CONSUME), Resources::topic(&topic))?;
    let destination = Destination { name: topic, kind: DestinationKind::Topic };
    Ok((
        group,
        Source {
            destination,
            selector,
            no_local,
            is_durable: true,
            is_shared,
            is_global,
            is_browser: false,
            is_presettled: false,
        },
    ))
}

/// Deletes a durable subscription, unless it has a consumer.
pub(crate) async fn unsubscribe(client: &Client, group: &str, topic: &str) -> Result<(), Error> {
    let service = &client.service;
    // A consumer's node may already know that a move has ended, and hold its claim only in the target.
    let broker_groups = || {
        service.placement(topic).map_or(vec![service.local_broker_group()], |placement| {
            [&placement.current[..1], &placement.planned].concat()
        })
    };
    let mut claims = BTreeMap::new();
    // A contested claim waits, and a whole move can pass in that time, so each turn reads the placement again.
    while let Some(broker_group) =
        broker_groups().into_iter().filter(|id| !claims.contains_key(id)).min()
    {
        let claim =
            wire::Claim { group: group.to_owned(), is_exclusive: true, ..Default::default() };
        let command = wire::AcquireClaim { claim: Some(claim), ..Default::default() };
        let claimed =
            service.claim(broker_group, &client.context_for(CONSUME, topic), command).await;
        claims.insert(broker_group, claimed.map_err(|error| failure("delete", group, error))?);
    }
    Define::DeleteGroup(group.to_owned())
        .execute(client, client.context_for(CONSUME, topic))
        .await?;
    let asked = RequestJson::from_fields(&std::collections::BTreeMap::from([("group", group)]));
    service.audit_action(&client.access, wire::audit_event::Kind::Change, &asked, "unsubscribed");
    for claim in claims.into_values() {
        claim.release(false).await;
    }
    Ok(())
}

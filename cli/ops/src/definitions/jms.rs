//! The keys of a definitions file that describe the consumer groups of JMS queues and durable
//! subscriptions. They belong to the topic, because the broker derives the names of these groups.

use raftmq_proto::raftmq::{Backoff, Binding, ConsumerGroup, DestinationKind, GroupSettings};
use serde::{Deserialize, Serialize};

use super::value::{Text, check_positive};
use crate::Failure;

/// The settings of a consumer group that affect JMS consumers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table such as [topics.orders.consumer_group]")]
pub struct BoundGroupDefinition {
    max_attempts: u32,
    backoff: Text<Backoff>,
    max_receive_rate: u32,
    fifo: bool,
    paused: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(
    default,
    deny_unknown_fields,
    expecting = "a table such as [[topics.prices.durable_subscriptions]]"
)]
pub struct DurableSubscriptionDefinition {
    name: String,
    user: String,
    client_id: String,
    selector: String,
    no_local: bool,
    shared: bool,
    consumer_group: BoundGroupDefinition,
}

/// The consumer group of a JMS queue or of a durable subscription.
#[derive(Clone, Debug, PartialEq)]
pub struct BoundGroup {
    pub binding: Binding,
    pub settings: BoundGroupDefinition,
}

impl Default for BoundGroupDefinition {
    fn default() -> Self {
        Self::from(&GroupSettings::of_binding(Binding::default()))
    }
}

impl From<&GroupSettings> for BoundGroupDefinition {
    fn from(settings: &GroupSettings) -> Self {
        Self {
            max_attempts: settings.max_attempts(),
            backoff: Text(settings.backoff.clone().unwrap_or_default()),
            max_receive_rate: settings.receive_rate_max(),
            fifo: settings.fifo(),
            paused: settings.paused(),
        }
    }
}

impl BoundGroupDefinition {
    /// Returns the settings of a request that updates a group to this definition.
    pub fn to_update(&self) -> GroupSettings {
        GroupSettings {
            max_attempts: Some(self.max_attempts),
            backoff: Some(self.backoff.0.clone()),
            receive_rate_max: Some(self.max_receive_rate),
            fifo: Some(self.fifo),
            paused: Some(self.paused),
            ..Default::default()
        }
    }
}

impl DurableSubscriptionDefinition {
    pub fn bound_to(&self, topic: &str) -> BoundGroup {
        let Self { name, user, client_id, selector, no_local, shared, consumer_group } =
            self.clone();
        let topic = topic.to_owned();
        let binding = Binding {
            topic,
            keeps_unmatched: false,
            name,
            selector,
            no_local,
            is_shared: shared,
            user,
            client_id,
        };
        BoundGroup { binding, settings: consumer_group }
    }
}

impl From<BoundGroup> for DurableSubscriptionDefinition {
    fn from(BoundGroup { binding, settings }: BoundGroup) -> Self {
        let Binding { name, user, client_id, selector, no_local, is_shared, .. } = binding;
        Self {
            name,
            user,
            client_id,
            selector,
            no_local,
            shared: is_shared,
            consumer_group: settings,
        }
    }
}

impl BoundGroup {
    pub fn of_queue(topic: &str, settings: BoundGroupDefinition) -> Self {
        Self { binding: Binding::of_queue(topic), settings }
    }

    /// Converts a listed group. Returns `None` if it has no binding, or is not durable.
    pub fn of_listed(group: &ConsumerGroup) -> Option<Self> {
        let binding = group.settings().binding.as_deref()?;
        let is_durable = !raftmq_proto::names::is_ephemeral(&group.name);
        is_durable.then(|| Self { binding: binding.clone(), settings: group.settings().into() })
    }

    /// Checks what a broker cannot check before the topic, which has the kind `kind`, exists.
    pub fn validate(&self, kind: DestinationKind) -> Result<(), Failure> {
        let Binding { keeps_unmatched: is_queue, name, client_id, is_shared, .. } = &self.binding;
        let text = match (kind, is_queue) {
            (DestinationKind::Topic, true) => {
                "a JMS topic has one consumer group for each subscription; remove consumer_group"
                    .into()
            }
            (DestinationKind::Queue, false) => {
                "a JMS queue has no subscriptions; remove durable_subscriptions".into()
            }
            (_, false) if client_id.is_empty() && !is_shared => format!(
                "the durable subscription {name} belongs to no client; set client_id, or shared = true"
            ),
            _ => return check_positive([("max_attempts", self.settings.max_attempts)]),
        };
        Err(Failure::usage(text))
    }

    /// Returns the settings of a request that creates the group.
    pub fn to_creation(&self) -> GroupSettings {
        let settings = self.settings.to_update();
        GroupSettings {
            binding: Some(Box::new(self.binding.clone())),
            backoff: settings.backoff.clone().filter(|backoff| *backoff != Backoff::default()),
            ..settings
        }
    }
}

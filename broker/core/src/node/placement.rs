//! Finds the broker groups of a topic in this node's copy of the catalog.

use raftmq_proto::{names, raftmq as wire};
use raftmq_state::catalog::Kind;

use super::Node;
use crate::error::RequestError;

/// The ID of the Raft group of a broker group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BrokerGroupId(pub u64);

impl BrokerGroupId {
    pub(crate) fn of(node: &Node) -> Self {
        Self(node.raft.broker_group_id())
    }

    pub(crate) fn of_member(node: &Node, member: &wire::CatalogMember) -> Self {
        if member.name == node.config.broker_group {
            Self::of(node)
        } else {
            Self(member.broker_group_id)
        }
    }

    pub(crate) fn unavailable(self, node: &Node) -> RequestError {
        let catalog = node.catalog();
        let member = catalog.members.iter().find(|member| member.broker_group_id == self.0);
        let name = member.map_or_else(|| format!("{:016x}", self.0), |member| member.name.clone());
        RequestError::Unavailable(format!(
            "timed out waiting for the leader of broker group {name}; retry"
        ))
    }
}

/// The broker groups of a topic, according to this node's copy of the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placement {
    /// The broker groups that store the topic. There is at least one.
    pub current: Vec<BrokerGroupId>,
    /// The broker group of each slot, to which message groups are hashed. There is at least one.
    pub slots: Vec<BrokerGroupId>,
    /// The targets of the topic's moves.
    pub planned: Vec<BrokerGroupId>,
    /// The type of the topic, if it accepts only one type of message.
    pub message_type: Option<wire::MessageType>,
    /// The kind of the topic if the catalog defines it as a JMS destination.
    pub destination_kind: wire::DestinationKind,
}

impl Placement {
    /// Returns the slot of a message group. The hash's lower half selects its queue.
    pub(crate) fn slot_of(&self, message_group_hash: u64) -> usize {
        (message_group_hash >> 32) as usize % self.slots.len()
    }

    /// Returns the placement of a topic, or `None` if this node knows of none.
    pub(crate) fn of(node: &Node, topic: &str) -> Option<Self> {
        let only = |id| Self { current: vec![id], slots: vec![id], ..Default::default() };
        if let Some(id) = names::broker_group_of_ephemeral(topic).map(BrokerGroupId) {
            return is_member(node, id).then(|| only(id));
        }
        let state = node.state.read();
        // The dead letters of a queue or subscription are where its topic is.
        let group = names::group_of_topic(topic).and_then(|group| state.group(group));
        let origin = group
            .and_then(|group| group.settings().binding.as_ref())
            .map_or(topic, |binding| &binding.topic);
        let Some(entry) = state.catalog.get(Kind::Topic, origin) else {
            return state.topic(topic).map(|_| only(BrokerGroupId::of(node)));
        };
        let id_of = |member_id| {
            Some(BrokerGroupId::of_member(node, state.catalog.header.member(member_id)?))
        };
        let settings = entry.topic()?.settings();
        let placement = Self {
            current: entry.placement.iter().copied().filter_map(id_of).collect(),
            slots: entry.slots().into_iter().filter_map(id_of).collect(),
            planned: entry
                .moves()
                .iter()
                .filter_map(|planned| id_of(planned.target_member_id))
                .collect(),
            message_type: match settings.message_types[..] {
                [only] => only.try_into().ok(),
                _ => None,
            },
            destination_kind: if origin == topic {
                settings.destination_kind()
            } else {
                wire::DestinationKind::Unspecified
            },
        };
        (!placement.current.is_empty()).then_some(placement)
    }
}

pub(crate) fn is_member(node: &Node, id: BrokerGroupId) -> bool {
    id == BrokerGroupId::of(node)
        || node.catalog().members.iter().any(|member| member.broker_group_id == id.0)
}

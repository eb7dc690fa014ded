//! Selects and checks the sends of a transaction that enter the outbox.

use std::collections::BTreeMap;

use raftmq_proto::ids::QueueId;
use raftmq_proto::raftmq as wire;
use raftmq_state::catalog::Kind;
use raftmq_state::outbox::{BYTES_MAX, STREAM_BYTES_MAX};

use crate::admission::disk::DiskReservation;
use crate::node::Node;
use crate::node::placement::{BrokerGroupId, Placement};
use crate::produce::SendMessages;
use crate::request::{Limit, RequestError, RoutingKey};

/// Splits `sends`, which have distinct topics, into the local ones and the outbox records.
///
/// # Errors
/// Fails if the catalog shows that a topic would reject a message.
pub(crate) fn split(
    node: &Node,
    sends: &[&SendMessages],
) -> Result<(Vec<SendMessages>, Vec<wire::OutboxRecord>), RequestError> {
    let source = BrokerGroupId::of(node);
    let mut local = Vec::new();
    let mut records = Vec::new();
    for send in sends {
        let placement = Placement::of(node, &send.topic)
            .ok_or_else(|| RequestError::TopicNotFound(send.topic.clone()))?;
        // A transaction can hold many messages, so the loops below run without the state lock.
        let (uid, settings, member_id) = {
            let catalog = &node.state.read().catalog;
            let entry = catalog.get(Kind::Topic, &send.topic);
            let topic = entry.and_then(|entry| entry.topic());
            let settings = topic.map(|topic| topic.settings().clone());
            (entry.map_or(0, |entry| entry.id), settings, catalog.local_member_id)
        };
        if let Some(settings) = &settings {
            send.check_settings(settings)?;
        }
        let mut by_slot = BTreeMap::<_, Vec<_>>::new();
        for message in &send.messages {
            let slot = match send.routing_key_of(message) {
                RoutingKey::MessageGroup(hash) => placement.slot_of(hash),
                // One slot per source keeps the other messages in commit order.
                _ => member_id as usize % placement.slots.len(),
            };
            by_slot.entry(slot).or_default().push(message.clone());
        }
        for (slot, messages) in by_slot {
            let stream = wire::OutboxStream { topic: send.topic.clone(), uid, slot: slot as u32 };
            // After the topic has moved here, a direct send could overtake the records that still wait.
            let is_direct = placement.slots[slot] == source && {
                let state = node.state.read();
                state.moves.export(&send.topic).is_none()
                    && !state.outbox.streams().contains_key(&stream)
            };
            if is_direct {
                local.push(send.with_messages(messages));
            } else {
                records.push(wire::OutboxRecord {
                    stream: Some(stream),
                    source_id: source.0,
                    queue_id: send.queue_id.map(QueueId::get),
                    messages: messages.iter().map(|message| message.bytes().clone()).collect(),
                });
            }
        }
    }
    Ok((local, records))
}

/// Checks that the outbox and the disks have room for `records`. The commits in flight, which the memory
/// budget bounds, can exceed the limits of the outbox.
pub(crate) fn reserve<'a>(
    node: &'a Node,
    records: &[wire::OutboxRecord],
) -> Result<Option<DiskReservation<'a>>, RequestError> {
    for stream in records.iter().flat_map(|record| &record.stream) {
        let outbox = &node.state.read().outbox;
        let stream_bytes = outbox.streams().get(stream).map_or(0, |stream| stream.bytes);
        for (bytes, max) in [(stream_bytes, STREAM_BYTES_MAX), (outbox.bytes(), BYTES_MAX)] {
            if bytes >= max {
                return Err(RequestError::over_limit(Limit::Outbox {
                    topic: stream.topic.clone(),
                    bytes,
                    max,
                }));
            }
        }
    }
    // The log and the state store each hold a copy.
    let sizes: Vec<_> =
        records.iter().map(|record| 2 * prost::Message::encoded_len(record)).collect();
    (!sizes.is_empty()).then(|| node.disk_budget.reserve(&sizes)).transpose()
}

//! The producer and the consumer of each broker group. They never refresh their routes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use raftmq_env::{draw, trace};
use raftmq_proto::v2;
use raftmq_proto::v2::messaging_service_server::MessagingService as _;
use raftmq_proto::v2::receive_message_response::Content;

use super::world::{World, pick};
use crate::load::{code, message, request, resource};

const TIMEOUT: Duration = Duration::from_secs(3);
/// The invisible duration in seconds. It exceeds the time that two receives can take.
const INVISIBLE_S: i64 = 30;

/// Sends to random topics in one broker group, forever.
pub async fn produce(world: Arc<World>, broker_group: usize) {
    loop {
        tokio::time::sleep(draw().micros(50_000, 500_000)).await;
        let picked = {
            let model = world.model.lock();
            let stored = model
                .topics
                .iter()
                .filter(|(_, topic)| topic.fifo_in.is_none_or(|only| only == broker_group));
            pick(stored).map(|(name, topic)| (name.clone(), topic.number, topic.fifo_in.is_some()))
        };
        let Some((name, number, is_fifo)) = picked else { continue };
        let Some(id) = send(&world, broker_group, &name, is_fifo).await else { continue };
        if let Some(topic) = world.model.lock().topics.get_mut(&name)
            && topic.number == number
        {
            topic.messages.insert(id, broker_group);
        }
    }
}

/// Sends one message, and returns its ID if the broker group acknowledges it.
pub async fn send(
    world: &World,
    broker_group: usize,
    topic: &str,
    is_fifo: bool,
) -> Option<String> {
    let id = world.model.lock().new_name("message");
    let message_type = if is_fifo { v2::MessageType::Fifo } else { v2::MessageType::Normal };
    let properties = v2::SystemProperties {
        message_type: message_type.into(),
        message_group: is_fifo.then(|| "customer".to_owned()),
        ..Default::default()
    };
    let messages = vec![message(topic, &id, &properties, 0, false)];
    let send = request("producer", v2::SendMessageRequest { messages }, TIMEOUT);
    let response =
        world.call(broker_group, async |broker| broker.client().send_message(send).await).await;
    let code = code(&response.ok()?.get_ref().status);
    trace::record(format_args!("{id} to {topic} in broker group {broker_group}: {code:?}"));
    (code == Some(v2::Code::Ok)).then(|| {
        world.counts.lock().acknowledged += 1;
        id
    })
}

/// Consumes the FIFO topic of a broker group with the newest FIFO consumer group, forever.
pub async fn consume(world: Arc<World>, broker_group: usize) {
    let topic = fifo_topic(broker_group);
    // The offset that follows the last delivered message, by consumer group.
    let mut next_offsets = BTreeMap::new();
    loop {
        tokio::time::sleep(draw().micros(100_000, 900_000)).await;
        let Some(group) = world.model.lock().fifo_groups.last().cloned() else { continue };
        let Some(held) = receive(&world, broker_group, &topic, &group).await else { continue };
        let offset = held.queue_offset();
        let expected = next_offsets.entry(group.clone()).or_insert(0);
        let is_ahead = offset > *expected;
        *expected = (offset + 1).max(*expected);
        let next = receive(&world, broker_group, &topic, &group).await;
        if is_ahead || next.is_some_and(|next| next.queue_offset() > offset) {
            trace::violation(format_args!(
                "the FIFO consumer group {group} is unordered in broker group {broker_group}"
            ));
        }
        let entry = v2::AckMessageEntry {
            message_id: held.message_id,
            receipt_handle: held.receipt_handle.unwrap_or_default(),
            lite_topic: None,
        };
        let ack = v2::AckMessageRequest {
            group: Some(resource(&group)),
            topic: Some(resource(&topic)),
            entries: vec![entry],
        };
        let ack = request("consumer", ack, TIMEOUT);
        let acked =
            world.call(broker_group, async |broker| broker.client().ack_message(ack).await).await;
        world.counts.lock().consumed += u64::from(acked.is_ok());
    }
}

/// Returns the name of the FIFO topic that a broker group stores.
pub fn fifo_topic(broker_group: usize) -> String {
    format!("ordered-{broker_group}")
}

/// Receives at most one message.
pub async fn receive(
    world: &World,
    broker_group: usize,
    topic: &str,
    group: &str,
) -> Option<v2::SystemProperties> {
    receive_batch(world, broker_group, topic, group, 1, INVISIBLE_S).await.pop()
}

/// Receives at most `batch_size` messages, which stay invisible for `invisible_s` seconds.
pub async fn receive_batch(
    world: &World,
    broker_group: usize,
    topic: &str,
    group: &str,
    batch_size: i32,
    invisible_s: i64,
) -> Vec<v2::SystemProperties> {
    let receive = v2::ReceiveMessageRequest {
        group: Some(resource(group)),
        message_queue: Some(v2::MessageQueue {
            topic: Some(resource(topic)),
            id: -1,
            ..Default::default()
        }),
        batch_size,
        invisible_duration: Some(prost_types::Duration { seconds: invisible_s, nanos: 0 }),
        long_polling_timeout: Some(prost_types::Duration { seconds: 0, nanos: 100_000_000 }),
        ..Default::default()
    };
    let receive = request("consumer", receive, TIMEOUT);
    let items = world.call(broker_group, async |broker| {
        Ok(broker.client().receive_message(receive).await?.into_inner().collect::<Vec<_>>().await)
    });
    let items = items.await.unwrap_or_default();
    let messages = items.into_iter().filter_map(|item| match item.ok()?.content? {
        Content::Message(message) => message.system_properties,
        Content::Status(_) | Content::DeliveryTimestamp(_) => None,
    });
    messages.collect()
}

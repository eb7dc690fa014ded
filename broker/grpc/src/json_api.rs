//! The send and receive requests of the web console's JSON API. They are translated into gRPC
//! client requests, so that the same validation and limits apply.

use std::time::Duration;

use prost_types::Timestamp;
use raftmq_proto::{ClientKey, raftmq as wire, v2};

use crate::MessagingService;
use crate::client_kind::ClientKind;
pub use crate::commit::{commit, commit_overhead_bytes};
use crate::receive::{convert, parse_receive};
use crate::telemetry::profile;
use raftmq_core::api_types::resource;
use raftmq_core::request::{InvalidMessage, RequestContext, RequestError, Resources};
use raftmq_core::service::Service;

const INVISIBLE_DEFAULT_MS: u64 = 30_000;

/// Sends one message as a gRPC producer would. The response has no offset for a delayed message,
/// which enters its queue only when it is due.
///
/// # Errors
/// Returns the error with which the equivalent `SendMessage` request is rejected.
pub async fn send(
    service: &Service,
    caller: &RequestContext,
    request: wire::SendRequest,
) -> Result<wire::SendResponse, RequestError> {
    let request =
        v2::SendMessageRequest { messages: vec![message(request, service.wall_time().get())] };
    let messaging = MessagingService::new(service.clone());
    let sent = messaging.store(caller, request).await?.next();
    let (message, stored) = sent.ok_or(InvalidMessage::NoMessage)?;
    Ok(wire::SendResponse {
        message_id: message.message_id.clone(),
        offset: (stored.offset != raftmq_state::NO_OFFSET).then_some(stored.offset.get()),
        recall_handle: stored.recall_handle,
        is_duplicate: stored.is_duplicate,
    })
}

/// Receives messages as a gRPC simple consumer would. An `invisible_ms` of 0 means 30 seconds.
///
/// # Errors
/// Returns the error with which the equivalent `ReceiveMessage` request is rejected.
pub async fn receive(
    service: &Service,
    caller: &RequestContext,
    request: wire::ReceiveRequest,
) -> Result<wire::ReceiveResponse, RequestError> {
    let duration = |ms| prost_types::Duration::try_from(Duration::from_millis(ms)).ok();
    let topic = resource(&request.topic);
    let request = v2::ReceiveMessageRequest {
        group: Some(resource(&request.group)),
        message_queue: Some(v2::MessageQueue { topic: Some(topic.clone()), ..Default::default() }),
        filter_expression: request.filter,
        batch_size: i32::try_from(request.count).unwrap_or(i32::MAX),
        invisible_duration: duration(match request.invisible_ms {
            0 => INVISIBLE_DEFAULT_MS,
            invisible_ms => invisible_ms,
        }),
        long_polling_timeout: duration(request.wait_ms),
        ..Default::default()
    };
    let receive = parse_receive(service, &request, caller).await?;
    register_consumer(service, caller, &receive.group);
    let received = service.receive(caller, &receive).await?;
    register_consumer(service, caller, &receive.group);
    let messages = convert(service, caller, received, topic, receive.invisible, |message| {
        message.to_message()
    })
    .await?;
    Ok(wire::ReceiveResponse { messages })
}

/// Lists the caller as a consumer of `group`. The JSON API has no heartbeats, so the start and the
/// end of each receive count as one.
fn register_consumer(service: &Service, caller: &RequestContext, group: &str) {
    if service.group_id(group).is_err()
        || !service.is_authorized(&caller.access, Resources::group(group))
    {
        return;
    }
    // One client per consumer group, so that each expires when its receives stop.
    let id = format!("{}#{group}", caller.client_key.id());
    let client_key = ClientKey::new(caller.client_key.user(), &id);
    let consumer = RequestContext { client_key, ..caller.clone() };
    // The receive does not depend on the registration, which fails if the registry is full.
    let _ = service.register_client(&consumer, profile(caller, ClientKind::JsonApi, group));
}

/// Builds the message that a gRPC client would send at the Unix time `now_ms`.
pub(crate) fn message(sent: wire::SendRequest, now_ms: u64) -> v2::Message {
    // Do not cap the time as `api_types::timestamp` does, so that a due time beyond the year 9999
    // fails validation.
    let timestamp = |time_ms: u64| Timestamp {
        seconds: (time_ms / 1000) as i64,
        nanos: (time_ms % 1000 * 1_000_000) as i32,
    };
    let non_empty = |text: String| Some(text).filter(|text| !text.is_empty());
    let message_id = non_empty(sent.message_id);
    let due_ms = (sent.delay_ms > 0).then(|| now_ms.saturating_add(sent.delay_ms));
    let system_properties = v2::SystemProperties {
        tag: non_empty(sent.tag),
        keys: sent.keys,
        message_id: message_id.unwrap_or_else(|| format!("{:032X}", rand::random::<u128>())),
        body_encoding: v2::Encoding::Identity.into(),
        born_timestamp: Some(timestamp(now_ms)),
        delivery_timestamp: due_ms.map(timestamp),
        message_group: non_empty(sent.message_group),
        lite_topic: non_empty(sent.lite_topic),
        priority: sent.priority.map(|priority| i32::try_from(priority).unwrap_or(i32::MAX)),
        ..Default::default()
    };
    v2::Message {
        topic: Some(resource(&sent.topic)),
        user_properties: sent.properties,
        system_properties: Some(system_properties),
        body: sent.body,
    }
}

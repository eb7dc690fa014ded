//! Obtains valid handles for the rows that settle or import messages.
//!
//! | placeholder | handle | topic |
//! |---|---|---|
//! | `$receipt` | the receipt handle of a delivery to the group `g` | `inflight` |
//! | `$recall` | the recall handle of a delayed message | `delayed` |
//! | `$remoting_recall` | the same, in the format of remoting clients | `delayed` |
//! | `$transaction` | the ID of a pending transaction | `pending` |
//! | `$head` | the fields of a message to import, with a new message ID | any |
//!
//! A single handle refers to a message with the largest body and many keys. The handles of a batch
//! refer to small messages.

use std::mem::ManuallyDrop;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE};
use prost::Message;
use raftmq_proto::limits::BODY_BYTES_DEFAULT;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::receive_message_response::Content;
use raftmq_proto::{raftmq, v2};
use tonic::transport::Channel;

use crate::cluster::{Cluster, TEST_TIMEOUT, code, message, request, resource, send};

/// The time for which a handle stays valid. It exceeds the duration of a test.
const VALIDITY: Duration = Duration::from_secs(3600);

static NEXT_ID: AtomicUsize = AtomicUsize::new(0);

/// Replaces each placeholder in `text` with a handle that no request has used yet.
pub async fn fill(cluster: &Cluster, mut text: String) -> String {
    // The text can have many megabytes, and a character is much faster to find than a string.
    if !text.contains('$') {
        return text;
    }
    for placeholder in ["$receipt", "$recall", "$remoting_recall", "$transaction", "$head"] {
        let count = text.matches(placeholder).count();
        if count > 0 {
            let handles = create(cluster, placeholder, count).await;
            let mut parts = text.split(placeholder);
            let start = parts.next().unwrap().to_owned();
            text = parts.zip(handles).fold(start, |text, (part, handle)| text + &handle + part);
        }
    }
    text
}

async fn create(cluster: &Cluster, placeholder: &str, count: usize) -> Vec<String> {
    let (topic, kind) = match placeholder {
        "$head" => return (0..count).map(|_| new_head()).collect(),
        "$receipt" => ("inflight", v2::MessageType::Normal),
        "$transaction" => ("pending", v2::MessageType::Transaction),
        _ => ("delayed", v2::MessageType::Delay),
    };
    let (body_bytes, key_count) = if count == 1 { (BODY_BYTES_DEFAULT, 1024) } else { (1, 1) };
    let new_message = |_| {
        let id = format!("{:01000}", NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let mut message = message(topic, &id, &"x".repeat(body_bytes));
        let properties = message.system_properties.as_mut().unwrap();
        properties.set_message_type(kind);
        properties.keys = (0..key_count).map(|key: usize| key.to_string()).collect();
        properties.delivery_timestamp =
            (kind == v2::MessageType::Delay).then(|| (SystemTime::now() + VALIDITY).into());
        message
    };
    // The connection stays open, because freeing its buffers could hide the measured allocations.
    let client = cluster.client(0).await.max_decoding_message_size(2 * BODY_BYTES_DEFAULT);
    let mut client = ManuallyDrop::new(client);
    let sent = send(&mut client, (0..count).map(new_message).collect()).await;
    assert_eq!(code(&sent.status), v2::Code::Ok, "{:?}", sent.status);
    let entries = sent.entries.into_iter();
    match placeholder {
        "$receipt" => receive(&mut client, topic, count).await,
        "$transaction" => entries.map(|entry| entry.transaction_id).collect(),
        "$recall" => entries.map(|entry| entry.recall_handle).collect(),
        _ => entries.map(|entry| URL_SAFE.encode(format!("v1 {}", entry.recall_handle))).collect(),
    }
}

fn new_head() -> String {
    let message_id = NEXT_ID.fetch_add(1, Ordering::Relaxed).to_string();
    STANDARD.encode(raftmq::Message { message_id, ..Default::default() }.encode_to_vec())
}

/// Receives `count` messages and returns their receipt handles.
async fn receive(
    client: &mut MessagingServiceClient<Channel>,
    topic: &str,
    count: usize,
) -> Vec<String> {
    let queue = v2::MessageQueue { topic: Some(resource(topic)), id: -1, ..Default::default() };
    let receive = v2::ReceiveMessageRequest {
        group: Some(resource("g")),
        message_queue: Some(queue),
        batch_size: 32,
        invisible_duration: VALIDITY.try_into().ok(),
        long_polling_timeout: Duration::from_secs(20).try_into().ok(),
        ..Default::default()
    };
    let mut handles = Vec::new();
    while handles.len() < count {
        let response = client.receive_message(request(receive.clone(), TEST_TIMEOUT)).await;
        let mut parts = response.unwrap().into_inner();
        while let Some(part) = parts.message().await.unwrap() {
            match part.content {
                Some(Content::Message(message)) => {
                    handles.push(message.system_properties.unwrap().receipt_handle.unwrap());
                }
                Some(Content::Status(status)) => assert_eq!(status.code(), v2::Code::Ok),
                _ => (),
            }
        }
    }
    handles
}

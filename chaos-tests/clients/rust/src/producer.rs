//! A producer that can send every message type that the official Rust client supports.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use rocketmq::Producer;
use rocketmq::conf::ProducerOption;
use rocketmq::error::ClientError;
use rocketmq::model::message::{Message, MessageBuilder, MessageView};
use rocketmq::model::transaction::{Transaction, TransactionResolution};
use serde_json::{Value, json};

use crate::{client_option, describe, text};

/// The scripted transaction outcomes by message body: the first is used right after the send, and
/// each later one answers a transaction check from the broker.
type Decisions = Arc<Mutex<HashMap<String, Vec<String>>>>;

pub struct Sender {
    producer: Producer,
    decisions: Decisions,
}

impl Sender {
    pub async fn start(command: &Value) -> Result<Self, ClientError> {
        let decisions = Decisions::default();
        let mut option = ProducerOption::default();
        option.set_topics(vec![text(command, "topic")]);
        let mut producer = if command["transactions"] == true {
            let id = text(command, "id").to_owned();
            let known = Arc::clone(&decisions);
            let check = move |_: String, message: MessageView| {
                let mut event = describe(&message);
                event["id"] = id.as_str().into();
                println!("{event}");
                decide(&known, text(&event, "body"))
            };
            Producer::new_transaction_producer(option, client_option(command), Box::new(check))?
        } else {
            Producer::new(option, client_option(command))?
        };
        producer.start().await?;
        Ok(Self { producer, decisions })
    }

    pub async fn send(&self, command: &Value) -> anyhow::Result<Value> {
        let message = message(command)?;
        if command["how"] != "transaction" {
            let receipt = self.producer.send(message).await?;
            return Ok(json!({ "message_id": receipt.message_id() }));
        }
        let body = body(command);
        let decisions = serde_json::from_value(command["decisions"].clone())?;
        self.decisions.lock().expect("lock poisoned").insert(body.to_owned(), decisions);
        let transaction = self.producer.send_transaction_message(message).await?;
        let message_id = transaction.message_id().to_owned();
        match decide(&self.decisions, body) {
            TransactionResolution::COMMIT => transaction.commit().await?,
            TransactionResolution::ROLLBACK => transaction.rollback().await?,
            TransactionResolution::UNKNOWN => (),
        }
        Ok(json!({ "message_id": message_id }))
    }

    pub async fn stop(sender: Arc<Self>) -> Result<(), ClientError> {
        match Arc::into_inner(sender) {
            Some(sender) => sender.producer.shutdown().await,
            None => Ok(()),
        }
    }
}

fn decide(decisions: &Decisions, body: &str) -> TransactionResolution {
    let mut decisions = decisions.lock().expect("lock poisoned");
    let left = decisions.get_mut(body).filter(|left| !left.is_empty());
    match left.map(|left| left.remove(0)).as_deref() {
        Some("commit") => TransactionResolution::COMMIT,
        Some("rollback") => TransactionResolution::ROLLBACK,
        _ => TransactionResolution::UNKNOWN,
    }
}

fn body(command: &Value) -> &str {
    command["bodies"][0].as_str().unwrap_or_default()
}

fn message(command: &Value) -> Result<impl Message + use<>, ClientError> {
    let bytes = body(command).chars().map(|character| character as u8).collect();
    let mut builder = MessageBuilder::builder().set_topic(text(command, "topic")).set_body(bytes);
    if let Some(tag) = command["tag"].as_str() {
        builder = builder.set_tag(tag);
    }
    if let Some(keys) = command["keys"].as_str() {
        builder = builder.set_keys(keys.split(' ').collect());
    }
    if let Some(properties) = command["properties"].as_object() {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let properties: HashMap<String, String> =
            properties.iter().map(|(name, value)| (name.clone(), text(value))).collect();
        builder = builder.set_properties(properties);
    }
    if let Some(message_group) = command["message_group"].as_str() {
        builder = builder.set_message_group(message_group);
    }
    if let Some(at_ms) = command["deliver_at_ms"].as_i64() {
        // The client accepts only whole seconds.
        builder = builder.set_delivery_timestamp(at_ms / 1_000);
    }
    if command["how"] == "transaction" {
        builder = builder.enable_transaction();
    }
    builder.build()
}

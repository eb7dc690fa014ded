//! A simple consumer. The Rust client has no push consumer.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, bail};
use rocketmq::SimpleConsumer;
use rocketmq::conf::SimpleConsumerOption;
use rocketmq::error::ClientError;
use rocketmq::model::common::{FilterExpression, FilterType};
use rocketmq::model::message::{AckMessageEntry, MessageView};
use serde_json::{Value, json};

use crate::{client_option, describe, text};

pub struct Consumer {
    client: SimpleConsumer,
    topic: String,
    filter: FilterExpression,
    /// The received messages, keyed by receipt handle.
    received: Mutex<HashMap<String, Arc<MessageView>>>,
}

impl Consumer {
    pub async fn start(command: &Value) -> Result<Self, ClientError> {
        let filter = match (command["condition"].as_str(), command["tags"].as_str()) {
            (Some(condition), _) => FilterExpression::new(FilterType::Sql, condition),
            (None, tags) => FilterExpression::new(FilterType::Tag, tags.unwrap_or("*")),
        };
        let topic = text(command, "topic").to_owned();
        let mut option = SimpleConsumerOption::default();
        option.set_consumer_group(text(command, "group"));
        option.set_topics(vec![topic.as_str()]);
        let mut client = SimpleConsumer::new(option, client_option(command))?;
        client.start().await?;
        Ok(Self { client, topic, filter, received: Mutex::default() })
    }

    pub async fn carry_out(&self, command: &Value) -> anyhow::Result<Value> {
        match text(command, "do") {
            "receive" => self.receive(command).await,
            "ack" => {
                let handle = text(command, "handle");
                let message = self.received.lock().expect("lock poisoned").get(handle).cloned();
                self.client.ack(&*message.context("unknown receipt handle")?).await?;
                Ok(json!({}))
            }
            other => bail!("the consumer does not support the command {other}"),
        }
    }

    async fn receive(&self, command: &Value) -> anyhow::Result<Value> {
        let count = command["count"].as_i64().unwrap_or(1) as i32;
        let invisible = Duration::from_millis(command["invisible_ms"].as_u64().unwrap_or(0));
        let messages =
            self.client.receive_with(&self.topic, &self.filter, count, invisible).await?;
        let mut received = self.received.lock().expect("lock poisoned");
        let told = messages.into_iter().map(|message| {
            let mut told = describe(&message);
            let handle = message.receipt_handle();
            told["handle"] = handle.as_str().into();
            received.insert(handle, Arc::new(message));
            told
        });
        Ok(json!({ "messages": told.collect::<Vec<_>>() }))
    }

    pub async fn stop(consumer: Arc<Self>) -> Result<(), ClientError> {
        match Arc::into_inner(consumer) {
            Some(consumer) => consumer.client.shutdown().await,
            None => Ok(()),
        }
    }
}

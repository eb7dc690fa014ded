//! Executes test commands with the official RocketMQ Rust client. Each line of standard input is a
//! JSON command, whose response goes to standard output. `chaos-tests/clients/README.md` lists the
//! commands.

mod consumer;
mod producer;

use std::collections::HashMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use futures::FutureExt;
use rocketmq::conf::ClientOption;
use rocketmq::model::message::MessageView;
use serde_json::{Value, json};

use crate::consumer::Consumer;
use crate::producer::Sender;

/// The long polling time of a receive. The client library also uses it as the request deadline.
const LONG_POLL: Duration = Duration::from_secs(10);

/// A running producer or consumer.
#[derive(Clone)]
enum Client {
    Producer(Arc<Sender>),
    Consumer(Arc<Consumer>),
}

type Clients = Mutex<HashMap<String, Client>>;

#[tokio::main]
async fn main() {
    let clients = Arc::new(Clients::default());
    for line in std::io::stdin().lines().map_while(Result::ok) {
        let clients = Arc::clone(&clients);
        tokio::spawn(async move {
            let command: Value = serde_json::from_str(&line).expect("invalid JSON command");
            // The client library panics if it cannot connect.
            let outcome = AssertUnwindSafe(carry_out(&clients, &command)).catch_unwind().await;
            let mut answer = match outcome {
                Ok(Ok(answer)) => answer,
                Ok(Err(error)) => json!({ "error": format!("{error:#}") }),
                Err(_reported_on_stderr) => json!({ "error": "the client panicked" }),
            };
            answer["seq"] = command["seq"].clone();
            println!("{answer}");
        });
    }
    // Exit at once: library tasks that wait for a dead broker would block the runtime's shutdown.
    std::process::exit(0);
}

async fn carry_out(clients: &Clients, command: &Value) -> anyhow::Result<Value> {
    let id = text(command, "id");
    let started = match text(command, "do") {
        "producer" => Client::Producer(Arc::new(Sender::start(command).await?)),
        "consumer" => Client::Consumer(Arc::new(Consumer::start(command).await?)),
        "stop" => {
            let client = clients.lock().expect("lock poisoned").remove(id);
            match client.context("the client is not running")? {
                Client::Producer(producer) => Sender::stop(producer).await?,
                Client::Consumer(consumer) => Consumer::stop(consumer).await?,
            }
            return Ok(json!({}));
        }
        _ => {
            let client = clients.lock().expect("lock poisoned").get(id).cloned();
            return match client.context("the client is not running")? {
                Client::Producer(producer) => producer.send(command).await,
                Client::Consumer(consumer) => consumer.carry_out(command).await,
            };
        }
    };
    clients.lock().expect("lock poisoned").insert(id.to_owned(), started);
    Ok(json!({}))
}

/// Returns a string field of a command, or an empty string if the field is absent.
fn text<'a>(command: &'a Value, name: &str) -> &'a str {
    command[name].as_str().unwrap_or_default()
}

fn client_option(command: &Value) -> ClientOption {
    let mut option = ClientOption::default();
    option.set_access_url(text(command, "name_server"));
    option.set_long_polling_timeout(LONG_POLL);
    if let Some(tls) = command["tls"].as_bool() {
        option.set_enable_tls(tls);
    }
    if let Some(access_key) = command["access_key"].as_str() {
        option.set_access_key(access_key);
        option.set_secret_key(text(command, "secret_key"));
    }
    option
}

fn describe(message: &MessageView) -> Value {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("clock is past 1970");
    json!({
        "at_ms": now.as_millis() as u64,
        // Bodies are encoded as Latin-1 text, with one character per byte.
        "body": message.body().iter().copied().map(char::from).collect::<String>(),
        "topic": message.topic(),
        "tag": message.tag(),
        "keys": message.keys().join(" "),
        "message_id": message.message_id(),
        "attempt": message.delivery_attempt(),
        "born_host": message.born_host(),
        "properties": message.properties(),
    })
}

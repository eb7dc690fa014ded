//! The workload of the plan `transactions`, which adds transacted consumers to the usual clients.
//!
//! A producer sends inputs in a few message groups. Each `consumer` acknowledges inputs and sends
//! their outputs in one commit. Every output has a new message ID, so the deduplication of sends
//! cannot hide a second output. `ledger` compares the stored outputs with the inputs, and `claims`
//! checks that claims end with their nodes.

mod claims;
mod consumer;
mod ledger;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::future::{join, join_all};
use parking_lot::Mutex;
use raftmq_core::request::RequestContext;
use raftmq_core::service::Service;
use raftmq_env::{draw, trace};
use raftmq_proto::{ClientKey, names, raftmq as wire, v2};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use self::ledger::Ledger;
use crate::cluster::eventually;
use crate::load::{Load, message};

const INPUT_TOPIC: &str = "inputs";
const OUTPUT_TOPIC: &str = "outputs";
const CONSUMER_COUNT: u64 = 3;
const MESSAGE_GROUP_COUNT: u64 = 4;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The time within which a healed group must complete each step of the final check.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// The state that the producer and the transacted consumers share.
#[derive(Clone)]
pub struct Transactions {
    load: Load,
    ledger: Arc<Mutex<Ledger>>,
    /// Whether the producer has to stop. The consumers then commit everything that they receive.
    stop: watch::Receiver<bool>,
}

fn context(service: &Service, client_id: &str) -> RequestContext {
    service.context(ClientKey::new(None, client_id), String::new(), REQUEST_TIMEOUT)
}

/// Returns the settings of a consumer group that reads `topic` as a queue.
fn queue_settings(topic: &str) -> wire::GroupSettings {
    let binding =
        wire::Binding { topic: topic.to_owned(), keeps_unmatched: true, ..Default::default() };
    wire::GroupSettings {
        max_attempts: Some(1000),
        fifo: Some(true),
        binding: Some(Box::new(binding)),
        ..Default::default()
    }
}

/// Returns the settings of a topic that keeps its messages for longer than any run.
fn topic_settings() -> wire::TopicSettings {
    wire::TopicSettings {
        message_types: vec![wire::MessageType::Fifo.into()],
        retention_ms: Some(u64::MAX / 2),
        ..Default::default()
    }
}

impl Transactions {
    pub fn new(load: Load, stop: watch::Receiver<bool>) -> Self {
        Self { load, ledger: Arc::default(), stop }
    }

    /// Runs the clients until the producer has stopped and every input has an output.
    pub async fn run(self) {
        while self.create_topics().await.is_none() {
            sleep(RETRY_INTERVAL).await;
        }
        let consumers: Vec<_> = (0..CONSUMER_COUNT)
            .map(|number| tokio::spawn(consumer::supervise(self.clone(), number)))
            .collect();
        let produce = async {
            while !self.is_ending() {
                sleep(draw().micros(100_000, 1_200_000)).await;
                self.send_inputs().await;
            }
            let is_drained = || {
                let counts = self.count(INPUT_TOPIC).zip(self.count(OUTPUT_TOPIC));
                counts.is_some_and(|(inputs, outputs)| outputs >= inputs)
            };
            // After a timeout, the final check names an input that lacks its output.
            eventually(STEP_TIMEOUT, is_drained).await;
            self.ledger.lock().is_closed = true;
        };
        join(Box::pin(produce), join_all(consumers)).await;
    }

    fn is_ending(&self) -> bool {
        *self.stop.borrow()
    }

    fn is_closed(&self) -> bool {
        self.ledger.lock().is_closed
    }

    /// Creates both topics and the consumer group. Returns `None` if the outcome is unknown.
    async fn create_topics(&self) -> Option<()> {
        let (process, leader) = self.load.cluster.leader_node()?;
        let queue_count = self.load.cluster.plan.queue_count;
        let create = process.run(async move {
            for name in [INPUT_TOPIC, OUTPUT_TOPIC] {
                let topic = wire::CreateTopic {
                    name: name.to_owned(),
                    queue_count,
                    settings: Some(topic_settings()),
                    ..Default::default()
                };
                leader.create_topic(topic).await.ok()?;
            }
            let group = names::queue_group(INPUT_TOPIC);
            leader.create_group_with(&group, queue_settings(INPUT_TOPIC)).await.ok()
        });
        timeout(REQUEST_TIMEOUT, create).await.ok().flatten().map(drop)
    }

    async fn send_inputs(&self) {
        let message_group = format!("account-{}", draw().between(1, MESSAGE_GROUP_COUNT));
        let mut kind = v2::SystemProperties {
            message_group: Some(message_group.clone()),
            ..Default::default()
        };
        kind.set_message_type(v2::MessageType::Fifo);
        let mut messages = Vec::new();
        for _ in 0..draw().between(1, 3) {
            let id = self.load.unread_id();
            messages.push(message(INPUT_TOPIC, &id, &kind, 0, false));
            self.load.history.lock().archived.insert(id.clone());
            self.ledger.lock().inputs.insert(id, message_group.clone());
        }
        self.load.send("input-producer", &messages).await;
    }

    /// Returns the number of messages that the leader has stored in a topic.
    fn count(&self, topic: &str) -> Option<u64> {
        let (_, leader) = self.load.cluster.leader_node()?;
        let state = leader.state().read();
        Some(state.topic(topic)?.queues.iter().map(|queue| queue.max.get()).sum())
    }

    /// Waits for `clients`, the task of [`Self::run`], and checks the outputs and the claims.
    pub async fn finish(&self, clients: JoinHandle<()>) {
        if let Err(error) = Box::pin(self.check(clients)).await {
            trace::violation(format_args!("{error:#}"));
        }
    }

    async fn check(&self, clients: JoinHandle<()>) -> anyhow::Result<()> {
        let cluster = &*self.load.cluster;
        timeout(2 * STEP_TIMEOUT, clients)
            .await
            .context("the transacted consumers did not stop")??;
        timeout(STEP_TIMEOUT, self.check_outputs())
            .await
            .context("no leader could read all messages")??;
        timeout(STEP_TIMEOUT, claims::check_takeover(cluster))
            .await
            .context("the takeover of a claim did not end")??;
        let is_clean = eventually(STEP_TIMEOUT, || claims::leftover(cluster).is_none()).await;
        ensure!(
            is_clean,
            "after all clients have left, {}",
            claims::leftover(cluster).unwrap_or_default()
        );
        Ok(())
    }

    async fn check_outputs(&self) -> anyhow::Result<()> {
        loop {
            if let Some((process, leader)) = self.load.cluster.leader_node() {
                let contents = process.run(async move { leader.contents() }).await;
                // The node may still be fetching lost data from a peer.
                if contents.iter().all(|message| message.body.is_ok()) {
                    return self.ledger.lock().check(&contents, &self.load.history.lock());
                }
            }
            sleep(REQUEST_TIMEOUT).await;
        }
    }
}

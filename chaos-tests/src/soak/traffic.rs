//! The producers and consumers of the soak test, which are the official Java clients and Qpid JMS.
//!
//! Each topic has a producer and a live consumer of one protocol, and a lagging consumer of the
//! next protocol that runs only once per cycle.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use futures::{StreamExt as _, stream};
use parking_lot::Mutex;
use raftmq_history::{Action, MessageKind, value_of};
use raftmq_test_cluster::eventually;
use raftmq_workload::{ExternalOperation, RequestError, monotonic_ns};
use serde_json::{Value, json};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;

use super::hosts::BROKER_GROUPS;
use crate::driver::{Client, Driver};
use crate::driver_workload::delivery_operations;

/// The client of each protocol.
const CLIENTS: [Client; 3] = [Client::Java, Client::RemotingJava, Client::Jms];
// The indexes of the protocols in `CLIENTS`.
const GRPC: usize = 0;
const REMOTING: usize = 1;
const AMQP: usize = 2;
/// The topic of the bursts, which has no consumers.
pub(super) const BULK_TOPIC: &str = "bulk";
/// The number of messages that each broker group receives in a burst. Their 12 MiB are more than
/// the tail of the log that its nodes keep in memory.
pub(super) const BURST_SHARE: u64 = 384;
const BURST_COUNT: u64 = BURST_SHARE * BROKER_GROUPS.len() as u64;
const BURST_BODY_BYTES: usize = 32 << 10;
const BURST_TIMEOUT: Duration = Duration::from_secs(90);
/// The number of senders of a topic. Each sends one message at a time, and has its own message
/// group if the topic is FIFO.
const SENDERS: usize = 4;
const SEND_INTERVAL: Duration = Duration::from_secs(1);
const BODY_BYTES: usize = 256;
const START_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct Topic {
    pub name: &'static str,
    /// The protocol of the producer and the live consumer.
    protocol: usize,
    /// The index of the broker group in which a FIFO topic starts. A normal topic is in all broker
    /// groups, and does not move.
    pub fifo_in: Option<usize>,
}

pub(super) static TOPICS: [Topic; 6] = [
    Topic { name: "grpc-normal", protocol: GRPC, fifo_in: None },
    Topic { name: "grpc-fifo", protocol: GRPC, fifo_in: Some(0) },
    Topic { name: "remoting-normal", protocol: REMOTING, fifo_in: None },
    Topic { name: "remoting-fifo", protocol: REMOTING, fifo_in: Some(1) },
    Topic { name: "amqp-normal", protocol: AMQP, fifo_in: None },
    Topic { name: "amqp-fifo", protocol: AMQP, fifo_in: Some(2) },
];

impl Topic {
    fn consumer_protocol(&self, is_lagging: bool) -> usize {
        (self.protocol + usize::from(is_lagging)) % CLIENTS.len()
    }

    /// Returns whether the producer sends to every broker group. A JMS session sends to only one.
    pub(super) fn is_spread(&self) -> bool {
        self.fifo_in.is_none() && self.protocol != AMQP
    }

    /// Returns the consumer groups to create. The broker derives the group of a JMS consumer, for
    /// which [`Self::group`] is only the name in the history.
    pub(super) fn explicit_groups(&self) -> Vec<String> {
        let is_explicit = |is_lagging: &bool| self.consumer_protocol(*is_lagging) != AMQP;
        let explicit = [false, true].into_iter().filter(is_explicit);
        explicit.map(|is_lagging| self.group(is_lagging)).collect()
    }

    /// Returns the name of the live or the lagging consumer group.
    pub(super) fn group(&self, is_lagging: bool) -> String {
        format!("{}-{}", if is_lagging { "lagging" } else { "live" }, self.name)
    }
}

pub(super) struct Traffic {
    shared: Arc<Shared>,
    senders: TaskTracker,
    stop: CancellationToken,
    _stop_on_drop: DropGuard,
}

struct Shared {
    /// The drivers of [`CLIENTS`].
    drivers: [Driver; 3],
    /// The topic, group and start time of each consumer, keyed by its ID.
    consumers: Mutex<HashMap<String, (&'static str, String, u64)>>,
    operations: Mutex<Vec<ExternalOperation>>,
    /// The start time of each send that a group has yet to receive, keyed by group and value.
    undelivered: Mutex<HashMap<(String, String), u64>>,
    next_number: AtomicU64,
    acknowledged: AtomicU64,
    failed: AtomicU64,
    delivered: AtomicU64,
}

impl Shared {
    /// Sends `value`, padded with spaces, and returns whether the send was acknowledged.
    async fn send(
        &self,
        driver: &Driver,
        topic: &str,
        (value, bytes): (&str, usize),
        message_group: Option<&str>,
    ) -> bool {
        let params = match message_group {
            None => json!({}),
            Some(key) if driver.client.is_remoting() => {
                json!({ "how": "select", "key": key, "properties": { "__SHARDINGKEY": key } })
            }
            Some(key) => json!({ "message_group": key }),
        };
        let kind = message_group
            .map_or(MessageKind::Normal, |key| MessageKind::Fifo { message_group: key.to_owned() });
        let body = value.to_owned() + &" ".repeat(bytes - value.len());
        let request = async { driver.send(topic, topic, &[&body], params).await };
        let action = |result: Option<&Result<Value, RequestError>>| {
            let response = result.and_then(|result| result.as_ref().ok());
            let id = response.and_then(|response| response["message_id"].as_str());
            Action::send(topic, value, id.map(str::to_owned), None, kind.clone())
        };
        let is_ok =
            raftmq_workload::record(&self.operations, request, action, |_| None).await.is_ok();
        let counter = if is_ok { &self.acknowledged } else { &self.failed };
        counter.fetch_add(1, Ordering::Relaxed);
        is_ok
    }

    fn next_number(&self) -> u64 {
        self.next_number.fetch_add(1, Ordering::Relaxed)
    }

    async fn keep_sending(self: Arc<Self>, topic: &Topic, sender: usize, stop: CancellationToken) {
        let driver = &self.drivers[topic.protocol];
        let key = format!("key-{sender}");
        let mut ticks = interval(SEND_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() && !stop.is_cancelled() {
            let value = format!("m{}", self.next_number());
            let keys = [false, true].map(|is_lagging| (topic.group(is_lagging), value.clone()));
            self.undelivered.lock().extend(keys.clone().map(|key| (key, monotonic_ns())));
            let message_group = topic.fifo_in.map(|_| key.as_str());
            if !self.send(driver, topic.name, (&value, BODY_BYTES), message_group).await {
                for key in &keys {
                    self.undelivered.lock().remove(key);
                }
            }
        }
    }

    /// Starts a consumer, and returns its driver and ID.
    async fn consume(&self, topic: &Topic, is_lagging: bool) -> anyhow::Result<(&Driver, String)> {
        let driver = &self.drivers[topic.consumer_protocol(is_lagging)];
        let is_orderly = driver.client.is_remoting() && topic.fifo_in.is_some();
        let params = json!({ "kind": if is_orderly { "orderly" } else { "push" } });
        let group = topic.group(is_lagging);
        eventually("a consumer to start", START_TIMEOUT, async || {
            let id = format!("{group}-{}", self.next_number());
            self.consumers.lock().insert(id.clone(), (topic.name, group.clone(), monotonic_ns()));
            driver.consumer(&id, &group, topic.name, params.clone()).await?;
            Ok((driver, id))
        })
        .await
    }
}

impl Traffic {
    pub(super) fn build_drivers() -> anyhow::Result<()> {
        CLIENTS.into_iter().try_for_each(Client::build)
    }

    /// Starts the producers and the live consumers. The JMS clients connect directly to `brokers`.
    pub(super) async fn start(
        directory: &Path,
        endpoints: &[String],
        brokers: &[String],
    ) -> anyhow::Result<Self> {
        let brokers = brokers.join(",");
        let environment = [("AMQP_ADDRESSES", brokers.as_str())];
        let [grpc, remoting, amqp] = CLIENTS.map(|client| {
            let logs = directory.join(client.name());
            Driver::start_with(client, &endpoints.join(";"), &logs, &environment)
        });
        let shared = Arc::new(Shared {
            drivers: [grpc?, remoting?, amqp?],
            consumers: Mutex::default(),
            operations: Mutex::default(),
            undelivered: Mutex::default(),
            next_number: AtomicU64::default(),
            acknowledged: AtomicU64::default(),
            failed: AtomicU64::default(),
            delivered: AtomicU64::default(),
        });
        let producers = TOPICS.iter().map(|topic| (topic.name, topic.protocol));
        for (topic, protocol) in producers.chain([(BULK_TOPIC, GRPC)]) {
            let driver = &shared.drivers[protocol];
            let start = async || driver.producer(topic, topic, json!({})).await;
            eventually("a producer to start", START_TIMEOUT, start).await?;
        }
        try_join_all(TOPICS.iter().map(|topic| shared.consume(topic, false))).await?;
        let senders = TaskTracker::new();
        let stop = CancellationToken::new();
        for topic in &TOPICS {
            for sender in 0..SENDERS {
                senders.spawn(shared.clone().keep_sending(topic, sender, stop.clone()));
            }
        }
        senders.close();
        Ok(Self { shared, senders, _stop_on_drop: stop.clone().drop_guard(), stop })
    }

    /// Sends a burst of large messages, which close segments and displace the brokers' caches.
    pub(super) async fn send_burst(&self) {
        let shared = &self.shared;
        let begin = Instant::now();
        let numbers = (0..BURST_COUNT).take_while(|_| begin.elapsed() < BURST_TIMEOUT);
        let sends = stream::iter(numbers).for_each_concurrent(8, |_| async move {
            let value = format!("m{}", shared.next_number());
            shared.send(&shared.drivers[GRPC], BULK_TOPIC, (&value, BURST_BODY_BYTES), None).await;
        });
        sends.await;
    }

    /// Runs the lagging consumers until every group has received the messages that were sent before
    /// the call. Returns the number of deliveries that are still missing after `timeout`.
    pub(super) async fn catch_up(&self, timeout: Duration) -> anyhow::Result<usize> {
        let begin = Instant::now();
        let begin_ns = monotonic_ns();
        let consumers = join_all(TOPICS.iter().map(|topic| self.shared.consume(topic, true))).await;
        let missing = loop {
            sleep(POLL_INTERVAL).await;
            self.collect_deliveries()?;
            let undelivered = self.shared.undelivered.lock();
            let missing = undelivered.values().filter(|sent_ns| **sent_ns < begin_ns).count();
            if missing == 0 || begin.elapsed() > timeout {
                break missing;
            }
        };
        // A consumer whose shutdown times out still stops, and its deliveries are still collected.
        let started = consumers.iter().flatten();
        join_all(started.map(|(driver, id)| driver.request("stop", id, json!({})))).await;
        consumers.into_iter().try_for_each(|consumer| consumer.map(drop))?;
        Ok(missing)
    }

    /// Moves the new deliveries from the drivers into the operations. Fails if a driver has exited.
    pub(super) fn collect_deliveries(&self) -> anyhow::Result<()> {
        let shared = &self.shared;
        for (id, events) in shared.drivers.iter().flat_map(Driver::take_events) {
            let Some((topic, group, started_ns)) = shared.consumers.lock().get(&id).cloned() else {
                continue;
            };
            for mut event in events {
                let body = event["body"].as_str().unwrap_or_default();
                let value = value_of(body.as_bytes());
                if body.len() != BODY_BYTES {
                    let text = format!("{group} received {value} with {} bytes", body.len());
                    return Err(raftmq_test_cluster::ClusterFailure::Assertion(text).into());
                }
                event["body"] = value.as_str().into();
                shared.undelivered.lock().remove(&(group.clone(), value));
                let operations = delivery_operations(topic, &group, started_ns, &event);
                shared.operations.lock().extend(operations);
                shared.delivered.fetch_add(1, Ordering::Relaxed);
            }
        }
        shared.drivers.iter().try_for_each(Driver::ensure_alive)
    }

    pub(super) fn progress(&self) -> String {
        let Shared { acknowledged, failed, delivered, undelivered, .. } = &*self.shared;
        let [acknowledged, failed, delivered] =
            [acknowledged, failed, delivered].map(|counter| counter.load(Ordering::Relaxed));
        let undelivered = undelivered.lock();
        let live = undelivered.keys().filter(|(group, _)| group.starts_with("live")).count();
        format!(
            "{acknowledged} sends acknowledged, {failed} failed, {delivered} deliveries, backlog \
             {live} live and {} lagging",
            undelivered.len() - live
        )
    }

    /// Stops the producers, and waits for the outcome of their last sends.
    pub(super) async fn stop_sending(&self) {
        self.stop.cancel();
        self.senders.wait().await;
    }

    /// Stops the clients, and returns all their operations.
    pub(super) fn finish(self) -> Vec<ExternalOperation> {
        std::mem::take(&mut *self.shared.operations.lock())
    }
}

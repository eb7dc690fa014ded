//! Workloads that run an official client and convert its activity into history operations.
//!
//! Each `Producer` and each `Consumer` runs in a driver, a process that wraps an official client
//! library. A client error does not prove that a send had no effect, so every unacknowledged send
//! has an unknown outcome.
//!
//! A push consumer polls and acknowledges internally. Its receives are therefore recorded as
//! invoked when the consumer started, and its acknowledgements have an unknown outcome.

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use parking_lot::Mutex;
use raftmq_history::{Action, MessageKind, Phase};
use raftmq_workload::{ExternalOperation, monotonic_ns};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::interval;
use tokio_util::sync::CancellationToken;

use crate::driver::{Client, Driver, bodies_in_order};
use crate::fault_stats::undelivered;

/// The timeout for a producer's first successful send, which allows for the slowest runtime on a
/// busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The IDs of a producer and of a consumer that have a driver to themselves.
const PRODUCER: &str = "producer";
const CONSUMER: &str = "consumer";
/// The number of message groups or sharding keys of an ordered producer, which is large enough to
/// reach every broker in a route.
const ORDERING_KEYS: u64 = 24;
/// The number of concurrent receive loops of a simple consumer.
const RECEIVERS: usize = 4;
/// The maximum number of messages per receive.
const RECEIVE_BATCH_SIZE: usize = 8;
/// The client IDs of the [`RemotingConsumers`].
const BROADCAST: &str = "broadcast";
const ORDERLY: [&str; 2] = ["one", "other"];
/// The timeout for the [`RemotingConsumers`] to catch up. An orderly consumer may have to wait for
/// a stale queue lock to expire, and then up to 20 s until it requests the lock again.
const READ_TIMEOUT: Duration = Duration::from_secs(70);

/// An open-loop producer: it sends at a fixed rate, without waiting for earlier acknowledgements.
pub struct Producer {
    sender: Sender,
    stop: CancellationToken,
    sending: JoinSet<()>,
}

/// How a producer's messages are assigned to queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SendMode {
    /// The client may choose any queue.
    Plain,
    /// Each message has a message group (gRPC) or a sharding key (remoting) that determines its
    /// queue. Sends still overlap, so the messages of one key have no defined order.
    Ordered,
    /// Like `Plain`, with the asynchronous API of a remoting client.
    Async,
    /// Like `Plain`, but a remoting client awaits no response, so success does not prove storage.
    OneWay,
}

#[derive(Clone)]
struct Sender {
    driver: Arc<Driver>,
    id: Arc<str>,
    mode: SendMode,
    topic: Arc<str>,
    sends: Arc<Mutex<Vec<ExternalOperation>>>,
}

impl Sender {
    async fn send(&self, number: u64) -> bool {
        let value = format!("{}-{number}", self.driver.client.name());
        let key = format!("key-{}", number % ORDERING_KEYS);
        let params = match self.mode {
            SendMode::Plain => json!({}),
            SendMode::Async => json!({ "how": "async" }),
            SendMode::OneWay => json!({ "how": "one_way" }),
            SendMode::Ordered if self.driver.client.is_remoting() => {
                json!({ "how": "select", "key": key })
            }
            SendMode::Ordered => json!({ "message_group": key }),
        };
        let request = async { self.driver.send(&self.id, &self.topic, &[&value], params).await };
        let action = |result: Option<&Result<Value, raftmq_workload::RequestError>>| {
            let response = result.and_then(|result| result.as_ref().ok());
            let id = response.and_then(|response| response["message_id"].as_str());
            Action::send(&self.topic, &value, id.map(str::to_owned), None, MessageKind::Normal)
        };
        raftmq_workload::record(&*self.sends, request, action, |_| None).await.is_ok()
    }

    async fn send_at_rate(self, rate: u32, first: u64, stop: CancellationToken) {
        let mut ticks = interval(Duration::from_secs(1) / rate);
        let mut in_flight = JoinSet::new();
        for number in first.. {
            tokio::select! {
                () = stop.cancelled() => break,
                _ = ticks.tick() => (),
            }
            let sender = self.clone();
            in_flight.spawn(async move { sender.send(number).await });
            while in_flight.try_join_next().is_some() {}
        }
        in_flight.join_all().await;
    }
}

impl Producer {
    /// Starts a producer of plain messages in a new driver, like [`Self::start_in`].
    pub async fn start(
        client: Client,
        directory: &Path,
        endpoint: &str,
        topic: &str,
        rate: u32,
    ) -> anyhow::Result<Self> {
        let directory = directory.join(format!("{}-producer", client.name()));
        let driver = Arc::new(Driver::start(client, endpoint, &directory)?);
        Self::start_in(driver, PRODUCER, topic, SendMode::Plain, rate).await
    }

    /// Starts the producer `id` in `driver` and waits for its first successful send. It then
    /// continues in the background at `rate` messages per second.
    pub async fn start_in(
        driver: Arc<Driver>,
        id: &str,
        topic: &str,
        mode: SendMode,
        rate: u32,
    ) -> anyhow::Result<Self> {
        let client = driver.client;
        driver.producer(id, topic, json!({})).await?;
        let sender =
            Sender { driver, id: id.into(), mode, topic: topic.into(), sends: Arc::default() };
        let begin = Instant::now();
        let mut number = 0;
        while !sender.send(number).await {
            let last_error = sender.sends.lock().last().and_then(|send| send.error.clone());
            ensure!(
                begin.elapsed() < START_TIMEOUT,
                "timed out waiting for a successful {} send: {last_error:?}",
                client.name()
            );
            tokio::time::sleep(RETRY_INTERVAL).await;
            number += 1;
        }
        let stop = CancellationToken::new();
        let mut sending = JoinSet::new();
        sending.spawn(sender.clone().send_at_rate(rate, number + 1, stop.clone()));
        Ok(Self { sender, stop, sending })
    }

    /// Fails if the driver process has exited.
    pub fn ensure_alive(&self) -> anyhow::Result<()> {
        self.sender.driver.ensure_alive()
    }

    /// Returns the number of sends that were acknowledged within the last `window`.
    pub fn acknowledged_within(&self, window: Duration) -> usize {
        let since_ns = monotonic_ns().saturating_sub(window.as_nanos() as u64);
        let is_acknowledged =
            |send: &&ExternalOperation| send.phase == Phase::Ok && send.end_ns >= since_ns;
        self.sender.sends.lock().iter().filter(is_acknowledged).count()
    }

    /// Stops sending, waits for the sends in flight, and returns all sends with their outcomes.
    pub async fn finish(mut self) -> Vec<ExternalOperation> {
        self.stop.cancel();
        while self.sending.join_next().await.is_some() {}
        std::mem::take(&mut *self.sender.sends.lock())
    }
}

/// A consumer that runs until it is dropped.
pub struct Consumer {
    driver: Arc<Driver>,
    id: String,
    topic: String,
    group: String,
    started_ns: u64,
    /// Tasks that poll a simple consumer.
    _receivers: JoinSet<()>,
}

impl Consumer {
    /// Starts a consumer in a new driver, like [`Self::start_in`].
    pub async fn start(
        client: Client,
        kind: &str,
        directory: &Path,
        endpoint: &str,
        topic: &str,
        group: &str,
    ) -> anyhow::Result<Self> {
        let directory = directory.join(format!("{}-{kind}", client.name()));
        let driver = Arc::new(Driver::start(client, endpoint, &directory)?);
        Self::start_in(driver, CONSUMER, kind, topic, group).await
    }

    /// Starts the consumer `id` in `driver`. `kind` must be one of [`Client::consumer_kinds`].
    pub async fn start_in(
        driver: Arc<Driver>,
        id: &str,
        kind: &str,
        topic: &str,
        group: &str,
    ) -> anyhow::Result<Self> {
        let started_ns = monotonic_ns();
        driver.consumer(id, group, topic, json!({ "kind": kind })).await?;
        let mut receivers = JoinSet::new();
        if kind == "simple" {
            for _ in 0..RECEIVERS {
                receivers.spawn(receive_loop(driver.clone(), id.to_owned()));
            }
        }
        let topic = topic.to_owned();
        let group = group.to_owned();
        Ok(Self { driver, id: id.to_owned(), topic, group, started_ns, _receivers: receivers })
    }

    /// Fails if the driver process has exited.
    pub fn ensure_alive(&self) -> anyhow::Result<()> {
        self.driver.ensure_alive()
    }

    /// Returns the bodies of the messages received so far.
    pub fn values(&self) -> Vec<String> {
        let events = self.driver.events(&self.id);
        bodies_in_order(&events).into_iter().map(str::to_owned).collect()
    }

    /// Returns the receives and acknowledgements so far.
    pub fn operations(&self) -> Vec<ExternalOperation> {
        let mut events = self.driver.events(&self.id);
        if self.driver.client == Client::RemotingGo {
            // This client redelivers messages after a broker restart
            // (docs/reference/compatibility.md) and reports every delivery as attempt 1, so drop
            // the duplicates.
            let mut seen = HashSet::new();
            events.retain(|event| {
                seen.insert((event["queue"].to_string(), event["offset"].as_u64()))
            });
        }
        let to_operations =
            |event| delivery_operations(&self.topic, &self.group, self.started_ns, event);
        events.iter().flat_map(to_operations).collect()
    }
}

/// Consumers that only remoting clients support: one broadcast consumer, and two orderly consumers
/// of one group that lock their queues.
///
/// They are not recorded in the history, because brokers do not track a broadcast consumer's
/// progress, and orderly consumers may repeat a message after a rebalance.
pub struct RemotingConsumers(Arc<Driver>);

impl RemotingConsumers {
    /// Returns the names of the consumer groups that must exist for `topic`.
    pub fn groups(topic: &str) -> [String; 2] {
        ["everybody", "in-order"].map(|name| format!("{topic}-{name}"))
    }

    /// Starts the consumers in the driver process of `consumer`, on the same topic.
    pub async fn start(consumer: &Consumer) -> anyhow::Result<Self> {
        let driver = &consumer.driver;
        let topic = &consumer.topic;
        let [broadcast_group, orderly_group] = Self::groups(topic);
        driver.consumer(BROADCAST, &broadcast_group, topic, json!({ "kind": "broadcast" })).await?;
        for member in ORDERLY {
            driver.consumer(member, &orderly_group, topic, json!({ "kind": "orderly" })).await?;
        }
        Ok(Self(Arc::clone(driver)))
    }

    /// Waits until both groups have received every acknowledged message. Fails on a duplicate
    /// broadcast, a skipped offset, or a queue with two concurrent readers.
    pub async fn verify(&self, sends: &[ExternalOperation]) -> anyhow::Result<()> {
        let begin = Instant::now();
        ensure_no_duplicates(&self.wait_for_all_delivered(&[BROADCAST], sends, begin).await?)?;
        ensure_one_reader(&self.wait_for_all_delivered(&ORDERLY, sends, begin).await?)
    }

    async fn wait_for_all_delivered(
        &self,
        members: &[&str],
        sends: &[ExternalOperation],
        begin: Instant,
    ) -> anyhow::Result<Vec<Value>> {
        loop {
            let mut events: Vec<Value> = members.iter().flat_map(|id| self.0.events(id)).collect();
            let values: Vec<String> =
                bodies_in_order(&events).into_iter().map(str::to_owned).collect();
            let missing = undelivered(sends, &values).len();
            if missing == 0 {
                events.sort_by_key(|event| event["order"].as_u64());
                return Ok(events);
            }
            ensure!(
                begin.elapsed() < READ_TIMEOUT,
                "{members:?} never received {missing} messages"
            );
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Fails if a message was broadcast twice, which happens if the consumer loses its offset.
fn ensure_no_duplicates(events: &[Value]) -> anyhow::Result<()> {
    let mut seen = HashSet::new();
    // A retried send may be stored twice, so messages are identified by their positions.
    for event in events {
        let queue = event["queue"].as_str().context("the event has no queue")?;
        let offset = event["offset"].as_u64().context("the event has no offset")?;
        ensure!(seen.insert((queue, offset)), "offset {offset} of {queue} was broadcast twice");
    }
    Ok(())
}

/// Fails if orderly consumers skip an offset, or if two of them hold the lock of a queue at once.
///
/// Two concurrent lock holders alternate, and each resumes from its own last offset. A member that
/// regains a queue after the other member's offset commit was lost also resumes that way, so only
/// three such handovers in a row count as a failure.
pub fn ensure_one_reader(events: &[Value]) -> anyhow::Result<()> {
    let mut queues: HashMap<&str, (&str, u64, u32)> = HashMap::new();
    let mut stopped_at = HashMap::new();
    for event in events {
        let member = event["id"].as_str().context("the event has no client ID")?;
        let queue = event["queue"].as_str().context("the event has no queue")?;
        let offset = event["offset"].as_u64().context("the event has no offset")?;
        let (reader, next_unread, alternations) = queues.entry(queue).or_insert((member, 0, 0));
        ensure!(
            offset <= *next_unread,
            "{queue}: offset {offset} was delivered before {next_unread}"
        );
        *next_unread = (offset + 1).max(*next_unread);
        let resumes_own_offset = stopped_at.insert((queue, member), offset + 1) == Some(offset);
        if *reader != member {
            *alternations = if resumes_own_offset { *alternations + 1 } else { 0 };
            ensure!(
                *alternations < 3,
                "{reader} and {member} read {queue} at the same time, at {offset}"
            );
            *reader = member;
        }
    }
    Ok(())
}

/// Converts a driver event into a receive operation and its acknowledgement.
pub(crate) fn delivery_operations(
    topic: &str,
    group: &str,
    started_ns: u64,
    event: &Value,
) -> [ExternalOperation; 2] {
    let topic = topic.to_owned();
    let group = group.to_owned();
    let text = |name: &str| event[name].as_str().unwrap_or_default().to_owned();
    let number = |name: &str| event[name].as_u64();
    let end_ns = number("at_ns").unwrap_or(0);
    let attempt = number("attempt").unwrap_or(0) as u32;
    let value = text("body");
    let receive = |deliveries| Action::Receive {
        group: group.clone(),
        topic: topic.clone(),
        deliveries,
        invisible_ms: number("invisible_ms").unwrap_or(0),
        batch_size: None,
        attempt_id: None,
    };
    let seen = raftmq_history::Delivery {
        value: value.clone(),
        message_id: text("message_id"),
        attempt,
        queue_id: None,
        offset: None,
    };
    let received = ExternalOperation {
        begin_ns: number("begin_ns").unwrap_or(started_ns),
        end_ns,
        invocation: receive(Vec::new()),
        completion: receive(vec![seen]),
        phase: Phase::Ok,
        error: None,
    };
    let is_acked = event["acked"] == true && number("ack_end_ns").is_some();
    let ack = Action::Ack { group, topic, value, attempt };
    let acknowledged = ExternalOperation {
        begin_ns: number("ack_begin_ns").unwrap_or(end_ns),
        end_ns: number("ack_end_ns").unwrap_or(end_ns),
        invocation: ack.clone(),
        completion: ack,
        phase: if is_acked { Phase::Ok } else { Phase::Unknown },
        error: event["error"].as_str().map(str::to_owned),
    };
    [received, acknowledged]
}

/// Receives and acknowledges messages until the driver exits, retrying after errors.
async fn receive_loop(driver: Arc<Driver>, id: String) {
    while driver.ensure_alive().is_ok() {
        if driver.receive_and_ack(&id, RECEIVE_BATCH_SIZE).await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a list of reads into events. `a0 b1` means that member `a` reads offset 0 and then
    /// member `b` reads offset 1.
    fn read(reads: &str) -> Vec<Value> {
        let event = |token: &str| {
            let (id, body) = token.split_at(1);
            let offset: u64 = body.parse().unwrap();
            json!({ "id": id, "queue": "q", "offset": offset, "body": body })
        };
        reads.split(' ').map(event).collect()
    }

    #[test]
    fn concurrent_readers_are_distinguished_from_a_rebalance() {
        for good in ["a0 b1 a2 b3 a4 b5", "a0 a1 b0 b1 b2 a2 a3"] {
            ensure_one_reader(&read(good)).unwrap();
        }
        for bad in ["a0 b0 a1 b1 a2", "a0 a1 b0 b1 b2 a2 a3 b3 a4", "a0 b2"] {
            assert!(ensure_one_reader(&read(bad)).is_err(), "{bad}");
        }
    }

    #[test]
    fn repeated_broadcast_is_detected() {
        ensure_no_duplicates(&read("a1 a0 a2")).unwrap();
        assert!(ensure_no_duplicates(&read("a0 a1 a0")).is_err());
    }

    #[test]
    fn push_delivery_spans_from_consumer_start_and_has_unknown_ack() {
        let event = json!({ "at_ns": 90, "body": "a", "message_id": "A", "attempt": 2 });
        let [receive, ack] = delivery_operations("t", "g", 7, &event);
        assert_eq!((receive.begin_ns, receive.end_ns, receive.phase), (7, 90, Phase::Ok));
        assert_eq!((ack.begin_ns, ack.phase), (90, Phase::Unknown));
    }

    #[test]
    fn simple_consumer_delivery_has_exact_times_and_outcome() {
        let event = json!({
            "body": "a", "message_id": "A", "attempt": 1, "acked": true, "begin_ns": 50, "at_ns": 60,
            "invisible_ms": 30_000, "ack_begin_ns": 61, "ack_end_ns": 70, "error": null,
        });
        let [receive, ack] = delivery_operations("t", "g", 7, &event);
        assert_eq!((receive.begin_ns, receive.end_ns), (50, 60));
        let Action::Receive { deliveries, invisible_ms, .. } = receive.completion else { panic!() };
        assert_eq!((deliveries[0].attempt, invisible_ms), (1, 30_000));
        assert_eq!((ack.begin_ns, ack.end_ns, ack.phase, ack.error), (61, 70, Phase::Ok, None));
    }
}

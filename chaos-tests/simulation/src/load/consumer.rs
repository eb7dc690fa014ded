//! The consumers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use raftmq_env::{draw, time, trace};
use raftmq_proto::raftmq::MessageType;
use raftmq_proto::v2::messaging_service_server::MessagingService as _;
use raftmq_proto::v2::{self, Code};
use raftmq_state::RETRY_DELAY_MIN_MS;
use tokio::time::{Instant, sleep};

use super::client::{ATTEMPTS, Client, back_off, resource};
use super::topics;
use crate::cluster::{Cluster, Stage};
use crate::history::Retention;
use crate::plan::Feature;
use crate::random::random_duration;

/// The time after which a push consumer restarts with a new client id. Until then, the leader renews
/// the messages that it has not acknowledged.
const PUSH_CONSUMER_LIFETIME: Duration = Duration::from_secs(8);
/// The topic, consumer group and client id of [`check_prefetch_window`].
const PREFETCH: &str = "prefetch";
/// The size of the prefetch window of a push consumer without recent acknowledgements.
const WINDOW_SIZE: usize = 32;
/// The time within which a healthy group must deliver two windows of messages.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(60);
/// The age up to which a receipt handle is valid. A recovery, which invalidates it, takes longer.
const RECEIPT_VALID: Duration = Duration::from_secs(5);

/// A member of a consumer group.
pub struct Consumer {
    client: Client,
    group: String,
    is_fifo: bool,
    is_push: bool,
}

impl Consumer {
    pub fn new(
        cluster: &Arc<Cluster>,
        topic: &str,
        group: &str,
        is_fifo: bool,
        is_push: bool,
    ) -> Self {
        let id = cluster.history.lock().new_name("consumer");
        Self { client: Client::new(cluster, &id, topic), group: group.to_owned(), is_fifo, is_push }
    }

    /// Returns `true` once in `count` calls, until the faults are healed.
    fn misbehaves(&self, count: u64) -> bool {
        self.client.cluster.stage() == Stage::Faults && draw().one_in(count)
    }

    /// Receives messages until the run ends. During the faults, some are abandoned, postponed or
    /// dead-lettered.
    pub async fn run(mut self) {
        loop {
            self.client.choose_broker_group();
            if self.is_push {
                self.restart_if_due().await;
            }
            let requested_at = Instant::now();
            let deliveries =
                self.client.receive(&self.group, draw().between(1, 32) as u32, self.is_push).await;
            if deliveries.is_empty() {
                sleep(random_duration(10, 100)).await;
            } else if self.client.cluster.plan.has(Feature::Moves) && self.misbehaves(8) {
                // The topic may move while the consumer holds these deliveries.
                sleep(random_duration(0, 3000)).await;
            }
            // Message groups with a message awaiting redelivery. Their later messages must wait.
            let mut blocked = BTreeSet::new();
            for delivery in deliveries {
                let is_blocked = self.is_fifo
                    && delivery.message_group.is_some()
                    && blocked.contains(&delivery.message_group);
                if is_blocked || !self.process(&delivery, requested_at).await {
                    blocked.insert(delivery.message_group);
                }
            }
        }
    }

    /// Returns whether the message is definitely consumed.
    async fn process(&self, delivery: &v2::SystemProperties, requested_at: Instant) -> bool {
        if self.misbehaves(16) {
            return false;
        }
        if self.misbehaves(16) {
            // The delay is long enough that the message becomes a waiting retry on disk.
            let delay_ms = RETRY_DELAY_MIN_MS + draw().between(0, 3_000);
            self.client.change_invisible(&self.group, delivery, delay_ms).await;
            return false;
        }
        if self.misbehaves(24) {
            return self.client.dead_letter(&self.group, delivery).await == Some(Code::Ok);
        }
        let code = self.ack(delivery).await;
        // The former source of a spread topic stops forwarding when it gets other queues of it.
        let is_valid =
            requested_at.elapsed() < RECEIPT_VALID && !self.client.is_spread() && !self.is_push;
        if code == Some(Code::InvalidReceiptHandle) && is_valid {
            trace::violation(format_args!(
                "the valid receipt handle of {} was rejected",
                delivery.message_id
            ));
        }
        code == Some(Code::Ok)
    }

    /// Acknowledges a delivery, and retries while the outcome is unknown.
    async fn ack(&self, delivery: &v2::SystemProperties) -> Option<Code> {
        for _ in 0..ATTEMPTS {
            match self.client.ack(&self.group, delivery).await {
                code @ Some(Code::Ok | Code::InvalidReceiptHandle) => return code,
                _ => back_off().await,
            }
        }
        None
    }

    /// Replaces a push consumer at the end of its lifetime.
    async fn restart_if_due(&mut self) {
        let client = &mut self.client;
        let current =
            format!("push@{}", time::elapsed().as_secs() / PUSH_CONSUMER_LIFETIME.as_secs());
        if client.id == current {
            return;
        }
        let group = Some(resource(&self.group));
        let leave = client.request(v2::NotifyClientTerminationRequest { group: group.clone() });
        client.call(async move |broker| broker.notify_client_termination(leave).await).await;
        client.id = current;
        let heartbeat = client.request(v2::HeartbeatRequest {
            group,
            client_type: v2::ClientType::PushConsumer.into(),
        });
        client.call(async move |broker| broker.heartbeat(heartbeat).await).await;
    }

    /// Sends one window of messages, and returns the number that the push consumer then receives. It
    /// ends with an empty long poll, after which the acknowledgements no longer enlarge the window.
    async fn send_and_consume_window(&self) -> usize {
        let batch: Vec<_> = (0..WINDOW_SIZE)
            .map(|_| self.client.message(&v2::SystemProperties::default(), 0))
            .collect();
        self.client.send(&batch).await;
        let mut received = 0;
        loop {
            let deliveries = self.client.receive(&self.group, WINDOW_SIZE as u32, true).await;
            if deliveries.is_empty() {
                return received;
            }
            received += deliveries.len();
            join_all(deliveries.iter().map(|delivery| self.ack(delivery))).await;
        }
    }
}

/// Checks that a push consumer gets more messages after it has acknowledged a full window. It is
/// alone in its group and never restarts, because other consumers or a new id would hide that it
/// starves.
pub async fn check_prefetch_window(cluster: &Arc<Cluster>) {
    topics::create(
        cluster,
        PREFETCH,
        &[MessageType::Normal],
        Retention::Cluster,
        &[cluster.any_group().index],
    )
    .await;
    topics::create_group(cluster, PREFETCH, false).await;
    let consumer = Consumer::new(cluster, PREFETCH, PREFETCH, false, true);
    let consume = async {
        // Retention may delete a batch, so the number of rounds is not fixed.
        let mut received = 0;
        while received < 2 * WINDOW_SIZE {
            received += consumer.send_and_consume_window().await;
        }
    };
    if tokio::time::timeout(PREFETCH_TIMEOUT, consume).await.is_err() {
        trace::violation(format_args!(
            "a push consumer starved although it acknowledged its messages"
        ));
    }
    tokio::spawn(consumer.run());
}

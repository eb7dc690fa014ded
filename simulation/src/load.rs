//! The client workload. Producers and consumers send requests to random nodes and retry when the
//! outcome is unknown.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use parking_lot::Mutex;
use raftmq_broker::simulation::telemetry_stream;
use raftmq_env::{draw, time, trace};
use raftmq_proto::raftmq::{CreateTopic, MessageType, TopicSettings};
use raftmq_proto::v2;
use raftmq_proto::v2::messaging_service_server::MessagingService as _;
use raftmq_proto::v2::receive_message_response::Content;
use raftmq_proto::v2::settings::PubSub;
use raftmq_proto::v2::telemetry_command::Command;
use raftmq_proto::v2::{Code, TransactionResolution};
use raftmq_raft_store::commit_log::format;
use raftmq_raft_store::commit_log::format::FrameKind;
use raftmq_state::RETRY_DELAY_MIN_MS;
use tokio::sync::watch;
use tonic::Request;

use crate::checks::{History, Postponed, Transaction};
use crate::cluster::Cluster;
use crate::plan::{Feature, Plan};

/// The main topic, which the consumers read.
const TOPIC: &str = "orders";
/// The compacted topic.
const COMPACTED_TOPIC: &str = "prices";
/// The parent of the lite topics.
const LITE_TOPIC: &str = "sessions";

/// A topic whose retention is longer than any run. No consumer reads it.
const ARCHIVE_TOPIC: &str = "archive";
/// The consumer group of [`TOPIC`].
pub const GROUP: &str = "billing";
/// The client id of the producer that responds to transaction checks.
const CHECKER_CLIENT_ID: &str = "asked@1";
/// The timeout of one client request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of attempts for one send.
const SEND_ATTEMPTS: u64 = 12;
/// The latency up to which a probe counts as served.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// The time after which a push consumer restarts with a new client id. Until then, the leader renews
/// the messages that it has not acknowledged.
const PUSH_CONSUMER_LIFETIME: Duration = Duration::from_secs(8);
const RECEIVE_WAIT: Duration = Duration::from_secs(2);
/// The topic, consumer group and client id of [`Load::check_prefetch_window`].
const PREFETCH: &str = "prefetch";
/// The size of the prefetch window of a push consumer without recent acknowledgements.
const WINDOW_SIZE: usize = 32;
/// The time within which a healthy group must deliver two windows of messages.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The state that all simulated clients share.
#[derive(Clone)]
pub struct Load {
    pub cluster: Arc<Cluster>,
    pub history: Arc<Mutex<History>>,
}

pub fn resource(name: &str) -> v2::Resource {
    v2::Resource { name: name.into(), ..Default::default() }
}

pub fn request<T>(client: &str, message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    if let Ok(id) = client.parse() {
        request.metadata_mut().insert("x-mq-client-id", id);
    }
    request.set_timeout(timeout);
    request
}

impl Load {
    /// Creates the topics and the consumer group, retrying until it succeeds.
    pub async fn prepare(&self) {
        use MessageType::*;
        const TOPICS: &[(&str, &[MessageType])] = &[
            (TOPIC, &[Normal, Fifo, Delay, Transaction]),
            (COMPACTED_TOPIC, &[Normal]),
            (LITE_TOPIC, &[Lite]),
        ];
        self.create(TOPICS, GROUP, self.cluster.plan.fifo).await;
        if self.cluster.plan.has(Feature::KeptTopics) {
            self.create(&[(ARCHIVE_TOPIC, &[Normal])], GROUP, self.cluster.plan.fifo).await;
        }
    }

    /// Creates `topics` and a consumer group, retrying until it succeeds.
    pub async fn create(
        &self,
        topics: &'static [(&'static str, &'static [MessageType])],
        group: &'static str,
        fifo: bool,
    ) {
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let Some(leader) = self.cluster.leader() else { continue };
            let Some((process, broker)) = self.cluster.node(leader) else { continue };
            let queue_count = self.cluster.plan.queue_count;
            let has_kept_topics = self.cluster.plan.has(Feature::KeptTopics);
            let create = process.run(async move {
                for &(name, types) in topics {
                    let message_types = types.iter().map(|kind| i32::from(*kind)).collect();
                    let compacted = name == COMPACTED_TOPIC;
                    let retention_ms = (name == ARCHIVE_TOPIC).then_some(u64::MAX / 2);
                    let until_consumed = Some(has_kept_topics && name == TOPIC);
                    let name = name.to_owned();
                    let topic = CreateTopic {
                        name,
                        queue_count,
                        settings: Some(TopicSettings {
                            message_types,
                            compacted: Some(compacted),
                            retention_ms,
                            until_consumed,
                            ..Default::default()
                        }),
                        ..Default::default()
                    };
                    broker.create_topic(topic).await?;
                }
                broker.create_group(group, 1000, fifo).await
            });
            if let Ok(Ok(_)) = tokio::time::timeout(REQUEST_TIMEOUT, create).await {
                return;
            }
        }
    }

    /// Sends messages until `stop` is set.
    pub async fn produce(self, number: u64, stop: watch::Receiver<bool>) {
        let client = format!("producer@{number}");
        let plan = self.cluster.plan.clone();
        let mut next = 0;
        while !*stop.borrow() {
            tokio::time::sleep(Duration::from_millis(
                draw().between(plan.think_ms.0, plan.think_ms.1),
            ))
            .await;
            let count = draw().between(1, plan.messages_max as u64);
            let (topic, kind) = pick_message_kind(&client, &plan);
            let messages: Vec<_> = (0..count)
                .map(|_| {
                    next += 1;
                    let bytes = draw().between(0, plan.body_bytes_max as u64) as usize;
                    message(topic, &format!("{number}-{next}"), &kind, bytes, plan.frames_in_bodies)
                })
                .collect();
            if topic != TOPIC {
                let unread = messages.iter().map(|sent| (id_of(sent), kind.keys.first().cloned()));
                self.history.lock().unread.extend(unread);
            }
            if topic == ARCHIVE_TOPIC {
                self.history.lock().archived.extend(messages.iter().map(id_of));
            }
            match kind.message_type() {
                v2::MessageType::Transaction => self.transact(&client, &messages).await,
                _ => self.send(&client, &messages).await,
            }
        }
    }

    /// Returns a new id for a message that [`GROUP`] does not read.
    pub fn unread_id(&self) -> String {
        let mut history = self.history.lock();
        let id = format!("unread-{}", history.unread.len());
        history.unread.insert(id.clone(), None);
        history.sent.insert(id.clone(), 1);
        id
    }

    /// Returns a message for a lite topic, which no consumer reads.
    fn unread_message(&self, lite_topic: String, bytes: usize) -> v2::Message {
        let id = self.unread_id();
        let mut kind = v2::SystemProperties { lite_topic: Some(lite_topic), ..Default::default() };
        kind.set_message_type(v2::MessageType::Lite);
        message(LITE_TOPIC, &id, &kind, bytes, false)
    }

    /// Sends a message that exceeds one packet through a node, and returns whether it was fast.
    pub async fn probe(&self, node_id: u64) -> bool {
        let Some((process, broker)) = self.cluster.node(node_id) else { return false };
        let messages = vec![self.unread_message("probe".to_owned(), 1600)];
        let send = request("probe", v2::SendMessageRequest { messages }, PROBE_TIMEOUT);
        let response = process.run(async move { broker.client().send_message(send).await });
        let response = tokio::time::timeout(PROBE_TIMEOUT, response).await;
        let is_served = matches!(response, Ok(Ok(response)) if code(&response.get_ref().status) == Some(Code::Ok));
        trace::record(format_args!("probe through node {node_id} served: {is_served}"));
        is_served
    }

    /// Sends several large messages and hundreds of small ones at once.
    pub async fn burst(self) {
        let load = &self;
        let sends = (0..8).map(|number| async move {
            tokio::time::sleep(draw().micros(0, 5_000)).await;
            let (count, bytes) = if number < 3 { (1, 66 << 10) } else { (100, 0) };
            let messages = (0..count)
                .map(|index| load.unread_message(format!("burst-{number}-{index}"), bytes));
            load.send("burst", &messages.collect::<Vec<_>>()).await;
        });
        futures::future::join_all(sends.collect::<Vec<_>>()).await;
    }

    /// Sends half messages and ends each transaction once, twice, or not until a broker checks it.
    async fn transact(&self, client: &str, messages: &[v2::Message]) {
        let new = || Transaction { commits: !draw().one_in(3), is_decision_sent: false };
        let transactions = messages.iter().map(|message| (id_of(message), new()));
        self.history.lock().transactions.extend(transactions);
        self.send(client, messages).await;
        for message in messages {
            for _ in 0..draw().between(0, 2) {
                self.end_transaction(client, &id_of(message)).await;
            }
        }
    }

    /// Ends a transaction according to its producer's decision.
    async fn end_transaction(&self, client: &str, id: &str) {
        let commits = {
            let mut history = self.history.lock();
            let Some(transaction) = history.transactions.get_mut(id) else { return };
            transaction.is_decision_sent = true;
            transaction.commits
        };
        let commit = TransactionResolution::Commit;
        let rollback = TransactionResolution::Rollback;
        let decided = if commits { commit } else { rollback };
        if self.resolve(client, id, decided).await && !commits {
            // The transaction is rolled back, so a late commit must have no effect.
            self.resolve(client, id, commit).await;
        }
    }

    /// Sends `EndTransaction` and returns whether the broker confirmed it.
    async fn resolve(&self, client: &str, id: &str, resolution: TransactionResolution) -> bool {
        self.history.lock().requests += 1;
        let end = v2::EndTransactionRequest {
            topic: Some(resource(TOPIC)),
            message_id: id.to_owned(),
            transaction_id: id.to_owned(),
            resolution: resolution.into(),
            ..Default::default()
        };
        let request = request(client, end, REQUEST_TIMEOUT);
        let response = self
            .call(|broker| async move {
                broker.end_transaction(request).await.ok().map(|response| response.into_inner())
            })
            .await;
        let code = response.and_then(|response| code(&response.status));
        trace::record(format_args!("{client}: {resolution:?} of {id}: {code:?}"));
        code == Some(Code::Ok)
    }

    /// Runs a producer that stays connected to one node, leader or follower, and responds to
    /// transaction checks.
    pub async fn serve_transaction_checks(self) {
        let publishing = v2::Publishing { topics: vec![resource(TOPIC)], ..Default::default() };
        let pub_sub = Some(PubSub::Publishing(publishing));
        let settings = Command::Settings(v2::Settings { pub_sub, ..Default::default() });
        let settings = v2::TelemetryCommand { status: None, command: Some(settings) };
        loop {
            tokio::time::sleep(Duration::from_millis(100)).await;
            let Some((process, broker)) = self.cluster.node(self.cluster.any_id()) else {
                continue;
            };
            let load = self.clone();
            let request = request(CHECKER_CLIENT_ID, settings.clone(), REQUEST_TIMEOUT);
            tokio::spawn(process.run(async move {
                let request = request.map(telemetry_stream);
                let Ok(response) = broker.client().telemetry(request).await else {
                    return;
                };
                let mut commands = response.into_inner();
                while let Some(Ok(received)) = commands.next().await {
                    if let Some(Command::RecoverOrphanedTransactionCommand(check)) =
                        received.command
                    {
                        let load = load.clone();
                        tokio::spawn(async move {
                            load.end_transaction(CHECKER_CLIENT_ID, &check.transaction_id).await
                        });
                    }
                }
            }));
            process.wait_for_exit().await;
        }
    }

    /// Sends messages, and retries while the outcome is unknown.
    pub async fn send(&self, client: &str, messages: &[v2::Message]) {
        let ids: Vec<String> = messages.iter().map(id_of).collect();
        for attempt in 1..=SEND_ATTEMPTS {
            {
                let mut history = self.history.lock();
                history.requests += 1;
                for id in &ids {
                    history.sent.insert(id.clone(), attempt);
                }
            }
            let sent = v2::SendMessageRequest { messages: messages.to_vec() };
            let request = request(client, sent, REQUEST_TIMEOUT);
            let response = self
                .call(|broker| async move {
                    broker.send_message(request).await.ok().map(|response| response.into_inner())
                })
                .await;
            let done = response.filter(|response| code(&response.status) == Some(Code::Ok));
            if let Some(response) = done {
                let mut history = self.history.lock();
                for (id, entry) in ids.iter().zip(&response.entries) {
                    trace::record(format_args!("{client}: {id} acknowledged at {}", entry.offset));
                    if history.transactions.get(id).is_none_or(|txn| txn.commits) {
                        history.acknowledged.insert(id.clone(), entry.offset);
                    }
                }
                return;
            }
            self.history.lock().unknown += 1;
            trace::record(format_args!("{client}: unknown outcome for {ids:?}"));
            tokio::time::sleep(draw().micros(1_000, 300_000)).await;
        }
    }

    /// Receives messages until the run ends. While `reliable` is false, some messages are not
    /// acknowledged and are redelivered. Half of those are postponed.
    pub async fn consume(self, number: u64, reliable: watch::Receiver<bool>) {
        let mut client = format!("consumer@{number}");
        let is_push = number == 0 && self.cluster.plan.has(Feature::PushConsumers);
        let fifo = self.cluster.plan.fifo;
        loop {
            if is_push {
                self.restart_if_due(&mut client).await;
            }
            let count = draw().between(1, 32) as usize;
            let messages = self.receive(&client, TOPIC, GROUP, count, is_push).await;
            if messages.is_empty() {
                tokio::time::sleep(draw().micros(10_000, 100_000)).await;
                continue;
            }
            // Message groups with a message awaiting redelivery. Their later messages must wait.
            let mut blocked = BTreeSet::new();
            for message in messages {
                trace::record(format_args!("{client}: received {}", id_of(&message)));
                let properties = message.system_properties.as_ref().filter(|_| fifo);
                let group = properties.and_then(|properties| properties.message_group.clone());
                if group.is_some() && blocked.contains(&group) {
                    continue;
                }
                let succeeds = *reliable.borrow() || !draw().one_in(8);
                if !succeeds && draw().one_in(2) {
                    self.postpone(&client, &message).await;
                }
                if !succeeds || !self.acknowledge(&client, &message).await {
                    blocked.insert(group);
                }
            }
        }
    }

    /// Replaces the push consumer `client` at the end of its lifetime.
    async fn restart_if_due(&self, client: &mut String) {
        let current =
            format!("push@{}", time::elapsed().as_secs() / PUSH_CONSUMER_LIFETIME.as_secs());
        if *client == current {
            return;
        }
        let group = Some(resource(GROUP));
        let leave = request(
            client,
            v2::NotifyClientTerminationRequest { group: group.clone() },
            REQUEST_TIMEOUT,
        );
        self.call(|broker| async move { broker.notify_client_termination(leave).await.ok() }).await;
        *client = current;
        let client_type = v2::ClientType::PushConsumer.into();
        let heartbeat =
            request(client, v2::HeartbeatRequest { group, client_type }, REQUEST_TIMEOUT);
        self.call(|broker| async move { broker.heartbeat(heartbeat).await.ok() }).await;
    }

    /// Postpones a delivery for long enough that it becomes a waiting retry on disk.
    async fn postpone(&self, client: &str, message: &v2::Message) {
        self.history.lock().requests += 1;
        let properties = message.system_properties.clone().unwrap_or_default();
        let delay_ms = RETRY_DELAY_MIN_MS + draw().between(0, 3_000);
        let due_ms = self.cluster.checks.log_time_ms() + delay_ms;
        let change = v2::ChangeInvisibleDurationRequest {
            group: Some(resource(GROUP)),
            topic: Some(resource(TOPIC)),
            receipt_handle: properties.receipt_handle().to_owned(),
            invisible_duration: Duration::from_millis(delay_ms).try_into().ok(),
            message_id: properties.message_id.clone(),
            ..Default::default()
        };
        let request = request(client, change, REQUEST_TIMEOUT);
        let response = self
            .call(|broker| async move { broker.change_invisible_duration(request).await.ok() })
            .await;
        let code = response.and_then(|response| code(&response.get_ref().status));
        let attempt = properties.delivery_attempt();
        let id = properties.message_id;
        trace::record(format_args!("{client}: postponing {id} by {delay_ms} ms: {code:?}"));
        let mut history = self.history.lock();
        if code == Some(Code::Ok) {
            history.postponed.insert(id, Postponed { attempt, due_ms });
        } else if code != Some(Code::InvalidReceiptHandle) {
            history.unknown += 1;
        }
    }

    /// Checks that a push consumer gets more messages after it has acknowledged a full window. It is
    /// alone in its group and never restarts, because other consumers or a new id would
    /// hide that it starves.
    pub async fn check_prefetch_window(&self) {
        if !self.cluster.plan.has(Feature::PushConsumers) {
            return;
        }
        let consume = async {
            const TOPICS: &[(&str, &[MessageType])] = &[(PREFETCH, &[MessageType::Normal])];
            self.create(TOPICS, PREFETCH, false).await;
            // Retention may delete a batch, so the number of rounds is not fixed.
            let mut received = 0;
            while received < 2 * WINDOW_SIZE {
                received += self.send_and_consume_window().await;
            }
        };
        if tokio::time::timeout(PREFETCH_TIMEOUT, consume).await.is_err() {
            trace::violation(format_args!(
                "a push consumer starved although it acknowledged its messages"
            ));
        }
    }

    /// Sends one window of messages, and returns the number that the push consumer then receives. It
    /// ends with an empty long poll, after which the acknowledgements no longer enlarge the window.
    async fn send_and_consume_window(&self) -> usize {
        let kind = v2::SystemProperties::default();
        let batch: Vec<_> = (0..WINDOW_SIZE)
            .map(|_| message(PREFETCH, &self.unread_id(), &kind, 0, false))
            .collect();
        self.send("prefetch-producer", &batch).await;
        let mut received = 0;
        loop {
            let messages = self.receive(PREFETCH, PREFETCH, PREFETCH, WINDOW_SIZE, true).await;
            if messages.is_empty() {
                return received;
            }
            received += messages.len();
            for _ in 0..SEND_ATTEMPTS {
                if self.send_ack(PREFETCH, PREFETCH, PREFETCH, &messages).await == Some(Code::Ok) {
                    break;
                }
                tokio::time::sleep(draw().micros(1_000, 300_000)).await;
            }
        }
    }

    async fn receive(
        &self,
        client: &str,
        topic: &str,
        group: &str,
        count: usize,
        is_push: bool,
    ) -> Vec<v2::Message> {
        self.history.lock().requests += 1;
        let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
        let message = v2::ReceiveMessageRequest {
            group: Some(resource(group)),
            message_queue: Some(v2::MessageQueue {
                topic: Some(resource(topic)),
                id: -1,
                ..Default::default()
            }),
            batch_size: count as i32,
            auto_renew: is_push,
            invisible_duration: seconds(10).filter(|_| !is_push),
            long_polling_timeout: prost_types::Duration::try_from(RECEIVE_WAIT).ok(),
            ..Default::default()
        };
        let request = request(client, message, RECEIVE_WAIT + REQUEST_TIMEOUT);
        let items = self
            .call(|broker| async move {
                let response = broker.receive_message(request).await.ok()?;
                Some(response.into_inner().collect::<Vec<_>>().await)
            })
            .await;
        let contents = items.into_iter().flatten().filter_map(|item| item.ok()?.content);
        let messages = contents.filter_map(|content| match content {
            Content::Message(message) => Some(*message),
            Content::Status(_) | Content::DeliveryTimestamp(_) => None,
        });
        let messages: Vec<_> = messages.collect();
        // With asynchronous flushing, lost entries can cause repeated deliveries, so skip the
        // checks.
        if self.cluster.checks.is_sync_flush() {
            let mut history = self.history.lock();
            let log_ms = self.cluster.checks.log_time_ms();
            let time_ms = self.cluster.checks.time_ms();
            let received = messages.iter().filter_map(|message| message.system_properties.as_ref());
            for message in received {
                history.check_received(message, time_ms);
                history.check_retry(message, log_ms);
            }
        }
        messages
    }

    /// Acknowledges messages in one request, and returns the code of the response.
    async fn send_ack(
        &self,
        client: &str,
        topic: &str,
        group: &str,
        messages: &[v2::Message],
    ) -> Option<Code> {
        self.history.lock().requests += 1;
        let entries: Vec<_> = messages
            .iter()
            .filter_map(|message| message.system_properties.as_ref())
            .map(|properties| v2::AckMessageEntry {
                message_id: properties.message_id.clone(),
                receipt_handle: properties.receipt_handle().to_owned(),
                lite_topic: None,
            })
            .collect();
        let ack = v2::AckMessageRequest {
            group: Some(resource(group)),
            topic: Some(resource(topic)),
            entries,
        };
        let request = request(client, ack, REQUEST_TIMEOUT);
        let response =
            self.call(|broker| async move { broker.ack_message(request).await.ok() }).await;
        code(&response?.get_ref().status)
    }

    /// Acknowledges a message and returns whether the broker confirmed it.
    async fn acknowledge(&self, client: &str, message: &v2::Message) -> bool {
        let properties = message.system_properties.clone().unwrap_or_default();
        let id = properties.message_id;
        match self.send_ack(client, TOPIC, GROUP, std::slice::from_ref(message)).await {
            Some(Code::Ok) => {
                trace::record(format_args!("{client}: consumed {id}"));
                let mut history = self.history.lock();
                history.consumed.insert(id);
                let offset = properties.queue_offset.unwrap_or_default();
                let group = properties.message_group.filter(|_| self.cluster.plan.fifo);
                history.last_consumed.extend(group.map(|group| (group, offset)));
                true
            }
            // The acknowledgement had no effect, so the message is redelivered.
            Some(Code::InvalidReceiptHandle) => false,
            _ => {
                let mut history = self.history.lock();
                history.unknown += 1;
                history.maybe_consumed.insert(id);
                false
            }
        }
    }

    /// Sends a request to a random running node. Returns `None` if the request fails or times out.
    async fn call<C, F, T>(&self, call: C) -> Option<T>
    where
        C: FnOnce(raftmq_broker::simulation::Client) -> F,
        F: Future<Output = Option<T>> + Send + 'static,
        T: Send + 'static,
    {
        let up: Vec<_> = self.cluster.ids().filter_map(|id| self.cluster.node(id)).collect();
        if up.is_empty() {
            return None;
        }
        let (process, broker) = &up[draw().between(0, up.len() as u64 - 1) as usize];
        let call = process.run(call(broker.client()));
        tokio::time::timeout(REQUEST_TIMEOUT + RECEIVE_WAIT, call).await.ok().flatten()
    }
}

/// Picks the topic and the system properties of the next send.
fn pick_message_kind(client: &str, plan: &Plan) -> (&'static str, v2::SystemProperties) {
    let mut kind = v2::SystemProperties::default();
    match draw().between(0, 6) {
        0 if plan.has(Feature::DelayedMessages) => {
            kind.delivery_timestamp = Some((time::wall() + draw().micros(0, 5_000_000)).into());
        }
        1 => kind.message_group = Some(client.to_owned()),
        2 if plan.has(Feature::HalfMessages) => kind.set_message_type(v2::MessageType::Transaction),
        3 if plan.has(Feature::Compaction) => {
            kind.keys = vec![format!("key-{}", draw().between(0, 20))];
            return (COMPACTED_TOPIC, kind);
        }
        4 if plan.has(Feature::LiteTopics) => {
            kind.lite_topic = Some(format!("session-{}", draw().between(0, 20)));
            kind.set_message_type(v2::MessageType::Lite);
            return (LITE_TOPIC, kind);
        }
        5 if plan.has(Feature::KeptTopics) => return (ARCHIVE_TOPIC, kind),
        _ => (),
    }
    (TOPIC, kind)
}

pub fn message(
    topic: &str,
    id: &str,
    kind: &v2::SystemProperties,
    bytes: usize,
    with_frame: bool,
) -> v2::Message {
    let mut body = format!("{id}:").into_bytes();
    if with_frame {
        body.extend_from_slice(&format::encode_frame(1, 1000, FrameKind::Normal, b"a message"));
    }
    body.resize(body.len() + bytes, b'x');
    v2::Message {
        topic: Some(resource(topic)),
        system_properties: Some(v2::SystemProperties { message_id: id.into(), ..kind.clone() }),
        body: body.into(),
        ..Default::default()
    }
}

fn id_of(message: &v2::Message) -> String {
    message.system_properties.as_ref().map_or_else(String::new, |p| p.message_id.clone())
}

pub fn code(status: &Option<v2::Status>) -> Option<Code> {
    status.as_ref().map(v2::Status::code)
}

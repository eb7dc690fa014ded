//! The producers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use raftmq_broker::simulation::telemetry_stream;
use raftmq_env::{draw, time, trace};
use raftmq_proto::v2::messaging_service_server::MessagingService as _;
use raftmq_proto::v2::settings::PubSub;
use raftmq_proto::v2::telemetry_command::Command;
use raftmq_proto::v2::{self, MessageType};
use tokio::time::sleep;

use super::client::{Client, id_of, resource};
use super::topics::{self, ARCHIVE, COMPACTED, LITE, MAIN, SPREAD};
use crate::cluster::{Cluster, Stage};
use crate::plan::Feature;
use crate::random::{pick, random_duration};

/// The latency up to which a probe counts as served.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// The number of requests after which the producers slow down, which bounds the cost of a long run.
const FAST_REQUESTS: u64 = 800;

/// A producer of one topic, which sends one request at a time.
pub struct Producer {
    pub client: Client,
    message_group: String,
}

impl Producer {
    pub fn new(cluster: &Arc<Cluster>, topic: &str) -> Self {
        let name = cluster.history.lock().new_name("producer");
        Self { client: Client::new(cluster, &name, topic), message_group: name }
    }

    /// Sends a batch of a random type that the topic accepts.
    pub async fn send(&mut self) {
        let client = &self.client;
        let plan = &client.cluster.plan;
        let properties = self.choose_properties();
        let count = draw().between(1, plan.messages_max as u64);
        let messages: Vec<_> = (0..count)
            .map(|_| {
                client.message(&properties, draw().between(0, plan.body_bytes_max as u64) as usize)
            })
            .collect();
        if properties.message_type() == MessageType::Transaction {
            transact(client, &messages).await;
        } else if !client.send(&messages).await {
            // The send may still succeed after the next one, which would break the order.
            self.message_group = client.cluster.history.lock().new_name("producer");
        }
    }

    fn choose_properties(&self) -> v2::SystemProperties {
        let plan = &self.client.cluster.plan;
        let mut properties = v2::SystemProperties::default();
        match (self.client.topic.as_str(), draw().between(0, 4)) {
            (MAIN | SPREAD | ARCHIVE, 0) if plan.has(Feature::DelayedMessages) => {
                properties.delivery_timestamp =
                    Some((time::wall() + draw().micros(0, 5_000_000)).into())
            }
            (MAIN | SPREAD, 1) if plan.has(Feature::HalfMessages) => {
                properties.set_message_type(MessageType::Transaction)
            }
            (MAIN, 2) => properties.message_group = Some(self.message_group.clone()),
            (COMPACTED, _) => properties.keys = vec![format!("key-{}", draw().between(0, 20))],
            // Low numbers are more frequent, so that some lite topics get a backlog.
            (LITE, spread) => return lite(format!("session-{}", draw().between(0, 5 * spread))),
            _ => (),
        }
        properties
    }
}

fn lite(lite_topic: String) -> v2::SystemProperties {
    v2::SystemProperties {
        lite_topic: Some(lite_topic),
        message_type: MessageType::Lite.into(),
        ..Default::default()
    }
}

/// Sends to random topics until the run drains.
pub async fn produce(cluster: Arc<Cluster>) {
    let mut producers = BTreeMap::new();
    let mut requests = 0;
    while cluster.stage() < Stage::Draining {
        let is_fast = requests * cluster.plan.producers < FAST_REQUESTS;
        requests += 1;
        let (low, high) = if is_fast { cluster.plan.think_ms } else { (500, 2000) };
        sleep(random_duration(low, high)).await;
        let mut names = vec![MAIN, MAIN, MAIN, MAIN, SPREAD, COMPACTED, LITE, ARCHIVE];
        names.retain(|name| cluster.history.lock().topics.contains_key(*name));
        let topic = pick(names).unwrap_or(MAIN);
        let producer = producers.entry(topic).or_insert_with(|| Producer::new(&cluster, topic));
        producer.client.choose_broker_group();
        producer.send().await;
    }
}

/// Sends to the topics that the operator creates and deletes, always through one broker group.
pub async fn produce_to_temporary_topics(cluster: Arc<Cluster>, via: usize) {
    while cluster.stage() == Stage::Faults {
        sleep(random_duration(50, 1000)).await;
        let Some(topic) = pick(cluster.history.lock().temporary_topics()) else { continue };
        send_one(&cluster, &topic, via).await;
    }
}

/// Makes one attempt to send a small message.
pub async fn send_one(cluster: &Arc<Cluster>, topic: &str, via: usize) -> bool {
    let mut client = Client::new(cluster, "producer", topic);
    client.via = via;
    client.send_once(&[client.message(&v2::SystemProperties::default(), 0)]).await
}

/// Sends half messages, and ends each transaction once, twice, or not until a broker checks it.
async fn transact(client: &Client, messages: &[v2::Message]) {
    for message in messages {
        client.cluster.history.lock().message(&id_of(message)).rolls_back = draw().one_in(3);
    }
    client.send(messages).await;
    for message in messages {
        for _ in 0..draw().between(0, 2) {
            decide(client, &id_of(message), false).await;
        }
    }
}

/// Ends a transaction according to its producer's decision.
async fn decide(client: &Client, id: &str, is_checked: bool) {
    let decision = client.cluster.history.lock().messages.get(id).map(|sent| sent.rolls_back);
    let Some(rolls_back) = decision else {
        trace::violation(format_args!("a broker checks transaction {id}, which no producer began"));
        return;
    };
    if client.end_transaction(id, !rolls_back, is_checked).await
        && rolls_back
        && !client.is_spread()
    {
        // The transaction is rolled back, so a late commit must have no effect.
        client.end_transaction(id, true, false).await;
    }
}

/// Stays connected to one node of a broker group, and responds to the transaction checks of a topic.
pub async fn serve_transaction_checks(cluster: Arc<Cluster>, topic: &str, via: usize) {
    let group = &cluster.groups[via];
    let mut client = Client::new(&cluster, &format!("checked@{topic}"), topic);
    client.via = via;
    let publishing = v2::Publishing { topics: vec![resource(topic)], ..Default::default() };
    let settings =
        v2::Settings { pub_sub: Some(PubSub::Publishing(publishing)), ..Default::default() };
    let settings =
        v2::TelemetryCommand { status: None, command: Some(Command::Settings(settings)) };
    loop {
        sleep(Duration::from_millis(500)).await;
        if !group.is_reachable.load(Ordering::Relaxed) || !cluster.placement(topic).contains(&via) {
            continue;
        }
        let node_id = group.any_id();
        let Some((process, broker)) = group.node(node_id) else { continue };
        let raft = broker.raft();
        // A client leaves a node that its route no longer lists.
        let leaves_route = async {
            while raft.serves_clients(node_id) {
                sleep(Duration::from_secs(1)).await;
            }
        };
        let client = client.clone();
        let request = client.request(settings.clone());
        let session = tokio::spawn(process.run(async move {
            let Ok(response) = broker.client().telemetry(request.map(telemetry_stream)).await
            else {
                return;
            };
            let mut commands = response.into_inner();
            while let Some(Ok(received)) = commands.next().await {
                if let Some(Command::RecoverOrphanedTransactionCommand(check)) = received.command {
                    let client = client.clone();
                    tokio::spawn(async move { decide(&client, &check.transaction_id, true).await });
                }
            }
        }));
        tokio::select! {
            biased;
            () = leaves_route, if cluster.plan.standby_size > 0 => (),
            _ = process.wait_for_exit() => (),
            _ = session => (),
        }
    }
}

/// Sends a message that exceeds one packet through a node, and returns whether it was fast.
pub async fn probe(cluster: &Arc<Cluster>, group: usize, node_id: u64) -> bool {
    let mut client = Client::new(cluster, "probe", &topics::local(group));
    client.via = group;
    client.node_id = Some(node_id);
    client.timeout = PROBE_TIMEOUT;
    client.send_once(&[client.message(&lite("probe".to_owned()), 1600)]).await
}

/// Sends several large messages and hundreds of small ones to a broker group at once.
pub async fn burst(cluster: Arc<Cluster>, group: usize) {
    let mut client = Client::new(&cluster, "burst", &topics::local(group));
    client.via = group;
    let client = &client;
    let sends = (0..8).map(|number| async move {
        sleep(draw().micros(0, 5_000)).await;
        let (count, bytes) = if number < 3 { (1, 66 << 10) } else { (100, 0) };
        let messages: Vec<_> = (0..count)
            .map(|index| client.message(&lite(format!("burst-{number}-{index}")), bytes))
            .collect();
        client.send(&messages).await;
    });
    join_all(sends.collect::<Vec<_>>()).await;
}

/// Sends to one broker group until the run drains. Retention and several faults need closed
/// segments, even in a broker group that has none of the other topics.
pub async fn keep_log_growing(cluster: Arc<Cluster>, group: usize) {
    let mut client = Client::new(&cluster, "steady", &topics::local(group));
    client.via = group;
    while cluster.stage() < Stage::Draining {
        sleep(Duration::from_secs(1)).await;
        client.send_once(&[client.message(&lite("steady".to_owned()), 1000)]).await;
    }
}

//! Runs each kind of consumer over each protocol, and checks that all views of its lag agree.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raftmq_client::remoting::{self, PullRequest, RemoteQueue};
use raftmq_client::wire::{Connection, Identity, resource};
use raftmq_client::{
    Consumer, ConsumerOptions, OutgoingMessage, Producer, ProducerOptions, ReceiveOptions,
};
use raftmq_proto::remoting::{Frame, codes};
use raftmq_proto::{names, v2};
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::time::sleep;

use crate::amqp_client::{self, Reader};
use crate::cluster::{Cluster, NodeExt, client, eventually};
use crate::groups::BrokerGroups;
use crate::json::listed_lag;
use crate::whole_cluster::get;

const SEND_INTERVAL: Duration = Duration::from_millis(100);
/// The time in which a slow consumer processes a message, and in which a blocked one shows that it is alive.
const STEP: Duration = Duration::from_millis(700);
/// A delay that outlasts the test.
const LONG: Duration = Duration::from_secs(600);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Remoting,
    Grpc,
    Jms,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Behavior {
    Healthy,
    Slow,
    Stopped,
    Failing,
    Blocked,
}

/// A consumer group with its own topic.
#[derive(Clone)]
struct Subject {
    protocol: Protocol,
    behavior: Behavior,
    topic: String,
    group: String,
    /// Stops the producer and a slow consumer, so that the lag becomes constant.
    is_frozen: Arc<AtomicBool>,
}

impl Subject {
    fn expected_cause(&self) -> &'static str {
        match (self.behavior, self.protocol) {
            (Behavior::Healthy, _) => "is not behind",
            (Behavior::Slow, _) => "are too slow",
            (Behavior::Stopped, _) => "no consumer of",
            (Behavior::Failing, _) => "for a retry: consumers fail",
            (Behavior::Blocked, Protocol::Remoting) => "none makes progress in queue",
            (Behavior::Blocked, _) => "acknowledge none",
        }
    }

    /// Returns how many messages the consumer takes at a time.
    ///
    /// Receiving and acknowledging are two writes, and a send is one. On a slow disk, a consumer
    /// therefore only keeps pace if it takes batches.
    fn batch_size(&self) -> u32 {
        match self.behavior {
            Behavior::Healthy | Behavior::Failing => 32,
            Behavior::Slow | Behavior::Stopped | Behavior::Blocked => 1,
        }
    }

    /// Waits until the consumer takes its next message. Returns `false` if it only stays connected.
    async fn is_ready(&self, has_message: bool) -> bool {
        let is_idle = match self.behavior {
            Behavior::Slow => self.is_frozen.load(Ordering::Relaxed),
            Behavior::Blocked => has_message,
            _ => return true,
        };
        sleep(STEP).await;
        !is_idle
    }

    async fn produce(self, endpoint: String) {
        let options = ProducerOptions::new(vec![endpoint], &self.topic);
        let producer = Producer::start(options).await.unwrap();
        while !self.is_frozen.load(Ordering::Relaxed) {
            producer.send(&OutgoingMessage::new("x")).await.unwrap();
            sleep(SEND_INTERVAL).await;
        }
    }

    async fn pull(self, queue: RemoteQueue) {
        queue.commit_offset(&self.group, 0).await.unwrap();
        let subscription = json!({ "topic": self.topic, "subString": "*" });
        let consumer = json!({ "groupName": self.group, "subscriptionDataSet": [subscription] });
        let heartbeat = json!({ "clientID": self.group, "consumerDataSet": [consumer] });
        let mut offset = 0;
        if self.behavior == Behavior::Stopped {
            return;
        }
        loop {
            let heartbeat = Frame::request(codes::HEART_BEAT).with_body(heartbeat.to_string());
            queue.call(heartbeat).await.unwrap();
            if !self.is_ready(true).await {
                continue;
            }
            let pull = PullRequest {
                group: &self.group,
                offset,
                count_max: self.batch_size(),
                wait: STEP,
                ..PullRequest::default()
            };
            let batch = queue.pull(pull).await.unwrap();
            for record in batch.records.iter().filter(|_| self.behavior == Behavior::Failing) {
                let send_back = Frame::request(codes::CONSUMER_SEND_MSG_BACK)
                    .with("group", &self.group)
                    .with("originTopic", &self.topic)
                    .with("offset", record.physical_offset)
                    .with("delayLevel", 14);
                queue.call(send_back).await.unwrap();
            }
            offset = batch.next_offset();
            queue.commit_offset(&self.group, offset).await.unwrap();
        }
    }

    async fn receive(self, endpoint: String) {
        let connection = Connection::new(&endpoint, Identity::generate(), LONG).unwrap();
        let options = ConsumerOptions::new(vec![endpoint], &self.topic, &self.group);
        let consumer = Consumer::start(options).await.unwrap();
        let mut has_message = false;
        loop {
            if !self.is_ready(has_message).await {
                continue;
            }
            let options =
                ReceiveOptions { count_max: self.batch_size(), wait: STEP, invisible: LONG };
            let deliveries = consumer.receive(options).await.unwrap().deliveries;
            if deliveries.is_empty() {
                continue;
            }
            has_message = true;
            match self.behavior {
                Behavior::Blocked => (),
                Behavior::Failing => {
                    for delivery in deliveries {
                        let request = v2::ChangeInvisibleDurationRequest {
                            group: Some(resource(&self.group)),
                            topic: Some(resource(&self.topic)),
                            receipt_handle: delivery.receipt_handle,
                            invisible_duration: LONG.try_into().ok(),
                            ..Default::default()
                        };
                        connection.change_invisible(request).await.unwrap();
                    }
                }
                _ => drop(consumer.ack(&deliveries).await.unwrap()),
            }
            if self.behavior == Behavior::Stopped {
                return consumer.close().await;
            }
        }
    }

    async fn listen(self, mut client: amqp_client::Client) {
        let mut count = 0;
        loop {
            if !self.is_ready(count > 0).await {
                client.grant(count).await;
                continue;
            }
            // An idle link repeats its credit, which keeps the connection open.
            let Ok(transfer) = tokio::time::timeout(LONG / 30, client.receive(count + 1)).await
            else {
                continue;
            };
            transfer.unwrap();
            if self.behavior != Behavior::Blocked {
                client.settle(count, self.behavior != Behavior::Failing).await;
            }
            count += 1;
            if self.behavior == Behavior::Stopped {
                return client.close().await;
            }
        }
    }

    /// Checks that each view reports the same lag and number of retries.
    fn compare_views(&self, nodes: &[&Cluster], offset_lag: u64) -> Result<(), String> {
        let Self { group, topic, .. } = self;
        let node = nodes[0];
        let counts =
            |row: &Value| ["lag_count", "retry_count"].map(|name| row[name].as_u64().unwrap());
        let sum = |rows: Vec<[u64; 2]>| [0, 1].map(|index| rows.iter().map(|row| row[index]).sum());
        let rows = |list: &Value, key: &str| {
            sum(list
                .as_array()
                .unwrap()
                .iter()
                .filter(|row| row[key] == **group)
                .map(counts)
                .collect())
        };
        let scrape = |node: &&Cluster| {
            let page = node.nodes[0].http_get("/metrics");
            let label = format!("consumer_group=\"{group}\"");
            ["rocketmq_consumer_lag_messages{", "raftmq_consumer_retry_messages{"].map(|name| {
                let lines =
                    page.lines().filter(|line| line.starts_with(name) && line.contains(&label));
                lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
            })
        };
        let expected @ [lag, retries] =
            counts(&node.ok(&format!("group describe {group}"))["total"]);
        let sent_back = if self.protocol == Protocol::Remoting { retries } else { 0 };
        let topic_page = rows(&get(node, &format!("topics/{topic}/stats"))["groups"], "name");
        let mut views = vec![
            ("group list", [listed_lag(&node.ok("group list"), group), retries]),
            ("subscription list", rows(&node.ok("subscription list")["subscriptions"], "group")),
            ("console's list", rows(&get(node, "groups")["groups"], "name")),
            ("console's group", counts(&get(node, &self.path())["total"])),
            ("console's topic", topic_page.map(|count| count + sent_back)),
            ("metrics", sum(nodes.iter().map(scrape).collect())),
        ];
        if self.protocol == Protocol::Remoting {
            views.push(("mqadmin", [offset_lag + sent_back, retries]));
        }
        let is_plausible = match self.behavior {
            Behavior::Healthy => lag == 0,
            Behavior::Failing => lag > 0 && retries == lag,
            _ => lag > 0 && retries == 0,
        };
        let agree = is_plausible && views.iter().all(|(_, counts)| *counts == expected);
        agree.then_some(()).ok_or_else(|| format!("{group} has {expected:?}, and {views:?}"))
    }

    fn path(&self) -> String {
        format!("groups/{}", self.group.replace('%', "%25"))
    }
}

/// Returns the lag that `mqadmin consumerProgress` computes from the offsets of all brokers.
async fn offset_lag(cluster: &remoting::Cluster, group: &str) -> u64 {
    let mut lag = 0;
    for broker in cluster.brokers().await.unwrap() {
        let request = Frame::request(codes::GET_CONSUME_STATS).with("consumerGroup", group);
        let body = cluster.call_broker(&broker, request).await.unwrap().body;
        let sum = |key: &str| -> u64 {
            let values = str::from_utf8(&body).unwrap().split(key).skip(1);
            values.map(|rest| rest.split(',').next().unwrap().parse::<u64>().unwrap()).sum()
        };
        lag += sum("\"brokerOffset\":") - sum("\"consumerOffset\":");
    }
    lag
}

/// Creates a subject's topic and consumer group, and starts its clients.
async fn start(subject: &Subject, node: &Cluster, placement: &str, name_server: &Cluster) {
    let Subject { topic, group, .. } = subject;
    let endpoint = node.nodes[0].client();
    node.ok(&format!("topic create {topic} --queues 1 --broker-groups {placement}"));
    if subject.protocol == Protocol::Jms {
        let mut client = amqp_client::Client::connect(&endpoint, None).await.unwrap();
        client.attach_reader(topic, Reader::Consumer).await.unwrap();
        node.ok(&format!("group update {group} --backoff 10m"));
        tokio::spawn(subject.clone().listen(client));
    } else {
        node.ok(&format!("group create {group}"));
    }
    if subject.protocol == Protocol::Remoting {
        // A connection belongs to one client ID, so each consumer needs its own.
        let remoting = &Arc::new(remoting::Cluster::new(name_server.nodes[0].client()));
        for queue in remoting.queues(topic).await.unwrap().unwrap() {
            tokio::spawn(subject.clone().pull(RemoteQueue::new(remoting, topic, queue)));
        }
    } else if subject.protocol == Protocol::Grpc {
        tokio::spawn(subject.clone().receive(endpoint.clone()));
    }
    tokio::spawn(subject.clone().produce(endpoint));
}

fn check_all_views(name_server: &Cluster, nodes: &[&Cluster], placement: &str) {
    use Behavior::*;
    let runtime = Runtime::new().unwrap();
    let remoting = remoting::Cluster::new(name_server.nodes[0].client());
    let is_frozen = Arc::new(AtomicBool::new(false));
    let mut subjects = Vec::new();
    for protocol in [Protocol::Remoting, Protocol::Grpc, Protocol::Jms] {
        for behavior in [Healthy, Slow, Stopped, Failing, Blocked] {
            let topic = format!("{protocol:?}-{behavior:?}");
            let is_queue = protocol == Protocol::Jms;
            let group = if is_queue { names::queue_group(&topic) } else { topic.clone() };
            let subject =
                Subject { protocol, behavior, topic, group, is_frozen: is_frozen.clone() };
            runtime.block_on(start(&subject, nodes[0], placement, name_server));
            subjects.push(subject);
        }
    }
    let last = nodes[nodes.len() - 1];
    let diagnose = |subject: &Subject, read: &dyn Fn() -> Value| {
        eventually(&format!("the diagnosis of {} is right", subject.group), || {
            let diagnosis = read();
            println!("{}: {diagnosis}", subject.group);
            diagnosis["cause"].as_str()?.contains(subject.expected_cause()).then_some(())
        });
    };
    std::thread::scope(|scope| {
        for subject in &subjects {
            let line = format!("doctor lag {}", subject.group);
            let path = format!("{}/diagnosis", subject.path());
            scope.spawn(move || diagnose(subject, &|| last.ok(&line)));
            scope.spawn(move || diagnose(subject, &|| get(last, &path)));
        }
    });

    is_frozen.store(true, Ordering::Relaxed);
    for subject in &subjects {
        eventually("all views agree", || {
            let offset_lag = runtime.block_on(offset_lag(&remoting, &subject.group));
            subject.compare_views(nodes, offset_lag).inspect_err(|text| println!("{text}")).ok()
        });
    }
    let topics = |line| last.ok(line)["topics"].to_string();
    assert!(!topics("topic list").contains(names::RETRY_PREFIX));
    assert!(topics("topic list --all").contains(names::RETRY_PREFIX));
}

#[tokio::test]
async fn follower_keeps_reporting_its_jms_consumer_to_the_leader() {
    let cluster = Cluster::start(3);
    cluster.ok("topic create jobs");
    let follower = cluster.nodes[(cluster.leader() + 1) % 3].client();
    let mut client = amqp_client::Client::connect(&follower, None).await.unwrap();
    client.attach_reader("jobs", Reader::Consumer).await.unwrap();
    let line = format!("group describe {}", names::queue_group("jobs"));
    let silence_ms = || cluster.ok(&line)["clients"][0]["last_seen_ms_ago"].as_u64();
    eventually("the first report is old", || silence_ms().filter(|ms| *ms > 10_000));
    eventually("the follower reports again", || silence_ms().filter(|ms| *ms < 10_000));
}

#[test]
fn all_views_of_the_lag_agree_in_one_broker_group() {
    let BrokerGroups { name_servers, a, .. } = &BrokerGroups::start();
    check_all_views(name_servers, &[a], "a");
}

#[test]
fn all_views_of_the_lag_agree_in_two_broker_groups() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    let BrokerGroups { name_servers, a, b } = &broker_groups;
    check_all_views(name_servers, &[a, b], "a,b");
}

#[test]
fn neither_a_reset_nor_a_purge_counts_as_consumption() {
    let BrokerGroups { name_servers: _name_servers, a, .. } = &BrokerGroups::start();
    let traffic = || get(a, "topics/t/traffic?range_ms=300000");
    let assert_no_consumption = || {
        let now_ms = traffic()["to_ms"].as_u64().unwrap();
        let samples = eventually("a later sample exists", || {
            let mut samples = traffic()["samples"].as_array()?.clone();
            samples.retain(|sample| sample["received_per_second"].is_number());
            (samples.last()?["time_ms"].as_u64()? > now_ms + 2000).then_some(samples)
        });
        assert!(samples.iter().all(|sample| sample["received_per_second"] == 0.0), "{samples:?}");
    };
    a.ok("topic create t");
    a.ok("group create g");
    a.ok("subscription create g --topic t");
    for line in ["group reset-offset g --topic t --to latest --execute", "topic purge t --execute"]
    {
        client("message send t backlog --count 50", &a.nodes[0].client());
        assert_no_consumption();
        a.ok(line);
        assert_no_consumption();
    }
}

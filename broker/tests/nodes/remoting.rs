//! Tests of the remoting protocol with hand-written frames, for cases that the official clients
//! cannot be made to produce.

mod admin_tools;
mod failover;
mod leniency;
mod locks;
mod retries;
mod transactions;

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use raftmq_proto::remoting::record::{BatchMessage, Record, encode_batch};
use raftmq_proto::remoting::{Frame, codes, properties, read_frame};
use raftmq_proto::{raftmq as wire, v2};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::cluster;
use crate::cluster::{Cluster, TEST_TIMEOUT, wait_for, wait_for_ok};

/// The bit in the `sysFlag` of a pull that enables long polling.
const FLAG_SUSPEND: i64 = 2;
/// The bit in the `sysFlag` of a pull that marks the request as containing a subscription.
const FLAG_SUBSCRIPTION: i64 = 4;
/// The time for which a client relies on a lock without renewing it.
const CLIENT_LOCK_TTL: Duration = Duration::from_secs(30);

fn request_frame(code: i32, fields: &[(&str, String)], body: impl Into<Vec<u8>>) -> Frame {
    let request = Frame::request(code).with_body(body.into());
    fields.iter().fold(request, |request, (name, value)| request.with(name, value))
}

struct Client(TcpStream);

impl Client {
    async fn new(cluster: &Cluster) -> Self {
        Self(TcpStream::connect(cluster.address(0)).await.unwrap())
    }

    async fn connect(cluster: &Cluster, node: usize) -> Self {
        Self(TcpStream::connect(cluster.address(node)).await.unwrap())
    }

    /// Closes the connection and waits until the node has noticed.
    async fn close(mut self) {
        self.0.shutdown().await.unwrap();
        while let Ok(Some(_)) = read_frame(&mut self.0, |_| true).await {}
    }

    /// Returns whether the client `id` gets the lock of a queue of topic `t` for `group`.
    async fn gets_lock(&mut self, group: &str, id: &str, queue_id: u32) -> bool {
        let queue = json!({ "topic": "t", "brokerName": "broker-a", "queueId": queue_id });
        let lock = json!({ "consumerGroup": group, "clientId": id, "mqSet": [queue] }).to_string();
        let response = self.lock(&lock).await;
        assert_eq!(response.code, codes::SUCCESS, "{}", response.remark);
        let locked: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
        !locked["lockOKMQSet"].as_array().unwrap().is_empty()
    }

    async fn invoke(
        &mut self,
        code: i32,
        fields: &[(&str, String)],
        body: impl Into<Vec<u8>>,
    ) -> Frame {
        let request = request_frame(code, fields, body);
        cluster::invoke(&mut self.0, &request).await
    }

    /// Retries a request while the leader is missing or slow. Any other error fails the test.
    async fn invoke_with_retry(
        &mut self,
        code: i32,
        fields: &[(&str, String)],
        body: &str,
    ) -> Frame {
        let request = request_frame(code, fields, body);
        let response = cluster::invoke_with_retry(&mut self.0, &request).await;
        assert_eq!(response.code, codes::SUCCESS, "{response:?}");
        response
    }

    /// Waits for a notification or a response with the given code.
    async fn wait_for_frame(&mut self, code: i32) -> Frame {
        cluster::read_frame_where(&mut self.0, |frame| frame.code == code).await
    }

    async fn send(&mut self, topic: &str, properties: &[(&str, &str)], body: &str) -> Frame {
        let text = |(name, value): &(&str, &str)| format!("{name}\u{1}{value}\u{2}");
        let properties = properties.iter().map(text).collect();
        let fields = [("topic", topic.into()), ("queueId", "0".into()), ("properties", properties)];
        self.invoke(codes::SEND_MESSAGE, &fields, body).await
    }

    async fn pull(&mut self, topic: &str, offset: i64, flags: i64) -> (Frame, Vec<Record>) {
        let fields = [
            ("topic", topic.into()),
            ("consumerGroup", "g".into()),
            ("queueId", "0".into()),
            ("queueOffset", offset.to_string()),
            ("maxMsgNums", "32".into()),
            ("sysFlag", flags.to_string()),
            ("suspendTimeoutMillis", "5000".into()),
            ("subscription", "*".into()),
        ];
        let response = self.invoke(codes::PULL_MESSAGE, &fields, "").await;
        let records = Record::decode_all(response.body.clone()).unwrap();
        (response, records)
    }

    async fn bodies(&mut self, topic: &str) -> Vec<String> {
        let (_, records) = self.pull(topic, 0, FLAG_SUBSCRIPTION).await;
        records.iter().map(|record| String::from_utf8(record.body.to_vec()).unwrap()).collect()
    }

    /// Waits for the message at `offset` in the retry topic of group `g`.
    async fn wait_for_retry(&mut self, offset: i64) -> Record {
        wait_for_ok(&format!("there is a retry at offset {offset}"), async || {
            let (response, records) = self.pull("%RETRY%g", offset, FLAG_SUBSCRIPTION).await;
            records.into_iter().next().ok_or(response)
        })
        .await
    }

    /// Queries messages by unique key, as RocketMQ's admin tools do.
    async fn find(&mut self, topic: &str, id: &str) -> Vec<Record> {
        let fields =
            [("topic", topic.into()), ("key", id.into()), ("_UNIQUE_KEY_QUERY", "true".into())];
        Record::decode_all(self.invoke(codes::QUERY_MESSAGE, &fields, "").await.body).unwrap()
    }

    async fn send_back(&mut self, record: &Record) -> i32 {
        let fields = [
            ("group", "g".into()),
            ("originTopic", "t".into()),
            ("offset", record.physical_offset.to_string()),
            // Level 1 is a delay of one second.
            ("delayLevel", "1".into()),
        ];
        self.invoke(codes::CONSUMER_SEND_MSG_BACK, &fields, "").await.code
    }

    /// Commits `offset`, and returns the offset at which the group would then resume.
    async fn commit(&mut self, offset: u64) -> String {
        let queue: [(&str, String); 3] =
            [("topic", "t".into()), ("consumerGroup", "g".into()), ("queueId", "0".into())];
        let fields = [&queue[..], &[("commitOffset", offset.to_string())]].concat();
        self.invoke_with_retry(codes::UPDATE_CONSUMER_OFFSET, &fields, "").await;
        self.invoke(codes::QUERY_CONSUMER_OFFSET, &queue, "").await.field("offset").to_owned()
    }

    /// Locks queues. Like an orderly consumer, it retries if the request times out.
    async fn lock(&mut self, body: &str) -> Frame {
        let request = request_frame(codes::LOCK_BATCH_MQ, &[], body);
        cluster::invoke_with_retry(&mut self.0, &request).await
    }

    /// Returns the JSON list of the client IDs that share the queues of group `g`.
    async fn members(&mut self) -> String {
        self.members_of("g").await
    }

    async fn members_of(&mut self, group: &str) -> String {
        let group = [("consumerGroup", group.to_owned())];
        let listed = self.invoke(codes::GET_CONSUMER_LIST_BY_GROUP, &group, "").await;
        String::from_utf8(listed.body.to_vec()).unwrap()
    }

    /// Waits until the members of group `g` are exactly `ids`. Returns the time of the first
    /// response with a different list, if there was one.
    async fn wait_for_members(&mut self, ids: &[&str]) -> Option<Instant> {
        let mut first_wrong = None;
        let group = [("consumerGroup", "g".to_owned())];
        wait_for_ok(&format!("the members are {ids:?}"), async || {
            let response = self.invoke(codes::GET_CONSUMER_LIST_BY_GROUP, &group, "").await;
            if response.code == codes::SUCCESS {
                let listed: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
                if listed["consumerIdList"] == json!(ids) {
                    return Ok(first_wrong);
                }
                first_wrong = first_wrong.or(Some(Instant::now()));
            }
            Err(response)
        })
        .await
    }

    /// Waits for a route that has the broker at the leader, and its spare names at all other nodes
    /// except `dead`. Returns the route and the node index of each name.
    async fn wait_for_route(
        &mut self,
        cluster: &Cluster,
        topic: &str,
        dead: Option<usize>,
    ) -> (serde_json::Value, Vec<usize>) {
        let fields = [("topic", topic.to_owned())];
        wait_for_ok("the route has the expected nodes", async || {
            let response = self.invoke(codes::GET_ROUTEINFO_BY_TOPIC, &fields, "").await;
            let leader = cluster.leader().await;
            // A follower may not have the topic yet.
            let route: serde_json::Value =
                serde_json::from_slice(&response.body).unwrap_or_default();
            let node_of = |name: usize| {
                let address = route["brokerDatas"][name]["brokerAddrs"]["0"].as_str();
                (0..3).find(|node| address == Some(cluster.address(*node)))
            };
            let nodes: Vec<usize> = (0..3).filter_map(node_of).collect();
            let unused: Vec<usize> = (0..3).filter(|node| !nodes.contains(node)).collect();
            if nodes.len() == 3 && nodes[0] == leader && unused == dead.as_slice() {
                return Ok((route, nodes));
            }
            Err(format!("expected leader {leader} and all nodes except {dead:?}: {response:?}"))
        })
        .await
    }

    async fn heartbeat(&mut self, id: &str, tag: &str, version: i64) {
        let subscription = json!({ "topic": "t", "subString": tag, "subVersion": version });
        let consumer = json!({ "groupName": "g", "subscriptionDataSet": [subscription] });
        let heartbeat = json!({ "clientID": id, "consumerDataSet": [consumer] }).to_string();
        assert_eq!(self.invoke(codes::HEART_BEAT, &[], heartbeat).await.code, codes::SUCCESS);
    }
}

/// Starts one node with a topic `t` and a group `g`, and connects a client.
async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "g").await;
    let client = Client::new(&cluster).await;
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_send_of_a_reused_message_object_is_stored() {
    let (_cluster, mut client) = start().await;
    for body in ["a", "a", "b", "b", "a"] {
        let sent = client.send("t", &[("UNIQ_KEY", "one")], body).await;
        assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    }
    assert_eq!(client.bodies("t").await, ["a", "a", "b", "b", "a"]);

    let delayed = [("UNIQ_KEY", "two"), ("DELAY", "5")];
    let sent = client.send("t", &delayed, "c").await;
    let recall = [("topic", "t".into()), ("recallHandle", sent.field("recallHandle").into())];
    assert_eq!(client.invoke(codes::RECALL_MESSAGE, &recall, "").await.code, codes::SUCCESS);
    assert_eq!(client.send("t", &[("UNIQ_KEY", "two")], "c").await.code, codes::SUCCESS);
    assert_eq!(client.bodies("t").await[5..], ["c"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_can_be_retried_with_the_same_message_id() {
    const COMMIT: &str = "8";
    const ROLLBACK: &str = "12";
    let (_cluster, mut client) = start().await;
    for (body, decision) in
        [("a", ROLLBACK), ("a", ROLLBACK), ("a", COMMIT), ("a", COMMIT), ("b", COMMIT)]
    {
        let sent = client.send("t", &[("TRAN_MSG", "true"), ("UNIQ_KEY", "one")], body).await;
        let end = [
            ("topic", "t".into()),
            ("msgId", "one".into()),
            ("transactionId", sent.field("transactionId").into()),
            ("commitOrRollback", decision.into()),
        ];
        let ended = client.invoke(codes::END_TRANSACTION, &end, "").await;
        assert_eq!(ended.code, codes::SUCCESS, "{}", ended.remark);
    }
    assert_eq!(client.bodies("t").await, ["a", "a", "b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_resent_batch_is_stored_although_the_node_of_its_first_send_has_failed() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.wait_for_convergence().await;
    let leader = cluster.leader().await;
    let failing = (leader + 1) % 3;
    let mut broken = Client::connect(&cluster, failing).await;
    let mut client = Client::connect(&cluster, (leader + 2) % 3).await;
    let batch = ["a", "b"].map(|body| BatchMessage {
        flag: 0,
        body: body.into(),
        properties: format!("UNIQ_KEY\u{1}id of {body}\u{2}"),
    });
    let fields = [("topic", "t".into()), ("queueId", "0".into()), ("batch", "true".into())];
    let sent = broken.invoke(codes::SEND_MESSAGE, &fields, encode_batch(&batch)).await;
    assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    broken.close().await;
    cluster.stop_node(failing).await;
    let sent = client.invoke(codes::SEND_MESSAGE, &fields, encode_batch(&batch)).await;
    assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    assert_eq!(Client::connect(&cluster, leader).await.bodies("t").await, ["a", "b", "a", "b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_object_that_is_sent_again_after_a_restart_is_stored() {
    let (mut cluster, mut client) = start().await;
    for (id, body) in [("one", "on"), ("one", "off"), ("two", "retried")] {
        assert_eq!(client.send("t", &[("UNIQ_KEY", id)], body).await.code, codes::SUCCESS);
    }
    cluster.stop_all().await;
    cluster.start_node(0).await;
    cluster.wait_until_ready().await;
    let mut client = Client::new(&cluster).await;
    for (id, body) in [("two", "retried"), ("one", "on")] {
        assert_eq!(client.send("t", &[("UNIQ_KEY", id)], body).await.code, codes::SUCCESS);
    }
    assert_eq!(client.bodies("t").await, ["on", "off", "retried", "retried", "on"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sends_wait_in_order_at_a_rate_limit_without_blocking_other_topics() {
    const RATE: i32 = 10;
    const COUNT: i32 = 600;
    let cluster = Cluster::start_with(1, cluster::use_default_remoting_timeout).await;
    cluster.create_topic_and_group("t", "g").await;
    let mut client = Client::new(&cluster).await;
    let limited = wire::CreateTopicRequest {
        name: "limited".into(),
        settings: Some(wire::TopicSettings {
            send_rate_max: Some(RATE as u32),
            ..Default::default()
        }),
        ..Default::default()
    };
    cluster.admin(0).await.create_topic(limited).await.unwrap();
    // More sends than a connection may have in flight are followed by one to another topic.
    let sends = (0..=COUNT).flat_map(|number| {
        let topic = if number < COUNT { "limited" } else { "t" };
        let mut request = Frame::request(codes::SEND_MESSAGE).with("topic", topic);
        request.opaque = number;
        request.with_body(number.to_string()).encode()
    });
    client.0.write_all(&sends.collect::<Vec<u8>>()).await.unwrap();
    let mut stored = Vec::new();
    for _ in 0..=COUNT {
        let response = read_frame(&mut client.0, |_| true).await.unwrap().unwrap();
        match response.code {
            codes::SUCCESS => stored.push((response.opaque, response.int_field("queueOffset"))),
            code => assert_eq!(code, codes::SERVICE_NOT_AVAILABLE, "{response:?}"),
        }
    }
    let other_topic = stored.iter().position(|(number, _)| *number == COUNT).unwrap();
    stored.remove(other_topic);
    assert!(other_topic < stored.len(), "the other topic waited for the held sends");
    assert!(stored.is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1), "{stored:?}");
    // The first second's worth needs no wait.
    assert!((2 * RATE..COUNT / 2).contains(&(stored.len() as i32)), "{stored:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn pipelined_sends_each_keep_their_queue_and_response() {
    const EMPTY: i32 = 7;
    let cluster = Cluster::start_with(3, |config| config.spare_names = true).await;
    cluster.create_topic_and_group("t", "g").await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut client = Client(TcpStream::connect(cluster.address(follower)).await.unwrap());
    client.wait_for_route(&cluster, "t", None).await;
    let sends = |numbers: std::ops::Range<i32>| -> Vec<u8> {
        let send = |number: i32| {
            let body = if number == EMPTY { String::new() } else { format!("{number:01000}") };
            let request = Frame::request(codes::SEND_MESSAGE);
            let mut request =
                request.with("topic", "t").with("queueId", number % 2).with_body(body);
            request.opaque = number;
            request.encode()
        };
        numbers.flat_map(send).collect()
    };
    client.0.write_all(&sends(0..40)).await.unwrap();
    let mut first_queue = vec![-1; 20];
    for _ in 0..40 {
        let response = read_frame(&mut client.0, |_| true).await.unwrap().unwrap();
        if response.opaque == EMPTY {
            assert_eq!(response.code, codes::MESSAGE_ILLEGAL);
            continue;
        }
        assert_eq!(
            response.int_field("queueId"),
            Some((response.opaque % 2).into()),
            "{response:?}"
        );
        if response.opaque % 2 == 0 {
            first_queue[response.int_field("queueOffset").unwrap() as usize] = response.opaque;
        }
    }
    let mut reader =
        Client(TcpStream::connect(cluster.address(cluster.leader().await)).await.unwrap());
    let bodies = reader.bodies("t").await;
    assert_eq!(
        bodies.iter().map(|body| body.parse::<i32>().unwrap()).collect::<Vec<_>>(),
        first_queue
    );

    // A client that needs no response closes its connection right after sending.
    client.0.write_all(&sends(40..41)).await.unwrap();
    drop(client);
    assert_eq!(reader.pull("t", 20, FLAG_SUBSCRIPTION | FLAG_SUSPEND).await.1.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_trace_topic_is_created_automatically() {
    let (_cluster, mut client) = start().await;
    let sent = client.send("RMQ_SYS_TRACE_TOPIC", &[], "trace").await;
    assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    assert_eq!(client.bodies("RMQ_SYS_TRACE_TOPIC").await, ["trace"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_offset_can_be_searched_by_timestamp() {
    let (_cluster, mut client) = start().await;
    client.send("t", &[], "old").await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let between = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    client.send("t", &[], "young").await;
    let time_ms = between.as_millis().to_string();
    let fields = [("topic", "t".into()), ("queueId", "0".into()), ("timestamp", time_ms)];
    let found = client.invoke(codes::SEARCH_OFFSET_BY_TIMESTAMP, &fields, "").await;
    assert_eq!((found.code, found.field("offset")), (codes::SUCCESS, "1"), "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_topic_keeps_the_latest_message_of_a_key() {
    let (cluster, mut client) = start().await;
    let table = wire::CreateTopicRequest {
        name: "table".into(),
        queue_count: 1,
        settings: Some(wire::TopicSettings { compacted: Some(true), ..Default::default() }),
        ..Default::default()
    };
    cluster.admin(0).await.create_topic(table).await.unwrap();
    for body in ["a", "b", "c"] {
        // The producer reuses one message object, so the ID stays the same.
        let sent = client.send("table", &[("UNIQ_KEY", "one"), ("KEYS", "k")], body).await;
        assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    }
    assert_eq!(client.bodies("table").await, ["c"]);
    for keys in ["", "k l"] {
        let rejected = client.send("table", &[("KEYS", keys)], "x").await;
        assert_eq!(rejected.code, codes::MESSAGE_ILLEGAL, "{rejected:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_message_that_is_sent_back_is_redelivered() {
    let (mut cluster, mut client) = start().await;
    // Both messages have the same ID, as if they had been forwarded from another topic.
    for body in ["a", "b"] {
        client.send("t", &[("UNIQ_KEY", "one")], body).await;
    }
    let (_, records) = client.pull("t", 0, FLAG_SUBSCRIPTION).await;
    for record in &records {
        assert_eq!(client.send_back(record).await, codes::SUCCESS);
    }
    let retries = [client.wait_for_retry(0).await, client.wait_for_retry(1).await];
    assert_eq!(retries.each_ref().map(|record| record.reconsume_times), [1, 1]);
    assert_eq!(client.send_back(&retries[0]).await, codes::SUCCESS);
    assert_eq!(client.wait_for_retry(2).await.reconsume_times, 2);

    // The group rewinds, and the same message fails again.
    client.commit(2).await;
    client.commit(0).await;
    assert_eq!(client.send_back(&records[0]).await, codes::SUCCESS);
    client.wait_for_retry(3).await;

    // Admin tools query a retry by the original message ID, which is the ID that they display.
    assert_eq!(client.find("%RETRY%g", "one").await[0].queue_offset, 3);

    // The broker uses the log index of the last rewind to tell a new send-back from a duplicate. A
    // restart loses that index, which must not make the next send-back look like a duplicate.
    client.commit(2).await;
    client.commit(0).await;
    cluster.stop_node(0).await;
    cluster.start_node(0).await;
    cluster.wait_until_ready().await;
    let mut client = Client::new(&cluster).await;
    assert_eq!(client.send_back(&records[0]).await, codes::SUCCESS);
    client.wait_for_retry(4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_and_half_messages_are_found_by_id() {
    let (_cluster, mut client) = start().await;
    for (id, property) in [("late", ("DELAY", "5")), ("half", ("TRAN_MSG", "true"))] {
        let sent = client.send("t", &[("UNIQ_KEY", id), property], id).await;
        assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
        let found = client.find("t", id).await;
        assert_eq!(found.iter().map(|record| &*record.body).collect::<Vec<_>>(), [id.as_bytes()]);
        assert!(found[0].queue_offset > 0, "tools would show the message as consumed");
    }
    assert!(client.bodies("t").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn properties_are_limited_to_the_length_that_clients_can_decode() {
    const MAX: usize = i16::MAX as usize;
    let (_cluster, mut client) = start().await;
    // This value makes the encoded properties exactly `MAX` bytes long. Each space in the literal
    // stands for a one-byte separator.
    let value = "v".repeat(MAX - "UNIQ_KEY one k  ".len());
    let longer = format!("{value}v");
    for (value, code) in [(&longer, codes::MESSAGE_ILLEGAL), (&value, codes::SUCCESS)] {
        let sent = client.send("t", &[("UNIQ_KEY", "one"), ("k", value.as_str())], "x").await;
        assert_eq!(sent.code, code, "{}", sent.remark);
    }
    // The broker adds system properties, especially to retries, and the result must still fit.
    let (_, records) = client.pull("t", 0, FLAG_SUBSCRIPTION).await;
    assert_eq!(client.send_back(&records[0]).await, codes::SUCCESS);
    let retry = client.wait_for_retry(0).await;
    for record in [&records[0], &retry] {
        assert!(record.properties.len() <= MAX, "{} bytes", record.properties.len());
        assert_eq!(properties::parse(&record.properties).get("k"), Some(&value));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_does_not_match_its_compression_flag_is_rejected() {
    let (_cluster, mut client) = start().await;
    let fields = [("topic", "t".into()), ("queueId", "0".into()), ("sysFlag", "1".into())];
    let sent = client.invoke(codes::SEND_MESSAGE, &fields, "x").await;
    assert_eq!(sent.code, codes::MESSAGE_ILLEGAL, "{}", sent.remark);
}

/// `raftmq migrate` creates dead-letter topics in order to copy dead letters into them.
#[tokio::test(flavor = "multi_thread")]
async fn the_dead_letter_topic_of_an_existing_group_can_be_created() {
    let (_cluster, mut client) = start().await;
    for (topic, code) in [("%DLQ%g", codes::SUCCESS), ("%DLQ%nobody", codes::TOPIC_NOT_EXIST)] {
        for request in [codes::UPDATE_AND_CREATE_TOPIC, codes::GET_ROUTEINFO_BY_TOPIC] {
            let response = client.invoke(request, &[("topic", topic.into())], "").await;
            assert_eq!(response.code, code, "{topic}: {}", response.remark);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_polling_pull_respects_a_changed_filter() {
    let (cluster, mut client) = start().await;
    client.heartbeat("c", "old", 1).await;
    let mut producer = Client::new(&cluster).await;
    let mut consumer = Client::new(&cluster).await;
    let pulling = tokio::spawn(async move { consumer.pull("t", 0, FLAG_SUSPEND).await });
    cluster.wait_for_waiting_pull().await;
    client.heartbeat("c", "new", 2).await;
    producer.send("t", &[("TAGS", "new")], "x").await;
    let (response, records) = pulling.await.unwrap();
    if records.is_empty() {
        assert_eq!(response.field("nextBeginOffset"), "0", "the pull skipped a message");
    }
    let (response, records) = client.pull("t", 0, FLAG_SUSPEND).await;
    assert_eq!(records.len(), 1, "{response:?}");
}

/// As long as a disconnected member is listed, the other members do not take over its queues.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_disconnects_during_long_polling_leaves_immediately() {
    let (cluster, mut member) = start().await;
    member.heartbeat("living", "*", 1).await;
    let mut other = Client::new(&cluster).await;
    let pull = Frame::request(codes::PULL_MESSAGE)
        .with("topic", "t")
        .with("consumerGroup", "g")
        .with("queueId", 0)
        .with("queueOffset", 0)
        .with("maxMsgNums", 32)
        .with("sysFlag", FLAG_SUSPEND | FLAG_SUBSCRIPTION)
        .with("suspendTimeoutMillis", 20_000)
        .with("subscription", "*");
    let heartbeat = json!({ "clientID": "dying", "consumerDataSet": [{ "groupName": "g" }] });
    let heartbeat = Frame::request(codes::HEART_BEAT).with_body(heartbeat.to_string());
    for request in [pull, heartbeat] {
        other.0.write_all(&request.encode()).await.unwrap();
    }
    // The broker sends nothing after this notification, so no failed write can reveal the
    // disconnect.
    other.wait_for_frame(codes::NOTIFY_CONSUMER_IDS_CHANGED).await;
    let mut is_listed = async || member.members().await.contains("dying");
    assert!(is_listed().await);
    drop(other);
    let since = Instant::now();
    wait_for("the member has left", async || !is_listed().await).await;
    assert!(since.elapsed() < Duration::from_secs(10), "the pending pull kept the member listed");
}

/// The follower must tell the leader that the old ID is gone. Otherwise the leader would list it as
/// a member for more than a minute.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_changes_its_id_counts_as_one_member() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    let leader = cluster.leader().await;
    let follower = cluster.address((leader + 1) % 3);
    let mut client = Client(TcpStream::connect(follower).await.unwrap());
    for id in ["before", "now"] {
        client.heartbeat(id, "*", 1).await;
        client.wait_for_members(&[id]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_lists_the_same_members_for_overlapping_groups() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.create_topic_and_group("u", "h").await;
    let mut clients = Vec::new();
    let joining = [("a", vec!["g", "h"]), ("b", vec!["g"]), ("c", vec!["h"])];
    for (node, (id, groups)) in joining.into_iter().enumerate() {
        let mut client = Client(TcpStream::connect(cluster.address(node)).await.unwrap());
        let consumers: Vec<_> = groups.iter().map(|name| json!({ "groupName": name })).collect();
        let heartbeat = json!({ "clientID": id, "consumerDataSet": consumers }).to_string();
        assert_eq!(client.invoke(codes::HEART_BEAT, &[], heartbeat).await.code, codes::SUCCESS);
        clients.push(client);
    }
    for (group, ids) in [("g", ["a", "b"]), ("h", ["a", "c"])] {
        let expected = json!({ "consumerIdList": ids }).to_string();
        // A follower responds to a heartbeat before it reports the client to the leader.
        let are_listed = async || clients[0].members_of(group).await == expected;
        wait_for(&format!("the members of group {group} are {ids:?}"), are_listed).await;
        for client in &mut clients {
            assert_eq!(client.members_of(group).await, expected);
        }
    }
}

/// Two applications on one machine have the same client ID if they use the same instance name.
#[tokio::test(flavor = "multi_thread")]
async fn processes_that_share_a_client_id_keep_their_group_memberships() {
    let cluster = Cluster::start(3).await;
    let mut processes = Vec::new();
    for (node, group) in [(0, "g"), (0, "h"), (1, "i"), (2, "j")] {
        cluster.create_topic_and_group(group, group).await;
        let mut client = Client(TcpStream::connect(cluster.address(node)).await.unwrap());
        let heartbeat = json!({ "clientID": "same", "consumerDataSet": [{ "groupName": group }] });
        let response = client.invoke(codes::HEART_BEAT, &[], heartbeat.to_string()).await;
        assert_eq!(response.code, codes::SUCCESS);
        processes.push(client);
    }
    let only = json!({ "consumerIdList": ["same"] }).to_string();
    // Check the newest member first: a bug would evict the others once the leader has registered
    // it.
    for group in ["j", "i", "h", "g"] {
        let is_listed = async || processes[0].members_of(group).await == only;
        wait_for(&format!("group {group} has its member"), is_listed).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_remoting_consumer_in_a_grpc_group_gets_an_explanatory_error() {
    let (cluster, mut late) = start().await;
    let heartbeat = v2::HeartbeatRequest {
        group: Some(cluster::resource("g")),
        client_type: v2::ClientType::SimpleConsumer.into(),
    };
    let mut first = cluster.client(0).await;
    let response = first.heartbeat(cluster::request(heartbeat, TEST_TIMEOUT)).await.unwrap();
    assert_eq!(cluster::code(&response.into_inner().status), v2::Code::Ok);
    // The group uses the protocol of its earliest member, and join times are in milliseconds.
    tokio::time::sleep(Duration::from_millis(5)).await;
    late.heartbeat("late", "*", 1).await;
    let group = [("consumerGroup", "g".to_owned())];
    let rejected = late.invoke(codes::GET_CONSUMER_LIST_BY_GROUP, &group, "").await;
    assert_ne!(rejected.code, codes::SUCCESS, "{rejected:?}");
    assert!(rejected.remark.contains("move the others to a separate group"), "{rejected:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_unregister_another_client() {
    let (cluster, mut client) = start().await;
    client.heartbeat("c", "*", 1).await;
    let mut other = Client::new(&cluster).await;
    other.heartbeat("other", "*", 1).await;
    let fields = [("clientID", "c".into()), ("consumerGroup", "g".into())];
    other.invoke(codes::UNREGISTER_CLIENT, &fields, "").await;
    let members = client.members().await;
    assert!(members.contains(r#""c""#) && members.contains(r#""other""#), "{members}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_without_committed_offsets_is_notified_of_a_reset() {
    let (cluster, mut member) = start().await;
    member.heartbeat("c", "*", 1).await;
    let mut cpp = Client::new(&cluster).await;
    let heartbeat = json!({ "clientID": "cpp", "consumerDataSet": [{ "groupName": "g" }] });
    let mut heartbeat = Frame::request(codes::HEART_BEAT).with_body(heartbeat.to_string());
    heartbeat.language = "CPP".to_owned();
    cpp.0.write_all(&heartbeat.encode()).await.unwrap();
    cpp.wait_for_frame(codes::SUCCESS).await;

    let mut tool = Client::new(&cluster).await;
    let fields = [("topic", "t".into()), ("group", "g".into()), ("timestamp", "0".into())];
    let reset = tool.invoke(codes::INVOKE_BROKER_TO_RESET_OFFSET, &fields, "").await;
    assert_eq!(reset.code, codes::SUCCESS, "{}", reset.remark);
    member.wait_for_frame(codes::RESET_CONSUMER_CLIENT_OFFSET).await;
    let notification = cpp.wait_for_frame(codes::RESET_CONSUMER_CLIENT_OFFSET).await;
    let offsets: serde_json::Value = serde_json::from_slice(&notification.body).unwrap();
    assert_eq!(offsets["offsetTable"][0]["brokerName"], "broker-a", "{offsets}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unforced_offset_reset_does_not_skip_messages() {
    let (_cluster, mut tool) = start().await;
    tool.send("t", &[], "x").await;
    for (time, force, code) in [
        ("0", "true", codes::SUCCESS),
        ("-1", "false", codes::SYSTEM_ERROR),
        ("-1", "true", codes::SUCCESS),
        ("0", "false", codes::SUCCESS),
    ] {
        let fields = [
            ("topic", "t".into()),
            ("group", "g".into()),
            ("timestamp", time.into()),
            ("isForce", force.into()),
        ];
        let reset = tool.invoke(codes::INVOKE_BROKER_TO_RESET_OFFSET, &fields, "").await;
        assert_eq!(reset.code, code, "{time}, {force}: {}", reset.remark);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn end_transaction_accepts_a_topic_without_its_namespace() {
    let (cluster, mut client) = start().await;
    cluster.create_topic_and_group("space%t", "space%g").await;
    let sent = client.send("space%t", &[("TRAN_MSG", "true"), ("UNIQ_KEY", "one")], "x").await;
    let log_offset = i64::from_str_radix(&sent.field("msgId")[16..], 16).unwrap();
    let end = [
        // Without the namespace, this name belongs to a different topic.
        ("topic", "t".into()),
        ("msgId", "one".into()),
        ("commitLogOffset", log_offset.to_string()),
        ("commitOrRollback", "8".into()),
    ];
    let ended = client.invoke(codes::END_TRANSACTION, &end, "").await;
    assert_eq!(ended.code, codes::SUCCESS, "{}", ended.remark);
    assert_eq!(client.bodies("space%t").await, ["x"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_send_addressed_to_another_broker_group_is_accepted() {
    let (_cluster, mut client) = start().await;
    let fields = [("topic", "t".into()), ("queueId", "0".into()), ("bname", "broker-b".into())];
    let sent = client.invoke(codes::SEND_MESSAGE, &fields, "x").await;
    assert_eq!(sent.code, codes::SUCCESS, "{}", sent.remark);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_recreated_topic_is_read_from_the_start() {
    let (cluster, mut client) = start().await;
    for number in 0..3 {
        client.send("t", &[], &number.to_string()).await;
    }
    let (_, records) = client.pull("t", 0, FLAG_SUBSCRIPTION).await;
    let delete = wire::DeleteTopicRequest { name: "t".into(), execute: true };
    cluster.admin(0).await.delete_topic(delete).await.unwrap();
    let create = wire::CreateTopicRequest { name: "t".into(), ..Default::default() };
    cluster.admin(0).await.create_topic(create).await.unwrap();
    client.send("t", &[], "new").await;
    let (response, _) = client.pull("t", 3, FLAG_SUBSCRIPTION).await;
    assert_eq!((response.code, response.field("nextBeginOffset")), (codes::PULL_OFFSET_MOVED, "0"));
    // The offset of the old message now belongs to another message, so sending it back must fail. A
    // real client then sends its own copy to the retry topic.
    assert_ne!(client.send_back(&records[0]).await, codes::SUCCESS);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_late_commit_of_a_departed_member_does_not_rewind_the_group() {
    let (cluster, mut tool) = start().await;
    for body in ["a", "b", "c"] {
        tool.send("t", &[], body).await;
    }
    let mut departed = Client::new(&cluster).await;
    let mut remaining = Client::new(&cluster).await;
    departed.heartbeat("left", "*", 1).await;
    remaining.heartbeat("stays", "*", 1).await;
    let leave = |id: &str| [("clientID", id.to_owned()), ("consumerGroup", "g".to_owned())];
    departed.invoke(codes::UNREGISTER_CLIENT, &leave("left"), "").await;
    assert_eq!(remaining.commit(2).await, "2");
    assert_eq!(departed.commit(1).await, "2", "a late commit rewound the group");
    assert_eq!(departed.commit(3).await, "3", "the final commit of the departed member was lost");
    assert_eq!(remaining.commit(2).await, "2", "a current member must be able to seek backwards");
    // A tool may share its connection with a consumer of another group.
    let heartbeat = json!({ "clientID": "tool", "consumerDataSet": [{ "groupName": "other" }] });
    assert_eq!(
        tool.invoke(codes::HEART_BEAT, &[], heartbeat.to_string()).await.code,
        codes::SUCCESS
    );
    assert_eq!(tool.commit(1).await, "1");
    remaining.invoke(codes::UNREGISTER_CLIENT, &leave("stays"), "").await;
    assert_eq!(remaining.commit(0).await, "0", "the last member must be able to rewind its group");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_after_a_broken_connection_to_a_healthy_node_is_stored_again() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.wait_for_convergence().await;
    let leader = cluster.leader().await;
    for node in [(leader + 1) % 3, leader] {
        let mut client = Client::connect(&cluster, node).await;
        assert_eq!(client.send("t", &[("UNIQ_KEY", "one")], "a").await.code, codes::SUCCESS);
        client.close().await;
    }
    assert_eq!(Client::connect(&cluster, leader).await.bodies("t").await, ["a", "a"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_can_reject_broadcasting_push_consumers() {
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "g").await;
    let mut client = Client::new(&cluster).await;
    client.send("t", &[], "body").await;
    for (model, is_allowed, expected) in [
        ("BROADCASTING", false, codes::NO_PERMISSION),
        ("CLUSTERING", false, codes::SUCCESS),
        ("BROADCASTING", true, codes::SUCCESS),
    ] {
        let config = json!({ "groupName": "g", "consumeBroadcastEnable": is_allowed });
        let update = codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP;
        client.invoke_with_retry(update, &[], &config.to_string()).await;
        let subscriptions = json!([{ "topic": "t", "subString": "*" }]);
        let member = json!({ "groupName": "g", "messageModel": model, "subscriptionDataSet": subscriptions });
        let heartbeat = json!({ "clientID": "c", "consumerDataSet": [member] });
        client.invoke_with_retry(codes::HEART_BEAT, &[], &heartbeat.to_string()).await;
        assert_eq!(client.pull("t", 0, 0).await.0.code, expected, "{model}, {is_allowed}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_finds_a_message_by_its_offset_id() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.wait_for_convergence().await;
    let connect = async |node| Client(TcpStream::connect(cluster.address(node)).await.unwrap());
    let sent = connect(cluster.leader().await).await.send("t", &[], "x").await;
    assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    // The first 16 hex digits of the offset ID are the address of the node, and the rest is the
    // offset.
    let log_offset = i64::from_str_radix(&sent.field("msgId")[16..], 16).unwrap();
    cluster.wait_for_convergence().await;
    for node in 0..3 {
        let fields = [("offset", log_offset.to_string())];
        let found = connect(node).await.invoke(codes::VIEW_MESSAGE_BY_ID, &fields, "").await;
        assert_eq!(found.code, codes::SUCCESS, "node {node}: {}", found.remark);
        assert_eq!(&Record::decode_all(found.body).unwrap()[0].body[..], b"x");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_requests_do_not_block_other_clients() {
    let (cluster, mut client) = start().await;
    let queue = json!({ "topic": "t", "brokerName": "broker-a", "queueId": 0 });
    let lock = |client_id: &str, count: usize| {
        let queues = vec![queue.clone(); count];
        json!({ "consumerGroup": "g", "clientId": client_id, "mqSet": queues }).to_string()
    };
    let rejected = client.lock(&lock(&"x".repeat(100_000), 1000)).await;
    assert_eq!(rejected.code, codes::SYSTEM_ERROR, "{}", rejected.remark);
    let locked = client.lock(&lock("c", 1000)).await;
    assert_eq!(locked.code, codes::SUCCESS, "{}", locked.remark);
    let heartbeat = vec![b' '; 2 << 20];
    assert_eq!(client.invoke(codes::HEART_BEAT, &[], heartbeat).await.code, codes::SYSTEM_ERROR);

    let one = BatchMessage { flag: 0, body: "x".into(), properties: String::new() };
    let batch = encode_batch(&vec![one; 5000]).to_vec();
    let fields = [("topic", "t".into()), ("queueId", "0".into()), ("batch", "true".into())];
    let sending =
        tokio::spawn(async move { client.invoke(codes::SEND_MESSAGE, &fields, batch).await });
    let mut other = Client::new(&cluster).await;
    while !sending.is_finished() {
        let started = Instant::now();
        other.send("t", &[], "small").await;
        cluster::report_latency("send_beside_large_batch", started.elapsed());
    }
    let sent = sending.await.unwrap();
    assert_eq!(sent.field("msgId").split(',').count(), 5000, "{}", sent.remark);
}

/// Returns the readable queue counts in the route of `topic`, or the error code.
async fn queue_counts(client: &mut Client, topic: &str) -> Result<Vec<u64>, i32> {
    let response =
        client.invoke(codes::GET_ROUTEINFO_BY_TOPIC, &[("topic", topic.into())], "").await;
    if response.code != codes::SUCCESS {
        return Err(response.code);
    }
    let route: serde_json::Value = serde_json::from_slice(&response.body).unwrap();
    let queues = route["queueDatas"].as_array().unwrap().iter();
    Ok(queues.map(|queues| queues["readQueueNums"].as_u64().unwrap()).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_missing_topic_has_no_route_until_a_send_creates_it_from_the_template() {
    let cluster = Cluster::start_with(1, |config| config.auto_create_topics = true).await;
    let mut client = Client::new(&cluster).await;
    assert_eq!(queue_counts(&mut client, "TBW102").await, Ok(vec![8]));
    assert!(queue_counts(&mut client, "DefaultCluster").await.is_ok());
    for (topic, requested, expected) in [("two", 2, 2), ("many", 1000, 8)] {
        for code in [codes::QUERY_CONSUMER_OFFSET, codes::PULL_MESSAGE] {
            let read = Frame::request(code)
                .with("consumerGroup", "g")
                .with("topic", topic)
                .with("queueId", 0)
                .with("queueOffset", 0)
                .with("maxMsgNums", 1)
                .with("subscription", "*")
                // The flag says that the request carries its subscription.
                .with("sysFlag", 4);
            client.0.write_all(&read.encode()).await.unwrap();
            let response = read_frame(&mut client.0, |_| true).await.unwrap().unwrap();
            assert_eq!(response.code, codes::TOPIC_NOT_EXIST, "{}", response.remark);
        }
        assert_eq!(queue_counts(&mut client, topic).await, Err(codes::TOPIC_NOT_EXIST));
        let fields = [("topic", topic.into()), ("defaultTopicQueueNums", requested.to_string())];
        client.invoke_with_retry(codes::SEND_MESSAGE, &fields, "body").await;
        assert_eq!(queue_counts(&mut client, topic).await, Ok(vec![expected]));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_gets_the_requested_queues_which_cannot_be_reduced() {
    let (_cluster, mut tool) = start().await;
    let mut update = async |topic: &str, read: u32, write: u32| {
        let request = Frame::request(codes::UPDATE_AND_CREATE_TOPIC)
            .with("topic", topic)
            .with("readQueueNums", read)
            .with("writeQueueNums", write)
            .with("attributes", "+queue.type=BatchCQ");
        cluster::invoke(&mut tool.0, &request).await.remark
    };
    for (topic, count) in [("one", 1), ("five", 4), ("five", 5), ("five", 5)] {
        assert_eq!(update(topic, count, count).await, "", "{topic}");
    }
    assert_ne!(update("five", 4, 4).await, "");
    assert_ne!(update("none", 0, 0).await, "");
    assert!(update("uneven", 4, 2).await.starts_with("readQueueNums is 4 and writeQueueNums is 2"));
    assert_eq!(queue_counts(&mut tool, "one").await, Ok(vec![1]));
    assert_eq!(queue_counts(&mut tool, "five").await, Ok(vec![5]));
    assert_eq!(queue_counts(&mut tool, "uneven").await, Err(codes::TOPIC_NOT_EXIST));
}

//! Tests of the remoting protocol with hand-written frames, for cases that the official clients
//! cannot be made to produce.

use std::time::Duration;
use std::time::Instant;
use std::time::SystemTime;
use std::time::UNIX_EPOCH;

use raftmq_proto::raftmq as wire;
use raftmq_proto::remoting::Frame;
use raftmq_proto::remoting::codes;
use raftmq_proto::remoting::properties;
use raftmq_proto::remoting::read_frame;
use raftmq_proto::remoting::record::Batched;
use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::record::encode_batch;
use raftmq_proto::v2;
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::cluster;
use crate::cluster::Cluster;
use crate::cluster::PATIENCE;

/// The bit in the `sysFlag` of a pull that enables long polling.
const WAITS: i64 = 2;
/// The bit in the `sysFlag` of a pull that marks the request as containing a subscription.
const HAS_FILTER: i64 = 4;

struct Client(TcpStream);

impl Client {
    async fn new(cluster: &Cluster) -> Self {
        Self(TcpStream::connect(cluster.address(0)).await.unwrap())
    }

    async fn ask(
        &mut self,
        code: i32,
        fields: &[(&str, String)],
        body: impl Into<Vec<u8>>,
    ) -> Frame {
        let request = Frame::request(code).with("bname", "broker-a.0").with_body(body.into());
        let request =
            fields.iter().fold(request, |request, (name, value)| request.with(name, value));
        self.0.write_all(&request.encode()).await.unwrap();
        loop {
            let next = tokio::time::timeout(PATIENCE, read_frame(&mut self.0, |_| true)).await;
            let next =
                next.expect("timed out waiting for a response").unwrap().expect("the connection was closed");
            // Skip notifications from the broker.
            if next.is_response() {
                return next;
            }
        }
    }

    /// Retries a request while the leader is missing or slow. Any other error fails the test.
    async fn until_done(&mut self, code: i32, fields: &[(&str, String)], body: &str) -> Frame {
        let started = Instant::now();
        loop {
            let answer = self.ask(code, fields, body).await;
            if answer.code == codes::SUCCESS {
                return answer;
            }
            assert_eq!(answer.code, codes::SERVICE_NOT_AVAILABLE, "{answer:?}");
            assert!(started.elapsed() < PATIENCE, "{answer:?}");
        }
    }

    /// Waits for a notification or a response with the given code.
    async fn until_told(&mut self, code: i32) -> Frame {
        loop {
            let next = tokio::time::timeout(PATIENCE, read_frame(&mut self.0, |_| true)).await;
            let next = next.expect("timed out waiting for a frame").unwrap().expect("the connection was closed");
            if next.code == code {
                return next;
            }
        }
    }

    async fn send(&mut self, topic: &str, properties: &[(&str, &str)], body: &str) -> Frame {
        let text = |(name, value): &(&str, &str)| format!("{name}\u{1}{value}\u{2}");
        let properties = properties.iter().map(text).collect();
        let fields = [("topic", topic.into()), ("queueId", "0".into()), ("properties", properties)];
        self.ask(codes::SEND_MESSAGE, &fields, body).await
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
        let answer = self.ask(codes::PULL_MESSAGE, &fields, "").await;
        let records = Record::decode_all(answer.body.clone()).unwrap();
        (answer, records)
    }

    async fn bodies(&mut self, topic: &str) -> Vec<String> {
        let (_, records) = self.pull(topic, 0, HAS_FILTER).await;
        records.iter().map(|it| String::from_utf8(it.body.to_vec()).unwrap()).collect()
    }

    /// Waits for the message at `offset` in the retry topic of group `g`.
    async fn retry(&mut self, offset: i64) -> Record {
        let started = Instant::now();
        loop {
            let (_, mut records) = self.pull("%RETRY%g", offset, HAS_FILTER).await;
            if !records.is_empty() {
                return records.remove(0);
            }
            assert!(started.elapsed() < PATIENCE, "no retry at offset {offset}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Queries messages by unique key, as RocketMQ's admin tools do.
    async fn find(&mut self, topic: &str, id: &str) -> Vec<Record> {
        let fields =
            [("topic", topic.into()), ("key", id.into()), ("_UNIQUE_KEY_QUERY", "true".into())];
        Record::decode_all(self.ask(codes::QUERY_MESSAGE, &fields, "").await.body).unwrap()
    }

    async fn give_back(&mut self, record: &Record) -> i32 {
        let fields = [
            ("group", "g".into()),
            ("originTopic", "t".into()),
            ("offset", record.physical_offset.to_string()),
            // Level 1 is a delay of one second.
            ("delayLevel", "1".into()),
        ];
        self.ask(codes::CONSUMER_SEND_MSG_BACK, &fields, "").await.code
    }

    /// Commits `offset`, and returns the offset at which the group would then resume.
    async fn commit(&mut self, offset: u64) -> String {
        let queue: [(&str, String); 3] =
            [("topic", "t".into()), ("consumerGroup", "g".into()), ("queueId", "0".into())];
        let fields = [&queue[..], &[("commitOffset", offset.to_string())]].concat();
        let set = self.ask(codes::UPDATE_CONSUMER_OFFSET, &fields, "").await;
        assert_eq!(set.code, codes::SUCCESS, "{}", set.remark);
        self.ask(codes::QUERY_CONSUMER_OFFSET, &queue, "").await.text("offset").to_owned()
    }

    /// Locks queues. Like an orderly consumer, it retries if the request times out.
    async fn lock(&mut self, body: &str) -> Frame {
        loop {
            let answer = self.ask(codes::LOCK_BATCH_MQ, &[], body).await;
            if answer.code != codes::SERVICE_NOT_AVAILABLE {
                return answer;
            }
        }
    }

    /// Returns the JSON list of the client IDs that share the queues of group `g`.
    async fn members(&mut self) -> String {
        self.members_of("g").await
    }

    async fn members_of(&mut self, group: &str) -> String {
        let group = [("consumerGroup", group.to_owned())];
        let listed = self.ask(codes::GET_CONSUMER_LIST_BY_GROUP, &group, "").await;
        String::from_utf8(listed.body.to_vec()).unwrap()
    }

    /// Waits until the members of group `g` are exactly `ids`. Returns the time of the first
    /// response with a different list, if there was one.
    async fn until_listed(&mut self, ids: &[&str]) -> Option<Instant> {
        let (started, mut first_wrong) = (Instant::now(), None);
        let group = [("consumerGroup", "g".to_owned())];
        loop {
            let answer = self.ask(codes::GET_CONSUMER_LIST_BY_GROUP, &group, "").await;
            if answer.code == codes::SUCCESS {
                let listed: serde_json::Value = serde_json::from_slice(&answer.body).unwrap();
                if listed["consumerIdList"] == json!(ids) {
                    return first_wrong;
                }
                first_wrong = first_wrong.or(Some(Instant::now()));
            }
            assert!(started.elapsed() < PATIENCE, "{answer:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    /// Waits for a route that uses two of the three nodes: it omits `dead` if given, and otherwise
    /// the leader. Returns the route and the node index of each broker name.
    async fn until_routed(
        &mut self,
        cluster: &Cluster,
        topic: &str,
        dead: Option<usize>,
    ) -> (serde_json::Value, Vec<usize>) {
        let started = Instant::now();
        let fields = [("topic", topic.to_owned())];
        loop {
            let answer = self.ask(codes::GET_ROUTEINFO_BY_TOPIC, &fields, "").await;
            let left_out = match dead {
                Some(node) => node,
                None => cluster.leader().await,
            };
            // A follower may not have the topic yet.
            let route: serde_json::Value = serde_json::from_slice(&answer.body).unwrap_or_default();
            let node_of = |name: usize| {
                let address = route["brokerDatas"][name]["brokerAddrs"]["0"].as_str();
                (0..3).find(|node| address == Some(cluster.address(*node)))
            };
            let nodes: Vec<usize> = (0..3).filter_map(node_of).collect();
            let unused: Vec<usize> = (0..3).filter(|node| !nodes.contains(node)).collect();
            if nodes.len() == 3 && unused == [left_out] {
                return (route, nodes);
            }
            assert!(started.elapsed() < PATIENCE, "expected a route with all nodes except {left_out}: {answer:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn heartbeat(&mut self, id: &str, tag: &str, version: i64) {
        let subscription = json!({ "topic": "t", "subString": tag, "subVersion": version });
        let consumer = json!({ "groupName": "g", "subscriptionDataSet": [subscription] });
        let heartbeat = json!({ "clientID": id, "consumerDataSet": [consumer] }).to_string();
        assert_eq!(self.ask(codes::HEART_BEAT, &[], heartbeat).await.code, codes::SUCCESS);
    }
}

/// Starts one node with a topic `t` and a group `g`, and connects a client.
async fn start() -> (Cluster, Client) {
    let cluster = Cluster::start(1).await;
    cluster.create("t", "g").await;
    let client = Client::new(&cluster).await;
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_object_that_is_filled_again_is_another_message() {
    let (_cluster, mut client) = start().await;
    for body in ["a", "a", "b", "b", "a"] {
        let sent = client.send("t", &[("UNIQ_KEY", "one")], body).await;
        assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    }
    assert_eq!(client.bodies("t").await, ["a", "b"]);

    let delayed = [("UNIQ_KEY", "two"), ("DELAY", "5")];
    let sent = client.send("t", &delayed, "c").await;
    let recall = [("topic", "t".into()), ("recallHandle", sent.text("recallHandle").into())];
    assert_eq!(client.ask(codes::RECALL_MESSAGE, &recall, "").await.code, codes::SUCCESS);
    assert_eq!(client.send("t", &[("UNIQ_KEY", "two")], "c").await.code, codes::SUCCESS);
    assert_eq!(client.bodies("t").await, ["a", "b", "c"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_can_be_tried_again_with_the_same_message_object() {
    const COMMIT: &str = "8";
    const ROLLBACK: &str = "12";
    let (_cluster, mut client) = start().await;
    for (body, decision) in [("a", ROLLBACK), ("a", ROLLBACK), ("a", COMMIT), ("b", COMMIT)] {
        let sent = client.send("t", &[("TRAN_MSG", "true"), ("UNIQ_KEY", "one")], body).await;
        let end = [
            ("topic", "t".into()),
            ("msgId", "one".into()),
            ("transactionId", sent.text("transactionId").into()),
            ("commitOrRollback", decision.into()),
        ];
        let ended = client.ask(codes::END_TRANSACTION, &end, "").await;
        assert_eq!(ended.code, codes::SUCCESS, "{}", ended.remark);
    }
    assert_eq!(client.bodies("t").await, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_that_is_sent_again_is_stored_once() {
    let (_cluster, mut client) = start().await;
    let batch = ["a", "b"].map(|body| Batched {
        flag: 0,
        body: body.into(),
        properties: format!("UNIQ_KEY\u{1}id of {body}\u{2}"),
    });
    let fields = [("topic", "t".into()), ("queueId", "0".into()), ("batch", "true".into())];
    for _ in 0..2 {
        let sent = client.ask(codes::SEND_MESSAGE, &fields, encode_batch(&batch)).await;
        assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    }
    assert_eq!(client.bodies("t").await, ["a", "b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn sends_that_arrive_together_keep_their_own_queues_and_answers() {
    const EMPTY: i32 = 7;
    let cluster = Cluster::start(3).await;
    cluster.create("t", "g").await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut client = Client(TcpStream::connect(cluster.address(follower)).await.unwrap());
    client.until_routed(&cluster, "t", None).await;
    let sends = |numbers: std::ops::Range<i32>| -> Vec<u8> {
        let send = |number: i32| {
            let body = if number == EMPTY { String::new() } else { format!("{number:01000}") };
            let request = Frame::request(codes::SEND_MESSAGE).with("bname", "broker-a.0");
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
        let answer = read_frame(&mut client.0, |_| true).await.unwrap().unwrap();
        if answer.opaque == EMPTY {
            assert_eq!(answer.code, codes::MESSAGE_ILLEGAL);
            continue;
        }
        assert_eq!(answer.number("queueId"), Some((answer.opaque % 2).into()), "{answer:?}");
        if answer.opaque % 2 == 0 {
            first_queue[answer.number("queueOffset").unwrap() as usize] = answer.opaque;
        }
    }
    let mut reader =
        Client(TcpStream::connect(cluster.address(cluster.leader().await)).await.unwrap());
    let bodies = reader.bodies("t").await;
    assert_eq!(Vec::from_iter(bodies.iter().map(|it| it.parse::<i32>().unwrap())), first_queue);

    // A client that needs no response closes its connection right after sending.
    client.0.write_all(&sends(40..41)).await.unwrap();
    drop(client);
    assert_eq!(reader.pull("t", 20, HAS_FILTER | WAITS).await.1.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn traces_have_a_topic_that_nobody_made() {
    let (_cluster, mut client) = start().await;
    let sent = client.send("RMQ_SYS_TRACE_TOPIC", &[], "trace").await;
    assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    assert_eq!(client.bodies("RMQ_SYS_TRACE_TOPIC").await, ["trace"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_can_begin_at_a_time() {
    let (_cluster, mut client) = start().await;
    client.send("t", &[], "old").await;
    tokio::time::sleep(Duration::from_millis(50)).await;
    let between = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    tokio::time::sleep(Duration::from_millis(50)).await;
    client.send("t", &[], "young").await;
    let time_ms = between.as_millis().to_string();
    let fields = [("topic", "t".into()), ("queueId", "0".into()), ("timestamp", time_ms)];
    let found = client.ask(codes::SEARCH_OFFSET_BY_TIMESTAMP, &fields, "").await;
    assert_eq!((found.code, found.text("offset")), (codes::SUCCESS, "1"), "{found:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compacted_topic_has_what_was_sent_last() {
    let (cluster, mut client) = start().await;
    let table = wire::CreateTopicRequest {
        name: "table".into(),
        queue_count: 1,
        compacted: true,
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
        let refused = client.send("table", &[("KEYS", keys)], "x").await;
        assert_eq!(refused.code, codes::MESSAGE_ILLEGAL, "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_message_that_is_given_back_comes_again() {
    let (mut cluster, mut client) = start().await;
    // Both messages have the same ID, as if they had been forwarded from another topic.
    for body in ["a", "b"] {
        client.send("t", &[("UNIQ_KEY", "one")], body).await;
    }
    let (_, records) = client.pull("t", 0, HAS_FILTER).await;
    for record in &records {
        assert_eq!(client.give_back(record).await, codes::SUCCESS);
    }
    let retries = [client.retry(0).await, client.retry(1).await];
    assert_eq!(retries.each_ref().map(|it| it.reconsume_times), [1, 1]);
    assert_eq!(client.give_back(&retries[0]).await, codes::SUCCESS);
    assert_eq!(client.retry(2).await.reconsume_times, 2);

    // The group rewinds, and the same message fails again.
    client.commit(2).await;
    client.commit(0).await;
    assert_eq!(client.give_back(&records[0]).await, codes::SUCCESS);
    client.retry(3).await;

    // Admin tools query a retry by the original message ID, which is the ID that they display.
    assert_eq!(client.find("%RETRY%g", "one").await[0].queue_offset, 3);

    // A restart makes the node forget when the group rewound.
    client.commit(2).await;
    client.commit(0).await;
    cluster.stop_node(0).await;
    cluster.start_node(0).await;
    cluster.ready().await;
    let mut client = Client::new(&cluster).await;
    assert_eq!(client.give_back(&records[0]).await, codes::SUCCESS);
    client.retry(4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_waits_is_found_by_its_id() {
    let (_cluster, mut client) = start().await;
    for (id, why) in [("late", ("DELAY", "5")), ("half", ("TRAN_MSG", "true"))] {
        let sent = client.send("t", &[("UNIQ_KEY", id), why], id).await;
        assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
        let found = client.find("t", id).await;
        assert_eq!(Vec::from_iter(found.iter().map(|it| &*it.body)), [id.as_bytes()]);
        assert!(found[0].queue_offset > 0, "tools would show the message as consumed");
    }
    assert!(client.bodies("t").await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn properties_are_as_long_as_clients_can_read() {
    const MAX: usize = i16::MAX as usize;
    let (_cluster, mut client) = start().await;
    // The spaces stand for the separators.
    let value = "v".repeat(MAX - "UNIQ_KEY one k  ".len());
    let longer = format!("{value}v");
    for (value, code) in [(&longer, codes::MESSAGE_ILLEGAL), (&value, codes::SUCCESS)] {
        let sent = client.send("t", &[("UNIQ_KEY", "one"), ("k", value.as_str())], "x").await;
        assert_eq!(sent.code, code, "{}", sent.remark);
    }
    // The broker adds system properties, mostly to retries.
    let (_, records) = client.pull("t", 0, HAS_FILTER).await;
    assert_eq!(client.give_back(&records[0]).await, codes::SUCCESS);
    let retry = client.retry(0).await;
    for record in [&records[0], &retry] {
        assert!(record.properties.len() <= MAX, "{} bytes", record.properties.len());
        assert_eq!(properties::parse(&record.properties).get("k"), Some(&value));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_body_that_is_not_compressed_as_it_says_is_refused() {
    let (_cluster, mut client) = start().await;
    let fields = [("topic", "t".into()), ("queueId", "0".into()), ("sysFlag", "1".into())];
    let sent = client.ask(codes::SEND_MESSAGE, &fields, "x").await;
    assert_eq!(sent.code, codes::MESSAGE_ILLEGAL, "{}", sent.remark);
}

/// `raftmq migrate` creates this topic to copy dead letters into it.
#[tokio::test(flavor = "multi_thread")]
async fn the_topic_for_the_dead_letters_of_a_group_can_be_created() {
    let (_cluster, mut client) = start().await;
    for (topic, code) in [("%DLQ%g", codes::SUCCESS), ("%DLQ%nobody", codes::TOPIC_NOT_EXIST)] {
        for request in [codes::UPDATE_AND_CREATE_TOPIC, codes::GET_ROUTEINFO_BY_TOPIC] {
            let answer = client.ask(request, &[("topic", topic.into())], "").await;
            assert_eq!(answer.code, code, "{topic}: {}", answer.remark);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_pull_heeds_a_new_filter() {
    let (cluster, mut client) = start().await;
    client.heartbeat("c", "old", 1).await;
    let mut producer = Client::new(&cluster).await;
    let mut consumer = Client::new(&cluster).await;
    let pulling = tokio::spawn(async move { consumer.pull("t", 0, WAITS).await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    client.heartbeat("c", "new", 2).await;
    producer.send("t", &[("TAGS", "new")], "x").await;
    let (answer, records) = pulling.await.unwrap();
    if records.is_empty() {
        assert_eq!(answer.text("nextBeginOffset"), "0", "the pull skipped a message");
    }
    let (answer, records) = client.pull("t", 0, WAITS).await;
    assert_eq!(records.len(), 1, "{answer:?}");
}

/// No other member takes over the queues until the dead member has left.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_dies_while_it_waits_for_messages_leaves_its_group_at_once() {
    let (cluster, mut member) = start().await;
    member.heartbeat("living", "*", 1).await;
    let mut other = Client::new(&cluster).await;
    let pull = Frame::request(codes::PULL_MESSAGE)
        .with("bname", "broker-a.0")
        .with("topic", "t")
        .with("consumerGroup", "g")
        .with("queueId", 0)
        .with("queueOffset", 0)
        .with("maxMsgNums", 32)
        .with("sysFlag", WAITS | HAS_FILTER)
        .with("suspendTimeoutMillis", 20_000)
        .with("subscription", "*");
    let heartbeat = json!({ "clientID": "dying", "consumerDataSet": [{ "groupName": "g" }] });
    let heartbeat = Frame::request(codes::HEART_BEAT).with_body(heartbeat.to_string());
    for request in [pull, heartbeat] {
        other.0.write_all(&request.encode()).await.unwrap();
    }
    // The broker sends nothing after this notification, so no failed write can reveal the
    // disconnect.
    other.until_told(codes::NOTIFY_CONSUMER_IDS_CHANGED).await;
    let mut is_listed = async || member.members().await.contains("dying");
    assert!(is_listed().await);
    drop(other);
    let since = Instant::now();
    while is_listed().await {
        assert!(since.elapsed() < Duration::from_secs(10), "the pending pull keeps the member in its group");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The leader trusts a follower's report of a connected client for more than a minute.
#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_gives_itself_another_id_is_one_member() {
    let cluster = Cluster::start(3).await;
    cluster.create("t", "g").await;
    let leader = cluster.leader().await;
    let follower = cluster.address((leader + 1) % 3);
    let mut client = Client(TcpStream::connect(follower).await.unwrap());
    for id in ["before", "now"] {
        client.heartbeat(id, "*", 1).await;
        let (only, since) = (json!({ "consumerIdList": [id] }).to_string(), Instant::now());
        loop {
            let members = client.members().await;
            if members == only {
                break;
            }
            assert!(since.elapsed() < PATIENCE, "{members}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_is_in_several_groups_and_every_node_names_the_same_members() {
    let cluster = Cluster::start(3).await;
    cluster.create("t", "g").await;
    cluster.create("u", "h").await;
    let mut clients = Vec::new();
    let joining = [("a", vec!["g", "h"]), ("b", vec!["g"]), ("c", vec!["h"])];
    for (node, (id, groups)) in joining.into_iter().enumerate() {
        let mut client = Client(TcpStream::connect(cluster.address(node)).await.unwrap());
        let consumers = Vec::from_iter(groups.iter().map(|name| json!({ "groupName": name })));
        let heartbeat = json!({ "clientID": id, "consumerDataSet": consumers }).to_string();
        assert_eq!(client.ask(codes::HEART_BEAT, &[], heartbeat).await.code, codes::SUCCESS);
        clients.push(client);
    }
    let since = Instant::now();
    for (group, ids) in [("g", ["a", "b"]), ("h", ["a", "c"])] {
        let expected = json!({ "consumerIdList": ids }).to_string();
        // A follower responds to a heartbeat before it reports the client to the leader.
        while clients[0].members_of(group).await != expected {
            assert!(since.elapsed() < PATIENCE, "the members of group {group} are not {ids:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        for client in &mut clients {
            assert_eq!(client.members_of(group).await, expected);
        }
    }
}

/// Two applications on one machine have the same client ID if they use the same instance name.
#[tokio::test(flavor = "multi_thread")]
async fn processes_with_one_client_id_stay_members_of_their_own_groups() {
    let cluster = Cluster::start(3).await;
    let mut processes = Vec::new();
    for (node, group) in [(0, "g"), (0, "h"), (1, "i"), (2, "j")] {
        cluster.create(group, group).await;
        let mut client = Client(TcpStream::connect(cluster.address(node)).await.unwrap());
        let heartbeat = json!({ "clientID": "same", "consumerDataSet": [{ "groupName": group }] });
        let answer = client.ask(codes::HEART_BEAT, &[], heartbeat.to_string()).await;
        assert_eq!(answer.code, codes::SUCCESS);
        processes.push(client);
    }
    let (only, since) = (json!({ "consumerIdList": ["same"] }).to_string(), Instant::now());
    // Check the newest member first: a bug would evict the others once the leader has registered
    // it.
    for group in ["j", "i", "h", "g"] {
        while processes[0].members_of(group).await != only {
            assert!(since.elapsed() < PATIENCE, "group {group} has lost its member");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joins_a_group_of_grpc_consumers_is_told_why_it_gets_no_queues() {
    let (cluster, mut late) = start().await;
    let heartbeat = v2::HeartbeatRequest {
        group: Some(cluster::resource("g")),
        client_type: v2::ClientType::SimpleConsumer.into(),
    };
    let mut first = cluster.client(0).await;
    let answer = first.heartbeat(cluster::request(heartbeat, PATIENCE)).await.unwrap();
    assert_eq!(cluster::code(&answer.into_inner().status), v2::Code::Ok);
    // The broker compares join times with millisecond resolution.
    tokio::time::sleep(Duration::from_millis(5)).await;
    late.heartbeat("late", "*", 1).await;
    let group = [("consumerGroup", "g".to_owned())];
    let refused = late.ask(codes::GET_CONSUMER_LIST_BY_GROUP, &group, "").await;
    assert_ne!(refused.code, codes::SUCCESS, "{refused:?}");
    assert!(refused.remark.contains("give the others a group of their own"), "{refused:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_ends_no_consumer_of_another() {
    let (cluster, mut client) = start().await;
    client.heartbeat("c", "*", 1).await;
    let mut other = Client::new(&cluster).await;
    other.heartbeat("other", "*", 1).await;
    let fields = [("clientID", "c".into()), ("consumerGroup", "g".into())];
    other.ask(codes::UNREGISTER_CLIENT, &fields, "").await;
    let members = client.members().await;
    assert!(members.contains(r#""c""#) && members.contains(r#""other""#), "{members}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_not_committed_is_told_of_a_reset() {
    let (cluster, mut member) = start().await;
    member.heartbeat("c", "*", 1).await;
    let mut cpp = Client::new(&cluster).await;
    let heartbeat = json!({ "clientID": "cpp", "consumerDataSet": [{ "groupName": "g" }] });
    let mut heartbeat = Frame::request(codes::HEART_BEAT).with_body(heartbeat.to_string());
    heartbeat.language = "CPP".to_owned();
    cpp.0.write_all(&heartbeat.encode()).await.unwrap();
    cpp.until_told(codes::SUCCESS).await;

    let mut tool = Client::new(&cluster).await;
    let fields = [("topic", "t".into()), ("group", "g".into()), ("timestamp", "0".into())];
    let reset = tool.ask(codes::INVOKE_BROKER_TO_RESET_OFFSET, &fields, "").await;
    assert_eq!(reset.code, codes::SUCCESS, "{}", reset.remark);
    member.until_told(codes::RESET_CONSUMER_CLIENT_OFFSET).await;
    let notice = cpp.until_told(codes::RESET_CONSUMER_CLIENT_OFFSET).await;
    let offsets: serde_json::Value = serde_json::from_slice(&notice.body).unwrap();
    assert_eq!(offsets["offsetTable"][0]["brokerName"], "broker-a.0", "{offsets}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_that_is_not_forced_skips_no_message() {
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
        let reset = tool.ask(codes::INVOKE_BROKER_TO_RESET_OFFSET, &fields, "").await;
        assert_eq!(reset.code, code, "{time}, {force}: {}", reset.remark);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_ends_whose_topic_is_named_without_the_namespace() {
    let (cluster, mut client) = start().await;
    cluster.create("space%t", "space%g").await;
    let sent = client.send("space%t", &[("TRAN_MSG", "true"), ("UNIQ_KEY", "one")], "x").await;
    let place = i64::from_str_radix(&sent.text("msgId")[16..], 16).unwrap();
    let end = [
        // Without the namespace, this name belongs to a different topic.
        ("topic", "t".into()),
        ("msgId", "one".into()),
        ("commitLogOffset", place.to_string()),
        ("commitOrRollback", "8".into()),
    ];
    let ended = client.ask(codes::END_TRANSACTION, &end, "").await;
    assert_eq!(ended.code, codes::SUCCESS, "{}", ended.remark);
    assert_eq!(client.bodies("space%t").await, ["x"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_send_is_taken_that_was_written_for_another_broker_group() {
    let (_cluster, mut client) = start().await;
    let fields = [("topic", "t".into()), ("queueId", "0".into()), ("bname", "broker-b.1".into())];
    let sent = client.ask(codes::SEND_MESSAGE, &fields, "x").await;
    assert_eq!(sent.code, codes::SUCCESS, "{}", sent.remark);
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_hear_of_groups_what_is_true() {
    let (_cluster, mut tool) = start().await;
    // An unknown group has no offsets. It may be in another cluster, which the tools query next.
    let fields = [("consumerGroup", "elsewhere".into())];
    let progress = tool.ask(codes::GET_CONSUME_STATS, &fields, "").await;
    assert!(progress.body.ends_with(br#""offsetTable":{}}"#), "{progress:?}");
    let disabled = json!({ "groupName": "g", "consumeEnable": false }).to_string();
    let refused = tool.ask(codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP, &[], disabled).await;
    assert_eq!(refused.code, codes::SYSTEM_ERROR, "{refused:?}");
    let heartbeat = json!({ "clientID": "p", "producerDataSet": [{ "groupName": "senders" }] });
    tool.ask(codes::HEART_BEAT, &[], heartbeat.to_string()).await;
    for (group, expected) in [("senders", codes::SUCCESS), ("", codes::SYSTEM_ERROR)] {
        let fields = [("producerGroup", group.into())];
        let producers = tool.ask(codes::GET_PRODUCER_CONNECTION_LIST, &fields, "").await;
        assert_eq!(producers.code, expected, "{producers:?}");
    }
    // Name servers list the group's retry topic before it has any messages, so tools query it.
    let retries = [("topic", "%RETRY%g".into())];
    let stats = tool.ask(codes::GET_TOPIC_STATS_INFO, &retries, "").await;
    let text = String::from_utf8_lossy(&stats.body);
    assert!(text.contains(r#""maxOffset":0"#), "{text}{}", stats.remark);
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_see_a_group_that_broadcasts_among_those_of_its_topic() {
    let (cluster, mut tool) = start().await;
    // A broadcast consumer never commits offsets.
    tool.heartbeat("c", "*", 1).await;
    let groups = tool.ask(codes::QUERY_TOPIC_CONSUME_BY_WHO, &[("topic", "t".into())], "").await;
    assert_eq!(&groups.body[..], br#"{"groupList":["g"]}"#, "{groups:?}");
    let describe = wire::DescribeTopicRequest { name: "t".into(), this_node: false };
    let topic = cluster.admin(0).await.describe_topic(describe).await.unwrap().into_inner();
    assert_eq!(topic.groups, ["g"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_set_the_retry_policy_of_a_group() {
    let (_cluster, mut tool) = start().await;
    let delays = json!({ "next": [1000, 5000] });
    let growing = json!({ "initial": 1000, "max": 9000, "multiplier": 3 });
    let policies = [
        json!({ "type": "CUSTOMIZED", "customizedRetryPolicy": delays }),
        json!({ "type": "EXPONENTIAL", "exponentialRetryPolicy": growing }),
    ];
    for policy in policies {
        // Tools send the second value when they change an unrelated setting. It must keep the
        // policy.
        for said in [policy.clone(), json!({ "type": "CUSTOMIZED" })] {
            let config = json!({ "groupName": "g", "groupRetryPolicy": said }).to_string();
            let changed = tool.ask(codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP, &[], config).await;
            assert_eq!(changed.code, codes::SUCCESS, "{changed:?}");
            let group = [("group", "g".into())];
            let known = tool.ask(codes::GET_SUBSCRIPTION_GROUP_CONFIG, &group, "").await;
            let known: serde_json::Value = serde_json::from_slice(&known.body).unwrap();
            assert_eq!(known["groupRetryPolicy"], policy);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dashboard_can_create_a_topic_and_change_one() {
    let (cluster, mut tool) = start().await;
    let message_types = vec![wire::MessageType::Normal.into(), wire::MessageType::Delay.into()];
    let mixed =
        wire::CreateTopicRequest { name: "mixed".into(), message_types, ..Default::default() };
    cluster.admin(0).await.create_topic(mixed).await.unwrap();
    let known = tool.ask(codes::GET_TOPIC_CONFIG, &[("topic", "mixed".into())], "").await;
    let known: serde_json::Value = serde_json::from_slice(&known.body).unwrap();
    let kind = known["attributes"]["message.type"].as_str().unwrap();
    for (topic, kind) in [("new", "NORMAL"), ("mixed", kind)] {
        let fields = [
            ("topic", topic.into()),
            ("perm", "7".into()),
            ("writeQueueNums", "8".into()),
            ("attributes", format!("+message.type={kind}")),
        ];
        let changed = tool.ask(codes::UPDATE_AND_CREATE_TOPIC, &fields, "").await;
        assert_eq!(changed.code, codes::SUCCESS, "{topic}: {}", changed.remark);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_find_every_field_that_they_insist_on() {
    let (_cluster, mut tool) = start().await;
    tool.heartbeat("c", "a || b", 1).await;
    let group = [("consumerGroup", "g".into())];
    let members = tool.ask(codes::GET_CONSUMER_CONNECTION_LIST, &group, "").await;
    let members: serde_json::Value = serde_json::from_slice(&members.body).unwrap();
    assert_eq!(members["subscriptionTable"]["t"]["tagsSet"], json!(["a", "b"]), "{members}");

    tool.send("RMQ_SYS_TRACE_TOPIC", &[], "trace").await;
    let topics = tool.ask(codes::GET_SYSTEM_TOPIC_LIST_FROM_BROKER, &[], "").await;
    assert_eq!(&topics.body[..], br#"{"topicList":["RMQ_SYS_TRACE_TOPIC"]}"#, "{topics:?}");

    let runtime = tool.ask(codes::GET_BROKER_RUNTIME_INFO, &[], "").await;
    let runtime: serde_json::Value = serde_json::from_slice(&runtime.body).unwrap();
    assert_eq!(runtime["table"]["brokerActive"], "true", "{runtime}");

    let config = tool.ask(codes::GET_BROKER_CONFIG, &[], "").await;
    let config = String::from_utf8(config.body.to_vec()).unwrap();
    for key in ["brokerRole", "filterServerNums", "maxMessageSize", "messageDelayLevel", "useTLS"] {
        assert!(config.contains(&format!("\n{key}=")), "{key} is not in {config}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_figures_of_all_broker_names_add_up_to_what_was_sent() {
    // The count is not divisible by the three broker names.
    const SENT: u64 = 7;
    let (_cluster, mut tool) = start().await;
    let at = |number: u64| ("bname", format!("broker-a.{}", number % 3));
    for number in 0..SENT {
        let fields = [at(number), ("topic", "t".into()), ("queueId", "0".into())];
        let sent = tool.ask(codes::SEND_MESSAGE, &fields, number.to_string()).await;
        assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    }
    let (mut total, mut of_topic, mut per_second) = (0, 0, 0.0);
    for number in 0..3 {
        let runtime = tool.ask(codes::GET_BROKER_RUNTIME_INFO, &[at(number)], "").await;
        let runtime: serde_json::Value = serde_json::from_slice(&runtime.body).unwrap();
        total += runtime["table"]["msgPutTotalTodayNow"].as_str().unwrap().parse::<u64>().unwrap();
        let fields = [at(number), ("statsName", "TOPIC_PUT_NUMS".into()), ("statsKey", "t".into())];
        let stats = tool.ask(codes::VIEW_BROKER_STATS_DATA, &fields, "").await;
        let stats: serde_json::Value = serde_json::from_slice(&stats.body).unwrap();
        of_topic += stats["statsHour"]["sum"].as_u64().unwrap();
        per_second += stats["statsHour"]["tps"].as_f64().unwrap();
    }
    assert_eq!([total, of_topic, f64::round(per_second * 3600.0) as u64], [SENT; 3]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_is_made_anew_is_read_from_its_beginning() {
    let (cluster, mut client) = start().await;
    for number in 0..3 {
        client.send("t", &[], &number.to_string()).await;
    }
    let (_, records) = client.pull("t", 0, HAS_FILTER).await;
    let delete = wire::DeleteTopicRequest { name: "t".into() };
    cluster.admin(0).await.delete_topic(delete).await.unwrap();
    let create = wire::CreateTopicRequest { name: "t".into(), ..Default::default() };
    cluster.admin(0).await.create_topic(create).await.unwrap();
    client.send("t", &[], "new").await;
    let (answer, _) = client.pull("t", 3, HAS_FILTER).await;
    assert_eq!((answer.code, answer.text("nextBeginOffset")), (codes::PULL_OFFSET_MOVED, "0"));
    // The offset now belongs to another message. On this error, the client sends its message to the
    // retry topic itself.
    assert_ne!(client.give_back(&records[0]).await, codes::SUCCESS);
}

#[tokio::test(flavor = "multi_thread")]
async fn who_reads_a_queue_in_order_says_how_far_the_group_is() {
    let (cluster, mut tool) = start().await;
    for body in ["a", "b", "c"] {
        tool.send("t", &[], body).await;
    }
    let (mut before, mut now) = (Client::new(&cluster).await, Client::new(&cluster).await);
    before.heartbeat("before", "*", 1).await;
    now.heartbeat("now", "*", 1).await;
    let queue = json!({ "topic": "t", "brokerName": "broker-a.0", "queueId": 0 });
    let lock = json!({ "consumerGroup": "g", "clientId": "now", "mqSet": [queue] }).to_string();
    assert_eq!(now.lock(&lock).await.code, codes::SUCCESS);
    assert_eq!(now.commit(2).await, "2");
    assert_eq!(before.commit(1).await, "2", "a late commit rewound the group");
    assert_eq!(tool.commit(1).await, "1");
    // Java clients before 5.0 pull from offset -1 if they failed to query the committed offset.
    let (answer, records) = now.pull("t", -1, HAS_FILTER).await;
    assert_eq!(records.first().map(|it| it.queue_offset), Some(1), "{answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_has_left_does_not_set_the_others_back() {
    let (cluster, mut tool) = start().await;
    for body in ["a", "b", "c"] {
        tool.send("t", &[], body).await;
    }
    let (mut left, mut stays) = (Client::new(&cluster).await, Client::new(&cluster).await);
    left.heartbeat("left", "*", 1).await;
    stays.heartbeat("stays", "*", 1).await;
    let leave = |id: &str| [("clientID", id.to_owned()), ("consumerGroup", "g".to_owned())];
    left.ask(codes::UNREGISTER_CLIENT, &leave("left"), "").await;
    assert_eq!(stays.commit(2).await, "2");
    assert_eq!(left.commit(1).await, "2", "a late commit rewound the group");
    assert_eq!(left.commit(3).await, "3", "the final commit of the departed member was lost");
    assert_eq!(stays.commit(2).await, "2", "a current member must be able to seek backwards");
    // A tool may share its connection with a consumer of another group.
    let heartbeat = json!({ "clientID": "tool", "consumerDataSet": [{ "groupName": "other" }] });
    assert_eq!(tool.ask(codes::HEART_BEAT, &[], heartbeat.to_string()).await.code, codes::SUCCESS);
    assert_eq!(tool.commit(1).await, "1");
    stays.ask(codes::UNREGISTER_CLIENT, &leave("stays"), "").await;
    assert_eq!(stays.commit(0).await, "0", "the last member must be able to rewind its group");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_survives_the_leader() {
    /// The time for which a client relies on a lock without renewing it.
    const RELIED_ON: Duration = Duration::from_secs(30);
    let mut cluster = Cluster::start(3).await;
    cluster.create("t", "g").await;
    cluster.agree().await;
    let leader = cluster.leader().await;
    let mut client = Client(TcpStream::connect(cluster.address((leader + 1) % 3)).await.unwrap());
    let mut gets_lock = async |id: &str| {
        let queue = json!({ "topic": "t", "brokerName": "broker-a.0", "queueId": 0 });
        let lock = json!({ "consumerGroup": "g", "clientId": id, "mqSet": [queue] }).to_string();
        let answer = client.lock(&lock).await;
        assert_eq!(answer.code, codes::SUCCESS, "{}", answer.remark);
        let locked: serde_json::Value = serde_json::from_slice(&answer.body).unwrap();
        !locked["lockOKMQSet"].as_array().unwrap().is_empty()
    };
    let since = Instant::now();
    assert!(gets_lock("a").await);
    cluster.stop_node(leader).await;
    let got = [gets_lock("b").await, gets_lock("a").await];
    assert!(got == [false, true] || since.elapsed() > RELIED_ON, "lock results for b and a: {got:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_to_a_follower_survives_the_leader() {
    let mut cluster = Cluster::start(3).await;
    cluster.create("t", "g").await;
    cluster.agree().await;
    let leader = cluster.leader().await;
    let mut client = Client(TcpStream::connect(cluster.address((leader + 1) % 3)).await.unwrap());
    let send = [("topic", "t".into()), ("queueId", "0".into())];
    let queue: [(&str, String); 3] =
        [("topic", "t".into()), ("consumerGroup", "g".into()), ("queueId", "0".into())];
    let commit = [&queue[..], &[("commitOffset", "1".to_owned())]].concat();
    client.until_done(codes::SEND_MESSAGE, &send, "before").await;
    client.until_done(codes::UPDATE_CONSUMER_OFFSET, &commit, "").await;

    // Stop the leader without transferring leadership.
    cluster.nodes[leader].take().unwrap().stop().await;
    client.until_done(codes::SEND_MESSAGE, &send, "after").await;
    let resumes = client.until_done(codes::QUERY_CONSUMER_OFFSET, &queue, "").await;
    assert_eq!(resumes.text("offset"), "1", "{resumes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_lists_the_members_that_followers_know() {
    /// A leader stops waiting for the consumer list of a node that has been unreachable for this
    /// long.
    const SILENT_AFTER: Duration = Duration::from_secs(2);
    let mut cluster = Cluster::start(3).await;
    cluster.create("t", "g").await;
    cluster.agree().await;
    let leader = cluster.leader().await;
    // Connect one member to each follower, so that the next leader must learn about the other
    // member.
    let mut members = Vec::new();
    for (id, node) in [("a", (leader + 1) % 3), ("b", (leader + 2) % 3)] {
        let mut member = Client(TcpStream::connect(cluster.address(node)).await.unwrap());
        member.heartbeat(id, "*", 1).await;
        members.push(member);
    }
    let since = Instant::now();
    // Do not transfer leadership, so that the next leader has had contact with the other follower
    // when its term starts.
    cluster.nodes[leader].take().unwrap().stop().await;
    let asking = members.iter_mut().map(|member| member.until_listed(&["a", "b"]));
    for incomplete in futures::future::join_all(asking).await.into_iter().flatten() {
        let after = incomplete.duration_since(since);
        assert!(after > SILENT_AFTER, "a list lacked a member after {after:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_finds_a_message_by_its_offset_id() {
    let cluster = Cluster::start(3).await;
    cluster.create("t", "g").await;
    cluster.agree().await;
    let connect = async |node| Client(TcpStream::connect(cluster.address(node)).await.unwrap());
    let sent = connect(cluster.leader().await).await.send("t", &[], "x").await;
    assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    // The offset ID starts with the address of the node.
    let place = i64::from_str_radix(&sent.text("msgId")[16..], 16).unwrap();
    cluster.agree().await;
    for node in 0..3 {
        let fields = [("offset", place.to_string())];
        let found = connect(node).await.ask(codes::VIEW_MESSAGE_BY_ID, &fields, "").await;
        assert_eq!(found.code, codes::SUCCESS, "node {node}: {}", found.remark);
        assert_eq!(&Record::decode_all(found.body).unwrap()[0].body[..], b"x");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_misses_nothing_of_a_new_topic_that_a_follower_does_not_have_yet() {
    let cluster = Cluster::start(3).await;
    cluster.create("t", "g").await;
    let leader = cluster.leader().await;
    let follower = cluster.address((leader + 1) % 3);
    let mut client = Client(TcpStream::connect(follower).await.unwrap());
    for number in 0..10 {
        let name = format!("new{number}");
        let topic = wire::CreateTopicRequest { name: name.clone(), ..Default::default() };
        cluster.admin(leader).await.create_topic(topic).await.unwrap();
        let fields = [("topic", name), ("consumerGroup", "g".into()), ("queueId", "0".into())];
        let answer = client.ask(codes::QUERY_CONSUMER_OFFSET, &fields, "").await;
        assert_eq!((answer.code, answer.text("offset")), (codes::SUCCESS, "0"), "{answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_leave_a_dead_node_and_return_to_followers_when_it_is_back() {
    let mut cluster = Cluster::start(3).await;
    cluster.create("t", "g").await;
    let leader = cluster.leader().await;
    let (dead, follower) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.stop_node(dead).await;
    let mut client = Client(TcpStream::connect(cluster.address(follower)).await.unwrap());
    // The leader replaces the dead follower in the route.
    client.until_routed(&cluster, "t", Some(dead)).await;
    cluster.start_node(dead).await;
    cluster.ready().await;
    client.until_routed(&cluster, "t", None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_with_one_queue_takes_messages_when_the_node_of_its_name_is_dead() {
    let mut cluster = Cluster::start(3).await;
    cluster.create("t", "g").await;
    let one = wire::CreateTopicRequest { name: "one".into(), queue_count: 1, ..Default::default() };
    cluster.admin(cluster.leader().await).await.create_topic(one).await.unwrap();
    cluster.agree().await;
    let (route, nodes) = Client::new(&cluster).await.until_routed(&cluster, "one", None).await;
    let counts = |key: &str| [0_usize, 1, 2].map(|name| route["queueDatas"][name][key].as_u64());
    assert_eq!(counts("readQueueNums"), [Some(1), Some(0), Some(0)], "{route}");
    assert_eq!(counts("writeQueueNums"), [Some(1); 3], "{route}");
    let (dead, next) = (nodes[0], nodes[1]);
    assert_ne!(dead, next, "{route}");
    cluster.stop_node(dead).await;

    // A producer with the stale route tries the next broker name.
    let mut producer = Client(TcpStream::connect(cluster.address(next)).await.unwrap());
    let fields = [
        ("bname", "broker-a.1".to_owned()),
        ("topic", "one".to_owned()),
        ("queueId", "0".to_owned()),
        ("properties", "UNIQ_KEY\u{1}id\u{2}".to_owned()),
    ];
    let started = Instant::now();
    loop {
        let sent = producer.ask(codes::SEND_MESSAGE, &fields, "x").await;
        if sent.code == codes::SUCCESS {
            break;
        }
        assert_eq!(sent.code, codes::SERVICE_NOT_AVAILABLE, "{sent:?}");
        assert!(started.elapsed() < PATIENCE, "{sent:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }

    // A consumer reads the message from the only queue, at the node that now has the first broker
    // name.
    let (_, nodes) = producer.until_routed(&cluster, "one", Some(dead)).await;
    let mut consumer = Client(TcpStream::connect(cluster.address(nodes[0])).await.unwrap());
    let started = Instant::now();
    loop {
        let bodies = consumer.bodies("one").await;
        if bodies == ["x"] {
            return;
        }
        assert!(started.elapsed() < PATIENCE, "{bodies:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn large_requests_hold_up_nobody() {
    let (cluster, mut client) = start().await;
    let queue = json!({ "topic": "t", "brokerName": "broker-a.0", "queueId": 0 });
    let lock = |client_id: &str, count: usize| {
        let queues = vec![queue.clone(); count];
        json!({ "consumerGroup": "g", "clientId": client_id, "mqSet": queues }).to_string()
    };
    let refused = client.lock(&lock(&"x".repeat(100_000), 1000)).await;
    assert_eq!(refused.code, codes::SYSTEM_ERROR, "{}", refused.remark);
    let locked = client.lock(&lock("c", 1000)).await;
    assert_eq!(locked.code, codes::SUCCESS, "{}", locked.remark);
    let heartbeat = vec![b' '; 2 << 20];
    assert_eq!(client.ask(codes::HEART_BEAT, &[], heartbeat).await.code, codes::SYSTEM_ERROR);

    let one = Batched { flag: 0, body: "x".into(), properties: String::new() };
    let batch = encode_batch(&vec![one; 5000]).to_vec();
    let fields = [("topic", "t".into()), ("queueId", "0".into()), ("batch", "true".into())];
    let sending = tokio::spawn(async move {
        let since = Instant::now();
        loop {
            let sent = client.ask(codes::SEND_MESSAGE, &fields, batch.clone()).await;
            // On a busy machine, a debug build may exceed the send timeout.
            let is_late = sent.code == codes::SERVICE_NOT_AVAILABLE;
            if !is_late || since.elapsed() > PATIENCE {
                return sent;
            }
        }
    });
    let mut other = Client::new(&cluster).await;
    while !sending.is_finished() {
        let started = Instant::now();
        other.send("t", &[], "small").await;
        cluster::report_latency("send_beside_large_batch", started.elapsed());
    }
    let sent = sending.await.unwrap();
    assert_eq!(sent.text("msgId").split(',').count(), 5000, "{}", sent.remark);
}

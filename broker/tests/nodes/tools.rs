//! Tests of the requests that RocketMQ's admin tools send: reads see earlier writes on every node,
//! and changes, such as topic permissions and paused groups, take effect in both protocols.

use std::time::Duration;

use raftmq_proto::remoting::record::{BatchMessage, Record, encode_batch};
use raftmq_proto::remoting::{Frame, codes, properties, read_frame};
use raftmq_proto::v2::receive_message_response::Content;
use raftmq_proto::{raftmq as wire, v2};
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::cluster;
use crate::cluster::{Cluster, TEST_TIMEOUT, resource};

/// A remoting client of one node.
#[derive(Clone, Copy)]
struct Tool<'a>(&'a str);

impl Tool<'_> {
    /// Sends a request, and retries it while the leader is missing or slow.
    async fn invoke(self, request: Frame) -> Frame {
        let mut connection = TcpStream::connect(self.0).await.unwrap();
        cluster::invoke_with_retry(&mut connection, &request).await
    }

    async fn ok(self, request: Frame) -> Frame {
        let code = request.code;
        let response = self.invoke(request).await;
        assert_eq!(response.code, codes::SUCCESS, "request {code}: {}", response.remark);
        response
    }

    async fn text(self, request: Frame) -> String {
        String::from_utf8(self.ok(request).await.body.to_vec()).unwrap()
    }

    async fn json(self, request: Frame) -> Value {
        serde_json::from_str(&self.text(request).await).unwrap()
    }

    async fn offset(self, group: &str) -> Option<i64> {
        let query = on_queue(codes::QUERY_CONSUMER_OFFSET).with("consumerGroup", group);
        self.invoke(query.with("setZeroIfNotFound", false)).await.int_field("offset")
    }
}

/// Starts a request of group `g` for the first queue of topic `t`.
fn on_queue(code: i32) -> Frame {
    Frame::request(code).with("topic", "t").with("queueId", 0).with("consumerGroup", "g")
}

fn send(id: u64) -> Frame {
    let properties = format!("UNIQ_KEY\u{1}{id}\u{2}");
    on_queue(codes::SEND_MESSAGE).with("properties", properties).with_body(id.to_string())
}

/// Returns a pull that includes its subscription, and long-polls for `wait_ms`.
fn pull(offset: u64, wait_ms: u64) -> Frame {
    let pull = on_queue(codes::PULL_MESSAGE).with("queueOffset", offset).with("maxMsgNums", 1);
    pull.with("sysFlag", 6).with("subscription", "*").with("suspendTimeoutMillis", wait_ms)
}

/// Returns the request of `mqadmin updateTopicPerm`, which repeats the first name's queue count.
fn set_perm(perm: i64) -> Frame {
    let update =
        Frame::request(codes::UPDATE_AND_CREATE_TOPIC).with("topic", "t").with("perm", perm);
    update.with("readQueueNums", 8).with("writeQueueNums", 8)
}

/// Returns the request of `mqadmin updateTopic -o true`.
fn ordered(topic: &str) -> Frame {
    Frame::request(codes::UPDATE_AND_CREATE_TOPIC).with("topic", topic).with("order", true)
}

fn put_group(config: &Value) -> Frame {
    Frame::request(codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP).with_body(config.to_string())
}

fn set_enabled(is_enabled: bool) -> Frame {
    put_group(&json!({ "groupName": "g", "consumeEnable": is_enabled }))
}

/// Starts `count` nodes with topic `t`, which has 8 queues, and group `g`. Also returns the index
/// of a follower, or of the only node.
async fn start(count: u64) -> (Cluster, usize) {
    let cluster = Cluster::start(count).await;
    cluster.create_topic_and_group("t", "g").await;
    let node = (cluster.leader().await + 1) % count as usize;
    (cluster, node)
}

/// Returns the status of a gRPC receive of group `g` from topic `t`.
async fn receive_status(cluster: &Cluster, node: usize, wait_s: i64) -> v2::Code {
    let seconds = |seconds| Some(prost_types::Duration { seconds, nanos: 0 });
    let queue = v2::MessageQueue { topic: Some(resource("t")), id: -1, ..Default::default() };
    let receive = v2::ReceiveMessageRequest {
        group: Some(resource("g")),
        message_queue: Some(queue),
        batch_size: 1,
        invisible_duration: seconds(10),
        long_polling_timeout: seconds(wait_s),
        ..Default::default()
    };
    let mut client = cluster.client(node).await;
    let parts = client.receive_message(cluster::request(receive, TEST_TIMEOUT)).await;
    match parts.unwrap().into_inner().message().await.unwrap().unwrap().content {
        Some(Content::Status(status)) => status.code(),
        other => panic!("the response starts with {other:?}"),
    }
}

/// Returns the permission of topic `t` in the remoting route and in the gRPC route.
async fn route_permissions(cluster: &Cluster, node: usize) -> (Value, v2::Permission) {
    let route = on_queue(codes::GET_ROUTEINFO_BY_TOPIC).with("acceptStandardJsonOnly", true);
    let route = Tool(cluster.address(node)).json(route).await;
    let query = v2::QueryRouteRequest { topic: Some(resource("t")), ..Default::default() };
    let mut client = cluster.client(node).await;
    let queues = client.query_route(cluster::request(query, TEST_TIMEOUT)).await.unwrap();
    (route["queueDatas"][0]["perm"].clone(), queues.get_ref().message_queues[0].permission())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_shows_every_acknowledged_write() {
    let (cluster, follower) = start(3).await;
    let leader = cluster.leader().await;
    let writer = Tool(cluster.address(leader));
    let reader = Tool(cluster.address(follower));
    for count in 1..=10 {
        writer.ok(send(count)).await;
        let stats = reader.text(on_queue(codes::GET_TOPIC_STATS_INFO)).await;
        assert!(stats.contains(&format!(r#""maxOffset":{count},"#)), "{count}: {stats}");

        writer.ok(on_queue(codes::UPDATE_CONSUMER_OFFSET).with("commitOffset", count)).await;
        let stats = reader.text(on_queue(codes::GET_CONSUME_STATS)).await;
        assert!(stats.contains(&format!(r#""consumerOffset":{count},"#)), "{count}: {stats}");

        let name = format!("g{count}");
        writer.ok(put_group(&json!({ "groupName": name }))).await;
        let page = cluster.http_get(follower, "/v1/groups").await;
        assert!(page.contains(&format!("\"{name}\"")), "{name}: {page}");

        let name = format!("t{count}");
        writer.ok(set_perm(6).with("topic", &name)).await;
        reader.ok(Frame::request(codes::GET_ROUTEINFO_BY_TOPIC).with("topic", &name)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_a_node_serves_routes_and_diagnostics_but_no_stale_reads() {
    let mut cluster = Cluster::start_with(3, cluster::use_default_remoting_timeout).await;
    cluster.create_topic_and_group("t", "g").await;
    let node = (cluster.leader().await + 1) % 3;
    Tool(cluster.address(node)).ok(on_queue(codes::GET_TOPIC_STATS_INFO)).await;
    for other in (0..3).filter(|other| *other != node) {
        cluster.nodes[other].take().unwrap().stop().await;
    }
    assert_eq!(route_permissions(&cluster, node).await, (json!(6), v2::Permission::ReadWrite));
    Tool(cluster.address(node)).ok(Frame::request(codes::GET_BROKER_CONFIG)).await;
    assert_eq!(cluster.status(node).await.len(), 1);
    let overview = cluster.http_get(node, "/v1/overview").await;
    let missing = r#"[{"name":"broker-a","reason":"the broker group has no leader"}]"#;
    for part in ["200 OK", r#""topic_count":0"#, missing] {
        assert!(overview.contains(part), "{part} is not in {overview}");
    }

    let mut connection = TcpStream::connect(cluster.address(node)).await.unwrap();
    let stats = on_queue(codes::GET_TOPIC_STATS_INFO);
    let response = cluster::invoke(&mut connection, &stats).await;
    assert_eq!(response.code, codes::SERVICE_NOT_AVAILABLE, "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_topic_rejects_sends_but_completes_the_messages_that_it_accepted() {
    let (cluster, node) = start(3).await;
    let tool = Tool(cluster.address(node));
    tool.ok(send(0)).await;
    let with_properties =
        |id, more: &str| send(id).with("properties", format!("UNIQ_KEY\u{1}{id}\u{2}{more}\u{2}"));
    tool.ok(with_properties(1, "TRAN_MSG\u{1}true").with("sysFlag", 4)).await;
    tool.ok(with_properties(2, "DELAY\u{1}1")).await;
    tool.ok(set_perm(4)).await;

    assert_eq!(route_permissions(&cluster, node).await, (json!(4), v2::Permission::Read));
    let config = tool.json(on_queue(codes::GET_TOPIC_CONFIG)).await;
    assert_eq!(config["perm"], 4, "{config}");
    let describe = wire::DescribeTopicRequest { name: "t".into(), local: false };
    let topic = cluster.admin(node).await.describe_topic(describe).await.unwrap().into_inner();
    assert_eq!(topic.queues.len(), 8, "a permission change must not add queues");

    let message = BatchMessage { flag: 0, body: "x".into(), properties: String::new() };
    let batch =
        on_queue(codes::SEND_MESSAGE).with("batch", true).with_body(encode_batch(&[message]));
    for request in [send(3), batch] {
        let rejected = tool.invoke(request).await;
        assert_eq!(rejected.code, codes::NO_PERMISSION, "{rejected:?}");
        assert!(rejected.remark.contains("--permission read-write"), "{rejected:?}");
    }
    let message = cluster::message("t", "4", "x");
    let sent = cluster::send(&mut cluster.client(node).await, vec![message]).await;
    assert_eq!(cluster::code(&sent.status), v2::Code::Forbidden);

    let commit = on_queue(codes::END_TRANSACTION).with("commitOrRollback", 8);
    tool.ok(commit.with("transactionId", 1).with("msgId", 1)).await;
    tool.ok(pull(1, 20_000)).await;
    tool.ok(pull(2, 20_000)).await;
    let first = Record::decode_all(tool.ok(pull(0, 0)).await.body).unwrap().remove(0);
    for (delay_level, topic) in [(1, "%RETRY%g"), (-1, "%DLQ%g")] {
        let back = Frame::request(codes::CONSUMER_SEND_MSG_BACK).with("group", "g");
        let back = back.with("originTopic", "t").with("offset", first.physical_offset);
        tool.ok(back.with("delayLevel", delay_level)).await;
        tool.ok(pull(0, 20_000).with("topic", topic)).await;
    }
    let restricted = tool.invoke(set_perm(4).with("topic", "%DLQ%g")).await;
    assert!(restricted.remark.contains("managed by the broker"), "{restricted:?}");

    tool.ok(set_perm(6)).await;
    tool.ok(send(3)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_only_topic_and_a_paused_group_deliver_nothing_and_use_no_attempts() {
    let (cluster, node) = start(3).await;
    let tool = Tool(cluster.address(node));
    for id in 0..4 {
        tool.ok(send(id)).await;
    }
    for (id, restrict, lift) in
        [(4, set_perm(2), set_perm(6)), (5, set_enabled(false), set_enabled(true))]
    {
        tool.ok(restrict).await;
        tool.ok(send(id)).await;
        // The follower serves this pull from its own log until it has applied the restriction.
        let is_rejected = async || tool.invoke(pull(0, 0)).await.code == codes::NO_PERMISSION;
        cluster::wait_for("the follower rejects the pull", is_rejected).await;
        let rejected = tool.invoke(on_queue(codes::POP_MESSAGE).with("exp", "*")).await;
        assert_eq!(rejected.code, codes::NO_PERMISSION, "{rejected:?}");
        assert_eq!(receive_status(&cluster, node, 5).await, v2::Code::Forbidden);
        tool.ok(lift).await;
    }
    let mut client = cluster.client(node).await;
    let received = cluster::receive(&mut client, "t", "g", Duration::from_secs(5)).await;
    let attempt = |message: &v2::Message| message.system_properties.as_ref()?.delivery_attempt;
    assert_eq!(received.iter().map(attempt).collect::<Vec<_>>(), [Some(1); 6]);

    // Consumers can finish the messages that they have.
    tool.ok(set_enabled(false)).await;
    let config = tool.json(Frame::request(codes::GET_SUBSCRIPTION_GROUP_CONFIG).with("group", "g"));
    assert_eq!(config.await["consumeEnable"], false);
    let acked = cluster::ack(&mut client, "t", "g", &received).await;
    assert_eq!(cluster::code(&acked.status), v2::Code::Ok);
    tool.ok(set_perm(2)).await;
    assert_eq!(route_permissions(&cluster, node).await, (json!(2), v2::Permission::Write));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pause_ends_long_polls_that_already_wait() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    let pause_and_send = async {
        // A receive has started once the group has a filter.
        let mut admin = cluster.admin(node).await;
        let name = "g".to_owned();
        let describe = wire::DescribeGroupRequest { name, local: false };
        cluster::wait_for("the receive has started", async || {
            !admin.describe_group(describe.clone()).await.unwrap().get_ref().filters.is_empty()
        })
        .await;
        cluster.wait_for_waiting_pull().await;
        tool.ok(set_enabled(false)).await;
        tool.ok(send(0)).await;
    };
    let (pulled, received, ()) = tokio::join!(
        tool.invoke(pull(0, 20_000)),
        receive_status(&cluster, node, 20),
        pause_and_send
    );
    assert_eq!((pulled.code, received), (codes::NO_PERMISSION, v2::Code::Forbidden));
}

#[tokio::test(flavor = "multi_thread")]
async fn offsets_can_be_cloned_to_another_group() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    for id in 0..3 {
        tool.ok(send(id)).await;
    }
    tool.ok(put_group(&json!({ "groupName": "copy" }))).await;
    let clone = Frame::request(codes::CLONE_GROUP_OFFSET).with("destGroup", "copy");
    let unknown = tool.invoke(clone.clone().with("srcGroup", "missing")).await;
    assert_eq!(unknown.code, codes::SUBSCRIPTION_GROUP_NOT_EXIST);
    let clone = clone.with("srcGroup", "g");
    let empty = tool.invoke(clone.clone().with("topic", "t")).await;
    assert!(empty.remark.contains("no offsets to copy"), "{empty:?}");
    // An empty topic name selects all topics of the source group.
    for (offset, topic) in [(2, "t"), (1, "")] {
        tool.ok(on_queue(codes::UPDATE_CONSUMER_OFFSET).with("commitOffset", offset)).await;
        tool.ok(clone.clone().with("topic", topic)).await;
        assert_eq!(tool.offset("copy").await, Some(offset));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_by_time_moves_only_the_selected_queue() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    tool.ok(send(0)).await;
    let reset = on_queue(codes::INVOKE_BROKER_TO_RESET_OFFSET).with("group", "g");
    let reset = reset.with("timestamp", -1).with("offset", -1).with("isForce", true);
    tool.ok(reset.clone().with("queueId", 1)).await;
    assert_eq!(tool.offset("g").await, None);
    tool.ok(reset).await;
    assert_eq!(tool.offset("g").await, Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn progress_is_reported_for_a_group_that_has_not_consumed_yet() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    tool.ok(send(0)).await;
    for (group, field) in [("g", "topic"), ("missing", "topic"), ("g", "topicList")] {
        let stats = Frame::request(codes::GET_CONSUME_STATS).with("consumerGroup", group);
        let stats = tool.text(stats.with(field, "t")).await;
        assert_eq!(stats.matches(r#""consumerOffset":0"#).count(), 8, "{stats}");
    }
    let groups = tool.text(Frame::request(codes::GET_ALL_SUBSCRIPTION_GROUP_CONFIG)).await;
    assert!(!groups.contains("missing"), "a query must not create the group");

    let stored_ms = Record::decode_all(tool.ok(pull(0, 0)).await.body).unwrap()[0].stored_ms;
    let spans = tool.json(on_queue(codes::QUERY_CONSUME_TIME_SPAN).with("group", "g")).await;
    let [used, empty] = [0, 1].map(|queue| &spans["consumeTimeSpanSet"][queue]);
    for field in ["minTimeStamp", "maxTimeStamp", "consumeTimeStamp"] {
        assert_eq!((&used[field], &empty[field]), (&json!(stored_ms), &json!(-1)), "{spans}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_upper_boundary_of_a_time_is_the_last_message_until_then() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    for id in 0..3 {
        tool.ok(send(id)).await;
    }
    let last_ms = Record::decode_all(tool.ok(pull(2, 0)).await.body).unwrap()[0].stored_ms;
    for (boundary, time_ms, expected) in [
        ("UPPER", 1, 0),
        ("UPPER", last_ms, 2),
        ("upper", last_ms + 1, 2),
        ("LOWER", last_ms + 1, 3),
    ] {
        let search = on_queue(codes::SEARCH_OFFSET_BY_TIMESTAMP).with("timestamp", time_ms);
        let found = tool.ok(search.with("boundaryType", boundary)).await;
        assert_eq!(found.int_field("offset"), Some(expected), "{boundary} {time_ms}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_topics_queues_and_groups_get_the_responses_of_rocketmq() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    for (topic, queue_id) in [("t", 0), ("t", 3), ("missing", 0)] {
        let query = |code| on_queue(code).with("topic", topic).with("queueId", queue_id);
        for code in
            [codes::GET_MIN_OFFSET, codes::GET_MAX_OFFSET, codes::SEARCH_OFFSET_BY_TIMESTAMP]
        {
            assert_eq!(tool.ok(query(code)).await.field("offset"), "0");
        }
        let earliest = tool.ok(query(codes::GET_EARLIEST_MSG_STORETIME)).await;
        assert_eq!(earliest.field("timestamp"), "-1");
    }
    let topics = Frame::request(codes::QUERY_TOPICS_BY_CONSUMER).with("group", "missing");
    assert_eq!(tool.json(topics).await, json!({ "topicList": [] }));
    let reset = on_queue(codes::INVOKE_BROKER_TO_RESET_OFFSET).with("timestamp", 0);
    let find = on_queue(codes::QUERY_MESSAGE).with("key", "k");
    for (request, code) in [
        (reset.clone().with("topic", "missing").with("group", "g"), codes::TOPIC_NOT_EXIST),
        (reset.with("group", "missing"), codes::SUBSCRIPTION_GROUP_NOT_EXIST),
        (find.with("topic", "missing"), codes::QUERY_NOT_FOUND),
    ] {
        assert_eq!(tool.invoke(request).await.code, code);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delay_that_is_not_an_integer_is_rejected() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    let delayed =
        |text| send(0).with("properties", format!("UNIQ_KEY\u{1}a\u{2}TIMER_DELAY_SEC\u{1}{text}"));
    assert_eq!(tool.invoke(delayed("1.5")).await.code, codes::MESSAGE_ILLEGAL);
    let sent = tool.ok(delayed("-1")).await;
    assert_eq!((sent.field("queueOffset"), sent.field("transactionId")), ("0", "a"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_names_its_topic_as_in_rocketmq() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    tool.ok(send(7)).await;
    let failed = Record::decode_all(tool.ok(pull(0, 0)).await.body).unwrap().remove(0);
    let send_back = Frame::request(codes::CONSUMER_SEND_MSG_BACK).with("group", "g");
    let send_back = send_back.with("originTopic", "t").with("offset", failed.physical_offset);
    tool.ok(send_back.with("delayLevel", -1)).await;
    let pulled = tool.ok(pull(0, 10_000).with("topic", "%DLQ%g")).await;
    let found = properties::parse(&Record::decode_all(pulled.body).unwrap()[0].properties);
    assert_eq!((&*found["RETRY_TOPIC"], &*found["ORIGIN_MESSAGE_ID"]), ("t", "7"));
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_that_would_have_no_effect_are_rejected_by_name() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    let group = |field: &str, value: Value| put_group(&json!({ "groupName": "g", field: value }));
    let user = Frame::request(codes::AUTH_CREATE_USER).with("username", "u");
    for (request, expected) in [
        (
            group("retryMaxTimes", json!(1000)),
            "retryMaxTimes 1000 is out of range: expected 0 to 999",
        ),
        (group("retryQueueNums", json!(2)), "retryQueueNums 2"),
        (group("notifyConsumerIdsChangedEnable", json!(false)), "notifyConsumerIdsChangedEnable"),
        (group("attributes", json!({ "+priority.factor": "5" })), "attributes"),
        (set_perm(8), "invalid perm"),
        (set_perm(6).with("order", true), "order flag"),
        (ordered("new").with("attributes", "+message.type=NORMAL"), "order flag"),
        (set_perm(6).with("topicFilterType", "MULTI_TAG"), "topicFilterType"),
        (set_perm(6).with("topicSysFlag", 1), "topicSysFlag 1"),
        (set_perm(6).with("attributes", "+reserve.time=5"), "+reserve.time=5"),
        (
            user.with_body(json!({ "password": "123456789012", "userType": "Root" }).to_string()),
            "userType",
        ),
    ] {
        let rejected = tool.invoke(request).await;
        assert!(rejected.remark.contains(expected), "{expected}: {rejected:?}");
    }
    // These are the values that `mqadmin updateSubGroup` sends by default.
    let defaults = json!({
        "attributes": {}, "brokerId": 0, "consumeBroadcastEnable": false, "consumeEnable": true,
        "consumeFromMinEnable": false, "consumeTimeoutMinute": 15, "groupName": "g",
        "groupRetryPolicy": { "type": "CUSTOMIZED" }, "groupSysFlag": 0, "retryQueueNums": 1,
        "notifyConsumerIdsChangedEnable": true, "whichBrokerWhenConsumeSlowly": 1,
    });
    tool.ok(put_group(&defaults)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_order_flag_creates_a_fifo_topic() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    for _ in 0..2 {
        tool.ok(ordered("steps")).await;
    }
    let config = tool.json(Frame::request(codes::GET_TOPIC_CONFIG).with("topic", "steps")).await;
    assert_eq!(config["order"], true);
    assert_eq!(config["attributes"]["message.type"], "FIFO");
}

#[tokio::test(flavor = "multi_thread")]
async fn pop_mode_is_accepted_only_if_all_members_share_all_queues() {
    let (cluster, node) = start(1).await;
    let mut members = Vec::new();
    for id in ["a", "b", "c"] {
        let body = json!({ "clientID": id, "consumerDataSet": [{ "groupName": "g" }] });
        let heartbeat = Frame::request(codes::HEART_BEAT).with_body(body.to_string());
        let mut connection = TcpStream::connect(cluster.address(node)).await.unwrap();
        connection.write_all(&heartbeat.encode()).await.unwrap();
        // The heartbeat is applied before any response or notification is sent.
        read_frame(&mut connection, |_| true).await.unwrap().unwrap();
        members.push(connection);
    }
    for (shared, is_accepted) in [(0, true), (1, false), (2, true), (8, true)] {
        let body = json!({ "consumerGroup": "g", "mode": "POP", "popShareQueueNum": shared });
        let request = Frame::request(codes::SET_MESSAGE_REQUEST_MODE).with_body(body.to_string());
        let response = Tool(cluster.address(node)).invoke(request).await;
        assert_eq!(response.code == codes::SUCCESS, is_accepted, "{shared}: {response:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_creates_a_group_with_its_defaults() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    let form = json!({
        "attributes": {}, "brokerId": 0, "consumeBroadcastEnable": false, "consumeEnable": true,
        "consumeFromMinEnable": true, "consumeMessageOrderly": false, "consumeTimeoutMinute": 10,
        "groupName": "new", "groupSysFlag": 0, "notifyConsumerIdsChangedEnable": true,
        "retryMaxTimes": 16, "retryQueueNums": 1, "whichBrokerWhenConsumeSlowly": 0,
    });
    // The Dashboard repeats the request for each broker name.
    for _ in 0..2 {
        tool.ok(put_group(&form)).await;
    }
    let query = Frame::request(codes::GET_SUBSCRIPTION_GROUP_CONFIG).with("group", "new");
    assert_eq!(tool.json(query).await["consumeTimeoutMinute"], 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn dashboard_saves_the_form_of_a_retry_topic_without_adding_queues() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    tool.ok(set_perm(6).with("topic", "%RETRY%g")).await;
    let describe = wire::DescribeTopicRequest { name: "%RETRY%g".into(), local: false };
    let described = cluster.admin(node).await.describe_topic(describe).await.unwrap().into_inner();
    assert_eq!(described.queues.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn mqadmin_creates_lite_and_priority_topics() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    for kind in ["LITE", "PRIORITY"] {
        let create =
            set_perm(6).with("topic", kind).with("attributes", format!("+message.type={kind}"));
        // The tool repeats the request for each broker name.
        for _ in 0..2 {
            tool.ok(create.clone()).await;
        }
        let config = tool.json(Frame::request(codes::GET_TOPIC_CONFIG).with("topic", kind)).await;
        assert_eq!(config["attributes"]["message.type"], kind);
    }
    let describe = wire::DescribeTopicRequest { name: "PRIORITY".into(), local: false };
    let described = cluster.admin(node).await.describe_topic(describe).await.unwrap().into_inner();
    assert_eq!(described.queues.len(), 8, "each requested queue is one priority level");
}

fn send_with(id: u64, name: &str, value: &str) -> Frame {
    send(id).with(
        "properties",
        properties::encode([("UNIQ_KEY", id.to_string().as_str()), (name, value)]),
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn trace_of_a_busy_producer_is_found() {
    const TRACES: &str = "RMQ_SYS_TRACE_TOPIC";
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    let keys: Vec<_> = (0..600).map(|number| format!("{number:032X}")).collect();
    tool.ok(send_with(0, "KEYS", &keys.join(" ")).with("topic", TRACES)).await;
    for key in keys.iter().rev().step_by(20) {
        tool.ok(Frame::request(codes::QUERY_MESSAGE).with("topic", TRACES).with("key", key)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn key_query_finds_older_messages_by_time() {
    let (cluster, node) = start(1).await;
    let tool = Tool(cluster.address(node));
    let query = on_queue(codes::QUERY_MESSAGE).with("key", "k").with("maxNum", 2);
    let find = async |query: Frame| Record::decode_all(tool.ok(query).await.body).unwrap();
    tool.ok(send_with(0, "KEYS", "k")).await;
    let end_ms = find(query.clone()).await[0].stored_ms;
    let mut id = 0;
    cluster::wait_for("newer messages fill the response", async || {
        id += 1;
        tool.ok(send_with(id, "KEYS", "k")).await;
        find(query.clone()).await.iter().all(|record| record.stored_ms > end_ms)
    })
    .await;
    let older = find(query.with("endTimestamp", end_ms)).await;
    assert!(
        !older.is_empty() && older.iter().all(|record| record.stored_ms == end_ms),
        "{older:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_delay_levels_apply_to_sends_and_retries() {
    const HOUR_MS: u64 = 3_600_000;
    let cluster = Cluster::start_with(1, |config| {
        config.delay_levels = vec![Duration::from_millis(1); 19];
        config.delay_levels.push(Duration::from_millis(48 * HOUR_MS));
    })
    .await;
    cluster.create_topic_and_group("t", "g").await;
    let tool = Tool(cluster.address(0));
    // By default, level 18 is the last one and takes two hours.
    tool.ok(send_with(0, "DELAY", "18")).await;
    let failed = Record::decode_all(tool.ok(pull(0, 20_000)).await.body).unwrap().remove(0);
    let back = Frame::request(codes::CONSUMER_SEND_MSG_BACK).with("group", "g");
    let back = back.with("originTopic", "t").with("offset", failed.physical_offset);
    tool.ok(back.with("delayLevel", 18)).await;
    tool.ok(pull(0, 20_000).with("topic", "%RETRY%g")).await;

    for level in [20_u64, 99] {
        tool.ok(send_with(level, "DELAY", &level.to_string())).await;
        let by = Some(wire::find_messages_request::By::MessageId(level.to_string()));
        let find = wire::FindMessagesRequest { topic: "t".into(), by, ..Default::default() };
        let found = cluster.admin(0).await.find_messages(find).await.unwrap().into_inner().messages;
        let delay_ms = found[0].next_ms - found[0].since_ms;
        assert!(delay_ms.abs_diff(48 * HOUR_MS) < HOUR_MS, "level {level}: {delay_ms} ms");
    }
}

//! Tests of the rules for spreading a topic, and of the start positions after a move.

use std::net::TcpStream;
use std::time::Duration;

use raftmq_client::wire::resource;
use raftmq_proto::remoting::{Frame, codes};
use raftmq_proto::v2;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use serde_json::{Value, json};

use crate::binary::remoting_request;
use crate::cluster::{Cluster, OutputExt, client, command};
use crate::groups::BrokerGroups;
use crate::moves::{move_topic, wait_for_placement};

fn start() -> BrokerGroups {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    broker_groups
}

fn describe(cluster: &Cluster, topic: &str) -> Value {
    cluster.ok(&format!("topic describe {topic}"))["topic"].clone()
}

#[test]
fn ordered_and_lite_topics_cannot_be_spread() {
    let BrokerGroups { a, b: _b, name_servers: _name_servers } = &start();
    for kind in ["fifo", "lite", "compacted"] {
        let created = a.cli(&format!("topic create {kind} --type {kind} --broker-groups a,b"));
        a.ok(&format!("topic create {kind} --type {kind}"));
        let moved = a.cli(&format!("topic move {kind} --to a,b --execute"));
        for output in [created, moved] {
            assert!(output.err().contains("name only one of a, b"), "{kind}: {output:?}");
        }
    }
}

#[test]
fn mqadmin_spreads_a_new_topic_over_the_broker_groups_that_it_addresses() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    let update = |cluster: &Cluster, topic: &str, attributes: &str| {
        let connection = TcpStream::connect(cluster.nodes[0].client()).unwrap();
        let request = Frame::request(codes::UPDATE_AND_CREATE_TOPIC)
            .with("topic", topic)
            .with("writeQueueNums", 3)
            .with("attributes", attributes);
        let response = remoting_request(&connection, &request);
        assert_eq!(response.code, codes::SUCCESS, "{}", response.remark);
    };
    update(b, "single", "");
    wait_for_placement(a, "single", &["b"]);

    a.ok("topic create existing --queues 3");
    for (topic, attributes, count) in
        [("new", "", 2), ("lite", "+message.type=LITE", 1), ("existing", "", 1)]
    {
        update(a, topic, attributes);
        update(b, topic, attributes);
        let described = describe(a, topic);
        assert_eq!(described["broker_groups"].as_array().unwrap().len(), count, "{topic}");
        assert_eq!(described["is_pinned"], false, "{topic}");
    }
}

#[test]
fn move_to_a_new_broker_group_keeps_creation_times_and_start_positions() {
    let mut broker_groups = BrokerGroups::start();
    let a = &broker_groups.a;
    a.ok("group create older --start latest");
    a.ok("topic create t --queues 1");
    client("message send t history", &a.nodes[0].client());
    a.ok("group create newer --start latest");
    let created_ms = describe(a, "t")["created_ms"].clone();

    broker_groups.run_b();
    let BrokerGroups { a, b, .. } = &broker_groups;
    move_topic(a, "t", "b");
    assert_eq!(describe(b, "t")["created_ms"], created_ms);
    let broker = b.nodes[0].client();
    assert_eq!(
        client("message receive t -g older --wait 60s --count 1", &broker)[0]["body"],
        "history"
    );
    let receive = ["message", "receive", "t", "-g", "newer", "--wait", "1s", "--endpoint", &broker];
    assert_eq!(command(&receive).output().unwrap().code(), 3);
}

#[test]
fn broadcasting_consumer_starts_a_moved_queue_at_its_oldest_message() {
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    a.ok("topic create t --queues 1 --broker-groups a");
    client("message send t backlog --count 3", &a.nodes[0].client());
    a.ok("group create older");
    a.ok("group create clustering");
    move_topic(a, "t", "b");
    a.ok("group create newer");

    for (group, model, expected) in [
        ("older", "BROADCASTING", "0"),
        ("newer", "BROADCASTING", "3"),
        ("clustering", "CLUSTERING", "3"),
    ] {
        let connection = TcpStream::connect(b.nodes[0].client()).unwrap();
        let member = json!({ "groupName": group, "messageModel": model });
        let body = json!({ "clientID": group, "consumerDataSet": [member] }).to_string();
        let heartbeat = Frame::request(codes::HEART_BEAT).with_body(body);
        assert_eq!(remoting_request(&connection, &heartbeat).code, codes::SUCCESS);
        let request = |code| Frame::request(code).with("topic", "t").with("queueId", 0);
        let end = remoting_request(&connection, &request(codes::GET_MAX_OFFSET));
        assert_eq!(end.field("offset"), "3");
        let pull = request(codes::PULL_MESSAGE)
            .with("consumerGroup", group)
            .with("queueOffset", 3)
            .with("sysFlag", 4)
            .with("subscription", "*");
        let pulled = remoting_request(&connection, &pull);
        assert_eq!(pulled.field("nextBeginOffset"), expected, "{group}: {}", pulled.remark);
    }
}

#[test]
fn pull_consumer_without_a_subscription_appears_in_the_plan_and_in_the_lag() {
    let BrokerGroups { a, b: _b, name_servers: _name_servers } = &start();
    a.ok("topic create t --queues 2 --broker-groups a");
    a.ok("group create job");
    client("message send t backlog --count 8", &a.nodes[0].client());

    let connection = TcpStream::connect(a.nodes[0].client()).unwrap();
    let member = json!({ "groupName": "job", "consumeType": "CONSUME_ACTIVELY" });
    let body = json!({ "clientID": "job", "consumerDataSet": [member] }).to_string();
    let request = |code| {
        Frame::request(code).with("consumerGroup", "job").with("topic", "t").with("queueId", 0)
    };
    let pull = request(codes::PULL_MESSAGE)
        .with("queueOffset", 0)
        .with("sysFlag", 4)
        .with("subscription", "*");
    remoting_request(&connection, &Frame::request(codes::HEART_BEAT).with_body(body));
    remoting_request(&connection, &pull);
    let plan = a.cli("topic move t --to b").preview();
    assert!(plan.to_string().contains(r#""pulling_groups":["job"]"#), "{plan}");

    let commit = request(codes::UPDATE_CONSUMER_OFFSET).with("commitOffset", 0);
    assert_eq!(remoting_request(&connection, &commit).code, codes::SUCCESS);
    assert_eq!(a.ok("group describe job")["total"]["lag_count"], 8);
}

#[test]
fn broadcasting_client_that_leaves_one_broker_group_leaves_all() {
    fn from_member<T>(message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.metadata_mut().insert("x-mq-client-id", "member".parse().unwrap());
        request
    }
    let BrokerGroups { a, b, name_servers: _name_servers } = &start();
    a.ok("topic create t --broker-groups a,b");
    a.ok("group create all --mode broadcasting");
    let has_member = || a.ok("group describe all")["progress"].to_string().contains("member");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let connect = async |cluster: &Cluster| {
            let address = format!("http://{}", cluster.nodes[0].client());
            MessagingServiceClient::new(
                tonic::transport::Endpoint::new(address).unwrap().connect().await.unwrap(),
            )
        };
        let mut first = connect(a).await;
        let client_type = v2::ClientType::SimpleConsumer.into();
        let heartbeat = v2::HeartbeatRequest { group: Some(resource("all")), client_type };
        first.heartbeat(from_member(heartbeat)).await.unwrap();
        let receive = v2::ReceiveMessageRequest {
            group: Some(resource("all")),
            message_queue: Some(v2::MessageQueue {
                topic: Some(resource("t")),
                ..Default::default()
            }),
            batch_size: 1,
            invisible_duration: Duration::from_secs(30).try_into().ok(),
            long_polling_timeout: Duration::ZERO.try_into().ok(),
            ..Default::default()
        };
        let mut parts = connect(b).await.receive_message(from_member(receive)).await.unwrap();
        while parts.get_mut().message().await.unwrap().is_some() {}
        assert!(has_member());
        let leave = v2::NotifyClientTerminationRequest::default();
        first.notify_client_termination(from_member(leave)).await.unwrap();
    });
    assert!(!has_member());
}

//! Tests of the requests of RocketMQ's admin tools.

use raftmq_proto::raftmq as wire;
use raftmq_proto::remoting::codes;
use raftmq_proto::remoting::record::Record;
use serde_json::json;

use super::{Client, start};
use crate::cluster::Cluster;

#[tokio::test(flavor = "multi_thread")]
async fn admin_tools_get_accurate_responses_about_groups() {
    let (_cluster, mut tool) = start().await;
    // An unknown group has no offsets. It may be in another cluster, which the tools query next.
    let fields = [("consumerGroup", "elsewhere".into())];
    let progress = tool.invoke(codes::GET_CONSUME_STATS, &fields, "").await;
    assert!(progress.body.ends_with(br#""offsetTable":{}}"#), "{progress:?}");
    let heartbeat = json!({ "clientID": "p", "producerDataSet": [{ "groupName": "senders" }] });
    tool.invoke(codes::HEART_BEAT, &[], heartbeat.to_string()).await;
    for (group, expected) in [("senders", codes::SUCCESS), ("", codes::SYSTEM_ERROR)] {
        let fields = [("producerGroup", group.into())];
        let producers = tool.invoke(codes::GET_PRODUCER_CONNECTION_LIST, &fields, "").await;
        assert_eq!(producers.code, expected, "{producers:?}");
    }
    // Name servers list the group's retry topic before it has any messages, so tools query it.
    let retries = [("topic", "%RETRY%g".into())];
    let stats = tool.invoke(codes::GET_TOPIC_STATS_INFO, &retries, "").await;
    let text = String::from_utf8_lossy(&stats.body);
    assert!(text.contains(r#""maxOffset":0"#), "{text}{}", stats.remark);
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_tools_list_a_broadcast_group_as_a_consumer_of_its_topic() {
    let (cluster, mut tool) = start().await;
    // Like a broadcast consumer, this member sends a heartbeat but never commits an offset.
    tool.heartbeat("c", "*", 1).await;
    let groups = tool.invoke(codes::QUERY_TOPIC_CONSUME_BY_WHO, &[("topic", "t".into())], "").await;
    assert_eq!(&groups.body[..], br#"{"groupList":["g"]}"#, "{groups:?}");
    let describe = wire::DescribeTopicRequest { name: "t".into(), local: false };
    let topic = cluster.admin(0).await.describe_topic(describe).await.unwrap().into_inner();
    assert_eq!(topic.groups, ["g"]);
    for (topic, expected) in [("t", json!("*")), ("other", json!(null))] {
        let fields = [("group", "g".into()), ("topic", topic.into())];
        let found = tool.invoke(codes::QUERY_SUBSCRIPTION_BY_CONSUMER, &fields, "").await;
        let found: serde_json::Value = serde_json::from_slice(&found.body).unwrap();
        assert_eq!(found["subscriptionData"]["subString"], expected, "{found}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_tools_can_set_the_retry_policy_of_a_group() {
    let (_cluster, mut tool) = start().await;
    let delays = json!({ "next": [1000, 5000] });
    let exponential = json!({ "initial": 1000, "max": 9000, "multiplier": 3 });
    let policies = [
        json!({ "type": "CUSTOMIZED", "customizedRetryPolicy": delays }),
        json!({ "type": "EXPONENTIAL", "exponentialRetryPolicy": exponential }),
    ];
    for policy in policies {
        // Tools send the second value when they change an unrelated setting. It must keep the
        // policy.
        for requested in [policy.clone(), json!({ "type": "CUSTOMIZED" })] {
            let config = json!({ "groupName": "g", "groupRetryPolicy": requested }).to_string();
            let changed =
                tool.invoke(codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP, &[], config).await;
            assert_eq!(changed.code, codes::SUCCESS, "{changed:?}");
            let group = [("group", "g".into())];
            let stored = tool.invoke(codes::GET_SUBSCRIPTION_GROUP_CONFIG, &group, "").await;
            let stored: serde_json::Value = serde_json::from_slice(&stored.body).unwrap();
            assert_eq!(stored["groupRetryPolicy"], policy);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_rocketmq_dashboard_can_create_and_update_topics() {
    let (cluster, mut tool) = start().await;
    let message_types = vec![wire::MessageType::Normal.into(), wire::MessageType::Delay.into()];
    let mixed = wire::CreateTopicRequest {
        name: "mixed".into(),
        settings: Some(wire::TopicSettings { message_types, ..Default::default() }),
        ..Default::default()
    };
    cluster.admin(0).await.create_topic(mixed).await.unwrap();
    let stored = tool.invoke(codes::GET_TOPIC_CONFIG, &[("topic", "mixed".into())], "").await;
    let stored: serde_json::Value = serde_json::from_slice(&stored.body).unwrap();
    let kind = stored["attributes"]["message.type"].as_str().unwrap();
    for (topic, kind) in [("new", "NORMAL"), ("mixed", kind)] {
        let fields = [
            ("topic", topic.into()),
            ("perm", "7".into()),
            ("writeQueueNums", "8".into()),
            ("attributes", format!("+message.type={kind}")),
        ];
        let changed = tool.invoke(codes::UPDATE_AND_CREATE_TOPIC, &fields, "").await;
        assert_eq!(changed.code, codes::SUCCESS, "{topic}: {}", changed.remark);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn exported_topics_and_groups_are_imported_as_lists() {
    let (_cluster, mut tool) = start().await;
    let topic = |name: &str, kind: &str| {
        json!({ "topicName": name, "readQueueNums": 3, "writeQueueNums": 3, "perm": 6, "order": false,
            "topicFilterType": "SINGLE_TAG", "topicSysFlag": 0, "attributes": { "message.type": kind } })
    };
    let topics = [topic("odd", "OTHER"), topic("ordered", "FIFO")];
    let list = json!({ "topicConfigList": topics }).to_string();
    let imported = tool.invoke(codes::UPDATE_AND_CREATE_TOPIC_LIST, &[], list).await;
    let expected =
        "1 of 2 entries were rejected, and the others were applied; the first is \"odd\"";
    assert!(imported.remark.starts_with(expected), "{imported:?}");
    let stored = tool.invoke(codes::GET_TOPIC_CONFIG, &[("topic", "ordered".into())], "").await;
    let mut stored: serde_json::Value = serde_json::from_slice(&stored.body).unwrap();
    stored["order"] = false.into();
    assert_eq!(stored, topics[1]);

    let group = json!({ "groupName": "billing", "retryMaxTimes": 3, "retryQueueNums": 2 });
    let list = json!({ "groupConfigList": [group] }).to_string();
    let imported = tool.invoke(codes::UPDATE_AND_CREATE_SUBSCRIPTION_GROUP_LIST, &[], list).await;
    assert_eq!(imported.code, codes::SUCCESS, "{imported:?}");
    let group = [("group", "billing".into())];
    let stored = tool.invoke(codes::GET_SUBSCRIPTION_GROUP_CONFIG, &group, "").await;
    let stored: serde_json::Value = serde_json::from_slice(&stored.body).unwrap();
    assert_eq!(stored["retryMaxTimes"], 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn message_has_at_most_128_user_properties() {
    let (_cluster, mut client) = start().await;
    let names: Vec<_> = (0..129).map(|number| format!("p{number}")).collect();
    let mut properties = vec![("TAGS", "a"), ("BUYER_ID", "b")];
    properties.extend(names.iter().map(|name| (name.as_str(), "v")));
    let rejected = client.send("t", &properties, "x").await;
    assert!(rejected.remark.contains("129 user properties; the limit is 128"), "{rejected:?}");
    properties.pop();
    assert_eq!(client.send("t", &properties, "x").await.code, codes::SUCCESS);
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_contain_every_field_that_admin_tools_require() {
    let (_cluster, mut tool) = start().await;
    tool.heartbeat("c", "a || b", 1).await;
    let group = [("consumerGroup", "g".into())];
    let members = tool.invoke(codes::GET_CONSUMER_CONNECTION_LIST, &group, "").await;
    let members: serde_json::Value = serde_json::from_slice(&members.body).unwrap();
    assert_eq!(members["subscriptionTable"]["t"]["tagsSet"], json!(["a", "b"]), "{members}");

    tool.send("RMQ_SYS_TRACE_TOPIC", &[], "trace").await;
    let topics = tool.invoke(codes::GET_SYSTEM_TOPIC_LIST_FROM_BROKER, &[], "").await;
    assert_eq!(&topics.body[..], br#"{"topicList":["RMQ_SYS_TRACE_TOPIC"]}"#, "{topics:?}");

    let runtime = tool.invoke(codes::GET_BROKER_RUNTIME_INFO, &[], "").await;
    let runtime: serde_json::Value = serde_json::from_slice(&runtime.body).unwrap();
    assert_eq!(runtime["table"]["brokerActive"], "true", "{runtime}");

    let config = tool.invoke(codes::GET_BROKER_CONFIG, &[], "").await;
    let config = String::from_utf8(config.body.to_vec()).unwrap();
    for key in ["brokerRole", "filterServerNums", "maxMessageSize", "messageDelayLevel", "useTLS"] {
        assert!(config.contains(&format!("\n{key}=")), "{key} is not in {config}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tools_count_every_message_once_with_and_without_a_load_balancer() {
    const SENT: u64 = 7;
    for has_load_balancer in [false, true] {
        let load_balancer = has_load_balancer.then(|| "127.0.0.1:1".to_owned());
        let cluster = Cluster::start_with(3, move |config| {
            config.load_balancer = load_balancer.clone();
            config.spare_names = !has_load_balancer;
        })
        .await;
        cluster.create_topic_and_group("t", "g").await;
        let leader = cluster.leader().await;
        let follower = (leader + 1) % 3;
        let mut producer = Client::connect(&cluster, follower).await;
        for _ in 0..SENT {
            let fields = [("topic", "t".into()), ("properties", "KEYS\u{1}key\u{2}".into())];
            producer.invoke_with_retry(codes::SEND_MESSAGE, &fields, "x").await;
        }
        // A tool queries every name in the route. A load balancer may select a follower.
        let nodes = if has_load_balancer { vec![follower] } else { vec![0, 1, 2] };
        let mut totals = [0; 5];
        for node in nodes {
            let mut tool = Client::connect(&cluster, node).await;
            let fields = [
                ("topic", "t".into()),
                ("key", "key".into()),
                ("statsName", "TOPIC_PUT_NUMS".into()),
                ("statsKey", "t".into()),
            ];
            let mut query = async |code| tool.invoke(code, &fields, "").await.body;
            let json = |body: &[u8]| serde_json::from_slice::<serde_json::Value>(body).unwrap();
            let runtime = json(&query(codes::GET_BROKER_RUNTIME_INFO).await);
            totals[0] +=
                runtime["table"]["msgPutTotalTodayNow"].as_str().unwrap().parse::<u64>().unwrap();
            let stats = json(&query(codes::VIEW_BROKER_STATS_DATA).await);
            totals[1] += stats["statsHour"]["sum"].as_u64().unwrap();
            totals[2] +=
                Record::decode_all(query(codes::QUERY_MESSAGE).await).unwrap().len() as u64;
            let configs = json(&query(codes::GET_ALL_TOPIC_CONFIG).await);
            totals[3] += configs["topicConfigTable"]["t"]["writeQueueNums"].as_u64().unwrap();
            // The Dashboard shows the configuration of each name, and saves it unchanged.
            let config = json(&query(codes::GET_TOPIC_CONFIG).await);
            totals[4] = config["readQueueNums"].as_u64().unwrap();
        }
        assert_eq!(totals, [SENT, SENT, SENT, 8, 8], "load balancer: {has_load_balancer}");
        assert_eq!(cluster.leader().await, leader);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_entry_of_a_spare_name_changes_nothing() {
    let cluster = Cluster::start_with(3, |config| config.spare_names = true).await;
    cluster.create_topic_and_group("t", "g").await;
    let (route, nodes) = Client::new(&cluster).await.wait_for_route(&cluster, "t", None).await;
    for (data, node) in route["queueDatas"].as_array().unwrap().iter().zip(nodes) {
        let copied =
            ["readQueueNums", "writeQueueNums", "perm"].map(|name| (name, data[name].to_string()));
        let fields = [&copied[..], &[("topic", "copy".into())]].concat();
        let mut tool = Client::connect(&cluster, node).await;
        tool.invoke_with_retry(codes::UPDATE_AND_CREATE_TOPIC, &fields, "").await;
    }
    let (copy, _) = Client::new(&cluster).await.wait_for_route(&cluster, "copy", None).await;
    assert_eq!(copy["queueDatas"], route["queueDatas"]);
}

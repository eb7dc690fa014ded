//! Tests of requests that RocketMQ accepts, although the Java client would not send them.

use raftmq_proto::raftmq::ProblemKind;
use raftmq_proto::remoting::codes;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::{FLAG_SUBSCRIPTION, start};
use crate::cluster::wait_for;

#[tokio::test(flavor = "multi_thread")]
async fn send_back_needs_no_origin_topic() {
    let (_cluster, mut client) = start().await;
    client.send("t", &[], "failed").await;
    let (_, records) = client.pull("t", 0, FLAG_SUBSCRIPTION).await;
    let mut record = records[0].clone();
    for retry in 0..2 {
        let offset = record.physical_offset.to_string();
        let fields = [("group", "g".into()), ("offset", offset), ("delayLevel", "1".into())];
        client.invoke_with_retry(codes::CONSUMER_SEND_MSG_BACK, &fields, "").await;
        record = client.wait_for_retry(retry).await;
        assert_eq!(record.body, "failed");
    }
}

/// NewLife.RocketMQ capitalizes names, omits zeros, and subscribes to `TBW102` by default.
#[tokio::test(flavor = "multi_thread")]
async fn requests_of_the_csharp_client_are_accepted() {
    let (_cluster, mut client) = start().await;
    let subscriptions = json!([{ "Topic": "t", "SubString": null }, { "Topic": "TBW102" }]);
    let consumer = json!({ "GroupName": "g", "SubscriptionDataSet": subscriptions });
    let heartbeat = json!({ "ClientID": "c", "ConsumerDataSet": [consumer] });
    client.invoke_with_retry(codes::HEART_BEAT, &[], &heartbeat.to_string()).await;
    client.wait_for_members(&["c"]).await;

    let queue = json!({ "Topic": "t", "BrokerName": "broker-a" });
    let lock = json!({ "ConsumerGroup": "g", "ClientId": "c", "MqSet": [queue] });
    let locked: Value = serde_json::from_slice(&client.lock(&lock.to_string()).await.body).unwrap();
    assert_eq!(locked["lockOKMQSet"][0]["queueId"], 0, "{locked}");

    // The separators of the properties are not escaped.
    let header = "{\"Code\":310,\"Opaque\":77,\"ExtFields\":{\"b\":\"t\",\"e\":0,\"i\":\"TAGS\u{1}a\u{2}\"}}";
    let lengths = [header.len() + 5, header.len()].map(|length| (length as u32).to_be_bytes());
    client.0.write_all(&[&lengths.concat(), header.as_bytes(), b"x"].concat()).await.unwrap();
    let sent = crate::cluster::read_frame_where(&mut client.0, |frame| frame.opaque == 77).await;
    assert_eq!(sent.code, codes::SUCCESS, "{sent:?}");
    let (_, records) = client.pull("t", 0, FLAG_SUBSCRIPTION).await;
    assert!(records[0].properties.contains("TAGS\u{1}a"), "{records:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_whose_requests_keep_being_rejected_is_a_problem() {
    let (cluster, mut client) = start().await;
    let problem =
        async || cluster.problem(0, ProblemKind::ClientRejected).await.unwrap_or_default();
    for (code, name) in
        [(codes::HEART_BEAT, "heartbeats"), (codes::CONSUMER_SEND_MSG_BACK, "send-backs")]
    {
        for _ in 0..3 {
            assert_ne!(client.invoke(code, &[], "no JSON").await.code, codes::SUCCESS);
        }
        let expected = format!("the last 3 {name} of client {}", client.0.local_addr().unwrap());
        wait_for(&expected, async || problem().await.contains(&expected)).await;
    }
    client.heartbeat("c", "*", 1).await;
    wait_for("the heartbeats are not reported", async || !problem().await.contains("heartbeats"))
        .await;
}

//! Tests of consumer groups in which each gRPC client receives every message.

use std::time::Duration;

use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_proto::v2::receive_message_response::Content;
use raftmq_proto::{raftmq as wire, v2};
use tonic::transport::Channel;

use crate::cluster::{Cluster, TEST_TIMEOUT, code, message, request, resource, send, wait_for};

struct Consumer {
    id: &'static str,
    client: MessagingServiceClient<Channel>,
}

impl Consumer {
    fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = request(message, TEST_TIMEOUT);
        request.metadata_mut().insert("x-mq-client-id", self.id.parse().unwrap());
        request
    }

    /// Receives and acknowledges the available messages, and returns their ids.
    async fn consume(&mut self) -> Vec<String> {
        let queue = v2::MessageQueue { topic: Some(resource("t")), id: -1, ..Default::default() };
        let request = self.request(v2::ReceiveMessageRequest {
            group: Some(resource("all")),
            message_queue: Some(queue),
            batch_size: 32,
            invisible_duration: TEST_TIMEOUT.try_into().ok(),
            long_polling_timeout: Duration::ZERO.try_into().ok(),
            ..Default::default()
        });
        let mut parts = self.client.receive_message(request).await.unwrap().into_inner();
        let mut ids = Vec::new();
        while let Some(part) = parts.message().await.unwrap() {
            if let Some(Content::Message(message)) = part.content {
                let system = message.system_properties.unwrap();
                self.acknowledge(system.receipt_handle.unwrap()).await;
                ids.push(system.message_id);
            }
        }
        ids
    }

    async fn acknowledge(&mut self, receipt_handle: String) {
        let request = self.request(v2::AckMessageRequest {
            group: Some(resource("all")),
            topic: Some(resource("t")),
            entries: vec![v2::AckMessageEntry { receipt_handle, ..Default::default() }],
        });
        let acked = self.client.ack_message(request).await.unwrap().into_inner();
        assert_eq!(code(&acked.status), v2::Code::Ok, "{acked:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_client_of_a_broadcasting_group_receives_every_message() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "all").await;
    let leader = cluster.leader().await;
    let mut update = wire::UpdateGroupRequest { name: "all".into(), settings: None };
    update.settings_mut().broadcasts = Some(true);
    cluster.admin(leader).await.update_group(update).await.unwrap();
    cluster.wait_for_convergence().await;
    let mut consumers = [
        Consumer { id: "at-leader", client: cluster.client(leader).await },
        Consumer { id: "at-follower", client: cluster.client((leader + 1) % 3).await },
    ];
    for consumer in &mut consumers {
        assert!(consumer.consume().await.is_empty());
    }

    let ids = ["a", "b", "c"];
    let messages = ids.map(|id| message("t", id, "body")).into();
    let sent = send(&mut cluster.client(leader).await, messages).await;
    assert_eq!(code(&sent.status), v2::Code::Ok);
    for consumer in &mut consumers {
        let mut received = Vec::new();
        wait_for("the consumer has all messages", async || {
            received.extend(consumer.consume().await);
            received.len() >= ids.len()
        })
        .await;
        received.extend(consumer.consume().await);
        received.sort();
        assert_eq!(received, ids, "{}", consumer.id);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_starts_with_its_client_and_reports_its_lag_under_the_group() {
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "all").await;
    let mut admin = cluster.admin(0).await;
    let mut update = wire::UpdateGroupRequest { name: "all".into(), settings: None };
    update.settings_mut().broadcasts = Some(true);
    admin.update_group(update).await.unwrap();
    let mut consumer = Consumer { id: "member", client: cluster.client(0).await };
    let heartbeat = consumer.request(v2::HeartbeatRequest {
        group: Some(resource("all")),
        client_type: v2::ClientType::SimpleConsumer.into(),
    });
    consumer.client.heartbeat(heartbeat).await.unwrap();
    send(&mut cluster.client(0).await, vec![message("t", "first", "body")]).await;
    assert_eq!(consumer.consume().await, ["first"]);

    send(&mut cluster.client(0).await, vec![message("t", "second", "body")]).await;
    let request = wire::DescribeGroupRequest { name: "all".into(), local: false };
    let described = admin.describe_group(request).await.unwrap().into_inner();
    assert_eq!(described.total.unwrap().lag_count, 1);
    assert!(described.progress.iter().all(|queue| queue.client_id == "member"), "{described:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_member_keeps_its_position_until_it_leaves() {
    let cluster = Cluster::start_with(1, |config| {
        config.segment_bytes = 1;
        config.retention = Duration::from_secs(1);
        config.retention_interval = Duration::from_millis(200);
    })
    .await;
    cluster.create_topic_and_group("t", "all").await;
    let mut admin = cluster.admin(0).await;
    let mut update = wire::UpdateGroupRequest { name: "all".into(), settings: None };
    update.settings_mut().broadcasts = Some(true);
    admin.update_group(update).await.unwrap();
    let mut consumer = Consumer { id: "member", client: cluster.client(0).await };
    let mut crashed = Consumer { id: "crashed", client: cluster.client(0).await };
    assert!(consumer.consume().await.is_empty() && crashed.consume().await.is_empty());
    send(&mut cluster.client(0).await, vec![message("t", "in a pause", "body")]).await;
    let mut lag = async || {
        let request = wire::DescribeGroupRequest { name: "all".into(), local: false };
        admin
            .describe_group(request)
            .await
            .unwrap()
            .into_inner()
            .total
            .unwrap_or_default()
            .lag_count
    };
    assert_eq!(lag().await, 2);
    wait_for("the members are dormant", async || lag().await == 0).await;
    assert_eq!(consumer.consume().await, ["in a pause"]);

    // The message stays for the other member, until an operator gives it up.
    let mut operator = cluster.admin(0).await;
    wait_for("the status has the remedy", async || {
        let status = operator.cluster_status(wire::ClusterStatusRequest {}).await.unwrap();
        let mut remedies = status.get_ref().problems.iter().map(|problem| &problem.remedy);
        remedies.any(|text| text.contains("subscription delete all --topic t"))
    })
    .await;
    let delete = |execute| wire::DeleteSubscriptionRequest {
        group: "all".into(),
        topic: "t".into(),
        execute,
    };
    let preview = operator.delete_subscription(delete(false)).await.unwrap().into_inner();
    assert_eq!(preview.impact.unwrap().consumers[0].unconsumed_count, 1);
    operator.delete_subscription(delete(true)).await.unwrap();
    let error = operator.delete_subscription(delete(true)).await.unwrap_err();
    assert!(error.message().contains("no dormant client"), "{error}");

    let heartbeat = consumer.request(v2::HeartbeatRequest {
        group: Some(resource("all")),
        client_type: v2::ClientType::SimpleConsumer.into(),
    });
    consumer.client.heartbeat(heartbeat).await.unwrap();
    let leave =
        consumer.request(v2::NotifyClientTerminationRequest { group: Some(resource("all")) });
    let left = consumer.client.notify_client_termination(leave).await.unwrap().into_inner();
    assert_eq!(code(&left.status), v2::Code::Ok);
    send(&mut cluster.client(0).await, vec![message("t", "after the end", "body")]).await;
    assert_eq!(lag().await, 0);
}

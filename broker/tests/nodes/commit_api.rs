//! Tests of the gRPC request `CommitTransaction`.

use std::time::Duration;

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::transaction_service_client::TransactionServiceClient;
use raftmq_proto::v2::Code;
use tonic::transport::Endpoint;

use crate::cluster::{Cluster, TEST_TIMEOUT, code, message, receive_for, request, send};

const OUTPUTS: [&str; 2] = ["left", "right"];

/// Acknowledges an input and sends a message to each output topic, through a follower.
async fn commit(cluster: &Cluster, id: &str, receipt_handle: &str) -> Code {
    let output = |topic: &str| wire::SendRequest {
        topic: topic.into(),
        body: "result".into(),
        ..Default::default()
    };
    let transaction = wire::CommitTransactionRequest {
        transaction_id: id.into(),
        messages: OUTPUTS.map(output).into(),
        acknowledgements: vec![wire::AcknowledgeRequest {
            topic: "input".into(),
            group: "workers".into(),
            receipt_handles: vec![receipt_handle.into()],
        }],
    };
    let follower = (cluster.leader().await + 1) % 3;
    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.address(follower))).unwrap();
    let mut client = TransactionServiceClient::new(endpoint.connect_lazy());
    let response = client.commit_transaction(request(transaction, TEST_TIMEOUT)).await.unwrap();
    code(&response.into_inner().status)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_input_has_one_set_of_outputs_however_often_it_is_committed() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("input", "workers").await;
    for topic in OUTPUTS {
        cluster.create_topic_and_group(topic, topic).await;
    }
    let mut client = cluster.client(0).await;
    send(&mut client, vec![message("input", "m", "task")]).await;
    let wait = Duration::from_secs(20);
    let received = receive_for(&mut client, "input", "workers", wait, TEST_TIMEOUT).await;
    let handle = received[0].system_properties.as_ref().unwrap().receipt_handle();

    assert_eq!(commit(&cluster, "", handle).await, Code::BadRequest);
    assert_eq!(commit(&cluster, &"x".repeat(1025), handle).await, Code::InvalidTransactionId);
    assert_eq!(commit(&cluster, "forged", "forged").await, Code::InvalidReceiptHandle);
    assert_eq!(commit(&cluster, "first", handle).await, Code::Ok);
    cluster.make_leader((cluster.leader().await + 1) % 3).await;
    assert_eq!(commit(&cluster, "first", handle).await, Code::Ok);
    assert_eq!(commit(&cluster, "second", handle).await, Code::InvalidReceiptHandle);
    for topic in OUTPUTS {
        assert_eq!(cluster.retained_messages(0, topic).await, 1, "{topic}");
    }
}

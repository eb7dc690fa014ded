//! Tests of admin requests that involve another broker group.

use std::sync::Arc;

use raftmq_core::config::Config;
use raftmq_core::node::Node;
use raftmq_core::node::test_util::{mock_name_server, single_node_fixture};
use raftmq_proto::raftmq as wire;
use raftmq_proto::route::BROKER_GROUP_HEADER;
use raftmq_state::command::Command;
use raftmq_transport::Listener;
use tonic::transport::Server;
use tonic::{Code, Request};

use super::{AdminOrigin, AdminService};

async fn with_name_server(mut node: Node, responses: Vec<Vec<wire::BrokerGroup>>) -> Node {
    let name_servers = vec![mock_name_server(responses).await];
    node.config = Arc::new(Config { name_servers, ..(*node.config).clone() });
    node
}

#[tokio::test]
async fn admin_error_names_the_unreachable_broker_group() {
    let (node, _raft, _directory) = single_node_fixture().await;
    let other = wire::BrokerGroup {
        name: "broker-b".to_owned(),
        leader_peer_address: "127.0.0.1:1".to_owned(),
        ..Default::default()
    };
    let node = with_name_server(node, vec![vec![other]]).await;
    let node = AdminService::new(node, AdminOrigin::ThisNode);
    let mut describe = Request::new(wire::DescribeTopicRequest::default());
    describe.metadata_mut().insert(BROKER_GROUP_HEADER, "broker-b".parse().unwrap());
    let error = node.describe_topic(describe).await.unwrap_err();
    assert!(error.message().starts_with("broker group broker-b: "), "{error}");
    // This request cannot be forwarded, so `Unavailable` makes the CLI try its next address.
    let mut show = Request::new(wire::ListSettingsRequest::default());
    show.metadata_mut().insert(BROKER_GROUP_HEADER, "broker-b".parse().unwrap());
    assert_eq!(node.list_settings(show).await.unwrap_err().code(), Code::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn topic_in_a_leaderless_group_is_not_reported_as_missing() {
    let (node, _raft, _directory) = single_node_fixture().await;
    node.wait_for_leadership().await;
    let leaderless = wire::BrokerGroup { name: "broker-b".to_owned(), ..Default::default() };
    let node = with_name_server(node, vec![vec![leaderless]]).await;
    let node = AdminService::new(node, AdminOrigin::ThisNode);
    let delete = || Request::new(wire::DeleteTopicRequest { name: "t".to_owned(), execute: true });
    let error = node.delete_topic(delete()).await.unwrap_err();
    assert_eq!(error.message(), "topic t is in broker group broker-b, which has no leader");
    assert_eq!(node.delete_topic(delete()).await.unwrap_err().code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn moved_topic_can_be_recreated_after_deletion_at_its_target() {
    let (node, _raft, _directory) = single_node_fixture().await;
    let (target, _target_raft, _other_directory) = single_node_fixture().await;
    node.wait_for_leadership().await;
    target.wait_for_leadership().await;
    let broker_group_id = target.raft.broker_group_id();
    let create = wire::CreateTopic {
        name: "t".to_owned(),
        queue_count: 1,
        settings: Some(wire::TopicSettings {
            message_types: vec![wire::MessageType::Fifo.into()],
            ..Default::default()
        }),
    };
    let moved =
        wire::Drain { topic_id: 1, to_broker_group_id: broker_group_id, ..Default::default() };
    for command in [Command::CreateTopic(create), Command::Drain(moved)] {
        node.proposer.propose(&command).await.unwrap();
    }
    let listener = Listener::bind("127.0.0.1:0", None).await.unwrap();
    let leader_peer_address = listener.local_addr().unwrap().to_string();
    let admin = super::AdminGrpcServer::new(AdminService::new(target, AdminOrigin::PeerPort));
    let server = Server::builder().add_service(admin);
    tokio::spawn(server.serve_with_incoming(listener.into_incoming()));
    let other = wire::BrokerGroup { broker_group_id, leader_peer_address, ..Default::default() };
    // The first response says that no other group owns the topic. The second lets the node find
    // the target group, which no longer has the topic.
    let node = with_name_server(node, vec![vec![], vec![other]]).await;
    let create = wire::CreateTopicRequest { name: "t".to_owned(), ..Default::default() };
    AdminService::new(node.clone(), AdminOrigin::ThisNode)
        .create_topic(Request::new(create))
        .await
        .unwrap();
    assert!(node.state.read().topic("t").unwrap().is_local());
}

//! Tests of the messaging service.

use std::ops::Range;

use raftmq_proto::raftmq as wire;
use raftmq_proto::v2::messaging_service_server::MessagingService as _;

use super::*;
use raftmq_core::node::Node;
use raftmq_core::node::test_util::single_node_fixture;
use raftmq_state::command::Command;

async fn create_topics(node: &Node, numbers: Range<u32>) {
    let command = |number: u32| {
        let name = format!("t-{number}");
        Command::CreateTopic(wire::CreateTopic { name, ..Default::default() })
    };
    let commands = numbers.map(command).collect::<Vec<_>>();
    let created = commands.iter().map(|command| node.proposer.propose(command));
    assert!(futures::future::join_all(created).await.iter().all(Result::is_ok));
}

/// Returns the median latency of an assignment query.
async fn assignment_time(service: &MessagingService) -> Duration {
    let resource = |name: &str| v2::Resource { name: name.to_owned(), ..Default::default() };
    let mut times = Vec::new();
    for _ in 0..101 {
        let mut request = Request::new(v2::QueryAssignmentRequest {
            topic: Some(resource("t-0")),
            group: Some(resource("g")),
            ..Default::default()
        });
        request.metadata_mut().insert("x-mq-client-id", "c".parse().unwrap());
        let begin = Instant::now();
        let response = service.query_assignment(request).await.unwrap().into_inner();
        times.push(begin.elapsed());
        assert_eq!(response.status, Some(codes::ok()));
    }
    times.sort_unstable();
    times[50]
}

#[tokio::test(flavor = "multi_thread")]
async fn assignment_latency_is_independent_of_the_topic_count() {
    let (node, raft, _directory) = single_node_fixture().await;
    node.wait_for_leadership().await;
    let service = MessagingService::new(Service::new(node.clone()));
    create_topics(&node, 0..10).await;
    let few = assignment_time(&service).await;
    create_topics(&node, 10..5000).await;
    // Take the best of several runs, because other work on the machine can slow any one of
    // them.
    let mut many = Duration::MAX;
    for _ in 0..5 {
        many = many.min(assignment_time(&service).await);
    }
    assert!(many < 5 * few, "{many:?} with 5,000 topics, {few:?} with 10");
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_response_counts_against_the_budget_until_sent() {
    let (node, raft, _directory) = single_node_fixture().await;
    node.wait_for_leadership().await;
    let service = MessagingService::new(Service::new(node.clone()));
    let name = "t".to_owned();
    let queue_count = 1000;
    let topic = wire::CreateTopic { name, queue_count, ..Default::default() };
    node.proposer.propose(&Command::CreateTopic(topic)).await.unwrap();
    let topic = Some(v2::Resource { name: "t".to_owned(), ..Default::default() });
    let mut request = Request::new(v2::QueryRouteRequest { topic, ..Default::default() });
    request.metadata_mut().insert("x-mq-client-id", "c".parse().unwrap());
    let response = service.query_route(request).await.unwrap();
    assert_eq!(response.get_ref().message_queues.len(), 1000);
    assert!(node.memory.response_bytes() > 10_000);
    drop(response);
    assert_eq!(node.memory.response_bytes(), 0);
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn missing_request_fields_map_to_specific_codes() {
    let (node, raft, _directory) = single_node_fixture().await;
    let service = MessagingService::new(Service::new(node.clone()));
    let caller = RequestContext::for_test(&node);
    let error = service.send(&caller, v2::SendMessageRequest::default()).await.unwrap_err();
    assert_eq!(codes::code(&error), Code::MessageCorrupted);
    let client_type = v2::ClientType::PushConsumer.into();
    let heartbeat = v2::HeartbeatRequest { group: None, client_type };
    let error = service.heartbeat(caller, heartbeat).await.unwrap_err();
    assert_eq!(codes::code(&error), Code::IllegalConsumerGroup);
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn client_can_be_terminated_from_any_host_that_sent_a_heartbeat() {
    let (node, raft, _directory) = single_node_fixture().await;
    node.wait_for_leadership().await;
    let service = MessagingService::new(Service::new(node.clone()));
    for address in ["10.0.0.1:5", "10.0.0.2:5"] {
        let caller =
            RequestContext { address: address.to_owned(), ..RequestContext::for_test(&node) };
        let client_type = v2::ClientType::Producer.into();
        let heartbeat = v2::HeartbeatRequest { group: None, client_type };
        service.heartbeat(caller, heartbeat).await.unwrap();
    }
    let is_own = |address: &str| node.clients.is_owned_by("c", address);
    assert_eq!(["10.0.0.1:6", "10.0.0.2:6", "10.0.0.3:6"].map(is_own), [true, true, false]);
    raft.shutdown().await;
}

/// Builds a request from a client with the given language.
fn request<T>(language: &str, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("x-mq-client-id", "c".parse().unwrap());
    request.metadata_mut().insert("x-mq-language", language.parse().unwrap());
    request
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_topic_does_not_make_push_consumers_retry_forever() {
    let (node, raft, _directory) = single_node_fixture().await;
    node.wait_for_leadership().await;
    let service = MessagingService::new(Service::new(node.clone()));
    // The topic and the consumer group do not exist, as if they were deleted while messages
    // were in flight.
    let resource = |name: &str| Some(v2::Resource { name: name.to_owned(), ..Default::default() });
    let ack = v2::AckMessageRequest {
        topic: resource("t"),
        group: resource("g"),
        entries: vec![v2::AckMessageEntry::default()],
    };
    let response = service.ack_message(request("JAVA", ack)).await.unwrap().into_inner();
    assert_eq!(response.status.unwrap().code(), Code::InvalidReceiptHandle);
    let change = v2::ChangeInvisibleDurationRequest {
        topic: resource("t"),
        group: resource("g"),
        ..Default::default()
    };
    let response = service.change_invisible_duration(request("JAVA", change)).await.unwrap();
    assert_eq!(response.into_inner().status.unwrap().code(), Code::InvalidReceiptHandle);
    let forward = v2::ForwardMessageToDeadLetterQueueRequest {
        topic: resource("t"),
        group: resource("g"),
        ..Default::default()
    };
    let response = service.forward_message_to_dead_letter_queue(request("JAVA", forward)).await;
    let status = response.unwrap().into_inner().status.unwrap();
    assert_eq!(status.code(), Code::Ok);
    assert_eq!(status.message, RequestError::ForeignReceipt.to_string());
    raft.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn go_and_dotnet_push_consumers_get_one_message_per_group() {
    let (node, raft, _directory) = single_node_fixture().await;
    node.wait_for_leadership().await;
    let settings = Some(wire::GroupSettings { fifo: Some(true), ..Default::default() });
    let create = wire::CreateGroup { name: "g".to_owned(), settings };
    node.proposer.propose(&Command::CreateGroup(create)).await.unwrap();
    let service = MessagingService::new(Service::new(node));
    for (language, expected) in [("GO", true), ("DOTNET", true), ("JAVA", false)] {
        let group = Some(v2::Resource { name: "g".to_owned(), ..Default::default() });
        let receive = v2::ReceiveMessageRequest { group, auto_renew: true, ..Default::default() };
        let request = request(language, receive);
        let caller = service.context(operation::RECEIVE_MESSAGE, &request).unwrap();
        let receive =
            receive::parse_receive(&service.service, request.get_ref(), &caller).await.unwrap();
        assert_eq!(receive.one_per_message_group, expected, "{language}");
        assert_eq!(receive.message_bytes_max.is_some(), language == "DOTNET", "{language}");
    }
    raft.shutdown().await;
}

#[test]
fn unknown_language_is_not_used_as_a_metric_label() {
    let language_of = |text: &str| {
        let mut metadata = MetadataMap::new();
        metadata.insert("x-mq-language", text.parse().unwrap());
        language(&metadata).to_owned()
    };
    assert_eq!(["JAVA", "GO", "client-1"].map(language_of), ["JAVA", "GO", "unknown"]);
}

#[test]
fn timeout_is_parsed_with_its_unit() {
    assert_eq!(parse_timeout("3S"), Some(Duration::from_secs(3)));
    assert_eq!(parse_timeout("2999999u"), Some(Duration::from_micros(2_999_999)));
    assert_eq!(parse_timeout("1H"), Some(Duration::from_secs(3600)));
    assert_eq!(parse_timeout(""), None);
    assert_eq!(parse_timeout("S"), None);
    assert_eq!(parse_timeout("3x"), None);
}

//! Tests that the history of a message states its exact outcome in each consumer group. The
//! outcomes of pull consumers are tested in `remoting::retries`.

use std::time::Duration;

use raftmq_proto::raftmq::group_state::State;
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::{raftmq as wire, v2};

use crate::cluster::{self, Cluster, TEST_TIMEOUT, resource};
use crate::find::dead_letter;
use crate::scan::{send, start};

/// Returns the outcomes of the message at `offset` of queue 0, and of its copies, as (consumer
/// group, topic, state).
pub(super) async fn outcomes(
    cluster: &Cluster,
    topic: &str,
    offset: u64,
) -> Vec<(String, String, State)> {
    let request = wire::MessageHistoryRequest { topic: topic.into(), offset, ..Default::default() };
    let history = cluster.admin(0).await.message_history(request).await.unwrap().into_inner();
    let outcome = |outcome: wire::GroupState| {
        let state = outcome.state();
        (outcome.group, outcome.place.unwrap().topic, state)
    };
    history.outcomes.into_iter().map(outcome).collect()
}

async fn states(cluster: &Cluster, offset: u64) -> Vec<State> {
    outcomes(cluster, "t", offset).await.into_iter().map(|(.., state)| state).collect()
}

async fn create_group(cluster: &Cluster, name: &str, kind: wire::start::Kind) {
    let start = Some(wire::Start { kind: kind.into(), timestamp_ms: 0 });
    let group = wire::CreateGroupRequest {
        name: name.into(),
        settings: Some(wire::GroupSettings { start, ..Default::default() }),
        ..Default::default()
    };
    cluster.admin(0).await.create_group(group).await.unwrap();
}

async fn receive(cluster: &Cluster, group: &str) -> Vec<v2::Message> {
    cluster::receive(&mut cluster.client(0).await, "t", group, Duration::from_secs(5)).await
}

async fn reset(cluster: &Cluster, offset: u64) {
    let group = "g".into();
    let topic = "t".into();
    let to = Some(To::Offset(offset));
    let reset = wire::ResetOffsetRequest { group, topic, to, execute: true, ..Default::default() };
    cluster.admin(0).await.reset_offset(reset).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_acknowledged_message_is_reported_as_acknowledged() {
    let cluster = start(1, 1).await;
    create_group(&cluster, "g", wire::start::Kind::Earliest).await;
    send(&cluster, 0, 0..3).await;
    let receive_odd = v2::ReceiveMessageRequest {
        group: Some(resource("g")),
        message_queue: Some(v2::MessageQueue { topic: Some(resource("t")), ..Default::default() }),
        filter_expression: Some(v2::FilterExpression {
            r#type: v2::FilterType::Tag.into(),
            expression: "odd".into(),
        }),
        batch_size: 1,
        invisible_duration: Some(prost_types::Duration { seconds: 600, nanos: 0 }),
        ..Default::default()
    };
    let mut client = cluster.client(0).await;
    let parts = client.receive_message(cluster::request(receive_odd, TEST_TIMEOUT)).await;
    let mut parts = parts.unwrap().into_inner();
    let mut received = Vec::new();
    while let Some(part) = parts.message().await.unwrap() {
        if let Some(v2::receive_message_response::Content::Message(message)) = part.content {
            received.push(*message);
        }
    }
    assert_eq!(states(&cluster, 0).await, [State::Filtered]);
    assert_eq!(states(&cluster, 1).await, [State::InFlight]);
    cluster::ack(&mut client, "t", "g", &received).await;
    assert_eq!(states(&cluster, 1).await, [State::Acknowledged]);

    send(&cluster, 0, 3..4).await;
    assert_eq!(states(&cluster, 3).await, [State::NotReached]);
    reset(&cluster, 4).await;
    assert_eq!(states(&cluster, 3).await, [State::SkippedByReset]);
    assert_eq!(states(&cluster, 1).await, [State::Acknowledged]);
    // A rewind revokes the outcome, and a reset ends a delivery that was never acknowledged.
    reset(&cluster, 1).await;
    assert_eq!(states(&cluster, 1).await, [State::NotReached]);
    assert!(!receive(&cluster, "g").await.is_empty());
    reset(&cluster, 4).await;
    assert_eq!(states(&cluster, 1).await, [State::SkippedByReset]);
}

#[tokio::test(flavor = "multi_thread")]
async fn scan_ends_near_the_acknowledgement_after_a_restart() {
    let mut cluster = start(1, 1).await;
    create_group(&cluster, "g", wire::start::Kind::Earliest).await;
    send(&cluster, 0, 0..1).await;
    cluster::ack(&mut cluster.client(0).await, "t", "g", &receive(&cluster, "g").await).await;
    for number in 0..12 {
        let message = cluster::message("t", &format!("large-{number}"), &"x".repeat(1 << 20));
        let sent = cluster::send(&mut cluster.client(0).await, vec![message]).await;
        assert_eq!(cluster::code(&sent.status), v2::Code::Ok);
    }
    cluster.stop_node(0).await;
    cluster.start_node(0).await;
    cluster.leader().await;
    let request = wire::MessageHistoryRequest { topic: "t".into(), ..Default::default() };
    let history = cluster.admin(0).await.message_history(request).await.unwrap().into_inner();
    assert_eq!(history.outcomes[0].state(), State::Acknowledged);
    assert!(history.read_bytes < 8 << 20, "the scan read {} bytes", history.read_bytes);
}

#[tokio::test(flavor = "multi_thread")]
async fn group_that_starts_at_the_end_has_started_after_older_messages() {
    let cluster = start(1, 1).await;
    create_group(&cluster, "g", wire::start::Kind::Latest).await;
    send(&cluster, 0, 0..1).await;
    let mut client = cluster.client(0).await;
    assert!(cluster::receive(&mut client, "t", "g", Duration::ZERO).await.is_empty());
    assert_eq!(states(&cluster, 0).await, [State::StartedAfter]);
    send(&cluster, 0, 1..2).await;
    cluster::ack(&mut client, "t", "g", &receive(&cluster, "g").await).await;
    assert_eq!(states(&cluster, 0).await, [State::StartedAfter]);
    assert_eq!(states(&cluster, 1).await, [State::Acknowledged]);
}

#[tokio::test(flavor = "multi_thread")]
async fn selected_dead_letters_are_reported_as_redriven_or_purged() {
    let cluster = start(1, 1).await;
    create_group(&cluster, "g", wire::start::Kind::Earliest).await;
    send(&cluster, 0, 0..4).await;
    for message in receive(&cluster, "g").await {
        dead_letter(&cluster, &message).await;
    }
    let select = |offsets: &[u64], execute| wire::DeadLettersRequest {
        group: "g".into(),
        offsets: offsets.to_vec(),
        execute,
        ..Default::default()
    };
    let mut admin = cluster.admin(0).await;
    for execute in [false, true] {
        assert_eq!(states(&cluster, 0).await, [State::DeadLettered]);
        let redriven = admin.redrive_dead_letters(select(&[3, 0, 3, 99], execute)).await.unwrap();
        assert_eq!((redriven.get_ref().done_count, redriven.get_ref().skipped_count), (2, 1));
    }
    let purged = admin.purge_dead_letters(select(&[0, 1], true)).await.unwrap().into_inner();
    assert_eq!((purged.done_count, purged.skipped_count), (1, 1));
    // The second state is that of the redriven copy.
    assert_eq!(states(&cluster, 0).await, [State::Redriven, State::NotReached]);
    assert_eq!(states(&cluster, 1).await, [State::Purged]);
    assert_eq!(states(&cluster, 2).await, [State::DeadLettered]);
    let error = admin.purge_dead_letters(select(&[2; 1001], true)).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::InvalidArgument, "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn expired_dead_letters_and_messages_are_reported_as_expired() {
    let cluster = start(1, 1).await;
    create_group(&cluster, "g", wire::start::Kind::Earliest).await;
    send(&cluster, 0, 0..1).await;
    dead_letter(&cluster, &receive(&cluster, "g").await[0]).await;
    crate::scan::expire(&cluster, "%DLQ%g").await;
    assert_eq!(states(&cluster, 0).await, [State::DeadLetterExpired]);
    crate::scan::expire(&cluster, "t").await;
    let request = wire::MessageHistoryRequest { topic: "t".into(), ..Default::default() };
    let error = cluster.admin(0).await.message_history(request).await.unwrap_err();
    assert!(error.message().contains("has expired"), "{error}");
}

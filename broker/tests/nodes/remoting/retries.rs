//! Tests of the retries of a consumer group that changes between pulling and popping.

use std::time::Duration;

use raftmq_proto::raftmq::group_state::State;
use raftmq_proto::raftmq::history_event::Kind;
use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{codes, properties};
use raftmq_proto::{raftmq as wire, v2};

use super::{Client, FLAG_SUBSCRIPTION};
use crate::cluster;
use crate::cluster::{Cluster, TEST_TIMEOUT};
use crate::outcomes::outcomes;

/// Starts `count` nodes with the topics `t` and `u`, and a group `g` that allows four attempts and
/// starts at the end of a topic.
async fn start(count: u64) -> (Cluster, Client) {
    let cluster = Cluster::start(count).await;
    cluster.create_topic_and_group("t", "other").await;
    cluster.create_topic_and_group("u", "another").await;
    let start = Some(wire::Start { kind: wire::start::Kind::Latest.into(), timestamp_ms: 0 });
    let group = wire::CreateGroupRequest {
        name: "g".into(),
        settings: Some(wire::GroupSettings { max_attempts: Some(4), start, ..Default::default() }),
        ..Default::default()
    };
    cluster.admin(0).await.create_group(group).await.unwrap();
    cluster.wait_for_convergence().await;
    let client = Client::new(&cluster).await;
    (cluster, client)
}

/// Sends a copy of a failed message to the retry topic, as clients do if a send-back fails. `body`
/// is also the ID and the tag of the message.
async fn send_retry(client: &mut Client, topic: &str, body: &str, retries: u32) {
    let text = properties::encode([("RETRY_TOPIC", topic), ("UNIQ_KEY", body), ("TAGS", body)]);
    let fields = [
        ("topic", "%RETRY%g".into()),
        ("properties", text),
        ("reconsumeTimes", retries.to_string()),
        ("maxReconsumeTimes", "16".into()),
    ];
    client.invoke_with_retry(codes::SEND_MESSAGE, &fields, body).await;
}

/// Waits for the next gRPC response with messages of `topic`, which must contain exactly one.
async fn receive(cluster: &Cluster, topic: &str) -> v2::Message {
    let mut received =
        cluster::wait_for_ok(&format!("a message arrives from {topic}"), async || {
            let mut client = cluster.client(cluster.leader().await).await;
            let received = cluster::receive(&mut client, topic, "g", Duration::from_secs(1)).await;
            if received.is_empty() { Err("no message") } else { Ok(received) }
        })
        .await;
    let message = received.remove(0);
    assert_eq!((received.len(), &*message.topic.as_ref().unwrap().name), (0, topic));
    message
}

fn body_and_attempt(message: &v2::Message) -> (&str, i32) {
    let attempt = message.system_properties.as_ref().unwrap().delivery_attempt();
    (std::str::from_utf8(&message.body).unwrap(), attempt)
}

/// Makes a received message of topic `t` visible again after `seconds`.
async fn fail(cluster: &Cluster, message: v2::Message, seconds: i64) {
    let request = v2::ChangeInvisibleDurationRequest {
        group: Some(cluster::resource("g")),
        topic: Some(cluster::resource("t")),
        receipt_handle: message.system_properties.unwrap().receipt_handle.unwrap(),
        invisible_duration: Some(prost_types::Duration { seconds, nanos: 0 }),
        ..Default::default()
    };
    let mut client = cluster.client(cluster.leader().await).await;
    let changed = client.change_invisible_duration(cluster::request(request, TEST_TIMEOUT)).await;
    assert_eq!(cluster::code(&changed.unwrap().into_inner().status), v2::Code::Ok);
}

/// Returns the offset at which a consumer that pulls resumes in the first queue of `topic`.
async fn resume_offset(client: &mut Client, topic: &str) -> i64 {
    let queue = [("topic", topic.into()), ("consumerGroup", "g".into()), ("queueId", "0".into())];
    let response = client.invoke_with_retry(codes::QUERY_CONSUMER_OFFSET, &queue, "").await;
    response.int_field("offset").unwrap()
}

/// Pops the messages of `topic` that have this tag, and returns their bodies and retry counts.
async fn pop(client: &mut Client, topic: &str, tag: &str) -> Vec<(String, i32)> {
    let fields = [
        ("topic", topic.into()),
        ("consumerGroup", "g".into()),
        ("exp", tag.into()),
        ("maxMsgNums", "32".into()),
        ("pollTime", "20000".into()),
    ];
    let response = client.invoke(codes::POP_MESSAGE, &fields, "").await;
    let records = Record::decode_all(response.body).unwrap().into_iter();
    records
        .map(|record| (String::from_utf8_lossy(&record.body).into(), record.reconsume_times))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_that_was_sent_back_is_received_until_it_is_a_dead_letter() {
    let (mut cluster, mut client) = start(3).await;
    client.invoke_with_retry(codes::SEND_MESSAGE, &[("topic", "t".into())], "a").await;
    let (_, records) = client.pull("t", 0, FLAG_SUBSCRIPTION).await;
    assert_eq!(client.send_back(&records[0]).await, codes::SUCCESS);
    for attempt in 2..=4 {
        let message = receive(&cluster, "t").await;
        assert_eq!(body_and_attempt(&message), ("a", attempt));
        fail(&cluster, message, 0).await;
        if attempt == 2 {
            cluster.stop_node(cluster.leader().await).await;
        }
    }
    let letter = receive_dead_letter(&cluster).await;
    assert_eq!(letter.system_properties.unwrap().dead_letter_queue.unwrap().topic, "t");
}

#[tokio::test(flavor = "multi_thread")]
async fn history_follows_the_retries_of_a_pull_consumer_to_the_dead_letter() {
    let (cluster, mut client) = start(1).await;
    for body in ["fails", "succeeds"] {
        client.send("t", &[("UNIQ_KEY", body)], body).await;
    }
    let (_, records) = client.pull("t", 0, FLAG_SUBSCRIPTION).await;
    assert_eq!(client.send_back(&records[0]).await, codes::SUCCESS);
    client.commit(2).await;
    let outcome = |topic: &str, state| ("g".to_owned(), topic.to_owned(), state);
    assert_eq!(outcomes(&cluster, "t", 0).await, [outcome("t", State::SentBack)]);
    assert_eq!(outcomes(&cluster, "t", 1).await, [outcome("t", State::OffsetCommitted)]);

    let retry = client.wait_for_retry(0).await;
    let offset = retry.physical_offset.to_string();
    let reject = [("group", "g".into()), ("offset", offset), ("delayLevel", "-1".into())];
    client.invoke_with_retry(codes::CONSUMER_SEND_MSG_BACK, &reject, "").await;
    // The history is the same from each copy, although they are separate records.
    let expected = [outcome("t", State::SentBack), outcome("%RETRY%g", State::DeadLettered)];
    for topic in ["t", "%RETRY%g", "%DLQ%g"] {
        assert_eq!(outcomes(&cluster, topic, 0).await, expected, "{topic}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn history_includes_a_consumers_rewind_after_a_restart() {
    let (mut cluster, mut client) = start(1).await;
    client.send("t", &[], "first").await;
    assert_eq!(client.commit(0).await, "0");
    assert_eq!(client.commit(1).await, "1");
    // The scan must continue beyond the chunk of the log in which it finds the first commit.
    for _ in 0..6 {
        let queue = [("topic", "u".into()), ("queueId", "0".into())];
        client.invoke_with_retry(codes::SEND_MESSAGE, &queue, &"x".repeat(1 << 20)).await;
    }
    assert_eq!(client.commit(0).await, "0");
    assert_eq!(client.commit(1).await, "1");
    cluster.stop_node(0).await;
    cluster.start_node(0).await;
    cluster.leader().await;
    let request = wire::MessageHistoryRequest { topic: "t".into(), ..Default::default() };
    let history = cluster.admin(0).await.message_history(request).await.unwrap().into_inner();
    let commits = history.events.iter().filter(|event| event.kind() == Kind::OffsetCommitted);
    assert_eq!(commits.map(|event| event.cursor).collect::<Vec<_>>(), [1, 0, 1]);
}

async fn receive_dead_letter(cluster: &Cluster) -> v2::Message {
    let wait = Duration::from_secs(1);
    let mut client = cluster.client(cluster.leader().await).await;
    cluster::wait_for_ok("a dead letter arrives", async || {
        cluster::receive(&mut client, "%DLQ%g", "other", wait).await.pop().ok_or("no message")
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_go_to_receives_with_their_topic_and_filter() {
    let (cluster, mut client) = start(1).await;
    let retries = [("u", "a", 3), ("t", "b", 1), ("t", "c", 2), ("t", "exhausted", 9)];
    for (topic, body, retries) in retries {
        send_retry(&mut client, topic, body, retries).await;
    }
    assert_eq!(pop(&mut client, "t", "c").await, [("c".to_owned(), 2)]);
    assert_eq!(body_and_attempt(&receive(&cluster, "t").await), ("b", 2));
    // Java consumers that pop also read the retry topic itself.
    assert_eq!(pop(&mut client, "%RETRY%g", "*").await, [("a".to_owned(), 3)]);
    assert_eq!(receive_dead_letter(&cluster).await.body, "exhausted");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_changes_back_to_pulling_resumes_at_its_unacknowledged_messages() {
    let (cluster, mut client) = start(1).await;
    let mut grpc = cluster.client(0).await;
    // The first receive fixes the group's start position.
    assert!(cluster::receive(&mut grpc, "t", "g", Duration::ZERO).await.is_empty());
    for topic in ["t", "%RETRY%g"] {
        for body in ["acknowledged", "waiting"] {
            if topic == "t" {
                client.send("t", &[], body).await;
            } else {
                send_retry(&mut client, "t", body, 1).await;
            }
            let message = receive(&cluster, "t").await;
            if body == "waiting" {
                fail(&cluster, message, 3600).await;
            } else {
                let acked = cluster::ack(&mut grpc, "t", "g", &[message]).await;
                assert_eq!(cluster::code(&acked.status), v2::Code::Ok);
            }
        }
    }
    for topic in ["t", "%RETRY%g"] {
        assert_eq!(resume_offset(&mut client, topic).await, 1, "{topic}");
    }
    // The commit counts although the last message is still invisible.
    client.heartbeat("puller", "*", 1).await;
    assert_eq!(client.pull("t", 1, FLAG_SUBSCRIPTION).await.1.len(), 1);
    assert_eq!(client.commit(2).await, "2");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_send_back_needs_only_the_physical_offset() {
    let (_cluster, mut client) = start(1).await;
    for topic in ["t", "u"] {
        client.send(topic, &[], topic).await;
    }
    let (_, records) = client.pull("u", 0, FLAG_SUBSCRIPTION).await;
    assert!(records[0].physical_offset < 1 << 53);
    // The request names the topic `t`, as it does if the application has changed the message.
    assert_eq!(client.send_back(&records[0]).await, codes::SUCCESS);
    assert_eq!(client.wait_for_retry(0).await.body, "u");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_a_purge_and_an_unsubscription_end_the_retries_of_their_topic() {
    for operation in ["reset", "purge", "unsubscribe"] {
        let (cluster, mut client) = start(1).await;
        client.send("t", &[], "queued").await;
        client.send("t", &[], "delayed").await;
        let (_, records) = client.pull("t", 0, FLAG_SUBSCRIPTION).await;
        client.commit(2).await;
        assert_eq!(client.send_back(&records[0]).await, codes::SUCCESS);
        client.wait_for_retry(0).await;
        assert_eq!(client.send_back(&records[1]).await, codes::SUCCESS);

        let mut admin = cluster.admin(0).await;
        let group = "g".to_owned();
        let topic = "t".to_owned();
        if operation == "reset" {
            let latest = wire::Start { kind: wire::start::Kind::Latest.into(), timestamp_ms: 0 };
            let to = Some(wire::reset_offset_request::To::Position(latest));
            let reset =
                wire::ResetOffsetRequest { group, topic, to, execute: true, ..Default::default() };
            let response = admin.reset_offset(reset).await.unwrap().into_inner();
            assert_eq!(response.discarded_retry_count, 2);
        } else if operation == "purge" {
            let purge = wire::PurgeMessagesRequest { topic, execute: true };
            admin.purge_messages(purge).await.unwrap();
        } else {
            let delete = wire::DeleteSubscriptionRequest { group, topic, execute: true };
            admin.delete_subscription(delete).await.unwrap();
        }

        // This retry is due after the delayed one.
        client.send("u", &[], "other").await;
        let (_, records) = client.pull("u", 0, FLAG_SUBSCRIPTION).await;
        assert_eq!(client.send_back(&records[0]).await, codes::SUCCESS);
        let retries = cluster::wait_for_ok("a retry is left", async || {
            let mut offset = 0;
            loop {
                let (response, records) = client.pull("%RETRY%g", offset, FLAG_SUBSCRIPTION).await;
                let next = response.int_field("nextBeginOffset").unwrap_or(0);
                if !records.is_empty() || next <= offset {
                    break if records.is_empty() { Err(response) } else { Ok(records) };
                }
                offset = next;
            }
        });
        let bodies: Vec<_> = retries.await.into_iter().map(|record| record.body).collect();
        assert_eq!(bodies, ["other"], "{operation}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_messages_of_a_departed_members_tag_become_dead_letters() {
    let (cluster, _) = start(3).await;
    let follower = (cluster.leader().await + 1) % 3;
    let mut paid = Client::connect(&cluster, follower).await;
    let mut refunded = Client::connect(&cluster, follower).await;
    paid.heartbeat("a", "paid", 1).await;
    refunded.heartbeat("b", "refunded", 1).await;
    paid.wait_for_members(&["a", "b"]).await;
    // Like a lite pull consumer, the group has an offset in only one queue.
    paid.commit(0).await;
    // The leader stores the members' filters when it serves a pull.
    let mut at_leader = Client::connect(&cluster, cluster.leader().await).await;
    at_leader.heartbeat("a", "paid", 1).await;
    at_leader.pull("t", 0, 0).await;
    refunded.close().await;
    paid.wait_for_members(&["a"]).await;

    for tag in ["refunded", "unwanted", "paid", "refunded"] {
        paid.send("t", &[("TAGS", tag)], tag).await;
    }
    cluster.wait_for_convergence().await;
    // The second pull repeats the first.
    for _ in 0..2 {
        let (response, records) = paid.pull("t", 0, 0).await;
        assert_eq!((records.len(), response.field("nextBeginOffset")), (1, "4"), "{response:?}");
    }
    assert_eq!(at_leader.bodies("%DLQ%g").await, ["refunded", "refunded"]);
    cluster::wait_for("the absent filter is a problem", async || {
        let status = cluster.admin(0).await.cluster_status(wire::ClusterStatusRequest {}).await;
        let problems = status.unwrap().into_inner().problems;
        problems.iter().any(|problem| problem.kind() == wire::ProblemKind::FilterAbsent)
    })
    .await;
}

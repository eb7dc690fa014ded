//! Tests of the state that the broker keeps for each remoting consumer: its filter, its start
//! position, and whether its offsets predate an offset reset or the topic's recreation.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::reset_offset_request::To;
use raftmq_proto::remoting::record::Record;
use raftmq_proto::remoting::{Frame, codes};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use crate::cluster::{self, Cluster};

/// The bits in the `sysFlag` of a pull that commit an offset, enable long polling and include a
/// filter.
const FLAG_COMMIT_OFFSET: i64 = 1;
const FLAG_SUSPEND: i64 = 2;
const FLAG_SUBSCRIPTION: i64 = 4;
/// The version number of the Java client 5.3.3.
const JAVA_5_3_3: i32 = 479;

/// A response code, the offset at which to continue, and the number of messages.
type Outcome = (i32, i64, usize);

const fn moved(offset: i64) -> Outcome {
    (codes::PULL_OFFSET_MOVED, offset, 0)
}

/// A connection whose requests concern group `g` and the first queue of topic `t`.
struct Client(TcpStream);

/// The settings that a member reports in its heartbeat.
#[derive(Clone, Copy)]
struct Member {
    id: &'static str,
    model: &'static str,
    start: &'static str,
    filter_type: &'static str,
    expression: &'static str,
    version: u64,
}

const MEMBER: Member = Member {
    id: "c",
    model: "CLUSTERING",
    start: "CONSUME_FROM_LAST_OFFSET",
    filter_type: "TAG",
    expression: "*",
    version: 1,
};

fn request(code: i32) -> Frame {
    let mut request = Frame::request(code).with("topic", "t");
    request.language = "JAVA".to_owned();
    request.version = JAVA_5_3_3;
    request.with("consumerGroup", "g").with("queueId", 0)
}

fn pull_request(offset: i64, flags: i64) -> Frame {
    let request = request(codes::PULL_MESSAGE).with("queueOffset", offset).with("maxMsgNums", 4);
    request.with("sysFlag", flags).with("subscription", "*").with("suspendTimeoutMillis", 15_000)
}

impl Client {
    async fn new(cluster: &Cluster, node: usize) -> Self {
        Self(TcpStream::connect(cluster.address(node)).await.unwrap())
    }

    async fn join(cluster: &Cluster, node: usize, member: Member) -> Self {
        let subscription = json!({
            "topic": "t",
            "expressionType": member.filter_type,
            "subString": member.expression,
            "subVersion": member.version,
        });
        let consumer = json!({
            "groupName": "g",
            "consumeType": "CONSUME_PASSIVELY",
            "messageModel": member.model,
            "consumeFromWhere": member.start,
            "subscriptionDataSet": [subscription],
        });
        let body = json!({ "clientID": member.id, "consumerDataSet": [consumer] }).to_string();
        let mut client = Self::new(cluster, node).await;
        client.succeed(request(codes::HEART_BEAT).with_body(body)).await;
        client
    }

    /// Starts the group's only member at offset 0. Like a real consumer, it queries its offset only
    /// once the leader lists it, because a follower reports a heartbeat asynchronously.
    async fn start_consumer(cluster: &Cluster, node: usize) -> Self {
        let mut consumer = Self::join(cluster, node, MEMBER).await;
        consumer.wait_for_member_count(1).await;
        assert_eq!(consumer.offset(codes::QUERY_CONSUMER_OFFSET).await, Some(0));
        consumer
    }

    async fn response(&mut self) -> Frame {
        cluster::read_frame_where(&mut self.0, Frame::is_response).await
    }

    /// Sends a request, and repeats it while there is no leader.
    async fn invoke(&mut self, request: Frame) -> Frame {
        cluster::invoke_with_retry(&mut self.0, &request).await
    }

    async fn succeed(&mut self, request: Frame) -> Frame {
        let response = self.invoke(request).await;
        assert_eq!(response.code, codes::SUCCESS, "{response:?}");
        response
    }

    /// Sends one message for each character of `tags`, which becomes its tag and its property `p`.
    async fn send(&mut self, tags: &str) {
        for tag in tags.chars() {
            let properties = format!("TAGS\u{1}{tag}\u{2}p\u{1}{tag}\u{2}");
            let send = request(codes::SEND_MESSAGE).with("properties", properties);
            self.succeed(send.with_body("x")).await;
        }
    }

    /// Pulls like a lite pull consumer, which includes its filter and commits separately.
    async fn pull(&mut self, offset: i64) -> Outcome {
        outcome(&self.invoke(pull_request(offset, FLAG_SUBSCRIPTION)).await)
    }

    /// Pulls like a push consumer that has consumed everything before `offset`.
    async fn push_pull(&mut self, offset: i64) -> Outcome {
        let pull = pull_request(offset, FLAG_COMMIT_OFFSET).with("commitOffset", offset);
        outcome(&self.invoke(pull).await)
    }

    async fn offset(&mut self, code: i32) -> Option<i64> {
        self.invoke(request(code)).await.int_field("offset")
    }

    /// Commits one-way, like a consumer, and returns the offset at which the group would resume.
    async fn commit(&mut self, offset: i64) -> Option<i64> {
        let commit = request(codes::UPDATE_CONSUMER_OFFSET).with("commitOffset", offset);
        self.0.write_all(&commit.one_way().encode()).await.unwrap();
        self.offset(codes::QUERY_CONSUMER_OFFSET).await
    }

    async fn wait_for_member_count(&mut self, count: usize) {
        cluster::wait_for_ok(&format!("the group has {count} members"), async || {
            let listed = self.invoke(request(codes::GET_CONSUMER_LIST_BY_GROUP)).await;
            let body: serde_json::Value = serde_json::from_slice(&listed.body).unwrap_or_default();
            let listed_count = body["consumerIdList"].as_array().map(Vec::len);
            if listed_count == Some(count) { Ok(()) } else { Err(listed) }
        })
        .await;
    }
}

fn outcome(response: &Frame) -> Outcome {
    let count = Record::decode_all(response.body.clone()).unwrap().len();
    (response.code, response.int_field("nextBeginOffset").unwrap_or(-1), count)
}

/// Starts a cluster with topic `t` and group `g`, and sends one message for each of `tags`. Returns
/// the indexes of the leader and of the other nodes.
async fn start(count: usize, tags: &str) -> (Cluster, [usize; 3]) {
    let cluster = Cluster::start(count as u64).await;
    cluster.create_topic_and_group("t", "g").await;
    let leader = cluster.leader().await;
    Client::new(&cluster, leader).await.send(tags).await;
    cluster.wait_for_convergence().await;
    (cluster, [0, 1, 2].map(|step| (leader + step) % count))
}

async fn reset(cluster: &Cluster, offset: u64) {
    let request = wire::ResetOffsetRequest {
        group: "g".into(),
        topic: "t".into(),
        queue_id: Some(0),
        to: Some(To::Offset(offset)),
        execute: true,
        ..Default::default()
    };
    cluster.admin(cluster.leader().await).await.reset_offset(request).await.unwrap();
}

async fn recreate_topic(cluster: &Cluster, tags: &str) {
    let leader = cluster.leader().await;
    let mut admin = cluster.admin(leader).await;
    admin.delete_topic(wire::DeleteTopicRequest { name: "t".into(), execute: true }).await.unwrap();
    let create = wire::CreateTopicRequest { name: "t".into(), ..Default::default() };
    admin.create_topic(create).await.unwrap();
    Client::new(cluster, leader).await.send(tags).await;
    cluster.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_stops_before_a_message_that_only_another_member_wants() {
    for (filter_type, old, new) in [("TAG", "a", "a || b"), ("SQL92", "p = 'a'", "p <> 'c'")] {
        let (cluster, [leader, follower, other]) = start(3, "cabaaaaaaaaa").await;
        let old = Member { id: "old", filter_type, expression: old, ..MEMBER };
        let new = Member { id: "new", expression: new, version: 2, ..old };
        let mut old = Client::join(&cluster, follower, old).await;
        let mut new = Client::join(&cluster, other, new).await;
        old.wait_for_member_count(2).await;
        assert_eq!(old.push_pull(0).await, (codes::SUCCESS, 2, 1), "{filter_type}");
        assert_eq!(old.push_pull(2).await, (codes::PULL_NOT_FOUND, 2, 0), "{filter_type}");
        assert_eq!(new.push_pull(2).await, (codes::SUCCESS, 6, 4), "{filter_type}");
        cluster::wait_for("the conflict is reported", async || {
            let summary = cluster.problem(leader, wire::ProblemKind::FilterConflict).await;
            summary.is_some_and(|summary| summary.matches("\", \"").count() == 1)
        })
        .await;

        old.0.write_all(&pull_request(2, FLAG_SUSPEND).encode()).await.unwrap();
        drop(new);
        assert_eq!(old.response().await.code, codes::SUCCESS, "the queue stayed blocked");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restarted_node_protects_the_messages_of_a_member_that_has_not_reconnected() {
    let (mut cluster, _) = start(1, "ab").await;
    let old = Member { id: "old", expression: "a", ..MEMBER };
    let _new = Client::join(&cluster, 0, Member { id: "new", expression: "b", ..MEMBER }).await;
    let mut client = Client::join(&cluster, 0, old).await;
    assert_eq!(client.offset(codes::QUERY_CONSUMER_OFFSET).await, Some(0));
    assert_eq!(client.push_pull(0).await, (codes::SUCCESS, 1, 1));
    cluster.stop_node(0).await;
    cluster.start_node(0).await;
    let mut client = Client::join(&cluster, 0, old).await;
    assert_eq!(client.push_pull(1).await, (codes::PULL_NOT_FOUND, 1, 0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_moves_a_consumer_across_a_failover_and_a_reconnect() {
    let (mut cluster, [leader, follower, other]) = start(3, "aaaaaaaaaaaa").await;
    let mut consumer = Client::new(&cluster, follower).await;
    assert_eq!(consumer.pull(0).await, (codes::SUCCESS, 4, 4));
    assert_eq!(consumer.commit(4).await, Some(4));
    reset(&cluster, 1).await;
    cluster.stop_node(leader).await;
    cluster.leader().await;
    assert_eq!(consumer.commit(4).await, Some(1), "a stale commit undid the reset");
    let mut reconnected = Client::new(&cluster, other).await;
    assert_eq!(reconnected.commit(4).await, Some(1), "a stale commit undid the reset");
    assert_eq!(reconnected.pull(4).await, moved(1));
    assert_eq!(reconnected.commit(4).await, Some(1), "the consumer has not pulled that far");
    assert_eq!(reconnected.pull(1).await, (codes::SUCCESS, 5, 4));
    assert_eq!(reconnected.commit(3).await, Some(3));
    // The reset has been confirmed, so only a connection that pulled before it is still outdated.
    assert_eq!(Client::new(&cluster, other).await.pull(5).await, (codes::SUCCESS, 9, 4));
    assert_eq!(consumer.pull(4).await, moved(3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forward_reset_ends_a_waiting_pull_and_survives_old_commits() {
    let (cluster, _) = start(1, "aaa").await;
    let mut consumer = Client::new(&cluster, 0).await;
    assert_eq!(consumer.pull(0).await, (codes::SUCCESS, 3, 3));
    consumer
        .0
        .write_all(&pull_request(3, FLAG_SUBSCRIPTION | FLAG_SUSPEND).encode())
        .await
        .unwrap();
    assert_eq!(consumer.commit(1).await, Some(1));
    reset(&cluster, 3).await;
    assert_eq!(outcome(&consumer.response().await), moved(3));
    assert_eq!(consumer.pull(3).await, (codes::PULL_NOT_FOUND, 3, 0));
    assert_eq!(consumer.commit(1).await, Some(3));
    assert_eq!(Client::new(&cluster, 0).await.commit(1).await, Some(3));
    assert_eq!(consumer.pull(1).await, (codes::SUCCESS, 3, 2));
    assert_eq!(consumer.commit(1).await, Some(1), "a consumer must be able to seek backwards");
}

#[tokio::test(flavor = "multi_thread")]
async fn offsets_of_a_deleted_topic_are_not_used_in_its_replacement() {
    let (cluster, [_, follower, other]) = start(3, "aaa").await;
    let mut consumer = Client::join(&cluster, follower, MEMBER).await;
    assert_eq!(consumer.push_pull(0).await, (codes::SUCCESS, 3, 3));
    assert_eq!(consumer.commit(3).await, Some(3));
    // A follower can serve a backlog of this size itself.
    recreate_topic(&cluster, "bbbbbbbbbbbb").await;
    assert_eq!(consumer.commit(3).await, Some(0));
    let mut reconnected = Client::new(&cluster, other).await;
    assert_eq!(reconnected.commit(3).await, Some(0));
    assert_eq!(reconnected.push_pull(3).await, moved(0));
    assert_eq!(consumer.push_pull(3).await, moved(0));
    assert_eq!(consumer.commit(3).await, Some(0), "the consumer has not pulled that far");
    let mut seeking = Client::new(&cluster, other).await;
    assert_eq!(seeking.offset(codes::GET_MAX_OFFSET).await, Some(12));
    assert_eq!(seeking.pull(3).await, (codes::SUCCESS, 7, 4));
    assert_eq!(consumer.push_pull(0).await, (codes::SUCCESS, 4, 4));
    assert_eq!(consumer.commit(4).await, Some(4));
    assert_eq!(Client::new(&cluster, other).await.push_pull(4).await, (codes::SUCCESS, 8, 4));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broadcasting_consumer_reads_a_queue_whole_if_it_subscribed_before_the_first_message() {
    let (cluster, _) = start(1, "").await;
    let broadcasting = Member { model: "BROADCASTING", ..MEMBER };
    let running = Client::join(&cluster, 0, broadcasting).await;
    let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
    // Timestamps are in milliseconds, and the first message must have a later one.
    tokio::time::sleep(Duration::from_millis(100)).await;
    Client::new(&cluster, 0).await.send("aaa").await;
    let reconnected = Member { id: "reconnected", version: now_ms - 10_000, ..broadcasting };
    for (mut client, expected) in [
        (running, (codes::PULL_RETRY_IMMEDIATELY, 0, 0)),
        (Client::join(&cluster, 0, reconnected).await, (codes::PULL_RETRY_IMMEDIATELY, 0, 0)),
        (
            Client::join(&cluster, 0, Member { id: "new", ..broadcasting }).await,
            (codes::PULL_NOT_FOUND, 3, 0),
        ),
    ] {
        assert_eq!(client.offset(codes::GET_MAX_OFFSET).await, Some(3));
        assert_eq!(client.pull(3).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broadcasting_consumer_reads_a_new_queue_whole_on_a_connection_without_a_heartbeat() {
    for (model, expected) in [
        ("BROADCASTING", (codes::PULL_RETRY_IMMEDIATELY, 0, 0)),
        ("CLUSTERING", (codes::PULL_NOT_FOUND, 3, 0)),
    ] {
        let (cluster, [leader, follower, _]) = start(3, "aaa").await;
        let now_ms = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_millis() as u64;
        let member = Member { model, version: now_ms - 600_000, ..MEMBER };
        let _running = Client::join(&cluster, leader, member).await;
        let mut anonymous = Client::new(&cluster, follower).await;
        assert_eq!(anonymous.offset(codes::GET_MAX_OFFSET).await, Some(3));
        assert_eq!(anonymous.pull(3).await, expected, "{model}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_group_reads_a_young_queue_whole_unless_it_has_a_start_time() {
    let (cluster, _) = start(1, "aa").await;
    let mut tool = Client::new(&cluster, 0).await;
    assert_eq!(tool.offset(codes::QUERY_CONSUMER_OFFSET).await, Some(0));
    let strict = request(codes::QUERY_CONSUMER_OFFSET).with("setZeroIfNotFound", false);
    assert_eq!(tool.invoke(strict).await.code, codes::QUERY_NOT_FOUND);
    let timed = Member { id: "timed", start: "CONSUME_FROM_TIMESTAMP", ..MEMBER };
    let mut timed = Client::join(&cluster, 0, timed).await;
    assert_eq!(timed.offset(codes::QUERY_CONSUMER_OFFSET).await, None);
    // The new topic is younger than the group.
    recreate_topic(&cluster, "aa").await;
    assert_eq!(timed.offset(codes::QUERY_CONSUMER_OFFSET).await, None);
    let mut default = Client::join(&cluster, 0, MEMBER).await;
    assert_eq!(default.offset(codes::QUERY_CONSUMER_OFFSET).await, Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_beyond_the_end_is_moved_to_the_end() {
    let (cluster, _) = start(1, "aaa").await;
    assert_eq!(Client::new(&cluster, 0).await.pull(1000).await, moved(3));
}

impl Client {
    /// Starts a pull like a push consumer, and returns once it waits at `node`, and nowhere else.
    async fn wait_at(&mut self, cluster: &Cluster, node: usize, offset: i64) {
        let pull = pull_request(offset, FLAG_SUSPEND | FLAG_COMMIT_OFFSET);
        self.0.write_all(&pull.with("commitOffset", offset).encode()).await.unwrap();
        cluster::wait_for_ok("the pull waits at its own node", async || {
            let counts = cluster.waiting_pull_counts();
            let is_waiting = counts[node] == 1 && counts.iter().sum::<usize>() == 1;
            if is_waiting { Ok(()) } else { Err(counts) }
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_waits_at_its_follower_and_its_commit_reaches_the_leader() {
    let (cluster, [leader, follower, _]) = start(3, "a").await;
    let mut consumer = Client::start_consumer(&cluster, follower).await;
    let mut producer = Client::new(&cluster, leader).await;
    assert_eq!(consumer.push_pull(0).await, (codes::SUCCESS, 1, 1));
    for offset in 1..4 {
        consumer.wait_at(&cluster, follower, offset).await;
        producer.send("a").await;
        assert_eq!(outcome(&consumer.response().await), (codes::SUCCESS, offset + 1, 1));
    }
    let is_committed = async || producer.offset(codes::QUERY_CONSUMER_OFFSET).await == Some(3);
    cluster::wait_for("the leader has the commit", is_committed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pull_that_does_not_wait_sees_every_acknowledged_send() {
    let (cluster, [leader, follower, _]) = start(3, "").await;
    let mut producer = Client::new(&cluster, leader).await;
    let mut consumer = Client::new(&cluster, follower).await;
    for offset in 0..200 {
        producer.send("a").await;
        assert_eq!(consumer.pull(offset).await, (codes::SUCCESS, offset + 1, 1));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reset_and_a_deletion_end_a_pull_that_waits_at_a_follower() {
    let (cluster, [leader, follower, _]) = start(3, "aaa").await;
    let mut consumer = Client::start_consumer(&cluster, follower).await;
    assert_eq!(consumer.push_pull(0).await, (codes::SUCCESS, 3, 3));
    consumer.wait_at(&cluster, follower, 3).await;
    reset(&cluster, 1).await;
    assert_eq!(outcome(&consumer.response().await), moved(1));
    assert_eq!(consumer.push_pull(1).await, (codes::SUCCESS, 3, 2));

    consumer.wait_at(&cluster, follower, 3).await;
    let delete = wire::DeleteTopicRequest { name: "t".into(), execute: true };
    cluster.admin(leader).await.delete_topic(delete).await.unwrap();
    assert_eq!(consumer.response().await.code, codes::TOPIC_NOT_EXIST);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_pull_outlasts_its_leader() {
    let (mut cluster, [leader, follower, other]) = start(3, "").await;
    let mut consumer = Client::start_consumer(&cluster, follower).await;
    consumer.wait_at(&cluster, follower, 0).await;
    cluster.stop_node(leader).await;
    Client::new(&cluster, other).await.send("a").await;
    assert_eq!(outcome(&consumer.response().await), (codes::SUCCESS, 1, 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_without_a_leader_stops_serving_pulls() {
    let (mut cluster, [leader, follower, other]) = start(3, "aaaaaaaaaaaa").await;
    let mut consumer = Client::new(&cluster, follower).await;
    assert_eq!(consumer.pull(0).await, (codes::SUCCESS, 4, 4));
    cluster.stop_node(other).await;
    cluster.stop_node(leader).await;
    let pull = pull_request(0, FLAG_SUBSCRIPTION | FLAG_SUSPEND).with("suspendTimeoutMillis", 500);
    let is_rejected = async || cluster::invoke(&mut consumer.0, &pull).await.code != codes::SUCCESS;
    cluster::wait_for("the follower rejects pulls", is_rejected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn waiting_pulls_do_not_hold_up_the_other_requests_of_their_connection() {
    const COUNT: usize = 5000;
    let (cluster, _) = start(1, "").await;
    let mut consumer = Client::new(&cluster, 0).await;
    let pull = pull_request(0, FLAG_SUBSCRIPTION | FLAG_SUSPEND).encode();
    consumer.0.write_all(&pull.repeat(COUNT)).await.unwrap();
    cluster::wait_for("all pulls wait", async || cluster.waiting_pull_counts() == [COUNT]).await;
    assert_eq!(consumer.offset(codes::GET_MAX_OFFSET).await, Some(0));
}

//! Tests of remoting clients while nodes fail or lag.

use std::time::{Duration, Instant};

use raftmq_proto::raftmq as wire;
use raftmq_proto::remoting::codes;
use tokio::net::TcpStream;

use super::Client;
use crate::cluster::{Cluster, wait_for_ok};

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_to_a_follower_survives_a_leader_failure() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.wait_for_convergence().await;
    let leader = cluster.leader().await;
    let mut client = Client(TcpStream::connect(cluster.address((leader + 1) % 3)).await.unwrap());
    let send = [("topic", "t".into()), ("queueId", "0".into())];
    let queue: [(&str, String); 3] =
        [("topic", "t".into()), ("consumerGroup", "g".into()), ("queueId", "0".into())];
    let commit = [&queue[..], &[("commitOffset", "1".to_owned())]].concat();
    client.invoke_with_retry(codes::SEND_MESSAGE, &send, "before").await;
    client.invoke_with_retry(codes::UPDATE_CONSUMER_OFFSET, &commit, "").await;

    // Stop the leader without transferring leadership.
    cluster.nodes[leader].take().unwrap().stop().await;
    client.invoke_with_retry(codes::SEND_MESSAGE, &send, "after").await;
    let resumes = client.invoke_with_retry(codes::QUERY_CONSUMER_OFFSET, &queue, "").await;
    assert_eq!(resumes.field("offset"), "1", "{resumes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_lists_the_consumers_connected_to_followers() {
    /// A new leader lists members only after the other nodes have reported their consumers, but
    /// does not wait for a node that has been unreachable for this long. Any later list may be
    /// incomplete.
    const UNREACHABLE_AFTER: Duration = Duration::from_secs(2);
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.wait_for_convergence().await;
    let leader = cluster.leader().await;
    // Connect one member to each follower, so that the next leader must learn about the other
    // member.
    let mut members = Vec::new();
    for (id, node) in [("a", (leader + 1) % 3), ("b", (leader + 2) % 3)] {
        let mut member = Client(TcpStream::connect(cluster.address(node)).await.unwrap());
        member.heartbeat(id, "*", 1).await;
        members.push(member);
    }
    let since = Instant::now();
    // Stop the leader without transferring leadership. The next leader then needs the vote of the
    // other follower, and so considers it reachable when its term starts.
    cluster.nodes[leader].take().unwrap().stop().await;
    let polls = members.iter_mut().map(|member| member.wait_for_members(&["a", "b"]));
    for incomplete in futures::future::join_all(polls).await.into_iter().flatten() {
        let after = incomplete.duration_since(since);
        assert!(after > UNREACHABLE_AFTER, "a list lacked a member after {after:?}");
    }
}

/// Java 4 and Go clients send their next heartbeat up to 30 s after they have reconnected.
#[tokio::test(flavor = "multi_thread")]
async fn a_member_behind_a_load_balancer_outlives_the_leaders_that_it_was_connected_to() {
    let mut cluster =
        Cluster::start_with(3, |config| config.load_balancer = Some("127.0.0.1:1".to_owned()))
            .await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.wait_for_convergence().await;
    let first_leader = cluster.leader().await;
    let mut member = Client::connect(&cluster, first_leader).await;
    member.send("t", &[("TAGS", "other")], "filtered").await;
    member.send("t", &[("TAGS", "wanted")], "delivered").await;
    member.heartbeat("c", "wanted", 1).await;
    // The notifications are repeated after the followers have received their copies.
    for _ in 0..2 {
        member.wait_for_frame(codes::NOTIFY_CONSUMER_IDS_CHANGED).await;
    }
    cluster.nodes[first_leader].take().unwrap().stop().await;
    let assert_is_known = async |cluster: &Cluster, members: &[&str]| {
        let mut reconnected = Client::connect(cluster, cluster.leader().await).await;
        assert_eq!(reconnected.wait_for_members(members).await, None);
        let (response, records) = reconnected.pull("t", 0, 0).await;
        let bodies: Vec<_> = records.iter().map(|record| &record.body).collect();
        assert_eq!(bodies, ["delivered"], "{response:?}");
    };
    assert_is_known(&cluster, &["c"]).await;

    // A node that has restarted gets the copies too, before a witness gets its second notification.
    cluster.start_node(first_leader).await;
    cluster.wait_until_ready().await;
    let mut witness = Client::connect(&cluster, first_leader).await;
    witness.heartbeat("witness", "wanted", 1).await;
    for _ in 0..2 {
        witness.wait_for_frame(codes::NOTIFY_CONSUMER_IDS_CHANGED).await;
    }
    cluster.make_leader(first_leader).await;
    assert_is_known(&cluster, &["c", "witness"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lagging_follower_reports_offset_zero_for_a_new_topic() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    let leader = cluster.leader().await;
    let follower = cluster.address((leader + 1) % 3);
    let mut client = Client(TcpStream::connect(follower).await.unwrap());
    for number in 0..10 {
        let name = format!("new{number}");
        let topic = wire::CreateTopicRequest { name: name.clone(), ..Default::default() };
        cluster.admin(leader).await.create_topic(topic).await.unwrap();
        let fields = [("topic", name), ("consumerGroup", "g".into()), ("queueId", "0".into())];
        let response = client.invoke(codes::QUERY_CONSUMER_OFFSET, &fields, "").await;
        assert_eq!(
            (response.code, response.field("offset")),
            (codes::SUCCESS, "0"),
            "{response:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn routes_drop_a_dead_follower_and_include_it_again_after_a_restart() {
    let mut cluster = Cluster::start_with(3, |config| config.spare_names = true).await;
    cluster.create_topic_and_group("t", "g").await;
    let leader = cluster.leader().await;
    let dead = (leader + 1) % 3;
    cluster.stop_node(dead).await;
    let mut client = Client(TcpStream::connect(cluster.address(leader)).await.unwrap());
    // Only the leader knows which nodes are reachable.
    client.wait_for_route(&cluster, "t", Some(dead)).await;
    cluster.start_node(dead).await;
    cluster.wait_until_ready().await;
    client.wait_for_route(&cluster, "t", None).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_queue_topic_accepts_sends_at_a_spare_name_when_the_leader_is_dead() {
    let mut cluster = Cluster::start_with(3, |config| config.spare_names = true).await;
    cluster.create_topic_and_group("t", "g").await;
    let one = wire::CreateTopicRequest { name: "one".into(), queue_count: 1, ..Default::default() };
    cluster.admin(cluster.leader().await).await.create_topic(one).await.unwrap();
    cluster.wait_for_convergence().await;
    let (route, nodes) = Client::new(&cluster).await.wait_for_route(&cluster, "one", None).await;
    let counts = |key: &str| [0_usize, 1, 2].map(|name| route["queueDatas"][name][key].as_u64());
    assert_eq!(counts("readQueueNums"), [Some(1), Some(0), Some(0)], "{route}");
    assert_eq!(counts("writeQueueNums"), [Some(1); 3], "{route}");
    let dead = nodes[0];
    let next = nodes[1];
    assert_ne!(dead, next, "{route}");
    cluster.stop_node(dead).await;

    // A producer with the stale route tries the next broker name.
    let mut producer = Client(TcpStream::connect(cluster.address(next)).await.unwrap());
    let fields = [
        ("bname", "broker-a.spare-1".to_owned()),
        ("topic", "one".to_owned()),
        ("queueId", "0".to_owned()),
        ("properties", "UNIQ_KEY\u{1}id\u{2}".to_owned()),
    ];
    producer.invoke_with_retry(codes::SEND_MESSAGE, &fields, "x").await;

    // A consumer reads the message from the only queue, at the new leader.
    let mut consumer = Client::connect(&cluster, cluster.leader().await).await;
    consumer.wait_for_route(&cluster, "one", Some(dead)).await;
    wait_for_ok("the consumer reads the message", async || {
        let bodies = consumer.bodies("one").await;
        if bodies == ["x"] { Ok(()) } else { Err(bodies) }
    })
    .await;
}

/// Each notification makes the consumer rebalance, which refreshes its route only by chance.
#[tokio::test(flavor = "multi_thread")]
async fn consumers_are_notified_repeatedly_when_an_address_changes() {
    let mut cluster = Cluster::start_with(3, |config| config.spare_names = true).await;
    cluster.create_topic_and_group("t", "g").await;
    let leader = cluster.leader().await;
    let mut member = Client(TcpStream::connect(cluster.address(leader)).await.unwrap());
    member.wait_for_route(&cluster, "t", None).await;
    member.heartbeat("c", "*", 1).await;
    // The heartbeat's response may follow the first of the seven notifications about the join.
    for _ in 0..6 {
        member.wait_for_frame(codes::NOTIFY_CONSUMER_IDS_CHANGED).await;
    }
    cluster.stop_node((leader + 1) % 3).await;
    for _ in 0..3 {
        member.wait_for_frame(codes::NOTIFY_CONSUMER_IDS_CHANGED).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_default_route_has_one_name_and_its_producers_are_a_problem() {
    for load_balancer in [None, Some("127.0.0.1:1".to_owned())] {
        let cluster =
            Cluster::start_with(3, |config| config.load_balancer.clone_from(&load_balancer)).await;
        cluster.create_topic_and_group("t", "g").await;
        let leader = cluster.leader().await;
        let mut client = Client::connect(&cluster, leader).await;
        let fields = [("topic", "t".into())];
        let route = client.invoke_with_retry(codes::GET_ROUTEINFO_BY_TOPIC, &fields, "").await;
        let route: serde_json::Value = serde_json::from_slice(&route.body).unwrap();
        let counts = ["brokerDatas", "queueDatas"].map(|key| route[key].as_array().unwrap().len());
        assert_eq!(counts, [1, 1], "{route}");
        assert_eq!(route["brokerDatas"][0]["brokerAddrs"].as_object().unwrap().len(), 1, "{route}");
        assert_eq!(
            route["queueDatas"][0]["readQueueNums"],
            route["queueDatas"][0]["writeQueueNums"]
        );

        client.invoke_with_retry(codes::SEND_MESSAGE, &fields, "x").await;
        let has_problem = async || {
            let status =
                cluster.admin(leader).await.cluster_status(wire::ClusterStatusRequest {}).await;
            let problems = status.unwrap().into_inner().problems;
            problems.iter().any(|problem| problem.kind() == wire::ProblemKind::NoFailoverAddress)
        };
        let is_expected = async || has_problem().await == load_balancer.is_none();
        crate::cluster::wait_for("the status reflects the producer", is_expected).await;
        client.close().await;
        crate::cluster::wait_for("the problem ends", async || !has_problem().await).await;
    }
}

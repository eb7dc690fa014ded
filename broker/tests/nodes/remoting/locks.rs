//! Tests of queue locks.

use std::time::Instant;

use raftmq_proto::raftmq as wire;
use raftmq_proto::remoting::{codes, read_frame};
use serde_json::json;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use super::{CLIENT_LOCK_TTL, Client, FLAG_SUBSCRIPTION, start};
use crate::cluster;
use crate::cluster::{Cluster, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn only_the_lock_holder_among_members_commits_a_locked_queue() {
    let (cluster, mut tool) = start().await;
    for body in ["a", "b", "c"] {
        tool.send("t", &[], body).await;
    }
    let mut former_owner = Client::new(&cluster).await;
    let mut owner = Client::new(&cluster).await;
    former_owner.heartbeat("before", "*", 1).await;
    owner.heartbeat("now", "*", 1).await;
    let queue = json!({ "topic": "t", "brokerName": "broker-a", "queueId": 0 });
    let lock = json!({ "consumerGroup": "g", "clientId": "now", "mqSet": [queue] }).to_string();
    assert_eq!(owner.lock(&lock).await.code, codes::SUCCESS);
    assert_eq!(owner.commit(2).await, "2");
    assert_eq!(former_owner.commit(1).await, "2", "a late commit rewound the group");
    assert_eq!(tool.commit(1).await, "1");
    // Java clients before 5.0 pull from offset -1 if they failed to query the committed offset.
    // Such a pull must start at the committed offset.
    let (response, records) = owner.pull("t", -1, FLAG_SUBSCRIPTION).await;
    assert_eq!(records.first().map(|record| record.queue_offset), Some(1), "{response:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_lock_survives_a_leader_change() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.wait_for_convergence().await;
    let leader = cluster.leader().await;
    let mut client = Client(TcpStream::connect(cluster.address((leader + 1) % 3)).await.unwrap());
    let mut gets_lock = async |id: &str| client.gets_lock("g", id, 0).await;
    let since = Instant::now();
    assert!(gets_lock("a").await);
    cluster.stop_node(leader).await;
    let granted = [gets_lock("b").await, gets_lock("a").await];
    assert!(
        granted == [false, true] || since.elapsed() > CLIENT_LOCK_TTL,
        "lock results for b and a: {granted:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_are_released_early_only_if_their_holder_disconnects_and_stays_away() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    let leader = cluster.leader().await;
    let kept = wire::CreateGroupRequest {
        name: "kept".into(),
        settings: Some(wire::GroupSettings { keep_locks: Some(true), ..Default::default() }),
        ..Default::default()
    };
    cluster.admin(leader).await.create_group(kept).await.unwrap();
    cluster.wait_for_convergence().await;
    let node = (leader + 1) % 3;
    let stopped_node = (leader + 2) % 3;
    let since = Instant::now();
    // Each holder has a consumer group, a client ID, a queue and a node.
    let holders = [
        ("g", "node-stopped", 2, stopped_node),
        ("g", "reconnected", 0, node),
        ("kept", "killed", 0, node),
        ("g", "killed", 1, node),
    ];
    let mut connections = Vec::new();
    for (group, id, queue_id, node) in holders {
        let mut holder = Client::connect(&cluster, node).await;
        assert!(holder.gets_lock(group, id, queue_id).await);
        connections.push(holder);
    }
    cluster.stop_node(stopped_node).await;
    // A pull contains no client ID, and the client's next request may be many seconds away.
    let mut reconnected = Client::connect(&cluster, leader).await;
    reconnected.pull("t", 0, FLAG_SUBSCRIPTION).await;
    for holder in connections.drain(1..) {
        holder.close().await;
    }
    let mut successor = Client::connect(&cluster, node).await;
    wait_for("the lock is released", async || successor.gets_lock("g", "successor", 1).await).await;
    for (group, id, queue_id, _) in &holders[..3] {
        assert!(!successor.gets_lock(group, "successor", *queue_id).await, "{id} of {group}");
    }
    assert!(since.elapsed() < CLIENT_LOCK_TTL, "the lock was not released before it expired");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_processes_with_one_client_id_get_one_lock_and_are_reported() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.wait_for_convergence().await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    // A single process keeps its lock when it reconnects.
    let mut closed = Client::connect(&cluster, follower).await;
    assert!(closed.gets_lock("g", "id", 0).await);
    closed.close().await;
    let mut holder = Client::connect(&cluster, follower).await;
    assert!(holder.gets_lock("g", "id", 0).await);

    let mut second = Client::connect(&cluster, follower).await;
    assert!(!second.gets_lock("g", "id", 0).await && holder.gets_lock("g", "id", 0).await);
    holder.heartbeat("id", "*", 1).await;
    second.heartbeat("id", "*", 1).await;
    holder.wait_for_members(&["id"]).await;
    let mut admin = cluster.admin(leader).await;
    let addresses = [&holder, &second].map(|client| client.0.local_addr().unwrap().to_string());
    // The leader omits the clients of a node that responds slowly.
    cluster::wait_for("the description and the status report the two processes", async || {
        let describe = wire::DescribeGroupRequest { name: "g".into(), ..Default::default() };
        let clients = admin.describe_group(describe).await.unwrap().into_inner().clients;
        let summary = cluster.problem(leader, wire::ProblemKind::SharedClientId).await;
        clients.first().is_some_and(|client| client.process_addresses == addresses)
            && summary.is_some_and(|summary| summary.contains(&addresses.join(", ")))
    })
    .await;

    // The holder may only have lost its connection, and still be consuming.
    holder.close().await;
    assert!(!second.gets_lock("g", "id", 0).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_moves_to_another_node_only_for_a_consumer_with_the_same_start_time() {
    /// Connects a consumer that reports `start_ms`, and returns its connection for other requests.
    async fn consumer(cluster: &Cluster, node: usize, start_ms: u64) -> Client {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let (mut requests, mut responses) = listener.accept().await.unwrap().0.into_split();
        let (mut reader, writer) = Client::connect(cluster, node).await.0.into_split();
        let writer = std::sync::Arc::new(tokio::sync::Mutex::new(writer));
        let request_writer = writer.clone();
        tokio::spawn(async move {
            while let Ok(Some(frame)) = read_frame(&mut requests, |_| true).await {
                request_writer.lock().await.write_all(&frame.encode()).await.unwrap();
            }
        });
        tokio::spawn(async move {
            while let Ok(Some(frame)) = read_frame(&mut reader, |_| true).await {
                if frame.is_response() {
                    responses.write_all(&frame.encode()).await.unwrap();
                } else if frame.code == codes::GET_CONSUMER_RUNNING_INFO {
                    let properties =
                        json!({ "PROP_CONSUMER_START_TIMESTAMP": start_ms.to_string() });
                    let body = json!({ "properties": properties }).to_string();
                    let response = frame.response(codes::SUCCESS).with_body(body);
                    writer.lock().await.write_all(&response.encode()).await.unwrap();
                }
            }
        });
        client
    }

    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    cluster.wait_for_convergence().await;
    let mut old_route = consumer(&cluster, 0, 1).await;
    let mut new_route = consumer(&cluster, 1, 1).await;
    let mut second_process = consumer(&cluster, 2, 2).await;
    let since = Instant::now();
    assert!(old_route.gets_lock("g", "id", 0).await);
    // A process that does not respond gets no lock, and does not keep the holder from moving.
    let mut silent = Client::connect(&cluster, 2).await;
    assert!(!silent.gets_lock("g", "id", 0).await);
    while !new_route.gets_lock("g", "id", 0).await {}
    assert!(since.elapsed() < CLIENT_LOCK_TTL, "the lock did not move before it expired");
    // A holder that does not respond keeps its lock.
    assert!(silent.gets_lock("g", "id", 1).await && !new_route.gets_lock("g", "id", 1).await);
    assert!(!second_process.gets_lock("g", "id", 0).await);
    assert!(new_route.gets_lock("g", "id", 0).await);
}

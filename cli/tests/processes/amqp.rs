//! Tests of AMQP clients in a cluster with a name server and several broker groups.

use std::net::TcpStream;
use std::time::Duration;

use raftmq_proto::names;
use raftmq_proto::remoting::{Frame, codes};
use tokio::time::timeout;

use crate::amqp_client::{Client, Reader, grouped_message, message};
use crate::binary::remoting_request;
use crate::cluster::{Cluster, NodeExt, eventually};
use crate::groups::BrokerGroups;
use crate::json::peeked_bodies;
use crate::wait::wait_for;

/// The time to wait for a frame. It is below the 60 s after which a broker gives up a request or closes an
/// idle connection.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);

fn start() -> BrokerGroups {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    broker_groups
}

async fn connect(cluster: &Cluster) -> Client {
    Client::connect(&cluster.nodes[0].client(), None).await.unwrap()
}

#[tokio::test]
async fn transaction_sends_to_the_broker_group_of_each_message_group() {
    let BrokerGroups { a, .. } = &start();
    a.ok("topic create t --queues 1 --broker-groups a,b");
    let mut client = connect(a).await;
    let keys: Vec<_> = (0..12).map(|number| format!("k{number}")).collect();
    for key in &keys {
        client.send(Some("t"), &grouped_message(key, key)).await.unwrap();
        client.commit("t", &[grouped_message(key, &format!("{key} committed"))]).await.unwrap();
    }
    let mixed: Vec<_> =
        keys.iter().map(|key| grouped_message(key, &format!("{key} mixed"))).collect();
    client.commit("t", &mixed).await.unwrap();

    let stored = eventually("the outbox is forwarded", || {
        let stored = ["a", "b"].map(|name| {
            peeked_bodies(&a.ok(&format!("message peek t --count 100 --broker-group {name}")))
        });
        (stored[0].len() + stored[1].len() >= 3 * keys.len()).then_some(stored)
    });
    assert_eq!(stored[0].len() + stored[1].len(), 3 * keys.len(), "{stored:?}");
    for key in &keys {
        let own = stored.iter().find(|bodies| bodies.contains(key)).unwrap();
        for suffix in ["committed", "mixed"] {
            assert!(own.contains(&format!("{key} {suffix}")), "{key}: {stored:?}");
        }
    }
}

async fn expect_body(client: &mut Client, credit: u32, body: &str) {
    let transfer = timeout(FRAME_TIMEOUT, client.receive(credit)).await.unwrap().unwrap();
    assert!(transfer.ends_with(body.as_bytes()), "{body}: {transfer:?}");
}

#[tokio::test]
async fn misplaced_commit_costs_no_attempt_and_keeps_the_order_of_its_message_group() {
    let BrokerGroups { a, .. } = &start();
    a.ok("topic create near --queues 1 --broker-groups a");
    a.ok("topic create far --queues 1 --broker-groups b");
    let mut client = connect(a).await;
    client.send(Some("far"), &message("far", 0, b"input")).await.unwrap();
    client.attach_reader("far", Reader::Consumer).await.unwrap();
    expect_body(&mut client, 1, "input").await;
    client.attach_reader("near", Reader::Consumer).await.unwrap();
    a.ok("group update %QUEUE%near --max-attempts 1");
    for (credit, body) in [(1, "first"), (2, "second")] {
        client.send(Some("near"), &grouped_message("k", body)).await.unwrap();
        expect_body(&mut client, credit, body).await;
    }

    // Deliveries 0 and 1 come from different broker groups.
    let error = client.accept_and_commit(&[0, 1], "near", &[]).await.unwrap_err();
    assert!(error.contains("raftmq topic move"), "{error}");
    let error = client.accept_and_commit(&[2], "near", &[]).await.unwrap_err();
    assert!(error.contains("prefetched before a rejected commit"), "{error}");

    for (delivery, body) in [(3, "first"), (4, "second")] {
        expect_body(&mut client, delivery, body).await;
        client.accept_and_commit(&[delivery], "far", &[grouped_message("k", body)]).await.unwrap();
    }
    let stored = eventually("the outbox is forwarded", || {
        Some(peeked_bodies(&a.ok("message peek far --count 9"))).filter(|bodies| bodies.len() >= 3)
    });
    assert_eq!(stored, ["input", "first", "second"]);
}

#[tokio::test]
async fn dead_broker_group_does_not_stall_the_other_consumers_of_a_connection() {
    let BrokerGroups { a, b, .. } = &mut start();
    a.ok("topic create near --queues 1 --broker-groups a");
    a.ok("topic create far --queues 1 --broker-groups b");
    let mut client = connect(a).await;
    for queue in ["near", "far"] {
        client.send(Some(queue), &message(queue, 0, queue.as_bytes())).await.unwrap();
    }
    client.attach_reader("far", Reader::Consumer).await.unwrap();
    client.receive(1).await.unwrap();
    client.attach_reader("near", Reader::Consumer).await.unwrap();

    b.nodes[0].kill();
    client.release_first().await;
    let transfer = timeout(FRAME_TIMEOUT, client.receive(1)).await.unwrap().unwrap();
    assert!(transfer.ends_with(b"near"), "{transfer:?}");
}

#[tokio::test]
async fn lost_lease_closes_the_connection_of_a_temporary_queue() {
    let BrokerGroups { a, b, .. } = &start();
    let mut client = connect(b).await;
    client.create_temporary().await.unwrap();
    // The client ID shares the lease of the node, which expires early because the ID is contested.
    let _holder = Client::connect_as(&b.nodes[0].client(), "id").await.unwrap();
    b.nodes[0].signal("STOP");
    // A renewal of the lease that is still in flight makes the broker reject one attempt.
    let take_over = async || Client::connect_as(&a.nodes[0].client(), "id").await;
    let _successor = wait_for("the client ID is free", take_over).await;
    b.nodes[0].signal("CONT");
    let error = timeout(FRAME_TIMEOUT, client.error()).await.unwrap();
    assert!(error.contains("amqp:connection:forced"), "{error}");
}

#[tokio::test]
async fn restarted_name_server_learns_no_temporary_names() {
    let BrokerGroups { a, name_servers, .. } = &mut BrokerGroups::start();
    let mut client = connect(a).await;
    client.create_temporary().await.unwrap();
    a.ok("topic create lasting");
    name_servers.run_name_server(0);
    let request = Frame::request(codes::GET_ALL_TOPIC_LIST_FROM_NAMESERVER);
    let listed = eventually("the broker group has registered again", || {
        let stream = TcpStream::connect(name_servers.nodes[0].client()).ok()?;
        let response = remoting_request(&stream, &request);
        let listed = String::from_utf8_lossy(&response.body).into_owned();
        listed.contains("lasting").then_some(listed)
    });
    assert!(!listed.contains(names::EPHEMERAL_PREFIX), "{listed}");
}

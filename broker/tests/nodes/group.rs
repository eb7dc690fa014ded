//! Tests of a replicated broker group: request forwarding, replica convergence, restarts, snapshots
//! and upgrades.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use raftmq_broker::FatalError;
use raftmq_proto::raftmq as wire;
use raftmq_proto::remoting::{Frame, codes};
use raftmq_proto::v2::{Code, MessageType};
use raftmq_state::Rules;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};

use crate::cluster;
use crate::cluster::{Cluster, code, message, wait_for};

const WAIT: Duration = Duration::from_secs(5);

/// Receives and acknowledges messages until `count` distinct bodies have arrived. Returns all
/// received bodies, including duplicates.
async fn drain(
    cluster: &Cluster,
    index: usize,
    topic: &str,
    group: &str,
    count: usize,
) -> Vec<String> {
    let mut client = cluster.client(index).await;
    let mut bodies = Vec::new();
    for _ in 0..count + 20 {
        if bodies.iter().collect::<BTreeSet<_>>().len() >= count {
            break;
        }
        let messages = cluster::receive(&mut client, topic, group, WAIT).await;
        let response = cluster::ack(&mut client, topic, group, &messages).await;
        for (message, entry) in messages.iter().zip(&response.entries) {
            assert_eq!(code(&entry.status), Code::Ok);
            bodies.push(String::from_utf8(message.body.to_vec()).unwrap());
        }
    }
    bodies
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_serves_clients_and_replicas_converge() {
    let cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("orders", "billing").await;
    for index in 0..3 {
        let mut client = cluster.client(index).await;
        let messages = (0..10)
            .map(|i| message("orders", &format!("id-{index}-{i}"), &format!("{index}-{i}")))
            .collect();
        let response = cluster::send(&mut client, messages).await;
        assert_eq!(code(&response.status), Code::Ok, "{response:?}");
        assert_eq!(response.entries.len(), 10);
    }
    let follower = (cluster.leader().await + 1) % 3;
    let bodies = drain(&cluster, follower, "orders", "billing", 30).await;
    assert_eq!(bodies.len(), 30, "each message is delivered exactly once");
    cluster.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_message_id_is_stored_once() {
    let cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("t", "g").await;
    let mut client = cluster.client(0).await;
    let first = cluster::send(&mut client, vec![message("t", "same", "body")]).await;
    let duplicate = cluster::send(&mut client, vec![message("t", "same", "body")]).await;
    assert_eq!(first.entries[0].offset, duplicate.entries[0].offset);
    assert_eq!(drain(&cluster, 0, "t", "g", 1).await, ["body"]);
    assert!(cluster::receive(&mut client, "t", "g", Duration::from_millis(300)).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_survive_a_restart_of_all_nodes() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    let mut client = cluster.client(0).await;
    for i in 0..100 {
        let sent = vec![message("t", &format!("id-{i}"), &i.to_string())];
        assert_eq!(code(&cluster::send(&mut client, sent).await.status), Code::Ok);
    }
    cluster.restart_all().await;
    assert_eq!(drain(&cluster, 1, "t", "g", 100).await.len(), 100);
    cluster.wait_for_convergence().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_was_emptied_rejoins_and_catches_up() {
    let mut cluster = Cluster::start(3).await;
    cluster.create_topic_and_group("t", "g").await;
    let leader = cluster.leader().await;
    let victim = (leader + 1) % 3;
    let mut client = cluster.client(leader).await;
    for i in 0..50 {
        cluster::send(&mut client, vec![message("t", &format!("a-{i}"), &i.to_string())]).await;
    }
    cluster.stop_node(victim).await;
    std::fs::remove_dir_all(cluster.data_dir(victim)).unwrap();
    for i in 50..100 {
        cluster::send(&mut client, vec![message("t", &format!("a-{i}"), &i.to_string())]).await;
    }
    cluster.start_node(victim).await;
    wait_for_voter(&cluster, victim).await;
    cluster.wait_for_convergence().await;
    assert_eq!(drain(&cluster, victim, "t", "g", 100).await.len(), 100);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_lags_behind_the_purged_log_installs_a_snapshot() {
    // Use small segments and frequent size-based retention.
    let mut cluster = Cluster::start_with(3, |config| {
        config.segment_bytes = 64 << 10;
        config.retention_bytes = 256 << 10;
        config.retention_interval = Duration::from_millis(300);
    })
    .await;
    cluster.create_topic_and_group("t", "g").await;
    let leader = cluster.leader().await;
    let victim = (leader + 1) % 3;
    cluster.stop_node(victim).await;
    let mut client = cluster.client(leader).await;
    let body = "x".repeat(10_000);
    for i in 0..200 {
        let sent = vec![message("t", &format!("id-{i}"), &format!("{i}:{body}"))];
        assert_eq!(code(&cluster::send(&mut client, sent).await.status), Code::Ok);
    }
    wait_for("the leader has purged its log", async || {
        let status = cluster.status(leader).await;
        status.iter().any(|status| status.is_leader() && status.raft_first_index > 50)
    })
    .await;
    cluster.start_node(victim).await;
    cluster.wait_for_convergence().await;
    // Convergence shows only that the snapshot's state is installed. The node purges its log up to
    // the snapshot shortly afterwards.
    let has_purged = |status: &wire::NodeStatusResponse| {
        status.node_id == victim as u64 + 1 && status.raft_first_index > 50
    };
    wait_for("the node has installed the snapshot", async || {
        cluster.status(victim).await.iter().any(has_purged)
    })
    .await;
    // The node can lead with the snapshot, and serves every retained message.
    cluster.make_leader(victim).await;
    let before = cluster.retained_messages(victim, "t").await;
    assert!(before > 0 && before < 200, "{before} messages are retained");
    let read = drain(&cluster, victim, "t", "g", before as usize).await.len() as u64;
    // Retention may delete more messages during the reads.
    let after = cluster.retained_messages(victim, "t").await;
    assert!(
        (after..=before).contains(&read),
        "read {read} messages; retained {before} before and {after} after"
    );
}

/// A delayed message is written to the log when it is sent, and added to its queue by a later
/// entry. With a constant stream of them, any index at which retention could cut the log falls
/// between the two entries of some message. That must not stop retention.
#[tokio::test(flavor = "multi_thread")]
async fn retention_advances_under_a_constant_stream_of_delayed_messages() {
    let cluster = Cluster::start_with(1, |config| {
        config.segment_bytes = 64 << 10;
        // Retain messages for longer than their delay. Otherwise retention would relocate (copy)
        // pending messages to the tail of the log.
        config.retention_bytes = 1 << 20;
        config.retention_interval = Duration::from_millis(200);
    })
    .await;
    let topic = wire::CreateTopicRequest {
        name: "t".into(),
        settings: Some(wire::TopicSettings {
            message_types: vec![MessageType::Delay.into()],
            ..Default::default()
        }),
        ..Default::default()
    };
    cluster.admin(0).await.create_topic(topic).await.unwrap();
    let mut client = cluster.client(0).await;
    let body = "x".repeat(4_000);
    // Send without pausing: a pause would let all delayed messages reach their queues.
    let started = std::time::Instant::now();
    for number in 0.. {
        let mut sent = message("t", &format!("id-{number}"), &body);
        let due = std::time::SystemTime::now() + Duration::from_millis(50);
        sent.system_properties.as_mut().unwrap().delivery_timestamp = Some(due.into());
        assert_eq!(code(&cluster::send(&mut client, vec![sent]).await.status), Code::Ok);
        if number % 50 == 49 {
            let first = cluster.status(0).await[0].raft_first_index;
            if first > 500 {
                return;
            }
            // Retention advances with time, so a fast machine needs more messages.
            let has_time = number < 3000 || started.elapsed() < cluster::TEST_TIMEOUT / 4;
            assert!(has_time, "the log still starts at index {first}");
        }
    }
}

/// Returns the feature level (format version) of the broker group, as reported by node `index`.
async fn feature_level(cluster: &Cluster, index: usize) -> u32 {
    let status = cluster.admin(index).await.cluster_status(wire::ClusterStatusRequest {}).await;
    status.unwrap().into_inner().feature_level
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_uses_its_lowest_feature_level_and_rejects_older_nodes() {
    // Node 2 simulates the previous version.
    let old = Rules::PREVIOUS.level;
    let new = Rules::CURRENT.level;
    let mut cluster = Cluster::start_with(3, |config| {
        config.feature_level = if config.node_id == 2 { old } else { new };
    })
    .await;
    for index in 0..3 {
        wait_for("the node is at the old feature level", async || {
            feature_level(&cluster, index).await == old
        })
        .await;
    }

    let position = async |cluster: &Cluster, feature_level_max| {
        let request = wire::GetBackupPositionRequest { feature_level_max };
        cluster
            .admin(0)
            .await
            .get_backup_position(request)
            .await
            .map(|position| position.into_inner().feature_level)
    };
    let unstated = cluster::wait_for_ok("the previous version can back up", async || {
        position(&cluster, 0).await
    });
    assert_eq!(unstated.await, old);

    // Node 3 is stopped while node 2 is upgraded, which raises the group's level. Node 3 then
    // returns downgraded, and must be rejected.
    for index in [2, 1] {
        cluster.nodes[index].take().unwrap().stop().await;
    }
    cluster.configs[1].feature_level = new;
    cluster.start_node(1).await;
    wait_for("the node is at the new feature level", async || {
        feature_level(&cluster, 0).await == new
    })
    .await;
    let topic = wire::CreateTopicRequest { name: "t".into(), ..Default::default() };
    cluster.admin(0).await.create_topic(topic).await.unwrap();
    assert_eq!(position(&cluster, new).await.unwrap(), new);
    for outdated in [0, old] {
        let error = position(&cluster, outdated).await.unwrap_err();
        assert!(error.message().contains(&format!("at most level {old}")), "{error}");
    }
    cluster.configs[2].feature_level = old;
    cluster.start_node(2).await;
    let node = cluster.nodes[2].take().unwrap();
    let fatal = tokio::time::timeout(cluster::TEST_TIMEOUT, node.failed())
        .await
        .expect("the downgraded node kept running");
    node.stop().await;
    let FatalError::Rejected(reason) = fatal else { panic!("{fatal:?}") };
    let levels =
        format!("at feature level {old}, but its broker group uses level {new}; start it with");
    assert!(reason.starts_with("node 3 runs raftmq ") && reason.contains(&levels), "{reason}");

    // A downgraded node with data of the new feature level fails to start.
    cluster.nodes[1].take().unwrap().stop().await;
    cluster.configs[1].feature_level = old;
    let reason =
        cluster.try_start_node(1).await.err().expect("the downgraded node started").to_string();
    assert!(reason.starts_with("node 2 runs raftmq ") && reason.contains(&levels), "{reason}");
}

/// A node that is cut off from the quorum may be stale. Its backup would be the newest by time, but
/// lack the entries that the other nodes have committed in the meantime.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_quorum_rejects_backups() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    for other in [1, 2] {
        cluster.stop_node((leader + other) % 3).await;
    }
    let mut admin = cluster.admin(leader).await;
    wait_for("the backup is rejected", async || {
        let begun = admin.begin_backup(wire::BeginBackupRequest { at_leader: true }).await;
        begun.is_err_and(|error| error.message().contains("recent"))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_rejects_a_drain_while_another_node_is_stopping() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let follower = (leader + 1) % 3;
    let mut admin = cluster.admin(follower).await;
    let drain_request = |index: usize| wire::TransferLeaderCommand {
        from_node_id: index as u64 + 1,
        is_stopping: true,
        ..Default::default()
    };
    admin.transfer_leader(drain_request(follower)).await.unwrap();
    let error = admin.transfer_leader(drain_request(leader)).await.unwrap_err();
    assert_eq!(error.code(), tonic::Code::FailedPrecondition, "{error}");
    assert_eq!(cluster.leader().await, leader);
}

#[tokio::test(flavor = "multi_thread")]
async fn leadership_and_remoting_routes_return_to_the_preferred_zone() {
    let mut cluster = Cluster::start_with(3, |config| {
        config.zone = Some(format!("zone-{}", config.node_id));
        config.leader_zone = Some("zone-3".to_owned());
        config.leader_return_delay = Duration::from_millis(200);
    })
    .await;
    wait_for_voter(&cluster, 2).await;
    cluster.stop_node(2).await;
    assert_ne!(cluster.leader().await, 2);
    cluster.start_node(2).await;
    wait_for("the preferred node leads", async || cluster.leader().await == 2).await;

    wait_for("the broker is at the leader", async || {
        let mut stream = TcpStream::connect(cluster.address(0)).await.unwrap();
        let request = Frame::request(codes::GET_BROKER_CLUSTER_INFO);
        let response = cluster::invoke(&mut stream, &request).await;
        let info: serde_json::Value = serde_json::from_slice(&response.body).unwrap_or_default();
        info["brokerAddrTable"]["broker-a"]["brokerAddrs"]["0"] == cluster.address(2)
    })
    .await;

    cluster.make_leader(0).await;
    let statuses = cluster.status(0).await;
    assert!(statuses.iter().any(|status| status.pinned_term > 0), "{statuses:?}");
}

async fn wait_for_voter(cluster: &Cluster, index: usize) {
    wait_for("the node is a voter", async || {
        let statuses = cluster.status(index).await;
        statuses.iter().any(|status| status.node_id == index as u64 + 1 && status.is_voter())
    })
    .await;
}

/// Floods the client, peer, admin and HTTP ports of the running nodes with idle connections.
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_do_not_lock_out_peers_clients_or_admins() {
    let mut cluster = Cluster::start_with(3, |config| config.descriptors = 150).await;
    cluster.create_topic_and_group("t", "g").await;
    let follower = (cluster.leader().await + 1) % 3;
    cluster.stop_node(follower).await;
    let mut idle_connections = Vec::new();
    for (index, config) in cluster.configs.iter().enumerate() {
        if index == follower {
            continue;
        }
        let ports = [&config.client_listen, &config.peer_listen, &config.admin_listen];
        for port in ports.into_iter().chain([&config.http_listen]) {
            for preface in [&b""[..], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"].repeat(20) {
                let mut stream = TcpStream::connect(port).await.unwrap();
                stream.write_all(preface).await.unwrap();
                idle_connections.push(stream);
            }
        }
    }

    cluster.start_node(follower).await;
    cluster.wait_until_ready().await;
    cluster.wait_for_convergence().await;
    for index in 0..3 {
        let mut client = cluster.client(index).await;
        let response =
            cluster::send(&mut client, vec![message("t", &index.to_string(), "x")]).await;
        assert_eq!(code(&response.status), Code::Ok, "{response:?}");
    }
    // A restarted follower is ready only after its first heartbeat from the leader.
    wait_for("the node is ready", async || {
        let response = cluster.http_get(0, "/readyz").await;
        assert!(response.starts_with("HTTP/1.0 "), "the HTTP port did not respond: {response:?}");
        response.starts_with("HTTP/1.0 200")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_reuses_its_connections_to_a_name_server() {
    // A broker stands in for the name server. It rejects route registrations, which must not close
    // the connection.
    let server = Cluster::start(1).await;
    let address = server.address(0).to_owned();
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let name_server = proxy.local_addr().unwrap().to_string();
    let count = Arc::new(AtomicUsize::new(0));
    let connections = count.clone();
    tokio::spawn(async move {
        while let Ok((mut leader, _)) = proxy.accept().await {
            connections.fetch_add(1, Ordering::Relaxed);
            let mut server = TcpStream::connect(&address).await.unwrap();
            tokio::spawn(async move {
                let _ended = tokio::io::copy_bidirectional(&mut leader, &mut server).await;
            });
        }
    });
    let mut cluster = Cluster::start(1).await;
    cluster.create_topic_and_group("first", "first").await;
    cluster.restart_with_name_server(&name_server).await;
    // The leader reports each new topic to the name servers immediately.
    for name in ["a", "b", "c", "d"] {
        cluster.create_topic_and_group(name, name).await;
    }
    let count = count.load(Ordering::Relaxed);
    assert!((1..=2).contains(&count), "{count} connections");
}

//! Tests of mutual TLS between nodes. The certificate is process-wide, so all tests in this binary
//! share it.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]
#![allow(missing_docs)]

mod cluster;

use cluster::{Cluster, code, message};
use raftmq_broker::{Plaintext, Tls};
use raftmq_proto::raftmq as wire;
use raftmq_proto::raftmq::admin_client::AdminClient;
use raftmq_proto::raftmq::peer_client::PeerClient;
use raftmq_proto::remoting::{Frame, codes, read_frame};
use raftmq_proto::v2::Code;
use raftmq_transport::Authority;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::transport::Endpoint;

/// Sends a remoting request, asserts that it succeeds, and returns the response body.
async fn invoke(
    client: &mut (impl AsyncRead + AsyncWrite + Unpin),
    code: i32,
    body: Value,
) -> String {
    let request = Frame::request(code).with_body(body.to_string());
    client.write_all(&request.encode()).await.unwrap();
    loop {
        let next = read_frame(client, |_| true).await.unwrap().unwrap();
        // Skip notifications from the broker.
        if next.is_response() {
            assert_eq!(next.code, codes::SUCCESS, "{}", next.remark);
            return String::from_utf8(next.body.to_vec()).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn mutual_tls_admits_nodes_and_rejects_callers_without_a_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let authority = Authority::new().unwrap();
    let node = authority.issue_broker(&[]).unwrap();
    std::fs::write(path("ca.crt"), authority.root_certificate().unwrap().certificate).unwrap();
    std::fs::write(path("tls.crt"), node.certificate).unwrap();
    std::fs::write(path("tls.key"), node.key).unwrap();
    let certificate = path("tls.crt");
    let key = path("tls.key");
    let ca = Some(path("ca.crt"));
    let tls = Tls::Files { certificate, key, ca };
    // This broker group also acts as the name server of the three-node group below.
    let other = Cluster::start_with(1, |config| {
        config.broker_group = "broker-b".to_owned();
        config.tls = tls.clone();
        config.plaintext = Some(Plaintext::None);
    });
    let other = other.await;
    let mut cluster = Cluster::start_with(3, |config| config.tls = tls.clone()).await;

    let endpoint = |address: &str| Endpoint::from_shared(format!("http://{address}")).unwrap();
    let [admin, peer] = [&cluster.configs[0].admin_listen, &cluster.configs[0].peer_listen]
        .map(|address| endpoint(address));
    for admin in [&admin, &endpoint(&other.configs[0].admin_listen)] {
        let mut node = AdminClient::new(raftmq_transport::channel(admin));
        let topic = wire::CreateTopicRequest { name: "t".into(), ..Default::default() };
        node.create_topic(topic).await.unwrap();
        let group = wire::CreateGroupRequest { name: "g".into(), ..Default::default() };
        node.create_group(group).await.unwrap();
    }
    cluster.restart_with_name_server(other.address(0)).await;
    // Clients need no certificate at any node. The two followers forward their sends to the leader.
    for index in 0..3 {
        let message = message("t", &index.to_string(), "x");
        let sent = cluster::send(&mut cluster.client(index).await, vec![message]).await;
        assert_eq!(code(&sent.status), Code::Ok);
    }

    // A remoting pop consumer is assigned queues in both broker groups.
    let mut client = TcpStream::connect(cluster.address(0)).await.unwrap();
    let consumer = json!({ "clientID": "c", "consumerDataSet": [{ "groupName": "g" }] });
    invoke(&mut client, codes::HEART_BEAT, consumer).await;
    let assign = json!({ "topic": "t", "consumerGroup": "g", "clientId": "c" });
    let assigned = invoke(&mut client, codes::QUERY_ASSIGNMENT, assign).await;
    assert!(["broker-a", "broker-b"].iter().all(|name| assigned.contains(name)), "{assigned}");

    // `other` rejects plaintext, but accepts remoting requests over the TLS stream that CLI
    // commands use.
    let mut command = raftmq_transport::stream(other.address(0).to_owned()).await.unwrap();
    invoke(&mut command, codes::HEART_BEAT, json!({ "clientID": "c" })).await;

    // Without TLS, `other` serves only metrics and health probes.
    for (path, status) in [("/", 403), ("/v1/session", 403), ("/livez", 200), ("/metrics", 200)] {
        let response = other.http_get(0, path).await;
        assert!(response.starts_with(&format!("HTTP/1.0 {status}")), "{path}: {response}");
    }
    assert!(cluster.http_get(0, "/").await.starts_with("HTTP/1.0 200"));

    let mut anonymous = AdminClient::new(admin.connect_lazy());
    anonymous.cluster_status(wire::ClusterStatusRequest {}).await.unwrap_err();
    let mut anonymous = PeerClient::new(peer.connect_lazy());
    anonymous.node_status(wire::NodeStatusRequest {}).await.unwrap_err();
    let mut node = PeerClient::new(raftmq_transport::channel(&peer));
    node.node_status(wire::NodeStatusRequest {}).await.unwrap();
}

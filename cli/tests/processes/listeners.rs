//! Tests of named listeners and the PROXY protocol.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, TcpStream};

use raftmq_client::probe;
use raftmq_proto::raftmq::DiscoverRequest;
use raftmq_proto::raftmq::discovery_client::DiscoveryClient;
use raftmq_proto::remoting::{Frame, codes};
use raftmq_proto::v2;
use raftmq_proto::v2::messaging_service_client::MessagingServiceClient;
use raftmq_test_cluster::launch;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpSocket};
use tonic::transport::{Channel, Endpoint};

use crate::amqp_client::{Client, message};
use crate::binary::remoting_request;
use crate::cluster::{Cluster, Node, NodeExt, OutputExt, PORT, command, eventually};
use crate::groups::wait_for_membership;

/// The port of the listener `outside` on every server.
const OUTSIDE_PORT: u16 = PORT + 40;
/// The first remoting port of that listener.
const REMOTING_PORT: u16 = PORT + 50;

fn listener_option(node: &Node, more: &str) -> String {
    format!("--listeners=name=outside listen={} {more}", node.address(OUTSIDE_PORT))
}

fn channel(address: &str) -> Channel {
    Endpoint::from_shared(format!("http://{address}")).unwrap().connect_lazy()
}

/// Returns the addresses in the assignments of the topic `t`, or the error message.
async fn assigned(address: &str) -> Result<BTreeSet<String>, String> {
    let resource = |name: &str| Some(v2::Resource { name: name.to_owned(), ..Default::default() });
    let query =
        v2::QueryAssignmentRequest { topic: resource("t"), group: resource("g"), endpoints: None };
    let mut request = tonic::Request::new(query);
    request.metadata_mut().insert("x-mq-client-id", "test@1".parse().unwrap());
    let mut client = MessagingServiceClient::new(channel(address));
    let response = client.query_assignment(request).await.unwrap().into_inner();
    if response.assignments.is_empty() {
        return Err(response.status.unwrap().message);
    }
    let endpoints =
        response.assignments.into_iter().filter_map(|one| one.message_queue?.broker?.endpoints);
    let addresses = endpoints.flat_map(|endpoints| endpoints.addresses);
    Ok(addresses.map(|address| format!("{}:{}", address.host, address.port)).collect())
}

/// Returns the body of the response to a remoting request for the topic `t`.
fn remoting_body(address: &str, code: i32) -> String {
    let request = Frame::request(code).with("topic", "t");
    let response = remoting_request(&TcpStream::connect(address).unwrap(), &request);
    String::from_utf8_lossy(&response.body).into_owned()
}

fn doctor(endpoint: &str) -> String {
    command(&["doctor", "--output", "json", "--endpoint", endpoint]).output().unwrap().out()
}

/// Asserts that the gRPC responses on `port` list both brokers with that port.
async fn assert_grpc_addresses(name_server: &Node, brokers: [&Node; 2], port: u16) {
    let expected = BTreeSet::from(brokers.map(|broker| broker.address(port)));
    let own = BTreeSet::from([brokers[0].address(port)]);
    for (server, known) in [(name_server, &expected), (brokers[0], &own)] {
        let address = server.address(port);
        assert_eq!(assigned(&address).await.unwrap(), expected);
        let routed = probe::route(&address, "t").await.unwrap().brokers.into_iter();
        assert_eq!(routed.map(|broker| broker.address).collect::<BTreeSet<_>>(), *known);
        crate::wait::wait_for("the nodes have announced themselves", async || {
            let mut client = DiscoveryClient::new(channel(&address));
            let nodes = client.discover(DiscoverRequest {}).await.unwrap().into_inner().nodes;
            let found: BTreeSet<_> = nodes.into_iter().map(|node| node.client_address).collect();
            if found == *known { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
    }
}

/// Starts a name server and the broker group `a` with the listener, and `b` without it.
fn start() -> [Cluster; 3] {
    let [mut name_servers, mut a, mut b] = [1; 3].map(Cluster::new);
    let name_server = &mut name_servers.nodes[0];
    let mut run = command(&[]);
    run.args(launch::name_server_args(&name_server.host(), PORT));
    run.arg("--tls=off").arg(listener_option(name_server, ""));
    name_server.spawn(run);
    let remoting = format!("remoting_listen={}", a.nodes[0].address(REMOTING_PORT));
    a.options.push(listener_option(&a.nodes[0], &remoting));
    for (name, broker_group) in [("a", &mut a), ("b", &mut b)] {
        broker_group.name_server = name_server.client();
        broker_group.options.extend([format!("--broker-group={name}"), "--founder=a".to_owned()]);
        broker_group.run(0);
        wait_for_membership(broker_group);
    }
    a.ok("topic create t --broker-groups a,b");
    [name_servers, a, b]
}

#[tokio::test]
async fn responses_use_their_listener_and_a_missing_listener_is_reported() {
    let [name_servers, a, mut b] = start();
    let name_server = &name_servers.nodes[0];
    let outside = name_server.address(OUTSIDE_PORT);
    let broker = a.nodes[0].address(OUTSIDE_PORT);
    for address in [&outside, &broker] {
        let error = assigned(address).await.unwrap_err();
        assert!(error.contains("broker group b has the listener outside"), "{error}");
    }
    let report = doctor(&outside);
    assert!(report.contains("b-1 lacks the listener outside"), "{report}");

    b.nodes[0].kill();
    b.options.push(listener_option(&b.nodes[0], ""));
    b.run(0);
    eventually("the route has the new listener", || {
        let route = remoting_body(&outside, codes::GET_ROUTEINFO_BY_TOPIC);
        route.contains(&b.nodes[0].address(OUTSIDE_PORT)).then_some(())
    });
    for port in [PORT, OUTSIDE_PORT] {
        Box::pin(assert_grpc_addresses(name_server, [&a.nodes[0], &b.nodes[0]], port)).await;
    }
    let remoting = a.nodes[0].address(REMOTING_PORT);
    for code in [codes::GET_ROUTEINFO_BY_TOPIC, codes::GET_BROKER_CLUSTER_INFO] {
        for address in [&outside, &broker, &remoting] {
            let body = remoting_body(address, code);
            assert!(body.contains(&remoting) && !body.contains(&format!(":{PORT}")), "{body}");
        }
        assert!(remoting_body(&name_server.client(), code).contains(&a.nodes[0].client()));
    }
    let mut client = Client::connect(&broker, None).await.unwrap();
    client.send(Some("t"), &message("t", 0, b"x")).await.unwrap();
    let listed = command(&["topic", "list", "--endpoint", &outside]).output().unwrap();
    assert_eq!(listed.code(), 0, "{}", listed.err());
}

/// Starts a proxy that connects from `host` to `target`, and reports every client as 192.0.2.1.
/// Returns its address.
async fn start_proxy(host: Ipv4Addr, target: &str) -> String {
    let target: std::net::SocketAddr = target.parse().unwrap();
    let listener = TcpListener::bind((host, 0)).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind((host, 0).into()).unwrap();
            let Ok(mut server) = socket.connect(target).await else { continue };
            let port = server.local_addr().unwrap().port();
            let header = format!("PROXY TCP4 192.0.2.1 192.0.2.2 {port} 1\r\n");
            server.write_all(header.as_bytes()).await.unwrap();
            tokio::spawn(
                async move { tokio::io::copy_bidirectional(&mut client, &mut server).await },
            );
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_configured_proxy_sets_the_source_for_policies_and_the_audit_log() {
    let mut cluster = Cluster::new(1);
    let direct = cluster.nodes[0].address(OUTSIDE_PORT);
    let host = launch::unique_host();
    let proxy = start_proxy(host, &direct).await;
    cluster.options = vec![
        "--require-auth=true".to_owned(),
        "--bootstrap-user=admin:key-of-admin".to_owned(),
        listener_option(&cluster.nodes[0], &format!("advertise={proxy} proxy={host}")),
    ];
    cluster.cli_env = vec![("RAFTMQ_BOOTSTRAP_USER", "admin:key-of-admin".to_owned())];
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("user create shop --secret-key long-key-of-shop");
    for (topic, source) in [("far", "192.0.2.1"), ("near", "127.0.0.0/8")] {
        cluster.ok(&format!("topic create {topic}"));
        cluster.ok(&format!(
            "policy create shop --resources Topic:{topic} --actions Pub --source-ips {source}"
        ));
    }
    let send = |topic: &str| {
        let mut send = command(&["message", "send", topic, "x", "--endpoint", &proxy]);
        send.env("RAFTMQ_ACCESS_KEY", "shop").env("RAFTMQ_SECRET_KEY", "long-key-of-shop");
        send.output().unwrap()
    };
    let wait_for_log =
        |text: &str| eventually(text, || cluster.nodes[0].log().contains(text).then_some(()));
    let allowed = send("far");
    assert_eq!(allowed.code(), 0, "{}", allowed.err());
    assert_ne!(send("near").code(), 0);
    wait_for_log("from=192.0.2.1 ");

    // Only a loopback client may send its AMQP password without TLS.
    let keys = Some(("shop", "long-key-of-shop"));
    assert!(Client::connect(&direct, keys).await.is_ok());
    assert!(Client::connect(&proxy, keys).await.is_err());

    let stranger = start_proxy(launch::unique_host(), &direct).await;
    assert!(probe::round_trip(&stranger).await.is_err());
    wait_for_log("unexpected PROXY header");
}

//! Tests of `raftmq client list` and `raftmq client disconnect`.

use std::io::{ErrorKind, Read};
use std::net::TcpStream;

use raftmq_proto::remoting::{Frame, codes};
use raftmq_test_cluster::process::Process;
use serde_json::{Value, json};

use crate::amqp_client::{Client, Reader, message};
use crate::binary::remoting_request;
use crate::cluster::{Cluster, NodeExt, OutputExt, command, eventually};
use crate::groups::{BrokerGroups, field_values};

/// Opens a remoting connection to `address`, and registers it as the producer `client_id`.
pub fn connect_producer(address: &str, client_id: &str) -> TcpStream {
    let connection = TcpStream::connect(address).unwrap();
    let body = json!({ "clientID": client_id, "producerDataSet": [{ "groupName": "p" }] });
    request(&connection, &Frame::request(codes::HEART_BEAT).with_body(body.to_string()));
    connection
}

fn request(connection: &TcpStream, request: &Frame) {
    let response = remoting_request(connection, request);
    assert_eq!(response.code, codes::SUCCESS, "{}", response.remark);
}

/// Sends `count` messages of `bytes` each to the topic `t`.
fn send(connection: &TcpStream, count: usize, bytes: usize) {
    let send = Frame::request(codes::SEND_MESSAGE).with("topic", "t").with("queueId", 0);
    let send = send.with_body(vec![b'x'; bytes]);
    for _ in 0..count {
        request(connection, &send);
    }
}

fn is_closed(mut connection: &TcpStream) -> bool {
    let outcome = connection.read_to_end(&mut Vec::new());
    outcome.err().is_none_or(|error| error.kind() == ErrorKind::ConnectionReset)
}

fn list(cluster: &Cluster, options: &str) -> Vec<Value> {
    cluster.ok(&format!("client list {options}"))["clients"].as_array().unwrap().clone()
}

fn ids(clients: &[Value]) -> Vec<&str> {
    clients.iter().map(|client| client["client_id"].as_str().unwrap()).collect()
}

fn number(client: &Value, field: &str) -> f64 {
    client[field].as_f64().unwrap()
}

#[test]
fn rates_are_summed_over_broker_groups_and_the_busiest_client_is_first() {
    let mut broker_groups = BrokerGroups::start();
    broker_groups.run_b();
    let BrokerGroups { a, b, .. } = &broker_groups;
    a.ok("topic create t --queues 1 --broker-groups a,b");
    let at_a = a.nodes[0].client();
    let spread =
        [connect_producer(&at_a, "spread"), connect_producer(&b.nodes[0].client(), "spread")];
    let local = connect_producer(&at_a, "local");
    let large = connect_producer(&at_a, "large");
    let _idle = connect_producer(&at_a, "idle");
    let unregistered = TcpStream::connect(&at_a).unwrap();
    let unregistered_id = unregistered.local_addr().unwrap().to_string();

    // At its own node, `local` is the busiest client.
    let by_messages = ["spread", "local", &unregistered_id, "large", "idle"];
    let listed = eventually("the clients are ranked by their messages", || {
        for connection in &spread {
            send(connection, 20, 10);
        }
        send(&local, 30, 10);
        send(&unregistered, 10, 10);
        send(&large, 1, 200_000);
        Some(list(b, "")).filter(|listed| ids(listed) == by_messages)
    });
    assert_eq!(
        field_values(&listed[0]["connections"], "node"),
        ["a-1", "b-1"].map(String::from).into()
    );
    assert_eq!(
        json!([listed[2]["protocol"], listed[2]["published_topics"]]),
        json!(["remoting", ["t"]])
    );
    assert_eq!(number(&listed[4], "sent_per_second"), 0.0);
    let message_bytes =
        number(&listed[3], "sent_bytes_per_second") / number(&listed[3], "sent_per_second");
    assert!((200_000.0..201_000.0).contains(&message_bytes), "{message_bytes}");
    assert_eq!(ids(&list(a, "--sort bytes --limit 1")), ["large"]);
    let text = a.text_command("client list --limit 2").output().unwrap().out();
    assert!(text.contains("\nspread ") && text.contains("more clients are connected"), "{text}");

    // These clients need two pages.
    let more: Vec<_> = (0..110).map(|number| format!("more-{number:03}")).collect();
    let _more: Vec<_> = more.iter().map(|id| connect_producer(&b.nodes[0].client(), id)).collect();
    assert_eq!(ids(&list(a, "--all --search more-")), more);

    let closed = b.ok("client disconnect spread --execute");
    assert_eq!(
        field_values(&closed["connections"], "node"),
        ["a-1", "b-1"].map(String::from).into()
    );
    assert!(spread.iter().all(is_closed));
    a.ok(&format!("client disconnect {unregistered_id} --execute"));
    assert!(is_closed(&unregistered));
}

#[test]
fn disconnect_closes_the_connections_to_all_nodes_after_a_confirmation_and_is_audited() {
    let mut cluster = Cluster::start(3);
    let noisy: Vec<_> =
        cluster.nodes.iter().map(|node| connect_producer(&node.client(), "noisy")).collect();
    let quiet = connect_producer(&cluster.nodes[0].client(), "quiet");
    let audit_count = |cluster: &Cluster| -> usize {
        cluster
            .nodes
            .iter()
            .map(|node| node.log().matches("request=disconnect_client").count())
            .sum()
    };

    let preview = cluster.cli("client disconnect noisy").preview();
    assert_eq!(preview["connections"].as_array().unwrap().len(), 3, "{preview}");
    for connection in &noisy {
        send(connection, 1, 1);
    }
    let text = cluster.text_command("client disconnect noisy --execute").output().unwrap().out();
    for part in ["closed 3 connections", "reconnect", "--max-send-rate", "--disabled true"] {
        assert!(text.contains(part), "{text}");
    }
    assert!(noisy.iter().all(is_closed));
    send(&quiet, 1, 1);
    eventually("only the executed request is audited", || {
        (audit_count(&cluster) == 1).then_some(())
    });
    assert_eq!(cluster.cli("client disconnect noisy --execute").code(), 3);

    let stopped = (1..3).find(|node| *node != cluster.leader()).unwrap();
    cluster.nodes[stopped].kill();
    let partial = cluster.cli("client disconnect quiet --execute");
    assert!(partial.code() == 4 && partial.err().contains("did not respond"), "{partial:?}");
    assert!(is_closed(&quiet));
}

#[test]
fn pulls_that_a_follower_serves_count_as_received() {
    let cluster = Cluster::start(3);
    cluster.ok("group create g");
    let follower = cluster.nodes[cluster.follower()].client();
    let reader = connect_producer(&follower, "reader");
    let pull = Frame::request(codes::PULL_MESSAGE)
        .with("topic", "t")
        .with("consumerGroup", "g")
        .with("queueId", 0)
        .with("queueOffset", 0)
        .with("maxMsgNums", 1)
        .with("sysFlag", 4)
        .with("subscription", "*");
    // The follower forwards the first pulls, until it has a lease. Either way, each pull counts once.
    let writer = connect_producer(&follower, "writer");
    eventually("the reader receives as many messages as the writer sends", || {
        for _ in 0..100 {
            send(&writer, 1, 1000);
            request(&reader, &pull);
        }
        let listed = list(&cluster, "--sort received");
        let ratio =
            number(&listed[0], "received_per_second") / number(&listed[1], "sent_per_second");
        (ids(&listed) == ["reader", "writer"] && (0.9..1.1).contains(&ratio)).then_some(())
    });
}

#[test]
fn grpc_clients_have_rates_and_reconnect_after_a_disconnect() {
    let cluster = Cluster::start(1);
    cluster.ok("topic create load");
    cluster.ok("group create g");
    let endpoint = cluster.nodes[0].client();
    let start = |name: &str, line: &str| {
        let mut command = command(&line.split(' ').collect::<Vec<_>>());
        command.args(["--endpoint", &endpoint]);
        Process::start(name, cluster.dir.path(), command).unwrap()
    };
    let _producer =
        start("producer", "bench send --topic load --seconds 600 --rate 100 --connections 1");
    let _consumer = start("consumer", "message receive load --group g --follow");
    let busiest = |sort: &str| {
        let first = list(&cluster, &format!("--sort {sort}")).into_iter().next()?;
        (number(&first, &format!("{sort}_per_second")) > 1.0).then_some(first)
    };
    for (sort, other) in [("sent", "received_per_second"), ("received", "sent_per_second")] {
        let before = eventually("the client has a rate", || busiest(sort));
        assert_eq!((&before["protocol"], number(&before, other)), (&json!("grpc"), 0.0));
        let client_id = before["client_id"].as_str().unwrap();
        cluster.ok(&format!("client disconnect {client_id} --execute"));
        let address = |client: &Value| client["connections"][0]["address"].clone();
        let after = eventually("the client has reconnected", || {
            busiest(sort).filter(|after| address(after) != address(&before))
        });
        assert_eq!(after["client_id"], client_id);
    }
}

#[tokio::test]
async fn disconnecting_an_amqp_consumer_costs_no_attempt() {
    let cluster = Cluster::start(1);
    cluster.ok("topic create jobs --type jms-queue");
    let address = cluster.nodes[0].client();
    let mut client = Client::connect_as(&address, "worker").await.unwrap();
    client.send(Some("jobs"), &message("jobs", 0, b"job")).await.unwrap();
    client.attach_reader("jobs", Reader::Consumer).await.unwrap();
    cluster.ok("group update %QUEUE%jobs --max-attempts 1");
    client.receive(1).await.unwrap();
    let listed = &list(&cluster, "")[0];
    assert_eq!(json!([listed["protocol"], listed["published_topics"]]), json!(["amqp", ["jobs"]]));
    assert!(number(listed, "sent_per_second") > 0.0 && number(listed, "received_per_second") > 0.0);

    cluster.ok("client disconnect worker --execute");
    let error = client.error().await;
    assert!(error.starts_with("closed"), "{error}");
    let mut successor = Client::connect(&address, None).await.unwrap();
    successor.attach_reader("jobs", Reader::Consumer).await.unwrap();
    assert!(successor.receive(1).await.unwrap().ends_with(b"job"));
}

#[tokio::test]
async fn team_sees_only_its_own_clients_and_cannot_disconnect_them() {
    const KEY: &str = "a-long-secret-key";
    let mut cluster = Cluster::new(1);
    cluster.options = vec!["--require-auth".into(), format!("--bootstrap-user=admin:{KEY}")];
    cluster.cli_env =
        vec![("RAFTMQ_ACCESS_KEY", "admin".into()), ("RAFTMQ_SECRET_KEY", KEY.into())];
    cluster.run(0);
    let create = format!("user create team --secret-key {KEY}");
    eventually("the user is created", || cluster.cli(&create).status.success().then_some(()));
    let address = cluster.nodes[0].client();
    let mut clients = Vec::new();
    for user in ["admin", "team"] {
        clients.push(Client::connect_with(&address, Some((user, KEY)), "shared").await.unwrap());
    }
    let as_team =
        |line: &str| cluster.command(line).env("RAFTMQ_ACCESS_KEY", "team").output().unwrap();
    let users = |listed: Value| Vec::from_iter(field_values(&listed["clients"], "user"));

    assert_eq!(users(as_team("client list").json()), ["team"]);
    let denied = as_team("client disconnect shared --user team --execute");
    assert!(denied.code() == 1 && denied.err().contains("needs Update"), "{denied:?}");
    let ambiguous = cluster.cli("client disconnect shared --execute");
    assert!(ambiguous.code() == 2 && ambiguous.err().contains("admin, team"), "{ambiguous:?}");
    assert_eq!(users(cluster.ok("client list")), ["admin", "team"]);

    cluster.ok("client disconnect shared --user team --execute");
    eventually("only the client of the team is gone", || {
        (users(cluster.ok("client list")) == ["admin"]).then_some(())
    });
}

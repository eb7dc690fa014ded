//! Tests of a standby site: its status, the switch, the promotion, and the return of the lost site.

use std::time::Duration;

use raftmq_client::{Admin, OutgoingMessage, ReceiveOptions};
use raftmq_proto::raftmq::{ClusterStatusRequest, PromoteStandbyRequest};
use raftmq_proto::rpc;
use raftmq_proto::v2::ClientType;
use raftmq_test_cluster::node::Node;
use raftmq_workload::direct::{DirectConsumer, DirectProducer};
use serde_json::{Value, json};

use crate::backup::wait_for_tiering;
use crate::cluster::{Cluster, NodeExt, OutputExt, client, command, eventually};
use crate::groups::BrokerGroups;
use crate::json::listed_lag;
use crate::recover::{messages, wait_for_equal_states};
use crate::security::Certificates;
use crate::wait::wait_for;

/// Starts a further node in the site `west`, and returns its index.
fn start_standby(cluster: &mut Cluster) -> usize {
    let node = cluster.add(cluster.nodes.len() as u64 + 1);
    cluster.nodes[node].site.environment.push(("RAFTMQ_SITE".to_owned(), "west".to_owned()));
    cluster.run(node);
    eventually("the standby node responds", || cluster.status_of(node));
    node
}

/// Starts a further node in the site `west`, and waits until it is ready.
pub fn add_standby(cluster: &mut Cluster) {
    let node = start_standby(cluster);
    eventually("the standby node is ready", || {
        cluster.nodes[node].http_get("/readyz").starts_with("HTTP/1.0 200").then_some(())
    });
}

/// Waits until `site status` has a row of `site` for which `condition` holds in each broker group.
fn wait_for_site(cluster: &Cluster, site: &str, condition: impl Fn(&Value) -> bool) {
    eventually(&format!("site {site} has the expected status"), || {
        let status: Value = serde_json::from_slice(&cluster.cli("site status").stdout).ok()?;
        let mut rows =
            status["sites"].as_array()?.iter().filter(|row| row["site"] == site).peekable();
        (rows.peek().is_some() && rows.all(&condition)).then_some(())
    });
}

fn wait_until_shipped(cluster: &Cluster, site: &str) {
    wait_for_site(cluster, site, |row| {
        row["role"] == "standby" && row["lag_entries"] == 0 && row["is_fetching"] == false
    });
    wait_for_equal_states(cluster);
}

fn bodies(cluster: &Cluster, topic: &str) -> Vec<String> {
    messages(cluster, topic)
        .iter()
        .map(|message| message["body"].as_str().unwrap().to_owned())
        .collect()
}

/// Returns the error of a send by a client that uses no route.
async fn rejection(node: &Node, topic: &str) -> String {
    let (producer, _checks) = DirectProducer::start(&[node.client()], topic).unwrap();
    producer.send(&OutgoingMessage::new("rejected")).await.unwrap_err().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_that_was_down_is_a_problem_and_catches_up() {
    let mut cluster = Cluster::start(1);
    add_standby(&mut cluster);
    wait_until_shipped(&cluster, "west");
    assert_eq!(cluster.voters(), [1]);
    let rejected = rejection(&cluster.nodes[1], "t").await;
    assert!(rejected.contains("is in the standby site west"), "{rejected}");
    let promoted = cluster.cli("site promote west --execute");
    assert!(promoted.err().contains("raftmq site switch west"), "{}", promoted.err());

    cluster.nodes[1].kill();
    cluster.send(0);
    wait_for_site(&cluster, "west", |row| {
        row["is_down"] == true && row["lag_ms"].as_u64() > Some(5000)
    });
    cluster.wait_for_problem(0, "no node of standby site west");
    let metrics = cluster.nodes[0].http_get("/metrics");
    assert!(
        metrics.lines().any(|line| line.starts_with("raftmq_standby_up{") && line.ends_with(" 0"))
    );
    let switched = cluster.cli("site switch west");
    assert!(switched.err().contains("needs a majority of site west"), "{}", switched.err());

    cluster.run(1);
    wait_until_shipped(&cluster, "west");
    for was_active in [false, true] {
        let switched = cluster.ok("site switch west");
        assert_eq!(switched["broker_groups"][0]["was_active"], was_active);
        assert_eq!(switched["broker_groups"][0]["voter_ids"], json!([2]));
    }
    cluster.nodes[0].kill();
    cluster.send(1);
    assert_eq!(messages(&cluster, "t").len(), 2);
}

#[test]
fn standby_with_tls_serves_the_tiered_messages_of_the_lost_site() {
    let mut cluster = Cluster::new(1);
    let certificates = Certificates::create(&cluster);
    let tier = cluster.dir.path().join("tier");
    cluster.cli_env = certificates.env("operator");
    cluster.options = certificates.options("node");
    cluster.options.extend([
        "--allow-plaintext=clients".to_owned(),
        "--segment-size=1MiB".to_owned(),
        "--retention-check-interval=200ms".to_owned(),
        "--local-retention=0".to_owned(),
        format!("--tiered-storage-url={}", tier.display()),
    ]);
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    client(
        &format!("message send t {} --count 50", "x".repeat(50_000)),
        &cluster.nodes[0].client(),
    );
    wait_for_tiering(&cluster);
    let sent = messages(&cluster, "t");
    add_standby(&mut cluster);
    wait_until_shipped(&cluster, "west");

    cluster.nodes[0].kill();
    cluster.ok("site promote west --execute");
    assert!(sent.len() == 50 && messages(&cluster, "t") == sent);
}

#[test]
fn unshipped_messages_are_saved_from_tiered_storage() {
    let mut cluster = Cluster::new(1);
    cluster.options.extend([
        "--segment-size=1MiB".to_owned(),
        "--retention-check-interval=200ms".to_owned(),
        "--local-retention=0".to_owned(),
        format!("--tiered-storage-url={}", cluster.dir.path().join("tier").display()),
    ]);
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    add_standby(&mut cluster);
    wait_until_shipped(&cluster, "west");
    cluster.nodes[1].kill();
    let send = format!("message send t {} --count 80", "x".repeat(50_000));
    client(&send, &cluster.nodes[0].client());
    wait_for_tiering(&cluster);
    cluster.nodes[0].kill();
    cluster.run(1);
    eventually("the standby runs again", || cluster.status_of(1));
    cluster.ok("site promote west --execute");
    cluster.run(0);
    cluster.wait_for_problem(0, "site west has taken over");

    let file = cluster.dir.path().join("unshipped.jsonl");
    cluster.ok(&format!("site rejoin main --execute --save {}", file.display()));
    assert_eq!(std::fs::read_to_string(file).unwrap().lines().count(), 80);
}

#[tokio::test(flavor = "multi_thread")]
async fn interrupted_promotion_is_reported_until_it_is_repeated() {
    let mut groups = BrokerGroups::start();
    groups.run_b();
    let BrokerGroups { name_servers, a, b } = &mut groups;
    let name_server = name_servers.nodes[0].client();
    for cluster in [&mut *a, &mut *b] {
        add_standby(cluster);
        wait_until_shipped(cluster, "west");
    }
    for cluster in [&mut *a, &mut *b] {
        cluster.nodes[0].kill();
    }
    // These requests are the command's first step.
    for cluster in [&*a, &*b] {
        let admin = Admin::new(vec![cluster.nodes[1].admin()]);
        let status = admin.call(ClusterStatusRequest {}, rpc::CLUSTER_STATUS).await.unwrap();
        let request = PromoteStandbyRequest { broker_group_id: status.broker_group_id };
        admin.call(request, rpc::PROMOTE_STANDBY).await.unwrap();
    }
    let run = |line: &str| {
        let mut args: Vec<_> = line.split_whitespace().collect();
        args.extend(["--output=json", "--endpoint", &name_server]);
        command(&args).output().unwrap()
    };
    eventually("the status names the remedy", || {
        run("site status").err().contains("run `raftmq site promote west` again").then_some(())
    });
    eventually("the doctor names the remedy", || {
        run("doctor").out().contains("`raftmq site promote west` was interrupted").then_some(())
    });
    run("site promote west --execute").json();
    eventually("the status is healthy", || run("site status").status.success().then_some(()));
}

/// Leaves every kind of state in the broker group `a`. Returns the ID of an open transaction.
async fn create_state(a: &Cluster) -> String {
    for line in [
        "topic create timeouts --type delay",
        "topic create payments --type transaction",
        "topic create prices --type compacted",
        "topic create events --deduplicate-by eventId",
        "topic create jobs",
    ] {
        a.ok(&format!("{line} --queues 1 --broker-groups a"));
    }
    a.ok("group create workers");
    a.ok("user create root --super");
    a.ok("config set retention 1000h --execute");
    let endpoint = [a.nodes[0].client()];
    for line in [
        "timeouts expired --delay 30s",
        "prices 1.07 --key EUR",
        "prices 1.08 --key EUR",
        "events paid --property eventId=1",
        "jobs job --count 5",
    ] {
        client(&format!("message send {line}"), &endpoint[0]);
    }
    // The first job is dead, the second awaits a retry, and the others are finished.
    let consumer =
        DirectConsumer::start(&endpoint, "jobs", "workers", ClientType::SimpleConsumer).unwrap();
    let invisible = Duration::from_secs(3600);
    for number in 0..5 {
        let job = wait_for("a job", async || {
            let options = ReceiveOptions { count_max: 1, invisible, ..Default::default() };
            let job = consumer.receive(options, "").await.unwrap().pop();
            job.and_then(|job| job.system_properties).ok_or_else(|| "there is none".to_owned())
        })
        .await;
        match number {
            0 => consumer.dead_letter(&job).await.unwrap(),
            1 => (),
            _ => consumer.ack(&job).await.unwrap(),
        }
    }
    let (producer, _checks) = DirectProducer::start(&endpoint, "payments").unwrap();
    producer.send_half(&OutgoingMessage::new("open"), None).await.unwrap().message_id
}

#[tokio::test(flavor = "multi_thread")]
async fn promoted_standby_has_all_state_and_the_lost_site_keeps_the_rest() {
    let mut groups = BrokerGroups::start();
    groups.run_b();
    let BrokerGroups { name_servers, a, b } = &mut groups;
    let name_server = name_servers.nodes[0].client();
    (0..3).for_each(|_| add_standby(a));
    add_standby(b);
    b.ok("topic create orders --queues 1 --broker-groups b");
    client("message send orders shipped", &name_server);
    let half_id = create_state(a).await;
    let definitions = a.text_command("export").output().unwrap().out();
    wait_until_shipped(a, "west");
    wait_until_shipped(b, "west");
    b.nodes[1].kill();
    let unshipped = client("message send orders unshipped --tag paid --key k", &name_server);
    a.nodes[0].kill();
    b.nodes[0].kill();
    b.run(1);
    eventually("the standby runs again", || b.status_of(1));

    let run = |line: &str| {
        let mut args: Vec<_> = line.split_whitespace().collect();
        args.extend(["--output=json", "--endpoint", &name_server]);
        command(&args).output().unwrap()
    };
    let preview = run("site promote west").preview();
    assert_eq!(preview["promoted"].as_array().unwrap().len(), 2, "{preview}");
    let complete_until_ms = preview["promoted"][1]["complete_until_ms"].as_u64();
    run("site promote west --execute").json();
    assert_eq!(run("site promote west --execute").json()["running"], json!(["a", "b"]));
    a.wait_for_voters(&[2, 3, 4]);

    assert_eq!(a.text_command("export").output().unwrap().out(), definitions);
    assert_eq!(a.ok("user list")["users"][0]["name"], "root");
    assert_eq!(bodies(a, "prices"), ["1.08"]);
    assert_eq!(bodies(a, "%DLQ%workers"), ["job"]);
    assert_eq!(listed_lag(&a.ok("group list"), "workers"), 1);
    assert!(a.cli("transaction list").out().contains(&half_id));
    client("message send events paid --property eventId=1", &name_server);
    assert_eq!(bodies(a, "events"), ["paid"]);
    let due = client("message receive timeouts -g workers --wait 100s", &name_server);
    assert_eq!(due[0]["body"], "expired");
    client("message send orders new", &name_server);
    assert_eq!(bodies(b, "orders"), ["shipped", "new"]);

    for cluster in [&mut *a, &mut *b] {
        cluster.run(0);
        cluster.wait_for_problem(0, "site west has taken over");
    }
    eventually("the name server leads to both replaced nodes", || {
        (run("site status").out().matches(r#""role":"replaced""#).count() == 2).then_some(())
    });
    let rejected = rejection(&b.nodes[0], "orders").await;
    assert!(rejected.contains("site west has taken over"), "{rejected}");
    let refused = run("site rejoin main --execute");
    assert!(refused.err().contains("--save FILE"), "{}", refused.err());
    let file = a.dir.path().join("unshipped.jsonl");
    let rejoined = run(&format!("site rejoin main --execute --save {}", file.display())).json();
    assert_eq!(rejoined["nodes"], json!(["a-1", "b-1"]));
    let saved: Value = serde_json::from_str(&std::fs::read_to_string(file).unwrap()).unwrap();
    assert_eq!(saved["message_id"], unshipped[0]["message_id"]);
    assert_eq!([&saved["body"], &saved["tag"], &saved["keys"][0]], ["unshipped", "paid", "k"]);
    assert!(saved["stored_ms"].as_u64() >= complete_until_ms);

    wait_until_shipped(a, "main");
    wait_until_shipped(b, "main");
    run("site switch main").json();
    assert_eq!(b.voters(), [1]);
    client("message send orders back", &name_server);
    assert_eq!(bodies(b, "orders"), ["shipped", "new", "back"]);
}

#[test]
fn switch_to_a_standby_that_lacks_a_few_large_entries_is_rejected() {
    let mut cluster = Cluster::new(1);
    cluster.options.push("--recovery-bytes-per-second=100KiB".to_owned());
    cluster.run(0);
    cluster.wait_for_voters(&[1]);
    cluster.ok("topic create t");
    client(
        &format!("message send t {} --count 200", "x".repeat(100_000)),
        &cluster.nodes[0].client(),
    );
    start_standby(&mut cluster);
    wait_for_site(&cluster, "west", |row| row["role"] == "standby");
    let switched = cluster.cli("site switch west");
    assert!(switched.err().contains("needs a majority of site west"), "{}", switched.err());
    cluster.send(0);
}

#[test]
fn killed_nodes_authenticate_the_operator_and_rejoin_needs_the_successor() {
    let mut cluster = Cluster::start(1);
    add_standby(&mut cluster);
    cluster.ok("user create root --super --secret-key secret-of-root");
    cluster.cli_env = [("RAFTMQ_ACCESS_KEY", "root"), ("RAFTMQ_SECRET_KEY", "secret-of-root")]
        .map(|(name, value)| (name, value.to_owned()))
        .into();
    cluster.ok("config set require_auth true --execute");
    wait_until_shipped(&cluster, "west");
    eventually("both nodes have flushed their state", || {
        let is_table = |file: std::fs::DirEntry| file.path().extension() == Some("sst".as_ref());
        let files = |node: &Node| std::fs::read_dir(node.site.data_directory.join("state/1"));
        cluster.nodes.iter().all(|node| files(node).unwrap().flatten().any(is_table)).then_some(())
    });
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.run(1);
    eventually("the standby responds", || cluster.status_of(1));
    cluster.ok("site promote west --execute");
    cluster.run(0);
    wait_for_site(&cluster, "main", |row| row["role"] == "replaced");

    cluster.nodes[1].kill();
    let refused = cluster.cli("site rejoin main --execute");
    assert!(refused.err().contains("may have the only copy"), "{}", refused.err());
    cluster.run(1);
    cluster.wait_for_voters(&[2]);
    cluster.ok("site rejoin main --execute");
    wait_until_shipped(&cluster, "main");
}

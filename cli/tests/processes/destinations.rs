//! Tests of the commands that create, export and copy JMS destinations and durable subscriptions.

use std::time::Duration;

use raftmq_proto::raftmq::Binding;
use serde_json::Value;
use tokio::time::timeout;

use crate::amqp_client::{Client, Reader, grouped_message, message};
use crate::cluster::{Cluster, OutputExt, client, command, eventually};
use crate::definitions::{apply, assert_prints, credentials, export, run};
use crate::groups::BrokerGroups;

const FILE: &str = r#"
[topics."shop/a:b"]
type = "jms-queue"
consumer_group = { max_attempts = 3, backoff = "1s,5s" }

[topics."Köln(价格)"]
type = "jms-topic"
durable_subscriptions = [
    { name = "audit", client_id = "app", selector = "p0 = 7", no_local = true },
    { name = "ledger", shared = true, consumer_group = { max_attempts = 2 } },
]
"#;
const QUEUE: &str = "shop/a:b";
const TOPIC: &str = "Köln(价格)";

fn subscription_group(name: &str, client_id: &str) -> String {
    Binding { name: name.into(), client_id: client_id.into(), ..Default::default() }.durable_group()
}

fn lag(cluster: &Cluster, group: &str) -> Option<u64> {
    let described = cluster.cli(&format!("group describe {group}")).stdout;
    serde_json::from_slice::<Value>(&described).ok()?["total"]["lag_count"].as_u64()
}

#[test]
fn commands_accept_a_jms_queue_with_a_printable_name() {
    let cluster = &Cluster::start(1);
    for (line, code, part) in [
        ("topic create 订单/(1)", 2, "unless the type is jms-queue or jms-topic"),
        ("topic create 订单/(1) --type jms-queue --queues 4", 1, "omit the queue count"),
        ("topic create 订单/(1) --type jms-queue --retention 1h", 1, "omit the retention"),
        ("topic create shared", 0, ""),
        ("group create %QUEUE%shared --max-attempts 2", 0, "is ready"),
        (
            "topic create 订单/(1) --type jms-queue",
            0,
            "group update '%QUEUE%订单/(1)' --max-attempts",
        ),
        ("group update %QUEUE%订单/(1) --max-attempts 1", 0, ""),
        ("topic list", 0, "JMS-QUEUE"),
        ("topic describe 订单/(1)", 0, "QUEUE: the JMSPriority"),
    ] {
        assert_prints(&run(cluster, line), code, part);
    }
    client("message send 订单/(1) x --key k", &cluster.nodes[0].client());
    for line in ["message peek 订单/(1)", "message find 订单/(1) --key k"] {
        assert_eq!(cluster.ok(line)["messages"].as_array().unwrap().len(), 1, "{line}");
    }
}

#[test]
fn exported_subscriptions_collect_messages_in_an_empty_cluster() {
    let [first, second] = &[Cluster::start(1), Cluster::start(1)];
    for cluster in [first, second] {
        cluster.ok("topic delete t --execute");
    }
    assert_prints(&apply(first, FILE, ""), 0, "+ durable subscription audit on Köln(价格)");
    assert_prints(&apply(first, FILE, "--prune"), 0, "nothing changes");
    let exported = export(first);
    assert!(exported.contains("max_attempts = 3") && !exported.contains("\nqueues"), "{exported}");
    assert_prints(&apply(second, &exported, ""), 0, "applied");
    assert_eq!(export(second), exported);
    client(&format!("message send {TOPIC} x"), &second.nodes[0].client());
    let ledger = subscription_group("ledger", "");
    assert_eq!(lag(second, &ledger), Some(1));

    assert_prints(&apply(second, &FILE.replace("p0 = 7", "p0 = 8"), ""), 2, "cannot change");
    assert_prints(&apply(first, &FILE.replace("p0 = 7", "p0 ="), ""), 2, "invalid selector");
    let (unlisted, _) = FILE.split_once("durable_subscriptions").unwrap();
    assert_prints(&apply(second, unlisted, "--prune --execute"), 0, "nothing changes");
    let empty = format!("{unlisted}durable_subscriptions = []");
    assert_prints(&apply(second, &empty, ""), 0, "nothing changes");
    assert_prints(&apply(second, &empty, "--prune --execute"), 0, "- durable subscription ledger");
    assert_eq!(lag(second, &ledger), None);
}

#[test]
fn durable_subscription_needs_the_permission_to_read_its_topic() {
    let mut cluster = Cluster::start(1);
    let users = "users.root = { super = true, secret_key_env = 'SECRET' }\n\
        users.app = { secret_key_env = 'SECRET', policies = [\
            { resource = '*', actions = ['Create', 'Get'] },\
            { resource = 'Topic:own', actions = ['Create', 'Get', 'Sub'] }] }\n\
        settings.require_auth = true";
    let secret = "a-long-secret-key";
    cluster.cli_env.push(("SECRET", secret.to_owned()));
    assert_prints(&apply(&cluster, users, ""), 0, "applied");
    cluster.cli_env = credentials("app", secret);
    let subscribe = |topic: &str| {
        let key = format!("topics.{topic}.durable_subscriptions");
        apply(&cluster, &format!("{key} = [{{ name = 's', shared = true }}]"), "")
    };
    let denied = subscribe("foreign");
    assert!(denied.code() != 0 && denied.err().contains("Sub"), "{}", denied.err());
    assert_prints(&subscribe("own"), 0, "+ durable subscription s on own");
}

async fn connect(cluster: &Cluster) -> Client {
    Client::connect(&cluster.nodes[0].client(), None).await.unwrap()
}

/// Returns the frames in which a browser receives the first `count` messages of the queue.
async fn browse(cluster: &Cluster, count: u32) -> Vec<Vec<u8>> {
    let mut browser = connect(cluster).await;
    browser.attach_reader(QUEUE, Reader::Browser).await.unwrap();
    let mut transfers = Vec::new();
    for credit in 1..=count {
        let transfer = timeout(Duration::from_secs(30), browser.receive(credit)).await;
        transfers.push(transfer.unwrap().unwrap());
    }
    transfers
}

/// Applies [`FILE`], and leaves three of four messages in the queue and one in each subscription.
async fn fill(cluster: &Cluster) {
    assert_prints(&apply(cluster, FILE, ""), 0, "applied");
    let mut client = connect(cluster).await;
    client.send(Some(QUEUE), &message(QUEUE, 0, b"consumed")).await.unwrap();
    client.attach_reader(QUEUE, Reader::Consumer).await.unwrap();
    client.receive(1).await.unwrap();
    client.accept_and_commit(&[0], QUEUE, &[]).await.unwrap();
    for sent in [message(QUEUE, 3, b"typed"), message(QUEUE, 1, b""), grouped_message("k", "v")] {
        client.send(Some(QUEUE), &sent).await.unwrap();
    }
    client.send(Some(TOPIC), &message(TOPIC, 1, b"news")).await.unwrap();
}

async fn assert_is_copy(source: &Cluster, target: &Cluster) {
    let queue = format!("%QUEUE%{QUEUE}");
    for (group, count) in [(queue, 3), (subscription_group("audit", "app"), 1)] {
        eventually("the progress is copied", || (lag(target, &group) == Some(count)).then_some(()));
    }
    assert_eq!(browse(target, 3).await, browse(source, 3).await);
    let [original, copy] = [source, target].map(|cluster| {
        let exported: toml::Table = export(cluster).parse().unwrap();
        exported["topics"].clone()
    });
    assert_eq!(copy, original);
}

#[tokio::test]
async fn migration_copies_destinations_with_their_subscriptions_and_typed_messages() {
    let [old, new] = [BrokerGroups::start(), BrokerGroups::start()];
    fill(&old.a).await;
    let [from, to] = [&old, &new].map(|site| site.name_servers.nodes[0].client());
    let migrated = command(&["migrate", "--from", &from, "--to", &to, "--once", QUEUE, TOPIC])
        .output()
        .unwrap();
    assert_eq!(migrated.code(), 0, "{}{}", migrated.out(), migrated.err());
    assert_is_copy(&old.a, &new.a).await;
}

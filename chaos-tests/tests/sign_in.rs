//! Tests the official clients and `mqadmin` with access control enabled: requests are signed, and
//! policies are enforced.

#![allow(missing_docs)]

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use raftmq_chaos_tests::cluster::{Cluster, ClusterSize};
use raftmq_chaos_tests::driver::{Client, Driver, EVENT_TIMEOUT};
use raftmq_chaos_tests::site::ServerPlacement;
use raftmq_chaos_tests::{eventually, paths};
use serde_json::{Value, json};

const SECRET: &str = "secret-key";

#[tokio::test(flavor = "multi_thread")]
async fn every_official_client_authenticates_and_is_authorized_by_policies() -> anyhow::Result<()> {
    let directory = paths::scratch("sign-in")?;
    let cluster = start(&directory).await?;
    for command in [
        "user create app --secret-key secret-key",
        "policy create app --resources Topic:orders,Group:app* --actions Pub,Sub",
    ] {
        eventually(command, EVENT_TIMEOUT, async || raftmq(&cluster, command)).await?;
    }
    let clients = Client::GRPC.into_iter().chain(Client::REMOTING);
    let checks = clients.map(|client| check_authentication(client, &cluster, &directory));
    try_join_all(checks).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn mqadmin_manages_users_and_policies() -> anyhow::Result<()> {
    let directory = paths::scratch("mqadmin-users")?;
    Client::RemotingJava.build()?;
    let cluster = start(&directory).await?;
    let driver = Driver::start(Client::RemotingJava, &cluster.endpoint(), &directory.join("java"))?;
    // Followers apply a change shortly after the leader, so the checks poll.
    let wait_for_listing = async |line: &str, text: &str, expected: bool| {
        eventually(line, EVENT_TIMEOUT, async || {
            let printed = mqadmin(&driver, "admin", line).await?;
            ensure!(printed.contains(text) == expected, "{printed}");
            Ok(())
        })
        .await
    };
    let wait_for_send_outcome = async |expected: bool| {
        eventually("the policy to take effect", EVENT_TIMEOUT, async || {
            let sent = driver.send("producer", "orders", &["signed"], json!({})).await;
            ensure!(sent.is_ok() == expected, "{sent:?}");
            Ok(())
        })
        .await
    };

    wait_for_listing("listUser", "\nadmin ", true).await?;
    mqadmin(&driver, "admin", &format!("createUser -u app -p {SECRET}")).await?;
    wait_for_listing("listUser", "\napp ", true).await?;
    let grant = "createAcl -s User:app -r Topic:orders -a Pub -d Allow";
    ensure!(mqadmin(&driver, "app", grant).await.is_err(), "a user granted itself a policy");
    mqadmin(&driver, "admin", grant).await?;
    wait_for_listing("getAcl -s User:app", "Topic:orders", true).await?;
    driver.producer("producer", "orders", user(SECRET)).await?;
    wait_for_send_outcome(true).await?;

    mqadmin(&driver, "admin", "deleteAcl -s User:app").await?;
    wait_for_listing("getAcl -s User:app", "Topic:orders", false).await?;
    wait_for_send_outcome(false).await?;
    mqadmin(&driver, "admin", "deleteUser -u app").await?;
    wait_for_listing("listUser", "\napp ", false).await
}

/// Starts brokers with access control, the super user `admin` and the topic `orders`.
async fn start(directory: &Path) -> anyhow::Result<Cluster> {
    let first_user = format!("--first-user=admin:{SECRET}");
    let options = ["--require-auth=true", &first_user];
    let site_for = |name: &str| ServerPlacement::loopback(directory, name);
    let cluster = Cluster::start_at(directory, ClusterSize::default(), &options, site_for).await?;
    // A node learns about the first user shortly after it becomes ready.
    eventually("the topic", EVENT_TIMEOUT, async || raftmq(&cluster, "topic create orders"))
        .await?;
    Ok(cluster)
}

/// Runs an `mqadmin` command against the whole cluster, and returns its output.
async fn mqadmin(driver: &Driver, user: &str, line: &str) -> anyhow::Result<String> {
    let args: Vec<_> = line.split(' ').chain(["-c", "DefaultCluster"]).collect();
    let command = json!({ "args": args, "access_key": user, "secret_key": SECRET });
    let response = driver.request("mqadmin", "mqadmin", command).await?;
    response["printed"].as_str().map(str::to_owned).context("mqadmin printed nothing")
}

/// Checks that `client` can send and receive with valid credentials, and cannot send with a wrong
/// secret key.
async fn check_authentication(
    client: Client,
    cluster: &Cluster,
    directory: &Path,
) -> anyhow::Result<()> {
    client.build()?;
    // All members of a consumer group must use the same protocol.
    let group = format!("app-{}", client.name());
    raftmq(cluster, &format!("group create {group}"))?;
    let driver = Driver::start(client, &cluster.endpoint(), &directory.join(client.name()))?;
    let user = user(SECRET);
    let mut attempt = 0;
    // Retry, because on a busy machine a Java client takes longer to load its classes than its
    // request timeout allows.
    let sent = eventually("a first message", EVENT_TIMEOUT, async || {
        attempt += 1;
        send(&driver, &format!("producer-{attempt}"), &user).await
    });
    sent.await.context(client.name())?;
    driver.consumer("consumer", &group, "orders", user.clone()).await.context(client.name())?;
    driver.wait_for_events("consumer", 1).await.context(client.name())?;

    let guessed = send(&driver, "stranger", &self::user("a guess")).await;
    ensure!(guessed.is_err(), "{} sent with a wrong secret key", client.name());
    Ok(())
}

async fn send(driver: &Driver, producer: &str, user: &Value) -> anyhow::Result<()> {
    driver.producer(producer, "orders", user.clone()).await?;
    driver.send(producer, "orders", &["signed"], json!({})).await.map(drop)
}

fn user(secret_key: &str) -> Value {
    json!({ "access_key": "app", "secret_key": secret_key })
}

fn raftmq(cluster: &Cluster, command: &str) -> anyhow::Result<()> {
    let output = Command::new(paths::binary()?)
        .args(command.split(' '))
        .env("RAFTMQ_ADMIN", cluster.admin_addresses().join(","))
        .env("RAFTMQ_ACCESS_KEY", "admin")
        .env("RAFTMQ_SECRET_KEY", SECRET)
        .output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

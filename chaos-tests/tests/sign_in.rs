//! Tests the official clients and `mqadmin` with access control enabled: requests are signed, and
//! policies are enforced.

#![allow(missing_docs)]

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use futures::future::try_join_all;
use raftmq_chaos_tests::cluster::{Cluster, Size};
use raftmq_chaos_tests::driver::{Client, Driver, EVENT_LIMIT};
use raftmq_chaos_tests::place::ServerSite;
use raftmq_chaos_tests::{paths, until};
use serde_json::{Value, json};

const SECRET: &str = "secret-key";

#[tokio::test(flavor = "multi_thread")]
async fn every_official_client_signs_in_and_does_what_policies_allow() -> anyhow::Result<()> {
    let directory = paths::scratch("sign-in")?;
    let cluster = start(&directory).await?;
    for command in [
        "user create app --secret-key secret-key",
        "policy create app --resources Topic:orders,Group:app* --actions Pub,Sub",
    ] {
        until(command, EVENT_LIMIT, async || raftmq(&cluster, command)).await?;
    }
    let clients = Client::GRPC.into_iter().chain(Client::CLASSIC);
    let signed_in = clients.map(|client| sign_in(client, &cluster, &directory));
    try_join_all(signed_in).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn mqadmin_manages_users_and_policies() -> anyhow::Result<()> {
    let directory = paths::scratch("mqadmin-users")?;
    Client::ClassicJava.build()?;
    let cluster = start(&directory).await?;
    let driver = Driver::start(Client::ClassicJava, &cluster.endpoint(), &directory.join("java"))?;
    // Followers apply a change shortly after the leader, so the checks poll.
    let until_lists = async |line: &str, text: &str, expected: bool| {
        until(line, EVENT_LIMIT, async || {
            let printed = mqadmin(&driver, "admin", line).await?;
            ensure!(printed.contains(text) == expected, "{printed}");
            Ok(())
        })
        .await
    };
    let until_sends = async |expected: bool| {
        until("the policy to take effect", EVENT_LIMIT, async || {
            let sent = driver.send("producer", "orders", &["signed"], json!({})).await;
            ensure!(sent.is_ok() == expected, "{sent:?}");
            Ok(())
        })
        .await
    };

    until_lists("listUser", "\nadmin ", true).await?;
    mqadmin(&driver, "admin", &format!("createUser -u app -p {SECRET}")).await?;
    until_lists("listUser", "\napp ", true).await?;
    let grant = "createAcl -s User:app -r Topic:orders -a Pub -d Allow";
    ensure!(mqadmin(&driver, "app", grant).await.is_err(), "a user granted itself a policy");
    mqadmin(&driver, "admin", grant).await?;
    until_lists("getAcl -s User:app", "Topic:orders", true).await?;
    driver.producer("producer", "orders", user(SECRET)).await?;
    until_sends(true).await?;

    mqadmin(&driver, "admin", "deleteAcl -s User:app").await?;
    until_lists("getAcl -s User:app", "Topic:orders", false).await?;
    until_sends(false).await?;
    mqadmin(&driver, "admin", "deleteUser -u app").await?;
    until_lists("listUser", "\napp ", false).await
}

/// Starts brokers with access control, the super user `admin` and the topic `orders`.
async fn start(directory: &Path) -> anyhow::Result<Cluster> {
    let first_user = format!("--first-user=admin:{SECRET}");
    let options = ["--require-auth=true", &first_user];
    let place = |name: &str| ServerSite::loopback(directory, name);
    let cluster = Cluster::start_at(directory, Size::default(), &options, place).await?;
    // A node learns about the first user shortly after it becomes ready.
    until("the topic", EVENT_LIMIT, async || raftmq(&cluster, "topic create orders")).await?;
    Ok(cluster)
}

/// Runs an `mqadmin` command against the whole cluster, and returns its output.
async fn mqadmin(driver: &Driver, user: &str, line: &str) -> anyhow::Result<String> {
    let args = Vec::from_iter(line.split(' ').chain(["-c", "DefaultCluster"]));
    let command = json!({ "args": args, "access_key": user, "secret_key": SECRET });
    let answer = driver.ask("mqadmin", "mqadmin", command).await?;
    answer["printed"].as_str().map(str::to_owned).context("mqadmin printed nothing")
}

/// Checks that `client` can send and receive with valid credentials, and cannot send with a wrong
/// secret key.
async fn sign_in(client: Client, cluster: &Cluster, directory: &Path) -> anyhow::Result<()> {
    client.build()?;
    // All members of a consumer group must use the same protocol.
    let group = format!("app-{}", client.name());
    raftmq(cluster, &format!("group create {group}"))?;
    let driver = Driver::start(client, &cluster.endpoint(), &directory.join(client.name()))?;
    let user = user(SECRET);
    let mut attempt = 0;
    // Retry, because on a busy machine a Java client takes longer to load its classes than its
    // request timeout allows.
    let sent = until("a first message", EVENT_LIMIT, async || {
        attempt += 1;
        send(&driver, &format!("producer-{attempt}"), &user).await
    });
    sent.await.context(client.name())?;
    driver.consumer("consumer", &group, "orders", user.clone()).await.context(client.name())?;
    driver.until_events("consumer", 1).await.context(client.name())?;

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
    let ran = Command::new(paths::binary()?)
        .args(command.split(' '))
        .env("RAFTMQ_ADMIN", cluster.admin_addresses().join(","))
        .env("RAFTMQ_ACCESS_KEY", "admin")
        .env("RAFTMQ_SECRET_KEY", SECRET)
        .output()?;
    ensure!(ran.status.success(), "{}", String::from_utf8_lossy(&ran.stderr));
    Ok(())
}

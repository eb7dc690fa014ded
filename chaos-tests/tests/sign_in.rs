//! Official clients where access control is on: they sign what they ask for, and do what their policies allow.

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
    let first_user = format!("--first-user=admin:{SECRET}");
    let options = ["--require-auth=true", &first_user];
    let place = |name: &str| ServerSite::loopback(&directory, name);
    let cluster = Cluster::start_at(&directory, Size::default(), &options, place).await?;
    for command in [
        "topic create orders",
        "user create app --secret-key secret-key",
        "policy create app --resources Topic:orders,Group:app* --actions Pub,Sub",
    ] {
        // A node knows the first user a moment after it is ready.
        until(command, EVENT_LIMIT, async || raftmq(&cluster, command)).await?;
    }
    let clients = Client::GRPC.into_iter().chain(Client::CLASSIC);
    let signed_in = clients.map(|client| sign_in(client, &cluster, &directory));
    try_join_all(signed_in).await.map(drop)
}

/// Sends, receives what was sent, and gets nowhere with a wrong secret key.
async fn sign_in(client: Client, cluster: &Cluster, directory: &Path) -> anyhow::Result<()> {
    client.build()?;
    // Members of a group speak one protocol.
    let group = format!("app-{}", client.name());
    raftmq(cluster, &format!("group create {group}"))?;
    let driver = Driver::start(client, &cluster.endpoint(), &directory.join(client.name()))?;
    let user = user(SECRET);
    let mut attempt = 0;
    // A Java client loads its classes meanwhile, and on a busy machine that takes longer than it waits for an answer.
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

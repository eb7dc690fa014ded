//! Interoperability scenarios between remoting and gRPC clients.

use anyhow::{Context, ensure};
use raftmq_chaos_tests::driver::{Client, EVENT_TIMEOUT, sorted_bodies};
use raftmq_test_cluster::{eventually, paths};
use raftmq_workload::now_ms;
use serde_json::{Value, json};

use crate::TestContext;

/// Runs a `raftmq message` subcommand, which is a gRPC client, and returns its JSON output.
async fn raftmq_message(
    ctx: &TestContext<'_>,
    subcommand: &str,
    args: &[&str],
) -> anyhow::Result<Value> {
    let endpoint = ctx.cluster.endpoint();
    let mut command = paths::command()?;
    command
        .args(["message", "--output", "json", subcommand])
        .args(args)
        .args(["--endpoint", &endpoint]);
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "raftmq message {subcommand}: {error}");
    let text = String::from_utf8_lossy(&output.stdout);
    serde_json::from_str(&text).with_context(|| text.into_owned())
}

/// Sends messages from a remoting client to a gRPC client and back, including compressed ones.
pub async fn messages_cross_protocols(ctx: &TestContext<'_>) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(3).await?;
    let group = ctx.name("group");
    let producer = ctx.name("producer");
    let consumer = ctx.name("consumer");
    driver.producer(&producer, &topic, json!({})).await?;
    let big = "big ".repeat(10_000);
    let options = json!({ "tag": "red", "keys": "k1 k2", "properties": { "size": "7" } });
    let begin_ms = now_ms();
    let sent = driver.send(&producer, &topic, &[&big], options).await?;
    let receive = [topic.as_str(), "--group", &group, "--wait", "10s"];
    let received = raftmq_message(ctx, "receive", &receive).await?;
    let received = received.as_array().and_then(|all| all.first()).unwrap_or(&received).clone();
    ensure!(
        received["body"] == big.as_str(),
        "{}",
        received.to_string().chars().take(2000).collect::<String>()
    );
    ensure!(
        received["message_id"] == sent["message_id"],
        "sent {sent}, but received ID {}",
        received["message_id"]
    );
    ensure!(
        (&received["tag"], &received["keys"]) == (&json!("red"), &json!(["k1", "k2"])),
        "the tag or the keys differ"
    );
    ensure!(received["properties"] == json!({ "size": "7" }), "{}", received["properties"]);
    ensure!(received["attempt"] == 1, "attempt {}", received["attempt"]);
    // Neither interval is negative, and their sum is at most the time since the send began.
    let steps_us =
        ["born_to_stored_us", "stored_to_received_us"].map(|step| received[step].as_u64());
    let age_us: Option<u64> = steps_us.into_iter().sum();
    ensure!(age_us.is_some_and(|micros| micros / 1_000 <= now_ms() - begin_ms), "{steps_us:?}");

    let send = [&*topic, "back", "--tag", "green", "--key", "k3", "--property", "size=8"];
    let begin_ms = now_ms();
    let sent = raftmq_message(ctx, "send", &send).await?;
    let sending_ms = begin_ms..=now_ms();
    let tags = json!({ "tags": "green || LZ4 || ZSTD" });
    driver.consumer(&consumer, &ctx.name("others"), &topic, tags).await?;
    let events = driver.wait_for_events(&consumer, 1).await?;
    ensure!(sorted_bodies(&events) == ["back"], "{events:?}");
    let received = &events[0];
    ensure!(received["message_id"] == sent["message_id"], "received {received}, sent {sent}");
    ensure!(
        (&received["keys"], &received["properties"]["size"]) == (&json!("k3"), &json!("8")),
        "{received}"
    );
    let born_during_send =
        received["born_ms"].as_u64().is_some_and(|born_ms| sending_ms.contains(&born_ms));
    ensure!(born_during_send && received["attempt"] == 1, "{received} was sent in {sending_ms:?}");

    // The large message above was compressed with zlib, the only method that the Go client
    // supports.
    if ctx.client == Client::RemotingGo {
        return Ok(());
    }
    for (index, method) in [(1, "LZ4"), (2, "ZSTD")] {
        let name = ctx.name(method);
        driver.producer(&name, &topic, json!({ "compression": method })).await?;
        driver.send(&name, &topic, &[&big], json!({ "tag": method })).await?;
        let received = driver.wait_for_events(&consumer, index + 1).await?.swap_remove(index);
        ensure!(
            received["compression"] == method,
            "compressed with {} instead of {method}",
            received["compression"]
        );
        ensure!(
            received["body"] == big.as_str(),
            "{method}: the remoting consumer received a different body"
        );
        let receive = [topic.as_str(), "--group", &name, "--filter", method];
        let received = raftmq_message(ctx, "receive", &receive).await?;
        ensure!(
            received["body"] == big.as_str(),
            "{method}: the gRPC consumer received a different body"
        );
    }
    Ok(())
}

/// Checks that a gRPC consumer cannot join a group that has a remoting consumer.
pub async fn group_rejects_members_of_a_second_protocol(
    ctx: &TestContext<'_>,
) -> anyhow::Result<()> {
    let driver = ctx.driver;
    let topic = ctx.topic(3).await?;
    let group = ctx.name("group");
    driver.consumer(&ctx.name("consumer"), &group, &topic, json!({})).await?;
    let receive = [topic.as_str(), "--group", &group, "--wait", "1s"];
    let rejection = eventually("a rejection", EVENT_TIMEOUT, async || {
        let result = raftmq_message(ctx, "receive", &receive).await;
        result.err().context("the gRPC consumer was admitted")
    });
    let text = format!("{:#}", rejection.await?);
    ensure!(text.contains(&group) && text.contains("both gRPC and remoting members"), "{text}");
    Ok(())
}

//! Interoperability scenarios between remoting and gRPC clients.

use std::process::Command;

use anyhow::{Context, ensure};
use raftmq_chaos_tests::cluster::now_ms;
use raftmq_chaos_tests::driver::{Client, EVENT_LIMIT, bodies};
use raftmq_chaos_tests::{paths, until};
use serde_json::{Value, json};

use crate::Stage;

/// Runs a `raftmq message` subcommand, which is a gRPC client, and returns its JSON output.
async fn message(stage: &Stage<'_>, verb: &str, args: &[&str]) -> anyhow::Result<Value> {
    let endpoint = stage.cluster.endpoint();
    let mut command = Command::new(paths::binary()?);
    command.args(["message", "--output", "json", verb]).args(args).args(["--endpoint", &endpoint]);
    let output = tokio::task::spawn_blocking(move || command.output()).await??;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "raftmq message {verb}: {error}");
    let text = String::from_utf8_lossy(&output.stdout);
    serde_json::from_str(&text).with_context(|| text.into_owned())
}

/// Sends messages from a remoting client to a gRPC client and back, including compressed ones.
pub async fn messages_cross_protocols(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic, group) = (stage.driver, stage.topic(3).await?, stage.name("group"));
    let (producer, consumer) = (stage.name("producer"), stage.name("consumer"));
    driver.producer(&producer, &topic, json!({})).await?;
    let big = "big ".repeat(10_000);
    let how = json!({ "tag": "red", "keys": "k1 k2", "properties": { "size": "7" } });
    let begin_ms = now_ms();
    let sent = driver.send(&producer, &topic, &[&big], how).await?;
    let receive = [topic.as_str(), "--group", &group, "--wait", "10s"];
    let got = message(stage, "receive", &receive).await?;
    let got = got.as_array().and_then(|all| all.first()).unwrap_or(&got).clone();
    ensure!(
        got["body"] == big.as_str(),
        "{}",
        got.to_string().chars().take(2000).collect::<String>()
    );
    ensure!(got["message_id"] == sent["message_id"], "sent {sent}, but received ID {}", got["message_id"]);
    ensure!(
        (&got["tag"], &got["keys"]) == (&json!("red"), &json!(["k1", "k2"])),
        "the tag or the keys differ"
    );
    ensure!(got["properties"] == json!({ "size": "7" }), "{}", got["properties"]);
    ensure!(got["attempt"] == 1, "attempt {}", got["attempt"]);
    // The born, store and receive times are in this order, and none precedes the start of the send.
    let steps_us = ["born_to_stored_us", "stored_to_received_us"].map(|step| got[step].as_u64());
    let age_us: Option<u64> = steps_us.into_iter().sum();
    ensure!(age_us.is_some_and(|it| it / 1_000 <= now_ms() - begin_ms), "{steps_us:?}");

    let send = [&*topic, "back", "--tag", "green", "--key", "k3", "--property", "size=8"];
    let begin_ms = now_ms();
    let sent = message(stage, "send", &send).await?;
    let sending_ms = begin_ms..=now_ms();
    let tags = json!({ "tags": "green || LZ4 || ZSTD" });
    driver.consumer(&consumer, &stage.name("others"), &topic, tags).await?;
    let events = driver.until_events(&consumer, 1).await?;
    ensure!(bodies(&events) == ["back"], "{events:?}");
    let got = &events[0];
    ensure!(got["message_id"] == sent["message_id"], "received {got}, sent {sent}");
    ensure!((&got["keys"], &got["properties"]["size"]) == (&json!("k3"), &json!("8")), "{got}");
    let is_born = got["born_ms"].as_u64().is_some_and(|it| sending_ms.contains(&it));
    ensure!(is_born && got["attempt"] == 1, "{got} was sent in {sending_ms:?}");

    // The large message above was compressed with zlib, the only method that the Go client
    // supports.
    if stage.client == Client::ClassicGo {
        return Ok(());
    }
    for (place, method) in [(1, "LZ4"), (2, "ZSTD")] {
        let name = stage.name(method);
        driver.producer(&name, &topic, json!({ "compression": method })).await?;
        driver.send(&name, &topic, &[&big], json!({ "tag": method })).await?;
        let got = driver.until_events(&consumer, place + 1).await?.swap_remove(place);
        ensure!(got["compression"] == method, "compressed with {} instead of {method}", got["compression"]);
        ensure!(got["body"] == big.as_str(), "{method}: the remoting consumer received a different body");
        let receive = [topic.as_str(), "--group", &name, "--filter", method];
        let got = message(stage, "receive", &receive).await?;
        ensure!(got["body"] == big.as_str(), "{method}: the gRPC consumer received a different body");
    }
    Ok(())
}

/// Checks that a gRPC consumer cannot join a group that has a remoting consumer.
pub async fn a_group_has_members_of_one_protocol(stage: &Stage<'_>) -> anyhow::Result<()> {
    let (driver, topic, group) = (stage.driver, stage.topic(3).await?, stage.name("group"));
    driver.consumer(&stage.name("consumer"), &group, &topic, json!({})).await?;
    let receive = [topic.as_str(), "--group", &group, "--wait", "1s"];
    let refused = until("a rejection", EVENT_LIMIT, async || {
        let refused = message(stage, "receive", &receive).await;
        refused.err().context("the gRPC consumer was admitted")
    });
    let text = format!("{:#}", refused.await?);
    ensure!(text.contains(&group) && text.contains("remoting protocol"), "{text}");
    Ok(())
}

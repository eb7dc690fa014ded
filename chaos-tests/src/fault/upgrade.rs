//! Rolling upgrades and downgrades, following the procedure in `docs/guides/upgrade.md`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use raftmq_test_cluster::cluster::FEATURE_LEVEL_ENV;
use raftmq_test_cluster::{eventually, paths};
use serde_json::json;

use super::process::restart_brokers;
use super::{Effect, Testbed, name_server};

/// The pause before the next broker stops, so that clients can reconnect to the restarted one. In
/// production, operators wait 35 s.
const BROKER_PAUSE: Duration = Duration::from_secs(10);
/// The pause before each name server restarts. It is shorter, because clients rarely query name
/// servers.
const NAME_SERVER_PAUSE: Duration = Duration::from_secs(3);
/// The timeout for the leader to record the feature level (format version) of the last restarted
/// broker.
const FEATURE_LEVEL_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn downgrade(testbed: &mut Testbed, duration: Duration) -> anyhow::Result<Effect> {
    change_to(testbed, &paths::older_binary()?.canonicalize()?, duration).await
}

pub(super) async fn upgrade(testbed: &mut Testbed, duration: Duration) -> anyhow::Result<Effect> {
    change_to(testbed, &paths::binary()?.canonicalize()?, duration).await
}

/// Restarts all servers with `binary`, which must be a canonical path so that it can be compared
/// with `/proc/<pid>/exe`.
async fn change_to(
    testbed: &mut Testbed,
    binary: &Path,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let servers = [testbed.cluster.names(), name_server::names(testbed)].concat();
    let total = servers.len();
    testbed.record_start_with(servers, json!({}));
    for broker in 0..testbed.cluster.size() {
        testbed.cluster.set_binary(broker, binary.to_owned());
    }
    restart_brokers(testbed, Duration::ZERO, BROKER_PAUSE).await?;
    for number in 0..testbed.cluster.name_server_count() {
        tokio::time::sleep(NAME_SERVER_PAUSE).await;
        testbed.cluster.replace_name_server(number, binary.to_owned()).await?;
    }
    tokio::time::sleep(duration).await;
    let runs_binary =
        |pid: &u32| std::fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe == binary);
    let changed = testbed.cluster.pids().into_iter().filter(runs_binary).count();
    let evidence =
        format!("the kernel reports that {changed} of {total} servers run {}", binary.display());
    Ok(Effect { observed: changed == total, evidence })
}

pub(super) async fn raise_level(
    testbed: &mut Testbed,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let before = testbed.cluster.feature_level().await?;
    let default_level = default_feature_level()?;
    // A debug build also accepts the test-only level, which is one above its default.
    let goal = if accepts_level(default_level + 1)? { default_level + 1 } else { default_level };
    testbed.record_start(0..testbed.cluster.size());
    testbed.cluster.set_feature_level(goal);
    restart_brokers(testbed, Duration::ZERO, BROKER_PAUSE).await?;
    eventually(&format!("feature level {goal}"), FEATURE_LEVEL_TIMEOUT, async || {
        let level = testbed.cluster.feature_level().await?;
        ensure!(level == goal, "the feature level is {level}");
        Ok(())
    })
    .await?;
    tokio::time::sleep(duration).await;
    let pinned = std::env::var(FEATURE_LEVEL_ENV).ok().and_then(|level| level.parse::<u32>().ok());
    let evidence = format!("the feature level went from {before} to {goal}");
    Ok(Effect { observed: before == pinned.unwrap_or(default_level), evidence })
}

/// Returns whether the current binary accepts `level` as its `feature_level` setting.
fn accepts_level(level: u32) -> anyhow::Result<bool> {
    let mut command = Command::new(paths::binary()?);
    command.args(["broker", "--print-config"]).env(FEATURE_LEVEL_ENV, level.to_string());
    Ok(command.output()?.status.success())
}

/// Returns the default feature level of the current binary.
fn default_feature_level() -> anyhow::Result<u32> {
    let mut command = Command::new(paths::binary()?);
    let output =
        command.args(["broker", "--print-config"]).env_remove(FEATURE_LEVEL_ENV).output()?;
    let config = String::from_utf8(output.stdout)?;
    let level = config.lines().find_map(|line| line.strip_prefix("feature_level = "));
    Ok(level.context("--print-config shows no feature_level")?.parse()?)
}

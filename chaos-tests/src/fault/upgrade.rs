//! Rolling upgrades and downgrades, following the procedure in `docs/upgrades.md`.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;

use super::process::restart_brokers;
use super::{Effect, Field, name_server};
use crate::cluster::PINNED_LEVEL;
use crate::{paths, until};

/// The pause before the next broker stops, so that clients can reconnect to the restarted one. In
/// production, operators wait 35 s.
const BROKER_PAUSE: Duration = Duration::from_secs(10);
/// The pause before each name server restarts. It is shorter, because clients rarely query name
/// servers.
const NAME_SERVER_PAUSE: Duration = Duration::from_secs(3);
/// The timeout for the leader to record the feature level of the last restarted broker.
const RISE_LIMIT: Duration = Duration::from_secs(30);

pub(super) async fn down(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    change_to(field, &paths::older_binary()?.canonicalize()?, hold).await
}

pub(super) async fn up(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    change_to(field, &paths::binary()?.canonicalize()?, hold).await
}

/// Restarts all servers with `binary`, which must be a canonical path so that it can be compared
/// with `/proc/<pid>/exe`.
async fn change_to(field: &mut Field, binary: &Path, hold: Duration) -> anyhow::Result<Effect> {
    let servers = [field.cluster.names(), name_server::names(field)].concat();
    let all = servers.len();
    field.begins_at(servers, json!({}));
    for broker in 0..field.cluster.size() {
        field.cluster.set_binary(broker, binary.to_owned());
    }
    restart_brokers(field, Duration::ZERO, BROKER_PAUSE).await?;
    for number in 0..field.cluster.name_server_count() {
        tokio::time::sleep(NAME_SERVER_PAUSE).await;
        field.cluster.replace_name_server(number, binary.to_owned()).await?;
    }
    tokio::time::sleep(hold).await;
    let runs_it =
        |pid: &u32| std::fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|exe| exe == binary);
    let changed = field.cluster.pids().into_iter().filter(runs_it).count();
    let evidence =
        format!("the kernel reports that {changed} of {all} servers run {}", binary.display());
    Ok(Effect { is_seen: changed == all, evidence })
}

pub(super) async fn raise_level(field: &mut Field, hold: Duration) -> anyhow::Result<Effect> {
    let (before, own) = (field.cluster.feature_level().await?, own_level()?);
    // A debug build also accepts the test-only level, which is one above its default.
    let goal = if accepts_level(own + 1)? { own + 1 } else { own };
    field.begins(0..field.cluster.size());
    field.cluster.set_feature_level(goal);
    restart_brokers(field, Duration::ZERO, BROKER_PAUSE).await?;
    until(&format!("feature level {goal}"), RISE_LIMIT, async || {
        let level = field.cluster.feature_level().await?;
        ensure!(level == goal, "the feature level is {level}");
        Ok(())
    })
    .await?;
    tokio::time::sleep(hold).await;
    let pinned = std::env::var(PINNED_LEVEL).ok().and_then(|level| level.parse::<u32>().ok());
    let evidence = format!("the feature level went from {before} to {goal}");
    Ok(Effect { is_seen: before == pinned.unwrap_or(own), evidence })
}

/// Returns whether the current binary accepts `level` as its `feature_level` setting.
fn accepts_level(level: u32) -> anyhow::Result<bool> {
    let mut command = Command::new(paths::binary()?);
    command.args(["broker", "--print-config"]).env(PINNED_LEVEL, level.to_string());
    Ok(command.output()?.status.success())
}

/// Returns the default feature level of the current binary.
fn own_level() -> anyhow::Result<u32> {
    let mut command = Command::new(paths::binary()?);
    let printed = command.args(["broker", "--print-config"]).env_remove(PINNED_LEVEL).output()?;
    let config = String::from_utf8(printed.stdout)?;
    let level = config.lines().find_map(|line| line.strip_prefix("feature_level = "));
    Ok(level.context("--print-config shows no feature_level")?.parse()?)
}

//! Disk faults: power cuts, slow, hung, failing and full disks, corruption, and disk loss.

use std::time::Duration;

use anyhow::ensure;
use rand::seq::SliceRandom;
use serde_json::json;

use super::process::Target;
use super::{Effect, Field};
use crate::disk::shim::{Counters, Settings};
use crate::disk::{damage, volume};
use crate::must;

/// The timeout for a process to exit after its disk fails.
const FENCE_LIMIT: Duration = Duration::from_secs(30);

pub(super) async fn power_cut(
    field: &mut Field,
    target: Target,
    hold: Duration,
) -> anyhow::Result<Effect> {
    let mut cut = target.choose(field).await?;
    field.begins(cut.clone());
    let volumes: Vec<_> = cut.iter().map(|broker| &field.volumes[*broker]).collect();
    let pids: Vec<u32> = cut.iter().filter_map(|broker| field.cluster.pid(*broker)).collect();
    volume::power_cut(&volumes, &pids)?;
    field.cluster.kill_several(&cut)?;
    tokio::time::sleep(hold).await;
    cut.shuffle(&mut field.random);
    for broker in &cut {
        field.volumes[*broker].remount()?;
        field.cluster.restart(*broker)?;
    }
    let evidence = format!("{} file systems lost their unflushed data", cut.len());
    Ok(Effect { is_seen: true, evidence })
}

/// A disk fault that is injected into a running process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sickness {
    /// Each flush takes 200 ms longer.
    Slow,
    /// Flushes hang.
    Hung,
    /// Flushes fail. The process must exit, because the state of the disk is unknown.
    FlushError,
    /// Writes fail with `ENOSPC`. The process must wait without storing or acknowledging anything.
    Full,
}

impl Sickness {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Slow => "slow-disk",
            Self::Hung => "hung-disk",
            Self::FlushError => "flush-error",
            Self::Full => "full-disk",
        }
    }

    fn settings(self) -> Settings {
        let healthy = Settings::default();
        match self {
            Self::Slow => Settings { sync_delay_ms: 200, ..healthy },
            Self::Hung => Settings { sync_hang: true, ..healthy },
            Self::FlushError => Settings { sync_error: true, ..healthy },
            Self::Full => Settings { no_space: true, ..healthy },
        }
    }

    /// Returns a description of the fault's effect and the number of occurrences.
    fn done(self, counters: &Counters) -> (&'static str, u64) {
        match self {
            Self::Slow => ("flushes were slow", counters.syncs_delayed),
            Self::Hung => ("flushes hung", counters.syncs_hung),
            Self::FlushError => ("flushes failed", counters.syncs_failed),
            Self::Full => ("writes failed", counters.writes_failed),
        }
    }
}

pub(super) async fn sick(
    field: &mut Field,
    sickness: Sickness,
    hold: Duration,
) -> anyhow::Result<Effect> {
    let leader = field.cluster.leader().await?;
    field.begins([leader]);
    let path = field.cluster.data_directory(leader).to_owned();
    let before = field.shims[leader].counters()?;
    ensure!(before.attached > 0, "the broker has not loaded the shim");
    field.shims[leader].set(&Settings { path, ..sickness.settings() })?;
    tokio::time::sleep(hold).await;

    let fences = sickness == Sickness::FlushError;
    let limit = if fences { FENCE_LIMIT } else { Duration::ZERO };
    let ended = field.cluster.ended_within(leader, limit).await?;
    field.shims[leader].reset()?;
    let (what, after) = sickness.done(&field.shims[leader].counters()?);
    let count = after - sickness.done(&before).1;
    if ended.is_some() {
        must!(fences, "{} exited on a recoverable disk fault", field.cluster.name(leader));
        field.cluster.restart(leader)?;
    } else if fences {
        // A node that keeps running after a flush error may acknowledge data that it has lost.
        let name = field.cluster.name(leader);
        must!(count == 0, "{name} kept running although {count} {what}");
    }
    let end = ended.map_or(String::new(), |status| format!("; the process exited: {status}"));
    Ok(Effect { is_seen: count > 0, evidence: format!("{count} {what}{end}") })
}

/// The latency added to each flush. A flush is then almost always in progress, and newer writes
/// wait in the memory of the process.
const FLUSH_DELAY_MS: u64 = 150;
const SLOW_FOR: Duration = Duration::from_millis(1500);

/// Kills all brokers while their flushes are slow. Acknowledged writes must be in the brokers'
/// files, so writes that wait for the next flush must not have been acknowledged.
pub(super) async fn kill_while_flushing(
    field: &mut Field,
    hold: Duration,
) -> anyhow::Result<Effect> {
    let all = field.cluster.size();
    field.begins(0..all);
    let before = slow_flushes(field)?;
    for (broker, shim) in field.shims.iter_mut().enumerate() {
        let path = field.cluster.data_directory(broker).to_owned();
        shim.set(&Settings { path, sync_delay_ms: FLUSH_DELAY_MS, ..Settings::default() })?;
    }
    tokio::time::sleep(SLOW_FOR).await;
    let running = (0..all).filter(|broker| field.cluster.is_up(*broker)).count();
    field.cluster.kill_several(&(0..all).collect::<Vec<_>>())?;
    let slow = slow_flushes(field)? - before;
    tokio::time::sleep(hold).await;
    for shim in &mut field.shims {
        shim.reset()?;
    }
    for broker in 0..all {
        field.cluster.restart(broker)?;
    }
    let evidence = format!("{running} of {all} processes were killed after {slow} slow flushes");
    Ok(Effect { is_seen: running == all && slow > 0, evidence })
}

fn slow_flushes(field: &Field) -> anyhow::Result<u64> {
    field.shims.iter().map(|shim| Ok(shim.counters()?.syncs_delayed)).sum()
}

/// A corruption of the files of a stopped follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// Garbage follows the last frame, as after an interrupted write. The node resumes normally.
    TornWrite,
    /// The data directory is empty, as after a disk replacement.
    Emptied,
    /// One bit of the log is flipped. The node rejoins the broker group as a new member.
    FlippedBit,
    /// Acknowledged entries are missing from the end of the log. The node rejoins the broker group
    /// as a new member.
    CutTail,
}

impl Loss {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::TornWrite => "torn-tail",
            Self::Emptied => "emptied-disk",
            Self::FlippedBit => "bit-flip",
            Self::CutTail => "truncation",
        }
    }
}

pub(super) async fn damage(
    field: &mut Field,
    loss: Loss,
    hold: Duration,
) -> anyhow::Result<Effect> {
    let broker = Target::Follower.choose(field).await?[0];
    let name = field.cluster.name(broker).to_owned();
    // A node that lost part of its log rejoins the broker group as if its disk were empty.
    let emptied: Vec<&String> =
        Some(&name).filter(|_| loss != Loss::TornWrite).into_iter().collect();
    field.begins_at(vec![name.clone()], json!({ "emptied": emptied }));
    field.cluster.kill(broker)?;
    let data = field.cluster.data_directory(broker).to_owned();
    let random = &mut field.random;
    let what = match loss {
        Loss::TornWrite => damage::torn_write(&data, random)?,
        Loss::Emptied => damage::empty(&data)?,
        Loss::FlippedBit => damage::flip_bit(&damage::newest_segment(&data)?, random)?,
        Loss::CutTail => damage::cut_tail(&data, random)?,
    };
    let log_bytes = field.cluster.log_of(broker)?.len();
    field.cluster.restart(broker)?;
    tokio::time::sleep(hold).await;
    field.cluster.caught_up(broker).await?;
    if matches!(loss, Loss::FlippedBit | Loss::CutTail) {
        // The lost entries may have been acknowledged, so the node must not resume as a voter.
        let log = field.cluster.log_of(broker)?;
        must!(
            log[log_bytes..].contains("joins its group again"),
            "{name} resumed voting without rejoining after losing data: {what}"
        );
    }
    Ok(Effect { is_seen: true, evidence: format!("{what}; {name} is a voter again") })
}

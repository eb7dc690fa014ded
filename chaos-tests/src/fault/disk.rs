//! Disk faults: power cuts, slow, hung, failing and full disks, corruption, and disk loss.

use std::time::Duration;

use anyhow::ensure;
use raftmq_test_cluster::must;
use raftmq_test_cluster::shim::{Counters, Settings};
use rand::seq::SliceRandom;
use serde_json::json;

use super::process::Target;
use super::{Effect, Testbed};
use crate::disk::{corruption, volume};

/// The timeout for a process to exit after its disk fails.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn power_cut(
    testbed: &mut Testbed,
    target: Target,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let mut targets = target.choose(testbed).await?;
    testbed.record_start(targets.clone());
    let volumes: Vec<_> = targets.iter().map(|broker| &testbed.volumes[*broker]).collect();
    let pids: Vec<u32> = targets.iter().filter_map(|broker| testbed.cluster.pid(*broker)).collect();
    volume::power_cut(&volumes, &pids)?;
    testbed.cluster.kill_several(&targets)?;
    tokio::time::sleep(duration).await;
    targets.shuffle(&mut testbed.random);
    for broker in &targets {
        testbed.volumes[*broker].remount()?;
        testbed.cluster.restart(*broker)?;
    }
    let evidence = format!("{} file systems lost their unflushed data", targets.len());
    Ok(Effect { observed: true, evidence })
}

/// A disk fault that is injected into a running process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskFault {
    /// Each flush takes 200 ms longer.
    Slow,
    /// Flushes hang.
    Hung,
    /// Flushes fail. The process must exit, because the state of the disk is unknown.
    FlushError,
    /// Writes fail with `ENOSPC`. The process must keep running.
    Full,
}

impl DiskFault {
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
    fn occurrences(self, counters: &Counters) -> (&'static str, u64) {
        match self {
            Self::Slow => ("flushes were slow", counters.syncs_delayed),
            Self::Hung => ("flushes hung", counters.syncs_hung),
            Self::FlushError => ("flushes failed", counters.syncs_failed),
            Self::Full => ("writes failed", counters.writes_failed),
        }
    }
}

pub(super) async fn inject(
    testbed: &mut Testbed,
    fault: DiskFault,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let leader = testbed.cluster.wait_for_leader().await?;
    testbed.record_start([leader]);
    let path = testbed.cluster.data_directory(leader).to_owned();
    let before = testbed.shims[leader].counters()?;
    ensure!(before.attached > 0, "the broker has not loaded the shim");
    testbed.shims[leader].set(&Settings { path, ..fault.settings() })?;
    tokio::time::sleep(duration).await;

    let must_exit = fault == DiskFault::FlushError;
    let timeout = if must_exit { EXIT_TIMEOUT } else { Duration::ZERO };
    let exit_status = testbed.cluster.wait_for_exit(leader, timeout).await;
    // Sends can succeed without the leader's disk, so their availability does not prove a failover.
    let still_leads = matches!(fault, DiskFault::Hung | DiskFault::Full)
        && testbed.cluster.wait_for_leader().await? == leader;
    testbed.shims[leader].reset()?;
    must!(!still_leads, "{} still leads although it cannot write", testbed.cluster.name(leader));
    let (description, after) = fault.occurrences(&testbed.shims[leader].counters()?);
    let count = after - fault.occurrences(&before).1;
    if exit_status.is_some() {
        must!(must_exit, "{} exited on a recoverable disk fault", testbed.cluster.name(leader));
        testbed.cluster.restart(leader)?;
    } else if must_exit {
        // A node that keeps running after a flush error may acknowledge data that it has lost.
        let name = testbed.cluster.name(leader);
        must!(count == 0, "{name} kept running although {count} {description}");
    }
    let exit_note =
        exit_status.map_or(String::new(), |status| format!("; the process exited: {status}"));
    Ok(Effect { observed: count > 0, evidence: format!("{count} {description}{exit_note}") })
}

/// The latency added to each flush. A flush is then almost always in progress, and newer writes
/// wait in the memory of the process.
const FLUSH_DELAY_MS: u64 = 150;
const SLOW_FLUSH_DURATION: Duration = Duration::from_millis(1500);

/// Kills all brokers while their flushes are slow. This loses the writes that wait in memory for
/// the next flush, and so exposes a broker that has already acknowledged them.
pub(super) async fn kill_while_flushing(
    testbed: &mut Testbed,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let size = testbed.cluster.size();
    testbed.record_start(0..size);
    let before = slow_flushes(testbed)?;
    for (broker, shim) in testbed.shims.iter_mut().enumerate() {
        let path = testbed.cluster.data_directory(broker).to_owned();
        shim.set(&Settings { path, sync_delay_ms: FLUSH_DELAY_MS, ..Settings::default() })?;
    }
    tokio::time::sleep(SLOW_FLUSH_DURATION).await;
    let running = (0..size).filter(|broker| testbed.cluster.is_up(*broker)).count();
    testbed.cluster.kill_several(&(0..size).collect::<Vec<_>>())?;
    let slow = slow_flushes(testbed)? - before;
    tokio::time::sleep(duration).await;
    for shim in &mut testbed.shims {
        shim.reset()?;
    }
    for broker in 0..size {
        testbed.cluster.restart(broker)?;
    }
    let evidence = format!("{running} of {size} processes were killed after {slow} slow flushes");
    Ok(Effect { observed: running == size && slow > 0, evidence })
}

fn slow_flushes(testbed: &Testbed) -> anyhow::Result<u64> {
    testbed.shims.iter().map(|shim| Ok(shim.counters()?.syncs_delayed)).sum()
}

/// A corruption of the files of a stopped follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Corruption {
    /// Random bytes and zeros follow the last log entry, as after an interrupted write. The node
    /// resumes normally.
    TornWrite,
    /// The data directory is empty, as after a disk replacement.
    Wiped,
    /// One bit of the log is flipped. The node rejoins the broker group as a new member.
    FlippedBit,
    /// Acknowledged entries are missing from the end of the log. The node rejoins the broker group
    /// as a new member.
    TruncatedTail,
}

impl Corruption {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::TornWrite => "torn-tail",
            Self::Wiped => "emptied-disk",
            Self::FlippedBit => "bit-flip",
            Self::TruncatedTail => "truncation",
        }
    }
}

pub(super) async fn corrupt_files(
    testbed: &mut Testbed,
    kind: Corruption,
    duration: Duration,
) -> anyhow::Result<Effect> {
    let broker = Target::Follower.choose(testbed).await?[0];
    let name = testbed.cluster.name(broker).to_owned();
    // Record the node as wiped even if it loses only part of its log, because it then rejoins the
    // broker group as if its disk were empty.
    let wiped = if kind == Corruption::TornWrite { Vec::new() } else { vec![&name] };
    testbed.record_start_with(vec![name.clone()], json!({ "emptied": wiped }));
    testbed.cluster.kill(broker)?;
    let data = testbed.cluster.data_directory(broker).to_owned();
    let random = &mut testbed.random;
    let description = match kind {
        Corruption::TornWrite => corruption::torn_write(&data, random)?,
        Corruption::Wiped => corruption::wipe(&data)?,
        Corruption::FlippedBit => corruption::flip_bit(&data, random)?,
        Corruption::TruncatedTail => corruption::truncate_tail(&data, random)?,
    };
    let log_bytes = testbed.cluster.broker_log(broker)?.len();
    testbed.cluster.restart(broker)?;
    tokio::time::sleep(duration).await;
    testbed.cluster.wait_for_catch_up(broker).await?;
    if matches!(kind, Corruption::FlippedBit | Corruption::TruncatedTail) {
        // The lost entries may have been acknowledged, so the node must not resume as a voter.
        let log = testbed.cluster.broker_log(broker)?;
        must!(
            log[log_bytes..].contains("joins its broker group again"),
            "{name} resumed voting without rejoining after losing data: {description}"
        );
    }
    Ok(Effect { observed: true, evidence: format!("{description}; {name} is a voter again") })
}

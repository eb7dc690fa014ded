//! Reads the resource usage of processes from `/proc`, and sets their resource limits.

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, ensure};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// Returns a kB field of `/proc/<pid>/status`, such as `VmRSS`, in bytes.
pub(super) fn status_bytes(pid: u32, key: &str) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    let line = line.with_context(|| format!("process {pid} has no {key}"))?;
    let number = line.split_whitespace().next().context("status field has no value")?;
    Ok(number.parse::<u64>()? * 1024)
}

/// Returns the CPU time that all threads of a process have used.
pub(super) fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, fields) = stat.rsplit_once(')').context("malformed process stat file")?;
    // Fields 14 and 15 in proc(5), `utime` and `stime`, count ticks of 10 ms.
    let ticks = fields.split_whitespace().skip(11).take(2).map(str::parse::<u64>);
    let ticks: u64 = ticks.sum::<Result<u64, _>>()?;
    Ok(Duration::from_millis(ticks * 10))
}

/// Returns the number of open file descriptors of a process.
pub(super) fn descriptors(pid: u32) -> anyhow::Result<usize> {
    Ok(std::fs::read_dir(format!("/proc/{pid}/fd"))?.count())
}

/// A soft resource limit of a process, named as in `prlimit` (`nofile`, `as`). The hard limit is
/// left unchanged, so that the soft limit can be raised again.
pub(super) struct SoftLimit {
    pid: u32,
    resource: &'static str,
    previous: String,
}

impl SoftLimit {
    /// Sets the soft limit to `value`. [`Self::restore`] restores the previous value.
    pub fn set(pid: u32, resource: &'static str, value: u64) -> anyhow::Result<Self> {
        let pid_option = format!("--pid={pid}");
        let show = format!("--{resource}");
        let previous = prlimit(&[&pid_option, &show, "--raw", "--noheadings", "--output=SOFT"])?;
        let limit = Self { pid, resource, previous: previous.trim().to_owned() };
        limit.apply(&value.to_string())?;
        Ok(limit)
    }

    /// Restores the previous limit. The process must still be running.
    pub fn restore(&self) -> anyhow::Result<()> {
        self.apply(&self.previous)
    }

    fn apply(&self, value: &str) -> anyhow::Result<()> {
        let Self { pid, resource, .. } = self;
        prlimit(&[&format!("--pid={pid}"), &format!("--{resource}={value}:")]).map(drop)
    }
}

fn prlimit(arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new("prlimit")
        .args(arguments)
        .output()
        .context("failed to run prlimit (util-linux)")?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "prlimit {}: {error}", arguments.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Tracks the peak resident memory of processes in a background task.
pub(super) struct MemoryWatch {
    initial: BTreeMap<u32, u64>,
    stop: CancellationToken,
    task: JoinHandle<BTreeMap<u32, u64>>,
}

impl MemoryWatch {
    /// Records the current memory usage of `pids` and starts sampling.
    pub fn start(pids: impl IntoIterator<Item = u32>) -> Self {
        let sample = |pid: u32| status_bytes(pid, "VmRSS").ok().map(|bytes| (pid, bytes));
        let initial: BTreeMap<u32, u64> = pids.into_iter().filter_map(sample).collect();
        let stop = CancellationToken::new();
        let stopped = stop.clone();
        let mut peak = initial.clone();
        let task = tokio::spawn(async move {
            while !stopped.is_cancelled() {
                for (pid, peak) in &mut peak {
                    *peak = (*peak).max(status_bytes(*pid, "VmRSS").unwrap_or(0));
                }
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
            peak
        });
        Self { initial, stop, task }
    }

    /// Stops sampling and returns the largest growth of any process from its initial to its peak
    /// usage.
    pub async fn growth_bytes(self) -> anyhow::Result<u64> {
        self.stop.cancel();
        let peak = self.task.await?;
        let growth = self.initial.iter().map(|(pid, initial)| peak[pid].saturating_sub(*initial));
        Ok(growth.max().unwrap_or(0))
    }
}

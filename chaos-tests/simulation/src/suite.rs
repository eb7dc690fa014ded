//! Runs many seeds, each in a separate process whose behaviour depends only on the seed.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use xxhash_rust::xxh3::xxh3_64;

use crate::run::Report;

const ENTROPY: &str = include_str!("../entropy.c");
/// The wall-clock timeout of one seed, chosen for a busy machine. A hang counts as a failure.
const SEED_TIMEOUT: Duration = Duration::from_secs(300);

/// Options for running a set of seeds.
pub struct Suite {
    /// The number of processes to run in parallel.
    pub jobs: usize,
    /// The directory for traces and for the preload library that makes system entropy
    /// deterministic.
    pub directory: PathBuf,
    /// The name of the directed plan (a preset that targets one scenario), if any.
    pub plan: Option<String>,
    /// The number of broker groups, unless the seed chooses it.
    pub broker_groups: Option<u8>,
    /// The name of the injected bug to enable, if any.
    pub bug: Option<String>,
    /// Whether to write the trace of every seed.
    pub trace: bool,
    /// Whether to stop starting seeds after the first failure.
    pub stop_at_first: bool,
}

struct Running {
    seed: u64,
    child: Child,
    started: Instant,
}

impl Suite {
    /// Runs `seeds` and calls `done` with the report of each finished run.
    ///
    /// # Errors
    /// Fails if the output directory or the preload library cannot be created, or if a process
    /// cannot be started or awaited.
    pub fn run(
        &self,
        seeds: impl IntoIterator<Item = u64>,
        mut done: impl FnMut(&Report),
    ) -> anyhow::Result<()> {
        std::fs::create_dir_all(&self.directory)?;
        let entropy = build_entropy_library(&self.directory)?;
        let mut waiting: VecDeque<u64> = seeds.into_iter().collect();
        let mut running: Vec<Running> = Vec::new();
        let mut stop = false;
        loop {
            while running.len() < self.jobs && !stop {
                let Some(seed) = waiting.pop_front() else { break };
                running.push(self.start(seed, &entropy)?);
            }
            if running.is_empty() {
                return Ok(());
            }
            let mut index = 0;
            while index < running.len() {
                let job = &mut running[index];
                let has_exited = job.child.try_wait()?.is_some();
                if !has_exited && job.started.elapsed() < SEED_TIMEOUT {
                    index += 1;
                    continue;
                }
                let job = running.swap_remove(index);
                let finished = finish(job, has_exited)?;
                stop |= self.stop_at_first && finished.violation.is_some();
                done(&finished);
            }
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    /// Returns the path of the trace file for `seed`.
    pub fn trace_file(&self, seed: u64) -> PathBuf {
        self.directory.join(format!("seed-{seed}.trace"))
    }

    fn start(&self, seed: u64, entropy: &Path) -> anyhow::Result<Running> {
        let mut command = Command::new(std::env::current_exe()?);
        command.arg("one").arg("--seed").arg(seed.to_string());
        if let Some(plan) = &self.plan {
            command.arg("--plan").arg(plan);
        }
        if let Some(count) = self.broker_groups {
            command.arg("--broker-groups").arg(count.to_string());
        }
        if self.trace {
            command.arg("--trace").arg(self.trace_file(seed));
        }
        // Inherit no environment variables: their lengths shift stack addresses, which must not
        // vary between runs of a seed.
        command.env_clear();
        if let Some(bug) = &self.bug {
            command.env("RAFTMQ_PLANTED_BUG", bug);
        }
        let child = command
            .env("LD_PRELOAD", entropy)
            .env("RAFTMQ_SIM_SEED", seed.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("failed to start a simulation process")?;
        Ok(Running { seed, child, started: Instant::now() })
    }
}

fn finish(mut job: Running, has_exited: bool) -> anyhow::Result<Report> {
    if !has_exited {
        job.child.kill()?;
    }
    let seed = job.seed;
    let output = job.child.wait_with_output()?;
    let report = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
        let text = String::from_utf8_lossy(&output.stderr);
        let tail: Vec<&str> = text.lines().rev().take(5).collect();
        let cause = if has_exited {
            format!("the run exited with {}", output.status)
        } else {
            format!("the run timed out after {} s", SEED_TIMEOUT.as_secs())
        };
        let violation = Some(format!("{cause}: {}", tail.join(" | ")));
        Report { seed, violation, timed_out: !has_exited, ..Report::default() }
    });
    Ok(report)
}

/// Returns the path of the preload library that makes system entropy deterministic. The library is
/// compiled once for each version of its source.
fn build_entropy_library(directory: &Path) -> anyhow::Result<PathBuf> {
    let library = directory.join(format!("entropy-{:016x}.so", xxh3_64(ENTROPY.as_bytes())));
    if !library.exists() {
        let source = directory.join(format!("entropy-{}.c", std::process::id()));
        let built = directory.join(format!("entropy-{}.new", std::process::id()));
        std::fs::write(&source, ENTROPY)?;
        let compiled = Command::new("cc")
            .args(["-std=c23", "-O2", "-fPIC", "-shared", "-o"])
            .args([&built, &source])
            .status()
            .context("failed to run cc; install a C compiler")?;
        std::fs::remove_file(&source)?;
        anyhow::ensure!(compiled.success(), "failed to compile entropy.c");
        std::fs::rename(&built, &library)?;
    }
    Ok(library.canonicalize()?)
}

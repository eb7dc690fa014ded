//! Suspends processes with SIGSTOP, so that they cannot send any further responses.

use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use raftmq_test_cluster::tool;

const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// Sends SIGSTOP to the processes and waits until none of their threads can run in user space.
///
/// # Errors
/// Fails if a process does not exist or does not stop within 10 s.
pub(super) fn stop(process_ids: &[u32]) -> anyhow::Result<()> {
    if process_ids.is_empty() {
        return Ok(());
    }
    let mut arguments = vec!["-STOP".to_owned()];
    arguments.extend(process_ids.iter().map(u32::to_string));
    tool::run("kill", &arguments, STOP_TIMEOUT)?;
    let start = Instant::now();
    for process_id in process_ids {
        while !is_stopped(*process_id)? {
            ensure!(start.elapsed() < STOP_TIMEOUT, "process {process_id} did not stop on SIGSTOP");
            std::thread::sleep(POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Returns whether every thread is stopped, or is blocked in the kernel and will stop on return.
fn is_stopped(process_id: u32) -> anyhow::Result<bool> {
    let mut states = Vec::new();
    for thread in std::fs::read_dir(format!("/proc/{process_id}/task"))? {
        // The thread may have exited since the directory was listed.
        let Ok(stat) = std::fs::read_to_string(thread?.path().join("stat")) else { continue };
        let (_, fields) = stat.rsplit_once(')').context("malformed thread stat file")?;
        states.push(fields.trim_start().chars().next().unwrap_or('?'));
    }
    let is_quiescent = states.iter().all(|state| "TtDZX".contains(*state));
    // Blocked threads stop on return only after some thread has handled the signal, so one must
    // already be stopped. A process with a single thread handles the signal itself on return.
    Ok(is_quiescent && (states.len() == 1 || states.contains(&'T')))
}

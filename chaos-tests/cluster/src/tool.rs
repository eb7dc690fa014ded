//! Runs system commands with a timeout.

use std::ffi::OsStr;
use std::io::Read;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Runs a program to completion and returns its trimmed standard output. The output is read only
/// after the program exits, so it must fit in the pipe buffer, which may be as small as one page.
///
/// # Errors
/// Fails if the program exits unsuccessfully; the error contains the command line and the standard
/// error output. Kills the program and fails if it runs longer than `timeout`.
pub fn run<A: AsRef<OsStr>>(
    program: impl AsRef<OsStr>,
    arguments: &[A],
    timeout: Duration,
) -> anyhow::Result<String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let command_line = format!("{command:?}");
    let mut child = command.spawn().with_context(|| format!("failed to run {command_line}"))?;
    let start = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if start.elapsed() > timeout {
            child.kill()?;
            // Do not reap the child: a process that is blocked on disk I/O does not exit when
            // killed.
            bail!("{command_line} timed out after {timeout:?}");
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    let mut stdout = String::new();
    let mut stderr = String::new();
    child.stdout.take().context("no standard output")?.read_to_string(&mut stdout)?;
    child.stderr.take().context("no standard error")?.read_to_string(&mut stderr)?;
    ensure!(status.success(), "{command_line} failed with {status}: {}", stderr.trim());
    Ok(stdout.trim().to_owned())
}

//! Runs system commands with a timeout.

use std::ffi::OsStr;
use std::io::Read;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

const PAUSE: Duration = Duration::from_millis(2);

/// Runs a program to completion and returns its trimmed standard output. The output is read only
/// after the program exits, so it must not exceed one page.
///
/// # Errors
/// Fails if the program exits unsuccessfully; the error contains the command line and the standard
/// error output. Kills the program and fails if it runs longer than `limit`.
pub(super) fn run<A: AsRef<OsStr>>(
    program: impl AsRef<OsStr>,
    arguments: &[A],
    limit: Duration,
) -> anyhow::Result<String> {
    let mut command = Command::new(program);
    command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let shown = format!("{command:?}");
    let mut child = command.spawn().with_context(|| format!("failed to run {shown}"))?;
    let begin = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if begin.elapsed() > limit {
            child.kill()?;
            // Do not reap the child: a process that is blocked on disk I/O does not exit when
            // killed.
            bail!("{shown} timed out after {limit:?}");
        }
        std::thread::sleep(PAUSE);
    };
    let (mut printed, mut complaint) = (String::new(), String::new());
    child.stdout.take().context("no standard output")?.read_to_string(&mut printed)?;
    child.stderr.take().context("no standard error")?.read_to_string(&mut complaint)?;
    ensure!(status.success(), "{shown} failed with {status}: {}", complaint.trim());
    Ok(printed.trim().to_owned())
}

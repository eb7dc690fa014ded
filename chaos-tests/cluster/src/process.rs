//! Spawns, signals and kills child processes, and collects their output in log files.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, ensure};

use crate::wait::eventually;

/// The number of trailing log lines included in an error.
const TAIL_LINES: usize = 30;

/// A child process that is killed on drop.
pub struct Process {
    name: String,
    child: Child,
    logs: Option<Logs>,
}

/// The files to which a process appends its output. They may be the same file.
pub struct Logs {
    /// The file for standard output.
    pub stdout: PathBuf,
    /// The file for standard error.
    pub stderr: PathBuf,
}

impl Logs {
    /// Returns the files `<name>.out` and `<name>.err` in `directory`.
    pub fn named(name: &str, directory: &Path) -> Self {
        let stdout = directory.join(format!("{name}.out"));
        let stderr = directory.join(format!("{name}.err"));
        Self { stdout, stderr }
    }
}

impl Process {
    /// Spawns `command` with the standard streams that it specifies.
    pub fn spawn(name: &str, command: &mut Command) -> anyhow::Result<Self> {
        let child =
            command.spawn().with_context(|| format!("failed to start {name}: {command:?}"))?;
        Ok(Self { name: name.to_owned(), child, logs: None })
    }

    /// Spawns `command` and appends its output to `logs`. Its standard input is an empty pipe that
    /// stays open until `wait` or `kill` is called.
    pub fn with_logs(name: &str, logs: Logs, mut command: Command) -> anyhow::Result<Self> {
        let append = |path: &Path| File::options().create(true).append(true).open(path);
        command.stdin(Stdio::piped()).stdout(append(&logs.stdout)?).stderr(append(&logs.stderr)?);
        let mut process = Self::spawn(name, &mut command)?;
        process.logs = Some(logs);
        Ok(process)
    }

    /// Calls [`Self::with_logs`] with the files of [`Logs::named`].
    pub fn start(name: &str, directory: &Path, command: Command) -> anyhow::Result<Self> {
        Self::with_logs(name, Logs::named(name, directory), command)
    }

    /// Returns the logged standard output so far, including the output of earlier processes with
    /// the same log file.
    pub fn stdout(&self) -> anyhow::Result<String> {
        let logs = self.logs.as_ref().context("the process has no log files")?;
        Ok(std::fs::read_to_string(&logs.stdout)?)
    }

    /// Takes the pipe from standard output, if the command specified one.
    pub fn take_stdout(&mut self) -> Option<ChildStdout> {
        self.child.stdout.take()
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub fn exit_status(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGKILL to all `processes` first, and then waits for them to exit.
    pub fn kill_all(processes: impl Iterator<Item = Self>) -> anyhow::Result<()> {
        let mut processes: Vec<Self> = processes.collect();
        // `Drop` waits for each process to exit.
        processes.iter_mut().try_for_each(|process| Ok(process.child.kill()?))
    }

    /// Sends SIGTERM unless the process has already exited.
    pub fn terminate(&mut self) -> anyhow::Result<()> {
        if self.exit_status()?.is_none() {
            self.signal("TERM")?;
        }
        Ok(())
    }

    /// Sends a signal, given by its name without the `SIG` prefix.
    pub fn signal(&self, name: &str) -> anyhow::Result<()> {
        // The process ID cannot be reused until the child is reaped, so callers must not signal a
        // process after they have seen it exit.
        let pid = self.pid().to_string();
        let status = Command::new("kill").args([&format!("-{name}"), &pid]).status()?;
        ensure!(status.success(), "failed to send {name} to {}: {status}", self.name);
        Ok(())
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits for the process to exit, and fails with `ClusterFailure::Timeout` after `timeout`.
    pub async fn wait_for_exit(&mut self, timeout: Duration) -> anyhow::Result<ExitStatus> {
        let description = format!("{} to exit", self.name);
        eventually(&description, timeout, async || self.exit_status()?.context("it is running"))
            .await
    }

    /// Blocks until the process exits.
    pub fn wait(&mut self) -> anyhow::Result<ExitStatus> {
        Ok(self.child.wait()?)
    }

    /// Returns the last lines of the standard error log, preceded by the path of the log file.
    pub fn log_tail(&self) -> String {
        let Some(Logs { stderr, .. }) = &self.logs else { return String::new() };
        let log = std::fs::read(stderr).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(TAIL_LINES)..];
        format!("--- end of {}\n{}\n", stderr.display(), tail.join("\n"))
    }
}

/// Returns whether the kernel reports the process as stopped (SIGSTOP).
pub fn is_stopped(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.lines().any(|line| line.starts_with("State:") && line.contains("T (stopped)"))
}

impl Drop for Process {
    fn drop(&mut self) {
        // The process may have exited already, and `drop` cannot report other errors.
        let _killed = self.kill();
    }
}

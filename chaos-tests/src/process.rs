//! One child process whose output goes to files. It is killed when this is dropped.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use crate::Unmet;

/// Lines of a log that an error shows.
const TAIL_LINES: usize = 30;
const PAUSE: Duration = Duration::from_millis(50);

/// A child process. Its standard input stays open, empty, until it ends.
pub struct Process {
    name: String,
    child: Child,
    stdout: PathBuf,
    stderr: PathBuf,
}

impl Process {
    /// Starts `command`; what it prints is appended to `<name>.out` and `<name>.err`.
    pub fn start(name: &str, directory: &Path, mut command: Command) -> anyhow::Result<Self> {
        let stdout = directory.join(format!("{name}.out"));
        let stderr = directory.join(format!("{name}.err"));
        let append = |path: &Path| File::options().create(true).append(true).open(path);
        let child = command
            .stdin(Stdio::piped())
            .stdout(append(&stdout)?)
            .stderr(append(&stderr)?)
            .spawn()
            .with_context(|| format!("could not start {name}: {command:?}"))?;
        Ok(Self { name: name.to_owned(), child, stdout, stderr })
    }

    /// Everything it printed so far, and what its predecessors of the same name printed.
    pub fn stdout(&self) -> anyhow::Result<String> {
        Ok(std::fs::read_to_string(&self.stdout)?)
    }

    /// `None` while it runs.
    pub fn exit_status(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    /// SIGKILL. Returns once the process is gone.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.child.kill()?;
        self.child.wait()?;
        Ok(())
    }

    /// Sends SIGKILL to all of them at once, and waits until they have ended.
    pub fn kill_all(processes: impl Iterator<Item = Self>) -> anyhow::Result<()> {
        let mut processes: Vec<Self> = processes.collect();
        // Dropping them waits for their end.
        processes.iter_mut().try_for_each(|process| Ok(process.child.kill()?))
    }

    /// SIGTERM.
    pub fn terminate(&mut self) -> anyhow::Result<()> {
        if self.exit_status()?.is_none() {
            self.signal("TERM")?;
        }
        Ok(())
    }

    /// A signal by its name, without `SIG`.
    pub fn signal(&self, name: &str) -> anyhow::Result<()> {
        // Not yet waited for, so the id cannot belong to another process.
        let pid = self.pid().to_string();
        let sent = Command::new("kill").args([&format!("-{name}"), &pid]).status()?;
        ensure!(sent.success(), "could not send {name} to {}: {sent}", self.name);
        Ok(())
    }

    /// Its process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Waits until the process exits on its own.
    pub async fn ended(&mut self, limit: Duration) -> anyhow::Result<ExitStatus> {
        let begin = Instant::now();
        loop {
            match self.exit_status()? {
                Some(status) => return Ok(status),
                None if begin.elapsed() > limit => {
                    let text = format!("waited {limit:?} for the end of {}", self.name);
                    return Err(Unmet::Late(text).into());
                }
                None => tokio::time::sleep(PAUSE).await,
            }
        }
    }

    /// The end of its log, with where the rest is.
    pub fn log_tail(&self) -> String {
        let log = std::fs::read(&self.stderr).unwrap_or_default();
        let log = String::from_utf8_lossy(&log);
        let lines: Vec<&str> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(TAIL_LINES)..];
        format!("--- end of {}\n{}\n", self.stderr.display(), tail.join("\n"))
    }
}

/// Whether the kernel says that a process is stopped (SIGSTOP).
pub(crate) fn is_stopped(pid: u32) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    status.lines().any(|line| line.starts_with("State:") && line.contains("T (stopped)"))
}

impl Drop for Process {
    fn drop(&mut self) {
        // It may have ended already; there is nobody to tell anything else.
        let _killed = self.kill();
    }
}

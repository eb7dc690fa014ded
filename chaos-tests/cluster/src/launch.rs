//! Launches and controls `raftmq` servers, for the chaos tests and for the CLI's process tests.
//!
//! Each server has a unique loopback address, so all servers can use the same port numbers.

use std::path::Path;
use std::process::{Command, ExitStatus};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, ensure};

pub use crate::host::unique_host;
use crate::must;
use crate::process::{Logs, Process};

const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const DOWN: &str = "the server is down";

/// A server that can be stopped and started again. It is initially down, and is killed on drop.
#[derive(Default)]
pub struct Server {
    process: Option<Process>,
    is_paused: AtomicBool,
}

impl Server {
    /// Runs `command` and appends its output to `logs`. Returns the process ID, or an error if the
    /// server is already up. `name` identifies the server in errors.
    pub fn start(&mut self, name: &str, logs: Logs, command: Command) -> anyhow::Result<u32> {
        ensure!(!self.is_up(), "{name} is already running");
        *self.is_paused.get_mut() = false;
        Ok(self.process.insert(Process::with_logs(name, logs, command)?).pid())
    }

    /// Returns whether the server was started and is not known to have exited. A paused server
    /// counts as up.
    pub fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// Returns whether the server is up, and [`Self::signal`] has not paused it.
    pub fn is_running(&self) -> bool {
        self.is_up() && !self.is_paused.load(Ordering::Relaxed)
    }

    /// Returns the process ID, or `None` if the server is down.
    pub fn pid(&self) -> Option<u32> {
        self.process.as_ref().map(Process::pid)
    }

    /// Sends a signal, given by its name without the `SIG` prefix. Fails if the server is down.
    pub fn signal(&self, name: &str) -> anyhow::Result<()> {
        if matches!(name, "STOP" | "CONT") {
            self.is_paused.store(name == "STOP", Ordering::Relaxed);
        }
        self.process.as_ref().context(DOWN)?.signal(name)
    }

    /// Sends SIGKILL and waits for the process to exit. Fails if the server is down.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.process.take().context(DOWN)?.kill()
    }

    /// Sends SIGKILL to all `servers` that are up before it waits for any of them to exit.
    pub fn kill_all<'a>(servers: impl Iterator<Item = &'a mut Self>) -> anyhow::Result<()> {
        Process::kill_all(servers.filter_map(|server| server.process.take()))
    }

    /// Sends SIGTERM, and fails unless the process exits successfully within 30 s.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        let mut process = self.process.take().context(DOWN)?;
        process.terminate()?;
        let status = process.wait_for_exit(STOP_TIMEOUT).await?;
        must!(status.success(), "graceful shutdown failed with {status}\n{}", process.log_tail());
        Ok(())
    }

    /// Sends SIGTERM, blocks until the process exits, and returns its exit status.
    pub fn stop_blocking(&mut self) -> anyhow::Result<ExitStatus> {
        let mut process = self.process.take().context(DOWN)?;
        process.terminate()?;
        process.wait()
    }

    /// Returns the exit status if the server counts as up although its process has exited.
    pub fn exit_status(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        self.process.as_mut().map_or(Ok(None), Process::exit_status)
    }

    /// Returns [`Self::exit_status`], and marks a server that has exited as down.
    pub fn try_reap(&mut self) -> anyhow::Result<Option<ExitStatus>> {
        let status = self.exit_status()?;
        if status.is_some() {
            self.process = None;
        }
        Ok(status)
    }

    /// Returns the last lines of the log, or an empty string if the server is down.
    pub fn log_tail(&self) -> String {
        self.process.as_ref().map(Process::log_tail).unwrap_or_default()
    }
}

/// Returns the options with which a broker listens on four consecutive ports, starting at
/// `client_port`: client, peer, admin and HTTP.
pub fn listen_args(host: &str, client_port: u16) -> [String; 4] {
    [("client", 0), ("peer", 1), ("admin", 2), ("http", 3)]
        .map(|(name, offset)| format!("--{name}-listen={host}:{}", client_port + offset))
}

/// Returns the arguments that run a broker on the ports of [`listen_args`]. `members` has the node
/// ID and peer address of each initial member. `name_servers` is comma-separated, and may be empty.
pub fn broker_args(
    node_id: u64,
    data_directory: &Path,
    host: &str,
    client_port: u16,
    members: &[(u64, String)],
    name_servers: &str,
) -> Vec<String> {
    let members: Vec<String> = members.iter().map(|(id, peer)| format!("{id}={peer}")).collect();
    let mut args = vec![
        "broker".to_owned(),
        format!("--node-id={node_id}"),
        format!("--data-dir={}", data_directory.display()),
        format!("--members={}", members.join(",")),
    ];
    args.extend(listen_args(host, client_port));
    if !name_servers.is_empty() {
        args.push(format!("--name-servers={name_servers}"));
    }
    args
}

/// Returns the arguments that run a name server on the client and HTTP ports of [`listen_args`].
pub fn name_server_args(host: &str, client_port: u16) -> Vec<String> {
    vec![
        "namesrv".to_owned(),
        format!("--listen={host}:{client_port}"),
        format!("--http-listen={host}:{}", client_port + 3),
    ]
}
